//! Who is next in one model's queue: the tenant with the least weighted service, and of its requests the one with the least to compute.
//!
//! Service is counted as in VTC (arXiv 2401.00588), without cached tokens as in DLPM (arXiv 2501.14312). Tenants share no blocks, so
//! ordering by cached prefix only matters within a tenant, and DLPM's quantum can be a single request.
//!
//! A tenant's flex requests have an account of their own. Such accounts are served only while no other has a request waiting.

mod ends;
mod held;
mod offers;
mod refusals;
mod room;
mod waiting;

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_core::batch::OVERDUE_US;
use millrace_core::identity::{Owner, TenantKey};
use millrace_core::ids::{BlockHash, RequestId};
use millrace_core::message::{QueuedTurn, SessionRank, TokenOut};
use millrace_core::planted::{QueueBug, planted_queue};

use super::window::{Capacity, Window};
use crate::sessions::{Prompt, SessionStats, Sessions, Turn, session_priority};
pub(crate) use held::Reports;
pub(super) use offers::Limit;
pub(crate) use offers::Offer;

/// An output token counts as this many prompt tokens.
const OUTPUT_COST: i64 = 2;
/// Output tokens that are charged in advance, so that a tenant cannot start many requests before the first has cost anything.
const ADVANCE_TOKENS: u32 = 256;
/// Service is in tokens per weight, times this.
const SCALE: i128 = 1 << 20;
/// How far a light tenant's service may be ahead of a heavy one's, in tokens.
const LIGHT_CREDIT: i128 = 8192;
/// A tenant is light while another runs this many times its requests.
const HEAVY_FACTOR: usize = 2;
/// A little over the interval of heartbeats.
const UPDATE_INTERVAL: Duration = Duration::from_millis(250);
/// Waiting requests whose cached prefix is looked up again in one update.
const REFRESHED_MAX: usize = 64;
/// A tenant without requests keeps its account for so long.
const ACCOUNT_IDLE_MAX: Duration = Duration::from_secs(60);

/// A new request.
pub(super) struct Arrival<'a> {
    pub id: RequestId,
    pub tenant: &'a str,
    pub owner: Owner,
    pub weight: u32,
    pub names: &'a [BlockHash],
    /// The prompt, and the output that another gateway has delivered.
    pub tokens: u32,
    pub block_tokens: u32,
    pub cached_blocks: u32,
    pub delivered: u32,
    pub max_new: u32,
    pub priority: i32,
    /// Its priority counts against other tenants.
    pub is_granted: bool,
    pub is_flex: bool,
    /// `None` without an SLO.
    pub limit: Option<Limit>,
    /// The cluster has other tenants.
    pub has_rivals: bool,
    /// Requests that its tenant may have waiting.
    pub waiting_max: usize,
    /// The client's session id, or 0. `None` for a request that is no turn of a session.
    pub session: Option<u64>,
    /// The id of the session that started this one, or 0.
    pub parent_session: u64,
    /// Turns of its tenant that may wait for room. Further sessions are refused, and leave the gateway's places to running ones.
    pub held_max: usize,
}

impl Arrival<'_> {
    fn prompt(&self) -> Option<Prompt<'_>> {
        Some(Prompt {
            request: self.id,
            owner: self.owner,
            weight: self.weight,
            client_id: self.session?,
            parent_id: self.parent_session,
            priority: session_priority(self.priority, self.is_flex),
            hashes: self.names,
            cached_blocks: self.cached_blocks,
        })
    }
}

/// How a request leaves the queue.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(crate) struct Grant {
    /// It also goes before a heavy tenant's requests on the nodes.
    pub is_light: bool,
    /// It has passed the queue because it displaces another request on a node.
    pub displaces: bool,
    /// How long its KV is retained for the session's next turn; 0 for not at all.
    pub keep_s: u32,
    pub rank: SessionRank,
    /// It may only try, and waits again if the router has no good place.
    pub offer: Option<Offer>,
}

pub(super) enum Verdict {
    Go(Grant),
    Wait,
    Refuse,
}

/// One model's queue at one moment.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct QueueStats {
    /// The tenants that have had a request lately.
    pub tenants: BTreeMap<String, TenantStats>,
    /// Requests that had to wait and were then released, since the start.
    pub waited: u64,
    /// Their time in the queue.
    pub waited_us: u64,
    /// Requests of light tenants that went ahead, since the start.
    pub light: u64,
    /// The sessions.
    pub sessions: SessionStats,
    /// The flex tier's part of [`Self::tenants`].
    pub flex: TenantStats,
}

impl QueueStats {
    /// Requests that wait.
    #[must_use]
    pub fn waiting(&self) -> u64 {
        self.tenants.values().map(|tenant| tenant.waiting).sum()
    }
}

/// One tenant's part of [`QueueStats`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct TenantStats {
    /// Requests that wait.
    pub waiting: u64,
    /// Those of them that wait for the cluster to take their session.
    pub held: u64,
    /// Their uncached prompt tokens.
    pub waiting_tokens: u64,
    /// The age of the oldest.
    pub oldest_us: u64,
    /// Requests that were released and have not ended.
    pub running: u64,
}

impl TenantStats {
    fn add(&mut self, now: Instant, entry: &Entry, runs: bool) {
        if runs {
            self.running += 1;
            return;
        }
        self.waiting += 1;
        self.held += u64::from(entry.stage == Stage::Held);
        self.waiting_tokens += u64::from(entry.uncached);
        self.oldest_us = self.oldest_us.max(now.saturating_duration_since(entry.arrived).as_micros() as u64);
    }
}

/// One tier of one tenant. Flex accounts sort last.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
struct AccountId {
    is_flex: bool,
    name: Arc<str>,
}

#[derive(Debug)]
struct Account {
    weight: u32,
    service: i128,
    /// By arrival. Held requests are not among them.
    waiting: BTreeMap<u64, RequestId>,
    windowed: waiting::Windowed,
    held: usize,
    running: usize,
    /// Running requests by priority, and how many more are running because their priority passed the queue.
    priorities: BTreeMap<i32, usize>,
    passed: usize,
    /// The last release went to its oldest request.
    took_oldest: bool,
    refusals: refusals::Refusals,
    used: Instant,
}

impl Account {
    fn charge(&mut self, tokens: i64) {
        let weight = if planted_queue(QueueBug::WeightIgnored) { 1 } else { self.weight.max(1) };
        self.service += i128::from(tokens) * SCALE / i128::from(weight);
    }

    fn requests(&self) -> usize {
        self.waiting.len() + self.held + self.running
    }

    /// Whether a request with this priority would displace one of the tenant's own on a node, and so cost the others nothing.
    fn displaces_own(&self, priority: i32) -> bool {
        self.priorities.range(priority.saturating_add(1)..).map(|(_, count)| count).sum::<usize>() > self.passed
    }
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Stage {
    /// It waits for the cluster to take its session.
    Held,
    Waiting,
    Released(Pass),
}

/// Why a request was released.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Pass {
    InTurn,
    Light,
    OwnPriority,
    /// A granted priority, or the router answers it at once.
    Exempt,
}

#[derive(Debug)]
struct Entry {
    tenant: AccountId,
    number: u64,
    arrived: Instant,
    stage: Stage,
    priority: i32,
    /// Its client is in the middle of a stream.
    is_resumed: bool,
    /// Only while it waits.
    names: Vec<BlockHash>,
    tokens: u32,
    block_tokens: u32,
    /// As charged: the index's estimate, then the node's count.
    uncached: u32,
    is_prefilled: bool,
    /// Output tokens that have come, and that are paid for.
    produced: u32,
    paid: u32,
    pace: ends::Pace,
    turn: Option<Turn>,
    /// Set while it is held.
    hold: Option<held::Hold>,
    /// When the other gateways were last told that it waits.
    announced: Option<Instant>,
    /// Set if it is scheduled by deadline, and not by the window.
    due: Option<offers::Due>,
}

impl Entry {
    fn found_cached(&mut self, blocks: u32) {
        self.uncached = self.tokens.saturating_sub(blocks.saturating_mul(self.block_tokens)).max(1);
    }
}

#[derive(Debug, Default)]
pub(super) struct FairQueue {
    entries: BTreeMap<RequestId, Entry>,
    accounts: BTreeMap<AccountId, Account>,
    /// The secret of each tenant that has an account.
    keys: BTreeMap<String, TenantKey>,
    /// Tenants with waiting requests.
    backlogged: BTreeSet<AccountId>,
    /// By arrival.
    held: BTreeMap<u64, RequestId>,
    /// The service that the tenant served last had before. One that returns starts here, so being idle earns no credit.
    clock: i128,
    flex_clock: i128,
    /// Counts no flex requests, so they never close it.
    window: Window,
    /// Counts all requests.
    flex_window: Window,
    /// Released requests that wait for space on a decode node, by arrival, with the time since when.
    without_room: BTreeMap<u64, (RequestId, Instant)>,
    /// When they were last woken.
    room_tried: Option<Instant>,
    round: offers::Round,
    ends: ends::Ends,
    sessions: Sessions,
    /// Turns that have ended before a node computed them, until the other gateways are told.
    withdrawn: Vec<QueuedTurn>,
    /// How long older sessions may go before a turn.
    passed_over_max: Duration,
    arrivals: u64,
    next_update: Option<Instant>,
    /// The last request whose cached prefix was looked up again.
    refreshed: RequestId,
    released: Vec<RequestId>,
    totals: QueueStats,
}

impl FairQueue {
    pub fn knows(&self, id: RequestId) -> bool {
        self.entries.contains_key(&id)
    }

    pub fn is_empty(&self) -> bool {
        self.entries.is_empty()
    }

    pub fn requests_without_flex(&self) -> usize {
        self.accounts.iter().filter(|(id, _)| !id.is_flex).map(|(_, account)| account.requests()).sum()
    }

    /// Requests that waited and may go now.
    pub fn take_released(&mut self) -> Vec<RequestId> {
        std::mem::take(&mut self.released)
    }

    /// `None` while the request waits.
    pub fn grant(&self, id: RequestId) -> Option<Grant> {
        let entry = self.entries.get(&id)?;
        let (offer, keep_s) = (entry.due.and_then(|due| due.offer), entry.turn.as_ref().map_or(0, Turn::keep_s));
        let is_light = entry.stage == Stage::Released(Pass::Light);
        let rank = entry.turn.as_ref().map(|turn| turn.rank).unwrap_or_default();
        let displaces = entry.stage == Stage::Released(Pass::OwnPriority);
        (offer.is_some() || matches!(entry.stage, Stage::Released(_))).then_some(Grant { is_light, displaces, keep_s, rank, offer })
    }

    /// Says which tenant has this name now. A new one does not inherit the service of a deleted one.
    pub fn identify(&mut self, tenant: &str, key: TenantKey) {
        if self.keys.get(tenant) != Some(&key) && self.keys.insert(tenant.to_owned(), key).is_some() {
            for (id, account) in self.accounts.iter_mut().filter(|(id, _)| *id.name == *tenant) {
                account.service = if id.is_flex { self.flex_clock } else { self.clock };
            }
        }
    }

    /// O(blocks + tenants + the tenant's waiting requests).
    pub fn arrive(&mut self, now: Instant, mut arrival: Arrival) -> Verdict {
        let (id, tenant) = (arrival.id, self.open_account(now, &arrival));
        let (account, pass) = (&self.accounts[&tenant], self.pass(&tenant, &arrival));
        if pass.is_none() && account.waiting.len() + account.held >= arrival.waiting_max {
            return Verdict::Refuse;
        }
        let names = arrival.names;
        let turn = arrival.prompt().and_then(|prompt| self.sessions.recognise(now, &prompt));
        if let Some(limit) = &mut arrival.limit {
            limit.serves_late |= !limit.is_clients && turn.as_ref().is_some_and(Turn::is_served_late);
        }
        self.arrivals += 1;
        let mut entry = Entry {
            tenant: tenant.clone(),
            number: self.arrivals,
            arrived: now,
            stage: Stage::Held,
            priority: arrival.priority,
            is_resumed: arrival.delivered > 0,
            names: Vec::new(),
            tokens: arrival.tokens,
            block_tokens: arrival.block_tokens,
            uncached: 0,
            is_prefilled: false,
            produced: arrival.delivered,
            paid: arrival.max_new.min(arrival.delivered.saturating_add(ADVANCE_TOKENS)).max(arrival.delivered),
            pace: ends::Pace::new(arrival.max_new),
            turn,
            hold: None,
            announced: None,
            due: None,
        };
        entry.found_cached(arrival.cached_blocks);
        entry.due = arrival.limit.and_then(|limit| self.due(&entry, limit, names));
        entry.hold = self.hold(now, &mut entry, &arrival);
        let is_held = entry.hold.is_some();
        if pass.is_some() && !is_held {
            entry.due = None;
        }
        self.entries.insert(id, entry);
        self.held.insert(self.arrivals, id);
        self.account(&tenant).held += 1;
        match pass {
            _ if is_held => {}
            Some(pass) => self.release(now, id, pass),
            None => self.enqueue(now, id),
        }
        self.offer_on_arrival(now, id);
        self.dispatch(now);
        self.released.retain(|released| *released != id);
        if !matches!(self.entries[&id].stage, Stage::Released(_)) {
            self.entry(id).names = names.to_vec();
        }
        self.grant(id).map_or(Verdict::Wait, Verdict::Go)
    }

    /// A node has sent a token of a request.
    pub fn token(&mut self, now: Instant, token: &TokenOut) {
        let id = token.attempt.request;
        let Some(entry) = self.entries.get_mut(&id).filter(|entry| matches!(entry.stage, Stage::Released(_))) else { return };
        entry.produced = entry.produced.max(token.index.saturating_add(1));
        entry.pace.token(now, entry.produced);
        let unpaid = entry.produced.saturating_sub(entry.paid);
        entry.paid += unpaid;
        let mut cost = if planted_queue(QueueBug::OutputFree) { 0 } else { OUTPUT_COST * i64::from(unpaid) };
        if let Some(stats) = token.prefill.as_ref().filter(|_| !entry.is_prefilled) {
            let uncached = entry.tokens.saturating_sub(stats.cached_tokens);
            cost += i64::from(uncached) - i64::from(entry.uncached);
            (entry.uncached, entry.is_prefilled) = (uncached, true);
        }
        if let Some(account) = self.accounts.get_mut(&entry.tenant) {
            account.charge(cost);
            account.refusals.unprotect(id);
        }
        // The first token of an attempt does not wait for a decode node, but the second does.
        self.advance(now, id, if token.prefill.is_some() { Window::prefilled } else { Window::started });
    }

    /// A request waits on its node without delaying others there, so it must not delay them here.
    pub fn parked(&mut self, now: Instant, id: RequestId) {
        self.advance(now, id, Window::started);
    }

    /// Another sample computes a request's prompt.
    pub fn shares_prompt(&mut self, now: Instant, id: RequestId) {
        self.advance(now, id, Window::prefilled);
    }

    /// Tells both windows of a request's `step`, which returns whether it made room.
    fn advance(&mut self, now: Instant, id: RequestId, step: fn(&mut Window, RequestId) -> bool) {
        if step(&mut self.flex_window, id) {
            step(&mut self.window, id);
            self.dispatch(now);
        }
    }

    /// A request has ended, wherever it stood.
    pub fn close(&mut self, now: Instant, id: RequestId) {
        if !self.knows(id) {
            return;
        }
        self.end_turn(now, id);
        self.end_wait_for_room(id);
        self.unlist(id);
        let entry = self.entries.remove(&id).expect("it is known");
        let account = self.account(&entry.tenant);
        account.used = now;
        account.refusals.unprotect(id);
        if let Stage::Released(pass) = entry.stage {
            account.charge(-OUTPUT_COST * i64::from(entry.paid - entry.produced));
            account.running -= 1;
            if pass == Pass::OwnPriority {
                account.passed -= 1;
            } else {
                account.priorities.entry(entry.priority).and_modify(|count| *count -= 1);
                account.priorities.retain(|_, count| *count > 0);
            }
            self.window.ended(id);
            self.flex_window.ended(id);
        }
        self.dispatch(now);
    }

    /// Whether the caller is to call [`Self::update`]; true for one caller in each interval.
    pub fn is_due(&mut self, now: Instant) -> bool {
        let is_due = self.next_update.is_none_or(|next| now >= next);
        if is_due {
            self.next_update = Some(now + UPDATE_INTERVAL);
        }
        is_due
    }

    /// Takes the nodes' state, and acts on the time. `cached_blocks` looks a prompt up in the KV index.
    pub fn update(
        &mut self,
        now: Instant,
        capacity: Capacity,
        weights: &BTreeMap<Owner, u32>,
        cached_blocks: impl Fn(&[BlockHash]) -> u32,
    ) {
        let capacity = capacity.or_last(&self.window.capacity);
        self.window.update(now, capacity, !self.backlogged.is_empty());
        self.flex_window.update(now, capacity, !self.backlogged.is_empty());
        self.sessions.update(now, capacity, weights);
        self.check_sessions();
        self.accounts.retain(|_, account| account.requests() > 0 || now.saturating_duration_since(account.used) < ACCOUNT_IDLE_MAX);
        let tenants: BTreeSet<&str> = self.accounts.keys().map(|id| &*id.name).collect();
        self.keys.retain(|tenant, _| tenants.contains(&tenant[..]));
        let waiting = self.entries.range_mut(self.refreshed..).filter(|(_, entry)| !entry.names.is_empty());
        self.refreshed = RequestId::default();
        for (count, (id, entry)) in waiting.take(REFRESHED_MAX).enumerate() {
            let blocks = cached_blocks(&entry.names);
            if let Some(account) = self.accounts.get_mut(&entry.tenant).filter(|_| entry.stage == Stage::Waiting) {
                account.windowed.remove(entry);
                entry.found_cached(blocks);
                account.windowed.insert(*id, entry);
            } else {
                entry.found_cached(blocks);
            }
            if count + 1 == REFRESHED_MAX {
                self.refreshed = *id;
            }
        }
        self.passed_over_max = self.passed_over_max();
        self.admit_sessions(now);
        self.admit_stored_session(now);
        self.end_stale_offers(now);
        self.retry(now);
        self.dispatch(now);
    }

    pub fn stats(&self, now: Instant) -> QueueStats {
        let mut stats = self.totals.clone();
        self.sessions.describe(&mut stats.sessions);
        self.describe_held(&mut stats.sessions);
        stats.tenants = self.accounts.keys().map(|tenant| (tenant.name.to_string(), TenantStats::default())).collect();
        for entry in self.entries.values() {
            let tenant = stats.tenants.get_mut(&*entry.tenant.name).expect("a tenant with requests has an account");
            let runs = matches!(entry.stage, Stage::Released(_)) && !self.without_room.contains_key(&entry.number);
            tenant.add(now, entry, runs);
            if entry.tenant.is_flex {
                stats.flex.add(now, entry, runs);
            }
        }
        stats
    }

    fn open_account(&mut self, now: Instant, arrival: &Arrival) -> AccountId {
        let tenant = AccountId { is_flex: arrival.is_flex, name: arrival.tenant.into() };
        let account = self.accounts.entry(tenant.clone()).or_insert_with(|| Account {
            weight: 1,
            service: 0,
            waiting: BTreeMap::new(),
            windowed: waiting::Windowed::default(),
            held: 0,
            running: 0,
            priorities: BTreeMap::new(),
            passed: 0,
            took_oldest: false,
            refusals: refusals::Refusals::default(),
            used: now,
        });
        (account.weight, account.used) = (arrival.weight, now);
        self.lift(&tenant);
        tenant
    }

    fn lift(&mut self, tenant: &AccountId) {
        let clock = if tenant.is_flex { self.flex_clock } else { self.clock };
        let account = self.account(tenant);
        if account.waiting.is_empty() && !planted_queue(QueueBug::IdleEarnsCredit) {
            account.service = account.service.max(clock);
        }
    }

    /// Why a request need not wait, if there is a reason.
    fn pass(&self, tenant: &AccountId, arrival: &Arrival) -> Option<Pass> {
        let (account, capacity) = (&self.accounts[tenant], &self.window.capacity);
        if arrival.is_flex {
            self.fits_nowhere(arrival).then_some(Pass::Exempt)
        } else if arrival.has_rivals && self.is_light(tenant) {
            Some(Pass::Light)
        } else if arrival.is_granted
            || self.fits_nowhere(arrival)
            || capacity.split.is_none() && self.has_slo_alone(tenant, arrival)
        {
            Some(Pass::Exempt)
        } else {
            account.displaces_own(arrival.priority).then_some(Pass::OwnPriority)
        }
    }

    fn fits_nowhere(&self, arrival: &Arrival) -> bool {
        (1..u64::from(arrival.tokens)).contains(&self.window.capacity.largest_pool_tokens)
    }

    /// Whether the request has a TTFT SLO, and no other tenant has a request here.
    fn has_slo_alone(&self, tenant: &AccountId, arrival: &Arrival) -> bool {
        let is_alone = || self.accounts.iter().all(|(name, other)| name == tenant || name.is_flex || other.requests() == 0);
        arrival.limit.is_some_and(|limit| limit.ttft.is_some()) && is_alone()
    }

    /// Whether the tenant has nothing waiting, runs far less than another, and has not had more service than that one.
    fn is_light(&self, tenant: &AccountId) -> bool {
        let (own, capacity) = (&self.accounts[tenant], &self.window.capacity);
        let heavy_min = HEAVY_FACTOR * (own.running + 1);
        let service = own.service - LIGHT_CREDIT * SCALE / i128::from(own.weight.max(1));
        let is_heavy = |other: &Account| other.running >= heavy_min && other.service >= service;
        // Other gateways' requests have no tenant here. They are the tenant's own unless they far exceed an even spread.
        let here: usize = self.accounts.values().map(|account| account.running).sum();
        let elsewhere = (capacity.running + capacity.waiting).saturating_sub(here);
        let is_crowded_out = capacity.gateways > 1 && capacity.waiting > 0 && elsewhere >= heavy_min * capacity.gateways;
        let has_heavy_rival = self.accounts.iter().any(|(id, other)| !id.is_flex && is_heavy(other));
        let is_light = own.waiting.is_empty() && own.held == 0 && (is_crowded_out || has_heavy_rival);
        is_light && !planted_queue(QueueBug::LightWaits)
    }

    fn enqueue(&mut self, now: Instant, id: RequestId) {
        self.begin_turn(now, id);
        self.unlist(id);
        let entry = self.entry(id);
        entry.stage = Stage::Waiting;
        let (tenant, number) = (entry.tenant.clone(), entry.number);
        self.lift(&tenant);
        let account = self.accounts.get_mut(&tenant).expect("a tenant with requests has an account");
        account.waiting.insert(number, id);
        account.windowed.insert(id, &self.entries[&id]);
        self.backlogged.insert(tenant);
    }

    /// A request's turn counts from when it leaves the held ones.
    fn begin_turn(&mut self, now: Instant, id: RequestId) {
        let entry = &self.entries[&id];
        if let Some(turn) = entry.turn.as_ref().filter(|_| entry.stage == Stage::Held) {
            self.sessions.begin(now, turn);
        }
    }

    /// Takes a request out of the list that its stage names.
    fn unlist(&mut self, id: RequestId) {
        self.end_offer(id);
        let entry = &self.entries[&id];
        let account = self.accounts.get_mut(&entry.tenant).expect("a tenant with requests has an account");
        match entry.stage {
            Stage::Held => account.held -= usize::from(self.held.remove(&entry.number).is_some()),
            Stage::Waiting => {
                account.waiting.remove(&entry.number);
                account.windowed.remove(entry);
            }
            Stage::Released(_) => {}
        }
        if account.waiting.is_empty() {
            self.backlogged.remove(&entry.tenant);
        }
    }

    fn dispatch(&mut self, now: Instant) {
        while !self.served_window().is_closed()
            && let Some((id, is_oldest)) = self.next(now).filter(|(id, _)| self.served_window().admits(self.entries[id].uncached))
        {
            self.release(now, id, Pass::InTurn);
            let tenant = self.entries[&id].tenant.clone();
            self.account(&tenant).took_oldest = is_oldest;
            self.released.push(id);
        }
        self.offer_next(now);
    }

    /// The accounts with waiting requests that may be served now: the flex ones only if there is no other.
    fn served_accounts(&self) -> impl Iterator<Item = &AccountId> {
        let is_flex = self.serves_flex();
        self.backlogged.iter().take_while(move |id| id.is_flex == is_flex)
    }

    fn served_window(&self) -> &Window {
        if self.serves_flex() { &self.flex_window } else { &self.window }
    }

    fn serves_flex(&self) -> bool {
        self.backlogged.first().is_some_and(|id| id.is_flex)
    }

    /// Once a tenant's oldest request is overdue, it takes turns with the others. Also returns whether the request is the oldest.
    fn next(&self, now: Instant) -> Option<(RequestId, bool)> {
        let tenants = self.served_accounts().filter(|tenant| !self.saves_room(now, tenant));
        let account = tenants.map(|tenant| &self.accounts[tenant]).min_by_key(|account| account.service)?;
        let windowed = Some(&account.windowed).filter(|windowed| windowed.len() > 0)?;

        let oldest = account.waiting.values().copied().find(|id| self.entries[id].due.is_none())?;
        let is_overdue = now.saturating_duration_since(self.entries[&oldest].arrived) >= Duration::from_micros(OVERDUE_US);
        if is_overdue && !account.took_oldest && !planted_queue(QueueBug::LongPromptStarves) {
            return Some((oldest, true));
        }
        windowed.by_urgency().next().map(|id| (id, id == oldest))
    }

    fn release(&mut self, now: Instant, id: RequestId, pass: Pass) {
        let entry = &self.entries[&id];
        let was_oldest = self.accounts[&entry.tenant].waiting.keys().next() == Some(&entry.number);
        self.begin_turn(now, id);
        self.unlist(id);
        let entry = self.entries.get_mut(&id).expect("only known requests are released");
        (entry.stage, entry.names) = (Stage::Released(pass), Vec::new());
        let account = self.accounts.get_mut(&entry.tenant).expect("a tenant with requests has an account");
        // What passes the queue moves the clock only while nobody waits, or it would lift newcomers behind those who do.
        if pass == Pass::InTurn || pass != Pass::Light && self.backlogged.is_empty() {
            let clock = if entry.tenant.is_flex { &mut self.flex_clock } else { &mut self.clock };
            *clock = account.service.max(*clock);
            account.took_oldest = was_oldest;
        }
        account.charge(i64::from(entry.uncached) + OUTPUT_COST * i64::from(entry.paid - entry.produced));
        account.running += 1;
        *if pass == Pass::OwnPriority { &mut account.passed } else { account.priorities.entry(entry.priority).or_default() } += 1;
        self.flex_window.sent(id, entry.uncached);
        if !entry.tenant.is_flex {
            self.window.sent(id, entry.uncached);
        }
        self.totals.light += u64::from(pass == Pass::Light);
        self.totals.waited += u64::from(now > entry.arrived);
        self.totals.waited_us += now.saturating_duration_since(entry.arrived).as_micros() as u64;
    }

    fn account(&mut self, tenant: &AccountId) -> &mut Account {
        self.accounts.get_mut(tenant).expect("a tenant with requests has an account")
    }

    fn entry(&mut self, id: RequestId) -> &mut Entry {
        self.entries.get_mut(&id).expect("listed requests are known")
    }
}
