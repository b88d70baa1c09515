//! The scheduler with a draft head of a given acceptance rate, on a device whose step times are simulated.

use std::collections::BTreeMap;

use millrace_scheduler::batch::{Batch, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{StepInput, StepOutput};
use millrace_types::ids::{AttemptId, Time, TokenId};
use millrace_types::message::{Assignment, ScoredToken, Ticket};
use millrace_types::speculate::{Speculation, SpeculationStats};

use crate::batch_common::{BLOCK, Dice, ModelEngine, config, expected, split, steady};

const STEP_US: u64 = 10_000;
/// What each verified token adds, and each pass of the head.
const DRAFT_US: u64 = 1_500;

struct Node {
    batch: Batch,
    engine: ModelEngine,
    /// The head's acceptance rate for its first token, and for later ones.
    rates: [f64; 2],
    dice: Dice,
    now: Time,
    requests: u128,
    /// Drafts that were asked for.
    asked: usize,
    tokens: Vec<ScoredToken>,
}

impl Node {
    fn new(rates: [f64; 2], fixed: Option<usize>) -> Self {
        let (mut batch, mut limits) = (Batch::new(config(4000)), Speculation::new(fixed.unwrap_or(15), 16));
        (limits.head, limits.policy.is_fixed, limits.policy.prefers_model) = (true, fixed.is_some(), fixed.is_some());
        batch.enable_speculation(limits);
        let (engine, dice) = (ModelEngine::default(), Dice(1));
        Self { batch, engine, rates, dice, now: Time(0), requests: 0, asked: 0, tokens: Vec::new() }
    }

    /// Runs so many requests at once, and checks their answers. Returns the time relative to plain decoding.
    fn serve(&mut self, requests: u128, tokens: u32) -> f64 {
        let tickets: Vec<Ticket> =
            (self.requests..self.requests + requests).map(|n| steady(n, vec![n as u32, 7], tokens)).collect();
        let truth: BTreeMap<_, _> = tickets.iter().map(|t| (t.attempt, [t.tokens.clone(), expected(t, 1000)].concat())).collect();
        let began = self.now;
        self.requests += requests;
        tickets.into_iter().for_each(|ticket| self.add(ticket));
        while let Some(step) = self.feed(SchedulerInput::Schedule) {
            let output = self.compute(&step, &truth);
            self.feed(SchedulerInput::Stepped(Ok(output)));
        }
        for (attempt, truth) in truth {
            let own = self.tokens.iter().filter(|scored| scored.token.attempt == attempt);
            assert_eq!(own.map(|scored| scored.token.token).collect::<Vec<_>>(), truth[2..]);
        }
        self.now.since(began) as f64 / (u64::from(tokens) * STEP_US) as f64
    }

    fn add(&mut self, ticket: Ticket) {
        self.feed(SchedulerInput::Add(Assignment::new(ticket)));
    }

    fn feed(&mut self, input: SchedulerInput) -> Option<StepInput> {
        self.batch.feed(self.now, input);
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => return Some(step),
                SchedulerOutput::Token(token) => self.tokens.push(token),
                _ => {}
            }
        }
        None
    }

    fn compute(&mut self, step: &StepInput, truth: &BTreeMap<AttemptId, Vec<TokenId>>) -> StepOutput {
        let (mut output, mut verified, mut passes) = (self.engine.execute(step), 0, 0);
        let outputs = output.rows.chunk_by_mut(|a, b| a.attempt == b.attempt);
        for (rows, outputs) in step.rows.chunk_by(|a, b| a.attempt == b.attempt).zip(outputs) {
            verified += rows.len() - 1;
            let Some(request) = rows[0].options.as_ref().and_then(|options| options.draft.as_ref()) else { continue };
            assert!(request.table.len() * BLOCK >= rows.last().unwrap().end() as usize + request.tokens);
            let truth = &truth[&rows[0].attempt];
            let accepted = rows[1..].iter().take_while(|row| truth[row.start as usize] == row.tokens[0]).count();
            let next = truth[rows[accepted].end() as usize + 1..].iter().take(request.tokens).enumerate();
            let mut is_wrong = |position: usize| self.dice.roll(1000) as f64 >= 1000.0 * self.rates[position.min(1)];
            outputs[0].draft = next.map(|(position, token)| token + u32::from(is_wrong(position))).collect();
            (passes, self.asked) = (passes.max(request.tokens), self.asked + 1);
        }
        self.now = self.now.after(STEP_US + DRAFT_US * (verified + passes) as u64);
        output
    }
}

#[test]
fn a_fixed_length_holds_whether_or_not_it_pays() {
    // The first token has no draft, and the last drafts end before the answer does.
    for (rate, drafts, draft_tokens, accepted) in [(1.0, 10, 30, 30), (0.0, 39, 114, 0)] {
        let mut node = Node::new([rate; 2], Some(3));
        node.serve(2, 41);
        let stats = node.batch.speculation_stats();
        assert_eq!([stats.drafts, stats.draft_tokens, stats.accepted_tokens], [drafts, draft_tokens, accepted].map(|n| 2 * n));
    }
}

#[test]
fn tokens_tell_what_became_of_the_drafts() {
    let (mut node, mut told) = (Node::new([1.0, 0.0], Some(3)), SpeculationStats::default());
    node.serve(1, 21);
    let outcomes: Vec<_> = node.tokens.iter().map(|token| token.draft.map(|draft| (draft.position, draft.rejected))).collect();
    assert_eq!(outcomes[..5], [None, Some((0, 0)), Some((1, 2)), Some((0, 0)), Some((1, 2))]);
    node.tokens.iter().filter_map(|token| token.draft).for_each(|outcome| told.add(outcome));
    assert_eq!([told.drafts, told.draft_tokens, told.accepted_tokens], [10, 28, 10]);
}

#[test]
fn a_head_is_used_as_far_as_it_pays() {
    // With one token that is always right, a step takes 1.3 and gives 2.
    for (rates, most) in [([1.0, 0.0], 0.7), ([0.9, 0.9], 0.62)] {
        let mut node = Node::new(rates, None);
        node.serve(1, 100);
        let time = node.serve(1, 400);
        assert!(time < most, "{rates:?}: {time}");
    }
}

#[test]
fn a_useless_head_costs_little_and_is_used_again_when_it_improves() {
    let mut node = Node::new([0.0; 2], None);
    node.serve(1, 100);
    let asked = node.asked;
    let time = (0..30).map(|_| node.serve(1, 20)).sum::<f64>() / 30.0;
    assert!(time < 1.03 && node.asked > asked, "{time}");
    node.rates = [0.95; 2];
    let time = node.serve(1, 400);
    assert!(time < 0.8, "{time}");
}

#[test]
fn a_useless_head_is_asked_only_now_and_then_however_old_its_price_is() {
    let mut node = Node::new([0.0; 2], None);
    node.serve(1, 600);
    // Its rate falls far enough after 16 wrong drafts, when the next has been asked for.
    assert!(node.asked <= 17 + 600 / 48, "{}", node.asked);
}

#[test]
fn a_prefill_node_asks_for_no_draft() {
    let mut node = Node::new([1.0; 2], Some(3));
    node.add(split(steady(1, vec![1, 2], 9)));
    assert!(node.feed(SchedulerInput::Schedule).unwrap().rows[0].options.is_none());
}
