//! The config and tokenizer of each served model. A request holds those of its model, so a removal frees them only after it.

use std::sync::Arc;

use millrace_api::adapters::Scorer;
use millrace_api::options::Runner;
use millrace_checkpoint::{Checkpoint, EmbeddingConfig};
use millrace_control::models::Served;
use parking_lot::RwLock;

const NOT_TRAINED: &str = "its files have no pooling settings, so it was probably not trained for that; serve a model such as \
    Qwen/Qwen3-Embedding-0.6B or Qwen/Qwen3-Reranker-0.6B, or start the server with --runner pooling";

pub(crate) struct ModelFiles {
    pub served: Arc<Served>,
    pub checkpoint: Checkpoint,
    /// Its settings, or why it gives no embeddings. Such a model still generates.
    pub embedding: Result<EmbeddingConfig, String>,
    /// How it scores, or why it does not.
    pub scorer: Result<Scorer, String>,
    /// It has recurrent layers or sliding windows.
    pub has_states: bool,
}

/// The files of all served models. Clones share them.
#[derive(Clone, Default)]
pub(crate) struct Checkpoints(Arc<RwLock<Vec<Arc<ModelFiles>>>>);

impl ModelFiles {
    pub(super) fn new(served: Arc<Served>, checkpoint: Checkpoint, runner: Option<Runner>) -> Self {
        // A chat model's vectors would look valid and rank poorly, so it embeds only on the operator's order.
        let embedding = match runner {
            Some(Runner::Generate) => Err("the server runs with --runner generate".into()),
            None if !checkpoint.declares_embeddings() => Err(NOT_TRAINED.into()),
            _ => checkpoint.embedding_config().map_err(|error| error.to_string()),
        };
        let scorer = match checkpoint.reranker() {
            Ok(Some(reranker)) => Ok(Scorer::Reranker(reranker)),
            Ok(None) => embedding.clone().map(Scorer::Cosine),
            Err(error) => Err(error.to_string()),
        };

        let spec = checkpoint.spec();
        let has_states = !spec.placement.recurrent_layers.is_empty() || spec.kv_windows(served.declared.layout).is_some();
        Self { served, checkpoint, embedding, scorer, has_states }
    }

    /// Whether it was trained to embed or to rerank.
    pub(crate) fn is_pooling(&self) -> bool {
        self.checkpoint.declares_embeddings() || matches!(self.scorer, Ok(Scorer::Reranker(_)))
    }
}

impl Checkpoints {
    /// Those of the model with this main name.
    pub(crate) fn named(&self, name: &str) -> Option<Arc<ModelFiles>> {
        self.0.read().iter().find(|files| files.served.name() == name).cloned()
    }

    pub(crate) fn all(&self) -> Vec<Arc<ModelFiles>> {
        self.0.read().clone()
    }

    pub(super) fn add(&self, files: ModelFiles) {
        self.0.write().push(Arc::new(files));
    }

    pub(super) fn remove(&self, name: &str) -> Option<Arc<ModelFiles>> {
        self.0.write().extract_if(.., |files| files.served.name() == name).next()
    }
}

impl std::fmt::Debug for Checkpoints {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_list().entries(self.all().iter().map(|files| files.served.name())).finish()
    }
}
