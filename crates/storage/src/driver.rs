//! The driver of one tier: its settings, what its tasks share, and the jobs that take effect one after another.

use std::collections::{BTreeMap, BTreeSet};
use std::io::{self, ErrorKind};
use std::path::PathBuf;
use std::sync::atomic::{AtomicU64, Ordering::Relaxed};
use std::sync::{Arc, Once};

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::{Done, Job, Key, Medium};
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::layout::Windows;
use parking_lot::Mutex;

use crate::buffer::Buffers;
use crate::directory::Directory;
use crate::drives::{Diagnosis, Drives};
use crate::formats::Formats;
use crate::open_files::OpenFiles;
use crate::plain::PlainWriter;
use crate::report::Reporter;
use crate::sweep::Sweeper;
use crate::task::Work;
use crate::write::RunWriter;
use crate::{FileSystem, Pool, Task};

/// The settings of a tier's driver.
#[derive(Clone, Debug)]
pub struct Config {
    /// The kind of storage.
    pub medium: Medium,
    /// The directory on each drive. Shared storage has one.
    pub paths: Vec<PathBuf>,
    /// With `Some`, each drive has so many directories, and the driver takes the first that no other process has.
    pub slots: Option<u16>,
    /// The format of the model's records.
    pub format: Format,
    /// The format of a draft head's records.
    pub head: Option<Format>,
    /// The model's sliding windows or recurrent states.
    pub windows: Option<Windows>,
    /// The engine's [weight format](millrace_types::engine::EngineInfo::weight_format).
    pub weight_format: Option<String>,
    /// The records of a run on shared storage.
    pub group_blocks: usize,
    /// The tier's size. The driver warns if the file system is smaller.
    pub bytes_max: u64,
    /// A number that no other running process on this storage has.
    pub writer_id: u64,
    /// [`Driver::prepare`] copies a run of up to this size, so that a small pool cannot evict it first.
    pub copied_at_once_bytes_max: usize,
    /// Smaller records are gathered into write calls of this size.
    pub write_bytes_min: usize,
    /// Replaces the number of files that a sweep keeps in memory.
    pub sweep_window: Option<usize>,
    /// The files that loads keep open until [`Job::CloseFiles`]. With 0, every read opens its file.
    pub open_files_max: usize,
    /// Whether a disk stores its runs [by layer](crate::layered). It must be the same in all processes of a model.
    pub stores_by_layer: bool,
}

impl Config {
    /// The settings for a model that has neither windows nor a draft head.
    #[must_use]
    pub const fn new(medium: Medium, paths: Vec<PathBuf>, format: Format, writer_id: u64) -> Self {
        Self {
            medium,
            paths,
            slots: None,
            format,
            head: None,
            windows: None,
            weight_format: None,
            group_blocks: 1,
            bytes_max: 0,
            writer_id,
            // The copy takes the event loop about 0.1 ms.
            copied_at_once_bytes_max: 1 << 20,
            write_bytes_min: 4 << 20,
            sweep_window: None,
            open_files_max: 0,
            stores_by_layer: false,
        }
    }
}

/// A drive whose directory another process has locked.
#[derive(Debug)]
pub struct BusyDrive {
    /// The drive's position in [`Config::paths`].
    pub drive: usize,
    /// The directory and the reason.
    pub message: String,
}

/// Executes the jobs of one tier. Any number of threads may use it at once.
pub struct Driver {
    pub(crate) config: Config,
    pub(crate) formats: Arc<Formats>,
    pub(crate) drives: Drives,
    pub(crate) reporter: Arc<Reporter>,
    pub(crate) buffers: Buffers,
    pub(crate) open_files: OpenFiles,
    /// The runs on shared storage that the next write of their group replaces.
    pub(crate) damaged_runs: Mutex<BTreeSet<Key>>,
    /// The blocks that writes have left out, each with the serial number of the first task that was prepared afterwards.
    pub(crate) left_out: Mutex<BTreeMap<BlockHash, u64>>,
    /// The bytes of each tenant that the last sweep left on shared storage.
    pub(crate) swept_bytes: Mutex<Vec<(Owner, u64)>>,
    pub(crate) size_warning: Once,
    full_warning: Once,
    pub(crate) next_serial: AtomicU64,
}

impl Driver {
    /// A driver that passes every [`Done`] to `report`. It touches no file yet.
    ///
    /// # Panics
    /// If `config` has no path.
    #[must_use]
    pub fn new(config: Config, fs: Arc<dyn FileSystem>, report: Box<dyn Fn(Done) + Send + Sync>) -> Self {
        assert!(!config.paths.is_empty(), "a tier has a directory");
        let formats = Arc::new(Formats::new(&config));
        let reporter = Arc::new(Reporter::new(fs.clone(), report));
        let directory = |path: &PathBuf| Directory::new(path, &config, fs.clone(), &formats, &reporter);
        Self {
            drives: Drives::new(config.paths.iter().map(directory).collect(), reporter.clone()),
            open_files: OpenFiles::new(config.open_files_max),
            config,
            formats,
            reporter,
            buffers: Buffers::default(),
            damaged_runs: Mutex::default(),
            left_out: Mutex::default(),
            swept_bytes: Mutex::default(),
            size_warning: Once::new(),
            full_warning: Once::new(),
            next_serial: AtomicU64::new(1),
        }
    }

    /// The bytes of each tenant that the last sweep left on shared storage.
    #[must_use]
    pub fn swept_bytes(&self) -> Vec<(Owner, u64)> {
        self.swept_bytes.lock().clone()
    }

    /// The driver's settings.
    #[must_use]
    pub const fn config(&self) -> &Config {
        &self.config
    }

    /// Locks a disk's drives, and returns those that another process has. Any other error is left to [`Job::Open`].
    #[must_use]
    pub fn claim(&self) -> Vec<BusyDrive> {
        let mut busy = Vec::new();
        for (drive, directory) in self.drives.all().iter().enumerate() {
            if let Err(error) = directory.claim()
                && error.kind() == ErrorKind::WouldBlock
            {
                busy.push(BusyDrive { drive, message: directory.explain(&error) });
            }
        }
        busy
    }

    /// Makes the task of a job, without any I/O. Call it before the node's next output, which may reuse the slots of a write.
    #[must_use]
    pub fn prepare(&self, job: Job, pool: &dyn Pool) -> Task {
        let serial = self.next_serial.fetch_add(1, Relaxed);
        let work = match job {
            _ if job.is_read() => Work::Read(job),
            Job::WriteRun(run) | Job::WriteShared(run) => Work::Run(Box::new(RunWriter::new(self, run, serial, pool))),
            Job::WritePlain(write) => Work::Plain(Box::new(PlainWriter::new(self, write, pool))),
            Job::Sweep(bytes_max, quotas, evictions) => Work::Sweep(Box::new(Sweeper::new(bytes_max, quotas, evictions))),
            Job::CheckDrives => Work::CheckDrives,
            job => Work::Update(job),
        };
        Task { serial, work }
    }

    /// Executes a job that takes effect in order and copies nothing from the pool.
    pub(crate) fn update(&self, job: &Job) -> Done {
        match job {
            Job::Open => Done::Opened(self.open()),
            Job::Touch(key, keep_us) => Done::Touched(self.touch(|directory| directory.touch(key, *keep_us))),
            Job::TouchShared(group, at, windows, keep_us) => {
                Done::Touched(self.touch(|_| self.touch_in_group(group, *at, windows, *keep_us)))
            }
            Job::Remove(keys) => Done::Removed(keys.clone(), self.delete(|directory| directory.remove(keys))),
            Job::RemoveWindows(keys) => Done::Removed(keys.clone(), self.delete(|directory| directory.remove_windows(keys))),
            Job::Truncate(key, location) => Done::Removed(vec![*key], self.delete(|directory| directory.truncate(location))),
            Job::Mark(index) => Done::Touched(self.drives.on_each(|directory| directory.mark(*index))),
            other => unreachable!("{other:?} is no update"),
        }
    }

    /// The result of a write that found no space.
    pub(crate) fn full(&self, key: Key, error: String) -> Done {
        let tier = self.config.medium.as_str();
        self.full_warning.call_once(|| tracing::warn!(tier, %error, "the file system is full; evicting the oldest KV records"));
        Done::Full(key, error)
    }

    fn delete(&self, delete: impl Fn(&Directory) -> io::Result<()>) -> Result<(), String> {
        self.drives.on_each(|directory| {
            delete(directory)?;
            // Under an empty mount point every deletion succeeds, and the files come back with the drive.
            directory.check_claim()
        })
    }

    /// A file that cannot be stamped is only evicted sooner, so that is no error while its drive works.
    fn touch(&self, touch: impl Fn(&Directory) -> io::Result<()>) -> Result<(), String> {
        for drive in self.drives.working() {
            if let Err(error) = touch(&self.drives[drive])
                && self.drives.diagnose(drive) == Diagnosis::Down
            {
                return Err(self.drives[drive].explain(&error));
            }
        }
        Ok(())
    }
}
