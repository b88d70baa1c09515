//! Compiles and launches the kernels of sparse attention. They know caches of single vectors, and nothing of a model's layers.
//!
//! The two large kernels are compiled for the lengths of their vectors when they are first launched, which a node's warm-up does.

#![allow(unsafe_code)]

mod arguments;
mod text;

use std::collections::BTreeMap;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaFunction, LaunchConfig, PushKernelArg};
use parking_lot::Mutex;

pub use self::arguments::{
    EntryPages, FinishHeads, FinishTarget, HeadsNorm, HeadsRope, IndexScores, PagedEntries, PooledRuns, SeenEntries, SparseAttend,
    StepTokens, StridedHeads,
};
use self::arguments::{RawEntries, RawVectors};
pub(super) use self::text::Module;
use super::compile::load_module;
use super::gpu::{GpuError, doing, open_context};
use super::stream::Compute;
use super::text::{THREADS, VECTOR_BYTES};
use millrace_simd::element::Element;

/// Neighbouring tokens of a prompt that share one load of their index keys.
const SHARING_TOKENS: usize = 32;
/// Index keys that a block takes at a time, at most.
const BLOCK_KEYS: usize = 256;
/// Blocks that score keys. With more keys than they take at a time, each comes back for more.
const SCORE_BLOCKS_MAX: usize = 4096;
/// Heads of a token that one block attends for.
const BLOCK_HEADS: usize = 16;
/// A token's entries are split until there are so many blocks: about two for each multiprocessor of an H100.
const BUSY_BLOCKS: usize = 256;
/// Entries of such a part, at least.
const PART_ENTRIES_MIN: usize = 32;
const WARP: usize = 32;
/// Numbers that a lane loads at a time.
const LOAD_NUMBERS: usize = 8;

/// The kernels on one device.
pub struct SparseOps {
    context: Arc<CudaContext>,
    stream: Compute,
    element: Element,
    is_fp8: bool,
    /// In the order of [`Module::kernels`].
    loaded: Mutex<BTreeMap<Module, Vec<CudaFunction>>>,
}

impl SparseOps {
    /// For activations in `element`, which entries are in too unless `is_fp8`.
    ///
    /// # Errors
    /// [`GpuError`]: no driver, or no such device.
    pub fn open(ordinal: usize, element: Element, is_fp8: bool) -> Result<Self, GpuError> {
        let context = open_context(ordinal)?;
        Ok(Self { stream: Compute::of(&context), context, element, is_fp8, loaded: Mutex::default() })
    }

    /// Applies a norm, RoPE and a scale to each head.
    ///
    /// # Errors
    /// [`GpuError`] when sizes do not fit, NVRTC is missing, or the driver refuses.
    pub fn finish(&self, tokens: StepTokens, call: &FinishHeads) -> Result<(), GpuError> {
        let sides = [tokens.count, call.heads, call.dim];
        let (raw_tokens, how, from) = (tokens.raw()?, call.raw()?, call.from.raw(sides, self.element)?);
        let (to, cache) = match call.to {
            FinishTarget::Heads(heads) => (heads.raw(sides, self.element)?, RawEntries::default()),
            FinishTarget::Cache(cache) => {
                cache.holds(call.dim)?;
                (RawVectors::default(), cache.raw(tokens)?)
            }
        };
        let grid = LaunchConfig { block_dim: (THREADS.min(WARP * call.heads) as u32, 1, 1), ..config(tokens.count, 1) };
        let [heads, dim] = [call.heads, call.dim].map(|side| side as u32);
        let kernel = self.kernel(Module::Entries, "sparse_finish")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&raw_tokens).arg(&how).arg(&from).arg(&heads).arg(&dim).arg(&to).arg(&cache);
        // SAFETY: the arguments are those of `sparse_finish` in entries.cu; the lengths are checked, the slots are the engine's checked step.
        doing("sparse_finish", unsafe { launch.launch(grid) }).map(drop)
    }

    /// Pools the runs that tokens end.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn pool(&self, tokens: StepTokens, call: &PooledRuns) -> Result<(), GpuError> {
        let PooledRuns { runs, ratio, dim, .. } = *call;
        call.inputs.holds(runs * dim * (1 + usize::from(call.bias.is_some())))?;
        let bias = call.bias.map_or(Ok(0), |bias| bias.at_least("biases of gates", runs * ratio * dim))?;
        let out = call.out.at_least("numbers for pooled entries", tokens.count * dim)?;
        let (inputs, raw_tokens) = (call.inputs.raw(tokens)?, tokens.raw()?);
        let [runs, ratio, dim] = [runs, ratio, dim].map(|side| side as u32);
        let kernel = self.kernel(Module::Entries, "sparse_pool")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&inputs).arg(&raw_tokens).arg(&bias).arg(&runs).arg(&ratio).arg(&dim).arg(&out);
        // SAFETY: as in `finish`, for `sparse_pool`.
        doing("sparse_pool", unsafe { launch.launch(config(tokens.count, 1)) }).map(drop)
    }

    /// Scores each token's complete index keys.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn index_scores(&self, tokens: StepTokens, call: &IndexScores) -> Result<(), GpuError> {
        let (count, dim) = (tokens.count, call.keys.dim);
        let queries = call.queries.at_least("bytes of index queries", self.element.vector_bytes(count * call.heads * dim))?;
        let weights = call.weights.at_least("weights of index heads", count * call.heads)?;
        let scores = call.scores.at_least("numbers for scores", count * call.width)?;
        let ranges = call.ranges.at_least("numbers for ranges", 2 * count)?;
        let (keys, raw_tokens) = (call.keys.raw(tokens)?, tokens.raw()?);
        let each = if call.has_prompts { SHARING_TOKENS } else { 1 };
        let token_blocks = count.div_ceil(each);
        let key_blocks = call.width.div_ceil(BLOCK_KEYS).min(SCORE_BLOCKS_MAX.div_ceil(token_blocks));
        let [heads, each, width] = [call.heads, each, call.width].map(|side| side as u32);
        let kernel = self.kernel(Module::Scores { dim, is_aligned: keys.is_aligned() && is_aligned(queries) }, "index_scores")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&keys).arg(&raw_tokens).arg(&queries).arg(&weights).arg(&heads).arg(&each).arg(&width).arg(&scores).arg(&ranges);
        // SAFETY: as in `finish`, for `index_scores` in index_scores.cu.
        doing("index_scores", unsafe { launch.launch(config(key_blocks, token_blocks)) }).map(drop)
    }

    /// [`SparseAttend::parts`] for so many tokens and heads, of which none sees more than `entries`.
    #[must_use]
    pub fn parts(tokens: usize, heads: usize, entries: usize) -> usize {
        (BUSY_BLOCKS / (tokens * heads.div_ceil(BLOCK_HEADS))).min(entries.div_ceil(PART_ENTRIES_MIN)).max(1)
    }

    /// Attention of each token over the entries that it sees.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn attend(&self, tokens: StepTokens, seen: &SeenEntries, call: &SparseAttend) -> Result<(), GpuError> {
        let SparseAttend { heads, key_dim, value_first, value_dim, parts, .. } = *call;
        seen.recent.iter().chain(&seen.far).try_for_each(|cache| cache.holds(key_dim.max(value_first + value_dim)))?;
        let rows = tokens.count * heads;
        let queries = call.queries.at_least("bytes of queries", self.element.vector_bytes(rows * key_dim))?;
        let sinks = call.sinks.map_or(Ok(0), |sinks| sinks.at_least("sinks", heads))?;
        let scratch = call.scratch.at_least("numbers for parts", SparseAttend::scratch_numbers(rows, parts, value_dim))?;
        let out = call.out.at_least("bytes for what was attended", self.element.vector_bytes(rows * value_dim))?;
        let (raw_seen, raw_tokens) = (seen.raw(tokens)?, tokens.raw()?);
        let has_whole_loads = [key_dim, value_first, value_dim].iter().all(|side| side.is_multiple_of(LOAD_NUMBERS));
        let module =
            Module::Attention { key_dim, value_dim, is_aligned: has_whole_loads && raw_seen.is_aligned() && is_aligned(queries) };
        let grid = config(tokens.count * heads.div_ceil(BLOCK_HEADS), parts);
        let [heads, value_first, parts] = [heads, value_first, parts].map(|side| side as u32);
        let kernel = self.kernel(module, "sparse_attend")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&raw_seen).arg(&raw_tokens).arg(&queries).arg(&heads).arg(&value_first).arg(&sinks).arg(&scratch).arg(&out);
        // SAFETY: as in `finish`, for `sparse_attend` in sparse_attention.cu. The kernel checks each chosen index.
        doing("sparse_attend", unsafe { launch.launch(grid) })?;
        if parts == 1 {
            return Ok(());
        }
        let kernel = self.kernel(module, "sparse_merge")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&scratch).arg(&parts).arg(&out);
        // SAFETY: the arguments are those of `sparse_merge`, and the lengths are checked.
        doing("sparse_merge", unsafe { launch.launch(config(rows, 1)) }).map(drop)
    }

    /// Lists the entries that each token sees, all of one cache, as pages of one token.
    ///
    /// # Errors
    /// As [`Self::finish`].
    pub fn pages(&self, tokens: StepTokens, seen: &SeenEntries, call: &EntryPages) -> Result<(), GpuError> {
        let pages = call.pages.at_least("numbers for pages", tokens.count * call.width)?;
        let counts = call.counts.at_least("numbers for counts of pages", tokens.count)?;
        let starts = call.starts.at_least("numbers for starts of rows", tokens.count + 1)?;
        let (raw_seen, raw_tokens) = (seen.raw(tokens)?, tokens.raw()?);
        let [unit_bytes, width] = [call.unit_bytes, call.width].map(|side| side as u32);
        let kernel = self.kernel(Module::Entries, "sparse_pages")?;
        let mut launch = self.stream.launch_builder(&kernel);
        launch.arg(&raw_seen).arg(&raw_tokens).arg(&unit_bytes).arg(&width).arg(&pages).arg(&counts).arg(&starts);
        // SAFETY: as in `attend`, for `sparse_pages` in entries.cu.
        doing("sparse_pages", unsafe { launch.launch(config(tokens.count, 1)) }).map(drop)
    }

    fn kernel(&self, module: Module, name: &str) -> Result<CudaFunction, GpuError> {
        let index = module.kernels().iter().position(|own| *own == name).expect("the module has the kernel");
        let mut loaded = self.loaded.lock();
        if let Some(kernels) = loaded.get(&module) {
            return Ok(kernels[index].clone());
        }
        let kernels = self.load(module)?;
        Ok(loaded.entry(module).or_insert(kernels)[index].clone())
    }

    fn load(&self, module: Module) -> Result<Vec<CudaFunction>, GpuError> {
        let loaded = load_module(&self.context, &module.text(self.element, self.is_fp8).ok_or(GpuError::Element)?)?;
        module.kernels().iter().map(|name| doing("finding a kernel", loaded.load_function(name))).collect()
    }
}

fn is_aligned(address: u64) -> bool {
    address.is_multiple_of(VECTOR_BYTES as u64)
}

fn config(x: usize, y: usize) -> LaunchConfig {
    LaunchConfig { grid_dim: (x as u32, y as u32, 1), block_dim: (THREADS as u32, 1, 1), shared_mem_bytes: 0 }
}
