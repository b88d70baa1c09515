//! What sizing for a request rate found, as a table, a page with a plot, JSON and Helm values.

use std::fmt::Write;

use millload::report::html::{card, document_head};
use millload::report::svg::{bars, escape};
use millload::report::text::{ms, percent};
use millrace_files::escape::terminal;
use millrace_simulator::Pool;
use serde_json::{Value, json};

use super::control_plane::Demand;
use super::flags::NodeArgs;
use super::helm::Values;
use super::layouts::{Family, Mode, Search, Trial, describe_devices, describe_pool, describe_ranks, device_credits};
use super::length::Settled;
use super::output::{Files, describe_slo, gib, html_table, pool_json};
use super::prices::money;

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
const WIDTHS: [usize; 14] = [14, 13, 13, 12, 6, 12, 9, 9, 13, 13, 9, 15, 11, 11];

pub struct Recommendation<'a> {
    search: &'a Search<'a>,
    nodes: &'a NodeArgs,
    /// The best layout of each family that has one, best first.
    trials: Vec<Trial>,
    failed: Vec<Family>,
    /// The winner over twice the requests.
    doubled: Option<&'a Trial>,
    warnings: Vec<String>,
}

fn p90(trial: &Trial, time: &str) -> f64 {
    let times = trial.summary.as_ref().and_then(|summary| summary.times.get(time));
    times.and_then(|times| times.percentiles[1]).unwrap_or(f64::NAN)
}

impl<'a> Recommendation<'a> {
    pub fn new(search: &'a Search<'a>, nodes: &'a NodeArgs, settled: &'a Settled, warnings: Vec<String>) -> Self {
        let failed = settled.found.iter().filter(|(_, trial)| trial.is_none()).map(|(family, _)| *family).collect();
        let trials = settled.found.iter().filter_map(|(_, trial)| trial.clone()).collect();
        Self { search, nodes, trials, failed, doubled: settled.doubled.as_ref(), warnings }
    }

    pub fn best(&self) -> Option<&Trial> {
        self.trials.first()
    }

    /// Requests a second, and those of one GPU.
    fn rates(&self, trial: &Trial) -> (f64, f64) {
        let rate = self.search.rate() * trial.speed;
        (rate, rate / f64::from(trial.layout.devices()))
    }

    fn question(&self) -> String {
        let Search { base, plan, workload, attainment, .. } = self.search;
        let slo = describe_slo(&workload.slo);
        let (model, device, requests) = (&base.model.name, describe_devices(base), plan.requests.len());
        format!("Simulated: {model} on {device}; {} of {requests} requests must meet {slo}", percent(*attainment))
    }

    fn answer(&self) -> String {
        self.best().map_or("No layout meets the SLO. Loosen it, or allow more GPUs or a larger parallel size.".into(), |best| {
            let gpus = best.layout.devices();
            format!(
                "Recommended: {gpus} GPU{} for {:.2} requests/s: {}",
                if gpus == 1 { "" } else { "s" },
                self.rates(best).0,
                best.layout.name(self.search.base)
            )
        })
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
        let failed = self.failed.iter().map(|family| {
            let size = |pool: Pool| describe_ranks(self.search.base, &pool);
            let prefill = if family.mode == Mode::Aggregated { "none".into() } else { size(family.prefill) };
            let cells = [family.mode_name(), prefill, size(family.decode), family.decode.step_tokens.to_string()];
            cells.into_iter().chain(["–", "–", "–", "never", "–", "–", "–", "–"].map(String::from)).collect()
        });
        passed.chain(failed).collect()
    }

    pub fn text(&self) -> String {
        let mut out = format!("{}\n\n", terminal(&self.question()));
        let table = self.table();
        let width = |column: usize| table.iter().map(|row| row[column].chars().count() + 1).fold(WIDTHS[column], usize::max);
        for row in &table {
            let _ = write!(out, "{:<1$}", row[0], WIDTHS[0]);
            row.iter().enumerate().skip(1).for_each(|(column, cell)| _ = write!(out, "{cell:>0$}", width(column)));
            out.push('\n');
        }
        let _ = writeln!(out, "\n{}", self.answer());
        if let Some(best) = self.best() {
            self.length_check(best).iter().for_each(|line| _ = writeln!(out, "{line}"));
        }
        for warning in &self.warnings {
            let _ = writeln!(out, "warning: {warning}");
        }
        if let Some(best) = self.best() {
            let _ = writeln!(out, "\n{}\n{}", best.served.text(), self.host_memory(best));
            let _ = writeln!(out, "{}", self.values(best).control_plane());
        }
        out
    }

    fn page(&self) -> String {
        let mut out = document_head("Simulated sizing");
        let _ = write!(out, "<h1>Simulated sizing</h1><p>{}</p>", escape(&self.question()));
        let class = if self.best().is_some() { "" } else { "bad" };
        let _ = write!(out, "<div class=\"verdict {class}\">{}</div>", escape(&self.answer()));
        self.warnings.iter().for_each(|warning| _ = write!(out, "<p><b>Warning:</b> {}</p>", escape(warning)));
        self.best().and_then(|best| self.length_check(best)).iter().for_each(|line| _ = write!(out, "<p>{}</p>", escape(line)));
        out.push_str("<div class=\"grid\">");
        if let Some(best) = self.best() {
            let bar =
                |(at, trial): (usize, &Trial)| (format!("{}. {}", at + 1, trial.layout.mode_name()), vec![self.rates(trial).1]);
            let plot =
                bars(&["simulated goodput per GPU"], &self.trials.iter().enumerate().map(bar).collect::<Vec<_>>(), "requests/s");
            card(&mut out, "Simulated goodput per GPU", "Numbered as in the table below. Longer is better.", &plot);
            card(&mut out, "Helm values", "Also in values.yaml.", &format!("<pre>{}</pre>", escape(&self.helm_values(best))));
            card(&mut out, "Host memory", &self.host_memory(best), "");
            out.push_str(&best.served.html());
        }
        let mut rows = self.table();
        for (number, row) in rows.iter_mut().enumerate() {
            row.insert(0, if number == 0 { "#".into() } else { number.to_string() });
        }
        out.push_str(&html_table("Simulated layouts", &rows));
        let _ = write!(out, "</div><p>Timing model: {}</p></main></body></html>", escape(&device_credits(self.search.base)));
        out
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
            if let Some(cost) = self.search.cost(layout) {
                let (prompt_tokens_per_s, output_tokens_per_s) = self.tokens_per_s(trial);
                json["cost"] = cost.json(prompt_tokens_per_s, output_tokens_per_s);
            }
            json
        };
        let failed = |family: &Family| json!({"mode": family.mode, "prefill": pool_json(self.search.base, family.prefill), "decode": pool_json(self.search.base, family.decode)});
        let Search { base, plan, workload, attainment, .. } = self.search;
        json!({
            "millload_size": 1, "simulated": true, "model": base.model.name, "device": base.device.name, "plan": plan.digest,
            "slo": workload.slo, "attainment": attainment, "requests": plan.requests.len(),
            "doubled": self.doubled.map(layout), "warnings": self.warnings,
            "layouts": self.trials.iter().map(layout).collect::<Vec<_>>(), "failed": self.failed.iter().map(failed).collect::<Vec<_>>(),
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

    fn helm_values(&self, trial: &Trial) -> String {
        let values = self.values(trial);
        format!("# {}\n# {}\n{values}", terminal(&self.question()), self.answer())
    }

    pub fn files(&self) -> Files {
        Files { values: self.best().map(|best| self.helm_values(best)), page: self.page(), json: self.json() }
    }
}
