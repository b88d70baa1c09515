//! The parts of the nodes' last reports. Each is `None` before a node's first report.

use millrace_cluster::cluster::Node;
use millrace_types::ids::Epoch;
use millrace_types::message::{CacheLoad, CacheUse, NodeReport, Role, RoleReport, StorageFault, TierLoad, Work};

use super::Nodes;

impl Nodes {
    #[must_use]
    pub fn tiers(&self, name: &str, epoch: Epoch) -> Option<TierLoad> {
        self.read_report(name, epoch, |report| report.tiers.clone())
    }

    /// A role that serves no requests is ignored.
    #[must_use]
    pub fn role_report(&self, name: &str, epoch: Epoch) -> Option<RoleReport> {
        self.read_report(name, epoch, |report| report.role).filter(|report| matches!(report.role, Role::Prefill | Role::Decode))
    }

    pub fn work(&self, node: &Node) -> Option<Work> {
        self.read_report(&node.name, node.epoch, |report| report.work)
    }

    pub fn cache(&self, node: &Node) -> Option<CacheUse> {
        self.read_report(&node.name, node.epoch, |report| report.cache.clone())?
    }

    pub(crate) fn cache_load(&self, name: &str, epoch: Epoch) -> Option<CacheLoad> {
        self.read_report(name, epoch, |report| Some(report.cache.as_ref()?.load))?
    }

    /// A member's lost drives and damaged files.
    pub fn storage_faults(&self, node: &Node) -> Vec<StorageFault> {
        self.cache(node).map(|cache| cache.storage_faults).unwrap_or_default()
    }

    /// True once for each report of the node.
    pub(crate) fn take_relief(&self, node: &Node) -> bool {
        let mut table = self.table.write();
        let process = table.by_name.get_mut(&node.name).into_iter().flatten().find(|process| process.epoch == node.epoch);
        process.is_some_and(|process| !std::mem::replace(&mut process.is_relieved, true))
    }

    fn read_report<T>(&self, name: &str, epoch: Epoch, read: impl FnOnce(&NodeReport) -> T) -> Option<T> {
        self.table.read().process(name, epoch)?.report.as_deref().map(read)
    }
}
