//! The oldest records of a listing, as the trees that they form. A record counts as used when any of its descendants was.

use alloc::collections::{BTreeSet, BinaryHeap};
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;

use crate::tier::{Found, Key};

/// A record's place in the order of stamps.
pub(super) type Age = (i64, BlockHash);

const NONE: u32 = u32::MAX;

/// A listed record. It sorts by [`Age`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Record {
    pub stamp_us: i64,
    name: BlockHash,
    /// Zeros for none, as in the file's name.
    parent: BlockHash,
    pub owner: Owner,
    pub bytes: u32,
    pub model: u32,
}

impl Record {
    pub fn new(model: u32, &Found { key, bytes, stamp_us }: &Found) -> Self {
        let bytes = bytes.try_into().unwrap_or(u32::MAX);
        Self { stamp_us, name: key.name, parent: key.parent.unwrap_or_default(), owner: key.owner, bytes, model }
    }

    pub fn key(&self) -> Key {
        Key::new(self.owner, Some(self.parent).filter(|parent| *parent != BlockHash::default()), self.name)
    }
}

/// Keeps the oldest records after an age.
#[derive(Debug)]
pub(super) struct Oldest {
    heap: BinaryHeap<Record>,
    records_max: usize,
    after: Option<Age>,
    overflowed: bool,
}

impl Oldest {
    pub const fn new(records_max: usize, after: Option<Age>) -> Self {
        Self { heap: BinaryHeap::new(), records_max, after, overflowed: false }
    }

    pub fn offer(&mut self, record: Record) {
        let len = self.heap.len();
        if Some((record.stamp_us, record.name)) <= self.after {
            return;
        }
        if len < self.records_max {
            if len == self.heap.capacity() {
                self.heap.reserve_exact(len.max(64).min(self.records_max - len));
            }
            return self.heap.push(record);
        }
        self.overflowed = true;
        if let Some(mut youngest) = self.heap.peek_mut().filter(|youngest| record < **youngest) {
            *youngest = record;
        }
    }

    pub fn into_window(self) -> Window {
        let end = self.heap.peek().filter(|_| self.overflowed).map(|last| (last.stamp_us, last.name));
        let mut records = self.heap.into_vec();
        records.sort_unstable_by_key(|record| (u128::from_le_bytes(record.name.0), record.parent));
        let (nodes, order, unparented) = Default::default();
        let mut window = Window { records, nodes, order, unparented, end, whole: end.is_none() && self.after.is_none(), next: 0 };
        window.link();
        window
    }
}

/// Why a record may go, or not.
#[derive(Clone, Copy, Debug)]
pub(super) enum Fate {
    /// An operator evicted it.
    Evicted,
    /// It has no children once the records before it are gone. With the latest stamp among them and its own.
    Leaf { stamp_us: i64, is_orphan: bool },
    /// It has descendants outside the window. With the latest stamp that is known.
    Parent { stamp_us: i64 },
}

/// What is known of a record beyond its listing.
#[derive(Clone, Copy, Debug, Default)]
struct Node {
    stamp_us: i64,
    parent: u32,
    /// Less than its parent's.
    rank: u32,
    evicted: bool,
    orphan: bool,
    continued: bool,
}

#[derive(Debug)]
pub(super) struct Window {
    /// Sorted by name.
    records: Vec<Record>,
    nodes: Vec<Node>,
    /// Children before their parents.
    order: Vec<u32>,
    /// The records whose parent is not in the window, sorted by that parent.
    unparented: Vec<u32>,
    end: Option<Age>,
    whole: bool,
    next: usize,
}

impl Window {
    /// Whether it has all that the listing showed.
    pub const fn is_whole(&self) -> bool {
        self.whole
    }

    /// Its youngest record, if younger ones were left out.
    pub const fn end(&self) -> Option<Age> {
        self.end
    }

    pub const fn lacks_parents(&self) -> bool {
        !self.unparented.is_empty()
    }

    pub fn has_evicted(&self) -> bool {
        self.nodes.iter().any(|node| node.evicted)
    }

    /// Marks a record as evicted, if it is here. Call [`Self::evict_descendants`] afterwards.
    pub fn evict(&mut self, name: &BlockHash) -> bool {
        let Some(first) = self.find(name) else { return false };
        let files = self.records[first..].iter().take_while(|record| record.name == *name).count();
        self.nodes[first..first + files].iter_mut().for_each(|node| node.evicted = true);
        true
    }

    pub fn evict_descendants(&mut self) {
        self.downwards(|child, parent| child.evicted |= parent.evicted);
    }

    /// Marks the orphans of some tenants as evicted, with their descendants.
    pub fn evict_orphans(&mut self, is_meant: impl Fn(Owner) -> bool) {
        for at in self.unparented.iter().map(|at| *at as usize) {
            let node = &mut self.nodes[at];
            node.evicted |= node.orphan && is_meant(self.records[at].owner);
        }
        self.evict_descendants();
    }

    /// The second listing shows this name, so its children are no orphans.
    pub fn confirm_parent(&mut self, name: &BlockHash) {
        for at in &self.unparented[self.unparented_children(name)] {
            self.nodes[*at as usize].orphan = false;
        }
    }

    pub fn tenants_with_orphans(&self) -> BTreeSet<Owner> {
        let orphans = self.unparented.iter().filter(|at| self.nodes[**at as usize].orphan);
        orphans.map(|at| self.records[*at as usize].owner).collect()
    }

    /// Makes a run the parent of the orphans that branch from its `blocks`. Call [`Self::order_children_first`] afterwards.
    pub fn attach_branches(&mut self, run: &Key, blocks: &[BlockHash]) {
        for block in blocks {
            for at in &self.unparented[self.unparented_children(block)] {
                let parent = self.find_file(run).map_or(NONE, |run| run as u32);
                let node = &mut self.nodes[*at as usize];
                if node.orphan {
                    node.orphan = false;
                    node.parent = parent;
                }
            }
        }
    }

    /// Whether the window has this record's parent but not the record.
    pub fn is_outer_child(&self, key: &Key) -> bool {
        key.parent.is_some_and(|parent| self.find(&parent).is_some()) && self.find(&key.name).is_none()
    }

    /// Takes note of such a record. True if it has to follow its evicted parent in a later round.
    pub fn add_outer_child(&mut self, child: &Found) -> bool {
        let Some(at) = child.key.parent.and_then(|parent| self.find(&parent)) else { return false };
        let parent = &mut self.nodes[at];
        parent.stamp_us = parent.stamp_us.max(child.stamp_us);
        // A whole window lacks only what is being written. That makes the chain the youngest, but must not keep it beyond the size.
        parent.continued = !self.whole;
        parent.evicted && !self.whole
    }

    /// Sorts the records into the order of deletion, children first.
    pub fn sort(&mut self) {
        for at in &self.order {
            let child = self.nodes[*at as usize];
            if let Some(parent) = self.nodes.get_mut(child.parent as usize) {
                (parent.stamp_us, parent.continued) = (parent.stamp_us.max(child.stamp_us), parent.continued || child.continued);
            }
        }
        self.downwards(|child, parent| child.orphan = parent.orphan);
        self.order.sort_unstable_by_key(|at| {
            let node = &self.nodes[*at as usize];
            (!node.evicted, node.stamp_us, node.rank)
        });
    }

    /// The next record in that order.
    pub fn pop(&mut self) -> Option<(Record, Fate)> {
        let at = *self.order.get(self.next)? as usize;
        self.next += 1;
        let fate = match self.nodes[at] {
            Node { evicted: true, .. } => Fate::Evicted,
            Node { continued: true, stamp_us, .. } => Fate::Parent { stamp_us },
            Node { stamp_us, orphan, .. } => Fate::Leaf { stamp_us, is_orphan: orphan },
        };
        Some((self.records[at], fate))
    }

    /// The first record with this name.
    fn find(&self, name: &BlockHash) -> Option<usize> {
        let at = self.records.partition_point(|record| u128::from_le_bytes(record.name.0) < u128::from_le_bytes(name.0));
        self.records.get(at).filter(|record| record.name == *name).map(|_| at)
    }

    /// The first record with this name and this parent.
    fn find_file(&self, key: &Key) -> Option<usize> {
        let mut same_name = (self.find(&key.name)?..self.records.len()).take_while(|at| self.records[*at].name == key.name);
        same_name.find(|at| self.records[*at].key() == *key)
    }

    /// The part of `unparented` whose parent has this name.
    fn unparented_children(&self, name: &BlockHash) -> Range<usize> {
        let parent = |at: &u32| u128::from_le_bytes(self.records[*at as usize].parent.0);
        let name = u128::from_le_bytes(name.0);
        let first = self.unparented.partition_point(|at| parent(at) < name);
        first..first + self.unparented[first..].iter().take_while(|at| parent(at) == name).count()
    }

    fn downwards(&mut self, inherit: impl Fn(&mut Node, &Node)) {
        for at in self.order.iter().rev().map(|at| *at as usize) {
            if let Some(parent) = self.nodes.get(self.nodes[at].parent as usize).copied() {
                inherit(&mut self.nodes[at], &parent);
            }
        }
    }

    /// Which records continue a chain from its start. Empty unless two with different parents have one name, as a run and its last
    /// single record do.
    fn rooted(&self) -> Vec<bool> {
        if !self.records.windows(2).any(|pair| pair[0].name == pair[1].name && pair[0].parent != pair[1].parent) {
            return Vec::new();
        }
        let mut by_parent = Vec::from_iter(0..self.records.len() as u32);
        by_parent.sort_unstable_by_key(|at| self.records[*at as usize].parent);
        let (mut rooted, mut names) = (alloc::vec![false; self.records.len()], alloc::vec![BlockHash::default()]);
        while let Some(name) = names.pop() {
            let first = by_parent.partition_point(|at| self.records[*at as usize].parent < name);
            for at in by_parent[first..].iter().map(|at| *at as usize).take_while(|at| self.records[*at].parent == name) {
                if !core::mem::replace(&mut rooted[at], true) {
                    names.push(self.records[at].name);
                }
            }
        }
        rooted
    }

    fn link(&mut self) {
        let rooted = self.rooted();
        // A single record that its run has replaced may have lost its parent, and must not make orphans of the run's children.
        let parent_of = |name: BlockHash| {
            let first = self.find(&name)?;
            (first..rooted.len()).take_while(|at| self.records[*at].name == name).find(|at| rooted[*at]).or(Some(first))
        };
        let node = |(at, record): (usize, &Record)| {
            // A draft head's file has the name of the model's. One counts as the other's child, so that both outlive their children.
            let twin = self.records.get(at + 1).filter(|next| next.key() == record.key()).map(|_| Some(at + 1));
            let parent = twin.or_else(|| record.key().parent.map(parent_of));
            let at = parent.flatten().map_or(NONE, |at| at as u32);
            Node { stamp_us: record.stamp_us, parent: at, orphan: parent == Some(None), ..Node::default() }
        };
        self.nodes = self.records.iter().enumerate().map(node).collect();
        self.order_children_first();
        self.unparented = (0..self.nodes.len() as u32).filter(|at| self.nodes[*at as usize].orphan).collect();
        self.unparented.sort_unstable_by_key(|at| u128::from_le_bytes(self.records[*at as usize].parent.0));
    }

    /// Kahn's algorithm. File names can form a cycle, though hashes cannot; its records count as roots.
    pub fn order_children_first(&mut self) {
        let mut children = alloc::vec![0u32; self.nodes.len()];
        self.nodes.iter().filter(|node| node.parent != NONE).for_each(|node| children[node.parent as usize] += 1);
        self.order.clear();
        self.order.reserve_exact(self.nodes.len());
        self.order.extend((0..).zip(&children).filter(|(_, children)| **children == 0).map(|(at, _)| at));
        let mut done = 0;
        while let Some(parent) = self.order.get(done).map(|at| self.nodes[*at as usize].parent) {
            if let Some(left) = children.get_mut(parent as usize) {
                *left -= 1;
                self.order.extend((*left == 0).then_some(parent));
            }
            done += 1;
        }
        for (at, _) in (0..).zip(&children).filter(|(_, children)| **children > 0) {
            self.nodes[at as usize].parent = NONE;
            self.order.push(at);
        }
        (0..).zip(&self.order).for_each(|(rank, at)| self.nodes[*at as usize].rank = rank);
    }
}
