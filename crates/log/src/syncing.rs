//! The log's sync runs beside the replica's thread, so that a slow disk causes no election.
//!
//! One sync runs at a time, and no `Ready` is taken meanwhile: what arrives goes into the next one. Only heartbeats and reads leave,
//! because they promise nothing about the disk. A replica whose sync hangs falls silent, and gives up its leadership.

use std::sync::Weak;
use std::sync::mpsc::{self, Receiver, Sender, SyncSender};
use std::time::{Duration, Instant};

use raft::eraftpb::{Message, MessageType};
use raft::{INVALID_ID, Ready, StateRole};

use super::driver::{Driver, Stop, disk_failure};
use super::handle::Input;
use super::{DiskError, StateMachine};

/// A sync hangs after so many election timeouts.
const HANG_TIMEOUTS: u32 = 8;

/// A sync of the log's file.
pub(super) type Job = Box<dyn FnOnce() -> Result<(), DiskError> + Send>;

/// Who runs the syncs.
pub(super) enum Syncer {
    Thread {
        jobs: SyncSender<Job>,
        results: Receiver<Result<(), DiskError>>,
    },
    /// The replica itself, in its first round after this much virtual time.
    Delayed(Duration),
}

impl Syncer {
    /// Starts the thread. It must not keep the replica's inbox open, which closes with the last handle.
    pub fn spawn(name: String, inbox: Weak<Sender<Input>>) -> std::io::Result<Self> {
        let (jobs, queue) = mpsc::sync_channel::<Job>(1);
        let (done, results) = mpsc::channel();
        std::thread::Builder::new().name(name).spawn(move || {
            for job in queue {
                // A replica that has stopped needs neither.
                let _ = done.send(job());
                if let Some(inbox) = inbox.upgrade() {
                    let _ = inbox.send(Input::Synced);
                }
            }
        })?;
        Ok(Self::Thread { jobs, results })
    }
}

/// A `Ready` that is written, and not yet durable.
pub(super) struct Syncing {
    ready: u64,
    term: u64,
    began: Instant,
    /// The votes and acknowledgements that wait for it.
    promises: Vec<Message>,
    /// The job of [`Syncer::Delayed`], and when it is due.
    delayed: Option<(Instant, Job)>,
}

impl<M: StateMachine> Driver<M> {
    /// Starts the sync of a `Ready` whose entries are written.
    pub(crate) fn begin_sync(&mut self, mut ready: Ready) -> Result<(), Stop> {
        let promises = ready.take_persisted_messages();
        let mut syncing = Syncing { ready: ready.number(), term: self.node.raft.term, began: self.now, promises, delayed: None };
        self.node.advance_append_async(ready);

        let job = self.sync_job();
        match &self.syncer {
            Syncer::Thread { jobs, .. } => jobs.send(job).expect("the thread ends only with the replica"),
            Syncer::Delayed(delay) => syncing.delayed = Some((self.now + *delay, job)),
        }
        assert!(self.syncing.replace(syncing).is_none(), "one sync runs at a time");
        self.finish_sync()
    }

    /// Takes the result of the running sync, if it has ended.
    pub(crate) fn finish_sync(&mut self) -> Result<(), Stop> {
        let Some(syncing) = &mut self.syncing else { return Ok(()) };
        let result = match &self.syncer {
            Syncer::Thread { results, .. } => results.try_recv().ok(),
            Syncer::Delayed(_) => syncing.delayed.take_if(|(due, _)| *due <= self.now).map(|(_, job)| job()),
        };
        let Some(result) = result else { return Ok(()) };
        result.map_err(disk_failure)?;

        let Syncing { ready, term, began, promises, .. } = self.syncing.take().expect("it has just ended");
        self.durable_term = term;
        self.shared.delays().is_sync_hung = false;
        self.send(promises);
        self.node.on_persist_ready(ready);
        // Not sooner: raft counts an installed snapshot as persisted only now.
        self.node.advance_apply_to(self.applied);

        let took = self.now.saturating_duration_since(began);
        if took > self.election_timeout() {
            self.shared.delays().note_slow_sync(self.now, took);
        }
        // The voters need as long for their own syncs.
        if self.node.raft.state == StateRole::Candidate {
            self.votes_due = self.now + took;
        }
        Ok(())
    }

    pub fn is_sync_hung(&self) -> bool {
        self.syncing.as_ref().is_some_and(|syncing| self.now >= syncing.began + HANG_TIMEOUTS * self.election_timeout())
    }

    /// Sends what need not wait for the running sync.
    pub(crate) fn serve_during_sync(&mut self) {
        let is_hung = self.is_sync_hung();
        #[cfg(any(test, millrace_planted))]
        if self.planted == crate::driver::Planted::HeartbeatsAwaitSync {
            return;
        }
        #[cfg(any(test, millrace_planted))]
        let is_hung = is_hung && self.planted != crate::driver::Planted::HungLeaderStays;

        self.shared.delays().is_sync_hung = is_hung;
        let has_heir = self.members.voters.len() > 1;
        if is_hung && has_heir && self.node.raft.state == StateRole::Leader {
            tracing::warn!(id = self.config.id, "the sync of the log hangs: giving up the leadership");
            let term = self.node.raft.term;
            self.node.raft.become_follower(term, INVALID_ID);
        }

        let is_term_durable = self.node.raft.term == self.durable_term;
        let may_leave = |message: &mut Message| match message.get_msg_type() {
            // Its answer tells a replica with a hung disk that it lags.
            MessageType::MsgReadIndex => true,
            MessageType::MsgHeartbeat | MessageType::MsgHeartbeatResponse | MessageType::MsgReadIndexResp => {
                is_term_durable && !is_hung
            }
            _ => false,
        };
        let messages = self.node.raft.msgs.extract_if(.., may_leave).collect();
        self.send(messages);
        // The other messages would pile up. Raft repeats all but a snapshot, whose peer it pauses until it hears of the failure.
        if is_hung {
            let snapshots = self.node.raft.msgs.drain(..).filter(|message| message.get_msg_type() == MessageType::MsgSnapshot);
            self.failed_sends.extend(snapshots.map(|snapshot| (snapshot.to, true)));
        }

        for read in std::mem::take(&mut self.node.raft.read_states) {
            self.clients.confirm_read(&read.request_ctx, read.index);
        }
    }

    fn sync_job(&self) -> Job {
        #[cfg(any(test, millrace_planted))]
        if self.planted == crate::driver::Planted::EarlyAck {
            return Box::new(|| Ok(()));
        }
        Box::new(self.node.store().sync_job())
    }
}
