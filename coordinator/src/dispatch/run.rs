//! The task of one request: waits for nodes, the client and the time, and feeds them to its [`Request`].

use std::sync::Arc;
use std::time::Instant;

use millrace_api::timeout::while_running;
use millrace_control::drive::{Cause, Observer, Request, RequestInput};
use millrace_control::place::Placement;
use millrace_control::request::RequestState;
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestStats};
use millrace_types::ids::{AttemptId, NodeId, RequestId};
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::sleep_until;

use super::inboxes::Inbox;
use super::unread::{OUTPUTS_MAX, Unread};
use super::{CLIENT_WAIT_MAX, Inner};
use crate::journal::Call;

const CLIENT_GONE: RequestInput = RequestInput::Cancel(FailureKind::SlowClient, "the client is gone");
const DOES_NOT_READ: &str = "the client does not read";

pub(super) struct Task {
    inner: Arc<Inner>,
    request: Request,
    inbox: Inbox,
    /// Its turn in the queue.
    turn: Arc<Notify>,
    outputs: mpsc::Sender<Output>,
    unread: Arc<Unread>,
    /// A place in `outputs` for the failure of a client that does not read. It is used once, and no output follows it.
    failure_place: Option<mpsc::OwnedPermit<Output>>,
    links_changed: watch::Receiver<u64>,
}

/// Takes the request out of the table however its task ends.
impl Drop for Task {
    fn drop(&mut self) {
        self.inner.close(self.request.state().id());
        self.request.close(Instant::now());
    }
}

impl Task {
    pub(super) fn new(
        inner: Arc<Inner>,
        request: Request,
        (inbox, turn): (Inbox, Arc<Notify>),
        (outputs, unread): (mpsc::Sender<Output>, Arc<Unread>),
    ) -> Self {
        let failure_place = Some(outputs.clone().try_reserve_owned().expect("a new channel is open and empty"));
        Self { links_changed: inner.nodes.changed(), inner, request, inbox, turn, outputs, unread, failure_place }
    }

    /// Drives the request to its end and returns its statistics. `unwanted` completes when nobody will read them.
    pub(super) async fn run(mut self, unwanted: impl Future<Output = ()>) -> RequestStats {
        self.generate().await;
        let ended = Instant::now();
        tokio::select! {
            () = self.await_report() => {}
            () = unwanted => {}
        }
        self.request.state().stats(ended)
    }

    async fn generate(&mut self) {
        // These waits outlive a token, because beginning one takes a lock that all requests share.
        let mut timer = std::pin::pin!(sleep_until(self.request.deadline().into()));
        let mut link_change = std::pin::pin!(next_change(self.links_changed.clone()));
        let outputs = self.outputs.clone();
        let mut client_gone = std::pin::pin!(outputs.closed());

        loop {
            while let Some(output) = self.request.poll_output() {
                self.deliver(output).await;
            }
            if self.request.state().ended() {
                return;
            }

            let deadline = self.request.deadline().into();
            if timer.deadline() != deadline {
                timer.as_mut().reset(deadline);
            }
            let input = tokio::select! {
                // What has arrived is read before any timeout counts.
                biased;
                () = &mut client_gone => CLIENT_GONE,
                event = self.inbox.recv() => match event {
                    Some((from, event)) => RequestInput::Event(from, event),
                    None if self.inner.gateway.registry.stopping() => RequestInput::Cancel(FailureKind::Stopping, "the replica is stopping"),
                    None => self.overrun(),
                },
                links = &mut link_change, if !self.request.state().is_queued() => {
                    link_change.set(next_change(links));
                    RequestInput::Tick
                }
                () = self.turn.notified(), if self.request.state().is_queued() => RequestInput::Tick,
                () = &mut timer => RequestInput::Tick,
            };
            self.feed(input);
        }
    }

    /// Waits while the timings of a request that has ended lack a KV transfer report that may still come.
    async fn await_report(&mut self) {
        while !self.request.is_finished() {
            let input = tokio::select! {
                // A report that is here counts, even if its node is gone by now.
                biased;
                event = self.inbox.recv() => match event {
                    Some((from, event)) => RequestInput::Event(from, event),
                    None => return,
                },
                _ = self.links_changed.changed() => RequestInput::Tick,
                () = sleep_until(self.request.deadline().into()) => RequestInput::Tick,
            };
            self.feed(input);
        }
    }

    fn feed(&mut self, input: RequestInput) {
        self.request.feed(Instant::now(), input, &mut &*self.inner);
    }

    async fn deliver(&mut self, output: Output) {
        if self.failure_place.is_none() {
            return;
        }
        self.inner.record(|call| call.delivered(Instant::now(), self.request.state().id(), &output));

        // The channel has a place for the most outputs that can wait, so the allowance is kept by leaving places free.
        let waiting = OUTPUTS_MAX - self.outputs.capacity();
        let allowance = self.unread.allowance(waiting, &output);
        if waiting >= allowance {
            let freed = async { drop(self.outputs.reserve_many(OUTPUTS_MAX - allowance + 1).await) };
            if while_running(CLIENT_WAIT_MAX, freed).await.is_err() {
                let cancel = self.slow_client();
                return self.feed(cancel);
            }
        }
        if self.outputs.try_send(output).is_err() {
            self.feed(CLIENT_GONE);
        }
    }

    /// The inbox has overflowed, although the client still reads. A new attempt goes on from the tokens that it has.
    fn overrun(&mut self) -> RequestInput {
        self.inbox = self.inner.inboxes.open(self.request.state().id());
        RequestInput::Overrun
    }

    /// Ends the client's outputs with the reason, and returns the input that cancels the request. The request itself may have
    /// finished, but a client that has lost an output must not get later ones.
    fn slow_client(&mut self) -> RequestInput {
        if let Some(place) = self.failure_place.take() {
            let id = self.request.state().id();
            tracing::info!(request = %id, "request cancelled: {DOES_NOT_READ}");
            let failure = Output::Failed { kind: FailureKind::SlowClient, reason: None, detail: DOES_NOT_READ.into() };
            self.inner.record(|call| call.slow_client(Instant::now(), id));
            place.send(failure);
        }
        RequestInput::Cancel(FailureKind::SlowClient, DOES_NOT_READ)
    }
}

async fn next_change(mut links: watch::Receiver<u64>) -> watch::Receiver<u64> {
    let _ = links.changed().await;
    links
}

impl Inner {
    fn record(&self, write: impl FnOnce(&Call)) {
        if let Some(call) = &self.call {
            write(call);
        }
    }

    /// Closes the channels of a request that has ended or was refused.
    pub(super) fn close(&self, id: RequestId) {
        self.inboxes.close(id);
        self.wakers.close(id);
    }
}

/// Writes the journal.
impl Observer for &Inner {
    fn submitted(&mut self, now: Instant, request: &RequestState) {
        self.record(|call| call.submitted(now, request));
    }

    fn check_limits(&mut self, _: &RequestState, placement: &Placement) -> Result<(), String> {
        self.call.as_ref().map_or(Ok(()), |call| call.admit_uncached(placement, self.gateway.model.layout.block_tokens))
    }

    fn routed(&mut self, request: &RequestState, placement: Option<&mut Placement>) {
        if let Some(placement) = placement {
            self.record(|call| call.placed(placement, self.gateway.model.layout.block_tokens));
            self.record(|call| call.surveyed(request, placement, &self.gateway.served));
        }
    }

    fn send_time(&mut self, _: Instant) -> Instant {
        Instant::now()
    }

    fn unsent(&mut self, _: &RequestState, attempt: AttemptId) {
        self.record(|call| call.unsent(attempt));
    }

    fn heard(&mut self, now: Instant, request: &RequestState, from: NodeId, event: &NodeEvent) {
        self.record(|call| call.heard(now, request, from, event));
    }

    fn abandoned(&mut self, now: Instant, request: &RequestState, _: Cause) {
        self.record(|call| call.follow(now, request));
    }
}
