//! How much memory this process may still take: what only makes it faster must not have it killed.

use std::fs::read_to_string;

use crate::memory::cgroup::Cgroup;

/// Bytes of it; `None` where the system does not tell. Small files are read. A container also keeps `pool_bytes` for the unused KV pool.
pub(crate) fn free_bytes(pool_bytes: u64) -> Option<u64> {
    let (limit, stat) = Cgroup::own().map(|group| (group.limit_bytes.saturating_sub(pool_bytes), group.stat)).unzip();
    free(&read_to_string("/proc/meminfo").unwrap_or_default(), limit, &stat.unwrap_or_default())
}

/// The machine's physical memory.
pub(crate) fn total_bytes() -> Option<u64> {
    number(&read_to_string("/proc/meminfo").ok()?, "MemTotal:").map(|kib| kib.saturating_mul(1024))
}

/// What the machine has and what the container's limit leaves, whichever is less. Files in memory count as free: the system drops them.
fn free(machine: &str, limit: Option<u64>, container: &str) -> Option<u64> {
    let machine = number(machine, "MemAvailable:").map(|kib| kib.saturating_mul(1024));
    let held = number(container, "anon").or_else(|| number(container, "total_rss")); // cgroup v2, v1
    let left = limit.zip(held).map(|(limit, held)| limit.saturating_sub(held));
    machine.into_iter().chain(left).min()
}

fn number(text: &str, name: &str) -> Option<u64> {
    let mut lines = text.lines().map(str::split_whitespace);
    lines.find_map(|mut words| (words.next() == Some(name)).then(|| words.next()?.parse().ok())?)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_lower_of_machine_and_container_counts() {
        let (machine, container) = ("MemTotal:  900 kB\nMemAvailable:  500 kB\n", "anon 1000\nfile 7000\n");
        assert_eq!(free(machine, None, container), Some(500 * 1024));
        assert_eq!(free(machine, Some(9000), container), Some(8000));
        assert_eq!(free(machine, Some(900), container), Some(0), "more than the limit is held");
        assert_eq!(free(machine, Some(9000), "rss 1\ntotal_rss 2000\n"), Some(7000));
        assert_eq!(free("", None, ""), None);
        assert!(!cfg!(target_os = "linux") || free_bytes(0).is_some());
    }
}
