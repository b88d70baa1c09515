//! Who holds blocks: admission from the queue, reservation for a KV transfer, growth, and preemption. [`super::priority`] decides
//! whose turn it is.

use alloc::format;
use alloc::vec::Vec;

use millrace_types::message::FailKind;
use millrace_types::planted::{Bug, planted};

use super::adapters::Preemption;
use super::sequence::{HostLoad, Phase, Sequence};
use super::windows::Claim;
use super::{Batch, Rank, SchedulerOutput};

impl Batch {
    /// Admits waiting sequences in order, until one does not fit. One that never will, because of what is pinned, ends here:
    /// it would wait to its deadline, and everyone behind it.
    pub(super) fn admit(&mut self) {
        if self.lacks_row && self.has_free_row() {
            (self.lacks_row, self.blocked) = (false, None);
        }
        while let Some(rank) = self.head().filter(|rank| self.blocked != Some(*rank)) {
            if self.seat(rank, false) {
                self.admitted(rank);
                continue;
            }
            if self.background_gives_way() {
                continue;
            }
            let sequence = &self.sequences[&rank];
            let (need, reach) = (sequence.blocks(), self.reach(sequence));
            if need <= reach {
                self.blocked = Some(rank);
            } else {
                let detail = format!("{need} blocks needed, {reach} are the most that pins leave of the pool");
                self.fail(rank, FailKind::TooLarge, detail);
            }
        }
    }

    /// [`Self::admit`], also for those that get a lease on their adapter now.
    pub(super) fn admit_with_adapters(&mut self) {
        self.admit();
        if self.adapters.grant_leases(self.now, &mut self.sequences, &mut self.outputs) {
            self.admit();
        }
    }

    /// Frees a place for the most urgent sequence whose adapter is missing, if it outranks all users of another adapter.
    pub(super) fn preempt_for_adapter(&mut self) {
        let Some(Preemption { urgent, victims }) = self.adapters.preemption(&self.sequences) else { return };
        for victim in victims {
            self.give_way(victim, urgent);
        }
        // Before any admission, or the victims would be seated again with their old leases.
        self.adapters.grant_leases(self.now, &mut self.sequences, &mut self.outputs);
        self.admit();
    }

    /// Blocks kept free for the growth of those that decode here.
    pub(super) fn kept(&self) -> usize {
        let (headroom, context_max) = (self.config.headroom_blocks as usize, self.config.context_max as usize);
        self.seated().filter(|(_, s)| !s.sends()).map(|(_, s)| s.headroom(headroom, context_max)).sum()
    }

    /// Leading blocks that may be taken from the cache. The last token is always computed, where one computes: its logits are what is wanted.
    pub(super) fn hits_max(&self, sequence: &Sequence) -> usize {
        let last = usize::from(!sequence.receives() && !planted(Bug::NothingToCompute));
        let cacheable = sequence.extras.as_ref().map_or(usize::MAX, |extras| extras.cacheable_tokens());
        (sequence.tokens.len() - last).min(cacheable) / usize::from(self.config.block_tokens)
    }

    /// Leading tokens of a sequence that need not be computed; of one that waits, those that it would find cached now.
    pub(super) fn done_tokens(&self, sequence: &Sequence) -> usize {
        match sequence.phase {
            Phase::Waiting => self.pool.hit(&sequence.names[..self.hits_max(sequence)]) * usize::from(self.config.block_tokens),
            Phase::Loading => sequence.computed.max(sequence.expected),
            _ => sequence.computed,
        }
    }

    /// Headroom that a sequence gets at once: one that is received cannot be preempted before it has arrived. None that can never be.
    pub(super) fn growth(&self, sequence: &Sequence) -> usize {
        if !sequence.receives() {
            return 0;
        }
        let wanted = sequence.headroom(self.config.headroom_blocks as usize, self.config.context_max as usize);
        wanted.min(self.reach(sequence).saturating_sub(sequence.blocks()))
    }

    /// Gives a waiting sequence slots for all its known tokens, all in one step: half-seated sequences would wait for one another. Leading blocks
    /// that are cached are taken as they are. `false` when it must wait for a row, or for more room than is kept for others.
    /// One that comes `again` after its load had its room a moment ago, and loads nothing more unless it has computed a gap.
    pub(super) fn seat(&mut self, rank: Rank, again: bool) -> bool {
        if !again && !self.has_free_row() {
            self.lacks_row = true;
            return false;
        }
        self.find_branch(rank);
        self.resume_places(rank);
        let sequence = &self.sequences[&rank];
        let (blocks, hit) = (sequence.blocks() + self.growth(sequence), self.hit(sequence));
        let (cached, names) = (hit.blocks, &sequence.names[..self.hits_max(sequence)]);
        let loads = self.loads && (!again || sequence.gap.loads_again) && cached < names.len();
        let (windows, kept) = match again {
            true => (self.windows_min(sequence, &hit, blocks), (0, 0)),
            false => (self.windows_wanted(sequence, &hit, blocks), (self.kept(), self.kept_windows())),
        };
        let mut claim = Claim::of_hit(&mut self.pool, names, &hit);
        let need = blocks - cached + kept.0;
        let is_off_device = loads && self.loads_off_device && !sequence.receives() && sequence.host_load == HostLoad::Untried;
        let fits_device = is_off_device || self.fits_device(&claim.table, need);
        if !fits_device || !self.has_room_or_waits(need, windows + kept.1) {
            claim.release(&mut self.pool);
            return false;
        }
        claim.extend(&mut self.pool, blocks - cached, windows);
        let sequence = self.sequences.get_mut(&rank).expect("ranks in use name sequences");
        sequence.held.blocks = claim.windows;
        sequence.seat(claim.table, cached);
        if is_off_device {
            sequence.host_load = HostLoad::UnderWay;
        } else if sequence.host_load == HostLoad::UnderWay {
            sequence.host_load = HostLoad::Used;
        }
        if !sequence.receives() {
            self.misses.extend(loads.then_some(rank));
            self.set_phase(rank, if loads { Phase::Loading } else { Phase::Running });
            return true;
        }
        if planted(Bug::PublishUnverified) {
            (0..sequence.names.len()).for_each(|block| _ = sequence.offer(&mut self.pool, block));
        }
        let (attempt, names) = (sequence.attempt, sequence.all_names());
        let table = sequence.table[..names.len()].to_vec();
        self.outputs.push_back(SchedulerOutput::Reserved { attempt, table, names, have_blocks: cached as u32 });
        self.set_phase(rank, Phase::Receiving);
        true
    }

    /// Gives each running sequence the block that its newest token needs, the most urgent first, at the cost of the last. While that
    /// one is in a step, those that lack room sit out.
    pub(super) fn grow(&mut self) {
        let resting = self.by_priority(Phase::Running).into_iter().filter(|(_, s)| !s.in_flight && !s.is_background);
        let order: Vec<Rank> = resting.map(|(rank, _)| rank).collect();
        order.iter().for_each(|rank| self.slide(*rank));
        order.into_iter().for_each(|rank| self.grow_sequence(rank));
    }

    fn grow_sequence(&mut self, rank: Rank) {
        while self.sequences[&rank].lacks_a_block() {
            if let Some(slots) = self.pool.alloc(1) {
                self.sequence(rank).table.extend(slots);
            } else if self.gets_room_soon(1, 0) || !self.preempt_for_growth() {
                return;
            }
        }
        while self.lacks_a_window(&self.sequences[&rank]) && !self.grow_window(rank) && !self.sequences[&rank].sends() {
            if self.gets_room_soon(0, 1) || !self.preempt_for_growth() {
                return;
            }
        }
    }

    /// Sends a sequence back to the queue. Its full blocks stay cached until their room is needed.
    pub(super) fn preempt(&mut self, victim: Rank) {
        if self.sequences[&victim].is_background {
            self.background_gives_way();
            return;
        }
        self.release_table(victim);
        self.sequence(victim).unseat();
        self.sequence(victim).waits_since = self.now;
        self.set_phase(victim, Phase::Waiting);
        self.preemptions += 1;
        self.flex_preemptions += u64::from(self.sequences[&victim].is_flex());
    }
}
