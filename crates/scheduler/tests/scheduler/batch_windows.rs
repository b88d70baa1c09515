//! Sliding windows in the scheduler and the pool, over a KV memory that has only the pages that the pool maps. The engine checks
//! every position that it reads, so a window that is missing, stale or another block's fails the test at once.

mod forks;
mod places;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_scheduler::pool::PageOp;
use millrace_types::device::{DeviceMemory, DeviceReport};
use millrace_types::engine::{SampledToken, StepInput, StepOutput};
use millrace_types::ids::{AttemptId, BlockHash, SlotRef, Time, TokenId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts, Windows};
use millrace_types::message::{Assignment, Evict, FailKind, OpenTransfer, Options, Retain, ScoredToken, Ticket};
use millrace_types::sampling::mix;

use crate::batch_common::{BLOCK, Dice, VOCAB, add, add_with, attempt, config, split, steady};

/// What each position's KV must be: a hash of the tokens up to it.
fn kv(tokens: &[TokenId]) -> Vec<u64> {
    tokens.iter().scan(1, |hash, token| Some((*hash = mix(*hash ^ u64::from(*token)), *hash).1)).collect()
}

fn next_token(tokens: &[TokenId]) -> TokenId {
    (kv(tokens)[tokens.len() - 1] % VOCAB) as TokenId
}

fn prompt(number: u64, tokens: usize) -> Vec<TokenId> {
    (0..tokens as u64).map(|at| (mix(number << 32 | at) % 1000) as TokenId).collect()
}

/// Reserves for a KV transfer that has the pages of windowed layers from block `from` on.
fn reserve_from(ticket: Ticket, from: usize) -> SchedulerInput {
    let mut open = OpenTransfer::new(Assignment::new(ticket));
    open.window_from = from as u32;
    SchedulerInput::Reserve(open)
}

/// A recurrent layer reads what the token before has left.
const STATE: Option<usize> = Some(2);

/// A KV transfer that has begun: its table, and the first block with windowed pages.
type Transfer = (Vec<SlotRef>, usize);

struct Rig {
    batch: Batch,
    windows: Windows,
    by_layer: Vec<Option<usize>>,
    pages_max: usize,
    memory: BTreeMap<(u32, usize), [u64; BLOCK]>,
    /// The tokens of each live attempt.
    tokens: BTreeMap<AttemptId, Vec<TokenId>>,
    leaving: BTreeMap<AttemptId, Transfer>,
    /// Those that have their first token, and those that have their slots.
    held: Vec<AttemptId>,
    reserved: Vec<AttemptId>,
    names: Vec<BlockHash>,
    cached_tokens: BTreeMap<AttemptId, u32>,
    failures: Vec<FailKind>,
    finished: usize,
    computed_tokens: usize,
    moved_windows: usize,
    steps: VecDeque<StepInput>,
    device: Option<DeviceReport>,
    now: Time,
}

impl Rig {
    fn new(config: BatchConfig, by_layer: &[Option<usize>]) -> Self {
        let (layers, block_tokens) = (by_layer.len() as u16, BLOCK as u16);
        let layout = KvLayout { layers, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 1, block_tokens, dtype: KvDtype::F32 };
        let is_state = Vec::from_iter(by_layer.iter().map(|window| *window == STATE));
        let windows =
            Windows::of_states(&layout, &is_state).or(Windows::new(&layout, by_layer, config.context_max as usize)).unwrap();
        let (pages_max, slots) = (config.slots as usize * by_layer.len(), windows.slots(config.slots as usize) as u32);
        Self {
            batch: Batch::with_windows(config, windows.clone(), slots),
            windows,
            by_layer: by_layer.to_vec(),
            pages_max,
            memory: BTreeMap::new(),
            tokens: BTreeMap::new(),
            leaving: BTreeMap::new(),
            held: Vec::new(),
            reserved: Vec::new(),
            names: Vec::new(),
            cached_tokens: BTreeMap::new(),
            failures: Vec::new(),
            finished: 0,
            computed_tokens: 0,
            moved_windows: 0,
            steps: VecDeque::new(),
            device: None,
            now: Time(0),
        }
    }

    /// Gives the engine a device with the memory of so many whole blocks. A page counts as a byte.
    fn on_device(&mut self, blocks: u32) {
        let memory = DeviceMemory {
            total_bytes: blocks as usize * self.by_layer.len(),
            block_bytes: self.windows.full_pages(),
            window_bytes: self.windows.window_pages(),
            has_states: false,
        };
        let report = DeviceReport { blocks, memories: vec![memory], ..DeviceReport::default() };
        self.batch.device_reported(report.clone());
        self.device = Some(report);
    }

    /// A step must fit on the device. Its prefetches end at once.
    fn check_device(&mut self, step: &StepInput) {
        let Some(mut report) = self.device.clone() else { return };
        let count = |first: &dyn Fn(usize) -> usize| {
            step.rows
                .iter()
                .flat_map(|row| &row.table[first(row.start as usize)..])
                .map(|slot| slot.0)
                .collect::<BTreeSet<_>>()
                .len()
        };
        let (blocks, windows, memory) = (count(&|_| 0), count(&|start| self.windows.first_needed(start)), report.memories[0]);
        assert!(
            blocks * memory.block_bytes + windows * memory.window_bytes <= memory.total_bytes,
            "{blocks}, {windows}: {memory:?}"
        );
        report.prefetched = self.batch.prefetches().iter().map(|prefetch| prefetch.attempt).collect();
        self.batch.device_reported(report);
    }

    fn apply(&mut self, op: PageOp) {
        for (layer, windowed) in self.by_layer.iter().map(Option::is_some).enumerate() {
            match op {
                PageOp::Set { slot, full, window } if (windowed && window) || (!windowed && full) => {
                    self.memory.entry((slot.0, layer)).or_default();
                }
                PageOp::Set { slot, .. } => _ = self.memory.remove(&(slot.0, layer)),
                PageOp::MoveWindow { from, to } if windowed => {
                    let page = self.memory.remove(&(from.0, layer)).unwrap();
                    assert!(self.memory.insert((to.0, layer), page).is_none());
                    self.moved_windows += 1;
                }
                _ => {}
            }
            assert!(self.memory.len() <= self.pages_max, "more pages are mapped than exist");
        }
    }

    fn drain(&mut self) {
        self.batch.check();
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Pages(ops) => ops.into_iter().for_each(|op| self.apply(op)),
                SchedulerOutput::Step(step) => self.steps.push_back(step),
                SchedulerOutput::Begun { attempt, table, .. } => {
                    _ = self.leaving.insert(attempt, (table, self.batch.window_from(attempt)))
                }
                SchedulerOutput::Reserved { attempt, table, have_blocks, .. } => {
                    self.receive(attempt, &table, have_blocks as usize)
                }
                SchedulerOutput::Token(ScoredToken { token, .. }) => {
                    self.tokens.get_mut(&token.attempt).unwrap().push(token.token);
                    self.cached_tokens.extend(token.prefill.map(|stats| (token.attempt, stats.cached_tokens)));
                    self.held.extend(self.leaving.contains_key(&token.attempt).then_some(token.attempt));
                    self.finished += usize::from(token.finish.is_some());
                }
                SchedulerOutput::Refused { kind, .. } => self.failures.push(kind),
                SchedulerOutput::Failed(failed) => {
                    self.failures.push(failed.kind);
                    return self.cancel(failed.attempt);
                }
                SchedulerOutput::Block(op) => self.names.push(*op.block()),
                other => panic!("no request asks for {other:?}"),
            }
        }
    }

    /// The positions of a layer that a transfer moves.
    fn moved(&self, layer: usize, from: usize, tokens: usize) -> std::ops::Range<usize> {
        (if self.by_layer[layer].is_some() { from * BLOCK } else { 0 })..tokens
    }

    fn receive(&mut self, attempt: AttemptId, table: &[SlotRef], have_blocks: usize) {
        let (kv, from) = (kv(&self.tokens[&attempt]), self.batch.window_from(attempt));
        for layer in 0..self.by_layer.len() {
            for at in self.moved(layer, from, kv.len()).filter(|at| *at >= have_blocks * BLOCK) {
                self.memory.get_mut(&(table[at / BLOCK].slot.0, layer)).unwrap()[at % BLOCK] = kv[at];
            }
        }
        self.reserved.push(attempt);
    }

    fn give(&mut self, input: SchedulerInput) {
        self.batch.feed(self.now, input);
        self.drain();
    }

    fn add(&mut self, ticket: Ticket) {
        self.tokens.insert(ticket.attempt, ticket.tokens.clone());
        self.give(add(ticket));
    }

    fn cancel(&mut self, attempt: AttemptId) {
        self.leaving.remove(&attempt);
        [&mut self.held, &mut self.reserved].into_iter().for_each(|list| list.retain(|other| *other != attempt));
        self.give(SchedulerInput::Cancel(attempt));
    }

    /// Ends a KV transfer of each direction. What leaves must be there, and cover the window.
    fn end_transfers(&mut self) {
        if let Some(attempt) = self.held.pop() {
            let ((table, from), tokens) = (&self.leaving[&attempt], &self.tokens[&attempt]);
            let kv = kv(&tokens[..tokens.len() - 1]);
            assert!(*from <= self.windows.first_needed(kv.len()));
            for layer in 0..self.by_layer.len() {
                let stands = |at: usize| self.memory[&(table[at / BLOCK].slot.0, layer)][at % BLOCK] == kv[at];
                assert!(self.moved(layer, *from, kv.len()).all(stands), "{attempt} sends wrong KV in layer {layer}");
            }
            self.cancel(attempt);
        }
        if let Some(attempt) = self.reserved.pop() {
            let tokens = self.tokens.get_mut(&attempt).unwrap();
            let first_token = next_token(tokens);
            tokens.push(first_token);
            self.give(SchedulerInput::Arrived { attempt, first_token, finished: false });
        }
    }

    /// Begins a step, or computes the oldest in flight. False when there is nothing to compute.
    fn go_on(&mut self) -> bool {
        self.now = self.now.after(100);
        let in_flight = self.steps.len();
        self.give(SchedulerInput::Schedule);
        if let Some(step) = self.steps.get(in_flight).cloned() {
            self.check_device(&step);
            return true;
        }
        let Some(step) = self.steps.pop_front() else { return false };
        let mut results = StepOutput::for_step(&step);
        for (row, result) in step.rows.iter().zip(&mut results.rows) {
            let (start, end) = (row.start as usize, row.end() as usize);
            self.computed_tokens += end - start;
            let kv = kv(&self.tokens[&row.attempt][..end]);
            for (layer, window) in self.by_layer.iter().enumerate() {
                for (at, &right) in kv.iter().enumerate().skip(window.map_or(0, |window| (start + 1).saturating_sub(window))) {
                    let cell = &mut self.memory.get_mut(&(row.table[at / BLOCK].0, layer)).expect("it is mapped")[at % BLOCK];
                    assert!(at >= start || *cell == right, "{} reads wrong KV at {at} in layer {layer}", row.attempt);
                    *cell = right;
                }
            }
            let token = (kv[end - 1] % VOCAB) as TokenId;
            result.token = row.sample.as_ref().map(|_| SampledToken::new(token, 0.0));
        }
        self.give(SchedulerInput::Stepped(Ok(results)));
        true
    }

    fn run(&mut self) {
        for _ in 0..100_000 {
            if !self.go_on() {
                if self.batch.is_idle() {
                    return assert_eq!(self.batch.pool_stats().in_use, 0);
                }
                self.end_transfers();
            }
        }
        panic!("it does not end: {:?}", self.batch.stats());
    }

    /// Answers a prompt, and returns how many of its tokens were cached.
    fn ask(&mut self, tokens: &[TokenId], max_new: u32) -> u32 {
        let number = self.tokens.len() as u128;
        self.add(steady(number, tokens.to_vec(), max_new));
        self.run();
        self.cached_tokens[&attempt(number)]
    }
}

const HYBRID: [Option<usize>; 4] = [Some(16), Some(16), Some(16), None];

#[test]
fn at_eight_windows_a_sequence_holds_a_quarter_of_its_windowed_pages() {
    let mut rig = Rig::new(config(400), &[Some(16)]);
    rig.add(steady(0, prompt(0, 8 * 16), 40));
    while rig.go_on() {
        let (stats, blocks) = (rig.batch.pool_stats(), rig.tokens[&attempt(0)].len().div_ceil(BLOCK));
        assert!(rig.cached_tokens.is_empty() || rig.steps.is_empty() || 4 * stats.in_use as usize <= blocks, "{stats:?}");
    }
    assert_eq!(rig.finished, 1);
}

#[test]
fn the_same_memory_holds_longer_sequences() {
    // 20 whole blocks are 80 tokens.
    for (by_layer, tokens) in [(&HYBRID[..], 220), (&HYBRID[..1], 900)] {
        let mut rig = Rig::new(config(20), by_layer);
        rig.ask(&prompt(0, tokens), 10);
        assert_eq!((rig.tokens[&attempt(0)].len(), rig.failures.len()), (tokens + 10, 0));
        assert!(rig.batch.load().total_blocks as usize * BLOCK >= tokens + 10, "the router must know");
    }
}

#[test]
fn a_device_holds_as_long_a_sequence_as_a_pool_of_its_size() {
    for (by_layer, tokens) in [(&HYBRID[..], 220), (&HYBRID[..1], 900)] {
        let mut rig = Rig::new(BatchConfig { step_tokens_max: 256, ..config(400) }, by_layer);
        rig.on_device(20);
        rig.ask(&prompt(0, tokens), 10);
        assert_eq!((rig.tokens[&attempt(0)].len(), rig.failures.len()), (tokens + 10, 0));
        assert!(rig.batch.load().total_blocks as usize * BLOCK >= tokens + 10, "the router must know");
    }
}

#[test]
fn the_same_memory_holds_more_long_sequences_and_as_many_short_ones() {
    // Whole, one sequence takes 32 blocks or 3.
    for (whole_blocks, tokens, count) in [(72, 124, 4), (24, 8, 6)] {
        let mut rig = Rig::new(config(whole_blocks), &HYBRID);
        (0..count).for_each(|number| rig.add(steady(number.into(), prompt(number.into(), tokens), 4)));
        assert_eq!(rig.batch.stats().running, count);
        rig.run();
        assert_eq!((rig.finished, rig.batch.stats().preemptions), (count as usize, 0));
    }
}

#[test]
fn a_second_turn_reuses_the_first_even_if_it_diverges_before_the_end() {
    for dropped in [0, 3, 7] {
        let mut rig = Rig::new(config(60), &HYBRID);
        rig.ask(&prompt(0, 200), 9);
        let first = rig.tokens[&attempt(0)].clone();
        let shared = first.len() - 1 - dropped;
        assert_eq!(rig.ask(&[&first[..shared], &prompt(1, 5)].concat(), 1) as usize, shared / BLOCK * BLOCK);
    }
}

#[test]
fn the_ends_of_other_conversations_outlive_the_windows_that_a_prompt_passes() {
    // Three conversations take 150 whole blocks.
    let mut rig = Rig::new(config(80), &HYBRID);
    (0..3).for_each(|number| _ = rig.ask(&prompt(number, 200), 1));
    assert_eq!([0, 1, 2].map(|number| rig.ask(&prompt(number, 203), 1)), [200; 3]);
}

#[test]
fn a_shared_prefix_that_lost_its_window_is_recomputed_once() {
    let mut rig = Rig::new(config(70), &HYBRID);
    let asked = [1, 2, 3, 4].map(|number| rig.ask(&[prompt(0, 40), prompt(number, 300 / number as usize)].concat(), 1));
    assert_eq!(asked, [0, 0, 40, 40]);
    assert!(rig.moved_windows > 0);
}

#[test]
fn a_long_session_leaves_the_memory_of_its_old_states_to_others() {
    // With a state for each turn and each answer, the session alone would take 520 pages.
    let mut rig = Rig::new(config(90), &[STATE, STATE, STATE, None]);
    rig.ask(&prompt(0, 201), 1);
    let mut history = prompt(1, 21);
    for turn in 0..40 {
        let known = history.len();
        history.extend(prompt(turn + 2, 16));
        // The next turn does not repeat the answer.
        assert_eq!(rig.ask(&history, 6) as usize, if turn == 0 { 0 } else { known / BLOCK * BLOCK });
    }
    assert_eq!(rig.ask(&prompt(0, 203), 1), 200);
}

#[test]
fn later_turns_keep_the_states_at_a_branch_point_and_at_a_breakpoint() {
    let mut rig = Rig::new(config(70), &[STATE, STATE, STATE, None]);
    let mut history = prompt(0, 180);
    let options = Options { retain: vec![Retain::new(40, 300)], ..Options::default() };
    rig.tokens.insert(attempt(0), history.clone());
    rig.give(add_with(steady(0, history.clone(), 1), options));
    rig.run();
    let leaving_at = |tokens, number| [prompt(0, tokens), prompt(number, 9)].concat();
    rig.ask(&leaving_at(72, 50), 1);
    for turn in 1..17 {
        history.extend(prompt(turn, 24));
        rig.ask(&history, 1);
    }
    assert_eq!([40, 72, 176].map(|tokens| rig.ask(&leaving_at(tokens, 51), 1)), [40, 72, 72]);
}

#[test]
fn a_transfer_that_starts_inside_the_window_is_refused() {
    let mut rig = Rig::new(config(40), &HYBRID);
    rig.give(reserve_from(split(steady(0, prompt(0, 40), 4)), 7));
    assert_eq!(rig.failures, [FailKind::BadTicket]);
}

fn random_request(rig: &mut Rig, dice: &mut Dice, tokens_max: usize) {
    let earlier = rig.tokens.values().nth(dice.roll(rig.tokens.len() as u64 + 2) as usize).cloned().unwrap_or_default();
    let shared = earlier.len() - dice.roll(earlier.len() as u64 + 1).min(dice.roll(60)) as usize;
    let mut tokens = [&earlier[..shared], &prompt(dice.roll(1 << 20), 1 + dice.roll(tokens_max as u64 / 2) as usize)].concat();
    tokens.truncate(tokens_max);
    let ticket = steady(rig.tokens.len() as u128, tokens, 2 + dice.roll(30) as u32);
    rig.tokens.insert(ticket.attempt, ticket.tokens.clone());
    let from = [0, rig.windows.first_kept(ticket.tokens.len()), rig.windows.first_needed(ticket.tokens.len())];
    rig.give(match dice.roll(8) {
        0..3 => add(ticket),
        3..6 => add(split(ticket)),
        _ => reserve_from(split(ticket), from[dice.roll(3) as usize]),
    });
}

mod slow {
    use super::*;

    #[test]
    fn random_histories_read_only_right_kv_and_end() {
        let (mut finished, mut hits, mut preemptions, mut moved, mut given_up) = (0, 0, 0, 0, 0);
        for seed in 0..340 {
            let mut dice = Dice(seed);
            let window = Some([1, 3, 4, 5, 8, 13, 24][dice.roll(7) as usize]);
            let by_layer = [&[window][..], &[None, window], &[window, Some(1), None]][dice.roll(3) as usize].to_vec();
            let by_layer = if seed < 270 { by_layer } else { [STATE, STATE, None][..1 + seed as usize % 3].to_vec() };
            let (slots, step_tokens_max) = (3 + dice.roll(30) as u32, [1, 6, 16, 64][dice.roll(4) as usize]);
            let mut rig = Rig::new(BatchConfig { step_tokens_max, context_max: 160, ..config(slots) }, &by_layer);
            rig.batch.enable_pipeline(if (120..210).contains(&seed) { 2 + seed as usize % 2 } else { 1 });
            if (180..300).contains(&seed) {
                rig.on_device(2 + dice.roll(u64::from(slots) - 1) as u32);
            }
            let tokens_max = (rig.batch.load().total_blocks as usize * BLOCK - 2).min(120);
            for _ in 0..250 {
                match dice.roll(40) {
                    0..3 => random_request(&mut rig, &mut dice, tokens_max),
                    3 => rig.cancel(attempt(dice.roll(rig.tokens.len() as u64 + 1).into())),
                    4..8 => rig.end_transfers(),
                    8 if seed % 4 == 0 => {
                        rig.batch.set_pins(&rig.names[dice.roll(rig.names.len() as u64 + 1) as usize..]);
                        rig.drain();
                    }
                    9 if dice.one_in(4) => {
                        rig.batch.drop_cached(&Evict::All, false);
                        rig.drain();
                    }
                    _ => _ = rig.go_on(),
                }
            }
            rig.run();
            given_up += rig.failures.iter().filter(|kind| **kind == FailKind::NoRoom && seed % 4 != 0).count();
            hits += rig.cached_tokens.values().filter(|tokens| **tokens > 0).count();
            (finished, preemptions, moved) =
                (finished + rig.finished, preemptions + rig.batch.stats().preemptions, moved + rig.moved_windows);
        }
        println!("{finished} answers, {hits} hits, {preemptions} preemptions, {moved} moved windows, {given_up} given up");
        assert!(finished > 500 && hits > 100 && preemptions > 10 && moved > 10 && given_up * 100 < finished);
    }
}
