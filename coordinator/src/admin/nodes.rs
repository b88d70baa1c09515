//! The nodes in a status, and the operator's changes of their state.

use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::members::Member;
use millrace_admin::nodes::{Blocks, Capabilities, FailedFastPath, Gpu, Node, NodeChanged, NodeState, Ranks, Warning};
use millrace_cluster::cluster::{self, Answer, Cluster, Command, Entry};
use millrace_types::ids::NodeId;
use millrace_types::message::{self, GpuDetails, Load};

use super::{Admin, cache_stat, health, no_answer, roles, zones};

impl Admin {
    pub(super) fn nodes(&self, members: &[Member], now: Instant) -> Vec<Node> {
        let cluster = self.proposer.cluster.read();
        cluster.nodes().map(|node| self.node(&cluster, node, members, now)).collect()
    }

    /// Joins what the log has of a node with its last reports to this replica, and with what the gateways say of it.
    fn node(&self, cluster: &Cluster, node: &cluster::Node, members: &[Member], now: Instant) -> Node {
        let heard = &self.proposer.nodes;
        let seen = heard.seen(now, &node.name, node.epoch);
        let load = seen.map(|seen| seen.load).unwrap_or_default();
        let tiers = heard.tiers(&node.name, node.epoch).unwrap_or_default();
        let details = heard.details(&node.name, node.epoch).unwrap_or_default();

        let gateway = self.dispatcher.gateway();
        let role = roles::of_node(gateway, node);
        let cached = cluster.holders().tally(node.node).map_or(0, |tally| tally.blocks);
        let requests_by = health::requests_by_gateway(members, &node.name);
        Node {
            id: node.node.0,
            name: role.name,
            kind: role.kind,
            role: role.role,
            role_pinned: role.role_pinned,
            role_changes: role.role_changes,
            role_changed_ms: role.role_changed_ms,
            epoch: node.epoch.0,
            state: state(node.state),
            usable: heard.is_usable(now, node),
            unusable_at: health::unusable_at(members, &node.name, node.epoch.0),
            revoked: crate::revocation::is_revoked(node),
            pid: node.pid,
            address: node.address.clone(),
            zone: zones::name(&details.zone),
            model: health::model(&node.model),
            serves: self.model_of(node).to_owned(),
            adapter_failures: self.adapter_failures(&details),
            missing_adapters: self.missing_adapters(&details),
            capabilities: details.capabilities.map(capabilities),
            ranks: details.ranks.map(ranks),
            data_parallel: self.group_view(cluster, node),
            gpu: details.gpu.map(gpu),
            kv_offload: details.kv_offload.is_some(),
            context_flags: details.context_flags,
            shared_memory_peers: details.shared_memory_peers,
            cpu_placement: details.cpu_placement,
            warnings: details.warnings.into_iter().map(|(warning, cure)| Warning { warning, cure }).collect(),
            blocks: blocks(&load, node.slots, cached),
            tiers: tiers.stores().map(|(name, store)| (name.to_owned(), cache_stat::tier(store))).collect(),
            running: load.running,
            waiting: load.waiting,
            queued_tokens: load.queued_tokens,
            preemptions: load.preemptions,
            resident_bytes_max: load.resident_bytes_max,
            last_heard_ms: seen.map(|seen| seen.silent.as_millis() as u64),
            requests: requests_by.values().sum(),
            requests_by,
            drain: millrace_control::drain::status(&gateway.nodes, node),
            recent_rejoins: gateway.nodes.recent_rejoins(now, node),
        }
    }

    /// Sets the state of a node, and of the other ranks of its data-parallel group.
    pub(super) async fn set_state(&self, name: &str, wanted: NodeState) -> Result<NodeChanged, Error> {
        let state = match wanted {
            NodeState::Up => cluster::NodeState::Up,
            NodeState::Cordoned => cluster::NodeState::Cordoned,
            NodeState::Draining => cluster::NodeState::Draining,
            NodeState::Dead | NodeState::Left => return Err(Error::usage("state: up, cordoned or draining")),
        };
        let set = async |name: &str| self.change_node(name, state.as_str(), |node| Command::SetState { node, state }).await;

        let changed = set(name).await?;
        for other in self.group_names(name).iter().filter(|other| *other != name) {
            set(other).await?;
        }
        Ok(changed)
    }

    /// Puts a change of one node into the log; `state` is what the node is after it.
    pub(super) async fn change_node(
        &self,
        name: &str,
        state: &str,
        command: impl FnOnce(NodeId) -> Command,
    ) -> Result<NodeChanged, Error> {
        let node = self.proposer.cluster.read().node_named(name).map(|node| node.node);
        let node = node.ok_or_else(|| Error::not_found(format!("node {name:?}")))?;
        match self.proposer.change(&Entry::Command(command(node))).await {
            Ok(Answer::Done) => Ok(NodeChanged { node: name.to_owned(), state: state.to_owned(), unconfirmed: None }),
            Ok(Answer::Refused(reason)) => Err(Error::conflict(reason)),
            Ok(other) => Err(Error::failed(format!("unexpected response {other:?}"))),
            Err(error) => Err(no_answer(&error)),
        }
    }
}

const fn state(stored: cluster::NodeState) -> NodeState {
    match stored {
        cluster::NodeState::Up => NodeState::Up,
        cluster::NodeState::Cordoned => NodeState::Cordoned,
        cluster::NodeState::Draining => NodeState::Draining,
        cluster::NodeState::Dead => NodeState::Dead,
        cluster::NodeState::Left => NodeState::Left,
    }
}

/// Until a node's first heartbeat, only the size of the pool with which it joined is known.
fn blocks(load: &Load, joined_blocks: u32, cached: u64) -> Blocks {
    if load.total_blocks == 0 {
        return Blocks { total: joined_blocks.into(), cached, ..Blocks::default() };
    }
    let idle = load.free_blocks.saturating_add(load.evictable_blocks).saturating_add(load.pinned_blocks);
    Blocks {
        total: load.total_blocks.into(),
        free: Some(load.free_blocks.into()),
        evictable: Some(load.evictable_blocks.into()),
        pinned: Some(load.pinned_blocks.into()),
        in_use: Some(load.total_blocks.saturating_sub(idle).into()),
        cached,
    }
}

const fn capabilities(own: message::Capabilities) -> Capabilities {
    Capabilities {
        images: own.images,
        max_lora_rank: own.max_lora_rank,
        max_model_len: own.max_model_len,
        context_tokens: own.context_tokens,
    }
}

const fn ranks(own: message::Ranks) -> Ranks {
    Ranks { tensor_parallel_size: own.tensor, pipeline_parallel_size: own.pipeline, expert_parallel: own.expert, hosts: own.hosts }
}

fn gpu(own: GpuDetails) -> Gpu {
    let failed = own.failed.into_iter().map(|(name, reason)| FailedFastPath { name, reason });
    Gpu { name: own.name, fast_paths: own.fast_paths, failed_fast_paths: failed.collect() }
}
