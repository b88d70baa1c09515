//! Adds draft tokens to the rows of a step that decode, and keeps those that the engine confirms.

use alloc::vec::Vec;

use millrace_types::engine::{DraftRequest, RowOutput, StepRow};
use millrace_types::ids::{Time, TokenId};
use millrace_types::speculate::{DRAFT_CONTEXT_MAX, DRAFT_MODEL_SEQUENCES_MAX, DraftOutcome, Speculation, SpeculationStats};

use super::sequence::{Phase, Sequence};
use super::{Batch, Flight, Rank};
use crate::speculate::{Budget, HeadRates, StepCost};

/// The draft tokens of a step whose prompts may already have all its tokens. An engine has memory for so many more.
const BESIDE_PROMPT_ROWS_MAX: usize = 64;

/// What a batch keeps for speculation.
#[derive(Debug, Default)]
pub(super) struct Speculator {
    limits: Speculation,
    budget: Budget,
    head: HeadRates,
    stats: SpeculationStats,
}

impl Batch {
    /// Lets later steps carry drafts.
    pub fn enable_speculation(&mut self, mut limits: Speculation) {
        // A length that was fixed for a head that the checkpoint lacks would only make lookup slower.
        if limits.policy.prefers_model && !limits.head && !limits.draft_model {
            limits.policy = millrace_types::speculate::DraftPolicy::default();
        }
        self.speculator.limits = limits;
    }

    /// What has been drafted and accepted.
    #[must_use]
    pub fn speculation_stats(&self) -> SpeculationStats {
        self.speculator.stats
    }

    /// Returns the rows of a step, each followed by the rows of its sequence's draft, and what to time if it could have had drafts.
    pub(super) fn add_drafts(&mut self, flight: &mut [Flight], rows: Vec<StepRow>) -> (Vec<StepRow>, Option<StepCost>) {
        let limits = self.speculator.limits;
        let spare_rows = self.spare_rows(rows.len());
        if spare_rows == 0 {
            return (rows, None);
        }
        let decodes = |row: &Flight| row.tokens == 1 && row.sample && self.sequences[&row.rank].may_draft();
        let only_decodes = flight.iter().all(decodes);
        let spare_rows = if only_decodes { spare_rows } else { spare_rows.min(BESIDE_PROMPT_ROWS_MAX) };
        let mut decoding: Vec<&mut Flight> = flight.iter_mut().filter(|row| decodes(row)).collect();
        self.choose_drafts(&mut decoding, spare_rows);
        if limits.head {
            // A head needs no catching up, so a prompt's first decode step can have a draft.
            self.ask_head(flight.iter_mut().filter(|row| row.sample).collect(), spare_rows);
        } else if limits.draft_model && only_decodes && decoding.len() <= DRAFT_MODEL_SEQUENCES_MAX {
            let counts = self.model_draft_lengths(&decoding, spare_rows);
            decoding.into_iter().zip(counts).for_each(|(row, count)| row.wanted_draft = count);
        }
        let cost = only_decodes.then(|| step_cost(flight));
        (flight.iter().zip(rows).flat_map(|(flight, row)| self.with_draft(flight, row)).collect(), cost)
    }

    /// Shares `rows` extra rows among the drafts that these sequences have.
    fn choose_drafts(&mut self, decoding: &mut [&mut Flight], rows: usize) {
        let drafts: Vec<_> = decoding.iter().map(|row| self.propose_masked(row.rank)).collect();
        let chances: Vec<Vec<f32>> = drafts.iter().map(|draft| draft.iter().map(|(_, chance)| *chance).collect()).collect();
        for ((row, draft), count) in decoding.iter_mut().zip(drafts).zip(self.share_rows(&chances, rows)) {
            let count = self.room_for_draft(row.rank, count);
            row.draft = draft[..count].iter().map(|(token, _)| *token).collect();
        }
    }

    /// The rows that a step of so many sequences has for drafts.
    fn spare_rows(&self, sequences: usize) -> usize {
        let Speculation { tokens_max, rows_max, policy, .. } = self.speculator.limits;
        let rows_max = if policy.is_fixed { rows_max } else { rows_max.min(self.config.rows_max as usize) };
        if tokens_max == 0 { 0 } else { rows_max.saturating_sub(sequences) }
    }

    /// Whether the step after `flight`, which has not ended, is likely to have drafts or to ask for some.
    pub(super) fn would_draft(&mut self, flight: &[Flight]) -> bool {
        let (limits, rows) = (self.speculator.limits, self.spare_rows(flight.len()));
        let has_model = limits.head || limits.draft_model && flight.len() <= DRAFT_MODEL_SEQUENCES_MAX;
        // A fixed lookup must see each token, since any may complete a match.
        if rows == 0 || has_model || limits.policy.is_fixed {
            return rows > 0;
        }
        // The first token of each draft is the one that is being sampled.
        let later = |row: &Flight| self.propose(row.rank).into_iter().skip(1).map(|(_, chance)| chance).collect();
        let chances: Vec<Vec<f32>> = flight.iter().map(later).collect();
        self.share_rows(&chances, rows).into_iter().any(|count| count > 0)
    }

    /// How many of `rows` extra rows each draft gets, whose tokens have these chances.
    fn share_rows(&self, chances: &[Vec<f32>], rows: usize) -> Vec<usize> {
        match self.speculator.limits.policy.is_fixed {
            true => Budget::share_evenly(&chances.iter().map(Vec::len).collect::<Vec<_>>(), rows),
            false => self.speculator.budget.share(chances, rows),
        }
    }

    /// How many tokens of the engine's drafts the next step would verify.
    fn model_draft_lengths(&self, flight: &[&mut Flight], rows: usize) -> Vec<usize> {
        let chances = |row: &&mut Flight| {
            let sequence = &self.sequences[&row.rank];
            let Speculation { head, policy, tokens_max, .. } = self.speculator.limits;
            let is_useless = head && !policy.is_fixed && sequence.drafts.head_is_useless();
            sequence.drafts.model_chances(if sequence.sends() || is_useless { 0 } else { tokens_max })
        };
        self.share_rows(&flight.iter().map(chances).collect::<Vec<_>>(), rows)
    }

    /// Asks the head for the next step's drafts, and finds blocks for the KV that it writes meanwhile.
    fn ask_head(&mut self, flight: Vec<&mut Flight>, rows: usize) {
        let Self { speculator: Speculator { limits, head, .. }, sequences, .. } = self;
        flight.iter().for_each(|row| sequences.get_mut(&row.rank).into_iter().for_each(|s| s.drafts.start_from(head)));
        let (limits, retries) = (*limits, head.retries());
        let counts = self.model_draft_lengths(&flight, rows);
        for (row, count) in flight.into_iter().zip(counts) {
            let sequence = &self.sequences[&row.rank];
            // A draft that is not verified is still compared with the output.
            let more = !limits.policy.is_fixed && (retries || count == 0 && sequence.drafts.head_recovers());
            let answer_left = sequence.sampling.max_new.saturating_sub(sequence.answered() + 2) as usize;
            let context_left = (self.config.context_max as usize).saturating_sub(sequence.tokens.len() + row.draft.len());
            row.wanted_draft = (count + usize::from(more)).min(limits.tokens_max).min(answer_left).min(context_left);
            if sequence.sends() || row.wanted_draft == 0 {
                row.wanted_draft = 0;
                continue;
            }
            let end = sequence.tokens.len() + self.room_for_draft(row.rank, row.draft.len() + row.wanted_draft);
            self.sequence(row.rank).head_end = Some(end);
        }
    }

    /// The draft that the sequence's next step will have, if it has any.
    pub(super) fn likely_draft(&mut self, rank: Rank) -> Vec<TokenId> {
        let drafts = self.speculator.limits.tokens_max > 0 && self.sequences[&rank].may_draft();
        if drafts { self.propose(rank).into_iter().map(|(token, _)| token).collect() } else { Vec::new() }
    }

    /// As much of a draft as the sequence's grammar has masks for.
    fn propose_masked(&mut self, rank: Rank) -> Vec<(TokenId, f32)> {
        let mut draft = self.propose(rank);
        let is_masked = |(index, (token, _)): &(usize, &(TokenId, f32))| self.sequences[&rank].has_mask_after(*index, *token);
        draft.truncate(draft.iter().enumerate().take_while(is_masked).count());
        draft
    }

    /// A draft that ends before the answer or the context would, and where no price would make its tokens pay.
    fn propose(&mut self, rank: Rank) -> Vec<(TokenId, f32)> {
        let (limits, context_max) = (self.speculator.limits, self.config.context_max as usize);
        let sequence = self.sequence(rank);
        let answer_left = sequence.sampling.max_new.saturating_sub(sequence.answered() + 1) as usize;
        let most = limits.tokens_max.min(answer_left).min(context_max.saturating_sub(sequence.tokens.len()));
        let draft = sequence.drafts.propose(&sequence.tokens, most, &limits);
        let may_pay = |chance: f32| limits.policy.is_fixed || chance > Budget::MARGIN;
        draft.into_iter().take_while(|(token, chance)| !sequence.sampling.is_end(*token) && may_pay(*chance)).collect()
    }

    /// Extends a sequence's table for `count` draft tokens, with blocks that nobody else needs. Returns how many tokens fit.
    fn room_for_draft(&mut self, rank: Rank, count: usize) -> usize {
        let (sequence, block_tokens) = (&self.sequences[&rank], usize::from(self.config.block_tokens));
        let lacking = (sequence.tokens.len() + count).div_ceil(block_tokens).saturating_sub(sequence.table.len());
        let is_spare =
            || self.in_phase(Phase::Waiting).next().is_none() && self.pool.has_room(lacking + self.kept(), self.kept_windows());
        if lacking > 0 && is_spare() && self.fits_device(&[], lacking) && self.take_device_blocks(lacking) {
            let slots = self.pool.alloc(lacking as u32).unwrap_or_default();
            self.sequence(rank).table.extend(slots);
        }
        let sequence = &self.sequences[&rank];
        let count = count.min((sequence.table.len() * block_tokens).saturating_sub(sequence.tokens.len()));
        let pending = sequence.pending();
        self.fit_windows(rank, pending + count).saturating_sub(pending)
    }

    fn with_draft(&self, flight: &Flight, row: StepRow) -> Vec<StepRow> {
        let (table, block_tokens) = (&self.sequences[&flight.rank].table, usize::from(self.config.block_tokens));
        let draft_row = |(&token, start): (&TokenId, u32)| {
            let table = table[..=start as usize / block_tokens].iter().map(|at| at.slot).collect();
            let mut draft = StepRow::new(row.attempt, alloc::vec![token], start, table);
            draft.sample.clone_from(&row.sample);
            draft.defers_state = row.defers_state;
            draft
        };
        let mut rows: Vec<StepRow> = flight.draft.iter().zip(row.end()..).map(draft_row).collect();
        rows.insert(0, row);
        rows
    }

    /// Notes the time of the step that has ended.
    pub(super) fn time_drafts(&mut self, step: StepCost, took_us: u64) {
        self.speculator.budget.measure(step, took_us);
    }

    /// Delivers a row's token, and the token after each draft token that it confirms. Only those draft tokens count as computed: the
    /// KV of the others lies past the end of the sequence, where nothing reads or caches it, until it is overwritten.
    pub(super) fn accept(&mut self, now: Time, row: &Flight, outputs: &mut [RowOutput]) {
        let confirms = |draft: TokenId, pair: &[RowOutput]| {
            pair[0].token.as_ref().is_some_and(|token| token.id == draft) && pair[1].token.is_some()
        };
        let accepted = row.draft.iter().zip(outputs.windows(2)).take_while(|(draft, pair)| confirms(**draft, pair)).count();
        // A draft ends before the answer does, so only the last of these tokens can end the sequence.
        for (index, token) in outputs[..=accepted].iter_mut().filter_map(|output| output.token.take()).enumerate() {
            let Self { speculator: Speculator { limits, head, stats, .. }, sequences, .. } = self;
            let sequence = sequences.get_mut(&row.rank).expect("ranks in use name sequences");
            sequence.drafts.observe(token.id, limits.head.then_some(head));
            let rejected = if index < accepted { 0 } else { row.draft.len() - index };
            let outcome = (index < row.draft.len()).then(|| DraftOutcome::new(index as u8, rejected as u8));
            outcome.into_iter().for_each(|outcome| stats.add(outcome));
            if index > 0 {
                self.sequence(row.rank).confirm_draft_token();
                self.publish(row.rank);
            }
            self.deliver(now, row.rank, token, outcome);
        }
        if let Some(sequence) = self.sequences.get_mut(&row.rank).filter(|_| row.wanted_draft > 0) {
            sequence.drafts.set_model_draft(core::mem::take(&mut outputs[0].draft));
        }
    }
}

pub(super) fn step_cost(flight: &[Flight]) -> StepCost {
    StepCost {
        members: flight.iter().fold(0, |members, row| millrace_types::sampling::mix(members ^ (row.rank.1 + 1))),
        sequences: flight.len(),
        verified: flight.iter().map(|row| row.draft.len()).sum(),
        drafted: flight.iter().any(|row| row.wanted_draft > 0),
    }
}

impl Sequence {
    /// Whether its next token is neither its first nor the last on this node.
    fn may_draft(&self) -> bool {
        !self.sends() && self.answered() > 0
    }

    /// The newest token was computed as a draft, and the engine's logits processors have seen it.
    fn confirm_draft_token(&mut self) {
        self.computed += 1;
        self.extras.iter_mut().for_each(super::options::Extras::confirm_draft_token);
    }

    /// A draft model gets the end of the context. Its start moves seldom, because the model then computes all of it again.
    pub(super) fn draft_request(&self, tokens: usize) -> DraftRequest {
        if let Some(end) = self.head_end {
            let table = self.table[..end.div_ceil(self.block_tokens)].iter().map(|at| at.slot).collect();
            return DraftRequest::of_head(tokens, table);
        }
        let half = DRAFT_CONTEXT_MAX / 2;
        let start = self.tokens.len().saturating_sub(half) / half * half;
        DraftRequest::of_model(tokens, self.tokens[start..].to_vec())
    }
}
