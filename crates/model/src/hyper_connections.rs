//! Hyper-connections (mHC, arXiv 2512.24880). Between sublayers the backend's `hidden` is all streams side by side, and within one it is
//! the sublayer's input, so the backend's own norms, MLPs and all-reduces work unchanged.

use millrace_checkpoint::{ModelSpec, Streams, spec};
use tch::Tensor;

use crate::ModelError;
use crate::backend::{Backend, Loader, TensorOps};
use crate::tensors::unweighted_norm;

/// What a rank does with the streams before its first layer and after its last. See [`spec::HyperConnections`].
pub(crate) struct HyperConnections {
    count: i64,
    is_first_stage: bool,
    /// On the last stage.
    head: Option<StreamMix>,
}

/// See [`spec::StreamMix`]. The projection's rows are multiplied by their factors.
pub(crate) struct StreamMix {
    shape: Streams,
    norm_eps: f64,
    projection: Tensor,
    bias: Tensor,
}

/// The streams while a sublayer computes.
pub(crate) struct Split {
    /// `[tokens, streams, hidden]`, already mixed.
    pub(crate) streams: Tensor,
    /// `[tokens, hidden]`: the sublayer's input, to which it adds its output.
    pub(crate) input: Tensor,
    /// `[tokens, streams, 1]`: the weight of that output in each stream.
    pub(crate) output_weights: Tensor,
}

impl HyperConnections {
    /// `None` if the model has one residual stream.
    pub(crate) fn load<B: Backend>(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Option<Self>, ModelError> {
        let (Some(own), rank) = (&spec.hyper_connections, spec.placement.rank) else { return Ok(None) };
        let head = rank.is_last_stage().then(|| StreamMix::load(loader, &own.head, own)).transpose()?;
        Ok(Some(Self { count: own.shape.count as i64, is_first_stage: rank.stage == 0, head }))
    }

    /// On the first stage, makes each stream a copy of the embeddings.
    pub(crate) fn begin<B: TensorOps>(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        if !self.is_first_stage {
            return Ok(());
        }
        let streams = backend.states(pass)?.f_repeat([1, self.count])?;
        backend.set_states(pass, streams)
    }

    /// On the last stage, replaces the streams with the input of the final norm.
    pub(crate) fn end<B: TensorOps>(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        if self.head.is_none() {
            return Ok(());
        }
        let merged = self.merged(&backend.states(pass)?)?;
        backend.set_states(pass, merged)
    }

    /// That input, of `streams`.
    pub(crate) fn merged(&self, streams: &Tensor) -> Result<Tensor, ModelError> {
        let head = self.head.as_ref().expect("the last stage merges the streams");
        let [streams, logits] = head.logits(streams)?;
        Ok(logits.f_sigmoid()?.f_add_scalar_(head.shape.eps)?.f_bmm(&streams)?.f_squeeze_dim(1)?)
    }
}

impl StreamMix {
    pub(crate) fn load<B: Backend>(
        loader: &impl Loader<B>,
        spec: &spec::StreamMix,
        of: &spec::HyperConnections,
    ) -> Result<Self, ModelError> {
        let (scale, count) = (loader.f32_tensor(&spec.scale)?, of.shape.count as i64);
        let factors =
            scale.f_unbind(0)?.into_iter().zip([count, count, count * count]).map(|(one, rows)| one.f_expand([rows, 1], false));
        let factors = Tensor::f_cat(&factors.collect::<Result<Vec<_>, _>>()?, 0)?;
        let projection = loader.f32_tensor(&spec.projection)?.f_mul(&factors)?;
        Ok(Self { shape: of.shape, norm_eps: of.norm_eps, projection, bias: loader.f32_tensor(&spec.bias)? })
    }

    pub(crate) fn shape(&self) -> Streams {
        self.shape
    }

    /// Replaces the streams in `hidden` with the input of a sublayer.
    pub(crate) fn split<B: TensorOps>(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<Split, ModelError> {
        let [streams, logits] = self.logits(&backend.states(pass)?)?;
        let [input_weights, output_weights, mixing] = backend.stream_weights(logits, self.shape)?;
        let input = input_weights.f_unsqueeze(1)?.f_bmm(&streams)?.f_squeeze_dim(1)?;
        let output_weights = output_weights.f_unsqueeze(2)?;
        Split { streams: mixing.f_transpose(1, 2)?.f_bmm(&streams)?, input, output_weights }.begin(backend, pass)
    }

    /// The streams as `[tokens, streams, hidden]`, and the logits of their weights as `[tokens, rows, streams]`.
    fn logits(&self, states: &Tensor) -> Result<[Tensor; 2], ModelError> {
        let (tokens, count) = (states.size()[0], self.shape.count as i64);
        let logits = unweighted_norm(states, self.norm_eps)?.f_linear(&self.projection, Some(&self.bias))?;
        Ok([states.f_view([tokens, count, -1])?, logits.f_view([tokens, -1, count])?])
    }
}

impl Split {
    /// Puts a copy of the input into `hidden`.
    pub(crate) fn begin<B: TensorOps>(self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<Self, ModelError> {
        let mut changed = self.input.f_empty_like()?;
        changed.f_copy_(&self.input)?;
        backend.set_states(pass, changed)?;
        Ok(self)
    }

    /// Puts the streams back into `hidden`, with what the sublayer has added to it.
    pub(crate) fn join<B: TensorOps>(mut self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        let output = backend.states(pass)?.f_sub(&self.input)?.f_unsqueeze(1)?;
        backend.set_states(pass, self.streams.f_addcmul_(&self.output_weights, &output)?.f_flatten(1, 2)?)
    }
}
