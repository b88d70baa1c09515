//! The links of this replica: who may come, who is dialed, and where each message goes.
//!
//! Every pair of replicas keeps one link, dialed by the one with the higher number, or by one that had no leader (`replica`); nodes and
//! operators dial us. A peer is who its certificate says. Handlers do not wait: what takes time runs in a task of its own, and how many
//! may run is bounded.

mod node;
mod replica;
mod weights;

use std::sync::Arc;

use millrace_control::drive::NodeLinks;
use millrace_control::weights::Downloads;
use millrace_net::endpoint::{ConnectError, Connection, Endpoint};
use millrace_net::frame::FRAME_MAX;
use millrace_net::link::{Link, LinkError, LinkReceiver};
use millrace_net::shutdown::Shutdown;
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::message::{Frame, Hello, LinkPurpose, Role};
use parking_lot::Mutex;
use tokio::sync::{Semaphore, mpsc};
use tracing::{debug, info, warn};

use crate::admin::Admin;
use crate::config::ReplicaConfig;
use crate::dispatch::Dispatcher;
use crate::propose::Proposer;
use millrace_control::deltas::Reported;
use millrace_control::nodes::Outbox;

/// Commands and queries of peers that are being answered at a time; one more is refused.
pub(crate) const ANSWERING_MAX: usize = 256;
/// Raft frames that wait for the links; what does not fit is dropped, which raft takes as loss.
pub(crate) const RAFT_FRAMES_MAX: usize = 4096;
/// Largest raft frame that fits a link's frame with its preamble and archive.
const RAFT_FRAME_BYTES_MAX: usize = FRAME_MAX - 1024;

/// What the links lead to.
pub struct Links {
    pub config: ReplicaConfig,
    pub instance: u128,
    pub proposer: Proposer,
    pub dispatcher: Dispatcher,
    pub admin: Arc<Admin>,
    pub reports: mpsc::Sender<Reported>,
    pub nodes: NodeLinks,
    pub downloads: Mutex<Downloads>,
    /// Places for commands and queries that are being answered, [`ANSWERING_MAX`].
    pub answering: Arc<Semaphore>,
}

impl Links {
    /// Our first words. They name no model: replicas may serve different ones, and a node's is compared when it joins.
    fn hello(&self) -> Hello {
        Hello {
            cluster: self.config.flags.cluster.clone(),
            name: self.config.flags.name.clone(),
            instance: self.instance,
            node: NodeId(0),
            epoch: Epoch(self.config.me.0),
            model: None,
            purpose: LinkPurpose::Main,
        }
    }

    /// Takes whoever dials us, until the endpoint closes.
    pub async fn accept(self: Arc<Self>, endpoint: Endpoint) {
        while let Some(accepting) = endpoint.accept().await {
            let links = self.clone();
            tokio::spawn(async move {
                match accepting.finish().await {
                    Ok(connection) => links.greet(connection).await,
                    // The endpoint has logged it, and `millctl doctor` reads the refusals.
                    Err(ConnectError::OtherProtocol { peer, reason }) => _ = links.admin.refused(&peer.name, &reason),
                    Err(error) => debug!(%error, "a handshake failed"),
                }
            });
        }
    }

    /// Keeps this replica's copies of adapters, until `over` begins.
    pub(crate) async fn copy_adapters(self: Arc<Self>, endpoint: Endpoint, over: Shutdown) {
        let hello = self.hello();
        tokio::select! {
            () = self.admin.own_copies.follow_log(&self.dispatcher, &endpoint, &hello) => {}
            _ = over.wait() => {}
        }
    }

    async fn greet(self: Arc<Self>, connection: Connection) {
        let hello = self.hello();
        match Link::accept(connection, &hello).await {
            Ok((link, receiver)) => self.serve(link, receiver).await,
            Err(LinkError::Refusing { peer, reason }) => {
                if self.admin.refused(&peer.name, &reason) {
                    info!(%peer, reason, "a peer is refused");
                }
            }
            Err(LinkError::Connect(ConnectError::OtherProtocol { peer, reason })) => _ = self.admin.refused(&peer.name, &reason),
            Err(error) => debug!(%error, "a peer sent no greeting"),
        }
    }

    async fn serve(self: Arc<Self>, link: Link, receiver: LinkReceiver) {
        match (link.peer().role, link.hello().purpose) {
            (Role::Coordinator, _) => self.serve_replica(link, receiver).await,
            (Role::Admin, _) => self.serve_admin(link, receiver).await,
            (Role::Prefill | Role::Decode, LinkPurpose::Main) => self.serve_node(link, receiver).await,
            (Role::Prefill | Role::Decode, LinkPurpose::Weights) => self.serve_weights(link, receiver).await,
            (Role::Prefill | Role::Decode, LinkPurpose::Adapters) => self.admin.own_copies.keeping.serve(link, receiver).await,
            (Role::Prefill | Role::Decode, LinkPurpose::Probe) => link.close("a coordinator answers no probes"),
        }
    }

    async fn serve_admin(self: Arc<Self>, link: Link, mut receiver: LinkReceiver) {
        while let Some(message) = receiver.receive().await {
            if let Frame::Query { id, json } = message {
                self.answer_query(&link, id, json);
            }
        }
    }

    fn answer_forward(&self, from: ReplicaId, link: &Link, id: u64, command: Vec<u8>) {
        let (proposer, busy) = (self.proposer.clone(), Err("too many commands are in flight".into()));
        let answer = async move { Frame::Forwarded { id, result: proposer.forwarded(from, command).await } };
        self.answer(link, Frame::Forwarded { id, result: busy }, answer);
    }

    fn answer_query(&self, link: &Link, id: u64, json: String) {
        let (admin, busy) = (self.admin.clone(), Err("too many queries are in flight".into()));
        let by = format!("{} certificate {}", link.peer().role.as_str(), link.peer().name);
        let answer = async move { Frame::Answer { id, result: admin.query_by(&by, &json).await } };
        self.answer(link, Frame::Answer { id, result: busy }, answer);
    }

    /// Sends an answer when there is one, or at once that there are too many to be found. Who has left misses it.
    fn answer(&self, link: &Link, busy: Frame, answer: impl Future<Output = Frame> + Send + 'static) {
        let (link, permit) = (link.clone(), self.answering.clone().try_acquire_owned());
        let Ok(permit) = permit else { return drop(link.send_frame(&busy)) };
        tokio::spawn(async move {
            let _ = link.send_frame(&answer.await);
            drop(permit);
        });
    }
}

/// Hands messages to a link; a link that does not take one has ended or ends by it.
fn outbox(link: &Link) -> Outbox {
    let link = link.clone();
    Arc::new(move |frame: Frame| link.send_frame(&frame).is_ok())
}

/// Carries raft's frames to the links, until raft stops. A frame for a replica without a link is dropped: raft sends again.
pub(crate) async fn carry_raft(proposer: Proposer, mut frames: mpsc::Receiver<(u64, Vec<u8>)>) {
    while let Some((to, frame)) = frames.recv().await {
        if frame.len() > RAFT_FRAME_BYTES_MAX {
            warn!(to, bytes = frame.len(), "dropped a Raft frame that is too large to send");
            continue;
        }
        proposer.replicas.send(ReplicaId(to), Frame::Raft(frame));
    }
}
