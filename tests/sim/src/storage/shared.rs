//! The runs of shared storage. Here a run has no trailer, and its records state its blocks.

use millrace_core::identity::Owner;
use millrace_core::ids::BlockHash;
use millrace_core::message::Evict;
use millrace_core::node::NodeInput;
use millrace_core::tier::run::{RunPages, RunRead, RunWrite};
use millrace_core::tier::shared::{self, Added, Files, Group, Plan, window_file};
use millrace_core::tier::{Done, Job, Key, Medium, Read};

use super::{Access, Progress, Storage};

impl Files for Storage {
    fn has(&self, file: &Key) -> bool {
        self.packed.contains(file) && self.shared.contains_key(file)
    }

    fn plain(&self, key: &Key) -> Option<bool> {
        self.shared.get(key).filter(|_| !self.packed.contains(key)).map(|(bytes, _)| Some(bytes.len()) != self.bare_bytes())
    }

    fn has_window(&self, key: &Key) -> bool {
        self.shared.contains_key(&window_file(key))
    }

    fn linked(&self, _: Owner, name: &BlockHash) -> Option<Vec<BlockHash>> {
        self.blocks_of(self.links.get(name)?)
    }
}

impl Storage {
    pub(super) fn probe(&self, keys: &[Key], needs_windows: bool) -> u32 {
        shared::probe(self, keys, self.config.shared_run_blocks, self.windows.as_ref().filter(|_| needs_windows)) as u32
    }

    pub(super) fn widen(&self, evictions: Vec<Evict>) -> Vec<Evict> {
        let more = Vec::from_iter(self.shared.keys().flat_map(|file| shared::widen(&evictions, file, || self.blocks_of(file))));
        [evictions, more].concat()
    }

    pub(super) fn run_on_shared(&mut self, access: &mut Access<'_>, job: Job, result: Result<(), String>) -> Progress {
        let done = match job {
            Job::WriteShared(run) if self.shared.len() >= self.records_max => {
                self.full_writes += 1;
                Done::Full(run.key, "no space left".into())
            }
            Job::WriteShared(run) => Done::WrittenShared(result.map(|()| self.write_shared(access, &run))),
            Job::ReadShared(read, group) => {
                let result = result.map_or_else(Read::Failed, |()| self.read_shared(access, &read, &group));
                Done::Read(read.key, read.gate, read.block, result)
            }
            Job::TouchShared(group, at, windows, keep_us) => {
                let file = group.locate(self, at).map_or(group.key(at), |(file, _)| file);
                for file in windows.iter().map(window_file).chain([file]) {
                    self.shared.entry(file).and_modify(|(_, stamp)| *stamp = access.now.after(keep_us).max(*stamp));
                }
                Done::Touched(Ok(()))
            }
            Job::RemoveWindows(keys) => {
                Done::Removed(keys.clone(), result.map(|()| keys.iter().for_each(|key| _ = self.shared.remove(&window_file(key)))))
            }
            other => panic!("{other:?} is not simulated"),
        };
        access.node.push(NodeInput::StorageDone(Medium::Shared, done));
        Progress::Done
    }

    fn run_record_bytes(&self) -> usize {
        self.bare_bytes().unwrap_or(self.format.bytes())
    }

    /// As its records state them.
    fn blocks_of(&self, file: &Key) -> Option<Vec<BlockHash>> {
        let (bytes, _) = self.shared.get(file).filter(|_| self.packed.contains(file))?;
        let mut parent = file.parent;
        let name = |record| self.format.stated(file.owner, parent, record).map(|(name, _)| *parent.insert(name));
        let names: Vec<_> = bytes.chunks(self.run_record_bytes()).map(name).collect::<Option<_>>()?;
        Some(names).filter(|names| names.len() > 1 && names.last() == Some(&file.name))
    }

    fn write_shared(&mut self, access: &mut Access<'_>, run: &RunWrite) -> Added {
        let group = Group::new(run.key, run.blocks.iter().map(|(name, _)| *name).collect(), self.config.shared_run_blocks);
        let (records, mut added) = (self.copy_run(access, run), Added::default());
        let files = match group.plan(self) {
            _ if run.pages == RunPages::Window => {
                Vec::from_iter((!self.has_window(&run.key)).then_some((window_file(&run.key), 0..1)))
            }
            Plan::Singles(singles) => singles.into_iter().map(|at| (group.key(at), at..at + 1)).collect(),
            _ => Vec::from_iter(group.run().map(|file| (file, 0..run.blocks.len()))),
        };
        for (file, blocks) in files {
            let Some(records) = records.get(blocks.clone()) else {
                added.dropped += blocks.len();
                continue;
            };
            added.records += records.len();
            let bytes = records.iter().flat_map(|(_, bytes)| bytes).copied().collect();
            let is_new = self.shared.insert(file, (bytes, access.now.after(run.keep_us))).is_none();
            self.note_shared(file, is_new, true);
            if records.len() > 1 {
                let link = group.link(self);
                self.links.extend(link.map(|name| (name, file)));
                let singles = records.iter().filter(|(key, _)| self.packed.remove(key) && self.shared.remove(key).is_some());
                added.replaced += singles.count();
            }
        }
        added
    }

    fn read_shared(&mut self, access: &mut Access<'_>, read: &RunRead, group: &Group) -> Read {
        let is_plain = read.window && self.plain(&read.key) == Some(true);
        let found = group.locate(self, read.location.index as usize).filter(|_| !is_plain);
        self.shared_run_reads += u64::from(found.is_some_and(|(file, _)| file != read.key));
        let each = self.run_record_bytes();
        let mut load = |file: Key, index: Option<u32>| {
            let Some((bytes, _)) = self.shared.get(&file) else { return Read::Missing };
            let record = index.map_or(&bytes[..], |index| bytes.chunks(each).nth(index as usize).unwrap_or_default()).to_vec();
            let to = (read.gate, read.generation, read.block);
            let result =
                if index.is_some() { self.load_slice(access, read, &record) } else { self.load(access, &read.key, to, &record) };
            if result == Read::Damaged {
                self.shared.remove(&file);
            }
            result
        };
        match load(found.map_or(read.key, |(file, _)| file), found.map(|(_, index)| index)) {
            Read::Bare if read.window && load(window_file(&read.key), None).is_intact() => Read::Hit,
            other => other,
        }
    }
}
