//! Worlds that lose their quorum for a long time. The remaining gateway goes on serving, among faults of every kind.

use crate::event::Host;
use crate::gateway::End;
use crate::plan::REPLICAS;
use crate::world::{Options, Repeat, World};

const WARM_UP_US: u64 = 2_000_000;
/// Longer than every timeout that waits for the log.
const OUTAGE_US: u64 = 20_000_000;
/// Nodes cannot join again without a quorum, so more faults would leave none.
const FAULT_GAP_US: u64 = 1_500_000;

/// Runs one world, and returns how many requests were served without a quorum.
///
/// # Panics
/// When an invariant does not hold, or the world does not come to rest once the quorum is back.
#[must_use]
pub fn run(seed: u64) -> usize {
    let _repeat = Repeat(format!("--no-quorum --seed {seed}"));
    let mut world = World::new(Options { seed, steps: 0, trace: false });
    (world.plan.faults.gap_us, world.plan.rolls, world.plan.request_gap_us) = (FAULT_GAP_US, false, (0, 200_000));
    world.run_for(WARM_UP_US);
    world.lose_quorum(seed as Host % REPLICAS);
    let served = |world: &World| world.gateway.requests.values().filter(|request| request.end == Some(End::Whole)).count();
    let before = served(&world);
    world.run_for(OUTAGE_US);
    let during = served(&world) - before;
    world.become_calm();
    during
}

impl World {
    /// All replicas but one crash, and stay down until the faults end.
    pub(crate) fn lose_quorum(&mut self, survivor: Host) {
        self.held_down = (0..REPLICAS).filter(|host| *host != survivor).collect();
        self.held_down.clone().into_iter().for_each(|host| self.crash(host));
    }
}
