//! Zone names, and what a node has measured of the paths to its peers.

use alloc::format;
use alloc::string::String;

use rkyv::{Archive, Deserialize, Serialize};

/// The length of a Kubernetes label's value.
const ZONE_BYTES_MAX: usize = 63;

/// The KV that a node has sent to one peer since its last report.
#[derive(Archive, Serialize, Deserialize, Clone, Debug, Default, PartialEq, Eq)]
pub struct PathSample {
    /// The receiver's name.
    pub peer: String,
    /// Acknowledged bytes.
    pub bytes: u64,
    /// The time that they took, without round trips and idle time.
    pub busy_us: u64,
    /// The path's shortest round trip.
    pub rtt_us: u64,
}

/// A zone's name, as a Kubernetes label may have it. The empty name is the zone of the nodes that name none.
///
/// # Errors
/// It is too long, or has other characters.
pub fn parse_zone(text: &str) -> Result<String, String> {
    let is_valid = text.len() <= ZONE_BYTES_MAX && text.bytes().all(|byte| byte.is_ascii_alphanumeric() || b"-_.".contains(&byte));
    if is_valid { Ok(text.into()) } else { Err(format!("expected at most {ZONE_BYTES_MAX} letters, digits, '-', '_' or '.'")) }
}
