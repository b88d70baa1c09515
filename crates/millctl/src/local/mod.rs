//! `millctl local up` and `millctl serve`: a whole cluster on one machine, in the foreground, which others may `join`.
//!
//! `args` is the command line, `place` the cluster's directory, and `specs` the command lines of its processes. `crew` and `process` keep
//! those running, `watcher` knows how they are, and `millrace_proxy` is the failover proxy before them. Here they are put together and, in
//! the reverse order, taken apart.

mod args;
pub mod config_file;
mod control;
mod cores;
mod crew;
mod devices;
mod forwarded;
mod hosts;
pub mod join;
mod keys;
mod legacy;
mod loading;
mod logs;
mod model;
mod model_nodes;
mod more_models;
mod node_args;
mod nvidia_smi;
mod obstacles;
pub mod orphans;
mod place;
pub mod port_guard;
mod process;
mod restored;
pub mod serve;
mod specs;
mod state_dir;
mod stop_time;
pub mod summaries;
mod watcher;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use futures_util::FutureExt;
use futures_util::future::OptionFuture;
use millrace_api::server::Server;
use millrace_checkpoint::hub::ModelId;
use millrace_net::shutdown::Shutdown;
use millrace_probes::HealthServer;
use millrace_telemetry::{otlp, tell};
use millrace_types::message::Role;
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use self::args::UpArgs;
pub use self::control::{DownArgs, StatusArgs, down, status};
use self::crew::Crew;
use self::join::token::{DEFAULT_TTL, Tokens};
pub use self::keys::Secret;
use self::loading::{Loading, TICK};
use self::logs::log_tail;
pub use self::model::HubArgs;
use self::model::Settings;
pub(crate) use self::model::source as model_source;
use self::model_nodes::ModelNodes;
pub(crate) use self::more_models::ModelArg;
use self::node_args::NodeArgs;
pub use self::place::{Place, was_told_of};
use self::port_guard::{Guard, History};
use self::process::binary;
pub use self::process::{Order, State};
use self::restored::Restored;
use self::specs::Specs;
pub use self::watcher::View;
use self::watcher::{Watcher, missing};
use super::api_address::{ApiAddress, browsable};
use super::cluster_file::ClusterFile;
use super::exit::Exit;
use super::running;
use millrace_proxy as front;

/// When all processes have run for this long and the cluster is not ready, the user is told why.
const STALL_MAX: Duration = Duration::from_secs(5);

/// Where progress is told, one line at a time.
pub type Say = Arc<dyn Fn(&str) + Send + Sync>;

/// Runs a cluster until a signal.
pub async fn up(mut args: UpArgs) -> Result<()> {
    hosts::apply(&mut args)?;
    check_before_download(&args).await?;
    if args.served.revision.is_some() && args.model.exists() {
        tell("note: --revision is ignored: the model is a local path");
    }
    let named = args.served.at_revision(&args.model).map_err(|reason| Exit::Usage.error(reason))?;
    let joins = bind_joins(&args).await?;
    let requirements = args.requirements();
    let ranks: Vec<usize> =
        requirements.parallel.iter().map(|parallel| parallel.world().div_ceil(args.nodes.hosts.into())).collect();
    args.nodes.devices.flags(&ranks).map_err(|reason| Exit::Usage.error(reason))?;
    args.model = args.nodes.hub.fetch("--model", &named, &requirements)?;
    if args.first_name().is_none() {
        args.served.served_model_name.extend(ModelId::name_of_file(&named, &args.model));
    }
    // Mock engines have no experts.
    if args.checksum_engine.is_none() {
        args.nodes.resolve_data_parallel(&args.model, &requirements)?;
    }
    args.nodes.fetch_draft_model()?;
    args.fetched_models = more_models::fetch(&args)?;
    if args.nodes.hosts > 1 && args.nodes.replicas() != (1, 1) {
        let message = "--data-parallel-size over several hosts needs --enable-expert-parallel and a mixture-of-experts model";
        return Err(Exit::Usage.hinted(message, "for replicas, start with --listen, and add machines with `millctl join`"));
    }
    if args.hosts.is_follower() {
        return hosts::follow(&args).await;
    }
    millrace_api::seeds::start(args.api.defaults.seed, 0);
    let shutdown = watch_for_stop(&args.nodes)?;
    otlp::start("millrace-proxy", "local");
    let mut local = Local::launch(&args, Arc::new(tell)).await?;
    let result = tokio::select! {
        result = local.serve(&args, joins, model::source(&named, &args.model)) => result,
        reason = shutdown.wait() => {
            tell(&format!("{reason}: stopping"));
            Ok(())
        }
    };
    local.stop().await;
    otlp::flush();
    result
}

/// Finds what would end the start, apart from the model.
async fn check_before_download(args: &UpArgs) -> Result<()> {
    args.keys.check().await?;
    let notes = millrace_api::environment::check(args.keys.are_required(), args.tls_cert.is_some());
    notes.map_err(|error| Exit::Usage.error(error))?.iter().for_each(|note| tell(note));
    check_tokenizer(args)?;
    more_models::check(args)?;
    binaries()?;
    if !args.hosts.is_follower() {
        if let Some(warning) = millrace_api::listen::file_limit_warning() {
            tell(&format!("warning: {warning}"));
        }
        Server::new(&args.tls(), true).await?;
        // It is not kept: during a download, clients should be refused and not left waiting.
        bind_api(args).await?;
        let dir = args.dir.clone().or_else(|| state_dir::default_of(args));
        History::read(args.address()).check(args, dir.as_deref())?;
    }
    Ok(())
}

/// vLLM asks for the base model's tokenizer beside a GGUF file, which holds the same one.
fn check_tokenizer(args: &UpArgs) -> Result<()> {
    let is_gguf = ModelId::name_of_gguf(&args.model).is_some() || args.model.extension().is_some_and(|ending| ending == "gguf");
    match &args.tokenizer {
        Some(other) if is_gguf || *other == args.model => {
            tell("note: --tokenizer is ignored: the model's files hold its tokenizer")
        }
        Some(_) => return Err(Exit::Usage.error("--tokenizer is not supported: the tokenizer comes from the model's own files")),
        None => {}
    }
    Ok(())
}

async fn bind_api(args: &UpArgs) -> Result<TcpListener> {
    TcpListener::bind(args.address()).await.with_context(|| format!("{} {}", args.address_flag(), args.address()))
}

/// Takes the port of `--listen`.
async fn bind_joins(args: &UpArgs) -> Result<Option<TcpListener>> {
    let Some(listen) = args.listen.filter(|_| !args.hosts.is_follower()) else { return Ok(None) };
    TcpListener::bind(listen).await.with_context(|| format!("--listen {listen}")).map(Some)
}

fn watch_for_stop(args: &NodeArgs) -> Result<Shutdown> {
    let shutdown = Shutdown::new();
    crate::init::shut_down_at_signals(&shutdown)?;
    if args.exit_with_parent {
        shutdown.on_stdin_end().context("watching standard input")?;
    }
    Ok(shutdown)
}

/// The one line on standard output. Nobody may be reading it.
fn announce(what: &str) {
    use std::io::Write;
    let mut out = std::io::stdout();
    let _ = writeln!(out, "ready {what}").and_then(|()| out.flush());
}

/// How a client on this machine reaches a local cluster.
pub struct Endpoint {
    pub api: ApiAddress,
    pub key: Option<String>,
}

impl Endpoint {
    pub fn of(dir: &Path) -> Result<Self> {
        let api = ApiAddress::of(dir, &ClusterFile::load(dir)?).filter(|_| running::runs(dir));
        let api = api.ok_or_else(|| Exit::NotFound.error(format!("no cluster is running in {}", dir.display())))?;
        Ok(Self { api, key: keys::stored(dir) })
    }
}

/// Starts the failover proxy.
async fn start_proxy(
    args: &UpArgs,
    listener: TcpListener,
    gateways: watch::Receiver<Vec<front::Gateway>>,
    stop: Shutdown,
) -> Result<JoinHandle<()>> {
    let stop = async move { drop(stop.wait().await) };
    if args.tls_cert.is_none() {
        return Ok(tokio::spawn(front::serve(listener, gateways, stop)));
    }

    let proxy = front::standalone::Proxy::start(gateways, Server::new(&args.tls(), true).await?, &HealthServer::bind(None).await?);
    Ok(tokio::spawn(proxy.serve(listener, stop)))
}

/// A running cluster. [`Local::stop`] ends it; when it is merely dropped, its processes are killed.
pub struct Local {
    /// Where clients are served.
    pub http: SocketAddr,
    pub dir: PathBuf,
    /// What the cluster says of itself.
    pub view: watch::Receiver<View>,
    is_temporary: bool,
    /// The flag that names this server in a command.
    selector: String,
    guard: Option<Guard>,
    /// `None` once it is reported.
    restored: Option<Restored>,
    settings: Settings,
    /// `None` once the cluster serves.
    model_nodes: Option<ModelNodes>,
    crew: Arc<Crew>,
    watching: JoinHandle<Place>,
    stop_watching: Shutdown,
    front: JoinHandle<()>,
    stop_front: Shutdown,
    /// The time that accepted requests have after that.
    shutdown_timeout: Duration,
    say: Say,
}

impl Local {
    /// Takes the port, makes the directory, and starts all processes. They do not serve yet. The model is one that [`HubArgs::fetch`] returned.
    pub async fn launch(args: &UpArgs, say: Say) -> Result<Self> {
        let (settings, bin, listener) = (Settings::checked(args)?, binaries()?, bind_api(args).await?);
        let http = listener.local_addr().context("the API's address")?;
        let place = Place::open(args, http).await?;
        let (dir, specs) = (place.dir.clone(), Specs::new(args.clone(), settings.clone(), bin, &place)?);
        let is_temporary = place.temporary;
        let selector = format!("--port {}", http.port());
        let guard = place.guard.clone();
        let restored = (!is_temporary).then(|| Restored::new(args, &place, selector.clone()));
        let (processes, crew) = (specs.all(&place)?, Arc::new(Crew::new(say.clone())));
        let nodes = processes.iter().filter(|spec| spec.kind != Role::Coordinator);
        let shutdown_timeout = nodes.map(|spec| stop_time::timeout(&spec.args)).max().unwrap_or_default();
        let (stop_watching, stop_front) = (Shutdown::new(), Shutdown::new());
        let model_nodes = Some(ModelNodes::new(&place.file, dir.clone(), specs.clone(), crew.clone(), say.clone()));
        let (watcher, view, gateways) = Watcher::new(place, specs, &crew)?;
        let front = start_proxy(args, listener, gateways, stop_front.clone()).await?;
        say(&format!("folder {}", dir.display()));
        args.hosts.instructions(&dir).iter().for_each(|line| say(line));
        processes.into_iter().for_each(|spec| crew.start(spec));
        let watching = tokio::spawn(watcher.run(stop_watching.clone()));
        Ok(Self {
            http,
            dir,
            is_temporary,
            selector,
            guard,
            restored,
            settings,
            model_nodes,
            crew,
            view,
            watching,
            stop_watching,
            front,
            stop_front,
            shutdown_timeout,
            say,
        })
    }

    /// Waits until the cluster serves, says so, and lets machines join that get the `model` from there. Returns only with an error.
    async fn serve(&mut self, args: &UpArgs, joins: Option<TcpListener>, model: PathBuf) -> Result<()> {
        let tokens = Tokens::of(&self.dir);
        tokens.publish(joins.as_ref().map(TcpListener::local_addr).transpose()?)?;
        let mut model_nodes = self.model_nodes.take().expect("a cluster is served once");
        let ready = self.ready(Duration::from_secs(args.nodes.wait));
        tokio::try_join!(ready, model_nodes.restore().map(Ok))?;

        let scheme = if args.tls_cert.is_some() { "https" } else { "http" };
        tell(&format!("live page: {scheme}://{}/ui", browsable(self.http)));
        if self.is_temporary {
            tell(
                "note: tenants, keys, settings, usage, adapters, stored responses and the disk cache end with this process; --dir keeps them",
            );
        }
        let has_default_host = args.keeps_state && args.host.is_none() && !args.keys.are_required();
        if has_default_host && self.http.ip().is_loopback() {
            tell("note: only this machine can reach the API; --api-key or --host opens it to others");
        }
        if joins.is_some() {
            let (command, expires) = tokens.invite(DEFAULT_TTL)?;
            tell(&format!(
                "to add a machine, run this there before {expires} (`millctl token create` makes a new token):\n  {command}"
            ));
        }
        announce(&format!("{scheme}://{}", self.http));

        let server = join::server::Server {
            dir: self.dir.clone(),
            model,
            settings: self.settings.clone(),
            other_models: args.fetched_models.iter().map(|model| model.shared.clone()).collect(),
            changes: model_nodes.changes(),
            view: self.view.clone(),
            say: self.say.clone(),
            granting: parking_lot::Mutex::default(),
        };
        tokio::join!(model_nodes.follow(), OptionFuture::from(joins.map(|listener| server.run(listener))));
        std::future::pending().await
    }

    /// How the processes are.
    pub fn states(&self) -> Vec<State> {
        self.crew.board.borrow().clone()
    }

    /// Kills a process, as `kill -9` would. It is started again, unless `--no-restart` says otherwise.
    pub async fn kill(&self, name: &str) -> Result<()> {
        self.crew.order(name, Order::Kill).await
    }

    /// Waits until every gateway is ready, a leader is known, and every gateway can use every node; tells of each process.
    pub async fn ready(&mut self, wait: Duration) -> Result<()> {
        let (mut board, mut view) = (self.crew.board.subscribe(), self.view.clone());
        let (mut told, mut loading) = (Vec::new(), Loading::new(self.say.clone()));
        let deadline = tokio::time::sleep(wait);
        tokio::pin!(deadline);
        let mut loaded_at = None;
        let mut explained = Vec::new();
        loop {
            let (states, seen) = (board.borrow_and_update().clone(), view.borrow_and_update().clone());
            if let Some(failed) = states.iter().find(|state| state.failed.is_some()) {
                return Err(self.gave_up(failed));
            }
            match (&self.guard, seen.auth_required) {
                (Some(guard), Some(false)) => return Err(guard.setting_is_lost()),
                (_, Some(true)) => self.guard = None,
                _ => {}
            }
            for state in states.iter().filter(|state| seen.has(state)) {
                if !told.contains(&state.name) {
                    told.push(state.name.clone());
                    loading.clear();
                    (self.say)(&progress(state, loading.elapsed()));
                }
            }
            let missing = missing(&states, &seen);
            if missing.is_empty() {
                loading.clear();
                for warning in &seen.warnings {
                    (self.say)(&format!("warning: {warning}"));
                }
                self.report_restored(&seen).await;
                return Ok(());
            }
            if states.iter().all(|state| state.serves || state.dismissed) {
                loaded_at.get_or_insert_with(Instant::now);
            }
            let mut reasons = obstacles::kept(&states, &seen, &self.selector);
            if !reasons.is_empty() {
                self.report_restored(&seen).await;
            } else if explained.is_empty() && loaded_at.is_some_and(|at| at.elapsed() > STALL_MAX) {
                reasons = obstacles::all(&states, &seen, &self.selector);
            }
            for reason in reasons {
                if !explained.contains(&reason) {
                    loading.clear();
                    (self.say)(&format!("not ready: {reason}"));
                    explained.push(reason);
                }
            }
            loading.show(&states, |name| place::log(&self.dir, name));
            tokio::select! {
                () = tokio::time::sleep(TICK) => {}
                _ = board.changed() => {}
                _ = view.changed() => {}
                () = &mut deadline => return Err(self.too_slow(&missing, wait)),
            }
        }
    }

    async fn report_restored(&mut self, view: &View) {
        let Some(restored) = self.restored.take() else { return };
        let lines = restored.settle(view).await;
        for line in lines.unwrap_or_else(|error| vec![format!("note: cannot list what was restored: {error:#}")]) {
            (self.say)(&line);
        }
    }

    fn gave_up(&self, state: &State) -> anyhow::Error {
        let why = state.failed.as_deref().unwrap_or_default();
        Exit::Failed.error(format!("{} {why}; the end of its log:{}", state.name, self.tail(&state.name)))
    }

    fn too_slow(&self, missing: &[String], wait: Duration) -> anyhow::Error {
        let tails: String = missing.iter().map(|name| format!("\n  {name}:{}", self.tail(name))).collect();
        let message = format!("not ready after {} s: {}{tails}", wait.as_secs(), missing.join(", "));
        let states = self.states();
        if states.iter().any(|state| state.starts == 1 && !state.serves && !state.dismissed) {
            return Exit::Timeout.hinted(message, "a process is still loading; raise --wait");
        }
        Exit::Timeout.hinted(message, obstacles::all(&states, &self.view.borrow(), &self.selector).join("; "))
    }

    fn tail(&self, name: &str) -> String {
        log_tail(&place::log(&self.dir, name))
    }

    /// Stops everything and waits for it: the door, the nodes, the coordinators; then the folder is let go.
    pub async fn stop(self) {
        self.stop_front.begin("stopping");
        // A container may be killed before the requests have ended, so the nodes begin to write their KV now.
        self.crew.order_all(&[Role::Prefill, Role::Decode], Order::ExpectStop);
        let mut front = self.front;
        // A stopping node takes no request, so those in the gateways' queues have to end first.
        if tokio::time::timeout(self.shutdown_timeout, &mut front).await.is_err() {
            front.abort();
        }
        self.crew.stop().await;
        self.stop_watching.begin("stopping");
        drop(self.watching.await);
        (self.say)("stopped");
    }
}

fn progress(state: &State, elapsed: Duration) -> String {
    let (name, pid, seconds) = (&state.name, state.pid.unwrap_or_default(), elapsed.as_secs_f64());
    match state.http {
        Some(http) => format!("{name:<14} serves  pid {pid:<7} {seconds:5.1} s  http://{http}"),
        None => format!("{name:<14} joined  pid {pid:<7} {seconds:5.1} s{}", state.metrics_url()),
    }
}

/// The names of a kind's processes: `KIND-1` and so on.
fn names(kind: Role, count: u16) -> Vec<String> {
    (1..=count).map(|i| format!("{}-{i}", kind.as_str())).collect()
}

/// The folder of the binaries: our own.
fn binaries() -> Result<PathBuf> {
    let own = std::env::current_exe().context("finding this program's own file")?;
    let dir = own.parent().context("this program's file is in no folder")?.to_owned();
    for binary in [Role::Coordinator, Role::Prefill, Role::Decode].map(binary) {
        if !dir.join(binary).is_file() {
            let message =
                format!("{binary} is not beside millctl in {}; build it: cargo build --release -p {binary}", dir.display());
            return Err(Exit::NotFound.error(message));
        }
    }
    Ok(dir)
}
