//! The leader's rule for changing roles. It keeps only since when a change has been wanted; all else comes from the nodes' reports,
//! so a new leader goes on where the last one stopped.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use millrace_core::cluster::Node;
use millrace_core::message::{Frame, Role, RoleChange};
use millrace_core::node::ROLE_HOLD_US;
use millrace_core::planted::{RoleBug, planted_role};
use millrace_core::route::policy::Policy;
use tracing::info;

use super::demand::{Demand, Member};
use crate::gateway::Gateway;

/// How often the demand is looked at.
const LOOK_INTERVAL: Duration = Duration::from_millis(500);
/// A change must be wanted for this long.
const PATIENCE: Duration = Duration::from_secs(1);
/// The same for the return of a quiet cluster to its preferred roles, which nothing waits for.
const QUIET_PATIENCE: Duration = Duration::from_secs(15);

/// Changes the roles of every model's nodes. Only the leader calls it.
#[derive(Debug, Default)]
pub struct Balancer {
    looked: Option<Instant>,
    /// By model: the role that lacks nodes, and since when.
    wanted: BTreeMap<String, (Role, Instant)>,
}

impl Balancer {
    /// Sends the role changes that are due. O(nodes log nodes) twice a second, however often it is called.
    pub fn turn(&mut self, now: Instant, gateway: &Gateway) {
        if gateway.routing.policy() != Policy::Auto || self.looked.is_some_and(|looked| now < looked + LOOK_INTERVAL) {
            return;
        }
        self.looked = Some(now);
        for bound in gateway.models.iter().filter_map(|served| gateway.bind(served, None).ok()) {
            self.balance(now, &bound);
        }
    }

    /// This replica is not the leader.
    pub fn follow(&mut self) {
        self.wanted.clear();
    }

    fn balance(&mut self, now: Instant, gateway: &Gateway) {
        let cluster = gateway.cluster.read();
        let (nodes, members): (Vec<&Node>, Vec<Member>) = gateway.members(now, &cluster).unzip();
        let demand = Demand::of(&members, super::tpot_slo_us(cluster.config()));
        let changes = if gateway.has_older_node(&cluster) { Vec::new() } else { changes(&members, &demand) };
        let Some(&(_, role)) = changes.first() else {
            self.wanted.remove(&gateway.model.name);
            return;
        };
        let wanted = self.wanted.entry(gateway.model.name.clone()).or_insert((role, now));
        if wanted.0 != role {
            *wanted = (role, now);
        }
        let patience = if demand.is_quiet(&members) { QUIET_PATIENCE } else { PATIENCE };
        // Decode nodes stand in for missing prefill nodes at little cost, so only a lack of decode nodes is urgent.
        let is_settling = role == Role::Prefill && members.iter().any(is_held);
        if (now < wanted.1 + patience || is_settling) && !planted_role(RoleBug::ChangeUndamped) {
            return;
        }
        wanted.1 = now;
        for (at, role) in changes {
            let (node, change) = (nodes[at], RoleChange::new(role, &members[at].report));
            info!(
                node = node.name,
                role = role.as_str(),
                prefill_demand = demand.prefill,
                decode_demand = demand.decode,
                "role change"
            );
            gateway.nodes.send_frame(&node.name, node.epoch, Frame::RoleChange(change));
        }
    }
}

fn is_held(member: &Member) -> bool {
    member.report.held_us.is_some_and(|held_us| held_us < ROLE_HOLD_US) && !planted_role(RoleBug::ChangeUndamped)
}

/// The members that should change their role now, by index.
fn changes(members: &[Member], demand: &Demand) -> Vec<(usize, Role)> {
    let is_free = |member: &Member| !member.report.pinned && member.report.core_group == 0 || planted_role(RoleBug::PinIgnored);
    let free = members.iter().enumerate().filter(|(_, member)| is_free(member) && !is_held(member));
    if demand.is_quiet(members) {
        return free
            .filter(|(_, member)| member.report.role != member.preferred)
            .map(|(at, member)| (at, member.preferred))
            .collect();
    }
    let (current, target) =
        (members.iter().filter(|member| member.report.role == Role::Prefill).count(), demand.prefill_nodes(members));
    let role = if target > current { Role::Prefill } else { Role::Decode };
    let mut free: Vec<_> = free.filter(|(_, member)| member.report.role != role).collect();
    // Those that prefer the role first, then those that have the least work of the other.
    free.sort_by_key(|(_, Member { preferred, load, .. })| {
        (*preferred != role, if role == Role::Prefill { load.running.into() } else { load.queued_tokens })
    });
    // Only half of the way towards prefill: a load shows its prompts before the decoding that they bring.
    let count = if role == Role::Prefill { (target - current).div_ceil(2) } else { current - target };
    free.into_iter().take(count).map(|(at, _)| (at, role)).collect()
}

#[cfg(test)]
mod tests {
    use millrace_core::message::{Load, RoleReport};

    use super::*;

    /// Nodes that all have these shares. `p` and `d` are in their preferred role, `P` and `D` have that role against their preference.
    fn members(roles: &str, prefill_permille: u32, decode_permille: u32) -> Vec<Member> {
        let member = |letter: char| {
            let role = |prefill| if prefill { Role::Prefill } else { Role::Decode };
            let mut report = RoleReport::new(role("pP".contains(letter)), 64);
            (report.prefill_permille, report.decode_permille) = (prefill_permille, decode_permille);
            Member::new(role("pD".contains(letter)), report, Load::default())
        };
        roles.chars().map(member).collect()
    }

    fn changed(members: &[Member]) -> Vec<(usize, Role)> {
        changes(members, &Demand::of(members, None))
    }

    #[test]
    fn a_pressed_cluster_goes_all_the_way_to_decode_and_half_to_prefill_and_a_quiet_one_home() {
        assert_eq!(changed(&members("pppd", 20, 600)), [(0, Role::Decode), (1, Role::Decode), (2, Role::Decode)]);
        assert_eq!(changed(&members("pddddd", 900, 0)), [(1, Role::Prefill), (2, Role::Prefill)]);
        assert_eq!(changed(&members("DDDd", 20, 600)), []);
        assert_eq!(changed(&members("DDPd", 10, 10)), [(0, Role::Prefill), (1, Role::Prefill), (2, Role::Decode)]);
        assert_eq!(changed(&members("pddd", 100, 200)), [], "it is neither pressed nor quiet");
    }

    #[test]
    fn equal_demands_leave_few_prefill_nodes_and_a_held_role_stays() {
        let mut members = members("ppppdddd", 500, 375);
        assert_eq!(Demand::of(&members, None).prefill_nodes(&members), 1);
        members[0].report.held_us = Some(ROLE_HOLD_US - 1);
        assert_eq!(changed(&members), [1, 2, 3].map(|at| (at, Role::Decode)));
    }

    #[test]
    fn nodes_that_prefer_a_role_get_it_first_and_one_always_decodes() {
        assert_eq!(changed(&members("dDp", 1000, 0)), [(1, Role::Prefill)]);
        assert_eq!(changed(&members("dpp", 1000, 0)), []);
    }

    #[test]
    fn pinned_nodes_and_those_that_share_cores_keep_their_role() {
        let mut members = members("pppd", 20, 600);
        (members[0].report.pinned, members[1].report.core_group) = (true, 1);
        assert_eq!(changed(&members), [(2, Role::Decode)]);
    }

    #[test]
    fn recommended_sizes_follow_the_work_and_not_the_split() {
        for roles in ["pppd", "dddd"] {
            let demand = Demand::of(&members(roles, 300, 600), None);
            assert_eq!([Role::Prefill, Role::Decode].map(|role| demand.recommended(role)), [2, 5]);
        }
        assert_eq!(Demand::of(&[], None).recommended(Role::Prefill), 1);
    }
}
