//! A node's process from start to end: logs, certificates, ports, engine, one line on standard output, shutdown.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;

use anyhow::{Context, Result};
use millrace_core::engine::Engine;
use millrace_core::message::{ModelIdentity, Role};
use millrace_kernels::slab::KvSlab;

use super::args::NodeArgs;
use super::cli::NodeCli;
use super::priority;
use crate::pki::Identity;
use crate::renew;
use crate::shutdown::Shutdown;
use crate::telemetry::{self, tell};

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

/// What the process had resident at most, bytes; 0 where the system does not tell. One small file is read.
pub(super) fn resident_bytes_max() -> u64 {
    let status = std::fs::read_to_string("/proc/self/status").unwrap_or_default();
    let line = status.lines().find_map(|line| line.strip_prefix("VmHWM:"));
    let kib = line.and_then(|line| line.trim().strip_suffix("kB")?.trim().parse::<u64>().ok());
    kib.unwrap_or(0).saturating_mul(1024)
}

/// Runs a node until it is told to stop. When it serves, it prints `ready {…}` on standard output; everything else is log.
/// The exit code is 0 after a shutdown, 1 after an error, which is printed.
pub fn run(role: Role, args: &NodeArgs, open: impl FnOnce() -> Result<Opened> + Send) -> ExitCode {
    run_cli(role, &args.clone().into(), open)
}

/// [`run`] for the full command line.
pub fn run_cli(role: Role, cli: &NodeCli, open: impl FnOnce() -> Result<Opened> + Send) -> ExitCode {
    let args = &cli.args;
    if let Err(error) = telemetry::init(args.log) {
        tell(&error.to_string());
        return ExitCode::FAILURE;
    }
    match run_to_end(role, cli, open) {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            tracing::error!("{error:#}");
            tell(&format!("{}-node {}: {error:#}", role.as_str(), args.name));
            ExitCode::FAILURE
        }
    }
}

fn run_to_end(role: Role, cli: &NodeCli, open: impl FnOnce() -> Result<Opened> + Send) -> Result<()> {
    let args = &cli.args;
    let identity = Identity::load(&args.certs).with_context(|| format!("certificates of {}", args.certs.display()))?;
    let runtime = tokio::runtime::Builder::new_multi_thread().enable_all().build().context("starting the runtime")?;
    // A model takes minutes to load: what else is wrong is said before.
    let endpoint = runtime.block_on(async { args.bind_with(&cli.addresses, role, identity) })?;
    let opened = priority::lowered(role, open).context("a thread for the engine")?;
    let opened = opened.with_context(|| format!("model {}", args.model.display()))?;
    if args.kv_populate {
        opened.slab.populate().context("taking the KV pool's memory (--kv-populate)")?;
    }
    let config = args.config(opened.identity, opened.positions);
    let result = runtime.block_on(async {
        let shutdown = Shutdown::new();
        shutdown.on_signals().context("signal handlers")?;
        if args.exit_with_parent {
            shutdown.on_stdin_end().context("watching standard input")?;
        }
        let (name, quic, pid) = (&args.name, endpoint.local_addr()?, std::process::id());
        // Whoever starts a node without reading what it says gets one that serves all the same.
        let _ = writeln!(std::io::stdout(), "ready {{\"name\":\"{name}\",\"quic\":\"{quic}\",\"pid\":{pid}}}");
        tokio::spawn(renew::keep_renewed(endpoint.clone(), args.certs.clone(), renew::LOOK_INTERVAL, shutdown.clone()));
        config.serve_with(cli.addresses.clone(), endpoint, opened.engine, opened.slab, shutdown).await
    });
    runtime.shutdown_background();
    result
}
