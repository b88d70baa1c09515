//! A prompt as hashes under its tenant's key. Without the key they say nothing of its text.

use crate::route::Candidate;
use crate::route::reads::Reach;
use millrace_types::identity::{Chain, Fingerprint, TenantKey};
use millrace_types::ids::{BlockHash, Epoch, NodeId, TokenId};
use millrace_types::message::StoreLoad;
use millrace_types::sampling::mix;
use serde::{Deserialize, Serialize};

use super::anchors::Anchors;
use crate::types::RequestSpec;

/// The tokens of a hash id in a trace, and the most between two marks.
pub const TRACE_BLOCK_TOKENS: u32 = 512;
/// Marks are at most a prompt's length divided by this apart, so that short prompts have a fine grid.
const MARK_DIVISOR: u32 = 16;
/// A prompt that is no chat is recognised by so many last tokens.
const ENDING_TOKENS: usize = 64;

/// The names of a prompt's full blocks, and what each live node was believed to hold of them.
#[derive(Debug, Default)]
pub struct Survey {
    pub names: Vec<BlockHash>,
    pub holdings: Vec<Holding>,
    /// What the router expected the request's node to find or to load.
    pub plan: Option<Reach>,
    /// The weights that the names are rooted in.
    pub(crate) fingerprint: Fingerprint,
}

#[derive(Clone, Copy, Debug)]
pub struct Holding {
    pub node: NodeId,
    pub epoch: Epoch,
    /// Leading blocks.
    pub blocks: u32,
    /// The node has stopped answering, although its lease has not ended.
    pub is_lost: bool,
    /// The request avoids the node because a link to it broke, and this is the cause of what that costs.
    pub(crate) avoided_for: Option<super::Cause>,
    pub(super) disk: TierState,
    pub(super) shared: TierState,
    /// The node has had to leave blocks out of shared storage.
    pub(super) has_dropped_shared: bool,
}

/// The state of one of a node's storage tiers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum TierState {
    Absent,
    /// It has failed, or is not open yet.
    Down,
    HasRoom,
    /// It is near enough to its size to evict.
    Full,
}

impl Holding {
    /// What a node held that has not returned from an outage.
    pub(crate) const fn lost(prefix: millrace_cluster::holders::Prefix, epoch: Epoch) -> Self {
        Self {
            node: prefix.node,
            epoch,
            blocks: prefix.blocks,
            is_lost: true,
            avoided_for: None,
            disk: TierState::Absent,
            shared: TierState::Absent,
            has_dropped_shared: false,
        }
    }

    pub(crate) fn of(Candidate { view, tiers, .. }: &Candidate) -> Self {
        let load = tiers.as_ref().map(|tiers| &tiers.load);
        Self {
            node: view.node,
            epoch: view.epoch,
            blocks: view.prefix_blocks,
            is_lost: !view.usable && tiers.as_ref().is_none_or(|tiers| !tiers.serves),
            avoided_for: None,
            disk: TierState::of(load.and_then(|load| load.disk.as_ref())),
            shared: TierState::of(load.and_then(|load| load.shared.as_ref())),
            has_dropped_shared: load.and_then(|load| load.shared.as_ref()).is_some_and(|shared| shared.dropped_blocks > 0),
        }
    }
}

impl TierState {
    const fn of(store: Option<&StoreLoad>) -> Self {
        match store {
            None => Self::Absent,
            Some(store) if !store.up => Self::Down,
            // A sweep leaves an eighth of shared storage free, and deletes whole runs.
            Some(store) if store.bytes >= store.bytes_max / 4 * 3 => Self::Full,
            Some(_) => Self::HasRoom,
        }
    }
}

/// What is remembered of a prompt, and sent to the other gateways.
#[derive(Clone, Debug, Default, Serialize, Deserialize)]
#[serde(default)]
pub struct Summary {
    /// Its response's, the high half first.
    pub(super) id: [u64; 2],
    pub owner: u64,
    pub model: String,
    /// Milliseconds since 1970.
    pub at_ms: u64,
    pub tokens: u32,
    /// What a cache without a limit would have hit.
    pub(super) reusable_tokens: u32,
    pub(super) cached_tokens: u32,
    /// The reusable tokens that missed for a known cause other than the cache's size.
    pub(super) unused_tokens: u32,
    /// The node that keeps its blocks, and that node's epoch. It is the decode node of a disaggregated request.
    pub(super) node: [u64; 2],
    pub(super) block_tokens: u32,
    /// The names of the blocks at [`depths`], and of the last full one.
    pub(super) marks: Vec<u64>,
    pub(super) end: u64,
    pub(super) ending: u64,
    /// The start of its fingerprint.
    pub(super) weights: u64,
    pub(super) adapter: u64,
    pub(super) salt: u64,
    pub(super) tools: u64,
    pub(super) tool_set: u64,
    pub(super) system: u64,
    pub(super) settings: u64,
    /// Empty unless it is a chat.
    pub(super) messages: Vec<u32>,
    /// Those of the text that the history did not know.
    pub(super) anchors: Anchors,
    /// The token at which that text begins; `None` if no anchors were taken.
    pub(super) anchored_from: Option<u32>,
}

impl Summary {
    /// `None` without a tenant's key.
    #[must_use]
    pub fn of(spec: &RequestSpec, model: &str, block_tokens: u16, survey: &Survey) -> Option<Self> {
        let key: TenantKey = spec.tenant_key?;
        let chain = |salt: &[u8]| Chain::new(key, &Fingerprint::default(), salt);
        let parts = chain(b"");
        let keyed = |hash: u64| short(&parts.tail(&[hash as TokenId, (hash >> 32) as TokenId]));
        let mut summary = Self {
            owner: key.owner().0,
            model: model.to_owned(),
            tokens: spec.tokens.len() as u32,
            block_tokens: block_tokens.into(),
            end: survey.names.last().map_or(0, short),
            ending: short(&parts.tail(&spec.tokens[spec.tokens.len().saturating_sub(ENDING_TOKENS)..])),
            weights: survey.fingerprint.0.first_chunk().map_or(0, |start| u64::from_le_bytes(*start)),
            adapter: spec.options.adapter.as_ref().map_or(0, |adapter| short(&chain(&adapter.digest.0).tail(&[]))),
            salt: short(&chain(&spec.cache_salt).tail(&[])),
            marks: depths(block_tokens.into()).map_while(|depth| survey.names.get(depth as usize - 1)).map(short).collect(),
            ..Self::default()
        };
        if let Some(outline) = &spec.outline {
            [summary.tools, summary.system, summary.settings] = [outline.tools, outline.system, outline.settings].map(keyed);
            summary.tool_set = keyed(outline.tool_set);
            summary.messages = outline.messages.iter().map(|message| keyed(*message) as u32).collect();
        }
        Some(summary)
    }

    /// Names the response, and the node that will keep the prompt's blocks.
    pub fn place(&mut self, id: u128, node: NodeId, epoch: Epoch) {
        (self.id, self.node) = ([(id >> 64) as u64, id as u64], [node.0.into(), epoch.0]);
    }

    pub(super) fn key_of(owner: u64, id: u128) -> u64 {
        mix(mix(owner ^ (id >> 64) as u64) ^ id as u64)
    }

    pub(super) fn key(&self) -> u64 {
        Self::key_of(self.owner, u128::from(self.id[0]) << 64 | u128::from(self.id[1]))
    }

    /// Each mark's name, and the tokens up to its end.
    pub(super) fn marks(&self) -> impl Iterator<Item = (u64, u32)> {
        self.marks.iter().copied().zip(depths(self.block_tokens).map(|depth| depth.saturating_mul(self.block_tokens)))
    }

    /// The tokens up to the end of the first mark after so many tokens, whether or not this prompt is as long.
    pub(super) fn next_mark(&self, tokens: u32) -> u32 {
        let mut ends = depths(self.block_tokens).map(|depth| depth.saturating_mul(self.block_tokens));
        ends.find(|end| *end > tokens).unwrap_or(u32::MAX)
    }

    pub(super) const fn keeper(&self) -> (NodeId, Epoch) {
        (NodeId(self.node[0] as u32), Epoch(self.node[1]))
    }

    /// The tokens that could hit. The last token is always computed, and with it its block.
    pub(super) fn usable_tokens(&self) -> u32 {
        self.tokens.saturating_sub(1) / self.block_tokens.max(1) * self.block_tokens
    }

    /// The tokens of its full blocks.
    pub(super) fn whole_tokens(&self) -> u32 {
        self.tokens / self.block_tokens.max(1) * self.block_tokens
    }

    /// Under which a later turn finds it: by its first message, and by its last two.
    pub(super) fn conversation_keys(&self) -> impl Iterator<Item = u64> {
        self.opening_key().into_iter().chain(self.ending_keys().take(1))
    }

    pub(super) fn opening_key(&self) -> Option<u64> {
        self.messages.first().map(|first| mix(!self.owner ^ u64::from(*first)))
    }

    /// Those that it and each of its earlier turns would end with, the latest first.
    pub(super) fn ending_keys(&self) -> impl Iterator<Item = u64> {
        let pair =
            |at: usize| u64::from(at.checked_sub(1).map_or(0, |before| self.messages[before])) << 32 | u64::from(self.messages[at]);
        let endings = (0..self.messages.len()).rev().map(pair).chain(self.messages.is_empty().then_some(self.ending));
        endings.map(|ending| mix(self.owner ^ ending))
    }

    pub(super) fn heap_bytes(&self) -> usize {
        let hashes_bytes = size_of_val(&self.marks[..]) + size_of_val(&self.messages[..]) + self.anchors.count() * size_of::<u32>();
        size_of::<Self>() + self.model.len() + hashes_bytes
    }
}

/// The blocks that are sampled, counted from 1. Every prompt has the same ones, so equal prefixes have equal marks.
fn depths(block_tokens: u32) -> impl Iterator<Item = u32> {
    let step_max = (TRACE_BLOCK_TOKENS / block_tokens.max(1)).max(1);
    std::iter::successors(Some(1u32), move |depth| depth.checked_add((1 << (depth / MARK_DIVISOR).max(1).ilog2()).min(step_max)))
}

pub(super) fn short(name: &BlockHash) -> u64 {
    u128::from_le_bytes(name.0) as u64
}
