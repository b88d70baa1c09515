//! Puts a replica together, says when it serves, and takes it apart again.

use std::io::Write as _;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context, Result, ensure};
use futures_util::future::OptionFuture;
use millrace_api::key_file::KeyFile;
use millrace_api::server::Server;
use millrace_cluster::cluster::ReplicaInfo;
use millrace_control::drive::NodeLinks;
use millrace_net::endpoint::{Endpoint, EndpointConfig};
use millrace_net::pki::Identity;
use millrace_net::renew;
use millrace_net::shutdown::Shutdown;
use millrace_probes::HealthServer;
use millrace_types::message::Role;
use serde_json::json;
use tokio::net::TcpListener;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{Semaphore, mpsc};
use tracing::{info, warn};

use crate::admin::Admin;
use crate::app::App;
use crate::auto_join;
use crate::config::ReplicaConfig;
use crate::deltas;
use crate::dispatch::Dispatcher;
use crate::duties::{Duties, new_tenant_key};
use crate::http;
use crate::journal::archive::{Archive, Limits};
use crate::journal::{Journal, cache::CacheLog};
use crate::links::{ANSWERING_MAX, Links, RAFT_FRAMES_MAX, carry_raft};
use crate::models::Catalog;
use crate::nodes::Nodes;
use crate::pins;
use crate::propose::Proposer;
use crate::replicas::Replicas;
use crate::revocation;
use crate::roster::Roster;
use crate::state::{Replicated, SharedCluster};
use crate::ui::Ui;
use millrace_control::deltas::REPORTS_MAX;
use millrace_log::{self as raft, RaftConfig, RaftHandle};

/// How long each part may take to stop.
const STOP_WAIT_MAX: Duration = Duration::from_secs(2);
/// How often it is looked whether they have.
const DRAIN_LOOK: Duration = Duration::from_millis(20);
/// How long a stopping leader waits for another to take over.
const HANDOVER_WAIT_MAX: Duration = Duration::from_millis(500);

/// What is known before anything is shared.
struct Opened {
    catalog: Arc<Catalog>,
    cluster: SharedCluster,
    endpoint: Endpoint,
    listener: TcpListener,
    http: SocketAddr,
    responses: Option<Arc<http::ResponseStore>>,
}

/// The threads that serve requests. A runtime takes its tasks in order of arrival, so on a shared one, heartbeats, keep-alives and Raft
/// would wait behind the thousands of requests of a burst.
struct RequestThreads(Option<Runtime>);

impl RequestThreads {
    fn start() -> Result<(Self, Handle)> {
        let runtime = Builder::new_multi_thread().thread_name("requests").enable_all().build().context("starting threads")?;
        let handle = runtime.handle().clone();
        Ok((Self(Some(runtime)), handle))
    }
}

impl Drop for RequestThreads {
    /// Waits for nothing, since it runs on the other runtime.
    fn drop(&mut self) {
        if let Some(runtime) = self.0.take() {
            runtime.shutdown_background();
        }
    }
}

/// Runs a replica until shutdown.
///
/// # Errors
/// What keeps it from starting, or why its log stopped.
pub async fn serve(config: ReplicaConfig, shutdown: Shutdown) -> Result<()> {
    let health = HealthServer::bind(config.flags.server.health).await?;
    let server = Server::new(&config.flags.server, config.flags.exit_with_parent).await?;
    let keys = OptionFuture::from(config.flags.api_key_file.as_deref().map(|path| KeyFile::load("--api-key-file", path)))
        .await
        .transpose()?;
    let keys = keys.or_else(|| config.flags.require_api_key.then(KeyFile::empty));
    let notes = millrace_api::environment::check(keys.is_some(), config.flags.server.tls_cert.is_some())?;
    notes.iter().for_each(|note| millrace_telemetry::tell(note));
    let admin_keys = config.flags.admin_key_file.as_deref().map(|path| KeyFile::load("--admin-key-file", path));
    let admin_keys = OptionFuture::from(admin_keys).await.transpose()?;

    let opened = open(&config).await?;
    let (http, quic) = (opened.http, opened.endpoint.local_addr()?);
    let Some(mut config) = auto_join::identify(config, &opened.endpoint, &shutdown).await? else { return Ok(()) };
    // Port 0 has become a real one.
    config.flags.listen = quic;
    // What keeps a replica going goes on while its last requests end.
    let over = Shutdown::new();
    let (app, admin, endpoint, listener) = start(config, opened, (Shutdown::new(), over.clone()))?;
    let accounting = admin.accounting.clone();
    let ui = Ui { admin, cluster: app.cluster.clone(), admin_keys, api_keys: keys.clone() };
    let port = http::Port { ui, listener, server: server.clone(), keys, api: app.config.flags.api.clone() };
    let (_threads, requests) = RequestThreads::start()?;
    let mut gateway = requests.spawn(http::serve(app.clone(), port, &health));
    let name = &app.config.flags.name;
    let ready = json!({"name": name, "http": http.to_string(), "quic": quic.to_string(), "health": health.address(), "pid": std::process::id()});
    // Whoever starts a replica without reading what it says gets one that serves all the same.
    let _ = writeln!(std::io::stdout(), "ready {ready}");
    info!(name, %http, %quic, model = app.dispatcher.gateway().models.names().join(","), "serving");
    let failure = tokio::select! {
        reason = shutdown.wait() => {
            info!(reason, running = app.dispatcher.running(), "stopping");
            app.dispatcher.lifecycle().terminate();
            server.terminate(&reason).await;
            app.shutdown.begin(&reason);
            app.dispatcher.drain();
            hand_leadership_over(&app.raft).await;
            drained(&app.dispatcher, Duration::from_secs(app.config.flags.drain_seconds)).await;
            None
        }
        () = app.raft.stopped() => {
            let differs = app.cluster.read().audit().differs_at().map(|entry| format!("its state after entry {entry} is not the majority's"));
            let failure = app.raft.status().failure.map(|failure| failure.to_string()).or(differs);
            let failure = failure.unwrap_or_else(|| "it was stopped".into());
            shutdown.begin("the log stopped");
            app.shutdown.begin("the log stopped");
            Some(failure)
        }
    };
    over.begin("the requests have ended");
    app.dispatcher.stop();
    if tokio::time::timeout(STOP_WAIT_MAX, &mut gateway).await.is_err() {
        gateway.abort();
    }
    accounting.close().await;
    if let Some(archive) = app.dispatcher.journal().archive.get()
        && tokio::time::timeout(STOP_WAIT_MAX, archive.close()).await.is_err()
    {
        warn!("the last requests were not written to their history in time");
    }
    endpoint.close("the replica stops").await;
    app.raft.shutdown();
    if tokio::time::timeout(STOP_WAIT_MAX, app.raft.stopped()).await.is_err() {
        warn!("the log did not stop in time");
    }
    failure.map_or(Ok(()), |failure| Err(anyhow::anyhow!("the replicated log stopped: {failure}")))
}

/// Opens everything that can be refused.
async fn open(config: &ReplicaConfig) -> Result<Opened> {
    let args = &config.flags;
    let responses = http::ResponseStore::open(&args.api.responses)?;
    let identity = Identity::load(&args.certs).with_context(|| format!("certificates in {}", args.certs.display()))?;
    let identity = identity.named(&args.name)?;
    let me = &identity.me;
    ensure!(me.cluster == args.cluster, "the certificate is of cluster {:?}, --cluster says {:?}", me.cluster, args.cluster);
    ensure!(me.role == Role::Coordinator, "the certificate is a {}'s, not a coordinator's", me.role.as_str());
    ensure!(me.name == args.name, "the certificate is {:?}'s, --name says {:?}", me.name, args.name);
    let endpoint = Endpoint::bind(args.listen, identity, EndpointConfig::default()).context("--listen")?;
    let listener = TcpListener::bind(args.http).await.with_context(|| format!("--http {}", args.http))?;
    let http = listener.local_addr()?;
    let cluster = SharedCluster::default();
    let (flags, state) = (args.clone(), cluster.clone());
    let catalog = Arc::new(tokio::task::spawn_blocking(move || Catalog::open(flags, state)).await??);
    Ok(Opened { catalog, cluster, endpoint, listener, http, responses })
}

/// Starts the log and every task.
fn start(
    config: ReplicaConfig,
    opened: Opened,
    (shutdown, over): (Shutdown, Shutdown),
) -> Result<(Arc<App>, Arc<Admin>, Endpoint, TcpListener)> {
    let Opened { catalog, cluster, endpoint, listener, http, responses } = opened;
    let http = if config.flags.server.tls_cert.is_some() { format!("https://{http}") } else { http.to_string() };
    let (nodes, replicas) = (Arc::new(Nodes::default()), Arc::new(Replicas::default()));
    let prefix_caching = !config.flags.api.defaults.no_enable_prefix_caching;
    let journal = Arc::new(Journal::new(CacheLog::new(cluster.clone(), catalog.checkpoints.clone(), prefix_caching)));
    if raft::is_vacant(&config.flags.dir).is_ok_and(|is_vacant| !is_vacant) {
        journal.cache.note_restart();
    }
    let (raft, frames) = start_raft(&config, Replicated::new(cluster.clone()).with_journal(journal.clone()))?;
    keep_history(&config, &journal, &cluster)?;
    let roster = Arc::new(Roster::new(config.clone(), raft.clone(), cluster.clone()));
    let me = config.me;
    let proposer = Proposer { me, raft: raft.clone(), replicas, nodes: nodes.clone(), cluster: cluster.clone(), roster };
    let dispatcher = Dispatcher::serving(config.me, catalog.models.clone(), cluster.clone(), nodes.clone(), raft.watch_status())
        .with_journal(journal);
    dispatcher.place_by(config.flags.route);
    if let Some(seconds) = config.flags.weights_timeout {
        dispatcher.gateway().set_weights_timeout(std::time::Duration::from_secs(seconds.into()));
    }
    dispatcher.gateway().follow_rollouts(config.flags.rollout.clone());
    dispatcher.gateway().routing.serve_late(config.flags.serve_late);
    config.flags.scale_to_zero().into_iter().for_each(|settings| dispatcher.gateway().scale_to_zero(settings));
    config.flags.cross_zone_bytes_per_s.into_iter().for_each(|cap| dispatcher.gateway().routing.zones.cap(cap));
    let admin = Admin::serving(config.clone(), proposer.clone(), dispatcher.clone(), catalog.clone(), http.to_string());
    let admin = Arc::new(admin.with_responses(responses.clone()));
    let (reports, inbox) = mpsc::channel(REPORTS_MAX);
    dispatcher.lifecycle().catch_up(raft.clone(), config.flags.auto_join && !config.flags.is_learner(config.flags.id));
    let instance = rand::random();
    let links = Arc::new(Links {
        config: config.clone(),
        instance,
        proposer: proposer.clone(),
        dispatcher: dispatcher.clone(),
        admin: admin.clone(),
        reports,
        nodes: NodeLinks::new(dispatcher.gateway().clone(), new_tenant_key),
        downloads: Default::default(),
        answering: Arc::new(Semaphore::new(ANSWERING_MAX)),
    });
    let info = ReplicaInfo { http_address: http.to_string(), pid: std::process::id(), instance };
    let duties = Duties::new(proposer.clone(), config.clone(), info);
    tokio::spawn(carry_raft(proposer.clone(), frames));
    tokio::spawn(deltas::run(proposer.clone(), inbox));
    tokio::spawn(duties.run(dispatcher.gateway().clone(), over.clone()));
    tokio::spawn(admin.clone().share_prompts(over.clone()));
    tokio::spawn(admin.clone().share_limits(over.clone()));
    tokio::spawn(admin.accounting.clone().run(dispatcher.gateway().clone(), over.clone()));
    tokio::spawn(admin.clone().copy_history(over.clone()));
    tokio::spawn(catalog.keep_following(dispatcher.clone(), over.clone()));
    tokio::spawn(pins::run(proposer.clone(), over.clone()));
    revocation::enforce(cluster.clone(), endpoint.clone(), over.clone());
    tokio::spawn(links.clone().keep(endpoint.clone(), over.clone()));
    tokio::spawn(links.clone().copy_adapters(endpoint.clone(), over.clone()));
    tokio::spawn(renew::keep_renewed(endpoint.clone(), config.flags.certs.clone(), renew::LOOK_INTERVAL, over));
    if config.flags.auto_join {
        tokio::spawn(auto_join::become_voter(config.clone(), proposer.clone(), shutdown.clone()));
    }
    tokio::spawn(links.accept(endpoint.clone()));
    millrace_api::resources::watch();
    let app = App { config, dispatcher, cluster, nodes, raft, endpoint: endpoint.clone(), responses, shutdown };
    Ok((Arc::new(app), admin, endpoint, listener))
}

/// Call it after the log has started, which takes a directory with other files for one that is in use.
fn keep_history(config: &ReplicaConfig, journal: &Journal, cluster: &SharedCluster) -> Result<()> {
    let flags = &config.flags.api.request_history;
    if flags.bytes_max() > 0 {
        let limits = Limits { bytes_max: flags.bytes_max(), ttl: flags.ttl() };
        let archive = Archive::open(&config.flags.dir, limits, cluster.clone()).context("starting the request history")?;
        assert!(journal.archive.set(archive).is_ok(), "a replica starts once");
    }
    Ok(())
}

/// Frames for other replicas, by raft id.
type RaftFrames = mpsc::Receiver<(u64, Vec<u8>)>;

fn start_raft(config: &ReplicaConfig, state: Replicated) -> Result<(RaftHandle, RaftFrames)> {
    let dir = config.flags.dir.clone();
    let mut raft_config = RaftConfig::new(config.me.0, config.founders(), dir.clone(), config.flags.cluster.as_str());
    if let Some(timeout_ms) = config.flags.election_timeout {
        raft_config.tick = Duration::from_millis(timeout_ms.into()) / raft_config.election_ticks as u32;
    }
    let (outgoing, frames) = mpsc::channel(RAFT_FRAMES_MAX);
    let raft = raft::start(raft_config, state, outgoing).with_context(|| format!("--dir {}", dir.display()))?;
    Ok((raft, frames))
}

/// Waits until nothing runs, within its time.
async fn drained(dispatcher: &Dispatcher, wait_max: Duration) {
    let none_left = async {
        while dispatcher.running() > 0 {
            tokio::time::sleep(DRAIN_LOOK).await;
        }
    };
    if tokio::time::timeout(wait_max, none_left).await.is_err() {
        warn!(running = dispatcher.running(), "requests are ended: the replica stops");
    }
}

/// Spares the cluster an election by time-out.
async fn hand_leadership_over(raft: &RaftHandle) {
    let (mut status, now) = (raft.watch_status(), raft.status());
    if now.role != raft::Role::Leader || now.members.voters.len() < 2 {
        return;
    }
    raft.hand_over();
    let handed = status.wait_for(|status| status.role != raft::Role::Leader);
    // If nobody takes it, the others elect a leader a moment later.
    let _ = tokio::time::timeout(HANDOVER_WAIT_MAX, handed).await;
}
