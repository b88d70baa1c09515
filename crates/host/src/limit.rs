//! The limits on this process's memory: its cgroup's, its resource limits, and the machine's.

use std::fmt;
use std::fs::read_to_string;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::time::{Duration, Instant};

use bytesize::{ByteSize, MIB};
use parking_lot::Mutex;

use crate::cgroup::Cgroup;
use crate::topology::{self, IdList};

/// Stays free for the allocations that nothing reserves.
const MARGIN_BYTES: u64 = 32 * MIB;
/// [`check`] allows this much without asking the kernel.
const UNCHECKED_BYTES_MAX: u64 = 16 * MIB;
/// Calls of [`check_margin`] share a measurement for this long.
const MARGIN_AGE_MAX: Duration = Duration::from_millis(5);

/// The sum of all [`SetAside`]s.
static SET_ASIDE_BYTES: AtomicU64 = AtomicU64::new(0);

/// One limit, and what it leaves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Limit {
    /// Where it comes from, for messages.
    pub name: &'static str,
    /// The limit.
    pub bytes: u64,
    /// What the process may still take. Cached files count as free, because the kernel drops them.
    pub free_bytes: u64,
}

/// Memory was refused.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Shortage {
    /// What was asked for; 0 if that is not known.
    pub needed_bytes: u64,
    /// Its free bytes are those that the caller could have had.
    pub limit: Limit,
    /// Whether it would not fit either once other requests have ended.
    pub is_final: bool,
}

impl Limit {
    /// A limit of `bytes`, all free.
    #[must_use]
    pub const fn new(name: &'static str, bytes: u64) -> Self {
        Self { name, bytes, free_bytes: bytes }
    }

    /// With `bytes` less free.
    #[must_use]
    pub const fn less(self, bytes: u64) -> Self {
        Self { free_bytes: self.free_bytes.saturating_sub(bytes), ..self }
    }

    /// The limit that leaves the least now, less a margin. Reads several small files.
    #[must_use]
    pub fn tightest() -> Self {
        let limit = Self::measure();
        if limit.free_bytes < limit.bytes / 4 && crate::allocator::trim() { Self::measure() } else { limit }
    }

    /// The tighter of `RLIMIT_DATA` and `RLIMIT_AS`, if one is set.
    #[must_use]
    pub fn resource() -> Option<Self> {
        resource_limits(&proc("self/limits"), || proc("self/status")).into_iter().flatten().min_by_key(|limit| limit.free_bytes)
    }

    fn measure() -> Self {
        let all = [Self::machine(), Self::cgroup(), Self::resource()].into_iter();
        let tightest = all.flatten().min_by_key(|limit| limit.free_bytes).unwrap_or(Self::new("no limit", u64::MAX / 4));
        tightest.less(MARGIN_BYTES + SET_ASIDE_BYTES.load(Relaxed))
    }

    /// The machine's physical memory, or that of the NUMA nodes that a cpuset allows. `None` where the system does not tell.
    #[must_use]
    pub fn machine() -> Option<Self> {
        let text = proc("meminfo");
        let whole =
            Self { name: "the machine's memory", bytes: kib(&text, "MemTotal:")?, free_bytes: kib(&text, "MemAvailable:")? };
        Some(topology::confined_to().map_or(whole, |nodes| whole.within("the allowed NUMA nodes' memory", nodes)))
    }

    /// As [`Self::machine`], without the NUMA nodes that have no CPUs. On Grace those are the GPUs, whose memory the kernel counts as
    /// the machine's.
    #[must_use]
    pub fn beside_cpus() -> Option<Self> {
        let machine = Self::machine()?;
        Some(topology::beside_cpus().map_or(machine, |nodes| machine.within("the memory of the NUMA nodes with CPUs", &nodes)))
    }

    /// The part of this limit that lies on some NUMA nodes.
    #[must_use]
    pub fn within(self, name: &'static str, nodes: &IdList) -> Self {
        self.within_numa_nodes(name, &topology::meminfos(nodes))
    }

    /// A NUMA node has no `MemAvailable`, so its free memory is added up with what the kernel can drop.
    fn within_numa_nodes(self, name: &'static str, meminfos: &[String]) -> Self {
        // Each line begins with `Node N`.
        let lines = || meminfos.iter().flat_map(|text| text.lines()).filter_map(|line| line.splitn(3, ' ').nth(2));
        let sum = |name: &str| lines().filter_map(|line| kib(line, name)).sum::<u64>();
        let bytes = sum("MemTotal:");
        if !(1..self.bytes).contains(&bytes) {
            return self;
        }
        let free_bytes: u64 = ["MemFree:", "Active(file):", "Inactive(file):", "SReclaimable:"].map(sum).iter().sum();
        Self { name, bytes, free_bytes: free_bytes.min(self.free_bytes) }
    }

    /// The lowest limit of the process's cgroup and its ancestors, if any has one.
    #[must_use]
    pub fn cgroup() -> Option<Self> {
        Cgroup::own().map(|group| Self::of_cgroup(&group))
    }

    fn of_cgroup(Cgroup { limit_bytes, stat }: &Cgroup) -> Self {
        let names = if number(stat, "total_rss").is_some() { ["total_rss", "total_shmem"] } else { ["anon", "shmem"] }; // v1, v2
        Self::new("the cgroup memory limit", *limit_bytes).less(names.iter().filter_map(|name| number(stat, name)).sum())
    }
}

/// Memory for optional work in the background. Until this is dropped, [`Limit::tightest`] counts it as taken.
#[derive(Debug)]
pub struct SetAside(u64);

impl SetAside {
    /// Sets `bytes` aside if three times as much is free. What the work has allocated counts twice while it runs, and requests
    /// must still find memory then.
    ///
    /// # Errors
    /// Less is free.
    pub fn new(bytes: u64) -> Result<Self, Shortage> {
        let needed_bytes = bytes.saturating_mul(3);
        let limit = Limit::tightest();
        if needed_bytes > limit.free_bytes {
            return Err(Shortage { needed_bytes, limit, is_final: true });
        }
        SET_ASIDE_BYTES.fetch_add(bytes, Relaxed);
        Ok(Self(bytes))
    }
}

impl Drop for SetAside {
    fn drop(&mut self) {
        SET_ASIDE_BYTES.fetch_sub(self.0, Relaxed);
    }
}

/// Whether the process can take `bytes` now. It reserves nothing, so it is for code that learns its exact need under a
/// [`Reservation`](crate::Reservation) of an estimate.
///
/// # Errors
/// It cannot.
pub fn check(bytes: u64) -> Result<(), Shortage> {
    match (bytes > UNCHECKED_BYTES_MAX).then(Limit::tightest) {
        Some(limit) if bytes > limit.free_bytes => Err(Shortage { needed_bytes: bytes, limit, is_final: true }),
        _ => Ok(()),
    }
}

/// Whether the process has more than its margin left. For code that grows in small steps by an amount that it cannot know; it is
/// cheap enough to call at each.
///
/// # Errors
/// It has not, so the caller should stop and free what it has.
pub fn check_margin() -> Result<(), Shortage> {
    static LAST_PASSED: Mutex<Option<Instant>> = Mutex::new(None);
    if LAST_PASSED.lock().is_some_and(|passed| passed.elapsed() < MARGIN_AGE_MAX) {
        return Ok(());
    }
    let limit = Limit::tightest();
    if limit.free_bytes == 0 {
        return Err(Shortage { needed_bytes: 0, limit, is_final: false });
    }
    *LAST_PASSED.lock() = Some(Instant::now());
    Ok(())
}

impl fmt::Display for Shortage {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let (Limit { name, bytes, free_bytes }, needed) = (self.limit, ByteSize(self.needed_bytes));
        let (limit, free) = (ByteSize(bytes), ByteSize(free_bytes));
        if self.needed_bytes == 0 {
            return write!(f, "not enough memory: {name} of {limit} is reached");
        }
        let when = if self.is_final { "at most" } else { "beside other requests only" };
        write!(f, "not enough memory: it needs {needed}, and {name} of {limit} leaves it {when} {free}")
    }
}

impl std::error::Error for Shortage {}

/// `limits` and `status` are the files of those names in `/proc/self`.
fn resource_limits(limits: &str, status: impl Fn() -> String) -> [Option<Limit>; 2] {
    [("RLIMIT_DATA", "Max data size", "VmData:"), ("RLIMIT_AS", "Max address space", "VmSize:")]
        .map(|(name, row, used)| Some(Limit::new(name, number(limits, row)?).less(kib(&status(), used)?)))
}

fn proc(file: &str) -> String {
    read_to_string(format!("/proc/{file}")).unwrap_or_default()
}

fn kib(text: &str, name: &str) -> Option<u64> {
    number(text, name).map(|kib| kib.saturating_mul(1024))
}

/// The first word after `name` in the line that begins with it.
fn number(text: &str, name: &str) -> Option<u64> {
    let rest = text.lines().find_map(|line| line.strip_prefix(name).filter(|rest| rest.starts_with(char::is_whitespace)))?;
    rest.split_whitespace().next()?.parse().ok()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cgroup_counts_what_the_kernel_cannot_drop() {
        let free = |limit_bytes, stat: &str| Limit::of_cgroup(&Cgroup { limit_bytes, stat: stat.into() }).free_bytes;
        assert_eq!(free(9000, "anon_thp 7\nanon 1000\nfile 7000\nshmem 500\n"), 7500);
        assert_eq!(free(900, "anon 1000\n"), 0);
        assert_eq!(free(9000, "rss 1\nshmem 1\ntotal_rss 2000\ntotal_shmem 100\n"), 6900);
    }

    #[test]
    fn a_cpuset_limits_the_machine_to_its_numa_nodes() {
        let machine = Limit::new("the machine's memory", 100 << 10).less(10 << 10);
        let node = |id| format!("Node {id} MemTotal:   25 kB\nNode {id} MemFree:  4 kB\nNode {id} Inactive(file): 6 kB\n");
        let allowed = Limit { name: "the allowed NUMA nodes' memory", bytes: 50 << 10, free_bytes: 20 << 10 };
        assert_eq!(machine.within_numa_nodes(allowed.name, &[node(1), node(12)]), allowed);
        assert_eq!(machine.within_numa_nodes(allowed.name, &[]), machine);
    }

    #[test]
    fn soft_resource_limits_count() {
        let limits =
            "Max data size             10240     unlimited   bytes\nMax address space         unlimited unlimited   bytes\n";
        let [data, address_space] = resource_limits(limits, || "VmSize:\t 90 kB\nVmData:\t 4 kB\n".into());
        assert_eq!((data, address_space), (Some(Limit { name: "RLIMIT_DATA", bytes: 10_240, free_bytes: 6144 }), None));
    }

    #[test]
    fn more_than_the_machine_has_is_refused() {
        assert!(check(Limit::machine().unwrap().bytes).unwrap_err().to_string().starts_with("not enough memory: it needs"));
        assert_eq!(check(UNCHECKED_BYTES_MAX + 1), Ok(()));
    }
}
