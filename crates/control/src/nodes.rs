//! What this replica hears of the nodes itself: their links, heartbeats and load. In memory only; never in the log.
//!
//! The log says who is a member and in which incarnation; this table says who is there. A node is *usable* when the link
//! of its current incarnation is up, was heard from within [`FRESH`], and has acknowledged within that time that it hears us (a link may
//! be cut in one direction only); it is *lost* for the attempts that run there when
//! the link is gone or silent for [`SILENT_MAX`]. Several processes may claim one name; they are told apart by `instance`.

mod reports;

use std::collections::HashMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Node;
use millrace_types::ids::{AttemptId, Epoch, NodeId};
use millrace_types::message::{Frame, Load, NodeDetails, NodeReport, TierLoad};
use parking_lot::RwLock;

/// A node that was not heard from for longer gets no new work.
pub const FRESH: Duration = Duration::from_secs(1);
/// A node that was not heard from for longer has lost its attempts.
pub(crate) const SILENT_MAX: Duration = Duration::from_secs(5);
/// Processes under one name that this replica remembers; the longest silent one is forgotten.
pub(crate) const INSTANCES_MAX: usize = 4;
/// How long it is remembered that a process has joined again.
pub(crate) const REJOIN_WINDOW: Duration = Duration::from_secs(60);
/// A process that is gone is forgotten after this time.
pub(crate) const FORGET_AFTER: Duration = Duration::from_secs(600);

/// Hands a frame to a link without waiting; `false` when the link is gone or its queue is full.
pub type Outbox = Arc<dyn Fn(Frame) -> bool + Send + Sync>;

/// One link of one process. A later link of the same process replaces it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub struct LinkId(u64);

/// What is known of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Seen {
    /// Its last load.
    pub load: Load,
    /// Since the load came.
    pub load_age: Duration,
    /// Since it was last heard from.
    pub silent: Duration,
    /// Since it last acknowledged anything.
    pub deaf: Duration,
    /// Since its link came up.
    pub link_age: Duration,
    /// Whether its link is up.
    pub linked: bool,
}

impl Seen {
    /// Whether new work may go there.
    #[must_use]
    pub fn usable(&self) -> bool {
        self.linked && self.silent <= FRESH && self.deaf <= FRESH
    }

    /// Whether the attempts that run there are lost.
    #[must_use]
    pub fn lost(&self) -> bool {
        !self.linked || self.silent > SILENT_MAX
    }

    /// Whether an attempt that was placed so long ago is lost. A node whose link ended has cancelled what came over it, or never got
    /// it, and may be back before this end has noticed: a link that is younger than the attempt knows nothing of it.
    #[must_use]
    pub(crate) fn lost_since(&self, placed: Duration) -> bool {
        self.lost() || self.link_age < placed
    }
}

/// All that a placement reads of a node.
pub(crate) struct Look<'a> {
    pub seen: Seen,
    pub is_usable: bool,
    pub report: Option<&'a NodeReport>,
    pub details: &'a NodeDetails,
}

/// Another live process under a name that somebody wants.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Holder {
    /// Its instance.
    pub instance: u128,
    /// Since it was last heard from.
    pub silent: Duration,
}

#[derive(Clone)]
struct Link {
    id: LinkId,
    outbox: Outbox,
    /// The KV index does not have the node's stored blocks yet.
    indexing: bool,
}

struct Process {
    instance: u128,
    node: NodeId,
    /// 0 until the process says that it joined.
    epoch: Epoch,
    config: Option<[u8; 32]>,
    link: Option<Link>,
    linked: Instant,
    /// `None` until its first report. Without the lists of what has happened since the one before.
    report: Option<Box<NodeReport>>,
    /// A sequence has left the node since, because of that report.
    is_relieved: bool,
    /// Its tiers in the first report since `linked`.
    first_tiers: Option<TierLoad>,
    details: NodeDetails,
    /// When it has lately joined again after its lease had ended.
    rejoins: Vec<Instant>,
    loaded: Instant,
    heard: Instant,
    answered: Instant,
}

#[derive(Default)]
struct Table {
    /// Hashed, since a placement looks every node up. Nothing may depend on its order.
    by_name: HashMap<String, Vec<Process>>,
    links_made: u64,
    /// When processes that are gone were last forgotten.
    pruned: Option<Instant>,
    /// The shortest and the longest context that any node has ever reported.
    contexts: Option<(u32, u32)>,
}

impl Table {
    /// O(nodes), but once a second: all nodes connect at once to a replica that has started.
    fn prune(&mut self, now: Instant) {
        if self.pruned.is_some_and(|then| now.saturating_duration_since(then) < FRESH) {
            return;
        }
        self.pruned = Some(now);
        self.by_name.retain(|_, processes| {
            processes.retain(|p| p.link.is_some() || now.saturating_duration_since(p.heard) < FORGET_AFTER);
            !processes.is_empty()
        });
    }

    fn process(&self, name: &str, epoch: Epoch) -> Option<&Process> {
        self.by_name.get(name)?.iter().find(|process| process.epoch == epoch)
    }
}

impl Process {
    fn set_member(&mut self, (node, epoch): (NodeId, Epoch)) {
        if self.epoch != Epoch(0) && epoch > self.epoch {
            self.rejoins.retain(|at| self.heard < *at + REJOIN_WINDOW);
            self.rejoins.push(self.heard);
        }
        self.node = node;
        self.epoch = epoch;
    }

    fn seen(&self, now: Instant) -> Seen {
        let since = |then| now.saturating_duration_since(then);
        let (load_age, silent, deaf) = (since(self.loaded), since(self.heard), since(self.answered));
        let load = self.report.as_ref().map(|report| report.load).unwrap_or_default();
        Seen { load, load_age, silent, deaf, link_age: since(self.linked), linked: self.link.is_some() }
    }

    /// Until the first report, nothing is known of its pool.
    fn takes_work(&self, seen: &Seen) -> bool {
        seen.usable() && self.report.is_some() && !self.link.as_ref().is_some_and(|link| link.indexing)
    }

    fn outbox(&self) -> Option<Outbox> {
        self.link.as_ref().map(|link| link.outbox.clone())
    }
}

/// The table. Cheap to read; written at each heartbeat.
pub struct Nodes {
    table: RwLock<Table>,
    changed: Box<dyn Fn() + Send + Sync>,
}

impl Default for Nodes {
    fn default() -> Self {
        Self::new(|| {})
    }
}

impl Nodes {
    /// An empty table that calls `changed` whenever a link is attached or detached.
    pub fn new(changed: impl Fn() + Send + Sync + 'static) -> Self {
        Self { table: RwLock::default(), changed: Box::new(changed) }
    }

    /// A process's link is up. Replaces its former link.
    pub fn connect(&self, now: Instant, name: &str, instance: u128, outbox: Outbox) -> LinkId {
        let mut table = self.table.write();
        table.links_made += 1;
        let id = LinkId(table.links_made);
        let link = Some(Link { id, outbox, indexing: false });
        table.prune(now);
        let processes = table.by_name.entry(name.to_owned()).or_default();
        match processes.iter_mut().find(|p| p.instance == instance) {
            Some(process) => {
                (process.link, process.linked, process.heard, process.answered) = (link, now, now, now);
                process.first_tiers = None;
            }
            None => {
                if processes.len() >= INSTANCES_MAX {
                    let oldest = (0..processes.len()).min_by_key(|&i| processes[i].heard);
                    oldest.map(|i| processes.swap_remove(i));
                }
                let (node, epoch) = (NodeId(0), Epoch(0));
                let (linked, loaded, heard, answered) = (now, now, now, now);
                processes.push(Process {
                    instance,
                    node,
                    epoch,
                    config: None,
                    link,
                    report: None,
                    is_relieved: false,
                    first_tiers: None,
                    details: NodeDetails::default(),
                    rejoins: Vec::new(),
                    linked,
                    loaded,
                    heard,
                    answered,
                });
            }
        }
        drop(table);
        (self.changed)();
        id
    }

    /// Sends to incarnation `epoch` of `name`; `false` when it has no link here, or one that takes no more.
    /// A link that takes no more has ended, though what it brought before may still wait to be read: from now on it is none.
    pub fn send_frame(&self, name: &str, epoch: Epoch, frame: Frame) -> bool {
        let Some(link) = self.link(name, epoch) else { return false };
        let sent = (link.outbox)(frame);
        if !sent {
            self.detach(name, link.id);
        }
        sent
    }

    /// The process on this link has begun or finished reporting its stored blocks. It gets no new work in between.
    pub fn set_indexing(&self, name: &str, link: LinkId, indexing: bool) {
        self.with_link(name, link, |process| process.link.iter_mut().for_each(|link| link.indexing = indexing));
    }

    /// Whether the KV index does not have the stored blocks of incarnation `epoch` of `name` yet.
    #[must_use]
    pub fn is_indexing(&self, name: &str, epoch: Epoch) -> bool {
        self.link(name, epoch).is_some_and(|link| link.indexing)
    }

    /// Whether this replica may send a member new work.
    #[must_use]
    pub fn is_usable(&self, now: Instant, node: &Node) -> bool {
        self.look(now, node).is_some_and(|(_, is_usable)| is_usable)
    }

    /// [`Self::seen`] and [`Self::is_usable`] in one look-up.
    pub(crate) fn look(&self, now: Instant, node: &Node) -> Option<(Seen, bool)> {
        let table = self.table.read();
        let process = table.process(&node.name, node.epoch)?;
        let seen = process.seen(now);
        Some((seen, node.state.usable() && process.takes_work(&seen)))
    }

    /// [`Self::look`] for each of `members`, with what it reported beside its load, under one lock.
    pub(crate) fn look_at_all(&self, now: Instant, members: &[&Node], mut each: impl FnMut(&Node, Option<&Look<'_>>)) {
        let table = self.table.read();
        for node in members {
            let look = table.process(&node.name, node.epoch).map(|process| {
                let seen = process.seen(now);
                let is_usable = node.state.usable() && process.takes_work(&seen);
                Look { seen, is_usable, report: process.report.as_deref(), details: &process.details }
            });
            each(node, look.as_ref());
        }
    }

    fn link(&self, name: &str, epoch: Epoch) -> Option<Link> {
        self.table.read().process(name, epoch)?.link.clone()
    }

    /// A link is gone.
    pub fn detach(&self, name: &str, link: LinkId) {
        self.with_link(name, link, |process| process.link = None);
        (self.changed)();
    }

    /// Something came over a link.
    pub fn heard(&self, now: Instant, name: &str, link: LinkId) {
        self.with_link(name, link, |process| process.heard = process.heard.max(now));
    }

    /// The process on a link has acknowledged something since it was last asked.
    pub fn answered(&self, now: Instant, name: &str, link: LinkId) {
        self.with_link(name, link, |process| process.answered = now);
    }

    /// A report came over a link.
    pub fn reported(&self, now: Instant, name: &str, link: LinkId, report: Box<NodeReport>) {
        self.with_link(name, link, |process| {
            process.set_member((report.node, report.epoch));
            process.first_tiers.get_or_insert_with(|| report.tiers.clone());
            process.report = Some(report);
            process.is_relieved = false;
            process.loaded = now;
            process.heard = now;
        });
    }

    /// How often a day a process writes the size of its disk and of its shared storage, on average since its link came up.
    #[must_use]
    pub fn drive_writes_per_day(&self, now: Instant, name: &str, epoch: Epoch) -> [Option<f64>; 2] {
        let table = self.table.read();
        let Some(Process { report: Some(report), first_tiers: Some(first), linked, .. }) = table.process(name, epoch) else {
            return [None; 2];
        };
        let last = &report.tiers;
        let days = now.saturating_duration_since(*linked).as_secs_f64().max(1.0) / 86_400.0;
        [(&first.disk, &last.disk), (&first.shared, &last.shared)].map(|(first, last)| {
            let (first, last) = first.as_ref().zip(last.as_ref())?;
            Some(last.written_bytes.saturating_sub(first.written_bytes) as f64 / last.bytes_max.max(1) as f64 / days)
        })
    }

    /// The process on this link described itself.
    pub(crate) fn reported_details(&self, name: &str, link: LinkId, details: NodeDetails) {
        if let Some(tokens) = details.capabilities.map(|capabilities| capabilities.context_tokens) {
            let contexts = &mut self.table.write().contexts;
            *contexts = Some(contexts.map_or((tokens, tokens), |(shortest, longest)| (shortest.min(tokens), longest.max(tokens))));
        }
        self.with_link(name, link, |process| process.details = details);
    }

    /// Bounds on the contexts of all nodes that report theirs.
    pub(crate) fn context_range(&self) -> (u32, u32) {
        self.table.read().contexts.unwrap_or((u32::MAX, u32::MAX))
    }

    /// [`Self::details`] for each of `members` that was heard here, under one lock and without copies.
    pub(crate) fn each_details(&self, members: &[&Node], mut each: impl FnMut(&Node, &NodeDetails)) {
        let table = self.table.read();
        for node in members {
            table.process(&node.name, node.epoch).into_iter().for_each(|process| each(node, &process.details));
        }
    }

    /// What incarnation `epoch` of `name` said of itself.
    #[must_use]
    pub fn details(&self, name: &str, epoch: Epoch) -> Option<NodeDetails> {
        Some(self.table.read().process(name, epoch)?.details.clone())
    }

    /// A process's place in its data-parallel group.
    #[must_use]
    pub fn data_parallel(&self, name: &str, epoch: Epoch) -> Option<millrace_types::message::DataParallel> {
        self.table.read().process(name, epoch)?.details.data_parallel
    }

    /// The process on this link is a member from now on.
    pub fn joined(&self, name: &str, link: LinkId, who: (NodeId, Epoch)) {
        self.with_link(name, link, |process| process.set_member(who));
    }

    /// How often a member's process has lost its lease and joined again within [`REJOIN_WINDOW`].
    pub fn recent_rejoins(&self, now: Instant, node: &Node) -> usize {
        let is_recent = |at: &&Instant| now < **at + REJOIN_WINDOW;
        self.table.read().process(&node.name, node.epoch).map_or(0, |process| process.rejoins.iter().filter(is_recent).count())
    }

    /// The process on this link reported the digest of its model's config.
    pub(crate) fn reported_config(&self, name: &str, link: LinkId, digest: [u8; 32]) {
        self.with_link(name, link, |process| process.config = Some(digest));
    }

    /// The config digest that a process reported here.
    #[must_use]
    pub fn config(&self, name: &str, instance: u128) -> Option<[u8; 32]> {
        self.table.read().by_name.get(name)?.iter().find(|process| process.instance == instance)?.config
    }

    /// The digest of its tokenizer's content that a process reported here.
    pub(crate) fn tokenizer_content(&self, name: &str, instance: u128) -> Option<[u8; 32]> {
        self.table.read().by_name.get(name)?.iter().find(|process| process.instance == instance)?.details.tokenizer_content
    }

    pub(crate) fn tokenizer_parts(&self, name: &str, instance: u128) -> Option<[u8; 32]> {
        self.table.read().by_name.get(name)?.iter().find(|process| process.instance == instance)?.details.tokenizer_parts
    }

    fn with_link(&self, name: &str, link: LinkId, change: impl FnOnce(&mut Process)) {
        let mut table = self.table.write();
        let processes = table.by_name.get_mut(name).into_iter().flatten();
        if let Some(process) = processes.into_iter().find(|p| p.link.as_ref().is_some_and(|own| own.id == link)) {
            change(process);
        }
    }

    /// What is known of incarnation `epoch` of `name`; `None` when it was never heard here.
    #[must_use]
    pub fn seen(&self, now: Instant, name: &str, epoch: Epoch) -> Option<Seen> {
        Some(self.table.read().process(name, epoch)?.seen(now))
    }

    /// Who is on this link, once it joined.
    #[must_use]
    pub fn who(&self, name: &str, link: LinkId) -> Option<(NodeId, Epoch)> {
        let table = self.table.read();
        let mut processes = table.by_name.get(name)?.iter();
        let process = processes.find(|p| p.link.as_ref().is_some_and(|own| own.id == link))?;
        (process.epoch != Epoch(0)).then_some((process.node, process.epoch))
    }

    /// As [`Nodes::send_frame`], to an incarnation of a node by its number.
    pub fn send_to(&self, who: (NodeId, Epoch), message: Frame) -> bool {
        let name = {
            let table = self.table.read();
            let mut names = table.by_name.iter();
            names.find(|(_, processes)| processes.iter().any(|p| (p.node, p.epoch) == who)).map(|(name, _)| name.clone())
        };
        name.is_some_and(|name| self.send_frame(&name, who.1, message))
    }

    /// Sends to every process that has a link here.
    pub fn send_to_all(&self, message: &Frame) {
        let outboxes = {
            let table = self.table.read();
            let mut names: Vec<_> = table.by_name.iter().collect();
            names.sort_unstable_by_key(|(name, _)| *name);
            names.into_iter().flat_map(|(_, processes)| processes).filter_map(Process::outbox).collect()
        };
        send_each(outboxes, message);
    }

    /// Tells `name` that an attempt is over, whatever its incarnation is now: one that joined anew still computes what it was given before.
    pub fn cancel(&self, name: &str, attempt: AttemptId) {
        let outboxes = self.table.read().by_name.get(name).into_iter().flatten().filter_map(Process::outbox).collect();
        send_each(outboxes, &Frame::Cancel(attempt));
    }

    /// A member other than `instance` that lives under `name`.
    #[must_use]
    pub(crate) fn live_other(&self, now: Instant, name: &str, instance: u128) -> Option<Holder> {
        let table = self.table.read();
        let processes = table.by_name.get(name).into_iter().flatten();
        processes
            .filter(|p| p.instance != instance && p.epoch != Epoch(0) && p.link.is_some())
            .map(|p| Holder { instance: p.instance, silent: now.saturating_duration_since(p.heard) })
            .find(|holder| holder.silent <= FRESH)
    }

    /// Members heard from within `window`.
    #[must_use]
    pub fn live(&self, now: Instant, window: Duration) -> Vec<(NodeId, Epoch)> {
        let table = self.table.read();
        let processes = table.by_name.values().flatten();
        let heard = processes.filter(|p| p.epoch != Epoch(0) && now.saturating_duration_since(p.heard) <= window);
        let mut live: Vec<_> = heard.map(|p| (p.node, p.epoch)).collect();
        live.sort_unstable();
        live
    }
}

/// A link that does not take it ends, and is told when it comes again.
fn send_each(outboxes: Vec<Outbox>, message: &Frame) {
    outboxes.into_iter().for_each(|outbox| _ = outbox(message.clone()));
}

#[cfg(test)]
mod tests {
    use super::*;

    const MEMBER: (NodeId, Epoch) = (NodeId(1), Epoch(7));

    fn report() -> Box<NodeReport> {
        NodeReport::new(MEMBER, millrace_types::message::Role::Decode, Load::default())
    }

    fn quiet() -> Outbox {
        Arc::new(|_| true)
    }

    #[test]
    fn a_node_is_usable_while_its_link_is_up_and_fresh() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        let link = nodes.connect(t, "p", 1, quiet());
        assert_eq!(nodes.seen(t, "p", MEMBER.1), None, "it has not joined");
        nodes.reported(t, "p", link, report());
        let seen = |after| nodes.seen(t + after, "p", MEMBER.1).unwrap();
        assert!(seen(FRESH).usable());
        nodes.heard(t + FRESH * 2, "p", link);
        assert!(!seen(FRESH * 2).usable(), "it speaks and does not hear");
        nodes.answered(t + FRESH * 2, "p", link);
        assert!(seen(FRESH * 2).usable());
        assert!(!seen(FRESH * 4).usable() && !seen(FRESH * 4).lost());
        assert!(seen(SILENT_MAX * 2).lost());
        nodes.detach("p", link);
        assert!(seen(Duration::ZERO).lost() && !seen(Duration::ZERO).usable());
        assert!(!nodes.send_frame("p", MEMBER.1, Frame::WantSnapshot { epoch: MEMBER.1 }));
    }

    #[test]
    fn a_link_that_is_younger_than_an_attempt_knows_nothing_of_it() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        let link = nodes.connect(t, "p", 1, quiet());
        nodes.reported(t, "p", link, report());
        let lost = |now: Instant, placed: Instant| nodes.seen(now, "p", MEMBER.1).unwrap().lost_since(now - placed);
        assert!(!lost(t + FRESH, t) && !lost(t + FRESH, t + FRESH));
        nodes.connect(t + FRESH, "p", 1, quiet());
        assert!(lost(t + FRESH, t), "the process is back over another link");
        assert!(!lost(t + FRESH, t + FRESH));
    }

    #[test]
    fn a_live_member_holds_its_name_against_others() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        let link = nodes.connect(t, "p", 1, quiet());
        assert_eq!(nodes.live_other(t, "p", 2), None, "a process that never joined holds nothing");
        nodes.joined("p", link, MEMBER);
        assert_eq!(nodes.live_other(t, "p", 2).map(|h| h.instance), Some(1));
        assert_eq!(nodes.live_other(t, "p", 1), None, "it may join again itself");
        assert_eq!(nodes.live_other(t + FRESH * 2, "p", 2), None, "a silent one is not alive");
        nodes.detach("p", link);
        assert_eq!(nodes.live_other(t, "p", 2), None);
    }

    #[test]
    fn a_new_link_replaces_the_old_of_the_same_process_only() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        let old = nodes.connect(t, "p", 1, quiet());
        nodes.reported(t, "p", old, report());
        let new = nodes.connect(t, "p", 1, quiet());
        nodes.detach("p", old);
        assert!(nodes.seen(t, "p", MEMBER.1).unwrap().linked, "the old link's end is no news");
        nodes.connect(t, "p", 2, quiet());
        assert!(nodes.send_frame("p", MEMBER.1, Frame::WantSnapshot { epoch: MEMBER.1 }));
        nodes.detach("p", new);
        assert!(!nodes.send_frame("p", MEMBER.1, Frame::WantSnapshot { epoch: MEMBER.1 }));
    }

    #[test]
    fn a_link_that_takes_no_more_is_none_whatever_it_still_brings() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        let link = nodes.connect(t, "p", 1, Arc::new(|_| false));
        nodes.reported(t, "p", link, report());
        assert!(nodes.seen(t, "p", MEMBER.1).unwrap().usable());
        assert!(!nodes.send_frame("p", MEMBER.1, Frame::Ping));
        nodes.reported(t, "p", link, report());
        assert!(!nodes.seen(t, "p", MEMBER.1).unwrap().usable(), "a heartbeat that came before the end");
    }

    #[test]
    fn processes_under_one_name_are_bounded() {
        let (nodes, t) = (Nodes::default(), Instant::now());
        for instance in 0..20 {
            nodes.connect(t + Duration::from_secs(instance as u64), "p", instance, quiet());
        }
        assert_eq!(nodes.table.read().by_name["p"].len(), INSTANCES_MAX);
    }
}
