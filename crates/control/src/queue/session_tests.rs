//! Sessions at the queues of three gateways, one rule at a time. The simulators have them under load.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::ids::{AttemptId, BlockHash, RequestId};
use millrace_core::message::{PrefillStats, SessionReport, TokenOut};

use super::fair::{Arrival, FairQueue, Limit};
use super::tests::arrival;
use super::window::Capacity;
use crate::sessions::{HOLD_MAX, Kind, SessionStats};

const SECOND: Duration = Duration::from_secs(1);
const TICK: Duration = Duration::from_millis(250);
const BLOCK_TOKENS: u32 = 1000;
/// Ten sessions fill the caches to their limit. A first turn counts twice.
const HISTORY_BLOCKS: u32 = 100;
const LIMIT_BLOCKS: u64 = 1000;
const CACHE_BLOCKS: u64 = 1087;

/// A prompt that is `shared` blocks of a system prompt and `own` blocks of the conversation `chain`.
#[derive(Clone, Copy, Default)]
struct Ask {
    gateway: usize,
    tenant: &'static str,
    id: u64,
    chain: u64,
    shared: u32,
    own: u32,
    cached: u32,
    limit: Option<Limit>,
}

/// The first turn of a session with an id.
fn first(chain: u64) -> Ask {
    Ask { tenant: "a", id: chain, chain, own: HISTORY_BLOCKS / 2, ..Ask::default() }
}

/// A later turn, whose history is cached.
fn later(chain: u64) -> Ask {
    Ask { own: HISTORY_BLOCKS, cached: HISTORY_BLOCKS - 1, ..first(chain) }
}

/// A request, and its gateway.
type Sent = (usize, RequestId);

struct Cluster {
    gateways: [FairQueue; 3],
    capacity: Capacity,
    tenants: Vec<&'static str>,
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
            measured: (1, 1000),
            ..Capacity::default()
        };
        let mut cluster =
            Self { gateways: Default::default(), capacity, tenants: vec!["a", "b", "c"], now: Instant::now(), requests: 0 };
        cluster.pass(TICK);
        cluster
    }

    /// The sessions 1 to 10 of the tenant `a` have had their turns at gateway 0, and have just paused.
    fn full() -> Self {
        let mut cluster = Self::new();
        for chain in 1..=10 {
            cluster.grow(later(chain));
        }
        cluster.pass(TICK);
        assert_eq!((cluster.stats(1).blocks, cluster.stats(1).blocks_max), (LIMIT_BLOCKS, Some(LIMIT_BLOCKS)));
        cluster
    }

    /// Runs turns until the session no longer counts as young.
    fn grow(&mut self, ask: Ask) {
        for _ in 0..8 {
            self.turn(ask);
        }
    }

    fn pass(&mut self, time: Duration) {
        let weights: BTreeMap<_, _> = self.tenants.iter().map(|tenant| (arrival(tenant).owner, 1)).collect();
        let end = self.now + time;
        while self.now < end {
            self.now += TICK;
            for gateway in &mut self.gateways {
                gateway.update(self.now, self.capacity, &weights, |_| 0);
            }
        }
    }

    /// Lets time pass while these sessions of the full cluster go on.
    fn pass_with(&mut self, time: Duration, chains: std::ops::RangeInclusive<u64>) {
        for _ in 0..2 * time.as_secs() {
            for chain in chains.clone() {
                self.turn(later(chain));
            }
            self.pass(SECOND / 2);
        }
    }

    fn send(&mut self, ask: Ask) -> Sent {
        let block = |chain: u64, at: u32| BlockHash((u128::from(chain) << 32 | u128::from(at)).to_le_bytes());
        let hashes: Vec<_> = (0..ask.shared).map(|at| block(0, at)).chain((0..ask.own).map(|at| block(ask.chain, at))).collect();
        self.requests += 1;
        let arrival = Arrival {
            id: RequestId(self.requests),
            names: &hashes,
            tokens: hashes.len() as u32 * BLOCK_TOKENS + 1,
            block_tokens: BLOCK_TOKENS,
            cached_blocks: ask.cached,
            session: Some(ask.id),
            limit: ask.limit,
            ..arrival(ask.tenant)
        };
        self.gateways[ask.gateway].arrive(self.now, arrival);
        (ask.gateway, RequestId(self.requests))
    }

    fn is_admitted(&self, (gateway, id): Sent) -> bool {
        self.gateways[gateway].grant(id).is_some()
    }

    /// Sends a request and withdraws it. Returns what it was taken for, and whether it was admitted.
    fn probe(&mut self, ask: Ask) -> (Kind, bool) {
        let sent = self.send(ask);
        let outcome = (self.gateways[sent.0].turn(sent.1).unwrap().kind, self.is_admitted(sent));
        self.gateways[sent.0].close(self.now, sent.1);
        outcome
    }

    /// The request's node tells every gateway of it.
    fn report(&mut self, (gateway, id): Sent, idle_us: Option<u64>) {
        let turn = self.gateways[gateway].turn(id).unwrap();
        let reports = Vec::from_iter(turn.announcement().map(|record| SessionReport::new(turn.owner, record, idle_us)));
        for gateway in &mut self.gateways {
            gateway.hear_sessions(self.now, reports.clone());
        }
    }

    /// Runs a whole turn, and returns how long its KV is retained.
    fn turn(&mut self, ask: Ask) -> u32 {
        let sent @ (gateway, id) = self.send(ask);
        let grant = self.gateways[gateway].grant(id).expect("the turn is admitted");
        self.report(sent, None);
        let attempt = AttemptId { request: id, attempt: 0 };
        let token = TokenOut { attempt, index: 0, token: 1, logprob: 0.0, prefill: Some(PrefillStats::default()), finish: None };
        self.gateways[gateway].token(self.now, &token);
        self.report(sent, Some(0));
        self.gateways[gateway].close(self.now, id);
        grant.keep_s
    }

    fn refusal(&mut self, (gateway, id): Sent) -> Option<String> {
        self.gateways[gateway].refuse_session(self.now, id)
    }

    fn stats(&self, gateway: usize) -> SessionStats {
        self.gateways[gateway].stats(self.now).sessions
    }
}

#[test]
fn every_gateway_has_the_same_working_set_whichever_served_the_turns() {
    let mut cluster = Cluster::new();
    for turn in 0..9 {
        cluster.turn(Ask { gateway: turn % 3, ..later(1) });
        cluster.turn(Ask { gateway: 2, id: 0, own: 60, cached: 59, ..first(2) });
    }
    let stats = [0, 1, 2].map(|gateway| cluster.stats(gateway));
    assert_eq!(stats.map(|stats| (stats.cluster_active, stats.blocks)), [(2, 160); 3]);
    assert_eq!(stats.map(|stats| stats.active), [0, 0, 2]);
    cluster.pass(300 * SECOND);
    assert_eq!([0, 1, 2].map(|gateway| cluster.stats(gateway).blocks), [0; 3]);
}

#[test]
fn a_full_cluster_holds_new_sessions_and_nothing_else() {
    let mut cluster = Cluster::full();
    let cases = [
        ("a new session", first(20), (Kind::New, false)),
        ("a running one", later(1), (Kind::Running, true)),
        ("one whose history was compacted", Ask { id: 2, ..first(21) }, (Kind::Running, true)),
        ("a history that only the KV index knows", later(22), (Kind::Running, true)),
        ("a one-shot request", Ask { id: 0, ..first(23) }, (Kind::OneShot, true)),
        ("a short chat", Ask { own: 4, ..first(24) }, (Kind::Short, true)),
        ("another tenant's session", Ask { tenant: "b", ..first(25) }, (Kind::New, true)),
    ];
    for (case, ask, outcome) in cases {
        assert_eq!(cluster.probe(Ask { gateway: 1, ..ask }), outcome, "{case}");
    }
}

#[test]
fn a_cached_system_prompt_is_no_history() {
    let mut cluster = Cluster::full();
    let behind_system_prompt = |chain| Ask { shared: 15, own: 1, cached: 15, ..first(chain) };
    cluster.turn(behind_system_prompt(20));
    assert_eq!(cluster.probe(Ask { gateway: 1, ..behind_system_prompt(21) }), (Kind::New, false));
    assert_eq!(cluster.probe(Ask { gateway: 1, id: 0, ..behind_system_prompt(22) }), (Kind::OneShot, true));
}

#[test]
fn first_turns_without_an_id_are_sessions_while_most_have_a_second_turn() {
    let mut cluster = Cluster::new();
    let without_id = |ask| Ask { id: 0, ..ask };
    for chain in 1..=3 {
        assert_eq!(cluster.turn(without_id(first(chain))), 0);
        assert!(cluster.turn(Ask { gateway: 1, cached: HISTORY_BLOCKS / 2, ..without_id(later(chain)) }) > 0);
    }
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.probe(Ask { gateway: 2, ..without_id(first(4)) }).0, Kind::New);
    cluster.turn(without_id(first(5)));
    assert_eq!(cluster.probe(Ask { gateway: 2, ..without_id(first(6)) }).0, Kind::OneShot);
}

#[test]
fn ids_that_never_have_a_second_turn_stop_counting() {
    let mut cluster = Cluster::new();
    for chain in 1..=200 {
        cluster.turn(first(chain));
        cluster.pass(10 * SECOND);
    }
    assert_eq!(cluster.probe(first(300)).0, Kind::OneShot);
}

#[test]
fn room_goes_to_the_session_that_has_waited_longest_at_any_gateway() {
    for gateways in [[0, 1, 2], [2, 1, 0], [1, 1, 1]] {
        let mut cluster = Cluster::full();
        let waiting = gateways.map(|gateway| {
            let sent = cluster.send(Ask { gateway, own: HISTORY_BLOCKS, ..first(20 + cluster.requests as u64) });
            cluster.pass_with(25 * SECOND, 1..=10);
            sent
        });
        for _ in 0..20 {
            for chain in 1..=9 {
                cluster.turn(later(chain));
            }
            cluster.pass(TICK);
            for sent in waiting {
                if cluster.is_admitted(sent) {
                    cluster.report(sent, None);
                }
            }
        }
        assert_eq!(waiting.map(|sent| cluster.is_admitted(sent)), [true, false, false], "{gateways:?}");
    }
}

#[test]
fn a_burst_at_all_gateways_admits_about_what_fits() {
    let mut cluster = Cluster::new();
    let burst: Vec<_> = (1..=60).map(|chain| cluster.send(Ask { gateway: chain as usize % 3, ..first(chain) })).collect();
    assert_eq!(burst.into_iter().filter(|sent| cluster.is_admitted(*sent)).count(), 12);
}

#[test]
fn a_new_session_is_refused_after_its_wait_and_is_new_again_when_it_retries() {
    let slo = Limit { ttft: Some(10 * SECOND), serves_late: false, is_clients: false };
    for (limit, longest) in [(None, HOLD_MAX), (Some(slo), 5 * SECOND), (Some(Limit { serves_late: true, ..slo }), HOLD_MAX)] {
        let mut cluster = Cluster::full();
        let sent = cluster.send(Ask { limit, ..first(20) });
        cluster.pass_with(longest - SECOND, 1..=10);
        assert_eq!(cluster.refusal(sent), None);
        cluster.pass_with(SECOND, 1..=10);
        assert!(cluster.gateways[0].take_released().contains(&sent.1), "the request is woken");
        assert!(cluster.refusal(sent).unwrap().contains("the KV caches are full"));
        cluster.gateways[0].close(cluster.now, sent.1);
        let stats = cluster.stats(0);
        assert_eq!((stats.delayed, stats.refused, stats.delayed_us), (1, 1, longest.as_micros() as u64));
        assert_eq!(cluster.probe(first(20)), (Kind::New, false));
    }
}

#[test]
fn a_session_that_lost_its_history_waits_for_room_and_is_never_refused() {
    for has_shared_storage in [false, true] {
        let mut cluster = Cluster::full();
        cluster.capacity.has_shared_storage = has_shared_storage;
        cluster.capacity.running = 1;
        cluster.grow(later(11));
        cluster.grow(later(12));
        cluster.pass_with(SECOND, 1..=11);
        let slo = Limit { ttft: Some(SECOND), serves_late: false, is_clients: false };
        let sent = cluster.send(Ask { gateway: 1, cached: 0, limit: Some(slo), ..later(12) });
        assert_eq!(cluster.is_admitted(sent), has_shared_storage, "shared storage may have what the KV index lacks");
        cluster.pass_with(HOLD_MAX, 1..=11);
        assert_eq!(cluster.refusal(sent), None);
        assert!(cluster.is_admitted(sent));
    }
}

#[test]
fn a_session_that_lost_its_history_does_not_use_up_its_slo_while_the_nodes_are_idle() {
    for (running, ttft, is_admitted) in [(0, SECOND, true), (1, SECOND, false), (0, 60 * SECOND, false)] {
        let mut cluster = Cluster::full();
        cluster.capacity.running = running;
        cluster.grow(later(11));
        cluster.grow(later(12));
        cluster.pass_with(SECOND, 1..=11);
        let slo = Limit { ttft: Some(ttft), serves_late: false, is_clients: true };
        let sent = cluster.send(Ask { gateway: 1, cached: 0, limit: Some(slo), ..later(12) });
        assert_eq!(cluster.is_admitted(sent), is_admitted, "{running} running, an SLO of {ttft:?}");
    }
}

#[test]
fn a_tenant_cannot_keep_others_out_and_they_cannot_take_more_than_their_share() {
    let mut cluster = Cluster::full();
    let mut admitted = 0;
    for chain in 20..40 {
        let sent = cluster.send(Ask { tenant: "b", ..first(chain) });
        if cluster.is_admitted(sent) {
            cluster.report(sent, None);
            admitted += 1;
        }
    }
    assert_eq!(admitted, 5);
    assert_eq!(cluster.probe(Ask { tenant: "c", ..first(40) }), (Kind::New, true));
}

#[test]
fn idle_sessions_and_cancelled_turns_reserve_nothing() {
    let mut cluster = Cluster::full();
    let sent = cluster.send(first(20));
    cluster.pass(20 * SECOND);
    assert!(cluster.is_admitted(sent));
    cluster.gateways[0].close(cluster.now, sent.1);
    assert_eq!(cluster.stats(0).blocks, 0);
}

#[test]
fn a_cluster_whose_sessions_all_pause_takes_one_more() {
    let mut cluster = Cluster::new();
    let parent = Ask { own: 390, cached: 389, ..later(1) };
    for chain in [1, 2] {
        cluster.turn(Ask { id: chain, chain, ..parent });
    }
    let sub_agents = [20, 21].map(|chain| cluster.send(first(chain)));
    cluster.pass(3 * SECOND);
    assert_eq!(sub_agents.map(|sent| cluster.is_admitted(sent)), [false, false]);
    cluster.pass(2 * SECOND);
    assert!(cluster.stats(0).blocks > LIMIT_BLOCKS);
    assert_eq!(sub_agents.map(|sent| cluster.is_admitted(sent)), [true, false]);
}

#[test]
fn a_turn_whose_node_falls_silent_leaves_the_working_set() {
    let mut cluster = Cluster::new();
    let sent = cluster.send(first(1));
    for _ in 0..20 {
        cluster.report(sent, None);
        cluster.pass(3 * SECOND);
        assert_eq!(cluster.stats(1).cluster_active, 1);
    }
    cluster.pass(20 * SECOND);
    assert_eq!(cluster.stats(1).cluster_active, 0);
}

#[test]
fn new_sessions_wait_while_running_ones_queue_for_compute() {
    let mut cluster = Cluster::full();
    cluster.capacity.cache_blocks = Some(100 * CACHE_BLOCKS);
    cluster.pass_with(3 * SECOND, 1..=10);
    assert_eq!(cluster.probe(first(20)), (Kind::New, true));
    let queueing: Vec<_> = (1..=10).map(|chain| cluster.send(later(chain))).collect();
    cluster.pass(10 * SECOND);
    let sent = cluster.send(first(21));
    assert_eq!(cluster.probe(Ask { tenant: "b", ..first(22) }), (Kind::New, true));
    cluster.pass(HOLD_MAX);
    assert!(cluster.refusal(sent).unwrap().contains("all the compute"));
    for (gateway, id) in queueing {
        cluster.gateways[gateway].close(cluster.now, id);
    }
    cluster.pass(TICK);
    assert!(cluster.is_admitted(sent));
}

#[test]
fn a_deleted_tenants_sessions_are_forgotten() {
    let mut cluster = Cluster::full();
    cluster.tenants.remove(0);
    cluster.pass(TICK);
    assert_eq!(cluster.stats(0).blocks, 0);
}
