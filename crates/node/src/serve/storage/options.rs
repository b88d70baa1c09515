//! The flags of the storage tiers.

use std::path::PathBuf;

use anyhow::{Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use millrace_core::tier::{Limits, TierConfig};

/// Where a node keeps KV beyond its pool.
#[derive(Args, Clone, Debug, Default)]
#[non_exhaustive]
pub struct TierOptions {
    /// Also keep cached KV in this directory, across restarts. No other process may use it, except with --kv-disk-slots
    #[arg(long, value_name = "PATH")]
    pub kv_disk: Option<PathBuf>,
    /// Size of --kv-disk, such as 100GiB [default: 10GiB]
    #[arg(long, value_name = "SIZE", requires = "kv_disk")]
    pub kv_disk_size: Option<ByteSize>,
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
    /// Limit this node's reads from --kv-disk and --kv-shared to this many bytes a second
    #[arg(long, value_name = "SIZE")]
    pub kv_read_rate: Option<ByteSize>,
    /// Do not read --kv-shared on behalf of prefill nodes
    #[arg(long)]
    pub no_dual_path: bool,
}

impl TierOptions {
    /// The limits for records of `record_bytes`.
    pub(in crate::serve) fn config(&self, record_bytes: u64) -> Result<TierConfig> {
        for (flag, size) in [
            ("--kv-disk-size", self.kv_disk_size),
            ("--kv-shared-size", self.kv_shared_size),
            ("--kv-tenant-quota", self.kv_tenant_quota),
        ] {
            let bytes = size.map_or(u64::MAX, |size| size.as_u64());
            ensure!(bytes >= record_bytes, "{flag} is {bytes} bytes, but one KV block of this model takes {record_bytes}");
        }
        ensure!(self.kv_read_rate != Some(ByteSize(0)), "--kv-read-rate must be more than 0");
        let quota = self.kv_tenant_quota.map(|size| size.as_u64());
        let limits = |size: Option<ByteSize>, default_gib| Limits::new(size.unwrap_or(ByteSize::gib(default_gib)).as_u64(), quota);
        let mut config = TierConfig::default();
        config.disk = self.kv_disk.as_ref().map(|_| limits(self.kv_disk_size, 10));
        config.shared = self.kv_shared.as_ref().map(|_| limits(self.kv_shared_size, 100));
        (config.forwards, config.record_bytes) = (!self.no_dual_path, record_bytes);
        config.read_bytes_per_s = self.kv_read_rate.map(|rate| rate.as_u64());
        Ok(config)
    }
}
