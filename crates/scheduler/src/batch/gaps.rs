//! A prompt whose stored history has a gap computes only the gap, and then loads what follows.
//!
//! At the end of the gap the sequence gives its blocks to the cache and is admitted again, in its own place. It then hits up to there
//! and loads the rest like any other. A KV transfer begins only after the last gap, because the sequence's slots change until then.

use core::ops::Range;

use millrace_types::planted::{Bug, planted};

use super::sequence::Phase;
use super::{Batch, Rank};

/// What a sequence does when its load has ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum AfterLoad {
    /// It computes the rest.
    Compute,
    /// It computes up to this block, and loads again.
    ComputeGap { end: usize },
    /// It loads again at once.
    Retry,
}

#[derive(Debug, Default)]
pub(super) struct Gap {
    /// The token at which the sequence stops computing, to load again.
    pub end: Option<usize>,
    /// The sequence is being admitted for that load.
    pub loads_again: bool,
    /// The sequence stops only to release its windows, and loads nothing.
    skips_load: bool,
    /// The loads in a row that have brought nothing.
    fruitless_loads: u32,
}

impl Batch {
    /// A sequence has to compute these blocks before it can load more.
    pub(super) fn begin_gap(&mut self, rank: Rank, blocks: Range<usize>, has_loaded: bool) {
        let hits_max = self.hits_max(&self.sequences[&rank]);
        let sequence = self.sequence(rank);
        let gap = &mut sequence.gap;
        gap.fruitless_loads = if has_loaded { 0 } else { gap.fruitless_loads + 1 };
        // Storage in which every record is damaged must not make each block a step of its own.
        let blocks_min = 1 << (gap.fruitless_loads / 4).min(16);
        let end = blocks.end.max(blocks.start + blocks_min);
        let end_tokens = end * sequence.block_tokens;
        let goes_on = sequence.phase == Phase::Running && end < hits_max && end_tokens > sequence.computed;
        if goes_on && !planted(Bug::LoadEndsAtGap) {
            gap.end = Some(end_tokens);
            gap.skips_load = false;
        }
    }

    /// A sequence is admitted again after so many blocks, which gives its windows there to the cache.
    pub(super) fn readmit_at(&mut self, rank: Rank, blocks: usize) {
        let sequence = self.sequence(rank);
        sequence.gap.end = Some(blocks * sequence.block_tokens);
        sequence.gap.skips_load = true;
    }

    /// Ends the chunks of a step at the ends of their gaps.
    pub(super) fn fit_gaps(&self, plan: &mut [(Rank, usize)]) {
        for (rank, tokens) in plan {
            let sequence = &self.sequences[rank];
            if let Some(end) = sequence.gap.end {
                *tokens = (*tokens).min(end - sequence.computed);
            }
        }
    }

    /// Lets a sequence load again if its last step has filled its gap.
    pub(super) fn load_after_gap(&mut self, rank: Rank) {
        let sequence = &self.sequences[&rank];
        if sequence.gap.end.is_none_or(|end| sequence.computed < end) {
            return;
        }
        self.release_table(rank);
        self.sequence(rank).unseat();
        self.set_phase(rank, Phase::Waiting);
        if self.sequences[&rank].gap.skips_load {
            self.seat(rank, true);
        } else {
            self.seat_to_load(rank);
        }
    }

    /// Admits a sequence that has just given its blocks back, and has it load what the pool lacks.
    pub(super) fn seat_to_load(&mut self, rank: Rank) {
        self.sequence(rank).gap.loads_again = true;
        self.seat(rank, true);
        self.sequence(rank).gap.loads_again = false;
    }
}
