//! A local cluster, started as an operator starts it, and looked at as an operator looks at it.

use std::collections::BTreeSet;
use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::time::{Duration, Instant};

use millctl::cluster_file::ClusterFile;
use millrace_admin::members::Member;
use millrace_admin::nodes::Node;
use millrace_admin::status::Status;
use serde_json::Value;

use crate::launch::{Launch, Process, tail};
use crate::process::{self, Ended};
use crate::testbed::Testbed;
use crate::{WAIT_MAX, eventually, turns};

/// The largest weights of a tiny model. The smallest real model has 90 MB.
const TINY_BYTES_MAX: u64 = 32 << 20;

/// What to start.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Directory or GGUF file.
    pub model: PathBuf,
    /// Replicas of the coordinator.
    pub coordinators: u32,
    /// Prefill nodes.
    pub prefill: u32,
    /// Decode nodes.
    pub decode: u32,
    /// Blocks of each node's pool; 0 leaves its size to other flags.
    pub kv_blocks: u32,
    /// How requests are placed: a word of `--route`.
    pub route: &'static str,
    /// What KV is cached as, a word of `--kv-dtype`; as the activations if absent.
    pub kv_dtype: Option<&'static str>,
    /// Instead of the model: checksums, with this delay for each token.
    pub checksum_us: Option<u64>,
    /// Whether a process that dies is started again.
    pub restart: bool,
    /// Variables for all processes, beside the test's own.
    pub env: Vec<(String, String)>,
}

impl Plan {
    /// Seven processes that compute `model` in f32.
    #[must_use]
    pub fn of(model: PathBuf) -> Self {
        Self {
            model,
            coordinators: 3,
            prefill: 2,
            decode: 2,
            kv_blocks: 512,
            route: "auto",
            kv_dtype: None,
            checksum_us: None,
            restart: true,
            env: Vec::new(),
        }
    }

    /// Seven processes with the checksum engine over the tiny model's shape.
    #[must_use]
    pub fn checksum(token_us: u64) -> Self {
        Self { checksum_us: Some(token_us), ..Self::of(crate::tiny_model()) }
    }

    fn launch(&self, more: &[String]) -> Launch {
        let Self { coordinators, prefill, decode, route, .. } = self;
        // Other tests' clusters run on these cores too, so the nodes do not each take all of them.
        let (nodes, cores) = ((prefill + decode) as usize, std::thread::available_parallelism().map_or(1, usize::from));
        let sets_threads = more.iter().any(|word| ["--threads", "-parallel", "-tp", "-pp"].iter().any(|flag| word.contains(flag)));
        Launch::new("millctl")
            .words("local up --http 127.0.0.1:0 --dtype f32")
            .words(&format!("--coordinators {coordinators} --prefill {prefill} --decode {decode} --route {route}"))
            .flag("--model", &self.model)
            .args((self.kv_blocks > 0).then(|| format!("--kv-blocks={}", self.kv_blocks)))
            .args(self.kv_dtype.map(|word| format!("--kv-dtype={word}")))
            .args(self.checksum_us.map(|us| format!("--checksum-engine={us}")))
            .args((!self.restart).then_some("--no-restart"))
            .args((nodes > 1 && !sets_threads).then(|| format!("--threads={}", (cores / nodes).max(1))))
            .args(more)
    }
}

/// Whether a model file or directory is small enough to share the machine. Tests copy tiny models, so the location does not tell.
fn is_tiny(model: &Path) -> bool {
    let files = match std::fs::read_dir(model) {
        Ok(entries) => entries.flatten().map(|entry| entry.path()).collect(),
        Err(_) => vec![model.to_owned()],
    };
    let bytes: std::io::Result<u64> = files.iter().map(|file| Ok(file.metadata()?.len())).sum();
    bytes.is_ok_and(|bytes| bytes <= TINY_BYTES_MAX)
}

/// Where the own gateway of a replica listens.
#[must_use]
pub fn gateway(member: &Member) -> Option<SocketAddr> {
    member.http.as_ref()?.parse().ok()
}

/// Whether a cluster has a leader, and so many replicas and nodes that are all there and usable, and no request holds a block.
#[must_use]
pub fn rests(status: &Status, replicas: usize, nodes: usize) -> bool {
    let there = status.members.iter().filter(|member| member.reachable).count();
    let idle = |node: &&Node| node.usable && node.running == 0 && node.blocks.in_use == Some(0);
    let idle = status.nodes.iter().filter(idle).count();
    status.quorum && status.leader.is_some() && status.nodes.len() == nodes && (there, idle) == (replicas, nodes)
}

/// A status in which every gateway can use every node. `Node::usable` is only the view of the replica that answered.
pub(crate) fn usable_everywhere(status: Value) -> Result<Status, String> {
    let is_refused = |node: &Value| node["unusable_at"].as_array().is_some_and(|gateways| !gateways.is_empty());
    if status["nodes"].as_array().is_some_and(|nodes| nodes.iter().any(is_refused)) {
        return Err(status.to_string());
    }
    serde_json::from_value(status).map_err(|e| e.to_string())
}

/// Who lives: name, process and, of a node, its epoch.
#[must_use]
pub fn lives(status: &Status) -> BTreeSet<(String, Option<u32>, Option<u64>)> {
    let nodes = status.nodes.iter().map(|node| (node.name.clone(), Some(node.pid), Some(node.epoch)));
    status.members.iter().map(|member| (member.name.clone(), member.pid, None)).chain(nodes).collect()
}

/// A running cluster. It is stopped when dropped.
#[derive(Debug)]
pub struct Cluster {
    /// Where clients talk to it.
    pub http: SocketAddr,
    /// The public name of what it serves.
    pub model: String,
    plan: Plan,
    more: Vec<String>,
    up: Process,
    bed: Testbed,
}

impl Cluster {
    /// Starts a cluster, when it is this test's turn.
    ///
    /// # Panics
    /// When it does not serve in time.
    pub async fn start(plan: Plan) -> Self {
        Self::start_with(plan, &[]).await
    }

    /// [`Self::start`] with more flags for `millctl local up`.
    pub async fn start_with(plan: Plan, more: &[&str]) -> Self {
        let _turn = if is_tiny(&plan.model) { turns::shared().await } else { turns::busy().await };
        let (bed, more) = (Testbed::new().await, Vec::from_iter(more.iter().map(ToString::to_string)));
        let (up, http) = (Self::spawn(&plan, &more, &bed), SocketAddr::from(([127, 0, 0, 1], 0)));
        let mut cluster = Self { http, model: String::new(), plan, more, up, bed };
        cluster.serves().await;
        cluster
    }

    /// Stops every process and starts the cluster again in its folder.
    ///
    /// # Panics
    /// When it does not stop or serve in time.
    pub async fn restart(&mut self) {
        self.up.stop("TERM").await;
        self.up = Self::spawn(&self.plan, &self.more, &self.bed);
        self.serves().await;
    }

    fn spawn(plan: &Plan, more: &[String], bed: &Testbed) -> Process {
        // A cluster notes that it runs: keep that away from the user's own.
        let launch = plan.launch(more).flag("--dir", bed.path("cluster")).env([("XDG_STATE_HOME", bed.path("state"))]);
        bed.start("millctl", launch.env(plan.env.clone())).expect("millctl runs")
    }

    async fn serves(&mut self) {
        let url = self.up.ready().await;
        self.http = url.trim_start_matches("http://").trim_end_matches('/').parse().unwrap_or_else(|e| panic!("{url:?}: {e}"));
        let models = crate::http::send(self.http, "GET", "/v1/models", "").await.expect("it serves").ok();
        self.model = models["data"][0]["id"].as_str().expect("a model has a name").to_owned();
    }

    /// The cluster's folder.
    #[must_use]
    pub fn dir(&self) -> PathBuf {
        self.bed.path("cluster")
    }

    /// A folder that goes away with the cluster.
    #[must_use]
    pub fn scratch(&self) -> &Path {
        self.bed.dir()
    }

    /// What the cluster wrote down about itself.
    ///
    /// # Panics
    /// When it did not.
    #[must_use]
    pub fn file(&self) -> ClusterFile {
        ClusterFile::load(&self.dir()).expect("a cluster writes it")
    }

    /// Runs `millctl` on this cluster; `--dir` is added.
    pub async fn millctl(&self, args: &[&str]) -> Ended {
        Launch::new("millctl").args(args).flag("--dir", self.dir()).run().await
    }

    /// Runs the words of `line` as [`Cluster::millctl`] does, and reads the JSON.
    ///
    /// # Panics
    /// When it fails.
    pub async fn ctl(&self, line: &str) -> Value {
        self.millctl(&line.split_whitespace().chain(["-o", "json"]).collect::<Vec<_>>()).await.json()
    }

    /// Runs [`Cluster::ctl`] until its JSON is as wanted, and returns that.
    pub async fn until(&self, line: &str, holds: impl Fn(&Value) -> bool) -> Value {
        eventually(line, WAIT_MAX, async || {
            let found = self.ctl(line).await;
            if holds(&found) { Ok(found) } else { Err(found.to_string()) }
        })
        .await
    }

    /// Creates a tenant, and returns its API key. Requests without a key stay the default tenant's.
    pub async fn tenant(&self, name_and_flags: &str) -> String {
        self.ctl(&format!("tenants create {name_and_flags} --allow-unauthenticated")).await["key"]
            .as_str()
            .expect("a tenant has a key")
            .into()
    }

    /// Environment variables that keep what `millctl` writes for a user below [`Cluster::scratch`].
    #[must_use]
    pub fn user(&self) -> Vec<(String, String)> {
        let below = |name: &str| self.scratch().join(name).display().to_string();
        vec![("XDG_STATE_HOME".into(), below("state")), ("XDG_CONFIG_HOME".into(), below("config"))]
    }

    /// What an operator sees.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn status(&self) -> Result<Status, String> {
        serde_json::from_value(self.status_json().await?).map_err(|e| e.to_string())
    }

    async fn status_json(&self) -> Result<Value, String> {
        let ended = self.millctl(&["cluster", "status", "-o", "json"]).await;
        serde_json::from_str(&ended.stdout).map_err(|e| format!("{e}: {ended:?}"))
    }

    /// Waits until a process other than `former` has the name, and lives: a replica that is behind tells of one that is gone.
    pub async fn pid(&self, name: &str, former: Option<u32>) -> u32 {
        eventually("a process has the name", WAIT_MAX, async || {
            let status = self.status().await?;
            let node = status.nodes.iter().find(|node| node.name == name).map(|node| node.pid);
            let member = status.members.iter().find(|member| member.name == name && member.reachable);
            let pid = node.or(member.and_then(|member| member.pid));
            let pid = pid.filter(|pid| Some(*pid) != former && process::lives(*pid));
            pid.ok_or_else(|| format!("{name} has none after {former:?}"))
        })
        .await
    }

    /// Waits until all processes of the plan are there and usable, and no request holds a block.
    pub async fn rests(&self) -> Status {
        eventually("the cluster rests, whole", WAIT_MAX, async || {
            let status = usable_everywhere(self.status_json().await?)?;
            let plan = &self.plan;
            if rests(&status, plan.coordinators as usize, (plan.prefill + plan.decode) as usize) {
                Ok(status)
            } else {
                Err(format!("{status:?}"))
            }
        })
        .await
    }

    /// The end of what the cluster's processes wrote to their logs.
    #[must_use]
    pub fn log_tail(&self) -> String {
        let logs = std::fs::read_dir(self.dir().join("logs")).into_iter().flatten().flatten().map(|entry| entry.path());
        [self.bed.path("millctl.log")].into_iter().chain(logs).map(|log| tail(&log)).collect()
    }

    /// The number of a process that has ended may be another test's by now.
    fn has_process(&self, pid: u32) -> bool {
        let words = std::fs::read_to_string(format!("/proc/{pid}/cmdline")).unwrap_or_default();
        self.scratch().file_name().is_some_and(|folder| words.contains(&*folder.to_string_lossy()))
    }
}

impl Drop for Cluster {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprintln!("{}", self.log_tail());
        }
        // `millctl` goes first, or it would start the others again.
        let others: Vec<u32> = ClusterFile::load(&self.dir()).map(|file| file.pids().collect()).unwrap_or_default();
        let others = others.into_iter().filter(|pid| self.has_process(*pid));
        let pids: Vec<u32> = [self.up.pid()].into_iter().chain(others).filter(|pid| process::signal("KILL", *pid)).collect();
        let started = Instant::now();
        while pids.iter().any(|pid| process::lives(*pid)) && started.elapsed() < WAIT_MAX {
            std::thread::sleep(Duration::from_millis(2));
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_model_is_tiny_by_its_size_wherever_it_is() {
        let copy = tempfile::tempdir().expect("a folder");
        let weights = copy.path().join("model.safetensors");
        std::fs::copy(crate::tiny_model().join("model.safetensors"), &weights).expect("the fixture exists");
        assert!(is_tiny(copy.path()) && is_tiny(&weights));
        std::os::unix::fs::symlink(crate::real_model(), copy.path().join("real.gguf")).expect("a link");
        assert!(!is_tiny(copy.path()) && !is_tiny(&crate::real_model()));
    }
}
