//! What a model, or one rank's part of it, needs of a GPU, and how many blocks of KV fit in the rest.
//!
//! `gpu` fills these in for a whole node.

use millrace_types::layout::{Dtype, KvDtype, KvLayout, KvParts};

use super::{Cache, Layer, ModelSpec};

const GIB: u64 = 1 << 30;
/// What NCCL's buffers and the hidden states between stages take of each GPU.
const COMMUNICATION_BYTES: u64 = GIB;
/// The scheduler gives a lone prompt up to so many tokens beyond `--step-tokens`.
const LONE_PROMPT_TOKENS: usize = 2048;

/// The largest step of a node.
#[derive(Clone, Copy, Debug)]
pub struct GpuStep {
    /// Its tokens.
    pub tokens: usize,
    /// Its rows.
    pub rows: usize,
}

impl GpuStep {
    /// From `--step-tokens` and `--rows`.
    pub fn new(step_tokens: u32, rows: u32) -> Self {
        Self { tokens: step_tokens.max(rows) as usize + LONE_PROMPT_TOKENS, rows: rows as usize }
    }

    /// The arguments of [`Self::new`] that give this step.
    pub fn flags(self) -> (u32, u32) {
        (self.tokens.saturating_sub(LONE_PROMPT_TOKENS) as u32, self.rows as u32)
    }
}

/// Device memory of a model besides its KV pool.
#[derive(Clone, Copy, Debug, Default)]
pub struct GpuNeeds {
    /// The weights.
    pub weight_bytes: u64,
    /// Activations and logits of the largest step, and the buffers of collectives.
    pub step_bytes: u64,
    /// What prefill attention takes for each token of context.
    pub context_token_bytes: u64,
    /// The model's longest context.
    pub positions: u64,
    /// At most how many times more blocks a long context has than the pool holds with their windows. 0 counts as 1.
    context_factor: u64,
}

impl GpuNeeds {
    /// What CUDA takes of the device and of the host: the context, loaded kernels and cuBLAS's workspaces.
    pub const CUDA_BYTES: u64 = GIB;
    /// The default of `--gpu-memory-utilization`.
    pub const UTILIZATION: f64 = 0.9;
    /// A pool with fewer blocks serves nothing.
    pub const BLOCKS_MIN: u64 = 2;

    /// Adds the buffers of collectives to a step, if `spec` is a rank's.
    pub fn new(spec: &ModelSpec, weight_bytes: u64, [step_bytes, context_token_bytes]: [u64; 2]) -> Self {
        let communication = if spec.placement.rank.parallel.world() > 1 { COMMUNICATION_BYTES } else { 0 };
        let (positions, context_factor) = (spec.max_positions as u64, context_factor(spec));
        Self { weight_bytes, step_bytes: step_bytes + communication, context_token_bytes, positions, context_factor }
    }

    /// The weights on a device that dequantises them as it loads. Otherwise see [`crate::Checkpoint::gpu_weight_bytes`].
    pub fn weight_bytes(spec: &ModelSpec, dtype: Dtype) -> u64 {
        (spec.parameters() * number_bytes(dtype)) as u64
    }

    /// Whether LibTorch's flash operator takes such a pool, on a GPU of this major compute capability. Values must be as wide as keys,
    /// which rules out a latent.
    pub fn flash_takes(layout: KvLayout, capability: i32) -> bool {
        layout.parts == KvParts::KeysValues
            && Self::flash_takes_heads(layout.head_dim.into(), gathered_as(layout.dtype), capability)
    }

    /// The same for keys and values of `head_dim` numbers in `dtype`. The limits are those of `mha_fwd` in `flash_api.cpp`.
    pub fn flash_takes_heads(head_dim: usize, dtype: KvDtype, capability: i32) -> bool {
        head_dim.is_multiple_of(8) && head_dim <= 256 && dtype == KvDtype::Bf16 && capability >= 8
    }

    /// With a draft model that takes so much.
    #[must_use]
    pub fn beside(self, draft_bytes: u64) -> Self {
        Self { weight_bytes: self.weight_bytes + draft_bytes, ..self }
    }

    /// With `--kv-offload`, where the GPU has so many layers.
    #[must_use]
    pub(crate) fn with_kv_offload(self, layers: usize) -> Self {
        Self { context_factor: layers.div_ceil(2) as u64, ..self }
    }

    /// The blocks of `layout` that fit with all this, and with CUDA itself, in `share_bytes` of a GPU.
    pub fn blocks(&self, layout: KvLayout, share_bytes: u64) -> u64 {
        let Self { weight_bytes, step_bytes, context_token_bytes, positions, context_factor } = *self;
        let (rest, block_bytes) =
            (share_bytes.saturating_sub(Self::CUDA_BYTES + weight_bytes + step_bytes), layout.block_bytes() as u64);
        // The longest context is the model's or the pool's, whichever is shorter.
        let beside_longest = rest.saturating_sub(positions.saturating_mul(context_token_bytes)) / block_bytes;
        beside_longest.max(rest / (block_bytes + u64::from(layout.block_tokens) * context_factor.max(1) * context_token_bytes))
    }
}

/// The type of the context that prefill attention gathers from a pool.
fn gathered_as(dtype: KvDtype) -> KvDtype {
    if dtype == KvDtype::Fp8 { KvDtype::Bf16 } else { dtype }
}

/// A layer with a window gathers only that, so a model that has no others needs no more for a longer context.
fn context_factor(spec: &ModelSpec) -> u64 {
    let bytes = |cache: &Cache| cache.block_bytes(spec.max_positions, KvDtype::Bf16) as u64;
    let caches = || spec.layers.iter().flat_map(|layer| &layer.caches);
    // A block has about as many bytes of each state as of each layer's entries, and a long context needs only the last states.
    if spec.layers.iter().any(Layer::is_recurrent) {
        return caches().count().div_ceil(caches().filter_map(Cache::entries).count().max(1)) as u64;
    }
    let full: u64 = caches().filter(|cache| cache.window().is_none_or(|window| window >= spec.max_positions)).map(bytes).sum();
    if full == 0 { 1 } else { caches().map(bytes).sum::<u64>().div_ceil(full) }
}

fn number_bytes(dtype: Dtype) -> usize {
    if dtype == Dtype::F32 { 4 } else { 2 }
}
