//! How far standby weights have come in replacing the serving ones, role by role. `watch` has the table of what follows from that.
//!
//! Kubernetes rolls each role's pool by itself, so one pool can be replaced while another's first pod waits for a GPU.

use millrace_cluster::cluster::Node;
use millrace_types::message::Role;
use millrace_types::planted::{Bug, planted};

const ROLES: [Role; 2] = [Role::Prefill, Role::Decode];

/// The number of nodes of one set of weights that are up, for each of [`ROLES`].
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Pools([usize; 2]);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Stage {
    /// The standby weights have fewer nodes in every role, or none at all.
    Behind,
    /// They have caught up in this role, and not in the other.
    Uneven(Role),
    /// They have as many nodes in every role.
    Level,
    /// They have as many in every role, and more in all.
    Ahead,
}

impl Pools {
    pub fn of<'a>(nodes: impl Iterator<Item = &'a Node>) -> Self {
        let mut pools = Self::default();
        for node in nodes {
            pools.add(node);
        }
        pools
    }

    pub fn add(&mut self, node: &Node) {
        let is_decode = node.role == Role::Decode || planted(Bug::RolesCountedTogether);
        self.0[usize::from(is_decode)] += 1;
    }

    pub fn total(self) -> usize {
        self.0.iter().sum()
    }

    /// The stage of a rollout from `serving` to these. A role that the serving weights lack does not count.
    pub(crate) fn stage_against(self, serving: Self) -> Stage {
        let roles = || (0..ROLES.len()).filter(|role| serving.0[*role] > 0);
        let has_caught_up = |role: &usize| self.0[*role] >= serving.0[*role];
        if self.total() == 0 || !roles().all(|role| has_caught_up(&role)) {
            return roles().find(has_caught_up).map_or(Stage::Behind, |role| Stage::Uneven(ROLES[role]));
        }
        if self.total() > serving.total() { Stage::Ahead } else { Stage::Level }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_role_is_compared_by_itself() {
        for (serving, standby, stage) in [
            ([4, 2], [1, 1], Stage::Behind),
            ([0, 0], [0, 0], Stage::Behind),
            ([0, 2], [4, 0], Stage::Behind),
            ([1, 2], [4, 0], Stage::Uneven(Role::Prefill)),
            ([4, 1], [3, 2], Stage::Uneven(Role::Decode)),
            ([1, 1], [1, 1], Stage::Level),
            ([2, 1], [3, 1], Stage::Ahead),
            ([0, 1], [1, 1], Stage::Ahead),
            ([0, 0], [1, 0], Stage::Ahead),
        ] {
            assert_eq!(Pools(standby).stage_against(Pools(serving)), stage, "{serving:?} {standby:?}");
        }
    }
}
