//! The receiving side of hand-overs: the gates of all attempts that may be written to, and the tasks that copy arriving cells into their slots.

use std::collections::HashMap;
use std::io::{self, IoSliceMut};
use std::ops::Range;
use std::sync::Arc;

use millrace_kernels::slab::CellMut;
use millrace_scheduler::node::NodeInput;
use millrace_scheduler::pool::PageOp;
use millrace_scheduler::tier::Key;
use millrace_scheduler::tier::record::Format;
use millrace_scheduler::transfer::gate::{Gate, Place, Standing};
use millrace_scheduler::transfer::{Cells, Span};
use millrace_storage::{FillPages, PageRow};
use millrace_types::identity::cell_digest;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Generation};
use millrace_types::layout::Windows;
use parking_lot::{Mutex, MutexGuard};
use tokio::sync::mpsc;

use super::event::Event;
use super::pages::Pages;
use millrace_net::cells::CellsReader;
use millrace_net::lane::Arriving;

/// The gate of an attempt. Its lock is held neither during a copy nor across a wait.
type Entry = Arc<Mutex<OpenGate>>;

struct OpenGate {
    /// Whose streams may write.
    link: LinkNo,
    gate: Gate,
    /// The layer and the block of each page that is being copied.
    claimed: Vec<(u16, u32)>,
}

/// All gates, shared between the drive loop and the stream tasks.
#[derive(Clone, Default)]
pub(super) struct Gates(Arc<Mutex<HashMap<AttemptId, Entry>>>);

impl Gates {
    /// Lets the streams of a link write.
    pub(super) fn open(&self, attempt: AttemptId, link: LinkNo, gate: Gate) {
        self.0.lock().insert(attempt, Arc::new(Mutex::new(OpenGate { link, gate, claimed: Vec::new() })));
    }

    /// Closes the gate of an attempt: streams that still hold it write no more.
    pub(super) fn close(&self, attempt: AttemptId) {
        if let Some(entry) = self.0.lock().remove(&attempt) {
            entry.lock().gate.close();
        }
    }

    /// What stands behind the gate of an attempt, if it is open.
    pub(super) fn standing(&self, attempt: AttemptId) -> Option<Standing> {
        self.get(attempt).map(|entry| entry.lock().gate.standing().clone())
    }

    /// Which cells stand behind the gate of an attempt, if it is open.
    pub(super) fn stands(&self, attempt: AttemptId) -> Option<Cells> {
        self.get(attempt).map(|entry| entry.lock().gate.stands().clone())
    }

    /// Lets the streams of another link write. One of the old link that was let in goes on: what it writes is verified like any other.
    pub(super) fn relink(&self, attempt: AttemptId, link: LinkNo) {
        if let Some(entry) = self.get(attempt) {
            entry.lock().link = link;
        }
    }

    fn get(&self, attempt: AttemptId) -> Option<Entry> {
        self.0.lock().get(&attempt).cloned()
    }
}

/// What a stream task needs.
#[derive(Clone)]
pub(super) struct StreamContext {
    pub(super) gates: Gates,
    pub(super) pages: Pages,
    pub(super) events: mpsc::Sender<Event>,
}

impl StreamContext {
    /// Opens a gate, and makes a device give up what it has under the gate's slots. A step beside a load may begin before a block's
    /// first write, if the block's first layers are windows or states that it does not get.
    pub(super) fn open_gate(&self, attempt: AttemptId, link: LinkNo, gate: Gate) {
        for slot in gate.slots() {
            self.pages.model.invalidate(slot.0 as usize);
        }
        self.gates.open(attempt, link, gate);
    }

    /// Changes which pages a block has.
    pub(super) fn apply(&self, windows: &Windows, op: PageOp) {
        if let PageOp::Discard { slot } = op {
            return self.pages.model.invalidate(slot.0 as usize);
        }
        for (layer, &windowed) in windows.layers().iter().enumerate() {
            match op {
                PageOp::Set { slot, full, window } => {
                    self.pages.model.set_mapped(slot.0 as usize, layer, if windowed { window } else { full })
                }
                PageOp::MoveWindow { from, to } if windowed => self.pages.model.move_cell(from.0 as usize, to.0 as usize, layer),
                _ => {}
            }
        }
    }

    /// Verifies some `pages` of a record, and copies them through a gate as the pages from `first` on of block `block`. Of a damaged
    /// record, the pages before the damage are copied.
    pub(super) fn place_record(
        &self,
        (gate, generation, block): (AttemptId, Generation, u32),
        (format, first): (&Format, u16),
        (key, record, pages): (&Key, &[u8], Range<u16>),
    ) -> bool {
        let entry = self.gates.get(gate);
        format.verify_some(key, record, pages, |layer, bytes| {
            let (Some(entry), stated) = (&entry, format.checksum(record, layer)) else { return };
            self.place(entry, (generation, first + layer, block), stated, |page, name| {
                page.copy_from_slice(bytes);
                if *name == key.name { stated } else { cell_digest(name, layer, bytes) }
            });
        })
    }

    /// See [`millrace_storage::Pool::place_row`].
    pub(super) fn place_row(&self, row: &PageRow<'_>, bytes: &[u8]) -> Vec<bool> {
        let entry = self.gates.get(row.gate);
        let mut intact = Vec::with_capacity(row.expected.len());
        for ((block, &(hash, stated)), bytes) in
            (row.first_block..).zip(row.expected).zip(bytes.chunks(self.pages.model.cell_bytes()))
        {
            let is_intact = cell_digest(&hash, row.page, bytes) == stated;
            if let Some(entry) = entry.as_ref().filter(|_| is_intact) {
                self.place(entry, (row.generation, row.page, block), stated, |page, name| {
                    page.copy_from_slice(bytes);
                    if *name == hash { stated } else { cell_digest(name, row.page, bytes) }
                });
            }
            intact.push(is_intact);
        }
        intact
    }

    /// See [`millrace_storage::Pool::fill_row`]. The pages stay locked during the read, and the node keeps their slots for it.
    pub(super) fn fill_row(&self, row: &PageRow<'_>, fill: FillPages<'_>) -> Option<io::Result<Vec<bool>>> {
        let entry = self.gates.get(row.gate)?;
        let mut pages = Vec::with_capacity(row.expected.len());
        let open = entry.lock();
        for (block, (hash, _)) in (row.first_block..).zip(row.expected) {
            match open.gate.place(row.generation, row.page, block) {
                Place::Write(slot, name) if name == *hash => pages.push(self.pages.model.write(slot.0 as usize, row.page.into())),
                _ => return None,
            }
        }
        drop(open);

        match fill(&mut Vec::from_iter(pages.iter_mut().map(|page| IoSliceMut::new(page)))) {
            Ok(true) => {}
            Ok(false) => return None,
            Err(error) => return Some(Err(error)),
        }
        let verify = |(page, (hash, stated)): (CellMut<'_>, &(BlockHash, u64))| cell_digest(hash, row.page, &page) == *stated;
        let intact = Vec::from_iter(pages.into_iter().zip(row.expected).map(verify));

        // A damaged page stays in its slot, but does not count. The gate of a load gets each page from one read only.
        let mut open = entry.lock();
        for ((block, (_, stated)), _) in (row.first_block..).zip(row.expected).zip(&intact).filter(|(_, is_intact)| **is_intact) {
            open.gate.placed(row.page, block, *stated, *stated);
        }
        Some(Ok(intact))
    }

    /// Has `copy` fill a page, if the gate wants it. That returns the digest of what is there now. False if the gate is closed.
    fn place(
        &self,
        entry: &Entry,
        (generation, layer, block): (Generation, u16, u32),
        expected: u64,
        copy: impl FnOnce(&mut [u8], &BlockHash) -> u64,
    ) -> bool {
        let mut open = entry.lock();
        // After a lost link, two streams may bring one page.
        while open.claimed.contains(&(layer, block)) {
            MutexGuard::unlocked(&mut open, std::thread::yield_now);
        }
        let (slot, name) = match open.gate.place(generation, layer, block) {
            Place::Write(slot, name) => (slot, name),
            other => return other == Place::Stands,
        };
        // The page's lock keeps the slot's next user waiting if the gate closes now. Taking it does not wait in practice: a slot is given
        // out only when no stream reads it any more.
        let (slab, index) = self.pages.find(layer);
        let mut page = slab.write(slot.0 as usize, index);
        open.claimed.push((layer, block));
        let digest = MutexGuard::unlocked(&mut open, move || copy(&mut page, &name));
        open.claimed.retain(|claimed| *claimed != (layer, block));
        open.gate.placed(layer, block, digest, expected);
        true
    }
}

/// Reads one KV stream to its end, or to the first reason not to. A stream that may not write is dropped, which stops its
/// sender; the hand-over itself is judged by the machine.
pub(super) async fn receive_stream(context: StreamContext, link: LinkNo, stream: Arriving) {
    if let Err(reason) = copy_cells(&context, link, stream).await {
        tracing::debug!(%reason, "KV stream refused");
    }
}

async fn copy_cells(context: &StreamContext, link: LinkNo, stream: Arriving) -> Result<(), String> {
    let mut reader = CellsReader::accept(stream, context.pages.model.cell_bytes()).await.map_err(|e| e.to_string())?;
    let header = reader.header();
    let (attempt, generation) = (header.attempt, header.generation);
    let span = Span { layer: header.layer, layers: header.layers, block: header.block, blocks: header.blocks };
    let entry = context.gates.get(attempt);
    let admits = |entry: &Entry| {
        let OpenGate { link: asks, gate, .. } = &mut *entry.lock();
        *asks == link && gate.admit(generation, &span)
    };
    let result = match entry.as_ref().filter(|entry| admits(entry)) {
        Some(gate) => {
            tracing::debug!(%attempt, ?span, "hand-over: cells arrive");
            copy_admitted(context, &mut reader, gate, generation).await
        }
        None => {
            let _ = context.events.send(Event::Node(NodeInput::StreamRefused)).await;
            Err("not a KV transfer that this stream may write to".into())
        }
    };
    let _ = context.events.send(Event::Arrived(attempt)).await;
    result
}

async fn copy_admitted(
    context: &StreamContext,
    reader: &mut CellsReader,
    entry: &Entry,
    generation: Generation,
) -> Result<(), String> {
    while let Some(cell) = reader.next_cell().await.map_err(|e| e.to_string())? {
        // The digest is of what is in the slot, not of what was on the wire.
        let copy = |page: &mut [u8], name: &BlockHash| {
            cell.copy_to(page);
            cell_digest(name, cell.layer, page)
        };
        if !context.place(entry, (generation, cell.layer, cell.block), cell.digest, copy) {
            return Err("the KV transfer has ended".into());
        }
    }
    Ok(())
}
