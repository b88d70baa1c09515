//! What the cluster's gateways have seen of prompts: why a request missed the cache, and what would make more of them hit.
//!
//! `summary` reduces a prompt to hashes under its tenant's key, and `losses` notes what nodes say of its blocks. `explain` gives each
//! computed token a `cause`, with `change` and `anchors` for the client's own. `tally` and `curve` sum prompts up over a `timeline`,
//! and `forecast` and `advice` draw conclusions. Gateways send each other their summaries, and one that starts gets a `copy`.
//! docs/design/cache-report.md is the design.

mod advice;
mod anchors;
mod cause;
mod change;
mod copy;
mod curve;
mod explain;
mod forecast;
mod losses;
mod summary;
mod tally;
#[cfg(test)]
mod tests;
mod timeline;
mod trace;

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millrace_host::FairCache;

pub use self::advice::{Action, Fault, Findings, Remedy};
pub use self::cause::{Cause, Explanation, Place, Reason, Span};
pub use self::change::{Change, Diagnosis, Part};
pub use self::copy::Page;
use self::curve::Reuse;
pub use self::curve::{Curve, Reuses};
pub use self::explain::{Found, Start};
pub use self::forecast::{BlockSize, Capacity, Doubt, Forecast, NodeCapacity};
use self::losses::{Losses, Operations};
pub use self::summary::{Holding, Summary, Survey, TRACE_BLOCK_TOKENS};
pub use self::tally::{ChangeCount, Tally};
pub use self::timeline::Timeline;
pub use self::trace::TraceBlocks;

const MARKS_BYTES_MAX: usize = 64 << 20;
const SUMMARIES_BYTES_MAX: usize = 48 << 20;
const ANCHORS_BYTES_MAX: usize = 24 << 20;
const LATEST_BYTES_MAX: usize = 4 << 20;
/// The newest summaries whose order is known, for a gateway that copies them.
const ORDER_MAX: usize = 1 << 16;

/// See the module. Its memory is bounded, and no tenant can push out one that has less.
#[derive(Debug)]
pub struct History {
    /// Sampled blocks and the last block of each prompt, by the beginning of their hashes.
    marks: FairCache<u64, Mark>,
    /// By [`Summary::key`].
    summaries: FairCache<u64, Arc<Summary>>,
    /// The latest summary that begins or ends with certain messages.
    latest: FairCache<u64, u64>,
    /// The latest summary that has a certain piece of text anywhere. Under a mark's hash, the summary that brought the anchors of
    /// the text before that mark.
    anchors: FairCache<u64, u64>,
    /// By model.
    curves: BTreeMap<String, Curve>,
    operations: Operations,
    /// Counts the summaries that were added. It orders events without comparing the clocks of two gateways.
    clock: u64,
    /// The keys of the newest summaries, oldest first.
    order: VecDeque<u64>,
    /// The summaries up to this value of `clock` were copied from another gateway.
    copied_through: u64,
    /// When the history began, if the cluster had served requests before.
    restarted_at_ms: Option<u64>,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The key of the last summary that had it.
    summary: u64,
    /// That summary's number in its model's curve.
    number: u64,
    /// The history's clock after that summary.
    clock: u64,
    /// What has happened to the block since.
    losses: Losses,
}

impl Default for History {
    fn default() -> Self {
        Self {
            marks: FairCache::new(MARKS_BYTES_MAX),
            summaries: FairCache::new(SUMMARIES_BYTES_MAX),
            latest: FairCache::new(LATEST_BYTES_MAX),
            anchors: FairCache::new(ANCHORS_BYTES_MAX),
            curves: BTreeMap::new(),
            operations: Operations::default(),
            clock: 0,
            order: VecDeque::new(),
            copied_through: 0,
            restarted_at_ms: None,
        }
    }
}

impl History {
    /// An empty history of a cluster whose nodes may have cached earlier prompts.
    #[must_use]
    pub fn after_restart(now_ms: u64) -> Self {
        Self { restarted_at_ms: Some(now_ms), ..Self::default() }
    }

    /// A prompt has been computed, through any gateway. O(marks + anchors).
    pub fn add(&mut self, summary: Arc<Summary>) {
        let key = summary.key();
        let owner = summary.owner;
        self.clock += 1;
        self.add_marks(&summary);
        for conversation in summary.conversation_keys() {
            self.latest.insert(owner, conversation, key, 0);
        }
        self.add_anchors(&summary);
        if self.order.len() == ORDER_MAX {
            self.order.pop_front();
        }
        self.order.push_back(key);
        let mut kept = Arc::unwrap_or_clone(summary);
        kept.anchors.drop_positions();
        self.remember(Arc::new(kept));
    }

    /// Makes a summary known by its response's id alone.
    pub fn remember(&mut self, summary: Arc<Summary>) {
        let bytes = summary.heap_bytes();
        self.summaries.insert(summary.owner, summary.key(), summary, bytes);
    }

    /// The prompt of a tenant's response.
    pub fn summary(&mut self, owner: u64, id: u128) -> Option<Arc<Summary>> {
        self.summaries.get(&Summary::key_of(owner, id)).filter(|summary| summary.owner == owner).cloned()
    }

    pub fn curve(&self, model: &str) -> Option<&Curve> {
        self.curves.get(model)
    }

    /// Forgets the other tenants.
    pub fn retain_tenants(&mut self, kept: impl Fn(u64) -> bool) {
        self.marks.retain_tenants(&kept);
        self.summaries.retain_tenants(&kept);
        self.latest.retain_tenants(&kept);
        self.anchors.retain_tenants(&kept);
        self.operations.retain_tenants(&kept);
    }

    fn add_marks(&mut self, summary: &Summary) {
        let curve = self.curves.entry(summary.model.clone()).or_default();
        let mark = Mark { summary: summary.key(), number: curve.next_number(), clock: self.clock, losses: Losses::default() };
        let mut samples = Vec::with_capacity(summary.marks.len());
        for (hash, tokens) in summary.marks() {
            let last = self.marks.get(&hash).map(|known| std::mem::replace(known, mark).number);
            if last.is_none() {
                self.marks.insert(summary.owner, hash, mark, 0);
            }
            samples.push(Reuse { tokens, last });
        }
        curve.add(&samples, summary);
        if summary.whole_tokens() > 0 {
            self.marks.insert(summary.owner, summary.end, mark, 0);
        }
    }
}
