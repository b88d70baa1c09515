//! A node's process from start to end: logs, certificates, ports, engine, one line on standard output, shutdown.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use millrace_kernels::slab::KvSlab;
use millrace_probes::HealthServer;
use millrace_types::engine::Engine;
use millrace_types::message::{ModelIdentity, Role};
use tokio::sync::watch;

use super::args::{bind, check_listen, config};
use super::health::{NodeProbe, Status};
use super::hosts::HostLinks;
use super::weights::Weights;
use super::{Parts, priority};
use millrace_net::pki::Identity;
use millrace_net::renew;
use millrace_net::shutdown::Shutdown;
use millrace_options::HostFlags;
use millrace_options::NodeFlags;
use millrace_telemetry as telemetry;
use millrace_telemetry::{fatal, otlp};

/// Time for the exit handlers of libraries.
const EXIT_WAIT_MAX: std::time::Duration = std::time::Duration::from_secs(10);

type Open<'a> = Box<dyn FnOnce(HostLinks) -> Result<Opened> + Send + 'a>;

/// What the binary brings: an engine and what it serves.
pub struct Opened {
    /// Computes.
    pub engine: Box<dyn Engine>,
    /// Its KV memory.
    pub slab: Arc<KvSlab>,
    /// What the cluster compares.
    pub identity: ModelIdentity,
    /// Tokens of context.
    pub positions: usize,
}

/// What the process had resident at most, bytes; 0 where the system does not tell. Reports ask often, so it is read once a second.
pub(super) fn resident_bytes_max() -> u64 {
    thread_local!(static LAST: std::cell::Cell<Option<(std::time::Instant, u64)>> = const { std::cell::Cell::new(None) });
    if let Some((_, bytes)) = LAST.get().filter(|(read, _)| read.elapsed().as_secs() == 0) {
        return bytes;
    }

    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    let bytes = kib.unwrap_or(0).saturating_mul(1024);
    LAST.set(Some((std::time::Instant::now(), bytes)));
    bytes
}

/// Runs a node until it is told to stop. When it serves, it prints `ready {…}` on standard output; everything else is log.
/// The exit code is 0 after a shutdown, 1 after an error, which is printed. With a step timeout, the process must end when this returns.
pub fn run_node(
    role: Role,
    args: &NodeFlags,
    hosts: &HostFlags,
    open: impl FnOnce(HostLinks) -> Result<Opened> + Send,
) -> ExitCode {
    run_boxed(role, args, hosts, Box::new(open))
}

/// Not generic, so that the node is compiled here and not again in each caller.
fn run_boxed(role: Role, args: &NodeFlags, hosts: &HostFlags, open: Open<'_>) -> ExitCode {
    if let Err(error) = telemetry::init(args.log) {
        fatal(args.log, &error.to_string());
        return ExitCode::FAILURE;
    }
    otlp::start(&format!("millrace-{}", role.as_str()), &args.name);
    let result = run_to_end(role, args, hosts, open);
    otlp::flush();
    if args.step_timeout > 0 {
        bound_exit(result.is_err().into());
    }
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            fatal(args.log, &format!("{}-node {}: {error:#}", role.as_str(), args.name));
            ExitCode::FAILURE
        }
    }
}

/// Ends the process with this exit code unless it ends by itself soon. The exit handlers of libraries may wait for a GPU that hangs,
/// or only for CPU time.
fn bound_exit(code: i32) {
    let exit = move || {
        std::thread::sleep(EXIT_WAIT_MAX);
        signal_hook::low_level::exit(code)
    };
    // Without the thread the exit is only unbounded.
    _ = std::thread::Builder::new().name("exit".into()).spawn(exit);
}

fn run_to_end(role: Role, args: &NodeFlags, hosts: &HostFlags, open: Open<'_>) -> Result<()> {
    let identity = Identity::load(&args.certs).with_context(|| format!("certificates of {}", args.certs.display()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    // A model takes minutes to load: what else is wrong is said before.
    let (shutdown, status) = (Shutdown::new(), watch::Sender::new(Status::default()));
    runtime.block_on(check_listen(args))?;
    let links = runtime.block_on(HostLinks::open(hosts, &identity, shutdown.clone()))?;
    let endpoint = runtime.block_on(async { bind(args, role, identity) })?;
    runtime.block_on(async { shutdown.on_signals() }).context("signal handlers")?;
    let health = runtime.block_on(HealthServer::bind(args.health))?;
    let probe = Arc::new(NodeProbe {
        name: args.name.clone(),
        endpoint: endpoint.clone(),
        status: status.subscribe(),
        shutdown: shutdown.clone(),
    });
    health.attach(probe.clone());
    otlp::export_prometheus(move || probe.gather().unwrap_or_default());
    let loading = runtime.spawn(exit_on_signal(shutdown.clone()));
    let weights = Weights::new(Some(endpoint.clone()), status.clone(), links.count);
    let links = links.with_weights(weights.clone());
    log_placement(args);
    let cpus = millrace_host::topology::Topology::of_process().parallelism();
    if cpus < args.threads() {
        tracing::warn!(threads = args.threads(), cpus, "--threads exceeds the CPUs that the affinity mask and the CPU quota allow");
    }
    let opened = priority::lowered(priority::ENGINE, || open(links)).context("a thread for the engine")?;
    let opened = opened.with_context(|| format!("model {}", args.model.display()))?;
    if args.kv_populate {
        opened.slab.populate().context("taking the KV pool's memory (--kv-populate)")?;
    }
    loading.abort();
    let info = opened.engine.info();
    let storage = super::storage::Setup::new(&args.tiers, &opened.identity, &info, opened.slab.whole_slots())?;
    let mut config = config(args, opened.identity, opened.positions);
    config.batch.slots = opened.slab.whole_slots().try_into().context("the KV pool has too many blocks")?;
    let offer = weights.offer().map(Arc::new);
    let result = runtime.block_on(async {
        if args.exit_with_parent {
            shutdown.on_stdin_end().context("watching standard input")?;
        }
        let (name, quic, pid) = (&args.name, endpoint.local_addr()?, std::process::id());
        let health = health.address().map(|address| format!(",\"health\":\"{address}\"")).unwrap_or_default();
        // Whoever starts a node without reading what it says gets one that serves all the same.
        if hosts.data_rank.is_none_or(|rank| rank.local_index() == 0) {
            let _ = writeln!(std::io::stdout(), "ready {{\"name\":\"{name}\",\"quic\":\"{quic}\",\"pid\":{pid}{health}}}");
        }
        tokio::spawn(renew::keep_renewed(endpoint.clone(), args.certs.clone(), renew::LOOK_INTERVAL, shutdown.clone()));
        config.serve(Parts { endpoint, engine: opened.engine, info, slab: opened.slab, storage, offer, shutdown, status }).await
    });
    runtime.shutdown_background();
    result
}

/// Loading cannot be interrupted, and process 1 of a container has no default action for a signal.
pub(super) async fn exit_on_signal(shutdown: Shutdown) {
    let reason = shutdown.wait().await;
    tracing::info!(reason, "stopping before the model has loaded");
    std::process::exit(if reason == "SIGINT" { 130 } else { 143 });
}

/// A program that embeds the node may not have placed it.
fn log_placement(args: &NodeFlags) {
    if !args.placement.summary.is_empty() {
        tracing::info!(placement = args.placement.summary, "compute threads placed");
    }
    if let Some((what, cure)) = &args.placement.warning {
        tracing::warn!("{what}; {cure}");
    }
}
