//! One attempt of a request: its nodes, and how far it has come.

use std::time::Instant;

use millrace_types::ids::{AttemptId, NodeId};
use millrace_types::message::{FailKind, Peer};

/// An attempt that runs.
#[derive(Clone, Debug, PartialEq)]
pub struct Running {
    /// Its name.
    pub id: AttemptId,
    /// Who has the ticket.
    pub prefill: Peer,
    /// Who decodes, when that is another node.
    pub decode: Option<Peer>,
    /// Index of its first token.
    pub(crate) first: u32,
    /// When it was placed.
    pub(super) placed: Instant,
    /// The last moment that it got further.
    pub(super) progress: Instant,
    /// The prefill node has done its part.
    pub(super) handed_over: bool,
    /// Its KV transfer report has arrived.
    pub(super) reported: bool,
}

impl Running {
    /// The nodes that the attempt still needs.
    pub fn needs(&self) -> impl Iterator<Item = &Peer> {
        (!self.handed_over || self.decode.is_none()).then_some(&self.prefill).into_iter().chain(&self.decode)
    }

    /// Whether the prefill node has done its part, so that the sequence is where it decodes.
    pub(crate) fn handed_over(&self) -> bool {
        self.handed_over
    }

    /// When it was placed.
    pub fn placed(&self) -> Instant {
        self.placed
    }

    /// Whether the prefill node has yet to report a KV transfer.
    pub(super) fn owes_report(&self) -> bool {
        self.decode.is_some() && !self.reported
    }

    /// Whether `from` is one of its nodes and speaks of this attempt.
    pub(super) fn is(&self, id: AttemptId, from: NodeId) -> bool {
        self.id == id && self.peer(from).is_some()
    }

    /// Its node of this number.
    pub(super) fn peer(&self, node: NodeId) -> Option<&Peer> {
        std::iter::once(&self.prefill).chain(&self.decode).find(|peer| peer.node == node)
    }

    /// Whom to avoid after a failure that `from` reported.
    pub(super) fn suspect(&self, from: NodeId, kind: FailKind) -> Option<NodeId> {
        let other = if from == self.prefill.node { self.decode.as_ref() } else { Some(&self.prefill) };
        match kind {
            FailKind::PeerLost | FailKind::FetchFailed => Some(other.map_or(from, |peer| peer.node)),
            FailKind::Integrity => Some(self.prefill.node),
            FailKind::Engine | FailKind::EngineDied | FailKind::Stopping => Some(from),
            FailKind::NoRoom
            | FailKind::TooLarge
            | FailKind::ImageMemory
            | FailKind::Deadline
            | FailKind::BadTicket
            | FailKind::MemoryShortage => None,
        }
    }
}
