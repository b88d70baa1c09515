//! Which draft head a node uses, and the memory that it takes.

use std::path::{Path, PathBuf};

use millrace_checkpoint::gpu::{GpuWeights, HeadNeeds};
use millrace_checkpoint::hub::{self, Files};
use millrace_checkpoint::spec::{HeadLayout, HeadSpec, Parallel, Weight};
use millrace_checkpoint::{Checkpoint, CheckpointError, DraftHead};
use millrace_options::{SpeculativeConfig, SpeculativeMethod};
use tracing::subscriber::NoSubscriber;

use super::{EngineKind, Request};
use crate::ModelError;
use crate::pool_size::{PoolError, Pools};
use millrace_options::Weights;

/// A head that fits the served model.
pub(crate) struct Chosen {
    pub(crate) head: DraftHead,
    pub(crate) layout: HeadLayout,
    /// Blocks that a pool has at most for each whole one, which is more than one with sliding windows. Each has the head's pages.
    pub(super) blocks_factor: usize,
    /// Of the first ranks.
    pub(crate) parts: Vec<Part>,
}

/// What one rank has of a head.
pub(crate) struct Part {
    pub(crate) spec: HeadSpec,
    pub(super) needs: HeadNeeds,
}

impl Request<'_> {
    /// Whether a head would be one that no flag has asked for.
    pub(super) fn has_automatic_head(&self) -> bool {
        matches!(&self.engine, EngineKind::Model { speculative, .. } if speculative.method == SpeculativeMethod::Auto)
    }

    /// The head that the flags and the checkpoint give, unless `--kv-offload` rules it out.
    pub(super) fn allowed_head(&self, model: &Checkpoint) -> Result<Option<Chosen>, PoolError> {
        let head = self.head(model)?;
        if head.is_none() || !self.placement.paths.kv_offload {
            return Ok(head);
        }
        tracing::info!("--kv-offload leaves the draft head out; drafting by prompt lookup");
        let refused = PoolError::KvOffload("a draft head needs its whole context on the GPU; use the method ngram".into());
        if self.has_automatic_head() { Ok(None) } else { Err(refused) }
    }

    /// An automatic head is left out if it would take over half of the KV pool. `pools` sizes that with and without a head.
    pub(super) fn affordable(
        &self,
        head: Chosen,
        pools: impl Fn(Option<&Chosen>) -> Result<Pools, PoolError>,
    ) -> Result<Option<Chosen>, PoolError> {
        if !self.has_automatic_head() {
            return Ok(Some(head));
        }
        let blocks = |head| tracing::subscriber::with_default(NoSubscriber::new(), || pools(head).map_or(0, |pools| pools.device));
        let (with, without) = (blocks(Some(&head)), blocks(None));
        if 2 * with < without {
            tracing::warn!(
                with,
                without,
                "the MTP head would leave too few KV blocks; drafting by prompt lookup, unless --speculative-config names mtp"
            );
        }
        Ok((2 * with >= without).then_some(head))
    }

    /// A model whose MTP head cannot be used is served without it.
    pub(crate) fn head(&self, model: &Checkpoint) -> Result<Option<Chosen>, ModelError> {
        let EngineKind::Model { speculative: SpeculativeConfig { method, model: source, tokens_max: 1.., .. }, .. } = &self.engine
        else {
            return Ok(None);
        };
        let directory = || source.as_deref().map(resolve).transpose();
        let mtp = || DraftHead::mtp(model, directory()?.as_deref())?.map(|head| self.fit(head, model)).transpose();
        let found = match method {
            SpeculativeMethod::Eagle3 => {
                return Ok(directory()?.map(|own| self.fit(DraftHead::eagle3(model, &own)?, model)).transpose()?);
            }
            // There drafts could change the output.
            SpeculativeMethod::Auto if model.config.attention.indexing.is_some() && !self.has_device_pool() => return Ok(None),
            SpeculativeMethod::Auto | SpeculativeMethod::Mtp => mtp(),
            _ => return Ok(None),
        };
        match &found {
            Ok(None) if *method == SpeculativeMethod::Mtp => {
                tracing::warn!("the checkpoint has no MTP head; drafting by prompt lookup")
            }
            Err(error) => tracing::warn!(%error, "the MTP head cannot be used; drafting by prompt lookup"),
            Ok(_) => {}
        }
        Ok(found.ok().flatten())
    }

    fn fit(&self, head: DraftHead, model: &Checkpoint) -> Result<Chosen, CheckpointError> {
        let (whole, file) = (self.layout(model), head.checkpoint.path().to_owned());
        let Some(layout) = head.spec.layout(whole).filter(|_| model.config.long_rope.is_none()) else {
            let reason = "its KV does not fit the pages of the served model; raise --block-tokens".into();
            return Err(CheckpointError::Malformed { file, field: "--speculative-config".into(), reason });
        };
        let ranks = self.topology.as_ref().map_or_else(|| vec![Parallel::SINGLE.rank(0)], |topology| topology.of_head(&head.spec));
        let specs = ranks.into_iter().map(|rank| head.spec.for_rank(rank).expect("the head allows its ranks"));
        let parts: Vec<Part> = specs.map(|spec| self.part(&head.checkpoint, spec, layout)).collect();
        let (ranks, rank_bytes) = (parts.len(), parts[0].needs.bytes(self.step_tokens()));
        tracing::info!(path = %file.display(), pages = layout.pages(), ranks, rank_bytes, "drafting with a trained head");
        Ok(Chosen {
            layout,
            blocks_factor: model.spec().kv_windows_or_states(whole).map_or(1, |windows| windows.slots(1) + 1),
            parts,
            head,
        })
    }

    fn part(&self, checkpoint: &Checkpoint, spec: HeadSpec, layout: HeadLayout) -> Part {
        let stored = |weight: &Weight| checkpoint.quantized_weight_bytes(weight).filter(|_| self.compute.weights == Weights::Kept);
        Part { needs: HeadNeeds::new(&spec, layout, &GpuWeights::new(self.model.dtype, stored)), spec }
    }
}

fn resolve(source: &Path) -> Result<PathBuf, CheckpointError> {
    Ok(hub::resolve(source, Files::All, &|line| tracing::info!("{line}"))?)
}
