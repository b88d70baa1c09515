//! The whole cluster, as far as the replica that answers can know it.

use serde::{Deserialize, Serialize};

use crate::members::Member;
use crate::models::Model;
use crate::nodes::Node;
use crate::sessions::Sessions;
use crate::tenants::TenantShare;

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Status {
    pub cluster: String,
    /// The first model's name.
    pub model: String,
    pub models: Vec<Model>,
    pub cluster_version: u8,
    pub answered_by: String,
    /// The leader's name.
    pub leader: Option<String>,
    /// What the replica cannot know now, in words.
    pub unknown: Vec<String>,
    /// Whether most voters follow the leader.
    pub quorum: bool,
    /// Whether the figures may be old.
    pub stale: bool,
    /// Whether they come from a linearizable read.
    #[serde(default, skip_serializing_if = "std::ops::Not::not")]
    pub fresh: bool,
    pub sessions: Vec<Sessions>,
    /// Those with the most engine time come first.
    pub tenants: Vec<TenantShare>,
    pub members: Vec<Member>,
    pub nodes: Vec<Node>,
    pub zone_links: Vec<ZoneLink>,
}

/// One direction between two zones.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ZoneLink {
    /// `None` is the zone of the nodes that name none.
    pub from: Option<String>,
    pub to: Option<String>,
    /// `None` until enough KV has crossed.
    pub bytes_per_s: Option<u64>,
    pub rtt_us: Option<u64>,
    pub sent_bytes: u64,
    /// `open`, `capped` or `failed`.
    pub state: String,
}
