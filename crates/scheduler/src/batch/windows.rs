//! Which windows ([`crate::pool`]) a sequence holds when the model has sliding-window layers.
//!
//! A sequence holds the windows of one run of its blocks. It is admitted with enough of its own to compute a chunk, and before each
//! step it gives back those that it has passed and takes as many ahead. Only when another sequence has come to share them can it
//! run short. Then one that decodes here preempts, as for a block, and a prompt that is being sent waits.
//! Without windows every run is empty, and nothing here has an effect.

use alloc::format;
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::{AttemptId, BlockHash, SlotRef, Time};
use millrace_types::layout::Windows;
use millrace_types::message::{FailKind, OpenTransfer};
use millrace_types::search::largest;

use super::places::Places;
use super::sequence::{Phase, Sequence};
use super::{Batch, BatchConfig, Rank};
use crate::pool::{PageOp, Pool};
use crate::tier::Key;

/// A prompt is admitted with windows for a step's tokens, but for no more than one part in this many of the pool.
const AHEAD_PARTS: usize = 8;

/// A sequence's windows.
#[derive(Clone, Debug, Default)]
pub(super) struct Held {
    /// The blocks whose windows it holds.
    pub blocks: Range<usize>,
    /// An arriving KV transfer writes all windows from this block on, so none slides.
    pub fixed_from: Option<usize>,
    /// Its branch point: leading blocks that were cached, but not as the end of a turn. 0 for none.
    pub branch: usize,
    pub places: Places,
}

/// What a waiting sequence finds cached.
#[derive(Clone, Debug)]
pub(super) struct Hit {
    pub blocks: usize,
    /// The blocks among them whose windows it takes. Its own windows follow this range.
    pub windows: Range<usize>,
}

impl Batch {
    /// A batch whose pool has `slots` physical blocks and the memory of `config.slots` with all their pages.
    #[must_use]
    pub fn with_windows(config: BatchConfig, windows: Windows, slots: u32) -> Self {
        Self::with_extra_pages(config, windows, slots, 0)
    }

    /// The same with the memory of so many more pages.
    pub(crate) fn with_extra_pages(config: BatchConfig, windows: Windows, slots: u32, extra_pages: usize) -> Self {
        let pages = config.slots as usize * windows.layers().len() + extra_pages;
        let (block_tokens, context_max) = (u32::from(config.block_tokens), config.context_max);
        let (pool, longest) = Pool::with_windows(windows, pages, slots, context_max.div_ceil(block_tokens) as usize);
        let mut batch = Self { pool, ..Self::new(config) };
        batch.config.context_max = context_max.min((longest as u32).saturating_mul(block_tokens));
        batch
    }

    /// The changes of which pages physical blocks have, if there are any.
    pub(crate) fn take_page_ops(&mut self) -> Option<Vec<PageOp>> {
        let ops: Vec<PageOp> = core::iter::from_fn(|| self.pool.poll_page_op()).collect();
        (!ops.is_empty()).then_some(ops)
    }

    /// See [`Pool::take_valued`].
    pub(crate) fn take_valued_windows(&mut self) -> Vec<BlockHash> {
        self.pool.take_valued()
    }

    /// See [`Pool::take_superseded`].
    pub(crate) fn take_superseded_windows(&mut self) -> Vec<Key> {
        self.pool.take_superseded()
    }

    /// A sequence has a branch point after so many blocks.
    pub(crate) fn note_branch(&mut self, attempt: AttemptId, blocks: usize) {
        if let Some(&rank) = self.ranks.get(&attempt) {
            let held = &mut self.sequence(rank).held;
            // A breakpoint says how long its window is needed, and a branch point would keep it for good.
            if !held.places.has_breakpoint_near(blocks) {
                held.branch = held.branch.max(blocks);
            }
        }
    }

    /// Notes where a waiting sequence leaves the cached chain, unless a turn has ended there.
    pub(super) fn find_branch(&mut self, rank: Rank) {
        let (Some(windows), sequence) = (self.pool.windows(), &self.sequences[&rank]) else { return };
        let cached = &sequence.names[..self.pool.prefix(&sequence.names[..self.hits_max(sequence)])];
        if !cached[hit_range(windows, cached.len())].iter().all(|name| self.pool.has_valuable_window(name)) {
            self.note_branch(sequence.attempt, cached.len());
        }
    }

    /// Takes a sequence whose KV will arrive, unless the sender lacks pages that its windows need.
    pub(super) fn take_transfer(&mut self, now: Time, open: OpenTransfer) {
        let (ticket, from) = (&open.assignment.ticket, open.window_from as usize);
        let needed = self.pool.windows().map_or(0, |windows| windows.first_needed(ticket.tokens.len()));
        if from > needed {
            let detail = format!("the sender has the KV of windowed layers from block {from} on, but it is needed from {needed}");
            return self.refuse(ticket.attempt, FailKind::BadTicket, detail);
        }
        self.take(now, open.assignment, Some(from));
    }

    /// The first block whose windowed pages move in the KV transfer of an attempt that has just begun, or was just reserved.
    #[must_use]
    pub fn window_from(&self, attempt: AttemptId) -> usize {
        let Some((windows, rank)) = self.pool.windows().zip(self.ranks.get(&attempt)) else { return 0 };
        let Sequence { held, tokens, .. } = &self.sequences[rank];
        held.fixed_from.unwrap_or_else(|| windows.first_kept(tokens.len() - 1).max(held.blocks.start))
    }

    /// The first block whose windowed pages a load has to fill.
    pub(crate) fn load_window_from(&self, id: AttemptId) -> usize {
        let of_sequence = || Some(self.sequences[self.ranks.get(&id)?].held.blocks.start);
        let from = self.holds.get(&id).map(|hold| hold.first + hold.windows.start).or_else(of_sequence);
        self.pool.windows().and(from).unwrap_or(0)
    }

    /// Gives a loading sequence the windows that it needs to go on at block `blocks`. `false` when there is no room for them.
    pub(crate) fn aim_windows(&mut self, attempt: AttemptId, blocks: usize) -> bool {
        let Some((windows, &rank)) = self.pool.windows().zip(self.ranks.get(&attempt)) else { return true };
        self.release_windows(rank, windows.first_needed(blocks * windows.block_tokens()));
        self.extend_windows(rank, blocks, (0, 0))
    }

    /// Ends the load of a sequence whose windows it moved, or whose blocks it filled. What was loaded is cached, and the sequence
    /// is admitted again with the hit that it has now. `false` when there is nothing to do.
    pub(super) fn seat_again(&mut self, rank: Rank, blocks: usize) -> bool {
        let (Some(windows), Some(sequence)) = (self.pool.windows(), self.sequences.get(&rank)) else { return false };
        let (before, loaded) = (sequence.computed, blocks * windows.block_tokens());
        if loaded == before && sequence.held.blocks.start <= windows.first_needed(before) {
            return false;
        }
        self.wait_again(rank, blocks);
        self.seat(rank, true);
        true
    }

    /// Caches the first `blocks` blocks of a loading sequence, and puts it back into the queue.
    pub(super) fn wait_again(&mut self, rank: Rank, blocks: usize) {
        let (loaded, sequence) = (blocks * usize::from(self.config.block_tokens), self.sequence(rank));
        let before = sequence.computed;
        (sequence.computed, sequence.expected) = (loaded, 0);
        self.publish(rank);
        self.release_table(rank);
        // Blocks without their windows save nothing, so they do not count as found.
        self.sequence(rank).computed = before;
        self.sequence(rank).unseat();
        self.set_phase(rank, Phase::Waiting);
    }

    /// A prefix is a hit only where the windows before its end are there.
    pub(super) fn hit(&self, sequence: &Sequence) -> Hit {
        let names = &sequence.names[..self.hits_max(sequence)];
        let Some(windows) = self.pool.windows() else { return Hit { blocks: self.pool.prefix(names), windows: 0..0 } };
        if let Some(from) = sequence.held.fixed_from {
            let blocks = self.pool.hit_from(names, from);
            return Hit { blocks, windows: from..blocks.max(from) };
        }
        let blocks = self.pool.hit(names);
        let (position, has) = (blocks * windows.block_tokens(), |block: &usize| self.pool.has_window(&names[*block]));
        let needed = windows.first_needed(position);
        let slack = (windows.first_kept(position)..needed).rev().take_while(has).count();
        Hit { blocks, windows: needed - slack..blocks }
    }

    /// The most blocks that a sequence could ever have here, beside what is pinned.
    pub(super) fn reach(&self, sequence: &Sequence) -> usize {
        let hit = self.hit(sequence);
        let names = &sequence.names[..hit.blocks];
        let (fits, most) = (self.pool.fits_alone(names, hit.windows.clone()), self.pool.reach(names) - hit.blocks);
        hit.blocks + largest(most, |more| fits(more, self.windows_min(sequence, &hit, hit.blocks + more)))
    }

    /// Windows of its own without which a sequence of `blocks` blocks cannot be computed or received.
    pub(super) fn windows_min(&self, sequence: &Sequence, hit: &Hit, blocks: usize) -> usize {
        let Some(windows) = self.pool.windows() else { return 0 };
        let all = blocks.saturating_sub(hit.windows.end);
        if sequence.held.fixed_from.is_some() { all } else { all.min(windows.kept_blocks_max() - hit.windows.len()) }
    }

    /// Those that it is admitted with. The windows of its hit do not count, because giving a shared window back frees nothing.
    pub(super) fn windows_wanted(&self, sequence: &Sequence, hit: &Hit, blocks: usize) -> usize {
        let Some(windows) = self.pool.windows() else { return 0 };
        let fits = self.pool.fits_alone(&sequence.names[..hit.blocks], hit.windows.clone());
        let most = blocks.saturating_sub(hit.windows.end).min(self.run_blocks(windows));
        largest(most, |count| fits(blocks - hit.blocks, count)).max(self.windows_min(sequence, hit, blocks))
    }

    /// Windows kept free for sequences whose window still grows, and for those that lack one.
    pub(super) fn kept_windows(&self) -> usize {
        let Some(windows) = self.pool.windows() else { return 0 };
        let (headroom, context_max) = (self.config.headroom_blocks as usize, self.config.context_max as usize);
        let kept = |s: &Sequence| match s.held.blocks.len() < windows.kept_blocks_max() {
            true if s.sends() => usize::from(self.lacks_a_window(s)),
            true => s.headroom(headroom, context_max),
            false => 0,
        };
        self.seated().map(|(_, sequence)| kept(sequence)).sum()
    }

    /// Whether a sequence is to go on and has no window for its next token.
    pub(super) fn lacks_a_window(&self, sequence: &Sequence) -> bool {
        let lacks = |windows: &Windows| sequence.held.blocks.end <= sequence.computed / windows.block_tokens();
        sequence.phase == Phase::Running && self.pool.windows().is_some_and(lacks)
    }

    /// Gives back the windows that a sequence has passed. If it goes on computing, it takes others ahead.
    pub(super) fn slide(&mut self, rank: Rank) {
        let Some(windows) = self.pool.windows() else { return };
        // A KV transfer carries what the last token of its prompt had, so that the same prompt has a hit at the receiver too.
        let Sequence { computed, phase, .. } = &self.sequences[&rank];
        let (from, run) = (windows.first_kept(computed - usize::from(*phase == Phase::Held)), self.run_blocks(windows));
        self.release_windows(rank, from);
        let Sequence { held, table, phase, .. } = &self.sequences[&rank];
        if *phase == Phase::Running {
            self.extend_windows(rank, (held.blocks.start + run).min(table.len()), (0, 0));
        }
    }

    /// Gives a sequence the window for its next token, if there is room.
    pub(super) fn grow_window(&mut self, rank: Rank) -> bool {
        self.extend_windows(rank, self.sequences[&rank].held.blocks.end + 1, (0, 0))
    }

    /// How many of the next `tokens` tokens of a sequence have their windows, with room that nobody else needs. Its table holds them.
    pub(super) fn fit_windows(&mut self, rank: Rank, tokens: usize) -> usize {
        let Some(block_tokens) = self.pool.windows().map(Windows::block_tokens) else {
            return self.fit_device_windows(rank, tokens);
        };
        let Sequence { held, computed, .. } = &self.sequences[&rank];
        let (start, end) = (*computed, (computed + tokens).div_ceil(block_tokens));
        if end > held.blocks.end {
            self.extend_windows(rank, end, (self.kept(), self.kept_windows()));
        }
        self.fit_device_windows(rank, tokens.min(self.sequences[&rank].held.blocks.end * block_tokens - start))
    }

    /// When nothing computes and nothing else will give room back, the last prompt that waits for a window is given up.
    pub(super) fn end_deadlock(&mut self) {
        let may_free = |s: &Sequence| s.is_paused || !matches!(s.phase, Phase::Waiting | Phase::Running);
        let Some((last, _)) = self.in_phase(Phase::Running).rfind(|(_, s)| self.lacks_a_window(s)) else { return };
        if self.holds.is_empty() && !self.is_computing() && !self.sequences.values().any(may_free) && !self.gets_room_soon(0, 1) {
            self.fail(last, FailKind::NoRoom, "no free blocks for the KV of sliding-window layers".into());
        }
    }

    /// Gives back a sequence's windows before block `from`, unless a KV transfer needs them.
    fn release_windows(&mut self, rank: Rank, from: usize) {
        let held = &self.sequences[&rank].held;
        if held.fixed_from.is_none() && from > held.blocks.start {
            self.drop_windows(rank, from, false);
        }
    }

    /// Gives back all windows of a sequence, before its blocks.
    pub(super) fn end_windows(&mut self, rank: Rank) {
        self.drop_windows(rank, self.sequences[&rank].held.blocks.end, true);
        self.sequence(rank).held.blocks = 0..0;
        if !self.sequences[&rank].is_background {
            self.end_turn(rank);
        }
    }

    /// Gives back a sequence's windows before block `before`. If it `ends`, its last ones are valuable too.
    fn drop_windows(&mut self, rank: Rank, before: usize, ends: bool) {
        let awaited = self.note_awaited_windows(rank);
        let (Some(windows), Some(sequence)) = (self.pool.windows().cloned(), self.sequences.get_mut(&rank)) else { return };
        let held = sequence.held.blocks.clone();
        for block in (held.start..before.min(held.end)).rev() {
            let valuable = sequence.values_window(&windows, block)
                || ends && end_range(&windows, sequence.computed).contains(&block)
                || awaited.iter().any(|range| range.contains(&block));
            self.pool.release_window(sequence.table[block], valuable);
            if sequence.branch_range(&windows).contains(&block) {
                self.pool.share_window(&sequence.names[block]);
            }
        }
        sequence.held.blocks = before..held.end.max(before);
        self.blocked = None;
    }

    /// Takes windows up to block `end`, as far as that leaves the blocks and windows `kept`. Returns whether it has them all.
    pub(super) fn extend_windows(&mut self, rank: Rank, end: usize, kept: (usize, usize)) -> bool {
        let Sequence { held, table, .. } = self.sequences.get_mut(&rank).expect("ranks in use name sequences");
        while held.blocks.end < end && self.pool.has_room(kept.0, kept.1 + 1) {
            self.pool.take_window(table[held.blocks.end]);
            held.blocks.end += 1;
        }
        held.blocks.end >= end
    }

    /// The windows that a long prompt holds while it is computed.
    fn run_blocks(&self, windows: &Windows) -> usize {
        let step_blocks = (self.config.step_tokens_max as usize).div_ceil(windows.block_tokens());
        windows.kept_blocks_max() + step_blocks.min(self.config.slots as usize / AHEAD_PARTS)
    }

    pub(super) fn check_windows(&self) {
        let Some(windows) = self.pool.windows() else { return };
        let mut refs = alloc::vec![0; self.pool.stats().total as usize];
        let mut count = |table: &[SlotRef], held: &Range<usize>| held.clone().for_each(|at| refs[table[at].slot.0 as usize] += 1);
        for sequence in self.sequences.values() {
            count(&sequence.table, &sequence.held.blocks);
            let has_window = sequence.held.blocks.start <= windows.first_needed(sequence.computed);
            assert!(sequence.phase != Phase::Running || has_window, "{} lacks the start of its window", sequence.attempt);
        }
        self.holds.values().for_each(|hold| count(&hold.table, &hold.windows));
        self.pool.check_windows(&refs);
    }
}

impl Sequence {
    /// Whether a block's window is on the grid, or comes before the branch point, the end of the prompt or one of its places.
    pub(super) fn values_window(&self, windows: &Windows, block: usize) -> bool {
        windows.is_on_grid(block)
            || self.branch_range(windows).contains(&block)
            || end_range(windows, self.prompt_tokens).contains(&block)
            || self.held.places.need(windows, block)
    }

    fn branch_range(&self, windows: &Windows) -> Range<usize> {
        windows.first_kept(self.held.branch * windows.block_tokens())..self.held.branch
    }
}

/// The windows that a hit of so many blocks needs.
pub(super) const fn hit_range(windows: &Windows, blocks: usize) -> Range<usize> {
    blocks.saturating_sub(windows.hit_blocks())..blocks
}

/// Those that a hit on a prefix of `tokens` tokens takes.
pub(super) fn end_range(windows: &Windows, tokens: usize) -> Range<usize> {
    // The same prompt again hits up to its last token.
    let again = tokens.saturating_sub(1) / windows.block_tokens() * windows.block_tokens();
    windows.first_kept(tokens).min(windows.first_needed(again))..tokens.div_ceil(windows.block_tokens())
}

/// References on blocks, and on the windows of some.
#[derive(Debug)]
pub(super) struct Claim {
    /// The block of the chain at which `table` starts. `windows` counts from there.
    pub first: usize,
    pub table: Vec<SlotRef>,
    pub windows: Range<usize>,
}

impl Claim {
    /// Takes the blocks and windows of a hit on the chain `names`.
    pub fn of_hit(pool: &mut Pool, names: &[BlockHash], hit: &Hit) -> Self {
        let table = pool.acquire(&names[..hit.blocks]);
        hit.windows.clone().for_each(|block| pool.take_window(table[block]));
        Self { first: 0, table, windows: hit.windows.clone() }
    }

    /// Adds new blocks and windows, for which there is room.
    pub fn extend(&mut self, pool: &mut Pool, blocks: usize, windows: usize) {
        self.table.extend(pool.alloc(blocks as u32).expect("the room was just counted"));
        (self.windows.end..self.windows.end + windows).for_each(|block| pool.take_window(self.table[block]));
        self.windows.end += windows;
    }

    /// Gives everything back. Somebody asked for this prefix, so its windows are valuable.
    pub fn release(self, pool: &mut Pool) {
        self.windows.rev().for_each(|block| pool.release_window(self.table[block], true));
        self.table.into_iter().rev().for_each(|at| pool.release(at));
    }
}
