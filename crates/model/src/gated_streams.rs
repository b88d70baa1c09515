//! Qwen4's gated residual streams. As with `hyper_connections`, the backend's `hidden` is all streams side by side between sublayers,
//! and within one it is the sublayer's input.

use millrace_checkpoint::{ModelSpec, spec};
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::backend::{Backend, Loader, TensorOps};
use crate::hyper_connections::Split;
use crate::tensors::unweighted_norm;

/// What a rank does with the streams before its first layer and after its last. See [`spec::StreamGates`].
pub(crate) struct GatedStreams<B: Backend> {
    count: i64,
    is_first_stage: bool,
    /// On the last stage.
    head: Option<StreamGate<B>>,
}

/// See [`spec::StreamGate`].
pub(crate) struct StreamGate<B: Backend> {
    norm: StreamNorm,
    down: B::Linear,
    up: B::Linear,
    /// Columns of `up`.
    rank: i64,
}

/// The RMS norm of each stream by itself.
pub(crate) struct StreamNorm {
    /// `[streams, hidden]`.
    weight: Tensor,
    eps: f64,
}

/// What a [`StreamGate`] makes of the streams.
struct Gated {
    /// `[tokens, hidden]`.
    input: Tensor,
    /// `[tokens, streams]`, or no columns after the last layer.
    output_logits: Tensor,
}

impl<B: Backend> GatedStreams<B> {
    /// `None` if the model has no such streams.
    pub(crate) fn load(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Option<Self>, ModelError> {
        let (Some(own), rank) = (&spec.stream_gates, spec.placement.rank) else { return Ok(None) };
        let head = rank.is_last_stage().then(|| StreamGate::load(loader, &own.head, own.count)).transpose()?;
        Ok(Some(Self { count: own.count as i64, is_first_stage: rank.stage == 0, head }))
    }
}

impl<B: TensorOps> GatedStreams<B> {
    /// On the first stage, makes each stream a copy of the embeddings.
    pub(crate) fn begin(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        if !self.is_first_stage {
            return Ok(());
        }
        let streams = backend.states(pass)?.f_repeat([1, self.count])?;
        backend.set_states(pass, streams)
    }

    /// On the last stage, replaces the streams with the input of the LM head.
    pub(crate) fn end(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        if self.head.is_none() {
            return Ok(());
        }
        let streams = backend.states(pass)?;
        let merged = self.merged(backend, &streams)?;
        backend.set_states(pass, merged)
    }

    /// The input of the LM head, from `streams`.
    pub(crate) fn merged(&self, backend: &mut B, streams: &Tensor) -> Result<Tensor, ModelError> {
        let head = self.head.as_ref().expect("the last stage merges the streams");
        Ok(head.apply(backend, streams)?.input)
    }
}

impl<B: Backend> StreamGate<B> {
    pub(crate) fn load(loader: &impl Loader<B>, spec: &spec::StreamGate, streams: usize) -> Result<Self, ModelError> {
        Ok(Self {
            norm: StreamNorm::load(loader, &spec.norm, streams)?,
            down: loader.linear(&spec.down)?,
            up: loader.linear(&spec.up)?,
            rank: spec.up.columns() as i64,
        })
    }

    pub(crate) fn projections(&self) -> [&B::Linear; 2] {
        [&self.down, &self.up]
    }
}

impl<B: TensorOps> StreamGate<B> {
    /// Replaces the streams in `hidden` with the input of a sublayer.
    pub(crate) fn split(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<Split, ModelError> {
        let streams = backend.states(pass)?;
        let Gated { input, output_logits } = self.apply(backend, &streams)?;
        let output_weights = output_logits.f_sigmoid()?.f_mul_scalar_(2.0)?.f_unsqueeze(2)?;
        Split { streams: self.norm.by_stream(&streams)?, input, output_weights }.begin(backend, pass)
    }

    fn apply(&self, backend: &mut B, streams: &Tensor) -> Result<Gated, ModelError> {
        let normed = self.norm.apply(streams)?;
        let down = backend.matmul(&self.down, &normed.f_flatten(1, 2)?)?.f_div_scalar_(self.norm.streams() as f64)?;
        let gates = backend.matmul(&self.up, &down.f_narrow(1, 0, self.rank)?.f_silu()?)?.f_sigmoid_()?;
        let input = self.norm.by_stream(&gates)?.f_mul_(&normed)?.f_mean_dim(1, false, Kind::Float)?;
        Ok(Gated { input, output_logits: down.f_slice(1, self.rank, None, 1)? })
    }
}

impl<B: Backend> Bytes for StreamGate<B> {
    fn bytes(&self) -> usize {
        self.down.bytes() + self.up.bytes()
    }
}

impl StreamNorm {
    pub(crate) fn load<B: Backend>(loader: &impl Loader<B>, spec: &spec::Norm, streams: usize) -> Result<Self, ModelError> {
        Ok(Self { weight: loader.f32_tensor(&spec.weight)?.f_view([streams as i64, -1])?, eps: spec.eps })
    }

    /// `[tokens, streams, hidden]`, of as many numbers.
    pub(crate) fn apply(&self, streams: &Tensor) -> Result<Tensor, ModelError> {
        Ok(unweighted_norm(&self.by_stream(streams)?, self.eps)?.f_mul_(&self.weight)?)
    }

    fn by_stream(&self, all: &Tensor) -> Result<Tensor, ModelError> {
        Ok(all.f_reshape([all.size()[0], self.streams(), -1])?)
    }

    fn streams(&self) -> i64 {
        self.weight.size()[0]
    }
}
