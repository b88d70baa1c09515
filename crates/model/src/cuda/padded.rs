//! The plan of a decode step in one buffer that never moves, so that a CUDA graph can read it.
//!
//! A step is padded to one of a few sizes. Every address and shape of its [`Plan`] follows from that size alone; all that differs from
//! step to step is numbers in the buffer, which take one upload. Padding rows compute token 0 at position 0 in the pool's spare slot.
//!
//! While a step runs, the plan of the next is written for the same sequences. If they come, the step adds only what follows from the
//! sampled tokens: their ids, and where they go if the scheduler has given a row a new block.

use std::ops::Range;

use millrace_kernels::cuda::{
    CONTEXT_NUMBERS, SEGMENT_NUMBERS, SPAN_NUMBERS, SampleRow, Staging, context_numbers, part_tokens, parts_limit,
};
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::{Row, recurrent};
use crate::cuda::backend::DRAFT_ROWS_MAX;
use crate::cuda::graphs::Size;
use crate::cuda::plan::{Batch, Ground, Plan, SingleTokens, Spans, Written, run_contexts};
use crate::cuda::pool::{Pool, SPARE_WINDOW};
use crate::cuda::recurrent::{SequenceNumbers, Sequences};
use crate::cuda::sample::SamplePlan;
use crate::tensors::on_device;

/// Rows of the largest padded step.
pub(super) const ROWS_MAX: usize = 512;
/// Entries of all block tables of a step: 8 MiB.
const TABLE_NUMBERS_MAX: usize = 1 << 21;
/// Each section begins at a multiple of 16 bytes.
const ALIGN_NUMBERS: usize = 4;

#[cfg(test)]
thread_local! {
    /// The steps that had to write their whole plan.
    pub(super) static UNPREPARED: std::cell::Cell<usize> = const { std::cell::Cell::new(0) };
}

/// The size that a step of `rows` rows is padded to.
pub(crate) fn padded_rows(rows: usize) -> Option<usize> {
    match rows {
        0..=8 => Some(rows.next_power_of_two()),
        9..=128 => Some(rows.next_multiple_of(8)),
        129..=ROWS_MAX => Some(rows.next_multiple_of(32)),
        _ => None,
    }
}

/// The buffer on the host and on the device.
pub(super) struct PlanBuffer {
    /// The first takes the next plan, while those of the two steps before may still be on their way to the device.
    hosts: [Staging; 3],
    /// In i32.
    device: Tensor,
    /// Each window that layers have, with the longest context of such a layer.
    windows: Vec<(Option<usize>, usize)>,
    /// Entries of block tables that fit.
    table_numbers: usize,
    block_tokens: usize,
    is_recurrent: bool,
    has_windows: bool,
    /// The plan of the step that is expected next.
    ahead: Option<Staged>,
    /// Steps are padded to at least so many rows, which another data-parallel rank has.
    rows_min: usize,
}

/// A plan in the first host buffer, without its tokens.
struct Staged {
    shape: StepShape,
    at: Sections,
    /// Numbers in use.
    len: usize,
    /// Whether it says where the new tokens go.
    is_placed: bool,
    views: PaddedPlan,
}

/// All that a plan follows from, but for tokens and block tables.
#[derive(PartialEq)]
struct StepShape {
    rows: Vec<RowShape>,
    sampling: Vec<[u32; SampleRow::WORDS]>,
    has_drafts: bool,
}

#[derive(PartialEq)]
struct RowShape {
    position: u32,
    rope_position: i64,
    long_rope: bool,
    samples: bool,
    defers_state: bool,
    is_draft: bool,
}

impl StepShape {
    fn of(rows: &[Row], has_drafts: bool) -> Self {
        let shape = |row: &Row| RowShape {
            position: row.start,
            rope_position: row.rope_position(row.start, 0).into(),
            long_rope: row.long_rope,
            samples: row.sample.is_some(),
            defers_state: row.defers_state,
            is_draft: row.is_draft,
        };
        Self { rows: rows.iter().map(shape).collect(), sampling: SamplePlan::words(rows), has_drafts }
    }
}

/// Views of the device's buffer.
pub(super) struct PaddedPlan {
    pub(super) plan: Plan,
    pub(super) rope: RopeInput,
    pub(super) sequences: Sequences,
    /// [`SampleRow::words`] of each row, of which the first are in use.
    pub(super) sampling: Tensor,
}

/// `[rows]` each, in i64.
pub(super) struct RopeInput {
    pub(super) positions: Tensor,
    /// 1 for a row with LongRoPE's long frequencies.
    pub(super) versions: Tensor,
}

/// Where the parts of a plan are in the buffer, in i32.
struct Sections {
    /// These four are in i64.
    ids: Range<usize>,
    positions: Range<usize>,
    rope_positions: Range<usize>,
    rope_versions: Range<usize>,
    places: Range<usize>,
    /// Empty without window slots, like `window_starts`.
    window_places: Range<usize>,
    sampling: Range<usize>,
    spans: Range<usize>,
    sequences: Range<usize>,
    segments: Range<usize>,
    /// For each window.
    contexts: Vec<Range<usize>>,
    /// For each row, how far behind the start of this section its table of window slots is, which is in `tables` too.
    window_starts: Range<usize>,
    /// The index in this section of each row's table, then the tables. It comes last, because only its start is uploaded.
    tables: Range<usize>,
}

impl Sections {
    fn new(rows: usize, windows: usize, table_numbers: usize, has_windows: bool) -> Self {
        let window_rows = if has_windows { rows } else { 0 };
        let mut end = 0usize;
        let mut next = |len: usize| {
            let start = end.next_multiple_of(ALIGN_NUMBERS);
            end = start + len;
            start..end
        };
        Self {
            ids: next(2 * rows),
            positions: next(2 * rows),
            rope_positions: next(2 * rows),
            rope_versions: next(2 * rows),
            places: next(rows),
            window_places: next(window_rows),
            sampling: next(rows * SampleRow::WORDS),
            spans: next(rows * SPAN_NUMBERS),
            sequences: next(rows + 1),
            segments: next(rows * SEGMENT_NUMBERS),
            contexts: (0..windows).map(|_| next(rows * CONTEXT_NUMBERS)).collect(),
            window_starts: next(window_rows),
            tables: next((2 * rows + table_numbers) * (1 + usize::from(has_windows))),
        }
    }
}

impl PlanBuffer {
    /// For a model of `positions` positions whose layers have these windows. `None` if the pool does not run our kernels.
    pub(super) fn new(
        pool: &Pool,
        windows: &[Option<usize>],
        (positions, is_recurrent): (usize, bool),
        device: Device,
    ) -> Result<Option<Self>, ModelError> {
        let block_tokens = pool.block_tokens();
        // A GPU's scratch memory is measured with a small pool, so it must not depend on that. Emulated threads are slow even when idle.
        let context_max = if device.is_cuda() { positions } else { positions.min(pool.spare_slot() * block_tokens) };
        let mut windows: Vec<_> = windows.iter().map(|window| (*window, window.unwrap_or(usize::MAX).min(context_max))).collect();
        windows.sort_unstable();
        windows.dedup();
        let table_numbers = (ROWS_MAX * context_max.div_ceil(block_tokens)).min(TABLE_NUMBERS_MAX);
        let len = Sections::new(ROWS_MAX, windows.len(), table_numbers, pool.has_windows()).tables.end;
        let Some(gpu) = pool.gpu() else { return Ok(None) };
        Ok(Some(Self {
            hosts: [gpu.staging(len)?, gpu.staging(len)?, gpu.staging(len)?],
            device: Tensor::f_zeros([len as i64], (Kind::Int, device))?,
            windows,
            table_numbers,
            block_tokens,
            is_recurrent,
            has_windows: pool.has_windows(),
            ahead: None,
            rows_min: 0,
        }))
    }

    /// Whether `rows` and their tables fit.
    pub(super) fn takes(&self, rows: &[Row]) -> bool {
        let blocks = rows.iter().map(|row| (row.end() as usize).div_ceil(self.block_tokens));
        rows.len() <= self.rows_max(rows) && blocks.sum::<usize>() <= self.table_numbers
    }

    /// The largest size that `rows` may be padded to.
    pub(super) fn rows_max(&self, rows: &[Row]) -> usize {
        if self.is_recurrent && rows.iter().any(|row| row.is_draft) { DRAFT_ROWS_MAX } else { ROWS_MAX }
    }

    /// Whether [`Self::upload`] will find that one launch computes the recurrent layers of `rows`.
    pub(super) fn batches_states(&self, rows: &[Row]) -> bool {
        !self.is_recurrent || SequenceNumbers::of(&recurrent::segments(rows, self.block_tokens)).is_some()
    }

    /// Pads later steps to at least so many rows.
    pub(super) fn pad_to(&mut self, rows: usize) {
        if std::mem::replace(&mut self.rows_min, rows) != rows {
            self.ahead = None;
        }
    }

    /// Starts to upload the plan of one-token `rows` that it [takes](Self::takes), with the device's slots. `None` if one launch cannot
    /// compute their recurrent layers.
    pub(super) fn upload(
        &mut self,
        rows: &[Row],
        size: Size,
        ground: Ground<'_>,
        pool: &Pool,
    ) -> Result<Option<PaddedPlan>, ModelError> {
        let shape = StepShape::of(rows, size.has_drafts);
        let mut staged = match self.ahead.take().filter(|ahead| pool.continues_prepared() && ahead.shape == shape) {
            Some(ahead) => ahead,
            None => {
                #[cfg(test)]
                UNPREPARED.set(UNPREPARED.get() + 1);
                self.lay_out(rows, shape, ground, pool)?
            }
        };
        if !staged.is_placed && !self.place(&mut staged, rows, pool) {
            return Ok(None);
        }
        fill_longs(&mut self.hosts[0].numbers()[staged.at.ids], rows.iter().map(|row| row.tokens[0].into()));
        self.send(staged.len, pool).map(|()| Some(staged.views))
    }

    /// Writes the plan of the rows that are expected next. Their tables lack a block that they begin.
    pub(super) fn prepare(&mut self, rows: &[Row], ground: Ground<'_>, pool: &Pool) -> Result<(), ModelError> {
        self.ahead = None;
        // A step puts the rows that do not sample in another order.
        if self.takes(rows) && rows.iter().all(|row| row.sample.is_some() && !row.is_draft) && !has_drafts(rows) {
            let mut staged = self.lay_out(rows, StepShape::of(rows, false), ground, pool)?;
            let has_blocks = rows.iter().all(|row| !(row.start as usize).is_multiple_of(self.block_tokens));
            staged.is_placed = has_blocks && self.place(&mut staged, rows, pool);
            self.ahead = Some(staged);
        }
        Ok(())
    }

    /// Writes all but the tokens and what [`Self::place`] does.
    fn lay_out(&mut self, rows: &[Row], shape: StepShape, ground: Ground<'_>, pool: &Pool) -> Result<Staged, ModelError> {
        let size = padded_rows(rows.len().max(self.rows_min)).expect("the buffer takes the rows");
        let (at, parts_max) = (Sections::new(size, self.windows.len(), self.table_numbers, self.has_windows), self.parts_max(size));
        let numbers = self.hosts[0].numbers();
        fill_longs(&mut numbers[at.positions.clone()], shape.rows.iter().map(|row| row.position.into()));
        fill_longs(&mut numbers[at.rope_positions.clone()], shape.rows.iter().map(|row| row.rope_position));
        fill_longs(&mut numbers[at.rope_versions.clone()], shape.rows.iter().map(|row| row.long_rope.into()));
        fill(&mut numbers[at.sampling.clone()], shape.sampling.iter().flatten().map(|word| *word as i32));
        for ((section, (window, _)), parts_max) in at.contexts.iter().zip(&self.windows).zip(&parts_max) {
            let contexts = run_contexts(&Vec::from_iter(rows), (ground.model, *window), *parts_max, shape.has_drafts);
            let padding = (rows.len()..size).map(|index| context_numbers(0..1, part_tokens(1), index..index + 1));
            fill(&mut numbers[section.clone()], contexts.into_iter().chain(padding).flatten());
        }
        let mut len =
            fill_tables(numbers, (at.tables.start, at.tables.start + size), (rows, size), (self.block_tokens, pool.spare_slot()));
        if let Some(rows) = pool.window_rows(rows) {
            len = fill_tables(numbers, (at.window_starts.start, len), (&rows, size), (self.block_tokens, SPARE_WINDOW));
        }
        Ok(Staged { views: self.views(&at, &parts_max, shape.has_drafts, pool)?, len, shape, at, is_placed: false })
    }

    /// Writes all that names the blocks of the new tokens. False if one launch cannot compute the recurrent layers.
    fn place(&mut self, Staged { at, views, .. }: &mut Staged, rows: &[Row], pool: &Pool) -> bool {
        let (block, spare) = (self.block_tokens, pool.spare_slot());
        let segments = if self.is_recurrent { recurrent::segments(rows, block) } else { Vec::new() };
        let segments: Vec<_> = segments.into_iter().map(|own| own.moved(|slot| pool.window_slot(slot))).collect();
        let Some(mut sequences) = SequenceNumbers::of(&segments) else { return false };
        sequences.pad(rows.len()..at.places.len(), SPARE_WINDOW);
        let (numbers, spans) = (self.hosts[0].numbers(), pool.step_spans(rows, self.is_recurrent));
        fill(&mut numbers[at.sequences.clone()], sequences.starts.into_iter());
        fill(&mut numbers[at.segments.clone()], sequences.segments.into_iter());
        fill(&mut numbers[at.spans.clone()], spans.iter().flat_map(Written::numbers));
        numbers[at.places.clone()].fill((spare * block) as i32);
        numbers[at.window_places.clone()].fill((SPARE_WINDOW * block) as i32);
        for (index, (row, span)) in rows.iter().zip(&spans).enumerate() {
            let window = self.has_windows.then(|| (&at.window_places, &at.window_starts, pool.window_slot(span.slot)));
            for (places, starts, slot) in [(&at.places, &at.tables, span.slot)].into_iter().chain(window) {
                let (position, table) = (row.start as usize, starts.start + numbers[starts.start + index] as usize);
                numbers[places.start + index] = (slot * block + position % block) as i32;
                numbers[table + position / block] = slot as i32;
            }
        }
        views.plan.spans.written = spans;
        true
    }

    /// Starts to upload the first `len` numbers. At most one step is in flight, so the third host buffer is free.
    fn send(&mut self, len: usize, pool: &Pool) -> Result<(), ModelError> {
        self.hosts.rotate_right(1);
        let gpu = pool.gpu().expect("a buffer is made for a GPU's pool");
        Ok(gpu.upload_staged(&self.hosts[1], len, on_device(&self.device))?)
    }

    /// Starts to upload the sampling parameters of `rows` between two passes, in place of a plan. `None` if they do not fit.
    pub(super) fn upload_sampling(&mut self, rows: &[Row], pool: &Pool) -> Result<Option<Tensor>, ModelError> {
        let (words, numbers) = (SamplePlan::words(rows).concat(), self.hosts[1].numbers());
        if words.is_empty() || words.len() > numbers.len() {
            return Ok(None);
        }
        fill(numbers, words.iter().map(|word| *word as i32));
        let gpu = pool.gpu().expect("a buffer is made for a GPU's pool");
        gpu.upload_staged(&self.hosts[1], words.len(), on_device(&self.device))?;
        Ok(Some(self.device.shallow_clone()))
    }

    /// For each window, the parts that the contexts of a step of this size are cut into at most.
    fn parts_max(&self, size: usize) -> Vec<usize> {
        self.windows.iter().map(|(_, longest)| longest.div_ceil(part_tokens(1)).clamp(1, parts_limit(size))).collect()
    }

    fn views(&self, at: &Sections, parts_max: &[usize], has_drafts: bool, pool: &Pool) -> Result<PaddedPlan, ModelError> {
        let view = |section: &Range<usize>| self.device.f_narrow(0, section.start as i64, section.len() as i64);
        let longs = |section| view(section)?.f_view_dtype(Kind::Int64);
        let (mut batches, window_tables) = (Vec::new(), at.window_starts.start..at.tables.end);
        for (((window, _), contexts), &parts_max) in self.windows.iter().zip(&at.contexts).zip(parts_max) {
            let tables = view(if pool.slides(*window) { &window_tables } else { &at.tables })?;
            let singles = SingleTokens { index: None, tables, contexts: view(contexts)?, has_drafts, parts_max };
            batches.push((*window, Batch { chunks: Vec::new(), singles: Some(singles), paged: None }));
        }
        let spans = Spans { written: Vec::new(), numbers: view(&at.spans)? };
        let window_places = self.has_windows.then(|| view(&at.window_places)).transpose()?;
        let flat_tables =
            self.has_windows.then_some(&window_tables).into_iter().chain([&at.tables]).map(view).collect::<Result<_, _>>()?;
        let (ids, positions, places) = (longs(&at.ids)?, longs(&at.positions)?, view(&at.places)?);
        Ok(PaddedPlan {
            plan: Plan { ids, positions, places, window_places, flat_tables, spans, batches },
            rope: RopeInput { positions: longs(&at.rope_positions)?, versions: longs(&at.rope_versions)? },
            sequences: Sequences { starts: view(&at.sequences)?, segments: view(&at.segments)? },
            sampling: view(&at.sampling)?,
        })
    }
}

/// Whether a sequence has several of these rows.
pub(super) fn has_drafts(rows: &[Row]) -> bool {
    rows.array_windows().any(|[row, next]| next.is_next_token_of(row))
}

fn fill<T>(section: &mut [T], numbers: impl Iterator<Item = T>) {
    section.iter_mut().zip(numbers).for_each(|(to, number)| *to = number);
}

/// A section in i64, with zeros for the padding rows.
fn fill_longs(section: &mut [i32], numbers: impl Iterator<Item = i64>) {
    fill(bytemuck::cast_slice_mut(section), numbers.chain(std::iter::repeat(0)));
}

/// Writes tables from `first` on, and at `starts` how far behind that each is. Leaves room for a block that a table lacks. Returns
/// where they end.
fn fill_tables(
    numbers: &mut [i32],
    (starts, first): (usize, usize),
    (rows, size): (&[Row], usize),
    (block_tokens, spare_slot): (usize, usize),
) -> usize {
    numbers[starts + rows.len()..starts + size].fill((first - starts) as i32);
    numbers[first] = spare_slot as i32;
    let mut end = first + 1;
    for (index, row) in rows.iter().enumerate() {
        numbers[starts + index] = (end - starts) as i32;
        fill(&mut numbers[end..], row.table.iter().map(|slot| slot.0 as i32));
        end += (row.end() as usize).div_ceil(block_tokens);
    }
    end
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn few_sizes_serve_all_batches_with_little_padding() {
        let sizes: std::collections::BTreeSet<usize> = (1..=ROWS_MAX).map(|rows| padded_rows(rows).unwrap()).collect();
        assert_eq!((sizes.len(), padded_rows(ROWS_MAX + 1)), (31, None));
        assert!((1..=ROWS_MAX).all(|rows| (rows..rows + 8.max(rows / 4)).contains(&padded_rows(rows).unwrap())));
        assert!(sizes.iter().all(|size| padded_rows(*size) == Some(*size)));
    }
}
