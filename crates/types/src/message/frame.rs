//! Everything that a link carries, and who may send it. Each variant's number on the wire is in `tags.rs`.

use alloc::boxed::Box;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use super::{
    AdapterDigest, AdapterList, Assignment, AttemptFailed, CacheDigest, CacheOrder, CacheReport, Delta, FailKind, FetchRequest,
    Fin, Granted, HandoverStats, Hello, Hits, ImageRequest, Join, Migration, NodeDetails, NodeReport, Offer, OpenTransfer, Precopy,
    ProbeOrder, ProbeReport, QueueReport, ReplicaAddress, Resumed, Role, ScoredToken, SessionRank, SessionReport, ShortLoad,
    SnapshotPage, Source, StoragePolicy, Successor, Trial, WeightsAnswer, WeightsQuery,
};
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, Epoch, Generation, NodeId};

/// A control frame.
#[derive(Clone, Debug, PartialEq)]
pub enum Frame {
    // Every link.
    /// First on every link, both ways.
    Hello(Hello),
    /// Instead of an answer: the link is refused and will be closed. Names the field or rule.
    Refuse(String),

    // Between coordinators, and from operators.
    /// First between two replicas, both ways, before any raft frame: the identity of the sender's log.
    Log(u128),
    /// From a replica to another that it does not take for a member, and what to do about it.
    NoMember(String),
    /// A raft message, encoded by the coordinator.
    Raft(Vec<u8>),
    /// A follower passes a command to the leader.
    Forward {
        /// Correlates the answer.
        id: u64,
        /// An encoded command.
        command: Vec<u8>,
    },
    /// The leader's answer to it.
    Forwarded {
        /// As asked.
        id: u64,
        /// The state machine's answer, or why there is none.
        result: Result<Vec<u8>, String>,
    },
    /// An operator's tool asks a replica something; JSON.
    Query {
        /// Correlates the answer.
        id: u64,
        /// A query of the coordinator's admin interface, JSON.
        json: String,
    },
    /// The answer, JSON.
    Answer {
        /// As asked.
        id: u64,
        /// The answer, or an error for the operator.
        result: Result<String, String>,
    },

    // Membership of a node.
    /// From a coordinator: a log index, and the nodes whose certificates are revoked as of it. The link itself takes this frame.
    Revoked(u64, Vec<String>),
    /// A node asks to be a member.
    Join(Join),
    /// It is one.
    Joined {
        /// Its number.
        node: NodeId,
        /// Its incarnation.
        epoch: Epoch,
    },
    /// It may not be one, and why.
    JoinRefused {
        /// For the operator.
        reason: String,
        /// Trying again may help: an older process under this name is still alive, or the node's incarnation does not count any more.
        retry: bool,
    },
    /// There is no answer to a join now, and why: nothing is wrong with the node, which asks again.
    NotNow(String),
    /// From a replica to a node: where the replicas are, for it to keep links to all.  At most
    /// [`REPLICAS_TOLD_MAX`](super::REPLICAS_TOLD_MAX).
    Replicas(Vec<ReplicaAddress>),
    /// From a replica to a node, some times a second. It says nothing; that the transport acknowledges it says that the node hears.
    Ping,
    /// From a coordinator: whether the node's weights wait for a switch, so that it is not ready. One `false` holds for good.
    Standby(bool),
    /// From a restarted node, first on each link: its stored blocks are not in the KV index yet, so it takes no requests.
    Indexing,
    /// Ends [`Self::Indexing`]: the log has applied this incarnation's block changes up to this sequence number.
    Indexed(Epoch, u64),
    /// A node that is being stopped asks to be drained: what decodes there goes on elsewhere, with its KV. [`Self::Leave`] follows.
    Drain {
        /// The node.
        node: NodeId,
        /// Its incarnation.
        epoch: Epoch,
    },
    /// A node leaves on purpose: choose it no more.
    Leave {
        /// The node.
        node: NodeId,
        /// Its incarnation.
        epoch: Epoch,
    },

    // What a node reports.
    /// From a member to every coordinator, as its heartbeat and after each change.
    NodeReport(Box<NodeReport>),
    /// From a node, first on each link to a coordinator and after each change.
    NodeDetails(NodeDetails),
    /// From a coordinator: add [`NodeReport::cache`] on this link from now on.
    ReportCacheUse,
    /// From a coordinator: the weights of all tenants whose weight is not 1.
    TenantWeights(Vec<(Owner, u32)>),
    /// From a coordinator: another node has been given a prompt of so many tokens, which this one will decode.
    Expect(AttemptId, u32),
    /// From a coordinator: what waits in its queue, and what its tenants have used.
    QueueReport(QueueReport),

    // The KV index, and orders about caches.
    /// From a node to one replica, which passes it to the leader.
    Delta(Delta),
    /// What the log has applied of a node's deltas.
    DeltaApplied {
        /// The node's incarnation.
        epoch: Epoch,
        /// Last applied sequence number.
        seq: u64,
    },
    /// The index and the node disagree about `base_seq`: send all.
    WantSnapshot {
        /// The node's incarnation.
        epoch: Epoch,
    },
    /// One page of it.
    Snapshot(SnapshotPage),
    /// What a node caches in short, each second to one replica, which passes it to the leader.
    CacheDigest(CacheDigest),
    /// A replica asks a node to pin, drop or look at cached blocks.
    CacheOrder(CacheOrder),
    /// What came of it.
    CacheReport(CacheReport),
    /// From a coordinator, once after a node has joined: the tenants that exist.
    Tenants(Vec<Owner>),
    /// From a coordinator, before `Joined` and after each change.
    StoragePolicy(StoragePolicy),

    // Attempts, between a gateway and a node.
    /// From a gateway: do this attempt.
    Assignment(Assignment),
    /// Stop an attempt: the client is gone, or a newer attempt replaces it.
    Cancel(AttemptId),
    /// Before a request's first token, if any of its prompt was loaded.
    Hits(AttemptId, Hits),
    /// A generated token.
    ScoredToken(ScoredToken),
    /// From a gateway to an attempt's decode node: the first token has come, so the later ones have their deadlines.
    FirstToken(AttemptId),
    /// An attempt ended without its last token.
    Failed(AttemptFailed),
    /// A KV transfer has ended well.
    Handover(HandoverStats),
    /// Between a node and the gateway of a suspect.
    Trial(AttemptId, Trial),
    /// From a node that has to encode an image.
    ImageRequest(ImageRequest),
    /// The gateway's answer; empty if it has the file no more.
    ImagePiece(ImageRequest, Vec<u8>),
    /// Between a gateway and the node that a sequence leaves.
    Migration(AttemptId, Migration),

    // KV transfers.
    /// From the side that accepted a link between nodes, once: where it takes connections for KV.
    Lanes {
        /// A UDP port of the address that was dialed.
        port: u16,
    },
    /// Begins a KV transfer.
    OpenTransfer(OpenTransfer),
    /// Before the first answer to a KV transfer or a fetch that named this node's draft head: the head's pages move too.
    SameHead(AttemptId),
    /// The decode node has reserved the blocks.
    Granted(Granted),
    /// The decode node does not take the sequence, and why.
    Declined {
        /// Which attempt.
        attempt: AttemptId,
        /// Why.
        kind: FailKind,
        /// For the log.
        detail: String,
    },
    /// Decode takes more bytes: cumulative.
    Credit {
        /// Which attempt.
        attempt: AttemptId,
        /// Bytes that may have been sent in all.
        bytes: u64,
    },
    /// Prefill has sent everything.
    Fin(Fin),
    /// Decode has verified everything.
    Received {
        /// Which attempt.
        attempt: AttemptId,
    },
    /// Either side gives up.
    Abort {
        /// Which attempt.
        attempt: AttemptId,
        /// Why.
        kind: FailKind,
        /// For the log.
        detail: String,
    },
    /// Prefill goes on with a hand-over whose link was lost, on a new one.
    Resume {
        /// Which attempt.
        attempt: AttemptId,
        /// The reservation, as it was granted.
        generation: Generation,
    },
    /// Decode goes on too.
    Resumed(Resumed),
    /// From that node to the one that the sequence moves to.
    Precopy(Precopy),
    /// The answer: the leading blocks that are held now, or `None` if there is no room.
    Precopied(AttemptId, Option<u32>),
    /// The sequence is not coming, so its copy need not be held.
    PrecopyEnd(AttemptId),

    // Fetches and drains.
    /// Asks a node for cached blocks.
    FetchRequest(FetchRequest),
    /// The holder sends the blocks before this one; `None` while it is still loading them.
    Fetching(AttemptId, Option<u32>),
    /// Before the last [`Self::Fetching`] of a fetch that falls short: why it does.
    ShortFetch(AttemptId, ShortLoad),
    /// The holder has not written some blocks of this fetch to its disk yet, and knows [`Self::WillWrite`].
    Unwritten(AttemptId),
    /// The asker wants no more of a fetch.
    FetchEnd(AttemptId),
    /// The asker has cached so many fetched blocks, which end with this one, and will write them to its own disk.
    WillWrite(BlockHash, u32),
    /// From a coordinator: who takes over this node's prefixes, and whether it is being drained now.
    Successor(Option<Source>, bool),
    /// From a coordinator to a draining node: the nodes that can take its prefixes.
    Successors(Vec<Successor>),
    /// From a draining node to its successor: a prefix, with the session whose history it is.
    HistoryOffer(Offer, Option<(SessionReport, SessionRank)>),
    /// The answer: the last block of the offer, and whether the node now holds the whole chain.
    HistoryTaken(BlockHash, bool),

    // Weights.
    /// A coordinator's first frame on a link for weights.
    WeightsReady,
    /// From a node that lacks its model.
    WeightsQuery(WeightsQuery),
    /// The coordinator's answer; `None` if it does not serve the model.
    WeightsAnswer(Option<WeightsAnswer>),
    /// Asks a node for a piece of its model, or for [`WEIGHTS_MANIFEST`](super::WEIGHTS_MANIFEST).
    WeightsRead(u32),

    // Probes.
    /// From a coordinator, for `millctl doctor`.
    Probe(ProbeOrder),
    /// The node's answer.
    Probed(ProbeReport),
    /// On a link for a probe: bytes that the target sends back. The target also sends one first, and one for each stream.
    ProbeEcho(Vec<u8>),

    // Adapters.
    /// From a coordinator: the adapters of which the node must have copies, and those that were removed.
    AdapterList(AdapterList),
    /// Asks a node or a coordinator for a piece of its copy of an adapter: the number of the file, and the offset.
    AdapterRead(AdapterDigest, u8, u64),
    /// The answer: the size of that file and some of its bytes, or `None` if the copy has no such file.
    AdapterPiece(Option<(u64, Vec<u8>)>),
}

/// What takes the place of a frame that has a required option which this build does not know.
#[derive(Clone, Debug, PartialEq)]
pub struct Refusal {
    /// Ends the request.
    pub frame: Frame,
    /// Whether `frame` goes back to the sender. Otherwise the receiver handles it as the sender's.
    pub is_reply: bool,
}

impl Frame {
    /// `Some` if this frame arrived with a required option that this build does not know. It must then not be acted on.
    #[must_use]
    pub fn refusal(&self) -> Option<Refusal> {
        let kind = FailKind::BadTicket;
        let detail = |tag: u16| {
            format!("required option {tag} is unknown to release {}; finish the upgrade first", env!("CARGO_PKG_VERSION"))
        };
        let failed = |attempt, tag| Self::Failed(AttemptFailed { attempt, kind, detail: detail(tag) });
        let (frame, is_reply) = match self {
            Self::Assignment(assignment) => (failed(assignment.ticket.attempt, assignment.unsupported?), true),
            Self::OpenTransfer(open) => {
                let (attempt, detail) = (open.assignment.ticket.attempt, detail(open.unsupported?));
                (Self::Declined { attempt, kind, detail }, true)
            }
            Self::FetchRequest(request) => (request.unsupported.map(|_| Self::Fetching(request.fetch.id, Some(0)))?, true),
            Self::ScoredToken(scored) => (failed(scored.token.attempt, scored.unsupported?), false),
            _ => return None,
        };
        Some(Refusal { frame, is_reply })
    }

    /// Whether a peer of `role` may send this frame at all. Any other frame closes the link.
    #[must_use]
    pub const fn may_send(&self, role: Role) -> bool {
        let is_coordinator = matches!(role, Role::Coordinator);
        let is_node = matches!(role, Role::Prefill | Role::Decode);
        match self {
            Self::Hello(_) | Self::Refuse(_) => true,
            Self::Query { .. } => is_coordinator || matches!(role, Role::Admin),
            Self::AdapterRead(..) | Self::AdapterPiece(_) => is_coordinator || is_node,

            // Both sides send steps of a migration and of a trial, but each only its own.
            Self::Migration(_, step) if step.is_from_gateway() => is_coordinator,
            Self::Trial(_, Trial::Begin) => is_coordinator,

            Self::Log(..)
            | Self::NoMember(..)
            | Self::Raft(..)
            | Self::Forward { .. }
            | Self::Forwarded { .. }
            | Self::Answer { .. }
            | Self::Revoked(..)
            | Self::Joined { .. }
            | Self::JoinRefused { .. }
            | Self::NotNow(..)
            | Self::Replicas(..)
            | Self::Ping
            | Self::Standby(..)
            | Self::TenantWeights(..)
            | Self::ReportCacheUse
            | Self::Expect(..)
            | Self::QueueReport(..)
            | Self::DeltaApplied { .. }
            | Self::WantSnapshot { .. }
            | Self::CacheOrder(..)
            | Self::Tenants(..)
            | Self::StoragePolicy(..)
            | Self::Assignment(..)
            | Self::Cancel(..)
            | Self::FirstToken(..)
            | Self::ImagePiece(..)
            | Self::Successor(..)
            | Self::Successors(..)
            | Self::WeightsReady
            | Self::WeightsAnswer(..)
            | Self::Probe(..)
            | Self::AdapterList(..) => is_coordinator,

            Self::Join(..)
            | Self::Indexing
            | Self::Indexed(..)
            | Self::Drain { .. }
            | Self::Leave { .. }
            | Self::NodeReport(..)
            | Self::NodeDetails(..)
            | Self::Delta(..)
            | Self::Snapshot(..)
            | Self::CacheDigest(..)
            | Self::CacheReport(..)
            | Self::Hits(..)
            | Self::ScoredToken(..)
            | Self::Failed(..)
            | Self::Handover(..)
            | Self::Trial(..)
            | Self::ImageRequest(..)
            | Self::Migration(..)
            | Self::Lanes { .. }
            | Self::OpenTransfer(..)
            | Self::SameHead(..)
            | Self::Granted(..)
            | Self::Declined { .. }
            | Self::Credit { .. }
            | Self::Fin(..)
            | Self::Received { .. }
            | Self::Abort { .. }
            | Self::Resume { .. }
            | Self::Resumed(..)
            | Self::Precopy(..)
            | Self::Precopied(..)
            | Self::PrecopyEnd(..)
            | Self::FetchRequest(..)
            | Self::Fetching(..)
            | Self::ShortFetch(..)
            | Self::Unwritten(..)
            | Self::FetchEnd(..)
            | Self::WillWrite(..)
            | Self::HistoryOffer(..)
            | Self::HistoryTaken(..)
            | Self::WeightsQuery(..)
            | Self::WeightsRead(..)
            | Self::Probed(..)
            | Self::ProbeEcho(..) => is_node,
        }
    }
}
