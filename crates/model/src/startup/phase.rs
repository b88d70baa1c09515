//! What a starting process may be doing, and what each phase means for its deadline.

use super::deadline::Limit;

/// Roughly in the order of a start.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Phase {
    /// From the Hub or from peers.
    Fetch,
    Device,
    Files,
    /// Until all of a node's hosts have connected.
    Hosts,
    Check,
    Measure,
    /// Joins the process groups, and runs their first collectives.
    Connect,
    /// Also makes the KV pools.
    Load,
    WarmUp,
    Capture,
    /// Compares replayed steps and steps ahead with eager ones.
    Compare,
    Hash,
    /// The engine is ready. Its node locks its disks, and may populate its pool.
    Storage,
    /// Has done its own part of a phase.
    Ranks,
    /// Does what rank 0 says.
    Follow,
}

impl Phase {
    /// Completes "while ...".
    pub(super) const fn name(self) -> &'static str {
        match self {
            Self::Fetch => "fetching the model",
            Self::Device => "opening the device",
            Self::Files => "opening the model",
            Self::Hosts => "waiting for other hosts",
            Self::Check => "checking the fast paths",
            Self::Measure => "measuring the largest step",
            Self::Connect => "connecting the ranks",
            Self::Load => "loading the weights",
            Self::WarmUp => "warming up",
            Self::Capture => "capturing CUDA graphs",
            Self::Compare => "checking decode steps",
            Self::Hash => "hashing the weights",
            Self::Storage => "opening the KV storage",
            Self::Ranks => "waiting for other ranks",
            Self::Follow => "following rank 0",
        }
    }

    pub(super) const fn limit(self) -> Limit {
        match self {
            Self::Fetch | Self::Hosts => Limit::Own,
            Self::Ranks => Limit::Double,
            Self::Follow => Limit::OfLeader,
            _ => Limit::Timeout,
        }
    }

    /// Whether a library's call may keep a processor busy for minutes. Elsewhere a busy thread spins, as CUDA and NCCL do when they
    /// wait, unless it is in one of our own [long calls](millrace_kernels::cuda::is_in_long_call).
    pub(super) const fn has_long_calls(self, has_kernels: bool) -> bool {
        match self {
            Self::Connect | Self::Ranks | Self::Check | Self::Measure => false,
            Self::Load | Self::WarmUp | Self::Capture | Self::Compare | Self::Follow => !has_kernels,
            _ => true,
        }
    }

    /// For a start that hangs in it.
    pub(super) const fn advice(self) -> &'static str {
        match self {
            Self::Device => "check the GPU and its driver with nvidia-smi",
            Self::Fetch | Self::Files | Self::Hash => "check the storage that has the model",
            Self::Load => "check the storage that has the model, and the host's free memory",
            Self::Storage => "check the storage of --kv-disk, and the host's free memory",
            Self::Check | Self::Measure => "run `millctl gpu-check`, and try --enforce-eager or --disable-fast-paths",
            Self::Hosts | Self::Ranks | Self::Follow => "read the logs of the node's other hosts",
            Self::Connect => {
                "this is their first collective, for which hosts must reach each other on all TCP ports. On GPUs, set NCCL_DEBUG=INFO \
                 to see where NCCL waits; --enforce-eager helps only with a later hang"
            }
            Self::WarmUp | Self::Capture | Self::Compare => {
                "try --enforce-eager, which runs without CUDA graphs. With several GPUs, set NCCL_DEBUG=INFO to see where NCCL waits"
            }
        }
    }
}
