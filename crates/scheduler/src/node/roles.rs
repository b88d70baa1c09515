//! The role that a node reports: the phase that it has been computing. Gateways choose the nodes of each phase for every request
//! (`route::split`), so this only describes what they did. It is shown to operators.

use millrace_types::ids::Time;
use millrace_types::message::{Role, RoleReport};
use millrace_types::planted::{Bug, planted};

use super::Node;

/// A node reports a role for at least this long, and tokens count for it as long.
pub const ROLE_HOLD_US: u64 = 5_000_000;

/// Which phases a node may be given.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RoleSetup {
    /// It keeps the role of its certificate.
    pub pinned: bool,
    /// See [`RoleReport::core_group`].
    pub core_group: u64,
}

#[derive(Debug)]
pub(super) struct Roles {
    report: RoleReport,
    certified: Role,
    /// When it last ended a prompt, and when it last decoded.
    prefilled: Option<Time>,
    decoded: Option<Time>,
    changed: Option<Time>,
}

impl Roles {
    pub(super) fn new(RoleSetup { pinned, core_group }: RoleSetup, role: Role, sequences_max: u32) -> Self {
        let mut report = RoleReport::new(role, sequences_max);
        report.pinned = pinned;
        report.core_group = core_group;
        Self { report, certified: role, prefilled: None, decoded: None, changed: None }
    }

    pub(super) const fn note_token(&mut self, now: Time, ends_prompt: bool) {
        *if ends_prompt { &mut self.prefilled } else { &mut self.decoded } = Some(now);
    }

    fn update(&mut self, now: Time) {
        let is_recent = |then: Option<Time>| then.is_some_and(|then| now.since(then) < ROLE_HOLD_US);
        let role = match (is_recent(self.decoded), is_recent(self.prefilled)) {
            (true, _) => Role::Decode,
            (false, true) => Role::Prefill,
            (false, false) => self.certified,
        };
        let is_held = is_recent(self.changed) && !planted(Bug::ChangeUndamped);
        if role != self.report.role && !is_held && !self.report.pinned {
            (self.report.role, self.report.changes, self.changed) = (role, self.report.changes + 1, Some(now));
        }
    }
}

impl Node {
    /// Its current role.
    #[must_use]
    pub const fn role(&self) -> Role {
        self.roles.report.role
    }

    pub(super) fn role_report(&mut self) -> RoleReport {
        self.roles.update(self.now);
        let mut report = self.roles.report;
        [report.prefill_permille, report.decode_permille] = self.rates.meter.shares(self.now, !self.in_flight.is_empty());
        report.held_us = self.roles.changed.map(|changed| self.now.since(changed));
        report
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn role_after(roles: &mut Roles, now_us: u64, ends_prompt: Option<bool>) -> Role {
        ends_prompt.into_iter().for_each(|ends_prompt| roles.note_token(Time(now_us), ends_prompt));
        roles.update(Time(now_us));
        roles.report.role
    }

    #[test]
    fn the_role_follows_the_tokens_and_returns_to_the_certificates() {
        let mut roles = Roles::new(RoleSetup::default(), Role::Decode, 8);
        assert_eq!(role_after(&mut roles, 0, Some(true)), Role::Prefill);
        assert_eq!(role_after(&mut roles, ROLE_HOLD_US - 1, Some(false)), Role::Prefill, "it is held");
        assert_eq!(role_after(&mut roles, ROLE_HOLD_US, Some(true)), Role::Decode);
        assert_eq!(role_after(&mut roles, 2 * ROLE_HOLD_US, Some(true)), Role::Prefill);
        assert_eq!((role_after(&mut roles, 3 * ROLE_HOLD_US, None), roles.report.changes), (Role::Decode, 4));
    }

    #[test]
    fn a_pinned_node_keeps_its_role() {
        let mut roles = Roles::new(RoleSetup { pinned: true, core_group: 0 }, Role::Prefill, 8);
        assert_eq!(role_after(&mut roles, 0, Some(false)), Role::Prefill);
    }
}
