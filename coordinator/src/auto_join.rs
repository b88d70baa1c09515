//! The I/O of `--auto-join`: probing peers before the log exists, and asking for a vote afterwards.
//!
//! The rules are in [`millrace_control::auto_join`]. A probe is a replica link that opens with a query in place of `Log`.

use std::time::{Duration, Instant};

use anyhow::{Context, Result, bail};
use futures_util::future::join_all;
use millrace_admin::members::{Applicant, MembersOp};
use millrace_admin::{Error, Request};
use millrace_control::auto_join::{Decision, Discovery, PeerState, unused_id};
use millrace_net::dial::Dialer;
use millrace_net::endpoint::{Accepting, CloseCode, Endpoint};
use millrace_net::link::{HELLO_TIMEOUT, Link};
use millrace_net::renew;
use millrace_net::shutdown::Shutdown;
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::message::{Frame, Hello, LinkPurpose, Role};
use serde_json::json;
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tracing::{info, warn};

use crate::config::ReplicaConfig;
use crate::propose::{COMMIT_WAIT_MAX, Proposer};

/// The query of a probe. The answer is a [`PeerState`].
pub const PROBE: &str = r#"{"q":"auto_join"}"#;
const RETRY_INTERVAL: Duration = Duration::from_millis(250);
/// Longer than a peer takes to give up on a read or a membership change.
const ANSWER_TIMEOUT: Duration = Duration::from_secs(10);
/// How long a wait lasts before it is a warning, and how often that repeats.
const WARN_INTERVAL: Duration = Duration::from_secs(30);

/// Sets the Raft id and the first voters of `config`, from the stored log or from the peers. Gives `None` on shutdown.
pub async fn identify(mut config: ReplicaConfig, endpoint: &Endpoint, shutdown: &Shutdown) -> Result<Option<ReplicaConfig>> {
    if !config.flags.auto_join {
        return Ok(Some(config));
    }
    let dir = &config.flags.dir;
    if let Some(id) = millrace_log::stored_id(dir).with_context(|| format!("--dir {}", dir.display()))?.map(ReplicaId) {
        // The log of another ordinal is refused when it is opened.
        if id.ordinal() == config.me {
            config.me = id;
        }
        return Ok(Some(config));
    }
    let (cluster, name) = (config.flags.cluster.clone(), config.flags.name.clone());
    let hello = Hello {
        cluster,
        name,
        instance: rand::random(),
        node: NodeId(0),
        epoch: Epoch(0),
        model: None,
        purpose: LinkPurpose::Main,
    };
    let ordinals: Vec<u64> = config.peers.keys().map(|id| id.0).collect();
    let empty = PeerState::Empty { instance: rand::random(), ordinals: ordinals.clone() };
    let mut answering = JoinSet::new();
    let offer = tokio::select! {
        offer = discover(Discovery::new(config.me.0, ordinals), &config, endpoint, &hello) => offer,
        () = accept_probes(endpoint, &hello, &empty, &mut answering) => bail!("the QUIC endpoint closed"),
        () = renew::keep_renewed(endpoint.clone(), config.flags.certs.clone(), renew::LOOK_INTERVAL, shutdown.clone()) => return Ok(None),
    };
    // No task may answer `Empty` once the log exists.
    answering.shutdown().await;
    (config.me, config.bootstraps) = (offer.unwrap_or(config.me), offer.is_none());
    info!(id = %config.me, "{}", if config.bootstraps { "bootstrapping a new cluster" } else { "joining as a new member" });
    Ok(Some(config))
}

/// Asks for one membership change after another until this replica is a voter or the learner that it should be, or until shutdown.
pub(crate) async fn become_voter(config: ReplicaConfig, proposer: Proposer, shutdown: Shutdown) {
    let address = config.address(&proposer.cluster.read());
    let is_learner = config.flags.is_learner(config.flags.id);
    let id = config.me.0;
    let applicant = Applicant { id, name: config.flags.name, address };
    let op = if is_learner { MembersOp::AdmitLearner { applicant } } else { MembersOp::Admit { applicant } };
    let query = Request::Members { op, passed_on: false }.encode(false);
    let mut waiting = Waiting::new(if is_learner { "not a member yet" } else { "not a voter yet" });
    for turn in 0_usize.. {
        let members = proposer.raft.status().members;
        if is_learner && members.is_voter(id) {
            warn!("--voters does not demote this voter; remove it with `millctl members remove`, and empty its --dir");
        }
        if members.is_voter(id) || is_learner && members.is_learner(id) || shutdown.has_begun() {
            return;
        }
        let linked = proposer.replicas.linked_ids();
        let result = match linked.get(turn % linked.len().max(1)) {
            Some(peer) => proposer.replicas.query(*peer, query.clone(), ANSWER_TIMEOUT).await.map_err(|error| error.to_string()),
            None => Err("no peer is connected".into()),
        };
        if let Err(reason) = result {
            waiting.report(Error::decode(&reason).to_string());
        }
        sleep(RETRY_INTERVAL).await;
    }
}

/// What a replica with a log answers to a probe from `ordinal`.
pub async fn offer(proposer: &Proposer, ordinal: ReplicaId) -> PeerState {
    let read = async {
        let index = proposer.raft.read_index().await.ok()?;
        let members = proposer.raft.watch_status().wait_for(|status| status.applied >= index).await.ok()?.members.clone();
        let cluster = proposer.cluster.read();
        unused_id(ordinal, |id| members.contains(id.0) || cluster.was_removed(id))
    };
    timeout(COMMIT_WAIT_MAX, read).await.ok().flatten().map_or(PeerState::NoQuorum, |id| PeerState::Offer(id.0))
}

/// Answers probe `id` and waits for the prober to close the link.
pub async fn answer(link: &Link, id: u64, state: &PeerState) {
    if link.send_frame(&Frame::Answer { id, result: Ok(json!(state).to_string()) }).is_ok() {
        let _ = timeout(HELLO_TIMEOUT, link.closed()).await;
    }
}

/// The id to join under, or `None` to bootstrap.
async fn discover(mut discovery: Discovery, config: &ReplicaConfig, endpoint: &Endpoint, hello: &Hello) -> Option<ReplicaId> {
    let mut waiting = Waiting::new("this replica has no log and waits for its peers");
    loop {
        let mut probes = Vec::new();
        for (&id, address) in config.peers.iter().filter(|(id, _)| **id != config.me) {
            let dialer = Dialer::new(address.clone(), Role::Coordinator, Some(config.replica_name(id)));
            probes.push(async move { (id.0, probe(&dialer, endpoint, hello).await.map_err(|error| error.to_string())) });
        }
        match discovery.handle(&join_all(probes).await.into_iter().collect()) {
            Decision::Bootstrap => return None,
            Decision::Join(id) => return Some(id),
            Decision::Wait(reason) => waiting.report(reason),
        }
        sleep(RETRY_INTERVAL).await;
    }
}

async fn probe(dialer: &Dialer, endpoint: &Endpoint, hello: &Hello) -> Result<PeerState> {
    let (link, mut receiver) = dialer.dial(endpoint, hello).await?;
    link.send_frame(&Frame::Query { id: 0, json: PROBE.into() })?;
    while let Some(message) = timeout(ANSWER_TIMEOUT, receiver.receive()).await.context("the probe timed out")? {
        if let Frame::Answer { result, .. } = message {
            return Ok(serde_json::from_str(&result.map_err(anyhow::Error::msg)?)?);
        }
    }
    Err(link.closed().await.into())
}

async fn accept_probes(endpoint: &Endpoint, hello: &Hello, state: &PeerState, tasks: &mut JoinSet<Result<()>>) {
    while let Some(accepting) = endpoint.accept().await {
        // The dialing side reports failures.
        while tasks.try_join_next().is_some() {}
        tasks.spawn(accept_probe(accepting, hello.clone(), state.clone()));
    }
}

async fn accept_probe(accepting: Accepting, hello: Hello, state: PeerState) -> Result<()> {
    const NO_LOG: &str = "this coordinator has no log yet and waits for its peers";
    let connection = accepting.finish().await?;
    if connection.peer.role != Role::Coordinator {
        connection.close(CloseCode::Done, NO_LOG);
        return Ok(());
    }
    let (link, mut receiver) = Link::accept(connection, &hello).await?;
    match timeout(HELLO_TIMEOUT, receiver.receive()).await? {
        Some(Frame::Query { id, json }) if json == PROBE => answer(&link, id, &state).await,
        _ => link.close(NO_LOG),
    }
    Ok(())
}

/// Logs each new reason for a wait, and a warning every [`WARN_INTERVAL`].
struct Waiting {
    message: &'static str,
    reason: String,
    warned: Instant,
}

impl Waiting {
    fn new(message: &'static str) -> Self {
        Self { message, reason: String::new(), warned: Instant::now() }
    }

    fn report(&mut self, reason: String) {
        if self.warned.elapsed() >= WARN_INTERVAL {
            self.warned = Instant::now();
            warn!(reason, "{}", self.message);
        } else if reason != self.reason {
            info!(reason, "{}", self.message);
        }
        self.reason = reason;
    }
}
