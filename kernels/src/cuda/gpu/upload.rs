//! Which block of the host pool each slot of the device's pool holds, and uploads that run beside a step.
//!
//! A prefetch has its own stream, so a step waits only for the prefetches of slots that it names ([`Gpu::order_after_prefetch`]). It holds
//! no locks: nobody polls an idle engine to release them. If a block is written meanwhile, its write count tells that the copy is stale.
//!
//! Its launches do not grow with its slots. A stream queues only about 1,000, and then blocks the thread that is to launch the step.

use std::collections::VecDeque;
use std::ops::Range;
use std::sync::Arc;

use cudarc::driver::{CudaContext, CudaEvent, CudaStream};

use super::layers::PageUpload;
use super::{Gpu, GpuError, Numbers, doing};

/// A prefetch of whole blocks takes up to so many copies, which need no multiprocessor. Beyond that it is one kernel.
const COPIES_MAX: usize = 16;
/// Numbers of the lists for each slot. A slot takes up to two in a list, so the whole pool can be listed twice.
const LISTED_PER_SLOT: usize = 4;

/// The host slot of each device slot, in page-locked memory that the spill kernel reads: a change needs no upload.
pub(super) struct Homes {
    pub(super) table: Numbers<u32>,
    host_slots: usize,
}

/// Prefetches, numbered from 1 in the order of their stream.
pub(super) struct Prefetches {
    stream: Arc<CudaStream>,
    /// How many are known to have ended.
    ended: u64,
    /// The end of each later one, and the part of `lists` that it reads.
    events: VecDeque<(CudaEvent, Range<usize>)>,
    /// A ring of the lists of slots that kernels read.
    lists: Numbers<u32>,
    /// Where the next list begins.
    listed: usize,
    /// A whole block as one run of `load_layer`.
    whole_run: Numbers<[u64; 3]>,
    /// The last one that wrote each device slot.
    last: Vec<u64>,
}

impl Homes {
    /// Each device slot starts with the host slot of its own number.
    pub(super) fn new(slots: usize, host_slots: usize, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let mut table = Numbers::zeroed(slots, context)?;
        table.iter_mut().zip(0..).for_each(|(home, slot)| *home = slot);
        Ok(Self { table, host_slots })
    }

    pub(super) fn of(&self, slot: usize) -> usize {
        self.table[slot] as usize
    }
}

impl Prefetches {
    pub(super) fn new(slots: usize, slot_bytes: usize, context: &Arc<CudaContext>) -> Result<Self, GpuError> {
        let stream = doing("making a stream", context.new_stream())?;
        let lists = Numbers::zeroed(slots * LISTED_PER_SLOT, context)?;
        let mut whole_run = Numbers::zeroed(1, context)?;
        whole_run[0] = [0, 0, slot_bytes as u64];
        Ok(Self { stream, ended: 0, events: VecDeque::new(), lists, listed: 0, whole_run, last: vec![0; slots] })
    }

    /// Writes a list for a kernel, and returns its place. Waits for the prefetches that still read that place.
    fn list(&mut self, numbers: &[u32]) -> Result<Range<usize>, GpuError> {
        below("numbers of a prefetch", numbers.len(), self.lists.len() + 1)?;
        let start = if self.listed + numbers.len() <= self.lists.len() { self.listed } else { 0 };
        let place = start..start + numbers.len();
        if let Some((event, _)) = self.events.iter().rfind(|(_, read)| read.start < place.end && place.start < read.end) {
            doing("waiting for a prefetch", event.synchronize())?;
        }
        self.lists[place.clone()].copy_from_slice(numbers);
        self.listed = place.end;
        Ok(place)
    }

    /// Where the device sees this number of the lists.
    fn address(&self, index: usize) -> u64 {
        self.lists.address() + (index * size_of::<u32>()) as u64
    }

    /// The end of the last prefetch that may still write one of `slots`.
    fn pending(&mut self, slots: impl IntoIterator<Item = usize>) -> Option<&CudaEvent> {
        while self.events.front().is_some_and(|(event, _)| event.is_complete()) {
            self.events.pop_front();
            self.ended += 1;
        }
        if self.events.is_empty() {
            return None;
        }
        let last = slots.into_iter().map(|slot| self.last[slot]).max()?;
        self.events.get(last.checked_sub(self.ended + 1)? as usize).map(|(event, _)| event)
    }
}

impl Gpu {
    /// From now on `slot` of the device's pool is loaded from `host_slot`, and spills to it. No spill of `slot` may be under way.
    /// A [`Shard`](super::Shard) must be assigned again when the host slot has got other pages.
    ///
    /// # Errors
    /// [`GpuError::Shape`] when either is out of range.
    pub fn assign(&mut self, slot: usize, host_slot: usize) -> Result<(), GpuError> {
        below("slot of the device", slot, self.homes.table.len())?;
        below("slot of the host", host_slot, self.homes.host_slots)?;
        self.homes.table[slot] = host_slot as u32;
        self.runs.iter_mut().for_each(|table| table.assign(slot, host_slot));
        Ok(())
    }

    /// Starts to upload `slots` after all that was launched so far, and beside what is launched later. The caller reads their
    /// [`crate::KvSlab::writes`] before this, and does not use a copy whose count has changed since.
    ///
    /// # Errors
    /// [`GpuError`] when a slot is out of range or the driver refuses.
    pub fn prefetch(&mut self, slots: &[usize]) -> Result<(), GpuError> {
        slots.iter().try_for_each(|&slot| below("slot of the device", slot, self.homes.table.len()))?;
        if slots.is_empty() {
            return Ok(());
        }
        let list = self.prefetches.list(&self.listed(slots))?;
        let stream = &self.prefetches.stream;
        doing("ordering streams", stream.join(&self.compute))?;
        let copied = self.launch_prefetch(slots, self.prefetches.address(list.start));
        // Also after a failure: the copies before it are under way.
        let event = doing("recording an event", stream.record_event(None))?;
        let Prefetches { ended, events, last, .. } = &mut self.prefetches;
        events.push_back((event, list));
        slots.iter().for_each(|&slot| last[slot] = *ended + events.len() as u64);
        copied
    }

    /// Whether no prefetch still writes one of `slots`.
    ///
    /// # Panics
    /// When a slot is out of range.
    pub fn is_prefetched(&mut self, slots: impl IntoIterator<Item = usize>) -> bool {
        self.prefetches.pending(slots).is_none()
    }

    /// Makes what is launched from now on wait for the prefetches of `slots`, and for no later one. The host does not wait.
    ///
    /// # Errors
    /// [`GpuError`] when the driver refuses.
    ///
    /// # Panics
    /// When a slot is out of range.
    pub fn order_after_prefetch(&mut self, slots: impl IntoIterator<Item = usize>) -> Result<(), GpuError> {
        self.prefetches.pending(slots).map_or(Ok(()), |event| doing("ordering streams", self.compute.wait(event)))
    }

    /// What a kernel reads to upload `slots`.
    fn listed(&self, slots: &[usize]) -> Vec<u32> {
        match &self.runs {
            Some(table) => table.by_kind(slots).concat(),
            None => slots.iter().flat_map(|&slot| [self.homes.table[slot], slot as u32]).collect(),
        }
    }

    /// `list` is the address of what is [listed](Self::listed) for `slots`.
    fn launch_prefetch(&self, slots: &[usize], list: u64) -> Result<(), GpuError> {
        let stream = &self.prefetches.stream;
        if let Some(table) = &self.runs {
            let [full, windows] = table.by_kind(slots).map(|slots| slots.len());
            let lists = [(list, full), (list + (full * size_of::<u32>()) as u64, windows)];
            return self.load_listed_runs(lists, 0..self.pool.layers, stream);
        }
        let mut runs = slots.chunk_by(|&slot, &next| next == slot + 1 && self.homes.of(next) == self.homes.of(slot) + 1);
        if runs.clone().count() <= COPIES_MAX {
            return runs.try_for_each(|run| self.upload(run[0], run.len(), stream));
        }
        let upload = PageUpload {
            page_bytes: self.slot_bytes as u64,
            host_slot_bytes: self.slot_bytes as u64,
            blocks: (list, slots.len()),
            runs: (self.prefetches.whole_run.address(), 1),
        };
        self.load_pages(&upload, stream)
    }

    /// Copies `count` slots from `slot` on, whose host slots follow one another too.
    pub(super) fn upload(&self, slot: usize, count: usize, stream: &CudaStream) -> Result<(), GpuError> {
        if let Some(table) = &self.runs {
            return (slot..slot + count).try_for_each(|slot| self.load_runs(table, slot, stream));
        }
        let (from, to) = (self.homes.of(slot) * self.slot_bytes, self.pool.cells.address + (slot * self.slot_bytes) as u64);
        // SAFETY: the callers have checked that the slots are in the device's pool.
        unsafe { self.mapped.upload(from..from + count * self.slot_bytes, to, stream) }
    }
}

pub(super) fn below(what: &'static str, got: usize, end: usize) -> Result<(), GpuError> {
    if got < end { Ok(()) } else { Err(GpuError::Shape { what, got, expected: end.saturating_sub(1) }) }
}
