//! Coordinators, and nodes that a test starts and stops one by one, each with its own flags.
//!
//! Nodes run in the rig's folder, so their flags can use relative paths. Every answer is compared with the first one to the same prompt.

use std::collections::BTreeMap;
use std::net::{Ipv4Addr, SocketAddr};
use std::path::{Path, PathBuf};
use std::sync::Mutex;

use millrace_e2e::http::{self, Header};
use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::process::{address, home};
use millrace_e2e::stream::{Answer, End, Events};
use millrace_e2e::testbed::{Testbed, peers, program};
use millrace_e2e::{WAIT_MAX, eventually, prompt, repository};
use millrace_types::message::Role;
use serde_json::{Value, json};

use super::cached;
use crate::fixtures::data;

const ANSWER_TOKENS: usize = 4;
const MOCK: Setup = Setup { model: "tiny-llama-mqa", dtype: "bf16", route: "auto", block_size: "16" };

pub struct Rig {
    /// Variables for the nodes that are started from now on.
    pub env: Vec<(&'static str, String)>,
    setup: Setup,
    nodes: BTreeMap<String, Node>,
    /// With their HTTP addresses.
    coordinators: Vec<(SocketAddr, Option<Process>)>,
    /// The index of the one that takes the requests.
    pub gateway: usize,
    first_answers: Mutex<BTreeMap<Vec<u32>, Vec<u32>>>,
    home: Ipv4Addr,
    bed: Testbed,
}

/// What all processes of a rig agree on.
pub struct Setup {
    /// A folder of `tests/data`.
    pub model: &'static str,
    pub dtype: &'static str,
    pub route: &'static str,
    pub block_size: &'static str,
}

struct Node {
    flags: String,
    health: SocketAddr,
    process: Option<Process>,
}

impl Rig {
    /// For nodes with the mock engine. A record on their disks takes 4 KiB.
    pub async fn mock() -> Self {
        Self::launch(MOCK, 1).await
    }

    pub async fn mock_with_gateways(count: usize) -> Self {
        Self::launch(MOCK, count).await
    }

    pub async fn new(setup: Setup) -> Self {
        Self::launch(setup, 1).await
    }

    async fn launch(setup: Setup, gateways: usize) -> Self {
        let bed = Testbed::new().await;
        let home = home();
        let addresses = Vec::from_iter((0..gateways).map(|_| address(home)));
        bed.cluster_file(&addresses).save(bed.dir()).unwrap();
        let coordinators = addresses.into_iter().map(|address| (address, None)).collect();
        let nodes = BTreeMap::new();
        let first_answers = Mutex::default();
        let mut rig = Self { env: Vec::new(), setup, nodes, coordinators, gateway: 0, first_answers, home, bed };
        for index in 0..gateways {
            rig.spawn_coordinator(index);
        }
        for (_, process) in &mut rig.coordinators {
            process.as_mut().unwrap().ready().await;
        }
        rig
    }

    pub fn path(&self, name: &str) -> PathBuf {
        self.bed.path(name)
    }

    /// Restarts the one that takes the requests.
    pub async fn restart_coordinator(&mut self) {
        self.coordinators[self.gateway].1.take().unwrap().stop("TERM").await.ok();
        self.spawn_coordinator(self.gateway).ready().await;
    }

    fn spawn_coordinator(&mut self, index: usize) -> &mut Process {
        let launch = self.bed.coordinator(self.with_model(Role::Coordinator), index + 1, self.coordinators[index].0);
        let launch = launch.flag("--peers", self.peers()).flag("--route", self.setup.route);
        self.coordinators[index].1.insert(self.bed.start(&format!("coordinator-{}", index + 1), launch).unwrap())
    }

    fn peers(&self) -> String {
        peers(self.coordinators.iter().map(|(address, _)| *address))
    }

    pub fn http(&self) -> SocketAddr {
        self.coordinators[self.gateway].0
    }

    /// Starts a node with these flags, which replace any that it had. Its name begins with its role.
    pub async fn add(&mut self, name: &str, flags: &str) {
        self.nodes.insert(name.into(), Node { flags: flags.into(), health: address(self.home), process: None });
        self.start(name).await;
    }

    /// Starts a stopped node, and waits until it takes requests.
    pub async fn start(&mut self, name: &str) {
        let role = if name.starts_with("prefill") { Role::Prefill } else { Role::Decode };
        let Node { flags, health, .. } = &self.nodes[name];
        let launch = self.bed.member(self.with_model(role), role, name).env(self.env.clone()).in_dir(self.bed.dir());
        let launch = launch.flag("--coordinators", self.peers()).words(&format!("--threads 1 --health {health} {flags}"));
        let mut process = self.bed.start(name, launch).unwrap();
        process.ready().await;
        self.until(&format!("nodes show {name}"), |node| node["pid"] == process.pid()).await;
        self.nodes.get_mut(name).unwrap().process = Some(process);
        self.uncordon(name).await;
    }

    /// Stops a node with SIGTERM, which must leave nothing unwritten.
    pub async fn stop(&mut self, name: &str) {
        let ended = self.nodes.get_mut(name).unwrap().process.take().unwrap().stop("TERM").await;
        assert!(ended.code == Some(0) && !ended.stderr.contains("unwritten KV blocks"), "{ended:?}");
    }

    pub async fn restart(&mut self, name: &str) {
        self.stop(name).await;
        self.start(name).await;
    }

    /// Cordons every other node, and waits until the KV index is current.
    pub async fn steer_to(&self, name: &str) {
        for other in self.nodes.keys().filter(|other| *other != name) {
            self.ctl(&format!("nodes cordon {other}")).await;
        }
        self.uncordon(name).await;
        self.until("cache verify", |found| found["nodes"].as_array().unwrap().iter().all(|node| node["names"] == "equal")).await;
    }

    async fn uncordon(&self, name: &str) {
        self.ctl(&format!("nodes uncordon {name}")).await;
        self.until(&format!("nodes show {name}"), |node| node["usable"] == true).await;
        self.until_metric(name, "ready", |ready| ready == 1).await;
    }

    /// Begins a request for so many tokens.
    pub fn stream(&self, tokens: &[u32], max_tokens: usize, key: Option<Header>) -> Events {
        Events::ask(self.http(), "/v1/completions", &body(tokens, max_tokens), key)
    }

    pub async fn ask(&self, tokens: &[u32]) -> Answer {
        self.ask_as(None, tokens).await
    }

    pub async fn ask_on(&self, node: &str, tokens: &[u32]) -> Answer {
        self.steer_to(node).await;
        self.ask(tokens).await
    }

    pub async fn ask_as(&self, key: Option<Header>, tokens: &[u32]) -> Answer {
        let answer = self.stream(tokens, ANSWER_TOKENS, key).collect(Answer::default()).await;
        assert_eq!(answer.end, End::Whole);
        let first = self.first_answers.lock().unwrap().entry(tokens.to_vec()).or_insert_with(|| answer.ids.clone()).clone();
        assert_eq!(answer.ids, first, "{}", answer.timings);
        answer
    }

    /// The answer to a prompt under a salt that no other request has.
    pub async fn ask_uncached(&self, tokens: &[u32]) -> Answer {
        let mut body = body(tokens, ANSWER_TOKENS);
        body["cache_salt"] = json!("uncached");
        let answer = Events::ask(self.http(), "/v1/completions", &body, None).collect(Answer::default()).await;
        assert_eq!(cached(&answer), 0);
        answer
    }

    /// Creates a tenant, and returns the header with its key.
    pub async fn tenant(&self, name: &str) -> Option<Header> {
        Some(http::bearer(self.ctl(&format!("tenants create {name} --allow-unauthenticated")).await["key"].as_str().unwrap()))
    }

    /// The JSON of a `millctl` command that must succeed.
    pub async fn ctl(&self, line: &str) -> Value {
        self.bed.millctl(line).words("-o json").run().await.json()
    }

    /// Runs a command until its JSON is as wanted, whatever its exit code.
    pub async fn until(&self, line: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(line, WAIT_MAX, async || {
            let ended = self.bed.millctl(line).words("-o json").run().await;
            serde_json::from_str(&ended.stdout).ok().filter(&holds).ok_or_else(|| format!("{ended:?}"))
        })
        .await
    }

    /// Waits until the text of `doctor`'s findings about storage is as wanted.
    pub async fn until_doctor(&self, holds: impl Fn(&str) -> bool) {
        self.until("doctor", |report| {
            let checks = report["checks"].as_array().unwrap().iter().filter(|check| check["name"] == "storage");
            holds(&checks.map(|check| check["detail"].as_str().unwrap()).collect::<Vec<_>>().join("\n"))
        })
        .await;
    }

    /// The sum of a node's series of `millrace_node_NAME` that have `label` in them.
    pub async fn metric(&self, node: &str, name: &str, label: &str) -> u64 {
        http::metric(self.nodes[node].health, &format!("millrace_node_{name}{{"), label).await.unwrap() as u64
    }

    pub async fn until_metric(&self, node: &str, name: &str, holds: impl Fn(u64) -> bool) {
        eventually(name, WAIT_MAX, async || {
            let value = self.metric(node, name, "").await;
            if holds(value) { Ok(()) } else { Err(value.to_string()) }
        })
        .await;
    }

    /// What a node has logged since its last start.
    pub fn log(&self, node: &str) -> String {
        self.nodes[node].process.as_ref().unwrap().log()
    }

    fn with_model(&self, role: Role) -> Launch {
        let launch = Launch::new(&program(role)).env([("MILLRACE_LOG", "info")]);
        let launch = launch.flag("--model", data(self.setup.model)).flag("--dtype", self.setup.dtype);
        let launch = launch.flag("--block-size", self.setup.block_size);
        launch.words(r#"--model-name m --hf-overrides {"max_position_embeddings":131072}"#)
    }
}

/// A prompt of which `cached_tokens` can be cached, if that is a whole number of blocks.
pub fn history(number: usize, cached_tokens: usize) -> Vec<u32> {
    prompt(number, cached_tokens + 1)
}

/// Compiles `NAME.c` of this folder into a library in `dir`, for `LD_PRELOAD`.
pub fn build_shim(name: &str, dir: &Path) -> PathBuf {
    let source = repository().join(format!("tests/e2e/tests/e2e/tiers/{name}.c"));
    let shim = dir.join(format!("{name}.so"));
    let built = std::process::Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&shim, &source]).arg("-ldl").status();
    assert!(built.unwrap().success());
    shim
}

fn body(tokens: &[u32], max_tokens: usize) -> Value {
    json!({
        "model": "m", "prompt": tokens, "max_tokens": max_tokens, "ignore_eos": true, "temperature": 0,
        "return_token_ids": true, "stream": true, "millrace_timings": true, "stream_options": {"include_usage": true},
    })
}
