//! Carries out what [`Keeper`] decides about a process's copies of adapters, and gives them to others.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::{Duration, Instant};

use crate::keeper::{Fetch, Fetched, Keeper};
use anyhow::{Context, Result, bail, ensure};
use millrace_net::dial::Dialer;
use millrace_net::endpoint::Endpoint;
use millrace_net::link::{Link, LinkReceiver};
use millrace_types::ids::{Epoch, Time};
use millrace_types::message::{AdapterDigest, AdapterList, CopyReport, Frame, Hello, LinkPurpose, Role, WeightsSource};
use parking_lot::Mutex;
use tokio::sync::Notify;
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::copies::{AdapterCopy, Copies, FILES};

/// How often an idle process looks for fetches that are due again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that sends no piece for this long has failed.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

/// Keeps a folder of copies complete.
pub struct Keeping {
    copies: Arc<Copies>,
    keeper: Mutex<Keeper>,
    /// The newest link of each coordinator that has sent a list, by name.
    coordinators: Mutex<BTreeMap<String, Link>>,
    began: Instant,
    listed: Notify,
}

impl Keeping {
    /// It wants no copy before its first list.
    #[must_use]
    pub fn new(copies: Arc<Copies>) -> Self {
        Self { copies, keeper: Mutex::default(), coordinators: Mutex::default(), began: Instant::now(), listed: Notify::new() }
    }

    /// See [`Keeper::check_ready`].
    pub fn check_ready(&self) -> Option<String> {
        self.keeper.lock().check_ready()
    }

    /// See [`Keeper::report`].
    pub fn report(&self) -> CopyReport {
        self.keeper.lock().report()
    }

    /// Begins to make and delete the copies that a list asks for. Returns the adapters that are gone.
    pub fn take_list(&self, list: AdapterList) -> Vec<AdapterDigest> {
        let index = list.index;
        let removed = self.keeper.lock().on_list(self.now(), list);
        self.listed.notify_one();

        if !removed.is_empty() {
            let (copies, removed) = (self.copies.clone(), removed.clone());
            spawn_blocking(move || copies.remove(&removed, index));
        }
        removed
    }

    /// Adds a coordinator to the processes that are asked for a missing copy.
    pub fn note_coordinator(&self, link: &Link) {
        self.coordinators.lock().insert(link.peer().name.clone(), link.clone());
    }

    /// Answers another process until it closes the link.
    pub async fn serve(&self, link: Link, mut receiver: LinkReceiver) {
        while let Some(Frame::AdapterRead(digest, file, offset)) = receiver.receive().await {
            let copies = self.copies.clone();
            match blocking(move || Ok(copies.read(digest, file, offset)?)).await {
                // A link that takes no more frames ends by itself.
                Ok(piece) => drop(link.send_frame(&Frame::AdapterPiece(piece))),
                Err(error) => link.close(&format!("reading the copy: {error:#}")),
            }
        }
    }

    /// Runs the next fetch, or else waits a moment or for a list. Returns the adapter that has a copy now, if any.
    pub async fn fetch_next(&self, endpoint: &Endpoint, hello: &Hello) -> Option<AdapterDigest> {
        let Some(fetch) = self.keeper.lock().next_fetch(self.now()) else {
            let _ = timeout(POLL_INTERVAL, self.listed.notified()).await;
            return None;
        };
        let digest = fetch.adapter.digest;
        let result = self.fetch(&fetch, endpoint, hello).await;
        let is_kept = result == Fetched::Kept;

        let is_wanted = self.keeper.lock().on_fetched(self.now(), &digest, result);
        if !is_wanted {
            let copies = self.copies.clone();
            spawn_blocking(move || copies.remove(&[digest], fetch.wanted_at));
        }
        (is_wanted && is_kept).then_some(digest)
    }

    /// The coordinators that this node is linked to. They are asked after the nodes, since they also carry the requests.
    fn linked_coordinators(&self) -> Vec<WeightsSource> {
        let mut coordinators = self.coordinators.lock();
        coordinators.retain(|_, link| link.is_closed().is_none());
        let source = |(name, link): (&String, &Link)| {
            WeightsSource::new(name.clone(), Epoch(0), Role::Coordinator, link.quic().remote_address().to_string())
        };
        coordinators.iter().map(source).collect()
    }

    fn now(&self) -> Time {
        Time(self.began.elapsed().as_micros() as u64)
    }

    async fn fetch(&self, fetch: &Fetch, endpoint: &Endpoint, hello: &Hello) -> Fetched {
        let (copies, own) = (self.copies.clone(), fetch.clone());
        match blocking(move || Ok(copies.keep(&own.adapter, own.wanted_at))).await {
            Ok(AdapterCopy::Kept) => return Fetched::Kept,
            Ok(AdapterCopy::NotKept(reason)) => return Fetched::Readable(reason),
            Ok(AdapterCopy::Unreadable(_)) | Err(_) => {}
        }

        let mut result = Fetched::Nowhere;
        let coordinators = self.linked_coordinators();
        for peer in fetch.peers.iter().chain(&coordinators) {
            match self.fetch_from(peer, fetch, endpoint, hello).await {
                Ok(true) => {
                    tracing::info!(adapter = fetch.adapter.name, peer = peer.name, "copied a LoRA adapter from a peer");
                    return Fetched::Kept;
                }
                Ok(false) => {}
                Err(error) => result = Fetched::Failed(format!("from {}: {error:#}", peer.name)),
            }
        }
        result
    }

    /// Returns false if the peer has no copy.
    async fn fetch_from(&self, peer: &WeightsSource, fetch: &Fetch, endpoint: &Endpoint, hello: &Hello) -> Result<bool> {
        let address = peer.address.parse().map_err(|error| anyhow::anyhow!("its address: {error}"))?;
        let hello = hello.for_purpose(LinkPurpose::Adapters);
        let (link, mut receiver) = Dialer::new(address, peer.role, Some(peer.name.clone())).dial(endpoint, &hello).await?;
        let received = self.receive(fetch, &link, &mut receiver).await;
        link.close("the adapter has been read");
        received
    }

    async fn receive(&self, fetch: &Fetch, link: &Link, receiver: &mut LinkReceiver) -> Result<bool> {
        let (digest, wanted_at) = (fetch.adapter.digest, fetch.wanted_at);
        let mut read = async |file: usize, offset: u64| {
            link.send_frame(&Frame::AdapterRead(digest, file as u8, offset))?;
            loop {
                match timeout(PIECE_TIMEOUT, receiver.receive()).await.context("it does not answer")? {
                    Some(Frame::AdapterPiece(piece)) => return Ok(piece),
                    // A node begins with this frame, which only another node has read already.
                    Some(Frame::Lanes { .. }) => {}
                    Some(_) => bail!("it sent another frame"),
                    None => bail!("{}", link.closed().await),
                }
            }
        };
        if read(0, u64::MAX).await?.is_none() {
            return Ok(false);
        }

        let copies = self.copies.clone();
        let partial = Arc::new(blocking(move || copies.begin()).await?);
        let mut total_bytes = 0u64;
        for file in 0..FILES.len() {
            let Some((size, _)) = read(file, u64::MAX).await? else { continue };
            total_bytes = total_bytes.saturating_add(size);
            let copies = self.copies.clone();
            blocking(move || copies.check_room(total_bytes)).await?;

            let mut offset = 0;
            while offset < size {
                let (_, bytes) = read(file, offset).await?.context("its copy has been deleted")?;
                ensure!((1..=size - offset).contains(&(bytes.len() as u64)), "its copy has changed");
                offset += bytes.len() as u64;
                let partial = partial.clone();
                blocking(move || Ok(partial.append(file, &bytes)?)).await?;
            }
        }

        let copies = self.copies.clone();
        blocking(move || copies.finish(&partial, digest, wanted_at)).await?;
        Ok(true)
    }
}

async fn blocking<T: Send + 'static>(work: impl FnOnce() -> Result<T> + Send + 'static) -> Result<T> {
    spawn_blocking(work).await?
}
