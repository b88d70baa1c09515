//! The state that one replica's requests share. Its rules are in `admission`, `place` and `migrate`.
//!
//! A driver starts a request with `check`, `Registry::open`, `place`, `send` and `admit`. It passes each node message to `observe` and
//! `migrate::take`, calls `look_after` whenever it wakes, answers `Effect::Place` with `place`, `send` and `migrate::retried`, and ends
//! with `close`.

use std::sync::Arc;
use std::time::Instant;

use millrace_core::identity::Fingerprint;
use millrace_core::ids::{ReplicaId, RequestId};
use millrace_core::message::ModelIdentity;

use crate::SharedCluster;
use crate::models::{Models, Served};
use crate::nodes::Nodes;
use crate::registry::{Input, Registry};
use crate::routing::Routing;

/// One replica's gateway. Each part has its own lock, so that requests are hashed and placed in parallel.
/// Clones share all state, and may be bound to different models ([`Gateway::bind`]).
#[derive(Clone)]
pub struct Gateway {
    pub(crate) me: ReplicaId,
    pub(crate) fingerprint: Fingerprint,
    pub(crate) served: Arc<Served>,
    /// All served models.
    pub models: Models,
    /// The model that this gateway is bound to.
    pub model: ModelIdentity,
    /// The applied state.
    pub cluster: SharedCluster,
    /// Links and loads of nodes.
    pub nodes: Arc<Nodes>,
    /// Running requests.
    pub registry: Arc<Registry>,
    /// Corrections, hot prefixes and past decisions.
    pub routing: Arc<Routing>,
}

impl Gateway {
    /// A gateway without requests.
    pub fn new(me: ReplicaId, model: ModelIdentity, cluster: SharedCluster, nodes: Arc<Nodes>, routing: Routing) -> Self {
        Self::serving(me, Models::single(model), cluster, nodes, routing)
    }

    /// A gateway for several models, bound to the first as declared.
    pub fn serving(me: ReplicaId, models: Models, cluster: SharedCluster, nodes: Arc<Nodes>, routing: Routing) -> Self {
        let (served, model) = (models.first().clone(), models.first().declared.clone());
        let fingerprint = model.fingerprint();
        Self { me, fingerprint, served, models, model, cluster, nodes, registry: Arc::default(), routing: Arc::new(routing) }
    }

    /// Compares a node's message with the prediction for its request, and corrects later predictions.
    pub fn observe(&self, now: Instant, id: RequestId, input: &Input) {
        self.routing.learn(now, self.registry.input(now, id, input));
    }

    /// Removes a request that has ended or was refused.
    pub fn close(&self, now: Instant, id: RequestId) {
        self.routing.learn(now, self.registry.close(id));
    }
}
