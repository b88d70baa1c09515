//! Whether a gateway or a proxy is short of CPU time or memory, for `millctl doctor`.
//!
//! `doctor` cannot find the proxies, so they tell the gateways in their probes.

use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::Once;
use std::time::{Duration, Instant};

use axum::http::HeaderMap;
use millrace_admin::health::{Resource, Shortage};
use parking_lot::Mutex;

/// Lists what the proxy that sends a probe is short of.
pub const HEADER: &str = "x-millrace-short-of";
/// CPU time is judged over this long, and a shortage is reported for a little longer.
const WINDOW: Duration = Duration::from_secs(30);
const MEMORY: Duration = Duration::from_secs(35);
/// The share of its cores from which a process is short of CPU time. It is short of memory when it has refused a request for that.
const CORES_SHARE: f64 = 0.85;
/// A process that uses less of a core than this is not busy, however long it waits.
const BUSY_CORES: f64 = 0.2;
/// A timer of this length that is late by the second has stalled.
const TICK: Duration = Duration::from_millis(100);
const STALL_MIN: Duration = Duration::from_millis(400);
/// So many stalls in a window are a shortage. Such a process may use hardly any CPU time.
const STALLS_MIN: usize = 5;
/// A stall of this length can close a link, which is back within the second time.
const LINK_STALL_MIN: Duration = Duration::from_secs(1);
const LINK_RECOVERY: Duration = Duration::from_secs(15);
/// Shortages of proxies that a gateway remembers.
const HEARD_MAX: usize = 64;

/// When each shortage was last seen.
static SEEN: Mutex<BTreeMap<Shortage, Instant>> = Mutex::new(BTreeMap::new());
/// The ends of this process's stalls in the last window.
static STALLS: Mutex<VecDeque<Instant>> = Mutex::new(VecDeque::new());
/// The last tick of the timer, and the end of the last stall that can have closed a link.
static TICKS: Mutex<(Option<Instant>, Option<Instant>)> = Mutex::new((None, None));

/// Seconds on a core, and seconds spent waiting for one.
#[derive(Clone, Copy, Debug, Default)]
struct CpuTime {
    running_s: f64,
    waiting_s: f64,
}

impl CpuTime {
    fn is_short(self, window_s: f64, cores: f64) -> bool {
        let is_kept_waiting = self.running_s >= BUSY_CORES * window_s && self.waiting_s >= self.running_s.max(window_s / 2.0);
        is_kept_waiting || self.running_s >= CORES_SHARE * cores * window_s
    }
}

/// Starts to watch this process, unless that has been done. Must be called on a tokio runtime.
pub fn watch() {
    static STARTED: Once = Once::new();
    STARTED.call_once(|| drop(tokio::spawn(async { tokio::join!(sample(), count_stalls()) })));
}

/// This process's stalls in the last 30 s, if they are frequent.
pub fn frequent_stalls() -> Option<usize> {
    let mut stalls = STALLS.lock();
    stalls.retain(|at| at.elapsed() < WINDOW);
    Some(stalls.len()).filter(|count| *count >= STALLS_MIN)
}

/// Whether this process has just stood still for long enough to lose a link. The timer may not have noticed yet.
pub fn has_stalled() -> bool {
    let (last_tick, last_stall) = *TICKS.lock();
    last_tick.is_some_and(|at| at.elapsed() >= LINK_STALL_MIN) || last_stall.is_some_and(|at| at.elapsed() < LINK_RECOVERY)
}

/// The current shortages of this process, and of the proxies that probe it.
pub fn shortages() -> Vec<Shortage> {
    let mut seen = SEEN.lock();
    seen.retain(|_, at| at.elapsed() < MEMORY);
    seen.keys().copied().collect()
}

/// The value of [`HEADER`], if this process is short of anything.
pub fn header_value() -> Option<String> {
    let own = Vec::from_iter(shortages().iter().filter(|shortage| shortage.proxy.is_none()).map(|shortage| shortage.resource));
    serde_json::to_string(&own).ok().filter(|_| !own.is_empty())
}

/// Takes the headers of a probe.
pub fn hear(proxy: IpAddr, headers: &HeaderMap) {
    let resources: Option<Vec<Resource>> = headers.get(HEADER).and_then(|value| serde_json::from_slice(value.as_bytes()).ok());
    for resource in resources.into_iter().flatten().filter(|_| shortages().len() < HEARD_MAX) {
        SEEN.lock().insert(Shortage { resource, proxy: Some(proxy) }, Instant::now());
    }
}

pub(crate) fn note(resource: Resource) {
    SEEN.lock().insert(Shortage { resource, proxy: None }, Instant::now());
}

async fn count_stalls() {
    let mut last = Instant::now();
    loop {
        tokio::time::sleep(TICK).await;
        let now = Instant::now();
        let gap = now - std::mem::replace(&mut last, now);
        let mut ticks = TICKS.lock();
        *ticks = (Some(now), if gap >= LINK_STALL_MIN { Some(now) } else { ticks.1 });
        drop(ticks);

        if gap >= TICK + STALL_MIN {
            STALLS.lock().push_back(now);
            if frequent_stalls().is_some() {
                note(Resource::Cpu);
            }
        }
    }
}

async fn sample() {
    let cores = std::thread::available_parallelism().map_or(1, usize::from) as f64;
    loop {
        let began = Instant::now();
        let before = thread_times();
        tokio::time::sleep(WINDOW).await;

        let mut used = CpuTime::default();
        for (thread, time) in thread_times() {
            let earlier = before.get(&thread).copied().unwrap_or_default();
            used.running_s += time.running_s - earlier.running_s;
            used.waiting_s += time.waiting_s - earlier.waiting_s;
        }
        if used.is_short(began.elapsed().as_secs_f64(), cores) {
            note(Resource::Cpu);
        }
    }
}

/// Empty where the system does not tell.
fn thread_times() -> BTreeMap<std::ffi::OsString, CpuTime> {
    let read = |thread: std::fs::DirEntry| {
        let text = std::fs::read_to_string(thread.path().join("schedstat")).ok()?;
        let mut seconds = text.split(' ').map_while(|ns| ns.parse::<f64>().ok()).map(|ns| ns / 1e9);
        Some((thread.file_name(), CpuTime { running_s: seconds.next()?, waiting_s: seconds.next()? }))
    };
    std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten().filter_map(read).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_short_when_it_fills_its_cores_or_is_busy_and_mostly_waits() {
        for (running_s, waiting_s, is_short) in [(35.0, 0.0, true), (3.0, 6.0, true), (20.0, 9.0, false), (0.5, 9.0, false)] {
            assert_eq!(CpuTime { running_s, waiting_s }.is_short(10.0, 4.0), is_short, "{running_s} {waiting_s}");
        }
    }
}
