//! What gateways tell each other so that all divide the cluster alike (`docs/design/fairness.md`).
//!
//! Gateways have no links for one another's queues. Each sends a [`QueueReport`] to a node, whose
//! [`NodeReport`](super::NodeReport) reaches all.

use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use super::QueuedTurn;
use crate::identity::Owner;
use crate::ids::RequestId;

/// The engine time that a gateway has charged one tier of one tenant since its last report. A refund can make it negative.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Charge {
    pub owner: Owner,
    pub is_flex: bool,
    pub engine_us: i64,
}

/// What a node lacks for a request.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Lack {
    #[default]
    Blocks,
    /// It runs `--max-num-seqs` sequences.
    BatchSlot,
    /// The sequence would miss its TPOT SLO there, or make another one miss.
    StepTime,
    /// Earlier prompts keep it busy.
    PrefillTime,
}

/// What decides which of two waiting requests goes first.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Standing {
    pub owner: Owner,
    pub is_flex: bool,
    /// Its tenant's recent engine time for its weight, in nanoseconds.
    pub usage_ns: u64,
    pub priority: i32,
    pub waited_us: u64,
}

/// A waiting request's reservation of what it lacks on a node.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Reservation {
    pub request: RequestId,
    pub standing: Standing,
    pub lack: Lack,
    /// The KV blocks that the request needs.
    pub blocks: u32,
    /// Set by the node.
    pub passed: Passed,
}

impl Reservation {
    /// Whether a prompt of so many blocks is small beside the reserving request.
    #[must_use]
    pub const fn is_small(&self, prompt_blocks: usize) -> bool {
        const SMALL_ONE_IN: u32 = 8;
        prompt_blocks <= self.blocks.div_ceil(SMALL_ONE_IN) as usize
    }
}

/// The shares of a node's used blocks that belong to requests which arrived after a reserving one, in thousandths.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Passed {
    pub all_permille: u32,
    /// The part of those whose prompts are [small](Reservation::is_small).
    pub small_permille: u32,
}

/// From a gateway to a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct QueueReport {
    /// The gateway's reservation on this node. It lasts until the next report, or for [`Self::LEASE_US`].
    pub reservation: Option<Reservation>,
    /// For the node to pass on to the other gateways.
    pub charges: Vec<Charge>,
    /// Turns that wait at the gateway, for the node to tell every gateway.
    pub turns: Vec<QueuedTurn>,
    /// The admitted sessions whose next turn waits at the gateway. The node keeps their histories.
    pub waiting_sessions: Vec<(Owner, u64)>,
    /// The sessions whose next turn waits for room. The node no longer keeps their histories.
    pub held_sessions: Vec<(Owner, u64)>,
}

impl QueueReport {
    /// How long a reservation holds unless the gateway repeats it.
    pub const LEASE_US: u64 = 1_000_000;
    /// The most charges that a node keeps for one gateway.
    pub const CHARGES_MAX: usize = 4096;
}
