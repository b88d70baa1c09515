//! Runs the lines of a batch, for `millctl run-batch` and for the jobs of a gateway.
//!
//! `line` checks a line, `prefix` orders lines by their prompts, `send` repeats a request until its answer is final, and `row`
//! writes the result. `create` reads the request that creates a job.

mod create;
mod line;
mod prefix;
mod row;
mod send;

use tokio::task::JoinSet;

pub use self::create::{NewBatch, TTL_S, check_ttl};
pub use self::line::{Checker, Request, unknown_fields};
pub use self::row::{Failure, Row};
pub use self::send::{Reply, Retry, Stop, answer};

/// The requests of a batch that are open, within a number and a size. Dropping it cancels them.
pub struct Pool<T> {
    tasks: JoinSet<(T, usize)>,
    bytes: usize,
    requests_max: usize,
    bytes_max: usize,
}

impl<T: Send + 'static> Pool<T> {
    #[must_use]
    pub fn new(requests_max: usize, bytes_max: usize) -> Self {
        Self { tasks: JoinSet::new(), bytes: 0, requests_max, bytes_max }
    }

    /// Starts the `work` for a request of so many bytes.
    pub fn start(&mut self, bytes: usize, work: impl Future<Output = T> + Send + 'static) {
        self.bytes += bytes;
        self.tasks.spawn(async move { (work.await, bytes) });
    }

    #[must_use]
    pub fn is_full(&self) -> bool {
        self.tasks.len() >= self.requests_max || self.bytes > self.bytes_max
    }

    #[must_use]
    pub fn is_empty(&self) -> bool {
        self.tasks.is_empty()
    }

    /// The result of the next request that ends, or `None` if none is open. It is safe to cancel.
    ///
    /// # Panics
    /// The request's work has panicked.
    pub async fn next(&mut self) -> Option<T> {
        let (result, bytes) = self.tasks.join_next().await?.expect("no request is aborted while its pool lives");
        self.bytes -= bytes;
        Some(result)
    }
}
