//! A burst fills the rows of the preferred node and no more, however its reports and other placements fall.

use std::sync::Barrier;

use millrace_types::ids::{AttemptId, RequestId};

use super::world::{Member, World, adapter, load};
use super::*;

const ROWS: u32 = 4;

impl World {
    fn with_rows() -> Self {
        let world = Self::new();
        for node in [world.fast, world.slow] {
            world.report_rows(node, 0, 0);
        }
        world
    }

    /// The report of a node that has no step model, and at which the first `arrived` requests have arrived.
    fn report_rows(&self, node: Member, sequences: u32, arrived: u32) {
        self.report(node, load(if node.name == "fast" { 10_000 } else { 1_000_000 }, 1000), |report| {
            report.role.sequences_max = ROWS;
            report.work.sequences = sequences;
            report.arrived.extend((0..arrived).map(|number| AttemptId { request: RequestId(number.into()), attempt: 0 }));
        });
    }

    /// The name of the node that decodes the request.
    fn place(&self, number: u32) -> String {
        let id = RequestId(number.into());
        let mut spec = self.spec.clone();
        spec.tokens[0] = number;
        self.gateway.registry.open(id).unwrap();
        let Ok(placement) = self.gateway.route(self.now, &mut RequestState::new(self.now, id, spec), &[]) else {
            return "none yet".into();
        };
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
    world.report_rows(world.fast, ROWS, 0);
    assert_eq!(world.place(0), "slow");
}

#[test]
fn a_report_that_crossed_the_assignments_frees_no_row() {
    let mut world = World::with_rows();
    world.fill_fast_node();
    world.report_rows(world.fast, 1, 1);
    assert_eq!(world.place(ROWS), "slow");
    world.gateway.close(world.now, RequestId(1));
    assert_eq!(world.place(ROWS + 1), "fast");
}

#[test]
fn requests_that_wait_for_an_adapter_take_no_rows() {
    let mut world = World::with_rows();
    world.spec.options.adapter = Some(adapter());
    world.describe(world.fast, |_, _| {});
    world.fill_fast_node();
    world.report_rows(world.fast, 0, ROWS);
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
