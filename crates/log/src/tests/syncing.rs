//! A single voter whose sync hangs. It stays the leader, so no election resets what it knows of its learner.

use std::task::{Context, Waker};

use raft::ProgressState;

use super::*;
use crate::message::CONTEXT_BYTES;

const STEP: Duration = Duration::from_millis(10);
const HANG: Duration = Duration::from_secs(10);

/// The voter 1 and the learner 2, in virtual time.
struct Pair {
    replicas: [Stepped<Journal>; 2],
    journals: [Journal; 2],
    now: Instant,
    is_connected: bool,
}

impl Pair {
    fn start() -> Self {
        let now = Instant::now();
        let journals = [Journal::default(), Journal::default()];
        let open = |id: u64, voters| {
            let log = LogLimits { entries_max: 10, bytes_max: 1 << 20, entries_kept: 1 };
            let config = RaftConfig { log, ..test_config(id, voters, "/d".into()) };
            Stepped::open(Arc::new(SimDisk::default()), config, journals[id as usize - 1].clone(), now, id).unwrap()
        };
        let replicas = [open(1, vec![1]), open(2, Vec::new())];
        Self { replicas, journals, now, is_connected: false }
    }

    fn run_for(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += STEP;
            for (from, to) in [(0, 1), (1, 0)] {
                self.replicas[from].step(self.now).unwrap();
                while let Some((_, frame)) = self.replicas[from].next_frame() {
                    if self.is_connected {
                        self.replicas[to].handle().step(from as u64 + 1, &frame);
                    }
                }
            }
        }
    }

    fn propose(&mut self) {
        self.replicas[0].driver.node.propose(vec![0; CONTEXT_BYTES], b"command".to_vec()).unwrap();
        self.run_for(STEP);
    }
}

#[test]
fn a_learner_gets_the_snapshot_that_a_hung_sync_has_dropped() {
    let mut pair = Pair::start();
    pair.run_for(Duration::from_secs(2));
    let leader = pair.replicas[0].handle().clone();
    let change = leader.change(Change::AddLearner(2), leader.status().members_index, b"added".to_vec());
    // The first poll hands the change to the log.
    assert!(std::pin::pin!(change).poll(&mut Context::from_waker(Waker::noop())).is_pending());
    for _ in 0..40 {
        pair.propose();
    }
    pair.run_for(Duration::from_secs(1));

    // The learner first answers during the sync, so its snapshot waits for that.
    pair.replicas[0].delay_syncs(HANG);
    pair.propose();
    pair.replicas[0].delay_syncs(Duration::ZERO);
    pair.is_connected = true;
    pair.run_for(HANG - Duration::from_secs(1));
    let driver = &pair.replicas[0].driver;
    assert!(driver.is_sync_hung() && pair.journals[1].view().is_empty());
    assert_eq!(driver.node.raft.prs().get(2).unwrap().state, ProgressState::Snapshot);

    pair.run_for(Duration::from_secs(3));
    assert_eq!(pair.journals[1].view().len(), 42);
    assert_eq!(pair.journals[1].view(), pair.journals[0].view());
}
