//! Runs this gateway's jobs, each in a task, and takes over those whose gateways are gone.

use std::collections::HashMap;
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::http::StatusCode;
use bytes::Bytes;
use millrace_control::jobs::{Claim, Ending, Watch};
use millrace_types::identity::Owner;
use parking_lot::Mutex;
use serde::Serialize;
use serde::de::{DeserializeOwned, IgnoredAny};
use tokio::sync::{Notify, Semaphore, watch};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::markers::{self, JobKey, Listing};
use super::{End, Halt, Job, WINDOW_S, background, batch, persist};
use crate::http::Gateway;
use crate::http::error::ApiError;
use crate::http::respond::unix_seconds;
use crate::http::stored::items::{Charge, ItemId, ItemKind, META, Meta, Shelf};
use crate::http::stored::store::{Space, Store};
use crate::http::stored::sweep;

/// Between scans and heartbeats while any job is open, and otherwise.
const SCAN_INTERVAL: Duration = Duration::from_secs(2);
const IDLE_SCAN_INTERVAL: Duration = Duration::from_secs(10);
/// How often a job looks at its key and at the time.
const CHECK_INTERVAL: Duration = Duration::from_secs(1);
/// The time in which the jobs of a stopping gateway write their last results.
const STOP_WAIT_MAX: Duration = Duration::from_millis(1500);
/// The open jobs of a tenant, as the last scan and this gateway's own new ones count them.
const OPEN_JOBS_MAX: usize = 1000;
/// The batches of a tenant that run at a time on one gateway. The others wait in order.
const RUNNING_BATCHES_MAX: usize = 4;

/// The jobs of one gateway process.
pub(in crate::http) struct Jobs {
    runner: u64,
    /// Each can be told that it is cancelled.
    running: Mutex<HashMap<JobKey, watch::Sender<bool>>>,
    open_counts: Mutex<HashMap<Owner, usize>>,
    lanes: Mutex<HashMap<Owner, Weak<Lanes>>>,
    has_new_job: Notify,
}

/// What the batches of one tenant wait for.
pub(super) struct Lanes {
    pub staging: Arc<Semaphore>,
    pub running: Semaphore,
}

/// One claim of a job. While it exists, this gateway starts no other.
pub(super) struct Task {
    pub gateway: Gateway,
    pub shelf: Shelf,
    pub id: ItemId,
    pub claim: Claim,
    pub replaced: Vec<Claim>,
    is_cancelled: watch::Receiver<bool>,
}

impl Default for Jobs {
    fn default() -> Self {
        let (running, open_counts, lanes) = Default::default();
        Self { runner: rand::random(), running, open_counts, lanes, has_new_job: Notify::new() }
    }
}

impl Jobs {
    pub(super) fn lanes(&self, tenant: Owner) -> Arc<Lanes> {
        let mut all = self.lanes.lock();
        all.retain(|_, lanes| lanes.strong_count() > 0);
        all.get(&tenant).and_then(Weak::upgrade).unwrap_or_else(|| {
            let lanes = Arc::new(Lanes { staging: Arc::new(Semaphore::new(1)), running: Semaphore::new(RUNNING_BATCHES_MAX) });
            all.insert(tenant, Arc::downgrade(&lanes));
            lanes
        })
    }

    /// Counts a job that is about to be created.
    pub(super) fn admit(&self, tenant: Owner) -> Result<(), ApiError> {
        let mut counts = self.open_counts.lock();
        let count = counts.entry(tenant).or_default();
        if *count >= OPEN_JOBS_MAX {
            let message = format!("the tenant has {OPEN_JOBS_MAX} batches and background responses open, which is the limit");
            return Err(ApiError {
                retry_after_s: Some(10),
                ..ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message)
            });
        }
        *count += 1;
        Ok(())
    }

    fn tell_cancelled(&self, key: &JobKey) {
        if let Some(task) = self.running.lock().get(key) {
            task.send_replace(true);
        }
    }

    /// The gateway that owns the job hears of it within a scan.
    pub(super) async fn cancel(&self, shelf: &Shelf, id: ItemId) -> Result<(), ApiError> {
        shelf.mark_cancelled(id).await?;
        self.tell_cancelled(&(shelf.space.tenant, id));
        Ok(())
    }
}

impl Task {
    /// `None` if this gateway has a task for the job.
    fn new(gateway: &Gateway, shelf: Shelf, id: ItemId, replaced: Vec<Claim>, is_cancelled: bool) -> Option<Self> {
        let (mut running, key) = (gateway.jobs.running.lock(), (shelf.space.tenant, id));
        if running.contains_key(&key) {
            return None;
        }
        let (sender, is_cancelled) = watch::channel(is_cancelled);
        running.insert(key, sender);

        let claim = Claim { runner: gateway.jobs.runner, nonce: rand::random() };
        Some(Self { gateway: gateway.clone(), shelf, id, claim, replaced, is_cancelled })
    }

    /// Makes a job exist whose other objects are written, and starts it. The marker comes first, so that no job lacks one.
    pub async fn create<Spec: Serialize, Outcome: Serialize>(
        gateway: &Gateway,
        shelf: &Shelf,
        id: ItemId,
        meta: &Meta<Job<Spec, Outcome>>,
    ) -> Result<(), ApiError> {
        let Some(task) = Self::new(gateway, shelf.clone(), id, Vec::new(), false) else { return Ok(()) };
        gateway.jobs.has_new_job.notify_one();
        shelf.mark_claim(id, task.claim).await?;
        if shelf.get(id, META).await?.is_none() {
            shelf.commit(id, meta, Charge::Granted).await?;
        }
        tokio::spawn(task.run(false));
        Ok(())
    }

    async fn run(self, is_takeover: bool) {
        let work = async {
            match self.id.kind {
                ItemKind::Background => self.complete(is_takeover, background::run, background::leftovers).await,
                _ => self.complete(is_takeover, batch::run, batch::leftovers).await,
            }
        };
        let stopped = async {
            self.gateway.app.shutdown.wait().await;
            sleep(STOP_WAIT_MAX).await;
        };
        let halt = tokio::select! {
            done = work => done.err().unwrap_or(Halt::Over),
            () = stopped => Halt::Stopped,
        };

        // A marker that stays is found by a later scan.
        let claims = match halt {
            Halt::Over => [&self.replaced[..], &[self.claim]].concat(),
            Halt::Lost => vec![self.claim],
            Halt::Stopped | Halt::Broken(_) => return,
        };
        for claim in claims {
            let _ = self.shelf.unmark_claim(self.id, claim).await;
        }
        if matches!(halt, Halt::Over) && *self.is_cancelled.borrow() {
            let _ = self.shelf.unmark_cancelled(self.id).await;
        }
    }

    /// Runs a job to its end, and writes that into its `meta`. `leftovers` names the objects that it then needs no more.
    async fn complete<Spec: Serialize + DeserializeOwned, Outcome: Serialize + DeserializeOwned>(
        &self,
        is_takeover: bool,
        run: Run<Spec, Outcome>,
        leftovers: fn(&Spec) -> &'static [&'static str],
    ) -> Result<(), Halt> {
        let mut meta: Meta<Job<Spec, Outcome>> = persist(|| self.shelf.meta(self.id)).await?.ok_or(Halt::Over)?;
        if meta.item.end.is_none() {
            if is_takeover {
                persist(|| self.shelf.mark_claim(self.id, self.claim)).await?;
                info!(job = self.name(), tenant = meta.item.creator.tenant, "this gateway takes over a job");
            }
            let (ending, outcome) = match run(self, &meta).await {
                Ok((ending, outcome)) => (ending, Ok(outcome)),
                Err(Halt::Broken(cause)) => (Ending::Finished, Err(cause)),
                Err(halt) => return Err(halt),
            };

            self.check_is_open().await?;
            if outcome.is_err() {
                warn!(job = self.name(), "the response store has lost a part of a job, so the job has failed");
            }
            let cancelled_s = persist(|| self.shelf.cancelled_s(self.id)).await?;
            meta.item.end = Some(End { ending, at_s: unix_seconds(), cancelled_s, outcome });
            persist(|| self.shelf.put_json(self.id, META, &meta, Charge::Free)).await?;
        }
        self.shelf.discard(self.id, leftovers(&meta.item.spec)).await;
        Ok(())
    }

    /// For the log, which shows no id of a response.
    fn name(&self) -> String {
        if self.id.kind == ItemKind::Background { "a background response".into() } else { self.id.to_string() }
    }

    pub async fn check_is_open(&self) -> Result<(), Halt> {
        let meta: Option<Meta<Job<IgnoredAny, IgnoredAny>>> = persist(|| self.shelf.meta(self.id)).await?;
        meta.filter(|meta| meta.item.end.is_none()).map(drop).ok_or(Halt::Over)
    }

    /// The gateway as the job's requests see it.
    pub fn acting<Spec, Outcome>(&self, meta: &Meta<Job<Spec, Outcome>>) -> Gateway {
        Gateway { acting: Some(Arc::new(meta.item.creator.clone())), ..self.gateway.clone() }
    }

    /// Waits until a job that is open since `created_s` must end early, or this gateway must leave it. `acting` is its gateway.
    pub async fn interruption(&self, acting: &Gateway, created_s: u64) -> Result<Ending, Halt> {
        let checks = async {
            loop {
                if acting.caller(&Default::default()).is_err_and(|error| error.status == StatusCode::UNAUTHORIZED) {
                    return Ending::Revoked;
                }
                if unix_seconds() >= created_s + WINDOW_S {
                    return Ending::Expired;
                }
                sleep(CHECK_INTERVAL).await;
            }
        };
        let mut is_cancelled = self.is_cancelled.clone();
        tokio::select! {
            biased;
            _ = self.gateway.app.shutdown.wait() => Err(Halt::Stopped),
            _ = async { is_cancelled.wait_for(|is_cancelled| *is_cancelled).await.is_ok() } => Ok(Ending::Cancelled),
            ending = checks => Ok(ending),
        }
    }
}

/// The work of one kind of job.
pub(super) type Running<'a, Outcome> = futures_util::future::BoxFuture<'a, Result<(Ending, Outcome), Halt>>;

/// Runs a job of one kind until it ends.
type Run<Spec, Outcome> = for<'a> fn(&'a Task, &'a Meta<Job<Spec, Outcome>>) -> Running<'a, Outcome>;

impl Drop for Task {
    fn drop(&mut self) {
        self.gateway.jobs.running.lock().remove(&(self.shelf.space.tenant, self.id));
    }
}

/// Scans until the gateway stops, and then waits for its jobs to write their last results.
pub(in crate::http) async fn supervise(gateway: Gateway) {
    let Some(store) = gateway.responses.clone() else { return };
    let scans = async {
        let (mut watch, mut has_jobs) = (Watch::new(gateway.jobs.runner), true);
        loop {
            if let Some(cluster) = sweep::cluster(&gateway.app) {
                has_jobs = scan(&gateway, &store, cluster, &mut watch).await.unwrap_or(has_jobs);
            }
            sleep(SCAN_INTERVAL).await;
            if !has_jobs {
                let _ = timeout(IDLE_SCAN_INTERVAL - SCAN_INTERVAL, gateway.jobs.has_new_job.notified()).await;
            }
        }
    };
    tokio::select! {
        _ = gateway.app.shutdown.wait() => {}
        () = scans => {}
    }

    while !gateway.jobs.running.lock().is_empty() {
        sleep(STOP_WAIT_MAX / 50).await;
    }
}

/// Returns whether any job is open.
async fn scan(gateway: &Gateway, store: &Arc<Store>, cluster: Owner, watch: &mut Watch) -> Result<bool, ApiError> {
    let (jobs, listing) = (&gateway.jobs, Listing::read(store, cluster).await?);
    let has_jobs = !listing.jobs.is_empty() || !jobs.running.lock().is_empty();
    let can_write =
        !has_jobs || store.objects.put(markers::heartbeat(cluster, jobs.runner), Bytes::from_static(b"\n")).await.is_ok();
    watch.scan(listing.runners.clone(), can_write);

    let mut counts = HashMap::new();
    let may_take_over = can_write && sweep::is_up_to_date(&gateway.app) && !gateway.app.dispatcher.lifecycle().is_terminating();
    for (key @ (tenant, id), marks) in listing.jobs {
        *counts.entry(tenant).or_default() += 1;
        if marks.is_cancelled {
            jobs.tell_cancelled(&key);
        }
        if may_take_over && watch.is_orphan(&marks.claims) {
            let turns = gateway.tenant_name(tenant).map(|name| gateway.parsing.of(&name));
            let shelf = Shelf { store: store.clone(), space: Space { cluster, tenant }, turns };
            if let Some(task) = Task::new(gateway, shelf, id, marks.claims, marks.is_cancelled) {
                tokio::spawn(task.run(true));
            }
        }
    }
    *jobs.open_counts.lock() = counts;

    if !has_jobs {
        for runner in listing.runners.into_keys().filter(|runner| watch.is_gone(*runner)) {
            store.objects.delete(markers::heartbeat(cluster, runner)).await?;
        }
    }
    Ok(has_jobs)
}

impl Gateway {
    fn tenant_name(&self, owner: Owner) -> Option<String> {
        let cluster = self.app.cluster.read();
        cluster.policy().tenants().find(|(_, tenant)| tenant.key.owner() == owner).map(|(name, _)| name.to_owned())
    }
}
