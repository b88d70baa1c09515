//! Which bytes of a block one rank computes. Blocks have the same layout for any number of ranks, so each rank works on runs of their pages.
//!
//! A device keeps only those runs. There each cache of a block is in one piece, however many pages it has on the host: a state of the
//! rank's shape, or `[parts, the rank's heads, entries of a block]` vectors. Windowed caches are together in a slot of their own.

use std::ops::Range;

use millrace_types::layout::{KvLayout, KvParts};

use super::{Cache, CachePages, Entries, ModelSpec, PageMap, Placement, Rank, State};

/// Each cache on a device begins at a multiple of this.
const CACHE_ALIGN: usize = 64;

/// One rank's part of every block.
#[derive(Debug, Clone)]
pub struct KvShard {
    whole: KvLayout,
    placement: Placement,
    layers: Range<usize>,
    map: PageMap,
    /// Of each of the rank's pages.
    runs: Vec<Vec<PageRun>>,
    /// For each of the rank's caches, whether it is windowed, and where it begins in a device's slot of that kind.
    places: Vec<(bool, usize)>,
    /// Of a full slot and of a window slot.
    slot_bytes: [usize; 2],
    is_whole: bool,
}

/// Neighbouring bytes of a page that one rank works on.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct PageRun {
    /// Where they are in the whole page.
    pub host: Range<usize>,
    /// Where they begin in the cache on a device.
    pub local: usize,
    /// `None` for a part of a recurrent state.
    pub entries: Option<RunEntries>,
    /// False if a lower rank has the same bytes.
    pub owned: bool,
    /// The [`CachePages::offset`] of its cache, which tells the caches of a page apart.
    pub cache_offset: usize,
}

/// The entries of which a run has one vector each.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct RunEntries {
    /// The block's index of the first.
    pub first: usize,
    /// Bytes of a vector.
    pub bytes: usize,
    /// See [`Entries::tokens_per_entry`].
    pub tokens_per_entry: usize,
}

impl KvShard {
    /// For a rank's spec, or a whole one. `whole` is the layout of the whole model.
    pub fn new(spec: &ModelSpec, whole: KvLayout) -> Self {
        Self::placed(spec, whole, false)
    }

    /// As a GPU keeps it: recurrent states count as windows, because a token reads only that of the token before it.
    pub fn on_device(spec: &ModelSpec, whole: KvLayout) -> Self {
        Self::placed(spec, whole, true)
    }

    fn placed(spec: &ModelSpec, whole: KvLayout, states_slide: bool) -> Self {
        let (placement, map) = (spec.placement.clone(), spec.page_map(whole));
        let (layers, rank) = (placement.first_layer..placement.first_layer + spec.layers.len(), placement.rank);
        let of_cache = |placed: &CachePages| match &placed.cache {
            Cache::State(state) => vec![state_runs(rank, state)],
            Cache::Entries(entries) => {
                (0..placed.pages.len()).map(|page| entry_runs(rank, (placed, entries), page, whole)).collect()
            }
        };
        let mut runs: Vec<Vec<PageRun>> = Vec::new();
        for placed in map.caches(layers.clone()) {
            match runs.last_mut().filter(|_| placed.offset > 0) {
                Some(shared) => shared.extend(of_cache(placed).concat()),
                None => runs.extend(of_cache(placed)),
            }
        }
        // Only then are a device's bytes the same as the host's.
        let slides = |cache: &Cache| {
            cache.entries().map_or(states_slide, |entries| entries.window.is_some_and(|window| window < spec.max_positions))
        };
        let caches = || spec.layers.iter().flat_map(|layer| &layer.caches);
        let is_plain = map.is_plain() && map.layer_pages_max() == 1 && map.page_count() == layers.len();
        let is_whole = rank.parallel.world() == 1 && is_plain && !caches().any(slides);
        let (mut places, mut slot_bytes) = (Vec::new(), [0; 2]);
        for cache in caches() {
            let bytes = cache.block_bytes(whole.block_tokens.into(), whole.dtype).next_multiple_of(CACHE_ALIGN);
            let end = &mut slot_bytes[usize::from(slides(cache))];
            places.push((slides(cache), *end));
            *end += if is_whole { whole.cell_bytes() } else { bytes };
        }
        Self { whole, placement, layers, map, runs, places, slot_bytes, is_whole }
    }

    /// The layout of a pool that holds only this rank's part, as a device's does. Unless the model's pages are
    /// [plain](PageMap::is_plain), it states only the size of a block and its tokens.
    pub fn layout(&self) -> KvLayout {
        let (pages, versions) = (self.own_pages().len().max(1), self.versions().count());
        let plain = KvLayout { kv_heads: self.placement.rank.kv_heads(self.whole.kv_heads.into()).len() as u16, ..self.whole };
        if self.map.is_plain() {
            return KvLayout { layers: (versions * pages) as u16, ..plain };
        }
        let (bytes, least) = (self.slot_bytes(), KvLayout { parts: KvParts::Latent, kv_heads: 1, ..self.whole });
        let layers = bytes.div_ceil(least.cell_bytes()).max(1);
        let of = |head_dim| KvLayout { layers: (versions * layers) as u16, head_dim, ..least };
        (1..least.head_dim).map(of).find(|own| own.block_bytes() >= versions * bytes).unwrap_or(of(least.head_dim))
    }

    /// The layout that it was made for.
    pub fn whole_layout(&self) -> KvLayout {
        self.whole
    }

    /// Whether the rank has all of every block, and that has one plain page for each layer and no window.
    pub fn is_whole(&self) -> bool {
        self.is_whole
    }

    /// The model's layers that the rank computes.
    pub fn layers(&self) -> Range<usize> {
        self.layers.clone()
    }

    /// Of the whole model.
    pub fn map(&self) -> &PageMap {
        &self.map
    }

    /// The caches of one of the rank's layers, which it counts from its first.
    pub fn caches_of(&self, layer: usize) -> &[CachePages] {
        self.map.of(self.layers.start + layer)
    }

    /// Its heads, of those of a whole model's cache.
    pub fn heads(&self, entries: &Entries) -> Range<usize> {
        self.placement.rank.kv_heads(entries.heads)
    }

    /// The pages of its layers, without LongRoPE's second version.
    pub fn own_pages(&self) -> Range<usize> {
        self.map.pages(self.layers())
    }

    /// Its pages of a block, ascending. With LongRoPE it has each twice.
    pub fn pages(&self) -> impl Iterator<Item = usize> + use<> {
        let own = self.own_pages();
        self.versions().flat_map(move |first| first + own.start..first + own.end)
    }

    /// Whether one of the rank's caches, counted over all its layers, is in a device's window slot, and where it begins in its slot.
    pub fn cache_place(&self, cache: usize) -> (bool, usize) {
        self.places[cache]
    }

    /// Bytes of a device's block with its window, without LongRoPE's second version.
    pub fn slot_bytes(&self) -> usize {
        self.slot_bytes[0] + self.slot_bytes[1]
    }

    /// Those of them that are its window.
    pub fn window_bytes(&self) -> usize {
        self.slot_bytes[1]
    }

    /// Its runs of a page of the block; none if the page is another stage's.
    pub fn runs(&self, page: usize) -> &[PageRun] {
        let own = (page % self.map.page_count()).checked_sub(self.own_pages().start);
        own.and_then(|page| self.runs.get(page)).map_or(&[], Vec::as_slice)
    }

    /// The bytes of a page that the rank needs.
    pub fn reads(&self, page: usize) -> Vec<Range<usize>> {
        joined(self.runs(page).iter().map(|run| run.host.clone()))
    }

    /// The bytes of a page that come from this rank, and no other, when these tokens of the block are computed.
    pub fn writes(&self, page: usize, tokens: Range<usize>) -> Vec<Range<usize>> {
        joined(self.runs(page).iter().filter(|run| run.owned).map(|run| run.of_tokens(&tokens)).map(|(host, _)| host))
    }

    /// The first page of each version of the KV.
    fn versions(&self) -> impl Iterator<Item = usize> + use<> {
        (0..usize::from(self.whole.layers)).step_by(self.map.page_count().max(1))
    }
}

impl PageRun {
    /// What these tokens of the block change of [`Self::host`], and where that begins in the cache on a device.
    pub fn of_tokens(&self, tokens: &Range<usize>) -> (Range<usize>, usize) {
        let part = self.entries.map_or(0..self.host.len(), |RunEntries { first, bytes, tokens_per_entry }| {
            let offset = |token: usize| ((token / tokens_per_entry).saturating_sub(first) * bytes).min(self.host.len());
            offset(tokens.start)..offset(tokens.end)
        });
        (self.host.start + part.start..self.host.start + part.end, self.local + part.start)
    }
}

/// Of one of a cache's pages: one run for the keys of each head, then one for its values.
fn entry_runs(rank: Rank, (placed, entries): (&CachePages, &Entries), page: usize, whole: KvLayout) -> Vec<PageRun> {
    let (total, vector) = (entries.heads, whole.dtype.vector_bytes(entries.dim));
    let (bytes, replicas) = (placed.page_entries * vector, (rank.parallel.tensor / total).max(1));
    let runs = (0..entries.parts.count()).flat_map(|part| rank.kv_heads(total).map(move |head| part * total + head));
    let run = |(index, run): (usize, usize)| PageRun {
        host: placed.offset + run * bytes..placed.offset + (run + 1) * bytes,
        local: (index * placed.pages.len() + page) * bytes,
        entries: Some(RunEntries { first: page * placed.page_entries, bytes: vector, tokens_per_entry: entries.tokens_per_entry }),
        owned: rank.tensor.is_multiple_of(replicas),
        cache_offset: placed.offset,
    };
    runs.enumerate().map(run).collect()
}

/// The rank's share of each part, and the count of tokens. Joined, they are a state of the rank's shape.
fn state_runs(rank: Rank, state: &State) -> Vec<PageRun> {
    let (float, before) = (size_of::<f32>(), rank.tensor.checked_sub(1).map(|tensor| Rank { tensor, ..rank }.ranges(&state.parts)));
    let floats =
        rank.ranges(&state.parts).into_iter().enumerate().map(|(part, range)| {
            (range.start * float..range.end * float, before.as_ref().is_none_or(|before| before[part] != range))
        });
    let count = (state.bytes() - float..state.bytes(), rank.tensor == 0);
    let run = |local: &mut usize, (host, owned): (Range<usize>, bool)| {
        *local += host.len();
        Some(PageRun { local: *local - host.len(), host, entries: None, owned, cache_offset: 0 })
    };
    floats.chain([count]).scan(0, run).collect()
}

/// Ascending ranges, with neighbours made one.
fn joined(ranges: impl Iterator<Item = Range<usize>>) -> Vec<Range<usize>> {
    let mut all: Vec<Range<usize>> = Vec::new();
    for range in ranges.filter(|range| !range.is_empty()) {
        match all.last_mut() {
            Some(last) if last.end == range.start => last.end = range.end,
            _ => all.push(range),
        }
    }
    all
}
