//! Questions about requests. Each gateway knows its own, so the one that is asked collects the others' answers.

use std::time::{Duration, Instant};

use millrace_admin::requests::{Lifted, Neighbor, RequestList, RequestRecord, RequestsQuery, WaitingFor};
use millrace_admin::{Error, Request};
use millrace_types::ids::{NodeId, ReplicaId};

use super::peers::PeerRequest;
use super::route::{decided, request_id};
use super::{Admin, MEMBER_WAIT_MAX};
use crate::journal::archive::SEARCH_TIME_MAX;
use crate::journal::cache::miss;
use crate::journal::search::{Filter, Neighbors, Overlap};
use crate::journal::{RECORDS_MAX, Record};

/// Requests when a query names no limit.
const LISTED: usize = 20;
/// Requests in one answer with details, which are about 3 KiB each.
const DETAILED_MAX: usize = 32;
/// Those of them that get their neighbors, since each costs every gateway a search.
const WITH_NEIGHBORS_MAX: usize = 3;
/// How long another gateway may search its disk.
const SEARCH_WAIT_MAX: Duration = SEARCH_TIME_MAX.saturating_add(Duration::from_secs(1));

impl Admin {
    /// The newest requests of every gateway that answers, oldest first; `missing` names the others.
    pub(crate) async fn requests(&self, which: &RequestsQuery) -> Result<RequestList, Error> {
        if which.since_ms.zip(which.until_ms).is_some_and(|(since_ms, until_ms)| since_ms >= until_ms) {
            return Err(Error::usage("the period must begin before it ends"));
        }
        let current = which.tenant.as_ref().and_then(|name| Some(self.proposer.cluster.read().tenant(name)?.owner().0));
        let which = &RequestsQuery { owner: which.owner.or(current), ..which.clone() };
        let limit = if which.id.is_some() { DETAILED_MAX } else { which.limit.unwrap_or(LISTED).min(RECORDS_MAX) };
        if which.here {
            return Ok(self.own_requests(which, limit).await);
        }

        let request = Request::Requests(RequestsQuery { here: true, ..which.clone() }).encode(false);
        let wait_max = if which.recent { MEMBER_WAIT_MAX } else { SEARCH_WAIT_MAX };
        let others = self.ask::<RequestList>(self.proposer.roster.others().into_keys(), request, wait_max);
        let (mut list, others) = tokio::join!(self.own_requests(which, limit), others);
        let mut answering = Vec::new();
        for (id, answer) in others {
            let Some(theirs) = answer else {
                list.missing.push(self.config.replica_name(id));
                continue;
            };
            answering.push(id);
            list.requests.extend(theirs.requests);
            list.gaps.extend(theirs.gaps);
            if let Some(history) = &mut list.history {
                history.extend(theirs.history.unwrap_or_default());
            }
        }

        // A model that has been removed still has its records.
        if list.requests.is_empty() {
            self.check_filter(which.model.as_deref())?;
        }
        if let Some(id) = which.id.as_ref().filter(|_| list.requests.is_empty()) {
            return Err(not_found(id, &list));
        }
        keep_newest(&mut list, limit);

        // A tenant is not told what others have used.
        if which.id.is_some() && which.tenant.is_none() && !which.recent {
            let newest = list.requests.iter_mut().rev().take(WITH_NEIGHBORS_MAX);
            futures_util::future::join_all(newest.map(|record| self.add_neighbors(record, &answering))).await;
        }
        Ok(list)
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

    async fn add_neighbors(&self, record: &mut RequestRecord, gateways: &[ReplicaId]) {
        let Some(overlap) = Overlap::of(record) else { return };
        let others =
            self.ask::<Vec<Neighbor>>(gateways.iter().copied(), PeerRequest::Neighbors(overlap.clone()).encode(), SEARCH_WAIT_MAX);
        let (own, others) = tokio::join!(self.dispatcher.journal().neighbors(&overlap), others);

        let mut sums = Neighbors::default();
        for neighbor in others.into_iter().filter_map(|(_, theirs)| theirs).flatten().chain(own) {
            sums.add(neighbor);
        }
        record.neighbors = Some(sums.largest());
    }

    async fn own_requests(&self, which: &RequestsQuery, limit: usize) -> RequestList {
        let (journal, filter) = (self.dispatcher.journal(), Filter::of(which));
        let names: Vec<_> = self.proposer.cluster.read().nodes().map(|node| (node.node, node.name.clone())).collect();
        let name =
            |node: NodeId| names.iter().find(|(id, _)| *id == node).map_or_else(|| node.to_string(), |(_, name)| name.clone());
        let view = |record: &Record| {
            let wait = record.unplaced().find_map(|request| self.dispatcher.gateway().waits_for(request));
            let waiting_for = wait.map(|(reason, node)| WaitingFor { reason: reason.as_str().to_owned(), node: node.map(name) });
            let mut shown = RequestRecord { waiting_for, ..record.summary() };
            if which.id.is_some() {
                shown.phases = Some(record.phases());
                shown.attempts = Some(record.attempts(|route| decided(&route.decision, route.fallback, &name)));
                shown.cache_miss = Some(record.miss.as_ref().map(|own| miss::view(own, &name)));
            }
            shown
        };
        let charts = async {
            match (which.history, which.since_ms.and(which.until_ms)) {
                (false, _) => (Vec::new(), None),
                (true, None) => (journal.recent_charts(filter.tenant.as_ref()), None),
                (true, Some(_)) => journal.charts(&Filter { is_troubled: false, slower_than_us: 0, ..filter.clone() }).await,
            }
        };
        let ((mut requests, mut gaps), (buckets, unread)) = tokio::join!(journal.search(&filter, limit, view), charts);

        gaps.extend(unread);
        let gateways = requests.iter_mut().map(|request| &mut request.gateway).chain(gaps.iter_mut().map(|gap| &mut gap.gateway));
        for gateway in gateways {
            gateway.clone_from(&self.config.flags.name);
        }
        RequestList { missing: Vec::new(), requests, gaps, history: which.history.then_some(buckets) }
    }
}

/// Sorts the records of all gateways, and leaves the newest with the gaps among them.
fn keep_newest(list: &mut RequestList, limit: usize) {
    drop_losing_copies(&mut list.requests);
    list.requests.sort_by_key(|request| request.at_ms);

    let is_cut = list.requests.len() >= limit && list.history.is_none();
    list.requests.drain(..list.requests.len().saturating_sub(limit));
    if let Some(oldest) = list.requests.first().filter(|_| is_cut) {
        list.gaps.retain(|gap| gap.until_ms > oldest.at_ms);
    }
}

/// The proxy sends a request to a second gateway when the first is slow, and cancels the copy that does not answer.
fn drop_losing_copies(requests: &mut Vec<RequestRecord>) {
    let progress = |request: &RequestRecord| (request.outcome != "cancelled", request.output_tokens, request.at_ms);
    let mut furthest = std::collections::BTreeMap::new();
    for request in requests.iter().filter(|request| !request.resumed) {
        let best = furthest.entry((request.tenant.clone(), request.id.clone())).or_insert(progress(request));
        *best = progress(request).max(*best);
    }
    requests.retain(|request| {
        let has_lost = || furthest[&(request.tenant.clone(), request.id.clone())] > progress(request);
        request.outcome != "cancelled" || request.resumed || !has_lost()
    });
}

fn not_found(id: &str, list: &RequestList) -> Error {
    let mut message = format!("request {id:?}; it may be older than the gateways' history");
    if !list.missing.is_empty() {
        message += &format!("; no answer from {}", list.missing.join(", "));
    }
    if let Some(gap) = list.gaps.first() {
        message += &format!("; the history of {} has a gap: {}", gap.gateway, gap.cause);
    }
    Error::not_found(message)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_copy_that_answered_stands_for_a_request_and_a_resumed_one_keeps_both_parts() {
        let kept = |copies: &[(&str, u32, bool)]| {
            let record = |&(outcome, output_tokens, resumed): &(&str, u32, bool)| RequestRecord {
                outcome: outcome.into(),
                output_tokens,
                resumed,
                ..RequestRecord::default()
            };
            let mut requests = Vec::from_iter(copies.iter().map(record));
            drop_losing_copies(&mut requests);
            Vec::from_iter(requests.iter().map(|request| request.output_tokens))
        };
        assert_eq!(kept(&[("cancelled", 0, false), ("ok", 9, false)]), [9]);
        assert_eq!(kept(&[("cancelled", 5, false), ("cancelled", 0, false)]), [5], "its client has stopped it");
        assert_eq!(kept(&[("cancelled", 5, false), ("ok", 9, true)]), [5, 9]);
        assert_eq!(kept(&[("cancelled", 0, false)]), [0]);
    }
}
