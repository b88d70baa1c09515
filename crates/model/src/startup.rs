//! The phases of a node's start, and the watchdog that ends the process when one of them stops moving.
//!
//! A hang in a driver or in NCCL cannot be interrupted, so the watchdog is a thread of its own, and each rank has one. Ranks wait for each
//! other, so the progress of any rank counts for all: their links pass it on ([`Neighbour`]). `deadline` has the rule.
//!
//! Until [`watch`] is called, and once the node serves, the functions here do nothing.

mod deadline;
mod phase;
mod threads;

use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use parking_lot::Mutex;

use self::deadline::{Deadline, Signs, TICK, Verdict};
pub(crate) use self::phase::Phase;
use self::threads::Threads;
use crate::ranks::child_rank;

/// A process starts once.
static START: Mutex<Option<Start>> = Mutex::new(None);

/// Takes a line of text on any thread.
type Listener = Arc<dyn Fn(&str) + Send + Sync>;

struct Start {
    phase: Phase,
    /// Whether the startup check has loaded the kernels that later steps launch.
    has_kernels: bool,
    /// Since the last tick: whether this process has finished a piece of work, and whether another rank has reported progress.
    has_advanced: bool,
    has_heard: bool,
    /// For each [`Neighbour`]: whether there is progress that it has not been told of.
    untold: Vec<bool>,
    on_phase: Option<Box<dyn Fn(&'static str) + Send>>,
    on_failure: Listener,
    /// This rank's name, and how it ends the others.
    rank: Option<(String, Listener)>,
}

/// Begins the start. If it makes no progress for `timeout`, `on_failure` hears why, and the process exits with 1. A `timeout` of zero
/// sets no deadline.
///
/// # Errors
/// The system gives no thread.
pub fn watch(timeout: Duration, on_failure: impl Fn(&str) + Send + Sync + 'static) -> std::io::Result<()> {
    *START.lock() = Some(Start {
        phase: Phase::Device,
        has_kernels: false,
        has_advanced: false,
        has_heard: false,
        untold: Vec::new(),
        on_phase: None,
        on_failure: Arc::new(on_failure),
        rank: None,
    });
    std::thread::Builder::new().name("startup".into()).spawn(move || run_watchdog(timeout)).map(drop)
}

/// `on_phase` hears the name of each phase from now on.
pub fn report_phases(on_phase: impl Fn(&'static str) + Send + 'static) {
    with_start(|start| start.on_phase = Some(Box::new(on_phase)));
}

/// Begins to look for `model`. One that is not a local path may have to be fetched.
pub fn locate(model: &Path) {
    enter(Phase::Files);
    if !model.exists() {
        enter(Phase::Fetch);
    }
}

/// The node serves. An engine learns that when it gets its failure handler, and other ranks from rank 0.
pub(crate) fn end() {
    START.lock().take();
}

pub(crate) fn enter(phase: Phase) {
    with_start(|start| start.enter(phase));
}

/// A capture begins. Those of the warm-up are a phase of their own.
pub(crate) fn capture() {
    with_start(|start| {
        if start.phase == Phase::WarmUp {
            start.enter(Phase::Capture);
        }
    });
}

/// A piece of work has ended, such as a step.
pub(crate) fn advance() {
    with_start(|start| start.has_advanced = true);
}

/// The startup check has run, so later steps compile nothing.
pub(crate) fn kernels_are_loaded() {
    with_start(|start| start.has_kernels = true);
}

/// This process is one of several ranks. `end_others` gets the cause of a timeout first.
pub(crate) fn as_rank(name: String, end_others: impl Fn(&str) + Send + Sync + 'static) {
    with_start(|start| start.rank = Some((name, Arc::new(end_others))));
}

/// Reports why the process is about to exit.
pub(crate) fn report_failure(cause: &str) {
    if let Some(on_failure) = with_start(|start| start.on_failure.clone()) {
        on_failure(cause);
    }
}

/// The rank at the other end of a link. Links form a tree, so progress that is never told back cannot circle.
#[derive(Clone, Copy)]
pub(crate) struct Neighbour(Option<usize>);

impl Neighbour {
    pub(crate) fn add() -> Self {
        Self(with_start(|start| {
            start.untold.push(false);
            start.untold.len() - 1
        }))
    }

    /// It has reported progress, its own or that of a rank behind it.
    pub(crate) fn hear(self) {
        with_start(|start| {
            start.has_heard = true;
            for (index, is_untold) in start.untold.iter_mut().enumerate() {
                *is_untold |= Some(index) != self.0;
            }
        });
    }

    /// Whether it must be told of progress now.
    pub(crate) fn take_news(self) -> bool {
        self.0.and_then(|index| with_start(|start| std::mem::take(&mut start.untold[index]))).unwrap_or(false)
    }
}

impl Start {
    fn enter(&mut self, phase: Phase) {
        if std::mem::replace(&mut self.phase, phase) == phase {
            return;
        }
        self.has_advanced = true;
        // The ranks of a host share a log, whose last such line `millctl` shows.
        match child_rank() {
            Some(rank) => tracing::debug!(rank, "startup phase: {}", phase.name()),
            None => tracing::info!("startup phase: {}", phase.name()),
        }
        if let Some(on_phase) = &self.on_phase {
            on_phase(phase.name());
        }
    }

    /// Returns the cause of the end, if the deadline has passed.
    fn tick(&mut self, deadline: &mut Deadline, activity: threads::Activity) -> Option<String> {
        let is_call_long = self.phase.has_long_calls(self.has_kernels) || millrace_kernels::cuda::is_in_long_call();
        let signs = Signs {
            has_advanced: std::mem::take(&mut self.has_advanced) || activity.has_touched_memory,
            has_heard: std::mem::take(&mut self.has_heard),
            may_be_working: activity.is_running && is_call_long,
        };
        match deadline.tick(self.phase.limit(), signs) {
            Verdict::Moving => self.untold.fill(true),
            Verdict::Waiting => {}
            Verdict::Expired(silence) => return Some(self.cause(silence)),
        }
        None
    }

    fn cause(&self, silence: Duration) -> String {
        let rank = self.rank.as_ref().map(|(name, _)| format!("{name}: ")).unwrap_or_default();
        let (seconds, phase, advice) = (silence.as_secs(), self.phase.name(), self.phase.advice());
        format!("{rank}the start has made no progress for {seconds} s while {phase} (--startup-timeout); {advice}")
    }
}

fn with_start<T>(call: impl FnOnce(&mut Start) -> T) -> Option<T> {
    START.lock().as_mut().map(call)
}

fn run_watchdog(timeout: Duration) {
    let (mut deadline, mut threads) = (Deadline::new(timeout), Threads::new());
    let mut reads = millrace_checkpoint::weight_reads();
    let cause = loop {
        std::thread::sleep(TICK);
        if std::mem::replace(&mut reads, millrace_checkpoint::weight_reads()) != reads {
            advance();
        }
        let activity = threads.activity();
        match with_start(|start| start.tick(&mut deadline, activity)) {
            None => return,
            Some(None) => {}
            Some(Some(cause)) => break cause,
        }
    };
    let Some(Start { rank, on_failure, .. }) = START.lock().take() else { return };
    if let Some((_, end_others)) = rank {
        end_others(&cause);
    }
    on_failure(&cause);
    // The exit handlers of a GPU's libraries would wait for the device.
    millrace_c10d::exit_now(1)
}
