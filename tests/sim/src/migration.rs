//! Worlds with a script for a live migration, and the checks of those in every world.
//!
//! I20: an undisturbed live migration computes nothing again and counts as no fault, and its sequence decodes during the copy.
//! I2 and I4 check the tokens, whoever dies meanwhile.

use millrace_cluster::cluster::{NodeState, Setting};
use millrace_types::ids::{AttemptId, TokenId};
use millrace_types::layout::KvLayout;
use millrace_types::message::{Frame, Migration, ModelIdentity, StepTimes};

use crate::event::{Act, Client, Event, Host, ReplicaEvent};
use crate::gateway::{End, client};
use crate::memory::RESERVED_TOKENS;
use crate::plan::{Faults, Plan, REPLICAS};
use crate::random::Random;
use crate::replica::Asked;
use crate::storage::Storage;
use crate::world::{Repeat, World};

const DECODE_HOSTS: [Host; 2] = [REPLICAS + 2, REPLICAS + 3];
const WARM_UP_US: u64 = 3_000_000;
const BUDGET_US: u64 = 20_000_000;
const ANSWER_TOKENS: u32 = 200;

/// What a node has just done for a migrating sequence.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Stage {
    /// The source has asked for a target.
    Next,
    /// It has begun a round.
    Offered,
    /// It sends blocks.
    Copying,
    /// The target has ended a round.
    Copied,
    /// The sequence has paused.
    Paused,
    /// The next attempt has opened its KV transfer.
    Opened,
    /// Its manifest has left.
    Sent,
    /// The target has verified it.
    Received,
}

impl Stage {
    /// In their order.
    pub const ALL: [Self; 8] =
        [Self::Next, Self::Offered, Self::Copying, Self::Copied, Self::Paused, Self::Opened, Self::Sent, Self::Received];
}

/// Who takes part in a migration.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Party {
    /// The node that the sequence leaves.
    Source,
    /// The node that it moves to.
    Target,
    /// Its gateway.
    Gateway,
}

impl Party {
    /// Each of them.
    pub const ALL: [Self; 3] = [Self::Source, Self::Target, Self::Gateway];
}

/// What such a world has seen of its migrations.
#[derive(Debug, Default)]
pub(crate) struct Migrations {
    /// A fetch does not name its request, so [`Stage::Copying`] has client 0.
    stages: Vec<(Stage, Client)>,
    /// Tokens that attempts after the first have computed before their first token.
    recomputed: Vec<(Client, u32)>,
    /// A node whose reports say that it misses the TPOT SLO.
    slow: Option<Host>,
}

impl Migrations {
    fn clients(&self, stage: Stage) -> Vec<Client> {
        self.stages.iter().filter(|(own, _)| *own == stage).map(|(_, client)| *client).collect()
    }
}

/// Drains a node under a long answer, and returns the tokens that the client got during the copy.
///
/// # Panics
/// When an invariant does not hold.
#[must_use]
pub fn run_drain(seed: u64) -> usize {
    let _repeat = Repeat(format!("--migration --seed {seed}"));
    let (mut world, client, source) = World::decoding(seed, false);
    world.drain_node(source, seed);
    world.await_stage(Stage::Offered, client);
    let before = world.gateway.requests[&client].delivered();
    world.await_stage(Stage::Paused, client);
    let during = world.gateway.requests[&client].delivered() - before;
    world.assert_moved_live(client, source);
    during
}

/// Kills one party of a drain's migration at one stage.
///
/// # Panics
/// When the answer is not whole, or an invariant does not hold.
pub fn run_kill(seed: u64, stage: Stage, party: Party) {
    let _repeat = Repeat(format!("--migration --seed {seed}"));
    let (mut world, client, source) = World::decoding(seed, false);
    world.drain_node(source, seed);
    world.await_stage(stage, if stage == Stage::Copying { 0 } else { client });
    world.crash(match party {
        Party::Source => source,
        Party::Target => other(source),
        Party::Gateway => world.gateway.requests[&client].home,
    });
    world.finish(&[client]);
    let request = &world.gateway.requests[&client];
    let is_copying = Stage::ALL[..4].contains(&stage) && stage != Stage::Copied;
    assert!(
        party != Party::Target || !is_copying || request.faults() == 0,
        "I20: a copy that failed at {stage:?} ended its attempt"
    );
}

/// A sequence leaves a node that misses the TPOT SLO.
///
/// # Panics
/// When it does not move live.
pub fn run_relief(seed: u64) {
    let _repeat = Repeat(format!("--migration --seed {seed}"));
    let (mut world, client, source) = World::decoding(seed, true);
    world.migrations().slow = Some(source);
    world.assert_moved_live(client, source);
}

/// A node gets SIGTERM under four sequences, and is killed when two have moved.
///
/// # Panics
/// When those are not the longest.
pub fn run_deadline(seed: u64) {
    let _repeat = Repeat(format!("--migration --seed {seed}"));
    let (mut world, source) = (World::quiet(seed, false), DECODE_HOSTS[0]);
    let clients = world.ask_on(source, &[150, 450, 50, 300]);
    let longest_first = [1, 3, 0, 2].map(|at| clients[at]);
    world.stop(source);
    longest_first[..2].iter().for_each(|client| world.await_stage(Stage::Received, *client));
    world.crash(source);
    world.finish(&clients);
    let turns = world.migrations().clients(Stage::Next);
    assert!(longest_first.starts_with(&turns), "I20: {turns:?} had their turns, and the longest are {longest_first:?}");
    for client in &longest_first[..2] {
        assert!(world.migrations().recomputed.contains(&(*client, 1)), "I20: request {client} was computed again");
    }
}

/// Drains a node under five long answers while the other has rows for two. Returns the longest stall.
///
/// # Panics
/// When a stream stands still, or an invariant does not hold.
#[must_use]
pub fn run_full_target(seed: u64) -> String {
    let _repeat = Repeat(format!("--migration --seed {seed}"));
    // The pool holds a whole sequence for each row, so none is preempted.
    let (mut world, [source, target]) = (World::quiet_with_slots(seed, 1201), DECODE_HOSTS);
    let mut clients = world.ask_for_on(target, &[20; 6], 380);
    clients.extend(world.ask_for_on(source, &[20; 5], 380));
    world.stalls.stall_max_us = Some(500_000);
    world.set_state(source, NodeState::Draining);
    world.finish(&clients);
    assert!(!world.migrations().clients(Stage::Received).is_empty(), "I20: no sequence took a free row");
    assert!(world.stalls.longest_us <= 500_000, "I21: a stream stood still for {} us", world.stalls.longest_us);
    format!("the longest stall took {} us", world.stalls.longest_us)
}

/// Runs an ordinary world with all its faults, with longer answers and frequent drains. Returns how many sequences paused.
///
/// # Panics
/// When an invariant does not hold.
#[must_use]
pub fn run_faults(seed: u64, steps: u64) -> usize {
    let _repeat = Repeat(format!("--migration --seed {seed} --steps {steps}"));
    let mut random = Random::new(seed);
    let mut plan = Plan::draw(&mut random);
    let answer_max = u64::from(plan.slots) * u64::from(plan.model.layout.block_tokens) / 2 - 1;
    (plan.answer_tokens, plan.prompt_tokens.1) = ((1, answer_max.min(60)), plan.prompt_tokens.1.min(answer_max));
    (plan.layer_us, plan.live_max, plan.window) = ((1_000, 4_000), 4, seed.is_multiple_of(3).then_some(6));
    (plan.eos, plan.budget_us) = (Vec::new(), (5_000_000, 20_000_000));
    let mut world = World::of_plan(plan, random, false);
    world.migrations = Some(Migrations::default());
    if seed % 3 == 1 {
        world.storage = Some(Storage::draw(&world.plan, REPLICAS..world.hosts.len(), &mut world.random));
    }
    while world.events < steps {
        let (host, drained_us) = (world.random.pick(&DECODE_HOSTS), world.random.between((20_000, 400_000)));
        world.set_state(host, NodeState::Draining);
        world.schedule(drained_us, Event::SetState(host, NodeState::Up));
        world.run_for(drained_us + 200_000);
    }
    world.become_calm();
    world.migrations().clients(Stage::Paused).len()
}

fn other(host: Host) -> Host {
    DECODE_HOSTS[usize::from(host == DECODE_HOSTS[0])]
}

impl World {
    /// A world without faults or clients. The seed decides about windows, block size, page size and each node's pipeline.
    fn quiet(seed: u64, is_elastic: bool) -> Self {
        Self::quiet_with_slots(seed, if is_elastic { 602 } else { 601 })
    }

    fn quiet_with_slots(seed: u64, slots: u32) -> Self {
        let mut random = Random::new(seed);
        let drawn = Plan::draw(&mut random);
        let block_tokens = drawn.model.layout.block_tokens.max(4);
        let layout = KvLayout { layers: 2, block_tokens, kv_heads: random.pick(&[32, 128]), head_dim: 1024, ..drawn.model.layout };
        let model = ModelIdentity { layout, ..drawn.model.clone() };
        let mut plan = Plan { model, slots, faults: Faults::NONE, ..drawn };
        (plan.batch.block_tokens, plan.batch.slots, plan.batch.fingerprint) = (block_tokens, slots, plan.model.fingerprint());
        (plan.batch.step_tokens_max, plan.batch.rows_max, plan.batch.waiting_max) = (64, 8, 8);
        (plan.delay_us, plan.task_us, plan.turn_us, plan.layer_us) = ((200, 1_000), (0, 100), (0, 150), (2_000, 3_000));
        (plan.live_max, plan.orders_us, plan.own_slo, plan.whole, plan.prioritized) = (0, 0, 0, 0, 0);
        (plan.quic, plan.rolls, plan.split_bias, plan.slo_ms) = (None, false, 100_000, 30_000);
        (plan.sync_us, plan.operator_gap_us, plan.vocab) = ((100, 1_000), (1 << 40, 1 << 40), 1000);
        (plan.request_gap_us, plan.window) = ((1 << 40, 1 << 40), (seed / 2 % 2 == 1).then_some(24));
        let mut world = Self::of_plan(plan, random, false);
        world.migrations = Some(Migrations::default());
        world.run_for(WARM_UP_US);
        world
    }

    /// Such a world with one request, and the host that decodes it.
    fn decoding(seed: u64, is_elastic: bool) -> (Self, Client, Host) {
        let (mut world, source) = (Self::quiet(seed, is_elastic), DECODE_HOSTS[0]);
        if is_elastic {
            world.tell_replica(0, ReplicaEvent::Operator(0, Asked::Write(Setting::SloTpot, 30_000)));
        }
        let client = world.ask_on(source, &[300])[0];
        let source = world.host_named(world.gateway.requests[&client].decode_node().expect("it decodes"));
        (world, client, source)
    }

    /// Sends prompts of these lengths while the other decode node is cordoned, and waits until all decode.
    fn ask_on(&mut self, host: Host, lengths: &[usize]) -> Vec<Client> {
        self.ask_for_on(host, lengths, ANSWER_TOKENS)
    }

    fn ask_for_on(&mut self, host: Host, lengths: &[usize], answer_tokens: u32) -> Vec<Client> {
        self.set_state(other(host), NodeState::Cordoned);
        self.run_for(500_000);
        let ask = |length: &usize| {
            let (mut spec, fresh) = (self.draw_request(), u64::from(self.plan.vocab - RESERVED_TOKENS));
            spec.tokens = (0..*length).map(|_| RESERVED_TOKENS + self.random.below(fresh) as TokenId).collect();
            (spec.sampling.max_new, spec.sampling.ignore_eos) = (answer_tokens, true);
            self.send_request(spec, BUDGET_US)
        };
        let clients: Vec<Client> = lengths.iter().map(ask).collect();
        while clients.iter().any(|client| self.gateway.requests[client].delivered() < 3) {
            assert!(clients.iter().all(|client| self.gateway.live.contains(client)), "one has ended before all decode");
            self.step();
        }
        self.set_state(other(host), NodeState::Up);
        self.run_for(100_000);
        self.migrations().stages.clear();
        clients
    }

    /// By SIGTERM or by an operator's command.
    fn drain_node(&mut self, host: Host, seed: u64) {
        if seed % 2 == 1 { self.stop(host) } else { self.set_state(host, NodeState::Draining) }
    }

    fn await_stage(&mut self, stage: Stage, client: Client) {
        while !self.migrations().stages.contains(&(stage, client)) {
            assert!(!self.gateway.live.is_empty(), "request {client} has ended before {stage:?}: {:?}", self.migrations);
            self.step();
        }
    }

    fn finish(&mut self, clients: &[Client]) {
        while !self.gateway.live.is_empty() {
            self.step();
        }
        self.migrations().slow = None;
        for client in clients {
            assert_eq!(self.gateway.requests[client].end, Some(End::Whole), "I20: request {client}");
        }
        self.come_to_rest_after_faults();
    }

    fn assert_moved_live(&mut self, client: Client, source: Host) {
        self.await_stage(Stage::Received, client);
        self.run_for(50_000);
        let node = self.gateway.requests[&client].decode_node().map(|name| self.host_named(name));
        assert!(node.is_some_and(|node| node != source), "I20: it decodes on {node:?}");
        self.finish(&[client]);
        assert_eq!(self.gateway.requests[&client].faults(), 0, "I20: a live migration is no fault");
        assert!(self.migrations().stages.contains(&(Stage::Copied, client)), "I20: nothing was copied ahead");
        assert_eq!(self.migrations().recomputed, [(client, 1)], "I20: only the newest token is computed");
    }

    fn migrations(&mut self) -> &mut Migrations {
        self.migrations.as_mut().expect("this world records its migrations")
    }

    /// A node does something.
    pub(crate) fn watch_migration(&mut self, host: Host, act: &Act) {
        let coverage = &mut self.gateway.placements.coverage;
        coverage.precopy_rounds += u64::from(matches!(act, Act::Send(_, Frame::Precopied(_, Some(_)))));
        coverage.live_migrations += u64::from(matches!(act, Act::Send(_, Frame::Migration(_, Migration::Paused))));
        let tokens = |attempt: &AttemptId| self.hosts[host].node()?.tokens.get(attempt).copied();
        let Some(migrations) = &mut self.migrations else { return };
        let (stage, attempt) = match act {
            Act::Span(job) if job.attempt.attempt == u16::MAX => return migrations.stages.push((Stage::Copying, 0)),
            Act::Send(_, Frame::Migration(attempt, Migration::Next)) => (Stage::Next, attempt),
            Act::Send(_, Frame::Precopy(precopy)) => (Stage::Offered, &precopy.attempt),
            Act::Send(_, Frame::Precopied(attempt, Some(_))) => (Stage::Copied, attempt),
            Act::Send(_, Frame::Migration(attempt, Migration::Paused)) => (Stage::Paused, attempt),
            Act::Send(_, Frame::OpenTransfer(open)) => (Stage::Opened, &open.assignment.ticket.attempt),
            Act::Send(_, Frame::Fin(fin)) => (Stage::Sent, &fin.attempt),
            Act::Send(_, Frame::Received { attempt }) => (Stage::Received, attempt),
            Act::Send(_, Frame::ScoredToken(scored)) if scored.token.attempt.attempt > 0 => {
                let (attempt, cached) = (scored.token.attempt, scored.token.prefill.as_ref().map(|stats| stats.cached_tokens));
                let recomputed = tokens(&attempt).zip(cached).map(|(tokens, cached)| (client(attempt.request), tokens - cached));
                return migrations.recomputed.extend(recomputed);
            }
            _ => return,
        };
        migrations.stages.push((stage, client(attempt.request)));
    }

    /// A frame arrives from `peer`. Changes the reports of the slow node.
    pub(crate) fn migration_frame(&self, peer: Option<Host>, frame: &mut Frame) {
        if let Frame::NodeReport(report) = frame
            && peer.is_some()
            && self.migrations.as_ref().is_some_and(|own| own.slow == peer)
        {
            report.work.sequences = 2;
            report.work.times = StepTimes::linear(60_000_000, 100, 25);
        }
    }
}
