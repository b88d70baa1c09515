//! The jobs of the Batch APIs, as operators see them.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchesQuery {
    pub tenant: Option<String>,
    /// The newest so many.
    pub limit: usize,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct BatchList {
    /// Newest first.
    pub batches: Vec<Batch>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Batch {
    pub id: String,
    pub tenant: String,
    pub endpoint: String,
    /// As OpenAI names it, also for one of Anthropic's API.
    pub status: String,
    /// Seconds since 1970.
    pub created_at: u64,
    /// Its lines, and those that have a result.
    pub total: u32,
    pub completed: u32,
    pub failed: u32,
}
