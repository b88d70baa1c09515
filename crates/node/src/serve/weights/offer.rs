//! Sends this node's model to nodes that lack it. The files are opened when the first one asks.
//!
//! Weights have connections of their own, so QUIC's priorities cannot put KV first. They wait instead: while this node sends KV, one
//! piece leaves every [`YIELD_INTERVAL`] to all peers together, which is enough to keep them from timing out.

use std::path::PathBuf;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, bail};
use bytes::Bytes;
use millrace_checkpoint::hub::ModelId;
use millrace_checkpoint::hub::peers::Holder;
use millrace_checkpoint::{Checkpoint, HfOverrides, WeightFiles};
use millrace_types::message::{Frame, WEIGHTS_MANIFEST};
use tokio::sync::{Mutex, OnceCell, Semaphore, watch};
use tokio::task::{JoinSet, spawn_blocking};
use tokio::time::timeout;

use crate::serve::priority;
use millrace_net::link::{Link, LinkReceiver};

/// Peers that are served at once; more wait.
const PEERS_MAX: usize = 16;
/// Pieces that are being read or sent for one peer.
const PIECES_MAX: usize = 4;
/// Threads that hash the weights for the manifest.
const HASH_THREADS_MAX: usize = 8;
const YIELD_INTERVAL: Duration = Duration::from_millis(100);

/// Tells whether this node is sending KV. Clones share it.
#[derive(Clone, Default)]
pub(in crate::serve) struct KvTraffic(watch::Sender<()>);

impl KvTraffic {
    /// Hold it while KV is on its way.
    pub(in crate::serve) fn begin(&self) -> watch::Receiver<()> {
        self.0.subscribe()
    }
}

/// The model that this node offers.
pub(in crate::serve) struct Offer {
    path: PathBuf,
    overrides: HfOverrides,
    pub(in crate::serve) kv: KvTraffic,
    holder: OnceCell<Arc<Holder>>,
    manifest: OnceCell<Bytes>,
    peers: Semaphore,
    yielding: Mutex<()>,
}

impl Offer {
    pub(super) fn new(path: PathBuf, overrides: HfOverrides) -> Self {
        let (kv, holder, manifest, yielding) = Default::default();
        Self { path, overrides, kv, holder, manifest, peers: Semaphore::new(PEERS_MAX), yielding }
    }

    /// For [`NodeDetails::offers_model`](millrace_types::message::NodeDetails::offers_model).
    pub(in crate::serve) fn origin(&self) -> String {
        ModelId::of_cached(&self.path).map(|id| format!("{}@{}", id.name(), id.revision)).unwrap_or_default()
    }

    /// Answers a peer until it closes the link.
    pub(in crate::serve) async fn serve(self: Arc<Self>, link: Link, mut receiver: LinkReceiver) {
        let _place = tokio::select! {
            place = self.peers.acquire() => place,
            _ = link.closed() => return,
        };
        let peer = &link.peer().name;
        tracing::info!(peer, "sending weights");
        if let Err(error) = self.answer(&link, &mut receiver).await
            && link.is_closed().is_none()
        {
            tracing::warn!(peer, error = format!("{error:#}"), "cannot send weights");
            link.close(&format!("{error:#}"));
        }
    }

    async fn answer(self: &Arc<Self>, link: &Link, receiver: &mut LinkReceiver) -> Result<()> {
        let mut sending = JoinSet::new();
        loop {
            tokio::select! {
                frame = receiver.receive(), if sending.len() < PIECES_MAX => match frame {
                    Some(Frame::WeightsRead(piece)) => drop(sending.spawn(self.clone().send(link.clone(), piece))),
                    Some(_) => bail!("this link is only for weights"),
                    None => return Ok(()),
                },
                Some(sent) = sending.join_next() => sent??,
            }
        }
    }

    async fn send(self: Arc<Self>, link: Link, piece: u32) -> Result<()> {
        let holder = self.holder.get_or_try_init(|| self.open()).await?.clone();
        let bytes = if piece == WEIGHTS_MANIFEST {
            // In a task of its own, so that the work is kept if the peer leaves.
            let offer = self.clone();
            tokio::spawn(async move { offer.manifest.get_or_try_init(|| manifest(holder)).await.cloned() }).await??
        } else {
            spawn_blocking(move || holder.read(piece)).await?.context("reading the model")?.into()
        };
        self.yield_to_kv().await;
        send_piece(&link, piece, bytes).await
    }

    async fn open(&self) -> Result<Arc<Holder>> {
        let (path, overrides) = (self.path.clone(), self.overrides.clone());
        spawn_blocking(move || Ok(Arc::new(Holder::open(&Checkpoint::open_with(&path, WeightFiles::Required, &overrides)?)?)))
            .await?
    }

    async fn yield_to_kv(&self) {
        if !self.kv.0.is_closed() {
            let _turn = self.yielding.lock().await;
            let _ = timeout(YIELD_INTERVAL, self.kv.0.closed()).await;
        }
    }
}

async fn manifest(holder: Arc<Holder>) -> Result<Bytes> {
    let threads = std::thread::available_parallelism().map_or(1, usize::from).min(HASH_THREADS_MAX);
    let json = spawn_blocking(move || priority::lowered(priority::BACKGROUND, || holder.manifest(threads))).await??;
    Ok(json.context("reading the model")?.into())
}

pub(super) async fn send_piece(link: &Link, piece: u32, bytes: Bytes) -> Result<()> {
    let lane = link.wait_for_lane().await.context("there is no data connection")?;
    let held = lane.clone();
    let write = async move {
        let mut stream = held.quic.open_uni().await?;
        stream.write_all_chunks(&mut [Bytes::copy_from_slice(&piece.to_le_bytes()), bytes]).await?;
        Ok(stream.finish()?)
    };
    lane.spawn(write).await?
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn pieces_wait_for_kv_in_turn_but_not_for_ever() {
        let offer = Offer::new(PathBuf::new(), HfOverrides::default());
        assert!(timeout(Duration::ZERO, offer.yield_to_kv()).await.is_ok());
        let (kv, began) = (offer.kv.begin(), std::time::Instant::now());
        tokio::join!(offer.yield_to_kv(), offer.yield_to_kv(), offer.yield_to_kv());
        assert!(began.elapsed() >= 3 * YIELD_INTERVAL);
        drop(kv);
        assert!(timeout(Duration::ZERO, offer.yield_to_kv()).await.is_ok());
    }
}
