//! Builds a disk's index from a listing: at the start, after an outage, and when a lost drive has returned.
//!
//! What the disk must not keep is deleted first, a little in each turn. While a drive returns, reads go on by the old index.

use alloc::vec::Vec;

use millrace_types::identity::Owner;
use millrace_types::ids::Time;
use millrace_types::message::{Evict, FaultKind, LossReason, StorageFault};
use millrace_types::tier::Cause;

use super::{BLOCKS_PER_TURN, Disk, delete};
use crate::tier::index::{Kept, Listed};
use crate::tier::store::base::Base;
use crate::tier::store::{Event, evictions, faults};
use crate::tier::{Job, Opened};

/// The time between two checks of lost drives.
const DRIVE_CHECK_US: u64 = 5_000_000;
/// The missing files that one listing reports.
const MISSING_FILES_MAX: usize = 64;

#[derive(Debug, Default)]
pub(super) struct Opening {
    /// What a listing found, until it is within the limits.
    staged: Option<Listed>,
    /// The disk is being listed although it is up.
    is_relisting: bool,
    /// The evictions that a part of the disk has missed, and how many of them the staged index has undergone.
    missed: Vec<Evict>,
    applied: usize,
    /// When lost drives are checked next; `None` while a check is in flight.
    next_check: Option<Time>,
    /// The tenants that earlier processes left on the disk, until it is known which exist.
    inherited: Option<Vec<Owner>>,
    /// The tenants that existed when this node joined.
    existing: Option<Vec<Owner>>,
    /// A drive has been lost since this process started, so it may have records of tenants that no longer exist.
    has_unlisted_drive: bool,
}

impl Opening {
    pub const fn is_staged(&self) -> bool {
        self.staged.is_some()
    }

    /// Whether a new index is being built. Nothing is written meanwhile, because the listing would lack it.
    pub const fn is_listing(&self) -> bool {
        self.is_relisting || self.is_staged()
    }

    /// Has the next listing undergo an eviction.
    pub fn repeat(&mut self, what: &Evict) {
        evictions::push_bounded(&mut self.missed, what);
        self.applied = self.applied.min(self.missed.len() - 1);
    }

    /// The tier goes down before it has finished these evictions.
    pub fn abandon(&mut self, unfinished: &[Evict]) {
        self.staged = None;
        for what in unfinished {
            self.repeat(what);
        }
    }

    pub fn on_drive_lost(&mut self, base: &mut Base, now: Time, fault: StorageFault) {
        // The drive may have failed before the last deletions reached it.
        for what in base.evictions.recent(now).chain(&base.evictions.waiting) {
            self.repeat(what);
        }
        self.note_drive(base, now, fault);
    }

    pub fn check_drives(&mut self, base: &mut Base, now: Time) {
        if base.faults.lost_drives() > 0 && self.next_check.take_if(|due| now >= *due).is_some() {
            base.jobs.push(Job::CheckDrives);
        }
    }

    pub fn on_drives_checked(&mut self, base: &mut Base, now: Time, has_returned: bool) {
        self.next_check = Some(now.after(DRIVE_CHECK_US));
        if has_returned && base.is_up() && !self.is_listing() {
            self.is_relisting = true;
            base.jobs.update(now, Job::Open);
        }
    }

    /// A listing has ended, with a result or with an error.
    pub fn end_listing(&mut self, base: &mut Base, now: Time) {
        if core::mem::take(&mut self.is_relisting) {
            base.jobs.updates.end(now);
        }
    }

    fn note_drive(&mut self, base: &mut Base, now: Time, fault: StorageFault) {
        self.next_check = Some(now.after(DRIVE_CHECK_US));
        if base.faults.note_drive(now, &fault) {
            base.load.errors += 1;
            base.jobs.events.push_back(Event::Fault(fault));
        }
    }

    /// Reports the faults that a listing has found, and the files that it has not found.
    fn note_faults(&mut self, base: &mut Base, now: Time, found: Vec<StorageFault>, listed: &Listed) {
        let (drives, files): (Vec<_>, Vec<_>) = found.into_iter().partition(|fault| fault.kind() == FaultKind::LostDrive);
        base.faults.keep_drives(&drives);
        // A lost drive or a damaged file explains gaps too.
        if drives.is_empty() && listed.missing.len() > files.len() {
            for last in listed.missing.iter().take(MISSING_FILES_MAX) {
                base.note_file(now, faults::missing_file(*last, 1));
            }
        }
        for fault in drives {
            self.note_drive(base, now, fault);
        }
        for fault in files {
            base.note_file(now, fault);
        }
    }
}

impl Disk {
    /// Takes the tenants that exist, and returns the others that an earlier process has left on the disk.
    pub fn deleted_tenants(&mut self, existing: &[Owner]) -> Vec<Owner> {
        self.opening.existing = Some(existing.to_vec());
        let inherited = self.opening.inherited.as_mut().map(core::mem::take).unwrap_or_default();
        inherited.into_iter().filter(|owner| !existing.contains(owner)).collect()
    }

    pub(super) fn opened(&mut self, base: &mut Base, now: Time, Opened { id, mark, faults, listed }: Opened) {
        // A second listing may end after the tier has gone down.
        if base.is_down() {
            return;
        }
        let mut listed = listed.map_or_else(|| Listed::new(Vec::new(), Vec::new(), base.sizes.window_bytes), |listed| *listed);
        base.on_opened(id, mark);
        listed.missing.retain(|last| !self.index.unwritten_ends.contains(last));
        self.opening.note_faults(base, now, faults, &listed);
        for what in base.take_missed_evictions() {
            self.opening.repeat(&what);
        }
        self.find_deleted_tenants(base, &listed);
        let index = &mut listed.index;
        let (orphans, _) = index.take_cuts();
        base.load.deleted.count(Cause::Orphan, orphans.iter().map(|cut| cut.names.len() as u64).sum());
        index.set_bytes_max(base.limits.bytes);
        for key in core::mem::take(&mut self.undeleted) {
            index.remove_again(&key);
        }
        delete(base, now, &orphans);
        base.remove_windows(now, &core::mem::take(&mut listed.stray_windows));
        self.opening.staged = Some(listed);
        self.opening.applied = 0;
        self.go_on_opening(base, now);
    }

    /// Looks for tenants that were deleted while this node was not running, on the drives that this process lists for the first time.
    fn find_deleted_tenants(&mut self, base: &Base, listed: &Listed) {
        let opening = &mut self.opening;
        if opening.inherited.is_some() && !opening.has_unlisted_drive {
            return;
        }
        opening.has_unlisted_drive = base.faults.lost_drives() > 0;
        // A tenant that has records in the old index has been checked, or is newer than the list of those that exist.
        let checked = Vec::from_iter(self.index.owners());
        let unchecked = listed.index.owners().filter(|owner| !checked.contains(owner));
        let inherited = opening.inherited.get_or_insert_default();
        let Some(existing) = opening.existing.clone() else { return inherited.extend(unchecked) };
        for owner in unchecked.filter(|owner| !existing.contains(owner)) {
            opening.repeat(&Evict::Owner(owner));
        }
    }

    pub(super) fn go_on_opening(&mut self, base: &mut Base, now: Time) {
        let Some(mut listed) = self.opening.staged.take() else { return };
        let index = &mut listed.index;
        for what in &self.opening.missed[self.opening.applied..] {
            index.drop_strays(what);
            base.load.deleted.count(Cause::Operator, index.doom(index.select(what), LossReason::Deleted));
        }
        self.opening.applied = self.opening.missed.len();
        index.set_quotas(base.quotas.clone());
        index.reap(BLOCKS_PER_TURN);
        let (cuts, displaced) = index.take_cuts();
        base.load.deleted.count(Cause::Space, displaced);
        delete(base, now, &cuts);
        renew_leases(base, now, &mut listed);
        if listed.index.is_busy() || !listed.kept.is_empty() {
            self.opening.staged = Some(listed);
            return;
        }
        if base.faults.lost_drives() == 0 {
            self.opening.missed.clear();
        }
        self.opening.applied = 0;
        self.replace_index(base, listed.index);
        base.jobs.events.push_back(Event::Opened);
        base.come_up();
    }
}

/// Retains some more of the blocks that were retained when the disk was last open.
fn renew_leases(base: &mut Base, now: Time, Listed { index, kept, .. }: &mut Listed) {
    let mut leased = 0;
    while leased < BLOCKS_PER_TURN
        && !index.is_busy()
        && let Some(Kept { first, blocks, left_us }) = kept.pop()
    {
        let Some((owner, hashes, depth)) = index.run_from(&first) else { continue };
        base.retention.keep(now, owner, (&hashes[..blocks.min(hashes.len())], depth as usize), &[(blocks, left_us.max(1))]);
        leased += blocks;
    }
    for (hash, is_retained) in base.retention.take_changes() {
        index.set_retained(&hash, is_retained);
    }
}
