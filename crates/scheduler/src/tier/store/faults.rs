//! The drives that a tier has lost, and the last files in which it found damage.

use alloc::collections::VecDeque;
use alloc::format;
use alloc::string::String;
use alloc::vec::Vec;

use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{FaultKind, StorageFault};

/// The files that are remembered.
const FILES_MAX: usize = 8;
/// More damage in a file within this time is the same fault.
const SAME_FAULT_US: u64 = 60_000_000;

#[derive(Debug)]
struct Noted {
    at: Time,
    fault: StorageFault,
}

#[derive(Debug, Default)]
pub(super) struct Faults {
    drives: Vec<Noted>,
    /// Oldest first.
    files: VecDeque<Noted>,
}

/// The fault of a file that is known only by the runs after it. The next file's name has the hash of its `last` block.
pub(super) fn missing_file(last: BlockHash, blocks: u64) -> StorageFault {
    let mut fault = StorageFault::new(FaultKind::Missing, format!("the file that ended with block {last}"), String::new());
    fault.blocks = blocks;
    fault
}

impl Faults {
    pub const fn lost_drives(&self) -> usize {
        self.drives.len()
    }

    /// Returns whether the fault is new.
    pub fn note_file(&mut self, now: Time, fault: &StorageFault) -> bool {
        let is_same = |noted: &&mut Noted| noted.fault.path == fault.path && now.since(noted.at) < SAME_FAULT_US;
        if let Some(noted) = self.files.iter_mut().find(is_same) {
            noted.fault.blocks += fault.blocks;
            return false;
        }
        if self.files.len() == FILES_MAX {
            self.files.pop_front();
        }
        self.files.push_back(Noted { at: now, fault: fault.clone() });
        true
    }

    /// Returns whether the drive was not known to be lost.
    pub fn note_drive(&mut self, now: Time, fault: &StorageFault) -> bool {
        let is_new = self.drives.iter().all(|noted| noted.fault.path != fault.path);
        if is_new {
            self.drives.push(Noted { at: now, fault: fault.clone() });
        }
        is_new
    }

    /// Forgets the drives that are not among these faults.
    pub fn keep_drives(&mut self, lost: &[StorageFault]) {
        self.drives.retain(|noted| lost.iter().any(|fault| fault.path == noted.fault.path));
    }

    /// Counts blocks that were found missing while a drive is lost.
    pub fn count_on_drive(&mut self, blocks: u64) {
        if let Some(noted) = self.drives.last_mut() {
            noted.fault.blocks += blocks;
        }
    }

    pub fn report(&self, now: Time) -> impl Iterator<Item = StorageFault> {
        self.drives.iter().chain(&self.files).map(move |noted| {
            let mut fault = noted.fault.clone();
            fault.age_s = (now.since(noted.at) / 1_000_000) as u32;
            fault
        })
    }
}
