//! The two periods in which a replica is not ready although it may be able to serve: catching up after a start, and shutdown.
//!
//! A rolling restart stops the next replica as soon as this one is ready, so by then this one must count towards the quorum. Once it
//! has caught up, readiness does not depend on a leader: serving a request writes nothing to the log.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::Duration;

use millrace_log::RaftHandle;
use tokio::time::{Instant, sleep, timeout};

use crate::freshness::Freshness;

/// A replica that finds no leader for this long after starting assumes that the quorum is lost, and serves from its own log.
pub(crate) const LEADER_TIMEOUT: Duration = Duration::from_secs(10);
/// A leader drops read requests until it has committed an entry of its own term.
const READ_TIMEOUT: Duration = Duration::from_millis(500);
const RETRY_INTERVAL: Duration = Duration::from_millis(20);

#[derive(Debug, Default)]
pub(crate) struct Lifecycle {
    catching_up: AtomicBool,
    terminating: AtomicBool,
    pub(crate) freshness: Freshness,
}

impl Lifecycle {
    pub(crate) fn ready(&self) -> Result<(), &'static str> {
        match (self.terminating.load(Relaxed), self.catching_up.load(Relaxed)) {
            (true, _) => Err("this replica is stopping"),
            (_, true) => Err("this replica has not caught up with a leader since it started"),
            _ => Ok(()),
        }
    }

    pub(crate) fn terminate(&self) {
        self.terminating.store(true, Relaxed);
    }

    /// Withholds readiness until this replica has applied all that the leader had committed and, if `must_vote`, is a voter.
    /// Keeps its freshness confirmed for as long as the log runs.
    pub(crate) fn catch_up(self: Arc<Self>, raft: RaftHandle, must_vote: bool) {
        self.catching_up.store(true, Relaxed);
        self.freshness.doubt();
        tokio::spawn(async move {
            let catch_up = async {
                self.caught_up(&raft, must_vote).await;
                self.catching_up.store(false, Relaxed);
            };
            tokio::select! {
                _ = async { tokio::join!(catch_up, self.freshness.confirm(&raft)) } => {}
                () = raft.stopped() => {}
            }
        });
    }

    async fn caught_up(&self, raft: &RaftHandle, must_vote: bool) {
        let mut leader_seen = Instant::now();
        loop {
            let status = raft.status();
            if status.leader.is_some() {
                leader_seen = Instant::now();
                let eligible = !must_vote || status.members.is_voter(status.id);
                if eligible && matches!(timeout(READ_TIMEOUT, raft.read_index()).await, Ok(Ok(_))) {
                    return;
                }
            }
            self.catching_up.store(leader_seen.elapsed() < LEADER_TIMEOUT, Relaxed);
            sleep(RETRY_INTERVAL).await;
        }
    }
}
