//! The last routing decisions of this gateway: why each was made, and what became of it. A ring; nothing here is replicated.

use std::collections::VecDeque;

use crate::route::hot::Hot;
use crate::route::policy::Fallback;
use crate::route::{Decision, NoPlace};
use millrace_admin::routes::Observed;
use millrace_types::ids::{AttemptId, RequestId};
use parking_lot::Mutex;

/// Decisions that are kept: some 4 MiB, since each holds at most [`crate::route::ALTERNATIVES_MAX`] other plans. At the
/// bound the oldest is forgotten, whether or not its request has ended.
pub(crate) const DECISIONS_MAX: usize = 4096;

/// Names a decision of this process, ascending.
pub type DecisionNo = u64;

/// A decision in the ring.
#[derive(Clone, Debug)]
pub struct Entry {
    /// The served model.
    pub model: String,
    /// Why the attempt ran aggregated under `--route split`.
    pub fallback: Option<Fallback>,
    /// What was asked, decided and observed.
    pub record: Record,
}

/// Selects decisions. The default selects all.
#[derive(Clone, Copy, Debug, Default)]
pub struct Filter<'a> {
    /// Of this model.
    pub model: Option<&'a str>,
    /// Changed after this time, milliseconds since 1970.
    pub since_ms: u64,
    /// Of this request, or of the answer with its id.
    pub request: Option<RequestId>,
}

/// One decision.
#[derive(Clone, Debug)]
pub struct Record {
    /// Its number.
    pub no: DecisionNo,
    /// When it was made, milliseconds since 1970.
    pub at_ms: u64,
    /// When something was last learned of it, milliseconds since 1970.
    pub changed_ms: u64,
    /// For which attempt.
    pub attempt: AttemptId,
    /// The id by which the client knows the answer.
    pub answer: u128,
    /// Tokens to compute: the prompt, and what earlier attempts delivered.
    pub tokens: u32,
    /// Tokens to be made, at most.
    pub max_new: u32,
    /// The hot prefix of the prompt.
    pub hot: Option<Hot>,
    /// Where it went, and why.
    pub placed: Result<Decision, NoPlace>,
    /// What became of it, as far as it is known.
    pub observed: Observed,
}

/// The ring.
#[derive(Debug)]
pub struct Decisions {
    ring: Mutex<Ring>,
    unix_ms: fn() -> u64,
}

impl Default for Decisions {
    /// A ring without a clock: every timestamp is 1, so that a listing since 0 has all records.
    fn default() -> Self {
        Self::with_clock(|| 1)
    }
}

#[derive(Debug, Default)]
struct Ring {
    records: VecDeque<Entry>,
    made: DecisionNo,
}

/// What a decision was about.
pub struct Question {
    pub model: String,
    pub attempt: AttemptId,
    pub answer: u128,
    pub tokens: u32,
    pub max_new: u32,
    pub hot: Option<Hot>,
}

impl Decisions {
    /// An empty ring whose timestamps come from `unix_ms`. They are shown to operators; no rule reads them.
    #[must_use]
    pub fn with_clock(unix_ms: fn() -> u64) -> Self {
        Self { ring: Mutex::default(), unix_ms }
    }

    /// Keeps a decision. O(1).
    pub(crate) fn record(&self, asked: &Question, placed: Result<Decision, NoPlace>, fallback: Option<Fallback>) -> DecisionNo {
        let at_ms = (self.unix_ms)();
        let mut ring = self.ring.lock();
        ring.made += 1;
        let no = ring.made;
        if ring.records.len() >= DECISIONS_MAX {
            ring.records.pop_front();
        }
        let &Question { ref model, attempt, answer, tokens, max_new, hot } = asked;
        let observed = Observed::default();
        let record = Record { no, at_ms, changed_ms: at_ms, attempt, answer, tokens, max_new, hot, placed, observed };
        ring.records.push_back(Entry { model: model.clone(), fallback, record });
        no
    }

    /// Something was learned of a decision; without effect when it is forgotten. O(1).
    pub fn learned(&self, no: DecisionNo, observed: Observed) {
        let mut ring = self.ring.lock();
        let Some(first) = ring.records.front().map(|entry| entry.record.no) else { return };
        let at = no.checked_sub(first).and_then(|at| usize::try_from(at).ok());
        if let Some(Entry { record, .. }) = at.and_then(|at| ring.records.get_mut(at)) {
            (record.observed, record.changed_ms) = (observed, (self.unix_ms)());
        }
    }

    /// The newest `limit` of those that pass the filter; oldest first.
    #[must_use]
    pub fn find(&self, filter: &Filter, limit: usize) -> Vec<Entry> {
        let ring = self.ring.lock();
        let wanted = |Entry { model, record, .. }: &&Entry| {
            filter.model.is_none_or(|wanted| wanted == model)
                && record.changed_ms > filter.since_ms
                && filter.request.is_none_or(|id| record.attempt.request == id || record.answer == id.0)
        };
        let mut newest: Vec<_> = ring.records.iter().rev().filter(wanted).take(limit).cloned().collect();
        newest.reverse();
        newest
    }
}

#[cfg(test)]
mod tests {
    use millrace_admin::routes::Outcome;

    use super::*;

    fn asked(request: u128) -> Question {
        Question {
            model: "m".into(),
            attempt: AttemptId { request: RequestId(request), attempt: 0 },
            answer: 99,
            tokens: 1,
            max_new: 1,
            hot: None,
        }
    }

    fn records(decisions: &Decisions, filter: Filter, limit: usize) -> Vec<Record> {
        decisions.find(&filter, limit).into_iter().map(|entry| entry.record).collect()
    }

    fn of_request(id: u128) -> Filter<'static> {
        Filter { request: Some(RequestId(id)), ..Filter::default() }
    }

    #[test]
    fn the_ring_forgets_the_oldest_and_learns_of_the_rest() {
        let decisions = Decisions::default();
        for request in 0..DECISIONS_MAX as u128 + 5 {
            decisions.record(&asked(request), Err(NoPlace::NoNodes), None);
        }
        let all = records(&decisions, Filter::default(), usize::MAX);
        assert_eq!((all.len(), all[0].no), (DECISIONS_MAX, 6));
        let done = Observed { outcome: Some(Outcome::Done), ..Observed::default() };
        decisions.learned(3, done); // forgotten already
        decisions.learned(9, done);
        decisions.learned(u64::MAX, done); // never made
        let ended: Vec<_> =
            records(&decisions, Filter::default(), usize::MAX).iter().filter(|r| r.observed == done).map(|r| r.no).collect();
        assert_eq!(ended, [9]);
    }

    #[test]
    fn what_is_listed_can_be_narrowed() {
        let decisions = Decisions::default();
        for request in 0..10 {
            decisions.record(&asked(request % 2), Err(NoPlace::NoNodes), None);
        }
        assert_eq!(records(&decisions, Filter::default(), 3).iter().map(|r| r.no).collect::<Vec<_>>(), [8, 9, 10]);
        assert_eq!(records(&decisions, of_request(0), 2).iter().map(|r| r.no).collect::<Vec<_>>(), [7, 9]);
        assert_eq!(records(&decisions, of_request(99), 99).len(), 10);
        assert_eq!(records(&decisions, Filter { since_ms: u64::MAX, ..Filter::default() }, 9).len(), 0);
    }

    #[test]
    fn a_record_has_the_size_that_the_bound_assumes() {
        use crate::route::{ALTERNATIVES_MAX, Alternative};
        let bytes = size_of::<Entry>() + ALTERNATIVES_MAX * size_of::<Alternative>();
        assert!(bytes * DECISIONS_MAX <= 4 << 20, "{bytes} bytes a record");
    }
}
