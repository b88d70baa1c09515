//! What the tests of earlier releases call.
#![allow(deprecated)]

use coordinator::ctl::exit::Exit;
use tokio::sync::MutexGuard;

use crate::process::Ended;
use crate::{WAIT_MAX, eventually, turns};

/// [`turns::alone`] for a test that starts no `Cluster` or `Parts`.
pub async fn turn() -> MutexGuard<'static, ()> {
    turns::exclusive(None).await.0
}

/// [`turn`] for synchronous tests.
///
/// # Panics
/// When called inside an async runtime.
pub fn blocking_turn() -> MutexGuard<'static, ()> {
    tokio::runtime::Builder::new_current_thread().build().expect("a runtime").block_on(turn())
}

/// Runs `millctl` again while it fails because there is no leader.
///
/// # Panics
/// When there is none for too long.
pub async fn led(mut run: impl AsyncFnMut() -> Ended) -> Ended {
    eventually("there is a leader", WAIT_MAX, async || {
        let ended = run().await;
        let leaderless = ["leader", "quorum", "without effect", "no coordinator of the cluster answers"];
        let again = ended.code == Some(Exit::Unavailable as i32) && leaderless.iter().any(|words| ended.stderr.contains(words));
        if again { Err(format!("{ended:?}")) } else { Ok(ended) }
    })
    .await
}

impl crate::cluster::Cluster {
    /// The same as [`Self::millctl`].
    pub async fn millctl_once(&self, args: &[&str]) -> Ended {
        self.millctl(args).await
    }
}
