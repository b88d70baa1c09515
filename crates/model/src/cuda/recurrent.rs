//! What recurrent layers share in tensors: their kernels, their convolution and their states.
//! The states lie in the device's pages as `backend::recurrent` lays them out.
//!
//! Our kernels compute all sequences of a step, token by token, but for long prompts (`chunks`). The plain path goes row by row, and
//! a chunk of tokens at a time by the delta rule's matrix form (arXiv 2412.06464, section 3.3).

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_checkpoint::{ModelSpec, StateShape, spec};
use millrace_kernels::cuda::{DeltaCall, DeltaKernels, DeltaShape, SEGMENT_NUMBERS};
use millrace_simd::element::Element;
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::recurrent::Segment;
use crate::backend::weights::Recurrence;
use crate::cuda::Cuda;
use crate::cuda::chunks::ChunkPlan;
use crate::cuda::graphs::copied;
use crate::cuda::plan::small;
use crate::cuda::pool::Pool;
use crate::tensors::on_device;

/// Tokens of one triangular system.
const CHUNK_TOKENS: i64 = 64;

/// The sequences of a step as `kernels/cuda/delta_net.cu` reads them.
pub(super) struct SequenceNumbers {
    /// The index of each one's first segment, then the number of segments.
    pub(super) starts: Vec<i32>,
    pub(super) segments: Vec<i32>,
}

/// The same on the device.
pub(super) struct Sequences {
    pub(super) starts: Tensor,
    pub(super) segments: Tensor,
}

impl SequenceNumbers {
    /// `None` if one sequence uses a block that another writes, so that they cannot run at once.
    pub(super) fn of(all: &[Segment]) -> Option<Self> {
        let sequences = || all.chunk_by(|a, b| b.follows(a)).enumerate();
        let writers: BTreeMap<usize, usize> =
            sequences().flat_map(|(index, own)| own.iter().filter(|at| !at.is_draft).map(move |at| (at.slot, index))).collect();
        let mut numbers = Self { starts: vec![0], segments: Vec::new() };
        for (index, own) in sequences() {
            let mut slots = own.iter().map(|segment| segment.slot).chain(own[0].from);
            if slots.any(|slot| writers.get(&slot).is_some_and(|writer| *writer != index)) {
                return None;
            }
            for Segment { tokens, positions, slot, from, is_draft, .. } in own {
                let (slot, from) = (if *is_draft { -1 } else { *slot as i32 }, from.map_or(-1, |from| from as i32));
                numbers.segments.extend([tokens.start as i32, tokens.len() as i32, slot, from, positions.end as i32]);
            }
            numbers.end_sequence();
        }
        Some(numbers)
    }

    /// One sequence without tokens, since a launch needs one.
    pub(super) fn empty() -> Self {
        Self { starts: vec![0, 0], segments: vec![0; SEGMENT_NUMBERS] }
    }

    /// Adds a new sequence in `spare_slot` for each of `tokens`, and empty ones until there are as many sequences as tokens in the step.
    pub(super) fn pad(&mut self, tokens: Range<usize>, spare_slot: usize) {
        for token in tokens.clone() {
            self.segments.extend([token as i32, 1, spare_slot as i32, -1, 1]);
            self.end_sequence();
        }
        (self.starts.len()..=tokens.end).for_each(|_| self.end_sequence());
    }

    pub(super) fn upload(&self, device: Device) -> Result<Sequences, ModelError> {
        Ok(Sequences { starts: small(&self.starts, device)?, segments: small(&self.segments, device)? })
    }

    fn end_sequence(&mut self) {
        self.starts.push((self.segments.len() / SEGMENT_NUMBERS) as i32);
    }
}

/// The kernels for a model's recurrent layers on device `ordinal`. `None` if it has none, or their heads are too wide.
pub(super) fn open_kernels(spec: &ModelSpec, kind: Kind, ordinal: usize) -> Result<Option<DeltaKernels>, ModelError> {
    let element = if kind == Kind::Float { Element::F32 } else { Element::Bf16 };
    let of_state = |state: &StateShape| DeltaShape {
        tiled: state.tiled,
        ..DeltaShape::new([state.key_heads, state.value_heads], [state.key_dim, state.value_dim], state.conv_taps, element)
    };
    let of_layer = |layer: &spec::Layer| match &layer.mixer {
        spec::Mixer::DeltaNet(net) => Some(DeltaShape {
            sigmoid_gate: net.sigmoid_gate,
            kimi: net.is_kimi(),
            decay_lower_bound: net.decay_lower_bound.map(|bound| bound as f32),
            ..of_state(&net.recurrence.shape)
        }),
        spec::Mixer::Mamba2(mamba) => Some(DeltaShape { mamba: true, ..of_state(&mamba.recurrence.shape) }),
        _ => None,
    };
    let Some(shape) = spec.layers.iter().find_map(of_layer) else { return Ok(None) };
    Ok(DeltaKernels::open(ordinal, shape)?)
}

/// One recurrent layer's part of a pass.
pub(super) struct RecurrentStep<'a> {
    /// The input projection of the step's tokens, in the engine's type.
    pub(super) projected: Tensor,
    pub(super) segments: &'a [Segment],
    /// Set where the kernels compute the step.
    pub(super) batched: Option<(&'a Sequences, &'a DeltaKernels)>,
    /// The sequences that the kernels leave out.
    pub(super) chunks: Option<&'a ChunkPlan>,
    pub(super) pool: &'a Pool,
    pub(super) layer: usize,
}

/// Some tokens as the delta rule takes them, each `[value_heads, tokens, ..]`.
pub(super) struct Tokens {
    pub(super) queries: Tensor,
    pub(super) keys: Tensor,
    pub(super) values: Tensor,
    pub(super) beta: Tensor,
    /// One for a head, or one for each row of its state.
    pub(super) log_decay: Tensor,
    /// What the state recalls of a key is subtracted from its value. Mamba-2 does not do that.
    pub(super) corrects: bool,
}

impl Segment {
    /// Its rows of `all`, which has one for each token of the step.
    pub(super) fn of(&self, all: &Tensor) -> Result<Tensor, ModelError> {
        Ok(all.f_narrow(0, self.tokens.start as i64, self.tokens.len() as i64)?)
    }
}

impl Recurrence<Cuda> {
    /// The output of the whole step from two launches, or three with Mamba-2's `skip`. `None` if the kernels do not compute it.
    pub(super) fn by_kernels(&self, step: &RecurrentStep<'_>, skip: Option<&Tensor>) -> Result<Option<Tensor>, ModelError> {
        let RecurrentStep { projected, batched: Some((sequences, kernels)), pool, layer, .. } = step else { return Ok(None) };
        let (Self { shape, conv, rates, dt_bias, norm }, tokens) = (self, projected.size()[0]);
        let empty = |width: usize, kind| Tensor::f_empty([tokens, width as i64], (kind, projected.device()));
        let (convolved, out) =
            (empty(shape.channels(), Kind::Float)?, empty(shape.value_heads * shape.value_dim, projected.kind())?);
        let (mut call, inputs) = (DeltaCall::default(), projected.f_contiguous()?);
        (call.tokens, call.inputs, call.convolved, call.out) =
            (tokens as usize, on_device(&inputs), on_device(&convolved), on_device(&out));
        (call.taps, call.rates, call.dt_bias) = (on_device(&conv.weights), on_device(rates), on_device(dt_bias));
        (call.conv_bias, call.skip) = (conv.bias.as_ref().map(on_device), skip.map(on_device).unwrap_or_default());
        (call.norm, call.pages) = ((on_device(&norm.weight), norm.eps as f32), pool.pages(*layer));
        (call.sequences, call.segments) = (on_device(&sequences.starts), on_device(&sequences.segments));
        call.count = sequences.starts.numel() - 1;
        kernels.advance(&call)?;
        Ok(Some(out))
    }

    /// Views of the matrices and the convolution's history in a segment's page, set to what they are before it. A draft has
    /// a copy.
    pub(super) fn state_before(&self, segment: &Segment, step: &RecurrentStep<'_>) -> Result<[Tensor; 2], ModelError> {
        let RecurrentStep { pool, layer, .. } = *step;
        let (shape, lens) = (&self.shape, self.shape.state_lens().map(|len| len as i64));
        let stored = pool.state(segment.slot, layer, shape.state_bytes())?;
        let mut state = if segment.is_draft { copied(&stored)? } else { stored };
        match segment.from {
            None => drop(state.f_zero_()?),
            Some(from) if from != segment.slot => state.f_copy_(&pool.state(from, layer, shape.state_bytes())?)?,
            Some(_) => {}
        }
        let mut parts = state.f_split_with_sizes(lens, 0)?;
        let _ = parts[2].f_fill_(segment.positions.end as f64)?;
        let matrices = parts[0].f_view([shape.value_heads, shape.key_dim, shape.value_dim].map(|side| side as i64))?;
        Ok([matrices, parts[1].f_view([shape.conv_taps - 1, shape.channels()].map(|side| side as i64))?])
    }

    /// The causal convolution of `[tokens, channels]`, and its SiLU. Advances `history`.
    pub(super) fn convolve(&self, inputs: &Tensor, history: &Tensor) -> Result<Tensor, ModelError> {
        let (all, taps) = (Tensor::f_cat(&[history, inputs], 0)?, self.shape.conv_taps as i64);
        history.shallow_clone().f_copy_(&all.f_narrow(0, inputs.size()[0], taps - 1)?)?;
        let sums = all.f_unfold(0, taps, 1)?.f_mul(&self.conv.weights)?.f_sum_dim_intlist(2, false, Kind::Float)?;
        Ok(self.conv.bias.iter().try_fold(sums, |sums, bias| sums.f_add(bias))?.f_silu()?)
    }
}

impl Tokens {
    /// Advances `state`, `[value_heads, key_dim, value_dim]`, in place. Gives `[value_heads, tokens, value_dim]`.
    pub(super) fn advance(&self, state: &Tensor) -> Result<Tensor, ModelError> {
        let chunks = (0..self.keys.size()[1]).step_by(CHUNK_TOKENS as usize).map(|first| self.chunk(first)?.advance_chunk(state));
        Ok(Tensor::f_cat(&chunks.collect::<Result<Vec<_>, _>>()?, 1)?)
    }

    /// Up to [`CHUNK_TOKENS`] of them, from `first` on.
    fn chunk(&self, first: i64) -> Result<Self, ModelError> {
        let part = |all: &Tensor| all.f_slice(1, first, first + CHUNK_TOKENS, 1);
        let (queries, keys, values) = (part(&self.queries)?, part(&self.keys)?, part(&self.values)?);
        Ok(Self { queries, keys, values, beta: part(&self.beta)?, log_decay: part(&self.log_decay)?, corrects: self.corrects })
    }

    fn advance_chunk(&self, state: &Tensor) -> Result<Tensor, ModelError> {
        let Self { queries, keys, values, beta, log_decay, corrects } = self;
        if log_decay.size()[2] > 1 {
            return self.advance_chunk_by_rows(state);
        }
        let summed = log_decay.f_cumsum(1, Kind::Float)?;
        // How much is left at token `i` of the state before the chunk, and of what token `j` wrote.
        let kept = summed.f_exp()?;
        let between = summed.f_sub(&summed.f_transpose(1, 2)?)?.f_tril(0)?.f_exp()?.f_tril(0)?;
        let columns = keys.f_transpose(1, 2)?;
        let written = if *corrects {
            let overlap = keys.f_bmm(&columns)?.f_mul(&between)?.f_mul(beta)?;
            let errors = values.f_sub(&keys.f_bmm(state)?.f_mul(&kept)?)?.f_mul(beta)?;
            // Lower and unit triangular: the diagonal of `overlap` is not read.
            overlap.f_linalg_solve_triangular(&errors, false, true, true)?
        } else {
            values.f_mul(beta)?
        };
        let own = queries.f_bmm(&columns)?.f_mul(&between)?.f_bmm(&written)?;
        let out = queries.f_bmm(state)?.f_mul(&kept)?.f_add(&own)?;
        let added = columns.f_mul(&between.f_narrow(1, -1, 1)?)?.f_bmm(&written)?;
        let _ = state.shallow_clone().f_mul_(&kept.f_narrow(1, -1, 1)?)?.f_add_(&added)?;
        Ok(out)
    }

    /// The same where each row of the state has its own decay (arXiv 2510.26692, section 3.1).
    fn advance_chunk_by_rows(&self, state: &Tensor) -> Result<Tensor, ModelError> {
        let Self { queries, keys, values, beta, log_decay, .. } = self;
        let summed = log_decay.f_cumsum(1, Kind::Float)?;
        let kept = summed.f_exp()?;
        // `[heads, i, j, key_dim]`: the key of token `j`, as far as it is left at token `i`. Only `j <= i` is read.
        let left =
            summed.f_unsqueeze(2)?.f_sub(&summed.f_unsqueeze(1)?)?.f_clamp_max_(0.0)?.f_exp_()?.f_mul_(&keys.f_unsqueeze(1)?)?;
        let with_keys = |vectors: &Tensor| left.f_matmul(&vectors.f_unsqueeze(3)?)?.f_squeeze_dim(3)?.f_tril(0);
        let errors = values.f_sub(&keys.f_mul(&kept)?.f_bmm(state)?)?.f_mul(beta)?;
        let written = with_keys(keys)?.f_mul(beta)?.f_linalg_solve_triangular(&errors, false, true, true)?;
        let out = queries.f_mul(&kept)?.f_bmm(state)?.f_add(&with_keys(queries)?.f_bmm(&written)?)?;
        let added = left.f_select(1, -1)?.f_transpose(1, 2)?.f_bmm(&written)?;
        let _ = state.shallow_clone().f_mul_(&kept.f_select(1, -1)?.f_unsqueeze(2)?)?.f_add_(&added)?;
        Ok(out)
    }
}
