//! `millctl cache report` and `cache record`: what the cache saves, what another size would hit, and the traffic as a trace.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use millrace_control::history::Cause;
use millrace_control::models::Served;
use millrace_core::message::StoreLoad;
use millrace_net::telemetry::trace::unix_ms;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Admin;
use super::view::with;
use crate::journal::cache::Totals;

/// The curve has a point for each power of two in this range, times the present size.
const SIZE_POWERS: std::ops::RangeInclusive<i32> = -4..=4;
/// A count of the index is reused for so many times as long as it took.
const COUNT_REUSE_FACTOR: u32 = 200;

#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Which {
    pub(crate) model: Option<String>,
    /// The report then has no curve, which is of all tenants.
    pub(crate) tenant: Option<String>,
    /// Only the rows of the gateway that is asked.
    pub(crate) here: bool,
}

#[derive(Clone, Debug, Deserialize, Serialize)]
pub(super) struct Poll {
    recorder: u64,
    #[serde(default)]
    last: bool,
    #[serde(flatten)]
    which: Which,
}

/// One model's totals, for one tenant or for all.
#[derive(Deserialize, Serialize)]
struct Row {
    model: String,
    tenant: Option<String>,
    totals: Totals,
}

/// The mean number of nodes that hold a block, and until when that is good enough.
#[derive(Default)]
pub(super) struct Copies(Mutex<Option<(f64, Instant)>>);

impl Which {
    fn takes(&self, model: &str, tenant: Option<&str>) -> bool {
        self.model.as_ref().is_none_or(|own| own == model) && self.tenant.as_ref().is_none_or(|own| Some(own.as_str()) == tenant)
    }
}

impl Admin {
    /// Sums of every gateway that answers, since each started; `missing` names the others.
    pub(crate) async fn cache_report(&self, which: &Which) -> Result<Value, String> {
        let (mut rows, mut missing) = (self.own_rows(which), Vec::new());
        if which.here {
            return Ok(json!(rows));
        }
        self.check_which(which)?;
        for (id, answer) in self.ask_others(with(json!(which), json!({"q": "cache_report", "here": true}))).await {
            match answer.and_then(|answer| Vec::<Row>::deserialize(answer).ok()) {
                Some(theirs) => rows.extend(theirs),
                None => missing.push(self.config.replica_name(id)),
            }
        }
        let mut sums = BTreeMap::new();
        rows.into_iter().for_each(|row| sums.entry((row.model, row.tenant)).or_insert_with(Totals::zero).add(&row.totals));
        let (mut models, copies) = (Vec::new(), self.copies().await);
        for served in self.models().iter().filter(|served| which.takes(served.name(), which.tenant.as_deref())) {
            let totals = sums.get(&(served.name().to_owned(), which.tenant.clone())).cloned().unwrap_or_else(Totals::zero);
            let curve = which.tenant.is_none().then(|| self.curve(served, &totals, copies));
            models.push(with(totals_view(served.name(), &totals), curve.unwrap_or_default()));
        }
        let tenants = sums
            .iter()
            .filter_map(|((model, tenant), totals)| Some(with(totals_view(model, totals), json!({"tenant": tenant.as_ref()?}))));
        Ok(json!({"missing": missing, "models": models, "tenants": tenants.collect::<Vec<_>>()}))
    }

    fn check_which(&self, which: &Which) -> Result<(), String> {
        self.check_filter(which.model.as_deref())?;
        let unknown = which.tenant.as_ref().filter(|name| self.proposer.cluster.read().tenant(name).is_none());
        unknown.map_or(Ok(()), |name| Err(format!("not found: tenant {name:?}")))
    }

    /// A deleted tenant's name may be another's by now.
    fn own_rows(&self, which: &Which) -> Vec<Row> {
        let (totals, cluster) = (self.dispatcher.journal().cache.totals(), self.proposer.cluster.read());
        let current = totals
            .into_iter()
            .filter(|((_, id), _)| id.as_ref().is_none_or(|id| cluster.tenant(&id.name).map(|key| key.owner()) == id.owner));
        let rows = current.map(|((model, id), totals)| Row { model, tenant: id.map(|id| id.name), totals });
        rows.filter(|row| which.takes(&row.model, row.tenant.as_deref())).collect()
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

    /// The distinct tokens that a model's caches hold, and their bytes. Each tier repeats what the one above it has.
    fn cache_size(&self, served: &Arc<Served>, copies: f64) -> (f64, f64) {
        let (gateway, now) = (self.dispatcher.gateway(), Instant::now());
        let (mut own_blocks, mut shared_blocks, mut layout) = (0.0, 0f64, served.declared.layout);
        for node in gateway.usable_nodes(now, served) {
            layout = node.model.layout;
            let record_bytes =
                |store: &StoreLoad| store.bytes.checked_div(store.blocks).unwrap_or(layout.block_bytes() as u64).max(1);
            let blocks =
                |store: &Option<StoreLoad>| store.as_ref().map_or(0.0, |store| (store.bytes_max / record_bytes(store)) as f64);
            let tiers = gateway.nodes.tiers(&node.name, node.epoch).unwrap_or_default();
            let pool = gateway.nodes.seen(now, &node.name, node.epoch).map_or(0, |seen| seen.load.total_blocks);
            (own_blocks, shared_blocks) =
                (own_blocks + blocks(&tiers.disk).max(pool.into()), shared_blocks.max(blocks(&tiers.shared)));
        }
        let (distinct, all) =
            if shared_blocks > own_blocks / copies { (shared_blocks, shared_blocks) } else { (own_blocks / copies, own_blocks) };
        (distinct * f64::from(layout.block_tokens), all * layout.block_bytes() as f64)
    }

    fn curve(&self, served: &Arc<Served>, totals: &Totals, copies: f64) -> Value {
        let (tokens, bytes) = self.cache_size(served, copies);
        // These were cached and still missed, and would at any size.
        let unused = [Cause::PassedOver, Cause::NoState, Cause::Bypassed]
            .map(|cause| totals.missed_tokens[cause.as_str()])
            .iter()
            .sum::<u64>();
        let used = 1.0 - unused as f64 / (unused + totals.hit_tokens.values().sum::<u64>()).max(1) as f64;
        let history = self.dispatcher.journal().cache.history.lock();
        let hit_rate = |tokens: f64| history.curve(served.name()).map(|curve| curve.hit_rate(tokens) * used);
        let point = |factor: f64| {
            Some(
                json!({"factor": factor, "bytes": (bytes * factor) as u64, "tokens": (tokens * factor) as u64, "hit_rate": hit_rate(tokens * factor)?}),
            )
        };
        let points: Vec<Value> = SIZE_POWERS.filter(|_| tokens > 0.0).filter_map(|power| point(2f64.powi(power))).collect();
        json!({"curve": points, "hit_rate_max": hit_rate(f64::MAX)})
    }

    /// The requests that have ended on any gateway since this recorder's last poll. The first poll starts the recording.
    pub(super) async fn poll_trace(&self, poll: &Poll) -> Result<Value, String> {
        let now = Instant::now();
        self.check_which(&poll.which)?;
        let polled = self.dispatcher.journal().cache.recording.lock().poll(now, poll.recorder, poll.last);
        let (own, mut dropped) = polled.ok_or("conflict: another `millctl cache record` is running, or ran until seconds ago")?;
        let wanted = own.iter().filter(|row| poll.which.takes(&row.model, Some(&row.tenant)));
        let (mut rows, mut missing): (Vec<Value>, _) = (wanted.map(|row| json!(row)).collect(), Vec::new());
        if !poll.which.here {
            for (id, answer) in self.ask_others(with(json!(poll), json!({"q": "trace", "here": true}))).await {
                missing.extend(answer.is_none().then(|| self.config.replica_name(id)));
                let answer = answer.unwrap_or_default();
                rows.extend(answer["rows"].as_array().into_iter().flatten().cloned());
                dropped += answer["dropped"].as_u64().unwrap_or(0);
            }
        }
        Ok(json!({"now_ms": unix_ms(now), "rows": rows, "dropped": dropped, "missing": missing}))
    }
}

fn totals_view(model: &str, totals: &Totals) -> Value {
    let (cached, saved_us): (u64, u64) = (totals.hit_tokens.values().sum(), totals.saved_prefill_us.values().sum());
    let tier = |(tier, tokens): (&String, &u64)| {
        (tier.clone(), json!({"cached_tokens": tokens, "saved_prefill_us": totals.saved_prefill_us.get(tier)}))
    };
    json!({
    "model": model, "requests": totals.requests, "prompt_tokens": totals.prompt_tokens, "cached_tokens": cached,
    "hit_rate": (totals.prompt_tokens > 0).then(|| cached as f64 / totals.prompt_tokens as f64), "saved_prefill_us": saved_us,
    "tiers": totals.hit_tokens.iter().map(tier).collect::<Value>(), "missed_tokens": totals.missed_tokens,
    })
}
