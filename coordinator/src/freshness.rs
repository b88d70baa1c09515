//! Whether this replica's tenants and keys are recent enough to authenticate clients with.
//!
//! A replica that knows a leader must keep up with it, whatever could hold it back: a disk that is full or hangs, a pause, a slow
//! link. One that finds no leader cannot tell a partition from a lost quorum, and serves from its own log.

use std::time::{Duration, Instant};

use millrace_log::{RaftHandle, RaftStatus};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};

use crate::lifecycle::LEADER_TIMEOUT;

/// The longest that a replica with a leader can miss a change and still take requests.
pub(crate) const STALE_MAX: Duration = Duration::from_secs(5);
/// How often it asks the leader what is committed, and how long it waits to have applied that.
const CONFIRM_INTERVAL: Duration = Duration::from_secs(1);
const CONFIRM_TIMEOUT: Duration = Duration::from_secs(2);
/// A shorter time without a leader, as at the end of a pause, is no sign of a lost quorum.
const ELECTION_WAIT: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

/// Until when the state counts as recent. `None` while nothing confirms it, as in tests without a log.
#[derive(Debug, Default)]
pub(crate) struct Freshness(Mutex<Option<Instant>>);

impl Freshness {
    /// Why clients must be refused, if they must.
    pub(crate) fn check(&self, now: Instant, raft: &RaftStatus) -> Result<(), &'static str> {
        if raft.failure.is_some() {
            return Err("this replica's log has failed");
        }
        // Nothing can be committed without the only voter.
        if raft.members.voters.len() == 1 && raft.members.is_voter(raft.id) && !raft.members.is_joint() {
            return Ok(());
        }
        if raft.disk_full && raft.leader != Some(raft.id) {
            return Err("the disk of this replica's log is full");
        }
        if self.0.lock().is_some_and(|until| now >= until) { Err("this replica is not up to date with a leader") } else { Ok(()) }
    }

    /// The state is stale from now on, until [`Self::confirm`] finds otherwise.
    pub(crate) fn doubt(&self) {
        self.extend(Instant::now());
    }

    /// Keeps confirming the state. Never returns.
    pub(crate) async fn confirm(&self, raft: &RaftHandle) {
        // After a start it may have missed anything, so it gives a leader longer to appear.
        let (mut leader_wait, mut leaderless_since) = (LEADER_TIMEOUT, None);
        loop {
            let asked = Instant::now();
            if raft.status().leader.is_some() {
                leaderless_since = None;
                if matches!(timeout(CONFIRM_TIMEOUT, raft.read_index()).await, Ok(Ok(_))) {
                    self.extend(asked + STALE_MAX);
                    leader_wait = ELECTION_WAIT;
                    sleep(CONFIRM_INTERVAL).await;
                }
            } else if asked >= *leaderless_since.get_or_insert(asked) + leader_wait {
                self.extend(asked + STALE_MAX);
                leader_wait = ELECTION_WAIT;
            }
            sleep(RETRY_INTERVAL).await;
        }
    }

    fn extend(&self, until: Instant) {
        *self.0.lock() = Some(until);
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::dispatch::tests::status;

    #[test]
    fn a_replica_that_cannot_follow_the_log_refuses_clients() {
        let (freshness, now) = (Freshness::default(), Instant::now());
        freshness.extend(now + STALE_MAX);
        let accepts = |at, leader, disk_full| freshness.check(at, &RaftStatus { leader, disk_full, ..status() }).is_ok();
        let leaders = [Some(status().id), Some(status().id + 1), None];
        assert_eq!(leaders.map(|leader| accepts(now, leader, false)), [true; 3]);
        assert_eq!(leaders.map(|leader| accepts(now, leader, true)), [true, false, false]);
        // A log that hangs keeps its last status, even that of a leader.
        assert_eq!(leaders.map(|leader| accepts(now + STALE_MAX, leader, false)), [false; 3]);
    }
}
