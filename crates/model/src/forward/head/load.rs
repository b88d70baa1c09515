//! Loads a draft head into either backend.

use std::sync::Arc;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::{self, HeadInput, HeadSpec};
use millrace_kernels::KvSlab;
use millrace_types::layout::KvLayout;

use super::{Combine, Fusion, Head, HeadForward, Input};
use crate::backend::weights::Ends;
use crate::backend::{Collective, Loader, TensorOps};
use crate::cpu::{self, Cpu};
use crate::cuda::{self, Cuda, CudaSetup};
use crate::engine::BackendChoice;
use crate::forward::Decoder;
use crate::{ModelError, Settings};
use millrace_options::Switch;

/// What a head is made of.
pub(crate) struct HeadSetup<'a> {
    pub(crate) checkpoint: &'a Checkpoint,
    /// The rank's part.
    pub(crate) spec: &'a HeadSpec,
    /// Of its own pages, as `slab` is.
    pub(crate) layout: KvLayout,
    pub(crate) slab: &'a Arc<KvSlab>,
    pub(crate) settings: Settings,
    pub(crate) backend: BackendChoice,
}

/// `group` has the ranks that it is split between.
pub(crate) fn load_head(setup: HeadSetup<'_>, group: Option<Box<dyn Collective>>) -> Result<Box<dyn HeadForward>, ModelError> {
    let HeadSetup { checkpoint, spec, layout, slab, mut settings, backend } = setup;
    // Its tokens are few, and their bits decide no output.
    (settings.compute.switch, settings.compute.batch_invariant) = (Switch::Never, false);
    let (Settings { device, dtype, compute, .. }, own) = (settings, &spec.decoder);
    match backend {
        BackendChoice::Cpu { cascade } => {
            let (loader, threads) = (cpu::Loader::new(checkpoint, dtype, compute), tch::get_num_threads());
            let open = |layout, slab: &Arc<KvSlab>| {
                Ok(Cpu::new(own, layout, slab, settings).with_cascade_attention(cascade).in_group(group))
            };
            let head = Head::load(spec, &loader, || Decoder::load(own, &loader, (layout, slab), open));
            // The model may multiply with LibTorch.
            tch::set_num_threads(threads);
            head
        }
        BackendChoice::Cuda { device_blocks, paths } => {
            let (_no_grad, blocks) = (tch::no_grad_guard(), device_blocks.clamp(1, slab.slots()));
            let loader = cuda::Loader { checkpoint: Some(checkpoint), dtype, device, paths };
            let open = |layout, slab: &Arc<KvSlab>| {
                Ok(Cuda::new(own, CudaSetup { layout, slab, settings, blocks, paths })?.in_group(group))
            };
            Head::load(spec, &loader, || Decoder::load(own, &loader, (layout, slab), open))
        }
    }
}

impl<B: TensorOps> Head<B> {
    /// The decoder comes last, because it waits until all weights are on the device.
    fn load(
        spec: &HeadSpec,
        loader: &impl Loader<B>,
        decoder: impl FnOnce() -> Result<Decoder<B>, ModelError>,
    ) -> Result<Box<dyn HeadForward>, ModelError> {
        let (combine, input) = (Combine::load(&spec.combine, loader)?, Input::load(spec, loader)?);
        let embedding = spec.has_embedding.then(|| embedding(spec, loader)).transpose()?;
        let (norm, lm_head) =
            (loader.norm(&spec.decoder.norm)?, spec.decoder.head.as_ref().map(|own| loader.linear(own)).transpose()?);
        let mut decoder = decoder()?;
        let streams = decoder.model.hyper_connections.take();
        let gated_streams = decoder.model.gated_streams.take();
        Ok(Box::new(Self {
            decoder,
            combine,
            input,
            embedding,
            streams,
            gated_streams,
            norm,
            lm_head,
            recycles_norm: spec.recycles_norm,
        }))
    }
}

fn embedding<B: TensorOps>(spec: &HeadSpec, loader: &impl Loader<B>) -> Result<Ends<B>, ModelError> {
    let (embedding, norm) = (loader.linear(&spec.decoder.embedding)?, loader.norm(&spec.decoder.norm)?);
    Ok(Ends { embedding, embedding_scale: None, positions: None, layer_embeddings: None, norm, head: None, logit_softcap: None })
}

impl<B: TensorOps> Combine<B> {
    fn load(spec: &spec::Combine, loader: &impl Loader<B>) -> Result<Self, ModelError> {
        Ok(match spec {
            spec::Combine::FinalNorm => Self::FinalNorm,
            spec::Combine::MeanOfStreams { streams, scale } => Self::MeanOfStreams { streams: *streams as i64, scale: *scale },
            spec::Combine::Streams => Self::Streams,
            spec::Combine::Projection { norm, tap_norms, projection, .. } => Self::Projection {
                norm: norm.as_ref().map(|norm| loader.norm(norm)).transpose()?,
                tap_norms: tap_norms.iter().map(|norm| loader.norm(norm)).collect::<Result<_, _>>()?,
                projection: loader.linear(projection)?,
            },
        })
    }
}

impl<B: TensorOps> Input<B> {
    fn load(spec: &HeadSpec, loader: &impl Loader<B>) -> Result<Self, ModelError> {
        let fusion = match &spec.input {
            HeadInput::Projected(both) => Fusion::Projected(loader.linear(both)?),
            HeadInput::Summed([embedding, stream]) => Fusion::Summed([loader.linear(embedding)?, loader.linear(stream)?]),
            HeadInput::Concatenated { normed_residual, .. } => Fusion::Concatenated { normed_residual: *normed_residual },
        };
        Ok(Self {
            embedding_norm: loader.norm(&spec.embedding_norm)?,
            hidden_norm: loader.norm(&spec.hidden_norm)?,
            hidden_norm_width: spec.hidden_norm.weight.elements() as i64,
            fusion,
        })
    }
}
