//! The process of a rank other than 0: one that another rank started, or the first of another host. It never joins the cluster.
//!
//! A signal to any rank drains the whole node. A follower computes on until rank 0 has finished.

use std::io::Write as _;
use std::process::ExitCode;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use anyhow::{Context, Result, bail};
use millrace_probes::{HealthServer, Probe};
use millrace_types::engine::FailureHandler;
use millrace_types::message::Role;
use rustix::process::{Signal, getppid, kill_process};
use tokio::runtime::Handle;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};

use super::health::Status;
use super::hosts::HostLinks;
use super::priority;
use super::process::exit_on_signal;
use super::weights::Weights;
use millrace_net::pki::Identity;
use millrace_net::shutdown::Shutdown;
use millrace_options::HostFlags;
use millrace_options::NodeFlags;
use millrace_telemetry as telemetry;
use millrace_telemetry::fatal;

/// What the engine of a follower is given.
pub struct Following {
    /// This host's place in the node.
    pub links: HostLinks,
    /// To call once all ranks have loaded.
    pub on_serving: Box<dyn Fn() + Send>,
    /// To call when the node has ended.
    pub on_end: FailureHandler,
}

/// A follower that is to run.
#[derive(Clone, Copy, Debug)]
pub struct Follower<'a> {
    role: Role,
    node: &'a NodeFlags,
    hosts: &'a HostFlags,
    is_child: bool,
}

impl<'a> Follower<'a> {
    /// `None` for rank 0, which each data-parallel rank has. `is_child` says whether another rank started this process.
    #[must_use]
    pub fn of(role: Role, node: &'a NodeFlags, hosts: &'a HostFlags, is_child: bool) -> Option<Self> {
        (is_child || hosts.node_rank > 0 && hosts.data_rank.is_none()).then_some(Self { role, node, hosts, is_child })
    }

    /// Runs `follow`, which returns why the node has ended. The exit code is 0 if the node was told to stop.
    pub fn run(self, follow: impl FnOnce(Following) -> String + Send + 'static) -> ExitCode {
        let result = telemetry::init(self.node.log).map_err(anyhow::Error::from).and_then(|()| {
            let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build()?;
            let result = runtime.block_on(async { if self.is_child { self.child(follow).await } else { self.host(follow).await } });
            runtime.shutdown_background();
            result
        });
        // A child has told its parent, who reports it.
        if let (Err(error), false) = (&result, self.is_child) {
            let (role, name, index) = (self.role.as_str(), &self.node.name, self.hosts.node_rank);
            fatal(self.node.log, &format!("{role}-node {name}, --node-rank {index}: {error:#}"));
        }
        if result.is_ok() { ExitCode::SUCCESS } else { ExitCode::FAILURE }
    }

    async fn child(self, follow: impl FnOnce(Following) -> String + Send + 'static) -> Result<()> {
        let (mut interrupt, mut terminate) = (signal(SignalKind::interrupt())?, signal(SignalKind::terminate())?);
        // It has inherited its parent's lower priority.
        let mut ended = start(HostLinks::of_child(self.hosts, Handle::current()), Box::new(|| {}), follow)?;
        loop {
            tokio::select! {
                cause = ended.recv() => bail!(cause.unwrap_or_default()),
                _ = interrupt.recv() => {}
                _ = terminate.recv() => {}
            }
            // Not the same signal: the parent may have got that too, and takes a second one to mean "at once".
            let _ = getppid().map(|parent| kill_process(parent, Signal::USR1));
        }
    }

    async fn host(self, follow: impl FnOnce(Following) -> String + Send + 'static) -> Result<()> {
        let Self { node, hosts, .. } = self;
        let identity = Identity::load(&node.certs).with_context(|| format!("certificates of {}", node.certs.display()))?;
        let (shutdown, status) = (Shutdown::new(), watch::Sender::new(Status::default()));
        let probe = Arc::new(Readiness { is_serving: AtomicBool::new(false), status: status.subscribe() });
        shutdown.on_signals().context("signal handlers")?;
        if node.exit_with_parent {
            shutdown.on_stdin_end().context("watching standard input")?;
        }
        let health = HealthServer::bind(node.health).await?;
        health.attach(probe.clone());
        let loading = tokio::spawn(exit_on_signal(shutdown.clone()));
        let address = health.address().map(|address| format!(",\"health\":\"{address}\"")).unwrap_or_default();
        let line = format!(
            "ready {{\"name\":\"{}\",\"node_rank\":{},\"pid\":{}{address}}}",
            node.name,
            hosts.node_rank,
            std::process::id()
        );
        let placement = node.placement.clone();
        let on_serving = Box::new(move || {
            loading.abort();
            super::warnings::of_remote_weights(&placement);
            probe.is_serving.store(true, Ordering::Relaxed);
            let _ = writeln!(std::io::stdout(), "{line}");
        });
        let lowered = move |following| {
            priority::lower(priority::ENGINE);
            follow(following)
        };
        let weights = Weights::new(None, status, hosts.nnodes.into());
        let links = HostLinks::open(hosts, &identity, shutdown.clone()).await?.with_weights(weights);
        let cause = start(links, on_serving, lowered)?.recv().await;
        if shutdown.has_begun() { Ok(()) } else { bail!(cause.unwrap_or_default()) }
    }
}

/// Begins the shutdown when a rank that this process started has been told to stop. Must be called on a tokio runtime.
pub(super) fn stop_with_children(shutdown: Shutdown) -> std::io::Result<()> {
    let mut asked = signal(SignalKind::user_defined1())?;
    tokio::spawn(async move {
        asked.recv().await;
        shutdown.begin("a rank was told to stop");
    });
    Ok(())
}

/// Starts the engine's thread. It is never joined, because it may be blocked in a collective.
fn start(
    links: HostLinks,
    on_serving: Box<dyn Fn() + Send>,
    follow: impl FnOnce(Following) -> String + Send + 'static,
) -> Result<mpsc::Receiver<String>> {
    let (end, ended) = mpsc::channel(1);
    let early = end.clone();
    let following = Following { links, on_serving, on_end: Arc::new(move |error| drop(early.try_send(error.0))) };
    let run = move || {
        let cause = std::panic::catch_unwind(std::panic::AssertUnwindSafe(|| follow(following)));
        let _ = end.try_send(cause.unwrap_or_else(|_| "the engine panicked".into()));
    };
    std::thread::Builder::new().name("engine".into()).spawn(run).context("a thread for the engine")?;
    Ok(ended)
}

struct Readiness {
    is_serving: AtomicBool,
    status: watch::Receiver<Status>,
}

impl Probe for Readiness {
    fn ready(&self) -> Result<(), String> {
        match self.is_serving.load(Ordering::Relaxed) {
            true => Ok(()),
            false => Err(self.status.borrow().with_engine_phase("waiting for the node's other ranks")),
        }
    }

    /// The leader has the node's metrics.
    fn metrics(&self) -> Result<String, String> {
        Ok(String::new())
    }
}
