//! The storage tiers of a local cluster's nodes.

use std::path::{Path, PathBuf};

use bytesize::ByteSize;
use clap::Args;
use serde_json::Value;

use crate::table::list;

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
    /// Whether nodes have a disk or shared storage.
    pub const fn any(&self) -> bool {
        self.kv_disk_size.is_some() || self.kv_shared.is_some()
    }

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

/// Whether a `cluster status` shows that requests will find the stored KV: each usable node's tiers have opened or failed, its disk is in
/// the KV index, and no replica lags behind the one that answered.
pub fn indexed(status: &Value) -> bool {
    let opened = |tier: &Value| tier["up"] == true || tier["error"].is_string();
    let is_indexed = |node: &Value| {
        let reported = node["tiers"].as_object().is_some_and(|tiers| !tiers.is_empty() && tiers.values().all(opened));
        reported && node["blocks"]["cached"].as_u64() >= node["tiers"]["disk"]["blocks"].as_u64()
    };
    let members = || list(&status["members"]).iter().filter(|member| member["reachable"] == true);
    let applied = members().find(|member| member["name"] == status["answered_by"]).and_then(|member| member["applied"].as_u64());
    applied.is_some()
        && list(&status["nodes"]).iter().filter(|node| node["usable"] == true).all(is_indexed)
        && members().all(|member| member["applied"].as_u64() >= applied)
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn stored_kv_is_indexed_once_every_tier_has_opened_and_every_replica_has_applied_it() {
        let status = |tiers: Value, cached: u64, follower_applied: u64| {
            let member = |name, applied| json!({"name": name, "reachable": true, "applied": applied});
            let nodes = json!([{"usable": true, "tiers": tiers, "blocks": {"cached": cached}}, {"usable": false, "tiers": {}}]);
            json!({"answered_by": "a", "members": [member("a", 9), member("b", follower_applied)], "nodes": nodes})
        };
        let disk = || json!({"disk": {"up": true, "error": null, "blocks": 5}});
        assert!(indexed(&status(disk(), 5, 9)));
        assert!(!indexed(&Value::Null), "no coordinator answered");
        assert!(!indexed(&status(disk(), 4, 9)) && !indexed(&status(disk(), 5, 8)));
        assert!(!indexed(&status(json!({}), 0, 9)), "the node has not reported its tiers");
        assert!(!indexed(&status(json!({"shared": {"up": false, "error": null}}), 0, 9)), "it is opening");
        assert!(indexed(&status(json!({"disk": {"up": false, "error": "read-only", "blocks": 0}}), 0, 9)));
    }
}
