//! A tier's driver on its threads, over a real file system. The fault simulator has the tests with crashes and failing drives.

mod layered;

use std::fs;
use std::ops::Range;
use std::os::unix::fs::{MetadataExt, PermissionsExt};
use std::path::Path;
use std::sync::mpsc::{Receiver, RecvTimeoutError, channel};
use std::time::{Duration, SystemTime};

use millrace_scheduler::tier::run::{BatchRead, Location, RunPages, RunRead, RunWrite};
use millrace_scheduler::tier::shared::Group;
use millrace_scheduler::tier::{Done, Key, Opened, PlainWrite, Quotas, Read, Usage};
use millrace_storage::{Page, PageRow, Pool, Record};
use millrace_types::identity::{Fingerprint, Owner};
use millrace_types::ids::{AttemptId, BlockHash, Generation, Slot};
use millrace_types::message::{Evict, FaultKind};
use parking_lot::Mutex;

use super::*;

const PAGE_BYTES: usize = 600;
const MINUTE_US: u64 = 60_000_000;
const WAIT_MAX: Duration = Duration::from_secs(120);
/// The block in this slot lacks its first page.
const PARTIAL: Slot = Slot(0);

#[derive(Default)]
struct TestPool {
    /// The pages that were verified since this was last taken.
    placed: Mutex<Vec<u16>>,
}

impl Pool for TestPool {
    fn has_page(&self, slot: Slot, page: u16) -> bool {
        slot != PARTIAL || page > 0
    }

    fn page(&self, slot: Slot, _: u16) -> Page<'_> {
        Page::new(vec![slot.0 as u8; PAGE_BYTES])
    }

    fn place(&self, record: &Record<'_>) -> bool {
        record.format.verify_some(&record.key, record.bytes, record.pages.clone(), |page, _| self.placed.lock().push(page))
    }

    fn place_row(&self, _: &PageRow<'_>, _: &[u8]) -> Vec<bool> {
        unreachable!("these tiers do not store by layer")
    }
}

struct Tier {
    threads: Option<Threads>,
    reports: Receiver<Done>,
    pool: Arc<TestPool>,
}

impl Tier {
    fn start(config: Config) -> Self {
        let pool = Arc::new(TestPool::default());
        Self::over(config, pool.clone(), pool)
    }

    fn over(config: Config, used: Arc<dyn Pool + Send + Sync>, pool: Arc<TestPool>) -> Self {
        let (sender, reports) = channel();
        let report = move |done| {
            if !matches!(done, Done::Progress) {
                sender.send(done).unwrap();
            }
        };
        let driver = Driver::new(config, Arc::new(SystemFiles), Box::new(report));
        Self { threads: Some(Threads::start(driver, used).unwrap()), reports, pool }
    }

    fn opened(config: Config) -> Self {
        let tier = Self::start(config);
        tier.open();
        tier
    }

    fn run(&self, job: Job) -> Done {
        self.threads.as_ref().unwrap().submit(job);
        self.next_report()
    }

    fn next_report(&self) -> Done {
        self.reports.recv_timeout(WAIT_MAX).unwrap()
    }

    fn open(&self) -> Opened {
        let Done::Opened(opened) = self.run(Job::Open) else { panic!("an opening ends as one") };
        opened.unwrap()
    }

    fn config(&self) -> &Config {
        self.threads.as_ref().unwrap().driver().config()
    }

    /// Writes a chain with a file for each block.
    fn write(&self, chain: u8, blocks: u32, keep_us: u64) -> Vec<Key> {
        for at in 0..blocks {
            let done = self.run(match self.config().medium {
                Medium::Disk => write_run(chain, at..at + 1, keep_us),
                Medium::Shared => Job::WritePlain(PlainWrite { key: key(chain, at), slot: Slot(1), keep_us, is_bare: false }),
            });
            assert!(matches!(done, Done::WrittenRun(Ok(1)) | Done::Written(_, Ok(true))), "{done:?}");
        }
        Vec::from_iter((0..blocks).map(|at| key(chain, at)))
    }

    fn read(&self, job: Job) -> Read {
        let Done::ReadBatch(_, mut reads) = self.run(job) else { panic!("a read ends as one") };
        reads.remove(0)
    }

    /// Whether a block can be read from a file of its own.
    fn has(&self, key: &Key) -> bool {
        let config = self.config();
        // A disk's index would have the record's size from the listing.
        let file = find_file(&config.paths[0], key);
        let record_bytes = file.map_or(config.format.bytes() as u64, |file| file.metadata().unwrap().len());
        let read = RunRead::new(*key, Location { run: *key, index: 0, record_bytes }, AttemptId::default(), Generation(0));
        let group = (config.medium == Medium::Shared).then(|| Group::new(*key, vec![key.name], config.group_blocks));
        self.read(Job::ReadBatch(Arc::new(BatchRead::single(read, group)))) == Read::Hit
    }

    fn sweep(&self, bytes_max: u64, evictions: &[Evict]) -> Usage {
        let Done::Swept(usage) = self.run(Job::Sweep(bytes_max, Quotas::default(), evictions.to_vec())) else {
            panic!("a sweep ends as one")
        };
        usage.unwrap()
    }
}

impl Drop for Tier {
    /// Waits until the threads have ended, so that the next tier can lock the disk.
    fn drop(&mut self) {
        self.threads = None;
        let end = std::iter::repeat_with(|| self.reports.recv_timeout(WAIT_MAX)).find_map(Result::err);
        assert_eq!(end, Some(RecvTimeoutError::Disconnected));
    }
}

/// Unpacked records of this format have 4,096 bytes, and packed ones 1,328.
const fn format(model: u8) -> Format {
    Format::new(Fingerprint([model; 32]), 2, PAGE_BYTES)
}

fn config(medium: Medium, path: &Path, format: Format) -> Config {
    Config::new(medium, vec![path.to_owned()], format, rand::random())
}

fn key(chain: u8, at: u32) -> Key {
    let hash = |at: u32| BlockHash(u128::from(millrace_types::sampling::mix(u64::from(chain) << 32 | u64::from(at))).to_le_bytes());
    Key::new(Owner(chain.into()), at.checked_sub(1).map(hash), hash(at))
}

fn write_run(chain: u8, blocks: Range<u32>, keep_us: u64) -> Job {
    let first = key(chain, blocks.start);
    let blocks = blocks.map(|at| (key(chain, at).name, Slot(at + 1))).collect();
    Job::WriteRun(Arc::new(RunWrite::new(first, blocks, RunPages::Bare, keep_us)))
}

/// Reads a record of the run with which a chain begins.
fn read_run(chain: u8, at: u32, format: &Format) -> Job {
    let location = Location { run: key(chain, 0), index: at, record_bytes: format.bytes() as u64 };
    let read = RunRead::new(key(chain, at), location, AttemptId::default(), Generation(0));
    Job::ReadBatch(Arc::new(BatchRead::single(read, None)))
}

/// Stores a block that lacks its first page. No node writes such a record to a disk, but a disk may have one.
fn write_partial_record(disk: &Path, format: &Format, key: &Key) {
    let mut record = vec![0; format.bytes_with(1)];
    format.fill(&key.name, &mut record, |page| (page > 0).then(|| vec![0; PAGE_BYTES]));
    format.seal(key, &mut record);

    let tenant = disk.join(format!("disk-v1/{}/{:016x}", BlockHash(format.directory()), key.owner.0));
    fs::create_dir_all(&tenant).unwrap();
    fs::write(tenant.join(format!("{}-{}.kv", key.name, key.parent.unwrap_or_default())), record).unwrap();
}

/// All files and directories below `path`.
fn tree(path: &Path) -> Vec<PathBuf> {
    let mut paths = Vec::new();
    for entry in fs::read_dir(path).unwrap() {
        let path = entry.unwrap().path();
        if path.is_dir() {
            paths.extend(tree(&path));
        }
        paths.push(path);
    }
    paths
}

fn records(path: &Path) -> Vec<PathBuf> {
    tree(path).into_iter().filter(|path| path.extension().is_some()).collect()
}

fn find_file(path: &Path, key: &Key) -> Option<PathBuf> {
    records(path).into_iter().find(|path| path.to_string_lossy().contains(&format!("/{}-", key.name)))
}

fn file_of(path: &Path, key: &Key) -> PathBuf {
    find_file(path, key).unwrap()
}

fn is_retained(file: &Path) -> bool {
    file.metadata().unwrap().modified().unwrap() > SystemTime::now()
}

#[test]
fn a_disk_reopens_with_its_whole_records_of_this_model() {
    let scratch = tempfile::tempdir().unwrap();
    let disk = |model| config(Medium::Disk, scratch.path(), format(model));
    let first = Tier::opened(disk(1));
    let keys = first.write(1, 3, 10 * MINUTE_US);
    let second = Driver::new(disk(1), Arc::new(SystemFiles), Box::new(drop));
    assert!(claim(&second).unwrap_err().to_string().contains("another process is using it"));
    assert!(matches!(first.run(Job::Mark(7)), Done::Touched(Ok(()))));
    drop(first);
    fs::write(file_of(scratch.path(), &keys[2]), b"MILLRKV").unwrap();
    let again = Tier::start(disk(1));
    let opened = again.open();
    assert_eq!((opened.mark, opened.bytes(), opened.faults.len()), (7, 2 * 4096, 1));
    assert_eq!(Vec::from_iter(keys.iter().map(|key| again.has(key))), [true, true, false]);
    assert!(records(scratch.path()).iter().all(|file| is_retained(file)), "retention is in the stamp");
    drop(again);
    drop(Tier::opened(disk(2)));
    assert!(records(scratch.path()).is_empty(), "another model's records would exceed the size");
}

#[test]
fn a_cut_or_torn_run_keeps_its_whole_records() {
    let scratch = tempfile::tempdir().unwrap();
    // The records begin within pages, and pass through a buffer that holds only a few.
    let format = format(1).packed();
    let bytes = format.bytes();
    let config = Config { write_bytes_min: 0, copied_at_once_bytes_max: 0, ..config(Medium::Disk, scratch.path(), format) };
    let disk = Tier::opened(config);
    assert!(matches!(disk.run(write_run(1, 0..20, 10 * MINUTE_US)), Done::WrittenRun(Ok(20))));
    let path = records(scratch.path()).remove(0);
    let holds = |blocks: usize| {
        let opened = disk.open();
        assert_eq!((opened.bytes() as usize, opened.faults.len()), (blocks * bytes, usize::from(blocks < 20)));
        assert!(is_retained(&path));
        assert_eq!(path.metadata().unwrap().len() as usize, blocks * bytes + if blocks > 1 { 16 * blocks + 25 } else { 0 });
        for at in 0..20 {
            assert_eq!(disk.read(read_run(1, at, &format)) == Read::Hit, (at as usize) < blocks, "record {at} of {blocks}");
        }
    };
    let damage = |change: &dyn Fn(&mut Vec<u8>)| {
        let mut content = fs::read(&path).unwrap();
        let stamp = path.metadata().unwrap().modified().unwrap();
        change(&mut content);
        fs::write(&path, content).unwrap();
        fs::File::open(&path).unwrap().set_modified(stamp).unwrap();
    };
    holds(20);
    damage(&|content| content.truncate(17 * bytes + 900));
    holds(17);
    damage(&|content| content[9 * bytes..].fill(0));
    holds(9);
    damage(&|content| content.truncate(bytes + 5));
    holds(1);
    damage(&|content| content.truncate(bytes - 1));
    let opened = disk.open();
    assert!(opened.bytes() == 0 && opened.faults[0].kind() == FaultKind::Cut && !path.exists());
}

#[test]
fn a_run_that_cannot_be_read_is_named_and_replaced() {
    let scratch = tempfile::tempdir().unwrap();
    let disk = Tier::opened(config(Medium::Disk, scratch.path(), format(1)));
    let make_directory = |path: &Path| fs::create_dir(path).unwrap();
    let make_loop = |path: &Path| std::os::unix::fs::symlink(path, path).unwrap();
    let spoil = |replace: &dyn Fn(&Path)| {
        assert!(matches!(disk.run(write_run(1, 0..3, 0)), Done::WrittenRun(Ok(3))));
        assert_eq!(disk.read(read_run(1, 2, &format(1))), Read::Hit);
        let path = file_of(scratch.path(), &key(1, 0));
        fs::remove_file(&path).unwrap();
        replace(&path);
        let Read::Lost(fault) = disk.read(read_run(1, 2, &format(1))) else { panic!("the file is lost") };
        assert_eq!((fault.kind(), Path::new(&fault.path)), (FaultKind::Unreadable, &*path));
    };
    spoil(&make_directory);
    spoil(&make_loop);
    assert_eq!(disk.open().faults[0].kind(), FaultKind::Unreadable);
    assert!(records(scratch.path()).is_empty());
}

#[test]
fn a_drive_that_a_file_has_replaced_is_lost_until_it_returns() {
    let scratch = tempfile::tempdir().unwrap();
    let [first, second, away] = ["first", "second", "away"].map(|name| scratch.path().join(name));
    let disk = Tier::opened(Config::new(Medium::Disk, vec![first, second.clone()], format(1), 1));
    for chain in 1..=8 {
        disk.run(write_run(chain, 0..2, 0));
    }
    let hits = || (1..=8).filter(|chain| disk.read(read_run(*chain, 1, &format(1))) == Read::Hit).count();
    let on_second = records(&second).len();
    assert!((1..8).contains(&on_second), "{on_second}");
    fs::rename(&second, &away).unwrap();
    fs::write(&second, "not a directory").unwrap();
    let Done::DriveLost(fault) = disk.run(Job::Mark(1)) else { panic!("the drive is lost") };
    assert_eq!(Path::new(&fault.path), second);
    assert!(matches!(disk.next_report(), Done::Touched(Ok(()))));
    assert_eq!(hits(), 8 - on_second);
    assert!(matches!(disk.run(Job::CheckDrives), Done::DrivesChecked(false)));
    fs::remove_file(&second).unwrap();
    fs::rename(&away, &second).unwrap();
    assert!(matches!(disk.run(Job::CheckDrives), Done::DrivesChecked(true)));
    assert_eq!((disk.open().mark, hits()), (0, 8));
}

#[test]
fn packed_records_continue_a_chain_of_released_ones_which_a_released_node_does_not_read() {
    for medium in [Medium::Disk, Medium::Shared] {
        let scratch = tempfile::tempdir().unwrap();
        let root = Tier::opened(config(medium, scratch.path(), format(1))).write(1, 1, 0)[0];
        let packed = Tier::opened(config(medium, scratch.path(), format(1).packed()));
        let child = key(1, 1);
        match medium {
            Medium::Disk => write_partial_record(scratch.path(), &format(1).packed(), &child),
            Medium::Shared => _ = packed.run(Job::WritePlain(PlainWrite { key: child, slot: PARTIAL, keep_us: 0, is_bare: false })),
        }
        assert_eq!([&root, &child].map(|key| file_of(scratch.path(), key).metadata().unwrap().len()), [4096, 728]);
        assert_eq!(packed.open().bytes(), if medium == Medium::Disk { 4096 + 728 } else { 0 });
        for (key, pages) in [(child, vec![1]), (root, vec![0, 1])] {
            assert!(packed.has(&key));
            assert_eq!(std::mem::take(&mut *packed.pool.placed.lock()), pages);
        }
        drop(packed);
        let released = Tier::opened(config(medium, scratch.path(), format(1)));
        assert_eq!([&root, &child].map(|key| released.has(key)), [true, false]);
        if medium == Medium::Shared {
            assert_eq!(released.sweep(u64::MAX, &[]).bytes, 4096 + 728);
            released.sweep(u64::MAX, &[Evict::Owner(root.owner)]);
        }
        assert_eq!(records(scratch.path()).len(), usize::from(medium == Medium::Disk), "none is left that nobody counts");
    }
}

#[test]
fn shared_storage_is_trimmed_across_writers_and_models() {
    let scratch = tempfile::tempdir().unwrap();
    let [one, other] = [1, 2].map(|model| Tier::start(config(Medium::Shared, scratch.path(), format(model))));
    assert_eq!(one.open().id, other.open().id, "both see one id");
    let retained = one.write(1, 4, 10 * MINUTE_US);
    let plain = other.write(2, 4, 0);
    assert_eq!(one.sweep(6 * 4096, &[]).blocks, 6);
    assert!(retained.iter().all(|key| one.has(key)));
    assert_eq!(Vec::from_iter(plain.iter().map(|key| other.has(key))), [true, true, false, false]);
    let usage = other.sweep(6 * 4096, &[Evict::Owner(Owner(1))]);
    assert_eq!((usage.blocks, usage.writers, records(scratch.path()).len()), (2, 2, 2));
    assert_eq!(usage.deleted.by_cause(), [("space", 0), ("orphan", 0), ("operator", 4)]);
}

#[test]
fn sweeps_beside_a_writer_delete_nothing() {
    let scratch = tempfile::tempdir().unwrap();
    let tier = || Tier::opened(config(Medium::Shared, scratch.path(), format(1)));
    let sweeper = tier();
    std::thread::scope(|scope| {
        // One system call does not list so many names.
        let writing = scope.spawn(|| tier().write(1, 1500, 0));
        while !writing.is_finished() {
            sweeper.sweep(u64::MAX, &[]);
        }
    });
    assert_eq!(sweeper.sweep(u64::MAX, &[]).blocks, 1500);
}

#[test]
fn a_sweep_gives_a_chain_beyond_its_window_the_stamp_of_its_end() {
    let scratch = tempfile::tempdir().unwrap();
    let mut config = config(Medium::Shared, scratch.path(), format(1));
    config.sweep_window = Some(3);
    let shared = Tier::opened(config);
    let retained = shared.write(1, 4, 0);
    let plain = shared.write(2, 3, 1_000_000);
    shared.run(Job::Touch(retained[3], 10 * MINUTE_US));
    assert_eq!(shared.sweep(4 * 4096, &[]).blocks, 4);
    assert!(retained.iter().all(|key| shared.has(key)) && !shared.has(&plain[0]));
    let stamps = Vec::from_iter(records(scratch.path()).iter().map(|path| path.metadata().unwrap().mtime()));
    assert!(stamps.iter().all(|stamp| stamp.abs_diff(stamps[0]) <= 1), "{stamps:?}");
}

/// Every file and directory below `path` whose mode is not the group's.
fn wrong_modes(path: &Path) -> Vec<(PathBuf, u32)> {
    let mut wrong = Vec::new();
    for path in tree(path) {
        let mode = path.metadata().unwrap().mode() & 0o7777;
        if mode != if path.is_dir() { 0o2770 } else { 0o660 } {
            wrong.push((path, mode));
        }
    }
    wrong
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
        let tier = Tier::opened(config(medium, &scratch.path().join("new/kv"), format(1)));
        tier.write(1, 2, 0);
        assert!(matches!(tier.run(Job::Mark(3)), Done::Touched(Ok(()))));
        tier.sweep(u64::MAX, &[]);
        assert_eq!(wrong_modes(scratch.path()), []);
        // Earlier releases left the directories with this mode.
        for record in records(&scratch.path().join(format!("new/kv/{}-v1", medium.as_str()))) {
            for directory in record.ancestors().skip(1).take(3) {
                fs::set_permissions(directory, fs::Permissions::from_mode(0o2750)).unwrap();
            }
        }
        tier.open();
        assert_eq!(wrong_modes(scratch.path()), []);
    }
    assert_eq!(scratch.path().metadata().unwrap().mode() & 0o7777, 0o2700, "the operator's directory is left alone");
}

#[test]
fn a_size_below_one_block_names_its_flag() {
    let options = TierOptions { kv_disk: Some("d".into()), kv_disk_size: Some(bytesize::ByteSize(100)), ..TierOptions::default() };
    let error = super::options::config(&options, 4096, millrace_scheduler::tier::TierConfig::default()).unwrap_err().to_string();
    assert_eq!(error, "--kv-disk-size is 100 bytes, but one KV block of this model takes 4096");
}

#[test]
fn the_first_weight_format_adopts_released_records_and_no_other_reads_what_it_writes() {
    for medium in [Medium::Disk, Medium::Shared] {
        let scratch = tempfile::tempdir().unwrap();
        let open = |weight_format: Option<&str>| {
            let mut config = config(medium, scratch.path(), format(1));
            config.weight_format = weight_format.map(str::to_owned);
            Tier::opened(config)
        };
        let has = |weight_format: &str, key: &Key| open(Some(weight_format)).has(key);
        let released = open(None).write(1, 1, 0)[0];
        assert!(has("bf16-q8_0", &released), "{medium:?}");
        let first = open(Some("bf16-q8_0")).write(2, 1, 0)[0];
        assert!(open(None).has(&first), "{medium:?}: a release reads what the first format writes");

        assert!(!has("bf16-file", &first), "{medium:?}");
        let second = open(Some("bf16-file")).write(3, 1, 0)[0];
        assert!(has("bf16-file", &second), "{medium:?}");
        assert!(!has("f32-file", &second) && !has("bf16-q8_0", &second), "{medium:?}");
        assert_eq!(has("bf16-q8_0", &first), medium == Medium::Shared, "a disk keeps only one format");
    }
}

#[test]
fn a_new_weight_format_repeats_no_eviction_on_shared_storage() {
    let scratch = tempfile::tempdir().unwrap();
    let mut config = config(Medium::Shared, scratch.path(), format(1));
    config.weight_format = Some("f32-file".into());
    Tier::opened(config.clone()).run(Job::Mark(7));
    config.weight_format = Some("bf16-q8_0".into());
    assert_eq!(Tier::start(config).open().mark, 7);
}
