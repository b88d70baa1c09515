//! Copies keys and values from their cells into the order of a tile product, one span of one KV head at a time.

use std::cell::RefCell;
use std::ops::Range;

use super::{NOTHING, SPAN, STEP, VALUE_TILE_LINES};
use crate::attention::{DecodeShape, HeadRange};
use crate::buffer::Line;
use crate::element::{Element, int8_halves};
use crate::int16;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, prefetch_line, run};
use crate::slab::CellRef;

/// Where things are in the lines of one span of one KV head.
#[derive(Clone, Copy)]
pub(super) struct Packed {
    /// Steps of a product over a head's elements.
    pub(super) dim_steps: usize,
    /// Tiles of the elements of a head of V.
    pub(super) dim_tiles: usize,
}

impl Packed {
    pub(super) fn new(shape: &DecodeShape) -> Self {
        Self { dim_steps: shape.head_dim.div_ceil(STEP), dim_tiles: shape.value_dim().div_ceil(LANES) }
    }

    /// Lines of the keys: `[SPAN / 16 tiles, dim_steps, 16 tokens]` of 32 elements.
    pub(super) fn keys(self) -> usize {
        SPAN * self.dim_steps
    }

    /// Lines of the values: `[dim_tiles, SPAN / 32 steps, 16 elements]` of 32 tokens.
    pub(super) fn values(self) -> usize {
        self.dim_tiles * VALUE_TILE_LINES
    }

    /// Lines of keys, then of values, then one for each tile of both, with its scales if it is int16.
    pub(super) fn lines(self) -> usize {
        self.keys() + self.values() + SPAN / LANES + self.dim_tiles
    }
}

/// The cached keys and values that a chunk sees.
pub(super) struct Context<'a, 'cell> {
    pub(super) isa: Isa,
    pub(super) shape: &'a DecodeShape,
    pub(super) range: HeadRange,
    pub(super) tokens: Range<usize>,
    pub(super) cell: &'a (dyn Fn(usize) -> CellRef<'cell> + Sync),
}

impl Context<'_, '_> {
    /// Fills `lines` with one span of one KV head, in bfloat16 or, where the set does not multiply that, int16. Zeroes stand for what is outside of
    /// the context.
    pub(super) fn pack(&self, kv_head: usize, span: usize, lines: &mut [Line]) {
        ROOM.with_borrow_mut(|room| run(self.isa, Pack { context: self, kv_head, span, lines, room }));
    }

    /// Notes where the keys and values of a span are, in place of what `ahead` had.
    pub(super) fn locate(&self, kv_head: usize, span: usize, ahead: &mut Ahead) {
        let DecodeShape { block_tokens: block, latent, .. } = *self.shape;
        let (tokens, vector) = (self.of_span(span), self.shape.vector_bytes());
        ahead.0.clear();
        for index in (tokens.start / block..tokens.end.div_ceil(block)).rev() {
            let own = tokens.start.max(index * block) - index * block..tokens.end.min((index + 1) * block) - index * block;
            let cell = (self.cell)(index).as_ptr();
            for part in (0..if latent.is_some() { 1 } else { 2 }).rev() {
                let start = cell.wrapping_add((self.range.run(part, kv_head) * block + own.start) * vector);
                ahead.0.push(start..start.wrapping_add(own.len() * vector));
            }
        }
    }

    fn of_span(&self, span: usize) -> Range<usize> {
        let end = self.tokens.end.min((span + 1) * SPAN);
        self.tokens.start.max(span * SPAN).min(end)..end
    }
}

/// What is left to prefetch of the next span, the last bytes first. No lock is held: the addresses are never read.
#[derive(Default)]
pub(super) struct Ahead(Vec<Range<*const u8>>);

impl Ahead {
    /// Prefetches up to so many lines.
    #[inline(always)]
    pub(super) fn prefetch(&mut self, lines: usize) {
        let Some(bytes) = self.0.last_mut() else { return };
        for _ in 0..lines {
            prefetch_line(bytes.start);
            bytes.start = bytes.start.wrapping_add(size_of::<Line>());
        }
        if bytes.is_empty() {
            self.0.pop();
        }
    }
}

/// What packing keeps; each thread has its own.
struct Room {
    /// Keys and values of a cell that are not bfloat16.
    halves: [Vec<u16>; 2],
    /// Values before they are transposed: `[steps of tokens, steps of elements, even and odd tokens, 16 tokens]` of 32 elements.
    values: Vec<Line>,
}

thread_local! {
    static ROOM: RefCell<Room> = const { RefCell::new(Room { halves: [Vec::new(), Vec::new()], values: Vec::new() }) };
}

struct Pack<'a, 'cell> {
    context: &'a Context<'a, 'cell>,
    kv_head: usize,
    span: usize,
    lines: &'a mut [Line],
    room: &'a mut Room,
}

impl Kernel for Pack<'_, '_> {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let Self { context, kv_head, span, lines, room } = self;
        let (shape, tokens, packed) = (context.shape, context.of_span(span), Packed::new(context.shape));
        let (DecodeShape { head_dim: dim, block_tokens: block, .. }, value_dim) = (*shape, shape.value_dim());
        let (keys, rest) = lines.split_at_mut(packed.keys());
        let (values, scales) = rest.split_at_mut(packed.values());
        let value_steps = value_dim.div_ceil(STEP);
        room.values.resize(SPAN * value_steps, NOTHING);
        if tokens.len() < SPAN {
            keys.fill(NOTHING);
            room.values.fill(NOTHING);
        }
        for index in tokens.start / block..tokens.end.div_ceil(block) {
            let cell = (context.cell)(index);
            assert_eq!(cell.len(), context.range.cell_bytes(shape), "a cell is as large as its shape says");
            let [cell_keys, cell_values] = halves_of(context, &cell, kv_head, &mut room.halves);
            for position in tokens.start.max(index * block)..tokens.end.min((index + 1) * block) {
                let (token, at) = (position - span * SPAN, (position - index * block) * dim);
                spread(&cell_keys[at..at + dim], &mut keys[token / LANES * packed.dim_steps * LANES + token % LANES..], LANES);
                let place = token / STEP * value_steps * STEP + token % 2 * LANES + token % STEP / 2;
                spread(&cell_values[at..at + value_dim], &mut room.values[place..], STEP);
            }
        }
        transpose_values(s, &room.values, value_steps, values);
        if !S::PAIRS {
            let tiles = keys.chunks_mut(packed.dim_steps * LANES).chain(values.chunks_mut(VALUE_TILE_LINES));
            for (tile, scales) in tiles.zip(scales) {
                *scales = int16::round_tile(s, tile);
            }
        }
    }
}

/// Copies a vector into every `stride`th line, and fills up the last with zeroes.
#[inline(always)]
fn spread(vector: &[u16], lines: &mut [Line], stride: usize) {
    let (whole, rest) = vector.as_chunks::<STEP>();
    for (step, numbers) in whole.iter().enumerate() {
        *bytemuck::cast_mut(&mut lines[step * stride]) = *numbers;
    }
    if !rest.is_empty() {
        let line = &mut lines[whole.len() * stride];
        *line = NOTHING;
        bytemuck::cast_mut::<Line, [u16; STEP]>(line)[..rest.len()].copy_from_slice(rest);
    }
}

/// From [`Room::values`] to [`Packed::values`]. Transposing words leaves pairs of elements together; even and odd tokens then swap halves.
#[inline(always)]
fn transpose_values<S: Simd>(s: S, by_token: &[Line], value_steps: usize, values: &mut [Line]) {
    let (mut even, mut odd) = ([NOTHING; LANES], [NOTHING; LANES]);
    for (index, [even_tokens, odd_tokens]) in by_token.as_chunks::<LANES>().0.as_chunks().0.iter().enumerate() {
        s.transpose(even_tokens, &mut even);
        s.transpose(odd_tokens, &mut odd);
        let (token_step, step) = (index / value_steps, index % value_steps);
        for (half, tile) in values.chunks_mut(VALUE_TILE_LINES).skip(2 * step).take(2).enumerate() {
            for (pair, lines) in tile[token_step * LANES..][..LANES].as_chunks_mut().0.iter_mut().enumerate() {
                let (even, odd) = (even[half * LANES / 2 + pair].0, odd[half * LANES / 2 + pair].0);
                let (mut low, mut high) = (NOTHING, NOTHING);
                for i in 0..LANES {
                    low.0[i] = even[i] & 0xffff | odd[i] << 16;
                    high.0[i] = even[i] >> 16 | odd[i] & 0xffff_0000;
                }
                *lines = [low, high];
            }
        }
    }
}

/// Keys and values of one KV head of a cell, `[block_tokens, head_dim]` of bfloat16, of a latent both times the same; `room` is for those that do not stand so.
fn halves_of<'a>(context: &Context<'_, '_>, cell: &'a [u8], kv_head: usize, room: &'a mut [Vec<u16>; 2]) -> [&'a [u16]; 2] {
    let Context { isa, shape, range, .. } = *context;
    let bytes = shape.block_tokens * shape.vector_bytes();
    let parts = if shape.latent.is_some() { [0, 0] } else { [0, 1] };
    let vectors = parts.map(|part| &cell[range.run(part, kv_head) * bytes..][..bytes]);
    if shape.element == Element::Bf16 {
        return vectors.map(bytemuck::cast_slice);
    }
    for (room, vectors) in room.iter_mut().zip(vectors).take(1 + parts[1]) {
        room.resize(shape.block_tokens * shape.head_dim, 0);
        int8_halves(isa, vectors, shape.head_dim, room);
    }
    parts.map(|part| room[part].as_slice())
}
