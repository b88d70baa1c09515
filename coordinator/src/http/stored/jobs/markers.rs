//! The folder `active` of a cluster, whose empty objects say which jobs are open. One listing reads it all.
//!
//! | Name | Meaning |
//! |---|---|
//! | `RUNNER` | A gateway process's heartbeat |
//! | `TENANT.JOB.RUNNER.NONCE` | A claim |
//! | `TENANT.JOB.cancel` | The job is to be cancelled |

use std::collections::BTreeMap;

use bytes::Bytes;
use millrace_control::jobs::Claim;
use millrace_types::identity::Owner;
use object_store::path::Path;

use crate::http::error::ApiError;
use crate::http::stored::items::{ItemId, Shelf};
use crate::http::stored::objects::Written;
use crate::http::stored::store::{Store, cluster_folder};

const CANCEL: &str = "cancel";

/// A job among those of all tenants.
pub(super) type JobKey = (Owner, ItemId);

#[derive(Default)]
pub(super) struct Listing {
    /// Each runner with a heartbeat or a claim, and the time of that heartbeat.
    pub runners: BTreeMap<u64, Option<u64>>,
    pub jobs: BTreeMap<JobKey, Marks>,
}

#[derive(Default)]
pub(super) struct Marks {
    pub claims: Vec<Claim>,
    pub is_cancelled: bool,
}

fn folder(cluster: Owner) -> Path {
    format!("{}/active", cluster_folder(cluster)).into()
}

pub(super) fn heartbeat(cluster: Owner, runner: u64) -> Path {
    format!("{}/{runner:016x}", folder(cluster)).into()
}

impl Listing {
    pub async fn read(store: &Store, cluster: Owner) -> Result<Self, ApiError> {
        let mut listing = Self::default();
        for (name, written) in store.objects.names(folder(cluster)).await? {
            listing.add(&name, written);
        }
        Ok(listing)
    }

    fn add(&mut self, name: &str, written: Written) -> Option<()> {
        let number = |digits| u64::from_str_radix(digits, 16).ok();
        let key = |tenant, job| Some((Owner(number(tenant)?), ItemId::parse(job)?));
        match Vec::from_iter(name.split('.'))[..] {
            [runner] => drop(self.runners.insert(number(runner)?, Some(written.unix_ms()))),
            [tenant, job, CANCEL] => self.jobs.entry(key(tenant, job)?).or_default().is_cancelled = true,
            [tenant, job, runner, nonce] => {
                let claim = Claim { runner: number(runner)?, nonce: number(nonce)? };
                self.jobs.entry(key(tenant, job)?).or_default().claims.push(claim);
                self.runners.entry(claim.runner).or_default();
            }
            _ => {}
        }
        Some(())
    }
}

impl Shelf {
    fn marker(&self, id: ItemId, ending: &str) -> Path {
        format!("{}/{:016x}.{id}.{ending}", folder(self.space.cluster), self.space.tenant.0).into()
    }

    fn claim_marker(&self, id: ItemId, claim: Claim) -> Path {
        self.marker(id, &format!("{:016x}.{:016x}", claim.runner, claim.nonce))
    }

    async fn put_marker(&self, path: Path) -> Result<(), ApiError> {
        self.call(async move |store| store.objects.put(path, Bytes::new()).await).await
    }

    async fn delete_marker(&self, path: Path) -> Result<(), ApiError> {
        self.call(async move |store| store.objects.delete(path).await).await
    }

    pub(super) async fn mark_claim(&self, id: ItemId, claim: Claim) -> Result<(), ApiError> {
        self.put_marker(self.claim_marker(id, claim)).await
    }

    pub(super) async fn unmark_claim(&self, id: ItemId, claim: Claim) -> Result<(), ApiError> {
        self.delete_marker(self.claim_marker(id, claim)).await
    }

    pub(super) async fn mark_cancelled(&self, id: ItemId) -> Result<(), ApiError> {
        if self.cancelled_s(id).await?.is_some() { Ok(()) } else { self.put_marker(self.marker(id, CANCEL)).await }
    }

    pub(super) async fn unmark_cancelled(&self, id: ItemId) -> Result<(), ApiError> {
        self.delete_marker(self.marker(id, CANCEL)).await
    }

    /// When a job that is still open was cancelled.
    pub(super) async fn cancelled_s(&self, id: ItemId) -> Result<Option<u64>, ApiError> {
        let path = self.marker(id, CANCEL);
        let found = self.call(async move |store| store.objects.get(path, None, |_| Ok(())).await).await?;
        Ok(found.map(|(meta, _)| Written::of(&meta).unix_ms() / 1000))
    }
}
