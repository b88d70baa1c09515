//! When a part of a load is given up, and whether its source is tried again.
//!
//! A load waits for a silent source for as long as computing the blocks would take. It then loses at most half of its time, whether
//! or not the source comes back. A holder that cannot be dialed is waited for [a few seconds](super::sources::Outage), or the attempt
//! goes back to its gateway if that has allowed it.

use core::ops::Range;

use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::LoadEnd;

use super::parts::{Part, PartSource, PartState};
use super::plan::Plan;
use super::sources::Setback;
use super::{Ended, Finished, Load, Loader, Path, Phase, SILENCE_US, Shared, Shortfall};
use crate::tier::Medium;

/// The longest wait for a source that makes no progress. A node that has not measured its engine expects it to be slow.
const PATIENCE_US_MAX: u64 = 30_000_000;
/// The time before a source is tried again that is busy, silent or being cleaned.
const RETRY_US: u64 = 100_000;
/// How often a source is tried that fails at the same block each time.
pub(super) const TRIES_MAX: u32 = 3;
/// An attempt goes back to its gateway only for blocks that would take this long to compute.
const RETURN_COMPUTE_US_MIN: u64 = 500_000;

/// What a load expects of a source that has fallen short.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Outlook {
    /// It would fall short again.
    Lasting,
    /// It may do better at once, or a moment later.
    Passing,
    /// It cannot be dialed now, and is worth waiting for.
    Awaited,
}

/// How long a load waits for a source that makes no progress, if computing the blocks takes `compute_us`.
pub(super) fn patience_us(compute_us: u64) -> u64 {
    (SILENCE_US + compute_us).min(PATIENCE_US_MAX)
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
        let tries = earlier.map_or(0, |earlier| earlier.tries) + u32::from(part.outlook != Outlook::Awaited);
        // The reason still holds for the later blocks that the source failed to deliver before.
        let last = self.sources.setbacks.get(&part.path).map(|last| last.shortfall);
        if let Some(last) = last.filter(|last| last.reason == shortfall.reason && !last.is_gap && !shortfall.is_gap) {
            shortfall.to = shortfall.to.max(last.to);
        }
        let is_in_time = now < self.until || matches!(part.path, Path::Storage(_));
        let retry = match shortfall.reason {
            _ if part.outlook == Outlook::Lasting || !is_in_time || self.purpose.is_background() => None,
            _ if part.outlook == Outlook::Awaited => {
                self.heard = now;
                Some(now.after(RETRY_US))
            }
            // Other sources go first meanwhile, and the load's patience bounds these tries.
            LoadEnd::Stalled | LoadEnd::HolderBusy => Some(now.after(RETRY_US)),
            _ => {
                self.heard = now;
                (tries < TRIES_MAX).then_some(now)
            }
        };
        self.sources.setbacks.insert(part.path, Setback { shortfall, at: part.reached, tries, retry });
        // Whole blocks survive another break, and layers do not.
        self.may_overlap &= part.path == Path::Forwarded;
    }
}

impl Loader<'_> {
    /// How long a load of the blocks at these positions waits for a source that makes no progress.
    pub(in crate::node) fn patience_us(&self, blocks: Range<usize>) -> u64 {
        patience_us(self.compute_us(blocks))
    }

    /// Why a part should be given up now, if it should.
    pub(super) fn reason_to_end(&self, part: &Part) -> Option<LoadEnd> {
        let load = self.loads.loads.get(&part.load).filter(|_| part.is_open())?;
        match &part.source {
            PartSource::Storage(reading) => self.reason_to_stop_reads(load, part, reading),
            PartSource::Peer(fetching) => self.reason_to_stop_fetch(load, part, fetching),
        }
    }

    /// Notes when a load's holder fell silent, if that is why a part has ended.
    pub(super) fn note_outage(&mut self, part: &Part) {
        if let Some(fetching) = part.fetching().filter(|_| part.path() == Path::Peer)
            && let PartState::GivenUp(reason) = part.state
            && (reason != LoadEnd::Stalled || self.cx.now.since(fetching.heard) > SILENCE_US)
        {
            self.loads.load(part.load).sources.outage.begin(fetching.heard);
        }
    }

    /// What the source of a part that has ended before block `reached` may do the next time.
    pub(super) fn outlook(&self, part: &Part, reached: usize, reason: LoadEnd) -> Outlook {
        let load = &self.loads.loads[&part.load];
        let outage = load.sources.outage;
        let returns = || outage.has_begun() && self.may_return(load, part.path(), reached..part.asked.end);
        let may_pass = match (part.path(), reason) {
            (Path::Forwarded, _) => false,
            // A plan asks the store what it can read, and how fast.
            (Path::Storage(Medium::Disk), _) | (Path::Storage(_), LoadEnd::Deleted) => true,
            (_, LoadEnd::TransferFailed | LoadEnd::StorageDown) => true,
            (_, LoadEnd::Stalled) => !returns(),
            // A link that broke is dialed again at once.
            (_, LoadEnd::HolderLost) if part.link().is_some() => true,
            (_, LoadEnd::HolderLost) if outage.is_awaited(self.cx.now) && !returns() => return Outlook::Awaited,
            // A holder that took its time to say so has waited for free blocks itself.
            (_, LoadEnd::HolderBusy) => part.fetching().is_some_and(|fetching| self.cx.now.since(fetching.began) < SILENCE_US),
            _ => false,
        };
        if may_pass { Outlook::Passing } else { Outlook::Lasting }
    }

    /// Whether an attempt should go back to its gateway rather than compute these blocks, if it cannot reach their source.
    pub(super) fn may_return(&self, load: &Load, path: Path, blocks: Range<usize>) -> bool {
        load.sources.may_return && path == Path::Peer && self.recompute_us(load, blocks) > RETURN_COMPUTE_US_MIN
    }

    /// Why the attempt of a load goes back to its gateway, if it does: the load has ended without the blocks of a holder that it
    /// cannot reach. The gateway then places it where those blocks are.
    pub(super) fn reason_to_return(&self, load: &Load, shortfalls: &[(Path, Shortfall)]) -> Option<LoadEnd> {
        let (path, shortfall) = shortfalls.iter().find(|(path, _)| *path == Path::Peer)?;
        let is_unreachable = match shortfall.reason {
            LoadEnd::HolderLost | LoadEnd::TransferFailed => true,
            // A holder that reports its own disk as stalled is no better place.
            LoadEnd::Stalled => load.sources.outage.has_begun(),
            _ => false,
        };
        let missing_end = load.gap_end(shortfalls).map_or(shortfall.to, |end| end.min(shortfall.to));
        (is_unreachable && self.may_return(load, *path, load.have..missing_end)).then_some(shortfall.reason)
    }

    /// Gives up a probe of shared storage that has no answer.
    pub(super) fn give_up_probe(&mut self, id: AttemptId) -> Option<Ended> {
        let load = self.loads.loads.get(&id).filter(|load| load.phase == Phase::Probing)?;
        if self.stores.readable(Medium::Shared, &load.chain).is_some() {
            let shortfall = Shortfall::new(LoadEnd::Stalled, load.chain.names.len());
            let setback = Setback { shortfall, at: load.have, tries: 1, retry: None };
            self.loads.load(id).sources.setbacks.insert(Path::Storage(Medium::Shared), setback);
        }
        self.on_probed(id, 0)
    }

    /// Whether another source may have the blocks of a part.
    pub(super) fn has_other_source(&self, load: &Load, part: &Part) -> bool {
        let sources = &load.sources;
        let from = part.asked.start;
        let is_other = |path: Path| path != part.path() && sources.may_use(path, self.cx.now, from);
        let shared_may_have = !matches!(sources.shared, Shared::Holds(end) if end <= from);
        let is_shared_readable = self.stores.readable(Medium::Shared, &load.chain).is_some();
        is_other(Path::Storage(Medium::Shared)) && shared_may_have && is_shared_readable
            || is_other(Path::Peer) && sources.holder.as_ref().is_some_and(|(_, end)| *end > from)
    }

    /// When a load without parts should plan again; `None` if it should end.
    pub(super) fn next_try(&self, load: &Load, plan: &Plan) -> Option<Time> {
        let rest = load.have..load.chain.names.len() + load.purpose.later_blocks();
        if load.purpose.is_background() || self.cx.now.since(load.heard) > self.patience_us(rest) {
            return None;
        }
        let lacking = load.sources.setbacks.values().filter(|setback| setback.shortfall.to > load.have);
        let retries = lacking.filter_map(|setback| setback.retry).filter(|retry| *retry > self.cx.now);
        retries.chain(plan.is_hidden_for_now.then(|| self.cx.now.after(RETRY_US / 10))).min()
    }
}
