//! LoRA adapters in an engine: their weights in memory, and loading them beside the steps.
//!
//! The scheduler decides which adapters are loaded. A backend keeps them in a [`Store`], and adds their part to its matmuls.

pub(crate) mod absorbed;

use std::collections::HashMap;
use std::ops::Range;
use std::sync::Arc;

use millrace_checkpoint::lora::{LORA_RANK_MAX, LoraAdapter, LoraBase, LoraDelta, LoraModule};
use millrace_checkpoint::{Checkpoint, CheckpointError, ModelSpec};
use millrace_options::LoraFlags;
use millrace_types::engine::{AdapterCache, AdapterLoader};
use millrace_types::message::{Adapter, AdapterDigest};
use parking_lot::Mutex;

use crate::ModelError;
use crate::backend::Row;

/// Applies the flags of LoRA adapters.
#[derive(Clone, Debug, Default)]
pub(crate) struct LoraArgs(pub(crate) LoraFlags);

impl LoraArgs {
    /// Reads and checks the adapters of `--lora-modules`. Their weights are loaded later, on demand. `spec` is any rank's.
    pub(crate) fn declared(&self, checkpoint: &Checkpoint, spec: &ModelSpec) -> Result<Vec<Adapter>, ModelError> {
        let mut declared: Vec<Adapter> = Vec::new();
        for LoraModule { name, path, .. } in &self.0.lora_modules {
            let refuse = |reason: String| CheckpointError::NotAnAdapter { name: name.clone(), reason };
            if declared.iter().any(|adapter| adapter.name == *name) {
                return Err(refuse("--lora-modules has this name twice".into()).into());
            }
            let files = open(path, self.0.max_lora_rank.into()).map_err(refuse)?;
            files.check(&checkpoint.lora_base(spec)).map_err(|error| refuse(error.to_string()))?;
            let adapter = files.named(name);
            if let Some(warning) = checkpoint.unapplied_text_of(&adapter) {
                tracing::warn!("{warning}");
            }
            declared.push(adapter);
        }
        Ok(declared)
    }

    /// For each of these ranks, memory for as many of the declared adapters as the cache holds, the largest first.
    /// [`Self::declared`] has checked them.
    pub(crate) fn reserved_bytes(
        &self,
        checkpoint: &Checkpoint,
        ranks: &[ModelSpec],
        dtype: millrace_types::layout::Dtype,
    ) -> Vec<u64> {
        let all: Vec<_> = self.0.lora_modules.iter().filter_map(|module| open(&module.path, LORA_RANK_MAX).ok()).collect();
        let of_rank = |spec: &ModelSpec| {
            let (base, element_bytes) = (checkpoint.lora_base(spec), crate::tensors::kind(dtype).elt_size_in_bytes());
            let mut sizes: Vec<usize> = all.iter().filter_map(|files| files.resident_bytes(&base, element_bytes).ok()).collect();
            sizes.sort_unstable();
            sizes.iter().rev().take(self.0.max_loras.into()).sum::<usize>() as u64
        };
        ranks.iter().map(|spec| if all.is_empty() { 0 } else { of_rank(spec) }).collect()
    }

    /// The cache that the node drives. `ranks` loads into every rank.
    pub(crate) fn cache(&self, declared: Vec<Adapter>, ranks: Arc<dyn AdapterLoader>) -> AdapterCache {
        let loader = NodeLoader { declared: declared.clone(), rank_max: self.0.max_lora_rank.into(), ranks };
        let mut cache = AdapterCache::new(self.0.max_loras.into(), declared, Arc::new(loader));
        cache.rank_max = self.0.max_lora_rank.into();
        cache
    }
}

/// Applies the node's flags to what a request names.
struct NodeLoader {
    declared: Vec<Adapter>,
    rank_max: usize,
    ranks: Arc<dyn AdapterLoader>,
}

impl AdapterLoader for NodeLoader {
    fn evict(&self, digest: AdapterDigest) {
        self.ranks.evict(digest);
    }

    fn rank(&self, adapter: &Adapter) -> Option<usize> {
        open(&adapter.source, usize::MAX).ok().filter(|files| files.digest() == adapter.digest).map(|files| files.rank())
    }

    /// The node's own copy of the files comes first: another node's may be at another path.
    fn load(&self, adapter: &Adapter) -> Result<(), String> {
        match self.declared.iter().find(|own| own.digest == adapter.digest) {
            Some(own) => self.ranks.load(own),
            None => open(&adapter.source, self.rank_max).and_then(|_| self.ranks.load(adapter)),
        }
    }
}

fn open(source: &str, rank_max: usize) -> Result<LoraAdapter, String> {
    let files = LoraAdapter::open(source, &|line| tracing::info!("{line}")).map_err(|error| error.to_string())?;
    match files.rank() {
        rank if rank > rank_max => Err(format!("its rank is {rank}, over --max-lora-rank {rank_max}")),
        _ => Ok(files),
    }
}

/// An adapter's deltas, one at a time, so that only one is held in f32.
pub(crate) type Deltas<'a> = dyn Iterator<Item = Result<LoraDelta, CheckpointError>> + 'a;

/// A [`Store`] of either backend.
pub(crate) trait AnyStore: Send + Sync {
    fn insert(&self, digest: AdapterDigest, deltas: &mut Deltas<'_>) -> Result<(), ModelError>;

    fn remove(&self, digest: AdapterDigest);
}

type Convert<W> = dyn Fn(&mut Deltas<'_>) -> Result<W, ModelError> + Send + Sync;

/// The loaded adapters of one rank, each as a backend's `W`. Its lock is never held while weights are read or converted.
pub(crate) struct Store<W> {
    loaded: Mutex<HashMap<AdapterDigest, Arc<W>>>,
    convert: Box<Convert<W>>,
}

/// Neighbouring tokens of a pass that have one adapter.
pub(crate) struct Run<W> {
    pub(crate) tokens: Range<usize>,
    pub(crate) weights: Arc<W>,
}

impl<W> Store<W> {
    pub(crate) fn new(convert: impl Fn(&mut Deltas<'_>) -> Result<W, ModelError> + Send + Sync + 'static) -> Arc<Self> {
        Arc::new(Self { loaded: Mutex::default(), convert: Box::new(convert) })
    }

    /// The tokens of `rows` that have adapters, in order.
    pub(crate) fn runs(&self, rows: &[Row]) -> Result<Vec<Run<W>>, ModelError> {
        let (mut runs, mut start, mut row) = (Vec::new(), 0, 0);
        for same in rows.chunk_by(|a, b| a.adapter == b.adapter) {
            let end = start + same.iter().map(|row| row.tokens.len()).sum::<usize>();
            if let Some(digest) = same[0].adapter {
                let weights = self.loaded.lock().get(&digest).cloned();
                let weights = weights.ok_or_else(|| ModelError::Row { row, what: "its LoRA adapter is not loaded".into() })?;
                runs.push(Run { tokens: start..end, weights });
            }
            (start, row) = (end, row + same.len());
        }
        Ok(runs)
    }
}

impl<W: Send + Sync> AnyStore for Store<W> {
    fn insert(&self, digest: AdapterDigest, deltas: &mut Deltas<'_>) -> Result<(), ModelError> {
        let weights = Arc::new((self.convert)(deltas)?);
        self.loaded.lock().insert(digest, weights);
        Ok(())
    }

    fn remove(&self, digest: AdapterDigest) {
        let removed = self.loaded.lock().remove(&digest);
        drop(removed);
    }
}

/// Loads one rank's slices of adapters.
pub(crate) struct RankLoader {
    pub(crate) base: LoraBase,
    pub(crate) store: Arc<dyn AnyStore>,
}

impl AdapterLoader for RankLoader {
    fn evict(&self, digest: AdapterDigest) {
        self.store.remove(digest);
    }

    fn load(&self, adapter: &Adapter) -> Result<(), String> {
        let files = open(&adapter.source, LORA_RANK_MAX)?;
        if files.digest() != adapter.digest {
            return Err(format!("the files at {} have changed since the adapter was added", adapter.source));
        }
        let mut deltas = files.deltas(&self.base).map_err(|error| error.to_string())?;
        self.store.insert(adapter.digest, &mut deltas).map_err(|error| error.to_string())
    }
}
