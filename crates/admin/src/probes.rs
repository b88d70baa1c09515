//! Probes that nodes send one another for `millctl doctor`.

use std::collections::BTreeSet;

use serde::{Deserialize, Serialize};

/// The names of a sender and of its receiver.
pub type Path = (String, String);

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeQuery {
    /// The nodes whose clock and certificate are wanted.
    pub nodes: Vec<String>,
    pub paths: Vec<Path>,
}

/// In the order of the query, with `None` for what could not be probed from this gateway.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ProbeResults {
    pub nodes: Vec<Option<NodeProbe>>,
    pub paths: Vec<Option<PathProbe>>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NodeProbe {
    /// The node's wall clock less the asker's.
    pub skew_ms: i64,
    /// How far that may be wrong.
    pub error_ms: i64,
    pub certificate_until_s: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "result", rename_all = "snake_case")]
pub enum PathProbe {
    ControlFailed { reason: String },
    DataFailed { reason: String },
    Passed { bytes_per_s: u64, sent_packets: u64, lost_packets: u64 },
}

impl PathProbe {
    pub const fn has_passed(&self) -> bool {
        matches!(self, Self::Passed { .. })
    }

    /// `None` too if the hosts were too busy to measure it.
    pub const fn bytes_per_s(&self) -> Option<u64> {
        if let Self::Passed { bytes_per_s: bytes_per_s @ 1.., .. } = self { Some(*bytes_per_s) } else { None }
    }
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct PassedPaths {
    pub passed: BTreeSet<Path>,
}
