//! Anthropic's threads in the response store. A turn is a record whose items are the request's messages and the reply.
//!
//! Clients have the whole history too, so each failure of the store becomes an error on which they send it.

use std::sync::Arc;

use bytes::Bytes;
use millrace_api::adapters::stored::ResponseId;
use millrace_api::adapters::thread::{self, Request};
use millrace_api::body::BODY_BYTES_MAX;

use super::record::{Kind, Links, UNREADABLE};
use super::store::Access;
use super::{Keeper, Slot, Stateful, objects};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::parsing::{Turns, Work};
use crate::tenant::Client;

impl Gateway {
    /// Replaces `thread` in the body of a Messages request, which is behind the first `resume_bytes`, with the history that it stands
    /// for. Without a store it does nothing, and the adapter refuses the field.
    pub(in crate::http) async fn take_thread(
        &self,
        caller: &Client,
        turns: &Arc<Turns>,
        bytes: &mut Bytes,
        resume_bytes: usize,
    ) -> Result<Stateful, ApiError> {
        let Some(store) = &self.responses else { return Ok(Stateful::default()) };
        let body = bytes.slice(resume_bytes.min(bytes.len())..);
        let size = body.len();
        if size <= BODY_BYTES_MAX && !thread::may_have_thread(&body) {
            return Ok(Stateful::default());
        }
        let gateway = self.clone();
        let Some(request) = turns.run(Work::Files(size), move || Request::read(gateway.parse(&body)?)).await?? else {
            return Ok(Stateful::default());
        };
        let access = self.access(store, caller)?.of_kind(Kind::Thread);
        access.hold(size)?;
        let Resolved { request, history, links } = resolve(&access, request).await?;
        let size = request.body_bytes(&history);
        self.check_whole_size(size)?;
        access.hold(size)?;
        let mut whole = bytes[..resume_bytes].to_vec();
        let join = move || {
            whole.reserve_exact(size + 64);
            request.body(&history, &mut whole);
            (whole, request.turn)
        };
        let (whole, turn) = turns.run(Work::Files(size), join).await?;
        *bytes = whole.into();
        let slot = Slot { access: Ok(access), links, is_stored: true, conversation: None, metrics: self.metrics.clone() };
        Ok(Stateful { previous: None, is_background: false, keeper: Some(Keeper::Thread(slot, turn)) })
    }
}

impl Stateful {
    /// Refuses a turn of a conversation or a thread that the store is known not to take, before the model runs.
    pub(in crate::http) fn check_capacity(&self) -> Result<(), ApiError> {
        self.conversation().map_or(Ok(()), |conversation| conversation.shelf.check_capacity(0))?;
        let Some(Keeper::Thread(Slot { access: Ok(access), metrics, .. }, turn)) = &self.keeper else { return Ok(()) };
        access.check_capacity(turn.bytes()).map_err(|error| {
            metrics.response_stored(error.code);
            thread::unsupported(&error.message)
        })
    }
}

/// A request with the thread that it continues.
pub(super) struct Resolved {
    /// It has the thread's `system` and `tools`.
    pub(super) request: Request,
    /// The messages before its own.
    pub(super) history: Vec<Bytes>,
    /// The place of its turn, unless it creates the thread.
    pub(super) links: Option<Links>,
}

pub(super) async fn resolve(access: &Access, request: Request) -> Result<Resolved, ApiError> {
    let Some(previous) = request.previous else { return Ok(Resolved { request, history: Vec::new(), links: None }) };
    read_thread(access, request, previous).await.map_err(|error| match error.code {
        UNREADABLE => thread::lost(&error.message),
        objects::UNAVAILABLE => thread::unsupported(&error.message),
        _ => error,
    })
}

async fn read_thread(access: &Access, mut request: Request, previous: ResponseId) -> Result<Resolved, ApiError> {
    let last = access.record(previous).await?.ok_or_else(|| thread::no_message(previous))?;
    let held = access.response(&last).await?;
    let (mut history, gap) = access.history(&last.turn.links).await?;
    if let Some(id) = gap {
        return Err(thread::no_message(id));
    }
    history.extend(last.turn.output);
    let links = last.turn.links.next(previous).map_err(|error| thread::lost(&error.message))?;
    let size = held.len() + request.turn.bytes();
    let request = access.turns.run(Work::Files(size), move || request.inherit(&held).map(|()| request)).await??;
    Ok(Resolved { request, history, links: Some(links) })
}
