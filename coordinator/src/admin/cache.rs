//! What operators do to caches: pin and unpin, evict, verify, and which beginnings of prompts are asked for most.

use std::collections::BTreeMap;
use std::time::Duration;

use futures_util::future::join_all;
use millrace_control::models::Served;
use millrace_core::cluster::{Entry, Eviction, PolicyAnswer, PolicyCommand};
use millrace_core::ids::{BlockHash, Epoch, NodeId};
use millrace_core::message::{CacheResult, CacheTask, Evict, EvictCount, Verified};
use serde::Deserialize;
use serde_json::{Value, json};

use super::{Admin, Text};
use crate::dispatch::DEFAULT_TENANT;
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

/// A question or change. Its JSON has `"op"`: the variant in snake case.
#[derive(Debug, Deserialize)]
#[serde(tag = "op", rename_all = "snake_case")]
pub(super) enum CacheQuery {
    Pin {
        #[serde(flatten)]
        text: Text,
        label: Option<String>,
        ttl_s: Option<u64>,
    },
    Unpin {
        pin: u64,
    },
    Pins {
        model: Option<String>,
    },
    Evict {
        #[serde(flatten)]
        text: Text,
        #[serde(default)]
        all: bool,
        node: Option<String>,
        #[serde(default)]
        dry_run: bool,
    },
    Verify {
        model: Option<String>,
        node: Option<String>,
    },
    TopPrefixes {
        model: Option<String>,
        limit: Option<usize>,
        /// Only what this replica was asked for.
        #[serde(default)]
        own: bool,
    },
}

/// A node that is ordered: its name, number and incarnation.
type Target = (String, (NodeId, Epoch));

impl Admin {
    pub(super) async fn cache(&self, query: CacheQuery) -> Result<Value, String> {
        match query {
            CacheQuery::Pin { text, label, ttl_s } => self.pin(&text, label, ttl_s).await,
            CacheQuery::Unpin { pin } => {
                self.change(PolicyCommand::Unpin { pin }).await?;
                Ok(json!({"pin": pin, "pinned": false}))
            }
            CacheQuery::Pins { model } => self.pins(model.as_deref()),
            CacheQuery::Evict { text, all, node, dry_run } => {
                let what = self.evicted(&text, all)?;
                let mut answer = self.evict_on(node.as_deref(), text.model.as_deref(), what, dry_run).await?;
                answer["dry_run"] = json!(dry_run);
                Ok(answer)
            }
            CacheQuery::Verify { node, model } => self.verify(node.as_deref(), model.as_deref()).await,
            CacheQuery::TopPrefixes { model, limit, own } => self.top_prefixes(model.as_deref(), limit.unwrap_or(20), own).await,
        }
    }

    fn names(&self, text: &Text) -> Result<Vec<BlockHash>, String> {
        let (tenant, tokens) = self.prompt(text)?;
        self.bound(text.model.as_deref())?.block_names(tenant, &tokens).map_err(|e| e.to_string())
    }

    async fn pin(&self, text: &Text, label: Option<String>, ttl_s: Option<u64>) -> Result<Value, String> {
        let (names, tenant) = (self.names(text)?, text.tenant.clone().unwrap_or_else(|| DEFAULT_TENANT.into()));
        let blocks = names.len();
        let ttl_us = ttl_s.map(|ttl| ttl.saturating_mul(1_000_000));
        let label = label.unwrap_or_default();
        match self.change(PolicyCommand::Pin { tenant: tenant.clone(), label, names: names.clone(), ttl_us }).await? {
            PolicyAnswer::Pinned { pin } => {
                Ok(json!({"pin": pin, "pinned": true, "tenant": tenant, "blocks": blocks, "nodes": self.held(&names)}))
            }
            other => Err(format!("unexpected response {other:?}")),
        }
    }

    fn pins(&self, model: Option<&str>) -> Result<Value, String> {
        self.check_filter(model)?;
        let cluster = self.proposer.cluster.read();
        let now_us = cluster.now_us();
        let pins: Vec<_> = cluster.policy().pins().map(|(id, pin)| (id, pin.clone())).collect();
        drop(cluster);
        let pins = pins.into_iter().map(|(id, pin)| {
            let ends_in_s = pin.until_us.map(|until| until.saturating_sub(now_us).div_ceil(1_000_000));
            json!({
                "pin": id, "tenant": pin.tenant, "label": pin.label, "blocks": pin.names.len(), "ends_in_s": ends_in_s,
                "model": self.model_holding(&pin.names), "nodes": self.held(&pin.names),
            })
        });
        let pins = pins.filter(|pin| model.is_none_or(|model| pin["model"].is_null() || pin["model"] == model));
        Ok(json!({"pins": pins.collect::<Vec<_>>()}))
    }

    /// The log keeps only a pin's block hashes, so its model is known while a node holds the first block.
    fn model_holding(&self, names: &[BlockHash]) -> Option<String> {
        let cluster = self.proposer.cluster.read();
        let (node, _) = cluster.holders().prefix_lengths(names.get(..1)?).into_iter().find(|(_, blocks)| *blocks > 0)?;
        Some(self.model_of(cluster.node(node)?).to_owned())
    }

    /// Which nodes hold how many of these leading blocks, by the index.
    fn held(&self, names: &[BlockHash]) -> Vec<Value> {
        let cluster = self.proposer.cluster.read();
        let held = cluster.holders().prefix_lengths(names).into_iter().filter(|(_, blocks)| *blocks > 0);
        held.map(|(node, blocks)| json!({"name": cluster.node(node).map(|n| n.name.clone()), "blocks": blocks})).collect()
    }

    fn evicted(&self, text: &Text, all: bool) -> Result<Evict, String> {
        let prompt = text.tokens.is_some() || text.text.is_some() || text.messages.is_some();
        match (&text.tenant, prompt, all) {
            (None, false, true) => Ok(Evict::All),
            (Some(tenant), false, false) => {
                let key = self.proposer.cluster.read().tenant(tenant).copied();
                key.map(|key| Evict::Owner(key.owner())).ok_or_else(|| format!("not found: tenant {tenant:?}"))
            }
            (_, true, false) => Ok(Evict::Prompt(self.names(text)?)),
            _ => Err("usage: what to evict: a prompt, a tenant, or all".into()),
        }
    }

    /// The live nodes, or the one that is named.
    fn targets(&self, only: Option<&str>, model: Option<&str>) -> Result<Vec<Target>, String> {
        self.check_filter(model)?;
        let cluster = self.proposer.cluster.read();
        let wanted = |name: &str| only.is_none_or(|only| only == name);
        let alive = cluster.nodes().filter(|n| n.state.alive() && wanted(&n.name) && self.is_of(n, model));
        let targets: Vec<Target> = alive.map(|n| (n.name.clone(), (n.node, n.epoch))).collect();
        match only.filter(|_| targets.is_empty()) {
            Some(name) => {
                let of = model.map_or_else(String::new, |model| format!(" of model {model:?}"));
                Err(format!("not found: no live node {name:?}{of}"))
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
    ) -> Result<Value, String> {
        let orders = self.targets(only, model)?.into_iter().map(|(name, who)| {
            let task = CacheTask::Evict { what: what.clone(), dry_run };
            async move { (name, who.1, self.order(who, task, EVICT_WAIT_MAX).await) }
        });
        let (mut dropped, mut obeyed) = (0, Vec::new());
        let said = join_all(orders).await.into_iter().map(|(name, epoch, result)| match result {
            Ok(CacheResult::Evicted(EvictCount { dropped: here, kept, pinned })) => {
                dropped += u64::from(here);
                obeyed.push(epoch);
                json!({"name": name, "dropped": here, "kept": kept, "pinned": pinned})
            }
            Ok(other) => json!({"name": name, "error": format!("unexpected report {other:?}")}),
            Err(error) => json!({"name": name, "error": error.to_string()}),
        });
        let nodes: Vec<Value> = said.collect();
        let mut answer = json!({"dropped": dropped, "nodes": nodes});
        if only.is_none()
            && !dry_run
            && let Err(reason) = self.change_by(&Entry::Evicted(Eviction::new(what, model.map(str::to_owned), obeyed))).await
        {
            answer["not_recorded"] = json!(reason);
        }
        Ok(answer)
    }

    async fn verify(&self, only: Option<&str>, model: Option<&str>) -> Result<Value, String> {
        let looks = self.targets(only, model)?.into_iter().map(|(name, who)| async move { (self.verify_one(who).await, name) });
        let mut clean = true;
        let said = join_all(looks).await.into_iter().map(|(result, name)| {
            let mut said = result.unwrap_or_else(|error| json!({"error": error.to_string(), "clean": false}));
            clean &= said["clean"] == true;
            said["name"] = json!(name);
            said
        });
        let nodes: Vec<Value> = said.collect();
        Ok(json!({"clean": clean, "nodes": nodes}))
    }

    async fn verify_one(&self, who: (NodeId, Epoch)) -> Result<Value, OrderError> {
        let CacheResult::Verified(found) = self.order(who, CacheTask::Verify, VERIFY_WAIT_MAX).await? else {
            return Err(OrderError::Refused);
        };
        let names = self.compare(who.0, &found).await;
        let damaged: Vec<String> = found.damaged_names.iter().map(ToString::to_string).collect();
        Ok(json!({
            "names": names, "clean": names != "differ" && found.damaged == 0, "blocks": found.blocks, "sound": found.sound,
            "recorded": found.recorded, "busy": found.busy, "damaged": found.damaged, "damaged_names": damaged,
        }))
    }

    /// Whether the index knows the names that the node has: `equal`, `differ`, or `moving` when they never stood still together.
    async fn compare(&self, node: NodeId, found: &Verified) -> &'static str {
        let Some(settled) = found.settled_seq else { return "moving" };
        for _ in 0..COMPARISONS_MAX {
            let Some(tally) = self.proposer.cluster.read().holders().tally(node) else { return "moving" };
            if tally.refused > 0 || tally.seq > settled {
                return "moving";
            }
            if tally.seq == settled {
                let same = (tally.blocks, tally.digest) == (found.blocks, found.names_digest);
                return if same { "equal" } else { "differ" };
            }
            tokio::time::sleep(COMPARE_PAUSE).await;
        }
        "moving"
    }

    async fn top_prefixes(&self, model: Option<&str>, limit: usize, own: bool) -> Result<Value, String> {
        let models = self.models().iter().filter(|served| model.is_none_or(|model| served.name() == model));
        let mut all = vec![models.flat_map(|served| self.asked_here(served)).collect()];
        if !own {
            self.check_filter(model)?;
            let query = json!({"q": "cache", "op": "top_prefixes", "own": true, "limit": PREFIXES_MAX, "model": model});
            for answer in self.ask_others(query).await.into_iter().filter_map(|(_, answer)| answer) {
                all.push(answer["prefixes"].as_array().cloned().unwrap_or_default());
            }
        }
        let (gateways, mut prefixes) = (all.len(), sum(all));
        prefixes.truncate(limit.min(PREFIXES_MAX));
        Ok(json!({"gateways": gateways, "prefixes": prefixes}))
    }

    fn asked_here(&self, served: &Served) -> Vec<Value> {
        let block_tokens = u64::from(served.declared.layout.block_tokens);
        let cluster = self.proposer.cluster.read();
        let prefix = |asked: crate::dispatch::Asked| {
            let holders = cluster.holders().prefix_lengths(&[asked.name]).into_iter().filter(|(_, blocks)| *blocks > 0);
            let holders: Vec<String> = holders.filter_map(|(node, _)| cluster.node(node).map(|n| n.name.clone())).collect();
            json!({
                "prefix": asked.name.to_string(), "model": served.name(), "tenant": asked.tenant, "blocks": asked.blocks,
                "tokens": u64::from(asked.blocks) * block_tokens, "count": asked.count, "error": asked.error, "holders": holders,
            })
        };
        served.asked.ranked_in(&cluster, PREFIXES_MAX).into_iter().map(prefix).collect()
    }
}

/// The counts of several gateways together, the most frequent first.
fn sum(all: Vec<Vec<Value>>) -> Vec<Value> {
    let mut by_name: BTreeMap<String, Value> = BTreeMap::new();
    for one in all.into_iter().flatten() {
        let name = one["prefix"].as_str().unwrap_or_default().to_owned();
        let Some(known) = by_name.get_mut(&name) else {
            by_name.insert(name, one);
            continue;
        };
        for field in ["count", "error"] {
            known[field] = json!(known[field].as_u64().unwrap_or(0).saturating_add(one[field].as_u64().unwrap_or(0)));
        }
    }
    let mut prefixes: Vec<Value> = by_name.into_values().collect();
    prefixes.sort_by_key(|one| std::cmp::Reverse(one["count"].as_u64()));
    prefixes
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn gateways_are_summed() {
        let one = |prefix: &str, count: u64| json!({"prefix": prefix, "count": count, "error": 1, "blocks": 2});
        let prefixes = sum(vec![vec![one("a", 5), one("b", 7)], vec![one("a", 4)]]);
        assert_eq!((&prefixes[0]["prefix"], &prefixes[0]["count"], &prefixes[0]["error"]), (&json!("a"), &json!(9), &json!(2)));
        assert_eq!(prefixes[1]["count"], 7);
    }
}
