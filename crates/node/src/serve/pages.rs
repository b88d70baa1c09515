//! Where the pages of a block are in memory: the model's, then those of a draft head.

use std::sync::Arc;

use anyhow::{Context, Result};
use millrace_kernels::slab::KvSlab;
use millrace_types::engine::HeadKv;
use millrace_types::ids::Slot;

/// Slabs with the same slots and page size, in the order of their pages.
#[derive(Clone)]
pub(super) struct Pages {
    pub(super) model: Arc<KvSlab>,
    head: Arc<Vec<Arc<KvSlab>>>,
}

impl Pages {
    pub(super) fn new(model: Arc<KvSlab>) -> Self {
        Self { model, head: Arc::default() }
    }

    /// With those of the engine's draft head, if it has one.
    pub(super) fn with_head(self, head: Option<HeadKv>) -> Result<Self> {
        let Some(head) = head else { return Ok(self) };
        Ok(Self { head: head.memory.downcast().ok().context("the KV memory of the draft head is not a list of slabs")?, ..self })
    }

    /// Of a block.
    pub(super) fn count(&self) -> u16 {
        self.slabs().map(KvSlab::layers).sum::<usize>() as u16
    }

    /// The slab that has a page, and the page's index there.
    pub(super) fn find(&self, page: u16) -> (&KvSlab, usize) {
        let mut index = usize::from(page);
        for slab in self.slabs() {
            match index.checked_sub(slab.layers()) {
                Some(later) => index = later,
                None => return (slab, index),
            }
        }
        unreachable!("a block has no page {page}")
    }

    pub(super) fn clear_head(&self, slot: Slot) {
        self.head.iter().for_each(|slab| (0..slab.layers()).for_each(|page| slab.write(slot.0 as usize, page).fill(0)));
    }

    fn slabs(&self) -> impl Iterator<Item = &KvSlab> {
        [&self.model].into_iter().chain(&*self.head).map(Arc::as_ref)
    }
}
