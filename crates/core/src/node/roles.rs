//! A node's current role. The node is its only keeper, so it outlives any coordinator, and two leaders cannot disagree about it.
//!
//! The role changes nothing in how the node runs: it tells gateways what to send here. The leader decides (`millrace-control`).

use super::{Node, NodeOutput};
use crate::ids::Time;
use crate::message::{Frame, Role, RoleChange, RoleReport};
use crate::planted::{RoleBug, planted_role};

/// A node keeps a role for at least this long, whoever orders another.
pub const ROLE_HOLD_US: u64 = 5_000_000;
/// Least time between two reports. Heartbeats cause the turns that send them.
const REPORT_US: u64 = 400_000;

/// How a node takes part in elastic roles.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
#[non_exhaustive]
pub struct RoleSetup {
    /// It keeps the role of its certificate.
    pub pinned: bool,
    /// See [`RoleReport::core_group`].
    pub core_group: u64,
}

#[derive(Debug)]
pub(super) struct Roles {
    report: RoleReport,
    changed: Option<Time>,
    next_report: Time,
}

impl Roles {
    pub(super) fn new(RoleSetup { pinned, core_group }: RoleSetup, role: Role, sequences_max: u32) -> Self {
        let report = RoleReport { pinned, core_group, ..RoleReport::new(role, sequences_max) };
        Self { report, changed: None, next_report: Time(0) }
    }

    fn change(&mut self, now: Time, RoleChange { role, after_changes }: RoleChange) {
        let report = &mut self.report;
        let is_new = matches!(role, Role::Prefill | Role::Decode) && role != report.role && after_changes == report.changes;
        let is_held =
            self.changed.is_some_and(|changed| now.since(changed) < ROLE_HOLD_US) && !planted_role(RoleBug::ChangeUndamped);
        let is_pinned = report.pinned && !planted_role(RoleBug::PinIgnored);
        if is_new && !is_held && !is_pinned {
            (report.role, report.changes) = (role, report.changes + 1);
            (self.changed, self.next_report) = (Some(now), now);
        }
    }
}

impl Node {
    /// Its current role; `None` for a node without elastic roles.
    #[must_use]
    pub fn role(&self) -> Option<Role> {
        self.roles.as_ref().map(|roles| roles.report.role)
    }

    pub(super) fn on_role_change(&mut self, change: RoleChange) {
        self.roles.iter_mut().for_each(|roles| roles.change(self.now, change));
        self.report_role();
    }

    /// Reports to every coordinator, if that is due.
    pub(super) fn report_role(&mut self) {
        let (now, joined) = (self.now, self.joined().is_some());
        let Some(roles) = self.roles.as_mut().filter(|roles| joined && now >= roles.next_report) else { return };
        roles.next_report = now.after(REPORT_US);
        let [prefill_permille, decode_permille] = self.rates.meter.shares(now, !self.in_flight.is_empty());
        let (held_us, step) = (roles.changed.map(|changed| now.since(changed)), self.rates.meter.step_model());
        let report = RoleReport { held_us, prefill_permille, decode_permille, step, ..roles.report };
        self.effects.extend(self.uplinks.all().map(|link| NodeOutput::Send(link, Frame::RoleReport(report))));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn order(roles: &mut Roles, now_us: u64, role: Role, after_changes: u64) -> Role {
        roles.change(Time(now_us), RoleChange { role, after_changes });
        roles.report.role
    }

    #[test]
    fn a_role_is_held_and_an_order_counts_once() {
        let mut roles = Roles::new(RoleSetup::default(), Role::Prefill, 8);
        assert_eq!(order(&mut roles, 0, Role::Admin, 0), Role::Prefill);
        assert_eq!(order(&mut roles, 0, Role::Decode, 0), Role::Decode);
        assert_eq!(order(&mut roles, ROLE_HOLD_US - 1, Role::Prefill, 1), Role::Decode);
        assert_eq!(order(&mut roles, ROLE_HOLD_US, Role::Prefill, 1), Role::Prefill);
        assert_eq!(order(&mut roles, 9 * ROLE_HOLD_US, Role::Decode, 0), Role::Prefill, "a former leader's order comes late");
    }

    #[test]
    fn a_pinned_node_takes_no_order() {
        let mut roles = Roles::new(RoleSetup { pinned: true, core_group: 0 }, Role::Prefill, 8);
        assert_eq!(order(&mut roles, 0, Role::Decode, 0), Role::Prefill);
    }
}
