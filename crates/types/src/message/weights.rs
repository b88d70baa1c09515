//! What a node that lacks its model asks coordinators and other nodes. It does so on links of their own ([`super::LinkPurpose`]).

use alloc::string::String;
use alloc::vec::Vec;

use rkyv::{Archive, Deserialize, Serialize};

use super::Role;
use crate::ids::Epoch;

/// In [`Frame::WeightsRead`](super::Frame::WeightsRead): the manifest, not a piece.
pub const WEIGHTS_MANIFEST: u32 = u32::MAX;

/// Asks a coordinator who has a model.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct WeightsQuery {
    /// Its served name. A coordinator with one model answers for that one, whatever the name.
    pub model: String,
    /// Takes or renews the claim to download it from the Hub, if no other node has that. Otherwise gives the claim up.
    pub claims: bool,
    /// The asker's `--zone`; empty for none.
    pub zone: String,
}

/// A coordinator's answer about a model that it serves.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct WeightsAnswer {
    /// Its served name.
    pub model: String,
    /// `weights` and `tokenizer` of the identity that requests are bound to; `None` while no node has supplied that.
    pub digests: Option<([u8; 32], [u8; 32])>,
    /// Members with that identity that offer their files.
    pub sources: Vec<WeightsSource>,
    /// Another node that has the claim.
    pub downloader: Option<String>,
}

/// A node that offers its model.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct WeightsSource {
    /// Its name.
    pub name: String,
    /// Its incarnation.
    pub epoch: Epoch,
    /// The role of its certificate.
    pub role: Role,
    /// Where it is dialed.
    pub address: String,
    /// Its [`NodeDetails::offers_model`](super::NodeDetails::offers_model).
    pub origin: String,
    /// It is in another zone than the asker.
    pub is_far: bool,
}

impl WeightsSource {
    /// One whose model has no Hugging Face id.
    #[must_use]
    pub const fn new(name: String, epoch: Epoch, role: Role, address: String) -> Self {
        Self { name, epoch, role, address, origin: String::new(), is_far: false }
    }
}
