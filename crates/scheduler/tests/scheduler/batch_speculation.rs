//! Speculative decoding in the scheduler: whatever is drafted, the answers and the cached KV are those of plain decoding.

use std::collections::BTreeMap;

use millrace_scheduler::batch::{BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::{RowOutput, StepInput, StepOutput};
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::message::{FailKind, Logprobs, Options, ScoredToken, Ticket};
use millrace_types::speculate::Speculation;

use crate::batch_common::{BLOCK, Dice, Rig, VOCAB, add, add_with, answer, attempt, config, expected, split, steady, ticket};

fn speculating(config: BatchConfig, draft_model: bool) -> Rig {
    let (mut rig, mut limits) = (Rig::new(config), Speculation::new(5, 8));
    limits.draft_model = draft_model;
    rig.batch.enable_speculation(limits);
    rig
}

fn scored() -> Options {
    let mut options = Options::default();
    options.logits.logprobs = Some(0);
    options
}

/// An engine's part beside the forward pass: a draft model that knows the answers and sometimes errs, and logits processors.
struct Oracle {
    dice: Dice,
    /// The prompt and the answer of each attempt.
    truth: BTreeMap<AttemptId, Vec<TokenId>>,
    /// What the logits processors have seen.
    history: BTreeMap<AttemptId, Vec<TokenId>>,
}

impl Oracle {
    fn new(seed: u64, tickets: &[Ticket], context_max: usize) -> Self {
        let truth = tickets.iter().map(|ticket| (ticket.attempt, [ticket.tokens.clone(), expected(ticket, context_max)].concat()));
        Self { dice: Dice(seed), truth: truth.collect(), history: BTreeMap::new() }
    }

    /// The engine's results for a step, with scores and the next drafts.
    fn results(&mut self, rig: &mut Rig, step: &StepInput) -> StepOutput {
        let mut output = rig.engine.execute(step);
        let sequences = step.rows.chunk_by(|a, b| a.attempt == b.attempt);
        for (rows, results) in sequences.zip(output.rows.chunk_by_mut(|a, b| a.attempt == b.attempt)) {
            let Some(options) = &rows[0].options else { continue };
            let truth = &self.truth[&options.attempt];
            let accepted = rows[1..].iter().take_while(|row| truth[row.start as usize] == row.tokens[0]).count();
            let (first, last) = (rows[0].end() as usize, rows[accepted].end() as usize);
            if !options.options.logits.is_plain() && rows[0].sample.is_some() {
                let history = self.history.entry(options.attempt).or_default();
                history.extend(options.new_tokens.iter().chain(&truth[first..last]));
                assert_eq!(*history, truth[..last], "the processors see each token once");
                for (result, token) in results.iter_mut().zip(&truth[first..=last]) {
                    result.token.as_mut().unwrap().logprobs = Some(Logprobs::new(0.0, *token, Vec::new()));
                }
            }
            if let Some(request) = &options.draft {
                assert_eq!(request.context, truth[..first]);
                let guess = |token: &TokenId| if self.dice.one_in(6) { self.dice.roll(VOCAB) as TokenId } else { *token };
                results[0].draft = truth[last + 1..].iter().chain(&[1; 9]).take(request.tokens).map(guess).collect();
            }
        }
        output
    }

    fn step(&mut self, rig: &mut Rig) -> Option<(StepInput, Vec<SchedulerOutput>)> {
        let step = rig.schedule()?;
        rig.batch.check();
        let mut outputs = rig.drain();
        let results = self.results(rig, &step);
        (rig.now, rig.steps) = (rig.now.after(100), rig.steps + 1);
        outputs.extend(rig.give(SchedulerInput::Stepped(Ok(results))));
        for output in &outputs {
            if let SchedulerOutput::Token(ScoredToken { token: out, scores, .. }) = output {
                let want = self.history.contains_key(&out.attempt).then(|| Logprobs::new(0.0, out.token, Vec::new()));
                assert_eq!(scores.token, want);
            }
        }
        Some((step, outputs))
    }
}

#[test]
fn answers_and_cached_blocks_are_those_of_plain_decoding() {
    let (mut drafted, mut accepted, mut preemptions, mut reused) = (0, 0, 0, 0);
    for seed in 0..300 {
        let mut dice = Dice(seed);
        let config = BatchConfig { context_max: 30 + dice.roll(40) as u32, ..config(18 + dice.roll(30) as u32) };
        let (context_max, mut rig) = (config.context_max as usize, speculating(config, seed % 4 != 0));
        let new = |n| {
            let (prompt, max_new) = ((0..=dice.roll(20)).map(|_| 1 + dice.roll(5) as TokenId).collect(), 1 + dice.roll(50) as u32);
            if dice.one_in(2) { ticket(n, prompt, max_new) } else { steady(n, prompt, max_new) }
        };
        let tickets: Vec<Ticket> = (0..=u128::from(seed % 5)).map(new).collect();
        let (mut oracle, mut outputs) = (Oracle::new(seed, &tickets, context_max), Vec::new());
        for ticket in &tickets {
            let options = if dice.one_in(2) { scored() } else { Options::default() };
            rig.batch.feed(rig.now, add_with(ticket.clone(), options));
        }
        while let Some((step, more)) = oracle.step(&mut rig) {
            assert!(step.rows.len() <= 8 && step.rows.iter().all(|row| row.end() as usize <= context_max));
            outputs.extend(more);
        }
        for ticket in &tickets {
            assert_eq!(answer(&outputs, ticket.attempt, 0).0, expected(ticket, context_max), "seed {seed}");
            // A next turn reads every block that this one cached, so the KV of a rejected token would change its answer.
            let history = &oracle.truth[&ticket.attempt];
            let next = steady(100 + ticket.attempt.request.0, history[..history.len().min(context_max - 2)].to_vec(), 2);
            rig.give(add(next.clone()));
            let (first, mut outputs) = rig.step().unwrap();
            reused += first.rows[0].start as usize / BLOCK;
            outputs.extend(rig.run());
            assert_eq!(answer(&outputs, next.attempt, 0).0, expected(&next, context_max), "seed {seed}");
        }
        assert!(rig.batch.is_idle() && rig.batch.pool_stats().in_use == 0);
        let stats = rig.batch.speculation_stats();
        (drafted, accepted) = (drafted + stats.draft_tokens, accepted + stats.accepted_tokens);
        preemptions += rig.batch.stats().preemptions;
    }
    assert!(
        accepted > 1000 && drafted > accepted + 1000 && preemptions > 10 && reused > 1000,
        "{accepted} {drafted} {preemptions} {reused}"
    );
}

#[test]
fn good_drafts_save_steps() {
    let (mut rig, ticket) = (speculating(config(100), true), steady(1, vec![1, 2, 3], 200));
    let mut oracle = Oracle::new(1, std::slice::from_ref(&ticket), 1000);
    rig.give(add(ticket));
    while oracle.step(&mut rig).is_some() {}
    assert!(rig.steps < 80, "{} steps", rig.steps);
}

#[test]
fn a_draft_model_is_not_asked_beside_a_prompt_in_a_full_batch_or_for_another_node() {
    let drafts = |tickets: Vec<Ticket>, steps: usize| {
        let mut rig = speculating(BatchConfig { step_tokens_max: 32, ..config(1000) }, true);
        let mut oracle = Oracle::new(1, &tickets, 1000);
        tickets.into_iter().for_each(|ticket| _ = rig.give(add(ticket)));
        (0..steps).for_each(|_| _ = oracle.step(&mut rig));
        rig.batch.speculation_stats().drafts
    };
    let short = |n| steady(n, vec![n as TokenId; 3], 50);
    assert!(drafts(vec![short(1)], 10) > 0);
    assert_eq!(drafts(vec![short(1), steady(2, vec![2; 600], 5)], 10), 0);
    assert_eq!(drafts((1..=8).map(short).collect(), 10), 0);
    assert_eq!(drafts(vec![split(short(1))], 10), 0);
}

#[test]
fn lookup_goes_on_beside_a_prompt() {
    let mut rig = Rig::new(BatchConfig { step_tokens_max: 32, ..config(1000) });
    let mut limits = Speculation::new(5, 8);
    limits.policy.is_fixed = true;
    rig.batch.enable_speculation(limits);

    // The first answer can only have tokens that its prompt has.
    let tickets = [steady(1, (0..VOCAB as TokenId).collect(), 50), steady(2, vec![2; 600], 5)];
    let mut oracle = Oracle::new(1, &tickets, 1000);
    rig.give(add(tickets[0].clone()));
    while rig.batch.speculation_stats().drafts == 0 {
        oracle.step(&mut rig).unwrap();
    }

    rig.give(add(tickets[1].clone()));
    let step = rig.schedule().unwrap();
    let rows_of = |ticket: &Ticket| step.rows.iter().filter(|row| row.attempt == ticket.attempt).count();
    assert_eq!(tickets.each_ref().map(rows_of), [6, 1]);
}

/// Runs a sequence up to a step whose first draft token is right, and leaves that step in flight.
fn in_flight() -> (Rig, StepOutput) {
    let (mut rig, ticket) = (speculating(config(100), true), steady(1, vec![1, 2, 3], 200));
    let mut oracle = Oracle::new(2, std::slice::from_ref(&ticket), 1000);
    rig.give(add_with(ticket, scored()));
    loop {
        let step = rig.schedule().unwrap();
        let results = oracle.results(&mut rig, &step);
        let is_scored = |result: &RowOutput| result.token.as_ref().is_some_and(|token| token.logprobs.is_some());
        if results.rows.get(1).is_some_and(is_scored) {
            return (rig, results);
        }
        rig.give(SchedulerInput::Stepped(Ok(results)));
    }
}

#[test]
fn a_cancelled_sequence_delivers_nothing_and_frees_the_blocks_of_its_draft() {
    let (mut rig, results) = in_flight();
    rig.give(SchedulerInput::Cancel(attempt(1)));
    assert!(rig.give(SchedulerInput::Stepped(Ok(results))).iter().all(|output| matches!(output, SchedulerOutput::Block(_))));
    assert!(rig.batch.is_idle() && rig.batch.pool_stats().in_use == 0);
}

#[test]
fn tokens_before_a_grammar_error_are_delivered() {
    let (mut rig, mut results) = in_flight();
    results.rows[1..].iter_mut().for_each(|result| result.token = None);
    results.rows[1].error = Some("no token".into());
    let mut outputs = rig.give(SchedulerInput::Stepped(Ok(results)));
    outputs.retain(|output| !matches!(output, SchedulerOutput::Block(_)));
    assert!(
        matches!(&outputs[..], [SchedulerOutput::Token(_), SchedulerOutput::Failed(failed)] if failed.kind == FailKind::BadTicket),
        "{outputs:?}"
    );
}
