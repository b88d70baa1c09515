//! Plans the recurrent layers of a pass and gives them their inputs: its projections, or those that it has kept of draft tokens.

use std::cell::OnceCell;
use std::collections::BTreeMap;
use std::collections::btree_map::Entry;

use millrace_checkpoint::ModelSpec;
use tch::Tensor;

use super::{Cuda, DRAFT_ROWS_MAX, Pass};
use crate::ModelError;
use crate::backend::recurrent::{DraftInputs, Segment, draft_tokens};
use crate::backend::weights::{Layer, Mixer, ShortConv};
use crate::backend::{History, Row};
use crate::cuda::chunks::ChunkPlan;
use crate::cuda::graphs::copied;
use crate::cuda::plan::whole;
use crate::cuda::pool::Pool;
use crate::cuda::recurrent::{RecurrentStep, SequenceNumbers, Sequences};
use crate::cuda::short_conv::{self, ConvPlan};
use crate::cuda::weights::Linear;

/// What the recurrent layers of one pass share. A padded pass plans nothing here.
#[derive(Default)]
pub(super) struct StatePlan {
    /// With the slots of their states.
    segments: Vec<Segment>,
    chunks: Option<ChunkPlan>,
    /// With `chunks`, in a model with n-gram embeddings: all sequences, and not only those that the kernels compute.
    all_sequences: Option<Sequences>,
    /// The first gated convolution or history fills it.
    conv_plans: Vec<ConvPlan>,
    /// The indices of the draft tokens, if there are any.
    draft_tokens: Option<Tensor>,
    /// Their projections in each layer so far. A padded pass has those of all its rows.
    inputs: Vec<Tensor>,
    /// Their vectors of each history so far.
    history_inputs: Vec<Tensor>,
}

/// The inputs of one pass's draft tokens.
struct Kept {
    /// `[recurrent layers, tokens, width]`.
    projections: Tensor,
    /// `[tokens, width]` for each history.
    histories: Vec<Tensor>,
}

/// What a backend keeps of draft tokens.
pub(super) struct Drafts {
    kept: DraftInputs<Kept>,
    /// The rank's recurrent layers.
    layers: Vec<usize>,
    /// Each padded pass that could have drafts copies its projections here, so that one graph serves steps with and without.
    padded: OnceCell<Tensor>,
    /// The same for each history, by its layer and its place in the state.
    padded_histories: BTreeMap<(usize, usize), Tensor>,
}

impl Drafts {
    pub(super) fn new(spec: &ModelSpec, block_tokens: usize) -> Self {
        let layers = (0..spec.layers.len()).filter(|layer| spec.layers[*layer].is_recurrent()).collect();
        Self { kept: DraftInputs::new(spec, block_tokens), layers, padded: OnceCell::new(), padded_histories: BTreeMap::new() }
    }

    /// Notes the projection of a padded pass. One launch in the last layer copies all.
    fn add_padded(&self, inputs: &mut Vec<Tensor>, layer: usize, projected: &Tensor) -> Result<(), ModelError> {
        if self.layers.first() == Some(&layer) {
            inputs.clear();
        }
        inputs.push(projected.shallow_clone());
        if inputs.len() == self.layers.len() {
            let (rows, width) = projected.size2()?;
            if self.padded.get().is_none() {
                let sides = [(self.layers.len() * DRAFT_ROWS_MAX) as i64, width];
                drop(self.padded.set(Tensor::f_empty(sides, (projected.kind(), projected.device()))?));
            }
            let _ = Tensor::f_stack_out(&self.of_padded(rows)?, &std::mem::take(inputs), 0)?;
        }
        Ok(())
    }

    /// `[recurrent layers, rows, width]` of the last padded pass, which had so many rows.
    fn of_padded(&self, rows: i64) -> Result<Tensor, ModelError> {
        let (all, layers) = (self.padded.get().expect("a padded pass has been launched"), self.layers.len() as i64);
        Ok(all.f_narrow(0, 0, layers * rows)?.f_unflatten(0, [layers, rows])?)
    }
}

impl StatePlan {
    /// A gated convolution, from its projection and the sequences of the pass.
    pub(super) fn convolve(
        &mut self,
        conv: &ShortConv<Cuda>,
        (projected, sequences): (&Tensor, Option<&Sequences>),
        pool: &Pool,
        layer: usize,
    ) -> Result<Tensor, ModelError> {
        if self.conv_plans.is_empty() {
            self.conv_plans = ConvPlan::of_step(sequences, &self.segments, projected, conv.conv.taps)?;
        }
        conv.mix(projected, &self.conv_plans, pool, layer)
    }

    /// See [`crate::backend::TensorOps::earlier`]. `sequences` are those of the pass.
    pub(super) fn earlier(
        &mut self,
        history: &History,
        new: &Tensor,
        sequences: Option<&Sequences>,
        pool: &Pool,
    ) -> Result<Vec<Tensor>, ModelError> {
        if self.conv_plans.is_empty() {
            self.conv_plans = ConvPlan::of_step(self.all_sequences.as_ref().or(sequences), &self.segments, new, history.past + 1)?;
        }
        short_conv::earlier(&self.conv_plans, pool.all_states(history.cache), history, new)
    }
}

impl Cuda {
    /// For rows that have arrived, with the host's slots. Also gives the sequences for the kernels, if they can run at once.
    pub(super) fn plan_states(&self, rows: &[Row]) -> Result<(StatePlan, Option<Sequences>), ModelError> {
        if !self.is_recurrent {
            return Ok(Default::default());
        }
        let mut plan = StatePlan { segments: self.pool.state_segments(rows), ..StatePlan::default() };
        let mut numbers = self.batches_states.then(|| SequenceNumbers::of(&plan.segments)).flatten();
        if let Some(chunking) = self.chunking.filter(|_| numbers.is_some())
            && let Some((chunks, rest)) = chunking.plan(&plan.segments, self.device)?
        {
            plan.chunks = Some(chunks);
            plan.all_sequences = numbers.filter(|_| self.has_ngrams).map(|all| all.upload(self.device)).transpose()?;
            numbers = if rest.is_empty() { Some(SequenceNumbers::empty()) } else { SequenceNumbers::of(&rest) };
        }
        plan.draft_tokens = Some(draft_tokens(rows)).filter(|all| !all.is_empty()).map(|all| self.indices(&all)).transpose()?;
        Ok((plan, numbers.map(|numbers| numbers.upload(self.device)).transpose()?))
    }

    /// Begins a recurrent layer with its norm and its `input` projection.
    pub(super) fn recurrent_step<'a>(
        &'a self,
        pass: &'a mut Pass<'_>,
        layer: &Layer<Self>,
        input: &Linear,
    ) -> Result<RecurrentStep<'a>, ModelError> {
        let mut projected = self.lora.apply(input, &self.normed(pass, &layer.input_norm)?)?;
        if let Mixer::DeltaNet(net) = &layer.mixer {
            projected = net.expand(projected, &self.lora)?;
        }
        if let Some(tokens) = &pass.states.draft_tokens {
            pass.states.inputs.push(projected.f_index_select(0, tokens)?);
        } else if pass.padded.as_ref().is_some_and(|padded| padded.size.rows <= DRAFT_ROWS_MAX) {
            self.drafts.add_padded(&mut pass.states.inputs, layer.index, &projected)?;
        }
        Ok(self.step_over((&pass.states, pass.sequences.as_ref()), layer, projected))
    }

    /// Notes the `new` vectors of a history, as [`Self::recurrent_step`] does a projection.
    pub(super) fn keep_history_inputs(&mut self, pass: &mut Pass<'_>, history: &History, new: &Tensor) -> Result<(), ModelError> {
        if let Some(tokens) = &pass.states.draft_tokens {
            pass.states.history_inputs.push(new.f_index_select(0, tokens)?);
        } else if pass.padded.as_ref().is_some_and(|padded| padded.size.rows <= DRAFT_ROWS_MAX) {
            let all = match self.drafts.padded_histories.entry((history.cache.layer, history.first)) {
                Entry::Occupied(known) => known.into_mut(),
                Entry::Vacant(free) => {
                    free.insert(Tensor::f_zeros([DRAFT_ROWS_MAX as i64, history.width as i64], (new.kind(), new.device()))?)
                }
            };
            all.f_narrow(0, 0, new.size()[0])?.f_copy_(new)?;
        }
        Ok(())
    }

    /// Keeps the projections of the draft tokens of a pass whose operations are launched.
    pub(super) fn keep_drafts(&mut self, pass: &mut Pass<'_>) -> Result<(), ModelError> {
        if !self.is_recurrent || !pass.rows.iter().any(|row| row.is_draft) {
            return Ok(());
        }
        let inputs = match &pass.padded {
            Some(padded) => Kept {
                projections: copied(&self.drafts.of_padded(padded.size.rows as i64)?)?,
                histories: self.drafts.padded_histories.values().map(copied).collect::<Result<_, _>>()?,
            },
            // A pass that was cancelled lacks some.
            None if pass.states.inputs.len() < self.drafts.layers.len() => return Ok(()),
            None => Kept {
                projections: Tensor::f_stack(&pass.states.inputs, 0)?,
                histories: std::mem::take(&mut pass.states.history_inputs),
            },
        };
        self.drafts.kept.keep(pass.rows.iter().filter(|row| row.is_draft || pass.padded.is_some()), inputs);
        Ok(())
    }

    /// See [`crate::backend::Backend::confirm_drafts`].
    pub(super) fn advance_by_drafts(&mut self, rows: &[Row], layers: &[Layer<Self>]) -> Result<(), ModelError> {
        let (_no_grad, _stream) = (tch::no_grad_guard(), self.stream.enter()?);
        let (kept, tokens) = self.drafts.kept.take(rows)?;
        self.pool.arrive_states(rows)?;
        self.pool.defer_states(rows, !self.is_alone);
        let (mut plan, sequences) = self.plan_states(rows)?;
        let tokens = self.indices(&tokens)?;
        for (history, inputs) in layers.iter().flat_map(Layer::histories).zip(&kept.histories) {
            plan.earlier(history, &inputs.f_index_select(0, &tokens)?, sequences.as_ref(), &self.pool)?;
        }
        let inputs = kept.projections.f_index_select(1, &tokens)?.f_unbind(0)?;
        for (layer, projected) in layers.iter().filter(|layer| layer.is_recurrent()).zip(inputs) {
            let _ = match &layer.mixer {
                Mixer::DeltaNet(net) => net.mix(&self.step_over((&plan, sequences.as_ref()), layer, projected))?,
                Mixer::Mamba2(mamba) => mamba.mix(&self.step_over((&plan, sequences.as_ref()), layer, projected))?,
                Mixer::ShortConv(conv) => plan.convolve(conv, (&projected, sequences.as_ref()), &self.pool, layer.index)?,
                _ => unreachable!("the layer is recurrent"),
            };
        }
        self.pool.spill_states(rows)
    }

    fn step_over<'a>(
        &'a self,
        (plan, sequences): (&'a StatePlan, Option<&'a Sequences>),
        layer: &Layer<Self>,
        projected: Tensor,
    ) -> RecurrentStep<'a> {
        let (batched, chunks) = (sequences.zip(self.delta.as_ref()), plan.chunks.as_ref());
        RecurrentStep { projected, segments: &plan.segments, batched, chunks, pool: &self.pool, layer: layer.index }
    }

    fn indices(&self, all: &[usize]) -> Result<Tensor, ModelError> {
        whole(&all.iter().map(|index| *index as i64).collect::<Vec<_>>(), self.device)
    }
}
