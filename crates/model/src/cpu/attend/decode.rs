//! Divides decode attention among threads: by the parts of each context, and by KV head where those are few.
//!
//! Every head is summed by itself and its parts are merged in order, so the division changes no bit.

use std::sync::OnceLock;

use millrace_simd::attention::{AttentionError, DecodeShape};
use millrace_simd::attention::{HeadRange, Heads, RowSums, SharedPart, merge_heads, shared_part};
use millrace_simd::isa::Isa;
use millrace_types::layout::Dtype;

use super::{Attention, Form, LayerStep, Turn, rows_of};
use crate::ModelError;
use crate::cpu::ALONE_MAX;
use crate::cpu::cascade::{Jobs, Part};

/// Heads are divided until each thread has so many items, because parts differ in length.
const THREAD_ITEMS_MIN: usize = 3;
/// The query heads of one KV head are divided only down to so many, because each slice reads the KV again.
const SLICE_HEADS_MIN: usize = 16;

/// A layer's heads in equal slices, each of which is attended as a layer of its own.
#[derive(Clone, Copy)]
struct Slices {
    count: usize,
    /// Of one slice.
    shape: DecodeShape,
    /// The KV heads of all, and their number.
    range: HeadRange,
    kv_heads: usize,
}

impl Slices {
    /// The fewest slices that give `threads` enough items with so many `jobs`, or else the most.
    fn new(Form { shape, range, .. }: &Form, jobs: usize, threads: usize) -> Self {
        let DecodeShape { heads, kv_heads, .. } = *shape;
        let wanted = if threads == 1 { 1 } else { THREAD_ITEMS_MIN * threads };
        let divides_kv_heads = |count: usize| kv_heads.is_multiple_of(count);
        let divides_groups = |count: usize| count.is_multiple_of(kv_heads) && heads.is_multiple_of(count);
        let mut count = 1;
        for candidate in 2..=kv_heads.max(heads / SLICE_HEADS_MIN) {
            if jobs * count < wanted && (divides_kv_heads(candidate) || divides_groups(candidate)) {
                count = candidate;
            }
        }
        let shape = DecodeShape { heads: heads / count, kv_heads: kv_heads.div_ceil(count), ..*shape };
        Self { count, shape, range: *range, kv_heads }
    }

    fn range_of(&self, slice: usize) -> HeadRange {
        let first = slice * self.kv_heads / self.count;
        self.range.slice(first..first + self.shape.kv_heads)
    }
}

impl Attention {
    /// The singles, turn by turn: the parts of their contexts, then each token's merged in order. `room` is for the parts, whatever
    /// stands there.
    pub(super) fn singles(&self, step: &LayerStep<'_>, room: &mut Vec<f32>, out: &mut [f32]) -> Result<(), ModelError> {
        let failed: OnceLock<AttentionError> = OnceLock::new();
        let note = |result: Result<(), AttentionError>| result.unwrap_or_else(|error| drop(failed.set(error)));
        for turn in &step.batch.turns {
            let Jobs { order, shared } = &turn.jobs;
            let jobs = shared.len() + order.len() - shared.iter().sum::<usize>();
            let slices = Slices::new(&self.form, jobs, step.team.threads());

            // `[slices, parts, numbers of a slice's part]`.
            let numbers = turn.parts.len() * self.form.shape.part_numbers();
            room.resize(room.len().max(numbers), 0.0);
            self.run_jobs(step, (turn, &slices), &mut room[..numbers], &note);
            self.merge(step, (turn, &slices), &room[..numbers], out, &note);
        }
        failed.into_inner().map_or(Ok(()), |error| Err(error.into()))
    }

    /// Fills the `parts` of a turn. Shared jobs are a call of their own, so that each thread's share of a call is about as much work.
    fn run_jobs(
        &self,
        step: &LayerStep<'_>,
        (turn, slices): (&Turn, &Slices),
        parts: &mut [f32],
        note: &(impl Fn(Result<(), AttentionError>) + Sync),
    ) {
        let (shape, Jobs { order, shared }) = (&slices.shape, &turn.jobs);
        let query_len = shape.heads * shape.head_dim;
        let mut parts: Vec<_> = parts.chunks_exact_mut(shape.part_numbers()).collect();
        let mut rows: Vec<RowSums<'_>> = Vec::with_capacity(parts.len());
        for slice in 0..slices.count {
            for index in order {
                let token = step.batch.single_of(turn.parts.start + index).token;
                let query = &step.qkv[token * self.qkv_width() + slice * query_len..][..query_len];
                rows.push((query, std::mem::take(&mut parts[slice * order.len() + index])));
            }
        }

        // A job has its slice, its place in `order`, and its rows.
        let (mut shared_jobs, mut single_jobs) = (Vec::new(), Vec::with_capacity(rows.len()));
        for (slice, mut rest) in rows.chunks_mut(order.len()).enumerate() {
            for size in shared {
                shared_jobs.push((slice, order.len() - rest.len(), rest.split_off_mut(..*size).expect("each part is in one job")));
            }
            let first = order.len() - rest.len();
            single_jobs.extend(rest.chunks_mut(1).zip(first..).map(|(row, at)| (slice, at, row)));
        }
        for mut jobs in [shared_jobs, single_jobs] {
            step.team.chunks(&mut jobs, 1, 1, |_, job| {
                let (slice, at, rows) = &mut job[0];
                let heads = Heads::new(shape, slices.range_of(*slice), self.model.softcap.map(|cap| cap as f32));
                let next = order.get(*at + rows.len()).map(|index| turn.parts.start + index);
                note(self.job(step, heads, (turn.parts.start + order[*at], next), rows));
            });
        }
    }

    /// Part `index` of the batch for all `rows` that share it. Part `next`, mostly this thread's next, is prefetched.
    fn job(
        &self,
        step: &LayerStep<'_>,
        heads: Heads<'_>,
        (index, next): (usize, Option<usize>),
        rows: &mut [RowSums<'_>],
    ) -> Result<(), AttentionError> {
        let (batch, slab, form) = (step.batch, step.slab, &self.form);
        let Part { cells, context, .. } = batch.part(index, form);
        let cells: Vec<_> = cells.map(|cell| step.cell(batch.single_of(index).row, cell, form)).collect();
        let pages = next.map(|next| batch.part(next, form).cells.map(move |cell| step.page(batch.single_of(next).row, cell)));
        let ahead: Vec<_> =
            pages.into_iter().flatten().take(form.shape.part_blocks()).map(|(slot, page)| slab.place(slot, page)).collect();

        // With f32 activations only the KV may be rounded.
        let isa = if self.dtype == Dtype::F32 { Isa::best().without_bf16() } else { Isa::best() };
        shared_part(isa, heads, &SharedPart::new(&cells, context, &ahead), rows)
    }

    /// Merges the `parts` of a turn into `out`. An item is a slice of a token, or a single head if threads would be idle otherwise.
    fn merge(
        &self,
        step: &LayerStep<'_>,
        (turn, slices): (&Turn, &Slices),
        parts: &[f32],
        out: &mut [f32],
        note: &(impl Fn(Result<(), AttentionError>) + Sync),
    ) {
        let (shape, singles) = (&slices.shape, &step.batch.singles[turn.singles.clone()]);
        let item_heads = if singles.len() * slices.count < step.team.threads() { 1 } else { shape.heads };
        let token_items = self.form.shape.heads / item_heads;
        let rows = rows_of(out, self.out_width(), singles.iter().map(|single| single.token));
        let mut items: Vec<_> = rows.flat_map(|row| row.chunks_mut(item_heads * shape.value_dim())).collect();

        let alone = if parts.len() > ALONE_MAX { 1 } else { items.len() };
        step.team.chunks(&mut items, 1, alone, |item, out| {
            let (single, head) = (&singles[item / token_items], item % token_items * item_heads);
            let (slice, first_head) = (head / shape.heads, head % shape.heads);
            let first_part = slice * turn.parts.len() + single.parts.start - turn.parts.start;
            let own = &parts[first_part * shape.part_numbers()..][..single.parts.len() * shape.part_numbers()];
            let sinks = step.sinks.map(|sinks| &sinks[slice * shape.heads..][..shape.heads]);
            note(merge_heads(Isa::best(), shape, own, sinks, first_head..first_head + item_heads, out[0]));
        });
    }
}
