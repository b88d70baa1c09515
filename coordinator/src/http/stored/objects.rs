//! The directory or bucket. Every call ends in time, and a write that succeeds is durable.
//!
//! After a failure, and now and then without one, a probe finds out whether the store takes writes. While it does not, they fail at
//! once, so no response waits for it.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering::Relaxed};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use anyhow::{Context, ensure};
use axum::http::StatusCode;
use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_api::request_id::redact;
use millrace_api::response_store::Location;
use object_store::aws::{AmazonS3Builder, AmazonS3ConfigKey};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ClientConfigKey, GetOptions, GetRange, ObjectMeta, ObjectStore, ObjectStoreExt, PutMode, RetryConfig};
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tracing::{debug, info, warn};

use super::directory::Directory;
use crate::http::error::ApiError;

/// Of a call. A write gets a second more for each [`WRITE_BYTES_PER_S`].
const TIMEOUT: Duration = Duration::from_secs(5);
const WRITE_BYTES_PER_S: usize = 8 << 20;
/// Of the deletion of a whole folder.
const BULK_TIMEOUT: Duration = Duration::from_secs(120);
const RETRIES_MAX: usize = 2;
/// Between probes while nothing fails.
const PROBE_INTERVAL: Duration = Duration::from_secs(20);
/// A failure is reported for this long, unless a response is written meanwhile.
const FAULT_MEMORY: Duration = Duration::from_secs(60);
/// The code of [`unavailable`].
pub(super) const UNAVAILABLE: &str = "store_unavailable";
const TIMED_OUT: &str = "the store did not answer in time";
/// Calls that have not returned, also after their timeout. Each may block a thread on a file system that hangs.
const CALLS_MAX: usize = 128;

pub(super) struct Objects {
    pub(super) store: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    directory: Option<Directory>,
    calls: Arc<Semaphore>,
    needs_probe: AtomicBool,
    is_down: AtomicBool,
    probed: Mutex<Option<Instant>>,
    last_fault: Mutex<Option<(Instant, Fault)>>,
}

/// What is wrong with the store, for operators.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) struct Fault {
    /// `full`, `hanging`, `failing` or `not_deleting`.
    pub(super) state: &'static str,
    pub(super) error: String,
}

impl Fault {
    fn of(error: &anyhow::Error) -> Self {
        let error = format!("{error:#}");
        let is_full = ["No space left", "uota exceeded", "StorageFull"].iter().any(|words| error.contains(words));
        let state = if is_full {
            "full"
        } else if error.contains(TIMED_OUT) {
            "hanging"
        } else {
            "failing"
        };
        Self { state, error }
    }
}

/// What clients are told. The cause names paths and hosts, so it is only logged.
pub(super) fn unavailable() -> ApiError {
    let error = ApiError::new(StatusCode::SERVICE_UNAVAILABLE, UNAVAILABLE, "the response store is unavailable");
    ApiError { retry_after_s: Some(1), ..error }
}

/// When an object was written, by the store's clock.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(super) struct Written(SystemTime);

impl Written {
    pub(super) fn of(meta: &ObjectMeta) -> Self {
        Self(UNIX_EPOCH + Duration::from_millis(meta.last_modified.timestamp_millis().try_into().unwrap_or(0)))
    }

    pub(super) fn now() -> Self {
        Self(SystemTime::now())
    }

    pub(super) fn unix_ms(self) -> u64 {
        self.0.duration_since(UNIX_EPOCH).unwrap_or_default().as_millis() as u64
    }

    pub(super) fn age(self) -> Duration {
        self.0.elapsed().unwrap_or_default()
    }

    pub(super) fn is_older(self, age: Duration) -> bool {
        self.age() >= age
    }
}

/// `object_store` builds its own client, which fails on a host without root certificates even if the endpoint is plain HTTP.
fn with_tls(s3: AmazonS3Builder) -> AmazonS3Builder {
    millrace_http_client::install_crypto();
    match millrace_http_client::system_roots().is_empty() {
        true => s3.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::NoSystemCertificates), "true"),
        false => s3,
    }
}

/// Without keys, `object_store` would ask the instance metadata service, so that needs the operator's word.
pub(super) fn check_credentials(s3: &AmazonS3Builder, allows_instance: bool) -> anyhow::Result<()> {
    let has = |key| s3.get_config_value(&key).is_some_and(|value| !value.is_empty());
    ensure!(
        allows_instance || has(AmazonS3ConfigKey::AccessKeyId) && has(AmazonS3ConfigKey::SecretAccessKey),
        "set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY, or pass --response-store-instance-credentials to use the role of this pod or machine"
    );
    Ok(())
}

impl Objects {
    /// Creates a directory that is absent. Sends nothing to S3, which may be down for now.
    pub(super) fn open(location: &Location, instance_credentials: bool) -> anyhow::Result<Self> {
        let (store, directory): (Arc<dyn ObjectStore>, _) = match location {
            Location::Directory(path) => {
                ensure!(!instance_credentials, "--response-store-instance-credentials applies only to S3");
                let directory = Directory::open(path)?;
                (Arc::new(LocalFileSystem::new_with_prefix(path)?.with_automatic_cleanup(true)), Some(directory))
            }
            Location::S3 { bucket, prefix } => {
                let s3 = AmazonS3Builder::from_env();
                check_credentials(&s3, instance_credentials)?;
                let endpoint =
                    s3.get_config_value(&AmazonS3ConfigKey::S3Endpoint).or(s3.get_config_value(&AmazonS3ConfigKey::Endpoint));
                let is_url = |endpoint: &String| endpoint.parse::<axum::http::Uri>().is_ok_and(|uri| uri.scheme().is_some());
                ensure!(endpoint.as_ref().is_none_or(is_url), "AWS_ENDPOINT_URL must be a URL such as https://HOST:PORT");
                let retry = RetryConfig { max_retries: RETRIES_MAX, retry_timeout: TIMEOUT, ..RetryConfig::default() };
                let s3 = s3.with_allow_http(endpoint.is_some_and(|endpoint| endpoint.starts_with("http://")));
                let s3 = with_tls(s3).with_bucket_name(bucket).with_retry(retry).build()?;
                (Arc::new(PrefixStore::new(s3, Path::parse(prefix).context("the prefix")?)), None)
            }
        };
        Ok(Self {
            store,
            directory,
            calls: Arc::new(Semaphore::new(CALLS_MAX)),
            needs_probe: true.into(),
            is_down: false.into(),
            probed: Mutex::default(),
            last_fault: Mutex::default(),
        })
    }

    /// Fails while the probes cannot write.
    pub(super) fn check_writable(&self) -> Result<(), ApiError> {
        if self.is_down.load(Relaxed) { Err(unavailable()) } else { Ok(()) }
    }

    /// Waits for `turn` to write. The calls ahead may all hang, so it fails after a call's timeout, or at once if the store is down.
    pub(super) async fn await_turn<T>(&self, turn: impl Future<Output = T>) -> Result<T, ApiError> {
        self.check_writable()?;
        Self::within_timeout(turn).await
    }

    pub(super) async fn within_timeout<T>(turn: impl Future<Output = T>) -> Result<T, ApiError> {
        tokio::time::timeout(TIMEOUT, turn).await.map_err(|_| unavailable())
    }

    /// One timeout covers the wait for `turn` and the `call`.
    pub(super) async fn in_turn<T>(
        &self,
        turn: impl Future,
        call: impl Future<Output = Result<T, ApiError>>,
    ) -> Result<T, ApiError> {
        let both = async {
            let _turn = turn.await;
            call.await
        };
        tokio::time::timeout(TIMEOUT, both).await.context(TIMED_OUT).map_err(|error| self.failed(&error))?
    }

    pub(super) async fn put(&self, path: Path, bytes: Bytes) -> Result<(), ApiError> {
        self.write(path, bytes, PutMode::Overwrite).await.map(drop).map_err(|error| self.failed(&error))
    }

    /// Returns false, and changes nothing, if the object exists.
    pub(super) async fn create(&self, path: Path, bytes: Bytes) -> Result<bool, ApiError> {
        self.write(path, bytes, PutMode::Create).await.map_err(|error| self.failed(&error))
    }

    /// The last failure, unless the store has worked since.
    pub(super) fn fault(&self) -> Option<Fault> {
        self.last_fault.lock().clone().filter(|(at, _)| at.elapsed() < FAULT_MEMORY).map(|(_, fault)| fault)
    }

    /// A whole response was written, which says more about free space than a probe does.
    pub(super) fn note_stored(&self) {
        self.last_fault.lock().take_if(|(_, fault)| fault.state != "not_deleting");
    }

    /// The object, or at most its first `bytes_max`. `admit` is asked for the memory before they are read.
    pub(super) async fn get(
        &self,
        path: Path,
        bytes_max: Option<u64>,
        admit: impl FnOnce(usize) -> Result<(), ApiError> + Send + 'static,
    ) -> Result<Option<(ObjectMeta, Bytes)>, ApiError> {
        self.get_range(path, bytes_max.map(|end| 0..end), admit).await
    }

    pub(super) async fn get_range(
        &self,
        path: Path,
        range: Option<Range<u64>>,
        admit: impl FnOnce(usize) -> Result<(), ApiError> + Send + 'static,
    ) -> Result<Option<(ObjectMeta, Bytes)>, ApiError> {
        let store = self.store.clone();
        let get = async move {
            let options = GetOptions { range: range.map(GetRange::Bounded), ..GetOptions::default() };
            let found = match store.get_opts(&path, options).await {
                Err(object_store::Error::NotFound { .. }) => return Ok(Ok(None)),
                found => found?,
            };
            if let Err(refusal) = admit((found.range.end - found.range.start) as usize) {
                return Ok(Err(refusal));
            }
            Ok(Ok(Some((found.meta.clone(), found.bytes().await?))))
        };
        self.call(TIMEOUT, get).await.map_err(|error| self.failed(&error))?
    }

    /// The names of the objects under `prefix`.
    pub(super) async fn names(&self, prefix: Path) -> Result<Vec<(String, Written)>, ApiError> {
        let name = |meta: ObjectMeta| (meta.location.filename().unwrap_or_default().to_owned(), Written::of(&meta));
        Ok(self.list(prefix).await?.into_iter().map(name).collect())
    }

    pub(super) async fn list(&self, prefix: Path) -> Result<Vec<ObjectMeta>, ApiError> {
        let store = self.store.clone();
        let list = async move { Ok(store.list(Some(&prefix)).try_collect().await?) };
        self.call(TIMEOUT, list).await.map_err(|error| self.failed(&error))
    }

    pub(super) async fn folders(&self, prefix: Path) -> Result<Vec<Path>, ApiError> {
        let store = self.store.clone();
        let list = async move { Ok(store.list_with_delimiter(Some(&prefix)).await?.common_prefixes) };
        self.call(TIMEOUT, list).await.map_err(|error| self.failed(&error))
    }

    /// Deletes the objects under `prefix` whose names are doomed, and returns their sizes. A crash may undo it.
    pub(super) async fn delete_below(
        &self,
        prefix: Path,
        is_doomed: impl Fn(&str) -> bool + Send + 'static,
    ) -> Result<Vec<u64>, ApiError> {
        let store = self.store.clone();
        let delete = async move {
            let mut doomed: Vec<ObjectMeta> = store.list(Some(&prefix)).try_collect().await?;
            doomed.retain(|meta| is_doomed(meta.location.filename().unwrap_or_default()));
            let (paths, sizes): (Vec<_>, Vec<_>) = doomed.into_iter().map(|meta| (Ok(meta.location), meta.size)).unzip();
            let results: Vec<_> = store.delete_stream(stream::iter(paths).boxed()).collect().await;
            let failure =
                results.into_iter().filter_map(Result::err).find(|error| !matches!(error, object_store::Error::NotFound { .. }));
            failure.map_or(Ok(sizes), |error| Err(error.into()))
        };
        self.call(BULK_TIMEOUT, delete).await.map_err(|error| self.failed(&error))
    }

    pub(super) async fn delete(&self, path: Path) -> Result<(), ApiError> {
        self.remove(path).await.map_err(|error| self.failed(&error))
    }

    async fn remove(&self, path: Path) -> anyhow::Result<()> {
        let (store, directory) = (self.store.clone(), self.directory.clone());
        let delete = async move {
            match store.delete(&path).await {
                Ok(()) | Err(object_store::Error::NotFound { .. }) => sync(directory, path).await,
                Err(error) => Err(error.into()),
            }
        };
        self.call(TIMEOUT, delete).await
    }

    /// Writes and deletes `path`, if a call has failed since the last probe that succeeded, or that was a while ago.
    pub(super) async fn probe(&self, path: Path) {
        if !self.needs_probe.swap(false, Relaxed) && self.probed.lock().is_some_and(|at| at.elapsed() < PROBE_INTERVAL) {
            return;
        }
        *self.probed.lock() = Some(Instant::now());
        let probed = self.write(path.clone(), "probe\n".into(), PutMode::Overwrite).await.map(drop);
        self.needs_probe.fetch_or(probed.is_err(), Relaxed);
        let fault = match &probed {
            Ok(()) => self.remove(path).await.err().map(|error| Fault { state: "not_deleting", ..Fault::of(&error) }),
            Err(error) => Some(Fault::of(error)),
        };
        let mut last = self.last_fault.lock();
        *last = fault.map(|fault| (Instant::now(), fault)).or(last.take().filter(|(_, fault)| fault.state == "full"));
        match (self.is_down.swap(probed.is_err(), Relaxed), probed) {
            (false, Err(error)) => {
                warn!(error = format!("{error:#}"), "the response store takes no writes; responses are not stored")
            }
            (true, Ok(())) => info!("the response store takes writes again"),
            _ => {}
        }
    }

    /// Returns false if `mode` has left an existing object alone.
    async fn write(&self, path: Path, bytes: Bytes, mode: PutMode) -> anyhow::Result<bool> {
        let (store, directory) = (self.store.clone(), self.directory.clone());
        let timeout = TIMEOUT + Duration::from_secs((bytes.len() / WRITE_BYTES_PER_S) as u64);
        let write = async move {
            if let Some(directory) = directory.clone() {
                let object = path.clone();
                tokio::task::spawn_blocking(move || directory.prepare(object.as_ref())).await?;
            }
            let is_new = match store.put_opts(&path, bytes.into(), mode.into()).await {
                Err(object_store::Error::AlreadyExists { .. }) => false,
                written => written.map(|_| true)?,
            };
            sync(directory, path).await.map(|()| is_new)
        };
        self.call(timeout, write).await
    }

    async fn call<T: Send + 'static>(
        &self,
        timeout: Duration,
        call: impl Future<Output = anyhow::Result<T>> + Send + 'static,
    ) -> anyhow::Result<T> {
        let run = async {
            let permit = self.calls.clone().acquire_owned().await?;
            tokio::spawn(async move { (call.await, permit).0 }).await?
        };
        let result: anyhow::Result<T> = tokio::time::timeout(timeout, run).await.context(TIMED_OUT)?;
        // The error names the object, and goes to the log and to operators.
        result.map_err(|error| anyhow::Error::msg(redact(&format!("{error:#}"))))
    }

    /// Warns at most once for each probe.
    fn failed(&self, error: &anyhow::Error) -> ApiError {
        *self.last_fault.lock() = Some((Instant::now(), Fault::of(error)));
        if self.needs_probe.swap(true, Relaxed) || self.is_down.load(Relaxed) {
            debug!(error = format!("{error:#}"), "a call to the response store failed");
        } else {
            warn!(error = format!("{error:#}"), "a call to the response store failed");
        }
        unavailable()
    }
}

/// Makes a write or a deletion in a directory durable.
async fn sync(directory: Option<Directory>, path: Path) -> anyhow::Result<()> {
    let Some(directory) = directory else { return Ok(()) };
    tokio::task::spawn_blocking(move || directory.settle(path.as_ref())).await?.context("fsync")
}
