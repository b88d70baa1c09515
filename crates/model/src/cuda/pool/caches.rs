//! Where each layer's caches are in a slot of the device's pool, and tensor operations on single entries.
//!
//! A cache is in one piece there, so kernels see whole blocks however many pages it has on the host ([`KvShard`]).

use std::ops::Range;

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{Cache, KvShard, PageRun};
use millrace_kernels::cuda::{CellRun, CellShape, ShardLayer};
use millrace_types::layout::{Dtype, KvDtype};
use tch::{Kind, Tensor};

use super::Pool;
use crate::ModelError;
use crate::backend::{CacheId, attention_shape, element};
use crate::cuda::reference;

/// One of the rank's layers.
pub(super) struct LayerCaches {
    /// `None` if no attention kernel computes it.
    pub(super) shape: Option<CellShape>,
    /// The layer whose first cache its kernels use: itself, unless it shares another's KV.
    pub(super) source: usize,
    /// As [`CacheId::cache`] counts them.
    pub(super) caches: Vec<DeviceCache>,
    /// Its pages of the host's block.
    pub(super) pages: Range<usize>,
}

/// A cache of all slots.
pub(in crate::cuda) struct DeviceCache {
    /// Whether it is in window slots.
    pub(in crate::cuda) is_windowed: bool,
    /// Where it begins in a slot.
    pub(super) offset: usize,
    /// Of the host's block. Of a gathered cache's heads, only the first has them, and its runs are those of all.
    pub(super) pages: Range<usize>,
    /// Where it begins in such a page.
    pub(super) page_offset: usize,
    /// `[slots, parts, heads, entries, dim]`, or a state's `[slots, numbers]` in f32.
    pub(in crate::cuda) view: Tensor,
}

/// Lays the rank's layers over the full and the window `slots`, `[slots, bytes]` each.
/// Attention computes in `computed`, which is also the type of the entries unless they are bytes of FP8.
pub(super) fn layers(
    spec: &ModelSpec,
    shard: &KvShard,
    slots: [&Tensor; 2],
    computed: Dtype,
) -> Result<Vec<LayerCaches>, ModelError> {
    let (mut all, mut count, dtype, block_tokens) = (Vec::new(), 0, shard.map().dtype(), shard.whole_layout().block_tokens);
    let kind = if dtype == KvDtype::Fp8 { Kind::Uint8 } else { crate::tensors::kind(computed) };
    for (index, layer) in spec.layers.iter().enumerate() {
        let mut caches = Vec::new();
        for (cache, placed) in layer.caches.iter().zip(shard.caches_of(index)) {
            let (is_windowed, offset) = shard.cache_place(count);
            let bytes =
                slots[usize::from(is_windowed)].f_narrow(1, offset as i64, cache.block_bytes(block_tokens.into(), dtype) as i64)?;
            for (head, view) in views(cache, &bytes, kind)?.into_iter().enumerate() {
                let pages = if head == 0 { placed.pages.clone() } else { 0..0 };
                caches.push(DeviceCache { is_windowed, offset, pages, page_offset: placed.offset, view });
            }
            count += 1;
        }
        let shape = attention_shape(spec, index, block_tokens, element(computed.into()))
            .map(|shape| CellShape::new(shape, dtype == KvDtype::Fp8));
        let own = shard.layers().start + index;
        all.push(LayerCaches { shape, source: spec.kv_source(index), caches, pages: shard.map().pages(own..own + 1) });
    }
    Ok(all)
}

/// One [`DeviceCache::view`], or one for each head of a gathered cache.
fn views(cache: &Cache, bytes: &Tensor, kind: Kind) -> Result<Vec<Tensor>, ModelError> {
    let Some(entries) = cache.entries() else { return Ok(vec![bytes.f_view_dtype(Kind::Float)?]) };
    let sides = [entries.parts.count() as i64, entries.heads as i64, -1, entries.dim as i64];
    let all = bytes.f_view_dtype(kind)?.f_unflatten(1, sides)?;
    Ok(if entries.gathered { all.f_split(1, 2)? } else { vec![all] })
}

/// The pages of the host's block that are in slots of one kind, ascending.
pub(super) fn host_pages(layers: &[LayerCaches], is_windowed: bool) -> Vec<usize> {
    let caches = layers.iter().flat_map(|layer| &layer.caches).filter(|cache| cache.is_windowed == is_windowed);
    caches.filter(|cache| cache.page_offset == 0).flat_map(|cache| cache.pages.clone()).collect()
}

/// The layers as the kernels take them.
pub(super) fn for_kernels(layers: &[LayerCaches], shard: &KvShard) -> Vec<ShardLayer> {
    let block_tokens = shard.layout().block_tokens.into();
    let run = |(page, cache, run): (usize, &DeviceCache, &PageRun)| {
        let whole = CellRun::new(cache.offset + run.local, page, run.host.clone());
        let state = whole.of_state(block_tokens);
        run.entries.map_or(state, |entries| whole.of_entries(entries.first, entries.bytes, entries.tokens_per_entry))
    };
    let layer = |layer: &LayerCaches| {
        let (is_windowed, offset) =
            layers[layer.source].caches.first().map_or((false, 0), |first| (first.is_windowed, first.offset));
        ShardLayer::new(layer.shape.map(|shape| (shape, offset)), layer.runs(shard).map(run).collect()).windowed(is_windowed)
    };
    layers.iter().map(layer).collect()
}

#[cfg(test)]
impl DeviceCache {
    /// A cache that belongs to no pool.
    pub(in crate::cuda) fn of_view(view: Tensor) -> Self {
        Self { is_windowed: false, offset: 0, page_offset: 0, pages: 0..0, view }
    }
}

impl LayerCaches {
    /// Each of its runs, after the host's page and its cache.
    pub(super) fn runs<'a>(&'a self, shard: &'a KvShard) -> impl Iterator<Item = (usize, &'a DeviceCache, &'a PageRun)> {
        let pages = self.caches.iter().flat_map(|cache| cache.pages.clone().map(move |page| (page, cache)));
        let runs = pages.flat_map(|(page, cache)| shard.runs(page).iter().map(move |run| (page, cache, run)));
        runs.filter(|(_, cache, run)| run.cache_offset == cache.page_offset)
    }
}

impl Pool {
    /// See [`crate::backend::Backend::write_entries`].
    pub(in crate::cuda) fn write_entries(&self, id: CacheId, places: &Tensor, entries: &Tensor) -> Result<(), ModelError> {
        reference::scatter(&self.layers[id.layer].caches[id.cache].view, &entries.f_to_kind(self.kind)?, places)
    }

    /// See [`crate::backend::Backend::gather_entries`].
    pub(in crate::cuda) fn gather_entries(&self, id: CacheId, places: &Tensor, kind: Kind) -> Result<Tensor, ModelError> {
        let vectors = self.layers[id.layer].caches[id.cache].view.f_flatten(1, 3)?;
        let block_entries = vectors.size()[1];
        let at = [places.f_divide_scalar_mode(block_entries, "floor")?, places.f_remainder(block_entries)?];
        Ok(reference::numbers(vectors.f_index(&at.map(Some))?)?.f_to_kind(kind)?)
    }

    /// See [`crate::backend::Backend::is_windowed`].
    pub(in crate::cuda) fn is_windowed(&self, id: CacheId) -> bool {
        self.layers[id.layer].caches[id.cache].is_windowed
    }

    /// Those of each layer.
    pub(in crate::cuda) fn caches(&self) -> Vec<Vec<DeviceCache>> {
        let shared = |cache: &DeviceCache| DeviceCache { pages: cache.pages.clone(), view: cache.view.shallow_clone(), ..*cache };
        self.layers.iter().map(|layer| layer.caches.iter().map(shared).collect()).collect()
    }

    /// A recurrent state in every slot: `[slots, numbers]`.
    pub(in crate::cuda) fn all_states(&self, id: CacheId) -> &Tensor {
        &self.layers[id.layer].caches[id.cache].view
    }

    /// The cache that a layer's kernels use.
    pub(super) fn first_cache(&self, layer: usize) -> &DeviceCache {
        &self.layers[self.layers[layer].source].caches[0]
    }
}
