//! Waits until the files of a new adapter have been copied.
//!
//! A trainer deletes or overwrites the directory as soon as its load has succeeded, while a node reads an adapter only when a request
//! needs it. The nodes learn of the adapter from their list, and report their copies in their details.

use std::time::{Duration, Instant};

use millrace_admin::Error;
use millrace_cluster::cluster::Node;
use millrace_types::message::{Adapter, AdapterDigest, CopyFailure, CopyReport};

use super::super::Admin;
use crate::adapter_copies::needs_copy;

/// How long the first node may take to copy the files.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// The others get this long, or as long again as the first took. They go on copying, but a stalled node must not hold up a trainer.
const OTHERS_WAIT_MIN: Duration = Duration::from_secs(4);
const POLL_INTERVAL: Duration = Duration::from_millis(10);

/// How far one node is with one adapter.
#[derive(Debug, PartialEq, Eq)]
enum Progress {
    Pending,
    /// It has no link to this coordinator.
    Unknown,
    Kept,
    Failed(CopyFailure),
}

impl Progress {
    /// `changed_at` is a log index from which on every list has the adapter.
    fn of(report: CopyReport, digest: AdapterDigest, changed_at: u64) -> Self {
        if report.changed_at < changed_at || report.pending.contains(&digest) {
            return Self::Pending;
        }
        report.failures.into_iter().find(|failure| failure.digest == digest).map_or(Self::Kept, Self::Failed)
    }

    /// What follows the name of a node without a copy in a warning. It may quote a file.
    fn problem(&self) -> Option<String> {
        match self {
            Self::Kept => None,
            Self::Pending | Self::Unknown => Some("has not confirmed a copy of the adapter, so its directory must stay".into()),
            Self::Failed(CopyFailure { is_readable: true, reason, .. }) => {
                Some(format!("keeps no copy of the adapter, so its directory must stay: {reason}"))
            }
            Self::Failed(CopyFailure { reason, .. }) => Some(format!("cannot get the adapter: {reason}")),
        }
    }
}

impl Admin {
    /// Makes this coordinator's copy. Returns a warning for the caller if it has none.
    pub(super) async fn copy_here(&self, adapter: &Adapter) -> Option<String> {
        if !needs_copy(adapter) {
            return None;
        }
        let applied = self.proposer.cluster.read().applied();
        let reason = self.own_copies.keep(adapter, applied).await.err()?;
        let warning = format!("{} keeps no copy of the adapter, so its directory must stay", self.config.flags.name);
        tracing::warn!(reason, "{warning}");
        Some(format!("{warning}; its log has the reason"))
    }

    /// Waits for the nodes of `model` to copy an adapter that the log has. Returns a warning that names the first node without a copy.
    pub(super) async fn await_copies(&self, model: &str, adapter: &Adapter) -> Result<Option<String>, Error> {
        if !needs_copy(adapter) {
            return Ok(None);
        }
        let progress = self.await_nodes(model, adapter.digest).await;
        let mut lacking = progress.iter().filter_map(|(node, progress)| Some((node, progress.problem()?)));
        let Some((node, problem)) = lacking.next() else { return Ok(None) };
        let others = lacking.count();
        let more = if others == 0 { String::new() } else { format!(" ({others} more nodes have no copy)") };
        let warning = format!("{node} {problem}{more}");
        tracing::warn!("{warning}");

        if progress.iter().all(|(_, progress)| matches!(progress, Progress::Failed(failure) if !failure.is_readable)) {
            let cure = "they keep trying, and the coordinator's log has their reason";
            return Err(Error::usage(format!("the adapter was added, but no node can read or copy {}; {cure}", adapter.source)));
        }
        Ok(Some(warning))
    }

    async fn await_nodes(&self, model: &str, digest: AdapterDigest) -> Vec<(String, Progress)> {
        let changed_at = self.proposer.cluster.read().adapters_changed();
        let began = Instant::now();
        let mut deadline = began + COPY_TIMEOUT;
        loop {
            let progress = self.copy_progress(model, digest, changed_at);
            if progress.iter().all(|(_, progress)| *progress != Progress::Pending) || Instant::now() >= deadline {
                return progress;
            }
            if progress.iter().any(|(_, progress)| matches!(progress, Progress::Kept | Progress::Failed(_))) {
                deadline = deadline.min(Instant::now() + began.elapsed().max(OTHERS_WAIT_MIN));
            }
            tokio::time::sleep(POLL_INTERVAL).await;
        }
    }

    /// By the names of the living nodes of `model` that serve adapters.
    fn copy_progress(&self, model: &str, digest: AdapterDigest, changed_at: u64) -> Vec<(String, Progress)> {
        let cluster = self.proposer.cluster.read();
        let serves = |node: &&Node| self.models().of_node(&node.model).is_some_and(|served| served.name() == model);
        let progress = |node: &Node| {
            let progress = match self.proposer.nodes.details(&node.name, node.epoch) {
                Some(details) => Progress::of(details.adapter_copies?, digest, changed_at),
                None => Progress::Unknown,
            };
            Some((node.name.clone(), progress))
        };
        cluster.nodes().filter(|node| node.state.alive()).filter(serves).filter_map(progress).collect()
    }
}
