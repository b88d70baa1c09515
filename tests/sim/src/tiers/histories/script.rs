//! A world that a test drives step by step. Every check of the random worlds runs in it too.

use millrace_cluster::cluster::NodeState;
use millrace_types::ids::{Time, TokenId};
use millrace_types::message::{DrainProgress, TierLoad};

use super::clients::{Answer, Ask};
use super::incidents::{Damage, Trouble};
use super::ledger::Place;
use super::setup::Setup;
use super::shape::Habits;
use super::{Histories, NEVER_US};
use crate::event::{Client, Host};
use crate::tiers::HOSTS;

/// The host of each node.
pub const PREFILL: Host = 0;
/// See [`PREFILL`].
pub const DECODE_1: Host = 1;
/// See [`PREFILL`].
pub const DECODE_2: Host = 2;

/// A running cluster. Each method panics when an invariant breaks. `MILLRACE_SIM_TRACE=1` prints what happens.
pub struct Script(Histories);

impl Script {
    /// Starts a cluster, and waits until it takes requests.
    #[must_use]
    pub fn new(setup: &Setup) -> Self {
        Self(Histories::start(setup, Habits::default(), std::env::var_os("MILLRACE_SIM_TRACE").is_some()))
    }

    /// So many tokens that no other text has.
    pub fn text(&mut self, tokens: u64) -> Vec<TokenId> {
        self.0.text(tokens)
    }

    /// Sends a request, and returns its number for [`Self::answer`].
    pub fn send(&mut self, ask: Ask) -> Client {
        self.0.send(ask, None)
    }

    /// Waits for the end of a request.
    pub fn answer(&mut self, request: Client) -> Answer {
        self.0.await_answer(request)
    }

    /// Has a prompt answered wherever the router puts it.
    pub fn ask(&mut self, tokens: &[TokenId]) -> Answer {
        self.request(Ask::of(tokens))
    }

    /// Has a prompt answered while all other nodes are cordoned.
    pub fn ask_on(&mut self, host: Host, tokens: &[TokenId]) -> Answer {
        let answer = self.request(Ask::of(tokens).on(host));
        assert_eq!(answer.host, host, "the request ran on a cordoned node");
        answer
    }

    /// Has a request answered. The nodes that it cordons stay so until its end.
    pub fn request(&mut self, mut ask: Ask) -> Answer {
        let cordoned = self.0.change_states(&std::mem::take(&mut ask.cordoned), NodeState::Up, NodeState::Cordoned);
        let request = self.send(ask);
        let answer = self.answer(request);
        self.0.change_states(&cordoned, NodeState::Cordoned, NodeState::Up);
        answer
    }

    /// Lets so many seconds pass.
    pub fn wait(&mut self, seconds: f64) {
        self.0.pass((seconds * 1e6) as u64);
    }

    /// Begins a trouble that lasts so many seconds, and returns at once.
    pub fn begin(&mut self, trouble: Trouble, seconds: f64) {
        self.0.begin(trouble, (seconds * 1e6) as u64);
    }

    /// The same, but returns when the trouble is over. A node that was stopped or killed is ready then.
    pub fn endure(&mut self, trouble: Trouble, seconds: f64) {
        let number = self.0.begin(trouble, (seconds * 1e6) as u64);
        self.0.run_until("the end of an incident", |histories| histories.incidents[number].until.is_some());
    }

    /// Stops a node cleanly, and waits for the end of its process.
    pub fn stop(&mut self, host: Host) {
        self.0.begin(Trouble::Stop(host), NEVER_US);
        self.0.run_until("a node's stop", |histories| histories.world.hosts[host].node.is_none());
    }

    /// Drains a node as an operator does, waits until it has passed on all that it can, and returns its report.
    pub fn drain(&mut self, host: Host) -> DrainProgress {
        let progress = |histories: &Histories| histories.world.hosts[host].node.as_ref()?.machine.drain_progress();
        self.0.begin(Trouble::Drain(host), NEVER_US);
        self.0.run_until("a drain", |histories| progress(histories).is_some_and(|progress| progress.pending_prefixes == 0));
        progress(&self.0).expect("it has reported")
    }

    /// The number of open links between a node and others.
    #[must_use]
    pub fn peer_links(&self, host: Host) -> usize {
        let world = &self.0.world;
        world.links_of(crate::tiers::net::End::Node(host)).into_iter().filter(|link| world.links[link].is_between_nodes()).count()
    }

    /// Starts a node after [`Self::stop`], and waits until gateways use it.
    pub fn start(&mut self, host: Host) {
        let number = self.0.incidents.iter().rposition(|incident| incident.trouble.ends(host)).expect("the node was stopped");
        self.0.end(number);
        self.0.run_until("a node's start", |histories| histories.incidents[number].until.is_some());
        self.wait(0.5);
    }

    /// [`Self::stop`] and [`Self::start`].
    pub fn restart(&mut self, host: Host) {
        self.stop(host);
        self.start(host);
    }

    /// Damages the file of a volume that has the token at `position` of a prompt of tenant 0.
    pub fn damage(&mut self, volume: Place, tokens: &[TokenId], position: usize, damage: Damage) {
        let block = self.0.block_hashes(0, tokens)[position / self.0.block_tokens()];
        assert!(self.0.damage_file(volume, &block, damage), "no file of {volume:?} has token {position}");
    }

    /// How many tokens of a prompt of tenant 0 a place holds.
    pub fn tokens_in(&mut self, place: Place, tokens: &[TokenId]) -> usize {
        let histories = &mut self.0;
        histories.ledger.read_all(&histories.world);
        let blocks = histories.block_hashes(0, tokens);
        let held = blocks.iter().filter_map(|block| histories.ledger.blocks.get(block));
        held.filter(|block| block.was_in(place, histories.world.now)).count() * histories.block_tokens()
    }

    /// How many blocks of a prompt of tenant 0 a running node lists in the KV index.
    pub fn listed_blocks(&mut self, host: Host, tokens: &[TokenId]) -> usize {
        let blocks = std::collections::BTreeSet::from_iter(self.0.block_hashes(0, tokens));
        let listed = self.0.world.hosts[host].node.as_ref().expect("the node runs").machine.listed_blocks();
        listed.iter().filter(|block| blocks.contains(block)).count()
    }

    /// The number of files on a volume.
    #[must_use]
    pub fn files(&self, volume: Place) -> usize {
        self.0.world.storage.files(volume.host()).len()
    }

    /// What a running node reports of its tiers.
    #[must_use]
    pub fn tiers(&self, host: Host) -> TierLoad {
        self.0.world.hosts[host].node.as_ref().expect("the node runs").machine.tier_load()
    }

    /// Starts agents with histories of these lengths, and waits until each has had a turn. A turn adds 700 tokens, after a pause of
    /// 1 to 3 s.
    pub fn start_agents(&mut self, history_tokens: &[u64]) {
        let think_us = vec![(1_000_000, 3_000_000)];
        self.0.habits = Habits { history_tokens: history_tokens.into(), turn_tokens: (700, 700), think_us, ..Habits::default() };
        self.0.busy_until = self.0.world.now.after(NEVER_US);
        self.0.begin_workload(1_000_000);
        self.0
            .run_until("the agents' first turns", |histories| histories.sessions.iter().all(|session| !session.blocks.is_empty()));
    }

    /// Waits until each agent has begun and ended another turn, and lets none begin after that.
    pub fn stop_agents(&mut self) {
        let now = self.0.world.now;
        self.0.run_until("the agents' turns", |histories| histories.sessions.iter().all(|session| session.last_turn >= now));
        self.0.busy_until = Time(0);
        self.0.run_until("the agents' last turns", |histories| histories.calls.is_empty());
    }

    /// The tokens that engines have computed although an engine had computed them before.
    #[must_use]
    pub const fn recomputed_tokens(&self) -> u64 {
        self.0.recomputed_tokens
    }
}

impl Ask {
    /// A request of tenant 0 for a short answer.
    #[must_use]
    pub fn of(tokens: &[TokenId]) -> Self {
        Self { tokens: tokens.into(), answer_tokens: 4, ..Self::default() }
    }

    /// The same with all nodes cordoned but one.
    #[must_use]
    pub fn on(self, host: Host) -> Self {
        Self { cordoned: (0..HOSTS.len()).filter(|other| *other != host).collect(), ..self }
    }
}
