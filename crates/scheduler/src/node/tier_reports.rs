//! Tells the coordinators how a node's tiers stand, and each request's gateway where its hits came from.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::Time;
use millrace_types::message::{Frame, Hits, ShortLoad, TierLoad, TokenOut};

use super::{Node, NodeOutput};
use crate::tier::{Index, Medium, Store};

/// The shortest time between two reports of changed tiers, and the longest between any two.
const REPORT_US_MIN: u64 = 50_000;
const REPORT_US_MAX: u64 = 1_000_000;

#[derive(Debug, Default)]
pub(super) struct TierReports {
    hits: Hits,
    /// When the last report was sent; `Time(0)` if the next is due at once.
    sent: Time,
    last: TierLoad,
}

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
            hits: self.tier_reports.hits,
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
        self.tier_reports.hits.add(&hits);

        if hits.memory < stats.cached_tokens.into() && token.index == 0 {
            self.tell_gateway(token.attempt, Frame::Hits(token.attempt, hits));
        }
        report.into_short_loads()
    }

    /// The next turn reports, to a replica that has just been linked as well.
    pub(super) fn report_tiers_anew(&mut self) {
        self.tier_reports.sent = Time(0);
    }

    pub(super) fn report_tiers(&mut self) {
        let sent = self.tier_reports.sent;
        let age_us = if sent == Time(0) { u64::MAX } else { self.now.since(sent) };
        if age_us < REPORT_US_MIN {
            return;
        }

        let load = self.tier_load();
        if age_us >= REPORT_US_MAX || load != self.tier_reports.last {
            self.effects.extend(self.uplinks.all().map(|link| NodeOutput::Send(link, Frame::Tiers(load.clone()))));
            self.tier_reports.sent = self.now;
            self.tier_reports.last = load;
        }
    }
}
