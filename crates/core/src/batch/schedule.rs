//! Who gets room and who computes: admission, reservation, growth with preemption, and the rows of the next step.

use alloc::format;
use alloc::vec::Vec;

use crate::batch::options::row_options;
use crate::batch::pipeline::StepInFlight;
use crate::batch::sequence::{Phase, Sequence};
use crate::batch::windows::Claim;
use crate::batch::{Batch, ENGINE_CHECK, Flight, Rank, SchedulerOutput};
use crate::engine::{StepInput, StepRow};
use crate::ids::Time;
use crate::message::FailKind;
use crate::planted::{Bug, planted};

/// Most tokens that a prompt gets in a step because nothing decodes; a rest below [`super::BatchConfig::step_tokens_max`] may come on top. Memory
/// for a step's activations grows with them.
pub(super) const ROW_TOKENS_MAX: u64 = 2_048;
/// What a step counts for at most when prompts take turns: a process that stood still for minutes owes nobody as much.
const TURN_US_MAX: u64 = 5_000_000;

impl Batch {
    /// The next step to compute; `None` while the engine has all that it takes, while it waits for token masks, or when there is nothing to do.
    pub(super) fn schedule(&mut self, now: Time) -> Option<StepInput> {
        self.now = now;
        if self.may_schedule_ahead() {
            return self.schedule_ahead(now);
        }
        if self.waits_for_masks(now) && !self.is_computing() || !self.takes_a_step() {
            return None;
        }
        self.check_background_room();
        self.grow();
        self.admit();
        self.preempt_for_head();
        self.admit_with_adapters();
        self.preempt_for_adapter();
        self.advance_trials();
        self.share_device();
        self.follow_slos();
        self.forgive_delays();
        let mut runnable = self.runnable();
        self.hold_back_streamed(&mut runnable);
        let mut plan = self.plan(runnable);
        self.plan_background(&mut plan);
        self.plan_releases(&plan);
        self.fit_gaps(&mut plan);
        plan.iter_mut().for_each(|(rank, tokens)| *tokens = self.fit_windows(*rank, *tokens));
        self.fit_images(&mut plan);
        if plan.is_empty() {
            self.end_deadlock();
            return None;
        }
        let (mut flight, rows): (Vec<_>, _) = plan.into_iter().map(|(rank, tokens)| self.row(now, rank, tokens)).unzip();
        let (mut rows, cost) = self.add_drafts(&mut flight, rows);
        self.add_images(&mut rows);
        for (row, own) in flight.iter().zip(rows.chunk_by_mut(|a, b| a.attempt == b.attempt)) {
            own[0].options = row_options(self.sequence(row.rank), row);
        }
        self.start_step(StepInFlight { began: now, rows: flight, cost });
        let mut step = StepInput::new(rows);
        step.prefetches = self.prefetches();
        Some(step)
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

    /// Blocks kept free for the growth of those that decode here.
    pub(super) fn kept(&self) -> usize {
        let (headroom, context_max) = (self.config.headroom_blocks as usize, self.config.context_max as usize);
        self.seated().filter(|(_, s)| !s.split).map(|(_, s)| s.headroom(headroom, context_max)).sum()
    }

    /// Leading blocks that may be taken from the cache. The last token is always computed, where one computes: its logits are what is wanted.
    pub(super) fn hits_max(&self, sequence: &Sequence) -> usize {
        let last = usize::from(!sequence.receives && !planted(Bug::NothingToCompute));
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
        if !sequence.receives {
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
        let is_off_device = loads && self.loads_off_device && !sequence.receives && !sequence.was_off_device;
        let fits_device = is_off_device || self.fits_device(&claim.table, need);
        if !fits_device || !self.has_room_or_waits(need, windows + kept.1) {
            claim.release(&mut self.pool);
            return false;
        }
        claim.extend(&mut self.pool, blocks - cached, windows);
        let sequence = self.sequences.get_mut(&rank).expect("ranks in use name sequences");
        sequence.held.blocks = claim.windows;
        sequence.seat(claim.table, cached);
        (sequence.is_off_device, sequence.was_off_device) = (is_off_device, is_off_device || sequence.was_off_device);
        if !sequence.receives {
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
    fn grow(&mut self) {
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
        while self.lacks_a_window(&self.sequences[&rank]) && !self.grow_window(rank) && !self.sequences[&rank].split {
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

    /// The sequences that could be in the next step, by priority, with the tokens that they have left.
    fn runnable(&self) -> Vec<(Rank, usize)> {
        let running =
            self.by_priority(Phase::Running).into_iter().filter(|(rank, s)| self.is_on_device(*rank) && !self.lacks_a_window(s));
        let running = running.filter(|(_, sequence)| !sequence.sits_out() && !sequence.lacks_a_block());
        let running = running.filter(|(_, sequence)| self.tokens_before_image(sequence) > 0);
        running.map(|(rank, sequence)| (rank, sequence.pending())).collect()
    }

    /// Who computes how many tokens: decoding sequences first, then prompts.
    fn plan(&self, runnable: Vec<(Rank, usize)>) -> Vec<(Rank, usize)> {
        let block_tokens = usize::from(self.config.block_tokens);
        let (mut plan, mut prompts): (Vec<_>, Vec<_>) = runnable.into_iter().partition(|&(_, pending)| pending == 1);
        if let Some(&check) = self.ranks.get(&ENGINE_CHECK).filter(|rank| plan.contains(&(**rank, 1))) {
            return Vec::from_iter((!self.sequences[&check].in_flight).then_some((check, 1)));
        }
        self.shed_flex(&mut plan, &prompts);
        plan.truncate(self.config.rows_max as usize);
        prompts.truncate(self.config.rows_max as usize - plan.len());
        if prompts.is_empty() {
            self.keep_share(&mut plan);
            return plan;
        }
        self.order_prompts(&mut prompts, self.decoding_shape(&plan));
        // Large steps are faster. So the first prompt may take longer where nobody waits for a next token, and no other is nearer to its first.
        let is_nearest = prompts.first() == prompts.iter().min_by_key(|(_, pending)| pending);
        let mut alone = if plan.is_empty() && is_nearest && !self.other_ranks_decode() { self.tokens_alone() } else { 0 };
        let first = prompts.first().copied();
        let decoding = plan.clone();
        self.keep_share(&mut plan);
        self.keep_share(&mut prompts);
        let is_overdue = prompts.first().is_some_and(|(rank, _)| self.has_overdue_turn(&self.sequences[rank]));
        let mut budget = self.chunk_budget(&decoding, self.decoding_shape(&plan), is_overdue);
        let upload_us = self.upload_us(&Vec::from_iter(plan.iter().chain(prompts.first()).map(|(rank, _)| (*rank, 1))));
        budget.iter_mut().for_each(|budget| budget.allow_us(upload_us, block_tokens));
        if prompts.first() != first.as_ref() {
            alone = 0;
        }
        // However many decode, a prompt has room for a block in each step.
        let step_tokens = budget.as_ref().map_or(self.config.step_tokens_max as usize, |budget| budget.tokens_max);
        let mut left = step_tokens.saturating_sub(plan.len()).max(block_tokens);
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

    /// Tokens of a prompt that has a step to itself.
    pub(super) fn tokens_alone(&self) -> usize {
        let (tokens, took_us) = self.speed;
        (tokens.saturating_mul(self.config.prompt_step_us) / took_us).min(ROW_TOKENS_MAX) as usize
    }

    fn row(&mut self, now: Time, rank: Rank, tokens: usize) -> (Flight, StepRow) {
        let block_tokens = usize::from(self.config.block_tokens);
        let sequence = self.sequence(rank);
        sequence.first_step.get_or_insert(now);
        let (start, end) = (sequence.computed, sequence.computed + tokens);
        let sample = end == sequence.tokens.len();
        let back = usize::from(planted(Bug::TokenOffByOne) && start > 0);
        let table = sequence.table[..end.div_ceil(block_tokens)].iter().map(|at| at.slot).collect();
        let mut row = StepRow::new(sequence.attempt, sequence.tokens[start - back..end - back].to_vec(), start as u32, table);
        row.sample = sample.then(|| sequence.sampling.clone());
        row.defers_state = !sequence.split;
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
        if !sequence.split || sequence.is_sending || sequence.gap.end.is_some() {
            return;
        }
        sequence.is_sending = true;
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
