//! Records of requests whose nodes are the test.

use millrace_admin::routes::Placement;
use millrace_cluster::cluster::{Answer, Command};
use millrace_control::gateway::Gateway;
use millrace_control::models::Models;
use millrace_control::request::RequestState;
use millrace_control::route::policy::Policy;
use millrace_control::routing::Routing;
use millrace_control::types::{FailureKind, NodeEvent, Output, RequestSpec};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{NodeId, ReplicaId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Adapter, AdapterDigest, Finish, Join, Load, ModelIdentity, NodeReport, Role, ScoredToken, TokenOut};
use millrace_types::sampling::Sampling;
use serde_json::{Value, json};

use super::*;

/// A gateway with `--route split` and one decode node.
fn gateway(now: Instant) -> Gateway {
    let layout =
        KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let routing = Routing::new(now, Default::default());
    routing.place_by(Policy::Split);
    let gateway = Gateway::serving(ReplicaId(1), Models::single(model.clone()), Arc::default(), Arc::default(), routing);
    gateway.cluster.write().apply_entry(1, &Command::PutTenant { name: "acme".into(), key: TenantKey([5; 32]) }.into());
    let join =
        Join { name: "decode-1".into(), role: Role::Decode, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 9 };
    let Answer::Joined { node, epoch } = gateway.cluster.write().apply_entry(2, &Command::Join(join).into()) else {
        panic!("joined")
    };
    let link = gateway.nodes.connect(now, "decode-1", 1, Arc::new(|_| true));
    gateway.nodes.reported(now, "decode-1", link, NodeReport::new((node, epoch), Role::Decode, Load::default()));
    gateway
}

fn begin(journal: &Arc<Journal>) -> Arc<Call> {
    let call = Call::begin(journal.clone(), Api::Chat, None, None);
    call.authenticated(&TenantId::of("acme", 1));
    call
}

/// A choice with 40 prompt tokens, placed on one node.
fn placed(call: &Call, id: u128) -> RequestState {
    let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 8, eos: vec![], ignore_eos: false };
    let now = Instant::now();
    let mut request = RequestState::new(now, RequestId(id), RequestSpec::new("acme".into(), vec![7; 40], sampling));
    call.submitted(now, &request);
    let mut placement = gateway(now).route(now, &mut request, &[]).unwrap();
    call.placed(&mut placement, 16);
    assert_eq!(Context::from_bytes(&placement.assignment.ticket.trace).unwrap().trace_id(), call.trace.trace_id());
    request
}

fn newest<T>(journal: &Journal, map: impl Fn(&Record) -> T) -> T {
    journal.newest(1, |_| true, map).remove(0)
}

#[test]
fn an_outcome_tells_a_stop_string_from_a_client_that_left_and_from_a_failure() {
    let outcome = |end: &dyn Fn(&Call, RequestId)| {
        let journal = Arc::default();
        let call = begin(&journal);
        let request = placed(&call, 9);
        call.responded(None);
        end(&call, request.id());
        // The task always sees its client go.
        call.delivered(
            Instant::now(),
            request.id(),
            &Output::Failed { kind: FailureKind::SlowClient, reason: None, detail: String::new() },
        );
        assert_eq!(newest(&journal, Record::outcome), "running");
        drop(call);
        newest(&journal, |record| (record.outcome(), record.attempts(|_| Placement::default()).remove(0).outcome))
    };
    let finished = Output::Finished { finish: Finish::Length, stats: Box::default() };
    let failed = Output::Failed { kind: FailureKind::NoNodes, reason: None, detail: String::new() };
    assert_eq!(outcome(&|call, id| call.delivered(Instant::now(), id, &finished)), ("ok", "ok".into()));
    assert_eq!(outcome(&|call, id| call.stopped(id)), ("ok", "ok".into()));
    assert_eq!(outcome(&|_, _| {}), ("cancelled", "cancelled".into()));
    assert_eq!(outcome(&|call, id| call.slow_client(Instant::now(), id)), ("slow_client", "cancelled".into()));
    assert_eq!(outcome(&|call, id| call.delivered(Instant::now(), id, &failed)), ("no_nodes", "no_nodes".into()));
}

#[test]
fn a_nodes_durations_stay_inside_the_attempt() {
    let journal = Arc::default();
    let call = begin(&journal);
    let request = placed(&call, 9);
    let names = || newest(&journal, Record::phases).iter().map(|phase| phase.name.clone()).collect::<Vec<_>>();
    assert_eq!(names(), ["route", "queue+prefill"]);
    let prefill = Some(PrefillStats { node: "decode-1".into(), cached_tokens: 32, queue_us: 0, compute_us: u64::MAX });
    let token = TokenOut { attempt: request.next_attempt(), index: 0, token: 1, logprob: 0.0, prefill, finish: None };
    call.heard(Instant::now(), &request, NodeId(1), &NodeEvent::Token(ScoredToken::new(token)));
    assert_eq!(names(), ["route", "queue", "prefill", "decode"]);
    let phases = newest(&journal, Record::phases);
    assert_eq!((phases[1].duration_us, phases[1].start_us), (0, phases[2].start_us));
    let cached = newest(&journal, |record| json!(record.attempts(|_| Placement::default())[0].cached));
    assert_eq!(cached, json!([{"node": "decode-1", "tier": "memory", "tokens": 32}]));
}

#[test]
fn the_history_shows_a_slow_request_before_it_ends_and_counts_it_once() {
    let journal: Arc<Journal> = Arc::default();
    let [answered, abandoned] = [begin(&journal), begin(&journal)];
    let (request, _) = (placed(&answered, 9), placed(&abandoned, 10));
    for record in journal.records.lock().iter() {
        let mut record = record.lock();
        record.arrived -= std::time::Duration::from_secs(21);
        record.at_us -= 21_000_000;
    }
    let counts = || {
        let history = journal.recent_charts(Some(&TenantId::of("acme", 1)));
        let slow = |classes: &serde_json::Map<String, Value>| {
            assert!(classes.keys().all(|us| us.parse::<u64>().unwrap() >= 20_000_000), "{classes:?}");
            classes.values().filter_map(Value::as_u64).sum()
        };
        let count = |value: &Value| value.as_object().map_or_else(|| value.as_u64().unwrap(), slow);
        ["arrivals", "waiting", "waiting_us", "running", "ttft_us", "requests", "unanswered_us"]
            .map(|field| history.iter().map(|bucket| count(&bucket[field])).sum::<u64>())
    };
    assert_eq!(counts(), [2, 2, 2, 0, 0, 0, 0]);
    answered.delivered(Instant::now(), request.id(), &Output::Token { index: 0, token: 1, scores: Default::default() });
    assert_eq!(counts(), [2, 1, 1, 1, 1, 0, 0]);
    drop((answered, abandoned));
    assert_eq!(counts(), [2, 0, 0, 0, 1, 2, 1]);
    assert!(journal.recent_charts(Some(&TenantId::of("other", 2))).is_empty());
}

#[test]
fn a_record_names_its_adapter() {
    let journal = Arc::default();
    let mut spec = placed(&begin(&journal), 9).spec().clone();
    assert_eq!(json!(newest(&journal, Record::summary))["adapter"], Value::Null);
    spec.options.adapter = Some(Adapter::new("sql".into(), "org/sql".into(), AdapterDigest([3; 32])));
    begin(&journal).submitted(Instant::now(), &RequestState::new(Instant::now(), RequestId(10), spec));
    assert_eq!(json!(newest(&journal, Record::summary))["adapter"], "sql");
}

#[test]
fn a_record_names_its_route_fallback() {
    let journal = Arc::default();
    placed(&begin(&journal), 9);
    assert_eq!(json!(newest(&journal, Record::summary))["route_fallback"], "no_prefill_node");
}

#[test]
fn the_journal_is_bounded_and_keeps_what_still_runs() {
    let journal = Arc::default();
    let running = begin(&journal);
    (0..RECORDS_MAX + 5).for_each(|_| drop(begin(&journal)));
    let outcomes = journal.newest(usize::MAX, |_| true, Record::outcome);
    assert_eq!((outcomes.len(), outcomes.last()), (RECORDS_MAX, Some(&"running")));
    (0..40).for_each(|id| drop(placed(&running, id)));
    drop(running);
    let kept = journal.newest(1, |record| record.id.0 == 0, |record| (record.totals.choices, record.attempts.len()));
    assert_eq!(kept, [(40, ATTEMPTS_KEPT_MAX)]);
}
