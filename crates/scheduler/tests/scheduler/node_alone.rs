//! One decode node's machine and nobody else: what it says when others lose their links, give up and ask again between two of its turns, and
//! how long it asks to be a member.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

mod pace;
mod slow_storage;

use std::collections::BTreeSet;

use millrace_scheduler::node::{Node, NodeInput, NodeOutput, NodeSetup, Note};
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, ReplicaId, Time};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Assignment, FailKind, Frame, Join, ModelIdentity, OpenTransfer, Peer, Role, Ticket};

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
    let mut node = Node::from_setup(NodeSetup::new(join, config(SLOTS)));
    tell(&mut node, Time(0), NodeInput::UplinkUp(ReplicaId(1), UPLINK));
    node
}

/// A member with both links.
fn member() -> Node {
    let mut node = stranger();
    tell(&mut node, Time(0), message(UPLINK, Frame::Joined { node: NodeId(1), epoch: Epoch(2) }));
    for link in [FIRST, SECOND] {
        tell(&mut node, Time(0), NodeInput::PeerUp(link, "p".into(), Epoch(1)));
    }
    node
}

fn tell(node: &mut Node, now: Time, input: NodeInput) -> Vec<NodeOutput> {
    node.feed(now, input);
    let effects = std::iter::from_fn(|| node.poll_output()).collect();
    node.check();
    effects
}

fn message(link: LinkNo, message: Frame) -> NodeInput {
    NodeInput::Frame(link, Box::new(message))
}

/// The sender asks for the slots of its sequence `n`.
fn open(link: LinkNo, n: u128) -> NodeInput {
    let decode = Some(Peer { node: NodeId(1), epoch: Epoch(2), name: "d".into(), address: "d".into() });
    let ticket = Ticket { decode, ..ticket(n, vec![n as u32; 3 * BLOCK], 2) };
    message(link, Frame::OpenTransfer(OpenTransfer::new(Assignment::new(ticket))))
}

/// The sender gives it up.
fn abort(link: LinkNo, n: u128) -> NodeInput {
    message(link, Frame::Abort { attempt: attempt(n), kind: FailKind::Stopping, detail: String::new() })
}

#[test]
fn slots_that_went_to_another_are_not_written_for_who_had_them_and_asks_again() {
    for end in [NodeInput::Down(FIRST), abort(FIRST, 1)] {
        let (mut node, mut gates) = (member(), BTreeSet::new());
        for input in [open(FIRST, 1), open(SECOND, 2), end, open(SECOND, 1), NodeInput::Turn] {
            for effect in tell(&mut node, Time(1), input) {
                match effect {
                    NodeOutput::OpenGate(attempt, ..) => _ = gates.insert(attempt),
                    NodeOutput::CloseGate(attempt) => _ = gates.remove(&attempt),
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
    let inputs = [open(SECOND, 2), open(FIRST, 1), open(SECOND, 1), NodeInput::Down(FIRST), abort(SECOND, 2), NodeInput::Turn];
    let mut effects = inputs.into_iter().flat_map(|input| tell(&mut node, Time(1), input));
    let answer =
        |effect: NodeOutput| matches!(effect, NodeOutput::Send(SECOND, Frame::Granted(grant)) if grant.attempt == attempt(1));
    assert!(effects.any(answer), "it waits in vain");
}

#[test]
fn a_node_gives_up_when_its_name_is_held_and_never_for_want_of_a_quorum() {
    let held = Frame::JoinRefused { reason: "held by a live process".into(), retry: true };
    for (answer, gives_up) in [(held, true), (Frame::NotNow("there is no leader now".into()), false)] {
        let mut node = stranger();
        let mut effects = (0..60).flat_map(|second| tell(&mut node, Time(second * 1_000_000), message(UPLINK, answer.clone())));
        assert_eq!(effects.any(|effect| matches!(effect, NodeOutput::Refused(_))), gives_up, "{answer:?}");
    }
}

#[test]
fn why_a_node_is_no_member_is_noted_once_until_there_is_another_reason() {
    let mut node = stranger();
    let mut noted = |input| {
        let effects = tell(&mut node, Time(1), input).into_iter();
        effects.filter(|effect| matches!(effect, NodeOutput::Note(Note::NotYet(_)))).count()
    };
    let not_now = |reason: &str| message(UPLINK, Frame::NotNow(reason.into()));
    assert_eq!(["no leader", "no leader", "no quorum"].map(|reason| noted(not_now(reason))), [1, 0, 1]);
    noted(message(UPLINK, Frame::Joined { node: NodeId(1), epoch: Epoch(2) }));
    assert_eq!(noted(not_now("no quorum")), 1, "it was a member since");
}

#[test]
fn what_one_replica_does_not_pass_on_goes_to_the_next() {
    let other = LinkNo(4);
    let mut node = member();
    tell(&mut node, Time(0), NodeInput::UplinkUp(ReplicaId(2), other));
    tell(&mut node, Time(0), message(UPLINK, Frame::WantSnapshot { epoch: Epoch(2) }));
    let mut asked = |seconds: u64| {
        let effects = tell(&mut node, Time(seconds * 1_000_000), NodeInput::Turn).into_iter();
        let to = |effect| if let NodeOutput::Send(link, Frame::Snapshot(_)) = effect { Some(link) } else { None };
        effects.filter_map(to).collect::<Vec<_>>()
    };
    assert_eq!([2, 4, 6].map(&mut asked), [[UPLINK], [other], [UPLINK]]);
}

#[test]
fn a_sender_that_has_joined_since_it_first_asked_is_declined() {
    let (mut node, rejoined) = (member(), LinkNo(4));
    tell(&mut node, Time(1), NodeInput::PeerUp(rejoined, "p".into(), Epoch(5)));
    // The first gets its slots, and the second waits for them.
    for n in [1, 2] {
        tell(&mut node, Time(1), open(FIRST, n));
        let effects = tell(&mut node, Time(1), open(rejoined, n));
        let declined =
            matches!(effects[..], [NodeOutput::Send(to, Frame::Declined { kind: FailKind::PeerLost, .. })] if to == rejoined);
        assert!(declined, "{effects:?}");
    }
}
