//! When a part of a load is given up, whether its source is tried again, and what the request is told.
//!
//! A load waits for a silent source for as long as computing the blocks would take. It then loses at most half of its time, whether
//! or not the source comes back.

use alloc::vec::Vec;
use core::ops::Range;

use super::parts::Part;
use super::plan::Plan;
use super::sources::Setback;
use super::{Finished, Load, Path, Purpose, SILENCE_US, Shared, Shortfall};
use crate::batch::AfterLoad;
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, Time};
use crate::message::{FaultKind, Hits, LoadEnd, LoadSource, ShortLoad};
use crate::node::Node;
use crate::tier::{Medium, Read, Store};

/// The longest wait for a source that makes no progress. A node that has not measured its engine expects it to be slow.
const PATIENCE_US_MAX: u64 = 30_000_000;
/// The time before a source is tried again that is busy, silent or being cleaned.
const RETRY_US: u64 = 100_000;
/// How often a source is tried that fails at the same block each time.
const TRIES_MAX: u32 = 3;
/// The short loads that one attempt reports. Further blocks are added to the last.
const SHORT_LOADS_MAX: usize = 64;

/// What the loads of an attempt have delivered, and what they have not.
#[derive(Debug, Default)]
pub(in crate::node) struct Report {
    pub hits: Hits,
    pub short_loads: Vec<ShortLoad>,
    /// The blocks that its holder can deliver, and those that were expected, if the windows at the end of those are gone.
    pub holder_end: Option<usize>,
    holder_expected: usize,
    /// The loads that were begun anew because they met damage, or a holder without the windows.
    retries: u32,
    /// See [`Sources::holder_listed`](super::Sources::holder_listed).
    pub(super) holder_listed: Option<usize>,
}

impl Report {
    /// Another load tries the blocks from `first` on.
    pub(super) fn forget_from(&mut self, first: usize) {
        self.short_loads.retain(|short| (short.first_block as usize) < first);
    }

    fn push(&mut self, short: ShortLoad) {
        match self.short_loads.get_mut(SHORT_LOADS_MAX - 1) {
            Some(last) => last.blocks += short.blocks,
            None => self.short_loads.push(short),
        }
    }
}

impl Part {
    /// What a read that failed says about the blocks from its own on. On a disk, the index knows better once the part has ended.
    pub(super) fn shortfall_of_read(&self, block: usize, read: &Read, group_blocks: usize) -> Shortfall {
        let group_end = (block + 1).next_multiple_of(group_blocks);
        // The blocks after a chain's last full group are files of their own.
        let file_end = if group_end <= self.asked.end { group_end } else { block + 1 };
        let (reason, gap_end) = match read {
            Read::Failed(_) => return Shortfall::new(LoadEnd::StorageDown, self.asked.end),
            _ if self.path == Path::Storage(Medium::Disk) => return Shortfall::new(LoadEnd::Evicted, self.asked.end),
            Read::Missing => (LoadEnd::Evicted, file_end),
            Read::Lost(fault) if fault.kind() != FaultKind::Corrupt => (LoadEnd::Damaged, file_end),
            _ => (LoadEnd::Damaged, block + 1),
        };
        Shortfall { is_gap: gap_end < self.asked.end, ..Shortfall::new(reason, gap_end) }
    }

    /// Whether the source of a part that has ended before block `reached` may do better the next time.
    pub(super) fn may_pass(&self, now: Time, reached: usize, reason: LoadEnd) -> bool {
        match (self.path, reason) {
            (Path::Forwarded, _) => false,
            // A plan asks the store what it can read, and how fast.
            (Path::Storage(Medium::Disk), _) | (Path::Storage(_), LoadEnd::Deleted) => true,
            (_, LoadEnd::TransferFailed | LoadEnd::StorageDown | LoadEnd::Stalled) => true,
            // A link that broke may be dialed again, but a dial that failed would fail again.
            (_, LoadEnd::HolderLost) => self.link().is_some(),
            // A holder that took its time to say so has waited for free blocks itself.
            (_, LoadEnd::HolderBusy) => now.since(self.began) < SILENCE_US,
            // A holder of an earlier release sends what fits its free blocks each time.
            (_, LoadEnd::Unexplained) => reached > self.asked.start,
            _ => false,
        }
    }
}

impl Load {
    /// A holder has said that it is reading its storage, or waits for free blocks. It gives those up by itself.
    pub(super) fn extend(&mut self, now: Time) {
        self.until = self.until.after(now.since(self.heard).max(SILENCE_US / 4)).min(self.latest.max(self.until));
        self.heard = now;
    }

    /// Notes that a part fell short, and when its source may be tried again.
    pub(super) fn set_back(&mut self, now: Time, part: &Finished, mut shortfall: Shortfall) {
        let earlier = self.sources.setbacks.get(&part.path).filter(|earlier| earlier.at == part.reached);
        let tries = earlier.map_or(1, |earlier| earlier.tries + 1);
        // The reason still holds for the later blocks that the source failed to deliver before.
        let last = self.sources.setbacks.get(&part.path).map(|last| last.shortfall);
        if let Some(last) = last.filter(|last| last.reason == shortfall.reason && !last.is_gap && !shortfall.is_gap) {
            shortfall.to = shortfall.to.max(last.to);
        }
        let is_in_time = now < self.until || matches!(part.path, Path::Storage(_));
        let retry = match shortfall.reason {
            _ if !part.may_pass || !is_in_time || self.purpose.is_background() => None,
            // Other sources go first meanwhile, and the load's patience bounds these tries.
            LoadEnd::Stalled | LoadEnd::HolderBusy => Some(now.after(RETRY_US)),
            _ => {
                self.heard = now;
                (tries < TRIES_MAX).then_some(now)
            }
        };
        self.sources.setbacks.insert(part.path, Setback { shortfall, at: part.reached, tries, retry });
        // Whole blocks survive another break, and layers do not.
        self.overlapped |= self.purpose == Purpose::Sequence && part.path != Path::Forwarded;
    }
}

impl Node {
    /// How long a load of the blocks at these positions waits for a source that makes no progress.
    pub(in crate::node) fn patience_us(&self, blocks: Range<usize>) -> u64 {
        (SILENCE_US + self.compute_us(blocks)).min(PATIENCE_US_MAX)
    }

    /// Why this node's storage lacks blocks of a chain that it had.
    pub(in crate::node) fn why_gone(&self, owner: Owner, chain: &[BlockHash]) -> LoadEnd {
        let was_deleted = self.tiers.stores.iter().any(|store| store.has_deleted(self.now, owner, chain));
        if was_deleted { LoadEnd::Deleted } else { LoadEnd::Evicted }
    }

    /// Why a part should end now, if it should.
    pub(super) fn reason_to_end(&self, part: &Part) -> Option<LoadEnd> {
        let load = self.tiers.loads.loads.get(&part.load).filter(|_| !part.closing)?;
        let Path::Storage(medium) = part.path else {
            // An earlier release does not say when a second stream fails, so nothing more may come.
            let is_broken = part.cut.is_some_and(|cut| cut.reason == LoadEnd::Unexplained);
            let is_silent = self.now.since(part.heard) > SILENCE_US;
            let is_over = is_silent && (is_broken || self.gives_up(load, part, self.now.since(load.heard)));
            return (is_over || self.now >= load.until).then_some(LoadEnd::Stalled);
        };
        let store = self.tiers.store(medium)?;
        let silent_us = store.silent_us(self.now);
        if !store.is_up() {
            Some(LoadEnd::StorageDown)
        } else if store.hides(load.chain.owner, &load.chain.names).is_some() {
            Some(LoadEnd::Deleted)
        } else if load.purpose.is_background() {
            (self.now >= load.until).then_some(LoadEnd::Stalled)
        } else if silent_us > SILENCE_US && self.gives_up(load, part, silent_us) {
            Some(LoadEnd::Stalled)
        } else {
            (load.purpose.is_awaited() && self.is_too_slow(load, part, medium)).then_some(LoadEnd::SlowStorage)
        }
    }

    /// Gives up a probe of shared storage that has no answer.
    pub(super) fn give_up_probe(&mut self, id: AttemptId) {
        let Some(load) = self.tiers.loads.loads.get(&id).filter(|load| load.sources.shared == Shared::Probing) else { return };
        if self.tiers.readable(Medium::Shared, &load.chain).is_some() {
            let shortfall = Shortfall::new(LoadEnd::Stalled, load.chain.names.len());
            let setback = Setback { shortfall, at: load.have, tries: 1, retry: None };
            self.tiers.loads.load(id).sources.setbacks.insert(Path::Storage(Medium::Shared), setback);
        }
        self.on_probed(id, 0);
    }

    /// Whether a part ends whose source has been silent for so long.
    fn gives_up(&self, load: &Load, part: &Part, silent_us: u64) -> bool {
        let rest = part.asked.start..part.end + load.purpose.later_blocks();
        load.purpose.is_background() || silent_us > self.patience_us(rest) || self.has_other_source(load, part)
    }

    fn has_other_source(&self, load: &Load, part: &Part) -> bool {
        let sources = &load.sources;
        let from = part.asked.start;
        let is_other = |path: Path| path != part.path && sources.may_use(path, self.now, from);
        let shared_may_have = !matches!(sources.shared, Shared::Holds(end) if end <= from);
        let is_shared_readable = self.tiers.readable(Medium::Shared, &load.chain).is_some();
        is_other(Path::Storage(Medium::Shared)) && shared_may_have && is_shared_readable
            || is_other(Path::Peer) && sources.holder.as_ref().is_some_and(|(_, end)| *end > from)
    }

    /// Whether the rest of a part should be computed, now that more is known of its storage.
    fn is_too_slow(&self, load: &Load, part: &Part, medium: Medium) -> bool {
        let later = load.purpose.later_blocks();
        let unread = part.unread_blocks();
        // No block that is read in slices is whole before the last slice.
        let first_unsaved = if part.slice.is_last() { part.end.saturating_sub(unread) } else { part.asked.start };
        !self.reads_in_time(load, medium, unread + later, first_unsaved..part.end + later)
    }

    /// Why a part has ended with the blocks before `reached`; `None` if those are all.
    pub(super) fn shortfall_of(&self, part: &Part, reached: usize) -> Option<Shortfall> {
        if reached == part.asked.end {
            return None;
        }
        let chain = &self.tiers.loads.loads.get(&part.load)?.chain;
        let lacks_pages = if part.holder.is_some() { LoadEnd::TransferFailed } else { LoadEnd::Evicted };
        let ended = Shortfall::new(part.ended.unwrap_or(lacks_pages), part.asked.end);
        let mut shortfall = part.cut.filter(|_| reached == part.end).unwrap_or(ended);
        shortfall.to = shortfall.to.clamp(reached + 1, part.asked.end);
        if let Path::Storage(medium) = part.path {
            let extent = self.tiers.disk().filter(|_| medium == Medium::Disk).map(|disk| disk.extent(&chain.names, reached));
            match shortfall.reason {
                LoadEnd::SlowStorage => shortfall.read_bytes_per_s = self.read_rate(medium),
                LoadEnd::Evicted => match extent.filter(|extent| extent.end == reached).and_then(Shortfall::of_gap) {
                    Some(gap) => shortfall = gap,
                    None => shortfall.reason = self.why_gone(chain.owner, &chain.names),
                },
                _ => {}
            }
        }
        Some(shortfall)
    }

    /// When a load without parts should plan again; `None` if it should end.
    pub(super) fn next_try(&self, load: &Load, plan: &Plan) -> Option<Time> {
        let rest = load.have..load.chain.names.len() + load.purpose.later_blocks();
        if load.purpose.is_background() || self.now.since(load.heard) > self.patience_us(rest) {
            return None;
        }
        let lacking = load.sources.setbacks.values().filter(|setback| setback.shortfall.to > load.have);
        let retries = lacking.filter_map(|setback| setback.retry).filter(|retry| *retry > self.now);
        retries.chain(plan.is_hidden_for_now.then(|| self.now.after(RETRY_US / 10))).min()
    }

    /// What each source has not delivered to a load that ends. The nearest gap comes first.
    pub(super) fn shortfalls(&self, load: &Load, plan: Plan) -> Vec<(Path, Shortfall)> {
        let mut shortfalls = plan.skipped;
        let disk = Path::Storage(Medium::Disk);
        let is_disk_skipped = shortfalls.iter().any(|(path, _)| *path == disk);
        if let Some(index) = self.tiers.disk().filter(|_| !is_disk_skipped) {
            let extent = index.extent(&load.chain.names, load.have);
            // With windows, a load ends at the last stored window before a gap.
            let is_next = extent.end == load.have || self.batch.pool().windows().is_some();
            shortfalls.extend(Shortfall::of_gap(extent).filter(|_| is_next).map(|gap| (disk, gap)));
        }
        for (path, setback) in &load.sources.setbacks {
            let is_unlisted = *path == Path::Peer && load.sources.holder_listed.is_some_and(|listed| load.have >= listed);
            let never_had = is_unlisted && matches!(setback.shortfall.reason, LoadEnd::Evicted | LoadEnd::Deleted);
            if *path != Path::Forwarded && !never_had && shortfalls.iter().all(|(other, _)| other != path) {
                shortfalls.push((*path, setback.shortfall));
            }
        }
        shortfalls.retain(|(_, shortfall)| shortfall.to > load.have);
        // A disk that is given up also costs the blocks behind its gaps.
        for (path, shortfall) in &mut shortfalls {
            let is_given_up = *path == disk && matches!(shortfall.reason, LoadEnd::SlowStorage | LoadEnd::Stalled);
            if let Some(index) = self.tiers.disk().filter(|_| is_given_up && self.batch.pool().windows().is_none()) {
                shortfall.to = index.end_behind_gaps(&load.chain.names, shortfall.to);
            }
        }
        // A tier that is down cannot say what it has, so it may have had any of the remaining blocks.
        let lacks_blocks = load.purpose == Purpose::Sequence && load.have < load.chain.names.len();
        for store in self.tiers.stores.iter().filter(|store| lacks_blocks && !store.is_up()) {
            let path = Path::Storage(store.medium());
            if shortfalls.iter().all(|(other, _)| *other != path) {
                shortfalls.push((path, Shortfall::new(LoadEnd::StorageDown, load.chain.names.len())));
            }
        }
        shortfalls.sort_by_key(|(_, shortfall)| (!shortfall.is_gap, shortfall.to));
        shortfalls
    }

    /// Adds a sequence's load to the report of its attempt, and says what the sequence does next.
    pub(super) fn report_load(&mut self, id: AttemptId, load: &Load, shortfalls: &[(Path, Shortfall)]) -> AfterLoad {
        self.confirm_shared_gap(id, load);
        let report = self.tiers.loaded.entry(id).or_default();
        report.hits.add(&load.hits);
        report.holder_listed = load.sources.holder_listed;
        if let Some(end) = load.sources.shorter_fetch {
            // The load had given up the windows before those that it asked for, so it begins anew.
            report.retries += 1;
            report.holder_expected = report.holder_expected.max(load.sources.holder.as_ref().map_or(0, |(_, blocks)| *blocks));
            report.holder_end = Some(if report.retries < TRIES_MAX { end } else { 0 });
            return AfterLoad::Retry;
        }
        // Blocks without the window at their end save nothing. The disk now knows what it can read, and may have an earlier window.
        let on_disk = load.sources.setbacks.get(&Path::Storage(Medium::Disk));
        let met_damage = on_disk.is_some_and(|setback| setback.shortfall.reason == LoadEnd::Damaged && setback.at == load.have);
        if self.batch.pool().windows().is_some() && met_damage && load.have > load.chain.cached && report.retries < TRIES_MAX {
            report.retries += 1;
            return AfterLoad::Retry;
        }
        let stated_gap_end = shortfalls.first().filter(|(_, first)| first.is_gap).map(|(_, gap)| gap.to);
        // A source that has delivered later blocks can deliver them again.
        let delivered_from = load.finished.first().map(|ahead| ahead.asked.start);
        let gap_end = stated_gap_end.into_iter().chain(delivered_from).min();
        for (path, shortfall) in shortfalls {
            let source = match path {
                Path::Storage(Medium::Disk) => LoadSource::Disk,
                Path::Storage(Medium::Shared) | Path::Forwarded => LoadSource::Shared,
                Path::Peer => LoadSource::Peer,
            };
            let to = gap_end.map_or(shortfall.to, |end| end.min(shortfall.to));
            let is_gap = shortfall.is_gap || delivered_from == Some(to);
            report.push(Shortfall { to, is_gap, ..*shortfall }.report(source, load.have));
        }
        if shortfalls.is_empty() && load.have < report.holder_expected {
            report.push(Shortfall::new(LoadEnd::Evicted, report.holder_expected).report(LoadSource::Peer, load.have));
        }
        gap_end.map_or(AfterLoad::Compute, |end| AfterLoad::ComputeGap { end })
    }

    /// The end of the last run on shared storage in which an attempt has met damage, or 0. Only a write of all its blocks replaces it.
    pub(super) fn damaged_run_end(&self, id: AttemptId) -> usize {
        let group_blocks = self.tiers.store(Medium::Shared).map_or(1, |shared| shared.group_blocks());
        let short_loads = self.tiers.loaded.get(&id).into_iter().flat_map(|report| &report.short_loads);
        let damaged = short_loads.filter(|short| short.source() == LoadSource::Shared && short.end() == LoadEnd::Damaged);
        damaged.map(|short| Shortfall::of(short).to.next_multiple_of(group_blocks)).max().unwrap_or(0)
    }

    /// Sweeps shorten a chain from its end. So a file that was missing has been lost if this load found blocks after it, unless
    /// the storage has been too slow to take every block.
    fn confirm_shared_gap(&mut self, id: AttemptId, load: &Load) {
        if self.tiers.store(Medium::Shared).is_some_and(Store::has_dropped_blocks) {
            return;
        }
        let Some(report) = self.tiers.loaded.get_mut(&id).filter(|_| load.hits.shared > 0) else { return };
        let is_open =
            |short: &&mut ShortLoad| short.is_gap && short.source() == LoadSource::Shared && short.end() == LoadEnd::Evicted;
        let mut confirmed = Vec::new();
        for short in report.short_loads.iter_mut().filter(is_open) {
            let damaged = Shortfall { reason: LoadEnd::Damaged, ..Shortfall::of(short) };
            *short = damaged.report(LoadSource::Shared, short.first_block as usize);
            confirmed.extend(load.chain.names.get(damaged.to - 1).map(|last| (*last, u64::from(short.blocks))));
        }
        if let Some(shared) = self.tiers.store_mut(Medium::Shared) {
            for (last, blocks) in confirmed {
                shared.on_gap_found(self.now, last, blocks);
            }
        }
    }
}
