//! What a disk can still read of a chain when some of its records are damaged or missing, and how they are written again.
//!
//! A damaged record stays in the index, because removing it would remove all that continue it, which may be most of the disk.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::BlockHash;

use super::Index;
use super::runs::Run;
use crate::tier::Key;
use crate::tier::run::{BLOCKS_MAX, Location};

/// The readable blocks of a chain from some position on, and the gap after them.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) struct Extent {
    /// The first block that cannot be read.
    pub end: usize,
    /// The blocks `end..gap_end` were stored and are lost.
    pub gap_end: usize,
    /// Whether the block at `gap_end` can be read.
    pub resumes: bool,
    /// The gap's write was dropped, so it is no damage.
    pub is_unwritten: bool,
}

/// Which records of a file are lost, given one that could not be read.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Loss {
    Record,
    /// That record and those after it.
    Tail,
    File,
}

/// How a damaged record is written again.
#[derive(Debug)]
pub(crate) enum Repair {
    /// It is overwritten in its file.
    Patch(Location),
    /// Its file is replaced by one with these blocks.
    Rewrite { first: Key, hashes: Vec<BlockHash> },
}

/// A set of [`Run`] with these positions, which are not empty.
const fn bits(positions: Range<usize>) -> u128 {
    u128::MAX >> (u128::BITS as usize - (positions.end - positions.start)) << positions.start
}

impl Index {
    /// What can be read of a chain from block `from` on. O(log blocks) while nothing is damaged, and O(blocks) otherwise.
    pub(crate) fn extent(&self, chain: &[BlockHash], from: usize) -> Extent {
        let end = self.readable_end(chain, from);
        let mut extent = Extent { end, gap_end: end, resumes: false, is_unwritten: false };
        if !self.has_gaps() {
            return extent;
        }
        let mut found = self.run_with(chain, end);
        for at in end..chain.len() {
            if let Some((run, position)) = found {
                if !run.is_damaged(position) {
                    let is_unwritten = chain[..at].last().is_some_and(|last| self.unwritten_ends.contains(last));
                    return Extent { end, gap_end: at, resumes: true, is_unwritten };
                }
                extent.gap_end = at + 1;
            }
            let next = found.map(|(run, position)| (run, position + 1));
            let goes_on =
                |(run, position): &(&Run, usize)| run.names.get(*position).is_some_and(|own| chain.get(at + 1) == Some(own));
            found = next.filter(goes_on).or_else(|| self.run_from_block(chain, at + 1));
        }
        extent
    }

    /// The end of the last readable blocks of a chain from block `from` on, whatever gaps come before them.
    pub(crate) fn end_behind_gaps(&self, chain: &[BlockHash], from: usize) -> usize {
        let mut extent = self.extent(chain, from);
        while extent.resumes {
            extent = self.extent(chain, extent.gap_end);
        }
        extent.end
    }

    /// As [`Self::locate`] for block `at` of a chain, which may also be after a gap.
    pub(crate) fn locate_in(&self, chain: &[BlockHash], at: usize) -> Option<(Location, bool)> {
        self.run_with(chain, at).map(|(run, position)| run.locate(position))
    }

    /// Notes that the record of `hash` could not be read at `location`. Returns how many records were not known to be lost.
    /// `None` if the record has been deleted meanwhile.
    pub(crate) fn set_damaged(&mut self, hash: &BlockHash, location: Location, loss: Loss) -> Option<u64> {
        let at = location.index as usize;
        let mark = |run: &mut Run| {
            if run.names.get(at) != Some(hash) {
                return None;
            }
            let lost = match loss {
                Loss::Record => bits(at..at + 1),
                Loss::Tail => bits(at..run.names.len()),
                Loss::File => bits(0..run.names.len()),
            };
            let new = lost & !run.damaged;
            run.damaged |= lost;
            Some(u64::from(new.count_ones()))
        };
        let Some(first) = self.runs.find(&location.run.name) else {
            return mark(self.strays.get_mut(location.run.parent?, location.run.name)?);
        };
        let mut new = None;
        self.update(first.run(), |index| new = mark(index.runs.get_mut(first.run())));
        new
    }

    pub(crate) fn is_damaged(&self, hash: &BlockHash) -> bool {
        self.damaged_blocks > 0 && self.runs.find(hash).is_some_and(|place| self.runs[place.run()].is_damaged(place.at()))
    }

    /// Plans the repair of a damaged record, from the blocks for which `is_cached` holds. Those count as intact from now on.
    pub(crate) fn repair(&mut self, hash: &BlockHash, is_cached: impl Fn(&BlockHash) -> bool) -> Option<Repair> {
        let place = self.runs.find(hash)?;
        let run = &self.runs[place.run()];
        if !run.is_damaged(place.at()) {
            return None;
        }
        // A file that has lost its end may be too short for a patch, or gone.
        let tail = bits(place.at()..run.names.len());
        let (repair, repaired) = if run.damaged & tail == tail {
            let hashes = Vec::from_iter(run.names.iter().copied().take_while(is_cached));
            let repaired = bits(0..hashes.len());
            (Repair::Rewrite { first: run.key(0), hashes }, repaired)
        } else {
            (Repair::Patch(self.location(place)), place.bit())
        };
        self.change(hash, |run, _| run.damaged &= !repaired);
        Some(repair)
    }

    pub(super) fn readable_end(&self, chain: &[BlockHash], from: usize) -> usize {
        if !self.has_gaps() {
            return chain.partition_point(|hash| self.has(hash)).max(from);
        }
        let mut end = from;
        while let Some((run, first)) = self.run_with(chain, end) {
            let records = (first..run.names.len()).zip(&chain[end..]);
            let intact =
                records.take_while(|(position, hash)| run.names[*position] == **hash && !run.is_damaged(*position)).count();
            if intact == 0 {
                break;
            }
            end += intact;
        }
        end
    }

    /// The run of the index that has block `at` of a chain, or the stray that begins with it, and the block's position there.
    pub(super) fn run_from_block(&self, chain: &[BlockHash], at: usize) -> Option<(&Run, usize)> {
        let hash = chain.get(at)?;
        match self.runs.find(hash) {
            Some(place) => Some((&self.runs[place.run()], place.at())),
            None => Some((self.strays.get(chain[at.checked_sub(1)?], *hash)?, 0)),
        }
    }

    /// The same, also for a block in the middle of a stray.
    fn run_with(&self, chain: &[BlockHash], at: usize) -> Option<(&Run, usize)> {
        let found = self.run_from_block(chain, at);
        if found.is_some() || self.strays.blocks == 0 || at >= chain.len() {
            return found;
        }
        (1..at.min(BLOCKS_MAX)).find_map(|position| {
            let first = at - position;
            let run = self.strays.get(chain[first - 1], chain[first])?;
            (run.names.get(position) == Some(&chain[at])).then_some((run, position))
        })
    }

    /// Whether it has runs after a missing file, which the KV index does not list.
    pub(crate) const fn has_strays(&self) -> bool {
        self.strays.blocks > 0
    }

    const fn has_gaps(&self) -> bool {
        self.damaged_blocks > 0 || self.has_strays()
    }
}
