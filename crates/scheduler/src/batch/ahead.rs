//! Async scheduling: plans the next decode step while this one computes, before its tokens are known.
//!
//! The step ahead continues the sequences of the step in flight and no others, and only when the scheduler would do nothing else
//! between the two. So admission, preemption and drafts all happen with no step in flight, as without it. A sequence that
//! stops, fails or is cancelled meanwhile keeps its blocks until its row ahead has ended, and that row's token is dropped.

use alloc::vec::Vec;

use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::Time;

use super::options::row_options;
use super::pipeline::StepInFlight;
use super::sequence::{Phase, Sequence};
use super::{Batch, Flight, Rank};

/// What a batch keeps for async scheduling.
#[derive(Debug, Default)]
pub(super) struct Ahead {
    pub is_enabled: bool,
    /// The step in flight has had its one chance of a step ahead.
    pub is_decided: bool,
}

impl Batch {
    /// Lets a decode step be planned while the one before it is in flight ([`StepRow::follows`]). A pipeline has its own overlap, so
    /// call this after [`Self::enable_pipeline`].
    pub const fn enable_async_scheduling(&mut self) {
        self.ahead.is_enabled = self.depth == 1;
    }

    /// Whether the next step would be one ahead.
    pub(super) fn may_schedule_ahead(&self) -> bool {
        self.ahead.is_enabled && self.flight.len() == 1 && !self.ahead.is_decided && !self.late_masks.blocks_a_step_ahead()
    }

    pub(super) fn schedule_ahead(&mut self, now: Time) -> Option<StepInput> {
        self.ahead.is_decided = true;
        let before = self.continued_rows()?;
        let flight: Vec<Flight> = before.iter().map(|(_, row)| row.clone()).collect();
        if flight.is_empty() || self.needs_an_idle_engine(&flight) || self.would_draft(&flight) {
            return None;
        }
        let decoding: Vec<_> = flight.iter().map(|row| (row.rank, 1)).collect();
        if self.background_wants_step(&decoding) {
            return None;
        }
        self.share_device();
        if !flight.iter().all(|row| self.make_room_ahead(row.rank)) {
            return None;
        }
        let rows = before.iter().map(|(index, row)| self.sequence(row.rank).row_ahead(*index, row)).collect();
        for row in flight.iter().filter(|row| self.sequences[&row.rank].grammar().is_some()) {
            self.late_masks.add(row.rank);
        }
        let cost = self.flight[0].cost.map(|_| super::speculate::step_cost(&flight));
        self.start_step(StepInFlight { began: now, rows: flight, cost });
        Some(StepInput::new(rows))
    }

    /// The rows in flight whose sequences go on unless they sample a stop token, by index. `None` unless all are plain decode rows.
    fn continued_rows(&self) -> Option<Vec<(u32, Flight)>> {
        let rows = &self.flight[0].rows;
        let is_plain = |row: &Flight| row.tokens == 1 && row.sample && row.draft.is_empty() && row.wanted_draft == 0;
        let goes_on = |(_, row): &(u32, &Flight)| {
            let sequence = &self.sequences[&row.rank];
            let has_room = sequence.tokens.len() < self.config.context_max as usize;
            sequence.phase == Phase::Running && has_room && sequence.answered() + 1 < sequence.sampling.max_new
        };
        let may_run_ahead =
            |sequence: &Sequence| self.options_allow_ahead(sequence) && sequence.may_run_ahead() && !self.is_streamed(sequence);
        let allowed = rows.iter().all(|row| is_plain(row) && may_run_ahead(&self.sequences[&row.rank]));
        allowed.then(|| (0..).zip(rows).filter(goes_on).map(|(index, row)| (index, row.clone())).collect())
    }

    /// Whether a sequence's options let its next step begin before the host has seen its token.
    fn options_allow_ahead(&self, sequence: &Sequence) -> bool {
        let Some(extras) = &sequence.extras else { return true };
        let logits = &extras.options.logits;
        if extras.options.needs_engine() {
            return false;
        }
        !logits.needs_each_token_beside_grammar() && (logits.grammar.is_none() || self.late_masks.expects_mask(sequence))
    }

    /// Whether another sequence could join the next step, or could preempt one of `flight`, which it cannot while that is in a step.
    fn needs_an_idle_engine(&self, flight: &[Flight]) -> bool {
        let outranks = |head: Rank| flight.iter().any(|row| self.sequences[&head].outranks(&self.sequences[&row.rank]));
        self.trials.current().is_some()
            || self.in_phase(Phase::Running).any(|(_, s)| !s.in_flight && !s.is_background)
            || self.head().is_some_and(outranks)
    }

    /// Gives a sequence the block and the window of the token that is being sampled, if that preempts nobody.
    fn make_room_ahead(&mut self, rank: Rank) -> bool {
        self.slide(rank);
        let sequence = &self.sequences[&rank];
        if sequence.table.len() * sequence.block_tokens <= sequence.tokens.len() {
            let Some(slots) = self.take_device_blocks(1).then(|| self.pool.alloc(1)).flatten() else { return false };
            self.sequence(rank).table.extend(slots);
        }
        self.is_on_device(rank) && self.fit_windows(rank, 2) == 2
    }
}

impl Sequence {
    /// Whether it decodes here, and nothing on the host has to see its token before the next is sampled.
    fn may_run_ahead(&self) -> bool {
        !self.sends() && !self.is_paused && !self.prefill.stats_due && self.images().is_none() && !self.is_suspect()
    }

    fn row_ahead(&mut self, follows: u32, flight: &Flight) -> StepRow {
        let start = self.tokens.len();
        let table = self.table[..=start / self.block_tokens].iter().map(|at| at.slot).collect();
        let mut row = StepRow::new(self.attempt, alloc::vec![0], start as u32, table);
        row.sample = Some(self.sampling.clone());
        row.defers_state = true;
        row.follows = Some(follows);
        row.options = row_options(self, flight);
        if let Some(options) = &mut row.options {
            options.is_ahead = true;
            options.awaits_mask = self.grammar().is_some();
            options.masks.clear();
        }
        row
    }
}
