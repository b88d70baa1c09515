//! The gateway's part in storage tiers: what it tells the router of them, what it advises the prefill node, and who succeeds a node.

use std::cmp::Reverse;
use std::collections::{BTreeMap, HashSet};
use std::time::Instant;

use crate::route::reads::{Reach, decode_percent};
use crate::route::{Ask, Candidate, Decision};
use millrace_cluster::cluster::{Cluster, Node, NodeState};
use millrace_cluster::holders;
use millrace_types::identity::Owner;
use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::message::{CacheLoad, Reads, SessionReport, Source, Successor, Tier, TierLoad};

use crate::gateway::Gateway;

/// Where a placed prompt's cached blocks would be read.
#[derive(Clone, Debug, Default)]
pub struct ReadPlan {
    /// The prefill node's own tiers and its fetch; `None` for a node that reports no tiers.
    pub reach: Option<Reach>,
    /// The decode node's share of whatever shared storage has of the rest; `None` without shared storage.
    pub decode_percent: Option<u8>,
    /// Bytes that wait to be read from shared storage at the prefill node and at the decode node.
    pub queued_bytes: [u64; 2],
    /// The node that the prefill node may fetch from, with the number of leading blocks.
    pub(crate) holder: Option<(NodeId, u32)>,
    /// That node's measured time to compute a token of those blocks; 0 if it has none.
    holder_ns_per_token: u64,
    /// The decode node's disk has blocks of the prompt, but the KV transfer brings them faster.
    decode_skips_disk: bool,
}

/// The nodes among which a draining one chooses.
const SUCCESSORS_MAX: usize = 16;
/// Blocks in each of the two generations of [`StoredPrompts`].
const STORED_PROMPTS_MAX: usize = 1 << 18;

/// The last blocks of the prompts that nodes with shared storage have served lately. No index lists that storage.
#[derive(Default)]
pub(crate) struct StoredPrompts {
    newer: HashSet<BlockHash>,
    older: HashSet<BlockHash>,
}

impl StoredPrompts {
    pub(crate) fn add(&mut self, names: &[BlockHash]) {
        if self.newer.len() >= STORED_PROMPTS_MAX {
            self.older = std::mem::take(&mut self.newer);
        }
        self.newer.extend(names.last());
    }

    /// A node with shared storage has reported turns, whichever gateway placed them.
    pub(crate) fn hear<'a>(&mut self, reports: impl Iterator<Item = &'a SessionReport>) {
        for report in reports.filter(|report| report.idle_us.is_some()) {
            for (mark, _) in &report.turn.marks {
                self.add(&[*mark]);
            }
        }
    }

    /// Blocks of the longest such prompt that `names` begins with.
    pub(crate) fn prefix(&self, names: &[BlockHash]) -> u32 {
        names.iter().rposition(|name| self.newer.contains(name) || self.older.contains(name)).map_or(0, |at| at as u32 + 1)
    }
}

/// Notes how much of each node's prefix of `names` is in its pool. O(log blocks) for a node with a disk. Each block is looked up once,
/// because every node may hold it.
pub(crate) fn find_memory_blocks(cluster: &Cluster, nodes: &mut [Candidate], names: &[BlockHash]) {
    let mut holders = BTreeMap::new();
    for Candidate { view, tiers, .. } in nodes {
        let Some(tiers) = tiers else { continue };
        let held = &names[..names.len().min(view.prefix_blocks as usize)];
        let mut in_pool = |name: &BlockHash| {
            let holders = holders.entry(*name).or_insert_with(|| cluster.holders().tiers_of(name));
            holders.binary_search_by_key(&view.node, |(node, _)| *node).is_ok_and(|at| holders[at].1 != Tier::Disk)
        };
        let is_all = tiers.load.disk.is_none() || held.last().is_none_or(&mut in_pool);
        tiers.memory_blocks = if is_all { held.len() } else { holders::search(held.len(), |at| in_pool(&held[at])) } as u32;
    }
}

impl Gateway {
    /// The tenants that exist, once this replica has applied the join of an incarnation. It then knows all that are older.
    #[must_use]
    pub(crate) fn tenants_for(&self, node: NodeId, epoch: Epoch) -> Option<Vec<Owner>> {
        let cluster = self.cluster.read();
        cluster.current(node, epoch).map(|_| cluster.policy().tenants().map(|(_, tenant)| tenant.key.owner()).collect())
    }

    /// The node that takes over `node`'s prefixes, and whether `node` is draining now. It is the next usable one of the same model,
    /// in the same zone and of the same role if there is one. Under a cap on traffic, prefixes stay in their zone. During a
    /// drain it is the one of those with the most room, which changes as they fill.
    #[must_use]
    pub fn successor(&self, now: Instant, node: NodeId) -> (Option<Source>, bool) {
        let cluster = self.cluster.read();
        let Some(own) = cluster.node(node) else { return (None, false) };
        let heard = |other: &Node| self.nodes.seen(now, &other.name, other.epoch).is_some_and(|seen| seen.usable());
        let zone = self.zone_of(own);
        let fits = |other: &&Node| other.state.usable() && other.model == own.model && heard(other);
        let is_draining = own.state == NodeState::Draining;
        let room_of = |other: &Node| room(self.nodes.cache_load(&other.name, other.epoch).unwrap_or_default());
        let next_among = |may_cross: bool, any_role: bool| {
            let ring = cluster.nodes_around(node).filter(|other| may_cross || self.zone_of(other) == zone);
            let mut candidates = ring.filter(|other| any_role || other.role == own.role).filter(fits);
            if is_draining { candidates.min_by_key(|other| Reverse(room_of(other))) } else { candidates.next() }
        };
        let next_of = |may_cross: bool| next_among(may_cross, false).or_else(|| next_among(may_cross, true));
        let next = next_of(false).or_else(|| self.may_cross_freely().then(|| next_of(true))?);
        (next.and_then(|next| source(&cluster, next.node)), is_draining)
    }

    /// The nodes with the most room for the prefixes of a draining one. Silent nodes count only if there are no others, and likewise
    /// those of other zones. O(nodes log nodes).
    pub(crate) fn successors(&self, now: Instant, node: NodeId) -> Vec<Successor> {
        let cluster = self.cluster.read();
        let Some(own) = cluster.node(node) else { return Vec::new() };
        let zone = self.zone_of(own);
        let is_allowed = |other: &&Node| {
            other.state.usable() && other.model == own.model && (self.may_cross_freely() || self.zone_of(other) == zone)
        };
        let drawbacks = |other: &Node| (!self.nodes.is_usable(now, other), self.zone_of(other) != zone);
        let others = Vec::from_iter(cluster.nodes_around(node).filter(is_allowed).map(|other| (drawbacks(other), other)));
        let fewest = others.iter().map(|(drawbacks, _)| *drawbacks).min();

        let mut successors = Vec::new();
        for (_, other) in others.into_iter().filter(|(drawbacks, _)| Some(*drawbacks) == fewest) {
            let Some(mut successor) = source(&cluster, other.node).map(Successor::new) else { continue };
            successor.has_other_role = other.role != own.role;
            successor.cache = self.nodes.cache_load(&other.name, other.epoch);
            successors.push(successor);
        }

        successors.sort_by_key(|successor| (successor.has_other_role, Reverse(room(successor.cache.unwrap_or_default()))));
        successors.truncate(SUCCESSORS_MAX);
        successors
    }
}

/// Orders caches by what a further history would cost them: by their spare blocks, unless those are few, and then by how
/// long their next victim has been idle.
fn room(cache: CacheLoad) -> (u64, u64) {
    let has_spare = cache.spare_blocks > cache.capacity_blocks / 8;
    (if has_spare { cache.spare_blocks } else { 0 }, cache.eviction_age_us)
}

/// The nodes if shared storage holds the first `blocks` blocks.
pub(crate) fn with_shared(nodes: &[Candidate], ask: &Ask, blocks: u32) -> Vec<Candidate> {
    let mut nodes = nodes.to_vec();
    for node in &mut nodes {
        node.reach = node.reach.zip(node.tiers.as_ref()).map(|(reach, tiers)| reach.with_shared(&tiers.load, ask, blocks));
    }
    nodes
}

impl ReadPlan {
    pub(crate) fn of(nodes: &[Candidate], ask: &Ask, decision: &Decision) -> Self {
        let find = |id| nodes.iter().find(|node| node.view.node == id);
        let (reach, load) = (|id| find(id)?.reach, |id| Some(&find(id)?.tiers.as_ref()?.load));
        let (Some(own), Some(prefill)) = (reach(decision.prefill), load(decision.prefill)) else { return Self::default() };
        // A node in another zone does not read shared storage for this one.
        let is_near = |id: &NodeId| find(*id).zip(find(decision.prefill)).is_some_and(|(d, p)| d.zone.link_to(&p.zone).is_none());
        let decode = decision.decode.filter(is_near).and_then(load);
        let at_decode = decision.decode.and_then(reach).map_or(0, |reach| reach.memory_blocks + reach.disk_blocks);
        let rest = (ask.tokens / ask.block_tokens.max(1)).saturating_sub(own.blocks()).max(1);
        let bytes = [rest, own.blocks().saturating_sub(at_decode)].map(|blocks| u64::from(blocks) * ask.block_bytes);
        let queued =
            |load: Option<&TierLoad>| load.and_then(|load| load.shared.as_ref()).map_or(0, |store| store.queued_read_bytes);
        // A prefill node evicts its copy of a history first, and the KV index hears of that later. The decode node then fills in.
        let serves = |id: &NodeId| find(*id).and_then(|node| node.tiers.as_ref()).is_some_and(|tiers| tiers.serves);
        let fallback_blocks = at_decode.min(own.memory_blocks);
        let fallback = decision.decode.filter(|id| fallback_blocks > 0 && is_near(id) && serves(id));
        let planned = own.holder.map(|holder| (holder, own.blocks()));
        let holder = planned.or(fallback.map(|decode| (decode, fallback_blocks)));
        let ns_per_token = |(holder, blocks): (NodeId, u32)| {
            let load = &find(holder)?.view.load;
            let mean_context = u64::from(own.memory_blocks + blocks) * u64::from(ask.block_tokens) / 2;
            Some(load.prefill_ns_per_token.saturating_add(load.prefill_ps_per_pair.saturating_mul(mean_context) / 1_000))
        };
        Self {
            reach: Some(own),
            holder,
            holder_ns_per_token: holder.and_then(ns_per_token).unwrap_or(0),
            decode_skips_disk: decision.decode.and_then(reach).is_some_and(|reach| reach.skips_disk),
            decode_percent: decode_percent(prefill, decode, decision.decode_speed.send_bytes_per_s, bytes.into()),
            queued_bytes: [queued(Some(prefill)), queued(decode)],
        }
    }

    /// The prefill node's reach, with the node that it may fetch from even if no fetch is planned.
    pub(crate) fn sources(&self) -> Option<Reach> {
        let mut reach = self.reach?;
        reach.holder = self.holder.map(|(holder, _)| holder);
        Some(reach)
    }

    /// What the prefill node is told.
    pub(crate) fn advice(&self, cluster: &Cluster) -> Reads {
        Reads {
            holder: self.holder.and_then(|(holder, blocks)| Some((source(cluster, holder)?, blocks))),
            compute_ns_per_token: self.holder_ns_per_token,
            decode_percent: self.decode_percent.unwrap_or(0),
            prefill_skips_disk: self.reach.is_some_and(|reach| reach.skips_disk),
            decode_skips_disk: self.decode_skips_disk,
            ..Reads::default()
        }
    }
}

fn source(cluster: &Cluster, node: NodeId) -> Option<Source> {
    Some(Source::new(cluster.peer(node)?, cluster.node(node)?.role))
}
