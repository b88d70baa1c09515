//! What the shared decoder asks of a backend, and the types that both backends read.
//!
//! Operations are fused and layer-sized. With a general tensor type the CPU could not fuse norm, matmul, SwiGLU and residual.

mod collective;
pub(crate) mod exchange;
mod graph_mode;
mod images;
mod launcher;
pub(crate) mod recurrent;
pub(crate) mod rope;
mod row;
mod shape;
mod tail;
mod tensor_ops;
pub(crate) mod weights;

use millrace_checkpoint::spec;
use millrace_simd::team::Team;
use millrace_types::device::{DeviceReport, Prefetch};
use tch::{Device, Kind, Tensor};

pub(crate) use self::collective::Collective;
use self::exchange::{GraphOffer, GraphSize};
pub(crate) use self::graph_mode::GraphMode;
pub(crate) use self::launcher::{Launcher, Tokens};
pub(crate) use self::row::{Row, Sample, begins_with};
pub(crate) use self::shape::{CacheId, attention_shape, element, host_element};
pub(crate) use self::tail::Tail;
pub(crate) use self::tensor_ops::{History, TensorOps, stream_weights};
use self::weights::{Bytes, DeltaNet, Ends, GatedMlp, Heads, Latent, Layer, LayerInput, Mamba2, Mlp, Model, Moe, Norm, ShortConv};
use crate::ModelError;
use crate::fast_paths::Used;
use crate::ngrams::NgramTable;
use crate::sampler::Output;

/// What one forward pass computes.
#[derive(Clone, Copy)]
pub(crate) struct PassInput<'a> {
    pub(crate) rows: &'a [Row<'a>],
    /// `None` if the last layer needs every token.
    pub(crate) tail: Option<&'a Tail<'a>>,
    /// Blocks to upload to a device meanwhile.
    pub(crate) prefetches: &'a [Prefetch],
}

/// Computes the operations of a forward pass. It knows no weight names, and not which operation follows which.
///
/// A pass has two activations, which stay inside the backend: `hidden`, the residual stream in f32, and `mixed`, which goes from a
/// layer's mixer to its output projection.
///
/// A rank computes a smaller model, and counts layers from its own first. Whatever it adds to `hidden` is first summed over its
/// [`Collective`], so `hidden` is the same on all ranks of a stage.
pub(crate) trait Backend: Send + Sized + 'static {
    /// A matmul's weights and bias, in whatever format the backend multiplies.
    type Linear: Bytes + Send;
    /// A small tensor in f32.
    type Floats: Send;
    /// A matrix that is multiplied in f32 whatever the engine's dtype, because rounding would select other experts.
    type Router: Bytes + Send;
    /// The RMS norms of query heads and of key heads.
    type QkNorms: Send;
    /// MLA's up projection, split by head for weight absorption.
    type Absorbed: Bytes + Send;
    /// All routed experts of a layer.
    type Experts: Bytes + Send;
    /// What lives for one pass, such as its attention plan.
    type Pass<'a>;

    /// Whether a pass can touch the pages of a layer only after the layer before has been reported.
    fn reads_by_layer(&self) -> bool;

    /// The next pass must do that, if it can.
    fn read_next_by_layer(&mut self) {}

    /// The next pass goes through all layers in order, and calls [`Self::upload_next_layer`] in each.
    fn allow_uploads_by_layer(&mut self) {}

    /// Prepares what all layers share.
    fn begin<'a>(&mut self, input: PassInput<'a>) -> Result<Self::Pass<'a>, ModelError>;

    /// Comes before a pass's operations from [`Self::embed`] to [`Self::logits`]. Returns true if it has replayed them all from a
    /// recording, so that none is to be called.
    fn replay(&mut self, _pass: &mut Self::Pass<'_>) -> Result<bool, ModelError> {
        Ok(false)
    }

    /// Comes after them, with their result. Returns false if they were only recorded; then the pass goes back to [`Self::replay`].
    fn launched(&mut self, _pass: &mut Self::Pass<'_>, result: Result<(), ModelError>) -> Result<bool, ModelError> {
        result.map(|()| true)
    }

    /// `hidden` = the embeddings of the tokens, scaled and with learned positions. A rank without `ends` gets them from the leader.
    /// With per-layer embeddings it also makes the inputs of all layers.
    fn embed(&mut self, pass: &mut Self::Pass<'_>, ends: Option<&Ends<Self>>) -> Result<(), ModelError>;

    /// In place of [`Self::embed`]: `hidden` = what the stage before gave.
    /// With per-layer embeddings, each token's inputs of all layers follow its hidden state there.
    fn set_hidden(&mut self, pass: &mut Self::Pass<'_>, hidden: Tensor) -> Result<(), ModelError>;

    /// In place of [`Self::logits`]: `hidden` as `[tokens, hidden]` on the backend's device. Later passes do not change it.
    /// Before the last stage it is what [`Self::set_hidden`] takes.
    fn hidden(&mut self, pass: &mut Self::Pass<'_>) -> Result<Tensor, ModelError>;

    /// Input norm, QKV projection, QK norms and RoPE. Caches keys and values; `mixed` = the queries.
    fn qkv(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, heads: &Heads<Self>) -> Result<(), ModelError>;

    /// As [`Self::qkv`]. Caches the latent and the rotary key; `mixed` = the queries in the latent's space.
    fn mla_qkv(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, mla: &Latent<Self>) -> Result<(), ModelError>;

    /// Input norm, projection, convolution and the delta rule. Advances the cached states; `mixed` = the output.
    fn delta_net(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, net: &DeltaNet<Self>) -> Result<(), ModelError>;

    /// As [`Self::delta_net`], with Mamba-2's selective scan.
    fn mamba2(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, mamba: &Mamba2<Self>) -> Result<(), ModelError>;

    /// As [`Self::delta_net`], with only a gated convolution.
    fn short_conv(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, conv: &ShortConv<Self>) -> Result<(), ModelError>;

    /// Between passes: advances the recurrent states by `rows`, whose tokens were [drafts](Row::is_draft) of a recent pass. The states
    /// that are due are in host memory when it returns.
    fn confirm_drafts(&mut self, rows: &[Row], layers: &[Layer<Self>]) -> Result<(), ModelError>;

    /// The rows of a pass that has begun, with this backend's slots in their tables.
    fn placed<'a>(&self, rows: &[Row<'a>]) -> Vec<Row<'a>>;

    /// Whether a cache is in slots of its own, which have their own block tables.
    fn is_windowed(&self, _: CacheId) -> bool {
        false
    }

    /// Writes `entries`, `[n, dim]` in f32, to a cache of single vectors, in the KV dtype. See [`Self::gather_entries`] for `places`.
    /// [`Self::write_back`] takes the entries that the pass's tokens complete.
    fn write_entries(&mut self, cache: CacheId, places: &Tensor, entries: &Tensor) -> Result<(), ModelError>;

    /// Entries of a cache of single vectors, `[n, dim]` in f32 or bf16. `places`, `[n]` in i64 on the backend's device, has for each
    /// the [slot](Self::placed) times the entries of a block, plus its index in the block.
    fn gather_entries(&self, cache: CacheId, places: &Tensor, kind: Kind) -> Result<Tensor, ModelError>;

    /// Starts to bring what the layer has cached to host memory. Each layer goes to `report` once it is there, in order: in this call,
    /// in [`Self::poll`], or in [`Self::finish`].
    fn write_back(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, report: &mut dyn FnMut(u16))
    -> Result<(), ModelError>;

    /// Follows [`Self::write_back`] if the pass goes on. A backend that uploads caches by layer starts those of the next layer.
    fn upload_next_layer(&mut self) -> Result<(), ModelError> {
        Ok(())
    }

    /// Comes before the first operation that reads a layer's caches, unless that is [`Self::attend`].
    fn await_caches(&mut self, _layer: &Layer<Self>) -> Result<(), ModelError> {
        Ok(())
    }

    /// Drops all tokens but those of [`PassInput::tail`], which has some.
    fn keep_tail(&mut self, pass: &mut Self::Pass<'_>) -> Result<(), ModelError>;

    /// `mixed` = the attention of its queries over the cache, times the output gates if [`Self::qkv`] left any.
    fn attend(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, sinks: Option<&Self::Floats>) -> Result<(), ModelError>;

    /// Takes `mixed` from the latent's space to values.
    fn mla_values(&mut self, pass: &mut Self::Pass<'_>, mla: &Latent<Self>) -> Result<(), ModelError>;

    /// `hidden += norm(output(mixed))`.
    fn project_add(
        &mut self,
        pass: &mut Self::Pass<'_>,
        output: &Self::Linear,
        norm: Option<&Norm<Self>>,
    ) -> Result<(), ModelError>;

    /// `hidden += mlp_output_norm(mlp(mlp_norm(hidden)))`.
    fn mlp_add(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, mlp: &Mlp<Self>) -> Result<(), ModelError>;

    /// As [`Self::mlp_add`], with routing, the routed experts and the shared one.
    fn moe_add(&mut self, pass: &mut Self::Pass<'_>, layer: &Layer<Self>, moe: &Moe<Self>) -> Result<(), ModelError>;

    /// Outside a pass: the part of [`Self::moe_add`] that the tokens of other data-parallel ranks need.
    fn serve_experts(&mut self, moe: &Moe<Self>) -> Result<(), ModelError>;

    /// `hidden += output_norm(output(activation(gate(input_norm(hidden))) * input))`. Nothing is summed over ranks.
    fn layer_input_add(&mut self, pass: &mut Self::Pass<'_>, input: &LayerInput<Self>) -> Result<(), ModelError>;

    /// `hidden *= scale`, which is one number.
    fn scale_hidden(&mut self, pass: &mut Self::Pass<'_>, scale: &Self::Floats) -> Result<(), ModelError>;

    /// Reports the layers that have reached host memory by now, without waiting.
    fn poll(&mut self, _pass: &mut Self::Pass<'_>, _report: &mut dyn FnMut(u16)) {}

    /// Final norm, LM head and softcap. A device also samples the rows that need only a token.
    fn logits(&mut self, pass: &mut Self::Pass<'_>, ends: &Ends<Self>) -> Result<(), ModelError>;

    /// [`Self::logits`] and its output outside a pass, from the last hidden states of those of `rows` that sample.
    fn head(&mut self, rows: &[Row], hidden: &Tensor, ends: &Ends<Self>) -> Result<Output, ModelError>;

    /// Waits for all that the pass has started, also if it ended early. The output is empty without [`Self::logits`].
    fn finish(&mut self, pass: Self::Pass<'_>, report: &mut dyn FnMut(u16)) -> Result<Output, ModelError>;

    /// Its loaded LoRA adapters. A pass adds those of its rows to the matmuls that they change.
    fn adapters(&self) -> std::sync::Arc<dyn crate::lora::AnyStore>;

    /// The thread pool, which also samples.
    fn team(&self) -> &Team;

    /// The rows that a pass with drafts may have in any case; 0 without drafts. A node with larger steps allows more.
    fn draft_rows_max(&self) -> usize;

    /// The state of the device's KV pool, with those of `prefetches` that have ended. `None` if it computes in host memory.
    fn device_report(&mut self, _prefetches: &[Prefetch]) -> Option<DeviceReport> {
        None
    }

    /// Whether rank 0 of several ends this pass with [`Self::logits`], in place of a later [`Self::head`].
    fn takes_head(&self, _pass: &Self::Pass<'_>) -> bool {
        false
    }

    /// Between passes: copies the recurrent states of these blocks that a device has kept to the host. The caller holds their locks.
    fn write_back_states(&mut self, _blocks: &[millrace_types::ids::Slot]) -> Result<(), ModelError> {
        Ok(())
    }

    /// Between passes: a cancelled pass has run on with these blocks, so a device's copies of them may hold anything.
    fn discard_blocks(&mut self, _blocks: &[millrace_types::ids::Slot]) -> Result<(), ModelError> {
        Ok(())
    }

    /// On rank 0 of several: how all ranks are to run the next pass, which has these rows.
    fn decide_graph(&mut self, _rows: &[Row]) -> GraphMode {
        GraphMode::Eager
    }

    /// On a data-parallel rank: how a graph could compute these rows, of which there may be none.
    fn offer_graph(&self, _rows: &[Row], _model: &Model<Self>) -> Option<GraphOffer> {
        None
    }

    /// On a data-parallel rank: the size that passes are padded to from now on, if any.
    fn set_graph_size(&mut self, _size: Option<GraphSize>) {}

    /// Applies to the next pass, which would otherwise decide for itself.
    fn set_graph_mode(&mut self, _mode: GraphMode) {}

    /// The fast paths that it takes with these weights.
    fn used(&self, _model: &Model<Self>) -> Used {
        Used::default()
    }

    /// Why it captures no more CUDA graphs.
    fn graph_fault(&self) -> Option<&str> {
        None
    }

    /// Whether its [`Launcher`] takes a pass over these rows.
    fn can_launch(&self, _rows: &[Row]) -> bool {
        false
    }

    /// `None` if it waits for every pass.
    fn launcher(&mut self) -> Option<&mut dyn Launcher> {
        None
    }

    /// See [`millrace_types::engine::Engine::is_lost`].
    fn is_lost(&self) -> bool {
        false
    }
}

/// What [`Backend::set_hidden`] takes, as the hidden states and the inputs of all layers, which are `width` wide. Both are contiguous.
pub(crate) fn split_layer_inputs(both: &Tensor, width: usize) -> Result<[Tensor; 2], ModelError> {
    let first = both.size2()?.1 - width as i64;
    Ok([both.f_narrow(1, 0, first)?.f_contiguous()?, both.f_narrow(1, first, width as i64)?.f_contiguous()?])
}

/// Converts single weights of the spec to a backend's types.
pub(crate) trait Loader<B: Backend>: Sync {
    fn linear(&self, linear: &spec::Linear) -> Result<B::Linear, ModelError>;

    fn floats(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// A weight that LibTorch's operators read, on the backend's device.
    fn f32_tensor(&self, weight: &spec::Weight) -> Result<Tensor, ModelError>;

    /// The type in which those operators multiply fastest, within the engine's dtype, and that device.
    fn tensor_options(&self) -> (Kind, Device);

    /// The scale of a norm, which a loader of random weights sets to one.
    fn norm_scale(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError> {
        self.floats(weight)
    }

    fn norm(&self, norm: &spec::Norm) -> Result<Norm<B>, ModelError> {
        let bias = norm.bias.as_ref().map(|bias| self.floats(bias)).transpose()?;
        Ok(Norm { weight: self.norm_scale(&norm.weight)?, bias, eps: norm.eps })
    }

    fn router(&self, weight: &spec::Weight) -> Result<B::Router, ModelError>;

    fn qk_norms(&self, norms: [Norm<B>; 2]) -> Result<B::QkNorms, ModelError>;

    /// Reads [`spec::Mla::kv_up`].
    fn absorbed(&self, mla: &spec::Mla) -> Result<B::Absorbed, ModelError>;

    /// The taps of a depthwise convolution, `[channels, 1, taps]`, in the layout that the backend reads.
    fn conv(&self, weight: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// The decay rates of a recurrent layer, from their logarithms.
    fn decay_rates(&self, a_log: &spec::Weight) -> Result<B::Floats, ModelError>;

    /// See [`NgramTable::load`].
    fn ngram_table(&self, input: &spec::NgramInput) -> Result<NgramTable, ModelError>;

    /// Calls `expert` once for each index below `count`, in any order and on any thread.
    fn experts(
        &self,
        count: usize,
        expert: impl Fn(usize) -> Result<GatedMlp<B>, ModelError> + Sync,
    ) -> Result<B::Experts, ModelError>;

    /// How many layers may be loaded at once.
    fn layers_at_once(&self) -> usize {
        1
    }

    /// Called once all weights are loaded.
    fn finish(&self, _backend: &mut B, _model: &mut Model<B>) -> Result<(), ModelError> {
        Ok(())
    }
}
