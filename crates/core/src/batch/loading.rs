//! Slots that are filled from storage or from another node: those of a sequence before it computes, and those held for no sequence.

use alloc::vec::Vec;

use super::pipeline::StepInFlight;
use super::schedule::{ROW_TOKENS_MAX, chunk};
use super::sequence::Phase;
use super::windows::{Claim, Hit};
use super::{Batch, Flight, Rank, SchedulerOutput};
use crate::device::KvOffload;
use crate::engine::{StepInput, StepRow};
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, SlotRef, Time};
use crate::message::Suspicion;
use crate::pool::{Pool, largest};

/// The slots of a chain whose first `cached` blocks are in place.
#[derive(Clone, Debug)]
pub(crate) struct Chain {
    pub owner: Owner,
    pub names: Vec<BlockHash>,
    pub table: Vec<SlotRef>,
    pub cached: usize,
}

/// What to hold of a chain.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Wanted<'a> {
    pub owner: Owner,
    pub names: &'a [BlockHash],
    /// Nothing is held unless the hold goes beyond so many blocks.
    pub least: usize,
    /// Sliding-window layers have their pages from this block on.
    pub window_from: usize,
    /// Whether the first `least` blocks get slots if they are not cached.
    pub needs_prefix: bool,
}

impl<'a> Wanted<'a> {
    pub(crate) const fn whole(owner: Owner, names: &'a [BlockHash], window_from: usize) -> Self {
        Self { owner, names, least: 0, window_from, needs_prefix: true }
    }
}

impl Batch {
    pub(crate) const fn pool(&self) -> &Pool {
        &self.pool
    }

    /// From now on a sequence that lacks full blocks waits for [`Self::loaded`] before it computes. Loads from storage may take seconds,
    /// so a node that `has_storage` keeps no blocks of the device for them.
    pub(crate) const fn load_misses(&mut self, has_storage: bool) {
        (self.loads, self.loads_off_device) = (true, has_storage && self.device.is_some());
    }

    /// A sequence's tenant and the hashes of its full blocks.
    pub(crate) fn chain(&self, attempt: AttemptId) -> Option<(Owner, &[BlockHash])> {
        let sequence = &self.sequences[self.ranks.get(&attempt)?];
        Some((sequence.owner, &sequence.names))
    }

    /// The next sequence that has its slots and could use more blocks than the pool had.
    pub(crate) fn poll_miss(&mut self) -> Option<(AttemptId, Chain)> {
        let rank = core::iter::from_fn(|| self.misses.pop_front()).find(|rank| self.sequences.contains_key(rank))?;
        self.sequence(rank).is_load_asked = true;
        let sequence = &self.sequences[&rank];
        let (blocks, cached) = (self.hits_max(sequence), sequence.computed / usize::from(self.config.block_tokens));
        let (names, table) = (sequence.names[..blocks].to_vec(), sequence.table[..blocks].to_vec());
        Some((sequence.attempt, Chain { owner: sequence.owner, names, table, cached }))
    }

    /// A sequence is loading up to block `blocks`. Those tokens no longer count as queued for compute.
    pub(crate) fn expect(&mut self, attempt: AttemptId, blocks: usize) {
        if let Some(rank) = self.loading(attempt) {
            self.sequence(rank).expected = blocks * usize::from(self.config.block_tokens);
        }
    }

    /// The first `blocks` blocks of a loading sequence are in place and verified, and nothing writes its slots any more.
    pub(crate) fn loaded(&mut self, attempt: AttemptId, blocks: usize) {
        let Some(rank) = self.loading(attempt) else { return };
        if !self.enter_device(rank) {
            self.wait_again(rank, blocks);
        } else if !self.seat_again(rank, blocks) {
            self.sequence(rank).found(blocks);
            self.publish(rank);
            self.set_phase(rank, Phase::Running);
        }
        self.admit();
    }

    /// Whether a step is in flight.
    pub(crate) fn is_computing(&self) -> bool {
        !self.flight.is_empty()
    }

    /// Whether any sequence could be in the next step.
    pub(crate) fn has_runnable(&self) -> bool {
        self.in_phase(Phase::Running).any(|(_, sequence)| !sequence.sits_out() && self.tokens_before_image(sequence) > 0)
    }

    /// A step of a loading sequence alone, for the tokens after its first `blocks` blocks. It counts only after [`Self::adopt_step`].
    /// The engine gets no options with it, so it samples only if it needs none.
    /// It may have `free_tokens` more than another step, which it computes before the load ends and while it can still be stopped.
    pub(crate) fn step_beside_load(
        &mut self,
        now: Time,
        attempt: AttemptId,
        blocks: usize,
        free_tokens: usize,
    ) -> Option<StepInput> {
        let rank = self.loading(attempt).filter(|_| self.flight.is_empty()).filter(|rank| self.enter_device(*rank))?;
        let (sequence, block_tokens) = (&self.sequences[&rank], usize::from(self.config.block_tokens));
        let extras = sequence.extras.as_ref();
        let plain = extras.is_none_or(|extras| extras.options.logits.is_plain());
        let start = blocks * block_tokens;
        let most = self.tokens_alone().max(self.config.step_tokens_max as usize).max(block_tokens);
        let may_grow = self.config.prompt_step_us > 0;
        let most = if may_grow { most.saturating_add(free_tokens).min(ROW_TOKENS_MAX as usize).max(most) } else { most };
        let room = |offload: KvOffload| (offload.blocks as usize).saturating_sub(offload.staging_blocks(blocks)) * block_tokens;
        let most = self.kv_offload().filter(|_| self.is_streamed(sequence)).map_or(most, |offload| most.min(room(offload)));
        let tokens = chunk(start, sequence.tokens.len() - start - usize::from(!plain), most, block_tokens);
        if tokens == 0
            || sequence.images().is_some()
            || sequence.suspicion != Suspicion::None
            || extras.is_some_and(|extras| extras.cacheable_tokens() < usize::MAX || extras.options.needs_engine())
        {
            return None;
        }
        let (end, sample) = (start + tokens, start + tokens == sequence.tokens.len());
        let table = sequence.table[..end.div_ceil(block_tokens)].iter().map(|at| at.slot).collect();
        let mut row = StepRow::new(attempt, sequence.tokens[start..end].to_vec(), start as u32, table);
        row.sample = sample.then(|| sequence.sampling.clone());
        let rows = alloc::vec![Flight { rank, attempt, tokens, sample, draft: Vec::new(), wanted_draft: 0 }];
        self.start_step(StepInFlight { began: now, rows, cost: None });
        let mut step = StepInput::new(alloc::vec![row]);
        step.prefetches = self.prefetches();
        step.repeatable = true;
        Some(step)
    }

    /// The load has delivered what the step beside it assumed. That step is an ordinary one from now on.
    pub(crate) fn adopt_step(&mut self, now: Time, attempt: AttemptId) {
        let (rank, block_tokens) = (self.ranks[&attempt], usize::from(self.config.block_tokens));
        let sequence = self.sequence(rank);
        let begins = sequence.first_step.is_none();
        sequence.first_step.get_or_insert(now);
        if begins && sequence.split {
            let (table, names, deadline) = (sequence.table.clone(), sequence.all_names(), sequence.deadline);
            let cached_blocks = (sequence.computed / block_tokens) as u32;
            self.outputs.push_back(SchedulerOutput::Begun { attempt, table, names, cached_blocks, deadline });
        }
    }

    /// A step that was not adopted has ended. Nothing that it computed counts.
    pub(crate) fn discard_step(&mut self) {
        for row in self.end_step().into_iter().flat_map(|step| step.rows) {
            if self.sequences[&row.rank].phase == Phase::Doomed {
                self.free(row.rank);
            }
        }
        self.admit();
    }

    /// Holds as much of a chain as is cached or fits beside the sequences.
    pub(crate) fn hold(&mut self, id: AttemptId, wanted: Wanted) -> Option<Chain> {
        let Wanted { owner, names, least, window_from, needs_prefix } = wanted;
        let own = |(at, name): &(usize, &BlockHash)| {
            self.pool.record(name).is_none_or(|(key, _)| key == crate::tier::Key::of(owner, names, *at))
        };
        let names = &names[..names.iter().enumerate().take_while(own).count()];
        let from = if self.pool.windows().is_some() { window_from.max(least).min(names.len()) } else { names.len() };
        let cached = self.pool.hit_from(names, from);
        let (first, cached) = if needs_prefix || cached >= least { (0, cached) } else { (least.min(names.len()), 0) };
        let from = from - first;
        let mut claim = Claim::of_hit(&mut self.pool, names, &Hit { blocks: cached, windows: from..cached.max(from) });
        claim.first = first;
        let (kept, kept_windows) = (self.kept(), self.kept_windows());
        let windows = |more: usize| (cached + more).saturating_sub(cached.max(from));
        let most = if self.blocked.is_some() { 0 } else { names.len() - first - cached };
        let more = largest(most, |more| self.pool.has_room(more + kept, windows(more) + kept_windows));
        let blocks = first + cached + more;
        if blocks <= least {
            claim.release(&mut self.pool);
            return None;
        }
        claim.extend(&mut self.pool, more, windows(more));
        // Nothing reads or writes the blocks before the first, so any held slot can stand for them.
        let table = core::iter::repeat_n(&claim.table[0], first).chain(&claim.table).copied().collect();
        self.holds.insert(id, claim);
        Some(Chain { owner, names: names[..blocks].to_vec(), table, cached })
    }

    /// The full blocks of a request's tokens.
    pub(crate) fn names_of(&self, assignment: &crate::message::Assignment) -> Vec<BlockHash> {
        let ticket = &assignment.ticket;
        let chain = crate::identity::Chain::new(ticket.tenant_key, &self.config.fingerprint, &ticket.cache_salt);
        let mut chain = chain.with_images(&assignment.options.images);
        ticket.tokens.chunks_exact(self.config.block_tokens.into()).map(|block| chain.push(block)).collect()
    }

    /// Caches the first `blocks` blocks of a held chain, which are in place and verified.
    pub(crate) fn publish_held(&mut self, chain: &Chain, blocks: usize) {
        for at in chain.cached..blocks {
            let parent = at.checked_sub(1).map(|before| chain.names[before]);
            self.pool.publish(chain.table[at], parent, chain.names[at], chain.owner);
        }
    }

    /// Ends a hold that nothing reads or writes any more.
    pub(crate) fn release(&mut self, id: AttemptId) {
        self.holds.remove(&id).into_iter().for_each(|hold| hold.release(&mut self.pool));
        self.make_room();
    }

    pub(crate) fn set_retained(&mut self, name: BlockHash, retained: bool) {
        self.pool.set_retained(name, retained);
    }

    /// See [`Pool::touch`].
    pub(crate) fn touch(&mut self, attempt: AttemptId) {
        if let Some(rank) = self.ranks.get(&attempt) {
            self.pool.touch(&self.sequences[rank].names);
        }
    }

    /// See [`Pool::leave`].
    pub(crate) fn leave(&mut self, last: &BlockHash, shared_blocks: u32, is_wanted: impl Fn(&BlockHash) -> bool) {
        self.pool.leave(last, shared_blocks, is_wanted);
    }

    /// The sequences that compute or are about to.
    pub(super) fn seated(&self) -> impl Iterator<Item = (Rank, &super::Sequence)> {
        self.in_phase(Phase::Running).chain(self.in_phase(Phase::Loading))
    }

    fn loading(&self, attempt: AttemptId) -> Option<Rank> {
        self.ranks.get(&attempt).copied().filter(|rank| self.sequences[rank].phase == Phase::Loading)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::batch::BatchConfig;
    use crate::identity::Fingerprint;

    #[test]
    fn the_end_of_a_long_chain_takes_only_its_own_slots() {
        let mut batch = Batch::new(BatchConfig {
            block_tokens: 16,
            slots: 50,
            step_tokens_max: 64,
            prompt_step_us: 0,
            rows_max: 4,
            context_max: 800,
            headroom_blocks: 1,
            waiting_max: 4,
            fingerprint: Fingerprint([0; 32]),
        });
        let names = Vec::from_iter((1..=6_346_u128).map(|number| BlockHash(number.to_le_bytes())));
        let (id, end) = (AttemptId::default(), Wanted { least: 6_300, ..Wanted::whole(Owner(1), &names, 0) });
        assert!(batch.hold(id, end).is_none());
        let chain = batch.hold(id, Wanted { needs_prefix: false, ..end }).unwrap();
        assert_eq!((chain.names.len(), chain.table.len(), chain.cached), (6_346, 6_346, 0));
        assert_eq!(chain.table[6_300..], batch.holds[&id].table);
        batch.release(id);
        assert!(batch.pool.has_room(50, 0));
    }
}
