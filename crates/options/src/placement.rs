//! Decides which CPUs each rank of a host runs on, and how many compute threads it gets.
//!
//! A rank reads its weights in every step, and memory of another socket is slower. So a rank is bound to a NUMA node before it
//! loads them. The rules here read no file: they get a [`Topology`].

use clap::Args;
use millrace_host::topology::{IdList, Topology};

/// A rank with so many cores leaves one to the threads of the network and the scheduler. Every parallel section would otherwise
/// wait for the compute thread that they have displaced.
const SPARE_CORE_FROM: usize = 32;
/// Ranks are not bound by default where one would keep less than this share of its cores, in percent.
const KEPT_PERCENT_MIN: usize = 75;
/// A bound rank with more of its memory on other NUMA nodes gets a warning.
const REMOTE_PERCENT_MAX: u64 = 10;

const THREADS_BIND: &str = "VLLM_CPU_OMP_THREADS_BIND";
const RESERVED_CORES: &str = "VLLM_CPU_NUM_OF_RESERVED_CPU";
const VISIBLE_NODES: &str = "CPU_VISIBLE_MEMORY_NODES";

/// The flags that bind ranks to CPUs.
#[derive(Args, Clone, Debug, Default)]
pub struct BindFlags {
    /// Keep each rank to one NUMA node, also if that leaves cores idle [default: a GPU's rank keeps to the GPU's node, and several CPU
    /// ranks divide the nodes]
    #[arg(long)]
    pub numa_bind: bool,
    /// Let every rank run on all CPUs
    #[arg(long, conflicts_with_all = ["numa_bind", "numa_bind_nodes", "numa_bind_cpus"])]
    pub no_numa_bind: bool,
    /// The NUMA node of each GPU, or of each CPU rank of this host, such as 0 0 1 1; a shorter list repeats
    #[arg(long, value_name = "NODE", num_args = 1.., value_delimiter = ',')]
    pub numa_bind_nodes: Vec<usize>,
    /// The CPUs of each GPU, or of each CPU rank of this host, such as 0-15 16-31; a shorter list repeats. Overrides --numa-bind-nodes
    #[arg(long, value_name = "CPUS", num_args = 1..)]
    pub numa_bind_cpus: Vec<IdList>,
}

/// How ranks are bound.
#[derive(Clone, Debug, PartialEq, Eq)]
enum Binding {
    /// Ranks divide the NUMA nodes where that costs few cores.
    Default,
    Off,
    /// Each rank keeps to one NUMA node.
    Strict,
    /// With the setting that lists them.
    Nodes(Vec<usize>, &'static str),
    Cpus(Vec<IdList>, &'static str),
}

/// The settings of a host's ranks, on its topology.
#[derive(Clone, Debug)]
pub struct Placer<'a> {
    topology: &'a Topology,
    binding: Binding,
    reserved_cores: Option<usize>,
}

/// Where a rank runs.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Placement {
    /// All of the topology's for a rank that is not bound.
    pub cpus: IdList,
    /// Its compute threads, unless `--threads` gives them.
    pub threads: usize,
}

/// What a node says of its placement in its log and to `millctl doctor`.
#[derive(Clone, Debug, Default)]
pub struct Report {
    /// Threads, CPUs and NUMA nodes of each rank.
    pub summary: String,
    /// What is slow about it, and the cure.
    pub warning: Option<(String, String)>,
    /// The NUMA nodes on which the weights of this process belong, if it is bound to some of the machine's.
    pub weight_nodes: Option<IdList>,
}

impl Report {
    /// A warning if much of this process's memory lies outside its NUMA nodes. Call it when the weights are loaded.
    #[must_use]
    pub fn remote_weights(&self) -> Option<(String, String)> {
        let nodes = self.weight_nodes.as_ref()?;
        let percent = millrace_host::topology::remote_percent(nodes).filter(|percent| *percent > REMOTE_PERCENT_MAX)?;
        let what =
            format!("{percent}% of a rank's memory lies outside its NUMA node {nodes}, so it reads weights from remote memory");
        let cure = "give its container the capability SYS_NICE, which lets it bind memory, or drop the page cache before it starts";
        Some((what, cure.into()))
    }
}

impl BindFlags {
    /// By these flags alone. That is for ranks on GPUs, to which vLLM's variables do not apply.
    #[must_use]
    pub fn placer<'a>(&self, topology: &'a Topology) -> Placer<'a> {
        Placer { topology, binding: self.binding().unwrap_or(Binding::Default), reserved_cores: None }
    }

    /// For ranks on CPUs. A flag overrides vLLM's variables, which `variable` reads.
    ///
    /// # Errors
    /// A variable has a wrong value.
    pub fn placer_with_variables<'a>(
        &self,
        topology: &'a Topology,
        variable: impl Fn(&str) -> Option<String>,
    ) -> Result<Placer<'a>, String> {
        let wrong = |name: &str, text: &str, expected: &str| format!("{name} is `{text}`; expected {expected}");
        let count = |text: String| text.parse().map_err(|_| wrong(RESERVED_CORES, &text, "a number of cores"));
        let reserved_cores = variable(RESERVED_CORES).map(count).transpose()?;

        let binding = match (self.binding(), variable(THREADS_BIND).as_deref(), variable(VISIBLE_NODES)) {
            (Some(binding), ..) => binding,
            (None, Some("nobind" | "all"), _) => Binding::Off,
            (None, None | Some("auto"), Some(text)) => {
                let nodes: Result<_, _> = text.split(',').map(|node| node.trim().parse()).collect();
                Binding::Nodes(nodes.map_err(|_| wrong(VISIBLE_NODES, &text, "NUMA nodes, such as 0,1"))?, VISIBLE_NODES)
            }
            (None, None, None) => Binding::Default,
            (None, Some("auto"), None) => Binding::Strict,
            (None, Some(text), _) => {
                let lists: Result<_, _> = text.split('|').map(str::parse).collect();
                let expected = "auto, nobind, or the CPUs of each rank, such as 0-15|16-31";
                Binding::Cpus(lists.map_err(|_| wrong(THREADS_BIND, text, expected))?, THREADS_BIND)
            }
        };
        Ok(Placer { topology, binding, reserved_cores })
    }

    /// These flags, as words for a node's command line.
    #[must_use]
    pub fn words(&self) -> Vec<String> {
        let switches = [(self.numa_bind, "--numa-bind"), (self.no_numa_bind, "--no-numa-bind")];
        let switches = switches.into_iter().filter(|(is_on, _)| *is_on).map(|(_, flag)| flag.to_owned());
        let nodes = self.numa_bind_nodes.iter().map(|node| format!("--numa-bind-nodes={node}"));
        switches.chain(nodes).chain(self.numa_bind_cpus.iter().map(|cpus| format!("--numa-bind-cpus={cpus}"))).collect()
    }

    fn binding(&self) -> Option<Binding> {
        if self.no_numa_bind {
            Some(Binding::Off)
        } else if !self.numa_bind_cpus.is_empty() {
            Some(Binding::Cpus(self.numa_bind_cpus.clone(), "--numa-bind-cpus"))
        } else if !self.numa_bind_nodes.is_empty() {
            Some(Binding::Nodes(self.numa_bind_nodes.clone(), "--numa-bind-nodes"))
        } else {
            self.numa_bind.then_some(Binding::Strict)
        }
    }
}

/// A variable of this process; an empty one counts as unset.
#[must_use]
pub fn variable(name: &str) -> Option<String> {
    std::env::var(name).ok().map(|text| text.trim().to_owned()).filter(|text| !text.is_empty())
}

impl Placer<'_> {
    /// Whether the user has turned binding off.
    #[must_use]
    pub fn is_off(&self) -> bool {
        self.binding == Binding::Off
    }

    /// Whether nothing is bound, whatever the ranks: the machine has one NUMA node, and no setting names CPUs.
    #[must_use]
    pub fn is_trivial(&self) -> bool {
        self.binding == Binding::Default && self.topology.numa_nodes().len() == 1
    }

    /// Places so many CPU ranks, which compute at the same time.
    ///
    /// # Errors
    /// A setting names a CPU or a NUMA node that this process may not use.
    pub fn cpu_ranks(&self, ranks: usize) -> Result<Vec<Placement>, String> {
        let unbound = self.with_threads(vec![self.topology.cpus(); ranks]);
        let nodes = self.topology.numa_nodes();
        let cpus_of = |nodes: &[usize]| -> IdList {
            let lists = Vec::from_iter(nodes.iter().filter_map(|node| self.topology.cpus_of(*node)));
            lists.iter().flat_map(IdList::iter).collect()
        };
        // Neighbours share a NUMA node, because the ranks of a node exchange data in every layer.
        let first_node = |rank: usize| rank * nodes.len() / ranks;

        match self.binding {
            Binding::Off => Ok(unbound),
            Binding::Nodes(..) | Binding::Cpus(..) => {
                Ok(self.with_threads((0..ranks).map(|rank| self.listed(rank)).collect::<Result<_, _>>()?))
            }
            Binding::Strict => Ok(self.with_threads((0..ranks).map(|rank| cpus_of(&[nodes[first_node(rank)]])).collect())),
            Binding::Default => {
                let share = |rank| cpus_of(&nodes[first_node(rank)..first_node(rank + 1).max(first_node(rank) + 1)]);
                let bound = self.with_threads((0..ranks).map(share).collect());
                let keeps_cores = |(bound, free): (&Placement, &Placement)| bound.threads * 100 >= free.threads * KEPT_PERCENT_MIN;
                Ok(if bound.iter().zip(&unbound).all(keeps_cores) { bound } else { unbound })
            }
        }
    }

    /// Places the ranks of `gpus`, each with its ordinal, and its NUMA node if the firmware tells it.
    ///
    /// # Errors
    /// As [`Self::cpu_ranks`], or `--numa-bind` cannot tell where a GPU is.
    pub fn gpu_ranks(&self, gpus: &[(usize, Option<usize>)]) -> Result<Vec<Placement>, String> {
        let (all, nodes) = (self.topology.cpus(), self.topology.numa_nodes().len());
        // A container's cpuset may have only a few of its CPUs beside the GPU.
        let has_its_share = |node| self.topology.cores_on(node) * nodes * 100 >= self.topology.cores_of(&all) * KEPT_PERCENT_MIN;

        let cpus = |&(ordinal, node): &(usize, Option<usize>)| {
            let beside = node.and_then(|node| self.topology.cpus_of(node));
            match (&self.binding, beside) {
                (Binding::Nodes(..) | Binding::Cpus(..), _) => self.listed(ordinal),
                (Binding::Default, Some(cpus)) if node.is_some_and(has_its_share) => Ok(cpus),
                (Binding::Strict, Some(cpus)) => Ok(cpus),
                (Binding::Strict, None) if nodes > 1 => Err(format!(
                    "--numa-bind: the system names no NUMA node for GPU {ordinal} that this process may use; set --numa-bind-nodes"
                )),
                _ => Ok(all.clone()),
            }
        };
        Ok(self.with_threads(gpus.iter().map(cpus).collect::<Result<_, _>>()?))
    }

    /// The CPUs of an entry of the setting's list.
    fn listed(&self, index: usize) -> Result<IdList, String> {
        let all = self.topology.cpus();
        match &self.binding {
            Binding::Nodes(nodes, setting) => {
                let (node, usable) = (nodes[index % nodes.len()], self.topology.numa_nodes_of(&all));
                let cpus = self.topology.cpus_of(node);
                cpus.ok_or_else(|| format!("{setting} names NUMA node {node}, and this process has CPUs only on {usable}"))
            }
            Binding::Cpus(lists, setting) => {
                let cpus = &lists[index % lists.len()];
                match cpus.iter().find(|cpu| !all.contains(*cpu)) {
                    Some(cpu) => Err(format!("{setting} names CPU {cpu}, and this process may use only {all}")),
                    None => Ok(cpus.clone()),
                }
            }
            _ => unreachable!("the binding has no list"),
        }
    }

    /// Gives each rank a thread for each of its physical cores: a core's second hardware thread slows a matmul down.
    fn with_threads(&self, ranks: Vec<IdList>) -> Vec<Placement> {
        let place = |(rank, cpus): (usize, &IdList)| {
            let cores = self.topology.cores_of(cpus) / ranks.iter().filter(|other| *other == cpus).count();
            let reserved = self.reserved_of(rank, ranks.len()).unwrap_or_else(|| usize::from(cores >= SPARE_CORE_FROM));
            let threads = cores.saturating_sub(reserved).min(self.topology.parallelism() / ranks.len());
            Placement { cpus: cpus.clone(), threads: threads.max(1) }
        };
        ranks.iter().enumerate().map(place).collect()
    }

    /// A rank's part of the reserved cores, if the user has set their number. As in vLLM, that number is a total for all ranks, the last
    /// ranks give its remainder, and listed CPUs are used whole.
    fn reserved_of(&self, rank: usize, ranks: usize) -> Option<usize> {
        let total = self.reserved_cores?;
        if matches!(self.binding, Binding::Cpus(..)) {
            return Some(0);
        }
        let gives_remainder = rank >= ranks - total % ranks;
        Some(total / ranks + usize::from(gives_remainder))
    }

    /// Describes a node's `ranks` on this host, with the threads that they have got.
    #[must_use]
    pub fn report(&self, ranks: &[Placement], is_on_gpus: bool) -> Report {
        let words = |rank: &Placement| {
            let threads = if rank.threads == 1 { "1 thread".to_owned() } else { format!("{} threads", rank.threads) };
            format!("{threads} on CPUs {} (NUMA node {})", rank.cpus, self.topology.numa_nodes_of(&rank.cpus))
        };
        let summary = Vec::from_iter(ranks.iter().map(words)).join(", ");

        let warning = self.crowding(ranks).or_else(|| self.remote_memory(ranks)).filter(|_| !is_on_gpus);
        Report { summary, warning, weight_nodes: None }
    }

    /// A warning if `--threads` gives a bound rank more threads than it has CPUs.
    fn crowding(&self, ranks: &[Placement]) -> Option<(String, String)> {
        let rank = ranks.iter().find(|rank| rank.cpus != self.topology.cpus() && rank.threads > rank.cpus.iter().count())?;
        let what = format!("a rank has {} threads on CPUs {}, so they wait for one another", rank.threads, rank.cpus);
        Some((what, "lower --threads, or set --no-numa-bind".into()))
    }

    /// A warning if a rank's threads need several NUMA nodes. One that fits in a node is no fault: the kernel tends to keep it there.
    fn remote_memory(&self, ranks: &[Placement]) -> Option<(String, String)> {
        let nodes = |rank: &Placement| self.topology.numa_nodes_of(&rank.cpus);
        let needs_several = |rank: &&Placement| {
            let cores = Vec::from_iter(nodes(rank).iter().map(|node| self.topology.cores_on(node)));
            cores.len() > 1 && cores.iter().all(|cores| *cores < rank.threads)
        };
        let rank = ranks.iter().find(needs_several).filter(|_| !self.is_off())?;

        let size = self.topology.numa_nodes_of(&ranks.iter().flat_map(|rank| rank.cpus.iter()).collect()).iter().count();
        let what = format!("a rank computes on NUMA nodes {}, so it reads much of its weights from remote memory", nodes(rank));
        let cure = format!("set --tensor-parallel-size {size} for a rank on each NUMA node, or accept it with --no-numa-bind");
        Some((what, cure))
    }
}

#[cfg(test)]
mod tests;
