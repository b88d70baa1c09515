//! Plans the next step: which sequences compute, and how many tokens each.
//!
//! As in vLLM's `schedule`, there is no prefill phase and no decode phase. A sequence has known tokens and computed tokens, and a step
//! lets the second catch up with the first. Unlike there, a sequence is admitted with blocks for all its known tokens, so who holds
//! blocks ([`super::admission`]) is settled before the step's tokens are shared out.

use alloc::vec::Vec;

use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::Time;
use millrace_types::message::FailKind;
use millrace_types::planted::{Bug, planted};

use crate::batch::images::Chunk;
use crate::batch::options::row_options;
use crate::batch::pipeline::StepInFlight;
use crate::batch::sequence::{Phase, Transfer};
use crate::batch::{Batch, ENGINE_CHECK, Flight, Rank, SchedulerOutput};

/// Most tokens that a prompt gets in a step because nothing decodes; a rest below [`super::BatchConfig::step_tokens_max`] may come on top. Memory
/// for a step's activations grows with them.
pub(super) const ROW_TOKENS_MAX: u64 = 2_048;
/// What a step counts for at most when prompts take turns: a process that stood still for minutes owes nobody as much.
const TURN_US_MAX: u64 = 5_000_000;

impl Batch {
    /// The next step to compute; `None` while the engine has all that it takes, while it waits for token masks, or when there is nothing to do.
    pub(super) fn schedule(&mut self, now: Time) -> Option<StepInput> {
        self.now = now;

        // With async scheduling, the step in flight may be continued before its tokens are known. That admits and preempts nobody.
        if self.may_schedule_ahead() {
            return self.schedule_ahead(now);
        }

        // An idle engine waits briefly for masks that are about to come, or their sequences would miss every other step.
        let awaits_masks = self.masks.delay_step(now, &self.sequences) && !self.is_computing();
        if awaits_masks || !self.takes_a_step() {
            return None;
        }

        // Running sequences get the blocks for their newest tokens first, so that no admission takes what an answer needs to go on.
        // A background prompt gives its blocks up before anyone is preempted for them.
        self.end_light_starts();
        self.check_background_room();
        self.grow();

        // The queue is admitted in order until its head does not fit. The head may then preempt less urgent sequences.
        self.admit();
        self.preempt_for_head();

        // Preempted sequences lose their leases, so the adapter cache is shared out after the blocks, by the same rule.
        self.admit_with_adapters();
        self.preempt_for_adapter();

        // The set of running sequences is final. Suspects among them take turns, and a device that cannot hold them all pauses some.
        self.trials.advance(now, &mut self.sequences, &mut self.outputs);
        self.share_device();

        // The SLOs of these sequences bound how long the step may take. One that is hopelessly late must not keep all steps short.
        self.follow_slos();
        self.forgive_delays();

        // Share out the step's tokens: one for each decoding sequence, the rest for prompts, and spare time for a background prompt.
        // A sequence whose KV is streamed through the device waits while its upload would make others late.
        let mut runnable = self.runnable();
        self.hold_back_streamed(&mut runnable);
        let mut plan = self.plan(runnable);
        self.plan_background(&mut plan);

        // A prompt that shares its prefix with a waiting one arranges to release the sliding windows that the other needs.
        self.plan_releases(&plan);

        // Cut each chunk to what can be computed: up to the KV that will be loaded, as far as it has sliding windows, and up to an
        // image that is not encoded. Images come last, because one that attends in both directions fixes the chunk's end.
        self.fit_gaps(&mut plan);
        for (rank, tokens) in &mut plan {
            *tokens = self.fit_windows(*rank, *tokens);
        }
        self.fit_images(&mut plan);

        // Without a step no blocks come back, so prompts that wait for each other's windows would wait for ever.
        if plan.is_empty() {
            self.end_deadlock();
            return None;
        }

        self.check_plan(&plan);
        Some(self.build_step(now, plan))
    }

    /// Asserts what the engine relies on in every step. O(rows).
    fn check_plan(&self, plan: &[(Rank, usize)]) {
        assert!(self.flight.len() < self.depth, "the engine has no free stage");
        assert!(plan.len() <= self.config.rows_max as usize, "more sequences than a step has rows");
        for (rank, tokens) in plan {
            let sequence = &self.sequences[rank];
            let attempt = sequence.attempt;
            assert_eq!(sequence.phase, Phase::Running, "{attempt} computes without running");
            assert!(!sequence.in_flight, "{attempt} is in two steps");
            assert!(sequence.is_background || !sequence.sits_out(), "{attempt} computes although it has to sit out");
            assert!(*tokens <= sequence.pending(), "{attempt} computes tokens that are not known");
            assert!(
                sequence.computed + tokens <= sequence.table.len() * sequence.block_tokens,
                "{attempt} computes without blocks"
            );
        }
    }

    /// Turns a plan into the engine's input, and puts that step in flight.
    fn build_step(&mut self, now: Time, plan: Vec<(Rank, usize)>) -> StepInput {
        let (mut flight, rows): (Vec<_>, Vec<_>) = plan.into_iter().map(|(rank, tokens)| self.row(now, rank, tokens)).unzip();

        // Drafts take only the rows that are left over. Each draft token follows its sequence's row as a row of its own.
        let (mut rows, cost) = self.add_drafts(&mut flight, rows);

        // Images shift the positions of all rows after them. Options go with a sequence's first row, and hold for its draft too.
        for (planned, own_rows) in flight.iter().zip(rows.chunk_by_mut(|a, b| a.attempt == b.attempt)) {
            let sequence = self.sequences.get_mut(&planned.rank).expect("ranks in use name sequences");
            for row in own_rows.iter_mut() {
                row.images = self.images.of_row(sequence, row);
            }
            own_rows[0].options = row_options(sequence, planned);
        }

        self.start_step(StepInFlight { began: now, rows: flight, cost });
        StepInput { prefetches: self.prefetches(), ..StepInput::new(rows) }
    }

    /// Notes how long a step took, and whether it ended well.
    pub(super) fn timed(&mut self, took_us: u64, rows: &[Flight], well: bool) {
        let took_us = took_us.max(1); // a clock may stand still
        let turn_us = took_us.min(TURN_US_MAX) as i64;
        self.by_rank_us += if self.by_rank_us > 0 { -turn_us } else { turn_us };
        let tokens = rows.iter().map(|row| row.tokens).sum::<usize>();
        if well && tokens >= self.config.step_tokens_max as usize && rows.iter().all(|row| row.tokens > 1) {
            self.speed = (tokens as u64, took_us);
        }
    }

    /// The sequences that could be in the next step, by priority, with the tokens that they have left.
    fn runnable(&self) -> Vec<(Rank, usize)> {
        let mut running = self.by_priority(Phase::Running);
        running.retain(|(rank, sequence)| {
            let has_memory = self.is_on_device(*rank) && !self.lacks_a_window(sequence) && !sequence.lacks_a_block();
            has_memory && !sequence.sits_out() && self.images.tokens_ready(sequence) > 0
        });
        running.into_iter().map(|(rank, sequence)| (rank, sequence.pending())).collect()
    }

    /// Who computes how many tokens: decoding sequences first, then prompts.
    fn plan(&self, runnable: Vec<(Rank, usize)>) -> Vec<(Rank, usize)> {
        let block_tokens = usize::from(self.config.block_tokens);
        let rows_max = self.config.rows_max as usize;
        let (mut plan, mut prompts): (Vec<_>, Vec<_>) = runnable.into_iter().partition(|&(_, pending)| pending == 1);

        // The engine's test has a step to itself, so that its failure can be no request's fault.
        if let Some(&check) = self.ranks.get(&ENGINE_CHECK).filter(|rank| plan.contains(&(**rank, 1))) {
            return Vec::from_iter((!self.sequences[&check].in_flight).then_some((check, 1)));
        }

        // Decoding sequences get their rows before prompts, because their clients notice each step that they miss.
        self.shed_flex(&mut plan, &prompts);
        plan.truncate(rows_max);
        prompts.truncate(rows_max - plan.len());
        if prompts.is_empty() {
            self.keep_share(&mut plan);
            return plan;
        }

        // Large steps are faster. So the first prompt may take longer where nobody waits for a next token, and no other is nearer to its first.
        self.order_prompts(&mut prompts, self.decoding_shape(&plan));
        let first = prompts.first().copied();
        let is_nearest = prompts.first() == prompts.iter().min_by_key(|(_, pending)| pending);
        let mut alone = if plan.is_empty() && is_nearest && !self.other_ranks_decode() { self.tokens_alone() } else { 0 };

        // A pipeline's stage takes only its share of the sequences, which may leave the first prompt out.
        let all_decoding = plan.clone();
        self.keep_share(&mut plan);
        self.keep_share(&mut prompts);
        if prompts.first() != first.as_ref() {
            alone = 0;
        }

        // With SLOs, prompts get the time that all decoding sequences can spare. An upload of KV takes its time in any case.
        let is_overdue = prompts.first().is_some_and(|(rank, _)| self.has_overdue_turn(&self.sequences[rank]));
        let mut budget = self.chunk_budget(&all_decoding, self.decoding_shape(&plan), is_overdue);
        if let Some(budget) = &mut budget {
            let certain_rows = Vec::from_iter(plan.iter().chain(prompts.first()).map(|(rank, _)| (*rank, 1)));
            budget.allow_us(self.upload_us(&certain_rows), block_tokens);
        }

        // However many decode, a prompt has room for a block in each step.
        let step_tokens = budget.as_ref().map_or(self.config.step_tokens_max as usize, |budget| budget.tokens_max);
        let mut left = step_tokens.saturating_sub(plan.len()).max(block_tokens);

        // Each prompt in turn takes what is left of the step, within its tenant's share.
        let mut share = self.prompt_share(&plan);
        for (rank, pending) in prompts {
            let most = match core::mem::take(&mut alone) {
                // What would be left is less than a step: its last tokens would wait for one more.
                alone if alone >= step_tokens && pending <= alone + step_tokens => pending,
                alone => left.max(alone),
            };
            let prompt = &self.sequences[&rank];
            let most = share.as_ref().map_or(most, |share| share.tokens_max(prompt, most, &self.weights));
            if most == 0 {
                continue;
            }

            let tokens = match &mut budget {
                Some(budget) => budget.take(self.now, prompt, most, block_tokens),
                None => chunk(prompt.computed, pending, most, block_tokens),
            };
            if tokens > 0 {
                left = left.saturating_sub(tokens);
                if let Some(share) = &mut share {
                    share.add(prompt, tokens);
                }
                plan.push((rank, tokens));
            }
        }
        plan
    }

    /// Fits each chunk to the images of its prompt. A prompt fails if it lacks the windows for an image that one step must compute whole.
    fn fit_images(&mut self, plan: &mut Vec<(Rank, usize)>) {
        plan.retain_mut(|(rank, tokens)| match self.images.fit(&self.sequences[&*rank], *tokens) {
            Chunk::Within(fitted) => {
                *tokens = fitted;
                true
            }
            Chunk::Exactly(fitted) => {
                *tokens = fitted;
                let fits = self.fit_windows(*rank, fitted) == fitted;
                if !fits {
                    self.fail(*rank, FailKind::NoRoom, "no free blocks for an image's KV in sliding-window layers".into());
                }
                fits
            }
        });
    }

    /// Tokens of a prompt that has a step to itself.
    pub(super) fn tokens_alone(&self) -> usize {
        let (tokens, took_us) = self.speed;
        (tokens.saturating_mul(self.config.prompt_step_us) / took_us).min(ROW_TOKENS_MAX) as usize
    }

    fn row(&mut self, now: Time, rank: Rank, tokens: usize) -> (Flight, StepRow) {
        let block_tokens = usize::from(self.config.block_tokens);
        let sequence = self.sequence(rank);
        sequence.prefill.first_step.get_or_insert(now);
        let (start, end) = (sequence.computed, sequence.computed + tokens);
        let sample = end == sequence.tokens.len();
        let back = usize::from(planted(Bug::TokenOffByOne) && start > 0);
        let table = sequence.table[..end.div_ceil(block_tokens)].iter().map(|at| at.slot).collect();
        let mut row = StepRow::new(sequence.attempt, sequence.tokens[start - back..end - back].to_vec(), start as u32, table);
        row.sample = sample.then(|| sequence.sampling.clone());
        row.defers_state = !sequence.sends();
        let flight = Flight { rank, attempt: sequence.attempt, tokens, sample, draft: Vec::new(), wanted_draft: 0 };
        if sample {
            sequence.gap.end = None;
        }
        self.begin_sending(rank);
        (flight, row)
    }

    /// Begins the KV transfer of a sequence that is about to compute, unless it will load again first and get other slots for that.
    pub(super) fn begin_sending(&mut self, rank: Rank) {
        let sequence = self.sequence(rank);
        if sequence.transfer != Transfer::Outbound || sequence.gap.end.is_some() {
            return;
        }
        sequence.transfer = Transfer::Sending;
        let begun = SchedulerOutput::Begun {
            attempt: sequence.attempt,
            table: sequence.table.clone(),
            names: sequence.all_names(),
            cached_blocks: (sequence.computed / sequence.block_tokens) as u32,
            deadline: sequence.deadline,
        };
        self.outputs.push_back(begun);
    }
}

/// Tokens of the next chunk of a prompt of which `start` are computed and `pending` are not: all, if `left` allows; else up to a block boundary.
pub(super) fn chunk(start: usize, pending: usize, left: usize, block_tokens: usize) -> usize {
    if pending <= left {
        return pending;
    }
    let end = start + left;
    (end - end % block_tokens).saturating_sub(start)
}
