//! Saving the replicated state. A replica keeps one point in time and hands it out in pieces, since it does not fit a response.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum SnapshotRequest {
    /// Keeps the state as it is now. [`Opened`].
    Open,
    /// [`Piece`].
    Read { id: u64, offset: u64 },
    /// Forgets it. The response is null.
    Close { id: u64 },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Opened {
    pub id: u64,
    pub cluster: String,
    pub replica: String,
    /// The last log entry in the state.
    pub applied: u64,
    /// Whether a quorum has vouched for it.
    pub fresh: bool,
    pub bytes: u64,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Piece {
    /// In hexadecimal.
    pub data: String,
}
