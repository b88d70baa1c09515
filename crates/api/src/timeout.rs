//! A timeout that does not blame a peer for this process's own stall.

use std::pin::pin;
use std::time::Duration;

use tokio::time::error::Elapsed;

/// The parts of a timeout. The runtime polls its sockets between two of them.
const STEPS: u32 = 8;

/// As [`tokio::time::timeout`], but a stall of any length, or a wait behind other tasks, uses up at most an eighth of `limit`.
pub async fn while_running<T>(limit: Duration, future: impl Future<Output = T>) -> Result<T, Elapsed> {
    let mut future = pin!(future);
    for _ in 0..STEPS {
        if let Ok(output) = tokio::time::timeout(limit / STEPS, &mut future).await {
            return Ok(output);
        }
    }

    // The last step may have ended in a stall, whose input has not been read yet.
    tokio::time::timeout(Duration::from_millis(2), future).await
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_running_time_counts() {
        let limit = Duration::from_millis(40);
        let stalled = async {
            for _ in 0..3 {
                std::thread::sleep(2 * limit);
                tokio::task::yield_now().await;
            }
        };
        assert!(while_running(limit, stalled).await.is_ok());
        assert!(while_running(limit, std::future::pending::<()>()).await.is_err());
    }
}
