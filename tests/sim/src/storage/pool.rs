//! A simulated node's KV memory and gates, as the storage driver sees them.

use std::cell::RefCell;
use std::io::{self, IoSliceMut};

use millrace_scheduler::tier::Job;
use millrace_scheduler::tier::run::RunWrite;
use millrace_storage::{FillPages, Page, PageRow, Pool, Record};
use millrace_types::ids::Slot;

use crate::memory::digest;
use crate::node::{Cell, Node};

/// The driver copies no longer run at once. Longer ones are copied when their write runs, so the pool can evict them first.
pub const COPIED_AT_ONCE_BLOCKS_MAX: usize = 2;

/// The slots that the driver may copy when it gets this job.
pub fn copied_slots(job: &Job) -> Vec<Slot> {
    match job {
        Job::WritePlain(write) => vec![write.slot],
        Job::WriteRun(run) | Job::WriteShared(run) if run.blocks.len() <= COPIED_AT_ONCE_BLOCKS_MAX => {
            run.blocks.iter().map(|(_, slot)| *slot).collect()
        }
        _ => Vec::new(),
    }
}

/// The pages of the [`copied_slots`], as they were when the node gave out the job. An unmapped page is empty.
pub struct Snapshot {
    pub slots: Vec<Slot>,
    /// All pages of the first slot, then those of the next.
    pub pages: Vec<Vec<u64>>,
}

impl Snapshot {
    fn words(&self, slot: Slot, page: u16) -> &[u64] {
        let at = self.slots.iter().position(|copied| *copied == slot).expect("only a job's own blocks are copied at once");
        &self.pages[at * self.pages.len() / self.slots.len() + usize::from(page)]
    }
}

impl Pool for Snapshot {
    fn has_page(&self, slot: Slot, page: u16) -> bool {
        !self.words(slot, page).is_empty()
    }

    fn page(&self, slot: Slot, page: u16) -> Page<'_> {
        page_of(self.words(slot, page))
    }

    fn place(&self, _: &Record<'_>) -> bool {
        unreachable!("preparing a job reads no record")
    }

    fn place_row(&self, _: &PageRow<'_>, _: &[u8]) -> Vec<bool> {
        unreachable!("preparing a job reads no page")
    }
}

/// The node as it is now.
pub struct NodePool<'a> {
    pub node: RefCell<&'a mut Node>,
    /// The write whose step runs.
    pub write: Option<&'a RunWrite>,
}

impl NodePool<'_> {
    /// I2: a write checksums its own copy, so a page of a slot that has another use by now would pass every later check.
    fn assert_cached(&self, slot: Slot) {
        let write = self.write.expect("only the write of a run copies pages in its steps");
        let (hash, _) = write.blocks.iter().find(|(_, own)| *own == slot).expect("a write copies only its own slots");
        let cached = self.node.borrow().machine.batch().resident(hash);
        assert!(cached.is_some_and(|block| block.at.slot == slot), "I2: a block that the pool has evicted is written");
    }
}

impl Pool for NodePool<'_> {
    fn has_page(&self, slot: Slot, page: u16) -> bool {
        !self.node.borrow_mut().memory.page(slot, page).is_empty()
    }

    fn page(&self, slot: Slot, page: u16) -> Page<'_> {
        self.assert_cached(slot);
        page_of(&self.node.borrow_mut().memory.page(slot, page))
    }

    fn place(&self, record: &Record<'_>) -> bool {
        let mut verified = Vec::new();
        let is_intact = record.format.verify_some(&record.key, record.bytes, record.pages.clone(), |layer, _| verified.push(layer));
        let mut cells = Vec::new();
        for (layer, page) in record.format.pages(&record.key.name, record.bytes) {
            // Of a damaged record, the pages before the damage are copied.
            let is_copied = if is_intact { record.pages.contains(&layer) } else { verified.contains(&layer) };
            if is_copied {
                let words = Vec::from_iter(record.bytes[page].as_chunks().0.iter().copied().map(u64::from_le_bytes));
                let stated = record.format.checksum(record.bytes, layer);
                assert!(digest(&record.key.name, layer, &words) == stated, "I2: a damaged page is copied into the pool");
                cells.push(Cell { layer, block: record.block, words, digest: stated });
            }
        }
        self.node.borrow_mut().record_arrives(record.gate, record.generation, &cells);
        is_intact
    }

    fn place_row(&self, row: &PageRow<'_>, bytes: &[u8]) -> Vec<bool> {
        let mut intact = Vec::new();
        for ((block, (hash, stated)), page) in
            (row.first_block..).zip(row.expected).zip(bytes.chunks(bytes.len() / row.expected.len()))
        {
            let words = Vec::from_iter(page.as_chunks().0.iter().copied().map(u64::from_le_bytes));
            let is_intact = digest(hash, row.page, &words) == *stated;
            if is_intact {
                let cell = Cell { layer: row.page, block, words, digest: *stated };
                self.node.borrow_mut().record_arrives(row.gate, row.generation, &[cell]);
            }
            intact.push(is_intact);
        }
        intact
    }

    /// A step of the driver takes no time here. The node checks instead that the slots of such a read get no other use.
    fn fill_row(&self, row: &PageRow<'_>, fill: FillPages<'_>) -> Option<io::Result<Vec<bool>>> {
        let page_bytes = self.node.borrow().page_bytes;
        let mut bytes = vec![0; row.expected.len() * page_bytes];
        let is_filled = fill(&mut Vec::from_iter(bytes.chunks_mut(page_bytes).map(IoSliceMut::new)));
        is_filled.map(|is_filled| is_filled.then(|| self.place_row(row, &bytes))).transpose()
    }
}

fn page_of(words: &[u64]) -> Page<'static> {
    assert!(!words.is_empty(), "I2: a page that the pool has given up is written");
    Page::new(Vec::from_iter(words.iter().flat_map(|word| word.to_le_bytes())))
}
