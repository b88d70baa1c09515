//! What travels between a request and its nodes: options, scores, and KV transfer reports that come late.

use std::sync::atomic::{AtomicU64, Ordering::Relaxed};

use futures_util::FutureExt;
use millrace_api::adapters::Api;
use millrace_control::request::{ANSWER_WAIT_MAX, REPORT_WAIT_MAX};
use millrace_types::message::{AttemptFailed, FailKind, Logprobs};
use serde_json::json;

use super::*;

const BYTES: u64 = 4096;

/// A disaggregated request whose prefill node has sent its first token.
struct Split {
    world: World,
    prefill: Fake,
    decode: Fake,
    request: RequestHandle,
    attempt: AttemptId,
    counted: Arc<AtomicU64>,
}

impl Split {
    async fn new(timings: bool) -> Self {
        let mut world = World::new();
        world.dispatcher.place_by(Policy::Split);
        let (mut prefill, decode) = (world.join("prefill-0", Role::Prefill, 1), world.join("decode-0", Role::Decode, 2));
        let counted = Arc::new(AtomicU64::new(0));
        let counter = counted.clone();
        world.dispatcher.count_transfers(move |stats| _ = counter.fetch_add(stats.bytes, Relaxed));
        let call = Call::begin(world.dispatcher.journal().clone(), Api::Chat, None, None);
        call.authenticated(&crate::tenant::TenantId::of(DEFAULT_TENANT, 1));
        let mut spec = spec(40);
        spec.timings = timings;
        let mut request = world.dispatcher.clone().recording(&call).submit(spec).unwrap();
        let attempt = prefill.ticket().await.attempt;
        world.token(prefill.who.0, out(attempt, 0, false));
        assert!(matches!(request.next().await, Some(Output::Token { index: 0, .. })));
        Self { world, prefill, decode, request, attempt, counted }
    }

    /// The decode node sends the second token, which reaches the client at once.
    async fn second_token(&mut self, last: bool) {
        self.world.token(self.decode.who.0, out(self.attempt, 1, last));
        assert!(matches!(self.request.next().await, Some(Output::Token { index: 1, .. })));
        if last {
            assert!(matches!(self.request.next().await, Some(Output::Finished { .. })));
        }
    }

    fn report(&self, from: NodeId) {
        let (attempt, node) = (self.attempt, self.decode.name.clone());
        let stats = HandoverStats { attempt, node, bytes: BYTES, blocks_sent: 3, blocks_had: 0, transfer_us: 9, exposed_us: 7 };
        self.world.hear(from, NodeEvent::Transferred(stats));
    }

    /// The statistics, if the request's task gets to them without any time passing.
    async fn stats(&mut self) -> Option<RequestStats> {
        self.request.outputs.close();
        tokio::task::yield_now().await;
        self.request.finish().now_or_never()
    }

    /// The metrics, the router and the journal have the transfer, once.
    fn assert_reported(&self) {
        let dispatcher = &self.world.dispatcher;
        assert_eq!(self.counted.load(Relaxed), BYTES);
        assert_eq!(self.world.records(None)[0].observed.exposed_us, Some(7));
        let totals = json!({"count": 1, "bytes": BYTES, "exposed_us": 7});
        assert_eq!(serde_json::to_value(dispatcher.journal().transfer_totals()).unwrap(), totals);
        let journal = dispatcher.journal().newest(
            1,
            |_| true,
            |record| (json!(record.summary()), json!(record.attempts(|_| Default::default()))),
        );
        assert_eq!((journal[0].0["kv_bytes"].as_u64(), journal[0].1[0]["transfer"]["bytes"].as_u64()), (Some(BYTES), Some(BYTES)));
    }
}

#[tokio::test]
async fn a_report_after_the_end_is_counted_once_and_nobody_waits_for_it() {
    let mut split = Split::new(false).await;
    split.second_token(true).await;
    assert_eq!(split.request.finish().now_or_never().unwrap().usage.timings.handover, None);
    assert_eq!(split.world.dispatcher.running(), 0);
    split.report(NodeId(77));
    assert_eq!(split.counted.load(Relaxed), 0, "that node has no part in the attempt");
    (0..2).for_each(|_| split.report(split.prefill.who.0));
    split.assert_reported();
}

#[tokio::test]
async fn timings_wait_for_the_report_after_the_last_token_and_after_a_stop_string() {
    for last in [true, false] {
        let mut split = Split::new(true).await;
        split.second_token(last).await;
        assert_eq!(split.stats().await, None);
        assert!(split.prefill.sent.try_recv().is_err(), "a cancellation could suppress the report");
        assert_eq!(split.decode.sent.try_recv().ok(), (!last).then_some(cancel(split.attempt)));
        split.report(split.prefill.who.0);
        assert_eq!(split.stats().await.unwrap().usage.timings.handover.unwrap().bytes, BYTES);
        split.assert_reported();
    }
}

#[tokio::test]
async fn the_wait_ends_at_once_when_the_prefill_node_is_lost_or_fails() {
    for lost in [true, false] {
        let mut split = Split::new(true).await;
        split.second_token(true).await;
        let failed = AttemptFailed { attempt: split.attempt, kind: FailKind::PeerLost, detail: String::new() };
        match lost {
            true => split.world.nodes.detach(&split.prefill.name, split.prefill.link),
            false => split.world.hear(split.prefill.who.0, NodeEvent::Failed(failed)),
        }
        assert_eq!(split.stats().await.unwrap().usage.timings.handover, None);
    }
}

#[tokio::test]
async fn the_wait_is_bounded() {
    let split = Split::new(true).await;
    let (gateway, now, mut spec) = (split.world.dispatcher.gateway(), Instant::now(), spec(40));
    spec.timings = true;
    let mut request = RequestState::new(now, RequestId(1), spec);
    let placement = gateway.route(now, &mut request, &[]).unwrap();
    let token = ScoredToken::new(out(placement.assignment.ticket.attempt, 0, true));
    gateway.assign(now, &mut request, placement).unwrap();
    request.handle(now, split.prefill.who.0, NodeEvent::Token(token));
    assert_eq!((request.ended(), request.deadline()), (true, now + REPORT_WAIT_MAX));
    request.on_time(now + REPORT_WAIT_MAX / 2);
    assert!(request.awaited_report().is_some());
    request.on_time(now + REPORT_WAIT_MAX);
    assert!(request.awaited_report().is_none());
}

#[tokio::test]
async fn the_report_of_an_attempt_that_has_moved_is_counted() {
    let mut split = Split::new(true).await;
    split.second_token(false).await;
    split.world.nodes.detach(&split.decode.name, split.decode.link);
    let next = split.prefill.ticket().await.attempt;
    split.report(split.prefill.who.0);
    split.assert_reported();
    split.world.token(split.prefill.who.0, out(next, 2, true));
    while split.request.next().await.is_some() {}
    assert_eq!(split.request.finish().await.usage.timings.handover.unwrap().attempt, split.attempt);
}

#[tokio::test]
async fn options_reach_the_node_and_scores_stay_with_their_token() {
    let mut world = World::new();
    let mut node = world.join("decode-0", Role::Decode, 1);
    let mut spec = RequestSpec { priority: -3, ..spec(20) };
    spec.options.logits.logprobs = Some(0);

    let mut request = world.submit(spec.clone()).unwrap();
    let Ok(Frame::Assignment(assignment)) = node.sent.try_recv() else { panic!("an assignment") };
    assert_eq!((&assignment.options, assignment.priority), (&spec.options, -3));
    assert_eq!(assignment.ticket.budget_us, ANSWER_WAIT_MAX.as_micros() as u64, "the priority is not in the budget");

    let scored = |index: u32| {
        let mut token = ScoredToken::new(out(assignment.ticket.attempt, index, false));
        token.scores.token = Some(Logprobs::new(-1.0, index + 1, Vec::new()));
        token
    };
    for index in [1, 0] {
        world.hear(node.who.0, NodeEvent::Token(scored(index)));
    }
    for index in 0..2 {
        assert_eq!(request.next().await, Some(Output::Token { index, token: 50 + index, scores: scored(index).scores }));
    }
}
