//! Attention of a step over paged KV: stores the new keys and values, then attends row by row.
//!
//! A row of a few tokens runs the paged kernel on the cells in place, its context cut into parts and its heads into slices, which threads share; a part that
//! several tokens see is read once (`cascade`). A longer row goes through our own
//! kernel for chunks where there are vectors for it and the activations are bfloat16. Elsewhere it gathers keys and
//! values of a KV head into one tensor and calls LibTorch's scaled dot product attention, heads shared by our threads: LibTorch's own spin long
//! after their work is done, on the processors that the next product needs. In batch-invariant mode it goes token by token through the paged
//! kernel, because the order of sums of both others depends on the chunk. All read only what stands in the cells, and of a layer with a window only
//! from where the window begins. A latent is one KV head whose values are the first numbers of its keys.

mod decode;

use std::ops::Range;

use millrace_checkpoint::spec::{AttentionShape, CachePages, KvShard, Layer};
use millrace_kernels::KvSlab;
use millrace_simd::attention::HeadRange;
use millrace_simd::attention::{AttentionError, DecodeShape};
use millrace_simd::chunk::{Chunk, ChunkAttention};
use millrace_simd::element::Element;
use millrace_simd::isa::Isa;
use millrace_simd::slab::CellRef;
use millrace_simd::team::Team;
use tch::{Device, Tensor};

use crate::backend::Row;
use crate::cpu::cascade::{Jobs, Part};
use crate::tensors::Sdpa;
use crate::{Compute, ModelError, tensors};
use millrace_types::layout::Dtype;

/// Numbers of keys and values that one thread stores alone.
const STORED_ALONE_MAX: usize = 768;
/// A row of up to so many tokens goes through the paged kernel. The chunk kernel copies the context, and computes 32 tokens for any fewer.
const SINGLES_MAX: usize = 8;
/// How many numbers there may be of parts at a time, beside those of one token: a long chunk that goes token by token has gigabytes of them.
const PARTS_MAX: usize = 1 << 22;

/// What layers of one kind have in common.
#[derive(Clone, Copy, PartialEq)]
pub(super) struct Form {
    /// Of this rank's heads. Its blocks are pages, of which one of the pool's blocks may have several.
    shape: DecodeShape,
    /// Where they are in a cell.
    range: HeadRange,
    /// Bytes of a page without its padding.
    cell_bytes: usize,
    /// Pages of one of the pool's blocks.
    block_pages: usize,
    window: Option<usize>,
    /// Vectors that a token has in [`LayerStep::qkv`] for each KV head: none if it shares another layer's KV.
    new_parts: usize,
}

/// The attention of one kind of layer.
pub(crate) struct Attention {
    pub(super) form: Form,
    /// What a token sees of a window, and the soft cap of scores.
    model: AttentionShape,
    /// Of the activations; LibTorch attends in it.
    dtype: Dtype,
    /// Chunks go token by token.
    batch_invariant: bool,
    /// Tokens that share a part of their contexts attend over it together.
    pub(super) cascade: bool,
    threads: usize,
    /// LibTorch has threads of its own here, because it multiplies too.
    pub(crate) libtorch_threads: bool,
    /// Our own kernel for chunks; `None` where LibTorch attends for them.
    chunk_kernel: Option<ChunkAttention>,
    /// Room for parts of contexts, kept from step to step.
    parts: Vec<f32>,
}

/// One layer of a step.
pub(crate) struct LayerStep<'a> {
    /// The rows.
    pub(crate) batch: &'a Batch<'a>,
    /// Queries, keys and values, `[tokens, qkv_heads, head_dim]`.
    pub(crate) qkv: &'a [f32],
    /// Where the KV is, and in which pages of a block.
    pub(crate) slab: &'a KvSlab,
    pub(crate) pages: &'a Range<usize>,
    pub(crate) team: &'a Team,
    /// `[heads]`, where the layer has attention sinks.
    pub(crate) sinks: Option<&'a [f32]>,
}

/// The rows of `width` elements that have these indices, which ascend.
fn rows_of<T>(numbers: &mut [T], width: usize, indices: impl Iterator<Item = usize>) -> impl Iterator<Item = &mut [T]> {
    let (mut rows, mut next) = (numbers.chunks_exact_mut(width), 0);
    indices.map(move |index| {
        let row = rows.nth(index - next).expect("each row comes once, in order");
        next = index + 1;
        row
    })
}

impl<'a> LayerStep<'a> {
    /// The slot and the page that have a row's cell `index`.
    fn page(&self, row: &Row, index: usize) -> (usize, usize) {
        (row.table[index / self.pages.len()].0 as usize, self.pages.start + index % self.pages.len())
    }

    fn cell(&self, row: &Row, index: usize, form: &Form) -> CellRef<'a> {
        let (slot, page) = self.page(row, index);
        CellRef::map(self.slab.read(slot, page), |page| &page[..form.cell_bytes])
    }
}

impl Form {
    /// Of a layer with this shape over whole blocks, which attends over `placed`.
    pub(super) fn new(shape: DecodeShape, (placed, shard): (&CachePages, &KvShard), layer: &Layer) -> Self {
        let whole = placed.cache.entries().expect("attention reads entries");
        Self {
            shape: DecodeShape { block_tokens: placed.page_entries, ..shape },
            range: HeadRange::new(shard.heads(whole), whole.heads),
            cell_bytes: placed.page_entries * whole.bytes(shard.map().dtype()),
            block_pages: placed.pages.len(),
            window: layer.window,
            new_parts: if layer.kv_from.is_some() { 0 } else { whole.parts.count() },
        }
    }
}

/// A step's rows with what all layers of one kind share.
pub(crate) struct Batch<'a> {
    rows: Vec<Placed<'a>>,
    /// Tokens that the paged kernel attends for, in the order of the batch.
    singles: Vec<Single<'a>>,
    /// Parts of their contexts: which single, and its first block.
    parts: Vec<(usize, usize)>,
    turns: Vec<Turn>,
    /// What the step writes of each cell: which row, and positions of one block.
    written: Vec<(usize, Range<usize>)>,
    tokens: usize,
    window: Option<usize>,
}

/// A row and its place in the batch.
struct Placed<'a> {
    row: &'a Row<'a>,
    /// Index of its first token in the batch.
    first: usize,
    /// The first position that any of its tokens sees, down to a whole block.
    from: usize,
    /// `[tokens, context from there on]` in the type of the activations, minus infinity where a token does not see; only for a chunk that is not at the start
    /// of its sequence, or longer than its window.
    mask: Option<Vec<u8>>,
    /// Whether its tokens are singles.
    single: bool,
    /// If not, whether the chunk kernel attends for them. It has no soft cap and no chunked windows, so LibTorch does then.
    by_kernel: bool,
}

/// One token that attends alone.
struct Single<'a> {
    row: &'a Row<'a>,
    /// Index in the batch.
    token: usize,
    /// Positions it sees, its own included.
    context: Range<usize>,
    /// Its parts.
    parts: Range<usize>,
    /// The first of the consecutive singles of its sequence, such as a token and its draft.
    leader: usize,
}

/// As many singles as [`PARTS_MAX`] allows at a time.
struct Turn {
    singles: Range<usize>,
    parts: Range<usize>,
    /// Counts parts from the turn's first.
    jobs: Jobs,
}

impl<'a> Batch<'a> {
    /// Places the rows one after the other, cuts contexts into parts and makes the masks.
    pub(super) fn new(step: &'a [Row<'a>], attention: &Attention) -> Self {
        let (rows, window) = (Vec::with_capacity(step.len()), attention.form.window);
        let mut batch =
            Self { rows, singles: Vec::new(), parts: Vec::new(), turns: Vec::new(), written: Vec::new(), tokens: 0, window };
        for row in step {
            let (first, single) =
                (batch.tokens, row.tokens.len() <= SINGLES_MAX || attention.batch_invariant || row.is_bidirectional());
            let block = attention.form.shape.block_tokens;
            let from = attention.model.context(row.start as usize, window).start / block * block;
            let past_first_chunk = attention.model.chunked && window.is_some_and(|window| row.end() as usize > window);
            let by_kernel = attention.chunk_kernel.is_some() && attention.model.softcap.is_none() && !past_first_chunk;
            let masked = !by_kernel && (row.start > 0 || window.is_some_and(|window| row.tokens.len() > window));
            let mask = (!single && masked).then(|| batch.mask(row, from, attention));
            if single {
                (0..row.tokens.len()).for_each(|index| batch.add_single(row, index, attention));
            }
            let index = batch.rows.len();
            batch.written.extend(row.by_block(block).map(|positions| (index, positions)));
            batch.rows.push(Placed { row, first, from, mask, single, by_kernel });
            batch.tokens += row.tokens.len();
        }
        batch.turns = batch.plan_turns(attention);
        batch
    }

    fn plan_turns(&self, attention: &Attention) -> Vec<Turn> {
        let number = |single: &Single<'_>| single.parts.end * attention.form.shape.part_numbers() / PARTS_MAX;
        let mut end = 0;
        let turn = |singles: &[Single<'_>]| {
            let parts = singles[0].parts.start..singles[singles.len() - 1].parts.end;
            let all: Vec<_> = parts.clone().map(|index| self.part(index, &attention.form)).collect();
            let jobs = if attention.cascade { Jobs::cascade(&all, attention.threads) } else { Jobs::apart(&all) };
            end += singles.len();
            Turn { singles: end - singles.len()..end, parts, jobs }
        };
        self.singles.chunk_by(|a, b| number(a) == number(b)).map(turn).collect()
    }

    fn single_of(&self, part: usize) -> &Single<'a> {
        &self.singles[self.parts[part].0]
    }

    fn part(&self, index: usize, Form { shape, block_pages, .. }: &Form) -> Part<'a> {
        let (single, first) = (self.single_of(index), self.parts[index].1);
        let cells = first..single.context.end.div_ceil(shape.block_tokens).min(shape.part_of(first).end);
        let of_part = |position: usize| position.saturating_sub(first * shape.block_tokens).min(cells.len() * shape.block_tokens);
        let context = of_part(single.context.start)..of_part(single.context.end);
        let slots = &single.row.table[first / block_pages..cells.end.div_ceil(*block_pages)];
        Part { cells, slots, context, sequence: single.leader }
    }

    /// The token `index` of `row`, whose first token is the batch's next. Parts lie where they lie without a window.
    fn add_single(&mut self, row: &'a Row<'a>, index: usize, attention: &Attention) {
        let (mut context, begin) = (attention.model.context(row.start as usize + index, self.window), self.parts.len());
        if row.is_bidirectional() {
            context.end = row.end() as usize;
        }
        let (single, shape) = (self.singles.len(), &attention.form.shape);
        let mut block = shape.part_of(context.start / shape.block_tokens).start;
        while block * shape.block_tokens < context.end {
            self.parts.push((single, block));
            block = shape.part_of(block).end;
        }
        let leader = self.singles.last().filter(|before| before.row.attempt == row.attempt).map_or(single, |before| before.leader);
        self.singles.push(Single { row, token: self.tokens + index, context, parts: begin..self.parts.len(), leader });
    }

    /// The scores of what the tokens of a chunk see and do not see.
    fn mask(&self, row: &Row, from: usize, attention: &Attention) -> Vec<u8> {
        let score = |seen: bool| if seen { 0.0 } else { f32::NEG_INFINITY };
        let seen = |token: usize| {
            let context = attention.model.context(row.start as usize + token, self.window);
            (from..row.end() as usize).map(move |at| score(context.contains(&at)))
        };
        let scores = (0..row.tokens.len()).flat_map(seen);
        match attention.dtype {
            Dtype::F32 => scores.flat_map(f32::to_le_bytes).collect(),
            Dtype::Bf16 => scores.flat_map(|x| half::bf16::from_f32(x).to_le_bytes()).collect(),
        }
    }
}

impl Attention {
    pub(super) fn new(form: Form, model: AttentionShape, dtype: Dtype, compute: Compute) -> Self {
        let (batch_invariant, threads) = (compute.batch_invariant, compute.threads.max(1));
        let halves = dtype == Dtype::Bf16 && form.shape.element != Element::F32;
        let chunk_kernel = (halves && Isa::best() != Isa::Portable).then(|| ChunkAttention::of_heads(form.range));
        Self {
            form,
            model,
            dtype,
            batch_invariant,
            cascade: true,
            threads,
            libtorch_threads: true,
            chunk_kernel,
            parts: Vec::new(),
        }
    }

    /// Vectors of one token together: queries and what is cached.
    fn qkv_heads(&self) -> usize {
        self.form.shape.heads + self.form.new_parts * self.form.shape.kv_heads
    }

    /// Numbers that attention gives for a token.
    pub(crate) fn out_width(&self) -> usize {
        self.form.shape.heads * self.form.shape.value_dim()
    }

    /// Numbers of one token in [`LayerStep::qkv`].
    fn qkv_width(&self) -> usize {
        self.qkv_heads() * self.form.shape.head_dim
    }

    /// Writes keys and values of the step's tokens to their cells.
    pub(crate) fn store(&self, step: &LayerStep<'_>) {
        if self.form.new_parts == 0 {
            return;
        }
        let LayerStep { batch, qkv, slab, team, .. } = *step;
        let Form { shape, range, new_parts, cell_bytes, .. } = self.form;
        let DecodeShape { heads, kv_heads, head_dim, block_tokens, element, .. } = shape;
        let (width, vector_bytes) = (self.qkv_width(), shape.vector_bytes());

        // Threads share the cells, or the KV heads of a single cell. Two rows can have the same cell, so each locks it by itself.
        let is_parallel = batch.tokens * new_parts * kv_heads * head_dim > STORED_ALONE_MAX;
        let cells_alone = if is_parallel { 1 } else { usize::MAX };
        let heads_alone = if is_parallel && batch.written.len() == 1 { 1 } else { usize::MAX };
        team.each(batch.written.len(), cells_alone, |index| {
            let (row, positions) = &batch.written[index];
            let placed = &batch.rows[*row];
            let first = placed.first + positions.start - placed.row.start as usize;
            let (slot, page) = step.page(placed.row, positions.start / block_tokens);
            let mut cell = slab.write(slot, page);

            // A token has its keys and then its values, which is the order of the cell's runs.
            let own_runs = (0..new_parts * kv_heads).map(|vector| range.run(vector / kv_heads, vector % kv_heads));
            let mut runs: Vec<_> = rows_of(&mut cell[..cell_bytes], block_tokens * vector_bytes, own_runs).collect();
            team.chunks(&mut runs, 1, heads_alone, |vector, run| {
                let places = run[0].chunks_exact_mut(vector_bytes).skip(positions.start % block_tokens);
                for (place, token) in places.zip(first..first + positions.len()) {
                    element.write(&qkv[token * width + (heads + vector) * head_dim..][..head_dim], place);
                }
            });
        });
    }

    /// Attention of every row over its cells; `out`: `[tokens, heads, value_dim]`.
    pub(crate) fn attend(&mut self, step: &LayerStep<'_>, out: &mut [f32]) -> Result<(), ModelError> {
        let tokens = step.batch.tokens;
        assert_eq!((step.qkv.len(), out.len()), (tokens * self.qkv_width(), tokens * self.out_width()));
        if let Some(kernel) = &mut self.chunk_kernel {
            chunks_by_kernel(kernel, &self.form, step, out)?;
        }
        self.chunks_by_libtorch(step, out)?;
        let mut parts = std::mem::take(&mut self.parts);
        let attended = self.singles(step, &mut parts, out);
        self.parts = parts;
        attended
    }

    /// The rows of several tokens with LibTorch: each KV head of each by whoever is free, and where these are few, some of the query heads of each.
    fn chunks_by_libtorch(&self, step: &LayerStep<'_>, out: &mut [f32]) -> Result<(), ModelError> {
        let (DecodeShape { heads, kv_heads, .. }, value_dim) = (self.form.shape, self.form.shape.value_dim());
        let chunks: Vec<_> = step.batch.rows.iter().filter(|placed| !placed.single && !placed.by_kernel).collect();
        if chunks.is_empty() {
            return Ok(());
        }
        let threads = if self.libtorch_threads { 1 } else { step.team.threads() };
        let share = (heads / kv_heads).div_ceil(threads.div_ceil((chunks.len() * kv_heads).max(1)));
        let shares = |kv_head: usize| {
            let group = kv_head * (heads / kv_heads)..(kv_head + 1) * (heads / kv_heads);
            group.clone().step_by(share).map(move |first| first..group.end.min(first + share))
        };
        let items: Vec<_> =
            chunks.iter().flat_map(|placed| (0..kv_heads).flat_map(shares).map(move |heads| (*placed, heads))).collect();
        let mut attended: Vec<Result<Vec<f32>, ModelError>> = Vec::new();
        attended.resize_with(items.len(), || Ok(Vec::new()));
        let alone = if self.libtorch_threads { items.len() } else { 1 };
        step.team.chunks(&mut attended, 1, alone, |index, attended| {
            let (placed, heads) = &items[index];
            attended[0] = self.heads_by_libtorch(step, placed, heads.clone());
        });
        for ((placed, some), attended) in items.iter().zip(attended) {
            let (attended, tokens) = (attended?, placed.row.tokens.len());
            for (index, values) in attended.chunks_exact(value_dim).enumerate() {
                let (head, token) = (some.start + index / tokens, placed.first + index % tokens);
                out[(token * heads + head) * value_dim..][..value_dim].copy_from_slice(values);
            }
        }
        Ok(())
    }

    /// Some query heads of one KV head for one row of several tokens: `[some, tokens, value_dim]`.
    fn heads_by_libtorch(&self, step: &LayerStep<'_>, placed: &Placed<'_>, some: Range<usize>) -> Result<Vec<f32>, ModelError> {
        let _no_grad = tch::no_grad_guard(); // of this thread
        tensors::keep_to_threads();
        let DecodeShape { heads, kv_heads, head_dim, .. } = self.form.shape;
        let (width, tokens, group, kind) = (self.qkv_width(), placed.row.tokens.len(), some.len(), tensors::kind(self.dtype));
        let kv_head = some.start / (heads / kv_heads);
        let rows = &step.qkv[placed.first * width..][..tokens * width];
        let of_head = |head: usize| rows.chunks_exact(width).flat_map(move |token| &token[head * head_dim..][..head_dim]);
        let sinks = step.sinks.map(|sinks| Tensor::f_from_slice(&sinks[some.clone()])).transpose()?;
        let query: Vec<f32> = some.flat_map(of_head).copied().collect();
        let query = tensors::from_f32(&query, &[1, group as i64, tokens as i64, head_dim as i64], kind, Device::Cpu)?;
        let kv = self.gather(step, placed, kv_head)?;
        let (keys, values) = match self.form.shape.latent {
            None => (kv.f_narrow(0, 0, 1)?, kv.f_narrow(0, 1, 1)?),
            Some(rank) => (kv.f_narrow(0, 0, 1)?, kv.f_narrow(3, 0, rank as i64)?),
        };
        let sides = [tokens as i64, (placed.row.end() as usize - placed.from) as i64];
        let mask = placed.mask.as_ref().map(|mask| tensors::from_bytes(mask, &sides, kind, Device::Cpu)).transpose()?;
        let sdpa = Sdpa { mask: mask.as_ref(), scale: self.form.shape.scale.into(), grouped: group > 1 };
        tensors::to_f32(&match self.model.softcap {
            Some(cap) => sdpa.attend_capped([&query, &keys, &values], cap)?,
            None => sdpa.attend([&query, &keys, &values], sinks.as_ref())?,
        })
    }

    /// Keys and values of one KV head over what a row sees, in the type of the activations: `[parts, 1, context, head_dim]`.
    fn gather(&self, step: &LayerStep<'_>, placed: &Placed<'_>, kv_head: usize) -> Result<Tensor, ModelError> {
        let DecodeShape { head_dim, block_tokens, element, .. } = self.form.shape;
        let (end, vector, parts) =
            (placed.row.end() as usize, self.form.shape.vector_bytes(), if self.form.shape.latent.is_some() { 1 } else { 2 });
        let context = end - placed.from;
        let mut bytes = vec![0u8; parts * context * vector];
        for (index, cell) in (placed.from / block_tokens..end.div_ceil(block_tokens)).enumerate() {
            let cell = step.cell(placed.row, cell, &self.form);
            let first = index * block_tokens;
            let span = (context - first).min(block_tokens) * vector;
            for (part, to) in bytes.chunks_exact_mut(context * vector).enumerate() {
                let from = self.form.range.run(part, kv_head) * block_tokens * vector;
                to[first * vector..][..span].copy_from_slice(&cell[from..from + span]);
            }
        }
        let (sides, kind) = ([parts as i64, 1, context as i64, head_dim as i64], tensors::kind(self.dtype));
        if element == crate::backend::element(self.dtype.into()) {
            return tensors::from_bytes(&bytes, &sides, kind, Device::Cpu);
        }
        let mut numbers = vec![0.0; parts * context * head_dim];
        element.read(&bytes, head_dim, &mut numbers);
        tensors::from_f32(&numbers, &sides, kind, Device::Cpu)
    }
}

/// The rows of several tokens, one after the other, each by all threads.
fn chunks_by_kernel(kernel: &mut ChunkAttention, form: &Form, step: &LayerStep<'_>, out: &mut [f32]) -> Result<(), AttentionError> {
    let LayerStep { batch, qkv, team, sinks, .. } = *step;
    let (stride, width) = (qkv.len() / batch.tokens, out.len() / batch.tokens);
    for placed in batch.rows.iter().filter(|placed| !placed.single && placed.by_kernel) {
        let (start, tokens) = (placed.row.start as usize, placed.row.tokens.len());
        let chunk = Chunk { queries: &qkv[placed.first * stride..], stride, start, tokens, window: batch.window };
        let out = &mut out[placed.first * width..][..tokens * width];
        let cell = |index: usize| step.cell(placed.row, index, form);
        kernel.attend_with_sinks((team, Isa::best()), &form.shape, (&chunk, sinks), &cell, out)?;
    }
    Ok(())
}

#[cfg(test)]
mod tests {
    use millrace_checkpoint::Checkpoint;
    use millrace_types::ids::Slot;

    use super::*;

    /// Tokens before the chunk.
    const START: usize = 3000;
    const TOKENS: usize = 100;

    fn attention() -> Attention {
        let shape = DecodeShape {
            heads: 64,
            kv_heads: 1,
            head_dim: 16,
            latent: None,
            block_tokens: 16,
            element: Element::F32,
            scale: 0.25,
        };
        let form = Form {
            shape,
            range: HeadRange::all(&shape),
            cell_bytes: shape.cell_bytes(),
            block_pages: 1,
            window: None,
            new_parts: 2,
        };
        let model = Checkpoint::open(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-llama-mha").as_ref()).unwrap();
        Attention::new(form, model.spec().attention, Dtype::F32, Compute { batch_invariant: true, ..Compute::fixed(2) })
    }

    /// `len` numbers of -1 to 1.
    fn numbers(len: usize) -> Vec<f32> {
        (0..len).map(|i| (i * 7919 % 2003) as f32 / 1001.0 - 1.0).collect()
    }

    /// The room that is needed is bounded, and a token has the bits that it has in a step of its own.
    #[test]
    fn tokens_of_a_long_chunk_take_turns() {
        let (attention, team) = (attention(), Team::new(2));
        let (width, out_width) = (attention.qkv_width(), attention.out_width());
        let table: Vec<Slot> = (0..(START + TOKENS).div_ceil(16) as u32).map(Slot).collect();
        let slab = KvSlab::new(attention.form.cell_bytes, 1, table.len()).unwrap();
        let cached = numbers(table.len() * slab.cell_bytes() / 4);
        for (slot, cell) in cached.chunks(slab.cell_bytes() / 4).enumerate() {
            slab.write(slot, 0).copy_from_slice(bytemuck::cast_slice(cell));
        }
        let qkv = numbers(TOKENS * width);
        let attend = |start: usize, qkv: &[f32]| {
            let tokens = vec![0; qkv.len() / width];
            let step = [Row::of(&tokens, start as u32, &table)];
            let batch = &Batch::new(&step, &attention);
            let (mut room, mut out) = (Vec::new(), vec![0.0; qkv.len() / width * out_width]);
            attention
                .singles(&LayerStep { batch, qkv, slab: &slab, pages: &(0..1), team: &team, sinks: None }, &mut room, &mut out)
                .unwrap();
            (room.len(), out)
        };
        let (together, out) = attend(START, &qkv);
        let mut longest = 0;
        for (index, (qkv, out)) in qkv.chunks(width).zip(out.chunks(out_width)).enumerate() {
            let (room, alone) = attend(START + index, qkv);
            assert!(out.iter().zip(&alone).all(|(a, b)| a.to_bits() == b.to_bits()), "token {index}");
            longest = longest.max(room);
        }
        assert!(TOKENS * longest > PARTS_MAX && together <= PARTS_MAX + longest, "room for {together} numbers");
    }
}
