//! The arguments of the kernels of sparse attention, and the structs of `entries.cuh` that they become once their lengths are checked.

use cudarc::driver::DeviceRepr;

use super::{LOAD_NUMBERS, is_aligned};
use crate::cuda::gpu::{GpuError, OnDevice};
use millrace_simd::element::Element;

/// The tokens of a launch.
#[derive(Clone, Copy, Debug)]
pub struct StepTokens {
    /// At least one.
    pub count: usize,
    /// `[count]`.
    pub positions: OnDevice<i64>,
    /// Later tokens see no position before this one.
    pub first_position: usize,
}

/// A cache of single vectors in the pool, with the block tables of the tokens.
#[derive(Clone, Copy, Debug)]
pub struct PagedEntries {
    /// From the first entry of slot 0 on.
    pub cells: OnDevice<u8>,
    /// From slot to slot.
    pub slot_bytes: usize,
    /// `[tokens]`: the index in `slots` of each token's first block.
    pub starts: OnDevice<i32>,
    /// All block tables.
    pub slots: OnDevice<i32>,
    /// Numbers of an entry.
    pub dim: usize,
    /// Tokens of an entry.
    pub ratio: usize,
    /// Entries of a block.
    pub block_entries: usize,
}

/// What tokens attend to: their last entries of `recent`, and groups of neighbouring entries of `far`.
#[derive(Clone, Copy, Debug)]
pub struct SeenEntries {
    /// It has an entry for each token.
    pub recent: Option<PagedEntries>,
    /// A token sees the last so many positions of `recent`.
    pub window: usize,
    /// It sees only those after the last multiple of `window`.
    pub is_tail: bool,
    /// A token sees all its complete groups, unless it has more than `top_k`.
    pub far: Option<PagedEntries>,
    /// Entries of a group.
    pub group: usize,
    /// `[tokens, top_k]`: the groups of the tokens that have more. `None` if none has.
    pub chosen: Option<OnDevice<i32>>,
    /// The width of `chosen`.
    pub top_k: usize,
}

/// `[tokens, heads, dim]`, with neighbouring elements.
#[derive(Clone, Copy, Debug)]
pub struct StridedHeads {
    /// From the first number on.
    pub bytes: OnDevice<u8>,
    /// Whether they are in f32, and not in the activations' type.
    pub is_float: bool,
    /// Numbers from token to token.
    pub token_stride: usize,
    /// Numbers from head to head.
    pub head_stride: usize,
}

/// See `sparse_finish` in `entries.cu`.
#[derive(Clone, Copy, Debug)]
pub struct FinishHeads {
    /// The input.
    pub from: StridedHeads,
    /// Of a token.
    pub heads: usize,
    /// Numbers of a head.
    pub dim: usize,
    /// The first step.
    pub norm: Option<HeadsNorm>,
    /// The second step.
    pub rope: Option<HeadsRope>,
    /// The factor of the last step.
    pub scale: f64,
    /// Takes the result.
    pub to: FinishTarget,
}

/// A norm of the leading elements of a head.
#[derive(Clone, Copy, Debug)]
pub struct HeadsNorm {
    /// How many.
    pub dim: usize,
    /// `[dim]`.
    pub weight: Option<OnDevice<f32>>,
    /// `[dim]`. With it the norm is a LayerNorm, and else an RMS norm.
    pub bias: Option<OnDevice<f32>>,
    /// Is added to the mean square.
    pub eps: f32,
}

/// RoPE on some elements of a head.
#[derive(Clone, Copy, Debug, Default)]
pub struct HeadsRope {
    /// `[half]`.
    pub frequencies: OnDevice<f32>,
    /// Half of the elements that are rotated.
    pub half: usize,
    /// They are the head's first, and not its last.
    pub leading: bool,
    /// Neighbours are rotated together, and not elements `half` apart.
    pub pairs: bool,
    /// Is added to each token's position.
    pub shift: i32,
    /// The factors of cosines and of sines.
    pub scales: [f32; 2],
}

/// Where finished heads go.
#[derive(Clone, Copy, Debug)]
pub enum FinishTarget {
    /// They may be the input.
    Heads(StridedHeads),
    /// It takes the one head of each token that completes an entry.
    Cache(PagedEntries),
}

/// See `sparse_pool` in `entries.cu`.
#[derive(Clone, Copy, Debug)]
pub struct PooledRuns {
    /// Of each token: its values, then with `bias` its gates.
    pub inputs: PagedEntries,
    /// `[runs * ratio, dim]`.
    pub bias: Option<OnDevice<f32>>,
    /// Runs of an entry.
    pub runs: usize,
    /// Tokens of a run.
    pub ratio: usize,
    /// Numbers of an entry.
    pub dim: usize,
    /// `[tokens, dim]`.
    pub out: OnDevice<f32>,
}

/// See `index_scores.cu`.
#[derive(Clone, Copy, Debug)]
pub struct IndexScores {
    /// The indexer's cache.
    pub keys: PagedEntries,
    /// `[tokens, heads, dim]` in the activations' type, as bytes.
    pub queries: OnDevice<u8>,
    /// `[tokens, heads]`.
    pub weights: OnDevice<f32>,
    /// Of a token.
    pub heads: usize,
    /// Whether neighbouring tokens tend to be of one sequence. It changes only the speed.
    pub has_prompts: bool,
    /// No token has more complete entries.
    pub width: usize,
    /// `[tokens, width]`. What is beyond a token's entries stays as it is.
    pub scores: OnDevice<f32>,
    /// `[2, tokens]`: gets where each token's scores begin and end.
    pub ranges: OnDevice<i32>,
}

/// See `sparse_attention.cu`.
#[derive(Clone, Copy, Debug)]
pub struct SparseAttend {
    /// `[tokens, heads, key_dim]` in the activations' type, as bytes, and times the softmax's scale.
    pub queries: OnDevice<u8>,
    /// Of a token.
    pub heads: usize,
    /// A key is so many leading numbers of its entry.
    pub key_dim: usize,
    /// Where a value begins in its entry.
    pub value_first: usize,
    /// Numbers of a value.
    pub value_dim: usize,
    /// `[heads]`.
    pub sinks: Option<OnDevice<f32>>,
    /// Blocks that share the entries of a token.
    pub parts: usize,
    /// Of [`Self::scratch_numbers`].
    pub scratch: OnDevice<f32>,
    /// `[tokens, heads, value_dim]` in the activations' type, as bytes.
    pub out: OnDevice<u8>,
}

/// See `sparse_pages` in `entries.cu`.
#[derive(Clone, Copy, Debug)]
pub struct EntryPages {
    /// From page to page. It divides the bytes of an entry and of a slot.
    pub unit_bytes: usize,
    /// No token sees more entries.
    pub width: usize,
    /// `[tokens, width]`.
    pub pages: OnDevice<i32>,
    /// `[tokens]`.
    pub counts: OnDevice<i32>,
    /// `[tokens + 1]`.
    pub starts: OnDevice<i32>,
}

#[repr(C)]
pub(super) struct RawTokens {
    positions: u64,
    count: u32,
    first_position: u32,
}

#[repr(C)]
#[derive(Default)]
pub(super) struct RawEntries {
    cells: u64,
    slot_bytes: u64,
    starts: u64,
    slots: u64,
    dim: u32,
    ratio: u32,
    block_entries: u64,
}

#[repr(C)]
pub(super) struct RawSeen {
    recent: RawEntries,
    far: RawEntries,
    chosen: u64,
    top_k: u32,
    group: u32,
    window: u32,
    is_tail: u32,
}

#[repr(C)]
#[derive(Default)]
pub(super) struct RawVectors {
    first: u64,
    token_stride: u64,
    head_stride: u32,
    is_float: u32,
}

#[repr(C)]
pub(super) struct RawFinish {
    weight: u64,
    bias: u64,
    norm_dim: u32,
    eps: f32,
    frequencies: u64,
    half: u32,
    first: u32,
    pairs: u32,
    shift: i32,
    scales: [f32; 2],
    scale: f64,
}

// SAFETY: it has the fields of `Tokens` in entries.cuh, in their order and without padding.
unsafe impl DeviceRepr for RawTokens {}
// SAFETY: the same for `Entries`.
unsafe impl DeviceRepr for RawEntries {}
// SAFETY: the same for `Seen`.
unsafe impl DeviceRepr for RawSeen {}
// SAFETY: the same for `Vectors` in entries.cu.
unsafe impl DeviceRepr for RawVectors {}
// SAFETY: the same for `Finish` there.
unsafe impl DeviceRepr for RawFinish {}

impl StepTokens {
    pub(super) fn raw(self) -> Result<RawTokens, GpuError> {
        let positions = self.positions.at_least("positions", self.count)?;
        Ok(RawTokens { positions, count: self.count as u32, first_position: self.first_position as u32 })
    }
}

impl PagedEntries {
    pub(super) fn raw(self, tokens: StepTokens) -> Result<RawEntries, GpuError> {
        Ok(RawEntries {
            cells: self.cells.at_least("bytes of a cache", self.block_entries * self.dim)?,
            slot_bytes: self.slot_bytes as u64,
            starts: self.starts.at_least("starts of block tables", tokens.count)?,
            slots: self.slots.at_least("slots", 1)?,
            dim: self.dim as u32,
            ratio: self.ratio as u32,
            block_entries: self.block_entries as u64,
        })
    }

    /// Fails unless an entry has at least so many numbers.
    pub(super) fn holds(self, expected: usize) -> Result<(), GpuError> {
        if self.dim < expected { Err(GpuError::Shape { what: "numbers of an entry", got: self.dim, expected }) } else { Ok(()) }
    }
}

impl RawEntries {
    pub(super) fn is_aligned(&self) -> bool {
        is_aligned(self.cells) && is_aligned(self.slot_bytes) && (self.dim as usize).is_multiple_of(LOAD_NUMBERS)
    }
}

impl SeenEntries {
    pub(super) fn raw(&self, tokens: StepTokens) -> Result<RawSeen, GpuError> {
        let raw = |cache: Option<PagedEntries>| cache.map_or_else(|| Ok(RawEntries::default()), |cache| cache.raw(tokens));
        Ok(RawSeen {
            recent: raw(self.recent)?,
            far: raw(self.far)?,
            chosen: self.chosen.map_or(Ok(0), |chosen| chosen.at_least("chosen entries", tokens.count * self.top_k))?,
            top_k: self.top_k as u32,
            group: self.group as u32,
            window: u32::try_from(self.window).unwrap_or(u32::MAX),
            is_tail: self.is_tail.into(),
        })
    }
}

impl RawSeen {
    pub(super) fn is_aligned(&self) -> bool {
        self.recent.is_aligned() && self.far.is_aligned()
    }
}

impl StridedHeads {
    pub(super) fn raw(self, [tokens, heads, dim]: [usize; 3], element: Element) -> Result<RawVectors, GpuError> {
        let numbers = tokens.saturating_sub(1) * self.token_stride + heads.saturating_sub(1) * self.head_stride + dim;
        let own = if self.is_float { Element::F32 } else { element };
        Ok(RawVectors {
            first: self.bytes.at_least("bytes of heads", own.vector_bytes(numbers))?,
            token_stride: self.token_stride as u64,
            head_stride: self.head_stride as u32,
            is_float: self.is_float.into(),
        })
    }
}

impl FinishHeads {
    pub(super) fn raw(&self) -> Result<RawFinish, GpuError> {
        let norm = self.norm.unwrap_or(HeadsNorm { dim: 0, weight: None, bias: None, eps: 0.0 });
        let rope = self.rope.unwrap_or_default();
        let expected = norm.dim.max(2 * rope.half);
        if self.dim < expected {
            return Err(GpuError::Shape { what: "numbers of a head", got: self.dim, expected });
        }
        let of_norm = |numbers: Option<OnDevice<f32>>| numbers.map_or(Ok(0), |own| own.at_least("numbers of a norm", norm.dim));
        Ok(RawFinish {
            weight: of_norm(norm.weight)?,
            bias: of_norm(norm.bias)?,
            norm_dim: norm.dim as u32,
            eps: norm.eps,
            frequencies: rope.frequencies.at_least("frequencies", rope.half)?,
            half: rope.half as u32,
            first: if rope.leading { 0 } else { (self.dim - 2 * rope.half) as u32 },
            pairs: rope.pairs.into(),
            shift: rope.shift,
            scales: rope.scales,
            scale: self.scale,
        })
    }
}

impl SparseAttend {
    /// The length of [`Self::scratch`] for `rows` heads of all tokens.
    #[must_use]
    pub fn scratch_numbers(rows: usize, parts: usize, value_dim: usize) -> usize {
        if parts > 1 { rows * parts * (value_dim + 2) } else { 0 }
    }
}
