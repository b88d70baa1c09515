//! What tenants have used, summed from the Raft log.

use serde::{Deserialize, Serialize};

/// The columns by which rows can be summed.
pub const COLUMNS: [&str; 5] = ["day", "tenant", "key", "model", "tier"];

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageQuery {
    /// Includes the deleted tenants of this name.
    pub tenant: Option<String>,
    pub model: Option<String>,
    /// Days in UTC, both included.
    pub since: Option<String>,
    pub until: Option<String>,
    /// Some of [`COLUMNS`]; all if there is none.
    pub by: Vec<String>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Usage {
    pub since: String,
    pub until: String,
    pub rows: Vec<UsageRow>,
    /// The gateways whose latest usage may be missing. Absent if none was asked to report.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub unreported_gateways: Option<Vec<String>>,
}

/// A column is absent unless the rows are summed by it, and null if it has no value, as the key of a request without one.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct UsageRow {
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub day: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub tenant: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub key: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub model: Option<Option<String>>,
    #[serde(skip_serializing_if = "Option::is_none", deserialize_with = "crate::fields::present")]
    pub tier: Option<Option<String>>,
    pub requests: u64,
    pub uncached_tokens: u64,
    pub cached_tokens: u64,
    pub output_tokens: u64,
    pub engine_us: u64,
    pub disk_kv_gib_hours: f64,
    pub shared_kv_gib_hours: f64,
    pub refused: u64,
    pub late: u64,
}

impl UsageRow {
    /// Its value in each of [`COLUMNS`].
    pub fn names(&self) -> [Option<&str>; 5] {
        [&self.day, &self.tenant, &self.key, &self.model, &self.tier].map(|name| name.as_ref()?.as_deref())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_null_column_and_an_absent_one_stay_apart() {
        let row: UsageRow = serde_json::from_str(r#"{"tenant": "acme", "key": null}"#).unwrap();
        assert!(serde_json::to_string(&row).unwrap().starts_with(r#"{"tenant":"acme","key":null,"requests":0"#));
    }
}
