//! Bounds the bodies that are parsed and tokenized at a time, because each takes many times its length in memory.

use std::sync::Arc;

use axum::http::StatusCode;
use tokio::sync::Semaphore;

use super::body::BODY_BYTES_MAX;
use super::error::ApiError;

/// Bytes of a body that does not wait for larger ones.
const SMALL_BYTES_MAX: usize = 64 << 10;
/// Bytes of all larger bodies that are worked on together.
const LARGE_BYTES_MAX: usize = BODY_BYTES_MAX;

/// One turn for each processor, for small and for large bodies. Large ones also share a budget of bytes.
#[derive(Clone)]
pub(super) struct Parsing {
    small: Arc<Semaphore>,
    large: Arc<Semaphore>,
    /// The least that a large body takes of the budget.
    share_bytes: usize,
}

impl Parsing {
    pub(super) fn new(processors: usize) -> Self {
        let (small, large) = (Arc::new(Semaphore::new(processors)), Arc::new(Semaphore::new(LARGE_BYTES_MAX)));
        Self { small, large, share_bytes: LARGE_BYTES_MAX / processors }
    }

    /// Does the work for a body when it is its turn. The work itself holds the turn: it goes on when its client has left.
    pub(super) async fn run<T: Send + 'static>(
        &self,
        body_bytes: usize,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (turns, permits) = match body_bytes <= SMALL_BYTES_MAX {
            true => (&self.small, 1),
            false => (&self.large, body_bytes.clamp(self.share_bytes, LARGE_BYTES_MAX)),
        };
        let turn = turns.clone().acquire_many_owned(permits as u32).await;
        off_thread(move || (work(), turn).0).await
    }
}

/// Does long work on a thread that carries nobody's tokens.
pub(super) async fn off_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> Result<T, ApiError> {
    let crashed = |_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "the request could not be processed");
    tokio::task::spawn_blocking(work).await.map_err(crashed)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_large_body_holds_its_bytes_until_its_work_ends_and_small_ones_do_not_wait() {
        let parsing = Parsing::new(8);
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let work = move || {
            begin.send(()).unwrap();
            ended.recv().is_err()
        };
        tokio::select! {
            _ = parsing.run(BODY_BYTES_MAX + 1, work) => panic!("it cannot have ended"),
            begun = begun => begun.unwrap(),
        }
        assert_eq!(parsing.large.available_permits(), 0);
        assert_eq!(parsing.run(SMALL_BYTES_MAX, || 1).await, Ok(1));
        drop(end);
        assert_eq!(parsing.run(SMALL_BYTES_MAX + 1, || 2).await, Ok(2));
    }
}
