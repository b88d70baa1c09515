//! The threads that compile grammars and compute token masks beside the engine.
//!
//! A job cannot be interrupted, so fairness comes from limits. Quick and slow jobs have separate threads. Of either kind, one tenant
//! runs at most a job for every four cores, and the tenants that wait take turns.

use std::collections::{HashMap, VecDeque};
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use millrace_scheduler::node::NodeInput;
use millrace_types::engine::{MaskJob, Masker};
use millrace_types::identity::Owner;
use parking_lot::{Condvar, Mutex};
use tokio::sync::mpsc;

use super::event::Event;
use super::priority;

const CORES_PER_JOB: usize = 4;
/// Jobs of one kind that one tenant runs at a time, however many cores there are.
const TENANT_JOBS_MAX: usize = 8;
/// Tenants that can use their whole share at the same time.
const SHARES: usize = 4;
/// How much nicer than the engine slow jobs are: they get half of an engine thread's share of a contested core.
const SLOW_NICER: i32 = 3;

/// Takes jobs, and sends each back as an event. The threads end when this is dropped.
pub(super) struct MaskWorkers {
    quick: Arc<Pool>,
    slow: Arc<Pool>,
}

struct Pool {
    queue: Mutex<Queue>,
    changed: Condvar,
}

/// At most one job of each sequence, and those of ended sequences until their tenant's next job comes.
#[derive(Default)]
struct Queue {
    /// In the order of their turns. No tenant is here without a job.
    waiting: VecDeque<(Owner, VecDeque<MaskJob>)>,
    running: HashMap<Owner, usize>,
    tenant_jobs_max: usize,
    closed: bool,
}

impl MaskWorkers {
    /// Starts the threads for an engine that has `cores`.
    pub(super) fn start(masker: &Masker, events: &mpsc::Sender<Event>, cores: usize) -> std::io::Result<Self> {
        let tenant_jobs_max = (cores / CORES_PER_JOB).clamp(1, TENANT_JOBS_MAX);
        let pool = || Arc::new(Pool { queue: Mutex::new(Queue { tenant_jobs_max, ..Queue::default() }), changed: Condvar::new() });
        let workers = Self { quick: pool(), slow: pool() };
        for (pool, nicer) in [(&workers.quick, 0), (&workers.slow, SLOW_NICER)] {
            for _ in 0..SHARES * tenant_jobs_max {
                let (pool, masker, events) = (pool.clone(), masker.clone(), events.clone());
                std::thread::Builder::new().name("masks".into()).spawn(move || {
                    priority::lower(priority::ENGINE + nicer);
                    pool.work(&masker, &events);
                })?;
            }
        }
        Ok(workers)
    }

    pub(super) fn submit(&self, job: MaskJob) {
        let pool = if job.is_slow { &self.slow } else { &self.quick };
        if pool.queue.lock().push(job) {
            pool.changed.notify_one();
        }
    }
}

impl Drop for MaskWorkers {
    fn drop(&mut self) {
        for pool in [&self.quick, &self.slow] {
            pool.queue.lock().closed = true;
            pool.changed.notify_all();
        }
    }
}

impl Pool {
    fn work(&self, masker: &Masker, events: &mpsc::Sender<Event>) {
        while let Some(mut job) = self.next() {
            run(masker, &mut job);
            self.queue.lock().finish(job.owner);
            if events.blocking_send(Event::Node(NodeInput::Masked(job))).is_err() {
                return;
            }
        }
    }

    fn next(&self) -> Option<MaskJob> {
        let mut queue = self.queue.lock();
        while !queue.closed {
            match queue.pop() {
                Some(job) => return Some(job),
                None => self.changed.wait(&mut queue),
            }
        }
        None
    }
}

impl Queue {
    /// Returns whether its tenant may begin a job now.
    fn push(&mut self, job: MaskJob) -> bool {
        let owner = job.owner;
        match self.waiting.iter_mut().find(|(tenant, _)| *tenant == owner) {
            Some((_, jobs)) => {
                jobs.retain(|job| job.options.strong_count() > 0);
                jobs.push_back(job);
            }
            None => self.waiting.push_back((owner, [job].into())),
        }
        self.has_room(owner)
    }

    fn has_room(&self, owner: Owner) -> bool {
        self.running.get(&owner).is_none_or(|running| *running < self.tenant_jobs_max)
    }

    fn pop(&mut self) -> Option<MaskJob> {
        let turn = self.waiting.iter().position(|(owner, _)| self.has_room(*owner))?;
        let (owner, mut jobs) = self.waiting.remove(turn)?;
        let job = jobs.pop_front()?;
        self.waiting.extend((!jobs.is_empty()).then_some((owner, jobs)));
        *self.running.entry(owner).or_default() += 1;
        Some(job)
    }

    fn finish(&mut self, owner: Owner) {
        self.running.entry(owner).and_modify(|running| *running -= 1);
        self.running.retain(|_, running| *running > 0);
    }
}

/// A panic fails the job's request, not the thread.
fn run(masker: &Masker, job: &mut MaskJob) {
    if catch_unwind(AssertUnwindSafe(|| masker(job))).is_err() {
        job.masks = Err("the grammar engine failed".into());
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::TokenMask;
    use millrace_types::ids::{AttemptId, RequestId};
    use millrace_types::message::Options;

    use super::*;

    fn job(id: u128, tenant: u64, options: &Arc<Options>) -> MaskJob {
        MaskJob::new(AttemptId { request: RequestId(id), attempt: 0 }, Owner(tenant), options)
    }

    #[test]
    fn tenants_take_turns_within_their_share_and_ended_sequences_are_skipped() {
        let (options, mut queue) = (Arc::default(), Queue { tenant_jobs_max: 2, ..Queue::default() });
        queue.push(job(0, 1, &Arc::default()));
        [(1, 1), (2, 1), (3, 1), (4, 2), (5, 3)].into_iter().for_each(|(id, tenant)| _ = queue.push(job(id, tenant, &options)));
        let all = |queue: &mut Queue| std::iter::from_fn(|| queue.pop()).map(|job| job.attempt.request.0).collect::<Vec<_>>();
        assert_eq!(all(&mut queue), [1, 4, 5, 2]);
        queue.finish(Owner(1));
        assert_eq!(all(&mut queue), [3]);
    }

    #[test]
    fn a_blocked_job_delays_only_its_tenants_slow_jobs_and_a_panic_only_its_request() {
        let (gate, options, (events_tx, mut events)) = (Arc::new(Mutex::new(())), Arc::default(), mpsc::channel(8));
        let (closed, shared) = (gate.lock(), gate.clone());
        let masker: Masker = Arc::new(move |job| {
            drop((job.attempt.request.0 == 0).then(|| shared.lock()));
            assert_ne!(job.attempt.request.0, 4, "the panic under test");
            job.masks = Ok(vec![TokenMask::Any]);
        });
        let workers = MaskWorkers::start(&masker, &events_tx, 2).unwrap();
        let submit = |id, tenant, is_slow| {
            let mut job = job(id, tenant, &options);
            job.is_slow = is_slow;
            workers.submit(job);
        };
        let mut next = || match events.blocking_recv() {
            Some(Event::Node(NodeInput::Masked(job))) => (job.attempt.request.0, job.masks.is_ok()),
            _ => panic!("another event"),
        };
        submit(0, 1, true);
        submit(1, 1, true);
        for (id, tenant, is_slow) in [(2, 2, true), (3, 1, false), (4, 2, true), (5, 2, true)] {
            submit(id, tenant, is_slow);
            assert_eq!(next(), (id, id != 4));
        }
        drop(closed);
        assert_eq!([next(), next()], [(0, true), (1, true)]);
    }
}
