//! Keeps a link to one peer up: dials, hands the link over, waits for its end, waits a little, dials again.
//!
//! Host names are resolved for every attempt, so a peer that moves, or whose name does not resolve yet, is found later.

use std::collections::BTreeSet;
use std::net::{Ipv4Addr, SocketAddr};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::message::{Hello, Role};
use parking_lot::Mutex;
use tokio::sync::{mpsc, watch};

use crate::endpoint::{ConnectError, Connection, Endpoint, Target};
use crate::link::{ClosedKind, Link, LinkError, LinkReceiver};
use crate::shutdown::Shutdown;
use millrace_types::address::HostPort;

/// The first wait between two attempts; each further one is twice as long.
const BACKOFF_MIN: Duration = Duration::from_millis(50);
/// The longest wait between two attempts.
const BACKOFF_MAX: Duration = Duration::from_secs(1);
/// The life after which a link counts as good.
const GOOD_LIFE: Duration = Duration::from_secs(2);

/// Why a [`Dialer`] reached nobody.
#[derive(Debug, thiserror::Error)]
pub enum DialError {
    /// The host name has no usable address.
    #[error("cannot resolve {0}: {1}")]
    Resolve(HostPort, std::io::Error),
    /// Another dialer with the same [`Claims`] uses the address.
    #[error("{0} is already connected under another name or number")]
    Claimed(HostPort),
    /// The handshake or the `Hello` failed.
    #[error(transparent)]
    Link(#[from] LinkError),
}

/// The socket addresses that a group of dialers is using. Stale DNS records can lead two names to one process.
#[derive(Clone, Debug, Default)]
pub struct Claims(Arc<Mutex<BTreeSet<SocketAddr>>>);

struct Claim(Claims, SocketAddr);

impl Claims {
    fn claim(&self, addr: SocketAddr) -> Option<Claim> {
        self.0.lock().insert(addr).then(|| Claim(self.clone(), addr))
    }
}

impl Drop for Claim {
    fn drop(&mut self) {
        self.0.0.lock().remove(&self.1);
    }
}

/// A [`Target`] whose address may be a host name.
#[derive(Debug)]
pub struct Dialer {
    /// Where the peer listens.
    pub address: HostPort,
    /// Tried when `address` fails.
    pub fallback: Option<HostPort>,
    /// The role that the peer must have.
    pub role: Role,
    /// The name that the peer must have; `None` accepts any.
    pub name: Option<String>,
    /// Dialers that share this never keep two links to one socket address.
    pub claims: Claims,
}

impl Dialer {
    /// A dialer without a fallback that shares no claims.
    #[must_use]
    pub fn new(address: HostPort, role: Role, name: Option<String>) -> Self {
        Self { address, fallback: None, role, name, claims: Claims::default() }
    }

    /// [`Link::dial`] to the first address that works.
    ///
    /// # Errors
    /// The error of the first address.
    pub async fn dial(&self, endpoint: &Endpoint, hello: &Hello) -> Result<(Link, LinkReceiver), DialError> {
        Ok(self.dial_claimed(endpoint, hello).await?.0)
    }

    /// [`Endpoint::connect`] to the first address that works.
    ///
    /// # Errors
    /// The error of the first address.
    pub async fn connect(&self, endpoint: &Endpoint) -> Result<Connection, DialError> {
        Ok(self.try_each(endpoint, |target| async move { Ok(endpoint.connect(&target).await?) }).await?.0)
    }

    /// Runs until `shutdown` begins or the receiver of `up` is dropped. Each link made goes to `up`; the next is dialed
    /// when it has ended. `hello` is read anew for every attempt: after a join it says more.
    pub async fn keep_connected(
        self,
        endpoint: Endpoint,
        hello: watch::Receiver<Hello>,
        up: mpsc::Sender<(Link, LinkReceiver)>,
        shutdown: Shutdown,
    ) {
        let mut wait = BACKOFF_MIN;
        let mut last_error = String::new();
        let run = async {
            loop {
                let ours = hello.borrow().clone();
                match self.dial_claimed(&endpoint, &ours).await {
                    Ok(((link, receiver), claim)) => {
                        tracing::info!(peer = %link.peer(), addr = %claim.1, "connected");
                        last_error.clear();
                        let since = Instant::now();
                        if up.send((link.clone(), receiver)).await.is_err() {
                            return;
                        }
                        let closed = link.closed().await;
                        tracing::info!(peer = %link.peer(), addr = %claim.1, %closed, "disconnected");
                        // One that ends as soon as it is made must not be dialed in a tight loop.
                        if since.elapsed() > GOOD_LIFE {
                            wait = BACKOFF_MIN;
                        }
                    }
                    Err(error) => report(&self.address, &error, &mut last_error),
                }
                // Shortened by up to half at random, so that many dialers of one restarted peer do not come at once.
                let shortened = wait.mul_f64(rand::random_range(0.5..=1.0));
                tokio::time::sleep(shortened).await;
                wait = (wait * 2).min(BACKOFF_MAX);
            }
        };
        tokio::select! {
            () = run => {}
            _ = shutdown.wait() => {}
            () = up.closed() => {}
        }
    }

    async fn dial_claimed(&self, endpoint: &Endpoint, hello: &Hello) -> Result<((Link, LinkReceiver), Claim), DialError> {
        self.try_each(endpoint, |target| async move { Link::dial(endpoint, &target, hello).await }).await
    }

    async fn try_each<T, F>(&self, endpoint: &Endpoint, attempt: impl Fn(Target) -> F) -> Result<(T, Claim), DialError>
    where
        F: Future<Output = Result<T, LinkError>>,
    {
        let local = endpoint.local_addr().map_or(Ipv4Addr::UNSPECIFIED.into(), |addr| addr.ip());
        let (mut errors, mut tried) = (Vec::new(), BTreeSet::new());
        let fallback = self.fallback.as_ref().filter(|fallback| **fallback != self.address);
        for address in std::iter::once(&self.address).chain(fallback) {
            let resolved = crate::address::resolve(address, local)
                .await
                .map_err(|error| errors.push(DialError::Resolve(address.clone(), error)));
            for addr in resolved.unwrap_or_default() {
                let Some(claim) = self.claims.claim(addr).filter(|_| tried.insert(addr)) else { continue };
                match attempt(Target { addr, role: self.role, name: self.name.clone() }).await {
                    Ok(reached) => return Ok((reached, claim)),
                    Err(error) => errors.push(error.into()),
                }
            }
        }
        Err(errors.into_iter().next().unwrap_or_else(|| DialError::Claimed(self.address.clone())))
    }
}

/// Logs an error once, until another takes its place: loud when only a person can mend it.
fn report(address: &HostPort, error: &DialError, last: &mut String) {
    let text = error.to_string();
    if text == *last {
        return;
    }
    let waits = match error {
        DialError::Claimed(_) | DialError::Link(LinkError::Connect(ConnectError::Timeout { .. })) => true,
        DialError::Link(LinkError::Closed { closed, .. }) => matches!(closed.kind, ClosedKind::Lost | ClosedKind::Peer),
        _ => false,
    };
    if waits {
        tracing::info!(addr = %address, error = text, "not connected yet");
    } else {
        tracing::warn!(addr = %address, error = text, "not connected");
    }
    *last = text;
}

#[cfg(test)]
mod tests {
    use millrace_types::ids::{Epoch, NodeId};
    use millrace_types::message::LinkPurpose;

    use super::*;
    use crate::endpoint::{CONNECTIONS_OF_PEER_MAX, EndpointConfig};
    use crate::pki::{ANY_NAME, Authority, Identity};

    fn hello(name: &str) -> Hello {
        Hello {
            cluster: "demo".into(),
            name: name.into(),
            instance: 1,
            node: NodeId(0),
            epoch: Epoch(0),
            model: None,
            purpose: LinkPurpose::Main,
        }
    }

    /// A prefill endpoint, a dialer for the node `decode-a`, and the links that this node accepts. Both have role certificates.
    fn pair() -> (Endpoint, Dialer, mpsc::UnboundedReceiver<(Link, LinkReceiver)>) {
        let (dir, wait) = (tempfile::tempdir().unwrap(), Duration::from_secs(60));
        let authority = Authority::create(dir.path(), "demo").unwrap();
        let [prefill, decode] = [Role::Prefill, Role::Decode].map(|role| {
            authority.issue_shared(role, dir.path()).unwrap();
            let config = EndpointConfig { idle_timeout: wait, connect_timeout: wait, lanes: 1, ..Default::default() };
            Endpoint::bind("127.0.0.1:0".parse().unwrap(), Identity::load(dir.path()).unwrap(), config).unwrap()
        });
        let address = format!("localhost:{}", decode.local_addr().unwrap().port()).parse().unwrap();
        let (sender, accepted) = mpsc::unbounded_channel();
        tokio::spawn(async move {
            while let Some(accepting) = decode.accept().await {
                if let Ok(link) = Link::accept(accepting.finish().await.unwrap(), &hello("decode-a")).await {
                    sender.send(link).unwrap();
                }
            }
        });
        (prefill, Dialer::new(address, Role::Decode, Some("decode-a".into())), accepted)
    }

    #[tokio::test]
    async fn a_role_certificate_serves_more_peers_than_the_per_peer_limit() {
        let (endpoint, dialer, mut accepted) = pair();
        let mut open = Vec::new();
        for name in (0..=CONNECTIONS_OF_PEER_MAX).map(|n| format!("prefill-{n}")) {
            let (ours, theirs) = (dialer.dial(&endpoint, &hello(&name)).await.unwrap(), accepted.recv().await.unwrap());
            assert_eq!(theirs.0.peer().name, name);
            open.push((ours, theirs));
        }
        assert!(open.iter().all(|(ours, _)| ours.0.lane().is_some()));
    }

    #[tokio::test]
    async fn the_name_in_hello_must_be_valid_and_the_one_dialed() {
        let (endpoint, mut dialer, _accepted) = pair();
        for name in [ANY_NAME, "", "a\nb"] {
            assert!(matches!(dialer.dial(&endpoint, &hello(name)).await, Err(DialError::Link(LinkError::Refused { .. }))));
        }
        dialer.name = Some("decode-b".into());
        let error = dialer.dial(&endpoint, &hello("p")).await.unwrap_err().to_string();
        assert!(error.ends_with(r#"name is "decode-a", not "decode-b""#), "{error}");
    }

    #[tokio::test]
    async fn the_fallback_is_dialed_unless_its_address_is_claimed() {
        let (endpoint, mut dialer, _accepted) = pair();
        dialer.fallback = Some(std::mem::replace(&mut dialer.address, "127.0.0.1:0".parse().unwrap()));
        let (_link, claim) = dialer.dial_claimed(&endpoint, &hello("p")).await.unwrap();
        assert!(dialer.dial(&endpoint, &hello("p")).await.is_err());
        drop(claim);
        dialer.dial(&endpoint, &hello("p")).await.unwrap();
    }
}
