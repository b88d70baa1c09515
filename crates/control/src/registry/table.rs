//! The open requests, with the indexes and sums that let a placement look only at those that are starting.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Instant;

use millrace_types::ids::{BlockHash, NodeId, RequestId};

use super::{Entry, Stage};

/// Sums over sequences.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Sequences {
    pub count: u32,
    pub tokens: u64,
    pub blocks: u64,
}

/// The sequences of this gateway that one node decodes.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct NodeSums {
    pub with_rows: Sequences,
    pub flex: Sequences,
}

/// All that the indexes know of a running attempt.
#[derive(Clone, Copy, PartialEq, Eq)]
struct Listed {
    placed: Instant,
    is_starting: bool,
    prompt: Option<BlockHash>,
    node: NodeId,
    sums: NodeSums,
}

impl Listed {
    fn of(entry: &Entry) -> Option<Self> {
        let watch = entry.running()?;
        let own = Sequences { count: 1, tokens: watch.plan.tokens.into(), blocks: watch.blocks() as u64 };
        let counted = |counts: bool| if counts { own } else { Sequences::default() };
        Some(Self {
            placed: watch.placed,
            is_starting: entry.stage == Stage::Placed,
            prompt: watch.prompt,
            node: watch.plan.decode.0,
            sums: NodeSums { with_rows: counted(watch.needs_row()), flex: counted(watch.is_flex) },
        })
    }
}

#[derive(Default)]
pub(super) struct Table {
    /// Boxed, so that an insertion moves little.
    entries: BTreeMap<RequestId, Box<Entry>>,
    /// The running attempts: those that decode, then those that are starting, each by their placement.
    by_start: BTreeSet<(bool, Option<Instant>, RequestId)>,
    by_prompt: BTreeSet<(BlockHash, RequestId)>,
    by_node: BTreeMap<NodeId, NodeSums>,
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

    /// The attempts that have not reached their decode node, and with `since`, also the others that were placed from then on.
    pub fn starting(&self, since: Option<Instant>) -> impl Iterator<Item = &Entry> {
        self.by_start.range((since.is_none(), since, RequestId(0))..).map(|(.., id)| &*self.entries[id])
    }

    pub fn with_prompt(&self, hash: BlockHash) -> impl Iterator<Item = &Entry> {
        self.by_prompt.range((hash, RequestId(0))..=(hash, RequestId(u128::MAX))).map(|(_, id)| &*self.entries[id])
    }

    pub fn sums(&self, node: NodeId) -> NodeSums {
        self.by_node.get(&node).copied().unwrap_or_default()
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
            self.list(id, after);
        }
        Some(result)
    }

    fn list(&mut self, id: RequestId, listed: Option<Listed>) {
        let Some(listed) = listed else { return };
        self.by_start.insert((listed.is_starting, Some(listed.placed), id));
        self.by_prompt.extend(listed.prompt.map(|hash| (hash, id)));
        self.count(&listed, u64::strict_add);
    }

    fn unlist(&mut self, id: RequestId, listed: Option<Listed>) {
        let Some(listed) = listed else { return };
        assert!(self.by_start.remove(&(listed.is_starting, Some(listed.placed), id)), "a running attempt is listed");
        assert!(listed.prompt.is_none_or(|hash| self.by_prompt.remove(&(hash, id))), "its prompt is listed");
        self.count(&listed, u64::strict_sub);
    }

    fn count(&mut self, listed: &Listed, combine: fn(u64, u64) -> u64) {
        let sums = self.by_node.entry(listed.node).or_default();
        for (sum, own) in [(&mut sums.with_rows, listed.sums.with_rows), (&mut sums.flex, listed.sums.flex)] {
            sum.count = combine(sum.count.into(), own.count.into()) as u32;
            sum.tokens = combine(sum.tokens, own.tokens);
            sum.blocks = combine(sum.blocks, own.blocks);
        }
        if *sums == NodeSums::default() {
            self.by_node.remove(&listed.node);
        }
    }
}
