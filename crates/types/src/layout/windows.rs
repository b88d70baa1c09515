//! Which layers have a sliding window, and which blocks of a sequence they need (`docs/design/kv-cache.md`).

use alloc::sync::Arc;

use super::KvLayout;
use crate::transfer::Skip;

/// Most tokens that are kept beyond the window, so that a prompt which diverges a little before the end of another still has a hit.
const SLACK_TOKENS_MAX: usize = 128;
/// A pool holds at most this many times more blocks than it would if every block had all its pages. DeepSeek-V4 needs about 28.
const BLOCKS_FACTOR_MAX: usize = 64;
/// The same where all layers have a window, so that a block without one costs no page.
const BLOCKS_FACTOR_WITHOUT_FULL_PAGES: usize = 16;

/// The windows on the grid add one part in this many to the other pages.
const GRID_PARTS: usize = 8;
/// They are at least so many tokens apart.
const GRID_TOKENS_MIN: usize = 4096;

/// The sliding-window layers of a model. They form one group, with the longest of their windows.
///
/// This is no part of [`KvLayout`] or of the fingerprint: it changes which pages exist, never their bytes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Windows {
    tokens: usize,
    block_tokens: usize,
    windowed: Arc<[bool]>,
    are_states: bool,
}

impl Windows {
    /// From the window of each decoder layer; the list repeats if a block has several pages per layer. `None` if no window is
    /// shorter than the context.
    #[must_use]
    pub fn new(layout: &KvLayout, windows: &[Option<usize>], context_tokens: usize) -> Option<Self> {
        let sliding = windows.iter().map(|window| window.filter(|tokens| *tokens < context_tokens));
        let tokens = sliding.clone().flatten().max()?.max(1);
        let windowed = sliding.cycle().take(layout.layers.into()).map(|window| window.is_some()).collect();
        Some(Self { tokens, block_tokens: layout.block_tokens.into(), windowed, are_states: false })
    }

    /// Recurrent states as windows: a token reads only the block of the token before it. `None` if no page has a state.
    #[must_use]
    pub fn of_states(layout: &KvLayout, is_state: &[bool]) -> Option<Self> {
        let windows = alloc::vec::Vec::from_iter(is_state.iter().map(|is_state| is_state.then_some(2)));
        Some(Self { are_states: true, ..Self::new(layout, &windows, usize::MAX)? })
    }

    /// Whether it is [of states](Self::of_states).
    #[must_use]
    pub const fn are_states(&self) -> bool {
        self.are_states
    }

    /// The blocks whose windows a hit needs.
    pub const fn hit_blocks(&self) -> usize {
        (self.tokens - 1).div_ceil(self.block_tokens)
    }

    /// Whether a block's window is kept for prompts that leave its chain at an unforeseen point.
    pub fn is_on_grid(&self, block: usize) -> bool {
        let (needed, window) = (self.hit_blocks(), self.window_pages());
        let stride = (GRID_PARTS * needed * window).checked_div(self.full_pages()).unwrap_or(GRID_PARTS * needed);
        let stride = stride.max(2 * needed).max(GRID_TOKENS_MIN.div_ceil(self.block_tokens));
        block % stride + needed >= stride
    }

    /// For each page of a block, whether its layer has a window.
    #[must_use]
    pub fn layers(&self) -> &[bool] {
        &self.windowed
    }

    /// Pages of a block in layers with a window. O(layers).
    #[must_use]
    pub fn window_pages(&self) -> usize {
        self.windowed.iter().filter(|windowed| **windowed).count()
    }

    /// Pages of a block in the other layers. O(layers).
    #[must_use]
    pub fn full_pages(&self) -> usize {
        self.windowed.len() - self.window_pages()
    }

    /// The first block that windowed layers read for the token at `position`.
    #[must_use]
    pub const fn first_needed(&self, position: usize) -> usize {
        (position + 1).saturating_sub(self.tokens) / self.block_tokens
    }

    /// The longest prefix of up to `blocks` blocks that has the windows which the token after it reads.
    pub fn longest_hit(&self, mut blocks: usize, has_window: impl Fn(usize) -> bool) -> usize {
        // A prefix that ends after a missing window, and no later than this one, needs it too.
        while let Some(missing) = (self.first_needed(blocks * self.block_tokens)..blocks).find(|block| !has_window(*block)) {
            blocks = missing;
        }
        blocks
    }

    /// The first block that they keep and transfer when that token is next: the window and some slack, together at most two windows.
    #[must_use]
    pub fn first_kept(&self, position: usize) -> usize {
        self.first_needed(position).min((position / self.block_tokens + 1).saturating_sub(self.blocks_with_slack()))
    }

    /// Most blocks that they keep of a decoding sequence, the one being written included.
    #[must_use]
    pub fn kept_blocks_max(&self) -> usize {
        self.blocks_with_slack().max((self.tokens - 1).div_ceil(self.block_tokens) + 1)
    }

    /// Pages that a sequence of `tokens` tokens holds while it computes the last one.
    #[must_use]
    pub fn sequence_pages(&self, tokens: usize) -> usize {
        let blocks = tokens.div_ceil(self.block_tokens);
        blocks * self.windowed.len() - self.first_kept(tokens.saturating_sub(1)) * self.window_pages()
    }

    /// Physical blocks for a pool with the memory of `whole_blocks` blocks that have all their pages.
    #[must_use]
    pub fn slots(&self, whole_blocks: usize) -> usize {
        let most = whole_blocks.saturating_mul(self.blocks_factor_max());
        whole_blocks.saturating_mul(self.windowed.len()).checked_div(self.full_pages()).map_or(most, |slots| slots.min(most))
    }

    /// Pages of the smallest pool that holds a sequence of so many blocks at each of its positions.
    #[must_use]
    pub fn pool_pages(&self, blocks: usize) -> usize {
        let held = blocks * self.full_pages() + blocks.min(self.kept_blocks_max()) * self.window_pages();
        held.max(blocks.div_ceil(self.blocks_factor_max()) * self.windowed.len())
    }

    /// The blocks of the longest sequence that fits in so many pages, up to `blocks_max`.
    #[must_use]
    pub fn longest_in(&self, pages: usize, blocks_max: usize) -> usize {
        let (full, window, kept) = (self.full_pages(), self.window_pages(), self.kept_blocks_max());
        crate::search::largest(blocks_max, |blocks| blocks * full + blocks.min(kept) * window <= pages)
    }

    /// What a transfer leaves out when windowed layers start at block `from`.
    #[must_use]
    pub fn skip(&self, from: usize) -> Skip {
        Skip::new(self.windowed.clone(), from as u32)
    }

    pub const fn block_tokens(&self) -> usize {
        self.block_tokens
    }

    fn blocks_factor_max(&self) -> usize {
        if self.full_pages() > 0 { BLOCKS_FACTOR_MAX } else { BLOCKS_FACTOR_WITHOUT_FULL_PAGES }
    }

    fn blocks_with_slack(&self) -> usize {
        // The last full block, where the next turn resumes, and the one that is being written.
        if self.are_states {
            return 2;
        }
        let tokens = self.tokens + (self.tokens / 2).min(SLACK_TOKENS_MAX);
        (tokens.div_ceil(self.block_tokens) + 1).min(2 * self.tokens / self.block_tokens)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{KvDtype, KvParts};

    const LAYOUT: KvLayout =
        KvLayout { layers: 4, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };

    #[test]
    fn only_windows_shorter_than_the_context_count() {
        assert_eq!(Windows::new(&LAYOUT, &[None, Some(512)], 512), None);
        let windows = Windows::new(&LAYOUT, &[Some(24), Some(512)], 512).unwrap();
        assert_eq!((windows.layers(), windows.slots(10)), (&[true, false, true, false][..], 20));
    }

    #[test]
    fn what_is_kept_covers_the_window_and_only_moves_forward() {
        for tokens in [1, 2, 8, 15, 16, 17, 24, 32, 100, 128, 1024] {
            let windows = Windows::new(&LAYOUT, &[Some(tokens)], usize::MAX).unwrap();
            for position in 0..4 * tokens + 64 {
                let first = windows.first_kept(position);
                assert!(first * 16 <= (position + 1).saturating_sub(tokens) && first <= windows.first_kept(position + 1));
                assert!(position / 16 + 1 - first <= windows.kept_blocks_max(), "window {tokens}, position {position}");
            }
        }
    }

    #[test]
    fn a_pool_of_the_stated_pages_holds_its_sequence_also_with_few_full_pages() {
        for (full, window_tokens) in [(0, 32), (1, 8), (1, 128), (20, 24)] {
            let by_layer: alloc::vec::Vec<_> = (0..28).map(|layer| (layer >= full).then_some(window_tokens)).collect();
            let windows = Windows::new(&KvLayout { layers: 28, ..LAYOUT }, &by_layer, usize::MAX).unwrap();
            for blocks in [1, 2, 7, 100, 5000] {
                let pages = windows.pool_pages(blocks);
                assert_eq!(windows.longest_in(pages, blocks.min(windows.slots(pages.div_ceil(28)))), blocks);
                assert!(full == 0 || pages <= blocks * full + windows.kept_blocks_max() * 28, "{full} full pages, {blocks} blocks");
            }
        }
    }

    #[test]
    fn eight_windows_take_a_quarter_of_the_pages_at_most() {
        for tokens in [24, 32, 128, 512, 1024, 2047, 4096] {
            let windows = Windows::new(&LAYOUT, &[Some(tokens)], usize::MAX).unwrap();
            for length in 8 * tokens..8 * tokens + 64 {
                assert!(4 * windows.sequence_pages(length) <= 4 * LAYOUT.blocks(length), "window {tokens}, {length} tokens");
            }
        }
    }
}
