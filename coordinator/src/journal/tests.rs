//! Records of requests whose nodes are the test.

use millrace_core::identity::TenantKey;
use millrace_core::ids::NodeId;
use millrace_core::message::{Finish, Ticket, TokenOut};
use millrace_core::sampling::Sampling;
use serde_json::{Value, json};

use super::*;
use crate::dispatch::registry::Input;
use crate::dispatch::request::Request;
use crate::dispatch::{Event, FailureKind, Prompt};

fn begin(journal: &Arc<Journal>) -> Arc<Call> {
    let call = Call::begin(journal.clone(), Api::Chat, None, None);
    call.authenticated("acme");
    call
}

/// A choice with 40 prompt tokens, placed on one node.
fn placed(call: &Call, id: u128) -> Request {
    let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 8, eos: vec![], ignore_eos: false };
    let (tokens, tenant) = (vec![7; 40], "acme".into());
    let prompt = Prompt { tokens, sampling, tenant, cache_salt: vec![], answer: None, ttft_max: None, trace: [0; 25] };
    let request = Request::new(Instant::now(), RequestId(id), prompt.clone());
    call.submitted(Instant::now(), &request, 0);
    let mut ticket = Ticket {
        attempt: request.next_attempt(),
        gateway: Default::default(),
        decode: None,
        tokens: prompt.tokens,
        prompt_tokens: 40,
        sampling: prompt.sampling,
        tenant_key: TenantKey([0; 32]),
        cache_salt: vec![],
        budget_us: 1,
        trace: [0; 25],
    };
    call.placed(&mut ticket, "decode-1", None, 16);
    assert_eq!(Context::from_bytes(&ticket.trace).unwrap().trace_id(), call.trace.trace_id());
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
        call.delivered(Instant::now(), request.id(), &Event::Failed { kind: FailureKind::SlowClient, detail: String::new() });
        assert_eq!(newest(&journal, Record::outcome), "running");
        drop(call);
        newest(&journal, |record| (record.outcome(), record.attempts(|_| Value::Null)[0]["outcome"].clone()))
    };
    let finished = Event::Finished { finish: Finish::Length, usage: Box::default() };
    let failed = Event::Failed { kind: FailureKind::NoNodes, detail: String::new() };
    assert_eq!(outcome(&|call, id| call.delivered(Instant::now(), id, &finished)), ("ok", json!("ok")));
    assert_eq!(outcome(&|call, id| call.stopped(id)), ("ok", json!("ok")));
    assert_eq!(outcome(&|_, _| {}), ("cancelled", json!("cancelled")));
    assert_eq!(outcome(&|call, id| call.delivered(Instant::now(), id, &failed)), ("no_nodes", json!("no_nodes")));
}

#[test]
fn a_nodes_durations_stay_inside_the_attempt() {
    let journal = Arc::default();
    let call = begin(&journal);
    let request = placed(&call, 9);
    let names = || newest(&journal, Record::phases).iter().map(|phase| phase["name"].clone()).collect::<Vec<_>>();
    assert_eq!(names(), ["route", "queue+prefill"]);
    let prefill = Some(PrefillStats { node: "decode-1".into(), cached_tokens: 32, queue_us: 0, compute_us: u64::MAX });
    let token = TokenOut { attempt: request.next_attempt(), index: 0, token: 1, logprob: 0.0, prefill, finish: None };
    call.heard(Instant::now(), &request, &Input::Token(NodeId(1), token), None);
    assert_eq!(names(), ["route", "queue", "prefill", "decode"]);
    let phases = newest(&journal, Record::phases);
    assert_eq!((&phases[1]["duration_us"], &phases[1]["start_us"]), (&json!(0), &phases[2]["start_us"]));
    let cached = newest(&journal, |record| record.attempts(|_| Value::Null)[0]["cached"].clone());
    assert_eq!(cached, json!([{"node": "decode-1", "tier": "memory", "tokens": 32}]));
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
    let kept = journal.newest(1, |record| record.has_id(0), |record| (record.totals.choices, record.attempts.len()));
    assert_eq!(kept, [(40, ATTEMPTS_KEPT_MAX)]);
}
