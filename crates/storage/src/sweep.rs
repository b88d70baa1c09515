//! Executes a [`Sweep`] of shared storage, one file at a time. It trims the records of every model that has written there.

use std::io;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use millrace_scheduler::tier::shared::{self, window_file};
use millrace_scheduler::tier::{Found, Key, Quotas, Step, Sweep, Usage, Want};
use millrace_types::message::Evict;
use millrace_types::tier::{Cause, Deleted};

use crate::directory::{Directory, RecordFiles, blocks_of, names, remove_blocks, shifted, stamp_us};
use crate::file_system::{is_gone, unless_full};
use crate::{Access, Driver, FileKind};

/// A writer's file, or a temporary file, belongs to a dead process once it is this old.
const ABANDONED: Duration = Duration::from_secs(900);

pub(crate) struct Sweeper {
    pub deleted: Deleted,
    bytes_max: u64,
    quotas: Quotas,
    evictions: Vec<Evict>,
    /// `None` before the first step.
    running: Option<Running>,
}

struct Running {
    sweep: Sweep,
    /// The sweep knows a model by its position here.
    models: Vec<PathBuf>,
    /// All stamps count from this time, which is by the storage's clock.
    start: SystemTime,
    /// During a listing: the model that is being listed, and its files.
    listing: Option<(usize, RecordFiles)>,
}

impl Sweeper {
    pub fn new(bytes_max: u64, quotas: Quotas, evictions: Vec<Evict>) -> Self {
        Self { deleted: Deleted::default(), bytes_max, quotas, evictions, running: None }
    }

    /// Lists, deletes or stamps one file. Returns the result after the last.
    pub fn step(&mut self, driver: &Driver) -> Option<Result<Usage, String>> {
        let mut result = match &mut self.running {
            Some(running) => running.step(driver.shared(), &mut self.deleted),
            None => self.begin(driver).map(|()| None),
        };
        if !self.evictions.is_empty() {
            // Under an empty mount point an eviction finds nothing to delete, and the mount may be back before the last step.
            result = driver.shared().check_claim().and(result);
        }
        if let (Ok(Some(_)), Some(running)) = (&result, &self.running) {
            *driver.swept_bytes.lock() = running.sweep.bytes_by_tenant().collect();
        }
        result.map_err(|error| driver.shared().explain(&error)).transpose()
    }

    fn begin(&mut self, driver: &Driver) -> io::Result<()> {
        let directory = driver.shared();
        directory.check_claim()?;
        self.widen_evictions(directory)?;
        unless_full(register_writer(directory))?;
        let mut sweep = Sweep::new(self.bytes_max, self.quotas.clone(), &self.evictions);
        if let Some(records) = driver.config.sweep_window {
            sweep = sweep.with_window(records);
        }
        self.running = Some(Running { sweep, models: directory.all_models()?, start: directory.now(), listing: None });
        Ok(())
    }

    /// Adds the runs, of any model, inside which an evicted prompt ends.
    fn widen_evictions(&mut self, directory: &Directory) -> io::Result<()> {
        if !self.evictions.iter().any(|what| matches!(what, Evict::Prompt(_))) {
            return Ok(());
        }
        let mut more = Vec::new();
        for model in directory.all_models()? {
            let mut files = RecordFiles::new(&directory.fs, &model)?;
            while let Some(key) = files.next_key()? {
                more.extend(shared::widen(&self.evictions, &key, || blocks_of(&*directory.fs, &names::record_path(&model, &key))));
            }
        }
        self.evictions.append(&mut more);
        Ok(())
    }
}

impl Running {
    fn step(&mut self, directory: &Directory, deleted: &mut Deleted) -> io::Result<Option<Usage>> {
        if let Some((model, files)) = &mut self.listing {
            let model = *model;
            match files.next_key()? {
                Some(key) => self.listed(directory, model, &key, deleted)?,
                None => self.list_model(directory, model + 1)?,
            }
            return Ok(None);
        }
        match self.sweep.poll() {
            Step::List => self.list_model(directory, 0)?,
            Step::Remove(model, key, cause) => deleted.count(cause, self.remove(directory, model as usize, &key, cause)?),
            Step::Stamp(model, key, stamp_us) => {
                let path = names::record_path(&self.models[model as usize], &key);
                // One file that cannot be stamped must not take the tier down.
                let _ = directory.fs.stamp(&path, shifted(self.start, stamp_us), self.start);
            }
            Step::Done(mut usage) => {
                usage.blocks = directory.tidy(&self.models, usage.blocks)?;
                remove_abandoned(directory, &directory.root().join("tmp"), self.start)?;
                usage.writers = remove_abandoned(directory, &directory.root().join("writers"), self.start)?;
                usage.deleted = *deleted;
                return Ok(Some(usage));
            }
        }
        Ok(None)
    }

    /// Begins the listing of a model. After the last model, ends the listing.
    fn list_model(&mut self, directory: &Directory, model: usize) -> io::Result<()> {
        self.listing = match self.models.get(model) {
            Some(path) => Some((model, RecordFiles::new(&directory.fs, path)?)),
            None => None,
        };
        Ok(())
    }

    fn listed(&mut self, directory: &Directory, model: usize, key: &Key, deleted: &mut Deleted) -> io::Result<()> {
        match self.sweep.listed(key) {
            Want::Metadata => {
                let path = names::record_path(&self.models[model], key);
                match directory.fs.metadata(&path) {
                    Ok(metadata) => {
                        let found =
                            Found { key: *key, bytes: metadata.bytes.max(1), stamp_us: stamp_us(metadata.modified, self.start) };
                        self.sweep.found(model as u32, &found);
                    }
                    Err(error) if is_gone(&error) => {}
                    Err(_) => {
                        // No sweep could ever count or evict this file.
                        directory.probe()?;
                        let _ = directory.fs.remove(&path);
                    }
                }
            }
            Want::Blocks => {
                if let Some(blocks) = blocks_of(&*directory.fs, &names::record_path(&self.models[model], key)) {
                    self.sweep.found_run(key, &blocks);
                }
            }
            Want::Removal => deleted.count(Cause::Operator, remove_blocks(&*directory.fs, &self.models[model], key)?.len() as u64),
            _ => {}
        }
        Ok(())
    }

    /// Deletes a file, and returns the number of its blocks.
    fn remove(&self, directory: &Directory, model: usize, key: &Key, cause: Cause) -> io::Result<u64> {
        if cause == Cause::Operator && self.models.len() > 1 {
            self.remove_other_records(directory, model, key)?;
        }
        Ok(remove_blocks(&*directory.fs, &self.models[model], key)?.len() as u64)
    }

    /// A file's blocks may have records in another format too, or of draft heads or windows, and a sweep evicts each hash once.
    /// These go first, because after a crash only the file itself leads to them.
    fn remove_other_records(&self, directory: &Directory, model: usize, key: &Key) -> io::Result<()> {
        let own = names::record_path(&self.models[model], key);
        let hashes = blocks_of(&*directory.fs, &own).unwrap_or_else(|| vec![key.name]);
        let windows = hashes.into_iter().map(|hash| window_file(&Key::new(key.owner, None, hash)));
        for file in windows.chain([*key]) {
            for model in &self.models {
                let path = names::record_path(model, &file);
                if path != own {
                    directory.fs.remove(&path)?;
                }
            }
        }
        Ok(())
    }
}

/// Shows the other writers that this process takes a part of the storage.
fn register_writer(directory: &Directory) -> io::Result<()> {
    directory.fs.make_directory(&directory.root().join("writers"))?;
    let began = directory.fs.now();
    directory.fs.open(&directory.writer_file(), Access::Truncate, false)?.append(b"\n")?;
    directory.read_clock(&directory.writer_file(), began);
    Ok(())
}

/// Deletes the files of dead processes in `path`, and returns how many entries are left.
fn remove_abandoned(directory: &Directory, path: &Path, now: SystemTime) -> io::Result<u32> {
    let mut left = 0;
    for file in directory.fs.entries(path)? {
        let is_abandoned = directory.fs.metadata(&file).is_ok_and(|metadata| {
            metadata.kind == FileKind::File && now.duration_since(metadata.modified).is_ok_and(|age| age > ABANDONED)
        });
        if is_abandoned {
            directory.fs.remove(&file)?;
        } else {
            left += 1;
        }
    }
    Ok(left)
}
