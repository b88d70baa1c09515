//! Marks the calls that may keep a thread busy for minutes. A thread that is busy outside them may be spinning on a hung kernel.

use std::sync::atomic::{AtomicUsize, Ordering};

static RUNNING: AtomicUsize = AtomicUsize::new(0);

/// Whether a thread of this process is compiling kernels, loading a module or page-locking memory.
#[must_use]
pub fn is_in_long_call() -> bool {
    RUNNING.load(Ordering::Relaxed) > 0
}

/// The call lasts until this is dropped.
pub(super) struct LongCall(());

impl LongCall {
    pub(super) fn begin() -> Self {
        RUNNING.fetch_add(1, Ordering::Relaxed);
        Self(())
    }
}

impl Drop for LongCall {
    fn drop(&mut self) {
        RUNNING.fetch_sub(1, Ordering::Relaxed);
    }
}
