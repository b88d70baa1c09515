//! The steps of a node's join. Who may join is decided in [`crate::join`] and by the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Instant;

use millrace_cluster::cluster::Command;
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{Frame, Join};
use tracing::{debug, info};

use super::{APPLY_TIMEOUT, Applied, LOG, LinkOutput, NodeLink};
use crate::drive::{Proposed, missing_default_tenant};
use crate::join::{defer, refusal, told, unserved};

/// Joins that one replica handles at a time. A further node is told to ask again.
const JOINS_MAX: usize = 64;

/// A join in progress.
pub(super) struct Joining {
    awaits: Awaits,
    permit: Permit,
}

enum Awaits {
    /// Whether another replica serves the node's model. If none does, the node gets this refusal.
    Replicas(Box<Frame>),
    /// The creation of the default tenant. It comes first, so that a gateway with a usable node can also accept a request.
    DefaultTenant(Box<Join>),
    /// The log's answer to the join.
    Commit,
    /// This replica applying the join, so that it can send the storage policy. A node that took requests before it has the policy
    /// could serve blocks that were evicted while it was down.
    Apply { node: NodeId, epoch: Epoch, until: Instant },
}

/// One of [`JOINS_MAX`].
struct Permit(Arc<AtomicUsize>);

impl Permit {
    fn acquire(joins: &Arc<AtomicUsize>) -> Option<Self> {
        let permit = Self(joins.clone());
        (joins.fetch_add(1, Ordering::Relaxed) < JOINS_MAX).then_some(permit)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        self.0.fetch_sub(1, Ordering::Relaxed);
    }
}

impl NodeLink {
    pub(super) fn on_join(&mut self, now: Instant, join: Join) {
        // Nodes ask three times a second. With an entry for each time, many that start together would slow the log and ask more often.
        if self.joining.is_some() {
            return;
        }
        let Some(permit) = Permit::acquire(&self.shared.joins) else {
            return self.answer_join(Frame::NotNow("too many joins at a time".into()));
        };
        let gateway = &self.shared.gateway;
        let (awaits, output) = match refusal(gateway, now, &self.who, &join) {
            Some(refused) => match unserved(gateway, &join) {
                Some(offer) => (Awaits::Replicas(Box::new(refused)), LinkOutput::AskReplicas(offer)),
                None => return self.answer_join(refused),
            },
            None => match missing_default_tenant(&gateway.cluster, self.shared.new_tenant_key) {
                Some(command) => (Awaits::DefaultTenant(Box::new(join)), LinkOutput::Propose(command)),
                None => (Awaits::Commit, LinkOutput::Propose(Command::Join(join))),
            },
        };
        self.joining = Some(Joining { awaits, permit });
        self.outputs.push_back(output);
    }

    pub(super) fn on_replicas_accept(&mut self, answers: &[Option<bool>]) {
        let Some(Joining { awaits: Awaits::Replicas(refused), .. }) = self.joining.take() else {
            panic!("the replicas were not asked about {}", self.who.name);
        };
        self.answer_join(defer(*refused, answers));
    }

    pub(super) fn on_proposed(&mut self, now: Instant, answer: Proposed) {
        let Joining { awaits, permit } = self.joining.take().expect("only a join awaits a proposal");
        let awaits = match awaits {
            Awaits::DefaultTenant(join) if answer.is_ok() => {
                self.outputs.push_back(LinkOutput::Propose(Command::Join(*join)));
                Awaits::Commit
            }
            _ => match told(answer) {
                Frame::Joined { node, epoch } => Awaits::Apply { node, epoch, until: now + APPLY_TIMEOUT },
                other => return self.answer_join(other),
            },
        };
        self.joining = Some(Joining { awaits, permit });
    }

    /// Sends the storage policy for a committed join, and only then tells the node that it is a member.
    pub(super) fn finish_join(&mut self, now: Instant) -> Applied {
        let Some(Joining { awaits: Awaits::Apply { node, epoch, until }, .. }) = self.joining else { return Applied::Yes };
        if self.send_policy(node, epoch, None).is_none() && now < until {
            return Applied::NotYet;
        }
        self.joining = None;
        self.shared.gateway.nodes.joined(&self.who.name, self.id, (node, epoch));
        info!(target: LOG, node = self.who.name, number = %node, %epoch, "node joined");
        // This comes first, or the node would be ready for a moment.
        if self.is_described && !self.shared.gateway.is_wanted(node, epoch) {
            self.send(Frame::Standby(true));
        }
        self.announce_adapters(now, node, epoch);
        self.answer_join(Frame::Joined { node, epoch });
        Applied::Yes
    }

    fn answer_join(&mut self, answer: Frame) {
        match &answer {
            Frame::JoinRefused { reason, retry } => {
                self.outputs.push_back(LinkOutput::Refused { reason: reason.clone(), retry: *retry });
            }
            Frame::NotNow(reason) => debug!(target: LOG, node = self.who.name, reason, "node asked to retry its join"),
            _ => {}
        }
        self.send(answer);
    }
}
