//! A burst fills the rows of the preferred node and no more, however its reports and other placements fall.

use std::sync::Barrier;

use millrace_types::ids::RequestId;
use millrace_types::message::{Role, RoleReport, Work};

use super::world::{Member, World, adapter, load};
use super::*;

const ROWS: u32 = 4;

impl World {
    fn with_rows() -> Self {
        let world = Self::new();
        for node in [world.fast, world.slow] {
            world.gateway.nodes.reported_role(node.name, node.link, RoleReport::new(Role::Decode, ROWS));
            world.report(node, 0);
        }
        world
    }

    /// A heartbeat and a work report from a node that has no step model and has computed no prompt yet.
    fn report(&self, node: Member, sequences: u32) {
        let work = Work { sequences, ..Work::default() };
        self.heartbeat(node, load(if node.name == "fast" { 10_000 } else { 1_000_000 }, 1000));
        self.gateway.nodes.reported_work(self.now, node.name, node.link, work);
    }

    /// The name of the node that decodes the request.
    fn place(&self, number: u32) -> String {
        let id = RequestId(number.into());
        let mut spec = self.spec.clone();
        spec.tokens[0] = number;
        self.gateway.registry.open(id).unwrap();
        let placement = self.gateway.route(self.now, &mut RequestState::new(self.now, id, spec), &[]).unwrap();
        placement.assignment.ticket.decode.unwrap_or(placement.prefill).name
    }

    fn fill_fast_node(&mut self) {
        for number in 0..ROWS {
            assert_eq!(self.place(number), "fast");
        }
        self.now += Duration::from_millis(1);
    }
}

#[test]
fn prompts_of_other_gateways_take_rows_on_a_node_without_a_step_model() {
    let world = World::with_rows();
    world.report(world.fast, ROWS);
    assert_eq!(world.place(0), "slow");
}

#[test]
fn a_report_that_crossed_the_assignments_frees_no_row() {
    let mut world = World::with_rows();
    world.fill_fast_node();
    world.report(world.fast, 1);
    assert_eq!(world.place(ROWS), "slow");
    world.gateway.close(world.now, RequestId(0));
    assert_eq!(world.place(ROWS + 1), "fast");
}

#[test]
fn requests_that_wait_for_an_adapter_take_no_rows() {
    let mut world = World::with_rows();
    world.spec.options.adapter = Some(adapter());
    world.describe(world.fast, |_, _| {});
    world.fill_fast_node();
    world.report(world.fast, 0);
    world.spec.options.adapter = None;
    assert_eq!(world.place(ROWS), "fast");
}

#[test]
fn placements_on_several_threads_see_each_other() {
    for _ in 0..200 {
        let world = World::with_rows();
        let start = Barrier::new(2 * ROWS as usize);
        let on_fast_node = std::thread::scope(|scope| {
            let spawn = |number| {
                let (world, start) = (&world, &start);
                scope.spawn(move || {
                    start.wait();
                    world.place(number)
                })
            };
            let threads: Vec<_> = (0..2 * ROWS).map(spawn).collect();
            threads.into_iter().map(|thread| thread.join().unwrap()).filter(|name| name == "fast").count()
        });
        assert_eq!(on_fast_node, ROWS as usize);
    }
}
