//! The drives of a tier: which of them work, and which one a file goes to. Shared storage counts as one drive.
//!
//! A drive is lost when an operation on it fails and a probe fails too. Only an opening takes it into use again, because the store
//! must first repeat the deletions that the drive has missed. The last working drive is never lost: its errors take the tier down.

use std::io;
use std::ops::Index;
use std::sync::Arc;

use millrace_scheduler::tier::Done;
use millrace_types::ids::BlockHash;
use parking_lot::Mutex;

use crate::directory::Directory;
use crate::file_system::is_gone;
use crate::report::Reporter;

/// What an error on a drive means.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Diagnosis {
    /// The drive works, so the error concerns only one file or one operation.
    Works,
    /// The drive is lost, and the tier goes on with the others.
    Lost,
    /// The drive does not work, and it is the last one.
    Down,
}

pub(crate) struct Drives {
    directories: Vec<Directory>,
    is_lost: Mutex<Vec<bool>>,
    reporter: Arc<Reporter>,
}

impl Drives {
    pub fn new(directories: Vec<Directory>, reporter: Arc<Reporter>) -> Self {
        Self { is_lost: Mutex::new(vec![false; directories.len()]), directories, reporter }
    }

    pub fn all(&self) -> &[Directory] {
        &self.directories
    }

    pub fn is_lost(&self, drive: usize) -> bool {
        self.is_lost.lock()[drive]
    }

    /// The drives that are not lost. There is at least one.
    pub fn working(&self) -> Vec<usize> {
        self.working_from(0)
    }

    /// The drive of the file with this block hash, while that drive works. A file is elsewhere if the drives have changed.
    pub fn home(&self, hash: &BlockHash) -> usize {
        (u128::from_le_bytes(hash.0) % self.directories.len() as u128) as usize
    }

    /// The working drives in the order in which a file is looked for. A new file is written to the first.
    pub fn working_for(&self, hash: &BlockHash) -> Vec<usize> {
        self.working_from(self.home(hash))
    }

    /// Uses exactly the drives that an opening has listed.
    pub fn set_working(&self, drives: &[usize]) {
        assert!(!drives.is_empty(), "a tier without a drive does not open");
        for (drive, is_lost) in self.is_lost.lock().iter_mut().enumerate() {
            *is_lost = !drives.contains(&drive);
        }
    }

    /// Probes a drive on which an operation has failed. The store hears once of a drive that is lost.
    pub fn diagnose(&self, drive: usize) -> Diagnosis {
        if self.is_lost(drive) {
            return Diagnosis::Lost;
        }
        let Err(error) = self.directories[drive].probe() else { return Diagnosis::Works };
        let mut is_lost = self.is_lost.lock();
        if is_lost[drive] {
            return Diagnosis::Lost;
        }
        if is_lost.iter().filter(|is_lost| !**is_lost).count() == 1 {
            return Diagnosis::Down;
        }
        is_lost[drive] = true;
        // The lock is held, so this report comes before the result of any job that skips the drive.
        self.reporter.send(Done::DriveLost(self.directories[drive].lost_drive(&error)));
        Diagnosis::Lost
    }

    /// Does something on every working drive. An error that loses its drive does not count.
    pub fn on_each(&self, act: impl Fn(&Directory) -> io::Result<()>) -> Result<(), String> {
        for drive in self.working() {
            if let Err(error) = act(&self.directories[drive])
                && self.diagnose(drive) != Diagnosis::Lost
            {
                return Err(self.directories[drive].explain(&error));
            }
        }
        Ok(())
    }

    /// Tells the store if the last working drive is no longer the one that was opened.
    pub fn report_if_gone(&self) {
        if let [drive] = self.working()[..]
            && let Err(error) = self.directories[drive].check_claim()
            && is_gone(&error)
        {
            self.reporter.send(Done::Gone(self.directories[drive].explain(&error)));
        }
    }

    /// Whether a lost drive works again.
    pub fn has_returned(&self) -> bool {
        let mut lost = self.directories.iter().enumerate().filter(|(drive, _)| self.is_lost(*drive));
        lost.any(|(_, directory)| directory.claim().is_ok() && directory.check_operations().is_ok())
    }

    fn working_from(&self, first: usize) -> Vec<usize> {
        let is_lost = self.is_lost.lock();
        (first..is_lost.len()).chain(0..first).filter(|drive| !is_lost[*drive]).collect()
    }
}

impl Index<usize> for Drives {
    type Output = Directory;

    fn index(&self, drive: usize) -> &Directory {
        &self.directories[drive]
    }
}
