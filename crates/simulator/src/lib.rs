//! A GPU cluster in virtual time, for `millload simulate` and `millload size`.
//!
//! Every decision is the product's: `millrace_scheduler::node` schedules, caches and transfers, and `millrace_control` admits, routes and
//! migrates. This crate is only their driver. It gives steps a duration (`engine`), links and storage a bandwidth (`network`, `storage`),
//! and drives the machines of nodes (`node`) and coordinators (`coordinator`). There are no KV bytes and no Raft.
//! Runs are deterministic. `tests/sim` drives the same machines with faults and real bytes, to find bugs instead of times.

mod coordinator;
mod drafts;
mod engine;
mod events;
mod group;
mod idle;
mod memory;
mod network;
mod node;
mod setup;
mod storage;
#[cfg(test)]
mod tests;
mod zones;

use std::collections::VecDeque;
use std::time::Instant;

pub use drafts::Drafts;
pub use drafts::ending_at;
pub use memory::PoolBytes;
use millrace_cluster::cluster::{Command, Entry, NodeState};
use millrace_control::gateway::Gateway;
use millrace_control::types::Output;
use millrace_scheduler::node::NodeInput;
use millrace_types::ids::Time;
use millrace_types::message::Role;
use millrace_types::speculate::SpeculationStats;
pub use setup::{Pool, Setup, SetupError};
pub use zones::Zones;

use crate::coordinator::Coordinator;
use crate::events::{Event, Next, Queue};
use crate::network::Network;
use crate::node::Host;

/// The nodes join during this time, before the clock that callers see begins.
const STARTUP_US: u64 = 2_000_000;

/// One cluster. Submit requests, and call [`Self::run_until`] to let time pass.
pub struct Simulator {
    setup: Setup,
    now: Time,
    queue: Queue,
    idle: idle::Idle,
    hosts: Vec<Host>,
    /// Hosts that have had an input since their last turn.
    due: Vec<usize>,
    network: Network,
    shared: storage::SharedFiles,
    /// What [`Time`] 0 is for the coordinators. Only differences matter.
    base: Instant,
    coordinators: Vec<Coordinator>,
    /// The one that gets the next request.
    rotation: millrace_control::rotation::Rotation,
    /// For clients, with the numbers of their requests.
    outputs: VecDeque<(u64, Output)>,
}

/// What an operator or a failure does to a node.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fault {
    /// The process ends at once.
    Kill,
    /// It gets SIGTERM.
    Terminate,
    /// A new process starts with empty caches, unless one runs.
    Start,
    /// `millctl nodes cordon`, `drain` or `uncordon`.
    SetState(NodeState),
}

/// What a node has done since the start.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct NodeStats {
    /// `prefill-1`, `decode-1` and so on.
    pub name: String,
    /// Time in which its GPUs computed.
    pub busy_us: u64,
    /// Engine steps.
    pub steps: u64,
    /// Prompt tokens computed.
    pub prefill_tokens: u64,
    /// Tokens decoded.
    pub decode_tokens: u64,
    /// KV sent to other nodes.
    pub sent_bytes: u64,
    /// The part of it that went to other zones.
    pub cross_zone_bytes: u64,
    /// KV received from other nodes.
    pub received_bytes: u64,
    /// Time in which its link sent KV.
    pub send_us: u64,
    /// Time in which its link received KV.
    pub receive_us: u64,
    /// KV read from its disk and from shared storage.
    pub read_bytes: u64,
    /// The time of those reads.
    pub read_us: u64,
    /// KV written to its disk.
    pub disk_written_bytes: u64,
    /// The sliding windows or recurrent states that its disk holds now.
    pub disk_window_bytes: u64,
    /// KV written to shared storage.
    pub shared_written_bytes: u64,
    /// Preemptions in its current process.
    pub preemptions: u64,
    /// The drafts of its current process.
    pub speculation: SpeculationStats,
}

impl Simulator {
    /// Starts the cluster and lets its nodes join.
    ///
    /// # Errors
    /// The model does not fit, or a setting is invalid.
    pub fn new(setup: Setup) -> Result<Self, SetupError> {
        let mut hosts = Vec::new();
        for (role, pool) in [(Role::Prefill, &setup.prefill), (Role::Decode, &setup.decode)] {
            if pool.device > setup.other_devices.len() {
                return Err(SetupError(format!("the {} pool names GPU kind {}, which is not given", role.as_str(), pool.device)));
            }
            if pool.replicas > 0 {
                let blocks = setup.blocks(pool)?;
                let shape = setup.shape(&Pool { step_tokens: blocks.limits.step_tokens, ..*pool });
                let ranks = (1..=pool.replicas).flat_map(|number| (0..pool.parallel.data).map(move |rank| (number, rank)));
                hosts.extend(ranks.map(|place| Host::new(role, place, *pool, blocks, shape.clone())));
            }
        }
        setup.check_size(&hosts)?;
        setup.zones.assign(&mut hosts)?;
        let base = Instant::now();
        let mut simulator = Self {
            now: Time(0),
            queue: Queue::default(),
            idle: idle::Idle::default(),
            due: Vec::new(),
            network: Network::new(hosts.len()),
            shared: storage::SharedFiles::default(),
            base,
            coordinators: coordinator::start(&setup, base)?,
            rotation: Default::default(),
            outputs: VecDeque::new(),
            hosts,
            setup,
        };
        (0..simulator.hosts.len()).for_each(|host| simulator.start(host));
        simulator.run_until(0);
        simulator.idle.disturb(simulator.now);
        Ok(simulator)
    }

    /// Tokens of a prompt and its answer, at most.
    #[must_use]
    pub const fn context_tokens(&self) -> usize {
        self.setup.model.spec.max_positions
    }

    /// Whether the model has sliding windows or recurrent layers, so that a gateway sends breakpoints.
    #[must_use]
    pub fn keeps_states(&self) -> bool {
        self.hosts.iter().filter_map(|host| host.process.as_ref()).any(|process| process.storage.has_windows())
    }

    /// Microseconds since the cluster became ready.
    #[must_use]
    pub const fn now_us(&self) -> u64 {
        self.now.0.saturating_sub(STARTUP_US)
    }

    /// Runs until a client gets an output, which is returned with its request's number, or else until `until_us`.
    pub fn run_until(&mut self, until_us: u64) -> Option<(u64, Output)> {
        let until = Time(until_us.saturating_add(STARTUP_US));
        loop {
            if let Some(output) = self.outputs.pop_front() {
                return Some(output);
            }
            // A process takes all that has arrived before it has a turn.
            if !self.due.is_empty() && self.queue.next_time().is_none_or(|next| next > self.now) {
                while let Some(host) = self.due.pop() {
                    self.turn(host);
                }
            }
            self.skip_idle_time(until);
            let Some((now, next)) = self.queue.pop(until) else {
                self.now = self.now.max(until);
                return None;
            };
            self.now = now;
            match next {
                Next::Frame(delivery) => self.deliver(delivery),
                Next::Event(event) => self.handle(event),
            }
        }
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Node(process, event) if self.is_alive(process) => self.on_node_event(process.host, event),
            Event::Node(..) => {}
            Event::Frame(delivery) => self.deliver(*delivery),
            Event::Stream(stream) => self.stream_ends(stream),
            Event::Coordinator(at) => self.on_coordinator_timer(at),
        }
    }

    /// Applies a fault to the node of this name, or to its data-parallel group. False if there is none.
    pub fn inject(&mut self, node: &str, fault: Fault) -> bool {
        let Some(host) = self.hosts.iter().position(|host| host.stats.name == node) else { return false };
        self.idle.disturb(self.now);
        self.group(host).for_each(|host| self.inject_into(host, fault));
        true
    }

    fn inject_into(&mut self, host: usize, fault: Fault) {
        match fault {
            Fault::Kill => self.kill(host),
            Fault::Terminate => self.feed(host, NodeInput::Stop),
            Fault::Start => self.start(host),
            Fault::SetState(state) => {
                let node = self.gateway().cluster.read().node_named(&self.hosts[host].stats.name).map(|node| node.node);
                if let Some(node) = node {
                    self.coordinators[0].machine.commit(&Entry::Command(Command::SetState { node, state }));
                }
            }
        }
    }

    /// The first coordinator's rules and the applied state.
    #[must_use]
    pub const fn gateway(&self) -> &Gateway {
        self.coordinators.as_slice()[0].machine.gateway()
    }

    /// The rules of each coordinator.
    pub fn gateways(&self) -> impl Iterator<Item = &Gateway> {
        self.coordinators.iter().map(|coordinator| coordinator.machine.gateway())
    }

    /// One for each node, prefill nodes first.
    #[must_use]
    pub fn node_stats(&self) -> Vec<NodeStats> {
        let stats = |host: &Host| {
            let batch = host.process.as_ref().map(|process| process.machine.batch());
            let (preemptions, speculation) =
                batch.map(|batch| (batch.stats().preemptions, batch.speculation_stats())).unwrap_or_default();
            let disk_window_bytes = host.process.as_ref().map_or(0, |process| process.storage.disk_window_bytes());
            NodeStats { preemptions, speculation, disk_window_bytes, ..host.stats.clone() }
        };
        self.hosts.iter().map(stats).collect()
    }
}
