//! The dispatcher's released methods.

pub mod registry;

use std::sync::Arc;
use std::time::Instant;

use millrace_control::models::Models;
use millrace_control::types::{Delivered, Event, Explanation, NodeEvent, Prompt, SubmitError, Usage};
use millrace_core::ids::{NodeId, ReplicaId, RequestId, TokenId};
use millrace_core::message::{AttemptFailed, HandoverStats, ModelIdentity, ScoredToken, TokenOut};
use millrace_log::RaftStatus;
use tokio::sync::watch;

use crate::dispatch::{Dispatcher, RequestHandle};
use crate::nodes::Nodes;
use crate::state::SharedCluster;

/// A running request. Dropping it cancels the request.
#[derive(Debug)]
pub struct Running(RequestHandle);

impl Running {
    /// Its name.
    #[must_use]
    pub fn id(&self) -> RequestId {
        self.0.id
    }

    /// What happens next; `None` after the last event. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.0.next().await.map(Event::from)
    }

    /// Ends the request, of which nothing more is wanted; gives what it took. Cancel-safe.
    pub async fn stop(&mut self) -> Usage {
        self.0.finish().await.usage
    }
}

impl Dispatcher {
    /// A dispatcher for one model, over the applied state and the nodes that this replica hears.
    #[must_use]
    pub fn new(
        me: ReplicaId,
        model: ModelIdentity,
        cluster: SharedCluster,
        nodes: Arc<Nodes>,
        raft: watch::Receiver<RaftStatus>,
    ) -> Self {
        Self::serving(me, Models::single(model), cluster, nodes, raft)
    }

    /// Starts a request, or goes on with one that another gateway began, after the tokens that its client has. Must be called on a tokio
    /// runtime.
    ///
    /// # Errors
    /// See [`SubmitError`]; nothing was started then.
    pub fn resume(&self, prompt: Prompt, delivered: Delivered) -> Result<Running, SubmitError> {
        self.submit(prompt.into_spec(delivered)).map(Running)
    }

    /// Where a prompt would go now. Starts nothing. O(tokens).
    ///
    /// # Errors
    /// When the tenant is unknown.
    pub fn explain(&self, tenant: &str, tokens: &[TokenId], max_new: u32) -> Result<Explanation, SubmitError> {
        self.gateway().explain(Instant::now(), tenant, tokens, max_new)
    }

    /// A token came from a node.
    pub fn token(&self, from: NodeId, token: TokenOut) {
        self.hear(from, NodeEvent::Token(ScoredToken::new(token)));
    }

    /// A node gave up on an attempt.
    pub fn failed(&self, from: NodeId, failed: AttemptFailed) {
        self.hear(from, NodeEvent::Failed(failed));
    }

    /// A KV transfer ended well.
    pub fn handover(&self, from: NodeId, stats: HandoverStats) {
        self.hear(from, NodeEvent::Transferred(stats));
    }

    /// Takes an event that did not come over a link.
    pub(crate) fn hear(&self, from: NodeId, event: NodeEvent) {
        if self.gateway().hear(Instant::now(), from, &event)
            && let NodeEvent::Transferred(stats) = &event
        {
            self.count_transfer(stats, "quic");
        }
        self.deliver(from, event);
    }
}
