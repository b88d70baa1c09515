//! Background prompts: nobody waits for them, and they only fill the cache ([`Assignment::is_background`]).
//!
//! They wait in a queue of their own, and one at a time becomes a sequence. That sequence takes no row, counts in no load, and samples
//! nothing. It computes only while all others decode. When another sequence needs its blocks it goes back to the queue, and what it has
//! computed stays cached. `steps` sizes its chunks, and `results` follows what becomes of its blocks.

mod results;
mod steps;
#[cfg(test)]
mod tests;

use alloc::collections::VecDeque;
use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, BlockHash, Time};
use millrace_types::message::{Assignment, AttemptFailed, FailKind};
use results::Results;
pub use results::{BackgroundEnd, BackgroundStats};

use super::priority::Priority;
use super::sequence::{Phase, Sequence};
use super::{Batch, Rank, SchedulerOutput, Sequences};
use crate::pool::Demand;

/// Background prompts on one node, and those of one tenant. A further one is skipped.
const JOBS_MAX: usize = 64;
const TENANT_JOBS_MAX: usize = 32;
/// The time until the next try, after a prompt has not fitted or has given way.
const RETRY_US: u64 = 200_000;

/// A session that runs, or has not been idle for long.
#[derive(Clone, Copy, Debug)]
pub(crate) struct RecentSession {
    pub number: u64,
    /// It is in the working set.
    pub is_expected: bool,
}

#[derive(Debug, Default)]
pub(super) struct Background {
    /// Only the first may be a sequence.
    jobs: VecDeque<Job>,
    retry: Time,
    /// What the sequence has added to the blocks in use.
    held_blocks: u32,
    /// By how much it may lengthen a step of decoding sequences.
    credit_us: f64,
    results: Results,
}

#[derive(Debug)]
struct Job {
    assignment: Assignment,
    owner: Owner,
    /// The blocks to compute: all that the prompt fills before its last token.
    hashes: Vec<BlockHash>,
    /// The first of them that was not cached when it arrived.
    first_new: usize,
    deadline: Time,
}

impl Job {
    const fn attempt(&self) -> AttemptId {
        self.assignment.ticket.attempt
    }

    /// Whether a prompt belongs to the same conversation. The first half of the blocks may be a system prompt that was evicted.
    fn is_continued_by(&self, hashes: &[BlockHash]) -> bool {
        let at = self.first_new.max(self.hashes.len() / 2);
        hashes.get(at) == Some(&self.hashes[at])
    }
}

/// Whether all sequences but the background one only decode, and none is suspected of a node's death.
pub(super) fn has_spare_compute(sequences: &Sequences) -> bool {
    let only_decodes = |s: &Sequence| s.phase == Phase::Running && s.pending() == 1 && !s.prefill.stats_due && !s.is_suspect();
    sequences.values().all(|s| s.is_background || !s.is_live() || only_decodes(s))
}

impl Batch {
    /// What background prompts have done since the start.
    #[must_use]
    pub const fn background_stats(&self) -> BackgroundStats {
        self.background.results.stats
    }

    /// Queues a background prompt. Its end, whatever the reason, is a [`SchedulerOutput::Failed`].
    pub(super) fn take_background(&mut self, assignment: Assignment) {
        let ticket = &assignment.ticket;
        let attempt = ticket.attempt;
        let owner = ticket.tenant_key.owner();
        let jobs = &self.background.jobs;
        let is_full = jobs.len() >= JOBS_MAX || jobs.iter().filter(|job| job.owner == owner).count() >= TENANT_JOBS_MAX;
        let is_valid = self.judge(ticket).is_ok() && ticket.decode.is_none() && assignment.options.images.fit(ticket.prompt_tokens);
        if is_full || !is_valid {
            return self.report_background(attempt, BackgroundEnd::Skipped);
        }
        let mut hashes = self.names_of(&assignment);
        hashes.truncate((ticket.tokens.len() - 1) / usize::from(self.config.block_tokens));
        if self.pool.hit(&hashes) == hashes.len() || !self.background.results.is_worthwhile(owner) {
            return self.report_background(attempt, BackgroundEnd::Skipped);
        }
        let first_new = self.pool.prefix(&hashes).min(hashes.len() - 1);
        let job = Job { deadline: self.now.after(ticket.budget_us), assignment, owner, hashes, first_new };
        // The question may have been faster, or another answer to the same history.
        let is_asked = self.sequences.values().any(|s| s.is_live() && !s.is_background && job.is_continued_by(&s.names));
        if is_asked || self.background.jobs.iter().any(|other| other.hashes.last() == job.hashes.last()) {
            return self.report_background(attempt, BackgroundEnd::TakenOver);
        }
        self.background.jobs.push_back(job);
    }

    /// Makes a sequence of the next background prompt, if the node has compute and cache to spare. `session_of` gives the recent
    /// session that a block marks. To be called before each [`Schedule`](super::SchedulerInput::Schedule).
    pub(crate) fn admit_background(&mut self, now: Time, session_of: impl Fn(&BlockHash) -> Option<RecentSession>) {
        if self.background.jobs.is_empty() {
            return;
        }
        self.now = now;
        self.end_background_where(BackgroundEnd::Expired, |job| job.deadline <= now);
        let is_due = now >= self.background.retry && self.background_rank().is_none();
        if !is_due || self.background.jobs.is_empty() || !has_spare_compute(&self.sequences) || !self.has_free_row() {
            return;
        }
        if !self.has_spare_cache(|hash| session_of(hash).is_some()) {
            self.leave_replaced_turn(|hash| session_of(hash).map(|session| session.number));
        }
        let has_room = self.has_spare_cache(|hash| session_of(hash).is_some_and(|session| session.is_expected));
        if !has_room || !self.seat_background() {
            self.background.jobs.rotate_left(1);
            self.background.retry = now.after(RETRY_US);
        }
    }

    /// Ends the background prompts of one tenant, or of all.
    pub(crate) fn stop_background(&mut self, owner: Option<Owner>) {
        self.end_background_where(BackgroundEnd::Cancelled, |job| owner.is_none_or(|owner| owner == job.owner));
    }

    /// Whether the newest step in flight has a background prompt.
    pub(crate) fn steps_in_background(&self) -> bool {
        let rank = self.background_rank();
        self.flight.back().is_some_and(|step| step.rows.iter().any(|row| Some(row.rank) == rank))
    }

    /// A new sequence computes the rest of its conversation's background prompt itself.
    pub(super) fn take_over_background(&mut self, hashes: &[BlockHash]) {
        self.end_background_where(BackgroundEnd::TakenOver, |job| job.is_continued_by(hashes));
    }

    /// An attempt is cancelled or has failed. The caller ends its sequence.
    pub(super) fn forget_background(&mut self, attempt: AttemptId) {
        if let Some(at) = self.background.jobs.iter().position(|job| job.attempt() == attempt) {
            self.background.jobs.remove(at);
            self.background.results.count_end(BackgroundEnd::Cancelled);
        }
    }

    /// Takes the background sequence's blocks back, now or after its step. Returns whether that has freed them.
    pub(super) fn background_gives_way(&mut self) -> bool {
        let Some(rank) = self.background_rank().filter(|rank| self.sequences[rank].is_live()) else { return false };
        self.background.retry = self.now.after(RETRY_US);
        let attempt = self.sequences[&rank].attempt;
        if self.sequences[&rank].phase == Phase::Loading {
            // The node stops a load only when it hears of its attempt's end.
            self.end_background_where(BackgroundEnd::Cancelled, |job| job.attempt() == attempt);
        } else {
            self.end(rank);
        }
        !self.sequences.contains_key(&rank)
    }

    /// Gives way unless every other sequence can grow and have its adapter.
    pub(super) fn check_background_room(&mut self) {
        if self.background_rank().is_none() {
            return;
        }
        let growing = self.seated().filter(|(_, s)| !s.is_background).count();
        let wants_adapter = self.sequences.values().any(Sequence::lacks_its_adapter);
        if wants_adapter || !self.pool.has_room(growing, growing) {
            self.background_gives_way();
        }
    }

    /// Counts a chunk that has been published, and ends a background prompt after its last. Returns whether it has ended.
    pub(super) fn background_computed(&mut self, rank: Rank, tokens: usize) -> bool {
        let sequence = &self.sequences[&rank];
        if !sequence.is_background {
            return false;
        }
        self.background.results.computed(self.now, sequence, tokens);
        if sequence.background_tokens_left() > 0 || sequence.phase != Phase::Running {
            return false;
        }
        let attempt = sequence.attempt;
        self.end_background_where(BackgroundEnd::Computed, |job| job.attempt() == attempt);
        true
    }

    /// A prompt has its first token, so its hit is known.
    pub(super) fn count_background_use(&mut self, rank: Rank) {
        self.background.results.count_use(&self.sequences[&rank]);
    }

    /// The blocks that count as in use only because of the background sequence.
    pub(super) fn background_blocks(&self) -> u32 {
        self.background_rank().map_or(0, |_| self.background.held_blocks)
    }

    /// It comes after all others, and may have outlived its job until its step ends.
    pub(super) fn background_rank(&self) -> Option<Rank> {
        self.sequences.last_key_value().filter(|(_, s)| s.is_background).map(|(rank, _)| *rank)
    }

    /// Whether the first job fits without evicting a history that has a block for which `is_expected` holds.
    fn has_spare_cache(&self, is_expected: impl Fn(&BlockHash) -> bool) -> bool {
        let job = &self.background.jobs[0];
        let hit = self.pool.hit(&job.hashes);
        let growing = self.seated().count();
        let blocks = job.hashes.len() + 1 - hit;
        let step_blocks = self.config.step_tokens_max.div_ceil(self.config.block_tokens.into()) as usize;
        let windows = self.pool.windows().map_or(0, |windows| blocks.min(windows.kept_blocks_max() + step_blocks));
        let last_hit = job.hashes[..hit].last().copied();
        self.pool
            .has_spare_room(Demand { blocks: blocks + self.kept() + growing, windows: windows + growing, last_hit }, is_expected)
    }

    /// Lets the first job have the blocks of the turn that it replaces, which its question will not hit.
    fn leave_replaced_turn(&mut self, session_of: impl Fn(&BlockHash) -> Option<u64>) {
        let Some(turn) = self.background.jobs[0].assignment.session.take() else { return };
        let Some((last, _)) = turn.marks.first() else { return };
        let own = session_of(last);
        self.pool.leave(last, turn.shared_blocks, |hash| session_of(hash).is_some_and(|session| Some(session) != own));
    }

    /// Seats the first job. It loads no adapter, and is not streamed through the device.
    fn seat_background(&mut self) -> bool {
        let job = &self.background.jobs[0];
        let adapter = job.assignment.options.adapter.as_ref();
        let is_too_long = self.kv_offload().is_some_and(|offload| job.hashes.len() >= offload.blocks as usize);
        if is_too_long || adapter.is_some_and(|adapter| !self.adapters.is_loaded(adapter.digest)) {
            return false;
        }
        let mut sequence = Sequence::new(self.now, job.assignment.clone(), &self.config, false);
        sequence.background_first_new = job.first_new;
        sequence.held.places = self.find_places(&sequence, None);
        // The job expires first, which is no failure.
        sequence.deadline = Time(u64::MAX);
        sequence.priority = Priority { granted: i32::MAX, own: i32::MAX };
        sequence.lease.grant();
        let rank = (Time(u64::MAX), u64::MAX);
        self.ranks.insert(sequence.attempt, rank);
        self.sequences.insert(rank, sequence);
        let in_use = self.pool_stats().in_use;
        let awaited_writes = self.awaits_writes;
        if !self.seat(rank, false) {
            self.awaits_writes = awaited_writes;
            self.free(rank);
            return false;
        }
        self.background.held_blocks = self.pool_stats().in_use.saturating_sub(in_use);
        true
    }

    fn end_background_where(&mut self, end: BackgroundEnd, ends: impl Fn(&Job) -> bool) {
        while let Some(at) = self.background.jobs.iter().position(&ends) {
            let job = self.background.jobs.remove(at).expect("it was just found");
            if let Some(&rank) = self.ranks.get(&job.attempt()) {
                self.end(rank);
                self.give_turn_to_another_tenant(job.owner);
            }
            self.report_background(job.attempt(), end);
        }
    }

    fn give_turn_to_another_tenant(&mut self, served: Owner) {
        let jobs = &mut self.background.jobs;
        if let Some(job) = jobs.iter().position(|job| job.owner != served).and_then(|at| jobs.remove(at)) {
            jobs.push_front(job);
        }
    }

    /// [`FailKind::Stopping`] is the end that nodes neither log nor count as a failure.
    fn report_background(&mut self, attempt: AttemptId, end: BackgroundEnd) {
        self.background.results.count_end(end);
        let ended = AttemptFailed { attempt, kind: FailKind::Stopping, detail: end.as_str().into() };
        self.outputs.push_back(SchedulerOutput::Failed(ended));
    }
}

impl Sequence {
    /// What a background sequence has yet to compute of its full blocks. It never computes its last token.
    fn background_tokens_left(&self) -> usize {
        ((self.tokens.len() - 1) / self.block_tokens * self.block_tokens).saturating_sub(self.computed)
    }
}
