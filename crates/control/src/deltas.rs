//! What nodes say about their caches, on its way into the log: deltas that come within a few milliseconds become one entry.
//!
//! One entry for each block event is the known mistake; so is losing their order. One batch is in flight at a time and is tried
//! until the log has it, so a node's deltas keep their order; what does not fit the queue meanwhile is dropped, and the index
//! notices the gap and asks the node for a snapshot. Only each node's own order counts, so the number of entries does not grow with
//! the number of nodes.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::time::Duration;

use millrace_cluster::cluster::{Answer, Cluster, Command, DELTAS_OPS_MAX, DeltaVerdict, DigestVerdict, SnapshotVerdict};
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::limits::NODES_MAX;
use millrace_types::message::{CacheDigest, Delta, Frame, SnapshotPage};
use tracing::{debug, info, warn};

use crate::nodes::Outbox;

/// The log target that operators filter by.
pub(crate) const LOG: &str = "coordinator::deltas";

/// How long the first report of a batch waits for others.
pub const FOLD_WAIT: Duration = Duration::from_millis(10);
/// Block operations in one batch: some 20 bytes each, so that an entry stays below raft's 1 MiB.
pub const BATCH_OPS_MAX: usize = DELTAS_OPS_MAX / 2;
/// Deltas in one batch.
pub(crate) const BATCH_DELTAS_MAX: usize = 1024;
/// Reports that wait; a further one is dropped.
pub const REPORTS_MAX: usize = 4096;
/// Pause before a batch that was not committed is proposed again.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_millis(200);

/// What a node says about its cache.
#[derive(Clone, Debug, PartialEq)]
pub enum Report {
    /// What changed.
    Delta(Delta),
    /// A page of all.
    Page(SnapshotPage),
    /// All in short.
    Digest(CacheDigest),
}

impl Report {
    /// Whether it is a digest that agrees with the index, or that deltas have overtaken. The log would do nothing about it.
    #[must_use]
    pub(crate) fn is_confirmed(&self, cluster: &Cluster) -> bool {
        let Self::Digest(said) = self else { return false };
        let tally = cluster.current(said.node, said.epoch).and_then(|_| cluster.holders().tally(said.node));
        tally.is_some_and(|own| said.seq < own.seq || (said.seq, said.blocks, said.digest) == (own.seq, own.blocks, own.digest))
    }

    const fn sender(&self) -> (NodeId, Epoch) {
        match self {
            Self::Delta(Delta { node, epoch, .. })
            | Self::Page(SnapshotPage { node, epoch, .. })
            | Self::Digest(CacheDigest { node, epoch, .. }) => (*node, *epoch),
        }
    }

    const fn seq(&self) -> u64 {
        match self {
            Self::Delta(Delta { seq, .. }) | Self::Page(SnapshotPage { seq, .. }) | Self::Digest(CacheDigest { seq, .. }) => *seq,
        }
    }
}

/// A report and the way back to its node.
pub struct Reported {
    /// What.
    pub report: Report,
    /// Takes the answer.
    pub reply: Outbox,
}

impl std::fmt::Debug for Reported {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.report.fmt(f)
    }
}

/// One entry to be, and who waits for its answer.
pub struct Batch {
    pub command: Command,
    pub waiting: Vec<(Epoch, Outbox)>,
}

/// Drops the digests that this replica's index confirms. An idle cluster thus commits no reports.
pub(crate) fn drop_confirmed(queue: &mut VecDeque<Reported>, cluster: &Cluster) {
    queue.retain(|reported| !reported.report.is_confirmed(cluster));
}

/// The oldest report, if it is a page. Else also all others of its kind that one entry takes, unless an earlier report of their node
/// has to wait. O(reports log nodes).
pub fn next_batch(queue: &mut VecDeque<Reported>) -> Option<Batch> {
    match queue.front()?.report {
        Report::Delta(_) => {
            let (mut deltas, mut ops) = (Vec::new(), 0);
            let waiting = take_in_order(queue, |report| match report {
                Report::Delta(delta)
                    if deltas.is_empty() || (ops + delta.ops.len() <= BATCH_OPS_MAX && deltas.len() < BATCH_DELTAS_MAX) =>
                {
                    ops += delta.ops.len();
                    deltas.push(delta);
                    None
                }
                other => Some(other),
            });
            Some(Batch { command: Command::Deltas(deltas), waiting })
        }
        Report::Digest(_) => {
            let mut digests = Vec::new();
            let waiting = take_in_order(queue, |report| match report {
                Report::Digest(digest) if digests.len() < NODES_MAX => {
                    digests.push(digest);
                    None
                }
                other => Some(other),
            });
            Some(Batch { command: Command::Digests(digests), waiting })
        }
        Report::Page(_) => next_page(queue),
    }
}

/// Offers each report to `take`, until that gives one of the same node back. Returns who waits for those that it took.
fn take_in_order(queue: &mut VecDeque<Reported>, mut take: impl FnMut(Report) -> Option<Report>) -> Vec<(Epoch, Outbox)> {
    let (mut waiting, mut held) = (Vec::new(), BTreeSet::new());
    for Reported { report, reply } in std::mem::take(queue) {
        let (node, epoch) = report.sender();
        match if held.contains(&node) { Some(report) } else { take(report) } {
            None => waiting.push((epoch, reply)),
            Some(report) => {
                held.insert(node);
                queue.push_back(Reported { report, reply });
            }
        }
    }
    waiting
}

/// Pages take an entry each. When many nodes resynchronise at once, they therefore give their snapshots up and send new ones, and hear
/// only the answer to the newest. That one replaces what its node said before, and inherits its place. Nodes without a snapshot go next.
fn next_page(queue: &mut VecDeque<Reported>) -> Option<Batch> {
    let mut snapshots = BTreeMap::new();
    for (place, Reported { report, .. }) in
        queue.iter().enumerate().filter(|(_, reported)| matches!(reported.report, Report::Page(_)))
    {
        let (_, newest) = snapshots.entry(report.sender()).or_insert((place, 0));
        *newest = report.seq().max(*newest);
    }
    queue.retain(|Reported { report, .. }| snapshots.get(&report.sender()).is_none_or(|(_, newest)| report.seq() >= *newest));
    queue.make_contiguous().sort_by_cached_key(|Reported { report, .. }| snapshots.get(&report.sender()).map(|(place, _)| *place));
    let first = queue.iter().position(|reported| matches!(reported.report, Report::Page(_)))?;
    let Reported { report: Report::Page(page), reply } = queue.remove(first)? else { return None };
    Some(Batch { waiting: vec![(page.epoch, reply)], command: Command::Snapshot(page) })
}

/// Sends each node of a committed batch its own verdict.
pub fn tell(answer: &Answer, waiting: &[(Epoch, Outbox)]) {
    let replies: Vec<Option<Frame>> = match answer {
        Answer::Deltas(verdicts) if verdicts.len() == waiting.len() => {
            verdicts.iter().zip(waiting).map(|((node, verdict), (epoch, _))| delta_reply(*node, *epoch, *verdict)).collect()
        }
        Answer::Digests(verdicts) if verdicts.len() == waiting.len() => {
            verdicts.iter().zip(waiting).map(|(verdict, (epoch, _))| digest_reply(*epoch, *verdict)).collect()
        }
        Answer::Snapshot(verdict) => waiting.iter().map(|(epoch, _)| page_reply(*epoch, *verdict)).collect(),
        other => return warn!(target: LOG, ?other, "unexpected response to cache changes"),
    };
    for (reply, (_, outbox)) in replies.into_iter().zip(waiting) {
        if let Some(message) = reply {
            // A link that is gone misses it; the node reports to another replica then.
            outbox(message);
        }
    }
}

fn delta_reply(node: NodeId, epoch: Epoch, verdict: DeltaVerdict) -> Option<Frame> {
    match verdict {
        DeltaVerdict::Applied { seq } | DeltaVerdict::AlreadyApplied { seq } => Some(Frame::DeltaApplied { epoch, seq }),
        DeltaVerdict::Gap { last_seq } => {
            debug!(target: LOG, %node, last_seq, "cache index has a gap; asking for a snapshot");
            Some(Frame::WantSnapshot { epoch })
        }
        DeltaVerdict::StaleEpoch => Some(must_join_again(epoch)),
    }
}

fn digest_reply(epoch: Epoch, verdict: DigestVerdict) -> Option<Frame> {
    match verdict {
        DigestVerdict::Same | DigestVerdict::Skipped => None,
        DigestVerdict::Drifted => {
            warn!(target: LOG, %epoch, "a node's cache and the index differ; asking for a snapshot");
            Some(Frame::WantSnapshot { epoch })
        }
        DigestVerdict::Lacking => {
            info!(target: LOG, %epoch, "the KV index has capacity again for a node's blocks; asking for a snapshot");
            Some(Frame::WantSnapshot { epoch })
        }
        DigestVerdict::StaleEpoch => Some(must_join_again(epoch)),
    }
}

fn page_reply(epoch: Epoch, verdict: SnapshotVerdict) -> Option<Frame> {
    match verdict {
        SnapshotVerdict::Wanted { .. } => None,
        SnapshotVerdict::Applied { seq } => Some(Frame::DeltaApplied { epoch, seq }),
        SnapshotVerdict::Restart => Some(Frame::WantSnapshot { epoch }),
        SnapshotVerdict::StaleEpoch => Some(must_join_again(epoch)),
    }
}

/// Tells a node that its incarnation does not count any more.
#[must_use]
pub(crate) fn must_join_again(epoch: Epoch) -> Frame {
    Frame::JoinRefused { reason: format!("epoch {epoch} is not current: join again"), retry: true }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use millrace_types::ids::BlockHash;
    use millrace_types::message::BlockOp;
    use parking_lot::Mutex;

    use super::*;

    const EPOCH: Epoch = Epoch(4);

    fn delta(seq: u64, ops: usize) -> Report {
        let ops = vec![BlockOp::Stored(BlockHash([1; 16])); ops];
        Report::Delta(Delta { node: NodeId(1), epoch: EPOCH, base_seq: seq - 1, seq, ops })
    }

    fn page() -> Report {
        Report::Page(SnapshotPage { node: NodeId(1), epoch: EPOCH, seq: 9, page: 0, pages: 1, blocks: vec![] })
    }

    fn queue(reports: Vec<Report>) -> VecDeque<Reported> {
        reports.into_iter().map(|report| Reported { report, reply: Arc::new(|_| true) }).collect()
    }

    fn seqs(batch: &Batch) -> Vec<u64> {
        match &batch.command {
            Command::Deltas(deltas) => deltas.iter().map(|d| d.seq).collect(),
            _ => vec![],
        }
    }

    #[test]
    fn deltas_fold_in_order_and_pages_stand_alone() {
        let mut queue = queue(vec![delta(1, 1), delta(2, 1), page(), delta(10, 1)]);
        assert_eq!(seqs(&next_batch(&mut queue).unwrap()), [1, 2]);
        assert!(matches!(next_batch(&mut queue).unwrap().command, Command::Snapshot(_)));
        assert_eq!(seqs(&next_batch(&mut queue).unwrap()), [10]);
        assert!(next_batch(&mut queue).is_none());
    }

    #[test]
    fn digests_keep_their_place_among_the_deltas_of_their_node() {
        let digest = |node, seq| Report::Digest(CacheDigest { node: NodeId(node), epoch: EPOCH, seq, blocks: 0, digest: 0 });
        let mut queue = queue(vec![delta(1, 1), digest(2, 7), digest(1, 1), digest(3, 3), delta(2, 1), page()]);
        assert_eq!(seqs(&next_batch(&mut queue).unwrap()), [1], "what follows a digest waits for it");
        let Command::Digests(digests) = next_batch(&mut queue).unwrap().command else { panic!("the digests are next") };
        assert_eq!(digests.iter().map(|d| d.seq).collect::<Vec<_>>(), [7, 1, 3]);
        assert_eq!(seqs(&next_batch(&mut queue).unwrap()), [2]);
        assert!(matches!(next_batch(&mut queue).unwrap().command, Command::Snapshot(_)));
        let mut queue = self::queue(vec![delta(1, 1), digest(2, 7), delta(2, 1)]);
        assert_eq!(seqs(&next_batch(&mut queue).unwrap()), [1, 2], "another node's deltas pass");
        assert!(matches!(next_batch(&mut queue).unwrap().command, Command::Digests(_)));
    }

    #[test]
    fn the_number_of_entries_does_not_grow_with_the_nodes() {
        let said = |node| {
            let delta = Delta { node: NodeId(node), epoch: EPOCH, base_seq: 0, seq: 1, ops: Vec::new() };
            [Report::Digest(CacheDigest { node: NodeId(node), epoch: EPOCH, seq: 0, blocks: 0, digest: 0 }), Report::Delta(delta)]
        };
        let mut queue = queue((0..1000).flat_map(said).collect());
        let sizes: Vec<_> = std::iter::from_fn(|| next_batch(&mut queue)).map(|batch| batch.waiting.len()).collect();
        assert_eq!(sizes, [1000, 1000]);
    }

    #[test]
    fn a_newer_snapshot_takes_the_place_of_the_older_and_deltas_pass_between_pages() {
        let page = |node, seq, page| {
            Report::Page(SnapshotPage { node: NodeId(node), epoch: EPOCH, seq, page, pages: 2, blocks: Vec::new() })
        };
        let mut queue = queue(vec![page(2, 5, 0), page(2, 5, 1), page(3, 1, 0), page(2, 6, 0), page(2, 6, 1), delta(1, 1)]);
        let describe = |batch: Batch| match batch.command {
            Command::Snapshot(page) => (page.node.0, page.seq, Some(page.page)),
            _ => (1, seqs(&batch)[0], None),
        };
        let order: Vec<_> = std::iter::from_fn(|| next_batch(&mut queue)).map(describe).collect();
        assert_eq!(order, [(2, 6, Some(0)), (1, 1, None), (2, 6, Some(1)), (3, 1, Some(0))]);
    }

    #[test]
    fn each_node_gets_its_own_verdict() {
        let said = Arc::new(Mutex::new(Vec::new()));
        let waiting: Vec<(Epoch, Outbox)> = (0..3)
            .map(|_| {
                let said = said.clone();
                (
                    EPOCH,
                    Arc::new(move |message| {
                        said.lock().push(message);
                        true
                    }) as Outbox,
                )
            })
            .collect();
        let verdicts = [DeltaVerdict::Applied { seq: 3 }, DeltaVerdict::Gap { last_seq: 1 }, DeltaVerdict::StaleEpoch];
        tell(&Answer::Deltas(verdicts.map(|v| (NodeId(1), v)).to_vec()), &waiting);
        let want = [Frame::DeltaApplied { epoch: EPOCH, seq: 3 }, Frame::WantSnapshot { epoch: EPOCH }, must_join_again(EPOCH)];
        assert_eq!(*said.lock(), want);
    }
}
