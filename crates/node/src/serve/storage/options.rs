//! Turns the flags of the storage tiers into their limits.

use anyhow::{Result, ensure};
use bytesize::ByteSize;
use millrace_options::TierOptions;
use millrace_scheduler::tier::{Limits, TierConfig};

/// Applies the flags to `config`, for records of `record_bytes`.
pub(super) fn config(options: &TierOptions, record_bytes: u64, mut config: TierConfig) -> Result<TierConfig> {
    for (flag, size) in [
        ("--kv-disk-size", options.kv_disk_size),
        ("--kv-shared-size", options.kv_shared_size),
        ("--kv-tenant-quota", options.kv_tenant_quota),
    ] {
        let bytes = size.map_or(u64::MAX, |size| size.as_u64());
        ensure!(bytes >= record_bytes, "{flag} is {bytes} bytes, but one KV block of this model takes {record_bytes}");
    }
    ensure!(
        options.kv_write_delay.is_none() || options.kv_disk.is_some() || options.kv_shared.is_some(),
        "--kv-write-delay needs a disk tier or shared storage"
    );
    ensure!(options.kv_read_rate != Some(ByteSize(0)), "--kv-read-rate must be more than 0");
    let quota = options.kv_tenant_quota.map(|size| size.as_u64());
    let limits = |size: Option<ByteSize>, default_gib| Limits::new(size.unwrap_or(ByteSize::gib(default_gib)).as_u64(), quota);
    config.disk = options.kv_disk.as_ref().map(|_| limits(options.kv_disk_size, 10));
    config.shared = options.kv_shared.as_ref().map(|_| limits(options.kv_shared_size, 100));
    (config.forwards, config.record_bytes) = (!options.no_dual_path, record_bytes);
    config.read_bytes_per_s = options.kv_read_rate.map(|rate| rate.as_u64());
    config.write_delay_us = options.kv_write_delay.map_or(config.write_delay_us, |seconds| u64::from(seconds) * 1_000_000);
    config.index_share = options.kv_index_share.or(config.index_share);
    Ok(config)
}
