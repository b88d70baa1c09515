//! A job's log in the store: the objects `log.NUMBER`, each an [`Entry`] in postcard's format.

use futures_util::stream::BoxStream;
use futures_util::{StreamExt, TryStreamExt, stream};
use millrace_control::jobs::{Ending, Entry, Ledger};
use serde::Serialize;
use serde::de::DeserializeOwned;

use super::runner::Task;
use super::{Halt, STORE_RETRY_INTERVAL, persist};
use crate::http::error::ApiError;
use crate::http::stored::items::{ItemId, READS_MAX, Shelf, unreadable};

pub(super) const LOG: &str = "log.";

pub(super) trait StoredRow: Serialize + DeserializeOwned + Send + Sync + 'static {}

impl<Row: Serialize + DeserializeOwned + Send + Sync + 'static> StoredRow for Row {}

/// The log of a job that this gateway has claimed, or that has its last entry.
pub(super) struct Log<'a, Row> {
    task: &'a Task,
    pub ledger: Ledger<Row>,
}

/// What a write has achieved.
pub(super) enum Flushed<Row> {
    Written(Entry<Row>),
    NothingDue,
    /// The store is unavailable, and the rows wait.
    Stuck,
}

fn name(position: u32) -> String {
    format!("{LOG}{position:07}")
}

pub(super) async fn entry<Row: StoredRow>(shelf: &Shelf, id: ItemId, position: u32) -> Result<Option<Entry<Row>>, ApiError> {
    let bytes = shelf.get(id, &name(position)).await?;
    bytes.map(|bytes| postcard::from_bytes(&bytes).map_err(|_| unreadable(id, "has a damaged log"))).transpose()
}

/// The entries that a log has now.
pub(super) fn entries<Row: StoredRow>(task: &Task) -> BoxStream<'static, Result<Entry<Row>, Halt>> {
    let (shelf, id) = (task.shelf.clone(), task.id);
    let read = move |position| {
        let shelf = shelf.clone();
        async move { persist(|| entry(&shelf, id, position)).await.transpose() }
    };
    let read = stream::iter(0..).map(read).buffered(READS_MAX / 2);
    read.take_while(|entry| std::future::ready(entry.is_some())).filter_map(std::future::ready).boxed()
}

impl<'a, Row: StoredRow> Log<'a, Row> {
    /// Shows `visit` the entries so far, and claims the job unless it has ended.
    pub async fn open(task: &'a Task, mut visit: impl FnMut(&Entry<Row>)) -> Result<Self, Halt> {
        let mut log = Self { task, ledger: Ledger::new(task.claim, task.replaced.clone()) };
        let mut earlier = entries(task);
        while let Some(entry) = earlier.try_next().await? {
            log.ledger.replay(&entry);
            visit(&entry);
        }

        if !log.ledger.may_claim() {
            return Err(Halt::Lost);
        }
        log.flush_all(|_| {}).await?;
        Ok(log)
    }

    /// Tries once to write what is due. It is safe to cancel.
    pub async fn flush(&mut self) -> Result<Flushed<Row>, Halt> {
        let (Task { shelf, id, claim, .. }, position) = (self.task, self.ledger.position());
        let Some(due) = self.ledger.next_entry() else { return Ok(Flushed::NothingDue) };
        let bytes = postcard::to_vec(due).expect("rows have no maps of unknown length");

        let author = match shelf.create(*id, &name(position), bytes.into()).await {
            Ok(true) => Some(*claim),
            Ok(false) => persist(|| entry::<Row>(shelf, *id, position)).await?.map(|found| found.claim),
            Err(_) => None,
        };
        let Some(author) = author else { return Ok(Flushed::Stuck) };

        // An ended job's log is deleted, and would take any entry.
        self.task.check_is_open().await?;
        self.ledger.settle(author).map(Flushed::Written).ok_or(Halt::Lost)
    }

    /// Writes until nothing is due.
    pub async fn flush_all(&mut self, mut visit: impl FnMut(&Entry<Row>)) -> Result<(), Halt> {
        loop {
            match self.flush().await? {
                Flushed::Written(entry) => visit(&entry),
                Flushed::NothingDue => return Ok(()),
                Flushed::Stuck => tokio::time::sleep(STORE_RETRY_INTERVAL).await,
            }
        }
    }

    /// Writes the last entry.
    pub async fn end(&mut self, ending: Ending, visit: impl FnMut(&Entry<Row>)) -> Result<(), Halt> {
        self.ledger.end(ending);
        self.flush_all(visit).await
    }
}
