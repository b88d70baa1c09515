//! Turns for requests with an SLO. Only the router knows whether one can go, so the queue offers turns, one at a time, and a request
//! either takes its turn or is deferred. A round of offers ends after a few deferrals, and the next begins when something has changed.
//!
//! Tenants go by their service. A tenant's requests go by deadline, and the largest yields whenever one would be late.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::batch::OVERDUE_US;
use millrace_core::ids::{BlockHash, RequestId};
use millrace_core::planted::{ScheduleBug, planted_schedule};
use millrace_core::route::order::{Job, Turn, yielding};

use super::refusals::Prompt;
use super::{AccountId, Entry, FairQueue, Grant, LIGHT_CREDIT, Pass, SCALE, Stage, UPDATE_INTERVAL};

/// Deferrals that end a round for one tenant, and for all.
const TENANT_DEFERRALS_MAX: usize = 4;
const DEFERRALS_MAX: usize = 16;
/// The least time between two rounds. An arrival begins one sooner, while at most `FEW` requests of its tenant wait.
pub(super) const ROUND_INTERVAL: Duration = Duration::from_millis(10);
const FEW: usize = 64;

/// A request's SLO.
#[derive(Clone, Copy, Debug)]
pub(in crate::queue) struct Limit {
    /// `None` if it has only a TPOT SLO.
    pub ttft: Option<Duration>,
    pub serves_late: bool,
    /// The client has named it, and so wants a refusal more than a late answer.
    pub is_clients: bool,
}

/// A turn that a request may take.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Offer {
    /// See [`super::refusals`].
    pub is_protected: bool,
    /// It has waited for so long that later requests must leave it KV blocks.
    pub is_overdue: bool,
    /// It cannot be on time and is not overdue, so it goes after all others.
    pub is_last: bool,
    /// A tenant with less service has a request that was deferred.
    pub is_passing: bool,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Due {
    pub limit: Limit,
    /// Its prompt's time on an idle node.
    alone: Duration,
    mark: Option<BlockHash>,
    is_protected: bool,
    /// While it has not answered.
    pub offer: Option<Offer>,
}

#[derive(Debug, Default)]
pub(super) struct Round {
    began: Option<Instant>,
    /// Another is to begin once no offer is open.
    is_stale: bool,
    /// For each tenant that has been looked at: the requests that have had no offer, last first, and its deferrals.
    tenants: BTreeMap<AccountId, (Vec<RequestId>, usize)>,
    /// Offers that have not been answered, and their times.
    open: BTreeMap<RequestId, Instant>,
}

impl Entry {
    fn prompt(&self, mark: Option<BlockHash>) -> Prompt {
        Prompt { mark, uncached_tokens: self.uncached, arrived: self.arrived }
    }

    fn is_overdue(&self, now: Instant) -> bool {
        !self.tenant.is_flex && now.saturating_duration_since(self.arrived) >= Duration::from_micros(OVERDUE_US)
    }

    fn job(&self, now: Instant, due: &Due) -> Job {
        let left = due.limit.ttft.map(|ttft| ttft.saturating_sub(now.saturating_duration_since(self.arrived)));
        let micros = |time: Duration| u64::try_from(time.as_micros()).unwrap_or(u64::MAX);
        Job::new(micros(due.alone), left.map(micros), !due.is_protected)
    }
}

impl Due {
    /// How long after its arrival even an idle node would be too late. `None` if it is served all the same.
    pub(super) fn last_try(&self) -> Option<Duration> {
        let ttft = self.limit.ttft.filter(|_| !self.limit.serves_late && !self.is_protected)?;
        Some(ttft.checked_sub(self.alone)? + Duration::from_micros(1))
    }
}

impl FairQueue {
    /// `None` while requests cannot be scheduled by deadline.
    pub(super) fn due(&self, entry: &Entry, limit: Limit, names: &[BlockHash]) -> Option<Due> {
        let (times, mark) = (self.window.capacity.split?.times, names.last().copied());
        let alone = Duration::from_micros(times.prompt_us((entry.tokens - entry.uncached).into(), entry.tokens.into()));
        Some(Due { limit, alone, mark, is_protected: false, offer: None })
    }

    /// The outer `None` is for a request that is not scheduled by deadline; see [`Due::last_try`].
    pub fn last_try(&self, id: RequestId) -> Option<Option<Duration>> {
        Some(self.entries.get(&id)?.due?.last_try())
    }

    pub(super) fn offer_on_arrival(&mut self, now: Instant, id: RequestId) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let (Some(mut due), Some(account)) = (entry.due, self.accounts.get_mut(&entry.tenant)) else { return };
        if entry.stage == Stage::Held {
            return;
        }
        due.is_protected =
            due.limit.ttft.is_some_and(|ttft| due.alone <= ttft) && account.refusals.protect(id, &entry.prompt(due.mark));
        entry.due = Some(due);
        let (is_waiting, own) = (entry.stage == Stage::Waiting, account.waiting.len());
        let waiting: usize = self.backlogged.iter().map(|tenant| self.accounts[tenant].waiting.len()).sum();
        if is_waiting && waiting <= self.round.open.len() + 1 {
            // It passes nobody, so it need not wait for the answers to other offers.
            self.offer(now, id, false);
        } else {
            self.round.is_stale |= own <= FEW;
        }
    }

    /// Begins a round, unless the last one has just begun.
    pub fn retry(&mut self, now: Instant) {
        self.retry_without_room(now);
        if !self.backlogged.is_empty() && self.round.began.is_none_or(|began| now >= began + ROUND_INTERVAL) {
            self.round.is_stale = true;
            self.offer_next(now);
        }
    }

    /// The request cannot go now. Returns its [`Due::last_try`].
    pub fn defer(&mut self, now: Instant, id: RequestId, alone: Duration) -> Option<Duration> {
        self.end_offer(id);
        let entry = self.entries.get_mut(&id)?;
        let due = entry.due.as_mut()?;
        due.alone = alone;
        let last_try = due.last_try();
        self.round.tenants.get_mut(&entry.tenant).into_iter().for_each(|(_, deferrals)| *deferrals += 1);
        // Its offer was taken for accepted.
        if matches!(entry.stage, Stage::Released(_)) {
            self.released.push(id);
        }
        self.offer_next(now);
        last_try
    }

    /// The request has taken its turn.
    pub fn accept(&mut self, now: Instant, id: RequestId) {
        let Some(entry) = self.entries.get(&id).filter(|entry| !matches!(entry.stage, Stage::Released(_))) else { return };
        let (tenant, prompt) = (entry.tenant.clone(), entry.prompt(None));
        self.account(&tenant).refusals.passed(now, &prompt);
        self.release(now, id, Pass::InTurn);
        self.dispatch(now);
    }

    /// The request is refused for its SLO, and will be closed.
    pub fn refused(&mut self, now: Instant, id: RequestId) {
        let entry = &self.entries[&id];
        let (tenant, prompt) = (entry.tenant.clone(), entry.prompt(entry.due.and_then(|due| due.mark)));
        self.account(&tenant).refusals.refused(now, &prompt);
    }

    /// For a request whose last try has come.
    pub fn offer_out_of_turn(&mut self, now: Instant, id: RequestId) -> Option<Grant> {
        if self.grant(id).is_none() && self.entries.get(&id)?.stage != Stage::Held {
            self.offer(now, id, true);
            self.released.retain(|released| *released != id);
        }
        self.grant(id)
    }

    pub(super) fn end_offer(&mut self, id: RequestId) {
        if self.round.open.remove(&id).is_some() {
            self.entry(id).due.iter_mut().for_each(|due| due.offer = None);
        }
    }

    /// A request that does not answer, because it waits for something else, must not hold up the others. It keeps its turn.
    pub(super) fn end_stale_offers(&mut self, now: Instant) {
        let stale = self.round.open.iter().filter(|(_, at)| now >= **at + UPDATE_INTERVAL).map(|(id, _)| *id);
        stale.collect::<Vec<_>>().into_iter().for_each(|id| self.accept(now, id));
    }

    pub(super) fn offer_next(&mut self, now: Instant) {
        if self.backlogged.is_empty() || !self.round.open.is_empty() {
            return;
        }
        if self.round.is_stale {
            self.round = Round { began: Some(now), ..Round::default() };
        }
        if self.round.tenants.values().map(|(_, deferrals)| deferrals).sum::<usize>() >= DEFERRALS_MAX {
            return;
        }
        let mut tenants: Vec<_> = self.served_accounts().map(|tenant| (self.accounts[tenant].service, tenant.clone())).collect();
        if planted_schedule(ScheduleBug::DeadlineBeforeWeight) {
            tenants
                .iter_mut()
                .for_each(|(service, tenant)| *service = self.accounts[tenant].waiting.keys().next().map_or(0, |n| i128::from(*n)));
        }
        tenants.sort_unstable();
        let mut least_deferred = None;
        for (service, tenant) in tenants {
            if let Some(id) = self.next_of(now, &tenant) {
                let credit = LIGHT_CREDIT * SCALE / i128::from(self.accounts[&tenant].weight.max(1));
                return self.offer(now, id, least_deferred.is_some_and(|least: i128| service > least + credit));
            }
            least_deferred.get_or_insert(service);
        }
    }

    /// The tenant's next request that has had no offer in this round.
    fn next_of(&mut self, now: Instant, tenant: &AccountId) -> Option<RequestId> {
        if !self.round.tenants.contains_key(tenant) {
            self.round.tenants.insert(tenant.clone(), (self.order(now, tenant), 0));
        }
        let (order, _) = self.round.tenants.get_mut(tenant).filter(|(_, deferrals)| *deferrals < TENANT_DEFERRALS_MAX)?;
        std::iter::from_fn(|| order.pop()).find(|id| self.entries.get(id).is_some_and(|entry| entry.stage == Stage::Waiting))
    }

    /// A tenant's waiting requests, last first. Once its oldest is overdue, that one takes turns with the others.
    fn order(&self, now: Instant, tenant: &AccountId) -> Vec<RequestId> {
        let (account, capacity) = (&self.accounts[tenant], &self.window.capacity);
        if account.windowed.len() == account.waiting.len() {
            return Vec::new();
        }
        let with_due = |id: &RequestId| Some((*id, &self.entries[id], self.entries[id].due?));
        let mut waiting: Vec<_> = account.waiting.values().filter_map(with_due).collect();
        let overdue = waiting.first().filter(|(_, entry, _)| entry.is_overdue(now) && !account.took_oldest).map(|(id, ..)| *id);
        waiting.sort_by_key(|(_, entry, due)| match due.limit.ttft.and_then(|ttft| entry.arrived.checked_add(ttft)) {
            Some(deadline) => (entry.priority, Ok(deadline)),
            None => (entry.priority, Err(entry.uncached)),
        });
        let jobs: Vec<Job> = waiting.iter().map(|(_, entry, due)| entry.job(now, due)).collect();
        let servers = capacity.split.unwrap_or_default().servers.share(capacity.gateways);
        let mut order: Vec<_> = waiting.into_iter().zip(yielding(&jobs, servers)).collect();
        order.sort_by_key(|((id, entry, _), turn)| (Some(*id) != overdue, *turn == Turn::Late, entry.priority, *turn));
        order.into_iter().rev().map(|((id, ..), _)| id).collect()
    }

    fn offer(&mut self, now: Instant, id: RequestId, is_passing: bool) {
        let Some(entry) = self.entries.get_mut(&id) else { return };
        let (waited, is_overdue) = (now.saturating_duration_since(entry.arrived), entry.is_overdue(now));
        let Some(due) = &mut entry.due else { return };
        let is_last = !is_overdue && !due.is_protected && due.limit.ttft.is_some_and(|ttft| waited + due.alone > ttft);
        due.offer = Some(Offer { is_protected: due.is_protected, is_overdue, is_last, is_passing });
        self.round.open.insert(id, now);
        self.released.push(id);
    }
}
