//! Where a load may find its blocks, and how each source has fallen short so far.

use alloc::collections::BTreeMap;

use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::{LoadEnd, LoadSource, ShortLoad, Source};

use super::Path;
use crate::tier::Extent;

/// A load waits for a holder that cannot be reached if the fetch saves this much compute.
const AWAITED_COMPUTE_US_MIN: u64 = 1_000_000;
/// It waits for a quarter of what it saves, within these bounds. The lower one covers a cut of 3 s and the dial that fails in it.
const OUTAGE_US_MIN: u64 = 5_000_000;
const OUTAGE_US_MAX: u64 = 10_000_000;

/// A node to fetch from.
#[derive(Clone, Debug)]
pub(in crate::node) enum Holder {
    Unlinked(Source),
    Linked(LinkNo),
}

/// What a load knows of shared storage.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(in crate::node) enum Shared {
    #[default]
    Unknown,
    /// It holds this many leading blocks.
    Holds(usize),
}

/// The blocks that a source did not deliver, from the first that the load lacks.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct Shortfall {
    pub reason: LoadEnd,
    /// The end of those blocks.
    pub to: usize,
    /// Whether the source has blocks after them.
    pub is_gap: bool,
    /// The rate of storage that is too slow.
    pub read_bytes_per_s: u64,
}

impl Shortfall {
    pub const fn new(reason: LoadEnd, to: usize) -> Self {
        Self { reason, to, is_gap: false, read_bytes_per_s: 0 }
    }

    /// The damaged or missing records after what a disk can read, if there are any.
    pub fn of_gap(extent: Extent) -> Option<Self> {
        let reason = if extent.is_unwritten { LoadEnd::Evicted } else { LoadEnd::Damaged };
        (extent.gap_end > extent.end).then_some(Self { is_gap: extent.resumes, ..Self::new(reason, extent.gap_end) })
    }

    /// What a holder has reported.
    pub const fn of(short: &ShortLoad) -> Self {
        let to = short.first_block as usize + short.blocks as usize;
        Self { reason: short.end(), to, is_gap: short.is_gap, read_bytes_per_s: short.read_bytes_per_s }
    }

    /// The report of a load that has the blocks before `from`.
    pub const fn report(self, source: LoadSource, from: usize) -> ShortLoad {
        let mut short = ShortLoad::new(self.reason, source, from as u32..self.to as u32);
        short.is_gap = self.is_gap;
        short.read_bytes_per_s = self.read_bytes_per_s;
        short
    }
}

/// The last time that a source fell short.
#[derive(Clone, Copy, Debug)]
pub(super) struct Setback {
    pub shortfall: Shortfall,
    /// The block at which it did, and how often in a row it has done so there.
    pub at: usize,
    pub tries: u32,
    /// When it may be tried again; `None` if it is given up.
    pub retry: Option<Time>,
}

/// The time in which a load's holder cannot be reached.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Outage {
    /// When the holder fell silent; `None` while it delivers.
    since: Option<Time>,
    /// How long after that it is dialed again and again.
    wait_us: u64,
}

impl Outage {
    /// The holder is asked for blocks that would take `compute_us` to compute.
    pub fn weigh(&mut self, compute_us: u64) {
        if compute_us >= AWAITED_COMPUTE_US_MIN {
            self.wait_us = (compute_us / 4).clamp(OUTAGE_US_MIN, OUTAGE_US_MAX).max(self.wait_us);
        }
    }

    pub fn begin(&mut self, since: Time) {
        self.since = Some(self.since.map_or(since, |earlier| earlier.min(since)));
    }

    pub const fn end(&mut self) {
        self.since = None;
    }

    pub const fn has_begun(&self) -> bool {
        self.since.is_some()
    }

    /// Whether the load still waits for the holder to come back.
    pub fn is_awaited(&self, now: Time) -> bool {
        self.since.is_some_and(|since| now.since(since) < self.wait_us)
    }
}

#[derive(Debug, Default)]
pub(in crate::node) struct Sources {
    pub shared: Shared,
    /// With the number of its leading blocks.
    pub holder: Option<(Holder, usize)>,
    /// The holder's blocks in the KV index, if it is asked for more: its disk may have later ones behind a missing file.
    pub(super) holder_listed: Option<usize>,
    pub(super) outage: Outage,
    /// See [`Reads::may_return`](millrace_types::message::Reads::may_return).
    pub(super) may_return: bool,
    /// See [`Reads::compute_ns_per_token`](millrace_types::message::Reads::compute_ns_per_token).
    pub(super) holder_ns_per_token: u64,
    /// See [`Reads::prefill_skips_disk`](millrace_types::message::Reads::prefill_skips_disk).
    pub(super) is_disk_slower: bool,
    /// With its share of the reads from shared storage, in percent.
    pub decode: Option<(Holder, usize)>,
    /// The link of the holder, once it has delivered blocks.
    pub(super) fetched_from: Option<LinkNo>,
    /// The holder lacks the windows that were asked for, and has those at the end of so many blocks.
    pub(super) shorter_fetch: Option<usize>,
    pub(super) setbacks: BTreeMap<Path, Setback>,
}

impl Sources {
    /// The node's own disk, and so many leading blocks of shared storage.
    pub fn storage(shared_blocks: usize) -> Self {
        Self { shared: Shared::Holds(shared_blocks), ..Self::default() }
    }

    /// The node's own disk, and so many leading blocks of the node on `link`.
    pub fn linked(link: LinkNo, blocks: usize) -> Self {
        Self { holder: Some((Holder::Linked(link), blocks)), ..Self::storage(0) }
    }

    /// Asks the holder for all blocks from now on.
    pub(super) fn look_behind_listed(&mut self) {
        if let Some((_, end)) = &mut self.holder {
            self.holder_listed.get_or_insert(core::mem::replace(end, usize::MAX));
        }
    }

    /// Whether the holder goes before the node's own disk for the blocks from `from` on. It does so only until it falls short.
    pub(super) fn prefers_holder(&self, from: usize) -> bool {
        let has_blocks = self.holder.as_ref().is_some_and(|(_, end)| *end > from);
        self.is_disk_slower && has_blocks && !self.setbacks.contains_key(&Path::Peer)
    }

    /// Whether a load may ask a source for the blocks from `from` on.
    pub(super) fn may_use(&self, path: Path, now: Time, from: usize) -> bool {
        let Some(Setback { shortfall, at, retry, .. }) = self.setbacks.get(&path) else { return true };
        // A source that answers may have the blocks before its own part, which another source was to deliver.
        let answers =
            !matches!(shortfall.reason, LoadEnd::HolderLost | LoadEnd::Stalled | LoadEnd::TransferFailed | LoadEnd::SlowLink);
        retry.is_some_and(|retry| retry <= now) || answers && from < *at || shortfall.is_gap && from >= shortfall.to
    }
}
