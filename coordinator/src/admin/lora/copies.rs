//! Has the nodes copy an adapter's files before it is added.
//!
//! A trainer deletes or overwrites the directory as soon as its load has succeeded, while a node reads an adapter only when a request
//! needs it. The copies also show whether any node can read the directory at all.

use std::path::Path;
use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use millrace_cluster::cluster::Node;
use millrace_types::message::{Adapter, AdapterCopy, Frame};
use tokio::time::{Instant, timeout_at};

use super::super::Admin;

/// How long the first node may take to read the files.
const COPY_TIMEOUT: Duration = Duration::from_secs(120);
/// The others get this long, or as long again as the first took. They go on copying, but a stalled node must not hold up a trainer.
const OTHERS_WAIT_MIN: Duration = Duration::from_secs(4);

/// What the nodes of an adapter's model have made of the order to copy it.
#[derive(Default)]
pub(super) struct Copies {
    /// `None` for a node that has not answered, or whose release keeps no copies.
    outcomes: Vec<(Node, Option<AdapterCopy>)>,
}

impl Copies {
    /// Whether every node has said that it cannot read the files.
    pub(super) fn is_unreadable(&self) -> bool {
        !self.outcomes.is_empty() && self.outcomes.iter().all(|(_, outcome)| matches!(outcome, Some(AdapterCopy::Unreadable(_))))
    }

    /// Names the nodes that have no copy, with the first one's reason. That may quote a file.
    pub(super) fn warning(&self) -> Option<String> {
        let mut lacking = self.outcomes.iter().filter(|(_, outcome)| *outcome != Some(AdapterCopy::Kept));
        let (node, outcome) = lacking.next()?;
        let reason = match outcome {
            Some(AdapterCopy::NotKept(reason)) => format!("keeps no copy of the adapter, so its directory must stay: {reason}"),
            Some(AdapterCopy::Unreadable(reason)) => format!("cannot read the adapter: {reason}"),
            _ => "has not confirmed a copy of the adapter, so its directory must stay".to_owned(),
        };
        let others = lacking.count();
        let more = if others == 0 { String::new() } else { format!(" ({others} more nodes have no copy)") };
        Some(format!("{} {reason}{more}", node.name))
    }
}

impl Admin {
    /// Takes an answer from the link of `node`.
    pub(crate) fn adapter_copied(&self, node: &str, order: u64, outcome: AdapterCopy) {
        self.adapter_copies.answered(node, order, outcome);
    }

    /// Orders the living nodes of `model` to copy an adapter. One from the Hub needs no copy, since its commit does not change.
    pub(super) async fn copy_adapter(&self, model: &str, adapter: &Adapter) -> Copies {
        if !Path::new(&adapter.source).is_absolute() {
            return Copies::default();
        }
        let serves = |node: &&Node| self.models().of_node(&node.model).is_some_and(|served| served.name() == model);
        let nodes: Vec<Node> =
            self.proposer.cluster.read().nodes().filter(|node| node.state.alive()).filter(serves).cloned().collect();
        self.order_copies(nodes, adapter).await
    }

    /// The notice of an earlier removal of the same files may have crossed the first order, and made a node delete its copy.
    pub(super) async fn confirm_copies(&self, copies: &Copies, adapter: &Adapter) {
        let keeping = copies.outcomes.iter().filter(|(_, outcome)| *outcome == Some(AdapterCopy::Kept));
        self.order_copies(keeping.map(|(node, _)| node.clone()).collect(), adapter).await;
    }

    /// Deletes the copies of an adapter that was not added after all, unless the cluster serves the same files.
    pub(super) fn discard_copies(&self, copies: &Copies, adapter: &Adapter) {
        let is_declared = self.dispatcher.gateway().declared_adapters().iter().any(|other| other.adapter.digest == adapter.digest);
        let index = self.proposer.cluster.read().applied();
        if is_declared || self.proposer.cluster.read().adapters().iter().any(|other| other.adapter.digest == adapter.digest) {
            return;
        }
        for (node, _) in copies.outcomes.iter().filter(|(_, outcome)| *outcome == Some(AdapterCopy::Kept)) {
            let digests = vec![adapter.digest];
            let frame = Frame::AdaptersRemoved(digests, index);
            self.proposer.nodes.send_frame(&node.name, node.epoch, frame);
        }
    }

    async fn order_copies(&self, nodes: Vec<Node>, adapter: &Adapter) -> Copies {
        let applied = self.proposer.cluster.read().applied();
        let order = async |(index, node): (usize, &Node)| {
            let send = |id| {
                let knows_the_order = self.proposer.nodes.details(&node.name, node.epoch).is_some_and(|own| own.copies_adapters);
                let frame = Frame::CopyAdapter(id, adapter.clone(), applied);
                knows_the_order && self.proposer.nodes.send_frame(&node.name, node.epoch, frame)
            };
            (index, self.adapter_copies.ask(&node.name, COPY_TIMEOUT, send).await)
        };
        let mut orders = FuturesUnordered::new();
        for numbered in nodes.iter().enumerate() {
            orders.push(order(numbered));
        }

        let began = Instant::now();
        let mut deadline = began + COPY_TIMEOUT;
        let mut outcomes = vec![None; nodes.len()];
        while let Ok(Some((index, outcome))) = timeout_at(deadline, orders.next()).await {
            if matches!(outcome, Some(AdapterCopy::Kept | AdapterCopy::NotKept(_))) {
                deadline = deadline.min(Instant::now() + began.elapsed().max(OTHERS_WAIT_MIN));
            }
            outcomes[index] = outcome;
        }
        drop(orders);
        Copies { outcomes: nodes.into_iter().zip(outcomes).collect() }
    }
}
