//! What a request is told of the blocks that its loads did not deliver, and what its sequence does next.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::{Hits, LoadEnd, LoadSource, ShortLoad};

use super::ends::TRIES_MAX;
use super::plan::Plan;
use super::{Load, Loader, Path, Purpose, Shortfall};
use crate::batch::AfterLoad;
use crate::tier::Medium;

/// The short loads that one attempt reports. Further blocks are added to the last.
const SHORT_LOADS_MAX: usize = 64;
const DISK: Path = Path::Storage(Medium::Disk);

/// What the loads of an attempt have delivered, and what they have not.
#[derive(Debug, Default)]
pub(in crate::node) struct Report {
    pub hits: Hits,
    misses: Vec<Miss>,
    /// The blocks that its holder can deliver, and those that were expected, if the windows at the end of those are gone.
    pub holder_end: Option<usize>,
    holder_expected: usize,
    /// The loads that were begun anew because they met damage, or a holder without the windows.
    retries: u32,
    /// See [`Sources::holder_listed`](super::Sources::holder_listed).
    pub(super) holder_listed: Option<usize>,
    /// When a source was last heard, if the last load has lost slots and the next has not begun.
    pub(super) heard_before_restart: Option<Time>,
}

/// Blocks that a source did not deliver.
#[derive(Debug)]
enum Miss {
    Explained(ShortLoad),
    /// A file that shared storage lacks. Only a later load can tell whether it was swept or lost.
    MissingFile(Range<u32>),
}

impl Miss {
    fn of(short: ShortLoad) -> Self {
        if short.is_gap && short.source() == LoadSource::Shared && short.end() == LoadEnd::Evicted {
            Self::MissingFile(short.first_block..short.first_block + short.blocks)
        } else {
            Self::Explained(short)
        }
    }

    const fn first_block(&self) -> usize {
        match self {
            Self::Explained(short) => short.first_block as usize,
            Self::MissingFile(blocks) => blocks.start as usize,
        }
    }
}

const fn shared_gap(reason: LoadEnd, blocks: Range<u32>) -> ShortLoad {
    let mut short = ShortLoad::new(reason, LoadSource::Shared, blocks);
    short.is_gap = true;
    short
}

impl Report {
    /// A missing file behind which no load has found blocks counts as swept.
    pub(in crate::node) fn into_short_loads(self) -> Vec<ShortLoad> {
        let explain = |miss| match miss {
            Miss::Explained(short) => short,
            Miss::MissingFile(blocks) => shared_gap(LoadEnd::Evicted, blocks),
        };
        self.misses.into_iter().map(explain).collect()
    }

    /// Another load tries the blocks from `first` on.
    pub(super) fn forget_from(&mut self, first: usize) {
        self.misses.retain(|miss| miss.first_block() < first);
    }

    fn push(&mut self, short: ShortLoad) {
        match self.misses.get_mut(SHORT_LOADS_MAX - 1) {
            Some(Miss::Explained(last)) => last.blocks += short.blocks,
            Some(Miss::MissingFile(last)) => last.end += short.blocks,
            None => self.misses.push(Miss::of(short)),
        }
    }

    /// Calls the missing files lost, and returns their blocks.
    fn confirm_missing_files(&mut self) -> Vec<Range<u32>> {
        let mut lost = Vec::new();
        for miss in &mut self.misses {
            if let Miss::MissingFile(blocks) = miss {
                lost.push(blocks.clone());
                *miss = Miss::Explained(shared_gap(LoadEnd::Damaged, blocks.clone()));
            }
        }
        lost
    }
}

impl Loader<'_> {
    /// What each source has not delivered to a load that ends. The nearest gap comes first.
    ///
    /// A source has one reason: the first that applies of the last plan, the disk's index, its last part, and its health.
    pub(super) fn shortfalls(&self, load: &Load, plan: Plan) -> Vec<(Path, Shortfall)> {
        let known = plan.skipped.into_iter().chain(self.disk_gap(load)).chain(load.setbacks());
        let known = known.filter(|(_, shortfall)| shortfall.to > load.have);
        let mut shortfalls = Vec::new();
        for (path, shortfall) in known.chain(self.tiers_down(load)) {
            if shortfalls.iter().all(|(other, _)| *other != path) {
                shortfalls.push((path, Shortfall { to: self.lost_end(load, path, shortfall), ..shortfall }));
            }
        }
        shortfalls.sort_by_key(|(_, shortfall)| (!shortfall.is_gap, shortfall.to));
        shortfalls
    }

    /// The damaged or missing records at which the disk stops a load.
    fn disk_gap(&self, load: &Load) -> Option<(Path, Shortfall)> {
        let extent = self.stores.disk()?.extent(&load.chain.names, load.have);
        // With windows, a load ends at the last stored window before a gap.
        let is_next = extent.end == load.have || self.cx.batch.pool().windows().is_some();
        Shortfall::of_gap(extent).filter(|_| is_next).map(|gap| (DISK, gap))
    }

    /// A tier that is down cannot say what it has, so it may have had any of the remaining blocks.
    fn tiers_down(&self, load: &Load) -> impl Iterator<Item = (Path, Shortfall)> {
        let blocks = load.chain.names.len();
        let lacks_blocks = load.purpose == Purpose::Sequence && load.have < blocks;
        let down = self.stores.iter().filter(move |store| lacks_blocks && !store.is_up());
        down.map(move |store| (Path::Storage(store.medium()), Shortfall::new(LoadEnd::StorageDown, blocks)))
    }

    /// The end of the blocks that a shortfall costs. A disk that is given up also costs those behind its gaps.
    fn lost_end(&self, load: &Load, path: Path, shortfall: Shortfall) -> usize {
        let is_given_up = path == DISK && matches!(shortfall.reason, LoadEnd::SlowStorage | LoadEnd::Stalled);
        let index = self.stores.disk().filter(|_| is_given_up && self.cx.batch.pool().windows().is_none());
        index.map_or(shortfall.to, |index| index.end_behind_gaps(&load.chain.names, shortfall.to))
    }

    /// Adds a sequence's load to the report of its attempt, and says what the sequence does next.
    pub(super) fn report_load(&mut self, id: AttemptId, load: &Load, shortfalls: &[(Path, Shortfall)]) -> AfterLoad {
        self.confirm_shared_gap(id, load);
        let report = self.loads.loaded.entry(id).or_default();
        report.hits.add(&load.hits);
        report.holder_listed = load.sources.holder_listed;
        if load.has_lost_slots {
            report.heard_before_restart = Some(load.heard);
            return AfterLoad::Retry;
        }
        if let Some(end) = load.sources.shorter_fetch {
            // The load had given up the windows before those that it asked for, so it begins anew.
            report.retries += 1;
            report.holder_expected = report.holder_expected.max(load.sources.holder.as_ref().map_or(0, |(_, blocks)| *blocks));
            report.holder_end = Some(if report.retries < TRIES_MAX { end } else { 0 });
            return AfterLoad::Retry;
        }
        // Blocks without the window at their end save nothing. The disk now knows what it can read, and may have an earlier window.
        let on_disk = load.sources.setbacks.get(&DISK);
        let met_damage = on_disk.is_some_and(|setback| setback.shortfall.reason == LoadEnd::Damaged && setback.at == load.have);
        if self.cx.batch.pool().windows().is_some() && met_damage && load.have > load.chain.cached && report.retries < TRIES_MAX {
            report.retries += 1;
            return AfterLoad::Retry;
        }
        let delivered_from = load.finished.first().map(|ahead| ahead.asked.start);
        let gap_end = load.gap_end(shortfalls);
        for (path, shortfall) in shortfalls {
            let to = gap_end.map_or(shortfall.to, |end| end.min(shortfall.to));
            let is_gap = shortfall.is_gap || delivered_from == Some(to);
            report.push(Shortfall { to, is_gap, ..*shortfall }.report(path.source(), load.have));
        }
        if shortfalls.is_empty() && load.have < report.holder_expected {
            report.push(Shortfall::new(LoadEnd::Evicted, report.holder_expected).report(LoadSource::Peer, load.have));
        }
        gap_end.map_or(AfterLoad::Compute, |end| AfterLoad::ComputeGap { end })
    }

    /// The end of the last run on shared storage in which an attempt has met damage, or 0. Only a write of all its blocks replaces it.
    pub(super) fn damaged_run_end(&self, id: AttemptId) -> usize {
        let group_blocks = self.stores.store(Medium::Shared).map_or(1, |shared| shared.group_blocks());
        let run_end = |miss: &Miss| match miss {
            Miss::Explained(short) if short.source() == LoadSource::Shared && short.end() == LoadEnd::Damaged => {
                Shortfall::of(short).to.next_multiple_of(group_blocks)
            }
            _ => 0,
        };
        self.loads.loaded.get(&id).into_iter().flat_map(|report| &report.misses).map(run_end).max().unwrap_or(0)
    }

    /// A file that was missing has been lost if this load found blocks after it, unless the storage has gaps anyway.
    fn confirm_shared_gap(&mut self, id: AttemptId, load: &Load) {
        if load.hits.shared == 0 || self.stores.store(Medium::Shared).is_some_and(|shared| shared.may_have_gaps(load.chain.owner)) {
            return;
        }
        let Some(report) = self.loads.loaded.get_mut(&id) else { return };
        let lost = report.confirm_missing_files();
        let Some(shared) = self.stores.store_mut(Medium::Shared) else { return };
        for blocks in lost {
            if let Some(last) = load.chain.names.get(blocks.end as usize - 1) {
                shared.on_gap_found(self.cx.now, *last, blocks.len() as u64);
            }
        }
    }
}

impl Load {
    /// The block at which a source has blocks again, behind those that a load ends without.
    pub(super) fn gap_end(&self, shortfalls: &[(Path, Shortfall)]) -> Option<usize> {
        let stated = shortfalls.first().filter(|(_, first)| first.is_gap).map(|(_, gap)| gap.to);
        // A source that has delivered later blocks can deliver them again.
        let delivered_from = self.finished.first().map(|ahead| ahead.asked.start);
        stated.into_iter().chain(delivered_from).min()
    }

    /// How each source's last part fell short. Shared storage speaks for what the decode node did not forward.
    fn setbacks(&self) -> impl Iterator<Item = (Path, Shortfall)> {
        let is_unlisted = self.sources.holder_listed.is_some_and(|listed| self.have >= listed);
        let counts = move |(path, shortfall): &(Path, Shortfall)| match path {
            Path::Forwarded => false,
            // A holder never had the blocks that it lacks behind those in the KV index.
            Path::Peer => !(is_unlisted && matches!(shortfall.reason, LoadEnd::Evicted | LoadEnd::Deleted)),
            Path::Storage(_) => true,
        };
        self.sources.setbacks.iter().map(|(path, setback)| (*path, setback.shortfall)).filter(counts)
    }
}
