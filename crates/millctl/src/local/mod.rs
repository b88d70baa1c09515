//! `millctl local up`: a whole cluster on one machine, in the foreground.
//!
//! `place` is its folder, `crew` starts its processes and `process` keeps each running, `watcher` knows how they all are,
//! `crate::front` is its door.
//! Here they are put together and, in the reverse order, taken apart: door, nodes, coordinators, folder.

mod control;
mod crew;
mod devices;
mod place;
mod process;
mod tiers;
mod watcher;

use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use anyhow::{Context, Result};
use clap::Parser;
use millrace_checkpoint::hub::{self, Files};
use millrace_core::layout::{Dtype, KvDtype};
use millrace_core::message::Role;
use millrace_net::shutdown::Shutdown;
use millrace_net::telemetry::{otlp, tell};
use tokio::net::TcpListener;
use tokio::sync::watch;
use tokio::task::JoinHandle;

pub use self::control::{DownArgs, StatusArgs, down, status};
use self::crew::Crew;
pub use self::place::{Place, was_told_of};
pub use self::process::{Order, State};
use self::process::{binary, log_tail};
pub use self::watcher::View;
use self::watcher::{Watcher, missing};
use super::exit::Exit;
use super::front;

/// Time that open answers have when the door closes.
const FRONT_WAIT_MAX: Duration = Duration::from_secs(1);

/// Where progress is told, one line at a time.
pub type Say = Arc<dyn Fn(&str) + Send + Sync>;

#[derive(Parser, Clone, Debug)]
#[command(
    after_help = "Example:\n  millctl local up --model model.gguf --coordinators 3 --prefill 2 --decode 2 --http 127.0.0.1:8080"
)]
pub struct UpArgs {
    /// Model directory, GGUF file or Hugging Face id (ORG/NAME[@REVISION])
    #[arg(long)]
    pub model: PathBuf,
    /// The name that clients use (default: the Hugging Face id, or the last part of the path)
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub model_name: Option<String>,
    /// Replicas of the coordinator
    #[arg(long, default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=7))]
    pub coordinators: u16,
    /// Prefill nodes
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(0..=64))]
    pub prefill: u16,
    /// Decode nodes
    #[arg(long, default_value_t = 2, value_parser = clap::value_parser!(u16).range(1..=64))]
    pub decode: u16,
    /// Where the OpenAI API is served; port 0 takes a free one
    #[arg(long, default_value = "127.0.0.1:8080")]
    pub http: SocketAddr,
    /// Element type of weights and activations, bf16 or f32; and of cached KV where --kv-dtype does not say another
    #[arg(long, default_value = "bf16")]
    pub dtype: Dtype,
    /// What keys and values are cached as: bf16, int8 (half of the room, at the cost in docs/benchmarks.md) or f32
    #[arg(long, value_name = "TYPE")]
    pub kv_dtype: Option<KvDtype>,
    /// Folder for certificates, logs and state, kept afterwards; a temporary one, removed afterwards, if absent
    #[arg(long)]
    pub dir: Option<PathBuf>,
    /// Blocks of each node's KV pool; on a GPU those on the device
    #[arg(long)]
    pub kv_blocks: Option<u32>,
    /// Take the memory of each node's KV pool at the start, not as it is first used
    #[arg(long)]
    pub kv_populate: bool,
    #[command(flatten)]
    pub devices: devices::DeviceArgs,
    #[command(flatten)]
    pub tiers: tiers::TierArgs,
    /// Most prompt tokens in a step while sequences decode (default: 256); lower values reduce inter-token latency
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=65_536))]
    pub step_tokens: Option<u32>,
    /// Most draft tokens that speculative decoding verifies for a sequence in one step (default: 15); 0 turns it off
    #[arg(long, value_name = "N", value_parser = clap::value_parser!(u8).range(..=63))]
    pub speculative_tokens: Option<u8>,
    /// A small model with the same tokenizer that drafts tokens on decode nodes
    #[arg(long, value_name = "MODEL")]
    pub draft_model: Option<PathBuf>,
    /// Threads of each node's engine; 0 shares the processors among the nodes
    #[arg(long, default_value_t = 0)]
    pub threads: u16,
    /// How requests are placed: auto, or a rule to compare it with: cache, round-robin, least-loaded, split, whole
    #[arg(long, default_value = "auto")]
    pub route: String,
    /// QUIC connections that carry KV from each node to each peer, 1 to 8 [default: one per 4 cores, at most 4]
    #[arg(long, env = "MILLRACE_DATA_CONNECTIONS", value_name = "N", value_parser = millrace_net::args::parse_data_connections)]
    pub data_connections: Option<usize>,
    /// Leave a process that dies dead
    #[arg(long)]
    pub no_restart: bool,
    /// Seconds that the cluster may take until it serves
    #[arg(long, default_value_t = 300, value_name = "SECONDS")]
    pub wait: u64,
    /// Stop when standard input ends
    #[arg(long, hide = true)]
    pub exit_with_parent: bool,
    /// Compute checksums instead of the model, with this delay for each token: for tests
    #[arg(long, hide = true, value_name = "MICROSECONDS")]
    pub checksum_engine: Option<u64>,
    /// Hand KV over only when a prompt is computed, not layer by layer: for measurements
    #[arg(long, hide = true)]
    pub hand_over_after_prefill: bool,
}

/// Runs a cluster until a signal.
pub async fn up(args: UpArgs) -> Result<()> {
    let draft_model = args.draft_model.as_deref().map(|model| fetch("--draft-model", model)).transpose()?;
    let args = UpArgs { model: fetch_model(&args.model)?, draft_model, ..args };
    let shutdown = Shutdown::new();
    shutdown.on_signals().context("signal handlers")?;
    if args.exit_with_parent {
        shutdown.on_stdin_end().context("watching standard input")?;
    }
    otlp::start("millrace-proxy", "local");
    let mut local = Local::launch(&args, Arc::new(tell)).await?;
    let result = tokio::select! {
        ready = local.ready(Duration::from_secs(args.wait)) => ready,
        _ = shutdown.wait() => Ok(()),
    };
    if result.is_ok() && !shutdown.has_begun() {
        tell(&format!("live page: http://{}/ui", browsable(local.http)));
        announce(local.http);
        let reason = shutdown.wait().await;
        tell(&format!("{reason}: stopping"));
    }
    local.stop().await;
    otlp::flush();
    result
}

/// Only a visit over loopback needs no admin key.
fn browsable(http: SocketAddr) -> SocketAddr {
    if http.ip().is_unspecified() { (Ipv4Addr::LOCALHOST, http.port()).into() } else { http }
}

/// Downloads a model that is named by its id, once for all processes. Call it before handling signals, so that they end a download.
pub fn fetch_model(model: &Path) -> Result<PathBuf> {
    fetch("--model", model)
}

fn fetch(flag: &str, model: &Path) -> Result<PathBuf> {
    hub::resolve(model, Files::All, &tell).map_err(|error| Exit::Usage.error(format!("{flag} {}: {error}", model.display())))
}

/// The one line on standard output. Nobody may be reading it.
fn announce(http: SocketAddr) {
    use std::io::Write;
    let mut out = std::io::stdout();
    let _ = writeln!(out, "ready http://{http}").and_then(|()| out.flush());
}

/// A running cluster. [`Local::stop`] ends it; when it is merely dropped, its processes are killed.
pub struct Local {
    /// Where clients are served.
    pub http: SocketAddr,
    pub dir: PathBuf,
    /// What the cluster says of itself.
    pub view: watch::Receiver<View>,
    crew: Arc<Crew>,
    watching: JoinHandle<Place>,
    stop_watching: Shutdown,
    front: JoinHandle<()>,
    stop_front: Shutdown,
    say: Say,
}

impl Local {
    /// Takes the port, makes the folder, starts all processes. They do not serve yet.
    pub async fn launch(args: &UpArgs, say: Say) -> Result<Self> {
        // Not `canonicalize`: the model is named as the path that was given.
        let model = std::path::absolute(&args.model).and_then(|path| path.metadata().map(|_| path));
        let model = model.map_err(|error| Exit::Usage.error(format!("--model {}: {error}", args.model.display())))?;
        let args = UpArgs { model, ..args.clone() };
        let bin = binaries()?;
        let listener = TcpListener::bind(args.http).await.with_context(|| format!("--http {}", args.http))?;
        let http = listener.local_addr().context("the front's own address")?;
        let place = Place::open(&args, http).await?;
        say(&format!("folder {}", place.dir.display()));
        let crew = Arc::new(Crew::new(args, bin, say.clone()));
        crew.start_all(&place);
        let (stop_watching, stop_front) = (Shutdown::new(), Shutdown::new());
        let dir = place.dir.clone();
        let (watcher, view, gateways) = Watcher::new(place, &crew)?;
        let watching = tokio::spawn(watcher.run(stop_watching.clone()));
        let stopping = stop_front.clone();
        let front = tokio::spawn(front::serve(listener, gateways, async move { drop(stopping.wait().await) }));
        Ok(Self { http, dir, crew, view, watching, stop_watching, front, stop_front, say })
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
        let (mut told, began) = (Vec::new(), Instant::now());
        let deadline = tokio::time::sleep(wait);
        tokio::pin!(deadline);
        loop {
            let (states, seen) = (board.borrow_and_update().clone(), view.borrow_and_update().clone());
            if let Some(failed) = states.iter().find(|state| state.failed.is_some()) {
                return Err(self.gave_up(failed));
            }
            for state in states.iter().filter(|state| seen.has(state)) {
                if !told.contains(&state.name) {
                    told.push(state.name.clone());
                    (self.say)(&progress(state, began));
                }
            }
            let missing = missing(&states, &seen);
            if missing.is_empty() {
                return Ok(());
            }
            tokio::select! {
                _ = board.changed() => {}
                _ = view.changed() => {}
                () = &mut deadline => return Err(self.too_slow(&missing, wait)),
            }
        }
    }

    fn gave_up(&self, state: &State) -> anyhow::Error {
        let why = state.failed.as_deref().unwrap_or_default();
        Exit::Failed.error(format!("{} {why}; its last words:{}", state.name, self.tail(&state.name)))
    }

    fn too_slow(&self, missing: &[String], wait: Duration) -> anyhow::Error {
        let tails: String = missing.iter().map(|name| format!("\n  {name}:{}", self.tail(name))).collect();
        Exit::Timeout.error(format!("not ready after {} s: {}{tails}", wait.as_secs(), missing.join(", ")))
    }

    fn tail(&self, name: &str) -> String {
        log_tail(&place::log(&self.dir, name))
    }

    /// Stops everything and waits for it: the door, the nodes, the coordinators; then the folder is let go.
    pub async fn stop(self) {
        self.stop_front.begin("stopping");
        let mut front = self.front;
        if tokio::time::timeout(FRONT_WAIT_MAX, &mut front).await.is_err() {
            front.abort();
        }
        self.crew.stop().await;
        self.stop_watching.begin("stopping");
        drop(self.watching.await);
        (self.say)("stopped");
    }
}

fn progress(state: &State, began: Instant) -> String {
    let (name, pid, seconds) = (&state.name, state.pid.unwrap_or_default(), began.elapsed().as_secs_f64());
    match state.http {
        Some(http) => format!("{name:<14} serves  pid {pid:<7} {seconds:5.1} s  http://{http}"),
        None => format!("{name:<14} joined  pid {pid:<7} {seconds:5.1} s"),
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
