//! The flags that the gateway and the failover proxy share, and the shutdown delay.
//!
//! A load balancer keeps sending requests for a few seconds after a process gets SIGTERM. During the delay the process serves them,
//! fails `/readyz`, and answers with `Connection: close` so that keep-alive clients reconnect elsewhere.

use std::net::SocketAddr;
use std::path::PathBuf;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use anyhow::Result;

use crate::tls::Tls;

const SHUTDOWN_DELAY_DEFAULT: Duration = Duration::from_secs(2);
/// See [`Server::linger`].
const LINGER_MAX: Duration = Duration::from_millis(500);

/// Options of a process that serves the API.
#[derive(clap::Args, Clone, Debug, Default)]
pub struct ServerArgs {
    /// Serve /livez, /readyz and /metrics on this address, over plain HTTP
    #[arg(long, value_name = "IP:PORT")]
    pub health: Option<SocketAddr>,
    /// Keep accepting requests for this long after SIGTERM while /readyz returns 503 [default: 2, or 0 with --exit-with-parent]
    #[arg(long, value_name = "SECONDS", value_parser = parse_seconds)]
    pub shutdown_delay: Option<Duration>,
    /// Serve the API over HTTPS with this PEM certificate chain; reloaded when it changes
    #[arg(long, value_name = "FILE", requires = "tls_key")]
    pub tls_cert: Option<PathBuf>,
    /// The PEM private key of --tls-cert
    #[arg(long, value_name = "FILE", requires = "tls_cert")]
    pub tls_key: Option<PathBuf>,
}

/// How the API port treats connections. Clones share the shutdown state. The default is plain HTTP without a delay.
#[derive(Clone, Default)]
pub struct Server {
    pub(crate) tls: Option<Tls>,
    delay: Duration,
    /// The delay that applies, once shutdown has begun.
    terminating: Arc<OnceLock<Duration>>,
}

impl Server {
    /// Loads the certificate, if any. A process that exits with its parent is not behind a load balancer, so its default delay is 0.
    ///
    /// # Errors
    /// The certificate or its key cannot be used.
    pub async fn new(args: &ServerArgs, exit_with_parent: bool) -> Result<Self> {
        Self::load(args, exit_with_parent, false).await
    }

    /// As [`Server::new`], but HTTPS also offers HTTP/2.
    pub async fn with_http2(args: &ServerArgs, exit_with_parent: bool) -> Result<Self> {
        Self::load(args, exit_with_parent, true).await
    }

    async fn load(args: &ServerArgs, exit_with_parent: bool, offers_http2: bool) -> Result<Self> {
        let tls = match (&args.tls_cert, &args.tls_key) {
            (Some(cert), Some(key)) => Some(Tls::load(cert, key, offers_http2).await?),
            (None, None) => None,
            _ => anyhow::bail!("--tls-cert and --tls-key must be given together"),
        };
        let delay = args.shutdown_delay.unwrap_or(if exit_with_parent { Duration::ZERO } else { SHUTDOWN_DELAY_DEFAULT });
        Ok(Self { tls, delay, terminating: Arc::default() })
    }

    /// Begins shutdown and waits for the delay. Only SIGTERM has one, so Ctrl-C stays quick.
    pub async fn terminate(&self, reason: &str) {
        let delay = self.terminating.get_or_init(|| if reason == "SIGTERM" { self.delay } else { Duration::ZERO });
        if !delay.is_zero() {
            tracing::info!(delay_s = delay.as_secs_f64(), "not ready; serving until the shutdown delay ends");
            tokio::time::sleep(*delay).await;
        }
    }

    /// Whether shutdown has begun.
    #[must_use]
    pub fn is_terminating(&self) -> bool {
        self.terminating.get().is_some()
    }

    /// How long a connection stays open after the listener has closed and its last response has ended. A stream that began before
    /// SIGTERM had no `Connection: close`, so its client may send the next request immediately.
    pub(crate) fn linger(&self) -> Duration {
        self.terminating.get().map_or(Duration::ZERO, |delay| LINGER_MAX.min(*delay))
    }
}

fn parse_seconds(text: &str) -> Result<Duration, &'static str> {
    millrace_files::units::parse_seconds(text).ok_or("expected seconds, such as 5 or 0.5")
}
