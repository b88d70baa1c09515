//! Which pages of a block hold each cache. The pool, transfers and storage see only equal pages (`docs/design/kv-cache.md`).
//!
//! Caches take consecutive pages in the order of their layers. A cache of entries takes the fewest pages that hold a block's entries
//! in equal numbers, so that each is the page of an ordinary cache with smaller blocks. `page_size` chooses the layout.
//!
//! Beside recurrent states, which make pages large, all caches of a sparse layer share one page.

use std::ops::Range;

use millrace_types::layout::{KvDtype, KvLayout, Windows};

use super::{Cache, ModelSpec};

/// A cache begins at a multiple of this in a page that it shares.
const SHARED_ALIGN: usize = 64;

/// The pages of all caches of a whole model. With LongRoPE a block has these twice.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageMap {
    layout: KvLayout,
    caches: Vec<CachePages>,
    /// The index of each layer's first cache, then their number.
    starts: Vec<usize>,
}

/// A cache and its pages. A page of entries is `[parts, heads, page_entries]` vectors, then padding.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct CachePages {
    /// As the whole model has it.
    pub cache: Cache,
    /// Of a block. A state has one.
    pub pages: Range<usize>,
    /// Entries of each page; 1 for a state.
    pub page_entries: usize,
    /// Where it begins in its page: 0, unless it shares that with earlier caches of its layer.
    pub offset: usize,
}

/// Bytes of one block, by how long a sequence keeps them.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct BlockBytes {
    /// Entries that stay.
    pub full: usize,
    /// Entries that go when the window has passed them.
    pub window: usize,
    /// Recurrent states.
    pub state: usize,
}

impl ModelSpec {
    /// For a whole model's `layout`, from [`crate::Checkpoint::kv_layout`]. It is the same for all ranks.
    pub fn page_map(&self, layout: KvLayout) -> PageMap {
        let (mut caches, mut starts, mut end) = (Vec::new(), vec![0], 0);
        let block_tokens = usize::from(layout.block_tokens);
        for layer in self.model_caches() {
            let (is_shared, first, mut offset) = (self.shares_page(&layer), end, 0);
            for cache in layer {
                let count = page_count(&cache, layout).expect("the layout is that of the model");
                let block_entries = cache.entries().map_or(1, |entries| block_tokens / entries.tokens_per_entry);
                let pages = if is_shared { first..first + 1 } else { end..end + count };
                let taken = if is_shared { shared_bytes(&cache, block_tokens, layout.dtype) } else { 0 };
                end = pages.end;
                caches.push(CachePages { cache, pages, page_entries: block_entries / count, offset });
                offset += taken;
            }
            starts.push(caches.len());
        }
        PageMap { layout, caches, starts }
    }

    /// Whether a layer with these caches has them all in one page.
    pub(super) fn shares_page(&self, caches: &[Cache]) -> bool {
        let is_gathered = |cache: &Cache| cache.entries().is_some_and(|entries| entries.gathered);
        !self.placement.recurrent_layers.is_empty() && caches.first().is_some_and(is_gathered)
    }

    /// The window pages of such a layout; `None` if no window is shorter than the context.
    pub fn kv_windows(&self, layout: KvLayout) -> Option<Windows> {
        let map = self.page_map(layout);
        let of_pages = map.first_caches().map(Cache::window);
        Windows::new(&layout, &of_pages.collect::<Vec<_>>(), self.max_positions)
    }

    /// The pages that a node keeps only where a prefix may end: the sliding windows, or else the recurrent states.
    pub fn kv_windows_or_states(&self, layout: KvLayout) -> Option<Windows> {
        let map = self.page_map(layout);
        let is_state = map.first_caches().map(|cache| cache.entries().is_none());
        self.kv_windows(layout).or_else(|| Windows::of_states(&layout, &is_state.collect::<Vec<_>>()))
    }

    /// What a block of such a layout holds without padding. A window as long as the context counts as none.
    pub fn kv_block_bytes(&self, layout: KvLayout) -> BlockBytes {
        let (mut all, versions) = (BlockBytes::default(), 1 + usize::from(self.long_rope().is_some()));
        for cache in self.model_caches().iter().flatten() {
            *match cache {
                Cache::State(_) => &mut all.state,
                _ if cache.window().is_some_and(|window| window < self.max_positions) => &mut all.window,
                _ => &mut all.full,
            } += versions * cache.block_bytes(layout.block_tokens.into(), layout.dtype);
        }
        all
    }
}

impl PageMap {
    /// Pages of all caches.
    pub fn page_count(&self) -> usize {
        self.caches.last().map_or(0, |last| last.pages.end)
    }

    /// The caches of some of the model's layers, in order.
    pub fn caches(&self, layers: Range<usize>) -> &[CachePages] {
        &self.caches[self.starts[layers.start]..self.starts[layers.end]]
    }

    /// The caches of one of the model's layers.
    pub fn of(&self, layer: usize) -> &[CachePages] {
        self.caches(layer..layer + 1)
    }

    /// The pages of some of the model's layers, which may be none.
    pub fn pages(&self, layers: Range<usize>) -> Range<usize> {
        let first_page = |layer: usize| self.caches.get(self.starts[layer]).map_or(self.page_count(), |first| first.pages.start);
        first_page(layers.start)..first_page(layers.end)
    }

    /// The most pages that one layer has.
    pub fn layer_pages_max(&self) -> usize {
        (1..self.starts.len()).map(|end| self.pages(end - 1..end).len()).max().unwrap_or(0)
    }

    /// Those of some layers' pages that hold recurrent states.
    pub fn state_pages(&self, layers: Range<usize>) -> impl Iterator<Item = usize> {
        self.caches(layers).iter().filter(|placed| placed.cache.entries().is_none()).map(|placed| placed.pages.start)
    }

    /// Whether every cache has one page, and attention kernels read every page of entries in the shape that the layout states.
    pub fn is_plain(&self) -> bool {
        let KvLayout { parts, kv_heads, .. } = self.layout;
        let stated = (parts, kv_heads.into(), self.layout.head_dim.into(), false);
        let mut all = self.caches.iter().filter_map(|placed| placed.cache.entries()).peekable();
        all.peek().is_some() && all.all(|entries| (entries.parts, entries.heads, entries.dim, entries.gathered) == stated)
    }

    /// The type of the entries.
    pub fn dtype(&self) -> KvDtype {
        self.layout.dtype
    }

    /// The first cache in each page.
    fn first_caches(&self) -> impl Iterator<Item = &Cache> {
        self.caches.iter().filter(|placed| placed.offset == 0).flat_map(|placed| placed.pages.clone().map(|_| &placed.cache))
    }
}

impl CachePages {
    /// Entries of a block.
    pub fn block_entries(&self) -> usize {
        self.pages.len() * self.page_entries
    }
}

/// What a cache takes of a page that it shares.
pub(super) fn shared_bytes(cache: &Cache, block_tokens: usize, dtype: KvDtype) -> usize {
    cache.block_bytes(block_tokens, dtype).next_multiple_of(SHARED_ALIGN)
}

/// The pages that a cache takes of each block. `None` if a page holds not even one entry, or not the state.
pub(super) fn page_count(cache: &Cache, layout: KvLayout) -> Option<usize> {
    match cache {
        Cache::State(state) => (state.bytes() <= layout.cell_bytes()).then_some(1),
        Cache::Entries(entries) => {
            let block_entries = usize::from(layout.block_tokens) / entries.tokens_per_entry;
            let fitting = (layout.cell_bytes() / entries.bytes(layout.dtype)).min(block_entries);
            (1..=fitting).rev().find(|each| block_entries.is_multiple_of(*each)).map(|each| block_entries / each)
        }
    }
}
