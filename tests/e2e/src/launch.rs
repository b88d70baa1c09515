//! The one way to start a program: [`Launch`] builds the command, and [`Process`] owns what runs, with its log.

use std::ffi::OsStr;
use std::fs::File;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::{ExitStatus, Stdio};
use std::time::{Duration, Instant};

use tokio::io::{AsyncBufReadExt, AsyncWriteExt, BufReader};
use tokio::process::{Child, ChildStderr, ChildStdin, Command};
use tokio::time::timeout;

use crate::process::{self, Ended, binary};
use crate::{WAIT_MAX, eventually};

/// Time for the last words of a program that was killed.
const KILLED_WAIT_MAX: Duration = Duration::from_secs(5);
/// Lines of each log that a failed test shows.
const TAIL_LINES: usize = 60;
const KV_TRANSPORT: &str = "MILLRACE_KV_TRANSPORT";

type Listener = Box<dyn Fn(&str) + Send>;

/// A command that has not started. Its methods panic when it cannot start, or hangs.
#[must_use]
pub struct Launch {
    command: Command,
    listener: Option<Listener>,
}

impl From<Command> for Launch {
    /// KV takes QUIC, as between hosts, unless the test or this process's environment says otherwise.
    fn from(mut command: Command) -> Self {
        if std::env::var_os(KV_TRANSPORT).is_none() {
            command.env(KV_TRANSPORT, "quic");
        }
        Self { command, listener: None }
    }
}

impl Launch {
    /// A program of the workspace.
    pub fn new(program: &str) -> Self {
        Command::new(binary(program)).into()
    }

    /// Adds arguments.
    pub fn args(mut self, args: impl IntoIterator<Item = impl AsRef<OsStr>>) -> Self {
        self.command.args(args);
        self
    }

    /// Adds the words of a line as arguments.
    pub fn words(self, line: &str) -> Self {
        self.args(line.split_whitespace())
    }

    /// Adds a flag whose value may contain spaces.
    pub fn flag(self, name: &str, value: impl AsRef<OsStr>) -> Self {
        self.args([name.as_ref(), value.as_ref()])
    }

    /// Sets environment variables.
    pub fn env(mut self, variables: impl IntoIterator<Item = (impl AsRef<OsStr>, impl AsRef<OsStr>)>) -> Self {
        self.command.envs(variables);
        self
    }

    /// Sets the working directory.
    pub fn in_dir(mut self, dir: &Path) -> Self {
        self.command.current_dir(dir);
        self
    }

    /// Passes each line of the log to `listener` as it is written.
    pub fn on_line(self, listener: impl Fn(&str) + Send + 'static) -> Self {
        Self { listener: Some(Box::new(listener)), ..self }
    }

    /// Runs it to its end.
    pub async fn run(self) -> Ended {
        self.run_with("", WAIT_MAX).await
    }

    /// Runs it to its end, with `input` on standard input.
    pub async fn run_with(mut self, input: &str, wait_max: Duration) -> Ended {
        let mut child = self.start(Stdio::piped()).unwrap_or_else(|reason| panic!("{reason}"));
        let pid = child.id().expect("it was not waited for");
        child.stdin.take().expect("it is piped").write_all(input.as_bytes()).await.expect("it reads its input");
        let mut output = std::pin::pin!(child.wait_with_output());
        let Ok(output) = timeout(wait_max, &mut output).await else {
            let _ = process::signal("KILL", pid);
            // What it started may live on and hold its pipes.
            let said = timeout(KILLED_WAIT_MAX, &mut output).await;
            panic!("{:?} did not end within {} s: {said:?}", self.command.as_std(), wait_max.as_secs());
        };
        let output = output.expect("its output can be read");
        let text = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).into_owned();
        Ended { code: output.status.code(), stdout: text(output.stdout), stderr: text(output.stderr) }
    }

    /// Starts it, and appends its standard error to `log`.
    ///
    /// # Errors
    /// It cannot be started.
    pub fn spawn(mut self, log: PathBuf) -> Result<Process, String> {
        let file = File::options().create(true).append(true).open(&log).map_err(|e| format!("{}: {e}", log.display()))?;
        let earlier_bytes = file.metadata().map_err(|e| e.to_string())?.len() as usize;
        let stderr = if self.listener.is_some() { Stdio::piped() } else { file.try_clone().map_err(|e| e.to_string())?.into() };
        let mut child = self.start(stderr)?;
        if let Some((stderr, listener)) = child.stderr.take().zip(self.listener) {
            tokio::spawn(follow(stderr, file, listener));
        }
        Ok(Process { pid: child.id().ok_or("it has no number")?, _stdin: child.stdin.take(), child, log, earlier_bytes })
    }

    fn start(&mut self, stderr: Stdio) -> Result<Child, String> {
        let child = self.command.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(stderr).kill_on_drop(true).spawn();
        child.map_err(|e| format!("{:?}: {e}", self.command.as_std()))
    }
}

/// A process that was started. Dropping it kills it, and shows its log if the test fails.
#[derive(Debug)]
pub struct Process {
    pid: u32,
    child: Child,
    /// Apart from `child`, whose `wait` would close it and so stop a program that has `--exit-with-parent`.
    _stdin: Option<ChildStdin>,
    log: PathBuf,
    /// What earlier processes wrote to the same log.
    earlier_bytes: usize,
}

impl Process {
    /// Its number.
    #[must_use]
    pub const fn pid(&self) -> u32 {
        self.pid
    }

    /// Waits until it prints `ready`, and returns the rest of that line.
    pub async fn ready(&mut self) -> String {
        let (mut stdout, mut line) = (BufReader::new(self.child.stdout.as_mut().expect("it is piped")), String::new());
        let read = timeout(WAIT_MAX, stdout.read_line(&mut line)).await;
        line.trim_end().strip_prefix("ready ").unwrap_or_else(|| panic!("it is not ready: {read:?} {line:?}")).to_owned()
    }

    /// Sends it a signal, which it must be there to take.
    pub fn signal(&self, name: &str) {
        assert!(self.child.id().is_some_and(|pid| process::signal(name, pid)), "{} has ended", self.log.display());
    }

    /// How it ended, if it has.
    pub fn status(&mut self) -> Option<ExitStatus> {
        self.child.try_wait().expect("a child can be waited for")
    }

    /// Waits until it has ended; `None` if it lives on.
    pub async fn wait(&mut self, wait_max: Duration) -> Option<ExitStatus> {
        Some(timeout(wait_max, self.child.wait()).await.ok()?.expect("a child can be waited for"))
    }

    /// Waits until it has ended, which it must. The result has its log, and no standard output.
    pub async fn exit(&mut self) -> Ended {
        let code = self.wait(WAIT_MAX).await.unwrap_or_else(|| panic!("{} lives on", self.log.display())).code();
        Ended { code, stdout: String::new(), stderr: self.log() }
    }

    /// Sends it a signal, and waits until it has ended.
    pub async fn stop(&mut self, signal: &str) -> Ended {
        self.signal(signal);
        self.exit().await
    }

    /// What it has logged.
    #[must_use]
    pub fn log(&self) -> String {
        String::from_utf8_lossy(&std::fs::read(&self.log).expect("it has a log")[self.earlier_bytes..]).into_owned()
    }

    /// Waits until it has logged `text`.
    pub async fn logged(&self, text: &str) {
        eventually(text, WAIT_MAX, async || self.log().contains(text).then_some(()).ok_or(self.log.display().to_string())).await;
    }
}

impl Drop for Process {
    fn drop(&mut self) {
        if std::thread::panicking() {
            eprint!("{}", tail(&self.log));
        }
        // Its ports and files are free once it has been waited for.
        let (_, started) = (self.child.start_kill(), Instant::now());
        while matches!(self.child.try_wait(), Ok(None)) && started.elapsed() < WAIT_MAX {
            std::thread::sleep(Duration::from_millis(1));
        }
    }
}

/// The last lines of a log, under its name.
pub(crate) fn tail(log: &Path) -> String {
    let text = std::fs::read_to_string(log).unwrap_or_default();
    let lines: Vec<&str> = text.lines().collect();
    format!("--- {}\n{}\n", log.display(), lines[lines.len().saturating_sub(TAIL_LINES)..].join("\n"))
}

async fn follow(stderr: ChildStderr, mut log: File, listener: Listener) {
    let mut lines = BufReader::new(stderr).lines();
    while let Ok(Some(line)) = lines.next_line().await {
        listener(&line);
        // A full disk costs the log, not the test.
        let _ = writeln!(log, "{line}");
    }
}
