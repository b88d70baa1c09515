//! Worlds whose only fault is a request that ends every node that computes it, or a run of lost nodes for which no request is to blame.
//!
//! I18: such a request ends at most two nodes, or three if they vanish without a word while it decodes. Every gateway then refuses it,
//! and no other request is refused or given up.

use millrace_control::drive::Request as Machine;
use millrace_control::types::SubmitError;
use millrace_types::engine::StepInput;
use millrace_types::ids::{RequestId, TokenId};

use crate::event::{Client, Event, Host, Life};
use crate::gateway::{End, client};
use crate::memory::RESERVED_TOKENS;
use crate::plan::{Faults, Plan, REPLICAS};
use crate::random::Random;
use crate::world::{Repeat, World};

const NODES: usize = 8;
/// Until the cluster is busy, and the time that the client of the request under test waits, microseconds.
const WARM_UP_US: u64 = 3_000_000;
const BUDGET_US: u64 = 120_000_000;
/// Nodes that are lost in a row under one request. One more would use up its attempts.
const LOSSES: usize = 3;

/// The request that ends nodes.
#[derive(Debug)]
pub(crate) struct Poison {
    client: Client,
    /// A step that reaches this position of it is fatal.
    position: u32,
    /// The engine blocks, so the step deadline ends the node. Otherwise the process is gone at once.
    blocks: bool,
    victims: Vec<(Host, Life)>,
}

/// What a world of [`run`] came to.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct PoisonOutcome {
    /// Nodes that the request ended.
    pub victims: usize,
    /// Other requests that lost a node.
    pub bystanders: usize,
}

/// Runs one world with a request that ends its nodes. The seed decides how and when it does.
///
/// # Panics
/// When an invariant does not hold.
#[must_use]
pub fn run(seed: u64) -> PoisonOutcome {
    run_in(seed, true)
}

/// The same after two of the three replicas have crashed, so that the log confirms no death.
///
/// # Panics
/// When an invariant does not hold.
#[must_use]
pub fn run_without_quorum(seed: u64) -> PoisonOutcome {
    run_in(seed, false)
}

fn run_in(seed: u64, has_quorum: bool) -> PoisonOutcome {
    let _repeat = Repeat(format!("--poison --seed {seed}"));
    let (mut world, blocks, decodes) = (World::busy(seed), seed % 2 == 1, seed / 2 % 2 == 1);
    if !has_quorum {
        world.plan.request_gap_us = (0, 200_000);
        world.lose_quorum(seed as Host % REPLICAS);
        world.run_for(WARM_UP_US);
    }
    let client = world.ask_long();
    let position = world.gateway.requests[&client].spec().tokens.len() as u32 + if decodes { 2 } else { 0 };
    world.poison = Some(Poison { client, position, blocks, victims: Vec::new() });
    while world.gateway.live.contains(&client) {
        world.step();
    }
    let victims = world.poison.as_ref().map_or(0, |poison| poison.victims.len());
    assert_eq!(world.gateway.requests[&client].end, Some(End::Quarantined), "I18: it has ended {victims} nodes");
    assert_eq!(victims, if decodes && !blocks { 3 } else { 2 }, "I18: nodes that it has ended");
    (0..REPLICAS).filter(|host| !world.held_down.contains(host)).for_each(|host| world.check_refusal(client, host));
    world.become_calm();
    world.check_others(Some(client));
    PoisonOutcome { victims, bystanders: world.gateway.requests.values().filter(|request| request.faults() > 0).count() - 1 }
}

/// Runs one world in which the node of a request is lost again and again: with notice at any moment, or without while it decodes.
///
/// # Panics
/// When a request is blamed.
pub fn run_losses(seed: u64) {
    let _repeat = Repeat(format!("--poison --seed {seed}"));
    let (mut world, gives_notice) = (World::busy(seed), seed % 2 == 1);
    let client = world.ask_long();
    for _ in 0..LOSSES {
        let Some(host) = world.await_node_of(client, !gives_notice) else { break };
        if gives_notice {
            world.stop(host);
            world.hosts[host].node_mut().into_iter().for_each(|node| node.is_blocked = true);
            world.run_for(500_000);
        }
        world.crash(host);
        world.run_for(1);
    }
    world.become_calm();
    world.check_others(None);
}

impl World {
    fn busy(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let large = Plan::large(&mut random, NODES);
        let plan = Plan { faults: Faults::NONE, orders_us: 0, own_slo: 0, shared: 0, system_prompt: 0, rolls: false, ..large };
        let mut world = Self::of_plan(Plan { request_gap_us: (0, 5_000), live_max: 3 * NODES, ..plan }, random, false);
        world.run_for(WARM_UP_US);
        world
    }

    /// A request with the longest prompt that leaves room for several tokens.
    fn ask_long(&mut self) -> Client {
        let (mut spec, pool_tokens) = (self.draw_request(), self.plan.slots * u32::from(self.plan.model.layout.block_tokens));
        let fresh = u64::from(self.plan.vocab - RESERVED_TOKENS);
        spec.tokens = (0..(pool_tokens / 2).min(40)).map(|_| RESERVED_TOKENS + self.random.below(fresh) as TokenId).collect();
        (spec.sampling.max_new, spec.sampling.ignore_eos, spec.options.logits) =
            ((pool_tokens / 2 - 1).min(30), true, Default::default());
        self.send_request(spec, BUDGET_US)
    }

    /// The host on which a request waits for its next token, once there is one; `None` when it has ended.
    fn await_node_of(&mut self, client: Client, must_decode: bool) -> Option<Host> {
        let before = self.gateway.requests[&client].delivered();
        while self.gateway.live.contains(&client) {
            let request = &self.gateway.requests[&client];
            let awaited = request.awaited_node().filter(|_| !must_decode || request.delivered() >= before + 3);
            if let Some(host) = awaited.map(|name| self.host_named(name)).filter(|host| self.hosts[*host].node().is_some()) {
                return Some(host);
            }
            self.step();
        }
        None
    }

    /// Whether the step that an engine is computing is fatal. The node is then blocked or gone.
    pub(crate) fn is_poisoned(&mut self, host: Host, life: Life) -> bool {
        let (Some(poison), Some(node)) = (&mut self.poison, self.hosts[host].node_mut()) else { return false };
        let is_fatal = |step: &StepInput| {
            step.rows.iter().any(|row| client(row.attempt.request) == poison.client && row.end() >= poison.position)
        };
        if !node.current_step().is_some_and(is_fatal) {
            return false;
        }
        poison.victims.push((host, life));
        node.is_blocked = true;
        if !poison.blocks {
            self.schedule(0, Event::Exit(host, life));
        }
        true
    }

    fn check_refusal(&self, client: Client, host: Host) {
        let desk = self.desk(host).expect("no gateway fails in this world");
        let mut spec = self.gateway.requests[&client].spec().clone();
        spec.sampling.seed += 1;
        let again = Machine::submit(desk.clock, desk.replica.gateway.clone(), RequestId(u128::MAX), spec, &mut ());
        assert!(
            matches!(&again, Err(SubmitError::Invalid(why) | SubmitError::Suspended(why)) if why.contains("quarantined")),
            "I18: a retry gets {again:?}"
        );
    }

    fn check_others(&self, culprit: Option<Client>) {
        for (id, request) in self.gateway.requests.iter().filter(|(id, _)| Some(**id) != culprit) {
            // Two nodes that are lost by chance before a request's first token look as if it had ended them.
            let looks_guilty = culprit.is_none() && request.delivered() == 0 && request.faults() >= 2;
            let is_right = match request.end {
                Some(End::Whole | End::Deadline | End::Refused) => true,
                Some(End::Quarantined) => looks_guilty,
                _ => false,
            };
            assert!(is_right, "I18: request {id}: {request:?}");
        }
    }
}
