//! The served models, and the weights that their nodes have loaded.

use serde::{Deserialize, Serialize};

#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelId {
    pub name: String,
    /// The digest of all that must be equal on its nodes.
    pub fingerprint: String,
}

/// One model of one coordinator.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Model {
    pub name: String,
    /// That of new requests; `None` while a coordinator without the weights has no node to take it from.
    pub fingerprint: Option<String>,
    pub weights: Weights,
    /// Whether it has a usable node.
    pub ready: bool,
    /// Its usable nodes of each kind.
    pub prefill: usize,
    pub decode: usize,
    pub loaded_weights: Vec<LoadedWeights>,
    pub pools: Option<Pools>,
    /// The attempts that ran aggregated under `--route split`.
    pub route_fallbacks: u64,
    pub last_route_fallback: Option<LastFallback>,
    pub takes_images: bool,
}

#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LastFallback {
    pub reason: String,
    pub ago_ms: u64,
}

/// One set of a model's weights.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct LoadedWeights {
    pub model: String,
    pub fingerprint: String,
    pub nodes: Vec<String>,
    pub state: WeightsState,
    /// Why these serve, if there is an alternative.
    pub cause: Option<String>,
    /// The coordinator has them, or follows the rollout of their nodes.
    pub ordered: bool,
    /// They stand by, and have as many nodes as the serving weights in every role but this one.
    pub awaited_role: Option<String>,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum WeightsState {
    #[default]
    Serving,
    Standby,
}

#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pools {
    pub prefill: Pool,
    pub decode: Pool,
}

/// The nodes that have one role now.
#[derive(Clone, Copy, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Pool {
    pub nodes: usize,
    /// The role's work, in nodes.
    #[serde(deserialize_with = "crate::fields::float")]
    pub demand: f64,
    pub recommended: u32,
    pub needed_for_sessions: u32,
}

/// The weights that serve after a switch.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct Switched {
    pub model: String,
    pub fingerprint: String,
    /// The fingerprint that served before.
    pub previous: Option<String>,
    pub nodes: Vec<String>,
}

/// Where a coordinator gets the digest of a model's weights.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(rename_all = "snake_case")]
pub enum Weights {
    /// From its own copy of the files.
    #[default]
    Local,
    /// From the nodes that serve the model's name.
    Nodes,
}
