//! What background prompts have computed, and how much of that later prompts have hit.

use alloc::collections::BTreeMap;
use core::ops::Range;

use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};

use super::super::sequence::Sequence;

/// Results that are remembered until a prompt uses them. At more, the oldest is forgotten.
const RESULTS_MAX: usize = 1024;
/// After so many results in a row without a use, a tenant is taken to ask no second questions.
const UNUSED_MAX: u32 = 64;
/// One in so many of its background prompts is computed all the same, to notice a change.
const SAMPLED: u32 = 16;

/// Why a background prompt has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BackgroundEnd {
    /// All its blocks are cached.
    Computed,
    /// The question has come.
    TakenOver,
    /// It was cached already, the queue was full, or its tenant's results go unused.
    Skipped,
    /// The node had no compute or no cache to spare in time.
    Expired,
    /// By its gateway, a stop, an eviction or an error.
    Cancelled,
}

impl BackgroundEnd {
    /// All of them.
    pub const ALL: &[Self] = &[Self::Computed, Self::TakenOver, Self::Skipped, Self::Expired, Self::Cancelled];

    /// The name in metrics.
    #[must_use]
    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Computed => "computed",
            Self::TakenOver => "taken_over",
            Self::Skipped => "skipped",
            Self::Expired => "expired",
            Self::Cancelled => "cancelled",
        }
    }
}

/// What a node's background prompts have done since its start.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BackgroundStats {
    /// The tokens that they have computed.
    pub computed_tokens: u64,
    /// Those of them that a later prompt has hit on this node.
    pub used_tokens: u64,
    ends: [u64; BackgroundEnd::ALL.len()],
}

impl BackgroundStats {
    /// The prompts that have ended for this reason.
    #[must_use]
    pub const fn ended(&self, end: BackgroundEnd) -> u64 {
        self.ends[end as usize]
    }
}

#[derive(Debug, Default)]
pub(super) struct Results {
    pub stats: BackgroundStats,
    /// By the hash of the first block that was new.
    unused: BTreeMap<BlockHash, Unused>,
    /// Each tenant's prompts since one was last used.
    streaks: BTreeMap<Owner, u32>,
}

#[derive(Debug)]
struct Unused {
    /// The position of the block that names it.
    block: usize,
    /// The first and the last chunk span these positions. Loads may have filled some between them.
    positions: Range<usize>,
    tokens: usize,
    at: Time,
}

impl Results {
    pub(super) const fn count_end(&mut self, end: BackgroundEnd) {
        self.stats.ends[end as usize] += 1;
    }

    /// Counts a tenant's new background prompt, and says whether to compute it.
    pub(super) fn is_worthwhile(&mut self, owner: Owner) -> bool {
        if self.streaks.len() >= RESULTS_MAX {
            self.streaks.clear();
        }
        let streak = self.streaks.entry(owner).or_default();
        *streak = streak.wrapping_add(1);
        *streak <= UNUSED_MAX || streak.is_multiple_of(SAMPLED)
    }

    /// A background sequence has just computed so many `tokens`.
    pub(super) fn computed(&mut self, now: Time, sequence: &Sequence, tokens: usize) {
        let block = sequence.background_first_new;
        self.stats.computed_tokens += tokens as u64;
        let start = sequence.computed - tokens;
        let unused =
            self.unused.entry(sequence.names[block]).or_insert(Unused { block, positions: start..start, tokens: 0, at: now });
        unused.positions.end = sequence.computed;
        unused.tokens += tokens;
        unused.at = now;
        if self.unused.len() > RESULTS_MAX
            && let Some(oldest) = self.unused.iter().min_by_key(|(_, unused)| unused.at).map(|(hash, _)| *hash)
        {
            self.unused.remove(&oldest);
        }
    }

    /// Counts the results that a prompt has hit. O(results).
    pub(super) fn count_use(&mut self, sequence: &Sequence) {
        for (_, unused) in self.unused.extract_if(.., |hash, unused| sequence.names.get(unused.block) == Some(hash)) {
            let hit_end = (sequence.prefill.cached_tokens as usize).min(unused.positions.end);
            self.stats.used_tokens += hit_end.saturating_sub(unused.positions.start).min(unused.tokens) as u64;
            self.streaks.remove(&sequence.owner);
        }
    }
}
