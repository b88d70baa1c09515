//! Keeps a local cluster's nodes in step with its models: starts one for each model that is added, and stops those of a removed one.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use millrace_admin::Request;
use millrace_admin::models::{AddedModel, ModelChanges, ModelsRequest};
use millrace_net::pki::Authority;
use millrace_types::message::Role;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::Say;
use super::crew::Crew;
use super::specs::Specs;
use crate::ask::Asker;
use crate::certs;
use crate::cluster_file::ClusterFile;

const LOOK_INTERVAL: Duration = Duration::from_secs(1);
const RETRY_INTERVAL: Duration = Duration::from_millis(200);
/// A node's name has at most so many characters of its model's.
const MODEL_CHARS_MAX: usize = 32;

pub(super) struct ModelNodes {
    dir: PathBuf,
    specs: Specs,
    crew: Arc<Crew>,
    say: Say,
    /// `None` until the first question, and after one has failed.
    asker: Option<Asker>,
    /// The nodes of each model on the command line, until it is removed.
    given: BTreeMap<String, Vec<String>>,
    /// The node of each added model.
    started: BTreeMap<String, AddedModel>,
    changes: watch::Sender<ModelChanges>,
}

impl ModelNodes {
    pub fn new(file: &ClusterFile, dir: PathBuf, specs: Specs, crew: Arc<Crew>, say: Say) -> Self {
        let given = specs.nodes_by_model(file);
        Self { dir, specs, crew, say, asker: None, given, started: BTreeMap::new(), changes: watch::Sender::default() }
    }

    pub fn changes(&self) -> watch::Receiver<ModelChanges> {
        self.changes.subscribe()
    }

    /// A new start is an order to serve the models of its command line, also those that were removed. Waits for a leader.
    pub async fn restore(&mut self) {
        while self.ask::<Vec<String>>(ModelsRequest::Restore).await.is_err() {
            tokio::time::sleep(RETRY_INTERVAL).await;
        }
    }

    /// Never returns.
    pub async fn follow(&mut self) {
        loop {
            if let Ok(changes) = self.ask::<ModelChanges>(ModelsRequest::List).await {
                self.stop_unwanted(&changes).await;
                self.start_wanted(&changes);
                self.changes.send_replace(changes);
            }
            tokio::time::sleep(LOOK_INTERVAL).await;
        }
    }

    /// The answer is fresh, since an old one would stop a node that has just been started.
    async fn ask<Response: DeserializeOwned>(&mut self, request: ModelsRequest) -> Result<Response> {
        let mut asker = match self.asker.take() {
            Some(asker) => asker,
            None => Asker::new(&self.dir, &ClusterFile::load(&self.dir)?)?,
        };
        let answer = crate::ask::read(&asker.ask_encoded(&Request::Models(request).encode(true)).await?)?;
        self.asker = Some(asker);
        Ok(answer)
    }

    async fn stop_unwanted(&mut self, changes: &ModelChanges) {
        let is_added = |model: &AddedModel| {
            let without_context = |model: &AddedModel| AddedModel { context_tokens: None, ..model.clone() };
            changes.added.iter().any(|other| without_context(other) == without_context(model))
        };
        let mut nodes = Vec::from_iter(self.started.extract_if(.., |_, model| !is_added(model)).map(|(node, _)| node));
        nodes.extend(self.given.extract_if(.., |model, _| changes.removed.contains(model)).flat_map(|(_, nodes)| nodes));

        for node in nodes {
            (self.say)(&format!("stopping {node}: its model was removed"));
            self.crew.dismiss(&node).await;
        }
    }

    fn start_wanted(&mut self, changes: &ModelChanges) {
        // A gateway knows the context length once it has opened the model.
        let wanted = changes.added.iter().filter(|model| model.has_local_node && model.context_tokens.is_some());
        for model in wanted.filter(|model| !self.given.contains_key(&model.name)) {
            let node = node_name(&model.name);
            if self.started.insert(node.clone(), model.clone()).is_some() {
                continue;
            }
            match self.start(&node, model) {
                Ok(()) => (self.say)(&format!("starting {node} for the model {}", model.name)),
                Err(error) => (self.say)(&format!("warning: no node can be started for the model {}: {error:#}", model.name)),
            }
        }
    }

    fn start(&self, node: &str, model: &AddedModel) -> Result<()> {
        issue_certificate(&self.dir, node)?;
        self.crew.start(self.specs.added_node(&ClusterFile::load(&self.dir)?, &self.dir, node, model)?);
        Ok(())
    }
}

/// The directory in which the certificates of these nodes are kept, and renewed with the others.
pub(super) fn certificates(dir: &Path) -> PathBuf {
    dir.join("certs").join("added-models")
}

fn issue_certificate(dir: &Path, node: &str) -> Result<()> {
    certs::issue(&Authority::load(&dir.join("certs"))?, &certificates(dir), Role::Decode, node).map(drop)
}

/// The same at every start, so that the node finds its disk cache again. The digest tells names apart that look alike.
fn node_name(model: &str) -> String {
    let words = model.rsplit('/').next().unwrap_or(model).to_ascii_lowercase();
    let plain = String::from_iter(words.chars().filter(char::is_ascii_alphanumeric).take(MODEL_CHARS_MAX));
    format!("decode-{plain}-{}", &blake3::hash(model.as_bytes()).to_hex()[..4])
}
