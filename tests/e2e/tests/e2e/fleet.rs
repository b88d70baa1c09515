//! Coordinators and nodes that each get their own model flags, behind the failover proxy.

use std::collections::BTreeMap;
use std::net::SocketAddr;
use std::path::PathBuf;

use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::process::{Ended, address, binary, home};
use millrace_e2e::testbed::{CLUSTER, Testbed, peers, program};
use millrace_e2e::{WAIT_MAX, eventually, http};
use millrace_proxy::Gateway;
use millrace_types::message::Role;
use serde_json::Value;
use tokio::process::Command;
use tokio::sync::watch;

pub struct Fleet {
    /// Each coordinator's QUIC and HTTP address.
    pub gateways: Vec<SocketAddr>,
    pub proxy: SocketAddr,
    /// The command that nodes are started through, if any.
    pub launcher: Vec<String>,
    processes: BTreeMap<String, Process>,
    pub bed: Testbed,
    _listed: watch::Sender<Vec<Gateway>>,
}

impl Fleet {
    /// Starts only the proxy.
    pub async fn new(coordinators: usize) -> Self {
        Self::at(coordinators, home()).await
    }

    /// The same with the coordinators at this address.
    pub async fn at(coordinators: usize, home: std::net::Ipv4Addr) -> Self {
        let mut bed = Testbed::new().await;
        let gateways: Vec<_> = (0..coordinators).map(|_| address(home)).collect();
        let file = bed.cluster_file(&gateways);
        file.save(bed.dir()).unwrap();
        // The proxy tries leaders last and in order, so a test knows which gateway it asks first.
        let listed =
            file.coordinators.into_iter().map(|one| Gateway { name: one.name, address: one.quic, ready: true, leader: true });
        let (_listed, list) = watch::channel(listed.collect());
        Self { gateways, proxy: bed.proxy(list).await, launcher: Vec::new(), processes: BTreeMap::new(), bed, _listed }
    }

    /// Starts the proxy and one coordinator, which serves the models with these names and paths.
    pub async fn serving<'a>(models: impl IntoIterator<Item = (&'a str, PathBuf)>, flags: &[&str]) -> Self {
        let mut fleet = Self::new(1).await;
        let served: Vec<String> = models.into_iter().map(|(name, path)| format!("--serve={name}={}", path.display())).collect();
        fleet.coordinator(1, &served.iter().map(String::as_str).chain(flags.iter().copied()).collect::<Vec<_>>()).await;
        fleet
    }

    /// Starts a coordinator, after stopping the one that runs under its number.
    pub async fn coordinator(&mut self, id: usize, flags: &[&str]) {
        let name = format!("coordinator-{id}");
        if self.processes.contains_key(&name) {
            self.stop(&name, "TERM").await;
        }
        let route = (!flags.iter().any(|flag| flag.starts_with("--route"))).then_some("--route=split");
        let launch = self.bed.coordinator(Launch::new("coordinator"), id, self.gateways[id - 1]);
        self.spawn(&name, launch.flag("--peers", peers(&self.gateways)).words("--drain-seconds 60").args(route).args(flags));
    }

    /// Starts a node whose name begins with its role. `--name=` among the flags gives it another in the cluster.
    pub fn node(&mut self, name: &str, (model, path): (&str, &str), flags: &[&str]) {
        let role = Role::parse(name.split('-').next().unwrap()).unwrap();
        let words = [&self.launcher[..], &[binary(&program(role)).display().to_string()]].concat();
        let launch = Launch::from(Command::new(&words[0]))
            .args(&words[1..])
            .args((!flags.iter().any(|flag| flag.starts_with("--name="))).then(|| format!("--name={name}")))
            .flag("--certs", self.bed.certs(role, name))
            .words(&format!("--cluster {CLUSTER} --coordinators {} --threads 1 --kv-blocks 128", peers(&self.gateways)));
        self.spawn(name, launch.args(["--model-name", model, "--model", path]).args(flags));
    }

    /// Has the process `name` use the certificate of `node`, which must have been started.
    pub fn share_certificate(&self, node: &str, name: &str) {
        let link = self.bed.path("certs").join(name);
        if !link.exists() {
            std::os::unix::fs::symlink(node, link).unwrap();
        }
    }

    pub fn pid(&self, name: &str) -> u32 {
        self.processes[name].pid()
    }

    fn spawn(&mut self, name: &str, launch: Launch) {
        self.processes.insert(name.into(), self.bed.start(name, launch.words("--dtype f32")).unwrap());
    }

    pub async fn stop(&mut self, name: &str, signal: &str) {
        self.processes.remove(name).unwrap().stop(signal).await;
    }

    /// Waits until a process has exited.
    pub async fn exit(&mut self, name: &str) -> Ended {
        self.processes.remove(name).unwrap().exit().await
    }

    /// Waits until the lines of a coordinator's metric that contain `label` add up to `value`. No process may exit meanwhile.
    pub async fn metric(&mut self, id: usize, (metric, label): (&str, &str), value: u8) {
        eventually(&format!("{metric} {label} is {value} at coordinator-{id}"), WAIT_MAX, async || {
            self.processes.iter_mut().for_each(|(name, process)| assert_eq!(process.status(), None, "{name} exited"));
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
        self.bed.millctl(line).run().await
    }

    pub async fn json(&self, line: &str) -> Value {
        self.millctl(&format!("{line} -o json")).await.json()
    }
}
