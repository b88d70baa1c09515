//! LoRA adapters and embeddings at the gateway: what a name means to a tenant, and which nodes are left to such a request.
//!
//! An adapter is in the replicated state, or nodes declare it with `--lora-modules`. Only those nodes are known to have the files of
//! a declared one.

use std::collections::BTreeMap;
use std::sync::Arc;

use crate::route::{Candidate, NodeView};
use millrace_cluster::cluster::{Node, RegisteredAdapter};
use millrace_types::ids::NodeId;
use millrace_types::message::{Adapter, Role};

use crate::gateway::Gateway;
use crate::models::Served;
use crate::place::filters::{Filter, Shortlist, Subject};
use crate::types::RequestSpec;

/// A node that has a request's adapter in memory keeps the request from one that has not, unless it is busier by more than this.
const SLACK_SEQUENCES: u64 = 8;
const SLACK_TOKENS: u64 = 2048;

/// An adapter that a tenant can ask for.
#[derive(Clone)]
pub struct Offered {
    /// Its base model.
    pub served: Arc<Served>,
    /// Its name, files and digest.
    pub adapter: Adapter,
}

impl Gateway {
    /// The adapter that `name` means to a tenant: its own, else one added for all, else a declared one. Takes the state's lock.
    pub fn adapter(&self, tenant: &str, name: &str) -> Option<Offered> {
        let registered = self.cluster.read().adapter(tenant, name).and_then(|registered| self.offered(registered));
        registered.or_else(|| self.declared_adapters().into_iter().find(|offered| offered.adapter.name == name))
    }

    /// All that [`Self::adapter`] finds for a tenant, by name. A model's own name hides an adapter's.
    pub fn adapters(&self, tenant: &str) -> Vec<Offered> {
        let declared = self.declared_adapters();
        let cluster = self.cluster.read();
        let visible = cluster.adapters().iter().filter(|registered| registered.tenant.as_ref().is_none_or(|own| own == tenant));
        let all = declared.into_iter().chain(visible.filter_map(|registered| self.offered(registered)));
        let by_name: BTreeMap<String, Offered> = all.map(|offered| (offered.adapter.name.clone(), offered)).collect();
        by_name.into_values().filter(|offered| self.models.named(&offered.adapter.name).is_none()).collect()
    }

    /// The adapters of live nodes' `--lora-modules`, by name. Where nodes disagree, the longest-standing one that is up counts.
    pub fn declared_adapters(&self) -> Vec<Offered> {
        let cluster = self.cluster.read();
        let mut nodes: Vec<&Node> = cluster.nodes().filter(|node| node.state.alive()).collect();
        nodes.sort_by_key(|node| (!node.state.usable(), node.epoch));
        let mut by_name = BTreeMap::new();
        for node in nodes {
            let Some((served, details)) = self.models.of_node(&node.model).zip(self.nodes.details(&node.name, node.epoch)) else {
                continue;
            };
            for adapter in details.adapters {
                by_name.entry(adapter.name.clone()).or_insert_with(|| Offered { served: served.clone(), adapter });
            }
        }
        by_name.into_values().collect()
    }

    fn offered(&self, registered: &RegisteredAdapter) -> Option<Offered> {
        Some(Offered { served: self.models.named(&registered.model)?.clone(), adapter: registered.adapter.clone() })
    }

    /// Removes the nodes that should not get a request with an adapter or for an embedding. The node that has its KV stays.
    pub(crate) fn filter_adapter_and_role(&self, subject: &Subject, list: &mut Shortlist) {
        let Subject { cluster, request, names, ask, .. } = subject;
        let spec = &*request.spec;
        let holder = request.holder;
        let is_open = |view: &NodeView| view.usable && !ask.exclude.contains(&view.node);
        let Some(adapter) = &spec.options.adapter else { return one_role(list, spec, is_open) };
        let details = |view: &NodeView| self.nodes.details(&cluster.node(view.node)?.name, view.epoch);
        let details: BTreeMap<NodeId, _> = views(list).filter_map(|view| Some((view.node, details(view)?))).collect();
        let declares = |view: &NodeView| {
            details.get(&view.node).is_some_and(|own| own.adapters.iter().any(|own| own.digest == adapter.digest))
        };
        let is_registered = cluster.adapter(&spec.tenant, &adapter.name).is_some_and(|registered| registered.adapter == *adapter);
        if !is_registered && views(list).any(|view| view.usable && declares(view)) {
            list.remove(Filter::AdapterUndeclared, |Candidate { view, .. }| !declares(view) && Some(view.node) != holder);
        }
        one_role(list, spec, is_open);
        if holder.is_none() {
            let has_it = |view: &NodeView| details.get(&view.node).is_some_and(|own| own.cached_adapters.contains(&adapter.digest));
            let has_room = |view: &NodeView| {
                view.load.waiting == 0 && (view.load.free_blocks + view.load.evictable_blocks) as usize > names.len()
            };
            prefer(list, has_it, |view| is_open(view) && has_room(view));
        }
    }
}

fn views(list: &Shortlist) -> impl Iterator<Item = &NodeView> {
    list.nodes.iter().map(|node| &node.view)
}

/// An embedding has no decode phase. It runs on a prefill node, or on a decode node if there is none.
fn one_role(list: &mut Shortlist, spec: &RequestSpec, is_open: impl Fn(&NodeView) -> bool) {
    let has = |role: Role| views(list).any(|view| view.role == role && is_open(view));
    if spec.options.pooling.is_some() {
        let role = if has(Role::Prefill) || !has(Role::Decode) { Role::Prefill } else { Role::Decode };
        list.remove(Filter::EmbeddingRole, |node| node.view.role != role);
    }
}

/// Drops each node without the adapter, if the idlest of its role that has it and can take the request is about as good.
fn prefer(list: &mut Shortlist, has_it: impl Fn(&NodeView) -> bool, can_take: impl Fn(&NodeView) -> bool) {
    let tokens = |view: &NodeView| view.load.queued_tokens;
    let sequences = |view: &NodeView| u64::from(view.load.running);
    for role in [Role::Prefill, Role::Decode] {
        let warm = views(list).filter(|view| view.role == role && has_it(view) && can_take(view));
        let Some(warm) = warm.min_by_key(|view| (tokens(view), sequences(view))).copied() else { continue };
        let is_better = |cold: &NodeView| {
            cold.prefix_blocks > warm.prefix_blocks
                || tokens(cold).saturating_add(SLACK_TOKENS) < tokens(&warm)
                || sequences(cold) + SLACK_SEQUENCES < sequences(&warm)
        };
        list.remove(Filter::AdapterNotLoaded, |Candidate { view, .. }| view.role == role && !has_it(view) && !is_better(view));
    }
}
