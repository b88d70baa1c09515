//! What a token of the checksum engine sees of the tokens before it, in one layer.

use std::collections::VecDeque;

use millrace_types::layout::Windows;
use millrace_types::sampling::mix;

/// A hash of the KV that the next token reads.
pub(super) struct Context<'a> {
    /// `None` for a layer that reads every token.
    windows: Option<&'a Windows>,
    hash: u64,
    /// With a window: the position of its first token, and the hash of each. Their sum does not depend on where a chunk began.
    first: usize,
    words: VecDeque<u64>,
}

impl<'a> Context<'a> {
    /// The context before the first token that the token at `position` reads. Also returns that token's position.
    pub fn new(layer: usize, windows: Option<&'a Windows>, position: usize) -> (Self, usize) {
        let windows = windows.filter(|windows| windows.layers()[layer]);
        let first = windows.map_or(0, |windows| windows.first_needed(position) * windows.block_tokens());
        (Self { windows, hash: mix(layer as u64 + 1), first, words: VecDeque::new() }, first)
    }

    pub const fn hash(&self) -> u64 {
        self.hash
    }

    /// Adds the next token. `read` folds its KV into a hash.
    pub fn push(&mut self, read: impl FnOnce(u64) -> u64) {
        if self.windows.is_none() {
            self.hash = read(self.hash);
            return;
        }
        let word = read((self.first + self.words.len()) as u64);
        self.hash = self.hash.wrapping_add(word);
        self.words.push_back(word);
    }

    /// Drops the tokens that the token at `position` does not read. A window begins at a block boundary, so all of a page counts.
    pub fn slide(&mut self, position: usize) {
        let Some(windows) = self.windows else { return };
        let first = windows.first_needed(position) * windows.block_tokens();
        for word in self.words.drain(..first - self.first) {
            self.hash = self.hash.wrapping_sub(word);
        }
        self.first = first;
    }
}
