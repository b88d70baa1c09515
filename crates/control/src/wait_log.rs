//! What one request has waited for at its gateway, and for how long. The dispatcher writes it, and the request's record reads it.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use millrace_cluster::cluster::Node;
use millrace_types::ids::NodeId;
use parking_lot::Mutex;

use crate::dispatcher::WaitReason;

/// Clones share it.
#[derive(Clone, Debug, Default)]
pub struct WaitLog(Arc<Mutex<Log>>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Wait {
    pub reason: WaitReason,
    /// The last node that the request waited for.
    pub node: Option<String>,
    pub duration_us: u64,
}

#[derive(Debug, Default)]
struct Log {
    /// The wait that goes on, and since when.
    current: Option<(WaitReason, Option<NodeId>, Instant)>,
    waits: BTreeMap<WaitReason, Wait>,
}

impl WaitLog {
    /// From now on the request waits for this.
    pub(crate) fn begin(&self, now: Instant, reason: WaitReason, node: Option<&Node>) {
        let (mut log, id) = (self.0.lock(), node.map(|node| node.node));
        if log.current.is_some_and(|(own_reason, own_id, _)| (own_reason, own_id) == (reason, id)) {
            return;
        }

        log.end(now);
        log.current = Some((reason, id, now));
        let wait = log.waits.entry(reason).or_insert(Wait { reason, node: None, duration_us: 0 });
        wait.node = node.map(|node| node.name.clone());
    }

    pub(crate) fn end(&self, now: Instant) {
        self.0.lock().end(now);
    }

    /// The waits up to `end`, the longest first.
    #[must_use]
    pub fn waits(&self, end: Instant) -> Vec<Wait> {
        let log = self.0.lock();
        let mut waits = Vec::from_iter(log.waits.values().cloned());
        if let Some((reason, _, since)) = log.current
            && let Some(wait) = waits.iter_mut().find(|wait| wait.reason == reason)
        {
            wait.duration_us += end.saturating_duration_since(since).as_micros() as u64;
        }
        waits.sort_by_key(|wait| Reverse(wait.duration_us));
        waits
    }
}

impl Log {
    fn end(&mut self, now: Instant) {
        if let Some((reason, _, since)) = self.current.take() {
            let wait = self.waits.get_mut(&reason).expect("a wait is listed when it begins");
            wait.duration_us += now.saturating_duration_since(since).as_micros() as u64;
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[test]
    fn waits_add_up_by_reason_and_the_last_one_lasts_until_the_end() {
        let (log, start) = (WaitLog::default(), Instant::now());
        let at = |seconds| start + Duration::from_secs(seconds);
        log.begin(at(0), WaitReason::Prefill, None);
        log.begin(at(1), WaitReason::Prefill, None);
        log.begin(at(2), WaitReason::KvBlocks, None);
        log.end(at(5));
        log.begin(at(8), WaitReason::Prefill, None);

        let waits = Vec::from_iter(log.waits(at(10)).into_iter().map(|wait| (wait.reason, wait.duration_us / 1_000_000)));
        assert_eq!(waits, [(WaitReason::Prefill, 4), (WaitReason::KvBlocks, 3)]);
    }
}
