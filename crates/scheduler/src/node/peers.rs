//! Links to other nodes: the ones that this node dialled to hand over KV, and the ones on which others hand over to it; and who may say what
//! on them.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Epoch, Time};
use millrace_types::message::{FailKind, Fin, Frame, Granted, Peer, Resumed, Role, Source};
use millrace_types::planted::{Bug, planted};

use super::doubts::Doubts;
use super::{Node, NodeOutput, PeerLink};
use crate::transfer::{recv, send};

/// A link that has been unused for this long is closed, because each of its connections sends keep-alives.
const IDLE_MAX_US: u64 = 30_000_000;
/// The time between two searches for such links.
const IDLE_CHECK_US: u64 = 1_000_000;

/// All links to other nodes.
#[derive(Debug, Default)]
pub(super) struct Peers {
    /// Name and incarnation of the node at the other end.
    pub(super) by_link: BTreeMap<LinkNo, (String, Epoch)>,
    /// Links that we made, by name: KV transfers leave on these, and fetches are asked for on them.
    dialed: BTreeMap<String, (LinkNo, Epoch)>,
    dialing: BTreeMap<String, Peer>,
    /// Which of the nodes that are being dialed, or are in doubt, are prefill nodes.
    prefills: BTreeSet<String>,
    /// Those that did not answer.
    pub(super) doubts: Doubts,
    /// When each link that this node has dialed was last used.
    used: BTreeMap<LinkNo, Time>,
    idle_check: Time,
}

impl Peers {
    pub(super) fn note_use(&mut self, now: Time, link: LinkNo) {
        if let Some(used) = self.used.get_mut(&link) {
            *used = now;
        }
    }

    /// The link to a node to fetch from; `Some(None)` while it is being dialed, `None` if it is in doubt.
    pub(super) fn link_to(&mut self, now: Time, source: &Source, effects: &mut VecDeque<NodeOutput>) -> Option<Option<LinkNo>> {
        let peer = &source.peer;
        match self.dialed.get(&peer.name).copied() {
            Some((link, epoch)) if epoch >= peer.epoch => {
                self.note_use(now, link);
                return Some(Some(link));
            }
            Some((link, _)) => {
                self.dialed.remove(&peer.name);
                effects.push_back(NodeOutput::Close(link, "meant for a newer node epoch"));
            }
            None => {}
        }
        if self.doubts.about(now, peer).is_some() {
            return None;
        }
        self.dial_as(peer.clone(), source.role, effects);
        Some(None)
    }

    /// Dials a node whose certificate must name `role`.
    pub(super) fn dial_as(&mut self, peer: Peer, role: Role, effects: &mut VecDeque<NodeOutput>) {
        self.prefills.extend((role == Role::Prefill).then(|| peer.name.clone()));
        self.dial(peer, effects);
    }

    /// Dials a node, unless that is being done.
    fn dial(&mut self, peer: Peer, effects: &mut VecDeque<NodeOutput>) {
        if !self.dialing.contains_key(&peer.name) {
            self.dialing.insert(peer.name.clone(), peer.clone());
            let is_prefill = self.prefills.contains(&peer.name);
            effects.push_back(NodeOutput::Dial(Source::new(peer, if is_prefill { Role::Prefill } else { Role::Decode })));
        }
    }
}

impl Node {
    /// Those who wait for the node ask it; but who means a newer incarnation than answered has it dialed once more, unless that one was
    /// dialed already: a dial that began earlier may find a process that has not joined yet.
    pub(super) fn on_dialed(&mut self, PeerLink { link, name, epoch, data_connections }: PeerLink) {
        self.paces.entry(link).or_default().widen(data_connections);
        let dialed = self.peers.dialing.remove(&name).map(|peer| peer.epoch);
        self.peers.doubts.dispel(&name);
        self.peers.dialed.insert(name.clone(), (link, epoch));
        let waiting = self.waiting_for(&name);
        self.peers.by_link.insert(link, (name.clone(), epoch));
        self.loader().on_holder_dialed(&name, Some(link));
        self.peers.used.insert(link, self.now);
        for (attempt, meant) in waiting {
            if meant > epoch && dialed.is_some_and(|dialed| dialed < meant) {
                self.reach(attempt);
            } else {
                self.ask(attempt, link, epoch);
            }
        }
    }

    /// Hand-overs that leave look for another link; those that arrive wait for their sender to come back. One that waits for slots asks anew.
    pub(super) fn on_peer_down(&mut self, link: LinkNo) {
        self.peers.by_link.remove(&link);
        self.peers.used.remove(&link);
        self.peers.dialed.retain(|_, (dialed, _)| *dialed != link);
        self.paces.remove(&link);
        self.paths.forget(link);
        self.loader().on_holder_down(link);
        self.with_fetch_server(|server| server.end(link, None));
        let is_lost = |over: &mut LinkNo| *over == link && !planted(Bug::LossUnheard);
        let leaving = self.leaving.iter_mut().filter_map(|(attempt, leaving)| leaving.link.take_if(is_lost).map(|_| *attempt));
        for attempt in leaving.collect::<Vec<_>>() {
            self.send_input(attempt, send::Input::LinkLost);
            self.reach(attempt);
        }
        self.end_preloads(link, None);
        let arriving: Vec<_> = self.awaits().filter(|(over, _)| *over == link).map(|(_, attempt)| attempt).collect();
        for attempt in arriving {
            if self.asking.remove(&attempt).is_some() {
                self.cancel(attempt, FailKind::PeerLost, "the connection to the sender is lost");
            } else {
                self.recv_input(attempt, recv::Input::LinkLost);
            }
        }
    }

    /// Those who wait for the node learn it; but who means a newer incarnation than was dialed has it dialed, too.
    pub(super) fn on_dial_failed(&mut self, name: &str, reason: &str) {
        let Some(failed) = self.peers.dialing.remove(name) else { return };
        let dialed = failed.epoch;
        self.peers.doubts.failed(self.now, &self.name, failed, reason);
        self.loader().on_holder_dialed(name, None);
        for (attempt, meant) in self.waiting_for(name) {
            if meant > dialed {
                self.reach(attempt);
            } else {
                let detail = format!("{name} cannot be reached: {reason}");
                self.send_input(attempt, send::Input::Aborted(FailKind::PeerLost, detail));
            }
        }
    }

    /// Finds or makes the link to the receiver of an attempt.
    pub(super) fn reach(&mut self, attempt: AttemptId) {
        let leaving = self.leaving.get(&attempt).filter(|leaving| !leaving.machine.is_over());
        let Some(Source { peer, role, .. }) = leaving.and_then(|leaving| leaving.assignment.decode_node()) else { return };
        match self.peers.dialed.get(&peer.name).copied() {
            Some((link, epoch)) if epoch >= peer.epoch => return self.ask(attempt, link, epoch),
            Some((link, _)) => {
                self.peers.dialed.remove(&peer.name);
                self.effects.push_back(NodeOutput::Close(link, "meant for a newer node epoch"));
            }
            None => {}
        }
        match self.peers.doubts.about(self.now, &peer) {
            Some(reason) => self.send_input(attempt, send::Input::Aborted(FailKind::PeerLost, reason)),
            None => self.peers.dial_as(peer, role, &mut self.effects),
        }
    }

    /// See [`Peers::link_to`].
    pub(super) fn link_to(&mut self, source: &Source) -> Option<Option<LinkNo>> {
        self.peers.link_to(self.now, source, &mut self.effects)
    }

    /// All work on a link begins at the node that dialed it, so that node can close it without a race.
    pub(super) fn close_idle_links(&mut self) {
        if self.now < self.peers.idle_check || self.migrating.len() > 0 {
            return;
        }
        self.peers.idle_check = self.now.after(IDLE_CHECK_US);

        let has_work = |link: LinkNo| {
            self.leaving.values().any(|leaving| leaving.link == Some(link)) || self.serving.uses(link) || self.loads.uses(link)
        };
        for (link, _) in self.peers.used.extract_if(.., |link, used| self.now.since(*used) >= IDLE_MAX_US && !has_work(*link)) {
            self.peers.dialed.retain(|_, (dialed, _)| *dialed != link);
            self.effects.push_back(NodeOutput::Close(link, "idle"));
        }
    }

    /// Dials those again that did not answer.
    pub(super) fn dial_again(&mut self) {
        self.peers.doubts.due(self.now).into_iter().for_each(|peer| self.peers.dial(peer, &mut self.effects));
        self.peers.prefills.retain(|name| self.peers.dialing.contains_key(name) || self.peers.doubts.has(name));
    }

    pub(super) fn on_peer_frame(&mut self, link: LinkNo, frame: Frame) {
        match frame {
            Frame::OpenTransfer(open) => self.on_open(link, open),
            Frame::SameHead(id) => self.on_same_head(link, id),
            Frame::Granted(Granted { attempt, have_blocks, generation, credit_bytes }) => {
                self.answer(link, attempt, send::Input::Granted { have_blocks, generation, credit_bytes });
            }
            Frame::Declined { .. } if planted(Bug::DeclineUnheard) => {}
            Frame::Declined { attempt, kind, detail } => self.answer(link, attempt, send::Input::Aborted(kind, detail)),
            Frame::Credit { attempt, bytes } => self.answer(link, attempt, send::Input::Credit(bytes)),
            Frame::Resume { attempt, generation } => self.on_resume(link, attempt, generation),
            Frame::Resumed(Resumed { attempt, generation, credit_bytes, stands }) => {
                self.counts.resumes += 1;
                self.answer(link, attempt, send::Input::Resumed { generation, credit_bytes, stands });
            }
            Frame::Received { attempt } => self.on_received(link, attempt),
            Frame::Fin(Fin { attempt, generation, cells, digest_sum, first_token, finished }) if self.arrives_on(attempt, link) => {
                self.recv_input(attempt, recv::Input::Fin { generation, cells, digest_sum, first_token, finished });
            }
            Frame::Fin(_) => self.counts.stale_frames += 1,
            Frame::Abort { attempt, kind, detail } => self.on_abort(link, attempt, kind, detail),
            Frame::Precopy(precopy) => self.on_precopy(link, &precopy),
            Frame::Precopied(attempt, blocks) => self.on_precopied(link, attempt, blocks),
            Frame::PrecopyEnd(attempt) => self.on_precopy_end(link, attempt),
            other => self.on_tier_frame(link, other),
        }
    }

    /// The other half of a hand-over gives up.
    fn on_abort(&mut self, link: LinkNo, attempt: AttemptId, kind: FailKind, detail: String) {
        self.end_preloads(link, Some(attempt));
        if self.arrives_on(attempt, link) {
            self.recv_input(attempt, recv::Input::Aborted(kind, detail));
        } else if self.asking.get(&attempt).is_some_and(|asking| asking.link == link) {
            self.asking.remove(&attempt);
            self.cancel(attempt, kind, &detail);
        } else {
            self.answer(link, attempt, send::Input::Aborted(kind, detail));
        }
    }

    /// A receiver's word counts only on the link that the hand-over uses.
    pub(super) fn answer(&mut self, link: LinkNo, attempt: AttemptId, input: send::Input) {
        if self.leaving.get(&attempt).is_some_and(|leaving| leaving.link == Some(link)) {
            self.send_input(attempt, input);
        } else {
            self.counts.stale_frames += 1;
        }
    }
}
