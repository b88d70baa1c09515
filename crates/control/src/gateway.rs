//! The state that one replica's requests share. Its rules are in `admission`, `dispatcher`, `place` and `migrate`.
//!
//! [`crate::drive::Request`] calls them in order for one request.

use std::sync::Arc;
use std::time::Instant;

use millrace_types::identity::Fingerprint;
use millrace_types::ids::{NodeId, ReplicaId, RequestId};
use millrace_types::message::{FailKind, ModelIdentity};

use crate::SharedCluster;
use crate::models::{Models, Served};
use crate::nodes::Nodes;
use crate::registry::Registry;
use crate::routing::Routing;
use crate::types::NodeEvent;

/// One replica's gateway. Each part has its own lock, so that requests are hashed in parallel.
/// Clones share all state, and may be bound to different models ([`Gateway::bind`]).
#[derive(Clone)]
pub struct Gateway {
    pub(crate) me: ReplicaId,
    pub(crate) fingerprint: Fingerprint,
    pub served: Arc<Served>,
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
    /// Hot prefixes and past decisions.
    pub routing: Arc<Routing>,
}

impl Gateway {
    /// A gateway for several models, bound to the first as declared.
    pub fn serving(me: ReplicaId, models: Models, cluster: SharedCluster, nodes: Arc<Nodes>, routing: Routing) -> Self {
        let (served, model) = (models.first().clone(), models.first().declared.clone());
        let fingerprint = model.fingerprint();
        Self { me, fingerprint, served, models, model, cluster, nodes, registry: Arc::default(), routing: Arc::new(routing) }
    }

    /// Compares a node's event with the prediction for its attempt, and charges its tokens. Returns whether it is the first
    /// report of a KV transfer of this gateway, whose request may have ended or moved.
    pub fn hear(&self, now: Instant, from: NodeId, event: &NodeEvent) -> bool {
        self.routing.pauses.hear(from, event);
        if let NodeEvent::Hits(attempt, hits) = event
            && hits.peer > 0
        {
            self.note_fetch(*attempt);
        }
        let Some((learned, model)) = self.registry.hear(now, from, event) else { return false };
        self.routing.learn(learned);
        if let NodeEvent::Token(scored) = event {
            self.hear_token(now, model, &scored.token);
        }
        match event {
            NodeEvent::Failed(failed) if matches!(failed.kind, FailKind::PeerLost | FailKind::FetchFailed) => {
                self.note_peer_lost(now, failed)
            }
            NodeEvent::Transferred(stats) => self.note_transfer(now, from, &stats.node),
            _ => {}
        }
        matches!(event, NodeEvent::Transferred(_))
    }

    /// Removes a request that has ended or was refused.
    pub fn close(&self, now: Instant, id: RequestId) {
        // The dispatcher comes first, since it could else place a request that the registry no longer has.
        self.close_in_dispatcher(now, id);
        self.routing.learn(self.registry.close(id));
        self.routing.quarantine.close(id);
    }
}
