//! One tenant's limits at one gateway: running requests, prompt tokens a minute, and uncached tokens a minute.
//!
//! For a limit that holds for the whole cluster, each gateway tells the others what it has spent, and they take that from their own
//! buckets. So one gateway can use the whole limit, as a session needs. What gateways admit before they hear of each other becomes a
//! debt, so the rate holds over time.

use std::collections::BTreeMap;
use std::time::Duration;

use millrace_cluster::quota::{Bucket, Short};
use millrace_types::ids::{ReplicaId, Time};
use serde::{Deserialize, Serialize};

/// How often a gateway tells the others what it has spent.
pub const SHARE_INTERVAL: Duration = Duration::from_millis(200);
/// Another gateway's running requests count for this long after its last word.
const RUNNING_LEASE_US: u64 = 3_000_000;

/// A tenant's limits; 0 is none.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Rates {
    pub running_max: u32,
    pub prompt_tokens_per_minute: u64,
    pub uncached_tokens_per_minute: u64,
    /// They hold for all gateways together.
    pub is_cluster_wide: bool,
}

/// What a gateway tells the others. Tokens are those since its last word, and negative after a refund.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
pub struct Spent {
    running: u32,
    prompt_tokens: i64,
    uncached_tokens: i64,
}

/// The limit that refuses a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Exceeded {
    /// So many requests run.
    Running(u32),
    PromptTokens(Short),
    /// The debt is paid after so many microseconds.
    UncachedTokens(u64),
}

#[derive(Debug, Default)]
pub struct Allowance {
    rates: Rates,
    running: u32,
    prompt: Bucket,
    uncached: Bucket,
    /// What the other gateways have not heard. Its `running` is what they heard last.
    unshared: Spent,
    elsewhere: BTreeMap<ReplicaId, (u32, Time)>,
}

impl Allowance {
    /// Takes places and prompt tokens, all or none.
    ///
    /// A prompt's uncached tokens are not known yet, and its first turn may have more than a minute's worth. So it is admitted unless
    /// the tenant is in debt, and pays through [`Self::admit_uncached`] once it is placed.
    pub fn admit(&mut self, now: Time, rates: Rates, requests: u32, prompt_tokens: u64) -> Result<(), Exceeded> {
        self.rates = rates;
        let running = self.running.saturating_add(self.running_elsewhere(now));
        if rates.running_max > 0 && running.saturating_add(requests) > rates.running_max {
            return Err(Exceeded::Running(running));
        }
        if let Some(us) = self.uncached_debt_us(now) {
            return Err(Exceeded::UncachedTokens(us));
        }
        if rates.prompt_tokens_per_minute > 0 {
            self.prompt.take(now, rates.prompt_tokens_per_minute, prompt_tokens).map_err(Exceeded::PromptTokens)?;
            self.unshared.prompt_tokens = self.unshared.prompt_tokens.saturating_add_unsigned(prompt_tokens);
        }
        self.running += requests;
        Ok(())
    }

    /// Requests have ended, and so many of their prompt tokens were never used.
    pub fn release(&mut self, requests: u32, unspent_tokens: u64) {
        self.running = self.running.saturating_sub(requests);
        self.prompt.give_back(unspent_tokens);
        self.unshared.prompt_tokens = self.unshared.prompt_tokens.saturating_sub_unsigned(unspent_tokens);
    }

    /// Charges a prompt that is about to be computed. Requests that were admitted together may have waited in a queue, so this checks
    /// the debt again. The error has the microseconds until that is paid.
    pub fn admit_uncached(&mut self, now: Time, tokens: u32) -> Result<(), u64> {
        if let Some(us) = self.uncached_debt_us(now) {
            return Err(us);
        }
        self.charge_uncached(now, tokens.into());
        Ok(())
    }

    /// A negative number refunds an estimate that was too high.
    pub fn charge_uncached(&mut self, now: Time, tokens: i64) {
        settle(&mut self.uncached, now, self.rates.uncached_tokens_per_minute, tokens);
        self.unshared.uncached_tokens = self.unshared.uncached_tokens.saturating_add(tokens);
    }

    /// The prompt tokens that are left, and the microseconds until all are there again.
    pub fn prompt_tokens_left(&mut self, now: Time) -> (u64, u64) {
        let per_minute = self.rates.prompt_tokens_per_minute;
        (self.prompt.left(now, per_minute), self.prompt.full_in_us(now, per_minute))
    }

    /// The same for uncached tokens.
    pub fn uncached_tokens_left(&mut self, now: Time) -> (u64, u64) {
        let per_minute = self.rates.uncached_tokens_per_minute;
        (self.uncached.left(now, per_minute), self.uncached.full_in_us(now, per_minute))
    }

    /// The limits that were last applied.
    pub const fn rates(&self) -> Rates {
        self.rates
    }

    /// Whether forgetting it would change nothing.
    pub fn is_idle(&mut self, now: Time) -> bool {
        let is_full =
            self.prompt_tokens_left(now).1 == 0 && self.uncached.full_in_us(now, self.rates.uncached_tokens_per_minute) == 0;
        is_full && self.running == 0 && self.running_elsewhere(now) == 0
    }

    /// What to tell the other gateways now, if anything.
    pub fn take_spent(&mut self) -> Option<Spent> {
        let before = std::mem::replace(&mut self.unshared, Spent { running: self.running, ..Spent::default() });
        let has_news = self.running > 0 || before != Spent::default();
        (self.rates.is_cluster_wide && has_news).then_some(Spent { running: self.running, ..before })
    }

    /// Another gateway has spent this.
    pub fn hear(&mut self, now: Time, rates: Rates, gateway: ReplicaId, spent: Spent) {
        if !rates.is_cluster_wide {
            return;
        }
        self.rates = rates;
        self.elsewhere.insert(gateway, (spent.running, now));
        settle(&mut self.prompt, now, rates.prompt_tokens_per_minute, spent.prompt_tokens);
        settle(&mut self.uncached, now, rates.uncached_tokens_per_minute, spent.uncached_tokens);
    }

    /// The microseconds until the debt of uncached tokens is paid; `None` without a debt.
    fn uncached_debt_us(&mut self, now: Time) -> Option<u64> {
        let per_minute = self.rates.uncached_tokens_per_minute;
        if per_minute == 0 {
            return None;
        }
        match self.uncached.take(now, per_minute, 0) {
            Err(Short::Wait(us)) => Some(us),
            Ok(()) | Err(Short::Never) => None,
        }
    }

    fn running_elsewhere(&mut self, now: Time) -> u32 {
        let is_cluster_wide = self.rates.is_cluster_wide;
        self.elsewhere.retain(|_, (_, heard)| is_cluster_wide && now.since(*heard) < RUNNING_LEASE_US);
        self.elsewhere.values().fold(0, |sum, (running, _)| sum.saturating_add(*running))
    }
}

fn settle(bucket: &mut Bucket, now: Time, per_minute: u64, tokens: i64) {
    if tokens < 0 {
        bucket.give_back(tokens.unsigned_abs());
    } else if per_minute > 0 {
        bucket.charge(now, per_minute, tokens.unsigned_abs());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTES: u64 = 10;
    const STEP_US: u64 = 50_000;

    /// Three gateways in virtual time. Each of the first `used` gets a request in every step, which runs for a second. Returns the
    /// requests that were admitted, and the most that ran at a time after the first seconds.
    fn simulate(rates: Rates, used: usize, prompt_tokens: u64, uncached_tokens: i64) -> (u64, usize) {
        let mut gateways: [Allowance; 3] = Default::default();
        let mut running: Vec<(usize, Time)> = Vec::new();
        let (mut admitted, mut most) = (0, 0);
        for step in 0..MINUTES * 60_000_000 / STEP_US {
            let now = Time(step * STEP_US);
            for (gateway, _) in running.extract_if(.., |(_, end)| *end <= now) {
                gateways[gateway].release(1, 0);
            }
            for (number, gateway) in gateways.iter_mut().enumerate().take(used) {
                if gateway.admit(now, rates, 1, prompt_tokens).is_ok() {
                    gateway.charge_uncached(now, uncached_tokens);
                    running.push((number, now.after(1_000_000)));
                    admitted += 1;
                }
            }
            most = if now.0 > 5_000_000 { most.max(running.len()) } else { 0 };

            let from = (step % (SHARE_INTERVAL.as_micros() as u64 / STEP_US)) as usize;
            if let Some(spent) = gateways.get_mut(from).and_then(Allowance::take_spent) {
                for to in (0..3).filter(|to| *to != from) {
                    gateways[to].hear(now, rates, ReplicaId(from as u64), spent);
                }
            }
        }
        (admitted, most)
    }

    #[test]
    fn a_cluster_wide_rate_is_the_same_through_one_gateway_and_through_three() {
        let prompt = Rates { prompt_tokens_per_minute: 100_000, is_cluster_wide: true, ..Rates::default() };
        let uncached = Rates { uncached_tokens_per_minute: 10_000, is_cluster_wide: true, ..Rates::default() };
        // A full bucket, and what flows into it.
        let allowed = (MINUTES + 1) * 100;
        for (rates, used) in [(prompt, 1), (prompt, 3), (uncached, 1), (uncached, 3)] {
            let (admitted, _) = simulate(rates, used, 1000, 100);
            assert!(admitted.abs_diff(allowed) <= 4, "{admitted} through {used} gateways with {rates:?}");
        }

        let (admitted, _) = simulate(Rates { is_cluster_wide: false, ..prompt }, 3, 1000, 100);
        assert!(admitted.abs_diff(3 * allowed) <= 4, "without the setting each gateway has the limit: {admitted}");
    }

    #[test]
    fn a_prompt_above_the_uncached_limit_is_served_and_paid_off() {
        let rates = Rates { uncached_tokens_per_minute: 1000, ..Rates::default() };
        assert_eq!(simulate(rates, 1, 5000, 5000).0, 3, "at the start, and after 4 and 9 minutes");
    }

    #[test]
    fn requests_that_were_admitted_together_leave_a_debt_of_one_prompt() {
        let rates = Rates { uncached_tokens_per_minute: 1000, ..Rates::default() };
        let mut gateway = Allowance::default();
        assert!((0..40).all(|_| gateway.admit(Time(0), rates, 1, 500).is_ok()));
        let placed: Vec<_> = (0..40).map(|_| gateway.admit_uncached(Time(0), 500)).collect();
        assert_eq!(placed[..3], [Ok(()); 3]);
        assert_eq!(placed[3..], [Err(30_000_000); 37]);
    }

    #[test]
    fn running_requests_count_at_every_gateway_until_their_gateway_is_silent() {
        let rates = Rates { running_max: 12, is_cluster_wide: true, ..Rates::default() };
        assert_eq!(simulate(rates, 1, 1, 0).1, 12);
        let (_, most) = simulate(rates, 3, 1, 0);
        assert!((12..=12 + 2 * 4).contains(&most), "{most}: two gateways admit for one interval unheard");

        let mut gateway = Allowance::default();
        gateway.hear(Time(0), rates, ReplicaId(2), Spent { running: 12, ..Spent::default() });
        assert_eq!(gateway.admit(Time(RUNNING_LEASE_US - 1), rates, 1, 1), Err(Exceeded::Running(12)));
        assert_eq!(gateway.admit(Time(RUNNING_LEASE_US), rates, 1, 1), Ok(()));
    }
}
