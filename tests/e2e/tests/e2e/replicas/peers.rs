//! Real replicas of the coordinator and nothing else: the test plays nodes and operators, over links of its own.

use std::net::SocketAddr;
use std::time::Duration;

use millrace_checkpoint::Checkpoint;
use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::process::{address, home};
use millrace_e2e::testbed::{CLUSTER, Testbed, peers};
use millrace_e2e::{WAIT_MAX, eventually, tiny_model};
use millrace_net::endpoint::{Endpoint, EndpointConfig, Target};
use millrace_net::link::{Link, LinkReceiver};
use millrace_net::pki::Identity;
use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::layout::KvDtype;
use millrace_types::message::{BlockOp, Delta, Frame, Hello, Join, LinkPurpose, Load, ModelIdentity, NodeReport, Role};
use serde_json::{Value, json};

/// Replicas that a cluster begins with.
const FOUNDERS: usize = 3;

pub fn model() -> ModelIdentity {
    Checkpoint::open(&tiny_model()).unwrap().identity("tiny", KvDtype::F32, 16)
}

pub struct Cluster {
    /// Each replica's QUIC and HTTP address.
    pub addresses: Vec<SocketAddr>,
    pub replicas: Vec<Option<Process>>,
    pub bed: Testbed,
}

impl Cluster {
    pub async fn start() -> Self {
        let mut cluster = Self { bed: Testbed::new().await, addresses: Vec::new(), replicas: Vec::new() };
        let founders = [(); FOUNDERS].map(|()| cluster.plan_replica());
        cluster.bed.cluster_file(&cluster.addresses).save(cluster.bed.dir()).unwrap();
        for i in founders {
            cluster.launch(i).await;
        }
        cluster
    }

    /// An address for a replica that will join; gives its index.
    pub fn plan_replica(&mut self) -> usize {
        self.addresses.push(address(home()));
        self.replicas.push(None);
        self.addresses.len() - 1
    }

    /// Runs a replica that will not be taken for a member, to its end; gives what it says.
    pub async fn run_in_vain(&self, i: usize) -> String {
        let ended = self.command(i).run().await;
        assert_eq!(ended.code, Some(1), "{ended:?}");
        ended.stderr
    }

    pub fn command(&self, i: usize) -> Launch {
        let launch = Launch::new("coordinator").words("--model-name tiny --dtype f32").flag("--model", tiny_model());
        let launch = self.bed.coordinator(launch, i + 1, self.addresses[i]).flag("--peers", peers(&self.addresses[..FOUNDERS]));
        launch.args((i >= FOUNDERS).then_some("--join"))
    }

    pub async fn launch(&mut self, i: usize) {
        let process = self.bed.start(&format!("coordinator-{}", i + 1), self.command(i)).unwrap();
        let ready: Value = serde_json::from_str(&self.replicas[i].insert(process).ready().await).unwrap();
        assert_eq!(ready["http"], self.addresses[i].to_string());
    }

    pub fn endpoint(&self, role: Role, name: &str) -> Endpoint {
        let identity = Identity::load(&self.bed.certs(role, name)).unwrap();
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), identity, EndpointConfig::default()).unwrap()
    }

    /// Runs `millctl`; its JSON, or its exit code and what it complained about.
    pub async fn millctl(&self, args: &[&str]) -> Result<Value, (i32, String)> {
        let ended = self.bed.millctl("").args(args).words("-o json").run().await;
        if ended.code == Some(0) { Ok(ended.json()) } else { Err((ended.code.unwrap_or(-1), ended.stderr)) }
    }

    pub fn stop_all(&mut self) {
        self.replicas.fill_with(|| None);
    }
}

/// One of the test's own links.
pub struct Peer {
    pub link: Link,
    receiver: LinkReceiver,
}

impl Peer {
    /// Connects as a process that has not joined.
    pub async fn dial(endpoint: &Endpoint, addr: SocketAddr, instance: u128, model: Option<ModelIdentity>) -> Self {
        Self::greet(endpoint, addr, &hello(endpoint, instance, model)).await
    }

    pub async fn greet(endpoint: &Endpoint, addr: SocketAddr, hello: &Hello) -> Self {
        let target = Target { addr, role: Role::Coordinator, name: None };
        let (link, receiver) = Link::dial(endpoint, &target, hello).await.unwrap();
        Self { link, receiver }
    }

    /// The next message that answers something: what replicas tell nodes unasked is passed over.
    pub async fn recv(&mut self) -> Frame {
        let is_unasked = |frame: &Frame| {
            matches!(frame, Frame::Ping | Frame::Replicas(_) | Frame::Standby(_) | Frame::QueueReport(_))
                || matches!(frame, Frame::StoragePolicy(_) | Frame::Tenants(_) | Frame::TenantWeights(_) | Frame::Successor(..))
        };
        self.find(|frame| (!is_unasked(&frame)).then_some(frame)).await
    }

    pub async fn query(&mut self, query: Value) -> Value {
        self.ask(query).await.unwrap()
    }

    /// Asks until there is somebody to answer.
    pub async fn ask(&mut self, query: Value) -> Result<Value, String> {
        eventually("somebody answers", WAIT_MAX, async || match self.try_query(&query).await {
            Err(reason) if reason.starts_with("unavailable: ") => Err(reason),
            answer => Ok(answer),
        })
        .await
    }

    async fn try_query(&mut self, query: &Value) -> Result<Value, String> {
        self.link.send_frame(&Frame::Query { id: 1, json: query.to_string() }).unwrap();
        match self.recv().await {
            Frame::Answer { id: 1, result } => result
                .map(|text| serde_json::from_str(&text).unwrap())
                .map_err(|text| millrace_admin::Error::decode(&text).to_string()),
            other => panic!("{other:?}"),
        }
    }

    /// Changes the members, for an answer with the `wanted` fields; what is a matter of a moment is tried again. A change whose answer
    /// is lost may have been made: then another is refused.
    pub async fn members(&mut self, op: &str, fields: Value, wanted: Value) {
        let mut query = json!({"q": "members", "op": op});
        query.as_object_mut().unwrap().extend(fields.as_object().unwrap().clone());
        let passing = ["entries behind", "does not answer", "under way", "decide are alive", "nobody took", "unavailable: "];
        let mut lost = false;
        eventually("the members change", WAIT_MAX, async || match self.try_query(&query).await {
            Ok(answer) => {
                for (field, value) in wanted.as_object().unwrap() {
                    assert_eq!(answer[field], *value, "{query}: {answer}");
                }
                Ok(())
            }
            Err(reason) if passing.iter().any(|word| reason.contains(word)) => {
                lost |= reason.starts_with("unavailable: ");
                Err(format!("{query}: {reason}"))
            }
            Err(reason) => {
                assert!(lost, "{query}: {reason}");
                Ok(())
            }
        })
        .await;
    }

    /// The next message that is wanted; others are passed over.
    pub async fn find<T>(&mut self, wanted: impl Fn(Frame) -> Option<T>) -> T {
        let listen = async {
            while let Some(message) = self.receiver.receive().await {
                if let Some(found) = wanted(message) {
                    return found;
                }
            }
            panic!("link ended: {:?}", self.link.is_closed())
        };
        tokio::time::timeout(WAIT_MAX, listen).await.expect("in time")
    }

    /// Asks until the answer is as wanted.
    pub async fn until(&mut self, query: Value, wanted: impl Fn(&Value) -> bool) -> Value {
        eventually("the answer is as wanted", WAIT_MAX, async || {
            let answer = self.query(query.clone()).await;
            if wanted(&answer) { Ok(answer) } else { Err(format!("{answer:#}")) }
        })
        .await
    }

    /// Asks to join until there is a leader to decide; whoever is refused hears why, and whether to try again.
    pub async fn join(&mut self, join: &Join) -> Result<(NodeId, Epoch), (String, bool)> {
        eventually("there is a leader to decide", WAIT_MAX, async || {
            self.link.send_frame(&Frame::Join(join.clone())).unwrap();
            match self.recv().await {
                Frame::Joined { node, epoch } => Ok(Ok((node, epoch))),
                Frame::JoinRefused { reason, retry } => Ok(Err((reason, retry))),
                Frame::NotNow(reason) => Err(reason),
                other => panic!("{other:?}"),
            }
        })
        .await
    }
}

pub fn hello(endpoint: &Endpoint, instance: u128, model: Option<ModelIdentity>) -> Hello {
    Hello {
        cluster: CLUSTER.into(),
        name: endpoint.me().name.clone(),
        instance,
        node: NodeId(0),
        epoch: Epoch(0),
        model,
        purpose: LinkPurpose::Main,
    }
}

pub fn join(name: &str, role: Role, instance: u128, model: ModelIdentity) -> Join {
    Join { name: name.into(), role, address: "127.0.0.1:9".into(), instance, pid: 4242, model, slots: 64 }
}

/// Sends heartbeats over clones of the links until aborted.
pub fn beat(links: Vec<Link>, node: NodeId, epoch: Epoch) -> tokio::task::JoinHandle<()> {
    tokio::spawn(async move {
        let load = Load { free_blocks: 60, evictable_blocks: 1, total_blocks: 64, ..Load::default() };
        loop {
            for link in &links {
                let _ = link.send_frame(&Frame::NodeReport(NodeReport::new((node, epoch), Role::Decode, load)));
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
}

pub async fn operator(cluster: &Cluster, i: usize) -> Peer {
    let endpoint = cluster.endpoint(Role::Admin, &format!("operator-{i}"));
    Peer::dial(&endpoint, cluster.addresses[i], 99, None).await
}

pub fn delta(node: NodeId, epoch: Epoch, base_seq: u64, block: u8) -> Frame {
    let ops = vec![BlockOp::Stored(BlockHash([block; 16]))];
    Frame::Delta(Delta { node, epoch, base_seq, seq: base_seq + 1, ops })
}
