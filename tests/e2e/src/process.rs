//! Processes: where the binaries are, how one is run to its end, and signals.

use std::net::{Ipv4Addr, SocketAddr};
use std::ops::Range;
use std::os::unix::process::ExitStatusExt;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use rustix::process::{Pid, Signal, kill_process, test_kill_process};

use crate::launch::Launch;
use crate::{WAIT_MAX, eventually};

/// Below the ports that `millctl` draws (from 16,384) and those that the kernel hands out (from 32,768).
const PORTS: Range<u32> = 10_000..16_000;

/// How a program that ran to its end went.
#[derive(Clone, Debug)]
pub struct Ended {
    /// Its exit code; `None` when a signal ended it.
    pub code: Option<i32>,
    /// What it printed.
    pub stdout: String,
    /// What it complained about.
    pub stderr: String,
}

impl Ended {
    /// What it printed. Panics unless it succeeded.
    #[track_caller]
    pub fn ok(self) -> String {
        assert_eq!(self.code, Some(0), "{self:?}");
        self.stdout
    }

    /// The JSON that it printed. Panics unless it succeeded.
    #[track_caller]
    pub fn json(self) -> serde_json::Value {
        let text = self.ok();
        serde_json::from_str(&text).unwrap_or_else(|e| panic!("{e}: {text}"))
    }

    /// Panics unless it failed and named all of `words` in its complaint.
    pub fn assert_refused(&self, words: &[&str]) {
        assert!(self.code.is_some_and(|code| code != 0), "it should refuse to start: {self:?}");
        let last = self.stderr.lines().last().unwrap_or_default();
        for word in words {
            assert!(last.contains(word), "the reason should name {word:?}: {}", self.stderr);
        }
    }
}

/// A binary of the workspace, built with the same profile as this program.
///
/// # Panics
/// When it was not built.
#[must_use]
pub fn binary(name: &str) -> PathBuf {
    let program = std::env::current_exe().expect("a program has a file");
    let folder = program.parent().expect("a file is in a folder");
    // Cargo puts a test executable in PROFILE/build/PACKAGE/HASH/out, and the programs in PROFILE.
    let folder = if folder.ends_with("out") { folder.ancestors().nth(4).expect("`out` is in Cargo's layout") } else { folder };
    let path = folder.join(name);
    assert!(path.exists(), "{} is not there; build the workspace's programs with this profile first", path.display());
    path
}

/// Where the processes of one cluster listen: an address that no other cluster of this process has, nor of others that run at the
/// same time. Ports that the system hands out meanwhile, to relays, clients and other clusters, are another address's.
#[must_use]
pub fn home() -> Ipv4Addr {
    static CLUSTERS: AtomicU32 = AtomicU32::new(0);
    let (process, cluster) = (std::process::id(), CLUSTERS.fetch_add(1, Ordering::Relaxed));
    Ipv4Addr::new(127, 128 | (process >> 8) as u8, process as u8, 1 + (cluster % 254) as u8)
}

/// A new UDP and TCP port at a [`home`], for a process that others must know of before it listens. A port that was probed by binding
/// port 0 would not do: once released, the kernel may give it to any socket on the wildcard address.
#[must_use]
pub fn address(home: Ipv4Addr) -> SocketAddr {
    static TAKEN: AtomicU32 = AtomicU32::new(0);
    let port = PORTS.start + TAKEN.fetch_add(1, Ordering::Relaxed) % (PORTS.end - PORTS.start);
    (home, port as u16).into()
}

/// Runs a binary of the workspace to its end. It is killed when that takes longer than `wait_max`.
///
/// # Panics
/// When it does not end.
pub async fn run(name: &str, args: &[&str], wait_max: Duration) -> Ended {
    run_as(&[], name, args, wait_max).await
}

/// [`run`] with environment variables. One that is killed for taking too long still has its say.
///
/// # Panics
/// When it does not end.
pub async fn run_as(env: &[(String, String)], name: &str, args: &[&str], wait_max: Duration) -> Ended {
    Launch::new(name).args(args).env(env.iter().cloned()).run_with("", wait_max).await
}

/// Sends a signal (`KILL`, `STOP`, `CONT`, `TERM`, `INT`, `HUP`, `QUIT`, `USR1`, `USR2`, or `0` for none); whether there was a process
/// to take it.
///
/// # Panics
/// When it has another name.
#[must_use]
pub fn signal(name: &str, pid: u32) -> bool {
    let Some(pid) = i32::try_from(pid).ok().and_then(Pid::from_raw) else { return false };
    let signal = match name {
        "0" => return test_kill_process(pid).is_ok(),
        "KILL" => Signal::KILL,
        "STOP" => Signal::STOP,
        "CONT" => Signal::CONT,
        "TERM" => Signal::TERM,
        "INT" => Signal::INT,
        "HUP" => Signal::HUP,
        "QUIT" => Signal::QUIT,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        _ => panic!("unknown signal {name}"),
    };
    kill_process(pid, signal).is_ok()
}

/// Kills a process with SIGKILL and waits until it is dead.
///
/// # Panics
/// When there is none, or it lives on.
pub async fn kill(pid: u32) {
    assert!(signal("KILL", pid), "no process {pid}");
    eventually("the process is dead", WAIT_MAX, async || if lives(pid) { Err("it lives".into()) } else { Ok(()) }).await;
}

/// Whether SIGKILL ended a process.
///
/// # Errors
/// How it ended instead.
pub fn killed(status: ExitStatus) -> Result<(), String> {
    if status.signal() == Some(9) { Ok(()) } else { Err(format!("not ended by signal 9: {status}")) }
}

/// Whether a process lives. A process that ended and was not waited for does not.
#[must_use]
pub fn lives(pid: u32) -> bool {
    state(pid).is_some_and(|state| !matches!(state, 'Z' | 'X'))
}

/// The state of a process as `/proc` has it: `T` for one that was stopped; `None` when there is no such process.
#[must_use]
pub fn state(pid: u32) -> Option<char> {
    let stat = std::fs::read_to_string(format!("/proc/{pid}/stat")).ok()?;
    stat.rsplit_once(") ")?.1.chars().next()
}
