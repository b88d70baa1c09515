//! A whole node, which is stopped or loses its device, and a replica that the test plays.

#[path = "../../../net/tests/net/common.rs"]
mod common;

use millrace_net::link::Link;
use millrace_types::engine::{EngineError, OnLayer, StepInput, StepOutput};
use millrace_types::limits::DRAIN_MAX_US;
use millrace_types::message::{Assignment, FailKind, Frame, Role, Ticket};

use self::common::{World, hello, model, ticket};
use super::*;

struct Idle;

impl Engine for Idle {
    fn execute(&mut self, _: StepInput, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
        Err(EngineError("nobody asks for anything".into()))
    }
}

/// As on a device whose context is lost.
struct Lost;

impl Engine for Lost {
    fn execute(&mut self, _: StepInput, _: &mut OnLayer) -> Result<StepOutput, EngineError> {
        Err(EngineError("an illegal address".into()))
    }

    fn is_lost(&self) -> bool {
        true
    }
}

fn config(coordinator: &Endpoint) -> Config {
    let model = model();
    let batch = BatchConfig {
        block_tokens: model.layout.block_tokens,
        slots: 8,
        step_tokens_max: 64,
        prompt_step_us: 0,
        rows_max: 4,
        context_max: 64,
        headroom_blocks: 1,
        waiting_max: 4,
        fingerprint: model.fingerprint(),
    };
    Config {
        advertise: None,
        coordinators: vec![(ReplicaId(1), coordinator.local_addr().unwrap().into())],
        model,
        batch,
        by_layer: true,
        step_timeout_us: 0,
        shutdown_timeout_us: DRAIN_MAX_US,
        roles: RoleSetup::default(),
        zone: String::new(),
        rollout: String::new(),
        adapter_copies: Arc::default(),
        placement: Default::default(),
    }
}

fn parts(endpoint: Endpoint, engine: Box<dyn Engine>, shutdown: Shutdown) -> Parts {
    let slab = KvSlab::new(64, 1, 8).unwrap();
    let info = engine.info();
    Parts {
        endpoint,
        engine,
        info,
        slab,
        storage: storage::Setup::default(),
        offer: None,
        shutdown,
        status: watch::Sender::default(),
    }
}

#[tokio::test]
async fn the_last_word_of_a_node_that_is_stopped_arrives() {
    let world = World::new();
    let replica = world.endpoint(Role::Coordinator, "c1");
    let (node, shutdown) = (world.endpoint(Role::Decode, "d1"), Shutdown::new());
    let last_word = async {
        let connection = replica.accept().await.unwrap().finish().await.unwrap();
        let (link, mut messages) = Link::accept(connection, &hello(&replica)).await.unwrap();
        let mut last = None;
        while let Some(message) = messages.receive().await {
            match message {
                Frame::Join(_) => link.send_frame(&Frame::Joined { node: NodeId(1), epoch: Epoch(2) }).unwrap(),
                Frame::NodeReport(_) => shutdown.begin("it is a member"),
                _ => {}
            }
            // Reports may follow the goodbye.
            if matches!(message, Frame::Join(_) | Frame::Drain { .. } | Frame::Leave { .. }) {
                last = Some(message);
            }
        }
        last
    };
    let served = config(&replica).serve(parts(node, Box::new(Idle), shutdown.clone()));
    let (served, last) = tokio::join!(served, last_word);
    served.unwrap();
    assert_eq!(last, Some(Frame::Leave { node: NodeId(1), epoch: Epoch(2) }));
}

#[tokio::test]
async fn a_node_whose_device_is_lost_ends_and_says_so() {
    let world = World::new();
    let replica = world.endpoint(Role::Coordinator, "c1");
    let node = world.endpoint(Role::Decode, "d1");
    let asks = async {
        let connection = replica.accept().await.unwrap().finish().await.unwrap();
        let (link, mut messages) = Link::accept(connection, &hello(&replica)).await.unwrap();
        let mut failures = Vec::new();
        while let Some(message) = messages.receive().await {
            match message {
                Frame::Join(_) => {
                    link.send_frame(&Frame::Joined { node: NodeId(1), epoch: Epoch(2) }).unwrap();
                    link.send_frame(&Frame::Assignment(Assignment::new(Ticket {
                        decode: None,
                        budget_us: 60_000_000,
                        ..ticket(3)
                    })))
                    .unwrap();
                }
                Frame::Failed(failed) => failures.push(failed.kind),
                _ => {}
            }
        }
        failures
    };
    let served = config(&replica).serve(parts(node, Box::new(Lost), Shutdown::new()));
    let (served, failures) = tokio::join!(served, asks);
    assert_eq!(failures, [FailKind::EngineDied], "it names the request of its last step");
    assert!(served.unwrap_err().to_string().contains("an illegal address"));
}
