//! Counts the outputs that wait for a client which has paused.
//!
//! A request goes on while its client does not read, so that it ends and frees its node. Its outputs then take the tenant's memory.

use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use millrace_control::types::Output;
use millrace_host::Hold;

use super::EVENTS_MAX;

/// Bytes of one request's unread outputs beyond the first [`EVENTS_MAX`], which its place among the requests pays for.
const BYTES_MAX: usize = 4 << 20;
/// The most outputs that can wait.
pub(super) const OUTPUTS_MAX: usize = EVENTS_MAX + BYTES_MAX / size_of::<Output>();

/// The request's task and its handle share this, since the outputs outlive the task.
pub(super) struct Unread {
    memory: Hold,
    /// The outputs that may wait, and the bytes that have been counted for them.
    allowed: AtomicUsize,
    bytes: AtomicUsize,
}

impl Unread {
    pub(super) const fn new(memory: Hold) -> Self {
        Self { memory, allowed: AtomicUsize::new(EVENTS_MAX), bytes: AtomicUsize::new(0) }
    }

    /// How many outputs may wait with `next` among them, where `waiting` do already.
    pub(super) fn allowance(&self, waiting: usize, next: &Output) -> usize {
        let allowed = self.allowed.load(Relaxed);
        if waiting < allowed {
            return allowed;
        }

        let bytes = size_of::<Output>() + heap_bytes(next);
        if self.bytes.load(Relaxed) + bytes > BYTES_MAX || self.memory.grow(bytes).is_err() {
            return allowed;
        }
        self.bytes.fetch_add(bytes, Relaxed);
        self.allowed.fetch_add(1, Relaxed) + 1
    }
}

impl std::fmt::Debug for Unread {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.debug_struct("Unread").field("allowed", &self.allowed).finish_non_exhaustive()
    }
}

/// Only a first token has more than its own alternatives, and that never waits behind others.
fn heap_bytes(output: &Output) -> usize {
    let Output::Token { scores, .. } = output else { return 0 };
    scores.token.as_ref().map_or(0, |logprobs| size_of_val(logprobs.top.as_slice()))
}
