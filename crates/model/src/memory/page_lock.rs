//! Faults in a host pool on several threads before the driver page-locks it, and logs the progress of both.
//!
//! The driver would fault the pages in one by one, under a lock that also stops other processes. For 700 GB that is reported to take 12
//! minutes (TensorRT-LLM's pull request 17773).

use std::io;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::thread;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use millrace_kernels::KvSlab;

/// For tests on a stand-in for the driver, which touches no page: their pools then take no memory.
const LAZY_VARIABLE: &str = "MILLRACE_LAZY_HOST_POOL";
/// What a thread faults in with one call. A pool of one chunk is left to the driver.
const CHUNK_BYTES: usize = 64 << 20;
/// Of one rank. More threads would mostly wait for the kernel's locks.
const THREADS_MAX: usize = 16;
const LOG_INTERVAL: Duration = Duration::from_secs(2);
/// The fractional part of the golden ratio. Its multiples lie far apart for any run of consecutive GPUs.
const SPREAD: f64 = 0.618_034;

/// Whether page-locked memory is taken only when it is written.
pub(crate) fn is_lazy() -> bool {
    std::env::var_os(LAZY_VARIABLE).is_some()
}

/// Populates `slab`, and calls `register`, which page-locks it for the GPU `ordinal`.
/// `millctl` shows a log line with `host KV pool: ` for as long as it is the last.
pub(crate) fn populated<T, E>(slab: &KvSlab, ordinal: usize, register: impl FnOnce() -> Result<T, E>) -> Result<T, E> {
    if slab.bytes() <= CHUNK_BYTES || is_lazy() {
        return register();
    }
    let began = Instant::now();
    if let Err(error) = populate(slab, ordinal) {
        tracing::warn!(%error, "cannot populate the host KV pool, which needs Linux 5.14; the driver will, more slowly");
    }
    let populate_ms = began.elapsed().as_millis();
    tracing::info!("host KV pool: page-locking {} for GPU {ordinal}", ByteSize(slab.bytes() as u64));
    let registered = register()?;
    tracing::info!(populate_ms, total_ms = began.elapsed().as_millis(), "host KV pool page-locked");
    Ok(registered)
}

/// Each rank needs all pages in its own page tables. Ranks begin at different chunks, so that they allocate different pages.
fn populate(slab: &KvSlab, ordinal: usize) -> io::Result<()> {
    let chunks = slab.bytes().div_ceil(CHUNK_BYTES);
    let first = ((ordinal as f64 * SPREAD).fract() * chunks as f64) as usize;
    let taken = AtomicUsize::new(0);
    let work = |logs: bool| -> io::Result<()> {
        let mut log_due = Instant::now();
        loop {
            let count = taken.fetch_add(1, Relaxed);
            if count >= chunks {
                return Ok(());
            }
            if logs && Instant::now() >= log_due {
                log_due = Instant::now() + LOG_INTERVAL;
                tracing::info!("host KV pool: allocating {}, {}% done", ByteSize(slab.bytes() as u64), 100 * count / chunks);
            }
            crate::startup::advance();
            let start = (first + count) % chunks * CHUNK_BYTES;
            slab.populate_range(start..slab.bytes().min(start + CHUNK_BYTES))?;
        }
    };
    let threads = thread::available_parallelism().map_or(1, usize::from).min(THREADS_MAX).min(chunks);
    thread::scope(|scope| {
        let mut others = Vec::new();
        for _ in 1..threads {
            others.push(thread::Builder::new().name("populate".into()).spawn_scoped(scope, || work(false))?);
        }
        work(true)?;
        others.into_iter().try_for_each(|other| other.join().expect("populating does not panic"))
    })
}
