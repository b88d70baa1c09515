//! Makes glibc's allocator give freed memory back, because the limits count it as used.

use std::time::{Duration, Instant};

use parking_lot::Mutex;

/// Trimming walks every free list.
const TRIM_INTERVAL: Duration = Duration::from_secs(1);
const M_ARENA_MAX: i32 = -8;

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
