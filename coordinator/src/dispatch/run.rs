//! The task of one request: waits for what nodes say, for the client and for the time, and does what [`Request`] asks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::migrate;
use millrace_control::place::NotPlaced;
use millrace_core::ids::RequestId;
use tokio::sync::mpsc;
use tracing::warn;

use super::registry::Input;
use super::request::{Effect, Request};
use super::types::{Event, FailureKind, Usage};
use super::{CLIENT_WAIT_MAX, Inner};
use crate::journal::Call;

/// How often a request looks whether its nodes still live, when nothing wakes it.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

/// Takes the request out of the table however its task ends.
struct Closing(Arc<Inner>, RequestId);

impl Drop for Closing {
    fn drop(&mut self) {
        self.0.close(self.1);
    }
}

/// Drives a request to its end; gives what it took.
pub(super) async fn run(
    inner: Arc<Inner>,
    mut request: Request,
    mut inputs: mpsc::Receiver<Input>,
    events: mpsc::Sender<Event>,
) -> Usage {
    let _closing = Closing(inner.clone(), request.id());
    let mut changed = inner.nodes.changed();
    let (mut decoding, hits) = (false, inner.registry.hits(request.id()));
    loop {
        inner.act(&mut request, &events).await;
        if request.ended() {
            return request.took(Instant::now());
        }
        if request.running().is_none() {
            inner.registry.waits(request.id());
        }
        let wake = request.deadline().min(Instant::now() + LOOK_INTERVAL);
        tokio::select! {
                   input = inputs.recv() => match input {
                       Some(input) => {
        let now = Instant::now();
        inner.record(|call| call.heard(now, &request, &input, hits.get()));
        migrate::take(now, &mut request, input);
        }
                       None if inner.registry.stopping() => request.cancel(FailureKind::Stopping, "the replica is stopping"),
                       None => request.cancel(FailureKind::SlowClient, "the client does not read"),
                   },
                   () = events.closed() => request.cancel(FailureKind::SlowClient, "the client is gone"),
                   _ = changed.changed() => {}
                   () = tokio::time::sleep_until(wake.into()) => {}
               }
        let now = Instant::now();
        inner.gateway.look_after(now, &mut request);
        request.on_time(now);
        inner.record(|call| call.follow(now, &request));
        let decodes = request.running().is_some_and(|running| running.handed_over());
        if decodes && !decoding {
            inner.registry.decoding(request.id());
        }
        decoding = decodes;
    }
}

impl Inner {
    pub(super) fn record(&self, write: impl FnMut(&Call)) {
        self.call.as_deref().into_iter().for_each(write);
    }

    /// Does all that the request wants done.
    async fn act(&self, request: &mut Request, events: &mpsc::Sender<Event>) {
        while let Some(effect) = request.poll() {
            match effect {
                Effect::Deliver(event) => self.deliver(request, events, event).await,
                // Without a link the node has noticed by itself that this gateway is gone.
                Effect::Cancel(peer, attempt) => self.nodes.cancel(&peer.name, attempt),
                Effect::Place => self.place_again(request),
            }
        }
    }

    async fn deliver(&self, request: &mut Request, events: &mpsc::Sender<Event>, event: Event) {
        self.record(|call| call.delivered(Instant::now(), request.id(), &event));
        // A client that leaves is no trouble of the cluster's.
        if let Event::Failed { kind, detail } = &event
            && *kind != FailureKind::SlowClient
        {
            warn!(request = %request.id(), answer = %request.answer_id(), ?kind, detail, "request failed");
        }
        if events.send_timeout(event, CLIENT_WAIT_MAX).await.is_err() {
            request.cancel(FailureKind::SlowClient, "the client does not read");
        }
    }

    fn place_again(&self, request: &mut Request) {
        let now = Instant::now();
        let placed = self.place(now, request);
        migrate::retried(now, request, placed);
    }

    /// Finds nodes for the next attempt and sends the ticket.
    pub(super) fn place(&self, now: Instant, request: &mut Request) -> Result<(), NotPlaced> {
        let mut assignment = self.gateway.place(now, request, &[])?;
        let (attempt, block_tokens) = (assignment.ticket.attempt, self.gateway.model.layout.block_tokens);
        let (ticket, prefill) = (&mut assignment.ticket, &assignment.prefill.name);
        self.record(|call| call.placed(ticket, prefill, self.gateway.routing.decisions.of(attempt), block_tokens));
        self.gateway.send(Instant::now(), request, assignment).inspect_err(|_| self.record(|call| call.unsent(attempt)))
    }

    /// Forgets a request that has ended or was refused.
    pub(super) fn close(&self, id: RequestId) {
        self.registry.close(id);
        self.scores.close(id);
        self.gateway.close(Instant::now(), id);
    }
}
