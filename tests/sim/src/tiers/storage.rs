//! Each host's disk and the shared storage, with the jobs of `millrace_core::tier` carried out on real records.

use std::collections::BTreeMap;

use millrace_core::ids::{BlockHash, Time};
use millrace_core::node::NodeInput;
use millrace_core::tier::record::Format;
use millrace_core::tier::{Done, Found, Job, Key, Medium, Opened, Read, Sweep};

use super::{Event, HOSTS, World};
use crate::event::{Host, Life};
use crate::memory::digest;
use crate::node::Cell;
use crate::plan::Plan;
use crate::random::Random;

/// A record's bytes and its stamp.
type Records = BTreeMap<Key, (Vec<u8>, Time)>;

/// How a host's storage is doing.
#[derive(Clone, Copy, Default)]
struct Health {
    /// When the jobs submitted so far have taken effect.
    ordered: Time,
    failing_until: Time,
    hanging_until: Time,
}

pub(super) struct Storage {
    format: Format,
    disks: [Records; 3],
    pub(super) shared: Records,
    /// When each record last came into being on shared storage, as a serial number.
    births: BTreeMap<BlockHash, (u64, Key)>,
    /// What each file system has room for.
    records_max: usize,
    /// Each disk's, then that of shared storage.
    marks: [u64; 4],
    health: [Health; 3],
}

impl Storage {
    pub(super) fn new(plan: &Plan, records_max: usize) -> Self {
        let layout = &plan.model.layout;
        let format = Format::new(plan.model.fingerprint(), layout.layers, usize::from(layout.block_tokens) * size_of::<u64>());
        let (disks, shared, births, marks, health) = Default::default();
        Self { format, disks, shared, births, records_max, marks, health }
    }

    pub(super) fn record_bytes(&self) -> u64 {
        self.format.bytes() as u64
    }

    pub(super) fn records(&self, host: Host) -> u64 {
        self.disks[host].len() as u64
    }

    pub(super) fn is_empty(&self) -> bool {
        self.shared.is_empty() && self.disks.iter().all(Records::is_empty)
    }

    /// Whether all records before this one have been on shared storage since before it was written.
    pub(super) fn was_always_whole(&self, key: &Key) -> bool {
        let birth = |name: &BlockHash| self.births.get(name).filter(|(_, key)| self.shared.contains_key(key));
        let Some(&(born, _)) = birth(&key.name) else { return false };
        let earlier = |key: &Key| birth(&key.parent?).filter(|(at, _)| *at < born).map(|(_, key)| *key);
        std::iter::successors(Some(*key), earlier).any(|key| key.parent.is_none())
    }

    fn is_full(&mut self, host: Host, medium: Medium, key: &Key) -> bool {
        let (records_max, records) = (self.records_max, self.of(host, medium));
        records.len() >= records_max && !records.contains_key(key)
    }

    /// Flips a bit of a record, or puts another record's bytes in its place.
    pub(super) fn rot(&mut self, host: Host, random: &mut Random) {
        let page = self.format.page(random.below(self.format.layers().into()) as u16);
        let records = self.of(host, random.pick(&[Medium::Disk, Medium::Shared]));
        let other = records.values().next().map(|(bytes, _)| bytes.clone()).filter(|_| random.chance(300));
        let at = random.below(records.len().max(1) as u64) as usize;
        match (records.values_mut().nth(at), other) {
            (Some((bytes, _)), Some(other)) => *bytes = other,
            (Some((bytes, _)), None) => bytes[page.start + random.below(page.len() as u64) as usize] ^= 1,
            (None, _) => {}
        }
    }

    pub(super) fn break_for_a_while(&mut self, now: Time, host: Host, random: &mut Random) {
        let (until, health) = (now.after(random.pick(&[10_000, 1_000_000, 12_000_000])), &mut self.health[host]);
        *if random.chance(500) { &mut health.failing_until } else { &mut health.hanging_until } = until;
    }

    fn of(&mut self, host: Host, medium: Medium) -> &mut Records {
        if medium == Medium::Disk { &mut self.disks[host] } else { &mut self.shared }
    }

    fn mark(&mut self, host: Host, medium: Medium) -> &mut u64 {
        &mut self.marks[if medium == Medium::Disk { host } else { HOSTS.len() }]
    }

    fn open(&mut self, now: Time, host: Host, medium: Medium) -> Opened {
        let mut opened = Opened::default();
        (opened.id, opened.mark) = (u64::from(medium == Medium::Shared), *self.mark(host, medium));
        if medium == Medium::Disk {
            opened.found = self.list(now, host, medium);
        }
        opened
    }

    fn list(&mut self, now: Time, host: Host, medium: Medium) -> Vec<Found> {
        let found =
            |(key, (bytes, stamp)): (&Key, &(Vec<u8>, Time))| Found::new(*key, bytes.len() as u64, stamp.0 as i64 - now.0 as i64);
        self.of(host, medium).iter().map(found).collect()
    }

    fn seal(&self, key: &Key, pages: &[Vec<u64>]) -> Vec<u8> {
        let mut record = vec![0; self.format.bytes()];
        for (layer, words) in pages.iter().enumerate() {
            let page: Vec<u8> = words.iter().flat_map(|word| word.to_le_bytes()).collect();
            self.format.set_page(&key.name, &mut record, layer as u16, Some(&page[..]).filter(|page| !page.is_empty()));
        }
        self.format.seal(key, &mut record);
        record
    }

    fn cells(&self, key: &Key, record: &[u8], block: u32) -> Vec<Cell> {
        let words = |layer| record[self.format.page(layer)].as_chunks().0.iter().copied().map(u64::from_le_bytes).collect();
        let cell = |layer| Cell { layer, block, words: words(layer), digest: self.format.checksum(record, layer) };
        (0..self.format.layers()).filter(|layer| self.format.has_page(&key.name, record, *layer)).map(cell).collect()
    }
}

impl World {
    /// Reads wait for the writes before them, and then end in any order.
    pub(super) fn submit(&mut self, (host, life): (Host, Life), medium: Medium, job: Job, pages: Vec<Vec<u64>>) {
        let health = &mut self.storage.health[host];
        let done = health.ordered.max(health.hanging_until).max(self.now).after(self.random.between(self.plan.layer_us));
        if !matches!(job, Job::Read { .. } | Job::Probe(..)) {
            health.ordered = done;
        }
        self.after(done.since(self.now), Event::Storage(host, life, medium, job, pages));
    }

    pub(super) fn storage_job(&mut self, (host, life): (Host, Life), medium: Medium, job: Job, pages: &[Vec<u64>]) {
        if self.node(host, life).is_none() {
            return;
        }
        let (now, failing) = (self.now, self.now < self.storage.health[host].failing_until || self.fault(3));
        let result = if failing { Err("I/O error".to_owned()) } else { Ok(()) };
        let done = match job {
            Job::Open => Done::Opened(result.map(|()| self.storage.open(now, host, medium))),
            Job::Mark(index) => Done::Touched(result.map(|()| *self.storage.mark(host, medium) = index)),
            Job::Write { key, .. } if self.storage.is_full(host, medium, &key) => {
                self.reached.full_writes += 1;
                Done::Full(key, "no space left".into())
            }
            Job::Write { key, keep_us, .. } => Done::Written(key, result.map(|()| self.write((host, medium), key, pages, keep_us))),
            Job::Touch(key, keep_us) => {
                self.storage.of(host, medium).entry(key).and_modify(|(_, stamp)| *stamp = now.after(keep_us).max(*stamp));
                Done::Touched(Ok(()))
            }
            Job::Remove(keys) => {
                Done::Removed(keys.clone(), result.map(|()| self.storage.of(host, medium).retain(|key, _| !keys.contains(key))))
            }
            Job::Read { key, gate, block, .. } if failing => Done::Read(key, gate, block, Read::Failed("I/O error".into())),
            Job::Read { key, gate, generation, block } => {
                let record = self.storage.of(host, medium).get(&key).map(|(bytes, _)| bytes.clone());
                let read = match record {
                    None => Read::Missing,
                    Some(record) if self.storage.format.verify(&key, &record) => {
                        let cells = self.storage.cells(&key, &record, block);
                        let intact = cells.iter().all(|cell| digest(&key.name, cell.layer, &cell.words) == cell.digest);
                        assert!(intact, "I2: a damaged record is copied into the pool");
                        self.node(host, life).into_iter().for_each(|node| node.record_arrives(gate, generation, &cells));
                        Read::Hit
                    }
                    Some(_) => {
                        self.storage.of(host, medium).remove(&key);
                        self.reached.damaged += 1;
                        Read::Damaged
                    }
                };
                Done::Read(key, gate, block, read)
            }
            Job::Probe(load, keys) => Done::Probed(load, keys.partition_point(|key| self.storage.shared.contains_key(key)) as u32),
            Job::Sweep(..) if failing => Done::Swept(Err("I/O error".into())),
            Job::Sweep(bytes, quotas, evictions) => return self.begin_sweep((host, life), Sweep::new(bytes, quotas, &evictions)),
            other => panic!("{other:?} is not simulated"),
        };
        self.storage_done((host, life), medium, done);
    }

    pub(super) fn storage_done(&mut self, (host, life): (Host, Life), medium: Medium, done: Done) {
        self.node(host, life).into_iter().zip([done]).for_each(|(node, done)| node.push(NodeInput::StorageDone(medium, done)));
        self.wake(host, 0);
    }

    /// Now and then the power fails before all of a record is on the disk.
    fn write(&mut self, (host, medium): (Host, Medium), key: Key, pages: &[Vec<u64>], keep_us: u64) -> bool {
        let (mut record, stamp) = (self.storage.seal(&key, pages), self.now.after(keep_us));
        if self.fault(2) {
            record[self.random.below(self.storage.format.page(0).end as u64) as usize..].fill(0);
            self.crash(host);
        }
        let new = self.storage.of(host, medium).insert(key, (record, stamp)).is_none();
        if new && medium == Medium::Shared {
            self.serial += 1;
            self.storage.births.insert(key.name, (self.serial, key));
        }
        let (shared_bytes, limits) = (self.storage.shared.len() as u64 * self.storage.record_bytes(), self.config.shared);
        assert!(limits.is_none_or(|limits| shared_bytes <= limits.bytes), "I7: shared storage holds {shared_bytes} bytes");
        new
    }
}
