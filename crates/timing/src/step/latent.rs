//! The time of attention over cached latents: MLA, and sparse attention with its indexer.
//!
//! MLA expands a prompt's whole context to keys and values, and decodes on the latents themselves. Sparse attention always works on the
//! latents, and takes the time of its `top_k` entries even in a shorter context.

use millrace_checkpoint::spec::{Layer, Linear, Mixer, Mla, SparseAttention, SparseHeads, SparseKeys};
use millrace_types::layout::KvDtype;

use super::{Shape, Work, compute_us, memory_us, roofline_us};
use crate::Device;

/// The sparse kernel pads a rank's query heads to so many.
const SPARSE_HEADS_MIN: f64 = 64.0;

/// What one rank does in such layers, summed over them. A pair is a query token with one token of its context.
#[derive(Clone, Copy, Debug, Default, PartialEq)]
pub(super) struct Latents {
    pub layers: f64,
    sparse_layers: f64,
    /// Parameters of the projections that the ranks divide, and of those that every rank has whole.
    divided_parameters: f64,
    pub copied_parameters: f64,
    /// Numbers of one token's queries.
    query_numbers: f64,
    /// MLA's FLOPs for a pair of a prompt, for expanding a token of its context, and for a pair of a decode.
    expanded_flops: f64,
    expansion_flops: f64,
    absorbed_flops: f64,
    /// MLA's KV of one token.
    kv_bytes: f64,
    /// Sparse attention's FLOPs for a query's chosen entries, and for a pair where it reads all compressed entries.
    chosen_flops: f64,
    compressed_flops: f64,
    /// The indexer's FLOPs for a pair, and its 8-bit keys of one token.
    index_flops: f64,
    index_bytes: f64,
}

fn parameters(linear: &Linear) -> f64 {
    (linear.rows() * linear.columns()) as f64
}

impl Latents {
    /// Adds a layer on one of `ranks`. False if the layer has another kind of attention.
    pub(crate) fn add_layer(&mut self, layer: &Layer, ranks: f64, dtype: KvDtype) -> bool {
        match &layer.mixer {
            Mixer::Mla(mla) if layer.window.is_none() => {
                self.add_mla(mla, ranks);
                self.kv_bytes += layer.caches.iter().map(|cache| cache.block_bytes(1, dtype) as f64).sum::<f64>();
            }
            Mixer::Sparse(sparse) => self.add_sparse(sparse, ranks),
            Mixer::SparseHeads(sparse) => self.add_sparse_heads(sparse, ranks),
            _ => return false,
        }
        self.layers += 1.0;
        self.divided_parameters += layer.output.as_ref().map_or(0.0, parameters) / ranks;
        true
    }

    fn add_mla(&mut self, mla: &Mla, ranks: f64) {
        let shape = &mla.shape;
        let heads = mla.heads as f64 / ranks;
        let kv_up = mla.kv_up.elements() as f64 / ranks;
        match &mla.query_up {
            Some((_, query_up)) => {
                self.copied_parameters += parameters(&mla.down);
                self.divided_parameters += kv_up + parameters(query_up) / ranks;
            }
            None => self.divided_parameters += kv_up + parameters(&mla.down) / ranks,
        }
        self.query_numbers += heads * (shape.plain_dim + shape.turned_dim) as f64;
        self.expanded_flops += 2.0 * heads * (shape.plain_dim + shape.turned_dim + shape.value_dim) as f64;
        self.expansion_flops += 2.0 * kv_up;
        self.absorbed_flops += 2.0 * heads * (2 * shape.rank + shape.turned_dim) as f64;
    }

    fn add_sparse(&mut self, sparse: &SparseAttention, ranks: f64) {
        let shape = &sparse.shape;
        let heads = sparse.heads as f64 / ranks;
        let entry_flops = 2.0 * heads.max(SPARSE_HEADS_MIN) * (2 * shape.rank + shape.turned_dim) as f64;
        let window = sparse.compressed().map_or(0, |keys| keys.window);
        let compressor = sparse.compressed().and_then(|keys| keys.compressor.as_ref());
        let entry_tokens = compressor.map_or(sparse.group, |compressor| compressor.shape.ratio) as f64;
        self.sparse_layers += 1.0;
        self.copied_parameters += parameters(&sparse.down);
        self.divided_parameters += parameters(&sparse.query_up) / ranks;
        if let SparseKeys::Latent(kv_up) = &sparse.keys {
            self.divided_parameters += kv_up.elements() as f64 / ranks;
        }
        self.query_numbers += heads * (shape.plain_dim + shape.turned_dim) as f64;
        self.chosen_flops += entry_flops * (window + sparse.top_k.unwrap_or(0) * sparse.group) as f64;
        if compressor.is_some() && sparse.top_k.is_none() {
            self.compressed_flops += entry_flops / entry_tokens;
        }
        if let Some(indexer) = &sparse.indexer {
            self.copied_parameters += parameters(&indexer.query);
            self.index_flops += 2.0 * (indexer.shape.heads * indexer.shape.head_dim) as f64 / entry_tokens;
            self.index_bytes += indexer.shape.head_dim as f64 / entry_tokens;
        }
    }

    fn add_sparse_heads(&mut self, sparse: &SparseHeads, ranks: f64) {
        let (attention, indexer) = (&sparse.attention, &sparse.indexer);
        let heads = attention.heads as f64 / ranks;
        let group = indexer.group as f64;
        self.sparse_layers += 1.0;
        self.copied_parameters += parameters(&indexer.input);
        self.divided_parameters += parameters(&attention.qkv) / ranks;
        self.query_numbers += heads * attention.head_dim as f64;
        self.chosen_flops += 4.0 * heads.max(SPARSE_HEADS_MIN) * (attention.head_dim * sparse.top_k) as f64 * group;
        self.index_flops += 2.0 * (indexer.shape.heads * indexer.shape.head_dim) as f64 / group;
        self.index_bytes += indexer.shape.head_dim as f64 / group;
    }

    fn mla_us(&self, device: &Device, work: &Work) -> f64 {
        let c = &device.coefficients;
        let expansion = compute_us(device, work.prompt_cached * self.expansion_flops / c.matmul_flops);
        let prefill = compute_us(device, work.prompt_pairs * self.expanded_flops / c.latent_prefill_flops);
        let reads = memory_us(device, work.decode_pairs * self.kv_bytes / c.latent_bandwidth);
        let scores = compute_us(device, (work.decode_pairs + work.draft_pairs) * self.absorbed_flops / c.latent_decode_flops);
        expansion + prefill + roofline_us(device, reads, scores)
    }

    fn sparse_us(&self, device: &Device, work: &Work) -> f64 {
        let c = &device.coefficients;
        let flops = |tokens: f64, pairs: f64| tokens * self.chosen_flops + pairs * self.compressed_flops;
        let prefill = flops(work.prompt_tokens, work.prompt_pairs) / c.sparse_prefill_flops;
        let decode = flops(work.decodes + work.draft_tokens, work.decode_pairs + work.draft_pairs) / c.sparse_decode_flops;
        let index = (work.prompt_pairs + work.draft_pairs) * self.index_flops / c.index_flops;
        let index_bytes = (work.decode_pairs + work.prompt_cached) * self.index_bytes;
        compute_us(device, prefill + decode + index) + memory_us(device, index_bytes / c.index_bandwidth)
    }
}

impl Shape {
    /// What such layers take beyond their projections.
    pub(super) fn latent_us(&self, device: &Device, work: &Work) -> f64 {
        let latents = &self.latents;
        if latents.layers == 0.0 {
            return 0.0;
        }
        let c = &device.coefficients;
        let launches = latents.layers * c.latent_layer_us + latents.sparse_layers * c.sparse_layer_us;
        let copies = memory_us(device, work.tokens() * latents.query_numbers * c.latent_activation_bytes);
        self.latent_share * (launches + copies + latents.mla_us(device, work) + latents.sparse_us(device, work))
    }

    /// One such layer's attention with its projections, and with half of the layer's other costs.
    pub(super) fn latent_layer_us(&self, device: &Device, work: &Work) -> f64 {
        let parameters = self.latents.divided_parameters + self.latents.copied_parameters;
        let projections = self.matmuls_us(device, parameters, 2.0 * work.tokens() * parameters);
        (projections + self.attention_us(device, work)) / self.latents.layers + self.layer_overhead_us(device, work) / 2.0
    }
}
