//! What nodes and coordinators say about storage tiers and about fetching blocks by hash.

use alloc::string::String;
use alloc::vec::Vec;
use rkyv::with::Skip;
use rkyv::{Archive, Deserialize, Serialize};

use super::{Evict, Peer, Role};
use crate::identity::Owner;
use crate::ids::{AttemptId, BlockHash, Generation};
use crate::tier::Deleted;

/// Prompt tokens that were not computed, by where their KV came from.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Hits {
    /// The node's own pool.
    pub memory: u64,
    /// Its disk.
    pub disk: u64,
    /// Shared storage, by either path.
    pub shared: u64,
    /// Another node's pool or disk.
    pub peer: u64,
    /// The part of `shared` that the decode node read and forwarded.
    pub forwarded: u64,
}

impl Hits {
    /// Tokens by tier name. They add up to the cached tokens.
    #[must_use]
    pub const fn by_tier(&self) -> [(&'static str, u64); 4] {
        [("memory", self.memory), ("disk", self.disk), ("shared", self.shared), ("peer", self.peer)]
    }

    /// The same loads as part of `cached` tokens; the rest were in memory. A preempted sequence may have loaded more than it reused.
    #[must_use]
    pub fn within(mut self, cached: u64) -> Self {
        self.memory = cached;
        for loaded in [&mut self.disk, &mut self.shared, &mut self.peer] {
            *loaded = self.memory.min(*loaded);
            self.memory -= *loaded;
        }
        Self { forwarded: self.forwarded.min(self.shared), ..self }
    }

    /// Adds `other`.
    pub const fn add(&mut self, other: &Self) {
        self.memory = self.memory.saturating_add(other.memory);
        self.disk = self.disk.saturating_add(other.disk);
        self.shared = self.shared.saturating_add(other.shared);
        self.peer = self.peer.saturating_add(other.peer);
        self.forwarded = self.forwarded.saturating_add(other.forwarded);
    }
}

/// The state of one storage tier. Counters run from the start of the process.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct StoreLoad {
    /// Equal on all nodes that mount the same storage.
    pub id: u64,
    /// Whether it is in use.
    pub up: bool,
    /// Why it is down.
    pub error: String,
    /// Records. For shared storage: at the last sweep, plus this node's writes since.
    pub blocks: u64,
    /// Their size.
    pub bytes: u64,
    /// The configured size.
    pub bytes_max: u64,
    /// Blocks that clients asked this node to retain there.
    pub retained_blocks: u64,
    /// Bytes that loads wait for.
    pub queued_read_bytes: u64,
    /// Measured, or else the node's limit; 0 if unknown.
    pub read_bytes_per_s: u64,
    /// Counter.
    pub read_bytes: u64,
    /// Counter.
    pub written_bytes: u64,
    /// Counter: blocks that were not stored for lack of time or space.
    pub dropped_blocks: u64,
    /// Counter: records that failed verification, or were lost with their file.
    pub damaged_blocks: u64,
    /// Counter: I/O errors.
    pub errors: u64,
    /// Counters: records that this node deleted. Not sent.
    #[rkyv(with = Skip)]
    pub deleted: Deleted,
    /// Counter: writes that found the file system full. Not sent.
    #[rkyv(with = Skip)]
    pub full_writes: u64,
    /// Blocks that wait for their write. Not sent.
    #[rkyv(with = Skip)]
    pub unwritten_blocks: u64,
    /// The measured write rate; 0 if unknown. Not sent.
    #[rkyv(with = Skip)]
    pub write_bytes_per_s: u64,
    /// Counter: files that were found corrupt, cut, missing or unreadable. Not sent.
    #[rkyv(with = Skip)]
    pub damaged_files: u64,
    /// Drives that cannot be used now. Not sent.
    #[rkyv(with = Skip)]
    pub lost_drives: u32,
}

/// A node's tiers. A node that reports them can also fetch and serve blocks.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct TierLoad {
    /// Its disk.
    pub disk: Option<StoreLoad>,
    /// Its shared storage.
    pub shared: Option<StoreLoad>,
    /// Whether it reads shared storage for prefill nodes.
    pub forwards: bool,
    /// Blocks that clients asked to retain in its pool.
    pub retained_blocks: u64,
    /// Counter: hits of the prompts that it computed.
    pub hits: Hits,
    /// Counter: blocks that it sent to nodes that fetched them.
    pub served_blocks: u64,
}

impl TierLoad {
    /// Its storage tiers by name.
    pub fn stores(&self) -> impl Iterator<Item = (&'static str, &StoreLoad)> {
        [("disk", &self.disk), ("shared", &self.shared)].into_iter().filter_map(|(name, store)| Some((name, store.as_ref()?)))
    }
}

/// The time in which a node had no prompt to compute while its sequences loaded, by what they waited for.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct LoadWaits {
    /// Its own storage, or that of the node that it fetched from.
    pub storage_us: u64,
    /// The link from that node.
    pub link_us: u64,
}

impl LoadWaits {
    /// Both times.
    #[must_use]
    pub const fn new(storage_us: u64, link_us: u64) -> Self {
        Self { storage_us, link_us }
    }
}

/// A node that another one may dial.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Source {
    /// Who and where.
    pub peer: Peer,
    /// The role in its certificate.
    pub role: Role,
}

impl Source {
    /// A node and its role.
    #[must_use]
    pub const fn new(peer: Peer, role: Role) -> Self {
        Self { peer, role }
    }
}

/// The router's advice on where the prefill node gets the blocks that it lacks.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Reads {
    /// A node that holds this many leading blocks.
    pub holder: Option<(Source, u32)>,
    /// The share of the blocks on shared storage that the decode node reads and forwards.
    pub decode_percent: u8,
    /// If the holder cannot be reached, the node fails the attempt as [`FetchFailed`](super::FailKind::FetchFailed)
    /// instead of computing its blocks.
    pub may_return: bool,
    /// The holder's time to compute a token of those blocks, for a node that has not measured its own; 0 if it is not known.
    pub compute_ns_per_token: u64,
    /// The prefill node asks the holder before it reads its own disk, which is slower.
    pub prefill_skips_disk: bool,
    /// The decode node takes in the KV transfer what its slower disk has too.
    pub decode_skips_disk: bool,
}

/// Asks a node for blocks `from..` of a chain. They arrive as KV streams that name `id` and `generation`.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Fetch {
    /// Never used twice.
    pub id: AttemptId,
    /// Of the asker's gate.
    pub generation: Generation,
    /// The chain's tenant.
    pub owner: Owner,
    /// The chain, from its first block.
    pub names: Vec<BlockHash>,
    /// The first block that is wanted.
    pub from: u32,
    /// The asker found the chain on shared storage: read it there.
    pub shared: bool,
}

/// A draining node invites its successor to fetch a chain.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct Offer {
    /// The chain's tenant.
    pub owner: Owner,
    /// The chain, from its first block.
    pub names: Vec<BlockHash>,
    /// How much longer it is retained.
    pub keep_us: u64,
}

impl Offer {
    /// See the fields.
    #[must_use]
    pub const fn new(owner: Owner, names: Vec<BlockHash>, keep_us: u64) -> Self {
        Self { owner, names, keep_us }
    }
}

/// What the log says about storage tiers.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct StoragePolicy {
    /// Log index of its last change.
    pub index: u64,
    /// Bytes of each tier, for the tenants that do not have the node's default.
    pub quotas: Vec<(Owner, u64)>,
    /// The evictions that this incarnation has not carried out, by log index. The link's earlier frames are not repeated.
    pub evictions: Vec<(u64, Evict)>,
}

impl StoragePolicy {
    /// See the fields.
    #[must_use]
    pub const fn new(index: u64, quotas: Vec<(Owner, u64)>, evictions: Vec<(u64, Evict)>) -> Self {
        Self { index, quotas, evictions }
    }
}
