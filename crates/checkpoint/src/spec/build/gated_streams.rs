//! The weights of gated residual streams and of the n-gram embeddings that are added to them, named as in Qwen4.

use super::recurrent::single_channels;
use super::{Module, linear};
use crate::spec::{NgramInput, Norm, StreamGate, StreamGates};
use crate::{GatedStreams, LayerConfig};

impl Module<'_> {
    /// Of the module `model`.
    pub(super) fn model_stream_gates(&self) -> Option<StreamGates> {
        let streams = self.config.gated_streams?;
        Some(StreamGates { count: streams.count, head: self.child("hyper_connection_mixer").input_gate(streams) })
    }

    /// Of a layer: around its mixer, and around its MLP.
    pub(super) fn layer_stream_gates(&self) -> Option<Box<[StreamGate; 2]>> {
        let streams = self.config.gated_streams?;
        Some(Box::new(["attn_hyper_connection", "mlp_hyper_connection"].map(|name| self.child(name).stream_gate(streams))))
    }

    /// `None` if the layer has no n-gram embeddings.
    pub(super) fn ngram_input(&self, layer: &LayerConfig) -> Option<Box<NgramInput>> {
        let (ngrams, streams) = self.config.ngram_embeddings.as_ref().zip(self.config.gated_streams)?;
        let index = layer.ngram_table?;
        let head_rows = &ngrams.head_rows[index];
        let rows = head_rows.iter().sum::<usize>().next_multiple_of(ngrams.rows_multiple);
        let table = self.replicated("ple_embedding.ngram_embedding.weight", &[rows, ngrams.head_dim]);
        let outputs = [("key_proj.weight", self.width(streams)), ("value_proj.weight", self.config.hidden_size)];
        let projections = outputs.map(|(name, rows)| self.replicated(name, &[rows, head_rows.len() * ngrams.head_dim]));
        Some(Box::new(NgramInput {
            hash: ngrams.hash(index, self.config.vocab_size),
            eos: ngrams.eos,
            table,
            id_copies: ngrams.head_dim,
            projection: linear(projections, false),
            key_norm: self.streams_norm("norm_key", streams),
            query_norm: self.streams_norm("norm_query", streams),
            conv_norm: self.streams_norm("norm_conv", streams),
            conv: self.rows("conv1d.weight", &[single_channels(self.width(streams))], &[1, ngrams.conv_taps]),
        }))
    }

    fn stream_gate(&self, streams: GatedStreams) -> StreamGate {
        let mut gate = self.input_gate(streams);
        gate.down.weights.push(self.replicated("block_inject_weight.weight", &[streams.count, self.width(streams)]));
        gate
    }

    /// Without the logits of an output.
    fn input_gate(&self, streams: GatedStreams) -> StreamGate {
        StreamGate {
            norm: self.streams_norm("hc_norm", streams),
            down: self.whole("input_mix_weight_down", streams.rank, self.width(streams)),
            up: self.whole("input_mix_weight_up", self.width(streams), streams.rank),
        }
    }

    fn streams_norm(&self, name: &str, streams: GatedStreams) -> Norm {
        self.rms_norm(name, self.width(streams), self.config.norm.eps)
    }

    /// Of all streams, side by side.
    fn width(&self, streams: GatedStreams) -> usize {
        streams.count * self.config.hidden_size
    }
}
