//! Disks and shared storage: which records exist, and a bandwidth for each node's reads and writes. Nothing fails.

use std::collections::BTreeMap;

use millrace_core::ids::Time;
use millrace_core::node::NodeInput;
use millrace_core::tier::{Done, Found, Job, Key, Medium, Opened, Read, Step, Sweep, Usage, Want};

use crate::Simulator;
use crate::events::NodeEvent;
use crate::node::Host;

/// Of a job that moves no record.
const METADATA_US: u64 = 20;

/// Each record's stamp.
pub(crate) type Records = BTreeMap<Key, Time>;

/// One node's storage.
#[derive(Default)]
pub(crate) struct Storage {
    /// When the queued jobs are done, by medium and by whether they only read.
    busy_until: BTreeMap<(Medium, bool), Time>,
}

impl Simulator {
    pub(crate) fn begin_job(&mut self, host: usize, medium: Medium, job: Job) {
        let Some(process) = &mut self.hosts[host].process else { return };
        let record_us = (self.setup.model.layout.block_bytes() as f64 * 1e6 / self.setup.storage_bytes_per_s) as u64;
        let takes_us = match &job {
            Job::Read { .. } | Job::ReadRun(_) | Job::Write { .. } => record_us,
            Job::WriteRun(run) => record_us * run.blocks.len() as u64,
            _ => METADATA_US,
        };
        let busy_until = process.storage.busy_until.entry((medium, job.is_read())).or_default();
        let done = (*busy_until).max(self.now).after(takes_us);
        *busy_until = done;
        self.schedule(done, host, NodeEvent::Storage(medium, Box::new(job)));
    }

    pub(crate) fn finish_job(&mut self, host: usize, medium: Medium, job: Job) {
        let (now, layout, writers) = (self.now, self.setup.nominal_layout(), self.hosts.len() as u32);
        let (block_bytes, Host { process: Some(process), stats, .. }) =
            (self.setup.model.layout.block_bytes() as u64, &mut self.hosts[host])
        else {
            return;
        };
        // A disk has what its node has written, so only shared storage has records here.
        let records = &mut self.shared;
        let done = match job {
            Job::Open => {
                let mut opened = Opened::default();
                opened.id = u64::from(medium == Medium::Shared);
                Done::Opened(Ok(opened))
            }
            Job::Mark(_) => Done::Touched(Ok(())),
            Job::WriteRun(run) => {
                let blocks = (0..run.blocks.len()).take_while(|at| run.is_valid(*at)).count();
                stats.disk_written_bytes += blocks as u64 * block_bytes;
                Done::WrittenRun(Ok(blocks))
            }
            Job::ReadRun(read) => {
                process.place(read.gate, read.generation, (0..layout.layers).map(|layer| (layer, read.block)));
                Done::Read(read.key, read.gate, read.block, Read::Hit)
            }
            Job::Remove(keys) => Done::Removed(keys, Ok(())),
            Job::Truncate(key, _) => Done::Removed(vec![key], Ok(())),
            Job::Touch(..) if medium == Medium::Disk => Done::Touched(Ok(())),
            Job::Read { key, gate, block, .. } if medium == Medium::Disk => Done::Read(key, gate, block, Read::Missing),
            Job::Write { key, keep_us, .. } => {
                let is_new = records.insert(key, now.after(keep_us)).is_none();
                stats.shared_written_bytes += if is_new { block_bytes } else { 0 };
                Done::Written(key, Ok(is_new))
            }
            Job::Touch(key, keep_us) => {
                records.entry(key).and_modify(|stamp| *stamp = now.after(keep_us).max(*stamp));
                Done::Touched(Ok(()))
            }

            Job::Read { key, gate, block, .. } if !records.contains_key(&key) => Done::Read(key, gate, block, Read::Missing),
            Job::Read { key, gate, generation, block } => {
                process.place(gate, generation, (0..layout.layers).map(|layer| (layer, block)));
                Done::Read(key, gate, block, Read::Hit)
            }
            Job::Probe(load, keys) => Done::Probed(load, keys.iter().take_while(|key| records.contains_key(key)).count() as u32),
            Job::Sweep(bytes, quotas, evictions) => {
                let mut usage = sweep(now, Sweep::new(bytes, quotas, &evictions), records, layout.block_bytes() as u64);
                usage.writers = writers;
                Done::Swept(Ok(usage))
            }
            other => unreachable!("no simulated storage does {other:?}"),
        };
        self.feed(host, NodeInput::StorageDone(medium, done));
    }
}

fn sweep(now: Time, mut sweep: Sweep, records: &mut Records, record_bytes: u64) -> Usage {
    loop {
        match sweep.poll() {
            Step::List => records.retain(|key, stamp| {
                let want = sweep.listed(key);
                if matches!(want, Want::Metadata) {
                    sweep.found(0, &Found::new(*key, record_bytes, stamp.0 as i64 - now.0 as i64));
                }
                !matches!(want, Want::Removal)
            }),
            Step::Remove(_, key, _) => _ = records.remove(&key),
            Step::Stamp(_, key, stamp_us) => {
                records.entry(key).and_modify(|stamp| *stamp = Time(now.0.saturating_add_signed(stamp_us)).max(*stamp));
            }
            Step::Done(usage) => return usage,
            other => unreachable!("no simulated sweep does {other:?}"),
        }
    }
}
