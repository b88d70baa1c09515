//! Worlds with long sessions and the whole product: gateways place the requests, and nodes compute, fetch and store them.
//!
//! - I22: a request computes a block that the cluster held, and a finished history loses one, only for an event that the world has
//!   seen on the node that had the block.
//! - I23: a gateway gives each computed token a cause that is true, or unknown.
//!
//! [`run`] draws a world from a seed: `shape` has its sizes, `workload` its sessions and `strikes` its incidents. A [`Script`] lets a
//! test choose them. `clients` runs requests at the gateways, and `incidents` makes things go wrong. `ledger` notes where each block
//! is, and `attempts` what each step computes. `causes` checks I22, and `explanations` I23.

mod attempts;
mod causes;
mod clients;
pub mod drains;
mod explanations;
pub mod full_pools;
mod incidents;
mod ledger;
mod script;
mod setup;
mod shape;
mod strikes;
mod workload;

use std::collections::BTreeMap;
use std::fmt;

use millrace_control::history::History;
use millrace_scheduler::tier::Medium;
use millrace_types::ids::{AttemptId, Time};
use millrace_types::message::{FetchRequest, Frame};

use self::attempts::Attempt;
use self::causes::describe;
use self::clients::Call;
pub use self::clients::{Answer, Ask};
use self::incidents::Incident;
pub use self::incidents::{Damage, Trouble};
use self::ledger::Ledger;
pub use self::ledger::Place;
pub use self::script::{DECODE_1, DECODE_2, PREFILL, Script};
pub use self::setup::{Model, ROOMY_BLOCKS, Setup};
use self::shape::Habits;
use self::strikes::{Aim, Kind};
use self::workload::Session;
use super::net::End;
pub use super::net::{Cut, Side};
use super::{Event, HOSTS, World};
use crate::event::{Client, Host};
use crate::storage::Task;
use crate::world::Repeat;

/// Requests and incidents of a random world begin for this long.
const BUSY_US: u64 = 120_000_000;
/// Nothing that a world waits for may take longer.
const WAIT_US_MAX: u64 = 600_000_000;
/// Longer than any world.
const NEVER_US: u64 = 1 << 50;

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
    /// The proxy tries a gateway.
    Submit(Client),
    /// The timer of a request at its gateway.
    Timer(Client),
    /// The request must have been answered.
    Deadline(Client),
    PrepareStrike,
    /// Begin an incident, with the load of this attempt if it is aimed at one.
    Strike(Kind, Option<AttemptId>),
    /// End the incident of this number.
    End(usize),
}

struct Histories {
    world: World,
    agenda: BTreeMap<(Time, u64), Action>,
    habits: Habits,
    /// Until then sessions take turns and random incidents begin.
    busy_until: Time,
    sessions: Vec<Session>,
    /// The number of the last request.
    client: Client,
    /// The gateway whose turn it was.
    next_gateway: usize,
    calls: BTreeMap<Client, Call>,
    attempts: BTreeMap<AttemptId, Attempt>,
    answers: BTreeMap<Client, Answer>,
    /// One for each gateway.
    histories: Vec<History>,
    ledger: Ledger,
    /// Oldest first.
    incidents: Vec<Incident>,
    aim: Option<Aim>,
    /// The time that healthy storage takes to read a block, and to write one.
    block_read_us: u64,
    block_write_us: u64,
    /// When each host last had a tier that was not in use.
    last_outages: [Option<Time>; HOSTS.len()],
    /// When a node last gave up a fetch from each host for its slow link, which the world has confirmed.
    last_slow_links: [Option<Time>; HOSTS.len()],
    recomputed_tokens: u64,
    reached: Reached,
    prints_trace: bool,
}

/// Runs the world of a seed. After its incidents each session takes two more turns, and then all nodes stop. With `trace` it prints
/// each request and incident.
///
/// # Panics
/// When an invariant breaks.
#[must_use]
pub fn run(seed: u64, trace: bool) -> Reached {
    let _repeat = Repeat(format!("--histories --seed {seed} --trace"));
    let (setup, habits) = shape::draw(seed);
    let mut histories = Histories::start(&setup, habits, trace);
    histories.busy_until = histories.world.now.after(BUSY_US);
    histories.begin_workload(20_000_000);
    histories.schedule(15_000_000, Action::PrepareStrike);
    histories.run_until("the end of requests and incidents", |histories| {
        histories.is_late() && histories.calls.is_empty() && histories.incidents_since(histories.world.now).next().is_none()
    });
    histories.pass(histories.habits.pause_us);
    histories.take_closing_turns();
    for host in 0..HOSTS.len() {
        histories.begin(Trouble::Stop(host), NEVER_US);
    }
    histories.run_until("the nodes' stop", |histories| histories.world.hosts.iter().all(|place| place.node.is_none()));
    histories.check_nothing_is_lost();
    histories.reached
}

impl Histories {
    /// Starts a cluster, and waits until it takes requests.
    fn start(setup: &Setup, habits: Habits, prints_trace: bool) -> Self {
        let mut histories = Self {
            world: setup.world(),
            agenda: BTreeMap::new(),
            habits,
            busy_until: Time(0),
            sessions: Vec::new(),
            client: 0,
            next_gateway: 0,
            calls: BTreeMap::new(),
            attempts: BTreeMap::new(),
            answers: BTreeMap::new(),
            histories: (0..setup.gateways).map(|_| History::default()).collect(),
            ledger: Ledger::default(),
            incidents: Vec::new(),
            aim: None,
            block_read_us: setup.read_block_us,
            block_write_us: setup.write_block_us,
            last_outages: [None; HOSTS.len()],
            last_slow_links: [None; HOSTS.len()],
            recomputed_tokens: 0,
            reached: Reached::default(),
            prints_trace,
        };
        histories.trace(format_args!("{setup:?}\n{:?}", histories.habits));
        histories.world.watch();
        for host in 0..HOSTS.len() {
            histories.world.start(host);
        }
        histories.run_until("the nodes' start", |histories| (0..HOSTS.len()).all(|host| histories.is_ready(host)));
        histories.pass(1_000_000);
        histories
    }

    fn trace(&self, what: fmt::Arguments<'_>) {
        if self.prints_trace {
            eprintln!("{:9.3} {what}", self.world.now.0 as f64 / 1e6);
        }
    }

    fn block_tokens(&self) -> usize {
        self.world.plan.model.layout.block_tokens.into()
    }

    const fn is_hybrid(&self) -> bool {
        self.world.plan.window.is_some()
    }

    fn is_late(&self) -> bool {
        self.world.now >= self.busy_until
    }

    fn is_ready(&self, host: Host) -> bool {
        self.world.hosts[host].node.as_ref().is_some_and(|node| node.machine.is_ready())
    }

    fn schedule(&mut self, after_us: u64, action: Action) {
        self.world.serial += 1;
        self.agenda.insert((self.world.now.after(after_us), self.world.serial), action);
    }

    fn run_until(&mut self, what: &str, is_done: impl Fn(&Self) -> bool) {
        let until = self.world.now.after(WAIT_US_MAX);
        while !is_done(self) {
            assert!(self.world.now < until, "I3: the world waits in vain for {what}; requests: {:?}", self.calls.keys());
            self.step();
        }
    }

    fn pass(&mut self, us: u64) {
        let until = self.world.now.after(us);
        while self.world.now < until {
            self.step();
        }
    }

    fn await_answer(&mut self, client: Client) -> Answer {
        self.run_until("an answer", |histories| !histories.calls.contains_key(&client));
        self.answers.remove(&client).expect("the request has not failed, and its answer is taken once")
    }

    /// The next action or event, whichever is earlier.
    fn step(&mut self) {
        let event = self.world.queue.first_entry().expect("links are always watched");
        if let Some(action) = self.agenda.first_entry().filter(|action| action.key() < event.key()) {
            self.world.now = action.key().0;
            let action = action.remove();
            self.act(action);
        } else {
            self.world.now = event.key().0;
            let event = event.remove();
            self.handle(event);
        }
        self.hear_news();
    }

    fn act(&mut self, action: Action) {
        match action {
            Action::Turn(_) | Action::Branch(_) | Action::Burst | Action::PrepareStrike | Action::Strike(..) if self.is_late() => {}
            Action::Turn(session) => _ = self.send_turn(session),
            Action::Branch(session) => self.send_branch(session),
            Action::Burst => self.send_burst(),
            Action::Submit(client) => self.submit(client),
            Action::Timer(client) => self.on_timer(client),
            Action::Deadline(client) => assert!(!self.calls.contains_key(&client), "I3: request {client} is not answered in time"),
            Action::PrepareStrike => self.prepare_strike(),
            Action::Strike(kind, target) => self.strike(kind, target),
            Action::End(incident) => self.end(incident),
        }
    }

    /// Passes an event on to the world, and watches what it does.
    fn handle(&mut self, event: Event) {
        match event {
            // Only the end of an incident starts a node again.
            Event::Start(_) => {}
            Event::Turn(host, _) => self.turn(host, event),
            Event::Layer(host, ..) => {
                let rows = self.rows_in_flight(host);
                self.world.handle(event);
                if self.rows_in_flight(host).is_empty() {
                    self.on_step(host, &rows);
                }
            }
            Event::Storage(host, _, Task::Job(medium, ..) | Task::Step(medium, _)) => {
                self.world.handle(event);
                self.ledger.touch(&self.world, if medium == Medium::Disk { Place::Disk(host) } else { Place::Shared });
            }
            Event::Frame(_, End::Node(host), ref frame) => {
                self.trace_fetch(host, frame);
                self.world.handle(event);
            }
            _ => self.world.handle(event),
        }
    }

    fn turn(&mut self, host: Host, event: Event) {
        let was_running = self.world.hosts[host].node.is_some();
        self.world.handle(event);
        self.ledger.touch(&self.world, Place::Pool(host));
        self.aim_strike(host);
        match &self.world.hosts[host].node {
            Some(node) => {
                let load = node.machine.tier_load();
                if [load.disk, load.shared].iter().flatten().any(|store| !store.up) {
                    self.last_outages[host] = Some(self.world.now);
                }
            }
            None if was_running => self.on_exit(host),
            None => {}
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
}
