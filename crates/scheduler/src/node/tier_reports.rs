//! Tells the coordinators how a node's tiers stand, and each request's gateway where its hits came from.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::message::{Frame, ShortLoad, TierLoad, TokenOut};

use super::Node;
use crate::tier::{Index, Medium, Store};

impl Node {
    /// The state of the tiers.
    #[must_use]
    pub fn tier_load(&self) -> TierLoad {
        let config = self.stores.config();
        let store_load = |medium| {
            let mut load = self.stores.store(medium)?.load(self.now);
            load.queued_read_bytes = self.loads.queued_blocks(medium) * config.record_bytes;
            Some(load)
        };

        TierLoad {
            disk: store_load(Medium::Disk),
            shared: store_load(Medium::Shared),
            forwards: config.forwards,
            retained_blocks: self.stores.retention().len() as u64,
            hits: self.hits,
            served_blocks: self.serving.served_blocks(),
        }
    }

    /// The bytes of each tenant's records on the disk. O(tenants).
    pub fn disk_bytes_by_tenant(&self) -> impl Iterator<Item = (Owner, u64)> {
        let index = self.stores.store(Medium::Disk).and_then(Store::index);
        index.into_iter().flat_map(Index::bytes_by_tenant)
    }

    /// Counts the hits of a prompt, and tells its gateway where they came from. Returns what its loads did not deliver.
    pub(super) fn count_hits(&mut self, token: &TokenOut) -> Vec<ShortLoad> {
        let Some(stats) = &token.prefill else { return Vec::new() };
        let report = self.loads.take_report(token.attempt);
        let hits = report.hits.within(stats.cached_tokens.into());
        self.hits.add(&hits);

        if hits.memory < stats.cached_tokens.into() && token.index == 0 {
            self.tell_gateway(token.attempt, Frame::Hits(token.attempt, hits));
        }
        report.into_short_loads()
    }
}
