//! Divides the blocks that a load lacks among its sources.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::message::LoadEnd;
use millrace_types::slo::is_worth_reading;

use super::{Holder, Load, Loader, Path, Purpose, Shared, Shortfall};
use crate::tier::{Hidden, Medium};

#[derive(Debug)]
pub(super) struct PlannedPart {
    pub source: PlannedSource,
    pub blocks: Range<usize>,
}

#[derive(Debug)]
pub(super) enum PlannedSource {
    Storage(Medium),
    Peer { holder: Holder, is_forwarded: bool },
}

impl PlannedPart {
    pub(super) const fn path(&self) -> Path {
        match self.source {
            PlannedSource::Storage(medium) => Path::Storage(medium),
            PlannedSource::Peer { is_forwarded: true, .. } => Path::Forwarded,
            PlannedSource::Peer { .. } => Path::Peer,
        }
    }
}

#[derive(Debug, Default)]
pub(super) struct Plan {
    pub parts: Vec<PlannedPart>,
    /// The sources that have blocks and are not read.
    pub skipped: Vec<(Path, Shortfall)>,
    /// One of those shows its blocks again when an eviction has ended.
    pub is_hidden_for_now: bool,
    /// The blocks that no part has yet.
    unplanned: Range<usize>,
}

impl Loader<'_> {
    /// The decode node takes the front of what is on shared storage, because its pool caches only whole prefixes. Those blocks then
    /// need no KV transfer later.
    pub(super) fn plan(&self, load: &Load) -> Plan {
        let end = load.finished.first().map_or(load.chain.names.len(), |ahead| ahead.asked.start);
        let hashes = &load.chain.names[..end];
        let mut plan = Plan { unplanned: load.have..end, ..Plan::default() };
        let on_disk = match load.purpose {
            Purpose::Sequence if load.sources.prefers_holder(load.have) => 0,
            Purpose::Sequence => self.stores.usable_on_disk(self.cx.geometry, hashes, load.have, self.reach_without_disk(load)),
            Purpose::Copy => 0,
            _ => self.stores.disk().map_or(0, |disk| disk.extent(hashes, load.have).end),
        };
        self.plan_read(load, &mut plan, Medium::Disk, on_disk);
        if let Some((holder, blocks)) = &load.sources.holder {
            self.plan_fetch(load, &mut plan, (Path::Peer, holder), *blocks);
        }
        let Shared::Holds(stored) = load.sources.shared else { return plan };
        let shared = plan.unplanned.start..stored.min(end);
        if let Some((decode, percent)) = &load.sources.decode
            && load.sources.may_use(Path::Storage(Medium::Shared), self.cx.now, shared.start)
            && self.stores.readable(Medium::Shared, &load.chain).is_some()
        {
            let forwarded = (shared.len() * percent + 50) / 100;
            // The router's share makes both paths end together, so this node's rate speaks for both.
            if self.reads_in_time(load, Medium::Shared, shared.len() - forwarded, shared.clone()) {
                self.plan_fetch(load, &mut plan, (Path::Forwarded, decode), shared.start + forwarded);
            }
        }
        self.plan_read(load, &mut plan, Medium::Shared, stored);
        plan
    }

    /// Whether reading `read_blocks` blocks is better than computing those at `saved`. Storage of an unknown rate is tried.
    /// A read loses no time while the engine computes the prompts that it has already.
    pub(super) fn reads_in_time(&self, load: &Load, medium: Medium, read_blocks: usize, saved: Range<usize>) -> bool {
        let bytes = read_blocks as u64 * self.stores.config().record_bytes;
        let read_us = bytes.saturating_mul(1_000_000).checked_div(self.read_rate(medium)).unwrap_or(0);
        self.is_worth_waiting(load, read_us, self.compute_us(saved))
    }

    /// Whether a source that needs `read_us` more is better than computing for `compute_us`.
    pub(super) fn is_worth_waiting(&self, load: &Load, read_us: u64, compute_us: u64) -> bool {
        let busy_us = || self.cx.batch.running_prompts().map(|tokens| self.cx.rates.compute_us(tokens)).sum();
        is_worth_reading(read_us, compute_us)
            || load.purpose == Purpose::Sequence && is_worth_reading(read_us.saturating_sub(busy_us()), compute_us)
    }

    pub(super) fn read_rate(&self, medium: Medium) -> u64 {
        self.stores.store(medium).map_or(0, |store| store.read_rate(self.cx.now))
    }

    /// Has a tier deliver the unplanned blocks before `end`, if it may.
    fn plan_read(&self, load: &Load, plan: &mut Plan, medium: Medium, end: usize) {
        let path = Path::Storage(medium);
        let blocks = plan.unplanned.start..end.min(plan.unplanned.end);
        let Some(store) = self.stores.store(medium) else { return };
        if blocks.is_empty() || !load.sources.may_use(path, self.cx.now, blocks.start) {
            return;
        }
        let hidden = store.hides(load.chain.owner, &load.chain.names);
        let with_later = blocks.start..blocks.end + load.purpose.later_blocks();

        // Under overload, storage and the engine then work at once. A holder does not know how busy its peer's engine is.
        let counts_queue = matches!(load.purpose, Purpose::Sequence | Purpose::Transfer);
        let read_blocks = with_later.len() + if counts_queue { self.loads.queued_blocks(medium) as usize } else { 0 };

        let shortfall = if !store.is_up() {
            Shortfall::new(LoadEnd::StorageDown, blocks.end)
        } else if hidden.is_some() {
            plan.is_hidden_for_now |= hidden == Some(Hidden::ForNow);
            Shortfall::new(LoadEnd::Deleted, blocks.end)
        } else if load.purpose.is_awaited() && !self.reads_in_time(load, medium, read_blocks, with_later) {
            Shortfall { read_bytes_per_s: self.read_rate(medium), ..Shortfall::new(LoadEnd::SlowStorage, blocks.end) }
        } else {
            plan.unplanned.start = blocks.end;
            return plan.parts.push(PlannedPart { source: PlannedSource::Storage(medium), blocks });
        };
        plan.skipped.push((path, shortfall));
    }

    /// Has another node deliver the unplanned blocks before `end`, if it may.
    fn plan_fetch(&self, load: &Load, plan: &mut Plan, (path, holder): (Path, &Holder), end: usize) {
        let blocks = plan.unplanned.start..end.min(plan.unplanned.end);
        if !blocks.is_empty() && load.sources.may_use(path, self.cx.now, blocks.start) {
            plan.unplanned.start = blocks.end;
            let source = PlannedSource::Peer { holder: holder.clone(), is_forwarded: path == Path::Forwarded };
            plan.parts.push(PlannedPart { source, blocks });
        }
    }

    /// The block up to which the other sources of a load go.
    fn reach_without_disk(&self, load: &Load) -> usize {
        let sources = &load.sources;
        let mut reach = load.finished.iter().map(|part| part.reached).max().unwrap_or(0);
        if let Shared::Holds(end) = sources.shared
            && sources.may_use(Path::Storage(Medium::Shared), self.cx.now, load.have)
        {
            reach = reach.max(end);
        }
        if let Some((_, end)) = &sources.holder
            && sources.may_use(Path::Peer, self.cx.now, load.have)
        {
            reach = reach.max(*end);
        }
        reach.min(load.chain.names.len())
    }
}
