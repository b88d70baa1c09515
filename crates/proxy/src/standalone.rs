//! The proxy as a process of its own: it answers probes itself instead of forwarding them to a gateway.

use std::sync::Arc;

use axum::http::HeaderMap;
use axum::response::{IntoResponse, Response};
use axum::routing::get;
use millrace_api::listen;
use millrace_api::probes::{STALE_HEADER, padding_of};
use millrace_api::server::Server;
use millrace_probes::{HealthServer, Probe, ready_response};
use millrace_telemetry::otlp;
use tokio::net::TcpListener;
use tokio::sync::watch;

use crate::{Front, Gateway};

/// The state behind `millproxy`'s ports.
#[derive(Clone)]
pub struct Proxy {
    front: Front,
    server: Server,
}

impl Proxy {
    /// Starts probing `gateways` and reporting to `health`. Must be called on a tokio runtime.
    #[must_use]
    pub fn start(gateways: watch::Receiver<Vec<Gateway>>, server: Server, health: &HealthServer) -> Self {
        let proxy = Self { front: Front::new(gateways), server };
        health.attach(Arc::new(proxy.clone()));
        let front = proxy.front.clone();
        otlp::export_prometheus(move || front.0.metrics.gather(&front.gateways()));
        proxy
    }

    /// Serves until `stop` resolves, then finishes the running requests.
    pub async fn serve(self, listener: TcpListener, stop: impl Future<Output = ()>) {
        let Self { front, server } = self.clone();
        let probe = move |headers: HeaderMap| std::future::ready(self.answer_probe(&headers));
        let ready = get(probe.clone());
        let router =
            front.router(&listener).route("/livez", get(|| async { "ok" })).route("/health", ready.clone()).route("/readyz", ready);
        if let Some(warning) = listen::file_limit_warning() {
            tracing::warn!("{warning}");
        }
        listen::serve(server, listener, router.route("/ping", get(probe.clone()).post(probe)), stop).await;
    }

    fn answer_probe(&self, request: &HeaderMap) -> Response {
        let stale = self.front.is_stale().then_some([(STALE_HEADER, "true")]);
        (stale, padding_of(request), ready_response(self.ready())).into_response()
    }
}

impl Probe for Proxy {
    fn ready(&self) -> Result<(), String> {
        if self.server.is_terminating() {
            return Err("the proxy is stopping".into());
        }
        let gateways = self.front.gateways();
        let any = gateways.iter().any(|gateway| gateway.ready);
        if any { Ok(()) } else { Err(format!("no gateway is ready ({} known)", gateways.len())) }
    }

    fn metrics(&self) -> Result<String, String> {
        self.front.0.metrics.text(&self.front.gateways())
    }
}
