//! `/v1/embeddings`. The first token of each input carries its embedding.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use millrace_api::adapters::{Api, Embeddings};
use millrace_api::fields::Object;
use millrace_types::ids::TokenId;
use millrace_types::message::{Pooling, Scores};

use super::Gateway;
use super::batch::{Batch, Runner};
use super::error::ApiError;
use super::parsing::Work;
use crate::journal::Call;
use crate::tenant::Client;

/// Memory for a number of the response, whose text is copied as it is put together.
const WRITTEN_NUMBER_BYTES: u64 = 48;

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
            let config = target.files.embedding.clone().map_err(refuse)?;
            Ok(((Embeddings::read(&gateway.context(caller, &target.files), config, body)?, config), target))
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
        let (memory, numbers) = (turns.hold(), inputs.len() * target.files.checkpoint.config.hidden_size);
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
