//! A queue's state, for metrics, `millctl` and the autoscaler.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_types::ids::{NodeId, RequestId};

use super::{Entry, FairQueue, Stage};
use crate::queue::WaitReason;
use crate::sessions::SessionStats;

/// One model's queue at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// The tenants that have had a request lately.
    pub tenants: BTreeMap<String, TenantStats>,
    /// Requests that had to wait and were then released, since the start.
    pub waited: u64,
    /// Their time in the queue.
    pub waited_us: u64,
    /// Requests of light tenants that went ahead, since the start.
    pub light: u64,
    /// The sessions.
    pub sessions: SessionStats,
    /// The flex tier's part of [`Self::tenants`].
    pub flex: TenantStats,
    /// The waiting requests outside the flex tier, by what they wait for.
    pub by_reason: BTreeMap<WaitReason, TenantStats>,
}

impl QueueStats {
    /// Requests that wait.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.tenants.values().map(|tenant| tenant.waiting).sum()
    }
}

/// One tenant's part of [`QueueStats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantStats {
    /// Requests that wait.
    pub waiting: u64,
    /// Those of them that wait for the cluster to take their session.
    pub held: u64,
    /// Their uncached prompt tokens.
    pub waiting_tokens: u64,
    /// The age of the oldest.
    pub oldest_us: u64,
    /// Requests that were released and have not ended.
    pub running: u64,
    /// The engine time that all gateways have charged it in about the last 10 s.
    pub recent_engine_us: u64,
}

impl TenantStats {
    fn add(&mut self, now: Instant, entry: &Entry) {
        if entry.wait_reason().is_none() {
            self.running += 1;
            return;
        }
        self.waiting += 1;
        self.held += u64::from(entry.stage == Stage::Held);
        self.waiting_tokens += u64::from(entry.uncached);
        self.oldest_us = self.oldest_us.max(now.saturating_duration_since(entry.arrived).as_micros() as u64);
    }
}

impl Entry {
    fn wait_reason(&self) -> Option<WaitReason> {
        match (self.stage, self.last) {
            (Stage::Held, _) => Some(WaitReason::SessionAdmission),
            (_, Some(last)) => Some(last.found.reason()),
            // Its first try is about to come.
            (Stage::Waiting, None) => Some(WaitReason::Prefill),
            (Stage::Released(_), None) => self.holder.map(|_| WaitReason::HistoryNode),
        }
    }
}

impl FairQueue {
    /// O(requests + tenants).
    pub fn stats(&self, now: Instant) -> QueueStats {
        let mut stats = self.totals.clone();
        self.sessions.describe(&mut stats.sessions);
        self.describe_held(&mut stats.sessions);
        for (id, account) in self.accounts.iter() {
            // A refund can exceed what is left of its charge.
            let recent_us = account.recent_us.max(0.0) as u64;
            stats.tenants.entry(account.name.to_string()).or_default().recent_engine_us += recent_us;
            stats.flex.recent_engine_us += if id.is_flex { recent_us } else { 0 };
        }

        for entry in self.entries.values() {
            let tenant = stats.tenants.get_mut(&*self.accounts[entry.account].name).expect("every account is listed");
            tenant.add(now, entry);
            if entry.account.is_flex {
                stats.flex.add(now, entry);
            } else if let Some(reason) = entry.wait_reason() {
                stats.by_reason.entry(reason).or_default().add(now, entry);
            }
        }
        stats
    }

    /// What a request waits for, and on which node. `None` if it does not wait.
    pub fn waits_for(&self, id: RequestId) -> Option<(WaitReason, Option<NodeId>)> {
        let entry = self.entries.get(&id)?;
        let node = entry.last.and_then(|last| last.found.obstacle).map(|obstacle| obstacle.node);
        Some((entry.wait_reason()?, node.or(entry.holder)))
    }
}
