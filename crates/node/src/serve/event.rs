//! What can happen to a node: everything the drive loop waits for, in one queue.

use millrace_core::device::DeviceReport;
use millrace_core::engine::{EngineError, RowResult};
use millrace_core::ids::{AttemptId, ReplicaId};
use millrace_core::message::Frame;
use millrace_core::node::{Input, LinkNo};
use millrace_core::tier::{Done, Medium};

use crate::link::{Link, LinkClosed};

/// Events that may wait for the drive loop; links stop reading when it is full.
pub(super) const EVENTS_MAX: usize = 4096;

/// Something happened.
pub(super) enum Event {
    /// There is a link, greetings exchanged: to a replica of the coordinator, or to another node, whoever dialled.
    Up(LinkNo, Link, Option<ReplicaId>),
    /// It is gone, and why.
    Down(LinkNo, Option<ReplicaId>, LinkClosed),
    /// A peer sent a frame.
    Frame(LinkNo, Box<Frame>),
    /// Results for the row options of the step in flight; its own result follows.
    RowResults(Vec<RowResult>),
    /// The device's pool after the step in flight; the step's result follows.
    Device(DeviceReport),
    /// A stream has written behind the gate of this attempt, or was refused there.
    Arrived(AttemptId),
    /// A storage job has ended.
    Storage(Medium, Done),
    /// The engine can compute no more, and why.
    EngineLost(EngineError),
    /// Anything else, as the machine wants to hear it.
    Node(Input),
}
