//! The scheduler's part of a live migration: a sequence pauses, and the next attempt of its request inherits its blocks.
//!
//! The heir has only the newest token left to compute, so it needs no admission and is a decode row of the next step.

use alloc::vec::Vec;

use millrace_types::ids::AttemptId;
use millrace_types::message::Precopy;

use super::Wanted;
use super::adapters::Lease;
use super::sequence::{Phase, Sequence};
use super::windows::{Claim, Hit};
use super::{Batch, Chain, Rank};

impl Batch {
    /// The tokens of a sequence that decodes here; `None` for any other attempt.
    pub(crate) fn decoded_tokens(&self, attempt: AttemptId) -> Option<usize> {
        let sequence = &self.sequences[self.ranks.get(&attempt)?];
        let decodes = !sequence.sends() && matches!(sequence.phase, Phase::Waiting | Phase::Loading | Phase::Running);
        decodes.then_some(sequence.tokens.len())
    }

    /// The blocks of a sequence that another node can fetch now. O(blocks).
    pub(crate) fn precopy(&self, attempt: AttemptId) -> Option<Precopy> {
        let (owner, names) = self.chain(attempt)?;
        let names = names[..self.pool.prefix(names)].to_vec();
        Some(Precopy::new(attempt, owner, names, self.window_from(attempt) as u32))
    }

    /// A paused sequence keeps its row and its blocks, and is in no further step.
    pub(crate) fn set_paused(&mut self, attempt: AttemptId, is_paused: bool) {
        if let Some(&rank) = self.ranks.get(&attempt) {
            self.sequence(rank).is_paused = is_paused;
        }
    }

    /// Whether a step in flight has a row of the attempt.
    pub(crate) fn is_in_step(&self, attempt: AttemptId) -> bool {
        self.ranks.get(&attempt).is_some_and(|rank| self.sequences[rank].in_flight)
    }

    /// Replaces the hold `id` by one on a row and on all blocks of `precopy`. `None`, and nothing is held, unless they fit.
    pub(crate) fn hold_precopy(&mut self, id: AttemptId, precopy: &Precopy) -> Option<Chain> {
        let Precopy { owner, names, window_from, .. } = precopy;
        self.precopies.retain(|held| *held != id && self.holds.contains_key(held));
        let may_fit = self.blocked.is_none() && self.has_free_row();
        self.release_for_reuse(id);
        let chain = if may_fit && names.is_empty() {
            self.holds.insert(id, Claim::of_hit(&mut self.pool, names, &Hit { blocks: 0, windows: 0..0 }));
            Some(Chain { owner: *owner, names: Vec::new(), table: Vec::new(), cached: 0 })
        } else {
            may_fit.then(|| self.hold(id, Wanted::whole(*owner, names, *window_from as usize))).flatten()
        };
        let chain = chain.filter(|chain| chain.names.len() == names.len() && self.fits_device(&chain.table, 1));
        if chain.is_some() {
            self.precopies.push(id)
        } else {
            self.release(id)
        }
        chain
    }

    /// Ends a hold and admits nobody, so that its blocks are still cached for the caller's next call.
    pub(crate) fn release_for_reuse(&mut self, id: AttemptId) {
        if let Some(hold) = self.holds.remove(&id) {
            hold.release(&mut self.pool);
            self.blocked = None;
        }
    }

    /// Gives a new sequence the blocks and the place of the paused one that it continues, which ends. Returns that place.
    pub(super) fn inherit(&mut self, heir: &mut Sequence) -> Option<Rank> {
        let (&rank, _) = self.sequences.iter().find(|(_, paused)| self.may_inherit(heir, paused))?;
        let mut paused = self.sequences.remove(&rank)?;
        self.ranks.remove(&paused.attempt);
        // A KV transfer sends the whole table, so blocks that were taken for drafts or for growth go back.
        let blocks = heir.blocks();
        for block in (blocks..paused.table.len()).rev() {
            if paused.held.blocks.contains(&block) {
                self.pool.release_window(paused.table[block], false);
            }
            self.pool.release(paused.table[block]);
        }
        paused.table.truncate(blocks);
        paused.held.blocks.end = paused.held.blocks.end.min(blocks);
        heir.seat(paused.table, paused.computed / heir.block_tokens);
        heir.computed = paused.computed;
        heir.prefill.cached_tokens = paused.computed as u32;
        heir.held = paused.held;
        heir.phase = Phase::Running;
        if paused.lease == Lease::Held {
            heir.lease.grant();
        }
        self.blocked = None;
        Some(rank)
    }

    fn may_inherit(&self, heir: &Sequence, paused: &Sequence) -> bool {
        let is_next = paused.is_paused && paused.attempt.request == heir.attempt.request && heir.sends();
        is_next
            && paused.phase == Phase::Running
            && !paused.in_flight
            && paused.pending() == 1
            && !paused.lacks_a_block()
            && !self.lacks_a_window(paused)
            && !paused.is_suspect()
            && !heir.is_suspect()
            // The hashes cover the tokens, the tenant, the adapter and the images.
            && paused.all_names() == heir.all_names()
    }
}
