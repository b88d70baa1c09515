//! LFM2's gated convolution in tensors, and other reads of a sequence's last inputs. Source: transformers' `modeling_lfm2.py`.
//!
//! All sequences of a step are computed at once, by gathers whose indices the device works out from the step's segments. So the number
//! of launches is fixed, and a graph can replay them.

use std::ops::Range;

use millrace_kernels::cuda::SEGMENT_NUMBERS;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::History;
use crate::backend::recurrent::Segment;
use crate::backend::weights::ShortConv;
use crate::cuda::Cuda;
use crate::cuda::pool::{Pool, SPARE_WINDOW};
use crate::cuda::recurrent::{SequenceNumbers, Sequences};

/// What every such layer reads and writes for some tokens of a pass.
///
/// A layer's *inputs* are, for each segment, the history before its sequence, and then the tokens' own.
pub(super) struct ConvPlan {
    /// Of the step.
    tokens: Range<usize>,
    /// `[segments]`: the slot of that history.
    from: Tensor,
    /// `[segments, 1]`: whether there is none.
    is_new: Tensor,
    /// `[taps, tokens]`: the input that each tap reads.
    reads: Tensor,
    /// `[segments]`: the slots that are written.
    slots: Tensor,
    /// `[segments * (taps - 1)]`: the inputs that are their new histories.
    kept: Tensor,
    /// `[segments, 1]`: their new counts of tokens.
    counts: Tensor,
}

impl ConvPlan {
    /// One plan for the whole step, or one for each segment if the sequences cannot run at once.
    pub(super) fn of_step(
        sequences: Option<&Sequences>,
        segments: &[Segment],
        projected: &Tensor,
        taps: usize,
    ) -> Result<Vec<Self>, ModelError> {
        if let Some(sequences) = sequences {
            return Ok(vec![Self::new(sequences, 0..projected.size()[0] as usize, taps as i64)?]);
        }
        let alone = |segment: &Segment| {
            let numbers = SequenceNumbers::of(std::slice::from_ref(segment)).expect("one sequence shares no block");
            Self::new(&numbers.upload(projected.device())?, segment.tokens.clone(), taps as i64)
        };
        segments.iter().map(alone).collect()
    }

    fn new(sequences: &Sequences, tokens: Range<usize>, taps: i64) -> Result<Self, ModelError> {
        let numbers = sequences.segments.f_view([-1, SEGMENT_NUMBERS as i64])?.f_to_kind(Kind::Int64)?;
        let (count, past, options) = (numbers.size()[0], taps - 1, (Kind::Int64, numbers.device()));
        let column = |index| numbers.f_select(1, index)?.f_contiguous();
        let (starts, lens, slots) = (column(0)?.f_sub_scalar(tokens.start as i64)?, column(1)?, column(2)?);
        // A draft's slot is -1, and it writes to the spare one.
        let slots = slots.f_clamp_min(SPARE_WINDOW as i64)?;
        let (segments, own) = (Tensor::f_arange(count, options)?, Tensor::f_arange(tokens.len() as i64, options)?);
        // The first segment of each segment's sequence, and the segment of each token.
        let sequence_starts = sequences.starts.f_to_kind(Kind::Int64)?;
        let firsts = sequence_starts.f_index_select(0, &run_of(&segments, &sequence_starts)?)?;
        let segment_of = run_of(&own, &starts)?;
        let begins = starts.f_index_select(0, &firsts)?.f_index_select(0, &segment_of)?;
        // A tap that reaches before its sequence's first token in the step reads the history.
        let reached = Tensor::f_arange_start(-past, 1, options)?.f_unsqueeze(1)?.f_add(&own)?;
        let in_history = reached.f_add(&segment_of.f_add_scalar(1)?.f_mul_scalar(past)?.f_sub(&begins)?)?;
        let reads = in_history.f_where_self(&reached.f_lt_tensor(&begins)?, &reached.f_add_scalar(count * past)?)?;
        // The segments of one slot all write what the last does, because the device writes in any order.
        let lasts = slots.f_unsqueeze(1)?.f_eq_tensor(&slots)?.f_mul(&segments)?.f_amax(1, false)?;
        let last_tokens = starts.f_add(&lens)?.f_sub_scalar(1)?.f_index_select(0, &lasts)?;
        let from = column(3)?.f_index_select(0, &firsts)?;
        Ok(Self {
            tokens,
            is_new: from.f_lt(0)?.f_unsqueeze(1)?,
            from: from.f_clamp_min(0)?,
            kept: reads.f_narrow(0, 1, past)?.f_index_select(1, &last_tokens)?.f_transpose(0, 1)?.f_flatten(0, 1)?,
            counts: column(4)?.f_index_select(0, &lasts)?.f_to_kind(Kind::Float)?.f_unsqueeze(1)?,
            reads,
            slots,
        })
    }

    /// The inputs, of which `new` has those of the plan's tokens. Advances the history that begins at number `first` of `states`,
    /// `[slots, numbers]`, and the count of tokens at their end.
    fn advance(&self, new: &Tensor, states: &Tensor, first: i64) -> Result<Tensor, ModelError> {
        let (segments, width) = (self.slots.size()[0], new.size()[1]);
        let history_len = (self.reads.size()[0] - 1) * width;
        let mut histories = states.f_narrow(1, first, history_len)?;
        let before = histories.f_index_select(0, &self.from)?.f_masked_fill(&self.is_new, 0.0)?;
        let inputs = Tensor::f_cat(&[&before.f_view([self.kept.size()[0], width])?, new], 0)?;
        let after = inputs.f_index_select(0, &self.kept)?.f_view([segments, history_len])?;
        let _ = histories.f_index_copy_(0, &self.slots, &after)?;
        let _ = states.f_narrow(1, -1, 1)?.f_index_copy_(0, &self.slots, &self.counts)?;
        Ok(inputs)
    }
}

/// See [`crate::backend::TensorOps::earlier`]. `states` is the history's state in every slot.
pub(super) fn earlier(plans: &[ConvPlan], states: &Tensor, history: &History, new: &Tensor) -> Result<Vec<Tensor>, ModelError> {
    let mut delayed: Vec<Vec<Tensor>> = history.delays.iter().map(|_| Vec::new()).collect();
    for plan in plans {
        let own = new.f_narrow(0, plan.tokens.start as i64, plan.tokens.len() as i64)?;
        let inputs = plan.advance(&own, states, history.first as i64)?;
        for (delay, parts) in history.delays.iter().zip(&mut delayed) {
            parts.push(inputs.f_index_select(0, &plan.reads.f_select(0, (history.past - delay) as i64)?)?);
        }
    }
    delayed.into_iter().map(joined).collect()
}

/// The results of a step's plans as one.
fn joined(mut parts: Vec<Tensor>) -> Result<Tensor, ModelError> {
    if parts.len() == 1 { Ok(parts.remove(0)) } else { Ok(Tensor::f_cat(&parts, 0)?) }
}

/// For each of `indices`, the last of the ascending `starts` that is not above it.
fn run_of(indices: &Tensor, starts: &Tensor) -> Result<Tensor, ModelError> {
    Ok(indices.f_bucketize(starts, false, true)?.f_sub_scalar(1)?)
}

impl ShortConv<Cuda> {
    /// Advances the states of a layer by the step's tokens. Gives `[tokens, channels]` in the type of `projected`.
    pub(super) fn mix(&self, projected: &Tensor, plans: &[ConvPlan], pool: &Pool, layer: usize) -> Result<Tensor, ModelError> {
        let states = pool.states(layer, (self.conv.taps - 1) * self.conv.channels + 1)?;
        let mut outputs = Vec::new();
        for plan in plans {
            let own = projected.f_narrow(0, plan.tokens.start as i64, plan.tokens.len() as i64)?;
            let parts = own.f_to_kind(Kind::Float)?.f_chunk(3, 1)?;
            let convolved = self.convolve(&parts[0].f_mul(&parts[2])?, plan, &states)?;
            outputs.push(convolved.f_mul(&parts[1])?.f_to_kind(projected.kind())?);
        }
        joined(outputs)
    }

    fn convolve(&self, new: &Tensor, plan: &ConvPlan, states: &Tensor) -> Result<Tensor, ModelError> {
        let conv = &self.conv;
        let inputs = plan.advance(new, states, 0)?;
        let past = conv.taps as i64 - 1;
        let mut sums = new.f_mul(&conv.weights.f_select(1, past)?)?;
        for tap in 0..past {
            let _ = sums.f_addcmul_(&inputs.f_index_select(0, &plan.reads.f_select(0, tap)?)?, &conv.weights.f_select(1, tap)?)?;
        }
        Ok(conv.bias.iter().try_fold(sums, |sums, bias| sums.f_add(bias))?)
    }
}
