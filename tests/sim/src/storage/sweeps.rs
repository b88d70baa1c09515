//! Sweeps of shared storage, with listings as weak as POSIX allows: a listing takes time and runs in an order of its own, so it may
//! show a record that is written meanwhile and miss its parent.

use std::collections::BTreeMap;
use std::ops::Bound::{Excluded, Unbounded};

use millrace_core::ids::Time;
use millrace_core::node::NodeInput;
use millrace_core::tier::{Cause, Done, Found, Key, Medium, Step, Sweep, Want};

use super::{Access, Progress, Storage, Task};
use crate::random::Random;

/// A sweep in flight.
pub struct Sweeping {
    sweep: Sweep,
    start: Time,
    /// During a listing: the last record that it showed.
    listing: Option<Option<Key>>,
    /// When each record that it has seen had come into being.
    births: BTreeMap<Key, u64>,
}

impl Storage {
    pub(super) fn begin_sweep(&mut self, access: &mut Access<'_>, sweep: Sweep) -> Progress {
        let sweep = if access.random.chance(250) { sweep.with_window(access.random.pick(&[16, 64])) } else { sweep };
        self.sweep(access, Box::new(Sweeping { sweep, start: access.now, listing: None, births: BTreeMap::new() }))
    }

    /// Runs a sweep until it ends or its listing pauses.
    pub(super) fn sweep(&mut self, access: &mut Access<'_>, mut run: Box<Sweeping>) -> Progress {
        while self.list_some(&mut run, access.random) {
            match run.sweep.poll() {
                Step::List => run.listing = Some(None),
                Step::Remove(_, key, cause) => {
                    // Another sweep may have removed the orphan since it was listed, and a node may have written its chain anew.
                    let is_same = self.births.get(&key.name).map(|(born, _)| born) == run.births.get(&key);
                    assert!(
                        cause != Cause::Orphan || !is_same || !self.was_always_whole(&key),
                        "I13: a whole chain counts as orphaned"
                    );
                    self.shared.remove(&key);
                }
                Step::Stamp(_, key, stamp_us) => {
                    let time = Time(run.start.0.saturating_add_signed(stamp_us));
                    self.shared.entry(key).and_modify(|(_, stamp)| *stamp = time.max(*stamp));
                }
                Step::Done(mut usage) => {
                    usage.writers = self.writers;
                    access.node.push(NodeInput::StorageDone(Medium::Shared, Done::Swept(Ok(usage))));
                    return Progress::Done;
                }
                other => panic!("{other:?} is not simulated"),
            }
        }
        Progress::Paused(access.random.between(self.job_us) * access.random.pick(&[1, 1, 8]), Task::Sweep(run))
    }

    /// Continues the listing, if there is one. False if it pauses.
    fn list_some(&mut self, run: &mut Sweeping, random: &mut Random) -> bool {
        let Some(last) = &mut run.listing else { return true };
        for _ in 0..=random.below(self.shared.len() as u64 * 2 + 1) {
            let next = self.shared.range((last.map_or(Unbounded, Excluded), Unbounded)).next();
            let Some((&key, (bytes, stamp))) = next else {
                run.listing = None;
                return true;
            };
            let found = Found::new(key, bytes.len() as u64, stamp.0 as i64 - run.start.0 as i64);
            match run.sweep.listed(&key) {
                Want::Metadata => {
                    run.births.insert(key, self.births[&key.name].0);
                    run.sweep.found(0, &found);
                }
                Want::Removal => _ = self.shared.remove(&key),
                _ => {}
            }
            *last = Some(key);
        }
        false
    }
}
