//! Names, shapes and shard axes of the weights of sparse attention, hyper-connections and routing by token id.

use super::{Module, linear};
use crate::spec::{
    Attention, CompressedKeys, Compressor, GatedPool, HyperConnections, IndexKeys, Indexer, Linear, MeanIndexer, Mixer, Mla, Moe,
    Norm, Part, SparseAttention, SparseHeads, SparseKeys, StreamMix, Unit, Values, Weight,
};
use crate::{AttentionKind, Compress, Compression, Experts, Indexing, LATENT_NORM_EPS, Latent, LayerConfig};

impl Module<'_> {
    /// The mixer and the output projection of a layer, if the model's attention is sparse.
    pub(super) fn sparse_attention(&self, layer: &LayerConfig) -> Option<(Mixer, Linear)> {
        let (AttentionKind::Latent(latent), Some(indexing)) = (&self.config.attention.kind, &self.config.attention.indexing) else {
            return None;
        };
        let (attention, output) = match &self.config.attention.compression {
            Some(compression) => self.compressed_attention(latent, (compression, layer.compress), indexing),
            None => (
                self.indexed_mla(self.mla(latent), indexing, layer),
                linear([self.output("o_proj.weight", &[self.query_heads(latent.value_dim)])], self.config.attention.output_bias),
            ),
        };
        Some((Mixer::Sparse(Box::new(attention)), output))
    }

    fn indexed_mla(&self, mla: Mla, indexing: &Indexing, layer: &LayerConfig) -> SparseAttention {
        let Mla { heads, shape, down, query_up, kv_norm, kv_up, .. } = mla;
        let (query_norm, query_up) = query_up.expect("an indexer reads the queries' latent");
        let (own, dim) = (self.child("indexer"), indexing.head_dim);
        let norm = Norm { bias: Some(own.replicated("k_norm.bias", &[dim])), ..own.rms_norm("k_norm", dim, LATENT_NORM_EPS) };
        let key = own.whole("wk", dim, self.config.hidden_size);
        let indexer = Indexer {
            shape: indexing.clone(),
            query: own.whole("wq_b", indexing.heads * dim, query_up.columns()),
            head_weights: own.whole("weights_proj", indexing.heads, self.config.hidden_size),
            keys: match indexing.pool {
                Some(group) => IndexKeys::Pooled(own.gated_pool(key, norm, group)),
                None => IndexKeys::PerToken(key, norm),
            },
        };
        SparseAttention {
            top_k: self.top_k(),
            group: indexing.pool.unwrap_or(1),
            indexer: (!layer.shares_indexer).then_some(indexer),
            keys: SparseKeys::Latent(kv_up),
            heads,
            shape,
            down,
            query_norm,
            query_up,
            kv_norm,
        }
    }

    /// Of an indexer whose tokens have this `key`.
    fn gated_pool(&self, mut key: Linear, norm: Norm, group: usize) -> GatedPool {
        let dim = key.rows();
        key.weights.push(self.replicated("index_kpool_compress_gate", &[dim, self.config.hidden_size]));
        GatedPool { input: key, norm, position_bias: self.replicated("index_kpool_compress_ape", &[group, dim]) }
    }

    pub(super) fn sparse_heads(&self, attention: Attention, indexing: &Indexing) -> SparseHeads {
        let (own, dim, eps) = (self.child("indexer"), indexing.head_dim, self.config.norm.eps);
        let indexer = MeanIndexer {
            shape: indexing.clone(),
            group: indexing.pool.unwrap_or(1),
            input: own.whole("index_qk_proj", (indexing.heads + 1) * dim, self.config.hidden_size),
            query_norm: own.rms_norm("q_layernorm", dim, eps),
            key_norm: own.rms_norm("k_layernorm", dim, eps),
        };
        SparseHeads { attention, top_k: indexing.top_k.min(self.config.max_positions), indexer }
    }

    fn compressed_attention(
        &self,
        latent: &Latent,
        (compression, compress): (&Compression, Option<Compress>),
        indexing: &Indexing,
    ) -> (SparseAttention, Linear) {
        let (hidden, eps, heads) = (self.config.hidden_size, self.config.norm.eps, self.config.attention.heads);
        let (dim, query_rank) = (latent.value_dim, latent.query_rank.expect("an indexer reads the queries' latent"));
        let groups = [Part { unit: Unit::QueryHead, count: compression.output_groups, len: compression.output_rank }];
        let indexer = compress.filter(|compress| compress.indexed).map(|compress| {
            let own = self.child("compressor.indexer");
            Indexer {
                shape: indexing.clone(),
                query: own.whole("q_b_proj", indexing.heads * indexing.head_dim, query_rank),
                head_weights: own.whole("scorer.weights_proj", indexing.heads, hidden),
                keys: IndexKeys::Compressed(own.compressor(compress, indexing.head_dim)),
            }
        });
        let keys = CompressedKeys {
            window: compression.window,
            compressor: compress.map(|compress| self.child("compressor").compressor(compress, dim)),
            sinks: self.rows("sinks", &[self.query_heads(1)], &[]),
            groups: compression.output_groups,
            group_output: self.rows("o_a_proj.weight", &groups, &[heads / compression.output_groups * dim]),
        };
        let down = [("q_a_proj.weight", query_rank), ("kv_proj.weight", dim)];
        let attention = SparseAttention {
            heads,
            shape: latent.clone(),
            down: linear(down.map(|(name, rows)| self.replicated(name, &[rows, hidden])), false),
            query_norm: self.rms_norm("q_a_norm", query_rank, eps),
            query_up: linear([self.rows("q_b_proj.weight", &[self.query_heads(dim)], &[query_rank])], false),
            kv_norm: self.rms_norm("kv_norm", dim, eps),
            top_k: self.top_k().filter(|_| indexer.is_some()),
            group: 1,
            indexer,
            keys: SparseKeys::Compressed(Box::new(keys)),
        };
        (attention, linear([self.output("o_b_proj.weight", &groups)], false))
    }

    fn compressor(&self, shape: Compress, dim: usize) -> Compressor {
        let (width, hidden) = (shape.runs() * dim, self.config.hidden_size);
        Compressor {
            shape,
            input: linear(["kv_proj.weight", "gate_proj.weight"].map(|name| self.replicated(name, &[width, hidden])), false),
            position_bias: self.replicated("position_bias", &[shape.ratio, width]),
            norm: self.rms_norm("kv_norm", dim, self.config.norm.eps),
        }
    }

    /// A mixture whose experts are chosen by token id.
    pub(super) fn hashed_moe(&self, experts: &Experts) -> Moe {
        let table = self.replicated("gate.tid2eid", &[self.config.vocab_size, experts.chosen]);
        Moe { score_bias: None, token_experts: Some(Weight { values: Values::Below(experts.count), ..table }), ..self.moe(experts) }
    }

    fn top_k(&self) -> Option<usize> {
        self.config.attention.indexing.as_ref().map(|indexing| indexing.top_k.min(self.config.max_positions))
    }

    /// [`ModelSpec::shared_top_k`](crate::ModelSpec::shared_top_k).
    pub(super) fn shared_top_k(&self) -> Option<usize> {
        self.top_k().filter(|_| self.config.layers.iter().any(|layer| layer.shares_indexer))
    }

    /// Of the module `model`.
    pub(super) fn hyper_connections(&self) -> Option<HyperConnections> {
        let (shape, norm_eps) = (self.config.streams?, self.config.norm.eps);
        let mut head = self.stream_mix("hc_head.hc_", shape.count, &[shape.count]);
        if self.config.mean_of_streams {
            for weight in [&mut head.projection, &mut head.scale, &mut head.bias] {
                weight.values = Values::Constant(0f32.to_bits());
            }
        }
        Some(HyperConnections { shape, norm_eps, head })
    }

    /// How many times too large the input of the final norm is. For the mean of the streams, a head of zeros weighs each with
    /// `sigmoid(0) + eps`, which the norm does not notice if its epsilon is multiplied by the square of this.
    pub(super) fn merged_scale(&self) -> f64 {
        let streams = self.config.streams.filter(|_| self.config.mean_of_streams);
        streams.map_or(1.0, |streams| (0.5 + streams.eps) * streams.count as f64)
    }

    /// Of a layer: around its mixer, and around its MLP.
    pub(super) fn stream_mixes(&self) -> Option<[StreamMix; 2]> {
        let count = self.config.streams?.count;
        Some(["attn_hc.", "ffn_hc."].map(|prefix| self.stream_mix(prefix, count, &[count, count, count * count])))
    }

    fn stream_mix(&self, prefix: &str, streams: usize, outputs: &[usize]) -> StreamMix {
        let rows = outputs.iter().sum();
        StreamMix {
            projection: self.replicated(&format!("{prefix}fn"), &[rows, streams * self.config.hidden_size]),
            scale: self.replicated(&format!("{prefix}scale"), &[outputs.len()]),
            bias: self.replicated(&format!("{prefix}base"), &[rows]),
        }
    }

    /// A matmul that every rank has whole.
    pub(super) fn whole(&self, name: &str, rows: usize, columns: usize) -> Linear {
        linear([self.replicated(&format!("{name}.weight"), &[rows, columns])], false)
    }
}
