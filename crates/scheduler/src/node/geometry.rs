//! Which pages a block has, and which of them a KV transfer or a load moves. None of this changes while a node runs.
//!
//! The pages of a draft head follow the model's in each block (`docs/design/speculation.md`). They move only between nodes with the
//! same head. Layers with a sliding window or a recurrent state need their pages only in the last blocks of a prefix.

use alloc::vec::Vec;

use millrace_types::ids::SlotRef;
use millrace_types::layout::{HeadPages, KvLayout, Windows};
use millrace_types::transfer::{Grid, Skip};

use super::NodeOutput;

#[derive(Debug)]
pub(super) struct Geometry {
    pub layout: KvLayout,
    pub head: Option<HeadPages>,
    pub windows: Option<Windows>,
}

impl Geometry {
    /// The pages of so many blocks, with those of this node's head or without.
    pub fn grid(&self, blocks: usize, with_head: bool) -> Grid {
        let layers = self.layout.layers + if with_head { self.head_pages() } else { 0 };
        Grid { layers, blocks: blocks as u32, cell_bytes: self.layout.cell_bytes() as u64 }
    }

    pub fn head_pages(&self) -> u16 {
        self.head.map_or(0, |head| head.count)
    }

    /// Whether this node has the head that a peer names.
    pub fn shares_head(&self, named: Option<HeadPages>) -> bool {
        named.is_some() && named == self.head
    }

    /// The output for blocks that arrive without the head's pages. Their slots still hold what another sequence left there.
    pub fn clear_head(&self, blocks: impl Iterator<Item = SlotRef>) -> Option<NodeOutput> {
        self.head?;
        let slots = Vec::from_iter(blocks.map(|at| at.slot));
        (!slots.is_empty()).then_some(NodeOutput::ClearHead(slots))
    }

    /// What a transfer leaves out when windowed layers start at block `from`.
    pub fn skip(&self, from: usize) -> Skip {
        self.windows.as_ref().map(|windows| windows.skip(from)).unwrap_or_default()
    }

    /// The first block whose windowed pages a prefix of so many blocks needs.
    pub fn window_before(&self, blocks: usize) -> usize {
        self.windows.as_ref().map_or(0, |windows| windows.first_needed(blocks * windows.block_tokens()))
    }
}
