//! Each tenant's figures in a run: its share of the engines, its latency, its hit rate and its SLO attainment.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::Path;

use anyhow::Result;
use millrace_files::escape::terminal;
use millrace_files::json;
use serde::{Deserialize, Serialize};

use crate::kind::class_and_kind;
use crate::plan::Plan;
use crate::record::{Outcome, Record};
use crate::report::text::{ms, percent};
use crate::served::is_refusal;
use crate::summary::{About, good};

const HEAD: [&str; 9] = ["tenant", "requests", "refused", "share", "TTFT p50", "TTFT p99", "TPOT p50", "hit rate", "SLO met"];

/// The figures under `tenants` in `result.json`.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub(crate) struct Tenants {
    /// The seconds of the run in which every tenant was sending. Shares are of this time, since the plan fixes those of the whole run.
    shared_from_s: f64,
    shared_until_s: f64,
    each: Vec<Tenant>,
    #[serde(skip)]
    has_slo: bool,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
struct Tenant {
    name: String,
    /// The requests that were sent after the warm-up, and those of them that were refused, by a status or inside their stream.
    requests: usize,
    refused: usize,
    /// The engines that it kept busy on average, and its share of all tenants'. `None` if the server does not say.
    engines: Option<f64>,
    share: Option<f64>,
    ttft_p50_ms: Option<f64>,
    ttft_p99_ms: Option<f64>,
    tpot_p50_ms: Option<f64>,
    hit_rate: Option<f64>,
    slo_attainment: Option<f64>,
}

impl Tenants {
    /// Each class of the plan counts as a tenant.
    pub(crate) fn new(about: &About, plan: &Plan, records: &[Record]) -> Self {
        let mut by_name: BTreeMap<&str, Vec<&Record>> = BTreeMap::new();
        for record in records.iter().filter(|record| !matches!(record.outcome, Outcome::NotAsked | Outcome::Unfinished)) {
            by_name.entry(class_and_kind(plan, record.class).0).or_default().push(record);
        }
        let due = |own: &Vec<&Record>| Vec::from_iter(own.iter().map(|record| record.due_ns));
        let last_to_start_ns = by_name.values().filter_map(|own| due(own).into_iter().min()).max().unwrap_or(0);
        let first_to_stop_ns = by_name.values().filter_map(|own| due(own).into_iter().max()).min().unwrap_or(0);
        let shared_ns = last_to_start_ns.max((about.warm_up_s * 1e9) as u64)..first_to_stop_ns;

        let has_engine_times = records.iter().any(|record| record.engine_us.is_some());
        let mut each = Vec::new();
        for (name, own) in by_name {
            let mut tenant = Tenant::new(name, about, &own);
            if !shared_ns.is_empty() && has_engine_times {
                let engine_us = |record: &Record| record.engine_us.unwrap_or(0) as f64;
                let inside_us: f64 = own.iter().map(|record| engine_us(record) * share_inside(record, &shared_ns)).sum();
                tenant.engines = Some(inside_us * 1e3 / (shared_ns.end - shared_ns.start) as f64);
            }
            each.push(tenant);
        }
        let all_engines: f64 = each.iter().filter_map(|tenant| tenant.engines).sum();
        for tenant in each.iter_mut().filter(|_| all_engines > 0.0) {
            tenant.share = tenant.engines.map(|engines| engines / all_engines);
        }
        let [shared_from_s, shared_until_s] = [shared_ns.start, shared_ns.end].map(|ns| ns as f64 / 1e9);
        Self { shared_from_s, shared_until_s, each, has_slo: about.has_slo() }
    }

    /// The figures in a folder of results, if its run had tenants.
    pub(crate) fn load(dir: &Path) -> Result<Option<Self>> {
        #[derive(Deserialize)]
        struct Stored {
            tenants: Option<Tenants>,
        }
        Ok(json::read::<Stored>(&dir.join("result.json"))?.tenants)
    }

    /// Takes the engine figures of the same run from `stored`, where the records gave none. Before 0.9.0, records had no engine time.
    pub(crate) fn keep_engines(&mut self, stored: &Self) {
        for tenant in self.each.iter_mut().filter(|tenant| tenant.engines.is_none()) {
            if let Some(old) = stored.each.iter().find(|old| old.name == tenant.name) {
                tenant.engines = old.engines;
                tenant.share = old.share;
            }
        }
    }

    /// For the terminal.
    pub(crate) fn text(&self) -> String {
        let mut out = String::new();
        for row in [HEAD.map(String::from).to_vec()].into_iter().chain(self.rows()) {
            let figures: String = row[1..].iter().map(|cell| format!("{cell:>10}")).collect();
            out += &format!("{:<16}{figures}\n", terminal(&row[0]));
        }
        format!("{out}{}\n", self.caption())
    }

    /// The same as a card of a page.
    pub(crate) fn html(&self) -> String {
        let mut out = String::new();
        crate::report::html::table(&mut out, &format!("Tenants: {}", self.caption()), &HEAD, &self.rows());
        out
    }

    fn caption(&self) -> String {
        if self.each.iter().all(|tenant| tenant.share.is_none()) {
            return "times in ms; shares need a server that states engine time, and a time in which all tenants send".into();
        }
        let (from_s, until_s) = (self.shared_from_s, self.shared_until_s);
        format!("times in ms; shares of the engine time from {from_s:.0} to {until_s:.0} s, while all tenants were sending")
    }

    fn rows(&self) -> Vec<Vec<String>> {
        let time = |value: Option<f64>| ms(value.unwrap_or(f64::NAN));
        let share = |value: Option<f64>| percent(value.unwrap_or(f64::NAN));
        let row = |own: &Tenant| {
            let counts = [own.name.clone(), own.requests.to_string(), own.refused.to_string(), share(own.share)];
            let times = [own.ttft_p50_ms, own.ttft_p99_ms, own.tpot_p50_ms].map(time);
            let attainment = own.slo_attainment.filter(|_| self.has_slo);
            [&counts[..], &times, &[own.hit_rate, attainment].map(share)].concat()
        };
        self.each.iter().map(row).collect()
    }
}

impl Tenant {
    fn new(name: &str, about: &About, records: &[&Record]) -> Self {
        let counted = Vec::from_iter(records.iter().copied().filter(|record| about.counts(record)));
        let completed = || counted.iter().filter(|record| record.ok());
        let ratio = |part: u64, whole: u64| (whole > 0).then(|| part as f64 / whole as f64);

        let with_hits = || completed().filter_map(|record| Some((record.cached_tokens?, record.prompt_tokens)));
        let cached_tokens = with_hits().map(|(cached, _)| u64::from(cached)).sum();
        let prompt_tokens = with_hits().map(|(_, prompt)| u64::from(prompt)).sum();
        let met = counted.iter().filter(|record| good(record, &about.slo(record.class))).count();
        Self {
            name: name.to_owned(),
            requests: counted.len(),
            refused: counted.iter().filter(|record| is_refusal(&record.outcome)).count(),
            engines: None,
            share: None,
            ttft_p50_ms: quantile(completed().filter_map(|record| record.ttft_ms()), 0.5),
            ttft_p99_ms: quantile(completed().filter_map(|record| record.ttft_ms()), 0.99),
            tpot_p50_ms: quantile(completed().filter_map(|record| record.tpot_ms()), 0.5),
            hit_rate: ratio(cached_tokens, prompt_tokens),
            slo_attainment: ratio(met as u64, counted.len() as u64),
        }
    }
}

/// The part of a request's time on the nodes that lies in `window_ns`.
fn share_inside(record: &Record, window_ns: &Range<u64>) -> f64 {
    let prefill_ns = record.server.as_ref().map_or(0, |server| server.compute_us * 1000);
    let start_ns = record.first_ns.saturating_sub(prefill_ns);
    let end_ns = record.last_ns.max(start_ns + 1);
    end_ns.min(window_ns.end).saturating_sub(start_ns.max(window_ns.start)) as f64 / (end_ns - start_ns) as f64
}

/// By nearest rank, also of few values: a small tenant's p99 is its worst.
fn quantile(values: impl Iterator<Item = f64>, share: f64) -> Option<f64> {
    let mut values = Vec::from_iter(values);
    values.sort_by(f64::total_cmp);
    let rank = (share * values.len() as f64).ceil() as usize;
    values.get(rank.checked_sub(1)?).copied()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::summary::tests::known;

    #[test]
    fn a_refusal_inside_a_stream_counts_as_refused() {
        let (about, plan, mut records) = known(10);
        records[1].outcome = Outcome::Status(429);
        records[2].outcome = Outcome::Event("objective".into());
        records[3].outcome = Outcome::Event("internal".into());
        let tenant = &Tenants::new(&about, &plan, &records).each[0];
        assert_eq!((tenant.requests, tenant.refused), (10, 2));
    }
}
