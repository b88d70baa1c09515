//! `millctl cache report`: what the cache saves, why it misses, and what another size would hit. `advice` adds what to do.

mod advice;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::report::{CacheReport, CurvePoint, ModelReport, ReportQuery, TenantReport, TierHits, Totals, Warning};
use millrace_control::history::{Capacity, Doubt, Findings, Forecast, NodeCapacity, Reuses, Tally};
use millrace_control::models::Served;
use millrace_telemetry::trace::unix_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

use self::advice::Advisor;
use super::Admin;
use super::peers::PeerRequest;
use crate::journal::cache::Account;

/// The curve has a point for each power of two in this range, times the present size.
const SIZE_POWERS: std::ops::RangeInclusive<i32> = -4..=4;
/// A count of the index is reused for so many times as long as it took.
const COUNT_REUSE_FACTOR: u32 = 200;
/// Gateways that start within this time of each other have seen the same traffic.
const START_SPREAD_MS: u64 = 5_000;

/// One gateway's totals of one model, for one tenant or for all.
#[derive(Deserialize, Serialize)]
pub(super) struct Row {
    model: String,
    tenant: Option<String>,
    totals: Tally,
    /// The length of their period.
    period_ms: u64,
}

/// The rows of all gateways together.
#[derive(Default)]
struct Sums {
    /// By model and tenant.
    totals: BTreeMap<(String, Option<String>), Tally>,
    period_ms: u64,
    missing: Vec<String>,
}

/// What one replica's history has seen of all gateways' prompts.
#[derive(Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Seen {
    /// By model.
    reuses: BTreeMap<String, Reuses>,
    /// The time since the replica started.
    uptime_ms: u64,
}

/// The mean number of nodes that hold a block, and until when that is good enough.
#[derive(Default)]
pub(super) struct Copies(Mutex<Option<(f64, Instant)>>);

/// Whether a query is about this model and tenant.
pub(super) fn takes(query: &ReportQuery, model: &str, tenant: Option<&str>) -> bool {
    query.model.as_ref().is_none_or(|own| own == model) && query.tenant.as_ref().is_none_or(|own| Some(own.as_str()) == tenant)
}

fn start_ms(query: &ReportQuery, now_ms: u64) -> u64 {
    query.period_ms.map_or(0, |period_ms| now_ms.saturating_sub(period_ms))
}

impl Sums {
    fn add(&mut self, rows: Vec<Row>) {
        for row in rows {
            self.period_ms = self.period_ms.max(row.period_ms);
            *self.totals.entry((row.model, row.tenant)).or_default() += &row.totals;
        }
    }

    fn tenants_of(&self, model: &str) -> BTreeMap<String, Tally> {
        let own = self.totals.iter().filter(|((name, _), _)| name == model);
        own.filter_map(|((_, tenant), totals)| Some((tenant.clone()?, totals.clone()))).collect()
    }
}

impl Admin {
    /// Sums of every gateway that answers; `missing` names the others.
    pub(crate) async fn cache_report(&self, which: &ReportQuery) -> Result<CacheReport, Error> {
        self.check_which(which)?;
        advice::check_prices(&which.prices)?;
        let (sums, seen, copies) = tokio::join!(self.sums(which), self.seen_by_all(which), self.copies());
        let mut models = Vec::new();
        for served in self.models().iter().filter(|served| takes(which, served.name(), which.tenant.as_deref())) {
            // The gateway that has seen the most has run the longest, or has copied the longest history.
            let all = seen.iter().filter_map(|(_, seen)| seen.reuses.get(served.name()));
            let reuses = all.max_by_key(|reuses| reuses.requests()).cloned().unwrap_or_default();
            let capacity = self.capacity(served, copies);
            let forecast = Forecast::new(reuses, &capacity);
            models.push(self.model_view(which, served, &sums, (&capacity, forecast.as_ref())));
        }
        let tenants = sums.totals.iter().filter_map(|((model, tenant), totals)| {
            Some(TenantReport { tenant: tenant.clone()?, totals: totals_view(model, totals) })
        });
        let is_younger = |(_, seen): &&(String, Seen)| seen.uptime_ms + START_SPREAD_MS < sums.period_ms;
        let restarted = seen.iter().filter(is_younger).map(|(name, _)| name.clone()).collect();
        Ok(CacheReport { tenants: tenants.collect(), missing: sums.missing, restarted, period_ms: sums.period_ms, models })
    }

    pub(super) fn check_which(&self, which: &ReportQuery) -> Result<(), Error> {
        self.check_filter(which.model.as_deref())?;
        let unknown = which.tenant.as_ref().filter(|name| self.proposer.cluster.read().tenant(name).is_none());
        unknown.map_or(Ok(()), |name| Err(Error::not_found(format!("tenant {name:?}"))))
    }

    pub(super) fn own_reuses(&self, which: &ReportQuery) -> Seen {
        let now_ms = unix_ms(Instant::now());
        let cache = &self.dispatcher.journal().cache;
        let mut seen = Seen { uptime_ms: now_ms.saturating_sub(cache.started_ms), ..Seen::default() };
        for served in self.models().iter().filter(|served| takes(which, served.name(), None)) {
            let reuses = cache.history.lock().curve(served.name()).map(|curve| curve.since(start_ms(which, now_ms)));
            seen.reuses.extend(reuses.map(|reuses| (served.name().to_owned(), reuses)));
        }
        seen
    }

    /// With the name of each replica that answers.
    async fn seen_by_all(&self, which: &ReportQuery) -> Vec<(String, Seen)> {
        let mut all = vec![(self.config.flags.name.clone(), self.own_reuses(which))];
        for (id, seen) in self.ask_others(PeerRequest::CacheReuses(which.clone()).encode()).await {
            all.extend(seen.map(|seen| (self.config.replica_name(id), seen)));
        }
        all
    }

    async fn sums(&self, which: &ReportQuery) -> Sums {
        let mut sums = Sums::default();
        sums.add(self.own_rows(which));
        for (id, answer) in self.ask_others(PeerRequest::CacheRows(which.clone()).encode()).await {
            match answer {
                Some(rows) => sums.add(rows),
                None => sums.missing.push(self.config.replica_name(id)),
            }
        }
        sums
    }

    pub(super) fn own_rows(&self, which: &ReportQuery) -> Vec<Row> {
        let now_ms = unix_ms(Instant::now());
        let is_wanted = |(model, id): &Account| takes(which, model, id.as_ref().map(|id| id.name.as_str()));
        let totals = self.dispatcher.journal().cache.totals(start_ms(which, now_ms), is_wanted);
        let cluster = self.proposer.cluster.read();
        let mut rows = Vec::new();
        for ((model, id), (totals, first_ms)) in totals {
            // A deleted tenant's name may be another's by now.
            if id.as_ref().is_none_or(|id| cluster.tenant(&id.name).map(|key| key.owner()) == id.owner) {
                rows.push(Row { model, tenant: id.map(|id| id.name), totals, period_ms: now_ms.saturating_sub(first_ms) });
            }
        }
        rows
    }

    async fn copies(&self) -> f64 {
        let (began, known) = (Instant::now(), *self.copies.0.lock());
        if let Some((copies, _)) = known.filter(|(_, until)| began < *until) {
            return copies;
        }
        let holders = self.proposer.cluster.read().holders().clone();
        let count = move || (holders.locations() as f64 / holders.blocks().max(1) as f64).max(1.0);
        let copies = tokio::task::spawn_blocking(count).await.unwrap_or(1.0);
        *self.copies.0.lock() = Some((copies, began + began.elapsed() * COUNT_REUSE_FACTOR));
        copies
    }

    fn capacity(&self, served: &Arc<Served>, copies: f64) -> Capacity {
        let gateway = self.dispatcher.gateway();
        let now = Instant::now();
        let mut block = served.cached_block(&served.declared.layout);
        let mut nodes = Vec::new();
        for node in gateway.usable_nodes(now, served) {
            block = served.cached_block(&node.model.layout);
            let tiers = gateway.nodes.tiers(&node.name, node.epoch).unwrap_or_default();
            let total_blocks = gateway.nodes.seen(now, &node.name, node.epoch).map_or(0, |seen| seen.load.total_blocks);
            nodes.push(NodeCapacity::new(node.node, total_blocks.into(), block, (&tiers, gateway.nodes.cache(&node).as_ref())));
        }
        Capacity::new(nodes, block, copies)
    }

    /// The mean number of GPUs of a model's nodes. A node on CPUs counts as its ranks.
    fn gpus_per_node(&self, served: &Arc<Served>) -> f64 {
        let gateway = self.dispatcher.gateway();
        let nodes = gateway.usable_nodes(Instant::now(), served);
        let ranks = nodes.iter().map(|node| gateway.nodes.details(&node.name, node.epoch).and_then(|details| details.ranks));
        let gpus: f64 = ranks.map(|ranks| ranks.map_or(1.0, |ranks| f64::from(ranks.tensor) * f64::from(ranks.pipeline))).sum();
        (gpus / nodes.len().max(1) as f64).max(1.0)
    }

    fn model_view(
        &self,
        which: &ReportQuery,
        served: &Arc<Served>,
        sums: &Sums,
        sizes: (&Capacity, Option<&Forecast>),
    ) -> ModelReport {
        let (capacity, forecast) = sizes;
        let totals = sums.totals.get(&(served.name().to_owned(), which.tenant.clone())).cloned().unwrap_or_default();
        let tenants = sums.tenants_of(served.name());
        let cache = &self.dispatcher.journal().cache;
        let advisor = Advisor {
            totals: &totals,
            period_ms: sums.period_ms,
            prices: which.prices,
            gpus_per_node: self.gpus_per_node(served),
            full_file_systems: capacity.limited_nodes().into_iter().map(|node| cache.node_name(node)).collect(),
            name: &|node| cache.node_name(node),
        };
        let findings = Findings::new(&totals, &tenants);
        let mut report =
            ModelReport { totals: totals_view(served.name(), &totals), money: advisor.money(), ..ModelReport::default() };
        if which.tenant.is_some() {
            report.advice = advisor.advice(&findings.advice());
            return report;
        }

        let mut warnings = forecast.map(|forecast| curve_warnings(forecast, &advisor.full_file_systems)).unwrap_or_default();
        warnings.extend(self.working_set_warning(served.name()));
        ModelReport {
            curve: Some(forecast.map(|forecast| curve(capacity, forecast)).unwrap_or_default()),
            hit_rate_max: Some(forecast.map(|forecast| forecast.hit_rate(f64::INFINITY))),
            warnings: Some(warnings),
            advice: advisor.advice(&findings.of_cluster(capacity, forecast).advice()),
            ..report
        }
    }
}

fn curve(capacity: &Capacity, forecast: &Forecast) -> Vec<CurvePoint> {
    let point = |factor: f64| CurvePoint {
        factor,
        bytes: (capacity.bytes() * factor) as u64,
        tokens: (capacity.tokens() * factor) as u64,
        hit_rate: forecast.hit_rate(factor),
    };
    SIZE_POWERS.map(|power| point(2f64.powi(power))).collect()
}

fn curve_warnings(forecast: &Forecast, full_file_systems: &[String]) -> Vec<Warning> {
    let mut warnings = Vec::from_iter(forecast.doubts().into_iter().map(doubt_view));
    if !full_file_systems.is_empty() {
        let nodes = advice::listed(full_file_systems);
        let text =
            format!("The file system is full on {nodes}, so the cache is smaller than configured. The curve counts what fits.");
        warnings.push(Warning { kind: "file_system_full".into(), text });
    }
    warnings
}

fn doubt_view(doubt: Doubt) -> Warning {
    let (kind, text) = match doubt {
        Doubt::FewRequests { requests } => ("few_requests", format!("The prediction rests on too few requests: {requests}.")),
        Doubt::FarFromMeasured { predicted, measured } => {
            let (predicted, measured) = (100.0 * predicted, 100.0 * measured);
            let text = format!(
                "The prediction for the present size is {predicted:.1} %, but {measured:.1} % was measured. Do not rely on the curve. \
                 If the cache's size has changed, choose a shorter period."
            );
            ("far_from_measured", text)
        }
    };
    Warning { kind: kind.into(), text }
}

fn totals_view(model: &str, totals: &Tally) -> Totals {
    let cached_tokens: u64 = totals.hit_tokens().map(|(_, tokens)| tokens).sum();
    let tiers = totals.hit_tokens().zip(totals.saved_prefill_us());
    let tiers = tiers.map(|((tier, cached_tokens), (_, saved_prefill_us))| (tier, TierHits { cached_tokens, saved_prefill_us }));
    Totals {
        model: model.to_owned(),
        requests: totals.requests,
        prompt_tokens: totals.prompt_tokens,
        cached_tokens,
        hit_rate: (totals.prompt_tokens > 0).then(|| cached_tokens as f64 / totals.prompt_tokens as f64),
        saved_prefill_us: totals.saved_prefill_us().map(|(_, us)| us).sum(),
        tiers: tiers.collect(),
        missed_tokens: totals.missed_tokens().collect(),
    }
}
