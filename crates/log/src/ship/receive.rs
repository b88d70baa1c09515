//! The receiving side: writes chunks to a temporary file, in order, and lets raft know of the snapshot once all of it is there and reads as
//! a state.
//!
//! A peer with a valid certificate can at most fill one file of [`SNAPSHOT_BYTES_MAX`], and only while it leads this replica's term.

use std::path::Path;
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};

use super::super::background::{Done, Received};
use super::super::snapshot::{Draft, Meta};
use super::super::{DiskError, SNAPSHOT_BYTES_MAX, disk, message};
use super::frame::Verdict;
use super::{Dock, Ship};

/// A shipment that nobody continues for so long is dropped.
const SILENCE_MAX: Duration = Duration::from_secs(30);
/// Wait after a snapshot for which the disk had no room: each try writes as much as fits.
const FULL_PAUSE: Duration = Duration::from_secs(2);

/// A snapshot that is coming in.
pub(super) struct Inbound {
    /// From whom, and its number there.
    from: (u64, u64),
    message: Message,
    crc: u32,
    draft: Draft,
    /// When the last of it came.
    heard: Instant,
}

impl<S> Ship<S> {
    /// What is known of a shipment.
    fn stand(&self, from: (u64, u64)) -> Verdict {
        match &self.inbound {
            _ if self.taken == Some(from) => Verdict::Taken,
            Some(inbound) if inbound.from == from => Verdict::Here(inbound.draft.written),
            _ => Verdict::Unknown,
        }
    }

    pub(super) fn on_begin(&mut self, now: Instant, from: (u64, u64), (total, crc): (u64, u32), frame: &[u8]) {
        let ((peer, id), stand) = (from, self.stand(from));
        if stand != Verdict::Unknown {
            return self.dock.answer(from, stand);
        }
        let fits = |m: &Message| {
            let addressed = m.from == peer && m.to == self.dock.owner.node;
            addressed && m.get_msg_type() == MessageType::MsgSnapshot && total <= SNAPSHOT_BYTES_MAX
        };
        let Some(message) = message::decode(frame).ok().filter(fits) else {
            self.dock.refuse();
            return self.dock.answer(from, Verdict::Refused);
        };
        let (term, leader, disk_full) = {
            let status = self.dock.status.borrow();
            (status.term, status.leader, status.disk_full)
        };
        match message.term {
            // Its heartbeat will tell; it repeats the beginning until then.
            ahead if ahead > term || ahead == term && leader.is_none() => return,
            same if same == term && leader == Some(peer) => {}
            _ => return self.dock.answer(from, Verdict::Refused),
        }
        self.drop_inbound();
        // Without an answer the leader repeats the beginning now and then; after a refusal raft would begin anew at once.
        if disk_full || self.full_until.is_some_and(|then| now < then) {
            return;
        }
        let meta = Meta::of(message.get_snapshot());
        let file = self.dock.dir.join(format!("inbound-{id:016x}.tmp"));
        match Draft::create(self.dock.disk.as_ref(), file.clone(), &self.dock.owner, &meta, total) {
            Ok(draft) => self.go_on(Inbound { from, message, crc, draft, heard: now }),
            Err(error) => self.fail(now, from, &file, &error),
        }
    }

    pub(super) fn on_chunk(&mut self, now: Instant, from: (u64, u64), offset: u64, data: &[u8]) {
        let next = |inbound: &mut Inbound| inbound.from == from && inbound.draft.written == offset;
        let Some(mut inbound) = self.inbound.take_if(next) else { return self.dock.answer(from, self.stand(from)) };
        let term = self.dock.status.borrow().term;
        if inbound.message.term != term || data.len() as u64 > inbound.draft.total - offset {
            return self.turn_down(from, &inbound.draft.path, "a chunk does not belong to it");
        }
        inbound.heard = now;
        match inbound.draft.push(data) {
            Ok(()) => self.go_on(inbound),
            Err(error) => self.fail(now, from, &inbound.draft.path, &error),
        }
    }

    /// Says how much is here; if that is all, looks at it. The leader is told before, because it gives a look more time than a chunk.
    fn go_on(&mut self, inbound: Inbound) {
        let from = inbound.from;
        self.dock.answer(from, Verdict::Here(inbound.draft.written));
        if inbound.draft.written < inbound.draft.total {
            self.inbound = Some(inbound);
            return;
        }
        let file = inbound.draft.path.clone();
        match receive(&self.dock, inbound) {
            Ok(received) => {
                (self.taken, self.full_until) = (Some(from), None);
                // Told before it is acknowledged: whatever the leader sends next finds it here.
                let _ = self.dock.tell.send(Done::Received(received));
                self.dock.answer(from, Verdict::Taken);
            }
            Err(reason) => {
                self.dock.refuse();
                self.turn_down(from, &file, &reason);
            }
        }
    }

    /// What comes in cannot be written down.
    fn fail(&mut self, now: Instant, from: (u64, u64), file: &Path, error: &DiskError) {
        if !error.full() {
            return self.turn_down(from, file, &error.to_string());
        }
        // Once: a disk may stay full for days.
        if self.full_until.is_none() {
            tracing::warn!(%error, peer = from.0, "a snapshot waits for free disk space");
        }
        self.full_until = Some(now + FULL_PAUSE);
        disk::discard(self.dock.disk.as_ref(), file);
    }

    fn turn_down(&self, from: (u64, u64), file: &Path, reason: &str) {
        tracing::warn!(reason, peer = from.0, "a snapshot is refused");
        disk::discard(self.dock.disk.as_ref(), file);
        self.dock.answer(from, Verdict::Refused);
    }

    fn drop_inbound(&mut self) {
        if let Some(inbound) = self.inbound.take() {
            disk::discard(self.dock.disk.as_ref(), &inbound.draft.path);
        }
    }

    pub(super) fn look_inbound(&mut self, now: Instant) {
        if self.inbound.as_ref().is_some_and(|inbound| now.saturating_duration_since(inbound.heard) >= SILENCE_MAX) {
            self.drop_inbound();
        }
    }
}

/// Syncs and checks a snapshot that is whole: bytes, then meaning.
fn receive<S>(dock: &Dock<S>, mut inbound: Inbound) -> Result<Received<S>, String> {
    let crc = inbound.draft.finish().map_err(|error| error.to_string())?;
    if crc != inbound.crc {
        return Err("its checksum is wrong".into());
    }
    let data = inbound.draft.data().map_err(|error| error.to_string())?;
    let state = (dock.decode)(&data).map_err(|error| error.to_string())?;
    Ok(Received { message: inbound.message, state, file: inbound.draft.path })
}
