//! The record format, the eviction order and retention.

use alloc::vec;

use millrace_types::identity::Fingerprint;
use millrace_types::ids::Time;

use super::record::Format;
use super::run::{read_trailer, trailer};
use super::*;

fn chain(first: u8, blocks: u8) -> Vec<BlockHash> {
    (0..blocks).map(|at| BlockHash(u128::from(u16::from_le_bytes([first, at])).to_le_bytes())).collect()
}

fn index(bytes_max: u64, quotas: Quotas) -> Index {
    Index::new(bytes_max, quotas, 2)
}

/// Removes what an operator means, and returns it.
fn evict(index: &mut Index, what: &Evict) -> Vec<BlockHash> {
    let trees = index.select(what);
    let names = index.blocks(&trees).flatten().copied().collect();
    index.doom(trees, millrace_types::message::LossReason::Deleted);
    index.reap(usize::MAX);
    names
}

/// Admits a chain of one-byte records, in runs of three, and returns how much of it is held.
fn admit(index: &mut Index, owner: u64, chain: &[BlockHash], retained: bool) -> usize {
    let from = index.prefix(chain);
    for at in from..chain.len() {
        if !index.admit(Key::of(Owner(owner), chain, at), 1, retained, at > from && at % 3 > 0) {
            break;
        }
        index.check();
    }
    index.prefix(chain)
}

#[test]
fn a_record_is_valid_only_unchanged_and_under_its_own_key() {
    let (format, names) = (Format::new(Fingerprint([1; 32]), 3, 100), chain(1, 3));
    let (key, mut record) = (Key::of(Owner(7), &names, 1), vec![5; format.bytes()]);
    format.seal(&key, &mut record);
    assert!(format.verify(&key, &record));
    assert_eq!(
        blake3::hash(&record).to_hex().as_str(),
        "aadbef7f3b4108f3694693ccb4cf6e20cd72bcb5d7a7f6c34ab13523c31e565a",
        "version 1 of the format is fixed"
    );
    for at in (0..96 + 3 * 8).chain(format.page(0).start..format.page(2).end) {
        record[at] ^= 1;
        assert!(!format.verify(&key, &record), "byte {at}");
        record[at] ^= 1;
    }
    for other in [Key { owner: Owner(8), ..key }, Key { name: names[2], ..key }, Key { parent: None, ..key }] {
        assert!(!format.verify(&other, &record), "{other:?}");
    }
    assert!(!Format::new(Fingerprint([2; 32]), 3, 100).verify(&key, &record));
    assert!(!format.verify(&key, &record[..50]));
}

#[test]
fn a_packed_record_has_only_its_pages_and_is_valid_only_unchanged() {
    let (whole, names) = (Format::new(Fingerprint([1; 32]), 3, 100), chain(1, 2));
    let (format, key) = (whole.packed(), Key::of(Owner(7), &names, 1));
    let mut record = vec![5; format.bytes_with(2)];
    format.fill(&key.name, &mut record, |page| (page != 1).then(|| vec![page as u8; 100]));
    format.seal(&key, &mut record);
    assert!(record.len() == 128 + 200 && format.verify(&key, &record) && !whole.verify(&key, &record));
    assert!(format.pages(&key.name, &record).map(|(page, bytes)| (page, record[bytes][99])).eq([(0, 0), (2, 2)]));
    for at in (0..96 + 3 * 8).chain(128..record.len()) {
        record[at] ^= 1;
        assert!(!format.verify(&key, &record) && !format.verify(&key, &record[..at]), "byte {at}");
        record[at] ^= 1;
    }
    assert!((0..600).filter(|bytes| format.allows(*bytes)).eq([128, 228, 328, 428]));
}

#[test]
fn a_record_grows_at_the_cost_of_other_chains_only() {
    let (mut index, [a, b]) = (index(6, Quotas::default()), [1, 2].map(|first| chain(first, 3)));
    admit(&mut index, 1, &a, false);
    admit(&mut index, 1, &b, false);
    assert!(index.admit_window(Key::of(Owner(1), &a, 2), false));
    assert_eq!(([&a, &b].map(|chain| index.prefix(chain)), index.bytes()), ([3, 1], 6));
    assert!(index.remove_window(&a[2]) && !index.remove_window(&a[1]));
    assert_eq!((index.prefix(&a), index.bytes()), (3, 4));
    index.check();
}

#[test]
fn the_least_recently_used_chain_shrinks_from_its_end() {
    let (mut index, [a, b, c]) = (index(8, Quotas::default()), [1, 2, 3].map(|first| chain(first, 4)));
    admit(&mut index, 1, &a, false);
    admit(&mut index, 1, &b, false);
    index.touch(&a[3]);
    admit(&mut index, 1, &c[..3], false);
    assert_eq!([&a, &b, &c].map(|chain| index.prefix(chain)), [4, 1, 3]);
    assert_eq!(admit(&mut index, 1, &chain(4, 20), false), 8, "a chain does not evict itself");
}

#[test]
fn a_flood_takes_neither_retained_records_nor_more_than_the_quota() {
    let (mut index, [kept, other]) = (index(10, Quotas::new(&[], 6)), [1, 2].map(|first| chain(first, 4)));
    admit(&mut index, 1, &kept, true);
    admit(&mut index, 2, &other, false);
    assert!((3..30).all(|first| admit(&mut index, 1, &chain(first, 5), false) == 2));
    assert_eq!((index.prefix(&kept), index.prefix(&other)), (4, 4));
}

#[test]
fn a_full_tier_is_shared_by_weight_without_any_quota() {
    for (weight, kept) in [(1, 6), (3, 8)] {
        let mut index = index(12, Quotas::default());
        index.set_weights(&crate::weights::Weights::new(&[(Owner(1), weight)]));
        let paused = [1, 2].map(|first| chain(first, 4));
        for history in &paused {
            admit(&mut index, 1, history, false);
        }

        assert!((3..30).all(|first| admit(&mut index, 2, &chain(first, 2), false) == 2), "the flood is stored too");
        assert_eq!(index.prefix(&paused[0]) + index.prefix(&paused[1]), kept, "at weight {weight}");
    }
}

#[test]
fn evicting_a_prompt_takes_its_continuations_and_spares_what_others_share() {
    let (mut index, long) = (index(99, Quotas::default()), chain(1, 6));
    let branch = [&long[..2], &chain(2, 2)].concat();
    admit(&mut index, 1, &long, false);
    admit(&mut index, 1, &branch, false);
    let prompt = Evict::Prompt(long[..4].to_vec());
    assert_eq!(evict(&mut index, &prompt), long[2..]);
    assert_eq!((index.prefix(&long), index.prefix(&branch)), (2, 4));
    assert_eq!([2, 1].map(|owner| evict(&mut index, &Evict::Owner(Owner(owner))).len()), [0, 4]);
}

#[test]
fn opening_drops_orphans_and_restores_retention_from_the_last_block() {
    let [kept, recent, broken] = [1, 2, 3].map(|first| chain(first, 3));
    let found = |chain: &[BlockHash], at, stamp_us| Found { key: Key::of(Owner(1), chain, at), bytes: 1, stamp_us };
    let mut listing = vec![found(&kept, 0, -900), found(&kept, 1, -900), found(&kept, 2, 50), found(&broken, 2, -1)];
    listing.extend((0..3).map(|at| found(&recent, at, -5)));
    let runs = listing.into_iter().map(|found| FoundRun::new(found, vec![found.key.name]));
    let Listed { mut index, kept: retained, .. } = Listed::new(runs.collect(), Vec::new(), 0);
    index.drop_strays(&Evict::All);
    index.set_bytes_max(5);
    index.reap(usize::MAX);
    index.check();
    assert_eq!(index.take_cuts().0.iter().map(|cut| cut.first.name).collect::<Vec<_>>(), [broken[2], recent[2]]);
    assert!(retained.iter().rev().map(|run| (run.first, run.left_us)).eq(kept.iter().map(|name| (*name, 50))));
}

#[test]
fn opening_keeps_the_newer_of_two_runs_and_retains_a_run_up_to_its_branch() {
    let (long, owner) = (chain(1, 8), Owner(1));
    let branch = [&long[..2], &chain(2, 2)].concat();
    let run = |chain: &[BlockHash], from, stamp_us| {
        FoundRun::new(Found { key: Key::of(owner, chain, from), bytes: 1, stamp_us }, chain[from..].to_vec())
    };
    let windows = vec![Key::of(owner, &long, 7), Key::of(owner, &chain(3, 1), 0)];
    let Listed { mut index, kept, stray_windows, .. } =
        Listed::new(vec![run(&long[..6], 0, -9), run(&long, 4, -5), run(&branch, 2, 70)], windows.clone(), 10);
    index.check();
    assert_eq!((index.prefix(&long), index.prefix(&branch), index.bytes(), &stray_windows[..]), (8, 4, 20, &windows[1..]));
    assert!(index.take_cuts().0.iter().map(|cut| (cut.location.run.name, cut.location.index)).eq([(long[0], 4)]));
    assert!(kept.iter().map(|run| (run.first, run.blocks)).eq([(branch[2], 2), (long[0], 2)]));
    assert_eq!(index.chain(branch[3]), Some((owner, branch)));
}

#[test]
fn a_large_removal_is_done_in_slices_that_leave_whole_prefixes() {
    let mut index = index(10_000, Quotas::default());
    (1..=20).for_each(|first| _ = admit(&mut index, u64::from(first % 2), &chain(first, 30), false));
    assert_eq!(index.doom(index.select(&Evict::Owner(Owner(1))), millrace_types::message::LossReason::Deleted), 300);
    index.set_bytes_max(100);
    while index.is_busy() {
        let before = index.len();
        index.reap(10);
        index.check();
        assert!(before - index.len() <= 12);
    }
    assert_eq!((index.len(), index.prefix(&chain(20, 30)), index.owners().count()), (100, 30, 1));
}

#[test]
fn a_trailer_is_valid_only_unchanged_and_at_the_end_of_its_run() {
    let names = chain(1, 3);
    let mut file = [vec![7; 3 * 50], trailer(&names, 50)].concat();
    assert_eq!((read_trailer(&file, 223), read_trailer(&file, 273)), (Some((names.clone(), 50)), None));
    for at in 150..file.len() {
        file[at] ^= 1;
        assert_eq!((read_trailer(&file, 223), read_trailer(&file[..at], at as u64)), (None, None), "byte {at}");
        file[at] ^= 1;
    }
    assert_eq!((trailer(&names[..1], 50), read_trailer(&[0; 25], 25)), (Vec::new(), None));
}

#[test]
fn use_renews_a_lifetime_and_the_quota_keeps_the_longer_one() {
    let (mut retention, [a, b]) = (Retention::new(100, 6), [1, 2].map(|first| chain(first, 4)));
    retention.used(Time(0), Owner(1), &a, &[(2, 3600), (4, 300)]);
    retention.used(Time(200), Owner(1), &a[..3], &[]);
    retention.expire(Time(400));
    assert_eq!(a.iter().map(|name| retention.left_us(Time(400), name)).collect::<Vec<_>>(), [3400, 3400, 100, 0]);
    retention.used(Time(400), Owner(1), &b, &[(4, 300)]);
    assert_eq!((retention.len(), retention.left_us(Time(400), &a[2]), retention.left_us(Time(400), &a[1])), (6, 0, 3400));
    retention.expire(Time(4000));
    assert_eq!(retention.len(), 0);
}

#[test]
fn a_tenants_own_quota_replaces_the_default_and_a_lower_one_trims() {
    let (mut index, [a, b]) = (index(20, Quotas::new(&[(Owner(1), 6)], 2)), [1, 2].map(|first| chain(first, 8)));
    assert_eq!((admit(&mut index, 1, &a, false), admit(&mut index, 2, &b, false)), (6, 2));
    index.set_quotas(Quotas::new(&[(Owner(2), 1)], 2));
    index.reap(usize::MAX);
    index.check();
    assert_eq!((index.prefix(&a), index.prefix(&b)), (2, 1));
}
