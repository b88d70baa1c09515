//! The dispatcher over an applied state and fake nodes at the other end of a channel.

mod fallback;
mod reports;
mod tenants;

use std::time::Duration;

use millrace_admin::routes::Outcome;
use millrace_cluster::cluster::{Answer, Command, Limits, NodeState, PolicyCommand};
use millrace_control::decisions::{Filter, Record};
use millrace_control::nodes::{LinkId, Outbox};
use millrace_control::place::Preview;
use millrace_control::request::RequestState;
use millrace_control::route::NoPlace;
use millrace_control::types::{DEFAULT_TENANT, FailureKind};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, Epoch};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Finish, Frame, Join, Load, NodeReport, PrefillStats, Role, ScoredToken, Ticket, TokenOut};

use super::*;

/// A node whose process is the test.
struct Fake {
    who: (NodeId, Epoch),
    name: String,
    instance: u128,
    link: LinkId,
    sent: mpsc::UnboundedReceiver<Frame>,
}

struct World {
    cluster: SharedCluster,
    nodes: Arc<Nodes>,
    dispatcher: Dispatcher,
    _raft: watch::Sender<RaftStatus>,
    applied: u64,
}

fn model() -> ModelIdentity {
    let layout =
        KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
    ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout }
}

pub(crate) fn status() -> RaftStatus {
    RaftStatus {
        id: 1,
        term: 1,
        role: millrace_log::Role::Leader,
        leader: Some(1),
        applied: 0,
        committed: 0,
        last_index: 0,
        first_index: 1,
        snapshot_index: 0,
        members: Arc::default(),
        members_index: 0,
        peers: Arc::default(),
        log: 0,
        frames_refused: 0,
        sends_dropped: 0,
        disk_full: false,
        failure: None,
    }
}

impl World {
    fn new() -> Self {
        let (cluster, nodes) = (SharedCluster::default(), Arc::new(Nodes::default()));
        let (raft, watched) = watch::channel(status());
        let dispatcher = Dispatcher::serving(ReplicaId(1), Models::single(model()), cluster.clone(), nodes.clone(), watched);
        let mut world = Self { cluster, nodes, dispatcher, _raft: raft, applied: 0 };
        world.apply(&Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([5; 32]) });
        world
    }

    fn apply(&mut self, command: &Command) -> Answer {
        self.applied += 1;
        self.cluster.write().apply_entry(self.applied, &command.clone().into())
    }

    fn submit(&self, spec: RequestSpec) -> Result<RequestHandle, SubmitError> {
        self.dispatcher.submit(spec)
    }

    /// Passes on a node's event, as its link would.
    fn hear(&self, from: NodeId, event: NodeEvent) {
        let is_new_transfer = self.dispatcher.gateway().hear(Instant::now(), from, &event);
        if is_new_transfer && let NodeEvent::Transferred(stats) = &event {
            self.dispatcher.count_transfer(stats, "quic");
        }
        self.dispatcher.deliver(from, event);
    }

    fn token(&self, from: NodeId, token: TokenOut) {
        self.hear(from, NodeEvent::Token(ScoredToken::new(token)));
    }

    fn preview(&self, tokens: &[TokenId], max_new: u32) -> Preview {
        self.dispatcher.gateway().preview(Instant::now(), DEFAULT_TENANT, tokens, max_new).unwrap()
    }

    /// The recorded decisions, oldest first: all, or those of one request.
    fn records(&self, request: Option<RequestId>) -> Vec<Record> {
        let entries = self.dispatcher.decisions().find(&Filter { request, ..Filter::default() }, usize::MAX);
        entries.into_iter().map(|entry| entry.record).collect()
    }

    fn join(&mut self, name: &str, role: Role, instance: u128) -> Fake {
        let address = "127.0.0.1:9".into();
        let join = Join { name: name.into(), role, address, instance, pid: 1, model: model(), slots: 100 };
        let Answer::Joined { node, epoch } = self.apply(&Command::Join(join)) else { panic!("joined") };
        let (sender, sent) = mpsc::unbounded_channel();
        let outbox: Outbox = Arc::new(move |m| sender.send(m).is_ok());
        let link = self.link(name, instance, (node, epoch), outbox);
        Fake { who: (node, epoch), name: name.into(), instance, link, sent }
    }

    fn link(&self, name: &str, instance: u128, who: (NodeId, Epoch), outbox: Outbox) -> LinkId {
        let link = self.nodes.connect(Instant::now(), name, instance, outbox);
        let load = Load { free_blocks: 100, total_blocks: 100, ..Load::default() };
        let role = self.cluster.read().node(who.0).map_or(Role::Decode, |node| node.role);
        self.nodes.reported(Instant::now(), name, link, NodeReport::new(who, role, load));
        // Heard from in an hour: no pause of the test makes it silent.
        self.nodes.heard(Instant::now() + Duration::from_secs(3600), name, link);
        self.nodes.answered(Instant::now() + Duration::from_secs(3600), name, link);
        link
    }

    /// The node's process has another link.
    fn relink(&self, fake: &mut Fake, outbox: Outbox) {
        fake.link = self.link(&fake.name, fake.instance, fake.who, outbox);
    }
}

impl Fake {
    async fn ticket(&mut self) -> Ticket {
        loop {
            match self.sent.recv().await {
                Some(Frame::Assignment(assignment)) => return assignment.ticket,
                Some(Frame::Cancel(_)) => {} // of an attempt that another process of this name had
                Some(Frame::QueueReport(_)) => {}
                other => panic!("{other:?}"),
            }
        }
    }
}

fn spec(tokens: u32) -> RequestSpec {
    RequestSpec::greedy(DEFAULT_TENANT.into(), (0..tokens).collect(), 4)
}

fn cancel(attempt: AttemptId) -> Frame {
    Frame::Cancel(attempt)
}

fn out(attempt: AttemptId, index: u32, last: bool) -> TokenOut {
    let finish = last.then_some(Finish::Length);
    TokenOut { attempt, index, token: 50 + index, logprob: 0.0, prefill: None, finish }
}

async fn tokens(running: &mut RequestHandle) -> Vec<u32> {
    let mut indices = Vec::new();
    while let Some(event) = running.next().await {
        match event {
            Output::Token { index, token, .. } => {
                assert_eq!(token, 50 + index);
                indices.push(index);
            }
            Output::Prefilled { .. } => assert!(indices.is_empty(), "what the prompt took is known before the first token"),
            Output::Finished { .. } => return indices,
            Output::Failed { kind, detail, .. } => panic!("{kind:?}: {detail}"),
        }
    }
    panic!("no end")
}

#[tokio::test]
async fn an_answer_flows_and_leaves_nothing_behind() {
    let mut world = World::new();
    assert!(world.dispatcher.ready().is_err());
    assert!(matches!(world.submit(spec(20)), Err(SubmitError::NoNodes { .. })));
    let mut node = world.join("decode-0", Role::Decode, 1);
    world.dispatcher.ready().unwrap();
    let mut running = world.submit(spec(20)).unwrap();
    let ticket = node.ticket().await;
    assert_eq!((ticket.prompt_tokens, ticket.tokens.len(), ticket.delivered()), (20, 20, 0));
    assert_eq!((ticket.attempt.request, ticket.decode), (running.id, None));
    for index in 0..4 {
        world.token(node.who.0, out(ticket.attempt, index, index == 3));
    }
    assert_eq!(tokens(&mut running).await, [0, 1, 2, 3]);
    assert_eq!(running.next().await, None);
    assert_eq!(world.dispatcher.running(), 0);
    assert!(node.sent.try_recv().is_err(), "an answer that is whole needs no cancel");
}

#[tokio::test]
async fn a_lost_link_moves_the_request_to_another_node() {
    let mut world = World::new();
    let mut fakes = [world.join("decode-0", Role::Decode, 1), world.join("decode-1", Role::Decode, 2)];
    let mut running = world.submit(spec(20)).unwrap();
    let first = fakes.iter_mut().position(|f| matches!(f.sent.try_recv(), Ok(Frame::Assignment(_)))).unwrap();
    let (lost, other) = (fakes[first].name.clone(), 1 - first);
    let attempt = AttemptId { request: running.id, attempt: 0 };
    world.token(fakes[first].who.0, out(attempt, 0, false));
    world.token(fakes[first].who.0, out(attempt, 1, false));
    assert!(matches!(running.next().await, Some(Output::Token { index: 0, .. })));
    assert!(matches!(running.next().await, Some(Output::Token { index: 1, .. })));
    world.nodes.detach(&lost, fakes[first].link);
    let ticket = fakes[other].ticket().await;
    assert_eq!((ticket.attempt.attempt, ticket.delivered()), (1, 2));
    assert_eq!(ticket.tokens[20..], [50, 51]);
    for index in 2..4 {
        world.token(fakes[other].who.0, out(ticket.attempt, index, index == 3));
    }
    assert_eq!(tokens(&mut running).await, [2, 3]);
}

#[tokio::test]
async fn tickets_that_cannot_be_sent_are_no_failed_attempts() {
    let mut world = World::new();
    let mut fakes: Vec<Fake> = (0..8).map(|n| world.join(&format!("decode-{n}"), Role::Decode, n)).collect();
    // A replica that stood still: its nodes have ended their links, and it has not read that yet.
    fakes.iter_mut().for_each(|fake| world.relink(fake, Arc::new(|_| false)));
    let mut running = world.submit(spec(20)).unwrap();
    let linked = |world: &World, fake: &Fake| world.nodes.seen(Instant::now(), &fake.name, fake.who.1).unwrap().linked;
    while fakes.iter().filter(|fake| linked(&world, fake)).count() > 1 {
        world.submit(spec(20)).unwrap();
    }
    let mut late = world.submit(spec(20)).expect("the last link is lost too, and may be back in a moment");
    let (sender, sent) = mpsc::unbounded_channel();
    fakes[0].sent = sent;
    world.relink(&mut fakes[0], Arc::new(move |m| sender.send(m).is_ok()));
    let attempt = AttemptId { request: running.id, attempt: 0 };
    let last = AttemptId { request: late.id, attempt: 0 };
    let mut waiting = vec![attempt, last];
    while !waiting.is_empty() {
        let sent = fakes[0].ticket().await.attempt;
        waiting.retain(|attempt| *attempt != sent);
    }
    for attempt in [attempt, last] {
        (0..4).for_each(|index| world.token(fakes[0].who.0, out(attempt, index, index == 3)));
    }
    assert_eq!((tokens(&mut running).await, tokens(&mut late).await), (vec![0, 1, 2, 3], vec![0, 1, 2, 3]));
}

#[tokio::test]
async fn a_new_incarnation_is_another_node() {
    let mut world = World::new();
    let mut old = world.join("decode-0", Role::Decode, 1);
    let _running = world.submit(spec(20)).unwrap();
    old.ticket().await;
    let mut new = world.join("decode-0", Role::Decode, 2);
    assert_eq!(new.ticket().await.attempt.attempt, 1);
    assert!(matches!(old.sent.recv().await, Some(Frame::Cancel(_))));
}

#[tokio::test]
async fn a_process_that_joined_anew_is_told_to_stop_what_it_had() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let _running = world.submit(spec(20)).unwrap();
    let attempt = node.ticket().await.attempt;
    world.apply(&Command::Leave { node: node.who.0, epoch: node.who.1 });
    let mut again = world.join("decode-0", Role::Decode, 1);
    assert_eq!(again.sent.recv().await, Some(cancel(attempt)));
}

#[tokio::test]
async fn a_client_that_leaves_cancels() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let running = world.submit(spec(20)).unwrap();
    let ticket = node.ticket().await;
    drop(running);
    assert_eq!(node.sent.recv().await, Some(cancel(ticket.attempt)));
}

#[tokio::test]
async fn a_stopping_replica_ends_its_requests() {
    let mut world = World::new();
    let _node = world.join("decode-0", Role::Decode, 1);
    let mut running = world.submit(spec(20)).unwrap();
    world.dispatcher.stop();
    assert!(matches!(running.next().await, Some(Output::Failed { kind: FailureKind::Stopping, .. })));
    assert!(matches!(world.submit(spec(20)), Err(SubmitError::NotReady(_))));
}

#[tokio::test]
async fn senseless_requests_are_refused() {
    let mut world = World::new();
    let _node = world.join("decode-0", Role::Decode, 1);
    let submit = |change: fn(&mut RequestSpec)| {
        let mut spec = spec(20);
        change(&mut spec);
        world.submit(spec).map(|_| ()).unwrap_err()
    };
    assert!(matches!(submit(|p| p.tokens.clear()), SubmitError::Invalid(_)));
    assert!(matches!(submit(|p| p.sampling.max_new = 0), SubmitError::Invalid(_)));
    assert!(matches!(submit(|p| p.cache_salt = vec![0; 257]), SubmitError::Invalid(_)));
    assert!(matches!(submit(|p| p.sampling.max_new = u32::MAX), SubmitError::TooLong { .. }));
    assert_eq!(submit(|p| p.tokens = vec![1; 1600]), SubmitError::TooLong { tokens: 1601, max: 1600 });
    assert!(matches!(submit(|p| p.tenant = "nobody".into()), SubmitError::NotReady(_)));
    assert_eq!(world.dispatcher.running(), 0);
}

#[tokio::test]
async fn what_is_in_flight_counts_before_a_heartbeat_shows_it() {
    let mut world = World::new();
    let mut fakes = [world.join("decode-0", Role::Decode, 1), world.join("decode-1", Role::Decode, 2)];
    let running: Vec<RequestHandle> =
        (0..8).map(|i| world.submit(RequestSpec { tokens: vec![i; 64], ..spec(64) }).unwrap()).collect();
    let counts = fakes.each_mut().map(|f| std::iter::from_fn(|| f.sent.try_recv().ok()).count());
    assert_eq!(counts, [4, 4], "{} requests spread evenly", running.len());
}

#[tokio::test]
async fn a_prompt_counts_on_its_node_before_the_node_reports_it() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    loaded(&world, &node, 0);
    let _running = world.submit(spec(64)).unwrap();
    node.ticket().await;
    assert_eq!(world.preview(&[1; 64], 4).route.unwrap().decision.cost.queue_us / 1000, 64);
}

/// A node that has measured a millisecond a token, with so many tokens queued.
fn loaded(world: &World, fake: &Fake, queued_tokens: u64) {
    let load = Load { free_blocks: 100, total_blocks: 100, queued_tokens, prefill_ns_per_token: 1_000_000, ..Load::default() };
    world.nodes.reported(
        Instant::now() + Duration::from_secs(3600),
        &fake.name,
        fake.link,
        NodeReport::new(fake.who, Role::Decode, load),
    );
}

#[tokio::test]
async fn a_decision_is_kept_with_what_came_of_it() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    loaded(&world, &node, 0);
    let mut running = world.submit(spec(64)).unwrap();
    let attempt = node.ticket().await.attempt;
    let made = world.records(None);
    let decision = made[0].placed.as_ref().unwrap();
    assert_eq!((made.len(), made[0].attempt, made[0].tokens, made[0].observed.outcome), (1, attempt, 64, None));
    assert_eq!((decision.prefill, decision.cost.prefill_us), (node.who.0, 64_000));
    let stats = PrefillStats { node: "decode-0".into(), cached_tokens: 16, queue_us: 5, compute_us: 144_000 };
    world.token(NodeId(77), TokenOut { prefill: Some(stats.clone()), ..out(attempt, 0, false) }); // a stranger's word
    world.token(node.who.0, TokenOut { prefill: Some(stats), ..out(attempt, 0, false) });
    (1..4).for_each(|index| world.token(node.who.0, out(attempt, index, index == 3)));
    assert_eq!(tokens(&mut running).await, [0, 1, 2, 3]);
    let seen = world.records(Some(running.id))[0].observed;
    assert_eq!((seen.outcome, seen.cached_tokens, seen.compute_us, seen.tokens), (Some(Outcome::Done), Some(16), Some(144_000), 4));
    let counts = world.dispatcher.beliefs();
    assert_eq!((counts.prefill_belief, counts.prefill_found, counts.decode_belief), (0, 1, 0));
}

#[tokio::test]
async fn an_attempt_that_moves_or_is_dropped_says_so() {
    let mut world = World::new();
    let mut old = world.join("decode-0", Role::Decode, 1);
    let running = world.submit(spec(20)).unwrap();
    old.ticket().await;
    let mut new = world.join("decode-0", Role::Decode, 2);
    new.ticket().await;
    let id = running.id;
    let outcomes = || -> Vec<_> { world.records(Some(id)).iter().map(|r| r.observed.outcome).collect() };
    assert_eq!(outcomes(), [Some(Outcome::Moved), None]);
    drop(running);
    assert!(matches!(new.sent.recv().await, Some(Frame::Cancel(_))));
    while world.dispatcher.running() > 0 {
        tokio::task::yield_now().await;
    }
    assert_eq!(outcomes(), [Some(Outcome::Moved), Some(Outcome::Dropped)]);
}

#[tokio::test]
async fn a_request_is_refused_once_it_cannot_meet_its_slo() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    loaded(&world, &node, 3_400);
    let wish = |ms| RequestSpec { ttft_max: Some(Duration::from_millis(ms)), ..spec(100) };
    assert_misses_slo(world.submit(wish(500)).unwrap()).await;
    let record = &world.records(None)[0];
    assert!(matches!(record.placed, Err(NoPlace::Overloaded { .. })), "a refusal is a decision too");

    world.apply(&set("slo.ttft_ms", 300));
    assert_misses_slo(world.submit(spec(100)).unwrap()).await;
    let _too_long = world.submit(RequestSpec { ttft_max: Some(Duration::from_millis(50)), ..spec(120) }).unwrap();
    loaded(&world, &node, 0);
    assert_eq!(node.ticket().await.tokens.len(), 120, "no idle node could be on time, so a retry would not help");
}

async fn assert_misses_slo(mut request: RequestHandle) {
    let output = request.next().await;
    assert!(
        matches!(output, Some(Output::Failed { reason: Some(millrace_control::failure::FailureReason::SloMissed), .. })),
        "{output:?}"
    );
}

#[tokio::test]
async fn a_moved_request_is_not_refused_for_the_objective() {
    let mut world = World::new();
    let mut fakes = [world.join("decode-0", Role::Decode, 1), world.join("decode-1", Role::Decode, 2)];
    fakes.iter().for_each(|fake| loaded(&world, fake, 0));
    let _running = world.submit(RequestSpec { ttft_max: Some(Duration::from_millis(500)), ..spec(100) }).unwrap();
    let first = fakes.iter_mut().position(|f| matches!(f.sent.try_recv(), Ok(Frame::Assignment(_)))).unwrap();
    fakes.iter().for_each(|fake| loaded(&world, fake, 50_000));
    world.nodes.detach(&fakes[first].name, fakes[first].link);
    assert_eq!(fakes[1 - first].ticket().await.attempt.attempt, 1);
}

#[test]
fn a_mostly_cached_prompt_is_explained_as_computed_where_it_is_decoded() {
    use millrace_types::identity::{Chain, block_names};
    use millrace_types::message::{BlockOp, Delta};
    let mut world = World::new();
    let [prefill, decode] = [world.join("prefill-0", Role::Prefill, 1), world.join("decode-0", Role::Decode, 2)];
    loaded(&world, &prefill, 0);
    loaded(&world, &decode, 0);
    let tokens: Vec<u32> = (0..400).collect();
    let place = |world: &World| {
        let decision = world.preview(&tokens, 64).route.unwrap().decision;
        (decision.prefill, decision.decode)
    };
    assert_eq!(place(&world), (prefill.who.0, Some(decode.who.0)));
    let chain = Chain::new(TenantKey([5; 32]), &model().fingerprint(), b"");
    let ops = block_names(&chain, &tokens[..384], 16).into_iter().map(BlockOp::Stored).collect();
    world.apply(&Command::Deltas(vec![Delta { node: decode.who.0, epoch: decode.who.1, base_seq: 0, seq: 1, ops }]));
    assert_eq!(place(&world), (decode.who.0, None));
}

#[test]
fn a_prefix_shows_in_the_explanation() {
    use millrace_types::identity::{Chain, block_names};
    use millrace_types::message::{BlockOp, Delta};
    let mut world = World::new();
    let node = world.join("decode-0", Role::Decode, 1);
    let tokens: Vec<u32> = (0..40).collect();
    let chain = Chain::new(TenantKey([5; 32]), &model().fingerprint(), b"");
    let ops = block_names(&chain, &tokens[..32], 16).into_iter().map(BlockOp::Stored).collect();
    world.apply(&Command::Deltas(vec![Delta { node: node.who.0, epoch: node.who.1, base_seq: 0, seq: 1, ops }]));
    let explained = world.preview(&tokens, 4);
    assert_eq!((explained.prompt_tokens / explained.block_tokens, explained.nodes[0].cached_blocks), (2, 2));
    assert_eq!(explained.route.unwrap().decision.prefill, node.who.0);
}

#[tokio::test]
async fn a_draining_replica_finishes_what_runs_and_takes_nothing_new() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let mut running = world.submit(spec(20)).unwrap();
    let ticket = node.ticket().await;
    world.dispatcher.drain();
    assert!(matches!(world.submit(spec(20)), Err(SubmitError::NotReady(_))));
    assert!(world.dispatcher.ready().is_err());
    for index in 0..4 {
        world.token(node.who.0, out(ticket.attempt, index, index == 3));
    }
    assert_eq!(tokens(&mut running).await, [0, 1, 2, 3]);
}

#[test]
fn a_drained_node_keeps_what_it_decodes_until_another_has_room() {
    let mut world = World::new();
    let (drained, other) = (world.join("decode-0", Role::Decode, 1), world.join("decode-1", Role::Decode, 2));
    world.apply(&Command::SetState { node: drained.who.0, state: NodeState::Draining });
    let peer = world.cluster.read().peer(drained.who.0).unwrap();
    let moves = |free_blocks, total_blocks| {
        let load = Load { free_blocks, total_blocks, ..Load::default() };
        world.nodes.reported(
            Instant::now() + Duration::from_secs(3600),
            &other.name,
            other.link,
            NodeReport::new(other.who, Role::Decode, load),
        );
        world.dispatcher.gateway().to_be_emptied(Instant::now(), &peer, 33)
    };
    assert!(!moves(2, 100) && moves(3, 100), "33 tokens take three blocks");
    assert!(moves(0, 0), "nothing is known of it yet");
}

#[tokio::test]
async fn of_a_drained_node_no_more_leave_than_others_have_room_for() {
    let mut world = World::new();
    let drained = world.join("decode-0", Role::Decode, 1);
    let mut prefill = world.join("prefill-0", Role::Prefill, 2);
    let other = world.join("decode-1", Role::Decode, 3);
    world.apply(&Command::SetState { node: drained.who.0, state: NodeState::Draining });
    let peer = world.cluster.read().peer(drained.who.0).unwrap();
    let leaves = |tokens| world.dispatcher.gateway().to_be_emptied(Instant::now(), &peer, tokens);
    assert!(leaves(900), "57 of 100 blocks");
    let _running = world.submit(spec(900)).unwrap();
    assert_eq!(prefill.ticket().await.decode.map(|decode| decode.node), Some(other.who.0));
    assert!(!leaves(900) && leaves(600), "57 are given away, though no load shows it yet");
}

#[tokio::test]
async fn what_a_node_computes_and_decodes_alone_takes_its_room_too() {
    let mut world = World::new();
    let drained = world.join("decode-0", Role::Decode, 1);
    let mut other = world.join("decode-1", Role::Decode, 2);
    world.apply(&Command::SetState { node: drained.who.0, state: NodeState::Draining });
    let peer = world.cluster.read().peer(drained.who.0).unwrap();
    let leaves = |tokens| world.dispatcher.gateway().to_be_emptied(Instant::now(), &peer, tokens);
    let _running = world.submit(spec(900)).unwrap();
    assert_eq!(other.ticket().await.decode, None);
    assert!(!leaves(900) && leaves(600));
}

#[tokio::test]
async fn a_request_that_waits_for_a_place_needs_no_node_and_is_asked_for_once() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    world.nodes.detach(&node.name, node.link);
    let _running = world.submit(spec(20)).unwrap();
    let (sender, sent) = mpsc::unbounded_channel();
    node.sent = sent;
    world.relink(&mut node, Arc::new(move |m| sender.send(m).is_ok()));
    assert_eq!(node.ticket().await.attempt.attempt, 0);
    assert_eq!(world.dispatcher.gateway().models.first().asked.ranked(9)[0].count, 1, "each try to place it is the same request's");
    assert_eq!(world.dispatcher.needed(), BTreeMap::from([(node.who.0, 1)]));
    world.nodes.detach(&node.name, node.link);
    while !world.dispatcher.needed().is_empty() {
        tokio::task::yield_now().await;
    }
    assert_eq!(world.dispatcher.running(), 1, "it has not ended");
}

#[tokio::test]
async fn a_resumed_request_sends_a_ticket_that_says_what_is_delivered() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let mut running = world.submit(RequestSpec { delivered: vec![50, 51], cached_tokens: 16, ..spec(20) }).unwrap();
    let ticket = node.ticket().await;
    assert_eq!((ticket.prompt_tokens, ticket.delivered(), &ticket.tokens[20..]), (20, 2, &[50, 51][..]));
    for index in 2..4 {
        world.token(node.who.0, out(ticket.attempt, index, index == 3));
    }
    assert_eq!(tokens(&mut running).await, [2, 3]);
    let all = RequestSpec { delivered: vec![50, 51, 52, 53], ..spec(20) };
    assert!(matches!(world.submit(all), Err(SubmitError::Invalid(_))));
}

fn set(key: &str, value: u64) -> Command {
    Command::Policy(PolicyCommand::SetConfig { if_version: None, set: vec![(key.into(), Some(value))] })
}

#[tokio::test]
async fn settings_count_from_the_moment_that_they_are_applied() {
    let mut world = World::new();
    let node = world.join("decode-0", Role::Decode, 1);
    let _running = world.submit(spec(20)).unwrap();
    world.apply(&set("request.running_max", 1));
    assert_eq!(world.submit(spec(20)).unwrap_err(), SubmitError::NoCapacity);
    world.apply(&set("request.running_max", 2));
    world.apply(&set("request.tokens_max", 23));
    assert_eq!(world.submit(spec(20)).unwrap_err(), SubmitError::TooLong { tokens: 24, max: 23 });
    world.apply(&set("request.tokens_max", 24));
    world.submit(spec(20)).unwrap();
    world.apply(&set("request.running_max", 4));
    world.apply(&set("request.tokens_max", 2000));
    loaded(&world, &node, 3_000);
    world.apply(&set("slo.ttft_ms", 1_200));
    assert_misses_slo(world.submit(spec(1000)).unwrap()).await;
    world.apply(&set("slo.ttft_ms", 0));
    world.submit(spec(1000)).unwrap();
}

#[tokio::test]
async fn a_deleted_tenants_requests_end() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let (name, key) = ("acme".to_owned(), TenantKey([9; 32]));
    let create = PolicyCommand::CreateTenant { name: name.clone(), key, api_key: None, limits: Limits::default() };
    world.apply(&Command::Policy(create));
    let mut running = world.submit(RequestSpec { tenant: name.clone(), ..spec(20) }).unwrap();
    let ticket = node.ticket().await;
    assert!(ticket.tenant_key == key);
    let mut other = world.submit(spec(20)).unwrap();
    let others = node.ticket().await;
    world.apply(&Command::Policy(PolicyCommand::DeleteTenant { name }));
    assert!(matches!(running.next().await, Some(Output::Failed { kind: FailureKind::TenantGone, .. })));
    assert_eq!(node.sent.recv().await, Some(cancel(ticket.attempt)));
    for index in 0..4 {
        world.token(node.who.0, out(others.attempt, index, index == 3));
    }
    assert_eq!(tokens(&mut other).await, [0, 1, 2, 3], "others go on");
    let asked = world.dispatcher.gateway().models.first().asked.ranked(9);
    assert_eq!(asked.iter().map(|a| (a.tenant.as_str(), a.blocks)).collect::<Vec<_>>().len(), 2);
}

/// A request whose `count` tokens have all come from its node while its client read none.
async fn unread_answer(world: &mut World, count: usize) -> RequestHandle {
    let mut node = world.join("decode-0", Role::Decode, 1);
    let mut spec = spec(20);
    spec.sampling.max_new = count as u32;
    let mut request = world.submit(spec).unwrap();
    let attempt = node.ticket().await.attempt;
    for index in 0..count as u32 {
        world.token(node.who.0, out(attempt, index, index + 1 == count as u32));
        tokio::task::yield_now().await;
    }

    (&mut request.stats).await.unwrap();
    assert_eq!(world.dispatcher.running(), 0);
    request
}

#[tokio::test]
async fn a_request_ends_while_its_client_pauses_and_the_answer_waits() {
    let count = 4 * EVENTS_MAX;
    let mut request = unread_answer(&mut World::new(), count).await;
    for expected in 0..count as u32 {
        assert!(matches!(request.next().await, Some(Output::Token { index, .. }) if index == expected));
    }
    assert!(!matches!(request.next().await, Some(Output::Failed { .. })));
}

mod slow {
    use super::*;

    /// The nodes finish the request, but its last token finds the client's queue full.
    #[tokio::test]
    async fn a_client_that_lost_a_token_gets_the_reason_and_no_finish() {
        let mut request = unread_answer(&mut World::new(), unread::OUTPUTS_MAX + 1).await;
        for expected in 0..unread::OUTPUTS_MAX as u32 {
            assert!(matches!(request.next().await, Some(Output::Token { index, .. }) if index == expected));
        }
        assert!(matches!(request.next().await, Some(Output::Failed { kind: FailureKind::SlowClient, .. })));
        assert_eq!(request.next().await, None);
    }
}
