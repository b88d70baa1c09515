//! Each way in which a load ends, and how long a fetch waits for a holder that is slow or cannot be reached.

mod rig;

use std::collections::BTreeSet;

use millrace_scheduler::tier::run::FoundRun;
use millrace_scheduler::tier::{Found, Key, Read};
use millrace_types::message::{Evict, FailKind, FaultKind, Frame, LoadEnd, LoadSource, StorageFault, StoragePolicy};
use rig::{ASKER, BLOCK_TOKENS, FAST_BYTES_PER_S, HOLDER, Outcome, RECORD_BYTES, Rig, Spec, TOKEN_NS};

/// Histories, in whole blocks.
const SHORT: usize = 8 * BLOCK_TOKENS;
const MEDIUM: usize = 118 * BLOCK_TOKENS;
const LONG: usize = 235 * BLOCK_TOKENS;
const LONGEST: usize = 391 * BLOCK_TOKENS;
const TOPIC: u32 = 1;
/// At this rate, a history takes 32 times as long to arrive as to compute.
const SLOW_BYTES_PER_S: u64 = 100_000;

fn compute_ms(tokens: usize) -> u64 {
    tokens as u64 * TOKEN_NS / 1_000_000
}

/// An asker that has measured its engine, and a holder that has the history in memory.
fn cached(tokens: usize, asker: Spec) -> Rig {
    let holder = Spec { window_tokens: asker.window_tokens, ..Spec::default() };
    let mut rig = Rig::new(asker, holder);
    rig.compute(ASKER, 99, tokens.min(MEDIUM));
    rig.compute(HOLDER, TOPIC, tokens);
    rig
}

/// The runs of a disk that has the history.
fn written_runs(tokens: usize) -> Vec<FoundRun> {
    let mut writer = Rig::new(Spec { disk: Some(Vec::new()), ..Spec::default() }, Spec::default());
    writer.compute(ASKER, TOPIC, tokens);
    writer.wait(200);
    assert_eq!(writer.disk.written.iter().map(|run| run.names.len()).sum::<usize>(), tokens / BLOCK_TOKENS);
    writer.disk.written
}

/// As [`with_runs`], with a file for each block. Each read is then one block, and one sample of the disk's rate.
fn stored(at: usize, tokens: usize, blocks: u32) -> Rig {
    let mut singles = Vec::new();
    for run in written_runs(tokens) {
        let mut parent = run.first.key.parent;
        for name in run.names {
            let key = Key { name, parent, owner: run.first.key.owner };
            singles.push(FoundRun::new(Found { key, ..run.first }, vec![name]));
            parent = Some(name);
        }
    }
    with_runs(at, &singles, blocks)
}

/// Node `at` has these runs on its disk alone. Both nodes have measured their engines.
fn with_runs(at: usize, runs: &[FoundRun], blocks: u32) -> Rig {
    let spec = |node| if node == at { Spec { disk: Some(runs.to_vec()), blocks, ..Spec::default() } } else { Spec::default() };
    let mut rig = Rig::new(spec(ASKER), spec(HOLDER));
    for node in [ASKER, HOLDER] {
        rig.compute(node, 99, SHORT);
    }
    rig
}

fn fetch(rig: &mut Rig, tokens: usize) -> Outcome {
    let turn = rig.fetching_turn(TOPIC, tokens);
    rig.run(turn)
}

fn reasons(outcome: &Outcome) -> Vec<(LoadEnd, LoadSource)> {
    outcome.short_loads.iter().map(|short| (short.end(), short.source())).collect()
}

/// Fetches of whole blocks, by layer, and of a model with sliding windows.
fn askers() -> [Spec; 3] {
    [Spec::default(), Spec { reads_by_layer: true, ..Spec::default() }, Spec { window_tokens: Some(1_024), ..Spec::default() }]
}

/// A turn on the asker, whose history is on its own disk, in the holder's memory, or on the holder's disk.
#[derive(Clone, Copy)]
enum Place {
    Disk,
    Holder,
    HolderDisk,
}

struct Case {
    name: &'static str,
    place: Place,
    /// Happens when the turn has just been assigned.
    trouble: fn(&mut Rig),
    reason: (LoadEnd, LoadSource),
}

const fn case(name: &'static str, place: Place, trouble: fn(&mut Rig), reason: (LoadEnd, LoadSource)) -> Case {
    Case { name, place, trouble, reason }
}

fn evict_all(rig: &mut Rig, at: usize) {
    rig.tell(at, Frame::StoragePolicy(StoragePolicy::new(2, Vec::new(), vec![(2, Evict::All)])));
}

fn corrupt() -> Read {
    Read::Lost(Box::new(StorageFault::new(FaultKind::Corrupt, "run".into(), String::new())))
}

fn cases() -> Vec<Case> {
    use LoadEnd::{
        Damaged, Deleted, Evicted, HolderLost, SlowLink, SlowStorage, Stalled, StorageDown, TransferFailed, Unexplained,
    };
    use LoadSource::{Disk, Peer};
    let slow_disk = |rig: &mut Rig| rig.disk.bytes_per_s = SLOW_BYTES_PER_S;
    let silent_disk = |rig: &mut Rig| rig.disk.bytes_per_s = 0;
    let failing_disk = |rig: &mut Rig| rig.disk.result = |_| Read::Failed("I/O error".into());
    let damaged_record = |rig: &mut Rig| rig.disk.result = |block| if block == 50 { corrupt() } else { Read::Hit };
    let mute_holder = |rig: &mut Rig| {
        rig.network.passes = |frame| !matches!(frame, Frame::ShortFetch(..));
        evict_all(rig, HOLDER);
    };
    vec![
        case("a slow disk", Place::Disk, slow_disk, (SlowStorage, Disk)),
        case("a silent disk", Place::Disk, silent_disk, (Stalled, Disk)),
        case("a disk whose reads fail", Place::Disk, failing_disk, (StorageDown, Disk)),
        case("a damaged record", Place::Disk, damaged_record, (Damaged, Disk)),
        case("an operator's eviction", Place::Disk, |rig| evict_all(rig, ASKER), (Deleted, Disk)),
        case("a holder's slow disk", Place::HolderDisk, slow_disk, (SlowStorage, Peer)),
        case("a holder's damaged record", Place::HolderDisk, damaged_record, (Damaged, Peer)),
        case("a holder that has lost the blocks", Place::Holder, |rig| evict_all(rig, HOLDER), (Evicted, Peer)),
        case("a holder that gives no reason", Place::Holder, mute_holder, (Unexplained, Peer)),
        case("a holder that does not answer", Place::Holder, |rig| rig.network.passes = |_| false, (Stalled, Peer)),
        case("a firewall", Place::Holder, |rig| rig.cut(u64::MAX), (HolderLost, Peer)),
        case("damaged pages", Place::Holder, |rig| rig.network.corrupts = true, (TransferFailed, Peer)),
        case("a slow link", Place::Holder, |rig| rig.network.bytes_per_s = SLOW_BYTES_PER_S, (SlowLink, Peer)),
        case("a link that passes no KV", Place::Holder, |rig| rig.network.bytes_per_s = 0, (SlowLink, Peer)),
    ]
}

fn run(place: Place, trouble: fn(&mut Rig)) -> Outcome {
    let mut rig = match place {
        Place::Disk => stored(ASKER, MEDIUM, 1_024),
        Place::Holder => cached(MEDIUM, Spec::default()),
        Place::HolderDisk => stored(HOLDER, MEDIUM, 1_024),
    };
    let turn = if let Place::Disk = place { rig.turn(TOPIC, MEDIUM) } else { rig.fetching_turn(TOPIC, MEDIUM) };
    let id = rig.assign(ASKER, turn);
    trouble(&mut rig);
    let outcome = rig.finish(id);
    rig.assert_idle();
    outcome
}

#[test]
fn a_load_without_trouble_delivers_everything_and_reports_nothing() {
    for place in [Place::Disk, Place::Holder, Place::HolderDisk] {
        let outcome = run(place, |_| {});
        assert!(outcome.computed_tokens == 0 && outcome.short_loads.is_empty() && outcome.waited_ms < 1_000, "{outcome:?}");
    }
}

#[test]
fn a_load_that_falls_short_states_one_reason_for_exactly_the_blocks_that_were_computed() {
    let outcomes = Vec::from_iter(cases().iter().map(|case| run(case.place, case.trouble)));
    for (Case { name, reason, .. }, outcome) in cases().into_iter().zip(outcomes) {
        assert_eq!(reasons(&outcome), [reason], "{name}: {outcome:?}");
        assert_eq!(outcome.short_loads[0].blocks as usize * BLOCK_TOKENS, outcome.computed_tokens, "{name}: {outcome:?}");
        assert!(outcome.waited_ms < 7_000, "{name}: {outcome:?}");
    }
}

#[test]
fn a_slow_disk_with_whole_runs_is_given_up_after_six_reads() {
    let runs = written_runs(LONGEST);
    for (at, source) in [(ASKER, LoadSource::Disk), (HOLDER, LoadSource::Peer)] {
        let mut rig = with_runs(at, &runs, 1_024);
        rig.disk.bytes_per_s = SLOW_BYTES_PER_S;
        let turn = if at == ASKER { rig.turn(TOPIC, LONGEST) } else { rig.fetching_turn(TOPIC, LONGEST) };
        let outcome = rig.run(turn);

        // A read has four blocks while the rate is unknown. Fewer slow reads could be a stall.
        let read_ms = 4 * RECORD_BYTES * 1_000 / SLOW_BYTES_PER_S;
        assert_eq!(reasons(&outcome), [(LoadEnd::SlowStorage, source)]);
        assert!(outcome.waited_ms < 7 * read_ms, "{outcome:?}");
    }
}

#[test]
fn a_load_ends_at_a_block_that_its_disk_has_deleted_since_the_plan() {
    let runs = written_runs(LONGEST);
    let owner = runs[0].first.key.owner;
    let mut rig = with_runs(ASKER, &runs, 1_024);
    let turn = rig.turn(TOPIC, LONGEST);
    let id = rig.assign(ASKER, turn);

    // The reads of the first blocks are in flight, and the quota leaves only half of the history.
    let quota_bytes = (LONGEST / BLOCK_TOKENS / 2) as u64 * RECORD_BYTES;
    rig.tell(ASKER, Frame::StoragePolicy(StoragePolicy::new(2, vec![(owner, quota_bytes)], Vec::new())));
    let outcome = rig.finish(id);
    assert_eq!(reasons(&outcome), [(LoadEnd::Evicted, LoadSource::Disk)]);
    assert!((LONGEST / 2..LONGEST * 2 / 3).contains(&outcome.computed_tokens), "{outcome:?}");
    rig.assert_idle();
}

#[test]
fn a_node_that_is_told_to_skip_its_disk_reads_it_only_if_the_fetch_falls_short() {
    for (skips_disk, is_cut) in [(false, false), (true, false), (true, true)] {
        let mut rig = with_runs(ASKER, &written_runs(MEDIUM), 1_024);
        rig.compute(HOLDER, TOPIC, MEDIUM);
        if is_cut {
            rig.cut(u64::MAX);
        }
        let mut turn = rig.fetching_turn(TOPIC, MEDIUM);
        turn.options.reads.prefill_skips_disk = skips_disk;
        turn.options.reads.may_return = true;

        let outcome = rig.run(turn);
        assert!(outcome.computed_tokens == 0 && outcome.failure.is_none(), "{skips_disk} {is_cut}: {outcome:?}");
        assert_eq!(rig.network.sent_pages > 0, skips_disk && !is_cut);
        rig.assert_idle();
    }
}

#[test]
fn a_holder_that_serves_no_fetches_is_busy() {
    let mut rig = Rig::new(Spec::default(), Spec { has_tiers: false, ..Spec::default() });
    rig.compute(HOLDER, TOPIC, SHORT);
    assert_eq!(reasons(&fetch(&mut rig, SHORT)), [(LoadEnd::HolderBusy, LoadSource::Peer)]);
}

#[test]
fn a_load_ends_if_unwritten_windows_leave_no_room_for_its_own() {
    let (own_tokens, tokens) = (20 * BLOCK_TOKENS, 40 * BLOCK_TOKENS);
    let stated = |blocks| {
        let windowed = Spec { window_tokens: Some(16 * BLOCK_TOKENS), ..Spec::default() };
        let mut rig = Rig::new(Spec { blocks, disk: Some(Vec::new()), ..windowed.clone() }, windowed);
        rig.disk.takes_writes = false;
        rig.compute(HOLDER, TOPIC, tokens);
        rig.compute(ASKER, TOPIC, own_tokens);
        reasons(&fetch(&mut rig, tokens))
    };
    // The smaller pool holds the 41 blocks with the windows at one place, but not with those at two.
    assert_eq!([34, 64].map(stated), [vec![(LoadEnd::NoCapacity, LoadSource::Peer)], vec![]]);
}

#[test]
fn every_reason_has_a_test() {
    let tested = cases().into_iter().map(|case| case.reason.0).chain([LoadEnd::HolderBusy, LoadEnd::NoCapacity]);
    assert_eq!(Vec::from_iter(tested.collect::<BTreeSet<_>>()), LoadEnd::ALL);
}

#[test]
fn a_slow_link_is_given_up_on_its_first_fetch_although_earlier_ones_were_fast() {
    for (asker, tokens) in askers().into_iter().flat_map(|asker| [(asker.clone(), MEDIUM), (asker, LONGEST)]) {
        // The asker only ever fetches, so it never measures its engine.
        let mut rig = Rig::new(asker.clone(), Spec { window_tokens: asker.window_tokens, ..Spec::default() });
        rig.compute(HOLDER, TOPIC + 1, MEDIUM);
        rig.compute(HOLDER, TOPIC, tokens);
        let fast = rig.fetching_turn(TOPIC + 1, MEDIUM);
        assert_eq!(rig.run(fast).computed_tokens, 0);
        rig.network.bytes_per_s = SLOW_BYTES_PER_S;
        let outcome = fetch(&mut rig, tokens);
        assert_eq!(reasons(&outcome), [(LoadEnd::SlowLink, LoadSource::Peer)]);
        assert!(outcome.waited_ms < 1_000 + compute_ms(tokens), "{outcome:?}");
        assert!(outcome.short_loads[0].read_bytes_per_s.abs_diff(SLOW_BYTES_PER_S) < SLOW_BYTES_PER_S / 4, "{outcome:?}");
        rig.assert_idle();
    }
}

#[test]
fn a_link_that_slows_down_during_a_fetch_is_given_up() {
    let mut rig = cached(LONGEST, Spec::default());
    rig.network.bytes_per_s = 4_000_000;
    let turn = rig.fetching_turn(TOPIC, LONGEST);
    let id = rig.assign(ASKER, turn);
    rig.wait(2_500);
    rig.network.bytes_per_s = SLOW_BYTES_PER_S;
    let outcome = rig.finish(id);
    assert_eq!(reasons(&outcome), [(LoadEnd::SlowLink, LoadSource::Peer)]);
    assert!(outcome.waited_ms < 6_000 && outcome.computed_tokens < LONGEST / 2, "{outcome:?}");
}

#[test]
fn a_link_that_is_not_much_slower_than_computing_is_kept_however_many_fetches_share_it() {
    let mut rig = cached(LONG, Spec::default());
    for topic in [2, 3] {
        rig.compute(HOLDER, topic, LONG);
    }
    // One history takes 3.2 s.
    rig.network.bytes_per_s = 2_400_000;
    let turns = [TOPIC, 2, 3].map(|topic| rig.fetching_turn(topic, LONG));
    for id in turns.map(|turn| rig.assign(ASKER, turn)) {
        let outcome = rig.finish(id);
        assert_eq!(outcome.computed_tokens, 0, "{outcome:?}");
    }
}

#[test]
fn a_fetch_through_a_full_holder_blames_whichever_of_its_disk_and_its_link_is_slow() {
    let table =
        [(SLOW_BYTES_PER_S, FAST_BYTES_PER_S, LoadEnd::SlowStorage), (FAST_BYTES_PER_S, SLOW_BYTES_PER_S, LoadEnd::SlowLink)];
    for (disk_bytes_per_s, link_bytes_per_s, reason) in table {
        let mut rig = stored(HOLDER, LONG, 64);
        rig.disk.bytes_per_s = disk_bytes_per_s;
        rig.network.bytes_per_s = link_bytes_per_s;
        let outcome = fetch(&mut rig, LONG);
        assert_eq!(reasons(&outcome), [(reason, LoadSource::Peer)]);
        assert!(outcome.waited_ms < 1_000 + compute_ms(LONG), "{outcome:?}");
    }
}

/// When the network is cut.
#[derive(Clone, Copy, Debug, PartialEq)]
enum Moment {
    BeforeTheDial,
    BeforeTheFetch,
    DuringTheFetch,
}

fn fetch_across_cut(rig: &mut Rig, tokens: usize, moment: Moment, cut_ms: u64) -> Outcome {
    if moment == Moment::BeforeTheFetch {
        rig.compute(HOLDER, TOPIC + 1, SHORT);
        let earlier = rig.fetching_turn(TOPIC + 1, SHORT);
        rig.run(earlier);
    }
    let turn = rig.fetching_turn(TOPIC, tokens);
    let id = rig.assign(ASKER, turn);
    if moment == Moment::DuringTheFetch {
        let before = rig.network.sent_pages;
        rig.wait(140);
        assert!(rig.network.sent_pages > before);
    }
    rig.cut(cut_ms);
    rig.finish(id)
}

#[test]
fn a_cut_of_up_to_three_seconds_costs_no_history() {
    let moments = [Moment::BeforeTheDial, Moment::BeforeTheFetch, Moment::DuringTheFetch];
    let cuts = [(1_400, false, LONGEST), (2_000, false, LONG), (3_100, false, LONG), (3_100, true, LONGEST)];
    for asker in askers() {
        for (moment, (cut_ms, refuses, tokens)) in moments.into_iter().flat_map(|moment| cuts.map(|cut| (moment, cut))) {
            let mut rig = cached(tokens, asker.clone());
            rig.network.refuses = refuses;
            let outcome = fetch_across_cut(&mut rig, tokens, moment, cut_ms);
            let is_whole = outcome.computed_tokens == 0 && outcome.short_loads.is_empty();
            assert!(is_whole && (cut_ms..cut_ms + 1_200).contains(&outcome.waited_ms), "{moment:?}, {cut_ms} ms: {outcome:?}");
        }
    }
}

#[test]
fn a_short_prompt_waits_only_for_one_dial() {
    let mut rig = cached(SHORT, Spec::default());
    let outcome = fetch_across_cut(&mut rig, SHORT, Moment::BeforeTheDial, 3_000);
    assert_eq!(reasons(&outcome), [(LoadEnd::HolderLost, LoadSource::Peer)]);
    assert!(outcome.waited_ms < 1_600, "{outcome:?}");
    let next = rig.fetching_turn(TOPIC + 1, SHORT);
    assert_eq!(rig.run(next).waited_ms, 0, "the circuit breaker is open");
}

#[test]
fn behind_a_firewall_only_the_first_long_prompt_waits() {
    let mut rig = cached(LONGEST, Spec::default());
    let first = fetch_across_cut(&mut rig, LONGEST, Moment::BeforeTheDial, u64::MAX);
    assert!((5_000..6_600).contains(&first.waited_ms), "{first:?}");
    rig.wait(2_000);
    let turn = rig.fetching_turn(TOPIC + 1, LONGEST);
    let second = rig.run(turn);
    assert_eq!(second.waited_ms, 0);
    for outcome in [first, second] {
        assert_eq!(reasons(&outcome), [(LoadEnd::HolderLost, LoadSource::Peer)]);
    }
}

#[test]
fn an_attempt_goes_back_to_its_gateway_only_for_a_long_history_that_it_cannot_reach() {
    type Fault = fn(&mut Rig);
    let firewall: Fault = |rig| rig.cut(u64::MAX);
    let table: [(usize, Fault, Option<&str>); 6] = [
        (LONG, firewall, Some("holder_lost")),
        (LONG, |rig| rig.network.passes = |_| false, Some("stalled")),
        (LONG, |rig| rig.network.corrupts = true, Some("transfer_failed")),
        (SHORT, firewall, None),
        (LONG, |rig| rig.network.bytes_per_s = SLOW_BYTES_PER_S, None),
        (LONG, |rig| evict_all(rig, HOLDER), None),
    ];
    for (tokens, trouble, reason) in table {
        let mut rig = cached(tokens, Spec::default());
        trouble(&mut rig);
        let mut turn = rig.fetching_turn(TOPIC, tokens);
        turn.options.reads.may_return = true;
        let outcome = rig.run(turn);
        let failure = outcome.failure.as_ref().map(|failed| (failed.kind, failed.detail.clone()));
        assert_eq!(failure, reason.map(|reason| (FailKind::FetchFailed, format!("the fetch from the holder failed: {reason}"))));
        assert!(outcome.waited_ms < 2_200 && (outcome.computed_tokens == 0) == reason.is_some(), "{outcome:?}");
        rig.assert_idle();
    }
}

#[test]
fn the_blocks_that_arrived_before_a_return_are_not_fetched_again() {
    for reads_by_layer in [false, true] {
        let mut rig = cached(LONGEST, Spec { reads_by_layer, ..Spec::default() });
        let mut turn = rig.fetching_turn(TOPIC, LONGEST);
        turn.options.reads.may_return = true;
        let id = rig.assign(ASKER, turn);
        rig.wait(520);
        rig.cut(3_500);
        assert!(rig.finish(id).failure.is_some());
        rig.assert_idle();
        let first_pages = std::mem::take(&mut rig.network.sent_pages);
        assert_eq!(fetch(&mut rig, LONGEST).computed_tokens, 0);
        assert!(reads_by_layer || rig.network.sent_pages < first_pages / 2, "{} after {first_pages}", rig.network.sent_pages);
    }
}
