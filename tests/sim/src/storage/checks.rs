//! Watches the driver's steps and reports, for the invariants that only the files can show.

use std::collections::BTreeMap;
use std::sync::Arc;

use millrace_scheduler::tier::run::{RunRead, RunWrite};
use millrace_scheduler::tier::{Done, Key, Medium, Read};
use millrace_storage::Task;
use millrace_types::message::FaultKind;
use millrace_types::tier::Deleted;

use super::mount::Trace;
use super::process::Tier;
use super::records::{RecordFile, parse_path};
use super::{SHARED_VOLUME, Storage};
use crate::event::Host;

/// The write of a run that has no result yet.
pub(super) struct PendingWrite {
    pub run: Arc<RunWrite>,
    /// Its blocks for which a later read has found no file.
    pub missed: Vec<Key>,
}

/// What a sweep has done so far.
#[derive(Default)]
pub(super) struct SweepWatch {
    deleted: Deleted,
    /// The birth of each file when it was first listed, by its path.
    listed: BTreeMap<String, u64>,
}

impl Storage {
    pub(super) fn check_report(&mut self, host: Host, tier: &mut Tier, task: &Task, done: &Done) {
        match done {
            Done::ReadBatch(batch, reads) => {
                for at in (0..reads.len()).filter(|at| is_missing(&reads[*at])) {
                    note_miss(tier, task, &batch.read_at(at));
                }
            }
            Done::WrittenRun(_) | Done::WrittenShared(_) | Done::Full(..) => {
                let Some(write) = tier.writes.remove(&task.serial()) else { return };
                for key in &write.missed {
                    assert!(!self.holds(host, tier.medium, key), "I6: a read misses a record that an earlier job stores");
                }
                self.count_write(&write.run, done);
            }
            Done::Swept(_) => tier.sweep = SweepWatch::default(),
            _ => {}
        }
        if tier.medium == Medium::Shared && matches!(done, Done::WrittenShared(_) | Done::Written(..) | Done::Extended(_)) {
            self.check_shared_size();
        }
    }

    /// I13: a step of a sweep takes no record of a whole chain for an orphan.
    pub(super) fn check_sweep(&self, watch: &mut SweepWatch, task: &Task, trace: &Trace) {
        let Some(deleted) = task.swept() else { return };
        let before = std::mem::replace(&mut watch.deleted, deleted);
        let Some((path, born)) = trace.removed.first() else {
            for (path, born) in &trace.seen {
                watch.listed.entry(path.clone()).or_insert(*born);
            }
            return;
        };
        // Another sweep may have removed the orphan since it was listed, and a node may have written its chain anew.
        if orphans(&deleted) > orphans(&before) && watch.listed.get(path) == Some(born) {
            let (_, key) = parse_path(path).expect("an orphan is a record");
            assert!(!self.was_always_whole(key, *born), "I13: a whole chain counts as orphaned");
        }
    }

    pub(super) fn count_report(&mut self, medium: Medium, done: &Done, trace: &Trace) {
        let is_broken = |kind: FaultKind| matches!(kind, FaultKind::Cut | FaultKind::Unreadable);
        let counts = &mut self.counts;
        match done {
            Done::ReadBatch(batch, reads) => {
                counts.direct_reads += u64::from(!batch.slots.is_empty());
                for read in reads {
                    if let Read::Lost(fault) = read {
                        counts.damaged += u64::from(fault.kind() != FaultKind::Missing);
                        counts.broken_files += u64::from(is_broken(fault.kind()));
                    }
                    counts.damaged += u64::from(*read == Read::WindowLost);
                    counts.shared_run_reads += u64::from(medium == Medium::Shared && read.is_intact() && trace.has_read_run);
                }
            }
            Done::Opened(Ok(opened)) => {
                counts.broken_files += opened.faults.iter().filter(|fault| is_broken(fault.kind())).count() as u64
            }
            Done::Full(..) => counts.full_writes += 1,
            Done::DriveLost(_) => counts.lost_drives += 1,
            _ => {}
        }
    }

    fn count_write(&mut self, run: &RunWrite, done: &Done) {
        match done {
            Done::WrittenRun(Ok(blocks)) if run.replaces.is_some() => self.counts.repairs += *blocks as u64,
            Done::WrittenRun(Ok(blocks)) => self.counts.cut_runs += u64::from(*blocks < run.blocks.len()),
            Done::WrittenShared(Ok(added)) => self.counts.cut_runs += u64::from(added.dropped > 0),
            _ => {}
        }
    }

    /// I7: a sweep leaves an eighth free for all writers, but each may write at least one record before its next sweep.
    fn check_shared_size(&self) {
        let Some(limits) = self.config.shared else { return };
        let bytes_max = limits.bytes.max(limits.bytes - limits.bytes / 8 + self.nodes.len() as u64 * self.config.record_bytes);
        let volume = self.machine.volume(SHARED_VOLUME);
        // These two bounds are cheaper than reading the trailers.
        if volume.written_bytes <= bytes_max || volume.used_bytes() <= bytes_max {
            return;
        }
        drop(volume);
        let bytes: u64 = self.record_files(None).iter().map(RecordFile::record_bytes).sum();
        assert!(bytes <= bytes_max, "I7: shared storage holds {bytes} bytes, and may hold {bytes_max}");
    }

    /// Whether each file before this one in its chain has been on shared storage since before its child was written.
    fn was_always_whole(&self, mut key: Key, mut born: u64) -> bool {
        let files = self.record_files(None);
        while let Some(parent) = key.parent {
            let Some(file) = files.iter().find(|file| file.key.name == parent && file.born < born) else { return false };
            key = file.key;
            born = file.born;
        }
        true
    }
}

fn orphans(deleted: &Deleted) -> u64 {
    deleted.by_cause().into_iter().find(|(cause, _)| *cause == "orphan").map_or(0, |(_, records)| records)
}

fn is_missing(read: &Read) -> bool {
    matches!(read, Read::Lost(fault) if fault.kind() == FaultKind::Missing)
}

fn note_miss(tier: &mut Tier, task: &Task, read: &RunRead) {
    for (_, write) in tier.writes.range_mut(..task.serial()) {
        if write.run.key == read.location.run {
            write.missed.push(read.key);
        }
    }
}
