//! Keeps steps within a device that holds fewer blocks than the pool ([`crate::device`]).
//!
//! A sequence is admitted only if it fits on the device beside the others. When they outgrow it, the last in rank pause: their blocks
//! stay in host memory, so nothing is recomputed. A sequence that starts with computed blocks sits out while they are uploaded, if
//! others decode, so that an arrival delays nobody else.

use alloc::collections::BTreeSet;
use alloc::vec::Vec;

use super::sequence::{Phase, Sequence};
use super::{Batch, Rank};
use crate::device::{DeviceReport, Prefetch};
use crate::ids::SlotRef;
use crate::message::Load;

/// What a batch keeps about the device.
#[derive(Debug, Default)]
pub(super) struct Device {
    report: DeviceReport,
    /// Sequences that may be in a step.
    present: BTreeSet<Rank>,
    /// Those whose blocks are uploaded beside the step in flight.
    uploading: Vec<Rank>,
}

/// A set of slots. Sequences share the blocks of a common prefix, which the device holds once.
struct Distinct {
    bits: Vec<u64>,
    count: usize,
}

impl Distinct {
    fn new(slots: u32) -> Self {
        Self { bits: alloc::vec![0; slots.div_ceil(u64::BITS) as usize], count: 0 }
    }

    /// Returns the size of the set with `table` in it.
    fn add(&mut self, table: &[SlotRef]) -> usize {
        for at in table {
            let (word, bit) = (&mut self.bits[(at.slot.0 / u64::BITS) as usize], 1 << (at.slot.0 % u64::BITS));
            self.count += usize::from(*word & bit == 0);
            *word |= bit;
        }
        self.count
    }
}

impl Batch {
    /// Bounds steps and contexts by the engine's device. Call it before the first input; later reports come with each step's result.
    pub fn device_reported(&mut self, report: DeviceReport) {
        assert!(report.blocks > 0, "a device without blocks");
        self.config.context_max = self.config.context_max.min(report.blocks.saturating_mul(self.config.block_tokens.into()));
        let device = self.device.get_or_insert_default();
        let prefetched = report.prefetched.iter().filter_map(|attempt| self.ranks.get(attempt));
        device.present.extend(prefetched.filter(|rank| device.uploading.contains(rank)));
        device.report = report;
    }

    /// The engine's last report, and the blocks that admitted sequences need on the device. They exceed it while some pause.
    #[must_use]
    pub fn device_stats(&self) -> Option<(&DeviceReport, u32)> {
        self.device.as_ref().map(|device| (&device.report, self.device_need().count as u32))
    }

    /// What the engine is to upload beside the step in flight.
    #[must_use]
    pub fn prefetches(&self) -> Vec<Prefetch> {
        let ranks = self.device.iter().flat_map(|device| &device.uploading);
        let prefetch = |sequence: &Sequence| {
            let computed = sequence.table.iter().take(sequence.computed.div_ceil(self.config.block_tokens.into()));
            Prefetch { attempt: sequence.attempt, table: computed.map(|at| at.slot).collect() }
        };
        ranks.filter_map(|rank| self.sequences.get(rank)).map(prefetch).collect()
    }

    /// Restates the blocks of `host` as the device's, because the router asks what can be admitted. The host pool still bounds the room, and
    /// its pins count as far as they leave less than the device holds.
    pub(super) fn within_device(&self, host: Load) -> Load {
        let Some((report, active_blocks)) = self.device_stats() else { return host };
        let room = report.blocks.saturating_sub(active_blocks).min(host.free_blocks + host.evictable_blocks);
        let free_blocks = room.min(host.free_blocks);
        let pinned_blocks = report.blocks.saturating_sub(host.total_blocks.saturating_sub(host.pinned_blocks));
        Load { total_blocks: report.blocks, free_blocks, evictable_blocks: room - free_blocks, pinned_blocks, ..host }
    }

    /// Whether the device has room for the blocks `cached` and `more` others, beside those of the admitted sequences.
    pub(super) fn fits_device(&self, cached: &[SlotRef], more: usize) -> bool {
        self.device.as_ref().is_none_or(|device| self.device_need().add(cached) + more <= device.report.blocks as usize)
    }

    /// Whether a running sequence may be in the next step.
    pub(super) fn is_on_device(&self, rank: Rank) -> bool {
        self.device.as_ref().is_none_or(|device| device.present.contains(&rank))
    }

    /// Decides which running sequences may be in the next step, which are uploaded beside it, and which pause.
    pub(super) fn share_device(&mut self) {
        let Some(device) = &self.device else { return };
        let mut needed = Distinct::new(self.pool.stats().total);
        // A step in flight keeps its blocks there, also those of a sequence that has ended meanwhile.
        self.sequences.values().filter(|s| s.in_flight).for_each(|s| _ = needed.add(&s.table));
        let fits = |(_, sequence): &(Rank, &Sequence)| needed.add(&sequence.table) <= device.report.blocks as usize;
        let mut order = self.by_priority(Phase::Running);
        // One that waits for an adapter must not keep out those whose end it waits for.
        order.sort_by_key(|(_, sequence)| (!sequence.in_flight, sequence.lacks_its_adapter()));
        let fitting: Vec<_> = order.into_iter().take_while(fits).collect();
        let others_decode =
            fitting.iter().any(|(rank, sequence)| sequence.pending() == 1 && !sequence.sits_out() && device.present.contains(rank));
        let waits = |(rank, sequence): &(Rank, &Sequence)| others_decode && sequence.computed > 0 && !device.present.contains(rank);
        let uploading = fitting.iter().filter(|entry| waits(entry)).map(|(rank, _)| *rank).collect();
        let present = fitting.iter().filter(|entry| !waits(entry)).map(|(rank, _)| *rank).collect();
        if let Some(device) = &mut self.device {
            (device.present, device.uploading) = (present, uploading);
        }
    }

    /// Blocks that are only being sent are read from host memory, and do not count.
    fn device_need(&self) -> Distinct {
        let mut needed = Distinct::new(self.pool.stats().total);
        self.seated().chain(self.in_phase(Phase::Receiving)).for_each(|(_, sequence)| _ = needed.add(&sequence.table));
        needed
    }
}
