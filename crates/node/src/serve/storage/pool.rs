//! Gives the storage driver the node's KV pages and gates, and holds its reads to `--kv-read-rate`.

use std::io;
use std::time::{Duration, Instant};

use millrace_storage::{FillPages, Page, PageRow, Pool, Record};
use millrace_types::ids::Slot;
use parking_lot::Mutex;

use crate::serve::receiving::StreamContext;

/// All tiers of a node share one of these, and so the rate.
pub(super) struct NodePool {
    context: StreamContext,
    throttle: Option<Throttle>,
}

impl NodePool {
    pub(super) fn new(context: StreamContext, read_bytes_per_s: Option<u64>) -> Self {
        let throttle = read_bytes_per_s.map(|bytes_per_s| Throttle { bytes_per_s, paid_until: Mutex::new(Instant::now()) });
        Self { context, throttle }
    }

    fn pay_for(&self, read_bytes: usize) {
        if let Some(throttle) = &self.throttle {
            throttle.wait(read_bytes);
        }
    }
}

impl Pool for NodePool {
    fn has_page(&self, slot: Slot, page: u16) -> bool {
        self.context.pages.model.is_mapped(slot.0 as usize, page.into())
    }

    fn page(&self, slot: Slot, page: u16) -> Page<'_> {
        let (slab, index) = self.context.pages.find(page);
        Page::new(slab.read(slot.0 as usize, index))
    }

    fn place(&self, record: &Record<'_>) -> bool {
        self.pay_for(record.read_bytes);
        self.context.place_record(
            (record.gate, record.generation, record.block),
            (record.format, record.first_page),
            (&record.key, record.bytes, record.pages.clone()),
        )
    }

    fn place_row(&self, row: &PageRow<'_>, bytes: &[u8]) -> Vec<bool> {
        self.pay_for(bytes.len());
        self.context.place_row(row, bytes)
    }

    fn fill_row(&self, row: &PageRow<'_>, fill: FillPages<'_>) -> Option<io::Result<Vec<bool>>> {
        let page_bytes = self.context.pages.model.cell_bytes();
        self.context.fill_row(row, &|pages| fill(pages).inspect(|_| self.pay_for(row.expected.len() * page_bytes)))
    }
}

struct Throttle {
    bytes_per_s: u64,
    /// When the reads so far would have ended at this rate.
    paid_until: Mutex<Instant>,
}

impl Throttle {
    fn wait(&self, bytes: usize) {
        let now = Instant::now();
        let mut paid_until = self.paid_until.lock();
        *paid_until = now.max(*paid_until) + Duration::from_secs_f64(bytes as f64 / self.bytes_per_s as f64);
        let pause = *paid_until - now;
        drop(paid_until);
        std::thread::sleep(pause);
    }
}
