//! A node's standing with the coordinator: joining, block deltas, and the way of tokens to their gateway.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, ReplicaId, Time};
use millrace_types::message::{BlockOp, Frame, Join, SnapshotPage};

use super::{Node, NodeOutput};
use crate::publish::{Output, PENDING_MAX, Publisher};

/// Microseconds between attempts to join.
const JOIN_RETRY_US: u64 = 300_000;
/// A node that is refused for so long, again and again, gives up and says why.
const JOIN_REFUSED_MAX_US: u64 = 15_000_000;
/// Refusals further apart than this have nothing to do with one another.
const JOIN_REFUSED_GAP_US: u64 = 5_000_000;

/// Links to all replicas, and what was agreed over them.
#[derive(Debug)]
pub(super) struct Uplinks {
    links: BTreeMap<ReplicaId, LinkNo>,
    join: Join,
    joined: Option<(NodeId, Epoch)>,
    /// There from joining on: the first snapshot has what was cached before.
    pub(super) publisher: Option<Publisher>,
    /// The replica that was asked last for membership, and that gets deltas: any will do that reaches the leader, to whom it passes them.
    home: Option<ReplicaId>,
    next_join: Time,
    /// First and last of a run of refusals.
    refused: Option<(Time, Time)>,
}

impl Uplinks {
    pub(super) fn new(join: Join) -> Self {
        Self { links: BTreeMap::new(), join, joined: None, publisher: None, home: None, next_join: Time(0), refused: None }
    }

    pub(super) fn joined(&self) -> Option<(NodeId, Epoch)> {
        self.joined
    }

    pub(super) fn up(&mut self, replica: ReplicaId, link: LinkNo) {
        self.links.insert(replica, link);
        self.home.get_or_insert(replica);
    }

    pub(super) fn down(&mut self, replica: ReplicaId) {
        self.links.remove(&replica);
        if self.home == Some(replica) {
            self.home = self.links.keys().next().copied();
        }
    }

    /// The replica at the other end of a link. O(replicas), which are few.
    pub(super) fn replica(&self, link: LinkNo) -> Option<ReplicaId> {
        self.links.iter().find(|(_, l)| **l == link).map(|(replica, _)| *replica)
    }

    pub(super) fn link(&self, replica: ReplicaId) -> Option<LinkNo> {
        self.links.get(&replica).copied()
    }

    pub(super) fn all(&self) -> impl Iterator<Item = LinkNo> + '_ {
        self.links.values().copied()
    }

    pub(super) fn replicas(&self) -> impl Iterator<Item = (ReplicaId, LinkNo)> + '_ {
        self.links.iter().map(|(replica, link)| (*replica, *link))
    }

    pub(super) const fn instance(&self) -> u128 {
        self.join.instance
    }

    pub(super) fn on_joined(&mut self, node: NodeId, epoch: Epoch, pool_is_empty: bool) -> bool {
        self.refused = None;
        if self.joined == Some((node, epoch)) {
            return false;
        }
        self.joined = Some((node, epoch));
        self.publisher = Some(Publisher::new(node, epoch, pool_is_empty));
        true
    }

    /// Sets when it next asks to join.
    pub(super) const fn join_at(&mut self, at: Time) {
        self.next_join = at;
    }

    /// A refusal; true when the node should give up.
    pub(super) fn on_refused(&mut self, now: Time, retry: bool, effects: &mut VecDeque<NodeOutput>) -> bool {
        let since = self.refused.filter(|(_, last)| now.since(*last) <= JOIN_REFUSED_GAP_US).map_or(now, |(first, _)| first);
        self.refused = Some((since, now));
        if !retry || now.since(since) > JOIN_REFUSED_MAX_US {
            return true;
        }
        self.join_again(now, effects);
        false
    }

    /// There is no membership now. Who hears that after joining counts as dead there, and joins again.
    pub(super) fn join_again(&mut self, now: Time, effects: &mut VecDeque<NodeOutput>) {
        if self.joined.is_some() && self.next_join <= now {
            self.ask_to_join(now, effects);
        }
    }

    /// Asks to join, if that is due.
    pub(super) fn advance(&mut self, now: Time, effects: &mut VecDeque<NodeOutput>) {
        if self.joined.is_none() && now >= self.next_join {
            self.ask_to_join(now, effects);
        }
    }

    pub(super) fn deadline(&self) -> Option<Time> {
        if self.joined.is_none() {
            return Some(self.next_join);
        }
        self.publisher.as_ref().filter(|_| self.home.is_some()).and_then(Publisher::deadline)
    }

    /// To every replica: one may be cut off from the others, and this is said once. The log takes a repeat for what it is.
    pub(super) fn tell_all(&self, effects: &mut VecDeque<NodeOutput>, message: impl Fn(NodeId, Epoch) -> Frame) {
        if let Some((node, epoch)) = self.joined {
            effects.extend(self.links.values().map(|link| NodeOutput::Send(*link, message(node, epoch))));
        }
    }

    /// Turns to the next linked replica.
    fn move_home(&mut self) {
        let after = |last: ReplicaId| self.links.keys().copied().find(|id| *id > last);
        self.home = self.home.and_then(after).or_else(|| self.links.keys().next().copied());
    }

    fn ask_to_join(&mut self, now: Time, effects: &mut VecDeque<NodeOutput>) {
        self.next_join = now.after(JOIN_RETRY_US);
        self.move_home();
        let link = self.home.and_then(|home| self.link(home));
        effects.extend(link.map(|link| NodeOutput::Send(link, Frame::Join(self.join.clone()))));
    }

    /// What the publisher has to send or needs to know, and where that goes.
    fn poll_publisher(&mut self, now: Time) -> Option<(LinkNo, Output)> {
        if self.publisher.as_ref().is_some_and(|publisher| publisher.is_overdue(now)) {
            self.move_home();
        }
        Some((self.link(self.home?)?, self.publisher.as_mut()?.poll(now)?))
    }
}

impl Node {
    /// Sends the deltas, digests and snapshots that are due.
    pub(super) fn publish(&mut self) {
        self.with_stores(|stores, cx| stores.scan_some(cx));
        while let Some((link, output)) = self.uplinks.poll_publisher(self.now) {
            let messages = match output {
                Output::Delta(delta) => alloc::vec![Frame::Delta(delta)],
                Output::NeedDigest => Vec::from_iter(
                    self.uplinks
                        .publisher
                        .iter()
                        .map(|own| Frame::CacheDigest(own.digest_of(self.stores.listed_digest(&self.batch)))),
                ),
                Output::NeedSnapshot => self.snapshot().into_iter().map(Frame::Snapshot).collect(),
            };
            messages.into_iter().for_each(|message| self.send(link, message));
        }
    }

    /// A snapshot has no tiers, so deltas follow with them.
    fn snapshot(&mut self) -> Vec<SnapshotPage> {
        let blocks = self.stores.begin_snapshot(&self.batch);
        let Some(publisher) = &mut self.uplinks.publisher else { return Vec::new() };
        let pages = publisher.snapshot(self.now, &blocks);
        // Too many operations would ask for the next snapshot.
        let on_disk = blocks.iter().skip(self.batch.pool_stats().cached as usize).take(PENDING_MAX / 2);
        on_disk.for_each(|block| publisher.push(self.now, BlockOp::ToDisk(*block)));
        pages
    }
}
