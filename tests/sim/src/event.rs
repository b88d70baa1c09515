//! What happens in the world, as data. The text of an event (`Debug`) is the trace.

use std::fmt;

use millrace_cluster::cluster::{Entry, NodeState};
use millrace_control::types::NodeEvent;
use millrace_scheduler::node::SpanJob;
use millrace_scheduler::tier::{Job, Medium};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, NodeId, ReplicaId};
use millrace_types::message::{Frame, Hello, Role, Source};
use xxhash_rust::xxh3::xxh3_64;

use crate::quic::QuicEvent;
use crate::replica::{Asked, Outcome};
use crate::storage::Task;

/// A place in the world, which outlives its processes. Replicas come first, then nodes.
pub type Host = usize;
/// Counts the processes that ran on a host.
pub type Life = u32;
/// Names a KV stream; never used twice.
pub type StreamNo = u64;
/// Counts clients' requests.
pub type Client = u64;

/// An event of the world.
#[derive(Debug)]
pub enum Event {
    /// The loop of a process wakes up.
    Turn(Host, Life),
    /// What a process wanted done is done: its disk was slow.
    Acts(Host, Life, Later),
    /// The engine of a node computes a layer of its step.
    Layer(Host, Life, u16),
    /// The storage of a node gets on with a task.
    Storage(Host, Life, Task),
    /// A control message at the end of its way.
    Arrives {
        /// The link.
        link: LinkNo,
        /// To the end that dialled it, or to the other.
        to_dialler: bool,
        /// What.
        message: Said,
    },
    /// An end of a link notices that it is gone.
    Notices {
        /// The link.
        link: LinkNo,
        /// The end that dialled it, or the other.
        dialler: bool,
    },
    /// A process tries to reach another.
    Dial(Host, Life, Host),
    /// It sees that nobody answers there.
    Unreached(Host, Life, Host),
    /// A KV stream gets on.
    Stream(StreamNo, StreamEvent),
    /// Something happens to the network of a process.
    Quic(Host, Life, QuicEvent),
    /// A process ends.
    Exit(Host, Life),
    /// A client sends a request.
    Client,
    /// Something about one request.
    Request(Client, RequestEvent),
    /// An operator asks a replica something.
    Operator,
    /// An operator does something to a cache.
    Order,
    /// Something goes wrong.
    Fault,
    /// There is room on the disk of a host again.
    Room(Host),
    /// An operator cordons, drains or readmits the node of a host.
    SetState(Host, NodeState),
    /// A process starts on a host that has none.
    Start(Host),
    /// A rolling restart goes on with another host.
    Restart,
}

/// A frame whose text is short.
pub struct Said(pub Box<Frame>);

impl fmt::Debug for Said {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match &*self.0 {
            Frame::Raft(frame) => write!(f, "Raft({} bytes, {:016x})", frame.len(), xxh3_64(frame)),
            frame => frame.fmt(f),
        }
    }
}

/// What is done later. Its text is that of what follows.
pub struct Later(pub Vec<Act>);

impl fmt::Debug for Later {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{} acts", self.0.len())
    }
}

/// Something for a replica.
#[derive(Debug)]
pub enum ReplicaEvent {
    /// A link to another replica is up.
    ReplicaUp(ReplicaId, LinkNo),
    /// A node's link is up, with its first words.
    NodeUp(LinkNo, Role, Box<Hello>),
    /// A node's transport has acknowledged what the replica sent.
    Acknowledged(LinkNo),
    /// A link is gone.
    Down(LinkNo),
    /// A frame on a link.
    Frame(LinkNo, Box<Frame>),
    /// An operator's question and its number.
    Operator(u64, Asked),
    /// An operator cordons, drains or readmits a node.
    SetState(NodeId, NodeState),
    /// An operator has this entry written, if the cluster version allows it.
    Propose(Entry),
}

/// How a KV stream gets on.
#[derive(Clone, Copy, Debug)]
pub enum StreamEvent {
    /// Its task begins: cells are lent and digested.
    Lend,
    /// The sender's transport has all of it.
    Sent,
    /// The sender gives it up.
    Stopped,
    /// Its header is at the receiver.
    Opens,
    /// Some of its cells are at the receiver.
    Piece,
    /// All of it is acknowledged.
    Drained,
}

/// Something about one request.
#[derive(Clone, Copy, Debug)]
pub enum RequestEvent {
    /// Its front asks a gateway.
    Due,
    /// Its timer at the gateway fires, or the queue has released it.
    Tick,
    /// The client is gone.
    ClientLeaves,
    /// Its time is used up.
    Deadline,
}

/// What a process wants done.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub enum Act {
    /// Say this on a link.
    Send(LinkNo, Frame),
    /// Reach this node.
    Dial(Source),
    /// Give a link up.
    Close(LinkNo),
    /// Send a span.
    Span(SpanJob),
    /// Give up the streams of an attempt that have not been sent.
    StopSpans(AttemptId),
    /// Compute the step that begins now.
    Step,
    /// Take part in the group's round without a step.
    JoinRound,
    /// This rank has finished its work.
    Drained,
    /// The process has finished its work, and is over.
    Leave,
    /// The process is over.
    Exit,
    /// The same, once its last frames have had time to arrive.
    ExitAfterDrain,
    /// The other replicas learn of these requests in quarantine.
    Share(Vec<millrace_control::quarantine::Quarantined>),
    /// A node says something to the gateway of this replica.
    Gateway(NodeId, NodeEvent),
    /// The dispatcher has a verdict for this request.
    Wake(millrace_types::ids::RequestId),
    /// The gateway of this replica looks after its requests.
    Look,
    /// What an operator gets.
    Operated(u64, Outcome),
    /// Only of a node with storage tiers.
    Tier(TierAct),
}

/// What a node with tiers wants done.
#[derive(Debug)]
pub enum TierAct {
    /// Do a storage job; a write has the pages that the driver may copy at once.
    Storage(Medium, Job, Vec<Vec<u64>>),
    /// A tier has gone down.
    Down,
}
