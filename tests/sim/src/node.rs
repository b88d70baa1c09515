//! The simulated shell of a node: events go in, acts come out, and between them is the machine that processes run too
//! (`millrace_scheduler::node`). It keeps what the machine leaves to its shell: KV memory, the engine's step, the gates that streams ask.

mod beside;
mod direct_reads;

use std::collections::{BTreeMap, BTreeSet, VecDeque};

use millrace_scheduler::node::{self, NodeInput, NodeOutput, NodeSetup, Note};
use millrace_scheduler::transfer::gate::Gate;
use millrace_types::engine::{GroupState, MaskJob, StepInput};
use millrace_types::ids::{AttemptId, Time, TokenId};
use millrace_types::message::{Assignment, Frame, NodeDetails};
use millrace_types::speculate::Speculation;

pub use beside::Cell;

use crate::event::{Act, TierAct};
use crate::logits::Processors;
use crate::memory::Memory;
use crate::plan::Plan;
use crate::storage::copied_slots;
use millrace_types::ids::LinkNo;

/// Events told before the machine has its turn.
const EVENTS_PER_TURN: usize = 256;

/// What waits for the drive loop.
enum Waiting {
    Input(NodeInput),
    /// A stream wrote, or was refused: what stands behind the gate is looked at when it is told.
    Arrived(AttemptId),
}

/// A process of a node.
pub struct Node {
    name: String,
    layers: u16,
    vocab: u32,
    /// The pages that its memory has.
    pages: usize,
    pub page_bytes: usize,
    pub direct_reads: direct_reads::DirectReads,
    /// The node's own time: no two nodes' clocks agree.
    now: Time,
    /// What decides.
    pub machine: node::Node,
    /// Its KV.
    pub memory: Memory,
    /// Gates of the hand-overs that arrive, and the link whose streams may ask.
    gates: BTreeMap<AttemptId, (LinkNo, Gate)>,
    /// Streams that were refused and of which the machine has not been told.
    refused: u32,
    /// The steps in flight, oldest first, each with the hashes of its rows' layers so far and when it began.
    steps: VecDeque<(StepInput, Vec<Vec<u64>>, Time)>,
    /// How many of them the engine has been given, and how many it has finished. It computes one after the other.
    submitted: usize,
    finished: usize,
    /// The engine has finished a step before, so its deadline is a short one.
    pub is_measured: bool,
    /// The engine has stopped for good.
    pub is_blocked: bool,
    /// The other rank of its group has stood still or was blocked since its last step ended.
    pub is_held_up: bool,
    /// `None` unless it is a rank of a data-parallel group.
    pub group: Option<GroupState>,
    processors: Processors,
    /// What the engine sampled in its last step.
    sampled: Vec<TokenId>,
    /// The layers that the engine may begin; `None` stops its step.
    pub layer_limit: Option<u16>,
    /// Tokens of each ticket that was assigned: the last block of a sequence may be unfinished.
    pub tokens: BTreeMap<AttemptId, u32>,
    inbox: VecDeque<Waiting>,
    /// Mask jobs, and when each is done.
    mask_jobs: Vec<(Time, MaskJob)>,
    acts: Vec<Act>,
    /// An operator has stopped the process: it ends by itself.
    stops: bool,
    /// Links that were told to be gone.
    downs: BTreeSet<LinkNo>,
    /// Hand-overs whose gate was closed in this turn, and those that their sender gave up in it, with the link.
    closed: Vec<(LinkNo, AttemptId)>,
    /// See `closed`.
    aborted: BTreeSet<(LinkNo, AttemptId)>,
    /// Attempts that were cancelled in this turn while they were known, for the watcher.
    pub ended: Vec<AttemptId>,
    /// What it tells each coordinator about itself; `None` in worlds whose requests pass no router.
    pub details: Option<NodeDetails>,
    /// Turns that are left out between two checks of the machine, each of which walks the whole pool and disk index.
    pub unchecked_turns: u32,
    turns_since_check: u32,
    /// Its links to coordinators.
    uplinks: BTreeSet<LinkNo>,
}

impl Node {
    /// A process that has just started.
    pub fn new(plan: &Plan, mut setup: NodeSetup) -> Self {
        let (name, layout) = (setup.join.name.clone(), plan.model.layout);
        let memory = Memory::new(layout.block_tokens).with_window(plan.window);
        setup.windows = memory.windows(&layout).map(|windows| {
            let slots = windows.slots(plan.slots as usize) as u32;
            (windows, slots)
        });
        setup.offloads_masks = true;
        setup.speculation = Speculation::new(3, 8);
        Self {
            name,
            layers: plan.model.layout.layers,
            vocab: plan.vocab,
            pages: plan.slots as usize * usize::from(layout.layers),
            page_bytes: usize::from(layout.block_tokens) * size_of::<u64>(),
            direct_reads: Default::default(),
            now: Time(0),
            machine: node::Node::from_setup(setup),
            memory,
            gates: BTreeMap::new(),
            refused: 0,
            steps: VecDeque::new(),
            submitted: 0,
            finished: 0,
            is_measured: false,
            is_blocked: false,
            is_held_up: false,
            group: None,
            processors: Processors::default(),
            sampled: Vec::new(),
            layer_limit: Some(u16::MAX),
            tokens: BTreeMap::new(),
            inbox: VecDeque::new(),
            mask_jobs: Vec::new(),
            acts: Vec::new(),
            stops: false,
            downs: BTreeSet::new(),
            closed: Vec::new(),
            aborted: BTreeSet::new(),
            ended: Vec::new(),
            details: None,
            unchecked_turns: 0,
            turns_since_check: 0,
            uplinks: BTreeSet::new(),
        }
    }

    /// Puts something in the queue of the drive loop.
    pub fn push(&mut self, input: NodeInput) {
        self.inbox.push_back(Waiting::Input(input));
    }

    /// One turn of the drive loop: some events, then everything that is due. Gives what is to be done.
    pub fn turn(&mut self, now: Time) -> Vec<Act> {
        self.now = now;
        self.group.into_iter().for_each(|state| self.tell(NodeInput::Group(state)));
        let done = self.mask_jobs.extract_if(.., |(due, _)| *due <= now);
        self.inbox.extend(done.map(|(_, job)| Waiting::Input(NodeInput::Masked(job))));
        for _ in 0..EVENTS_PER_TURN {
            let Some(waiting) = self.inbox.pop_front() else { break };
            if let Some(input) = self.input(waiting) {
                self.machine.feed(now, input);
            }
            self.act_on_all();
        }
        for _ in 0..std::mem::take(&mut self.refused) {
            self.tell(NodeInput::StreamRefused);
        }
        self.tell(NodeInput::Turn);
        self.report_paths();
        self.turns_since_check += 1;
        if self.turns_since_check > self.unchecked_turns {
            self.turns_since_check = 0;
            self.machine.check();
        }
        // What arrives waits a while for the sender to come back on another link.
        let over_gone = self.machine.sends().find(|(link, _)| self.downs.contains(link));
        assert!(over_gone.is_none(), "I3: {over_gone:?} goes on over a link that is gone");
        self.check_last_words();
        std::mem::take(&mut self.acts)
    }

    fn report_paths(&mut self) {
        let Some(own) = self.details.as_ref().filter(|own| !own.zone.is_empty()) else { return };
        let Some(paths) = self.machine.take_path_samples() else { return };
        let mut details = own.clone();
        details.paths = paths;
        self.acts.extend(self.uplinks.iter().map(|link| Act::Send(*link, Frame::NodeDetails(details.clone()))));
    }

    /// Whoever receives no more says so to the sender, unless that one said so first or cannot be reached: else it waits in vain.
    fn check_last_words(&mut self) {
        let aborted = std::mem::take(&mut self.aborted);
        for (link, attempt) in std::mem::take(&mut self.closed) {
            if attempt.attempt == u16::MAX {
                continue; // a load, not a KV transfer
            }
            let last = |act: &Act| {
                let of = |message: &Frame| matches!(message, Frame::Received { attempt: a } | Frame::Abort { attempt: a, .. } if *a == attempt);
                matches!(act, Act::Send(to, message) if *to == link && of(message))
            };
            let said = self.downs.contains(&link) || aborted.contains(&(link, attempt)) || self.acts.iter().any(last);
            assert!(said, "I1: {attempt}: {} receives no more and does not say so", self.name);
        }
    }

    /// Events that wait.
    pub fn waiting(&self) -> usize {
        self.inbox.len()
    }

    /// When the next turn is due, if nothing happens before; at once when events wait.
    pub fn deadline(&self) -> Time {
        let masks = self.mask_jobs.iter().map(|(due, _)| *due);
        if self.inbox.is_empty() { masks.fold(self.machine.deadline(), Time::min) } else { self.now }
    }

    /// Gives the engine the step of an [`Act::Step`].
    pub fn submit(&mut self) -> &StepInput {
        self.submitted += 1;
        &self.steps[self.submitted - 1].0
    }

    /// The step that the engine computes.
    pub fn current_step(&self) -> Option<&StepInput> {
        self.steps.get(self.finished).map(|(step, ..)| step)
    }

    /// Steps that the engine has been given and has not finished.
    pub const fn unfinished_steps(&self) -> usize {
        self.submitted - self.finished
    }

    /// Hand-overs under way that were asked for, by link; whether this side sends.
    pub fn halves(&self) -> impl Iterator<Item = (LinkNo, AttemptId, bool)> {
        let sends = self.machine.sends().map(|(link, attempt)| (link, attempt, true));
        sends.chain(self.machine.awaits().map(|(link, attempt)| (link, attempt, false)))
    }

    /// Whether a hand-over of this attempt was asked for here.
    pub fn is_asked(&self, attempt: AttemptId) -> bool {
        self.machine.awaits().any(|(_, awaited)| awaited == attempt)
    }

    /// Whether this attempt is being sent from here.
    pub fn is_sending(&self, attempt: AttemptId) -> bool {
        self.machine.sends().any(|(_, sent)| sent == attempt)
    }

    /// Whether a cell of this attempt may still be written here.
    pub fn is_receiving(&self, attempt: AttemptId) -> bool {
        self.gates.get(&attempt).is_some_and(|(_, gate)| gate.standing().fault.is_none())
    }

    /// What is still there when everything should be over; `None` when the node is at rest.
    pub fn unrest(&self) -> Option<String> {
        let own = [
            ("lent cells", self.memory.lent()),
            ("blocked engines", usize::from(self.is_blocked)),
            ("open gates", self.gates.len()),
            ("stops under way", usize::from(self.stops)),
            ("nodes in doubt", self.machine.doubted()),
        ];
        let kept = self.machine.kept().into_iter().chain(own);
        kept.filter(|(_, count)| *count > 0).map(|(what, count)| format!("I1: {}: {count} {what} are left", self.name)).next()
    }

    /// What the machine is told. Adds what only this shell knows, and keeps what the checks and the watcher ask for.
    fn input(&mut self, waiting: Waiting) -> Option<NodeInput> {
        let mut input = match waiting {
            Waiting::Input(input) => input,
            Waiting::Arrived(attempt) => NodeInput::Standing(attempt, self.gates.get(&attempt)?.1.standing().clone()),
        };
        match &mut input {
            NodeInput::UplinkUp(_, link) => {
                self.uplinks.insert(*link);
                self.acts.extend(self.details.clone().map(|own| Act::Send(*link, Frame::NodeDetails(own))));
            }
            NodeInput::Down(link) => {
                self.uplinks.remove(link);
                self.downs.insert(*link);
            }
            NodeInput::Frame(link, frame) => match &**frame {
                Frame::Assignment(Assignment { ticket, .. }) => _ = self.tokens.insert(ticket.attempt, ticket.tokens.len() as u32),
                Frame::Abort { attempt, .. } => _ = self.aborted.insert((*link, *attempt)),
                // One that is being sent keeps its slots, and computes, until its streams are through.
                Frame::Cancel(attempt) if self.machine.batch().knows(*attempt) && !self.machine.is_leaving(*attempt) => {
                    self.ended.push(*attempt);
                }
                _ => {}
            },
            NodeInput::Stepped { elapsed_us, result } => {
                *elapsed_us = self.steps.pop_front().map_or(0, |(_, _, began)| self.now.since(began));
                (self.submitted, self.finished) = (self.submitted.saturating_sub(1), self.finished.saturating_sub(1));
                self.is_measured |= result.is_ok();
                self.is_held_up = false;
            }
            NodeInput::Stop => self.stops = true,
            NodeInput::StorageDone(_, millrace_scheduler::tier::Done::ReadBatch(batch, _)) => self.direct_reads.on_done(batch),
            _ => {}
        }
        Some(input)
    }

    fn tell(&mut self, input: NodeInput) {
        self.machine.feed(self.now, input);
        self.act_on_all();
    }

    fn act_on_all(&mut self) {
        while let Some(output) = self.machine.poll_output() {
            crate::outputs::note(self.now, &output);
            self.act(output);
        }
    }

    fn act(&mut self, output: NodeOutput) {
        self.direct_reads.on_output(&output);
        match output {
            NodeOutput::Send(link, frame) => self.acts.push(Act::Send(link, frame)),
            NodeOutput::Dial(source) => self.acts.push(Act::Dial(source)),
            NodeOutput::Pages(ops) => {
                let mapped = ops.into_iter().map(|op| self.memory.apply(op, self.layers)).max();
                assert!(mapped <= Some(self.pages), "I7: {} maps {mapped:?} of {} pages", self.name, self.pages);
            }
            NodeOutput::Storage(medium, job) => {
                let pages = copied_slots(&job).into_iter().flat_map(|slot| self.memory.pages(slot, self.layers)).collect();
                self.acts.push(Act::Tier(TierAct::Storage(medium, job, pages)));
            }
            NodeOutput::StorageFault(_) => {}
            NodeOutput::StorageHealth(_, health) => self.acts.extend(health.err().map(|_| Act::Tier(TierAct::Down))),
            NodeOutput::LimitLayers(layers) => self.layer_limit = Some(layers),
            NodeOutput::StopStep => self.layer_limit = None,
            NodeOutput::Close(link, _) => self.acts.push(Act::Close(link)),
            NodeOutput::Step(step) => {
                let hashes = vec![Vec::new(); step.rows.len()];
                self.steps.push_back((step, hashes, self.now));
                self.acts.push(Act::Step);
            }
            NodeOutput::Mask(mut job) => {
                let chance = millrace_types::sampling::mix(self.now.0 ^ job.attempt.request.0 as u64);
                crate::logits::compute_masks(&mut job, chance);
                // Mostly within the time that a step waits.
                self.mask_jobs.push((self.now.after([50, 50, 500, 5_000][chance as usize % 4]), job));
            }
            NodeOutput::Span(job) => self.acts.push(Act::Span(job)),
            NodeOutput::StopSpans(attempt) => self.acts.push(Act::StopSpans(attempt)),
            NodeOutput::OpenGate(attempt, link, gate) => drop(self.gates.insert(attempt, (link, *gate))),
            NodeOutput::MoveGate(attempt, link) => self.gates.get_mut(&attempt).expect("an open gate is moved").0 = link,
            NodeOutput::ReadGate(attempt) => {
                let stands = self.gates[&attempt].1.stands().clone();
                self.machine.feed(self.now, NodeInput::Stands(attempt, stands));
            }
            NodeOutput::CloseGate(attempt) => {
                if let Some((link, gate)) = self.gates.remove(&attempt) {
                    self.direct_reads.on_gate_closed(attempt, gate.stands(), self.layers);
                    self.closed.push((link, attempt));
                }
            }
            NodeOutput::Digest(blocks) => {
                let layers = self.layers;
                let digested = blocks.into_iter().map(|block| (block, self.memory.digest_block(&block, layers))).collect();
                self.machine.feed(self.now, NodeInput::Digested(digested));
            }
            NodeOutput::Note(Note::Meaningless(message)) => panic!("{} got {message:?}, which means nothing there", self.name),
            NodeOutput::Note(_) | NodeOutput::Replicas(..) | NodeOutput::Greet(..) => {}
            NodeOutput::Stalled(stall) => {
                assert!(self.is_blocked || self.is_held_up, "I3: {} gives up an engine that works: {stall}", self.name);
                self.acts.push(Act::ExitAfterDrain);
            }
            NodeOutput::EngineBroken(_) => self.acts.push(Act::ExitAfterDrain),
            NodeOutput::JoinRound => self.acts.push(Act::JoinRound),
            NodeOutput::Drained => self.acts.push(Act::Drained),
            NodeOutput::Exit => self.acts.push(Act::Leave),
            NodeOutput::Refused(_) => self.acts.push(Act::Exit),
            other => panic!("{other:?} is not simulated"),
        }
    }
}
