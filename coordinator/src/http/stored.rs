//! Stored responses in the gateway. Before the adapter reads a request, its `previous_response_id` and item references become input
//! items; before the last event is sent, the response is written. Nodes and the Raft log know nothing of it.
//!
//! `threads` does the same for Anthropic's threads. `files`, `conversations` and `jobs` keep `items` in the same store, with large
//! content in a `blob`, and `routes` has their routes.
//! `objects` is the directory or bucket, `record` the format of one response, `store` reads and writes those, `cache` keeps the chains
//! that are in use, `quota` counts each tenant's bytes, `retention` says when a response expires, and `sweep` removes
//! what has expired or lost its tenant.

mod blob;
mod cache;
mod conversations;
mod directory;
mod files;
mod items;
mod jobs;
mod objects;
mod quota;
mod record;
mod retention;
mod routes;
mod store;
mod sweep;
#[cfg(test)]
mod tests;
mod threads;

use std::sync::Arc;

use axum::Json;
use axum::extract::rejection::PathRejection;
use axum::extract::{Path, RawQuery, State};
use axum::http::{HeaderMap, StatusCode, header};
use axum::response::{IntoResponse, Response};
use bytes::Bytes;
use serde_json::{Value, json};

use millrace_api::adapters::stored::{self, Finished, Item, Page, Request, ResponseId};
use millrace_api::adapters::{Api, Event, Writer, thread};
use millrace_api::body::BODY_BYTES_MAX;
use millrace_api::front::Order;
use millrace_api::session;
use millrace_control::types::DEFAULT_TENANT;

use self::conversations::Conversation;
use self::items::{ItemKind, Shelf};
pub(super) use self::jobs::{Jobs, supervise};
use self::record::Links;
pub(super) use self::routes::router;
use self::store::Access;
pub(crate) use self::store::{Space, Store};
pub(super) use self::sweep::maintain;
use super::Gateway;
use super::error::ApiError;
use super::images::Asker;
use super::metrics::Metrics;
use super::parsing::{Turns, Work};
use crate::tenant::{Client, TenantId};

/// What a request has to do with the store.
#[derive(Default)]
pub(super) struct Stateful {
    previous: Option<ResponseId>,
    pub(super) is_background: bool,
    pub(super) keeper: Option<Keeper>,
}

/// Stores the response to one request.
pub(super) enum Keeper {
    Response(Slot, Vec<Item>),
    Thread(Slot, thread::Turn),
}

/// Where a record is to be written.
pub(super) struct Slot {
    /// An error while the cluster has no default tenant yet.
    access: Result<Access, ApiError>,
    links: Option<Links>,
    /// False if only its conversation keeps the response's items.
    is_stored: bool,
    conversation: Option<Conversation>,
    metrics: Arc<Metrics>,
}

/// A response that is not streamed, ready to be stored and sent.
pub(super) enum Whole {
    Response(Slot, Vec<Item>, Finished),
    Thread(Slot, Finished, Value),
}

impl Stateful {
    /// Tells the writer what its response says of the store.
    pub(super) fn announce(&self, writer: &mut dyn Writer) {
        writer.set_state(self.slot().is_some_and(|slot| slot.is_stored), self.previous);
        if self.is_background {
            writer.set_field("background", true.into());
        }
        if let Some(conversation) = self.conversation() {
            writer.set_field("conversation", json!({"id": conversation.id.to_string()}));
        }
    }

    /// A conversation is a session. It is 0 for any other request.
    pub(super) fn session(&self) -> u64 {
        self.conversation().map_or(0, |conversation| session::of_bytes(&conversation.id.number.to_be_bytes()))
    }

    fn slot(&self) -> Option<&Slot> {
        self.keeper.as_ref().map(|(Keeper::Response(slot, _) | Keeper::Thread(slot, _))| slot)
    }

    fn conversation(&self) -> Option<&Conversation> {
        self.slot()?.conversation.as_ref()
    }
}

impl Keeper {
    /// Serializes what is stored of a response's body. O(its size).
    pub(super) fn with_body(self, body: Value) -> Whole {
        match self {
            Self::Response(slot, input) => Whole::Response(slot, input, Finished::new(body)),
            Self::Thread(slot, turn) => Whole::Thread(slot, turn.finish(&body["content"]), body),
        }
    }

    /// Stores what `writer` has streamed. If that fails, the `last` event says so.
    pub(super) async fn keep_streamed(self, id: u128, writer: &mut dyn Writer, last: &mut Event) {
        match self {
            Self::Response(slot, input) => {
                let finished = Finished::of_event(last);
                if let Err(reason) = slot.fill(id, input, finished.clone()).await {
                    *last = finished.unstored_event(last, &reason);
                }
            }
            Self::Thread(slot, turn) => {
                let finished = turn.finish(&writer.take_content());
                if let Err(reason) = slot.fill(id, Vec::new(), finished).await {
                    *last = thread::unstored_event(&reason);
                }
            }
        }
    }
}

impl Whole {
    /// Returns the response's body, which says whether it was stored.
    pub(super) async fn keep(self, id: u128) -> Response {
        match self {
            Self::Response(slot, input, finished) => match slot.fill(id, input, finished.clone()).await {
                Ok(()) => json_response(finished.json),
                Err(reason) => Json(finished.unstored(&reason)).into_response(),
            },
            Self::Thread(slot, finished, mut message) => {
                if let Err(reason) = slot.fill(id, Vec::new(), finished).await {
                    thread::mark_unstored(&mut message, &reason);
                }
                Json(message).into_response()
            }
        }
    }
}

impl Slot {
    async fn fill(self, id: u128, input: Vec<Item>, finished: Finished) -> Result<(), ApiError> {
        let Self { access, links, is_stored, conversation, metrics } = self;
        let id = ResponseId(id);
        let keep = async {
            if let Some(conversation) = conversation {
                conversation.append(id, &input, &finished.items).await?;
            }
            if is_stored { access?.put(id, links.unwrap_or_else(|| Links::first(id)), input, finished).await } else { Ok(()) }
        };
        let kept = keep.await;
        metrics.response_stored(kept.as_ref().map_or_else(|error| error.code, |()| "ok"));
        kept
    }
}

impl Gateway {
    /// Replaces what a body names in the store. A proxy's `order` says what comes before the body.
    pub(super) async fn take_stored(
        &self,
        asker: Asker<'_>,
        bytes: &mut Bytes,
        order: Option<Order>,
    ) -> Result<Stateful, ApiError> {
        let resume_bytes = order.map_or(0, |order| order.resume_bytes);
        match asker.api {
            Api::Responses => {
                self.take_history(asker.caller, asker.turns, bytes, resume_bytes, order.map(|own| ResponseId(own.id))).await
            }
            Api::Messages => self.take_thread(asker.caller, asker.turns, bytes, resume_bytes).await,
            Api::Chat | Api::Completions => Ok(Stateful::default()),
        }
    }

    /// Replaces the ids in the body of a Responses request, which is behind the first `resume_bytes`, with what they stand for.
    /// Without a store it does nothing, and the adapter refuses the ids.
    async fn take_history(
        &self,
        caller: &Client,
        turns: &Arc<Turns>,
        bytes: &mut Bytes,
        resume_bytes: usize,
        own_id: Option<ResponseId>,
    ) -> Result<Stateful, ApiError> {
        let Some(store) = self.responses.as_ref().filter(|_| resume_bytes <= bytes.len()) else { return Ok(Stateful::default()) };
        let (gateway, resume, body) = (self.clone(), bytes.slice(..resume_bytes), bytes.slice(resume_bytes..));
        let size = body.len();
        let Some(mut request) = turns.run(Work::Files(size), move || Request::read(gateway.parse(&body)?)).await?? else {
            return Ok(Stateful::default());
        };
        let (access, mut links) = (self.access(store, caller), None);
        access.iter().try_for_each(|access| access.hold(size))?;
        let named =
            |text: &String| Ok::<_, ApiError>(Conversation { shelf: self.shelf(caller)?, id: ItemKind::Conversation.parse(text)? });
        let conversation = request.conversation.as_ref().map(named).transpose()?;
        if request.needs_history() {
            let access = access.as_ref().map_err(Clone::clone)?;
            let mut history;
            (history, links) = resolve(access, &mut request).await?;
            if let Some(conversation) = &conversation {
                history = conversation.history(access, own_id).await?;
            }
            stored::drop_compacted(&mut history);
            let size = request.body_bytes(&history);
            self.check_whole_size(size)?;
            let join = move || {
                let mut whole = resume.to_vec();
                whole.reserve_exact(size + 16);
                request.body(&history, &mut whole);
                (whole.into(), request)
            };
            access.hold(size)?;
            (*bytes, request) = turns.run(Work::Files(size), join).await?;
        }
        let Request { store, previous, is_background, items: input, .. } = request;
        let is_kept = store || conversation.is_some();
        let slot = Slot { access, links, is_stored: store, conversation, metrics: self.metrics.clone() };
        Ok(Stateful { previous, is_background, keeper: is_kept.then_some(Keeper::Response(slot, input)) })
    }

    /// A request with its history has the limit of any other body.
    pub(super) fn check_whole_size(&self, size: usize) -> Result<(), ApiError> {
        let bytes_max = BODY_BYTES_MAX + self.image_bytes_max();
        if size <= bytes_max {
            return Ok(());
        }
        let message = format!("the request and its stored history have {size} bytes; the limit is {bytes_max}");
        Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message))
    }

    fn space(&self, caller: &Client) -> Result<Space, ApiError> {
        let cluster = TenantId::named(self.app.cluster.read().policy(), DEFAULT_TENANT).owner;
        let (cluster, tenant) = cluster.zip(caller.id.owner).ok_or_else(objects::unavailable)?;
        Ok(Space { cluster, tenant })
    }

    fn access(&self, store: &Arc<Store>, caller: &Client) -> Result<Access, ApiError> {
        Ok(Access::new(store.clone(), self.space(caller)?, self.turns(caller)))
    }

    fn shelf(&self, caller: &Client) -> Result<Shelf, ApiError> {
        let message = "files, batches and conversations need a response store, so start the coordinators with --response-store";
        let store = self.responses.clone().ok_or_else(|| ApiError::new(StatusCode::BAD_REQUEST, "not_supported", message))?;
        Ok(Shelf { store, space: self.space(caller)?, turns: Some(self.turns(caller)) })
    }

    /// The caller, its part of the store, and the id in the path.
    async fn stored(&self, headers: &HeaderMap, path: IdPath) -> Result<(Client, Access, ResponseId), ApiError> {
        let caller = self.await_caller(headers).await?;
        let text = path.map(|Path(text)| text).unwrap_or_default();
        let Some(store) = &self.responses else {
            return Err(ApiError { message: "this server stores no responses".into(), ..stored::no_response(&text) });
        };
        let id = ResponseId::parse(&text).ok_or_else(|| stored::no_response(&text))?;
        let access = self.access(store, &caller)?;
        Ok((caller, access, id))
    }

    /// A response's record, or else its background job. The job drops its copy once the record is written.
    async fn stored_response(&self, caller: &Client, id: ResponseId) -> Result<Response, ApiError> {
        let shelf = self.shelf(caller)?;
        let access = self.access(&shelf.store, caller)?;
        let mut record = access.record(id).await?;
        if record.is_none() {
            if let Some(response) = jobs::background::response(&shelf, id).await? {
                return Ok(Json(response).into_response());
            }
            record = access.record(id).await?;
        }
        let response = access.response(&record.ok_or_else(|| stored::no_response(&id.to_string()))?).await?;
        Ok(json_response(access.keep_for(response)))
    }
}

async fn resolve_references(access: &Access, items: &mut [Item]) -> Result<(), ApiError> {
    let ids: Vec<String> = items.iter().filter_map(|item| item.reference.clone()).collect();
    let found = access.items(ids.clone()).await?.into_iter().zip(&ids);
    let found: Vec<Bytes> = found.map(|(item, id)| item.ok_or_else(|| stored::no_item("input", id))).collect::<Result<_, _>>()?;
    items.iter_mut().filter(|item| item.reference.is_some()).zip(found).for_each(|(item, json)| item.json = json);
    Ok(())
}

/// Gives each reference its item. Returns the items of the chain that the request continues, and its response's place in that chain.
async fn resolve(access: &Access, request: &mut Request) -> Result<(Vec<Bytes>, Option<Links>), ApiError> {
    resolve_references(access, &mut request.items).await?;
    let Some(previous) = request.previous else { return Ok((Vec::new(), None)) };
    let missing = |id: ResponseId| stored::no_previous(&id.to_string());
    let last = access.record(previous).await?.ok_or_else(|| missing(previous))?;
    if last.is_in_conversation() {
        return Err(ApiError::invalid(
            "previous_response_id",
            "that response belongs to a conversation; continue it with `conversation`",
        ));
    }
    let last = last.turn;
    let (mut items, gap) = access.history(&last.links).await?;
    gap.map_or(Ok(()), |id| Err(missing(id)))?;
    items.extend(last.input.into_iter().chain(last.output));
    Ok((items, Some(last.links.next(previous)?)))
}

type IdPath = Result<Path<String>, PathRejection>;

pub(super) async fn retrieve(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    path: IdPath,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let (caller, _, id) = gateway.stored(&headers, path).await?;
    match stored::first_event(&query.unwrap_or_default())? {
        Some(first) => jobs::background::events(gateway.shelf(&caller)?, id, first).await,
        None => gateway.stored_response(&caller, id).await,
    }
}

pub(super) async fn delete(State(gateway): State<Gateway>, headers: HeaderMap, path: IdPath) -> Result<Response, ApiError> {
    let (caller, access, id) = gateway.stored(&headers, path).await?;
    // The job goes first, or it could still write the record.
    let had_job = jobs::background::delete(&gateway, &gateway.shelf(&caller)?, id).await?;
    let had_record = access.delete(id).await?;
    if had_job || had_record { Ok(Json(stored::deleted(id)).into_response()) } else { Err(stored::no_response(&id.to_string())) }
}

/// Lists the items of the prompt: those of the chain, back to any response that is gone, and the request's own.
pub(super) async fn input_items(
    State(gateway): State<Gateway>,
    headers: HeaderMap,
    path: IdPath,
    RawQuery(query): RawQuery,
) -> Result<Response, ApiError> {
    let (_, access, id) = gateway.stored(&headers, path).await?;
    let page = Page::read(&query.unwrap_or_default())?;
    let last = access.record(id).await?.ok_or_else(|| stored::no_response(&id.to_string()))?.turn;
    let (mut items, _) = access.history(&last.links).await?;
    items.extend(last.input);
    let size = items.iter().map(Bytes::len).sum();
    let list = access.turns.run(Work::Files(size), move || page.of(items)).await??;
    Ok(json_response(access.keep_for(list.into())))
}

fn json_response(json: Bytes) -> Response {
    ([(header::CONTENT_TYPE, "application/json")], json).into_response()
}
