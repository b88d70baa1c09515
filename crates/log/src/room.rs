//! What a replica does when its disk is full: it refuses writes and lives.
//!
//! A reserve file holds some room. When the log cannot grow, the reserve is given up, so that what raft is about to persist (and the votes
//! and terms after it) still fits; from then on the replica takes no entries: it refuses proposals with
//! [`ProposeError::DiskFull`], drops appended entries, which it so does not acknowledge, takes no snapshots, and hands leadership
//! over if it has it. It still votes, follows, and answers for what it has applied. Once the reserve can be made again, all is as before.
//!
//! If even the reserve's room is gone (something else took it), raft stands still in the middle of its `Ready` until the write succeeds: to the
//! others the replica is then as good as dead, and it has promised nothing. A sync that fails is never tried again, whatever the reason.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::mpsc::RecvTimeoutError;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::disk::{self, Disk, failed};
use super::driver::{Driver, Stop, disk_failure};
use super::handle::Input;
use super::{DiskError, ProposeError, StateMachine};

/// Between two looks whether there is room again. A look writes as much of the reserve as fits: rare enough to cost a disk nothing,
/// often enough that an operator who has made room sees writes taken at once.
const LOOK_INTERVAL: Duration = Duration::from_secs(1);
/// Pause between two attempts to write what raft waits for.
pub(super) const FULL_PAUSE: Duration = Duration::from_millis(100);

/// The reserve, and whether the disk is full.
pub(super) struct Room {
    disk: Arc<dyn Disk>,
    path: PathBuf,
    bytes: u64,
    /// When it was last looked whether there is room again.
    looked: Option<Instant>,
    /// No entries are taken.
    pub full: bool,
}

impl Room {
    /// Makes the reserve in `dir`, or takes over the one that is there. A disk that has no room for it is full.
    pub fn open(disk: Arc<dyn Disk>, dir: &Path, bytes: u64) -> Result<Self, DiskError> {
        let mut room = Self { disk, path: dir.join("reserve"), bytes, looked: None, full: true };
        room.refill()?;
        Ok(room)
    }

    /// Gives the room up. False: it was given up before.
    fn release(&mut self) -> bool {
        self.full = true;
        self.disk.remove(&self.path).is_ok()
    }

    /// Makes the reserve again if there is room; the disk is then not full any more.
    fn refill(&mut self) -> Result<(), DiskError> {
        match self.write() {
            Ok(()) => self.full = false,
            Err(error) if error.full() => disk::discard(self.disk.as_ref(), &self.path),
            Err(error) => return Err(error),
        }
        Ok(())
    }

    fn write(&self) -> Result<(), DiskError> {
        if self.disk.open(&self.path).and_then(|file| file.size()).is_ok_and(|len| len == self.bytes) {
            return Ok(());
        }
        let file = self.disk.create(&self.path).map_err(failed("create", &self.path))?;
        file.write_at(&vec![0; self.bytes as usize], 0).map_err(failed("reserve room in", &self.path))
    }
}

impl<M: StateMachine> Driver<M> {
    /// After this, a write that failed may be tried again; an error if that would be wrong.
    pub fn make_room(&mut self, error: DiskError) -> Result<(), Stop> {
        if !error.full() {
            return Err(disk_failure(error).into());
        }
        if !self.room.full {
            tracing::error!(id = self.config.id, %error, "the disk is full: no writes are taken");
        }
        if self.room.release() { Ok(()) } else { self.stand_still() }
    }

    /// Nothing can be done with raft now, so everybody who asks is told, for a moment.
    fn stand_still(&mut self) -> Result<(), Stop> {
        self.publish();
        // The others will elect a leader who may commit what waits here, or not.
        self.clients.lose_proposals();
        // No tick comes that would end the reads that wait for a quorum.
        self.clients.settle_reads(self.applied, u64::MAX);
        self.clients.answer();
        let until = Instant::now() + self.full_pause;
        while !self.halted() {
            match self.inputs.recv_timeout(until.saturating_duration_since(Instant::now())) {
                Ok(Input::Propose { reply, .. } | Input::Change { reply, .. }) => {
                    self.clients.refuse(reply, ProposeError::DiskFull)
                }
                Ok(Input::Read { reply, until }) => self.clients.wait_for_read(reply, until),
                Ok(_) => {}
                Err(RecvTimeoutError::Timeout) => return Ok(()),
                Err(RecvTimeoutError::Disconnected) => return Err(Stop::Asked),
            }
            self.clients.refuse_reads(&ProposeError::DiskFull);
            self.clients.answer();
        }
        Err(Stop::Asked)
    }

    /// While the disk is full: gives leadership away, and looks whether there is room again.
    pub(crate) fn watch_room(&mut self) -> Result<(), Stop> {
        let looked = self.room.looked.is_some_and(|then| self.now.saturating_duration_since(then) < LOOK_INTERVAL);
        if !self.room.full || looked {
            return Ok(());
        }
        self.room.looked = Some(self.now);
        self.room.refill().map_err(disk_failure)?;
        if self.room.full {
            self.transfer(None);
        } else {
            tracing::info!(id = self.config.id, "the disk has free space again: accepting writes");
        }
        Ok(())
    }

    /// Whether a peer's message would have to be persisted as more than a vote or a term, and the disk is full or hangs.
    pub(crate) fn has_no_room_for(&self, message: &Message) -> bool {
        (self.room.full || self.is_sync_hung()) && message.get_msg_type() == MessageType::MsgAppend && !message.entries.is_empty()
    }
}
