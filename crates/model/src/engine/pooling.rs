//! Embeddings: the rows of a step that ask for one get passes of their own, which end in hidden states instead of logits.
//!
//! A position whose state counts is a row that samples, so the decoder needs no mode for pooling. The final norm runs on the host.

use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_simd::isa::Isa;
use millrace_simd::{Norm, elementwise};
use millrace_types::engine::{EngineError, RowOutput, SampledToken, StepRow};
use millrace_types::message::Pooling;

use super::{ModelEngine, OpenStep};
use crate::ModelError;
use crate::backend::Row;

/// Rows of one pass. Mean pooling makes one of each token.
const PASS_ROWS_MAX: usize = 256;

/// The model's final norm.
pub(super) struct FinalNorm {
    weight: Vec<f32>,
    bias: Option<Vec<f32>>,
    eps: f64,
}

/// A row of a pass, and where its state goes.
struct Part {
    /// Index of the step's row.
    index: usize,
    pooling: Pooling,
    weight: f32,
}

impl FinalNorm {
    pub(super) fn load(checkpoint: &Checkpoint, spec: &ModelSpec) -> Result<Self, ModelError> {
        let floats = |weight| Ok::<_, ModelError>(checkpoint.weight(weight)?.to_f32());
        Ok(Self { weight: floats(&spec.norm.weight)?, bias: spec.norm.bias.as_ref().map(floats).transpose()?, eps: spec.norm.eps })
    }
}

impl ModelEngine {
    /// Answers the rows that pool, and refuses those that would sample without an LM head. Both are left without tokens.
    pub(super) fn pool(&mut self, OpenStep { rows, output, state, .. }: &mut OpenStep) -> Result<(), EngineError> {
        let (pass, parts): (Vec<Row>, Vec<Part>) = rows.iter().enumerate().flat_map(|(index, row)| parts(index, row)).unzip();
        for (pass, parts) in pass.chunks(PASS_ROWS_MAX).zip(parts.chunks(PASS_ROWS_MAX)) {
            let mut states = self.side_pass(pass, state)?;
            let FinalNorm { weight, bias, eps } =
                self.final_norm.as_ref().ok_or_else(|| EngineError("it has no checkpoint".into()))?;
            elementwise::norm(Isa::best(), Norm { weight, bias: bias.as_deref(), eps: *eps }, &mut states);
            let sampled = parts.iter().zip(pass).filter(|(_, row)| row.sample.is_some());
            for ((part, _), state) in sampled.zip(states.chunks_exact(weight.len())) {
                part.pooling.combine(&mut output.rows[part.index].pooled, state.iter().map(|x| x * part.weight).collect());
            }
        }
        drop(pass);
        rows.iter_mut().zip(&mut output.rows).for_each(|(row, output)| self.take_answered(row, output));
        Ok(())
    }

    fn take_answered(&self, row: &mut StepRow, output: &mut RowOutput) {
        if pooling(row).is_some() {
            // Without a token the request fails, as it does after logits that are not numbers.
            let is_sound = output.pooled.iter().all(|x| x.is_finite());
            output.token = row.sample.as_ref().filter(|_| is_sound).map(|_| SampledToken::new(0, 0.0));
        } else if self.has_lm_head {
            return;
        } else {
            output.error = Some("this model has no LM head, so it cannot generate; use /v1/embeddings".into());
        }
        (row.start, row.sample) = (row.end(), None);
        row.tokens.clear();
    }
}

/// The row's pooling mode, and the length of its prompt.
fn pooling(row: &StepRow) -> Option<(Pooling, usize)> {
    row.options.as_ref().and_then(|options| Some((options.options.pooling?, options.prompt_tokens)))
}

fn parts(index: usize, row: &StepRow) -> Vec<(Row<'_>, Part)> {
    let Some((pooling, prompt_tokens)) = pooling(row) else { return Vec::new() };
    let (mut parts, mut first) = (Vec::new(), 0);
    for last in 0..row.tokens.len() {
        let weight = pooling.weight(row.start as usize + last, prompt_tokens);
        if weight != 0.0 || last + 1 == row.tokens.len() {
            let (tokens, start) = (&row.tokens[first..=last], row.start + first as u32);
            let sample = (weight != 0.0).then_some(crate::backend::Sample::Logits);
            parts.push((Row { tokens, start, sample, pooled: true, ..Row::new(row, true) }, Part { index, pooling, weight }));
            first = last + 1;
        }
    }
    parts
}
