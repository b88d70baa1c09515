//! A model on several ranks, one process each. `forward` says what a rank computes; this module starts and coordinates them.
//!
//! Rank 0 (`leader`) is the node: it has the scheduler, the KV pool's locks, the LM head and the sampler. The first rank of each host
//! starts that host's other ranks and shares its KV memory with them (`crew`). Step messages go down this tree and progress comes back
//! up (`ledger`), over byte streams (`link`). Activations travel through c10d (`worker`) or shared memory (`tensor_group`). Any failure
//! ends all ranks (`fate`).
//!
//! With data parallelism there are several such nodes, whose leaders form a `group` and agree on each pass (`rounds`). Except in
//! [`Rank`], a rank's number counts within its own node.

mod adapters;
mod crew;
mod deferred;
mod fate;
pub(crate) mod follower;
mod group;
mod handshake;
mod head;
mod leader;
mod ledger;
mod link;
mod message;
mod pages;
mod rounds;
mod signals;
mod tables;
mod tensor_group;
#[cfg(test)]
mod tests;
mod worker;

use std::net::IpAddr;
use std::ops::Range;
use std::os::unix::net::UnixStream;
use std::sync::Arc;
use std::time::Duration;
use std::{fmt, io};

use millrace_checkpoint::spec::{Parallel, Rank};
use millrace_options::{DataRank, ParallelFlags};
use millrace_types::message::Ranks;

pub(crate) use self::head::head_shape;
pub(crate) use self::leader::{Gathered, Leader};
pub(crate) use self::rounds::Turn;
use crate::DeviceChoice;

/// Set for the processes that a node starts. It holds their rank.
const RANK_VARIABLE: &str = "MILLRACE_INTERNAL_RANK";

/// Gives an authenticated stream to another host, and this host's address on it.
type Connect = dyn Fn() -> io::Result<(UnixStream, IpAddr)> + Send + Sync;

/// The hosts that a node's ranks run on. By default there is one.
#[derive(Clone)]
pub struct Hosts {
    count: usize,
    index: usize,
    connect: Arc<Connect>,
}

impl Hosts {
    /// This is host `index` of `count`. On host 0 `connect` waits for the next follower, and elsewhere it dials host 0. It gives an
    /// authenticated stream and this host's own address.
    ///
    /// # Panics
    /// When `index` is not below `count`.
    pub fn new(index: usize, count: usize, connect: impl Fn() -> io::Result<(UnixStream, IpAddr)> + Send + Sync + 'static) -> Self {
        assert!(index < count, "host {index} of {count}");
        Self { count, index, connect: Arc::new(connect) }
    }
}

impl Default for Hosts {
    fn default() -> Self {
        Self::new(0, 1, || Err(io::ErrorKind::NotConnected.into()))
    }
}

impl fmt::Debug for Hosts {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "host {} of {}", self.index, self.count)
    }
}

/// The rank of this process, if another rank started it. Its `main` must then call [`crate::args::ComputeArgs::follow`].
#[must_use]
pub fn child_rank() -> Option<usize> {
    std::env::var(RANK_VARIABLE).ok()?.parse().ok()
}

/// Which rank runs where. Each host has an equal run of consecutive ranks.
#[derive(Clone, Debug)]
pub(crate) struct Topology {
    pub(crate) parallel: Parallel,
    hosts: Hosts,
    /// With data parallelism, each node is on one host.
    data_rank: Option<DataRank>,
    timeout: Duration,
}

impl Topology {
    /// `None` for a single rank on a single host.
    pub(crate) fn new(flags: ParallelFlags, hosts: &Hosts) -> Option<Self> {
        let (tensor, pipeline) = (flags.tensor_parallel_size.into(), flags.pipeline_parallel_size.into());
        let parallel = Parallel::new(tensor, pipeline, flags.enable_expert_parallel).with_data(flags.data_parallel_size.into());
        let data_rank = flags.data_rank.or_else(|| DataRank::of(&flags, hosts.index, hosts.count));
        let timeout = Duration::from_secs(flags.rank_timeout.into());
        (parallel.world() > 1 || hosts.count > 1).then(|| Self { parallel, hosts: hosts.clone(), data_rank, timeout })
    }

    pub(crate) fn check(&self) -> Result<(), String> {
        let (ranks, hosts) = (self.parallel.world(), self.hosts.count);
        let data = self.parallel.data;
        match ranks.is_multiple_of(hosts) {
            _ if data > 1 && !data.is_multiple_of(hosts) => Err(format!(
                "--nnodes {hosts} does not divide --data-parallel-size {data}; the tensor ranks of a data-parallel rank must be on one host"
            )),
            true => Ok(()),
            false => Err(format!(
                "--nnodes {hosts} does not divide the number of ranks, which is {ranks} (--tensor-parallel-size times --pipeline-parallel-size)"
            )),
        }
    }

    /// Of this node.
    pub(crate) fn ranks_per_host(&self) -> usize {
        (self.parallel.node_ranks() / self.node_hosts()).max(1)
    }

    /// The data-parallel ranks that share this host.
    pub(crate) fn nodes_per_host(&self) -> usize {
        self.data_rank.map_or(1, |rank| rank.per_host)
    }

    /// The ranks of this node.
    pub(crate) fn ranks(&self) -> impl Iterator<Item = Rank> + use<> {
        self.parallel.ranks_of(self.data_index())
    }

    /// Hosts of this node.
    fn node_hosts(&self) -> usize {
        if self.data_rank.is_some() { 1 } else { self.hosts.count }
    }

    fn data_index(&self) -> usize {
        self.data_rank.map_or(0, |rank| rank.index)
    }

    /// The device of a rank whose host was given `first`.
    pub(crate) fn device(&self, first: DeviceChoice, rank: usize) -> DeviceChoice {
        let before = self.data_rank.map_or(0, DataRank::local_index) * self.ranks_per_host();
        match first {
            DeviceChoice::Cpu => first,
            DeviceChoice::Cuda(ordinal) => DeviceChoice::Cuda(ordinal.saturating_add(before + rank % self.ranks_per_host())),
        }
    }

    /// The ranks of this host.
    pub(crate) fn local_ranks(&self) -> Range<usize> {
        self.ranks_of(self.hosts.index % self.node_hosts())
    }

    fn summary(&self) -> Ranks {
        let (mut ranks, parallel) = (Ranks::default(), self.parallel);
        [ranks.tensor, ranks.pipeline, ranks.hosts] =
            [parallel.tensor, parallel.pipeline, self.node_hosts()].map(|size| size as u16);
        ranks.expert = parallel.expert;
        ranks
    }

    fn ranks_of(&self, host: usize) -> Range<usize> {
        host * self.ranks_per_host()..(host + 1) * self.ranks_per_host()
    }

    fn rank(&self, index: usize) -> Rank {
        self.parallel.rank(self.data_index() * self.parallel.node_ranks() + index)
    }
}
