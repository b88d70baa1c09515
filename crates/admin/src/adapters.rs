//! LoRA adapters.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum AdapterRequest {
    /// Those that one tenant can use, or all. [`AdapterList`].
    List { tenant: Option<String> },
    /// [`Adapter`].
    Add(NewAdapter),
    /// [`AdapterRemoved`].
    Remove { name: String, tenant: Option<String> },
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct NewAdapter {
    pub name: String,
    /// A directory, or a Hugging Face id.
    pub path: String,
    /// `None` offers it to all tenants.
    pub tenant: Option<String>,
    /// Its base model, if the cluster serves several.
    pub model: Option<String>,
    pub replace: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AdapterList {
    pub adapters: Vec<Adapter>,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Adapter {
    pub name: String,
    pub tenant: Option<String>,
    pub model: String,
    pub source: String,
    pub digest: String,
    /// Only in a list, as the next two.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub origin: Option<Origin>,
    /// The nodes that have it in memory.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub loaded_on: Option<Vec<String>>,
    /// The nodes that have no copy of its files.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub missing_on: Option<Vec<String>>,
    #[serde(skip_serializing_if = "Option::is_none")]
    pub warning: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Origin {
    /// The nodes' `--lora-modules`.
    Flag,
    /// The Raft log.
    #[default]
    Millctl,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct AdapterRemoved {
    pub name: String,
    pub tenant: Option<String>,
    pub removed: bool,
}
