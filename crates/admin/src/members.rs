//! The coordinator's replicas, and changes of who they are.

use serde::{Deserialize, Serialize};

use crate::health::Health;
use crate::models::Model;
use crate::sessions::Sessions;
use crate::status::{Status, ZoneLink};
use crate::tenants::TenantShare;

/// A change of the members or of the leader. Replicas go by name or by number. The response is [`MemberChanged`] unless noted.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum MembersOp {
    /// Adds a learner, whose name ends in its number.
    Add {
        name: String,
        address: String,
    },
    Promote {
        member: String,
    },
    Remove {
        member: String,
    },
    Replace {
        old: String,
        new: String,
    },
    /// To the voter that has most of the log if nobody is named. [`Leader`].
    TransferLeader {
        to: Option<String>,
    },
    /// The next change that brings an `--auto-join` replica closer to a vote.
    Admit {
        applicant: Applicant,
    },
    /// The same for one that stays a learner.
    AdmitLearner {
        applicant: Applicant,
    },
    /// Checks these steps in order and changes nothing. The response is null.
    DryRun {
        steps: Vec<MembersOp>,
    },
}

/// A replica that asks to become a member.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct Applicant {
    /// The Raft id of its log.
    pub id: u64,
    pub name: String,
    /// Its `HOST:PORT`.
    pub address: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Member {
    pub id: u64,
    pub name: String,
    pub role: MemberRole,
    /// Where its QUIC endpoint listens.
    pub address: Option<String>,
    /// Where its gateway listens.
    pub http: Option<String>,
    pub pid: Option<u32>,
    pub term: Option<u64>,
    /// The last log entry that it has applied.
    pub applied: Option<u64>,
    /// The entries that it is behind the leader.
    pub lag: Option<u64>,
    pub reachable: bool,
    /// Empty for a replica that does not answer.
    #[serde(flatten, skip_serializing_if = "Health::is_empty")]
    pub health: Health,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum MemberRole {
    Leader,
    Follower,
    Learner,
    Candidate,
    /// Its log has failed.
    Stopped,
    /// It does not answer.
    #[default]
    Unknown,
}

impl Member {
    /// Whether it answers, and its log works.
    pub const fn is_well(&self) -> bool {
        self.reachable && self.health.failure.is_none()
    }
}

/// A [`Status`] without its nodes.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberList {
    pub cluster: String,
    pub model: String,
    pub models: Vec<Model>,
    pub cluster_version: u8,
    pub answered_by: String,
    pub leader: Option<String>,
    pub unknown: Vec<String>,
    pub quorum: bool,
    pub stale: bool,
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fresh: bool,
    pub sessions: Vec<Sessions>,
    pub tenants: Vec<TenantShare>,
    pub members: Vec<Member>,
    pub zone_links: Vec<ZoneLink>,
    /// Whether voters are being exchanged, so that both the old and the new ones decide.
    pub joint: bool,
}

impl MemberList {
    pub fn new(status: Status, joint: bool) -> Self {
        Self {
            cluster: status.cluster,
            model: status.model,
            models: status.models,
            cluster_version: status.cluster_version,
            answered_by: status.answered_by,
            leader: status.leader,
            unknown: status.unknown,
            quorum: status.quorum,
            stale: status.stale,
            fresh: status.fresh,
            sessions: status.sessions,
            tenants: status.tenants,
            members: status.members,
            zone_links: status.zone_links,
            joint,
        }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct MemberChanged {
    pub member: String,
    pub id: u64,
    /// What the change has made of it.
    pub role: Membership,
    pub voters: Vec<String>,
    pub learners: Vec<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Membership {
    Learner,
    Voter,
    #[default]
    Removed,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Leader {
    pub leader: Option<String>,
}

#[cfg(test)]
mod tests {
    use serde_json::json;

    use super::*;

    #[test]
    fn only_a_member_that_answers_has_the_fields_of_its_health() {
        let silent = Member { id: 3, name: "c-3".into(), ..Member::default() };
        let expected = json!({"id": 3, "name": "c-3", "role": "unknown", "address": null, "http": null, "pid": null, "term": null,
            "applied": null, "lag": null, "reachable": false});
        assert_eq!(json!(silent), expected);

        let health = Health { version: "1".into(), ..Health::default() };
        let well = Member { reachable: true, health, ..silent.clone() };
        assert_eq!(json!(well).get("not_ready"), Some(&json!(null)));
        for member in [silent, well] {
            assert_eq!(serde_json::from_str::<Member>(&json!(member).to_string()).unwrap(), member);
        }
    }
}
