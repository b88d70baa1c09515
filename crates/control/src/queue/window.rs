//! When a model's nodes are full: this gateway has sent them enough requests that have not begun to decode.
//!
//! Tokens clock the window, so it works between heartbeats and needs no node's limits. Two bounds close it: the prefill time of those
//! requests, and their number, which halves while nodes report sequences that wait for a row or for blocks, and doubles while none do.

use std::collections::{BTreeMap, BTreeSet};
use std::time::{Duration, Instant};

use millrace_core::ids::RequestId;
use millrace_core::message::Load;
use millrace_core::planted::{QueueBug, planted_queue};
use millrace_core::route::split::Split;

/// Requests for each node that are always let through: one that starts, and the next.
const STARTING_MIN: usize = 2;
/// The same after a quiet time, so that a burst is not slowed down.
const STARTING_BURST: usize = 64;
const QUIET: Duration = Duration::from_secs(2);
/// Prefill time for each node that closes the window, nanoseconds.
const BACKLOG_NS: u64 = 500_000_000;
/// Nodes compute short prompts beside long ones, so a prompt counts as at most this many times the one that asks.
const LONGER_MAX: u64 = 4;

/// The usable nodes of one model, by their last heartbeats.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct Capacity {
    pub gateways: usize,
    pub nodes: usize,
    /// The gateway or all its nodes have stalled, so silence proves nothing.
    pub is_stale: bool,
    /// Sequences of all gateways.
    pub waiting: usize,
    pub running: usize,
    /// Sequences that wait on each of three quarters of one role's nodes, at least. One slow node must not idle the others.
    pub waiting_each: u32,
    /// The blocks that the caches hold for sessions; `None` while a node does not report its cache.
    pub cache_blocks: Option<u64>,
    /// The blocks that their pools hold without storage.
    pub memory_blocks: u64,
    /// What their storage reads together; `None` until a node has measured it.
    pub read_blocks_per_s: Option<f64>,
    pub queued_read_blocks: u64,
    /// The longest that a turn waits behind older sessions; zero if admission is off.
    pub session_wait_max: Duration,
    pub block_tokens: u32,
    pub largest_pool_tokens: u64,
    pub has_shared_storage: bool,
    /// Nodes that know their prefill speed, and the sum of their nanoseconds per token.
    pub measured: (u64, u64),
    /// `None` while requests cannot be scheduled by deadline.
    pub split: Option<Split>,
}

impl Capacity {
    pub fn add(&mut self, load: &Load, block_tokens: u64) {
        self.nodes += 1;
        self.waiting += load.waiting as usize;
        self.running += load.running as usize;
        self.largest_pool_tokens = self.largest_pool_tokens.max(u64::from(load.total_blocks) * block_tokens);
        self.measured.0 += u64::from(load.prefill_ns_per_token > 0);
        self.measured.1 = self.measured.1.saturating_add(load.prefill_ns_per_token);
    }

    /// Fills in from the `last` capacity what the nodes do not tell now, since an unknown limit would be none.
    pub fn or_last(mut self, last: &Self) -> Self {
        if self.nodes > 0 && self.cache_blocks.is_none() {
            self.cache_blocks = last.cache_blocks;
            self.memory_blocks = last.memory_blocks;
        }
        if self.is_stale {
            self.split = self.split.or(last.split);
        }
        self
    }

    /// Takes the waiting sequences of each node of one role.
    pub fn add_role(&mut self, mut waiting: Vec<u32>) {
        waiting.sort_unstable();
        self.waiting_each = self.waiting_each.max(waiting.get(waiting.len().saturating_sub(1) / 4).copied().unwrap_or(0));
    }

    /// 0 while no node has measured it.
    pub fn ns_per_token(&self) -> u64 {
        self.measured.1 / self.measured.0.max(1)
    }

    /// How long a node takes to compute the KV that its pool holds.
    pub fn refill(&self) -> Duration {
        Duration::from_nanos(self.largest_pool_tokens.saturating_mul(self.ns_per_token()))
    }
}

#[derive(Debug, Default)]
pub(super) struct Window {
    pub capacity: Capacity,
    limit: usize,
    /// Released requests that do not decode yet, with the prompt tokens that they have left to compute.
    starting: BTreeMap<RequestId, u32>,
    tokens: u64,
    /// Released requests for which no decode node has space.
    blocked: BTreeSet<RequestId>,
    /// When sequences last waited on the nodes.
    congested: Option<Instant>,
}

impl Window {
    /// Takes the nodes' state. `is_wanted` says that requests wait for the window.
    pub fn update(&mut self, now: Instant, capacity: Capacity, is_wanted: bool) {
        let (least, burst) = (STARTING_MIN * capacity.nodes, STARTING_BURST * capacity.nodes);
        let is_congested = capacity.waiting_each > 0 || !self.blocked.is_empty();
        if is_congested {
            self.congested = Some(now);
        }
        if capacity.waiting_each as usize > STARTING_MIN {
            self.limit = self.limit.min(self.starting.len()) / 2;
        } else if !is_congested && is_wanted && !capacity.is_stale && self.starting.len() >= self.limit {
            self.limit *= 2;
        }
        let is_quiet = self.congested.is_none_or(|then| now.saturating_duration_since(then) >= QUIET);
        (self.capacity, self.limit) = (capacity, self.limit.max(if is_quiet { burst } else { least }));
    }

    /// Whether no request may go. Without nodes all may, so that they get the router's answer.
    pub fn is_closed(&self) -> bool {
        self.capacity.nodes > 0 && self.starting.len() >= self.limit
    }

    /// Keeps the window at its smallest until a request has found space, since the next will probably wait too.
    pub fn block(&mut self, now: Instant, id: RequestId) {
        self.blocked.insert(id);
        self.congested = Some(now);
        self.limit = STARTING_MIN * self.capacity.nodes;
    }

    pub fn unblock(&mut self, id: RequestId) {
        self.blocked.remove(&id);
    }

    /// Whether a prompt with so many uncached tokens may go. O(starting) while the nodes have a backlog.
    pub fn admits(&self, tokens: u32) -> bool {
        let counted = || self.starting.values().map(|other| u64::from(*other).min(LONGER_MAX * u64::from(tokens))).sum();
        !(self.is_closed() || self.has_backlog() && self.is_backlog(counted()))
    }

    /// Whether prefill is the bottleneck.
    fn has_backlog(&self) -> bool {
        self.starting.len() >= STARTING_MIN * self.capacity.nodes && self.is_backlog(self.tokens)
    }

    fn is_backlog(&self, tokens: u64) -> bool {
        tokens.saturating_mul(self.capacity.ns_per_token()) > BACKLOG_NS * self.capacity.nodes as u64
    }

    pub fn sent(&mut self, id: RequestId, tokens: u32) {
        self.starting.insert(id, tokens);
        self.tokens += u64::from(tokens);
    }

    /// Its prompt is computed, though it may still wait for a decode node. Returns whether that made room.
    pub fn prefilled(&mut self, id: RequestId) -> bool {
        self.starting.get_mut(&id).map(std::mem::take).inspect(|tokens| self.tokens -= u64::from(*tokens)).is_some()
    }

    /// It decodes. Returns whether that made room.
    pub fn started(&mut self, id: RequestId) -> bool {
        self.starting.remove(&id).inspect(|tokens| self.tokens -= u64::from(*tokens)).is_some()
    }

    pub fn ended(&mut self, id: RequestId) {
        if !planted_queue(QueueBug::WindowLeaks) {
            self.started(id);
        }
    }
}
