//! Requests that run aggregated under `--route split`: when they wait for a node first, and how operators hear of them.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::policy::Fallback;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::message::Role;

use crate::gateway::Gateway;
use crate::log_targets;

/// How long new requests wait for an expected node. It counts from the first of them, so a node that never comes delays requests once.
const NODE_WAIT_MAX: Duration = Duration::from_secs(3);
/// Least time between two warnings about one model.
const WARN_INTERVAL: Duration = Duration::from_secs(60);

/// The fallbacks of one model on this gateway.
#[derive(Clone, Debug, Default)]
pub struct Fallbacks {
    /// Attempts by reason, since the start.
    pub counts: BTreeMap<Fallback, u64>,
    /// The newest.
    pub last: Option<(Instant, Fallback)>,
    warned: Option<Instant>,
    /// When the first request since the last disaggregated one began to wait.
    waiting_since: Option<Instant>,
}

impl Fallbacks {
    /// Counts one; returns whether to warn.
    fn count(&mut self, now: Instant, reason: Fallback) -> bool {
        *self.counts.entry(reason).or_default() += 1;
        self.last = Some((now, reason));
        self.warned.take_if(|warned| now.saturating_duration_since(*warned) >= WARN_INTERVAL);
        let warn = self.warned.is_none();
        self.warned.get_or_insert(now);
        warn
    }

    /// A request runs disaggregated.
    pub(crate) fn recovered(&mut self) {
        self.waiting_since = None;
    }
}

impl Gateway {
    /// Whether a new request should wait instead of falling back. A node joins through one coordinator and dials the others
    /// separately, so the log can list it as up before this gateway has heard it. A node may also be indexing its storage,
    /// or late with a heartbeat. A node whose link has ended is not waited for.
    pub(crate) fn expects_node(&self, now: Instant, cluster: &Cluster, reason: Fallback) -> bool {
        let role = match reason {
            Fallback::NoPrefillNode => Role::Prefill,
            Fallback::NoDecodeNode => Role::Decode,
            _ => return false,
        };
        let late = |node: &Node| {
            !self.nodes.is_usable(now, node) && self.nodes.seen(now, &node.name, node.epoch).is_none_or(|seen| !seen.lost())
        };
        let expected = self.pool(cluster).any(|node| node.role == role && node.state.usable() && late(node));
        expected && now < *self.served.fallbacks.lock().waiting_since.get_or_insert(now) + NODE_WAIT_MAX
    }

    pub(crate) fn fell_back(&self, now: Instant, reason: Fallback) {
        let mut fallbacks = self.served.fallbacks.lock();
        if fallbacks.count(now, reason) {
            let total: u64 = fallbacks.counts.values().sum();
            drop(fallbacks);
            tracing::warn!(target: log_targets::PLACE, model = self.model.name, total, "--route split: requests run aggregated, because {reason}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_fallback_is_counted_and_one_a_minute_is_logged() {
        let (mut fallbacks, start) = (Fallbacks::default(), Instant::now());
        let warned = [0, 1, 59, 60, 61].map(|s| fallbacks.count(start + Duration::from_secs(s), Fallback::NoPrefillNode));
        assert_eq!((warned, fallbacks.counts[&Fallback::NoPrefillNode]), ([true, false, false, true, false], 5));
    }
}
