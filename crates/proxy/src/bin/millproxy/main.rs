//! `millproxy`: the failover proxy as its own process. Exit code 2 for bad arguments, 1 for any other failure.

mod discovery;

use std::io::Write as _;
use std::net::SocketAddr;
use std::process::ExitCode;
use std::time::Duration;

use anyhow::{Context, Result};
use clap::Parser;
use millrace_api::server::{Server, ServerArgs};
use millrace_net::shutdown::Shutdown;
use millrace_probes::HealthServer;
use millrace_proxy::standalone::Proxy;
use millrace_telemetry as telemetry;
use millrace_telemetry::{LogFormat, otlp};
use serde_json::json;
use tokio::net::TcpListener;

/// Balances requests over the coordinators' gateways, and resumes a stream on another gateway when its own fails.
#[derive(Parser, Debug)]
#[command(name = "millproxy", version)]
struct Args {
    /// Address to serve the API on; port 0 picks a free port
    #[arg(long, default_value = "127.0.0.1:8080")]
    listen: SocketAddr,
    /// The coordinators' --http addresses. Names are resolved every second, and each address of a name is a gateway
    #[arg(long, required = true, value_name = "HOST:PORT", value_delimiter = ',', value_parser = discovery::parse)]
    gateways: Vec<String>,
    #[command(flatten)]
    server: ServerArgs,
    /// Seconds that running requests get to finish, after --shutdown-delay
    #[arg(long, default_value_t = 30)]
    drain_seconds: u64,
    /// Seed of the requests that name none, in place of the coordinators' --seed [default: random]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Stop when the parent process ends
    #[arg(long)]
    exit_with_parent: bool,
    /// Log format
    #[arg(long, default_value = "text", value_enum)]
    log: LogFormat,
}

#[tokio::main]
async fn main() -> ExitCode {
    let args: Args = millrace_options::flags::parse();
    let log = args.log;
    millrace_api::seeds::start(args.seed, 0);
    let result = run(args).await;
    otlp::flush();
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(error) => {
            telemetry::fatal(log, &format!("millproxy: {error:#}"));
            ExitCode::FAILURE
        }
    }
}

async fn run(args: Args) -> Result<()> {
    telemetry::init(args.log)?;
    let shutdown = Shutdown::new();
    shutdown.on_signals()?;
    if args.exit_with_parent {
        shutdown.on_stdin_end()?;
    }
    // Keys are the gateways' to check.
    millrace_api::environment::check(true, args.server.tls_cert.is_some())?;
    let server = Server::with_http2(&args.server, args.exit_with_parent).await?;
    let health = HealthServer::bind(args.server.health).await?;
    let listener = TcpListener::bind(args.listen).await.with_context(|| format!("--listen {}", args.listen))?;
    let http = listener.local_addr()?;
    otlp::start("millrace-proxy", &std::env::var("HOSTNAME").unwrap_or_else(|_| http.to_string()));
    let proxy = Proxy::start(discovery::watch(args.gateways).await, server.clone(), &health);
    // A closed standard output is no reason to stop serving.
    let _ = writeln!(std::io::stdout(), "ready {}", json!({"http": http, "health": health.address(), "pid": std::process::id()}));
    tracing::info!(%http, "serving");
    let closing = Shutdown::new();
    let drain_timeout = async {
        let reason = shutdown.wait().await;
        tracing::info!(reason, "stopping");
        server.terminate(&reason).await;
        closing.begin(&reason);
        tokio::time::sleep(Duration::from_secs(args.drain_seconds)).await;
    };
    tokio::select! {
        () = proxy.serve(listener, async { drop(closing.wait().await) }) => {}
        () = drain_timeout => tracing::warn!("drain timed out; closing the remaining connections"),
    }
    Ok(())
}
