//! The `Retry-After` of a refusal: the predicted wait, or a longer one for a client that has already waited in vain.
//!
//! Codex tries six times and waits only as long as it is told, so a constant second would end its session within seconds.

use std::collections::HashMap;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;

use super::error::ApiError;
use super::{Gateway, limits, session};
use crate::tenant::TenantId;

/// Older OpenAI SDKs ignore a longer `Retry-After`.
const WAIT_MAX: Duration = Duration::from_secs(60);
const FIRST_BACKOFF: Duration = Duration::from_secs(1);
/// The backoff grows fast, because each gateway sees only some of a client's retries.
const BACKOFF_FACTOR: u32 = 4;
/// A tenant's sessions beyond this number share the backoff of its requests without a session id.
const SESSIONS_MAX: usize = 1024;

/// The sessions whose last request was refused.
#[derive(Default)]
pub(super) struct Backoffs {
    by_tenant: HashMap<TenantId, HashMap<u64, Backoff>>,
    next_sweep: Option<Instant>,
}

struct Backoff {
    length: Duration,
    ends: Instant,
}

impl Gateway {
    /// Sets the wait of an error that may be retried.
    pub(super) fn advise_retry(&self, headers: &HeaderMap, error: ApiError) -> ApiError {
        let Some(given_s) = error.retry_after_s else { return error };
        let Ok(caller) = self.last_known_caller(headers) else { return error };
        let now = Instant::now();
        let gateway = self.app.dispatcher.gateway();
        let predicted = match error.code {
            "capacity" => gateway.first_end(now, None),
            _ if limits::is_concurrency_limit(&error) => gateway.first_end(now, Some(&caller.tenant)),
            _ => None,
        };
        let backoff = self.backoffs.lock().refused(now, &caller.id, session::id(headers));
        let wait = predicted.unwrap_or_default().clamp(backoff, WAIT_MAX);
        let wait_s = wait.as_secs_f32().ceil() as u32;
        if wait_s > given_s { error.with_retry_after(wait_s) } else { error }
    }

    pub(super) fn reset_backoff(&self, headers: &HeaderMap) {
        if let Ok(caller) = self.last_known_caller(headers) {
            self.backoffs.lock().served(&caller.id, session::id(headers));
        }
    }
}

impl Backoffs {
    /// Returns the least time that the session should wait. Refusals within one backoff, as of a burst, do not lengthen it.
    fn refused(&mut self, now: Instant, tenant: &TenantId, session: u64) -> Duration {
        self.sweep(now);
        let sessions = self.by_tenant.entry(tenant.clone()).or_default();
        let session = if sessions.len() < SESSIONS_MAX || sessions.contains_key(&session) { session } else { 0 };
        let backoff = sessions.entry(session).or_insert(Backoff { length: FIRST_BACKOFF, ends: now + FIRST_BACKOFF });
        if now >= backoff.ends {
            backoff.length = (backoff.length * BACKOFF_FACTOR).min(WAIT_MAX);
            backoff.ends = now + backoff.length;
        }
        backoff.ends.saturating_duration_since(now).min(backoff.length)
    }

    fn served(&mut self, tenant: &TenantId, session: u64) {
        if let Some(sessions) = self.by_tenant.get_mut(tenant) {
            sessions.remove(&session);
        }
    }

    /// Forgets the sessions that have not come back.
    fn sweep(&mut self, now: Instant) {
        if self.next_sweep.is_some_and(|next| now < next) {
            return;
        }
        self.next_sweep = Some(now + WAIT_MAX);
        self.by_tenant.retain(|_, sessions| {
            sessions.retain(|_, backoff| now < backoff.ends + 2 * WAIT_MAX);
            !sessions.is_empty()
        });
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_wait_grows_only_for_a_session_that_has_waited_in_vain() {
        let mut backoffs = Backoffs::default();
        let tenant = TenantId::of("acme", 1);
        let mut now = Instant::now();
        for seconds in [1, 4, 16, 60, 60] {
            for _ in 0..3 {
                assert_eq!(backoffs.refused(now, &tenant, 7).as_secs(), seconds);
            }
            now += Duration::from_secs(seconds);
        }
        assert_eq!(backoffs.refused(now, &tenant, 8), FIRST_BACKOFF);
        assert_eq!(backoffs.refused(now, &TenantId::of("other", 2), 7), FIRST_BACKOFF);
        backoffs.served(&tenant, 7);
        assert_eq!(backoffs.refused(now, &tenant, 7), FIRST_BACKOFF);
    }

    #[test]
    fn a_tenants_sessions_are_bounded_and_forgotten() {
        let mut backoffs = Backoffs::default();
        let tenant = TenantId::of("acme", 1);
        let now = Instant::now();
        for session in 1..5000 {
            backoffs.refused(now, &tenant, session);
        }
        assert_eq!(backoffs.by_tenant[&tenant].len(), SESSIONS_MAX + 1);
        assert_eq!(backoffs.refused(now + 3 * WAIT_MAX, &tenant, 1), FIRST_BACKOFF);
        assert_eq!(backoffs.by_tenant[&tenant].len(), 1);
    }
}
