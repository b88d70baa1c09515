//! Two nodes in virtual time, with disks and a network between them. Steps take no time, but report that of a GPU.

use std::collections::{BTreeMap, VecDeque};
use std::sync::Arc;

use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup, PeerLink, SpanJob};
use millrace_scheduler::tier::run::{BatchRead, FoundRun};
use millrace_scheduler::tier::{Done, Found, Job, Limits, Medium, Opened, Read, TierConfig};
use millrace_scheduler::transfer::gate::{Gate, Place};
use millrace_types::engine::StepInput;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Epoch, NodeId, ReplicaId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts, Windows};
use millrace_types::message::{
    Assignment, AttemptFailed, Frame, Join, ModelIdentity, Peer, Role, ShortLoad, Source, StoragePolicy,
};

use crate::batch_common::{config, steady};
use crate::batch_io::execute;

pub const ASKER: usize = 0;
pub const HOLDER: usize = 1;
const UPLINK: LinkNo = LinkNo(1);
pub const BLOCK_TOKENS: usize = 256;
/// A history of 60,000 tokens takes 2.4 s to compute, and has 7.7 MB.
pub const TOKEN_NS: u64 = 40_000;
pub const FAST_BYTES_PER_S: u64 = 20_000_000;
const NAMES: [&str; 2] = ["asker", "holder"];
const LAYERS: u16 = 2;
const PAGE_BYTES: u64 = 16 << 10;
pub const RECORD_BYTES: u64 = LAYERS as u64 * PAGE_BYTES;
const RUN_BLOCKS: usize = 16;
const TICK_MS: u64 = 20;
/// The transport gives up a silent link, and a dial, after this long.
const TIMEOUT_MS: u64 = 1_500;

/// What a test chooses of a node.
#[derive(Clone)]
pub struct Spec {
    pub blocks: u32,
    pub has_tiers: bool,
    /// The runs on its disk, if it has one.
    pub disk: Option<Vec<FoundRun>>,
    pub reads_by_layer: bool,
    /// Of its first layer.
    pub window_tokens: Option<usize>,
}

impl Default for Spec {
    fn default() -> Self {
        Self { blocks: 1_024, has_tiers: true, disk: None, reads_by_layer: false, window_tokens: None }
    }
}

/// What has become of a turn.
#[derive(Debug, Default)]
pub struct Outcome {
    pub waited_ms: u64,
    /// The tokens of its history that the node computed.
    pub computed_tokens: usize,
    pub short_loads: Vec<ShortLoad>,
    pub failure: Option<AttemptFailed>,
}

pub struct Network {
    pub bytes_per_s: u64,
    /// Nothing passes until this time, in milliseconds.
    pub cut_until_ms: u64,
    /// A dial during a cut fails at once, instead of timing out.
    pub refuses: bool,
    pub corrupts: bool,
    /// Says which frames arrive.
    pub passes: fn(&Frame) -> bool,
    pub sent_pages: u64,
    link: Option<LinkNo>,
    links_made: u64,
    silent_ms: u64,
    dialed_ms: Option<u64>,
    frames: VecDeque<(usize, Frame)>,
    /// They take turns, a page at a time. Each has the number of its pages that have arrived.
    streams: VecDeque<(SpanJob, usize)>,
    credit_bytes: u64,
}

pub struct Disk {
    pub bytes_per_s: u64,
    /// The result of reading a block.
    pub result: fn(u32) -> Read,
    pub takes_writes: bool,
    pub written: Vec<FoundRun>,
    /// Each batch with its node, and the results of the blocks that have been read.
    reads: VecDeque<(usize, Arc<BatchRead>, Vec<Read>)>,
    credit_bytes: u64,
}

pub struct Rig {
    pub now_ms: u64,
    pub network: Network,
    /// Both nodes read at its rate.
    pub disk: Disk,
    nodes: [Node; 2],
    inputs: VecDeque<(usize, NodeInput)>,
    gates: BTreeMap<AttemptId, Gate>,
    /// The asker's step beside a load.
    held_step: Option<StepInput>,
    is_limited: bool,
    requests: u128,
    /// When each turn was assigned, and the tokens of its history.
    turns: BTreeMap<AttemptId, (u64, usize)>,
    computed: BTreeMap<AttemptId, usize>,
    ended: BTreeMap<AttemptId, Outcome>,
}

fn node(at: usize, spec: &Spec) -> Node {
    let block_tokens = BLOCK_TOKENS as u16;
    let layout =
        KvLayout { layers: LAYERS, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens, dtype: KvDtype::F32 };
    assert_eq!(layout.cell_bytes() as u64, PAGE_BYTES);
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let name = NAMES[at];
    let instance = at as u128 + 1;
    let join = Join { name: name.into(), role: Role::Decode, address: name.into(), instance, pid: 1, model, slots: spec.blocks };
    let batch = BatchConfig { block_tokens, step_tokens_max: 8_192, context_max: 1 << 17, ..config(spec.blocks) };
    let tiers = TierConfig {
        disk: spec.disk.as_ref().map(|_| Limits::new(1 << 40, None)),
        record_bytes: RECORD_BYTES,
        bare_record_bytes: spec.window_tokens.map(|_| PAGE_BYTES),
        run_blocks: RUN_BLOCKS,
        ..TierConfig::default()
    };
    let mut setup = NodeSetup::new(join, batch);
    setup.tiers = spec.has_tiers.then_some(tiers);
    setup.reads_by_layer = spec.reads_by_layer;
    setup.windows = Windows::new(&layout, &[spec.window_tokens, None], 1 << 17).map(|windows| (windows, 2 * spec.blocks));
    Node::from_setup(setup)
}

impl Rig {
    pub fn new(asker: Spec, holder: Spec) -> Self {
        let network = Network {
            bytes_per_s: FAST_BYTES_PER_S,
            cut_until_ms: 0,
            refuses: false,
            corrupts: false,
            passes: |_| true,
            sent_pages: 0,
            link: None,
            links_made: 0,
            silent_ms: 0,
            dialed_ms: None,
            frames: VecDeque::new(),
            streams: VecDeque::new(),
            credit_bytes: 0,
        };
        let disk = Disk {
            bytes_per_s: FAST_BYTES_PER_S,
            result: |_| Read::Hit,
            takes_writes: true,
            written: Vec::new(),
            reads: VecDeque::new(),
            credit_bytes: 0,
        };
        let mut rig = Self {
            now_ms: 1,
            network,
            disk,
            nodes: [node(ASKER, &asker), node(HOLDER, &holder)],
            inputs: VecDeque::new(),
            gates: BTreeMap::new(),
            held_step: None,
            is_limited: false,
            requests: 0,
            turns: BTreeMap::new(),
            computed: BTreeMap::new(),
            ended: BTreeMap::new(),
        };
        rig.start(ASKER, &asker);
        rig.start(HOLDER, &holder);
        // Nobody confirms that the KV index has the nodes' disks, and they stop waiting for that.
        rig.now_ms += 10_000;
        rig.tick();
        rig
    }

    fn start(&mut self, at: usize, spec: &Spec) {
        if let Some(runs) = &spec.disk {
            let mut opened = Opened::default();
            opened.index_runs(runs.clone(), Vec::new(), 0);
            self.feed(at, NodeInput::StorageDone(Medium::Disk, Done::Opened(Ok(opened))));
        }
        self.feed(at, NodeInput::UplinkUp(ReplicaId(1), UPLINK));
        self.tell(at, Frame::Joined { node: NodeId(at as u32), epoch: Epoch(1) });
        self.tell(at, Frame::StoragePolicy(StoragePolicy::new(1, Vec::new(), Vec::new())));
    }

    /// A frame from the coordinator.
    pub fn tell(&mut self, at: usize, frame: Frame) {
        self.feed(at, NodeInput::Frame(UPLINK, Box::new(frame)));
    }

    /// A turn on `topic`, with a history of about so many tokens and one new token. It names no holder.
    pub fn turn(&mut self, topic: u32, history_tokens: usize) -> Assignment {
        self.requests += 1;
        let tokens = history_tokens / BLOCK_TOKENS * BLOCK_TOKENS + 1;
        Assignment::new(steady(self.requests, vec![topic; tokens], 1))
    }

    /// The same, with the advice of a gateway that knows the holder to have the history.
    pub fn fetching_turn(&mut self, topic: u32, history_tokens: usize) -> Assignment {
        let mut turn = self.turn(topic, history_tokens);
        let name = NAMES[HOLDER];
        let peer = Peer { node: NodeId(HOLDER as u32), epoch: Epoch(1), name: name.into(), address: name.into() };
        turn.options.reads.holder = Some((Source::new(peer, Role::Decode), (history_tokens / BLOCK_TOKENS) as u32));
        turn.options.reads.compute_ns_per_token = TOKEN_NS;
        turn
    }

    /// Has a node compute a history.
    pub fn compute(&mut self, at: usize, topic: u32, history_tokens: usize) {
        let turn = self.turn(topic, history_tokens);
        let id = self.assign(at, turn);
        assert!(self.finish(id).failure.is_none());
    }

    pub fn assign(&mut self, at: usize, turn: Assignment) -> AttemptId {
        let id = turn.ticket.attempt;
        self.turns.insert(id, (self.now_ms, turn.ticket.tokens.len() - 1));
        self.tell(at, Frame::Assignment(turn));
        id
    }

    /// Runs until a turn has its first token, or has failed.
    pub fn finish(&mut self, id: AttemptId) -> Outcome {
        for _ in 0..120_000 / TICK_MS {
            if let Some(outcome) = self.ended.remove(&id) {
                return outcome;
            }
            self.tick();
        }
        panic!("{id} waits for ever");
    }

    pub fn run(&mut self, turn: Assignment) -> Outcome {
        let id = self.assign(ASKER, turn);
        self.finish(id)
    }

    pub fn wait(&mut self, ms: u64) {
        for _ in 0..ms / TICK_MS {
            self.tick();
        }
    }

    pub fn cut(&mut self, ms: u64) {
        self.network.cut_until_ms = self.now_ms.saturating_add(ms);
    }

    /// Asserts that both nodes soon keep nothing for any request.
    pub fn assert_idle(&mut self) {
        self.wait(TIMEOUT_MS + 500);
        let kept: Vec<_> = self.nodes.iter().flat_map(Node::kept).filter(|(_, count)| *count > 0).collect();
        assert!(kept.is_empty() && self.gates.is_empty(), "{kept:?}, and {} gates", self.gates.len());
    }

    fn tick(&mut self) {
        self.now_ms += TICK_MS;
        self.read_disk();
        if self.now_ms < self.network.cut_until_ms {
            self.time_out();
        } else {
            self.network.silent_ms = 0;
            self.connect();
            self.deliver_frames();
            self.deliver_pages();
        }
        for at in [ASKER, HOLDER] {
            self.feed(at, NodeInput::Turn);
            // A check takes time with the size of the pool.
            if self.now_ms % 200 < TICK_MS {
                self.nodes[at].check();
            }
        }
    }

    fn feed(&mut self, at: usize, input: NodeInput) {
        self.inputs.push_back((at, input));
        while let Some((at, input)) = self.inputs.pop_front() {
            for input in [input, NodeInput::Turn] {
                self.nodes[at].feed(Time(self.now_ms * 1_000), input);
                while let Some(output) = self.nodes[at].poll_output() {
                    self.act(at, output);
                }
            }
        }
    }

    fn act(&mut self, at: usize, output: NodeOutput) {
        match output {
            NodeOutput::Send(UPLINK, frame) => self.hear(frame),
            NodeOutput::Send(link, frame) if Some(link) == self.network.link => self.network.frames.push_back((1 - at, frame)),
            NodeOutput::Dial(_) => self.network.dialed_ms = Some(self.now_ms),
            NodeOutput::Span(job) if Some(job.link) == self.network.link => self.network.streams.push_back((job, 0)),
            NodeOutput::Span(job) => self.drain(&job, Some("the connection has ended")),
            NodeOutput::StopSpans(id) => self.stop_streams(|job| job.attempt == id),
            NodeOutput::OpenGate(id, _, gate) => _ = self.gates.insert(id, *gate),
            NodeOutput::CloseGate(id) => _ = self.gates.remove(&id),
            NodeOutput::ReadGate(id) => {
                let stands = self.gates[&id].stands().clone();
                self.nodes[at].feed(Time(self.now_ms * 1_000), NodeInput::Stands(id, stands));
            }
            NodeOutput::Step(step) if at == ASKER && self.is_limited => self.held_step = Some(step),
            NodeOutput::Step(step) => self.step(at, &step),
            NodeOutput::LimitLayers(layers) if layers < u16::MAX => self.is_limited = true,
            NodeOutput::LimitLayers(_) | NodeOutput::StopStep => {
                self.is_limited = false;
                if let Some(step) = self.held_step.take() {
                    self.step(at, &step);
                }
            }
            NodeOutput::Storage(_, job) => self.store(at, job),
            _ => {}
        }
    }

    fn step(&mut self, at: usize, step: &StepInput) {
        let tokens: usize = step.rows.iter().map(|row| row.tokens.len()).sum();
        let elapsed_us = 5_000 + tokens as u64 * TOKEN_NS / 1_000;
        self.inputs.push_back((at, NodeInput::Stepped { result: Ok(execute(step)), elapsed_us }));
        for row in &step.rows {
            let history_tokens = self.turns[&row.attempt].1;
            let computed = history_tokens.min(row.end() as usize).saturating_sub(row.start as usize);
            *self.computed.entry(row.attempt).or_default() += computed;
        }
    }

    /// A frame for the gateway.
    fn hear(&mut self, frame: Frame) {
        let mut outcome = Outcome::default();
        let id = match frame {
            Frame::ScoredToken(scored) => {
                outcome.short_loads = scored.short_loads;
                scored.token.attempt
            }
            Frame::Failed(failed) => outcome.failure.insert(failed).attempt,
            _ => return,
        };
        outcome.waited_ms = self.now_ms - self.turns[&id].0;
        outcome.computed_tokens = self.computed.remove(&id).unwrap_or(0);
        self.ended.insert(id, outcome);
    }

    fn store(&mut self, at: usize, job: Job) {
        let done = match job {
            Job::WriteRun(run) if self.disk.takes_writes => {
                let hashes = run.blocks.iter().map(|(hash, _)| *hash).collect();
                self.disk.written.push(FoundRun::new(Found { key: run.key, bytes: RECORD_BYTES, stamp_us: -1 }, hashes));
                Done::WrittenRun(Ok(run.blocks.len()))
            }
            Job::Touch(..) | Job::Mark(_) | Job::Check => Done::Touched(Ok(())),
            Job::Remove(keys) => Done::Removed(keys, Ok(())),
            Job::Truncate(key, _) => Done::Removed(vec![key], Ok(())),
            Job::ReadBatch(batch) => return self.disk.reads.push_back((at, batch, Vec::new())),
            _ => return,
        };
        self.inputs.push_back((at, NodeInput::StorageDone(Medium::Disk, done)));
    }

    fn read_disk(&mut self) {
        self.disk.credit_bytes += self.disk.bytes_per_s * TICK_MS / 1_000;
        while self.disk.credit_bytes >= RECORD_BYTES {
            let Some((at, batch, mut reads)) = self.disk.reads.pop_front() else { return self.disk.credit_bytes = 0 };
            self.disk.credit_bytes -= RECORD_BYTES;
            let block = batch.read_at(reads.len()).block;
            let read = (self.disk.result)(block);
            for layer in (0..LAYERS).filter(|_| read.is_intact()) {
                self.place(batch.first.gate, (layer, block), true);
            }

            reads.push(read);
            if reads.len() < batch.hashes.len() {
                self.disk.reads.push_front((at, batch, reads));
            } else {
                self.feed(at, NodeInput::StorageDone(Medium::Disk, Done::ReadBatch(batch, reads)));
            }
        }
    }

    /// False if the gate is closed.
    fn place(&mut self, id: AttemptId, (layer, block): (u16, u32), is_intact: bool) -> bool {
        let Some(gate) = self.gates.get_mut(&id) else { return false };
        let place = gate.place(gate.standing().generation, layer, block);
        if let Place::Write(..) = place {
            gate.placed(layer, block, u64::from(is_intact), 1);
        }
        place != Place::Closed
    }

    fn time_out(&mut self) {
        let network = &mut self.network;
        network.silent_ms += TICK_MS;
        if network.dialed_ms.take_if(|dialed_ms| network.refuses || self.now_ms - *dialed_ms >= TIMEOUT_MS).is_some() {
            self.feed(ASKER, NodeInput::DialFailed { name: NAMES[HOLDER].into(), reason: "no answer".into() });
        }
        if let Some(link) = self.network.link.take_if(|_| self.network.silent_ms >= TIMEOUT_MS) {
            self.network.frames.clear();
            self.stop_streams(|_| true);
            self.feed(HOLDER, NodeInput::Down(link));
            self.feed(ASKER, NodeInput::Down(link));
        }
    }

    fn connect(&mut self) {
        if self.network.dialed_ms.take().is_none() {
            return;
        }
        self.network.links_made += 1;
        let link = LinkNo(UPLINK.0 + self.network.links_made);
        self.network.link = Some(link);
        self.feed(HOLDER, NodeInput::PeerUp(link, NAMES[ASKER].into(), Epoch(1)));
        self.feed(ASKER, NodeInput::Dialed(PeerLink::new(link, NAMES[HOLDER].into(), Epoch(1))));
    }

    fn deliver_frames(&mut self) {
        let Some(link) = self.network.link else { return };
        for (to, frame) in std::mem::take(&mut self.network.frames) {
            if (self.network.passes)(&frame) {
                self.feed(to, NodeInput::Frame(link, Box::new(frame)));
            }
        }
    }

    /// As with a real driver, the asker hears of pages only when their stream has ended.
    fn deliver_pages(&mut self) {
        self.network.credit_bytes += self.network.bytes_per_s * TICK_MS / 1_000;
        while self.network.credit_bytes >= PAGE_BYTES {
            let Some((job, arrived)) = self.network.streams.pop_front() else { return self.network.credit_bytes = 0 };
            self.network.credit_bytes -= PAGE_BYTES;
            self.network.sent_pages += 1;
            let (layer, block, ..) = job.cells[arrived];
            if self.place(job.attempt, (layer, block), !self.network.corrupts) && arrived + 1 < job.cells.len() {
                self.network.streams.push_back((job, arrived + 1));
                continue;
            }
            self.drain(&job, None);
            let standing = self.gates.get(&job.attempt).map(|gate| gate.standing().clone());
            self.feed(ASKER, standing.map_or(NodeInput::StreamRefused, |standing| NodeInput::Standing(job.attempt, standing)));
        }
    }

    fn stop_streams(&mut self, is_stopped: impl Fn(&SpanJob) -> bool) {
        for (job, arrived) in std::mem::take(&mut self.network.streams) {
            if is_stopped(&job) {
                self.drain(&job, Some("the stream was reset"));
            } else {
                self.network.streams.push_back((job, arrived));
            }
        }
    }

    fn drain(&mut self, job: &SpanJob, error: Option<&str>) {
        let SpanJob { attempt, link, span, .. } = *job;
        let error = error.map(String::from);
        self.inputs.push_back((HOLDER, NodeInput::SpanDrained { attempt, link, span, elapsed_us: 1, error }));
    }
}
