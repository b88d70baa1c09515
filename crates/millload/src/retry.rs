//! When a request that was refused for lack of capacity is sent again.

use std::time::Duration;

use hyper::HeaderMap;
use hyper::header::RETRY_AFTER;

use crate::plan::Planned;
use crate::record::Outcome;

/// Retries of a session's turn by default, as many as Claude Code makes.
const SESSION_RETRIES: u32 = 10;
/// The first wait and the longest, as in OpenAI's and Anthropic's SDKs.
const FIRST_WAIT: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(8);
/// The longest `Retry-After` that both SDKs honour. Beyond it OpenAI's gives up and Anthropic's waits on; here the wait is cut to it.
const RETRY_AFTER_MAX: Duration = Duration::from_secs(120);
/// The codes of Millrace's 429. A stream that has begun carries them in an error event.
const REFUSAL_CODES: [&str; 3] = ["capacity", "objective", "session_capacity"];

/// The flag that limits retries.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Retries {
    /// Retries of a request that gets 429; its latency counts from the first try [default: 10 in a session, else 0]
    #[arg(long, value_name = "N")]
    max_retries: Option<u32>,
}

/// A 429 before the first token, after which another try may succeed.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Refusal {
    retry_after: Option<Duration>,
}

impl Retries {
    /// The wait before the next try of a refused request that has had `retries`; `None` if it has ended.
    ///
    /// `Retry-After` never shortens the backoff. Servers send 1 s when they know no better, and ten such waits would end a session
    /// after 10 s of overload.
    #[must_use]
    pub fn wait_after(self, request: &Planned, refusal: Refusal, retries: u32) -> Option<Duration> {
        let most = self.max_retries.unwrap_or(if request.session.is_some() { SESSION_RETRIES } else { 0 });
        // Up to a quarter less, so that requests that were refused together do not come back together.
        let jitter = 1.0 - (crate::rng::prf(0, request.i.into(), retries.into()) % 256) as f64 / 1024.0;
        let backoff = (FIRST_WAIT * (1 << retries.min(8))).min(WAIT_MAX).mul_f64(jitter);
        let asked = refusal.retry_after.unwrap_or_default().min(RETRY_AFTER_MAX);
        (retries < most).then_some(backoff.max(asked))
    }
}

impl Refusal {
    /// A refusal with this `Retry-After`.
    #[must_use]
    pub fn retry_after_s(seconds: u32) -> Self {
        Self { retry_after: Some(Duration::from_secs(seconds.into())) }
    }

    /// The refusal in the headers of a 429; `None` if they say that no retry can help. A `Retry-After` with a date is ignored.
    pub(crate) fn of_headers(headers: &HeaderMap) -> Option<Self> {
        if headers.get("x-should-retry").is_some_and(|value| value == "false") {
            return None;
        }
        let seconds = headers.get(RETRY_AFTER).and_then(|value| value.to_str().ok()?.trim().parse().ok());
        Some(Self { retry_after: seconds.and_then(|seconds| Duration::try_from_secs_f64(seconds).ok()) })
    }

    /// The refusal that ended a stream, if that is how it ended. An error event has no `Retry-After`.
    pub(crate) fn of_stream(outcome: &Outcome) -> Option<Self> {
        matches!(outcome, Outcome::Event(code) if REFUSAL_CODES.contains(&code.as_str())).then(Self::default)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::plan::tests::planned;

    fn wait_s(headers: &[(&'static str, &str)], retries: u32) -> Option<f64> {
        let turn = Planned { session: Some(1), ..planned(0, 0, &[(1, 1)], 1) };
        let headers = headers.iter().map(|(name, value)| (name.parse().unwrap(), value.parse().unwrap())).collect();
        Retries::default().wait_after(&turn, Refusal::of_headers(&headers)?, retries).map(|wait| wait.as_secs_f64())
    }

    #[test]
    fn retry_after_lengthens_the_backoff_up_to_two_minutes() {
        assert!((0.375..=0.5).contains(&wait_s(&[], 0).unwrap()));
        for (value, seconds) in [("1", 1.0), ("2.5", 2.5), ("15", 15.0), ("61", 61.0), ("120", 120.0), ("600", 120.0)] {
            assert_eq!(wait_s(&[("retry-after", value)], 0), Some(seconds));
        }
        for ignored in ["0", "-3", "NaN", "1e99", "", "Wed, 21 Oct 2026 07:28:00 GMT"] {
            assert_eq!(wait_s(&[("retry-after", ignored)], 0), wait_s(&[], 0), "{ignored}");
        }
        assert!((6.0..=8.0).contains(&wait_s(&[("retry-after", "1")], 9).unwrap()));
    }

    #[test]
    fn retries_end_at_their_limit_or_when_the_server_says_so() {
        assert_eq!(wait_s(&[("retry-after", "1")], 10), None);
        assert_eq!(wait_s(&[("x-should-retry", "false")], 0), None);
        assert_eq!(Retries::default().wait_after(&planned(0, 0, &[(1, 1)], 1), Refusal::retry_after_s(1), 0), None);
    }
}
