//! Prefetches the next stretch of a context evenly over the time that the current one takes.

use super::Heads;
use super::row::{Ahead, LINE_BYTES};
use crate::slab::Place;

/// Lines are counted in such fractions, because many queries have more units of work than a stretch has lines.
const LINE_SHARES: usize = 256;

pub(super) struct Prefetch<'a> {
    pieces: Ahead<'a>,
    /// The next line of the current piece.
    place: Place,
    lines_left: usize,
    shares_per_unit: usize,
    /// The fraction of a line that is due.
    shares_due: usize,
}

impl<'a> Prefetch<'a> {
    /// Spreads `cells` over so many `units` of work.
    #[inline(always)]
    pub(super) fn new(Heads { shape, range, .. }: Heads<'_>, cells: &'a [Place], units: usize) -> Self {
        let shares_per_unit = (LINE_SHARES * cells.len() * shape.cell_bytes()).div_ceil(units * LINE_BYTES);
        let pieces = Ahead::new(cells, (shape, range), usize::MAX);
        Self { pieces, place: Place::of(cells), lines_left: 0, shares_per_unit, shares_due: 0 }
    }

    /// Prefetches the lines of so many `units` of work.
    #[inline(always)]
    pub(super) fn advance(&mut self, units: usize) {
        let shares = self.shares_due + units * self.shares_per_unit;
        self.shares_due = shares % LINE_SHARES;

        let (mut place, mut left) = (self.place, self.lines_left);
        for _ in 0..shares / LINE_SHARES {
            if left == 0 {
                let Some(next) = self.pieces.next() else { break };
                place = next;
                left = self.pieces.piece.div_ceil(LINE_BYTES);
            }
            place = place.prefetch().behind(LINE_BYTES);
            left -= 1;
        }
        self.place = place;
        self.lines_left = left;
    }
}
