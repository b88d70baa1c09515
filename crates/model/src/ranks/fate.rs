//! A node fails as a unit. The first failure that a process sees closes its links and kills its children, so all other ranks see one too.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use millrace_types::engine::{EngineError, FailureHandler};
use parking_lot::{Condvar, Mutex};

use crate::startup;

/// The least silence that is tolerated until the node serves. Pinning or faulting in memory can stall a whole process.
const STARTING_TIMEOUT: Duration = Duration::from_secs(60);
/// A collective fails when a peer dies. Its link says which peer and how, a moment later.
const CAUSE_WAIT: Duration = Duration::from_millis(500);
/// Time for a failed process to end by itself. It cannot while it loads weights, or waits in a collective.
const EXIT_WAIT: Duration = Duration::from_secs(3);

type Cleanup = Box<dyn FnOnce(&str) + Send>;

/// Whether this process's part of the node has ended, and what to do then.
pub(super) struct Fate {
    state: Mutex<State>,
    ended: Condvar,
    is_serving: AtomicBool,
    timeout: Duration,
}

#[derive(Default)]
struct State {
    cause: Option<String>,
    cleanups: Vec<Cleanup>,
    handler: Option<FailureHandler>,
}

impl Fate {
    pub(super) fn new(timeout: Duration) -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), ended: Condvar::new(), is_serving: AtomicBool::new(false), timeout })
    }

    /// Has a start that hangs in this process end the other ranks too. `name` is this rank's.
    pub(super) fn end_with_start(self: &Arc<Self>, name: String) {
        let fate = self.clone();
        startup::as_rank(name, move |cause| _ = fate.end(cause));
    }

    /// How long a peer may be silent.
    pub(super) fn timeout(&self) -> Duration {
        if self.is_serving.load(Ordering::Relaxed) { self.timeout } else { self.timeout.max(STARTING_TIMEOUT) }
    }

    pub(super) fn begin_serving(&self) {
        self.is_serving.store(true, Ordering::Relaxed);
    }

    pub(super) fn cause(&self) -> Option<String> {
        self.state.lock().cause.clone()
    }

    /// Runs `cleanup` with the cause at the end, or now if that has passed.
    pub(super) fn at_end(&self, cleanup: impl FnOnce(&str) + Send + 'static) {
        let mut state = self.state.lock();
        let Some(cause) = state.cause.clone() else { return state.cleanups.push(Box::new(cleanup)) };
        drop(state);
        cleanup(&cause);
    }

    /// `handler` hears of a failure after the cleanups, and is expected to end the process.
    pub(super) fn set_handler(&self, handler: FailureHandler) {
        let mut state = self.state.lock();
        let Some(cause) = state.cause.clone() else { return state.handler = Some(handler) };
        drop(state);
        handler(EngineError(cause));
    }

    /// Ends the other ranks and leaves this process running. Returns whether this is the first cause.
    pub(super) fn end(&self, cause: &str) -> bool {
        let mut state = self.state.lock();
        if state.cause.is_some() {
            return false;
        }
        state.cause = Some(cause.to_owned());
        let cleanups = std::mem::take(&mut state.cleanups);
        drop(state);
        self.ended.notify_all();
        cleanups.into_iter().for_each(|cleanup| cleanup(cause));
        true
    }

    /// Ends all ranks, this one too. Returns the first cause.
    pub(super) fn fail(&self, cause: String) -> String {
        if !self.end(&cause) {
            return self.cause().unwrap_or(cause);
        }
        let last_resort = cause.clone();
        // Unit tests share their process.
        if !cfg!(test) {
            std::thread::spawn(move || {
                std::thread::sleep(EXIT_WAIT);
                tracing::error!(cause = last_resort, "a rank has failed; exiting");
                startup::report_failure(&last_resort);
                millrace_c10d::exit_now(1)
            });
        }
        let handler = self.state.lock().handler.take();
        handler.into_iter().for_each(|handler| handler(EngineError(cause.clone())));
        cause
    }

    /// As [`Self::fail`], for an error that may only be the effect of another rank's end.
    pub(super) fn fail_in_collective(&self, cause: String) -> String {
        self.ended.wait_while_for(&mut self.state.lock(), |state| state.cause.is_none(), CAUSE_WAIT);
        self.fail(cause)
    }

    /// Starts a thread whose error or panic fails the node.
    pub(super) fn spawn(self: &Arc<Self>, name: &str, work: impl FnOnce() -> Result<(), String> + Send + 'static) {
        let (fate, panicked) = (self.clone(), format!("thread {name} panicked"));
        let run = move || catch_unwind(AssertUnwindSafe(work)).unwrap_or(Err(panicked)).map_err(|cause| fate.fail(cause));
        if let Err(error) = std::thread::Builder::new().name(name.into()).spawn(run) {
            self.fail(format!("starting thread {name}: {error}"));
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc::channel;

    use super::*;

    #[test]
    fn the_first_cause_reaches_cleanups_and_then_the_handler_however_late_they_come() {
        let (fate, (told, heard)) = (Fate::new(Duration::ZERO), channel());
        let [early, handler, late] = [(); 3].map(|()| told.clone());
        fate.set_handler(Arc::new(move |error| handler.send(format!("handler: {}", error.0)).unwrap()));
        fate.at_end(move |cause| early.send(format!("early: {cause}")).unwrap());
        fate.spawn("test", || panic!("on purpose"));
        assert_eq!([(); 2].map(|()| heard.recv().unwrap()), ["early: thread test panicked", "handler: thread test panicked"]);
        assert_eq!(fate.fail("second".into()), "thread test panicked");
        fate.at_end(move |cause| late.send(format!("late: {cause}")).unwrap());
        assert_eq!(heard.try_iter().collect::<Vec<_>>(), ["late: thread test panicked"]);
    }
}
