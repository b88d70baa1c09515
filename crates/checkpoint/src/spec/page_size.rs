//! Chooses the page size and the block size of a model whose caches differ in size.
//!
//! The choice is the shortest block, and in it the largest page, that wastes at most a tenth. Full pages and window pages each stay
//! within that, because a long sequence has little but the first and a short one mostly the second. The choice is part of the
//! fingerprint, so it must not change for a model that a release has served.

use millrace_types::layout::{KvDtype, KvLayout, KvParts};

use super::page_map::{page_count, shared_bytes};
use super::{Cache, ModelSpec};

/// Most tokens that a block is raised to. A multiple of every block size that can be asked for.
pub(crate) const BLOCK_TOKENS_MAX: usize = 1 << 15;
/// Bytes that are kept for each byte of a cache, at most.
const PADDED_MAX: f64 = 1.1;
/// What a page costs beside its bytes: its lock in the pool, its checksum on the wire and on disk.
const PAGE_OVERHEAD_BYTES: usize = 32;
/// A page is a multiple of this, so that the pool needs no padding to align it.
const PAGE_ALIGN: usize = 64;
/// The CPU's attention kernels take so many tokens at a time.
const TILE_TOKENS: usize = 16;
/// For the sake of whole tiles, a block grows at most so many times, and to at most a quarter of a window.
const TILE_GROWTH_MAX: usize = 8;
/// Block sizes that are tried.
const BLOCK_SIZES: usize = 64;
/// Without any entries, a block has a token for so many bytes of a state.
const STATE_TOKEN_BYTES: usize = 1024;
/// The widest vector that a layout states.
const VECTOR_LEN_MAX: usize = 1 << 14;

/// The distinct caches of a model, and how many it has of each.
struct Census {
    caches: Vec<(Cache, usize)>,
    dtype: KvDtype,
    /// Copies of all pages in a block.
    versions: usize,
}

/// A layout that holds the caches.
#[derive(Clone, Copy)]
struct Candidate {
    layout: KvLayout,
    /// Bytes kept for each byte of a cache, in the worse of the two kinds of page.
    padded: f64,
    /// Whether the pages that attention kernels read hold whole tiles.
    tiled: bool,
}

impl ModelSpec {
    /// The layout of a whole model, with blocks of a multiple of `block_tokens` tokens. Where no layout is within a tenth, as with
    /// vectors of a few bytes, it is the one with the least padding.
    ///
    /// A checkpoint's is [`crate::Checkpoint::kv_layout`].
    pub fn kv_layout(&self, dtype: KvDtype, block_tokens: u16) -> KvLayout {
        let census = Census::of(self, dtype);
        if self.layers.iter().any(|layer| self.shares_page(&layer.caches)) {
            return census.shared(self, block_tokens.max(1).into());
        }
        census.alike(block_tokens).unwrap_or_else(|| census.search(block_tokens.max(1).into()))
    }
}

impl Census {
    fn of(spec: &ModelSpec, dtype: KvDtype) -> Self {
        let mut caches: Vec<(Cache, usize)> = Vec::new();
        for cache in spec.layers.iter().flat_map(|layer| &layer.caches) {
            match caches.iter_mut().find(|(known, _)| known == cache) {
                Some((_, count)) => *count += 1,
                None => caches.push((cache.clone(), 1)),
            }
        }
        Self { caches, dtype, versions: 1 + usize::from(spec.long_rope().is_some()) }
    }

    /// One page for each cache, if all have one entry of the same shape for each token.
    fn alike(&self, block_tokens: u16) -> Option<KvLayout> {
        let shape = |cache: &Cache| cache.entries().map(|it| (it.parts, it.heads, it.dim, it.tokens_per_entry));
        let (parts, heads, dim, _) = shape(&self.caches.first()?.0)?;
        let layers = (self.versions * self.caches.iter().map(|(_, count)| count).sum::<usize>()).try_into().ok()?;
        let (kv_heads, head_dim) = (heads.try_into().ok()?, dim.try_into().ok()?);
        let layout = KvLayout { layers, parts, kv_heads, head_dim, block_tokens, dtype: self.dtype };
        self.caches.iter().all(|(cache, _)| shape(cache) == Some((parts, heads, dim, 1))).then_some(layout)
    }

    /// One page for each state, and one for all caches of each sparse layer, in the first block in which those are as large as a state.
    fn shared(&self, spec: &ModelSpec, asked: usize) -> KvLayout {
        let sparse = || spec.layers.iter().map(|layer| &layer.caches).filter(|caches| spec.shares_page(caches));
        let layer_bytes = |tokens: usize| {
            let bytes = |caches: &Vec<Cache>| caches.iter().map(|cache| shared_bytes(cache, tokens, self.dtype)).sum::<usize>();
            sparse().map(bytes).max().unwrap_or(0)
        };
        let step = self.step(asked);
        let mut sizes = (step..=BLOCK_TOKENS_MAX).step_by(step);
        let tokens = sizes.find(|tokens| layer_bytes(*tokens) >= self.state_bytes()).unwrap_or(BLOCK_TOKENS_MAX / step * step);
        let bytes = layer_bytes(tokens).max(self.state_bytes());
        let page = (1..=PAGE_ALIGN).find_map(|times| self.page_of(times * bytes, tokens)).expect("some multiple is aligned");
        let states: usize = self.caches.iter().filter(|(cache, _)| cache.entries().is_none()).map(|(_, count)| count).sum();
        KvLayout { layers: (states + sparse().count()) as u16, ..page }
    }

    /// Blocks have a multiple of so many tokens.
    fn step(&self, asked: usize) -> usize {
        let entries = self.caches.iter().filter_map(|(cache, _)| cache.entries());
        let step = entries.fold(asked, |step, entries| least_multiple(step, entries.tokens_per_entry));
        assert!(step <= BLOCK_TOKENS_MAX, "tokens of an entry are bounded when the configuration is read");
        step
    }

    /// Of the largest state.
    fn state_bytes(&self) -> usize {
        let states = self.caches.iter().filter(|(cache, _)| cache.entries().is_none());
        states.map(|(cache, _)| cache.block_bytes(1, self.dtype)).max().unwrap_or(0)
    }

    fn search(&self, asked: usize) -> KvLayout {
        let entries = || self.caches.iter().filter_map(|(cache, _)| cache.entries());
        let step = self.step(asked);
        let first = (self.state_tokens().min(BLOCK_TOKENS_MAX) / step).max(1) * step;
        let sizes = (first..=BLOCK_TOKENS_MAX).step_by(step).take(BLOCK_SIZES);
        let candidates = || sizes.clone().flat_map(|tokens| self.candidates(tokens, asked.min(TILE_TOKENS)));
        let tiled_tokens_max = entries().filter_map(|it| Some(it.window? / 4)).fold(TILE_GROWTH_MAX * first, usize::min).max(first);
        let short = candidates().take_while(|candidate| usize::from(candidate.layout.block_tokens) <= tiled_tokens_max);
        let within = short.filter(|candidate| candidate.tiled).chain(candidates()).find(|candidate| candidate.padded <= PADDED_MAX);
        let best = within.or_else(|| candidates().min_by(|a, b| a.padded.total_cmp(&b.padded)));
        best.expect("a page of the largest cache holds any").layout
    }

    /// The tokens whose widest entries are as large as the largest state. A shorter block would be mostly states.
    fn state_tokens(&self) -> usize {
        let entries = self.caches.iter().filter_map(|(cache, _)| cache.entries());
        self.state_bytes() / entries.map(|it| it.bytes(self.dtype).div_ceil(it.tokens_per_entry)).max().unwrap_or(STATE_TOKEN_BYTES)
    }

    /// The layouts with blocks of `tokens` tokens whose page some cache fills, the largest page first.
    fn candidates(&self, tokens: usize, tile: usize) -> impl Iterator<Item = Candidate> {
        let fills = |(cache, _): &(Cache, usize)| {
            let (bytes, entries) =
                (cache.block_bytes(tokens, self.dtype), cache.entries().map_or(1, |it| tokens / it.tokens_per_entry));
            (1..=entries).filter(move |pages| entries.is_multiple_of(*pages)).map(move |pages| bytes / pages)
        };
        let mut sizes: Vec<usize> = self.caches.iter().flat_map(fills).chain([PAGE_ALIGN]).collect();
        sizes.sort_unstable_by(|a, b| b.cmp(a));
        sizes.dedup();
        sizes.into_iter().filter_map(move |bytes| self.candidate(self.page_of(bytes, tokens)?, tile))
    }

    /// A layout that says nothing but the size of a page: the least that is aligned and has `bytes`.
    fn page_of(&self, bytes: usize, tokens: usize) -> Option<KvLayout> {
        let heads = bytes.div_ceil(tokens * self.dtype.vector_bytes(VECTOR_LEN_MAX));
        let page_bytes = |dim: usize| heads * tokens * self.dtype.vector_bytes(dim);
        let too_short = bytes / page_bytes(VECTOR_LEN_MAX).div_ceil(VECTOR_LEN_MAX);
        let fits = |dim: &usize| page_bytes(*dim) >= bytes && page_bytes(*dim).is_multiple_of(PAGE_ALIGN);
        let head_dim = (too_short.saturating_sub(2).max(1)..=VECTOR_LEN_MAX).find(fits)? as u16;
        let (kv_heads, block_tokens) = (heads.try_into().ok()?, tokens.try_into().ok()?);
        Some(KvLayout { layers: 0, parts: KvParts::Latent, kv_heads, head_dim, block_tokens, dtype: self.dtype })
    }

    /// `None` if a cache does not fit such pages, or a block would have too many.
    fn candidate(&self, page: KvLayout, tile: usize) -> Option<Candidate> {
        let tokens = usize::from(page.block_tokens);
        let (mut pages, mut bytes, mut tiled) = ([0; 2], [0; 2], true);
        for (cache, count) in &self.caches {
            let (each, kind) = (page_count(cache, page)?, usize::from(cache.window().is_some()));
            pages[kind] += count * each;
            bytes[kind] += count * cache.block_bytes(tokens, self.dtype);
            tiled &= cache.entries().is_none_or(|entries| entries.gathered || (tokens / each).is_multiple_of(tile));
        }
        let padded = |kind: usize| (pages[kind] * (page.cell_bytes() + PAGE_OVERHEAD_BYTES)) as f64 / bytes[kind].max(1) as f64;
        let layers = (self.versions * (pages[0] + pages[1])).try_into().ok()?;
        Some(Candidate { layout: KvLayout { layers, ..page }, padded: padded(0).max(padded(1)), tiled })
    }
}

fn least_multiple(a: usize, b: usize) -> usize {
    (1..=b).map(|times| a * times).find(|multiple| multiple.is_multiple_of(b)).unwrap_or(a)
}
