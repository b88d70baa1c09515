//! Which nodes of a model can serve a request. They may differ in vision, adapter rank and context length.
//!
//! A node that has not reported its capabilities yet counts as able to serve everything.

use std::collections::BTreeMap;
use std::time::Instant;

use millrace_cluster::cluster::{Cluster, Node};
use millrace_types::ids::NodeId;
use millrace_types::message::{Adapter, NodeDetails};

use crate::gateway::Gateway;
use crate::place::Filter;
use crate::request::RequestState;
use crate::types::{FailureKind, RequestSpec, SubmitError};

/// Why a node cannot serve a request. The later variants come closer to serving it.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub(crate) enum Lack {
    Images,
    Adapters,
    AdapterRank { max: u32, rank: u32 },
    Context { max: u32 },
    AdapterFiles,
}

impl Lack {
    pub(crate) const fn filter(self) -> Filter {
        match self {
            Self::Images => Filter::Images,
            Self::Adapters => Filter::Adapters,
            Self::AdapterRank { max, rank } => Filter::AdapterRank { max, rank },
            Self::Context { max } => Filter::Context { max },
            Self::AdapterFiles => Filter::AdapterFailed,
        }
    }
}

/// How the live nodes of a model fit one request.
#[derive(Debug, Default)]
pub(crate) struct Fit {
    pub unfit: BTreeMap<NodeId, Lack>,
    /// The longest context of those that fit; 0 if no node's context ends the output early.
    pub context_max: u32,
    /// What the closest node lacks, if none fits.
    lack: Option<Lack>,
}

/// What a request asks of a node.
struct Needs<'a> {
    tokens: usize,
    images: bool,
    adapter: Option<&'a Adapter>,
    /// Known once a node has failed to load the adapter.
    rank: Option<u32>,
}

impl Needs<'_> {
    fn lack(&self, details: &NodeDetails) -> Option<Lack> {
        let node = details.capabilities?;
        let has_failed =
            |adapter: &Adapter| details.adapter_failures.iter().any(|failure| failure.is_recent && failure.adapter == *adapter);
        let lacks = [
            (self.images && !node.images).then_some(Lack::Images),
            (self.adapter.is_some() && node.max_lora_rank == 0).then_some(Lack::Adapters),
            self.rank.filter(|rank| *rank > node.max_lora_rank).map(|rank| Lack::AdapterRank { max: node.max_lora_rank, rank }),
            (self.tokens > node.context_tokens as usize).then_some(Lack::Context { max: node.context_tokens }),
            self.adapter.is_some_and(has_failed).then_some(Lack::AdapterFiles),
        ];
        lacks.into_iter().flatten().next()
    }
}

impl Gateway {
    /// O(1) for a request without images or an adapter that any node's context serves as well as any other's, else O(nodes).
    pub(crate) fn fit(&self, cluster: &Cluster, spec: &RequestSpec, delivered: u32) -> Fit {
        let tokens = spec.tokens.len() + delivered as usize;
        let (images, adapter) = (!spec.options.images.is_empty(), spec.options.adapter.as_ref());
        let (shortest, longest) = self.nodes.context_range();
        let longest_needed = if shortest == longest { tokens } else { spec.tokens.len() + spec.sampling.max_new as usize };
        if !images && adapter.is_none() && longest_needed <= shortest as usize {
            return Fit::default();
        }
        let members: Vec<&Node> = self.pool(cluster).collect();
        let needs = Needs { tokens, images, adapter, rank: adapter.and_then(|adapter| self.adapter_rank(&members, adapter)) };
        let mut fit = Fit::default();
        self.nodes.each_details(&members, |node, details| match needs.lack(details) {
            Some(lack) => {
                fit.unfit.insert(node.node, lack);
                fit.lack = fit.lack.max(Some(lack));
            }
            None if node.state.usable() => {
                fit.context_max = fit.context_max.max(details.capabilities.map_or(0, |node| node.context_tokens));
            }
            None => {}
        });
        fit.lack.take_if(|_| fit.unfit.len() < members.len() || self.awaits_capable_node(cluster, &needs));
        fit
    }

    /// Refuses a request that no node can serve.
    pub(crate) fn check_capabilities(&self, request: &RequestState) -> Result<(), SubmitError> {
        let Some(lack) = self.fit(&self.cluster.read(), request.spec(), request.delivered()).lack else { return Ok(()) };
        let (spec, model) = (request.spec(), self.served.name());
        let adapter = spec.options.adapter.as_ref().map_or("", |adapter| &adapter.name);
        Err(match lack {
            Lack::Images => SubmitError::Invalid(format!(
                "`{model}` takes no images here: no node has its vision encoder (--language-model-only turns it off)"
            )),
            Lack::Adapters => SubmitError::Invalid(format!("no node of `{model}` computes with LoRA adapters")),
            Lack::AdapterRank { max, rank } => SubmitError::Invalid(format!(
                "LoRA adapter {adapter:?} has rank {rank}, and no node has a --max-lora-rank above {max}"
            )),
            Lack::Context { max } => {
                SubmitError::TooLong { tokens: spec.tokens.len() + request.delivered() as usize + 1, max: max as usize }
            }
            Lack::AdapterFiles => {
                SubmitError::NoNodes { detail: format!("LoRA adapter {adapter:?} cannot be loaded; `millctl doctor` shows why") }
            }
        })
    }

    /// Ends an admitted request that no node can serve any more. Returns whether it goes on.
    pub(crate) fn keep_if_servable(&self, now: Instant, request: &mut RequestState) -> bool {
        match self.check_capabilities(request) {
            Ok(()) => return true,
            Err(error @ SubmitError::TooLong { .. }) => request.end_too_large(now, error.to_string()),
            Err(SubmitError::NoNodes { detail }) => request.cancel(FailureKind::NoNodes, &detail),
            Err(error) => request.cancel(FailureKind::Rejected, &error.to_string()),
        }
        false
    }

    /// The highest `--max-lora-rank` of the bound model's nodes; `None` without nodes, or while one does not report it.
    pub fn max_lora_rank(&self) -> Option<u32> {
        let cluster = self.cluster.read();
        let rank = |node: &Node| Some(self.nodes.details(&node.name, node.epoch)?.capabilities?.max_lora_rank);
        self.pool(&cluster).map(rank).collect::<Option<Vec<_>>>()?.into_iter().max()
    }

    fn adapter_rank(&self, members: &[&Node], adapter: &Adapter) -> Option<u32> {
        let mut rank = None;
        self.nodes.each_details(members, |_, details| {
            let failures = details.adapter_failures.iter().filter(|failure| failure.adapter.digest == adapter.digest);
            rank = rank.or(failures.filter_map(|failure| failure.rank).next());
        });
        rank
    }

    /// Whether a node that could serve the request has gone and may be back. The request then gets the answer to a lack of nodes,
    /// which clients retry.
    fn awaits_capable_node(&self, cluster: &Cluster, needs: &Needs<'_>) -> bool {
        let gone: Vec<&Node> =
            cluster.nodes().filter(|node| !node.state.alive() && self.model.differs(&node.model).is_none()).collect();
        let mut found = false;
        self.nodes.each_details(&gone, |_, details| found |= details.capabilities.is_some() && needs.lack(details).is_none());
        found
    }
}
