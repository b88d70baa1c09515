//! A node's pod: the real node without storage or peers, and an engine that takes one step of the world for each of its own.

use millrace_scheduler::batch::BatchConfig;
use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup};
use millrace_types::engine::{SampledToken, StepOutput};
use millrace_types::ids::LinkNo;
use millrace_types::ids::Time;
use millrace_types::message::{Frame, Hello, Join, LinkPurpose, ModelIdentity, NodeDetails, Role};

use super::adapters::Copies;
use super::{CONFIG, STEP_US, rollout_name};

const SLOTS: u32 = 4096;

pub struct Pod {
    pub join: Join,
    /// When it has loaded its weights.
    pub loaded: Time,
    pub is_terminating: bool,
    pub has_exited: bool,
    pub inputs: Vec<NodeInput>,
    pub copies: Copies,
    machine: Node,
}

impl Pod {
    pub fn new(name: String, role: Role, model: ModelIdentity, instance: u128, loaded: Time) -> Self {
        let batch = BatchConfig {
            block_tokens: model.layout.block_tokens,
            slots: SLOTS,
            step_tokens_max: 2048,
            prompt_step_us: 0,
            rows_max: 16,
            context_max: u32::MAX,
            headroom_blocks: 1,
            waiting_max: 1024,
            fingerprint: model.fingerprint(),
        };
        let join = Join { name, role, address: "127.0.0.1:9".into(), instance, pid: 1, model, slots: SLOTS };
        let machine = Node::from_setup(NodeSetup::new(join.clone(), batch));
        Self { join, loaded, is_terminating: false, has_exited: false, inputs: Vec::new(), copies: Copies::default(), machine }
    }

    pub fn runs(&self, now: Time) -> bool {
        now >= self.loaded && !self.has_exited
    }

    /// The answer to `/readyz`.
    pub fn is_ready(&self) -> bool {
        let is_running = !self.is_terminating && !self.has_exited;
        self.machine.is_ready() && !self.machine.is_standby() && self.copies.is_ready && is_running
    }

    pub const fn weights(&self) -> u8 {
        self.join.model.weights[0]
    }

    /// SIGTERM.
    pub fn terminate(&mut self) {
        self.is_terminating = true;
        self.inputs.push(NodeInput::Stop);
    }

    /// Its first words on a link.
    pub fn greeting(&self) -> (Hello, NodeDetails) {
        let (node, epoch) = self.machine.joined().unwrap_or_default();
        let model = Some(ModelIdentity { weights: CONFIG, ..self.join.model.clone() });
        let hello = Hello {
            cluster: "sim".into(),
            name: self.join.name.clone(),
            instance: self.join.instance,
            node,
            epoch,
            model,
            purpose: LinkPurpose::Main,
        };
        let mut details = self.machine.details();
        details.rollout = rollout_name(self.weights());
        details.adapter_copies = Some(self.copies.keeper.report());
        (hello, details)
    }

    /// Does all that is due, and returns the frames to send.
    pub fn turn(&mut self, now: Time) -> Vec<(LinkNo, Frame)> {
        for input in std::mem::take(&mut self.inputs) {
            if let NodeInput::Frame(_, frame) = &input {
                self.copies.hear(now, frame);
            }
            self.machine.feed(now, input);
        }
        self.machine.feed(now, NodeInput::Turn);
        self.copies.is_ready = self.machine.joined().is_some() && self.copies.keeper.check_ready().is_none();

        let mut frames = Vec::new();
        while let Some(output) = self.machine.poll_output() {
            crate::outputs::note(now, &output);
            match output {
                NodeOutput::Send(link, frame) => frames.push((link, frame)),
                NodeOutput::Step(step) => {
                    let mut output = StepOutput::for_step(&step);
                    for (row, result) in step.rows.iter().zip(&mut output.rows) {
                        result.token = row.sample.as_ref().map(|_| SampledToken::new(7, 0.0));
                    }
                    self.inputs.push(NodeInput::Stepped { result: Ok(output), elapsed_us: STEP_US });
                }
                NodeOutput::Dial(source) => {
                    self.inputs.push(NodeInput::DialFailed { name: source.peer.name, reason: "no peers in this world".into() });
                }
                NodeOutput::Exit => self.has_exited = true,
                _ => {}
            }
        }
        frames
    }
}
