//! For tests: steps with right and wrong drafts around the end of a block, against plain decoding.

use std::ops::ControlFlow;

use millrace_kernels::KvSlab;
use millrace_types::engine::{Engine, StepInput, StepRow};
use millrace_types::ids::{AttemptId, RequestId, TokenId};
use tch::Tensor;

use crate::bench::greedy_row;

const DRAFT_TOKENS: usize = 3;
/// The draft tokens that are right in each step.
const ACCEPTED: [usize; 5] = [0, 1, 3, 2, 0];
/// How far before the end of its first block each prompt ends. That block is filled by a rejected token, by the token before a draft,
/// and by an accepted one. Sequence `i` has the host's blocks `2 i` and `2 i + 1`.
const PROMPT_ENDS: [usize; 3] = [2, 5, 9];

/// An engine with its KV memory.
pub(crate) type Side<'a> = (&'a mut dyn Engine, &'a KvSlab);

/// Both must give the same tokens and log probabilities, and the same checkpoint as soon as a block is full.
pub(crate) fn drafts_leave_no_trace((plain, wanted): Side, (drafting, slab): Side, block: usize, state_pages: &[usize]) {
    let prompt = |(sequence, end): (usize, &usize)| (0..block - end).map(|at| (at * 37 + sequence * 11) as u32 % 200).collect();
    let mut tokens: Vec<Vec<TokenId>> = PROMPT_ENDS.iter().enumerate().map(prompt).collect();
    let mut computed: Vec<usize> = tokens.iter().map(Vec::len).collect();
    let prompts: Vec<StepRow> = tokens.iter().enumerate().map(|(sequence, own)| row(sequence, own, 0)).collect();
    run(drafting, prompts.clone());
    let (mut rows, mut logprobs) = (prompts, vec![Vec::new(); tokens.len()]);
    for _ in 0..=ACCEPTED.iter().map(|count| count + 1).sum::<usize>() + DRAFT_TOKENS {
        for (sequence, (token, logprob)) in run(plain, rows).into_iter().enumerate() {
            tokens[sequence].push(token);
            logprobs[sequence].push(logprob);
        }
        rows = tokens.iter().enumerate().map(|(sequence, own)| row(sequence, &own[own.len() - 1..], own.len() - 1)).collect();
    }
    for accepted in ACCEPTED {
        let rows = (0..tokens.len()).flat_map(|sequence| (0..=DRAFT_TOKENS).map(move |index| (sequence, index)));
        let with_draft = |(sequence, index): (usize, usize)| {
            let at = computed[sequence] + index;
            row(sequence, &[tokens[sequence][at] ^ u32::from(index == accepted + 1)], at)
        };
        for (sequence, sampled) in run(drafting, rows.map(with_draft).collect()).chunks(1 + DRAFT_TOKENS).enumerate() {
            for &(token, logprob) in &sampled[..=accepted] {
                computed[sequence] += 1;
                let (at, prompt_len) = (computed[sequence], block - PROMPT_ENDS[sequence]);
                let want = (tokens[sequence][at], logprobs[sequence][at - prompt_len]);
                assert!(token == want.0 && (logprob - want.1).abs() < 1e-3, "{sequence} at {at}: {token}, {logprob} for {want:?}");
            }
            for page in state_pages.iter().filter(|_| computed[sequence] >= block) {
                let [got, want] =
                    [slab, wanted].map(|own| Tensor::from_slice(bytemuck::cast_slice::<u8, f32>(&own.read(2 * sequence, *page))));
                assert!(got.allclose(&want, 1e-3, 1e-4, false), "the checkpoint of {sequence}, page {page}");
            }
        }
    }
    assert!(!state_pages.is_empty() && computed.iter().all(|count| *count > block));
}

fn row(sequence: usize, tokens: &[TokenId], start: usize) -> StepRow {
    let mut row = greedy_row(tokens, start, 2 * sequence..2 * sequence + 2);
    (row.attempt, row.defers_state) = (AttemptId { request: RequestId(sequence as u128), attempt: 0 }, true);
    row
}

fn run(engine: &mut dyn Engine, rows: Vec<StepRow>) -> Vec<(TokenId, f32)> {
    let output = engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(())).unwrap();
    output.rows.into_iter().map(|row| row.token.unwrap()).map(|token| (token.id, token.logprob)).collect()
}
