//! One prefill node through `feed` and `poll_output`: its start with a disk, and the report of a KV transfer.

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup, PeerLink};
use millrace_scheduler::tier::run::FoundRun;
use millrace_scheduler::tier::{Done, Found, Job, Key, Limits, Medium, Opened, TierConfig};
use millrace_types::identity::TenantKey;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{BlockHash, Epoch, Generation, NodeId, ReplicaId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Assignment, BlockOp, FailKind, Frame, Granted, Join, ModelIdentity, Role};

use crate::batch_common::{BLOCK, attempt, config, split, steady};
use crate::batch_io::{execute, scoring};

const UPLINK: LinkNo = LinkNo(1);
const PEER: LinkNo = LinkNo(2);
const EPOCH: Epoch = Epoch(2);
const SECOND: u64 = 1_000_000;
const STORED: BlockHash = BlockHash([7; 16]);

/// A node, its clock, and the frames that it has sent.
struct Rig {
    node: Node,
    now: Time,
    sent: Vec<(LinkNo, Frame)>,
}

impl Rig {
    fn new(disk: bool) -> Self {
        let (parts, dtype) = (KvParts::KeysValues, KvDtype::F32);
        let layout = KvLayout { layers: 1, parts, kv_heads: 1, head_dim: 8, block_tokens: BLOCK as u16, dtype };
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let join = Join { name: "p".into(), role: Role::Prefill, address: "p".into(), instance: 1, pid: 1, model, slots: 8 };
        let disk = disk.then(|| Limits::new(1 << 20, None));
        let mut setup = NodeSetup::new(join, config(8));
        setup.tiers = Some(TierConfig { disk, record_bytes: 1 << 10, run_blocks: 1, ..TierConfig::default() });
        let mut rig = Self { node: Node::from_setup(setup), now: Time(1), sent: Vec::new() };
        rig.feed(NodeInput::UplinkUp(ReplicaId(1), UPLINK));
        rig
    }

    /// Feeds an input and a turn. Steps, dials and streams succeed at once.
    fn feed(&mut self, input: NodeInput) {
        let mut inputs = std::collections::VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            self.node.feed(self.now, input);
            self.node.feed(self.now, NodeInput::Turn);
            self.node.check();
            while let Some(output) = self.node.poll_output() {
                inputs.extend(self.act(output));
            }
        }
    }

    fn act(&mut self, output: NodeOutput) -> Vec<NodeInput> {
        match output {
            NodeOutput::Step(step) => return vec![NodeInput::Stepped { result: Ok(execute(&step)), elapsed_us: 1 }],
            NodeOutput::Dial(to) => return vec![NodeInput::Dialed(PeerLink::new(PEER, to.peer.name, to.peer.epoch))],
            NodeOutput::Span(job) => {
                let (attempt, link, span) = (job.attempt, job.link, job.span);
                let drained = NodeInput::SpanDrained { attempt, link, span, elapsed_us: 1, error: None };
                return vec![NodeInput::SpanSent { attempt, span, digest_sum: 0 }, drained];
            }
            NodeOutput::Storage(medium, Job::Check) => return vec![NodeInput::StorageDone(medium, Done::Touched(Ok(())))],
            NodeOutput::Send(link, frame) => self.sent.push((link, frame)),
            _ => {}
        }
        Vec::new()
    }

    fn receive(&mut self, link: LinkNo, frame: Frame) {
        self.feed(NodeInput::Frame(link, Box::new(frame)));
    }

    fn wait(&mut self, us: u64) {
        self.now = self.now.after(us);
        self.feed(NodeInput::Turn);
    }

    /// Takes the first frame that `pick` accepts.
    fn take<T>(&mut self, pick: impl Fn(&Frame) -> Option<T>) -> Option<T> {
        let at = self.sent.iter().position(|(_, frame)| pick(frame).is_some())?;
        pick(&self.sent.remove(at).1)
    }

    /// Admits the node if it has asked.
    fn join(&mut self) -> bool {
        let asked = self.take(|message| matches!(message, Frame::Join(_)).then_some(())).is_some();
        if asked {
            self.receive(UPLINK, Frame::Joined { node: NodeId(1), epoch: EPOCH });
        }
        asked
    }

    fn open_disk(&mut self) {
        let found = Found { key: Key::new(TenantKey([3; 32]).owner(), None, STORED), bytes: 1 << 10, stamp_us: -1 };
        let mut opened = Opened::default();
        opened.index_runs(vec![FoundRun::new(found, vec![STORED])], Vec::new(), 0);
        self.feed(NodeInput::StorageDone(Medium::Disk, Done::Opened(Ok(opened))));
    }

    /// Assigns a request of one token: it is answered, or refused.
    fn serves(&mut self, n: u128) -> Result<(), FailKind> {
        self.receive(UPLINK, Frame::Assignment(Assignment::new(steady(n, vec![1, 2], 1))));
        let outcome = self.take(|frame| match frame {
            Frame::ScoredToken(_) => Some(Ok(())),
            Frame::Failed(failed) => Some(Err(failed.kind)),
            _ => None,
        });
        outcome.unwrap()
    }

    fn indexed(&mut self) -> Option<u64> {
        self.take(|frame| if let Frame::Indexed(EPOCH, seq) = frame { Some(*seq) } else { None })
    }
}

#[test]
fn a_restarted_node_serves_once_the_index_has_its_disk() {
    let mut rig = Rig::new(true);
    assert_eq!(rig.sent[0], (UPLINK, Frame::Indexing));
    rig.wait(9 * SECOND);
    assert!(!rig.join() && rig.node.deadline() > rig.now, "it scans, and does not spin");
    rig.open_disk();
    assert!(rig.join());
    let page = rig.take(|message| if let Frame::Snapshot(page) = message { Some(page.clone()) } else { None }).unwrap();
    assert_eq!((page.blocks, rig.node.is_ready(), rig.serves(1)), (vec![STORED], false, Err(FailKind::NoRoom)));

    rig.receive(UPLINK, Frame::DeltaApplied { epoch: EPOCH, seq: page.seq });
    rig.wait(SECOND / 10);
    let delta = rig.take(|message| if let Frame::Delta(delta) = message { Some(delta.clone()) } else { None }).unwrap();
    assert_eq!((delta.ops, rig.node.is_ready(), rig.indexed()), (vec![BlockOp::ToDisk(STORED)], false, None));
    rig.feed(NodeInput::UplinkUp(ReplicaId(2), LinkNo(3)));
    assert_eq!(rig.sent.iter().find(|(link, _)| *link == LinkNo(3)).unwrap().1, Frame::Indexing);

    rig.receive(UPLINK, Frame::DeltaApplied { epoch: EPOCH, seq: delta.seq });
    assert_eq!([rig.indexed(), rig.indexed(), rig.indexed()], [Some(delta.seq), Some(delta.seq), None], "once to each replica");
    assert_eq!((rig.node.is_ready(), rig.serves(2)), (true, Ok(())));
}

#[test]
fn a_log_that_never_applies_the_blocks_delays_a_node_by_ten_seconds() {
    let mut rig = Rig::new(true);
    rig.open_disk();
    assert!(rig.join());
    rig.wait(10 * SECOND - 1);
    assert!(!rig.node.is_ready());
    rig.wait(1);
    assert_eq!((rig.indexed(), rig.serves(1)), (Some(0), Ok(())));
}

#[test]
fn a_disk_that_hangs_delays_a_node_by_ten_seconds_and_is_published_when_it_answers() {
    let mut rig = Rig::new(true);
    rig.wait(10 * SECOND - 1);
    assert!(!rig.join());
    rig.wait(1);
    assert!(rig.join() && rig.node.is_ready());
    rig.open_disk();
    rig.wait(SECOND / 10);
    let ops = rig.take(|message| if let Frame::Delta(delta) = message { Some(delta.ops.clone()) } else { None });
    assert_eq!((ops.unwrap(), rig.serves(1)), (vec![BlockOp::Stored(STORED), BlockOp::ToDisk(STORED)], Ok(())));
}

#[test]
fn a_node_whose_disk_fails_or_that_has_none_does_not_wait() {
    let mut failed = Rig::new(true);
    failed.feed(NodeInput::StorageDone(Medium::Disk, Done::Opened(Err("read-only".into()))));
    assert!(failed.join() && failed.node.is_ready() && failed.indexed().is_some());
    let mut plain = Rig::new(false);
    assert!(plain.join() && plain.node.is_ready());
    assert!(!plain.sent.iter().any(|(_, frame)| matches!(frame, Frame::Indexing | Frame::Indexed(..))));
}

#[test]
fn a_node_can_be_stopped_while_it_scans() {
    let mut rig = Rig::new(true);
    [NodeInput::Stop, NodeInput::Turn].into_iter().for_each(|input| rig.node.feed(rig.now, input));
    assert!(std::iter::from_fn(|| rig.node.poll_output()).any(|output| matches!(output, NodeOutput::Exit)));
}

#[test]
fn the_decode_node_gets_the_whole_assignment() {
    let (mut rig, mut assignment) = (Rig::new(false), scoring(split(steady(1, vec![1; 6], 4))));
    assignment.priority = -3;
    assert!(rig.join());
    rig.receive(UPLINK, Frame::Assignment(assignment.clone()));
    let forwarded = rig.take(|frame| if let Frame::OpenTransfer(open) = frame { Some(open.assignment.clone()) } else { None });
    assert_eq!(forwarded, Some(assignment));
    let scores = rig.take(|frame| if let Frame::ScoredToken(scored) = frame { Some(scored.scores.clone()) } else { None }).unwrap();
    assert_eq!((scores.token.is_some(), scores.prompt.len()), (true, 5));
}

#[test]
fn every_confirmed_transfer_is_reported_once() {
    for (max_new, cancelled) in [(4, false), (1, false), (4, true), (1, true)] {
        let (mut rig, attempt) = (Rig::new(false), attempt(1));
        assert!(rig.join());
        rig.receive(UPLINK, Frame::Assignment(Assignment::new(split(steady(1, vec![1; 6], max_new)))));
        rig.receive(PEER, Frame::Granted(Granted { attempt, have_blocks: 0, generation: Generation(1), credit_bytes: 1 << 20 }));
        assert_eq!(rig.take(|message| if let Frame::Fin(fin) = message { Some(fin.finished) } else { None }), Some(max_new == 1));
        if cancelled {
            rig.receive(UPLINK, Frame::Cancel(attempt));
            assert!(rig.node.kept().iter().all(|(_, count)| *count == 0), "the report holds no block");
        }
        let report = |message: &Frame| if let Frame::Handover(stats) = message { Some(stats.blocks_sent) } else { None };
        assert_eq!(rig.take(report), None);
        (0..2).for_each(|_| rig.receive(PEER, Frame::Received { attempt }));
        assert_eq!([rig.take(report), rig.take(report)], [Some(2), None], "{max_new} {cancelled}");
    }
}
