//! Roles in a world. The demand that gateways hear swings between the phases, so that the nodes that decode change among the faults.
//!
//! I17: a node reports a role for the hold time, a pinned prefill node decodes only where no other can, and a peer is dialed by the role of
//! its certificate.

use std::collections::BTreeMap;

use millrace_scheduler::node::{ROLE_HOLD_US, RoleSetup};
use millrace_types::ids::Time;
use millrace_types::message::{Frame, Role, RoleReport, Source};

use crate::event::{Host, Life};
use crate::world::World;

/// The demand changes sides after this long, microseconds.
const SWING_US: u64 = 3_500_000;

/// The role that each process last reported, and since when if that was a change.
pub type Roles = BTreeMap<(Host, Life), (Role, Option<Time>)>;

impl World {
    /// How the next process on a host takes part.
    pub(crate) fn role_setup(&self, host: Host) -> RoleSetup {
        RoleSetup { pinned: self.is_pinned(host), ..Default::default() }
    }

    fn is_pinned(&self, host: Host) -> bool {
        !self.plan.is_elastic() || (self.plan.slots as usize / 2 + host).is_multiple_of(5)
    }

    /// Changes a report on its way to a coordinator.
    pub(crate) fn swing_demand(&self, report: &mut RoleReport) {
        let wants_prefill = (self.now.0 / SWING_US + u64::from(self.plan.slots / 2)).is_multiple_of(2);
        (report.prefill_permille, report.decode_permille) = match (wants_prefill, report.role) {
            (true, Role::Prefill) => (1000, 0),
            (true, _) => (500, 0),
            (false, _) => (0, 1000),
        };
    }

    /// A node sends a frame.
    pub(crate) fn check_role(&mut self, (host, life): (Host, Life), frame: &Frame) {
        let Frame::NodeReport(report) = frame else { return };
        let report = &report.role;
        let (is_pinned, state) = (self.is_pinned(host), &self.hosts[host]);
        let (role, changed) = self.roles.entry((host, life)).or_insert((state.role, None));
        if report.role == *role {
            return;
        }
        assert!(!is_pinned, "I17: {} is pinned and changes its role", state.name);
        // A node's clock may run fast.
        let is_held = changed.is_none_or(|changed| self.now.since(changed) >= ROLE_HOLD_US / 10 * 9);
        assert!(is_held, "I17: {} changes its role again after {changed:?}", state.name);
        // Without a link to a coordinator, a node reports a change late.
        (*role, *changed) = (report.role, Some(Time(self.now.0.saturating_sub(report.held_us.unwrap_or(0)))));
        self.gateway.placements.coverage.role_changes += 1;
    }

    /// The real endpoint refuses a certificate of another role than was dialed.
    pub(crate) fn check_dial(&self, to: Host, source: &Source) {
        assert_eq!(source.role, self.hosts[to].role, "I17: {} is dialed in a role that its certificate lacks", source.peer.name);
    }
}
