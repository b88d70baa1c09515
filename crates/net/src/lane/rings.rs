//! Shared memory for the KV pages of a link whose two nodes are on one host: a ring for each direction.
//!
//! The ends meet on a Unix socket that is named by the link's TLS session, so the link needs no message for it. Whatever fails there
//! leaves the pages on QUIC: the peer is on another host, or was told not to share memory. The socket only
//! passes the two files. Streams announce the pages ([`crate::cells`]), so the rings end with their link.

use std::cmp::Reverse;
use std::collections::BTreeSet;
use std::fs::Permissions;
use std::io::{self, IoSlice, IoSliceMut};
use std::mem::MaybeUninit;
use std::os::fd::{AsFd, OwnedFd};
use std::os::unix::fs::PermissionsExt;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use crate::ring::{Claim, Reader, SLOTS, Writer};
use rustix::net::{
    RecvAncillaryBuffer, RecvAncillaryMessage, RecvFlags, SendAncillaryBuffer, SendAncillaryMessage, SendFlags, recvmsg, sendmsg,
};
use tokio::io::Interest;
use tokio::net::{UnixListener, UnixStream};
use tokio::sync::watch;
use tokio::time::timeout;

use super::{LANE_TIMEOUT, Secret};
use crate::transport::KV_SEND_WINDOW;

/// A ring holds the send windows of so many data connections, at most. More copies at a time would not stay in any cache.
const WINDOWS_MAX: usize = 4;
/// The time for the exchange on the socket.
const EXCHANGE_TIMEOUT: Duration = Duration::from_secs(3);
const SOCKET_PREFIX: &str = "millrace-kv-";

/// Where the nodes of one host meet.
#[derive(Clone, Debug)]
pub(super) struct Rendezvous {
    /// Without one the sockets are abstract, and serve one network namespace.
    pub(super) dir: Option<PathBuf>,
    pub(super) lanes: usize,
}

/// The rings of one link. Neither is set unless the peer has its end too.
#[derive(Debug, Default)]
pub(crate) struct Rings {
    pub(crate) outgoing: OnceLock<Outgoing>,
    pub(crate) incoming: OnceLock<Arc<Reader>>,
    /// Why the dialer has none, although its peer is on this host.
    pub(crate) failure: OnceLock<String>,
}

/// The ring that this side writes.
#[derive(Debug)]
pub(crate) struct Outgoing {
    writer: Arc<Writer>,
    /// It also changes when slots are freed.
    queue: watch::Sender<Queue>,
}

/// The streams that wait for slots. Only the first may take any, so that small streams cannot keep a large one waiting.
#[derive(Debug, Default)]
struct Queue {
    waiting: BTreeSet<Position>,
    arrivals: u64,
}

/// A higher priority goes first, as on QUIC. Equal streams go in their order of arrival.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
struct Position {
    priority: Reverse<i32>,
    arrival: u64,
}

/// A stream's entry in the queue. Dropping it wakes the streams that wait.
struct Entry {
    queue: watch::Sender<Queue>,
    position: Position,
}

/// The slots of one stream. They are freed before the entry is dropped, so the streams that it wakes find them.
pub(crate) struct Reserved {
    pub(crate) claim: Claim,
    _entry: Entry,
}

/// What only the two ends of a link know. Anybody on the host can see the socket's name, so each end also proves itself.
struct Secrets {
    name: Secret,
    dialer: Secret,
    acceptor: Secret,
}

/// Removes the file of a socket that is no longer listened on.
struct Bound(PathBuf);

impl Rendezvous {
    /// Whether a socket can be bound in its directory.
    pub(super) fn check(&self) -> io::Result<()> {
        if self.dir.is_some() {
            let path = self.path(&rand::random());
            std::os::unix::net::UnixListener::bind(&path)?;
            drop(Bound(path));
        }
        Ok(())
    }

    /// Listens for the dialer of `link` until it has had time to come. It is bound when this returns.
    pub(super) fn listen(&self, link: &quinn::Connection, rings: Arc<Rings>) -> io::Result<()> {
        let secrets = Secrets::of(link)?;
        let path = self.path(&secrets.name);
        let listener = UnixListener::bind(&path)?;
        let bound = self.dir.is_some().then(|| Bound(path));
        if let Some(Bound(path)) = &bound {
            // The directory's mode decides who may connect, and each end proves itself anyway.
            std::fs::set_permissions(path, Permissions::from_mode(0o666))?;
        }

        let (this, link) = (self.clone(), link.clone());
        tokio::spawn(async move {
            let _bound = bound;
            let accept = async {
                while let Ok((socket, _)) = listener.accept().await {
                    let answered = timeout(EXCHANGE_TIMEOUT, this.answer(&socket, &secrets, &rings)).await;
                    match answered.unwrap_or_else(|late| Err(late.into())) {
                        Ok(()) => return,
                        Err(error) => tracing::warn!(%error, "no shared memory with a process of this host"),
                    }
                }
            };
            tokio::select! {
                _ = timeout(LANE_TIMEOUT + EXCHANGE_TIMEOUT, accept) => {}
                _ = link.closed() => {}
            }
        });
        Ok(())
    }

    /// Exchanges rings with the acceptor of `link`, if it listens on this host.
    pub(super) async fn dial(&self, link: &quinn::Connection, rings: &Rings) -> io::Result<()> {
        let secrets = Secrets::of(link)?;
        let socket = match UnixStream::connect(self.path(&secrets.name)).await {
            Err(error) if matches!(error.kind(), io::ErrorKind::ConnectionRefused | io::ErrorKind::NotFound) => return Ok(()),
            socket => socket?,
        };

        let exchange = async {
            send(&socket, &secrets.dialer, None).await?;
            rings.read_from(receive(&socket, &secrets.acceptor).await?)?;
            let (outgoing, file) = Outgoing::create(self.lanes)?;
            send(&socket, &secrets.dialer, Some(&file)).await?;
            receive(&socket, &secrets.acceptor).await?;
            rings.outgoing.get_or_init(|| outgoing);
            Ok(())
        };
        timeout(EXCHANGE_TIMEOUT, exchange).await?
    }

    /// The acceptor's side of [`Self::dial`]. A side speaks again only after it has mapped the other's ring, which may then be used.
    async fn answer(&self, socket: &UnixStream, secrets: &Secrets, rings: &Rings) -> io::Result<()> {
        receive(socket, &secrets.dialer).await?;
        let (outgoing, file) = Outgoing::create(self.lanes)?;
        send(socket, &secrets.acceptor, Some(&file)).await?;
        rings.read_from(receive(socket, &secrets.dialer).await?)?;
        rings.outgoing.get_or_init(|| outgoing);
        send(socket, &secrets.acceptor, None).await
    }

    fn path(&self, name: &Secret) -> PathBuf {
        let digits = data_encoding::HEXLOWER.encode(&name[..12]);
        match &self.dir {
            Some(dir) => dir.join(format!("{SOCKET_PREFIX}{digits}")),
            None => format!("\0{SOCKET_PREFIX}{digits}").into(),
        }
    }
}

impl Rings {
    fn read_from(&self, file: Option<OwnedFd>) -> io::Result<()> {
        let reader = Reader::open(file.ok_or_else(|| io::Error::other("the peer passed no file"))?)?;
        self.incoming.set(reader).map_err(|_| io::Error::other("the peer passed a second file"))
    }
}

impl Outgoing {
    fn create(lanes: usize) -> io::Result<(Self, OwnedFd)> {
        let (writer, file) = Writer::create(KV_SEND_WINDOW as usize * lanes.min(WINDOWS_MAX) / SLOTS)?;
        Ok((Self { writer, queue: watch::Sender::default() }, file))
    }

    /// Waits for space; `None` for more bytes than the ring has.
    pub(crate) async fn reserve(&self, bytes: usize, priority: i32) -> Option<Reserved> {
        if self.writer.slots_for(bytes) > SLOTS {
            return None;
        }

        let entry = Entry::join(self.queue.clone(), priority);
        let mut changes = self.queue.subscribe();
        loop {
            let is_first = changes.borrow_and_update().waiting.first() == Some(&entry.position);
            if is_first && let Some(claim) = self.writer.claim(bytes) {
                entry.leave();
                return Some(Reserved { claim, _entry: entry });
            }
            changes.changed().await.expect("the ring keeps a sender");
        }
    }
}

impl Entry {
    fn join(queue: watch::Sender<Queue>, priority: i32) -> Self {
        let mut position = Position::default();
        // An arrival lets no other stream go on, so it wakes none.
        queue.send_if_modified(|queue| {
            queue.arrivals += 1;
            position = Position { priority: Reverse(priority), arrival: queue.arrivals };
            queue.waiting.insert(position);
            false
        });
        Self { queue, position }
    }

    fn leave(&self) {
        self.queue.send_modify(|queue| _ = queue.waiting.remove(&self.position));
    }
}

impl Drop for Entry {
    fn drop(&mut self) {
        self.leave();
    }
}

impl Secrets {
    fn of(link: &quinn::Connection) -> io::Result<Self> {
        let derive = |purpose: &str| {
            let mut secret = Secret::default();
            let derived = link.export_keying_material(&mut secret, b"millrace ring", purpose.as_bytes());
            derived.map(|()| secret).map_err(|_| io::Error::other("TLS exports no key"))
        };
        Ok(Self { name: derive("name")?, dialer: derive("dialer")?, acceptor: derive("acceptor")? })
    }
}

impl Drop for Bound {
    fn drop(&mut self) {
        let _ = std::fs::remove_file(&self.0);
    }
}

async fn send(socket: &UnixStream, proof: &Secret, file: Option<&OwnedFd>) -> io::Result<()> {
    let files = Vec::from_iter(file.map(AsFd::as_fd));
    let write = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = SendAncillaryBuffer::new(&mut space);
        if !files.is_empty() {
            control.push(SendAncillaryMessage::ScmRights(&files));
        }
        Ok(sendmsg(socket, &[IoSlice::new(proof)], &mut control, SendFlags::NOSIGNAL)?)
    };
    // A message this short is never split. If it were, the peer would refuse the proof.
    socket.async_io(Interest::WRITABLE, write).await.map(drop)
}

/// Takes the peer's next message, which must be `proof`, and gives the file that came with it.
async fn receive(socket: &UnixStream, proof: &Secret) -> io::Result<Option<OwnedFd>> {
    let mut stated = Secret::default();
    let read = || {
        let mut space = [MaybeUninit::uninit(); rustix::cmsg_space!(ScmRights(1))];
        let mut control = RecvAncillaryBuffer::new(&mut space);
        recvmsg(socket, &mut [IoSliceMut::new(&mut stated)], &mut control, RecvFlags::CMSG_CLOEXEC)?;
        Ok(control.drain().find_map(|message| match message {
            RecvAncillaryMessage::ScmRights(mut files) => files.next(),
            _ => None,
        }))
    };
    let file = socket.async_io(Interest::READABLE, read).await?;

    // The comparison takes the same time wherever they differ.
    let difference = stated.iter().zip(proof).fold(0, |difference, (stated, right)| difference | (stated ^ right));
    if difference == 0 { Ok(file) } else { Err(io::Error::other("it hung up, or does not know the link's secret")) }
}

#[cfg(test)]
mod tests {
    use std::pin::{Pin, pin};
    use std::task::{Context, Poll, Waker};

    use super::*;

    fn secrets(dialer: u8, acceptor: u8) -> Secrets {
        Secrets { name: [0; 32], dialer: [dialer; 32], acceptor: [acceptor; 32] }
    }

    /// Polls once, and gives the slots if the stream has got them.
    fn poll(stream: Pin<&mut impl Future<Output = Option<Reserved>>>) -> Option<Reserved> {
        match stream.poll(&mut Context::from_waker(Waker::noop())) {
            Poll::Ready(reserved) => Some(reserved.expect("the stream fits the ring")),
            Poll::Pending => None,
        }
    }

    #[test]
    fn streams_get_slots_by_priority_and_then_by_arrival() {
        let (ring, _) = Outgoing::create(1).unwrap();
        let whole = KV_SEND_WINDOW as usize;
        let mut held = poll(pin!(ring.reserve(whole, 0)));
        let mut streams = Vec::from_iter([i32::MIN, 3, 7, 3].map(|priority| Some(Box::pin(ring.reserve(whole, priority)))));
        assert!(held.is_some() && streams.iter_mut().flatten().all(|stream| poll(stream.as_mut()).is_none()));

        let mut order = Vec::new();
        while held.take().is_some() {
            for (at, waiting) in streams.iter_mut().enumerate() {
                if let Some(reserved) = waiting.as_mut().and_then(|stream| poll(stream.as_mut())) {
                    held = Some(reserved);
                    *waiting = None;
                    order.push(at);
                }
            }
        }
        assert_eq!(order, [2, 1, 3, 0]);
    }

    #[test]
    fn a_small_stream_passes_a_large_one_only_if_it_is_more_urgent_or_that_is_cancelled() {
        let (ring, _) = Outgoing::create(1).unwrap();
        let _held = poll(pin!(ring.reserve(1, 0))).unwrap();
        let mut large = Box::pin(ring.reserve(KV_SEND_WINDOW as usize, 0));
        let mut small = pin!(ring.reserve(1, 0));
        assert!(poll(large.as_mut()).is_none() && poll(small.as_mut()).is_none());
        assert!(poll(pin!(ring.reserve(1, 1))).is_some());

        drop(large);
        assert!(poll(small).is_some());
    }

    #[tokio::test]
    async fn a_process_without_the_secret_gets_no_ring() {
        let (rendezvous, rings) = (Rendezvous { dir: None, lanes: 1 }, Rings::default());
        let (ours, theirs) = UnixStream::pair().unwrap();
        send(&theirs, &[9; 32], None).await.unwrap();
        assert!(rendezvous.answer(&ours, &secrets(1, 2), &rings).await.is_err());

        drop(ours);
        assert_eq!(theirs.readable().await.and_then(|()| theirs.try_read(&mut [0; 1])).unwrap(), 0);
        assert!(rings.outgoing.get().is_none());
    }

    #[tokio::test]
    async fn a_dialer_that_passes_no_ring_is_not_written_to() {
        for file in [None, Some(OwnedFd::from(tempfile::tempfile().unwrap()))] {
            let (rendezvous, rings, secrets) = (Rendezvous { dir: None, lanes: 1 }, Rings::default(), secrets(1, 2));
            let (ours, theirs) = UnixStream::pair().unwrap();
            let dial = async {
                send(&theirs, &secrets.dialer, None).await.unwrap();
                assert!(receive(&theirs, &secrets.acceptor).await.unwrap().is_some());
                send(&theirs, &secrets.dialer, file.as_ref()).await.unwrap();
            };
            let (answered, ()) = tokio::join!(rendezvous.answer(&ours, &secrets, &rings), dial);
            assert!(answered.is_err() && rings.outgoing.get().is_none() && rings.incoming.get().is_none());
        }
    }
}
