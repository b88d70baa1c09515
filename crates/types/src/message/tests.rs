//! The rules of tagged options.

use alloc::vec;
use alloc::vec::Vec;

use rkyv::{Archive, Serialize};

use super::tagged::ENTRIES_MAX;
use super::*;
use crate::identity::TenantKey;
use crate::ids::{AttemptId, ReplicaId, RequestId};
use crate::kinds::{AlignedVec, KindError, Kinds, Tag, write_fields};
use crate::sampling::Sampling;

const ATTEMPT: AttemptId = AttemptId { request: RequestId(7), attempt: 1 };
const BUDGET_US: u64 = 300_000_000;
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
fn a_frame_comes_back_with_its_options() {
    let scores = Scores { token: Some(Logprobs::new(-1.0, 1, Vec::new())), ..Scores::default() };
    let urgent = Assignment { granted_priority: -1, ..assignment(hints(), i32::MIN) };
    let frames = [
        Frame::Assignment(assignment(Options::default(), 0)),
        Frame::Assignment(assignment(logprobs(), 0)),
        Frame::Assignment(urgent.clone()),
        open(urgent, 0),
        open(assignment(logprobs(), 0), 2),
        fetch(0, false),
        fetch(2, true),
        Frame::ScoredToken(ScoredToken::new(token())),
        Frame::ScoredToken(ScoredToken { scores, ..ScoredToken::new(token()) }),
    ];
    for frame in frames {
        assert_eq!(read_back(&frame), frame);
        assert_eq!(frame.refusal(), None);
    }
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
            (70 | 73, Frame::Failed(AttemptFailed { attempt, kind, detail })) | (71, Frame::Declined { attempt, kind, detail }) => {
                assert_eq!((attempt, kind), (ATTEMPT, FailKind::BadTicket));
                assert!(detail.starts_with("required option 900 is unknown"), "{detail}");
            }
            other => assert_eq!(other, (72, Frame::Fetching(AttemptId::default(), Some(0)))),
        }
        assert_eq!(read_back(&frame), frame, "a frame that is sent on keeps its requirement");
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
