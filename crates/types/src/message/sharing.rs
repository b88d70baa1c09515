//! What gateways and nodes exchange so that all gateways divide the cluster alike (`docs/design/fairness.md`).
//!
//! Gateways have no links for one another's queues. Each sends a [`QueueReport`] to a node, and the node's [`WorkDetails`] reach all.

use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use crate::identity::Owner;
use crate::ids::{ReplicaId, RequestId};

/// One tier of one tenant at one gateway.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantUse {
    pub owner: Owner,
    pub is_flex: bool,
    /// The engine time charged since the gateway's last report. A refund can make it negative.
    pub charged_us: i64,
    /// Whether it has requests on the nodes.
    pub is_running: bool,
    /// Whether it has requests in the queue.
    pub is_waiting: bool,
    /// Whether one of those waits for prefill time.
    pub waits_for_prefill: bool,
    /// The tokens of its running requests that continue no session.
    pub one_shot_tokens: u64,
}

/// A waiting request's reservation of space on a node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub request: RequestId,
    pub owner: Owner,
    pub is_flex: bool,
    /// Requests of the same tenant with a lower value ignore the reservation.
    pub priority: i32,
    /// The KV blocks that the request needs.
    pub blocks: u32,
    /// The request waits because its sequence would make steps miss a TPOT SLO.
    pub needs_step_time: bool,
    /// The request has waited for so long that its own tenant leaves it that time too.
    pub is_overdue: bool,
}

/// A [`Reservation`] as its node sees it.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct NodeReservation {
    pub gateway: ReplicaId,
    pub reservation: Reservation,
    /// The share of the node's used blocks that belongs to requests which have passed this one, in thousandths.
    pub passed_permille: u32,
}

/// From a gateway to a node. A field that is not set changes nothing.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueReport {
    /// All of the gateway's reservations on this node, each with its age in microseconds. They last for [`Self::LEASE_US`].
    pub reservations: Option<Vec<(Reservation, u64)>>,
    /// For the node to pass on to the other gateways.
    pub tenants: Vec<TenantUse>,
    /// The admitted sessions whose next turn waits at the gateway. The node keeps their histories.
    pub waiting_sessions: Vec<(Owner, u64)>,
    /// The weights of all tenants whose weight is not 1.
    pub weights: Option<Vec<(Owner, u32)>>,
}

impl QueueReport {
    /// How long a report holds unless the gateway repeats it.
    pub const LEASE_US: u64 = 1_000_000;
    /// The most reservations, and the most tenants, that a receiver takes from one report.
    pub const ENTRIES_MAX: usize = 1024;
}

/// What a node's [`Work`](super::Work) does not say.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct WorkParts {
    /// The flex tier's part of its sequences, their tokens and their blocks.
    pub flex_sequences: u32,
    pub flex_tokens: u64,
    pub flex_blocks: u32,
    /// Cached blocks that count as free, although a waiting sequence is about to use them.
    pub awaited_blocks: u32,
    /// The tightest TPOT SLO of its sequences; 0 for none.
    pub tpot_slo_us: u64,
}

/// From a node to each gateway that has sent it a [`QueueReport`]: before a [`Work`](super::Work), if something has changed.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WorkDetails {
    pub parts: WorkParts,
    /// The reservations of all gateways, oldest first.
    pub reservations: Vec<NodeReservation>,
    /// What other gateways have reported since the last frame.
    pub tenants: Vec<(ReplicaId, TenantUse)>,
}
