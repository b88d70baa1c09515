//! Keeps the list of gateways in step with DNS.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::time::Duration;

use axum::http::uri::Authority;
use futures_util::future::join_all;
use millrace_proxy::Gateway;
use tokio::net::lookup_host;
use tokio::sync::watch;
use tokio::time::{sleep, timeout};

const RESOLVE_INTERVAL: Duration = Duration::from_secs(1);
const RESOLVE_TIMEOUT: Duration = Duration::from_secs(5);

/// Parses `HOST:PORT`, with or without `http://`.
pub fn parse(text: &str) -> Result<String, String> {
    let text = text.trim().trim_start_matches("http://").trim_end_matches('/');
    match text.parse::<Authority>() {
        Ok(parsed) if !parsed.host().is_empty() && parsed.port_u16() > Some(0) && !text.contains('@') => Ok(text.to_owned()),
        _ => Err("expected HOST:PORT, such as coordinator-1:8080".into()),
    }
}

/// Resolves `names` now, and then periodically until the receiver is dropped.
pub async fn watch(names: Vec<String>) -> watch::Receiver<Vec<Gateway>> {
    let mut hosts: Vec<Host> = names.into_iter().map(|name| Host { name, addresses: Vec::new(), failing: false }).collect();
    let (sender, receiver) = watch::channel(resolve_all(&mut hosts).await);
    tokio::spawn(async move {
        while !sender.is_closed() {
            sleep(RESOLVE_INTERVAL).await;
            let gateways = resolve_all(&mut hosts).await;
            if gateways != *sender.borrow() {
                sender.send_replace(gateways);
            }
        }
    });
    receiver
}

async fn resolve_all(hosts: &mut [Host]) -> Vec<Gateway> {
    join_all(hosts.iter_mut().map(Host::resolve)).await;
    let unique: BTreeMap<_, _> =
        hosts.iter().flat_map(|host| host.addresses.iter().map(|address| (*address, &host.name))).collect();
    // Readiness comes from the proxy's own probes.
    unique.into_iter().map(|(address, name)| Gateway { name: name.clone(), address, ready: false, leader: false }).collect()
}

struct Host {
    name: String,
    addresses: Vec<SocketAddr>,
    failing: bool,
}

impl Host {
    /// A failed lookup keeps the last addresses, so a DNS outage does not remove healthy gateways.
    async fn resolve(&mut self) {
        match timeout(RESOLVE_TIMEOUT, lookup_host(&self.name)).await.unwrap_or_else(|elapsed| Err(elapsed.into())) {
            Ok(addresses) => (self.addresses, self.failing) = (addresses.collect(), false),
            Err(error) if !self.failing => {
                self.failing = true;
                tracing::warn!(gateway = self.name, %error, "cannot resolve the gateway; retrying");
            }
            Err(_) => {}
        }
    }
}
