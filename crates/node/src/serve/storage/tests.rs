//! A tier's files, on a real file system.

use std::fs;
use std::path::{Path, PathBuf};

use millrace_core::identity::{Fingerprint, Owner};
use millrace_core::message::Evict;
use millrace_core::tier::Quotas;

use super::*;

fn directory(medium: Medium, path: &Path, model: u8) -> Directory {
    Directory::new(medium, path, Format::new(Fingerprint([model; 32]), 2, 100))
}

/// Writes a chain whose hashes begin with `chain`.
fn write(directory: &Directory, chain: u8, blocks: u8, keep_us: u64) -> Vec<Key> {
    let name = |at: u8| BlockHash(u128::from(u16::from_le_bytes([chain, at])).to_le_bytes());
    let keys: Vec<Key> = (0..blocks).map(|at| Key::new(Owner(chain.into()), at.checked_sub(1).map(name), name(at))).collect();
    for key in &keys {
        let mut record = Buffer::new(directory.format().bytes());
        record.fill(key.name.0[1]);
        directory.format().seal(key, &mut record);
        directory.write(key, &record, keep_us).unwrap();
    }
    keys
}

fn records(path: &Path) -> Vec<PathBuf> {
    let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    entries.flat_map(|path| if path.is_dir() { records(&path) } else { vec![path] }).filter(|p| p.extension().is_some()).collect()
}

#[test]
fn a_disk_reopens_with_its_whole_records_of_this_model() {
    let scratch = tempfile::tempdir().unwrap();
    let first = directory(Medium::Disk, scratch.path(), 1);
    first.open().unwrap();
    let keys = write(&first, 1, 3, 60_000_000);
    assert_eq!(directory(Medium::Disk, scratch.path(), 1).claim().unwrap_err().kind(), ErrorKind::WouldBlock);
    first.mark(7).unwrap();
    drop(first);
    let torn = records(scratch.path()).into_iter().find(|path| path.to_string_lossy().contains("/0102")).unwrap();
    fs::write(&torn, b"MILLRKV").unwrap();
    let again = directory(Medium::Disk, scratch.path(), 1);
    assert_eq!(again.open().unwrap().mark, 7);
    let mut found = again.open().unwrap().found;
    found.sort_by_key(|found| found.key);
    assert_eq!(found.iter().map(|found| found.key).collect::<Vec<_>>(), keys[..2]);
    assert!(found.iter().all(|found| found.stamp_us > 0), "retention is in the stamp");
    let mut record = Buffer::new(again.format().bytes());
    assert!(again.read(&keys[1], &mut record).unwrap() && again.format().verify(&keys[1], &record));
    drop(again);
    assert!(directory(Medium::Disk, scratch.path(), 2).open().unwrap().found.is_empty());
    assert!(records(scratch.path()).is_empty(), "another model's records would exceed the size");
}

#[test]
fn shared_storage_is_trimmed_across_writers_and_models() {
    let scratch = tempfile::tempdir().unwrap();
    let [one, other] = [1, 2].map(|model| directory(Medium::Shared, scratch.path(), model));
    assert_eq!(one.open().unwrap().id, other.open().unwrap().id, "both see one id");
    let (retained, plain) = (write(&one, 1, 4, 60_000_000), write(&other, 2, 4, 0));
    assert_eq!(one.sweep(6 * 4096, Quotas::default(), &[]).unwrap().blocks, 6);
    assert!(retained.iter().all(|key| one.has(key)));
    assert_eq!(plain.iter().map(|key| other.has(key)).collect::<Vec<_>>(), [true, true, false, false]);
    let usage = other.sweep(6 * 4096, Quotas::default(), &[Evict::Owner(Owner(1))]).unwrap();
    assert_eq!((usage.blocks, usage.writers, records(scratch.path()).len()), (2, 2, 2));
}

#[test]
fn a_size_below_one_block_names_its_flag() {
    let options = TierOptions { kv_disk: Some("d".into()), kv_disk_size: Some(bytesize::ByteSize(100)), ..TierOptions::default() };
    let error = options.config(4096).unwrap_err().to_string();
    assert_eq!(error, "--kv-disk-size is 100 bytes, but one KV block of this model takes 4096");
}
