//! OpenAI's conversations. Each response, and each request that adds items, writes one object, so any gateway can append.
//!
//! | Object | Content |
//! |---|---|
//! | `turn.NUMBER.resp_ID` | Items, one on each line. Two turns that end at once may have one number. |
//! | `removed.NUMBER.resp_ID.HASH` | Empty. The item whose id has this hash was deleted, also if a gateway has the turn in its cache. |

use std::collections::HashSet;
use std::sync::Arc;

use axum::body::Body;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_api::adapters::conversation::Change;
use millrace_api::adapters::stored::{self, Item, Page, ResponseId};
use serde::{Deserialize, Serialize};
use serde_json::{Value, json};

use super::items::{Charge, ItemId, ItemKind, META, Meta, READS_MAX, Shelf, unreadable};
use super::record::{CHAIN_MAX, Kind, Links, Turn};
use super::routes::{Answer, Asked, json};
use super::store::Access;
use super::{json_response, resolve_references};
use crate::http::error::ApiError;

const TURN: &str = "turn.";

#[derive(Serialize, Deserialize)]
struct Fields {
    metadata: Value,
}

#[derive(Clone)]
pub(super) struct Conversation {
    pub shelf: Shelf,
    pub id: ItemId,
}

/// An item, and the name of its turn.
struct Line {
    turn: Arc<str>,
    json: Bytes,
}

fn tombstone(turn: &str, line: &[u8]) -> String {
    let id = line.split(|byte| *byte == b',').next().unwrap_or_default();
    format!("removed.{}.{}", &turn[TURN.len()..], &blake3::hash(id).to_hex()[..32])
}

impl Conversation {
    /// The names of its objects.
    async fn names(&self) -> Result<Vec<String>, ApiError> {
        let names = self.shelf.names(self.id).await?;
        if names.iter().any(|name| name == META) { Ok(names) } else { Err(self.id.kind.not_found(self.id)) }
    }

    /// Its items, for the prompt of the response `own`. That may have been stored already, by a gateway that was then lost.
    pub async fn history(&self, access: &Access, own: Option<ResponseId>) -> Result<Vec<Bytes>, ApiError> {
        Ok(self.lines(access, own).await?.into_iter().map(|line| line.json).collect())
    }

    async fn lines(&self, access: &Access, before: Option<ResponseId>) -> Result<Vec<Line>, ApiError> {
        let (turns, others): (Vec<_>, Vec<_>) = self.names().await?.into_iter().partition(|name| name.starts_with(TURN));
        let before = before.map(|id| id.to_string());
        let turns = turns.into_iter().take_while(|name| before.as_ref().is_none_or(|id| !name.ends_with(id)));
        let reads = Vec::from_iter(turns.map(|name| self.turn(access, name)));
        let mut lines: Vec<Line> = stream::iter(reads).buffered(READS_MAX).boxed().try_concat().await?;

        let removed = HashSet::<String>::from_iter(others.into_iter().filter(|name| name != META));
        if !removed.is_empty() {
            lines.retain(|line| !removed.contains(&tombstone(&line.turn, &line.json)));
        }
        Ok(lines)
    }

    async fn turn(&self, access: &Access, name: String) -> Result<Vec<Line>, ApiError> {
        let root = ResponseId(self.id.number);
        let key = (self.shelf.space.tenant, root, Some(name.clone()), Kind::Conversation);
        let turn = match self.shelf.store.cached(&key) {
            Some(entry) => entry.turn,
            None => {
                let bytes = self.shelf.get(self.id, &name).await?.ok_or_else(|| unreadable(self.id, "was deleted meanwhile"))?;
                let lines = bytes.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(|line| bytes.slice_ref(line));
                self.shelf.store.remember(key, Turn { links: Links::first(root), input: lines.collect(), output: Vec::new() })
            }
        };

        access.count_read(turn.bytes())?;
        let name = Arc::<str>::from(name);
        Ok(turn.input.iter().map(|json| Line { turn: name.clone(), json: json.clone() }).collect())
    }

    /// Adds the input and the output of a response. A second call for the same one replaces them.
    pub async fn append(&self, source: ResponseId, input: &[Item], output: &[String]) -> Result<Bytes, ApiError> {
        let turns = Vec::from_iter(self.names().await?.into_iter().filter(|name| name.starts_with(TURN)));
        let own = turns.iter().find(|name| name.ends_with(&source.to_string())).cloned();
        if own.is_none() && turns.len() >= CHAIN_MAX {
            return Err(ApiError::invalid("conversation", format!("the conversation has {CHAIN_MAX} turns, which is the limit")));
        }
        self.write_turn(own.unwrap_or_else(|| turn_name(turns.len(), source)), source, input, output).await
    }

    async fn write_turn(&self, name: String, source: ResponseId, input: &[Item], output: &[String]) -> Result<Bytes, ApiError> {
        let mut lines = Vec::new();
        for (index, item) in input.iter().enumerate() {
            item.write(source, index, &mut lines);
        }
        lines.extend(output.iter().flat_map(|line| line.bytes().chain(*b"\n")));

        let lines = Bytes::from(lines);
        self.shelf.put(self.id, &name, lines.clone(), Charge::Checked).await?;
        Ok(lines)
    }
}

fn turn_name(number: usize, source: ResponseId) -> String {
    format!("{TURN}{number:05}.{source}")
}

fn view(id: ItemId, meta: &Meta<Fields>) -> Answer {
    json(&json!({"id": id.to_string(), "object": "conversation", "created_at": meta.created_s, "metadata": meta.item.metadata}))
}

impl Asked {
    fn conversation(&self) -> Result<(Conversation, Access), ApiError> {
        let conversation = Conversation { shelf: self.shelf.clone(), id: self.id(ItemKind::Conversation)? };
        Ok((conversation, self.gateway.access(&self.shelf.store, &self.caller)?))
    }

    /// The body, with its references replaced by their items.
    async fn change(&self, body: Body, allowed: &'static [&str], required: Option<&'static str>) -> Result<Change, ApiError> {
        let mut change = self.read(body, move |body| Change::read(body, allowed, required)).await?;
        resolve_references(&self.gateway.access(&self.shelf.store, &self.caller)?, &mut change.items).await?;
        Ok(change)
    }

    /// The place of the item that the path names.
    fn find_item(&self, lines: &[Line]) -> Result<usize, ApiError> {
        let id = self.ids.get(1).map_or("", String::as_str);
        let start = stored::line_start(id);
        lines.iter().rposition(|line| line.json.starts_with(start.as_bytes())).ok_or_else(|| stored::no_item("item_id", id))
    }
}

pub(super) async fn create(asked: Asked, body: Body) -> Answer {
    let change = asked.change(body, &["items", "metadata", "safety_identifier"], None).await?;
    let conversation = Conversation { shelf: asked.shelf.clone(), id: ItemKind::Conversation.new_id(&asked.headers)? };
    if !change.items.is_empty() {
        let source = ResponseId(conversation.id.number);
        conversation.write_turn(turn_name(0, source), source, &change.items, &[]).await?;
    }

    let meta = Meta::new(None, "", Fields { metadata: change.metadata });
    asked.shelf.commit(conversation.id, &meta, Charge::Checked).await?;
    view(conversation.id, &meta)
}

pub(super) async fn retrieve(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::Conversation)?;
    view(id, &asked.shelf.find(id).await?)
}

pub(super) async fn update(asked: Asked, body: Body) -> Answer {
    let (id, change) = (asked.id(ItemKind::Conversation)?, asked.change(body, &["metadata"], Some("metadata")).await?);
    let mut meta: Meta<Fields> = asked.shelf.find(id).await?;
    meta.item.metadata = change.metadata;
    asked.shelf.put_json(id, META, &meta, Charge::Free).await?;
    view(id, &meta)
}

pub(super) async fn delete(asked: Asked, _: Body) -> Answer {
    let id = asked.id(ItemKind::Conversation)?;
    asked.shelf.delete(id, &asked.shelf.find::<Fields>(id).await?).await?;
    json(&json!({"id": id.to_string(), "object": "conversation.deleted", "deleted": true}))
}

pub(super) async fn add_items(asked: Asked, body: Body) -> Answer {
    let ((conversation, _), change) = (asked.conversation()?, asked.change(body, &["items"], Some("items")).await?);
    let source = ResponseId(ItemKind::Background.new_id(&asked.headers)?.number);
    let lines = conversation.append(source, &change.items, &[]).await?;
    let items = lines.split(|byte| *byte == b'\n').filter(|line| !line.is_empty()).map(|line| lines.slice_ref(line));
    Ok(json_response(Page::ALL.of(items.collect())?.into()))
}

pub(super) async fn list_items(asked: Asked, _: Body) -> Answer {
    let ((conversation, access), page) = (asked.conversation()?, Page::read(&asked.query)?);
    let list = page.of(conversation.history(&access, None).await?)?;
    Ok(json_response(access.keep_for(list.into())))
}

pub(super) async fn item(asked: Asked, _: Body) -> Answer {
    let (conversation, access) = asked.conversation()?;
    let lines = conversation.lines(&access, None).await?;
    Ok(json_response(lines[asked.find_item(&lines)?].json.clone()))
}

pub(super) async fn delete_item(asked: Asked, _: Body) -> Answer {
    let (conversation, access) = asked.conversation()?;
    let mut lines = conversation.lines(&access, None).await?;
    let Line { turn, json } = lines.remove(asked.find_item(&lines)?);
    asked.shelf.put(conversation.id, &tombstone(&turn, &json), Bytes::new(), Charge::Granted).await?;

    // The tombstone hides the item, and this takes its text off the disk.
    let rest = lines.iter().filter(|line| line.turn == turn).flat_map(|line| line.json.iter().copied().chain(*b"\n"));
    asked.shelf.put(conversation.id, &turn, Vec::from_iter(rest).into(), Charge::Free).await?;
    view(conversation.id, &asked.shelf.find(conversation.id).await?)
}
