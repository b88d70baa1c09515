//! Compares the sampling options that run on the device, logits processors and log probabilities, with the CPU sampler's.

use millrace_types::engine::StepRow;
use millrace_types::message::Logprobs;

use super::Loaded;
use crate::ModelError;
use crate::backend::Row;
use crate::sampler::{self, RowSample};
use crate::sampling::edits::Edits;

/// Alternatives of each row.
const TOP: u8 = 5;
/// The largest relative error of a log probability. Both sides have the logits of the same kernels.
const TOLERANCE: f32 = 0.02;

/// `rows` are greedy prompts. One of them may differ, because a second run may send a token to another expert.
pub(super) fn check_options(loaded: &mut Loaded, rows: &[StepRow], vocab: usize) -> Result<(), ModelError> {
    let edits = Vec::from_iter((0..rows.len() as u32).map(|index| edits(index, vocab)));
    let edited = Vec::from_iter(rows.iter().zip(&edits).map(|(row, edits)| Row::new(row, false).edited(Some(edits))));
    let logits = loaded.step(rows, true)?.logits;
    let output = loaded.forward(&edited)?;
    let mut wrong_tokens = 0;
    let mut wrong_scores = 0;
    for (index, logits) in logits.chunks(vocab).enumerate() {
        let (draw, want) = edits[index].sample(&mut logits.to_vec(), &sampler::greedy(), rows[index].sample_position());
        let is_same =
            matches!((output.rows.get(index), draw), (Some(RowSample::Sampled(Some(got))), Some(want)) if got.token == want.token);
        let scores = output.edited.get(index).and_then(|got| got.logprobs.as_ref()).zip(want.logprobs.as_ref());
        wrong_tokens += usize::from(!is_same);
        wrong_scores += usize::from(!scores.is_some_and(|(got, want)| are_near(got, want, logits)));
    }
    if wrong_tokens > 1 {
        return Err(ModelError::other("tokens after logits processors differ from the CPU sampler's".into()));
    }
    if wrong_scores > 1 {
        return Err(ModelError::other("top log probabilities differ from the CPU sampler's".into()));
    }
    Ok(())
}

/// Six tokens get a large bias. Each of the first five would win, but for one of the other edits.
fn edits(row: u32, vocab: usize) -> Edits {
    let tokens: [u32; 6] = std::array::from_fn(|index| (7 * row + index as u32) % vocab as u32);
    let [masked, banned, repeated, counted, end, _] = tokens;
    let biases = tokens.into_iter().zip([6000.0f32, 5000.0, 4000.0, 3000.0, 2000.0, 1000.0]);
    let only = |token: u32| (0..vocab.div_ceil(32) as u32).map(move |word| u32::from(word == token / 32) << (token % 32));
    Edits {
        allowed: Some(only(masked).map(|word| !word).collect()),
        banned: vec![banned],
        biases: biases.map(|(token, bias)| [token, bias.to_bits()]).collect(),
        repetition: Some((8.0, only(repeated).collect())),
        counts: vec![[counted, 3]],
        frequency: 500.0,
        presence: 1000.0,
        ends: vec![end],
        top: Some(TOP),
        ..Edits::default()
    }
}

/// Of two alternatives whose `logits` nearly tie, either may come first.
fn are_near(got: &Logprobs, want: &Logprobs, logits: &[f32]) -> bool {
    let is_near = |got: f32, want: f32| (got - want).abs() <= TOLERANCE * (1.0 + want.abs());
    let is_alike = |(got, want): (&(u32, f32), &(u32, f32))| {
        is_near(got.1, want.1) && logits.get(got.0 as usize).is_some_and(|logit| is_near(*logit, logits[want.0 as usize]))
    };
    is_near(got.logprob, want.logprob) && got.top.len() == want.top.len() && got.top.iter().zip(&want.top).all(is_alike)
}
