//! A cluster whose processes are started one by one, each behind a relay, so that a test can follow what each says, do to each what
//! it wants and start it again. `millctl local up` keeps its processes alive by itself; here nobody comes back unasked.

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::ExitStatus;
use std::time::Duration;

use millctl::ask::Asker;
use millctl::cluster_file::{ClusterFile, NodeEntry};
use millrace_admin::status::Status;
use millrace_proxy::Gateway;
use millrace_types::message::Role;
use tokio::process::Command;
use tokio::sync::{broadcast, watch};
use tokio::time::timeout;

use crate::cluster::{self};
use crate::launch::{Launch, Process};
use crate::process::{self, address, binary, home};
use crate::relay::{Listens, Relays};
use crate::testbed::{Testbed, peers, program};
use crate::{WAIT_MAX, http};

/// Lines that one reader may be behind.
const LINES_MAX: usize = 4096;
/// Time for one answer of one replica, before another is dialed.
const FIRST_ANSWER_WAIT: Duration = Duration::from_secs(1);
/// What processes log: beside the usual every step of a hand-over and every placement.
const LOG: &str = "info,millrace_node::serve=debug,coordinator::dispatch=debug";

/// Of it, what tests wait for.
const FOLLOWED: [&str; 7] = [
    "hand-over: ",
    "migration: ",
    ": placed attempt=",
    MOVED,
    "cancelled: nothing of it is left",
    "link to a node down",
    "attempt failed",
];

/// What a gateway says when it places a request anew.
pub(crate) const MOVED: &str = ": moved attempt=";

/// What to start.
#[derive(Clone, Debug)]
pub struct Plan {
    /// Directory or GGUF file.
    pub model: PathBuf,
    /// Instead of the model: checksums, with these delays for each token of prefill nodes and of decode nodes.
    pub checksum_us: Option<(u64, u64)>,
    /// Blocks of each node's pool.
    pub kv_blocks: u32,
    /// Tokens of a prompt that one step computes.
    pub step_tokens: u32,
}

/// Replicas, prefill nodes and decode nodes of every such cluster.
pub const SHAPE: [(Role, usize); 3] = [(Role::Coordinator, 3), (Role::Prefill, 2), (Role::Decode, 2)];

/// What a process wrote to its log.
#[derive(Clone, Debug)]
pub struct Line {
    /// Which process.
    pub part: usize,
    /// The line.
    pub text: String,
}

/// The next line that has all of `words`.
///
/// # Panics
/// When nobody says them.
pub async fn next(lines: &mut broadcast::Receiver<Line>, words: &[&str]) -> Line {
    next_of(lines, &[words], WAIT_MAX).await.unwrap_or_else(|reason| panic!("{reason}"))
}

/// The next line that has all words of one of `choices`.
///
/// # Errors
/// Nobody says them in time.
pub async fn next_of(lines: &mut broadcast::Receiver<Line>, choices: &[&[&str]], wait_max: Duration) -> Result<Line, String> {
    let find = async {
        loop {
            let line = lines.recv().await.map_err(|e| e.to_string())?;
            if choices.iter().any(|words| words.iter().all(|word| line.text.contains(word))) {
                return Ok(line);
            }
        }
    };
    timeout(wait_max, find).await.map_err(|_| format!("nobody says any of {choices:?}"))?
}

/// The value after `key` in a line, without quotes.
#[must_use]
pub fn word<'a>(line: &'a str, key: &str) -> Option<&'a str> {
    let rest = &line[line.find(key)? + key.len()..];
    rest.split_whitespace().next().map(|word| word.trim_matches('"'))
}

/// One process.
pub struct Part {
    /// Its name.
    pub name: String,
    /// What it is.
    pub kind: Role,
    listens: Listens,
    process: Option<Process>,
}

/// The cluster. Its processes are killed when it is dropped.
pub struct Parts {
    /// The processes; their places are their names for the relays too.
    pub parts: Vec<Part>,
    /// The relays before them.
    pub relays: Relays,
    /// Where clients talk to it.
    pub http: SocketAddr,
    /// The public name of what it serves.
    pub model: String,
    /// Makes the command for a program name whenever a process is started.
    pub launcher: fn(&str) -> Command,
    lines: broadcast::Sender<Line>,
    gateways: watch::Sender<Vec<Gateway>>,
    asker: Asker,
    /// Doubles with each timeout in a row, because on a busy machine the new handshake alone can take longer.
    answer_wait: Duration,
    plan: Plan,
    bed: Testbed,
}

impl Parts {
    /// Starts everything, when it is this test's turn, and waits until it serves.
    ///
    /// # Errors
    /// What does not start.
    pub async fn start(plan: &Plan) -> Result<Self, String> {
        Self::start_with(plan, |program| Command::new(binary(program))).await
    }

    /// [`Self::start`] with other binaries or another environment.
    ///
    /// # Errors
    /// A process does not start.
    pub async fn start_with(plan: &Plan, launcher: fn(&str) -> Command) -> Result<Self, String> {
        let (mut bed, home) = (Testbed::new().await, home());
        let part = |kind: Role, number| {
            let listens = Listens { kind, links: address(home), lanes: (kind != Role::Coordinator).then(|| address(home)) };
            Part { name: format!("{}-{number}", kind.as_str()), kind, listens, process: None }
        };
        let parts: Vec<Part> =
            SHAPE.into_iter().flat_map(|(kind, count)| (1..=count).map(move |number| part(kind, number))).collect();
        let relays =
            Relays::start(&Vec::from_iter(parts.iter().map(|part| part.listens))).await.map_err(|e| format!("relays: {e}"))?;
        let (gateways, listed) = watch::channel(Vec::new());
        let http = bed.proxy(listed).await;
        let file = ClusterFile { model: plan.model.clone(), http: Some(http), ..cluster_file(&bed, &parts, &relays) };
        file.save(bed.dir()).map_err(|e| e.to_string())?;
        let asker = Asker::new(bed.dir(), &file).map_err(|e| e.to_string())?;
        let (lines, plan) = (broadcast::Sender::new(LINES_MAX), plan.clone());
        let answer_wait = FIRST_ANSWER_WAIT;
        let mut all = Self { parts, relays, http, model: String::new(), launcher, lines, gateways, asker, answer_wait, plan, bed };
        for part in 0..all.parts.len() {
            all.spawn(part)?;
        }
        all.whole(WAIT_MAX).await?;
        let models = http::send(http, "GET", "/v1/models", "").await?.ok();
        all.model = models["data"][0]["id"].as_str().unwrap_or_default().to_owned();
        Ok(all)
    }

    /// Starts a process that does not run.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn spawn(&mut self, part: usize) -> Result<(), String> {
        let followers = self.lines.clone();
        let launch = self.launch(part).on_line(move |text| {
            if FOLLOWED.iter().any(|words| text.contains(words)) {
                // Nobody may be following.
                let _ = followers.send(Line { part, text: text.into() });
            }
        });
        self.parts[part].process = Some(self.bed.start(&self.parts[part].name, launch)?);
        self.tell_gateways();
        Ok(())
    }

    /// What all processes log from now on, as far as it is about hand-overs, their ends and links, and placement.
    #[must_use]
    pub fn follow(&self) -> broadcast::Receiver<Line> {
        self.lines.subscribe()
    }

    /// The place of a process by name.
    #[must_use]
    pub fn find(&self, name: &str) -> Option<usize> {
        self.parts.iter().position(|part| part.name == name)
    }

    /// The number of a process.
    ///
    /// # Errors
    /// It does not run.
    pub fn pid(&self, part: usize) -> Result<u32, String> {
        self.parts[part].process.as_ref().map(Process::pid).ok_or_else(|| format!("{} does not run", self.parts[part].name))
    }

    /// Kills a process with SIGKILL.
    ///
    /// # Errors
    /// It did not run, or is not ended by that.
    pub async fn kill(&mut self, part: usize) -> Result<(), String> {
        process::killed(self.end(part, "KILL", WAIT_MAX).await?)
    }

    /// Sends a process the signal that is to end it, and waits until it has ended.
    ///
    /// # Errors
    /// It did not run, or does not end in time.
    pub async fn end(&mut self, part: usize, signal: &str, wait_max: Duration) -> Result<ExitStatus, String> {
        let pid = self.pid(part)?;
        if !process::signal(signal, pid) {
            return Err(format!("no process {pid}"));
        }
        let status = self.parts[part].process.as_mut().ok_or("it runs")?.wait(wait_max).await.ok_or("it lives on")?;
        self.parts[part].process = None;
        self.tell_gateways();
        Ok(status)
    }

    /// Those that should run and do not, with how they ended.
    pub fn ended(&mut self) -> Vec<String> {
        let ended = |part: &mut Part| {
            let process = part.process.as_mut()?;
            Some(format!("{}: {}: {}", part.name, process.status()?, process.log().lines().last().unwrap_or_default()))
        };
        self.parts.iter_mut().filter_map(ended).collect()
    }

    /// What an operator sees, of whichever replica answers.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn status(&mut self) -> Result<Status, String> {
        serde_json::from_value(self.status_json().await?).map_err(|e| e.to_string())
    }

    /// [`Self::status`] with all its fields.
    ///
    /// # Errors
    /// Nobody answers.
    pub async fn status_json(&mut self) -> Result<serde_json::Value, String> {
        let query = millrace_admin::Request::Status;
        match timeout(self.answer_wait, self.asker.ask(&query)).await {
            Ok(Ok(status)) => {
                self.answer_wait = FIRST_ANSWER_WAIT;
                Ok(status)
            }
            Ok(Err(error)) => Err(error.to_string()),
            Err(_) => {
                self.answer_wait *= 2;
                self.asker.hang_up();
                Err("no answer in time".into())
            }
        }
    }

    /// The next question goes to whichever replica answers first.
    pub fn hang_up(&mut self) {
        self.asker.hang_up();
    }

    /// Waits until every process does its part and no request holds a block.
    ///
    /// # Errors
    /// What is missing at the end.
    pub async fn whole(&mut self, wait_max: Duration) -> Result<Status, String> {
        let (replicas, nodes) = (SHAPE[0].1, SHAPE[1].1 + SHAPE[2].1);
        let mut last = String::new();
        let look = async {
            loop {
                let ended = self.ended();
                if !ended.is_empty() {
                    return Err(format!("processes have ended: {ended:?}"));
                }
                match self.status_json().await.and_then(cluster::usable_everywhere) {
                    Ok(status) if cluster::rests(&status, replicas, nodes) => return Ok(status),
                    Ok(status) => last = format!("{status:?}"),
                    Err(reason) => last = reason,
                }
                tokio::time::sleep(Duration::from_millis(50)).await;
            }
        };
        timeout(wait_max, look).await.map_err(|_| format!("not whole after {} s: {last}", wait_max.as_secs()))?
    }

    /// Folder with everything the processes wrote.
    #[must_use]
    pub fn dir(&self) -> &Path {
        self.bed.dir()
    }

    fn launch(&self, index: usize) -> Launch {
        let Part { name, kind, listens, .. } = &self.parts[index];
        // A relay knows a sender by its port, and several data connections would each take another.
        let env = [("MILLRACE_DATA_CONNECTIONS", "1"), ("MILLRACE_LOG", LOG)];
        let launch = Launch::from((self.launcher)(&program(*kind))).env(env).flag("--model", &self.plan.model).words("--dtype f32");
        let (peers, door) = (peers(doors(&self.relays)), self.relays.door(index));
        let Some((lanes, lanes_door)) = listens.lanes.zip(self.relays.lanes_door(index)) else {
            return self.bed.coordinator(launch, index + 1, listens.links).words(&format!("--peers {peers} --route split"));
        };
        let Plan { kv_blocks, step_tokens, checksum_us, .. } = self.plan;
        let token_us = checksum_us.map(|(prefill_us, decode_us)| if *kind == Role::Prefill { prefill_us } else { decode_us });
        self.bed
            .member(launch, *kind, name)
            .words(&format!("--coordinators {peers} --listen {} --advertise {door}", listens.links))
            .words(&format!("--lanes-port {} --advertise-lanes-port {}", lanes.port(), lanes_door.port()))
            // Steps of that size, however fast: what is lost at which of them is what is tested.
            .words(&format!("--threads 1 --kv-blocks {kv_blocks} --step-tokens {step_tokens} --prompt-step-ms 0"))
            .args(token_us.map(|us| format!("--checksum-engine={us}")))
    }

    /// The front hears of the gateways whose process lives, as an orchestrator would tell it.
    fn tell_gateways(&self) {
        let alive = self.parts.iter().filter(|part| part.kind == Role::Coordinator && part.process.is_some());
        let gateway = |part: &Part| Gateway { name: part.name.clone(), address: part.listens.links, ready: true, leader: false };
        self.gateways.send_replace(alive.map(gateway).collect());
    }
}

/// Where the replicas are reached.
fn doors(relays: &Relays) -> Vec<SocketAddr> {
    (0..SHAPE[0].1).map(|part| relays.door(part)).collect()
}

/// What `millctl --dir` needs to find the cluster: replicas are reached over their relays too.
fn cluster_file(bed: &Testbed, parts: &[Part], relays: &Relays) -> ClusterFile {
    let mut file = bed.cluster_file(&doors(relays));
    file.coordinators.iter_mut().zip(parts).for_each(|(entry, part)| entry.http = Some(part.listens.links));
    let node = |part: &Part| NodeEntry { name: part.name.clone(), kind: part.kind.as_str().into(), pid: None };
    ClusterFile { nodes: parts[SHAPE[0].1..].iter().map(node).collect(), ..file }
}
