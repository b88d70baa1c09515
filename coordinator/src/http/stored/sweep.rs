//! Removes expired responses and those of deleted tenants, and counts what is left. Every gateway does so, and needs no leader for it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::anyhow;
use bytes::Bytes;
use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_admin::tenants::StoredResponses;
use millrace_api::adapters::stored::ResponseId;
use millrace_control::freshness;
use millrace_control::types::DEFAULT_TENANT;
use millrace_types::identity::Owner;
use object_store::ObjectMeta;
use object_store::path::Path;
use tokio::time::sleep;
use tracing::warn;

use super::cache;
use super::items::{self, ITEMS, LISTS};
use super::objects::Written;
use super::quota::{Counted, Standing, cost};
use super::record;
use super::store::{BEGINNING_BYTES, PRUNED, SHARED, Space, Store, TOMBSTONES, USES, cluster_folder};
use crate::app::App;
use crate::tenant::TenantId;

const TICK: Duration = Duration::from_secs(1);
/// The objects of a tenant that this gateway has never known stay so long: far longer than a replica that serves can lag.
const UNKNOWN_AGE_MAX: Duration = Duration::from_secs(600);
/// A shared value is written at most this long before its record.
const WRITE_TIME_MAX: Duration = Duration::from_secs(60);
/// Objects in one request to delete.
const DELETIONS_MAX: usize = 1000;

/// Probes and sweeps until the replica stops. A sweep that hangs does not hold up the probes.
pub(in crate::http) async fn maintain(store: Arc<Store>, app: Arc<App>) {
    let probes = async {
        loop {
            if let Some(cluster) = cluster(&app) {
                store.objects.probe(format!("{}/probe", cluster_folder(cluster)).into()).await;
            }
            store.write_tombstones().await;
            sleep(TICK).await;
        }
    };
    let sweeps = async {
        let mut next_scan = Instant::now();
        loop {
            if let Some(cluster) = cluster(&app).filter(|_| is_up_to_date(&app)) {
                if Instant::now() >= next_scan {
                    next_scan = Instant::now() + if store.scan(cluster).await.is_ok() { store.sweep_interval() } else { 10 * TICK };
                }
                store.sweep_due(cluster, || tenants(&app)).await;
            }
            sleep(TICK).await;
        }
    };
    tokio::select! {
        _ = app.shutdown.wait() => {}
        () = probes => {}
        () = sweeps => {}
    }
}

/// A replica that is replaying its log, or has no quorum, would take a tenant that it has not heard of for a deleted one.
pub(super) fn is_up_to_date(app: &App) -> bool {
    app.dispatcher.fresh().is_ok() && app.dispatcher.lifecycle().standing(Instant::now()) == freshness::Standing::Fresh
}

pub(super) fn cluster(app: &App) -> Option<Owner> {
    TenantId::named(app.cluster.read().policy(), DEFAULT_TENANT).owner
}

fn tenants(app: &App) -> HashSet<Owner> {
    app.cluster.read().policy().tenants().map(|(_, tenant)| tenant.key.owner()).collect()
}

impl Store {
    /// Finds the tenants that have stored something through other gateways, or before this one started, and the TTL.
    pub(super) async fn scan(&self, cluster: Owner) -> anyhow::Result<()> {
        let folders = self.objects.store.list_with_delimiter(Some(&cluster_folder(cluster))).await?.common_prefixes;
        self.settle_retention(cluster, !folders.is_empty()).await?;

        let tenants = folders.iter().filter_map(|folder| u64::from_str_radix(folder.filename()?, 16).ok());
        tenants.for_each(|tenant| self.quotas.lock().found(Owner(tenant)));
        Ok(())
    }

    /// `tenants` is asked under the quotas' lock, or a tenant that is created and writes in between would be taken for a deleted one.
    pub(super) async fn sweep_due(&self, cluster: Owner, tenants: impl FnOnce() -> HashSet<Owner>) {
        let due = {
            let mut quotas = self.quotas.lock();
            let tenants = tenants();
            quotas.due(Instant::now(), |tenant| tenants.contains(&tenant))
        };
        for (tenant, standing) in due {
            let unused_for = match standing {
                Standing::Exists => Duration::MAX,
                Standing::Unknown => UNKNOWN_AGE_MAX,
                Standing::Deleted => Duration::ZERO,
            };
            if let Err(error) = self.sweep(Space { cluster, tenant }, unused_for, standing).await {
                warn!(error = millrace_api::request_id::redact(&format!("{error:#}")), "stored responses could not be swept");
            }
        }
    }

    /// Counts a tenant's responses for an operator. With `unused_for`, it first removes the conversations that have had no response for so long.
    pub(crate) async fn inspect(&self, space: Space, unused_for: Option<Duration>) -> anyhow::Result<StoredResponses> {
        let counts = self.sweep(space, unused_for.unwrap_or(Duration::MAX), Standing::Exists).await?;
        if unused_for.is_some() {
            self.bury(space.below(format!("{TOMBSTONES}/{PRUNED}"))).await.map_err(|error| anyhow!(error.message))?;
        }
        Ok(StoredResponses { quota_bytes: self.quota_bytes(), ttl_s: self.ttl().as_secs(), ..counts })
    }

    pub(super) async fn write_tombstones(&self) {
        loop {
            let Some(path) = self.unwritten.lock().first().cloned() else { return };
            if self.objects.put(path, Bytes::new()).await.is_err() {
                return;
            }
            self.unwritten.lock().swap_remove(0);
        }
    }

    /// Removes what has expired or been `unused_for` so long, and tells the quota what is left. Returns the counts.
    async fn sweep(&self, space: Space, unused_for: Duration, standing: Standing) -> anyhow::Result<StoredResponses> {
        let (began, lifetime) = (Instant::now(), self.lifetime().min(unused_for));
        self.quotas.lock().begin_sweep(space.tenant);
        let tombstone_lifetime = if standing == Standing::Exists { self.ttl() } else { lifetime }.min(2 * cache::LIFETIME);
        let mut sweep = Sweep { store: self, space, lifetime, doomed: Vec::new(), counted: Counted::default() };
        let mut swept = sweep.run(tombstone_lifetime).await;
        if swept.is_ok() {
            swept = items::sweep(self, space, unused_for).await.map(|bytes| sweep.counted.bytes += bytes);
        }
        let Counted { responses, bytes, removed, .. } = sweep.counted;
        self.quotas.lock().end_sweep(space.tenant, began..Instant::now(), swept.is_ok().then_some(sweep.counted));
        swept.map(|()| StoredResponses { responses, bytes, removed, ..StoredResponses::default() })
    }

    /// Another gateway may have been faster.
    pub(super) async fn remove(&self, paths: Vec<Path>) -> object_store::Result<()> {
        let mut results = self.objects.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                result?;
            }
        }
        Ok(())
    }
}

/// One pass over a tenant's objects. Its memory grows only with the chains that are in use and the shared values.
struct Sweep<'a> {
    store: &'a Store,
    space: Space,
    lifetime: Duration,
    doomed: Vec<Path>,
    counted: Counted,
}

/// What the records that stay need of the shared values.
#[derive(Default)]
struct Needs {
    /// Those of the records that outlive their own time.
    hashes: HashSet<String>,
    oldest: Option<Written>,
}

impl Sweep<'_> {
    async fn run(&mut self, tombstone_lifetime: Duration) -> anyhow::Result<()> {
        let (mut objects, mut roots) = (self.list(Some(USES)), HashSet::new());
        while let Some(meta) = objects.try_next().await? {
            if Written::of(&meta).is_older(self.lifetime) {
                self.doom(meta.location).await?;
            } else {
                roots.extend(meta.location.filename().and_then(ResponseId::parse));
            }
        }
        let needs = self.records(&roots, tombstone_lifetime).await?;
        self.shared_values(&needs).await?;
        Ok(self.store.remove(std::mem::take(&mut self.doomed)).await?)
    }

    /// `roots` are those of the chains that are in use.
    async fn records(&mut self, roots: &HashSet<ResponseId>, tombstone_lifetime: Duration) -> anyhow::Result<Needs> {
        let (mut objects, mut needs) = (self.list(None), Needs::default());
        while let Some(meta) = objects.try_next().await? {
            let (written, is_in) = (Written::of(&meta), |folder| meta.location.parts().any(|part| part.as_ref() == folder));
            if is_in(TOMBSTONES) && written.is_older(tombstone_lifetime) {
                self.doom(meta.location).await?;
            } else if [TOMBSTONES, USES, SHARED, ITEMS, LISTS].into_iter().any(is_in) {
                continue;
            } else if !written.is_older(self.lifetime) || self.is_in_use(&meta, roots, &mut needs).await? {
                needs.oldest = Some(needs.oldest.map_or(written, |oldest| oldest.min(written)));
                self.counted.responses += 1;
                self.counted.bytes += cost(meta.size);
            } else {
                self.counted.removed += 1;
                self.doom(meta.location).await?;
            }
        }
        Ok(needs)
    }

    async fn is_in_use(&self, meta: &ObjectMeta, roots: &HashSet<ResponseId>, needs: &mut Needs) -> anyhow::Result<bool> {
        if roots.is_empty() {
            return Ok(false);
        }
        let beginning = self.store.objects.get(meta.location.clone(), Some(BEGINNING_BYTES), |_| Ok(())).await;
        let header = beginning.map_err(|error| anyhow!(error.message))?.and_then(|(_, bytes)| record::header_of(&bytes).ok());
        let Some(header) = header.filter(|header| roots.contains(&header.links.root)) else { return Ok(false) };
        needs.hashes.extend(header.shared.into_iter().map(|shared| shared.hash));
        Ok(true)
    }

    /// A value is written just before each record that has it. So it is not needed if all records are newer, or have expired.
    async fn shared_values(&mut self, needs: &Needs) -> anyhow::Result<()> {
        let (mut objects, margin) = (self.list(Some(SHARED)), WRITE_TIME_MAX.min(self.lifetime));
        while let Some(meta) = objects.try_next().await? {
            let (hash, age) = (meta.location.filename().unwrap_or_default().to_owned(), Written::of(&meta).age());
            let oldest = needs.oldest.map_or(Duration::ZERO, Written::age).min(self.lifetime);
            if age < oldest + margin || needs.hashes.contains(&hash) {
                self.counted.bytes += cost(meta.size);
                self.counted.shared.insert(hash);
            } else {
                self.doom(meta.location).await?;
            }
        }
        Ok(())
    }

    fn list(&self, folder: Option<&str>) -> BoxStream<'static, object_store::Result<ObjectMeta>> {
        self.store.objects.store.list(Some(&folder.map_or_else(|| self.space.folder(), |folder| self.space.below(folder))))
    }

    async fn doom(&mut self, path: Path) -> object_store::Result<()> {
        self.doomed.push(path);
        if self.doomed.len() < DELETIONS_MAX { Ok(()) } else { self.store.remove(std::mem::take(&mut self.doomed)).await }
    }
}
