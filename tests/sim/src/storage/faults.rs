//! What goes wrong with files, drives and the power.

use millrace_scheduler::tier::Key;
use millrace_storage::Lane;
use millrace_types::ids::{BlockHash, Time};

use super::mount::Trouble;
use super::records::RecordFile;
use super::volume::Outage;
use super::{Access, SHARED_VOLUME, Storage};
use crate::event::Host;
use crate::random::Random;

/// How long storage fails, hangs or is gone, microseconds. The longest time exceeds the store's patience.
const OUTAGE_US: [u64; 3] = [10_000, 1_000_000, 12_000_000];

/// A flipped bit in the header of one record of a run that is stored by layer.
///
/// A run that loses its trailer, as one that is truncated to a single record does, has only its headers to name its blocks. The driver
/// then deletes that record and those after it, and the node does not learn of that before it reads one.
pub(super) struct DamagedHeader {
    /// The key that names the file.
    pub file: Key,
    /// The records before the damaged one.
    position: usize,
    /// The blocks that the file had.
    blocks: Vec<BlockHash>,
}

impl DamagedHeader {
    /// The blocks that the damage may have cost, if its file has so many records left.
    pub fn lost_blocks(&self, records: usize) -> &[BlockHash] {
        // A file that still has the damaged record has lost nothing to it.
        if records > self.position { &[] } else { self.blocks.get(self.position..).unwrap_or_default() }
    }
}

impl Storage {
    /// Damages a file of this host's disk or of shared storage. In some worlds a file or a drive may be lost.
    pub fn rot(&mut self, now: Time, host: Host, random: &mut Random) {
        self.machine.set_time(now);
        let place = random.pick(&[Some(host), None]);
        let files = self.record_files(place);
        if files.is_empty() {
            return;
        }
        let file = &files[random.below(files.len() as u64) as usize];
        if self.loses_files && random.chance(500) {
            return self.lose_something(place, file, random);
        }
        let other = files[0].inode.lock().bytes.clone();
        let record_bytes = file.record_bytes() as usize;
        let mut inode = file.inode.lock();
        // A file without a trailer has one record, for which another block's can stand in.
        if record_bytes == inode.bytes.len() && other.len() == record_bytes && random.chance(300) {
            *inode.damage() = other;
            return;
        }
        drop(inode);
        self.flip_bit(place, file, random);
    }

    /// All storage of a host fails or hangs for a while.
    pub fn break_for_a_while(&mut self, now: Time, host: Host, random: &mut Random) {
        let until = now.after(random.pick(&OUTAGE_US));
        if random.chance(500) { self.hosts[host].failing_until = until } else { self.pause(host, until) }
    }

    /// No step of this host's driver runs before `until`.
    pub fn pause(&mut self, host: Host, until: Time) {
        self.hosts[host].hanging_until = until;
    }

    /// Cuts the model's file of this name to half its length, or deletes it. `None` is shared storage.
    pub fn damage(&mut self, host: Option<Host>, key: &Key, is_cut: bool) {
        for file in self.record_files(host) {
            if file.key != *key || self.model_formats.of(&file).is_none() {
                continue;
            }
            if is_cut {
                let mut inode = file.inode.lock();
                let half = inode.bytes.len() / 2;
                inode.damage().truncate(half);
            } else {
                self.machine.volume(&file.path).set(&file.path, None).expect("the file was listed");
            }
        }
        self.note_silent_loss(host);
    }

    /// What goes wrong in the next steps of a task.
    pub(super) fn draw_trouble(&mut self, access: &mut Access<'_>, lane: Lane) -> Trouble {
        if access.now < self.hosts[access.host].failing_until || access.fault(2) {
            Trouble::Failing
        } else if lane != Lane::Read && access.fault(1) {
            Trouble::DiesAfter(access.random.below(8))
        } else if self.loses_files && access.fault(3) {
            // The driver deletes a file that it cannot truncate.
            self.note_silent_loss(Some(access.host));
            Trouble::FailsAfter(access.random.below(8))
        } else {
            Trouble::None
        }
    }

    /// The host's drives lose power. Shared storage keeps its names, but may lose what this host has not flushed.
    pub(super) fn cut_power(&mut self, access: &mut Access<'_>) {
        for drive in &self.hosts[access.host].drives {
            self.machine.volume(drive).cut_power(access.now, access.random);
        }
        self.machine.volume(SHARED_VOLUME).tear(access.now, Some(access.host), access.random);
    }

    /// Flips a bit where an ordinary run has its pages.
    fn flip_bit(&mut self, place: Option<Host>, file: &RecordFile, random: &mut Random) {
        let records = self.model_formats.of(file).map_or(1, |format| file.records(format)).max(1);
        let each = file.record_bytes() / records;
        let first_page = self.format.page(0).start as u64;
        let pages_end = each.min(self.format.page(self.format.layers()).start as u64);
        if first_page < pages_end {
            let at = random.below(records) * each + random.between((first_page, pages_end - 1));
            file.inode.lock().damage()[at as usize] ^= 1;

            // A run that is stored by layer has its headers behind all pages.
            let pages_bytes = pages_end - first_page;
            if let Some(host) = place
                && file.is_layered(&self.format)
                && let Some(offset) = at.checked_sub(records * pages_bytes)
            {
                let position = (offset / (each - pages_bytes)) as usize;
                let header = DamagedHeader { file: file.key, position, blocks: file.trailer_blocks() };
                self.hosts[host].damaged_headers.push(header);
            }
        }
    }

    /// Cuts, deletes or scribbles over a file, makes it unreadable, or takes away its drive for a while.
    fn lose_something(&mut self, place: Option<Host>, file: &RecordFile, random: &mut Random) {
        self.note_silent_loss(place);
        let bytes = file.inode.lock().bytes.len();
        let at = random.below(bytes as u64 + 1) as usize;
        match random.below(10) {
            0..=1 => self.damage(place, &file.key, false),
            2..=3 => file.inode.lock().damage().truncate(at),
            4..=5 => file.inode.lock().is_unreadable = true,
            6..=8 => file.inode.lock().damage()[at..bytes.min(at + 40)].fill(0xa5),
            _ if place.is_some() => {
                let until = self.machine.now().after(random.pick(&OUTAGE_US));
                self.machine.volume(&file.path).outage = Some((random.pick(&Outage::ALL), until));
            }
            _ => {}
        }
    }

    fn note_silent_loss(&mut self, place: Option<Host>) {
        if let Some(host) = place {
            self.hosts[host].has_silent_losses = true;
        }
    }
}
