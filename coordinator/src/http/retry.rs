//! The `Retry-After` of a refusal: the predicted wait, with jitter so that refused clients do not return together.

use std::time::{Duration, Instant};

use axum::http::HeaderMap;

use super::error::ApiError;
use super::{Gateway, limits};

/// Older OpenAI SDKs ignore a longer `Retry-After`.
const WAIT_MAX: Duration = Duration::from_secs(60);
/// The greatest factor on the predicted wait.
const JITTER_MAX: f32 = 1.25;

impl Gateway {
    /// Sets the wait of an error that may be retried.
    pub(super) fn advise_retry(&self, headers: &HeaderMap, error: ApiError) -> ApiError {
        let Some(given_s) = error.retry_after_s else { return error };
        let Ok(caller) = self.last_known_caller(headers) else { return error };

        let gateway = self.app.dispatcher.gateway();
        let predicted = match error.code {
            "capacity" => gateway.first_end(Instant::now(), None),
            _ if limits::is_concurrency_limit(&error) => gateway.first_end(Instant::now(), Some(&caller.tenant)),
            _ => None,
        };

        let least_s = predicted.unwrap_or_default().as_secs_f32().min(WAIT_MAX.as_secs_f32() / JITTER_MAX);
        let wait_s = (least_s * rand::random_range(1.0..JITTER_MAX)).ceil() as u32;
        if wait_s > given_s { error.with_retry_after(wait_s) } else { error }
    }
}
