//! Worlds with long sessions and full pools, which check I22: no hit is missed.
//!
//! - A request computes a block that a tier within its reach held only for a reason that its node states and that the world confirms.
//! - No block of a finished history is lost while storage has room and works.
//!
//! The nodes, links and storage are those of [`super`], without its random faults. `shape` draws the sizes and rates, `workload` sends
//! the requests, and `incidents` makes one thing go wrong at a time. `truth` notes where each block is and what each step computes,
//! and `causes` says why a block was computed. `explanations` checks I23: what a gateway says of that is true.

mod causes;
mod explanations;
mod files;
mod incidents;
mod shape;
mod truth;
mod workload;

use std::collections::BTreeMap;
use std::fmt;

use millrace_core::ids::{AttemptId, Time};
use millrace_core::message::{FetchRequest, Frame, Message};
use millrace_core::node::NodeInput;

use self::causes::describe;
use self::explanations::Explainer;
use self::incidents::{Incidents, Trouble};
use self::shape::Shape;
use self::truth::{Ledger, Request};
use self::workload::Session;
use super::{Event, HOSTS, World};
use crate::event::Host;
use crate::random::Random;
use crate::world::Repeat;

/// Requests and incidents begin for this long.
const BUSY_US: u64 = 120_000_000;
/// After that, the requests and then the nodes have this long to end.
const END_US: u64 = 600_000_000;

/// How often a run reached each situation, by its name. The invariant says nothing unless runs get there.
#[derive(Clone, Default, PartialEq, Eq)]
pub struct Reached(BTreeMap<String, u64>);

impl Reached {
    /// The count of a situation.
    #[must_use]
    pub fn of(&self, situation: &str) -> u64 {
        self.0.get(situation).copied().unwrap_or(0)
    }

    /// Adds the counts of another run.
    pub fn merge(&mut self, other: &Self) {
        for (situation, count) in &other.0 {
            self.add(situation, *count);
        }
    }

    fn add(&mut self, situation: &str, count: u64) {
        if count > 0 {
            *self.0.entry(situation.to_owned()).or_default() += count;
        }
    }
}

impl fmt::Debug for Reached {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.0.fmt(f)
    }
}

/// What clients and operators do.
enum Action {
    /// The next turn of a session.
    Turn(usize),
    /// A request that continues a part of a session's history on another node.
    Branch(usize),
    /// Prompts that take almost all of one pool at once.
    Burst,
    /// Choose the next incident.
    Prepare,
    /// Begin it, with the load of this request if it is aimed at one.
    Strike(Option<AttemptId>),
    /// End it.
    Relent,
    /// The cluster has had time to recover from it.
    Recovered,
}

struct Histories {
    world: World,
    shape: Shape,
    agenda: BTreeMap<(Time, u64), Action>,
    sessions: Vec<Session>,
    /// The number of the last request.
    client: u64,
    /// The requests that have not ended.
    requests: BTreeMap<AttemptId, Request>,
    ledger: Ledger,
    explainer: Explainer,
    incidents: Incidents,
    /// Nodes that stop now do not start again.
    is_closing: bool,
    reached: Reached,
    prints_trace: bool,
}

/// Runs the world of a seed, and stops its nodes. With `trace` it prints each request and incident.
///
/// # Panics
/// When an invariant breaks.
#[must_use]
pub fn run(seed: u64, trace: bool) -> Reached {
    let _repeat = Repeat(format!("--histories --seed {seed} --trace"));
    let mut histories = Histories::new(seed, trace);
    histories.begin();
    histories.run_until(|histories| histories.is_late() && histories.requests.is_empty() && histories.incidents.is_quiet());
    histories.is_closing = true;
    for host in 0..HOSTS.len() {
        histories.world.tell(host, NodeInput::Stop);
    }
    histories.run_until(|histories| histories.world.hosts.iter().all(|place| place.node.is_none()));
    histories.check_nothing_is_lost();
    histories.into_reached()
}

impl Histories {
    fn new(seed: u64, prints_trace: bool) -> Self {
        let mut random = Random::new(seed);
        let shape = Shape::draw(seed, &mut random);
        let plan = shape.plan(&mut random);
        let storage = files::storage(&shape, &plan, &mut random);
        let mut world = World::of_plan(plan, storage, random);
        world.hardware = shape.hardware();
        world.calm = true;
        world.reports_cache_use = true;
        Self {
            world,
            shape,
            agenda: BTreeMap::new(),
            sessions: Vec::new(),
            client: 0,
            requests: BTreeMap::new(),
            ledger: Ledger::default(),
            explainer: Explainer::default(),
            incidents: Incidents::default(),
            is_closing: false,
            reached: Reached::default(),
            prints_trace,
        }
    }

    fn begin(&mut self) {
        self.trace(format_args!("{:#?}", self.shape));
        for host in 0..HOSTS.len() {
            self.world.start(host);
        }
        self.run_until(|histories| histories.ready_hosts().len() == HOSTS.len());
        self.begin_workload();
        self.schedule(15_000_000, Action::Prepare);
    }

    fn into_reached(mut self) -> Reached {
        let hits = self.world.reached.hits;
        self.reached.add("tokens from disk", hits.disk);
        self.reached.add("tokens from shared storage", hits.shared);
        self.reached.add("tokens forwarded by a decode node", hits.forwarded);
        self.reached.add("tokens from a peer", hits.peer);
        if self.shape.device_blocks.is_some() {
            self.reached.add("tokens loaded for a device", hits.disk + hits.shared + hits.peer);
        }
        self.reached
    }

    fn trace(&self, what: fmt::Arguments<'_>) {
        if self.prints_trace {
            eprintln!("{:9.3} {what}", self.world.now.0 as f64 / 1e6);
        }
    }

    fn is_late(&self) -> bool {
        self.world.now.0 >= BUSY_US
    }

    /// The hosts whose nodes take requests.
    fn ready_hosts(&self) -> Vec<Host> {
        let is_ready = |host: &Host| self.world.hosts[*host].node.as_ref().is_some_and(|node| node.machine.is_ready());
        (0..HOSTS.len()).filter(is_ready).filter(|host| !self.incidents.is_stopping(*host)).collect()
    }

    fn schedule(&mut self, after_us: u64, action: Action) {
        self.world.serial += 1;
        self.agenda.insert((self.world.now.after(after_us), self.world.serial), action);
    }

    fn run_until(&mut self, is_done: impl Fn(&Self) -> bool) {
        while !is_done(self) {
            assert!(self.world.now.0 < BUSY_US + END_US, "I3: the world does not end; requests: {:?}", self.requests.keys());
            self.step();
        }
    }

    /// The next action or event, whichever is earlier.
    fn step(&mut self) {
        let event = self.world.queue.first_entry().expect("the coordinator always has a next tick");
        if let Some(action) = self.agenda.first_entry().filter(|action| action.key() < event.key()) {
            self.world.now = action.key().0;
            let action = action.remove();
            return self.act(action);
        }
        self.world.now = event.key().0;
        let event = event.remove();
        if let Some(event) = self.unless_held_up(event) {
            self.handle(event);
        }
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Turn(_) | Action::Branch(_) | Action::Burst | Action::Prepare if self.is_late() => {}
            Action::Turn(session) => self.send_turn(session),
            Action::Branch(session) => self.send_branch(session),
            Action::Burst => self.send_burst(),
            Action::Prepare => self.prepare_incident(),
            Action::Strike(aim) => self.strike(aim),
            Action::Relent => self.relent(),
            Action::Recovered => self.recover(),
        }
    }

    /// Passes an event on to the world, and watches what it does.
    fn handle(&mut self, event: Event) {
        match event {
            Event::Turn(host, _) => {
                let was_running = self.world.hosts[host].node.is_some();
                self.world.handle(event);
                self.watch_pool(host);
                self.watch_tiers(host);
                self.aim_incident(host);
                if was_running && self.world.hosts[host].node.is_none() {
                    self.on_exit(host);
                }
            }
            Event::Layer(host, ..) => {
                let rows = self.rows_in_flight(host);
                self.world.handle(event);
                if self.rows_in_flight(host).is_empty() {
                    self.on_step(host, &rows);
                }
            }
            Event::Frame(link, None, ref frame) if self.world.links.contains_key(&link) => {
                let sender = self.world.links[&link].ends[0].expect("a node dials its gateway");
                self.on_frame(sender, frame);
                self.world.handle(event);
            }
            Event::Frame(_, Some(host), ref frame) => {
                self.trace_fetch(host, frame);
                self.world.handle(event);
            }
            _ => self.world.handle(event),
        }
    }

    fn trace_fetch(&self, to: Host, frame: &Frame) {
        let name = HOSTS[to].0;
        match frame {
            Frame::FetchRequest(FetchRequest { fetch, .. }) => {
                self.trace(format_args!("{name} is asked for blocks {} to {}", fetch.from, fetch.names.len() - 1));
            }
            Frame::ShortFetch(_, short) => self.trace(format_args!("{name} hears {}", describe(&[*short]))),
            Frame::WillWrite(_, blocks) => self.trace(format_args!("{name} need not write {blocks} blocks")),
            _ => {}
        }
    }

    fn on_frame(&mut self, sender: Host, frame: &Frame) {
        match frame {
            Frame::CacheUse(report) => self.hear_losses(sender, &report.losses),
            Frame::ScoredToken(scored) => self.on_token(scored),
            Frame::Message(Message::Failed(failed)) => {
                self.trace(format_args!("{failed:?}"));
                self.end_request(failed.attempt);
            }
            _ => {}
        }
    }

    fn on_exit(&mut self, host: Host) {
        self.trace(format_args!("{} has ended", HOSTS[host].0));
        let is_expected = self.is_closing || matches!(self.incidents.current(), Some(Trouble::Stop(_) | Trouble::Kill(_)));
        assert!(is_expected, "I3: {} ends by itself", HOSTS[host].0);
        let own = self.requests.iter().filter(|(_, request)| request.route.runs_on(host));
        for attempt in own.map(|(attempt, _)| *attempt).collect::<Vec<_>>() {
            self.world.cancel(attempt);
            self.end_request(attempt);
        }
        if !self.is_closing {
            let down_us = self.world.random.pick(&[300_000, 5_000_000]);
            self.schedule(down_us, Action::Relent);
        }
    }
}
