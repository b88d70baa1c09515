//! A head's pages of each block: its KV, and the model's hidden state after the block's last computed token.

use std::sync::Arc;

use millrace_checkpoint::DraftHead;
use millrace_checkpoint::spec::HeadLayout;
use millrace_kernels::KvSlab;
use millrace_types::engine::HeadKv;
use millrace_types::layout::HeadPages;
use tch::{Device, Kind, Tensor};

use super::runs::Run;
use super::select;
use crate::{ModelError, tensors};

pub(super) struct Memory {
    /// The KV, then the states. No device has a copy of the second.
    slabs: Arc<Vec<Arc<KvSlab>>>,
    pages: HeadPages,
    block_tokens: usize,
    /// Elements of a state, and their type.
    width: usize,
    kind: Kind,
}

impl Memory {
    pub(super) fn new(head: &DraftHead, layout: HeadLayout, kv: Arc<KvSlab>) -> Result<Self, ModelError> {
        let states = KvSlab::new(layout.kv.cell_bytes(), layout.state_pages.into(), kv.slots())?;
        Ok(Self {
            slabs: Arc::new(vec![kv, states]),
            pages: HeadPages { id: head.id, count: layout.pages() },
            block_tokens: layout.kv.block_tokens.into(),
            width: head.spec.state_width(),
            kind: tensors::kind(layout.state_dtype),
        })
    }

    pub(super) fn shared(&self) -> HeadKv {
        HeadKv { pages: self.pages, memory: self.slabs.clone() }
    }

    pub(super) const fn block_tokens(&self) -> usize {
        self.block_tokens
    }

    /// `[runs, width]` in f32: the state before each run, and zeros at the start of a sequence.
    pub(super) fn states_before(&self, runs: &[Run], device: Device) -> Result<Tensor, ModelError> {
        let (slab, mut bytes) = (&self.slabs[1], vec![0; runs.len() * self.state_bytes()]);
        for (run, state) in runs.iter().zip(bytes.chunks_exact_mut(self.state_bytes())).filter(|(run, _)| run.start > 0) {
            let slot = run.table[(run.start - 1) / self.block_tokens].0 as usize;
            for (page, part) in state.chunks_mut(slab.cell_bytes()).enumerate() {
                part.copy_from_slice(&slab.read(slot, page)[..part.len()]);
            }
        }
        Ok(tensors::from_bytes(&bytes, &[runs.len() as i64, self.width as i64], self.kind, device)?.f_to_kind(Kind::Float)?)
    }

    /// `states` has one for each token of the model's pass.
    pub(super) fn keep_states(&self, runs: &[Run], states: &Tensor) -> Result<(), ModelError> {
        let blocks = runs.iter().flat_map(|run| run.blocks(self.block_tokens));
        let (slots, tokens): (Vec<_>, Vec<_>) = blocks.map(|(slot, token)| (slot.0 as usize, token as i64)).unzip();
        let (slab, mut bytes) = (&self.slabs[1], vec![0; slots.len() * self.state_bytes()]);
        select(states, &tokens)?.f_to_kind(self.kind)?.f_copy_data_u8(&mut bytes, slots.len() * self.width)?;
        for (slot, state) in slots.into_iter().zip(bytes.chunks_exact(self.state_bytes())) {
            for (page, part) in state.chunks(slab.cell_bytes()).enumerate() {
                slab.write(slot, page)[..part.len()].copy_from_slice(part);
            }
        }
        Ok(())
    }

    /// Fills the pages of a run's blocks with zeros.
    pub(super) fn clear(&self, run: &Run) {
        for (slot, _) in run.blocks(self.block_tokens) {
            self.slabs.iter().for_each(|slab| (0..slab.layers()).for_each(|page| slab.write(slot.0 as usize, page).fill(0)));
        }
    }

    fn state_bytes(&self) -> usize {
        self.width * self.kind.elt_size_in_bytes()
    }
}
