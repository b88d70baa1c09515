//! Brings a tier up. What it must not keep is deleted first, a little in each turn.

use alloc::string::String;
use alloc::vec::Vec;

use super::{BLOCKS_PER_TURN, Event, State, Store, Sweeps};
use crate::identity::Owner;
use crate::ids::Time;
use crate::message::Evict;
use crate::tier::index::{Kept, Listed};
use crate::tier::{Cause, Medium, Opened};

impl Store {
    pub(super) fn opened(&mut self, now: Time, Opened { id, mark, found, listed, .. }: Opened) {
        (self.mark.stored, self.load.id) = (Some(mark), id);
        self.evictions.extend(self.mark.take_missed());
        let mut listed = listed.map_or_else(|| Listed::of_records(found), |listed| *listed);
        let index = &mut listed.index;
        let (orphans, _) = index.take_cuts();
        self.load.deleted.count(Cause::Orphan, orphans.iter().map(|cut| cut.names.len() as u64).sum());
        index.set_window_bytes(self.window_bytes);
        index.set_bytes_max(self.limits.bytes);
        core::mem::take(&mut self.undeleted).iter().for_each(|key| _ = index.doom(index.subtree(&key.name)));
        if self.inherited.is_none() {
            let existing = self.existing.take();
            let unknown = index.owners().filter(|owner| existing.as_ref().is_none_or(|existing| !existing.contains(owner)));
            let mut unknown: Vec<Owner> = unknown.collect();
            if existing.is_some() {
                self.evictions.extend(unknown.drain(..).map(Evict::Owner));
            }
            self.inherited = Some(unknown);
        }
        self.delete(now, &orphans);
        self.delete_windows(now, &core::mem::take(&mut listed.stray_windows));
        (self.staged, self.applied_evictions) = (Some(listed), 0);
        self.go_on_opening(now);
    }

    pub(super) fn go_on_opening(&mut self, now: Time) {
        let Some(mut listed) = self.staged.take() else { return };
        let Listed { index, kept, .. } = &mut listed;
        if self.medium == Medium::Disk {
            for what in &self.evictions[self.applied_evictions..] {
                index.drop_strays(super::policy::owner_of(what));
                self.load.deleted.count(Cause::Operator, index.doom(index.select(what)));
            }
            self.applied_evictions = self.evictions.len();
        }
        index.set_quotas(self.quotas.clone());
        index.reap(BLOCKS_PER_TURN);
        let (cuts, displaced) = index.take_cuts();
        self.load.deleted.count(Cause::Space, displaced);
        self.delete(now, &cuts);
        let mut leased = 0;
        while leased < BLOCKS_PER_TURN
            && !index.is_busy()
            && let Some(Kept { first, blocks, left_us }) = kept.pop()
        {
            let Some((owner, names, depth)) = index.run_from(&first) else { continue };
            for (depth, name) in (depth..).zip(names).take(blocks) {
                self.retention.keep(now, owner, (*name, depth), left_us.max(self.retention.left_us(now, name)));
            }
            leased += blocks;
        }
        self.retention.take_changes().iter().for_each(|(name, retained)| index.set_retained(name, *retained));
        if index.is_busy() || !kept.is_empty() {
            self.staged = Some(listed);
            return;
        }
        (self.index, self.state, self.sweeps) = (listed.index, State::Up, Sweeps::default());
        (self.updates.failures, self.reads.failures, self.load.error) = (0, 0, String::new());
        self.evictions.drain(..core::mem::take(&mut self.applied_evictions));
        self.events.extend([Event::Opened, Event::Health(Ok(()))]);
    }
}
