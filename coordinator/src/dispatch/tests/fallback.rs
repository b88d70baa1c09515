//! `--route split` while one role has no usable node.

use millrace_control::place::Route;
use millrace_control::route::policy::Fallback;

use super::*;

fn split() -> (World, Fake, Fake) {
    let mut world = World::new();
    world.dispatcher.place_by(Policy::Split);
    let (prefill, decode) = (world.join("prefill-0", Role::Prefill, 1), world.join("decode-0", Role::Decode, 2));
    (world, prefill, decode)
}

/// Where a new request would go at `now`; `None` while it waits.
fn route(world: &World, now: Instant) -> Option<Route> {
    let mut request = RequestState::new(now, RequestId(1), spec(40));
    world.dispatcher.gateway().route(now, &mut request, &[]).ok().map(|placement| placement.route)
}

#[tokio::test]
async fn a_request_survives_the_last_prefill_node_and_says_so() {
    let (world, mut prefill, mut decode) = split();
    let mut request = world.dispatcher.submit(spec(40)).unwrap();
    prefill.ticket().await;
    world.nodes.detach(&prefill.name, prefill.link);
    let ticket = decode.ticket().await;
    world.token(decode.who.0, out(ticket.attempt, 0, true));
    while request.next().await.is_some() {}
    let reason = Some(Fallback::NoPrefillNode);
    assert_eq!((ticket.decode, request.finish().await.fallback), (None, reason));
    let recorded: Vec<_> = world.dispatcher.decisions().find(&Filter::default(), 9).iter().map(|entry| entry.fallback).collect();
    assert_eq!(recorded, [None, reason]);
    let gateway = world.dispatcher.gateway();
    assert_eq!(gateway.preview(Instant::now(), DEFAULT_TENANT, &[1; 40], 4).unwrap().route.unwrap().fallback, reason);
    assert_eq!(gateway.models.first().fallbacks().counts, [(Fallback::NoPrefillNode, 1)].into(), "a preview is not counted");
    assert_eq!(route(&world, Instant::now()).unwrap().fallback, reason, "a node whose link has ended is not waited for");
}

#[test]
fn other_policies_have_no_fallback() {
    let mut world = World::new();
    let _decode = world.join("decode-0", Role::Decode, 1);
    assert_eq!(route(&world, Instant::now()).unwrap().fallback, None);
}

/// The prefill node has joined through another coordinator, and has no link to this one yet.
fn joined_elsewhere(world: &mut World) -> (NodeId, Epoch) {
    let (name, address) = ("prefill-0".into(), "127.0.0.1:9".into());
    let join = Join { name, role: Role::Prefill, address, instance: 3, pid: 1, model: model(), slots: 100 };
    let Answer::Joined { node, epoch } = world.apply(&Command::Join(join)) else { panic!("joined") };
    (node, epoch)
}

#[tokio::test]
async fn a_new_request_waits_for_a_member_that_this_gateway_has_not_heard_yet() {
    let (mut world, _, decode) = split();
    let who = joined_elsewhere(&mut world);
    let request = world.dispatcher.submit(spec(40)).unwrap();
    assert_eq!(request.nodes, []);
    let (sender, mut sent) = mpsc::unbounded_channel();
    world.link("prefill-0", 3, who, Arc::new(move |frame| sender.send(frame).is_ok()));
    let Some(Frame::Assignment(assignment)) = sent.recv().await else { panic!("an assignment") };
    let ticket = assignment.ticket;
    assert_eq!((ticket.attempt.attempt, ticket.decode.unwrap().node), (0, decode.who.0));
}

#[test]
fn a_member_that_is_never_heard_delays_requests_only_once() {
    let (mut world, _, _decode) = split();
    joined_elsewhere(&mut world);
    let start = Instant::now();
    let after = |seconds| route(&world, start + Duration::from_secs(seconds)).map(|route| route.fallback.unwrap());
    assert_eq!([0, 2, 3, 600].map(after), [None, None, Some(Fallback::NoPrefillNode), Some(Fallback::NoPrefillNode)]);
}

#[test]
fn a_node_gets_no_request_while_it_indexes_its_storage() {
    let (world, prefill, decode) = split();
    [&prefill, &decode].iter().for_each(|fake| world.nodes.set_indexing(&fake.name, fake.link, true));
    assert!(world.dispatcher.ready().is_err());
    world.nodes.set_indexing(&decode.name, decode.link, false);
    assert!(world.dispatcher.ready().is_ok() && route(&world, Instant::now()).is_none());
    world.nodes.set_indexing(&prefill.name, prefill.link, false);
    assert_eq!(route(&world, Instant::now()).unwrap().decision.decode, Some(decode.who.0));
}
