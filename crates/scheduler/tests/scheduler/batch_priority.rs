//! Priority within a tenant and across tenants, preemption for it, and the bounds on what others lose.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::identity::TenantKey;
use millrace_types::ids::Time;
use millrace_types::limits::OVERDUE_US;
use millrace_types::message::{Assignment, OpenTransfer, Ticket};
use proptest::prelude::*;

use crate::batch_common::{attempt, config, split, steady};
use crate::batch_io::execute;

/// A tenant without a grant, another, and one with a full grant.
const A: u8 = 1;
const B: u8 = 2;
const GRANTED: u8 = 3;

struct Node {
    batch: Batch,
    now: Time,
    /// The request of each token, in order.
    tokens: Vec<u128>,
    reserved: Vec<u128>,
}

fn request(n: u128, tenant: u8, priority: i32, prompt_tokens: usize, max_new: u32) -> Assignment {
    let ticket = Ticket { tenant_key: TenantKey([tenant; 32]), ..steady(n, vec![n as u32 + 10; prompt_tokens], max_new) };
    let mut assignment = Assignment::new(ticket);
    (assignment.priority, assignment.granted_priority) = (priority, if tenant == GRANTED { priority.min(0) } else { 0 });
    assignment
}

impl Node {
    fn new(rows_max: u32, slots: u32) -> Self {
        let batch = Batch::new(BatchConfig { rows_max, headroom_blocks: 0, ..config(slots) });
        Self { batch, now: Time(0), tokens: Vec::new(), reserved: Vec::new() }
    }

    /// Computes the step that the input gives, if any, in a second.
    fn feed(&mut self, input: SchedulerInput) {
        self.batch.feed(self.now, input);
        self.batch.check();
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Token(scored) => self.tokens.push(scored.token.attempt.request.0),
                SchedulerOutput::Reserved { attempt, .. } => self.reserved.push(attempt.request.0),
                SchedulerOutput::Step(step) => {
                    self.now = self.now.after(1_000_000);
                    self.feed(SchedulerInput::Stepped(Ok(execute(&step))));
                }
                SchedulerOutput::Failed(failed) => panic!("{failed:?}"),
                _ => {}
            }
        }
    }

    fn add(&mut self, assignment: Assignment) {
        self.feed(SchedulerInput::Add(assignment));
    }

    fn step(&mut self) {
        self.feed(SchedulerInput::Schedule);
    }

    fn finish(mut self) -> Vec<u128> {
        (0..500).for_each(|_| self.step());
        assert!(self.batch.is_idle());
        self.tokens
    }

    fn preemptions(&self) -> u64 {
        self.batch.stats().preemptions
    }
}

/// The order in which one row serves these tenants' requests, numbered from 1. They queue behind a prompt that cannot be preempted.
fn served(queue: &[(u8, i32)]) -> Vec<u128> {
    let mut node = Node::new(1, 64);
    node.add(Assignment::new(split(steady(0, vec![1], 1))));
    queue.iter().zip(1..).for_each(|(&(tenant, priority), n)| node.add(request(n, tenant, priority, 2, 1)));
    node.feed(SchedulerInput::Cancel(attempt(0)));
    node.finish()
}

#[test]
fn priority_orders_a_tenants_own_requests_and_only_a_grant_passes_others() {
    assert_eq!(served(&[(A, 200), (A, 100), (A, 0), (A, -999), (A, -1000), (A, 0)]), [5, 4, 3, 6, 2, 1]);
    assert_eq!(served(&[(B, 0), (A, -1000), (B, 5)]), [1, 2, 3]);
    assert_eq!(served(&[(A, 0), (B, 0), (A, -1000), (B, 0)]), [2, 3, 1, 4]);
    assert_eq!(served(&[(A, -1000), (B, 0), (GRANTED, 0), (GRANTED, -1), (GRANTED, -2)]), [5, 4, 1, 2, 3]);
}

proptest! {
    #[test]
    fn without_a_grant_no_request_passes_a_tenant_that_uses_no_priority(queue in prop::collection::vec((A..=B, -3..3), 1..12)) {
        let queue: Vec<(u8, i32)> = queue.into_iter().map(|(tenant, priority)| (tenant, if tenant == A { priority } else { 0 })).collect();
        let (order, of) = (served(&queue), |n: &u128| queue[*n as usize - 1]);
        for (at, n) in order.iter().enumerate().filter(|(_, n)| of(n).0 == B) {
            prop_assert!(order[..at].iter().all(|earlier| earlier < n), "{:?}", order);
        }
        prop_assert!(order.iter().map(of).filter(|(tenant, _)| *tenant == A).is_sorted(), "{:?}", order);
    }
}

#[test]
fn an_urgent_request_preempts_its_own_tenant_and_others_only_with_a_grant() {
    // Two sequences fill the rows of the first node, and the blocks of the second.
    for (rows, slots) in [(2, 64), (8, 8)] {
        for (running, urgent, preempts) in [(A, A, true), (B, A, false), (B, GRANTED, true)] {
            let mut node = Node::new(rows, slots);
            [1, 2].into_iter().for_each(|n| node.add(request(n, running, 100, 13, 4)));
            (0..2).for_each(|_| node.step());
            node.add(request(3, urgent, -1000, 3, 1));
            node.step();
            assert_eq!((node.tokens.contains(&3), node.preemptions()), (preempts, preempts.into()), "{running} {urgent} {rows}");
            assert_eq!(node.finish().len(), 9);
        }
    }
}

#[test]
fn a_kv_transfer_with_a_granted_priority_preempts_on_the_decode_node() {
    let mut node = Node::new(1, 64);
    node.add(request(1, B, 0, 4, 50));
    node.step();
    node.feed(SchedulerInput::Reserve(OpenTransfer::new(request(2, GRANTED, -1, 4, 5))));
    assert!(node.reserved.is_empty());
    node.step();
    assert_eq!(node.reserved, [2]);
}

#[test]
fn nobody_is_preempted_for_a_request_that_would_not_fit_anyway() {
    let mut node = Node::new(8, 8);
    node.add(request(1, B, 0, 17, 3));
    node.add(request(2, A, 0, 2, 3));
    node.add(request(3, A, -1, 16, 1));
    node.step();
    assert_eq!((node.preemptions(), node.batch.stats().waiting), (0, 1));
}

#[test]
fn growth_preempts_a_tenants_least_urgent_sequence_and_never_an_older_one_of_another() {
    let mut node = Node::new(8, 3);
    node.add(request(1, A, 5, 4, 4));
    node.add(request(2, B, 0, 4, 4));
    node.add(request(3, A, -1000, 2, 3));
    (0..2).for_each(|_| node.step());
    assert_eq!((node.tokens.split_off(3), node.preemptions()), (vec![2, 3], 1));
}

#[test]
fn nothing_starves_behind_an_endless_stream_of_urgent_requests() {
    for (tenant, urgent) in [(A, A), (B, GRANTED)] {
        let mut node = Node::new(1, 64);
        node.add(request(1, tenant, 1000, 2, 10));
        node.step();
        let mut urgent_requests = 2..;
        while node.batch.knows(attempt(1)) {
            while node.batch.stats().waiting < 4 {
                node.add(request(urgent_requests.next().unwrap(), urgent, -1000, 2, 2));
            }
            node.step();
            assert!(node.now.0 < OVERDUE_US + 15_000_000, "{:?}", node.tokens);
        }
        assert!(node.now.0 > OVERDUE_US && node.preemptions() == 1);
    }
}

#[test]
fn priority_preempts_a_sequence_at_most_twice() {
    let mut node = Node::new(1, 64);
    node.add(request(1, B, 0, 2, 12));
    for n in 2..6 {
        node.step();
        node.add(request(n, GRANTED, -1, 2, 1));
        node.step();
    }
    assert_eq!((node.tokens.as_slice(), node.preemptions()), (&[1, 2, 1, 3, 1, 1, 1, 1][..], 2));
}

#[test]
fn an_overdue_backlog_takes_turns_with_urgent_requests() {
    let mut node = Node::new(1, 64);
    node.add(Assignment::new(split(steady(0, vec![1], 1))));
    (1..=4).for_each(|n| node.add(request(n, A, 10, 2, 1)));
    node.now = Time(2 * OVERDUE_US);
    (5..=7).for_each(|n| node.add(request(n, A, 0, 2, 1)));
    node.feed(SchedulerInput::Cancel(attempt(0)));
    assert_eq!(node.finish(), [5, 1, 6, 2, 7, 3, 4]);
}

#[test]
fn an_admitted_long_prompt_gets_on_among_urgent_short_ones() {
    let mut node = Node::new(8, 256);
    node.add(request(1, B, 0, 160, 1));
    let mut urgent_requests = 2..;
    while node.batch.knows(attempt(1)) {
        while node.batch.stats().running < 4 {
            node.add(request(urgent_requests.next().unwrap(), GRANTED, -1, 16, 1));
        }
        node.step();
        assert!(node.now.0 < OVERDUE_US + 25_000_000);
    }
    assert!(node.now.0 > OVERDUE_US, "the urgent prompts went first");
}
