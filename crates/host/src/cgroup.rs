//! The memory limit of this process's control group, under cgroup v1 or v2.

use std::fs::read_to_string;
use std::path::Path;

/// cgroup v1 writes "no limit" as `i64::MAX`, rounded down to a page.
const UNLIMITED_MIN: u64 = 1 << 62;

/// The group with the lowest limit, among this process's group and its ancestors.
pub(crate) struct Cgroup {
    pub(crate) limit_bytes: u64,
    /// The contents of its `memory.stat`.
    pub(crate) stat: String,
}

impl Cgroup {
    /// `None` when no group has a limit.
    pub(crate) fn own() -> Option<Self> {
        Self::find(Path::new("/sys/fs/cgroup"), &read_to_string("/proc/self/cgroup").ok()?)
    }

    fn find(mount: &Path, membership: &str) -> Option<Self> {
        let group_of = |controller: &str| {
            let mut lines = membership.lines().filter_map(|line| line.split_once(':')?.1.split_once(':'));
            lines.find(|(controllers, _)| controllers.split(',').any(|name| name == controller)).map(|(_, group)| group)
        };
        let (root, group, file) = match group_of("memory") {
            Some(group) => (mount.join("memory"), group, "memory.limit_in_bytes"),
            None => (mount.to_owned(), group_of("")?, "memory.max"),
        };
        // A container without a cgroup namespace sees the host's path, but has its own group mounted at the root.
        let dirs = Path::new(group.trim_start_matches('/')).ancestors().map(|group| root.join(group));
        let limits = dirs.filter_map(|dir| Some((read_to_string(dir.join(file)).ok()?.trim().parse::<u64>().ok()?, dir)));
        let (limit_bytes, dir) = limits.filter(|(limit, _)| *limit < UNLIMITED_MIN).min()?;
        Some(Self { limit_bytes, stat: read_to_string(dir.join("memory.stat")).unwrap_or_default() })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn limit(membership: &str, files: &[(&str, &str)]) -> Option<u64> {
        let mount = tempfile::tempdir().unwrap();
        for (name, text) in files {
            let path = mount.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        }
        Cgroup::find(mount.path(), membership).map(|group| group.limit_bytes)
    }

    #[test]
    fn v2_takes_the_lowest_limit_on_the_path() {
        assert_eq!(limit("0::/\n", &[("memory.max", "500")]), Some(500));
        assert_eq!(limit("0::/\n", &[("memory.max", "max")]), None);
        let nested = [("a/memory.max", "300"), ("a/b/memory.max", "max"), ("a/b/c/memory.max", "400"), ("x/memory.max", "1")];
        assert_eq!(limit("0::/a/b/c\n", &nested), Some(300));
    }

    #[test]
    fn v1_is_found_on_the_host_and_in_a_container() {
        let membership = "5:cpu,cpuacct:/x\n4:memory:/pod:a\n0::/\n";
        let unlimited = ("memory/memory.limit_in_bytes", "9223372036854771712");
        assert_eq!(limit(membership, &[unlimited]), None);
        assert_eq!(limit(membership, &[unlimited, ("memory/pod:a/memory.limit_in_bytes", "700")]), Some(700));
        assert_eq!(limit(membership, &[("memory/memory.limit_in_bytes", "800")]), Some(800));
    }
}
