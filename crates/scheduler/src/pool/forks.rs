//! Keeps the windows that a session will resume at while its forks continue the same chain.
//!
//! A turn that ends *claims* its windows for its session. A turn of another session spares them, and counts them as used. A window that two
//! sessions have claimed is a *fork point*, which the first session spares too. A claim pins nothing: the window is still evicted by age
//! and counts in its tenant's share.

use alloc::vec::Vec;

use millrace_types::ids::{BlockHash, Time};

use super::{EndedTurn, Pool};

/// A turn spares the claims of so many other sessions, and so many of its own fork points. Those nearest to its end win.
/// Without this limit, a client that sends a new session id with each turn would keep every turn's windows.
const SPARED_MAX: usize = 4;
/// A parent waits for its forks far longer than for a tool, so its session's retention time would be too short.
const CLAIM_US: u64 = 3_600_000_000;

/// Whose windows a turn spares.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Claimant {
    OtherSession(u64),
    /// The forks of the session's own turn that arrived at this value of the pool's clock.
    ForksOf(u64),
}

/// A session's claim on a window.
#[derive(Clone, Copy, Debug)]
pub(super) struct SessionClaim {
    session: u64,
    /// The pool's clock at the arrival of the claiming turn.
    arrived: u64,
    until: Time,
    is_fork_point: bool,
}

/// The latest turn whose last message began after a window. It reveals forks that have no session id of their own.
#[derive(Clone, Copy, Debug)]
pub(super) struct Successor {
    /// A block that the later turns of its conversation have too.
    block: usize,
    hash: BlockHash,
    /// An earlier turn's last message began there too.
    has_sibling: bool,
}

impl SessionClaim {
    fn new(turn: &EndedTurn) -> Self {
        Self { session: turn.session, arrived: turn.arrived, until: turn.now.after(CLAIM_US), is_fork_point: false }
    }

    /// `None` if the claim does not bind this turn.
    pub(super) fn claimant(&self, turn: &EndedTurn) -> Option<Claimant> {
        if self.until <= turn.now {
            return None;
        }
        if self.session != turn.session {
            return Some(Claimant::OtherSession(self.session));
        }
        self.is_fork_point.then_some(Claimant::ForksOf(self.arrived))
    }
}

impl Pool {
    /// Claims the valuable windows of these blocks for a turn's session.
    pub(crate) fn claim_windows(&mut self, turn: &EndedTurn, hashes: &[BlockHash]) {
        for hash in hashes {
            let Some(known) = self.known_window(hash) else { continue };
            let own = SessionClaim::new(turn);
            known.claim = match known.claim.filter(|claim| claim.claimant(turn).is_some()) {
                Some(earlier) => Some(SessionClaim { until: own.until, is_fork_point: true, ..earlier }),
                None => Some(own),
            };
        }
    }

    /// Claims the windows of these blocks as a fork point. They may still be on their way from another node.
    pub(crate) fn claim_fork_point(&mut self, turn: &EndedTurn, hashes: &[BlockHash]) {
        let Some(pages) = &mut self.pages else { return };
        let own = SessionClaim::new(turn);
        for hash in hashes {
            let claim = pages.ends.entry(*hash, turn.owner, turn.arrived).claim.get_or_insert(own);
            claim.until = own.until;
            claim.is_fork_point = true;
        }
    }

    pub(crate) fn is_claimed_by_other(&mut self, turn: &EndedTurn, hash: &BlockHash) -> bool {
        matches!(self.claimant(turn, hash), Some(Claimant::OtherSession(_)))
    }

    /// A turn's last message begins after `history_blocks` blocks, and its conversation will go on through `block`.
    pub(crate) fn note_successor(&mut self, turn: &EndedTurn, history_blocks: usize, block: usize) {
        if let Some(known) = turn.names[..history_blocks].last().and_then(|hash| self.known_window(hash)) {
            known.successor = Some(Successor { block, hash: turn.names[block], has_sibling: known.successor.is_some() });
        }
    }

    /// Finds the fork points among the first `blocks` blocks of a turn's chain. An edit also makes a second branch, but abandons the
    /// first. So a window is a fork point once an older branch goes on beside a newer one. O(blocks).
    pub(crate) fn find_fork_points(&mut self, turn: &EndedTurn, blocks: usize) -> Vec<usize> {
        let mut fork_points = Vec::new();
        let is_other_branch = |latest: &mut Successor| latest.has_sibling && turn.names.get(latest.block) != Some(&latest.hash);
        for (block, hash) in turn.names[..blocks].iter().enumerate() {
            if self.known_window(hash).and_then(|known| known.successor.take_if(is_other_branch)).is_some() {
                fork_points.push(block + 1);
            }
        }
        fork_points
    }

    /// Chooses the claims on a turn's chain that it spares, and counts their windows as used. O(blocks).
    pub(crate) fn spare_claims(&mut self, turn: &EndedTurn) -> Vec<Claimant> {
        let mut sessions = Vec::new();
        let mut fork_points = Vec::new();
        for hash in turn.names.iter().rev() {
            let Some(claimant) = self.claimant(turn, hash) else { continue };
            let spared = match claimant {
                Claimant::OtherSession(_) => &mut sessions,
                Claimant::ForksOf(_) => &mut fork_points,
            };
            if !spared.contains(&claimant) && spared.len() < SPARED_MAX {
                spared.push(claimant);
            }
            if spared.contains(&claimant) {
                self.touch_window(hash);
            }
        }
        [sessions, fork_points].concat()
    }

    fn claimant(&mut self, turn: &EndedTurn, hash: &BlockHash) -> Option<Claimant> {
        self.known_window(hash)?.claim?.claimant(turn)
    }
}
