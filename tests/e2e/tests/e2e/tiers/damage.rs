//! A damaged file costs its own blocks, and a lost drive its own files. The log, the metrics and `doctor` name each.

use std::collections::BTreeSet;
use std::ops::Range;
use std::path::PathBuf;

use super::rig::{Rig, Setup, build_shim, history};
use super::*;
use crate::fixtures::files;

const HOLDER: &str = "decode-1";
const RUN_TOKENS: u64 = 128 * 16;
const HISTORY_TOKENS: u64 = 4 * RUN_TOKENS;
/// Where a record's header has its parent's hash.
const PARENT: Range<usize> = 80..96;
/// A hard link to the file that `bad_disk.c` makes unreadable.
const UNREADABLE: &str = "unreadable";

#[derive(Clone, Copy, Debug, PartialEq)]
enum Damage {
    Cut,
    Deleted,
    Unreadable,
}

#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    Running,
    Stopped,
}

impl Damage {
    fn apply(self, rig: &Rig, file: &Path) {
        match self {
            Self::Cut => fs::File::options().write(true).open(file).unwrap().set_len(file.metadata().unwrap().len() / 2).unwrap(),
            Self::Deleted => fs::remove_file(file).unwrap(),
            Self::Unreadable => {
                _ = fs::remove_file(rig.path(UNREADABLE));
                fs::hard_link(file, rig.path(UNREADABLE)).unwrap();
            }
        }
    }

    /// Its `kind` in the log.
    fn kind(self) -> &'static str {
        match self {
            Self::Cut => "cut",
            Self::Deleted => "missing",
            Self::Unreadable => "unreadable",
        }
    }
}

pub(super) struct Run {
    pub file: PathBuf,
    last_block: String,
}

impl Run {
    fn file_name(&self) -> &str {
        self.file.file_name().unwrap().to_str().unwrap()
    }
}

/// The second run of the one chain that these files hold.
pub(super) fn second_run(chain: impl IntoIterator<Item = PathBuf>) -> Run {
    let mut runs = Vec::new();
    for path in chain.into_iter().filter(|path| path.extension().is_some_and(|extension| extension == "kv")) {
        let bytes = fs::read(&path).unwrap();
        if bytes[bytes.len() - 17..].starts_with(b"MILLRUN") {
            runs.push((path, bytes));
        }
    }
    let (_, first) = runs.iter().find(|(_, bytes)| parent(bytes) == [0; 16]).unwrap();
    let (file, second) = runs.iter().find(|(_, bytes)| parent(bytes) == last_hash(first)).unwrap();
    Run { file: file.clone(), last_block: format!("{:032x}", u128::from_be_bytes(last_hash(second))) }
}

/// The parent in a run's first header, which follows the pages if the run is stored by layer.
fn parent(run: &[u8]) -> &[u8] {
    let header = run.windows(8).position(|magic| magic == b"MILLRKV\0").unwrap();
    &run[header..][PARENT]
}

/// The last hash in a run's trailer, which 25 bytes follow.
fn last_hash(run: &[u8]) -> [u8; 16] {
    run[run.len() - 41..][..16].try_into().unwrap()
}

/// Waits until the node's log, its counter and `doctor` have the file, whose description contains `name`.
async fn assert_named(rig: &Rig, node: &str, name: &str, damage: Damage) {
    let log = rig.log(node);
    let lines: Vec<&str> = log.lines().filter(|line| line.contains("KV records are lost")).collect();
    assert!(lines.len() == 1 && lines[0].contains(name) && lines[0].contains(damage.kind()), "{name} is {damage:?}: {log}");
    rig.until_metric(node, "tier_damaged_files_total", |count| count == 1).await;
    rig.until_doctor(|findings| findings.lines().any(|line| line.starts_with(node) && line.contains(name))).await;
}

/// Stores a history on the holder for each case, damages its second run, and asks for it again.
async fn each_damage_costs_one_file(storage: &str) {
    let mut rig = Rig::mock().await;
    rig.env.push(("LD_PRELOAD", build_shim("bad_disk", &rig.path("")).display().to_string()));
    rig.env.push(("TEST_UNREADABLE", UNREADABLE.into()));
    // The engine is so slow that a load beats it on a busy machine too.
    let flags = "--checksum-engine 500 --kv-blocks 2000";
    rig.add(HOLDER, &format!("{flags} --kv-write-delay 30 {storage} store")).await;
    let damages = [Damage::Cut, Damage::Deleted, Damage::Unreadable];
    let cases = [Moment::Running, Moment::Stopped].into_iter().flat_map(|moment| damages.map(|damage| (moment, damage)));
    for (number, (moment, damage)) in cases.enumerate() {
        println!("{storage}, {moment:?}, {damage:?}");
        let tokens = history(number, HISTORY_TOKENS as usize);
        let earlier = BTreeSet::from_iter(files(&rig.path("store")));
        rig.ask_on(HOLDER, &tokens).await;
        rig.stop(HOLDER).await;
        let run = second_run(files(&rig.path("store")).into_iter().filter(|file| !earlier.contains(file)));
        if moment == Moment::Stopped {
            damage.apply(&rig, &run.file);
        }
        rig.start(HOLDER).await;
        if moment == Moment::Running {
            damage.apply(&rig, &run.file);
        }

        let answer = rig.ask_on(HOLDER, &tokens).await;
        let computed = HISTORY_TOKENS - cached(&answer);
        assert!((RUN_TOKENS / 2..=RUN_TOKENS).contains(&computed), "{computed} tokens were computed: {}", answer.timings);
        // A node that has never listed a file knows only the block that the next file continues.
        let is_unlisted = damage == Damage::Deleted && (moment == Moment::Stopped || storage == "--kv-shared");
        assert_named(&rig, HOLDER, if is_unlisted { &run.last_block } else { run.file_name() }, damage).await;
        if moment == Moment::Running {
            assert_eq!(rig.metric(HOLDER, "cache_short_load_tokens_total", "reason=\"damaged\"").await, computed);
            assert!(rig.log(HOLDER).contains("a cache load fell short"));
        }

        // The holder writes the gap again, now that it has those blocks.
        rig.ask_on(HOLDER, &tokens).await;
        rig.restart(HOLDER).await;
        assert_eq!(cached(&rig.ask_on(HOLDER, &tokens).await), HISTORY_TOKENS, "after the repair");
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_on_a_disk_costs_only_its_blocks() {
    each_damage_costs_one_file("--kv-disk").await;
}

#[tokio::test(flavor = "multi_thread")]
async fn a_damaged_file_on_shared_storage_costs_only_its_blocks() {
    each_damage_costs_one_file("--kv-shared").await;
}

/// Deletes the second of three runs on each node of a cluster that computes `model`. Returns the tokens that were computed again.
async fn computed_after_a_gap(model: &'static str, nodes: &[&str]) -> u64 {
    const TOKENS: u64 = 2 * RUN_TOKENS + 400;
    let mut rig =
        Rig::new(Setup { model, dtype: "f32", route: if nodes.len() > 1 { "split" } else { "auto" }, block_size: "16" }).await;
    for node in nodes {
        rig.add(node, &format!("--kv-cache-size 64MiB --kv-write-delay 30 --kv-disk {node}")).await;
    }
    let tokens = history(1, TOKENS as usize);
    assert_eq!(cached(&rig.ask(&tokens).await), 0);
    for node in nodes {
        rig.stop(node).await;
    }
    let mut deleted = Vec::new();
    for node in nodes {
        rig.start(node).await;
        let run = second_run(files(&rig.path(node)));
        Damage::Deleted.apply(&rig, &run.file);
        deleted.push(run);
    }
    let answer = rig.ask(&tokens).await;
    assert_eq!(answer.timings["handover"].is_object(), nodes.len() > 1, "{}", answer.timings);
    assert_named(&rig, nodes[0], deleted[0].file_name(), Damage::Deleted).await;
    assert_eq!(cached(&rig.ask(&tokens).await), TOKENS, "{model}");
    TOKENS - cached(&answer)
}

#[tokio::test(flavor = "multi_thread")]
async fn the_real_engine_computes_a_gap_and_keeps_its_tokens() {
    for nodes in [&["decode-1"][..], &["prefill-1", "decode-1"]] {
        assert_eq!(computed_after_a_gap("tiny-llama-gqa-tied", nodes).await, RUN_TOKENS);
        // These have no window or state at the start of the gap, and compute from the last place that has one.
        for model in ["tiny-gemma3", "tiny-qwen3-5"] {
            assert!(computed_after_a_gap(model, nodes).await >= RUN_TOKENS, "{model}");
        }
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn ci_a_read_into_the_pool_that_hangs_overwrites_no_other_prompt() {
    const TOKENS: usize = 4096;
    let mut rig = Rig::new(Setup { model: "tiny-llama-mqa", dtype: "f32", route: "auto", block_size: "64" }).await;
    rig.add(HOLDER, "--checksum-engine 200 --kv-blocks 300 --kv-write-delay 30 --kv-disk store").await;
    let stored = history(0, TOKENS);
    rig.ask(&stored).await;
    rig.stop(HOLDER).await;

    // The first read hangs. Later ones follow the measured rate, and on a slow disk they take one block through a buffer.
    let run = files(&rig.path("store")).into_iter().max_by_key(|file| file.metadata().unwrap().len()).unwrap();
    let run_bytes = run.metadata().unwrap().len();
    fs::hard_link(run, rig.path("held")).unwrap();
    rig.env.push(("LD_PRELOAD", build_shim("bad_disk", &rig.path("")).display().to_string()));
    rig.env.extend([
        ("TEST_HELD", "held".into()),
        ("TEST_HELD_FROM_END", run_bytes.to_string()),
        ("TEST_HELD_IN_POOL", "waits".into()),
    ]);
    rig.start(HOLDER).await;

    // The node gives the read up, and other prompts pass through every slot that is free.
    rig.ask(&stored).await;
    assert!(rig.path("waits").exists(), "no read into the pool hangs");
    let others = Vec::from_iter((1..=6).map(|number| history(number, TOKENS)));
    for tokens in &others {
        rig.ask(tokens).await;
    }

    // The rig compares each answer with the first one.
    fs::remove_file(rig.path("held")).unwrap();
    for tokens in others.iter().rev().chain([&stored]) {
        rig.ask(tokens).await;
    }
}

/// Prompts of one run each, by whether the drive `b` has it.
#[derive(Default)]
struct Spread {
    on_b: Vec<Vec<u32>>,
    elsewhere: Vec<Vec<u32>>,
}

impl Spread {
    /// Stores prompts until each list has three.
    async fn store(rig: &Rig, key: Option<http::Header>, first_number: usize) -> Self {
        let mut spread = Self::default();
        for number in first_number..first_number + 90 {
            let tokens = history(number, 64);
            let all = records(&rig.path("drives")).len();
            let on_b = records(&rig.path("drives/b")).len();
            rig.ask_as(key.clone(), &tokens).await;
            stored(&rig.path("drives"), all + 4).await;
            if records(&rig.path("drives/b")).len() > on_b {
                spread.on_b.push(tokens);
            } else {
                spread.elsewhere.push(tokens);
            }
            if spread.on_b.len().min(spread.elsewhere.len()) >= 3 {
                return spread;
            }
        }
        panic!("{} of 90 runs went to the drive b", spread.on_b.len())
    }
}

#[tokio::test(flavor = "multi_thread")]
async fn a_lost_drive_leaves_the_others_serving_and_is_used_again() {
    let mut rig = Rig::mock().await;
    let drives = "--kv-disk drives/a --kv-extra-disk drives/b --kv-extra-disk drives/c";
    rig.add(HOLDER, &format!("--checksum-engine 1000 --kv-blocks 2000 {drives}")).await;
    Spread::store(&rig, rig.tenant("acme").await, 0).await;
    let acmes = files(&rig.path("drives/b")).into_iter().filter(|file| file.extension().is_some_and(|extension| extension == "kv"));
    let acmes: Vec<PathBuf> = acmes.collect();
    let spread = Spread::store(&rig, None, 0).await;
    rig.restart(HOLDER).await;

    fs::rename(rig.path("drives/b"), rig.path("away")).unwrap();
    fs::write(rig.path("drives/b"), "not a directory").unwrap();
    for (moment, lost) in [Moment::Running, Moment::Stopped].into_iter().zip(&spread.on_b) {
        if moment == Moment::Stopped {
            rig.restart(HOLDER).await;
        }
        assert_eq!(cached(&rig.ask(lost).await), 0, "{moment:?}");
        for tokens in &spread.elsewhere {
            assert_eq!(hits(&rig.ask(tokens).await, "disk"), 64, "{moment:?}");
        }
        rig.until_metric(HOLDER, "tier_lost_drives", |drives| drives == 1).await;
        rig.until_doctor(|findings| findings.contains("decode-1 has lost the drive") && findings.contains("drives/b")).await;
        assert!(rig.log(HOLDER).lines().any(|line| line.contains("lost_drive") && line.contains("drives/b")), "{moment:?}");
        assert_eq!(rig.metric(HOLDER, "tier_up", "").await, 1);
    }

    rig.ctl("tenants delete acme --yes").await;
    fs::remove_file(rig.path("drives/b")).unwrap();
    fs::rename(rig.path("away"), rig.path("drives/b")).unwrap();
    rig.until_metric(HOLDER, "tier_lost_drives", |drives| drives == 0).await;
    rig.until_doctor(|findings| findings == "1 of 1 tiers are up").await;
    eventually("the deleted tenant's files leave the drive", WAIT_MAX, async || {
        acmes.iter().find(|file| file.exists()).map_or(Ok(()), |file| Err(file.display().to_string()))
    })
    .await;
    assert_eq!(hits(&rig.ask_on(HOLDER, &spread.on_b[2]).await, "disk"), 64);
    rig.until_metric(HOLDER, "tier_unwritten_blocks", |blocks| blocks == 0).await;
    Spread::store(&rig, None, 100).await;
}
