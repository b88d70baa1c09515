//! Sweeps of storage in memory, against the order of a whole index.

use alloc::vec;
use alloc::vec::Vec;

use millrace_types::ids::BlockHash;
use millrace_types::message::LossReason;
use millrace_types::sampling::mix;
use millrace_types::tier::Deleted;

use super::*;
use crate::tier::index::Listed;
use crate::tier::run::FoundRun;

const HOUR_US: i64 = 3_600_000_000;

/// Records of one byte, with their stamps.
#[derive(Clone, Debug, Default, PartialEq)]
struct Storage(BTreeMap<Key, i64>);

fn chain(number: u64, blocks: u64) -> Vec<BlockHash> {
    (0..blocks).map(|at| BlockHash(u128::from(mix(number << 20 | at) | 1).to_le_bytes())).collect()
}

impl Storage {
    /// Stores what is missing of a chain, one block each microsecond, and stamps its end.
    fn write(&mut self, owner: u64, chain: &[BlockHash], stamp_us: i64) {
        (0..chain.len()).for_each(|at| _ = self.0.entry(Key::of(Owner(owner), chain, at)).or_insert(stamp_us + at as i64));
        self.touch(owner, chain, stamp_us + chain.len() as i64);
    }

    fn touch(&mut self, owner: u64, chain: &[BlockHash], stamp_us: i64) {
        self.0.insert(Key::of(Owner(owner), chain, chain.len() - 1), stamp_us);
    }

    fn holds(&self, chain: &[BlockHash]) -> usize {
        self.0.keys().filter(|key| chain.contains(&key.name)).count()
    }

    /// `shows` says whether the listing of that number shows a record.
    fn sweep_with(&mut self, mut sweep: Sweep, shows: impl Fn(u32, &Key) -> bool) -> (Usage, u32) {
        let (mut listings, mut deleted) = (0, Deleted::default());
        loop {
            match sweep.poll() {
                Step::List => {
                    for (key, stamp_us) in self.0.clone().into_iter().filter(|(key, _)| shows(listings, key)) {
                        match sweep.listed(&key) {
                            Want::Metadata => sweep.found(0, &Found { key, bytes: 1, stamp_us }),
                            Want::Removal => deleted.count(Cause::Operator, self.0.remove(&key).is_some().into()),
                            Want::Nothing | Want::Blocks => {}
                        }
                    }
                    listings += 1;
                }
                Step::Remove(_, key, cause) => deleted.count(cause, self.0.remove(&key).is_some().into()),
                Step::Stamp(_, key, stamp_us) => assert!(self.0.insert(key, stamp_us) < Some(stamp_us)),
                Step::Done(usage) => return (Usage { deleted, ..usage }, listings),
            }
        }
    }

    /// Also checks that the report is right and that every deletion is counted.
    fn sweep(&mut self, sweep: Sweep) -> (Usage, u32) {
        let before = self.0.len() as u64;
        let (usage, listings) = self.sweep_with(sweep, |_, _| true);
        assert_eq!((usage.blocks, usage.bytes), (self.0.len() as u64, self.0.len() as u64));
        assert_eq!(usage.deleted.by_cause().iter().map(|(_, count)| count).sum::<u64>(), before - usage.blocks);
        (usage, listings)
    }

    /// The records that an index of all of them would keep.
    fn trimmed(&self, bytes_max: u64, quotas: &Quotas, evictions: &[Evict]) -> BTreeSet<Key> {
        let runs =
            self.0.iter().map(|(key, stamp_us)| FoundRun::new(Found { key: *key, bytes: 1, stamp_us: *stamp_us }, vec![key.name]));
        let mut index = Listed::new(runs.collect(), Vec::new(), 0).index;
        for what in evictions {
            index.doom(index.select(what), LossReason::Deleted);
            index.reap(usize::MAX);
        }
        index.set_quotas(quotas.clone());
        index.set_bytes_max(bytes_max);
        index.reap(usize::MAX);

        let removed = BTreeSet::from_iter(index.take_cuts().0.into_iter().map(|cut| cut.first));
        self.0.keys().copied().filter(|key| !removed.contains(key)).collect()
    }

    fn keys(&self) -> BTreeSet<Key> {
        self.0.keys().copied().collect()
    }

    fn is_whole(&self) -> bool {
        let names: BTreeSet<BlockHash> = self.0.keys().map(|key| key.name).collect();
        self.0.keys().all(|key| key.parent.is_none_or(|parent| names.contains(&parent)))
    }
}

/// Forty prompts of three tenants. Half of them continue a part of an earlier one.
fn forest(seed: u64) -> (Storage, Vec<Vec<BlockHash>>) {
    let (mut storage, mut prompts) = (Storage::default(), Vec::<Vec<BlockHash>>::new());
    for number in 0..40 {
        let random = |what: u64, below: usize| (mix(seed << 32 | (number as u64) << 8 | what) % below as u64) as usize;
        let earlier = (number >= 3 && random(0, 2) == 0).then(|| &prompts[random(1, number / 3) * 3 + number % 3]);
        let start = earlier.map_or(&[][..], |earlier| &earlier[..=random(2, earlier.len())]);
        let prompt = [start, &chain(number as u64, 1 + random(3, 12) as u64)].concat();
        storage.write(number as u64 % 3, &prompt, number as i64 * 1000 - HOUR_US);
        prompts.push(prompt);
    }
    (storage, prompts)
}

fn within(bytes_max: u64) -> Sweep {
    Sweep::new(bytes_max, Quotas::default(), &[])
}

#[test]
fn a_chain_that_is_written_during_a_listing_stays_whole() {
    let (mut storage, names) = (Storage::default(), chain(1, 6));
    // The second case is a writer whose clock is an hour behind.
    for stamp_us in [10, -HOUR_US] {
        storage.0.clear();
        storage.write(1, &names, stamp_us);
        // The eviction of a prompt that is not stored takes all orphans.
        let sweep = Sweep::new(100, Quotas::default(), &[Evict::Prompt(chain(2, 1))]);
        storage.sweep_with(sweep, |listing, key| listing > 0 || key.name != names[2]);
        assert_eq!(storage.holds(&names), 6);
    }
}

#[test]
fn orphans_stay_while_there_is_room_and_then_go_by_their_last_use() {
    let [old, young, whole] = [1, 2, 3].map(|number| chain(number, 4));
    let mut storage = Storage::default();
    for (names, stamp_us) in [(&old, -3 * HOUR_US), (&whole, -2 * HOUR_US), (&young, -HOUR_US)] {
        storage.write(1, names, stamp_us);
    }
    storage.0.retain(|key, _| key.name != old[0] && key.name != young[0]);
    assert_eq!(storage.sweep(within(100)).1, 1, "orphans need no second listing");
    assert_eq!([&old, &young, &whole].map(|names| storage.holds(names)), [3, 3, 4]);
    assert_eq!(storage.sweep(within(6)).0.deleted.by_cause(), [("space", 1), ("orphan", 3), ("operator", 0)]);
    assert_eq!([&old, &young, &whole].map(|names| storage.holds(names)), [0, 3, 3]);
}

#[test]
fn an_evicted_prompt_takes_what_continues_it_behind_a_lost_file() {
    let [own, other] = [1, 2].map(|number| chain(number, 8));
    for lost in [3..4, 4..6, 0..6] {
        let mut storage = Storage::default();
        storage.write(1, &own, -HOUR_US);
        storage.write(2, &other, -HOUR_US);
        storage.0.retain(|key, _| !own[lost.clone()].contains(&key.name) && key.name != other[4]);
        storage.sweep(Sweep::new(100, Quotas::default(), &[Evict::Prompt(own[..4].to_vec())]));
        assert_eq!(storage.holds(&own), 0, "{lost:?}");
        // Without a file of the prompt, its tenant is unknown.
        assert_eq!(storage.holds(&other), if lost.start == 0 { 4 } else { 7 }, "{lost:?}");
    }
}

#[test]
fn an_orphan_with_the_name_of_a_run_does_not_take_the_runs_children() {
    let key = |name: u8, parent: Option<u8>| {
        let names = Vec::from_iter(parent.into_iter().chain([name]).map(|byte| BlockHash([byte; 16])));
        Key::of(Owner(1), &names, names.len() - 1)
    };
    let runs = [key(5, None), key(20, Some(5)), key(21, Some(20))];
    for lost_parent in [1, 9] {
        let mut storage = Storage(runs.into_iter().chain([key(20, Some(lost_parent))]).map(|key| (key, -HOUR_US)).collect());
        storage.sweep(Sweep::new(100, Quotas::default(), &[Evict::Prompt(chain(1, 1))]));
        assert!(runs.iter().all(|key| storage.0.contains_key(key)), "{storage:?}");
    }
}

#[test]
fn an_old_chain_that_is_continued_during_the_sweep_is_the_youngest() {
    let (mut storage, [old, newer]) = (Storage::default(), [1, 2].map(|number| chain(number, 4)));
    storage.write(1, &old, -2 * HOUR_US);
    storage.touch(1, &old, 5);
    storage.write(1, &newer, -HOUR_US);
    storage.sweep_with(within(3), |listing, key| listing > 0 || key.name != old[3]);
    assert_eq!((storage.holds(&old), storage.holds(&newer)), (4, 0));
}

#[test]
fn one_window_deletes_what_a_whole_index_would() {
    for seed in 0..40 {
        let (mut storage, prompts) = forest(seed);
        storage.touch(1, &prompts[1], HOUR_US);
        let (bytes_max, quotas) = (20 + seed * 5, Quotas::new(&[(Owner(2), 30)], 1000));
        let expected = storage.trimmed(bytes_max, &quotas, &[]);
        assert!(storage.sweep(Sweep::new(bytes_max, quotas, &[])).1 <= 2);
        assert_eq!(storage.keys(), expected, "seed {seed}");
    }
}

#[test]
fn any_window_evicts_exactly_what_an_operator_means() {
    for (seed, window) in (0..30).zip([16, 50, 1000].into_iter().cycle()) {
        let (mut storage, prompts) = forest(seed);
        let prompt = |at: usize, blocks: usize| Evict::Prompt(prompts[at].iter().copied().take(blocks).collect());
        let evictions = [prompt(0, 1), prompt(4, 99), prompt(7, 99), prompt(10, 3), prompt(37, 99), Evict::Owner(Owner(2))];
        let expected = storage.trimmed(u64::MAX, &Quotas::default(), &evictions);
        storage.sweep(Sweep::new(u64::MAX, Quotas::default(), &evictions).with_window(window));
        assert_eq!(storage.keys(), expected, "seed {seed}");
        assert_eq!(storage.sweep(Sweep::new(u64::MAX, Quotas::default(), &[Evict::All]).with_window(window)).0.blocks, 0);
    }
}

#[test]
fn a_small_window_meets_size_and_quota_and_keeps_chains_whole() {
    for seed in 0..20 {
        let (mut storage, prompts) = forest(seed);
        storage.touch(0, &prompts[0], HOUR_US);
        let bytes_max = storage.0.len() as u64 * 5 / 8;
        let (usage, _) = storage.sweep(Sweep::new(bytes_max, Quotas::new(&[(Owner(2), 50)], 1000), &[]).with_window(32));
        assert_eq!(usage.bytes, bytes_max, "seed {seed}");
        assert!(storage.is_whole() && storage.0.keys().filter(|key| key.owner == Owner(2)).count() <= 50, "seed {seed}");
        assert_eq!(storage.holds(&prompts[0]), prompts[0].len(), "seed {seed}: the oldest prompt is retained");
    }
}

#[test]
fn chains_that_were_used_again_go_in_the_order_of_that_use() {
    let (mut storage, chains) = (Storage::default(), (0..32).map(|number| chain(number, 10)).collect::<Vec<_>>());
    for (number, names) in (0..).zip(&chains) {
        storage.write(1, names, number * 100 - 2 * HOUR_US);
        storage.touch(1, names, -number * 100 - HOUR_US);
    }
    storage.sweep(within(280).with_window(64));
    assert_eq!(chains.iter().map(|names| storage.holds(names)).collect::<Vec<_>>(), [vec![10; 28], vec![0; 4]].concat());
    assert_eq!(storage.sweep(within(240).with_window(64)).1, 2, "the stamps are now in order, so one round is enough");
    assert_eq!((storage.holds(&chains[23]), storage.holds(&chains[24])), (10, 0));
}

#[test]
fn a_tenant_beyond_its_quota_costs_the_others_nothing() {
    let (mut storage, [old, flood]) = (Storage::default(), [chain(1, 40), chain(2, 60)]);
    storage.write(1, &old, -2 * HOUR_US);
    storage.write(2, &flood, -HOUR_US);
    storage.sweep(Sweep::new(90, Quotas::new(&[], 50), &[]).with_window(45));
    assert_eq!((storage.holds(&old), storage.holds(&flood[..50]), storage.0.len()), (40, 50, 90));
}

#[test]
fn the_size_holds_whatever_the_names_and_stamps() {
    let (mut storage, names) = (Storage::default(), chain(1, 200));
    (0..200).for_each(|at| _ = storage.0.insert(Key::of(Owner(1), &names, at), HOUR_US));
    let [a, b] = [2, 3].map(|number| chain(number, 1)[0]);
    storage.0.extend([(a, b), (b, a)].map(|(parent, name)| (Key::new(Owner(1), Some(parent), name), -1)));
    assert_eq!(storage.clone().sweep(within(0)).0.blocks, 0);
    assert_eq!(storage.sweep(within(20).with_window(16)).0.blocks, 20);
}
