//! Opens a tier. A disk opens if one of its drives does, and is listed. Reads may go on meanwhile.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::io;

use bytesize::ByteSize;
use millrace_scheduler::tier::run::FoundRun;
use millrace_scheduler::tier::{Medium, Opened};

use crate::Driver;
use crate::directory::Listed;

/// The faults that one opening reports. Those of lost drives come first.
const FAULTS_MAX: usize = 64;

/// A drive that has opened.
struct OpenDrive {
    drive: usize,
    mark: u64,
    listed: Listed,
}

impl Driver {
    pub(crate) fn open(&self) -> Result<Opened, String> {
        let opened = match self.config.medium {
            Medium::Disk => self.open_disk()?,
            Medium::Shared => self.open_shared().map_err(|error| self.drives[0].explain(&error))?,
        };
        self.size_warning.call_once(|| self.check_size(&opened));
        Ok(opened)
    }

    fn open_shared(&self) -> io::Result<Opened> {
        let directory = &self.drives[0];
        directory.claim()?;
        let mut opened = Opened::default();
        opened.id = directory.storage_id()?;
        directory.prepare()?;
        opened.mark = directory.read_mark();
        // The mark must be that of the storage with this id.
        directory.check_claim()?;
        Ok(opened)
    }

    fn open_disk(&self) -> Result<Opened, String> {
        let mut opened = Opened::default();
        let mut drives = Vec::new();
        let mut errors = Vec::new();
        for (drive, directory) in self.drives.all().iter().enumerate() {
            match self.open_drive(drive) {
                Ok(open) => drives.push(open),
                Err(error) => {
                    opened.faults.push(directory.lost_drive(&error));
                    errors.push(directory.explain(&error));
                }
            }
        }
        if drives.is_empty() {
            return Err(errors.join("; "));
        }
        opened.mark = self.common_mark(&drives);
        if drives.len() > 1 {
            self.remove_duplicates(&mut drives);
        }
        self.drives.set_working(&Vec::from_iter(drives.iter().map(|open| open.drive)));
        let mut runs = Vec::new();
        let mut windows = Vec::new();
        for open in drives {
            runs.extend(open.listed.runs);
            windows.extend(open.listed.windows);
            opened.faults.extend(open.listed.faults);
        }
        opened.faults.truncate(FAULTS_MAX);
        opened.index_runs(runs, windows, self.formats.window_bytes() as u64);
        Ok(opened)
    }

    fn open_drive(&self, drive: usize) -> io::Result<OpenDrive> {
        let directory = &self.drives[drive];
        if self.drives.is_lost(drive) {
            directory.claim()?;
        } else {
            directory.claim_when_free()?;
        }
        directory.prepare()?;
        Ok(OpenDrive { drive, mark: directory.read_mark(), listed: directory.list()? })
    }

    /// The log index up to which all these drives have seen the evictions. A drive without records has missed none.
    fn common_mark(&self, drives: &[OpenDrive]) -> u64 {
        let oldest = drives.iter().min_by_key(|open| (open.listed.runs.is_empty(), open.mark));
        let mark = oldest.map_or(0, |open| open.mark);
        for open in drives {
            if open.mark < mark {
                // Once the drive has records, its old mark would repeat evictions. Failing to move it costs only that.
                let _ = self.drives[open.drive].mark(mark);
            }
        }
        mark
    }

    /// A run that was written again while its drive was lost has two files of one name, but the index can have only one.
    /// The one that reads are using stays, or else the newer one.
    fn remove_duplicates(&self, drives: &mut [OpenDrive]) {
        let mut best = BTreeMap::new();
        for open in &*drives {
            let is_lost = self.drives.is_lost(open.drive);
            for run in open.listed.runs.iter().filter(|run| !run.names.is_empty()) {
                let rank = (is_lost, Reverse(run.first.stamp_us), open.drive);
                let best = best.entry(run.first.key).or_insert(rank);
                *best = rank.min(*best);
            }
        }
        for open in drives {
            let is_duplicate = |run: &mut FoundRun| best.get(&run.first.key).is_some_and(|(.., drive)| *drive != open.drive);
            for run in open.listed.runs.extract_if(.., is_duplicate) {
                // If the file stays, a read of it fails verification at worst.
                let _ = self.drives[open.drive].remove(&[run.first.key]);
            }
        }
    }

    /// Warns if the tier cannot reach its size.
    fn check_size(&self, opened: &Opened) {
        let drives = self.drives.working();
        // Each drive gets an equal part.
        let Some(least) = drives.iter().filter_map(|drive| self.drives[*drive].capacity_bytes()).min() else { return };
        let capacity = least.saturating_mul(drives.len() as u64).saturating_add(opened.bytes());
        if capacity < self.config.bytes_max {
            let tier = self.config.medium.as_str();
            let size = ByteSize(self.config.bytes_max);
            let room = ByteSize(capacity);
            tracing::warn!("--kv-{tier}-size is {size}, but its file system has room for only {room}; the tier will stay smaller");
        }
    }
}
