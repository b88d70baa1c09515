//! What nodes say on their links. A node speaks for itself only: what names another node ends the link.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_control::types::NodeEvent;
use millrace_core::cluster::{Command, Eviction, NodeState};
use millrace_core::ids::{Epoch, NodeId};
use millrace_core::message::{Frame, Join, Load, Message, Source};
use millrace_core::version::Version;
use millrace_net::link::{Link, LinkReceiver};
use tokio::sync::Semaphore;
use tokio::time::MissedTickBehavior;
use tracing::{debug, info, warn};

use super::{Links, outbox};
use crate::admin::Admin;
use crate::deltas::{Report, Reported};
use crate::join::{self, Identity};
use crate::nodes::{LinkId, Outbox};
use crate::state::SharedCluster;

/// How often a node is sent a ping, and looked whether it acknowledged what it was sent before.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// How long the answer to a join waits for this replica to apply it, and how often it looks.
const APPLY_WAIT: (Duration, Duration) = (Duration::from_secs(1), Duration::from_millis(2));

/// A node's link, while it is served.
struct Served {
    who: Identity,
    link: Link,
    id: LinkId,
    outbox: Outbox,
    /// Held while its join is on the way through the log.
    joining: Arc<Semaphore>,
}

/// What a node has been told for its tiers.
#[derive(Default)]
struct Told {
    tenants: bool,
    /// Log index of the storage policy.
    policy: Option<u64>,
    successor: (Option<Source>, bool),
}

/// A node's word that the log has its stored blocks, up to this delta. A follower applies them a moment later.
struct Indexed {
    epoch: Epoch,
    seq: u64,
    /// A replica that lags for longer uses the node all the same.
    until: Instant,
}

impl Links {
    pub(super) async fn serve_node(self: Arc<Self>, link: Link, mut receiver: LinkReceiver) {
        let (peer, hello) = (link.peer(), link.hello());
        let who = Identity { name: peer.name.clone(), role: peer.role, instance: hello.instance };
        let outbox = outbox(&link);
        let nodes = &self.proposer.nodes;
        self.dispatcher.backlog().watch(link.clone());
        let sender = link.clone();
        let frames = Arc::new(move |frame| sender.send_frame(&frame).is_ok());
        let id = nodes.connect(Instant::now(), &who.name, who.instance, link.version(), frames);
        if let Some(model) = &hello.model {
            nodes.reported_config(&who.name, id, model.weights);
        }
        let (number, epoch) = (hello.node, hello.epoch);
        if let Some(replicas) = self.proposer.roster.told() {
            outbox(Message::Replicas(replicas));
        }
        let served = Served { who, link, id, outbox, joining: Arc::new(Semaphore::new(1)) };
        if epoch != Epoch(0) && self.speaks_for_itself(&served, number) {
            nodes.joined(&served.who.name, id, (number, epoch));
        }
        info!(node = served.who.name, "node linked");
        let (mut ping, mut acknowledged) = (tokio::time::interval(PING_INTERVAL), 0);
        let (mut told, mut indexed) = (Told::default(), None);
        ping.set_missed_tick_behavior(MissedTickBehavior::Delay);
        loop {
            tokio::select! {
                frame = receiver.receive() => match frame {
                    Some(Frame::Indexed(epoch, seq)) => indexed = Some(Indexed { epoch, seq, until: Instant::now() + APPLY_WAIT.0 }),
                    Some(frame) => self.on_node_frame(&served, frame),
                    None => break,
                },
                _ = ping.tick() => {
                    self.ping(&served, &mut acknowledged);
                    self.advise(&served, &mut told);
                }
                () = async { tokio::time::sleep(APPLY_WAIT.1).await }, if indexed.is_some() => {}
            }
            if indexed.take_if(|indexed| self.has_applied(&served, indexed)).is_some() {
                nodes.set_indexing(&served.who.name, id, false);
            }
        }
        nodes.detach(&served.who.name, id);
        info!(node = served.who.name, closed = ?served.link.is_closed(), "node disconnected");
    }

    fn has_applied(&self, served: &Served, indexed: &Indexed) -> bool {
        let cluster = self.proposer.cluster.read();
        let node = cluster.node_named(&served.who.name).filter(|node| node.epoch == indexed.epoch);
        let seq = node.map(|node| cluster.holders().tally(node.node).map_or(0, |tally| tally.seq));
        seq >= Some(indexed.seq) || Instant::now() >= indexed.until
    }

    /// A node that speaks may still not hear us: a network can fail in one direction only.
    fn ping(&self, served: &Served, acknowledged: &mut u64) {
        let now = served.link.acknowledgements();
        if now > std::mem::replace(acknowledged, now) {
            self.proposer.nodes.answered(Instant::now(), &served.who.name, served.id);
        }
        (served.outbox)(Message::Ping);
    }

    /// Tells a member which tenants exist, once, and the storage policy and its successor whenever they change. A link that takes
    /// no more ends by itself.
    fn advise(&self, served: &Served, told: &mut Told) {
        let who = self.proposer.nodes.who(&served.who.name, served.id);
        let Some((node, epoch)) = who.filter(|_| served.link.version() >= Version::V3) else { return };
        let gateway = self.dispatcher.gateway();
        if let Some(owners) = (!told.tenants).then(|| gateway.tenants_for(node, epoch)).flatten() {
            told.tenants = served.link.send_frame(&Frame::Tenants(owners)).is_ok();
        }
        told.policy = tell_policy(&self.proposer.cluster, &self.admin, &served.link, (node, epoch), told.policy).or(told.policy);
        let successor = gateway.successor(Instant::now(), node);
        if successor != told.successor {
            let _ = served.link.send_frame(&Frame::Successor(successor.0.clone(), successor.1));
            told.successor = successor;
        }
    }

    fn on_node_frame(&self, served: &Served, frame: Frame) {
        match frame {
            Frame::Message(message) => self.on_node_message(served, message),
            Frame::ScoredToken(token) => self.on_event(served, NodeEvent::Token(token)),
            Frame::Hits(attempt, hits) => self.on_event(served, NodeEvent::Hits(attempt, hits)),
            Frame::ImageRequest(asked) => {
                // A link that takes no more ends by itself.
                let _ = served.link.send_frame(&Frame::ImagePiece(asked, self.dispatcher.image_files().piece(&asked)));
            }
            Frame::Indexing => self.proposer.nodes.set_indexing(&served.who.name, served.id, true),
            Frame::NodeDetails(details) => self.proposer.nodes.reported_details(&served.who.name, served.id, details),
            Frame::RoleReport(report) => self.proposer.nodes.reported_role(&served.who.name, served.id, report),
            Frame::Tiers(tiers) => self.proposer.nodes.reported_tiers(&served.who.name, served.id, tiers),
            _ => debug!(node = served.who.name, "unexpected frame from a node"),
        }
    }

    fn on_node_message(&self, served: &Served, message: Message) {
        if let Message::Heartbeat { node, epoch, load } = message {
            return self.on_heartbeat(served, (node, epoch), load);
        }
        self.proposer.nodes.heard(Instant::now(), &served.who.name, served.id);
        match message {
            Message::Failed(failed) => self.on_event(served, NodeEvent::Failed(failed)),
            Message::Handover(stats) => self.on_event(served, NodeEvent::Transferred(stats)),
            Message::Delta(delta) => self.on_report(served, delta.node, Report::Delta(delta)),
            Message::Snapshot(page) => self.on_report(served, page.node, Report::Page(page)),
            Message::CacheReport(report) => self.with_number(served, |node| {
                if report.node == node {
                    self.proposer.nodes.orders.reported(report);
                }
            }),
            Message::CacheDigest(digest) => self.on_report(served, digest.node, Report::Digest(digest)),
            Message::Join(join) => self.on_join(served, join),
            Message::Leave { node, epoch } => self.on_goodbye(served, node, Command::Leave { node, epoch }),
            Message::Drain { node, epoch } if self.is_current(node, epoch) => {
                self.on_goodbye(served, node, Command::SetState { node, state: NodeState::Draining });
            }
            _ => debug!(node = served.who.name, "unexpected message from a node"),
        }
    }

    fn on_event(&self, served: &Served, event: NodeEvent) {
        self.proposer.nodes.heard(Instant::now(), &served.who.name, served.id);
        self.with_number(served, |node| self.dispatcher.hear(node, event));
    }

    fn with_number(&self, served: &Served, act: impl FnOnce(NodeId)) {
        if let Some((node, _)) = self.proposer.nodes.who(&served.who.name, served.id) {
            act(node);
        }
    }

    /// Whether this link's node may be number `node`, as far as is applied here; ends the link if not.
    fn speaks_for_itself(&self, served: &Served, node: NodeId) -> bool {
        let owner = self.proposer.cluster.read().node(node).map(|n| n.name.clone());
        let own = owner.as_ref().is_none_or(|name| *name == served.who.name);
        if !own {
            warn!(node = served.who.name, claimed = ?owner, "a node sent another node's id");
            served.link.close("you speak for another node");
        }
        own
    }

    fn on_heartbeat(&self, served: &Served, who: (NodeId, Epoch), load: Load) {
        if self.speaks_for_itself(served, who.0) {
            self.proposer.nodes.heartbeat(Instant::now(), &served.who.name, served.id, who, load);
        }
    }

    fn on_report(&self, served: &Served, node: NodeId, report: Report) {
        if !self.speaks_for_itself(served, node) {
            return;
        }
        let reported = Reported { report, reply: served.outbox.clone() };
        if self.reports.try_send(reported).is_err() {
            debug!(node = served.who.name, "cache changes are dropped: too many wait");
        }
    }

    fn on_join(&self, served: &Served, join: Join) {
        // Nodes ask three times a second. With an entry for each, many that start together would slow the log and so ask more often.
        let Ok(joining) = served.joining.clone().try_acquire_owned() else { return };
        let Ok(permit) = self.joins.clone().try_acquire_owned() else {
            (served.outbox)(Message::NotNow("too many joins at a time".into()));
            return;
        };
        let (proposer, dispatcher) = (self.proposer.clone(), self.dispatcher.clone());
        let (who, id, outbox) = (served.who.clone(), served.id, served.outbox.clone());
        let (admin, link) = (self.admin.clone(), served.link.clone());
        tokio::spawn(async move {
            let answer = join::join(&proposer, &admin, &who, join, dispatcher.gateway()).await;
            match &answer {
                Message::Joined { node, epoch } => {
                    // Before the node takes requests, or it could serve what was evicted while it was down.
                    let until = Instant::now() + APPLY_WAIT.0;
                    while link.version() >= Version::V3
                        && tell_policy(&proposer.cluster, &admin, &link, (*node, *epoch), None).is_none()
                        && Instant::now() < until
                    {
                        tokio::time::sleep(APPLY_WAIT.1).await;
                    }
                    proposer.nodes.joined(&who.name, id, (*node, *epoch));
                    info!(node = who.name, number = %node, %epoch, "node joined");
                }
                Message::JoinRefused { reason, retry } if admin.refused(&who.name, reason) => {
                    info!(node = who.name, reason, retry, "node refused");
                }
                // Not for the doctor: what keeps the cluster from answering it finds by itself. The node, which asks again and again, says it once.
                Message::NotNow(reason) => debug!(node = who.name, reason, "node asked to retry its join"),
                _ => {} // a join has no other answer
            }
            outbox(answer);
            drop((permit, joining));
        });
    }

    fn is_current(&self, node: NodeId, epoch: Epoch) -> bool {
        self.proposer.cluster.read().current(node, epoch).is_some()
    }

    /// A node that is being stopped asks to be drained, or leaves.
    fn on_goodbye(&self, served: &Served, node: NodeId, command: Command) {
        let Ok(permit) = self.answering.clone().try_acquire_owned() else { return };
        if !self.speaks_for_itself(served, node) {
            return;
        }
        let (proposer, name) = (self.proposer.clone(), served.who.name.clone());
        tokio::spawn(async move {
            // If this fails, the node finishes what it has, and its lease ends by itself.
            match proposer.propose(&command).await {
                Ok(_) => info!(node = name, ?command, "a node is being stopped"),
                Err(error) => warn!(node = name, ?command, %error, "a node's departure was not committed"),
            }
            drop(permit);
        });
    }
}

/// Sends the storage policy if it is newer than `told`, and returns its log index then. This replica must have applied the
/// incarnation's join, so that it knows every older eviction.
fn tell_policy(
    cluster: &SharedCluster,
    admin: &Admin,
    link: &Link,
    (node, epoch): (NodeId, Epoch),
    told: Option<u64>,
) -> Option<u64> {
    let policy = {
        let cluster = cluster.read();
        let node = cluster.current(node, epoch)?;
        cluster.storage_policy(told, |eviction: &Eviction| {
            !eviction.obeyed.contains(&epoch) && admin.is_of(node, eviction.model.as_deref())
        })?
    };
    let index = policy.index;
    link.send_frame(&Frame::StoragePolicy(policy)).ok().map(|()| index)
}
