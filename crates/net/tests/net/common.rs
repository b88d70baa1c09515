//! A small cluster's certificates and endpoints on loopback, for the tests of this package.
#![allow(dead_code, reason = "each test file uses its own part")]

use std::path::PathBuf;
use std::time::Duration;

use millrace_net::endpoint::{Endpoint, EndpointConfig, Target};
use millrace_net::link::{Link, LinkError, LinkReceiver};
use millrace_net::pki::{Authority, Identity};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, Epoch, NodeId, ReplicaId, RequestId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Frame, Hello, LinkPurpose, ModelIdentity, Peer, Role, Ticket};
use millrace_types::sampling::Sampling;
use tempfile::TempDir;
use tokio::sync::mpsc;

/// One authority and the directory it lives in.
pub struct World {
    dir: TempDir,
    authority: Authority,
}

impl World {
    pub fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), "demo").unwrap();
        Self { dir, authority }
    }

    pub fn identity(&self, role: Role, name: &str) -> Identity {
        let dir = self.dir(name);
        self.authority.issue(role, name, &dir).unwrap();
        Identity::load(&dir).unwrap()
    }

    /// Issues the certificate of `name` again.
    pub fn renew(&self, role: Role, name: &str) {
        self.authority.issue(role, name, &self.dir(name)).unwrap();
    }

    /// Where the certificates of `name` are, once it has an identity or an endpoint.
    pub fn dir(&self, name: &str) -> PathBuf {
        self.dir.path().join(name)
    }

    pub fn endpoint(&self, role: Role, name: &str) -> Endpoint {
        self.endpoint_with(role, name, patient())
    }

    pub fn endpoint_with(&self, role: Role, name: &str, config: EndpointConfig) -> Endpoint {
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), self.identity(role, name), config).unwrap()
    }
}

/// What endpoints have unless a test is about silence: no busy machine is silent for so long.
pub fn patient() -> EndpointConfig {
    EndpointConfig { idle_timeout: Duration::from_secs(30), ..EndpointConfig::default() }
}

pub fn with_lanes(lanes: usize) -> EndpointConfig {
    EndpointConfig { lanes, ..patient() }
}

pub fn model() -> ModelIdentity {
    let layout =
        KvLayout { layers: 4, parts: KvParts::KeysValues, kv_heads: 2, head_dim: 64, block_tokens: 16, dtype: KvDtype::F32 };
    ModelIdentity { name: "tiny".into(), weights: [1; 32], tokenizer: [2; 32], layout }
}

pub fn attempt() -> AttemptId {
    AttemptId { request: RequestId(0x1234), attempt: 1 }
}

pub fn ticket(tokens: usize) -> Ticket {
    let sampling = Sampling { temperature: 0.7, top_p: 0.9, top_k: 0, seed: 3, max_new: 64, eos: vec![2, 3], ignore_eos: false };
    let decode = Peer { node: NodeId(2), epoch: Epoch(5), name: "d1".into(), address: "127.0.0.1:4000".into() };
    Ticket {
        attempt: attempt(),
        gateway: ReplicaId(1),
        decode: Some(decode),
        tokens: (0..tokens as u32).collect(),
        prompt_tokens: tokens as u32,
        sampling,
        tenant_key: TenantKey([9; 32]),
        cache_salt: b"salt".to_vec(),
        budget_us: 1_000_000,
        trace: [4; 25],
    }
}

pub fn hello(endpoint: &Endpoint) -> Hello {
    let me = endpoint.me();
    let (cluster, name) = (me.cluster.clone(), me.name.clone());
    Hello { cluster, name, instance: 7, node: NodeId(0), epoch: Epoch(0), model: Some(model()), purpose: LinkPurpose::Main }
}

pub fn target(endpoint: &Endpoint) -> Target {
    let me = endpoint.me();
    Target { addr: endpoint.local_addr().unwrap(), role: me.role, name: Some(me.name.clone()) }
}

pub type Half = Result<(Link, LinkReceiver), LinkError>;

/// Dials from `a` to `b` with the given first words, and gives both ends.
pub async fn meet(a: &Endpoint, b: &Endpoint, a_hello: &Hello, b_hello: &Hello) -> (Half, Half) {
    let whom = target(b);
    let accept = async {
        let connection = b.accept().await.unwrap().finish().await.map_err(LinkError::Connect)?;
        Link::accept(connection, b_hello).await
    };
    tokio::join!(Link::dial(a, &whom, a_hello), accept)
}

/// [`meet`] where nothing is wrong.
pub async fn pair(a: &Endpoint, b: &Endpoint) -> ((Link, LinkReceiver), (Link, LinkReceiver)) {
    let (dialed, accepted) = meet(a, b, &hello(a), &hello(b)).await;
    (dialed.unwrap(), accepted.unwrap())
}

/// Two nodes with a link between them that is read at both ends, and its first lane.
pub struct Nodes {
    pub prefill: Endpoint,
    pub decode: Endpoint,
    pub sender: Link,
    pub receiver: Link,
    /// What the sender says.
    pub messages: mpsc::UnboundedReceiver<Frame>,
}

impl Nodes {
    pub async fn new() -> Self {
        let world = World::new();
        let (prefill, decode) = (world.endpoint(Role::Prefill, "p1"), world.endpoint(Role::Decode, "d1"));
        let ((sender, mut sender_in), (receiver, mut receiver_in)) = pair(&prefill, &decode).await;
        let (heard, messages) = mpsc::unbounded_channel();
        tokio::spawn(async move { while sender_in.receive().await.is_some() {} });
        tokio::spawn(async move {
            while let Some(message) = receiver_in.receive().await {
                let _ = heard.send(message);
            }
        });
        Self { prefill, decode, sender, receiver, messages }
    }

    pub fn lane(&self) -> quinn::Connection {
        self.sender.lane().unwrap().quic
    }
}

/// Bytes that look like nothing in particular, the same for the same seed.
pub fn noise(seed: u64, len: usize) -> Vec<u8> {
    (0..len.div_ceil(8) as u64).flat_map(|i| millrace_types::sampling::mix(seed ^ i).to_le_bytes()).take(len).collect()
}

/// A UDP port that nobody else gets: it is outside the ranges of the system and of local clusters, and a TCP listener with its number
/// keeps other tests off it until this process ends.
pub fn quiet_port() -> u16 {
    let claim = |port: u16| {
        let lock = std::net::TcpListener::bind(("127.0.0.1", port)).ok()?;
        std::net::UdpSocket::bind(("127.0.0.1", port)).ok()?;
        std::mem::forget(lock);
        Some(port)
    };
    (16_000..16_384).find_map(claim).unwrap()
}

/// Waits for what is going to come.
pub async fn until(done: impl Fn() -> bool) {
    let wait = async {
        while !done() {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(60), wait).await.unwrap();
}
