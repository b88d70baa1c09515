//! A draining node passes on its sessions' histories and its pinned, retained and hot prefixes. It offers each to a successor, which
//! fetches the blocks that it lacks.
//!
//! `prefixes` says what is offered, `successors` to whom, and `drain` keeps the queue. This file connects them to the node's links.

mod drain;
mod prefixes;
mod successors;

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Time};
use millrace_types::message::{DrainProgress, Frame, Offer, SessionRank, SessionReport, Source, Successor};

use self::drain::{Drain, Target};
use self::successors::{Choice, Successors};
use super::Node;
use super::loads::{Purpose, Sources};
use super::sessions::SessionKey;
use crate::batch::Wanted;

/// Recently hit prefixes that are counted.
const HITS_MAX: usize = 64;
/// A prefix is hot from this many hits on. A conversation hits a longer prefix in each turn, so it never is.
const HOT_HITS: u32 = 2;
/// A successor that neither fetches nor answers for this long loses the offer.
const SILENCE_MAX_US: u64 = 2_000_000;
/// Steps of a drain in one turn of the event loop. Each may walk a history.
const STEPS_PER_TURN: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Succession {
    /// The node that a coordinator has named last.
    successor: Option<Source>,
    /// The links of the coordinators that say that an operator is draining this node.
    drained_by: BTreeSet<LinkNo>,
    /// The ends of recently hit prefixes and their counts, the latest first.
    hits: VecDeque<(BlockHash, u32)>,
    /// Pinned blocks, wherever they are.
    pub(super) pins: BTreeSet<BlockHash>,
    drain: Option<Drain>,
    /// The offers of other nodes that are being loaded.
    incoming: BTreeMap<AttemptId, Incoming>,
}

#[derive(Debug)]
pub(super) struct Incoming {
    pub offer: Offer,
    pub session: Option<(SessionReport, SessionRank)>,
}

impl Succession {
    /// A request found this prefix cached.
    pub(super) fn hit(&mut self, prefix: &[BlockHash]) {
        let Some(last) = prefix.last() else { return };
        let known = self.hits.iter().position(|(end, _)| end == last).and_then(|at| self.hits.remove(at));
        self.hits.push_front((*last, known.map_or(1, |(_, hits)| hits.saturating_add(1))));
        self.hits.truncate(HITS_MAX);
    }

    pub(super) fn is_under_way(&self) -> bool {
        self.drain.as_ref().is_some_and(|drain| drain.progress().pending_prefixes > 0)
    }

    pub(super) fn on_successors(&mut self, now: Time, list: Vec<Successor>) {
        if let Some(drain) = &mut self.drain {
            drain.successors.hear_list(now, list);
        }
    }

    pub(super) fn on_answer(&mut self, now: Time, link: LinkNo, last: BlockHash, is_taken: bool) {
        if let Some(drain) = &mut self.drain {
            drain.on_answer(now, link, last, is_taken);
        }
    }

    fn hot_ends(&self) -> impl Iterator<Item = BlockHash> {
        self.hits.iter().filter(|(_, hits)| *hits >= HOT_HITS).map(|(end, _)| *end)
    }
}

impl Node {
    /// `None` unless the node is draining or stopping.
    #[must_use]
    pub fn drain_progress(&self) -> Option<DrainProgress> {
        self.succession.drain.as_ref().map(Drain::progress)
    }

    /// The coordinator on `link` names a successor, and says whether an operator is draining this node.
    pub(super) fn on_successor(&mut self, link: LinkNo, successor: Option<Source>, is_draining: bool) {
        let succession = &mut self.succession;
        if let Some(drain) = &mut succession.drain {
            drain.successors.hear_name(successor.clone());
        }
        succession.successor = successor;

        // A replica that is behind must not end the drain.
        succession.drained_by.retain(|other| *other != link && self.uplinks.replica(*other).is_some());
        if is_draining {
            succession.drained_by.insert(link);
            self.begin_drain();
        } else if succession.drained_by.is_empty() && self.stopping.is_none() {
            succession.drain = None;
        }
    }

    /// Starts to pass prefixes on, once for each drain.
    pub(super) fn begin_drain(&mut self) {
        if !self.stores.is_enabled() || self.succession.drain.is_some() {
            return;
        }

        let successors = Successors::new(self.now, self.succession.successor.clone(), self.cache_use.is_asked_for());
        let mut drain = Drain::new(self.now, successors, self.geometry.layout.block_tokens);
        for (end, prefix) in self.prefixes_to_offer().into_iter().rev() {
            drain.push_front(end, prefix);
        }
        self.succession.drain = Some(drain);
        self.reports.hasten();
    }

    /// A session has become idle here. During a drain, its history is offered next.
    pub(super) fn offer_session(&mut self, key: SessionKey) {
        if self.succession.drain.is_some()
            && let Some((_, (end, prefix))) = self.idle_history(key)
            && let Some(drain) = &mut self.succession.drain
        {
            drain.push_front(end, prefix);
            self.reports.hasten();
        }
    }

    pub(super) fn turn_succession(&mut self) {
        if !self.succession.is_under_way() {
            return;
        }

        let mut drain = self.succession.drain.take().expect("it is under way");
        for _ in 0..STEPS_PER_TURN {
            let may_go_on = if drain.target.is_some() { self.watch_target(&mut drain) } else { self.find_target(&mut drain) };
            if !may_go_on {
                break;
            }
        }
        self.succession.drain = Some(drain);
    }

    /// Takes the next prefix, and chooses its successor. Returns whether the drain can go on at once.
    fn find_target(&self, drain: &mut Drain) -> bool {
        // Migrations need the link more.
        if self.migrating.len() > 0 {
            drain.advanced = self.now;
            return false;
        }
        let Some(current) = &drain.current else {
            let Some((end, queued)) = drain.pop() else { return false };
            if let Some(current) = self.prepare_offer(end, queued) {
                drain.begin(self.now, current);
            }
            return true;
        };

        let is_stuck = self.now.since(drain.advanced) > self.shutdown_timeout_us;
        match drain.successors.choose(self.now, current.need) {
            _ if is_stuck => drain.give_up(),
            Choice::Node(successor) => drain.target = Some(Target { successor, link: None, heard: self.now }),
            Choice::Later => return false,
            Choice::Nowhere => drain.current = None,
        }
        true
    }

    /// Sends the offer once the successor's link is up, and waits for its answer. Returns whether the successor is lost.
    fn watch_target(&mut self, drain: &mut Drain) -> bool {
        let (target, current) = drain.target.as_mut().zip(drain.current.as_ref()).expect("a target is chosen for a prefix");
        let link = match target.link {
            Some(link) => self.peers.by_link.contains_key(&link).then_some(Some(link)),
            None => self.link_to(&target.successor.source),
        };

        if let Some(link) = link.flatten() {
            if target.link.replace(link).is_none() {
                self.send(link, Frame::HistoryOffer(current.offer.clone(), current.session.clone()));
                target.heard = self.now;
            } else if self.serving.uses(link) {
                target.heard = self.now;
            }
        }

        let is_lost = link.is_none() || self.now.since(target.heard) >= SILENCE_MAX_US;
        if is_lost {
            drain.lose_target(self.now);
        }
        is_lost
    }

    pub(super) fn on_offer(&mut self, link: LinkNo, incoming: Incoming) {
        let Offer { owner, ref names, keep_us, .. } = incoming.offer;
        if self.stopping.is_some() || self.succession.drain.is_some() || !self.stores.is_enabled() {
            return self.answer_offer(link, incoming, false);
        }

        self.with_stores(|stores, cx| stores.retain(cx, owner, names, &[(names.len(), keep_us)]));
        let id = self.loader().fresh_id();
        let blocks = names.len();
        let Some(chain) = self.batch.hold(id, Wanted::whole(owner, names, self.geometry.window_before(blocks))) else {
            return self.answer_offer(link, incoming, false);
        };
        self.succession.incoming.insert(id, incoming);
        self.with_loader(|loader| loader.begin(id, Purpose::Offer(link), chain, Sources::linked(link, blocks)));
    }

    pub(super) fn on_offer_loaded(&mut self, id: AttemptId, link: LinkNo, blocks: usize) {
        let incoming = self.succession.incoming.remove(&id).expect("an offer is loaded once");
        self.batch.release(id);
        self.with_stores(|stores, cx| stores.list_chain(cx, &incoming.offer.names));
        // The draining node chooses the next successor by this report.
        self.reports.hasten();

        let is_taken = blocks == incoming.offer.names.len();
        self.answer_offer(link, incoming, is_taken);
    }

    fn answer_offer(&mut self, link: LinkNo, incoming: Incoming, is_taken: bool) {
        if let Some((report, rank)) = incoming.session.filter(|_| is_taken) {
            self.inherit_session(report, rank);
        }
        if let Some(last) = incoming.offer.names.last() {
            self.send(link, Frame::HistoryTaken(*last, is_taken));
        }
    }
}
