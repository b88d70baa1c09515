//! What `millctl doctor` has nodes measure: the path to another node, their clock, and the time of their steps.

use alloc::string::String;

use rkyv::{Archive, Deserialize, Serialize};

use super::Role;

/// A node ends a probe within this time.
pub const PROBE_MS_MAX: u64 = 8_000;
/// The most entries of [`NodeDetails::recent_steps`](super::NodeDetails::recent_steps) that are sent or read.
pub const RECENT_STEPS_MAX: usize = 24;

/// A coordinator asks a node for a [`ProbeReport`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProbeOrder {
    /// Correlates the report.
    pub id: u64,
    /// Without one, the node reports only on itself.
    pub target: Option<ProbeTarget>,
}

/// A member, as the log has it.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProbeTarget {
    pub name: String,
    pub role: Role,
    pub address: String,
}

/// A node's answer to a [`ProbeOrder`].
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub struct ProbeReport {
    pub id: u64,
    /// The node's wall clock since 1970. It is only shown to operators.
    pub wall_ms: u64,
    /// When the certificate that the node shows now expires, since 1970.
    pub certificate_until_s: Option<u64>,
    /// `None` if the order had no target, or one of the two nodes had too many probes running.
    pub path: Option<PathProbe>,
}

/// What a probe found of the path to its target.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, PartialEq, Eq)]
pub enum PathProbe {
    /// The control connection failed, for this reason.
    ControlFailed(String),
    /// The data connection failed, for this reason.
    DataFailed(String),
    /// Both ports work. The rate is that of the data connection, and the packets are those of the control connection.
    Passed { bytes_per_s: u64, sent_packets: u64, lost_packets: u64 },
}

/// The fastest of a node's last steps of about one size.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RecentStep {
    /// Rows that decode one token.
    pub sequences: u64,
    /// The sum of their contexts.
    pub context_tokens: u64,
    pub prompt_tokens: u64,
    /// Each prompt token with every token before it.
    pub prompt_pairs: u64,
    pub elapsed_us: u64,
}
