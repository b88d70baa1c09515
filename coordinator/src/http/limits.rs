//! What a tenant may have at a time: requests running, and prompt tokens in a minute. Counted by each gateway for itself, so the whole
//! cluster gives at most the number of gateways times as much; counting together would put the log on every request's way.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Instant;

use axum::http::{HeaderMap, HeaderValue, StatusCode};
use millrace_core::cluster::Limits;
use millrace_core::ids::Time;
use millrace_core::quota::{Bucket, Short};
use parking_lot::Mutex;

use super::error::ApiError;
use crate::tenant::{Client, TenantId};

/// Tenants that are remembered while nothing of theirs runs; at more, those whose bucket is full again are forgotten.
const IDLE_TENANTS_MAX: usize = 1024;
/// Marks the refusal of a tenant that runs as many requests as it may.
const RUN_ALREADY: &str = " run already; the limit is ";

#[derive(Default)]
struct Used {
    running: u32,
    bucket: Bucket,
    per_minute: u64,
}

pub struct Limiter {
    tenants: Mutex<HashMap<TenantId, Used>>,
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

/// How a tenant's prompt tokens stand.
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
}

impl Drop for Permit {
    fn drop(&mut self) {
        if let Some(used) = self.limiter.tenants.lock().get_mut(&self.tenant) {
            used.running = used.running.saturating_sub(self.requests);
            used.bucket.give_back(self.unspent);
        }
    }
}

impl Limiter {
    /// Takes a place for `requests` requests with `prompt_tokens` tokens together.
    pub fn admit(self: &Arc<Self>, caller: &Client, requests: u32, prompt_tokens: u64) -> Result<Permit, ApiError> {
        let now = Time(self.started.elapsed().as_micros() as u64);
        self.admit_at(now, caller, requests, prompt_tokens)
    }

    /// Refuses a tenant that has no room for even the smallest request, before any work is done for it.
    pub fn check(self: &Arc<Self>, caller: &Client) -> Result<(), ApiError> {
        self.admit(caller, 1, 1).map(drop)
    }

    fn admit_at(self: &Arc<Self>, now: Time, caller: &Client, requests: u32, prompt_tokens: u64) -> Result<Permit, ApiError> {
        let Limits { running_max, prompt_tokens_per_minute: per_minute, .. } = caller.limits;
        let mut tenants = self.tenants.lock();
        if tenants.len() >= IDLE_TENANTS_MAX && !tenants.contains_key(&caller.id) {
            tenants.retain(|_, used| used.running > 0 || used.bucket.full_in_us(now, used.per_minute) > 0);
        }
        let used = tenants.entry(caller.id.clone()).or_default();
        if running_max > 0 && used.running.saturating_add(requests) > running_max {
            let tenant = &caller.tenant;
            return Err(match requests > running_max {
                true => limited(format!("{requests} prompts at a time are over the limit of {tenant}, {running_max}"), None),
                false => limited(format!("{} requests of {tenant}{RUN_ALREADY}{running_max}", used.running), Some(1)),
            });
        }
        used.per_minute = per_minute;
        let (mut tokens, mut unspent) = (None, 0);
        if per_minute > 0 {
            used.bucket.take(now, per_minute, prompt_tokens).map_err(|short| out_of_tokens(caller, prompt_tokens, short))?;
            let (left, reset_ms) = (used.bucket.left(now, per_minute), used.bucket.full_in_us(now, per_minute).div_ceil(1000));
            (tokens, unspent) = (Some(TokensLeft { limit: per_minute, left, reset_ms }), prompt_tokens);
        }
        used.running += requests;
        Ok(Permit { limiter: self.clone(), tenant: caller.id.clone(), requests, unspent, tokens })
    }
}

/// Whether a retry can succeed once one of the tenant's requests has ended.
pub(super) fn is_concurrency_limit(error: &ApiError) -> bool {
    error.message.contains(RUN_ALREADY)
}

fn out_of_tokens(caller: &Client, tokens: u64, short: Short) -> ApiError {
    let (limit, tenant) = (caller.limits.prompt_tokens_per_minute, &caller.tenant);
    match short {
        Short::Never => limited(format!("{tokens} prompt tokens are over the limit of {tenant}, {limit} a minute"), None),
        Short::Wait(us) => {
            let seconds = us.div_ceil(1_000_000).max(1) as u32;
            limited(
                format!("Rate limit reached for {tenant}: {limit} prompt tokens a minute; try again in {seconds} s"),
                Some(seconds),
            )
        }
    }
}

fn limited(message: String, retry_after_s: Option<u32>) -> ApiError {
    ApiError { retry_after_s, ..ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message) }
}

#[cfg(test)]
mod tests {
    use axum::http::header;
    use axum::response::IntoResponse;
    use millrace_api::auth::Caller;
    use millrace_core::cluster::Policy;

    use super::*;

    fn caller(running_max: u32, prompt_tokens_per_minute: u64) -> Client {
        named("acme", Limits { running_max, prompt_tokens_per_minute, answer_tokens_max: 0 })
    }

    fn named(tenant: &str, limits: Limits) -> Client {
        Client::new(&Policy::default(), Caller { tenant: tenant.into(), limits })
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
