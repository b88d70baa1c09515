//! From a model's spec to one rank's: a smaller model with the rank's layers, heads, channels and experts.
//!
//! Projections from the hidden state are cut by output and those back to it by input, so the outputs of a stage's ranks add up to the
//! layer's (Megatron-LM, arXiv 1909.08053, section 3).

use std::ops::Range;

use millrace_ggml::QUANT_BLOCK;

use super::build::recurrent::single_channels;
use super::build::{channels, gate_up_rows};
use super::{
    Attention, Axis, Cache, Cut, GatedMlp, Layer, Linear, Mixer, Mlp, ModelSpec, Moe, ParallelError, Part, Placement, Rank,
    Recurrence, Shard, Unit, Weight,
};

/// An MLP is cut between quantisation blocks if that leaves each rank so many. With fewer, the shares would be too unequal.
const RANK_BLOCKS_MIN: usize = 4;

impl ModelSpec {
    /// The part of this whole model that `rank` holds and computes.
    ///
    /// # Panics
    /// When this is a rank's spec already.
    pub fn for_rank(&self, rank: Rank) -> Result<Self, ParallelError> {
        assert_eq!(self.placement.rank.parallel.world(), 1, "a rank's spec is not divided again");
        self.check_parallel(rank.parallel)?;
        let layers = self.stage_layers(rank.stage, rank.parallel.pipeline);
        let mut own = Self {
            placement: Placement {
                rank,
                first_layer: layers.start,
                model_caches: Some(self.model_caches()),
                ..self.placement.clone()
            },
            layers: self.layers[layers].to_vec(),
            embedding: self.embedding.clone(),
            positions: self.positions.clone(),
            layer_embeddings: self.layer_embeddings.clone(),
            hyper_connections: self.hyper_connections.clone(),
            stream_gates: self.stream_gates.clone(),
            ropes: self.ropes.clone(),
            norm: self.norm.clone(),
            head: self.head.clone(),
            ..*self
        };
        if rank.parallel.expert {
            own.layers.iter_mut().for_each(|layer| rank.keep_experts(&mut layer.mlp));
        }
        if rank.parallel.tensor > 1 {
            own.attention.heads /= rank.parallel.tensor;
            own.layers.iter_mut().for_each(|layer| rank.split_layer(layer));
        }
        Ok(own)
    }
}

impl Rank {
    /// The first channel of its slice of an MLP.
    pub(crate) fn first_channel(self, width: usize) -> usize {
        self.units(&channels(width, 1)).start
    }

    fn split_layer(self, layer: &mut Layer) {
        layer.caches.iter_mut().for_each(|cache| self.split_cache(cache));
        self.split_mixer(&mut layer.mixer);
        if let Some(ngrams) = &mut layer.ngrams {
            ngrams.id_copies = self.units(&single_channels(ngrams.id_copies)).len();
            self.split_weight(&mut ngrams.conv);
        }
        layer.output.iter_mut().for_each(|output| self.split_linear(output));
        match &mut layer.mlp {
            Mlp::Gated(mlp) => self.split_gated(mlp),
            Mlp::Gelu(mlp) => [&mut mlp.up, &mut mlp.down].into_iter().for_each(|linear| self.split_linear(linear)),
            Mlp::Moe(moe) => self.split_moe(moe),
            Mlp::Absent => {}
        }
    }

    fn split_cache(self, cache: &mut Cache) {
        match cache {
            Cache::State(state) => state.parts.iter_mut().for_each(|part| part.count = self.units(part).len()),
            Cache::Entries(entries) => entries.heads = self.kv_heads(entries.heads).len(),
        }
    }

    fn split_mixer(self, mixer: &mut Mixer) {
        let size = self.parallel.tensor;
        match mixer {
            Mixer::Attention(attention) => self.split_attention(attention),
            Mixer::SparseHeads(sparse) => self.split_attention(&mut sparse.attention),
            Mixer::Mla(mla) => {
                mla.heads /= size;
                self.split_linear(&mut mla.down);
                mla.query_up.iter_mut().for_each(|(_, up)| self.split_linear(up));
                self.split_weight(&mut mla.kv_up);
            }
            Mixer::DeltaNet(net) => {
                self.split_linear(&mut net.input);
                net.low_rank.iter_mut().flatten().for_each(|up| self.split_linear(up));
                self.split_recurrence(&mut net.recurrence);
            }
            Mixer::Mamba2(mamba) => {
                self.split_linear(&mut mamba.input);
                self.split_weight(&mut mamba.skip);
                self.split_recurrence(&mut mamba.recurrence);
            }
            Mixer::ShortConv(conv) => {
                self.split_linear(&mut conv.input);
                [&mut conv.conv].into_iter().chain(&mut conv.conv_bias).for_each(|weight| self.split_weight(weight));
            }
            Mixer::Sparse(sparse) => {
                sparse.heads /= size;
                self.split_linear(&mut sparse.query_up);
                match &mut sparse.keys {
                    super::SparseKeys::Latent(up) => self.split_weight(up),
                    super::SparseKeys::Compressed(keys) => {
                        keys.groups /= size;
                        [&mut keys.sinks, &mut keys.group_output].into_iter().for_each(|weight| self.split_weight(weight));
                    }
                }
            }
            Mixer::Absent => {}
        }
    }

    fn split_recurrence(self, recurrence: &mut Recurrence) {
        let Recurrence { shape, conv, conv_bias, a_log, dt_bias, norm } = recurrence;
        shape.key_heads /= self.parallel.tensor;
        shape.value_heads /= self.parallel.tensor;
        for weight in [conv, a_log, dt_bias, &mut norm.weight].into_iter().chain(conv_bias) {
            self.split_weight(weight);
        }
    }

    fn split_attention(self, attention: &mut Attention) {
        attention.heads /= self.parallel.tensor;
        attention.kv_heads = self.kv_heads(attention.kv_heads).len().min(attention.kv_heads);
        self.split_linear(&mut attention.qkv);
        attention.wide_qk_norms.iter_mut().flatten().for_each(|norm| self.split_weight(&mut norm.weight));
        attention.sinks.iter_mut().for_each(|sinks| self.split_weight(sinks));
    }

    fn keep_experts(self, mlp: &mut Mlp) {
        if let Mlp::Moe(moe) = mlp {
            let own = self.experts(moe.experts.len() + moe.omitted_experts);
            moe.first_expert = own.start;
            if moe.omitted_experts > 0 {
                moe.omitted_experts = own.len() - 1;
            } else {
                moe.experts = moe.experts.drain(own).collect();
            }
        }
    }

    fn split_moe(self, moe: &mut Moe) {
        if !self.parallel.expert {
            moe.experts.iter_mut().for_each(|expert| self.split_gated(expert));
            moe.shape.width = moe.experts[0].down.columns();
        }
        moe.latent.iter_mut().for_each(|[_, back]| self.keep_bias_once(back));
        if let Some(shared) = &mut moe.shared {
            self.split_gated(shared);
            moe.shape.shared_width = shared.down.columns();
        }
    }

    /// Goes by the MLP's structure, because the weights of a routed expert name no axis.
    fn split_gated(self, mlp: &mut GatedMlp) {
        let width = mlp.down.columns();
        let rows = gate_up_rows(mlp.stored, width);
        mlp.gate_up.weights.iter_mut().chain(&mut mlp.gate_up.biases).for_each(|weight| self.cut(weight, Axis::Rows, &rows));
        self.cut(&mut mlp.down.weights[0], Axis::Columns, &[channels(width, 1)]);
        self.keep_bias_once(&mut mlp.down);
    }

    fn split_linear(self, linear: &mut Linear) {
        linear.weights.iter_mut().chain(&mut linear.biases).for_each(|weight| self.split_weight(weight));
        if matches!(linear.weights[0].shard, Shard::Columns(_)) {
            self.keep_bias_once(linear);
        }
    }

    /// For a projection whose outputs are summed over the ranks.
    fn keep_bias_once(self, linear: &mut Linear) {
        if self.tensor > 0 {
            linear.biases.clear();
        }
    }

    fn split_weight(self, weight: &mut Weight) {
        match weight.shard.clone() {
            Shard::Rows(parts) => self.cut(weight, Axis::Rows, &parts),
            Shard::Columns(parts) => self.cut(weight, Axis::Columns, &parts),
            Shard::Replicated | Shard::Expert(_) => {}
        }
    }

    fn cut(self, weight: &mut Weight, axis: Axis, parts: &[Part]) {
        let cut = Cut { axis, ranges: self.ranges(parts) };
        weight.shape[usize::from(axis == Axis::Columns)] = cut.count();
        weight.cut = Some(cut);
    }

    /// Its elements of an axis that is made of `parts`: one range for each.
    pub(super) fn ranges(self, parts: &[Part]) -> Vec<Range<usize>> {
        let of_part = |start: &mut usize, part: &Part| {
            let (units, first) = (self.units(part), *start);
            *start += part.count * part.len;
            Some(first + units.start * part.len..first + units.end * part.len)
        };
        parts.iter().scan(0, of_part).collect()
    }

    fn units(self, &Part { unit, count, .. }: &Part) -> Range<usize> {
        match unit {
            Unit::KvHead => self.kv_heads(count),
            Unit::Channel if count.is_multiple_of(QUANT_BLOCK) && count / QUANT_BLOCK >= RANK_BLOCKS_MIN * self.parallel.tensor => {
                let blocks = self.share(count / QUANT_BLOCK);
                blocks.start * QUANT_BLOCK..blocks.end * QUANT_BLOCK
            }
            Unit::Channel | Unit::QueryHead | Unit::DeltaHead => self.share(count),
        }
    }
}
