//! The files of shared storage, without their contents. `millrace_scheduler::tier::shared` decides where a block is, as on a real node.

use std::collections::BTreeMap;

use millrace_scheduler::tier::run::{RunPages, RunWrite};
use millrace_scheduler::tier::shared::{Added, Files, Group, Plan, window_file};
use millrace_scheduler::tier::{Done, Found, Key, Read, Step, Sweep, Usage, Want};
use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Time};

use super::RecordBytes;

/// The directories, as a sweep numbers them.
const PLAIN: usize = 0;
const RUNS: usize = 1;
const WINDOWS: usize = 2;

#[derive(Default)]
pub(crate) struct SharedFiles {
    directories: [BTreeMap<Key, File>; 3],
    /// The run to which a block's link leads.
    links: BTreeMap<BlockHash, Key>,
}

struct File {
    stamp: Time,
    /// The blocks whose bare parts it has.
    blocks: Vec<BlockHash>,
    has_window: bool,
}

impl File {
    fn bytes(&self, record: RecordBytes) -> u64 {
        self.blocks.len() as u64 * record.bare + u64::from(self.has_window) * record.window
    }
}

impl Files for SharedFiles {
    fn has(&self, file: &Key) -> bool {
        self.directories[RUNS].contains_key(file)
    }

    fn plain(&self, key: &Key) -> Option<bool> {
        self.directories[PLAIN].get(key).map(|file| file.has_window)
    }

    fn has_window(&self, key: &Key) -> bool {
        self.directories[WINDOWS].contains_key(&window_file(key))
    }

    fn linked(&self, _: Owner, hash: &BlockHash) -> Option<Vec<BlockHash>> {
        Some(self.directories[RUNS].get(self.links.get(hash)?)?.blocks.clone())
    }
}

impl SharedFiles {
    /// A whole record replaces a bare one, and a bare one replaces nothing.
    pub(super) fn write_plain(&mut self, key: Key, stamp: Time, has_window: bool) -> Done {
        let Some(stored) = self.directories[PLAIN].get_mut(&key) else {
            self.directories[PLAIN].insert(key, File { stamp, blocks: vec![key.name], has_window });
            return Done::Written(key, Ok(true));
        };
        stored.stamp = stamp;
        if has_window && !stored.has_window {
            stored.has_window = true;
            return Done::Extended(key);
        }
        Done::Written(key, Ok(false))
    }

    /// The files that a write has to make.
    pub(super) fn plan(&self, write: &RunWrite, group: &Group) -> Plan {
        match write.pages {
            RunPages::Window if self.has_any_window(&write.key) => Plan::Singles(Vec::new()),
            RunPages::Window => Plan::Singles(vec![0]),
            RunPages::Bare => group.plan(self),
        }
    }

    pub(super) fn write(&mut self, write: &RunWrite, group: &Group, stamp: Time) -> Added {
        let Plan::Singles(positions) = self.plan(write, group) else { return self.write_run(write, group, stamp) };
        if positions.is_empty() && write.pages != RunPages::Window {
            self.touch(group, group.names.len() - 1, &[], stamp);
        }
        let mut added = Added::default();
        for at in positions {
            if !write.is_valid(at) {
                added.dropped += 1;
                continue;
            }
            added.records += 1;
            let key = group.key(at);
            if write.pages == RunPages::Window {
                self.directories[WINDOWS].insert(window_file(&key), File { stamp, blocks: Vec::new(), has_window: true });
            } else {
                self.directories[RUNS].insert(key, File { stamp, blocks: vec![key.name], has_window: false });
            }
        }
        added
    }

    /// A run gets its link, and replaces its group's single records.
    fn write_run(&mut self, write: &RunWrite, group: &Group, stamp: Time) -> Added {
        let blocks = group.names.len();
        let mut added = Added::default();
        let Some(run) = group.run().filter(|_| write.is_valid(blocks - 1)) else {
            added.dropped = blocks;
            return added;
        };
        added.records = blocks;
        for at in 0..blocks {
            added.replaced += usize::from(self.directories[RUNS].remove(&group.key(at)).is_some());
        }
        self.directories[RUNS].insert(run, File { stamp, blocks: group.names.clone(), has_window: false });
        if let Some(hash) = group.link(self) {
            self.links.insert(hash, run);
        }
        added
    }

    /// What a read of the block at a position of a group finds: [`Read::Bare`] unless it gets the window too.
    pub(super) fn read(&self, group: &Group, at: usize, wants_window: bool) -> Read {
        let key = group.key(at);
        let is_whole = if group.locate(self, at).is_some() { Some(false) } else { self.plain(&key) };
        match is_whole {
            None => Read::Missing,
            Some(is_whole) if is_whole || wants_window && self.has_any_window(&key) => Read::Hit,
            Some(_) => Read::Bare,
        }
    }

    fn has_any_window(&self, key: &Key) -> bool {
        self.has_window(key) || self.plain(key) == Some(true)
    }

    /// Stamps the record at a position of a group, and the window records of some blocks.
    pub(super) fn touch(&mut self, group: &Group, at: usize, windows: &[Key], stamp: Time) {
        if let Some((file, _)) = group.locate(self, at) {
            self.stamp(RUNS, &file, stamp);
        }
        for key in windows {
            self.stamp(WINDOWS, &window_file(key), stamp);
        }
        self.stamp(PLAIN, &group.key(at), stamp);
    }

    fn stamp(&mut self, directory: usize, key: &Key, stamp: Time) {
        if let Some(file) = self.directories[directory].get_mut(key) {
            file.stamp = file.stamp.max(stamp);
        }
    }

    pub(super) fn remove_window(&mut self, key: &Key) {
        self.directories[WINDOWS].remove(&window_file(key));
    }

    pub(super) fn sweep(&mut self, now: Time, mut sweep: Sweep, bytes: RecordBytes) -> Usage {
        loop {
            match sweep.poll() {
                Step::List => self.list(now, &mut sweep, bytes),
                Step::Remove(directory, key, _) => _ = self.directories[directory as usize].remove(&key),
                Step::Stamp(directory, key, stamp_us) => {
                    self.stamp(directory as usize, &key, Time(now.0.saturating_add_signed(stamp_us)))
                }
                Step::Done(mut usage) => {
                    self.links.retain(|_, run| self.directories[RUNS].contains_key(run));
                    usage.blocks = self.directories.iter().flat_map(BTreeMap::values).map(|file| file.blocks.len() as u64).sum();
                    return usage;
                }
            }
        }
    }

    fn list(&mut self, now: Time, sweep: &mut Sweep, bytes: RecordBytes) {
        for (directory, files) in (0..).zip(&mut self.directories) {
            files.retain(|key, file| {
                match sweep.listed(key) {
                    Want::Metadata => sweep.found(
                        directory,
                        &Found { key: *key, bytes: file.bytes(bytes), stamp_us: file.stamp.0 as i64 - now.0 as i64 },
                    ),
                    Want::Blocks if file.blocks.len() > 1 => sweep.found_run(key, &file.blocks),
                    Want::Removal => return false,
                    _ => {}
                }
                true
            });
        }
    }
}
