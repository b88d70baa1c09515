//! The order of operations within a layer, for every kind of mixer and MLP.

use crate::ModelError;
use crate::backend::weights::{FeedForward, Layer, Mixer, Model};
use crate::backend::{Backend, Row, TensorOps};
use crate::hyper_connections::Split;
use crate::sparse::{HeadQueries, SparsePass};

/// The activations of a pass that are not the backend's.
pub(super) struct Activations<'m, B: Backend> {
    model: &'m Model<B>,
    /// The residual streams, while a mixer or an MLP computes.
    split: Option<Split>,
    sparse: Option<SparsePass<'m>>,
    /// From the first half of a layer with sparse heads to the second.
    head_queries: Option<HeadQueries>,
}

/// The halves of a layer.
#[derive(Clone, Copy)]
enum Sublayer {
    Mixer,
    Mlp,
}

impl<'m, B: TensorOps> Activations<'m, B> {
    /// Comes before the first layer, when `hidden` is the embeddings or what the stage before gave.
    pub(super) fn begin(model: &'m Model<B>, backend: &mut B, pass: &mut B::Pass<'_>, rows: &[Row]) -> Result<Self, ModelError> {
        let sparse = model.sparse.as_ref().map(|sparse| sparse.begin(backend, pass, rows)).transpose()?;
        model.hyper_connections.iter().try_for_each(|streams| streams.begin(backend, pass))?;
        model.gated_streams.iter().try_for_each(|streams| streams.begin(backend, pass))?;
        Ok(Self { model, split: None, sparse, head_queries: None })
    }

    /// The first half of a layer, up to its new KV or recurrent state.
    pub(super) fn write_cache(&mut self, backend: &mut B, pass: &mut B::Pass<'_>, layer: &Layer<B>) -> Result<(), ModelError> {
        // Recurrent layers and the compressors of sparse attention read their caches in this half already.
        if !matches!(layer.mixer, Mixer::Attention(_) | Mixer::Mla(_)) {
            backend.await_caches(layer)?;
        }
        layer.ngrams.iter().try_for_each(|ngrams| ngrams.add(backend, pass))?;
        self.split(backend, pass, layer, Sublayer::Mixer)?;
        match &layer.mixer {
            Mixer::Attention(heads) => backend.qkv(pass, layer, heads),
            Mixer::Mla(mla) => backend.mla_qkv(pass, layer, mla),
            Mixer::DeltaNet(net) => backend.delta_net(pass, layer, net),
            Mixer::Mamba2(mamba) => backend.mamba2(pass, layer, mamba),
            Mixer::ShortConv(conv) => backend.short_conv(pass, layer, conv),
            Mixer::Sparse(attention) => self.sparse().write_cache(backend, pass, layer, attention),
            Mixer::SparseHeads(heads) => {
                self.head_queries = Some(self.sparse().write_heads(backend, pass, layer, heads)?);
                Ok(())
            }
            Mixer::Absent => Ok(()),
        }
    }

    /// The second half: attention and the MLP, each added to the hidden states.
    pub(super) fn update_hidden(&mut self, backend: &mut B, pass: &mut B::Pass<'_>, layer: &Layer<B>) -> Result<(), ModelError> {
        match &layer.mixer {
            Mixer::Attention(heads) => backend.attend(pass, layer, heads.sinks.as_ref())?,
            Mixer::Mla(mla) => {
                backend.attend(pass, layer, None)?;
                backend.mla_values(pass, mla)?;
            }
            Mixer::Sparse(attention) => self.sparse().attend(backend, pass, layer, attention)?,
            Mixer::SparseHeads(heads) => {
                let queries = self.head_queries.take().expect("the layer has written its cache");
                let mixed = self.sparse().attend_heads(backend, layer, heads, &queries)?;
                backend.set_mixed(pass, &mixed)?;
            }
            Mixer::DeltaNet(_) | Mixer::Mamba2(_) | Mixer::ShortConv(_) | Mixer::Absent => {}
        }
        layer.output.iter().try_for_each(|output| backend.project_add(pass, output, layer.output_norm.as_ref()))?;
        self.join(backend, pass)?;
        self.split(backend, pass, layer, Sublayer::Mlp)?;
        add_mlp(backend, pass, layer)?;
        self.join(backend, pass)
    }

    /// Comes after the last layer, and leaves in `hidden` what the LM head or the next stage takes.
    pub(super) fn end(self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        self.model.hyper_connections.iter().try_for_each(|streams| streams.end(backend, pass))?;
        self.model.gated_streams.iter().try_for_each(|streams| streams.end(backend, pass))?;
        self.sparse.map_or(Ok(()), |sparse| sparse.end(backend, pass))
    }

    /// Whether there are none, so that [`Backend::keep_tail`] may drop tokens in the middle of a layer.
    pub(super) fn is_empty(&self) -> bool {
        self.split.is_none() && self.sparse.is_none()
    }

    /// With several streams, replaces them in `hidden` with the input of a sublayer.
    fn split(&mut self, backend: &mut B, pass: &mut B::Pass<'_>, layer: &Layer<B>, at: Sublayer) -> Result<(), ModelError> {
        self.split = match (&layer.stream_mixes, &layer.stream_gates) {
            (Some(mixes), _) => Some(mixes[at as usize].split(backend, pass)?),
            (None, Some(gates)) => Some(gates[at as usize].split(backend, pass)?),
            (None, None) => None,
        };
        Ok(())
    }

    fn join(&mut self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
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
