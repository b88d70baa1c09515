//! What the coordinator asks of a node: tickets, their end, membership, orders.

use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::{AttemptId, Epoch, LinkNo, NodeId, ReplicaId};
use millrace_types::message::{Assignment, AttemptFailed, FailKind, Frame, Trial};
use millrace_types::planted::{Bug, planted};

use super::{Node, NodeOutput, Note, Startup};
use crate::batch::SchedulerInput;
use crate::transfer::{recv, send};

pub(super) const CANCELLED: &str = "cancelled by the gateway";

impl Node {
    pub(super) fn on_coordinator(&mut self, replica: ReplicaId, link: LinkNo, frame: Frame) {
        match frame {
            Frame::Assignment(assignment) => {
                if let Some(blocks) = assignment.expected_blocks {
                    let cached_tokens = u64::from(blocks) * u64::from(self.geometry.layout.block_tokens);
                    self.cache_use.traffic.add_prompt(cached_tokens..assignment.ticket.tokens.len() as u64);
                }
                self.on_assign(replica, assignment);
            }
            Frame::ImagePiece(asked, piece) => self.batch.feed(self.now, SchedulerInput::ImagePiece(asked, piece)),
            Frame::Trial(attempt, Trial::Begin) => self.batch.feed(self.now, SchedulerInput::BeginTrial(attempt)),
            Frame::FirstToken(attempt) => self.batch.feed(self.now, SchedulerInput::FirstToken(attempt)),
            Frame::Migration(attempt, step) if self.gateways.get(&attempt) == Some(&replica) => self.on_migration(attempt, step),
            Frame::Migration(..) => {}
            Frame::Cancel(attempt) => {
                self.remember_cancelled(attempt);
                self.cancel(attempt, FailKind::Stopping, CANCELLED);
            }
            Frame::CacheOrder(order) => self.on_order(replica, order),
            Frame::Joined { node, epoch } => self.on_joined(node, epoch),
            Frame::JoinRefused { reason, retry } => self.on_refused(reason, retry),
            Frame::NotNow(reason) => {
                self.uplinks.join_again(self.now, &mut self.effects);
                self.note_not_yet(reason);
            }
            Frame::DeltaApplied { epoch, seq } => self.uplinks.publisher.iter_mut().for_each(|p| p.applied(epoch, seq)),
            Frame::WantSnapshot { epoch } => self.uplinks.publisher.iter_mut().for_each(|p| p.want_snapshot(epoch)),
            Frame::Ping => {}
            Frame::Replicas(list) => self.effects.push_back(NodeOutput::Replicas(replica, list)),
            Frame::Standby(is_standby) => self.on_standby(is_standby),
            Frame::ReportCacheUse => self.on_cache_use_asked(replica),
            Frame::TenantWeights(weights) => self.on_weights(&weights),
            Frame::Expect(attempt, tokens) => self.on_expect(replica, attempt, tokens),
            Frame::QueueReport(report) => self.on_queue_report(replica, report),
            other => self.on_tier_frame(link, other),
        }
    }

    /// A new incarnation greets with itself; links made under the old one end.
    fn on_joined(&mut self, node: NodeId, epoch: Epoch) {
        let pool_is_empty = self.batch.pool_stats().cached == 0 && self.stores.disk().is_none_or(|disk| disk.len() == 0);
        if !self.uplinks.on_joined(node, epoch, pool_is_empty) {
            return;
        }
        self.not_yet.clear();
        self.reports.hasten();
        self.note(Note::Joined(node, epoch));
        self.effects.push_back(NodeOutput::Greet(node, epoch));
        self.effects.extend(self.peers.by_link.keys().map(|link| NodeOutput::Close(*link, "this node has joined anew")));
    }

    fn on_refused(&mut self, reason: String, retry: bool) {
        if self.uplinks.on_refused(self.now, retry, &mut self.effects) {
            self.effects.push_back(NodeOutput::Refused(reason));
        } else {
            self.note_not_yet(reason);
        }
    }

    /// The same once: it asks several times a second, and a cluster may be without a leader for days.
    fn note_not_yet(&mut self, reason: String) {
        if self.not_yet != reason {
            self.not_yet.clone_from(&reason);
            self.note(Note::NotYet(reason));
        }
    }

    pub(super) fn on_assign(&mut self, replica: ReplicaId, assignment: Assignment) {
        let (attempt, split) = (assignment.ticket.attempt, assignment.ticket.decode.is_some());
        // Of a node that is drained gateways ask the KV of what they move.
        if self.stopping.is_some() && !split {
            let detail = "the node is stopping".into();
            return self.tell(replica, Frame::Failed(AttemptFailed { attempt, kind: FailKind::Stopping, detail }));
        }
        if self.startup != Startup::Ready {
            let detail = "the node is still indexing its stored KV".into();
            return self.tell(replica, Frame::Failed(AttemptFailed { attempt, kind: FailKind::NoRoom, detail }));
        }
        if self.gateways.contains_key(&attempt) {
            return;
        }
        self.gateways.insert(attempt, replica);
        if assignment.is_background {
            return self.batch.feed(self.now, SchedulerInput::Add(assignment));
        }
        self.note_arrival(attempt, replica);
        self.loads.begin_attempt(self.now, attempt);
        if split {
            self.splitting.insert(attempt, assignment.clone());
        }
        let owner = assignment.ticket.tenant_key.owner();
        let turn = assignment.session.clone();
        let rank = assignment.session_rank;
        self.batch.feed(self.now, SchedulerInput::Add(assignment));
        self.note_use(attempt);
        if let Some(turn) = turn {
            self.begin_turn(attempt, owner, turn, rank);
        }
    }

    /// The gateway's process or the way to it is gone: its clients are too, or it has made new tickets.
    pub(super) fn cancel_all_of(&mut self, replica: ReplicaId) {
        let attempts: Vec<_> = self.gateways.iter().filter(|(_, r)| **r == replica).map(|(a, _)| *a).collect();
        attempts.into_iter().for_each(|attempt| self.cancel(attempt, FailKind::PeerLost, "the connection to the gateway is lost"));
    }

    /// Ends an attempt on this node, whatever it is doing. The other node of it is told why.
    pub(super) fn cancel(&mut self, attempt: AttemptId, kind: FailKind, detail: &str) {
        if kind != FailKind::Stopping {
            self.sessions.dropped(attempt);
        }
        self.keep_report(attempt);
        self.sharing.stop_expecting(attempt);
        self.gateways.remove(&attempt);
        self.splitting.remove(&attempt);
        if self.batch.knows(attempt) || self.leaving.contains_key(&attempt) {
            self.ending.insert(attempt);
        }
        if !planted(Bug::AskKept) {
            self.decline(attempt, kind, detail.into());
        }
        self.end(attempt, kind, detail);
    }

    /// Ends the hand-overs of an attempt and frees its slots, at once or when nothing reads them any more.
    pub(super) fn end(&mut self, attempt: AttemptId, kind: FailKind, detail: &str) {
        self.loader().cancel(attempt);
        self.recv_input(attempt, recv::Input::Cancel(kind, detail.into()));
        if self.leaving.contains_key(&attempt) {
            self.send_input(attempt, send::Input::Cancel(kind, detail.into()));
        } else {
            self.batch.feed(self.now, SchedulerInput::Cancel(attempt));
        }
    }

    /// Tells the gateway that the attempt is lost here, once. When the other node heard first that the gateway cancelled it, nothing has failed.
    pub(super) fn fail(&mut self, attempt: AttemptId, kind: FailKind, detail: String) {
        if let Some(replica) = self.gateways.remove(&attempt) {
            if kind == FailKind::Stopping {
                self.ending.insert(attempt);
            } else {
                self.sessions.dropped(attempt);
                self.note(Note::Failed(attempt, kind, detail.clone()));
            }
            self.tell(replica, Frame::Failed(AttemptFailed { attempt, kind, detail }));
        }
        self.splitting.remove(&attempt);
    }
}
