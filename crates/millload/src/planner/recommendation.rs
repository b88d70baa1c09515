//! What sizing for a request rate puts into the report.

use millload::plan::Slo;
use millload::report::html::card;
use millload::report::text::{ms, percent};
use millrace_files::units::duration;
use millrace_simulator::Pool;
use serde_json::{Value, json};

use super::control_plane::Demand;
use super::flags::NodeArgs;
use super::helm::Values;
use super::layouts::{Family, Search, Trial, describe_devices, describe_gpus, describe_pool, describe_ranks};
use super::length::Settled;
use super::output::{
    best_by_gpu, cost_bars, describe_slo, gib, html_table, layout_names, left_out, paragraph, pool_json, text_table,
};
use super::prices::money;
use super::pruning::Absent;
use super::report::{Found, Range, Report};

const HEAD: [&str; 12] = [
    "mode",
    "prefill",
    "decode",
    "step tokens",
    "GPUs",
    "requests/s",
    "per GPU",
    "met SLO",
    "TTFT p90 ms",
    "TPOT p90 ms",
    "refused",
    "tokens served",
];
const COST_HEAD: [&str; 2] = ["cost/hour", "/M output"];
/// The terminal and the chart show so many layouts. The table of the page has all.
const LAYOUTS_SHOWN_MAX: usize = 8;

pub struct Recommendation<'a> {
    search: &'a Search<'a>,
    nodes: &'a NodeArgs,
    /// The best layout of each family that has one, best first.
    trials: Vec<Trial>,
    absent: Vec<(Family, Absent)>,
    /// The winner over twice the requests.
    doubled: Option<&'a Trial>,
}

fn p90(trial: &Trial, time: &str) -> f64 {
    let times = trial.summary.as_ref().and_then(|summary| summary.times.get(time));
    times.and_then(|times| times.percentiles[1]).unwrap_or(f64::NAN)
}

impl<'a> Recommendation<'a> {
    pub fn new(search: &'a Search<'a>, nodes: &'a NodeArgs, settled: &'a Settled) -> Self {
        let absent = settled.found.iter().filter_map(|(family, trial)| Some((*family, trial.clone().err()?))).collect();
        let trials = settled.found.iter().filter_map(|(_, trial)| trial.clone().ok()).collect();
        Self { search, nodes, trials, absent, doubled: settled.doubled.as_ref() }
    }

    fn best(&self) -> Option<&Trial> {
        self.trials.first()
    }

    /// Requests a second, and those of one GPU.
    fn rates(&self, trial: &Trial) -> (f64, f64) {
        let rate = self.search.rate_of(trial);
        (rate, rate / f64::from(trial.layout.devices()))
    }

    fn question(&self) -> String {
        let Search { base, plan, workload, attainment, .. } = self.search;
        let (model, device, requests) = (&base.model.name, describe_devices(base), plan.requests.len());
        let must = match self.search.tenants.has_tenants(plan) {
            true => format!("each tenant's requests must meet its SLO, over {requests} requests in all"),
            false => format!("{requests} requests must meet {}", describe_slo(&workload.slo)),
        };
        format!("Simulated: {model} on {device}; {} of {must}", percent(*attainment))
    }

    fn answer(&self) -> String {
        self.best().map_or("No layout meets the SLO. Loosen it, or allow more GPUs.".into(), |best| {
            let gpus = describe_gpus(&best.layout.setup(self.search.base));
            format!("Recommended: {gpus} for {}: {}", self.search.describe_load(best.speed), best.layout.name(self.search.base))
        })
    }

    /// What the answer costs, and the best layout of each kind of GPU.
    fn costs(&self) -> Vec<String> {
        let Some(cost) = self.best().and_then(|best| self.search.cost(&best.layout)) else { return Vec::new() };
        let by_gpu = best_by_gpu(self.search.base, |device| {
            let best = self.trials.iter().find(|trial| !trial.layout.is_mixed() && trial.layout.decode.device == device)?;
            let (price, load) = (money(self.search.price(&best.layout)), self.search.describe_load(best.speed));
            Some(format!("{price} an hour for {load}: {}", best.layout.name(self.search.base)))
        });
        [vec![cost.text()], by_gpu].concat()
    }

    /// Sentences about the families without a layout.
    fn without_layout(&self) -> Vec<String> {
        let found = Vec::from_iter(self.trials.iter().map(|trial| trial.layout));
        let mut lines = left_out(self.search.base, &found, self.absent.iter().map(|(family, absent)| (family, absent)));
        let is_found = |family: &Family| found.iter().any(|layout| layout.with(0, 0).decode == family.with(0, 0).decode);
        let failed = self.absent.iter().filter(|(family, absent)| *absent == Absent::Fails && !is_found(family));
        let mut sizes = Vec::from_iter(failed.map(|(family, _)| describe_ranks(self.search.base, &family.decode)));
        sizes.sort();
        sizes.dedup();
        if !sizes.is_empty() {
            lines.push(format!("No layout within the limit of GPUs: {}.", sizes.join(", ")));
        }
        lines
    }

    /// Each tenant's SLO and attainment, with their titles first. `None` without tenants.
    fn tenant_table(&self, best: &Trial) -> Option<Vec<Vec<String>>> {
        let Search { tenants, groups, plan, .. } = self.search;
        let about = self.search.about(best.speed);
        let mut rows = vec![["tenant", "SLO", "met SLO"].map(String::from).to_vec()];
        for (group, (name, attained)) in groups.names.iter().zip(&best.attainments).enumerate() {
            let slo = about.slo((0..about.classes.len() as u16).find(|class| groups.of(*class) == Some(group))?);
            let slo = if slo == Slo::default() { "completes".into() } else { describe_slo(&slo) };
            rows.push(vec![name.clone(), slo, percent(*attained)]);
        }
        tenants.has_tenants(plan).then_some(rows)
    }

    /// What doubling the winner's run did.
    fn length_check(&self, best: &Trial) -> Option<String> {
        let (doubled, requests) = (self.doubled?, 2 * self.search.plan.requests.len());
        let (attained, change) = (percent(doubled.attained()), 100.0 * (doubled.load() / best.load() - 1.0));
        Some(format!("Over {requests} requests, twice as many, {attained} meet the SLO at a rate that differs by {change:.0} %."))
    }

    fn host_memory(&self, Trial { layout, .. }: &Trial) -> String {
        let values = Values::new(layout, self.search.base, self.nodes);
        let pools = [("prefill", layout.prefill), ("decode", layout.decode)].into_iter().filter(|(_, pool)| pool.replicas > 0);
        let total: u64 = pools.clone().map(|(_, pool)| u64::from(pool.nodes()) * values.host_bytes(&pool)).sum();
        let line = |(role, pool): (&str, Pool)| {
            let (host, device) = (values.host_bytes(&pool), values.device_bytes(&pool));
            let [host, copy, cache] = [host, device, host - device].map(gib);
            format!("Each {role} node has {host}: {copy} for a copy of its GPUs' KV pool, and {cache} of further prefix cache.\n")
        };
        let (total, lines) = (gib(total), pools.map(line).collect::<String>());
        format!("Host memory for KV: {total} in all.\n{lines}Size again with --kv-host-size to change it; 0 keeps only the copy.")
    }

    /// The prompt tokens and the output tokens that arrive in a second.
    fn tokens_per_s(&self, trial: &Trial) -> (f64, f64) {
        let requests = &self.search.plan.requests;
        let prompt_tokens: u64 = requests.iter().map(|request| request.prompt_tokens()).sum();
        let output_tokens: u64 = requests.iter().map(|request| u64::from(request.out)).sum();
        let plans_per_s = self.rates(trial).0 / requests.len() as f64;
        (prompt_tokens as f64 * plans_per_s, output_tokens as f64 * plans_per_s)
    }

    /// The layouts, with their titles first.
    fn table(&self) -> Vec<Vec<String>> {
        let mut rows = vec![HEAD.map(String::from).to_vec()];
        rows.extend(self.rows());
        if self.search.prices.is_none() {
            return rows;
        }
        rows[0].extend(COST_HEAD.map(String::from));
        for (at, row) in rows[1..].iter_mut().enumerate() {
            let costs = self.trials.get(at).and_then(|trial| {
                let cost = self.search.cost(&trial.layout)?;
                Some([cost.per_hour, cost.per_million(self.tokens_per_s(trial).1)])
            });
            row.extend(costs.unwrap_or([f64::NAN; 2]).map(money));
        }
        rows
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let passed = self.trials.iter().map(|trial @ Trial { layout, .. }| {
            let (pools, (rate, per_device)) =
                ([layout.prefill, layout.decode].map(|pool| describe_pool(self.search.base, &pool)), self.rates(trial));
            let counts = [layout.decode.step_tokens, layout.devices()].map(|count| count.to_string());
            let figures = [format!("{rate:.2}"), format!("{per_device:.3}"), percent(trial.attained())];
            let times = ["ttft", "tpot"].map(|time| ms(p90(trial, time)));
            let served = [trial.served.all.refused.to_string(), percent(trial.served.all.prompt_tokens_served)];
            [layout.mode_name()].into_iter().chain(pools).chain(counts).chain(figures).chain(times).chain(served).collect()
        });
        passed.collect()
    }

    /// The best layouts, and their names.
    fn shown(&self) -> impl Iterator<Item = (&Trial, String)> {
        let layouts = Vec::from_iter(self.trials.iter().map(|trial| trial.layout));
        self.trials.iter().zip(layout_names(self.search.base, &layouts)).take(LAYOUTS_SHOWN_MAX)
    }

    /// Whether the search was for the highest rate of given GPUs.
    fn rates_differ(&self) -> bool {
        self.trials.iter().any(|trial| trial.speed != self.search.workload.speed)
    }

    /// The best layouts for a terminal. It has means, because a short run has no percentiles.
    fn short_table(&self) -> Vec<Vec<String>> {
        let load = if self.rates_differ() { "requests/s" } else { "GPUs" };
        let mut rows = vec![["layout", load, "met SLO", "mean TTFT", "mean TPOT"].map(String::from).to_vec()];
        rows[0].extend(self.search.prices.map(|_| COST_HEAD[0].into()));
        for (trial, name) in self.shown() {
            let load = if self.rates_differ() { format!("{:.2}", self.rates(trial).0) } else { trial.layout.devices().to_string() };
            let mut row = vec![name, load, percent(trial.attained())];
            let mean_ms = |time| trial.summary.as_ref().map_or(f64::NAN, |summary| summary.mean_ms(time));
            row.extend(["ttft", "tpot"].map(|time| duration(mean_ms(time))));
            row.extend(self.search.cost(&trial.layout).map(|cost| money(cost.per_hour)));
            rows.push(row);
        }
        rows
    }

    pub fn report(&self, range: Option<Range>, warnings: Vec<String>) -> Report<'_> {
        Report {
            base: self.search.base,
            title: "Simulated sizing",
            question: self.question(),
            answer: self.answer(),
            warnings,
            left_out: self.without_layout(),
            found: self.best().map(|best| self.found(best, range)),
            json: self.json(),
        }
    }

    fn found<'t>(&'t self, best: &'t Trial, range: Option<Range>) -> Found<'t> {
        let (tenants, commands, host_memory) = (self.tenant_table(best), self.search.tenants.commands(), self.host_memory(best));
        let mut sections = Vec::from_iter(tenants.iter().map(|rows| text_table(rows) + &paragraph(commands.clone())));
        sections.extend([best.served.text(), paragraph(host_memory.lines().map(String::from))]);

        let mut cards = String::new();
        self.chart(&mut cards);
        card(&mut cards, "Host memory", &host_memory, "");
        cards.extend(tenants.map(|rows| html_table("Tenants", &rows)));
        cards.push_str(&best.served.html());

        Found {
            range,
            costs: self.costs(),
            details: self.length_check(best).into_iter().collect(),
            short_table: self.short_table(),
            table: self.table(),
            sections,
            cards,
            values: self.values(best),
            commands,
        }
    }

    /// A card with a bar for each layout: what it costs, or without prices the GPUs that it needs.
    fn chart(&self, out: &mut String) {
        let (title, unit) = match (self.search.prices.is_some(), self.rates_differ()) {
            (true, false) => ("Cost of an hour", "an hour"),
            (true, true) => ("Cost of a million output tokens", "for a million"),
            (false, false) => ("GPUs needed", "GPUs"),
            (false, true) => ("GPUs for each request a second", "GPUs"),
        };
        let value = |trial: &Trial| match (self.search.cost(&trial.layout), self.rates_differ()) {
            (Some(cost), true) => cost.per_million(self.tokens_per_s(trial).1),
            (None, true) => self.rates(trial).1.recip(),
            (_, false) => self.search.price(&trial.layout),
        };
        let is_count = self.search.prices.is_none() && !self.rates_differ();
        let bar = |(trial, name): (&Trial, String)| {
            let shown = if is_count { value(trial).to_string() } else { money(value(trial)) };
            (name, value(trial), format!("{shown} {unit}"))
        };
        card(out, title, "Simulated. Shorter is better.", &cost_bars(&Vec::from_iter(self.shown().map(bar))));
    }

    fn json(&self) -> Value {
        let layout = |trial @ Trial { layout, speed, .. }: &Trial| {
            let values = Values::new(layout, self.search.base, self.nodes);
            let host_bytes = |pool: Pool| (pool.replicas > 0).then(|| values.host_bytes(&pool));
            let mut json = json!({
                "mode": layout.mode, "prefill": pool_json(self.search.base, layout.prefill), "decode": pool_json(self.search.base, layout.decode), "devices": layout.devices(),
                "speed": speed, "requests_per_s": self.rates(trial).0, "requests_per_s_per_device": self.rates(trial).1,
                "attainment": trial.attained(), "ttft_p90_ms": p90(trial, "ttft"), "tpot_p90_ms": p90(trial, "tpot"),
                "served": trial.served, "kv_host_bytes": {"prefill": host_bytes(layout.prefill), "decode": host_bytes(layout.decode)},
            });
            if self.search.tenants.has_tenants(self.search.plan) {
                let each = self.search.groups.names.iter().zip(&trial.attainments);
                json["tenants"] = each.map(|(name, attained)| json!({"name": name, "attainment": attained})).collect();
            }
            if let Some(cost) = self.search.cost(layout) {
                let (prompt_tokens_per_s, output_tokens_per_s) = self.tokens_per_s(trial);
                json["cost"] = cost.json(prompt_tokens_per_s, output_tokens_per_s);
            }
            json
        };
        let (beaten, failed): (Vec<_>, Vec<_>) = self.absent.iter().partition(|(_, absent)| *absent == Absent::Beaten);
        let family = |(family, absent): &(Family, Absent)| {
            let [prefill, decode] = [family.prefill, family.decode].map(|pool| pool_json(self.search.base, pool));
            let too_slow = if let Absent::TooSlow(cause) = absent { Some(cause) } else { None };
            json!({"mode": family.mode, "prefill": prefill, "decode": decode, "too_slow": too_slow})
        };
        let Search { plan, workload, attainment, .. } = self.search;
        json!({
            "plan": plan.digest, "slo": workload.slo, "attainment": attainment, "requests": plan.requests.len(),
            "doubled": self.doubled.map(layout),
            "layouts": self.trials.iter().map(layout).collect::<Vec<_>>(),
            "failed": Value::from_iter(failed.into_iter().map(family)), "beaten": Value::from_iter(beaten.into_iter().map(family)),
        })
    }

    fn values<'t>(&'t self, trial: &'t Trial) -> Values<'t> {
        let per_s = trial.summary.as_ref().map_or(0.0, |summary| summary.requests_per_s);
        let latency_ms = trial.summary.as_ref().and_then(|summary| summary.times.get("e2e")).map_or(0.0, |times| times.mean);
        Values::new(&trial.layout, self.search.base, self.nodes).under(Demand::new(
            self.search.plan,
            per_s * latency_ms / 1e3,
            per_s,
        ))
    }
}
