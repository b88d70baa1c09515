//! A job on its way through the driver.

use millrace_scheduler::tier::{Done, Job, Medium, Read};
use millrace_types::ids::BlockHash;
use millrace_types::tier::Deleted;

use crate::plain::PlainWriter;
use crate::sweep::Sweeper;
use crate::write::{RunWriter, Stage};
use crate::{Driver, Pool};

/// The group of threads that runs a task.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Lane {
    /// Reads and probes.
    Read,
    /// Copies runs into temporary files.
    Write,
    /// Renames, deletes and all else that takes effect in order. [`crate::Order`] gives out one such task at a time.
    Update,
    /// Sweeps and checks of lost drives, which must not hold up the updates.
    Background,
}

impl Lane {
    /// All lanes, in the order of their discriminants.
    pub const ALL: [Self; 4] = [Self::Read, Self::Write, Self::Update, Self::Background];

    /// How many of the lane's tasks a tier with so many drives runs at a time.
    #[must_use]
    pub const fn threads(self, drives: usize) -> usize {
        match self {
            Self::Read => 8 * drives,
            Self::Write => 4 * drives,
            Self::Update | Self::Background => 1,
        }
    }
}

/// A job with the state of its execution.
pub struct Task {
    pub(crate) serial: u64,
    pub(crate) work: Work,
}

pub(crate) enum Work {
    Read(Job),
    Update(Job),
    Plain(Box<PlainWriter>),
    /// This task is given out twice: to write its files, and to rename them.
    Run(Box<RunWriter>),
    Sweep(Box<Sweeper>),
    CheckDrives,
}

impl Task {
    /// The task's position among those that its driver has prepared.
    #[must_use]
    pub const fn serial(&self) -> u64 {
        self.serial
    }

    /// Where the task runs next.
    #[must_use]
    pub fn lane(&self) -> Lane {
        match &self.work {
            Work::Read(_) => Lane::Read,
            Work::Run(writer) if writer.stage == Stage::Writing => Lane::Write,
            Work::Update(_) | Work::Plain(_) | Work::Run(_) => Lane::Update,
            Work::Sweep(_) | Work::CheckDrives => Lane::Background,
        }
    }

    /// Does the next part of the task, such as one write call. Returns true when the task is due for [`crate::Order::finish`].
    pub fn step(&mut self, driver: &Driver, pool: &dyn Pool) -> bool {
        let done = match &mut self.work {
            Work::Read(job) => Some(driver.read(job, pool)),
            Work::Update(job) => Some(driver.update(job)),
            Work::Plain(writer) => Some(writer.store(driver)),
            Work::Run(writer) if writer.stage == Stage::Writing => return writer.write(driver, pool),
            Work::Run(writer) => writer.commit(driver),
            Work::Sweep(sweeper) => match sweeper.step(driver) {
                Some(result) => Some(Done::Swept(result)),
                None => return false,
            },
            Work::CheckDrives => Some(Done::DrivesChecked(driver.drives.has_returned())),
        };
        if let Some(done) = done {
            if may_hide_a_lost_mount(driver.config.medium, &done) {
                driver.drives.report_if_gone();
            }
            driver.reporter.send(done);
        }
        true
    }

    /// The job of a read or a probe.
    #[must_use]
    pub const fn read_job(&self) -> Option<&Job> {
        if let Work::Read(job) = &self.work { Some(job) } else { None }
    }

    /// What a sweep has deleted so far.
    #[must_use]
    pub fn swept(&self) -> Option<Deleted> {
        if let Work::Sweep(sweeper) = &self.work { Some(sweeper.deleted) } else { None }
    }

    /// The block hash that names the file which a write makes or changes.
    pub(crate) fn written_file(&self) -> Option<BlockHash> {
        match &self.work {
            Work::Plain(writer) => Some(writer.write.key.name),
            Work::Run(writer) => Some(crate::write::file_of(&writer.run).name),
            _ => None,
        }
    }
}

/// Whether a job could have ended like this because its storage is gone. On shared storage a missing file is no error.
fn may_hide_a_lost_mount(medium: Medium, done: &Done) -> bool {
    match done {
        Done::Touched(Err(_)) => true,
        Done::Opened(_) | Done::FilesClosed => false,
        Done::ReadBatch(_, reads) if reads.iter().all(Read::is_intact) => false,
        _ => matches!(medium, Medium::Shared),
    }
}
