//! Recognises the samples of one prompt among requests, so that they can go to one gateway.

use std::hash::{DefaultHasher, Hash, Hasher};
use std::ops::RangeInclusive;

use serde::Deserialize;
use serde_json::value::RawValue;

/// A shorter prompt costs little to compute again, and a longer body would hold up this thread.
const BODY_BYTES: RangeInclusive<usize> = 1 << 10..=2 << 20;
/// The bytes at each end of a prompt that are hashed with its length. Prompts that collide only share a gateway.
const HASHED_BYTES: usize = 2 << 10;

#[derive(Deserialize)]
struct Body<'a> {
    #[serde(borrow, alias = "messages", alias = "input")]
    prompt: &'a RawValue,
}

/// The same for bodies that differ only in fields such as the seed.
pub(crate) fn hash(body: &[u8]) -> Option<u64> {
    if !BODY_BYTES.contains(&body.len()) {
        return None;
    }
    let prompt = serde_json::from_slice::<Body>(body).ok()?.prompt.get().as_bytes();
    let end_bytes = prompt.len().min(HASHED_BYTES);

    let mut hasher = DefaultHasher::new();
    (prompt.len(), &prompt[..end_bytes], &prompt[prompt.len() - end_bytes..]).hash(&mut hasher);
    Some(hasher.finish())
}
