//! What the scheduler tells the engine about sequences with options, through chunked prefill, cache hits and preemption.

use std::collections::BTreeMap;

use millrace_scheduler::batch::{SchedulerInput, SchedulerOutput};
use millrace_types::engine::RowOutput;
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::message::{FailKind, Logprobs, Options, Scores};

use crate::batch_common::{Rig, add, add_with, attempt, config, expected, steady};

fn scoring() -> Options {
    let mut options = Options::default();
    (options.logits.logprobs, options.logits.prompt_logprobs) = (Some(0), Some(0));
    options
}

/// Stands in for a score, and says which token it is of.
fn score(token: TokenId) -> Logprobs {
    Logprobs::new(0.0, token, Vec::new())
}

#[derive(Default)]
struct Seen {
    /// The tokens that the engine was given.
    history: Vec<TokenId>,
    delivered: Vec<(TokenId, Scores)>,
}

fn run(rig: &mut Rig) -> BTreeMap<AttemptId, Seen> {
    let mut seen = BTreeMap::<_, Seen>::new();
    while let Some(step) = rig.schedule() {
        let mut results = rig.engine.execute(&step);
        for (row, result) in step.rows.iter().zip(&mut results.rows) {
            let options = row.options.as_ref().unwrap();
            seen.entry(row.attempt).or_default().history.extend(&options.new_tokens);
            result.prompt_logprobs = options.targets.iter().copied().map(score).collect();
            if let Some(token) = &mut result.token {
                token.logprobs = Some(score(token.id));
            }
        }
        for output in rig.give(SchedulerInput::Stepped(Ok(results))) {
            if let SchedulerOutput::Token(out) = output {
                seen.entry(out.token.attempt).or_default().delivered.push((out.token.token, out.scores));
            }
        }
    }
    seen
}

#[test]
fn the_engine_gets_each_token_once_and_every_prompt_position_is_scored() {
    let mut rig = Rig::new(config(24));
    let prompt: Vec<TokenId> = (0..37).map(|at| 1 + at % 23).collect();
    let tickets = [1, 2, 3].map(|n| steady(n, prompt.clone(), 30));
    tickets.iter().for_each(|ticket| rig.batch.feed(rig.now, add_with(ticket.clone(), scoring())));
    let seen = run(&mut rig);
    assert!(rig.batch.stats().preemptions > 0);
    for ticket in &tickets {
        let (seen, answer) = (&seen[&ticket.attempt], expected(ticket, 1000));
        assert_eq!(seen.history, [&prompt[..], &answer[..29]].concat());
        assert_eq!(seen.delivered[0].1.prompt, prompt[1..].iter().copied().map(score).collect::<Vec<_>>());
        assert!(seen.delivered[1..].iter().all(|(_, scores)| scores.prompt.is_empty()));
        let scored: Vec<_> = seen.delivered.iter().map(|(token, scores)| (*token, scores.token.clone())).collect();
        assert_eq!(scored, answer.iter().map(|&token| (token, Some(score(token)))).collect::<Vec<_>>());
    }
}

#[test]
fn options_that_allow_no_token_fail_their_own_sequence_as_a_bad_request() {
    let mut rig = Rig::new(config(24));
    rig.give(add_with(steady(1, vec![1, 2], 4), scoring()));
    rig.give(add(steady(2, vec![3, 4], 4)));
    let step = rig.schedule().unwrap();
    let mut results = rig.engine.execute(&step);
    results.rows[0] = RowOutput { error: Some("no token".into()), ..RowOutput::new(attempt(1)) };
    let outputs = rig.give(SchedulerInput::Stepped(Ok(results)));
    assert!(
        matches!(&outputs[..], [SchedulerOutput::Failed(failed), SchedulerOutput::Token(_)] if failed.kind == FailKind::BadTicket),
        "{outputs:?}"
    );
}
