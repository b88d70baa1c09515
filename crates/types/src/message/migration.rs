//! What a gateway and two nodes exchange during a live migration. See `docs/design/migration.md`.

use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use super::Source;
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash};

/// A step of a live migration, between the gateway and the node that the sequence leaves.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum Migration {
    /// From the gateway: the node is draining, so the sequence should leave.
    Drain,
    /// From the gateway: the sequence should leave to make the node's steps shorter.
    Relieve,
    /// From the node: it is this sequence's turn.
    Next,
    /// From the gateway: copy its full blocks to this node.
    CopyTo(Source),
    /// From the node: the copy has caught up, and the sequence has sent its last token.
    Paused,
    /// From the gateway: the sequence stays.
    Withdraw,
    /// From the node: it is not moving this sequence now, or the target has no room for it.
    Declined,
    /// From the node: the copy failed, and the sequence goes on decoding.
    Failed,
}

impl Migration {
    /// Whether gateways send it. Nodes send the others.
    #[must_use]
    pub(crate) const fn is_from_gateway(&self) -> bool {
        matches!(self, Self::Drain | Self::Relieve | Self::CopyTo(_) | Self::Withdraw)
    }
}

/// Asks a node to fetch and keep the full blocks of a sequence that still decodes at the sender.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Precopy {
    /// The sequence.
    pub attempt: AttemptId,
    /// Its tenant.
    pub owner: Owner,
    /// Its full blocks, from the first.
    pub names: Vec<BlockHash>,
    /// The first block whose sliding-window pages it still needs.
    pub window_from: u32,
}

impl Precopy {
    /// See the fields.
    #[must_use]
    pub const fn new(attempt: AttemptId, owner: Owner, names: Vec<BlockHash>, window_from: u32) -> Self {
        Self { attempt, owner, names, window_from }
    }
}
