//! The operations of sparse layers on kernels that read the pool's pages: the fast paths `sparse-attention`, `sparse-top-k` and
//! `sparse-flash`. Each takes all tokens of a pass, so its launches do not depend on the sequences or on their lengths.

mod flash;
#[cfg(test)]
mod tests;

use millrace_checkpoint::spec::INDEX_SCORE_TOKENS;
use millrace_kernels::cuda::OnDevice;
use millrace_kernels::cuda::sparse::{
    FinishHeads, FinishTarget, HeadsNorm, HeadsRope, IndexScores, PagedEntries, PooledRuns, SeenEntries, SparseAttend, SparseOps,
    StepTokens, StridedHeads,
};
use tch::{Device, Kind, Tensor};

use crate::backend::rope::{Rope, Rotation};
use crate::backend::{Backend, element};
use crate::cuda::CudaSetup;
use crate::cuda::pool::{DeviceCache, Pool};
use crate::cuda::vllm::{Kernels, PagedFlash, TopK};
use crate::fast_paths::FastPath;
use crate::sparse::{Cache, Pooling, Recent, Seen, Sequences};
use crate::tensors::on_device;
use crate::{ModelError, tensors};

/// The kernels, and the caches that they read.
pub(crate) struct SparseKernels {
    ops: SparseOps,
    /// Of each layer.
    caches: Vec<Vec<DeviceCache>>,
    top_k: Option<&'static TopK>,
    flash: Option<&'static PagedFlash>,
    /// Of activations.
    kind: Kind,
    device: Device,
}

/// The kernels for one layer of one pass.
pub(crate) struct LayerKernels<'a> {
    kernels: &'a SparseKernels,
    caches: &'a [DeviceCache],
    sequences: &'a Sequences,
}

/// What [`LayerKernels::finish`] does to each head, in this order.
pub(crate) struct FinishSteps<'a> {
    pub(crate) norm: Option<NormTensors<'a>>,
    pub(crate) rope: Option<(&'a Rope, Rotation)>,
    /// Is added to each token's position.
    pub(crate) shift: i64,
    /// Whether RoPE rotates back.
    pub(crate) is_reversed: bool,
    pub(crate) scale: f64,
}

/// A norm of the first `dim` elements.
pub(crate) struct NormTensors<'a> {
    pub(crate) weight: Option<&'a Tensor>,
    pub(crate) bias: Option<&'a Tensor>,
    pub(crate) eps: f64,
    pub(crate) dim: i64,
}

/// Where finished heads go.
#[derive(Clone, Copy)]
pub(crate) enum Target<'a> {
    /// Of their shape.
    Tensor(&'a Tensor),
    /// It takes the one head of each token that completes an entry.
    Cache(Cache),
}

impl SparseKernels {
    /// `None` where LibTorch's operators stand in.
    pub(super) fn open(pool: &Pool, CudaSetup { settings, paths, .. }: CudaSetup<'_>) -> Result<Option<Self>, ModelError> {
        let (device, kind) = (settings.device, tensors::kind(settings.dtype));
        let Some(ordinal) = paths.driver_of(device).filter(|_| paths.has(FastPath::SparseAttention)) else { return Ok(None) };
        let flash = PagedFlash::on(device, kind, paths).filter(|_| paths.has(FastPath::SparseFlash));
        Ok(Some(Self {
            ops: SparseOps::open(ordinal, element(settings.dtype.into()), pool.is_fp8())?,
            caches: pool.caches(),
            top_k: TopK::on(device, kind, paths),
            flash: flash.filter(|flash| matches!(flash, PagedFlash::Three(_))),
            kind,
            device,
        }))
    }

    pub(crate) fn of_layer<'a>(&'a self, layer: usize, sequences: &'a Sequences) -> LayerKernels<'a> {
        LayerKernels { kernels: self, caches: &self.caches[layer], sequences }
    }

    /// Whether the time of a step follows its tokens' own contexts, however long the one is that it is padded to.
    pub(super) fn reads_lengths(&self) -> bool {
        self.top_k.is_some()
    }

    /// vLLM's operator, if it chooses so many entries.
    pub(super) fn top_k(&self, count: i64) -> Option<&'static TopK> {
        self.top_k.filter(|_| count <= TopK::MAX)
    }
}

impl LayerKernels<'_> {
    /// Applies `steps` to `heads`, `[tokens, heads, dim]` in f32 or the engine's dtype.
    pub(crate) fn finish(&self, heads: &Tensor, steps: &FinishSteps<'_>, target: Target<'_>) -> Result<(), ModelError> {
        let (_, count, dim) = heads.size3()?;
        let norm = steps.norm.as_ref().map(|norm| HeadsNorm {
            dim: norm.dim as usize,
            weight: norm.weight.map(on_device),
            bias: norm.bias.map(on_device),
            eps: norm.eps as f32,
        });
        let rope = steps.rope.map(|(rope, Rotation { leading, pairs })| HeadsRope {
            frequencies: on_device(&rope.inverse_frequencies),
            half: rope.inverse_frequencies.numel(),
            leading,
            pairs,
            shift: steps.shift as i32,
            scales: [rope.scale as f32, if steps.is_reversed { -rope.scale } else { rope.scale } as f32],
        });
        let to = match target {
            Target::Tensor(out) => FinishTarget::Heads(self.strided(out)),
            Target::Cache(cache) => FinishTarget::Cache(self.entries(cache, 0)?),
        };
        let from = self.strided(heads);
        let call = FinishHeads { from, heads: count as usize, dim: dim as usize, norm, rope, scale: steps.scale, to };
        Ok(self.kernels.ops.finish(self.tokens(0)?, &call)?)
    }

    /// In the engine's dtype.
    pub(crate) fn empty_activations(&self, sides: &[i64]) -> Result<Tensor, ModelError> {
        self.empty(sides, self.kernels.kind)
    }

    /// `[tokens, dim]` in f32: the pooled inputs of each token that ends a run, and zeros for the others.
    pub(crate) fn pool<B: Backend>(&self, pooling: &Pooling<'_, B>) -> Result<Tensor, ModelError> {
        let tokens = self.tokens(0)?;
        let out = self.empty(&[tokens.count as i64, pooling.dim], Kind::Float)?;
        let bias = pooling.position_bias.map(Tensor::f_contiguous).transpose()?;
        let call = PooledRuns {
            inputs: self.entries(pooling.inputs, 0)?,
            bias: bias.as_ref().map(on_device),
            runs: pooling.runs as usize,
            ratio: pooling.entries.ratio as usize,
            dim: pooling.dim as usize,
            out: on_device(&out),
        };
        self.kernels.ops.pool(tokens, &call)?;
        Ok(out)
    }

    /// `[tokens, top_k]` in i32. A fixed number of tokens is scored at a time, so a longer context takes more memory, and no more launches.
    pub(crate) fn best_entries(&self, keys: Cache, [queries, weights]: [&Tensor; 2], top_k: i64) -> Result<Tensor, ModelError> {
        let (queries, weights) = (queries.f_contiguous()?, weights.f_contiguous()?);
        let (tokens, heads) = weights.size2()?;
        let (width, step) = (self.sequences.longest() / keys.ratio, tokens.min(INDEX_SCORE_TOKENS as i64));
        let scratch = self.empty(&[step, width], Kind::Float)?;
        let best = self.empty(&[tokens, top_k], Kind::Int)?;
        let operator = self.kernels.top_k(top_k);
        for first in (0..tokens).step_by(step as usize) {
            let count = step.min(tokens - first);
            let mut scores = scratch.f_narrow(0, 0, count)?;
            let ranges = self.empty(&[2, count], Kind::Int)?;
            if operator.is_none() {
                let _ = scores.f_fill_(f64::NEG_INFINITY)?;
            }
            let call = IndexScores {
                keys: self.entries(keys, first)?,
                queries: on_device(&queries.f_narrow(0, first, count)?),
                weights: on_device(&weights.f_narrow(0, first, count)?),
                heads: heads as usize,
                has_prompts: self.sequences.has_chunks(),
                width: width as usize,
                scores: on_device(&scores),
                ranges: on_device(&ranges),
            };
            self.kernels.ops.index_scores(StepTokens { count: count as usize, ..self.tokens(first)? }, &call)?;
            let mut own = best.f_narrow(0, first, count)?;
            match operator {
                Some(operator) => operator.choose(&scores, &ranges, &own)?,
                None => own.f_copy_(&scores.f_topk(top_k, 1, true, false)?.1)?,
            }
        }
        Ok(best)
    }

    /// `[tokens, heads, value_dim]`, in the type of `queries`.
    pub(crate) fn attend(&self, queries: &Tensor, seen: &Seen<'_>, chosen: Option<&Tensor>) -> Result<Tensor, ModelError> {
        let (tokens, heads, key_dim) = queries.size3()?;
        let queries = queries.f_contiguous()?;
        let chosen = chosen.map(|chosen| chosen.f_to_kind(Kind::Int)?.f_contiguous()).transpose()?;
        let entries = self.seen(seen, chosen.as_ref())?;
        let entries_max = seen.entries_max(self.sequences.longest()) as usize;
        if let Some(pages) = self.kernels.one_token_pages(self.caches, seen, key_dim) {
            return pages.attend(self, &queries, (&entries, entries_max));
        }
        let value_dim = seen.values.end - seen.values.start;
        let parts = SparseOps::parts(tokens as usize, heads as usize, entries_max);
        let numbers = SparseAttend::scratch_numbers((tokens * heads) as usize, parts, value_dim as usize);
        let scratch = self.empty(&[numbers as i64], Kind::Float)?;
        let out = self.empty(&[tokens, heads, value_dim], queries.kind())?;
        let call = SparseAttend {
            queries: on_device(&queries),
            heads: heads as usize,
            key_dim: key_dim as usize,
            value_first: seen.values.start as usize,
            value_dim: value_dim as usize,
            sinks: seen.sinks.map(on_device),
            parts,
            scratch: on_device(&scratch),
            out: on_device(&out),
        };
        self.kernels.ops.attend(self.tokens(0)?, &entries, &call)?;
        Ok(out)
    }

    fn seen(&self, seen: &Seen<'_>, chosen: Option<&Tensor>) -> Result<SeenEntries, ModelError> {
        let (window, is_tail) = match seen.recent {
            Some((_, Recent::Window(window))) => (window, false),
            Some((_, Recent::Tail(run))) => (run, true),
            None => (0, false),
        };
        Ok(SeenEntries {
            recent: seen.recent.map(|(cache, _)| self.entries(cache, 0)).transpose()?,
            window: window as usize,
            is_tail,
            far: seen.far.map(|cache| self.entries(cache, 0)).transpose()?,
            group: seen.group as usize,
            chosen: chosen.map(on_device),
            top_k: chosen.map_or(0, |chosen| chosen.size()[1] as usize),
        })
    }

    /// The pass's tokens from the `first` on.
    fn tokens(&self, first: i64) -> Result<StepTokens, ModelError> {
        let positions = self.sequences.positions().f_slice(0, first, None, 1)?;
        Ok(StepTokens {
            count: positions.numel(),
            positions: on_device(&positions),
            first_position: self.sequences.first_position(),
        })
    }

    /// A cache, for the pass's tokens from the `first` on.
    fn entries(&self, cache: Cache, first: i64) -> Result<PagedEntries, ModelError> {
        let DeviceCache { view, is_windowed, .. } = &self.caches[cache.index];
        let [starts, slots] = self.sequences.kernel_tables(*is_windowed);
        let (sides, bytes) = (view.size(), view.kind().elt_size_in_bytes());
        Ok(PagedEntries {
            cells: OnDevice::new(view.data_ptr() as u64, extent(view) * bytes),
            slot_bytes: view.stride()[0] as usize * bytes,
            starts: on_device(&starts.f_slice(0, first, None, 1)?),
            slots: on_device(slots),
            dim: sides[4] as usize,
            ratio: cache.ratio as usize,
            block_entries: sides[3] as usize,
        })
    }

    /// Of `[tokens, heads, dim]`.
    fn strided(&self, heads: &Tensor) -> StridedHeads {
        let (strides, kind) = (heads.stride(), heads.kind());
        assert!([Kind::Float, self.kernels.kind].contains(&kind) && strides[2] == 1, "no kernel reads {heads:?}");
        StridedHeads {
            bytes: OnDevice::new(heads.data_ptr() as u64, extent(heads) * kind.elt_size_in_bytes()),
            is_float: kind == Kind::Float,
            token_stride: strides[0] as usize,
            head_stride: strides[1] as usize,
        }
    }

    fn empty(&self, sides: &[i64], kind: Kind) -> Result<Tensor, ModelError> {
        Ok(Tensor::f_empty(sides, (kind, self.kernels.device))?)
    }
}

/// The numbers from a tensor's first to its last, with the gaps between them.
fn extent(tensor: &Tensor) -> usize {
    let last: i64 = tensor.size().iter().zip(tensor.stride()).map(|(side, stride)| (side - 1) * stride).sum();
    last as usize + 1
}
