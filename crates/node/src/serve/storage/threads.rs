//! The threads of one tier. Each runs the tasks of one [`Lane`], as [`Order`] gives them out.

use std::collections::VecDeque;
use std::io;
use std::sync::Arc;

use millrace_scheduler::tier::{Job, Medium};
use millrace_storage::{Driver, Lane, Order, Pool, Task};
use parking_lot::{Condvar, Mutex};

/// A running tier. When this is dropped, each thread ends as soon as its lane has no task.
pub(super) struct Threads(Arc<Tier>);

struct Tier {
    driver: Driver,
    pool: Arc<dyn Pool + Send + Sync>,
    /// The event loop takes this lock, so no I/O is done under it.
    queues: Mutex<Queues>,
    /// For each lane: its queue has a task, or the tier is closed.
    wakers: [Condvar; Lane::ALL.len()],
}

#[derive(Default)]
struct Queues {
    order: Order,
    /// For each lane, the tasks that wait for a thread.
    lanes: [VecDeque<Task>; Lane::ALL.len()],
    is_closed: bool,
}

impl Threads {
    pub(super) fn start(driver: Driver, pool: Arc<dyn Pool + Send + Sync>) -> io::Result<Self> {
        let drives = driver.config().paths.len();
        let threads = Self(Arc::new(Tier { driver, pool, queues: Mutex::default(), wakers: Default::default() }));
        for lane in Lane::ALL {
            for _ in 0..lane.threads(drives) {
                let tier = threads.0.clone();
                std::thread::Builder::new().name(thread_name(lane).into()).spawn(move || tier.run(lane))?;
            }
        }
        Ok(threads)
    }

    pub(super) fn medium(&self) -> Medium {
        self.0.driver.config().medium
    }

    pub(super) fn driver(&self) -> &Driver {
        &self.0.driver
    }

    pub(super) fn submit(&self, job: Job) {
        let task = self.0.driver.prepare(job, &*self.0.pool);
        let mut queues = self.0.queues.lock();
        queues.order.submit(task);
        self.0.dispatch(&mut queues);
    }
}

impl Drop for Threads {
    fn drop(&mut self) {
        self.0.queues.lock().is_closed = true;
        for waker in &self.0.wakers {
            waker.notify_all();
        }
    }
}

impl Tier {
    fn run(&self, lane: Lane) {
        while let Some(mut task) = self.next_task(lane) {
            while !task.step(&self.driver, &*self.pool) {}
            let mut queues = self.queues.lock();
            queues.order.finish(task);
            self.dispatch(&mut queues);
        }
    }

    fn next_task(&self, lane: Lane) -> Option<Task> {
        let mut queues = self.queues.lock();
        self.wakers[lane as usize].wait_while(&mut queues, |queues| queues.lanes[lane as usize].is_empty() && !queues.is_closed);
        queues.lanes[lane as usize].pop_front()
    }

    fn dispatch(&self, queues: &mut Queues) {
        while let Some(task) = queues.order.poll() {
            let lane = task.lane() as usize;
            queues.lanes[lane].push_back(task);
            self.wakers[lane].notify_one();
        }
    }
}

const fn thread_name(lane: Lane) -> &'static str {
    match lane {
        Lane::Read => "kv-read",
        Lane::Write => "kv-write",
        Lane::Update => "kv-order",
        Lane::Background => "kv-sweep",
    }
}
