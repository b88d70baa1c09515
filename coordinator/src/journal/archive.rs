//! Keeps the records of ended requests on this gateway's disk, in SQLite.
//!
//! A request only adds its record to a queue, which one thread writes out. So a disk that is slow or full delays nobody, and costs
//! records instead. Each such loss is kept as a gap. `database` writes and prunes, `reader` searches, and `details` packs the phases
//! and attempts of a record.

mod database;
mod details;
mod reader;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_admin::requests::{Gap, RequestRecord};
use millrace_control::history::Explanation;
use millrace_telemetry::trace::unix_ms;
use millrace_types::identity::Owner;
use parking_lot::{Condvar, Mutex};
use tokio::sync::{Semaphore, watch};
use tracing::warn;

use self::database::Database;
pub(crate) use self::database::Limits;
pub(super) use self::reader::Reader;
use super::Record;
use super::cache::miss;
use crate::state::SharedCluster;
use crate::tenant::TenantId;

/// Below the replica's directory.
const FILE: &str = "requests/history.sqlite";
/// Records that wait for the disk, at about 2 KiB each. A further one replaces one of the tenant that has the most.
const QUEUED_MAX: usize = 1 << 14;
/// Records are written together, since a commit costs as much as dozens of them.
const WRITE_INTERVAL: Duration = Duration::from_secs(1);
/// How often an idle gateway deletes old records.
const PRUNE_INTERVAL: Duration = Duration::from_secs(60);
/// Searches at a time. A hanging disk holds a thread for each.
const SEARCHES_MAX: usize = 4;
/// A search returns what it has found by then.
pub(crate) const SEARCH_TIME_MAX: Duration = Duration::from_millis(2500);
/// A search that is still not over waits for its disk, and is given up.
const DISK_WAIT_MAX: Duration = SEARCH_TIME_MAX.saturating_add(Duration::from_millis(500));

#[derive(Debug)]
pub(crate) struct Archive {
    file: PathBuf,
    shared: Arc<Shared>,
    searches: Arc<Semaphore>,
    /// The sender is dropped when the thread ends.
    writing: watch::Receiver<()>,
}

#[derive(Debug, Default)]
struct Shared {
    queue: Mutex<Queue>,
    is_due: Condvar,
}

/// A record with its arrival.
type Queued = (u64, Arc<Mutex<Record>>);

#[derive(Debug, Default)]
struct Queue {
    by_tenant: BTreeMap<TenantId, Vec<Queued>>,
    len: usize,
    /// The loss that the disk does not know of yet.
    unwritten_gap: Option<Gap>,
    /// The newest loss, and when it was.
    last_gap: Option<(Instant, Gap)>,
    is_closed: bool,
}

/// A record as it is stored.
#[derive(Clone, Debug, Default, PartialEq)]
struct Entry {
    at_us: u64,
    owner: Option<Owner>,
    has_failed: bool,
    is_troubled: bool,
    /// With its phases and attempts.
    record: RequestRecord,
}

impl Archive {
    /// Starts the thread, which opens the file. `cluster` gives the names of nodes.
    pub(crate) fn open(dir: &Path, limits: Limits, cluster: SharedCluster) -> std::io::Result<Self> {
        let (alive, writing) = watch::channel(());
        let archive =
            Self { file: dir.join(FILE), shared: Arc::default(), searches: Arc::new(Semaphore::new(SEARCHES_MAX)), writing };
        let writer = Writer { file: archive.file.clone(), limits, cluster, shared: archive.shared.clone(), database: None };
        std::thread::Builder::new().name("request-history".into()).spawn(move || {
            writer.run();
            drop(alive);
        })?;
        Ok(archive)
    }

    /// Waits for no disk. O(1), and O(tenants) while the queue is full.
    pub(super) fn add(&self, tenant: &TenantId, at_us: u64, record: Arc<Mutex<Record>>) {
        let mut queue = self.shared.queue.lock();
        queue.by_tenant.entry(tenant.clone()).or_default().push((at_us, record));
        queue.len += 1;

        if queue.len == QUEUED_MAX / 4 {
            self.shared.is_due.notify_one();
        }
        if queue.len > QUEUED_MAX {
            let largest = queue.by_tenant.values_mut().max_by_key(|records| records.len());
            let (at_us, _) = largest.and_then(Vec::pop).expect("a full queue has a record");
            queue.len -= 1;
            queue.lose(std::iter::once(at_us), "the disk is too slow");
        }
    }

    /// The loss that no search of the disk would find.
    pub(super) fn unwritten_gap(&self) -> Option<Gap> {
        self.shared.queue.lock().unwritten_gap.clone()
    }

    /// The newest loss, if it was within this time.
    pub(crate) fn gap_within(&self, time: Duration) -> Option<Gap> {
        self.shared.queue.lock().last_gap.clone().filter(|(at, _)| at.elapsed() <= time).map(|(_, gap)| gap)
    }

    /// Runs a search on a thread of its own. `found` keeps what the search has added, also if it ends with the reason in the error.
    pub(super) async fn search<T: Default + Send + 'static>(
        &self,
        search: impl FnOnce(&mut Reader, &mut T) -> anyhow::Result<()> + Send + 'static,
    ) -> (T, Result<(), String>) {
        let (file, deadline) = (self.file.clone(), Instant::now() + SEARCH_TIME_MAX);
        let run = async {
            let permit = self.searches.clone().acquire_owned().await.ok()?;
            let read = move || {
                let (_permit, mut found) = (permit, T::default());
                let searched =
                    Reader::open(&file, deadline).and_then(|reader| reader.map_or(Ok(()), |mut own| search(&mut own, &mut found)));
                let is_cut = Instant::now() >= deadline;
                let describe =
                    |error| if is_cut { "the search took too long; ask for a shorter period".into() } else { format!("{error:#}") };
                (found, searched.map_err(describe))
            };
            tokio::task::spawn_blocking(read).await.ok()
        };
        let searched = tokio::time::timeout(DISK_WAIT_MAX, run).await.ok().flatten();
        searched.unwrap_or_else(|| (T::default(), Err("the disk does not answer".into())))
    }

    /// Writes the queue out, and ends the thread.
    pub(crate) async fn close(&self) {
        self.shared.queue.lock().is_closed = true;
        self.shared.is_due.notify_one();
        let _ = self.writing.clone().changed().await;
    }
}

impl Queue {
    /// Notes the loss of the records that arrived at these times.
    fn lose(&mut self, arrivals_us: impl Iterator<Item = u64>, cause: &str) {
        for at_ms in arrivals_us.map(|at_us| at_us / 1000) {
            let gap = self.unwritten_gap.get_or_insert_with(|| Gap { since_ms: at_ms, cause: cause.to_owned(), ..Gap::default() });
            gap.since_ms = gap.since_ms.min(at_ms);
            gap.until_ms = gap.until_ms.max(at_ms + 1);
            *gap.records.get_or_insert(0) += 1;
        }
        self.note_gap();
    }

    /// Takes back a gap that could not be written.
    fn keep_gap(&mut self, earlier: Gap) {
        let later = self.unwritten_gap.take().unwrap_or_else(|| Gap { records: Some(0), ..earlier.clone() });
        self.unwritten_gap = Some(Gap {
            since_ms: earlier.since_ms.min(later.since_ms),
            until_ms: earlier.until_ms.max(later.until_ms),
            records: earlier.records.zip(later.records).map(|(earlier, later)| earlier + later),
            ..earlier
        });
    }

    fn note_gap(&mut self) {
        if let Some(gap) = &self.unwritten_gap {
            self.last_gap = Some((Instant::now(), gap.clone()));
        }
    }
}

/// The thread that owns the database.
struct Writer {
    file: PathBuf,
    limits: Limits,
    cluster: SharedCluster,
    shared: Arc<Shared>,
    /// `None` after a failure, so that the next write opens it anew.
    database: Option<Database>,
}

impl Writer {
    fn run(mut self) {
        let mut next_prune = Instant::now();
        let mut has_failed = false;
        loop {
            let mut queue = self.shared.queue.lock();
            if queue.len < QUEUED_MAX / 4 && !queue.is_closed {
                self.shared.is_due.wait_for(&mut queue, WRITE_INTERVAL);
            }
            let records = Vec::from_iter(std::mem::take(&mut queue.by_tenant).into_values().flatten());
            let (gap, is_closed) = (queue.unwritten_gap.take(), queue.is_closed);
            queue.len = 0;
            drop(queue);

            if !records.is_empty() || gap.is_some() || Instant::now() >= next_prune {
                next_prune = Instant::now() + PRUNE_INTERVAL;
                let failure = self.write(&records, gap.as_ref()).err().map(|error| format!("{error:#}"));
                if let Some(cause) = &failure {
                    if !has_failed {
                        warn!(file = %self.file.display(), cause, "requests are not kept on disk");
                    }
                    let mut queue = self.shared.queue.lock();
                    gap.into_iter().for_each(|gap| queue.keep_gap(gap));
                    queue.lose(records.iter().map(|(at_us, _)| *at_us), cause);
                }
                has_failed = failure.is_some();
            }
            if is_closed {
                return;
            }
        }
    }

    fn write(&mut self, records: &[Queued], gap: Option<&Gap>) -> anyhow::Result<()> {
        let now_us = unix_ms(Instant::now()) * 1000;
        let mut database = match self.database.take() {
            Some(database) => database,
            None => Database::open(&self.file, self.limits, now_us)?,
        };

        // In the order of their keys, which keeps the table's pages full.
        let mut records = Vec::from_iter(records);
        records.sort_by_key(|(at_us, _)| *at_us);
        let written = database.write(records.into_iter().map(|(_, record)| self.entry(record)), gap, now_us);
        if written.as_ref().is_err_and(database::is_damage) {
            drop(database);
            database::set_aside(&self.file)?;
            return written;
        }
        written?;
        self.database = Some(database);
        Ok(())
    }

    fn entry(&self, record: &Mutex<Record>) -> Entry {
        let own = record.lock();
        let mut entry = Entry {
            at_us: own.at_us,
            owner: own.tenant.owner,
            has_failed: own.error.is_some(),
            is_troubled: own.is_troubled(),
            record: own.summary(),
        };
        entry.record.phases = Some(own.phases());
        entry.record.attempts = Some(own.attempts(|route| crate::admin::route::chosen(&route.decision)));

        // New tokens need no explanation. The state's lock is not taken under a record's.
        let avoidable: Option<Explanation> = own.miss.clone().filter(|own| miss::cause_name(own) != "new");
        drop(own);
        let name = |node| self.cluster.read().node(node).map_or_else(|| format!("{node}"), |node| node.name.clone());
        entry.record.cache_miss = Some(avoidable.map(|own| miss::view(&own, &name)));
        entry
    }
}
