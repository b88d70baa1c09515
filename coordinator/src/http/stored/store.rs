//! Reads and writes one tenant's records.
//!
//! | Key under `v1/CLUSTER/` | Content |
//! |---|---|
//! | `TENANT/resp_ID` | A record |
//! | `TENANT/deleted/resp_ROOT/resp_ID` | The empty tombstone of a record in the chain that begins with `ROOT` |
//! | `probe` | Shows whether writes succeed |
//!
//! `TENANT` is derived from the tenant's secret, so a new tenant of the same name finds nothing. `CLUSTER` is the default tenant's, so
//! clusters that share a store never sweep each other's responses.

use std::collections::HashSet;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_api::adapters::stored::{Finished, Item, ResponseId};
use millrace_api::response_store::ResponseStoreArgs;
use millrace_core::identity::Owner;
use millrace_memory::Hold;
use object_store::ObjectMeta;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cache::{Cache, Entry};
use super::objects::{Objects, Written};
use super::quota::Quotas;
use super::record::{self, CHAIN_MAX, Links, Record, Turn};
use crate::http::error::ApiError;
use crate::http::parsing::{Turns, Work};

/// Reads of one request at a time.
pub(super) const READS_MAX: usize = 16;
/// Bytes that one request may read from the store.
const READ_BYTES_MAX: usize = 256 << 20;
/// The beginning of a record, which has its header and mostly its output.
const BEGINNING_BYTES: u64 = 16 << 10;
/// Between sweeps, unless responses expire sooner.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
pub(super) const TOMBSTONES: &str = "deleted";

/// The stored responses of all tenants.
pub(crate) struct Store {
    pub(super) objects: Objects,
    pub(super) quotas: Mutex<Quotas>,
    pub(super) ttl: Duration,
    cache: Mutex<Cache>,
}

/// One tenant's part of the store.
#[derive(Clone, Copy)]
pub(super) struct Space {
    pub(super) cluster: Owner,
    pub(super) tenant: Owner,
}

/// One request's use of the store. Its calls take the tenant's turns, and what it reads counts as the tenant's memory.
pub(super) struct Access {
    store: Arc<Store>,
    space: Space,
    pub(super) turns: Arc<Turns>,
    allowance: Arc<Allowance>,
}

struct Allowance {
    memory: Hold,
    read_bytes: AtomicUsize,
}

/// A response's body, which counts as its tenant's memory until it is sent.
struct Counted {
    bytes: Bytes,
    _allowance: Arc<Allowance>,
}

impl Store {
    /// `None` if the flags name no store.
    pub(crate) fn open(args: &ResponseStoreArgs) -> anyhow::Result<Option<Arc<Self>>> {
        let Some(location) = &args.response_store else {
            ensure!(!args.has_limits(), "--response-ttl and --response-quota need --response-store");
            return Ok(None);
        };
        let objects = Objects::open(location, args.response_store_instance_credentials);
        let objects = objects.with_context(|| format!("--response-store {location}"))?;
        let quotas = Mutex::new(Quotas::new(args.quota_bytes(), SWEEP_INTERVAL.min(args.ttl())));
        Ok(Some(Arc::new(Self { objects, quotas, ttl: args.ttl(), cache: Mutex::default() })))
    }

    pub(super) fn sweep_interval(&self) -> Duration {
        SWEEP_INTERVAL.min(self.ttl)
    }
}

pub(super) fn cluster_folder(cluster: Owner) -> Path {
    format!("v1/{:016x}", cluster.0).into()
}

impl Space {
    pub(super) fn folder(self) -> Path {
        format!("{}/{:016x}", cluster_folder(self.cluster), self.tenant.0).into()
    }

    fn record(self, id: ResponseId) -> Path {
        format!("{}/{id}", self.folder()).into()
    }

    fn tombstones(self, root: ResponseId) -> Path {
        format!("{}/{TOMBSTONES}/{root}", self.folder()).into()
    }
}

impl Allowance {
    fn read(&self, bytes: usize) -> Result<(), ApiError> {
        if self.read_bytes.fetch_add(bytes, Relaxed) + bytes > READ_BYTES_MAX {
            let message =
                format!("the stored responses that this request needs have over {READ_BYTES_MAX} bytes, which is the limit");
            return Err(ApiError::new(StatusCode::PAYLOAD_TOO_LARGE, "body_too_large", message));
        }
        Ok(self.memory.grow(bytes)?)
    }
}

impl AsRef<[u8]> for Counted {
    fn as_ref(&self) -> &[u8] {
        &self.bytes
    }
}

impl Access {
    pub(super) fn new(store: Arc<Store>, space: Space, turns: Arc<Turns>) -> Self {
        Self { store, space, allowance: Arc::new(Allowance { memory: turns.hold(), read_bytes: 0.into() }), turns }
    }

    /// Counts memory that the request keeps.
    pub(super) fn hold(&self, bytes: usize) -> Result<(), ApiError> {
        Ok(self.allowance.memory.grow(bytes)?)
    }

    pub(super) fn keep_for(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _allowance: self.allowance })
    }

    pub(super) async fn put(&self, id: ResponseId, links: Links, input: Vec<Item>, finished: &Finished) -> Result<(), ApiError> {
        let (size, output, response) = (record::size(&input, finished), finished.items.clone(), finished.json.clone());
        self.hold(size)?;
        let encode = move || {
            let mut bytes = record::encode(id, links, &input, &output);
            bytes.extend_from_slice(&response);
            bytes.push(b'\n');
            Bytes::from(bytes)
        };
        let bytes = self.turns.run(Work::Files(size), encode).await?;
        let (size, _turn) = (bytes.len() as u64, self.store.objects.await_turn(self.turns.fetch()).await?);
        self.store.quotas.lock().reserve(self.space.tenant, size).map_err(|quota| {
            let message = format!("the tenant's stored responses would exceed its quota of {quota} bytes");
            ApiError::new(StatusCode::TOO_MANY_REQUESTS, "store_quota_exceeded", message)
        })?;
        let put = self.store.objects.put(self.space.record(id), bytes).await;
        put.inspect_err(|_| self.store.quotas.lock().release(self.space.tenant, size))
    }

    /// Always asks the store.
    pub(super) async fn record(&self, id: ResponseId) -> Result<Option<Record>, ApiError> {
        self.read(id, None).await?.map(|(_, bytes)| record::decode(&bytes)).transpose()
    }

    /// An input or output item that a stored response has named.
    pub(super) async fn item(&self, id: &str) -> Result<Option<Bytes>, ApiError> {
        let Some(response) = ResponseId::of_item(id) else { return Ok(None) };
        let Some((meta, beginning)) = self.read(response, Some(BEGINNING_BYTES)).await? else { return Ok(None) };
        match record::item(&beginning, id)? {
            None if meta.size > BEGINNING_BYTES => {
                self.read(response, None).await?.map_or(Ok(None), |(_, all)| record::item(&all, id))
            }
            found => Ok(found),
        }
    }

    /// The items of the responses before the one with these links. If one is gone, it is named, and the items begin after it.
    pub(super) async fn history(&self, links: &Links) -> Result<(Vec<Bytes>, Option<ResponseId>), ApiError> {
        let (mut newest_first, mut gap, mut earlier) = (Vec::new(), None, links.earlier.clone());
        let deleted = if earlier.is_empty() { HashSet::new() } else { self.deleted(links.root).await? };
        while !earlier.is_empty() && gap.is_none() {
            if newest_first.len() >= CHAIN_MAX {
                return Err(record::unreadable("is in a chain without a beginning"));
            }
            let turns = stream::iter(earlier.clone()).map(|id| self.turn(id, deleted.contains(&id))).buffered(READS_MAX);
            let turns: Vec<Option<Arc<Turn>>> = turns.boxed().try_collect().await?;
            gap = turns.iter().rposition(Option::is_none).map(|at| earlier[at]);
            earlier = turns[0].as_ref().map(|oldest| oldest.links.earlier.clone()).unwrap_or_default();
            newest_first.extend(turns.into_iter().rev().map_while(|turn| turn));
        }
        Ok((newest_first.iter().rev().flat_map(|turn| turn.input.iter().chain(&turn.output)).cloned().collect(), gap))
    }

    /// Returns whether it was there. The tombstone comes first, so no gateway goes on with a cached copy of a record that is gone.
    pub(super) async fn delete(&self, id: ResponseId) -> Result<bool, ApiError> {
        let Some((meta, beginning)) = self.read(id, Some(BEGINNING_BYTES)).await? else { return Ok(false) };
        let _turn = self.turns.fetch().await;
        // A record that cannot be read can still be deleted.
        if let Ok(links) = record::links(&beginning) {
            self.store.objects.put(format!("{}/{id}", self.space.tombstones(links.root)).into(), Bytes::new()).await?;
        }
        self.store.objects.delete(self.space.record(id)).await?;
        self.store.quotas.lock().release(self.space.tenant, meta.size);
        Ok(true)
    }

    async fn deleted(&self, root: ResponseId) -> Result<HashSet<ResponseId>, ApiError> {
        let _turn = self.turns.fetch().await;
        let names = self.store.objects.names(self.space.tombstones(root)).await?;
        Ok(names.iter().filter_map(|name| ResponseId::parse(name)).collect())
    }

    async fn turn(&self, id: ResponseId, is_deleted: bool) -> Result<Option<Arc<Turn>>, ApiError> {
        let key = (self.space.tenant, id);
        let cached = self.store.cache.lock().get(key).filter(|entry| !is_deleted && !entry.written.is_older(self.store.ttl));
        if let Some(Entry { turn, .. }) = cached {
            self.allowance.read(turn.bytes())?;
            return Ok(Some(turn));
        }
        let read = Instant::now();
        let Some((meta, bytes)) = self.read(id, None).await? else { return Ok(None) };
        let turn = record::decode(&bytes)?.turn;
        if !Cache::takes(&turn) {
            return Ok(Some(Arc::new(turn)));
        }
        let turn = Arc::new(turn.detached());
        self.store.cache.lock().insert(key, Entry { turn: turn.clone(), written: Written::of(&meta), read });
        Ok(Some(turn))
    }

    /// A record that has expired is absent, whether it has been swept or not.
    async fn read(&self, id: ResponseId, bytes_max: Option<u64>) -> Result<Option<(ObjectMeta, Bytes)>, ApiError> {
        let (allowance, _turn) = (self.allowance.clone(), self.turns.fetch().await);
        let found = self.store.objects.get(self.space.record(id), bytes_max, move |bytes| allowance.read(bytes)).await?;
        Ok(found.filter(|(meta, _)| !Written::of(meta).is_older(self.store.ttl)))
    }
}
