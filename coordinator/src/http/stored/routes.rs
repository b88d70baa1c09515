//! The routes of files, batches and conversations, and what their handlers share.

use std::collections::HashMap;
use std::time::Duration;

use axum::body::Body;
use axum::extract::{FromRequestParts, RawPathParams, Request, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use axum::routing::{MethodFilter, MethodRouter, on};
use axum::{Json, Router};
use bytes::Bytes;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};
use millrace_api::adapters::Api;
use millrace_api::adapters::stored::parameters;
use millrace_api::fields::Object;
use millrace_api::{body, timeout};
use serde_json::{Value, json};

use super::items::{ItemId, ItemKind, Listed, READS_MAX, Shelf};
use super::jobs::{anthropic, background, openai};
use super::{conversations, files};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::parsing::Work;
use crate::tenant::Client;

/// The longest pause of an upload.
const SILENCE_MAX: Duration = Duration::from_secs(30);

pub(super) type Answer = Result<Response, ApiError>;

/// A request whose caller has been let in.
pub(super) struct Asked {
    pub gateway: Gateway,
    pub caller: Client,
    pub shelf: Shelf,
    pub headers: HeaderMap,
    pub query: String,
    /// The variable parts of the path.
    pub ids: Vec<String>,
}

pub(in crate::http) fn router() -> Router<Gateway> {
    const GET: MethodFilter = MethodFilter::GET;
    const POST: MethodFilter = MethodFilter::POST;
    const DELETE: MethodFilter = MethodFilter::DELETE;
    Router::new()
        .route("/v1/files", route(POST, files::upload).merge(route(GET, files::list)))
        .route("/v1/files/{id}", route(GET, files::retrieve).merge(route(DELETE, files::delete)))
        .route("/v1/files/{id}/content", route(GET, files::content))
        .route("/v1/batches", route(POST, openai::create).merge(route(GET, openai::list)))
        .route("/v1/batches/{id}", route(GET, openai::retrieve))
        .route("/v1/batches/{id}/cancel", route(POST, openai::cancel))
        .route("/v1/messages/batches", route(POST, anthropic::create).merge(route(GET, anthropic::list)))
        .route("/v1/messages/batches/{id}", route(GET, anthropic::retrieve).merge(route(DELETE, anthropic::delete)))
        .route("/v1/messages/batches/{id}/cancel", route(POST, anthropic::cancel))
        .route("/v1/messages/batches/{id}/results", route(GET, anthropic::results))
        .route("/v1/responses/{id}/cancel", route(POST, background::cancel))
        .route("/v1/conversations", route(POST, conversations::create))
        .route("/v1/conversations/{id}", route(GET, conversations::retrieve).merge(route(POST, conversations::update)))
        .route("/v1/conversations/{id}", route(DELETE, conversations::delete))
        .route("/v1/conversations/{id}/items", route(POST, conversations::add_items).merge(route(GET, conversations::list_items)))
        .route(
            "/v1/conversations/{id}/items/{item}",
            route(GET, conversations::item).merge(route(DELETE, conversations::delete_item)),
        )
}

fn route<Handled: Future<Output = Answer> + Send + 'static>(
    method: MethodFilter,
    handler: fn(Asked, Body) -> Handled,
) -> MethodRouter<Gateway> {
    on(method, move |State(gateway): State<Gateway>, request: Request| async move {
        let (mut parts, body) = request.into_parts();
        let params = RawPathParams::from_request_parts(&mut parts, &()).await;
        let ids = params.iter().flatten().map(|(_, id)| id.to_owned()).collect();
        let (api, query) = (Api::of_path(parts.uri.path()), parts.uri.query().unwrap_or_default().to_owned());

        let answered = async {
            let caller = gateway.await_caller(&parts.headers).await?;
            let shelf = gateway.shelf(&caller)?;
            handler(Asked { gateway: gateway.clone(), caller, shelf, headers: parts.headers, query, ids }, body).await
        };
        answered.await.unwrap_or_else(|error| api.error_response(error))
    })
}

pub(super) fn json(value: &Value) -> Answer {
    Ok(Json(value).into_response())
}

impl Asked {
    /// The item that the path names.
    pub fn id(&self, kind: ItemKind) -> Result<ItemId, ApiError> {
        kind.parse(self.ids.first().map_or("", String::as_str))
    }

    /// Reads a JSON body, in the tenant's turn. An empty one has no fields.
    pub async fn read<T: Send + 'static>(
        &self,
        body: Body,
        read: impl FnOnce(&Object) -> Result<T, ApiError> + Send + 'static,
    ) -> Result<T, ApiError> {
        let (gateway, turns) = (self.gateway.clone(), self.gateway.parsing.of(&self.caller.tenant));
        let (bytes, _held) = turns.read(&self.headers, body, gateway.image_bytes_max()).await?;
        let work = Work::Body(bytes.len());
        turns.run(work, move || read(&if bytes.is_empty() { Object::new() } else { gateway.parse(&bytes)? })).await?
    }

    /// The pieces of a large body. One that states too large a length is refused before it is read.
    pub fn upload(
        &self,
        body: Body,
        bytes_max: usize,
    ) -> Result<impl Stream<Item = Result<Bytes, ApiError>> + Send + use<>, ApiError> {
        let stated = self.headers.get(header::CONTENT_LENGTH).and_then(|length| length.to_str().ok()?.parse().ok()).unwrap_or(0);
        if stated > bytes_max as u64 {
            return Err(body::too_large(bytes_max));
        }
        self.shelf.check_capacity(stated)?;

        Ok(stream::try_unfold((body.into_data_stream(), 0), move |(mut pieces, seen)| async move {
            let slow = |_| ApiError::new(StatusCode::REQUEST_TIMEOUT, "slow_body", "the body did not come in time");
            let Some(piece) = timeout::while_running(SILENCE_MAX, pieces.next()).await.map_err(slow)? else { return Ok(None) };
            let piece = piece.map_err(|error| ApiError::invalid(None, format!("the body broke off: {error}")))?;
            let seen = seen + piece.len();
            if seen > bytes_max { Err(body::too_large(bytes_max)) } else { Ok(Some((piece, (pieces, seen)))) }
        }))
    }

    /// A page of the items of one kind, as both vendors write it. `view` gives `None` for an item that is gone.
    pub async fn page<View: Future<Output = Result<Option<Value>, ApiError>> + Send>(
        &self,
        kind: ItemKind,
        limits: Limits,
        view: impl Fn(ItemId) -> View + Send,
    ) -> Answer {
        let (ids, has_more) = select(self.shelf.list(kind).await?, &HashMap::from_iter(parameters(&self.query)), limits)?;
        let views = stream::iter(Vec::from_iter(ids.into_iter().map(view))).buffered(READS_MAX);
        let data: Vec<Value> = views.boxed().try_collect::<Vec<_>>().await?.into_iter().flatten().collect();
        let id = |item: Option<&Value>| item.map(|item| item["id"].clone());
        json(
            &json!({"object": "list", "first_id": id(data.first()), "last_id": id(data.last()), "has_more": has_more, "data": data}),
        )
    }
}

/// The entries of a page.
#[derive(Clone, Copy)]
pub(super) struct Limits {
    pub default: usize,
    pub max: usize,
}

/// The ids of a page, and whether more follow in its direction.
fn select(mut listed: Vec<Listed>, query: &HashMap<String, String>, limits: Limits) -> Result<(Vec<ItemId>, bool), ApiError> {
    let value = |name: &str| query.get(name).map(String::as_str);
    let limit =
        value("limit").map_or(Some(limits.default), |limit| limit.parse().ok()).filter(|limit| (1..=limits.max).contains(limit));
    let limit = limit.ok_or_else(|| ApiError::invalid("limit", format!("limit must be from 1 to {}", limits.max)))?;
    let is_ascending = match value("order") {
        None | Some("desc") => false,
        Some("asc") => true,
        Some(_) => return Err(ApiError::invalid("order", "order must be asc or desc")),
    };

    // A page before an item is one after it in the other order.
    let is_backwards = value("before_id").is_some();
    if is_ascending != is_backwards {
        listed.reverse();
    }
    if let Some(cursor) = value("before_id").or(value("after")).or(value("after_id")) {
        let at = listed.iter().position(|own| own.id.to_string() == cursor);
        listed.drain(
            ..=at.ok_or_else(|| ApiError::invalid("after", format!("the list has no item '{cursor:.80}' to continue from")))?,
        );
    }
    listed.retain(|own| value("purpose").is_none_or(|purpose| own.label == purpose));

    let mut ids = Vec::from_iter(listed.iter().take(limit).map(|own| own.id));
    if is_backwards {
        ids.reverse();
    }
    Ok((ids, listed.len() > limit))
}
