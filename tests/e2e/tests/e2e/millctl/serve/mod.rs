//! `millctl serve`, `chat` and `join`, and the help of all programs.

mod flags;
mod help;
mod join;
mod killed;
mod ports;
mod restored;
mod several;
mod shared_home;
mod state;

use std::net::SocketAddr;
use std::path::{Path, PathBuf};
use std::process::Stdio;
use std::sync::Arc;

use millrace_e2e::WAIT_MAX;
use millrace_e2e::http;
use millrace_e2e::launch::{Launch, Process};
use millrace_e2e::process::{Ended, binary};
use tempfile::TempDir;
use tokio::process::Command;

use crate::fixtures::{files, tiny_chat_model};

const SERVE: &str = "serve org/tiny@v2 --served-model-name m --chat-template chat.jinja --checksum-engine 0";

/// A user's home on a machine, which may have a network namespace of its own.
struct Machine {
    home: Arc<TempDir>,
    /// A process in the namespace.
    namespace: Option<u32>,
    /// A library that its programs preload.
    preload: Option<PathBuf>,
}

impl Machine {
    fn new(namespace: Option<u32>) -> Self {
        Self { home: Arc::new(tempfile::tempdir().unwrap()), namespace, preload: None }
    }

    fn path(&self, name: &str) -> PathBuf {
        self.home.path().join(name)
    }

    fn command(&self, program: &Path, line: &str) -> Command {
        let mut command = Command::new(self.namespace.map_or(program, |_| Path::new("nsenter")));
        if let Some(pid) = self.namespace {
            command.args(["--net", "--uts", "--target", &pid.to_string()]).arg(program);
        }
        command.args(line.split_whitespace()).current_dir(self.home.path()).stdin(Stdio::null()).kill_on_drop(true);
        command.env_clear().envs(std::env::vars().filter(|(name, _)| ["PATH", "LD_LIBRARY_PATH"].contains(&name.as_str())));
        command.env("HOME", self.home.path()).env("HF_HUB_OFFLINE", "1").env("CUDA_VISIBLE_DEVICES", "");
        command.envs(self.preload.iter().map(|library| ("LD_PRELOAD", library)));
        command
    }

    /// Runs `millctl` to its end, with `input` on standard input.
    async fn millctl_with(&self, line: &str, input: &str) -> Ended {
        Launch::from(self.command(&binary("millctl"), line)).run_with(input, WAIT_MAX).await
    }

    async fn ok(&self, line: &str) -> String {
        self.millctl_with(line, "").await.ok()
    }

    async fn json(&self, line: &str) -> serde_json::Value {
        serde_json::from_str(&self.ok(&format!("{line} -o json")).await).unwrap()
    }

    async fn fails(&self, line: &str, code: i32, reason: &str) {
        let ended = self.millctl_with(line, "").await;
        assert!(ended.code == Some(code) && ended.stderr.contains(reason), "{line}: expected {code} and {reason:?}: {ended:?}");
    }

    /// Starts a program, whose log is outside the home.
    fn spawn(&self, program: &str, line: &str) -> Running {
        let log = tempfile::NamedTempFile::new().unwrap();
        let process = Launch::from(self.command(&binary(program), line)).spawn(log.path().into()).unwrap();
        Running { process, ready: String::new(), said: String::new(), _log: log }
    }

    /// Starts a program and waits for its `ready` line.
    async fn start(&self, program: &str, line: &str) -> Running {
        let mut running = self.spawn(program, line);
        Running { ready: running.process.ready().await, said: running.process.log(), ..running }
    }
}

/// Killed when dropped; its children end with it.
struct Running {
    process: Process,
    /// What followed `ready`.
    ready: String,
    /// Its standard error until then.
    said: String,
    _log: tempfile::NamedTempFile,
}

impl Running {
    fn address(&self) -> SocketAddr {
        self.ready.split_once("://").unwrap().1.parse().unwrap()
    }

    async fn status_without_key(&self) -> u16 {
        http::send(self.address(), "GET", "/v1/models", "").await.unwrap().status
    }

    async fn stop(mut self) {
        self.process.stop("TERM").await.ok();
    }
}

/// The files below `dir` that contain `text`.
fn files_with(dir: &Path, text: &str) -> Vec<PathBuf> {
    let has_it = |path: &PathBuf| std::fs::read(path).is_ok_and(|bytes| String::from_utf8_lossy(&bytes).contains(text));
    files(dir).into_iter().filter(has_it).collect()
}

/// Puts the tiny model and a tokenizer into the machine's Hugging Face cache, as `org/tiny@v2`, and writes `chat.jinja`.
fn give_model(machine: &Machine) {
    let (cache, commit) = (machine.path(".cache/huggingface/hub/models--org--tiny"), "c0".repeat(20));
    let snapshot = cache.join("snapshots").join(&commit);
    [&snapshot, &cache.join("refs")].into_iter().for_each(|dir| std::fs::create_dir_all(dir).unwrap());
    std::fs::write(cache.join("refs/v2"), commit).unwrap();
    for file in files(tiny_chat_model().path()) {
        std::fs::copy(&file, snapshot.join(file.file_name().unwrap())).unwrap();
    }
    std::fs::write(machine.path("chat.jinja"), "{% for m in messages %}{{ m.content }} and {% endfor %}").unwrap();
}
