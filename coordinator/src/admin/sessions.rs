//! Agent sessions in admin answers: each model's working set against its limit, and the new sessions that wait or were refused.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_admin::members::Member;
use millrace_admin::report::Warning;
use millrace_admin::sessions::{Sessions, WorkingSet};
use millrace_control::dispatcher::QueueStats;
use millrace_telemetry::trace::unix_ms;

use super::Admin;
use crate::journal::Record;

/// The API's error code for a new session that was not admitted.
const REFUSAL_CODE: &str = "session_capacity";

impl Admin {
    /// The working set of each model, or of the one named.
    pub(super) fn working_sets(&self, only: Option<&str>) -> Vec<WorkingSet> {
        let mut queues = self.queues();
        queues.retain(|model, _| only.is_none_or(|only| only == model));
        queues.iter().map(|(model, queue)| working_set(model, queue)).collect()
    }

    /// The sessions of each model at this gateway.
    pub(super) fn own_sessions(&self) -> Vec<Sessions> {
        let of_model = |(model, queue): (&String, &QueueStats)| Sessions {
            working_set: working_set(model, queue),
            waiting: queue.tenants.values().map(|tenant| tenant.held).sum(),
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
    pub(super) fn working_set_warning(&self, model: &str) -> Option<Warning> {
        let stats = self.queues().remove(model)?.sessions;
        let text = format!(
            "Sessions need {} tokens of KV, and the caches have room for {}. Younger sessions wait, and prompts that are only marked \
             with cache_control are evicted early. Add memory or faster storage.",
            stats.wanted_blocks.saturating_mul(stats.block_tokens.into()),
            stats.blocks_max?.saturating_mul(stats.block_tokens.into()),
        );
        (stats.wanted_blocks > stats.blocks_max?).then(|| Warning { kind: "working_set_full".into(), text })
    }

    /// The queue of every served model.
    fn queues(&self) -> BTreeMap<String, QueueStats> {
        let mut queues = self.dispatcher.gateway().queue_stats(Instant::now());
        self.models().names().into_iter().map(|model| (model.to_owned(), queues.remove(model).unwrap_or_default())).collect()
    }

    /// The time since the end of the last such request among the journal's records.
    fn last_ago_ms(&self, model: &str, is_such: fn(&Record) -> bool) -> Option<u64> {
        let is_wanted = |record: &Record| is_such(record) && record.model.as_deref() == Some(model);
        let ended_ms = |record: &Record| record.summary().at_ms + record.total_us() / 1000;
        let newest_ms = self.dispatcher.journal().newest(1, is_wanted, ended_ms).pop()?;
        Some(unix_ms(Instant::now()).saturating_sub(newest_ms))
    }
}

/// The sessions of each model at all gateways. A member that is unreachable has no figures.
pub(super) fn of_cluster(members: &[Member]) -> Vec<Sessions> {
    let mut by_model = BTreeMap::<&str, Sessions>::new();
    for own in members.iter().flat_map(|member| &member.health.sessions) {
        add(by_model.entry(&own.working_set.model).or_default(), own);
    }
    by_model.into_values().collect()
}

/// Adds the figures of another gateway.
fn add(sum: &mut Sessions, other: &Sessions) {
    // A gateway that has just started, or has lost a node's link, knows less of the working set than the others.
    let completeness = |set: &WorkingSet| (set.capacity_tokens, set.working_set_tokens);
    if completeness(&other.working_set) >= completeness(&sum.working_set) {
        sum.working_set = other.working_set.clone();
    }

    sum.waiting += other.waiting;
    sum.refused += other.refused;
    sum.abandoned += other.abandoned;
    sum.last_refused_ago_ms = sum.last_refused_ago_ms.into_iter().chain(other.last_refused_ago_ms).min();
    sum.last_abandoned_ago_ms = sum.last_abandoned_ago_ms.into_iter().chain(other.last_abandoned_ago_ms).min();
}

fn working_set(model: &str, queue: &QueueStats) -> WorkingSet {
    let stats = &queue.sessions;
    let block_tokens = u64::from(stats.block_tokens);
    WorkingSet {
        model: model.to_owned(),
        active: stats.cluster_active,
        working_set_tokens: stats.blocks.saturating_mul(block_tokens),
        limit_tokens: stats.blocks_max.map(|blocks| blocks.saturating_mul(block_tokens)),
        capacity_tokens: stats.capacity_blocks.saturating_mul(block_tokens),
    }
}

#[cfg(test)]
mod tests {
    use serde_json::{Value, json};

    use super::*;

    #[test]
    fn the_working_set_counts_once_and_the_waits_of_gateways_add_up() {
        let informed = json!({"model": "m", "active": 4, "working_set_tokens": 650, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 2, "refused": 5, "last_refused_ago_ms": 900,
            "abandoned": 1, "last_abandoned_ago_ms": 7});
        let restarted = json!({"model": "m", "limit_tokens": null, "waiting": 1, "refused": 1, "last_refused_ago_ms": 40});
        let members = [
            json!({"sessions": [informed]}),
            json!({"sessions": [informed, {"model": "other"}]}),
            json!({"sessions": [restarted]}),
            json!({"name": "unreachable"}),
        ];
        let merged = json!(of_cluster(&members.map(|member| serde_json::from_value(member).unwrap())));
        let expected = json!({"model": "m", "active": 4, "working_set_tokens": 650, "limit_tokens": 700, "capacity_tokens": 1000,
            "waiting": 5, "refused": 11, "last_refused_ago_ms": 40,
            "abandoned": 2, "last_abandoned_ago_ms": 7});
        assert_eq!(merged[0], expected);
        assert_eq!(merged[1]["model"], "other");
        assert_eq!(merged[1]["limit_tokens"], Value::Null);
    }
}
