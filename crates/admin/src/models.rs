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
    /// Whether it was trained to embed or to rerank.
    pub is_pooling: bool,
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

/// Changes of the served models.
#[derive(Clone, Debug, PartialEq, Serialize, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub enum ModelsRequest {
    /// [`ModelChanges`].
    List,
    /// A piece of a model's packed files, in Base64. The response is null.
    Upload { files: String, offset: u64, bytes: String },
    /// Serves a model whose files are uploaded. The response is the model with all its options.
    Add(AddedModel),
    /// [`ModelRemoved`].
    Remove { name: String, dry_run: bool },
    /// Serves the removed models of the coordinators' command lines again. The response has their names.
    Restore,
}

/// A model that is added at run time. An option that is left out takes the coordinator's flag.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct AddedModel {
    pub name: String,
    /// The digest of its packed files.
    pub files: String,
    /// Where a node finds the weights: a Hugging Face id, or a path on the machine that added it.
    pub source: String,
    pub dtype: Option<String>,
    pub kv_dtype: Option<String>,
    pub block_tokens: Option<u16>,
    pub max_model_len: Option<u32>,
    pub chat_template: Option<String>,
    /// In a response, the context length that the gateway serves.
    pub context_tokens: Option<usize>,
    /// `millctl serve` runs a node for it.
    pub has_local_node: bool,
}

/// How the served models differ from those on the coordinators' command lines.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelChanges {
    /// Without their chat templates.
    pub added: Vec<AddedModel>,
    pub removed: Vec<String>,
}

/// What the removal of a model deletes, and the nodes that it leaves without work.
#[derive(Clone, Debug, Default, PartialEq, Serialize, Deserialize)]
#[serde(default)]
pub struct ModelRemoved {
    pub model: String,
    pub dry_run: bool,
    /// The bytes of its config and tokenizer in the Raft log.
    pub files_bytes: u64,
    pub adapters: Vec<String>,
    pub nodes: Vec<String>,
    /// The coordinators' command lines still name it.
    pub on_command_line: bool,
}
