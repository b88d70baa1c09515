//! What sizing by sessions puts into the report.

use std::fmt::Write;

use millload::report::html::card;
use millload::report::svg::{Plot, Scale, Series, escape};
use millload::report::text::percent;
use millload::sessions::{Sessions, Steady};
use millrace_files::escape::terminal;
use serde_json::{Value, json};

use super::search::{Finding, Question};
use super::tally::Shortfall;
use super::trial::{Run, Trial, size};
use super::{Goal, commands};
use crate::planner::caveats;
use crate::planner::control_plane::Demand;
use crate::planner::helm::Values;
use crate::planner::layouts::{Family, describe_devices, describe_gpus, describe_pool, describe_ranks};
use crate::planner::output::{
    best_by_gpu, cost_bars, describe_slo, gib, html_table, layout_names, left_out, pool_json, text_table,
};
use crate::planner::prices::money;
use crate::planner::pruning::Absent;
use crate::planner::report::{Found, Range, Report};

const HEAD: [&str; 13] = [
    "#",
    "mode",
    "prefill",
    "decode",
    "step tokens",
    "GPUs",
    "host/node",
    "disk/node",
    "agents",
    "met SLO",
    "turns/s",
    "tokens/s/GPU",
    "user tokens/s",
];
const COST_HEAD: [&str; 3] = ["cost/hour", "/agent-hour", "/M output"];
const CURVE_HEAD: [&str; 8] =
    ["#", "agents", "result", "met SLO", "turns/s", "tokens/s/GPU", "user tokens/s", "computed / unbounded"];

/// The labelled points of a curve are at least this share of its layout's agents apart.
const LABEL_GAP: f64 = 0.15;

pub struct Findings<'a> {
    pub question: &'a Question<'a>,
    /// Best first.
    pub findings: &'a [Finding],
    /// By candidate, the reason if it has no finding.
    pub absent: &'a [Absent],
    /// See [`commands::shared_flags`].
    pub shared_flags: Option<String>,
}

/// The rates of a complete run. Those that it lacks are NaN.
struct Rates {
    steady: Steady,
    output_tokens_per_s_per_gpu: f64,
    user_tokens_per_s_p90: f64,
    computed_ratio: f64,
}

impl Rates {
    fn of(trial: &Trial) -> Self {
        let figures = trial.figures.as_ref();
        let steady = figures.and_then(|figures| figures.steady).unwrap_or_default();
        Self {
            steady,
            output_tokens_per_s_per_gpu: steady.output_tokens_per_s / f64::from(trial.run.cluster.layout.devices()),
            user_tokens_per_s_p90: figures.and_then(|figures| figures.user_tokens_per_s_p90).unwrap_or(f64::NAN),
            computed_ratio: figures.and_then(Sessions::computed_ratio).unwrap_or(f64::NAN),
        }
    }
}

fn fixed(value: f64, decimals: usize) -> String {
    if value.is_finite() { format!("{value:.decimals$}") } else { "–".into() }
}

fn counted(count: u32, noun: &str) -> String {
    format!("{count} {noun}{}", if count == 1 { "" } else { "s" })
}

/// The cells that both tables have.
fn figure_cells(trial: &Trial) -> [String; 4] {
    let rates = Rates::of(trial);
    [
        percent(trial.counts.attainment()),
        fixed(rates.steady.turns_per_s, 2),
        fixed(rates.output_tokens_per_s_per_gpu, 1),
        fixed(rates.user_tokens_per_s_p90, 1),
    ]
}

/// The number of agents at each point of a curve. Points too near to the finding's own, or to the label before, get none.
fn point_labels(finding: &Finding) -> Vec<String> {
    let own = finding.trial.run.sessions;
    let is_near = |a: u32, b: u32| f64::from(a.abs_diff(b)) < LABEL_GAP * f64::from(own);
    let mut labelled = None;
    let mut labels = Vec::new();
    for trial in &finding.curve {
        let sessions = trial.run.sessions;
        if sessions != own && (is_near(sessions, own) || labelled.is_some_and(|last| is_near(sessions, last))) {
            labels.push(String::new());
            continue;
        }
        labelled = Some(sessions);
        labels.push(if trial.holds() { sessions.to_string() } else { format!("({sessions})") });
    }
    labels
}

impl Findings<'_> {
    /// `limits` are further warnings.
    pub fn report(&self, range: Option<Range>, limits: Vec<String>) -> Report<'_> {
        Report {
            base: self.question.runner.base,
            title: "Simulated sizing by sessions",
            question: self.asked(),
            answer: self.answer(),
            warnings: [self.warnings(), limits].concat(),
            left_out: self.failures(),
            found: self.findings.first().map(|best| self.found(best, range)),
            json: self.json(),
        }
    }

    fn warnings(&self) -> Vec<String> {
        let (question, runner) = (self.question, self.question.runner);
        let mut warnings = runner.load.warnings.clone();
        if let Some(best) = self.findings.first() {
            let attained = best.trial.counts.attainment();
            if question.goal == Goal::Most {
                warnings.push("this is the cluster's limit, so it barely holds; plan for fewer agents".into());
            } else if caveats::barely_passes(attained, runner.args.attainment) {
                let attained = percent(attained);
                warnings.push(format!("this layout barely holds: {attained} of the turns meet the SLO; size for more agents"));
            }
            if best.shorter.is_none() {
                warnings.push("a longer run may change the result; raise --requests-max".into());
            }
            if question.exceeds_host_max(&best.trial.run.cluster) {
                warnings.push("the host memory exceeds --kv-host-max, because it must hold a copy of the GPUs' KV pool".into());
            }
            warnings.extend(caveats::of_cluster(&best.trial.run.cluster.setup(runner.base)));
        }
        warnings
    }

    fn asked(&self) -> String {
        let runner = self.question.runner;
        format!(
            "Simulated: {} on {}; {} of the turns must meet {}, sessions must finish, and new ones must not wait",
            runner.base.model.name,
            describe_devices(runner.base),
            percent(runner.args.attainment),
            describe_slo(&runner.args.workload.slo)
        )
    }

    fn answer(&self) -> String {
        let Some(best) = self.findings.first() else {
            let agents = if let Goal::Exactly(sessions) = self.question.goal { sessions } else { 1 };
            let advice = "Loosen the SLO, or allow more GPUs or more memory.";
            return format!("No layout holds {}. {advice}", counted(agents, "agent"));
        };
        let Run { cluster, sessions, .. } = best.trial.run;
        format!(
            "Recommended: {} for {}: {}, each node with {}",
            describe_gpus(&cluster.setup(self.question.runner.base)),
            counted(sessions, "agent"),
            cluster.layout.name(self.question.runner.base),
            cluster.memory()
        )
    }

    /// What the answer costs, and the best layout of each kind of GPU.
    fn costs(&self) -> Vec<String> {
        let base = self.question.runner.base;
        let Some(cost) = self.findings.first().and_then(|best| self.question.cost(&best.trial.run.cluster)) else {
            return Vec::new();
        };
        let by_gpu = best_by_gpu(base, |device| {
            let mut runs = self.findings.iter().map(|finding| finding.trial.run);
            let run = runs.find(|run| !run.cluster.layout.is_mixed() && run.cluster.layout.decode.device == device)?;
            let price = money(self.question.cost(&run.cluster)?.per_hour);
            Some(format!("{price} an hour for {}: {}", counted(run.sessions, "agent"), run.cluster.layout.name(base)))
        });
        [vec![cost.text()], by_gpu].concat()
    }

    fn layouts(&self) -> Vec<Family> {
        self.findings.iter().map(|finding| finding.trial.run.cluster.layout).collect()
    }

    fn names(&self) -> Vec<String> {
        layout_names(self.question.runner.base, &self.layouts())
    }

    /// Sentences about the best finding.
    fn details(&self, best: &Finding) -> Vec<String> {
        let Run { cluster, sessions, .. } = best.trial.run;
        let nodes = u64::from(cluster.nodes());
        let session_bytes = self.question.candidates[best.candidate].estimate.session_bytes;
        let rates = Rates::of(&best.trial);
        let mut lines = vec![
            format!(
                "In all: {} of host memory and {} of disk for KV. The open sessions hold about {}.",
                gib(nodes * cluster.host_bytes),
                gib(nodes * cluster.disk_bytes),
                gib(u64::from(sessions) * session_bytes)
            ),
            format!("It computes {} times the prompt tokens of an unbounded cache.", fixed(rates.computed_ratio, 2)),
        ];
        if let Some(failure) = self.question.first_failure(best) {
            lines.push(format!("With {} agents, {}.", failure.run.sessions, self.cause(&failure)));
        }
        if let Some(shorter) = &best.shorter {
            lines.push(format!(
                "Judged over {} turns. A run of half the length held {}, and an agent's turns a second differ by {} %.",
                best.trial.counts.turns,
                counted(shorter.run.sessions, "agent"),
                fixed(100.0 * best.trial.rate_change(shorter), 1)
            ));
        }
        lines
    }

    fn cause(&self, failure: &Trial) -> String {
        let may_be_refused = failure.shortfall == Some(Shortfall::SessionsFail) && !self.question.runner.base.serves_late;
        let hint = if may_be_refused { " (--serve-late serves turns that are refused for the SLO)" } else { "" };
        format!("{}{hint}", failure.verdict())
    }

    /// A sentence for each candidate without a finding, about its most favourable run.
    fn failures(&self) -> Vec<String> {
        let trials = self.question.runner.trials();
        let mut without = Vec::from_iter(self.question.candidates.iter().zip(self.absent).enumerate());
        without.retain(|(at, _)| self.findings.iter().all(|finding| finding.candidate != *at));

        let families = without.iter().map(|(_, (candidate, absent))| (&candidate.family, *absent));
        let mut lines = left_out(self.question.runner.base, &self.layouts(), families);
        for (_, (candidate, _)) in without.iter().filter(|(_, (_, absent))| **absent == Absent::Fails) {
            let family = candidate.family;
            let is_own = |trial: &&Trial| {
                let layout = trial.run.cluster.layout.with(0, 0);
                !trial.holds() && layout.mode == family.mode && layout.decode == family.decode
            };
            let ease = |trial: &&Trial| (trial.run.cluster.layout.devices(), std::cmp::Reverse(trial.run.sessions));
            lines.push(match trials.iter().filter(is_own).max_by_key(ease) {
                Some(trial) => {
                    let agents = counted(trial.run.sessions, "agent");
                    format!("{}: with {agents}, {}", trial.run.cluster.layout.name(self.question.runner.base), self.cause(trial))
                }
                None => format!(
                    "{}, {}: needs more GPUs than --devices-max",
                    family.mode_name(),
                    describe_ranks(self.question.runner.base, &family.decode)
                ),
            });
        }
        lines
    }

    /// The layouts, with their titles first.
    fn table(&self) -> Vec<Vec<String>> {
        let mut rows = vec![HEAD.map(String::from).to_vec()];
        if self.question.runner.args.prices.is_some() {
            rows[0].extend(COST_HEAD.map(String::from));
        }
        for (number, finding) in (1..).zip(self.findings) {
            let Run { cluster, sessions, .. } = finding.trial.run;
            let layout = cluster.layout;
            let bound = if finding.has_least_memory { "" } else { "≤ " };
            let memory = |bytes| if bytes == 0 { "none".into() } else { format!("{bound}{}", size(bytes)) };
            let mut row = vec![
                number.to_string(),
                layout.mode_name(),
                describe_pool(self.question.runner.base, &layout.prefill),
                describe_pool(self.question.runner.base, &layout.decode),
            ];
            row.extend([layout.decode.step_tokens.to_string(), layout.devices().to_string()]);
            row.extend([memory(cluster.host_bytes), memory(cluster.disk_bytes), sessions.to_string()]);
            row.extend(figure_cells(&finding.trial));
            if let Some(cost) = self.question.cost(&cluster) {
                let per_million = cost.per_million(Rates::of(&finding.trial).steady.output_tokens_per_s);
                row.extend([cost.per_hour, cost.per_hour / f64::from(sessions), per_million].map(money));
            }
            rows.push(row);
        }
        rows
    }

    /// The points of the first so many curves, with their titles first.
    fn curve_table(&self, curves: usize) -> Vec<Vec<String>> {
        let mut rows = vec![CURVE_HEAD.map(String::from).to_vec()];
        for (number, finding) in (1..).zip(self.findings).take(curves) {
            for trial in &finding.curve {
                let mut row = vec![number.to_string(), trial.run.sessions.to_string(), trial.verdict().into()];
                row.extend(figure_cells(trial));
                row.push(fixed(Rates::of(trial).computed_ratio, 2));
                rows.push(row);
            }
        }
        rows
    }

    fn simulate_command(&self, run: Run) -> Option<String> {
        let runner = self.question.runner;
        Some(commands::simulate(self.shared_flags.as_ref()?, run, runner.base.gateways, &runner.args.nodes.kinds()))
    }

    fn commands(&self, run: Run) -> String {
        let mut out = format!(
            "Flags for the ranks and the memory of each node (values.yaml has all settings):\n  {}\n",
            commands::node_flags(&run.cluster)
        );
        if let Some(command) = self.simulate_command(run) {
            let _ = writeln!(out, "To replay the trace on this cluster:\n  {}", terminal(&command));
        }
        out
    }

    /// The columns of [`Self::table`] that fit a terminal, after each layout's name.
    fn short_table(&self) -> Vec<Vec<String>> {
        let table = self.table();
        let kept = ["host/node", "disk/node", "agents", "met SLO", "cost/hour", "/agent-hour"];
        let names = ["layout".to_owned()].into_iter().chain(self.names());
        let row = |(name, row): (String, &Vec<String>)| {
            let cells = row.iter().zip(&table[0]).filter(|(_, title)| kept.contains(&title.as_str()));
            [name].into_iter().chain(cells.map(|(cell, _)| cell.clone())).collect()
        };
        names.zip(&table).map(row).collect()
    }

    fn found<'t>(&'t self, best: &'t Finding, range: Option<Range>) -> Found<'t> {
        let curve = Vec::from_iter(self.curve_table(1).iter().map(|row| [&row[2..3], &row[1..2], &row[3..]].concat()));
        let commands = self.commands(best.trial.run);

        let mut cards = String::new();
        let note = "Labels are numbers of agents, in brackets if the layout does not hold them. Layouts are numbered as above.";
        card(&mut cards, "Throughput against the speed that 90 % of the turns reach", note, &self.plot());
        self.cost_chart(&mut cards);
        cards += &html_table("Points of the curves", &self.curve_table(usize::MAX));
        card(&mut cards, "Commands", "", &format!("<pre>{}</pre>", escape(&commands)));

        Found {
            range,
            costs: self.costs(),
            details: self.details(best),
            short_table: self.short_table(),
            table: self.table(),
            sections: vec![text_table(&curve), commands],
            cards,
            values: self.values(&best.trial),
            commands: Vec::new(),
        }
    }

    /// A card with what an agent costs on each layout. It is empty without prices.
    fn cost_chart(&self, out: &mut String) {
        let bar = |(finding, name): (&Finding, String)| {
            let Run { cluster, sessions, .. } = finding.trial.run;
            let cost = self.question.cost(&cluster)?.per_hour / f64::from(sessions);
            Some((format!("{name}; {}", cluster.memory()), cost, format!("{} an hour", money(cost))))
        };
        if let Some(bars) = self.findings.iter().zip(self.names()).map(bar).collect::<Option<Vec<_>>>() {
            card(out, "Cost of an agent", "Simulated. Shorter is better.", &cost_bars(&bars));
        }
    }

    fn plot(&self) -> String {
        let mut series = Vec::new();
        let mut labels = Vec::new();
        for (number, finding) in (1..).zip(self.findings) {
            let layout = finding.trial.run.cluster.layout;
            let name = format!("{number}. {} {}", layout.mode_name(), describe_ranks(self.question.runner.base, &layout.decode));
            let rates = finding.curve.iter().map(Rates::of);
            let points = rates.map(|rates| (rates.user_tokens_per_s_p90, rates.output_tokens_per_s_per_gpu)).collect();
            series.push(Series { name, points, dots: false });
            labels.push(point_labels(finding));
        }
        let plot = Plot {
            x: "output tokens/s per user, p90",
            y: "output tokens/s per GPU",
            scale: Scale::Linear,
            series,
            marks: Vec::new(),
            limits: Vec::new(),
        };
        plot.draw_labelled(&labels)
    }

    fn values<'t>(&'t self, trial: &'t Trial) -> Values<'t> {
        let runner = self.question.runner;
        let Run { cluster, sessions, .. } = &trial.run;
        let turns_per_s = trial.figures.as_ref().and_then(|figures| figures.steady).map_or(0.0, |steady| steady.turns_per_s);
        let demand = Demand::new(runner.load.trace, f64::from(*sessions), turns_per_s);
        Values::new(&cluster.layout, &cluster.setup(runner.base), &runner.args.nodes).under(demand)
    }

    fn trial_json(&self, trial: &Trial) -> Value {
        let Run { cluster, sessions, .. } = trial.run;
        let layout = cluster.layout;
        let rates = Rates::of(trial);
        json!({
            "mode": layout.mode, "prefill": pool_json(self.question.runner.base, layout.prefill), "decode": pool_json(self.question.runner.base, layout.decode), "devices": layout.devices(),
            "node_kv_host_bytes": cluster.host_bytes, "node_kv_disk_bytes": cluster.disk_bytes, "sessions": sessions,
            "holds": trial.holds(), "shortfall": trial.shortfall, "attainment": trial.counts.attainment(), "counts": trial.counts,
            "output_tokens_per_s_per_device": trial.figures.as_ref().map(|_| rates.output_tokens_per_s_per_gpu),
            "user_tokens_per_s_p90": rates.user_tokens_per_s_p90, "figures": trial.figures,
        })
    }

    fn finding_json(&self, finding: &Finding) -> Value {
        let run = finding.trial.run;
        let mut layout = self.trial_json(&finding.trial);
        layout["has_least_memory"] = json!(finding.has_least_memory);
        layout["session_kv_bytes"] = json!(self.question.candidates[finding.candidate].estimate.session_bytes);
        layout["half_length"] = json!(finding.shorter.as_ref().map(|trial| self.trial_json(trial)));
        layout["curve"] = finding.curve.iter().map(|trial| self.trial_json(trial)).collect();
        layout["node_flags"] = json!(commands::node_flags(&run.cluster));
        layout["simulate"] = json!(self.simulate_command(run));
        if let Some(cost) = self.question.cost(&run.cluster) {
            let steady = Rates::of(&finding.trial).steady;
            layout["cost"] = cost.json(steady.prompt_tokens_per_s, steady.output_tokens_per_s);
            layout["cost"]["per_agent_hour"] = json!(cost.per_hour / f64::from(run.sessions));
        }
        layout
    }

    fn json(&self) -> Value {
        let runner = self.question.runner;
        let sessions = match self.question.goal {
            Goal::Most => json!("max"),
            Goal::Exactly(sessions) => json!(sessions),
        };
        json!({
            "sessions": sessions, "plan": runner.load.trace.digest, "slo": runner.args.workload.slo,
            "attainment": runner.args.attainment, "prices": runner.args.prices,
            "layouts": self.findings.iter().map(|finding| self.finding_json(finding)).collect::<Vec<_>>(),
            "runs": runner.trials().iter().map(|trial| self.trial_json(trial)).collect::<Vec<_>>(),
        })
    }
}
