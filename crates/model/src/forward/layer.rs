//! The order of operations within a layer, for every kind of mixer and MLP.

use crate::ModelError;
use crate::backend::weights::{FeedForward, Layer, Mixer, Model};
use crate::backend::{Backend, Row, TensorOps};
use crate::hyper_connections::{HyperConnections, Split};
use crate::sparse::SparsePass;

/// The activations of a pass that are not the backend's.
pub(super) struct Activations<'m> {
    hyper_connections: Option<&'m HyperConnections>,
    /// The residual streams, while a mixer or an MLP computes.
    split: Option<Split>,
    sparse: Option<SparsePass<'m>>,
}

impl<'m> Activations<'m> {
    /// Comes before the first layer, when `hidden` is the embeddings or what the stage before gave.
    pub(super) fn begin<B: TensorOps>(
        model: &'m Model<B>,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        rows: &[Row],
    ) -> Result<Self, ModelError> {
        let sparse = model.sparse.as_ref().map(|sparse| sparse.begin(backend, pass, rows)).transpose()?;
        let hyper_connections = model.hyper_connections.as_ref();
        hyper_connections.map_or(Ok(()), |streams| streams.begin(backend, pass))?;
        Ok(Self { hyper_connections, split: None, sparse })
    }

    /// The first half of a layer, up to its new KV or recurrent state.
    pub(super) fn write_cache<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
    ) -> Result<(), ModelError> {
        self.split = layer.stream_mixes.as_ref().map(|[mixer, _]| mixer.split(backend, pass)).transpose()?;
        // Recurrent layers and the compressors of sparse attention read their caches in this half already.
        if !matches!(layer.mixer, Mixer::Attention(_) | Mixer::Mla(_)) {
            backend.await_caches(layer)?;
        }
        match &layer.mixer {
            Mixer::Attention(heads) => backend.qkv(pass, layer, heads),
            Mixer::Mla(mla) => backend.mla_qkv(pass, layer, mla),
            Mixer::DeltaNet(net) => backend.delta_net(pass, layer, net),
            Mixer::Mamba2(mamba) => backend.mamba2(pass, layer, mamba),
            Mixer::ShortConv(conv) => backend.short_conv(pass, layer, conv),
            Mixer::Sparse(attention) => self.sparse().write_cache(backend, pass, layer, attention),
            Mixer::Absent => Ok(()),
        }
    }

    /// The second half: attention and the MLP, each added to the hidden states.
    pub(super) fn update_hidden<B: TensorOps>(
        &mut self,
        backend: &mut B,
        pass: &mut B::Pass<'_>,
        layer: &Layer<B>,
    ) -> Result<(), ModelError> {
        match &layer.mixer {
            Mixer::Attention(heads) => backend.attend(pass, layer, heads.sinks.as_ref())?,
            Mixer::Mla(mla) => {
                backend.attend(pass, layer, None)?;
                backend.mla_values(pass, mla)?;
            }
            Mixer::Sparse(attention) => self.sparse().attend(backend, pass, layer, attention)?,
            Mixer::DeltaNet(_) | Mixer::Mamba2(_) | Mixer::ShortConv(_) | Mixer::Absent => {}
        }
        layer.output.iter().try_for_each(|output| backend.project_add(pass, output, layer.output_norm.as_ref()))?;
        self.join(backend, pass)?;
        self.split = layer.stream_mixes.as_ref().map(|[_, mlp]| mlp.split(backend, pass)).transpose()?;
        add_mlp(backend, pass, layer)?;
        self.join(backend, pass)
    }

    /// Comes after the last layer, and leaves in `hidden` what the LM head or the next stage takes.
    pub(super) fn end<B: TensorOps>(self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        self.hyper_connections.map_or(Ok(()), |streams| streams.end(backend, pass))?;
        self.sparse.map_or(Ok(()), |sparse| sparse.end(backend, pass))
    }

    /// Whether there are none, so that [`Backend::keep_tail`] may drop tokens in the middle of a layer.
    pub(super) fn is_empty(&self) -> bool {
        self.split.is_none() && self.sparse.is_none()
    }

    fn join<B: TensorOps>(&mut self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        self.split.take().map_or(Ok(()), |split| split.join(backend, pass))
    }

    fn sparse(&mut self) -> &mut SparsePass<'m> {
        self.sparse.as_mut().expect("the model has a sparse layer")
    }
}

/// Adds the MLP, and what follows it in some models.
fn add_mlp<B: Backend>(backend: &mut B, pass: &mut B::Pass<'_>, layer: &Layer<B>) -> Result<(), ModelError> {
    match &layer.mlp {
        FeedForward::Dense(mlp) => backend.mlp_add(pass, layer, mlp)?,
        FeedForward::Moe(moe) => backend.moe_add(pass, layer, moe)?,
        FeedForward::Absent => {}
    }
    layer.input.iter().try_for_each(|input| backend.layer_input_add(pass, input))?;
    layer.scale.iter().try_for_each(|scale| backend.scale_hidden(pass, scale))
}
