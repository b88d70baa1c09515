//! A part that this node reads from its disk or from shared storage: the order of its reads, and why it falls short.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::AttemptId;
use millrace_types::message::{FaultKind, LoadEnd};

use super::parts::{Part, PartSource, PartState};
use super::{Ended, Load, Loader, Loads, Purpose, SILENCE_US, Shortfall, next_id};
use crate::batch::Chain;
use crate::tier::run::{BatchRead, Slice};
use crate::tier::{BlockRead, Done, Medium, Read};

#[derive(Debug)]
pub(super) struct Reading {
    pub medium: Medium,
    /// The first block whose window the gate takes.
    window_from: usize,
    /// The next block to read.
    next: usize,
    in_flight: usize,
    /// What is being read of each block.
    slice: Slice,
    /// The blocks that the driver has read whole, although it was asked for a slice.
    whole: BTreeSet<usize>,
    /// The result for the block at the part's `end`, if that could not be read.
    failed_read: Option<Read>,
    /// A block was intact, but its window was not.
    has_lost_window: bool,
}

impl Reading {
    pub(super) const fn new(medium: Medium, blocks: &Range<usize>, window_from: usize, slices: u8) -> Self {
        Self {
            medium,
            window_from,
            next: blocks.start,
            in_flight: 0,
            slice: Slice { index: 0, of: slices },
            whole: BTreeSet::new(),
            failed_read: None,
            has_lost_window: false,
        }
    }

    pub(super) const fn is_complete(&self, end: usize) -> bool {
        self.next >= end && self.in_flight == 0
    }

    /// Moves `next` past blocks that are whole, and from the end of a slice to the start of the next.
    fn skip_to_unread(&mut self, blocks: Range<usize>) {
        loop {
            while self.whole.contains(&self.next) {
                self.next += 1;
            }
            if self.next < blocks.end || self.slice.is_last() {
                return;
            }
            self.slice.index += 1;
            self.next = blocks.start;
        }
    }
}

impl Part {
    /// What `medium` still has to deliver of the part, in blocks.
    pub(super) fn unread_blocks(&self, medium: Medium) -> usize {
        let Some(Reading { next, in_flight, slice, whole, .. }) = self.reading(medium) else { return 0 };
        let later = usize::from(slice.of - 1 - slice.index) * (self.end - self.asked.start).saturating_sub(whole.len());
        (self.end.saturating_sub(*next) + in_flight + later).div_ceil(slice.of.into())
    }

    fn reading(&self, medium: Medium) -> Option<&Reading> {
        match &self.source {
            PartSource::Storage(reading) if reading.medium == medium => Some(reading),
            _ => None,
        }
    }

    fn wants_a_read(&self, medium: Medium) -> bool {
        self.is_open() && self.reading(medium).is_some_and(|reading| reading.next < self.end)
    }

    /// The read of the part's next block, and how many blocks from that one on need the same pages.
    fn next_read<'a>(&self, gate: AttemptId, chain: &'a Chain, has_windows: bool) -> (BlockRead<'a>, usize) {
        let PartSource::Storage(reading) = &self.source else { unreachable!("only a part from storage wants a read") };
        let read = BlockRead {
            owner: chain.owner,
            chain: &chain.names,
            block: reading.next,
            gate,
            generation: self.generation,
            needs_window: reading.next >= reading.window_from,
            slice: reading.slice,
        };

        let unread_end = reading.whole.range(reading.next..).next().map_or(self.end, |whole| self.end.min(*whole));
        let end = if has_windows { unread_end.min(reading.window_from) } else { unread_end };
        (read, end.saturating_sub(reading.next).max(1))
    }

    /// The part's next so many blocks are in flight from now on.
    fn begin_reads(&mut self, blocks: usize) {
        let PartSource::Storage(reading) = &mut self.source else { unreachable!("only a part from storage wants a read") };
        reading.next += blocks;
        reading.in_flight += blocks;
        reading.skip_to_unread(self.asked.start..self.end);
    }

    fn note_read(&mut self, block: usize, read: Read, layers: u16) {
        let PartSource::Storage(reading) = &mut self.source else { return };
        reading.in_flight -= 1;
        reading.has_lost_window |= read == Read::WindowLost;
        if let Read::Part(slice) = &read {
            self.pages += slice.pages(layers).len() as u64;
        } else if reading.slice != Slice::WHOLE && reading.whole.insert(block) {
            self.pages += u64::from(layers);
        }
        if !read.is_intact() && block < self.end {
            self.end = block;
            reading.failed_read = Some(read);
        }
        reading.skip_to_unread(self.asked.start..self.end);
    }
}

impl Loader<'_> {
    /// Starts as many reads as each tier takes.
    ///
    /// They go in turns to the oldest load and to the one with the least left. So a short load passes long ones, and none starves.
    pub(in crate::node) fn read_more(&mut self) {
        let Loads { parts, loads, reads, direct, ids, .. } = &mut *self.loads;
        let config = *self.stores.config();
        let now = self.cx.now;
        let mut cut_gates = Vec::new();
        for store in self.stores.iter_mut() {
            let medium = store.medium();
            while store.may_read() {
                let unread = parts.iter_mut().filter(|(_, part)| part.wants_a_read(medium));
                let order = |part: &Part| match loads[&part.load].purpose {
                    purpose if *reads % 2 == 1 => (part.unread_blocks(medium) + purpose.later_blocks()) as u64,
                    Purpose::Serve(piece) => piece.asked.0,
                    _ => loads[&part.load].began.0,
                };
                let Some((gate, part)) = unread.min_by_key(|(_, part)| order(part)) else { break };
                let load = &loads[&part.load];
                let (read, alike) = part.next_read(*gate, &load.chain, self.cx.geometry.windows.is_some());
                *reads += 1;

                let Some(count) = store.batch_blocks(now, &read, alike) else {
                    // The disk has deleted the block since the load was planned, so there is no file to ask for.
                    part.begin_reads(1);
                    part.note_read(read.block, Read::Missing, self.cx.geometry.layout.layers);
                    cut_gates.push(*gate);
                    continue;
                };

                let mut slots = Vec::new();
                let may_be_direct = config.reads_into_slots && medium == Medium::Disk && count > 1;
                if may_be_direct && direct.allow(self.cx.batch, load, count) {
                    let blocks = read.block..read.block + count;
                    slots.extend(load.chain.table[blocks.clone()].iter().map(|at| at.slot));
                    let hold = next_id(ids, &self.cx);
                    direct.begin(self.cx.batch, load, (*gate, hold), blocks);
                }
                store.read_batch(now, read, count, slots);
                part.begin_reads(count);
            }
        }
        self.stores.drain(&mut self.cx);

        for gate in cut_gates {
            self.on_progress(gate);
        }
    }

    /// The result of a read or a probe. [`Self::read_more`] follows, once a load that has ended has been acted on.
    pub(in crate::node) fn on_read(&mut self, done: Done) -> Option<Ended> {
        match done {
            Done::Probed(id, blocks) => return self.on_probed(id, blocks as usize),
            Done::ReadBatch(batch, reads) => self.on_batch_read(&batch, reads),
            _ => {}
        }
        None
    }

    fn on_batch_read(&mut self, batch: &BatchRead, reads: Vec<Read>) {
        if !batch.slots.is_empty() {
            self.loads.direct.end(self.cx.batch, batch);
        }
        let Some(part) = self.loads.parts.get_mut(&batch.first.gate) else { return };
        for (block, read) in (batch.first.block as usize..).zip(reads) {
            part.note_read(block, read, self.cx.geometry.layout.layers);
        }
        self.on_progress(batch.first.gate);
    }

    /// Why a part from storage should be given up now, if it should.
    pub(super) fn reason_to_stop_reads(&self, load: &Load, part: &Part, reading: &Reading) -> Option<LoadEnd> {
        let store = self.stores.store(reading.medium)?;
        let silent_us = store.silent_us(self.cx.now);
        let rest = part.asked.start..part.end + load.purpose.later_blocks();
        if !store.is_up() {
            Some(LoadEnd::StorageDown)
        } else if store.hides(load.chain.owner, &load.chain.names).is_some() {
            Some(LoadEnd::Deleted)
        } else if load.purpose.is_background() {
            (self.cx.now >= load.until).then_some(LoadEnd::Stalled)
        } else if silent_us > SILENCE_US && (silent_us > self.patience_us(rest) || self.has_other_source(load, part)) {
            Some(LoadEnd::Stalled)
        } else {
            (load.purpose.is_awaited() && self.is_storage_too_slow(load, part, reading)).then_some(LoadEnd::SlowStorage)
        }
    }

    /// Whether the rest of a part should be computed, now that more is known of its storage.
    fn is_storage_too_slow(&self, load: &Load, part: &Part, reading: &Reading) -> bool {
        let later = load.purpose.later_blocks();
        let unread = part.unread_blocks(reading.medium);
        // No block that is read in slices is whole before the last slice.
        let first_unsaved = if reading.slice.is_last() { part.end.saturating_sub(unread) } else { part.asked.start };
        !self.reads_in_time(load, reading.medium, unread + later, first_unsaved..part.end + later)
    }

    /// Why a part from storage has ended before block `reached`.
    pub(super) fn shortfall_of_reads(&self, part: &Part, reading: &Reading, reached: usize) -> Shortfall {
        let rest = |reason| Shortfall::new(reason, part.asked.end);
        let failed_read = reading.failed_read.as_ref().filter(|_| reached == part.end);
        match (failed_read, part.state) {
            (Some(Read::Failed(_)), _) => rest(LoadEnd::StorageDown),
            (Some(read), _) if reading.medium == Medium::Shared => self.shortfall_of_shared_file(part, read),
            (None, PartState::GivenUp(LoadEnd::SlowStorage)) => {
                Shortfall { read_bytes_per_s: self.read_rate(reading.medium), ..rest(LoadEnd::SlowStorage) }
            }
            (None, PartState::GivenUp(reason)) => rest(reason),
            (None, _) if reading.has_lost_window => rest(LoadEnd::Damaged),
            _ => {
                // A disk's index has learned from the read what is damaged.
                let chain = &self.loads.loads[&part.load].chain;
                let disk = self.stores.disk().filter(|_| reading.medium == Medium::Disk);
                let extent = disk.map(|disk| disk.extent(&chain.names, reached)).filter(|extent| extent.end == reached);
                extent
                    .and_then(Shortfall::of_gap)
                    .unwrap_or_else(|| rest(self.stores.why_gone(self.cx.now, chain.owner, &chain.names)))
            }
        }
    }

    /// What a read from shared storage that failed at the part's `end` says about the blocks from there on.
    fn shortfall_of_shared_file(&self, part: &Part, read: &Read) -> Shortfall {
        let chain = &self.loads.loads[&part.load].chain;
        let group_blocks = self.stores.store(Medium::Shared).map_or(1, |shared| shared.group_blocks());
        let block_end = part.end + 1;
        let group_end = block_end.next_multiple_of(group_blocks);
        // The blocks after a chain's last full group are files of their own.
        let file_end = if group_end <= part.asked.end { group_end } else { block_end };
        let gap = |reason, to| Shortfall { is_gap: to < part.asked.end, ..Shortfall::new(reason, to) };
        match read {
            Read::Missing => gap(self.stores.why_gone(self.cx.now, chain.owner, &chain.names), file_end),
            Read::Lost(fault) if fault.kind() != FaultKind::Corrupt => gap(LoadEnd::Damaged, file_end),
            _ => gap(LoadEnd::Damaged, block_end),
        }
    }
}
