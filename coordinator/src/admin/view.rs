//! The cluster's status: every replica's word on itself, and whether together they are a quorum.

use std::time::Instant;

use millrace_admin::Request;
use millrace_admin::members::{Member, MemberRole};
use millrace_admin::status::Status;
use millrace_log::Role;
use millrace_types::ids::ReplicaId;

use super::{Admin, health};

/// Entries that a replica may be behind the leader and not be called stale: some milliseconds of a busy log.
const BEHIND_ENTRIES_MAX: u64 = 256;

impl Admin {
    pub(crate) async fn status(&self) -> Status {
        let mut members = vec![self.member()];
        for (id, answer) in self.ask_others(Request::Member.encode(false)).await {
            members.push(answer.unwrap_or_else(|| self.absent_member(id)));
        }
        members.sort_by_key(|member| member.id);
        self.status_of(members, Instant::now())
    }

    /// This replica about itself.
    pub(super) fn member(&self) -> Member {
        let raft = self.proposer.raft.status();
        let address = self.config.address(&self.proposer.cluster.read());
        Member {
            id: raft.id,
            name: self.config.flags.name.clone(),
            role: member_role(raft.role, raft.members.is_voter(raft.id)),
            address: Some(address),
            http: Some(self.http.clone()),
            pid: Some(std::process::id()),
            term: Some(raft.term),
            applied: Some(raft.applied),
            lag: None,
            reachable: true,
            health: self.health(&raft),
        }
    }

    /// What can be said of a replica that does not answer.
    fn absent_member(&self, id: ReplicaId) -> Member {
        let place = self.proposer.roster.others().remove(&id);
        let cluster = self.proposer.cluster.read();
        let info = cluster.replicas().find(|(other, _)| *other == id).map(|(_, info)| info);
        Member {
            id: id.0,
            name: place.as_ref().map_or_else(|| self.config.replica_name(id), |place| place.name.clone()),
            role: MemberRole::Unknown,
            address: place.and_then(|place| place.addr).map(|addr| addr.to_string()),
            http: info.map(|info| info.http_address.clone()),
            pid: info.map(|info| info.pid),
            reachable: false,
            ..Member::default()
        }
    }

    fn status_of(&self, mut members: Vec<Member>, now: Instant) -> Status {
        let raft = self.proposer.raft.status();
        let leader = leader(&members);
        let quorum = leader.is_some_and(|leader| has_quorum(&members, leader.id, &raft.members.voters, &raft.members.outgoing));
        let committed = leader.map(|leader| leader.health.committed);
        let is_behind = committed.is_none_or(|committed| raft.applied + BEHIND_ENTRIES_MAX < committed);
        let leader = leader.map(|leader| leader.name.clone());

        health::add_lag(&mut members, committed);
        let nodes = self.nodes(&members, now);
        let cluster_version = self.proposer.cluster.read().version().number();
        Status {
            cluster: self.config.flags.cluster.clone(),
            model: self.dispatcher.model().name.clone(),
            models: self.models_view(),
            cluster_version,
            answered_by: self.config.flags.name.clone(),
            leader,
            unknown: health::unknown(&members, &nodes, quorum),
            quorum,
            stale: !quorum || is_behind,
            fresh: false,
            sessions: super::sessions::of_cluster(&members),
            tenants: super::shares::of_cluster(&members),
            members,
            nodes,
            zone_links: super::zones::links(self.dispatcher.gateway(), now),
        }
    }
}

const fn member_role(role: Role, is_voter: bool) -> MemberRole {
    match role {
        Role::Leader => MemberRole::Leader,
        Role::Candidate | Role::PreCandidate => MemberRole::Candidate,
        Role::Follower if is_voter => MemberRole::Follower,
        Role::Follower => MemberRole::Learner,
        Role::Stopped => MemberRole::Stopped,
    }
}

/// A leader that is cut off may not know yet that it has a successor, so the highest term counts.
fn leader(members: &[Member]) -> Option<&Member> {
    members.iter().filter(|member| member.reachable && member.role == MemberRole::Leader).max_by_key(|member| member.term)
}

/// Whether most voters answer and follow `leader`. While voters are being exchanged, most of the `outgoing` ones must do so too.
fn has_quorum(members: &[Member], leader: u64, voters: &[u64], outgoing: &[u64]) -> bool {
    let follows = |member: &&Member| member.reachable && member.role != MemberRole::Stopped && member.health.leader == Some(leader);
    let followers = Vec::from_iter(members.iter().filter(follows).map(|member| member.id));
    let most_follow = |ids: &[u64]| ids.iter().filter(|id| followers.contains(id)).count() * 2 > ids.len();
    most_follow(voters) && (outgoing.is_empty() || most_follow(outgoing))
}

#[cfg(test)]
mod tests {
    use millrace_admin::health::Health;

    use super::*;

    fn member(id: u64, role: MemberRole, term: u64, leader: u64) -> Member {
        let health = Health { leader: Some(leader), ..Health::default() };
        Member { id, role, term: Some(term), reachable: true, health, ..Member::default() }
    }

    #[test]
    fn a_quorum_is_most_of_the_new_and_of_the_outgoing_voters() {
        let members = [
            member(1, MemberRole::Leader, 4, 1),
            member(2, MemberRole::Leader, 5, 2),
            member(3, MemberRole::Follower, 5, 2),
            member(4, MemberRole::Stopped, 5, 2),
        ];
        assert_eq!(leader(&members).map(|leader| leader.id), Some(2));
        assert!(has_quorum(&members, 2, &[1, 2, 3], &[]));
        assert!(!has_quorum(&members, 2, &[1, 2, 4], &[]), "a stopped log does not vote");
        assert!(!has_quorum(&members, 2, &[1, 2, 3], &[1, 2, 5]));
    }
}
