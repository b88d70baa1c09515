//! The flex tier's part of a node's load, so that alerts can leave it out.

use super::Batch;

/// What sequences of the flex tier have taken and lost.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct FlexStats {
    /// Their preemptions since the start.
    pub preemptions: u64,
    /// Their share of the blocks that sequences hold now, in thousandths.
    pub blocks_permille: u32,
}

impl Batch {
    /// O(sequences).
    #[must_use]
    pub fn flex_stats(&self) -> FlexStats {
        let (mut flex_blocks, mut blocks) = (0, 0);
        for (_, sequence) in self.seated().filter(|(_, sequence)| !sequence.is_background) {
            blocks += sequence.table.len();
            flex_blocks += if sequence.is_flex() { sequence.table.len() } else { 0 };
        }
        FlexStats { preemptions: self.flex_preemptions, blocks_permille: (1000 * flex_blocks / blocks.max(1)) as u32 }
    }
}
