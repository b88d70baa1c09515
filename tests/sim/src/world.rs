//! The world: virtual time, a queue of events, and whom each event concerns. Between two events nothing
//! happens; every machine that an event touched has asserted its invariants before the next.

use std::collections::BTreeMap;
use std::fmt::{self, Write};
use std::time::Instant;

use millrace_cluster::holders::Drift;
use millrace_types::ids::{BlockHash, Time};
use millrace_types::message::{Frame, Role};
use xxhash_rust::xxh3::Xxh3;

use crate::aborts::Aborts;
use crate::event::{Event, Host, Later, StreamEvent, StreamNo};
use crate::gateway::{self, End, Gateway};
use crate::group::Group;
use crate::invariants::Watch;
use crate::net::{Link, Stream};
use crate::operators::Operators;
use crate::placements::Coverage;
use crate::plan::{Plan, REPLICAS};
use crate::process::HostState;
use crate::quic::Quic;
use crate::random::Random;
use crate::replica::Ledger;
use crate::storage::Storage;
use crate::zones::Zones;
use millrace_types::ids::LinkNo;

/// Small worlds whose nodes have storage tiers, in thousandths.
const TIERS_CHANCE: u64 = 333;
/// Those with zones, and those with a data-parallel group if both its hosts have the newest release.
const ZONES_CHANCE: u64 = 250;
const GROUP_CHANCE: u64 = 200;

/// What to run.
#[derive(Clone, Copy, Debug)]
pub struct Options {
    /// Decides everything.
    pub seed: u64,
    /// Events before faults and clients stop.
    pub steps: u64,
    /// Print every event.
    pub trace: bool,
}

/// How a run went; it went wrong when there is none.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Outcome {
    /// The seed.
    pub seed: u64,
    /// Hash of every event's text and of the final state: equal for equal histories.
    pub trace: u64,
    /// Events.
    pub events: u64,
    /// Virtual time, microseconds.
    pub elapsed_us: u64,
    /// Requests that ended with their whole answer, at their deadline, with another error, by their client.
    pub ends: [u64; 4],
    /// Tickets that named two nodes.
    pub split: u64,
    /// Hand-overs that went on over another link, because theirs was cut.
    pub resumed: u64,
    /// Requests that went on at another gateway, because theirs was lost.
    pub moved: u64,
    /// Terms in which a replica was seen to lead, and questions of operators that were answered.
    pub leaders: u64,
    /// See `leaders`.
    pub answered: u64,
    /// Datagrams of QUIC, where that was the network, and how many were lost.
    pub datagrams: (u64, u64),
    /// Broken attempts, by reason.
    pub broken: BTreeMap<String, u64>,
    /// Reports that were changed on their way.
    pub drift_planted: u64,
    /// Caches that the index was found to disagree with, and those mended by a snapshot.
    pub drift: Drift,
}

impl fmt::Display for Outcome {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let [whole, deadline, given_up, left] = self.ends;
        write!(f, "seed {} trace {:016x}: {} events, {:.1} s; ", self.seed, self.trace, self.events, self.elapsed_us as f64 / 1e6)?;
        write!(
            f,
            "{whole} whole, {deadline} too late, {given_up} given up, {left} left; {} handed over, {} resumed, {} moved; ",
            self.split, self.resumed, self.moved
        )?;
        write!(f, "{} terms, {} asked; ", self.leaders, self.answered)?;
        if self.datagrams.0 > 0 {
            write!(f, "{} datagrams, {} lost; ", self.datagrams.0, self.datagrams.1)?;
        }
        if self.drift_planted > 0 {
            let Drift { found, repaired } = self.drift;
            write!(f, "{} reports changed, {found} drifts found, {repaired} mended; ", self.drift_planted)?;
        }
        f.write_str("broken")?;
        if self.broken.is_empty() {
            return f.write_str(" none");
        }
        self.broken.iter().try_for_each(|(why, count)| write!(f, " {count} {why},"))
    }
}

/// The text of the history, hashed and perhaps printed.
struct Trace {
    hash: Xxh3,
    line: String,
    print: bool,
}

/// Everything.
pub struct World {
    pub(crate) plan: Plan,
    pub(crate) random: Random,
    pub(crate) now: Time,
    queue: BTreeMap<(Time, u64), Event>,
    serial: u64,
    /// The last number that a link or stream was given.
    pub(crate) numbers: u64,
    pub(crate) events: u64,
    pub(crate) hosts: Vec<HostState>,
    pub(crate) links: BTreeMap<LinkNo, Link>,
    pub(crate) streams: BTreeMap<StreamNo, Stream>,
    /// Until when nothing gets from one host to another.
    pub(crate) outages: BTreeMap<(Host, Host), Time>,
    /// The network, where it is not the light one.
    pub(crate) quic: Option<Quic>,
    /// The nodes' disks and shared storage, in worlds with tiers.
    pub(crate) storage: Option<Storage>,
    /// In worlds with zones.
    pub(crate) zones: Option<Zones>,
    /// In worlds with a data-parallel group.
    pub(crate) group: Option<Group>,
    pub(crate) gateway: Gateway,
    pub(crate) operators: Operators,
    pub(crate) watch: Watch,
    pub(crate) roles: crate::roles::Roles,
    pub(crate) aborts: Aborts,
    /// Orders about caches that operators gave.
    pub(crate) orders: u64,
    pub(crate) ledger: Ledger,
    /// What [`Time`] 0 is.
    pub(crate) base: Instant,
    /// Digest of every whole block that was ever sent: the same name must always mean the same KV.
    pub(crate) truth: BTreeMap<(BlockHash, u16), u64>,
    pub(crate) calm: bool,
    /// Replicas that do not start again before the faults end.
    pub(crate) held_down: Vec<Host>,
    pub(crate) stalls: crate::stalls::Stalls,
    pub(crate) poison: Option<crate::poison::Poison>,
    /// Only in the worlds of [`crate::migration`].
    pub(crate) migrations: Option<crate::migration::Migrations>,
    pub(crate) drift_planted: u64,
    trace: Trace,
}

/// The arguments that repeat a run: said when it ends badly.
pub(crate) struct Repeat(pub String);

impl Drop for Repeat {
    fn drop(&mut self) {
        if std::thread::panicking() && !cfg!(millrace_planted) {
            eprintln!("\nrepeat with: cargo run --release --bin millrace-sim -- {}", self.0);
        }
    }
}

/// Runs one world to its end.
///
/// # Panics
/// When an invariant does not hold, or the world does not come to rest.
#[must_use]
pub fn run(options: Options) -> Outcome {
    run_with_coverage(options).0
}

/// As [`run`], and counts which admission and placement rules the world reached.
///
/// # Panics
/// As [`run`].
#[must_use]
pub fn run_with_coverage(options: Options) -> (Outcome, Coverage) {
    let _repeat = Repeat(format!("--seed {} --steps {} --trace", options.seed, options.steps));
    let mut world = World::new(options);
    world.run_to_rest(options.steps);
    let mut coverage = world.gateway.placements.coverage;
    let quarantined = Vec::from_iter(world.gateway.requests.values().filter(|request| request.end == Some(End::Quarantined)));
    assert!(
        quarantined.iter().all(|request| world.gateway.faults_of_equal_requests(request) >= 2),
        "I18: a request is blamed without two faults: {quarantined:?}"
    );
    coverage.quarantined = quarantined.len() as u64;
    coverage.storage_entries = world.ledger.storage_entries();
    (world.outcome(options.seed), coverage)
}

/// Runs one world of so many nodes, with clients and faults for so many virtual seconds. Halfway, the leader crashes together
/// with a tenth of the nodes.
///
/// # Panics
/// As [`run`].
#[must_use]
pub fn run_large(seed: u64, nodes: usize, seconds: u64) -> Outcome {
    let _repeat = Repeat(format!("--seed {seed} --nodes {nodes} --seconds {seconds}"));
    let mut random = Random::new(seed);
    let plan = Plan::large(&mut random, nodes);
    let mut world = World::of_plan(plan, random, false);
    world.run_for(seconds * 500_000);
    // The tenth is chosen around a node that is decoding, so that an attempt breaks.
    let until = world.now.after(1_000_000);
    while world.decoding_host().is_none() && world.now < until {
        world.step();
    }
    let first = world.decoding_host().map_or(REPLICAS, |host| REPLICAS + (host - REPLICAS) % 10);
    let leads = |host: &HostState| host.replica().is_some_and(|replica| replica.status().role == millrace_log::Role::Leader);
    let leader = world.hosts.iter().position(leads);
    leader.into_iter().chain((first..world.hosts.len()).step_by(10)).for_each(|host| world.crash(host));
    world.run_for(seconds * 500_000);
    world.become_calm();
    world.outcome(seed)
}

impl World {
    /// The node of a request that has only begun to decode, at a gateway that does not lead.
    fn decoding_host(&self) -> Option<Host> {
        let follows = |host: Host| self.hosts[host].replica().is_some_and(|one| one.status().role != millrace_log::Role::Leader);
        let live = self.gateway.live.iter().map(|id| &self.gateway.requests[id]);
        let mut begun = live.filter(|request| follows(request.home) && request.delivered() <= 1);
        begun.find_map(|request| request.decode_node()).map(|name| self.host_named(name))
    }

    pub(crate) fn new(options: Options) -> Self {
        let mut random = Random::new(options.seed);
        let mut world = Self::of_plan(Plan::draw(&mut random), random, options.trace);
        if world.random.chance(TIERS_CHANCE) {
            world.storage = Some(Storage::draw(&world.plan, REPLICAS..world.hosts.len(), &mut world.random));
        }
        world.group = world.random.chance(GROUP_CHANCE).then(Group::default);
        if world.random.chance(ZONES_CHANCE) {
            world.zones = Some(Zones::draw(&mut world.random, world.group.is_some()));
        }
        world
    }

    pub(crate) fn of_plan(plan: Plan, random: Random, trace: bool) -> Self {
        let host = |role: Role, number: usize| HostState::new(format!("{}-{number}", role.as_str()), role);
        let kinds = [(Role::Coordinator, REPLICAS), (Role::Prefill, plan.nodes_per_role), (Role::Decode, plan.nodes_per_role)];
        let hosts = kinds.into_iter().flat_map(|(role, count)| (0..count).map(move |n| host(role, n)));
        let hosts: Vec<_> = hosts.collect();
        let quic = plan.quic.map(|window| Quic::new(hosts.len(), window));
        let gateway = Gateway::new(plan.orders_us > 0);
        let mut world = Self {
            quic,
            hosts,
            plan,
            random,
            now: Time(0),
            queue: BTreeMap::new(),
            serial: 0,
            numbers: 0,
            events: 0,
            links: BTreeMap::new(),
            streams: BTreeMap::new(),
            outages: BTreeMap::new(),
            storage: None,
            zones: None,
            group: None,
            gateway,
            operators: Operators::default(),
            watch: Watch::default(),
            roles: BTreeMap::new(),
            aborts: Aborts::default(),
            orders: 0,
            ledger: Ledger::default(),
            base: Instant::now(),
            truth: BTreeMap::new(),
            calm: false,
            held_down: Vec::new(),
            stalls: crate::stalls::Stalls::default(),
            poison: None,
            migrations: None,
            drift_planted: 0,
            trace: Trace { hash: Xxh3::new(), line: String::new(), print: trace },
        };
        (0..world.hosts.len()).for_each(|host| world.schedule(0, Event::Start(host)));
        world.schedule(700_000, Event::Client);
        world.schedule(700_000, Event::Operator);
        world.schedule(2_000_000, Event::Fault);
        world.schedule(2_000_000, Event::Order);
        if world.plan.rolls {
            world.schedule(1_000_000, Event::Restart);
        }
        if trace {
            eprintln!("{:#?}", world.plan);
        }
        world
    }

    /// So many events with faults and clients, then rest.
    pub(crate) fn run_to_rest(&mut self, steps: u64) {
        while self.events < steps {
            self.step();
        }
        self.become_calm();
    }

    pub(crate) fn schedule(&mut self, after_us: u64, event: Event) {
        self.serial += 1;
        self.queue.insert((self.now.after(after_us), self.serial), event);
    }

    /// One event, and what the gateways want done after it.
    pub(crate) fn step(&mut self) {
        let ((time, _), event) = self.queue.pop_first().expect("replicas have turns for ever");
        self.now = time;
        if let Some(until) = self.frozen(&event) {
            return self.schedule(until.since(time), event);
        }
        if matches!(event, Event::Turn(host, life) if self.is_late(host, life)) {
            return; // nothing happens, so it is no event
        }
        self.events += 1;
        self.trace.record(time, &event);
        self.handle(event);
        self.look();
        self.look_for_stalls();
        for act in std::mem::take(&mut self.gateway.acts) {
            match act {
                gateway::Act::Send(link, message) => {
                    self.watch_gateway(&message);
                    self.send(link, false, message);
                }
                gateway::Act::After(after_us, id, event) => self.schedule(after_us, Event::Request(id, event)),
            }
        }
    }

    fn watch_gateway(&mut self, frame: &Frame) {
        match frame {
            Frame::Assignment(assignment) => {
                let ticket = &assignment.ticket;
                let prefill = self.gateway.running(ticket.attempt).map(|running| running.prefill.node);
                prefill.into_iter().for_each(|prefill| self.watch.assigned(prefill, ticket));
            }
            Frame::Cancel(attempt) => self.count_abort(*attempt),
            _ => {}
        }
    }

    /// Puts something into the history that is not an event of its own.
    pub(crate) fn note(&mut self, what: &dyn fmt::Debug) {
        self.trace.record(self.now, what);
    }

    /// Until when an event has to wait, because the process that it concerns stands still.
    fn frozen(&self, event: &Event) -> Option<Time> {
        let host = match event {
            Event::Layer(host, ..)
            | Event::Storage(host, ..)
            | Event::Acts(host, ..)
            | Event::Dial(host, ..)
            | Event::Quic(host, ..) => Some(*host),
            Event::Stream(no, StreamEvent::Opens | StreamEvent::Piece) => {
                self.streams.get(no).and_then(|stream| self.other_end(stream.job.link, stream.host)).map(|(host, _)| host)
            }
            Event::Stream(no, _) => self.streams.get(no).map(|stream| stream.host),
            Event::Request(id, _) => Some(self.gateway.requests[id].home),
            _ => None,
        };
        host.map(|host| self.hosts[host].paused).filter(|until| self.now < *until)
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Turn(host, life) => self.turn(host, life),
            Event::Acts(host, life, Later(acts)) => self.acts(host, life, acts),
            Event::Layer(host, life, layer) => self.compute(host, life, layer),
            Event::Storage(host, life, task) => self.storage_task(host, life, task),
            Event::Arrives { link, to_dialler, message } => self.arrives(link, to_dialler, message.0),
            Event::Notices { link, dialler } => self.notices(link, dialler),
            Event::Dial(host, life, to) => self.dial(host, life, to),
            Event::Unreached(host, life, to) => self.unreached(host, life, to),
            Event::Stream(no, event) => self.stream(no, event),
            Event::Quic(host, life, event) => self.quic_event(host, life, event),
            Event::Client => self.client(),
            Event::Request(id, event) => self.request(id, event),
            Event::Operator => self.operator(),
            Event::Order => self.order(),
            Event::Fault => self.fault(),
            Event::Room(host) => self.hosts[host].disk.free(),
            Event::SetState(host, state) => self.set_state(host, state),
            Event::Start(host) if self.held_down.contains(&host) && !self.calm => {}
            Event::Start(host) => self.start(host),
            Event::Exit(host, life) if self.lives((host, life)) => self.crash(host),
            Event::Exit(..) => {}
            Event::Restart => self.restart_next(),
        }
    }

    fn outcome(mut self, seed: u64) -> Outcome {
        let (state, drift) = {
            let replica = self.hosts[0].replica().expect("a world at rest has all its replicas");
            let cluster = replica.cluster();
            (cluster.snapshot(), cluster.holders().drift())
        };
        self.trace.hash.update(&state);
        let count = |end| self.gateway.requests.values().filter(|r| r.end == Some(end)).count() as u64;
        let errors = count(End::GivenUp) + count(End::Refused) + count(End::Quarantined);
        let (forgotten, gaps) = (self.watch.forgotten, self.ledger.gaps());
        assert!(gaps == 0 || forgotten > 0, "I6: {gaps} reports do not build on what the index has, and none was lost");
        assert!(
            drift.found == 0 || self.drift_planted + forgotten > 0,
            "I6: {} caches differ from the index by themselves",
            drift.found
        );
        Outcome {
            drift_planted: self.drift_planted,
            drift,
            seed,
            trace: self.trace.hash.digest(),
            events: self.events,
            elapsed_us: self.now.0,
            ends: [count(End::Whole), count(End::Deadline), errors, count(End::ClientLeft)],
            split: self.gateway.split,
            resumed: self.watch.resumed,
            moved: self.gateway.moved,
            leaders: self.watch.leaders.len() as u64,
            answered: self.operators.answered(),
            datagrams: self.quic.as_ref().map_or((0, 0), |quic| (quic.sent, quic.lost)),
            broken: self.gateway.broken,
        }
    }
}

impl Trace {
    fn record(&mut self, time: Time, event: &dyn fmt::Debug) {
        self.line.clear();
        writeln!(self.line, "{time} {event:?}").expect("a string takes all");
        self.hash.update(self.line.as_bytes());
        if self.print {
            eprint!("{}", self.line);
        }
    }
}
