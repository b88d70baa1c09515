//! Worlds whose nodes are in two zones. They measure their paths, and gateways place by what they report.

use millrace_scheduler::node::PathState;

use crate::event::Host;
use crate::plan::REPLICAS;
use crate::random::Random;
use crate::world::World;

const NAMES: [&str; 2] = ["east", "west"];

/// Where the nodes of a world are.
#[derive(Clone, Copy, Debug)]
pub struct Zones {
    /// Each role has a zone, so every KV transfer between the roles crosses. Otherwise each zone has both roles.
    by_role: bool,
    /// The coordinators' `--max-cross-zone-gbps`.
    pub cap_bytes_per_s: Option<u64>,
}

impl Zones {
    /// The ranks of a group are in one zone.
    pub fn draw(random: &mut Random, has_group: bool) -> Self {
        Self { by_role: has_group || random.chance(500), cap_bytes_per_s: random.pick(&[None, None, Some(1 << 30)]) }
    }
}

impl World {
    /// The zone of a node's host; empty in a world without zones.
    pub(crate) fn zone(&self, host: Host) -> &'static str {
        let node = host - REPLICAS;
        self.zones.map_or("", |zones| NAMES[if zones.by_role { node / self.plan.nodes_per_role } else { node % NAMES.len() }])
    }

    /// What the transport knows of any path, in a world with zones.
    pub(crate) fn path(&self) -> Option<PathState> {
        self.zones.map(|_| PathState::new(0, 2 * self.plan.delay_us.0))
    }
}
