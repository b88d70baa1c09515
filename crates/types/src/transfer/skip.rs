//! The pages that a transfer leaves out: those of sliding-window layers, before the window.

use alloc::sync::Arc;

use super::Grid;

/// The pages of windowed layers in the blocks before [`Self::window_from`]. The default leaves nothing out.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Skip {
    windowed: Arc<[bool]>,
    from: u32,
}

impl Skip {
    pub(crate) const fn new(windowed: Arc<[bool]>, from: u32) -> Self {
        Self { windowed, from }
    }

    /// The first block of which every page moves.
    #[must_use]
    pub const fn window_from(&self) -> u32 {
        self.from
    }

    /// The first block that moves in a layer.
    #[must_use]
    pub fn first_block(&self, layer: u16) -> u32 {
        if self.windowed.get(usize::from(layer)) == Some(&true) { self.from } else { 0 }
    }

    /// Whether a page is left out.
    #[must_use]
    pub fn has(&self, layer: u16, block: u32) -> bool {
        block < self.first_block(layer)
    }

    /// The pages of a grid that move, from block `have_blocks` on. O(layers).
    #[must_use]
    pub fn moved(&self, grid: Grid, have_blocks: u32) -> u64 {
        (0..grid.layers).map(|layer| u64::from(grid.blocks.saturating_sub(self.first_block(layer).max(have_blocks)))).sum()
    }
}
