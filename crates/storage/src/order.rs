//! Decides when each task of a tier may run. This is a state machine without threads, I/O or a clock.
//!
//! - Updates start in the order of their jobs, one at a time.
//! - Runs are written concurrently, under temporary names. They are renamed in the order of their jobs, so that a parent is stored
//!   before its child and the store can tell which write a result belongs to.
//! - An update waits only for the earlier writes that it concerns, so deletions do not keep writes from running together.
//! - A read waits for the earlier writes of the files that it may need.
//!
//! The queues are bounded by the jobs that `millrace_scheduler::tier` keeps in flight.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millrace_scheduler::tier::Job;
use millrace_scheduler::tier::run::RunWrite;
use millrace_types::ids::BlockHash;
use millrace_types::planted::{Bug, planted};

use crate::Task;
use crate::task::Work;
use crate::write::{Stage, file_of};

/// The tasks of one tier that are not over.
#[derive(Default)]
pub struct Order {
    /// Tasks that may run now.
    ready: VecDeque<Task>,
    /// Updates, writes and sweeps that have not started.
    waiting: VecDeque<Task>,
    /// Runs whose write has started, and whose rename has not.
    writing: VecDeque<Writing>,
    /// The serial number of the task that runs in [`crate::Lane::Update`].
    updating: Option<u64>,
    /// For each file with unfinished writes, the serial number of the last.
    last_writes: BTreeMap<BlockHash, u64>,
    /// Reads, by the serial number of the write that they wait for.
    reads: BTreeMap<u64, Vec<Task>>,
}

struct Writing {
    serial: u64,
    run: Arc<RunWrite>,
    /// The task, once its files are written.
    written: Option<Task>,
}

impl Order {
    /// Takes a new task. Tasks come in the order in which they were prepared.
    pub fn submit(&mut self, task: Task) {
        match &task.work {
            Work::Read(job) => match self.awaited_write(job) {
                Some(write) if !planted(Bug::ReadOvertakesWrite) => self.reads.entry(write).or_default().push(task),
                _ => self.ready.push_back(task),
            },
            Work::CheckDrives => self.ready.push_back(task),
            _ => {
                if let Some(file) = task.written_file() {
                    self.last_writes.insert(file, task.serial);
                }
                self.waiting.push_back(task);
            }
        }
    }

    /// A task that may run now. Call it until it returns `None` after each [`Self::submit`] and [`Self::finish`].
    pub fn poll(&mut self) -> Option<Task> {
        if let Some(task) = self.ready.pop_front() {
            return Some(task);
        }
        if self.updating.is_some() {
            return None;
        }
        if let Some(task) = self.next_rename() {
            self.updating = Some(task.serial);
            return Some(task);
        }
        let task = self.waiting.pop_front_if(|next| !self.writing.iter().any(|earlier| must_follow(next, &earlier.run)))?;
        match &task.work {
            Work::Run(writer) => self.writing.push_back(Writing { serial: task.serial, run: writer.run.clone(), written: None }),
            // A sweep starts after the writes before it, and does not hold up those after it.
            Work::Sweep(_) => {}
            _ => self.updating = Some(task.serial),
        }
        Some(task)
    }

    /// Takes back a task whose [`Task::step`] has returned true.
    ///
    /// # Panics
    /// If [`Self::poll`] has not given out the task.
    pub fn finish(&mut self, task: Task) {
        let serial = task.serial;
        self.updating.take_if(|updating| *updating == serial);
        match &task.work {
            Work::Run(writer) if writer.stage == Stage::Written => {
                let writing = self.writing.iter_mut().find(|writing| writing.serial == serial);
                writing.expect("a write ends after its start").written = Some(task);
            }
            // The run's drive was lost before the rename. The run is written again, and keeps its place.
            Work::Run(writer) if writer.stage == Stage::Writing => {
                self.writing.push_front(Writing { serial, run: writer.run.clone(), written: None });
                self.ready.push_back(task);
            }
            _ => {
                if let Some(file) = task.written_file() {
                    self.end_write(&file, serial);
                }
            }
        }
    }

    fn next_rename(&mut self) -> Option<Task> {
        let at = self.writing.iter().position(|writing| writing.written.is_some())?;
        if at > 0 && !planted(Bug::RenamedOutOfOrder) {
            return None;
        }
        self.writing.remove(at)?.written
    }

    fn end_write(&mut self, file: &BlockHash, serial: u64) {
        if self.last_writes.get(file) == Some(&serial) {
            self.last_writes.remove(file);
        }
        self.ready.extend(self.reads.remove(&serial).unwrap_or_default());
    }

    /// The last unfinished write of a file that a read may need. Writes end in order, so the read need wait for no other.
    fn awaited_write(&self, read: &Job) -> Option<u64> {
        if self.last_writes.is_empty() {
            return None;
        }
        let last_write = |file: &BlockHash| self.last_writes.get(file).copied();
        match read {
            // A window record is named after its block, and on shared storage each block may be a file of its own.
            Job::ReadBatch(batch) => batch.hashes.iter().chain([&batch.first.location.run.name]).filter_map(last_write).max(),
            Job::Probe(probe) => probe.keys.iter().skip(probe.known_blocks).filter_map(|key| last_write(&key.name)).max(),
            Job::Check | Job::CloseFiles(_) => None,
            other => unreachable!("{other:?} is no read"),
        }
    }
}

/// Whether a task must not start before an earlier write has been renamed.
fn must_follow(task: &Task, write: &RunWrite) -> bool {
    let file = file_of(write);
    match &task.work {
        Work::Update(Job::Remove(_) | Job::RemoveWindows(_) | Job::Truncate(..)) if planted(Bug::RemovalOvertakesWrite) => false,
        Work::Update(Job::Remove(keys) | Job::RemoveWindows(keys)) => keys.contains(&file),
        Work::Update(Job::Truncate(_, location)) => location.run == file,
        Work::Update(Job::Touch(key, _)) => *key == file,
        Work::Update(Job::TouchShared(group, _, windows, _)) => group.first == file || windows.contains(&file),
        // On shared storage the later write adds only what the earlier one has left out.
        Work::Run(next) => next.run.key == file && next.run.pages == write.pages,
        _ => true,
    }
}
