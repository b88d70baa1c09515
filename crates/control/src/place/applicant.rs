//! One attempt of a request, as the dispatcher and the router see it. The request's own task makes it, and hashes the prompt for it.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::Cluster;
use millrace_types::identity::{Fingerprint, TenantKey};
use millrace_types::ids::{AttemptId, BlockHash, NodeId, RequestId};
use millrace_types::message::{ModelIdentity, Peer, TenantWork};

use crate::gateway::Gateway;
use crate::history::Cause;
use crate::request::RequestState;
use crate::types::RequestSpec;

pub(crate) struct Applicant {
    pub spec: Arc<RequestSpec>,
    pub attempt: AttemptId,
    /// The id by which the client knows the answer.
    pub answer: RequestId,
    pub key: TenantKey,
    /// The weights that its request is bound to. During a rollout, one model's requests differ in them.
    pub model: ModelIdentity,
    pub fingerprint: Fingerprint,
    /// The hashes of the full blocks of its prompt and of the output so far.
    pub hashes: Vec<BlockHash>,
    pub delivered: u32,
    /// When the request arrived.
    pub started: Instant,
    /// Nobody has looked for a place for it before, here or at another gateway.
    pub is_new: bool,

    /// The nodes that have failed it, and those of them to which it has only lost a link.
    pub avoid: Vec<NodeId>,
    pub lost_contacts: BTreeMap<NodeId, Cause>,
    /// The nodes that have died under it.
    pub dead_nodes: Vec<Peer>,
    /// Its KV transfers and fetches that have failed since it last made progress.
    pub peer_failures: u16,
    /// It may have ended nodes, and must be tried without a KV transfer.
    pub is_on_trial: bool,
    /// It is on its last attempt after a failed KV transfer.
    pub must_stay_on_one_node: bool,
    /// Two more attempts would follow if a node gave this one back.
    pub may_be_returned: bool,

    /// The node that it leaves and that has its KV, and the node that has a copy of that.
    pub holder: Option<NodeId>,
    pub target: Option<NodeId>,
    /// How long it has waited for an absent node that has its history; `None` if it may not wait for one.
    pub holder_wait: Option<Duration>,
    pub has_awaited_holder: bool,
}

impl Applicant {
    pub fn new(now: Instant, gateway: &Gateway, request: &RequestState, key: TenantKey, hashes: Vec<BlockHash>) -> Self {
        Self {
            spec: request.shared_spec(),
            attempt: request.next_attempt(),
            answer: request.answer_id(),
            key,
            model: gateway.model.clone(),
            fingerprint: gateway.fingerprint,
            hashes,
            delivered: request.delivered(),
            started: request.started(),
            is_new: request.is_new(),
            avoid: request.avoid().iter().copied().collect(),
            lost_contacts: request.lost_contacts().clone(),
            dead_nodes: request.deaths.list.iter().map(|death| death.node.clone()).collect(),
            peer_failures: request.peer_failures(),
            is_on_trial: request.deaths.needs_one_node(),
            must_stay_on_one_node: request.must_stay_on_one_node(),
            may_be_returned: request.may_be_returned(),
            holder: request.holder(),
            target: request.moving.target,
            holder_wait: request.may_await_holder().then(|| request.holder_wait(now)),
            has_awaited_holder: request.has_awaited_holder(),
        }
    }

    /// Tokens of the prompt and the output so far.
    pub fn context_tokens(&self) -> u32 {
        self.spec.tokens.len() as u32 + self.delivered
    }

    /// Tokens still to be made, at most.
    pub fn max_new(&self) -> u32 {
        self.spec.sampling.max_new.saturating_sub(self.delivered).max(1)
    }

    /// Its priority among its tenant's waiting requests. One that has had a place goes before any new request.
    pub fn urgency(&self) -> i32 {
        if self.attempt.attempt > 0 { i32::MIN } else { self.spec.priority }
    }

    /// The part of a node's work that it belongs to, without any amounts.
    pub fn part(&self, cluster: &Cluster) -> TenantWork {
        let granted_priority = super::granted_priority(cluster, &self.spec);
        if self.spec.is_flex {
            return TenantWork { granted_priority, ..TenantWork::default() };
        }
        TenantWork { owner: self.key.owner(), granted_priority, priority: self.spec.priority, ..TenantWork::default() }
    }

    pub fn waited_us(&self, now: Instant) -> u64 {
        now.saturating_duration_since(self.started).as_micros() as u64
    }
}
