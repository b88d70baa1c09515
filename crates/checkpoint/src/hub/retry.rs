//! Which of the Hub's refusals are tried again, and after how long. The rules are those of `huggingface_hub` (`_http_backoff_base`).

use std::time::Duration;

use reqwest::StatusCode;
use reqwest::header::{HeaderMap, RETRY_AFTER};

/// Retries of one request.
pub(super) const RETRIES_MAX: u32 = 5;
const BACKOFF_SECS_MAX: u64 = 8;
/// A server that asks for a longer wait gets no retry. The Hub counts requests in windows of five minutes.
pub(super) const WAIT_MAX: Duration = Duration::from_secs(600);

/// The wait after `retries` earlier retries, or `None` if this answer would not change.
pub(super) fn wait(status: StatusCode, headers: &HeaderMap, retries: u32) -> Option<Duration> {
    if !matches!(status.as_u16(), 408 | 429 | 500 | 502..=504 | 506..=599) {
        return None;
    }
    let limited = window_left_secs(headers).filter(|_| status == StatusCode::TOO_MANY_REQUESTS);
    let asked = limited.or_else(|| headers.get(RETRY_AFTER)?.to_str().ok()?.trim().parse().ok());
    // One more, because the server rounds.
    Some(Duration::from_secs(asked.map_or(BACKOFF_SECS_MAX.min(1 << retries), |seconds| seconds.saturating_add(1))))
}

/// The time until every exhausted quota is renewed, from headers such as `RateLimit: "api";r=0;t=55`.
fn window_left_secs(headers: &HeaderMap) -> Option<u64> {
    let quotas = headers.get_all("ratelimit").iter().filter_map(|value| value.to_str().ok()).flat_map(|value| value.split(','));
    let number = |quota: &str, name: &str| {
        let (_, value) = quota.split(';').filter_map(|parameter| parameter.split_once('=')).find(|(key, _)| key.trim() == name)?;
        value.trim().parse::<u64>().ok()
    };
    quotas.filter(|quota| number(quota, "r") == Some(0)).filter_map(|quota| number(quota, "t")).max()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn seconds(status: u16, headers: &[(&'static str, &str)], retries: u32) -> Option<u64> {
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        wait(StatusCode::from_u16(status).unwrap(), &headers, retries).map(|wait| wait.as_secs())
    }

    #[test]
    fn the_server_sets_the_wait_and_otherwise_it_doubles() {
        let after = ("retry-after", "7");
        assert_eq!(seconds(429, &[("ratelimit", r#""api";r=0;t=55"#), after], 0), Some(56));
        assert_eq!(seconds(429, &[("ratelimit", r#""api"; r=3; t=200, "resolvers" ; r = 0 ; t = 20"#)], 0), Some(21));
        assert_eq!(seconds(429, &[("ratelimit", r#""api";r=9;t=55"#), after], 0), Some(8));
        assert_eq!(seconds(503, &[("ratelimit", r#""api";r=0;t=55"#), after], 3), Some(8));
        assert_eq!(seconds(503, &[("retry-after", "Wed, 21 Oct 2026 07:28:00 GMT")], 1), Some(2));
        assert_eq!([0, 1, 2, 3, 4].map(|retries| seconds(502, &[], retries)), [1, 2, 4, 8, 8].map(Some));
        assert_eq!([400, 401, 404, 416, 501].map(|status| seconds(status, &[after], 0)), [None; 5]);
    }
}
