//! Whether a replica's tenants and keys are recent enough to authenticate clients with.
//!
//! The replica keeps asking the leader for its commit index. If it has applied a recent answer, it is fresh. If it gets answers and
//! cannot apply them, it lags and refuses clients. If it gets none, it cannot tell a partition from a lost or slow quorum, and serves
//! as stale.

use std::collections::VecDeque;
use std::time::{Duration, Instant};

use millrace_types::planted::{Bug, planted};

/// The longest that a replica which hears the leader can miss a change and still take requests.
pub const STALE_MAX: Duration = Duration::from_secs(5);
/// A replica that has started may have missed anything, so it waits this long for its first answer.
const START_WAIT: Duration = Duration::from_secs(10);
/// A shorter time without an answer, as at the end of a pause, is no sign of a lost quorum.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
/// The time after an answer until the next question, and the same after a failure.
const ASK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Standing {
    Fresh,
    /// It serves, but other gateways are preferred.
    Stale,
    /// It refuses clients.
    Lagging,
}

#[derive(Debug)]
pub struct Freshness {
    /// The commit indexes that are not applied yet, each with the time of its question.
    awaited: VecDeque<(Instant, u64)>,
    /// How it stands until that time. It lags afterwards.
    valid: (Standing, Instant),
    unanswered_since: Option<Instant>,
    next_question: Instant,
    has_been_answered: bool,
    has_caught_up: bool,
}

impl Freshness {
    pub fn new(now: Instant) -> Self {
        Self {
            awaited: VecDeque::new(),
            valid: (Standing::Lagging, now),
            unanswered_since: None,
            next_question: now,
            has_been_answered: false,
            has_caught_up: false,
        }
    }

    /// When to ask the leader next. One question is open at a time.
    pub const fn next_question(&self) -> Instant {
        self.next_question
    }

    /// The leader has answered the question of the time `asked`.
    pub fn answered(&mut self, now: Instant, asked: Instant, commit_index: u64) {
        self.unanswered_since = None;
        self.has_been_answered = true;
        self.next_question = now + ASK_INTERVAL;
        self.awaited.retain(|(earlier, _)| now < *earlier + STALE_MAX);
        self.awaited.push_back((asked, commit_index));
    }

    /// There is no leader, or it has not answered in time.
    pub fn unanswered(&mut self, now: Instant, has_leader: bool) {
        self.next_question = now + RETRY_INTERVAL;
        if has_leader && planted(Bug::UnconfirmedRefused) {
            self.unanswered_since = None;
            return;
        }

        let wait = if self.has_been_answered { ELECTION_WAIT } else { START_WAIT };
        if now >= *self.unanswered_since.get_or_insert(now) + wait {
            self.valid = (Standing::Stale, now + STALE_MAX);
        }
    }

    /// Takes the replica's applied index. `is_counted` says that it votes, or need not.
    pub fn applied(&mut self, index: u64, is_counted: bool) {
        let is_applied = |(_, awaited): &mut (Instant, u64)| *awaited <= index || planted(Bug::LagIgnored);
        while let Some((asked, _)) = self.awaited.pop_front_if(is_applied) {
            self.valid = (Standing::Fresh, asked + STALE_MAX);
            self.has_caught_up |= is_counted;
        }
    }

    pub fn standing(&self, now: Instant) -> Standing {
        let (standing, until) = self.valid;
        if now < until { standing } else { Standing::Lagging }
    }

    /// Whether it is still catching up after its start. A rolling restart stops the next replica as soon as this one is ready, so by
    /// then this one must count towards the quorum, if there is one.
    pub fn is_starting(&self, now: Instant) -> bool {
        !self.has_caught_up && self.unanswered_since.is_none_or(|since| now < since + START_WAIT)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    #[test]
    fn only_a_replica_that_knows_of_its_lag_keeps_refusing() {
        let start = Instant::now();
        let mut freshness = Freshness::new(start);
        freshness.answered(start, start, 7);
        freshness.applied(6, true);
        assert_eq!((freshness.standing(start), freshness.is_starting(start)), (Standing::Lagging, true));
        freshness.applied(7, true);
        assert_eq!((freshness.standing(start), freshness.is_starting(start)), (Standing::Fresh, false));

        for second in 1..=9 {
            freshness.answered(start + SECOND * second, start + SECOND * second, 8);
            freshness.applied(7, true);
            assert_eq!(freshness.standing(start + SECOND * second) == Standing::Lagging, second >= 5);
        }

        for (second, standing) in [(10, Standing::Lagging), (11, Standing::Stale)] {
            freshness.unanswered(start + SECOND * second, true);
            assert_eq!(freshness.standing(start + SECOND * second), standing);
        }
    }

    #[test]
    fn a_replica_that_starts_without_a_quorum_serves_after_a_wait() {
        let start = Instant::now();
        let mut freshness = Freshness::new(start);
        for second in 0..=10 {
            let now = start + SECOND * second;
            freshness.unanswered(now, false);
            assert_eq!((freshness.standing(now) == Standing::Stale, freshness.is_starting(now)), (second == 10, second < 10));
        }
    }
}
