//! Keeps other requests from passing a waiting one for good, without stopping them while it cannot use the space.
//!
//! On each node, the foremost waiting request of each gateway reserves what it lacks. Others pass it freely while the sequences that
//! arrived before it leave too little space. Once it would fit but for those that came later, the requests behind it see the node
//! as if it had started. For its own tenant's small requests, only the small ones among those count.
//! No answer's length is predicted.

use std::collections::BTreeMap;

use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::{Lack, Reservation, Standing};
use millrace_types::planted::{Bug, planted};

use crate::route::Candidate;
use crate::route::room::Obstacle;

#[derive(Debug, Default)]
pub(super) struct Reservations {
    own: BTreeMap<NodeId, (RequestId, Obstacle)>,
    /// The request that each node was last told of, if any.
    told: BTreeMap<NodeId, RequestId>,
    /// What each node has last reported, for all gateways.
    reported: BTreeMap<NodeId, Vec<Reservation>>,
}

/// A request that tries to start.
#[derive(Clone, Copy, Debug)]
pub(super) struct Passer {
    pub id: RequestId,
    pub standing: Standing,
    pub prompt_blocks: usize,
}

/// Whether one waiting request goes before another.
fn precedes(first: &Standing, second: &Standing) -> bool {
    if (first.owner, first.is_flex) == (second.owner, second.is_flex) {
        (first.priority, second.waited_us) < (second.priority, first.waited_us)
    } else {
        (first.is_flex, first.usage_ns) < (second.is_flex, second.usage_ns)
    }
}

impl Reservations {
    /// Whether a request is the foremost that waits for a node.
    pub fn may_reserve(&self, id: RequestId, node: NodeId, standing_of: impl Fn(RequestId) -> Standing) -> bool {
        self.own.get(&node).is_none_or(|(holder, _)| *holder == id || precedes(&standing_of(id), &standing_of(*holder)))
    }

    pub fn is_held_by(&self, id: RequestId, node: NodeId) -> bool {
        self.own.get(&node).is_some_and(|(holder, _)| *holder == id)
    }

    /// A request has tried in vain.
    pub fn note(&mut self, id: RequestId, obstacle: Obstacle, may_reserve: bool) {
        self.cancel(id);
        if may_reserve {
            self.own.insert(obstacle.node, (id, obstacle));
        }
    }

    /// O(reservations).
    pub fn cancel(&mut self, id: RequestId) {
        self.own.retain(|_, (holder, _)| *holder != id);
    }

    pub fn hear(&mut self, node: NodeId, reservations: Vec<Reservation>) {
        self.reported.insert(node, reservations);
    }

    pub fn keep_nodes(&mut self, is_usable: impl Fn(NodeId) -> bool) {
        self.own.retain(|node, _| is_usable(*node));
        self.told.retain(|node, _| is_usable(*node));
        self.reported.retain(|node, _| is_usable(*node));
    }

    /// The nodes whose reservation is another one than they were told, or with `repeats`, also those that have one.
    pub fn nodes_to_tell(&self, repeats: bool) -> Vec<NodeId> {
        let is_due = |node: &NodeId| repeats || self.told.get(node) != self.own.get(node).map(|(holder, _)| holder);
        let dropped = self.told.keys().filter(|node| !self.own.contains_key(node));
        self.own.keys().chain(dropped).copied().filter(is_due).collect()
    }

    /// The request that has this gateway's reservation on a node, which is about to hear of it.
    pub fn tell(&mut self, node: NodeId) -> Option<(RequestId, Obstacle)> {
        self.told.remove(&node);
        self.own.get(&node).copied().inspect(|(holder, _)| _ = self.told.insert(node, *holder))
    }

    /// Adds to a node what a request must leave free there.
    pub fn apply(&self, passer: &Passer, node: &mut Candidate, standing_of: impl Fn(RequestId) -> Standing) {
        if planted(Bug::ReservationIgnored) {
            return;
        }
        let reported = self.reported.get(&node.view.node).map_or(&[][..], Vec::as_slice);

        // The node's copy of this gateway's reservation may be old, but says what has passed it.
        let own = self.own.get(&node.view.node).map(|&(request, Obstacle { lack, blocks, .. })| {
            let passed = reported.iter().find(|other| other.request == request).map(|other| other.passed).unwrap_or_default();
            Reservation { request, standing: standing_of(request), lack, blocks, passed }
        });
        let is_remote = |other: &Reservation| own.is_none_or(|own| own.request != other.request);
        let remote = reported.iter().copied().filter(|other| is_remote(other) && !planted(Bug::ReservationsLocal));

        for other in remote.chain(own) {
            if other.request != passer.id && precedes(&other.standing, &passer.standing) {
                bind(&other, passer, node);
            }
        }
    }
}

/// Makes a request that stands behind a reservation leave what that needs.
fn bind(reservation: &Reservation, passer: &Passer, node: &mut Candidate) {
    let Some(work) = &node.work else { return };
    let is_same_tier = passer.standing.is_flex == reservation.standing.is_flex;
    let is_same_tenant = is_same_tier && passer.standing.owner == reservation.standing.owner;
    if reservation.lack == Lack::PrefillTime {
        // A tenant's own short prompts run beside its long ones, and cost them little.
        node.reserved.has_prompt |= !is_same_tenant;
        return;
    }

    // To hold a small request gains nothing while large ones have the blocks. Those are held, so they leave in time.
    // Another tenant's small requests are held too, or it would get more than its weight.
    let is_small = is_same_tenant && reservation.lack == Lack::Blocks && reservation.is_small(passer.prompt_blocks);
    let passed_permille = if is_small { reservation.passed.small_permille } else { reservation.passed.all_permille };

    // A node keeps a block free for the growth of each sequence. If those are not counted, a reservation binds a little
    // early. That keeps large requests in order, but would hold small ones for nothing.
    let growth_blocks = if is_small { work.sequences } else { 0 };
    let taken_blocks = u64::from(work.used_blocks) + u64::from(growth_blocks);
    let other_blocks = taken_blocks * u64::from(1000u32.saturating_sub(passed_permille)) / 1000;
    let would_fit = other_blocks + u64::from(reservation.blocks) <= node.view.load.total_blocks.into();

    // The flex tier would be preempted at once, so it passes nobody.
    if is_same_tier && !would_fit && !planted(Bug::ReservedTooEarly) {
        return;
    }

    node.reserved.sequences += 1;
    node.reserved.blocks = node.reserved.blocks.saturating_add(reservation.blocks);
}
