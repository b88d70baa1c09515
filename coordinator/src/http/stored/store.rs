//! Reads and writes one tenant's records.
//!
//! | Key under `v1/CLUSTER/` | Content |
//! |---|---|
//! | `TENANT/resp_ID` | The record of a response |
//! | `TENANT/msg_ID` | The record of a thread's turn. The keys below spell its root as `resp_ROOT` too. |
//! | `TENANT/deleted/resp_ROOT/resp_ID` | The empty tombstone of a record in the chain that begins with `ROOT` |
//! | `TENANT/deleted/resp_0` | Empty. The tenant's responses were pruned, which leaves no other tombstones. |
//! | `TENANT/used/resp_ROOT` | Empty, and written with each further response of that chain. No record of the chain expires before it. |
//! | `TENANT/shared/HASH` | The `tools`, `instructions` or `system` of any number of records, written with each |
//! | `TENANT/items`, `TENANT/lists` | Files, jobs and conversations: see `items` |
//! | `active` | The open jobs: see `jobs::markers` |
//! | `retention` | The TTL that a gateway without `--response-ttl` applies |
//! | `probe` | Shows whether writes and deletions succeed |
//!
//! `TENANT` is derived from the tenant's secret, so a new tenant of the same name finds nothing. `CLUSTER` is the default tenant's, so
//! clusters that share a store never sweep each other's responses.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};
use std::time::Duration;

use anyhow::{Context, ensure};
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::future::try_join_all;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_admin::health::StoreFault;
use millrace_api::adapters::Api;
use millrace_api::adapters::stored::{Finished, Item, ResponseId};
use millrace_api::response_store::ResponseStoreArgs;
use millrace_host::Hold;
use millrace_types::identity::Owner;
use object_store::ObjectMeta;
use object_store::path::Path;
use parking_lot::Mutex;
use tokio::time::Instant;

use super::cache::{Cache, Entry, Key};
use super::objects::{Objects, Written};
use super::quota::Quotas;
use super::record::{self, CHAIN_MAX, Encoded, Kind, Links, Record, Turn};
use super::retention::Retention;
use crate::http::error::ApiError;
use crate::http::parsing::{Turns, Work};
use crate::state::SharedCluster;

/// Reads of one request at a time.
const READS_MAX: usize = 16;
/// Bytes that one request may read from the store.
const READ_BYTES_MAX: usize = 256 << 20;
/// The beginning of a record, which has its header and mostly its output.
pub(super) const BEGINNING_BYTES: u64 = 16 << 10;
/// Between sweeps, unless responses expire sooner.
const SWEEP_INTERVAL: Duration = Duration::from_secs(300);
/// Tombstones that wait for space. Beyond this a deletion fails while the store is full.
const UNWRITTEN_MAX: usize = 1 << 16;
/// How far the store's clock may be behind a gateway's.
const SKEW_MAX: Duration = Duration::from_secs(60);
pub(super) const TOMBSTONES: &str = "deleted";
pub(super) const USES: &str = "used";
pub(super) const SHARED: &str = "shared";
/// Names the tombstone of a pruning.
pub(super) const PRUNED: ResponseId = ResponseId(0);

/// The stored responses of all tenants.
pub(crate) struct Store {
    pub(super) objects: Objects,
    pub(super) quotas: Mutex<Quotas>,
    /// This gateway's `--response-ttl`.
    pub(super) given_ttl: Option<Duration>,
    /// Without that flag, `None` until the first scan.
    pub(super) retention: Mutex<Option<Retention>>,
    cache: Mutex<Cache>,
    /// Tombstones for which the store had no space.
    pub(super) unwritten: Mutex<Vec<Path>>,
}

/// One tenant's part of the store.
#[derive(Clone, Copy)]
pub(crate) struct Space {
    pub(crate) cluster: Owner,
    pub(crate) tenant: Owner,
}

/// One request's use of the store. Its calls take the tenant's turns, and what it reads counts as the tenant's memory.
pub(super) struct Access {
    store: Arc<Store>,
    space: Space,
    kind: Kind,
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
        let given_ttl = args.ttl();
        let quotas = Mutex::new(Quotas::new(args.quota_bytes(), SWEEP_INTERVAL.min(given_ttl.unwrap_or(SWEEP_INTERVAL))));
        let retention = Mutex::new(given_ttl.map(Retention::of));
        Ok(Some(Arc::new(Self { objects, quotas, given_ttl, retention, cache: Mutex::default(), unwritten: Mutex::default() })))
    }

    pub(crate) fn fault(&self) -> Option<StoreFault> {
        self.objects.fault().map(|fault| StoreFault { state: fault.state.to_owned(), error: fault.error })
    }

    pub(crate) fn quota_bytes(&self) -> u64 {
        self.quotas.lock().quota_bytes()
    }

    /// What this gateway last counted for a tenant, and has written since.
    pub(crate) fn bytes_of(&self, tenant: Owner) -> u64 {
        self.quotas.lock().bytes_of(tenant)
    }

    pub(crate) fn tenants_at_quota(&self, cluster: &SharedCluster) -> Vec<String> {
        // A sweep takes the state's lock inside the quotas', so that one is released first.
        let all: Vec<_> = cluster.read().policy().tenants().map(|(name, tenant)| (name.to_owned(), tenant.key.owner())).collect();
        all.into_iter().filter(|(_, owner)| self.is_at_quota(*owner)).map(|(name, _)| name).collect()
    }

    pub(super) fn is_at_quota(&self, tenant: Owner) -> bool {
        self.quotas.lock().is_full(std::time::Instant::now(), tenant)
    }

    /// Writes a tombstone, or keeps it until the store has space.
    pub(super) async fn bury(&self, path: Path) -> Result<(), ApiError> {
        match self.objects.put(path.clone(), Bytes::new()).await {
            Err(_) if self.fault().is_some_and(|fault| fault.state != "hanging") && self.unwritten.lock().len() < UNWRITTEN_MAX => {
                self.unwritten.lock().push(path);
                Ok(())
            }
            written => written,
        }
    }

    /// An entry must not outlive the tombstone of its record.
    pub(super) fn cached(&self, key: &Key) -> Option<Entry> {
        self.cache.lock().get(key).filter(|entry| entry.read.elapsed() < self.ttl())
    }

    /// Puts a turn that has just been read into the cache, unless it is too large.
    pub(super) fn remember(&self, key: Key, turn: Turn) -> Arc<Turn> {
        let turn = Arc::new(turn);
        if Cache::takes(&turn) {
            self.cache.lock().insert(key, Entry { turn: turn.clone(), written: Written::now(), read: Instant::now() });
        }
        turn
    }

    pub(crate) async fn tenants_with_data(&self, cluster: Owner) -> Result<Vec<Owner>, ApiError> {
        let folders = self.objects.folders(cluster_folder(cluster)).await?;
        Ok(folders.iter().filter_map(|folder| u64::from_str_radix(folder.filename()?, 16).ok()).map(Owner).collect())
    }

    pub(super) fn sweep_interval(&self) -> Duration {
        SWEEP_INTERVAL.min(self.ttl())
    }
}

pub(super) fn cluster_folder(cluster: Owner) -> Path {
    format!("v1/{:016x}", cluster.0).into()
}

pub(super) fn over_quota(quota_bytes: u64) -> ApiError {
    let message = format!("the tenant's stored responses and files would exceed its quota of {quota_bytes} bytes");
    ApiError::new(StatusCode::TOO_MANY_REQUESTS, "store_quota_exceeded", message)
}

impl Space {
    pub(super) fn folder(self) -> Path {
        format!("{}/{:016x}", cluster_folder(self.cluster), self.tenant.0).into()
    }

    pub(super) fn below(self, name: impl std::fmt::Display) -> Path {
        format!("{}/{name}", self.folder()).into()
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
        let allowance = Arc::new(Allowance { memory: turns.hold(), read_bytes: 0.into() });
        Self { store, space, kind: Kind::Response, allowance, turns }
    }

    pub(super) fn of_kind(self, kind: Kind) -> Self {
        Self { kind, ..self }
    }

    /// Fails if the store is known not to take a record of this size.
    pub(super) fn check_capacity(&self, bytes: usize) -> Result<(), ApiError> {
        self.store.objects.check_writable()?;
        self.store.quotas.lock().check(std::time::Instant::now(), self.space.tenant, bytes as u64).map_err(over_quota)
    }

    /// Counts memory that the request keeps.
    pub(super) fn hold(&self, bytes: usize) -> Result<(), ApiError> {
        Ok(self.allowance.memory.grow(bytes)?)
    }

    /// Counts bytes that the request has read by other means.
    pub(super) fn count_read(&self, bytes: usize) -> Result<(), ApiError> {
        self.allowance.read(bytes)
    }

    pub(super) fn keep_for(self, bytes: Bytes) -> Bytes {
        Bytes::from_owner(Counted { bytes, _allowance: self.allowance })
    }

    pub(super) async fn put(&self, id: ResponseId, links: Links, input: Vec<Item>, finished: Finished) -> Result<(), ApiError> {
        let size = record::size(&input, &finished);
        let root = links.root;
        self.hold(size)?;
        let encoded = self.turns.run(Work::Files(size), move || record::encode(id, links, &input, &finished)).await?;
        let (objects, size) = (&self.store.objects, encoded.record.len() as u64);
        let _turn = objects.await_turn(self.turns.fetch()).await?;
        self.reserve(&encoded)?;
        let shared = encoded.shared.into_iter().map(|(hash, value)| (self.space.below(format!("{SHARED}/{hash}")), value));
        let used = (root != id).then(|| (self.space.below(format!("{USES}/{root}")), Bytes::new()));
        // The record comes last, so it never names what is missing.
        let put = async {
            try_join_all(shared.chain(used).map(|(path, bytes)| objects.put(path, bytes))).await?;
            objects.put(self.path(id), encoded.record).await
        };
        put.await.inspect(|()| objects.note_stored()).inspect_err(|_| self.store.quotas.lock().release(self.space.tenant, size))
    }

    fn reserve(&self, Encoded { record, shared }: &Encoded) -> Result<(), ApiError> {
        let (mut quotas, now, tenant) = (self.store.quotas.lock(), std::time::Instant::now(), self.space.tenant);
        let reserved = shared.iter().try_for_each(|(hash, value)| quotas.reserve_shared(now, tenant, hash, value.len() as u64));
        reserved.and_then(|()| quotas.reserve(now, tenant, record.len() as u64)).map_err(over_quota)
    }

    fn path(&self, id: ResponseId) -> Path {
        match self.kind {
            Kind::Response | Kind::Conversation => self.space.below(id),
            Kind::Thread => self.space.below(Api::Messages.response_id(id.0)),
        }
    }

    /// Always asks the store.
    pub(super) async fn record(&self, id: ResponseId) -> Result<Option<Record>, ApiError> {
        self.read(id, None).await?.map(|(_, bytes)| record::decode(&bytes)).transpose()
    }

    /// The response object as its client got it.
    pub(super) async fn response(&self, record: &Record) -> Result<Bytes, ApiError> {
        let value = async |hash: &str| {
            let found = self.get(self.space.below(format!("{SHARED}/{hash}")), None).await?;
            found.map(|(_, value)| value).ok_or_else(|| record::unreadable("has lost its tools or instructions"))
        };
        record.response(&try_join_all(record.shared.iter().map(|shared| value(&shared.hash))).await?)
    }

    /// Input or output items that stored responses have named; `None` for one that is gone.
    pub(super) async fn items(&self, ids: Vec<String>) -> Result<Vec<Option<Bytes>>, ApiError> {
        let key = |id: &String| Some((self.space.tenant, ResponseId::of_item(id)?, Some(id.clone()), self.kind));
        let keys: Vec<Option<Key>> = ids.iter().map(key).collect();
        let cached: Vec<Option<Entry>> = keys.iter().map(|key| self.store.cached(key.as_ref()?)).collect();
        let deleted = if cached.iter().any(Option::is_some) { self.deleted(TOMBSTONES.into()).await? } else { HashMap::new() };
        let is_valid = |entry: &Entry, id: ResponseId| {
            let is_pruned = deleted.get(&PRUNED).is_some_and(|pruned| pruned.age() < entry.read.elapsed() + SKEW_MAX);
            !is_pruned && !deleted.contains_key(&id) && !entry.written.is_older(self.store.lifetime())
        };
        let item = |(key, cached): (Option<Key>, Option<Entry>)| {
            let cached = key.as_ref().zip(cached).filter(|(key, entry)| is_valid(entry, key.1)).map(|(_, entry)| entry.turn);
            async move {
                match (key, cached) {
                    (_, Some(turn)) => self.allowance.read(turn.bytes()).map(|()| turn.output.first().cloned()),
                    (Some(key), None) => self.read_item(key).await,
                    (None, None) => Ok(None),
                }
            }
        };
        let items: Vec<_> = keys.into_iter().zip(cached).map(item).collect();
        stream::iter(items).buffered(READS_MAX).boxed().try_collect().await
    }

    async fn read_item(&self, key: Key) -> Result<Option<Bytes>, ApiError> {
        let (response, id, read) = (key.1, key.2.as_deref().unwrap_or_default(), Instant::now());
        let Some((meta, beginning)) = self.read(response, Some(BEGINNING_BYTES)).await? else { return Ok(None) };
        let found = match record::item(&beginning, id)? {
            None if meta.size > BEGINNING_BYTES => {
                self.read(response, None).await?.map_or(Ok(None), |(_, all)| record::item(&all, id))?
            }
            found => found,
        };
        let turn = Turn { links: Links::first(response), input: Vec::new(), output: found.iter().cloned().collect() };
        if found.is_some() && Cache::takes(&turn) {
            self.store.cache.lock().insert(key, Entry { turn: Arc::new(turn.detached()), written: Written::of(&meta), read });
        }
        Ok(found)
    }

    /// The items of the responses before the one with these links. If one is gone, it is named, and the items begin after it.
    pub(super) async fn history(&self, links: &Links) -> Result<(Vec<Bytes>, Option<ResponseId>), ApiError> {
        let (mut newest_first, mut gap, mut earlier) = (Vec::new(), None, links.earlier.clone());
        // No route deletes a thread's turn.
        let may_have_tombstones = !earlier.is_empty() && self.kind == Kind::Response;
        let deleted =
            if may_have_tombstones { self.deleted(format!("{TOMBSTONES}/{}", links.root)).await? } else { HashMap::new() };
        while !earlier.is_empty() && gap.is_none() {
            if newest_first.len() >= CHAIN_MAX {
                return Err(record::unreadable("is in a chain without a beginning"));
            }
            let turns = stream::iter(earlier.clone()).map(|id| self.turn(id, deleted.contains_key(&id))).buffered(READS_MAX);
            let turns: Vec<Option<Arc<Turn>>> = turns.boxed().try_collect().await?;
            gap = turns.iter().rposition(Option::is_none).map(|at| earlier[at]);
            earlier = turns[0].as_ref().map(|oldest| oldest.links.earlier.clone()).unwrap_or_default();
            newest_first.extend(turns.into_iter().rev().map_while(|turn| turn));
        }
        Ok((newest_first.iter().rev().flat_map(|turn| turn.input.iter().chain(&turn.output)).cloned().collect(), gap))
    }

    /// Returns whether it was there. The tombstone comes first, so no gateway goes on with a cached copy of a record that is gone.
    /// In a full store it follows within seconds.
    pub(super) async fn delete(&self, id: ResponseId) -> Result<bool, ApiError> {
        let Some((meta, beginning)) = self.read(id, Some(BEGINNING_BYTES)).await? else { return Ok(false) };
        // A record that cannot be read can still be deleted.
        let tombstone = record::header_of(&beginning).map(|header| format!("{TOMBSTONES}/{}/{id}", header.links.root));
        let delete = async {
            if let Ok(tombstone) = tombstone {
                self.store.bury(self.space.below(tombstone)).await?;
            }
            self.store.objects.delete(self.path(id)).await
        };
        self.store.objects.in_turn(self.turns.fetch(), delete).await?;
        self.store.quotas.lock().release(self.space.tenant, meta.size);
        Ok(true)
    }

    /// The tombstones in a folder, with those that wait for space.
    async fn deleted(&self, folder: String) -> Result<HashMap<ResponseId, Written>, ApiError> {
        let (objects, folder) = (&self.store.objects, self.space.below(folder));
        let unwritten = self.store.unwritten.lock().iter().filter(|path| path.prefix_matches(&folder)).cloned().collect::<Vec<_>>();
        let unwritten = unwritten.iter().filter_map(|path| Some((path.filename()?.to_owned(), Written::now())));
        let names = objects.in_turn(self.turns.fetch(), objects.names(folder)).await?.into_iter().chain(unwritten);
        Ok(names.filter_map(|(name, written)| Some((ResponseId::parse(&name)?, written))).collect())
    }

    /// A turn before a response that has not expired, which keeps it alive.
    async fn turn(&self, id: ResponseId, is_deleted: bool) -> Result<Option<Arc<Turn>>, ApiError> {
        let key = (self.space.tenant, id, None, self.kind);
        if let Some(Entry { turn, .. }) = self.store.cached(&key).filter(|_| !is_deleted) {
            self.allowance.read(turn.bytes())?;
            return Ok(Some(turn));
        }
        let read = Instant::now();
        let Some((meta, bytes)) = self.get(self.path(id), None).await? else { return Ok(None) };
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
        let is_young = |(meta, _): &(ObjectMeta, Bytes)| !Written::of(meta).is_older(self.store.lifetime());
        let found = self.get(self.path(id), bytes_max).await?;
        let Some((_, bytes)) = found.as_ref().filter(|found| !is_young(found)) else { return Ok(found) };
        let Ok(header) = record::header_of(bytes) else { return Ok(None) };
        let used = self.get(self.space.below(format!("{USES}/{}", header.links.root)), None).await?;
        Ok(found.filter(|_| used.as_ref().is_some_and(is_young)))
    }

    async fn get(&self, path: Path, bytes_max: Option<u64>) -> Result<Option<(ObjectMeta, Bytes)>, ApiError> {
        let (objects, allowance) = (&self.store.objects, self.allowance.clone());
        objects.in_turn(self.turns.fetch(), objects.get(path, bytes_max, move |bytes| allowance.read(bytes))).await
    }
}
