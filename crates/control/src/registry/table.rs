//! The open requests, with the indexes that let a placement look only at those that concern it.

use std::collections::{BTreeMap, BTreeSet};

use millrace_types::ids::{BlockHash, RequestId};

use super::Entry;

/// All that the indexes know of a request.
#[derive(Clone, Copy, Default, PartialEq, Eq)]
struct Listed {
    is_unreported: bool,
    prompt: Option<BlockHash>,
}

impl Listed {
    fn of(entry: &Entry) -> Self {
        let listed = |watch: &super::Watch| Self { is_unreported: entry.unreported != Default::default(), prompt: watch.prompt };
        entry.running().map(listed).unwrap_or_default()
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// Boxed, so that an insertion moves little.
    entries: BTreeMap<RequestId, Box<Entry>>,
    unreported: BTreeSet<RequestId>,
    by_prompt: BTreeSet<(BlockHash, RequestId)>,
}

impl Table {
    pub fn len(&self) -> usize {
        self.entries.len()
    }

    pub fn get(&self, id: RequestId) -> Option<&Entry> {
        self.entries.get(&id).map(Box::as_ref)
    }

    pub fn all(&self) -> impl Iterator<Item = &Entry> {
        self.entries.values().map(Box::as_ref)
    }

    /// The running attempts that a node of theirs has yet to report.
    pub fn unreported(&self) -> impl Iterator<Item = &Entry> {
        self.unreported.iter().map(|id| &*self.entries[id])
    }

    pub fn with_prompt(&self, hash: BlockHash) -> impl Iterator<Item = &Entry> {
        self.by_prompt.range((hash, RequestId(0))..=(hash, RequestId(u128::MAX))).map(|(_, id)| &*self.entries[id])
    }

    pub fn open(&mut self, id: RequestId) {
        self.remove(id);
        self.entries.insert(id, Box::default());
    }

    pub fn remove(&mut self, id: RequestId) -> Option<Box<Entry>> {
        let entry = self.entries.remove(&id)?;
        self.unlist(id, Listed::of(&entry));
        Some(entry)
    }

    /// Changes an entry, if there is one, and keeps the indexes right.
    pub fn change<T>(&mut self, id: RequestId, change: impl FnOnce(&mut Entry) -> T) -> Option<T> {
        let entry = self.entries.get_mut(&id)?;
        let before = Listed::of(entry);
        let result = change(entry);
        let after = Listed::of(entry);

        if before != after {
            self.unlist(id, before);
            self.unreported.extend(after.is_unreported.then_some(id));
            self.by_prompt.extend(after.prompt.map(|hash| (hash, id)));
        }
        Some(result)
    }

    fn unlist(&mut self, id: RequestId, listed: Listed) {
        assert_eq!(self.unreported.remove(&id), listed.is_unreported, "an unreported attempt is listed");
        assert!(listed.prompt.is_none_or(|hash| self.by_prompt.remove(&(hash, id))), "its prompt is listed");
    }
}
