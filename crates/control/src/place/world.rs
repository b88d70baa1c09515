//! A gateway for the tests of placement.

use std::sync::Arc;
use std::time::Instant;

use millrace_cluster::cluster::{Answer, Command, Entry, NodeState};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{Epoch, NodeId, ReplicaId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{Adapter, AdapterDigest, Capabilities, Join, Load, ModelIdentity, NodeDetails, NodeReport, Role};

use crate::decisions::Decisions;
use crate::dispatcher::News;
use crate::gateway::Gateway;
use crate::models::Models;
use crate::nodes::LinkId;
use crate::routing::Routing;
use crate::types::{DEFAULT_TENANT, RequestSpec};

pub(crate) const PROMPT_TOKENS: u32 = 1100;

/// A gateway with two decode nodes. The router prefers `fast`, unless a filter rules it out.
pub(crate) struct World {
    pub now: Instant,
    pub gateway: Gateway,
    pub fast: Member,
    pub slow: Member,
    pub spec: RequestSpec,
}

#[derive(Clone, Copy)]
pub(crate) struct Member {
    pub name: &'static str,
    pub who: (NodeId, Epoch),
    pub link: LinkId,
}

pub(crate) fn apply(gateway: &Gateway, command: Command) -> Answer {
    let mut cluster = gateway.cluster.write();
    let index = cluster.applied() + 1;
    cluster.apply_entry(index, &Entry::Command(command))
}

pub(crate) fn load(prefill_ns_per_token: u64, blocks: u32) -> Load {
    Load { free_blocks: blocks, total_blocks: blocks, prefill_ns_per_token, ..Load::default() }
}

pub(crate) fn join(gateway: &Gateway, now: Instant, name: &'static str, role: Role) -> Member {
    let model = gateway.model.clone();
    let join = Join { name: name.into(), role, address: "127.0.0.1:9".into(), instance: 1, pid: 1, model, slots: 1000 };
    let Answer::Joined { node, epoch } = apply(gateway, Command::Join(join)) else { panic!("{name} is refused") };
    let link = gateway.nodes.connect(now, name, 1, Arc::new(|_| true));
    gateway.nodes.joined(name, link, (node, epoch));
    Member { name, who: (node, epoch), link }
}

pub(crate) fn adapter() -> Adapter {
    Adapter::new("sql".into(), "/adapters/sql".into(), AdapterDigest([3; 32]))
}

impl World {
    pub(crate) fn new() -> Self {
        let now = Instant::now();
        let layout =
            KvLayout { layers: 2, parts: KvParts::KeysValues, kv_heads: 1, head_dim: 8, block_tokens: 16, dtype: KvDtype::F32 };
        let model = ModelIdentity { name: "model".into(), weights: [1; 32], tokenizer: [2; 32], layout };
        let routing = Routing::new(now, Decisions::default());
        let gateway = Gateway::serving(ReplicaId(1), Models::single(model), Arc::default(), Arc::default(), routing);
        apply(&gateway, Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([5; 32]) });
        let fast = join(&gateway, now, "fast", Role::Decode);
        let slow = join(&gateway, now, "slow", Role::Decode);
        let spec = RequestSpec::greedy(DEFAULT_TENANT.into(), (0..PROMPT_TOKENS).collect(), 4);
        let world = Self { now, gateway, fast, slow, spec };
        world.heartbeat(fast, load(10_000, 1000));
        world.heartbeat(slow, load(1_000_000, 1000));
        world
    }

    pub(crate) fn heartbeat(&self, node: Member, load: Load) {
        self.report(node, load, |_| {});
    }

    /// The node reports `load`, and what `change` adds.
    pub(crate) fn report(&self, node: Member, load: Load, change: impl FnOnce(&mut NodeReport)) {
        let role = self.gateway.cluster.read().node(node.who.0).map_or(Role::Decode, |node| node.role);
        let mut report = NodeReport::new(node.who, role, load);
        change(&mut report);

        let news = News::take_from(&mut report);
        let arrived = std::mem::take(&mut report.arrived);
        self.gateway.nodes.reported(self.now, node.name, node.link, report);
        self.gateway.nodes.answered(self.now, node.name, node.link);
        self.gateway.registry.note_reported(node.who.0, &arrived);
        self.gateway.hear_news(self.now, node.who.0, news);
    }

    pub(crate) fn set_state(&self, node: Member, state: NodeState) {
        apply(&self.gateway, Command::SetState { node: node.who.0, state });
    }

    /// The node reports that it can serve everything, but for `change`.
    pub(crate) fn describe(&self, node: Member, change: impl FnOnce(&mut NodeDetails, &mut Capabilities)) {
        let mut details = NodeDetails::default();
        let mut capabilities = Capabilities { images: true, max_lora_rank: 16, context_tokens: 4096, ..Capabilities::default() };
        change(&mut details, &mut capabilities);
        details.capabilities = Some(capabilities);
        self.gateway.nodes.reported_details(node.name, node.link, details);
    }
}
