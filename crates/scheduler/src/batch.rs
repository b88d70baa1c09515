//! Continuous batching, one machine for prefill and decode nodes: which sequences compute what in the next step, and who gets room.
//!
//! One rule makes all steps: *computed tokens chase known tokens*. A prompt chunk, a prefix hit, a decoded token and the recomputation
//! after a preemption differ only in how far the two are apart. Who is to end first comes first, in the queue and for room, unless
//! `priority` says otherwise; a growing sequence may push out only the last. Prompts that have their room compute as `order` says, in the time that
//! `pace` leaves them. The machine holds block tables, never KV bytes; it does not compute, send or wait.
//! Ideas: vLLM v1's scheduler (one token budget, no phases), Sarathi-Serve (chunks beside decodes, OSDI '24).

mod adapter_blocks;
mod adapters;
mod admission;
mod ahead;
mod background;
mod device;
mod flex;
mod gaps;
mod images;
mod io;
mod late_masks;
mod loading;
mod masks;
mod migration;
mod offload;
mod options;
mod order;
mod pace;
mod pipeline;
mod places;
mod priority;
mod results;
mod rows;
mod schedule;
mod sequence;
mod shares;
mod speculate;
mod trials;
mod twins;
mod upkeep;
mod windows;
mod work;
mod writes;

use alloc::collections::{BTreeMap, VecDeque};
use alloc::format;
use alloc::string::{String, ToString};
use alloc::vec::Vec;

pub(crate) use background::RecentSession;
pub use background::{BackgroundEnd, BackgroundStats};
pub use flex::FlexStats;
pub(crate) use gaps::AfterLoad;
use hashbrown::HashMap;
pub use images::IMAGE_JOBS_MAX;
pub use io::{SchedulerInput, SchedulerOutput};
pub(crate) use loading::{Chain, Wanted};
use millrace_types::engine::StepInput;
use millrace_types::identity::Fingerprint;
use millrace_types::ids::{AttemptId, BlockHash, RequestId, Slot, Time, TokenId};
use millrace_types::limits::ROOM_WAIT_MAX_US;
use millrace_types::message::pairs;
use millrace_types::message::{AdapterDigest, AdapterLoad, Assignment, AttemptFailed, FailKind, Load, Ticket};
use millrace_types::planted::{Bug, planted};
use sequence::{Phase, Sequence, Transfer};

use crate::pool::{Pool, PoolStats};

/// The node's own sequence that tests its engine. It has a step to itself.
pub(crate) const ENGINE_CHECK: AttemptId = AttemptId { request: RequestId(u128::MAX), attempt: u16::MAX - 1 };

/// Bounds of one node's batch.
#[derive(Clone, Debug)]
pub struct BatchConfig {
    /// Tokens of one block.
    pub block_tokens: u16,
    /// Blocks that the pool can hold.
    pub slots: u32,
    /// Tokens of one step. Decoding sequences are served first; prompts share the rest, at least one block in each step.
    pub step_tokens_max: u32,
    /// How long a step may take in which nothing decodes, microseconds: its first prompt, if no other has less left, may have as many tokens
    /// beyond `step_tokens_max` as were lately computed in so long, 2,048 at most.
    pub prompt_step_us: u64,
    /// Sequences of one step, and so of those that are admitted to compute or to be received.
    pub rows_max: u32,
    /// Tokens of one sequence, prompt and answer, but for the last, which is never computed. A pool of fewer tokens bounds it too.
    pub context_max: u32,
    /// Blocks kept free for the growth of each admitted decoding sequence.
    pub headroom_blocks: u32,
    /// Sequences that may wait; preempted ones wait beyond it.
    pub waiting_max: u32,
    /// Root of the blocks' names.
    pub fingerprint: Fingerprint,
}

/// How many sequences are where.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct BatchStats {
    /// Not admitted yet, or preempted.
    pub waiting: u32,
    /// Computing.
    pub running: u32,
    /// Reserved, KV not all in.
    pub receiving: u32,
    /// Computed, being sent.
    pub held: u32,
    /// Preemptions since the start.
    pub preemptions: u64,
}

/// Whose turn it is: its deadline, then its arrival. With equal budgets that is first come, first served, and a request that lost its node
/// keeps its place. Nobody starves: what comes later has, in the end, the later deadline.
type Rank = (Time, u64);

/// All sequences, in the order of their ranks.
type Sequences = BTreeMap<Rank, Sequence>;

/// The outputs that have not been polled, oldest first.
type Outputs = VecDeque<SchedulerOutput>;

/// A sequence that cannot go on without its adapter, its images or its masks.
struct Failure {
    attempt: AttemptId,
    kind: FailKind,
    detail: String,
}

/// One row of the step in flight.
#[derive(Clone, Debug)]
struct Flight {
    rank: Rank,
    attempt: AttemptId,
    tokens: usize,
    sample: bool,
    /// Draft tokens that follow it as rows of their own, and how many the draft model is asked for.
    draft: Vec<TokenId>,
    wanted_draft: usize,
}

impl Flight {
    /// Its row and those of its draft: whose they are, and whether they sample.
    fn rows(&self) -> impl Iterator<Item = (AttemptId, bool)> {
        core::iter::repeat_n((self.attempt, self.sample), 1 + self.draft.len())
    }
}

/// All sequences of one node and its pool.
#[derive(Debug)]
pub struct Batch {
    config: BatchConfig,
    pool: Pool,
    device: Option<device::Device>,
    offloading: offload::Offloading,
    /// Some tens, and in a crowd those that wait: few enough to go through all for whatever is asked of them.
    sequences: Sequences,
    ranks: HashMap<AttemptId, Rank>,
    /// The steps in flight, oldest first, and how many there may be.
    flight: VecDeque<pipeline::StepInFlight>,
    depth: usize,
    ahead: ahead::Ahead,
    /// The time of the last input.
    now: Time,
    /// The last admission passed an older sequence by priority, so the next goes to an overdue one.
    overtook: bool,
    /// Tokens of the last full step of prompts alone, and microseconds that it took. Small steps are slower for each token, and decoding ones too.
    speed: (u64, u64),
    pace: pace::Pace,
    weights: crate::weights::Weights,
    /// How much longer prompts have gone by rank than by what they have left, microseconds: at most a step.
    by_rank_us: i64,
    arrivals: u64,
    /// The head of the queue, when it was found not to fit and no room has been made since.
    blocked: Option<Rank>,
    /// It lacked a row. A row also falls free when a sequence begins to wait for something.
    lacks_row: bool,
    /// Something lacks blocks that storage has to write first.
    awaits_writes: bool,
    /// Whether sequences load the blocks that the pool lacks, those that are about to, and the slots held for no sequence.
    loads: bool,
    /// Whether a sequence loads into host memory before it takes blocks of the device.
    loads_off_device: bool,
    misses: VecDeque<Rank>,
    holds: BTreeMap<AttemptId, windows::Claim>,
    /// The holds for sequences that migrate here. Each takes a row for as long as it is among `holds`.
    precopies: Vec<AttemptId>,
    /// The holds through which blocks go from storage to another node. Each ends soon.
    staging: Vec<AttemptId>,
    outputs: Outputs,
    /// Steps that have not been polled. They come after all other outputs.
    planned: VecDeque<StepInput>,
    preemptions: u64,
    /// Those of them that were of the flex tier.
    flex_preemptions: u64,
    speculator: speculate::Speculator,
    masks: masks::Masks,
    late_masks: late_masks::Awaited,
    images: images::Images,
    adapters: adapters::Adapters,
    adapter_blocks: adapter_blocks::AdapterBlocks,
    trials: trials::Trials,
    background: background::Background,
}

impl Batch {
    /// An empty batch over an empty pool. Every bound of `config` but the headroom and `waiting_max` must be at least 1.
    #[must_use]
    pub fn new(mut config: BatchConfig) -> Self {
        assert!(config.block_tokens > 0 && config.slots > 0 && config.context_max > 0, "{config:?}");
        assert!(config.step_tokens_max > 0 && config.rows_max > 0, "{config:?}");
        // A sequence that could outgrow the whole pool would be preempted for ever: the pool bounds the context.
        config.context_max = config.context_max.min(config.slots.saturating_mul(config.block_tokens.into()));
        Self {
            pool: Pool::new(config.slots),
            device: None,
            offloading: offload::Offloading::default(),
            config,
            sequences: BTreeMap::new(),
            ranks: HashMap::new(),
            flight: VecDeque::new(),
            depth: 1,
            ahead: ahead::Ahead::default(),
            now: Time(0),
            overtook: false,
            speed: (0, 1),
            pace: pace::Pace::default(),
            weights: crate::weights::Weights::default(),
            by_rank_us: 0,
            arrivals: 0,
            blocked: None,
            lacks_row: false,
            awaits_writes: false,
            loads: false,
            loads_off_device: false,
            misses: VecDeque::new(),
            holds: BTreeMap::new(),
            precopies: Vec::new(),
            staging: Vec::new(),
            outputs: VecDeque::new(),
            planned: VecDeque::new(),
            preemptions: 0,
            flex_preemptions: 0,
            speculator: speculate::Speculator::default(),
            masks: masks::Masks::default(),
            late_masks: late_masks::Awaited::default(),
            images: images::Images::default(),
            adapters: adapters::Adapters::default(),
            adapter_blocks: adapter_blocks::AdapterBlocks::default(),
            trials: trials::Trials::default(),
            background: background::Background::default(),
        }
    }

    /// Lets sequences name adapters, `capacity` of them at a time. The driver must answer [`SchedulerOutput::Adapter`].
    pub fn enable_adapters(&mut self, capacity: usize) {
        self.adapters = adapters::Adapters::new(capacity);
    }

    /// Lets prompts have images. The driver must answer [`SchedulerOutput::Encode`].
    pub fn encode_images(&mut self) {
        self.images = images::Images::enabled();
    }

    /// Makes sequences with a grammar wait for the answers to [`SchedulerOutput::Mask`]. Without this the engine computes their masks
    /// in the step.
    pub const fn offload_masks(&mut self) {
        self.masks = masks::Masks::enabled();
    }

    /// Lets a step ahead have sequences with a grammar. It also needs [`Self::offload_masks`].
    pub fn allow_late_masks(&mut self) {
        self.late_masks = late_masks::Awaited::allowed();
    }

    /// Takes one input. What names an unknown attempt, or one that is past it, has no effect: messages may come late or twice.
    pub fn feed(&mut self, now: Time, input: SchedulerInput) {
        self.now = now;
        match input {
            SchedulerInput::Add(assignment) if assignment.is_background => self.take_background(assignment),
            SchedulerInput::Add(assignment) => self.take(now, assignment, None),
            SchedulerInput::Reserve(open) => self.take_transfer(now, open),
            SchedulerInput::Schedule => {
                let step = self.schedule(now);
                self.planned.extend(step);
                // What the step has admitted starts its work beside the steps.
                self.trials.advance(now, &mut self.sequences, &mut self.outputs);
                let failures = self.images.prepare(&self.sequences, &mut self.outputs);
                self.fail_all(failures);
                return self.request_masks(now);
            }
            SchedulerInput::Masked(job) => {
                let rank = self.ranks.get(&job.attempt).copied();
                let failure = rank.and_then(|rank| self.sequence(rank).end_mask_job(now, job));
                self.fail_all(failure);
            }
            SchedulerInput::ImagePiece(asked, piece) => {
                let failure = self.images.add_piece(asked, &piece, &self.sequences, &mut self.outputs);
                self.fail_all(failure);
            }
            SchedulerInput::Encoded(job) => {
                let failures = self.images.end_job(job, &self.sequences);
                self.fail_all(failures);
            }
            SchedulerInput::AdapterLoaded(digest, result) => {
                let failures = self.adapters.end_load(digest, result, &mut self.sequences);
                self.fail_all(failures);
            }
            SchedulerInput::Arrived { attempt, first_token, finished } => self.arrived(attempt, first_token, finished),
            SchedulerInput::Stepped(result) => self.stepped(now, result),
            SchedulerInput::Cancel(attempt) => {
                self.forget_background(attempt);
                let ignored = planted(Bug::CancelIgnored) && self.is_computing();
                if let Some(&rank) = self.ranks.get(&attempt).filter(|_| !ignored) {
                    self.end(rank);
                }
            }
            SchedulerInput::BeginTrial(attempt) => self.trials.begin(attempt, &mut self.sequences),
            SchedulerInput::FirstToken(attempt) => self.first_token_sent(attempt),
            SchedulerInput::Tick => self.expire(now),
        }

        // Any input may have freed blocks or added a token. Each of these can use what the one before has given a sequence.
        self.admit_with_adapters();
        self.trials.advance(now, &mut self.sequences, &mut self.outputs);
        self.request_masks(now);
        self.late_masks.release(now, &self.flight, &self.sequences, &mut self.outputs);
    }

    /// Hands out the mask jobs that are due. Each also covers the draft that its sequence is likely to have in the next step.
    fn request_masks(&mut self, now: Time) {
        for rank in self.masks.jobs_due(&self.sequences) {
            let draft = self.likely_draft(rank);
            let job = self.sequence(rank).begin_mask_job(now, draft);
            self.outputs.extend(job.map(SchedulerOutput::Mask));
        }
    }

    /// The next output; to be drained after each [`Self::feed`].
    pub fn poll_output(&mut self) -> Option<SchedulerOutput> {
        let pages = self.take_page_ops().map(SchedulerOutput::Pages);
        pages.or_else(|| self.poll_queued()).or_else(|| self.planned.pop_front().map(SchedulerOutput::Step))
    }

    fn poll_queued(&mut self) -> Option<SchedulerOutput> {
        self.outputs.pop_front().or_else(|| self.pool.poll().map(SchedulerOutput::Block))
    }

    /// When the next [`SchedulerInput::Tick`] is due, and a [`SchedulerInput::Schedule`] after it. O(sequences).
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let parts = [self.masks.deadline(), self.late_masks.deadline(&self.flight), self.trials.deadline()];
        self.sequences.values().filter_map(Sequence::until).chain(parts.into_iter().flatten()).min()
    }

    /// The adapters that are in memory or on their way there.
    pub fn cached_adapters(&self) -> impl Iterator<Item = AdapterDigest> + '_ {
        self.adapters.digests()
    }

    /// The adapters that sequences compute with or wait for. O(sequences).
    #[must_use]
    pub fn adapter_load(&self) -> AdapterLoad {
        self.adapters.report(&self.sequences)
    }

    /// The suspect whose trial has been announced.
    pub(crate) fn on_trial(&self) -> Option<AttemptId> {
        self.trials.current()
    }

    /// The longest sequence that it computes.
    #[must_use]
    pub const fn context_max(&self) -> u32 {
        self.config.context_max
    }

    /// Whether anything is kept for an attempt.
    #[must_use]
    pub fn knows(&self, attempt: AttemptId) -> bool {
        self.ranks.contains_key(&attempt)
    }

    /// Whether a sequence that is computed here and decoded elsewhere has its slots.
    #[must_use]
    pub fn keeps(&self, attempt: AttemptId) -> bool {
        let sequence = self.ranks.get(&attempt).map(|rank| &self.sequences[rank]);
        sequence.is_some_and(|s| s.sends() && matches!(s.phase, Phase::Running | Phase::Held | Phase::Retired))
    }

    /// Whether no sequence is known and no step is in flight.
    #[must_use]
    pub fn is_idle(&self) -> bool {
        self.sequences.is_empty() && self.flight.is_empty()
    }

    /// The sequences in any phase.
    pub(crate) fn sequence_count(&self) -> usize {
        self.sequences.len()
    }

    /// How full the pool is.
    #[must_use]
    pub fn pool_stats(&self) -> PoolStats {
        self.pool.reported_stats()
    }

    /// How many sequences are where. O(sequences).
    #[must_use]
    pub fn stats(&self) -> BatchStats {
        let mut stats = BatchStats { preemptions: self.preemptions, ..BatchStats::default() };
        for sequence in self.sequences.values().filter(|s| !s.is_background) {
            let count = match sequence.phase {
                Phase::Waiting => &mut stats.waiting,
                Phase::Running | Phase::Loading => &mut stats.running,
                Phase::Receiving => &mut stats.receiving,
                Phase::Held | Phase::Retired => &mut stats.held,
                Phase::Doomed => continue,
            };
            *count += 1;
        }
        stats
    }

    /// The load that the batch knows of; measured speeds are 0. `running` counts sequences that are being received too: they have their place.
    #[must_use]
    pub fn load(&self) -> Load {
        let (pool, stats) = (self.pool_stats(), self.stats());
        let decoding = self.in_phase(Phase::Running).filter(|(_, s)| s.pending() == 1 && !s.is_background).count() as u32;
        let (mut queued_tokens, mut queued_pairs) = (0, 0u64);
        // Those that wait for an adapter delay nobody.
        let waiting = self.in_phase(Phase::Waiting).filter(|(_, s)| !s.awaits_adapter());
        let known = self.seated().chain(waiting);
        // By the block that is next: who waits for its twin computes only what differs.
        let mut first = HashMap::new();
        let mut samples = self.in_phase(Phase::Waiting).filter(|(_, s)| s.receives() && self.waits_for_transfer(s)).count() as u32;
        for (_, sequence) in known.filter(|(_, s)| s.pending() > 1 && !s.receives() && !s.is_background) {
            let done = self.done_tokens(sequence);
            let next = sequence.names.get(done / usize::from(self.config.block_tokens));
            let twin = next.map(|next| *first.entry(*next).or_insert(sequence));
            let waits_for = |twin: &&Sequence| sequence.phase == Phase::Waiting && sequence.attempt != twin.attempt;
            let shared = twin.filter(waits_for).map_or(0, |twin| self.common_blocks(sequence, twin) * twin.block_tokens);
            samples += u32::from(shared > 0 && shared + sequence.block_tokens >= sequence.tokens.len());
            let (start, end) = (done.max(shared) as u64, sequence.tokens.len() as u64);
            (queued_tokens, queued_pairs) = (queued_tokens + end - start, queued_pairs.saturating_add(pairs(start, end)));
        }
        self.within_device(Load {
            queued_tokens,
            queued_pairs,
            running: decoding + stats.receiving,
            // A sample that waits for its prompt lacks neither a row nor blocks.
            waiting: (stats.waiting - self.sequences.values().filter(|s| s.awaits_adapter()).count() as u32)
                .saturating_sub(samples),
            free_blocks: pool.free,
            evictable_blocks: pool.evictable + self.background_blocks().min(pool.in_use),
            pinned_blocks: pool.pinned,
            total_blocks: pool.total,
            preemptions: self.preemptions,
            ..Load::default()
        })
    }

    /// All cached blocks, for a snapshot: equals the sum of all [`SchedulerOutput::Block`] once they are drained.
    pub fn cached_names(&self) -> impl Iterator<Item = BlockHash> + '_ {
        self.pool.cached_names()
    }

    /// Why a ticket can never be taken here.
    fn judge(&self, ticket: &Ticket) -> Result<(), (FailKind, String)> {
        let (tokens, bad) = (ticket.tokens.len(), |detail: String| Err((FailKind::BadTicket, detail)));
        if self.knows(ticket.attempt) {
            return bad("the attempt is known already".to_string());
        }
        if tokens == 0 {
            return bad("no tokens".to_string());
        }
        if tokens > self.config.context_max as usize {
            let detail = format!("{tokens} tokens, the context holds {} here", self.config.context_max);
            return Err((FailKind::TooLarge, detail));
        }
        if ticket.prompt_tokens as usize > tokens {
            return bad(format!("{} prompt tokens of {tokens}", ticket.prompt_tokens));
        }
        if ticket.delivered() >= ticket.sampling.max_new {
            return bad(format!("{} tokens delivered of {}", ticket.delivered(), ticket.sampling.max_new));
        }
        Ok(())
    }

    fn refuse(&mut self, attempt: AttemptId, kind: FailKind, detail: String) {
        self.outputs.push_back(SchedulerOutput::Refused { attempt, kind, detail });
    }

    /// Queues a request. One whose KV will arrive has `window_from`, the first block whose sliding-window pages come with it.
    fn take(&mut self, now: Time, mut assignment: Assignment, window_from: Option<usize>) {
        let attempt = assignment.ticket.attempt;
        if let Err((kind, detail)) = self.judge(&assignment.ticket) {
            return self.refuse(attempt, kind, detail);
        }
        if assignment.options.adapter.is_some() && !self.adapters.is_enabled() {
            return self.refuse(attempt, FailKind::BadTicket, "this node's engine has no LoRA adapters".into());
        }
        if !assignment.options.images.fit(assignment.ticket.prompt_tokens) {
            return self.refuse(attempt, FailKind::BadTicket, "the images do not fit the prompt".into());
        }
        let rank = (now.after(assignment.ticket.budget_us), self.arrivals);
        self.pace.follow(&assignment);
        let session = assignment.session.take();
        let mut sequence = Sequence::new(now, assignment, &self.config, window_from.is_some());
        sequence.held.fixed_from = window_from;
        sequence.is_turn = session.as_ref().is_some_and(|turn| turn.is_continued);
        self.take_over_background(&sequence.names);
        sequence.held.places = self.find_places(&sequence, session.as_ref());
        self.masks.add_grammar(&mut sequence);
        let rank = self.inherit(&mut sequence).unwrap_or(rank);
        self.arrivals += 1;
        self.ranks.insert(attempt, rank);
        self.sequences.insert(rank, sequence);
        self.admit_with_adapters();
        let Some(new) = self.sequences.get(&rank).filter(|s| s.phase == Phase::Waiting) else { return };
        // Those that wait for an adapter are counted apart, so that they cannot fill the queue for the others.
        let alike = self.in_phase(Phase::Waiting).filter(|(_, s)| s.awaits_adapter() == new.awaits_adapter());
        if alike.count() > self.config.waiting_max as usize {
            self.free(rank);
            self.refuse(attempt, FailKind::NoRoom, format!("{} sequences wait already", self.config.waiting_max));
            self.admit();
        }
    }

    /// Those in one phase, by rank. O(sequences).
    fn in_phase(&self, phase: Phase) -> impl DoubleEndedIterator<Item = (Rank, &Sequence)> {
        self.sequences.iter().filter(move |(_, s)| s.phase == phase).map(|(rank, s)| (*rank, s))
    }

    fn sequence(&mut self, rank: Rank) -> &mut Sequence {
        self.sequences.get_mut(&rank).expect("ranks in use name sequences")
    }

    fn set_phase(&mut self, rank: Rank, phase: Phase) {
        self.sequence(rank).phase = phase;
        self.blocked = None;
    }

    /// Gives back all slots of a sequence; full published blocks stay cached.
    fn release_table(&mut self, rank: Rank) {
        self.end_windows(rank);
        for at in core::mem::take(&mut self.sequence(rank).table).into_iter().rev() {
            self.pool.release(at);
            if planted(Bug::FreeTwice) {
                self.pool.release(at);
            }
        }
        self.refresh_places(rank);
        self.blocked = None;
    }

    /// Forgets a sequence that no step uses.
    fn free(&mut self, rank: Rank) {
        if !planted(Bug::FreeForgotten) {
            self.release_table(rank);
        }
        let sequence = self.sequences.remove(&rank).expect("ranks in use name sequences");
        self.ranks.remove(&sequence.attempt);
    }

    /// Forgets a sequence, now or, when the step in flight uses its slots, after it.
    fn end(&mut self, rank: Rank) {
        if self.sequences[&rank].in_flight && !planted(Bug::CancelInFlight) {
            self.set_phase(rank, Phase::Doomed);
        } else {
            self.free(rank);
        }
    }

    /// Ends a sequence for a reason of ours. One that waits to be received was not taken yet.
    fn fail(&mut self, rank: Rank, kind: FailKind, detail: String) {
        let sequence = self.sequence(rank);
        let (attempt, asks) = (sequence.attempt, sequence.receives() && sequence.phase == Phase::Waiting);
        if asks {
            self.free(rank);
            if !planted(Bug::RefusalUnsaid) {
                self.refuse(attempt, kind, detail);
            }
            return;
        }
        self.forget_background(attempt);
        self.outputs.push_back(SchedulerOutput::Failed(AttemptFailed { attempt, kind, detail }));
        self.retire(rank);
    }

    fn fail_all(&mut self, failures: impl IntoIterator<Item = Failure>) {
        for Failure { attempt, kind, detail } in failures {
            self.fail(self.ranks[&attempt], kind, detail);
        }
    }

    /// Forgets a sequence. One whose slots a sender may be reading keeps them, idle, until the shell says
    /// `Cancel`: given out earlier, they would be read under names that are no longer theirs.
    fn retire(&mut self, rank: Rank) {
        let sequence = self.sequence(rank);
        if sequence.sends() && matches!(sequence.phase, Phase::Running | Phase::Held) && !planted(Bug::FreeEarly) {
            self.set_phase(rank, Phase::Retired);
        } else {
            self.end(rank);
        }
    }

    fn expire(&mut self, now: Time) {
        let is_due = |s: &Sequence| s.until().is_some_and(|until| until <= now);
        let due: Vec<Rank> = self.sequences.iter().filter(|(_, s)| is_due(s)).map(|(rank, _)| *rank).collect();
        for rank in due {
            let sequence = &self.sequences[&rank];
            let (phase, deadline) = (sequence.phase, sequence.deadline);
            if phase == Phase::Held && sequence.finish(self.config.context_max).is_some() {
                // Its answer is complete; only the hand-over of its blocks ran out of time.
                self.retire(rank);
            } else if deadline <= now {
                self.fail(rank, FailKind::Deadline, format!("{} us past the deadline, {phase:?}", now.since(deadline)));
            } else if self.awaits_writes || self.waits_for_transfer(sequence) {
                // The blocks will soon be free or cached here, and another node would have to load the history.
                self.sequence(rank).transfer = Transfer::Inbound { room_asked: now };
            } else {
                let BatchStats { waiting, running, receiving, .. } = self.stats();
                let crowd = format!("{waiting} waiting, {running} running, {receiving} receiving");
                self.fail(rank, FailKind::NoRoom, format!("no free KV blocks within {ROOM_WAIT_MAX_US} us: {crowd}"));
            }
        }
    }

    fn arrived(&mut self, attempt: AttemptId, first_token: TokenId, finished: bool) {
        let Some(&rank) = self.ranks.get(&attempt) else { return };
        let (now, context_max) = (self.now, self.config.context_max);
        let sequence = self.sequence(rank);
        if sequence.phase != Phase::Receiving {
            return;
        }
        sequence.clock.sent(now, 0);
        sequence.computed = sequence.tokens.len();
        sequence.transfer = Transfer::None;
        sequence.held.fixed_from = None;
        self.publish(rank);
        self.keep_marks(rank);
        if finished {
            return self.free(rank);
        }
        let sequence = self.sequence(rank);
        sequence.push(first_token);
        if let Some(finish) = sequence.finish(context_max) {
            // Going on would deliver past the end; ending in silence would leave the gateway waiting.
            return self.fail(rank, FailKind::BadTicket, format!("transferred as unfinished, but finished here: {finish:?}"));
        }
        self.set_phase(rank, Phase::Running);
    }

    /// Makes newly completed full blocks of a sequence findable.
    fn publish(&mut self, rank: Rank) {
        let sequence = self.sequences.get_mut(&rank).expect("ranks in use name sequences");
        sequence.publish(&mut self.pool);
        if let Some((adapter, root)) = sequence.adapter().zip(sequence.names.first()) {
            self.adapter_blocks.note_root(adapter.digest, *root);
        }
    }

    /// Asserts every invariant of the batch and its pool. O(sequences + slots), for tests and the simulator.
    pub fn check(&self) {
        self.pool.check();
        self.check_windows();
        self.check_steps();
        self.adapters.check(&self.sequences);
        self.images.check();
        self.masks.check(&self.sequences);
        self.trials.check(&self.sequences);
        assert_eq!(self.pool.stats().stale_refs, 0, "a table held a reference that had passed");
        let mut refs = alloc::vec![0u32; self.pool.stats().total as usize];
        let due = self.deadline();
        for (rank, sequence) in &self.sequences {
            let (attempt, phase) = (sequence.attempt, sequence.phase);
            sequence.check();
            sequence.table.iter().for_each(|at| refs[at.slot.0 as usize] += 1);
            assert_eq!(self.ranks.get(&attempt), Some(rank));
            let over = matches!(phase, Phase::Retired | Phase::Doomed);
            assert!(over || due.is_some_and(|due| due <= sequence.deadline), "the deadline of {attempt}");
            assert!(phase != Phase::Doomed || sequence.in_flight, "{attempt} waits for no step");
        }
        self.holds.values().flat_map(|hold| &hold.table).for_each(|at| refs[at.slot.0 as usize] += 1);
        for (slot, &count) in refs.iter().enumerate() {
            assert_eq!(count, self.pool.refs(Slot(slot as u32)), "references on slot {slot}");
        }
        let stats = self.stats();
        assert_eq!(self.ranks.len(), self.sequences.len());
        let alone = self.sequences.len() == stats.waiting as usize && self.holds.is_empty() && !self.awaits_writes;
        assert!(!alone || self.sequences.values().all(Sequence::awaits_adapter), "sequences wait while nothing holds room");
    }
}
