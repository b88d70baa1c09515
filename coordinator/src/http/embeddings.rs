//! `/v1/embeddings`. The first token of each input carries its embedding.

use std::collections::BTreeMap;
use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use millrace_api::adapters::{Api, Embeddings};
use millrace_api::fields::Object;
use millrace_api::options;
use millrace_checkpoint::{Checkpoint, EmbeddingConfig};
use millrace_types::ids::TokenId;
use millrace_types::message::{Pooling, Scores};

use super::Gateway;
use super::batch::{Batch, Runner};
use super::error::ApiError;
use super::parsing::Work;
use crate::journal::Call;
use crate::models::Checkpoints;
use crate::tenant::Client;

/// Memory for a number of the response, whose text is copied as it is put together.
const WRITTEN_NUMBER_BYTES: u64 = 48;
const NOT_TRAINED: &str = "its files have no pooling settings, so it was probably not trained for that; serve a model such as \
    Qwen/Qwen3-Embedding-0.6B or Qwen/Qwen3-Reranker-0.6B, or start the server with --runner pooling";

/// Each model's settings, or why it gives no embeddings. Such a model still generates.
pub(super) type Configs = Arc<BTreeMap<String, Result<EmbeddingConfig, String>>>;

pub(super) fn configs(checkpoints: &Checkpoints, runner: Option<options::Runner>) -> Configs {
    Arc::new(checkpoints.iter().map(|(name, files)| (name.clone(), config(files, runner))).collect())
}

/// A chat model's vectors would look valid and rank poorly, so it embeds only on the operator's order.
pub(super) fn config(files: &Checkpoint, runner: Option<options::Runner>) -> Result<EmbeddingConfig, String> {
    match runner {
        Some(options::Runner::Generate) => Err("the server runs with --runner generate".into()),
        None if !files.declares_embeddings() => Err(NOT_TRAINED.into()),
        _ => files.embedding_config().map_err(|error| error.to_string()),
    }
}

pub(super) async fn create(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Response {
    let call = gateway.begin_call(Api::Completions, &headers);
    call.set_operation("embeddings");
    gateway.record(Api::Completions, &headers, &call, gateway.embed(&headers, body, &call)).await
}

impl Gateway {
    async fn embed(&self, headers: &HeaderMap, body: Body, call: &Arc<Call>) -> Result<Response, ApiError> {
        let read = |gateway: &Self, caller: &Client, body: &Object| {
            let target = gateway.target(caller, gateway.model_name(body)?)?;
            let refuse = |reason: String| ApiError::invalid("model", format!("this model gives no embeddings: {reason}"));
            let config = gateway.embeddings[target.served.name()].clone().map_err(refuse)?;
            Ok(((Embeddings::read(&gateway.context(caller, &target.served), config, body)?, config), target))
        };
        let (caller, turns, ((request, config), target)) = self.read_batch(headers, body, call, read).await?;
        let batch = Batch {
            inputs: &request.inputs,
            cache_salt: &request.cache_salt,
            priority: request.priority,
            is_flex: request.is_flex,
            turns: &turns,
            call,
        };
        let (mut runner, inputs) = (self.admit_batch(&caller, &target, batch, "embeddings").await?, batch.inputs);
        let (memory, numbers) = (turns.hold(), inputs.len() * self.checkpoints[target.served.name()].config.hidden_size);
        memory.grow((request.tokens() + numbers) * size_of::<f32>())?;
        runner.begin();
        let pooled = runner.each(0..inputs.len(), |index| pool(&runner, config.pooling, &inputs[index])).await?;
        let write = move || request.response(target.name(), pooled.into_iter().map(|(state, _)| state).collect());
        Ok(runner.respond(turns.run(Work::Response(numbers as u64 * WRITTEN_NUMBER_BYTES), write).await?))
    }
}

/// The pooled state of an input, and its cached tokens.
pub(super) async fn pool(runner: &Runner, pooling: Pooling, input: &[TokenId]) -> Result<(Vec<f32>, u32), ApiError> {
    let mut spec = runner.spec(input);
    spec.options.pooling = Some(pooling);
    let none = || ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "the node's engine computes no embeddings");
    runner.run(spec, |scores: Scores| Some(scores.embedding).filter(|state| !state.is_empty()).ok_or_else(none)).await
}
