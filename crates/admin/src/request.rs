//! Everything that an operator can ask of a coordinator.

use serde::{Deserialize, Serialize};

use crate::adapters::AdapterRequest;
use crate::batches::BatchesQuery;
use crate::cache::CacheRequest;
use crate::config::ConfigRequest;
use crate::members::MembersOp;
use crate::models::ModelsRequest;
use crate::nodes::NodeState;
use crate::probes::{PassedPaths, ProbeQuery};
use crate::prompt::{HttpBody, Prompt};
use crate::report::ReportQuery;
use crate::requests::RequestsQuery;
use crate::routes::DecisionsQuery;
use crate::snapshot::SnapshotRequest;
use crate::tenants::TenantRequest;
use crate::trace::TracePoll;
use crate::usage::UsageQuery;

/// Each variant names its response, or has operations that do.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "q", rename_all = "snake_case")]
pub enum Request {
    /// [`Status`](crate::status::Status).
    Status,
    /// [`Member`](crate::members::Member): the replica that is asked, about itself.
    Member,
    /// [`MemberList`](crate::members::MemberList).
    MembersList,
    /// Changes the members or the leader.
    Members {
        #[serde(flatten)]
        op: MembersOp,
        /// A replica that does not lead has passed it on.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        passed_on: bool,
    },
    /// Cordons, drains or readmits a node. [`NodeChanged`](crate::nodes::NodeChanged), as for the next three.
    SetState {
        node: String,
        state: NodeState,
    },
    /// Takes a node that is gone off the list.
    Forget {
        node: String,
    },
    /// Revokes a node's certificate. `role` is needed for a node that is not listed.
    Revoke {
        node: String,
        role: Option<String>,
    },
    Unrevoke {
        node: String,
    },
    /// The names of the revoked nodes.
    Revoked,
    /// Has nodes probe one another. [`ProbeResults`](crate::probes::ProbeResults).
    Probe(ProbeQuery),
    /// Tells the router which paths work. The response is null.
    Probed(PassedPaths),
    /// Serves other weights, named by a node or by the start of their fingerprint. [`Switched`](crate::models::Switched).
    SwitchWeights {
        model: Option<String>,
        to: String,
    },
    Models(ModelsRequest),
    Lora(AdapterRequest),
    Tenants(TenantRequest),
    /// [`Usage`](crate::usage::Usage).
    Usage(UsageQuery),
    /// [`BatchList`](crate::batches::BatchList).
    Batches(BatchesQuery),
    Config(ConfigRequest),
    Snapshot(SnapshotRequest),
    Cache(CacheRequest),
    /// [`CacheStat`](crate::cache::CacheStat).
    CacheStat {
        model: Option<String>,
    },
    /// [`Lookup`](crate::cache::Lookup), as for the next.
    CacheLookup(Prompt),
    CacheLookupRequest(HttpBody),
    /// [`CacheReport`](crate::report::CacheReport).
    CacheReport(ReportQuery),
    /// [`TraceRows`](crate::trace::TraceRows).
    Trace(TracePoll),
    /// [`Explanation`](crate::routes::Explanation), as for the next.
    RouteExplain(Prompt),
    RouteExplainRequest(HttpBody),
    /// [`Decisions`](crate::routes::Decisions).
    RouteDecisions(DecisionsQuery),
    /// [`RequestList`](crate::requests::RequestList).
    Requests(RequestsQuery),
    /// Ends the quarantine of a request, by the id of its response. [`Lifted`](crate::requests::Lifted).
    LiftQuarantine {
        id: String,
        /// Only on the replica that is asked.
        #[serde(default, skip_serializing_if = "std::ops::Not::not")]
        here: bool,
    },
}

/// A request, and how old its response may be.
#[derive(Serialize)]
struct Envelope<'a> {
    #[serde(flatten)]
    request: &'a Request,
    #[serde(skip_serializing_if = "std::ops::Not::not")]
    fresh: bool,
}

/// What an [`Envelope`] has beside its request. Reading it apart spares the code that a flattened enum generates.
#[derive(Deserialize)]
struct Freshness {
    #[serde(default)]
    fresh: bool,
}

impl Request {
    /// The text that a connection carries. With `fresh`, the response has all that was acknowledged before, and so needs a quorum.
    pub fn encode(&self, fresh: bool) -> String {
        serde_json::to_string(&Envelope { request: self, fresh }).expect("a request's maps have string keys")
    }

    /// Reads [`Self::encode`], and returns `fresh` too.
    pub fn decode(json: &str) -> serde_json::Result<(Self, bool)> {
        let Freshness { fresh } = serde_json::from_str(json)?;
        Ok((serde_json::from_str(json)?, fresh))
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::adapters::NewAdapter;
    use crate::tenants::Limits;

    #[test]
    fn nested_tags_and_flattened_fields_survive_the_wire() {
        let prompt = Prompt { tokens: Some(vec![1, 2]), ..Prompt::default() };
        let limits = Limits { weight: Some(3), ..Limits::default() };
        let requests = [
            Request::Status,
            Request::Tenants(TenantRequest::List),
            Request::Tenants(TenantRequest::Set { name: "acme".into(), limits }),
            Request::Lora(AdapterRequest::Add(NewAdapter::default())),
            Request::Cache(CacheRequest::Pin { prompt, label: None, ttl_s: Some(9) }),
            Request::Members { op: MembersOp::DryRun { steps: vec![MembersOp::TransferLeader { to: None }] }, passed_on: true },
            Request::Snapshot(SnapshotRequest::Open),
            Request::Trace(TracePoll::default()),
        ];
        for request in requests {
            for fresh in [false, true] {
                assert_eq!(Request::decode(&request.encode(fresh)).unwrap(), (request.clone(), fresh));
            }
        }
        assert_eq!(Request::Tenants(TenantRequest::List).encode(true), r#"{"q":"tenants","op":"list","fresh":true}"#);
    }
}
