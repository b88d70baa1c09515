//! Conversions between protocol versions, and the rules of tagged options.

use alloc::vec;
use alloc::vec::Vec;

use super::tagged::ENTRIES_MAX;
use super::*;
use crate::identity::TenantKey;
use crate::ids::{ReplicaId, RequestId};
use crate::kinds::{AlignedVec, KindError, Kinds, Tag, write_fields};
use crate::sampling::Sampling;
use crate::version::Version;

const ATTEMPT: AttemptId = AttemptId { request: RequestId(7), attempt: 1 };
const BUDGET_US: u64 = 5 * PRIORITY_STEP_US;
const UNKNOWN: u16 = 900;

fn ticket(budget_us: u64) -> Ticket {
    Ticket {
        attempt: ATTEMPT,
        gateway: ReplicaId(1),
        decode: None,
        tokens: vec![4, 5],
        prompt_tokens: 2,
        sampling: Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 1, eos: Vec::new(), ignore_eos: false },
        tenant_key: TenantKey([1; 32]),
        cache_salt: Vec::new(),
        budget_us,
        trace: [0; 25],
    }
}

fn assignment(options: Options, priority: i32) -> Assignment {
    Assignment { options, priority, ..Assignment::new(ticket(BUDGET_US)) }
}

fn open(assignment: Assignment, window_from: u32) -> Frame {
    Frame::OpenTransfer(OpenTransfer { window_from, ..OpenTransfer::new(assignment) })
}

fn fetch(window_from: u32, by_layer: bool) -> Frame {
    Frame::FetchRequest(FetchRequest { window_from, by_layer, ..FetchRequest::new(Fetch::default()) })
}

fn token() -> TokenOut {
    TokenOut { attempt: ATTEMPT, index: 0, token: 9, logprob: -1.0, prefill: None, finish: None }
}

fn hints() -> Options {
    Options { cache_key: 3, retain: vec![Retain::new(16, 60)], ..Options::default() }
}

fn logprobs() -> Options {
    Options { logits: LogitsOptions { logprobs: Some(0), ..LogitsOptions::default() }, ..Options::default() }
}

fn read_back(frame: &Frame) -> Frame {
    let mut archive = AlignedVec::new();
    Frame::read(frame.write(&mut archive), &archive).expect("it was just written")
}

/// An entry as another release may write it.
#[derive(Archive, Serialize)]
struct Foreign(u16, bool, Vec<u8>);

fn foreign(kind: u16, entries: Vec<Foreign>) -> Result<Frame, KindError> {
    let mut archive = AlignedVec::new();
    match kind {
        70 | 71 => write_fields(&(ticket(BUDGET_US), entries), &mut archive),
        72 => write_fields(&(Fetch::default(), entries), &mut archive),
        _ => write_fields(&(token(), entries), &mut archive),
    }
    Frame::read(Tag::new(kind, 1), &archive)
}

#[test]
fn each_current_frame_has_one_released_form_and_returns_from_it() {
    let scores = Scores { token: Some(Logprobs::new(-1.0, 1, Vec::new())), ..Scores::default() };
    let (plain, ticket, scored) = (assignment(Options::default(), 0), || ticket(BUDGET_US), ScoredToken::new(token()));
    let cases = [
        (Frame::Assignment(plain.clone()), Message::Assign(ticket()).into(), Version::V2),
        (Frame::Assignment(assignment(hints(), 0)), Frame::Assign(ticket(), hints()), Version::V2),
        (Frame::Assignment(assignment(logprobs(), 0)), Frame::Assign(ticket(), logprobs()), Version::V3),
        (open(plain.clone(), 0), Message::Open(Open { ticket: ticket() }).into(), Version::V2),
        (open(assignment(hints(), 0), 0), Frame::Open(ticket(), hints()), Version::V2),
        (open(assignment(logprobs(), 0), 0), Frame::Open(ticket(), logprobs()), Version::V3),
        (open(plain, 2), Frame::OpenWindow(ticket(), Options::default(), 2), Version::V3),
        (fetch(0, false), Frame::Fetch(Fetch::default()), Version::V3),
        (fetch(0, true), Frame::FetchByLayer(Fetch::default()), Version::V3),
        (fetch(2, false), Frame::FetchWindow(Fetch::default(), 2), Version::V3),
        (Frame::ScoredToken(scored.clone()), Message::Token(token()).into(), Version::V2),
        (Frame::ScoredToken(ScoredToken { scores: scores.clone(), ..scored }), Frame::Token(token(), scores), Version::V3),
    ];
    for (current, released, version) in cases {
        assert_eq!(current.clone().into_released(), released);
        assert_eq!(released.clone().into_current(), current);
        assert_eq!(read_back(&current), current);
        assert_eq!((current.min_version(), released.min_version()), (version, version), "{current:?}");
        assert_eq!(current.clone().into_message().is_some(), version == Version::V2, "{current:?}");
        assert_eq!((current.is_about_tiers(), current.refusal()), (released.is_about_tiers(), None));
        for role in [Role::Coordinator, Role::Prefill, Role::Decode, Role::Admin] {
            assert_eq!(current.may_send(role), released.may_send(role), "{role:?}: {current:?}");
        }
    }
}

#[test]
fn priority_is_a_field_in_protocol_4_and_shifts_the_budget_before() {
    let ungranted = [(1, 0, 6), (i32::MAX, 0, 7), (-2, 0, 5), (i32::MIN, 0, 5)];
    for (priority, granted_priority, steps) in ungranted.into_iter().chain([(-5, -1, 4), (-2, -2, 3), (i32::MIN, i32::MIN, 3)]) {
        let (sent, shifted) = (Assignment { granted_priority, ..assignment(hints(), priority) }, ticket(steps * PRIORITY_STEP_US));
        assert_eq!(sent.shifted_budget_us(), shifted.budget_us);
        let (assign, open) = (Frame::Assignment(sent.clone()), open(sent, 0));
        assert_eq!((&read_back(&assign), &read_back(&open)), (&assign, &open));
        assert_eq!(assign.clone().into_released(), Frame::Assign(shifted.clone(), hints()));
        assert_eq!(assign.into_message(), Some(Message::Assign(shifted.clone())));
        assert_eq!(open.into_message(), Some(Message::Open(Open { ticket: shifted })));
    }
}

#[test]
fn fetch_options_combine_in_protocol_4_and_the_window_wins_before() {
    assert_eq!(read_back(&fetch(2, true)), fetch(2, true));
    assert_eq!(fetch(2, true).into_released(), Frame::FetchWindow(Fetch::default(), 2));
}

#[test]
fn an_unknown_optional_entry_is_dropped() {
    let priority = Foreign(16, false, (-4i32).to_le_bytes().into());
    let frame = foreign(70, vec![priority, Foreign(UNKNOWN, false, vec![1; 99])]);
    assert_eq!(frame, Ok(Frame::Assignment(assignment(Options::default(), -4))));
}

#[test]
fn an_unknown_required_entry_ends_its_request() {
    for kind in 70..=73 {
        let frame = foreign(kind, vec![Foreign(UNKNOWN, true, vec![1; 99])]).expect("the frame itself is valid");
        let refusal = frame.refusal().expect("it is refused");
        assert_eq!(refusal.is_reply, kind != 73);
        match (kind, refusal.frame) {
            (70 | 73, Frame::Message(Message::Failed(AttemptFailed { attempt, kind, detail })))
            | (71, Frame::Message(Message::Declined { attempt, kind, detail })) => {
                assert_eq!((attempt, kind), (ATTEMPT, FailKind::BadTicket));
                assert!(detail.starts_with("required option 900 is unknown"), "{detail}");
            }
            other => assert_eq!(other, (72, Frame::Fetching(AttemptId::default(), Some(0)))),
        }
        // No conversion may lose the requirement.
        assert_eq!((&read_back(&frame), &frame.clone().into_released()), (&frame, &frame));
        assert_eq!((frame.min_version(), frame.into_message()), (Version::V4, None));
    }
}

#[test]
fn entries_are_bounded_ordered_and_validated() {
    let unknown = |tag| Foreign(tag, false, Vec::new());
    let many = |count| (UNKNOWN..).take(count).map(unknown).collect();
    assert!(foreign(70, many(ENTRIES_MAX)).is_ok());
    let (repeated, unordered) = (vec![unknown(UNKNOWN), unknown(UNKNOWN)], vec![unknown(UNKNOWN + 1), unknown(UNKNOWN)]);
    for entries in [many(ENTRIES_MAX + 1), repeated, unordered, vec![Foreign(16, false, vec![1])]] {
        assert_eq!(foreign(70, entries), Err(KindError::Malformed(Tag::new(70, 1))));
    }
}
