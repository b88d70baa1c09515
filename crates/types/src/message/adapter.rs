//! A LoRA adapter as a request names it.

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use super::{Hello, WeightsSource};
use crate::ids::{Epoch, NodeId};

/// The node number in the greeting of a link that is only for adapters' copies. No member has it.
const SEEKS_ADAPTERS: NodeId = NodeId(u32::MAX - 2);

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

/// What became of an order to copy an adapter's files. The reasons are for operators, and may contain paths.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum AdapterCopy {
    /// The node no longer needs the adapter's directory.
    Kept,
    /// The node can read the directory, but has no place for a copy.
    NotKept(String),
    /// The node cannot read the directory, or found other files in it.
    Unreadable(String),
}

/// The adapters that were added to a node's model at run time.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct AdapterList {
    /// The log index that the coordinator has applied. 0 says that it has yet to catch up, and that its list will follow.
    pub index: u64,
    pub adapters: Vec<Adapter>,
    /// The other nodes that may have copies.
    pub peers: Vec<WeightsSource>,
}

impl Hello {
    /// The greeting of a link that is only for adapters' copies.
    #[must_use]
    pub fn for_adapters(&self) -> Self {
        Self { node: SEEKS_ADAPTERS, epoch: Epoch(0), model: None, ..self.clone() }
    }

    /// Whether it is such a greeting.
    #[must_use]
    pub fn is_for_adapters(&self) -> bool {
        (self.node, self.epoch) == (SEEKS_ADAPTERS, Epoch(0))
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
