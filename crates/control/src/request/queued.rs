//! A request's time in the gateway's queue, before its first attempt.

use std::time::{Duration, Instant};

use millrace_core::message::Retain;

use super::RequestState;
use crate::queue::Grant;
use crate::types::FailureKind;

/// What a request knows of the queue.
#[derive(Debug, Default)]
pub(super) struct Queued {
    entered: bool,
    /// When it gives up, while it waits.
    pub until: Option<Instant>,
    /// How long it has waited, once it is released.
    pub waited: Option<Duration>,
    is_light: bool,
}

impl RequestState {
    /// Whether it waits in the gateway's queue.
    pub fn is_queued(&self) -> bool {
        self.queued.until.is_some()
    }

    /// Whether it was released from the queue and has had no attempt, so that the router's refusal is still the client's answer.
    pub(crate) fn was_just_released(&self) -> bool {
        self.queued.waited.is_some() && self.is_new()
    }

    /// Whether it goes before a heavy tenant's requests.
    pub(crate) fn is_light(&self) -> bool {
        self.queued.is_light
    }

    /// True the first time: later attempts do not wait again.
    pub(crate) fn enter_queue(&mut self) -> bool {
        !std::mem::replace(&mut self.queued.entered, true)
    }

    pub(crate) fn queue_until(&mut self, until: Instant) {
        self.queued.until = Some(until);
    }

    pub(crate) fn refuse_queue(&mut self) {
        self.fail(FailureKind::NoCapacity, "the tenant's share of the gateway's queue is full".into());
    }

    pub(crate) fn granted(&mut self, grant: Grant) {
        self.queued.is_light = grant.is_light;
        let tokens = self.spec.tokens.len() as u32;
        self.spec.options.retain.extend((grant.keep_s > 0).then(|| Retain::new(tokens, grant.keep_s)));
    }

    pub(crate) fn dequeued(&mut self, now: Instant, grant: Grant) {
        (self.queued.until, self.queued.waited) = (None, Some(now.saturating_duration_since(self.started)));
        self.granted(grant);
        self.ask_for_place(now);
    }

    /// [`Self::on_time`] while it waits.
    pub(super) fn on_time_in_queue(&mut self, now: Instant) {
        if self.queued.until.take_if(|until| now >= *until).is_some() {
            let waited_ms = self.elapsed_us(now) / 1000;
            self.fail(FailureKind::NoCapacity, format!("the cluster is at capacity: the request was queued for {waited_ms} ms"));
        }
    }
}
