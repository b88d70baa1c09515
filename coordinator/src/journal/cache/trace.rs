//! The rows of a trace, kept only while `millctl cache record` polls for them.

use std::time::{Duration, Instant};

use millrace_admin::trace::BlockRun;
use millrace_admin::trace::TraceRow;
use millrace_types::sampling::mix;

use super::Prompt;

/// A recorder that has not polled for so long is gone.
const POLL_TIMEOUT: Duration = Duration::from_secs(10);
/// Hash ids that wait for the next poll. A row counts for [`ROW_IDS`] more, and each run of its fine blocks for [`RUN_IDS`].
const IDS_MAX: usize = 1 << 16;
const ROW_IDS: usize = 8;
const RUN_IDS: usize = 2;

/// A line of a Mooncake trace, but with Unix time, and with names to select by.
#[derive(Debug)]
pub(crate) struct Row {
    pub timestamp: u64,
    pub duration_ms: u64,
    pub input_length: u32,
    pub output_length: u32,
    pub sharing: Sharing,
    pub model: String,
    pub tenant: String,
}

/// What a trace says about the prefix of a prompt.
#[derive(Debug)]
pub(crate) struct Sharing {
    hash_ids: Vec<u64>,
    fine_blocks: Vec<BlockRun>,
    cached_tokens: u32,
    /// Tells the sessions of all tenants apart. The recorder writes a serial number in its place.
    session: Option<u64>,
}

impl Row {
    /// Without the names to select by.
    pub(crate) fn into_trace(self) -> TraceRow {
        let Self { timestamp, duration_ms, input_length, output_length, sharing, .. } = self;
        let Sharing { hash_ids, fine_blocks, cached_tokens, session } = sharing;
        TraceRow { timestamp, duration_ms, input_length, output_length, hash_ids, fine_blocks, cached_tokens, session }
    }
}

impl Sharing {
    pub(super) fn of(Prompt { summary, survey, found, session, .. }: &Prompt) -> Self {
        let session = (*session != 0).then(|| mix(session ^ summary.owner));
        Self {
            hash_ids: survey.hash_ids(summary),
            fine_blocks: survey.fine_blocks(summary),
            cached_tokens: found.cached_tokens,
            session,
        }
    }

    fn ids(&self) -> usize {
        self.hash_ids.len() + self.fine_blocks.iter().map(|run| run.hash_ids.len() + RUN_IDS).sum::<usize>()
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

    pub(crate) fn push(&mut self, now: Instant, row: Row) {
        match self.is_on(now) {
            true if self.ids < IDS_MAX => {
                self.ids += row.sharing.ids() + ROW_IDS;
                self.rows.push(row);
            }
            true => self.dropped += 1,
            false => {}
        }
    }

    /// The rows since the last poll, and how many did not fit; `None` while another recorder polls.
    pub(crate) fn poll(&mut self, now: Instant, recorder: u64, is_last: bool) -> Option<(Vec<Row>, u64)> {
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
        let row = || Row {
            timestamp: 0,
            duration_ms: 0,
            input_length: 1,
            output_length: 1,
            sharing: Sharing { hash_ids: vec![0; IDS_MAX / 2], fine_blocks: Vec::new(), cached_tokens: 0, session: None },
            model: String::new(),
            tenant: String::new(),
        };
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
