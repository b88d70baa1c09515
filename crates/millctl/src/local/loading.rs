//! Progress while nodes load the model: one line that is redrawn on a terminal, and a line now and then in a log.

use std::io::{IsTerminal, Write};
use std::path::PathBuf;
use std::time::{Duration, Instant};

use bytesize::ByteSize;
use millrace_types::message::Role;

use super::logs::log_tail;
use super::{Say, State};

/// How often [`Loading::show`] should be called.
pub const TICK: Duration = Duration::from_millis(250);
const LINE_INTERVAL: Duration = Duration::from_secs(5);
const BAR_CELLS: usize = 16;
/// A line that wraps cannot be redrawn.
const COLUMNS_MAX: usize = 79;

pub struct Loading {
    began: Instant,
    told: Instant,
    say: Say,
    is_terminal: bool,
    drawn: bool,
    download: String,
}

impl Loading {
    pub fn new(say: Say) -> Self {
        let is_terminal = std::io::stderr().is_terminal() && std::env::var_os("TERM").is_none_or(|term| term != "dumb");
        Self { began: Instant::now(), told: Instant::now(), say, is_terminal, drawn: false, download: String::new() }
    }

    pub fn elapsed(&self) -> Duration {
        self.began.elapsed()
    }

    /// `log` gives the log file of a process.
    pub fn show(&mut self, states: &[State], log: impl Fn(&str) -> PathBuf) {
        let starting = states.iter().filter(|state| !state.serves);
        let tails: Vec<(&str, String)> = starting.map(|state| (state.name.as_str(), log_tail(&log(&state.name)))).collect();
        let phase = tails.iter().find_map(|(_, tail)| last_phase(tail)).unwrap_or("loading the model");
        let Some(line) = line(phase, states, self.elapsed(), resident_bytes) else { return self.clear() };
        let pool = tails.iter().find_map(|(name, tail)| pool_line(name, tail));
        self.draw(&pool.unwrap_or(line));
    }

    /// Shows a node's log line about its download. The time until a new one does not count as loading.
    pub(crate) fn show_download(&mut self, line: String) {
        // After the time, the level and the module.
        self.draw(line.split_once(": ").map_or(&line, |(_, message)| message));
        if line != self.download {
            (self.began, self.download) = (Instant::now(), line);
        }
    }

    fn draw(&mut self, line: &str) {
        if self.is_terminal {
            let line = millrace_files::escape::terminal(line);
            // The cursor goes back to the start, so that a message overwrites the line instead of continuing it.
            let _ = write!(std::io::stderr(), "\x1b[K{line:.COLUMNS_MAX$}\r");
            self.drawn = true;
        } else if self.told.elapsed() >= LINE_INTERVAL {
            self.told = Instant::now();
            (self.say)(line);
        }
    }

    pub fn clear(&mut self) {
        if std::mem::take(&mut self.drawn) {
            let _ = write!(std::io::stderr(), "\x1b[K");
        }
    }
}

impl Drop for Loading {
    fn drop(&mut self) {
        self.clear();
    }
}

/// `None` when no node is loading. The bar counts nodes; their memory shows that the others advance.
fn line(phase: &str, states: &[State], elapsed: Duration, resident: fn(u32) -> Option<u64>) -> Option<String> {
    let nodes: Vec<&State> = states.iter().filter(|state| state.kind != Role::Coordinator).collect();
    let (loaded, all) = (nodes.iter().filter(|node| node.serves).count(), nodes.len());
    let filled = (loaded < all).then(|| BAR_CELLS * loaded / all)?;
    let memory = ByteSize(nodes.iter().filter_map(|node| resident(node.pid?)).sum());
    let bar = "#".repeat(filled) + &"-".repeat(BAR_CELLS - filled);
    Some(format!("{phase} [{bar}] {loaded}/{all} nodes, {memory} in memory, {} s", elapsed.as_secs()))
}

/// The phase of its start that a node has logged last.
fn last_phase(tail: &str) -> Option<&str> {
    tail.rsplit_once("startup phase: ")?.1.lines().next()
}

/// The progress of a node that is allocating or page-locking its host pool, which takes minutes for a terabyte.
fn pool_line(name: &str, tail: &str) -> Option<String> {
    let last = tail.lines().last()?;
    Some(format!("{name}: {}", &last[last.find("host KV pool: ")?..]))
}

fn resident_bytes(pid: u32) -> Option<u64> {
    let status = std::fs::read_to_string(format!("/proc/{pid}/status")).ok()?;
    let kib = status.lines().find_map(|line| line.strip_prefix("VmRSS:"))?.trim().strip_suffix("kB")?;
    Some(kib.trim().parse::<u64>().ok()? * 1024)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_line_counts_nodes_and_their_memory_until_all_have_loaded() {
        let state = |kind, serves| State { pid: Some(1), serves, ..State::new("x", kind) };
        let states = [state(Role::Coordinator, false), state(Role::Decode, true), state(Role::Prefill, false)];
        let shown = |states| line("loading the model", states, Duration::from_secs(7), |_| Some(1 << 30));
        assert_eq!(shown(&states).unwrap(), "loading the model [########--------] 1/2 nodes, 2.0 GiB in memory, 7 s");
        assert_eq!(shown(&states[..2]), None);
        assert!(resident_bytes(std::process::id()).unwrap() > 0);
    }

    #[test]
    fn the_line_shows_a_nodes_phase_or_its_host_pool() {
        let log = tempfile::NamedTempFile::new().unwrap();
        let (sender, said) = std::sync::mpsc::channel();
        let mut loading = Loading::new(std::sync::Arc::new(move |line: &str| sender.send(line.to_owned()).unwrap()));
        loading.is_terminal = false;
        let mut shown = |text: &str| {
            std::fs::write(&log, text).unwrap();
            loading.told -= LINE_INTERVAL;
            loading.show(&[State::new("decode-1", Role::Decode)], |_| log.path().into());
            said.try_recv().unwrap()
        };
        let progress = "12:00 INFO page_lock: host KV pool: allocating 1.0 TiB, 7% done\n";
        assert_eq!(shown(progress), "decode-1: host KV pool: allocating 1.0 TiB, 7% done");
        assert!(shown(&format!("{progress}12:01 INFO page_lock: host KV pool page-locked\n")).starts_with("loading the model"));
        let phases =
            "12:02 INFO startup: startup phase: warming up\n12:03 INFO startup: startup phase: capturing CUDA graphs\n12:04 x\n";
        assert!(shown(phases).starts_with("capturing CUDA graphs [-"));
    }
}
