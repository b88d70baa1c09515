//! The files of runs (`millrace_core::tier::run`). The run of a draft head's pages has the same name, and no trailer.

use std::fs::{self, File};
use std::io::{self, ErrorKind, Write};
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};
use std::time::{Duration, SystemTime};

use millrace_core::ids::BlockHash;
use millrace_core::tier::record::{ALIGN, Format};
use millrace_core::tier::run::{self, FoundRun, Location};
use millrace_core::tier::shared::window_file;
use millrace_core::tier::{Found, Key, Medium};

use super::super::files::{create, is_gone, remove, unless_full};
use super::{Buffer, Directory, each_record, path, stamp_us};

/// Files that a listing reads at a time.
const LISTERS: usize = 16;

/// A file that is being written under a temporary name. It is deleted unless it is [renamed](Directory::commit).
pub(in crate::serve::storage) struct Temporary {
    path: PathBuf,
    format: Format,
}

impl Drop for Temporary {
    fn drop(&mut self) {
        if !self.path.as_os_str().is_empty() {
            let _ = fs::remove_file(&self.path);
        }
    }
}

/// Appends records of any length to a file, in the whole pages that direct I/O needs.
pub(in crate::serve::storage) struct Appender<'a> {
    file: File,
    temporary: Temporary,
    buffer: &'a mut Buffer,
    buffered: usize,
    written: u64,
    syncs: bool,
}

impl Appender<'_> {
    /// Appends what `fill` makes of so many bytes, unless it returns false. The buffer has room for them and a page more.
    pub fn append(&mut self, bytes: usize, fill: impl FnOnce(&mut [u8]) -> bool) -> io::Result<bool> {
        if self.buffered + bytes > self.buffer.len() {
            let whole = self.buffered / ALIGN * ALIGN;
            self.file.write_all(&self.buffer[..whole])?;
            self.buffer.copy_within(whole..self.buffered, 0);
            (self.buffered, self.written) = (self.buffered - whole, self.written + whole as u64);
        }
        let is_filled = fill(&mut self.buffer[self.buffered..][..bytes]);
        self.buffered += if is_filled { bytes } else { 0 };
        Ok(is_filled)
    }

    pub fn finish(mut self, keep_us: u64) -> io::Result<Temporary> {
        let padded = self.buffered.next_multiple_of(ALIGN);
        // The buffer's earlier contents may be another tenant's.
        self.buffer[self.buffered..padded].fill(0);
        self.file.write_all(&self.buffer[..padded])?;
        if padded > self.buffered {
            self.file.set_len(self.written + self.buffered as u64)?;
        }
        if self.syncs {
            self.file.sync_data()?;
        }
        if keep_us > 0 {
            self.file.set_modified(SystemTime::now() + Duration::from_micros(keep_us))?;
        }
        Ok(self.temporary)
    }
}

impl Directory {
    /// Begins a file of such records. `serial` tells it from the others that are being written.
    pub(in crate::serve::storage) fn append<'a>(
        &self,
        format: &Format,
        serial: u64,
        buffer: &'a mut Buffer,
    ) -> io::Result<Appender<'a>> {
        let name = format!("{}-{serial}-{}", self.writer, BlockHash(format.directory()));
        let temporary = Temporary { path: self.temporary().with_file_name(name), format: *format };
        let file = create(self.options().write(true).truncate(true), &temporary.path)?;
        Ok(Appender { file, temporary, buffer, buffered: 0, written: 0, syncs: self.syncs() })
    }

    /// Gives a finished file the name of its first record.
    pub(in crate::serve::storage) fn commit(&self, mut temporary: Temporary, key: &Key) -> io::Result<()> {
        self.rename(&temporary.path, &temporary.format, key).map(|()| temporary.path.clear())
    }

    /// Overwrites a record of a run with the one in a finished file. False if the run is not here, or is too short.
    pub(in crate::serve::storage) fn patch(&self, temporary: &Temporary, location: Location) -> io::Result<bool> {
        let file = match File::options().write(true).open(path(&self.model_of(&temporary.format), &location.run)) {
            Err(error) if is_gone(&error) => return Ok(false),
            file => file?,
        };
        let (record, metadata) = (fs::read(&temporary.path)?, file.metadata()?);
        let offset = u64::from(location.index) * record.len() as u64;
        if offset + record.len() as u64 > metadata.len() {
            return Ok(false);
        }
        file.write_all_at(&record, offset)?;
        let _ = file.set_modified(metadata.modified()?);
        Ok(true)
    }

    /// Reads some `parts` of a record of so many bytes, in the file that is named after `key`. The rest of the result is undefined.
    pub(in crate::serve::storage) fn read_at<'a>(
        &self,
        (format, key): (&Format, &Key),
        (index, bytes): (u32, usize),
        parts: &[std::ops::Range<usize>],
        buffer: &'a mut Buffer,
    ) -> io::Result<&'a [u8]> {
        let (file, offset) = (self.options().read(true).open(path(&self.model_of(format), key))?, u64::from(index) * bytes as u64);
        let (skipped, mut filled) = (offset as usize % ALIGN, 0);
        for part in parts {
            let end = skipped + part.end;
            filled = filled.max((skipped + part.start) / ALIGN * ALIGN);
            // A read that ends within a page has reached the end of the file.
            while filled < end {
                match file.read_at(&mut buffer[filled..end.next_multiple_of(ALIGN)], offset - skipped as u64 + filled as u64) {
                    Ok(read) if filled + read < end && (read == 0 || read % ALIGN > 0) => {
                        return Err(ErrorKind::UnexpectedEof.into());
                    }
                    Err(error) if error.kind() == ErrorKind::Interrupted => {}
                    read => filled += read?,
                }
            }
        }
        Ok(&buffer[skipped..][..bytes])
    }

    /// The formats that a run may have, the likeliest first.
    pub(in crate::serve::storage) fn run_formats(&self) -> impl Iterator<Item = &Format> {
        self.formats.iter().rev()
    }

    /// Deletes the records of a run from this one on.
    pub(in crate::serve::storage) fn truncate(&self, Location { run: key, index, .. }: Location) -> io::Result<()> {
        let unless_gone = |result: io::Result<()>| result.or_else(|error| if is_gone(&error) { Ok(()) } else { Err(error) });
        if let Some(head) = &self.head {
            let file = File::options().write(true).open(path(&self.model_of(head), &key));
            unless_gone(file.and_then(|file| file.set_len(file.metadata()?.len().min(u64::from(index) * head.bytes() as u64))))?;
        }
        self.formats
            .iter()
            .try_for_each(|format| unless_gone(keep(&path(&self.model_of(format), &key), format, &key, index as usize).map(drop)))
    }

    pub(in crate::serve::storage) fn remove_windows(&self, keys: &[Key]) -> io::Result<()> {
        let file = |key: &Key| if self.medium == Medium::Shared { window_file(key) } else { *key };
        self.windows
            .iter()
            .try_for_each(|format| keys.iter().try_for_each(|key| remove(&path(&self.model_of(format), &file(key))).map(drop)))
    }

    /// The blocks that have a window record.
    pub(in crate::serve::storage) fn list_windows(&self) -> io::Result<Vec<Key>> {
        self.windows.as_ref().map_or(Ok(Vec::new()), |format| self.keys(format))
    }

    /// All runs. One that a power cut has torn is cut back to its whole records.
    pub(in crate::serve::storage) fn list_runs(&self) -> io::Result<Vec<FoundRun>> {
        let (now, mut runs) = (SystemTime::now(), Vec::new());
        for format in &self.formats {
            let (keys, model) = (self.keys(format)?, self.model_of(format));
            let list = |keys: &[Key]| -> io::Result<Vec<FoundRun>> {
                keys.iter().filter_map(|key| self.found_run(&path(&model, key), format, key, now).transpose()).collect()
            };
            std::thread::scope(|scope| {
                let spawn = |keys| std::thread::Builder::new().name("kv-list".into()).spawn_scoped(scope, move || list(keys));
                for lister in keys.chunks(keys.len().div_ceil(LISTERS).max(64)).map(spawn).collect::<io::Result<Vec<_>>>()? {
                    runs.extend(lister.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
                }
                io::Result::Ok(())
            })?;
        }
        Ok(runs)
    }

    fn keys(&self, format: &Format) -> io::Result<Vec<Key>> {
        let mut keys = Vec::new();
        each_record(&self.model_of(format), |key, _| {
            keys.push(key);
            Ok(())
        })?;
        Ok(keys)
    }

    fn found_run(&self, path: &Path, format: &Format, key: &Key, now: SystemTime) -> io::Result<Option<FoundRun>> {
        let Ok(metadata) = path.metadata() else { return Ok(None) };
        let listed = match metadata.len() {
            bytes if format.allows(bytes) => Some((vec![key.name], bytes)),
            bytes => trailer_of(&File::open(path)?, bytes, format, key)?,
        };
        let is_cut = listed.is_none();
        let (names, record_bytes) = listed.map_or_else(|| keep(path, format, key, run::BLOCKS_MAX), Ok)?;
        if names.is_empty() {
            self.remove_head(key)?;
        }
        let bytes = record_bytes + self.head.map_or(0, |head| head.bytes() as u64);
        let mut run = FoundRun::new(Found::new(*key, bytes, stamp_us(metadata.modified()?, now)), names);
        run.is_cut = is_cut;
        Ok(Some(run))
    }
}

/// A run's blocks and the size of their records, if it ends with an intact trailer.
pub(super) fn read_trailer(file: &File, file_bytes: u64) -> io::Result<Option<(Vec<BlockHash>, u64)>> {
    let mut end = vec![0; run::TRAILER_BYTES_MAX.min(file_bytes as usize)];
    let offset = file_bytes - end.len() as u64;
    file.read_exact_at(&mut end, offset)?;
    Ok(run::read_trailer(&end, file_bytes))
}

fn trailer_of(file: &File, file_bytes: u64, format: &Format, key: &Key) -> io::Result<Option<(Vec<BlockHash>, u64)>> {
    Ok(read_trailer(file, file_bytes)?.filter(|(names, record_bytes)| names[0] == key.name && format.allows(*record_bytes)))
}

/// The leading records that are whole and say that they continue one another.
fn walk(file: &File, file_bytes: u64, format: &Format, key: &Key) -> io::Result<(Vec<BlockHash>, u64)> {
    let (mut names, mut record_bytes, mut start) = (Vec::new(), 0, vec![0; format.page(0).start]);
    while let offset = names.len() as u64 * record_bytes
        && offset + start.len() as u64 <= file_bytes
    {
        file.read_exact_at(&mut start, offset)?;
        let Some((name, bytes)) = format.stated(key.owner, names.last().copied().or(key.parent), &start) else { break };
        let is_expected = if names.is_empty() { name == key.name } else { bytes as u64 == record_bytes };
        if !is_expected || offset + bytes as u64 > file_bytes {
            break;
        }
        record_bytes = bytes as u64;
        names.push(name);
    }
    Ok((names, record_bytes))
}

/// Leaves at most so many records of a run, with their trailer and their stamp, and returns them. A file without any is deleted.
fn keep(path: &Path, format: &Format, key: &Key, blocks_max: usize) -> io::Result<(Vec<BlockHash>, u64)> {
    let file = File::options().read(true).write(true).open(path)?;
    let metadata = file.metadata()?;
    let (mut names, record_bytes) =
        trailer_of(&file, metadata.len(), format, key)?.map_or_else(|| walk(&file, metadata.len(), format, key), Ok)?;
    names.truncate(blocks_max);
    if names.is_empty() {
        return remove(path).map(|_| (names, 0));
    }
    let end = names.len() as u64 * record_bytes;
    file.set_len(end)?;
    unless_full(file.write_all_at(&run::trailer(&names, record_bytes), end))?;
    // Only a file's owner may set its time.
    let _ = file.set_modified(metadata.modified()?);
    Ok((names, record_bytes))
}
