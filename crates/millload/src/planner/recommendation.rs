//! What `millload size` found, as a table, a page with a plot, JSON and Helm values.

use std::fmt::Write;
use std::path::Path;

use anyhow::{Context, Result};
use millload::report::html::{card, document_head};
use millload::report::svg::{bars, escape};
use millload::report::text::{ms, percent};
use millrace_files::escape::terminal;
use millrace_simulator::Pool;
use serde_json::{Value, json};

use super::flags::NodeArgs;
use super::helm::Values;
use super::layouts::{Family, Mode, Search, Trial, describe_pool, describe_ranks};
use super::length::Settled;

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
const WIDTHS: [usize; 12] = [14, 13, 13, 12, 6, 12, 9, 9, 13, 13, 9, 15];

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

fn gib(bytes: u64) -> String {
    format!("{:.0} GiB", bytes as f64 / f64::from(1 << 30))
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
        let (Search { base, plan, attainment, .. }, slo) = (self.search, self.search.workload.slo);
        let limits = [("TTFT", slo.ttft_ms), ("TPOT", slo.tpot_ms), ("E2E", slo.e2e_ms), ("max ITL", slo.gap_ms)];
        let limits: Vec<_> = limits.iter().filter_map(|(name, limit)| Some(format!("{name} {} ms", (*limit)?))).collect();
        let slo = if limits.is_empty() { "the SLO of their class".into() } else { limits.join(", ") };
        let (model, device, requests) = (&base.model.name, &base.device.name, plan.requests.len());
        format!("Simulated: {model} on {device}; {} of {requests} requests must meet {slo}", percent(*attainment))
    }

    fn answer(&self) -> String {
        self.best().map_or("No layout meets the SLO. Loosen it, or allow more GPUs or a larger parallel size.".into(), |best| {
            let gpus = best.layout.devices();
            format!(
                "Recommended: {gpus} GPU{} for {:.2} requests/s: {}",
                if gpus == 1 { "" } else { "s" },
                self.rates(best).0,
                best.layout.name()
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

    fn rows(&self) -> Vec<Vec<String>> {
        let passed = self.trials.iter().map(|trial @ Trial { layout, .. }| {
            let (pools, (rate, per_device)) = ([layout.prefill, layout.decode].map(|pool| describe_pool(&pool)), self.rates(trial));
            let counts = [layout.decode.step_tokens, layout.devices()].map(|count| count.to_string());
            let figures = [format!("{rate:.2}"), format!("{per_device:.3}"), percent(trial.attained())];
            let times = ["ttft", "tpot"].map(|time| ms(p90(trial, time)));
            let served = [trial.served.all.refused.to_string(), percent(trial.served.all.prompt_tokens_served)];
            [layout.mode_name()].into_iter().chain(pools).chain(counts).chain(figures).chain(times).chain(served).collect()
        });
        let failed = self.failed.iter().map(|family| {
            let size = |pool: Pool| describe_ranks(&pool);
            let prefill = if family.mode == Mode::Aggregated { "none".into() } else { size(family.prefill) };
            let cells = [family.mode_name(), prefill, size(family.decode), family.decode.step_tokens.to_string()];
            cells.into_iter().chain(["–", "–", "–", "never", "–", "–", "–", "–"].map(String::from)).collect()
        });
        passed.chain(failed).collect()
    }

    pub fn text(&self) -> String {
        let mut out = format!("{}\n\n", terminal(&self.question()));
        for row in [HEAD.map(String::from).to_vec()].into_iter().chain(self.rows()) {
            let _ = write!(out, "{:<1$}", row[0], WIDTHS[0]);
            row.iter().zip(WIDTHS).skip(1).for_each(|(cell, width)| _ = write!(out, "{cell:>width$}"));
            out.push('\n');
        }
        let _ = writeln!(out, "\n{}", self.answer());
        if let Some(best) = self.best() {
            self.length_check(best).iter().for_each(|line| _ = writeln!(out, "{line}"));
            self.warnings.iter().for_each(|warning| _ = writeln!(out, "warning: {warning}"));
            let _ = writeln!(out, "\n{}\n{}", best.served.text(), self.host_memory(best));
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
        let cells =
            |tag: &str, row: &[String]| row.iter().map(|cell| format!("<{tag}>{}</{tag}>", escape(cell))).collect::<String>();
        let _ = write!(
            out,
            "<div class=\"card wide\"><h2>Simulated layouts</h2><table><tr><th>#</th>{}</tr>",
            cells("th", &HEAD.map(String::from))
        );
        (1..).zip(self.rows()).for_each(|(number, row)| _ = write!(out, "<tr><td>{number}</td>{}</tr>", cells("td", &row)));
        let _ = write!(
            out,
            "</table><p>Timing model: {}</p></div></div></main></body></html>",
            escape(&self.search.base.device.credit)
        );
        out
    }

    fn json(&self) -> Value {
        let pool = |pool: Pool| {
            let (tensor, stages) = (pool.parallel.tensor, pool.parallel.pipeline);
            json!({"replicas": pool.replicas, "tensor_parallel_size": tensor, "pipeline_parallel_size": stages, "step_tokens": pool.step_tokens,
                "data_parallel_size": pool.parallel.data})
        };
        let layout = |trial @ Trial { layout, speed, .. }: &Trial| {
            let values = Values::new(layout, self.search.base, self.nodes);
            let host_bytes = |pool: Pool| (pool.replicas > 0).then(|| values.host_bytes(&pool));
            json!({
                "mode": layout.mode, "prefill": pool(layout.prefill), "decode": pool(layout.decode), "devices": layout.devices(),
                "speed": speed, "requests_per_s": self.rates(trial).0, "requests_per_s_per_device": self.rates(trial).1,
                "attainment": trial.attained(), "ttft_p90_ms": p90(trial, "ttft"), "tpot_p90_ms": p90(trial, "tpot"),
                "served": trial.served, "kv_host_bytes": {"prefill": host_bytes(layout.prefill), "decode": host_bytes(layout.decode)},
            })
        };
        let failed = |family: &Family| json!({"mode": family.mode, "prefill": pool(family.prefill), "decode": pool(family.decode)});
        let Search { base, plan, workload, attainment, .. } = self.search;
        json!({
            "millload_size": 1, "simulated": true, "model": base.model.name, "device": base.device.name, "plan": plan.digest,
            "slo": workload.slo, "attainment": attainment, "requests": plan.requests.len(),
            "doubled": self.doubled.map(layout), "warnings": self.warnings,
            "layouts": self.trials.iter().map(layout).collect::<Vec<_>>(), "failed": self.failed.iter().map(failed).collect::<Vec<_>>(),
        })
    }

    fn helm_values(&self, trial: &Trial) -> String {
        let values = Values::new(&trial.layout, self.search.base, self.nodes);
        format!("# {}\n# {}\n{values}", terminal(&self.question()), self.answer())
    }

    pub fn save(&self, dir: &Path) -> Result<()> {
        let write = || -> std::io::Result<()> {
            std::fs::create_dir_all(dir)?;
            match self.best() {
                Some(best) => std::fs::write(dir.join("values.yaml"), self.helm_values(best))?,
                // Those of an earlier search would look like this one's.
                None if dir.join("size.json").exists() => _ = std::fs::remove_file(dir.join("values.yaml")),
                None => {}
            }
            std::fs::write(dir.join("size.html"), self.page())?;
            std::fs::write(dir.join("size.json"), format!("{:#}\n", self.json()))
        };
        write().with_context(|| dir.display().to_string())
    }
}
