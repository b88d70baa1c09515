//! Tagged options on a link: what a peer of a later release may send.

use millrace_net::frame::{CACHE_SALT_MAX, FrameError, encode_frame};
use millrace_types::kinds::{AlignedVec, Kinds};
use millrace_types::message::{Assignment, AttemptFailed, FailKind, Frame, OpenTransfer, Role, Ticket, TokenOut};

use crate::common::{World, attempt, pair, ticket};

#[derive(rkyv::Archive, rkyv::Serialize, rkyv::Deserialize)]
struct Entry {
    tag: u16,
    required: bool,
    value: Vec<u8>,
}

#[allow(clippy::large_enum_variant, reason = "one lives at a time")]
enum Later {
    Assignment(Ticket, Vec<Entry>),
    Token(TokenOut, Vec<Entry>),
}

millrace_types::kinds! {
    Later;
    70 rev 1: (ticket, entries) => { Self::Assignment(ticket, entries) }
    73 rev 1: (token, entries) => { Self::Token(token, entries) }
}

/// A frame that is sent again with its unknown required entry.
fn frame(later: &Later) -> Frame {
    let mut archive = AlignedVec::new();
    Frame::read(later.write(&mut archive), &archive).unwrap()
}

fn unknown() -> Vec<Entry> {
    vec![Entry { tag: 900, required: true, value: vec![1] }]
}

fn assert_refused(frame: Option<Frame>) {
    let Some(Frame::Failed(AttemptFailed { attempt: failed, kind, detail })) = frame else { panic!("{frame:?}") };
    assert_eq!((failed, kind), (attempt(), FailKind::BadTicket));
    assert!(detail.contains("required option 900"), "{detail}");
}

#[tokio::test]
async fn an_unknown_required_option_fails_its_request_and_the_link_goes_on() {
    let world = World::new();
    let (node, replica) = (world.endpoint(Role::Prefill, "p1"), world.endpoint(Role::Coordinator, "c1"));
    let ((up, mut up_in), (down, mut down_in)) = pair(&node, &replica).await;
    let mut next = Assignment::new(ticket(3));
    next.priority = -7;
    down.send_frame(&frame(&Later::Assignment(ticket(3), unknown()))).unwrap();
    down.send_frame(&Frame::Assignment(next.clone())).unwrap();
    assert_eq!(up_in.receive().await, Some(Frame::Assignment(next)));
    assert_refused(down_in.receive().await);

    let token = TokenOut { attempt: attempt(), index: 0, token: 5, logprob: 0.0, prefill: None, finish: None };
    up.send_frame(&frame(&Later::Token(token, unknown()))).unwrap();
    assert_refused(down_in.receive().await);
    assert_eq!((up.is_closed(), down.is_closed()), (None, None));
}

#[test]
fn a_ticket_is_bounded() {
    let ticket = Ticket { cache_salt: vec![0; CACHE_SALT_MAX + 1], ..ticket(3) };
    let assignment = Assignment::new(ticket);
    for frame in [Frame::Assignment(assignment.clone()), Frame::OpenTransfer(OpenTransfer::new(assignment))] {
        let encoded = encode_frame(&frame);
        assert!(matches!(encoded, Err(FrameError::Bound { max: CACHE_SALT_MAX, .. })), "{encoded:?}");
    }
}
