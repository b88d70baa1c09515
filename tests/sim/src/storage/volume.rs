//! One simulated drive: its directories and files, and what a power cut leaves of them.
//!
//! Changes become durable by a sync, or by themselves after a while. A power cut decides for each name and each file's contents on
//! its own, so a renamed file may come back empty, and a deleted one may come back. Directories themselves are durable at once.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::sync::Arc;

use millrace_types::ids::{BlockHash, Time};
use parking_lot::Mutex;

use crate::event::Host;
use crate::random::Random;

/// A file's contents and metadata.
#[derive(Default)]
pub struct Inode {
    pub number: u64,
    pub bytes: Vec<u8>,
    pub modified: Time,
    /// Reading and changing the file fails, as with a bad sector. It can still be deleted or replaced.
    pub is_unreadable: bool,
    pub is_locked: bool,
    pub unsynced: Option<Unsynced>,
    /// The blocks with an intact record, if they have been looked for since the last change.
    pub intact: Option<Vec<BlockHash>>,
}

/// The last changes of a file's contents.
pub struct Unsynced {
    /// The contents before them.
    durable: Vec<u8>,
    /// When they are durable without a sync.
    until: Time,
    host: Host,
}

impl Inode {
    /// The contents, for a change by `host` that is durable at `until`.
    pub fn change(&mut self, host: Host, now: Time, until: Time) -> &mut Vec<u8> {
        let durable = match self.unsynced.take() {
            Some(earlier) if now < earlier.until => earlier.durable,
            _ => self.bytes.clone(),
        };
        self.unsynced = Some(Unsynced { durable, until, host });
        self.modified = now;
        self.damage()
    }

    /// The contents, for a change that no process makes.
    pub fn damage(&mut self) -> &mut Vec<u8> {
        self.intact = None;
        &mut self.bytes
    }

    fn tear(&mut self, durable: Vec<u8>, random: &mut Random) {
        let bytes = self.damage();
        let from = random.below(bytes.len() as u64 + 1) as usize;
        let to = random.between((from as u64, bytes.len() as u64)) as usize;
        match random.below(5) {
            0 => *bytes = durable,
            1 => bytes.truncate(from),
            2 => bytes[from..].fill(0),
            3 => bytes[from..to].fill(0),
            _ => {}
        }
    }
}

#[derive(Clone)]
pub enum Node {
    File(Arc<Mutex<Inode>>),
    Directory,
    /// The name of a file in the same directory.
    Symlink(String),
}

#[derive(Clone)]
pub struct Entry {
    pub node: Node,
    /// Orders the moments at which names came into being. A file that replaces another keeps this number.
    pub born: u64,
}

/// A name that was made, replaced or removed.
struct NameChange {
    path: String,
    before: Option<Entry>,
    /// When the change is durable without a sync.
    until: Time,
}

/// How a drive is gone.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outage {
    /// Every operation fails with an I/O error.
    Failing,
    /// A file has taken the place of its directory.
    Replaced,
    /// Its mount point is an empty directory, which the node may not write.
    Unmounted,
}

impl Outage {
    pub const ALL: [Self; 3] = [Self::Failing, Self::Replaced, Self::Unmounted];
}

/// What some file systems cannot do.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    SetTimes,
    Symlink,
    Truncate,
    SyncDirectory,
    RenameFile,
    RenameDirectory,
    Delete,
}

pub struct Volume {
    pub device: u64,
    /// By their whole path.
    pub directories: BTreeMap<String, BTreeMap<String, Entry>>,
    pub capacity_bytes: Option<u64>,
    pub has_direct_io: bool,
    pub lacks: Option<Operation>,
    /// How long a change takes to become durable without a sync.
    pub writeback_us: u64,
    /// The drive is gone until then.
    pub outage: Option<(Outage, Time)>,
    /// Attempts to make a directory under the empty mount point.
    pub refused_directories: u64,
    /// All bytes that were ever written.
    pub written_bytes: u64,
    unsynced: VecDeque<NameChange>,
    births: u64,
}

impl Volume {
    /// An empty drive that is mounted at `mount_point`.
    pub fn new(mount_point: &str, device: u64) -> Self {
        Self {
            device,
            directories: BTreeMap::from([(mount_point.to_owned(), BTreeMap::new())]),
            capacity_bytes: None,
            has_direct_io: true,
            lacks: None,
            writeback_us: 5_000_000,
            outage: None,
            refused_directories: 0,
            written_bytes: 0,
            unsynced: VecDeque::new(),
            births: 0,
        }
    }

    pub fn outage_at(&self, now: Time) -> Option<Outage> {
        self.outage.and_then(|(outage, until)| (now < until).then_some(outage))
    }

    /// Fails if the file system lacks an operation.
    pub fn require(&self, operation: Operation) -> io::Result<()> {
        if self.lacks == Some(operation) { Err(ErrorKind::Unsupported.into()) } else { Ok(()) }
    }

    pub fn entry(&self, path: &str) -> io::Result<&Entry> {
        let (directory, name) = split(path);
        self.directories.get(directory).and_then(|entries| entries.get(name)).ok_or_else(|| ErrorKind::NotFound.into())
    }

    /// The entry of a path, or of its target if it is a symbolic link.
    pub fn resolve(&self, path: &str) -> io::Result<&Entry> {
        let entry = self.entry(path)?;
        match &entry.node {
            Node::Symlink(target) => self.entry(&format!("{}/{target}", split(path).0)),
            _ => Ok(entry),
        }
    }

    /// Gives a path another node, or none, and returns its entry from before. The change is durable at once.
    pub fn set(&mut self, path: &str, node: Option<Node>) -> io::Result<Option<Entry>> {
        let (directory, name) = split(path);
        let entries = self.directories.get_mut(directory).ok_or(ErrorKind::NotFound)?;
        let before = entries.remove(name);
        if let Some(node) = node {
            self.births += 1;
            entries.insert(name.to_owned(), Entry { node, born: before.as_ref().map_or(self.births, |entry| entry.born) });
        }
        Ok(before)
    }

    /// As [`Self::set`], but a power cut may undo the change.
    pub fn set_unsynced(&mut self, now: Time, path: &str, node: Option<Node>) -> io::Result<()> {
        let before = self.set(path, node)?;
        while self.unsynced.pop_front_if(|change| change.until <= now).is_some() {}
        self.unsynced.push_back(NameChange { path: path.to_owned(), before, until: now.after(self.writeback_us) });
        Ok(())
    }

    pub fn sync_directory(&mut self, path: &str) {
        self.unsynced.retain(|change| split(&change.path).0 != path);
    }

    pub fn make_directory(&mut self, path: &str) -> io::Result<()> {
        if !self.directories.contains_key(path) {
            self.make_directory(split(path).0)?;
            self.set(path, Some(Node::Directory))?;
            self.directories.insert(path.to_owned(), BTreeMap::new());
        }
        Ok(())
    }

    /// Moves a directory with all that is in it, or deletes it.
    pub fn move_directory(&mut self, from: &str, to: Option<&str>) -> io::Result<()> {
        if let Some(to) = to {
            if self.directories.get(to).is_some_and(|entries| !entries.is_empty()) {
                return Err(ErrorKind::DirectoryNotEmpty.into());
            }
            self.set(to, Some(Node::Directory))?;
        }
        self.set(from, None)?;
        let is_inside = |path: &str| path.strip_prefix(from).is_some_and(|rest| rest.is_empty() || rest.starts_with('/'));
        let moved = Vec::from_iter(self.directories.extract_if(.., |path, _| is_inside(path)));
        if let Some(to) = to {
            self.directories.extend(moved.into_iter().map(|(path, entries)| (format!("{to}{}", &path[from.len()..]), entries)));
        }
        Ok(())
    }

    pub fn entries(&self) -> usize {
        self.directories.values().map(BTreeMap::len).sum()
    }

    pub fn used_bytes(&self) -> u64 {
        self.inodes().map(|inode| inode.lock().bytes.len() as u64).sum()
    }

    /// The drive loses power, and any part of what is not durable.
    pub fn cut_power(&mut self, now: Time, random: &mut Random) {
        let undone_per_mille = random.pick(&[0, 300, 1000]);
        let mut settled = BTreeSet::new();
        for change in std::mem::take(&mut self.unsynced).into_iter().rev() {
            if change.until <= now || settled.contains(&change.path) || !random.chance(undone_per_mille) {
                settled.insert(change.path);
                continue;
            }
            // The directory may have been deleted since.
            let _ = self.set(&change.path, change.before.map(|entry| entry.node));
        }
        self.tear(now, None, random);
    }

    /// Loses any part of the contents that one host, or any, has written and that are not durable.
    pub fn tear(&mut self, now: Time, host: Option<Host>, random: &mut Random) {
        let torn_per_mille = random.pick(&[100, 300, 1000]);
        for inode in self.inodes() {
            let mut inode = inode.lock();
            if let Some(unsynced) = inode.unsynced.take_if(|unsynced| host.is_none_or(|host| host == unsynced.host))
                && now < unsynced.until
                && random.chance(torn_per_mille)
            {
                inode.tear(unsynced.durable, random);
            }
        }
    }

    fn inodes(&self) -> impl Iterator<Item = &Arc<Mutex<Inode>>> {
        self.directories.values().flat_map(BTreeMap::values).filter_map(|entry| match &entry.node {
            Node::File(inode) => Some(inode),
            _ => None,
        })
    }
}

/// A path's directory and its last component.
pub fn split(path: &str) -> (&str, &str) {
    path.rsplit_once('/').expect("paths are absolute")
}
