//! When a request that got 429 is sent again.

use std::time::Duration;

use crate::plan::Planned;
use crate::record::Outcome;

/// Retries of a session's turn by default, as many as Claude Code makes.
const SESSION_RETRIES: u32 = 10;
/// The first wait and the longest, as in OpenAI's and Anthropic's SDKs.
const FIRST_WAIT: Duration = Duration::from_millis(500);
const WAIT_MAX: Duration = Duration::from_secs(8);

/// The flag that limits retries.
#[derive(clap::Args, Clone, Copy, Debug, Default)]
pub struct Retries {
    /// Retries of a request that gets 429; its latency counts from the first try [default: 10 in a session, else 0]
    #[arg(long, value_name = "N")]
    max_retries: Option<u32>,
}

impl Retries {
    /// For the released functions, which never retried.
    pub(crate) const NONE: Self = Self { max_retries: Some(0) };

    /// The wait before the next try of a request that has had `retries`; `None` if it has ended.
    #[must_use]
    pub fn wait(self, request: &Planned, outcome: &Outcome, retries: u32) -> Option<Duration> {
        let most = self.max_retries.unwrap_or(if request.session.is_some() { SESSION_RETRIES } else { 0 });
        // Up to a quarter less, so that requests that were refused together do not come back together.
        let jitter = 1.0 - (crate::rng::prf(0, request.i.into(), retries.into()) % 256) as f64 / 1024.0;
        (*outcome == Outcome::Status(429) && retries < most)
            .then(|| (FIRST_WAIT * (1 << retries.min(8))).min(WAIT_MAX).mul_f64(jitter))
    }
}
