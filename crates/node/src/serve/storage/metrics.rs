//! A node's metrics of its tiers, and its log lines about KV that they lose.

use millrace_types::message::{StorageFault, StoreLoad, TierLoad};
use prometheus::{IntCounter, IntCounterVec, IntGaugeVec, Opts, Registry};

type Series = (&'static str, &'static str, fn(&StoreLoad) -> u64);

const GAUGES: [Series; 8] = [
    ("tier_up", "1 while a storage tier is in use", |store| store.up.into()),
    ("tier_used_bytes", "Size of a tier's records", |store| store.bytes),
    ("tier_capacity_bytes", "Configured size of a tier", |store| store.bytes_max),
    ("tier_retained_blocks", "Blocks that clients asked to retain in a tier", |store| store.retained_blocks),
    ("tier_queued_read_bytes", "Bytes that loads wait for", |store| store.queued_read_bytes),
    ("tier_unwritten_blocks", "Cached blocks that wait to be written to a tier", |store| store.unwritten_blocks),
    ("tier_write_bytes_per_second", "Measured write rate of a tier; 0 if unknown", |store| store.write_bytes_per_s),
    ("tier_lost_drives", "Drives of a tier that cannot be used", |store| store.lost_drives.into()),
];

const COUNTERS: [Series; 7] = [
    ("tier_read_bytes_total", "Bytes read from a tier", |store| store.read_bytes),
    ("tier_written_bytes_total", "Bytes written to a tier", |store| store.written_bytes),
    ("tier_dropped_blocks_total", "Blocks not stored for lack of time or space", |store| store.dropped_blocks),
    ("tier_damaged_blocks_total", "Records that failed verification or were lost with their file", |store| store.damaged_blocks),
    ("tier_damaged_files_total", "Files that were found corrupt, cut, missing or unreadable", |store| store.damaged_files),
    ("tier_errors_total", "I/O errors of a tier", |store| store.errors),
    ("tier_full_writes_total", "Writes that found a tier's file system full", |store| store.full_writes),
];

pub(in crate::serve) fn register(registry: &Registry, tiers: &TierLoad) -> prometheus::Result<()> {
    for (name, help, value) in GAUGES {
        let gauge = IntGaugeVec::new(Opts::new(name, help), &["tier"])?;
        tiers.stores().for_each(|(tier, store)| gauge.with_label_values(&[tier]).set(value(store) as i64));
        registry.register(Box::new(gauge))?;
    }
    for (name, help, value) in COUNTERS {
        let counter = IntCounterVec::new(Opts::new(name, help), &["tier"])?;
        tiers.stores().for_each(|(tier, store)| counter.with_label_values(&[tier]).inc_by(value(store)));
        registry.register(Box::new(counter))?;
    }
    let deleted = Opts::new("tier_deleted_blocks_total", "Records that this node deleted from a tier, by reason");
    let deleted = IntCounterVec::new(deleted, &["tier", "reason"])?;
    for (tier, store) in tiers.stores() {
        store.deleted.by_cause().into_iter().for_each(|(reason, count)| deleted.with_label_values(&[tier, reason]).inc_by(count));
    }
    registry.register(Box::new(deleted))?;
    let hits = IntCounterVec::new(Opts::new("cache_hit_tokens_total", "Prompt tokens not computed, by source"), &["tier"])?;
    tiers.hits.by_tier().into_iter().for_each(|(tier, tokens)| hits.with_label_values(&[tier]).inc_by(tokens));
    registry.register(Box::new(hits))?;
    let served = IntCounter::new("fetch_served_blocks_total", "Blocks sent to nodes that fetched them")?;
    served.inc_by(tiers.served_blocks);
    registry.register(Box::new(served))
}

/// Logs a file or a drive that has lost KV records.
pub(in crate::serve) fn log_fault(fault: &StorageFault) {
    let tier = if fault.is_shared { "shared" } else { "disk" };
    let kind = fault.kind().as_str();
    tracing::warn!(tier, kind, path = fault.path, blocks = fault.blocks, error = fault.error, "KV records are lost");
}

/// Says what an exiting node has passed on to others.
pub(in crate::serve) fn log_drain(progress: millrace_types::message::DrainProgress) {
    let millrace_types::message::DrainProgress { moved_prefixes, moved_tokens, left_prefixes, left_tokens, .. } = progress;
    if progress.pending_prefixes > 0 {
        tracing::warn!(
            moved_prefixes,
            moved_tokens,
            left_prefixes,
            left_tokens,
            "cached prefixes stay behind; raise --shutdown-timeout"
        );
    } else if moved_prefixes + left_prefixes > 0 {
        tracing::info!(moved_prefixes, moved_tokens, left_prefixes, left_tokens, "drained");
    }
}

/// Warns of the blocks that an exiting node has not written, with records of `record_bytes`.
pub(in crate::serve) fn log_unwritten(tiers: &TierLoad, record_bytes: u64) {
    for (tier, store) in tiers.stores() {
        let blocks = store.unwritten_blocks;
        if blocks == 0 {
            continue;
        }
        let bytes = blocks.saturating_mul(record_bytes);
        if store.up {
            let write_bytes_per_s = store.write_bytes_per_s;
            tracing::warn!(tier, blocks, bytes, write_bytes_per_s, "exiting with unwritten KV blocks; raise --shutdown-timeout");
        } else {
            tracing::warn!(tier, blocks, bytes, error = store.error, "exiting with unwritten KV blocks; the tier is down");
        }
    }
}
