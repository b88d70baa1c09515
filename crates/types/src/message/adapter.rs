//! A LoRA adapter as a request names it.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use super::WeightsSource;

/// Digest of an adapter's files. Nodes cache adapters by it, and it enters the block hashes.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct AdapterDigest(pub [u8; 32]);

/// An adapter, and where a node that lacks it finds it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct Adapter {
    /// What clients put in `model`.
    pub name: String,
    /// A PEFT directory or a Hugging Face id.
    pub source: String,
    /// A node refuses files that have another digest.
    pub digest: AdapterDigest,
}

/// The adapters that were added to a node's model at run time. It alone decides which copies a node makes and deletes.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AdapterList {
    /// The log index that the coordinator has applied. 0 says that it has yet to catch up, and that its list will follow.
    pub index: u64,
    /// A log index at or after the last change of any adapter.
    pub changed_at: u64,
    pub adapters: Vec<Adapter>,
    /// The adapters that were removed since the last list on this link, whose copies and KV can go. They are named because a
    /// folder of copies may serve other models and clusters too. One that is also in `adapters` has been added again.
    pub removed: Vec<AdapterDigest>,
    /// The other nodes that may have copies.
    pub peers: Vec<WeightsSource>,
}

/// How far a node has followed its [`AdapterList`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct CopyReport {
    /// [`AdapterList::changed_at`] of its newest list.
    pub changed_at: u64,
    /// The adapters of that list which it has yet to try.
    pub pending: Vec<AdapterDigest>,
    /// Those that it has tried, and of which it has no copy.
    pub failures: Vec<CopyFailure>,
}

/// Why a node has no copy of an adapter.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct CopyFailure {
    pub digest: AdapterDigest,
    /// The node can read the adapter's own directory, and serves it from there.
    pub is_readable: bool,
    /// For operators; it may contain paths.
    pub reason: String,
}

impl CopyReport {
    /// The adapters that the node cannot serve.
    pub fn missing(&self) -> impl Iterator<Item = AdapterDigest> {
        self.failures.iter().filter(|failure| !failure.is_readable).map(|failure| failure.digest)
    }
}

/// What `vllm:lora_requests_info` reports of a node.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AdapterLoad {
    /// Adapters that it can hold.
    pub capacity: u32,
    /// Names of those with running requests, sorted.
    pub running: Vec<String>,
    /// Names of those with waiting requests, sorted.
    pub waiting: Vec<String>,
}

impl Adapter {
    /// An adapter whose files have been read.
    #[must_use]
    pub const fn new(name: String, source: String, digest: AdapterDigest) -> Self {
        Self { name, source, digest }
    }

    /// The salt at the root of a request's block hashes, from the client's `cache_salt`. It is not UTF-8, so no client can choose it
    /// for a request to the base model.
    #[must_use]
    pub fn salt(&self, cache_salt: &[u8]) -> Vec<u8> {
        let digest = blake3::Hasher::new().update(b"millrace adapter v1").update(&self.digest.0).update(cache_salt).finalize();
        [&[0xff][..], digest.as_bytes()].concat()
    }
}
