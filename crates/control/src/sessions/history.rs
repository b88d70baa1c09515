//! One history and its open requests. The history is idle when it has none.
//!
//! Several can be open at once, as when the proxy sends a late request to a second gateway and cancels either. So requests are kept
//! by id, and none is inferred from timing. A request of this gateway is open until it ends. One that a node reports has a lease.

use std::collections::BTreeSet;
use std::time::{Duration, Instant};

use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::{CacheUse, SessionRank, SessionTurn};
use millrace_types::planted::{Bug, planted};

use super::Prompt;

/// How long an idle history is remembered, so that its next turn is not taken for a new session.
const MEMORY: Duration = Duration::from_secs(4 * 3600);
/// A reported request has ended if no node has repeated it for this long.
const LEASE: Duration = Duration::from_micros(2 * CacheUse::REPEAT_US);
/// A relay that is this much later than a node's report of the same turn number is of another request, which still waits.
const RELAY_LAG: Duration = Duration::from_micros(CacheUse::REPEAT_US / 4);
/// A history keeps only so many reported requests, the latest ones. One is enough to keep it open.
const REPORTED_MAX: usize = 8;
/// A session that stays away for longer has ended, as far as the working set goes.
pub(super) const PAUSE_MAX: Duration = Duration::from_secs(256);

pub(super) fn prompt_blocks(record: &SessionTurn) -> u64 {
    u64::from(record.shared_blocks) + u64::from(record.own_blocks)
}

/// What a request does.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    Held,
    /// It is on a node, or queues for one.
    Running,
    Idle,
}

/// Who tells of a request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Source {
    /// A node relays it from a gateway's queue. Its turn's number stands for its id.
    Relay,
    /// A node that has it. A history that a drain has passed on has no id either.
    Node(NodeId, Option<RequestId>),
    Local(RequestId),
}

impl Source {
    const fn request(self) -> Option<RequestId> {
        match self {
            Self::Relay => None,
            Self::Node(_, request) => request,
            Self::Local(request) => Some(request),
        }
    }

    /// Of one turn, its gateway knows more than its node, and its node more than a relay.
    const fn authority(self) -> u8 {
        match self {
            Self::Relay => 0,
            Self::Node(..) => 1,
            Self::Local(_) => 2,
        }
    }
}

/// The state of one request, as its source gives it.
#[derive(Clone, Debug)]
pub(super) struct Report {
    pub source: Source,
    pub record: SessionTurn,
    pub rank: SessionRank,
    pub stage: Stage,
    /// When the request ended, or else when it was heard of.
    pub at: Instant,
    /// How long the request has waited, if it is known not to have reached a node.
    pub waited: Option<Duration>,
    /// How long the history counts if the request has ended.
    pub keep_s: u32,
    pub is_short: bool,
    /// A node has had one of the history's long prompts.
    pub has_run: bool,
}

impl Report {
    const fn order(&self) -> (u32, u8) {
        (self.record.turn, self.source.authority())
    }

    /// Whether this takes the place of an earlier report.
    fn replaces(&self, earlier: &Lease) -> bool {
        match (self.source, earlier.source) {
            // A report without an id is about the whole history on that node.
            (Source::Node(node, None), Source::Node(other, _)) if node == other => true,
            (Source::Relay, Source::Node(..)) => false,
            (source, other) => match source.request().zip(other.request()) {
                Some((request, other)) => request == other,
                None => earlier.turn == self.record.turn,
            },
        }
    }
}

/// An open request that a node has reported.
#[derive(Debug)]
struct Lease {
    source: Source,
    turn: u32,
    stage: Stage,
    heard: Instant,
    keep_s: u32,
}

#[derive(Debug)]
pub(super) struct History {
    /// The newest turn, which gives the history its blocks and its rank.
    pub last: Report,
    /// The open requests of this gateway.
    held: BTreeSet<RequestId>,
    running: BTreeSet<RequestId>,
    /// The oldest first.
    leases: Vec<Lease>,
    /// The request that ended here last, and its turn. Its node's reports may still be on their way.
    ended_here: Option<(RequestId, u32)>,
    /// When a request last ended.
    pub ended: Instant,
    /// Until when the session is expected back; `None` once that has passed.
    expected_until: Option<Instant>,
    /// When the last turn began to run.
    pub began: Instant,
    pub has_run: bool,
}

impl History {
    /// A history that has yet to [take](Self::take) its first report.
    pub fn new(first: Report) -> Self {
        Self {
            held: BTreeSet::new(),
            running: BTreeSet::new(),
            leases: Vec::new(),
            ended_here: None,
            ended: first.at,
            expected_until: None,
            began: first.at,
            has_run: false,
            last: first,
        }
    }

    pub fn stage(&self) -> Stage {
        if !self.running.is_empty() || self.has_lease(Stage::Running) {
            Stage::Running
        } else if self.has_held_request() {
            Stage::Held
        } else {
            Stage::Idle
        }
    }

    pub(crate) fn has_held_request(&self) -> bool {
        !self.held.is_empty() || self.has_lease(Stage::Held)
    }

    /// Whether it is a session that has an open request, or is expected back.
    pub(crate) fn is_active(&self) -> bool {
        self.last.record.is_continued && (self.stage() != Stage::Idle || self.expected_until.is_some())
    }

    pub(crate) fn local_requests(&self) -> usize {
        self.held.len() + self.running.len()
    }

    /// Whether a prompt adds to the last one. Another question about the same document replaces its end instead.
    pub(crate) fn is_extended_by(&self, prompt: &Prompt, common_blocks: u32) -> bool {
        let blocks = prompt_blocks(&self.last.record);
        prompt.hashes.len() as u64 > blocks && u64::from(common_blocks) + 1 >= blocks
    }

    /// Whether a report was overtaken on its way.
    pub(crate) fn has_outlived(&self, report: &Report) -> bool {
        match report.source {
            Source::Local(_) => false,
            Source::Node(_, Some(request)) => self.ended_here.is_some_and(|(ended, _)| ended == request),
            Source::Node(_, None) => self.ended_here.is_some_and(|(_, turn)| turn == report.record.turn),
            Source::Relay => {
                // A later turn may be a copy of this one, unless a node has had it with a longer prompt.
                let is_extended = self.last.waited.is_none() && prompt_blocks(&self.last.record) > prompt_blocks(&report.record);
                // A gateway that has not heard of a turn gives its own copy the same number, and keeps relaying that.
                let is_overtaken = report.record.turn == self.last.record.turn && report.at < self.last.at + RELAY_LAG;
                let is_settled = is_overtaken || is_extended;
                report.order() < self.last.order() && is_settled
            }
        }
    }

    /// Opens, renews or ends a request.
    pub fn take(&mut self, report: Report) {
        self.has_run |= report.has_run;
        self.leases.retain(|lease| !report.replaces(lease));

        match (report.source, report.stage) {
            (Source::Local(request), stage) => self.take_local(request, stage, report.record.turn),
            (_, Stage::Idle) => {}
            (source, stage) => {
                if self.leases.len() == REPORTED_MAX {
                    self.leases.remove(0);
                }
                self.leases.push(Lease { source, turn: report.record.turn, stage, heard: report.at, keep_s: report.keep_s });
            }
        }

        if report.stage == Stage::Idle {
            self.note_end(report.at, report.keep_s);
        }
        if report.order() >= self.last.order() {
            self.last = report;
        }
    }

    /// When time next changes it.
    pub fn deadline(&self) -> Option<Instant> {
        if let Some(lease) = self.leases.first() {
            return Some(lease.heard + LEASE);
        }
        if self.local_requests() > 0 {
            return None;
        }
        let memory = if self.last.record.is_continued && self.has_run { MEMORY } else { PAUSE_MAX };
        Some(self.expected_until.unwrap_or(self.ended + memory))
    }

    /// Acts on its deadline. Returns whether the history is still remembered.
    pub(crate) fn pass_deadline(&mut self) -> bool {
        if self.leases.is_empty() {
            return self.expected_until.take().is_some();
        }
        let lease = self.leases.remove(0);
        self.note_end(lease.heard, lease.keep_s);
        true
    }

    fn take_local(&mut self, request: RequestId, stage: Stage, turn: u32) {
        if stage == Stage::Idle && turn < self.last.record.turn && planted(Bug::OvertakenRequestKept) {
            return;
        }
        self.held.remove(&request);
        self.running.remove(&request);
        match stage {
            Stage::Held => _ = self.held.insert(request),
            Stage::Running => _ = self.running.insert(request),
            Stage::Idle => self.ended_here = Some((request, turn)),
        }
    }

    fn note_end(&mut self, at: Instant, keep_s: u32) {
        self.ended = self.ended.max(at);
        if keep_s > 0 {
            self.expected_until = self.expected_until.max(Some(at + Duration::from_secs(keep_s.into())));
        }
    }

    fn has_lease(&self, stage: Stage) -> bool {
        self.leases.iter().any(|lease| lease.stage == stage)
    }
}
