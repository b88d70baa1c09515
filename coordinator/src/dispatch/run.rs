//! The task of one request: waits for what nodes say, for the client and for the time, and does what [`RequestState`] asks.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::migrate;
use millrace_control::place::NotPlaced;
use millrace_control::request::{Action, RequestState};
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestStats};
use millrace_core::ids::{NodeId, RequestId};
use tokio::sync::{Notify, mpsc, watch};
use tracing::warn;

use super::inboxes::Inbox;
use super::{CLIENT_WAIT_MAX, Inner};
use crate::journal::Call;

/// How often a request looks whether its nodes still live, when nothing wakes it.
const LOOK_INTERVAL: Duration = Duration::from_millis(250);

pub(super) struct Task {
    inner: Arc<Inner>,
    request: RequestState,
    inbox: Inbox,
    /// Its turn in the queue.
    turn: Arc<Notify>,
    outputs: mpsc::Sender<Output>,
    links_changed: watch::Receiver<u64>,
}

/// Takes the request out of the table however its task ends.
impl Drop for Task {
    fn drop(&mut self) {
        self.inner.close(self.request.id());
    }
}

impl Task {
    pub(super) fn new(
        inner: Arc<Inner>,
        request: RequestState,
        (inbox, turn): (Inbox, Arc<Notify>),
        outputs: mpsc::Sender<Output>,
    ) -> Self {
        Self { links_changed: inner.nodes.changed(), inner, request, inbox, turn, outputs }
    }

    /// Drives the request to its end and returns its statistics. `unwanted` completes when nobody will read them.
    pub(super) async fn run(mut self, unwanted: impl Future<Output = ()>) -> RequestStats {
        self.generate().await;
        let ended = Instant::now();
        tokio::select! {
            () = self.await_report() => {}
            () = unwanted => {}
        }
        self.request.stats(ended)
    }

    async fn generate(&mut self) {
        let (id, mut decoding) = (self.request.id(), false);
        loop {
            self.act().await;
            if self.request.ended() {
                return;
            }
            if self.request.running().is_none() {
                self.inner.gateway.registry.waits(id);
            }
            let wake = self.wake();
            tokio::select! {
                event = self.inbox.recv() => self.hear(event),
                () = self.outputs.closed() => self.request.cancel(FailureKind::SlowClient, "the client is gone"),
                _ = self.links_changed.changed() => {}
                () = self.turn.notified(), if self.request.is_queued() => {}
                () = wake => {}
            }
            self.look();
            let decodes = self.request.running().is_some_and(|running| running.handed_over());
            if decodes && !decoding {
                self.inner.gateway.registry.decoding(id);
            }
            decoding = decodes;
        }
    }

    /// Waits while the timings of a request that has ended lack a KV transfer report that may still come.
    async fn await_report(&mut self) {
        while self.request.awaited_report().is_some() {
            let wake = self.wake();
            tokio::select! {
                // A report that is here counts, even if its node is gone by now.
                biased;
                event = self.inbox.recv() => match event {
                    Some((from, event)) => self.request.handle(Instant::now(), from, event),
                    None => return,
                },
                _ = self.links_changed.changed() => self.look(),
                () = wake => self.look(),
            }
        }
    }

    fn wake(&self) -> tokio::time::Sleep {
        tokio::time::sleep_until(self.request.deadline().min(Instant::now() + LOOK_INTERVAL).into())
    }

    /// Takes a node's event; `None` when the inbox was closed.
    fn hear(&mut self, event: Option<(NodeId, NodeEvent)>) {
        match event {
            Some((from, event)) => {
                let now = Instant::now();
                self.inner.record(|call| call.heard(now, &self.request, from, &event));
                self.request.handle(now, from, event);
            }
            None if self.inner.gateway.registry.stopping() => self.request.cancel(FailureKind::Stopping, "the replica is stopping"),
            None => self.request.cancel(FailureKind::SlowClient, "the client does not read"),
        }
    }

    /// Tells the request the time, and which of its nodes are lost.
    fn look(&mut self) {
        let now = Instant::now();
        self.inner.gateway.look_after(now, &mut self.request);
        self.request.on_time(now);
        self.inner.record(|call| call.follow(now, &self.request));
    }

    /// Does all that the request wants done.
    async fn act(&mut self) {
        while let Some(action) = self.request.poll() {
            match action {
                Action::Deliver(output) => self.deliver(output).await,
                // Without a link the node has noticed by itself that this gateway is gone.
                Action::Cancel(peer, attempt) => self.inner.nodes.cancel(&peer.name, attempt),
                Action::Place => {
                    let now = Instant::now();
                    let placed = self.inner.place(now, &mut self.request);
                    migrate::retried(now, &mut self.request, placed);
                }
                other => unreachable!("the gateway has no handler for {other:?}"),
            }
        }
    }

    async fn deliver(&mut self, output: Output) {
        let request = &mut self.request;
        self.inner.record(|call| call.delivered(Instant::now(), request.id(), &output));
        // A client that leaves is no trouble of the cluster's.
        if let Output::Failed { kind, detail } = &output
            && *kind != FailureKind::SlowClient
        {
            warn!(request = %request.id(), answer = %request.answer_id(), ?kind, detail, "request failed");
        }
        if self.outputs.send_timeout(output, CLIENT_WAIT_MAX).await.is_err() {
            request.cancel(FailureKind::SlowClient, "the client does not read");
        }
    }
}

impl Inner {
    pub(super) fn record(&self, write: impl FnMut(&Call)) {
        self.call.as_deref().into_iter().for_each(write);
    }

    /// Finds nodes for the next attempt and sends the assignment.
    pub(super) fn place(&self, now: Instant, request: &mut RequestState) -> Result<(), NotPlaced> {
        let mut placement = self.gateway.route(now, request, &[])?;
        let attempt = placement.assignment.ticket.attempt;
        self.record(|call| call.placed(&mut placement, self.gateway.model.layout.block_tokens));
        self.gateway.assign(Instant::now(), request, placement).inspect_err(|_| self.record(|call| call.unsent(attempt)))
    }

    /// Forgets a request that has ended or was refused.
    pub(super) fn close(&self, id: RequestId) {
        self.inboxes.close(id);
        self.wakers.close(id);
        self.gateway.close(Instant::now(), id);
    }
}
