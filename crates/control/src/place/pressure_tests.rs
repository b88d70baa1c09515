//! Whole requests at a gateway that is full, that stalls, or whose nodes are late.

use millrace_cluster::cluster::{Command, Entry, PolicyCommand};
use millrace_types::ids::RequestId;
use millrace_types::message::{Role, SessionReport, SessionTurn};

use super::world::{Member, World, apply, join, load};
use super::*;
use crate::drive::{Request, RequestInput};
use crate::models::{Models, Served, Weights};
use crate::request::NODES_WAIT_MAX;
use crate::stall::TICK_INTERVAL;

const SECOND: Duration = Duration::from_secs(1);

impl World {
    /// A request with a prompt of its own.
    fn submit_new(&self, number: u32) -> Result<Request, SubmitError> {
        let mut spec = self.spec.clone();
        spec.tokens[0] = number;
        Request::submit(self.now, self.gateway.clone(), RequestId(number.into()), spec, &mut ())
    }

    fn leave(&self, Member { who: (node, epoch), .. }: Member) {
        apply(&self.gateway, Command::Leave { node, epoch });
    }

    fn wake(&mut self, after: Duration, requests: &mut [Request]) {
        self.now += after;
        self.gateway.tick(self.now);
        for request in requests {
            request.feed(self.now, RequestInput::Tick, &mut ());
        }
    }
}

#[test]
fn a_queue_waits_while_its_nodes_hold_leases() {
    let mut world = World::new();
    let mut requests: Vec<Request> = (0..200).map(|number| world.submit_new(number).unwrap()).collect();
    requests.retain(|request| request.state().is_queued());
    assert!(requests.len() > 10);

    world.wake(3600 * SECOND, &mut requests);
    assert!(requests.iter().all(|request| request.state().is_queued()));

    world.leave(world.fast);
    world.leave(world.slow);
    world.wake(SECOND, &mut requests);
    world.wake(NODES_WAIT_MAX, &mut requests);
    assert!(requests.iter().all(|request| request.state().ended()));
}

#[test]
fn a_gateway_that_stalled_gives_no_attempt_up_before_it_has_recovered() {
    let mut world = World::new();
    let mut requests = [world.submit_new(0).unwrap()];
    world.wake(TICK_INTERVAL, &mut requests);
    world.wake(3600 * SECOND, &mut requests);
    assert!(requests[0].state().running().is_some());
    assert!(world.submit_new(1).is_ok());

    for _ in 0..30 {
        world.wake(TICK_INTERVAL, &mut requests);
    }
    assert!(requests[0].state().running().is_none(), "its node has stayed silent");
}

#[test]
fn a_request_outlasts_many_lost_connections_to_a_node_that_lives() {
    let mut world = World::new();
    world.leave(world.slow);
    let mut requests = [world.submit_new(0).unwrap()];
    for attempt in 1..20 {
        world.gateway.nodes.detach("fast", world.fast.link);
        world.wake(SECOND, &mut requests);

        world.now += 3 * SECOND;
        world.fast.link = world.gateway.nodes.connect(world.now, "fast", 1, std::sync::Arc::new(|_| true));
        world.heartbeat(world.fast, load(10_000, 1000));
        world.wake(TICK_INTERVAL, &mut requests);
        assert_eq!(requests[0].state().running().map(|running| running.id.attempt), Some(attempt));
    }
}

#[test]
fn one_model_leaves_places_to_another() {
    let mut world = World::new();
    let index = world.gateway.cluster.read().applied() + 1;
    world.gateway.cluster.write().apply_entry(index, &Entry::RaiseVersion { to: 3 });
    let other = message::ModelIdentity { name: "other".into(), weights: [9; 32], ..world.gateway.model.clone() };
    world.gateway.models = Models::new([world.gateway.model.clone(), other].map(|model| Served::new(model, Weights::Local)).into());
    let set = vec![("request.running_max".into(), Some(32))];
    apply(&world.gateway, Command::Policy(PolicyCommand::SetConfig { if_version: None, set }));

    world.gateway = world.gateway.bind(world.gateway.models.first(), None).unwrap();
    assert_eq!((0..40).filter(|number| world.submit_new(*number).is_ok()).count(), 28);

    world.gateway = world.gateway.bind(world.gateway.models.named("other").unwrap(), None).unwrap();
    world.heartbeat(join(&world.gateway, world.now, "third", Role::Decode), load(10_000, 1000));
    assert!(world.submit_new(40).unwrap().state().running().is_some());
}

#[test]
fn a_sample_joins_the_node_that_reports_its_prompt_for_another_gateway() {
    let world = World::new();
    let mut busy = load(20_000, 1000);
    busy.queued_tokens = 20 * world.spec.tokens.len() as u64;
    world.heartbeat(world.slow, busy);
    let hashes = world.gateway.names_of(&world.spec.tenant, &world.spec.tokens).unwrap();
    let mut turn = SessionTurn::default();
    turn.marks.push((*hashes.last().unwrap(), hashes.len() as u32));

    for (idle_us, node) in [(None, "slow"), (Some(0), "fast")] {
        let report = SessionReport::new(Default::default(), turn.clone(), idle_us);
        world.gateway.routing.reported_prompts.lock().hear(world.now, world.slow.who.0, [&report].into_iter());
        let request = world.submit_new(0).unwrap();
        assert_eq!(request.state().running().unwrap().prefill.name, node);
        request.close(world.now);
    }
}
