//! The released interface of [`Node`], over [`Node::from_setup`], [`Node::feed`] and [`Node::poll_output`]. A node that is made here
//! joins without waiting for its storage, as it did in the releases.
#![allow(deprecated)]

use alloc::boxed::Box;
use alloc::string::String;
use alloc::vec::Vec;

use super::{LinkNo, Node, NodeInput, NodeOutput, NodeSetup, Note, PeerLink, SpanJob};
use crate::batch::BatchConfig;
use crate::device::DeviceReport;
use crate::engine::{EngineError, RowOptions, RowResult, Sampled, Step};
use crate::ids::{AttemptId, Epoch, NodeId, ReplicaId, Time};
use crate::layout::Windows;
use crate::message::{Frame, Join, Message, Peer, ReplicaAddress, Role, Source};
use crate::pool::{PageOp, Resident};
use crate::speculate::Speculation;
use crate::tier::{Done, Job, Medium, TierConfig};
use crate::transfer::gate::{Gate, Standing};
use crate::transfer::{Cells, Span};
use crate::version::Version;

/// What can happen to a node.
#[derive(Debug)]
pub enum Input {
    /// The link to a replica of the coordinator is there.
    UplinkUp(ReplicaId, LinkNo),
    /// The link to another node that [`Effect::Dial`] asked for is there: its name, and the incarnation that it greeted with.
    Dialed(LinkNo, String, Epoch),
    /// Another node has made a link to this one, to hand over KV: its name and incarnation.
    PeerUp(LinkNo, String, Epoch),
    /// A link is gone. Nothing comes from it after this.
    Down(LinkNo),
    /// Somebody says something.
    Message(LinkNo, Box<Message>),
    /// A node that was dialled cannot be reached.
    DialFailed {
        /// Its name.
        name: String,
        /// Why.
        reason: String,
    },
    /// The step in flight has this layer's KV in its cells. One that is not told only delays the hand-over of its layer.
    Layer(u16),
    /// The step in flight is over.
    Stepped {
        /// Tokens drawn, or why there are none.
        result: Result<Vec<Sampled>, EngineError>,
        /// How long it took.
        elapsed_us: u64,
    },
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
    /// The answer to [`Effect::ReadGate`]: [`Gate::stands`].
    Stands(AttemptId, Cells),
    /// A stream was refused: it named no open gate, or another generation than the gate's.
    StreamRefused,
    /// The answer to [`Effect::Digest`]: the wrapping sum of the digests of each block's cells.
    Digested(Vec<(Resident, u64)>),
    /// An operator stops the process.
    Stop,
    /// All that has happened is told, and time has passed: see to what is due, begin the next step. After each batch of other inputs,
    /// and at [`Node::deadline`].
    Turn,
}

/// What a node wants done.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub enum Effect {
    /// Say this on a link. One that is gone is told by its own input.
    Send(LinkNo, Message),
    /// Reach this node: [`Input::Dialed`] or [`Input::DialFailed`] follows.
    Dial(Peer),
    /// Give a link up; [`Input::Down`] follows.
    Close(LinkNo, &'static str),
    /// Greet with this incarnation from now on.
    Greet(NodeId, Epoch),
    /// A replica tells where all of them are.
    Replicas(ReplicaId, Vec<ReplicaAddress>),
    /// Compute this step: layers and a result follow.
    Step(Step),
    /// Send these cells: [`Input::SpanSent`], unless it fails, and always [`Input::SpanDrained`] follow.
    Span(SpanJob),
    /// Give up the streams of an attempt that are not sent yet.
    StopSpans(AttemptId),
    /// Let the streams of this link write through the gate.
    OpenGate(AttemptId, LinkNo, Box<Gate>),
    /// Let the streams of this link write through the gate of an attempt, in place of those of an earlier one.
    MoveGate(AttemptId, LinkNo),
    /// Answer with [`Input::Stands`].
    ReadGate(AttemptId),
    /// Close the gate of an attempt, and forget it.
    CloseGate(AttemptId),
    /// Digest these blocks before anything else is done, and answer with [`Input::Digested`]: nobody writes them now.
    Digest(Vec<Resident>),
    /// For the log.
    Note(Note),
    /// The cluster does not want this process: end with this reason.
    Refused(String),
    /// Everything is finished: end.
    Exit,
}

/// Something to do, in order. A node that only gets [`Input`]s asks only for [`Self::Effect`].
#[derive(Debug)]
#[non_exhaustive]
#[allow(clippy::large_enum_variant, reason = "a few live at a time")]
pub enum Action {
    /// See [`Effect`].
    Effect(Effect),
    /// [`Effect::Send`] for any frame.
    Send(LinkNo, Frame),
    /// [`Effect::Step`] with row options. Pass their results to [`Node::row_results`] before the step's own.
    Step(Step, Vec<RowOptions>),
    /// Steps may begin only the layers before this one, and wait for the others; `u16::MAX` lifts the limit. Only after
    /// [`Node::overlap_loads`].
    LimitLayers(u16),
    /// End the step in flight with an error before its next layer. The next [`Self::LimitLayers`] withdraws this.
    StopStep,
    /// [`Effect::Dial`] for a node of any role.
    Dial(Source),
    /// Do this on a storage tier, and pass the result to [`Node::storage_done`].
    Storage(Medium, Job),
    /// Change which pages these blocks have. Only a node made by [`Node::with_windows`] asks for it.
    Pages(Vec<PageOp>),
    /// For the log: a tier came up, or went down for this reason.
    StorageHealth(Medium, Result<(), String>),
}

impl From<Effect> for Action {
    fn from(effect: Effect) -> Self {
        Self::Effect(effect)
    }
}

impl Node {
    /// A node that is not a member yet and asks to be with `join`.
    #[must_use]
    pub fn new(join: Join, batch: BatchConfig) -> Self {
        Self::from_setup(NodeSetup::new(join, batch))
    }

    /// A node whose sliding-window layers keep only their window. Its driver must handle every [`Action`].
    #[must_use]
    pub fn with_windows(join: Join, batch: BatchConfig, windows: Windows, slots: u32) -> Self {
        Self::from_setup(NodeSetup { windows: Some((windows, slots)), ..NodeSetup::new(join, batch) })
    }

    /// Turns on storage tiers, retention and fetching, before the first input. The driver must then handle every [`Action`].
    pub fn enable_tiers(&mut self, config: TierConfig) {
        self.open_tiers(config);
    }

    /// [`NodeSetup::reads_by_layer`], after [`Self::enable_tiers`].
    pub fn overlap_loads(&mut self) {
        self.loads.allow_overlap(self.geometry.layout.layers, 0);
    }

    /// Lets steps carry drafts, as far as the engine [allows](crate::engine::Engine::speculation).
    pub fn enable_speculation(&mut self, limits: Speculation) {
        self.batch.enable_speculation(limits);
    }

    /// Takes the engine's report: before the first input, and before each step's result.
    pub fn device_reported(&mut self, report: DeviceReport) {
        self.batch.device_reported(report);
    }

    /// Tells the protocol version of a link that this node dialed, before [`Input::Dialed`]. Otherwise it counts as 2.
    pub fn link_version(&mut self, link: LinkNo, version: Version) {
        self.negotiate_windows(link, version);
    }

    /// Sizes a link's KV window for its number of data connections. Call it before [`Input::Dialed`].
    pub fn set_data_connections(&mut self, link: LinkNo, count: usize) {
        self.paces.entry(link).or_default().widen(count);
    }

    /// Whether a tier is still being opened.
    #[must_use]
    pub fn is_opening(&self) -> bool {
        self.stores.is_opening()
    }

    /// [`Self::feed`] for an [`Input`].
    pub fn handle(&mut self, now: Time, input: Input) {
        let input = match input {
            Input::UplinkUp(replica, link) => NodeInput::UplinkUp(replica, link),
            Input::Dialed(link, name, epoch) => NodeInput::Dialed(PeerLink::new(link, name, epoch, Version::V2)),
            Input::PeerUp(link, name, epoch) => NodeInput::PeerUp(link, name, epoch),
            Input::Down(link) => NodeInput::Down(link),
            Input::Message(link, message) => return self.receive(now, link, Frame::Message(*message)),
            Input::DialFailed { name, reason } => NodeInput::DialFailed { name, reason },
            Input::Layer(layer) => NodeInput::Layer(layer),
            Input::Stepped { result, elapsed_us } => NodeInput::Stepped { result: self.batch.step_output(result), elapsed_us },
            Input::SpanSent { attempt, span, digest_sum } => NodeInput::SpanSent { attempt, span, digest_sum },
            Input::SpanDrained { attempt, link, span, elapsed_us, error } => {
                NodeInput::SpanDrained { attempt, link, span, elapsed_us, error }
            }
            Input::Standing(attempt, standing) => NodeInput::Standing(attempt, standing),
            Input::Stands(attempt, stands) => NodeInput::Stands(attempt, stands),
            Input::StreamRefused => NodeInput::StreamRefused,
            Input::Digested(blocks) => NodeInput::Digested(blocks),
            Input::Stop => NodeInput::Stop,
            Input::Turn => NodeInput::Turn,
        };
        self.feed(now, input);
    }

    /// [`Input::Message`] for any frame.
    pub fn receive(&mut self, now: Time, link: LinkNo, frame: Frame) {
        // A message that means nothing on its link stays a message, for `Note::Meaningless`.
        let converts = match &frame {
            Frame::Message(Message::Assign(_)) => self.uplinks.replica(link).is_some(),
            Frame::Message(Message::Open(_)) => self.peers.by_link.contains_key(&link),
            frame => !matches!(frame, Frame::Message(_)),
        };
        self.feed(now, NodeInput::Frame(link, Box::new(if converts { frame.into_current() } else { frame })));
    }

    /// Takes the results for the options of an [`Action::Step`].
    pub fn row_results(&mut self, results: Vec<RowResult>) {
        self.batch.row_results(results);
    }

    /// Takes the result of an [`Action::Storage`].
    pub fn storage_done(&mut self, now: Time, medium: Medium, done: Done) {
        self.feed(now, NodeInput::StorageDone(medium, done));
    }

    /// The next action; to be drained after each input.
    pub fn poll_action(&mut self) -> Option<Action> {
        core::iter::from_fn(|| self.poll_output()).find(|output| !matches!(output, NodeOutput::StorageFault(_))).map(action)
    }

    /// [`Self::poll_action`] for a driver that only calls [`Self::handle`]. Drops every action that is no [`Effect`].
    pub fn poll(&mut self) -> Option<Effect> {
        core::iter::from_fn(|| self.poll_action()).find_map(|action| match action {
            Action::Effect(effect) => Some(effect),
            _ => None,
        })
    }
}

fn action(output: NodeOutput) -> Action {
    Action::Effect(match output {
        NodeOutput::Send(link, frame) => match frame.into_released() {
            Frame::Message(message) => Effect::Send(link, message),
            frame => return Action::Send(link, frame),
        },
        NodeOutput::Step(step) => match step.into_released() {
            (step, options) if options.is_empty() => Effect::Step(step),
            (step, options) => return Action::Step(step, options),
        },
        NodeOutput::Dial(source) if source.role == Role::Decode => Effect::Dial(source.peer),
        NodeOutput::Dial(source) => return Action::Dial(source),
        NodeOutput::LimitLayers(layers) => return Action::LimitLayers(layers),
        NodeOutput::StopStep => return Action::StopStep,
        NodeOutput::Pages(ops) => return Action::Pages(ops),
        NodeOutput::Storage(medium, job) => return Action::Storage(medium, job),
        NodeOutput::StorageHealth(medium, health) => return Action::StorageHealth(medium, health),
        NodeOutput::Close(link, why) => Effect::Close(link, why),
        NodeOutput::Greet(node, epoch) => Effect::Greet(node, epoch),
        NodeOutput::Replicas(from, list) => Effect::Replicas(from, list),
        NodeOutput::Span(job) => Effect::Span(job),
        NodeOutput::StopSpans(attempt) => Effect::StopSpans(attempt),
        NodeOutput::OpenGate(attempt, link, gate) => Effect::OpenGate(attempt, link, gate),
        NodeOutput::MoveGate(attempt, link) => Effect::MoveGate(attempt, link),
        NodeOutput::ReadGate(attempt) => Effect::ReadGate(attempt),
        NodeOutput::CloseGate(attempt) => Effect::CloseGate(attempt),
        NodeOutput::Digest(blocks) => Effect::Digest(blocks),
        NodeOutput::Note(note) => Effect::Note(note),
        NodeOutput::Refused(reason) => Effect::Refused(reason),
        NodeOutput::StorageFault(_) => unreachable!("the released interface reports damage only in its counters"),
        NodeOutput::Adapter(_) => unreachable!("the released interface has no adapters"),
        NodeOutput::ClearHead(_) => unreachable!("the released interface has no draft heads"),
        NodeOutput::Encode(_) => unreachable!("the released interface has no images"),
        NodeOutput::Mask(_) | NodeOutput::StepMasks(_) => unreachable!("the released interface leaves masks to the engine"),
        NodeOutput::Stalled(_) => unreachable!("the released interface has no step deadline"),
        NodeOutput::EngineBroken(_) => unreachable!("the released interface does not check its engine"),
        NodeOutput::JoinRound | NodeOutput::Drained => unreachable!("the released interface has no data-parallel groups"),
        NodeOutput::Exit => Effect::Exit,
    })
}
