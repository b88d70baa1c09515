//! Changes to a body after its stored history has joined it: text files become text, and a summary replaces a long history.

use std::sync::Arc;

use axum::body::Body;
use axum::extract::State;
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use millrace_api::adapters::compaction::{self, Compaction, Policy};
use millrace_api::adapters::{Api, text_files};
use millrace_api::batch::Reply;
use millrace_api::fields::Object;
use millrace_api::front::{self, Order, TENTATIVE_HEADER};
use serde_json::{Value, json};

use super::error::ApiError;
use super::images::Asker;
use super::parsing::Work;
use super::respond::unix_seconds;
use super::{Gateway, ID_HEADER};

impl Gateway {
    /// Reads the files of the body behind the first `resume_bytes`, and continues it from its last summary.
    /// Returns what it says about a new one.
    pub(super) async fn rewrite(
        &self,
        asker: Asker<'_>,
        bytes: &mut Bytes,
        resume_bytes: usize,
    ) -> Result<Option<Policy>, ApiError> {
        let Asker { api, caller, .. } = asker;
        let body = bytes.slice(resume_bytes.min(bytes.len())..);
        let (has_files, has_compaction) = (text_files::may_have_files(api, &body), compaction::may_have_compaction(api, &body));
        if !has_files && !has_compaction {
            return Ok(None);
        }

        let read = move |body: &mut Object| {
            let policy = if has_compaction { compaction::read(api, body)? } else { None };
            Ok((policy, if has_files { text_files::file_ids(api, body) } else { Vec::new() }))
        };
        let (policy, ids) = self.edit(asker, bytes, resume_bytes, read).await?;
        if has_files {
            let uploaded = self.uploaded_files(caller, ids).await?;
            self.edit(asker, bytes, resume_bytes, move |body| text_files::inline(api, body, &uploaded)).await?;
            self.check_whole_size(bytes.len() - resume_bytes)?;
        }
        Ok(policy)
    }

    /// Has the model summarize the body's history if `policy` says so, and puts the summary in its place.
    pub(super) async fn compact(
        &self,
        asker: Asker<'_>,
        headers: &HeaderMap,
        policy: Policy,
        bytes: &mut Bytes,
        resume_bytes: usize,
    ) -> Result<Option<Compaction>, ApiError> {
        let (api, policy) = (asker.api, Arc::new(policy));
        let mut body = bytes.slice(resume_bytes..);
        let lengths = self.tokenize(asker, body.clone(), move |context, body| compaction::measure(api, context, body)).await?;
        let own = policy.clone();
        let ask = move |body: &mut Object| Ok(own.summary_request(api, body, lengths)?.map(|request| *body = request));
        if self.edit(asker, &mut body, 0, ask).await?.is_none() {
            return Ok(None);
        }

        // It is a request of its own. With the same seed, a gateway that resumes the answer is likely to get the same summary.
        let seed = Order::of(headers)?.map_or_else(rand::random, |order| order.seed);
        let mut headers = own_headers(headers);
        headers.insert(front::HEADER, Order { id: rand::random(), created_s: unix_seconds(), seed, resume_bytes: 0 }.value());
        let route = if api == Api::Messages { "messages" } else { "responses" };
        let response = succeeded(self.reply(route, headers, body).await)?;
        self.edit(asker, bytes, resume_bytes, move |body| policy.apply(api, body, &response)).await.map(Some)
    }

    /// Changes the body behind the first `resume_bytes`, in the tenant's turn.
    async fn edit<T: Send + 'static>(
        &self,
        asker: Asker<'_>,
        bytes: &mut Bytes,
        resume_bytes: usize,
        edit: impl FnOnce(&mut Object) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (gateway, given) = (self.clone(), bytes.clone());
        let work = move || {
            let mut body = gateway.parse(&given[resume_bytes..])?;
            let result = edit(&mut body)?;
            let mut edited = given[..resume_bytes].to_vec();
            serde_json::to_writer(&mut edited, &body).expect("JSON values can be written");
            Ok::<_, ApiError>((edited, result))
        };
        let (edited, result) = asker.turns.run(Work::Files(bytes.len()), work).await??;
        *bytes = edited.into();
        Ok(result)
    }
}

/// A request's headers, for another one of its caller.
fn own_headers(headers: &HeaderMap) -> HeaderMap {
    let mut own = headers.clone();
    for name in [&header::CONTENT_LENGTH, &header::EXPECT, &front::HEADER, &TENTATIVE_HEADER] {
        own.remove(name);
    }
    own
}

/// The body of a reply, or its error.
fn succeeded(reply: Result<Reply, String>) -> Result<Value, ApiError> {
    let reply = reply.map_err(|cause| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "compaction_failed", cause))?;
    if reply.status == 200 {
        return Ok(serde_json::from_slice(&reply.body).unwrap_or_default());
    }

    let (code, message) = reply.error();
    let code = if code == "context_length_exceeded" { "context_length_exceeded" } else { "compaction_failed" };
    let retry_after_s = reply.headers.get(header::RETRY_AFTER).and_then(|seconds| seconds.to_str().ok()?.parse().ok());
    let status = StatusCode::from_u16(reply.status).unwrap_or(StatusCode::INTERNAL_SERVER_ERROR);
    Err(ApiError { retry_after_s, ..ApiError::new(status, code, format!("the summary could not be written: {message}")) })
}

/// `POST /v1/responses/compact`, which is a response whose input ends with a trigger.
pub(super) async fn compact(State(gateway): State<Gateway>, headers: HeaderMap, body: Body) -> Result<Response, ApiError> {
    let caller = gateway.await_caller(&headers).await?;
    let turns = gateway.parsing.of(&caller.tenant);
    let (mut bytes, _held) = turns.read(&headers, body, gateway.image_bytes_max()).await?;
    let add_trigger = |body: &mut Object| {
        if let Some(name) =
            ["stream", "background", "conversation"].into_iter().find(|name| body.get(*name).is_some_and(|value| !value.is_null()))
        {
            return Err(ApiError::unsupported(name));
        }
        let mut items = match body.shift_remove("input") {
            Some(Value::Array(items)) => items,
            None | Some(Value::Null) => Vec::new(),
            Some(text) => vec![json!({"role": "user", "content": text})],
        };
        items.push(json!({"type": "compaction_trigger"}));
        body.extend([("input".to_owned(), items.into()), ("store".to_owned(), false.into())]);
        Ok(())
    };
    gateway.edit(Asker { api: Api::Responses, caller: &caller, turns: &turns }, &mut bytes, 0, add_trigger).await?;

    let response = gateway.post("responses", own_headers(&headers), bytes).await;
    if response.status() != StatusCode::OK {
        return Ok(response);
    }
    let id = response.headers().get(ID_HEADER).map(|id| [(ID_HEADER, id.clone())]);
    let mut response = succeeded(super::internal::whole(response).await)?;
    let mut compacted = json!({"object": "response.compaction"});
    for name in ["id", "created_at", "output", "usage", "service_tier", "safety_identifier"] {
        compacted[name] = response[name].take();
    }
    Ok((id, axum::Json(compacted)).into_response())
}
