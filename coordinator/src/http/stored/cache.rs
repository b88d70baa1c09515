//! The earlier turns of the chains that are in use, so that continuing one reads only its last response, and the items that requests
//! refer to.
//!
//! A record never changes. Its deletion leaves a tombstone in the store, which outlives every entry here.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use millrace_api::adapters::stored::ResponseId;
use millrace_types::identity::Owner;
use tokio::time::Instant;

use super::objects::Written;
use super::record::{Kind, Turn};

/// How long an entry is trusted.
pub(super) const LIFETIME: Duration = Duration::from_secs(6 * 3600);
/// Of each of the two generations.
const GENERATION_BYTES_MAX: usize = 16 << 20;
/// A larger turn would push out many others.
const TURN_BYTES_MAX: usize = 1 << 20;
/// Memory of an entry beside its items.
const ENTRY_BYTES: usize = 768;

/// With the id of an item, the entry's turn has that item alone.
pub(super) type Key = (Owner, ResponseId, Option<String>, Kind);

#[derive(Clone)]
pub(super) struct Entry {
    pub(super) turn: Arc<Turn>,
    pub(super) written: Written,
    pub(super) read: Instant,
}

/// An entry that is not used for a whole generation is dropped.
#[derive(Default)]
pub(super) struct Cache {
    young: HashMap<Key, Entry>,
    young_bytes: usize,
    old: HashMap<Key, Entry>,
}

impl Cache {
    pub(super) fn get(&mut self, key: &Key) -> Option<Entry> {
        let entry = self.young.get(key).cloned().or_else(|| {
            let entry = self.old.remove(key)?;
            self.insert(key.clone(), entry.clone());
            Some(entry)
        });
        entry.filter(|entry| entry.read.elapsed() < LIFETIME)
    }

    pub(super) fn takes(turn: &Turn) -> bool {
        turn.bytes() <= TURN_BYTES_MAX
    }

    pub(super) fn insert(&mut self, key: Key, entry: Entry) {
        let bytes = entry.turn.bytes() + ENTRY_BYTES;
        if self.young_bytes + bytes > GENERATION_BYTES_MAX {
            (self.old, self.young_bytes) = (std::mem::take(&mut self.young), 0);
        }
        self.young_bytes += bytes;
        self.young.insert(key, entry);
    }
}
