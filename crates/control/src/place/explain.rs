//! Where a request would go now, and why it cannot use the other nodes. It takes the path of a real placement, and starts nothing.

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Instant;

use crate::route::Candidate;
use millrace_cluster::cluster::{Node, NodeState};
use millrace_types::ids::{NodeId, RequestId, TokenId};

use super::filters::{Filter, Shortlist, Subject};
use super::{Applicant, NotPlaced, Preview, Terms};
use crate::gateway::Gateway;
use crate::history::Holding;
use crate::request::RequestState;
use crate::types::{CachedAt, RequestSpec, SubmitError};

/// A [`Preview`], and what the filters say of each node of the model.
#[derive(Clone, Debug)]
pub struct Explained {
    pub preview: Preview,
    /// Sorted by name.
    pub verdicts: Vec<Verdict>,
}

/// Whether a request can use a node.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Verdict {
    pub name: String,
    /// Leading blocks of the prompt that the node is believed to hold.
    pub cached_blocks: u32,
    /// The first filter that rules the node out.
    pub filter: Option<Filter>,
}

impl Gateway {
    /// Where a prompt without options would go now. Starts nothing. O(tokens).
    pub fn preview(&self, now: Instant, tenant: &str, tokens: &[TokenId], max_new: u32) -> Result<Preview, SubmitError> {
        Ok(self.explain_request(now, RequestSpec::greedy(tenant.into(), tokens.into(), max_new))?.preview)
    }

    /// Where a new request would go now, if it did not wait in the queue. Starts nothing. O(tokens + nodes).
    ///
    /// # Errors
    /// The tenant is unknown.
    pub fn explain_request(&self, now: Instant, spec: RequestSpec) -> Result<Explained, SubmitError> {
        let key = spec.key_in(&self.cluster.read());
        let key = key.ok_or_else(|| SubmitError::NotReady(NotPlaced::NoTenant(spec.tenant.clone()).to_string()))?;
        let names = self.block_hashes(key, &spec, &spec.tokens);
        let hot = self.routing.hot(now, &names, false);
        let prompt_tokens = spec.tokens.len();
        let applicant = Applicant::new(now, self, &RequestState::new(now, RequestId(0), spec), key, names);
        let cluster = self.cluster.read();
        let subject =
            Subject { now, cluster: &cluster, request: &applicant, names: &applicant.hashes, ask: self.ask(&applicant, &hot) };
        let mut list = self.shortlist(&subject);
        let route = self.best_route(&subject, &mut list, Terms::default()).map(|best| best.route);
        let cached = |holding: &Holding| CachedAt {
            node: holding.node,
            name: cluster.node(holding.node).map(|node| node.name.clone()).unwrap_or_default(),
            cached_blocks: holding.blocks,
        };
        let nodes = list.holdings.iter().map(cached).collect();
        let preview = Preview { prompt_tokens, block_tokens: self.block_tokens(), nodes, hot: hot.hot, route };
        Ok(Explained { preview, verdicts: self.verdicts(&subject, &list) })
    }

    fn verdicts(&self, subject: &Subject, list: &Shortlist) -> Vec<Verdict> {
        let ruled_out: BTreeMap<NodeId, Filter> = list.ruled_out.iter().copied().collect();
        let cached: BTreeMap<NodeId, u32> = list.holdings.iter().map(|holding| (holding.node, holding.blocks)).collect();
        let usable: BTreeMap<NodeId, &Candidate> =
            list.nodes.iter().filter(|node| node.view.usable).map(|node| (node.view.node, node)).collect();
        let is_of_model = |node: &&Node| self.models.of_node(&node.model).is_some_and(|served| Arc::ptr_eq(served, &self.served));
        let mut verdicts = Vec::new();
        for node in subject.cluster.nodes().filter(is_of_model) {
            let filter = match usable.get(&node.node) {
                Some(candidate) => small_pool(subject, candidate),
                None => Some(ruled_out.get(&node.node).copied().unwrap_or_else(|| self.why_unusable(subject.now, node))),
            };
            verdicts.push(Verdict { name: node.name.clone(), cached_blocks: cached.get(&node.node).copied().unwrap_or(0), filter });
        }
        verdicts.sort_by(|a, b| a.name.cmp(&b.name));
        verdicts
    }

    /// Why a node takes no new request of any kind.
    fn why_unusable(&self, now: Instant, node: &Node) -> Filter {
        let seen = self.nodes.seen(now, &node.name, node.epoch).filter(|seen| seen.linked);
        match (node.state, seen) {
            (NodeState::Dead, _) => Filter::Dead,
            (NodeState::Left, _) => Filter::Left,
            _ if self.model.differs(&node.model).is_some() => Filter::OtherWeights,
            (NodeState::Cordoned, _) => Filter::Cordoned,
            (NodeState::Draining, _) => Filter::Draining,
            (NodeState::Up, None) => Filter::NoLink,
            (NodeState::Up, Some(seen)) if !seen.usable() => Filter::Silent,
            _ if self.nodes.is_indexing(&node.name, node.epoch) => Filter::Indexing,
            _ => Filter::Starting,
        }
    }
}

/// The router passes over a pool that could never hold the prompt. The node stays in its view, so that its error can name the
/// largest pool.
fn small_pool(Subject { ask, .. }: &Subject, node: &Candidate) -> Option<Filter> {
    let blocks = ask.tokens.div_ceil(ask.block_tokens.max(1));
    let max = node.view.load.total_blocks;
    (max > 0 && blocks > max).then_some(Filter::KvPool { blocks, max })
}
