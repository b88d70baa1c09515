//! The rows of a trace, kept only while `millctl cache record` polls for them.

use std::collections::{BTreeMap, VecDeque};
use std::time::{Duration, Instant};

use millrace_admin::trace::TraceRow;
use millrace_control::history::TraceBlocks;
use millrace_control::types::RequestSpec;
use millrace_types::sampling::mix;

use crate::journal::{Choice, Journal, Record};

/// A recorder that has not polled for so long is gone.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Hash ids that wait for the next poll. A row counts for [`ROW_IDS`] more, and each run of its fine blocks for [`RUN_IDS`].
const IDS_MAX: usize = 1 << 16;
const LAST_IDS_MAX: usize = 3 * IDS_MAX;
const ROW_IDS: usize = 8;
const RUN_IDS: usize = 2;

/// A line of the trace, and its model.
#[derive(Debug)]
pub(crate) struct Row {
    pub model: String,
    pub line: TraceRow,
}

/// One prompt of a request, as far as a trace knows it on arrival.
#[derive(Debug)]
pub(crate) struct Arrival(TraceRow);

impl Arrival {
    /// `None` before the request's tenant has a key.
    pub(crate) fn of(spec: &RequestSpec, block_tokens: u16, is_retry: bool) -> Option<Self> {
        let TraceBlocks { hash_ids, fine_blocks } = TraceBlocks::of(spec, block_tokens)?;
        let owner = spec.tenant_key?.owner();
        Some(Self(TraceRow {
            input_length: spec.tokens.len() as u32,
            max_tokens: spec.sampling.max_new,
            tenant: spec.tenant.clone(),
            is_retry,
            hash_ids,
            fine_blocks,
            session: (spec.session != 0).then(|| mix(spec.session ^ owner.0)),
            ..TraceRow::default()
        }))
    }
}

impl Row {
    fn ids(&self) -> usize {
        let fine_ids: usize = self.line.fine_blocks.iter().map(|run| run.hash_ids.len() + RUN_IDS).sum();
        self.line.hash_ids.len() + fine_ids + ROW_IDS
    }
}

impl Record {
    /// A row for each prompt that arrived during a recording, whatever has become of it.
    pub(in crate::journal) fn take_trace_rows(&mut self) -> Vec<Row> {
        let arrivals = std::mem::take(&mut self.arrivals);
        let mut by_length: BTreeMap<u32, VecDeque<&Choice>> = BTreeMap::new();
        for choice in self.choices.iter().filter(|choice| choice.counted && !arrivals.is_empty()) {
            by_length.entry(choice.prompt_tokens).or_default().push_back(choice);
        }

        let is_whole = !self.is_open() && self.error.is_none();
        let row = |Arrival(mut line): Arrival| {
            let choice = by_length.get_mut(&line.input_length).and_then(VecDeque::pop_front);
            line.timestamp = self.at_us / 1000;
            line.duration_ms = self.total_us() / 1000;
            line.cached_tokens = choice.map_or(0, |choice| choice.cached_tokens);
            line.output_length = match self.operation {
                Some(_) => Some(1),
                None => choice.map(|choice| choice.output_tokens).filter(|tokens| is_whole && *tokens > 0),
            };
            Row { model: self.model.clone().unwrap_or_default(), line }
        };
        arrivals.into_iter().map(row).collect()
    }
}

impl Journal {
    /// The rows since a recorder's last poll, and how many did not fit; `None` while another recorder polls.
    pub(crate) fn poll_trace(&self, recorder: u64, is_last: bool) -> Option<(Vec<Row>, u64)> {
        // In an overloaded cluster, the requests that have not ended are the ones that matter.
        let is_own = self.cache.recording.lock().recorder.is_some_and(|(own, _)| own == recorder);
        if is_last && is_own {
            let records = Vec::from_iter(self.records.lock().iter().cloned());
            for record in records {
                let rows = record.lock().take_trace_rows();
                self.cache.recording.lock().push_last(rows);
            }
        }
        self.cache.recording.lock().poll(Instant::now(), recorder, is_last)
    }
}

#[derive(Debug, Default)]
pub(crate) struct Recording {
    /// Who records, and its last poll.
    recorder: Option<(u64, Instant)>,
    rows: Vec<Row>,
    ids: usize,
    dropped: u64,
}

impl Recording {
    pub(super) fn is_on(&mut self, now: Instant) -> bool {
        if self.recorder.is_some_and(|(_, polled)| now > polled + POLL_TIMEOUT) {
            *self = Self::default();
        }
        self.recorder.is_some()
    }

    pub(super) fn push(&mut self, now: Instant, row: Row) {
        if self.is_on(now) {
            self.push_within(IDS_MAX, row);
        }
    }

    /// The last poll takes all open requests at once, so it may be larger.
    fn push_last(&mut self, rows: Vec<Row>) {
        for row in rows {
            self.push_within(LAST_IDS_MAX, row);
        }
    }

    fn push_within(&mut self, ids_max: usize, row: Row) {
        if self.ids < ids_max {
            self.ids += row.ids();
            self.rows.push(row);
        } else {
            self.dropped += 1;
        }
    }

    fn poll(&mut self, now: Instant, recorder: u64, is_last: bool) -> Option<(Vec<Row>, u64)> {
        if self.is_on(now) && self.recorder.is_some_and(|(own, _)| own != recorder) {
            return None;
        }
        let taken = std::mem::replace(self, Self { recorder: (!is_last).then_some((recorder, now)), ..Self::default() });
        Some((taken.rows, taken.dropped))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn rows_are_kept_within_a_bound_and_only_for_one_recorder_that_polls() {
        let (mut recording, now) = (Recording::default(), Instant::now());
        let row = || Row { model: String::new(), line: TraceRow { hash_ids: vec![0; IDS_MAX / 2], ..TraceRow::default() } };
        let poll = |recording: &mut Recording, now, recorder| {
            recording.poll(now, recorder, false).map(|(rows, dropped)| (rows.len(), dropped))
        };
        recording.push(now, row());
        assert_eq!(poll(&mut recording, now, 1), Some((0, 0)));
        (0..3).for_each(|_| recording.push(now, row()));
        assert_eq!([2, 1].map(|recorder| poll(&mut recording, now, recorder)), [None, Some((2, 1))]);
        recording.push(now, row());
        assert_eq!(poll(&mut recording, now + 2 * POLL_TIMEOUT, 2), Some((0, 0)));
    }
}
