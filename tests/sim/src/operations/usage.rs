//! Usage on its way into the log, while answers are lost and coordinators restart.
//!
//! - I34: the log counts what gateways have saved exactly once.

use millrace_cluster::cluster::Entry;
use millrace_cluster::cluster::usage::{Account, Amounts, Quantity, Report};
use millrace_control::usage::Outbox;

use super::scenarios::small;
use super::{SECOND_US, VOTERS, World};
use crate::event::ReplicaEvent;

impl World {
    fn has_applied(&self, host: usize, report: &Report) -> bool {
        let days = self.hosts[host].process.as_ref().map(|process| process.replica.cluster().usage()).unwrap_or_default();
        days.iter().any(|(day, rows)| *day == report.day && rows.contains_key(&report.rows[0].0))
    }
}

/// Each gateway counts a request in each round. A round is a day, so that the log shows which reports it has.
pub fn usage_and_restarts(seed: u64) {
    const BUSY_ROUNDS: u32 = 40;
    let mut world = World::new(seed, small(seed));
    world.are_agents_active = false;
    let mut outboxes = Vec::from_iter((0..VOTERS).map(|host| Outbox::new(host as u128, Vec::new())));
    let mut one = Amounts::default();
    one.add(Quantity::Requests, 1);

    for round in 0..3 * BUSY_ROUNDS {
        let is_busy = round < BUSY_ROUNDS;
        for (host, outbox) in outboxes.iter_mut().enumerate() {
            if is_busy {
                outbox.add(round, Account { tenant: format!("tenant-{host}"), ..Account::default() }, &one);
            }
            // The answer to a report that was committed is lost now and then.
            let is_answered = !is_busy || world.random.chance(600);
            if is_answered && outbox.next_report().is_some_and(|report| world.has_applied(host, &report)) {
                outbox.committed();
            }
            if let Some(report) = outbox.next_report() {
                world.push(host, ReplicaEvent::Propose(Entry::Usage(report)));
            }
        }

        // One coordinator stops, or all at once.
        let stopping = (0..VOTERS).filter(|host| is_busy && round % 10 == 9 && (round == 19 || *host == round as usize % VOTERS));
        for host in stopping {
            outboxes[host] = Outbox::new(world.random.word().into(), outboxes[host].unreported());
            world.kill(host, Some(SECOND_US));
        }
        world.run_for(0.25);
    }

    for process in world.coordinators() {
        let days = process.replica.cluster().usage();
        let requests: u64 = days.iter().flat_map(|(_, rows)| rows.values()).map(|amounts| amounts.get(Quantity::Requests)).sum();
        assert_eq!(requests, u64::from(BUSY_ROUNDS) * VOTERS as u64, "I34: the log has not counted each request once");
    }
}
