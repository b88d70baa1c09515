//! When a valuable window stops being so. A later turn of a chain supersedes the windows that it does not name again, except those at
//! a branch point, on the grid, at a client's mark within its lifetime, or claimed by another session (`docs/design/kv-cache.md`).
//!
//! Windows are known by their block's hash. So what is known of one still holds while only storage has it.

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;

use hashbrown::HashMap;
use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::planted::{Bug, planted};

use super::Pool;
use super::forks::{Claimant, SessionClaim, Successor};
use crate::tier::Key;

/// The windows that are known beyond one for each slot. A window that is forgotten stays in storage until its block goes.
const KNOWN_MAX: usize = 1 << 17;
/// One tenant's marked windows take at most one part in this many of the pool and of storage. All tenants together take two.
const MARKED_PARTS: usize = 4;

#[derive(Clone, Copy, Debug)]
struct Mark {
    until: Time,
    lifetime_us: u64,
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Known {
    owner: Owner,
    /// When a request last named it, on the pool's clock.
    named: u64,
    /// The pool has had it. Otherwise it is expected from another node.
    exists: bool,
    /// Several conversations go on from it, so no turn supersedes it.
    is_shared: bool,
    mark: Option<Mark>,
    /// For the last block of a prompt: its answer, which the next turn may not repeat.
    answer: Option<Answer>,
    pub claim: Option<SessionClaim>,
    pub successor: Option<Successor>,
}

impl Known {
    fn is_spared_by(&self, turn: &EndedTurn) -> bool {
        self.claim.and_then(|claim| claim.claimant(turn)).is_some_and(|claimant| turn.spared.contains(&claimant))
    }
}

#[derive(Clone, Copy, Debug)]
struct Answer {
    last: BlockHash,
    prompt_tokens: usize,
}

/// The valuable windows of the pool and of storage.
#[derive(Debug, Default)]
pub(super) struct Ends {
    known: HashMap<BlockHash, Known>,
    /// The marked windows by the end of their lifetime, and how many each tenant has.
    marks: BTreeSet<(Time, BlockHash)>,
    marked: BTreeMap<Owner, usize>,
    /// The windows that the node's largest storage tier could hold; 0 without one.
    stored_max: usize,
    /// Until storage hears of them.
    superseded: Vec<Key>,
}

/// A turn that has ended.
#[derive(Debug)]
pub(crate) struct EndedTurn<'a> {
    pub now: Time,
    pub owner: Owner,
    /// A hash of its client's session id, or 0.
    pub session: u64,
    /// See [`Pool::spare_claims`].
    pub spared: Vec<Claimant>,
    /// Its chain, with its answer.
    pub names: &'a [BlockHash],
    pub prompt_tokens: usize,
    /// The leading blocks whose windows it may supersede.
    pub earlier: usize,
    /// Those of them whose windows stay.
    pub kept: &'a [Range<usize>],
    /// The [pool's clock](Pool::clock) at its arrival. A window that was named since belongs to a request that ran beside it.
    pub arrived: u64,
}

impl Ends {
    /// The pool has a valuable window for this block.
    pub(super) fn name(&mut self, name: BlockHash, owner: Owner, clock: u64) {
        let known = self.entry(name, owner, clock);
        known.named = clock;
        known.exists = true;
    }

    /// The pool has evicted a block's window.
    pub(super) fn on_evicted(&mut self, name: &BlockHash) {
        if self.stored_max == 0 {
            self.unmark(name);
            self.known.remove(name);
        }
    }

    /// Whether a window is marked and has no copy in storage.
    pub(super) fn is_irreplaceable(&self, name: &BlockHash) -> bool {
        self.stored_max == 0 && self.known.get(name).is_some_and(|known| known.mark.is_some())
    }

    /// How many such windows a tenant has.
    pub(super) fn irreplaceable(&self, owner: Owner) -> usize {
        if self.stored_max == 0 { self.marked.get(&owner).copied().unwrap_or(0) } else { 0 }
    }

    pub(super) fn entry(&mut self, name: BlockHash, owner: Owner, clock: u64) -> &mut Known {
        let unnamed =
            Known { owner, named: clock, exists: false, is_shared: false, mark: None, answer: None, claim: None, successor: None };
        self.known.entry(name).or_insert(unnamed)
    }

    fn mark(&mut self, now: Time, name: BlockHash, lifetime_us: u64) {
        let earlier = self.unmark(&name);
        let Some(known) = self.known.get_mut(&name) else { return };
        let lifetime_us = earlier.map_or(lifetime_us, |earlier| earlier.lifetime_us.max(lifetime_us));
        let until = now.after(lifetime_us);
        known.mark = Some(Mark { until, lifetime_us });
        self.marks.insert((until, name));
        *self.marked.entry(known.owner).or_default() += 1;
    }

    fn unmark(&mut self, name: &BlockHash) -> Option<Mark> {
        let known = self.known.get_mut(name)?;
        let mark = known.mark.take()?;
        self.marks.remove(&(mark.until, *name));
        let count = self.marked.get_mut(&known.owner).expect("each mark is counted");
        *count -= 1;
        if *count == 0 {
            self.marked.remove(&known.owner);
        }
        Some(mark)
    }

    /// Asserts that the marks are counted right.
    pub(super) fn check(&self) {
        let marked = self.known.values().filter(|known| known.mark.is_some()).count();
        assert_eq!([self.marks.len(), self.marked.values().sum()], [marked; 2], "marked windows");
    }
}

impl Pool {
    /// A counter that orders the uses of blocks and windows.
    pub(crate) const fn clock(&self) -> u64 {
        self.clock
    }

    /// From now on valuable windows outlive the pool, in a storage tier that could hold so many.
    pub(crate) fn store_windows(&mut self, windows_max: usize) {
        if let Some(pages) = &mut self.pages {
            pages.ends.stored_max = windows_max;
        }
    }

    /// Whether the pool has a block's window, or has had it as a valuable one that storage should still have.
    pub(crate) fn knows_window(&self, name: &BlockHash) -> bool {
        self.has_window(name) || self.keeps_window(name)
    }

    /// Whether a block has a valuable window, in the pool or in storage.
    pub(crate) fn keeps_window(&self, name: &BlockHash) -> bool {
        self.pages.as_ref().and_then(|pages| pages.ends.known.get(name)).is_some_and(|known| known.exists)
    }

    /// No turn supersedes the window of this cached block.
    pub(crate) fn share_window(&mut self, name: &BlockHash) {
        let Some(slot) = self.by_name.get(name) else { return };
        let owner = self.block(*slot).owner;
        if let Some(pages) = &mut self.pages {
            pages.ends.entry(*name, owner, self.clock).is_shared = true;
        }
    }

    /// No turn supersedes the windows of these blocks within their lifetime. False, and none is marked, if the tenant or the node has
    /// too many marks. A mark is never taken back for a later one, because its client has paid for it.
    pub(crate) fn mark_windows(&mut self, now: Time, owner: Owner, names: &[BlockHash], lifetime_us: u64) -> bool {
        self.expire_marks(now);
        let Some(pages) = &mut self.pages else { return true };
        let tenant_max = (pages.windows_max() + pages.ends.stored_max).min(KNOWN_MAX) / MARKED_PARTS;
        let ends = &mut pages.ends;
        let new = names.iter().filter(|name| ends.known.get(*name).is_none_or(|known| known.mark.is_none())).count();
        let own = ends.marked.get(&owner).copied().unwrap_or(0);
        if new > 0 && (own + new > tenant_max || ends.marks.len() + new > 2 * tenant_max) {
            return false;
        }
        for name in names {
            ends.entry(*name, owner, self.clock);
            ends.mark(now, *name, lifetime_us);
        }
        for name in names {
            self.requeue_window_of(name);
        }
        true
    }

    /// A request has read these windows, so the lifetimes of those that are marked begin anew.
    pub(crate) fn renew_marks(&mut self, now: Time, names: &[BlockHash]) {
        self.expire_marks(now);
        let Some(pages) = &mut self.pages else { return };
        for name in names {
            if pages.ends.known.get(name).is_some_and(|known| known.mark.is_some()) {
                pages.ends.mark(now, *name, 0);
            }
        }
    }

    /// A turn has an answer after its first `asked` blocks. False if the same prompt has had another answer.
    pub(crate) fn note_answer(&mut self, turn: &EndedTurn, asked: usize) -> bool {
        let answer = Answer { last: turn.names[turn.names.len() - 1], prompt_tokens: turn.prompt_tokens };
        let known = self.known_window(&turn.names[asked - 1]);
        let Some(other) = known.and_then(|known| known.answer.replace(answer)) else { return true };
        if other.prompt_tokens != turn.prompt_tokens {
            // Several short turns end in one large block.
            self.supersede_answer(other.last, turn);
            return true;
        }
        // A sequence that was preempted has noted the beginning of its answer.
        turn.names[asked..].contains(&other.last)
    }

    /// Takes the value from the windows that a turn leaves behind. O(blocks of its chain).
    pub(crate) fn supersede(&mut self, turn: &EndedTurn) {
        self.expire_marks(turn.now);
        for (block, name) in turn.names.iter().enumerate().take(turn.earlier) {
            let Some(known) = self.known_window(name).filter(|known| !known.is_spared_by(turn)) else { continue };
            let answer = known.answer.take();
            if let Some(answer) = answer.filter(|_| !known.is_shared) {
                self.supersede_answer(answer.last, turn);
            }
            if !turn.kept.iter().any(|kept| kept.contains(&block)) {
                self.devalue(Key::of(turn.owner, turn.names, block), block, turn);
            }
        }
        self.forget_old_windows();
    }

    /// The blocks whose windows have lost their value since the last call.
    pub(crate) fn take_superseded(&mut self) -> Vec<Key> {
        let mut keys = self.pages.as_mut().map(|pages| core::mem::take(&mut pages.ends.superseded)).unwrap_or_default();
        keys.retain(|key| !self.has_valuable_window(&key.name) && !self.keeps_window(&key.name));
        keys
    }

    pub(super) fn known_window(&mut self, name: &BlockHash) -> Option<&mut Known> {
        self.pages.as_mut()?.ends.known.get_mut(name)
    }

    /// Takes the value from the windows of an earlier answer, as far as a turn has not repeated it.
    fn supersede_answer(&mut self, last: BlockHash, turn: &EndedTurn) {
        let mut next = Some(last);
        while let Some(name) = next
            && let Some(((key, _), depth)) = self.record(&name).zip(self.depth(&name))
            && turn.names.get(depth as usize) != Some(&name)
        {
            self.devalue(key, depth as usize, turn);
            next = key.parent;
        }
    }

    fn devalue(&mut self, key: Key, depth: usize, turn: &EndedTurn) {
        let slot = self.by_name.get(&key.name).copied();
        let is_pinned = slot.is_some_and(|slot| self.block(slot).pinned);
        let is_on_grid = self.windows().is_some_and(|windows| windows.is_on_grid(depth));
        let Some(pages) = &mut self.pages else { return };
        let Some(known) = pages.ends.known.get(&key.name) else { return };
        let is_marked = known.mark.is_some() && !planted(Bug::MarkedStateSuperseded);
        if is_pinned || is_on_grid || is_marked || known.is_shared || known.is_spared_by(turn) || known.named > turn.arrived {
            return;
        }
        if slot.is_some_and(|slot| !pages.devalue(slot)) {
            return;
        }
        pages.ends.unmark(&key.name);
        pages.ends.known.remove(&key.name);
        if pages.ends.stored_max > 0 {
            pages.ends.superseded.push(key);
        }
        self.requeue_window_of(&key.name);
    }

    fn expire_marks(&mut self, now: Time) {
        while let Some(pages) = &mut self.pages
            && let Some(&(until, name)) = pages.ends.marks.first()
            && until <= now
        {
            pages.ends.unmark(&name);
            self.requeue_window_of(&name);
        }
    }

    /// Once too many windows are known, forgets the older half of those that are neither cached nor marked.
    fn forget_old_windows(&mut self) {
        let Some(pages) = &mut self.pages else { return };
        if pages.ends.known.len() <= self.entries.len() + KNOWN_MAX {
            return;
        }
        let may_go = |name: &BlockHash, known: &Known| known.mark.is_none() && !self.by_name.contains_key(name);
        let candidates = pages.ends.known.iter().filter(|(name, known)| may_go(name, known));
        let mut clocks = Vec::from_iter(candidates.map(|(_, known)| known.named));
        let middle = clocks.len() / 2;
        let median = *clocks.select_nth_unstable(middle).1;
        pages.ends.known.retain(|name, known| known.named > median || !may_go(name, known));
    }
}
