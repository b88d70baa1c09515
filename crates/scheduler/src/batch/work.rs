//! The scheduler's work, as gateways are told of it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::cmp::Reverse;

use millrace_types::identity::Owner;
use millrace_types::ids::Time;
use millrace_types::message::{Passed, Reservation, StepCurve, TenantWork, Work};

use super::Batch;
use super::sequence::{Phase, Sequence};

impl Batch {
    /// The sequences and prompts of a [`Work`], and the blocks that they wait for. O(sequences, and the blocks of those that wait).
    pub(crate) fn work(&self, now: Time, curve: &StepCurve) -> (Work, Vec<TenantWork>) {
        let mut work = Work::default();
        let mut parts = BTreeMap::new();
        let mut prompts = BTreeSet::new();
        let mut awaited = BTreeSet::new();

        for sequence in self.reported() {
            let (owner, granted_priority, priority) = sequence.part();
            let new_part = TenantWork { owner, granted_priority, priority, ..TenantWork::default() };
            let part = parts.entry(sequence.part()).or_insert(new_part);

            // Samples of one prompt share its compute and its blocks.
            let is_waiting = sequence.phase == Phase::Waiting;
            let is_repeated = self.prompt_hash(sequence).is_some_and(|hash| !prompts.insert(hash));
            let hit_tokens = self.hits_max(sequence) * sequence.block_tokens;
            let done_tokens = if is_repeated && is_waiting { hit_tokens } else { self.done_tokens(sequence) };

            if is_waiting {
                work.used_blocks =
                    work.used_blocks.saturating_add((sequence.blocks() - done_tokens / sequence.block_tokens) as u32);
                // Its cached blocks count as free in the pool, but it goes before any new request.
                let hits = sequence.names[..self.hits_max(sequence)].iter().map_while(|name| self.pool.resident(name));
                awaited.extend(hits.map(|block| block.at.slot).filter(|slot| self.pool.refs(*slot) == 0));
            }

            // A prompt whose KV is being sent is never preempted, and takes no row for long.
            if !sequence.sends() {
                part.sequences += 1;
                part.context_tokens += sequence.tokens.len() as u64;
                part.blocks += sequence.blocks() as u32;
                work.sequences += 1;
                work.context_tokens += sequence.tokens.len() as u64;
                if !sequence.is_turn && !sequence.is_flex() {
                    work.one_shot_blocks += sequence.blocks() as u32;
                }
                if sequence.slo.tpot_us > 0 && (work.tpot_slo_us == 0 || sequence.slo.tpot_us < work.tpot_slo_us) {
                    work.tpot_slo_us = sequence.slo.tpot_us;
                }
            }

            if !sequence.receives() && sequence.tokens.len() > done_tokens + 1 {
                let prompt_us = sequence.prompt_us(curve, done_tokens) as u64;
                let is_late = sequence.answered() == 0 && sequence.slo.first_due.is_some_and(|due| now.after(prompt_us) > due);
                if is_late || sequence.is_flex() {
                    work.late_prompts += 1;
                    work.late_backlog_us = work.late_backlog_us.saturating_add(prompt_us);
                } else {
                    part.prompts += 1;
                    part.backlog_us = part.backlog_us.saturating_add(prompt_us);
                    work.prompts += 1;
                    work.backlog_us = work.backlog_us.saturating_add(prompt_us);
                    if sequence.slo.first_due.is_some() {
                        work.dated_backlog_us = work.dated_backlog_us.saturating_add(prompt_us);
                    }
                }
            }
        }
        work.used_blocks = work.used_blocks.saturating_add(awaited.len() as u32);

        let mut parts = Vec::from_iter(parts.into_values());
        parts.sort_by_key(|part| Reverse((part.granted_priority, part.blocks, part.backlog_us)));
        parts.truncate(TenantWork::LISTED_MAX);
        (work, parts)
    }

    /// What has passed a reservation, whose request reached its gateway at that time.
    pub(crate) fn passed(&self, reservation: &Reservation, requested: Time) -> Passed {
        let (mut used_blocks, mut passed_blocks, mut small_blocks) = (0, 0, 0);
        for sequence in self.reported().filter(|s| !s.is_flex()) {
            used_blocks += sequence.blocks();
            if sequence.slo.requested > requested {
                passed_blocks += sequence.blocks();
                if reservation.is_small(sequence.prompt_tokens.div_ceil(sequence.block_tokens)) {
                    small_blocks += sequence.blocks();
                }
            }
        }

        let [all_permille, small_permille] =
            [passed_blocks, small_blocks].map(|blocks| (1000 * blocks).div_ceil(used_blocks.max(1)) as u32);
        Passed { all_permille, small_permille }
    }

    fn reported(&self) -> impl Iterator<Item = &Sequence> {
        self.sequences.values().filter(|s| s.is_live() && !s.awaits_adapter() && !s.is_background)
    }
}

impl Sequence {
    /// The owner, the granted priority and the own priority of its [`TenantWork`].
    fn part(&self) -> (Owner, i32, i32) {
        if self.is_flex() {
            (Owner::default(), TenantWork::FLEX_PRIORITY, 0)
        } else if self.is_protected() {
            (self.owner, i32::MIN, i32::MIN)
        } else {
            (self.owner, self.granted_priority, self.priority.own)
        }
    }
}
