//! The shapes of the admin interface's answers.

use std::time::Instant;

use millrace_core::cluster::{Cluster, Node};
use millrace_core::holders::BLOCKS_MAX;
use millrace_core::ids::ReplicaId;
use millrace_core::message::{Hits, StorageFault, StoreLoad};
use serde_json::{Value, json};

use super::{Admin, health};
use millrace_log::Role;

/// Entries that a replica may be behind the leader and not be called stale: some milliseconds of a busy log.
const BEHIND_ENTRIES_MAX: u64 = 256;

const fn role_word(role: Role, learns: bool) -> &'static str {
    match role {
        Role::Follower if learns => "learner",
        Role::Leader => "leader",
        Role::Candidate | Role::PreCandidate => "candidate",
        Role::Follower => "follower",
        Role::Stopped => "stopped",
    }
}

/// An object with the fields of another added.
pub(super) fn with(mut object: Value, more: Value) -> Value {
    if let (Some(object), Value::Object(more)) = (object.as_object_mut(), more) {
        object.extend(more);
    }
    object
}

/// Prompt tokens by tier, since the nodes started.
fn hits_json(hits: &Hits) -> Value {
    json!({"memory": hits.memory, "disk": hits.disk, "shared": hits.shared, "peer": hits.peer, "forwarded": hits.forwarded})
}

fn with_writes(store: &StoreLoad, per_day: Option<f64>) -> Value {
    with(store_json(store), json!({"drive_writes_per_day": per_day.map(|writes| (writes * 100.0).round() / 100.0)}))
}

fn fault_json(fault: &StorageFault) -> Value {
    json!({
        "tier": if fault.is_shared { "shared" } else { "disk" }, "kind": fault.kind().as_str(), "path": fault.path,
        "error": (!fault.error.is_empty()).then_some(&fault.error), "blocks": fault.blocks, "age_s": fault.age_s,
    })
}

fn store_json(store: &StoreLoad) -> Value {
    json!({
        "up": store.up, "error": (!store.error.is_empty()).then_some(&store.error), "blocks": store.blocks, "bytes": store.bytes,
        "bytes_max": store.bytes_max, "retained_blocks": store.retained_blocks, "queued_read_bytes": store.queued_read_bytes,
        "read_bytes_per_s": store.read_bytes_per_s, "read_bytes": store.read_bytes, "written_bytes": store.written_bytes,
        "dropped_blocks": store.dropped_blocks, "damaged_blocks": store.damaged_blocks, "errors": store.errors,
    })
}

impl Admin {
    /// This replica about itself.
    pub(super) fn member(&self) -> Value {
        let status = self.proposer.raft.status();
        let member = json!({
            "id": status.id,
            "name": self.config.flags.name,
            "role": role_word(status.role, !status.members.is_voter(status.id)),
            "address": self.config.address(&self.proposer.cluster.read()),
            "http": self.http,
            "pid": std::process::id(),
            "term": status.term,
            "applied": status.applied,
            "committed": status.committed,
            "leader": status.leader,
            "reachable": true,
            "disk_full": status.disk_full,
            "failure": status.failure.map(|failure| failure.to_string()),
        });
        with(member, self.health())
    }

    /// What can be said of a replica that does not answer.
    pub(super) fn absent_member(&self, id: ReplicaId) -> Value {
        let place = self.proposer.roster.others().remove(&id);
        let cluster = self.proposer.cluster.read();
        let info = cluster.replicas().find(|(other, _)| *other == id).map(|(_, info)| info);
        json!({
            "id": id.0,
            "name": place.as_ref().map_or_else(|| self.config.replica_name(id), |place| place.name.clone()),
            "role": "unknown",
            "address": place.and_then(|place| place.addr).map(|addr| addr.to_string()),
            "http": info.map(|info| info.http_address.as_str()),
            "pid": info.map(|info| info.pid),
            "term": null,
            "applied": null,
            "reachable": false,
        })
    }

    /// The whole cluster. There is a quorum when most voters answer and follow one leader that answers; while voters are being
    /// exchanged, most of the old and of the new ones.
    pub(super) fn status_of(&self, mut members: Vec<Value>, now: Instant) -> Value {
        let reachable = |m: &&Value| m["reachable"] == true && m["role"] != "stopped";
        let leads = |m: &&Value| m["role"] == "leader";
        let leader = members.iter().filter(reachable).filter(leads).max_by_key(|m| m["term"].as_u64());
        let voters = self.proposer.raft.status().members;
        let follows =
            |id: u64, leader: &Value| members.iter().filter(reachable).any(|m| m["id"] == id && m["leader"] == leader["id"]);
        let most = |ids: &[u64], leader: &Value| ids.iter().filter(|id| follows(**id, leader)).count() * 2 > ids.len();
        let followed = leader
            .is_some_and(|leader| most(&voters.voters, leader) && (voters.outgoing.is_empty() || most(&voters.outgoing, leader)));
        let behind = leader.is_none_or(|leader| {
            let applied = self.proposer.raft.status().applied;
            applied + BEHIND_ENTRIES_MAX < leader["committed"].as_u64().unwrap_or(0)
        });
        let quorum = followed;
        let leader = leader.cloned();
        health::add_lag(&mut members, leader.as_ref());
        let nodes = self.nodes(&members, now);
        let unknown = health::unknown(&members, &nodes, quorum);
        json!({
            "cluster": self.config.flags.cluster,
            "model": self.dispatcher.model().name,
            "models": self.models_view(),
            "cluster_version": self.proposer.cluster.read().version().number(),
            "answered_by": self.config.flags.name,
            "leader": leader.map(|leader| leader["name"].clone()),
            "unknown": unknown,
            "quorum": quorum,
            "stale": !quorum || behind,
            "sessions": super::sessions::of_cluster(&members),
            "tenants": super::shares::of_cluster(&members),
            "members": members,
            "nodes": nodes,
            "zone_links": super::zones::links(self.dispatcher.gateway(), now),
        })
    }

    fn nodes(&self, members: &[Value], now: Instant) -> Vec<Value> {
        let cluster = self.proposer.cluster.read();
        let cached = |node| cluster.holders().tally(node).map_or(0, |tally| tally.blocks);
        let role = |node| super::roles::of_node(self.dispatcher.gateway(), node);
        let own = |node: &Node| with(self.node(node, cached(node.node), now), self.group_view(&cluster, node));
        let heard = &self.dispatcher.gateway().nodes;
        let changes = |node| json!({"drain": millrace_control::drain::DrainStatus::of(heard, node), "recent_rejoins": heard.recent_rejoins(now, node)});
        let all = cluster.nodes().map(|node| with(with(own(node), role(node)), changes(node)));
        let all = all.map(|node| with(node.clone(), health::unusable_at(members, &node)));
        all.map(|node| with(node.clone(), health::requests(members, &node["name"]))).collect()
    }

    fn node(&self, node: &Node, cached: u64, now: Instant) -> Value {
        let seen = self.proposer.nodes.seen(now, &node.name, node.epoch);
        let load = seen.map(|seen| seen.load).unwrap_or_default();
        let total = if load.total_blocks == 0 { node.slots } else { load.total_blocks };
        let known = load.total_blocks != 0;
        let idle = load.free_blocks.saturating_add(load.evictable_blocks).saturating_add(load.pinned_blocks);
        let in_use = total.saturating_sub(idle);
        let tiers = self.proposer.nodes.tiers(&node.name, node.epoch).unwrap_or_default();
        let ranks = self.proposer.nodes.details(&node.name, node.epoch).and_then(|details| details.ranks).map(|ranks| {
            json!({"tensor_parallel_size": ranks.tensor, "pipeline_parallel_size": ranks.pipeline, "expert_parallel": ranks.expert,
                "hosts": ranks.hosts})
        });
        let gpu = self.proposer.nodes.details(&node.name, node.epoch).and_then(|details| details.gpu).map(|gpu| {
            let failed: Vec<_> = gpu.failed.iter().map(|(name, reason)| json!({"name": name, "reason": reason})).collect();
            json!({"name": gpu.name, "fast_paths": gpu.fast_paths, "failed_fast_paths": failed})
        });
        let details = self.proposer.nodes.details(&node.name, node.epoch).unwrap_or_default();
        let capabilities = details.capabilities.map(|own| {
            json!({"images": own.images, "max_lora_rank": own.max_lora_rank, "max_model_len": own.max_model_len,
                "context_tokens": own.context_tokens})
        });
        let adapter_failures = self.adapter_failures(&details);
        json!({
            "capabilities": capabilities,
        "kv_offload": details.kv_offload.is_some(),
        "context_flags": details.context_flags,
        "shared_memory_peers": details.shared_memory_peers,
        "cpu_placement": details.cpu_placement,
        "warnings": Vec::from_iter(details.warnings.iter().map(|(warning, cure)| json!({"warning": warning, "cure": cure}))),
            "adapter_failures": adapter_failures,
            "missing_adapters": self.missing_adapters(&details),
            "id": node.node.0,
            "name": node.name,
            "kind": node.role.as_str(),
            "epoch": node.epoch.0,
            "state": node.state.as_str(),
            "usable": self.proposer.nodes.is_usable(now, node),
            "revoked": crate::revocation::is_revoked(node),
            "pid": node.pid,
            "address": node.address,
            "zone": super::zones::name(&details.zone),
            "model": health::model(&node.model),
            "serves": self.model_of(node),
            "answers_probes": details.answers_probes,
            "ranks": ranks,
            "gpu": gpu,
            "blocks": {
                "total": total,
                "free": known.then_some(load.free_blocks),
                "evictable": known.then_some(load.evictable_blocks),
                "pinned": known.then_some(load.pinned_blocks),
                "in_use": known.then_some(in_use),
                "cached": cached,
            },
            "tiers": tiers.stores().map(|(tier, store)| (tier, store_json(store))).collect::<Value>(),
            "running": load.running,
            "waiting": load.waiting,
            "queued_tokens": load.queued_tokens,
            "preemptions": load.preemptions,
            "resident_bytes_max": load.resident_bytes_max,
            "last_heard_ms": seen.map(|seen| seen.silent.as_millis() as u64),
        })
    }

    /// What the index holds.
    pub(super) async fn cache_stat(&self, model: Option<&str>) -> Result<Value, String> {
        self.check_filter(model)?;
        let (stat, holders) = {
            let cluster = self.proposer.cluster.read();
            (self.index_stat(&cluster, model), cluster.holders().clone())
        };
        // Counting can read the whole index, which must hold up neither the log nor placement.
        let blocks = tokio::task::spawn_blocking(move || holders.blocks()).await.map_err(|error| error.to_string())?;
        Ok(with(json!({"blocks": blocks, "sessions": self.working_sets(model)}), stat))
    }

    fn index_stat(&self, cluster: &Cluster, model: Option<&str>) -> Value {
        let holders = cluster.holders();
        let mut hits = Hits::default();
        let per_node: Vec<Value> = cluster
            .nodes()
            .filter(|node| self.is_of(node, model))
            .filter_map(|node| holders.tally(node.node).map(|tally| (node, tally)))
            .map(|(node, tally)| {
                let digest = format!("{:032x}", tally.digest);
                let tiers = self.proposer.nodes.tiers(&node.name, node.epoch).unwrap_or_default();
                hits.add(&tiers.hits);
                let [disk, shared] = self.proposer.nodes.drive_writes_per_day(std::time::Instant::now(), &node.name, node.epoch);
                let faults: Vec<Value> = self.proposer.nodes.storage_faults(node).iter().map(fault_json).collect();
                json!({
                    "name": node.name, "model": self.model_of(node), "blocks": tally.blocks, "seq": tally.seq, "digest": digest,
                    "refused": tally.refused, "hits": hits_json(&tiers.hits), "retained_blocks": tiers.retained_blocks,
                    "served_blocks": tiers.served_blocks, "disk": tiers.disk.as_ref().map(|store| with_writes(store, disk)),
                    "shared": tiers.shared.as_ref().map(|store| with_writes(store, shared)), "storage_faults": faults,
                })
            })
            .collect();
        let (drift, audit) = (holders.drift(), cluster.audit());
        let differing: Vec<Value> = audit.differing().map(|(id, entry)| json!({"replica": id.0, "entry": entry})).collect();
        json!({
            "holders": holders.locations(),
            "holders_max": BLOCKS_MAX,
            "applied": cluster.applied(),
            "drift": {"found": drift.found, "repaired": drift.repaired},
            "replicas": {"agreed": audit.agreed(), "differing": differing},
            "hits": hits_json(&hits),
            "nodes": per_node,
        })
    }
}
