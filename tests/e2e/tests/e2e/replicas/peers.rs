//! Real replicas of the coordinator and nothing else: the test plays nodes and operators, over links of its own.

use std::io::{BufRead, BufReader};
use std::net::SocketAddr;
use std::process::{Child, Command, Stdio};
use std::time::Duration;

use coordinator::ctl::cluster_file::{self, ClusterFile, CoordinatorEntry};
use millrace_checkpoint::Checkpoint;
use millrace_core::ids::{BlockHash, Epoch, NodeId};
use millrace_core::layout::KvDtype;
use millrace_core::message::{BlockOp, Delta, Hello, Join, Load, Message, ModelIdentity, Role};
use millrace_e2e::process::{address, binary, home};
use millrace_e2e::{WAIT_MAX, eventually, tiny_model, turns};
use millrace_node::endpoint::{Endpoint, EndpointConfig, Target};
use millrace_node::link::{Link, LinkReceiver};
use millrace_node::pki::{Authority, Identity};
use serde_json::{Value, json};

pub const CLUSTER: &str = "test";
/// Replicas that a cluster begins with.
const FOUNDERS: usize = 3;

pub fn model() -> ModelIdentity {
    Checkpoint::open(&tiny_model()).unwrap().identity("tiny", KvDtype::F32, 16)
}

/// A process that does not outlive the test.
pub struct Replica {
    pub child: Child,
    pub ready: Value,
}

impl Drop for Replica {
    fn drop(&mut self) {
        let _ = self.child.kill();
        let _ = self.child.wait();
    }
}

pub struct Cluster {
    pub dir: tempfile::TempDir,
    authority: Authority,
    pub addresses: Vec<SocketAddr>,
    pub replicas: Vec<Option<Replica>>,
    _turn: turns::Turn,
}

impl Cluster {
    pub async fn start() -> Self {
        let _turn = turns::shared().await;
        let dir = tempfile::tempdir().unwrap();
        let authority = Authority::create(&dir.path().join("ca"), CLUSTER).unwrap();
        let home = home();
        let addresses = (0..FOUNDERS).map(|_| address(home)).collect();
        let mut cluster = Self { dir, authority, addresses, replicas: Vec::new(), _turn };
        for i in 0..FOUNDERS {
            cluster.issue(i);
            let replica = cluster.launch(i);
            cluster.replicas.push(Some(replica));
        }
        cluster
    }

    fn issue(&self, i: usize) {
        let name = format!("coordinator-{}", i + 1);
        self.authority.issue(Role::Coordinator, &name, &self.dir.path().join(&name)).unwrap();
    }

    /// An address for a replica that will join; gives its index.
    pub fn plan_replica(&mut self) -> usize {
        self.addresses.push(address(home()));
        self.replicas.push(None);
        self.issue(self.addresses.len() - 1);
        self.addresses.len() - 1
    }

    /// Runs a replica that will not be taken for a member, to its end; gives what it says.
    pub fn run_in_vain(&self, i: usize) -> String {
        let out = self.command(i).stderr(Stdio::piped()).output().unwrap();
        let said = String::from_utf8_lossy(&out.stderr).into_owned();
        assert_eq!(out.status.code(), Some(1), "{said}");
        said
    }

    pub fn command(&self, i: usize) -> Command {
        let name = format!("coordinator-{}", i + 1);
        let founders = self.addresses.iter().enumerate().take(FOUNDERS);
        let peers: Vec<String> = founders.map(|(i, a)| format!("{}={a}", i + 1)).collect();
        let mut command = Command::new(binary("coordinator"));
        command
            .args((i >= FOUNDERS).then_some("--join"))
            .args(["--id", &(i + 1).to_string(), "--name", &name, "--peers", &peers.join(",")])
            .args(["--listen", &self.addresses[i].to_string(), "--cluster", CLUSTER, "--model-name", "tiny", "--dtype", "f32"])
            .arg("--dir")
            .arg(self.dir.path().join(format!("log-{}", i + 1)))
            .arg("--certs")
            .arg(self.dir.path().join(&name))
            .arg("--model")
            .arg(tiny_model())
            .stdin(Stdio::null())
            .stdout(Stdio::piped());
        command
    }

    pub fn launch(&self, i: usize) -> Replica {
        let mut child = self.command(i).spawn().unwrap();
        let mut line = String::new();
        BufReader::new(child.stdout.take().unwrap()).read_line(&mut line).unwrap();
        let ready = line.strip_prefix("ready ").unwrap_or_else(|| panic!("first line {line:?}"));
        Replica { ready: serde_json::from_str(ready).unwrap(), child }
    }

    pub fn endpoint(&self, role: Role, name: &str) -> Endpoint {
        let certs = self.dir.path().join(format!("{}-{name}", role.as_str()));
        self.authority.issue(role, name, &certs).unwrap();
        Endpoint::bind("127.0.0.1:0".parse().unwrap(), Identity::load(&certs).unwrap(), EndpointConfig::default()).unwrap()
    }

    /// Writes down what `millctl` needs to find the cluster.
    pub fn write_cluster_file(&self) {
        self.authority.issue(Role::Admin, "admin", &self.dir.path().join("admin")).unwrap();
        let entry = |i: usize| CoordinatorEntry::new(i as u64 + 1, format!("coordinator-{}", i + 1), self.addresses[i]);
        let file = ClusterFile {
            version: cluster_file::VERSION,
            cluster: CLUSTER.into(),
            model: tiny_model(),
            http: None,
            certs: "ca".into(),
            admin_certs: "admin".into(),
            pid: None,
            coordinators: (0..FOUNDERS).map(entry).collect(),
            nodes: Vec::new(),
        };
        file.save(self.dir.path()).unwrap();
    }

    /// Runs `millctl`; its JSON, or its exit code and what it complained about.
    pub fn millctl(&self, args: &[&str]) -> Result<Value, (i32, String)> {
        let mut command = Command::new(binary("millctl"));
        let output = command.args(args).args(["-o", "json"]).env("MILLRACE_DIR", self.dir.path()).output().unwrap();
        match output.status.code() {
            Some(0) => Ok(serde_json::from_slice(&output.stdout).unwrap()),
            code => Err((code.unwrap_or(-1), String::from_utf8_lossy(&output.stderr).into_owned())),
        }
    }

    pub fn stop_all(&mut self) {
        self.replicas.iter_mut().for_each(|replica| *replica = None);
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
    pub async fn recv(&mut self) -> Message {
        self.find(|message| (!matches!(message, Message::Ping | Message::Replicas(_))).then_some(message)).await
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
        self.link.send(&Message::Query { id: 1, json: query.to_string() }).unwrap();
        match self.recv().await {
            Message::Answer { id: 1, result } => result.map(|text| serde_json::from_str(&text).unwrap()),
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
    pub async fn find<T>(&mut self, wanted: impl Fn(Message) -> Option<T>) -> T {
        let listen = async {
            while let Some(message) = self.receiver.recv().await {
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
            self.link.send(&Message::Join(join.clone())).unwrap();
            match self.recv().await {
                Message::Joined { node, epoch } => Ok(Ok((node, epoch))),
                Message::JoinRefused { reason, retry } => Ok(Err((reason, retry))),
                Message::NotNow(reason) => Err(reason),
                other => panic!("{other:?}"),
            }
        })
        .await
    }
}

pub fn hello(endpoint: &Endpoint, instance: u128, model: Option<ModelIdentity>) -> Hello {
    Hello { cluster: CLUSTER.into(), name: endpoint.me().name.clone(), instance, node: NodeId(0), epoch: Epoch(0), model }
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
                let _ = link.send(&Message::Heartbeat { node, epoch, load });
            }
            tokio::time::sleep(Duration::from_millis(100)).await;
        }
    })
}

pub async fn operator(cluster: &Cluster, i: usize) -> Peer {
    let endpoint = cluster.endpoint(Role::Admin, &format!("operator-{i}"));
    Peer::dial(&endpoint, cluster.addresses[i], 99, None).await
}

pub fn delta(node: NodeId, epoch: Epoch, base_seq: u64, block: u8) -> Message {
    let ops = vec![BlockOp::Stored(BlockHash([block; 16]))];
    Message::Delta(Delta { node, epoch, base_seq, seq: base_seq + 1, ops })
}
