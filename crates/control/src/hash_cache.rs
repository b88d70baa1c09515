//! Remembers the block hashes of prompts, so that a conversation's next turn hashes only what is new.
//!
//! A prompt is cut into segments of [`SEGMENT_BLOCKS`] blocks. A segment is stored under the hash of its first block, which depends on
//! the tenant's key, the model, the salt and all earlier tokens and images. Its own tokens and images are compared, not hashed.

#[cfg(test)]
mod tests;

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use millrace_host::FairCache;
use millrace_types::identity::{Chain, Owner};
use millrace_types::ids::{BlockHash, TokenId};
use millrace_types::message::{PromptImage, PromptImages};

/// A hit costs one block hash for so many blocks. The blocks after a prompt's last whole segment are always hashed.
const SEGMENT_BLOCKS: usize = 64;

/// The block hashes of all tenants and models of a process. Clones share them.
///
/// When it is full, the tenant that has the most loses what it has used least lately.
#[derive(Clone)]
pub struct HashCache(Arc<Mutex<FairCache<BlockHash, Arc<Segment>>>>);

/// All that the block hashes of a prompt depend on.
pub(crate) struct Prompt<'a> {
    /// The tenant.
    pub owner: Owner,
    /// The empty chain of the tenant, the model and the salt.
    pub root: Chain,
    pub images: &'a PromptImages,
    pub tokens: &'a [TokenId],
    pub block_tokens: usize,
}

/// The position of an image's span, and that image's digest.
type Span = (u32, [u8; 32]);

struct Segment {
    tokens: Box<[TokenId]>,
    /// The spans that begin in it.
    spans: Box<[Span]>,
    hashes: Box<[BlockHash]>,
    /// The chain after its last block, which knows of no later image.
    end: Chain,
}

impl std::fmt::Debug for HashCache {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("HashCache(..)")
    }
}

impl HashCache {
    /// An empty cache.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(FairCache::new(bytes_max))))
    }

    /// Forgets the prompts of the other tenants.
    pub fn retain_tenants(&self, kept: impl Fn(u64) -> bool) {
        self.lock().retain_tenants(kept);
    }

    /// The hashes of the prompt's full blocks. Its images must be in order. O(tokens).
    pub(crate) fn hashes(&self, prompt: Prompt) -> Vec<BlockHash> {
        let Prompt { owner, root: mut chain, images, tokens, block_tokens } = prompt;
        let all_spans: Vec<Span> = images.spans().map(|(span, image)| (span.start, image.digest)).collect();
        let mut later_spans = all_spans.as_slice();
        let mut hashes = Vec::with_capacity(tokens.len() / block_tokens);
        for tokens in tokens.chunks(SEGMENT_BLOCKS * block_tokens) {
            let end = hashes.len() * block_tokens + tokens.len();
            let (spans, rest) = later_spans.split_at(later_spans.partition_point(|(start, _)| (*start as usize) < end));
            later_spans = rest;
            chain = chain.with_images(&images_of(spans));
            if tokens.len() < SEGMENT_BLOCKS * block_tokens {
                hashes.extend(tokens.chunks_exact(block_tokens).map(|block| chain.push(block)));
                break;
            }
            let segment = self.segment(owner, chain, tokens, spans);
            hashes.extend_from_slice(&segment.hashes);
            chain = segment.end.clone();
        }
        hashes
    }

    /// Finds or computes the whole segment that follows `chain`.
    fn segment(&self, owner: Owner, mut chain: Chain, tokens: &[TokenId], spans: &[Span]) -> Arc<Segment> {
        let block_tokens = tokens.len() / SEGMENT_BLOCKS;
        let (first_block, other_blocks) = tokens.split_at(block_tokens);
        let key = chain.push(first_block);
        let known = self.lock().get(&key).cloned();
        if let Some(known) = known.filter(|known| *known.tokens == *tokens && *known.spans == *spans) {
            return known;
        }
        let mut hashes = Vec::with_capacity(SEGMENT_BLOCKS);
        hashes.push(key);
        hashes.extend(other_blocks.chunks_exact(block_tokens).map(|block| chain.push(block)));
        let end = chain.with_images(&PromptImages::default());
        let segment = Arc::new(Segment { tokens: tokens.into(), spans: spans.into(), hashes: hashes.into(), end });
        let bytes = size_of::<Segment>() + size_of_val(tokens) + size_of_val(spans) + size_of_val(&*segment.hashes);
        // Prompts that part within a segment replace each other's, and each keeps its later segments.
        self.lock().insert(owner.0, key, segment.clone(), bytes);
        segment
    }

    fn lock(&self) -> MutexGuard<'_, FairCache<BlockHash, Arc<Segment>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

/// Images that give a chain these spans.
fn images_of(spans: &[Span]) -> PromptImages {
    let mut images = PromptImages::default();
    for (start, digest) in spans {
        let image = PromptImage { digest: *digest, spans: vec![*start], ..PromptImage::default() };
        images.images.push(image);
    }
    images
}
