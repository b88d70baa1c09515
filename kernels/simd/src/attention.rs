//! Paged attention for one query token: the decode half of attention. Decides the order of the sums, nothing else.
//!
//! Online softmax (Milakov, Gimelshein 2018) over spans of a few tiles of 16 tokens, block by block, the way of FlashAttention (Dao et
//! al. 2022): each byte of K and V is read from memory once for all query heads that share it (`row`). What stands in cells is widened to
//! f32 (`numbers`), unless the processor has dot products of bfloat16 (`paired`). A row is computed by itself and in a fixed order, so its bits
//! do not depend on what else is in the batch. A long context is cut into parts at fixed positions, whoever computes them, and the
//! parts are merged in order. Rows that share a part read it once, and keep their bits (`cascade`, `paired`).

#[cfg(target_arch = "x86_64")]
mod avx2;
mod cascade;
mod numbers;
mod paired;
mod prefetch;
mod registers;
mod row;

use std::cell::RefCell;
use std::ops::Range;

pub use self::cascade::{RowSums, SharedPart, shared_part};
use self::row::Row;
use crate::buffer::Line;
use crate::element::Element;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, run};
use crate::slab::{CellRef, Place};

/// Tokens of the first parts of a context: short enough that two threads share a short one.
pub const PART_TOKENS: usize = 64;
/// Later parts grow, because each costs its sums and their merge. Each doubling of a context adds at least so many for the threads.
const PARTS_PER_DOUBLING: usize = 16;
/// The longest part, in such first parts.
const PART_GROWTH_MAX: usize = 8;

/// The shape of a model's decode attention. A cell is `[2 (K, V), kv_heads, block_tokens]` of vectors of `head_dim` numbers, or
/// `[kv_heads, block_tokens]` of them with a latent.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct DecodeShape {
    /// Query heads: a multiple of `kv_heads`; head `h` reads KV head `h / (heads / kv_heads)`.
    pub heads: usize,
    /// Key/value heads.
    pub kv_heads: usize,
    /// Elements of one head.
    pub head_dim: usize,
    /// For a latent: cells hold one vector for K and V, and V is its first so many elements.
    pub latent: Option<usize>,
    /// Tokens of one cell.
    pub block_tokens: usize,
    /// Element type of the cells.
    pub element: Element,
    /// Scores are multiplied by this before the softmax: `1 / sqrt(head_dim)`.
    pub scale: f32,
}

impl DecodeShape {
    /// Elements of one head of V.
    #[must_use]
    pub const fn value_dim(&self) -> usize {
        match self.latent {
            Some(elements) => elements,
            None => self.head_dim,
        }
    }

    /// Bytes of one vector.
    #[must_use]
    pub const fn vector_bytes(&self) -> usize {
        self.element.vector_bytes(self.head_dim)
    }

    /// Numbers of one part of a context: weighted sums of V `[heads, value_dim]`, then largest score and sum of exponentials of each head.
    #[must_use]
    pub const fn part_numbers(&self) -> usize {
        self.heads * (self.value_dim() + 2)
    }

    /// Blocks of one part of a context: [`PART_TOKENS`] tokens, or one block where that is longer.
    #[must_use]
    pub const fn part_blocks(&self) -> usize {
        PART_TOKENS.div_ceil(self.block_tokens)
    }

    /// The blocks of the part that has this block. They depend on nothing else, so a token's bits do not depend on its batch.
    #[must_use]
    pub fn part_of(&self, block: usize) -> Range<usize> {
        let growth = 1 << (block / self.part_blocks() / PARTS_PER_DOUBLING).clamp(1, PART_GROWTH_MAX).ilog2();
        let blocks = growth * self.part_blocks();
        block / blocks * blocks..(block / blocks + 1) * blocks
    }

    /// Bytes of one cell.
    #[must_use]
    pub const fn cell_bytes(&self) -> usize {
        let parts = if self.latent.is_some() { 1 } else { 2 };
        parts * self.kv_heads * self.block_tokens * self.vector_bytes()
    }

    /// Refuses sinks that are not one for each head.
    pub(crate) fn check_sinks(&self, sinks: Option<&[f32]>) -> Result<(), AttentionError> {
        let wrong = sinks.map(<[f32]>::len).filter(|&got| got != self.heads);
        wrong.map_or(Ok(()), |got| Err(AttentionError::Query { got, expected: self.heads }))
    }

    /// Refuses sizes that do not fit one another.
    pub(crate) fn check(&self) -> Result<(), AttentionError> {
        let Self { heads, kv_heads, head_dim, block_tokens, .. } = *self;
        let groups = heads > 0 && kv_heads > 0 && heads.is_multiple_of(kv_heads);
        match groups && block_tokens > 0 && (1..=head_dim).contains(&self.value_dim()) {
            true => Ok(()),
            false => Err(AttentionError::Heads { heads, kv_heads }),
        }
    }
}

/// Where a shape's KV heads are in cells that may hold more, as those of one tensor-parallel rank are.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct HeadRange {
    first: usize,
    count: usize,
    total: usize,
}

impl HeadRange {
    /// `heads` of the `total` KV heads of a cell.
    ///
    /// # Panics
    /// When they are not among them.
    #[must_use]
    pub fn new(heads: Range<usize>, total: usize) -> Self {
        assert!(heads.end <= total, "KV heads {heads:?} of {total}");
        Self { first: heads.start, count: heads.len(), total }
    }

    /// For cells that hold just the heads of `shape`.
    #[must_use]
    pub const fn all(shape: &DecodeShape) -> Self {
        Self { first: 0, count: shape.kv_heads, total: shape.kv_heads }
    }

    /// Some of these heads, counted from the first.
    ///
    /// # Panics
    /// When they are not among them.
    #[must_use]
    pub fn slice(self, heads: Range<usize>) -> Self {
        assert!(heads.end <= self.count, "KV heads {heads:?} of {}", self.count);
        Self { first: self.first + heads.start, count: heads.len(), ..self }
    }

    /// Which of a cell's runs of `block_tokens` vectors holds the keys (`part` 0) or the values (1) of one of these heads.
    #[must_use]
    #[inline(always)]
    pub const fn run(self, part: usize, kv_head: usize) -> usize {
        part * self.total + self.first + kv_head
    }

    /// Bytes of such a cell.
    pub(crate) const fn cell_bytes(self, shape: &DecodeShape) -> usize {
        DecodeShape { kv_heads: self.total, ..*shape }.cell_bytes()
    }

    pub(crate) fn check(self, shape: &DecodeShape) -> Result<(), AttentionError> {
        if self.count == shape.kv_heads { Ok(()) } else { Err(AttentionError::Heads { heads: shape.heads, kv_heads: self.count }) }
    }
}

/// The heads that [`paged_part_of_heads`] attends for.
#[derive(Clone, Copy, Debug)]
pub struct Heads<'a> {
    shape: &'a DecodeShape,
    range: HeadRange,
    softcap: Option<f32>,
}

impl<'a> Heads<'a> {
    /// With a `softcap`, scores become `cap * tanh(score / cap)`.
    #[must_use]
    pub const fn new(shape: &'a DecodeShape, range: HeadRange, softcap: Option<f32>) -> Self {
        Self { shape, range, softcap }
    }
}

/// Arguments that do not fit one another.
#[derive(Debug, PartialEq, Eq, thiserror::Error)]
pub enum AttentionError {
    /// A dimension is zero, a value longer than its latent, or the query heads are not a multiple of the KV heads.
    #[error("attention of {heads} query heads over {kv_heads} KV heads")]
    Heads {
        /// Query heads.
        heads: usize,
        /// Key/value heads.
        kv_heads: usize,
    },
    /// The query is not `[heads, head_dim]`, or the output not `[heads, value_dim]`.
    #[error("query or output of {got} elements, expected {expected}")]
    Query {
        /// Its elements.
        got: usize,
        /// What they should be.
        expected: usize,
    },
    /// A context of 0 tokens, or more than the cells hold.
    #[error("a context of tokens {context:?} in {cells} cells")]
    Context {
        /// Tokens to read.
        context: Range<usize>,
        /// Cells given.
        cells: usize,
    },
    /// A cell of the wrong size.
    #[error("a cell of {got} bytes, expected {expected}")]
    Cell {
        /// Its bytes.
        got: usize,
        /// [`DecodeShape::cell_bytes`].
        expected: usize,
    },
}

/// The positions that the token at `position` sees, its own included: as many as `window` says, or all.
#[must_use]
pub(crate) fn context_of(position: usize, window: Option<usize>) -> Range<usize> {
    let end = position + 1;
    window.map_or(0, |window| end.saturating_sub(window))..end
}

/// A part of the context of one token.
#[derive(Clone)]
pub struct RowPart<'a> {
    /// `[heads, head_dim]`.
    pub query: &'a [f32],
    /// The blocks of the part in order; longer than needed is fine.
    pub cells: &'a [CellRef<'a>],
    /// Tokens to read, counted from the first of `cells`, where a window may begin within.
    pub context: Range<usize>,
    /// The cells that this thread attends to next, prefetched meanwhile.
    pub ahead: &'a [Place],
}

/// Attention of one token over a part of its context, with the instruction set `isa` (the portable one where the machine lacks it), for
/// [`merge_with_sinks`]. `sums` is [`DecodeShape::part_numbers`] long.
///
/// # Errors
/// [`AttentionError`] when the arguments do not fit; `sums` is then untouched.
pub fn paged_part(isa: Isa, shape: &DecodeShape, part: &RowPart<'_>, sums: &mut [f32]) -> Result<(), AttentionError> {
    paged_part_of_heads(isa, Heads::new(shape, HeadRange::all(shape), None), part, sums)
}

/// As [`paged_part`], over some of the KV heads of the cells.
///
/// # Errors
/// As [`paged_part`].
pub fn paged_part_of_heads(isa: Isa, heads: Heads<'_>, part: &RowPart<'_>, sums: &mut [f32]) -> Result<(), AttentionError> {
    let (Heads { shape, range, .. }, query) = (heads, part.query);
    check(shape, range, part, sums)?;
    if paired::takes(isa, shape) {
        paired::attend(isa, heads, &SharedPart::new(part.cells, part.context.clone(), part.ahead), &mut [(query, sums)]);
        return Ok(());
    }

    ALIGNED.with_borrow_mut(|lines| {
        lines.resize(query.len().div_ceil(LANES), Line([0; LANES]));
        let aligned = &mut bytemuck::cast_slice_mut(lines)[..query.len()];
        aligned.copy_from_slice(query);
        match shape.element {
            Element::F32 => run(isa, Row::<f32>::new(heads, part, aligned, sums)),
            Element::Bf16 => run(isa, Row::<u16>::new(heads, part, aligned, sums)),
            Element::Int8 => run(isa, Row::<u8>::new(heads, part, aligned, sums)),
        }
    });
    Ok(())
}

thread_local! {
    /// A query whose registers do not cross cache lines. Each is loaded once for every few keys.
    static ALIGNED: RefCell<Vec<Line>> = const { RefCell::new(Vec::new()) };
}

/// The attention of one token from the parts of its context, one after the other. `out`: `[heads, value_dim]`. `sinks`, `[heads]`, are
/// scores that join each head's softmax and have no value.
///
/// # Errors
/// [`AttentionError`] when there is no part, or the lengths do not fit.
pub fn merge_with_sinks(
    isa: Isa,
    shape: &DecodeShape,
    parts: &[f32],
    sinks: Option<&[f32]>,
    out: &mut [f32],
) -> Result<(), AttentionError> {
    merge_heads(isa, shape, parts, sinks, 0..shape.heads, out)
}

/// As [`merge_with_sinks`] for some of the query heads, so that threads can share a token. `out`: `[heads.len(), value_dim]`.
///
/// # Errors
/// As [`merge_with_sinks`].
pub fn merge_heads(
    isa: Isa,
    shape: &DecodeShape,
    parts: &[f32],
    sinks: Option<&[f32]>,
    heads: Range<usize>,
    out: &mut [f32],
) -> Result<(), AttentionError> {
    shape.check_sinks(sinks)?;
    if heads.is_empty() || heads.end > shape.heads {
        return Err(AttentionError::Heads { heads: heads.end, kv_heads: shape.kv_heads });
    }
    let expected = heads.len() * shape.value_dim();
    if out.len() != expected {
        return Err(AttentionError::Query { got: out.len(), expected });
    }
    if parts.is_empty() || !parts.len().is_multiple_of(shape.part_numbers()) {
        return Err(AttentionError::Query { got: parts.len(), expected: shape.part_numbers() });
    }
    let sinks = sinks.map(|sinks| &sinks[heads.clone()]);
    run(isa, Merge { shape, parts, heads, sinks, out });
    Ok(())
}

struct Merge<'a> {
    shape: &'a DecodeShape,
    parts: &'a [f32],
    heads: Range<usize>,
    /// Of those heads.
    sinks: Option<&'a [f32]>,
    out: &'a mut [f32],
}

impl Kernel for Merge<'_> {
    /// Plain code: all that is wanted of the instruction set is the width of its vectors.
    #[inline(always)]
    fn run<S: Simd>(self, _: S) {
        let (heads, value_dim) = (self.heads.len(), self.shape.value_dim());
        let parts = self.parts.chunks_exact(self.shape.part_numbers()).map(|part| {
            let (sums, running) = part.split_at(self.shape.heads * value_dim);
            (&sums[self.heads.start * value_dim..], &running[2 * self.heads.start..])
        });
        // Of each head: the largest score, and the sum of exponentials.
        let mut merged = vec![[f32::NEG_INFINITY, 0.0]; heads];
        for (_, running) in parts.clone() {
            for ([largest, _], [score, _]) in merged.iter_mut().zip(running.as_chunks().0) {
                *largest = if *score > *largest { *score } else { *largest };
            }
        }
        for ([largest, total], sink) in merged.iter_mut().zip(self.sinks.unwrap_or_default()) {
            *total = (sink - *largest).exp();
        }
        self.out.fill(0.0);
        // In the order of memory: other cores wrote most of it.
        for (sums, running) in parts {
            let heads = self.out.chunks_exact_mut(value_dim).zip(sums.chunks_exact(value_dim));
            for (([largest, total], [score, sum]), (out, sums)) in merged.iter_mut().zip(running.as_chunks().0).zip(heads) {
                let weight = (score - *largest).exp();
                *total += weight * sum;
                out.iter_mut().zip(sums).for_each(|(out, x)| *out += x * weight);
            }
        }
        for (out, [_, total]) in self.out.chunks_exact_mut(value_dim).zip(merged) {
            out.iter_mut().for_each(|out| *out /= total);
        }
    }
}

/// Everything that the kernel relies on.
fn check(shape: &DecodeShape, range: HeadRange, part: &RowPart<'_>, sums: &[f32]) -> Result<(), AttentionError> {
    shape.check()?;
    range.check(shape)?;
    let RowPart { query, cells, context, .. } = part;
    let DecodeShape { heads, head_dim, block_tokens, .. } = *shape;
    if query.len() != heads * head_dim {
        return Err(AttentionError::Query { got: query.len(), expected: heads * head_dim });
    }
    if context.is_empty() || context.end.div_ceil(block_tokens) > cells.len() {
        return Err(AttentionError::Context { context: context.clone(), cells: cells.len() });
    }
    let expected = range.cell_bytes(shape);
    match cells.iter().find(|cell| cell.len() != expected) {
        Some(cell) => Err(AttentionError::Cell { got: cell.len(), expected }),
        None if sums.len() != shape.part_numbers() => {
            Err(AttentionError::Query { got: sums.len(), expected: shape.part_numbers() })
        }
        None => Ok(()),
    }
}
