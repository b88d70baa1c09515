//! The writes of runs, and the other jobs of a disk, which has one or more directories.
//! Several threads copy and write, and one renames in order.

use std::collections::VecDeque;
use std::io::{self, ErrorKind};
use std::ops::Range;
use std::sync::Arc;
use std::sync::mpsc::{Receiver, Sender};

use millrace_core::ids::BlockHash;
use millrace_core::tier::record::{ALIGN, Format};
use millrace_core::tier::run::{self, RunPages, RunRead, RunWrite, Slice};
use millrace_core::tier::{Done, Job, Key, Medium, Opened, Read};
use parking_lot::Mutex;

use super::directory::{Buffer, Directory, Temporary};
use super::{Records, Tier, files};

/// A run of up to this size is copied at once, which takes the event loop about 0.1 ms. A small pool then cannot evict it first.
const COPIED_AT_ONCE_BYTES_MAX: usize = 1 << 20;
/// Smaller records are gathered into writes of this size.
const WRITE_BYTES_MIN: usize = 4 << 20;

/// For the thread that keeps the order.
#[expect(clippy::large_enum_variant, reason = "most updates are jobs")]
pub(super) enum Update {
    /// With the copy of a plain record.
    Job(Job, Option<Records>),
    Write(Write),
    /// The files of the write with this serial number.
    Written(u64, io::Result<Vec<Written>>),
}

/// A run on its way to a writer.
pub(super) struct Write {
    pub run: Arc<RunWrite>,
    /// The records of each [part](Tier::parts), if they were copied at once.
    copies: Option<Vec<Vec<u8>>>,
    result: Sender<Update>,
}

/// One run, under temporary names.
pub(super) struct Written {
    /// Positions among the blocks of the write: those that it was to have, and how many of them it has.
    pub wanted: Range<usize>,
    pub blocks: usize,
    pub files: Vec<Temporary>,
}

/// The records of one file: their format, which of the block's pages they begin with, and which they have.
struct Part {
    format: Format,
    first_page: u16,
    has_page: Vec<bool>,
}

impl Part {
    fn record_bytes(&self) -> usize {
        self.format.bytes_with(self.has_page.iter().filter(|has| **has).count() as u16)
    }
}

impl Tier {
    /// Runs on the event loop.
    pub(super) fn begin_run(&self, run: Arc<RunWrite>, result: Sender<Update>) -> Write {
        let parts = self.parts(run.pages);
        let copy = |part: &Part| {
            let mut records = vec![0; part.record_bytes() * run.blocks.len()];
            records.chunks_mut(part.record_bytes()).enumerate().for_each(|(at, record)| self.copy_record(&run, at, part, record));
            records
        };
        let is_small = parts.iter().map(Part::record_bytes).sum::<usize>() * run.blocks.len() <= COPIED_AT_ONCE_BYTES_MAX;
        self.begin_writing(file_of(&run).name);
        Write { copies: is_small.then(|| parts.iter().map(copy).collect()), run, result }
    }

    /// A job waits only for the writes before it that it concerns, so that deletions do not keep writes from running together.
    pub(super) fn run_in_order(&self, updates: &Receiver<Update>, writers: &Sender<(u64, Write)>, sweeps: &Sender<Job>) {
        let (mut waiting, mut serial) = (VecDeque::new(), 0);
        let mut writing: VecDeque<(u64, Arc<RunWrite>, Option<_>)> = VecDeque::new();
        for update in updates {
            match update {
                Update::Written(done, result) => writing
                    .iter_mut()
                    .filter(|(serial, ..)| *serial == done)
                    .zip([result])
                    .for_each(|(write, result)| write.2 = Some(result)),
                other => waiting.push_back(other),
            }
            while let Some((_, run, Some(result))) = writing.pop_front_if(|(.., result)| result.is_some()) {
                self.report(Some(self.commit(&run, result)));
            }
            while let Some(next) = waiting.pop_front_if(|next| !writing.iter().any(|(_, run, _)| must_follow(next, run))) {
                match next {
                    Update::Write(write) => {
                        serial += 1;
                        writing.push_back((serial, write.run.clone(), None));
                        drop(writers.send((serial, write)));
                    }
                    // A sweep starts after the writes before it, and does not hold up those after it.
                    Update::Job(job @ Job::Sweep(..), _) => drop(sweeps.send(job)),
                    Update::Job(job, records) => self.report(self.update(job, records)),
                    Update::Written(..) => {}
                }
            }
        }
    }

    pub(super) fn run_writes(&self, writes: &Mutex<Receiver<(u64, Write)>>) {
        let mut buffer = self.run_buffer(WRITE_BYTES_MIN);
        for (serial, write) in std::iter::from_fn(|| writes.lock().recv().ok()) {
            let runs = if self.medium == Medium::Shared {
                self.shared_runs(&write.run)
            } else {
                Vec::from_iter(Some(0..write.run.blocks.len()))
            };
            let written = runs.into_iter().map(|blocks| self.write_run(&write, blocks, serial, &mut buffer)).collect();
            drop(write.result.send(Update::Written(serial, written)));
        }
    }

    /// Room for any record, wherever it begins within a page.
    pub(super) fn run_buffer(&self, bytes_min: usize) -> Buffer {
        let formats = self.directory().run_formats().chain(self.directory().head());
        Buffer::new(formats.map(Format::bytes).fold(bytes_min, usize::max).next_multiple_of(ALIGN) + ALIGN)
    }

    /// Lists all drives and builds their index.
    pub(super) fn open_disk(&self) -> Result<Opened, String> {
        let (mut runs, mut windows, mut marks) = (Vec::new(), Vec::new(), Vec::new());
        for drive in &self.directories {
            let listed = (|| io::Result::Ok((drive.open()?.mark, drive.list_runs()?, drive.list_windows()?)))();
            let (mark, own_runs, own_windows) = listed.map_err(|error| drive.explain(&error))?;
            // A drive that has just been added has missed no eviction.
            marks.push((own_runs.is_empty(), mark));
            runs.extend(own_runs);
            windows.extend(own_windows);
        }
        let mut opened = Opened::default();
        opened.mark = marks.into_iter().min().map_or(0, |(_, mark)| mark);
        opened.index_runs(runs, windows, self.window_record_bytes);
        Ok(opened)
    }

    pub(super) fn read_run(&self, read: &RunRead, buffer: &mut Buffer) -> Read {
        let (first, main) = (self.directory(), read.location);
        self.await_writes(&main.run.name);
        let bytes = main.record_bytes as usize - first.head().map_or(0, Format::bytes);
        let formats = first.run_formats().filter(|format| format.allows(bytes as u64));
        let mut tries = formats.map(|format| self.load(read, (format, 0), (&main.run, main.index, bytes), buffer));
        let result = tries.find(|result| *result != Read::Missing).unwrap_or(Read::Missing);
        if !is_last_read(&result) {
            return result;
        }
        // A block without its head's pages only drafts worse.
        if let Some(head) = first.head() {
            self.load(read, (head, first.format().layers()), (&main.run, main.index, head.bytes()), buffer);
        }
        let Some(windows) = first.window_format().filter(|_| read.window) else {
            return if self.is_bare(bytes as u64) { Read::Bare } else { result };
        };
        self.await_writes(&read.key.name);
        match self.load(read, (windows, 0), (&read.key, 0, self.window_record_bytes as usize), buffer) {
            Read::Hit => Read::Hit,
            _ => Read::WindowLost,
        }
    }

    /// Verifies record `index` of a file, and copies it through the gate as the pages from `first_page` on.
    pub(super) fn load(
        &self,
        read: &RunRead,
        (format, first_page): (&Format, u16),
        (file, index, bytes): (&Key, u32, usize),
        buffer: &mut Buffer,
    ) -> Read {
        let slice = if first_page == 0 && bytes == format.bytes() && !read.window { read.slice } else { Slice::WHOLE };
        let (pages, header) = (slice.pages(format.layers()), 0..format.page(0).start);
        let end = if slice.is_last() { bytes } else { format.page(pages.end).start };
        let parts = if pages.start == 0 { [0..0, 0..end] } else { [header, format.page(pages.start).start..end] };
        for drive in self.drives_for(&file.name) {
            let record = match drive.read_at((format, file), (index, bytes), &parts, buffer) {
                Err(error) if files::is_gone(&error) => continue,
                Err(error) if error.kind() == ErrorKind::UnexpectedEof => return Read::Missing,
                Err(error) => return Read::Failed(drive.explain(&error)),
                Ok(record) => record,
            };
            self.throttle.iter().for_each(|throttle| throttle.wait(parts[0].len() + parts[1].len()));
            if !self.context.place_record(
                (read.gate, read.generation, read.block),
                (format, first_page),
                (&read.key, record, pages),
            ) {
                tracing::warn!(tier = self.medium.as_str(), block = %read.key.name, "a KV record is damaged");
                return Read::Damaged;
            }

            return if slice == Slice::WHOLE { Read::Hit } else { Read::Part(slice) };
        }
        Read::Missing
    }

    /// All drives, beginning with the one that a file of this name is written to. It is elsewhere if the drives have changed.
    fn drives_for(&self, name: &BlockHash) -> impl Iterator<Item = &Directory> {
        let (later, first) = self.directories.split_at((u128::from_le_bytes(name.0) % self.directories.len() as u128) as usize);
        first.iter().chain(later)
    }

    /// The files of a run. A head's comes last, so that it never exists without the model's.
    fn parts(&self, pages: RunPages) -> Vec<Part> {
        let (directory, is_window) = (self.directory(), pages == RunPages::Window);
        let (format, head_format) = directory.written_run_formats();
        let format = directory.window_format().filter(|_| is_window).copied().unwrap_or(format);
        let is_windowed = |page| self.windows.as_ref().is_some_and(|windows| windows.layers()[page]);
        let model = Part {
            format,
            first_page: 0,
            has_page: (0..format.layers().into()).map(|page| is_windowed(page) == is_window).collect(),
        };
        let head = |head: &Format| Part { format: *head, first_page: format.layers(), has_page: vec![true; head.layers().into()] };
        [model].into_iter().chain(head_format.as_ref().filter(|_| !is_window).map(head)).collect()
    }

    fn copy_record(&self, run: &RunWrite, at: usize, part: &Part, record: &mut [u8]) {
        let (name, slot) = run.blocks[at];
        part.format.fill(&name, record, |page| {
            let (slab, index) = self.context.pages.find(part.first_page + page);
            part.has_page[usize::from(page)].then(|| slab.read(slot.0 as usize, index))
        });
    }

    fn write_run(
        &self,
        Write { run, copies, .. }: &Write,
        wanted: Range<usize>,
        serial: u64,
        buffer: &mut Buffer,
    ) -> io::Result<Written> {
        let drive = self.drives_for(&run.key.name).next().expect("a disk has a directory");
        let (first, mut written) = (wanted.start, Written { blocks: wanted.len(), wanted, files: Vec::new() });
        let serial = serial * run::BLOCKS_MAX as u64 + first as u64;
        for (number, part) in self.parts(run.pages).iter().enumerate() {
            let (mut file, bytes, mut blocks) = (drive.append(&part.format, serial, buffer)?, part.record_bytes(), 0);
            let fill = |at: usize, record: &mut [u8]| {
                match copies {
                    Some(copies) => record.copy_from_slice(&copies[number][at * bytes..][..bytes]),
                    None => self.copy_record(run, at, part, record),
                }
                part.format.seal(&run.key_at(at), record);
                copies.is_some() || run.is_valid(at)
            };
            while blocks < written.blocks && file.append(bytes, |record| fill(first + blocks, record))? {
                blocks += 1;
            }
            if number == 0 {
                let trailer =
                    run::trailer(&Vec::from_iter(run.blocks[first..][..blocks].iter().map(|(name, _)| *name)), bytes as u64);
                file.append(trailer.len(), |end| {
                    end.copy_from_slice(&trailer);
                    true
                })?;
                written.blocks = blocks;
            }
            if blocks > 0 {
                written.files.push(file.finish(run.keep_us)?);
            }
        }
        Ok(written)
    }

    fn commit(&self, run: &RunWrite, written: io::Result<Vec<Written>>) -> Done {
        let (key, drive) = (run.key, self.drives_for(&run.key.name).next().expect("a disk has a directory"));
        let result = written.and_then(|written| match self.medium {
            Medium::Shared => self.commit_shared(run, written).map(|added| Done::WrittenShared(Ok(added))),
            _ => written
                .into_iter()
                .map(|own| self.commit_to(drive, run, own))
                .sum::<io::Result<usize>>()
                .map(|blocks| Done::WrittenRun(Ok(blocks))),
        });
        self.end_writing(file_of(run).name);
        result.unwrap_or_else(|error| match self.medium {
            _ if files::is_full(&error) => self.full(key, drive.explain(&error)),
            Medium::Shared => Done::WrittenShared(Err(drive.explain(&error))),
            _ => Done::WrittenRun(Err(drive.explain(&error))),
        })
    }

    /// Returns the blocks that are stored.
    fn commit_to(&self, drive: &Directory, run: &RunWrite, Written { blocks, files, .. }: Written) -> io::Result<usize> {
        let Some(location) = run.replaces else {
            return files.into_iter().try_for_each(|file| drive.commit(file, &run.key)).map(|()| blocks);
        };
        let patch = |file| self.directories.iter().try_fold(false, |found, drive| Ok(drive.patch(file, location)? || found));
        // The model's record decides.
        Ok(files.iter().map(patch).collect::<io::Result<Vec<bool>>>()?.first().map_or(0, |found| usize::from(*found)))
    }
}

/// Whether a read has brought the last of a record's pages.
pub(super) const fn is_last_read(result: &Read) -> bool {
    matches!(result, Read::Hit) || matches!(result, Read::Part(slice) if slice.is_last())
}

/// The record that names the file which a write makes or changes.
fn file_of(run: &RunWrite) -> Key {
    run.replaces.map_or(run.key, |location| location.run)
}

/// Whether an update has to wait for a write. Writes end in their order anyway.
fn must_follow(update: &Update, write: &RunWrite) -> bool {
    let file = file_of(write);
    match update {
        Update::Job(Job::Remove(keys) | Job::RemoveWindows(keys), _) => keys.contains(&file),
        Update::Job(Job::Truncate(_, location), _) => location.run == file,
        Update::Job(Job::Touch(key, _), _) => *key == file,
        Update::Job(Job::TouchShared(group, _, windows, _), _) => group.first == file || windows.contains(&file),
        Update::Job(..) => true,
        // On shared storage it writes only what the earlier one has left.
        Update::Write(next) => next.run.key == file && next.run.pages == write.pages,
        Update::Written(..) => false,
    }
}
