//! A node's GPUs: how long each step takes, which tokens it samples, and which of the host pool's blocks the device holds.

use std::collections::VecDeque;

use millrace_core::device::{DeviceReport, KvOffload};
use millrace_core::engine::{SampledToken, StepInput, StepOutput, StepRow};
use millrace_core::ids::{Slot, Time};
use millrace_timing::{DraftHead, Shape, Work};

use crate::drafts::token_at;
use crate::node::Host;
use crate::{NodeStats, Setup};

pub(crate) struct Engine {
    shape: Shape,
    head: Option<DraftHead>,
    stages: u64,
    /// When the first pipeline stage and the last are free.
    first_free: Time,
    last_free: Time,
    /// Absent when the host pool is no larger than the device's.
    pub cache: Option<DeviceCache>,
    pub in_flight: VecDeque<InFlight>,
}

pub(crate) struct InFlight {
    pub output: StepOutput,
    pub submitted: Time,
    /// Layers before this one need not be reported any more.
    pub next_layer: u16,
}

impl Engine {
    pub fn new(setup: &Setup, host: &Host) -> Self {
        let parallel = host.pool.parallel;
        Self {
            shape: setup.shape(parallel),
            head: setup.draft_head(parallel),
            stages: parallel.pipeline as u64,
            first_free: Time(0),
            last_free: Time(0),
            cache: (host.blocks.host > host.blocks.device).then(|| DeviceCache::new(setup, host)),
            in_flight: VecDeque::new(),
        }
    }

    /// Takes a step that computes `work`, and returns when it begins and ends.
    pub fn submit(&mut self, now: Time, (step, work): (&StepInput, Work), setup: &Setup, stats: &mut NodeStats) -> (Time, Time) {
        let (mut output, vocab_size) = (StepOutput::for_step(step), setup.model.spec.vocab_size);
        for (row, result) in step.rows.iter().zip(&mut output.rows) {
            result.token = row.sample.as_ref().map(|sampling| SampledToken::new(token_at(sampling, row.end(), vocab_size), 0.0));
        }
        let head = self.head.as_ref().zip(setup.drafts.as_ref());
        let head_us = head
            .map_or(0.0, |(head, drafts)| head.step_us(&setup.device, &work, &drafts.answer(&step.rows, &mut output, vocab_size)));
        let takes_us = ((self.shape.step_us(&setup.device, &work) + head_us) as u64).max(self.stages);
        let takes_us = takes_us.max(self.cache.as_mut().map_or(0, |cache| cache.stream(&step.rows)));
        let uploaded = self.cache.as_mut().map_or(now, |cache| cache.load(now, &step.rows));
        let (begins, stage_us) = (uploaded.max(self.first_free), takes_us / self.stages);
        let ends = begins.after(takes_us).max(self.last_free.after(stage_us));
        (self.first_free, self.last_free) = (begins.after(stage_us), ends);
        output.device = self.cache.as_mut().map(|cache| cache.prefetch(now, ends, step));
        stats.busy_us += stage_us;
        stats.steps += 1;
        self.in_flight.push_back(InFlight { output, submitted: now, next_layer: 0 });
        (begins, ends)
    }

    /// A sequence's rows after its first are its draft.
    pub fn work(&self, rows: &[StepRow], stats: &mut NodeStats) -> Work {
        let (mut work, mut previous) = (Work::default(), None);
        for row in rows {
            if previous.replace(row.attempt) == Some(row.attempt) {
                work.verify(&self.shape, row.start.into());
            } else if let [_] = row.tokens[..] {
                work.decode(&self.shape, row.start.into(), 1.0);
                stats.decode_tokens += 1;
            } else {
                work.prefill(&self.shape, row.start.into(), row.tokens.len() as f64, row.sample.is_some());
                stats.prefill_tokens += row.tokens.len() as u64;
            }
        }
        work
    }
}

/// The device's pool as an LRU cache of host slots, filled over PCIe.
pub(crate) struct DeviceCache {
    blocks: u32,
    held: u32,
    offload: Option<KvOffload>,
    streamed_blocks: u64,
    block_tokens: u32,
    upload_block_us: f64,
    uploads_end: Time,
    /// A ring of the slots that the device holds, as (older, newer), or [`ABSENT`]. The last entry is its head.
    ring: Vec<(u32, u32)>,
}

const ABSENT: (u32, u32) = (u32::MAX, u32::MAX);

impl DeviceCache {
    fn new(setup: &Setup, host: &Host) -> Self {
        let (layout, head) = (setup.model.layout, host.blocks.host);
        let bytes_per_us = setup.device.datasheet.host_gb_per_s * 1e3 * host.pool.parallel.node_ranks() as f64;
        let mut ring = vec![ABSENT; head as usize];
        ring.push((head, head));
        let (block_tokens, upload_block_us) = (layout.block_tokens.into(), layout.block_bytes() as f64 / bytes_per_us);
        Self {
            blocks: host.blocks.device,
            held: 0,
            offload: host.blocks.offload,
            streamed_blocks: 0,
            block_tokens,
            upload_block_us,
            uploads_end: Time(0),
            ring,
        }
    }

    pub fn report(&self) -> DeviceReport {
        let mut report = DeviceReport::default();
        // Only a change of the bytes is read.
        (report.blocks, report.offload, report.streamed_bytes) = (self.blocks, self.offload, self.streamed_blocks);
        report
    }

    /// The slot's content has changed in host memory.
    pub fn evict(&mut self, Slot(slot): Slot) {
        let (older, newer) = std::mem::replace(&mut self.ring[slot as usize], ABSENT);
        if (older, newer) != ABSENT {
            (self.ring[older as usize].1, self.ring[newer as usize].0) = (newer, older);
            self.held -= 1;
        }
    }

    fn holds(&self, slot: Slot) -> bool {
        self.ring[slot.0 as usize] != ABSENT
    }

    fn touch(&mut self, slot: Slot) {
        let head = self.ring.len() - 1;
        self.evict(slot);
        if self.held == self.blocks {
            self.evict(Slot(self.ring[head].1));
        }
        let newest = std::mem::replace(&mut self.ring[head].0, slot.0);
        (self.ring[slot.0 as usize], self.ring[newest as usize].1) = ((newest, head as u32), slot.0);
        self.held += 1;
    }

    /// Brings a block table to the device. Returns whether any of its first `computed` blocks has to be uploaded.
    fn bring(&mut self, now: Time, table: &[Slot], computed: usize) -> bool {
        // `stream` counts the uploads of a larger one.
        if table.len() > self.blocks as usize && self.offload.is_some() {
            return false;
        }
        let missing = table.iter().take(computed).filter(|slot| !self.holds(**slot)).count();
        table.iter().rev().for_each(|slot| self.touch(*slot));
        self.uploads_end = self.uploads_end.max(now).after((missing as f64 * self.upload_block_us) as u64);
        missing > 0
    }

    /// How long a step uploads what does not fit, beside its layers. Blocks that sequences share count for each.
    fn stream(&mut self, rows: &[StepRow]) -> u64 {
        let tables = || rows.chunk_by(|a, b| a.attempt == b.attempt).flat_map(<[StepRow]>::last).map(|row| row.table.len());
        let Some(offload) = self.offload.filter(|_| tables().any(|blocks| blocks > self.blocks as usize)) else { return 0 };
        self.streamed_blocks += offload.streamed_blocks(tables().sum(), self.blocks as usize) as u64;
        offload.upload_us(tables().sum(), self.blocks as usize)
    }

    /// When the device has all that the rows read.
    fn load(&mut self, now: Time, rows: &[StepRow]) -> Time {
        let mut waits = false;
        for row in rows {
            // A decoding sequence is refreshed once a block, which keeps this O(1) for most steps.
            if row.tokens.len() > 1 || row.start % self.block_tokens == 0 || row.table.last().is_some_and(|last| !self.holds(*last))
            {
                waits |= self.bring(now, &row.table, row.start.div_ceil(self.block_tokens) as usize);
            }
        }
        if waits { self.uploads_end } else { now }
    }

    /// Uploads beside a step, and gives the report for its end.
    fn prefetch(&mut self, now: Time, ends: Time, step: &StepInput) -> DeviceReport {
        step.prefetches.iter().for_each(|prefetch| _ = self.bring(now, &prefetch.table, usize::MAX));
        let mut report = self.report();
        if self.uploads_end <= ends {
            report.prefetched = step.prefetches.iter().map(|prefetch| prefetch.attempt).collect();
        }
        report
    }
}
