//! What can happen to a node: everything the drive loop waits for, in one queue.

use millrace_scheduler::node::NodeInput;
use millrace_types::engine::EngineError;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, ReplicaId};
use millrace_types::message::{AdapterDigest, AdapterFailure, GpuDetails};

use millrace_net::link::{Link, LinkClosed};

/// Events that may wait for the drive loop; links stop reading when it is full.
pub(super) const EVENTS_MAX: usize = 4096;

/// Something happened.
pub(super) enum Event {
    /// There is a link, greetings exchanged: to a replica of the coordinator, or to another node, whoever dialled.
    Up(LinkNo, Link, Option<ReplicaId>),
    /// It is gone, and why.
    Down(LinkNo, Option<ReplicaId>, LinkClosed),
    /// A stream has written behind the gate of this attempt, or was refused there.
    Arrived(AttemptId),
    /// The engine can compute no more, and why.
    EngineLost(EngineError),
    /// The engine's account of its GPU has changed.
    Gpu(Option<GpuDetails>),
    /// The load of an adapter has ended.
    AdapterLoaded(AdapterDigest, Option<AdapterFailure>),
    /// The node's copies of adapters may have changed. If so, this adapter has a new one.
    AdapterCopies(Option<AdapterDigest>),
    /// Anything else, as the machine wants to hear it.
    Node(NodeInput),
}
