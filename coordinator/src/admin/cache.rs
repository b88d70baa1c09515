//! What operators do to caches: pin and unpin, evict, verify, and which beginnings of prompts are asked for most.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use millrace_admin::cache::{CacheRequest, Comparison, Evicted, NodeEviction, NodeVerification, Prefix, TopPrefixes, Verification};
use millrace_admin::pins::{Holding, Pin, PinList, Pinned, Unpinned};
use millrace_admin::prompt::Prompt;
use millrace_admin::{Error, Request};
use millrace_cluster::cluster::{Entry, Eviction, PolicyAnswer, PolicyCommand};
use millrace_control::models::Served;
use millrace_control::types::DEFAULT_TENANT;
use millrace_types::ids::{BlockHash, Epoch, NodeId};
use millrace_types::message::{CacheResult, CacheTask, Evict, EvictCount, Verified};

use super::{Admin, encode};
use crate::orders::OrderError;

/// How long a node may take to drop blocks.
const EVICT_WAIT_MAX: Duration = Duration::from_secs(5);
/// How long a node may take to read all of its idle blocks.
const VERIFY_WAIT_MAX: Duration = Duration::from_secs(7);
/// How often a node's names are compared with the index while both move.
const COMPARISONS_MAX: usize = 40;
/// Pause between two comparisons.
const COMPARE_PAUSE: Duration = Duration::from_millis(50);
/// Prefixes that one replica names.
const PREFIXES_MAX: usize = 256;

/// A node that is ordered: its name, number and incarnation.
type Target = (String, (NodeId, Epoch));

impl Admin {
    pub(super) async fn cache(&self, request: CacheRequest) -> Result<String, Error> {
        Ok(match request {
            CacheRequest::Pin { prompt, label, ttl_s } => encode(&self.pin(&prompt, label, ttl_s).await?),
            CacheRequest::Unpin { pin } => {
                self.change(PolicyCommand::Unpin { pin }).await?;
                encode(&Unpinned { pin, pinned: false })
            }
            CacheRequest::Pins { model } => encode(&self.pins(model.as_deref())?),
            CacheRequest::Evict { prompt, all, node, dry_run } => {
                let what = self.evicted(&prompt, all)?;
                encode(&self.evict_on(node.as_deref(), prompt.model.as_deref(), what, dry_run).await?)
            }
            CacheRequest::Verify { node, model } => encode(&self.verify(node.as_deref(), model.as_deref()).await?),
            CacheRequest::TopPrefixes { model, limit, own } => {
                encode(&self.top_prefixes(model.as_deref(), limit.unwrap_or(20), own).await?)
            }
        })
    }

    fn names(&self, text: &Prompt) -> Result<Vec<BlockHash>, Error> {
        let (tenant, tokens) = self.prompt(text)?;
        self.bound(text.model.as_deref())?.block_names(tenant, &tokens).map_err(Error::failed)
    }

    async fn pin(&self, text: &Prompt, label: Option<String>, ttl_s: Option<u64>) -> Result<Pinned, Error> {
        let (names, tenant) = (self.names(text)?, text.tenant.clone().unwrap_or_else(|| DEFAULT_TENANT.into()));
        let blocks = names.len();
        let ttl_us = ttl_s.map(|ttl| ttl.saturating_mul(1_000_000));
        let label = label.unwrap_or_default();
        match self.change(PolicyCommand::Pin { tenant: tenant.clone(), label, names: names.clone(), ttl_us }).await? {
            PolicyAnswer::Pinned { pin } => Ok(Pinned { pin, pinned: true, tenant, blocks, nodes: self.held(&names) }),
            other => Err(Error::failed(format!("unexpected response {other:?}"))),
        }
    }

    fn pins(&self, model: Option<&str>) -> Result<PinList, Error> {
        self.check_filter(model)?;
        let cluster = self.proposer.cluster.read();
        let now_us = cluster.now_us();
        let pins: Vec<_> = cluster.policy().pins().map(|(id, pin)| (id, pin.clone())).collect();
        drop(cluster);
        let pins = pins.into_iter().map(|(id, pin)| Pin {
            pin: id,
            blocks: pin.names.len(),
            ends_in_s: pin.until_us.map(|until| until.saturating_sub(now_us).div_ceil(1_000_000)),
            model: self.model_holding(&pin.names),
            nodes: self.held(&pin.names),
            tenant: pin.tenant,
            label: pin.label,
        });
        let may_be_of_model = |pin: &Pin| model.zip(pin.model.as_deref()).is_none_or(|(wanted, own)| wanted == own);
        Ok(PinList { pins: pins.filter(may_be_of_model).collect() })
    }

    /// The log keeps only a pin's block hashes, so its model is known while a node holds the first block.
    fn model_holding(&self, names: &[BlockHash]) -> Option<String> {
        let cluster = self.proposer.cluster.read();
        let (node, _) = cluster.holders().prefix_lengths(names.get(..1)?).into_iter().find(|(_, blocks)| *blocks > 0)?;
        Some(self.model_of(cluster.node(node)?).to_owned())
    }

    /// Which nodes hold how many of these leading blocks, by the index.
    fn held(&self, names: &[BlockHash]) -> Vec<Holding> {
        let cluster = self.proposer.cluster.read();
        let held = cluster.holders().prefix_lengths(names).into_iter().filter(|(_, blocks)| *blocks > 0);
        held.map(|(node, blocks)| Holding { name: cluster.node(node).map(|n| n.name.clone()), blocks }).collect()
    }

    fn evicted(&self, text: &Prompt, all: bool) -> Result<Evict, Error> {
        let prompt = text.tokens.is_some() || text.text.is_some() || text.messages.is_some();
        match (&text.tenant, prompt, all) {
            (None, false, true) => Ok(Evict::All),
            (Some(tenant), false, false) => {
                let key = self.proposer.cluster.read().tenant(tenant).copied();
                key.map(|key| Evict::Owner(key.owner())).ok_or_else(|| Error::not_found(format!("tenant {tenant:?}")))
            }
            (_, true, false) => Ok(Evict::Prompt(self.names(text)?)),
            _ => Err(Error::usage("what to evict: a prompt, a tenant, or all")),
        }
    }

    /// The live nodes, or the one that is named.
    fn targets(&self, only: Option<&str>, model: Option<&str>) -> Result<Vec<Target>, Error> {
        self.check_filter(model)?;
        let cluster = self.proposer.cluster.read();
        let wanted = |name: &str| only.is_none_or(|only| only == name);
        let alive = cluster.nodes().filter(|n| n.state.alive() && wanted(&n.name) && self.is_of(n, model));
        let targets: Vec<Target> = alive.map(|n| (n.name.clone(), (n.node, n.epoch))).collect();
        match only.filter(|_| targets.is_empty()) {
            Some(name) => {
                let of = model.map_or_else(String::new, |model| format!(" of model {model:?}"));
                Err(Error::not_found(format!("no live node {name:?}{of}")))
            }
            None => Ok(targets),
        }
    }

    async fn order(&self, to: (NodeId, Epoch), task: CacheTask, wait: Duration) -> Result<CacheResult, OrderError> {
        let nodes = &self.proposer.nodes;
        nodes.orders.give(nodes, to, task, wait).await
    }

    /// Has blocks dropped; what each node says, and how many went in all. Unless one node is named, the log then keeps the
    /// eviction for those that missed it; `not_recorded` says why it could not.
    pub(crate) async fn evict_on(
        &self,
        only: Option<&str>,
        model: Option<&str>,
        what: Evict,
        dry_run: bool,
    ) -> Result<Evicted, Error> {
        let orders = self.targets(only, model)?.into_iter().map(|(name, who)| {
            let task = CacheTask::Evict { what: what.clone(), dry_run };
            async move { (name, who.1, self.order(who, task, EVICT_WAIT_MAX).await) }
        });
        let mut evicted = Evicted { dry_run, ..Evicted::default() };
        let mut obeyed = Vec::new();
        for (name, epoch, result) in join_all(orders).await {
            let mut node = NodeEviction { name, ..NodeEviction::default() };
            match result {
                Ok(CacheResult::Evicted(EvictCount { dropped, kept, pinned })) => {
                    evicted.dropped += u64::from(dropped);
                    obeyed.push(epoch);
                    node = NodeEviction { dropped: Some(dropped), kept: Some(kept), pinned: Some(pinned), ..node };
                }
                Ok(other) => node.error = Some(format!("unexpected report {other:?}")),
                Err(error) => node.error = Some(error.to_string()),
            }
            evicted.nodes.push(node);
        }

        if only.is_none() && !dry_run {
            let entry = Entry::Evicted(Eviction::new(what, model.map(str::to_owned), obeyed));
            evicted.not_recorded = self.change_by(&entry).await.err().map(|error| error.to_string());
        }
        Ok(evicted)
    }

    async fn verify(&self, only: Option<&str>, model: Option<&str>) -> Result<Verification, Error> {
        let looks = self.targets(only, model)?.into_iter().map(|(name, who)| async move {
            match self.verify_one(who).await {
                Ok(found) => NodeVerification { name, ..found },
                Err(error) => {
                    NodeVerification { name, clean: false, error: Some(error.to_string()), ..NodeVerification::default() }
                }
            }
        });
        let nodes = join_all(looks).await;
        Ok(Verification { clean: nodes.iter().all(|node| node.clean), nodes })
    }

    /// All but the node's name.
    async fn verify_one(&self, who: (NodeId, Epoch)) -> Result<NodeVerification, OrderError> {
        let CacheResult::Verified(found) = self.order(who, CacheTask::Verify, VERIFY_WAIT_MAX).await? else {
            return Err(OrderError::Refused);
        };
        let names = self.compare(who.0, &found).await;
        Ok(NodeVerification {
            clean: names != Comparison::Differ && found.damaged == 0,
            names: Some(names),
            blocks: Some(found.blocks),
            sound: Some(found.sound),
            recorded: Some(found.recorded),
            busy: Some(found.busy),
            damaged: Some(found.damaged),
            damaged_names: Some(found.damaged_names.iter().map(ToString::to_string).collect()),
            ..NodeVerification::default()
        })
    }

    /// Whether the index knows the names that the node has.
    async fn compare(&self, node: NodeId, found: &Verified) -> Comparison {
        let Some(settled) = found.settled_seq else { return Comparison::Moving };
        for _ in 0..COMPARISONS_MAX {
            let Some(tally) = self.proposer.cluster.read().holders().tally(node) else { return Comparison::Moving };
            if tally.refused > 0 || tally.seq > settled {
                return Comparison::Moving;
            }
            if tally.seq == settled {
                let same = (tally.blocks, tally.digest) == (found.blocks, found.names_digest);
                return if same { Comparison::Equal } else { Comparison::Differ };
            }
            tokio::time::sleep(COMPARE_PAUSE).await;
        }
        Comparison::Moving
    }

    async fn top_prefixes(&self, model: Option<&str>, limit: usize, own: bool) -> Result<TopPrefixes, Error> {
        let models = self.models().iter().filter(|served| model.is_none_or(|model| served.name() == model));
        let mut all = vec![models.flat_map(|served| self.asked_here(served)).collect()];
        if !own {
            self.check_filter(model)?;
            let request = CacheRequest::TopPrefixes { model: model.map(str::to_owned), limit: Some(PREFIXES_MAX), own: true };
            let answers = self.ask_others::<TopPrefixes>(Request::Cache(request).encode(false)).await;
            all.extend(answers.into_iter().filter_map(|(_, answer)| Some(answer?.prefixes)));
        }
        let (gateways, mut prefixes) = (all.len(), sum(all));
        prefixes.truncate(limit.min(PREFIXES_MAX));
        Ok(TopPrefixes { gateways, prefixes })
    }

    fn asked_here(&self, served: &Served) -> Vec<Prefix> {
        let block_tokens = u64::from(served.declared.layout.block_tokens);
        let cluster = self.proposer.cluster.read();
        let prefix = |asked: millrace_control::asked::Asked| {
            let holders = cluster.holders().prefix_lengths(&[asked.name]).into_iter().filter(|(_, blocks)| *blocks > 0);
            let holders: Vec<String> = holders.filter_map(|(node, _)| cluster.node(node).map(|n| n.name.clone())).collect();
            Prefix {
                prefix: asked.name.to_string(),
                model: served.name().to_owned(),
                tenant: asked.tenant,
                blocks: asked.blocks,
                tokens: u64::from(asked.blocks) * block_tokens,
                count: asked.count,
                error: asked.error,
                holders,
            }
        };
        served.asked.ranked_in(&cluster, PREFIXES_MAX).into_iter().map(prefix).collect()
    }
}

/// The counts of several gateways together, the most frequent first.
fn sum(all: Vec<Vec<Prefix>>) -> Vec<Prefix> {
    let mut by_name: BTreeMap<String, Prefix> = BTreeMap::new();
    for one in all.into_iter().flatten() {
        let Some(known) = by_name.get_mut(&one.prefix) else {
            by_name.insert(one.prefix.clone(), one);
            continue;
        };
        known.count = known.count.saturating_add(one.count);
        known.error = known.error.saturating_add(one.error);
    }
    let mut prefixes = Vec::from_iter(by_name.into_values());
    prefixes.sort_by_key(|one| std::cmp::Reverse(one.count));
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_are_summed() {
        let one = |prefix: &str, count: u64| Prefix { prefix: prefix.into(), count, error: 1, ..Prefix::default() };
        let prefixes = sum(vec![vec![one("a", 5), one("b", 7)], vec![one("a", 4)]]);
        assert_eq!((prefixes[0].prefix.as_str(), prefixes[0].count, prefixes[0].error), ("a", 9, 2));
        assert_eq!(prefixes[1].count, 7);
    }
}
