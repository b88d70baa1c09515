//! raft-rs's `batch_append` adds entries to any queued empty append, even one that names another position in the log.

use raft::eraftpb::MessageType;

use super::*;
use crate::message::{CONTEXT_BYTES, decode};

/// Three stepped replicas. Time stands still, so no heartbeat can repair anything.
struct Trio {
    replicas: Vec<Stepped<Journal>>,
    journals: Vec<Journal>,
    now: Instant,
}

impl Trio {
    fn led_by_1() -> Self {
        let (now, journals): (_, Vec<_>) = (Instant::now(), (0..REPLICAS).map(|_| Journal::default()).collect());
        let open = |(journal, id): (&Journal, u64)| {
            Stepped::open(Arc::new(SimDisk::default()), test_config(id, vec![1, 2, 3], "/d".into()), journal.clone(), now, id)
                .unwrap()
        };
        let mut trio = Self { replicas: journals.iter().zip(1..).map(open).collect(), journals, now };
        trio.replicas[0].driver.node.campaign().unwrap();
        trio.settle(None);
        assert_eq!(trio.replicas[0].handle().status().role, Role::Leader);
        trio
    }

    fn propose(&mut self, command: &[u8]) {
        self.replicas[0].driver.node.propose(vec![0; CONTEXT_BYTES], command.to_vec()).unwrap();
    }

    /// Runs one round of replica `id` and delivers its frames, except to `deaf`. Returns them.
    fn round(&mut self, id: u64, deaf: Option<u64>) -> Vec<(u64, Vec<u8>)> {
        let replica = &mut self.replicas[id as usize - 1];
        replica.step(self.now).unwrap();
        let frames: Vec<_> = std::iter::from_fn(|| replica.next_frame()).collect();
        for (to, frame) in frames.iter().filter(|(to, _)| Some(*to) != deaf) {
            self.replicas[*to as usize - 1].handle().step(id, frame);
        }
        frames
    }

    fn settle(&mut self, deaf: Option<u64>) {
        while (1..=REPLICAS).map(|id| self.round(id, deaf).len()).sum::<usize>() > 0 {}
    }
}

#[test]
fn entries_rewound_into_a_queued_empty_append_reach_the_follower_at_once() {
    let mut trio = Trio::led_by_1();
    let matched = trio.replicas[2].handle().status().last_index;
    trio.propose(b"missed");
    trio.settle(Some(3));
    trio.propose(b"rejected");
    trio.round(1, None);
    // The leader takes both answers in one round. The acknowledgement commits, which queues an empty append for replica 3; the
    // rejection then rewinds that replica.
    trio.round(2, None);
    trio.round(3, None);
    let sent = trio.round(1, None);
    let [(_, frame)] = sent.iter().filter(|(to, _)| *to == 3).collect::<Vec<_>>()[..] else { panic!("not batched") };
    let append = decode(frame).unwrap();
    assert_eq!((append.get_msg_type(), append.index, append.entries.len()), (MessageType::MsgAppend, matched, 2));
    trio.settle(None);
    let [leader, follower] = [0, 2].map(|at| trio.journals[at].view());
    assert_eq!((follower.len(), &follower), (2, &leader));
    assert!(trio.replicas.iter().all(|replica| replica.handle().status().frames_refused == 0));
}
