//! Prompt log probabilities. One pass gives the hidden state of every scored token of a step, so the weights are read once. The LM
//! head then takes those states in pieces, and a GPU sends back only their scores.

use millrace_types::engine::{EngineError, LOGITS_NOT_FINITE, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::message::Logprobs;

use super::{ModelEngine, OpenStep};
use crate::backend::{Row, Sample};
use crate::check;
use crate::sampler::{self, Output, RowSample};
use crate::sampling::edits::{Edits, logprobs};

/// Prompt positions whose logits are held at a time.
const PIECE_TOKENS_MAX: usize = 64;

impl ModelEngine {
    /// Checks a step, scores its prompts and takes the scored tokens off their rows, which may leave a row without tokens. That comes
    /// before the main pass, so that the layers which the main pass reports hold for those tokens too.
    pub(super) fn score(&mut self, OpenStep { rows, output, state, .. }: &mut OpenStep) -> Result<(), EngineError> {
        check::step(&rows.iter().map(|row| Row::new(row, true)).collect::<Vec<_>>(), &self.layout, self.limits)?;
        let pass: Vec<Row> = rows.iter().filter_map(scored_part).flat_map(Row::split_at_images).collect();
        if pass.is_empty() {
            return Ok(());
        }
        let states = self.side_pass(&pass, state)?;
        let width = states.len() / pass.iter().map(Row::output_tokens).sum::<usize>();

        let mut states = &states[..];
        for (row, output) in rows.iter_mut().zip(&mut output.rows) {
            let mut taken = targets(row).len();
            if taken == 0 {
                continue;
            }
            let own = states.split_off(..taken * width).expect("the pass gave a state for each scored token");
            if let Some(scores) = self.score_row(row, own)? {
                output.prompt_logprobs = scores;
            } else {
                output.error = Some(LOGITS_NOT_FINITE.into());
                taken = row.tokens.len();
            }
            row.tokens.drain(..taken);
            row.start += taken as u32;
            row.sample.take_if(|_| row.tokens.is_empty());
        }
        Ok(())
    }

    /// The scores of a row's targets, from the hidden `states` before them. `None` if some logits are not finite.
    fn score_row(&mut self, row: &StepRow, states: &[f32]) -> Result<Option<Vec<Logprobs>>, EngineError> {
        let top = row.options.as_ref().and_then(|options| options.options.logits.prompt_logprobs).unwrap_or(0);
        let width = states.len() / targets(row).len();
        let whole = Row::new(row, true);
        let sampling = sampler::greedy();

        let mut scores = Vec::new();
        for (targets, states) in targets(row).chunks(PIECE_TOKENS_MAX).zip(states.chunks(PIECE_TOKENS_MAX * width)) {
            let edits: Vec<Edits> = targets.iter().map(|target| forcing(*target, top)).collect();
            let mut rows = Vec::new();
            for (index, edits) in (scores.len()..).zip(&edits) {
                let sample = Sample::Token { sampling: &sampling, position: 0, edits: Some(edits) };
                rows.push(Row { sample: Some(sample), ..whole.token(index) });
            }
            let computed = self.decoder.own_mut().lm_head(&rows, states)?;
            let Some(piece) = piece_scores(computed, targets, top, self.limits.vocab) else { return Ok(None) };
            scores.extend(piece);
        }
        Ok(Some(scores))
    }
}

/// For each of a row's first tokens, the token after it that is to be scored.
fn targets(row: &StepRow) -> &[TokenId] {
    let all = row.options.as_ref().map_or(&[][..], |options| &options.targets);
    &all[..all.len().min(row.tokens.len())]
}

fn scored_part(row: &StepRow) -> Option<Row<'_>> {
    let tokens = &row.tokens[..targets(row).len()];
    (!tokens.is_empty()).then(|| Row { tokens, sample: Some(Sample::EachToken), pooled: true, ..Row::new(row, true) })
}

/// Makes a device sample `target`. It scores a sampled token under the logits before any edit, which is the prompt's score.
fn forcing(target: TokenId, top: u8) -> Edits {
    Edits { biases: vec![[target, f32::MAX.to_bits()]], top: Some(top), ..Edits::default() }
}

/// The CPU backend gives logits, and the CUDA backend scores. `None` if some logits are not finite.
fn piece_scores(computed: Output, targets: &[TokenId], top: u8, vocab: usize) -> Option<Vec<Logprobs>> {
    let mut logits = computed.logits.chunks((computed.logits.len() / targets.len()).max(1));
    let mut edited = computed.edited.into_iter();
    let score = |(sample, &target): (&RowSample, &TokenId)| match sample {
        RowSample::Logits => logprobs(logits.next()?, target, top),
        RowSample::Sampled(draw) => {
            let scores = edited.next()?.logprobs?;
            // No bias raises a token that the model itself masks.
            let is_masked = draw.as_ref()?.token != target;
            Some(if is_masked { Logprobs::new(f32::NEG_INFINITY, vocab as u32, scores.top) } else { scores })
        }
    };
    computed.rows.iter().zip(targets).map(score).collect()
}

#[cfg(test)]
mod tests {
    use std::ops::ControlFlow;
    use std::path::Path;
    use std::sync::Arc;

    use millrace_checkpoint::Checkpoint;
    use millrace_types::engine::{Engine, RowOptions, StepInput};
    use millrace_types::ids::{AttemptId, RequestId, Slot};
    use millrace_types::message::Options;
    use tch::Device;

    use super::*;
    use crate::engine::{BackendChoice, Source};
    use crate::{Compute, Settings};
    use millrace_types::layout::Dtype;

    const ROW_SLOTS: u32 = 8;
    const TOP: u8 = 3;

    /// A whole prompt that is scored, and samples after its last token.
    fn scored_row(index: u32, tokens: u32) -> StepRow {
        let attempt = AttemptId { request: RequestId(index.into()), attempt: 0 };
        let prompt: Vec<TokenId> = (0..tokens).map(|at| 10 + (at * at + 31 * index) % 97).collect();
        let mut options = Options::default();
        options.logits.prompt_logprobs = Some(TOP);
        let plain = RowOptions::new(attempt, Arc::new(options), prompt.len());
        let options = RowOptions { targets: prompt[1..].to_vec(), new_tokens: prompt.clone(), ..plain };

        let table = (index * ROW_SLOTS..(index + 1) * ROW_SLOTS).map(Slot).collect();
        StepRow { sample: Some(sampler::greedy()), options: Some(options), ..StepRow::new(attempt, prompt, 0, table) }
    }

    fn compare_with_single_tokens(model: &Path, backend: BackendChoice) {
        let checkpoint = Checkpoint::open(model).unwrap();
        let slots = 2 * ROW_SLOTS as usize;
        let settings = Settings { device: Device::Cpu, dtype: Dtype::F32, slots, block_tokens: 16, compute: Compute::fixed(1) };
        let open = || ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, backend).unwrap();
        let rows = vec![scored_row(0, PIECE_TOKENS_MAX as u32 + 6), scored_row(1, 5)];
        let output = open().execute(StepInput::new(rows.clone()), &mut |_| ControlFlow::Continue(())).unwrap();

        let mut engine = open();
        for (row, output) in rows.iter().zip(&output.rows) {
            let whole = Row::new(row, true);
            let singles: Vec<Row> = (0..row.tokens.len()).map(|index| whole.token(index)).collect();
            let logits = engine.logits_of(&singles, &mut |_| ()).unwrap();
            let logits: Vec<&[f32]> = logits.chunks(engine.vocab()).collect();

            assert_eq!(output.prompt_logprobs.len(), row.tokens.len() - 1);
            for ((got, logits), target) in output.prompt_logprobs.iter().zip(&logits).zip(targets(row)) {
                let want = logprobs(logits, *target, TOP).unwrap();
                let errors = [got.logprob - want.logprob, got.top[2].1 - want.top[2].1];
                assert!(errors.iter().all(|error| error.abs() < 2e-3), "{}: {got:?} against {want:?}", model.display());
            }
            let sampled = output.token.as_ref().unwrap();
            assert_eq!(logprobs(logits[logits.len() - 1], sampled.id, 0).unwrap().rank, 1, "{}", model.display());
        }
    }

    fn compare_on_both_backends(model: &Path) {
        for backend in [BackendChoice::CPU, BackendChoice::cuda(2 * ROW_SLOTS as usize)] {
            compare_with_single_tokens(model, backend);
        }
    }

    #[test]
    fn a_prompt_is_scored_across_the_length_at_which_long_rope_changes() {
        compare_on_both_backends(&Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-phi3-longrope"));
    }

    mod slow {
        #[test]
        fn one_pass_scores_a_prompt_as_a_row_for_each_token_does() {
            for model in crate::tiny::sample() {
                super::compare_on_both_backends(&model);
            }
        }
    }
}
