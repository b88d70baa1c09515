//! How long a request waits for a disk whose rate is not known yet.

use std::collections::VecDeque;

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup};
use millrace_scheduler::tier::run::FoundRun;
use millrace_scheduler::tier::{Done, Found, Job, Key, Limits, Medium, Opened, Read, TierConfig};
use millrace_types::device::DeviceReport;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, ReplicaId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Assignment, Frame, Join, ModelIdentity, Role};

use crate::batch_common::{BLOCK, config, steady};
use crate::batch_io::execute;

const UPLINK: LinkNo = LinkNo(1);
const BLOCKS: usize = 24;
const RECORD_BYTES: u64 = 16 << 10;

/// A node with a disk, what it has written, and the reads that it waits for.
struct Rig {
    node: Node,
    now: Time,
    written: Vec<Key>,
    reads: VecDeque<Done>,
    /// It has ended a load, or has needed none.
    went_on: bool,
}

impl Rig {
    /// Starts a node on these records, and gives it the prompt.
    fn asked(stored: &[Key], read_bytes_per_s: Option<u64>) -> Self {
        Self::with_device(stored, read_bytes_per_s, None)
    }

    fn with_device(stored: &[Key], read_bytes_per_s: Option<u64>, device: Option<DeviceReport>) -> Self {
        let (parts, dtype) = (KvParts::KeysValues, KvDtype::F32);
        let layout = KvLayout { layers: 1, parts, kv_heads: 1, head_dim: 8, block_tokens: BLOCK as u16, dtype };
        let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let join = Join { name: "d".into(), role: Role::Decode, address: "d".into(), instance: 1, pid: 1, model, slots: 64 };
        let disk = Some(Limits::new(1 << 30, None));
        // Each record is a run, and so a read of its own.
        let tiers = TierConfig { disk, record_bytes: RECORD_BYTES, read_bytes_per_s, run_blocks: 1, ..TierConfig::default() };
        let mut setup = NodeSetup::new(join, config(64));
        (setup.tiers, setup.device) = (Some(tiers), device);
        let mut rig =
            Self { node: Node::from_setup(setup), now: Time(1), written: Vec::new(), reads: VecDeque::new(), went_on: false };
        let mut opened = Opened::default();
        let runs = stored.iter().map(|key| FoundRun::new(Found { key: *key, bytes: RECORD_BYTES, stamp_us: -1 }, vec![key.name]));
        opened.index_runs(runs.collect(), Vec::new(), 0);
        rig.feed(NodeInput::StorageDone(Medium::Disk, Done::Opened(Ok(opened))));
        rig.feed(NodeInput::UplinkUp(ReplicaId(1), UPLINK));
        rig.feed(NodeInput::Frame(UPLINK, Box::new(Frame::Joined { node: NodeId(1), epoch: Epoch(1) })));
        rig.now = rig.now.after(10_000_000);
        rig.feed(NodeInput::Turn);
        let assignment = Assignment::new(steady(1, (0..=(BLOCKS * BLOCK) as u32).collect(), 1));
        rig.feed(NodeInput::Frame(UPLINK, Box::new(Frame::Assignment(assignment))));
        rig
    }

    fn feed(&mut self, input: NodeInput) {
        let mut inputs = VecDeque::from([input]);
        while let Some(input) = inputs.pop_front() {
            [input, NodeInput::Turn].into_iter().for_each(|input| self.node.feed(self.now, input));
            while let Some(output) = self.node.poll_output() {
                inputs.extend(self.act(output));
            }
        }
    }

    fn act(&mut self, output: NodeOutput) -> Option<NodeInput> {
        let done = |done| Some(NodeInput::StorageDone(Medium::Disk, done));
        match output {
            NodeOutput::Step(step) => {
                self.went_on = true;
                return Some(NodeInput::Stepped { result: Ok(execute(&step)), elapsed_us: 1 });
            }
            NodeOutput::ReadGate(_) => self.went_on = true,
            NodeOutput::Storage(_, Job::WriteRun(run)) => {
                self.written.push(run.key);
                return done(Done::WrittenRun(Ok(1)));
            }
            NodeOutput::Storage(_, Job::Touch(..) | Job::Check) => return done(Done::Touched(Ok(()))),
            NodeOutput::Storage(_, Job::ReadBatch(batch)) => self.reads.push_back(Done::ReadBatch(batch, vec![Read::Hit])),
            _ => {}
        }
        None
    }
}

/// The milliseconds until the node stops waiting for a disk that takes `read_ms` for each record, and the records that it left unread.
fn waited(read_ms: u64, read_bytes_per_s: Option<u64>) -> (u64, usize) {
    let stored = Rig::asked(&[], None).written;
    assert_eq!(stored.len(), BLOCKS);
    let (mut rig, mut waited_ms) = (Rig::asked(&stored, read_bytes_per_s), 0u64);
    while !rig.went_on {
        (rig.now, waited_ms) = (rig.now.after(1000), waited_ms + 1);
        let read = waited_ms.is_multiple_of(read_ms).then(|| rig.reads.pop_front()).flatten();
        rig.feed(read.map_or(NodeInput::Turn, |done| NodeInput::StorageDone(Medium::Disk, done)));
        assert!(waited_ms < 20_000, "it waits for ever");
    }
    (waited_ms, rig.reads.len())
}

#[test]
fn a_load_keeps_no_other_request_off_the_device() {
    let (stored, mut device) = (Rig::asked(&[], None).written, DeviceReport::default());
    device.blocks = BLOCKS as u32 + 4;
    let mut rig = Rig::with_device(&stored, None, Some(device));
    assert_eq!((rig.reads.len(), rig.went_on), (BLOCKS, false));
    let other = Assignment::new(steady(2, (1..=(BLOCKS * BLOCK) as u32).collect(), 1));
    rig.feed(NodeInput::Frame(UPLINK, Box::new(Frame::Assignment(other))));
    assert_eq!((rig.written.len(), rig.node.loading().count()), (BLOCKS, 1), "the other one has been computed");
}

#[test]
fn a_first_load_ends_as_soon_as_computing_is_clearly_faster() {
    assert_eq!(waited(10, None), (240, 0), "a fast disk is read to the end");
    assert_eq!(waited(400, None), (2400, BLOCKS - 6), "six reads measure a slow one");
    assert_eq!(waited(400, Some(40 << 10)), (0, 0), "a stated rate needs no measurement");
    let (silent_ms, _) = waited(u64::MAX, None);
    assert!((2000..3000).contains(&silent_ms), "{silent_ms}");
}
