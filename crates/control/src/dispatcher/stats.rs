//! A dispatcher's state, for metrics, `millctl`, the autoscaler and `Retry-After`.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::Lack;

use super::{Context, Dispatcher, UPDATE_INTERVAL};
use crate::route::CostModel;
use crate::sessions::SessionStats;

/// Why a request has not been sent to a node yet.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub enum WaitReason {
    /// The caches are full with the histories of other sessions.
    SessionAdmission,
    /// Its node has too few free KV blocks.
    KvBlocks,
    /// Its node runs `--max-num-seqs` sequences.
    BatchSlot,
    /// Its sequence would make the node's steps miss a TPOT SLO.
    TpotSlo,
    /// Its node is busy with earlier prompts.
    Prefill,
    /// The node that has its history is silent or restarts.
    HistoryNode,
}

impl WaitReason {
    /// Its name in JSON.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::SessionAdmission => "session_admission",
            Self::KvBlocks => "kv_blocks",
            Self::BatchSlot => "batch_slot",
            Self::TpotSlo => "tpot_slo",
            Self::Prefill => "prefill",
            Self::HistoryNode => "history_node",
        }
    }
}

/// One model's queue at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueStats {
    /// The tenants that have had a request lately.
    pub tenants: BTreeMap<String, TenantStats>,
    /// Requests that had to wait and were then released, since the start.
    pub waited: u64,
    /// Their time in the queue.
    pub waited_us: u64,
    /// Requests that went ahead because their tenant was far behind another, since the start.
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

/// The last prediction of when each tenant's first request ends. It is reused for an interval, so that a flood of refused requests
/// does not keep the dispatcher locked.
#[derive(Debug, Default)]
pub(super) struct Ends {
    valid_until: Option<Instant>,
    by_tenant: BTreeMap<Arc<str>, Duration>,
}

impl TenantStats {
    fn add(&mut self, request: Self) {
        self.waiting += request.waiting;
        self.held += request.held;
        self.waiting_tokens += request.waiting_tokens;
        self.oldest_us = self.oldest_us.max(request.oldest_us);
        self.running += request.running;
    }
}

impl Dispatcher {
    /// O(requests + tenants).
    pub(super) fn stats(&self, now: Instant) -> QueueStats {
        let mut stats = self.totals.clone();
        self.sessions.describe(&mut stats.sessions);
        for (id, account) in self.accounts.iter() {
            let recent_us = account.recent_us.max(0.0) as u64;
            stats.tenants.entry(account.name.to_string()).or_default().recent_engine_us += recent_us;
            stats.flex.recent_engine_us += if id.is_flex { recent_us } else { 0 };
        }

        for (id, request) in &self.requests {
            let reason = self.waits_for(*id).map(|(reason, _)| reason);
            let mut own = TenantStats { running: reason.is_none().into(), ..TenantStats::default() };
            if reason.is_some() {
                own.waiting = 1;
                own.waiting_tokens = self.waiting.get(id).map_or(0, |waiter| waiter.uncached_tokens.into());
                own.oldest_us = now.saturating_duration_since(request.arrived).as_micros() as u64;
            }
            if reason == Some(WaitReason::SessionAdmission) {
                own.held = 1;
                stats.sessions.held_blocks += request.turn.as_ref().map_or(0, |turn| turn.blocks());
            }

            stats.tenants.get_mut(&*self.accounts[request.account].name).expect("every account is listed").add(own);
            if request.account.is_flex {
                stats.flex.add(own);
            } else if let Some(reason) = reason {
                stats.by_reason.entry(reason).or_default().add(own);
            }
        }
        stats
    }

    /// What a request waits for, and on which node. `None` if it does not wait.
    pub(super) fn waits_for(&self, id: RequestId) -> Option<(WaitReason, Option<NodeId>)> {
        let Some(waiter) = self.waiting.get(&id) else {
            return Some((WaitReason::HistoryNode, Some(self.requests.get(&id)?.holder?)));
        };
        let obstacle = waiter.last_try.map(|(_, deferral)| deferral.obstacle);
        let reason = match obstacle.map(|obstacle| obstacle.lack) {
            _ if waiter.is_held => WaitReason::SessionAdmission,
            Some(Lack::Blocks) => WaitReason::KvBlocks,
            Some(Lack::BatchSlot) => WaitReason::BatchSlot,
            Some(Lack::StepTime) => WaitReason::TpotSlo,
            Some(Lack::PrefillTime) | None => WaitReason::Prefill,
        };
        Some((reason, obstacle.map(|obstacle| obstacle.node)))
    }

    /// Tells a request's record what it waits for from now on, or that its wait is over.
    pub(super) fn log_wait(&self, cx: Context, id: RequestId) {
        let Some(log) = self.requests.get(&id).and_then(|request| request.wait_log.as_ref()) else { return };
        match self.waits_for(id) {
            Some((reason, node)) => log.begin(cx.now, reason, node.and_then(|node| cx.cluster.node(node))),
            None => log.end(cx.now),
        }
    }

    /// The time until the first running request of `tenant` ends, or without one, of any tenant. `None` if none runs.
    pub(super) fn first_end(&mut self, now: Instant, tenant: Option<&str>) -> Option<Duration> {
        if self.ends.valid_until.is_none_or(|until| now >= until) {
            self.ends = Ends { valid_until: Some(now + UPDATE_INTERVAL), by_tenant: BTreeMap::new() };
            for (_, request) in self.requests.iter().filter(|(id, _)| !self.waiting.contains_key(id)) {
                let remaining = request.bill.remaining(now, CostModel::default().answer_tokens);
                let remaining = remaining.unwrap_or(now.saturating_duration_since(request.arrived));
                let first = self.ends.by_tenant.entry(self.accounts[request.account].name.clone()).or_insert(Duration::MAX);
                *first = remaining.min(*first);
            }
        }
        match tenant {
            Some(tenant) => self.ends.by_tenant.get(tenant).copied(),
            None => self.ends.by_tenant.values().min().copied(),
        }
    }
}
