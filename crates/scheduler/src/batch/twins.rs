//! Prompts that arrive together compute their common prefix once. One of them, the *twin*, computes it while the others wait.
//!
//! On a hybrid model a waiting prompt also needs the windows at the end of that prefix. If the blocks were cached without them, the twin
//! computes duplicates, whose windows reach the cache only when it releases them.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::{AttemptId, BlockHash};
use millrace_types::search::largest;

use super::sequence::{Phase, Sequence};
use super::windows::hit_range;
use super::{Batch, Rank};

impl Batch {
    /// Whether one of the `admitted` sequences is about to lengthen the hit of a waiting one.
    pub(super) fn waits_for_twin(&self, waiting: &Sequence, admitted: &[&Sequence]) -> bool {
        if waiting.receives() {
            return self.waits_for_transfer(waiting);
        }

        // A twin's grammar may take long to compile, which matters only if the waiting sequence has another.
        let is_held_up =
            |s: &Sequence| s.is_background || s.awaits_trial() || s.lacks_a_mask() && s.grammar_hash() != waiting.grammar_hash();
        let helps = |twin: &Sequence| self.computes_for(twin, waiting) || self.releases_for(twin, waiting);
        let yields = |twin: &Sequence| twin.is_flex() && !waiting.is_flex();
        admitted.iter().any(|twin| !is_held_up(twin) && !yields(twin) && helps(twin))
    }

    /// Whether a KV transfer is bringing the blocks that a waiting sequence lacks, for another sample of the same prompt.
    pub(super) fn waits_for_transfer(&self, waiting: &Sequence) -> bool {
        let Some(hash) = self.prompt_hash(waiting).filter(|hash| self.pool.resident(hash).is_none()) else { return false };
        self.in_phase(Phase::Receiving).any(|(_, twin)| self.prompt_hash(twin) == Some(hash) && !waiting.outranks(twin))
    }

    /// The hash of the last block that a sequence could find cached; `None` once it has output. Samples of one prompt have the same.
    pub(super) fn prompt_hash(&self, sequence: &Sequence) -> Option<BlockHash> {
        let last = self.hits_max(sequence).checked_sub(1).filter(|_| sequence.answered() == 0)?;
        sequence.names.get(last).copied()
    }

    /// The leading blocks that a waiting sequence can hit once `twin` has been computed. O(log blocks).
    pub(super) fn common_blocks(&self, waiting: &Sequence, twin: &Sequence) -> usize {
        let blocks_max = self.hits_max(waiting).min(twin.names.len());
        largest(blocks_max, |blocks| waiting.names[..blocks].last() == twin.names[..blocks].last())
    }

    /// Returns the windows of a twin's prompt at which waiting sequences will resume, and notes their branch points.
    pub(super) fn note_awaited_windows(&mut self, rank: Rank) -> Vec<Range<usize>> {
        let twin = &self.sequences[&rank];
        let held = &twin.held.blocks;
        let Some(windows) = self.pool.windows().cloned() else { return Vec::new() };
        if held.is_empty() || held.start * twin.block_tokens >= twin.prompt_tokens {
            return Vec::new();
        }
        let mut awaited = Vec::new();
        for (attempt, blocks) in self.awaited_prefixes(twin, held.start) {
            if !self.sequences[&rank].values_window(&windows, blocks - 1) {
                self.note_branch(attempt, blocks);
            }
            awaited.push(hit_range(&windows, blocks));
        }
        awaited
    }

    /// Makes the prompts of a step release the duplicate windows that others wait for, if they would hold those while they decode.
    pub(super) fn plan_releases(&mut self, plan: &[(Rank, usize)]) {
        for &(rank, _) in plan {
            if let Some(blocks) = self.release_point(&self.sequences[&rank]) {
                self.readmit_at(rank, blocks);
            }
        }
    }

    /// Whether a twin's next block is one that the waiting sequence would compute too.
    fn computes_for(&self, twin: &Sequence, waiting: &Sequence) -> bool {
        let next = twin.computed / twin.block_tokens;
        let is_common = next < self.hits_max(waiting) && twin.names.get(next) == Some(&waiting.names[next]);
        if twin.phase == Phase::Held || !is_common {
            return false;
        }
        ends_soon(twin, waiting.tokens.len() - twin.computed) && self.done_tokens(waiting) <= twin.computed
    }

    /// Whether a twin has computed the common prefix, and will release windows of it without decoding first.
    fn releases_for(&self, twin: &Sequence, waiting: &Sequence) -> bool {
        let Some(windows) = self.pool.windows() else { return false };
        let first_held = twin.held.blocks.start;
        let releases = twin.sends() || first_held < windows.first_kept(twin.tokens.len() - 1);
        if !releases || twin.names.get(first_held) != waiting.names.get(first_held) {
            return false;
        }
        let common_blocks = self.common_blocks(waiting, twin);
        let common_tokens = common_blocks * twin.block_tokens;
        if common_blocks <= first_held || common_tokens > twin.computed {
            return false;
        }
        let hit_tokens = self.done_tokens(waiting);
        hit_tokens < common_tokens && ends_soon(twin, waiting.tokens.len() - hit_tokens)
    }

    /// The waiting sequences that will resume on a twin's chain after block `from`, each with the blocks before that place.
    fn awaited_prefixes(&self, twin: &Sequence, from: usize) -> Vec<(AttemptId, usize)> {
        let mut prefixes = Vec::new();
        for (_, waiting) in self.in_phase(Phase::Waiting).filter(|(_, waiting)| !waiting.receives()) {
            let blocks = self.common_blocks(waiting, twin);
            if blocks > from && self.done_tokens(waiting) <= blocks * twin.block_tokens {
                prefixes.push((waiting.attempt, blocks));
            }
        }
        prefixes
    }

    /// The first awaited prefix ahead of a twin whose windows it would keep to itself.
    fn release_point(&self, twin: &Sequence) -> Option<usize> {
        let windows = self.pool.windows()?;
        if twin.pending() == 1 || twin.sends() || twin.is_background || twin.gap.end.is_some() {
            return None;
        }
        let from = windows.first_kept(twin.tokens.len() - 1).max(twin.computed / twin.block_tokens);
        let is_duplicate =
            |block: usize| self.pool.record(&twin.names[block]).is_some() && !self.pool.has_window(&twin.names[block]);
        let awaited = self.awaited_prefixes(twin, from).into_iter().map(|(_, blocks)| blocks);
        awaited.filter(|blocks| *blocks <= self.hits_max(twin) && hit_range(windows, *blocks).any(is_duplicate)).min()
    }
}

/// Whether a twin is worth the wait of a prompt with so many tokens to compute. A far longer twin may not be scheduled for a long time.
fn ends_soon(twin: &Sequence, waiting_tokens: usize) -> bool {
    twin.pending() <= 2 * waiting_tokens
}
