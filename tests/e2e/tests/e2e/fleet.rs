//! Coordinators and nodes that each get their own model flags, behind the failover proxy.

use std::collections::BTreeMap;
use std::fs::{self, File};
use std::net::SocketAddr;
use std::process::Stdio;

use coordinator::ctl::cluster_file::{ClusterFile, CoordinatorEntry, VERSION};
use coordinator::ctl::front::{self, Gateway};
use millrace_core::message::Role;
use millrace_e2e::process::{self, Ended, binary, home};
use millrace_e2e::{WAIT_MAX, eventually, http, turns};
use millrace_node::pki::Authority;
use serde_json::Value;
use tempfile::TempDir;
use tokio::net::TcpListener;
use tokio::process::{Child, Command};
use tokio::sync::watch;
use tokio::time::timeout;

pub struct Fleet {
    /// Each coordinator's QUIC and HTTP address.
    pub gateways: Vec<SocketAddr>,
    pub proxy: SocketAddr,
    /// The command that nodes are started through, if any.
    pub launcher: Vec<String>,
    processes: BTreeMap<String, Child>,
    authority: Authority,
    pub dir: TempDir,
    _listed: watch::Sender<Vec<Gateway>>,
    _turn: turns::Turn,
}

impl Fleet {
    /// Starts only the proxy.
    pub async fn new(coordinators: usize) -> Self {
        Self::at(coordinators, home()).await
    }

    /// The same with the coordinators at this address.
    pub async fn at(coordinators: usize, home: std::net::Ipv4Addr) -> Self {
        let (_turn, dir) = (turns::shared().await, tempfile::tempdir().unwrap());
        let gateways: Vec<_> = (0..coordinators).map(|_| process::address(home)).collect();
        let (certs, admin_certs) = (dir.path().join("certs"), dir.path().join("certs/admin"));
        let authority = Authority::create(&certs, "local").unwrap();
        authority.issue(Role::Admin, "admin", &admin_certs).unwrap();
        let named = || (1..).zip(&gateways).map(|(id, address)| (id, format!("coordinator-{id}"), *address));
        let coordinators = named().map(|(id, name, address)| CoordinatorEntry::new(id, name, address)).collect();
        let (cluster, model) = ("local".into(), "unused".into());
        let file = ClusterFile {
            version: VERSION,
            cluster,
            model,
            http: None,
            certs,
            admin_certs,
            pid: None,
            coordinators,
            nodes: vec![],
        };
        file.save(dir.path()).unwrap();
        // The proxy tries leaders last and in order, so a test knows which gateway it asks first.
        let (_listed, list) =
            watch::channel(named().map(|(_, name, address)| Gateway { name, address, ready: true, leader: true }).collect());
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        let proxy = listener.local_addr().unwrap();
        tokio::spawn(front::serve(listener, list, std::future::pending()));
        Self { gateways, proxy, launcher: Vec::new(), processes: BTreeMap::new(), authority, dir, _listed, _turn }
    }

    /// Starts a coordinator, after stopping the one that runs under its number.
    pub async fn coordinator(&mut self, id: usize, flags: &[&str]) {
        let (name, address) = (format!("coordinator-{id}"), self.gateways[id - 1].to_string());
        if self.processes.contains_key(&name) {
            self.stop(&name, "TERM").await;
        }
        let mut command = Command::new(binary("coordinator"));
        command.args(["--id", &id.to_string(), "--peers", &self.peers(), "--listen", &address, "--http", &address]);
        command.args((!flags.iter().any(|flag| flag.starts_with("--route"))).then_some("--route=split"));
        command.args(["--drain-seconds", "60", "--dir"]).arg(self.dir.path().join(&name)).args(flags);
        self.spawn(Role::Coordinator, &name, command);
    }

    /// Starts a node whose name begins with its role.
    pub fn node(&mut self, name: &str, (model, path): (&str, &str), flags: &[&str]) {
        let role = name.split('-').next().unwrap();
        let program = binary(&format!("{role}-node")).display().to_string();
        let mut words = self.launcher.iter().chain([&program]);
        let mut command = Command::new(words.next().unwrap());
        command.args(words).args(["--coordinators", &self.peers(), "--threads", "1", "--kv-blocks", "128"]);
        command.args(["--model-name", model, "--model", path]).args(flags);
        self.spawn(Role::parse(role).unwrap(), name, command);
    }

    /// Has the process `name` use the certificate of `node`, which must have been started.
    pub fn share_certificate(&self, node: &str, name: &str) {
        let link = self.dir.path().join("certs").join(name);
        if !link.exists() {
            std::os::unix::fs::symlink(node, link).unwrap();
        }
    }

    pub fn pid(&self, name: &str) -> u32 {
        self.processes[name].id().unwrap()
    }

    fn spawn(&mut self, role: Role, name: &str, mut command: Command) {
        let certs = self.dir.path().join("certs").join(name);
        if !certs.exists() {
            self.authority.issue(role, name, &certs).unwrap();
        }
        let log = File::options().create(true).append(true).open(self.dir.path().join(format!("{name}.log"))).unwrap();
        if !command.as_std().get_args().any(|flag| flag.to_string_lossy().starts_with("--name=")) {
            command.args(["--name", name]);
        }
        command.args(["--cluster", "local", "--dtype", "f32", "--exit-with-parent", "--certs"]).arg(certs);
        command.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(log).kill_on_drop(true);
        self.processes.insert(name.into(), command.spawn().unwrap());
    }

    fn peers(&self) -> String {
        (1..).zip(&self.gateways).map(|(id, address)| format!("{id}={address}")).collect::<Vec<_>>().join(",")
    }

    fn log(&self, name: &str) -> String {
        fs::read_to_string(self.dir.path().join(format!("{name}.log"))).unwrap()
    }

    pub async fn stop(&mut self, name: &str, signal: &str) {
        assert!(process::signal(signal, self.processes[name].id().unwrap()));
        self.exit(name).await;
    }

    /// Waits until a process has exited.
    pub async fn exit(&mut self, name: &str) -> Ended {
        let mut child = self.processes.remove(name).unwrap();
        // `wait` would close it, which stops the process.
        let _stdin = child.stdin.take();
        let code = timeout(WAIT_MAX, child.wait()).await.unwrap().unwrap().code();
        Ended { code, stdout: String::new(), stderr: self.log(name) }
    }

    /// Waits until the lines of a coordinator's metric that contain `label` add up to `value`. No process may exit meanwhile.
    pub async fn metric(&mut self, id: usize, (metric, label): (&str, &str), value: u8) {
        eventually(&format!("{metric} {label} is {value} at coordinator-{id}"), WAIT_MAX, async || {
            self.processes.iter_mut().for_each(|(name, child)| assert_eq!(child.try_wait().unwrap(), None, "{name} exited"));
            let found = http::metric(self.gateways[id - 1], metric, label).await?;
            if found == f64::from(value) { Ok(()) } else { Err(found.to_string()) }
        })
        .await;
    }

    pub async fn usable(&mut self, id: usize, model: &str, nodes: u8) {
        self.metric(id, ("millrace_model_usable_nodes", &format!("model={model:?}")), nodes).await;
    }

    /// Waits until a coordinator hears a member's heartbeats.
    pub async fn hears(&mut self, id: usize, node: &str) {
        self.metric(id, ("millrace_node_blocks", &format!("node={node:?}")), 128).await;
    }

    pub async fn millctl(&self, line: &str) -> Ended {
        let args: Vec<&str> = line.split(' ').chain(["--dir", self.dir.path().to_str().unwrap()]).collect();
        process::run("millctl", &args, WAIT_MAX).await
    }

    pub async fn json(&self, line: &str) -> Value {
        let ended = self.millctl(&format!("{line} -o json")).await;
        assert_eq!(ended.code, Some(0), "{line}: {ended:?}");
        serde_json::from_str(&ended.stdout).unwrap()
    }
}

impl Drop for Fleet {
    fn drop(&mut self) {
        if std::thread::panicking() {
            for name in self.processes.keys() {
                let log = self.log(name);
                let lines: Vec<&str> = log.lines().collect();
                eprintln!("--- {name}\n{}", lines[lines.len().saturating_sub(15)..].join("\n"));
            }
        }
    }
}
