//! Reads the KV records of a volume as `crates/types/PROTOCOL.md` describes them, without the driver.

use std::sync::Arc;

use millrace_scheduler::tier::record::Format;
use millrace_scheduler::tier::{Key, run};
use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use parking_lot::Mutex;

use super::volume::{Inode, Node, Volume};

/// A file of records, of any kind.
pub struct RecordFile {
    pub path: String,
    /// The name of its format's directory.
    model: [u8; 16],
    /// The key that names it.
    pub key: Key,
    /// See [`super::volume::Entry::born`].
    pub born: u64,
    pub inode: Arc<Mutex<Inode>>,
}

/// All files of records on a volume.
pub fn record_files(volume: &Volume) -> Vec<RecordFile> {
    let mut files = Vec::new();
    for (directory, entries) in &volume.directories {
        for (name, entry) in entries {
            let Node::File(inode) = &entry.node else { continue };
            let path = [directory, "/", name].concat();
            if let Some((model, key)) = parse_path(&path) {
                files.push(RecordFile { path, model: model.0, key, born: entry.born, inode: inode.clone() });
            }
        }
    }
    files
}

/// The model's directory and the key in a path that ends with `MODEL/TENANT/HASH-PARENT.kv`.
pub fn parse_path(path: &str) -> Option<(BlockHash, Key)> {
    let hash = |text: &str| u128::from_str_radix(text, 16).ok().map(|number| BlockHash(number.to_be_bytes()));
    let mut components = path.strip_suffix(".kv")?.rsplit('/');
    let (own, parent) = components.next()?.split_once('-')?;
    let owner = Owner(u64::from_str_radix(components.next()?, 16).ok()?);
    let parent = hash(parent).filter(|parent| *parent != BlockHash::default());
    Some((hash(components.next()?)?, Key::new(owner, parent, hash(own)?)))
}

/// The formats of a model's own records, which are neither those of windows nor of a draft head.
#[derive(Clone)]
pub struct ModelFormats(Vec<([u8; 16], Format)>);

impl ModelFormats {
    /// For a driver that is given this format.
    pub fn new(format: Format) -> Self {
        let shared = format.of_shared_runs();
        Self(vec![(format.directory(), format), (format.layered_directory(), format), (shared.directory(), shared)])
    }

    /// The format of a file's records, if they are the model's own.
    pub fn of(&self, file: &RecordFile) -> Option<&Format> {
        self.0.iter().find(|(directory, _)| *directory == file.model).map(|(_, format)| format)
    }
}

impl RecordFile {
    /// Whether it is a run that is stored by layer.
    pub fn is_layered(&self, format: &Format) -> bool {
        self.model == format.layered_directory()
    }

    /// The bytes of its records, without the trailer.
    pub fn record_bytes(&self) -> u64 {
        let bytes = &self.inode.lock().bytes;
        trailer(bytes).map_or(bytes.len() as u64, |(hashes, each)| hashes.len() as u64 * each)
    }

    /// The blocks that its trailer lists; none if it has no trailer.
    pub fn trailer_blocks(&self) -> Vec<BlockHash> {
        trailer(&self.inode.lock().bytes).map(|(hashes, _)| hashes).unwrap_or_default()
    }

    /// The number of its records, whether they are intact or not.
    pub fn records(&self, format: &Format) -> u64 {
        let bytes = &self.inode.lock().bytes;
        match trailer(bytes) {
            Some((hashes, _)) => hashes.len() as u64,
            None if format.allows(bytes.len() as u64) => 1,
            None => stated_records(bytes, format, &self.key).0.len() as u64,
        }
    }

    /// The blocks whose records can be read and pass verification.
    pub fn intact_blocks(&self, format: &Format) -> Vec<BlockHash> {
        let inode = &mut *self.inode.lock();
        if inode.is_unreadable {
            return Vec::new();
        }
        let verify_all = || match self.is_layered(format) {
            true => verify(&by_record(&inode.bytes, format), format, &self.key),
            false => verify(&inode.bytes, format, &self.key),
        };
        inode.intact.get_or_insert_with(verify_all).clone()
    }
}

/// A run that is stored by layer, as an ordinary one. Nothing is left of it without its trailer.
fn by_record(bytes: &[u8], format: &Format) -> Vec<u8> {
    let Some((hashes, each)) = trailer(bytes) else { return Vec::new() };
    let (blocks, each) = (hashes.len(), each as usize);
    let (header_bytes, page_bytes) = (format.page(0).start, format.page(0).len());
    let pages = ((each - header_bytes) / page_bytes).min(format.layers().into());
    let (all_pages, rests) = bytes.split_at(blocks * pages * page_bytes);

    let mut ordinary = Vec::new();
    for (index, rest) in rests.chunks(each - pages * page_bytes).take(blocks).enumerate() {
        ordinary.extend(&rest[..header_bytes]);
        ordinary.extend(all_pages.chunks(page_bytes).skip(index).step_by(blocks).flatten());
        ordinary.extend(&rest[header_bytes..]);
    }
    ordinary.extend(&bytes[blocks * each..]);
    ordinary
}

fn trailer(bytes: &[u8]) -> Option<(Vec<BlockHash>, u64)> {
    run::read_trailer(bytes, bytes.len() as u64)
}

/// The blocks that the leading whole records say they are of, and the size of each record.
fn stated_records(bytes: &[u8], format: &Format, file: &Key) -> (Vec<BlockHash>, u64) {
    let mut hashes = Vec::new();
    let mut each = 0;
    let mut rest = bytes;
    while let Some((hash, record_bytes)) = format.stated(file.owner, hashes.last().copied().or(file.parent), rest)
        && record_bytes <= rest.len()
    {
        hashes.push(hash);
        each = record_bytes as u64;
        rest = &rest[record_bytes..];
    }
    (hashes, each)
}

fn verify(bytes: &[u8], format: &Format, file: &Key) -> Vec<BlockHash> {
    let (hashes, each) = trailer(bytes).unwrap_or_else(|| stated_records(bytes, format, file));
    let mut intact = Vec::new();
    let mut parent = file.parent;
    for (hash, record) in hashes.into_iter().zip(bytes.chunks(each.max(1) as usize)) {
        if format.verify(&Key::new(file.owner, parent, hash), record) {
            intact.push(hash);
        }
        parent = Some(hash);
    }
    intact
}
