//! One turn whose history is on the node `fast`, under faults of that node's links.

use std::sync::Arc;

use millrace_admin::health::PairFault;
use millrace_cluster::cluster::{Command, NodeState};
use millrace_types::ids::RequestId;
use millrace_types::message::{
    AttemptFailed, BlockOp, Delta, FailKind, Frame, LoadEnd, LoadSource, PrefillStats, Reads, ScoredToken, ShortLoad, TokenOut,
};

use super::*;
use crate::drive::{Observer, Request, RequestInput};
use crate::history::Cause;
use crate::place::Placement;
use crate::place::world::{Member, PROMPT_TOKENS, World, apply, load};
use crate::types::{DEFAULT_TENANT, NodeEvent};

const STEP: Duration = Duration::from_millis(50);
/// The history then takes 3.3 s, as 60,000 tokens do on a GPU.
const LONG_NS_PER_TOKEN: u64 = 3_000_000;
const SHORT_NS_PER_TOKEN: u64 = 500_000;

/// Where an attempt went.
#[derive(Debug)]
struct Placed {
    node: String,
    reads: Reads,
    unreachable_holder: Option<NodeId>,
}

#[derive(Default)]
struct Attempts(Vec<Placed>);

impl Observer for Attempts {
    fn routed(&mut self, _: &RequestState, placement: Option<&mut Placement>) {
        let Some(Placement { prefill, assignment, survey, .. }) = placement else { return };
        let unreachable_holder = survey.plan.and_then(|plan| plan.unreachable_holder);
        self.0.push(Placed { node: prefill.name.clone(), reads: assignment.options.reads.clone(), unreachable_holder });
    }
}

struct Scene {
    world: World,
    began: Instant,
    ns_per_token: u64,
    /// The nodes that this gateway hears, and those whose leases the leader renews.
    heard: Vec<Member>,
    renewed: Vec<Member>,
    request: Option<Request>,
    attempts: Attempts,
}

impl Scene {
    fn new(ns_per_token: u64) -> Self {
        let world = World::new();
        let names = world.gateway.names_of(DEFAULT_TENANT, &world.spec.tokens).unwrap();
        let (node, epoch) = world.fast.who;
        let ops = names.into_iter().map(BlockOp::Stored).collect();
        apply(&world.gateway, Command::Deltas(vec![Delta { node, epoch, base_seq: 0, seq: 1, ops }]));
        let all = vec![world.fast, world.slow];
        let mut scene = Self {
            began: world.now,
            world,
            ns_per_token,
            heard: all.clone(),
            renewed: all,
            request: None,
            attempts: Attempts::default(),
        };
        scene.pass(STEP);
        scene
    }

    fn pass(&mut self, time: Duration) {
        for _ in 0..time.as_millis() / STEP.as_millis() {
            self.world.now += STEP;
            let world = &self.world;
            for node in &self.heard {
                world.heartbeat(*node, load(self.ns_per_token, 1000));
            }
            if (world.now - self.began).subsec_millis() == 0 && !self.renewed.is_empty() {
                let nodes = self.renewed.iter().map(|node| node.who).collect();
                apply(&world.gateway, Command::Renew { elapsed_us: 1_000_000, nodes });
            }
            world.gateway.watch_leases(world.now);
            self.feed(RequestInput::Tick);
        }
    }

    fn feed(&mut self, input: RequestInput) {
        if let Some(request) = &mut self.request {
            request.feed(self.world.now, input, &mut self.attempts);
        }
    }

    fn submit(&mut self) {
        let World { now, gateway, spec, .. } = &self.world;
        self.request = Some(Request::submit(*now, gateway.clone(), RequestId(1), spec.clone(), &mut self.attempts).unwrap());
    }

    /// The node's link ends after the transport's idle timeout.
    fn cut(&mut self, nodes: &[Member]) {
        self.heard.retain(|heard| nodes.iter().all(|node| node.name != heard.name));
        self.pass(Duration::from_millis(1500));
        for node in nodes {
            self.world.gateway.nodes.detach(node.name, node.link);
        }
    }

    fn freeze_holder(&mut self) {
        self.renewed = vec![self.world.slow];
        self.cut(&[self.world.fast]);
    }

    fn reconnect(&mut self, node: Member) {
        let link = self.world.gateway.nodes.connect(self.world.now, node.name, 1, Arc::new(|_: Frame| true));
        self.heard.push(Member { link, ..node });
        self.renewed.push(node);
    }

    /// The time until the next attempt is placed.
    fn await_attempt(&mut self) -> Duration {
        let began = self.world.now;
        while self.state().running().is_none() {
            assert!(self.world.now < began + 2 * WAIT_MAX && !self.state().ended());
            self.pass(STEP);
        }
        self.world.now - began
    }

    fn state(&self) -> &RequestState {
        self.request.as_ref().unwrap().state()
    }

    fn nodes(&self) -> Vec<&str> {
        self.attempts.0.iter().map(|placed| placed.node.as_str()).collect()
    }

    fn hear(&mut self, from: Member, event: NodeEvent) {
        self.world.gateway.hear(self.world.now, from.who.0, &event);
        self.feed(RequestInput::Event(from.who.0, event));
    }

    fn token(&self, index: u32, cached_tokens: u32) -> ScoredToken {
        let attempt = self.state().running().unwrap().id;
        let prefill = Some(PrefillStats { cached_tokens, ..PrefillStats::default() });
        ScoredToken::new(TokenOut { attempt, index, token: 7, logprob: 0.0, prefill, finish: None })
    }

    /// Places the turn on `slow`, which is to fetch its history, because `fast` is busy until its next heartbeat.
    fn fetch_from_holder(&mut self) {
        self.world.heartbeat(self.world.fast, Load { queued_tokens: 100_000, ..load(self.ns_per_token, 1000) });
        self.submit();
        assert_eq!(self.attempts.0[0].reads.holder.as_ref().unwrap().0.peer.name, "fast");
    }

    fn fail_fetch(&mut self) {
        let attempt = self.state().running().unwrap().id;
        let failed = AttemptFailed { attempt, kind: FailKind::FetchFailed, detail: "no answer".into() };
        self.hear(self.world.slow, NodeEvent::Failed(failed));
    }
}

#[test]
fn a_new_turn_and_a_running_one_wait_out_three_seconds_of_silence() {
    for was_running in [false, true] {
        let mut scene = Scene::new(LONG_NS_PER_TOKEN);
        if was_running {
            scene.submit();
        }
        scene.freeze_holder();
        if !was_running {
            scene.submit();
        }
        scene.pass(Duration::from_millis(1700));
        assert!(scene.state().awaits_holder());
        scene.reconnect(scene.world.fast);
        assert!(scene.await_attempt() <= 2 * STEP);
        assert_eq!(scene.nodes(), vec!["fast"; 1 + usize::from(was_running)]);
    }
}

#[test]
fn a_turn_does_not_fetch_from_a_holder_that_has_just_fallen_silent() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.heard = vec![scene.world.slow];
    scene.pass(Duration::from_millis(1200));
    scene.submit();
    assert!(scene.state().awaits_holder());
}

#[test]
fn the_wait_ends_with_the_time_of_recomputing_or_with_the_lease() {
    let waited_ms = |ns_per_token, has_quorum: bool| {
        let mut scene = Scene::new(ns_per_token);
        scene.freeze_holder();
        scene.renewed.retain(|_| has_quorum);
        scene.submit();
        let waited = scene.await_attempt();
        assert_eq!(scene.nodes(), ["slow"]);
        assert_eq!(scene.attempts.0[0].reads.holder, None);
        waited.as_millis()
    };
    assert_eq!(waited_ms(SHORT_NS_PER_TOKEN, true), 0);
    assert_eq!(waited_ms(LONG_NS_PER_TOKEN, true), 3300);
    assert_eq!(waited_ms(20 * LONG_NS_PER_TOKEN, true), 4450, "the lease of 6 s began 1.55 s before the turn");
    assert_eq!(waited_ms(20 * LONG_NS_PER_TOKEN, false), WAIT_MAX.as_millis());
}

#[test]
fn a_client_with_its_own_ttft_slo_does_not_wait() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.world.spec.ttft_max = Some(Duration::from_secs(5));
    scene.freeze_holder();
    scene.submit();
    assert_eq!(scene.nodes(), ["slow"]);
}

#[test]
fn after_an_outage_a_turn_waits_for_its_holder_although_another_node_is_back_first() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.submit();
    scene.renewed.clear();
    scene.cut(&[scene.world.fast, scene.world.slow]);
    scene.pass(Duration::from_millis(6500));
    scene.reconnect(scene.world.slow);
    scene.pass(Duration::from_millis(2500));
    scene.reconnect(scene.world.fast);
    scene.await_attempt();
    assert_eq!(scene.nodes(), ["fast", "fast"]);
}

#[test]
fn a_gateway_that_alone_lacks_the_holder_fetches_from_it_and_leaves_requests_to_the_others() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.submit();
    scene.cut(&[scene.world.fast]);
    scene.pass(STEP);
    assert!(!scene.world.gateway.lacks_links(scene.world.now), "the node may be dead");
    assert!(scene.await_attempt() <= Duration::from_secs(1));
    assert_eq!(scene.nodes(), ["fast", "slow"]);
    assert_eq!(scene.attempts.0[1].reads.holder.as_ref().unwrap().0.peer.name, "fast");
    assert!(scene.world.gateway.lacks_links(scene.world.now));
    assert_eq!(scene.world.gateway.unlinked_nodes(scene.world.now), ["fast"]);
    scene.reconnect(scene.world.fast);
    scene.pass(STEP);
    assert!(!scene.world.gateway.lacks_links(scene.world.now));
}

#[test]
fn a_turn_whose_fetch_fails_goes_back_to_its_holder_and_the_pair_is_known() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.fetch_from_holder();
    assert!(scene.attempts.0[0].reads.may_return);
    scene.fail_fetch();
    assert_eq!(scene.nodes(), ["slow", "fast"], "although the holder is still busy");
    let [pair] = &scene.world.gateway.failed_pairs(scene.world.now)[..] else { panic!("one pair has failed") };
    assert_eq!((pair.from.as_str(), pair.to.as_str(), pair.fault), ("slow", "fast", PairFault::Unreachable));
    assert!(scene.state().deaths.list.is_empty());
}

#[test]
fn no_fetch_is_planned_over_a_pair_that_has_just_failed() {
    let mut scene = Scene::new(LONG_NS_PER_TOKEN);
    scene.fetch_from_holder();
    scene.world.set_state(scene.world.fast, NodeState::Cordoned);
    scene.fail_fetch();
    let retry = &scene.attempts.0[1];
    assert_eq!((&retry.reads.holder, retry.unreachable_holder), (&None, Some(scene.world.fast.who.0)));
}

#[test]
fn a_holder_that_the_gateway_still_hears_is_not_called_lost() {
    for (is_frozen, end) in [(false, LoadEnd::TransferFailed), (true, LoadEnd::HolderLost)] {
        let mut scene = Scene::new(SHORT_NS_PER_TOKEN);
        scene.fetch_from_holder();
        assert!(!scene.attempts.0[0].reads.may_return);
        if is_frozen {
            scene.freeze_holder();
        }
        let mut token = scene.token(0, 0);
        token.short_loads.push(ShortLoad::new(LoadEnd::HolderLost, LoadSource::Peer, 0..68));
        scene.world.gateway.note_short_loads(scene.world.now, &mut token);
        assert_eq!(token.short_loads, [ShortLoad::new(end, LoadSource::Peer, 0..68)]);
        assert_eq!(scene.world.gateway.failed_pairs(scene.world.now).is_empty(), is_frozen);
    }
}

#[test]
fn what_a_retry_computes_is_no_hit() {
    for had_token in [false, true] {
        let mut scene = Scene::new(SHORT_NS_PER_TOKEN);
        let history_tokens = PROMPT_TOKENS / 16 * 16;
        scene.submit();
        if had_token {
            scene.hear(scene.world.fast, NodeEvent::Token(scene.token(0, history_tokens)));
        }
        scene.freeze_holder();
        scene.pass(STEP);
        let token = scene.token(had_token.into(), 0);
        let recomputed = scene.state().explain_recomputed(token.token.prefill.as_ref().unwrap(), 16);
        assert_eq!(recomputed.map(|miss| miss.tokens_of(Cause::NodeLost)), had_token.then_some(history_tokens));
        scene.hear(scene.world.slow, NodeEvent::Token(token));
        let usage = scene.state().stats(scene.world.now).usage;
        assert_eq!(usage.cached_tokens, history_tokens);
        assert_eq!(usage.found_tokens(), if had_token { history_tokens } else { 0 });
    }
}
