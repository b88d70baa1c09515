//! Copies one span of one KV head, and its queries, into the order in which cascade attention multiplies them.

use std::marker::PhantomData;

use super::{RowSums, SPAN, SharedPart};
use crate::attention::Heads;
use crate::attention::numbers::Widened;
use crate::attention::row::{SPAN_TILES, span};
use crate::buffer::Line;
use crate::lanes::{Kernel, LANES, Simd};
use crate::multiply::store;

const ZEROES: Line = Line([0; LANES]);

/// Each thread has its own.
#[derive(Default)]
pub(super) struct Packed {
    /// `[rows, query heads of the KV head, lines of a vector]`.
    pub(super) queries: Vec<Line>,
    /// `[tiles, lines of a vector]`, each transposed: a lane is a token.
    pub(super) keys: Vec<[Line; LANES]>,
    /// `[lines of a vector, tokens]`.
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

impl<T: Widened> Kernel for Pack<'_, '_, T> {
    #[inline(always)]
    fn run<S: Simd>(mut self, s: S) {
        if !self.has_queries {
            self.queries(s);
        }
        let (Heads { shape, range, .. }, part) = (self.heads, self.part.for_row(&[]));
        let (dim, steps) = (shape.head_dim, shape.head_dim / LANES);
        let Packed { keys, values, .. } = self.packed;
        keys.resize(SPAN_TILES * steps, [ZEROES; LANES]);
        values.resize(shape.value_dim() / LANES, [ZEROES; SPAN]);
        let span = span::<T>((shape, range), &part, self.kv_head, self.from);
        let mut by_token = [ZEROES; LANES];
        for (tile, [tile_keys, tile_values]) in span.tiles().iter().enumerate() {
            for step in 0..steps {
                lines::<T, S>(s, tile_keys, dim, step, &mut by_token);
                s.transpose(&by_token, &mut keys[tile * steps + step]);
            }
            for (step, values) in values.iter_mut().enumerate() {
                let values = &mut values.as_chunks_mut().0[tile];
                lines::<T, S>(s, tile_values, dim, step, values);
            }
        }
    }
}

impl<T: Widened> Pack<'_, '_, T> {
    #[inline(always)]
    fn queries<S: Simd>(&mut self, s: S) {
        let width = self.heads.shape.heads / self.heads.shape.kv_heads * self.heads.shape.head_dim;
        self.packed.queries.resize(self.rows.len() * width / LANES, ZEROES);
        for ((query, _), lines) in self.rows.iter().zip(self.packed.queries.chunks_exact_mut(width / LANES)) {
            let registers = query[self.kv_head * width..][..width].as_chunks().0;
            for (index, line) in lines.iter_mut().enumerate() {
                store(s, s.load(&registers[index]), line);
            }
        }
    }
}

/// Line `index` of each of 16 vectors.
#[inline(always)]
fn lines<T: Widened, S: Simd>(s: S, vectors: &[T], dim: usize, index: usize, lines: &mut [Line; LANES]) {
    let size = T::len(dim);
    for (token, line) in lines.iter_mut().enumerate() {
        store(s, T::lanes(s, &vectors[token * size..][..size], dim, index), line);
    }
}
