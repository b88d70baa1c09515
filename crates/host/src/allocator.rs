//! Decides when glibc's allocator gives freed memory back. The limits count it as used, but taking it again costs page faults.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Trimming walks every free list.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const M_ARENA_MAX: i32 = -8;
/// About the body of a prompt of a million tokens.
const REUSED_BUFFER_BYTES: usize = 4 << 20;

#[cfg(target_env = "gnu")]
#[allow(unsafe_code, reason = "both are thread-safe, and take any number")]
unsafe extern "C" {
    safe fn malloc_trim(pad_bytes: usize) -> i32;
    safe fn mallopt(parameter: i32, value: i32) -> i32;
}

/// Call it before the first thread starts. A thread's own arena never shrinks as `RLIMIT_DATA` and `RLIMIT_AS` count it, so under
/// those limits all threads share one.
pub fn fit_allocator_to_limits() {
    #[cfg(target_env = "gnu")]
    if crate::Limit::resource().is_some() {
        mallopt(M_ARENA_MAX, 1);
    }
}

/// Makes a request reuse the buffers of the last one, except under `RLIMIT_DATA` or `RLIMIT_AS`.
///
/// An arena keeps twice as much free memory as the largest mapped block that the process has freed (mallopt(3), `M_MMAP_THRESHOLD`).
/// A request has more than two buffers of its own size, so this frees a larger block. `mallopt` would stop the threshold from rising.
pub fn keep_request_buffers() {
    if crate::Limit::resource().is_none() {
        drop(std::hint::black_box(Vec::<u8>::with_capacity(REUSED_BUFFER_BYTES)));
    }
}

/// Returns whether any memory was released.
pub(crate) fn trim() -> bool {
    static LAST: Mutex<Option<Instant>> = Mutex::new(None);
    let Some(mut last) = LAST.try_lock().filter(|last| last.is_none_or(|at| at.elapsed() >= TRIM_INTERVAL)) else { return false };
    *last = Some(Instant::now());
    #[cfg(target_env = "gnu")]
    return malloc_trim(0) == 1;
    #[cfg(not(target_env = "gnu"))]
    false
}
