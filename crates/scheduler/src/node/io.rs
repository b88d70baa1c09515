//! The inputs and outputs of a node.

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::engine::{AdapterJob, EngineError, GroupState, ImageJob, LateMasks, MaskJob, StepInput, StepOutput};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Epoch, NodeId, ReplicaId};
use millrace_types::message::{AdapterDigest, Frame, ReplicaAddress, Source};

use super::{Note, SpanJob};
use crate::pool::{PageOp, Resident};
use crate::tier::{Done, Job, Medium};
use crate::transfer::gate::{Gate, Standing};
use crate::transfer::{Cells, Span};
use crate::watchdog::Stall;

/// What can happen to a node.
#[derive(Debug)]
pub enum NodeInput {
    /// The link to a replica of the coordinator is there.
    UplinkUp(ReplicaId, LinkNo),
    /// The link to another node that [`NodeOutput::Dial`] asked for is there.
    Dialed(PeerLink),
    /// Another node has made a link to this one, to hand over KV: its name and incarnation.
    PeerUp(LinkNo, String, Epoch),
    /// What the transport knows now of a link to another node. Without it, the path counts as short and is not measured.
    Path(LinkNo, super::PathState),
    /// A link is gone. Nothing comes from it after this.
    Down(LinkNo),
    /// A frame has arrived.
    Frame(LinkNo, Box<Frame>),
    /// A node that was dialled cannot be reached.
    DialFailed {
        /// Its name.
        name: String,
        /// Why.
        reason: String,
    },
    /// The oldest step in flight has this layer's KV in its cells. One that is not told only delays the hand-over of its layer.
    Layer(u16),
    /// The oldest step in flight is over.
    Stepped {
        /// All its results, or why there are none.
        result: Result<StepOutput, EngineError>,
        /// How long it took.
        elapsed_us: u64,
    },
    /// A [`NodeOutput::Mask`] with its results.
    Masked(MaskJob),
    /// A [`NodeOutput::Encode`] with its result.
    Encoded(ImageJob),
    /// The end of a [`NodeOutput::Adapter`].
    AdapterLoaded(AdapterDigest, Result<(), String>),
    /// A span is in the transport's hands.
    SpanSent {
        /// Of which attempt.
        attempt: AttemptId,
        /// The span.
        span: Span,
        /// Wrapping sum of its digests.
        digest_sum: u64,
    },
    /// Nothing reads the cells of a span any more: acknowledged, reset or lost.
    SpanDrained {
        /// Of which attempt.
        attempt: AttemptId,
        /// On which link.
        link: LinkNo,
        /// The span.
        span: Span,
        /// From the stream's opening to this moment.
        elapsed_us: u64,
        /// Why it did not arrive, if it did not.
        error: Option<String>,
    },
    /// What stands behind the gate of an attempt, after a stream has written there or was refused.
    Standing(AttemptId, Standing),
    /// The answer to [`NodeOutput::ReadGate`]: [`Gate::stands`].
    Stands(AttemptId, Cells),
    /// A stream was refused: it named no open gate, or another generation than the gate's.
    StreamRefused,
    /// The answer to [`NodeOutput::Digest`]: the wrapping sum of the digests of each block's cells.
    Digested(Vec<(Resident, u64)>),
    /// The result of a [`NodeOutput::Storage`].
    StorageDone(Medium, Done),
    /// The engine has failed for good. The process ends once it has sent the frames that this causes.
    EngineFailed,
    /// The state of the node's data-parallel group: before each [`Self::Turn`] and each [`Self::Stepped`].
    Group(GroupState),
    /// The end of a [`NodeOutput::JoinRound`].
    RoundEnded,
    /// An operator stops the process.
    Stop,
    /// The process will be stopped soon, so its KV is written from now on without the write delay.
    StopExpected,
    /// All that has happened is told, and time has passed: see to what is due, begin the next step. After each batch of other inputs,
    /// and at [`Node::deadline`](super::Node::deadline).
    Turn,
}

/// A link that this node has dialed.
#[derive(Clone, Debug)]
pub struct PeerLink {
    /// Its number.
    pub link: LinkNo,
    /// The other node's name.
    pub name: String,
    /// The incarnation that it greeted with.
    pub epoch: Epoch,
    /// Each has a window of KV in flight.
    pub data_connections: usize,
}

impl PeerLink {
    /// A link with one data connection.
    #[must_use]
    pub const fn new(link: LinkNo, name: String, epoch: Epoch) -> Self {
        Self { link, name, epoch, data_connections: 1 }
    }
}

/// What a node wants done, in order.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub enum NodeOutput {
    /// Send a frame. A link that is
    /// gone is told by its own input.
    Send(LinkNo, Frame),
    /// Reach this node: [`NodeInput::Dialed`] or [`NodeInput::DialFailed`] follows.
    Dial(Source),
    /// Give a link up; [`NodeInput::Down`] follows.
    Close(LinkNo, &'static str),
    /// Greet with this incarnation from now on.
    Greet(NodeId, Epoch),
    /// A replica tells where all of them are.
    Replicas(ReplicaId, Vec<ReplicaAddress>),
    /// Compute this step: layers and a result follow.
    Step(StepInput),
    /// Do this beside the steps: [`NodeInput::Masked`] follows, unless its sequence ends first.
    Mask(MaskJob),
    /// Give these to the step that [awaits masks](StepInput::awaits_masks). Its result follows only then.
    StepMasks(LateMasks),
    /// Do this beside the steps: [`NodeInput::Encoded`] follows.
    Encode(ImageJob),
    /// Do this beside the steps: [`NodeInput::AdapterLoaded`] follows.
    Adapter(AdapterJob),
    /// Steps may begin only the layers before this one, and wait for the others; `u16::MAX` lifts the limit.
    LimitLayers(u16),
    /// Cancel the step in flight before its next layer. The next [`Self::LimitLayers`] withdraws this.
    StopStep,
    /// Change which pages these blocks have.
    Pages(Vec<PageOp>),
    /// Fill the draft head's pages of these blocks with zeros.
    ClearHead(Vec<millrace_types::ids::Slot>),
    /// Do this on a storage tier: [`NodeInput::StorageDone`] follows.
    Storage(Medium, Job),
    /// For the log: a tier came up, or went down for this reason.
    StorageHealth(Medium, Result<(), String>),
    /// For the log: a file or a drive has lost KV records. Each is reported once.
    StorageFault(millrace_types::message::StorageFault),
    /// Send these cells: [`NodeInput::SpanSent`], unless it fails, and always [`NodeInput::SpanDrained`] follow.
    Span(SpanJob),
    /// Give up the streams of an attempt that are not sent yet.
    StopSpans(AttemptId),
    /// Let the streams of this link write through the gate.
    OpenGate(AttemptId, LinkNo, Box<Gate>),
    /// Let the streams of this link write through the gate of an attempt, in place of those of an earlier one.
    MoveGate(AttemptId, LinkNo),
    /// Answer with [`NodeInput::Stands`].
    ReadGate(AttemptId),
    /// Close the gate of an attempt, and forget it.
    CloseGate(AttemptId),
    /// Digest these blocks before anything else is done, and answer with [`NodeInput::Digested`]: nobody writes them now.
    Digest(Vec<Resident>),
    /// For the log.
    Note(Note),
    /// The cluster does not want this process: end with this reason.
    Refused(String),
    /// The engine is blocked. End the process without waiting for it; the requests migrate when the links close.
    Stalled(Stall),
    /// The engine cannot compute even the node's own test prompt, and why. End the process with an error.
    EngineBroken(String),
    /// Have the engine [join a round](millrace_types::engine::Engine::join_round): [`NodeInput::RoundEnded`] follows.
    JoinRound,
    /// Tell the group that this rank has [drained](millrace_types::engine::RankGroup::drained).
    Drained,
    /// Everything is finished: end.
    Exit,
}
