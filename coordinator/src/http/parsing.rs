//! Shares the gateway's CPU and memory between tenants: bodies that are held, and work that is too long for the threads that carry
//! tokens.
//!
//! Work cannot be interrupted, so each tenant has a share of each kind, and the gateway has room for several shares. One tenant's work
//! then never makes another's wait. Beyond that, work starts in order of arrival, with at most a share of each tenant in the queue.
//! Work that has its turn reserves its memory, and may have to wait for that.

use std::collections::HashMap;
use std::ops::RangeInclusive;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering::Relaxed};
use std::sync::{Arc, Weak};

use axum::body::Body;
use axum::http::{HeaderMap, StatusCode};
use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::OptionFuture;
use millrace_checkpoint::vision::ImageHeader;
use millrace_host::{Budget, Hold, Shortage};
use parking_lot::Mutex;
use tokio::sync::Semaphore;

use super::body::{self, BODY_BYTES_MAX};
use super::error::ApiError;

/// Bytes of a body that does not wait for larger ones.
pub(super) const SMALL_BYTES_MAX: usize = 64 << 10;
/// Bytes of a tenant's larger bodies that are worked on together. Each takes many times its length in memory.
const LARGE_BYTES_MAX: usize = BODY_BYTES_MAX;
/// Bytes of a tenant's larger bodies that are being read or wait for their turn.
const HELD_BYTES_MAX: usize = 256 << 20;
/// A tenant compiles one large grammar, and writes one large response, for so many processors.
const PROCESSORS_PER_JOB: usize = 4;
/// Images that a tenant decodes at a time, however many processors there are. Each may take hundreds of megabytes.
const IMAGE_JOBS_MAX: usize = 4;
/// Image URLs that a tenant fetches, and calls that it makes to the response store, at a time.
const FETCHES_MAX: usize = 16;
/// Memory for each byte of a body: at least for its copies, and at most for text whose every byte is a token. The parser and the
/// tokenizer check their own need once they know it.
const BODY_FACTORS: [u64; 2] = [4, 300];
/// Memory beyond its own size for taking the images out of the largest body: all files, and copies of one.
const FILES_BYTES_MAX: u64 = 256 << 20;
/// The same range for compiling a large grammar, whose need is not known beforehand.
const GRAMMAR_BYTES: RangeInclusive<u64> = 32 << 20..=256 << 20;

/// What a turn is for.
#[derive(Clone, Copy)]
pub(super) enum Work {
    /// Parsing and tokenizing a body of so many bytes.
    Body(usize),
    /// Taking the images or stored items out of a body of so many bytes, or reading the header of such a file.
    Files(usize),
    /// Compiling a large grammar.
    Grammar,
    /// Writing a large response, which takes so much memory.
    Response(u64),
    /// Decoding an image, which takes so much memory.
    Image(u64),
}

impl Work {
    /// The least and the most memory that it takes. Small bodies have so few turns that they need no reservation.
    fn bytes(self) -> Option<RangeInclusive<u64>> {
        let [least, most] = match self {
            Self::Body(..=SMALL_BYTES_MAX) | Self::Files(..=SMALL_BYTES_MAX) => return None,
            Self::Body(bytes) => BODY_FACTORS.map(|factor| factor * bytes as u64),
            Self::Files(bytes) => [ImageHeader::read_bytes(bytes).min(bytes as u64 + FILES_BYTES_MAX); 2],
            Self::Grammar => return Some(GRAMMAR_BYTES),
            Self::Response(bytes) | Self::Image(bytes) => [bytes; 2],
        };
        Some(least..=most)
    }
}

/// Permits for small bodies, bytes of large ones, grammars, responses and images.
type Lanes = [Arc<Semaphore>; 5];
/// How many tenants' shares of each the gateway has.
const SHARES: [usize; 5] = [4, 2, 4, 2, 2];

/// The turns of all tenants.
#[derive(Clone)]
pub(super) struct Parsing {
    processors: usize,
    all: Lanes,
    memory: Budget,
    tenants: Arc<Mutex<HashMap<Queue, Weak<Turns>>>>,
}

/// A tenant, and whether the turns are those of its jobs.
type Queue = (String, bool);

/// One tenant's turns.
pub(super) struct Turns {
    tenant: String,
    memory: Budget,
    own: Lanes,
    /// For the turns of jobs, those of their tenant.
    outer: Option<Arc<Turns>>,
    all: Lanes,
    /// The least that a large body takes of the budget.
    share_bytes: usize,
    held_bytes: AtomicUsize,
    fetches: Semaphore,
}

/// A body's part of [`HELD_BYTES_MAX`] and of the memory, until this is dropped.
pub(super) struct Held {
    turns: Arc<Turns>,
    bytes: AtomicUsize,
    refused: AtomicBool,
    memory: Hold,
}

fn lanes(processors: usize, shares: [usize; 5]) -> Lanes {
    let jobs = (processors / PROCESSORS_PER_JOB).max(1);
    let share = [processors, LARGE_BYTES_MAX, jobs, jobs, jobs.min(IMAGE_JOBS_MAX)];
    std::array::from_fn(|lane| Arc::new(Semaphore::new(share[lane] * shares[lane])))
}

impl Parsing {
    pub(super) fn new(processors: usize, memory: Budget) -> Self {
        Self { processors, all: lanes(processors, SHARES), memory, tenants: Arc::default() }
    }

    pub(super) fn of(&self, tenant: &str) -> Arc<Turns> {
        self.within(tenant, None)
    }

    /// Jobs take the tenant's turns, but queue apart. Otherwise a chat would wait behind all open lines of a batch.
    pub(super) fn of_jobs(&self, tenant: &str) -> Arc<Turns> {
        self.within(tenant, Some(self.of(tenant)))
    }

    fn within(&self, tenant: &str, outer: Option<Arc<Turns>>) -> Arc<Turns> {
        let (mut tenants, queue) = (self.tenants.lock(), (tenant.to_owned(), outer.is_some()));
        if let Some(turns) = tenants.get(&queue).and_then(Weak::upgrade) {
            return turns;
        }
        tenants.retain(|_, turns| turns.strong_count() > 0);
        let (own, all, share_bytes) = (lanes(self.processors, [1; 5]), self.all.clone(), LARGE_BYTES_MAX / self.processors);
        let (memory, held_bytes, fetches) = (self.memory.clone(), AtomicUsize::new(0), Semaphore::new(FETCHES_MAX));
        let turns = Arc::new(Turns { tenant: tenant.into(), memory, own, outer, all, share_bytes, held_bytes, fetches });
        tenants.insert(queue, Arc::downgrade(&turns));
        turns
    }
}

impl Turns {
    /// [`body::read`] within the tenant's memory. Bytes count as they arrive, so that a client cannot claim memory by its headers. The
    /// rest of a refused body is read and dropped, or its client would see a broken connection.
    pub(super) async fn read(
        self: &Arc<Self>,
        headers: &HeaderMap,
        body: Body,
        more_bytes: usize,
    ) -> Result<(Bytes, Arc<Held>), ApiError> {
        let held = Arc::new(Held {
            turns: self.clone(),
            bytes: AtomicUsize::new(0),
            refused: AtomicBool::new(false),
            memory: self.hold(),
        });
        let (counter, kept_max, mut seen) = (held.clone(), BODY_BYTES_MAX + more_bytes, 0);
        let pieces = body.into_data_stream().map_ok(move |piece| {
            seen += piece.len();
            let counts = seen > SMALL_BYTES_MAX && seen <= kept_max;
            let is_refused = counts && !counter.add(piece.len()) || seen <= kept_max && counter.memory.grow(piece.len()).is_err();
            if is_refused { Bytes::new() } else { piece }
        });
        let bytes = body::read(headers, Body::from_stream(pieces), more_bytes).await?;
        held.memory.granted()?;
        if !held.refused.load(Relaxed) {
            return Ok((bytes, held));
        }
        let message = format!("{HELD_BYTES_MAX} bytes of this tenant's requests wait to be parsed already, which is the limit");
        Err(ApiError { retry_after_s: Some(1), ..ApiError::new(StatusCode::TOO_MANY_REQUESTS, "rate_limit_exceeded", message) })
    }

    /// For memory that a request of the tenant keeps.
    pub(super) fn hold(&self) -> Hold {
        self.memory.hold(&self.tenant)
    }

    /// A turn to fetch an image or call the response store, until it is dropped.
    pub(super) async fn fetch(&self) -> impl Sized {
        self.fetches.acquire().await
    }

    /// Does `work` on a thread that carries nobody's tokens, when it is its turn. The work itself holds the turn: it goes on when its
    /// client has left.
    pub(super) async fn run<T: Send + 'static>(
        self: &Arc<Self>,
        kind: Work,
        work: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        Ok(self.run_or_refuse(kind, |memory| memory.map(|()| work())).await??)
    }

    /// [`Self::run`] for work that is told whether it has its memory, and answers a shortage itself.
    pub(super) async fn run_or_refuse<T: Send + 'static>(
        self: &Arc<Self>,
        kind: Work,
        work: impl FnOnce(Result<(), Shortage>) -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let (lane, permits) = match kind {
            Work::Body(..=SMALL_BYTES_MAX) | Work::Files(..=SMALL_BYTES_MAX) => (0, 1),
            Work::Body(bytes) | Work::Files(bytes) => (1, bytes.clamp(self.share_bytes, LARGE_BYTES_MAX) as u32),
            Work::Grammar => (2, 1),
            Work::Response(_) => (3, 1),
            Work::Image(_) => (4, 1),
        };
        let own = self.own[lane].clone().acquire_many_owned(permits).await;
        let outer = OptionFuture::from(self.outer.as_ref().map(|outer| outer.own[lane].clone().acquire_many_owned(permits))).await;
        let turn = ((own, outer), self.all[lane].clone().acquire_many_owned(permits).await, self.clone());
        let crashed = |_| ApiError::new(StatusCode::INTERNAL_SERVER_ERROR, "internal_error", "the request could not be processed");
        let run = move || {
            let reserved = kind.bytes().map(|bytes| turn.2.memory.reserve(bytes)).transpose();
            (work(reserved.as_ref().map(drop).map_err(|shortage| *shortage)), turn).0
        };
        tokio::task::spawn_blocking(run).await.map_err(crashed)
    }
}

impl Held {
    /// Returns whether the body may keep `bytes` more.
    fn add(&self, bytes: usize) -> bool {
        let fits = |held: usize| Some(held + bytes).filter(|held| *held <= HELD_BYTES_MAX);
        let taken = !self.refused.load(Relaxed) && self.turns.held_bytes.try_update(Relaxed, Relaxed, fits).is_ok();
        self.bytes.fetch_add(if taken { bytes } else { 0 }, Relaxed);
        self.refused.store(!taken, Relaxed);
        taken
    }
}

impl Drop for Held {
    fn drop(&mut self) {
        self.turns.held_bytes.fetch_sub(*self.bytes.get_mut(), Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;

    use super::*;

    /// Begins work whose client then leaves. It ends when the result is dropped.
    async fn occupy(turns: Arc<Turns>, kind: Work) -> std::sync::mpsc::Sender<()> {
        let (begin, begun) = tokio::sync::oneshot::channel();
        let (end, ended) = std::sync::mpsc::channel::<()>();
        let work = move || {
            begin.send(()).unwrap();
            ended.recv().is_err()
        };
        tokio::select! {
            _ = turns.run(kind, work) => panic!("it cannot have ended"),
            begun = begun => begun.unwrap(),
        }
        end
    }

    #[tokio::test]
    async fn a_request_passes_the_queued_lines_of_its_tenants_jobs() {
        let (parsing, kind, done) = (Parsing::new(1, Budget::default()), Work::Body(1), Arc::new(AtomicUsize::new(0)));
        let end = occupy(parsing.of_jobs("a"), kind).await;
        let (jobs, tenant) = (parsing.of_jobs("a"), parsing.of("a"));
        let place = || {
            let done = done.clone();
            move || done.fetch_add(1, Relaxed)
        };
        let mut queued = Vec::from_iter([&jobs, &jobs, &jobs, &tenant].map(|turns| Box::pin(turns.run(kind, place()))));
        assert!(queued.iter_mut().all(|work| work.now_or_never().is_none()), "jobs have no share beyond the tenant's");

        drop(end);
        assert_eq!(futures_util::future::try_join_all(queued).await, Ok(vec![1, 2, 3, 0]));
    }

    #[tokio::test]
    async fn a_tenant_that_uses_its_whole_share_delays_only_its_own_work_of_that_kind() {
        let kinds =
            [Work::Body(SMALL_BYTES_MAX), Work::Files(BODY_BYTES_MAX + 1), Work::Grammar, Work::Response(1), Work::Image(1)];
        for (lane, kind) in kinds.into_iter().enumerate() {
            let parsing = Parsing::new(1, Budget::default());
            let end = occupy(parsing.of("a"), kind).await;
            let a = parsing.of("a");
            let mut queued: Vec<_> = (0..10).map(|number| Box::pin(a.run(kind, move || number))).collect();
            assert!(queued.iter_mut().all(|work| work.now_or_never().is_none()) && a.own[lane].available_permits() == 0);
            assert_eq!(parsing.of("b").run(kind, || 1).await, Ok(1));
            assert_eq!(a.run(kinds[(lane + 1) % kinds.len()], || 2).await, Ok(2));
            drop(end);
            assert_eq!(futures_util::future::try_join_all(queued).await, Ok((0..10).collect()));
        }
    }

    #[tokio::test]
    async fn bodies_and_work_stay_within_the_memory() {
        let parsing = Parsing::new(1, Budget::new(Some(millrace_host::Limit::new("a limit", 8 << 20))));
        let (a, b, headers) = (parsing.of("a"), parsing.of("b"), HeaderMap::new());
        let refusal = |error: ApiError| (error.status.as_u16(), error.code, error.retry_after_s);
        let read =
            async |turns: &Arc<Turns>, mib: usize| turns.read(&headers, Body::from(vec![0; mib << 20]), 0).await.map_err(refusal);
        let held = read(&a, 4).await.unwrap();
        assert_eq!(read(&a, 1).await.err(), Some((429, "insufficient_memory", Some(1))));
        assert!(read(&b, 1).await.is_ok());
        assert_eq!(b.run(Work::Image(6 << 20), || 1).await.map_err(refusal), Err((429, "insufficient_memory", Some(1))));
        drop(held);
        assert_eq!(b.run(Work::Image(6 << 20), || 1).await, Ok(1));
        assert_eq!(b.run(Work::Response(8 << 20), || 1).await.map_err(refusal), Err((429, "insufficient_memory", None)));
    }

    #[tokio::test]
    async fn a_tenant_holds_a_bounded_amount_of_large_bodies() {
        let (parsing, headers) = (Parsing::new(1, Budget::default()), HeaderMap::new());
        let body = Bytes::from(vec![b' '; BODY_BYTES_MAX]);
        let read = async |tenant, bytes| {
            let read = parsing.of(tenant).read(&headers, Body::from(body.slice(..bytes)), 0).await;
            read.map(|(_, held)| held).map_err(|error| error.status.as_u16())
        };
        let mut held = Vec::new();
        for _ in 0..HELD_BYTES_MAX / BODY_BYTES_MAX {
            held.push(read("a", BODY_BYTES_MAX).await.unwrap());
        }
        assert_eq!(read("a", SMALL_BYTES_MAX + 1).await.err(), Some(429));
        assert!(read("a", SMALL_BYTES_MAX).await.is_ok() && read("b", BODY_BYTES_MAX).await.is_ok());
        held.pop();
        assert!(read("a", BODY_BYTES_MAX).await.is_ok());
    }
}
