//! Questions about recent requests. Each gateway knows its own, so the one that is asked collects the others' answers.

use std::time::Instant;

use millrace_core::identity::Owner;
use millrace_core::ids::NodeId;
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::Admin;
use super::route::{decided, request_id};
use super::view::with;
use crate::journal::cache::miss;
use crate::journal::{RECORDS_MAX, Record};
use crate::tenant::TenantId;

/// Requests when a query names no limit.
const LISTED: usize = 20;
/// Requests in one answer with details, which are about 3 KiB each.
const DETAILED_MAX: usize = 32;
const SHORT_ID_DIGITS: usize = 8;

/// Which requests.
#[derive(Clone, Debug, Default, Deserialize, Serialize)]
#[serde(default)]
pub(crate) struct Which {
    /// A response id, its last eight digits, or a trace id. The answer then has phases and attempts.
    pub(crate) id: Option<String>,
    pub(crate) tenant: Option<String>,
    /// Which tenant of that name. The gateway that is asked tells the others, which may not have applied its creation yet.
    pub(crate) owner: Option<u64>,
    pub(crate) model: Option<String>,
    pub(crate) limit: Option<usize>,
    /// Only those that failed or were retried.
    pub(crate) troubled: bool,
    /// Only those that took at least so long.
    pub(crate) slower_than_us: u64,
    /// Only of the gateway that is asked.
    pub(crate) here: bool,
    /// Also the tenant's traffic of the last 15 minutes, as each gateway's buckets.
    pub(crate) history: bool,
}

impl Which {
    fn tenant(&self) -> Option<TenantId> {
        Some(TenantId { name: self.tenant.clone()?, owner: self.owner.map(Owner) })
    }
}

impl Admin {
    /// The newest requests of every gateway that answers, oldest first; `missing` names the others.
    pub(crate) async fn requests(&self, which: &Which) -> Result<Value, String> {
        let current = which.tenant.as_ref().and_then(|name| Some(self.proposer.cluster.read().tenant(name)?.owner().0));
        let which = &Which { owner: which.owner.or(current), ..which.clone() };
        let limit = if which.id.is_some() { DETAILED_MAX } else { which.limit.unwrap_or(LISTED).min(RECORDS_MAX) };
        let (mut requests, mut missing) = (self.own_requests(which, limit)?, Vec::new());
        let mut history = if which.history { self.dispatcher.journal().history(which.tenant().as_ref()) } else { Vec::new() };
        if !which.here {
            self.check_filter(which.model.as_deref())?;
            for (id, answer) in self.ask_others(with(json!(which), json!({"q": "requests", "here": true}))).await {
                history.extend(answer.iter().filter_map(|answer| answer["history"].as_array()).flatten().cloned());
                match answer.as_ref().and_then(|answer| answer["requests"].as_array()) {
                    Some(theirs) => requests.extend_from_slice(theirs),
                    None => missing.push(self.config.replica_name(id)),
                }
            }
        }
        if let Some(id) = which.id.as_ref().filter(|_| requests.is_empty() && !which.here) {
            let unasked = if missing.is_empty() { String::new() } else { format!("; no answer from {}", missing.join(", ")) };
            return Err(format!("not found: request {id:?}; each gateway keeps its last {RECORDS_MAX}{unasked}"));
        }
        requests.sort_by_key(|request| request["at_ms"].as_u64());
        requests.drain(..requests.len().saturating_sub(limit));
        let history = which.history.then(|| json!({"history": history}));
        Ok(with(json!({"missing": missing, "requests": requests}), history.unwrap_or_default()))
    }

    /// Every gateway keeps its own quarantine; `missing` names those that did not answer.
    pub(super) async fn lift_quarantine(&self, id: &str, here: bool) -> Result<Value, String> {
        let mut lifted = self.dispatcher.gateway().routing.quarantine.lift(Instant::now(), request_id(id)?);
        let mut missing = Vec::new();
        if !here {
            for (replica, answer) in self.ask_others(json!({"q": "lift_quarantine", "id": id, "here": true})).await {
                lifted |= answer.as_ref().is_some_and(|answer| answer["lifted"] == true);
                missing.extend(answer.is_none().then(|| self.config.replica_name(replica)));
            }
        }
        if !lifted && !here {
            return Err(format!("not found: request {id:?} is not in quarantine; `millctl doctor` lists those that are"));
        }
        Ok(json!({"id": id, "lifted": lifted, "missing": missing}))
    }

    fn own_requests(&self, which: &Which, limit: usize) -> Result<Vec<Value>, String> {
        let short_id = which.id.as_deref().filter(|id| id.len() == SHORT_ID_DIGITS).and_then(|id| u32::from_str_radix(id, 16).ok());
        let id = which.id.as_deref().filter(|_| short_id.is_none()).map(request_id).transpose()?;
        let tenant = which.tenant();
        let wanted = |record: &Record| {
            id.is_none_or(|id| record.has_id(id.0))
                && short_id.is_none_or(|id| record.has_short_id(id))
                && tenant.as_ref().is_none_or(|tenant| tenant.matches(&record.tenant))
                && (which.model.is_none() || which.model == record.model)
                && (!which.troubled || record.is_troubled())
                && record.total_us() >= which.slower_than_us
        };
        let names: Vec<_> = self.proposer.cluster.read().nodes().map(|node| (node.node, node.name.clone())).collect();
        let name =
            |node: NodeId| names.iter().find(|(id, _)| *id == node).map_or_else(|| node.to_string(), |(_, name)| name.clone());
        let view = |record: &Record| {
            let wait = record.unplaced().find_map(|request| self.dispatcher.gateway().waits_for(request));
            let waiting_for = wait.map(|(reason, node)| json!({"reason": reason.as_str(), "node": node.map(name)}));
            let summary = with(record.summary(), json!({"gateway": self.config.flags.name, "waiting_for": waiting_for}));
            let details = which.id.as_ref().map(|_| {
let attempts = record.attempts(|route| decided(&route.decision, route.fallback, &name));
json!({"phases": record.phases(), "attempts": attempts, "cache_miss": record.miss.as_ref().map(|own| miss::view(own, &name))})
});
            with(summary, details.unwrap_or_default())
        };
        let mut requests = self.dispatcher.journal().newest(limit, wanted, view);
        requests.reverse();
        Ok(requests)
    }
}
