//! One decode node's machine and nobody else: what it says when others lose their links, give up and ask again between two of its turns, and
//! how long it asks to be a member.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod pace;
mod slow_storage;

use std::collections::BTreeSet;

use millrace_core::ids::{Epoch, NodeId, ReplicaId, Time};
use millrace_core::layout::{KvDtype, KvLayout, KvParts};
use millrace_core::message::{FailKind, Join, Message, ModelIdentity, Open, Peer, Role, Ticket};
use millrace_core::node::{Effect, Input, LinkNo, Node, Note};

use crate::batch_common::{BLOCK, attempt, config, ticket};

const UPLINK: LinkNo = LinkNo(1);
/// Two links of one sender.
const FIRST: LinkNo = LinkNo(2);
const SECOND: LinkNo = LinkNo(3);
/// Room for one of the sequences that are handed over here.
const SLOTS: u32 = 4;

/// A node that asks to be a member.
fn stranger() -> Node {
    let (parts, dtype) = (KvParts::KeysValues, KvDtype::F32);
    let layout = KvLayout { layers: 1, parts, kv_heads: 1, head_dim: 8, block_tokens: BLOCK as u16, dtype };
    let model = ModelIdentity { name: "m".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let join = Join { name: "d".into(), role: Role::Decode, address: "d".into(), instance: 1, pid: 1, model, slots: SLOTS };
    let mut node = Node::new(join, config(SLOTS));
    tell(&mut node, Time(0), Input::UplinkUp(ReplicaId(1), UPLINK));
    node
}

/// A member with both links.
fn member() -> Node {
    let mut node = stranger();
    tell(&mut node, Time(0), message(UPLINK, Message::Joined { node: NodeId(1), epoch: Epoch(2) }));
    for link in [FIRST, SECOND] {
        tell(&mut node, Time(0), Input::PeerUp(link, "p".into(), Epoch(1)));
    }
    node
}

fn tell(node: &mut Node, now: Time, input: Input) -> Vec<Effect> {
    node.handle(now, input);
    let effects = std::iter::from_fn(|| node.poll()).collect();
    node.check();
    effects
}

fn message(link: LinkNo, message: Message) -> Input {
    Input::Message(link, message.into())
}

/// The sender asks for the slots of its sequence `n`.
fn open(link: LinkNo, n: u128) -> Input {
    let decode = Some(Peer { node: NodeId(1), epoch: Epoch(2), name: "d".into(), address: "d".into() });
    message(link, Message::Open(Open { ticket: Ticket { decode, ..ticket(n, vec![n as u32; 3 * BLOCK], 2) } }))
}

/// The sender gives it up.
fn abort(link: LinkNo, n: u128) -> Input {
    message(link, Message::Abort { attempt: attempt(n), kind: FailKind::Stopping, detail: String::new() })
}

#[test]
fn slots_that_went_to_another_are_not_written_for_who_had_them_and_asks_again() {
    for end in [Input::Down(FIRST), abort(FIRST, 1)] {
        let (mut node, mut gates) = (member(), BTreeSet::new());
        for input in [open(FIRST, 1), open(SECOND, 2), end, open(SECOND, 1), Input::Turn] {
            for effect in tell(&mut node, Time(1), input) {
                match effect {
                    Effect::OpenGate(attempt, ..) => _ = gates.insert(attempt),
                    Effect::CloseGate(attempt) => _ = gates.remove(&attempt),
                    _ => {}
                }
                assert!(gates.len() <= 1, "{gates:?} may write to the same slots");
            }
        }
        assert_eq!(gates.len(), 1);
    }
}

#[test]
fn who_waits_for_room_is_answered_on_the_link_on_which_it_asked_last() {
    let mut node = member();
    let inputs = [open(SECOND, 2), open(FIRST, 1), open(SECOND, 1), Input::Down(FIRST), abort(SECOND, 2), Input::Turn];
    let mut effects = inputs.into_iter().flat_map(|input| tell(&mut node, Time(1), input));
    let answer = |effect: Effect| matches!(effect, Effect::Send(SECOND, Message::Granted(grant)) if grant.attempt == attempt(1));
    assert!(effects.any(answer), "it waits in vain");
}

#[test]
fn a_node_gives_up_when_its_name_is_held_and_never_for_want_of_a_quorum() {
    let held = Message::JoinRefused { reason: "held by a live process".into(), retry: true };
    for (answer, gives_up) in [(held, true), (Message::NotNow("there is no leader now".into()), false)] {
        let mut node = stranger();
        let mut effects = (0..60).flat_map(|second| tell(&mut node, Time(second * 1_000_000), message(UPLINK, answer.clone())));
        assert_eq!(effects.any(|effect| matches!(effect, Effect::Refused(_))), gives_up, "{answer:?}");
    }
}

#[test]
fn why_a_node_is_no_member_is_noted_once_until_there_is_another_reason() {
    let mut node = stranger();
    let mut noted = |input| {
        let effects = tell(&mut node, Time(1), input).into_iter();
        effects.filter(|effect| matches!(effect, Effect::Note(Note::NotYet(_)))).count()
    };
    let not_now = |reason: &str| message(UPLINK, Message::NotNow(reason.into()));
    assert_eq!(["no leader", "no leader", "no quorum"].map(|reason| noted(not_now(reason))), [1, 0, 1]);
    noted(message(UPLINK, Message::Joined { node: NodeId(1), epoch: Epoch(2) }));
    assert_eq!(noted(not_now("no quorum")), 1, "it was a member since");
}

#[test]
fn what_one_replica_does_not_pass_on_goes_to_the_next() {
    let other = LinkNo(4);
    let mut node = member();
    tell(&mut node, Time(0), Input::UplinkUp(ReplicaId(2), other));
    tell(&mut node, Time(0), message(UPLINK, Message::WantSnapshot { epoch: Epoch(2) }));
    let mut asked = |seconds: u64| {
        let effects = tell(&mut node, Time(seconds * 1_000_000), Input::Turn).into_iter();
        let to = |effect| if let Effect::Send(link, Message::Snapshot(_)) = effect { Some(link) } else { None };
        effects.filter_map(to).collect::<Vec<_>>()
    };
    assert_eq!([2, 4, 6].map(&mut asked), [[UPLINK], [other], [UPLINK]]);
}

#[test]
fn a_sender_that_has_joined_since_it_first_asked_is_declined() {
    let (mut node, rejoined) = (member(), LinkNo(4));
    tell(&mut node, Time(1), Input::PeerUp(rejoined, "p".into(), Epoch(5)));
    // The first gets its slots, and the second waits for them.
    for n in [1, 2] {
        tell(&mut node, Time(1), open(FIRST, n));
        let effects = tell(&mut node, Time(1), open(rejoined, n));
        let declined =
            matches!(effects[..], [Effect::Send(to, Message::Declined { kind: FailKind::PeerLost, .. })] if to == rejoined);
        assert!(declined, "{effects:?}");
    }
}
