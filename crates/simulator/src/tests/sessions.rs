//! Agent sessions on four nodes behind three gateways, with caches that they fill.

use std::cmp::Reverse;
use std::collections::BinaryHeap;

use millrace_control::failure::FailureReason;
use millrace_control::types::SESSION_RETRY_AFTER_S;
use millrace_types::sampling::mix;

use super::*;

const SECOND_US: u64 = 1_000_000;
const TURNS: u32 = 12;
/// A history grows from about 12,000 tokens to 24,000. A GPU holds three, and the four host pools hold 28.
const FIRST_TOKENS: u64 = 12_000;
const TURN_TOKENS: u64 = 1_000;
const DEVICE_BLOCKS: u32 = 256;
const BLOCK_BYTES: u64 = 256 * 131_072;

fn cluster() -> Setup {
    let mut setup = Setup::new(Model::open("llama-8b", KvDtype::Bf16, 256).unwrap(), Device::open("h100").unwrap());
    setup.prefill.replicas = 2;
    setup.decode.replicas = 2;
    setup.gateways = 3;
    setup.device_blocks = Some(DEVICE_BLOCKS);
    setup
}

fn with_slo(ttft_ms: u32, tpot_ms: u32) -> Setup {
    let mut setup = cluster();
    setup.settings = vec![("slo.ttft_ms".into(), ttft_ms.to_string()), ("slo.tpot_ms".into(), tpot_ms.to_string())];
    setup
}

/// A user, who has one session open at all times.
#[derive(Default)]
struct Agent {
    session: u64,
    turn: u32,
    history: Vec<u32>,
    /// The tokens of the history that no earlier prompt had.
    new_tokens: u64,
}

#[derive(Debug, Default)]
struct Totals {
    turns: u64,
    /// What the nodes computed, and what an unbounded cache leaves to compute.
    computed_tokens: u64,
    new_tokens: u64,
    refused_sessions: u64,
}

impl Totals {
    fn computed_ratio(&self) -> f64 {
        self.computed_tokens as f64 / self.new_tokens as f64
    }
}

struct Run {
    simulator: Simulator,
    agents: Vec<Agent>,
    has_ids: bool,
    answer_tokens: u64,
    due: BinaryHeap<Reverse<(u64, usize)>>,
    random: u64,
    /// The agent of each request.
    requests: Vec<usize>,
    totals: Totals,
}

impl Run {
    fn new(setup: Setup, agents: usize, seed: u64) -> Self {
        let simulator = Simulator::new(setup).unwrap();
        let mut run = Self {
            simulator,
            agents: Vec::from_iter((0..agents).map(|_| Agent::default())),
            has_ids: true,
            answer_tokens: 40,
            due: BinaryHeap::new(),
            random: seed,
            requests: Vec::new(),
            totals: Totals::default(),
        };
        for agent in 0..agents {
            run.add_turn(agent);
        }
        run
    }

    /// Between half and one and a half times `mean`.
    fn about(&mut self, mean: u64) -> u64 {
        self.random = mix(self.random + 1);
        mean / 2 + self.random % mean
    }

    /// The agent writes its next prompt, and sends it after a pause.
    fn add_turn(&mut self, at: usize) {
        let is_first = self.agents[at].turn.is_multiple_of(TURNS);
        let added = self.about(if is_first { FIRST_TOKENS } else { TURN_TOKENS });
        let due_us = self.simulator.now_us() + self.about(3 * SECOND_US);
        let agent = &mut self.agents[at];
        if is_first {
            *agent = Agent { session: self.random, ..Agent::default() };
        }
        agent.history.extend((0..added).map(|token| mix(self.random ^ token) as u32 % 100_000));
        agent.new_tokens = added;
        self.due.push(Reverse((due_us, at)));
    }

    fn send(&mut self, at: usize) {
        let mut spec = request(0, 0, self.about(self.answer_tokens) as u32);
        spec.tokens.clone_from(&self.agents[at].history);
        spec.session = if self.has_ids { self.agents[at].session } else { 0 };
        self.requests.push(at);
        if self.simulator.submit(self.requests.len() as u64 - 1, spec).is_err() {
            self.refused(at, 1);
        }
    }

    fn refused(&mut self, at: usize, retry_after_s: u32) {
        assert_eq!(self.agents[at].turn, 0, "a session that has begun is refused");
        self.due.push(Reverse((self.simulator.now_us() + u64::from(retry_after_s) * SECOND_US, at)));
    }

    fn hear(&mut self, at: usize, output: Output) {
        match output {
            Output::Finished { stats, .. } => {
                self.totals.turns += 1;
                self.totals.computed_tokens += u64::from(stats.usage.prompt_tokens - stats.usage.cached_tokens);
                // The end of the last prompt did not fill its block.
                self.totals.new_tokens += self.agents[at].new_tokens + 128;
                self.agents[at].turn += 1;
                self.add_turn(at);
            }
            Output::Failed { reason: Some(FailureReason::SessionsFull), .. } => {
                self.totals.refused_sessions += 1;
                self.refused(at, SESSION_RETRY_AFTER_S);
            }
            Output::Failed { .. } => self.refused(at, 1),
            _ => {}
        }
    }

    fn until(&mut self, end_s: u64) -> Totals {
        while self.simulator.now_us() < end_s * SECOND_US {
            let next_us = self.due.peek().map_or(u64::MAX, |Reverse((at_us, _))| *at_us);
            match self.simulator.run_until(next_us.min(end_s * SECOND_US)) {
                Some((number, output)) => self.hear(self.requests[number as usize], output),
                None if next_us <= self.simulator.now_us() => {
                    let Reverse((_, at)) = self.due.pop().unwrap();
                    self.send(at);
                }
                None => {}
            }
        }
        for process in self.simulator.hosts.iter().filter_map(|host| host.process.as_ref()) {
            process.machine.check();
        }
        std::mem::take(&mut self.totals)
    }
}

fn run(setup: Setup, agents: usize, seed: u64) -> Totals {
    Run::new(setup, agents, seed).until(150)
}

#[test]
fn histories_that_fit_are_not_computed_again() {
    for (seed, setup) in [(1, cluster()), (2, with_slo(2_000, 40))] {
        let totals = run(setup, 17, seed);
        assert!(totals.computed_ratio() <= 1.2, "{totals:?}");
    }
}

/// All first sessions end at about the same time, and count beside their successors for as long as they are expected back.
#[test]
fn no_session_is_refused_while_the_working_set_fits() {
    assert_eq!(run(with_slo(2_000, 40), 13, 2).refused_sessions, 0);
}

/// A closed loop amplifies any change of order, so the runs of several seeds are added up.
fn assert_a_loose_slo_changes_nothing(agents: usize, seeds: std::ops::Range<u64>) {
    let [without, with] = [cluster(), with_slo(300_000, 1_000)].map(|setup| {
        let mut sum = Totals::default();
        for seed in seeds.clone() {
            let totals = run(setup.clone(), agents, seed);
            sum.turns += totals.turns;
            sum.computed_tokens += totals.computed_tokens;
            sum.new_tokens += totals.new_tokens;
        }
        sum
    });
    for ratio in [with.turns as f64 / without.turns as f64, with.computed_ratio() / without.computed_ratio()] {
        assert!((0.95..1.05).contains(&ratio), "{with:?} against {without:?}");
    }
}

#[test]
fn an_slo_that_never_binds_changes_nothing() {
    assert_a_loose_slo_changes_nothing(20, 4..7);
}

#[test]
fn a_new_history_goes_to_the_disk_that_has_room() {
    let mut setup = cluster();
    setup.prefill.replicas = 0;
    setup.decode.replicas = 3;
    setup.host_bytes = Some(0);
    setup.write_delay_us = Some(0);
    // The disks hold 21 of the histories, and the pools 12.
    setup.disk_bytes = 450 * BLOCK_BYTES;
    let mut simulator = Simulator::new(setup).unwrap();
    let mut cached_tokens = Vec::new();
    for number in 0..40 {
        let mut spec = request(1 + 20_000 * (number % 20), 18_000, 2);
        spec.tokens[..2_048].fill(0);
        simulator.submit(number.into(), spec).unwrap();
        cached_tokens.push(finish(&mut simulator, 1)[0].stats.usage.cached_tokens);
    }
    assert_eq!(cached_tokens[20..], [17_920; 20]);
}

#[test]
fn a_marked_prompt_and_a_turn_on_spare_compute_yield_to_the_sessions_that_fit() {
    for is_marked in [true, false] {
        let mut setup = cluster();
        setup.prefill.replicas = 0;
        setup.decode.replicas = 1;
        setup.host_bytes = Some(0);
        let mut simulator = Simulator::new(setup).unwrap();
        let mut cached_tokens = Vec::new();
        // Three histories of 69 blocks are admitted to the pool, and the fourth prompt has 79.
        for (number, session) in (0..).zip([1, 2, 3, 4, 1, 2, 3, 1, 2, 3]) {
            let mut spec = request(20_000 * session, if session == 4 { 20_000 } else { 17_409 }, 2);
            spec.session = session.into();
            if session == 4 && is_marked {
                spec.session = 0;
                spec.options.retain.push(millrace_types::message::Retain::new(20_000, 300));
            }
            simulator.submit(number, spec).unwrap();
            cached_tokens.push(finish(&mut simulator, 1)[0].stats.usage.cached_tokens);
        }
        assert_eq!(cached_tokens[5..], [17_408; 5], "it costs only the room that it needs to run; marked: {is_marked}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn an_slo_that_never_binds_changes_nothing_in_an_overfull_cluster() {
        assert_a_loose_slo_changes_nothing(40, 4..8);
    }

    #[test]
    fn twice_the_sessions_that_fit_keep_the_throughput() {
        // Long answers keep the nodes busy. Idle ones would compute the histories that do not fit.
        let busy = |setup, agents| Run { answer_tokens: 160, ..Run::new(setup, agents, 3) };
        let fitting = busy(cluster(), 22).until(150);
        let mut without_ids = busy(cluster(), 56);
        without_ids.has_ids = false;
        let mut without_admission = busy(cluster(), 56);
        without_admission.simulator.gateways().for_each(|gateway| gateway.keep_sessions(false));
        let under_slo = busy(with_slo(2_000, 40), 56).until(150);
        let overfull = busy(cluster(), 56).until(150);
        // Without ids the first burst passes as one-shot requests, so the cluster needs time to settle.
        without_ids.until(250);
        let runs = [("default", overfull, 0.95), ("under an SLO", under_slo, 0.9), ("without ids", without_ids.until(400), 0.9)];
        for (case, totals, share) in &runs {
            assert!(totals.turns as f64 >= share * fitting.turns as f64, "{case}: {totals:?} against {fitting:?}");
            // Sessions take turns, and each swap computes a history again. Without an id, a first turn runs before its session waits.
            assert!(totals.computed_ratio() <= if *case == "without ids" { 2.4 } else { 1.8 }, "{case}: {totals:?}");
        }
        assert!(runs[1].1.refused_sessions > 0, "{runs:?}");
        assert!(without_admission.until(150).computed_ratio() > 3.0, "the load overfills the caches");
    }

    #[test]
    fn histories_that_idle_nodes_compute_again_cost_no_throughput() {
        let fitting = Run::new(cluster(), 22, 3).until(150);
        let overfull = Run::new(cluster(), 56, 3).until(150);
        assert!(overfull.turns as f64 >= 0.95 * fitting.turns as f64, "{overfull:?} against {fitting:?}");
    }

    #[test]
    fn disks_and_shared_storage_take_the_sessions_that_memory_cannot() {
        let in_memory = run(cluster(), 40, 5);
        for is_shared in [false, true] {
            let mut setup = cluster();
            setup.storage_bytes_per_s = 25e9;
            *if is_shared { &mut setup.shared_bytes } else { &mut setup.disk_bytes } = 100_000 * BLOCK_BYTES;
            let totals = run(setup, 40, 5);
            assert!(totals.turns as f64 > 1.2 * in_memory.turns as f64, "{totals:?} against {in_memory:?}");
        }
    }
}
