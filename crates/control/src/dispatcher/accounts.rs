//! The engine time that each tenant has lately had from the whole cluster.
//!
//! Usage fades, as in Slurm's fair share. So a quiet tenant is ahead for a moment but cannot save up a night, and gateways need only
//! add up each other's charges. A tenant's flex requests have an account of their own, which is compared only with other flex accounts.

use std::collections::BTreeMap;
use std::ops::{Index, IndexMut};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::identity::Owner;
use millrace_types::ids::RequestId;
use millrace_types::message::Charge;
use millrace_types::planted::{Bug, planted};

/// The time constant of the fading: this long, or on slow nodes the time of so many prompt tokens.
const FADING: Duration = Duration::from_secs(10);
const FADING_TOKENS: u64 = 32_768;
/// A request with a granted priority has this many times its tenant's weight.
const GRANTED_WEIGHT: f64 = 64.0;
/// A tenant is far behind one that has had twice its usage, and so many times the price of its request.
const LEAD_PRICES: f64 = 8.0;
/// Refusals in a row of one size, after which the next prompt of that size is protected.
const STRIKES_MAX: u8 = 2;

/// One tier of one tenant. Flex accounts sort last.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct AccountId {
    pub is_flex: bool,
    pub owner: Owner,
}

#[derive(Debug, Default)]
pub(super) struct Account {
    pub name: Arc<str>,
    weight: u32,
    /// Its faded engine time at all gateways. A refund can make it negative.
    pub recent_us: f64,
    /// What the other gateways have not been told yet.
    unreported_us: i64,

    /// Its open requests at this gateway, and those of them that wait.
    pub requests: usize,
    pub waiting: usize,
    /// Its oldest request in the last round, and whether the last start went to such a one.
    pub oldest: Option<RequestId>,
    pub took_oldest: bool,

    /// The refusals for an SLO since the last start, by the power of two of the uncached tokens; and the last start's power.
    strikes: [u8; 32],
    started_size: usize,
    /// The request that is served late instead of being refused, until its first token. One at a time, so that load is still shed.
    pub protected: Option<RequestId>,
}

impl Account {
    pub fn charge(&mut self, cost_us: i64) {
        self.unreported_us = self.unreported_us.saturating_add(cost_us);
        self.recent_us += cost_us as f64;
    }

    /// Its recent engine time and `pending_us` more, for its weight. The least goes first.
    pub fn usage_ns(&self, pending_us: f64, is_granted: bool) -> u64 {
        let factor = if is_granted { GRANTED_WEIGHT } else { 1.0 };
        (1e3 * (self.recent_us + pending_us) / (factor * self.weight())) as u64
    }

    fn weight(&self) -> f64 {
        let weight = if planted(Bug::WeightIgnored) { 1.0 } else { f64::from(self.weight.max(1)) };
        if planted(Bug::WeightInverted) { weight.recip() } else { weight }
    }

    pub fn note_start(&mut self, id: RequestId, uncached_tokens: u32) {
        self.took_oldest = self.oldest == Some(id);
        self.started_size = size(uncached_tokens);
        self.strikes[self.started_size] = 0;
    }

    /// A refusal counts only while shorter prompts start.
    pub fn note_refusal(&mut self, uncached_tokens: u32) {
        let size = size(uncached_tokens);
        if self.started_size < size && !planted(Bug::RefusalForgotten) {
            self.strikes[size] = self.strikes[size].saturating_add(1);
        }
    }

    /// Keeps long prompts from being refused again and again while shorter ones pass.
    pub fn protect_if_owed(&mut self, id: RequestId, uncached_tokens: u32) {
        if self.strikes[size(uncached_tokens)] >= STRIKES_MAX {
            self.protected.get_or_insert(id);
        }
    }
}

fn size(tokens: u32) -> usize {
    tokens.max(1).ilog2() as usize
}

#[derive(Debug, Default)]
pub(super) struct Accounts {
    all: BTreeMap<AccountId, Account>,
    faded: Option<Instant>,
    /// The time constant of the fading on these nodes, if that is longer than [`FADING`].
    slow_fading: Duration,
}

impl Accounts {
    pub fn iter(&self) -> impl Iterator<Item = (AccountId, &Account)> {
        self.all.iter().map(|(id, account)| (*id, account))
    }

    /// Counts a new request.
    pub fn open(&mut self, id: AccountId, name: &str, weight: u32) {
        self.entry(id, name, weight).requests += 1;
    }

    /// Another gateway has charged a tenant.
    pub fn hear(&mut self, charge: Charge, name: &str, weight: u32) {
        if !planted(Bug::ChargesLocal) {
            self.entry(AccountId { is_flex: charge.is_flex, owner: charge.owner }, name, weight).recent_us +=
                charge.engine_us as f64;
        }
    }

    fn entry(&mut self, id: AccountId, name: &str, weight: u32) -> &mut Account {
        let account = self.all.entry(id).or_insert_with(|| Account { name: name.into(), ..Account::default() });
        account.weight = weight;
        account
    }

    /// What the other gateways are to hear now.
    pub fn take_charges(&mut self) -> Vec<Charge> {
        let mut charges = Vec::new();
        for (id, account) in self.all.iter_mut().filter(|(_, account)| account.unreported_us != 0) {
            charges.push(Charge { owner: id.owner, is_flex: id.is_flex, engine_us: std::mem::take(&mut account.unreported_us) });
        }
        charges
    }

    /// Lets the usage fade, and forgets the tenants that have none left. O(tenants).
    pub fn fade(&mut self, now: Instant, ns_per_token: u64) {
        let passed = now.saturating_duration_since(self.faded.replace(now).unwrap_or(now));
        self.slow_fading = Duration::from_nanos(ns_per_token.saturating_mul(FADING_TOKENS));
        let kept_share = if planted(Bug::IdleEarnsCredit) { 1.0 } else { self.kept_share(passed) };
        self.all.retain(|_, account| {
            account.recent_us *= kept_share;
            account.requests > 0 || account.unreported_us != 0 || account.recent_us >= 1.0
        });
    }

    /// The share of a charge that still counts after some time.
    pub fn kept_share(&self, passed: Duration) -> f64 {
        (-passed.div_duration_f64(FADING.max(self.slow_fading))).exp()
    }

    pub fn weight(&self, id: AccountId) -> u32 {
        self.all.get(&id).map_or(1, |account| account.weight.max(1))
    }

    /// Whether a tenant would still be far behind `other` after a request of this price.
    pub fn is_far_behind(&self, id: AccountId, other: AccountId, price_us: u64) -> bool {
        let own = &self[id];
        let bound_us = (2.0 * own.recent_us.max(0.0) + LEAD_PRICES * price_us as f64) / own.weight();
        self.all.get(&other).is_some_and(|other| other.recent_us / other.weight() > bound_us)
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
