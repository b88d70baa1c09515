//! Removes expired responses and those of deleted tenants, and counts what is left. Every gateway does so, and needs no leader for it.

use std::collections::HashSet;
use std::sync::Arc;
use std::time::{Duration, Instant};

use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_control::types::DEFAULT_TENANT;
use millrace_core::identity::Owner;
use object_store::ObjectMeta;
use object_store::path::Path;
use tokio::time::sleep;
use tracing::warn;

use super::cache;
use super::objects::Written;
use super::quota::{Standing, cost};
use super::store::{Space, Store, TOMBSTONES, cluster_folder};
use crate::app::App;
use crate::tenant::TenantId;

const TICK: Duration = Duration::from_secs(1);
/// The objects of a tenant that this gateway has never known stay so long: far longer than a replica that serves can lag.
const UNKNOWN_AGE_MAX: Duration = Duration::from_secs(600);
/// Objects in one request to delete.
const DELETIONS_MAX: usize = 1000;

/// Probes and sweeps until the replica stops. A sweep that hangs does not hold up the probes.
pub(in crate::http) async fn maintain(store: Arc<Store>, app: Arc<App>) {
    let probes = async {
        loop {
            if let Some(cluster) = cluster(&app) {
                store.objects.probe(format!("{}/probe", cluster_folder(cluster)).into()).await;
            }
            sleep(TICK).await;
        }
    };
    let sweeps = async {
        let mut next_scan = Instant::now();
        loop {
            if let Some(cluster) = cluster(&app).filter(|_| app.dispatcher.fresh().is_ok()) {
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

fn cluster(app: &App) -> Option<Owner> {
    TenantId::named(app.cluster.read().policy(), DEFAULT_TENANT).owner
}

fn tenants(app: &App) -> HashSet<Owner> {
    app.cluster.read().policy().tenants().map(|(_, tenant)| tenant.key.owner()).collect()
}

impl Store {
    /// Finds the tenants that have stored something through other gateways, or before this one started.
    pub(super) async fn scan(&self, cluster: Owner) -> object_store::Result<()> {
        let folders = self.objects.store.list_with_delimiter(Some(&cluster_folder(cluster))).await?.common_prefixes;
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
            let began = Instant::now();
            self.quotas.lock().begin_sweep(tenant);
            let counted = self.sweep(Space { cluster, tenant }, standing).await;
            let counted = counted.inspect_err(|error| warn!(%error, "stored responses could not be swept")).ok();
            self.quotas.lock().end_sweep(tenant, began..Instant::now(), counted);
        }
    }

    /// Returns the bytes that count against the quota. Its memory does not grow with the store.
    async fn sweep(&self, space: Space, standing: Standing) -> object_store::Result<u64> {
        let (mut objects, mut doomed, mut bytes) = (self.objects.store.list(Some(&space.folder())), Vec::new(), 0);
        while let Some(meta) = objects.try_next().await? {
            let is_tombstone = meta.location.parts().any(|part| part.as_ref() == TOMBSTONES);
            if self.has_expired(&meta, is_tombstone, standing) {
                doomed.push(meta.location);
            } else if !is_tombstone {
                bytes += cost(meta.size);
            }
            if doomed.len() == DELETIONS_MAX {
                self.remove(std::mem::take(&mut doomed)).await?;
            }
        }
        self.remove(doomed).await.map(|()| bytes)
    }

    fn has_expired(&self, meta: &ObjectMeta, is_tombstone: bool, standing: Standing) -> bool {
        let lifetime = if is_tombstone { self.ttl.min(2 * cache::LIFETIME) } else { self.ttl };
        match standing {
            Standing::Exists => Written::of(meta).is_older(lifetime),
            Standing::Unknown => Written::of(meta).is_older(lifetime.min(UNKNOWN_AGE_MAX)),
            Standing::Deleted => true,
        }
    }

    /// Another gateway may have been faster.
    async fn remove(&self, paths: Vec<Path>) -> object_store::Result<()> {
        let mut results = self.objects.store.delete_stream(stream::iter(paths).map(Ok).boxed());
        while let Some(result) = results.next().await {
            if !matches!(result, Err(object_store::Error::NotFound { .. })) {
                result?;
            }
        }
        Ok(())
    }
}
