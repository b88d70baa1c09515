//! The operations at the size of a node's largest steps. Only some rows of each result are compared, and of attention and of experts
//! the reference computes only those, because its plain operators would need far more memory than the node.

use std::collections::BTreeSet;
use std::ops::Range;

use millrace_checkpoint::ModelSpec;
use millrace_types::layout::KvLayout;
use millrace_types::sampling::mix;
use tch::Tensor;

use super::inputs::{LONG_POSITIONS, Step};
use super::limits::Operation;
use super::{Run, Side};
use crate::ModelError;
use crate::backend::Row;
use crate::backend::weights::{FeedForward, Mixer};
use crate::cuda::backend::{Pass, used};
use crate::cuda::padded::ROWS_MAX;
use crate::cuda::plan::{self, Plan};
use millrace_checkpoint::spec::GpuStep;

/// Rows of a result that are compared.
const KEPT_ROWS: usize = 256;
/// Sizes between the small steps and the largest, a little past those at which kernels tend to change.
const MIDDLE_TOKENS: [usize; 2] = [300, 1100];
const MIDDLE_SEQUENCES: usize = 40;
/// Of each decoding sequence but the first, which is long.
const DECODE_POSITIONS: usize = 48;
/// What those sequences may take of the pool, before the reference doubles it.
const DECODE_BYTES_MAX: usize = 1 << 30;
/// Cached tokens before a prompt's chunk.
const PREFIX_TOKENS: usize = 37;
/// New tokens on a long history, as in an agent's turn. Kernels split contexts differently above 512.
const TURN_TOKENS: usize = 700;
/// A mixed step has so many short prompts.
const SHORT_PROMPTS: usize = 12;

/// The limits that both sides use.
#[derive(Clone, Copy)]
pub(crate) struct LargeSteps {
    tokens: usize,
    sequences: usize,
    positions: usize,
}

impl LargeSteps {
    /// For an `excerpt` whose pool has this `layout`.
    pub(crate) fn new(limits: GpuStep, excerpt: &ModelSpec, layout: KvLayout) -> Self {
        let fitting = DECODE_BYTES_MAX / (layout.blocks(DECODE_POSITIONS) * layout.block_bytes());
        Self { tokens: limits.tokens, sequences: limits.rows.min(fitting.max(MIDDLE_SEQUENCES)), positions: excerpt.max_positions }
    }

    /// The blocks that a pool needs for them.
    pub(crate) fn blocks(self, layout: KvLayout) -> usize {
        self.steps().iter().map(|step| step.blocks(layout)).max().unwrap_or(1)
    }

    fn steps(self) -> Vec<Step> {
        let Self { tokens, sequences, positions } = self;
        let decodes = |count: usize| {
            let end = move |index: usize| {
                if index == 0 { LONG_POSITIONS } else { 2 + index * 29 % (DECODE_POSITIONS - 1) }.min(positions)
            };
            (0..count).map(move |index| end(index) - 1..end(index))
        };
        // Several, where the model's context is shorter than a step.
        let prompts = |tokens: usize| {
            let prefix = PREFIX_TOKENS.min(positions / 2);
            (0..tokens).step_by(positions - prefix).map(move |done| prefix..positions.min(prefix + tokens - done))
        };
        let short = (0..SHORT_PROMPTS.min(sequences / 2)).map(|index| index * 3..(index * 7 + 5).min(positions));
        let mixed = decodes(sequences / 2).chain(short).chain(prompts(tokens / 2));
        let prompt = |tokens| Step::packed(format!("a prompt of {tokens} tokens"), prompts(tokens));
        let decode = |count| Step::packed(format!("decode of {count} sequences"), decodes(count));
        let batches = BTreeSet::from([MIDDLE_SEQUENCES, ROWS_MAX, sequences].map(|count| count.min(sequences)));
        let mixed = Step::packed("a large mixed step".into(), mixed);
        let end = positions.min(LONG_POSITIONS);
        let history = end.saturating_sub(TURN_TOKENS.min(tokens));
        let turn = Step::packed(format!("a prompt on {history} cached tokens"), (history > 0).then_some(history..end));
        self.token_counts().into_iter().map(prompt).chain([mixed, turn]).chain(batches.into_iter().map(decode)).flatten().collect()
    }

    fn token_counts(self) -> BTreeSet<usize> {
        MIDDLE_TOKENS.into_iter().filter(|tokens| *tokens < self.tokens).chain([self.tokens]).collect()
    }
}

/// The rows that are compared of so many: the last, and one by chance in each equal part before it.
fn kept_rows(rows: usize) -> Vec<usize> {
    let part = |index: usize| -> Range<usize> { index * rows / KEPT_ROWS..(index + 1) * rows / KEPT_ROWS };
    let one_of = |part: Range<usize>| part.start + mix(part.start as u64) as usize % part.len();
    if rows <= KEPT_ROWS { (0..rows).collect() } else { (0..KEPT_ROWS - 1).map(part).map(one_of).chain([rows - 1]).collect() }
}

impl Run<'_> {
    pub(super) fn large(&mut self, large: LargeSteps) -> Result<(), ModelError> {
        for (layer, tokens) in
            self.layers().iter().flat_map(|layer| large.token_counts().into_iter().map(move |tokens| (layer, tokens as i64)))
        {
            self.norms(layer, tokens)?;
            used::linears(layer).into_iter().try_for_each(|(part, linear)| self.linear(part, linear, tokens))?;
            used::moe(layer).map_or(Ok(()), |moe| self.experts(layer, moe, tokens))?;
            if let FeedForward::Dense(mlp) = &layer.mlp {
                let x = self.activations(&[tokens, self.backend.hidden_size as i64])?;
                let result = mlp.apply(&x, self.backend.ops.as_ref(), &self.backend.lora);
                self.take(&format!("the MLP with {tokens} tokens"), Operation::Projected, result)?;
            }
        }
        let model = self.model;
        model.ends.iter().try_for_each(|ends| self.linear("LM head", ends.head(), large.sequences as i64))?;
        let attending =
            Vec::from_iter(self.layers().iter().filter(|layer| matches!(layer.mixer, Mixer::Attention(_) | Mixer::Mla(_))));
        for step in large.steps().iter().filter(|_| !attending.is_empty() || model.sparse.is_some()) {
            self.backend.pool.restart(true);
            self.pass(step, |run, pass| {
                // The plain path of sparse layers bounds its memory, so the reference computes all their rows.
                run.layers().iter().try_for_each(|layer| run.sparse(pass, layer, &step.name))?;
                attending.iter().try_for_each(|layer| run.write_cache(pass, layer, &step.name))?;
                run.narrow_reference(pass)?;
                attending.iter().try_for_each(|layer| run.attend(pass, layer, &step.name))
            })?;
        }
        Ok(())
    }

    /// What is compared of a result. It leaves one alone that has been through [`Self::for_reference`].
    pub(super) fn kept(&self, all: Tensor) -> Result<Tensor, ModelError> {
        let rows = all.size()[0] as usize;
        if self.scope.large.is_none() || rows <= KEPT_ROWS {
            return Ok(all);
        }
        let kept = Vec::from_iter(kept_rows(rows).into_iter().map(|row| row as i64));
        Ok(all.f_index_select(0, &plan::whole(&kept, all.device())?)?)
    }

    /// The rows of an input that this side computes.
    pub(super) fn for_reference(&self, all: Tensor) -> Result<Tensor, ModelError> {
        if self.is_narrow() { self.kept(all) } else { Ok(all) }
    }

    /// Whether this side computes only the rows that are compared.
    pub(super) fn is_narrow(&self) -> bool {
        self.scope.large.is_some() && matches!(self.side, Side::Recording(_))
    }

    /// On the reference, makes each token that is compared a row of its own.
    fn narrow_reference(&mut self, pass: &mut Pass) -> Result<(), ModelError> {
        if !self.is_narrow() {
            return Ok(());
        }
        let tokens = Vec::from_iter(pass.rows.iter().flat_map(|row| (0..row.tokens.len()).map(move |at| (row, at))));
        let rows: Vec<Row> = kept_rows(tokens.len()).into_iter().map(|index| tokens[index].0.token(tokens[index].1)).collect();
        pass.plan = Plan::new(&self.backend.pool.on_device(&rows), self.backend.ground())?;
        Ok(())
    }
}
