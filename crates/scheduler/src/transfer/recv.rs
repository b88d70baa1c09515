//! The receiving half: hears what stands verified behind the [gate](super::gate), gives credit for more, and lets decoding start only
//! when the whole grid is there and agrees with the manifest. When the link is lost it keeps what stands for [`RESUME_KEEP_US`].

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;

use millrace_types::ids::{Generation, Time, TokenId};
use millrace_types::limits::CREDIT_MAX;
use millrace_types::message::FailKind;
use millrace_types::planted::{Bug, planted};
use millrace_types::transfer::{Grid, Skip};

use super::RESUME_KEEP_US;
use super::gate::Standing;

/// What happens to a receiver.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Input {
    /// What stands behind the [`Gate`](super::gate::Gate), whenever that is more than before.
    Standing(Standing),
    /// The sender's manifest.
    Fin {
        /// The reservation.
        generation: Generation,
        /// Cells sent.
        cells: u64,
        /// Wrapping sum of their digests.
        digest_sum: u64,
        /// The first token.
        first_token: TokenId,
        /// Whether the answer ends with it.
        finished: bool,
    },
    /// The link to the sender is gone.
    LinkLost,
    /// The sender asks for the same slots on a new link: it has not heard of the grant.
    Reopened,
    /// The sender goes on with this reservation on a new link.
    Resume(Generation),
    /// The sender gives up.
    Aborted(FailKind, String),
    /// This side gives up.
    Cancel(FailKind, String),
    /// Time has passed.
    Tick,
}

/// What a receiver wants done.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Output {
    /// Let the sender send up to this many bytes in all.
    Credit(u64),
    /// Tell the sender the grant again.
    Granted,
    /// Tell the sender what stands.
    Resumed,
    /// Everything is there and verified: tell the sender, decode.
    Complete {
        /// The first token.
        first_token: TokenId,
        /// Whether the answer ended with it.
        finished: bool,
    },
    /// Tell the sender that it is over.
    Abort(FailKind, String),
    /// Over, badly: free the slots.
    Failed(FailKind, String),
}

/// The receiving half of one hand-over.
#[derive(Debug)]
pub struct Receiver {
    grid: Grid,
    have_blocks: u32,
    /// The cells that move.
    expected_cells: u64,
    deadline: Time,
    /// As the gate said last.
    standing: Standing,
    credit_bytes: u64,
    manifest: Option<(u64, u64, TokenId, bool)>,
    /// The link is lost: given up at this time.
    lost: Option<Time>,
    over: bool,
    stale: u64,
    outputs: VecDeque<Output>,
}

impl Receiver {
    /// A receiver that holds `have_blocks` leading blocks and has reserved slots for all others under `generation`.
    #[must_use]
    pub fn new(grid: Grid, have_blocks: u32, generation: Generation, deadline: Time) -> Self {
        Self::skipping(grid, &Skip::default(), have_blocks, generation, deadline)
    }

    /// As [`Self::new`], for a transfer that leaves some cells out.
    #[must_use]
    pub fn skipping(grid: Grid, skip: &Skip, have_blocks: u32, generation: Generation, deadline: Time) -> Self {
        assert!(have_blocks <= grid.blocks, "no more blocks than the sequence has");
        let cells = skip.moved(grid, have_blocks);
        Self {
            grid,
            have_blocks,
            expected_cells: cells,
            deadline,
            standing: Standing { generation, cells: 0, digest_sum: 0, fault: None },
            credit_bytes: (cells * grid.cell_bytes).min(CREDIT_MAX.max(grid.cell_bytes)),
            manifest: None,
            lost: None,
            over: false,
            stale: 0,
            outputs: VecDeque::new(),
        }
    }

    /// Blocks that the sender need not send.
    #[must_use]
    pub fn have_blocks(&self) -> u32 {
        self.have_blocks
    }

    /// Pages that have not arrived yet.
    pub(crate) const fn missing_cells(&self) -> u64 {
        self.expected_cells.saturating_sub(self.standing.cells)
    }

    /// The reservation's name.
    #[must_use]
    pub fn generation(&self) -> Generation {
        self.standing.generation
    }

    /// The credit to state in the grant.
    #[must_use]
    pub fn credit_bytes(&self) -> u64 {
        self.credit_bytes
    }

    /// The only mutator.
    pub fn handle(&mut self, now: Time, input: Input) {
        if self.over {
            return;
        }
        match input {
            Input::Standing(standing) => self.standing(standing),
            Input::Fin { generation, cells, digest_sum, first_token, finished } => {
                self.fin(generation, (cells, digest_sum, first_token, finished));
            }
            Input::LinkLost => self.lost = Some(now.after(RESUME_KEEP_US)),
            Input::Reopened => {
                self.lost = None;
                self.outputs.push_back(Output::Granted);
            }
            Input::Resume(generation) if generation == self.generation() => {
                self.lost = None;
                self.outputs.push_back(Output::Resumed);
            }
            Input::Resume(_) => self.stale += 1,
            Input::Aborted(kind, detail) => self.fail(false, kind, detail),
            Input::Cancel(kind, detail) => self.fail(true, kind, detail),
            Input::Tick => {}
        }
        self.conclude();
        self.expire(now);
    }

    /// What to do next; drain to `None`.
    pub fn poll(&mut self) -> Option<Output> {
        self.outputs.pop_front()
    }

    /// When to come back with a `Tick`.
    #[must_use]
    pub fn deadline(&self) -> Option<Time> {
        let first = self.lost.map_or(self.deadline, |lost| lost.min(self.deadline));
        (!self.over).then_some(first)
    }

    /// Whether it is over.
    #[must_use]
    pub fn is_over(&self) -> bool {
        self.over
    }

    /// Frames that named another generation.
    #[must_use]
    pub fn stale_frames(&self) -> u64 {
        self.stale
    }

    /// Asserts what must always hold.
    pub fn check(&self) {
        assert!(self.standing.cells <= self.expected_cells);
    }

    fn fin(&mut self, generation: Generation, manifest: (u64, u64, TokenId, bool)) {
        if generation != self.generation() {
            self.stale += 1;
        } else if self.manifest.is_some_and(|before| before != manifest) {
            self.fail(true, FailKind::Integrity, String::from("two manifests that differ"));
        } else {
            self.manifest = Some(manifest);
        }
    }

    fn expire(&mut self, now: Time) {
        if self.over {
            return;
        }
        if now >= self.deadline {
            self.fail(true, FailKind::Deadline, String::from("KV transfer not finished by the request's deadline"));
        } else if self.lost.is_some_and(|lost| now >= lost) {
            self.fail(false, FailKind::PeerLost, String::from("the connection to the sender is lost"));
        }
    }

    fn standing(&mut self, standing: Standing) {
        if standing.generation != self.generation() {
            self.stale += 1;
        } else if let Some(fault) = standing.fault {
            self.fail(true, FailKind::Integrity, fault);
        } else {
            assert!(self.standing.cells <= standing.cells, "our own gate only adds to what stands");
            self.standing = standing;
            self.extend_credit();
        }
    }

    /// Keeps about [`CREDIT_MAX`] on the way; told in steps of a quarter, not cell by cell.
    fn extend_credit(&mut self) {
        let all = self.expected_cells * self.grid.cell_bytes;
        let wanted = (self.standing.cells * self.grid.cell_bytes + CREDIT_MAX).min(all);
        let withheld = planted(Bug::CreditWithheld);
        if !withheld && wanted > self.credit_bytes && (wanted - self.credit_bytes >= CREDIT_MAX / 4 || wanted == all) {
            self.credit_bytes = wanted;
            self.outputs.push_back(Output::Credit(wanted));
        }
    }

    fn conclude(&mut self) {
        let Some((cells, digest_sum, first_token, finished)) = self.manifest.filter(|_| !self.over) else { return };
        let (expected, early) = (self.expected_cells, planted(Bug::DecodeEarly));
        if cells != expected {
            return self.fail(true, FailKind::Integrity, format!("manifest names {cells} pages, {expected} were reserved"));
        }
        if self.standing.cells < cells && !early {
            return;
        }
        if self.standing.digest_sum != digest_sum && !early {
            return self.fail(true, FailKind::Integrity, String::from("manifest digests disagree with what arrived"));
        }
        self.over = true;
        self.outputs.push_back(Output::Complete { first_token, finished });
    }

    fn fail(&mut self, tell_peer: bool, kind: FailKind, detail: String) {
        self.over = true;
        self.outputs.clear();
        if tell_peer && !planted(Bug::AbortUnsaid) {
            self.outputs.push_back(Output::Abort(kind, detail.clone()));
        }
        self.outputs.push_back(Output::Failed(kind, detail));
    }
}
