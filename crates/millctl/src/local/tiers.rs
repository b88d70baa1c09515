//! The storage tiers of a local cluster's nodes.

use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use clap::Args;

#[derive(Args, Clone, Debug)]
pub struct TierArgs {
    /// Also keep this much KV of each node on disk, such as 20GiB; it is under --dir and survives restarts
    #[arg(long, value_name = "SIZE")]
    pub kv_disk_size: Option<ByteSize>,
    /// Also keep KV in this directory, which all nodes share
    #[arg(long, value_name = "PATH")]
    kv_shared: Option<PathBuf>,
    /// Size of --kv-shared [default: 100GiB]
    #[arg(long, value_name = "SIZE", requires = "kv_shared")]
    kv_shared_size: Option<ByteSize>,
    /// Most that one tenant may use of each disk, and of --kv-shared [default: all]
    #[arg(long, value_name = "SIZE")]
    kv_tenant_quota: Option<ByteSize>,
    /// Limit each node's storage reads to this many bytes a second
    #[arg(long, value_name = "SIZE")]
    kv_read_rate: Option<ByteSize>,
    /// Decode nodes do not read --kv-shared on behalf of prefill nodes
    #[arg(long)]
    no_dual_path: bool,
}

impl TierArgs {
    /// The flags of the node `name` of the cluster in `dir`.
    pub fn flags(&self, dir: &Path, name: &str) -> Vec<String> {
        let paths = [("--kv-disk", self.kv_disk_size.map(|_| dir.join("kv").join(name))), ("--kv-shared", self.kv_shared.clone())];
        let sizes = [
            ("--kv-disk-size", self.kv_disk_size),
            ("--kv-shared-size", self.kv_shared_size),
            ("--kv-tenant-quota", self.kv_tenant_quota),
            ("--kv-read-rate", self.kv_read_rate),
        ];
        let paths = paths.into_iter().filter_map(|(flag, path)| Some(format!("{flag}={}", path?.display())));
        let sizes = sizes.into_iter().filter_map(|(flag, size)| Some(format!("{flag}={}", size?.as_u64())));
        paths.chain(sizes).chain(self.no_dual_path.then(|| "--no-dual-path".into())).collect()
    }
}
