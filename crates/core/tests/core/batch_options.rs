//! What the scheduler tells the engine about sequences with options, through chunked prefill, cache hits and preemption.

use std::collections::BTreeMap;

use millrace_core::batch::{Input, Output};
use millrace_core::engine::RowResult;
use millrace_core::ids::{AttemptId, TokenId};
use millrace_core::message::{FailKind, Logprobs, Options, Scores};

use crate::batch_common::{Rig, attempt, config, expected, steady};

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
    while let Some(step) = rig.batch.next_step(rig.now) {
        let (sampled, mut results) = (rig.engine.step(&step), Vec::new());
        for row in rig.batch.row_options() {
            seen.entry(row.attempt).or_default().history.extend(&row.new_tokens);
            let mut result = RowResult::new(row.attempt);
            result.scores.prompt = row.targets.iter().copied().map(score).collect();
            result.scores.token = sampled.iter().find(|one| one.attempt == row.attempt).map(|one| score(one.token));
            results.push(result);
        }
        rig.batch.row_results(results);
        for output in rig.give(Input::Stepped(Ok(sampled))) {
            if let Output::Token(out) = output {
                seen.entry(out.attempt).or_default().delivered.push((out.token, rig.batch.take_scores(&out).unwrap()));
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
    tickets.iter().for_each(|ticket| rig.batch.add(rig.now, ticket.clone(), scoring()));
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
    rig.batch.add(rig.now, steady(1, vec![1, 2], 4), scoring());
    rig.give(Input::Add(steady(2, vec![3, 4], 4)));
    let sampled = rig.engine.step(&rig.batch.next_step(rig.now).unwrap());
    let mut result = RowResult::new(attempt(1));
    result.error = Some("no token".into());
    rig.batch.row_results(vec![result]);
    let outputs = rig.give(Input::Stepped(Ok(sampled[1..].to_vec())));
    assert!(
        matches!(&outputs[..], [Output::Failed(failed), Output::Token(_)] if failed.kind == FailKind::BadTicket),
        "{outputs:?}"
    );
}
