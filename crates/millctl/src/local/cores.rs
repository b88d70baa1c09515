//! Divides the machine's cores and NUMA nodes among the nodes that a launcher starts.

use millrace_host::topology::Topology;
use millrace_options::placement::BindFlags;

/// A node to be started.
#[derive(Clone, Copy, Debug)]
pub struct Demand {
    /// Its processes on this machine.
    pub ranks: usize,
    pub is_on_gpus: bool,
}

/// What the launcher was told about cores.
pub struct Settings<'a> {
    pub binding: &'a BindFlags,
    /// `--threads`; 0 if it was not given.
    pub threads: usize,
    /// The core group, if nodes with the same CPUs may each use them all.
    pub core_group: Option<u64>,
    /// Reads a variable of the environment.
    pub variable: fn(&str) -> Option<String>,
}

/// The flags of each of `nodes`.
pub fn flags(topology: &Topology, settings: &Settings<'_>, nodes: &[Demand]) -> Result<Vec<Vec<String>>, String> {
    // Engines that wait for one another's cores are slower than engines with fewer threads.
    let all_ranks: usize = nodes.iter().map(|node| node.ranks).sum();
    let share = (topology.cores_of(&topology.cpus()).min(topology.parallelism()) / all_ranks.max(1)).max(1);
    let gpu_threads = topology.numa_nodes().into_iter().map(|node| topology.cores_on(node)).fold(share, usize::min);
    let cpu_threads_max = if nodes.iter().any(|node| node.is_on_gpus) { share } else { usize::MAX };

    let mut cpu_nodes = cpu_nodes(topology, settings, nodes)?.into_iter();
    let node_flags = |node: &Demand| {
        let (rank_threads, words) = if node.is_on_gpus {
            // Only the node can ask the driver where its GPUs are.
            (gpu_threads, settings.binding.words())
        } else {
            let (threads, words) = cpu_nodes.next().expect("each CPU node is placed");
            (threads.min(cpu_threads_max), words)
        };
        let threads = if settings.threads > 0 { settings.threads } else { rank_threads * node.ranks };
        [vec![format!("--threads={threads}")], words].concat()
    };
    Ok(nodes.iter().map(node_flags).collect())
}

/// For each of `nodes` that is on CPUs: the threads of each of its ranks, and its other flags.
fn cpu_nodes(topology: &Topology, settings: &Settings<'_>, nodes: &[Demand]) -> Result<Vec<(usize, Vec<String>)>, String> {
    let sizes = Vec::from_iter(nodes.iter().filter(|node| !node.is_on_gpus).map(|node| node.ranks));
    if sizes.is_empty() {
        return Ok(Vec::new());
    }
    let placer = settings.binding.placer_with_variables(topology, settings.variable)?;
    let mut placed = placer.cpu_ranks(sizes.iter().sum())?;

    // The router keeps the nodes of a core group from computing at once, so each can have the threads of a single rank.
    let alone = placer.cpu_ranks(1)?.remove(0);
    let are_single_ranks = nodes.len() > 1 && nodes.iter().all(|node| node.ranks == 1 && !node.is_on_gpus);
    let share_cpus = placed.iter().all(|rank| rank.cpus == alone.cpus);
    let core_group = settings.core_group.filter(|_| are_single_ranks && share_cpus && settings.threads == 0);
    if core_group.is_some() {
        placed.fill(alone);
    }

    let mut placed = placed.into_iter();
    let node = |ranks: &usize| {
        let own = Vec::from_iter(placed.by_ref().take(*ranks));
        let mut words = Vec::from_iter(core_group.map(|group| format!("--core-group={group}")));
        if placer.is_off() {
            words.push("--no-numa-bind".into());
        } else if !placer.is_trivial() {
            // A node that knew only its own ranks would place them on the CPUs of the others.
            words.extend(own.iter().map(|rank| format!("--numa-bind-cpus={}", rank.cpus)));
        }
        words.extend((sizes.len() > 1).then(|| format!("--nodes-per-host={}", sizes.len())));
        (own.iter().map(|rank| rank.threads).min().unwrap_or(1), words)
    };
    Ok(sizes.iter().map(node).collect())
}

#[cfg(test)]
mod tests {
    use millrace_host::topology::IdList;

    use super::*;

    /// `nodes` has each node's ranks; a negative number stands for ranks on GPUs. The machine has 12 cores with SMT.
    fn divide(numa_nodes: usize, threads: usize, nodes: &[isize]) -> Vec<String> {
        let topology = Topology::new((0..12).map(|core| (IdList::from_iter([2 * core, 2 * core + 1]), core * numa_nodes / 12)), 24);
        let settings = Settings { binding: &BindFlags::default(), threads, core_group: Some(7), variable: |_| None };
        let nodes = Vec::from_iter(nodes.iter().map(|ranks| Demand { ranks: ranks.unsigned_abs(), is_on_gpus: *ranks < 0 }));
        let short = |flags: Vec<String>| flags.join(" ").replace("--numa-bind-cpus=", "@").replace(" --nodes-per-host=2", "");
        flags(&topology, &settings, &nodes).unwrap().into_iter().map(short).collect()
    }

    #[test]
    fn single_ranks_share_one_numa_node_and_divide_several() {
        assert_eq!(divide(1, 0, &[1, 1]), ["--threads=12 --core-group=7"; 2]);
        assert_eq!(divide(2, 0, &[1, 1]), ["--threads=6 @0-11", "--threads=6 @12-23"]);
        assert_eq!(divide(2, 0, &[2]), ["--threads=12 @0-11 @12-23"]);
        assert_eq!(divide(4, 0, &[2, 2]), ["--threads=6 @0-5 @6-11", "--threads=6 @12-17 @18-23"]);
    }

    #[test]
    fn threads_are_divided_by_ranks() {
        let threads = |asked, nodes: &[isize]| Vec::from_iter(divide(1, asked, nodes).iter().map(|flags| flags[..11].to_owned()));
        assert_eq!(threads(0, &[2, 4]), ["--threads=4", "--threads=8"]);
        assert_eq!(threads(3, &[1, 1]), ["--threads=3", "--threads=3"]);
        assert_eq!(threads(0, &[-1, 2]), ["--threads=4", "--threads=8"]);
        assert_eq!(divide(2, 0, &[-1]), ["--threads=6"], "a GPU's rank keeps to one NUMA node");
    }
}
