//! A tier's files, on a real file system.

use std::fs;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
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
        directory.write(directory.format(), key, &record, keep_us).unwrap();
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
    let mut found = Vec::from_iter(again.list_runs().unwrap().into_iter().filter(|run| !run.is_cut).map(|run| run.first));
    found.sort_by_key(|found| found.key);
    assert_eq!(found.iter().map(|found| found.key).collect::<Vec<_>>(), keys[..2]);
    assert!(found.iter().all(|found| found.stamp_us > 0), "retention is in the stamp");
    let mut record = Buffer::new(again.format().bytes());
    assert!(again.read(&keys[1], &mut record).unwrap().unwrap().verify(&keys[1], &record));
    drop(again);
    directory(Medium::Disk, scratch.path(), 2).open().unwrap();
    assert!(records(scratch.path()).is_empty(), "another model's records would exceed the size");
}

#[test]
fn a_cut_or_torn_run_keeps_its_whole_records() {
    let scratch = tempfile::tempdir().unwrap();
    // Records of 1,328 bytes begin within pages, and pass through a buffer that holds only a few.
    let format = Format::new(Fingerprint([1; 32]), 2, 600).packed();
    let disk = Directory::new(Medium::Disk, scratch.path(), format);
    disk.open().unwrap();
    let names = Vec::from_iter((1..=20).map(|at| BlockHash([at; 16])));
    let keys =
        Vec::from_iter((0..20).map(|at: usize| Key::new(Owner(1), at.checked_sub(1).map(|before| names[before]), names[at])));
    let (mut buffer, bytes) = (Buffer::new(2 * 4096), format.bytes());
    let mut file = disk.append(&format, 1, &mut buffer).unwrap();
    for key in &keys {
        let fill = |record: &mut [u8]| {
            format.fill(&key.name, record, |_| Some(vec![key.name.0[0]; 600]));
            format.seal(key, record);
            true
        };
        file.append(bytes, fill).unwrap();
    }
    disk.commit(file.finish(60_000_000).unwrap(), &keys[0]).unwrap();
    let path = records(scratch.path()).remove(0);
    let holds = |blocks: usize, buffer: &mut Buffer| {
        let runs = disk.list_runs().unwrap();
        assert!(runs[0].names == names[..blocks] && runs[0].first.stamp_us > 0, "{runs:?}");
        assert_eq!(path.metadata().unwrap().len() as usize, blocks * bytes + if blocks > 1 { 16 * blocks + 25 } else { 0 });
        for (at, key) in (0..).zip(&keys) {
            let record =
                disk.read_at((&format, &keys[0]), (at, bytes), &[0..format.page(0).start, format.page(0).start..bytes], buffer);
            assert_eq!(record.is_ok_and(|record| format.verify(key, record)), (at as usize) < blocks, "record {at} of {blocks}");
        }
    };
    let damage = |change: &dyn Fn(&mut Vec<u8>)| {
        let (mut content, stamp) = (fs::read(&path).unwrap(), path.metadata().unwrap().modified().unwrap());
        change(&mut content);
        fs::write(&path, content).unwrap();
        fs::File::open(&path).unwrap().set_modified(stamp).unwrap();
    };
    holds(20, &mut buffer);
    damage(&|content| content.truncate(17 * bytes + 900));
    holds(17, &mut buffer);
    damage(&|content| content[9 * bytes..].fill(0));
    holds(9, &mut buffer);
    damage(&|content| content.truncate(bytes + 5));
    holds(1, &mut buffer);
    damage(&|content| content.truncate(bytes - 1));
    assert!(disk.list_runs().unwrap().iter().all(|run| run.is_cut && run.names.is_empty()) && !path.exists());
}

#[test]
fn packed_records_continue_a_chain_of_released_ones_which_a_released_node_does_not_read() {
    for medium in [Medium::Disk, Medium::Shared] {
        let scratch = tempfile::tempdir().unwrap();
        let released = directory(medium, scratch.path(), 1);
        released.open().unwrap();
        let (root, format) = (write(&released, 1, 1, 0)[0], released.format().packed());
        drop(released);
        let (packed, child) =
            (Directory::new(medium, scratch.path(), format), Key::new(root.owner, Some(root.name), BlockHash([9; 16])));
        packed.open().unwrap();
        let mut record = Buffer::new(format.bytes_with(1));
        format.fill(&child.name, &mut record, |page| (page == 1).then_some(&[7u8; 100][..]));
        format.seal(&child, &mut record);
        packed.write(&format, &child, &record, 0).unwrap();
        assert_eq!([&root, &child].map(|key| packed.stored_bytes(key)), [Some(4096), Some(228)]);
        assert_eq!(packed.list_runs().unwrap().len(), 2);
        let mut read = packed.read_buffer();
        for (key, pages) in [(child, vec![(1, 128..228)]), (root, vec![(0, 128..228), (1, 228..328)])] {
            let format = packed.read(&key, &mut read).unwrap().unwrap();
            assert!(format.verify(&key, &read) && format.pages(&key.name, &read).eq(pages), "{key:?}");
        }
        drop(packed);
        let released = directory(medium, scratch.path(), 1);
        released.open().unwrap();
        assert_eq!([&root, &child].map(|key| released.stored_bytes(key).is_some()), [true, false]);
        if medium == Medium::Shared {
            assert_eq!(released.sweep(Sweep::new(u64::MAX, Quotas::default(), &[])).unwrap().bytes, 4096 + 228);
            released.sweep(Sweep::new(u64::MAX, Quotas::default(), &[Evict::Owner(root.owner)])).unwrap();
        }
        assert_eq!(records(scratch.path()).len(), usize::from(medium == Medium::Disk), "none is left that nobody counts");
    }
}

#[test]
fn shared_storage_is_trimmed_across_writers_and_models() {
    let scratch = tempfile::tempdir().unwrap();
    let [one, other] = [1, 2].map(|model| directory(Medium::Shared, scratch.path(), model));
    assert_eq!(one.open().unwrap().id, other.open().unwrap().id, "both see one id");
    let (retained, plain) = (write(&one, 1, 4, 60_000_000), write(&other, 2, 4, 0));
    assert_eq!(one.sweep(Sweep::new(6 * 4096, Quotas::default(), &[])).unwrap().blocks, 6);
    assert!(retained.iter().all(|key| one.stored_bytes(key).is_some()));
    assert_eq!(plain.iter().map(|key| other.stored_bytes(key).is_some()).collect::<Vec<_>>(), [true, true, false, false]);
    let usage = other.sweep(Sweep::new(6 * 4096, Quotas::default(), &[Evict::Owner(Owner(1))])).unwrap();
    assert_eq!((usage.blocks, usage.writers, records(scratch.path()).len()), (2, 2, 2));
    assert_eq!(usage.deleted.by_cause(), [("space", 0), ("orphan", 0), ("operator", 4)]);
}

#[test]
fn sweeps_beside_a_writer_delete_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let [writer, sweeper] = [(); 2].map(|()| directory(Medium::Shared, scratch.path(), 1));
    writer.open().unwrap();
    let name = |number: u64| BlockHash(u128::from(millrace_core::sampling::mix(number) | 1).to_le_bytes());
    let record = Buffer::new(writer.format().bytes());
    // More names than one system call lists.
    let key = |at: u64| Key::new(Owner(1), at.checked_sub(1).map(name), name(at));
    std::thread::scope(|scope| {
        let writing = scope.spawn(|| (0..1500).for_each(|at| writer.write(writer.format(), &key(at), &record, 0).unwrap()));
        while !writing.is_finished() {
            sweeper.sweep(Sweep::new(u64::MAX, Quotas::default(), &[])).unwrap();
        }
    });
    assert_eq!(sweeper.sweep(Sweep::new(u64::MAX, Quotas::default(), &[])).unwrap().blocks, 1500);
}

#[test]
fn a_sweep_gives_a_chain_beyond_its_window_the_stamp_of_its_end() {
    let scratch = tempfile::tempdir().unwrap();
    let shared = directory(Medium::Shared, scratch.path(), 1);
    shared.open().unwrap();
    let (retained, plain) = (write(&shared, 1, 4, 0), write(&shared, 2, 3, 1_000_000));
    shared.touch(&retained[3], 600_000_000).unwrap();
    assert_eq!(shared.sweep(Sweep::new(4 * 4096, Quotas::default(), &[]).with_window(3)).unwrap().blocks, 4);
    assert!(retained.iter().all(|key| shared.stored_bytes(key).is_some()) && shared.stored_bytes(&plain[0]).is_none());
    let stamps: Vec<i64> = records(scratch.path()).iter().map(|path| path.metadata().unwrap().mtime()).collect();
    assert!(stamps.iter().all(|stamp| stamp.abs_diff(stamps[0]) <= 1), "{stamps:?}");
}

/// Every file and directory below `path` whose mode is not the group's.
fn wrong_modes(path: &Path) -> Vec<(PathBuf, u32)> {
    let entries = fs::read_dir(path).unwrap().map(|entry| entry.unwrap().path());
    let wrong = |path: PathBuf| {
        let (mode, below) = (path.metadata().unwrap().mode() & 0o7777, if path.is_dir() { wrong_modes(&path) } else { Vec::new() });
        below.into_iter().chain((mode != if path.is_dir() { 0o2770 } else { 0o660 }).then_some((path, mode)))
    };
    entries.flat_map(wrong).collect()
}

#[test]
fn the_group_can_write_under_any_umask() {
    // The umask belongs to the process, so this test starts itself again.
    if std::env::var_os("TEST_HAS_UMASK").is_none() {
        for umask in ["000", "022", "077"] {
            let mut child = std::process::Command::new("sh");
            child.args(["-c", r#"umask "$TEST_HAS_UMASK" && exec "$0" the_group_can_write_under_any_umask"#]);
            let output = child.arg(std::env::current_exe().unwrap()).env("TEST_HAS_UMASK", umask).output().unwrap();
            let text = String::from_utf8_lossy(&output.stdout);
            assert!(text.contains("ok. 1 passed"), "umask {umask}: {text}");
        }
        return;
    }
    let scratch = tempfile::tempdir().unwrap();
    fs::set_permissions(scratch.path(), fs::Permissions::from_mode(0o2700)).unwrap();
    for medium in [Medium::Disk, Medium::Shared] {
        let tier = directory(medium, &scratch.path().join("new/kv"), 1);
        tier.open().unwrap();
        write(&tier, 1, 2, 0);
        tier.mark(3).unwrap();
        tier.sweep(Sweep::new(u64::MAX, Quotas::default(), &[])).unwrap();
        assert_eq!(wrong_modes(scratch.path()), []);
        // As earlier releases left them.
        for record in records(&scratch.path().join(format!("new/kv/{}-v1", medium.as_str()))) {
            record
                .ancestors()
                .skip(1)
                .take(3)
                .for_each(|old| fs::set_permissions(old, fs::Permissions::from_mode(0o2750)).unwrap());
        }
        tier.open().unwrap();
        assert_eq!(wrong_modes(scratch.path()), []);
    }
    assert_eq!(scratch.path().metadata().unwrap().mode() & 0o7777, 0o2700, "the operator's directory is left alone");
}

#[test]
fn a_size_below_one_block_names_its_flag() {
    let mut options = TierOptions::default();
    (options.kv_disk, options.kv_disk_size) = (Some("d".into()), Some(bytesize::ByteSize(100)));
    let error = super::options::config(&options, 4096, None, 0).unwrap_err().to_string();
    assert_eq!(error, "--kv-disk-size is 100 bytes, but one KV block of this model takes 4096");
}

#[test]
fn the_first_weight_format_adopts_released_records_and_no_other_reads_them() {
    for medium in [Medium::Disk, Medium::Shared] {
        let scratch = tempfile::tempdir().unwrap();
        let open = |weight_format: Option<&str>| {
            let opened = directory(medium, scratch.path(), 1).with_weight_format(weight_format.map(str::to_owned));
            opened.open().unwrap();
            opened
        };
        let has = |weight_format: &str, key: &Key| open(Some(weight_format)).stored_bytes(key).is_some();
        let released = write(&open(None), 1, 1, 0)[0];
        assert!(has("bf16-q8_0", &released), "{medium:?}");
        let first = write(&open(Some("bf16-q8_0")), 2, 1, 0)[0];
        assert!(open(None).stored_bytes(&first).is_some(), "{medium:?}: a release reads what the first format writes");

        assert!(!has("bf16-file", &released) && !has("bf16-file", &first), "{medium:?}");
        let second = write(&open(Some("bf16-file")), 3, 1, 0)[0];
        assert!(has("bf16-file", &second), "{medium:?}");
        assert!(!has("f32-file", &second) && !has("bf16-q8_0", &second), "{medium:?}");
        assert_eq!(has("bf16-q8_0", &first), medium == Medium::Shared, "a disk keeps only one format");
    }
}
