//! The owner of running requests: takes a tokenised prompt, finds nodes for it, hands its tokens to the client in order, and moves it
//! when a node fails.
//!
//! The rules are in `millrace-control`; here is what joins them to the clock and the client. One task drives one request;
//! [`registry`] leads what nodes send to the right task.

pub mod registry;
mod run;
mod scores;

#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use millrace_control::gateway::Gateway;
use millrace_control::models::{Models, Served, Unbound};
use millrace_control::{asked, routing, types};
pub use millrace_control::{decisions, request};
use millrace_core::identity::Fingerprint;
use millrace_core::ids::{BlockHash, NodeId, ReplicaId, RequestId, TokenId};
use millrace_core::message::{AttemptFailed, HandoverStats, Hits, ModelIdentity, Scores, TokenOut};
use millrace_core::route::policy::Policy;
use tokio::sync::{mpsc, oneshot, watch};
use tracing::Instrument;

use crate::journal::{Call, Journal};
use crate::lifecycle::Lifecycle;
use crate::nodes::Nodes;
use crate::state::SharedCluster;
use crate::traffic::Traffic;
use millrace_log::RaftStatus;

pub use asked::{Asked, AskedPrefixes};
use decisions::Decisions;
use registry::{Input, Registry};
use request::Request;
pub use routing::BeliefCounts;
use routing::Routing;
use scores::{Mailbox, Mailboxes};
use types::Extras;
pub use types::{
    ATTEMPTS_MAX, CACHE_SALT_BYTES_MAX, CachedAt, DEFAULT_TENANT, Delivered, Event, Explanation, FailureKind, Prompt,
    REQUEST_BUDGET, REQUESTS_MAX, SubmitError, Timings, Usage,
};

/// Events that wait for a client; a client that leaves them unread for [`CLIENT_WAIT_MAX`] loses its request.
pub const EVENTS_MAX: usize = 1024;
/// See [`EVENTS_MAX`].
pub const CLIENT_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);

/// Takes requests. Clones share one table of running requests.
#[derive(Clone)]
pub struct Dispatcher(Arc<Inner>);

/// What the dispatcher reads and keeps.
#[derive(Clone)]
struct Inner {
    gateway: Gateway,
    nodes: Arc<Nodes>,
    raft: watch::Receiver<RaftStatus>,
    registry: Arc<Registry>,
    scores: Arc<Mailboxes>,
    traffic: Arc<Traffic>,
    lifecycle: Arc<Lifecycle>,
    journal: Arc<Journal>,
    /// The HTTP request whose choices this clone starts.
    call: Option<Arc<Call>>,
}

/// A running request. Dropping it cancels the request.
#[derive(Debug)]
pub struct Running {
    id: RequestId,
    events: mpsc::Receiver<Event>,
    usage: oneshot::Receiver<Usage>,
    scores: Option<Arc<Mailbox>>,
    call: Option<Arc<Call>>,
    /// Where the first attempt was placed, if at once.
    pub(crate) nodes: Vec<NodeId>,
    /// Set before the first token, if any of the prompt came from storage or from another node.
    pub(crate) hits: Arc<OnceLock<Hits>>,
}

impl Running {
    /// Its name.
    #[must_use]
    pub fn id(&self) -> RequestId {
        self.id
    }

    /// What happens next; `None` after the last event. Cancel-safe.
    pub async fn next(&mut self) -> Option<Event> {
        self.events.recv().await
    }

    /// The log probabilities of an [`Event::Token`], if the request asked for any.
    pub(crate) fn scores(&self, index: u32, token: TokenId) -> Scores {
        self.scores.as_ref().map(|mailbox| mailbox.take(index, token)).unwrap_or_default()
    }

    /// Ends the request, of which nothing more is wanted; gives what it took. Cancel-safe.
    pub async fn stop(&mut self) -> Usage {
        self.call.iter().for_each(|call| call.stopped(self.id));
        self.events.close();
        (&mut self.usage).await.unwrap_or_default()
    }
}

impl Dispatcher {
    /// A dispatcher over the applied state and the nodes that this replica hears.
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

    /// As [`Self::new`], for several models. Submit requests through [`Self::bind`].
    pub(crate) fn serving(
        me: ReplicaId,
        models: Models,
        cluster: SharedCluster,
        nodes: Arc<Nodes>,
        raft: watch::Receiver<RaftStatus>,
    ) -> Self {
        let routing = Routing::new(Instant::now(), Decisions::with_clock(unix_ms));
        let gateway = Gateway::serving(me, models, cluster, nodes.table.clone(), routing);
        let registry = Arc::new(Registry::new(gateway.registry.clone()));
        Self(Arc::new(Inner {
            gateway,
            nodes,
            raft,
            registry,
            scores: Arc::default(),
            traffic: Arc::default(),
            lifecycle: Arc::default(),
            journal: Arc::default(),
            call: None,
        }))
    }

    /// A clone whose requests run on one fingerprint of `served`; see [`Gateway::bind`].
    pub(crate) fn bind(&self, served: &Arc<Served>, required: Option<Fingerprint>) -> Result<Self, Unbound> {
        Ok(Self(Arc::new(Inner { gateway: self.0.gateway.bind(served, required)?, ..Inner::clone(&self.0) })))
    }

    /// A clone whose requests are recorded as the choices of `call`.
    pub(crate) fn recording(self, call: &Arc<Call>) -> Self {
        Self(Arc::new(Inner { call: Some(call.clone()), ..Arc::unwrap_or_clone(self.0) }))
    }

    pub(crate) fn journal(&self) -> &Arc<Journal> {
        &self.0.journal
    }

    /// Says how requests are placed, before the first.
    pub fn place_by(&self, policy: Policy) {
        self.0.gateway.routing.place_by(policy);
    }

    /// Starts a request, or goes on with one that another gateway began, after the tokens that its client has: as if an attempt had been
    /// lost. Must be called on a tokio runtime.
    ///
    /// # Errors
    /// See [`SubmitError`]; nothing was started then.
    pub fn resume(&self, prompt: Prompt, delivered: Delivered) -> Result<Running, SubmitError> {
        self.start(prompt, Extras::default(), delivered)
    }

    /// [`Self::resume`] with extras.
    pub(crate) fn start(&self, prompt: Prompt, extras: Extras, delivered: Delivered) -> Result<Running, SubmitError> {
        self.0.gateway.check(&prompt, &delivered)?;
        let logits = &extras.options.logits;
        if !logits.is_plain() && !self.0.gateway.takes_options() {
            let reason = "logprobs, penalties, token masks and structured output need protocol 3; finish the upgrade first";
            return Err(SubmitError::NotReady(reason.into()));
        }
        let (now, id) = (Instant::now(), RequestId(rand::random()));
        let (inner, (events, receiver)) = (self.0.clone(), mpsc::channel(EVENTS_MAX));
        let inputs = self.0.registry.open(id)?;
        let hits = self.0.registry.hits(id);
        let scores = logits.logprobs.or(logits.prompt_logprobs).map(|_| self.0.scores.open(id));
        let cached_tokens = if delivered.tokens.is_empty() { 0 } else { delivered.cached_tokens };
        let mut request = Request::resumed(now, id, prompt, delivered).with(extras);
        self.0.record(|call| call.submitted(now, &request, cached_tokens));
        let placed = self.0.place(now, &mut request);
        if let Err(error) = self.0.gateway.admit(now, &mut request, placed) {
            self.0.close(id);
            return Err(error);
        }
        let nodes = request.running().into_iter().flat_map(request::Running::needs).map(|peer| peer.node).collect();
        let (took, usage) = oneshot::channel();
        let task = async move {
            // Nobody may want to know any more.
            let _ = took.send(run::run(inner, request, inputs, events).await);
        };
        tokio::spawn(task.in_current_span());
        Ok(Running { id, events: receiver, usage, scores, call: self.0.call.clone(), nodes, hits })
    }

    /// Where a prompt would go now. Starts nothing. O(tokens).
    ///
    /// # Errors
    /// When the tenant is unknown.
    pub fn explain(&self, tenant: &str, tokens: &[TokenId], max_new: u32) -> Result<Explanation, SubmitError> {
        self.0.gateway.explain(Instant::now(), tenant, tokens, max_new)
    }

    /// The names of the full blocks of a prompt of this tenant. O(tokens).
    ///
    /// # Errors
    /// When the tenant is unknown.
    pub fn block_names(&self, tenant: &str, tokens: &[TokenId]) -> Result<Vec<BlockHash>, SubmitError> {
        self.0.gateway.names_of(tenant, tokens)
    }

    /// Which beginnings of prompts this gateway is asked for most, the most frequent first.
    #[must_use]
    pub fn asked(&self, most: usize) -> Vec<Asked> {
        self.0.gateway.models.first().asked.ranked(most)
    }

    /// Tokens of prompt and answer that a request may have, by the cluster's settings.
    #[must_use]
    pub fn tokens_max(&self) -> usize {
        self.0.gateway.tokens_max()
    }

    /// The rules that this dispatcher drives.
    pub(crate) fn gateway(&self) -> &Gateway {
        &self.0.gateway
    }

    pub(crate) fn lifecycle(&self) -> Arc<Lifecycle> {
        self.0.lifecycle.clone()
    }

    /// Whether requests can be served.
    ///
    /// # Errors
    /// What is missing.
    pub fn ready(&self) -> Result<(), String> {
        if self.0.registry.stopping() {
            return Err("this replica is stopping".into());
        }
        self.0.lifecycle.ready()?;
        let raft = self.0.raft.borrow().clone();
        // It does not learn who may ask and which nodes there are.
        if raft.disk_full && raft.leader.is_some_and(|leader| leader != raft.id) {
            return Err("the disk of this replica's log is full".into());
        }
        if self.0.gateway.cluster.read().tenant(DEFAULT_TENANT).is_none() {
            return Err("the default tenant has no key yet".into());
        }
        if self.0.gateway.can_serve(Instant::now()) { Ok(()) } else { Err("no usable node".into()) }
    }

    /// What is served.
    #[must_use]
    pub fn model(&self) -> &ModelIdentity {
        &self.0.gateway.model
    }

    /// Requests that run on this replica.
    #[must_use]
    pub fn running(&self) -> usize {
        self.0.registry.running()
    }

    /// The last decisions.
    #[must_use]
    pub fn decisions(&self) -> &Decisions {
        &self.0.gateway.routing.decisions
    }

    /// How many cached blocks were believed in and how many were found.
    #[must_use]
    pub fn beliefs(&self) -> BeliefCounts {
        self.0.gateway.routing.beliefs()
    }

    /// What was served since the start.
    #[must_use]
    pub fn traffic(&self) -> &Traffic {
        &self.0.traffic
    }

    /// How many requests of this replica still need each node.
    #[must_use]
    pub fn needed(&self) -> BTreeMap<NodeId, u32> {
        self.0.registry.needed()
    }

    /// A token came from a node.
    pub fn token(&self, from: NodeId, token: TokenOut) {
        self.heard(token.attempt.request, Input::Token(from, token));
    }

    /// Keeps a token's log probabilities for its client. Call it before [`Self::token`].
    pub(crate) fn scores(&self, token: &TokenOut, scores: Scores) {
        self.0.scores.put(token, scores);
    }

    /// A node says where a prompt's cached tokens came from.
    pub(crate) fn loaded(&self, id: RequestId, hits: Hits) {
        self.0.registry.loaded(id, hits);
    }

    /// A node gave up on an attempt.
    pub fn failed(&self, from: NodeId, failed: AttemptFailed) {
        self.heard(failed.attempt.request, Input::Failed(from, failed));
    }

    /// A hand-over ended well.
    pub fn handover(&self, from: NodeId, stats: HandoverStats) {
        self.heard(stats.attempt.request, Input::Handover(from, stats));
    }

    fn heard(&self, id: RequestId, input: Input) {
        self.0.gateway.observe(Instant::now(), id, &input);
        self.0.registry.input(id, input);
    }

    /// Takes no new requests; those that run go on.
    pub fn drain(&self) {
        self.0.registry.drain();
    }

    /// Ends every request: the replica stops.
    pub fn stop(&self) {
        self.0.registry.stop();
    }
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
