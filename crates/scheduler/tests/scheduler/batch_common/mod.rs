//! A model engine whose KV is a number per position that depends on every earlier position *as read through the block table*:
//! one lost, stale or misplaced block changes every token after it.
#![allow(dead_code)]

use std::collections::BTreeMap;

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{SampledToken, StepInput, StepOutput, StepRow};
use millrace_types::identity::{Fingerprint, TenantKey};
use millrace_types::ids::{AttemptId, Epoch, NodeId, ReplicaId, RequestId, SlotRef, Time, TokenId};
use millrace_types::message::{Assignment, Finish, OpenTransfer, Options, Peer, ScoredToken, Ticket};
use millrace_types::sampling::{Sampling, mix};

pub const BLOCK: usize = 4;
/// The end-of-answer token; the model draws from 0..VOCAB.
pub const EOS: TokenId = 0;
pub const VOCAB: u64 = 24;

pub struct Dice(pub u64);

impl Dice {
    pub fn roll(&mut self, below: u64) -> u64 {
        self.0 = self.0.wrapping_add(0x9e37_79b9_7f4a_7c15);
        mix(self.0) % below
    }

    pub fn one_in(&mut self, n: u64) -> bool {
        self.roll(n) == 0
    }
}

/// The KV of position `earlier.len()`.
fn cell(earlier: impl Iterator<Item = u64>, token: TokenId) -> u64 {
    let sum = earlier.enumerate().fold(0u64, |sum, (i, kv)| sum.wrapping_add(mix(kv ^ mix(i as u64))));
    mix(sum ^ mix(u64::from(token) + 1))
}

fn draw(kv: u64) -> TokenId {
    (kv % VOCAB) as TokenId
}

pub fn plain_kv(tokens: &[TokenId]) -> Vec<u64> {
    let mut kv = Vec::new();
    for &token in tokens {
        kv.push(cell(kv.iter().copied(), token));
    }
    kv
}

/// The answer that an undisturbed model gives after `tokens`.
pub fn expected(ticket: &Ticket, context_max: usize) -> Vec<TokenId> {
    let mut tokens = ticket.tokens.clone();
    let mut kv = plain_kv(&tokens);
    let mut answer = Vec::new();
    loop {
        let token = draw(*kv.last().unwrap());
        answer.push(token);
        tokens.push(token);
        let count = tokens.len() - ticket.prompt_tokens as usize;
        if ticket.sampling.is_end(token) || count >= ticket.sampling.max_new as usize || tokens.len() > context_max {
            return answer;
        }
        kv.push(cell(kv.iter().copied(), token));
    }
}

/// KV memory by (slot, offset).
#[derive(Default)]
pub struct ModelEngine {
    pub memory: BTreeMap<(u32, usize), u64>,
}

impl ModelEngine {
    pub fn execute(&mut self, step: &StepInput) -> StepOutput {
        let mut output = StepOutput::for_step(step);
        for (row, result) in step.rows.iter().zip(&mut output.rows) {
            assert!(!row.tokens.is_empty());
            assert_eq!(row.table.len(), (row.end() as usize).div_ceil(BLOCK));
            let place = |p: usize| (row.table[p / BLOCK].0, p % BLOCK);
            let mut last = 0;
            for (i, &token) in row.tokens.iter().enumerate() {
                let position = row.start as usize + i;
                last = cell((0..position).map(|p| *self.memory.get(&place(p)).unwrap_or(&0)), token);
                self.memory.insert(place(position), last);
            }
            if row.sample.is_some() {
                result.token = Some(SampledToken::new(draw(last), -1.0));
            }
        }
        output
    }

    /// Writes what a hand-over would: blocks `have..` of `tokens`.
    pub fn receive(&mut self, tokens: &[TokenId], table: &[SlotRef], have: usize) {
        for (position, kv) in plain_kv(tokens).into_iter().enumerate().skip(have * BLOCK) {
            self.memory.insert((table[position / BLOCK].slot.0, position % BLOCK), kv);
        }
    }
}

pub fn config(slots: u32) -> BatchConfig {
    BatchConfig {
        block_tokens: BLOCK as u16,
        slots,
        step_tokens_max: 16,
        prompt_step_us: 0,
        rows_max: 8,
        context_max: 1000,
        headroom_blocks: 1,
        waiting_max: 100,
        fingerprint: Fingerprint::default(),
    }
}

pub fn attempt(n: u128) -> AttemptId {
    AttemptId { request: RequestId(n), attempt: 0 }
}

pub fn ticket(n: u128, tokens: Vec<TokenId>, max_new: u32) -> Ticket {
    Ticket {
        attempt: attempt(n),
        gateway: ReplicaId(1),
        decode: None,
        prompt_tokens: tokens.len() as u32,
        tokens,
        sampling: Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: vec![EOS], ignore_eos: false },
        tenant_key: TenantKey([3; 32]),
        cache_salt: Vec::new(),
        budget_us: 1_000_000_000,
        trace: [0; 25],
    }
}

/// A ticket whose answer goes on to the very end of `max_new`.
pub fn steady(n: u128, tokens: Vec<TokenId>, max_new: u32) -> Ticket {
    let mut ticket = ticket(n, tokens, max_new);
    ticket.sampling.ignore_eos = true;
    ticket
}

pub fn split(mut ticket: Ticket) -> Ticket {
    ticket.decode = Some(Peer { node: NodeId(2), epoch: Epoch(1), name: "d".into(), address: "127.0.0.1:1".into() });
    ticket
}

pub fn add(ticket: Ticket) -> SchedulerInput {
    add_with(ticket, Options::default())
}

pub fn add_with(ticket: Ticket, options: Options) -> SchedulerInput {
    let mut assignment = Assignment::new(ticket);
    assignment.options = options;
    SchedulerInput::Add(assignment)
}

pub fn reserve(ticket: Ticket) -> SchedulerInput {
    SchedulerInput::Reserve(OpenTransfer::new(Assignment::new(ticket)))
}

/// The next step, if there is one, and the outputs that come before it.
pub fn schedule(batch: &mut Batch, now: Time) -> (Option<StepInput>, Vec<SchedulerOutput>) {
    batch.feed(now, SchedulerInput::Schedule);
    let mut outputs = Vec::new();
    while let Some(output) = batch.poll_output() {
        match output {
            SchedulerOutput::Step(step) => return (Some(step), outputs),
            other => outputs.push(other),
        }
    }
    (None, outputs)
}

/// The results of a step in which each row that samples gets the token that `token_of` names.
pub fn sample(step: &StepInput, token_of: impl Fn(&StepRow) -> TokenId) -> StepOutput {
    let mut output = StepOutput::for_step(step);
    for (row, result) in step.rows.iter().zip(&mut output.rows) {
        result.token = row.sample.as_ref().map(|_| SampledToken::new(token_of(row), 0.0));
    }
    output
}

/// A batch with its engine and a clock that goes on by 100 us a step.
pub struct Rig {
    pub batch: Batch,
    pub engine: ModelEngine,
    pub now: Time,
    pub steps: usize,
    /// The outputs that came before the last step, until they are drained.
    undrained: Vec<SchedulerOutput>,
}

impl Rig {
    pub fn new(config: BatchConfig) -> Self {
        Self { batch: Batch::new(config), engine: ModelEngine::default(), now: Time(0), steps: 0, undrained: Vec::new() }
    }

    pub fn give(&mut self, input: SchedulerInput) -> Vec<SchedulerOutput> {
        self.batch.feed(self.now, input);
        self.batch.check();
        self.drain()
    }

    pub fn drain(&mut self) -> Vec<SchedulerOutput> {
        let mut outputs = std::mem::take(&mut self.undrained);
        outputs.extend(std::iter::from_fn(|| self.batch.poll_output()));
        outputs
    }

    /// Begins the next step, if there is one.
    pub fn schedule(&mut self) -> Option<StepInput> {
        let (step, outputs) = schedule(&mut self.batch, self.now);
        self.undrained.extend(outputs);
        step
    }

    /// One step, if there is one to do; its outputs.
    pub fn step(&mut self) -> Option<(StepInput, Vec<SchedulerOutput>)> {
        let step = self.schedule()?;
        self.batch.check();
        assert!(self.schedule().is_none(), "one step at a time");
        let mut outputs = self.drain();
        let sampled = self.engine.execute(&step);
        self.now = self.now.after(100);
        self.steps += 1;
        outputs.extend(self.give(SchedulerInput::Stepped(Ok(sampled))));
        Some((step, outputs))
    }

    pub fn run(&mut self) -> Vec<SchedulerOutput> {
        let mut outputs = Vec::new();
        while let Some((_, more)) = self.step() {
            outputs.extend(more);
        }
        outputs
    }
}

/// The tokens of one attempt in `outputs`, which must be contiguous from `first`, and why they end.
pub fn answer(outputs: &[SchedulerOutput], id: AttemptId, first: u32) -> (Vec<TokenId>, Option<Finish>) {
    let (mut tokens, mut finish) = (Vec::new(), None);
    for output in outputs {
        if let SchedulerOutput::Token(ScoredToken { token: out, .. }) = output
            && out.attempt == id
        {
            assert_eq!(out.index, first + tokens.len() as u32, "indices of {id}");
            assert_eq!(finish, None, "{id} goes on past its end");
            tokens.push(out.token);
            finish = out.finish;
        }
    }
    (tokens, finish)
}
