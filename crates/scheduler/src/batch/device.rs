//! Keeps steps within a device that holds fewer blocks than the pool ([`millrace_types::device`]).
//!
//! A sequence is admitted only if it fits on the device beside the others. When they outgrow it, the last in rank pause: their blocks
//! stay in host memory, so nothing is recomputed. A sequence that starts with computed blocks sits out while they are uploaded, if
//! others decode, so that an arrival delays nobody else.
//!
//! A node with storage loads a history into host memory first. The sequence then waits again if the device has no room.
//!
//! With sliding windows a sequence counts with the windows that it keeps while it decodes. A chunk that reads more takes what is left.
//! Recurrent states count as such windows.
//!
//! With offloading, a sequence that is larger than the device counts with its staging area and the blocks of a chunk.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::device::{DeviceMemory, DeviceReport, KvOffload, Prefetch};
use millrace_types::ids::SlotRef;
use millrace_types::layout::Windows;
use millrace_types::message::Load;
use millrace_types::search::largest;

use super::sequence::{HostLoad, Phase, Sequence};
use super::{Batch, Rank};

/// What a batch keeps about the device.
#[derive(Debug, Default)]
pub(super) struct Device {
    report: DeviceReport,
    /// Sequences that may be in a step.
    present: BTreeSet<Rank>,
    /// Those whose blocks are uploaded beside the step in flight.
    uploading: Vec<Rank>,
    /// What both need for the step that is being planned.
    planned: Need,
}

/// Blocks on the device, and at most so many windows.
#[derive(Clone, Copy, Debug, Default)]
struct Need {
    blocks: usize,
    windows: usize,
}

impl Need {
    const fn plus(self, blocks: usize, windows: usize) -> Self {
        Self { blocks: self.blocks + blocks, windows: self.windows + windows }
    }

    /// How much of the fullest device it takes, rounded up, if all of that is `total`.
    fn share(self, report: &DeviceReport, total: usize) -> usize {
        let bytes = |memory: &DeviceMemory| self.blocks * memory.block_bytes + self.windows.min(self.blocks) * memory.window_bytes;
        let of =
            |memory: &DeviceMemory| (bytes(memory) as u128 * total as u128).div_ceil(memory.total_bytes.max(1) as u128) as usize;
        report
            .memories
            .iter()
            .map(of)
            .max()
            .unwrap_or_else(|| (self.blocks as u64 * total as u64).div_ceil(report.blocks.max(1).into()) as usize)
    }

    fn fits(self, report: &DeviceReport) -> bool {
        self.share(report, report.blocks as usize) <= report.blocks as usize
    }
}

/// A set of slots. Sequences share the blocks of a common prefix, which the device holds once.
struct Distinct {
    bits: Vec<u64>,
    need: Need,
    /// The most windows that a sequence counts with.
    kept: usize,
    offload: Option<KvOffload>,
}

impl Distinct {
    /// Returns what the set needs with a sequence in it that has `table` and `more` other blocks.
    fn add(&mut self, table: &[SlotRef], more: usize) -> Need {
        if let Some(offload) = self.offload.filter(|offload| table.len() + more > offload.blocks as usize) {
            self.need = self.need.plus(offload.device_blocks(table.len() + more), 0);
            return self.need;
        }
        // Neighbouring blocks mostly have their bits in one word, which is then read and written once.
        let mut word = 0;
        let mut mask = 0;
        for at in table {
            if at.slot.0 / u64::BITS != word {
                self.set(word, mask);
                word = at.slot.0 / u64::BITS;
                mask = 0;
            }
            mask |= 1 << (at.slot.0 % u64::BITS);
        }
        self.set(word, mask);
        self.need = self.need.plus(more, self.kept.min(table.len() + more));
        self.need
    }

    fn set(&mut self, word: u32, mask: u64) {
        let bits = &mut self.bits[word as usize];
        self.need.blocks += (mask & !*bits).count_ones() as usize;
        *bits |= mask;
    }
}

impl Batch {
    /// Bounds steps and contexts by the engine's device. Call it before the first input; later reports come with each step's result.
    pub fn device_reported(&mut self, report: DeviceReport) {
        assert!(report.blocks > 0, "a device without blocks");
        let (block_tokens, kept) = (u32::from(self.config.block_tokens), self.device_windows_kept(Some(&report)));
        let on_device = |blocks| report.offload.map_or(blocks, |offload| offload.device_blocks(blocks));
        let fits = |blocks: usize| Need { blocks: on_device(blocks), windows: kept }.fits(&report);
        let longest = largest(self.config.context_max.div_ceil(block_tokens) as usize, fits) as u32;
        self.config.context_max = self.config.context_max.min(longest.saturating_mul(block_tokens));
        let device = self.device.get_or_insert_default();
        let prefetched = report.prefetched.iter().filter_map(|attempt| self.ranks.get(attempt));
        device.present.extend(prefetched.filter(|rank| device.uploading.contains(rank)));
        device.report = report;
    }

    /// The engine's last report, and the blocks that admitted sequences need on the device. They exceed it while some pause.
    #[must_use]
    pub fn device_stats(&self) -> Option<(&DeviceReport, u32)> {
        let report = &self.device.as_ref()?.report;
        Some((report, self.device_need().need.share(report, report.blocks as usize) as u32))
    }

    pub(crate) fn device_report(&self) -> Option<&DeviceReport> {
        Some(&self.device.as_ref()?.report)
    }

    /// What the engine is to upload beside the step in flight.
    #[must_use]
    pub fn prefetches(&self) -> Vec<Prefetch> {
        let ranks = self.device.iter().flat_map(|device| &device.uploading);
        let prefetch = |sequence: &Sequence| {
            let computed = sequence.table.iter().take(sequence.computed.div_ceil(self.config.block_tokens.into()));
            Prefetch::new(sequence.attempt, computed.map(|at| at.slot).collect())
        };
        ranks.filter_map(|rank| self.sequences.get(rank)).map(prefetch).collect()
    }

    /// Restates the blocks of `host` as the device's, because the router asks what can be admitted. The host pool still bounds the room, and
    /// its pins count as far as they leave less than the device holds. With offloading the whole device counts as the longest sequence. With windows the unit is as in [`Pool::reported_stats`](crate::pool::Pool).
    pub(super) fn within_device(&self, host: Load) -> Load {
        let Some(Device { report, .. }) = &self.device else { return host };
        let total_blocks = report.blocks.max(self.config.context_max.div_ceil(self.config.block_tokens.into()));
        let active_blocks = self.device_need().need.share(report, total_blocks as usize) as u32;
        let room = total_blocks.saturating_sub(active_blocks).min(host.free_blocks + host.evictable_blocks);
        let free_blocks = room.min(host.free_blocks);
        let pinned_blocks = total_blocks.saturating_sub(host.total_blocks.saturating_sub(host.pinned_blocks));
        Load { total_blocks, free_blocks, evictable_blocks: room - free_blocks, pinned_blocks, ..host }
    }

    /// Whether the device has room for the blocks `cached` and `more` others, beside those of the admitted sequences.
    pub(super) fn fits_device(&self, cached: &[SlotRef], more: usize) -> bool {
        self.device.as_ref().is_none_or(|device| {
            self.need_of(|sequence| sequence.host_load != HostLoad::UnderWay).add(cached, more).fits(&device.report)
        })
    }

    /// Lets a loading sequence count on the device, if it fits there and no earlier one has loaded and still waits.
    pub(super) fn enter_device(&mut self, rank: Rank) -> bool {
        let sequence = &self.sequences[&rank];
        if sequence.host_load != HostLoad::UnderWay {
            return true;
        }
        let is_passing = || {
            self.in_phase(Phase::Waiting)
                .any(|(other_rank, other)| other_rank < rank && other.host_load != HostLoad::Untried && !sequence.outranks(other))
        };
        let enters = !is_passing() && self.fits_device(&sequence.table, self.kept());
        if enters {
            self.sequence(rank).host_load = HostLoad::Used;
        }
        enters
    }

    /// Adds new blocks to the step that is being planned, if they fit.
    pub(super) fn take_device_blocks(&mut self, blocks: usize) -> bool {
        let Some(Device { planned, report, .. }) = &mut self.device else { return true };
        let fits = planned.plus(blocks, blocks).fits(report);
        if fits {
            *planned = planned.plus(blocks, blocks);
        }
        fits
    }

    /// How many of a sequence's next `tokens` tokens the device has windows for, or blocks if it is streamed. Adds those to the step
    /// that is being planned.
    pub(super) fn fit_device_windows(&mut self, rank: Rank, tokens: usize) -> usize {
        let offload = self.kv_offload().filter(|_| self.is_streamed(&self.sequences[&rank]));
        let Some(Device { planned, report, .. }) = &mut self.device else { return tokens };
        let (start, block_tokens) = (|| self.sequences[&rank].computed, usize::from(self.config.block_tokens));
        let counted_end = match self.pool.windows() {
            Some(windows) => windows.first_needed(start()) + windows.kept_blocks_max(),
            None if has_states(report) => start().saturating_sub(1) / block_tokens + DeviceMemory::SEQUENCE_STATES,
            None => match offload {
                Some(offload) => start() / block_tokens + offload.chunk_blocks(),
                None => return tokens,
            },
        };
        let start = start();
        let lacking = (start + tokens).div_ceil(block_tokens).saturating_sub(counted_end);
        let with = |more| if offload.is_some() { planned.plus(more, 0) } else { planned.plus(0, more) };
        let more = largest(lacking, |more| with(more).fits(report));
        *planned = with(more);
        tokens.min((counted_end + more) * block_tokens - start)
    }

    /// How many of the tokens at these positions the device has windows for, in a step that has no other row. `None` for none.
    pub(super) fn fit_device_alone(&self, tokens: Range<usize>) -> Option<usize> {
        let Some(report) = self.device_report() else { return Some(tokens.len()) };
        let block_tokens = usize::from(self.config.block_tokens);
        let first_window = match self.pool.windows() {
            Some(windows) => windows.first_needed(tokens.start),
            None if has_states(report) => tokens.start.saturating_sub(1) / block_tokens,
            None => return Some(tokens.len()),
        };
        let fits = |blocks: usize| Need { blocks, windows: blocks.saturating_sub(first_window) }.fits(report);
        let end = tokens.end.min(largest(tokens.end.div_ceil(block_tokens), fits) * block_tokens);
        (end > tokens.start).then(|| end - tokens.start)
    }

    /// Whether a running sequence may be in the next step.
    pub(super) fn is_on_device(&self, rank: Rank) -> bool {
        self.device.as_ref().is_none_or(|device| device.present.contains(&rank))
    }

    /// Decides which running sequences may be in the next step, which are uploaded beside it, and which pause.
    pub(super) fn share_device(&mut self) {
        let Some(device) = &self.device else { return };
        let mut needed = self.no_blocks();
        // A step in flight keeps its blocks there, also those of a sequence that has ended meanwhile.
        self.sequences.values().filter(|s| s.in_flight).for_each(|s| _ = needed.add(&s.table, 0));
        let mut planned = needed.need;
        let fits = |(_, sequence): &(Rank, &Sequence)| {
            let need = if sequence.in_flight { needed.need } else { needed.add(&sequence.table, 0) };
            need.fits(&device.report).then(|| planned = need).is_some()
        };
        let mut order = self.by_priority(Phase::Running);
        order.retain(|(_, sequence)| !sequence.is_background || sequence.in_flight || self.ready_background().is_some());
        // One that waits for an adapter or its trial must not keep out those whose end it waits for.
        order.sort_by_key(|(_, sequence)| (!sequence.in_flight, sequence.lacks_its_adapter() || sequence.awaits_trial()));
        let fitting: Vec<_> = order.into_iter().take_while(fits).collect();
        let others_decode =
            fitting.iter().any(|(rank, sequence)| sequence.pending() == 1 && !sequence.sits_out() && device.present.contains(rank));
        let waits = |(rank, sequence): &(Rank, &Sequence)| others_decode && sequence.computed > 0 && !device.present.contains(rank);
        let uploading = fitting.iter().filter(|entry| waits(entry)).map(|(rank, _)| *rank).collect();
        let present = fitting.iter().filter(|entry| !waits(entry)).map(|(rank, _)| *rank).collect();
        if let Some(device) = &mut self.device {
            (device.present, device.uploading, device.planned) = (present, uploading, planned);
        }
    }

    /// Blocks that are only being sent are read from host memory, and do not count.
    fn device_need(&self) -> Distinct {
        self.need_of(|_| true)
    }

    fn need_of(&self, counts: impl Fn(&Sequence) -> bool) -> Distinct {
        let mut needed = self.no_blocks();
        self.seated()
            .chain(self.in_phase(Phase::Receiving))
            .filter(|(_, sequence)| !sequence.is_background && counts(sequence))
            .for_each(|(_, sequence)| _ = needed.add(&sequence.table, 0));
        needed
    }

    fn no_blocks(&self) -> Distinct {
        let bits = alloc::vec![0; self.pool.stats().total.div_ceil(u64::BITS) as usize];
        Distinct { bits, need: Need::default(), kept: self.device_windows_kept(self.device_report()), offload: self.kv_offload() }
    }

    /// A scheduler without windows may have an engine with them, which then needs no more than all.
    fn device_windows_kept(&self, report: Option<&DeviceReport>) -> usize {
        let otherwise = if report.is_some_and(has_states) { DeviceMemory::SEQUENCE_STATES } else { usize::MAX };
        self.pool.windows().map_or(otherwise, Windows::kept_blocks_max)
    }
}

fn has_states(report: &DeviceReport) -> bool {
    report.memories.iter().any(|memory| memory.has_states)
}
