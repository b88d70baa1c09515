//! One valid example of each message, command and answer. A test reads the enums' source and names what is missing here.

use millrace_cluster::cluster::{
    Answer, ApiKeyDigest, Checksum, Cluster, Command, DeltaVerdict, DigestVerdict, Entry, Eviction, Limits, LimitsChange, Member,
    MemberChange, NodeState, PolicyCommand, ReplicaInfo, SnapshotVerdict, TenantSetting,
};
use millrace_types::identity::{Owner, TenantKey};
use millrace_types::ids::{AttemptId, BlockHash, Epoch, Generation, NodeId, ReplicaId, RequestId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::*;
use millrace_types::sampling::Sampling;

pub fn attempt() -> AttemptId {
    AttemptId { request: RequestId(0x1234 << 64), attempt: 1 }
}

pub fn block(byte: u8) -> BlockHash {
    BlockHash([byte; 16])
}

pub fn model() -> ModelIdentity {
    let layout =
        KvLayout { layers: 4, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::F32 };
    ModelIdentity { name: "a model with a longer name".into(), weights: [1; 32], tokenizer: [2; 32], layout }
}

fn ticket() -> Ticket {
    let sampling = Sampling { temperature: 0.7, top_p: 0.9, top_k: 0, seed: 3, max_new: 64, eos: vec![2, 3], ignore_eos: false };
    let decode = Peer { node: NodeId(2), epoch: Epoch(5), name: "decode-1".into(), address: "127.0.0.1:4000".into() };
    Ticket {
        attempt: attempt(),
        gateway: ReplicaId(1),
        decode: Some(decode),
        tokens: (0..40).collect(),
        prompt_tokens: 33,
        sampling,
        tenant_key: TenantKey([9; 32]),
        cache_salt: b"salt".to_vec(),
        budget_us: 1_000_000,
        trace: [4; 25],
    }
}

pub fn join(name: &str, role: Role) -> Join {
    Join { name: name.into(), role, address: "127.0.0.1:4001".into(), instance: 7, pid: 8, model: model(), slots: 100 }
}

fn load() -> Load {
    Load { queued_tokens: 5, running: 2, free_blocks: 60, evictable_blocks: 30, total_blocks: 100, ..Load::default() }
}

fn delta() -> Delta {
    let ops = vec![BlockOp::Stored(block(1)), BlockOp::ToHost(block(2)), BlockOp::ToDisk(block(3)), BlockOp::Evicted(block(4))];
    Delta { node: NodeId(1), epoch: Epoch(1), base_seq: 0, seq: 4, ops }
}

fn page() -> SnapshotPage {
    SnapshotPage { node: NodeId(2), epoch: Epoch(2), seq: 9, page: 0, pages: 2, blocks: vec![block(5), block(6)] }
}

fn digest() -> CacheDigest {
    CacheDigest { node: NodeId(1), epoch: Epoch(1), seq: 4, blocks: 3, digest: 77 }
}

fn report(result: CacheResult) -> Frame {
    Frame::CacheReport(CacheReport { id: 3, node: NodeId(1), epoch: Epoch(1), result })
}

fn order(task: CacheTask) -> Frame {
    Frame::CacheOrder(CacheOrder { id: 3, epoch: Epoch(1), task })
}

fn token() -> TokenOut {
    let prefill = Some(PrefillStats { node: "prefill-1".into(), ..Default::default() });
    TokenOut { attempt: attempt(), index: 1, token: 2, logprob: -0.5, prefill, finish: Some(Finish::Stop) }
}

/// At least one of each frame, and each option set in one of them.
pub fn frames() -> Vec<Frame> {
    [plain_frames(), tier_frames().into(), frames_with_options()].concat()
}

fn plain_frames() -> Vec<Frame> {
    let (attempt, epoch, node, detail) = (attempt(), Epoch(1), NodeId(1), String::from("because of something"));
    let hello = Hello {
        cluster: "fuzz".into(),
        name: "prefill-1".into(),
        instance: 1 << 100,
        node,
        epoch,
        model: Some(model()),
        purpose: LinkPurpose::Main,
    };
    let generation = Generation(3);
    let mut all = vec![
        Frame::Hello(hello),
        Frame::Refuse("model: layers differs".into()),
        Frame::Raft(vec![7; 90]),
        Frame::Forward { id: 4, command: vec![2; 40] },
        Frame::Forwarded { id: 4, result: Ok(vec![2; 20]) },
        Frame::Forwarded { id: 4, result: Err(detail.clone()) },
        Frame::Join(join("prefill-1", Role::Prefill)),
        Frame::Joined { node, epoch },
        Frame::JoinRefused { reason: detail.clone(), retry: true },
        node_report(|_| {}),
        Frame::Delta(delta()),
        Frame::DeltaApplied { epoch, seq: 5 },
        Frame::WantSnapshot { epoch },
        Frame::Snapshot(page()),
        Frame::Assignment(Assignment::new(ticket())),
        Frame::Cancel(attempt),
        Frame::ScoredToken(ScoredToken::new(token())),
        Frame::Failed(AttemptFailed { attempt, kind: FailKind::Engine, detail: detail.clone() }),
        Frame::Handover(HandoverStats {
            attempt,
            node: "d".into(),
            bytes: 9,
            blocks_sent: 2,
            blocks_had: 1,
            transfer_us: 5,
            exposed_us: 1,
        }),
        Frame::OpenTransfer(OpenTransfer::new(Assignment::new(ticket()))),
        Frame::Granted(Granted { attempt, have_blocks: 1, generation, credit_bytes: 1 << 20 }),
        Frame::Declined { attempt, kind: FailKind::NoRoom, detail: detail.clone() },
        Frame::Credit { attempt, bytes: 1 << 21 },
        Frame::Fin(Fin { attempt, generation, cells: 12, digest_sum: 99, first_token: 5, finished: false }),
        Frame::Received { attempt },
        Frame::Resume { attempt, generation },
        Frame::Resumed(Resumed { attempt, generation, credit_bytes: 1 << 20, stands: vec![7, 0, u64::MAX] }),
        Frame::Lanes { port: 7302 },
        Frame::Abort { attempt, kind: FailKind::PeerLost, detail: detail.clone() },
        Frame::Leave { node, epoch },
        Frame::Drain { node, epoch },
        Frame::Query { id: 1, json: r#"{"q":"status"}"#.into() },
        Frame::Answer { id: 1, result: Ok("{}".into()) },
        Frame::CacheDigest(digest()),
        Frame::Ping,
        Frame::Revoked(9, vec!["decode-1".into()]),
        Frame::Log(1 << 90),
        Frame::NotNow(detail.clone()),
        Frame::NoMember(detail),
        Frame::Replicas(vec![ReplicaAddress { replica: ReplicaId(1), address: "127.0.0.1:7000".into() }; 3]),
    ];
    all.extend([
        order(CacheTask::Pin { version: 2, names: vec![block(1), block(2)] }),
        order(CacheTask::Evict { what: Evict::Prompt(vec![block(1)]), dry_run: true }),
        order(CacheTask::Evict { what: Evict::Owner(Owner(5)), dry_run: false }),
        order(CacheTask::Verify),
        report(CacheResult::Pinned { version: 2, pins: PinCount { held: 1, absent: 2, over: 0 } }),
        report(CacheResult::Evicted(EvictCount::default())),
        report(CacheResult::Verified(Verified { settled_seq: Some(4), damaged_names: vec![block(9)], ..Verified::default() })),
        report(CacheResult::Refused),
    ]);
    all
}

/// At least one of each command; in this order they build a state that has something of everything.
pub fn commands() -> Vec<Command> {
    let (tenant, api_key) = (String::from("acme"), ApiKeyDigest([7; 32]));
    let add = |id: u64| {
        let (name, address) = (format!("coordinator-{id}"), format!("127.0.0.1:{}", 7000 + id));
        Command::Members(MemberChange::Add { replica: ReplicaId(id), name, address })
    };
    let info = ReplicaInfo { http_address: "127.0.0.1:80".into(), pid: 3, instance: 4 };
    let member = Member { name: "coordinator-1".into(), address: "127.0.0.1:7001".into(), log: Some(5) };
    let checksum = Checksum { method: 2, index: 3, sum: 9 };
    let pin =
        PolicyCommand::Pin { tenant: tenant.clone(), label: "p".into(), names: vec![block(1), block(2)], ttl_us: Some(1 << 30) };
    vec![
        Command::PutTenant { name: "default".into(), key: TenantKey([1; 32]) },
        Command::Join(join("prefill-1", Role::Prefill)),
        Command::Join(join("decode-1", Role::Decode)),
        Command::Join(join("decode-2", Role::Decode)),
        Command::Renew { elapsed_us: 500_000, nodes: vec![(NodeId(1), Epoch(1)), (NodeId(2), Epoch(2))] },
        Command::Deltas(vec![delta(), Delta { node: NodeId(2), epoch: Epoch(2), ..delta() }]),
        Command::Snapshot(page()),
        Command::Digests(vec![digest()]),
        Command::SetState { node: NodeId(2), state: NodeState::Cordoned },
        add(1),
        add(2),
        Command::Members(MemberChange::Promote { replica: ReplicaId(1) }),
        Command::Enroll { replica: ReplicaId(1), member },
        Command::Announce { replica: ReplicaId(1), info },
        Command::Checksum { replica: ReplicaId(1), checksum },
        Command::Members(MemberChange::Remove { replica: ReplicaId(2) }),
        Command::Policy(PolicyCommand::CreateTenant {
            name: tenant.clone(),
            key: TenantKey([2; 32]),
            api_key: Some(api_key),
            limits: Limits { running_max: 3, ..Limits::default() },
        }),
        Command::Policy(PolicyCommand::SetConfig { if_version: None, set: vec![("slo.ttft_ms".into(), Some(500))] }),
        Command::Policy(PolicyCommand::ChangeLimits { name: tenant.clone(), limits: LimitsChange::default() }),
        Command::Policy(PolicyCommand::RotateKey { name: tenant.clone(), api_key: ApiKeyDigest([8; 32]), keep: true }),
        Command::Policy(pin),
        Command::Policy(PolicyCommand::Unpin { pin: 9 }),
        Command::Policy(PolicyCommand::DeleteTenant { name: "nobody".into() }),
        Command::Leave { node: NodeId(3), epoch: Epoch(3) },
        Command::Forget { node: NodeId(3) },
        Command::Members(MemberChange::Replace { old: ReplicaId(3), new: ReplicaId(1) }),
    ]
}

fn frames_with_options() -> Vec<Frame> {
    let (ticket, token) = (&ticket(), &scored_token());
    let mut assignment = Assignment::new(ticket.clone());
    (assignment.options, assignment.priority) = (options(), -3);
    let (mut open, mut fetch) = (OpenTransfer::new(assignment.clone()), FetchRequest::new(Fetch::default()));
    (open.window_from, fetch.window_from, fetch.by_layer) = (1, 2, true);
    let tagged =
        [Frame::Assignment(assignment), Frame::OpenTransfer(open), Frame::FetchRequest(fetch), Frame::ScoredToken(token.clone())];
    let (mut details, mut ranks) = (millrace_types::message::NodeDetails::default(), millrace_types::message::Ranks::default());
    (ranks.tensor, ranks.pipeline, ranks.expert, ranks.hosts) = (8, 3, true, 6);
    details.ranks = Some(ranks);
    let others = [Frame::Indexing, Frame::Indexed(Epoch(3), 9), Frame::NodeDetails(details)];

    // A chain of so many arrays overflows the stack of an unoptimised build.
    let mut all = Vec::from(tagged);
    all.extend(others);
    all.extend(image_frames(Assignment::new(ticket.clone())));
    all.extend(fault_frames(ticket));
    all.extend(weights_frames());
    all.extend([zone_frame()]);
    all.extend([drafted(token)]);
    all.extend([data_parallel()]);
    all.extend(deadline_frames(ticket));
    all.extend(head_frames(ticket));
    all.extend(migration_frames(ticket));
    all.extend(session_frames(ticket));
    all.extend(rank_frames(ticket));
    all.extend(drain_frames(ticket));
    all.extend(loss_frames(ticket, token));
    all.extend(breakpoint_frames(ticket, token));
    all.extend(probe_frames());
    all.extend([memory_limits_frame()]);
    all.extend(fetch_frames(ticket, token));
    all.extend(standby_frames());
    all.extend([shared_memory_frame()]);
    all.extend(sharing_frames(ticket));
    all.extend(adapter_list_frames());
    all.extend(accounting_frames(token));
    all.push(rollout_frame());
    all
}

fn node_report(change: impl FnOnce(&mut NodeReport)) -> Frame {
    let mut report = NodeReport::new((NodeId(1), Epoch(2)), Role::Prefill, load());
    change(&mut report);
    Frame::NodeReport(report)
}

fn weights_frames() -> [Frame; 5] {
    let (mut details, mut query, mut answer) = (NodeDetails::default(), WeightsQuery::default(), WeightsAnswer::default());
    details.offers_model = Some("org/name@c0ffee".into());
    (query.model, query.claims) = ("m".into(), true);
    (answer.model, answer.digests, answer.downloader) = ("m".into(), Some(([1; 32], [2; 32])), Some("decode-2".into()));
    answer.sources.push(WeightsSource::new("decode-1".into(), Epoch(5), Role::Decode, "127.0.0.1:4000".into()));
    let (query, answer) = (Frame::WeightsQuery(query), Frame::WeightsAnswer(Some(answer)));
    [Frame::NodeDetails(details), Frame::WeightsReady, query, answer, Frame::WeightsRead(7)]
}

fn deadline_frames(ticket: &Ticket) -> [Frame; 3] {
    let (mut assignment, mut work) = (Assignment::new(ticket.clone()), millrace_types::message::Work::default());
    (assignment.step_target_us, assignment.ttft_slo_us, assignment.waited_us, assignment.short_answer_tokens) = (1, 2, 3, 4);
    (work.times, work.sequences, work.backlog_us) = (millrace_types::message::StepTimes::linear(7_000, 100, 25), 5, 6);
    [Frame::Assignment(assignment), node_report(|report| report.work = work), Frame::FirstToken(ticket.attempt)]
}

fn drain_frames(ticket: &Ticket) -> [Frame; 5] {
    use millrace_types::message::{CacheUse, SessionRank, SessionReport, SessionTurn, Successor};
    let owner = ticket.tenant_key.owner();
    let last = BlockHash([1; 16]);
    let session = (SessionReport::new(owner, SessionTurn::default(), Some(2)), SessionRank::default());
    let peer = Peer { node: NodeId(3), epoch: Epoch(4), name: "decode-1".into(), address: "127.0.0.1:9".into() };
    let mut assignment = Assignment::new(ticket.clone());
    assignment.expected_blocks = Some(5);
    let cache = CacheUse { drain: Some(Default::default()), traffic: Some(Default::default()), ..Default::default() };

    [
        Frame::Assignment(assignment),
        node_report(|report| report.cache = Some(cache)),
        Frame::Successors(vec![Successor::new(Source::new(peer, Role::Decode))]),
        Frame::HistoryOffer(Offer::new(owner, vec![last], 6), Some(session)),
        Frame::HistoryTaken(last, true),
    ]
}

fn sharing_frames(ticket: &Ticket) -> [Frame; 4] {
    use millrace_types::message::{Charge, Lack, QueueReport, Reservation, Standing, TenantWork};
    let owner = ticket.tenant_key.owner();
    let standing = Standing { owner, is_flex: true, usage_ns: 1, priority: -1, waited_us: 5 };
    let reservation = Reservation {
        request: ticket.attempt.request,
        standing,
        lack: Lack::StepTime,
        blocks: 2,
        passed: Passed { all_permille: 8, small_permille: 1 },
    };
    let charge = Charge { owner, is_flex: false, engine_us: -3 };

    let from_gateway = QueueReport {
        reservation: Some(reservation),
        charges: vec![charge],
        turns: Vec::new(),
        waiting_sessions: vec![(owner, 6)],
        held_sessions: vec![(owner, 7)],
    };
    let from_node = node_report(|report| {
        report.tenants.push(TenantWork { owner, sequences: 4, blocks: 9, prompts: 1, backlog_us: 10, ..Default::default() });
        report.arrived.push(ticket.attempt);
        report.reservations.push(reservation);
        report.charges.push(charge);
    });
    [Frame::QueueReport(from_gateway), from_node, Frame::TenantWeights(vec![(owner, 7)]), Frame::Expect(ticket.attempt, 11)]
}

fn rank_frames(ticket: &Ticket) -> [Frame; 3] {
    use millrace_types::message::{CacheUse, QueueReport, QueuedTurn, SessionRank, SessionReport, SessionTurn};
    let rank = SessionRank { priority: -1, is_outside: true, began: 2 };
    let report = SessionReport::new(ticket.tenant_key.owner(), SessionTurn::default(), None);
    let turns = vec![QueuedTurn { report, rank, is_held: true, waited_us: 3 }];
    let mut assignment = Assignment::new(ticket.clone());
    assignment.session_rank = rank;
    let mut cache = CacheUse { session_ranks: vec![rank], ..Default::default() };
    cache.queued_turns.clone_from(&turns);
    [
        Frame::Assignment(assignment),
        node_report(|report| report.cache = Some(cache)),
        Frame::QueueReport(QueueReport { turns, ..Default::default() }),
    ]
}

fn session_frames(ticket: &Ticket) -> [Frame; 3] {
    use millrace_types::message::{CacheUse, SessionReport, SessionTurn};
    let turn = SessionTurn {
        session: 1,
        turn: 2,
        client_id: 3,
        marks: vec![(block(4), 11)],
        root: Some(block(5)),
        shared_blocks: 5,
        own_blocks: 6,
        keep_s: 8,
        is_continued: true,
    };
    let mut assignment = Assignment::new(ticket.clone());
    assignment.session = Some(turn.clone());
    let mut cache = CacheUse::default();
    cache.load.capacity_blocks = 100;
    cache.load.memory_blocks = 50;
    cache.load.working_set_blocks = 60;
    cache.load.spare_blocks = 10;
    cache.load.eviction_age_us = 7;
    cache.shared_capacity_blocks = 1000;
    cache.sessions = vec![SessionReport::new(ticket.tenant_key.owner(), turn, Some(9))];
    [Frame::Assignment(assignment), Frame::ReportCacheUse, node_report(|report| report.cache = Some(cache))]
}

fn loss_frames(ticket: &Ticket, token: &ScoredToken) -> [Frame; 7] {
    use millrace_types::message::{CacheUse, FaultKind, LoadEnd, LoadSource, LossReason, LostBlocks, ShortLoad, StorageFault};
    let mut short = ShortLoad::new(LoadEnd::SlowStorage, LoadSource::Disk, 3..8);
    short.is_gap = true;
    short.read_bytes_per_s = 1_000;
    let mut scored = token.clone();
    scored.short_loads = vec![short];
    let mut request = FetchRequest::new(Fetch::default());
    request.wants_reports = true;
    let mut fault = StorageFault::new(FaultKind::Unreadable, "/kv/a".into(), "I/O error".into());
    fault.is_shared = true;
    fault.blocks = 128;
    fault.age_s = 7;
    let cache = CacheUse { storage_faults: vec![fault], ..Default::default() };
    let mut lost = LostBlocks::new(LossReason::Deleted, true);
    lost.push(&block(3));
    let mut losses = CacheUse::default();
    losses.losses.groups = vec![lost];
    losses.losses.is_all_written = true;
    [
        Frame::ScoredToken(scored),
        Frame::FetchRequest(request),
        node_report(|report| report.cache = Some(cache)),
        Frame::ShortFetch(ticket.attempt, short),
        Frame::Unwritten(ticket.attempt),
        Frame::WillWrite(block(4), 2),
        node_report(|report| report.cache = Some(losses)),
    ]
}

fn breakpoint_frames(ticket: &Ticket, token: &ScoredToken) -> [Frame; 3] {
    use millrace_types::message::{Breakpoint, BreakpointKind};
    let mut assignment = Assignment::new(ticket.clone());
    assignment.options.breakpoints = vec![Breakpoint::new(BreakpointKind::System, 3), Breakpoint::new(BreakpointKind::Opening, 9)];
    assignment.is_background = true;
    let mut scored = token.clone();
    scored.retained_tokens = Some(5);
    let details = NodeDetails { keeps_states: true, ..Default::default() };
    [Frame::Assignment(assignment), Frame::ScoredToken(scored), Frame::NodeDetails(details)]
}

fn fetch_frames(ticket: &Ticket, token: &ScoredToken) -> [Frame; 2] {
    let mut assignment = Assignment::new(ticket.clone());
    assignment.options.reads.may_return = true;
    assignment.options.reads.compute_ns_per_token = 40_000;
    assignment.options.reads.prefill_skips_disk = true;
    assignment.options.reads.decode_skips_disk = true;
    let mut scored = token.clone();
    scored.load_waits = millrace_types::message::LoadWaits::new(7, 9);
    [Frame::Assignment(assignment), Frame::ScoredToken(scored)]
}

fn migration_frames(ticket: &Ticket) -> [Frame; 5] {
    use millrace_types::message::{Migration, Precopy};
    let (attempt, mut precopy) = (ticket.attempt, Precopy::default());
    let target = Source::new(ticket.decode.clone().expect("the sample names a decode node"), Role::Decode);
    (precopy.attempt, precopy.names, precopy.window_from) = (attempt, vec![BlockHash([3; 16])], 1);
    [
        Frame::Migration(attempt, Migration::CopyTo(target)),
        Frame::Migration(attempt, Migration::Failed),
        Frame::Precopy(precopy),
        Frame::Precopied(attempt, Some(1)),
        Frame::PrecopyEnd(attempt),
    ]
}

fn head_frames(ticket: &Ticket) -> [Frame; 3] {
    let (mut open, mut fetch) = (OpenTransfer::new(Assignment::new(ticket.clone())), FetchRequest::new(Fetch::default()));
    let head = Some(millrace_types::layout::HeadPages { id: [7; 16], count: 2 });
    (open.head, fetch.head) = (head, head);
    [Frame::OpenTransfer(open), Frame::FetchRequest(fetch), Frame::SameHead(ticket.attempt)]
}

fn drafted(token: &ScoredToken) -> Frame {
    let mut scored = token.clone();
    scored.draft = Some(millrace_types::speculate::DraftOutcome::new(1, 2));
    Frame::ScoredToken(scored)
}

fn data_parallel() -> Frame {
    let (mut details, mut own) =
        (millrace_types::message::NodeDetails::default(), millrace_types::message::DataParallel::default());
    (own.group, own.rank, own.size, own.weight_bytes, own.expert_bytes, own.imbalance_permille) = (7, 1, 2, 5000, 3000, 1250);
    details.data_parallel = Some(own);
    Frame::NodeDetails(details)
}

fn memory_limits_frame() -> Frame {
    let details = NodeDetails { image_pixels_max: 1 << 20, context_flags: vec!["--kv-offload".into()], ..Default::default() };
    Frame::NodeDetails(details)
}

fn adapter_list_frames() -> [Frame; 4] {
    use millrace_types::message::{Adapter, AdapterDigest, AdapterList, CopyFailure, CopyReport, WeightsSource};
    let adapter = Adapter::new("sql".into(), "/adapters/sql".into(), AdapterDigest([7; 32]));
    let failure = CopyFailure { digest: adapter.digest, is_readable: true, reason: "full".into() };
    let report = CopyReport { changed_at: 8, pending: vec![adapter.digest], failures: vec![failure] };
    let list = AdapterList {
        index: 9,
        changed_at: 8,
        adapters: vec![adapter.clone()],
        removed: vec![AdapterDigest([8; 32])],
        peers: vec![WeightsSource::new("decode-1".into(), Epoch(3), Role::Decode, "10.0.0.1:7".into())],
    };
    [
        Frame::NodeDetails(NodeDetails { adapter_copies: Some(report), ..Default::default() }),
        Frame::AdapterList(list),
        Frame::AdapterRead(adapter.digest, 1, 4096),
        Frame::AdapterPiece(Some((4099, vec![1, 2, 3]))),
    ]
}

fn accounting_frames(token: &ScoredToken) -> [Frame; 3] {
    let stored = millrace_types::message::StoredKv { disk_bytes: 4096, shared_bytes: 8192, ..Default::default() };
    let details = NodeDetails { stored_kv: vec![stored], has_stalled: true, tokenizer_parts: Some([5; 32]), ..Default::default() };
    let mut scored = token.clone();
    scored.engine_us = 1500;
    let placed = NodeDetails { cpu_placement: "1 thread on CPUs 0 (NUMA node 0)".into(), ..Default::default() };
    [Frame::NodeDetails(details), Frame::NodeDetails(placed), Frame::ScoredToken(scored)]
}

fn rollout_frame() -> Frame {
    let details = NodeDetails { rollout: "4b33e9a48ac5beb74b33e9a48ac5beb7".into(), ..Default::default() };
    Frame::NodeDetails(details)
}

fn shared_memory_frame() -> Frame {
    let details = NodeDetails { shared_memory_peers: vec!["decode-1".into()], ..Default::default() };
    Frame::NodeDetails(details)
}

fn standby_frames() -> [Frame; 3] {
    let details = NodeDetails { sampling_defaults: r#"{"top_k":20}"#.into(), ..Default::default() };
    let cache = millrace_types::message::CacheUse {
        session_requests: vec![Some(millrace_types::ids::RequestId(7)), None],
        ..Default::default()
    };
    [Frame::NodeDetails(details), Frame::Standby(true), node_report(|report| report.cache = Some(cache))]
}

fn probe_frames() -> [Frame; 6] {
    use millrace_types::message::{PathProbe, ProbeOrder, ProbeReport, ProbeTarget, RecentStep};
    let details = NodeDetails {
        recent_steps: vec![RecentStep { sequences: 1, context_tokens: 2, prompt_tokens: 3, prompt_pairs: 4, elapsed_us: 5 }],
        ..Default::default()
    };
    let target = ProbeTarget { name: "decode-1".into(), role: Role::Decode, address: "h:7000".into() };
    let report = |path| Frame::Probed(ProbeReport { id: 7, wall_ms: 8, certificate_until_s: Some(9), path: Some(path) });
    [
        Frame::NodeDetails(details),
        Frame::Probe(ProbeOrder { id: 7, target: Some(target) }),
        report(PathProbe::ControlFailed("no answer".into())),
        report(PathProbe::DataFailed("no answer".into())),
        report(PathProbe::Passed { bytes_per_s: 1, sent_packets: 2, lost_packets: 3 }),
        Frame::ProbeEcho(vec![1, 2]),
    ]
}

fn zone_frame() -> Frame {
    let (mut details, mut sample) =
        (millrace_types::message::NodeDetails::default(), millrace_types::message::PathSample::default());
    (sample.peer, sample.bytes, sample.busy_us, sample.rtt_us) = ("decode-1".into(), 1 << 21, 170_000, 31_000);
    (details.zone, details.rtt_us, details.paths) = ("east".into(), 30_000, vec![sample]);
    Frame::NodeDetails(details)
}

fn fault_frames(ticket: &Ticket) -> [Frame; 3] {
    use millrace_types::message::{Adapter, AdapterDigest, AdapterFailure, Capabilities, NodeDetails, Suspicion, Trial};
    let (mut assignment, mut details, mut own) = (Assignment::new(ticket.clone()), NodeDetails::default(), Capabilities::default());
    assignment.suspicion = Suspicion::Strong;
    (own.images, own.max_lora_rank, own.max_model_len, own.context_tokens) = (true, 16, 4096, 2048);
    let adapter = Adapter::new("sql".into(), "/adapters/sql".into(), AdapterDigest([4; 32]));
    (details.capabilities, details.adapter_failures) = (Some(own), vec![AdapterFailure::new(adapter, Some(64), "rank".into())]);
    [Frame::Assignment(assignment), Frame::Trial(ticket.attempt, Trial::Ready), Frame::NodeDetails(details)]
}

fn image_frames(mut assignment: Assignment) -> [Frame; 3] {
    use millrace_types::message::{ImagePositions, ImageRequest, PromptImage};
    let (mut image, asked) = (PromptImage::default(), ImageRequest::new(assignment.ticket.attempt, [2; 32]));
    (image.digest, image.file, image.file_bytes, image.spans) = ([1; 32], [2; 32], 3, vec![1]);
    (image.geometry.resizes, image.geometry.tile_pixels, image.geometry.grid) = (vec![[64, 32]], Some(32), [1, 1]);
    (assignment.options.images.images, assignment.options.images.positions) = (vec![image], ImagePositions::MultiAxis([20, 20]));
    [Frame::Assignment(assignment), Frame::ImageRequest(asked), Frame::ImagePiece(asked, vec![1, 2, 3])]
}

fn source() -> Source {
    Source::new(ticket().decode.expect("the sample names a decode node"), Role::Decode)
}

fn options() -> Options {
    let mut options = Options::default();
    (options.retain, options.cache_key) = (vec![Retain::new(32, 300)], 7);
    let logits = &mut options.logits;
    (logits.min_p, logits.presence_penalty, logits.frequency_penalty, logits.repetition_penalty) = (0.1, 0.2, 0.3, Some(1.1));
    (logits.min_tokens, logits.logit_bias, logits.allowed_tokens, logits.bad_words) =
        (2, vec![(5, 1.0)], vec![5, 6], vec![vec![7, 8]]);
    (logits.grammar, logits.logprobs, logits.prompt_logprobs) = (Some("start: /[a-z]+/".into()), Some(2), Some(1));
    (options.reads.holder, options.reads.decode_percent) = (Some((source(), 3)), 50);
    options
}

fn scored_token() -> ScoredToken {
    let mut scores = Scores::default();
    (scores.token, scores.prompt) = (Some(Logprobs::new(-0.5, 2, vec![(6, -0.25)])), vec![Logprobs::new(-1.0, 1, Vec::new())]);
    let token = TokenOut { attempt: attempt(), index: 0, token: 5, logprob: -0.5, prefill: None, finish: None };
    let mut scored = ScoredToken::new(token);
    scored.scores = scores;
    scored
}

fn tier_frames() -> [Frame; 9] {
    let (mut hits, mut store, mut load) = (Hits::default(), StoreLoad::default(), TierLoad::default());
    (hits.memory, hits.disk, hits.shared, hits.peer, hits.forwarded) = (1, 2, 3, 4, 5);
    (store.id, store.up, store.error, store.blocks, store.bytes, store.bytes_max) = (1, true, "full".into(), 2, 3, 4);
    (store.retained_blocks, store.queued_read_bytes, store.read_bytes_per_s, store.read_bytes) = (5, 6, 7, 8);
    (store.written_bytes, store.dropped_blocks, store.damaged_blocks, store.errors) = (9, 10, 11, 12);
    (load.disk, load.forwards, load.retained_blocks, load.hits, load.served_blocks) = (Some(store), true, 6, hits, 7);
    let (mut fetch, mut offer) = (Fetch::default(), Offer::default());
    (fetch.id, fetch.generation, fetch.owner, fetch.from, fetch.shared) = (attempt(), Generation(2), Owner(3), 1, true);
    (offer.owner, offer.keep_us) = (Owner(3), 4);
    (fetch.names, offer.names) = (vec![BlockHash([5; 16]), BlockHash([6; 16])], vec![BlockHash([7; 16])]);
    let mut policy = StoragePolicy::default();
    (policy.index, policy.quotas, policy.evictions) = (9, vec![(Owner(3), 4096)], vec![(8, Evict::Owner(Owner(3)))]);
    [
        node_report(|report| report.tiers = load),
        Frame::Hits(attempt(), hits),
        Frame::Tenants(vec![Owner(3)]),
        Frame::Successor(Some(source()), true),
        Frame::FetchRequest(FetchRequest::new(fetch)),
        Frame::Fetching(attempt(), Some(2)),
        Frame::FetchEnd(attempt()),
        Frame::HistoryOffer(offer, None),
        Frame::StoragePolicy(policy),
    ]
}

/// The state after all of [`commands`].
pub fn cluster() -> Cluster {
    let mut cluster = Cluster::new();
    for command in commands() {
        cluster.apply_entry(cluster.applied() + 1, &command.clone().into());
    }
    cluster
}

/// One of each kind that [`Entry`] adds to [`Command`].
pub fn entries() -> [Entry; 4] {
    [
        Entry::RaiseVersion { to: 3 },
        Entry::SetStorageQuota { tenant: "acme".into(), bytes: 4096 },
        Entry::Evicted(Eviction::new(Evict::Prompt(vec![BlockHash([5; 16])]), Some("m".into()), vec![Epoch(2)])),
        Entry::SetTenantSettings { tenant: "acme".into(), values: vec![(TenantSetting::PRIORITY_GRANT, 5)] },
    ]
}

/// [`cluster`] with a quota and an eviction.
pub fn cluster_with_storage() -> Cluster {
    let mut cluster = cluster();
    entries()[..3].iter().for_each(|entry| _ = cluster.apply_entry(cluster.applied() + 1, entry));
    cluster
}

/// [`cluster`] after all of [`entries`].
pub fn cluster_with_settings() -> Cluster {
    let mut cluster = cluster_with_storage();
    entries()[3..].iter().for_each(|entry| _ = cluster.apply_entry(cluster.applied() + 1, entry));
    cluster
}

/// The golden bytes of `tests/data/formats.txt` whose label contains `what`, of every release.
pub fn stored(what: &str) -> Vec<Vec<u8>> {
    let lines = include_str!("../../data/formats.txt").lines().filter(|line| !line.starts_with('#'));
    let labelled = lines.filter_map(|line| line.rsplit_once(' ')).filter(|(label, _)| label.contains(what));
    labelled.map(|(_, hex)| data_encoding::HEXLOWER.decode(hex.as_bytes()).expect("golden bytes are hex")).collect()
}

/// Answers of each kind.
pub fn answers() -> Vec<Answer> {
    let mut cluster = Cluster::new();
    let mut all: Vec<Answer> =
        commands().iter().map(|command| cluster.apply_entry(cluster.applied() + 1, &command.clone().into())).collect();
    all.extend([
        Answer::Refused("not so".into()),
        Answer::Held("it lives".into()),
        Answer::Renewed { expired: vec![NodeId(1)], stale: vec![NodeId(2)] },
        Answer::Deltas(vec![(NodeId(1), DeltaVerdict::Gap { last_seq: 4 }), (NodeId(2), DeltaVerdict::StaleEpoch)]),
        Answer::Snapshot(SnapshotVerdict::Restart),
        Answer::Digests(vec![DigestVerdict::Drifted, DigestVerdict::Same]),
    ]);
    all
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;
    use std::fmt::Debug;
    use std::path::Path;

    use super::*;

    /// The names of an enum's variants, out of its source.
    fn variants(file: &str, name: &str) -> BTreeSet<String> {
        let path = Path::new(env!("CARGO_MANIFEST_DIR")).join("../../crates").join(file);
        let source = std::fs::read_to_string(path).unwrap();
        let body = source.split(&format!("pub enum {name} {{\n")).nth(1).unwrap().split("\n}").next().unwrap();
        let own = body.lines().filter(|line| line.starts_with("    ") && line[4..].starts_with(char::is_uppercase));
        own.map(|line| first_word(line.trim())).collect()
    }

    fn first_word(text: &str) -> String {
        text.chars().take_while(|letter| letter.is_alphanumeric()).collect()
    }

    fn lacking(examples: &[impl Debug], file: &str, name: &str) -> Vec<String> {
        let there: BTreeSet<String> = examples.iter().map(|example| first_word(&format!("{example:?}"))).collect();
        let wanted = variants(file, name);
        assert!(wanted.len() > 3, "{name}: only {wanted:?} found");
        wanted.difference(&there).cloned().collect()
    }

    #[test]
    fn there_is_an_example_of_everything() {
        assert_eq!(
            lacking(&commands(), "cluster/src/cluster/command.rs", "Command"),
            Vec::<String>::new(),
            "add examples to `commands`"
        );
        assert_eq!(
            lacking(&answers(), "cluster/src/cluster/command.rs", "Answer"),
            Vec::<String>::new(),
            "add examples to `answers`"
        );
    }

    #[test]
    fn the_state_has_something_of_everything() {
        let cluster = cluster();
        cluster.check();
        assert_eq!((cluster.nodes().count(), cluster.members().count(), cluster.replicas().count()), (2, 1, 1));
        assert!(cluster.holders().blocks() > 0 && cluster.policy().pins().count() == 1 && cluster.policy().tenants().count() == 2);
    }
}
