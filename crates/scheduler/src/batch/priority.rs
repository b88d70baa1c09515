//! The order of sequences when some have a priority, and who may preempt whom. Without priorities it is first come, first served.
//!
//! A granted priority counts across tenants. Any other only moves a tenant's less urgent sequences behind its more urgent ones, so
//! no sequence of another tenant loses a place. Two rules bound what a sequence loses: the [overdue](Sequence::is_overdue) get every
//! other admission, and priority preempts a sequence at most [`PREEMPTIONS_MAX`] times. Neither applies to the flex tier.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;

use millrace_types::ids::Time;
use millrace_types::limits::OVERDUE_US;
use millrace_types::limits::ROOM_WAIT_MAX_US;
use millrace_types::planted::{Bug, planted};

use super::sequence::{Phase, Sequence};
use super::{Batch, Rank};

/// Times that a sequence gives way to a more urgent one. Each may cost a recomputation.
const PREEMPTIONS_MAX: u8 = 2;

/// Lower is more urgent.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Priority {
    /// Counts against all tenants.
    pub granted: i32,
    /// Counts within the tenant.
    pub own: i32,
}

impl Sequence {
    /// Whether the sequence is of the flex tier, which gateways send as a positive granted priority.
    pub(super) const fn is_flex(&self) -> bool {
        self.priority.granted > 0
    }

    /// One that waits to be received gives up after a second, and comes back as a new sequence.
    pub(super) fn is_overdue(&self, now: Time) -> bool {
        !self.is_flex() && now.since(self.waits_since) >= if self.receives() { ROOM_WAIT_MAX_US / 2 } else { OVERDUE_US }
    }

    pub(super) fn outranks(&self, other: &Self) -> bool {
        if self.owner != other.owner {
            return self.priority.granted < other.priority.granted;
        }
        // Being light gives a request no rank within its own tenant.
        (self.granted_priority, self.priority.own) < (other.granted_priority, other.priority.own)
    }

    pub(super) const fn is_protected(&self) -> bool {
        self.gave_way >= PREEMPTIONS_MAX && !self.is_flex()
    }
}

/// Puts the most urgent first. `order` must be sorted by rank.
pub(super) fn sort_by_priority(mut order: Vec<(Rank, &Sequence)>) -> Vec<(Rank, &Sequence)> {
    if order.windows(2).all(|pair| pair[0].1.priority == pair[1].1.priority) {
        return order;
    }
    order.sort_by_key(|(_, sequence)| sequence.priority);
    // A sequence stands at its own rank, or behind the last of its tenant's that are more urgent.
    let mut places = BTreeMap::new();
    let mut placed = Vec::with_capacity(order.len());
    for (rank, sequence) in order {
        let place = places.entry((sequence.owner, sequence.priority.granted)).or_insert(rank);
        *place = (*place).max(rank);
        placed.push((*place, rank, sequence));
    }
    placed.sort_by_key(|(place, _, sequence)| (sequence.priority.granted, *place));
    placed.into_iter().map(|(_, rank, sequence)| (rank, sequence)).collect()
}

impl Batch {
    /// Those in one phase, the most urgent first. O(sequences) while their priorities are equal.
    pub(super) fn by_priority(&self, phase: Phase) -> Vec<(Rank, &Sequence)> {
        sort_by_priority(self.in_phase(phase).collect())
    }

    /// The running sequences, so that the last is the first to be preempted. Among tenants, that is one of the tenant which now
    /// holds the most blocks for its weight.
    fn by_standing(&self) -> Vec<(Rank, &Sequence)> {
        let mut order = self.by_priority(Phase::Running);
        let mut held_blocks = BTreeMap::new();
        for (_, sequence) in &order {
            *held_blocks.entry((sequence.owner, sequence.is_flex())).or_insert(0) += sequence.table.len() as u64;
        }

        let share = |s: &Sequence| (held_blocks[&(s.owner, s.is_flex())] << 10) / self.weights.of(s.owner);
        order.sort_by_cached_key(|(_, sequence)| (sequence.priority.granted, share(sequence)));
        order
    }

    /// A light sequence that has begun to decode is like any other, so a burst of them cannot keep a rank that it no longer has.
    pub(super) fn end_light_starts(&mut self) {
        for sequence in self.sequences.values_mut().filter(|s| s.is_light && s.phase == Phase::Running && s.pending() <= 1) {
            sequence.is_light = false;
            sequence.priority.granted = sequence.granted_priority;
        }
    }

    /// Whose turn it is to be admitted, of those that wait for no twin, adapter or job of their tenant.
    pub(super) fn head(&self) -> Option<Rank> {
        self.in_phase(Phase::Waiting).next()?;
        let admitted: Vec<&Sequence> = self.seated().chain(self.in_phase(Phase::Held)).map(|(_, sequence)| sequence).collect();
        let crowded = self.crowded_tenants();
        let is_held = |waits: &Sequence| waits.awaits_adapter() || crowded.contains(&waits.owner) && self.may_park(waits);
        let is_ready = |(_, waits): &(Rank, &Sequence)| !is_held(waits) && !self.waits_for_twin(waits, &admitted);
        let overdue = self.in_phase(Phase::Waiting).filter(|(_, s)| self.overtook && s.is_overdue(self.now)).find(is_ready);
        overdue.or_else(|| self.by_priority(Phase::Waiting).into_iter().find(is_ready)).map(|(rank, _)| rank)
    }

    /// The head of the queue has been admitted. If that was for being overdue, those that it passed must not preempt it in turn.
    pub(super) fn admitted(&mut self, rank: Rank) {
        let sequence = &self.sequences[&rank];
        if sequence.is_light {
            // It owes the overdue no turn: gateways call a tenant light only while the others get their share.
            return;
        }
        let passed_urgent = self.in_phase(Phase::Waiting).any(|(_, other)| other.outranks(sequence));
        if self.overtook && passed_urgent && sequence.is_overdue(self.now) {
            self.overtook = false;
            self.sequence(rank).gave_way = PREEMPTIONS_MAX;
        } else {
            let overtook = self.in_phase(Phase::Waiting).any(|(other_rank, other)| other_rank < rank && sequence.outranks(other));
            self.overtook = overtook;
        }
    }

    /// Preempts less urgent sequences for a head of the queue that does not fit. One that is in a step goes when that has ended.
    pub(super) fn preempt_for_head(&mut self) {
        while !self.awaits_writes
            && let Some((head, victim)) = self.blocked.and_then(|head| Some((head, self.victim_for(head)?)))
        {
            self.give_way(victim, head);
            self.admit();
        }
    }

    pub(super) fn give_way(&mut self, victim: Rank, urgent: Rank) {
        // A flood must not become protected by the light requests that pass it. Their share bounds how often they come.
        let counts = !self.sequences[&urgent].is_light && !self.sequences[&victim].is_flex();
        self.sequence(victim).gave_way += u8::from(counts);
        self.preempt(victim);
    }

    fn victim_for(&self, head: Rank) -> Option<Rank> {
        let head = self.sequences.get(&head).filter(|_| self.head() == Some(head))?;
        let mut victims = self.by_standing();
        victims.retain(|(_, s)| !s.sends() && !s.is_protected() && head.outranks(s));
        let (victim, sequence) = victims.last()?;
        (!sequence.in_flight && self.fits_without(head, victims.iter().map(|(rank, _)| *rank).collect())).then_some(*victim)
    }

    /// Whether the blocks of `head` fit beside all that is not a victim's. It counts no windows, so it can be too hopeful.
    fn fits_without(&self, head: &Sequence, victims: BTreeSet<Rank>) -> bool {
        let (headroom, context_max) = (self.config.headroom_blocks as usize, self.config.context_max as usize);
        let hit = self.hit(head).blocks;
        let others = self.sequences.iter().filter(|(rank, _)| !victims.contains(rank)).map(|(_, s)| &s.table);
        let tables = others.chain(self.holds.values().map(|hold| &hold.table));
        let mut held: BTreeSet<_> = tables.flatten().map(|at| at.slot).collect();
        held.extend(head.names[..hit].iter().filter_map(|name| self.pool.resident(name)).map(|block| block.at.slot));
        let growing = self.seated().filter(|(rank, s)| !s.sends() && !victims.contains(rank));
        let kept: usize = growing.map(|(_, s)| s.headroom(headroom, context_max)).sum();
        held.len() + kept + head.blocks() + self.growth(head) - hit <= self.pool.reach(&head.names[..hit])
    }

    /// Preempts the least urgent sequence, because one lacks room to grow. `false` if that has to wait for the end of a step.
    pub(super) fn preempt_for_growth(&mut self) -> bool {
        let mut order = self.by_standing();
        order.retain(|(_, s)| !s.sends() || planted(Bug::PreemptSent));
        let last = *order.last().expect("only a sequence that decodes here grows, and it may go itself");
        // A protected sequence is no longer passed by the younger ones that outrank it.
        let passes = |(rank, other): &&(Rank, &Sequence)| last.1.is_protected() && *rank > last.0 && other.outranks(last.1);
        let (victim, sequence) = order.iter().rfind(passes).copied().unwrap_or(last);
        if sequence.in_flight {
            return false;
        }
        let gives_way = order.iter().any(|(rank, other)| *rank > victim && other.outranks(sequence) && !other.is_light);
        self.sequence(victim).gave_way = sequence.gave_way.saturating_add(gives_way.into());
        self.preempt(victim);
        true
    }

    /// The oldest of these prompts that is overdue and that priority has put behind a younger one.
    pub(super) fn overtaken_prompt(&self, by_priority: &[(Rank, usize)]) -> Option<Rank> {
        let first = by_priority.first()?.0;
        by_priority.iter().map(|(rank, _)| *rank).filter(|rank| *rank < first && self.sequences[rank].is_overdue(self.now)).min()
    }
}
