//! Keeps smaller requests from passing a waiting one for good, without stopping them while it cannot use the space.
//!
//! On each node, one request of each account reserves what it lacks. Others pass it freely while the sequences before it leave too little
//! space. Once it would fit but for those that have passed, new requests see the node as if it had started. No answer's length is
//! predicted. Nodes report every gateway's reservations, and the share of their blocks that has passed each.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::Candidate;
use crate::route::room::{Lack, Obstacle};
use millrace_types::ids::{NodeId, ReplicaId, RequestId};
use millrace_types::message::{NodeReservation, Reservation};
use millrace_types::planted::{Bug, planted};

use super::accounts::AccountId;
use super::{Entry, FairQueue, Stage, UPDATE_INTERVAL};

/// The requests that wait for one node and are looked at when it reports free blocks.
const SEARCHED_MAX: usize = 32;

/// A request's reservation.
#[derive(Clone, Copy, Debug)]
pub(super) struct Reserved {
    obstacle: Obstacle,
    made: Instant,
    /// The node has had the blocks since the request's last try.
    was_free: bool,
}

#[derive(Debug, Default)]
pub(super) struct Reservations {
    own: BTreeMap<(NodeId, AccountId), RequestId>,
    /// Each request whose last try found an obstacle, by that node and by arrival.
    blocked: BTreeMap<(NodeId, u64), RequestId>,
    /// What each node has last reported. Those of this gateway are marked.
    reported: BTreeMap<NodeId, Vec<(NodeReservation, bool)>>,
    /// The nodes that were last sent any.
    told: Vec<NodeId>,
}

impl Entry {
    fn obstacle(&self) -> Option<Obstacle> {
        self.last?.found.obstacle
    }

    fn as_reservation(&self, now: Instant, id: RequestId) -> Option<Reservation> {
        let obstacle = self.reservation?.obstacle;
        Some(Reservation {
            request: id,
            owner: self.account.owner,
            is_flex: self.account.is_flex,
            priority: self.urgency(),
            blocks: obstacle.blocks,
            needs_step_time: obstacle.lack == Lack::StepTime,
            is_overdue: self.is_overdue(now),
        })
    }
}

impl FairQueue {
    /// Lists a request under the node that its last try waits for, and reserves there if it may.
    pub(super) fn note_obstacle(&mut self, now: Instant, id: RequestId) {
        let entry = &self.entries[&id];
        let Some(obstacle) = entry.obstacle() else { return self.cancel_reservation(id) };
        self.reservations.blocked.insert((obstacle.node, entry.number), id);
        // Prefill time comes soon, so the request keeps the space that it has waited for.
        if obstacle.lack == Lack::PrefillTime {
            return;
        }

        // Among full nodes the best one changes often. A reservation that followed it would never mature.
        match &mut self.entry(id).reservation {
            Some(reserved) if reserved.obstacle.node == obstacle.node => {
                *reserved = Reserved { obstacle, was_free: false, ..*reserved };
                return;
            }
            Some(reserved) if !reserved.was_free => return,
            _ => self.cancel_reservation(id),
        }

        let entry = &self.entries[&id];
        let key = (obstacle.node, entry.account);
        if let Some(&holder) = self.reservations.own.get(&key) {
            let has_overdue_turn = self.overdue_turn(now, entry.account) == Some(id);
            let other = &self.entries[&holder];
            if entry.urgency() >= other.urgency() && !has_overdue_turn || other.is_overdue(now) && other.number < entry.number {
                return;
            }
            self.cancel_reservation(holder);
        }
        self.reservations.own.insert(key, id);
        self.entry(id).reservation = Some(Reserved { obstacle, made: now, was_free: false });
    }

    pub(super) fn forget_obstacle(&mut self, id: RequestId) {
        let entry = &self.entries[&id];
        if let Some(obstacle) = entry.obstacle() {
            self.reservations.blocked.remove(&(obstacle.node, entry.number));
        }
    }

    fn cancel_reservation(&mut self, id: RequestId) {
        let entry = self.entries.get_mut(&id).expect("only known requests reserve");
        if let Some(reserved) = entry.reservation.take() {
            let holder = self.reservations.own.remove(&(reserved.obstacle.node, entry.account));
            assert_eq!(holder, Some(id), "a reservation is listed");
        }
    }

    /// A request has a place, or has ended.
    pub(super) fn end_wait(&mut self, id: RequestId) {
        self.forget_obstacle(id);
        self.cancel_reservation(id);
        let entry = self.entry(id);
        entry.last = None;
        entry.holder = None;
    }

    /// A node has so many free blocks. Its reservations that fit get a try, and so does the oldest other request that fits.
    pub(super) fn note_free_blocks(&mut self, node: NodeId, free_blocks: u32) {
        let mut promising = Vec::from_iter(self.reserving(node));
        promising.retain(|id| self.entries[id].reservation.is_some_and(|reserved| reserved.obstacle.blocks <= free_blocks));
        let mut blocked = self.reservations.blocked.range((node, 0)..=(node, u64::MAX)).take(SEARCHED_MAX).map(|(_, id)| *id);
        let fits = |entry: &Entry| entry.reservation.is_none() && entry.obstacle().is_some_and(|own| own.blocks <= free_blocks);
        promising.extend(blocked.find(|id| fits(&self.entries[id])));

        for id in promising {
            let entry = self.entries.get_mut(&id).expect("listed requests are known");
            if let Some(reserved) = &mut entry.reservation {
                reserved.was_free = true;
            }
            if entry.stage == Stage::Waiting {
                self.accounts[entry.account].promising.insert(id);
            } else {
                self.released.push(id);
            }
        }
    }

    /// This gateway's requests that have a reservation on a node.
    fn reserving(&self, node: NodeId) -> impl Iterator<Item = RequestId> {
        let from = self.reservations.own.range((node, AccountId::FIRST)..);
        from.take_while(move |((other, _), _)| *other == node).map(|(_, id)| *id)
    }

    /// Forgets the reservations on nodes that take no requests any more.
    pub(crate) fn keep_nodes(&mut self, is_usable: impl Fn(NodeId) -> bool) {
        let lost = Vec::from_iter(self.reservations.own.iter().filter(|((node, _), _)| !is_usable(*node)).map(|(_, id)| *id));
        for id in lost {
            self.cancel_reservation(id);
        }
        self.reservations.reported.retain(|node, _| is_usable(*node));
    }

    /// The reservations that the nodes are to hear of now, with their ages. Most are over before that would be of use.
    pub(crate) fn take_reservations(&mut self, now: Instant) -> BTreeMap<NodeId, Vec<(Reservation, u64)>> {
        let mut by_node: BTreeMap<_, _> = self.reservations.told.drain(..).map(|node| (node, Vec::new())).collect();
        for (&(node, _), id) in &self.reservations.own {
            let entry = &self.entries[id];
            let age = entry.reservation.map_or(Duration::ZERO, |reserved| now.saturating_duration_since(reserved.made));
            // A tenant that is behind must not lose a race for each freed place to the other gateways.
            let is_of_use = age >= UPDATE_INTERVAL / 2 || self.accounts.is_behind(entry.account, 0);
            if let Some(reservation) = entry.as_reservation(now, *id).filter(|_| is_of_use) {
                by_node.entry(node).or_default().push((reservation, age.as_micros() as u64));
            }
        }
        self.reservations.told.extend(by_node.iter().filter(|(_, own)| !own.is_empty()).map(|(node, _)| *node));
        by_node
    }

    /// A node has reported its reservations. `me` is this gateway.
    pub(crate) fn hear_reservations(&mut self, node: NodeId, me: ReplicaId, reservations: Vec<NodeReservation>) {
        let marked = reservations.into_iter().map(|reported| (reported, reported.gateway == me));
        let kept = Vec::from_iter(marked.filter(|(_, is_own)| *is_own || !planted(Bug::ReservationsLocal)));
        if kept.is_empty() {
            self.reservations.reported.remove(&node);
        } else {
            self.reservations.reported.insert(node, kept);
        }
    }

    /// Adds to each node the reserved space that a request must leave free. O(nodes + reservations).
    pub(crate) fn apply_reservations(&self, now: Instant, id: RequestId, nodes: &mut [Candidate]) {
        let has_any = !self.reservations.own.is_empty() || !self.reservations.reported.is_empty();
        let Some(entry) = self.entries.get(&id).filter(|_| has_any && !planted(Bug::ReservationIgnored)) else { return };

        for node in nodes {
            let holder = self.reservations.own.get(&(node.view.node, entry.account));
            node.is_reserved_by_own_tenant = holder.is_some_and(|holder| *holder != id);
            let Some(occupancy) = &mut node.occupancy else { continue };
            let used_blocks = u64::from(occupancy.used_blocks);
            let mut reserved_blocks = 0;

            // Gateways' accounts differ, so two requests may each yield to the other. On an empty node, the oldest one goes.
            let is_empty = occupancy.sequences == 0;
            let mut is_older = true;
            for (other, passed_permille) in self.reservations_on(now, node.view.node) {
                is_older &= other.request != id;
                if is_empty && !is_older || !self.yields_to(entry, &other, is_older) {
                    continue;
                }

                // The flex tier would be preempted at once, so it passes nobody.
                let may_pass = entry.account.is_flex == other.is_flex && !planted(Bug::ReservedTooEarly);
                let earlier_blocks = used_blocks * u64::from(1000u32.saturating_sub(passed_permille)) / 1000;
                let would_fit = earlier_blocks + reserved_blocks + u64::from(other.blocks) <= node.view.load.total_blocks.into();
                if may_pass && !would_fit {
                    continue;
                }
                reserved_blocks += u64::from(other.blocks);
                occupancy.sequences = occupancy.sequences.saturating_add(1);
                occupancy.used_blocks = occupancy.used_blocks.saturating_add(other.blocks);

                // Nothing tells when steps will be short enough. So a tenant's own short requests pass until the wait is overdue.
                let leaves_step_time = other.needs_step_time && (other.is_overdue || other.owner != entry.account.owner);
                if let Some(work) = node.work.as_mut().filter(|_| leaves_step_time) {
                    work.sequences = work.sequences.saturating_add(1);
                    work.context_tokens += u64::from(other.blocks) * u64::from(entry.block_tokens);
                }
            }
        }
    }

    /// A reservation does not bind the requests that would have their turn first. Nor does it bind one with an older reservation, unless
    /// that tenant is clearly ahead.
    fn yields_to(&self, entry: &Entry, other: &Reservation, is_older: bool) -> bool {
        let account = AccountId { is_flex: other.is_flex, owner: other.owner };
        if account == entry.account {
            is_older && entry.urgency() >= other.priority
        } else if is_older {
            !self.accounts.precedes(entry.account, account)
        } else {
            self.accounts.is_ahead_of(entry.account, account)
        }
    }

    /// The reservations on a node, oldest first, each with the share of the used blocks that has passed it.
    fn reservations_on(&self, now: Instant, node: NodeId) -> Vec<(Reservation, u32)> {
        let mut own = Vec::from_iter(self.reserving(node));
        own.sort_by_key(|id| self.entries[id].reservation.map(|reserved| reserved.made));
        let current = |id: RequestId| self.entries[&id].as_reservation(now, id).expect("a listed request has a reservation");

        let mut all = Vec::new();
        for (reported, is_own) in self.reservations.reported.get(&node).into_iter().flatten() {
            if !is_own {
                all.push((reported.reservation, reported.passed_permille));
            } else if let Some(at) = own.iter().position(|id| *id == reported.reservation.request) {
                all.push((current(own.remove(at)), reported.passed_permille));
            }
        }

        // The node has not reported the remaining ones yet, so no block is known to have passed them.
        for id in own {
            all.push((current(id), 0));
        }
        all
    }
}
