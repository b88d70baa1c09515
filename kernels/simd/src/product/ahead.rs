//! Prefetches weights for the integer kernels, whose steps are too short for a branch at every line.

use super::Item;
use crate::int16::Stride;
use crate::lanes::{LANES, prefetch_line};

/// One panel of the next item, codes and scales. Each row of this item prefetches a share of them, a piece at each step.
#[derive(Clone, Copy)]
pub(super) struct Ahead([Share; 2]);

#[derive(Clone, Copy)]
struct Share {
    start: *const u8,
    row_bytes: usize,
    /// In 256ths, because a row's piece for one step can be less than a byte.
    piece: usize,
}

impl Ahead {
    pub(super) fn new(item: &Item<'_>, panel: usize) -> Self {
        let (part, index) = item.next[panel];
        let share = |all: &[u8]| {
            let row_bytes = all.len().div_ceil(item.last - item.first);
            Share { start: all.as_ptr(), row_bytes, piece: (256 * row_bytes).div_ceil(part.steps) }
        };
        Self([share(bytemuck::cast_slice(part.panel(index))), share(bytemuck::cast_slice(part.panel_scales(index)))])
    }

    /// The shares of `rows` rows, from the item's `first` on.
    #[inline(always)]
    pub(super) fn at(&self, first: usize, rows: usize) -> Prefetcher {
        let stream = |share: Share| (share.start.wrapping_add(first * share.row_bytes), (rows * share.piece).div_ceil(256));
        let ((codes, codes_step), (scales, scales_step)) = (stream(self.0[0]), stream(self.0[1]));
        Prefetcher { codes, codes_step, scales, scales_step }
    }
}

/// Addresses, and the bytes by which each step advances them.
pub(super) struct Prefetcher {
    codes: *const u8,
    codes_step: usize,
    scales: *const u8,
    /// At most a line: no format has more scales for a step.
    scales_step: usize,
}

impl Prefetcher {
    /// Once for each step.
    #[inline(always)]
    pub(super) fn prefetch(&mut self) {
        prefetch_line(self.scales);
        prefetch_line(self.codes);
        let mut offset = 64;
        while offset < self.codes_step {
            prefetch_line(self.codes.wrapping_add(offset));
            offset = offset.wrapping_add(64);
        }
        self.advance();
    }

    /// In place of [`Self::prefetch`], for a kernel that spreads the step's prefetches over its 16 lines.
    #[inline(always)]
    pub(super) fn spread(&mut self) -> Stride {
        prefetch_line(self.scales);
        let stride = Stride { start: self.codes, bytes: self.codes_step / LANES };
        self.advance();
        stride
    }

    #[inline(always)]
    fn advance(&mut self) {
        (self.codes, self.scales) = (self.codes.wrapping_add(self.codes_step), self.scales.wrapping_add(self.scales_step));
    }
}
