//! `y = x W^T`: products of prepared rows with a packed matrix, for few rows and for many. Decides which kernel multiplies and in which order.
//!
//! Every output is one sum over the columns in one order, whatever the number of rows, of threads, and of outputs beside it. Only the *form* of the
//! activations depends on the number of rows, by [`Precision`]: what is batch-invariant there is batch-invariant here.
//!
//! | weights | exact | else |
//! |---|---|---|
//! | f32 | f32 | f32 |
//! | bf16 | f32 | bf16: AMX tiles or `vdpbf16ps` |
//! | int16 | f32 | int16 |
//! | quantised | f32 on dequantised panels | up to `bytes_rows_max` rows 8-bit dot products; above, dequantised panels in bf16 |
//! | NVFP4 | f32 | up to `bytes_rows_max` rows int16; above, as quantised |
//! | FP8, or groups that are not whole blocks | f32 | bf16; with AMX f32 up to `bytes_rows_max` rows |
//!
//! Where no instruction multiplies pairs of bfloat16, f32 stands for it, and on x86 int16 is the faster format ([`Format::for_bf16`]).

mod ahead;
mod batch;
mod bytes;
mod floats;
mod grouped;
mod int16;
mod nvfp4;

use std::cell::RefCell;
use std::ops::Range;

pub use self::batch::Matmul;
use self::floats::{Halves, Plain, Widened};
use self::grouped::Grouped;
use self::int16::Int16;
use self::nvfp4::Nvfp4;
use crate::buffer::Line;
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, Simd, claim, run, silu};
use crate::matrix::integer::spans_byte;
use crate::matrix::{BLOCK, Format, InF32, InHalves, Matrix, Part};
use crate::multiply::{Fetch, LATER_LINES, Later, Multiply, NO_BLOCK, load};
use crate::rows::{Forms, Norm, RowBuffers, Rows, TILE_ROWS};
use crate::team::{Parts, Team};

/// Rows that one item of work has at most: of 2,048 columns they are half of a second-level cache of 2 MiB.
pub(crate) const ROWS_BLOCK: usize = 256;
/// Up to so many rows it counts that panels and outputs are far away: items without tiles prefetch panels of the next, and claim the outputs.
const FAR_ROWS_MAX: usize = 64;
/// Up to so many rows what is prefetched goes into the second-level cache: it is more than the first holds, and soon read.
const SECOND_ROWS_MAX: usize = 8;
/// Lines of a panel up to which rows in one pass prefetch the next item's: what is longer the processor foresees by itself, and is not to be disturbed.
const SHORT_LINES_MAX: usize = 1024;
/// Up to so many rows panels of bfloat16 that meet f32 are widened as they are read: for more it pays to do it once.
const WIDENED_ROWS_MAX: usize = 32;

/// How a product may round.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Precision {
    /// Activations stay in f32 and weights are what their bytes say.
    pub exact: bool,
    /// With quantised weights: up to so many rows activations are 8-bit numbers with a scale for 32; above, weights and activations are rounded
    /// to bfloat16 where instructions multiply that. 0 or [`usize::MAX`] make it independent of the number of rows.
    pub bytes_rows_max: usize,
}

/// Where a product goes.
#[derive(Debug)]
pub enum Into<'a> {
    /// `out = y`, `[rows, outputs]`.
    Set(&'a mut [f32]),
    /// `out += y`, `[rows, outputs]`.
    Add(&'a mut [f32]),
    /// `out = silu(y0) y1` where the matrix is two sources of equal size: `[rows, outputs / 2]`.
    SwiGlu(&'a mut [f32]),
}

/// What computes products: threads, instruction set, rounding, and room for activations.
pub struct Products {
    pub(crate) team: Team,
    pub(crate) isa: Isa,
    pub(crate) precision: Precision,
    pub(crate) rows: RowBuffers,
    /// What is between two products, as the second reads it.
    pub(crate) between: RowBuffers,
}

impl Products {
    /// On `threads` threads, with `isa`.
    #[must_use]
    pub fn new(threads: usize, isa: Isa, precision: Precision) -> Self {
        let isa = if isa.is_available() { isa } else { Isa::Portable };
        Self { team: Team::new(threads), isa, precision, rows: RowBuffers::default(), between: RowBuffers::default() }
    }

    /// The threads.
    #[must_use]
    pub fn team(&self) -> &Team {
        &self.team
    }

    /// The instruction set.
    #[must_use]
    pub fn isa(&self) -> Isa {
        self.isa
    }

    /// `norm(x) W^T`, or `x W^T` without one. `x`: `[rows, columns]`.
    ///
    /// # Panics
    /// When the lengths do not fit, or [`Into::SwiGlu`] meets a matrix that is not two sources of equal size.
    pub fn multiply(&mut self, x: &[f32], norm: Option<Norm<'_>>, matrix: &Matrix, out: Into<'_>) {
        self.multiply_all(norm, vec![Matmul::new(x, matrix, out)]);
    }

    /// `out += between W^T`, in bfloat16.
    pub(crate) fn add_halves(&mut self, matrix: &Matrix, out: &mut [f32]) {
        assert!(out.len().is_multiple_of(matrix.rows()));
        let rows = &self.between.rows_from(0, out.len() / matrix.rows(), matrix.columns().div_ceil(BLOCK));
        let (kind, width, out) = (Kind::Add, matrix.rows(), &Parts::new(out));
        // Whoever filled the rows has decided, maybe for more rows than these.
        let precision = Precision { bytes_rows_max: 0, ..self.precision };
        batch::run_all(&self.team, &[Call { isa: self.isa, rows, matrix, precision, mixed: false, kind, width, out }]);
    }
}

/// How a part is multiplied: in f32, in bfloat16, or by dot products of int16 or of bytes.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Path {
    Plain,
    Halves,
    Int16,
    Bytes,
}

/// `mixed`: two formats meet in one pair of panels and must be multiplied alike.
fn path(isa: Isa, part: &Part, count: usize, precision: Precision, mixed: bool) -> Path {
    let halves = if isa.has_bf16() { Path::Halves } else { Path::Plain };
    match part.format {
        _ if precision.exact => Path::Plain,
        _ if mixed => halves,
        Format::F32 => Path::Plain,
        Format::Bf16 => halves,
        Format::Int16 => Path::Int16,
        _ if count > precision.bytes_rows_max => halves,
        _ if part.integer_format().is_some() => Path::Bytes,
        _ if part.has_nvfp4_blocks() => Path::Int16,
        _ if isa == Isa::Amx => Path::Plain,
        _ => halves,
    }
}

/// The forms that the parts of a matrix read.
pub(crate) fn forms(isa: Isa, matrix: &Matrix, count: usize, precision: Precision, mixed: bool) -> Forms {
    let any = |wanted| matrix.parts.iter().any(|part| path(isa, part, count, precision, mixed) == wanted);
    let paired = !isa.has_byte_dots() && matrix.parts.iter().any(|part| part.integer_format().is_some_and(spans_byte));
    Forms { plain: any(Path::Plain), halves: any(Path::Halves), int16: any(Path::Int16), bytes: any(Path::Bytes), paired }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Kind {
    Set,
    Add,
    SwiGlu,
}

impl Kind {
    /// Pairs of panels that a product has.
    fn pairs(self, matrix: &Matrix) -> usize {
        match (self, matrix.parts.as_slice()) {
            (Self::SwiGlu, [gate, up]) if gate.rows == up.rows => gate.panels(),
            (Self::SwiGlu, parts) => panic!("SwiGLU of {} sources of unequal size", parts.len()),
            (_, parts) => parts.iter().map(|part| part.panels().div_ceil(2)).sum(),
        }
    }
}

/// One product.
struct Call<'a> {
    isa: Isa,
    rows: &'a Rows<'a>,
    matrix: &'a Matrix,
    precision: Precision,
    mixed: bool,
    kind: Kind,
    width: usize,
    out: &'a Parts<'a, f32>,
}

/// Two panels that are computed together, each by its part and number: gate and up, or neighbours. One without a neighbour stands twice.
pub(crate) type Pair<'a> = [(&'a Part, usize); 2];

impl Call<'_> {
    fn pair(&self, mut index: usize) -> Pair<'_> {
        let parts = &self.matrix.parts;
        if self.kind == Kind::SwiGlu {
            return [(&parts[0], index), (&parts[1], index)];
        }
        for part in parts {
            let pairs = part.panels().div_ceil(2);
            if index < pairs {
                return [(part, 2 * index), (part, (2 * index + 1).min(part.panels() - 1))];
            }
            index -= pairs;
        }
        unreachable!("an item of a product is one of its pairs")
    }

    /// One pair of panels for up to [`ROWS_BLOCK`] rows. `next`: the pair that this thread probably has after it.
    fn item(&self, pair: usize, Range { start: first, end: last }: Range<usize>, next: Pair<'_>) {
        let pair = self.pair(pair);
        let (part, panel) = pair[0];
        let width = if self.kind == Kind::SwiGlu { LANES } else { 2 * LANES };
        let outputs = part.first + panel * LANES..part.first + part.rows.min(panel * LANES + width);
        let far = next.map(|(part, panel)| Far::new(part.panel(panel), last - first));
        let item = Item { call: self, pair, next, far, first, last, outputs };
        let path = path(self.isa, part, self.rows.count(), self.precision, self.mixed);
        if path == Path::Bytes {
            return PANELS.with_borrow_mut(|scratch| bytes::compute(&item, scratch));
        }
        if path == Path::Int16 && part.has_nvfp4_blocks() {
            return PANELS.with_borrow_mut(|scratch| run(self.isa, Nvfp4 { item: &item, scratch }));
        }
        if path == Path::Int16 {
            return run(self.isa, Int16::new(&item));
        }
        match Grouped::of(&item, path) {
            Some(grouped) => run(self.isa, grouped),
            None => PANELS.with_borrow_mut(|scratch| run(self.isa, (item, scratch))),
        }
    }
}

thread_local! {
    /// Two dequantised panels.
    static PANELS: RefCell<[Vec<Line>; 2]> = const { RefCell::new([Vec::new(), Vec::new()]) };
}

/// One item of work.
struct Item<'a> {
    call: &'a Call<'a>,
    pair: Pair<'a>,
    /// What comes after it.
    next: Pair<'a>,
    /// What of it is far away.
    far: [Far<'a>; 2],
    first: usize,
    last: usize,
    /// Outputs of a row that it computes, at most two panels.
    outputs: Range<usize>,
}

/// A panel that rows of the item before it prefetch.
#[derive(Clone, Copy)]
struct Far<'a> {
    lines: &'a [Line],
    /// How many of them each row prefetches.
    each: usize,
}

impl<'a> Far<'a> {
    fn new(lines: &'a [Line], rows: usize) -> Self {
        Self { lines, each: lines.len().div_ceil(rows) }
    }
}

/// With room for dequantised panels.
impl Kernel for (Item<'_>, &mut [Vec<Line>; 2]) {
    #[inline(always)]
    fn run<S: Simd>(self, s: S) {
        let (item, [first, second]) = self;
        let (call, pair) = (item.call, item.pair);
        match path(call.isa, pair[0].0, call.rows.count(), call.precision, call.mixed) {
            Path::Plain
                if item.last - item.first <= WIDENED_ROWS_MAX && pair.iter().all(|(part, _)| part.format == Format::Bf16) =>
            {
                item.sweep(s, Widened(&item));
            }
            Path::Plain => {
                let panels = [plain(s, pair[0], first), plain(s, pair[1], second)];
                item.sweep(s, Plain { rows: call.rows, panels });
            }
            Path::Halves if S::PAIRS => {
                let panels = [halves(s, pair[0], first), halves(s, pair[1], second)];
                match call.isa {
                    Isa::Amx => item.in_tiles(s, panels),
                    _ => item.sweep(s, Halves { rows: call.rows, panels, item: &item }),
                }
            }
            Path::Halves => unreachable!("only sets with BF16 multiply bfloat16"),
            Path::Int16 | Path::Bytes => unreachable!("integers have kernels of their own"),
        }
    }
}

/// A panel in f32, as it stands or dequantised.
#[inline(always)]
fn plain<'a, S: Simd>(s: S, (part, panel): (&'a Part, usize), scratch: &'a mut Vec<Line>) -> &'a [Line] {
    if part.format == Format::F32 {
        return part.panel(panel);
    }
    scratch.resize(part.steps * BLOCK, Line([0; 16]));
    part.unpack(s, panel, &mut InF32(scratch));
    scratch
}

/// A panel in bfloat16, as it stands or dequantised.
#[inline(always)]
pub(crate) fn halves<'a, S: Simd>(s: S, (part, panel): (&'a Part, usize), scratch: &'a mut Vec<Line>) -> &'a [Line] {
    if part.format == Format::Bf16 {
        return part.panel(panel);
    }
    scratch.resize(part.steps * BLOCK / 2, Line([0; 16]));
    part.unpack(s, panel, &mut InHalves(scratch));
    scratch
}

/// What a tile multiplies, which decides how many registers are left for its sums.
#[derive(Clone, Copy)]
enum Operands {
    Floats,
    /// The widened numbers need registers, too.
    Widened,
    Integers,
}

impl Operands {
    /// Rows whose sums the registers hold with both panels.
    const fn rows<S: Simd>(self) -> usize {
        match self {
            Self::Floats | Self::Widened => S::ROWS,
            Self::Integers => S::BYTE_ROWS,
        }
    }

    /// The same with one panel at a time.
    const fn rows_alone<S: Simd>(self) -> usize {
        match self {
            Self::Floats => S::ROWS_ALONE,
            Self::Widened if S::ROWS_ALONE <= 4 => S::ROWS_ALONE,
            Self::Widened if S::ROWS <= 4 => 4,
            Self::Widened => S::ROWS,
            Self::Integers => S::BYTE_ROWS_ALONE,
        }
    }
}

/// The sums of up to 8 rows with the panels of a pair.
trait Inner: Copy {
    const OPERANDS: Operands = Operands::Floats;
    /// Sums of `R` rows from `row` on with `P` panels from the pair's `panel` on.
    fn tile<S: Simd, const R: usize, const P: usize>(self, s: S, row: usize, panel: usize) -> [[S::V; P]; R];
}

impl<'a> Item<'a> {
    /// What `R` rows from `row` on prefetch with `P` panels from `panel` on: their share of the lines of the next item's, or nothing of long ones where
    /// they are all of the item.
    #[inline(always)]
    fn later<const R: usize, const P: usize>(&self, row: usize, panel: usize) -> Later<'a> {
        let Item { far, first, last, .. } = *self;
        if last - first > FAR_ROWS_MAX {
            return Later::NONE;
        }
        let share = |p: usize| {
            let Far { lines, each } = far[p];
            let lines = if R == last - first && lines.len() > SHORT_LINES_MAX { &[] } else { lines };
            let rest = &lines[lines.len().min((row - first) * each)..];
            &rest[..rest.len().min(R * each)]
        };
        let other = if P == 2 { share(1) } else { &[] };
        Later::new([share(panel), other], self.call.rows.steps(), last - first <= SECOND_ROWS_MAX)
    }

    #[inline(always)]
    fn sweep<S: Simd, I: Inner>(&self, s: S, inner: I) {
        self.sweep_from(s, inner, self.first);
    }

    #[inline(always)]
    fn sweep_from<S: Simd, I: Inner>(&self, s: S, inner: I, mut row: usize) {
        while row < self.last {
            let left = self.last - row;
            // The conditions are `const`, so that a tile which cannot run is not compiled.
            row += if const { I::OPERANDS.rows_alone::<S>() >= 8 } && left >= 8 {
                self.tile::<S, _, 8>(s, inner, row)
            } else if const { I::OPERANDS.rows_alone::<S>() >= 6 } && left >= 6 && left != 8 {
                // For 8 rows, two tiles of four are faster than one of six and one of two.
                self.tile::<S, _, 6>(s, inner, row)
            } else if const { I::OPERANDS.rows_alone::<S>() >= 4 } && left >= 4 {
                self.tile::<S, _, 4>(s, inner, row)
            } else if const { I::OPERANDS.rows_alone::<S>() >= 2 } && left >= 2 {
                self.tile::<S, _, 2>(s, inner, row)
            } else {
                self.tile::<S, _, 1>(s, inner, row)
            };
        }
    }

    /// Computes whole tiles of four rows. Returns the first row that is left.
    #[inline(always)]
    fn sweep_fours<S: Simd, I: Inner>(&self, s: S, inner: I) -> usize {
        let mut row = self.first;
        while row + 4 <= self.last {
            row += self.tile::<S, _, 4>(s, inner, row);
        }
        row
    }

    #[inline(always)]
    #[allow(clippy::needless_range_loop, reason = "as in `rows_in_f32`")]
    fn tile<S: Simd, I: Inner, const R: usize>(&self, s: S, inner: I, row: usize) -> usize {
        if self.last - self.first <= FAR_ROWS_MAX {
            for r in 0..R {
                claim(self.out(row + r));
            }
        }
        if const { R <= I::OPERANDS.rows::<S>() } {
            let sums = inner.tile::<S, R, 2>(s, row, 0);
            for r in 0..R {
                self.finish(s, row + r, sums[r]);
            }
        } else {
            let sums = [inner.tile::<S, R, 1>(s, row, 0), inner.tile::<S, R, 1>(s, row, 1)];
            for r in 0..R {
                self.finish(s, row + r, [sums[0][r][0], sums[1][r][0]]);
            }
        }
        R
    }

    #[inline(always)]
    fn in_tiles<S: Simd>(&self, s: S, panels: [&[Line]; 2]) {
        let (multiply, mut sums) = (Multiply::new(self.call.isa), NO_BLOCK);
        for first in (self.first..self.last).step_by(2 * TILE_ROWS) {
            let tile = first / TILE_ROWS;
            let next = if first + TILE_ROWS < self.last { tile + 1 } else { tile };
            let rows = [self.call.rows.tile(tile), self.call.rows.tile(next)];
            for row in first..self.last.min(first + 2 * TILE_ROWS) {
                claim(self.out(row));
            }
            multiply.product(s, rows, panels, fetch((first - self.first) / (2 * TILE_ROWS), self.next), &mut sums);
            for row in first..self.last.min(first + 2 * TILE_ROWS) {
                let [left, right] = &sums[(row - first) / TILE_ROWS];
                self.finish(s, row, [load(s, &left[row % TILE_ROWS]), load(s, &right[row % TILE_ROWS])]);
            }
        }
    }

    /// Where a row's outputs go.
    #[inline(always)]
    #[allow(
        unsafe_code,
        clippy::mut_from_ref,
        reason = "items share nothing, and an item asks for a row again only when it has let go of it"
    )]
    fn out(&self, row: usize) -> &mut [f32] {
        let start = row * self.call.width;
        // SAFETY: outputs of this row and item; each pair of panels and block of rows is one item, and each item comes once.
        unsafe { self.call.out.part(start + self.outputs.start..start + self.outputs.end) }
    }

    /// One row of the result.
    #[inline(always)]
    fn finish<S: Simd>(&self, s: S, row: usize, sums: [S::V; 2]) {
        let out = self.out(row);
        if self.call.kind == Kind::SwiGlu {
            return put(s, false, s.mul(silu(s, sums[0]), sums[1]), out);
        }
        let (first, second) = out.split_at_mut(LANES.min(out.len()));
        let add = self.call.kind == Kind::Add;
        put(s, add, sums[0], first);
        if !second.is_empty() {
            put(s, add, sums[1], second);
        }
    }
}

/// What the two tiles of rows `turn` of an item prefetch: the first the panels they read, later ones a part of those that come next. Panels that
/// are dequantised on the way are near already.
pub(crate) fn fetch(turn: usize, next: Pair<'_>) -> Fetch<'_> {
    if next.iter().any(|(part, _)| part.format != Format::Bf16) {
        return Fetch::Nothing;
    }
    let Some(turn) = turn.checked_sub(1) else { return Fetch::Own };
    match next.map(|(part, panel)| part.panel(panel).get(turn * part.steps * LATER_LINES..)) {
        [Some(first), Some(second)] => Fetch::Later([first, second]),
        _ => Fetch::Nothing,
    }
}

/// Up to [`LANES`] results.
#[inline(always)]
pub(crate) fn put<S: Simd>(s: S, add: bool, value: S::V, out: &mut [f32]) {
    if let Some(out) = out.as_mut_array::<LANES>() {
        let value = if add { s.add(s.load(out), value) } else { value };
        return s.store(value, out);
    }
    let mut lanes = [0.0; LANES];
    s.store(value, &mut lanes);
    out.iter_mut().zip(lanes).for_each(|(out, value)| *out = if add { *out + value } else { value });
}
