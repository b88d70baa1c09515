//! The flags of the storage tiers.

use std::path::PathBuf;

use bytesize::ByteSize;
use clap::Args;

/// Where a node keeps KV beyond its pool.
#[derive(Args, Clone, Debug, Default)]
pub struct TierOptions {
    /// Also keep cached KV in this directory, across restarts. No other process may use it, except with --kv-disk-slots
    #[arg(long, value_name = "PATH")]
    pub kv_disk: Option<PathBuf>,
    /// Size of --kv-disk, such as 100GiB [default: 10GiB]
    #[arg(long, value_name = "SIZE", requires = "kv_disk")]
    pub kv_disk_size: Option<ByteSize>,
    /// A directory on another drive, which takes an equal part of --kv-disk-size; may be repeated
    #[arg(long, value_name = "PATH", requires = "kv_disk", conflicts_with = "kv_disk_slots")]
    pub kv_extra_disk: Vec<PathBuf>,
    /// Write a prefix to storage once it has been idle this long, or is ten times as old [default: 30, or 0 with a KV pool under 4 GiB]
    #[arg(long, value_name = "SECONDS")]
    pub kv_write_delay: Option<u16>,
    /// Let N nodes share --kv-disk: each locks its own directory in it, and a further one serves without a disk until it can take one over
    #[arg(long, env = "MILLRACE_KV_DISK_SLOTS", value_name = "N", requires = "kv_disk")]
    #[arg(value_parser = clap::value_parser!(u16).range(1..))]
    pub kv_disk_slots: Option<u16>,
    /// Also keep cached KV in this directory, which prefill and decode nodes all mount
    #[arg(long, value_name = "PATH")]
    pub kv_shared: Option<PathBuf>,
    /// Size of --kv-shared for all nodes together; give each the same [default: 100GiB]
    #[arg(long, value_name = "SIZE", requires = "kv_shared")]
    pub kv_shared_size: Option<ByteSize>,
    /// Most that one tenant may use of --kv-disk, and of --kv-shared, unless it has its own quota [default: all]
    #[arg(long, value_name = "SIZE")]
    pub kv_tenant_quota: Option<ByteSize>,
    /// Limit a node's reads from --kv-disk and --kv-shared to this many bytes a second
    #[arg(long, value_name = "SIZE")]
    pub kv_read_rate: Option<ByteSize>,
    /// Most blocks that a node lists in the cluster's KV index; a larger cache lists every nth block of a prefix [default: 262144]
    #[arg(long, value_name = "BLOCKS", value_parser = clap::value_parser!(u32).range(16..=1 << 24))]
    pub kv_index_share: Option<u32>,
    /// Decode nodes do not read --kv-shared on behalf of prefill nodes
    #[arg(long)]
    pub no_dual_path: bool,
}
