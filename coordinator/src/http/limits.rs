//! Applies the tenants' limits ([`millrace_control::limits`]) to requests, and words the refusals.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use millrace_cluster::quota::Short;
use millrace_control::limits::{Allowance, Exceeded, Rates, Spent};
use millrace_types::ids::{ReplicaId, Time};
use parking_lot::Mutex;

use super::error::ApiError;
use crate::tenant::{Client, TenantId};

/// Tenants that are remembered while nothing of theirs runs; at more, those whose bucket is full again are forgotten.
const IDLE_TENANTS_MAX: usize = 1024;
/// Marks the refusal of a tenant that runs as many requests as it may.
const RUN_ALREADY: &str = " run already; the limit is ";

pub(crate) struct Limiter {
    tenants: Mutex<HashMap<TenantId, Allowance>>,
    started: Instant,
}

impl Default for Limiter {
    fn default() -> Self {
        Self { tenants: Mutex::default(), started: Instant::now() }
    }
}

/// A place among the requests of a tenant; given back when dropped, and its tokens too unless they are spent.
pub struct Permit {
    limiter: Arc<Limiter>,
    tenant: TenantId,
    requests: u32,
    /// Prompt tokens of requests that have not begun.
    unspent: u64,
    pub tokens: Option<TokensLeft>,
}

/// How one of a tenant's limits on tokens stands.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct TokensLeft {
    pub limit: u64,
    pub left: u64,
    /// Until all are there again, milliseconds.
    pub reset_ms: u64,
}

impl TokensLeft {
    /// As OpenAI's headers.
    pub fn write(&self, headers: &mut HeaderMap) {
        let seconds = format!("{}.{:03}s", self.reset_ms / 1000, self.reset_ms % 1000);
        headers.insert("x-ratelimit-limit-tokens", HeaderValue::from(self.limit));
        headers.insert("x-ratelimit-remaining-tokens", HeaderValue::from(self.left));
        if let Ok(value) = HeaderValue::from_str(&seconds) {
            headers.insert("x-ratelimit-reset-tokens", value);
        }
    }
}

impl Permit {
    /// The requests have begun: their tokens are spent, whatever comes.
    pub fn spend(&mut self) {
        self.unspent = 0;
    }

    /// See [`Limiter::tightest`].
    pub(super) fn tightest(&self) -> Option<TokensLeft> {
        self.limiter.tightest(&self.tenant, self.tokens)
    }
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(used) = self.limiter.tenants.lock().get_mut(&self.tenant) {
            used.release(self.requests, self.unspent);
        }
    }
}

impl Limiter {
    /// Takes a place for `requests` requests with `prompt_tokens` tokens together.
    pub fn admit(self: &Arc<Self>, caller: &Client, requests: u32, prompt_tokens: u64) -> Result<Permit, ApiError> {
        self.admit_at(self.now(), caller, requests, prompt_tokens)
    }

    /// Refuses a tenant that has no room for even the smallest request, before any work is done for it.
    pub fn check(self: &Arc<Self>, caller: &Client) -> Result<(), ApiError> {
        self.admit(caller, 1, 1).map(drop)
    }

    /// See [`Allowance::admit_uncached`]. The error is for the client.
    pub(crate) fn admit_uncached(&self, tenant: &TenantId, tokens: u32) -> Result<(), String> {
        let mut tenants = self.tenants.lock();
        let Some(used) = tenants.get_mut(tenant) else { return Ok(()) };
        let limit = used.rates().uncached_tokens_per_minute;
        used.admit_uncached(self.now(), tokens).map_err(|wait_us| rate_reached(&tenant.name, limit, "uncached", wait_us).message)
    }

    /// The limit that a response's headers show: the one with fewer tokens left. `prompt` is the limit on all prompt tokens, as the
    /// request's admission left it. Uncached tokens are charged later, so they are read now.
    pub(super) fn tightest(&self, tenant: &TenantId, prompt: Option<TokensLeft>) -> Option<TokensLeft> {
        let mut tenants = self.tenants.lock();
        let limited = tenants.get_mut(tenant).filter(|used| used.rates().uncached_tokens_per_minute > 0);
        let uncached = limited.map(|used| {
            let (left, reset_us) = used.uncached_tokens_left(self.now());
            TokensLeft { limit: used.rates().uncached_tokens_per_minute, left, reset_ms: reset_us.div_ceil(1000) }
        });
        prompt.into_iter().chain(uncached).min_by_key(|tokens| tokens.left)
    }

    /// See [`Allowance::charge_uncached`].
    pub(crate) fn charge_uncached(&self, tenant: &TenantId, tokens: i64) {
        if let Some(used) = self.tenants.lock().get_mut(tenant) {
            used.charge_uncached(self.now(), tokens);
        }
    }

    /// What the other gateways are to hear now. O(tenants).
    pub(crate) fn take_spent(&self) -> Vec<(TenantId, Spent)> {
        let mut tenants = self.tenants.lock();
        tenants.iter_mut().filter_map(|(tenant, used)| used.take_spent().map(|spent| (tenant.clone(), spent))).collect()
    }

    /// Another gateway has spent this of a tenant's limits.
    pub(crate) fn hear(&self, tenant: &TenantId, rates: Rates, gateway: ReplicaId, spent: Spent) {
        let now = self.now();
        allowance(&mut self.tenants.lock(), now, tenant).hear(now, rates, gateway, spent);
    }

    fn now(&self) -> Time {
        Time(self.started.elapsed().as_micros() as u64)
    }

    fn admit_at(self: &Arc<Self>, now: Time, caller: &Client, requests: u32, prompt_tokens: u64) -> Result<Permit, ApiError> {
        let mut tenants = self.tenants.lock();
        let used = allowance(&mut tenants, now, &caller.id);
        let admitted = used.admit(now, caller.rates, requests, prompt_tokens);
        admitted.map_err(|exceeded| refusal(caller, requests, prompt_tokens, exceeded))?;

        let limit = caller.rates.prompt_tokens_per_minute;
        let (left, reset_us) = used.prompt_tokens_left(now);
        let tokens = (limit > 0).then(|| TokensLeft { limit, left, reset_ms: reset_us.div_ceil(1000) });
        let unspent = if limit > 0 { prompt_tokens } else { 0 };
        Ok(Permit { limiter: self.clone(), tenant: caller.id.clone(), requests, unspent, tokens })
    }
}

fn allowance<'a>(tenants: &'a mut HashMap<TenantId, Allowance>, now: Time, tenant: &TenantId) -> &'a mut Allowance {
    if tenants.len() >= IDLE_TENANTS_MAX && !tenants.contains_key(tenant) {
        tenants.retain(|_, used| !used.is_idle(now));
    }
    tenants.entry(tenant.clone()).or_default()
}

/// Whether a retry can succeed once one of the tenant's requests has ended.
pub(super) fn is_concurrency_limit(error: &ApiError) -> bool {
    error.message.contains(RUN_ALREADY)
}

fn refusal(caller: &Client, requests: u32, tokens: u64, exceeded: Exceeded) -> ApiError {
    let tenant = &caller.tenant;
    let Rates { running_max, prompt_tokens_per_minute, uncached_tokens_per_minute, .. } = caller.rates;
    match exceeded {
        Exceeded::Running(_) if requests > running_max => {
            limited(format!("{requests} prompts at a time are over the limit of {tenant}, {running_max}"), None)
        }
        Exceeded::Running(running) => limited(format!("{running} requests of {tenant}{RUN_ALREADY}{running_max}"), Some(1)),
        Exceeded::PromptTokens(Short::Never) => {
            limited(format!("{tokens} prompt tokens are over the limit of {tenant}, {prompt_tokens_per_minute} a minute"), None)
        }
        Exceeded::PromptTokens(Short::Wait(us)) => rate_reached(tenant, prompt_tokens_per_minute, "prompt", us),
        Exceeded::UncachedTokens(us) => rate_reached(tenant, uncached_tokens_per_minute, "uncached", us),
    }
}

fn rate_reached(tenant: &str, limit: u64, kind: &str, wait_us: u64) -> ApiError {
    let seconds = u32::try_from(wait_us.div_ceil(1_000_000)).unwrap_or(u32::MAX).max(1);
    limited(format!("Rate limit reached for {tenant}: {limit} {kind} tokens a minute; try again in {seconds} s"), Some(seconds))
}

fn limited(message: String, retry_after_s: Option<u32>) -> ApiError {
    ApiError { retry_after_s, ..ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message) }
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use axum::response::IntoResponse;
    use millrace_api::auth::Caller;
    use millrace_cluster::cluster::{Cluster, Limits};

    use super::*;

    fn caller(running_max: u32, prompt_tokens_per_minute: u64) -> Client {
        named("acme", Limits { running_max, prompt_tokens_per_minute, answer_tokens_max: 0 })
    }

    fn named(tenant: &str, limits: Limits) -> Client {
        Client::new(&Cluster::new(), Caller { tenant: tenant.into(), limits }, None, None)
    }

    #[test]
    fn a_new_tenant_of_the_same_name_has_its_own_places_and_tokens() {
        let (limiter, mut client) = (Arc::new(Limiter::default()), caller(1, 600));
        client.id = TenantId::of("acme", 1);
        let mut old = limiter.admit_at(Time(0), &client, 1, 600).unwrap();
        old.spend();
        client.id = TenantId::of("acme", 2);
        let new = limiter.admit_at(Time(0), &client, 1, 100).unwrap();
        assert_eq!(new.tokens.unwrap().left, 500);
        drop(old);
        assert!(limiter.admit_at(Time(0), &client, 1, 1).is_err(), "the old tenant's place is not the new one's");
    }

    #[test]
    fn requests_beyond_the_limit_wait_until_one_ends() {
        let (limiter, caller) = (Arc::new(Limiter::default()), caller(2, 0));
        let first = limiter.admit(&caller, 1, 10).unwrap();
        let _second = limiter.admit(&caller, 1, 10).unwrap();
        let refused = limiter.admit(&caller, 1, 10).err().unwrap();
        assert_eq!((refused.status, refused.retry_after_s), (StatusCode::TOO_MANY_REQUESTS, Some(1)));
        assert_eq!(refused.body()["error"]["code"], "rate_limit_exceeded");
        let other = named("other", caller.limits);
        limiter.admit(&other, 1, 10).expect("tenants do not share a limit");
        drop(first);
        limiter.admit(&caller, 1, 10).unwrap();
        let never = limiter.admit(&caller, 3, 10).err().unwrap();
        assert_eq!((never.retry_after_s, never.message.as_str()), (None, "3 prompts at a time are over the limit of acme, 2"));
    }

    #[test]
    fn tokens_beyond_the_minutes_share_wait_for_their_time() {
        let (limiter, caller) = (Arc::new(Limiter::default()), caller(0, 600));
        let t = |s: u64| Time(s * 1_000_000);
        let mut permit = limiter.admit_at(t(0), &caller, 1, 500).unwrap();
        permit.spend();
        assert_eq!(permit.tokens, Some(TokensLeft { limit: 600, left: 100, reset_ms: 50_000 }));
        let refused = limiter.admit_at(t(0), &caller, 1, 200).err().unwrap();
        assert_eq!((refused.status, refused.retry_after_s), (StatusCode::TOO_MANY_REQUESTS, Some(10)));
        drop(limiter.admit_at(t(10), &caller, 1, 200).unwrap());
        limiter.admit_at(t(10), &caller, 1, 200).expect("what did not begin costs nothing");
        let never = limiter.admit_at(t(99), &caller, 1, 601).err().unwrap().into_response();
        assert!(!never.headers().contains_key(header::RETRY_AFTER));
        assert_eq!(never.headers()["x-should-retry"], "false");
    }

    #[test]
    fn a_check_takes_nothing_and_refuses_only_an_exhausted_tenant() {
        let (limiter, caller) = (Arc::new(Limiter::default()), caller(1, 1));
        assert_eq!([limiter.check(&caller), limiter.check(&caller)], [Ok(()), Ok(())]);
        let mut permit = limiter.admit(&caller, 1, 1).unwrap();
        assert!(limiter.check(&caller).unwrap_err().message.contains("run already"));
        permit.spend();
        drop(permit);
        assert!(limiter.check(&caller).unwrap_err().message.contains("tokens a minute"));
    }

    #[test]
    fn tenants_without_use_are_forgotten() {
        let limiter = Arc::new(Limiter::default());
        for i in 0..3 * IDLE_TENANTS_MAX {
            let caller = named(&format!("t{i}"), caller(1, 0).limits);
            limiter.admit(&caller, 1, 1).unwrap();
        }
        assert!(limiter.tenants.lock().len() <= IDLE_TENANTS_MAX);
    }
}
