//! Activations of a product, in the forms that its kernels read. Decides how they are rounded.
//!
//! Each row is prepared by itself, so its bits do not depend on its neighbours. A form's buffers grow to the largest step and are kept.

use std::cell::RefCell;

use crate::buffer::Line;
use crate::int16::{GROUP_STEPS, round_row};
use crate::isa::Isa;
use crate::lanes::{Kernel, LANES, ROUND, Simd, claim, run};
use crate::matrix::{BLOCK, Matrix};
use crate::team::{Parts, Team};

/// Elements that one thread prepares alone before it is worth waking another.
const ALONE_MAX: usize = 4096;
/// Rows of a tile of bfloat16.
pub(crate) const TILE_ROWS: usize = 16;

/// Rows of a tile of bytes.
pub(crate) const BYTE_TILE_ROWS: usize = 4;
/// The codes that stand for zero in the formats of weights that have one.
pub(crate) const ZERO_CODES: [i32; 4] = [8, 12, 16, 128];
/// The same in Q6_K, which has a scale for each half of a block.
pub(crate) const HALF_ZERO_CODE: i32 = 32;

/// Which forms a product reads.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Forms {
    /// f32.
    pub(crate) plain: bool,
    /// bfloat16.
    pub(crate) halves: bool,
    /// 16-bit whole numbers with a scale for each group of blocks.
    pub(crate) int16: bool,
    /// 8-bit whole numbers with a scale for each block.
    pub(crate) bytes: bool,
    /// That scale also bounds the sum of each two neighbours, so that their products with weights of 8 bits fit 16 bits.
    pub(crate) paired: bool,
}

impl Forms {
    /// bfloat16 alone.
    pub(crate) const HALVES: Self = Self { plain: false, halves: true, int16: false, bytes: false, paired: false };
}

/// A norm that is applied on the way: RMS norm, or LayerNorm where it has a bias.
#[derive(Clone, Copy, Debug)]
pub struct Norm<'a> {
    /// `[columns]`.
    pub weight: &'a [f32],
    /// `[columns]`. With it the mean is taken off first, and it is added last.
    pub bias: Option<&'a [f32]>,
    /// Added to the mean square.
    pub eps: f64,
}

impl Norm<'_> {
    /// Whether it is for rows of so many columns.
    pub(crate) fn fits(&self, columns: usize) -> bool {
        self.weight.len() == columns && self.bias.is_none_or(|bias| bias.len() == columns)
    }
}

/// The activations of one matmul.
#[derive(Clone, Copy)]
pub(crate) struct Input<'a> {
    /// `[rows, columns]`.
    pub(crate) x: &'a [f32],
    /// The rows of `x` that are multiplied; `None` for all.
    pub(crate) picked: Option<&'a [usize]>,
    /// It gives the columns and their order.
    pub(crate) matrix: &'a Matrix,
    pub(crate) forms: Forms,
}

impl Input<'_> {
    fn count(&self) -> usize {
        self.picked.map_or(self.x.len() / self.matrix.columns(), <[usize]>::len)
    }

    fn row(&self, row: usize) -> &[f32] {
        let columns = self.matrix.columns();
        &self.x[self.picked.map_or(row, |picked| picked[row]) * columns..][..columns]
    }

    /// Whether both are prepared alike, as the inputs of one token's experts are.
    fn is_like(&self, other: &Self) -> bool {
        let has_same_rows = std::ptr::eq(self.x, other.x) && self.picked == other.picked;
        has_same_rows && self.forms == other.forms && self.matrix.order == other.matrix.order
    }
}

/// The memory of [`Rows`], for one matmul or several.
#[derive(Default)]
pub(crate) struct RowBuffers {
    plain: Vec<f32>,
    halves: Vec<Line>,
    int16: Vec<Line>,
    group_scales: Vec<f32>,
    bytes: Vec<ByteBlock>,
}

/// The prepared rows of one matmul.
#[derive(Clone, Copy)]
pub(crate) struct Rows<'a> {
    count: usize,
    steps: usize,
    /// `[rows, steps * 32]`.
    plain: &'a [f32],
    /// `[tiles of 16 rows, steps, 16 rows]` lines of 32 bfloat16.
    halves: &'a [Line],
    /// `[rows, steps]` lines of 32 int16.
    int16: &'a [Line],
    /// `[rows, groups]`: what those are multiplied by.
    group_scales: &'a [f32],
    /// `[tiles of 4 rows, steps, 4 rows]`. The last tile has only the rows that are left.
    bytes: &'a [ByteBlock],
}

/// 32 activations in int8, with all that a matmul needs of them in one cache line.
#[derive(Clone, Copy, Debug, Default)]
#[repr(C, align(64))]
pub(crate) struct ByteBlock {
    pub(crate) quads: [u32; BLOCK / 4],
    /// What its bytes are multiplied with.
    pub(crate) scale: f32,
    /// The same times their sum.
    pub(crate) shift: f32,
    /// For each of [`ZERO_CODES`], minus the dot product with weights of that code. Sums start there.
    pub(crate) offsets: [i32; ZERO_CODES.len()],
    /// The same for each half, with [`HALF_ZERO_CODE`].
    pub(crate) half_offsets: [i32; 2],
}

impl RowBuffers {
    /// Prepares all `inputs` in one parallel section, through `norm` if there is one.
    ///
    /// # Panics
    /// When the lengths do not fit, or the inputs differ in their columns.
    pub(crate) fn fill(&mut self, team: &Team, isa: Isa, inputs: &[Input<'_>], norm: Option<Norm<'_>>) -> Vec<Rows<'_>> {
        let Some(columns) = inputs.first().map(|input| input.matrix.columns()) else { return Vec::new() };
        assert!(columns > 0 && norm.is_none_or(|norm| norm.fits(columns)));
        assert!(inputs.iter().all(|input| input.matrix.columns() == columns && input.x.len().is_multiple_of(columns)));
        let steps = columns.div_ceil(BLOCK);

        // Each input gets a run of rows in the buffers, unless it can share that of the one before it.
        let any = |has: fn(Forms) -> bool| inputs.iter().any(|input| has(input.forms));
        let alignment = if any(|forms| forms.halves) { TILE_ROWS } else { 1 };
        let mut runs: Vec<Run> = Vec::with_capacity(inputs.len());
        let mut rows = 0;
        let mut items = 0;
        for (index, input) in inputs.iter().enumerate() {
            if index > 0 && input.is_like(&inputs[index - 1]) {
                runs.push(runs[index - 1]);
                continue;
            }
            items += input.count();
            runs.push(Run { first_row: rows, items_end: items });
            rows += input.count().next_multiple_of(alignment);
        }

        let rows_in = |has: fn(Forms) -> bool| if any(has) { rows } else { 0 };
        grow(&mut self.plain, rows_in(|forms| forms.plain) * steps * BLOCK, 0.0);
        grow(&mut self.halves, rows_in(|forms| forms.halves) * steps, Line([0; 16]));
        grow(&mut self.int16, rows_in(|forms| forms.int16) * steps, Line([0; 16]));
        grow(&mut self.group_scales, rows_in(|forms| forms.int16) * steps.div_ceil(GROUP_STEPS), 0.0);
        grow(&mut self.bytes, rows_in(|forms| forms.bytes) * steps, ByteBlock::default());

        let (plain, halves) = (&Parts::new(&mut self.plain), &Parts::new(&mut self.halves));
        let (int16, group_scales) = (&Parts::new(&mut self.int16), &Parts::new(&mut self.group_scales));
        let bytes = &Parts::new(&mut self.bytes);
        team.each(items, ALONE_MAX / columns, |item| {
            let index = runs.partition_point(|run| run.items_end <= item);
            let input = &inputs[index];
            let Run { first_row, items_end } = runs[index];
            let count = input.count();
            let row = item + count - items_end;
            let place = Place { first_row, row, count, steps, forms: input.forms, plain, halves, int16, group_scales, bytes };
            SCRATCH.with_borrow_mut(|scratch| {
                run(isa, Prepare { x: input.row(row), norm, order: input.matrix.order.as_deref(), place, scratch });
            });
        });
        inputs.iter().zip(runs).map(|(input, run)| self.rows_from(run.first_row, input.count(), steps)).collect()
    }

    /// Room for `count` rows of `columns` in bfloat16: `[tiles of 16 rows, steps, 16 rows]` lines, which stand as they stood.
    pub(crate) fn room(&mut self, count: usize, columns: usize) -> &mut [Line] {
        let lines = count.next_multiple_of(TILE_ROWS) * columns.div_ceil(BLOCK);
        grow(&mut self.halves, lines, Line([0; 16]));
        &mut self.halves[..lines]
    }

    /// `count` rows of so many `steps`, from the buffers' row `first` on. A form that they lack is empty, or has other rows.
    pub(crate) fn rows_from(&self, first: usize, count: usize, steps: usize) -> Rows<'_> {
        Rows {
            count,
            steps,
            plain: self.plain.get(first * steps * BLOCK..).unwrap_or_default(),
            halves: self.halves.get(first * steps..).unwrap_or_default(),
            int16: self.int16.get(first * steps..).unwrap_or_default(),
            group_scales: self.group_scales.get(first * steps.div_ceil(GROUP_STEPS)..).unwrap_or_default(),
            bytes: self.bytes.get(first * steps..).unwrap_or_default(),
        }
    }
}

/// Where an input is in the buffers, and where its items end.
#[derive(Clone, Copy)]
struct Run {
    first_row: usize,
    items_end: usize,
}

impl Rows<'_> {
    /// How many.
    pub(crate) fn count(&self) -> usize {
        self.count
    }

    /// Blocks of each.
    pub(crate) fn steps(&self) -> usize {
        self.steps
    }

    pub(crate) fn plain(&self, row: usize) -> &[f32] {
        let width = self.steps() * BLOCK;
        &self.plain[row * width..][..width]
    }

    /// `[steps, 16 rows]`.
    pub(crate) fn tile(&self, tile: usize) -> &[Line] {
        let lines = self.steps() * TILE_ROWS;
        &self.halves[tile * lines..][..lines]
    }

    /// `[steps]` blocks of int16.
    pub(crate) fn int16(&self, row: usize) -> &[Line] {
        let steps = self.steps();
        &self.int16[row * steps..][..steps]
    }

    /// `[groups]`.
    pub(crate) fn group_scales(&self, row: usize) -> &[f32] {
        let groups = self.steps().div_ceil(GROUP_STEPS);
        &self.group_scales[row * groups..][..groups]
    }

    /// The blocks from the first of `row` on, and the distance between its steps. Later rows of its tile follow each.
    pub(crate) fn bytes(&self, row: usize) -> (&[ByteBlock], usize) {
        let (first, stride) = byte_row(row, self.count, self.steps);
        (&self.bytes[first..], stride)
    }
}

/// The index of a row's first block of bytes, and the distance between its steps.
fn byte_row(row: usize, count: usize, steps: usize) -> (usize, usize) {
    let top = row - row % BYTE_TILE_ROWS;
    (top * steps + row - top, BYTE_TILE_ROWS.min(count - top))
}

fn grow<T: Clone>(buffer: &mut Vec<T>, len: usize, empty: T) {
    if buffer.len() < len {
        buffer.resize(len, empty);
    }
}

thread_local! {
    /// A row in f32 on its way to another form.
    static SCRATCH: RefCell<Vec<f32>> = const { RefCell::new(Vec::new()) };
}

/// Where a row goes.
struct Place<'a> {
    /// The buffers' row at which its input begins.
    first_row: usize,
    /// Within its input, which has `count`.
    row: usize,
    count: usize,
    steps: usize,
    forms: Forms,
    plain: &'a Parts<'a, f32>,
    halves: &'a Parts<'a, Line>,
    int16: &'a Parts<'a, Line>,
    group_scales: &'a Parts<'a, f32>,
    bytes: &'a Parts<'a, ByteBlock>,
}

/// One row.
struct Prepare<'a> {
    x: &'a [f32],
    norm: Option<Norm<'a>>,
    order: Option<&'a [u32]>,
    place: Place<'a>,
    scratch: &'a mut Vec<f32>,
}

impl Kernel for Prepare<'_> {
    #[inline(always)]
    #[allow(unsafe_code)]
    fn run<S: Simd>(self, s: S) {
        let Self { x, norm, order, place, scratch } = self;
        let Place { first_row, steps, forms, .. } = place;
        let (first, stride) = byte_row(place.row, place.count, steps);
        let row = first_row + place.row;
        let own_bytes = (first_row * steps + first..).step_by(stride).take(if forms.bytes { steps } else { 0 });
        // Other threads have read what stood there, and stores would wait for each line.
        for at in own_bytes.clone() {
            // SAFETY: this row's own block, and each row comes once.
            claim(unsafe { place.bytes.part(at..at + 1) });
        }
        scratch.clear();
        scratch.extend_from_slice(x);
        scratch.resize(steps * BLOCK, 0.0);
        if let Some(norm) = norm {
            apply_norm(s, norm, &mut scratch[..x.len()]);
        }
        if let Some(order) = order {
            scratch.extend_from_within(..x.len());
            let (ordered, given) = scratch.split_at_mut(steps * BLOCK);
            ordered.iter_mut().zip(order).for_each(|(x, &input)| *x = given[input as usize]);
            scratch.truncate(steps * BLOCK);
        }
        let blocks = scratch.as_chunks::<LANES>().0.as_chunks::<2>().0;
        if forms.plain {
            // SAFETY: this row's own range, and each row comes once.
            unsafe { place.plain.part(row * steps * BLOCK..(row + 1) * steps * BLOCK) }.copy_from_slice(scratch);
        }
        if forms.halves {
            let first = row / TILE_ROWS * steps * TILE_ROWS + row % TILE_ROWS;
            for (step, block) in blocks.iter().enumerate() {
                let at = first + step * TILE_ROWS;
                // SAFETY: this row's own line of the tile, and each row comes once.
                let line = unsafe { place.halves.part(at..at + 1) };
                s.store_words(s.narrow(s.load(&block[0]), s.load(&block[1])), &mut line[0].0);
            }
        }
        if forms.int16 {
            let own = |each: usize| row * each..(row + 1) * each;
            // SAFETY: this row's own ranges, and each row comes once.
            let (lines, scales) =
                unsafe { (place.int16.part(own(steps)), place.group_scales.part(own(steps.div_ceil(GROUP_STEPS)))) };
            claim(lines);
            for ((blocks, lines), scale) in blocks.chunks(GROUP_STEPS).zip(lines.chunks_mut(GROUP_STEPS)).zip(scales) {
                *scale = round_row(s, blocks, lines);
            }
        }
        for (block, at) in blocks.iter().zip(own_bytes) {
            // SAFETY: as above.
            quantise(s, block, forms.paired, &mut unsafe { place.bytes.part(at..at + 1) }[0]);
        }
    }
}

/// A row through a norm, in place.
#[inline(always)]
pub(crate) fn apply_norm<S: Simd>(s: S, norm: Norm<'_>, x: &mut [f32]) {
    if norm.bias.is_some() {
        let (whole, tail) = x.as_chunks::<LANES>();
        let sums = whole.iter().fold(s.splat(0.0), |sum, x| s.add(s.load(x), sum));
        let mean = tail.iter().fold(s.sum(sums), |sum, x| sum + x) / x.len() as f32;
        x.iter_mut().for_each(|x| *x -= mean);
    }
    let scale = inverse_rms(s, x, norm.eps);
    x.iter_mut().zip(norm.weight).for_each(|(x, weight)| *x = *x * scale * weight);
    if let Some(bias) = norm.bias {
        x.iter_mut().zip(bias).for_each(|(x, bias)| *x += bias);
    }
}

/// `1 / sqrt(mean(x^2) + eps)`.
#[inline(always)]
fn inverse_rms<S: Simd>(s: S, x: &[f32], eps: f64) -> f32 {
    let (whole, tail) = x.as_chunks::<LANES>();
    let mut squares = s.splat(0.0);
    for x in whole {
        squares = s.fma(s.load(x), s.load(x), squares);
    }
    let sum = tail.iter().fold(s.sum(squares), |sum, x| sum + x * x);
    (1.0 / (f64::from(sum) / x.len() as f64 + eps).sqrt()) as f32
}

/// 32 numbers as bytes `q` of -127..=127 with `x = d q`. A block with a number that is not finite has a
/// `d` that is none either, so it is not lost.
#[inline(always)]
fn quantise<S: Simd>(s: S, block: &[[f32; LANES]; 2], paired: bool, out: &mut ByteBlock) {
    /// A block without a number so large is taken for zeroes: 127 divided by its largest may be infinite.
    const SMALLEST: f32 = 127.0 * f32::MIN_POSITIVE;
    let x = [s.load(&block[0]), s.load(&block[1])];
    let zero = s.splat(0.0);
    let sizes = [s.max(x[0], s.sub(zero, x[0])), s.max(x[1], s.sub(zero, x[1]))];
    let mut sizes = s.max(sizes[0], sizes[1]);
    if paired {
        // A sum of at most 127 is at most 128 once both numbers are rounded.
        let mut sums = [0.0; LANES];
        for (sum, [first, second]) in sums.iter_mut().zip(block.as_flattened().as_chunks().0) {
            *sum = (first + second).abs();
        }
        sizes = s.max(s.load(&sums), sizes);
    }
    let largest = s.largest(sizes);
    let inverse = if largest >= SMALLEST { 127.0 / largest } else { 0.0 };
    let (inverse, round) = (s.splat(inverse), s.splat(ROUND));
    let shifted = [s.fma(x[0], inverse, round), s.fma(x[1], inverse, round)];
    s.store_bytes(shifted[0], shifted[1], &mut out.quads);
    // A number that is not finite is none here either: infinity by an inverse of zero.
    let (first, second) = (s.sum(s.sub(shifted[0], round)), s.sum(s.sub(shifted[1], round)));
    out.scale = largest / 127.0 + 0.0 * (first + second);
    out.shift = out.scale * (first + second);
    // Sums of 32 bytes fit 16 bits, so nothing overflows below.
    let (first, second) = (i32::from(first as i16), i32::from(second as i16));
    out.half_offsets = [-HALF_ZERO_CODE * first, -HALF_ZERO_CODE * second];
    for (offset, zero) in out.offsets.iter_mut().zip(ZERO_CODES) {
        *offset = -zero * (first + second);
    }
}
