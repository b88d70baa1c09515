//! What a step takes of a GPU beside the weights and the KV pool.
//!
//! The factors are fitted to the peak that LibTorch's allocator reserves on the tests' null device, so they include its fragmentation.
//! A node logs both figures at startup, as `estimated_bytes` and `measured_bytes`.

use millrace_types::layout::{KvDtype, KvLayout, KvParts};

use crate::spec::{Cache, Entries, GpuNeeds, GpuStep, INDEX_SCORE_TOKENS, IndexKeys, Layer, Mixer, Mlp, SparseAttention};
use crate::{Checkpoint, ModelSpec};

const MIB: usize = 1 << 20;

// Bytes that a bf16 step has for each number of a token. A layer's mixer has freed its own before the MLP runs.
const HIDDEN_BYTES: usize = 16;
const QUERY_BYTES: usize = 7;
const INDEX_QUERY_BYTES: usize = 6;
const CHOSEN_ENTRY_BYTES: usize = 8;
/// The chunked scan keeps about ten copies of a convolution's channel, in f32.
const SCAN_CHANNEL_BYTES: usize = 40;
/// Kimi Delta Attention has no chunked scan.
const KIMI_CHANNEL_BYTES: usize = 14;
const MLP_BYTES: usize = 10;
const ROUTED_COPY_BYTES: usize = 6;
const LAYER_INPUT_BYTES: usize = 12;

/// Bytes of a logit in an eager step, and those that the CUDA graphs keep beside them.
const LOGIT_BYTES: usize = 4;
const GRAPH_LOGIT_BYTES: usize = 8;
const GRAPH_ROWS_MAX: usize = 512;
/// Prompt scoring and speculation have up to so many rows of logits, whatever `--max-num-seqs` says.
const LOGIT_ROWS_MIN: usize = 64;

/// cuBLAS's workspaces, and the allocator's smallest segments.
const BASE_BYTES: usize = 128 * MIB;
/// Quantised weights without a matmul of their own are dequantised in pieces of this size.
const DEQUANTIZED_BYTES: usize = 256 * MIB;
/// For each head of MLA: FlashAttention 3's partial results, or else a piece of the context as keys and values.
const PAGED_LATENT_HEAD_BYTES: usize = 2 * MIB;
const EXPANDED_LATENT_HEAD_BYTES: usize = 20 * MIB;
/// The indexer's scores of an entry, for an eager step and for the CUDA graphs.
const INDEX_SCORE_BYTES: usize = 2 * INDEX_SCORE_TOKENS * size_of::<f32>();

/// The kernels that a GPU computes with, as far as they change its memory.
#[derive(Clone, Copy, Debug)]
pub struct Kernels {
    /// The major compute capability.
    pub capability: i32,
    /// Whether vLLM's FlashAttention is installed and allowed.
    pub has_paged_flash: bool,
    /// Whether large steps dequantise their weights.
    pub dequantizes: bool,
}

impl Kernels {
    /// All fast paths that a GPU of this capability has.
    pub const fn all(capability: i32) -> Self {
        Self { capability, has_paged_flash: capability >= 8, dequantizes: false }
    }

    /// The same for a checkpoint. Marlin takes no GGUF.
    pub fn of(checkpoint: &Checkpoint, capability: i32) -> Self {
        let has_blocks = |name| checkpoint.tensor_type(name).is_some_and(|stored| stored.block().0 > 1);
        let is_gguf_block = |name| has_blocks(name) || checkpoint.quantized_bytes(name).is_some();
        Self { dequantizes: checkpoint.path().is_file() && checkpoint.tensor_names().any(is_gguf_block), ..Self::all(capability) }
    }

    /// Whether attention reads these entries in the pool's pages.
    fn reads_in_place(self, entries: &Entries, dtype: KvDtype) -> bool {
        let is_bf16 = dtype == KvDtype::Bf16;
        let is_hopper = self.capability == 9;
        let has_kernel = match entries.parts {
            KvParts::KeysValues => entries.dim <= 256 && (is_bf16 || is_hopper && dtype == KvDtype::Fp8),
            _ => is_bf16 && is_hopper,
        };
        self.has_paged_flash && has_kernel
    }
}

/// The memory of one rank's steps, as a function of their size.
#[derive(Clone, Copy, Debug, Default)]
pub(crate) struct StepCost {
    fixed_bytes: usize,
    token_bytes: usize,
    /// Logits of a row; 0 on a rank without the LM head.
    logits: usize,
    context_token_bytes: usize,
    /// Of the mask, for each pair of a step's token and a context's.
    mask_bytes: usize,
}

impl StepCost {
    /// The activations have the type of the KV in `layout`; with FP8 they are bf16.
    pub(crate) fn new(spec: &ModelSpec, layout: KvLayout, kernels: Kernels) -> Self {
        let computed = if layout.dtype == KvDtype::Fp8 { KvDtype::Bf16 } else { layout.dtype };
        let widening = if computed == KvDtype::F32 { 2 } else { 1 };
        let mut cost = Self::default();
        for layer in &spec.layers {
            cost.token_bytes = cost.token_bytes.max(mixer_bytes(spec, layer)).max(mlp_bytes(&layer.mlp, spec.hidden_size));
            let Some(entries) = layer.caches.first().and_then(Cache::entries) else { continue };
            let is_in_place = kernels.reads_in_place(entries, layout.dtype);
            match &layer.mixer {
                Mixer::Sparse(sparse) => cost.context_token_bytes = cost.context_token_bytes.max(index_score_bytes(sparse)),
                Mixer::SparseHeads(heads) => cost.context_token_bytes = INDEX_SCORE_BYTES / heads.indexer.group,
                Mixer::Mla(mla) if computed == KvDtype::Bf16 => {
                    cost.fixed_bytes = mla.heads * if is_in_place { PAGED_LATENT_HEAD_BYTES } else { EXPANDED_LATENT_HEAD_BYTES };
                }
                _ if is_in_place => {}
                // A layer's KV is gathered. A mask is there as booleans and as numbers.
                _ => {
                    cost.context_token_bytes = cost.context_token_bytes.max(2 * entries.bytes(computed));
                    if !GpuNeeds::flash_takes_heads(entries.dim, computed, kernels.capability) {
                        cost.mask_bytes = 1 + 2 * widening;
                    }
                }
            }
        }
        cost.token_bytes += HIDDEN_BYTES * spec.streams() * spec.hidden_size + LAYER_INPUT_BYTES * spec.layer_inputs_width();
        // LongRoPE computes each token twice.
        cost.token_bytes *= widening * if spec.long_rope().is_some() { 2 } else { 1 };
        cost.fixed_bytes += BASE_BYTES + if kernels.dequantizes { DEQUANTIZED_BYTES } else { 0 };
        cost.logits = if spec.placement.rank.is_leader() { spec.vocab_size } else { 0 };
        cost
    }

    /// The bytes of such a step with short contexts, and those that each token of the longest context adds.
    pub(crate) fn bytes(&self, step: GpuStep) -> [u64; 2] {
        let rows = step.rows.max(LOGIT_ROWS_MIN);
        let logit_bytes = self.logits * (LOGIT_BYTES * rows + GRAPH_LOGIT_BYTES * rows.min(GRAPH_ROWS_MAX));
        let step_bytes = self.fixed_bytes + step.tokens * self.token_bytes + logit_bytes;
        [step_bytes as u64, (self.context_token_bytes + step.tokens * self.mask_bytes) as u64]
    }
}

fn mixer_bytes(spec: &ModelSpec, layer: &Layer) -> usize {
    let entry_dim = layer.caches.first().and_then(Cache::entries).map_or(0, |entries| entries.dim);
    let query_bytes = QUERY_BYTES * spec.attention.heads * entry_dim.max(spec.attention.query_dim);
    match &layer.mixer {
        Mixer::Absent => 0,
        Mixer::DeltaNet(net) if net.is_kimi() => KIMI_CHANNEL_BYTES * net.recurrence.shape.channels(),
        Mixer::DeltaNet(net) => SCAN_CHANNEL_BYTES * net.recurrence.shape.channels(),
        Mixer::Mamba2(mamba) => SCAN_CHANNEL_BYTES * mamba.recurrence.shape.channels(),
        Mixer::ShortConv(conv) => SCAN_CHANNEL_BYTES * conv.channels(),
        Mixer::Sparse(sparse) => {
            let index_queries = sparse.indexer.as_ref().map_or(0, |indexer| indexer.query.rows());
            query_bytes + INDEX_QUERY_BYTES * index_queries + CHOSEN_ENTRY_BYTES * sparse.top_k.unwrap_or(0)
        }
        Mixer::SparseHeads(heads) => {
            query_bytes + INDEX_QUERY_BYTES * heads.indexer.input.rows() + CHOSEN_ENTRY_BYTES * heads.top_k
        }
        _ => query_bytes,
    }
}

/// Each routed expert also gets a copy of the token.
fn mlp_bytes(mlp: &Mlp, hidden_size: usize) -> usize {
    match mlp {
        Mlp::Absent => 0,
        Mlp::Gated(mlp) => MLP_BYTES * mlp.down.columns(),
        Mlp::Gelu(mlp) => MLP_BYTES * mlp.down.columns(),
        Mlp::Moe(moe) => {
            let routed_bytes = MLP_BYTES * moe.shape.width + ROUTED_COPY_BYTES * hidden_size;
            moe.shape.chosen * routed_bytes + MLP_BYTES * moe.shape.shared_width
        }
    }
}

/// For each token of the context.
fn index_score_bytes(sparse: &SparseAttention) -> usize {
    match sparse.indexer.as_ref().map(|indexer| &indexer.keys) {
        Some(IndexKeys::Compressed(compressor)) => INDEX_SCORE_BYTES / compressor.shape.ratio,
        Some(IndexKeys::Pooled(_)) => INDEX_SCORE_BYTES / sparse.group,
        Some(_) => INDEX_SCORE_BYTES,
        None => 0,
    }
}

#[cfg(test)]
mod tests {
    use std::path::Path;

    use super::*;

    /// Attention reads an FP8 pool as bf16, so only the pool itself is smaller.
    #[test]
    fn a_step_over_fp8_needs_what_one_over_bf16_needs() {
        let model = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/tiny-llama-heads-128");
        let spec = Checkpoint::open(&model).unwrap().spec();
        let kernels = Kernels { has_paged_flash: false, ..Kernels::all(8) };
        let [fp8, bf16] = [KvDtype::Fp8, KvDtype::Bf16].map(|dtype| {
            let layout = spec.kv_layout(dtype, 16);
            (GpuNeeds::flash_takes(layout, 9), StepCost::new(&spec, layout, kernels).bytes(GpuStep::new(256, 64)))
        });
        assert!(fp8 == bf16 && fp8.0, "{fp8:?} {bf16:?}");
    }
}
