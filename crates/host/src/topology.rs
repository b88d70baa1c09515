//! The cores and NUMA nodes that this process may use, from sysfs and its affinity mask.
//!
//! The kernel prefers the NUMA node of the thread that first writes a page, so a process is bound to its CPUs before it allocates.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::read_to_string;
use std::path::Path;
use std::str::FromStr;
use std::sync::LazyLock;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::{fmt, io};

use rustix::thread::{CpuSet, Pid, sched_getaffinity, sched_setaffinity};

const SYSTEM: &str = "/sys/devices/system";

/// Whether [`bind`] has narrowed the affinity mask.
static IS_BOUND: AtomicBool = AtomicBool::new(false);

/// Numbers of CPUs or of NUMA nodes, written as the kernel lists them: `0-3,8`.
#[derive(Clone, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct IdList(BTreeSet<usize>);

impl IdList {
    /// In ascending order.
    pub fn iter(&self) -> impl Iterator<Item = usize> {
        self.0.iter().copied()
    }

    /// Whether `id` is listed.
    #[must_use]
    pub fn contains(&self, id: usize) -> bool {
        self.0.contains(&id)
    }

    fn read(path: &Path) -> Option<Self> {
        read_to_string(path).ok()?.parse().ok()
    }

    fn mask(&self) -> CpuSet {
        let mut mask = CpuSet::new();
        self.iter().filter(|cpu| *cpu < CpuSet::MAX_CPU).for_each(|cpu| mask.set(cpu));
        mask
    }
}

impl FromIterator<usize> for IdList {
    fn from_iter<T: IntoIterator<Item = usize>>(ids: T) -> Self {
        Self(ids.into_iter().collect())
    }
}

impl FromStr for IdList {
    type Err = &'static str;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let range = |part: &str| {
            let (first, last) = part.split_once('-').unwrap_or((part, part));
            let (first, last): (u16, u16) = (first.trim().parse().ok()?, last.trim().parse().ok()?);
            (first <= last).then_some(usize::from(first)..=usize::from(last))
        };
        let ranges: Option<Vec<_>> = text.split(',').map(range).collect();
        ranges.map(|ranges| ranges.into_iter().flatten().collect()).ok_or("expected numbers and ranges, such as 0-15,32-47")
    }
}

impl fmt::Display for IdList {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let ids = Vec::from_iter(self.iter());
        let range = |run: &[usize]| match run {
            [first, .., last] => format!("{first}-{last}"),
            _ => run[0].to_string(),
        };
        f.write_str(&Vec::from_iter(ids.chunk_by(|id, next| id + 1 == *next).map(range)).join(","))
    }
}

/// A physical core.
#[derive(Clone, Debug, PartialEq, Eq)]
struct Core {
    /// Its hardware threads that the process may use.
    cpus: IdList,
    numa_node: usize,
}

/// The part of a machine that a process may compute on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Topology {
    cores: Vec<Core>,
    /// How many threads can run at once under the affinity mask and the cgroup's CPU quota.
    parallelism: usize,
}

impl Topology {
    /// That of this process before any call of [`bind`].
    #[must_use]
    pub fn of_process() -> &'static Self {
        static OWN: LazyLock<Topology> = LazyLock::new(|| {
            let parallelism = std::thread::available_parallelism().map_or(1, usize::from);
            let allowed = match sched_getaffinity(None) {
                Ok(mask) => (0..CpuSet::MAX_CPU).filter(|cpu| mask.is_set(*cpu)).collect(),
                Err(_) => (0..parallelism).collect(),
            };
            Topology::read(Path::new(SYSTEM), &allowed, parallelism)
        });
        &OWN
    }

    /// Each of `cores` has its CPUs and its NUMA node.
    pub fn new(cores: impl IntoIterator<Item = (IdList, usize)>, parallelism: usize) -> Self {
        let cores = Vec::from_iter(cores.into_iter().map(|(cpus, numa_node)| Core { cpus, numa_node }));
        assert!(!cores.is_empty() && parallelism > 0, "a process runs somewhere");
        Self { cores, parallelism }
    }

    /// Where sysfs is missing, as in some sandboxes, each CPU counts as a core of NUMA node 0.
    fn read(system: &Path, allowed: &IdList, parallelism: usize) -> Self {
        let nodes = IdList::read(&system.join("node/online")).unwrap_or_default();
        let cpus_of = |node| Some((node, IdList::read(&system.join(format!("node/node{node}/cpulist")))?));
        let nodes = Vec::from_iter(nodes.iter().filter_map(cpus_of));

        let mut cores = BTreeMap::<(usize, IdList), IdList>::new();
        for cpu in allowed.iter() {
            let siblings = IdList::read(&system.join(format!("cpu/cpu{cpu}/topology/thread_siblings_list")));
            let node = nodes.iter().find(|(_, cpus)| cpus.contains(cpu)).map_or(0, |(node, _)| *node);
            cores.entry((node, siblings.unwrap_or_else(|| IdList::from_iter([cpu])))).or_default().0.insert(cpu);
        }
        Self::new(cores.into_iter().map(|((node, _), cpus)| (cpus, node)), parallelism)
    }

    /// How many threads can run at once under the affinity mask and the cgroup's CPU quota.
    #[must_use]
    pub const fn parallelism(&self) -> usize {
        self.parallelism
    }

    /// All CPUs.
    #[must_use]
    pub fn cpus(&self) -> IdList {
        self.cores.iter().flat_map(|core| core.cpus.iter()).collect()
    }

    /// The NUMA nodes that have any of the CPUs, in ascending order.
    #[must_use]
    pub fn numa_nodes(&self) -> Vec<usize> {
        self.numa_nodes_of(&self.cpus()).iter().collect()
    }

    /// The number of physical cores of a NUMA node.
    #[must_use]
    pub fn cores_on(&self, numa_node: usize) -> usize {
        self.cores.iter().filter(|core| core.numa_node == numa_node).count()
    }

    /// The CPUs of a NUMA node; `None` if the process may use none of them.
    #[must_use]
    pub fn cpus_of(&self, numa_node: usize) -> Option<IdList> {
        let own = self.cores.iter().filter(|core| core.numa_node == numa_node);
        Some(IdList::from_iter(own.flat_map(|core| core.cpus.iter()))).filter(|cpus| !cpus.0.is_empty())
    }

    /// The number of physical cores that `cpus` lie on.
    #[must_use]
    pub fn cores_of(&self, cpus: &IdList) -> usize {
        self.under(cpus).count()
    }

    /// The NUMA nodes that `cpus` lie on.
    #[must_use]
    pub fn numa_nodes_of(&self, cpus: &IdList) -> IdList {
        self.under(cpus).map(|core| core.numa_node).collect()
    }

    fn under(&self, cpus: &IdList) -> impl Iterator<Item = &Core> {
        self.cores.iter().filter(|core| core.cpus.iter().any(|cpu| cpus.contains(cpu)))
    }
}

/// Keeps all threads of this process to `cpus`. Later threads and child processes inherit that.
///
/// # Errors
/// The kernel refuses the mask.
pub fn bind(cpus: &IdList) -> io::Result<()> {
    // The topology is read once, and must be read before the mask narrows.
    let _ = Topology::of_process();
    let mask = cpus.mask();
    sched_setaffinity(None, &mask)?;
    IS_BOUND.store(true, Relaxed);

    for task in std::fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
        let Some(thread) = task.file_name().to_str().and_then(|id| Pid::from_raw(id.parse().ok()?)) else { continue };
        match sched_setaffinity(Some(thread), &mask) {
            Ok(()) | Err(rustix::io::Errno::SRCH) => {}
            Err(error) => return Err(error.into()),
        }
    }
    Ok(())
}

/// Runs `start` with [`bind`] undone for the calling thread, so that a process that it starts can choose among all CPUs.
///
/// # Errors
/// The kernel refuses the mask, or `start` fails.
pub fn unbound<T>(start: impl FnOnce() -> io::Result<T>) -> io::Result<T> {
    let all = Topology::of_process().cpus().mask();
    let Some(own) = sched_getaffinity(None).ok().filter(|_| IS_BOUND.load(Relaxed)) else { return start() };
    sched_setaffinity(None, &all)?;
    let started = start();
    sched_setaffinity(None, &own)?;
    started
}

/// The NUMA node of a PCI device, by an address such as `0000:17:00.0`. `None` where the firmware does not tell.
#[must_use]
pub fn numa_node_of_device(address: &str) -> Option<usize> {
    read_to_string(format!("/sys/bus/pci/devices/{address}/numa_node")).ok()?.trim().parse().ok()
}

/// The share of this process's anonymous memory that lies outside the NUMA `nodes`, in percent. `None` where the system does not tell.
#[must_use]
pub fn remote_percent(nodes: &IdList) -> Option<u64> {
    remote_percent_in(&read_to_string("/proc/self/numa_maps").ok()?, nodes)
}

/// Each line of `numa_maps` is a mapping, with a field such as `N1=512` for its pages on each NUMA node.
fn remote_percent_in(numa_maps: &str, nodes: &IdList) -> Option<u64> {
    let mut all_pages = 0;
    let mut remote_pages = 0;
    for field in numa_maps.lines().filter(|line| !line.contains(" file=")).flat_map(str::split_whitespace) {
        let Some((node, pages)) = field.strip_prefix('N').and_then(|field| field.split_once('=')) else { continue };
        let pages: u64 = pages.parse().ok()?;
        all_pages += pages;
        if !nodes.contains(node.parse().ok()?) {
            remote_pages += pages;
        }
    }
    (remote_pages * 100).checked_div(all_pages)
}

/// The NUMA nodes that have memory.
fn memory_nodes(system: &Path) -> IdList {
    IdList::read(&system.join("node/has_memory")).unwrap_or_default()
}

/// The NUMA nodes with memory that this process may allocate on.
fn allowed_nodes() -> &'static IdList {
    static ALLOWED: LazyLock<IdList> = LazyLock::new(|| {
        let status = read_to_string("/proc/self/status").unwrap_or_default();
        let listed = status.lines().find_map(|line| line.strip_prefix("Mems_allowed_list:")?.parse::<IdList>().ok());
        let all = memory_nodes(Path::new(SYSTEM));
        all.iter().filter(|node| listed.as_ref().is_none_or(|listed| listed.contains(*node))).collect()
    });
    &ALLOWED
}

/// Those of `nodes` that have CPUs.
fn with_cpus(system: &Path, nodes: &IdList) -> IdList {
    nodes.iter().filter(|node| IdList::read(&system.join(format!("node/node{node}/cpulist"))).is_some()).collect()
}

/// The `meminfo` of each of these NUMA nodes.
pub(crate) fn meminfos(nodes: &IdList) -> Vec<String> {
    nodes.iter().filter_map(|node| read_to_string(format!("{SYSTEM}/node/node{node}/meminfo")).ok()).collect()
}

/// The NUMA nodes that this process may allocate on, if a cpuset keeps it from others.
pub(crate) fn confined_to() -> Option<&'static IdList> {
    static IS_CONFINED: LazyLock<bool> = LazyLock::new(|| *allowed_nodes() != memory_nodes(Path::new(SYSTEM)));
    IS_CONFINED.then(allowed_nodes)
}

/// The allowed NUMA nodes that have CPUs, if some allowed ones have none.
pub(crate) fn beside_cpus() -> Option<IdList> {
    Some(with_cpus(Path::new(SYSTEM), allowed_nodes())).filter(|nodes| nodes != allowed_nodes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn list(text: &str) -> IdList {
        text.parse().unwrap()
    }

    #[test]
    fn lists_are_read_and_written_as_the_kernel_does() {
        assert_eq!(list("8, 0-2,3,10-11\n").to_string(), "0-3,8,10-11");
        for wrong in ["", "3-1", "0,", "-1", "0|1", "a", "0-99999999999"] {
            assert!(wrong.parse::<IdList>().is_err(), "{wrong}");
        }
    }

    #[test]
    fn only_anonymous_pages_count_as_remote() {
        let maps = "55d0 default file=/opt/decode-node mapped=900 N1=900 kernelpagesize_kB=4\n\
                    7f00 default anon=300 dirty=300 N0=200 N1=100 kernelpagesize_kB=4\n\
                    7f80 bind:0 anon=100 dirty=100 N0=100 kernelpagesize_kB=4\n\
                    7fc0 default\n";
        assert_eq!(remote_percent_in(maps, &list("0")), Some(25));
        assert_eq!(remote_percent_in(maps, &list("0-1")), Some(0));
        assert_eq!(remote_percent_in("", &list("0")), None);
    }

    #[test]
    fn siblings_are_one_core_and_the_mask_hides_the_rest() {
        let system = tempfile::tempdir().unwrap();
        let write = |name: &str, text: &str| {
            let path = system.path().join(name);
            std::fs::create_dir_all(path.parent().unwrap()).unwrap();
            std::fs::write(path, format!("{text}\n")).unwrap();
        };
        let bare = Topology::read(system.path(), &list("0-7"), 8);
        assert_eq!((bare.cores_of(&bare.cpus()), bare.numa_nodes_of(&bare.cpus())), (8, list("0")));

        // Two sockets of two cores with two threads, and a node of memory alone, as a GH200 has for its GPU.
        write("node/online", "0-2");
        for (node, cpus) in ["0-1,4-5", "2-3,6-7", ""].into_iter().enumerate() {
            write(&format!("node/node{node}/cpulist"), cpus);
        }
        for cpu in 0..8 {
            write(&format!("cpu/cpu{cpu}/topology/thread_siblings_list"), &format!("{},{}", cpu % 4, cpu % 4 + 4));
        }
        let whole = Topology::read(system.path(), &list("0-7"), 8);
        assert_eq!((whole.cores_of(&whole.cpus()), whole.numa_nodes_of(&whole.cpus())), (4, list("0-1")));
        assert_eq!((whole.cpus_of(1), whole.cpus_of(2)), (Some(list("2-3,6-7")), None));
        assert_eq!(with_cpus(system.path(), &list("0-2")), list("0-1"));

        let masked = Topology::read(system.path(), &list("0,4-5"), 3);
        assert_eq!((masked.cores_of(&whole.cpus()), masked.cpus_of(0), masked.cpus_of(1)), (2, Some(list("0,4-5")), None));
    }
}
