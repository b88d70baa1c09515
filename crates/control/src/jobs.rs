//! Which gateway runs a job, and which of its lines are done. Gateways share only the response store, and need no clock for this.
//!
//! A job has a log there, whose entries are numbered and can each be created only once. Whoever wrote the last entry owns the job.
//! To take it over, a gateway writes an empty entry, and the old owner's next write then fails. So each line gets one result, also
//! if two gateways believe for a while that they own the job.
//!
//! Before its first entry, a gateway writes a marker of its [`Claim`]. It also rewrites a heartbeat. [`Watch`] reads both, and says
//! when a job has lost all its gateways. A marker goes only when its job has ended or the log has a later claim, so no job is forgotten.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};

/// A gateway is gone after so many scans without a new heartbeat.
const SILENT_SCANS_MAX: u32 = 5;

/// One attempt of one gateway process to run a job.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize, Deserialize)]
pub struct Claim {
    pub runner: u64,
    pub nonce: u64,
}

/// Why a job has ended. It is stored, so new ones go at the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Ending {
    Finished,
    Cancelled,
    Expired,
    /// Its API key or its tenant is gone.
    Revoked,
}

/// An entry of a job's log.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Entry<Row> {
    pub claim: Claim,
    /// Each with the number of its line.
    pub rows: Vec<(u32, Row)>,
    /// Only the last entry has one.
    pub ending: Option<Ending>,
}

/// One claim's view of a job's log. It first replays the log, and then appends to it.
#[derive(Debug)]
pub struct Ledger<Row> {
    claim: Claim,
    /// The claims that were found to be gone.
    replaced: Vec<Claim>,
    last_author: Option<Claim>,
    entries: u32,
    ending: Option<Ending>,
    /// By line: whether its row is in the log or on its way there.
    done: Vec<bool>,
    unwritten_rows: Vec<(u32, Row)>,
    unwritten_ending: Option<Ending>,
    /// A write that fails may still take effect, so the same entry is written until its place is known to be filled.
    writing: Option<Entry<Row>>,
}

impl<Row> Ledger<Row> {
    #[must_use]
    pub const fn new(claim: Claim, replaced: Vec<Claim>) -> Self {
        Self {
            claim,
            replaced,
            last_author: None,
            entries: 0,
            ending: None,
            done: Vec::new(),
            unwritten_rows: Vec::new(),
            unwritten_ending: None,
            writing: None,
        }
    }

    /// The number of the entry to read or write next.
    #[must_use]
    pub const fn position(&self) -> u32 {
        self.entries
    }

    /// Takes the entry at [`Self::position`].
    pub fn replay(&mut self, entry: &Entry<Row>) {
        for (line, _) in &entry.rows {
            self.mark_done(*line);
        }
        self.advance(entry);
    }

    /// After the replay: false if another gateway has taken the job meanwhile.
    #[must_use]
    pub fn may_claim(&self) -> bool {
        self.last_author.is_none_or(|author| self.replaced.contains(&author))
    }

    /// Whether lines may run.
    #[must_use]
    pub fn is_owner(&self) -> bool {
        self.last_author == Some(self.claim)
    }

    #[must_use]
    pub fn is_done(&self, line: u32) -> bool {
        self.done.get(line as usize) == Some(&true)
    }

    /// The ending that the log has.
    #[must_use]
    pub const fn ending(&self) -> Option<Ending> {
        self.ending
    }

    /// # Panics
    /// The line has a row already, or this claim may not run lines.
    pub fn add(&mut self, line: u32, row: Row) {
        assert!(self.is_owner() && self.unwritten_ending.or(self.ending).is_none(), "only the owner of an open job adds rows");
        assert!(!self.is_done(line), "a line has one row");
        self.mark_done(line);
        self.unwritten_rows.push((line, row));
    }

    /// No row may follow.
    pub const fn end(&mut self, ending: Ending) {
        self.unwritten_ending = Some(ending);
    }

    /// The entry to create at [`Self::position`], if one is due. The first is the claim.
    pub fn next_entry(&mut self) -> Option<&Entry<Row>> {
        let has_news = !self.is_owner() || !self.unwritten_rows.is_empty() || self.unwritten_ending.is_some();
        if self.writing.is_none() && self.ending.is_none() && has_news {
            let (rows, ending) = (std::mem::take(&mut self.unwritten_rows), self.unwritten_ending.take());
            self.writing = Some(Entry { claim: self.claim, rows, ending });
        }
        self.writing.as_ref()
    }

    /// The place of [`Self::next_entry`] holds an entry of `author`. Returns the written entry, or `None` if the job is lost.
    pub fn settle(&mut self, author: Claim) -> Option<Entry<Row>> {
        let Some(entry) = self.writing.take().filter(|_| author == self.claim) else {
            self.last_author = Some(author);
            return None;
        };
        self.advance(&entry);
        Some(entry)
    }

    const fn advance(&mut self, entry: &Entry<Row>) {
        self.entries += 1;
        self.last_author = Some(entry.claim);
        self.ending = entry.ending;
    }

    fn mark_done(&mut self, line: u32) {
        let line = line as usize;
        self.done.resize(self.done.len().max(line + 1), false);
        self.done[line] = true;
    }
}

/// Which gateways one gateway takes to be gone.
#[derive(Debug)]
pub struct Watch {
    own: u64,
    /// Each runner's last heartbeat, and the scans since it has changed.
    silences: BTreeMap<u64, (Option<u64>, u32)>,
}

impl Watch {
    #[must_use]
    pub const fn new(own: u64) -> Self {
        Self { own, silences: BTreeMap::new() }
    }

    /// Takes one scan: the runners that have a marker or a heartbeat, each with a value that changes with its heartbeats.
    ///
    /// While this gateway cannot write, as on a full disk, the others probably cannot either, and their silence means nothing.
    pub fn scan(&mut self, runners: BTreeMap<u64, Option<u64>>, can_write: bool) {
        let silence = |(runner, beat)| {
            let earlier = self.silences.get(&runner).filter(|(last, _)| can_write && *last == beat);
            (runner, (beat, earlier.map_or(0, |(_, scans)| scans.saturating_add(1))))
        };
        self.silences = runners.into_iter().map(silence).collect();
    }

    #[must_use]
    pub fn is_gone(&self, runner: u64) -> bool {
        self.silences.get(&runner).is_some_and(|(_, scans)| *scans >= SILENT_SCANS_MAX)
    }

    /// Whether to take over a job that has these markers, and that this gateway does not run.
    #[must_use]
    pub fn is_orphan(&self, claims: &[Claim]) -> bool {
        claims.iter().all(|claim| claim.runner == self.own || self.is_gone(claim.runner))
    }
}
