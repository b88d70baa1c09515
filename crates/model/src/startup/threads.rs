//! What Linux shows of the threads that start the engine. That is the only sign of life from within a long call of a library.
//!
//! Those threads have the process's name or the engine's, which their own threads inherit. Others answer probes and send heartbeats
//! however stuck the start is.

use std::collections::HashMap;
use std::ffi::OsString;
use std::fs;
use std::path::Path;

/// The name that a node gives its engine's thread.
const ENGINE_THREAD: &str = "engine";
/// Fewer minor faults in a tick show no work: NUMA balancing causes some in a thread that spins.
const MINOR_FAULTS_MIN: u64 = 64;

#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct Activity {
    /// A thread has read a mapped file from storage, or has taken new memory.
    pub(super) has_touched_memory: bool,
    /// A thread has been on a processor, or has waited for one, all the time. One that polls sleeps in between, and does not count.
    pub(super) is_running: bool,
}

pub(super) struct Threads {
    process_name: String,
    /// By thread id, at the last look.
    seen: HashMap<OsString, Stat>,
}

/// Of `/proc/PID/task/TID/stat` and `status`; see proc_pid_stat(5).
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct Stat {
    name: String,
    is_running: bool,
    minor_faults: u64,
    major_faults: u64,
    /// Voluntary context switches.
    sleeps: u64,
}

impl Threads {
    pub(super) fn new() -> Self {
        let process_name = fs::read_to_string("/proc/self/comm").unwrap_or_default().trim_end().to_owned();
        Self { process_name, seen: HashMap::new() }
    }

    /// Since the last call.
    pub(super) fn activity(&mut self) -> Activity {
        let (before, mut activity) = (std::mem::take(&mut self.seen), Activity::default());
        for task in fs::read_dir("/proc/self/task").into_iter().flatten().flatten() {
            let stat = Stat::read(&task.path());
            let Some(stat) = stat.filter(|stat| stat.name == ENGINE_THREAD || stat.name == self.process_name) else { continue };
            let last = before.get(&task.file_name()).cloned().unwrap_or_default();
            activity.is_running |= stat.has_run_since(&last);
            activity.has_touched_memory |=
                stat.major_faults > last.major_faults || stat.minor_faults >= last.minor_faults + MINOR_FAULTS_MIN;
            self.seen.insert(task.file_name(), stat);
        }
        activity
    }
}

impl Stat {
    fn read(task: &Path) -> Option<Self> {
        let text = |file: &str| fs::read_to_string(task.join(file)).ok();
        Self::parse(&text("stat")?, &text("status")?)
    }

    fn parse(line: &str, status: &str) -> Option<Self> {
        let (name, rest) = line.split_once('(')?.1.rsplit_once(") ")?;
        let fields: Vec<&str> = rest.split(' ').collect();
        let count = |index: usize| fields.get(index)?.parse::<u64>().ok();
        let sleeps = status.lines().find_map(|line| line.strip_prefix("voluntary_ctxt_switches:")?.trim().parse().ok());
        let sleeps = sleeps.unwrap_or(0);
        Some(Self { name: name.into(), is_running: fields[0] == "R", minor_faults: count(7)?, major_faults: count(9)?, sleeps })
    }

    const fn has_run_since(&self, last: &Self) -> bool {
        last.is_running && self.is_running && self.sleeps == last.sleeps
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stat_line_is_read_whatever_the_threads_name() {
        let status = "Name:\ta\nvoluntary_ctxt_switches:\t7\nnonvoluntary_ctxt_switches:\t9\n";
        let stat = Stat::parse("812 (a) (b) R 1 812 812 0 -1 4194304 977 5 31 6 20 3 0 0 20 0", status).unwrap();
        assert_eq!(stat, Stat { name: "a) (b".into(), is_running: true, minor_faults: 977, major_faults: 31, sleeps: 7 });
        assert_eq!(Stat::parse("812 (a) S 1", status), None);
    }

    #[test]
    fn a_thread_that_polls_does_not_count_as_running() {
        let stat = |is_running, sleeps| Stat { is_running, sleeps, ..Stat::default() };
        assert!(stat(true, 5).has_run_since(&stat(true, 5)));
        assert!(!stat(true, 30).has_run_since(&stat(true, 5)));
        assert!(!stat(true, 5).has_run_since(&stat(false, 5)));
    }

    #[test]
    fn an_engine_that_takes_memory_is_active() {
        let engine = std::thread::Builder::new().name(ENGINE_THREAD.into()).spawn(|| {
            let mut threads = Threads::new();
            threads.activity();
            // Enough faults also in huge pages.
            std::hint::black_box(vec![1u8; 160 << 20]);
            threads.activity()
        });
        assert!(engine.unwrap().join().unwrap().has_touched_memory);
    }
}
