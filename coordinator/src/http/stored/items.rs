//! Files, jobs and conversations in a tenant's part of the store. Each is an *item*: a folder of objects, and an entry in a list.
//!
//! | Key under the tenant's folder | Content |
//! |---|---|
//! | `items/ID/meta` | JSON with the format, 1. It is written last and deleted first, so an item exists exactly while it does. |
//! | `items/ID/NAME` | The item's other objects |
//! | `lists/KIND/ID.EXPIRY.LABEL` | Empty. Lists and sweeps need only these names, and their times of writing. |

use std::collections::HashMap;
use std::fmt;
use std::ops::Range;
use std::sync::Arc;
use std::time::Duration;

use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures_util::TryStreamExt;
use millrace_api::front::Order;
use object_store::ObjectMeta;
use object_store::path::Path;
use serde::de::DeserializeOwned;
use serde::{Deserialize, Serialize};

use super::objects::{self, Objects, Written};
use super::quota::cost;
use super::store::{Space, Store, over_quota};
use crate::http::error::ApiError;
use crate::http::parsing::Turns;
use crate::http::respond::unix_seconds;

pub(super) const ITEMS: &str = "items";
pub(super) const LISTS: &str = "lists";
pub(super) const META: &str = "meta";
const FORMAT: u32 = 1;
/// Reads of one request or job at a time.
pub(super) const READS_MAX: usize = 8;
/// What an interrupted upload or deletion has left stays so long.
const INCOMPLETE_AGE_MAX: Duration = Duration::from_secs(3600);

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) enum ItemKind {
    File,
    Batch,
    MessageBatch,
    Background,
    Conversation,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub(super) struct ItemId {
    pub kind: ItemKind,
    pub number: u128,
}

/// The object `meta`. Times are seconds since 1970.
#[derive(Clone, Debug, Serialize, Deserialize)]
pub(super) struct Meta<Item> {
    format: u32,
    pub created_s: u64,
    pub expires_s: Option<u64>,
    /// A list can be filtered by it.
    pub label: String,
    pub item: Item,
}

/// An entry of a list.
#[derive(Clone, Debug)]
pub(super) struct Listed {
    pub id: ItemId,
    pub label: String,
    pub written: Written,
    expires_s: Option<u64>,
}

/// How a write counts against the tenant's quota.
#[derive(Clone, Copy)]
pub(super) enum Charge {
    /// It is refused beyond the quota.
    Checked,
    /// It belongs to work that has been accepted.
    Granted,
    /// It replaces an object.
    Free,
}

/// One tenant's items.
#[derive(Clone)]
pub(super) struct Shelf {
    pub store: Arc<Store>,
    pub space: Space,
    /// `None` for an operator.
    pub turns: Option<Arc<Turns>>,
}

impl ItemKind {
    const ALL: [Self; 5] = [Self::File, Self::Batch, Self::MessageBatch, Self::Background, Self::Conversation];

    const fn prefix(self) -> &'static str {
        match self {
            Self::File => "file-",
            Self::Batch => "batch_",
            Self::MessageBatch => "msgbatch_",
            Self::Background => "resp_",
            Self::Conversation => "conv_",
        }
    }

    fn list(self) -> String {
        format!("{LISTS}/{}", self.prefix().trim_end_matches(['-', '_']))
    }

    /// The proxy may give one request to two gateways. Both then create the same item.
    pub fn new_id(self, headers: &HeaderMap) -> Result<ItemId, ApiError> {
        Ok(ItemId { kind: self, number: Order::of(headers)?.map_or_else(rand::random, |order| order.id) })
    }

    /// The id of this kind that a client has named.
    pub fn parse(self, text: &str) -> Result<ItemId, ApiError> {
        ItemId::parse(text).filter(|id| id.kind == self).ok_or_else(|| self.not_found(text))
    }

    pub fn not_found(self, id: impl fmt::Display) -> ApiError {
        let (code, noun) = match self {
            Self::File => ("file_not_found", "file"),
            Self::Batch | Self::MessageBatch => ("batch_not_found", "batch"),
            Self::Background => ("response_not_found", "background response"),
            Self::Conversation => ("conversation_not_found", "conversation"),
        };
        ApiError::new(
            StatusCode::NOT_FOUND,
            code,
            format!("No {noun} has the id '{:.80}'. It may have expired, or been deleted.", id.to_string()),
        )
    }
}

impl ItemId {
    pub fn parse(text: &str) -> Option<Self> {
        let of_kind =
            |kind: ItemKind| Some(Self { kind, number: u128::from_str_radix(text.strip_prefix(kind.prefix())?, 16).ok()? });
        ItemKind::ALL.into_iter().find_map(of_kind).filter(|id| id.to_string() == text)
    }
}

impl fmt::Display for ItemId {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(formatter, "{}{:032x}", self.kind.prefix(), self.number)
    }
}

impl<Item> Meta<Item> {
    /// Of an item that begins now.
    pub fn new(ttl_s: Option<u64>, label: &str, item: Item) -> Self {
        let created_s = unix_seconds();
        Self { format: FORMAT, created_s, expires_s: ttl_s.map(|ttl_s| created_s + ttl_s), label: label.to_owned(), item }
    }
}

impl Listed {
    fn of(entry: &ObjectMeta) -> Option<Self> {
        let mut parts = entry.location.filename()?.split('.');
        let (id, expires_s, label) = (ItemId::parse(parts.next()?)?, parts.next()?.parse().ok()?, parts.next()?.to_owned());
        Some(Self { id, label, written: Written::of(entry), expires_s: Some(expires_s).filter(|at_s| *at_s > 0) })
    }
}

fn has_expired(expires_s: Option<u64>) -> bool {
    expires_s.is_some_and(|at_s| unix_seconds() >= at_s)
}

pub(super) fn unreadable(id: ItemId, why: &str) -> ApiError {
    ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "stored_item_unreadable", format!("the stored data of {id} {why}"))
}

impl Shelf {
    fn path(&self, id: ItemId, name: &str) -> Path {
        self.space.below(format!("{ITEMS}/{id}/{name}"))
    }

    /// Makes a call in the tenant's turn. It is a task of its own, so that a caller that is not polled keeps no turn.
    pub async fn call<T: Send + 'static, Call: Future<Output = Result<T, ApiError>> + Send>(
        &self,
        call: impl FnOnce(Arc<Store>) -> Call + Send + 'static,
    ) -> Result<T, ApiError> {
        let (store, turns) = (self.store.clone(), self.turns.clone());
        let in_turn = async move {
            let _turn = match &turns {
                Some(turns) => Some(Objects::within_timeout(turns.fetch()).await?),
                None => None,
            };
            call(store).await
        };
        tokio::spawn(in_turn).await.map_err(|_| objects::unavailable())?
    }

    pub async fn get(&self, id: ItemId, name: &str) -> Result<Option<Bytes>, ApiError> {
        self.get_range(id, name, None).await
    }

    pub async fn get_range(&self, id: ItemId, name: &str, range: Option<Range<u64>>) -> Result<Option<Bytes>, ApiError> {
        let path = self.path(id, name);
        let found = self.call(async move |store| store.objects.get_range(path, range, |_| Ok(())).await).await?;
        Ok(found.map(|(_, bytes)| bytes))
    }

    pub async fn get_json<T: DeserializeOwned>(&self, id: ItemId, name: &str) -> Result<Option<T>, ApiError> {
        let parse = |bytes: Bytes| serde_json::from_slice(&bytes).map_err(|_| unreadable(id, "is damaged"));
        self.get(id, name).await?.map(parse).transpose()
    }

    pub async fn put(&self, id: ItemId, name: &str, bytes: Bytes, charge: Charge) -> Result<(), ApiError> {
        let (path, size) = (self.path(id, name), bytes.len() as u64);
        if matches!(charge, Charge::Checked) {
            self.check_capacity(size)?;
        }
        self.call(async move |store| store.objects.put(path, bytes).await).await?;
        if !matches!(charge, Charge::Free) {
            self.store.quotas.lock().add(self.space.tenant, size);
        }
        Ok(())
    }

    pub async fn put_json(&self, id: ItemId, name: &str, value: &impl Serialize, charge: Charge) -> Result<(), ApiError> {
        self.put(id, name, serde_json::to_vec(value).expect("stored values have string keys").into(), charge).await
    }

    /// Returns false, and changes nothing, if the object exists.
    pub async fn create(&self, id: ItemId, name: &str, bytes: Bytes) -> Result<bool, ApiError> {
        let (path, size) = (self.path(id, name), bytes.len() as u64);
        let is_new = self.call(async move |store| store.objects.create(path, bytes).await).await?;
        if is_new {
            self.store.quotas.lock().add(self.space.tenant, size);
        }
        Ok(is_new)
    }

    /// Fails if the store is known not to take so many bytes of this tenant.
    pub fn check_capacity(&self, bytes: u64) -> Result<(), ApiError> {
        self.store.objects.check_writable()?;
        self.check_quota(bytes)
    }

    pub fn check_quota(&self, bytes: u64) -> Result<(), ApiError> {
        self.store.quotas.lock().check(std::time::Instant::now(), self.space.tenant, bytes).map_err(over_quota)
    }

    /// The names of an item's objects, in order.
    pub async fn names(&self, id: ItemId) -> Result<Vec<String>, ApiError> {
        let folder = self.path(id, "");
        let mut names = Vec::from_iter(
            self.call(async move |store| store.objects.names(folder).await).await?.into_iter().map(|(name, _)| name),
        );
        names.sort_unstable();
        Ok(names)
    }

    /// An item that has expired is absent, whether it has been swept or not.
    pub async fn meta<Item: DeserializeOwned>(&self, id: ItemId) -> Result<Option<Meta<Item>>, ApiError> {
        let Some(meta) = self.get_json::<serde_json::Value>(id, META).await? else { return Ok(None) };
        if meta["format"] != FORMAT {
            return Err(unreadable(id, "has the format of a later release"));
        }
        let meta: Meta<Item> = serde_json::from_value(meta).map_err(|_| unreadable(id, "is damaged"))?;
        Ok(Some(meta).filter(|meta| !has_expired(meta.expires_s)))
    }

    /// [`Self::meta`] of an item that a client has named.
    pub async fn find<Item: DeserializeOwned>(&self, id: ItemId) -> Result<Meta<Item>, ApiError> {
        self.meta(id).await?.ok_or_else(|| id.kind.not_found(id))
    }

    /// Makes an item exist, once its other objects are written.
    pub async fn commit<Item: Serialize>(&self, id: ItemId, meta: &Meta<Item>, charge: Charge) -> Result<(), ApiError> {
        let entry = self.list_entry(id, meta);
        self.call(async move |store| store.objects.put(entry, Bytes::new()).await).await?;
        self.put_json(id, META, meta, charge).await
    }

    fn list_entry<Item>(&self, id: ItemId, meta: &Meta<Item>) -> Path {
        self.space.below(format!("{}/{id}.{}.{}", id.kind.list(), meta.expires_s.unwrap_or(0), meta.label))
    }

    /// Newest first. An entry's item may be absent.
    pub async fn list(&self, kind: ItemKind) -> Result<Vec<Listed>, ApiError> {
        let folder = self.space.below(kind.list());
        let entries = self.call(async move |store| store.objects.list(folder).await).await?;
        let mut listed = Vec::from_iter(entries.iter().filter_map(Listed::of).filter(|own| !has_expired(own.expires_s)));

        // Two gateways that create one item may give it two entries.
        listed.sort_by_key(|own| own.id);
        listed.dedup_by_key(|own| own.id);
        listed.sort_by_key(|own| std::cmp::Reverse(own.written));
        Ok(listed)
    }

    /// What cannot be deleted now is left to the sweep.
    pub async fn delete<Item>(&self, id: ItemId, meta: &Meta<Item>) -> Result<(), ApiError> {
        let (path, entry) = (self.path(id, META), self.list_entry(id, meta));
        self.call(async move |store| store.objects.delete(path).await).await?;
        self.store.quotas.lock().release(self.space.tenant, 0);

        let _ = self.call(async move |store| store.objects.delete(entry).await).await;
        self.discard(id, &[""]).await;
        Ok(())
    }

    /// Deletes the objects of an item whose names begin with one of `prefixes`, as far as the store allows.
    pub async fn discard(&self, id: ItemId, prefixes: &'static [&str]) {
        let (folder, tenant) = (self.path(id, ""), self.space.tenant);
        let is_doomed = |name: &str| prefixes.iter().any(|prefix| name.starts_with(prefix));
        let discard = async move |store: Arc<Store>| {
            for size in store.objects.delete_below(folder, is_doomed).await? {
                store.quotas.lock().release(tenant, size);
            }
            Ok(())
        };
        let _ = self.call(discard).await;
    }
}

/// What a sweep knows of one item.
#[derive(Default)]
struct Swept {
    entries: Vec<Path>,
    has_expired: bool,
    has_meta: bool,
    newest: Option<Written>,
    bytes: u64,
}

/// Removes the items that have expired, are incomplete, or have had no write for `unused_for`. Returns the bytes of the others.
pub(super) async fn sweep(store: &Store, space: Space, unused_for: Duration) -> anyhow::Result<u64> {
    let mut items = HashMap::<ItemId, Swept>::new();
    let mut entries = store.objects.store.list(Some(&space.below(LISTS)));
    while let Some(entry) = entries.try_next().await? {
        let Some(listed) = Listed::of(&entry) else { continue };
        let item = items.entry(listed.id).or_default();
        item.has_expired |= has_expired(listed.expires_s);
        item.newest = item.newest.max(Some(listed.written));
        item.entries.push(entry.location);
    }

    let mut objects = store.objects.store.list(Some(&space.below(ITEMS)));
    while let Some(object) = objects.try_next().await? {
        let Some(id) = object.location.as_ref().rsplit('/').nth(1).and_then(ItemId::parse) else { continue };
        let item = items.entry(id).or_default();
        item.has_meta |= object.location.filename() == Some(META);
        item.newest = item.newest.max(Some(Written::of(&object)));
        item.bytes += cost(object.size);
    }

    let mut kept_bytes = 0;
    for (id, item) in items {
        let is_whole = item.has_meta && !item.entries.is_empty();
        let age_max = if is_whole { unused_for } else { unused_for.min(INCOMPLETE_AGE_MAX) };
        if !item.has_expired && item.newest.is_some_and(|newest| !newest.is_older(age_max)) {
            kept_bytes += item.bytes;
            continue;
        }
        let folder = space.below(format!("{ITEMS}/{id}"));
        store.remove(vec![space.below(format!("{ITEMS}/{id}/{META}"))]).await?;
        store.remove(store.objects.store.list(Some(&folder)).map_ok(|object| object.location).try_collect().await?).await?;
        store.remove(item.entries).await?;
    }
    Ok(kept_bytes)
}
