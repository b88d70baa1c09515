//! The shape of a KV transfer. Its state machines are in `millrace-scheduler`.

mod skip;

pub use skip::Skip;

/// The grid of one hand-over.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Grid {
    /// Decoder layers.
    pub layers: u16,
    /// Blocks of the sequence, the unfinished last one included.
    pub blocks: u32,
    /// Bytes of one cell.
    pub cell_bytes: u64,
}

impl Grid {
    /// Cells of the blocks from `block` on.
    #[must_use]
    pub const fn cells_from(&self, block: u32) -> u64 {
        self.layers as u64 * (self.blocks - block) as u64
    }
}
