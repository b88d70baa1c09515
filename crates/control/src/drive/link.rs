//! The coordinator's end of one node's control connection: what each frame means, and what the node is told unasked.
//!
//! A new frame from a node gets an arm in `NodeLink::on_frame`. A node speaks only for itself: naming another node ends the link.

mod adapters;
mod join;
mod streams;

use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::AtomicUsize;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Command, Eviction, NodeState};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{
    CacheReport, Frame, HandoverStats, Hello, ImageRequest, LossReport, NodeReport, Role, ScoredToken, Source,
};
use tracing::{debug, info, warn};

use super::{NewTenantKey, Proposed};
use crate::deltas::{Report, Reported};
use crate::dispatcher::News;
use crate::gateway::Gateway;
use crate::join::Identity;
use crate::models::Offer;
use crate::nodes::{LinkId, Outbox};
use crate::types::NodeEvent;
use join::Joining;

/// The log target that operators filter by.
const LOG: &str = "coordinator::links::node";
/// How often a node is pinged, and told what has changed for its storage tiers.
const PING_INTERVAL: Duration = Duration::from_millis(200);
/// How long a link waits for this replica to apply an entry that the leader has applied. It then goes on without.
const APPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How often it checks meanwhile.
const APPLY_POLL_INTERVAL: Duration = Duration::from_millis(2);

/// What happens on a link.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "passed once, never stored")]
pub enum LinkInput {
    /// A frame from the node.
    Frame(Frame),
    /// The deadline has passed.
    Tick,
    /// The node's transport has acknowledged something. A network can fail in one direction only.
    Acknowledged,
    /// The answer to [`LinkOutput::Propose`].
    Proposed(Proposed),
    /// The answer to [`LinkOutput::AskReplicas`]: one for each other replica, `None` if it did not answer.
    ReplicasAccept(Vec<Option<bool>>),
}

/// What the driver of a link has to do.
#[derive(Debug)]
#[allow(clippy::large_enum_variant, reason = "few live at a time")]
pub enum LinkOutput {
    /// Feed this to the request that it names, if that still runs.
    Event(NodeId, NodeEvent),
    /// Count a KV transfer. It comes once, even if its request has ended or moved.
    Transferred(HandoverStats),
    /// Feed this to [`CacheReports`](super::CacheReports).
    Report(Reported),
    /// Pass this to [`History::lost`](crate::history::History::lost).
    Losses((NodeId, Epoch), LossReport),
    /// The node's answer to an operator's cache order.
    OrderResult(CacheReport),
    /// Send the node this piece of an image.
    ImageRequest(ImageRequest),
    /// Send a ping, and feed [`LinkInput::Acknowledged`] if anything was acknowledged since the last one.
    Ping,
    /// Propose this and feed the answer. A link has one such proposal at a time.
    Propose(Command),
    /// Propose this even if the link ends: the node is stopping. If it fails, the node's lease ends by itself.
    ProposeDeparture(Command),
    /// Ask the other replicas whether they serve this model.
    AskReplicas(Offer),
    /// The node was told that it may not join.
    Refused {
        /// Why.
        reason: String,
        /// Whether it may ask again.
        retry: bool,
    },
    /// End the link, with this reason.
    Close(&'static str),
}

/// What the links of one replica share.
#[derive(Clone)]
pub struct NodeLinks {
    gateway: Gateway,
    new_tenant_key: NewTenantKey,
    /// Joins in progress.
    joins: Arc<AtomicUsize>,
}

/// One link. The driver must [`close`](Self::close) it.
pub struct NodeLink {
    shared: NodeLinks,
    who: Identity,
    id: LinkId,
    outbox: Outbox,
    joining: Option<Joining>,
    told: Told,
    /// The node has sent its [`Frame::NodeDetails`]. Its other reports and its readiness are judged by them, so both wait for that.
    is_described: bool,
    adapters: adapters::Adapters,
    shared_memory_peers: Vec<String>,
    indexed: Option<Indexed>,
    streams: streams::Streams,
    /// When the last token came of which the table of nodes has not heard.
    last_token: Option<Instant>,
    next_ping: Instant,
    /// When to check again for an entry that this replica has not applied yet.
    next_poll: Option<Instant>,
    outputs: VecDeque<LinkOutput>,
}

/// What the node has been told.
#[derive(Default)]
struct Told {
    wants_cache_use: bool,
    weights: Option<Vec<(millrace_types::identity::Owner, u32)>>,
    tenants: bool,
    is_wanted: bool,
    /// Log index of the storage policy.
    policy: Option<u64>,
    successor: (Option<Source>, bool),
}

/// The node's statement that the log has its stored blocks, up to the delta `seq`. A follower applies them a moment later.
struct Indexed {
    epoch: Epoch,
    seq: u64,
    until: Instant,
}

impl NodeLinks {
    /// The links of the replica that has this gateway.
    pub fn new(gateway: Gateway, new_tenant_key: NewTenantKey) -> Self {
        Self { gateway, new_tenant_key, joins: Arc::default() }
    }

    /// A node has connected. `role` is that of its certificate, whose name the transport has compared with `hello`.
    pub fn accept(&self, now: Instant, hello: &Hello, role: Role, outbox: Outbox) -> NodeLink {
        let (nodes, who) = (&self.gateway.nodes, Identity { name: hello.name.clone(), role, instance: hello.instance });
        let id = nodes.connect(now, &who.name, who.instance, outbox.clone());
        if let Some(model) = &hello.model {
            nodes.reported_config(&who.name, id, model.weights);
        }
        let mut link = NodeLink {
            shared: self.clone(),
            who,
            id,
            outbox,
            joining: None,
            told: Told::default(),
            is_described: false,
            adapters: adapters::Adapters::default(),
            shared_memory_peers: Vec::new(),
            indexed: None,
            streams: streams::Streams::default(),
            last_token: None,
            next_ping: now,
            next_poll: None,
            outputs: VecDeque::new(),
        };
        if hello.epoch != Epoch(0) && link.speaks_for_itself(hello.node) {
            nodes.joined(&hello.name, id, (hello.node, hello.epoch));
        }
        info!(target: LOG, node = hello.name, "node linked");
        link
    }
}

impl NodeLink {
    /// Takes an input.
    pub fn feed(&mut self, now: Instant, input: LinkInput) {
        match input {
            LinkInput::Frame(frame) => self.on_frame(now, frame),
            LinkInput::Tick => self.on_tick(now),
            LinkInput::Acknowledged => self.shared.gateway.nodes.answered(now, &self.who.name, self.id),
            LinkInput::Proposed(answer) => self.on_proposed(now, answer),
            LinkInput::ReplicasAccept(answers) => self.on_replicas_accept(&answers),
        }
        let waits = [self.finish_join(now), self.finish_indexing(now)];
        self.next_poll = waits.contains(&Applied::NotYet).then(|| now + APPLY_POLL_INTERVAL);
    }

    /// The next thing to do.
    pub fn poll_output(&mut self) -> Option<LinkOutput> {
        self.outputs.pop_front()
    }

    /// When to feed [`LinkInput::Tick`].
    pub fn deadline(&self) -> Instant {
        self.next_poll.map_or(self.next_ping, |poll| poll.min(self.next_ping))
    }

    /// The node's number and epoch, once it has joined.
    pub fn member(&self) -> Option<(NodeId, Epoch)> {
        self.shared.gateway.nodes.who(&self.who.name, self.id)
    }

    /// The connection has ended. A join in progress counts against the replica's limit until the link is dropped.
    pub fn close(&self) {
        self.shared.gateway.nodes.detach(&self.who.name, self.id);
    }

    fn on_frame(&mut self, now: Instant, frame: Frame) {
        let (nodes, name) = (&self.shared.gateway.nodes, &self.who.name);
        match frame {
            Frame::NodeReport(report) => self.on_node_report(now, report),
            Frame::ScoredToken(token) => self.on_token(now, token),
            Frame::Hits(attempt, hits) => self.on_event(now, NodeEvent::Hits(attempt, hits)),
            Frame::Trial(attempt, step) => self.on_event(now, NodeEvent::Trial(attempt, step)),
            Frame::Migration(attempt, step) => self.on_event(now, NodeEvent::Migration(attempt, step)),
            Frame::ImageRequest(asked) => self.outputs.push_back(LinkOutput::ImageRequest(asked)),
            Frame::Indexing => nodes.set_indexing(name, self.id, true),
            Frame::Indexed(epoch, seq) => self.indexed = Some(Indexed { epoch, seq, until: now + APPLY_TIMEOUT }),
            Frame::NodeDetails(mut details) => {
                self.shared.gateway.hear_zone(now, &mut details);
                self.is_described = true;
                self.adapters.hear(&details);
                self.shared_memory_peers.clone_from(&details.shared_memory_peers);
                nodes.reported_details(name, self.id, details);
            }
            other => self.on_statement(now, other),
        }
    }

    fn on_node_report(&mut self, now: Instant, mut report: Box<NodeReport>) {
        let (node, epoch) = (report.node, report.epoch);
        if !self.speaks_for_itself(node) {
            return;
        }
        self.ask_for_cache_use(node);

        // The table of nodes keeps how the node stands. What has happened since its last report goes to those whom it concerns.
        let gateway = &self.shared.gateway;
        let news = News::take_from(&mut report);
        let arrived = std::mem::take(&mut report.arrived);
        gateway.routing.reported_prompts.lock().hear(now, node, news.turns.iter().map(|turn| &turn.report));
        if let Some(cache) = &mut report.cache {
            if cache.shared_capacity_blocks > 0 {
                gateway.routing.stored.lock().hear(news.turns.iter().map(|turn| &turn.report));
            }
            if cache.drain.is_some_and(|drain| drain.pending_prefixes > 0) {
                self.send(Frame::Successors(gateway.successors(now, node)));
            }
            self.outputs.push_back(LinkOutput::Losses((node, epoch), std::mem::take(&mut cache.losses)));
        }

        // Between these two calls an attempt counts twice. In the other order, a placement could miss it.
        gateway.nodes.reported(now, &self.who.name, self.id, report);
        gateway.registry.note_reported(node, &arrived);
        gateway.hear_news(now, node, news);
    }

    /// How the node sends KV to the node of this name, as request records say it.
    #[must_use]
    pub fn transport_to(&self, peer: &str) -> &'static str {
        if self.shared_memory_peers.iter().any(|name| name == peer) { "shared_memory" } else { "quic" }
    }

    /// The node sends its sessions only once, so this waits until the applied state has the node and its model.
    fn ask_for_cache_use(&mut self, node: NodeId) {
        if self.is_described && !self.told.wants_cache_use && self.shared.gateway.cluster.read().node(node).is_some() {
            self.told.wants_cache_use = self.send(Frame::ReportCacheUse);
        }
    }

    fn tell_weights(&mut self) {
        let weights = self.shared.gateway.cluster.read().tenant_weights();
        if self.told.weights.as_ref() != Some(&weights) && self.send(Frame::TenantWeights(weights.clone())) {
            self.told.weights = Some(weights);
        }
    }

    /// These frames also show that the node is alive.
    fn on_statement(&mut self, now: Instant, frame: Frame) {
        self.shared.gateway.nodes.heard(now, &self.who.name, self.id);
        match frame {
            Frame::Failed(failed) => self.on_event(now, NodeEvent::Failed(failed)),
            Frame::Handover(stats) => self.on_event(now, NodeEvent::Transferred(stats)),
            Frame::Delta(delta) => self.on_report(delta.node, Report::Delta(delta)),
            Frame::Snapshot(page) => self.on_report(page.node, Report::Page(page)),
            Frame::CacheDigest(digest) => self.on_report(digest.node, Report::Digest(digest)),
            Frame::CacheReport(report) if self.member().is_some_and(|(node, _)| node == report.node) => {
                self.outputs.push_back(LinkOutput::OrderResult(report));
            }
            Frame::Join(join) => self.on_join(now, join),
            Frame::Leave { node, epoch } => self.on_departure(node, Command::Leave { node, epoch }),
            Frame::Drain { node, epoch } if self.is_current(node, epoch) => {
                self.on_departure(node, Command::SetState { node, state: NodeState::Draining });
            }
            _ => debug!(target: LOG, node = self.who.name, "unexpected frame from a node"),
        }
    }

    fn on_token(&mut self, now: Instant, scored: ScoredToken) {
        let Some(from) = self.streams.defer(now, &scored.token) else { return self.on_event(now, NodeEvent::Token(scored)) };
        self.last_token = Some(now);
        self.outputs.push_back(LinkOutput::Event(from, NodeEvent::Token(scored)));
    }

    /// Tells the gateway how far the streams are. Tokens show that a node is alive while its heartbeats queue behind them.
    fn report_streams(&mut self, now: Instant) {
        let gateway = &self.shared.gateway;
        if let Some(heard) = self.last_token.take() {
            gateway.nodes.heard(heard, &self.who.name, self.id);
        }
        for (heard, from, token) in self.streams.take_due(now) {
            gateway.hear(heard, from, &NodeEvent::Token(ScoredToken::new(token)));
        }
    }

    fn on_event(&mut self, now: Instant, mut event: NodeEvent) {
        let gateway = &self.shared.gateway;
        gateway.nodes.heard(now, &self.who.name, self.id);
        let Some((from, _)) = self.member() else { return };
        if let NodeEvent::Token(scored) = &mut event {
            gateway.note_short_loads(now, scored);
            self.streams.note_reported(now, from, &scored.token);
        }
        if gateway.hear(now, from, &event)
            && let NodeEvent::Transferred(stats) = &event
        {
            self.outputs.push_back(LinkOutput::Transferred(stats.clone()));
        }
        self.outputs.push_back(LinkOutput::Event(from, event));
    }

    fn on_report(&mut self, node: NodeId, report: Report) {
        if self.speaks_for_itself(node) {
            let reply = self.outbox.clone();
            self.outputs.push_back(LinkOutput::Report(Reported { report, reply }));
        }
    }

    fn on_departure(&mut self, node: NodeId, command: Command) {
        if self.speaks_for_itself(node) {
            self.outputs.push_back(LinkOutput::ProposeDeparture(command));
        }
    }

    fn on_tick(&mut self, now: Instant) {
        if now >= self.next_ping {
            self.next_ping = now + PING_INTERVAL;
            self.outputs.push_back(LinkOutput::Ping);
            self.report_streams(now);
            self.advise(now);
        }
    }

    /// Tells a member once which tenants exist, and the storage policy and its successor whenever they change.
    fn advise(&mut self, now: Instant) {
        let Some((node, epoch)) = self.member() else { return };
        if !self.told.tenants
            && let Some(owners) = self.shared.gateway.tenants_for(node, epoch)
        {
            self.told.tenants = self.send(Frame::Tenants(owners));
        }
        self.tell_weights();
        self.told.policy = self.send_policy(node, epoch, self.told.policy).or(self.told.policy);
        self.send_adapter_list(now, node, epoch);
        if self.is_described && !self.told.is_wanted && self.shared.gateway.is_wanted(node, epoch) {
            self.told.is_wanted = self.send(Frame::Standby(false));
        }
        let successor = self.shared.gateway.successor(now, node);
        if successor != self.told.successor {
            self.send(Frame::Successor(successor.0.clone(), successor.1));
            self.told.successor = successor;
        }
    }

    /// Sends the storage policy if it is newer than `told`, and returns its log index then. Sends nothing until this replica has applied
    /// the join of `epoch`, because only then does it know every older eviction.
    fn send_policy(&self, node: NodeId, epoch: Epoch, told: Option<u64>) -> Option<u64> {
        let gateway = &self.shared.gateway;
        let policy = {
            let cluster = gateway.cluster.read();
            let model = &cluster.current(node, epoch)?.model;
            let served = gateway.models.of_node(model).map_or(model.name.as_str(), |served| served.name());
            let concerns = |eviction: &Eviction| eviction.model.as_deref().is_none_or(|model| model == served);
            cluster.storage_policy(told, |eviction| concerns(eviction) && !eviction.obeyed.contains(&epoch))?
        };
        let index = policy.index;
        self.send(Frame::StoragePolicy(policy)).then_some(index)
    }

    /// Lets the node take requests once this replica's KV index has its stored blocks.
    fn finish_indexing(&mut self, now: Instant) -> Applied {
        let Some(Indexed { epoch, seq, until }) = self.indexed else { return Applied::Yes };
        if now < until && self.applied_seq(epoch) < Some(seq) {
            return Applied::NotYet;
        }
        self.indexed = None;
        self.shared.gateway.nodes.set_indexing(&self.who.name, self.id, false);
        Applied::Yes
    }

    /// The node's last delta that this replica has applied; `None` before it has applied the join.
    fn applied_seq(&self, epoch: Epoch) -> Option<u64> {
        let cluster = self.shared.gateway.cluster.read();
        let node = cluster.node_named(&self.who.name).filter(|node| node.epoch == epoch)?;
        Some(cluster.holders().tally(node.node).map_or(0, |tally| tally.seq))
    }

    fn is_current(&self, node: NodeId, epoch: Epoch) -> bool {
        self.shared.gateway.cluster.read().current(node, epoch).is_some()
    }

    /// Whether this link's node may be number `node`, as far as this replica knows. Ends the link if not.
    fn speaks_for_itself(&mut self, node: NodeId) -> bool {
        let cluster = self.shared.gateway.cluster.read();
        let Some(other) = cluster.node(node).filter(|owner| owner.name != self.who.name) else { return true };
        warn!(target: LOG, node = self.who.name, claimed = other.name, "a node sent another node's id");
        self.outputs.push_back(LinkOutput::Close("you speak for another node"));
        false
    }

    /// False if the link takes no more frames, in which case it ends by itself.
    fn send(&self, frame: Frame) -> bool {
        (self.outbox)(frame)
    }
}

/// Whether this replica has applied all that a step of the link waits for.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Applied {
    Yes,
    NotYet,
}
