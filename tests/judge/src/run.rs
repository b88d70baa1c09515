//! Drives the clients of a run against the simulator, and watches for nodes that idle beside a waiting request.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};

use millrace_control::dispatcher::WaitReason;
use millrace_control::failure::FailureReason;
use millrace_control::types::{FailureKind, Output, SubmitError};
use millrace_simulator::Simulator;

use crate::SECOND_US;
use crate::clients::{Client, User};
use crate::cluster::Shape;
use crate::outcome::{Outcome, Record};
use crate::random::Random;

/// A node may idle beside a waiting request for so long, and for as long again as moving that request there would cost.
const IDLE_US: u64 = 3 * SECOND_US;
/// A refused client waits at least so long.
const RETRY_US: u64 = SECOND_US / 20;

#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
enum Event {
    /// A user sends its next request.
    Ask(usize),
    /// A new user of this client arrives.
    Arrive(usize),
    CheckIdle,
}

pub struct Run {
    shape: Shape,
    simulator: Simulator,
    /// Each client, with the draws for its users.
    clients: Vec<(Client, Random)>,
    /// Each user, with the number of its client.
    users: Vec<(usize, User)>,
    events: BinaryHeap<Reverse<(u64, Event)>>,
    records: Vec<Record>,
    /// The user of each open request.
    open: BTreeMap<usize, usize>,
    /// Each node's busy time, and when that last grew.
    busy: Vec<(u64, u64)>,
    idle_beside: Option<String>,
}

/// Runs the clients for so long.
pub fn simulate(seed: u64, shape: &Shape, clients: &[Client], seconds: u64) -> Outcome {
    let mut run = Run::new(seed, shape, clients);
    run.until(seconds * SECOND_US);
    run.finish()
}

impl Run {
    pub fn new(seed: u64, shape: &Shape, clients: &[Client]) -> Self {
        let simulator = Simulator::new(shape.setup()).expect("the cluster can be simulated");
        simulator.gateways().for_each(|gateway| gateway.keep_sessions(shape.has_sessions));
        let mut run = Self {
            shape: shape.clone(),
            simulator,
            clients: (0..).zip(clients).map(|(number, client)| (*client, Random::new(seed << 20 | number))).collect(),
            users: Vec::new(),
            events: BinaryHeap::from([Reverse((0, Event::CheckIdle))]),
            records: Vec::new(),
            open: BTreeMap::new(),
            busy: vec![(0, 0); shape.all_nodes()],
            idle_beside: None,
        };
        for (number, client) in clients.iter().enumerate() {
            run.events.push(Reverse((client.from_us, Event::Arrive(number))));
        }
        run
    }

    pub fn until(&mut self, end_us: u64) {
        while self.simulator.now_us() < end_us {
            let Reverse((next_us, event)) = *self.events.peek().expect("the idle check repeats");
            if let Some((number, output)) = self.simulator.run_until(next_us.min(end_us)) {
                self.hear(number as usize, output);
            } else if next_us <= self.simulator.now_us() {
                self.events.pop();
                self.handle(event);
            }
        }
    }

    /// Every client gives up its open request.
    pub fn cancel_all(&mut self) {
        for number in self.open.keys() {
            self.simulator.cancel(*number as u64);
        }
    }

    pub fn finish(self) -> Outcome {
        let busy_us = self.simulator.node_stats().iter().map(|node| node.busy_us).sum();
        Outcome {
            shape: self.shape,
            end_us: self.simulator.now_us(),
            records: self.records,
            busy_us,
            idle_beside: self.idle_beside,
        }
    }

    fn schedule(&mut self, after_us: u64, event: Event) {
        self.events.push(Reverse((self.simulator.now_us() + after_us, event)));
    }

    fn handle(&mut self, event: Event) {
        match event {
            Event::Ask(user) => self.ask(user),
            Event::Arrive(number) => {
                let (client, random) = &mut self.clients[number];
                self.users.push((number, User::new(*client, random.word())));
                if client.sessions_per_s > 0.0 {
                    let gap_us = random.exponential(1e6 / client.sessions_per_s);
                    self.schedule(gap_us as u64, event);
                }
                self.ask(self.users.len() - 1);
            }
            Event::CheckIdle => {
                self.check_idle();
                self.note_waits();
                self.schedule(SECOND_US / 2, event);
            }
        }
    }

    fn ask(&mut self, at: usize) {
        let (client, user) = &mut self.users[at];
        let (spec, new_tokens) = user.write();
        let number = self.records.len();
        self.records.push(Record {
            client: *client,
            kind: user.client.kind,
            tenant: user.client.tenant,
            is_flex: spec.is_flex,
            sent_us: self.simulator.now_us(),
            prompt_tokens: spec.tokens.len() as u32,
            new_tokens,
            ..Record::default()
        });
        self.open.insert(number, at);

        let submitted = match user.client.gateway {
            Some(gateway) => self.simulator.submit_at(gateway, number as u64, spec),
            None => self.simulator.submit(number as u64, spec),
        };
        match submitted {
            Ok(()) => {}
            Err(SubmitError::TooLate { .. }) => self.refused(number),
            Err(error) => panic!("I14: a request in a cluster without faults gets {error:?}"),
        }
    }

    fn hear(&mut self, number: usize, output: Output) {
        let now_us = self.simulator.now_us();
        let record = &mut self.records[number];
        match output {
            Output::Prefilled { cached_tokens } => record.cached_tokens = cached_tokens,
            Output::Token { token, .. } => {
                record.token_times_us.push(now_us);
                self.users[self.open[&number]].1.tokens.push(token);
            }
            Output::Finished { stats, .. } => {
                record.ended_us = Some(now_us);
                record.attempts = stats.usage.timings.attempts;
                self.pause(number, 0);
            }
            Output::Failed { kind: FailureKind::SlowClient, .. } => self.pause(number, 0),
            Output::Failed { reason: Some(FailureReason::SessionsFull | FailureReason::SloMissed), .. } => self.refused(number),
            other => panic!("I14: a request in a cluster without faults gets {other:?}"),
        }
    }

    fn refused(&mut self, number: usize) {
        self.records[number].refused_us = Some(self.simulator.now_us());
        self.users[self.open[&number]].1.end_session();
        self.pause(number, RETRY_US);
    }

    /// A request has ended. Its user asks again after a pause, unless it was one of a crowd and its session is over.
    fn pause(&mut self, number: usize, least_us: u64) {
        let at = self.open.remove(&number).expect("a request ends once");
        let user = &mut self.users[at].1;
        if user.client.sessions_per_s > 0.0 && !user.is_in_session() {
            user.tokens = Vec::new();
            return;
        }
        let pause_us = user.pause_us().max(least_us);
        self.schedule(pause_us, Event::Ask(at));
    }

    fn note_waits(&mut self) {
        for number in self.open.keys() {
            let record = &mut self.records[*number];
            if record.token_times_us.is_empty() {
                record.waits.push(self.simulator.waits_for(*number as u64).map_or("on a node", WaitReason::as_str));
            }
        }
    }

    fn check_idle(&mut self) {
        let now_us = self.simulator.now_us();
        for (node, (busy_us, since_us)) in self.simulator.node_stats().iter().zip(&mut self.busy) {
            if std::mem::replace(busy_us, node.busy_us) < node.busy_us {
                *since_us = now_us;
            }
        }

        let found = self.open.keys().find_map(|number| self.idle_node_beside(*number));
        self.idle_beside = self.idle_beside.take().or(found);
    }

    /// Describes a request that waits at its gateway although a node could have served it by now.
    fn idle_node_beside(&self, number: usize) -> Option<String> {
        let (record, shape) = (&self.records[number], &self.shape);
        let moving_us = 4.0 * f64::from(record.prompt_tokens) * shape.token_us();
        let since_us = self.simulator.now_us().checked_sub(IDLE_US + moving_us as u64)?;
        if record.sent_us > since_us || record.is_flex || !record.token_times_us.is_empty() {
            return None;
        }
        let reason = self.simulator.waits_for(number as u64)?;

        let blocks = record.prompt_tokens.div_ceil(shape.block_tokens.into());
        let idle = (0..self.busy.len()).filter(|node| self.busy[*node].1 <= since_us && blocks < shape.blocks_of(*node)).count();
        let needed = match reason {
            // A pinned node cannot take the other phase, and the idle nodes' pools keep the histories of older sessions.
            _ if shape.pins_roles => self.busy.len(),
            WaitReason::SessionAdmission => self.busy.len() / 2 + 1,
            _ => 1,
        };
        let waited_s = (self.simulator.now_us() - record.sent_us) / SECOND_US;
        (idle >= needed)
            .then(|| format!("{} tokens wait {waited_s} s for {} beside {idle} idle nodes", record.prompt_tokens, reason.as_str()))
    }
}
