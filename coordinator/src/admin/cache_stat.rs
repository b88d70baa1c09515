//! `millctl cache stat`: what the KV index holds, and each node's storage tiers.

use std::time::Instant;

use millrace_admin::Error;
use millrace_admin::cache::{Agreement, CacheStat, Differing, Drift, Hits, NodeCache, StorageFault, Tier};
use millrace_cluster::cluster::Cluster;
use millrace_types::limits::INDEX_BLOCKS_MAX;
use millrace_types::message::{self, StoreLoad};

use super::Admin;

impl Admin {
    pub(super) async fn cache_stat(&self, model: Option<&str>) -> Result<CacheStat, Error> {
        self.check_filter(model)?;
        let (stat, holders) = {
            let cluster = self.proposer.cluster.read();
            (self.index_stat(&cluster, model), cluster.holders().clone())
        };
        // Counting can read the whole index, which must hold up neither the log nor placement.
        let blocks = tokio::task::spawn_blocking(move || holders.blocks()).await.map_err(Error::failed)?;
        Ok(CacheStat { blocks, sessions: self.working_sets(model), ..stat })
    }

    /// All but the count of blocks and the sessions.
    fn index_stat(&self, cluster: &Cluster, model: Option<&str>) -> CacheStat {
        let holders = cluster.holders();
        let mut all_hits = message::Hits::default();
        let mut nodes = Vec::new();
        for node in cluster.nodes().filter(|node| self.is_of(node, model)) {
            let Some(tally) = holders.tally(node.node) else { continue };
            let tiers = self.proposer.nodes.tiers(&node.name, node.epoch).unwrap_or_default();
            let [disk_writes, shared_writes] = self.proposer.nodes.drive_writes_per_day(Instant::now(), &node.name, node.epoch);
            all_hits.add(&tiers.hits);
            nodes.push(NodeCache {
                name: node.name.clone(),
                model: self.model_of(node).to_owned(),
                blocks: tally.blocks,
                seq: tally.seq,
                digest: format!("{:032x}", tally.digest),
                refused: tally.refused,
                hits: hits(&tiers.hits),
                retained_blocks: tiers.retained_blocks,
                served_blocks: tiers.served_blocks,
                disk: tiers.disk.as_ref().map(|store| tier_with_writes(store, disk_writes)),
                shared: tiers.shared.as_ref().map(|store| tier_with_writes(store, shared_writes)),
                storage_faults: self.proposer.nodes.storage_faults(node).iter().map(fault).collect(),
            });
        }

        let drift = holders.drift();
        let audit = cluster.audit();
        let differing = audit.differing().map(|(id, entry)| Differing { replica: id.0, entry });
        CacheStat {
            holders: holders.locations(),
            holders_max: INDEX_BLOCKS_MAX,
            applied: cluster.applied(),
            drift: Drift { found: drift.found, repaired: drift.repaired },
            replicas: Agreement { agreed: audit.agreed(), differing: differing.collect() },
            hits: hits(&all_hits),
            nodes,
            ..CacheStat::default()
        }
    }
}

pub(super) fn tier(store: &StoreLoad) -> Tier {
    Tier {
        up: store.up,
        error: (!store.error.is_empty()).then(|| store.error.clone()),
        blocks: store.blocks,
        bytes: store.bytes,
        bytes_max: store.bytes_max,
        retained_blocks: store.retained_blocks,
        queued_read_bytes: store.queued_read_bytes,
        read_bytes_per_s: store.read_bytes_per_s,
        read_bytes: store.read_bytes,
        written_bytes: store.written_bytes,
        dropped_blocks: store.dropped_blocks,
        damaged_blocks: store.damaged_blocks,
        errors: store.errors,
        drive_writes_per_day: None,
    }
}

fn tier_with_writes(store: &StoreLoad, per_day: Option<f64>) -> Tier {
    let rounded = per_day.map(|writes| (writes * 100.0).round() / 100.0);
    Tier { drive_writes_per_day: Some(rounded), ..tier(store) }
}

const fn hits(own: &message::Hits) -> Hits {
    Hits { memory: own.memory, disk: own.disk, shared: own.shared, peer: own.peer, forwarded: own.forwarded }
}

fn fault(own: &message::StorageFault) -> StorageFault {
    StorageFault {
        tier: if own.is_shared { "shared" } else { "disk" }.to_owned(),
        kind: own.kind().as_str().to_owned(),
        path: own.path.clone(),
        error: (!own.error.is_empty()).then(|| own.error.clone()),
        blocks: own.blocks,
        age_s: own.age_s,
    }
}
