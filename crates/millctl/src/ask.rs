//! Asks a cluster: any replica that answers, over QUIC with the operator's certificate. What is asked is the callers'.

use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, UdpSocket};
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, Result};
use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use millrace_admin::{Error, Request};
use millrace_net::dial::{DialError, Dialer};
use millrace_net::endpoint::{CloseCode, Endpoint, EndpointConfig};
use millrace_net::link::{Link, LinkError, LinkReceiver};
use millrace_net::pki::{Identity, Leaf};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::{Frame, Hello, LinkPurpose};
use serde::de::DeserializeOwned;

use super::cluster_file::ClusterFile;
use super::context::{Door, Reach};
pub use super::exit::AskError;

/// Time for an answer.
const ANSWER_WAIT_MAX: Duration = Duration::from_secs(10);
/// Time for a handshake with one replica.
const CONNECT_WAIT_MAX: Duration = Duration::from_millis(1500);

/// A line to a cluster.
pub struct Asker {
    endpoint: Endpoint,
    hello: Hello,
    doors: Vec<Door>,
    link: Option<(Link, LinkReceiver)>,
    asked: u64,
}

impl Asker {
    /// Prepares to ask the cluster of `file`; relative folders in it are below `dir`. Connects to nobody yet.
    ///
    /// # Errors
    /// The operator's certificate cannot be used.
    pub fn new(dir: &Path, file: &ClusterFile) -> Result<Self> {
        Self::to(&Reach::local(dir, file))
    }

    /// Prepares to ask a cluster. Connects to nobody yet.
    pub(super) fn to(reach: &Reach) -> Result<Self> {
        let certs = &reach.certs;
        let identity = Identity::load(certs).with_context(|| format!("certificates in {}", certs.display()))?;
        let identity = identity.named("millctl")?;
        let hello = Hello {
            cluster: identity.me.cluster.clone(),
            name: identity.me.name.clone(),
            instance: rand::random(),
            node: NodeId::default(),
            epoch: Epoch::default(),
            model: None,
            purpose: LinkPurpose::Main,
        };
        let config = EndpointConfig { connect_timeout: CONNECT_WAIT_MAX, ..EndpointConfig::default() };
        let endpoint = Endpoint::bind(SocketAddr::new(source(&reach.doors), 0), identity, config)?;
        Ok(Self { endpoint, hello, doors: reach.doors.clone(), link: None, asked: 0 })
    }

    /// Asks, and reads the response that the request names.
    ///
    /// # Errors
    /// [`AskError`].
    pub async fn ask<Response: DeserializeOwned>(&mut self, request: &Request) -> Result<Response, AskError> {
        read(&self.ask_encoded(&request.encode(false)).await?)
    }

    /// Asks, over the link there is or a new one to whichever replica answers first. A replica that is lost meanwhile is
    /// replaced once. A change that was made nevertheless may be refused the second time, which the error says.
    ///
    /// # Errors
    /// [`AskError`].
    pub async fn ask_encoded(&mut self, query: &str) -> Result<String, AskError> {
        let mut lost = String::new();
        for _ in 0..2 {
            if self.link.as_ref().is_none_or(|(link, _)| link.is_closed().is_some()) {
                self.link = Some(self.connect().await?);
            }
            match self.ask_once(query).await {
                Some(Ok(response)) => return Ok(response),
                Some(Err(error)) if lost.is_empty() => return Err(AskError::Refused(Error::decode(&error))),
                Some(Err(error)) => {
                    let doubt = format!(" (asked twice, since {lost}: the first time may have done it)");
                    return Err(AskError::Refused(Error::decode(&error).with_note(&doubt)));
                }
                None => lost = self.link.take().map(|(link, _)| format!("{} fell silent", link.peer())).unwrap_or_default(),
            }
        }
        Err(AskError::Unavailable(lost))
    }

    async fn ask_once(&mut self, query: &str) -> Option<Result<String, String>> {
        self.asked += 1;
        let asked = self.asked;
        let (link, receiver) = self.link.as_mut()?;
        link.send_frame(&Frame::Query { id: asked, json: query.to_string() }).ok()?;
        let answer = async {
            loop {
                if let Frame::Answer { id, result } = receiver.receive().await?
                    && id == asked
                {
                    return Some(result);
                }
            }
        };
        tokio::time::timeout(ANSWER_WAIT_MAX, answer).await.ok().flatten()
    }

    /// Dials all at once and takes the first: a dead replica on the way costs no time.
    async fn connect(&self) -> Result<(Link, LinkReceiver), AskError> {
        // Why one cannot be talked to, and whether it refuses us.
        let dial = async |door: &Door| {
            let target = door.target().map_err(|error| (format!("{door}: {error}"), false))?;
            let linked = target.dial(&self.endpoint, &self.hello).await;
            linked.map_err(|error| (format!("{door}: {error}"), matches!(error, DialError::Link(LinkError::Refused { .. }))))
        };
        let mut dials: FuturesUnordered<_> = self.doors.iter().map(dial).collect();
        let (mut reasons, mut denied) = (Vec::new(), !self.doors.is_empty());
        while let Some(done) = dials.next().await {
            match done {
                Ok(pair) => return Ok(pair),
                Err((reason, refuses)) => {
                    denied &= refuses;
                    reasons.push(reason);
                }
            }
        }
        reasons.sort();
        let reasons = reasons.join("; ");
        Err(if denied { AskError::Denied(reasons) } else { AskError::Unavailable(reasons) })
    }

    /// The replica that the next question goes to, when a link is up.
    pub(super) fn linked_to(&self) -> Option<&str> {
        self.link.as_ref().map(|(link, _)| link.peer().name.as_str())
    }

    /// The certificate that the replica at the other end of the link showed.
    pub(super) fn peer_leaf(&self) -> Option<Leaf> {
        self.link.as_ref().and_then(|(link, _)| link.leaf())
    }

    /// Shakes hands with a process, within [`CONNECT_WAIT_MAX`], and tells the certificate that it shows; says nothing to it.
    pub(super) async fn handshake(&self, target: &Dialer) -> Result<Leaf> {
        let connection = target.connect(&self.endpoint).await?;
        let leaf = connection.leaf();
        connection.close(CloseCode::Done, "only looking");
        leaf.with_context(|| format!("{}: the peer's certificate is missing", target.address))
    }

    /// Drops the link: its replica is known to be dead, which would take the transport a few seconds to find out.
    pub fn hang_up(&mut self) {
        self.link = None;
    }

    /// Says goodbye.
    pub async fn close(self) {
        drop(self.link);
        self.endpoint.close("asked and answered").await;
    }
}

/// Reads an encoded response.
pub(super) fn read<Response: DeserializeOwned>(text: &str) -> Result<Response, AskError> {
    serde_json::from_str(text).map_err(|error| {
        let message = format!("the response has a format that this millctl does not know; are the versions the same? {error}");
        AskError::Refused(Error::failed(message))
    })
}

/// Where to dial `doors` from. A socket of IPv6 reaches both kinds of addresses, but not every machine has it.
fn source(doors: &[Door]) -> IpAddr {
    if doors.iter().all(Door::is_near) {
        return Ipv4Addr::LOCALHOST.into();
    }
    UdpSocket::bind((Ipv6Addr::UNSPECIFIED, 0)).map_or(Ipv4Addr::UNSPECIFIED.into(), |_| Ipv6Addr::UNSPECIFIED.into())
}

#[cfg(test)]
mod tests {
    use millrace_net::pki::Authority;
    use millrace_types::message::Role;
    use serde_json::{Value, json};

    use super::super::cluster_file::tests::sample;
    use super::*;
    use crate::exit::Exit;

    #[test]
    fn replicas_of_both_kinds_of_addresses_can_be_dialed() {
        let from = |door: &str| source(&[door.parse().unwrap()]);
        assert_eq!(from("127.0.0.1:7000"), Ipv4Addr::LOCALHOST);
        let has_ipv6 = UdpSocket::bind("[::]:0").is_ok();
        for door in ["[::1]:7000", "[2001:db8::1]:7000", "c-1=host.example:7000"] {
            assert_eq!(from(door).is_ipv6(), has_ipv6, "{door}");
        }
    }

    #[tokio::test]
    async fn the_first_replica_that_answers_is_asked_and_a_lost_one_replaced() {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(dir.path(), "x").unwrap();
        for (role, name) in [(Role::Admin, "admin"), (Role::Coordinator, "coordinator-2")] {
            authority.issue(role, name, &dir.path().join(name)).unwrap();
        }
        let identity = Identity::load(&dir.path().join("coordinator-2")).unwrap();
        let any = SocketAddr::from(([127, 0, 0, 1], 0));
        let replica = Endpoint::bind(any, identity, EndpointConfig::default()).unwrap();
        let silent = std::net::UdpSocket::bind(any).unwrap();
        let mut file = sample();
        file.admin_certs = "admin".into();
        file.coordinators[0].quic = silent.local_addr().unwrap();
        file.coordinators[1].quic = replica.local_addr().unwrap();
        let mut asker = Asker::new(dir.path(), &file).unwrap();
        let served = replica.clone();
        let serving = tokio::spawn(async move {
            for answer in ["{\"n\":1}", "{\"n\":2}"] {
                let connection = served.accept().await.unwrap().finish().await.unwrap();
                let hello = Hello {
                    cluster: "x".into(),
                    name: "coordinator-2".into(),
                    instance: 1,
                    node: NodeId(0),
                    epoch: Epoch(0),
                    model: None,
                    purpose: LinkPurpose::Main,
                };
                let (link, mut receiver) = Link::accept(connection, &hello).await.unwrap();
                let Some(Frame::Query { id, .. }) = receiver.receive().await else { panic!("a query") };
                // An answer to nothing that was asked is passed over.
                link.send_frame(&Frame::Answer { id: id + 7, result: Ok("{}".into()) }).unwrap();
                link.send_frame(&Frame::Answer { id, result: Ok(answer.into()) }).unwrap();
                link.drain(Duration::from_secs(5), "enough").await;
            }
        });
        assert_eq!(asker.ask::<Value>(&Request::Status).await.unwrap(), json!({"n": 1}));
        assert_eq!(asker.ask::<Value>(&Request::Status).await.unwrap(), json!({"n": 2}));
        serving.await.unwrap();
        replica.close("gone").await;
        drop(replica);
        let error = asker.ask::<Value>(&Request::Status).await.unwrap_err();
        assert_eq!(error.exit(), Exit::Unavailable, "{error}");
    }
}
