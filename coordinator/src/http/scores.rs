//! `/v1/rerank` and `/v1/score`. To the nodes, a reranker's pair is a prompt that samples one token and reports log probabilities.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode};
use axum::response::Response;
use axum::routing::{MethodRouter, post};
use millrace_api::adapters::{Api, ScoreRequest, ScoreRoute, Scorer};
use millrace_api::fields::Object;
use millrace_control::types::RequestSpec;
use millrace_types::ids::TokenId;
use millrace_types::message::{Logprobs, Scores, TOP_LOGPROBS_MAX};

use super::batch::{Batch, Runner};
use super::error::ApiError;
use super::parsing::Work;
use super::respond::unix_seconds;
use super::{Gateway, embeddings};
use crate::journal::Call;
use crate::tenant::Client;

/// Memory for writing a result, and each byte of a document that it repeats.
const WRITTEN_BYTES: [usize; 2] = [1024, 4];

pub(super) fn route(route: ScoreRoute) -> MethodRouter<Gateway> {
    post(move |State(gateway): State<Gateway>, headers: HeaderMap, body: Body| create(gateway, route, headers, body))
}

pub(super) async fn create(gateway: Gateway, route: ScoreRoute, headers: HeaderMap, body: Body) -> Response {
    let call = gateway.begin_call(Api::Completions, &headers);
    call.set_operation("rerank");
    gateway.record(Api::Completions, &headers, &call, gateway.score(route, &headers, body, &call)).await
}

impl Gateway {
    /// The first model is the default if it is made for scores. A chat model's scores would look valid and mean nothing.
    fn scoring_model_name<'a>(&'a self, body: &'a Object) -> Result<&'a str, ApiError> {
        let first = self.models().first().name();
        let is_made_for_scores = || {
            let files = self.checkpoints.named(first);
            files.is_some_and(|files| matches!(files.scorer, Ok(Scorer::Reranker(_))) || files.checkpoint.declares_embeddings())
        };
        match self.model_name(body) {
            Err(_) if body.get("model").is_none_or(serde_json::Value::is_null) && is_made_for_scores() => Ok(first),
            named => named,
        }
    }

    async fn score(&self, route: ScoreRoute, headers: &HeaderMap, body: Body, call: &Arc<Call>) -> Result<Response, ApiError> {
        let read = move |gateway: &Self, caller: &Client, body: &Object| {
            let target = gateway.target(caller, gateway.scoring_model_name(body)?)?;
            let refuse = |reason: String| ApiError::invalid("model", format!("this model gives no scores: {reason}"));
            let scorer = target.files.scorer.clone().map_err(refuse)?;
            Ok((ScoreRequest::read(&gateway.context(caller, &target.files), scorer, route, body)?, target))
        };
        let (caller, turns, (request, target)) = self.read_batch(headers, body, call, read).await?;
        let batch = Batch {
            inputs: &request.inputs,
            cache_salt: &request.cache_salt,
            priority: request.priority,
            is_flex: request.is_flex,
            turns: &turns,
            call,
        };
        let (mut runner, inputs) = (self.admit_batch(&caller, &target, batch, "rerank").await?, batch.inputs);
        let is_cosine = matches!(request.scorer, Scorer::Cosine(_));
        let numbers = if is_cosine { inputs.len() * target.files.checkpoint.config.hidden_size } else { 0 };
        let (memory, written_bytes) = (turns.hold(), inputs.len() * WRITTEN_BYTES[0] + request.repeated_bytes() * WRITTEN_BYTES[1]);
        memory.grow((batch.tokens() + numbers) * size_of::<f32>() + request.repeated_bytes())?;
        runner.begin();
        let one = |index: usize| compute(&runner, &request.scorer, &inputs[index]);
        // The first pair runs alone, so that the others find its prefix cached.
        let alone = usize::from(!is_cosine && self.prefix_caching);
        let mut results = runner.each(0..alone, one).await?;
        results.extend(runner.each(alone..inputs.len(), one).await?);
        let (results, cached): (Vec<Vec<f32>>, Vec<u32>) = results.into_iter().unzip();
        let write = move || request.response(target.name(), unix_seconds(), &results, cached.into_iter().map(u64::from).sum());
        Ok(runner.respond(turns.run(Work::Response(written_bytes as u64), write).await?))
    }
}

/// What [`Scorer`] asks of an input, and its cached tokens.
async fn compute(runner: &Runner, scorer: &Scorer, input: &[TokenId]) -> Result<(Vec<f32>, u32), ApiError> {
    let reranker = match scorer {
        Scorer::Cosine(config) => return embeddings::pool(runner, config.pooling, input).await,
        Scorer::Reranker(reranker) => reranker,
    };
    // Log probabilities differ as their logits do. A trained reranker has "yes" among its likeliest tokens, so it runs once.
    let (no, cached_tokens) = force(runner, runner.spec(input), reranker.no).await?;
    let yes = match no.top.iter().find(|(token, _)| *token == reranker.yes) {
        Some(&(_, logprob)) => logprob,
        None => {
            // As a further sample of its prompt, the second run adds no tokens to usage or to a limit.
            let mut second = runner.spec(input);
            second.sample = 1;
            force(runner, second, reranker.yes).await?.0.logprob
        }
    };
    Ok((vec![yes - no.logprob], cached_tokens))
}

/// Samples `token` after the prompt of `spec`. Its log probabilities are those before the mask.
async fn force(runner: &Runner, mut spec: RequestSpec, token: TokenId) -> Result<(Logprobs, u32), ApiError> {
    (spec.options.logits.allowed_tokens, spec.options.logits.logprobs) = (vec![token], Some(TOP_LOGPROBS_MAX));
    let none =
        || ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "the node's engine gives no log probabilities");
    runner.run(spec, |scores: Scores| scores.token.ok_or_else(none)).await
}
