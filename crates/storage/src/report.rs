//! Sends the results of jobs to the store, and signs of life while a job takes long.

use std::sync::Arc;
use std::time::{Duration, SystemTime};

use millrace_scheduler::tier::Done;
use parking_lot::Mutex;

use crate::FileSystem;

/// The shortest time between two [`Done::Progress`].
const PROGRESS_INTERVAL: Duration = Duration::from_millis(200);

pub(crate) struct Reporter {
    send: Box<dyn Fn(Done) + Send + Sync>,
    clock: Arc<dyn FileSystem>,
    last_progress: Mutex<SystemTime>,
}

impl Reporter {
    pub fn new(clock: Arc<dyn FileSystem>, send: Box<dyn Fn(Done) + Send + Sync>) -> Self {
        Self { send, last_progress: Mutex::new(clock.now()), clock }
    }

    pub fn send(&self, done: Done) {
        (self.send)(done);
    }

    /// A write call, or a step of a listing or a deletion, has finished.
    pub fn progress(&self) {
        let now = self.clock.now();
        let mut last = self.last_progress.lock();
        // A clock that was set back must not silence the tier.
        if now.duration_since(*last).is_ok_and(|elapsed| elapsed < PROGRESS_INTERVAL) {
            return;
        }
        *last = now;
        drop(last);
        self.send(Done::Progress);
    }
}
