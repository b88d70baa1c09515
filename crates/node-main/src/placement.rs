//! Binds this process to the CPUs of its rank, before it allocates weights or KV.

use std::process::ExitCode;

use millrace_host::Limit;
use millrace_host::topology::{self, IdList, Topology};
use millrace_model::ranks::child_rank;
use millrace_options::placement::{self, BindFlags};
use millrace_options::{EngineFlags, HostFlags, NodeFlags};
use millrace_telemetry::fatal;
use millrace_types::message::Role;

/// The share of a NUMA node's free memory that bound weights may take. Other memory that lands there first must not crowd them out.
const BOUND_PERCENT_MAX: u64 = 75;

/// Also sets the node's threads, if no flag has. Every rank of a host runs this with the same flags, and comes to the same
/// placement. An error has been reported.
pub(crate) fn apply(role: Role, node: &mut NodeFlags, binding: &BindFlags, on: (&EngineFlags, &HostFlags)) -> Result<(), ExitCode> {
    bind_rank(node, binding, on).map_err(|reason| {
        fatal(node.log, &format!("{}-node {}: {reason}", role.as_str(), node.name));
        ExitCode::FAILURE
    })
}

fn bind_rank(node: &mut NodeFlags, binding: &BindFlags, (engine, hosts): (&EngineFlags, &HostFlags)) -> Result<(), String> {
    // A host has some of a node's ranks, or all ranks of some data-parallel nodes.
    let parallel = engine.parallel;
    let node_ranks = usize::from(parallel.tensor_parallel_size) * usize::from(parallel.pipeline_parallel_size);
    let (own_ranks, nodes, nodes_before) = match hosts.data_rank {
        Some(rank) => (node_ranks, rank.per_host, rank.local_index()),
        None => ((node_ranks / usize::from(hosts.nnodes).max(1)).max(1), 1, 0),
    };
    let host_ranks = own_ranks * nodes;

    let topology = Topology::of_process();
    let (placer, mut ranks);
    if let Some(first) = engine.device.cuda {
        placer = binding.placer(topology);
        let has_choice = topology.numa_nodes().len() > 1;
        let numa_node = |ordinal| millrace_model::device::pci_address(ordinal).and_then(|at| topology::numa_node_of_device(&at));
        let gpu = |rank| first.saturating_add(rank);
        let gpus = (0..host_ranks).map(gpu).map(|ordinal| (ordinal, has_choice.then(|| numa_node(ordinal)).flatten()));
        ranks = placer.gpu_ranks(&Vec::from_iter(gpus))?;
    } else {
        placer = binding.placer_with_variables(topology, placement::variable)?;
        ranks = placer.cpu_ranks(host_ranks)?;
    }

    // Ranks wait for each other in every layer, so more threads for one of them would gain nothing.
    if node.threads == 0 {
        node.threads = host_ranks * ranks.iter().map(|rank| rank.threads).min().unwrap_or(1);
    }
    ranks.iter_mut().for_each(|rank| rank.threads = (node.threads / host_ranks).max(1));
    let own = &ranks[nodes_before * own_ranks..][..own_ranks];
    node.placement = placer.report(own, engine.device.cuda.is_some());

    let cpus = &own[child_rank().unwrap_or(0) % own_ranks].cpus;
    if *cpus == topology.cpus() {
        return Ok(());
    }
    topology::bind(cpus).map_err(|error| format!("binding to CPUs {cpus}: {error}; --no-numa-bind starts without that"))?;

    let numa_nodes = topology.numa_nodes_of(cpus);
    let has_remote_memory = numa_nodes.iter().count() < topology.numa_nodes().len();
    if has_remote_memory && engine.device.cuda.is_none() {
        let sharing_ranks = ranks.iter().filter(|rank| topology.numa_nodes_of(&rank.cpus) == numa_nodes).count();
        bind_weights(&numa_nodes, sharing_ranks);
        node.placement.weight_nodes = Some(numa_nodes);
    }
    Ok(())
}

/// Keeps this rank's weights on `numa_nodes`, as far as they fit in its share of their memory.
fn bind_weights(numa_nodes: &IdList, sharing_ranks: usize) {
    let Some(machine) = Limit::machine() else { return };
    let free_bytes = machine.within("the rank's NUMA nodes", numa_nodes).free_bytes;
    let bytes_max = free_bytes / 100 * BOUND_PERCENT_MAX / sharing_ranks as u64;
    millrace_simd::numa::bind_weights(&Vec::from_iter(numa_nodes.iter()), bytes_max);
}
