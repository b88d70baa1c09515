//! How a node stands now. What seldom changes is in its [`NodeDetails`](super::NodeDetails).

use alloc::boxed::Box;
use alloc::vec::Vec;
use rkyv::{Archive, Deserialize, Serialize};

use super::{CacheUse, Charge, Load, Reservation, Role, RoleReport, TierLoad, Work};
use crate::identity::Owner;
use crate::ids::{AttemptId, Epoch, NodeId};

/// From a member to every coordinator: each 200 ms as its heartbeat, and within 10 ms of a change.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq)]
pub struct NodeReport {
    pub node: NodeId,
    pub epoch: Epoch,
    pub load: Load,
    pub role: RoleReport,
    pub work: Work,
    /// Whose work that is; the largest [`TenantWork::LISTED_MAX`] parts.
    pub tenants: Vec<TenantWork>,
    pub tiers: TierLoad,
    /// `None` until the gateway has asked for it.
    pub cache: Option<CacheUse>,
    /// This gateway's attempts that have arrived since the last report. The gateway stops adding them to `work`.
    pub arrived: Vec<AttemptId>,
    /// Those of all gateways.
    pub reservations: Vec<Reservation>,
    /// What other gateways have charged since the last report.
    pub charges: Vec<Charge>,
}

impl NodeReport {
    /// The report of a node that has `load`, keeps its role and has timed nothing.
    #[must_use]
    pub fn new((node, epoch): (NodeId, Epoch), role: Role, load: Load) -> Box<Self> {
        Box::new(Self {
            node,
            epoch,
            load,
            role: RoleReport { pinned: true, ..RoleReport::new(role, u32::MAX) },
            work: Work { sequences: load.running, used_blocks: load.used_blocks(), ..Work::default() },
            tenants: Vec::new(),
            tiers: TierLoad::default(),
            cache: None,
            arrived: Vec::new(),
            reservations: Vec::new(),
            charges: Vec::new(),
        })
    }
}

/// The part of a node's [`Work`] that has one tenant and one priority. A request that outranks it counts it as free capacity.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct TenantWork {
    /// The flex work of all tenants is one part, with the default owner.
    pub owner: Owner,
    /// As in [`Assignment`](super::Assignment). Sequences that may not be preempted again have `i32::MIN`.
    pub granted_priority: i32,
    pub priority: i32,
    /// The sequences that decode there or will, and their tokens and blocks.
    pub sequences: u32,
    pub context_tokens: u64,
    pub blocks: u32,
    /// Its part of [`Work::prompts`] and [`Work::backlog_us`].
    pub prompts: u32,
    pub backlog_us: u64,
}

impl TenantWork {
    pub const LISTED_MAX: usize = 64;
    /// No other granted priority is positive, so nodes put the flex tier behind the work of every tenant.
    pub const FLEX_PRIORITY: i32 = 1;
}
