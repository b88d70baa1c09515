//! Counts what requests use, and carries the sums into the log. The rules are in [`millrace_control::usage`].
//!
//! What the log lacks is kept in a file too, since a gateway may be killed, or stop together with its peers.

mod bill;
mod saved;

use std::collections::BTreeMap;
use std::path::PathBuf;
use std::sync::Arc;
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use millrace_cluster::cluster::Entry;
use millrace_cluster::cluster::usage::{Account, Amounts, Quantity, Report};
use millrace_control::gateway::Gateway;
use millrace_control::usage::{Outbox, REPORT_INTERVAL, SAVE_INTERVAL, StorageMeter};
use millrace_net::shutdown::Shutdown;
use parking_lot::Mutex;
use tracing::{debug, warn};

pub(crate) use self::bill::{Bill, ChoiceBill, Pending};
use crate::propose::Proposer;

const DAY_S: u64 = 86_400;
/// The pause before a report is proposed again.
const RETRY_INTERVAL: Duration = Duration::from_secs(2);
/// How long a stopping gateway waits for the log.
const STOP_WAIT_MAX: Duration = Duration::from_millis(500);

/// What an account has used since the last report. Its running requests hold it.
type Row = Arc<Mutex<Amounts>>;

pub(crate) struct Accounting {
    proposer: Proposer,
    file: PathBuf,
    rows: Mutex<BTreeMap<Account, Row>>,
    outbox: Mutex<Outbox>,
    /// Held while reports are proposed, so that they stay in order.
    reporting: tokio::sync::Mutex<()>,
    /// What the file has. Held while it is written, and taken before `outbox`.
    saved: Mutex<Vec<Report>>,
}

/// Days since 1970, in UTC.
pub(crate) fn today() -> u32 {
    (SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs() / DAY_S) as u32
}

impl Accounting {
    /// Takes up what an earlier process has left in the replica's directory.
    pub(crate) fn open(proposer: Proposer, dir: &std::path::Path) -> Self {
        let file = dir.join(saved::FILE);
        let saved = saved::read(&file).unwrap_or_else(|error| {
            warn!(file = %file.display(), error = format!("{error:#}"), "the usage of the last process cannot be read");
            saved::set_aside(&file);
            Vec::new()
        });
        let outbox = Mutex::new(Outbox::new(rand::random(), saved.clone()));
        Self { proposer, file, rows: Mutex::default(), outbox, reporting: tokio::sync::Mutex::default(), saved: Mutex::new(saved) }
    }

    /// Counts one request that has no bill for it.
    pub(crate) fn count(&self, account: Account, quantity: Quantity) {
        self.row(account).lock().add(quantity, 1);
    }

    fn row(&self, account: Account) -> Row {
        self.rows.lock().entry(account).or_default().clone()
    }

    /// Reports and saves until shutdown. Neither waits for the other, since the log and the disk can each hang.
    pub(crate) async fn run(self: Arc<Self>, gateway: Gateway, shutdown: Shutdown) {
        tokio::join!(self.keep_reporting(&gateway, &shutdown), self.keep_saving(&shutdown));
    }

    async fn keep_saving(self: &Arc<Self>, shutdown: &Shutdown) {
        let mut has_failed = false;
        while tokio::time::timeout(SAVE_INTERVAL, shutdown.wait()).await.is_err() {
            let accounting = self.clone();
            let Ok(saved) = tokio::task::spawn_blocking(move || accounting.save()).await else { return };
            if !has_failed && let Err(error) = &saved {
                warn!(file = %self.file.display(), error = format!("{error:#}"), "usage cannot be saved until it is reported");
            }
            has_failed = saved.is_err();
        }
    }

    /// Writes what the log has not confirmed, if that has changed. Blocks.
    fn save(&self) -> anyhow::Result<()> {
        let mut saved = self.saved.lock();
        self.collect();
        let reports = self.outbox.lock().unreported();
        if reports != *saved {
            saved::write(&self.file, &reports)?;
            *saved = reports;
        }
        Ok(())
    }

    async fn keep_reporting(&self, gateway: &Gateway, shutdown: &Shutdown) {
        let mut storage = StorageMeter::default();
        let has_backlog = self.file.exists();
        let mut pause = if has_backlog { RETRY_INTERVAL } else { REPORT_INTERVAL };
        loop {
            let is_leader = self.proposer.raft.status().leader == Some(self.proposer.me.0);
            for (account, amounts) in storage.count(Instant::now(), gateway, is_leader) {
                self.row(account).lock().add_all(&amounts);
            }
            if tokio::time::timeout(pause, shutdown.wait()).await.is_ok() {
                return;
            }

            let reported = self.report().await;
            pause = if reported.is_ok() { REPORT_INTERVAL } else { RETRY_INTERVAL };
            if let Err(reason) = reported {
                debug!(reason, "usage waits for the log");
            }
        }
    }

    /// Puts all that has been counted into the log.
    pub(crate) async fn report(&self) -> Result<(), String> {
        let _reporting = self.reporting.lock().await;
        self.collect();
        loop {
            let Some(report) = self.outbox.lock().next_report() else { return Ok(()) };
            self.proposer.propose_entry(Entry::Usage(report)).await?;
            self.outbox.lock().committed();
        }
    }

    /// Reports for the last time, and saves what the log has not confirmed.
    pub(crate) async fn close(&self) {
        let _ = tokio::time::timeout(STOP_WAIT_MAX, self.report()).await;
        if let Err(error) = self.save() {
            warn!(file = %self.file.display(), error = format!("{error:#}"), "the last usage is lost");
        }
    }

    fn collect(&self) {
        let day = today();
        let mut outbox = self.outbox.lock();
        self.rows.lock().retain(|account, row| {
            // Asked first, since a request may add to the row and end while it is being taken.
            let is_in_use = Arc::strong_count(row) > 1;
            outbox.add(day, account.clone(), &std::mem::take(&mut *row.lock()));
            is_in_use
        });
    }
}
