//! Tasks that make links, to replicas and to nodes, and turn what happens on them into events: one reader for each.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use millrace_scheduler::node::NodeInput;
use millrace_types::address::HostPort;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::message::{AdapterList, Frame, Hello, LinkPurpose, Peer, ProbeOrder, ReplicaAddress, Role};
use tokio::sync::{mpsc, watch};

use super::event::Event;
use super::probes::Probes;
use super::receiving::{StreamContext, receive_stream};
use super::replicas::Told;
use super::weights::Offer;
use millrace_net::dial::{Claims, Dialer};
use millrace_net::endpoint::{Accepting, Endpoint};
use millrace_net::link::{Link, LinkError, LinkReceiver};
use millrace_net::shutdown::Shutdown;

/// Lists of replicas that wait; a further one is dropped, and comes again with the next link.
pub(super) const LISTS_MAX: usize = 4;

/// How long a link to another replica than the one dialed is kept: enough to learn the right addresses from it.
const MISDIALED_LINGER: Duration = Duration::from_secs(1);

/// How often a link to a replica's former address is checked for its end.
const MOVE_CHECK_INTERVAL: Duration = Duration::from_millis(200);

/// A replica that is being dialed.
#[derive(Clone)]
struct Uplink {
    addr: HostPort,
    /// Ends the dialing and the link.
    gone: Shutdown,
    is_up: Arc<AtomicBool>,
}

/// A replica tells where all of them are.
pub(super) type ReplicasTold = (ReplicaId, Vec<ReplicaAddress>);

/// What it takes to make links and to read them. Clones share it.
#[derive(Clone)]
pub(super) struct Links {
    endpoint: Endpoint,
    hello: watch::Sender<Hello>,
    /// The greeting for coordinators; see [`Hello::model`].
    uplink_hello: watch::Sender<Hello>,
    next: Arc<AtomicU64>,
    streams: StreamContext,
    probes: Probes,
    adapters: Arc<super::adapters::Keeping>,
}

impl Links {
    pub(super) fn new(endpoint: Endpoint, hello: Hello, streams: StreamContext, adapters: Arc<super::adapters::Keeping>) -> Self {
        let uplink_hello = watch::Sender::new(hello.clone());
        let probes = Probes::new(endpoint.clone());
        Self {
            endpoint,
            hello: watch::Sender::new(hello),
            uplink_hello,
            next: Arc::new(AtomicU64::new(1)),
            streams,
            probes,
            adapters,
        }
    }

    /// Reports the digest of the model's config to coordinators.
    pub(super) fn report_config(&self, digest: [u8; 32]) {
        self.uplink_hello.send_modify(|hello| hello.model.iter_mut().for_each(|model| model.weights = digest));
    }

    /// Greets with this incarnation from now on.
    pub(super) fn greet(&self, node: NodeId, epoch: Epoch) {
        for hello in [&self.hello, &self.uplink_hello] {
            hello.send_modify(|hello| (hello.node, hello.epoch) = (node, epoch));
        }
    }

    /// Turns everything that happens on a link into events, its end included.
    async fn read(&self, link: Link, mut receiver: LinkReceiver, replica: Option<ReplicaId>) {
        let (no, events) = (LinkNo(self.next.fetch_add(1, Ordering::Relaxed)), &self.streams.events);
        if replica.is_none() {
            tokio::spawn(read_cells(self.streams.clone(), no, link.clone()));
        }
        if events.send(Event::Up(no, link.clone(), replica)).await.is_err() {
            return;
        }
        while let Some(frame) = receiver.receive().await {
            if let Frame::Probe(order) = frame {
                tokio::spawn(self.clone().probe(order, link.clone()));
                continue;
            }
            let frame = match frame {
                Frame::AdapterList(list) => {
                    self.adapters.note_coordinator(&link);
                    // The scheduler needs only the removals that are current, to drop their KV.
                    Frame::AdapterList(AdapterList { removed: self.adapters.take_list(list), ..Default::default() })
                }
                other => other,
            };
            if events.send(Event::Node(NodeInput::Frame(no, Box::new(frame)))).await.is_err() {
                return;
            }
        }
        let _ = events.send(Event::Down(no, replica, link.closed().await)).await;
    }

    async fn probe(self, order: ProbeOrder, coordinator: Link) {
        let hello = self.hello.borrow().clone();
        let report = self.probes.run(order, &hello).await;
        // A closed link is told by its own event.
        let _ = coordinator.send_frame(&Frame::Probed(report));
    }

    /// Accepts links from other nodes until the endpoint closes.
    pub(super) async fn accept(self, offer: Option<Arc<Offer>>) {
        while let Some(accepting) = self.endpoint.accept().await {
            tokio::spawn(self.clone().serve(accepting, offer.clone()));
        }
    }

    async fn serve(self, accepting: Accepting, offer: Option<Arc<Offer>>) {
        let connection = match accepting.finish().await {
            Ok(connection) => connection,
            // The endpoint logs these at a bounded rate.
            Err(millrace_net::endpoint::ConnectError::OtherProtocol { .. }) => return,
            Err(error) => return tracing::warn!(%error, "connection refused"),
        };
        let hello = self.hello.borrow().clone();
        match Link::accept(connection, &hello).await {
            Ok((link, receiver)) => match (link.peer().role, link.hello().purpose) {
                (Role::Prefill | Role::Decode, LinkPurpose::Main) => self.read(link, receiver, None).await,
                (Role::Prefill | Role::Decode, LinkPurpose::Probe) => self.probes.answer(link, receiver).await,
                (Role::Prefill | Role::Decode, LinkPurpose::Weights) => match offer {
                    Some(offer) => offer.serve(link, receiver).await,
                    None => link.close("this node offers no weights"),
                },
                (Role::Prefill | Role::Decode | Role::Coordinator, LinkPurpose::Adapters) => {
                    self.adapters.serve(link, receiver).await
                }
                (Role::Coordinator | Role::Admin, _) => link.close("a node accepts connections only from nodes"),
            },
            // `millctl doctor` reads the certificate and hangs up.
            Err(LinkError::Closed { peer, .. }) if peer.role == Role::Admin => tracing::debug!(%peer, "certificate inspected"),
            Err(error) => tracing::warn!(%error, "connection refused after the handshake"),
        }
    }

    /// Makes a link to a node, and reads it; the result is an event.
    pub(super) fn dial(&self, peer: Peer, role: Role) {
        let links = self.clone();
        tokio::spawn(async move {
            match links.reach(&peer, role).await {
                Ok((link, receiver)) => links.read(link, receiver, None).await,
                Err(reason) => {
                    let _ = links.streams.events.send(Event::Node(NodeInput::DialFailed { name: peer.name, reason })).await;
                }
            }
        });
    }

    async fn reach(&self, peer: &Peer, role: Role) -> Result<(Link, LinkReceiver), String> {
        let addr = peer.address.parse().map_err(|e| format!("{} is not HOST:PORT: {e}", peer.address))?;
        let dialer = Dialer::new(addr, role, Some(peer.name.clone()));
        let hello = self.hello.borrow().clone();
        dialer.dial(&self.endpoint, &hello).await.map_err(|error| error.to_string())
    }

    /// Keeps links to the coordinator's replicas: those of the command line, then those of which replicas tell ([`Told`]). It ends with the
    /// sender of `lists`: until then a node that is stopping still has to be heard.
    pub(super) async fn keep_uplinks(self, first: Vec<(ReplicaId, HostPort)>, mut lists: mpsc::Receiver<ReplicasTold>) {
        // The key is the ordinal, so the link survives when a replica turns out to have a new Raft id.
        let mut dialed = BTreeMap::<ReplicaId, Uplink>::new();
        let mut told = Told::new(first);
        let claims = Claims::default();
        loop {
            let wanted: BTreeMap<_, _> = told.wanted().into_iter().map(|(id, addr)| (id.ordinal(), (id, addr))).collect();
            dialed.retain(|replica, uplink| {
                // Replicas that have all moved tell each other's old addresses for a while, so a link that works stays.
                let stays =
                    wanted.get(replica).is_some_and(|(_, addr)| *addr == uplink.addr || uplink.is_up.load(Ordering::Relaxed));
                if !stays {
                    tracing::info!(%replica, addr = %uplink.addr, "a replica is not dialed any more");
                    uplink.gone.begin("the replica was removed or has moved");
                }
                stays
            });
            let mut has_other_address = false;
            for (ordinal, (replica, addr)) in wanted {
                let uplink = dialed.entry(ordinal).or_insert_with(|| {
                    let uplink = Uplink { addr: addr.clone(), gone: Shutdown::new(), is_up: Arc::default() };
                    let mut dialer = Dialer::new(addr.clone(), Role::Coordinator, None);
                    (dialer.fallback, dialer.claims) = (told.fallback(replica), claims.clone());
                    tokio::spawn(self.clone().keep_uplink(replica, dialer, uplink.clone()));
                    uplink
                });
                has_other_address |= uplink.addr != addr;
            }

            tokio::select! {
                list = lists.recv() => match list {
                    Some((from, list)) => told.hear(from, list),
                    None => return dialed.values().for_each(|uplink| uplink.gone.begin("the node has stopped")),
                },
                () = tokio::time::sleep(MOVE_CHECK_INTERVAL), if has_other_address => {}
            }
        }
    }

    /// Keeps a link to one replica up, and reads it, until it is gone.
    async fn keep_uplink(self, replica: ReplicaId, dialer: Dialer, Uplink { gone, is_up, .. }: Uplink) {
        let (up, mut ups) = mpsc::channel(1);
        tokio::spawn(dialer.keep_connected(self.endpoint.clone(), self.uplink_hello.subscribe(), up, gone.clone()));
        while let Some((link, receiver)) = ups.recv().await {
            let actual = link.hello().replica().unwrap_or(replica);
            is_up.store(actual.ordinal() == replica.ordinal(), Ordering::Relaxed);
            let reading = self.read(link.clone(), receiver, Some(actual));
            tokio::pin!(reading);
            tokio::select! {
                () = &mut reading => {}
                () = tokio::time::sleep(MISDIALED_LINGER), if actual.ordinal() != replica.ordinal() => {
                    link.close(&format!("dialed replica {replica}, but reached replica {actual}"));
                    reading.await;
                }
                reason = gone.wait() => {
                    // Its end is an event like any other, so it is waited for.
                    link.close(&reason);
                    reading.await;
                }
            }
            is_up.store(false, Ordering::Relaxed);
        }
    }
}

/// Reads the KV streams of a link until it ends. QUIC bounds how many run at once.
async fn read_cells(streams: StreamContext, no: LinkNo, link: Link) {
    while let Some(arriving) = link.accept_cells().await {
        arriving.spawn(|stream| receive_stream(streams.clone(), no, stream));
    }
}

#[cfg(test)]
mod tests {
    use millrace_kernels::slab::KvSlab;
    use millrace_types::message::Frame;

    use super::super::receiving::Gates;
    use super::*;
    use crate::serve::testing::endpoint;
    use millrace_net::pki::Authority;

    /// Far more than anything takes that is going to come.
    const PATIENCE: Duration = Duration::from_secs(60);

    fn hello(name: &str) -> Hello {
        Hello {
            cluster: "demo".into(),
            name: name.into(),
            instance: 1,
            node: NodeId(0),
            epoch: Epoch(0),
            model: None,
            purpose: LinkPurpose::Main,
        }
    }

    /// A replica that takes links and says nothing, for ever.
    fn replica(authority: &Authority, dir: &std::path::Path, id: u64) -> (ReplicaId, HostPort) {
        let name = format!("coordinator-{id}");
        let endpoint = endpoint(authority, dir, Role::Coordinator, &name);
        let addr = endpoint.local_addr().unwrap();
        tokio::spawn(async move {
            let mut links = Vec::new();
            while let Some(accepting) = endpoint.accept().await {
                links.push(Link::accept(accepting.finish().await.unwrap(), &hello(&name)).await.unwrap());
            }
        });
        (ReplicaId(id), addr.into())
    }

    async fn next(events: &mut mpsc::Receiver<Event>) -> (u64, bool) {
        loop {
            match tokio::time::timeout(PATIENCE, events.recv()).await.expect("in time").unwrap() {
                Event::Up(_, _, Some(replica)) => return (replica.0, true),
                Event::Down(_, Some(replica), _) => return (replica.0, false),
                Event::Node(NodeInput::Frame(_, frame)) => assert_eq!(*frame, Frame::Ping),
                _ => panic!("an event of something else"),
            }
        }
    }

    #[tokio::test]
    async fn a_node_dials_the_replicas_of_which_it_is_told_and_forgets_those_that_went() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        let replicas: Vec<_> = (1..=3).map(|id| replica(&authority, dir.path(), id)).collect();
        let own = endpoint(&authority, dir.path(), Role::Prefill, "prefill-1");
        let (events_tx, mut events) = mpsc::channel(64);
        let (lists, told) = mpsc::channel(LISTS_MAX);
        let streams = StreamContext {
            gates: Gates::default(),
            pages: crate::serve::pages::Pages::new(KvSlab::new(64, 1, 1).unwrap()),
            events: events_tx,
        };
        let links = Links::new(own, hello("prefill-1"), streams, Arc::new(crate::serve::adapters::Keeping::new(Arc::default())));
        tokio::spawn(links.keep_uplinks(replicas[..1].to_vec(), told));
        assert_eq!(next(&mut events).await, (1, true), "the one of the command line");
        let list = |of: &[usize]| -> Vec<ReplicaAddress> {
            let one = |at: &usize| ReplicaAddress { replica: replicas[*at].0, address: replicas[*at].1.to_string() };
            of.iter().map(one).collect()
        };
        lists.send((ReplicaId(1), list(&[0, 1, 2]))).await.unwrap();
        let mut up = [next(&mut events).await, next(&mut events).await];
        up.sort_unstable();
        assert_eq!(up, [(2, true), (3, true)]);
        lists.send((ReplicaId(3), list(&[0, 1, 2]))).await.unwrap();
        lists.send((ReplicaId(1), list(&[0, 1]))).await.unwrap();
        lists.send((ReplicaId(2), list(&[0, 1]))).await.unwrap();
        assert_eq!(next(&mut events).await, (3, false), "its link is dropped");
        // That it is not dialed again shows in what comes next: the others' links, when they move.
        lists.send((ReplicaId(2), list(&[0]))).await.unwrap();
        lists.send((ReplicaId(1), list(&[0]))).await.unwrap();
        assert_eq!(next(&mut events).await, (2, false));
        assert!(events.try_recv().is_err(), "nothing else happened");
        drop(lists);
        assert_eq!(next(&mut events).await, (1, false), "the node has stopped");
    }
}
