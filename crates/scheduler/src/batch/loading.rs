//! Slots that are filled from storage or from another node: those of a sequence before it computes, and those held for no sequence.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::device::KvOffload;
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, SlotRef, Time};
use millrace_types::search::largest;

use super::pipeline::StepInFlight;
use super::schedule::{ROW_TOKENS_MAX, chunk};
use super::sequence::Phase;
use super::windows::{Claim, Hit};
use super::{AfterLoad, Batch, Flight, Rank};
use crate::pool::Pool;

/// The most blocks of one staging hold. That is a run, and four times the reads that a tier has in flight.
const STAGING_BLOCKS_MAX: usize = 128;
/// A staging hold takes at most one part in this many of the pool.
const STAGING_PARTS: usize = 64;
/// A staging hold may take this many blocks that are kept for the growth of sequences. Fewer would make a fetch slow.
const STAGING_BLOCKS_MIN: usize = 16;
/// Staging holds at a time.
const STAGING_HOLDS_MAX: usize = 8;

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
    /// Whether the blocks that are not cached get slots only if all of them fit.
    pub is_all_or_cached: bool,
}

impl<'a> Wanted<'a> {
    pub(crate) const fn whole(owner: Owner, names: &'a [BlockHash], window_from: usize) -> Self {
        Self { owner, names, least: 0, window_from, needs_prefix: true, is_all_or_cached: false }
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

    /// Whether an attempt has a sequence that has sent no token yet.
    pub(crate) fn awaits_first_token(&self, attempt: AttemptId) -> bool {
        self.ranks.get(&attempt).is_some_and(|rank| self.sequences[rank].prefill.stats_due)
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
    pub(crate) fn loaded(&mut self, attempt: AttemptId, blocks: usize, after: AfterLoad) {
        let Some(rank) = self.loading(attempt) else { return };
        let has_loaded = blocks * usize::from(self.config.block_tokens) > self.sequences[&rank].computed;
        if !self.enter_device(rank) {
            self.wait_again(rank, blocks);
        } else if after == AfterLoad::Retry {
            self.wait_again(rank, blocks);
            self.seat_to_load(rank);
        } else if !self.seat_again(rank, blocks) {
            self.run_after_load(rank, blocks);
        }
        if let AfterLoad::ComputeGap { end } = after {
            self.begin_gap(rank, blocks..end, has_loaded);
        }
        self.admit();
    }

    /// Whether a step is in flight.
    pub(crate) fn is_computing(&self) -> bool {
        !self.flight.is_empty()
    }

    /// Whether any sequence could be in the next step.
    pub(crate) fn has_runnable(&self) -> bool {
        self.in_phase(Phase::Running).any(|(_, sequence)| !sequence.sits_out() && self.images.tokens_ready(sequence) > 0)
    }

    /// The positions that running sequences have yet to compute of their prompts.
    pub(crate) fn running_prompts(&self) -> impl Iterator<Item = core::ops::Range<u64>> {
        let prompts = self.in_phase(Phase::Running).filter(|(_, sequence)| sequence.pending() > 1 && !sequence.is_background);
        prompts.map(|(_, sequence)| sequence.computed as u64..sequence.tokens.len() as u64)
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
            || sequence.is_background
            || sequence.images().is_some()
            || sequence.suspect.is_some()
            || extras.is_some_and(|extras| extras.cacheable_tokens() < usize::MAX || extras.options.needs_engine())
        {
            return None;
        }
        let tokens = self.fit_device_alone(start..start + tokens)?;
        let tokens = self.take_windows_ahead(rank, start..start + tokens)?;
        let sequence = &self.sequences[&rank];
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

    /// The load has delivered the `blocks` that the step beside it assumed. That step is an ordinary one from now on.
    pub(crate) fn adopt_step(&mut self, now: Time, attempt: AttemptId, blocks: usize) {
        let rank = self.ranks[&attempt];
        if self.loading(attempt).is_some() {
            self.value_loaded_windows(rank, blocks);
            self.run_after_load(rank, blocks);
        }
        self.sequence(rank).prefill.first_step.get_or_insert(now);
        self.begin_sending(rank);
        self.admit();
    }

    fn run_after_load(&mut self, rank: Rank, blocks: usize) {
        self.sequence(rank).found(blocks);
        self.publish(rank);
        self.set_phase(rank, Phase::Running);
    }

    /// Gives a loading sequence the windows of these tokens, as far as nobody else needs the room. Returns how many tokens have them.
    fn take_windows_ahead(&mut self, rank: Rank, tokens: Range<usize>) -> Option<usize> {
        let Some(windows) = self.pool.windows() else { return Some(tokens.len()) };
        // A load that falls short does not bring the windows before its end.
        if self.sequences[&rank].held.blocks.start > windows.first_needed(tokens.start) {
            return None;
        }
        let block_tokens = windows.block_tokens();
        self.extend_windows(rank, tokens.end.div_ceil(block_tokens), (self.kept(), self.kept_windows()));
        let end = tokens.end.min(self.sequences[&rank].held.blocks.end * block_tokens);
        (end > tokens.start).then(|| end - tokens.start)
    }

    /// The windows that a load has brought end a prefix that somebody asked for, so they are valuable.
    fn value_loaded_windows(&mut self, rank: Rank, blocks: usize) {
        let sequence = &self.sequences[&rank];
        let held = &sequence.held.blocks;
        for at in &sequence.table[held.start.min(blocks)..held.end.min(blocks)] {
            self.pool.value_window(*at);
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
        let Wanted { owner, names, least, window_from, needs_prefix, is_all_or_cached } = wanted;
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
        let more = if is_all_or_cached && first + cached + more < names.len() { 0 } else { more };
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

    /// Holds slots for the first few of these `blocks` of a chain, on their way from storage to another node.
    ///
    /// The hold does not queue behind waiting sequences, so a busy node can still send what its disk has. `None` if no slot is
    /// free now.
    pub(crate) fn hold_staging(&mut self, id: AttemptId, wanted: Wanted, blocks: Range<usize>) -> Option<Chain> {
        // With one hold at a time, a sequence that needs the whole pool finds it free between two holds.
        let is_overdue = self.blocked.is_some_and(|rank| self.sequences.get(&rank).is_some_and(|s| s.is_overdue(self.now)));
        let holds_max = if is_overdue { 1 } else { STAGING_HOLDS_MAX };
        let has_to_grow = self.sequences.values().any(|sequence| sequence.lacks_a_block());
        if self.staging.len() >= holds_max || has_to_grow && !self.pool.has_room(self.kept() + 1, 0) {
            return None;
        }
        let window_from = if self.pool.windows().is_some() { wanted.window_from.max(blocks.start) } else { blocks.end };
        let windows = |count: usize| (blocks.start + count).saturating_sub(window_from);
        if !self.has_room_or_waits(1, windows(1)) {
            return None;
        }
        let most = blocks.len().min((self.config.slots as usize / STAGING_PARTS).clamp(1, STAGING_BLOCKS_MAX));
        let kept = self.kept();
        let kept_windows = self.kept_windows();
        let spare = largest(most, |count| self.pool.has_room(count + kept, windows(count) + kept_windows));
        let least = largest(most.min(STAGING_BLOCKS_MIN), |count| self.pool.has_room(count, windows(count)));
        let count = spare.max(least);
        let without_window = count - windows(count);
        let mut claim = Claim { first: blocks.start, table: Vec::new(), windows: without_window..without_window };
        claim.extend(&mut self.pool, count, windows(count));
        let table = core::iter::repeat_n(&claim.table[0], blocks.start).chain(&claim.table).copied().collect();
        self.holds.insert(id, claim);
        self.staging.push(id);
        Some(Chain { owner: wanted.owner, names: wanted.names[..blocks.start + count].to_vec(), table, cached: 0 })
    }

    /// Keeps slots of a sequence or of another hold from any other use, also when their owner has given them back.
    pub(crate) fn hold_slots(&mut self, id: AttemptId, table: Vec<SlotRef>) {
        for at in &table {
            self.pool.share(*at);
        }
        let earlier = self.holds.insert(id, Claim { first: 0, table, windows: 0..0 });
        assert!(earlier.is_none(), "{id} names one hold");
    }

    /// The full blocks of a request's tokens.
    pub(crate) fn names_of(&self, assignment: &millrace_types::message::Assignment) -> Vec<BlockHash> {
        let ticket = &assignment.ticket;
        let chain = millrace_types::identity::Chain::new(ticket.tenant_key, &self.config.fingerprint, &ticket.cache_salt);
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
        self.staging.retain(|held| *held != id);
        self.make_room();
    }

    pub(crate) fn set_retained(&mut self, name: BlockHash, retained: bool) {
        self.pool.set_retained(name, retained);
    }

    /// See [`Pool::protect`].
    pub(crate) fn protect(&mut self, name: BlockHash) {
        self.pool.protect(name);
    }

    pub(crate) fn unprotect(&mut self, name: BlockHash) {
        self.pool.unprotect(name);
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
    use millrace_types::device::{DeviceMemory, DeviceReport};
    use millrace_types::identity::Fingerprint;

    use super::*;
    use crate::batch::BatchConfig;

    fn batch() -> Batch {
        Batch::new(BatchConfig {
            block_tokens: 16,
            slots: 50,
            step_tokens_max: 64,
            prompt_step_us: 0,
            rows_max: 4,
            context_max: 800,
            headroom_blocks: 1,
            waiting_max: 4,
            fingerprint: Fingerprint([0; 32]),
        })
    }

    #[test]
    fn a_step_beside_a_load_has_only_the_states_that_the_device_holds() {
        let memory = DeviceMemory { total_bytes: 40, block_bytes: 1, window_bytes: 3, has_states: true };
        let report = DeviceReport { blocks: 10, memories: alloc::vec![memory], ..DeviceReport::default() };
        let mut batch = batch();
        assert_eq!(batch.fit_device_alone(320..480), Some(160));
        batch.device_reported(report);
        // The history's 20 blocks and its last state leave room for four whole blocks.
        assert_eq!(batch.fit_device_alone(320..480), Some(64));
        assert_eq!(batch.fit_device_alone(320..330), Some(10));
        assert_eq!(batch.fit_device_alone(544..560), None);
    }

    #[test]
    fn the_end_of_a_long_chain_takes_only_its_own_slots() {
        let mut batch = batch();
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
