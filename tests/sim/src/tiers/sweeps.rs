//! Sweeps of shared storage, with listings as weak as POSIX allows: a listing takes time and runs in an order of its own, so it may
//! show a record that is written meanwhile and miss its parent.

use std::ops::Bound::{Excluded, Unbounded};

use millrace_core::ids::Time;
use millrace_core::tier::{Cause, Done, Found, Key, Medium, Step, Sweep, Want};

use super::{Event, HOSTS, World};
use crate::event::{Host, Life};

/// A sweep in flight.
pub(super) struct Sweeping {
    sweep: Sweep,
    start: Time,
    /// During a listing: the last record that it showed.
    listing: Option<Option<Key>>,
}

impl World {
    pub(super) fn begin_sweep(&mut self, at: (Host, Life), sweep: Sweep) {
        let sweep = if self.random.chance(250) { sweep.with_window(self.random.pick(&[16, 64])) } else { sweep };
        self.sweep(at, Box::new(Sweeping { sweep, start: self.now, listing: None }));
    }

    /// Runs a sweep until it ends or its listing pauses.
    pub(super) fn sweep(&mut self, (host, life): (Host, Life), mut run: Box<Sweeping>) {
        if self.node(host, life).is_none() {
            return;
        }
        while self.list_some(&mut run) {
            match run.sweep.poll() {
                Step::List => run.listing = Some(None),
                Step::Remove(_, key, cause) => {
                    assert!(
                        cause != Cause::Orphan || !self.storage.was_always_whole(&key),
                        "I13: a whole chain counts as orphaned"
                    );
                    self.storage.shared.remove(&key);
                }
                Step::Stamp(_, key, stamp_us) => {
                    let time = Time(run.start.0.saturating_add_signed(stamp_us));
                    self.storage.shared.entry(key).and_modify(|(_, stamp)| *stamp = time.max(*stamp));
                }
                Step::Done(mut usage) => {
                    usage.writers = HOSTS.len() as u32;
                    return self.storage_done((host, life), Medium::Shared, Done::Swept(Ok(usage)));
                }
                other => panic!("{other:?} is not simulated"),
            }
        }
        let after_us = self.random.between(self.plan.layer_us) * self.random.pick(&[1, 1, 8]);
        self.after(after_us, Event::Sweep(host, life, run));
    }

    /// Continues the listing, if there is one. False if it pauses.
    fn list_some(&mut self, run: &mut Sweeping) -> bool {
        let Some(last) = &mut run.listing else { return true };
        for _ in 0..=self.random.below(self.storage.shared.len() as u64 * 2 + 1) {
            let next = self.storage.shared.range((last.map_or(Unbounded, Excluded), Unbounded)).next();
            let Some((&key, (bytes, stamp))) = next else {
                run.listing = None;
                return true;
            };
            let found = Found::new(key, bytes.len() as u64, stamp.0 as i64 - run.start.0 as i64);
            match run.sweep.listed(&key) {
                Want::Metadata => run.sweep.found(0, &found),
                Want::Removal => _ = self.storage.shared.remove(&key),
                _ => {}
            }
            *last = Some(key);
        }
        false
    }
}
