//! The work that nodes report for scheduling by deadline, and how full their caches are.

use std::time::{Duration, Instant};

use millrace_cluster::cluster::Node;
use millrace_types::message::{CacheUse, StorageFault, Work, WorkParts};

use super::{LinkId, Nodes};

pub(super) struct Reported {
    work: Work,
    at: Instant,
    /// A sequence has left the node since.
    is_relieved: bool,
}

impl Reported {
    pub(super) fn with_age(&self, now: Instant) -> (&Work, Duration) {
        (&self.work, now.saturating_duration_since(self.at))
    }
}

impl Nodes {
    /// The process on this link reported its work.
    pub fn reported_work(&self, now: Instant, name: &str, link: LinkId, work: Work) {
        self.with_link(name, link, |process| process.work = Some(Reported { work, at: now, is_relieved: false }));
    }

    /// The same for the rest of its work.
    pub(crate) fn reported_work_parts(&self, name: &str, link: LinkId, parts: WorkParts) {
        self.with_link(name, link, |process| process.work_parts = parts);
    }

    /// The blocks that a member has for new requests beside `work`. The flex tier's count as free.
    pub(crate) fn free_blocks(&self, now: Instant, node: &Node, work: &Work) -> Option<u32> {
        let table = self.table.read();
        let process = table.process(&node.name, node.epoch)?;
        let parts = process.work_parts;
        let used_blocks = work.used_blocks.saturating_add(parts.awaited_blocks).saturating_sub(parts.flex_blocks);
        Some(process.seen(now).load.total_blocks.saturating_sub(used_blocks))
    }

    /// What a member last reported of its work; `None` before its first report.
    pub fn work(&self, node: &Node) -> Option<Work> {
        Some(self.table.read().process(&node.name, node.epoch)?.work.as_ref()?.work)
    }

    /// The process on this link reported its cache.
    pub(crate) fn reported_cache(&self, name: &str, link: LinkId, mut cache: CacheUse) {
        self.with_link(name, link, |process| {
            process.storage_faults = std::mem::take(&mut cache.storage_faults);
            process.cache = Some(cache);
        });
    }

    /// The lost drives and damaged files that a member last reported.
    pub fn storage_faults(&self, node: &Node) -> Vec<StorageFault> {
        self.table.read().process(&node.name, node.epoch).map(|process| process.storage_faults.clone()).unwrap_or_default()
    }

    /// What a member last reported of its cache; `None` before its first report.
    pub fn cache(&self, node: &Node) -> Option<CacheUse> {
        self.table.read().process(&node.name, node.epoch)?.cache.clone()
    }

    /// True once for each report of the node.
    pub(crate) fn take_relief(&self, node: &Node) -> bool {
        let mut table = self.table.write();
        let process = table.by_name.get_mut(&node.name).into_iter().flatten().find(|process| process.epoch == node.epoch);
        process
            .and_then(|process| process.work.as_mut())
            .is_some_and(|reported| !std::mem::replace(&mut reported.is_relieved, true))
    }
}
