//! The cluster's traffic as a trace of hashes, for `millctl cache record`.

use serde::{Deserialize, Serialize};

/// Asks for the requests that have ended since this recorder's last poll. The first poll starts the recording.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TracePoll {
    pub recorder: u64,
    /// Ends the recording.
    pub last: bool,
    pub model: Option<String>,
    pub tenant: Option<String>,
    /// Only of the gateway that is asked.
    pub here: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceRows {
    pub now_ms: u64,
    pub rows: Vec<TraceRow>,
    /// The requests for which a gateway had no space.
    pub dropped: u64,
    /// The model of the rows, and the requests that were left out for being another model's.
    pub model: String,
    pub of_other_models: u64,
    /// The gateways that did not answer.
    pub missing: Vec<String>,
}

/// A line of a Mooncake trace, but with Unix time.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct TraceRow {
    pub timestamp: u64,
    pub duration_ms: u64,
    pub input_length: u32,
    /// `None` if it was refused, has failed, or has not ended.
    pub output_length: Option<u32>,
    pub max_tokens: u32,
    pub tenant: String,
    /// Its client says that it has sent this request before.
    pub is_retry: bool,
    pub hash_ids: Vec<u64>,
    pub fine_blocks: Vec<BlockRun>,
    pub cached_tokens: u32,
    /// Tells the sessions of all tenants apart. The recorder writes a serial number in its place.
    pub session: Option<u64>,
}

/// Consecutive blocks of one size. The last block of a prompt may be partial.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
pub struct BlockRun {
    /// The tokens of each block.
    pub block_size: u32,
    pub hash_ids: Vec<u64>,
}
