//! Live migration at the node that sequences leave: whose turn it is, the rounds of each pre-copy, and the pause.
//!
//! A sequence decodes until its copy has caught up. What follows the pause is an ordinary attempt with a KV transfer, which finds nearly
//! all blocks at its receiver. See `docs/design/migration.md`. Idea: Llumnix (OSDI '24).

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::cmp::Reverse;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::{Frame, Migration, Source};

use super::Node;

/// A draining node hears of its sequences one by one, so each waits this long for costlier ones.
const GATHER_US: u64 = 30_000;
/// A copy starts when costlier ones have less than this left to send, and at most so many run.
const BYTES_AHEAD_MAX: u64 = 64 << 20;
const COPIES_MAX: usize = 16;
/// A copy fails when its gateway or its target has neither answered nor fetched for this long.
const SILENCE_US: u64 = 5_000_000;
/// A paused sequence decodes again if its gateway has not moved it by then.
const PAUSE_MAX_US: u64 = 1_000_000;

#[derive(Clone, Debug, PartialEq, Eq)]
enum Stage {
    /// It waits for its turn, at least until its timer.
    Queued,
    /// The gateway is choosing a target.
    Next,
    Dialing(Source),
    /// A round runs, at whose start the target lacked `lacked` blocks.
    Copying {
        lacked: usize,
    },
    /// It is in its last step.
    Pausing,
    Paused,
}

#[derive(Debug)]
struct Move {
    stage: Stage,
    /// `None` once a queued one may start.
    timer: Option<Time>,
    /// To the target.
    link: Option<LinkNo>,
    /// Leading blocks that the target holds.
    copied: usize,
}

/// The sequences that are to leave.
#[derive(Debug, Default)]
pub(super) struct Migrating(BTreeMap<AttemptId, Move>);

impl Migrating {
    pub(super) fn len(&self) -> usize {
        self.0.len()
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        self.0.values().filter_map(|own| own.timer).min()
    }
}

impl Node {
    /// A step from the sequence's gateway.
    pub(super) fn on_migration(&mut self, attempt: AttemptId, step: Migration) {
        let stage = self.migrating.0.get(&attempt).map(|own| &own.stage);
        match (step, stage) {
            // The gateway asks again with each report of a slow step, and a report shows no move that is still under way.
            (Migration::Relieve, None) if self.migrating.len() > 0 => self.tell_migration(attempt, Migration::Declined),
            (Migration::Drain | Migration::Relieve, None) if self.batch.decoded_tokens(attempt).is_none() => {
                self.tell_migration(attempt, Migration::Declined);
            }
            (step @ (Migration::Drain | Migration::Relieve), None) => {
                let timer = (step == Migration::Drain).then(|| self.now.after(GATHER_US));
                self.migrating.0.insert(attempt, Move { stage: Stage::Queued, timer, link: None, copied: 0 });
            }
            (Migration::CopyTo(target), Some(Stage::Queued | Stage::Next)) => self.enter(attempt, Stage::Dialing(target)),
            (Migration::CopyTo(_), None) => self.tell_migration(attempt, Migration::Declined),
            (Migration::Withdraw, _) => self.end_move(attempt),
            _ => {}
        }
    }

    /// The target has ended a round, and holds so many leading blocks; `None` if it has no room.
    pub(super) fn on_precopied(&mut self, link: LinkNo, attempt: AttemptId, blocks: Option<u32>) {
        let Some(own) = self.migrating.0.get_mut(&attempt).filter(|own| own.link == Some(link)) else { return };
        let Stage::Copying { lacked } = own.stage else { return };
        match blocks.map(|blocks| blocks as usize) {
            Some(blocks) if blocks > own.copied || lacked == 0 => {
                own.copied = blocks;
                self.next_copy_round(attempt, lacked);
            }
            Some(_) => self.fail_move(attempt),
            None => {
                self.end_move(attempt);
                self.tell_migration(attempt, Migration::Declined);
            }
        }
    }

    /// Comes before the next step is planned, so that a sequence pauses without another.
    pub(super) fn turn_migrations(&mut self) {
        for attempt in self.migrating.0.keys().copied().collect::<Vec<_>>() {
            self.turn_move(attempt);
        }
        self.start_copies();
    }

    fn turn_move(&mut self, attempt: AttemptId) {
        let (now, is_serving) = (self.now, self.serving.len() > 0);
        let Some(own) = self.migrating.0.get_mut(&attempt) else { return };
        if self.batch.decoded_tokens(attempt).is_none() {
            // After a pause the target keeps its copy for the KV transfer that follows.
            own.link.take_if(|_| own.stage == Stage::Paused);
            return self.end_move(attempt);
        }
        let is_due = own.timer.is_some_and(|timer| timer <= now);
        let is_cut = own.link.is_some_and(|link| !self.peers.by_link.contains_key(&link));
        match own.stage.clone() {
            Stage::Queued => own.timer = own.timer.filter(|_| !is_due),
            Stage::Copying { .. } if is_serving && !is_cut => own.timer = Some(now.after(SILENCE_US)),
            _ if is_due || is_cut => self.fail_move(attempt),
            Stage::Dialing(target) => self.reach_target(attempt, &target),
            Stage::Pausing if !self.batch.is_in_step(attempt) => {
                self.enter(attempt, Stage::Paused);
                self.tell_migration(attempt, Migration::Paused);
            }
            _ => {}
        }
    }

    /// The longest sequences go first: should the node end before it is empty, they would cost most to recompute. O(moves log moves).
    fn start_copies(&mut self) {
        let tokens = |attempt: AttemptId| self.batch.decoded_tokens(attempt).unwrap_or(0);
        let mut order: Vec<_> = self.migrating.0.iter().map(|(attempt, own)| (Reverse(tokens(*attempt)), *attempt, own)).collect();
        order.sort_unstable_by_key(|(tokens, attempt, _)| (*tokens, *attempt));
        let mut copies = order.iter().filter(|(.., own)| own.stage != Stage::Queued).count();
        let (mut bytes_ahead, mut next) = (0, Vec::new());
        for (Reverse(tokens), attempt, own) in order {
            if own.stage == Stage::Queued {
                if own.timer.is_some() || copies >= COPIES_MAX || bytes_ahead >= BYTES_AHEAD_MAX {
                    break;
                }
                copies += 1;
                next.push(attempt);
            }
            let blocks = (tokens / usize::from(self.geometry.layout.block_tokens)).saturating_sub(own.copied);
            bytes_ahead += blocks as u64 * self.geometry.layout.block_bytes() as u64;
        }
        for attempt in next {
            self.enter(attempt, Stage::Next);
            self.tell_migration(attempt, Migration::Next);
        }
    }

    fn reach_target(&mut self, attempt: AttemptId, target: &Source) {
        match self.link_to(target) {
            Some(None) => {}
            // The gateway has chosen one incarnation of the target, and no other may take its place.
            Some(Some(link)) if self.peers.by_link.get(&link).is_some_and(|(_, epoch)| *epoch == target.peer.epoch) => {
                self.migrating.0.entry(attempt).and_modify(|own| own.link = Some(link));
                self.next_copy_round(attempt, usize::MAX);
                self.turn_move(attempt);
            }
            _ => self.fail_move(attempt),
        }
    }

    /// Offers the blocks that have filled meanwhile. Pauses instead if there are none, or if the copy gains no more on the sequence.
    fn next_copy_round(&mut self, attempt: AttemptId, lacked_before: usize) {
        let Some(&Move { link: Some(link), copied, .. }) = self.migrating.0.get(&attempt) else { return };
        let Some(precopy) = self.batch.precopy(attempt) else { return };
        let lacked = precopy.names.len().saturating_sub(copied);
        // The first round also reserves a row, so it is sent without a full block too.
        if (lacked == 0 && lacked_before != usize::MAX) || lacked >= lacked_before {
            self.batch.set_paused(attempt, true);
            return self.enter(attempt, Stage::Pausing);
        }
        self.enter(attempt, Stage::Copying { lacked });
        self.send(link, Frame::Precopy(precopy));
    }

    fn enter(&mut self, attempt: AttemptId, stage: Stage) {
        let timer = Some(self.now.after(if stage == Stage::Paused { PAUSE_MAX_US } else { SILENCE_US }));
        self.migrating.0.entry(attempt).and_modify(|own| (own.stage, own.timer) = (stage, timer));
    }

    fn fail_move(&mut self, attempt: AttemptId) {
        self.end_move(attempt);
        self.tell_migration(attempt, Migration::Failed);
    }

    /// The sequence decodes here, if it still exists.
    fn end_move(&mut self, attempt: AttemptId) {
        let Some(own) = self.migrating.0.remove(&attempt) else { return };
        self.batch.set_paused(attempt, false);
        if let Some(link) = own.link.filter(|link| self.peers.by_link.contains_key(link)) {
            self.send(link, Frame::PrecopyEnd(attempt));
        }
    }

    fn tell_migration(&mut self, attempt: AttemptId, step: Migration) {
        self.tell_gateway(attempt, Frame::Migration(attempt, step));
    }
}
