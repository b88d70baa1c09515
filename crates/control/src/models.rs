//! The models that a coordinator serves, which nodes belong to each, and which weights a new request is bound to.
//!
//! A request runs on the [`Gateway`] that [`Gateway::bind`] returns, which sees only the nodes of one fingerprint. Block hashes are
//! rooted in that fingerprint, so models share no entry of the KV index. See `docs/models.md`.

pub(crate) mod answers;
pub mod choice;
mod list;
mod rollout;
mod watch;

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64};
use std::time::Instant;

use millrace_cluster::cluster::weights::ModelKey;
use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::engine::TOKENIZER_PARTS;
use millrace_types::identity::Fingerprint;
use millrace_types::layout::{KvLayout, Windows};
use millrace_types::message::ModelIdentity;
use parking_lot::Mutex;
use serde::{Deserialize, Serialize};

pub use self::list::Models;
use crate::asked::AskedPrefixes;
use crate::fallback::Fallbacks;
use crate::gateway::Gateway;
use crate::history::BlockSize;

/// Where a coordinator gets the digest of a model's weights.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "snake_case")]
pub enum Weights {
    /// From its own copy of the files.
    Local,
    /// From the nodes that serve the model's name.
    Nodes,
}

/// A model that this coordinator serves, or has served.
pub struct Served {
    /// With [`Weights::Nodes`], `weights` holds the digest of the config alone.
    pub declared: ModelIdentity,
    /// The source of the weights' digest.
    pub weights: Weights,
    /// Prefix counts for operators.
    pub asked: AskedPrefixes,
    /// Placements so far, for round-robin routing.
    pub(crate) turns: AtomicU64,
    pub(crate) dispatcher: Mutex<crate::dispatcher::Dispatcher>,
    pub(crate) fallbacks: Mutex<Fallbacks>,
    pub(crate) answers: answers::Answers,
    pub(crate) splitter: Mutex<crate::route::split::Splitter>,
    pub(crate) io_waits: Mutex<crate::io_waits::IoWaits>,
    pub(crate) standby: Mutex<crate::standby::Standby>,
    watch: Mutex<watch::Watch>,
    /// The digest of the config alone. Without it, only nodes with the declared weights are accepted.
    config: Option<[u8; 32]>,
    tokenizer_content: Option<[u8; 32]>,
    tokenizer_parts: Option<[u8; 32]>,
    key: ModelKey,
    alias: Option<String>,
    other_names: Vec<String>,
    windows: Option<Windows>,
    is_removed: AtomicBool,
}

impl Served {
    /// A model that has had no request yet.
    pub fn new(declared: ModelIdentity, weights: Weights) -> Self {
        Self {
            config: (weights == Weights::Nodes).then_some(declared.weights),
            tokenizer_content: None,
            tokenizer_parts: None,
            key: ModelKey { name: declared.name.clone(), shape: shape(&declared, declared.weights) },
            declared,
            weights,
            asked: AskedPrefixes::default(),
            turns: AtomicU64::new(0),
            dispatcher: Mutex::default(),
            fallbacks: Mutex::default(),
            answers: answers::Answers::default(),
            splitter: Mutex::default(),
            io_waits: Mutex::default(),
            standby: Mutex::default(),
            watch: Mutex::default(),
            alias: None,
            other_names: Vec::new(),
            windows: None,
            is_removed: AtomicBool::new(false),
        }
    }

    /// The same model, which also accepts nodes with other weights for this `config`, and with the same tokenizer in other files.
    #[must_use]
    pub fn with_digests(mut self, config: [u8; 32], tokenizer_content: Option<[u8; 32]>) -> Self {
        self.key.shape = shape(&self.declared, config);
        Self { config: Some(config), tokenizer_content, ..self }
    }

    /// The same model, whose refusals name the part of a tokenizer that differs.
    #[must_use]
    pub fn with_tokenizer_parts(self, tokenizer_parts: Option<[u8; 32]>) -> Self {
        Self { tokenizer_parts, ..self }
    }

    /// The same model with a second name, which requests and nodes may use but which is not listed.
    #[must_use]
    pub fn with_alias(self, alias: Option<String>) -> Self {
        Self { alias, ..self }
    }

    /// The same model with more names, which are listed too. Responses carry [`Self::name`].
    #[must_use]
    pub fn with_other_names(self, other_names: Vec<String>) -> Self {
        Self { other_names, ..self }
    }

    /// The same model with sliding windows or recurrent states.
    #[must_use]
    pub fn with_windows(self, windows: Option<Windows>) -> Self {
        Self { windows, ..self }
    }

    /// The size of a block that a node of this `layout` caches.
    #[must_use]
    pub fn cached_block(&self, layout: &KvLayout) -> BlockSize {
        BlockSize::new(layout, self.windows.as_ref())
    }

    /// The mean bytes of a block when a prompt of so many tokens is read or sent. Only its last blocks have windows or a state.
    pub(crate) fn moved_block_bytes(&self, tokens: usize) -> u64 {
        let layout = &self.declared.layout;
        let Some(windows) = self.windows.as_ref().filter(|_| tokens > 0) else { return layout.block_bytes() as u64 };
        (windows.sequence_pages(tokens) * layout.cell_bytes()).div_ceil(layout.blocks(tokens)) as u64
    }

    /// The names that `/v1/models` lists.
    pub fn listed_names(&self) -> impl Iterator<Item = &str> {
        std::iter::once(self.name()).chain(self.other_names.iter().map(String::as_str))
    }

    /// Its requests that ran aggregated under `--route split`.
    pub fn fallbacks(&self) -> Fallbacks {
        self.fallbacks.lock().clone()
    }

    fn is_called(&self, name: &str) -> bool {
        self.listed_names().any(|listed| listed == name) || self.alias.as_deref() == Some(name)
    }

    /// The name that clients use.
    pub fn name(&self) -> &str {
        &self.declared.name
    }

    /// Whether a node has this model's files, or other weights that it can be switched to.
    pub(crate) fn accepts(&self, offer: &Offer) -> bool {
        if self.own_files().is_some_and(|own| own.fingerprint().0 == offer.fingerprint) {
            return true;
        }
        let is_equal = self.config.is_some() && offer.weightless == Offer::new(&self.declared, self.config).weightless;
        let is_saved_anew = offer.shape == Some(self.key.shape) && self.has_tokenizer_content(offer.tokenizer_content);
        self.is_called(&offer.name) && (is_equal || is_saved_anew)
    }

    fn has_tokenizer_content(&self, content: Option<[u8; 32]>) -> bool {
        content.is_some() && content == self.tokenizer_content
    }

    /// The model in this coordinator's files, if they have weights.
    fn own_files(&self) -> Option<&ModelIdentity> {
        (self.weights == Weights::Local).then_some(&self.declared)
    }
}

/// The model of a joining node. Coordinators ask one another about it as JSON.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub struct Offer {
    name: String,
    fingerprint: [u8; 32],
    /// The fingerprint with the config's digest in place of the weights'.
    weightless: Option<[u8; 32]>,
    /// See [`ModelKey::shape`].
    shape: Option<[u8; 32]>,
    tokenizer_content: Option<[u8; 32]>,
    #[serde(skip)]
    tokenizer_parts: Option<[u8; 32]>,
}

impl Offer {
    /// `config` is the digest that the node reported on its link.
    pub fn new(model: &ModelIdentity, config: Option<[u8; 32]>) -> Self {
        let weightless = config.map(|weights| ModelIdentity { weights, ..model.clone() }.fingerprint().0);
        let shape = config.map(|config| shape(model, config));
        let fingerprint = model.fingerprint().0;
        Self { name: model.name.clone(), fingerprint, weightless, shape, tokenizer_content: None, tokenizer_parts: None }
    }

    pub(crate) fn with_tokenizer(self, tokenizer_content: Option<[u8; 32]>, tokenizer_parts: Option<[u8; 32]>) -> Self {
        Self { tokenizer_content, tokenizer_parts, ..self }
    }
}

impl Models {
    /// The model under which a node may join here.
    pub fn accepting(&self, offer: &Offer) -> Option<&Arc<Served>> {
        match self.named(&offer.name) {
            Some(served) => served.accepts(offer).then_some(served),
            None => self.iter().find(|served| served.accepts(offer)),
        }
    }

    /// Why [`Self::accepting`] found no model for a node.
    pub(crate) fn mismatch(&self, model: &ModelIdentity, offer: &Offer, config: Option<[u8; 32]>) -> String {
        let name = &model.name;
        let only = Some(self.first()).filter(|first| self.iter().count() == 1 && first.weights == Weights::Local);
        let Some(served) = self.named(name).or(only) else {
            return format!(
                "the cluster serves {:?}, not this node's {name:?}; check --model-name and --serve, or add it with `millctl model add`",
                self.names()
            );
        };
        let is_same_tokenizer = served.has_tokenizer_content(offer.tokenizer_content);
        let model = &ModelIdentity {
            tokenizer: if is_same_tokenizer { served.declared.tokenizer } else { model.tokenizer },
            ..model.clone()
        };
        let is_fine_tune = config.is_some() && config == served.config;
        let field = match served.weights {
            Weights::Local if is_fine_tune => {
                let field = differs_beside_weights(&served.declared, model).or_else(|| served.declared.differs(model));
                field.or(Some("--model-name"))
            }
            // A fine-tune's weights are meant to differ, so they are never the cause if the node has reported its config.
            Weights::Local if served.config.is_some() && config.is_some_and(|config| config != model.weights) => {
                differs_beside_weights(&served.declared, model)
            }
            Weights::Local => served.declared.differs(model),
            Weights::Nodes if config.is_none_or(|config| config == model.weights) => {
                return format!("this node reports no config digest; upgrade it, or give the coordinators the weights of {name:?}");
            }
            Weights::Nodes => differs_beside_weights(&served.declared, model),
        };
        let parts = offer.tokenizer_parts.zip(served.tokenizer_parts).map(|(theirs, ours)| differing_parts(&theirs, &ours));
        let field = field.unwrap_or("config");
        if let Some(parts) = parts.filter(|parts| field == "tokenizer" && !parts.is_empty()) {
            let remedy = if parts == ["chat template"] { "template" } else { "tokenizer files" };
            // A tokenizer that names no end token takes the config's.
            let more = if parts.last() == TOKENIZER_PARTS.last() { ", and its bos_token_id and eos_token_id" } else { "" };
            let (served, parts) = (served.name(), parts.join(" and "));
            return format!(
                "the cluster serves {served:?}, and {parts} of this node's {name:?} differs; give it the {remedy} of the served model{more}"
            );
        }
        let remedy = match field {
            "tokenizer" if offer.tokenizer_parts.is_some() && served.tokenizer_parts.is_some() => {
                " in its vocabulary, merges or end tokens, so compare tokenizer.json and eos_token_id"
            }
            "tokenizer" => "; that includes the chat template, so give it the tokenizer files and the template of the served model",
            "config" => "; that includes the end tokens, so compare config.json and eos_token_id in generation_config.json",
            _ => "",
        };
        format!("the cluster serves {:?}, and {field} of this node's {name:?} differs{remedy}", served.name())
    }
}

/// Why a request cannot be bound now. Another gateway may be able to.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Unbound {
    /// No node is known to have the model's config, tokenizer and KV layout.
    #[error("the model `{0}` has no usable node")]
    NoNodes(String),
    /// The required fingerprint is not served under this name.
    #[error("the model `{0}` is not served here with the required fingerprint")]
    Fingerprint(String),
}

impl Gateway {
    /// This gateway, restricted to one fingerprint of `served`. A resumed stream passes the one it began with as `required`.
    ///
    /// Takes the state's lock. O(nodes) when they all have the same weights.
    pub fn bind(&self, served: &Arc<Served>, required: Option<Fingerprint>) -> Result<Self, Unbound> {
        let model = self.identity(served, required);
        let unbound = if required.is_some() { Unbound::Fingerprint } else { Unbound::NoNodes };
        let model = model.ok_or_else(|| unbound(served.name().to_owned()))?;
        Ok(Self { fingerprint: model.fingerprint(), model, served: served.clone(), ..self.clone() })
    }

    /// The fingerprint that this gateway is bound to.
    pub fn fingerprint(&self) -> Fingerprint {
        self.fingerprint
    }

    /// The live nodes of the bound model. Every rule that picks a node starts from these.
    pub fn pool<'a>(&'a self, cluster: &'a Cluster) -> impl Iterator<Item = &'a Node> {
        let ours = |model: &ModelIdentity| self.models.of_node(model).is_some_and(|served| Arc::ptr_eq(served, &self.served));
        cluster.nodes().filter(move |node| node.state.alive() && self.model.differs(&node.model).is_none() && ours(&node.model))
    }

    /// The nodes that can take a new request for `served` now. Takes the state's lock.
    pub fn usable_nodes(&self, now: Instant, served: &Arc<Served>) -> Vec<Node> {
        let Ok(bound) = self.bind(served, None) else { return Vec::new() };
        bound.pool(&self.cluster.read()).filter(|node| self.nodes.is_usable(now, node)).cloned().collect()
    }

    /// The longest sequence that a node of `served` takes, by its KV pool and its `--max-model-len`.
    /// A node counts until the log drains or removes it, so a late
    /// heartbeat does not change the answer. Takes the state's lock.
    pub fn pool_tokens_max(&self, now: Instant, served: &Arc<Served>) -> Option<usize> {
        let tokens = |node: &Node| {
            let blocks = self.nodes.seen(now, &node.name, node.epoch)?.load.total_blocks as usize;
            let mut context = usize::MAX;
            self.nodes.each_details(&[node], |_, details| {
                context = details.capabilities.map_or(context, |own| own.max_model_len as usize)
            });
            (blocks > 0).then(|| context.min(blocks * usize::from(node.model.layout.block_tokens)))
        };
        let bound = self.bind(served, None).ok()?;
        bound.pool(&self.cluster.read()).filter(|node| node.state.usable()).filter_map(tokens).max()
    }

    /// Whether a node of `served` uses a chat's breakpoints. Takes the state's lock.
    pub fn keeps_states(&self, served: &Arc<Served>) -> bool {
        let Ok(bound) = self.bind(served, None) else { return false };
        let cluster = self.cluster.read();
        let members: Vec<&Node> = bound.pool(&cluster).collect();
        let mut keeps_states = false;
        self.nodes.each_details(&members, |_, details| keeps_states |= details.keeps_states);
        keeps_states
    }

    /// The pixels of the largest image that a node of `served` encodes. `None` for the model's own limit. Takes the state's lock.
    pub fn image_pixels_max(&self, served: &Arc<Served>) -> Option<u64> {
        let bound = self.bind(served, None).ok()?;
        let cluster = self.cluster.read();
        let members: Vec<&Node> = bound.pool(&cluster).filter(|node| node.state.alive()).collect();
        let mut largest = None;
        self.nodes.each_details(&members, |_, details| {
            if details.capabilities.is_none_or(|own| own.images) {
                largest = largest.max(Some(if details.image_pixels_max == 0 { u64::MAX } else { details.image_pixels_max }));
            }
        });
        largest.filter(|pixels| *pixels < u64::MAX)
    }

    /// The live nodes whose processes have stood still lately. Takes the state's lock.
    pub fn stalled_nodes(&self) -> Vec<String> {
        // The caller may hold the lock.
        let cluster = self.cluster.read_recursive();
        let members: Vec<&Node> = cluster.nodes().filter(|node| node.state.alive()).collect();
        let mut names = Vec::new();
        self.nodes.each_details(&members, |node, details| names.extend(details.has_stalled.then(|| node.name.clone())));
        names
    }

    /// Whether any model has a usable node. Takes the state's lock.
    pub fn can_serve(&self, now: Instant) -> bool {
        self.models.iter().any(|served| !self.usable_nodes(now, served).is_empty())
    }
}

/// See [`ModelKey::shape`].
fn shape(model: &ModelIdentity, config: [u8; 32]) -> [u8; 32] {
    ModelIdentity { weights: config, tokenizer: [0; 32], ..model.clone() }.fingerprint().0
}

/// The names of the parts in which two tokenizers differ.
fn differing_parts(theirs: &[u8; 32], ours: &[u8; 32]) -> Vec<&'static str> {
    let pairs = theirs.chunks(4).zip(ours.chunks(4));
    TOKENIZER_PARTS.into_iter().zip(pairs).filter(|(_, (theirs, ours))| theirs != ours).map(|(part, _)| part).collect()
}

fn differs_beside_weights(ours: &ModelIdentity, theirs: &ModelIdentity) -> Option<&'static str> {
    (ours.tokenizer != theirs.tokenizer).then_some("tokenizer").or_else(|| ours.layout.differs(&theirs.layout))
}

#[cfg(test)]
mod tests;
