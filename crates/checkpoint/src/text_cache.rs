//! Remembers the tokens of text, so that a conversation's next turn tokenizes only what is new.
//!
//! A text is cut before added tokens, where the tokenizer cuts it too, so the pieces' tokens add up to those of the whole.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use aho_corasick::{AhoCorasick, MatchKind};
use millrace_host::FairCache;
use tokenizers::{AddedToken, NormalizerWrapper, Tokenizer};

/// A shorter piece goes on to the next cut.
const PIECE_BYTES_MIN: usize = 256;

type Key = [u8; 16];

/// The tokens of all tenants and models of a process. Clones share them.
#[derive(Clone, Debug)]
pub struct TokenCache(Arc<Mutex<FairCache<Key, Arc<[u32]>>>>);

/// The part of a [`TokenCache`] that one tenant has for one model and salt. A hit is faster, so it would reveal another's text.
#[derive(Clone)]
pub struct TokenScope {
    cache: TokenCache,
    tenant: u64,
    key: [u8; 32],
}

impl TokenCache {
    /// Empty.
    #[must_use]
    pub fn new(bytes_max: usize) -> Self {
        Self(Arc::new(Mutex::new(FairCache::new(bytes_max))))
    }

    /// `secret` is the tenant's.
    #[must_use]
    pub fn scope(&self, tenant: u64, secret: &[u8; 32], model: &str) -> TokenScope {
        TokenScope { cache: self.clone(), tenant, key: *secret }.narrowed(b"millrace tokens v1").narrowed(model.as_bytes())
    }

    /// Forgets the other tenants' tokens.
    pub fn retain_tenants(&self, kept: impl Fn(u64) -> bool) {
        self.lock().retain_tenants(kept);
    }

    fn lock(&self) -> MutexGuard<'_, FairCache<Key, Arc<[u32]>>> {
        self.0.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl TokenScope {
    /// Shares nothing with this one, or with that of another `salt`.
    #[must_use]
    pub fn narrowed(&self, salt: &[u8]) -> Self {
        Self { key: blake3::keyed_hash(&self.key, salt).into(), ..self.clone() }
    }

    /// The tokens of all `pieces`. `encode` gets each that is new.
    pub(crate) fn encode<E>(&self, pieces: &[&str], encode: impl Fn(&str) -> Result<Vec<u32>, E>) -> Result<Vec<u32>, E> {
        let key =
            |piece: &&str| *blake3::keyed_hash(&self.key, piece.as_bytes()).as_bytes().first_chunk().expect("a hash has 32 bytes");
        let keys: Vec<Key> = pieces.iter().map(key).collect();
        let known: Vec<_> = {
            let mut cache = self.cache.lock();
            keys.iter().map(|key| cache.get(key).cloned()).collect()
        };
        let new_bytes: usize = pieces.iter().zip(&known).filter(|(_, known)| known.is_none()).map(|(piece, _)| piece.len()).sum();
        let mut all = Vec::with_capacity(known.iter().flatten().map(|ids| ids.len()).sum::<usize>() + new_bytes / 3);
        for ((piece, key), known) in pieces.iter().zip(keys).zip(known) {
            let Some(ids) = known else {
                let ids = encode(piece)?;
                all.extend_from_slice(&ids);
                self.cache.lock().insert(self.tenant, key, ids[..].into(), size_of_val(&ids[..]));
                continue;
            };
            all.extend_from_slice(&ids);
        }
        Ok(all)
    }
}

/// Finds added tokens as the tokenizer does: first those that it matches in the raw text, then the others between them.
pub(crate) struct Cuts {
    raw: Finder,
    /// Only where normalizing and stripping change nothing.
    normalized: Option<Finder>,
}

struct Finder {
    tokens: AhoCorasick,
    may_cut: Vec<bool>,
}

impl Finder {
    fn new(tokens: &[&AddedToken], parses_special: bool) -> Self {
        let may_cut = |token: &&AddedToken| {
            // Other tokens look at their neighbours, or take their white space.
            let is_markup = token.content.starts_with(['<', '[']);
            is_markup && !token.lstrip && !token.single_word && (parses_special || !token.special)
        };
        let finder = AhoCorasick::builder().match_kind(MatchKind::LeftmostLongest).build(tokens.iter().map(|token| &token.content));
        Self {
            tokens: finder.expect("a tokenizer's file is far smaller than the automaton's limit"),
            may_cut: tokens.iter().map(may_cut).collect(),
        }
    }
}

impl Cuts {
    pub(crate) fn of(tokenizer: &Tokenizer) -> Self {
        let added = tokenizer.get_added_vocabulary().get_added_tokens_decoder().values().filter(|token| !token.content.is_empty());
        let (normalized, raw): (Vec<_>, Vec<_>) = added.partition(|token| token.normalized);
        let keeps_text = tokenizer
            .get_normalizer()
            .is_none_or(|own| matches!(own, NormalizerWrapper::Sequence(steps) if steps.as_ref().is_empty()));
        let parses_special = !tokenizer.get_encode_special_tokens();
        let is_plain = raw.iter().chain(&normalized).all(|token| !(token.lstrip || token.rstrip || token.single_word));
        let is_exact = keeps_text && is_plain && parses_special && !normalized.is_empty();
        Self { raw: Finder::new(&raw, parses_special), normalized: is_exact.then(|| Finder::new(&normalized, parses_special)) }
    }

    /// A cut depends only on the text up to the token after it, so a text that grows keeps its pieces.
    pub(crate) fn pieces<'t>(&self, text: &'t str) -> Vec<&'t str> {
        let (mut pieces, mut start, mut gap_start) = (Vec::new(), 0, 0);
        let mut cut = |at: usize| {
            if at - start >= PIECE_BYTES_MIN {
                pieces.push(&text[std::mem::replace(&mut start, at)..at]);
            }
        };
        for found in self.raw.tokens.find_iter(text).map(Some).chain([None]) {
            if let Some(finder) = &self.normalized {
                let gap = &text[gap_start..found.map_or(text.len(), |found| found.start())];
                finder
                    .tokens
                    .find_iter(gap)
                    .filter(|inner| finder.may_cut[inner.pattern()])
                    .for_each(|inner| cut(gap_start + inner.start()));
            }
            let Some(found) = found else { break };
            gap_start = found.end();
            if self.raw.may_cut[found.pattern()] {
                cut(found.start());
            }
        }
        pieces.push(&text[start..]);
        pieces
    }
}

#[cfg(test)]
mod tests;
