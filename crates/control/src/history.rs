//! What the cluster's gateways have seen of prompts: why a request missed the cache, and what a cache of another size would hit.
//!
//! `summary` reduces a prompt to hashes under its tenant's key, `miss` compares it with earlier ones, `curve` measures reuse
//! distances, and `trace` gives its hash ids. Gateways send each other their summaries, so each has the whole history.
//! docs/design/cache-report.md is the design.

mod curve;
mod miss;
mod summary;
#[cfg(test)]
mod tests;
mod trace;

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_core::ids::{BlockHash, NodeId};
use millrace_core::message::Tier;
use millrace_memory::FairCache;

pub use self::curve::Curve;
use self::curve::Reuse;
pub use self::miss::{Cause, Change, Diagnosis, Found, Miss, Part};
use self::summary::short;
pub use self::summary::{Holding, Outline, Summary, Survey, TRACE_BLOCK_TOKENS};
pub use self::trace::BlockRun;

const MARKS_BYTES_MAX: usize = 64 << 20;
const SUMMARIES_BYTES_MAX: usize = 32 << 20;
const LATEST_BYTES_MAX: usize = 4 << 20;

/// See the module. Its memory is bounded, and no tenant can push out one that has less.
#[derive(Debug)]
pub struct History {
    /// Sampled blocks, by the beginning of their names.
    marks: FairCache<u64, Mark>,
    /// By [`Summary::key`].
    summaries: FairCache<u64, Arc<Summary>>,
    /// The latest summary that begins or ends with certain messages.
    latest: FairCache<u64, u64>,
    /// By model.
    curves: BTreeMap<String, Curve>,
}

#[derive(Clone, Copy, Debug)]
struct Mark {
    /// The key of the last summary that had it.
    summary: u64,
    /// That summary's number in its model's curve.
    number: u64,
    eviction: Option<Eviction>,
}

/// When and where a block last left a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
#[non_exhaustive]
pub struct Eviction {
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub node: NodeId,
    pub tier: Tier,
}

impl Default for History {
    fn default() -> Self {
        Self {
            marks: FairCache::new(MARKS_BYTES_MAX),
            summaries: FairCache::new(SUMMARIES_BYTES_MAX),
            latest: FairCache::new(LATEST_BYTES_MAX),
            curves: BTreeMap::new(),
        }
    }
}

impl History {
    /// A prompt has been computed, through any gateway. O(marks).
    pub fn add(&mut self, summary: Arc<Summary>) {
        let (key, owner) = (summary.key(), summary.owner);
        let curve = self.curves.entry(summary.model.clone()).or_default();
        let mark = Mark { summary: key, number: curve.next_number(), eviction: None };
        let reuse = |(name, tokens): (u64, u32)| {
            let last = self.marks.get(&name).map(|known| std::mem::replace(known, mark).number);
            if last.is_none() {
                self.marks.insert(owner, name, mark, 0);
            }
            Reuse { tokens, last }
        };
        curve.add(&summary.marks().map(reuse).collect::<Vec<_>>(), summary.tokens, summary.reusable_tokens);
        summary.conversation_keys().for_each(|conversation| self.latest.insert(owner, conversation, key, 0));
        self.remember(summary);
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

    /// A node is dropping a block. `tier` is asked only for one that is sampled.
    pub fn evicted(&mut self, at_ms: u64, node: NodeId, block: &BlockHash, tier: impl FnOnce() -> Tier) {
        if let Some(mark) = self.marks.peek(&short(block)) {
            mark.eviction = Some(Eviction { at_ms, node, tier: tier() });
        }
    }

    pub fn curve(&self, model: &str) -> Option<&Curve> {
        self.curves.get(model)
    }

    /// Forgets the other tenants.
    pub fn retain_tenants(&mut self, kept: impl Fn(u64) -> bool) {
        self.marks.retain_tenants(&kept);
        self.summaries.retain_tenants(&kept);
        self.latest.retain_tenants(&kept);
    }
}
