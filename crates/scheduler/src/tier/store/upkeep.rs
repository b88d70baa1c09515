//! The jobs that no request asks for: closing the files of loads that have ended, and checking that idle storage is still there.

use alloc::collections::BTreeMap;

use millrace_types::ids::{AttemptId, Time};

use super::base::Base;
use crate::tier::Job;

/// The time between two checks. The jobs of busy storage notice its loss themselves.
const CHECK_US: u64 = 5_000_000;

#[derive(Debug, Default)]
pub(super) struct Upkeep {
    /// The gates for which the driver may have open files, with the number of their reads in flight.
    gates: BTreeMap<AttemptId, u32>,
    next_check: Time,
}

impl Upkeep {
    pub fn begin_read(&mut self, gate: AttemptId) {
        *self.gates.entry(gate).or_default() += 1;
    }

    pub fn end_read(&mut self, gate: AttemptId) {
        *self.gates.get_mut(&gate).expect("each result follows its read") -= 1;
    }

    /// A read in flight would open its file again, so the files of its gate are closed only after it.
    pub fn close_files(&mut self, base: &mut Base, is_open: impl Fn(AttemptId) -> bool) {
        for (gate, _) in self.gates.extract_if(.., |gate, reads| *reads == 0 && !is_open(*gate)) {
            base.jobs.push(Job::CloseFiles(gate));
        }
    }

    pub fn check_if_idle(&mut self, base: &mut Base, now: Time) {
        if !base.is_up() {
            self.next_check = now.after(CHECK_US);
        } else if now >= self.next_check && base.jobs.is_empty() {
            self.next_check = now.after(CHECK_US);
            base.jobs.update(now, Job::Check);
        }
    }
}
