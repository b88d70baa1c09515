//! The node's part in sharing the cluster: it tells each gateway what the others have reserved, placed and charged.
//!
//! The node does not enforce a reservation. It only knows which of its sequences have passed one, which no single gateway does.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::mem::take;

use millrace_types::identity::Owner;
use millrace_types::ids::{AttemptId, ReplicaId, Time};
use millrace_types::message::{Charge, QueueReport, Reservation, Work};

use super::Node;
use crate::weights::Weights;

/// How long an announced sequence counts. Its KV transfer or its cancellation ends that sooner, unless that overtook the announcement.
const EXPECTED_US: u64 = 10_000_000;
/// Announced sequences that are remembered. Further ones count only once they arrive.
const EXPECTED_MAX: usize = 4096;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    gateways: BTreeMap<ReplicaId, Gateway>,
    /// The sequences that will be decoded here, while their prompts wait on other nodes.
    expected: BTreeMap<AttemptId, Expected>,
}

#[derive(Debug, Default)]
struct Gateway {
    /// With the time at which the node heard of it.
    reservation: Option<(Reservation, Time)>,
    /// What it has yet to be told.
    arrived: Vec<AttemptId>,
    charges: Vec<Charge>,
}

#[derive(Debug)]
struct Expected {
    gateway: ReplicaId,
    tokens: u32,
    blocks: u32,
    until: Time,
}

impl Sharing {
    pub(super) fn connect(&mut self, replica: ReplicaId) {
        self.gateways.insert(replica, Gateway::default());
    }

    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.gateways.remove(&replica);
        self.expected.retain(|_, expected| expected.gateway != replica);
    }

    pub(super) fn stop_expecting(&mut self, attempt: AttemptId) {
        self.expected.remove(&attempt);
    }

    /// A gateway's attempts that have arrived, and the others' charges, since the last call.
    pub(super) fn take_news(&mut self, replica: ReplicaId) -> (Vec<AttemptId>, Vec<Charge>) {
        self.gateways.get_mut(&replica).map(|gateway| (take(&mut gateway.arrived), take(&mut gateway.charges))).unwrap_or_default()
    }

    /// Adds the sequences that other gateways have announced. A gateway counts its own.
    pub(super) fn add_expected(&mut self, now: Time, replica: ReplicaId, mut work: Work) -> Work {
        self.expected.retain(|_, expected| now < expected.until);
        for expected in self.expected.values().filter(|expected| expected.gateway != replica) {
            work.sequences = work.sequences.saturating_add(1);
            work.context_tokens += u64::from(expected.tokens);
            work.used_blocks = work.used_blocks.saturating_add(expected.blocks);
        }
        work
    }
}

impl Node {
    /// An attempt is here from now on, to be computed or decoded.
    pub(super) fn note_arrival(&mut self, attempt: AttemptId, replica: ReplicaId) {
        self.sharing.stop_expecting(attempt);
        if let Some(gateway) = self.sharing.gateways.get_mut(&replica) {
            gateway.arrived.push(attempt);
        }
        self.reports.note_change();
    }

    pub(super) fn on_expect(&mut self, gateway: ReplicaId, attempt: AttemptId, tokens: u32) {
        if self.knows(attempt) || self.sharing.expected.len() >= EXPECTED_MAX {
            return;
        }
        let blocks = tokens.div_ceil(self.geometry.layout.block_tokens.into());
        self.sharing.expected.insert(attempt, Expected { gateway, tokens, blocks, until: self.now.after(EXPECTED_US) });
        if self.sharing.gateways.len() > 1 {
            self.reports.note_change();
        }
    }

    pub(super) fn on_weights(&mut self, weights: &[(Owner, u32)]) {
        let weights = Weights::new(weights);
        self.stores.set_weights(&weights);
        self.batch.set_weights(weights);
    }

    pub(super) fn on_queue_report(&mut self, replica: ReplicaId, report: QueueReport) {
        for (other, gateway) in &mut self.sharing.gateways {
            if *other == replica {
                let reserved_before = gateway.reservation.map(|(reservation, _)| reservation.request);
                gateway.reservation = report.reservation.map(|reservation| (reservation, self.now));
                if reserved_before != report.reservation.map(|reservation| reservation.request) {
                    self.reports.note_change();
                }
            } else if !report.charges.is_empty() {
                let free = QueueReport::CHARGES_MAX.saturating_sub(gateway.charges.len());
                gateway.charges.extend(report.charges.iter().take(free));
                self.reports.note_change();
            }
        }

        for session in report.waiting_sessions {
            self.expect_turn(session);
        }
        for session in report.held_sessions {
            self.release_session(session);
        }
        self.relay_turns(report.turns);
    }

    /// The reservations of all gateways. O(sequences x gateways).
    pub(super) fn reservations(&self) -> Vec<Reservation> {
        let mut all = Vec::new();
        for (mut reservation, heard) in self.sharing.gateways.values().filter_map(|gateway| gateway.reservation) {
            if self.now.since(heard) < QueueReport::LEASE_US {
                let requested = Time(heard.0.saturating_sub(reservation.standing.waited_us));
                reservation.standing.waited_us = reservation.standing.waited_us.saturating_add(self.now.since(heard));
                reservation.passed = self.batch.passed(&reservation, requested);
                all.push(reservation);
            }
        }
        all
    }
}
