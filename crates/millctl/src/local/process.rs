//! Keeps one process of a local cluster running, as Kubernetes would: starts it, hears when it serves, starts it again when it dies.
//!
//! It decides when a restart is due and when there is no sense in one. A child ends with us whatever ends us: it watches its
//! standard input, a pipe whose other end is ours, and closing that pipe is also how it is asked to stop.

use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use anyhow::{Context, Result};
use millrace_net::shutdown::STOP_NOTICE;
use millrace_types::message::Role;
use serde::Deserialize;
use std::net::SocketAddr;
use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader, Lines};
use tokio::process::{Child, ChildStdin, ChildStdout, Command};
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};

use super::join::TOKEN_VARIABLE;
use super::keys::Secret;
use super::{Say, logs, place, stop_time};
use crate::private;

/// The first wait before a restart; doubles up to [`BACKOFF_MAX`].
pub const BACKOFF_MIN: Duration = Duration::from_millis(200);
/// The longest wait before a restart, and the life after which a process counts as good.
pub const BACKOFF_MAX: Duration = Duration::from_secs(5);
/// Starts of a process that never served; then there is no sense in another.
pub(crate) const STARTS_MAX: u32 = 3;
/// What a node logs when the cluster will never take it.
const REFUSED: &str = "the cluster refuses";
/// Time that a coordinator has to stop when asked; then it is killed.
pub const STOP_WAIT_MAX: Duration = Duration::from_secs(8);
/// In a large cluster it has this long for each process: all stop at once, and unloading LibTorch takes each 0.1 s of CPU.
const STOP_WAIT_EACH: Duration = Duration::from_millis(400);

/// The file name of a process's binary.
pub const fn binary(kind: Role) -> &'static str {
    match kind {
        Role::Coordinator => "coordinator",
        Role::Prefill => "prefill-node",
        Role::Decode => "decode-node",
        Role::Admin => "millctl",
    }
}

/// How to start a process.
#[derive(Clone, Debug)]
pub struct Spec {
    pub name: String,
    pub kind: Role,
    pub program: PathBuf,
    pub args: Vec<String>,
    /// Added to its environment.
    pub env: Vec<(&'static str, Secret)>,
    /// Where its output goes, appended.
    pub log: PathBuf,
    /// Start it again when it dies.
    pub restart: bool,
}

impl Spec {
    /// The process `name`, whose binary is in `bin` and whose log is under `dir`.
    pub fn new((bin, dir): (&Path, &Path), (kind, name): (Role, &str), flags: Vec<String>, restart: bool) -> Self {
        let args = [format!("--name={name}")].into_iter().chain(flags).collect();
        Self {
            name: name.into(),
            kind,
            program: bin.join(binary(kind)),
            args,
            env: Vec::new(),
            log: place::log(dir, name),
            restart,
        }
    }

    /// How long the process may take to stop.
    fn stop_time(&self) -> Duration {
        if self.kind == Role::Coordinator { STOP_WAIT_MAX } else { stop_time::of_node(&self.args) }
    }
}

/// How a process is.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct State {
    pub name: String,
    pub kind: Role,
    /// Its number, while it lives.
    pub pid: Option<u32>,
    /// It has said that it is ready, in this life.
    pub serves: bool,
    /// Where its gateway listens, in this life; coordinators only.
    pub http: Option<SocketAddr>,
    /// Where its probes are served, in this life.
    pub health: Option<SocketAddr>,
    pub starts: u32,
    /// Why it will not be started again.
    pub failed: Option<String>,
    /// It is needed no more.
    pub dismissed: bool,
}

impl State {
    /// Of a process that was never started.
    pub fn new(name: &str, kind: Role) -> Self {
        Self {
            name: name.into(),
            kind,
            pid: None,
            serves: false,
            http: None,
            health: None,
            starts: 0,
            failed: None,
            dismissed: false,
        }
    }

    /// Where its health port has the metrics, for the end of a line; empty without one.
    pub(crate) fn metrics_url(&self) -> String {
        self.health.map(|health| format!("  http://{health}/metrics")).unwrap_or_default()
    }
}

/// What a process may be told.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Order {
    /// End, for good.
    Stop,
    /// Die now, as from `kill -9`; what follows is as if it had died by itself.
    Kill,
    /// Stop as usual, and start again.
    Restart,
    /// A stop is coming.
    ExpectStop,
}

/// The board with the state of all processes. Each keeper writes its own.
pub type Board = watch::Sender<Vec<State>>;

/// Keeps one process.
pub struct Keeper {
    spec: Spec,
    index: usize,
    board: Board,
    orders: mpsc::Receiver<Order>,
    say: Say,
    ever_served: bool,
}

/// How one life of a process ended.
enum End {
    Stopped,
    Restarted,
    Died(String),
    /// It has said what is wrong, and would say the same again.
    Refused(String),
}

/// What a process prints when it serves, after `ready `.
#[derive(Deserialize)]
struct ReadyLine {
    health: Option<SocketAddr>,
    http: Option<SocketAddr>,
}

struct Life {
    child: Child,
    /// Closing it asks the child to stop.
    stdin: Option<ChildStdin>,
    lines: Option<Lines<BufReader<ChildStdout>>>,
}

impl Keeper {
    /// A keeper for the process at `index` of `board`.
    pub fn new(spec: Spec, index: usize, board: Board, orders: mpsc::Receiver<Order>, say: Say) -> Self {
        Self { spec, index, board, orders, say, ever_served: false }
    }

    /// Runs until told to stop.
    pub async fn run(self) {
        // A first start has no log yet.
        let _ = logs::mark_start(&self.spec.log);
        let bounded = logs::keep_bounded(self.spec.log.clone());
        tokio::select! {
            () = self.keep_running() => {}
            () = bounded => {}
        }
    }

    async fn keep_running(mut self) {
        let mut backoff = BACKOFF_MIN;
        loop {
            let born = Instant::now();
            let (why, starts_max) = match self.live().await {
                End::Stopped => return,
                End::Restarted => continue,
                End::Died(why) => (why, STARTS_MAX),
                End::Refused(why) => (why, 1),
            };
            if born.elapsed() > BACKOFF_MAX {
                backoff = BACKOFF_MIN;
            }
            // A node says that it serves before it joins.
            let was_refused = starts_max == 1 && self.state().starts == 1 && logs::log_tail(&self.spec.log).contains(REFUSED);
            let hopeless = was_refused || !self.ever_served && self.state().starts >= starts_max;
            if hopeless || !self.spec.restart {
                (self.say)(&format!("{} {why}; it is not started again", self.spec.name));
                self.edit(|state| state.failed = Some(why));
                while self.orders.recv().await.is_some_and(|order| order != Order::Stop) {}
                return;
            }
            (self.say)(&format!("{} {why}; starting it again in {:.1} s", self.spec.name, backoff.as_secs_f64()));
            if self.stopped_within(backoff).await {
                return;
            }
            backoff = (backoff * 2).min(BACKOFF_MAX);
        }
    }

    /// Waits; true when told to stop meanwhile.
    async fn stopped_within(&mut self, wait: Duration) -> bool {
        let pause = sleep(wait);
        tokio::pin!(pause);
        loop {
            tokio::select! {
                () = &mut pause => return false,
                order = self.orders.recv() => if order.is_none_or(|order| order == Order::Stop) { return true },
            }
        }
    }

    async fn live(&mut self) -> End {
        let mut life = match self.spawn() {
            Ok(life) => life,
            Err(error) => {
                self.edit(|state| state.starts += 1);
                return End::Died(format!("cannot be started: {error:#}"));
            }
        };
        let pid = life.child.id();
        self.edit(|state| (state.pid, state.starts) = (pid, state.starts + 1));
        let end = loop {
            tokio::select! {
                line = next_line(&mut life.lines) => self.hear(line, &mut life),
                status = life.child.wait() => break self.end(status),
                order = self.orders.recv() => match order {
                    Some(Order::Kill) => drop(life.child.start_kill()),
                    Some(Order::ExpectStop) => {
                        if let Some(stdin) = &mut life.stdin {
                            // A process that has ended is noticed by its exit.
                            let _ = stdin.write_all(STOP_NOTICE).await;
                        }
                    }
                    Some(Order::Restart) => {
                        self.stop(life).await;
                        break End::Restarted;
                    }
                    Some(Order::Stop) | None => {
                        self.stop(life).await;
                        break End::Stopped;
                    }
                }
            }
        };
        self.edit(|state| (state.pid, state.serves, state.http, state.health) = (None, false, None, None));
        end
    }

    /// 2 is a wrong command line and 1 any other error, which for a coordinator may be a port that is free a moment later.
    fn end(&self, status: std::io::Result<ExitStatus>) -> End {
        match status.as_ref().ok().and_then(ExitStatus::code) {
            Some(2) => End::Refused(describe(status)),
            Some(1) if self.spec.kind != Role::Coordinator => End::Refused(describe(status)),
            _ => End::Died(describe(status)),
        }
    }

    fn spawn(&self) -> Result<Life> {
        let spec = &self.spec;
        let log = private::options().create(true).append(true).open(&spec.log).with_context(|| spec.log.display().to_string())?;
        private::restrict(&spec.log);
        let mut command = Command::new(&spec.program);
        for name in millrace_api::environment::names() {
            command.env_remove(name);
        }
        let mut child = command
            .args(&spec.args)
            .arg("--exit-with-parent")
            // The engines share the machine: a thread that waits must not spin.
            .env("OMP_WAIT_POLICY", "passive")
            .envs(spec.env.iter().map(|(name, value)| (name, &value.0)))
            .env_remove(TOKEN_VARIABLE)
            .stdin(Stdio::piped())
            .stdout(Stdio::piped())
            .stderr(log)
            // Ctrl-C is for us; the order in which the others stop is ours to keep.
            .process_group(0)
            .kill_on_drop(true)
            .spawn()
            .with_context(|| spec.program.display().to_string())?;
        let lines = child.stdout.take().map(|stdout| BufReader::new(stdout).lines());
        Ok(Life { stdin: child.stdin.take(), lines, child })
    }

    fn hear(&mut self, line: Option<String>, life: &mut Life) {
        let Some(line) = line else {
            life.lines = None;
            return;
        };
        let Some(ready) = line.strip_prefix("ready ").and_then(|json| serde_json::from_str::<ReadyLine>(json).ok()) else {
            return;
        };
        self.ever_served = true;
        self.edit(|state| (state.serves, state.http, state.health) = (true, ready.http, ready.health));
        let state = self.state();
        if state.starts > 1 {
            (self.say)(&format!("{} is up again, pid {}{}", state.name, state.pid.unwrap_or_default(), state.metrics_url()));
        }
    }

    /// Asks the process to stop, then kills it. One that does not serve yet has nothing to finish.
    async fn stop(&self, mut life: Life) {
        if self.state().serves {
            drop(life.stdin.take());
            let wait = self.spec.stop_time().max(STOP_WAIT_EACH * self.board.borrow().len() as u32);
            if timeout(wait, life.child.wait()).await.is_ok() {
                return;
            }
            (self.say)(&format!("{} did not stop in {} s and is killed", self.spec.name, wait.as_secs()));
        }
        // A process in an uninterruptible system call is not waited for for ever.
        let _ = timeout(STOP_WAIT_MAX, life.child.kill()).await;
    }

    fn state(&self) -> State {
        self.board.borrow()[self.index].clone()
    }

    fn edit(&self, edit: impl FnOnce(&mut State)) {
        self.board.send_modify(|states| edit(&mut states[self.index]));
    }
}

/// The next line; never, once the child has closed its output.
async fn next_line(lines: &mut Option<Lines<BufReader<ChildStdout>>>) -> Option<String> {
    match lines {
        Some(lines) => lines.next_line().await.ok().flatten(),
        None => std::future::pending().await,
    }
}

fn describe(status: std::io::Result<ExitStatus>) -> String {
    match status {
        Ok(status) => format!("died ({status})"),
        Err(error) => format!("is lost: {error}"),
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::logs::log_tail;
    use super::*;

    struct Kept {
        board: Board,
        orders: mpsc::Sender<Order>,
        task: tokio::task::JoinHandle<()>,
        _dir: tempfile::TempDir,
    }

    /// A process that runs `script`; `$0` is a folder of its own.
    fn keep(script: &str, restart: bool) -> Kept {
        let dir = tempfile::tempdir().unwrap();
        let args = ["-c".into(), script.into(), dir.path().display().to_string()];
        let (program, log) = ("/bin/sh".into(), dir.path().join("log"));
        let spec = Spec { name: "x".into(), kind: Role::Decode, program, args: args.into(), env: Vec::new(), log, restart };
        let (board, (orders, inbox)) = (watch::Sender::new(vec![State::new("x", Role::Decode)]), mpsc::channel(4));
        let task = tokio::spawn(Keeper::new(spec, 0, board.clone(), inbox, Arc::new(|_| {})).run());
        Kept { board, orders, task, _dir: dir }
    }

    impl Kept {
        async fn wait(&self, condition: impl Fn(&State) -> bool) -> State {
            self.board.subscribe().wait_for(|states| condition(&states[0])).await.unwrap()[0].clone()
        }
    }

    #[tokio::test]
    async fn a_process_that_dies_is_started_again_and_stops_when_asked() {
        let kept = keep("echo 'ready {\"http\":\"127.0.0.1:9\"}'; cat > /dev/null; touch $0/polite", true);
        let first = kept.wait(|s| s.serves).await;
        assert_eq!((first.starts, first.http.unwrap().port()), (1, 9));
        kept.orders.send(Order::Kill).await.unwrap();
        kept.wait(|s| s.pid.is_none() && !s.serves).await;
        let second = kept.wait(|s| s.serves).await;
        assert!(second.starts == 2 && second.pid != first.pid);
        kept.orders.send(Order::Stop).await.unwrap();
        kept.task.await.unwrap();
        assert_eq!(kept.board.borrow()[0].pid, None);
        assert!(kept._dir.path().join("polite").exists(), "the closed pipe is what stopped it");
    }

    #[test]
    fn a_node_is_not_killed_before_its_shutdown_timeout() {
        let stop_s = |kind, flags| Spec::new((Path::new("bin"), Path::new("dir")), (kind, "x"), flags, false).stop_time().as_secs();
        assert_eq!(stop_s(Role::Decode, vec!["--shutdown-timeout=110".into()]), 120);
        assert_eq!(stop_s(Role::Prefill, Vec::new()), 30);
        assert_eq!(stop_s(Role::Coordinator, Vec::new()), 8);
    }

    #[tokio::test]
    async fn a_process_that_never_serves_is_given_up_with_its_last_words() {
        let kept = keep("echo 'no such model' >&2; exit 3", true);
        let state = kept.wait(|s| s.failed.is_some()).await;
        assert_eq!(state.starts, STARTS_MAX);
        assert!(state.failed.unwrap().contains('3'));
        assert_eq!(log_tail(&kept._dir.path().join("log")), "\n    no such model".repeat(3));
        drop(kept.orders);
        kept.task.await.unwrap();
    }

    #[tokio::test]
    async fn a_node_that_reports_an_error_at_its_start_says_so_once() {
        let kept = keep("echo 'the pool does not fit' >&2; exit 1", true);
        assert_eq!(kept.wait(|s| s.failed.is_some()).await.starts, 1);
    }

    #[tokio::test]
    async fn without_restarts_one_death_is_the_end_and_a_program_that_is_missing_a_death() {
        let kept = keep("exit 0", false);
        assert_eq!(kept.wait(|s| s.failed.is_some()).await.starts, 1);
        assert_eq!(log_tail(Path::new("/nonexistent")), "");
    }
}
