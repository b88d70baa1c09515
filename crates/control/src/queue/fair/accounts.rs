//! The service that each tenant has received from the whole cluster: its engine time, divided by its weight (VTC, arXiv 2401.00588).
//!
//! A gateway charges its own requests, and adds what the other gateways report. A tenant's flex requests have an account of their own,
//! which is compared only with other flex accounts.

use std::collections::{BTreeMap, BTreeSet};
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::identity::Owner;
use millrace_types::ids::{ReplicaId, RequestId};
use millrace_types::message::{QueueReport, TenantUse};
use millrace_types::planted::{Bug, planted};

use super::refusals::Refusals;
use super::waiting::Waiting;

/// Service is in microseconds per weight, times this.
const SCALE: i128 = 1 << 20;
/// Other gateways' charges arrive this late, so a smaller lead says nothing.
const REPORT_LAG_US: i64 = 250_000;
/// A tenant without requests keeps its account for so long.
const IDLE_MAX: Duration = Duration::from_secs(60);
/// The time constant of [`Account::recent_us`].
const RECENT: Duration = Duration::from_secs(10);

/// One tier of one tenant. Flex accounts sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountId {
    pub is_flex: bool,
    pub owner: Owner,
}

impl AccountId {
    pub const FIRST: Self = Self { is_flex: false, owner: Owner(0) };
}

/// What the applied state says of a tenant.
#[derive(Clone, Copy, Debug)]
pub(in crate::queue) struct Tenant<'a> {
    pub name: &'a str,
    pub weight: u32,
}

#[derive(Debug)]
pub(super) struct Account {
    pub name: Arc<str>,
    pub weight: u32,
    pub service: i128,
    /// Its engine time at all gateways, which fades with time.
    pub recent_us: f64,
    /// What the other gateways have not been told yet.
    unreported_us: i64,
    /// The last report of each other gateway, and when it came.
    elsewhere: BTreeMap<ReplicaId, (TenantUse, Instant)>,
    pub used: Instant,

    /// Requests that wait for session admission are not among them.
    pub waiting: Waiting,
    pub held: usize,
    pub running: usize,
    pub one_shot_tokens: u64,
    /// Running requests by priority, and how many more are running because their priority passed the queue.
    pub priorities: BTreeMap<i32, usize>,
    pub passed: usize,
    /// The last release went to its oldest request.
    pub took_oldest: bool,
    /// The request whose turn it is, if it waits for prefill time.
    pub prefill_waiter: Option<RequestId>,
    /// The request that preempts because the tenant is far behind, until its first token.
    pub catching_up: Option<RequestId>,
    /// Waiting requests that get a try in the next round, wherever they stand.
    pub promising: BTreeSet<RequestId>,
    pub refusals: Refusals,
}

impl Account {
    pub(crate) fn charge(&mut self, cost_us: i64) {
        self.unreported_us = self.unreported_us.saturating_add(cost_us);
        self.count(cost_us);
    }

    fn count(&mut self, cost_us: i64) {
        self.service += self.as_service(cost_us);
        self.recent_us += cost_us as f64;
    }

    fn as_service(&self, cost_us: i64) -> i128 {
        let weight = if planted(Bug::WeightIgnored) { 1 } else { self.weight.max(1) };
        i128::from(cost_us) * SCALE / i128::from(weight)
    }

    /// Its requests at this gateway.
    pub fn requests(&self) -> usize {
        self.waiting.len() + self.held + self.running
    }

    /// Whether a request with this priority would displace one of the tenant's own on a node, and so cost the others nothing.
    pub(crate) fn displaces_own(&self, priority: i32) -> bool {
        self.priorities.range(priority.saturating_add(1)..).map(|(_, count)| count).sum::<usize>() > self.passed
    }

    /// The tokens of its running one-shot requests at all gateways.
    pub(crate) fn all_one_shot_tokens(&self) -> u64 {
        self.reports().fold(self.one_shot_tokens, |sum, used| sum.saturating_add(used.one_shot_tokens))
    }

    fn reports(&self) -> impl Iterator<Item = &TenantUse> {
        self.elsewhere.values().map(|(used, _)| used)
    }

    fn waits_anywhere(&self) -> bool {
        !self.waiting.is_empty() || self.reports().any(|used| used.is_waiting)
    }

    fn runs_anywhere(&self) -> bool {
        self.running > 0 || self.reports().any(|used| used.is_running)
    }
}

#[derive(Debug, Default)]
pub(super) struct Accounts {
    all: BTreeMap<AccountId, Account>,
    /// For each tier, the service that a tenant with its full share has. It never falls.
    clocks: [i128; 2],
    /// The engine time that a tenant can save up while it needs less than its share.
    credit_us: i64,
    updated: Option<Instant>,
}

impl Accounts {
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        self.all.iter().map(|(id, account)| (*id, account))
    }

    pub fn values_mut(&mut self) -> impl Iterator<Item = &mut Account> {
        self.all.values_mut()
    }

    /// O(tenants).
    pub fn open(&mut self, now: Instant, id: AccountId, tenant: Tenant) {
        self.insert(now, id, tenant);
        self.advance_clock(id.is_flex);
    }

    fn insert(&mut self, now: Instant, id: AccountId, tenant: Tenant) -> &mut Account {
        let start = self.clocks[usize::from(id.is_flex)] - i128::from(self.credit_us) * SCALE / i128::from(tenant.weight.max(1));
        let account = self.all.entry(id).or_insert_with(|| Account {
            name: tenant.name.into(),
            weight: 1,
            service: if planted(Bug::IdleEarnsCredit) { 0 } else { start },
            recent_us: 0.0,
            unreported_us: 0,
            elsewhere: BTreeMap::new(),
            used: now,
            waiting: Waiting::default(),
            held: 0,
            running: 0,
            one_shot_tokens: 0,
            priorities: BTreeMap::new(),
            passed: 0,
            took_oldest: false,
            prefill_waiter: None,
            catching_up: None,
            promising: BTreeSet::new(),
            refusals: Refusals::default(),
        });
        account.weight = tenant.weight;
        account.used = now;
        account
    }

    /// Another gateway has reported a tenant.
    pub fn hear(&mut self, now: Instant, gateway: ReplicaId, tenant: Tenant, used: TenantUse) {
        if planted(Bug::ChargesLocal) {
            return;
        }
        let account = self.insert(now, AccountId { is_flex: used.is_flex, owner: used.owner }, tenant);
        account.count(used.charged_us);
        account.elsewhere.insert(gateway, (used, now));
    }

    /// What the other gateways are to hear now.
    pub(crate) fn take_uses(&mut self) -> Vec<TenantUse> {
        let mut uses = Vec::new();
        for (id, account) in self.all.iter_mut().filter(|(_, account)| account.requests() > 0 || account.unreported_us != 0) {
            let used = TenantUse {
                owner: id.owner,
                is_flex: id.is_flex,
                charged_us: std::mem::take(&mut account.unreported_us),
                is_running: account.running > 0,
                is_waiting: !account.waiting.is_empty(),
                waits_for_prefill: account.prefill_waiter.is_some(),
                one_shot_tokens: account.one_shot_tokens,
            };
            uses.push(used);
        }
        uses
    }

    /// Acts on the time. O(tenants).
    pub fn update(&mut self, now: Instant, nodes: usize, credit_us: i64) {
        let passed = now.saturating_duration_since(self.updated.replace(now).unwrap_or(now));
        let kept_share = (-passed.div_duration_f64(RECENT)).exp();
        let lease = Duration::from_micros(QueueReport::LEASE_US);
        self.all.retain(|_, account| {
            account.recent_us *= kept_share;
            account.elsewhere.retain(|_, (_, heard)| now < *heard + lease);
            account.requests() > 0 || now < account.used + IDLE_MAX
        });

        // While nobody waits, a full share is a part of the nodes' time. A tenant that needs less saves credit, also when it is alone.
        if !self.of_tier(false).any(Account::waits_anywhere) {
            let weights: i128 = self.of_tier(false).map(|account| i128::from(account.weight)).sum();
            self.clocks[0] += passed.as_micros() as i128 * nodes as i128 * SCALE / weights.max(1);
        }

        // The credit follows the nodes' number and speed. A tenant with a backlog has no use for it.
        let growth_us = credit_us - std::mem::replace(&mut self.credit_us, credit_us);
        for account in self.all.values_mut().filter(|account| !account.waits_anywhere()) {
            account.service -= account.as_service(growth_us);
        }
        self.advance_clock(false);
        self.advance_clock(true);
    }

    /// The clock follows the waiting tenant with the least service. While none waits, nobody has taken anything from another, so it
    /// keeps up with the one with the most. A tenant that does not wait stays at most its credit behind.
    fn advance_clock(&mut self, is_flex: bool) {
        let least_waiting = self.of_tier(is_flex).filter(|account| account.waits_anywhere()).map(|account| account.service).min();
        let level = least_waiting.or_else(|| self.of_tier(is_flex).map(|account| account.service).max());
        let clock = &mut self.clocks[usize::from(is_flex)];
        *clock = level.map_or(*clock, |level| level.max(*clock));

        if planted(Bug::IdleEarnsCredit) {
            return;
        }
        for (_, account) in self.all.iter_mut().filter(|(id, account)| id.is_flex == is_flex && !account.waits_anywhere()) {
            account.service = account.service.max(*clock - account.as_service(self.credit_us));
        }
    }

    fn of_tier(&self, is_flex: bool) -> impl Iterator<Item = &Account> {
        self.all.iter().filter(move |(id, _)| id.is_flex == is_flex).map(|(_, account)| account)
    }

    /// Whether a tenant is below its share, while another waits or has had more.
    pub(crate) fn is_light(&self, id: AccountId) -> bool {
        let own = &self[id];
        let has_credit = own.service + own.as_service(self.credit_us / 2) < self.clocks[0];
        let is_ahead = |other: &Account| other.service > own.service + own.as_service(REPORT_LAG_US);
        let is_rival = |other: &Account| other.waits_anywhere() || other.runs_anywhere() && is_ahead(other);
        let has_rival = self.iter().any(|(other_id, other)| other_id != id && !other_id.is_flex && is_rival(other));
        let is_light = !id.is_flex && own.waiting.is_empty() && has_credit && has_rival;
        is_light && !planted(Bug::LightWaits)
    }

    /// Whether a tenant that has running requests is ahead by more than so many times the credit.
    pub fn is_behind(&self, id: AccountId, credits: i128) -> bool {
        let own = &self[id];
        let lead = |other: &Account| credits * own.as_service(self.credit_us).max(other.as_service(self.credit_us));
        !id.is_flex && self.of_tier(false).any(|other| other.runs_anywhere() && other.service > own.service + lead(other))
    }

    /// Whether the requests of `id` go before those of `other`, which may have no account here.
    pub(crate) fn precedes(&self, id: AccountId, other: AccountId) -> bool {
        let key = |id: AccountId| Some((id.is_flex, self.all.get(&id)?.service));
        key(other).map_or(!id.is_flex && other.is_flex, |other| key(id) < Some(other))
    }

    /// Whether `id` has had more service than `other` by more than gateways usually disagree, or is only flex work.
    pub(crate) fn is_ahead_of(&self, id: AccountId, other: AccountId) -> bool {
        let own = &self[id];
        let least = own.service - own.as_service(self.credit_us / 8);
        self.all.get(&other).is_some_and(|account| (other.is_flex, account.service) < (id.is_flex, least))
    }

    /// Whether a request would pass one that waits for prefill time. In its own turn, it may be ahead of that tenant by its credit.
    pub(crate) fn would_pass(&self, id: AccountId, request: RequestId, is_in_turn: bool) -> bool {
        let own = &self[id];
        let allowed_lead = if is_in_turn { own.as_service(self.credit_us) } else { -1 };
        self.iter().any(|(other_id, other)| {
            let waits_here = other.prefill_waiter.is_some_and(|waiter| waiter != request);
            let waits_elsewhere = other_id != id && other.reports().any(|used| used.waits_for_prefill);
            (waits_here || waits_elsewhere) && (other_id.is_flex, other.service + allowed_lead) < (id.is_flex, own.service)
        })
    }
}

impl Index<AccountId> for Accounts {
    type Output = Account;

    fn index(&self, id: AccountId) -> &Account {
        self.all.get(&id).expect("a tenant with requests has an account")
    }
}

impl IndexMut<AccountId> for Accounts {
    fn index_mut(&mut self, id: AccountId) -> &mut Account {
        self.all.get_mut(&id).expect("a tenant with requests has an account")
    }
}
