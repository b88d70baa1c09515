//! How much memory this process may still take: what only makes it faster must not have it killed.

use millrace_host::Limit;

/// Bytes of it; `None` where the system does not tell. Small files are read. A container also keeps `pool_bytes` for the unused KV pool.
pub(crate) fn free_bytes(pool_bytes: u64) -> Option<u64> {
    [Limit::machine(), Limit::cgroup().map(|limit| limit.less(pool_bytes))]
        .into_iter()
        .flatten()
        .map(|limit| limit.free_bytes)
        .min()
}
