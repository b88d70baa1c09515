//! The names of tenants' directories and of records' files.

use std::path::{Path, PathBuf};

use millrace_scheduler::tier::Key;
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;

pub(crate) fn tenant_path(model: &Path, owner: Owner) -> PathBuf {
    model.join(format!("{:016x}", owner.0))
}

pub(crate) fn record_path(model: &Path, key: &Key) -> PathBuf {
    model.join(format!("{:016x}/{}", key.owner.0, record_name(key)))
}

pub(crate) fn record_name(key: &Key) -> String {
    format!("{}-{}.kv", key.name, key.parent.unwrap_or_default())
}

pub(crate) fn parse_owner(text: &str) -> Option<Owner> {
    u64::from_str_radix(text, 16).ok().map(Owner)
}

/// Parses exactly 32 lower-case hexadecimal digits.
pub(crate) fn parse_hash(text: &str) -> Option<BlockHash> {
    if text.len() != 32 || !text.bytes().all(|digit| matches!(digit, b'0'..=b'9' | b'a'..=b'f')) {
        return None;
    }
    Some(BlockHash(u128::from_str_radix(text, 16).ok()?.to_be_bytes()))
}

pub(crate) fn parse_record(owner: Owner, file_name: &str) -> Option<Key> {
    let (hash, parent) = file_name.strip_suffix(".kv")?.split_once('-')?;
    let parent = parse_hash(parent)?;
    Some(Key::new(owner, (parent != BlockHash::default()).then_some(parent), parse_hash(hash)?))
}
