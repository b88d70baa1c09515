//! Stands in for a node's storage threads: each task of the driver runs after a delay from the seed, so tasks end in any order
//! that `millrace_storage::Order` allows.

use std::cell::RefCell;
use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;
use std::sync::mpsc::{Receiver, channel};

use millrace_scheduler::node::NodeInput;
use millrace_scheduler::tier::{Done, Job, Key, Medium};
use millrace_storage::{Driver, Lane, Order};
use millrace_types::ids::BlockHash;

use super::checks::{PendingWrite, SweepWatch};
use super::mount::{Mount, Trace, Trouble};
use super::pool::{NodePool, Snapshot, copied_slots};
use super::{Access, Progress, SHARED_VOLUME, Storage, Task};
use crate::event::{Host, Life};

/// With fixed rates, the time of a step apart from its blocks.
const STEP_US: u64 = 100;

/// The storage state of one process of a node.
pub(super) struct Process {
    life: Life,
    mount: Mount,
    tiers: BTreeMap<Medium, Tier>,
}

impl Drop for Process {
    /// A process that ends cleans nothing up.
    fn drop(&mut self) {
        self.mount.set_trouble(Trouble::Dead);
    }
}

pub(super) struct Tier {
    pub medium: Medium,
    driver: Driver,
    reports: Receiver<Done>,
    order: Order,
    /// The tasks that have a thread, by their serial number.
    running: BTreeMap<u64, Running>,
    /// The writes that wait for a thread.
    queued_writes: VecDeque<millrace_storage::Task>,
    /// The writes of runs that have no result yet, by their serial number.
    pub writes: BTreeMap<u64, PendingWrite>,
    /// The first block of each file or end of a file that has yet to be deleted, by the serial number of the task.
    removals: BTreeMap<u64, Vec<Key>>,
    pub sweep: SweepWatch,
}

struct Running {
    task: millrace_storage::Task,
    lane: Lane,
    /// The last step has run, and only its time has to pass.
    is_over: bool,
}

impl Storage {
    pub fn run(&mut self, access: &mut Access<'_>, task: Task) -> Progress {
        self.machine.set_time(access.now);
        let (Task::Job(medium, ..) | Task::Step(medium, _)) = task;
        let mut process = self.take_process(access);
        let tier = process.tiers.entry(medium).or_insert_with(|| self.start_tier(access, medium, &process.mount));
        let mut progress = Progress::default();
        match task {
            Task::Job(_, job, pages) => tier.submit(job, pages),
            Task::Step(_, serial) => self.advance(access, tier, &process.mount, serial, &mut progress),
        }
        if process.mount.trouble() == Trouble::Dead {
            drop(process);
            self.cut_power(access);
            return Progress { has_crashed: true, ..Progress::default() };
        }
        self.dispatch(access, tier, &mut progress);
        self.hosts[access.host].process = Some(process);
        progress
    }

    /// The blocks from which on a host's node has given up a file of its disk, although the deletion still waits for its turn.
    pub fn pending_removals(&self, host: Host) -> BTreeSet<BlockHash> {
        let disk = self.hosts[host].process.as_ref().and_then(|process| process.tiers.get(&Medium::Disk));
        disk.into_iter().flat_map(|disk| disk.removals.values()).flatten().map(|key| key.name).collect()
    }

    fn take_process(&mut self, access: &Access<'_>) -> Process {
        match self.hosts[access.host].process.take() {
            Some(process) if process.life == access.life => process,
            _ => Process { life: access.life, mount: Mount::new(&self.machine, access.host), tiers: BTreeMap::new() },
        }
    }

    fn start_tier(&self, access: &mut Access<'_>, medium: Medium, mount: &Mount) -> Tier {
        let (sender, reports) = channel();
        let report = move |done| sender.send(done).expect("a tier outlives its driver's steps");
        Tier {
            medium,
            driver: Driver::new(self.driver_config(access.host, medium, access.random), Arc::new(mount.clone()), Box::new(report)),
            reports,
            order: Order::default(),
            running: BTreeMap::new(),
            queued_writes: VecDeque::new(),
            writes: BTreeMap::new(),
            removals: BTreeMap::new(),
            sweep: SweepWatch::default(),
        }
    }

    /// Gives a thread to each task that may run.
    fn dispatch(&mut self, access: &mut Access<'_>, tier: &mut Tier, progress: &mut Progress) {
        let mut started = Vec::new();
        while let Some(task) = tier.order.poll() {
            if task.lane() == Lane::Write { tier.queued_writes.push_back(task) } else { started.push(task) }
        }
        let writing = tier.running.values().filter(|running| running.lane == Lane::Write).count();
        let free_writers = Lane::Write.threads(tier.driver.config().paths.len()) - writing;
        started.extend(tier.queued_writes.drain(..free_writers.min(tier.queued_writes.len())));
        for task in started {
            let lane = task.lane();
            progress.next.push((self.start_delay_us(access, &task), Task::Step(tier.medium, task.serial())));
            tier.running.insert(task.serial(), Running { task, lane, is_over: false });
        }
    }

    fn start_delay_us(&mut self, access: &mut Access<'_>, task: &millrace_storage::Task) -> u64 {
        let lane = task.lane();
        let host = &mut self.hosts[access.host];
        match host.rates.or(self.rates) {
            Some(rates) if lane == Lane::Read => {
                let blocks = if let Some(Job::ReadBatch(batch)) = task.read_job() { batch.hashes.len() as u64 } else { 1 };
                host.total_read_us += blocks * rates.read_us;
                host.reading_until = host.reading_until.max(host.hanging_until).max(access.now).after(blocks * rates.read_us);
                host.reading_until.since(access.now)
            }
            Some(_) => STEP_US,
            // A slow write lets later writes, and the reads and deletions of its blocks, catch up with it.
            None if lane == Lane::Write && access.fault(30) => access.random.between(self.job_us) * 100,
            None => access.random.between(self.job_us),
        }
    }

    /// Runs some steps of a task.
    fn advance(&mut self, access: &mut Access<'_>, tier: &mut Tier, mount: &Mount, serial: u64, progress: &mut Progress) {
        let hanging_until = self.hosts[access.host].hanging_until;
        if access.now < hanging_until {
            return progress.next.push((hanging_until.since(access.now), Task::Step(tier.medium, serial)));
        }
        let mut running = tier.running.remove(&serial).expect("a task has one event at a time");
        let mut appended_bytes = 0;
        if !running.is_over {
            mount.set_trouble(self.draw_trouble(access, running.lane));
            for _ in 0..self.draw_steps(access, running.lane) {
                let trace = self.step(access, tier, mount, &mut running, progress);
                appended_bytes += trace.appended_bytes;
                if running.is_over || mount.trouble() == Trouble::Dead {
                    break;
                }
            }
            // The power may also fail after the last operation.
            let dies = matches!(mount.trouble(), Trouble::DiesAfter(_) | Trouble::Dead);
            mount.set_trouble(if dies { Trouble::Dead } else { Trouble::None });
        }
        if let Some(pause_us) = self.pause_us(access, &running, appended_bytes) {
            tier.running.insert(serial, running);
            return progress.next.push((pause_us, Task::Step(tier.medium, serial)));
        }
        if running.lane == Lane::Write && tier.running.range(..serial).any(|(_, earlier)| earlier.lane == Lane::Write) {
            self.counts.overtaking_writes += 1;
        }
        tier.removals.remove(&serial);
        tier.order.finish(running.task);
    }

    /// Runs one step, checks what it has done, and passes its reports to the node.
    fn step(
        &mut self,
        access: &mut Access<'_>,
        tier: &mut Tier,
        mount: &Mount,
        running: &mut Running,
        progress: &mut Progress,
    ) -> Trace {
        let write = tier.writes.get(&running.task.serial()).map(|write| &*write.run);
        running.is_over = running.task.step(&tier.driver, &NodePool { node: RefCell::new(access.node), write });
        let trace = mount.take_trace();
        if mount.trouble() == Trouble::Dead {
            return trace;
        }
        self.counts.abandoned_reads += std::mem::take(&mut access.node.direct_reads.abandoned);
        self.check_sweep(&mut tier.sweep, &running.task, &trace);
        while let Ok(done) = tier.reports.try_recv() {
            self.check_report(access.host, tier, &running.task, &done);
            self.count_report(tier.medium, &done, &trace);
            access.node.push(NodeInput::StorageDone(tier.medium, done));
            progress.has_reported = true;
        }
        trace
    }

    /// How many steps run before other events come between.
    fn draw_steps(&self, access: &mut Access<'_>, lane: Lane) -> u64 {
        match lane {
            Lane::Background => 1 + access.random.below(self.machine.volume(SHARED_VOLUME).entries() as u64 * 2 + 1),
            Lane::Write if self.rates.is_none() => access.random.between((1, 4)),
            _ => 1,
        }
    }

    /// The time until a task goes on, or `None` if it is over now.
    fn pause_us(&mut self, access: &mut Access<'_>, running: &Running, appended_bytes: u64) -> Option<u64> {
        match self.hosts[access.host].rates.or(self.rates) {
            Some(rates) if appended_bytes > 0 && running.lane != Lane::Background => {
                // In a run, each record also has its block hash in the trailer.
                let block_bytes = self.config.record_bytes + size_of::<u128>() as u64;
                let host = &mut self.hosts[access.host];
                host.writing_until = host.writing_until.max(access.now).after(appended_bytes * rates.write_us / block_bytes);
                // An update has reported its result already, and must not wait for the runs that are being written.
                (running.lane == Lane::Write).then(|| host.writing_until.since(access.now))
            }
            _ if running.is_over => None,
            Some(_) => Some(STEP_US),
            None => Some(access.random.between(self.job_us) * access.random.pick(&[1, 1, 8])),
        }
    }
}

impl Tier {
    fn submit(&mut self, job: Job, pages: Vec<Vec<u64>>) {
        let run = match &job {
            Job::WriteRun(run) | Job::WriteShared(run) => Some(run.clone()),
            _ => None,
        };
        let removed = match &job {
            Job::Remove(keys) => Some(keys.clone()),
            Job::Truncate(key, _) => Some(vec![*key]),
            _ => None,
        };
        let snapshot = Snapshot { slots: copied_slots(&job), pages };
        let task = self.driver.prepare(job, &snapshot);
        if let Some(run) = run {
            self.writes.insert(task.serial(), PendingWrite { run, missed: Vec::new() });
        }
        if let Some(keys) = removed {
            self.removals.insert(task.serial(), keys);
        }
        self.order.submit(task);
    }
}
