//! Blocks of a bfloat16 product: two tiles of 16 rows by two panels of 16 columns, in AMX tiles where there are some, else in vector registers.
//! Each sum is over the columns in one order, so a row's bits depend on the instruction set alone.

use std::slice::from_ref;

use crate::buffer::Line;
use crate::isa::Isa;
use crate::lanes::{LANES, Simd, prefetch_l1, prefetch_l2};

/// Results of one product, `[2 tiles, 2 panels, 16 rows, 16 columns]` in f32.
pub(crate) type Block = [[[Line; LANES]; 2]; 2];

/// All zeroes.
pub(crate) const NO_BLOCK: Block = [[[Line([0; LANES]); LANES]; 2]; 2];

/// A line of results.
#[inline(always)]
pub(crate) fn load<S: Simd>(s: S, line: &Line) -> S::V {
    s.load(bytemuck::cast_ref(&line.0))
}

/// Results to a line.
#[inline(always)]
pub(crate) fn store<S: Simd>(s: S, x: S::V, line: &mut Line) {
    s.store(x, bytemuck::cast_mut(&mut line.0));
}

/// What a product in tiles prefetches on its way.
#[derive(Clone, Copy)]
pub(crate) enum Fetch<'a> {
    /// Nothing: all it reads is near.
    Nothing,
    /// Its own panels, some steps before it reads them.
    Own,
    /// What a later product reads, into the second-level cache: [`LATER_LINES`] of each for every step.
    #[cfg_attr(not(target_arch = "x86_64"), expect(dead_code, reason = "only AMX reads it"))]
    Later([&'a [Line]; 2]),
}

/// Lines of a panel that a step prefetches.
pub(crate) const LATER_LINES: usize = 2;

/// Multiplies blocks.
pub(crate) struct Multiply {
    #[cfg(target_arch = "x86_64")]
    tiles: Option<crate::tiles::Tiles>,
}

impl Multiply {
    /// With tiles where `isa` has them.
    #[cfg(target_arch = "x86_64")]
    pub(crate) fn new(isa: Isa) -> Self {
        Self { tiles: if isa == Isa::Amx { crate::tiles::Tiles::take() } else { None } }
    }

    /// Without tiles: they are not known here.
    #[cfg(not(target_arch = "x86_64"))]
    pub(crate) fn new(_isa: Isa) -> Self {
        Self {}
    }

    /// `c[i][j] = a[i] b[j]`. `a[i]`: `[steps, 16 rows, 32 bf16]`; `b[j]`: `[steps, 16 pairs, 16 columns, 2 bf16]`. Where the second of `a` or `b` is
    /// the first again, what then stands for it in `c` means nothing.
    ///
    /// # Panics
    /// When the lengths differ or are not whole steps.
    #[inline(always)]
    pub(crate) fn product<S: Simd>(&self, s: S, a: [&[Line]; 2], b: [&[Line]; 2], fetch: Fetch<'_>, c: &mut Block) {
        #[cfg(target_arch = "x86_64")]
        if let Some(tiles) = &self.tiles {
            return tiles.product(a, b, fetch, c);
        }
        let _ = fetch;
        *c = NO_BLOCK;
        by_lanes(s, a, b, c);
    }

    /// `c[i][j] += a[i] b[j]`, else as [`Self::product`].
    ///
    /// # Panics
    /// When the lengths differ or are not whole steps.
    #[inline(always)]
    pub(crate) fn add_product<S: Simd>(&self, s: S, a: [&[Line]; 2], b: [&[Line]; 2], c: &mut Block) {
        #[cfg(target_arch = "x86_64")]
        if let Some(tiles) = &self.tiles {
            return tiles.add_product(a, b, c);
        }
        by_lanes(s, a, b, c);
    }
}

/// As tiles would, with as many rows at a time as keep their sums in registers.
#[inline(always)]
fn by_lanes<S: Simd>(s: S, a: [&[Line]; 2], b: [&[Line]; 2], c: &mut Block) {
    let lines = a[0].len();
    assert!(lines.is_multiple_of(LANES) && [a[1], b[0], b[1]].iter().all(|x| x.len() == lines));
    let tiles = if std::ptr::eq(a[0], a[1]) { 1 } else { 2 };
    for (tile, c) in a.into_iter().zip(c).take(tiles) {
        if const { S::ROWS >= 8 } {
            add_pairs::<S, 8>(s, tile, b, c, 0);
            add_pairs::<S, 8>(s, tile, b, c, 8);
            continue;
        }
        for first in (0..LANES).step_by(2) {
            add_pairs::<S, 2>(s, tile, b, c, first);
        }
    }
}

/// `R` rows of a tile, from `first` on, times two panels, added to what stands in `c`; by pairs.
#[inline(always)]
fn add_pairs<S: Simd, const R: usize>(s: S, a: &[Line], b: [&[Line]; 2], c: &mut [[Line; LANES]; 2], first: usize) {
    let mut sums = [[s.splat(0.0); 2]; R];
    for r in 0..R {
        sums[r] = [load(s, &c[0][first + r]), load(s, &c[1][first + r])];
    }
    let sums = rows_by_lanes(s, a, b, first, Later::NONE, sums);
    for r in 0..R {
        store(s, sums[r][0], &mut c[0][first + r]);
        store(s, sums[r][1], &mut c[1][first + r]);
    }
}

/// Lines of two panels that are read later, prefetched bit by bit meanwhile: many at a time would wait for one another.
#[derive(Clone, Copy)]
pub(crate) struct Later<'a> {
    lines: [&'a [Line]; 2],
    /// Lines of each for one step.
    each: usize,
    /// Into the second cache: the first is for what is read now.
    to_second: bool,
}

impl<'a> Later<'a> {
    /// Nothing.
    pub(crate) const NONE: Self = Self { lines: [&[], &[]], each: 0, to_second: false };

    /// Lines for so many steps.
    #[inline(always)]
    pub(crate) fn new(lines: [&'a [Line]; 2], steps: usize, to_second: bool) -> Self {
        Self { lines, each: lines[0].len().max(lines[1].len()).div_ceil(steps), to_second }
    }

    /// Takes what the next step prefetches.
    #[inline(always)]
    pub(crate) fn next(&mut self) -> Self {
        let mut next = *self;
        for p in 0..2 {
            (next.lines[p], self.lines[p]) = self.lines[p].split_at(self.each.min(self.lines[p].len()));
        }
        next
    }

    /// Prefetches line `i` of each, where there is one.
    #[inline(always)]
    pub(crate) fn prefetch(self, i: usize) {
        for lines in self.lines {
            match lines.get(i) {
                Some(line) if self.to_second => prefetch_l2(from_ref(line)),
                Some(line) => prefetch_l1(from_ref(line)),
                None => (),
            }
        }
    }
}

/// `sums` and the products of `R` rows of a tile, from `first` on, with two panels, by pairs. Prefetches `later`, some of it with each step.
#[inline(always)]
pub(crate) fn rows_by_lanes<S: Simd, const R: usize>(
    s: S,
    a: &[Line],
    b: [&[Line]; 2],
    first: usize,
    mut later: Later<'_>,
    mut sums: [[S::V; 2]; R],
) -> [[S::V; 2]; R] {
    let (a, left, right) = (a.as_chunks::<LANES>().0, b[0].as_chunks::<LANES>().0, b[1].as_chunks::<LANES>().0);
    for ((a, left), right) in a.iter().zip(left).zip(right) {
        let later = later.next();
        #[allow(clippy::needless_range_loop, reason = "iterators over both panels become twice as many instructions")]
        for i in 0..LANES {
            later.prefetch(i);
            let columns = [s.words(&left[i].0), s.words(&right[i].0)];
            for r in 0..R {
                let row = s.splat_word(a[first + r].0[i]);
                sums[r] = [s.dot_pairs(sums[r][0], columns[0], row), s.dot_pairs(sums[r][1], columns[1], row)];
            }
        }
    }
    sums
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn every_line_is_prefetched_once() {
        let lines: Vec<Line> = (0..40).map(|i| Line([i; LANES])).collect();
        for (left, right, steps) in [(40, 40, 5), (40, 7, 3), (0, 1, 9), (5, 5, 18), (0, 0, 4)] {
            let mut later = Later::new([&lines[..left], &lines[..right]], steps, true);
            let mut called = [Vec::new(), Vec::new()];
            for _ in 0..steps {
                for (called, lines) in called.iter_mut().zip(later.next().lines) {
                    called.extend(lines.iter().map(|line| line.0[0] as usize));
                }
            }
            assert_eq!(
                called,
                [(0..left).collect::<Vec<_>>(), (0..right).collect::<Vec<_>>()],
                "{left} and {right} lines in {steps} steps"
            );
        }
    }
}
