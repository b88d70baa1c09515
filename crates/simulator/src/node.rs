//! The driver of a node's machine: starts and ends its process, feeds it, and carries out its outputs.

use std::collections::BTreeMap;

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup};
use millrace_scheduler::transfer::gate::{Gate, Place};
use millrace_timing::Shape;
use millrace_types::engine::StepInput;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Generation, ReplicaId, Time};
use millrace_types::message::{Join, Role};

use crate::engine::Engine;
use crate::events::{Event, NodeEvent, ProcessId};
use crate::group::Member;
use crate::memory::Blocks;
use crate::network::End;
use crate::storage::Storage;
use crate::{NodeStats, Pool, Simulator};

/// A step whose KV is being sent reports its layers in this many groups.
const LAYER_GROUPS: u16 = 8;
/// A node that is due again at once has its next turn after this long.
const TURN_GAP_US: u64 = 100;
const NO_TIMER: Time = Time(u64::MAX);

pub(crate) struct Host {
    pub role: Role,
    /// Empty for that of the coordinators.
    pub zone: String,
    pub pool: Pool,
    pub shape: Shape,
    /// In its data-parallel group.
    pub rank: usize,
    pub blocks: Blocks,
    pub life: u32,
    pub process: Option<Box<Process>>,
    pub stats: NodeStats,
}

pub(crate) struct Process {
    pub machine: Node,
    pub gates: BTreeMap<AttemptId, (LinkNo, Gate)>,
    pub storage: Storage,
    pub engine: Engine,
    pub member: Member,
    pub timer: Time,
    is_due: bool,
}

impl Host {
    pub fn new(role: Role, (number, rank): (u32, usize), pool: Pool, blocks: Blocks, shape: Shape) -> Self {
        let suffix = if rank > 0 { format!(":dp{rank}") } else { String::new() };
        let stats = NodeStats { name: format!("{}-{number}{suffix}", role.as_str()), ..NodeStats::default() };
        Self { role, zone: String::new(), pool, shape, rank, blocks, life: 0, process: None, stats }
    }
}

impl Process {
    /// Lets pages, given as layer and block, through a gate. There are no bytes, so every checksum is 0.
    pub fn place(&mut self, attempt: AttemptId, generation: Generation, pages: impl Iterator<Item = (u16, u32)>) {
        let Some((_, gate)) = self.gates.get_mut(&attempt) else { return };
        for (layer, block) in pages {
            if let Place::Write(slot, _) = gate.place(generation, layer, block) {
                gate.placed(layer, block, 0, 0);
                self.engine.cache.iter_mut().for_each(|cache| cache.evict(slot));
            }
        }
    }
}

impl Simulator {
    pub(crate) fn is_alive(&self, ProcessId { host, life }: ProcessId) -> bool {
        self.hosts[host].life == life && self.hosts[host].process.is_some()
    }

    pub(crate) fn schedule(&mut self, at: Time, host: usize, event: NodeEvent) {
        self.queue.push(at, Event::Node(ProcessId { host, life: self.hosts[host].life }, event));
    }

    pub(crate) fn start(&mut self, index: usize) {
        let host = &mut self.hosts[index];
        if host.process.is_some() {
            return;
        }
        host.life += 1;
        let (name, role, model, slots) = (host.stats.name.clone(), host.role, self.setup.identity(), host.blocks.host);
        // Nodes make the ids of their fetches from it, so no two processes may share one.
        let instance = (index as u128) << 32 | u128::from(host.life);
        let join = Join { address: name.clone(), name, role, instance, pid: host.life, model, slots };
        let (engine, mut setup) = (Engine::new(&self.setup, host), NodeSetup::new(join.clone(), self.setup.batch(host)));
        setup.windows = self.setup.windows().map(|windows| (windows, host.blocks.slots));
        let tiers = self.setup.tiers(slots);
        setup.tiers = Some(tiers);
        if tiers.disk.or(tiers.shared).is_some() {
            self.idle.write_delay_us = self.idle.write_delay_us.max(tiers.write_delay_us);
        }
        setup.roles.pinned = self.setup.pins_roles;
        setup.zone.clone_from(&host.zone);
        setup.device = engine.cache.as_ref().map(|cache| cache.report());
        if let Some(drafts) = &self.setup.drafts {
            setup.speculation = drafts.speculation(&self.setup.model.spec, self.setup.batch(host).rows_max as usize);
        }
        setup.pipeline_depth = host.pool.parallel.pipeline;
        let (machine, gates, storage) = (Node::from_setup(setup), BTreeMap::new(), Storage::new(&self.setup, &tiers));
        host.process =
            Some(Box::new(Process { machine, gates, storage, engine, member: Member::default(), timer: NO_TIMER, is_due: false }));
        // Real nodes do not start together, so their heartbeats are spread.
        let linked = self.now.after(millrace_types::sampling::mix(index as u64) % 200_000);
        for at in 0..self.coordinators.len() {
            let link = self.network.connect(End::Node(index), End::Coordinator(at));
            self.coordinate(at, |machine, now| machine.connect(now, link, &join));
            self.schedule(linked, index, NodeEvent::Input(Box::new(NodeInput::UplinkUp(ReplicaId(at as u64 + 1), link))));
            self.send_details(index, link, Vec::new());
        }
        self.tell_group(index);
    }

    pub(crate) fn kill(&mut self, host: usize) {
        self.hosts[host].process = None;
        self.network.links_of(host).into_iter().for_each(|link| self.close(link));
    }

    /// Gives a node an input, and a turn once this moment's inputs are through.
    pub(crate) fn feed(&mut self, host: usize, input: NodeInput) {
        let Some(process) = &mut self.hosts[host].process else { return };
        if !std::mem::replace(&mut process.is_due, true) {
            self.due.push(host);
        }
        process.machine.feed(self.now, input);
        while let Some(output) = self.hosts[host].process.as_mut().and_then(|process| process.machine.poll_output()) {
            self.act(host, output);
        }
    }

    pub(crate) fn turn(&mut self, host: usize) {
        self.feed(host, NodeInput::Turn);
        self.send_spans(host);
        self.report_paths(host);
        let Some(process) = &mut self.hosts[host].process else { return };
        process.is_due = false;
        let deadline = process.machine.deadline().max(self.now.after(TURN_GAP_US));
        if deadline < process.timer {
            process.timer = deadline;
            self.schedule(deadline, host, NodeEvent::Timer);
        }
    }

    pub(crate) fn on_node_event(&mut self, host: usize, event: NodeEvent) {
        let Some(process) = &mut self.hosts[host].process else { return };
        match event {
            NodeEvent::Timer if process.timer == self.now => {
                process.timer = NO_TIMER;
                if !std::mem::replace(&mut process.is_due, true) {
                    self.due.push(host);
                }
            }
            NodeEvent::Timer => {}
            NodeEvent::Input(input) => self.feed(host, *input),
            NodeEvent::Layers(end) => self.report_layers(host, end),
            NodeEvent::Stepped => self.finish_step(host),
            NodeEvent::Round => self.begin_round(host),
            NodeEvent::Storage(medium, job) => self.finish_job(host, medium, *job),
        }
    }

    fn act(&mut self, host: usize, output: NodeOutput) {
        let Some(process) = &mut self.hosts[host].process else { return };
        match output {
            NodeOutput::Send(link, frame) => self.send(link, End::Node(host), frame),
            NodeOutput::Step(step) => self.on_step(host, step),
            NodeOutput::Drained => self.on_drained(host),
            NodeOutput::Dial(source) => self.dial(host, &source.peer.name),
            NodeOutput::Close(link, _) => self.close(link),
            NodeOutput::Span(job) => self.queue_span(host, job),
            NodeOutput::Storage(medium, job) => self.begin_job(host, medium, job),
            NodeOutput::OpenGate(attempt, link, gate) => drop(process.gates.insert(attempt, (link, *gate))),
            NodeOutput::MoveGate(attempt, link) => _ = process.gates.entry(attempt).and_modify(|gate| gate.0 = link),
            NodeOutput::CloseGate(attempt) => drop(process.gates.remove(&attempt)),
            NodeOutput::ReadGate(attempt) => {
                let stands = process.gates[&attempt].1.stands().clone();
                process.machine.feed(self.now, NodeInput::Stands(attempt, stands));
            }
            NodeOutput::Digest(blocks) => {
                process.machine.feed(self.now, NodeInput::Digested(blocks.into_iter().map(|block| (block, 0)).collect()));
            }
            NodeOutput::Refused(_) | NodeOutput::Exit => self.kill(host),
            // A span counts as sent at once, so none can be stopped. Steps do not run beside loads, so layers are never limited.
            NodeOutput::StopSpans(_) | NodeOutput::LimitLayers(_) => {}
            // There is no KV memory whose pages could be mapped.
            NodeOutput::Pages(_) => {}
            NodeOutput::StorageFault(_) => {}
            NodeOutput::Note(_) | NodeOutput::StorageHealth(..) | NodeOutput::Replicas(..) | NodeOutput::Greet(..) => {}
            other => unreachable!("no simulated node asks for {other:?}"),
        }
    }

    fn on_step(&mut self, host: usize, step: StepInput) {
        let Host { process: Some(process), stats, pool, .. } = &mut self.hosts[host] else { return };
        let work = process.engine.work(&step.rows, stats);
        if pool.parallel.data > 1 {
            return self.await_round(host, step, work);
        }
        let times = process.engine.submit(self.now, (&step, work), &self.setup, stats);
        self.schedule_step(host, &step, times);
    }

    /// The reports of a step that the engine has taken.
    pub(crate) fn schedule_step(&mut self, host: usize, step: &StepInput, (begins, ends): (Time, Time)) {
        let Host { process: Some(process), pool, .. } = &mut self.hosts[host] else { return };
        let sends = step.rows.iter().any(|row| process.machine.is_leaving(row.attempt));
        let layers = self.setup.model.layout.layers;
        if !sends {
            process.engine.in_flight.back_mut().into_iter().for_each(|step| step.next_layer = layers);
        } else if pool.parallel.pipeline == 1 {
            for group in 1..LAYER_GROUPS {
                let at = begins.after(ends.since(begins) * u64::from(group) / u64::from(LAYER_GROUPS));
                self.schedule(at, host, NodeEvent::Layers(layers * group / LAYER_GROUPS));
            }
        }
        self.schedule(ends, host, NodeEvent::Stepped);
    }

    fn report_layers(&mut self, host: usize, end: u16) {
        let Some(step) = self.hosts[host].process.as_mut().and_then(|process| process.engine.in_flight.front_mut()) else { return };
        (std::mem::replace(&mut step.next_layer, end)..end).for_each(|layer| self.feed(host, NodeInput::Layer(layer)));
    }

    fn finish_step(&mut self, host: usize) {
        self.report_layers(host, self.setup.model.layout.layers);
        let Some(step) = self.hosts[host].process.as_mut().and_then(|process| process.engine.in_flight.pop_front()) else { return };
        self.feed(host, NodeInput::Stepped { result: Ok(step.output), elapsed_us: self.now.since(step.submitted) });
    }
}
