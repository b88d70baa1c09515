//! The node's part in sharing the cluster: it keeps the gateways' reservations, and passes each gateway's charges on to the others.
//!
//! The node does not enforce a reservation. It only knows which of its sequences have passed one, which no single gateway does.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{ReplicaId, Time};
use millrace_types::message::{Frame, NodeReservation, QueueReport, Reservation, TenantUse, WorkDetails, WorkParts};

use super::{Node, NodeOutput};
use crate::weights::Weights;

#[derive(Debug, Default)]
pub(super) struct Sharing {
    gateways: BTreeMap<ReplicaId, Gateway>,
}

/// A gateway that has sent a report.
#[derive(Debug)]
struct Gateway {
    link: LinkNo,
    /// Each with the time when it was made.
    reservations: Vec<(Reservation, Time)>,
    lease_end: Time,
    /// What other gateways have reported, until this one is told.
    relayed: Vec<(ReplicaId, TenantUse)>,
    told: Option<(WorkParts, Vec<NodeReservation>)>,
}

impl Sharing {
    pub(super) fn forget(&mut self, replica: ReplicaId) {
        self.gateways.remove(&replica);
    }
}

impl Gateway {
    const fn new(link: LinkNo) -> Self {
        Self { link, reservations: Vec::new(), lease_end: Time(0), relayed: Vec::new(), told: None }
    }

    fn reserve(&mut self, now: Time, reservations: Vec<(Reservation, u64)>) {
        let earlier = core::mem::take(&mut self.reservations);
        for (reservation, age_us) in reservations.into_iter().take(QueueReport::ENTRIES_MAX) {
            // A repeat keeps its time, so that the order of two reservations does not depend on the network's delays.
            let known = earlier.iter().find(|(other, _)| other.request == reservation.request);
            let made = known.map_or(Time(now.0.saturating_sub(age_us)), |(_, made)| *made);
            self.reservations.push((reservation, made));
        }
        self.lease_end = now.after(QueueReport::LEASE_US);
    }
}

impl Node {
    pub(super) fn on_queue_report(&mut self, replica: ReplicaId, link: LinkNo, report: QueueReport) {
        let gateway = self.sharing.gateways.entry(replica).or_insert_with(|| Gateway::new(link));
        if gateway.link != link {
            *gateway = Gateway::new(link);
        }
        if let Some(reservations) = report.reservations {
            let count_before = gateway.reservations.len();
            gateway.reserve(self.now, reservations);
            if count_before + gateway.reservations.len() > 0 {
                self.reports.note_change();
            }
        }

        for (_, other) in self.sharing.gateways.iter_mut().filter(|(other, _)| **other != replica) {
            let free = QueueReport::ENTRIES_MAX.saturating_sub(other.relayed.len());
            other.relayed.extend(report.tenants.iter().take(free).map(|tenant| (replica, *tenant)));
            if !other.relayed.is_empty() {
                self.reports.note_change();
            }
        }

        for session in report.waiting_sessions {
            self.expect_turn(session);
        }
        if let Some(weights) = report.weights {
            let weights = Weights::new(&weights);
            self.stores.set_weights(&weights);
            self.batch.set_weights(weights);
        }
    }

    /// Tells each gateway what has changed. O(sequences x reservations).
    pub(super) fn report_work_details(&mut self) {
        if self.sharing.gateways.is_empty() {
            return;
        }
        let current = (self.batch.work_parts(), self.reservations());

        for gateway in self.sharing.gateways.values_mut() {
            if gateway.relayed.is_empty() && gateway.told.as_ref() == Some(&current) {
                continue;
            }
            let (parts, reservations) = current.clone();
            let details = WorkDetails { parts, reservations, tenants: core::mem::take(&mut gateway.relayed) };
            gateway.told = Some(current.clone());
            self.effects.push_back(NodeOutput::Send(gateway.link, Frame::WorkDetails(details)));
        }
    }

    /// The reservations of all gateways, oldest first.
    fn reservations(&self) -> Vec<NodeReservation> {
        let mut all = Vec::new();
        for (replica, gateway) in self.sharing.gateways.iter().filter(|(_, gateway)| self.now < gateway.lease_end) {
            for &(reservation, made) in &gateway.reservations {
                let own = NodeReservation {
                    gateway: *replica,
                    reservation,
                    passed_permille: self.batch.passed_permille(made, reservation.blocks),
                };
                all.push((made, own));
            }
        }
        all.sort_by_key(|(made, _)| *made);
        all.into_iter().map(|(_, reservation)| reservation).collect()
    }
}
