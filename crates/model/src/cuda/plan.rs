//! What a step reads and writes, once for all layers: tokens, places, contexts, as lists here and as tensors on the device.

use std::ops::Range;

use millrace_checkpoint::spec::AttentionShape;
use millrace_kernels::cuda::{CONTEXT_NUMBERS, context_numbers, part_tokens_within, parts_limit};
use millrace_types::layout::KvLayout;
use tch::{Device, Tensor};

use crate::backend::Row;
use crate::cuda::paged::Paged;
use crate::cuda::pool::Pool;
use crate::cuda::vllm::PagedRows;
use crate::{ModelError, tensors};

/// A row that gathers more has a call of the flash operator to itself: only then is its context split across multiprocessors.
const PACKED_POSITIONS_MAX: usize = 4096;

/// A step, planned.
pub(super) struct Plan {
    /// Tokens of the step, row by row: `[tokens]`.
    pub(super) ids: Tensor,
    /// Their positions: `[tokens]`.
    pub(super) positions: Tensor,
    /// Where the KV of each goes: slot times tokens of a block, plus the place in it.
    pub(super) places: Tensor,
    /// The same in window slots, if the pool has any.
    pub(super) window_places: Option<Tensor>,
    /// Of a padded step: the tables of window slots, if any, then those of full slots. See [`SingleTokens::tables`].
    pub(super) flat_tables: Vec<Tensor>,
    /// What the step writes of each cell.
    pub(super) spans: Spans,
    /// For each window that layers have.
    pub(super) batches: Vec<(Option<usize>, Batch)>,
}

/// What a step writes of a layer's cells.
pub(super) struct Spans {
    pub(super) written: Vec<Written>,
    /// The same on the device, three numbers each.
    pub(super) numbers: Tensor,
}

impl Spans {
    pub(super) fn new(written: Vec<Written>, device: Device) -> Result<Self, ModelError> {
        let numbers: Vec<i32> = written.iter().flat_map(Written::numbers).collect();
        Ok(Self { written, numbers: small(&numbers, device)? })
    }
}

/// Tokens of one cell that a step writes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Written {
    pub(super) slot: usize,
    pub(super) first: usize,
    pub(super) count: usize,
}

impl Written {
    /// As the spill kernels read it.
    pub(super) fn numbers(&self) -> [i32; 3] {
        [self.slot, self.first, self.count].map(|n| n as i32)
    }
}

/// What the tokens of a step see in layers of one window.
pub(super) struct Batch {
    /// Rows of several tokens, and all rows where the kernel for single tokens is not for the model.
    pub(super) chunks: Vec<Chunk>,
    /// Rows of one token.
    pub(super) singles: Option<SingleTokens>,
    /// All rows, if paged FlashAttention takes them. The other fields are then unused.
    pub(super) paged: Option<PagedRows>,
}

/// A row of several tokens, or neighbouring ones that flash attention takes in one call.
pub(super) struct Chunk {
    /// Its tokens in the step.
    pub(super) tokens: Range<i64>,
    /// Slots from the first position that is gathered on.
    pub(super) table: Tensor,
    /// Positions that are gathered.
    pub(super) gathered: i64,
    /// `[tokens, gathered]`, whether a token sees a position; `None` where attention is plainly causal, or flash.
    pub(super) mask: Option<Tensor>,
    /// `Some` for several rows, whose whole blocks are gathered one after another.
    pub(super) packed: Option<Packed>,
}

/// Where the rows of a [`Chunk`] are.
pub(super) struct Packed {
    /// See [`millrace_kernels::cuda::FlashCall::packed`].
    pub(super) numbers: [Tensor; 3],
    /// The most tokens of a row, and the most positions.
    pub(super) longest: [i64; 2],
}

/// Rows of one token, for the paged kernel.
pub(super) struct SingleTokens {
    /// Their indices in the step; `None` when they are the step.
    pub(super) index: Option<Tensor>,
    /// Slots of each, `[rows, blocks]`. A padded step's are flat: the index of each row's first slot, then the slots.
    pub(super) tables: Tensor,
    /// The [`context_numbers`] of each.
    pub(super) contexts: Tensor,
    /// Whether several of them may be one run.
    pub(super) has_drafts: bool,
    /// Parts of the longest context.
    pub(super) parts_max: usize,
}

/// How the layers of one window attend.
#[derive(Clone, Copy)]
pub(super) struct View {
    pub(super) window: Option<usize>,
    /// Whether the paged kernel takes them all.
    pub(super) pages: bool,
    /// Whether flash attention does, which needs no masks.
    pub(super) flash: bool,
    pub(super) paged: Paged,
}

/// What a plan follows from beside the step.
#[derive(Clone, Copy)]
pub(super) struct Ground<'a> {
    pub(super) pool: &'a Pool,
    pub(super) layout: &'a KvLayout,
    /// One for each window that attention layers have.
    pub(super) views: &'a [View],
    /// Says what a token sees of a window.
    pub(super) model: AttentionShape,
    /// The longest that the model and the pool allow. The node has room to gather that.
    pub(super) context_max: usize,
    pub(super) device: Device,
}

impl Plan {
    pub(super) fn new(step: &[Row], ground: Ground<'_>) -> Result<Self, ModelError> {
        let block = usize::from(ground.layout.block_tokens);
        let each = || step.iter().flat_map(|row| row.tokens.iter().zip(row.start..));
        let places = |rows: &[Row]| {
            let of_row = |row: &Row, at: usize| (row.table[at / block].0 as usize * block + at % block) as i32;
            let all = rows.iter().flat_map(|row| (row.start..row.end()).map(move |at| of_row(row, at as usize)));
            small(&all.collect::<Vec<_>>(), ground.device)
        };
        let windowed = ground.pool.window_rows(step);
        let paged = ground.pool.page_rows(step);
        let rows_of =
            |view: &View| windowed.as_deref().filter(|_| ground.pool.slides(view.window)).or(paged.as_deref()).unwrap_or(step);
        let long = |numbers: Vec<i64>| whole(&numbers, ground.device);
        let written: Vec<Written> = step.iter().flat_map(|row| written(row, block)).collect();
        let batch = |view: &View| Ok((view.window, Batch::new(rows_of(view), ground, *view)?));
        Ok(Self {
            ids: long(each().map(|(id, _)| (*id).into()).collect())?,
            positions: long(each().map(|(_, at)| at.into()).collect())?,
            places: places(step)?,
            window_places: windowed.as_deref().map(places).transpose()?,
            flat_tables: Vec::new(),
            spans: Spans::new(written, ground.device)?,
            batches: ground.views.iter().map(batch).collect::<Result<_, ModelError>>()?,
        })
    }

    /// Tokens of the step.
    pub(super) fn tokens(&self) -> i64 {
        self.ids.size()[0]
    }

    /// What tokens see in a layer with this window.
    pub(super) fn of(&self, window: Option<usize>) -> &Batch {
        let (_, batch) = self.batches.iter().find(|(of, _)| *of == window).expect("made for each window");
        batch
    }
}

/// The rows of a step that become one [`Chunk`].
struct Run {
    rows: Range<usize>,
    /// Its first token in the step.
    first: i64,
    blocks: usize,
    /// Whether more rows may join it.
    packs: bool,
}

impl View {
    /// Whether a row is short and needs no mask, so that it shares a call of the flash operator.
    fn packs(self, row: &Row, ground: Ground<'_>) -> bool {
        let is_chunked = ground.model.chunked && self.window.is_some_and(|window| row.end() as usize > window);
        let is_short = gathered_blocks(row, ground, self).len() <= ground.layout.blocks(PACKED_POSITIONS_MAX);
        self.flash && row.tokens.len() > 1 && is_short && !is_chunked && !row.is_bidirectional()
    }
}

/// The entries of a row's table that its tokens see.
fn gathered_blocks(row: &Row, ground: Ground<'_>, view: View) -> Range<usize> {
    let from = ground.model.context(row.start as usize, view.window).start;
    from / usize::from(ground.layout.block_tokens)..ground.layout.blocks(row.end() as usize)
}

impl Batch {
    fn new(step: &[Row], ground: Ground<'_>, view: View) -> Result<Self, ModelError> {
        if let paged @ Some(_) = view.paged_rows(step, ground)? {
            return Ok(Self { chunks: Vec::new(), singles: None, paged });
        }
        let (mut runs, mut singles, mut first) = (Vec::<Run>::new(), Vec::new(), 0);
        let tokens: usize = step.iter().map(|row| row.tokens.len()).sum();
        let blocks_max =
            ground.layout.blocks(view.window.map_or(usize::MAX, |window| window.saturating_add(tokens)).min(ground.context_max));
        for (index, row) in step.iter().enumerate() {
            let (blocks, packs) = (gathered_blocks(row, ground, view).len(), view.packs(row, ground));
            match runs.last_mut() {
                _ if row.tokens.len() == 1 && view.pages => singles.push((row, first)),
                Some(run) if packs && run.packs && run.rows.end == index && run.blocks + blocks <= blocks_max => {
                    (run.rows.end, run.blocks) = (index + 1, run.blocks + blocks);
                }
                _ => runs.push(Run { rows: index..index + 1, first, blocks, packs }),
            }
            first += row.tokens.len() as i64;
        }
        let chunk = |run: Run| match &step[run.rows] {
            [row] => Chunk::new(row, run.first, ground, view),
            rows => Chunk::packed(rows, run.first, ground, view),
        };
        let chunks = runs.into_iter().map(chunk).collect::<Result<_, _>>()?;
        let singles = if singles.is_empty() { None } else { Some(SingleTokens::new(&singles, first, ground, view.window)?) };
        Ok(Self { chunks, singles, paged: None })
    }
}

impl Chunk {
    fn new(row: &Row, first: i64, ground: Ground<'_>, view @ View { window, flash, .. }: View) -> Result<Self, ModelError> {
        let (start, end, tokens) = (row.start as usize, row.end() as usize, row.tokens.len());
        let blocks = gathered_blocks(row, ground, view);
        let from = blocks.start * usize::from(ground.layout.block_tokens);
        let table: Vec<i32> = row.table[blocks].iter().map(|slot| slot.0 as i32).collect();
        let masked = !flash && (start > 0 || window.is_some_and(|window| end > window));
        let mask = match window.filter(|&window| ground.model.chunked && end > window) {
            Some(chunk) => Some(chunked_mask(start..end, from, chunk, ground.device)?),
            None if row.is_bidirectional() => Some(bidirectional_mask(start..end, from, window, ground.device)?),
            // Of a draft head only single tokens attend.
            None if ground.model.first_position > 0 && tokens == 1 => {
                Some(mask(start..end, from, Some(ground.model.context(start, window).len()), ground.device)?)
            }
            None => masked.then(|| mask(start..end, from, window, ground.device)).transpose()?,
        };
        Ok(Self {
            tokens: first..first + tokens as i64,
            table: small(&table, ground.device)?,
            gathered: (end - from) as i64,
            mask,
            packed: None,
        })
    }

    fn packed(rows: &[Row], first: i64, ground: Ground<'_>, view: View) -> Result<Self, ModelError> {
        let block = usize::from(ground.layout.block_tokens);
        let (mut table, mut query_starts, mut key_starts, mut contexts) = (Vec::new(), vec![0], vec![0], Vec::new());
        for row in rows {
            let blocks = gathered_blocks(row, ground, view);
            contexts.push((row.end() as usize - blocks.start * block) as i32);
            table.extend(row.table[blocks].iter().map(|slot| slot.0 as i32));
            query_starts.push(query_starts[query_starts.len() - 1] + row.tokens.len() as i32);
            key_starts.push((table.len() * block) as i32);
        }
        let (tokens, gathered) = (i64::from(query_starts[rows.len()]), i64::from(key_starts[rows.len()]));
        let tokens_max = rows.iter().map(|row| row.tokens.len() as i64).max().unwrap_or(0);
        let longest = [tokens_max, contexts.iter().max().map_or(0, |most| (*most).into())];
        let lists = [table, query_starts, key_starts, contexts];
        let parts = small(&lists.concat(), ground.device)?.f_split_with_sizes(lists.map(|list| list.len() as i64), 0)?;
        let [table, numbers @ ..] = <[Tensor; 4]>::try_from(parts).expect("one for each list");
        Ok(Self { tokens: first..first + tokens, table, gathered, mask: None, packed: Some(Packed { numbers, longest }) })
    }
}

impl SingleTokens {
    fn new(rows: &[(&Row, i64)], tokens: i64, ground: Ground<'_>, window: Option<usize>) -> Result<Self, ModelError> {
        let contexts: Vec<Range<usize>> = rows.iter().map(|(row, _)| ground.model.context(row.start as usize, window)).collect();
        let longest = contexts.iter().map(|context| ground.layout.blocks(context.end)).max().unwrap_or(0);
        // A slot that is not read stands in for those that a shorter sequence does not have.
        let slots = |(row, context): (&(&Row, i64), &Range<usize>)| {
            let own = row.0.table[..ground.layout.blocks(context.end)].iter().map(|slot| slot.0 as i32);
            own.chain(std::iter::repeat(0)).take(longest).collect::<Vec<_>>()
        };
        let tables: Vec<i32> = rows.iter().zip(&contexts).flat_map(slots).collect();
        let index: Vec<i64> = rows.iter().map(|(_, first)| *first).collect();

        let rows = Vec::from_iter(rows.iter().map(|(row, _)| *row));
        let numbers = run_contexts(&rows, (ground.model, window), parts_limit(rows.len()), true);
        let parts = numbers.iter().map(|[first, end, part_tokens, ..]| ((end - first) as usize).div_ceil(*part_tokens as usize));
        Ok(Self {
            index: if index.len() as i64 == tokens { None } else { Some(whole(&index, ground.device)?) },
            tables: small(&tables, ground.device)?.f_reshape([rows.len() as i64, longest as i64])?,
            contexts: small(numbers.as_flattened(), ground.device)?.f_reshape([-1, CONTEXT_NUMBERS as i64])?,
            has_drafts: numbers.iter().any(|[.., run_tokens]| *run_tokens > 1),
            parts_max: parts.max().unwrap_or(0),
        })
    }
}

/// What each of these one-token rows sees in layers with a `window`, in at most so many parts.
///
/// With `joins_drafts`, a token and its drafts are one run, which loads its KV once. A window that slides parts them, but is short.
pub(super) fn run_contexts(
    rows: &[&Row],
    (model, window): (AttentionShape, Option<usize>),
    parts_max: usize,
    joins_drafts: bool,
) -> Vec<[i32; CONTEXT_NUMBERS]> {
    let context = |row: &Row| model.context(row.start as usize, window);
    let mut numbers = Vec::with_capacity(rows.len());
    for run in rows.chunk_by(|row, next| joins_drafts && next.is_next_token_of(row) && context(row).start == context(next).start) {
        let part_tokens = part_tokens_within(context(run[run.len() - 1]).len(), parts_max);
        let tokens = numbers.len()..numbers.len() + run.len();
        numbers.extend(run.iter().map(|row| context_numbers(context(row), part_tokens, tokens.clone())));
    }
    numbers
}

/// Whether each token at `positions` sees each position from `from` on.
pub(super) fn mask(positions: Range<usize>, from: usize, window: Option<usize>, device: Device) -> Result<Tensor, ModelError> {
    let long = (tch::Kind::Int64, device);
    let token = Tensor::f_arange_start(positions.start as i64, positions.end as i64, long)?.f_unsqueeze(1)?;
    let seen = Tensor::f_arange_start(from as i64, positions.end as i64, long)?.f_unsqueeze(0)?;
    let past = seen.f_le_tensor(&token)?;
    let Some(window) = window else { return Ok(past) };
    Ok(past.f_logical_and(&seen.f_gt_tensor(&token.f_sub_scalar(window as i64)?)?)?)
}

/// The same where the tokens also see each other's later positions.
fn bidirectional_mask(positions: Range<usize>, from: usize, window: Option<usize>, device: Device) -> Result<Tensor, ModelError> {
    let all = Tensor::f_ones([positions.len() as i64, (positions.end - from) as i64], (tch::Kind::Bool, device))?;
    let later = all.f_triu((positions.start - from) as i64)?;
    Ok(mask(positions, from, window, device)?.f_logical_or(&later)?)
}

/// The same where a token sees only its own chunk of `chunk` positions.
fn chunked_mask(positions: Range<usize>, from: usize, chunk: usize, device: Device) -> Result<Tensor, ModelError> {
    let chunks = |first: usize| {
        Tensor::f_arange_start(first as i64, positions.end as i64, (tch::Kind::Int64, device))?
            .f_divide_scalar_mode(chunk as i64, "floor")
    };
    let same = chunks(positions.start)?.f_unsqueeze(1)?.f_eq_tensor(&chunks(from)?)?;
    Ok(mask(positions, from, None, device)?.f_logical_and(&same)?)
}

/// What a row writes of each of its cells.
fn written(row: &Row, block: usize) -> Vec<Written> {
    let of_block = |positions: Range<usize>| Written {
        slot: row.table[positions.start / block].0 as usize,
        first: positions.start % block,
        count: positions.len(),
    };
    row.by_block(block).map(of_block).collect()
}

pub(super) fn whole(numbers: &[i64], device: Device) -> Result<Tensor, ModelError> {
    tensors::from_bytes(bytemuck::cast_slice(numbers), &[numbers.len() as i64], tch::Kind::Int64, device)
}

pub(super) fn small(numbers: &[i32], device: Device) -> Result<Tensor, ModelError> {
    tensors::from_bytes(bytemuck::cast_slice(numbers), &[numbers.len() as i64], tch::Kind::Int, device)
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Slot;

    use super::*;

    #[test]
    fn a_row_writes_runs_within_its_blocks() {
        let row = |start, tokens: usize| Row::of(&[1; 20][..tokens], start, &[Slot(7), Slot(3), Slot(9)]);
        let runs = |row: &Row| written(row, 16).iter().map(|w| (w.slot, w.first, w.count)).collect::<Vec<_>>();
        assert_eq!(runs(&row(0, 1)), [(7, 0, 1)]);
        assert_eq!(runs(&row(14, 20)), [(7, 14, 2), (3, 0, 16), (9, 0, 2)]);
        assert_eq!(runs(&row(16, 16)), [(3, 0, 16)]);
    }

    #[test]
    fn a_token_and_its_drafts_are_one_run_until_a_window_slides() {
        let model = millrace_checkpoint::Checkpoint::open(&crate::cuda::mocks::tiny("tiny-mistral")).unwrap().spec().attention;
        let (own, other) = ([Slot(1), Slot(2)], [Slot(3), Slot(4)]);
        let rows = [(14, &own), (15, &own), (16, &own), (17, &other)].map(|(start, table)| Row::of(&[1], start, table));
        let runs = |window, joins_drafts| {
            let numbers = run_contexts(&rows.each_ref(), (model, window), 64, joins_drafts);
            Vec::from_iter(numbers.iter().map(|[.., first, tokens]| (*first, *tokens)))
        };
        assert_eq!(runs(None, true), [(0, 3), (0, 3), (0, 3), (3, 1)]);
        assert_eq!(runs(Some(16), true), [(0, 2), (0, 2), (2, 1), (3, 1)]);
        assert_eq!(runs(None, false), [(0, 1), (1, 1), (2, 1), (3, 1)]);
    }

    #[test]
    fn masks_show_what_is_before_and_within_the_window() {
        let seen = |window| {
            let mask = mask(4..6, 2, window, Device::Cpu).unwrap().f_to_kind(tch::Kind::Float).unwrap();
            tensors::to_f32(&mask).unwrap()
        };
        assert_eq!(seen(None), [1.0, 1.0, 1.0, 0.0, 1.0, 1.0, 1.0, 1.0]);
        assert_eq!(seen(Some(2)), [0.0, 1.0, 1.0, 0.0, 0.0, 0.0, 1.0, 1.0]);
    }
}
