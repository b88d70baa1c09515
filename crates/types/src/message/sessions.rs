//! What gateways and nodes tell each other about agent sessions and the cache that holds them.
//!
//! A gateway names the session of a turn in its assignment. The node reports that turn to every gateway, so all of them know the
//! cluster's sessions, whichever served them. A node also relays the turns that still wait at a gateway.

use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use crate::identity::Owner;
use crate::ids::{BlockHash, RequestId};

/// A session as of one of its turns.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct SessionTurn {
    /// The session's number in the cluster.
    pub session: u64,
    /// The turns before this one.
    pub turn: u32,
    /// A hash of the client's session id, or 0.
    pub client_id: u64,
    /// The blocks by which the next turn is recognised, each with the length of the prefix that it ends.
    pub marks: Vec<(BlockHash, u32)>,
    /// The last block that was cached when the session was first seen.
    pub root: Option<BlockHash>,
    /// Leading blocks that the session shares with others, such as a system prompt.
    pub shared_blocks: u32,
    /// The prompt's blocks after those.
    pub own_blocks: u32,
    /// How long the session stays in the working set after this turn.
    pub keep_s: u32,
    /// Whether a further turn is expected. Otherwise the request is taken for a one-shot request, which is not in the working set.
    pub is_continued: bool,
}

/// A turn that a node runs or has run.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct SessionReport {
    /// The session's tenant.
    pub owner: Owner,
    /// The turn, as its gateway described it.
    pub turn: SessionTurn,
    /// The time since the turn ended; `None` while it runs.
    pub idle_us: Option<u64>,
}

impl SessionReport {
    /// A report of `turn`.
    #[must_use]
    pub const fn new(owner: Owner, turn: SessionTurn, idle_us: Option<u64>) -> Self {
        Self { owner, turn, idle_us }
    }
}

/// A history's place among those of its tenant. When the caches cannot hold all, they hold the lowest ranks.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct SessionRank {
    /// The priority of its last request.
    pub priority: i32,
    /// The history has no room in the caches: its turn waits, or runs on spare compute.
    pub is_outside: bool,
    /// When its session began, by a Lamport clock that the gateways share. One that has waited its turn has the negated time of that.
    pub began: i64,
}

/// A turn that no node has been given.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct QueuedTurn {
    /// The turn. It is idle if it was refused or cancelled.
    pub report: SessionReport,
    pub rank: SessionRank,
    /// The turn waits for room in the caches, and not only for a node.
    pub is_held: bool,
    /// How long it has waited, over all its tries.
    pub waited_us: u64,
}

/// How full a node's cache is. The cache is the larger of its pool and its disk.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct CacheLoad {
    /// The blocks that the cache holds, without pinned ones.
    pub capacity_blocks: u64,
    /// The blocks that the pool alone holds.
    pub memory_blocks: u64,
    /// The blocks of the node's running sessions and of those that are expected back.
    pub working_set_blocks: u64,
    /// The blocks that the cache can take without evicting a history.
    pub spare_blocks: u64,
    /// How long the history that would be evicted next has been idle.
    pub eviction_age_us: u64,
}

/// The part of a node's report that is about its cache.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CacheUse {
    /// The node's cache.
    pub load: CacheLoad,
    /// The blocks that the node's shared storage holds; 0 without any.
    pub shared_capacity_blocks: u64,
    /// The turns that have begun or ended since the last frame on this link. Running turns are repeated.
    pub sessions: Vec<SessionReport>,
    /// The drives that are lost now, and the last few files that were found damaged.
    pub storage_faults: Vec<super::StorageFault>,
    /// The blocks that have left the node's cache since the last frame.
    pub losses: super::LossReport,
    /// The rank of each of `sessions`.
    pub session_ranks: Vec<SessionRank>,
    /// The request of each of `sessions`, unless a drain has passed its history on.
    pub session_requests: Vec<Option<RequestId>>,
    /// The turns that gateways have reported as waiting since the last report.
    pub queued_turns: Vec<QueuedTurn>,
    /// Set during a drain. The gateway answers with [`Frame::Successors`](super::Frame::Successors).
    pub drain: Option<super::DrainProgress>,
    /// What the node has lately computed and sent.
    pub traffic: Option<super::NodeTraffic>,
}

impl CacheUse {
    /// The longest time between two reports of a running turn.
    pub const REPEAT_US: u64 = 4_000_000;
    /// The most turns in one list of a frame.
    pub const TURNS_MAX: usize = 256;
}
