//! The owner of running requests: takes a tokenised prompt, finds nodes for it, hands its tokens to the client in order, and moves it
//! when a node fails.
//!
//! The rules are in `millrace-control`; here is what joins them to the clock and the client. One task drives one request;
//! `inboxes` leads what nodes send to the right task.

mod backlog;
pub(crate) mod image_files;
mod inboxes;
mod run;
mod unread;
mod wakers;

#[cfg(test)]
pub(crate) mod tests;

use std::collections::BTreeMap;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, OnceLock};
use std::time::{Instant, SystemTime, UNIX_EPOCH};

use millrace_api::traffic::Traffic;
use millrace_control::decisions::Decisions;
use millrace_control::drive::Request;
use millrace_control::gateway::Gateway;
use millrace_control::models::{Models, Served, Unbound};
use millrace_control::observe::BeliefCounts;
use millrace_control::request::Running;
use millrace_control::route::policy::Policy;
use millrace_control::routing::Routing;
use millrace_control::types::{NodeEvent, Output, RequestSpec, RequestStats, SubmitError};
use millrace_types::identity::Fingerprint;
use millrace_types::ids::{BlockHash, NodeId, ReplicaId, RequestId, TokenId};
use millrace_types::message::{HandoverStats, ModelIdentity};
use tokio::sync::{mpsc, oneshot, watch};
use tracing::Instrument;

use crate::journal::{Call, Journal};
use crate::lifecycle::Lifecycle;
use crate::nodes::Nodes;
use crate::state::SharedCluster;
use millrace_host::Budget;
use millrace_log::RaftStatus;

use backlog::Backlog;
use image_files::ImageFiles;
use inboxes::Inboxes;
use unread::Unread;
use wakers::Wakers;

/// Events that can always wait for a client. More can while its tenant has memory for them.
pub const EVENTS_MAX: usize = 1024;
/// A client loses its request if no further event can wait for so long.
pub(crate) const CLIENT_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);

/// The memory limit allows one open request for so many bytes. Large prompts also count in the memory budget.
const MEMORY_PER_REQUEST_BYTES: u64 = 256 << 10;

/// Takes requests. Clones share one table of running requests.
#[derive(Clone)]
pub struct Dispatcher(Arc<Inner>);

/// What the dispatcher reads and keeps.
#[derive(Clone)]
struct Inner {
    gateway: Gateway,
    nodes: Arc<Nodes>,
    raft: watch::Receiver<RaftStatus>,
    inboxes: Arc<Inboxes>,
    wakers: Arc<Wakers>,
    backlog: Arc<Backlog>,
    image_files: ImageFiles,
    transfers: Arc<OnceLock<TransferCounter>>,
    traffic: Arc<Traffic>,
    lifecycle: Arc<Lifecycle>,
    /// This process has opened the models that were added before its start.
    has_followed_models: Arc<AtomicBool>,
    journal: Arc<Journal>,
    /// What the requests of each tenant hold.
    memory: Budget,
    /// The HTTP request whose choices this clone starts.
    call: Option<Arc<Call>>,
}

type TransferCounter = Box<dyn Fn(&HandoverStats) + Send + Sync>;

/// A running request. Dropping it cancels the request.
#[derive(Debug)]
pub(crate) struct RequestHandle {
    pub(crate) id: RequestId,
    /// Where the first attempt was placed, if at once.
    pub(crate) nodes: Vec<NodeId>,
    outputs: mpsc::Receiver<Output>,
    _unread: Arc<Unread>,
    stats: oneshot::Receiver<RequestStats>,
    call: Option<Arc<Call>>,
}

impl RequestHandle {
    /// What happens next; `None` after the last output. Cancel-safe.
    pub(crate) async fn next(&mut self) -> Option<Output> {
        self.outputs.recv().await
    }

    /// Ends the request if it still runs, and returns its final statistics. Cancel-safe; to be completed once.
    pub(crate) async fn finish(&mut self) -> RequestStats {
        self.call.iter().for_each(|call| call.stopped(self.id));
        self.outputs.close();
        (&mut self.stats).await.unwrap_or_default()
    }
}

impl Dispatcher {
    /// A dispatcher over the applied state and the nodes that this replica hears. Submit requests through [`Self::bind`].
    pub(crate) fn serving(
        me: ReplicaId,
        models: Models,
        cluster: SharedCluster,
        nodes: Arc<Nodes>,
        raft: watch::Receiver<RaftStatus>,
    ) -> Self {
        let routing = Routing::new(Instant::now(), Decisions::with_clock(unix_ms));
        let gateway = Gateway::serving(me, models, cluster, nodes.table.clone(), routing);
        gateway.registry.raise_capacity((millrace_host::Limit::tightest().bytes / MEMORY_PER_REQUEST_BYTES) as usize);
        let wakers = Arc::<Wakers>::default();
        let woken = wakers.clone();
        gateway.wake_with(move |id| woken.wake(id));
        Self(Arc::new(Inner {
            memory: Budget::default(),
            gateway,
            nodes,
            raft,
            inboxes: Arc::default(),
            wakers,
            backlog: Arc::default(),
            image_files: ImageFiles::default(),
            transfers: Arc::default(),
            traffic: Arc::default(),
            lifecycle: Arc::default(),
            has_followed_models: Arc::default(),
            journal: Arc::default(),
            call: None,
        }))
    }

    /// A clone whose requests run on one fingerprint of `served`; see [`Gateway::bind`].
    pub(crate) fn bind(&self, served: &Arc<Served>, required: Option<Fingerprint>) -> Result<Self, Unbound> {
        Ok(Self(Arc::new(Inner { gateway: self.0.gateway.bind(served, required)?, ..Inner::clone(&self.0) })))
    }

    pub(crate) fn with_journal(self, journal: Arc<Journal>) -> Self {
        Self(Arc::new(Inner { journal, ..Arc::unwrap_or_clone(self.0) }))
    }

    /// A clone whose requests are recorded as the choices of `call`.
    pub(crate) fn recording(self, call: &Arc<Call>) -> Self {
        Self(Arc::new(Inner { call: Some(call.clone()), ..Arc::unwrap_or_clone(self.0) }))
    }

    pub(crate) fn backlog(&self) -> &Backlog {
        &self.0.backlog
    }

    pub(crate) fn image_files(&self) -> &ImageFiles {
        &self.0.image_files
    }

    /// Whether this replica knows well enough who may ask, and which nodes there are.
    pub(crate) fn fresh(&self) -> Result<(), &'static str> {
        self.0.lifecycle.check(Instant::now(), &self.0.raft.borrow())
    }

    pub(crate) fn journal(&self) -> &Arc<Journal> {
        &self.0.journal
    }

    pub(crate) fn memory(&self) -> &Budget {
        &self.0.memory
    }

    /// Says how requests are placed, before the first.
    pub fn place_by(&self, policy: Policy) {
        self.0.gateway.routing.place_by(policy);
    }

    /// Sets what counts each KV transfer of this gateway, before the first request.
    pub(crate) fn count_transfers(&self, count: impl Fn(&HandoverStats) + Send + Sync + 'static) {
        let _ = self.0.transfers.set(Box::new(count));
    }

    /// Starts a request, or goes on with one that another gateway began, as if an attempt had been lost. Must be called on a tokio
    /// runtime. After an error nothing runs.
    pub(crate) fn submit(&self, mut spec: RequestSpec) -> Result<RequestHandle, SubmitError> {
        spec.hash_cache = self.0.journal.cache.hash_cache();
        spec.wait_log = self.0.call.as_ref().and_then(|call| call.wait_log());
        let (now, id) = (Instant::now(), RequestId(rand::random()));
        let (inbox, turn) = (self.0.inboxes.open(id), self.0.wakers.open(id));
        let unread = Arc::new(Unread::new(self.0.memory.hold(&spec.tenant)));
        let request = Request::submit(now, self.0.gateway.clone(), id, spec, &mut &*self.0).inspect_err(|_| self.0.close(id))?;
        let nodes = request.state().running().into_iter().flat_map(Running::needs).map(|peer| peer.node).collect();
        // The task keeps one place for a slow client's failure.
        let (sender, outputs) = mpsc::channel(unread::OUTPUTS_MAX + 1);
        let (mut took, stats) = oneshot::channel();
        let task = run::Task::new(self.0.clone(), request, (inbox, turn), (sender, unread.clone()));
        let task = async move {
            let stats = task.run(took.closed()).await;
            // Nobody may want to know any more.
            let _ = took.send(stats);
        };
        tokio::spawn(task.in_current_span());
        Ok(RequestHandle { id, nodes, outputs, _unread: unread, stats, call: self.0.call.clone() })
    }

    /// The names of the full blocks of a prompt of this tenant. O(tokens).
    ///
    /// # Errors
    /// When the tenant is unknown.
    pub fn block_names(&self, tenant: &str, tokens: &[TokenId]) -> Result<Vec<BlockHash>, SubmitError> {
        self.0.gateway.names_of(tenant, tokens)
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
        if self.0.gateway.registry.stopping() {
            return Err("this replica is stopping".into());
        }
        self.0.lifecycle.ready(Instant::now())?;
        self.fresh()?;
        if !self.0.has_followed_models.load(Ordering::Relaxed) && !self.0.gateway.cluster.read().model_set().added.is_empty() {
            return Err("it opens the models that were added at run time".into());
        }
        Ok(self.0.gateway.ready(Instant::now())?)
    }

    pub(crate) fn note_models_followed(&self) {
        self.0.has_followed_models.store(true, Ordering::Relaxed);
    }

    /// What is served.
    #[must_use]
    pub fn model(&self) -> &ModelIdentity {
        &self.0.gateway.model
    }

    /// Requests that run on this replica.
    #[must_use]
    pub fn running(&self) -> usize {
        self.0.gateway.registry.running()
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
        self.0.gateway.registry.needed()
    }

    /// Passes a node's event to the task of its request.
    pub(crate) fn deliver(&self, from: NodeId, event: NodeEvent) {
        self.0.inboxes.deliver(from, event);
    }

    /// A KV transfer is counted here and not by its request, which may have ended.
    pub(crate) fn count_transfer(&self, stats: &HandoverStats, transport: &'static str) {
        self.0.journal.transferred(Instant::now(), stats, transport);
        self.0.transfers.get().into_iter().for_each(|count| count(stats));
    }

    /// Takes no new requests; those that run go on.
    pub fn drain(&self) {
        self.0.gateway.registry.drain();
    }

    /// Ends every request: the replica stops.
    pub fn stop(&self) {
        self.drain();
        self.0.inboxes.close_all();
    }
}

fn unix_ms() -> u64 {
    SystemTime::now().duration_since(UNIX_EPOCH).map_or(0, |since| since.as_millis() as u64)
}
