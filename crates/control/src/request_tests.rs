//! The rules of one request: order, repeats, holes, migration, time.

use millrace_types::ids::Epoch;
use millrace_types::sampling::Sampling;

use super::*;

const P: NodeId = NodeId(1);
const D: NodeId = NodeId(2);

fn sampling() -> Sampling {
    Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 1, max_new: 8, eos: vec![], ignore_eos: false }
}

fn spec() -> RequestSpec {
    RequestSpec::new("default".into(), vec![10, 11, 12], sampling())
}

fn peer(node: NodeId) -> Peer {
    Peer { node, epoch: Epoch(u64::from(node.0)), name: format!("n{node}"), address: String::new() }
}

fn started() -> (RequestState, Instant) {
    let now = Instant::now();
    let mut request = RequestState::new(now, RequestId(9), spec());
    assert_eq!(request.poll(), Some(Action::Place));
    request.placed(now, peer(P), Some(peer(D)));
    (request, now)
}

fn out(attempt: u16, index: u32) -> TokenOut {
    let attempt = AttemptId { request: RequestId(9), attempt };
    TokenOut { attempt, index, token: 100 + index, logprob: -0.5, prefill: None, finish: None }
}

fn drain(request: &mut RequestState) -> Vec<Action> {
    std::iter::from_fn(|| request.poll()).collect()
}

fn delivered_tokens(actions: &[Action]) -> Vec<u32> {
    let index = |e: &Action| match e {
        Action::Deliver(Output::Token { index, .. }) => Some(*index),
        _ => None,
    };
    actions.iter().filter_map(index).collect()
}

fn failure(actions: &[Action]) -> Option<FailureKind> {
    actions.iter().find_map(|e| match e {
        Action::Deliver(Output::Failed { kind, .. }) => Some(*kind),
        _ => None,
    })
}

#[test]
fn tokens_are_delivered_once_and_in_order() {
    let (mut request, t) = started();
    for (from, index) in [(D, 1), (P, 0), (P, 0), (D, 3), (D, 1), (D, 2)] {
        request.token(t, from, ScoredToken::new(out(0, index)));
    }
    assert_eq!(delivered_tokens(&drain(&mut request)), [0, 1, 2, 3]);
    request.token(t, D, ScoredToken::new(out(7, 4)));
    request.token(t, NodeId(3), ScoredToken::new(out(0, 4)));
    assert_eq!(drain(&mut request), [], "another attempt's token and a stranger's do not count");
}

#[test]
fn the_last_token_finishes_with_the_truth_about_the_cache() {
    let (mut request, t) = started();
    let prefill = PrefillStats { node: "n1".into(), cached_tokens: 2, queue_us: 1, compute_us: 2 };
    request.token(t, P, ScoredToken::new(TokenOut { prefill: Some(prefill.clone()), ..out(0, 0) }));
    request.token(t, D, ScoredToken::new(TokenOut { finish: Some(Finish::Length), ..out(0, 1) }));
    let actions = drain(&mut request);
    let Some(Action::Deliver(Output::Finished { finish: Finish::Length, stats })) = actions.last() else { panic!("{actions:?}") };
    let usage = &stats.usage;
    assert_eq!((usage.prompt_tokens, usage.completion_tokens, usage.cached_tokens), (3, 2, 2));
    assert_eq!(usage.timings.prefill, Some(prefill));
    assert_eq!(usage.timings.decode_node.as_deref(), Some("n2"));
    assert!(request.ended() && !actions.iter().any(|e| matches!(e, Action::Cancel(..))));
}

#[test]
fn what_later_attempts_compute_again_is_counted() {
    let (mut request, t) = started();
    let stats = |cached_tokens| Some(PrefillStats { cached_tokens, ..PrefillStats::default() });
    request.token(t, P, ScoredToken::new(TokenOut { prefill: stats(0), ..out(0, 0) }));
    request.token(t, D, ScoredToken::new(out(0, 1)));
    request.lost(t, D);
    request.placed(t, peer(P), None);
    request.token(t, P, ScoredToken::new(TokenOut { prefill: stats(3), finish: Some(Finish::Length), ..out(1, 2) }));
    let actions = drain(&mut request);
    let Some(Action::Deliver(Output::Finished { stats, .. })) = actions.last() else { panic!("{actions:?}") };
    let usage = &stats.usage;
    assert_eq!(usage.timings.recomputed_tokens, 3 + 2 - 3, "prompt and answer so far, but for what was cached");
}

#[test]
fn a_lost_node_moves_the_request_with_what_was_delivered() {
    let (mut request, t) = started();
    request.token(t, P, ScoredToken::new(out(0, 0)));
    request.token(t, D, ScoredToken::new(out(0, 1)));
    drain(&mut request);
    request.lost(t, P);
    assert_eq!(drain(&mut request), [], "prefill has done its part");
    request.lost(t, D);
    let id = AttemptId { request: RequestId(9), attempt: 0 };
    assert_eq!(drain(&mut request), [Action::Cancel(peer(D), id), Action::Place], "prefill has only its report left to send");
    assert_eq!(request.tokens(), [10, 11, 12, 100, 101]);
    assert_eq!(request.avoid().iter().copied().collect::<Vec<_>>(), [D]);
    assert_eq!(request.next_attempt().attempt, 1);
    request.placed(t, peer(P), None);
    request.token(t, D, ScoredToken::new(out(0, 2)));
    assert_eq!(drain(&mut request), [], "the old attempt is over");
    request.token(t, P, ScoredToken::new(out(1, 2)));
    assert_eq!(delivered_tokens(&drain(&mut request)), [2]);
}

#[test]
fn a_broken_attempt_is_placed_once_again() {
    let (mut request, t) = started();
    request.lost(t, P);
    request.on_time(t);
    let places = drain(&mut request).into_iter().filter(|e| *e == Action::Place).count();
    assert_eq!(places, 1);
}

#[test]
fn prefill_is_needed_until_the_hand_over() {
    let (mut request, t) = started();
    request.token(t, P, ScoredToken::new(out(0, 0)));
    drain(&mut request);
    request.lost(t, P);
    assert_eq!(drain(&mut request).last(), Some(&Action::Place));
    assert!(request.avoid().contains(&P));
}

#[test]
fn who_reports_is_not_always_who_failed() {
    for (from, kind, avoided) in [
        (P, FailKind::PeerLost, Some(D)),
        (D, FailKind::PeerLost, Some(P)),
        (D, FailKind::Integrity, Some(P)),
        (D, FailKind::Engine, Some(D)),
        (P, FailKind::NoRoom, None),
    ] {
        let (mut request, t) = started();
        let attempt = AttemptId { request: RequestId(9), attempt: 0 };
        request.failed(t, from, AttemptFailed { attempt, kind, detail: String::new() });
        assert_eq!(request.avoid().iter().copied().next(), avoided, "{kind:?} from {from}");
        assert!(!request.ended());
    }
}

#[test]
fn a_drained_node_is_left_with_its_kv_and_did_not_fail() {
    let (mut request, t) = started();
    request.drained(t);
    assert_eq!((drain(&mut request), request.decoding()), (vec![], None), "the prompt is not there yet");
    request.token(t, P, ScoredToken::new(out(0, 0)));
    request.token(t, D, ScoredToken::new(out(0, 1)));
    drain(&mut request);
    assert_eq!(request.decoding(), Some(&peer(D)));
    request.drained(t);
    let id = AttemptId { request: RequestId(9), attempt: 0 };
    assert_eq!(drain(&mut request), [Action::Cancel(peer(D), id), Action::Place]);
    assert_eq!((request.holder(), request.avoid().len()), (Some(D), 0));
    request.placed(t, peer(D), Some(peer(NodeId(3))));
    assert_eq!(request.holder(), None);
    let stats = PrefillStats { node: "n2".into(), cached_tokens: 4, queue_us: 1, compute_us: 2 };
    request.token(t, D, ScoredToken::new(TokenOut { prefill: Some(stats), ..out(1, 2) }));
    request.token(t, NodeId(3), ScoredToken::new(TokenOut { finish: Some(Finish::Length), ..out(1, 3) }));
    let actions = drain(&mut request);
    assert_eq!(delivered_tokens(&actions), [2, 3]);
    let Some(Action::Deliver(Output::Finished { stats, .. })) = actions.last() else { panic!("{actions:?}") };
    let usage = &stats.usage;
    assert_eq!((usage.completion_tokens, usage.timings.attempts, usage.timings.recomputed_tokens), (4, 2, 1));
}

#[test]
fn one_that_comes_back_to_a_drained_node_stays() {
    let (mut request, t) = started();
    request.token(t, P, ScoredToken::new(out(0, 0)));
    request.token(t, D, ScoredToken::new(out(0, 1)));
    request.drained(t);
    request.placed(t, peer(D), None);
    request.token(t, D, ScoredToken::new(out(1, 2)));
    drain(&mut request);
    request.drained(t);
    assert_eq!(drain(&mut request), []);
}

#[test]
fn attempts_are_bounded() {
    let (mut request, t) = started();
    for _ in 1..INTERRUPTIONS_MAX {
        request.lost(t, P);
        assert_eq!(drain(&mut request).last(), Some(&Action::Place));
        request.placed(t, peer(P), None);
    }
    request.lost(t, P);
    assert_eq!(failure(&drain(&mut request)), Some(FailureKind::Attempts));
}

#[test]
fn a_bad_ticket_is_not_tried_again() {
    let (mut request, t) = started();
    let attempt = AttemptId { request: RequestId(9), attempt: 0 };
    request.failed(t, P, AttemptFailed { attempt, kind: FailKind::BadTicket, detail: "too long".into() });
    assert_eq!(failure(&drain(&mut request)), Some(FailureKind::Rejected));
}

#[test]
fn what_no_pool_can_hold_is_tried_elsewhere_and_then_refused_without_a_wait() {
    let (mut request, t) = started();
    let too_large = |attempt: u16| {
        let attempt = AttemptId { request: RequestId(9), attempt };
        AttemptFailed { attempt, kind: FailKind::TooLarge, detail: "5 blocks needed, 4 are the most".into() }
    };
    request.failed(t, P, too_large(0));
    assert!(drain(&mut request).contains(&Action::Place), "other pools may be larger");
    assert_eq!(request.avoid().iter().copied().collect::<Vec<_>>(), [P, D]);
    request.placed(t, peer(P), None); // there are no others
    request.failed(t, P, too_large(1));
    assert_eq!(failure(&drain(&mut request)), Some(FailureKind::TooLarge));

    let (mut request, t) = started();
    request.token(t, P, ScoredToken::new(out(0, 0)));
    request.failed(t, D, too_large(0));
    request.placed(t, peer(P), None);
    request.failed(t, P, too_large(1));
    let actions = drain(&mut request);
    let Some(Action::Deliver(Output::Finished { finish: Finish::Length, stats })) = actions.last() else { panic!("{actions:?}") };
    let usage = &stats.usage;
    assert_eq!(usage.completion_tokens, 1, "an answer that has begun ends where the pools end");
}

#[test]
fn without_nodes_it_waits_and_then_fails() {
    let t = Instant::now();
    let mut request = RequestState::new(t, RequestId(9), spec());
    let (mut now, mut tries) = (t, 0);
    while !request.ended() {
        match request.poll() {
            Some(Action::Place) => {
                tries += 1;
                request.unplaced(now, false, "no prefill node".into());
            }
            Some(_) => {}
            None => {
                now = request.deadline();
                request.on_time(now);
            }
        }
    }
    assert!(now >= t + NODES_WAIT_MAX && now <= t + NODES_WAIT_MAX + PAUSE.1 * 2);
    assert!((5..30).contains(&tries), "{tries}");
    assert_eq!(failure(&drain(&mut request)), Some(FailureKind::NoNodes));
}

#[test]
fn silence_breaks_an_attempt_later_each_time_and_the_budget_ends_a_request_without_one() {
    let (mut request, t) = started();
    request.on_time(t + FIRST_TOKEN_WAIT_MAX / 2);
    assert_eq!(drain(&mut request), []);
    request.on_time(request.deadline());
    assert_eq!(drain(&mut request).last(), Some(&Action::Place));
    request.placed(t + FIRST_TOKEN_WAIT_MAX, peer(P), None);
    let second_timeout = t + 3 * FIRST_TOKEN_WAIT_MAX;
    assert_eq!(request.deadline(), second_timeout);
    request.on_time(second_timeout);
    assert_eq!(drain(&mut request).last(), Some(&Action::Place));
    request.on_time(second_timeout + REQUEST_BUDGET);
    assert_eq!(failure(&drain(&mut request)), Some(FailureKind::Deadline));
}

#[test]
fn a_long_prompt_has_the_time_that_it_was_predicted_to_need() {
    let (mut request, t) = started();
    let first_token = FIRST_TOKEN_WAIT_MAX / 3;
    request.expects(Expected { first_token, ..Expected::default() });
    request.on_time(t + 3 * first_token);
    assert_eq!(drain(&mut request), []);
    request.on_time(t + 4 * first_token);
    assert_eq!(drain(&mut request).last(), Some(&Action::Place));
}

#[test]
fn a_prompt_has_time_for_the_encoder_of_its_images() {
    let (now, mut image) = (Instant::now(), millrace_types::message::PromptImage::default());
    (image.geometry.grid, image.spans) = ([8, 8], vec![0, 64]);
    let mut spec = RequestSpec::new("default".into(), vec![10; 130], sampling());
    spec.options.images.images.push(image);
    let mut request = RequestState::new(now, RequestId(9), spec);
    request.placed(now, peer(P), None);
    assert_eq!(request.deadline(), now + FIRST_TOKEN_WAIT_MAX + Duration::from_secs(128));
}

/// A large model on processors: the node had measured nothing when the attempt was placed.
#[test]
fn a_node_that_turns_out_to_be_slow_has_the_time_that_it_needs() {
    let (mut request, t) = started();
    let seconds = Duration::from_secs;
    request.measured(&Speed { prefill_ns_per_token: 100_000_000_000, ..Speed::default() });
    let first = t + seconds(3 * 100 * 4 - 1); // three tokens, and four times as long
    assert!(first > t + REQUEST_BUDGET.max(FIRST_TOKEN_WAIT_MAX));
    request.on_time(first);
    assert_eq!(drain(&mut request), []);
    request.token(first, P, ScoredToken::new(out(0, 0)));
    request.on_time(first + 2 * NEXT_TOKEN_WAIT_MAX);
    assert_eq!(delivered_tokens(&drain(&mut request)), [0]);
    assert!(request.running().is_some(), "a step with others' prompts in it takes longer still");
}

#[test]
fn what_a_later_attempt_finds_of_the_request_itself_was_not_cached() {
    let (mut request, t) = (RequestState::new(Instant::now(), RequestId(9), spec()), Instant::now());
    for cached_tokens in [1, 3] {
        drain(&mut request);
        request.expects(Expected { cached_tokens, ..Expected::default() });
        request.placed(t, peer(P), None);
        request.lost(t, P);
    }
    request.placed(t, peer(P), None);
    let stats = PrefillStats { cached_tokens: 3, ..PrefillStats::default() };
    request.token(t, P, ScoredToken::new(TokenOut { prefill: Some(stats), ..out(2, 0) }));
    assert!(drain(&mut request).contains(&Action::Deliver(Output::Prefilled { cached_tokens: 1 })));
    assert_eq!(request.stats(t).usage.cached_tokens, 1);
}

#[test]
fn an_answer_that_goes_on_has_its_time_whatever_the_budget() {
    let (mut request, t) = started();
    let near = NEXT_TOKEN_WAIT_MAX / 2;
    for index in 0..30 {
        let now = t + near * index;
        request.on_time(now);
        request.token(now, if index == 0 { P } else { D }, ScoredToken::new(out(0, index)));
        assert!(request.time_left(now) > REQUEST_BUDGET, "nodes do not end it either");
    }
    assert!(near * 30 > REQUEST_BUDGET && !request.ended());
    assert_eq!(delivered_tokens(&drain(&mut request)).len(), 30);
}

#[test]
fn a_hole_breaks_the_attempt() {
    let (mut request, t) = started();
    request.token(t, D, ScoredToken::new(out(0, 1)));
    request.token(t + GAP_WAIT_MAX / 2, D, ScoredToken::new(out(0, 2)));
    request.on_time(t + GAP_WAIT_MAX);
    assert_eq!(drain(&mut request).last(), Some(&Action::Place));
    assert_eq!(request.delivered(), 0);
}

#[test]
fn a_request_that_another_gateway_began_goes_on_after_what_its_client_has() {
    let now = Instant::now();
    let resumed = RequestSpec { delivered: vec![100, 101], cached_tokens: 1, ..spec() };
    let mut request = RequestState::new(now, RequestId(9), resumed);
    assert_eq!((request.tokens(), request.delivered()), (vec![10, 11, 12, 100, 101], 2));
    assert_eq!(request.next_attempt().attempt, 1, "the lost attempt counts");
    request.poll();
    request.placed(now, peer(P), None);
    let stats = PrefillStats { node: "n1".into(), cached_tokens: 3, queue_us: 0, compute_us: 0 };
    request.token(now, P, ScoredToken::new(TokenOut { prefill: Some(stats), ..out(1, 2) }));
    request.token(now, P, ScoredToken::new(TokenOut { finish: Some(Finish::Length), ..out(1, 3) }));
    let actions = drain(&mut request);
    assert_eq!(delivered_tokens(&actions), [2, 3]);
    let Some(Action::Deliver(Output::Finished { stats, .. })) = actions.last() else { panic!("{actions:?}") };
    let usage = &stats.usage;
    assert_eq!((usage.completion_tokens, usage.cached_tokens, usage.timings.attempts), (4, 1, 2), "what the first attempt found");
    let fresh = RequestState::new(now, RequestId(9), spec());
    assert_eq!((fresh.delivered(), fresh.next_attempt().attempt), (0, 0));
}

#[test]
fn only_the_first_prefill_says_how_much_is_retained() {
    let now = Instant::now();
    let retained = crate::types::Retained::default();
    let mut spec = RequestSpec::new("default".into(), vec![10; 130], sampling());
    spec.retained = Some(retained.clone());
    let mut request = RequestState::new(now, RequestId(9), spec);
    for (attempt, tokens) in [(0, 64), (1, 16)] {
        request.placed(now, peer(P), None);
        let mut scored = ScoredToken::new(TokenOut { prefill: Some(PrefillStats::default()), ..out(attempt, attempt.into()) });
        scored.retained_tokens = Some(tokens);
        request.token(now, P, scored);
        assert_eq!((request.delivered(), retained.tokens_max()), (u32::from(attempt) + 1, 64));
        request.lost(now, P);
    }
}
