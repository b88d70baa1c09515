//! Sessions at the dispatchers of three gateways, one rule at a time. The judge has them under load.

use std::ops::RangeInclusive;
use std::time::{Duration, Instant};

use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, BlockHash, NodeId, RequestId};
use millrace_types::message::{PrefillStats, QueuedTurn, SessionReport, TokenOut};

use super::{Capacity, Context, Dispatcher, Verdict};
use crate::place::Applicant;
use crate::place::world::World;
use crate::request::RequestState;
use crate::sessions::{NodeTurn, SessionStats, Turn};
use crate::types::RequestSpec;

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(250);
const WAIT_MAX: Duration = Duration::from_secs(80);
/// The wait after which a whole history takes a place, and that after which its turn runs in any case.
const TAKING_WAIT: Duration = Duration::from_secs(41);
const PRICED_WAIT: Duration = Duration::from_secs(48);
const SLO: Option<Duration> = Some(Duration::from_secs(10));
const BLOCK_TOKENS: u32 = 1000;
/// Ten histories fill the caches to their limit. Each takes 10 s to compute.
const HISTORY_BLOCKS: u32 = 100;
const CACHE_BLOCKS: u64 = 1191;

fn key(tenant: &str) -> TenantKey {
    TenantKey([tenant.as_bytes()[0]; 32])
}

/// A prompt that is `shared` blocks of a system prompt and `own` blocks of the conversation `chain`.
#[derive(Clone, Copy, Default)]
struct Ask {
    gateway: usize,
    tenant: &'static str,
    id: u64,
    parent: u64,
    priority: i32,
    is_flex: bool,
    chain: u64,
    shared: u32,
    own: u32,
    cached: u32,
    ttft_max: Option<Duration>,
}

/// The first turn of a session with an id.
fn first(chain: u64) -> Ask {
    Ask { tenant: "a", id: chain, chain, own: HISTORY_BLOCKS, ..Ask::default() }
}

/// A later turn, whose history is cached.
fn later(chain: u64) -> Ask {
    Ask { cached: HISTORY_BLOCKS, ..first(chain) }
}

/// A request, and its gateway.
type Sent = (usize, RequestId);

struct Cluster {
    world: World,
    gateways: [Dispatcher; 3],
    capacity: Capacity,
    tenants: Vec<&'static str>,
    /// The turns that the node keeps reporting.
    running: Vec<Sent>,
    now: Instant,
    requests: u128,
}

impl Cluster {
    fn new() -> Self {
        let capacity = Capacity {
            gateways: 3,
            nodes: 1,
            cache_blocks: Some(CACHE_BLOCKS),
            memory_blocks: CACHE_BLOCKS,
            block_tokens: BLOCK_TOKENS,
            largest_pool_tokens: 400_000,
            measured: (1, 100_000),
            session_wait_max: WAIT_MAX,
            ..Capacity::default()
        };
        let tenants = vec!["a", "b", "c"];
        let mut cluster = Self {
            world: World::new(),
            gateways: Default::default(),
            capacity,
            tenants,
            running: Vec::new(),
            now: Instant::now(),
            requests: 0,
        };
        cluster.pass(TICK);
        cluster
    }

    /// Session 1 of the tenant `a` keeps the node busy, and the sessions 2 to 10 have just paused.
    fn full() -> Self {
        let mut cluster = Self::new();
        cluster.start(first(1));
        for chain in 2..=10 {
            cluster.turn(Ask { gateway: chain as usize % 3, ..first(chain) });
        }
        cluster.pass(SECOND);
        assert_eq!((cluster.stats(1).blocks, cluster.stats(1).blocks_max), (1000, Some(1000)));
        cluster
    }

    fn pass(&mut self, time: Duration) {
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            for sent in self.running.clone() {
                self.report(sent, None);
            }
            let mut relayed = Vec::new();
            for gateway in 0..3 {
                self.update(gateway);
                relayed.extend(self.gateways[gateway].take_queued_turns(self.now));
            }
            self.relay(&relayed);
        }
    }

    fn update(&mut self, gateway: usize) {
        let dispatcher = &mut self.gateways[gateway];
        dispatcher.capacity = self.capacity.or_last(&dispatcher.capacity);
        dispatcher.sessions.tick(self.now);
        let weight_of = |owner| self.tenants.iter().any(|tenant| key(tenant).owner() == owner).then_some(1);
        dispatcher.sessions.update(self.now, dispatcher.capacity, weight_of);
    }

    fn call(&mut self, gateway: usize, call: impl FnOnce(&mut Dispatcher, Context)) {
        let shared = &self.world.gateway;
        let cx = Context { now: self.now, gateway: shared, served: &shared.served, cluster: &shared.cluster.read() };
        call(&mut self.gateways[gateway], cx);
    }

    /// Lets time pass while these sessions take a turn every second.
    fn pass_with(&mut self, time: Duration, chains: RangeInclusive<u64>) {
        for _ in 0..time.as_secs() {
            for chain in chains.clone() {
                self.turn(later(chain));
            }
            self.pass(SECOND);
        }
    }

    fn send(&mut self, ask: Ask) -> Sent {
        let block = |chain: u64, at: u32| BlockHash((u128::from(chain) << 32 | u128::from(at)).to_le_bytes());
        let hashes: Vec<_> = (0..ask.shared).map(|at| block(0, at)).chain((0..ask.own).map(|at| block(ask.chain, at))).collect();
        self.requests += 1;
        let id = RequestId(self.requests);
        let mut spec = RequestSpec::greedy(ask.tenant.into(), vec![0; hashes.len() * BLOCK_TOKENS as usize + 1], 1);
        spec.session = ask.id;
        spec.parent_session = ask.parent;
        spec.priority = ask.priority;
        spec.is_flex = ask.is_flex;
        spec.ttft_max = ask.ttft_max;

        let request = RequestState::new(self.now, id, spec);
        let applicant = Applicant::new(self.now, &self.world.gateway, &request, key(ask.tenant), hashes);
        self.call(ask.gateway, |dispatcher, cx| dispatcher.enqueue(cx, applicant, ask.cached));
        self.review_holds();
        (ask.gateway, id)
    }

    fn review_holds(&mut self) {
        for gateway in 0..3 {
            self.call(gateway, |dispatcher, cx| {
                dispatcher.review_holds(cx);

                // The node has space for every request that session admission lets through.
                let admitted = Vec::from_iter(dispatcher.waiting.iter().filter(|(_, waiter)| !waiter.is_held).map(|(id, _)| *id));
                admitted.into_iter().for_each(|id| _ = dispatcher.end_wait(id));
            });
        }
    }

    fn is_admitted(&self, sent @ (gateway, id): Sent) -> bool {
        !self.gateways[gateway].waiting.contains_key(&id) && !self.is_refused(sent)
    }

    fn is_refused(&self, (gateway, id): Sent) -> bool {
        matches!(self.gateways[gateway].verdicts.get(&id), Some(Verdict::SessionsFull(_)))
    }

    fn turn_of(&self, (gateway, id): Sent) -> Turn {
        self.gateways[gateway].requests[&id].turn.clone().unwrap()
    }

    fn admits(&mut self, ask: Ask) -> bool {
        let sent = self.send(ask);
        self.is_admitted(sent)
    }

    fn close(&mut self, (gateway, id): Sent) {
        self.gateways[gateway].close(self.now, id);
    }

    fn relay(&mut self, turns: &[QueuedTurn]) {
        for gateway in &mut self.gateways {
            turns.iter().for_each(|turn| gateway.sessions.hear_queued(self.now, turn.clone()));
        }
        self.review_holds();
    }

    /// The request's node tells every gateway of it.
    fn report(&mut self, sent: Sent, idle_us: Option<u64>) {
        let turn = self.turn_of(sent);
        let Some(record) = turn.announcement() else { return };
        for gateway in &mut self.gateways {
            let report = SessionReport::new(turn.owner, record.clone(), idle_us);
            gateway.sessions.hear(self.now, NodeId(1), NodeTurn { report, rank: turn.rank, request: Some(sent.1) });
        }
        self.review_holds();
    }

    /// Runs a turn up to its first token, and returns how long its KV is retained.
    fn start(&mut self, ask: Ask) -> u32 {
        let sent @ (gateway, id) = self.send(ask);
        assert!(self.is_admitted(sent), "the turn of session {} waits", ask.chain);
        self.report(sent, None);
        let attempt = AttemptId { request: id, attempt: 0 };
        let token = TokenOut { attempt, index: 0, token: 1, logprob: 0.0, prefill: Some(PrefillStats::default()), finish: None };
        self.gateways[gateway].token(self.now, &token);
        self.running.push(sent);
        self.turn_of(sent).keep_s()
    }

    /// Ends the turn that started last.
    fn finish(&mut self) {
        let sent = self.running.pop().unwrap();
        self.report(sent, Some(0));
        self.close(sent);
    }

    fn turn(&mut self, ask: Ask) -> u32 {
        let keep_s = self.start(ask);
        self.finish();
        keep_s
    }

    fn stats(&self, gateway: usize) -> SessionStats {
        self.gateways[gateway].stats(self.now).sessions
    }
}

#[test]
fn every_gateway_has_the_same_working_set_whichever_served_the_turns() {
    let mut cluster = Cluster::new();
    for turn in 0..9 {
        cluster.turn(Ask { gateway: turn as usize % 3, ..later(1) });
        cluster.turn(Ask { gateway: 2, id: 0, own: 52 + turn, cached: 51 + turn, ..first(2) });
    }
    let stats = [0, 1, 2].map(|gateway| cluster.stats(gateway));
    assert_eq!(stats.map(|stats| (stats.cluster_active, stats.blocks)), [(2, 160); 3]);
    assert_eq!(stats.map(|stats| stats.active), [0, 0, 2]);
    cluster.pass(300 * SECOND);
    assert_eq!([0, 1, 2].map(|gateway| cluster.stats(gateway).blocks), [0; 3]);
}

#[test]
fn a_full_and_busy_cluster_holds_new_sessions_and_nothing_else() {
    let cases = [
        ("a new session", first(20), false),
        ("one whose system prompt is cached", Ask { shared: 95, own: 1, cached: 95, ..first(20) }, false),
        ("a running one", later(10), true),
        ("one whose history was compacted", Ask { id: 2, ..first(20) }, true),
        ("a subagent", Ask { parent: 2, ..first(20) }, true),
        ("a subagent of nobody", Ask { parent: 77, ..first(20) }, false),
        ("a session with a higher priority", Ask { priority: -1, ..first(20) }, true),
        ("a one-shot request", Ask { id: 0, ..first(20) }, true),
        ("a short chat", Ask { own: 2, ..first(20) }, true),
        ("another tenant's session", Ask { tenant: "b", ..first(20) }, true),
    ];
    for (case, ask, is_admitted) in cases {
        assert_eq!(Cluster::full().admits(Ask { gateway: 1, ..ask }), is_admitted, "{case}");
    }
}

#[test]
fn an_idle_node_runs_the_oldest_turn_that_does_not_fit_and_keeps_nothing_of_it() {
    let mut cluster = Cluster::full();
    let older = cluster.send(Ask { gateway: 2, ..first(20) });
    cluster.pass(TICK);
    let younger = cluster.send(Ask { gateway: 1, ..first(21) });
    cluster.finish();
    assert_eq!([older, younger].map(|sent| cluster.is_admitted(sent)), [true, false]);
    let turn = cluster.turn_of(older);
    assert_eq!((turn.rank.is_outside, turn.keep_s()), (true, 0));
    assert!(cluster.admits(later(10)));
}

#[test]
fn the_youngest_session_waits_when_older_ones_grow() {
    let mut cluster = Cluster::full();
    cluster.pass_with(2 * SECOND, 2..=10);
    cluster.turn(Ask { own: 2 * HISTORY_BLOCKS, ..later(2) });
    cluster.pass(TICK);
    assert_eq!([10, 9].map(|chain| cluster.admits(Ask { gateway: 2, ..later(chain) })), [false, true]);
}

#[test]
fn a_title_request_does_not_admit_its_session() {
    for chain in [20, 99] {
        let mut cluster = Cluster::full();
        cluster.turn(Ask { chain, own: 1, ..first(20) });
        assert!(!cluster.admits(Ask { gateway: 1, ..first(20) }));
    }
}

#[test]
fn each_history_under_one_id_counts() {
    let mut cluster = Cluster::new();
    for (ask, blocks) in [(first(1), 100), (Ask { own: 1, ..first(2) }, 101), (Ask { own: 33, ..first(3) }, 134), (later(1), 134)] {
        cluster.turn(Ask { id: 1, ..ask });
        assert_eq!(cluster.stats(1).blocks, blocks);
    }
}

#[test]
fn a_system_prompt_counts_once() {
    let mut cluster = Cluster::new();
    for chain in 1..=3 {
        cluster.turn(Ask { shared: 16, ..first(chain) });
    }
    assert_eq!(cluster.stats(1).blocks, 316);
}

#[test]
fn without_an_id_only_a_prompt_that_grows_is_a_session() {
    let mut cluster = Cluster::new();
    let question = |chain, own| Ask { id: 0, shared: 100, own, cached: 100, ..first(chain) };
    assert_eq!([question(1, 3), question(2, 4), question(2, 4)].map(|ask| cluster.turn(ask)), [0; 3]);
    assert!(cluster.turn(question(2, 5)) > 0);
}

#[test]
fn room_goes_to_the_oldest_session_at_any_gateway() {
    for gateways in [[0, 1, 2], [2, 1, 0], [1, 1, 1]] {
        let mut cluster = Cluster::full();
        let waiting = gateways.map(|gateway| {
            let sent = cluster.send(Ask { gateway, ..first(20 + cluster.requests as u64) });
            cluster.pass_with(SECOND, 2..=10);
            sent
        });
        cluster.pass_with(10 * SECOND, 2..=9);
        assert_eq!(waiting.map(|sent| cluster.is_admitted(sent)), [true, false, false], "{gateways:?}");
    }
}

#[test]
fn a_refused_session_keeps_its_place_at_another_gateway() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(Ask { ttft_max: SLO, ..first(20) });
    cluster.pass_with(10 * SECOND, 2..=10);
    assert!(!cluster.is_refused(sent));
    cluster.pass_with(SECOND, 2..=10);
    assert!(cluster.is_refused(sent) && cluster.gateways[0].woken.contains(&sent.1));
    cluster.close(sent);
    let stats = cluster.stats(0);
    assert_eq!((stats.delayed, stats.refused, stats.abandoned, stats.delayed_us), (1, 1, 0, 10_250_000));
    let younger = cluster.send(Ask { gateway: 1, ..first(21) });
    cluster.pass_with(15 * SECOND, 2..=10);
    let retry = cluster.send(Ask { gateway: 2, ..first(20) });
    cluster.pass_with(6 * SECOND, 2..=9);
    assert_eq!([retry, younger].map(|sent| cluster.is_admitted(sent)), [true, false]);
}

#[test]
fn the_wait_is_bounded_over_all_tries_and_ends_in_no_refusal() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(first(20));
    cluster.pass_with(PRICED_WAIT / 2, 2..=10);
    cluster.close(sent);
    assert_eq!(cluster.stats(0).abandoned, 1);
    cluster.pass(TICK);
    let retry = cluster.send(Ask { gateway: 1, ..first(20) });
    cluster.pass_with(TAKING_WAIT - PRICED_WAIT / 2 - SECOND, 2..=10);
    assert!(!cluster.is_refused(retry) && !cluster.is_admitted(retry));

    // The session that it pushes out runs for too long.
    cluster.start(later(10));
    cluster.pass_with(PRICED_WAIT - TAKING_WAIT + SECOND, 2..=9);
    assert!(cluster.is_admitted(retry));
}

#[test]
fn a_session_that_has_begun_runs_without_room_before_it_would_be_refused() {
    let mut cluster = Cluster::full();
    cluster.capacity.cache_blocks = Some(1000);
    cluster.pass(SECOND);
    let [begun, new] = [10, 20].map(|chain| cluster.send(Ask { ttft_max: SLO, ..first(chain) }));
    assert!(!cluster.is_admitted(begun));
    cluster.pass_with(12 * SECOND, 2..=9);
    assert!(cluster.is_admitted(begun) && cluster.is_refused(new));
}

#[test]
fn a_wait_for_room_follows_the_price_of_the_history() {
    let mut cluster = Cluster::full();
    let [small, large] = [Ask { own: 4, ..first(20) }, first(21)].map(|ask| cluster.send(ask));
    assert!(!cluster.is_admitted(small));
    cluster.pass_with(8 * SECOND, 2..=10);
    assert_eq!([small, large].map(|sent| cluster.is_admitted(sent)), [true, false]);
}

#[test]
fn no_turn_takes_a_place_before_a_prompt_has_been_timed() {
    let mut cluster = Cluster::full();
    let measured = std::mem::take(&mut cluster.capacity.measured);
    cluster.pass(TICK);
    let small = cluster.send(Ask { own: 4, ..first(20) });
    cluster.pass_with(8 * SECOND, 2..=10);
    assert!(!cluster.is_admitted(small));

    cluster.capacity.measured = measured;
    cluster.pass(SECOND);
    assert!(cluster.is_admitted(small));
}

#[test]
fn a_history_that_has_waited_takes_the_place_of_the_last() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(first(20));
    cluster.pass_with(TAKING_WAIT - SECOND, 2..=10);
    cluster.pass(2 * SECOND);
    assert!(!cluster.is_admitted(sent), "the last history is still in its cache");

    let last = cluster.send(later(10));
    cluster.pass(2 * TICK);
    assert_eq!([sent, last].map(|sent| cluster.is_admitted(sent)), [true, false]);
    assert!(cluster.admits(later(9)));
}

#[test]
fn many_tenants_fill_the_caches_no_more_than_one() {
    let mut cluster = Cluster::new();
    cluster.tenants = vec!["a", "b", "c", "d", "e", "f", "g", "h", "i", "j", "k", "l"];
    let admitted = (1..).zip(cluster.tenants.clone()).filter(|(chain, tenant)| cluster.admits(Ask { tenant, ..first(*chain) }));
    assert_eq!(admitted.count(), 10);
}

#[test]
fn turning_admission_off_ends_every_wait() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(first(20));
    cluster.capacity.session_wait_max = Duration::ZERO;
    cluster.pass(TICK);
    assert!(cluster.is_admitted(sent) && cluster.admits(first(21)));
}

#[test]
fn storage_counts_by_what_it_reads_during_a_pause() {
    for (blocks_per_s, is_admitted) in [(500.0, false), (20_000.0, true)] {
        let mut cluster = Cluster::full();
        cluster.capacity.cache_blocks = Some(100 * CACHE_BLOCKS);
        cluster.capacity.read_blocks_per_s = Some(blocks_per_s);
        cluster.pass_with(3 * SECOND, 2..=10);
        assert_eq!(cluster.admits(first(20)), is_admitted);
        assert_eq!(cluster.stats(0).blocks_max, cluster.stats(1).blocks_max);
    }
}

#[test]
fn without_pauses_storage_counts_by_what_it_reads_during_a_turn() {
    let mut cluster = Cluster::new();
    cluster.capacity.cache_blocks = Some(100 * CACHE_BLOCKS);
    cluster.capacity.read_blocks_per_s = Some(1000.0);
    cluster.start(first(1));
    cluster.pass(10 * SECOND);
    cluster.finish();
    cluster.pass(TICK);
    assert_eq!([0, 1].map(|gateway| cluster.stats(gateway).blocks_max), [Some(2500 * 84 / 100); 2]);
}

#[test]
fn a_history_counts_for_its_tenants_pauses_up_to_the_time_to_fill_the_pool() {
    for (pauses_s, keep_s) in [([0, 0], 3), ([3, 3], 6), ([1, 7], 13), ([200, 200], 123)] {
        let mut cluster = Cluster::new();
        for pause_s in pauses_s.repeat(5) {
            cluster.turn(later(1));
            cluster.pass(pause_s * SECOND);
        }
        assert_eq!(cluster.turn(later(1)), keep_s);
    }
}

#[test]
fn a_tenant_cannot_keep_others_out_and_they_cannot_take_more_than_their_share() {
    let mut cluster = Cluster::full();
    assert_eq!((20..40).filter(|chain| cluster.admits(Ask { tenant: "b", ..first(*chain) })).count(), 4);
    assert_eq!([7, 6].map(|chain| cluster.admits(later(chain))), [false, true]);
    assert!(cluster.admits(Ask { tenant: "c", ..first(40) }));
}

#[test]
fn idle_sessions_and_cancelled_turns_reserve_nothing() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(first(20));
    cluster.pass(20 * SECOND);
    assert!(cluster.is_admitted(sent));
    cluster.close(sent);
    cluster.pass(TICK);
    assert_eq!([0, 1].map(|gateway| cluster.stats(gateway).wanted_blocks), [100; 2]);
}

#[test]
fn a_turn_whose_node_falls_silent_leaves_the_working_set() {
    let mut cluster = Cluster::new();
    cluster.start(first(1));
    cluster.pass(60 * SECOND);
    assert_eq!(cluster.stats(1).cluster_active, 1);
    cluster.running.clear();
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.stats(1).cluster_active, 0);
}

#[test]
fn a_deleted_tenants_sessions_are_forgotten() {
    let mut cluster = Cluster::full();
    cluster.tenants.remove(0);
    cluster.pass(TICK);
    cluster.finish();
    cluster.pass(TICK);
    assert_eq!(cluster.stats(0).blocks, 0);
}

#[test]
fn neither_an_unknown_capacity_nor_a_stall_admits_a_session() {
    let mut cluster = Cluster::full();
    let held = cluster.send(first(11));
    cluster.capacity.cache_blocks = None;
    cluster.pass(SECOND);
    assert!(!cluster.is_admitted(held));

    cluster.now += 20 * SECOND;
    cluster.pass(4 * SECOND);
    assert!(!cluster.is_admitted(held));
    cluster.pass(8 * SECOND);
    assert!(cluster.is_admitted(held), "the sessions that paused have not come back");
}

#[test]
fn a_gateway_that_often_stalls_still_ends_sessions() {
    let mut cluster = Cluster::full();
    cluster.finish();
    cluster.capacity.is_stale = true;
    for _ in 0..16 {
        cluster.now += SECOND;
        cluster.pass(SECOND);
    }
    assert_eq!([0, 1, 2].map(|gateway| cluster.stats(gateway).wanted_blocks), [0; 3]);
}

#[test]
fn two_requests_of_a_session_leave_nothing_behind_in_either_order() {
    for order in [[0, 1], [1, 0]] {
        let mut cluster = Cluster::full();
        let sent = [0, 1].map(|added| cluster.send(Ask { own: HISTORY_BLOCKS + added, ..first(20) }));
        cluster.pass(3 * SECOND);
        cluster.finish();
        cluster.pass(10 * SECOND);
        for at in order {
            cluster.report(sent[at], Some(0));
            cluster.close(sent[at]);
        }

        cluster.pass(20 * SECOND);
        assert_eq!([0, 1, 2].map(|gateway| cluster.stats(gateway).wanted_blocks), [0; 3], "{order:?}");
    }
}

#[test]
fn flex_histories_give_their_room_to_the_sessions_of_any_tenant() {
    for tenant in ["a", "b"] {
        let mut cluster = Cluster::new();
        for chain in 1..=10 {
            cluster.start(Ask { is_flex: true, ..first(chain) });
        }
        assert!((11..=19).all(|chain| cluster.admits(Ask { tenant, gateway: 1, ..first(chain) })));
        assert!(!cluster.admits(Ask { is_flex: true, gateway: 1, ..later(3) }));
    }
}

#[test]
fn a_turn_that_two_gateways_have_keeps_its_room_when_either_cancels_it() {
    // The copy of a stream has a longer prompt.
    for (cancelled, added_blocks) in [(0, 0), (1, 0), (0, 1), (1, 1)] {
        let mut cluster = Cluster::new();
        for chain in 1..=9 {
            cluster.start(first(chain));
        }
        let copies = [0, 1].map(|gateway| {
            let sent = cluster.send(Ask { gateway, own: HISTORY_BLOCKS - 5 + added_blocks * gateway as u32, ..first(10) });
            cluster.running.push(sent);
            cluster.pass(SECOND);
            sent
        });
        let held = [0, 1, 2].map(|gateway| cluster.send(Ask { gateway, ..first(11 + gateway as u64) }));
        cluster.pass(SECOND);

        cluster.running.retain(|sent| *sent != copies[cancelled]);
        cluster.report(copies[cancelled], Some(0));
        cluster.close(copies[cancelled]);
        assert_eq!([0, 1, 2].map(|gateway| cluster.stats(gateway).cluster_active), [10; 3]);
        cluster.pass(15 * SECOND);
        assert_eq!(held.map(|sent| cluster.is_admitted(sent)), [false; 3], "{cancelled}, {added_blocks}");
    }
}

#[test]
fn a_turn_that_its_node_drops_keeps_its_room_until_its_lease_ends() {
    for is_retried in [true, false] {
        let mut cluster = Cluster::new();
        for chain in 1..=10 {
            cluster.start(first(chain));
        }
        let held = cluster.send(Ask { gateway: 1, ..first(11) });

        let dropped = cluster.running.pop().unwrap();
        cluster.pass(6 * SECOND);
        assert!(!cluster.is_admitted(held));

        cluster.running.extend(is_retried.then_some(dropped));
        cluster.pass(7 * SECOND);
        assert_eq!(cluster.is_admitted(held), !is_retried);
    }
}

#[test]
fn a_turn_keeps_its_room_when_two_later_copies_fall_silent() {
    let mut cluster = Cluster::new();
    for chain in 1..=10 {
        cluster.start(first(chain));
    }
    for _ in 0..2 {
        let copy = cluster.send(Ask { gateway: 1, ..later(10) });
        cluster.report(copy, None);
    }
    let held = cluster.send(Ask { gateway: 2, ..first(11) });
    cluster.pass(30 * SECOND);
    assert!(!cluster.is_admitted(held));
}

#[test]
fn a_stalled_gateway_keeps_the_room_of_a_first_turn_that_has_moved_to_another() {
    let mut cluster = Cluster::new();
    for chain in 1..=9 {
        cluster.start(first(chain));
    }
    let original = cluster.send(first(10));
    cluster.pass(TICK);
    let held = cluster.send(first(11));
    let copy = cluster.send(Ask { gateway: 1, ..first(10) });
    cluster.running.push(copy);
    cluster.pass(2 * SECOND);

    cluster.close(original);
    cluster.pass(15 * SECOND);
    assert!(!cluster.is_admitted(held));
}

#[test]
fn a_queued_turn_keeps_its_room_when_its_copy_is_cancelled_before_or_on_a_node() {
    for (has_reached_node, relays) in [(false, 1), (true, 15)] {
        let mut cluster = Cluster::new();
        for chain in 1..=9 {
            cluster.start(first(chain));
        }
        let original = cluster.send(first(10));
        let turn = cluster.turn_of(original);
        let report = SessionReport::new(turn.owner, turn.announcement().unwrap(), None);
        let relayed = [QueuedTurn { report, rank: turn.rank, is_held: false, waited_us: 0 }];
        cluster.relay(&relayed);

        let held = [1, 2].map(|gateway| cluster.send(Ask { gateway, ..first(10 + gateway as u64) }));
        let copy = cluster.send(Ask { gateway: 1, ..first(10) });
        if has_reached_node {
            cluster.report(copy, None);
            cluster.report(copy, Some(0));
        }
        cluster.close(copy);
        for _ in 0..relays {
            if has_reached_node {
                cluster.relay(&relayed);
            }
            cluster.pass(2 * SECOND);
        }
        assert_eq!(held.map(|sent| cluster.is_admitted(sent)), [false; 2]);
    }
}

#[test]
fn a_queued_copy_with_the_number_of_a_cancelled_turn_keeps_its_room() {
    let mut cluster = Cluster::new();
    let sent = cluster.send(first(1));
    let turn = cluster.turn_of(sent);
    cluster.close(sent);

    let report = SessionReport::new(turn.owner, turn.announcement().unwrap(), None);
    let relayed = [QueuedTurn { report, rank: turn.rank, is_held: false, waited_us: 0 }];
    for _ in 0..10 {
        cluster.pass(2 * SECOND);
        cluster.relay(&relayed);
        assert_eq!(cluster.stats(0).blocks, u64::from(HISTORY_BLOCKS));
    }
}

#[test]
fn a_turn_that_was_announced_in_a_stall_is_announced_again_at_once() {
    let mut cluster = Cluster::full();
    cluster.capacity.is_stale = true;
    cluster.send(first(11));
    cluster.pass(TICK);

    cluster.capacity.is_stale = false;
    let now = cluster.now + TICK;
    cluster.update(0);
    assert_eq!([now, now + TICK].map(|now| cluster.gateways[0].take_queued_turns(now).len()), [1, 0]);
}

#[test]
fn a_session_that_leaves_a_slow_gateway_keeps_its_place_until_it_could_be_heard_of() {
    let mut cluster = Cluster::new();
    for chain in 1..=9 {
        cluster.start(first(chain));
    }
    cluster.turn(first(10));
    let moved = cluster.send(later(10));
    let held = cluster.send(first(11));
    cluster.pass(20 * SECOND);

    cluster.close(moved);
    cluster.pass(3 * SECOND);
    assert!(!cluster.is_admitted(held));
    cluster.pass(2 * SECOND);
    assert!(cluster.is_admitted(held));
}

#[test]
fn a_request_that_leaves_during_a_stall_keeps_its_room_until_it_could_be_heard_of() {
    let mut cluster = Cluster::new();
    for chain in 1..=9 {
        cluster.start(first(chain));
    }
    let moved = cluster.send(first(10));
    let held = cluster.send(first(11));

    cluster.now += 2 * SECOND;
    cluster.close(moved);
    cluster.pass(3 * SECOND);
    assert!(!cluster.is_admitted(held));
    cluster.pass(2 * SECOND);
    assert!(cluster.is_admitted(held));
}
