//! Questions about recent requests. Each gateway knows its own, so the one that is asked collects the others' answers.

use std::time::Instant;

use millrace_admin::requests::{Lifted, RequestList, RequestRecord, RequestsQuery, WaitingFor};
use millrace_admin::{Error, Request};
use millrace_types::identity::Owner;
use millrace_types::ids::NodeId;

use super::Admin;
use super::route::{decided, request_id};
use crate::journal::cache::miss;
use crate::journal::{RECORDS_MAX, Record};
use crate::tenant::TenantId;

/// Requests when a query names no limit.
const LISTED: usize = 20;
/// Requests in one answer with details, which are about 3 KiB each.
const DETAILED_MAX: usize = 32;
const SHORT_ID_DIGITS: usize = 8;

impl Admin {
    /// The newest requests of every gateway that answers, oldest first; `missing` names the others.
    pub(crate) async fn requests(&self, which: &RequestsQuery) -> Result<RequestList, Error> {
        let current = which.tenant.as_ref().and_then(|name| Some(self.proposer.cluster.read().tenant(name)?.owner().0));
        let which = &RequestsQuery { owner: which.owner.or(current), ..which.clone() };
        let limit = if which.id.is_some() { DETAILED_MAX } else { which.limit.unwrap_or(LISTED).min(RECORDS_MAX) };

        let mut requests = self.own_requests(which, limit)?;
        let mut history = if which.history { self.dispatcher.journal().history(tenant_of(which).as_ref()) } else { Vec::new() };
        let mut missing = Vec::new();
        if !which.here {
            self.check_filter(which.model.as_deref())?;
            let request = Request::Requests(RequestsQuery { here: true, ..which.clone() });
            for (id, answer) in self.ask_others::<RequestList>(request.encode(false)).await {
                match answer {
                    Some(theirs) => {
                        requests.extend(theirs.requests);
                        history.extend(theirs.history.unwrap_or_default());
                    }
                    None => missing.push(self.config.replica_name(id)),
                }
            }
        }
        if let Some(id) = which.id.as_ref().filter(|_| requests.is_empty() && !which.here) {
            let unasked = if missing.is_empty() { String::new() } else { format!("; no answer from {}", missing.join(", ")) };
            return Err(Error::not_found(format!("request {id:?}; each gateway keeps its last {RECORDS_MAX}{unasked}")));
        }

        requests.sort_by_key(|request| request.at_ms);
        requests.drain(..requests.len().saturating_sub(limit));
        Ok(RequestList { missing, requests, history: which.history.then_some(history) })
    }

    /// Every gateway keeps its own quarantine; `missing` names those that did not answer.
    pub(super) async fn lift_quarantine(&self, id: &str, here: bool) -> Result<Lifted, Error> {
        let mut lifted = self.dispatcher.gateway().routing.quarantine.lift(Instant::now(), request_id(id)?);
        let mut missing = Vec::new();
        if !here {
            let request = Request::LiftQuarantine { id: id.to_owned(), here: true };
            for (replica, answer) in self.ask_others::<Lifted>(request.encode(false)).await {
                match answer {
                    Some(theirs) => lifted |= theirs.lifted,
                    None => missing.push(self.config.replica_name(replica)),
                }
            }
        }
        if !lifted && !here {
            return Err(Error::not_found(format!("request {id:?} is not in quarantine; `millctl doctor` lists those that are")));
        }
        Ok(Lifted { id: id.to_owned(), lifted, missing })
    }

    fn own_requests(&self, which: &RequestsQuery, limit: usize) -> Result<Vec<RequestRecord>, Error> {
        let short_id = which.id.as_deref().filter(|id| id.len() == SHORT_ID_DIGITS).and_then(|id| u32::from_str_radix(id, 16).ok());
        let id = which.id.as_deref().filter(|_| short_id.is_none()).map(request_id).transpose()?;
        let tenant = tenant_of(which);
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
            let waiting_for = wait.map(|(reason, node)| WaitingFor { reason: reason.as_str().to_owned(), node: node.map(name) });
            let mut shown = RequestRecord { gateway: self.config.flags.name.clone(), waiting_for, ..record.summary() };
            if which.id.is_some() {
                shown.phases = Some(record.phases());
                shown.attempts = Some(record.attempts(|route| decided(&route.decision, route.fallback, &name)));
                shown.cache_miss = Some(record.miss.as_ref().map(|own| miss::view(own, &name)));
            }
            shown
        };
        let mut requests = self.dispatcher.journal().newest(limit, wanted, view);
        requests.reverse();
        Ok(requests)
    }
}

fn tenant_of(query: &RequestsQuery) -> Option<TenantId> {
    Some(TenantId { name: query.tenant.clone()?, owner: query.owner.map(Owner) })
}
