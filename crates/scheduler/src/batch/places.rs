//! The places in a sequence's prompt at which later requests will resume, and what its end means for the windows there.
//!
//! The gateway names breakpoints, and the client names marks. The place at which the sequence itself resumed counts too, so that a
//! prompt without breakpoints keeps one earlier turn. `docs/design/kv-cache.md` has the rules.

use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::{AttemptId, BlockHash};
use millrace_types::layout::Windows;
use millrace_types::message::{Breakpoint, BreakpointKind, Options, SessionTurn};
use millrace_types::planted::{Bug, planted};

use super::sequence::Sequence;
use super::windows::{end_range, hit_range};
use super::{Batch, Rank};
use crate::pool::{EndedTurn, Pool};

/// The marks of one request whose windows are kept. The longest win.
const MARKS_MAX: usize = 8;
/// A mark so near the end of its prompt stands for the whole prompt, which its client may send again.
const PROMPT_END_TOKENS: usize = 128;

/// A prefix that a client asked to retain.
#[derive(Clone, Copy, Debug)]
struct Mark {
    tokens: usize,
    lifetime_us: u64,
}

/// A sequence's places. Each is the number of blocks before it.
#[derive(Clone, Debug, Default)]
pub(super) struct Places {
    breakpoints: Vec<(usize, BreakpointKind)>,
    /// In ascending order.
    marks: Vec<Mark>,
    /// Those of the breakpoints and the marks together, and `inherited`.
    listed: Vec<usize>,
    resumed: usize,
    /// A hash of its client's session id, or 0.
    session: u64,
    /// The prefix that was cached when its session began. For a fork, that is its parent's history.
    inherited: usize,
    /// The leading blocks that some tier retains. `None` on a node without retention.
    leased_blocks: Option<usize>,
    /// The pool's clock at its arrival.
    arrived: u64,
}

impl Places {
    fn new(options: &Options, sequence: &Sequence) -> Self {
        let Sequence { prompt_tokens, block_tokens, .. } = *sequence;
        let mut places = Self::default();
        let heeded = if planted(Bug::BreakpointIgnored) { 0 } else { Breakpoint::MAX };
        for breakpoint in options.breakpoints.iter().take(heeded) {
            places.breakpoints.push(((breakpoint.tokens as usize).min(prompt_tokens) / block_tokens, breakpoint.kind()));
        }
        for retain in &options.retain {
            let tokens = retain.tokens as usize;
            // A prefix beyond the prompt is the gateway's, for the blocks of a session. It promises the client nothing.
            if (block_tokens..=prompt_tokens).contains(&tokens) && retain.seconds > 0 {
                places.marks.push(Mark { tokens, lifetime_us: u64::from(retain.seconds) * 1_000_000 });
            }
        }
        places.marks.sort_by_key(|mark| mark.tokens);
        places.marks.drain(..places.marks.len().saturating_sub(MARKS_MAX));
        places.listed.extend(places.breakpoints.iter().map(|(blocks, _)| *blocks));
        places.listed.extend(places.marks.iter().map(|mark| mark.tokens / block_tokens));
        places.listed.retain(|blocks| *blocks > 0);
        places.listed.sort_unstable();
        places.listed.dedup();
        places
    }

    /// A fork lists the end of its parent's history, because the parent may be routed to any node that has the fork's blocks.
    fn set_session(&mut self, turn: &SessionTurn, hashes: &[BlockHash]) {
        self.session = turn.client_id;
        let Some(root) = turn.root.and_then(|root| hashes.iter().position(|hash| *hash == root)) else { return };
        self.inherited = root + 1;
        if let Err(at) = self.listed.binary_search(&self.inherited) {
            self.listed.insert(at, self.inherited);
        }
    }

    /// Claims the windows at which the session's next turn may resume, and notes where other conversations leave its chain.
    fn claim(&self, pool: &mut Pool, windows: &Windows, turn: &EndedTurn) {
        let hashes = turn.names;
        // A fork's first turn has its parent's history up to its last message.
        let last_message = self.of_kind(BreakpointKind::PreviousTurn).fold(self.resumed, usize::max);
        let is_foreign = |hash: &BlockHash| self.resumed <= self.inherited || pool.is_claimed_by_other(turn, hash);
        let begins_fork = hashes[..self.resumed].last().is_some_and(is_foreign);
        let inherited = if begins_fork { last_message.max(self.inherited) } else { self.inherited };
        for &blocks in self.listed.iter().chain([&self.resumed]) {
            let needed = &hashes[hit_range(windows, blocks)];
            if blocks <= inherited {
                pool.claim_fork_point(turn, needed);
            } else {
                pool.claim_windows(turn, needed);
            }
        }
        let prompt_end = end_range(windows, turn.prompt_tokens);
        pool.claim_windows(turn, &hashes[prompt_end.start..]);
        let lasting_blocks = self.of_kind(BreakpointKind::Opening).max().unwrap_or(prompt_end.start);
        if lasting_blocks > last_message {
            pool.note_successor(turn, last_message, lasting_blocks - 1);
        }
        for blocks in pool.find_fork_points(turn, self.resumed.saturating_sub(1)) {
            pool.claim_fork_point(turn, &hashes[hit_range(windows, blocks)]);
        }
    }

    /// Whether a hit at a breakpoint or at a mark needs a block's window.
    pub fn need(&self, windows: &Windows, block: usize) -> bool {
        self.listed.iter().any(|blocks| hit_range(windows, *blocks).contains(&block))
    }

    /// Whether a breakpoint is at so many blocks, or one block earlier.
    pub fn has_breakpoint_near(&self, blocks: usize) -> bool {
        self.breakpoints.iter().any(|(own, _)| (*own..=own + 1).contains(&blocks))
    }

    fn of_kind(&self, kind: BreakpointKind) -> impl Iterator<Item = usize> + '_ {
        self.breakpoints.iter().filter(move |(_, own)| *own == kind).map(|(blocks, _)| *blocks)
    }
}

impl Batch {
    /// See [`Pool::store_windows`](crate::pool::Pool::store_windows).
    pub(crate) fn store_windows(&mut self, windows_max: usize) {
        self.pool.store_windows(windows_max);
    }

    /// The blocks before each breakpoint and mark of an attempt, in ascending order. Empty for a model without windows.
    pub(crate) fn places(&self, attempt: AttemptId) -> &[usize] {
        let rank = self.ranks.get(&attempt).filter(|_| self.pool.windows().is_some());
        rank.map_or(&[], |rank| &self.sequences[rank].held.places.listed)
    }

    /// The node's tiers retain so many leading blocks of an attempt.
    pub(crate) fn note_leased(&mut self, attempt: AttemptId, blocks: usize) {
        if let Some(&rank) = self.ranks.get(&attempt) {
            self.sequence(rank).held.places.leased_blocks = Some(blocks);
        }
    }

    /// The places of a sequence that has just arrived.
    pub(super) fn find_places(&self, sequence: &Sequence, session: Option<&SessionTurn>) -> Places {
        let places = sequence.extras.as_ref().map(|extras| Places::new(&extras.options, sequence));
        let mut places = Places { arrived: self.pool.clock(), ..places.unwrap_or_default() };
        if let Some(turn) = session.filter(|turn| turn.client_id != 0 && self.pool.windows().is_some()) {
            places.set_session(turn, &sequence.names[..sequence.prompt_tokens / sequence.block_tokens]);
        }
        places
    }

    /// Notes where a waiting sequence resumes, and keeps the windows at its places from being evicted for its own blocks.
    pub(super) fn resume_places(&mut self, rank: Rank) {
        let sequence = &self.sequences[&rank];
        let Some(windows) = self.pool.windows() else { return };
        if sequence.prefill.first_step.is_none() {
            let blocks = self.hits_max(sequence).min(sequence.prompt_tokens / sequence.block_tokens);
            let resumed = windows.longest_hit(blocks, |block| self.pool.knows_window(&sequence.names[block]));
            let places = &mut self.sequence(rank).held.places;
            places.resumed = places.resumed.max(resumed);
        }
        self.refresh_places(rank);
    }

    /// Counts the windows at a sequence's places as valuable and just used. After its blocks are released, they age with those.
    pub(super) fn refresh_places(&mut self, rank: Rank) {
        let sequence = &self.sequences[&rank];
        let Some(windows) = self.pool.windows().cloned() else { return };
        let places = &sequence.held.places;
        for blocks in places.listed.iter().chain([&places.resumed]).rev() {
            for name in &sequence.names[hit_range(&windows, *blocks)] {
                self.pool.refresh_window(name);
            }
        }
    }

    /// Starts the lifetimes of the marks of a sequence that has its whole prompt. Returns the leading tokens that are kept for them,
    /// if that is less than the longest asks.
    pub(super) fn keep_marks(&mut self, rank: Rank) -> Option<u32> {
        let sequence = &self.sequences[&rank];
        let Sequence { names, held, owner, prompt_tokens, block_tokens, .. } = sequence;
        let longest = *held.places.marks.last()?;
        let asked = longest.tokens / block_tokens;
        let leased = held.places.leased_blocks.unwrap_or(asked).min(asked);
        let Some(windows) = self.pool.windows().cloned() else {
            return (leased < asked).then_some((leased * block_tokens) as u32);
        };
        let mut kept = 0;
        // The longest goes first, because it decides what counts as written.
        for mark in held.places.marks.iter().rev() {
            let blocks = mark.tokens / block_tokens;
            let needed = hit_range(&windows, blocks);
            // A window that this node has not passed may still come from the node that has.
            let exists = |block: usize| held.blocks.contains(&block) || self.pool.knows_window(&names[block]);
            let is_whole = blocks <= leased && needed.clone().all(exists);
            if blocks <= leased && self.pool.mark_windows(self.now, *owner, &names[needed], mark.lifetime_us) && is_whole {
                kept = kept.max(blocks);
            }
        }
        if kept == asked && prompt_tokens - longest.tokens <= PROMPT_END_TOKENS {
            let again = hit_range(&windows, (prompt_tokens - 1) / block_tokens);
            self.pool.mark_windows(self.now, *owner, &names[again], longest.lifetime_us);
        }
        (kept < asked).then_some((kept * block_tokens) as u32)
    }

    /// A sequence that has computed its prompt supersedes the earlier turns of its chain.
    pub(super) fn end_turn(&mut self, rank: Rank) {
        let Some(windows) = self.pool.windows().cloned() else { return };
        let sequence = &self.sequences[&rank];
        if sequence.computed < sequence.prompt_tokens || sequence.table.is_empty() {
            return;
        }
        self.keep_marks(rank);
        let sequence = &self.sequences[&rank];
        let Sequence { held, owner, prompt_tokens, block_tokens, .. } = sequence;
        let places = &held.places;
        let names = &sequence.names[..sequence.computed / block_tokens];
        self.pool.renew_marks(self.now, &names[hit_range(&windows, places.resumed)]);
        for blocks in places.of_kind(BreakpointKind::System) {
            for name in &names[hit_range(&windows, blocks)] {
                self.pool.share_window(name);
            }
        }
        // A prompt that is sent again resumes at its own end, and must leave the turn before it alone.
        let is_repeated = places.breakpoints.is_empty() && places.resumed >= prompt_tokens.saturating_sub(1) / block_tokens;
        let earlier = if is_repeated { 0 } else { end_range(&windows, *prompt_tokens).start };
        let kept = self.kept_ranges(&windows, sequence);
        let mut turn = EndedTurn {
            now: self.now,
            owner: *owner,
            session: places.session,
            spared: Vec::new(),
            names,
            prompt_tokens: *prompt_tokens,
            earlier,
            kept: &kept,
            arrived: places.arrived,
        };
        places.claim(&mut self.pool, &windows, &turn);
        turn.spared = self.pool.spare_claims(&turn);
        self.pool.supersede(&turn);
        // The next turn may lack the answer, and also the template's opening of it.
        let asked = places.of_kind(BreakpointKind::Opening).max().unwrap_or(prompt_tokens / block_tokens);
        if (1..names.len()).contains(&asked) && !self.pool.note_answer(&turn, asked) {
            for name in &names[hit_range(&windows, asked)] {
                self.pool.share_window(name);
            }
        }
    }

    /// The windows that a sequence does not supersede. For a place that has none, the nearest earlier place stays.
    fn kept_ranges(&self, windows: &Windows, sequence: &Sequence) -> Vec<Range<usize>> {
        let places = &sequence.held.places;
        let mut kept = alloc::vec![hit_range(windows, places.resumed)];
        for &blocks in &places.listed {
            let nearest = windows.longest_hit(blocks, |block| self.pool.keeps_window(&sequence.names[block]));
            kept.push(hit_range(windows, blocks));
            kept.push(hit_range(windows, nearest));
        }
        kept
    }
}
