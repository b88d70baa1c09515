//! Agent sessions in admin answers: each model's working set against its limit, and the new sessions that wait or were refused.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_control::queue::QueueStats;
use millrace_net::telemetry::trace::unix_ms;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Admin;
use crate::journal::Record;

/// The API's error code for a new session that was not admitted.
const REFUSAL_CODE: &str = "session_capacity";

/// The working set of one model. Nodes report it, so it is the same at every gateway.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct WorkingSet {
    model: String,
    /// Sessions in the cluster.
    active: u64,
    working_set_tokens: u64,
    /// `None` until nodes have reported their caches.
    limit_tokens: Option<u64>,
    capacity_tokens: u64,
}

/// The sessions of one model, at one gateway or at all.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(super) struct Sessions {
    #[serde(flatten)]
    working_set: WorkingSet,
    /// Turns that wait now.
    waiting: u64,
    /// Those of them that a gateway of release 0.5 holds for compute.
    waiting_for_compute: u64,
    /// New sessions that got 429, since the gateways started.
    refused: u64,
    last_refused_ago_ms: Option<u64>,
    last_refused_for_compute: bool,
    /// Turns whose client left while they waited, since the gateways started.
    abandoned: u64,
    last_abandoned_ago_ms: Option<u64>,
}

impl WorkingSet {
    fn of(model: &str, queue: &QueueStats) -> Self {
        let stats = &queue.sessions;
        let block_tokens = u64::from(stats.block_tokens);
        Self {
            model: model.to_owned(),
            active: stats.cluster_active,
            working_set_tokens: stats.blocks.saturating_mul(block_tokens),
            limit_tokens: stats.blocks_max.map(|blocks| blocks.saturating_mul(block_tokens)),
            capacity_tokens: stats.capacity_blocks.saturating_mul(block_tokens),
        }
    }

    /// Orders the views of gateways. One that has just started, or has lost a node's link, knows less than the others.
    fn completeness(&self) -> (u64, u64) {
        (self.capacity_tokens, self.working_set_tokens)
    }
}

impl Sessions {
    /// Adds the figures of another gateway.
    fn add(&mut self, other: Self) {
        if other.working_set.completeness() >= self.working_set.completeness() {
            self.working_set = other.working_set;
        }
        self.waiting += other.waiting;
        self.waiting_for_compute += other.waiting_for_compute;
        self.refused += other.refused;
        self.abandoned += other.abandoned;
        self.last_abandoned_ago_ms = self.last_abandoned_ago_ms.into_iter().chain(other.last_abandoned_ago_ms).min();
        if other.last_refused_ago_ms.unwrap_or(u64::MAX) < self.last_refused_ago_ms.unwrap_or(u64::MAX) {
            self.last_refused_ago_ms = other.last_refused_ago_ms;
            self.last_refused_for_compute = other.last_refused_for_compute;
        }
    }
}

impl Admin {
    /// The working set of each model, or of the one named.
    pub(super) fn working_sets(&self, only: Option<&str>) -> Vec<WorkingSet> {
        let mut queues = self.queues();
        queues.retain(|model, _| only.is_none_or(|only| only == model));
        queues.iter().map(|(model, queue)| WorkingSet::of(model, queue)).collect()
    }

    /// The sessions of each model at this gateway.
    pub(super) fn own_sessions(&self) -> Vec<Sessions> {
        let of_model = |(model, queue): (&String, &QueueStats)| Sessions {
            working_set: WorkingSet::of(model, queue),
            waiting: queue.tenants.values().map(|tenant| tenant.held).sum(),
            waiting_for_compute: queue.sessions.held_for_compute,
            last_refused_for_compute: queue.sessions.last_refused_for_compute,
            refused: queue.sessions.refused,
            last_refused_ago_ms: if queue.sessions.refused > 0 {
                self.last_ago_ms(model, |record| record.outcome() == REFUSAL_CODE)
            } else {
                None
            },
            abandoned: queue.sessions.abandoned,
            last_abandoned_ago_ms: if queue.sessions.abandoned > 0 { self.last_ago_ms(model, Record::was_abandoned) } else { None },
        };
        self.queues().iter().map(of_model).collect()
    }

    /// For `cache report`, whose hit rate does not show the sessions that wait.
    pub(super) fn working_set_warning(&self, model: &str) -> Option<Value> {
        let stats = self.queues().remove(model)?.sessions;
        let text = format!(
            "Sessions need {} tokens of KV, and the caches have room for {}. Younger sessions wait, and prompts that are only marked \
             with cache_control are evicted early. Add memory or faster storage.",
            stats.wanted_blocks.saturating_mul(stats.block_tokens.into()),
            stats.blocks_max?.saturating_mul(stats.block_tokens.into()),
        );
        (stats.wanted_blocks > stats.blocks_max?).then(|| json!({"kind": "working_set_full", "text": text}))
    }

    /// The queue of every served model.
    fn queues(&self) -> BTreeMap<String, QueueStats> {
        let mut queues = self.dispatcher.gateway().queue_stats(Instant::now());
        self.models().names().into_iter().map(|model| (model.to_owned(), queues.remove(model).unwrap_or_default())).collect()
    }

    /// The time since the end of the last such request among the journal's records.
    fn last_ago_ms(&self, model: &str, is_such: fn(&Record) -> bool) -> Option<u64> {
        let is_wanted = |record: &Record| is_such(record) && record.model.as_deref() == Some(model);
        let ended_ms = |record: &Record| Some(record.summary()["at_ms"].as_u64()? + record.total_us() / 1000);
        let newest_ms = self.dispatcher.journal().newest(1, is_wanted, ended_ms).pop()??;
        Some(unix_ms(Instant::now()).saturating_sub(newest_ms))
    }
}

/// The sessions of each model at all gateways. A member that is unreachable, or of an older release, has no figures.
pub(super) fn of_cluster(members: &[Value]) -> Vec<Sessions> {
    let mut by_model = BTreeMap::<String, Sessions>::new();
    for member in members {
        for sessions in Vec::<Sessions>::deserialize(&member["sessions"]).unwrap_or_default() {
            by_model.entry(sessions.working_set.model.clone()).or_default().add(sessions);
        }
    }
    by_model.into_values().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_working_set_counts_once_and_the_waits_of_gateways_add_up() {
        let informed = json!({"model": "m", "active": 4, "working_set_tokens": 650, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 2, "waiting_for_compute": 1, "refused": 5, "last_refused_ago_ms": 900, "last_refused_for_compute": true,
            "abandoned": 1, "last_abandoned_ago_ms": 7});
        let restarted = json!({"model": "m", "limit_tokens": null, "waiting": 1, "refused": 1, "last_refused_ago_ms": 40});
        let members = [
            json!({"sessions": [informed]}),
            json!({"sessions": [informed, {"model": "other"}]}),
            json!({"sessions": [restarted]}),
            json!({"name": "older or unreachable"}),
        ];
        let merged = json!(of_cluster(&members));
        let expected = json!({"model": "m", "active": 4, "working_set_tokens": 650, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 5, "waiting_for_compute": 2, "refused": 11, "last_refused_ago_ms": 40, "last_refused_for_compute": false,
            "abandoned": 2, "last_abandoned_ago_ms": 7});
        assert_eq!(merged[0], expected);
        assert_eq!(merged[1]["model"], "other");
        assert_eq!(merged[1]["limit_tokens"], Value::Null);
    }
}
