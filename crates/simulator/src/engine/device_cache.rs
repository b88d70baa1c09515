//! The device's pool as an LRU cache of host slots, filled over PCIe.
//!
//! Blocks and their sliding windows or recurrent states share one budget. Only the last blocks of a sequence keep their windows.

use std::ops::Range;

use millrace_types::device::{DeviceMemory, DeviceReport, KvOffload};
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::{Slot, Time};
use millrace_types::layout::Windows;

use crate::Setup;
use crate::node::Host;
use crate::storage::RecordBytes;

const ABSENT: (u32, u32) = (u32::MAX, u32::MAX);

pub(crate) struct DeviceCache {
    /// Whole blocks that it holds.
    blocks: u32,
    memories: Vec<DeviceMemory>,
    /// That of the GPU which holds the fewest blocks. Without windows, a block counts as one byte.
    budget: DeviceMemory,
    held_bytes: usize,
    windows: Option<Windows>,
    offload: Option<KvOffload>,
    streamed_blocks: u64,
    block_tokens: usize,
    upload_block_us: f64,
    upload_window_us: f64,
    uploads_end: Time,
    /// A ring of the slots that the device holds, as (older, newer), or [`ABSENT`]. The last entry is its head.
    ring: Vec<(u32, u32)>,
    /// By slot.
    has_window: Vec<bool>,
}

impl DeviceCache {
    pub(super) fn new(setup: &Setup, host: &Host) -> Self {
        let head = host.blocks.slots;
        let mut ring = vec![ABSENT; head as usize];
        ring.push((head, head));
        let memories = setup.device_memories(&host.pool, host.blocks.device).expect("the pools were sized for these ranks");
        let plain = DeviceMemory { total_bytes: host.blocks.device as usize, block_bytes: 1, ..Default::default() };
        let with_kv = memories.iter().filter(|memory| memory.total_bytes > 0);
        let budget = with_kv.min_by_key(|memory| memory.total_bytes / memory.block_bytes.max(1)).copied().unwrap_or(plain);
        let bytes = RecordBytes::new(setup, setup.model.layout);
        let bytes_per_us = setup.device_of(&host.pool).datasheet.host_gb_per_s * 1e3 * host.pool.parallel.node_ranks() as f64;
        Self {
            blocks: host.blocks.device,
            memories,
            budget,
            held_bytes: 0,
            windows: setup.windows(),
            offload: host.blocks.offload,
            streamed_blocks: 0,
            block_tokens: setup.model.layout.block_tokens.into(),
            upload_block_us: bytes.bare as f64 / bytes_per_us,
            upload_window_us: bytes.window as f64 / bytes_per_us,
            uploads_end: Time(0),
            ring,
            has_window: vec![false; head as usize],
        }
    }

    pub fn report(&self) -> DeviceReport {
        DeviceReport {
            blocks: self.blocks,
            memories: self.memories.clone(),
            offload: self.offload,
            // Only a change of the bytes is read.
            streamed_bytes: self.streamed_blocks,
            ..Default::default()
        }
    }

    /// The slot's content has changed in host memory.
    pub fn evict(&mut self, Slot(slot): Slot) {
        let (older, newer) = std::mem::replace(&mut self.ring[slot as usize], ABSENT);
        if (older, newer) != ABSENT {
            self.ring[older as usize].1 = newer;
            self.ring[newer as usize].0 = older;
            self.held_bytes -= self.bytes(self.has_window[slot as usize]);
            self.has_window[slot as usize] = false;
        }
    }

    const fn bytes(&self, has_window: bool) -> usize {
        self.budget.block_bytes + if has_window { self.budget.window_bytes } else { 0 }
    }

    fn holds(&self, slot: Slot) -> bool {
        self.ring[slot.0 as usize] != ABSENT
    }

    fn touch(&mut self, slot: Slot, has_window: bool) {
        let head = self.ring.len() - 1;
        self.evict(slot);
        while self.held_bytes + self.bytes(has_window) > self.budget.total_bytes {
            self.evict(Slot(self.ring[head].1));
        }
        let newest = std::mem::replace(&mut self.ring[head].0, slot.0);
        self.ring[slot.0 as usize] = (newest, head as u32);
        self.ring[newest as usize].1 = slot.0;
        self.has_window[slot.0 as usize] = has_window;
        self.held_bytes += self.bytes(has_window);
    }

    /// Brings a block table to the device, for the tokens at `positions`. Returns whether anything has to be uploaded.
    fn bring(&mut self, now: Time, table: &[Slot], positions: Range<usize>) -> bool {
        // `stream` counts the uploads of a larger one.
        if table.len() > self.blocks as usize && self.offload.is_some() {
            return false;
        }
        let computed = &table[..positions.start.div_ceil(self.block_tokens).min(table.len())];
        let first_needed = self.windows.as_ref().map_or(usize::MAX, |windows| windows.first_needed(positions.start));
        let first_kept = self.windows.as_ref().map_or(usize::MAX, |windows| windows.first_kept(positions.end - 1));
        let blocks = computed.iter().filter(|slot| !self.holds(**slot)).count();
        let windows = computed.iter().skip(first_needed).filter(|slot| !self.has_window[slot.0 as usize]).count();
        for (block, slot) in table.iter().enumerate().rev() {
            self.touch(*slot, block >= first_kept);
        }
        let upload_us = blocks as f64 * self.upload_block_us + windows as f64 * self.upload_window_us;
        self.uploads_end = self.uploads_end.max(now).after(upload_us as u64);
        blocks + windows > 0
    }

    /// How long a step uploads what does not fit, beside its layers. Blocks that sequences share count for each.
    pub(super) fn stream(&mut self, rows: &[StepRow]) -> u64 {
        let tables = || rows.chunk_by(|a, b| a.attempt == b.attempt).flat_map(<[StepRow]>::last).map(|row| row.table.len());
        let Some(offload) = self.offload.filter(|_| tables().any(|blocks| blocks > self.blocks as usize)) else { return 0 };
        self.streamed_blocks += offload.streamed_blocks(tables().sum(), self.blocks as usize) as u64;
        offload.upload_us(tables().sum(), self.blocks as usize)
    }

    /// When the device has all that the rows read.
    pub(super) fn load(&mut self, now: Time, rows: &[StepRow]) -> Time {
        let mut waits = false;
        for row in rows {
            let start = row.start as usize;
            // A decoding sequence is refreshed once a block, which keeps this O(1) for most steps.
            let is_due = row.tokens.len() > 1 || start.is_multiple_of(self.block_tokens);
            if is_due || row.table.last().is_some_and(|last| !self.holds(*last)) {
                waits |= self.bring(now, &row.table, start..row.end() as usize);
            }
        }
        if waits { self.uploads_end } else { now }
    }

    /// Uploads beside a step, and gives the report for its end.
    pub(super) fn prefetch(&mut self, now: Time, ends: Time, step: &StepInput) -> DeviceReport {
        for prefetch in &step.prefetches {
            let tokens = (prefetch.table.len() * self.block_tokens).max(1);
            self.bring(now, &prefetch.table, tokens - 1..tokens);
        }
        let mut report = self.report();
        if self.uploads_end <= ends {
            report.prefetched = step.prefetches.iter().map(|prefetch| prefetch.attempt).collect();
        }
        report
    }
}
