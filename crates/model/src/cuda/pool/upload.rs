//! Brings blocks from host memory to the device: those that a step reads before it, and those of later steps beside it.

use std::collections::BTreeSet;

use millrace_kernels::slab::SharedCell;
use millrace_types::device::{DeviceReport, Prefetch};
use millrace_types::ids::Slot;

use super::layered::SINGLE_UPLOADS_MAX;
use super::{Kernels, Pool, Uploads};
use crate::ModelError;
use crate::backend::Row;
use crate::cuda::reference;
use crate::cuda::slot_map::{Fill, Full, Need, Placed};
use crate::cuda::spills::Landing;

impl Pool {
    /// Returns the rows with the device's slots in their tables, and starts the uploads. The landings hold the cells until they are through.
    pub(in crate::cuda) fn arrive<'a>(
        &mut self,
        rows: &[Row<'a>],
        prefetches: &[Prefetch],
        uploads: Uploads,
    ) -> Result<(Vec<Row<'a>>, Vec<Landing>), ModelError> {
        self.choose_streamed(rows, uploads)?;
        let mut known = self.take_prepared(rows, prefetches);
        let mut claimed = [self.claim_blocks(rows, &known), self.claim_windows(rows)];
        if self.rebalance(&claimed, prefetches)? {
            (self.prepared, known) = (None, vec![Vec::new(); rows.len()]);
            self.map.begin_step();
            claimed[0] = self.claim_blocks(rows, &known);
        }
        let mut placed = self.map.fill(&claimed[0], |host| self.slab.writes(host)).map_err(|Full { needed }| ModelError::Row {
            row: 0,
            what: format!(
                "the step needs {} blocks at once, the device holds {}",
                needed.div_ceil(self.halves),
                self.report.blocks
            ),
        })?;
        placed.extend(self.fill_windows(&claimed[1]).expect("the boundary leaves room for the step's windows"));
        let on_device: Vec<Row> = rows.iter().zip(known).map(|(row, known)| self.row_on_device(row, known)).collect();
        let landings = self.upload((rows, &on_device), &claimed[1], &placed, prefetches).inspect_err(|_| self.forget_all())?;
        Ok((on_device, landings))
    }

    /// Gives slots to the recurrent states of `rows` alone, and waits for their uploads.
    pub(in crate::cuda) fn arrive_states(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        self.end_layers()?;
        self.prepared = None;
        self.map.begin_step();
        let claimed = [Vec::new(), self.claim_windows(rows)];
        self.rebalance(&claimed, &[])?;
        let placed = self.fill_windows(&claimed[1]).expect("the boundary leaves room for the step's windows");
        let landings = self.upload((&[], &[]), &claimed[1], &placed, &[]).inspect_err(|_| self.forget_all())?;
        landings.iter().try_for_each(Landing::wait)
    }

    /// Claims the blocks of `rows` but for the first of each, whose slots are `known`.
    fn claim_blocks(&mut self, rows: &[Row], known: &[Vec<Slot>]) -> Vec<Need> {
        let layout = self.layout;
        let needs = rows.iter().zip(known).flat_map(|(row, known)| {
            let (read, end) = (layout.blocks(row.start as usize), layout.blocks(row.end() as usize));
            (known.len()..end).map(move |block| Need { host: row.table[block].0 as usize, read: block < read })
        });
        let needs: Vec<Need> = needs.filter(|need| self.streamed_slot(need.host).is_none()).collect();
        self.map.claim(needs.into_iter())
    }

    /// See [`crate::backend::Backend::device_report`].
    pub(in crate::cuda) fn report(&mut self, prefetches: &[Prefetch]) -> DeviceReport {
        let mut report = self.report.clone();
        for prefetch in prefetches {
            let blocks = self.host_slots(&prefetch.table).filter_map(|host| self.map.slot_of(host));
            let slots: Vec<usize> = blocks.chain(self.uploaded_windows(self.prefetched_windows(prefetch).into_iter())).collect();
            let has_ended = match &mut self.kernels {
                Kernels::Gpu(gpu) => gpu.is_prefetched(slots),
                Kernels::Reference => true,
            };
            report.prefetched.extend(has_ended.then_some(prefetch.attempt));
        }
        report
    }

    /// Rows that have arrived, with the device's slots in their tables.
    pub(in crate::cuda) fn on_device<'a>(&self, rows: &[Row<'a>]) -> Vec<Row<'a>> {
        rows.iter().map(|row| self.row_on_device(row, Vec::new())).collect()
    }

    /// `table` has the device's slots of its first blocks.
    pub(super) fn row_on_device<'a>(&self, row: &Row<'a>, mut table: Vec<Slot>) -> Row<'a> {
        let find = |host: usize| self.streamed_slot(host).or_else(|| self.map.slot_of(host));
        let slot = |host: &Slot| Slot(find(host.0 as usize).expect("the step's blocks are placed") as u32);
        table.extend(row.table[table.len()..self.layout.blocks(row.end() as usize)].iter().map(slot));
        Row { table: table.into(), ..*row }
    }

    /// The rows come with the host's slots and with the device's. Their own uploads queue behind prefetches only if they are
    /// many and cannot go by layer.
    fn upload(
        &mut self,
        (on_host, rows): (&[Row], &[Row]),
        windows: &[Need],
        placed: &[Placed],
        prefetches: &[Prefetch],
    ) -> Result<Vec<Landing>, ModelError> {
        let mut uploads = self.assign(placed)?;
        self.assign_written(rows)?;
        self.write_back_read_states(rows)?;
        let windows: Vec<usize> = self.uploaded_windows(windows.iter().map(|need| need.host)).collect();
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            let slots = rows.iter().flat_map(|row| row.table.iter()).map(|slot| slot.0 as usize);
            gpu.order_after_prefetch(slots.filter(|slot| *slot < self.map.capacity()).chain(windows))?;
        }
        self.take_layered(on_host, &mut uploads)?;
        if uploads.len() > SINGLE_UPLOADS_MAX {
            let history = self.take_read_only(on_host, &mut uploads);
            self.prefetch(&history)?;
            if let Kernels::Gpu(gpu) = &mut self.kernels {
                gpu.order_after_prefetch(history.iter().map(|upload| upload.slot))?;
            }
        }
        let landings = uploads.iter().map(|upload| self.load(upload)).collect::<Result<_, _>>()?;
        self.clear_unused_ends(rows)?;
        self.start_prefetches(prefetches)?;
        Ok(landings)
    }

    fn start_prefetches(&mut self, prefetches: &[Prefetch]) -> Result<(), ModelError> {
        for prefetch in prefetches {
            let needs: Vec<Need> = self.host_slots(&prefetch.table).map(|host| Need { host, read: true }).collect();
            // What has no room now is uploaded by the step that reads it.
            let mut placed = self.map.place(needs.into_iter(), |host| self.slab.writes(host)).unwrap_or_default();
            let needs = self.prefetched_windows(prefetch).into_iter().map(|host| Need { host, read: true });
            let claimed = self.windows.as_mut().map(|own| own.slots.map.claim(needs)).unwrap_or_default();
            placed.extend(self.fill_windows(&claimed).unwrap_or_default());
            let uploads = self.assign(&placed)?;
            self.prefetch(&uploads)?;
        }
        Ok(())
    }

    /// Starts to upload all layers of these blocks beside the compute stream.
    fn prefetch(&mut self, uploads: &[Placed]) -> Result<(), ModelError> {
        self.await_writers(uploads);
        match &mut self.kernels {
            Kernels::Gpu(gpu) => Ok(gpu.prefetch(&uploads.iter().map(|upload| upload.slot).collect::<Vec<_>>())?),
            Kernels::Reference => uploads.iter().try_for_each(|upload| self.load(upload).map(drop)),
        }
    }

    /// For uploads that hold no locks: waits for a writer that their write counts include. A later one makes the copy stale. A host hit
    /// has had no writer since the device last had it.
    pub(super) fn await_writers(&self, uploads: &[Placed]) {
        for upload in uploads.iter().filter(|upload| upload.fill != Fill::HostHit) {
            self.shard.own_pages().for_each(|page| drop(self.slab.read(upload.host, page)));
        }
    }

    /// The slots of the slab that some of the scheduler's blocks have.
    pub(super) fn host_slots<'a>(&self, blocks: &'a [Slot]) -> impl Iterator<Item = usize> + use<'a> {
        let halves = self.halves;
        blocks.iter().flat_map(move |slot| slot.0 as usize * halves..(slot.0 as usize + 1) * halves)
    }

    /// Tells the kernels of the new places. Counts and returns those that need an upload.
    fn assign(&mut self, placed: &[Placed]) -> Result<Vec<Placed>, ModelError> {
        self.land_mirror_before(placed)?;
        let moved = self.evict_states()?;
        self.clear_former_states()?;
        if let Kernels::Gpu(gpu) = &mut self.kernels {
            placed.iter().try_for_each(|placed| gpu.assign(placed.slot, placed.host))?;
        }
        let uploads: Vec<Placed> =
            placed.iter().filter(|placed| placed.fill != Fill::Nothing && !moved.contains(&placed.slot)).copied().collect();
        self.note_uploads(&uploads);
        let hits = uploads.iter().filter(|upload| upload.fill == Fill::HostHit && (upload.host + 1).is_multiple_of(self.halves));
        let hit_blocks = hits.map(|upload| upload.host).collect::<BTreeSet<_>>().len();
        self.report.host_hit_tokens += hit_blocks as u64 * u64::from(self.layout.block_tokens);
        let window_bytes = self.shard.window_bytes();
        let bytes = [self.layout.block_bytes().saturating_sub(window_bytes), window_bytes];
        self.report.uploaded_bytes += uploads.iter().map(|upload| bytes[self.kind_of(upload.slot)] as u64).sum::<u64>();
        Ok(uploads)
    }

    /// 0 for a full slot, 1 for a window slot.
    pub(super) fn kind_of(&self, slot: usize) -> usize {
        usize::from(slot >= self.map.capacity())
    }

    fn load(&self, &Placed { slot, host, .. }: &Placed) -> Result<Landing, ModelError> {
        let pages = &self.host_pages[self.kind_of(slot)];
        let cells: Vec<SharedCell> = pages.iter().map(|page| self.slab.share(host, *page)).collect();
        match &self.kernels {
            Kernels::Gpu(gpu) => Ok(Landing::Device(gpu.load(slot, cells)?)),
            Kernels::Reference => {
                let bytes = self.slot(slot)?;
                for (page, cache, run) in self.layers.iter().flat_map(|layer| layer.runs(&self.shard)) {
                    let Ok(index) = pages.binary_search(&page) else { continue };
                    reference::load(&bytes, (cache.offset, run), cells[index].as_ref())?;
                }
                Ok(Landing::Here { written: Vec::new(), _read: cells })
            }
        }
    }
}
