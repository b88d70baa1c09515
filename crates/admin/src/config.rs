//! The cluster's settings. A value is a JSON number, or a boolean for a switch.

use std::collections::BTreeMap;

use serde::{Deserialize, Serialize};
use serde_json::Value;

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum ConfigRequest {
    /// One setting, or all. [`Settings`].
    Get { key: Option<String> },
    /// [`Changes`].
    Set {
        /// Each key with its value as text, or `None` for its default.
        set: BTreeMap<String, Option<String>>,
        /// Only if the settings have this version.
        if_version: Option<u64>,
        #[serde(default)]
        dry_run: bool,
    },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Settings {
    pub version: u64,
    pub settings: Vec<Setting>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Setting {
    pub key: String,
    pub value: Value,
    pub default: Value,
    /// Whether the value differs from the default.
    pub changed: bool,
    pub min: u64,
    pub max: u64,
    pub unit: String,
    pub doc: String,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Changes {
    pub version: u64,
    pub dry_run: bool,
    pub changes: Vec<SettingChange>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct SettingChange {
    pub key: String,
    pub old: Value,
    pub new: Value,
}
