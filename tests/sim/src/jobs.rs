//! Three gateways run one job over a store that is slow, loses answers and fills up, while they stall, die and restart.
//!
//! - I36: each line of a job gets exactly one result, no line with a stored result starts again, and the job ends.
//! - I37: no job leaves a gateway that is well, also while the store is full.

use std::collections::{BTreeMap, BTreeSet};

use millrace_control::jobs::{Claim, Ending, Entry, Ledger, Watch};

use crate::random::Random;

const LINES: u32 = 120;
const OPEN_LINES_MAX: usize = 4;
const SCAN_TICKS: u64 = 10;
const FAULTY_TICKS: u64 = 1500;
const TICKS_MAX: u64 = 5000;

#[derive(Default)]
struct Store {
    log: Vec<Entry<()>>,
    markers: BTreeSet<Claim>,
    heartbeats: BTreeMap<u64, u64>,
    full_until: u64,
    /// Writes whose senders have given up, each with its time and its place in the log.
    late_writes: Vec<(u64, usize, Entry<()>)>,
}

struct Gateway {
    runner: u64,
    watch: Watch,
    stalled_until: u64,
    task: Option<Task>,
}

struct Task {
    claim: Claim,
    ledger: Ledger<()>,
    has_replayed: bool,
    /// Each with the tick at which it ends.
    open: BTreeMap<u32, u64>,
}

struct World {
    random: Random,
    now: u64,
    store: Store,
    kills_gateways: bool,
}

impl Gateway {
    const fn new(runner: u64) -> Self {
        Self { runner, watch: Watch::new(runner), stalled_until: 0, task: None }
    }
}

impl World {
    const fn can_write(&self) -> bool {
        self.now >= self.store.full_until
    }

    fn is_hit(&mut self, per_mille: u64) -> bool {
        self.now < FAULTY_TICKS && self.random.chance(per_mille)
    }

    fn claim(&mut self, gateway: &mut Gateway, replaced: Vec<Claim>) {
        let claim = Claim { runner: gateway.runner, nonce: self.random.word() };
        self.store.markers.insert(claim);
        gateway.task = Some(Task { claim, ledger: Ledger::new(claim, replaced), has_replayed: false, open: BTreeMap::new() });
    }

    fn scan(&mut self, gateway: &mut Gateway) {
        if self.can_write() {
            self.store.heartbeats.insert(gateway.runner, self.now);
        }
        let claims = Vec::from_iter(self.store.markers.iter().copied());
        let beats = claims.iter().map(|claim| (claim.runner, self.store.heartbeats.get(&claim.runner).copied()));
        gateway.watch.scan(beats.collect(), self.can_write());

        if gateway.task.is_none() && !claims.is_empty() && gateway.watch.is_orphan(&claims) && self.can_write() {
            assert!(self.kills_gateways, "I37: the job has left a gateway that is well");
            self.claim(gateway, claims);
        }
    }

    /// One call to the store, and the lines' progress. Returns whether the task goes on.
    fn work(&mut self, task: &mut Task) -> bool {
        let position = task.ledger.position() as usize;
        if !task.has_replayed {
            match self.store.log.get(position) {
                Some(entry) => task.ledger.replay(entry),
                None => task.has_replayed = true,
            }
            return !task.has_replayed || task.ledger.may_claim();
        }
        if task.ledger.ending().is_some() {
            self.store.markers.clear();
            return false;
        }

        if task.ledger.is_owner() {
            self.run_lines(task);
        }
        let Some(entry) = task.ledger.next_entry().cloned().filter(|_| self.can_write()) else { return true };
        if self.is_hit(100) {
            self.store.late_writes.push((self.now + self.random.below(80), position, entry));
            return true;
        }
        self.store.create(position, entry);
        self.is_hit(100) || task.ledger.settle(self.store.log[position].claim).is_some()
    }

    fn run_lines(&mut self, task: &mut Task) {
        for (line, _) in task.open.extract_if(.., |_, end| *end <= self.now) {
            task.ledger.add(line, ());
        }
        let next = (0..LINES).find(|line| !task.ledger.is_done(*line) && !task.open.contains_key(line));
        match next {
            Some(line) if task.open.len() < OPEN_LINES_MAX => {
                // A gateway that has lost the job without knowing it may repeat what its successor does.
                let known = &self.store.log[..task.ledger.position() as usize];
                assert!(known.iter().flat_map(|entry| &entry.rows).all(|(done, _)| *done != line), "I36: line {line} runs again");
                task.open.insert(line, self.now + self.random.below(60));
            }
            None if task.open.is_empty() => task.ledger.end(Ending::Finished),
            _ => {}
        }
    }

    fn step(&mut self, gateway: &mut Gateway) {
        if self.kills_gateways && self.is_hit(2) {
            *gateway = Gateway::new(self.random.word());
        }
        if self.kills_gateways && self.is_hit(3) {
            gateway.stalled_until = self.now + self.random.below(20 * SCAN_TICKS);
        }
        if self.now < gateway.stalled_until {
            return;
        }

        if self.now % SCAN_TICKS == gateway.runner % SCAN_TICKS {
            self.scan(gateway);
        }
        if let Some(task) = gateway.task.take_if(|task| !self.work(task)) {
            self.store.markers.remove(&task.claim);
        }
    }
}

impl Store {
    fn create(&mut self, position: usize, entry: Entry<()>) {
        if position == self.log.len() {
            self.log.push(entry);
        }
    }
}

/// Runs one world, and returns how many claims have written to the log. In every fourth world only the store has faults.
pub fn run(seed: u64) -> usize {
    let mut world = World { random: Random::new(seed), now: 0, store: Store::default(), kills_gateways: !seed.is_multiple_of(4) };
    let mut gateways = [(); 3].map(|()| Gateway::new(world.random.word()));

    // The proxy may give the request that creates a job to two gateways.
    for gateway in &mut gateways[..1 + seed as usize % 2] {
        world.claim(gateway, Vec::new());
    }
    while !world.store.markers.is_empty() {
        world.now += 1;
        assert!(world.now < TICKS_MAX, "I36: the job of seed {seed} does not end");
        if world.is_hit(2) {
            world.store.full_until = world.now + world.random.below(20 * SCAN_TICKS);
        }
        for (_, position, entry) in Vec::from_iter(world.store.late_writes.extract_if(.., |(at, ..)| *at <= world.now)) {
            world.store.create(position, entry);
        }
        gateways.iter_mut().for_each(|gateway| world.step(gateway));
    }

    let log = &world.store.log;
    let mut lines = Vec::from_iter(log.iter().flat_map(|entry| &entry.rows).map(|(line, ())| *line));
    lines.sort_unstable();
    assert_eq!(lines, Vec::from_iter(0..LINES), "I36: seed {seed} has not one result for each line");
    assert_eq!(log.iter().position(|entry| entry.ending.is_some()), Some(log.len() - 1), "I36: seed {seed} is forgotten");
    BTreeSet::from_iter(log.iter().map(|entry| entry.claim)).len()
}
