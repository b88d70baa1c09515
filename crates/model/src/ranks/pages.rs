//! Which bytes of the KV memory belong to a run of ranks. Two hosts list them in the same order, so only the bytes travel.

use std::collections::BTreeMap;
use std::ops::Range;

use millrace_checkpoint::spec::KvShard;
use millrace_kernels::KvSlab;
use millrace_types::layout::KvLayout;

use super::message::Mapping;
use crate::backend::Row;
use crate::backend::recurrent::written_states;

/// The tokens of one block that a pass computes, as offsets in the block.
#[derive(Clone, Debug, PartialEq)]
pub(super) struct Span {
    pub(super) slot: usize,
    pub(super) tokens: Range<usize>,
    /// Whether the block's recurrent states come to the host too.
    pub(super) has_states: bool,
}

/// One for each block that `rows` write, by slot.
pub(super) fn spans(rows: &[Row], block_tokens: usize) -> Vec<Span> {
    let (mut by_slot, states) = (BTreeMap::<usize, Span>::new(), written_states(rows, block_tokens));
    for (row, positions) in rows.iter().flat_map(|row| row.by_block(block_tokens).map(move |positions| (row, positions))) {
        let (slot, first) = (row.table[positions.start / block_tokens].0 as usize, positions.start % block_tokens);
        let span =
            by_slot.entry(slot).or_insert(Span { slot, tokens: first..first, has_states: states.get(&slot) == Some(&false) });
        span.tokens = span.tokens.start.min(first)..span.tokens.end.max(first + positions.len());
    }
    by_slot.into_values().collect()
}

/// The part of each block that some ranks compute.
pub(super) struct Share {
    shards: Vec<KvShard>,
    /// For each page, the shards that have it.
    holders: Vec<Vec<usize>>,
    /// For each page, the bytes that any of them reads.
    reads: Vec<Vec<Range<usize>>>,
}

impl Share {
    pub(super) fn new(shards: Vec<KvShard>, layout: &KvLayout) -> Self {
        let mut holders = vec![Vec::new(); layout.layers.into()];
        for (index, shard) in shards.iter().enumerate() {
            shard.pages().for_each(|page| holders[page].push(index));
        }
        let reads = holders.iter().enumerate().map(|(page, holders)| {
            let mut ranges: Vec<_> = holders.iter().flat_map(|index| shards[*index].reads(page)).collect();
            ranges.sort_by_key(|range| range.start);
            ranges.dedup();
            ranges
        });
        Self { reads: reads.collect(), shards, holders }
    }

    /// The first of its pages from `page` on, or the number of pages. All before it are complete as far as these ranks go.
    pub(super) fn next_page(&self, page: u16) -> u16 {
        (page..self.holders.len() as u16)
            .find(|page| !self.holders[usize::from(*page)].is_empty())
            .unwrap_or(self.holders.len() as u16)
    }

    /// The bytes of a page that these ranks own once `span` is computed.
    pub(super) fn written(&self, page: usize, span: &Span) -> impl Iterator<Item = Range<usize>> {
        let is_due = move |shard: &&KvShard| span.has_states || shard.runs(page).iter().all(|run| run.entries.is_some());
        let shards = self.holders[page].iter().map(|index| &self.shards[*index]).filter(is_due);
        shards.flat_map(move |shard| shard.writes(page, span.tokens.clone()))
    }

    /// What these ranks need of a block.
    pub(super) fn read_block(&self, slab: &KvSlab, block: &Mapping) -> Vec<u8> {
        let mut bytes = Vec::new();
        for (page, ranges) in self.reads_of(block) {
            let cell = slab.read(block.slot.0 as usize, page);
            ranges.iter().for_each(|range| bytes.extend_from_slice(&cell[range.clone()]));
        }
        bytes
    }

    /// The reverse of [`Self::read_block`]. `None` if the bytes are too few or too many.
    pub(super) fn write_block(&self, slab: &KvSlab, block: &Mapping, mut bytes: &[u8]) -> Option<()> {
        block.apply(slab);
        for (page, ranges) in self.reads_of(block) {
            scatter(&mut bytes, ranges.iter().cloned(), &mut slab.write(block.slot.0 as usize, page))?;
        }
        bytes.is_empty().then_some(())
    }

    fn reads_of(&self, block: &Mapping) -> impl Iterator<Item = (usize, &Vec<Range<usize>>)> {
        self.reads.iter().enumerate().filter(|(page, ranges)| !ranges.is_empty() && block.pages[*page].is_some())
    }
}

/// Moves bytes from the front of `bytes` into `ranges` of a page. `None` if they run out.
pub(super) fn scatter(bytes: &mut &[u8], ranges: impl Iterator<Item = Range<usize>>, page: &mut [u8]) -> Option<()> {
    for range in ranges {
        let from = bytes.split_off(..range.len())?;
        page[range].copy_from_slice(from);
    }
    Some(())
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::Slot;

    use super::*;

    #[test]
    fn rows_that_write_one_block_share_a_span() {
        let table = [Slot(7), Slot(2), Slot(5)];
        let rows = [Row::of(&[1, 1], 3, &table), Row::of(&[1], 5, &table), Row::of(&[1; 4], 0, &[Slot(9)])];
        let span = |slot, tokens| Span { slot, tokens, has_states: true };
        assert_eq!(spans(&rows, 4), [span(2, 0..2), span(7, 3..4), span(9, 0..4)]);
    }
}
