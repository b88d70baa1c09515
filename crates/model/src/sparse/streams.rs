//! Hyper-connections (mHC, arXiv 2512.24880). Between sublayers the backend's `hidden` is all streams side by side, and within one it is
//! the sublayer's input, so the backend's own norms, MLPs and all-reduces work unchanged.

use millrace_checkpoint::{Streams, spec};
use tch::{Kind, Tensor};

use super::parts::unweighted_norm;
use crate::ModelError;
use crate::backend::{Backend, Loader, TensorOps};

/// See [`spec::HyperConnections`].
pub(super) struct HyperConnections {
    shape: Streams,
    norm_eps: f64,
    /// On the last stage.
    head: Option<StreamMix>,
}

/// See [`spec::StreamMix`]. The projection's rows are multiplied by their factors.
pub(crate) struct StreamMix {
    projection: Tensor,
    bias: Tensor,
}

/// The streams while a sublayer computes.
pub(super) struct Split {
    /// `[tokens, streams, hidden]`, already mixed.
    streams: Tensor,
    /// `[tokens, hidden]`: the sublayer's input, to which it adds its output.
    input: Tensor,
    /// `[tokens, streams, 1]`: the weight of that output in each stream.
    output_weights: Tensor,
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
        Ok(Self { projection: loader.f32_tensor(&spec.projection)?.f_mul(&factors)?, bias: loader.f32_tensor(&spec.bias)? })
    }
}

impl HyperConnections {
    pub(super) fn load<B: Backend>(
        loader: &impl Loader<B>,
        spec: &spec::HyperConnections,
        has_head: bool,
    ) -> Result<Self, ModelError> {
        let head = has_head.then(|| StreamMix::load(loader, &spec.head, spec)).transpose()?;
        Ok(Self { shape: spec.shape, norm_eps: spec.norm_eps, head })
    }

    pub(super) fn count(&self) -> i64 {
        self.shape.count as i64
    }

    /// Replaces the streams in `hidden` with the input of a sublayer.
    pub(super) fn split<B: TensorOps>(
        &self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        mix: &StreamMix,
    ) -> Result<Split, ModelError> {
        let (count, Streams { iterations, eps, .. }) = (self.count(), self.shape);
        let [streams, logits, input] = self.weigh(&backend.states(pass)?, mix)?;
        let mixing = logits.f_slice(1, 2 * count, None, 1)?.f_reshape([-1, count, count])?.f_softmax(2, Kind::Float)?;
        let mixing = backend.sinkhorn(mixing.f_add_scalar(eps)?, iterations, eps)?;
        let output_weights = logits.f_narrow(1, count, count)?.f_sigmoid()?.f_mul_scalar_(2.0)?.f_unsqueeze(2)?;
        let split = Split { streams: mixing.f_transpose(1, 2)?.f_bmm(&streams)?, input, output_weights };
        let mut changed = split.input.f_empty_like()?;
        changed.f_copy_(&split.input)?;
        backend.set_states(pass, changed)?;
        Ok(split)
    }

    /// On the last stage, replaces them with the input of the final norm.
    pub(super) fn merge<B: TensorOps>(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        let Some(head) = &self.head else { return Ok(()) };
        let [.., merged] = self.weigh(&backend.states(pass)?, head)?;
        backend.set_states(pass, merged)
    }

    /// The streams as `[tokens, streams, hidden]`, the logits of `mix`, and the weighted sum of the streams.
    fn weigh(&self, states: &Tensor, mix: &StreamMix) -> Result<[Tensor; 3], ModelError> {
        let streams = states.f_view([states.size()[0], self.count(), -1])?;
        let logits = unweighted_norm(states, self.norm_eps)?.f_linear(&mix.projection, Some(&mix.bias))?;
        let weights = logits.f_narrow(1, 0, self.count())?.f_sigmoid()?.f_add_scalar_(self.shape.eps)?;
        let sum = weights.f_unsqueeze(1)?.f_bmm(&streams)?.f_squeeze_dim(1)?;
        Ok([streams, logits, sum])
    }
}

impl Split {
    /// Puts the streams back into `hidden`, with what the sublayer has added to it.
    pub(super) fn join<B: TensorOps>(mut self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        let output = backend.states(pass)?.f_sub(&self.input)?.f_unsqueeze(1)?;
        backend.set_states(pass, self.streams.f_addcmul_(&self.output_weights, &output)?.f_flatten(1, 2)?)
    }
}
