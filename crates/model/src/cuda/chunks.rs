//! Gated DeltaNet and Mamba-2 over long prompts, in batched matmuls (arXiv 2412.06464, section 3.3; arXiv 2405.21060, section 6).
//!
//! The prompts of a step are cut into chunks of one length, and all chunks are computed at once. Only the states go from chunk to chunk,
//! with one launch in each *round*: round `i` has chunk `i` of every prompt. So the launches follow the longest prompt, and not the number
//! of prompts. A chunk ends where its block does, so the state after it is the block's checkpoint. Padding neither decays nor writes.

use std::cmp::Reverse;
use std::ops::Range;

use millrace_checkpoint::{ModelSpec, StateShape, spec};
use tch::{Device, Kind, TchError, Tensor};

use crate::ModelError;
use crate::backend::recurrent::Segment;
use crate::backend::weights::Recurrence;
use crate::cuda::Cuda;
use crate::cuda::plan::whole;
use crate::cuda::recurrent::RecurrentStep;

/// Longer chunks have fewer rounds, and more arithmetic for each token.
const CHUNK_TOKENS_MAX: usize = 128;
/// The kernels are faster for a shorter prompt.
const PROMPT_TOKENS_MIN: usize = 64;
/// A step has at most so many more chunks than one prompt of as many tokens, which is the step whose memory a node measures.
const EXTRA_CHUNKS_MAX: usize = 8;

#[cfg(test)]
thread_local! {
    /// A planted fault: no state reaches the next chunk.
    pub(super) static FORGETS: std::cell::Cell<bool> = const { std::cell::Cell::new(false) };
}

/// What every recurrent layer reads and writes for the chunks of a pass. Chunks are in the order of the rounds.
///
/// A layer's *inputs* are the convolution's history before each prompt, and then the step's tokens. Its *states* are the one before each
/// prompt, and then the one after each chunk.
pub(super) struct ChunkPlan {
    /// Tokens of a chunk, with its padding.
    len: i64,
    /// The chunks of each round. The longest prompts come first.
    rounds: Vec<i64>,
    /// `[prompts]`: the slot that has the state before each.
    from: Tensor,
    /// `[prompts, 1]`: whether there is none.
    is_new: Tensor,
    /// `[chunks * (taps - 1 + len)]`: the inputs that each chunk convolves.
    reads: Tensor,
    /// `[chunks * len]`: their tokens in the step. Padding repeats the last of its chunk.
    tokens: Tensor,
    /// `[chunks, 1, len, 1]`.
    is_padding: Tensor,
    /// `[chunks]`: the state before each.
    before: Tensor,
    /// The entries of `tokens` that are no padding, and their values.
    real: [Tensor; 2],
    stored: Stored,
}

/// What goes to the blocks, one entry for each.
struct Stored {
    slots: Tensor,
    states: Tensor,
    /// `taps - 1` inputs for each.
    histories: Tensor,
    /// `[blocks, 1]` in f32: the counts of tokens.
    counts: Tensor,
}

/// All chunks as the rule takes them.
pub(super) struct Chunks {
    /// `[chunks, key_heads, len, key_dim]`, like `keys`.
    pub(super) queries: Tensor,
    pub(super) keys: Tensor,
    /// `[chunks, value_heads, len, value_dim]`.
    pub(super) values: Tensor,
    /// From [`ChunkPlan::gates`], like `log_decay`.
    pub(super) beta: Tensor,
    pub(super) log_decay: Tensor,
    /// A token subtracts what the state recalls of its key, as in Gated DeltaNet and unlike Mamba-2.
    pub(super) delta_rule: bool,
}

struct Chunk<'a> {
    segment: &'a Segment,
    tokens: Range<usize>,
}

/// How a model's prompts are cut.
#[derive(Clone, Copy)]
pub(super) struct Chunking {
    /// It divides a block with little padding.
    len: usize,
    block_tokens: usize,
    /// Inputs of the convolution before a token's own.
    past: usize,
}

/// The lists of a [`ChunkPlan`] on the host.
#[derive(Default)]
struct Lists {
    reads: Vec<usize>,
    tokens: Vec<usize>,
    is_padding: Vec<usize>,
    before: Vec<usize>,
    slots: Vec<usize>,
    states: Vec<usize>,
    histories: Vec<usize>,
    counts: Vec<usize>,
}

impl Chunking {
    /// `None` if the model has no such layers. Kimi Delta Attention is none, because a chunk has one decay for each head and token.
    pub(super) fn of(spec: &ModelSpec, block_tokens: usize) -> Option<Self> {
        let taps = |layer: &spec::Layer| match &layer.mixer {
            spec::Mixer::DeltaNet(net) if !net.is_kimi() => Some(net.recurrence.shape.conv_taps),
            spec::Mixer::Mamba2(mamba) => Some(mamba.recurrence.shape.conv_taps),
            _ => None,
        };
        let len = block_tokens.div_ceil(block_tokens.div_ceil(CHUNK_TOKENS_MAX)).next_multiple_of(8);
        Some(Self { len, block_tokens, past: spec.layers.iter().find_map(taps)? - 1 })
    }

    /// The plan for the long prompts among sequences that can run at once, and the segments that it leaves to the kernels.
    pub(super) fn plan(self, segments: &[Segment], device: Device) -> Result<Option<(ChunkPlan, Vec<Segment>)>, ModelError> {
        let tokens = |sequence: &[Segment]| sequence.iter().map(|own| own.tokens.len()).sum::<usize>();
        let is_long = |sequence: &&[Segment]| tokens(sequence) >= PROMPT_TOKENS_MIN && sequence.iter().all(|own| !own.is_draft);
        let (long, mut rest): (Vec<_>, Vec<_>) = segments.chunk_by(|before, next| next.follows(before)).partition(is_long);
        let blocks_of_chunks = long.iter().map(|own| tokens(own)).sum::<usize>() * self.block_tokens.div_ceil(self.len);
        let mut left = blocks_of_chunks.div_ceil(self.block_tokens) + EXTRA_CHUNKS_MAX;
        let mut long: Vec<_> = long.into_iter().map(|sequence| (sequence, self.cut(sequence))).collect();
        long.sort_by_key(|(_, chunks)| Reverse(chunks.len()));
        let mut prompts = Vec::new();
        for (sequence, chunks) in long {
            match left.checked_sub(chunks.len()) {
                Some(less) => {
                    left = less;
                    prompts.push(chunks);
                }
                None => rest.push(sequence),
            }
        }
        (!prompts.is_empty()).then(|| Ok((self.upload(&prompts, device)?, rest.concat()))).transpose()
    }

    fn cut(self, sequence: &[Segment]) -> Vec<Chunk<'_>> {
        let mut chunks = Vec::new();
        for segment @ Segment { tokens, .. } in sequence {
            let chunk = |first: usize| Chunk { segment, tokens: first..tokens.end.min(first + self.len) };
            chunks.extend(tokens.clone().step_by(self.len).map(chunk));
        }
        chunks
    }

    fn lists(self, prompts: &[Vec<Chunk>], rounds: &[usize]) -> Lists {
        let (Self { len, past, .. }, count) = (self, prompts.len());
        // Where the states before the round begin, and those after it.
        let (mut lists, mut before, mut after) = (Lists::default(), 0, count);
        for (round, &members) in rounds.iter().enumerate() {
            for (index, prompt) in prompts[..members].iter().enumerate() {
                let (Chunk { segment, tokens }, first) = (&prompt[round], prompt[0].tokens.start);
                // The input that is `past` before a token.
                let input = |at: usize| if at < first + past { index * past + at - first } else { count * past + at - past };
                lists.reads.extend((tokens.start..tokens.start + past + len).map(|at| input(at.min(tokens.end - 1 + past))));
                lists.tokens.extend((tokens.start..tokens.start + len).map(|token| token.min(tokens.end - 1)));
                lists.is_padding.extend((0..len).map(|at| usize::from(at >= tokens.len())));
                lists.before.push(before + index);
                if tokens.end == segment.tokens.end {
                    lists.slots.push(segment.slot);
                    lists.states.push(after + index);
                    lists.histories.extend((tokens.end..tokens.end + past).map(input));
                    lists.counts.push(segment.positions.end);
                }
            }
            (before, after) = (after, after + members);
        }
        lists
    }

    /// In one copy. The prompts with the most chunks come first.
    fn upload(self, prompts: &[Vec<Chunk>], device: Device) -> Result<ChunkPlan, ModelError> {
        let rounds: Vec<usize> = (0..prompts[0].len()).map(|round| prompts.partition_point(|own| own.len() > round)).collect();
        let Lists { reads, tokens, is_padding, before, slots, states, histories, counts } = self.lists(prompts, &rounds);
        let (from, is_new) =
            prompts.iter().map(|own| own[0].segment.from).map(|from| (from.unwrap_or(0), usize::from(from.is_none()))).unzip();
        let (real, targets) = tokens.iter().copied().enumerate().filter(|(at, _)| is_padding[*at] == 0).unzip();
        let lists: [Vec<usize>; 12] =
            [from, is_new, reads, tokens, is_padding, before, real, targets, slots, states, histories, counts];
        let numbers: Vec<i64> = lists.iter().flatten().map(|number| *number as i64).collect();
        let parts = whole(&numbers, device)?.f_split_with_sizes(lists.map(|list| list.len() as i64), 0)?;
        let [from, is_new, reads, tokens, is_padding, before, real, targets, slots, states, histories, counts] =
            <[Tensor; 12]>::try_from(parts).expect("one for each list");
        Ok(ChunkPlan {
            len: self.len as i64,
            rounds: rounds.into_iter().map(|members| members as i64).collect(),
            is_new: is_new.f_to_kind(Kind::Bool)?.f_unsqueeze(1)?,
            is_padding: is_padding.f_to_kind(Kind::Bool)?.f_view([-1, 1, self.len as i64, 1])?,
            stored: Stored { slots, states, histories, counts: counts.f_to_kind(Kind::Float)?.f_unsqueeze(1)? },
            real: [real, targets],
            from,
            reads,
            tokens,
            before,
        })
    }
}

impl ChunkPlan {
    /// The causal convolution of `channels`, `[step's tokens, channels]`, and its SiLU: `[chunks, len, channels]` in f32. Stores the
    /// histories.
    pub(super) fn convolve(
        &self,
        layer: &Recurrence<Cuda>,
        step: &RecurrentStep<'_>,
        channels: &Tensor,
    ) -> Result<Tensor, ModelError> {
        let (conv, [_, mut histories, mut counts]) = (&layer.conv, stored_parts(&layer.shape, step)?);
        let (past, width) = (conv.taps as i64 - 1, conv.channels as i64);
        let before = self.initial(&histories)?.f_view([self.rounds[0] * past, width])?;
        let inputs = Tensor::f_cat(&[before, channels.f_to_kind(Kind::Float)?], 0)?;
        let after = inputs.f_index_select(0, &self.stored.histories)?.f_view([self.stored.slots.size()[0], past * width])?;
        let _ = histories.f_index_copy_(0, &self.stored.slots, &after)?;
        let _ = counts.f_index_copy_(0, &self.stored.slots, &self.stored.counts)?;
        let read = inputs.f_index_select(0, &self.reads)?.f_view([-1, past + self.len, width])?;
        let mut sums = read.f_narrow(1, past, self.len)?.f_mul(&conv.weights.f_select(1, past)?)?;
        for tap in 0..past {
            let _ = sums.f_addcmul_(&read.f_narrow(1, tap, self.len)?, &conv.weights.f_select(1, tap)?)?;
        }
        Ok(conv.bias.iter().try_fold(sums, |mut sums, bias| sums.f_add_(bias))?.f_silu_()?)
    }

    /// A number for each head, `[step's tokens, heads]`, as `[chunks, heads, len, 1]` with zeros for the padding.
    pub(super) fn gates(&self, all: &Tensor) -> Result<Tensor, ModelError> {
        let own = all.f_index_select(0, &self.tokens)?.f_view([-1, self.len, all.size()[1], 1])?;
        Ok(own.f_transpose(1, 2)?.f_masked_fill(&self.is_padding, 0.0)?.f_contiguous()?)
    }

    /// Advances the matrices of the states, and stores them. Gives `[chunks, value_heads, len, value_dim]`.
    pub(super) fn advance(&self, shape: &StateShape, step: &RecurrentStep<'_>, chunks: &Chunks) -> Result<Tensor, ModelError> {
        let Chunks { queries, keys, values, beta, log_decay, delta_rule } = chunks;
        let scaled = |of_key_heads: &Tensor, factors: &Tensor| for_value_heads(shape, of_key_heads, factors);
        let summed = log_decay.f_cumsum(2, Kind::Float)?;
        // How much is left at token `i` of the state before the chunk, and of what token `j` wrote.
        let kept = summed.f_exp()?;
        let between = summed.f_sub(&summed.f_transpose(2, 3)?)?.f_exp_()?.f_tril_(0)?;
        let columns = keys.f_transpose(2, 3)?;
        // A token writes `written - recalls @ state`. Mamba-2 does not subtract what the state recalls.
        let (mut written, recalls) = match delta_rule {
            false => (values.f_mul(beta)?, None),
            true => {
                let overlap = scaled(&keys.f_matmul(&columns)?, &between)?.f_mul_(beta)?;
                // Lower and unit triangular: the diagonal of `overlap` is not read.
                let solved =
                    overlap.f_linalg_solve_triangular(&beta.f_squeeze_dim(3)?.f_diag_embed(0, 2, 3)?, false, true, true)?;
                (solved.f_matmul(values)?, Some(solved.f_matmul(&scaled(keys, &kept)?)?))
            }
        };
        let before = {
            let at_end = scaled(keys, &between.f_narrow(2, -1, 1)?.f_transpose(2, 3)?)?.f_transpose(2, 3)?;
            let erased = recalls.as_ref().map(|recalls| at_end.f_matmul(recalls)).transpose()?;
            let [mut matrices, ..] = stored_parts(shape, step)?;
            let initial =
                self.initial(&matrices)?.f_unflatten(1, [shape.value_heads, shape.key_dim, shape.value_dim].map(|n| n as i64))?;
            let states = Tensor::f_cat(&[initial, at_end.f_matmul(&written)?], 0)?;
            self.scan(&states, &kept.f_narrow(2, -1, 1)?, erased)?;
            let _ =
                matrices.f_index_copy_(0, &self.stored.slots, &states.f_index_select(0, &self.stored.states)?.f_flatten(1, 3)?)?;
            states.f_index_select(0, &self.before)?
        };
        if let Some(recalls) = recalls {
            let _ = written.f_sub_(&recalls.f_matmul(&before)?)?;
        }
        let mut out = scaled(&queries.f_matmul(&columns)?, &between)?.f_matmul(&written)?;
        Ok(out.f_add_(&scaled(queries, &kept)?.f_matmul(&before)?)?)
    }

    /// `[chunks, heads, len, dim]` without the padding: `[prompts' tokens, heads, dim]`.
    pub(super) fn unpad(&self, out: &Tensor) -> Result<Tensor, ModelError> {
        Ok(out.f_transpose(1, 2)?.f_flatten(0, 1)?.f_index_select(0, &self.real[0])?)
    }

    /// The rows of the prompts' tokens, in the order of [`Self::unpad`], of a tensor that has one for each token of the step.
    pub(super) fn own_rows(&self, all: &Tensor) -> Result<Tensor, ModelError> {
        Ok(all.f_index_select(0, &self.real[1])?)
    }

    /// The reverse.
    pub(super) fn set_rows(&self, all: &mut Tensor, own: &Tensor) -> Result<(), ModelError> {
        Ok(all.f_index_copy_(0, &self.real[1], own).map(drop)?)
    }

    /// A part of the state before each prompt, from that part in all slots.
    fn initial(&self, stored: &Tensor) -> Result<Tensor, TchError> {
        stored.f_index_select(0, &self.from)?.f_masked_fill_(&self.is_new, 0.0)
    }

    /// `states` has what each chunk writes to an empty state. Adds `(kept - erased) @` the state before it.
    fn scan(&self, states: &Tensor, kept: &Tensor, erased: Option<Tensor>) -> Result<(), TchError> {
        #[cfg(test)]
        if FORGETS.get() {
            return Ok(());
        }
        let with_kept = |mut erased: Tensor| erased.f_neg_()?.f_diagonal(0, 2, 3)?.f_add_(&kept.f_squeeze_dim(3)?).map(|_| erased);
        let (carried, prompts) = (erased.map(with_kept).transpose()?, self.rounds[0]);
        let (mut before, mut first) = (0, 0);
        for &members in &self.rounds {
            let heads = |all: &Tensor, first: i64| all.f_narrow(0, first, members)?.f_flatten(0, 1);
            let (mut after, state) = (heads(states, prompts + first)?, heads(states, before)?);
            let _ = match &carried {
                Some(carried) => after.f_baddbmm_(&heads(carried, first)?, &state)?,
                None => after.f_addcmul_(&heads(kept, first)?, &state)?,
            };
            (before, first) = (prompts + first, first + members);
        }
        Ok(())
    }
}

/// Some channels of the convolution, `[chunks, len, heads * dim]`, as `[chunks, heads, len, dim]`.
pub(super) fn by_head(channels: &Tensor, heads: usize) -> Result<Tensor, TchError> {
    channels.f_unflatten(2, [heads as i64, -1])?.f_transpose(1, 2)?.f_contiguous()
}

/// `[chunks, key_heads, ..]` times `[chunks, value_heads, ..]`, each value head with its key head.
fn for_value_heads(shape: &StateShape, of_key_heads: &Tensor, factors: &Tensor) -> Result<Tensor, TchError> {
    let (shared, sides) = if shape.tiled { (1, [-1, shape.key_heads as i64]) } else { (2, [shape.key_heads as i64, -1]) };
    of_key_heads.f_unsqueeze(shared)?.f_mul(&factors.f_unflatten(1, sides)?)?.f_flatten(1, 2)
}

/// The matrices, the history and the count of tokens of a layer's state in all slots: `[slots, numbers]` each.
fn stored_parts(shape: &StateShape, step: &RecurrentStep<'_>) -> Result<[Tensor; 3], ModelError> {
    let lens = shape.state_lens();
    let parts = step.pool.states(step.layer, lens.iter().sum())?.f_split_with_sizes(lens.map(|len| len as i64), 1)?;
    Ok(<[Tensor; 3]>::try_from(parts).expect("one for each length"))
}
