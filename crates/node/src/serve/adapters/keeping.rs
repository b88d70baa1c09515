//! Carries out what [`Keeper`] decides about the node's copies of adapters, and gives them to other nodes.

use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail, ensure};
use millrace_core::adapter_copies::{Fetch, Fetched, Keeper};
use millrace_core::ids::Time;
use millrace_core::message::{Adapter, AdapterCopy, AdapterDigest, Frame, Hello, WeightsSource};
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc};
use tokio::task::spawn_blocking;
use tokio::time::timeout;

use super::copies::{Copies, FILES};
use crate::dial::Dialer;
use crate::endpoint::Endpoint;
use crate::link::{Link, LinkReceiver};
use crate::serve::event::Event;

/// How often an idle node looks for fetches that are due again.
const POLL_INTERVAL: Duration = Duration::from_secs(1);
/// A peer that sends no piece for this long has failed.
const PIECE_TIMEOUT: Duration = Duration::from_secs(30);

pub(in crate::serve) struct Keeping {
    copies: Arc<Copies>,
    keeper: Mutex<Keeper>,
    began: Instant,
    listed: Notify,
}

impl Keeping {
    pub(in crate::serve) fn new(copies: Arc<Copies>) -> Self {
        Self { copies, keeper: Mutex::default(), began: Instant::now(), listed: Notify::new() }
    }

    /// See [`Keeper::check_ready`].
    pub(in crate::serve) fn check_ready(&self) -> Option<String> {
        self.keeper.lock().check_ready()
    }

    pub(in crate::serve) fn missing(&self) -> Vec<AdapterDigest> {
        self.keeper.lock().missing()
    }

    /// Handles a coordinator's frame about copies. Returns the frame that the node's state machine gets, if any.
    pub(in crate::serve) fn take_frame(&self, frame: Frame, link: &Link) -> Option<Frame> {
        match frame {
            Frame::AdapterList(list) => {
                self.keeper.lock().on_list(self.now(), list);
                self.listed.notify_one();
            }
            Frame::CopyAdapter(order, adapter) => self.copy(order, adapter, 0, link.clone()),
            Frame::CopyAdapterAt(order, adapter, index) => self.copy(order, adapter, index, link.clone()),
            Frame::AdaptersRemoved(digests) => return Some(self.remove(digests, 0)),
            Frame::AdaptersRemovedAt(digests, index) => return Some(self.remove(digests, index)),
            other => return Some(other),
        }
        None
    }

    /// Answers another node until it closes the link.
    pub(in crate::serve) async fn serve(&self, link: Link, mut receiver: LinkReceiver) {
        while let Some(Frame::AdapterRead(digest, file, offset)) = receiver.receive().await {
            let copies = self.copies.clone();
            match blocking(move || Ok(copies.read(digest, file, offset)?)).await {
                // A link that takes no more frames ends by itself.
                Ok(piece) => drop(link.send_frame(&Frame::AdapterPiece(piece))),
                Err(error) => return link.close(&format!("reading the copy: {error:#}")),
            }
        }
    }

    /// Gets the copies that the node lacks, until the node stops.
    pub(in crate::serve) async fn run(self: Arc<Self>, endpoint: Endpoint, hello: Hello, events: mpsc::Sender<Event>) {
        while !events.is_closed() {
            let Some(fetch) = self.keeper.lock().next_fetch(self.now()) else {
                let _ = timeout(POLL_INTERVAL, self.listed.notified()).await;
                continue;
            };
            let digest = fetch.adapter.digest;
            let result = self.fetch(&fetch, &endpoint, &hello).await;
            let is_kept = result == Fetched::Kept;

            let is_wanted = self.keeper.lock().on_fetched(self.now(), &digest, result);
            if !is_wanted {
                let copies = self.copies.clone();
                spawn_blocking(move || copies.remove(&[digest], fetch.wanted_at));
            } else if is_kept {
                let _ = events.send(Event::AdapterCopied(digest)).await;
            }
        }
    }

    fn now(&self) -> Time {
        Time(self.began.elapsed().as_micros() as u64)
    }

    fn copy(&self, order: u64, adapter: Adapter, wanted_at: u64, coordinator: Link) {
        let copies = self.copies.clone();
        spawn_blocking(move || coordinator.send_frame(&Frame::AdapterCopied(order, copies.keep(&adapter, wanted_at))).is_ok());
    }

    /// Returns the frame by which the node drops the KV of these adapters.
    fn remove(&self, mut digests: Vec<AdapterDigest>, removed_at: u64) -> Frame {
        digests.retain(|digest| self.keeper.lock().on_removed(digest, removed_at));
        let (copies, removed) = (self.copies.clone(), digests.clone());
        spawn_blocking(move || copies.remove(&removed, removed_at));
        Frame::AdaptersRemoved(digests)
    }

    async fn fetch(&self, fetch: &Fetch, endpoint: &Endpoint, hello: &Hello) -> Fetched {
        let (copies, own) = (self.copies.clone(), fetch.clone());
        match blocking(move || Ok(copies.keep(&own.adapter, own.wanted_at))).await {
            Ok(AdapterCopy::Kept) => return Fetched::Kept,
            Ok(AdapterCopy::NotKept(_)) => return Fetched::Readable,
            Ok(AdapterCopy::Unreadable(_)) | Err(_) => {}
        }

        let mut result = Fetched::Nowhere;
        for peer in &fetch.peers {
            match self.fetch_from(peer, fetch, endpoint, hello).await {
                Ok(true) => {
                    tracing::info!(adapter = fetch.adapter.name, peer = peer.name, "copied a LoRA adapter from another node");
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
        let (link, mut receiver) = Dialer::new(address, peer.role, Some(peer.name.clone())).dial(endpoint, hello).await?;
        let received = self.receive(fetch, &link, &mut receiver).await;
        link.close("the adapter has been read");
        received
    }

    async fn receive(&self, fetch: &Fetch, link: &Link, receiver: &mut LinkReceiver) -> Result<bool> {
        let (digest, wanted_at) = (fetch.adapter.digest, fetch.wanted_at);
        let mut read = async |file: usize, offset: u64| {
            link.send_frame(&Frame::AdapterRead(digest, file as u8, offset))?;
            match timeout(PIECE_TIMEOUT, receiver.receive()).await.context("it does not answer")? {
                Some(Frame::AdapterPiece(piece)) => Ok(piece),
                Some(_) => bail!("it sent another frame"),
                None => bail!("{}", link.closed().await),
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
