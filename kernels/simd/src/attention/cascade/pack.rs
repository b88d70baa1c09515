//! Copies one span of one KV head, and its queries, into the order in which cascade attention multiplies them.

use std::marker::PhantomData;

use super::{RowSums, SPAN, SharedPart};
use crate::attention::Heads;
use crate::attention::numbers::{Numbers, Pairs, Widened};
use crate::attention::row::{SPAN_TILES, span};
use crate::buffer::Line;
use crate::lanes::{Kernel, LANES, Simd};
use crate::multiply::store;

const ZEROES: Line = Line([0; LANES]);

/// What cells hold, as lines of f32 or of pairs of bfloat16.
pub(super) trait Packs: Numbers {
    /// What the lines are multiplied as.
    type Product: Packs;
    /// Elements of a vector in one line.
    const ELEMENTS: usize = if Self::PAIRED { 2 * LANES } else { LANES };
    /// Line `index` of a vector of `dim` elements.
    fn line<S: Simd>(s: S, vector: &[Self::Number], dim: usize, index: usize) -> Line;
}

impl<T: Widened> Packs for T {
    type Product = f32;

    #[inline(always)]
    fn line<S: Simd>(s: S, vector: &[T], dim: usize, index: usize) -> Line {
        let mut line = ZEROES;
        store(s, T::lanes(s, vector, dim, index), &mut line);
        line
    }
}

impl Packs for Pairs {
    type Product = Self;

    #[inline(always)]
    fn line<S: Simd>(s: S, vector: &[u16], _dim: usize, index: usize) -> Line {
        let mut line = ZEROES;
        s.store_words(s.pairs(&vector.as_chunks().0[index]), &mut line.0);
        line
    }
}

/// Each thread has its own.
#[derive(Default)]
pub(super) struct Packed {
    /// `[rows, query heads of the KV head, lines of a vector]`.
    pub(super) queries: Vec<Line>,
    /// `[tiles, lines of a vector]`, each transposed: a lane is a token.
    pub(super) keys: Vec<[Line; LANES]>,
    /// `[lines of a vector, tokens]`. In pairs, two consecutive tokens are interleaved.
    pub(super) values: Vec<[Line; SPAN]>,
}

pub(super) struct Pack<'a, 'rows, T> {
    pub(super) heads: Heads<'a>,
    pub(super) part: &'a SharedPart<'a>,
    pub(super) rows: &'a [RowSums<'rows>],
    pub(super) kv_head: usize,
    /// The span's first token.
    pub(super) from: usize,
    /// Whether `packed` has this KV head's queries already.
    pub(super) has_queries: bool,
    pub(super) packed: &'a mut Packed,
    pub(super) numbers: PhantomData<T>,
}

impl<T: Packs> Kernel for Pack<'_, '_, T> {
    const BF16: bool = T::PAIRED;

    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        if !self.has_queries {
            self.queries(s);
        }
        let (Heads { shape, range, .. }, part) = (self.heads, self.part.for_row(&[]));
        let (dim, steps) = (shape.head_dim, shape.head_dim / T::ELEMENTS);
        let Packed { keys, values, .. } = self.packed;
        keys.resize(SPAN_TILES * steps, [ZEROES; LANES]);
        values.resize(shape.value_dim() / T::ELEMENTS, [ZEROES; SPAN]);
        let span = span::<T::Number>((shape, range), &part, self.kv_head, self.from);
        let mut by_token = [ZEROES; LANES];
        for (tile, [tile_keys, tile_values]) in span.tiles().iter().enumerate() {
            for step in 0..steps {
                lines::<T, S>(s, tile_keys, dim, step, &mut by_token);
                s.transpose(&by_token, &mut keys[tile * steps + step]);
            }
            for (step, values) in values.iter_mut().enumerate() {
                let values = &mut values.as_chunks_mut().0[tile];
                lines::<T, S>(s, tile_values, dim, step, values);
                if T::PAIRED {
                    interleave(s, values);
                }
            }
        }
    }
}

impl<T: Packs> Pack<'_, '_, T> {
    #[inline(always)]
    fn queries<S: Simd>(&mut self, s: S) {
        let width = self.heads.shape.heads / self.heads.shape.kv_heads * self.heads.shape.head_dim;
        self.packed.queries.resize(self.rows.len() * width / T::ELEMENTS, ZEROES);
        for ((query, _), lines) in self.rows.iter().zip(self.packed.queries.chunks_exact_mut(width / T::ELEMENTS)) {
            let registers = query[self.kv_head * width..][..width].as_chunks().0;
            for (index, line) in lines.iter_mut().enumerate() {
                match T::PAIRED {
                    true => s.store_words(s.narrow(s.load(&registers[2 * index]), s.load(&registers[2 * index + 1])), &mut line.0),
                    false => store(s, s.load(&registers[index]), line),
                }
            }
        }
    }
}

/// Line `index` of each of 16 vectors.
#[inline(always)]
fn lines<T: Packs, S: Simd>(s: S, vectors: &[T::Number], dim: usize, index: usize, lines: &mut [Line; LANES]) {
    let size = T::len(dim);
    for (token, line) in lines.iter_mut().enumerate() {
        *line = T::line(s, &vectors[token * size..][..size], dim, index);
    }
}

#[inline(always)]
fn interleave<S: Simd>(s: S, lines: &mut [Line; LANES]) {
    for [first, second] in lines.as_chunks_mut().0 {
        let [low, high] = s.interleave(s.words(&first.0), s.words(&second.0));
        s.store_words(low, &mut first.0);
        s.store_words(high, &mut second.0);
    }
}
