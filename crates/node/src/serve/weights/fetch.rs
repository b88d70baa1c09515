//! Receives a model from several nodes at once. Each takes the next pieces from one queue, so a fast source sends more, and what a
//! failed one owes goes back into the queue.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::Result;
use millrace_checkpoint::HfOverrides;
use millrace_checkpoint::hub::Hub;
use millrace_checkpoint::hub::peers::{Assembly, MANIFEST_BYTES_MAX, Manifest, PIECE_BYTES, PeerError};
use millrace_types::ids::Epoch;
use millrace_types::message::{Frame, Hello, WEIGHTS_MANIFEST, WeightsSource};
use parking_lot::Mutex;
use quinn::RecvStream;
use tokio::sync::watch;
use tokio::task::{JoinError, JoinSet, spawn_blocking};
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use super::Offered;
use crate::serve::health::{Phase, Status};
use millrace_net::dial::Dialer;
use millrace_net::endpoint::Endpoint;
use millrace_net::link::{Link, LinkReceiver};

/// Sources that send at once.
const SOURCES_MAX: usize = 4;
/// Pieces that one source has been asked for and that are not written yet.
pub(super) const WINDOW_PIECES: usize = 8;
/// Failures in a row after which a source is not tried again.
const FAILURES_MAX: u32 = 3;
/// A source that finishes no piece for this long has failed.
const PIECE_TIMEOUT: Duration = Duration::from_secs(60);
/// A source reads all its weights for its first manifest, and may be busy with other nodes.
const MANIFEST_TIMEOUT: Duration = Duration::from_secs(30 * 60);

/// Remembers which sources have failed.
pub(super) struct Fetcher {
    endpoint: Endpoint,
    hello: Hello,
    hub: Hub,
    overrides: HfOverrides,
    status: watch::Sender<Status>,
    failures: HashMap<(String, Epoch), u32>,
}

#[derive(Debug, thiserror::Error)]
enum Fault {
    /// The source may do better another time.
    #[error("{0}")]
    Lost(String),
    #[error(transparent)]
    Peer(#[from] PeerError),
}

/// A connected source.
struct Peer {
    source: WeightsSource,
    link: Link,
    _receiver: LinkReceiver,
    /// What it has sent, and was right.
    bytes: u64,
}

/// What all sources of a fetch share.
struct Work {
    assembly: Assembly,
    queue: Mutex<VecDeque<u32>>,
    status: watch::Sender<Status>,
}

impl Fetcher {
    pub(super) fn new(
        endpoint: Endpoint,
        hello: Hello,
        (hub, overrides): (Hub, HfOverrides),
        status: watch::Sender<Status>,
    ) -> Self {
        Self { endpoint, hello, hub, overrides, status, failures: HashMap::new() }
    }

    pub(super) fn may_try(&self, source: &WeightsSource) -> bool {
        self.failures.get(&(source.name.clone(), source.epoch)).is_none_or(|failures| *failures < FAILURES_MAX)
    }

    /// What to open, or `None` if these sources have failed. What they have sent is kept for the next attempt.
    pub(super) async fn fetch(&mut self, offered: &Offered) -> Result<Option<PathBuf>> {
        let mut spare: VecDeque<WeightsSource> = offered.sources.iter().cloned().collect();
        while let Some(mut first) = self.connect(&mut spare, 1).await?.pop() {
            let source = first.source.clone();
            let fault = match self.begin(&mut first, offered).await {
                Ok(None) => return Ok(self.hub.cached(&offered.id)),
                Ok(Some(work)) => match self.complete(work, first, &mut spare).await? {
                    None => return Ok(None),
                    Some(Ok(path)) => return Ok(Some(path)),
                    Some(Err(error)) => error.into(),
                },
                Err(fault) => fault,
            };
            self.blame(&source, fault)?;
        }
        Ok(None)
    }

    /// Gets the manifest and all that is no weight from one source. `None` if another process has filled the cache meanwhile.
    async fn begin(&self, first: &mut Peer, offered: &Offered) -> Result<Option<Arc<Work>>, Fault> {
        let json = timeout(MANIFEST_TIMEOUT, first.manifest()).await.map_err(|_| lost("it sent no manifest in time"))??;
        let (hub, id, agreed) = (self.hub.clone(), offered.id.clone(), offered.agreed);
        let open = move || Ok::<_, PeerError>(Assembly::open(&hub, &id, Manifest::parse(&json, agreed)?)?);
        let Some(assembly) = joined(spawn_blocking(open).await)? else { return Ok(None) };
        let work = Arc::new(Work { queue: Mutex::new(assembly.other_pieces().into()), assembly, status: self.status.clone() });
        first.drain(&work).await?;
        Ok(Some(work))
    }

    /// Gets the weights. `None` if no source is left; the inner error is about what `first` has sent before.
    async fn complete(
        &mut self,
        work: Arc<Work>,
        first: Peer,
        spare: &mut VecDeque<WeightsSource>,
    ) -> Result<Option<Result<PathBuf, PeerError>>> {
        let (reading, total_bytes) = (work.clone(), work.assembly.bytes());
        let missing = joined(spawn_blocking(move || reading.assembly.missing_weights()).await);
        let bytes = total_bytes.saturating_sub((missing.len() * PIECE_BYTES) as u64);
        info!(total_bytes, missing_pieces = missing.len(), "fetching weights from peers");
        self.status.send_modify(|status| status.phase = Phase::FetchingWeights { bytes, total_bytes });
        *work.queue.lock() = missing.into();
        let (began, mut idle, mut running) = (Instant::now(), vec![first], JoinSet::new());
        loop {
            if !work.queue.lock().is_empty() {
                idle.extend(self.connect(spare, SOURCES_MAX - idle.len() - running.len()).await?);
                for mut peer in idle.drain(..) {
                    let work = work.clone();
                    running.spawn(async move { (peer.drain(&work).await, peer) });
                }
            }
            match running.join_next().await.map(joined) {
                Some((Ok(()), peer)) => idle.push(peer),
                Some((Err(fault), peer)) => {
                    if peer.bytes > (WINDOW_PIECES * PIECE_BYTES) as u64 {
                        self.failures.remove(&(peer.source.name.clone(), peer.source.epoch));
                    }
                    self.blame(&peer.source, fault)?;
                }
                None if work.queue.lock().is_empty() => break,
                None => return Ok(None),
            }
        }
        let sources: Vec<String> = idle.into_iter().map(|peer| format!("{}={}", peer.source.name, peer.bytes)).collect();
        info!(total_bytes, seconds = began.elapsed().as_secs_f64(), sources = sources.join(","), "received weights from peers");
        let overrides = self.overrides.clone();
        Ok(Some(joined(spawn_blocking(move || work.assembly.finish(&overrides)).await)))
    }

    /// Links to `count` of the `spare` sources, or to as many as answer.
    async fn connect(&mut self, spare: &mut VecDeque<WeightsSource>, count: usize) -> Result<Vec<Peer>> {
        let (mut peers, mut dialing) = (Vec::new(), JoinSet::new());
        loop {
            for source in spare.drain(..spare.len().min(count - peers.len() - dialing.len())) {
                let (endpoint, hello) = (self.endpoint.clone(), self.hello.clone());
                dialing.spawn(async move { (Peer::dial(&source, &endpoint, &hello).await, source) });
            }
            match dialing.join_next().await.map(joined) {
                Some((Ok(peer), _)) => peers.push(peer),
                Some((Err(fault), source)) => self.blame(&source, fault)?,
                None => return Ok(peers),
            }
        }
    }

    /// Fails if the fault is this machine's.
    fn blame(&mut self, source: &WeightsSource, fault: Fault) -> Result<()> {
        let failures = self.failures.entry((source.name.clone(), source.epoch)).or_default();
        match fault {
            Fault::Lost(reason) => {
                *failures += 1;
                warn!(source = source.name, reason, "a source of weights has failed");
            }
            Fault::Peer(PeerError::Wrong(reason)) => {
                *failures = FAILURES_MAX;
                warn!(source = source.name, reason, "a source sent wrong weights, and is avoided");
            }
            Fault::Peer(local) => return Err(anyhow::Error::new(local).context("storing weights from peers")),
        }
        Ok(())
    }
}

impl Peer {
    async fn dial(source: &WeightsSource, endpoint: &Endpoint, hello: &Hello) -> Result<Self, Fault> {
        let dialer = Dialer::new(source.address.parse().map_err(lost)?, source.role, Some(source.name.clone()));
        let (link, receiver) = dialer.dial(endpoint, hello).await.map_err(lost)?;
        Ok(Self { source: source.clone(), link, _receiver: receiver, bytes: 0 })
    }

    async fn manifest(&self) -> Result<Vec<u8>, Fault> {
        self.link.send_frame(&Frame::WeightsRead(WEIGHTS_MANIFEST)).map_err(lost)?;
        let Some(arriving) = self.link.accept_cells().await else { return Err(lost(self.link.closed().await)) };
        let (_, json) = arriving.read_by(|stream| read(stream, MANIFEST_BYTES_MAX)).await.map_err(lost)??;
        Ok(json)
    }

    /// Takes pieces until the queue is empty.
    async fn drain(&mut self, work: &Arc<Work>) -> Result<(), Fault> {
        let mut owed = BTreeSet::new();
        let result = self.receive(work, &mut owed).await;
        work.queue.lock().extend(owed);
        result
    }

    async fn receive(&mut self, work: &Arc<Work>, owed: &mut BTreeSet<u32>) -> Result<(), Fault> {
        let (mut reading, mut storing) = (JoinSet::new(), JoinSet::new());
        let mut silence = std::pin::pin!(sleep(PIECE_TIMEOUT));
        loop {
            while let Some(piece) = (owed.len() < WINDOW_PIECES).then(|| work.queue.lock().pop_front()).flatten() {
                owed.insert(piece);
                self.link.send_frame(&Frame::WeightsRead(piece)).map_err(lost)?;
            }
            if owed.is_empty() {
                return Ok(());
            }
            tokio::select! {
                arriving = self.link.accept_cells(), if reading.len() + storing.len() < WINDOW_PIECES => {
                    let Some(arriving) = arriving else { return Err(lost(self.link.closed().await)) };
                    reading.spawn(arriving.read_by(|stream| read(stream, PIECE_BYTES)));
                }
                Some(arrived) = reading.join_next() => {
                    let (piece, bytes) = joined(arrived).map_err(lost)??;
                    if !owed.contains(&piece) {
                        return Err(PeerError::Wrong(format!("it was not asked for piece {piece}")).into());
                    }
                    let work = work.clone();
                    storing.spawn_blocking(move || work.assembly.store(piece, &bytes).map(|()| (piece, bytes.len() as u64)));
                }
                Some(stored) = storing.join_next() => {
                    let (piece, bytes) = joined(stored)?;
                    if owed.remove(&piece) {
                        self.bytes += bytes;
                        work.count(bytes);
                        silence.as_mut().reset(tokio::time::Instant::now() + PIECE_TIMEOUT);
                    }
                }
                () = &mut silence => return Err(lost(format_args!("it sent no piece for {} s", PIECE_TIMEOUT.as_secs()))),
            }
        }
    }
}

impl Work {
    fn count(&self, more_bytes: u64) {
        self.status.send_modify(|status| {
            if let Phase::FetchingWeights { bytes, total_bytes } = &mut status.phase {
                *bytes = (*bytes + more_bytes).min(*total_bytes);
            }
        });
    }
}

/// A stream is a piece's number and its bytes.
async fn read(mut stream: RecvStream, bytes_max: usize) -> Result<(u32, Vec<u8>), Fault> {
    let mut piece = [0; 4];
    stream.read_exact(&mut piece).await.map_err(lost)?;
    Ok((u32::from_le_bytes(piece), stream.read_to_end(bytes_max).await.map_err(lost)?))
}

fn lost(reason: impl std::fmt::Display) -> Fault {
    Fault::Lost(reason.to_string())
}

/// The result of a task that nobody aborts.
fn joined<T>(result: Result<T, JoinError>) -> T {
    result.unwrap_or_else(|error| std::panic::resume_unwind(error.into_panic()))
}
