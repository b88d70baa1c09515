//! The plan of a decode step in one buffer that never moves, so that a CUDA graph can read it.
//!
//! A step is padded to one of a few sizes. Every address and shape of its [`Plan`] follows from that size alone; all that differs from
//! step to step is numbers in the buffer, which take one upload. Padding rows compute token 0 at position 0 in the pool's spare slot.

use std::ops::Range;

use millrace_kernels::cuda::{
    CONTEXT_NUMBERS, SEGMENT_NUMBERS, SPAN_NUMBERS, SampleRow, Staging, part_tokens, part_tokens_within, parts_limit,
};
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::{Row, recurrent};
use crate::cuda::delta::{SequenceNumbers, Sequences};
use crate::cuda::plan::{Batch, Ground, Plan, SingleTokens, Spans, Written};
use crate::cuda::pool::Pool;
use crate::cuda::sample::SamplePlan;

/// Rows of the largest padded step.
pub(super) const ROWS_MAX: usize = 512;
/// Entries of all block tables of a step: 8 MiB.
const TABLE_NUMBERS_MAX: usize = 1 << 21;
/// Each section begins at a multiple of 16 bytes.
const ALIGN_NUMBERS: usize = 4;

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
    host: Staging,
    /// In i32.
    device: Tensor,
    /// Each window that layers have, with the longest context of such a layer.
    windows: Vec<(Option<usize>, usize)>,
    /// Entries of block tables that fit.
    table_numbers: usize,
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
    sampling: Range<usize>,
    spans: Range<usize>,
    sequences: Range<usize>,
    segments: Range<usize>,
    /// For each window.
    contexts: Vec<Range<usize>>,
    /// The index in this section of each row's table, then the tables. It comes last, because only its start is uploaded.
    tables: Range<usize>,
}

impl Sections {
    fn new(rows: usize, windows: usize, table_numbers: usize) -> Self {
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
            sampling: next(rows * SampleRow::WORDS),
            spans: next(rows * SPAN_NUMBERS),
            sequences: next(rows + 1),
            segments: next(rows * SEGMENT_NUMBERS),
            contexts: (0..windows).map(|_| next(rows * CONTEXT_NUMBERS)).collect(),
            tables: next(2 * rows + table_numbers),
        }
    }
}

impl PlanBuffer {
    /// For a model of `positions` positions whose layers have these windows. `None` if the pool does not run our kernels.
    pub(super) fn new(
        pool: &Pool,
        windows: &[Option<usize>],
        positions: usize,
        device: Device,
    ) -> Result<Option<Self>, ModelError> {
        let block_tokens = pool.shape().block_tokens;
        // A GPU's scratch memory is measured with a small pool, so it must not depend on that. Emulated threads are slow even when idle.
        let context_max = if device.is_cuda() { positions } else { positions.min(pool.spare_slot() * block_tokens) };
        let mut windows: Vec<_> = windows.iter().map(|window| (*window, window.unwrap_or(usize::MAX).min(context_max))).collect();
        windows.sort_unstable();
        windows.dedup();
        let table_numbers = (ROWS_MAX * context_max.div_ceil(block_tokens)).min(TABLE_NUMBERS_MAX);
        let len = Sections::new(ROWS_MAX, windows.len(), table_numbers).tables.end;
        let Some(gpu) = pool.gpu() else { return Ok(None) };
        Ok(Some(Self {
            host: gpu.staging(len)?,
            device: Tensor::f_zeros([len as i64], (Kind::Int, device))?,
            windows,
            table_numbers,
        }))
    }

    /// Whether the tables of `rows` fit.
    pub(super) fn takes(&self, rows: &[Row]) -> bool {
        rows.iter().map(|row| row.table.len()).sum::<usize>() <= self.table_numbers
    }

    /// Starts to upload the plan of one-token `rows` with the device's slots, padded to `size`. `spans` has one for each row.
    pub(super) fn upload(
        &mut self,
        (rows, size): (&[Row], usize),
        (spans, mut sequences): (Vec<Written>, SequenceNumbers),
        ground: Ground<'_>,
        pool: &Pool,
    ) -> Result<PaddedPlan, ModelError> {
        let (at, spare) = (Sections::new(size, self.windows.len(), self.table_numbers), pool.spare_slot());
        let (block, parts_max) = (usize::from(ground.layout.block_tokens), self.parts_max(size));
        let numbers = self.host.numbers();
        let mut longs = |section: &Range<usize>, of: &dyn Fn(&Row) -> i64| {
            let section: &mut [i64] = bytemuck::cast_slice_mut(&mut numbers[section.clone()]);
            fill(section, rows.iter().map(of).chain(std::iter::repeat(0)));
        };
        longs(&at.ids, &|row| row.tokens[0].into());
        longs(&at.positions, &|row| row.start.into());
        longs(&at.rope_positions, &|row| row.rope_position(row.start, 0).into());
        longs(&at.rope_versions, &|row| row.long_rope.into());
        let place = |row: &Row| row.table[row.start as usize / block].0 as usize * block + row.start as usize % block;
        fill(&mut numbers[at.places.clone()], rows.iter().map(place).chain(std::iter::repeat(spare * block)).map(|n| n as i32));
        fill(&mut numbers[at.sampling.clone()], SamplePlan::words(rows).into_iter().flatten().map(|word| word as i32));
        fill(&mut numbers[at.spans.clone()], spans.iter().flat_map(Written::numbers));
        sequences.pad(rows.len()..size, spare);
        fill(&mut numbers[at.sequences.clone()], sequences.starts.into_iter());
        fill(&mut numbers[at.segments.clone()], sequences.segments.into_iter());
        for ((section, (window, _)), parts_max) in at.contexts.iter().zip(&self.windows).zip(&parts_max) {
            let contexts = rows.iter().map(|row| ground.model.context(row.start as usize, *window)).chain(std::iter::repeat(0..1));
            let three = |context: Range<usize>| [context.start, context.end, part_tokens_within(context.len(), *parts_max)];
            fill(&mut numbers[section.clone()], contexts.flat_map(three).map(|n| n as i32));
        }
        let len = at.tables.start + fill_tables(&mut numbers[at.tables.clone()], rows, size, spare);
        pool.gpu().expect("a buffer is made for a GPU's pool").upload_staged(
            &self.host,
            len,
            crate::tensors::on_device(&self.device),
        )?;
        self.views(&at, &parts_max, spans)
    }

    /// For each window, the parts that the contexts of a step of this size are cut into at most.
    fn parts_max(&self, size: usize) -> Vec<usize> {
        self.windows.iter().map(|(_, longest)| longest.div_ceil(part_tokens(1)).clamp(1, parts_limit(size))).collect()
    }

    /// Only the host reads `written`.
    fn views(&self, at: &Sections, parts_max: &[usize], written: Vec<Written>) -> Result<PaddedPlan, ModelError> {
        let view = |section: &Range<usize>| self.device.f_narrow(0, section.start as i64, section.len() as i64);
        let longs = |section| view(section)?.f_view_dtype(Kind::Int64);
        let mut batches = Vec::new();
        for (((window, _), contexts), &parts_max) in self.windows.iter().zip(&at.contexts).zip(parts_max) {
            let singles = SingleTokens { index: None, tables: view(&at.tables)?, contexts: view(contexts)?, parts_max };
            batches.push((*window, Batch { chunks: Vec::new(), singles: Some(singles) }));
        }
        let spans = Spans { written, numbers: view(&at.spans)? };
        Ok(PaddedPlan {
            plan: Plan { ids: longs(&at.ids)?, positions: longs(&at.positions)?, places: view(&at.places)?, spans, batches },
            rope: RopeInput { positions: longs(&at.rope_positions)?, versions: longs(&at.rope_versions)? },
            sequences: Sequences { starts: view(&at.sequences)?, segments: view(&at.segments)? },
            sampling: view(&at.sampling)?,
        })
    }
}

/// The sequences of `rows` for recurrent layers, or none for a model without. `None` if one launch cannot compute them.
pub(super) fn sequences(rows: &[Row], block_tokens: usize, is_recurrent: bool) -> Option<SequenceNumbers> {
    SequenceNumbers::of(&if is_recurrent { recurrent::segments(rows, block_tokens) } else { Vec::new() })
}

fn fill<T>(section: &mut [T], numbers: impl Iterator<Item = T>) {
    section.iter_mut().zip(numbers).for_each(|(to, number)| *to = number);
}

/// Returns how many numbers are in use.
fn fill_tables(section: &mut [i32], rows: &[Row], size: usize, spare_slot: usize) -> usize {
    section[rows.len()..size].fill(size as i32);
    section[size] = spare_slot as i32;
    let mut end = size + 1;
    for (index, row) in rows.iter().enumerate() {
        section[index] = end as i32;
        fill(&mut section[end..], row.table.iter().map(|slot| slot.0 as i32));
        end += row.table.len();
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
