//! KV memory and the arithmetic of the `checksum` engine (`millrace-model`), a word for each token of a cell in place of its bytes.
//!
//! The word of a token is a hash over the token, its position, the layer, and all earlier words of that layer as they stand in the
//! cells, and begins with the caller's taint; the next token is a hash over the words of all layers and, for a sampled answer, the draw.
//! A slot keeps its old words when it is given out again, so whoever reads a cell that was never written for it gets another answer.
//! With a sliding window, a word of an even layer depends only on the words in its window, and a cell that is unmapped loses its words.

use std::collections::BTreeSet;

use millrace_scheduler::pool::{PageOp, Resident};
use millrace_types::engine::StepRow;
use millrace_types::identity::cell_digest;
use millrace_types::ids::{AttemptId, BlockHash, RequestId, Slot, TokenId};
use millrace_types::layout::{KvLayout, Windows};
use millrace_types::message::LogitsOptions;
use millrace_types::sampling::{Sampling, mix, uniform};

use crate::callers::Caller;
use crate::logits::penalty;
use crate::plan::Plan;

/// Ids below this are never drawn.
pub const RESERVED_TOKENS: u32 = 3;
/// The window that stands for a recurrent state: a token reads only what the token before it has left.
pub const STATE: usize = 2;

#[derive(Clone, Debug)]
struct Cell {
    words: Vec<u64>,
    /// Streams that read it now.
    lent: u32,
}

/// The cells of one node; all zero at first.
#[derive(Clone, Debug)]
pub struct Memory {
    block_tokens: usize,
    /// By layer, then by slot. A list grows when a cell beyond its end is first used.
    cells: Vec<Vec<Cell>>,
    window: Option<usize>,
    /// With a window: the cells that have a page.
    mapped: BTreeSet<(Slot, u16)>,
}

impl Memory {
    /// Cells of `block_tokens` words.
    pub fn new(block_tokens: u16) -> Self {
        Self { block_tokens: block_tokens.into(), cells: Vec::new(), window: None, mapped: BTreeSet::new() }
    }

    /// The same, for a model whose even layers have this sliding window.
    pub fn with_window(self, window: Option<usize>) -> Self {
        Self { window, ..self }
    }

    /// The windows or the states of a node that has this memory.
    pub fn windows(&self, layout: &KvLayout) -> Option<Windows> {
        let by_layer = Vec::from_iter((0..layout.layers).map(|layer| self.window(layer)));
        let is_state = Vec::from_iter(by_layer.iter().map(|window| *window == Some(STATE)));
        Windows::of_states(layout, &is_state).or_else(|| Windows::new(layout, &by_layer, usize::MAX))
    }

    /// The window of a layer.
    pub fn window(&self, layer: u16) -> Option<usize> {
        self.window.filter(|_| layer.is_multiple_of(2))
    }

    /// Changes which cells have a page, and returns how many do.
    pub fn apply(&mut self, op: PageOp, layers: u16) -> usize {
        for layer in 0..layers {
            match (op, self.window(layer)) {
                (PageOp::Set { slot, full, .. }, None) => self.set_mapped(slot, layer, full),
                (PageOp::Set { slot, window, .. }, Some(_)) => self.set_mapped(slot, layer, window),
                (PageOp::MoveWindow { from, to }, Some(_)) => {
                    let words = self.cell(from, layer).words.clone();
                    self.set_mapped(from, layer, false);
                    self.set_mapped(to, layer, true);
                    self.place(to, layer, &words);
                }
                _ => {}
            }
        }
        self.mapped.len()
    }

    fn set_mapped(&mut self, slot: Slot, layer: u16, mapped: bool) {
        let changed = if mapped { self.mapped.insert((slot, layer)) } else { self.mapped.remove(&(slot, layer)) };
        if changed {
            self.cell_to_write(slot, layer).words.fill(0);
        }
    }

    fn cell(&mut self, slot: Slot, layer: u16) -> &mut Cell {
        let layer = usize::from(layer);
        let slot = slot.0 as usize;
        if layer >= self.cells.len() {
            self.cells.resize(layer + 1, Vec::new());
        }
        let cells = &mut self.cells[layer];
        if slot >= cells.len() {
            cells.resize(slot + 1, Cell { words: vec![0; self.block_tokens], lent: 0 });
        }
        &mut cells[slot]
    }

    /// The locks of the real memory make a writer wait for streams that read; here nobody may need them.
    fn cell_to_write(&mut self, slot: Slot, layer: u16) -> &mut Cell {
        let cell = self.cell(slot, layer);
        assert_eq!(cell.lent, 0, "I5: layer {layer} of {slot:?} is written while streams read it");
        cell
    }

    /// Gives a cell's words to a stream, which reads them until [`Self::give_back`].
    pub fn lend(&mut self, slot: Slot, layer: u16) -> Vec<u64> {
        let cell = self.cell(slot, layer);
        cell.lent += 1;
        cell.words.clone()
    }

    /// A stream reads the cell no more.
    pub fn give_back(&mut self, slot: Slot, layer: u16) {
        self.cell(slot, layer).lent -= 1;
    }

    /// Cells that streams read now.
    pub fn lent(&self) -> usize {
        self.cells.iter().flatten().filter(|cell| cell.lent > 0).count()
    }

    /// A copy of a block's cells; an unmapped one is empty.
    pub fn pages(&mut self, slot: Slot, layers: u16) -> Vec<Vec<u64>> {
        (0..layers).map(|layer| self.page(slot, layer)).collect()
    }

    /// A copy of one cell; an unmapped one is empty.
    pub fn page(&mut self, slot: Slot, layer: u16) -> Vec<u64> {
        let is_mapped = self.window.is_none() || self.mapped.contains(&(slot, layer));
        if is_mapped { self.cell(slot, layer).words.clone() } else { Vec::new() }
    }

    /// Puts what arrived in its place.
    pub fn place(&mut self, slot: Slot, layer: u16, words: &[u64]) {
        self.cell_to_write(slot, layer).words.copy_from_slice(words);
    }

    /// The wrapping sum of the digests of a block's cells.
    pub fn digest_block(&mut self, block: &Resident, layers: u16) -> u64 {
        (0..layers).map(|layer| digest(&block.name, layer, &self.cell(block.at.slot, layer).words)).fold(0, u64::wrapping_add)
    }

    /// Computes one layer of a row: reads what is earlier, writes what is new, and gives the hash of all of it.
    pub fn compute(&mut self, row: &StepRow, layer: u16) -> u64 {
        let Some(window) = self.window(layer) else { return self.hash(row, layer, 0..row.end()) };
        let seen = |position: u32| (position + 1).saturating_sub(window as u32)..position + 1;
        // Each token sees only its own window, so it is a row of its own.
        let mut token_row = StepRow::new(row.attempt, vec![0], row.start, row.table.clone());
        let mut hash = 0;
        for (&token, position) in row.tokens.iter().zip(row.start..) {
            token_row.tokens[0] = token;
            token_row.start = position;
            hash = self.hash(&token_row, layer, seen(position));
        }
        hash
    }

    fn hash(&mut self, row: &StepRow, layer: u16, positions: std::ops::Range<u32>) -> u64 {
        let mut hash = mix(u64::from(layer) + 1 + (Caller::of(row.attempt.request).taint() << 16));
        for position in positions {
            let slot = row.table[position as usize / self.block_tokens];
            let offset = position as usize % self.block_tokens;
            if position >= row.start {
                let token = row.tokens[(position - row.start) as usize];
                let word = mix(hash ^ mix(u64::from(token) << 32 | u64::from(position)));
                self.cell_to_write(slot, layer).words[offset] = word;
            }
            hash = mix(hash.wrapping_mul(31) ^ self.cell(slot, layer).words[offset]);
        }
        hash
    }
}

/// The token that the hashes of a row's layers draw for a position.
pub fn token(layers: &[u64], vocab: u32, sampling: &Sampling, position: u32) -> TokenId {
    let draw = if sampling.temperature > 0.0 { uniform(sampling.seed, position.into()).to_bits() } else { 0 };
    let hash = layers.iter().fold(draw, |all, layer| mix(all ^ layer));
    RESERVED_TOKENS + (hash % u64::from(vocab - RESERVED_TOKENS)) as TokenId
}

/// Digest of a cell, as `millrace-scheduler` names it.
pub fn digest(name: &BlockHash, layer: u16, words: &[u64]) -> u64 {
    let bytes: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
    cell_digest(name, layer, &bytes)
}

/// The answer of request `id` to `prompt` where nothing goes wrong and nobody else computes.
pub fn undisturbed(id: RequestId, prompt: &[TokenId], sampling: &Sampling, logits: &LogitsOptions, plan: &Plan) -> Vec<TokenId> {
    let (layers, vocab) = (plan.model.layout.layers, plan.vocab);
    let length = prompt.len() + sampling.max_new as usize;
    let block_tokens = length.min(u16::MAX.into());
    let table = Vec::from_iter((0..length.div_ceil(block_tokens) as u32).map(Slot));
    let mut memory = Memory::new(block_tokens as u16).with_window(plan.window);
    let (mut answer, mut start, mut tokens) = (Vec::new(), 0, prompt.to_vec());
    while answer.len() < sampling.max_new as usize {
        let attempt = AttemptId { request: id, attempt: 0 };
        let row = StepRow::new(attempt, tokens, start, table.clone());
        let mut hashes: Vec<u64> = (0..layers).map(|layer| memory.compute(&row, layer)).collect();
        hashes.push(penalty(logits, &[prompt, &answer].concat()));
        let next = token(&hashes, vocab, sampling, row.end());
        (start, tokens) = (row.end(), vec![next]);
        answer.push(next);
        if sampling.is_end(next) {
            break;
        }
    }
    answer
}

#[cfg(test)]
mod tests {
    use super::*;

    fn row(tokens: &[TokenId], start: u32, table: &[u32]) -> StepRow {
        let table = table.iter().map(|slot| Slot(*slot)).collect();
        StepRow::new(AttemptId::default(), tokens.to_vec(), start, table)
    }

    #[test]
    fn places_and_chunks_do_not_matter_and_a_stale_word_does() {
        let (mut one, mut other) = (Memory::new(2), Memory::new(2));
        let whole = one.compute(&row(&[5, 6, 7], 0, &[0, 1]), 0);
        other.compute(&row(&[5, 6], 0, &[9]), 0);
        assert_eq!(other.compute(&row(&[7], 2, &[9, 4]), 0), whole);
        let words = other.lend(Slot(9), 0);
        other.give_back(Slot(9), 0);
        other.place(Slot(9), 0, &[words[0], words[1] ^ 1]);
        assert_ne!(other.compute(&row(&[7], 2, &[9, 4]), 0), whole);
    }

    #[test]
    #[should_panic(expected = "I5")]
    fn nothing_is_written_where_a_stream_reads() {
        let mut memory = Memory::new(2);
        let words = memory.lend(Slot(9), 0);
        memory.place(Slot(9), 0, &words);
    }
}
