//! Trims shared storage to its size and its quotas, in bounded memory, while other nodes write there (`docs/design/kv-tiers.md`).
//!
//! A sweep runs in rounds. A round lists the storage and keeps a window of the oldest records. It then lists the names again, because a
//! listing is no snapshot: it may show a new record without its parent, but it shows every record that is there from its start to its
//! end (POSIX, `readdir`). So only the second listing can prove that a parent is missing. It also finds the children outside the window.
//!
//! A run replaces the single records of its blocks, so the parent of a branch may be inside a run. If a parent is still missing, a third
//! listing reads the block hashes of that tenant's runs.
//!
//! An *orphan* is a record after a missing file. Loads still find it, so it goes by its last use like any other record.

mod evictions;
#[cfg(test)]
mod tests;
mod window;

use alloc::collections::{BTreeMap, BTreeSet};

use millrace_types::identity::Owner;
use millrace_types::ids::BlockHash;
use millrace_types::message::Evict;
use millrace_types::planted::{Bug, planted};
use millrace_types::tier::Cause;

use self::evictions::Evictions;
use self::window::{Age, Fate, Oldest, Record, Window};
use super::{Found, Key, Quotas, Usage};

/// Records in the window, at 88 bytes each.
const WINDOW_RECORDS: usize = 3 << 17;
/// From this pass of the window over all records on, retained records are evicted too.
const CYCLE_OF_RETAINED: u32 = 2;
/// In this one, the last, so are records that have children.
const CYCLE_OF_PARENTS: u32 = 4;

/// What the driver of a [`Sweep`] does next. A model is whatever number the driver gave it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// List all records, and pass each to [`Sweep::listed`].
    List,
    /// Delete this record of this model.
    Remove(u32, Key, Cause),
    /// Move this record's stamp forward to this long from the start of the sweep, if that is allowed.
    Stamp(u32, Key, i64),
    /// The sweep is over, and this is left. The driver counts the writers and what it has deleted.
    Done(Usage),
}

/// What a sweep wants for a listed name.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Want {
    /// The name was enough.
    Nothing,
    /// Its size and stamp, through [`Sweep::found`], unless it has vanished.
    Metadata,
    /// Its deletion, for [`Cause::Operator`].
    Removal,
    /// The hashes of its blocks, through [`Sweep::found_run`], if it is a run.
    Blocks,
}

#[derive(Debug)]
enum Phase {
    Start,
    Collect(Oldest),
    Check(Window),
    /// Looks inside the runs of these tenants for the parents of their orphans.
    SearchRuns(Window, BTreeSet<Owner>),
    Act(Window),
    Done,
}

/// One sweep. All stamps count from its start. A round takes O(n log window) for n records.
#[derive(Debug)]
pub struct Sweep {
    room: Room,
    evictions: Evictions,
    window_records: usize,
    phase: Phase,
    /// The window takes only younger records.
    after: Option<Age>,
    /// Once the size holds, the window takes only the records of these tenants, which exceed their quotas.
    tenants: Option<BTreeSet<Owner>>,
    /// Whether this round is for an operator's eviction alone.
    evicting: bool,
    /// Rounds that have made room.
    rounds: u64,
    cycle: u32,
}

impl Sweep {
    /// A sweep that leaves at most `bytes_max`, and nothing that `evictions` mean.
    #[must_use]
    pub fn new(bytes_max: u64, quotas: Quotas, evictions: &[Evict]) -> Self {
        Self {
            room: Room { bytes_max, quotas, ..Room::default() },
            evictions: Evictions::new(evictions),
            window_records: WINDOW_RECORDS,
            phase: Phase::Start,
            after: None,
            tenants: None,
            evicting: false,
            rounds: 0,
            cycle: 0,
        }
    }

    /// The same with another window, so that a few records take several rounds.
    #[must_use]
    pub fn with_window(self, records: usize) -> Self {
        Self { window_records: records.max(1), ..self }
    }

    /// The next step, once the one before is complete.
    pub fn poll(&mut self) -> Step {
        loop {
            match core::mem::replace(&mut self.phase, Phase::Done) {
                Phase::Start => {
                    self.room.reset();
                    self.phase = Phase::Collect(Oldest::new(self.window_records, self.after));
                    return Step::List;
                }
                Phase::Collect(oldest) => {
                    let mut window = oldest.into_window();
                    self.evictions.mark(&mut window);
                    if self.needs_check(&window) {
                        self.phase = Phase::Check(window);
                        return Step::List;
                    }
                    self.begin_acting(window);
                }
                Phase::Check(window) => {
                    let tenants = window.tenants_with_orphans();
                    if !tenants.is_empty() {
                        self.phase = Phase::SearchRuns(window, tenants);
                        return Step::List;
                    }
                    self.begin_acting(window);
                }
                Phase::SearchRuns(mut window, _) => {
                    window.order_children_first();
                    window.evict_descendants();
                    self.begin_acting(window);
                }
                Phase::Act(mut window) => match self.act(&mut window) {
                    Some(step) => {
                        self.phase = Phase::Act(window);
                        return step;
                    }
                    None => self.end_round(&window),
                },
                Phase::Done => return Step::Done(Usage { blocks: self.room.blocks, bytes: self.room.bytes, ..Usage::default() }),
            }
        }
    }

    /// The bytes that each tenant has left, once the sweep is over.
    pub fn bytes_by_tenant(&self) -> impl Iterator<Item = (Owner, u64)> {
        self.room.tenants.iter().map(|(owner, bytes)| (*owner, *bytes))
    }

    /// The listing has come to a record.
    pub fn listed(&mut self, key: &Key) -> Want {
        match &mut self.phase {
            Phase::Collect(_) if self.evictions.covers(key.owner) => Want::Removal,
            Phase::Collect(_) => Want::Metadata,
            Phase::Check(window) => {
                window.confirm_parent(&key.name);
                if window.is_outer_child(key) { Want::Metadata } else { Want::Nothing }
            }
            Phase::SearchRuns(window, tenants) if tenants.contains(&key.owner) => Want::Blocks,
            _ => Want::Nothing,
        }
    }

    /// Answers [`Want::Blocks`].
    pub fn found_run(&mut self, key: &Key, blocks: &[BlockHash]) {
        if let Phase::SearchRuns(window, _) = &mut self.phase {
            window.attach_branches(key, blocks);
        }
    }

    /// Answers [`Want::Metadata`].
    pub fn found(&mut self, model: u32, found: &Found) {
        let record = Record::new(model, found);
        match &mut self.phase {
            Phase::Collect(oldest) => {
                self.room.add(&record);
                self.evictions.found(found);
                if self.tenants.as_ref().is_none_or(|tenants| tenants.contains(&found.key.owner)) {
                    oldest.offer(record);
                }
            }
            Phase::Check(window) => {
                let evicted = window.add_outer_child(found);
                if evicted {
                    self.evictions.add_root(found);
                }
            }
            _ => {}
        }
    }

    fn needs_check(&mut self, window: &Window) -> bool {
        self.room.settle();
        let needed = self.room.is_exceeded() || window.has_evicted() || window.lacks_parents() && self.evictions.has_prompts();
        needed && !planted(Bug::ListingTakenForSnapshot)
    }

    fn begin_acting(&mut self, mut window: Window) {
        self.evicting |= self.evictions.is_under_way();
        window.evict_orphans(|owner| self.evictions.may_mean_orphans(owner));
        window.sort();
        self.room.was_exceeded = self.room.is_exceeded() && !self.evicting;
        self.phase = Phase::Act(window);
    }

    fn act(&mut self, window: &mut Window) -> Option<Step> {
        let takes_retained = window.is_whole() || self.cycle >= CYCLE_OF_RETAINED;
        while let Some((record, fate)) = window.pop() {
            let pressed = self.room.was_exceeded && self.room.presses(record.owner);
            let cause = match fate {
                Fate::Evicted => Cause::Operator,
                Fate::Leaf { is_orphan: true, .. } if planted(Bug::ListingTakenForSnapshot) => Cause::Orphan,
                Fate::Leaf { stamp_us, is_orphan } if pressed && (stamp_us <= 0 || takes_retained) => {
                    if is_orphan {
                        Cause::Orphan
                    } else {
                        Cause::Space
                    }
                }
                Fate::Parent { .. } if pressed && self.cycle >= CYCLE_OF_PARENTS => Cause::Space,
                Fate::Parent { stamp_us } if stamp_us > record.stamp_us && self.restamps() => {
                    return Some(Step::Stamp(record.model, record.key(), stamp_us));
                }
                _ => continue,
            };
            self.room.remove(&record);
            return Some(Step::Remove(record.model, record.key(), cause));
        }
        None
    }

    /// A use stamps only the end of a chain, so its start would fill the window of every sweep unless it got that stamp too. Such a
    /// record can come back in a later window, hence the limit.
    fn restamps(&self) -> bool {
        self.room.was_exceeded && self.rounds * self.window_records as u64 <= self.room.blocks
    }

    fn end_round(&mut self, window: &Window) {
        if self.evictions.is_under_way() {
            (self.after, self.evicting, self.phase) = (self.evictions.next_round(), true, Phase::Start);
            return;
        }
        if core::mem::take(&mut self.evicting) {
            self.after = None;
        } else {
            (self.after, self.rounds) = (window.end(), self.rounds + 1);
            self.cycle += u32::from(self.after.is_none());
            self.tenants = self.room.narrow();
        }
        if self.room.is_exceeded() && self.cycle <= CYCLE_OF_PARENTS {
            self.phase = Phase::Start;
        }
    }
}

/// What the storage holds, against its limits.
#[derive(Debug, Default)]
struct Room {
    bytes_max: u64,
    quotas: Quotas,
    blocks: u64,
    bytes: u64,
    tenants: BTreeMap<Owner, u64>,
    /// The part of `bytes` that is beyond quotas. It goes anyway, so no other tenant loses records for it.
    excess_bytes: u64,
    /// Whether this round has to make room.
    was_exceeded: bool,
}

impl Room {
    fn reset(&mut self) {
        (self.blocks, self.bytes, self.tenants, self.excess_bytes) = Default::default();
    }

    fn add(&mut self, record: &Record) {
        (self.blocks, self.bytes) = (self.blocks + 1, self.bytes + u64::from(record.bytes));
        *self.tenants.entry(record.owner).or_default() += u64::from(record.bytes);
    }

    /// All records have been added.
    fn settle(&mut self) {
        self.excess_bytes = self.tenants.keys().map(|owner| self.excess(*owner)).sum();
    }

    fn remove(&mut self, record: &Record) {
        let bytes = u64::from(record.bytes);
        self.excess_bytes -= self.excess(record.owner).min(bytes);
        (self.blocks, self.bytes) = (self.blocks - 1, self.bytes - bytes);
        self.tenants.entry(record.owner).and_modify(|own| *own -= bytes);
    }

    fn excess(&self, owner: Owner) -> u64 {
        self.tenants.get(&owner).map_or(0, |bytes| bytes.saturating_sub(self.quotas.of(owner)))
    }

    const fn exceeds_size(&self) -> bool {
        self.bytes - self.excess_bytes > self.bytes_max
    }

    const fn is_exceeded(&self) -> bool {
        self.exceeds_size() || self.excess_bytes > 0
    }

    fn presses(&self, owner: Owner) -> bool {
        self.exceeds_size() || self.excess(owner) > 0
    }

    /// Once the size holds, the tenants beyond their quotas. What is written from then on is left to the next sweep.
    fn narrow(&mut self) -> Option<BTreeSet<Owner>> {
        if self.exceeds_size() {
            return None;
        }
        self.bytes_max = u64::MAX;
        Some(self.tenants.keys().copied().filter(|owner| self.excess(*owner) > 0).collect())
    }
}
