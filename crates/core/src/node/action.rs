//! What a node asks of its driver: the frozen [`Effect`], and what later features add.

use alloc::collections::VecDeque;
use alloc::string::String;
use alloc::vec::Vec;

use super::{Effect, LinkNo, Node};
use crate::device::DeviceReport;
use crate::engine::{RowOptions, RowResult, Step};
use crate::ids::Time;
use crate::message::{Frame, Source};
use crate::pool::PageOp;
use crate::speculate::Speculation;
use crate::tier::{Job, Medium};

/// Something to do, in order. A node that only gets [`Input`](super::Input)s asks only for [`Self::Effect`].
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

/// The actions that have not been polled yet.
#[derive(Debug, Default)]
pub(super) struct Actions(VecDeque<Action>);

impl Actions {
    pub(super) fn push_back(&mut self, action: impl Into<Action>) {
        self.0.push_back(action.into());
    }

    pub(super) fn extend(&mut self, actions: impl IntoIterator<Item: Into<Action>>) {
        self.0.extend(actions.into_iter().map(Into::into));
    }
}

impl Node {
    /// [`Input::Message`](super::Input::Message) for any frame.
    pub fn receive(&mut self, now: Time, link: LinkNo, frame: Frame) {
        self.now = now;
        match (frame, self.uplinks.replica(link)) {
            (Frame::Message(message), _) => self.on_message(link, message),
            (Frame::Assign(ticket, options), Some(replica)) => self.on_assign(replica, ticket, options),
            (Frame::Open(ticket, options), None) if self.peers.by_link.contains_key(&link) => {
                self.on_open(link, ticket, options, 0)
            }
            (Frame::OpenWindow(ticket, options, from), None) if self.peers.by_link.contains_key(&link) => {
                self.on_open(link, ticket, options, from);
            }
            (frame, _) if frame.is_about_tiers() => self.on_tier_frame(link, frame),
            _ => self.counts.stale_frames += 1,
        }
        self.drain_batch();
    }

    /// Takes the results for the options of an [`Action::Step`].
    pub fn row_results(&mut self, results: Vec<RowResult>) {
        self.batch.row_results(results);
    }

    /// Lets steps carry drafts, as far as the engine [allows](crate::engine::Engine::speculation).
    pub fn enable_speculation(&mut self, limits: Speculation) {
        self.batch.enable_speculation(limits);
    }

    /// See [`Batch::device_reported`](crate::batch::Batch::device_reported).
    pub fn device_reported(&mut self, report: DeviceReport) {
        self.batch.device_reported(report);
    }

    /// The next action; to be drained after each input.
    pub fn poll_action(&mut self) -> Option<Action> {
        self.effects.0.pop_front()
    }

    /// [`Self::poll_action`] for a driver that only calls [`Self::handle`].
    pub fn poll(&mut self) -> Option<Effect> {
        core::iter::from_fn(|| self.poll_action()).find_map(|action| match action {
            Action::Effect(effect) => Some(effect),
            _ => None,
        })
    }
}
