//! Compares cached block hashes with plain ones, and checks what is reused and what is evicted.

use millrace_types::identity::{Fingerprint, TenantKey, block_names};
use millrace_types::sampling::mix;

use super::*;

const BLOCK_TOKENS: usize = 4;
const SEGMENT_TOKENS: usize = SEGMENT_BLOCKS * BLOCK_TOKENS;

#[derive(Clone, Default)]
struct Conversation {
    key: u8,
    model: u8,
    salt: u8,
    tokens: Vec<TokenId>,
    /// Sorted by position.
    spans: Vec<Span>,
}

impl Conversation {
    fn of(key: u8, tokens: impl IntoIterator<Item = TokenId>) -> Self {
        Self { key, tokens: tokens.into_iter().collect(), ..Self::default() }
    }

    fn owner(&self) -> Owner {
        TenantKey([self.key; 32]).owner()
    }

    fn root(&self) -> Chain {
        Chain::new(TenantKey([self.key; 32]), &Fingerprint([self.model; 32]), &[self.salt])
    }

    /// Neighbouring spans with one digest are the tiles of one image.
    fn images(&self) -> PromptImages {
        let mut images = PromptImages::default();
        for tiles in self.spans.chunk_by(|a, b| a.1 == b.1) {
            let image = PromptImage {
                digest: tiles[0].1,
                spans: tiles.iter().map(|(start, _)| *start).collect(),
                ..PromptImage::default()
            };
            images.images.push(image);
        }
        images
    }

    fn plain(&self) -> Vec<BlockHash> {
        let full = self.tokens.len() / BLOCK_TOKENS * BLOCK_TOKENS;
        block_names(&self.root().with_images(&self.images()), &self.tokens[..full], BLOCK_TOKENS)
    }

    fn cached(&self, cache: &HashCache) -> Vec<BlockHash> {
        let images = &self.images();
        cache.hashes(Prompt { owner: self.owner(), root: self.root(), images, tokens: &self.tokens, block_tokens: BLOCK_TOKENS })
    }

    /// The cache's entries under the keys of this conversation's segments.
    fn stored(&self, cache: &HashCache) -> Vec<Arc<Segment>> {
        self.plain().iter().step_by(SEGMENT_BLOCKS).filter_map(|key| cache.lock().peek(key).cloned()).collect()
    }

    fn change(&mut self, random: &mut Random) {
        // Half of the changes are next to a segment's edge.
        let edge = (random.below(6) * SEGMENT_TOKENS + random.below(2 * BLOCK_TOKENS + 1)).saturating_sub(BLOCK_TOKENS);
        let at = if random.below(2) == 0 { edge.min(self.tokens.len()) } else { random.below(self.tokens.len() + 1) };
        let span = random.below(self.spans.len().max(1));
        match random.below(12) {
            0 => self.tokens.truncate(at),
            1 if at < self.tokens.len() => self.tokens[at] ^= 1,
            2 => self.tokens.insert(at, 7),
            3 => self.key ^= 1,
            4 => self.model ^= 1,
            5 => self.salt ^= 1,
            6 => self.spans.push((at as u32, [random.below(2) as u8; 32])),
            7 if !self.spans.is_empty() => self.spans[span].1[0] ^= 1,
            8 if !self.spans.is_empty() => self.spans[span].0 += 1,
            9 if !self.spans.is_empty() => drop(self.spans.remove(span)),
            // Equal tokens make segments that differ only in what came before them.
            _ => self.tokens.extend(vec![random.below(2) as TokenId; random.below(2 * SEGMENT_TOKENS)]),
        }
        self.spans.sort_unstable();
    }
}

struct Random(u64);

impl Random {
    fn below(&mut self, end: usize) -> usize {
        self.0 += 1;
        (mix(self.0) % end as u64) as usize
    }
}

#[test]
fn cached_hashes_equal_plain_ones_over_edits_branches_truncations_salts_and_images() {
    for seed in 0..40 {
        let mut random = Random(seed << 32);
        // The small cache evicts all the time.
        let cache = HashCache::new(if seed % 4 == 0 { 16 << 10 } else { 16 << 20 });
        let mut branches = vec![Conversation::of(0, vec![0; 3 * SEGMENT_TOKENS])];
        for step in 0..150 {
            let mut conversation = branches[branches.len() - 1 - random.below(branches.len().min(4))].clone();
            conversation.change(&mut random);
            assert_eq!(conversation.cached(&cache), conversation.plain(), "seed {seed}, step {step}");
            branches.push(conversation);
        }
    }
}

#[test]
fn a_turn_reuses_the_segments_of_the_one_before() {
    let cache = HashCache::new(1 << 20);
    let mut conversation = Conversation::of(1, 0..3 * SEGMENT_TOKENS as TokenId + 9);
    conversation.spans.push((300, [1; 32]));
    conversation.cached(&cache);
    let before = conversation.stored(&cache);
    conversation.spans.push((conversation.tokens.len() as u32, [2; 32]));
    conversation.tokens.extend([5; SEGMENT_TOKENS]);
    conversation.cached(&cache);
    let after = conversation.stored(&cache);
    assert_eq!([before.len(), after.len()], [3, 4]);
    assert!(before.iter().zip(&after).all(|(before, after)| Arc::ptr_eq(before, after)), "a segment was hashed again");
}

#[test]
fn tenants_share_nothing_and_cannot_evict_a_smaller_one() {
    const BYTES_MAX: usize = 64 << 10;
    let cache = HashCache::new(BYTES_MAX);
    let small = Conversation::of(1, 0..4 * SEGMENT_TOKENS as TokenId);
    small.cached(&cache);
    let others = [Conversation { key: 2, ..small.clone() }, Conversation { salt: 1, ..small.clone() }];
    assert!(others.iter().all(|other| other.stored(&cache).is_empty()));
    let flood = Conversation::of(2, 0..500 * SEGMENT_TOKENS as TokenId);
    flood.cached(&cache);
    assert_eq!(small.stored(&cache).len(), 4);
    let kept = flood.stored(&cache).len();
    assert!(kept > 0 && (kept + 4) * SEGMENT_BLOCKS * (BLOCK_TOKENS * 4 + 16) <= BYTES_MAX, "{kept} segments");
    cache.retain_tenants(|owner| owner == flood.owner().0);
    assert_eq!([small.stored(&cache).len(), flood.stored(&cache).len()], [0, kept]);
}
