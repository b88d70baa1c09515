//! What only gateways ask of one another. These requests carry a gateway's own state, so `millctl` does not know them.

use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::report::ReportQuery;
use millrace_control::history::Summary;
use millrace_control::models::Offer;
use millrace_control::quarantine::Quarantined;
use serde::{Deserialize, Serialize};

use super::{Admin, encode, limits, route};
use crate::journal::search::Overlap;

/// It shares the tag `q` with [`millrace_admin::Request`], so no variant may have the name of one of those.
#[derive(Debug, Serialize, Deserialize)]
#[serde(tag = "q", rename_all = "snake_case")]
pub(crate) enum PeerRequest {
    /// Whether a node with this model may join there.
    AcceptsModel { offer: Offer },
    /// One gateway's totals for a cache report.
    CacheRows(ReportQuery),
    /// The reuse distances that one gateway has seen.
    CacheReuses(ReportQuery),
    /// A page of the history of prompts, for a gateway that has just started.
    PromptHistory { cursor: u64 },
    /// Prompts that the sender has had computed.
    Prompts { summaries: Vec<Summary> },
    /// The prompt of a tenant's response.
    Prompt { owner: u64, id: String },
    /// The requests that the sender refuses.
    Quarantine { requests: Vec<Quarantined> },
    /// Puts the gateway's usage into the log now.
    ReportUsage,
    /// What the sender has spent of the tenants' limits.
    LimitsSpent(limits::Shared),
    /// One gateway's other requests on the nodes of a request.
    Neighbors(Overlap),
    /// Catches up with the log, and serves the models that it names.
    FollowModels,
}

impl PeerRequest {
    pub(crate) fn encode(&self) -> String {
        encode(self)
    }
}

impl Admin {
    pub(super) async fn answer_peer(&self, request: PeerRequest) -> Result<String, Error> {
        match request {
            PeerRequest::AcceptsModel { offer } => return Ok(encode(&self.models().accepting(&offer).is_some())),
            PeerRequest::CacheRows(query) => return Ok(encode(&self.own_rows(&query))),
            PeerRequest::CacheReuses(query) => return Ok(encode(&self.own_reuses(&query))),
            PeerRequest::PromptHistory { cursor } => return Ok(encode(&self.history_page(cursor))),
            PeerRequest::Prompt { owner, id } => {
                return Ok(encode(&self.own_prompt(owner, route::request_id(&id)?.0).as_deref()));
            }
            PeerRequest::Neighbors(overlap) => return Ok(encode(&self.dispatcher.journal().neighbors(&overlap).await)),
            PeerRequest::FollowModels => self.follow_models().await?,
            PeerRequest::Prompts { summaries } => self.add_prompts(summaries),
            PeerRequest::Quarantine { requests } => {
                self.dispatcher.gateway().routing.quarantine.learn(Instant::now(), requests);
            }
            PeerRequest::ReportUsage => self.accounting.report().await.map_err(Error::failed)?,
            PeerRequest::LimitsSpent(shared) => self.hear_limits(shared),
        }
        Ok(encode(&()))
    }
}
