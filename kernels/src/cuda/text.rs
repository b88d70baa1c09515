//! The text of the kernels for one shape, and the numbers that whoever launches them must know. Says nothing of devices.

use std::ops::Range;

use millrace_simd::attention::DecodeShape;
use millrace_simd::element::Element;

/// Threads of a block, in every kernel but the sampler.
pub const THREADS: usize = 128;
/// Threads of a block of the sampler, which has one block for each row.
pub(super) const SAMPLE_THREADS: usize = 512;
/// Numbers that say what a token sees: see [`context_numbers`].
pub const CONTEXT_NUMBERS: usize = 5;
/// Numbers of a span that is spilled: slot, first token in the block, tokens.
pub const SPAN_NUMBERS: usize = 3;
/// Query heads that one block of `attend` takes, at most.
const GROUP_MAX: usize = 8;
/// The same for a latent or a head of more than [`NARROW_DIM_MAX`] elements.
const WIDE_GROUP_MAX: usize = 4;
const NARROW_DIM_MAX: usize = 256;
/// The same on tensor cores: the rows of their matmul.
const TILE_HEADS: usize = 16;
/// Positions of a part, while a context has few.
const PART_TOKENS: usize = 128;
/// Parts of a context; longer ones have longer parts.
const PARTS_MAX: usize = 64;
/// Parts of all contexts of a launch, which bounds its scratch memory, unless that leaves a context fewer than [`PARTS_MIN`].
const ALL_PARTS_MAX: usize = 4096;
const PARTS_MIN: usize = 4;
/// Widest head that `attend` keeps in registers.
const HEAD_DIM_MAX: usize = 512;
/// Widest latent that `attend_latent` keeps in registers: that of DeepSeek-V3.
const LATENT_DIM_MAX: usize = 576;
/// Bytes that a lane loads at a time.
pub(super) const VECTOR_BYTES: usize = 16;

/// The kernels of one shape, as NVRTC takes them; none for 8-bit cells, which devices do not keep.
#[must_use]
pub fn text(shape: &DecodeShape) -> Option<String> {
    let parts = if shape.latent.is_some() { 1 } else { 2 };
    let numbers = [
        ("HEADS", shape.heads),
        ("KV_HEADS", shape.kv_heads),
        ("PARTS", parts),
        ("HEAD_DIM", shape.head_dim),
        ("VALUE_DIM", shape.value_dim()),
        ("BLOCK_TOKENS", shape.block_tokens),
        ("GROUP_MAX", group_max(shape)),
    ];
    let mut text = common(shape.element)?;
    numbers.iter().for_each(|(name, number)| text += &format!("#define {name} {number}\n"));
    text += include_str!("../../cuda/fp8.cuh");
    text += include_str!("../../cuda/cells.cuh");
    text += include_str!("../../cuda/scatter.cu");
    text += include_str!("../../cuda/split.cu");
    text += include_str!("../../cuda/gather.cu");
    text += include_str!("../../cuda/spill.cu");
    text += include_str!("../../cuda/shard.cu");
    if let Some(name) = attention_kernel(shape) {
        if !uses_tensor_cores(shape) {
            text += &format!("#define ATTEND {name}\n");
        }
        text += include_str!("../../cuda/paged_attention.cu");
    }
    if draft_kernel(shape).is_some() {
        text += &format!("#define WARPS {}\n#define ELEMENT_BYTES 2\n#define ALIGNED 1\n", THREADS / 32);
        text += include_str!("../../cuda/tiles.cuh");
        text += include_str!("../../cuda/tiled_attention.cu");
    }
    Some(text)
}

/// The kernels that do not touch the KV pool: sampling, norms, activations and expert matmuls in `element`. None for int8.
#[must_use]
pub fn ops_text(element: Element) -> Option<String> {
    let kernels = [
        include_str!("../../cuda/sample.cu"),
        include_str!("../../cuda/logits.cu"),
        include_str!("../../cuda/add_norm.cu"),
        include_str!("../../cuda/activation.cu"),
        include_str!("../../cuda/sinkhorn.cu"),
        include_str!("../../cuda/route.cu"),
        include_str!("../../cuda/latent.cu"),
        include_str!("../../cuda/expert_matvec.cu"),
        include_str!("../../cuda/host_rows.cu"),
    ]
    .concat();
    Some(format!("#define SAMPLE_THREADS {SAMPLE_THREADS}\n{}{kernels}", common(element)?))
}

/// The name of the paged decode attention kernel for a shape, if there is one. `merge` comes with it.
#[must_use]
pub fn attention_kernel(shape: &DecodeShape) -> Option<&'static str> {
    let Some(rank) = shape.latent else { return can_attend(shape).then_some("attend") };
    let whole = [shape.head_dim, rank].iter().all(|&dim| shape.element.vector_bytes(dim).is_multiple_of(VECTOR_BYTES));
    (shape.element != Element::Int8 && whole && shape.head_dim <= LATENT_DIM_MAX).then_some("attend_latent")
}

/// The kernel that takes the place of [`attention_kernel`] in a step with drafts, if there is one. Tensor cores would round f32.
#[must_use]
pub fn draft_kernel(shape: &DecodeShape) -> Option<&'static str> {
    attention_kernel(shape).filter(|_| shape.element == Element::Bf16).map(|_| "attend_drafts")
}

/// `Context` in `paged_attention.cu`: a token sees `positions`, in parts of `part_tokens`, and belongs to the tokens `run` of its launch.
#[must_use]
pub fn context_numbers(positions: Range<usize>, part_tokens: usize, run: Range<usize>) -> [i32; CONTEXT_NUMBERS] {
    [positions.start, positions.end, part_tokens, run.start, run.len()].map(|number| number as i32)
}

/// Whether `attend` and `merge` are there for a shape: keys and values of their own, of whole vectors, that fit registers.
#[must_use]
pub fn can_attend(shape: &DecodeShape) -> bool {
    let whole = shape.element.vector_bytes(shape.head_dim).is_multiple_of(VECTOR_BYTES);
    shape.element != Element::Int8 && shape.latent.is_none() && whole && shape.head_dim <= HEAD_DIM_MAX
}

/// Positions of one part of a context of `tokens` positions. Follows from the context alone, so a token's sums do not depend on its neighbours.
#[must_use]
pub const fn part_tokens(tokens: usize) -> usize {
    let least = tokens.div_ceil(PARTS_MAX).next_multiple_of(PART_TOKENS);
    if least == 0 { PART_TOKENS } else { least }
}

/// Parts of a context of `tokens` positions.
#[must_use]
pub const fn parts(tokens: usize) -> usize {
    tokens.div_ceil(part_tokens(tokens))
}

/// Most parts that each context gets when `singles` tokens attend at once. So many tokens fill the device without more.
#[must_use]
pub fn parts_limit(singles: usize) -> usize {
    (ALL_PARTS_MAX / singles.max(1)).clamp(PARTS_MIN, PARTS_MAX)
}

/// As [`part_tokens`], but long enough that the context has at most `limit` parts.
#[must_use]
pub fn part_tokens_within(tokens: usize, limit: usize) -> usize {
    part_tokens(tokens).max(tokens.div_ceil(limit).next_multiple_of(PART_TOKENS))
}

/// The grid of `attend` for `singles` tokens, the longest context of which has `parts` parts.
#[must_use]
pub fn attend_grid(shape: &DecodeShape, parts: usize, singles: usize) -> [usize; 3] {
    let sharing = shape.heads / shape.kv_heads;
    [shape.kv_heads * sharing.div_ceil(sharing.min(group_max(shape))), parts, singles]
}

/// All heads share a latent, so its attention has too much arithmetic for the ordinary cores. Tensor cores would round f32.
const fn uses_tensor_cores(shape: &DecodeShape) -> bool {
    shape.latent.is_some() && matches!(shape.element, Element::Bf16)
}

const fn group_max(shape: &DecodeShape) -> usize {
    if uses_tensor_cores(shape) {
        return TILE_HEADS;
    }
    if shape.latent.is_some() || shape.head_dim > NARROW_DIM_MAX { WIDE_GROUP_MAX } else { GROUP_MAX }
}

/// The start of every text.
pub(super) fn common(element: Element) -> Option<String> {
    let element = match element {
        Element::F32 => "float",
        Element::Bf16 => "Bf16",
        Element::Int8 => return None,
    };
    Some(format!("#define ELEMENT {element}\n{}", include_str!("../../cuda/common.cuh")))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn contexts_are_cut_by_their_own_length() {
        assert_eq!([1, 128, 129, 8192, 8193, 131_072].map(part_tokens), [128, 128, 128, 128, 256, 2048]);
        assert_eq!([1, 128, 129, 8192, 8193, 131_072].map(parts), [1, 1, 2, 64, 33, 64]);
        assert!((1..200_000).step_by(97).all(|tokens| parts(tokens) <= PARTS_MAX));
    }

    #[test]
    fn a_large_batch_has_fewer_and_longer_parts() {
        assert_eq!([1, 64, 200, 1024, 4096].map(parts_limit), [64, 64, 20, 4, 4]);
        assert_eq!([(100, 4), (8192, 64), (8192, 20)].map(|(tokens, limit)| part_tokens_within(tokens, limit)), [128, 128, 512]);
        assert!((1..200_000usize).step_by(97).all(|tokens| tokens.div_ceil(part_tokens_within(tokens, 3)) <= 3));
    }
}
