//! Suspects on one node: who computes when, and what their gateways are told.

use millrace_scheduler::batch::{Batch, SchedulerInput, SchedulerOutput};
use millrace_types::ids::Time;
use millrace_types::message::{Assignment, Suspicion, Trial};

use crate::batch_common::{attempt, config, steady};
use crate::batch_io::execute;

struct Rig {
    batch: Batch,
    now: Time,
    told: Vec<(u128, Trial)>,
}

impl Rig {
    fn new(suspicions: &[Suspicion]) -> Self {
        let mut rig = Self { batch: Batch::new(config(200)), now: Time(0), told: Vec::new() };
        suspicions.iter().zip(1..).for_each(|(suspicion, request)| rig.add(request, *suspicion));
        rig
    }

    fn add(&mut self, request: u128, suspicion: Suspicion) {
        let mut assignment = Assignment::new(steady(request, vec![request as u32; 3], 50));
        assignment.suspicion = suspicion;
        self.feed(SchedulerInput::Add(assignment));
    }

    /// Computes a step at once if one follows, and returns its requests.
    fn feed(&mut self, input: SchedulerInput) -> Vec<u128> {
        self.batch.feed(self.now, input);
        self.batch.check();
        let mut rows = Vec::new();
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Trial(attempt, step) => self.told.push((attempt.request.0, step)),
                SchedulerOutput::Step(step) => {
                    rows.extend(step.rows.iter().map(|row| row.attempt.request.0));
                    self.feed(SchedulerInput::Stepped(Ok(execute(&step))));
                }
                _ => {}
            }
        }
        rows.sort_unstable();
        rows
    }

    fn steps<const N: usize>(&mut self) -> [Vec<u128>; N] {
        [(); N].map(|()| self.feed(SchedulerInput::Schedule))
    }
}

#[test]
fn strong_suspects_start_one_at_a_time_and_only_when_their_gateway_knows() {
    let mut rig = Rig::new(&[Suspicion::Strong, Suspicion::Strong, Suspicion::None]);
    assert_eq!((rig.steps(), &rig.told[..]), ([vec![3]], &[(1, Trial::Ready)][..]));
    rig.feed(SchedulerInput::BeginTrial(attempt(2)));
    rig.feed(SchedulerInput::BeginTrial(attempt(1)));
    assert_eq!(rig.steps(), [[1, 3], [1, 3], [1, 3]]);
    assert_eq!(rig.told[1..], [(1, Trial::Ended), (2, Trial::Ready)]);
    // This gateway never answers.
    rig.now = rig.batch.deadline().unwrap();
    assert_eq!((rig.steps(), rig.now), ([vec![1, 2, 3]], Time(1_000_000)));
}

#[test]
fn weak_suspects_start_together_and_a_trial_pauses_for_them() {
    let mut rig = Rig::new(&[Suspicion::Strong]);
    rig.feed(SchedulerInput::BeginTrial(attempt(1)));
    assert_eq!(rig.steps(), [[1]]);
    [2, 3].into_iter().for_each(|request| rig.add(request, Suspicion::Weak));
    assert_eq!(rig.steps(), [[2, 3], [2, 3], [2, 3]]);
    assert_eq!(rig.told, [(1, Trial::Ready), (1, Trial::Ended), (1, Trial::Ready)]);
    rig.feed(SchedulerInput::BeginTrial(attempt(1)));
    assert_eq!(rig.steps(), [[1, 2, 3]]);
}
