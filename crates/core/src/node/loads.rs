//! Fills slots with blocks that exist elsewhere: on the disk, on shared storage, or on another node.
//!
//! A load runs in rounds. A round divides the missing blocks into parts, one for each source, which are read at the same time. Each part
//! has a gate of its own, and only what that gate verified counts. A source that falls short is left out of the next round, and
//! whatever no source delivers is computed.

mod parts;
mod sources;

use alloc::collections::{BTreeMap, BTreeSet};
use alloc::vec::Vec;
use core::ops::Range;

use self::parts::Part;
pub(super) use self::sources::{Holder, Shared, Sources};
use super::{LinkNo, Node};
use crate::batch::Chain;
use crate::ids::{AttemptId, BlockHash, RequestId, Time};
use crate::message::Hits;
use crate::planted::{TierBug, planted_tier};
use crate::route::reads;
use crate::tier::{Job, Key, Medium, TierConfig};

/// The attempt number in the id of a gate that belongs to no request.
pub(super) const FETCH: u16 = u16::MAX;
/// A node that says nothing about a fetch for this long is given up, and so is storage that ends no read.
pub(super) const SILENCE_US: u64 = 2_000_000;
/// A load may take this long, plus three times what computing would.
const LOAD_US: u64 = 5_000_000;
/// A step beside a load from storage ends about one slice of its layers after the load.
const SLICES_MAX: u16 = 16;

/// Who waits for a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The sequence with the load's id.
    Sequence,
    /// The node that fetches under the load's id. Blocks before `from` are not loaded.
    Serve { from: usize },
    /// The draining node on this link, which offered the chain.
    Offer(LinkNo),
    /// The node from which a sequence is migrating here.
    Precopy,
    /// A node that asks for slots for a KV transfer.
    Transfer,
}

impl Purpose {
    /// Whether a request waits that can get the blocks in another way.
    const fn is_awaited(self) -> bool {
        matches!(self, Self::Sequence | Self::Transfer)
    }

    const fn first_block(self) -> usize {
        if let Self::Serve { from } = self { from } else { 0 }
    }
}

/// How a part's blocks arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Path {
    Storage(Medium),
    Peer,
    /// From shared storage, through the decode node.
    Forwarded,
}

#[derive(Debug)]
struct Load {
    purpose: Purpose,
    chain: Chain,
    /// Leading blocks that are in place, or that nobody waits for.
    have: usize,
    sources: Sources,
    /// Finished parts that are not counted in `have` yet: what was asked, and up to where it arrived.
    finished: Vec<(Path, Range<usize>, usize)>,
    hits: Hits,
    began: Time,
    until: Time,
    /// A step has run beside it. One that was stopped is not tried again.
    overlapped: bool,
    /// Its next round waits for that step to end.
    paused: bool,
}

#[derive(Debug, Default)]
pub(super) struct Loads {
    loads: BTreeMap<AttemptId, Load>,
    /// By gate, oldest first.
    parts: BTreeMap<AttemptId, Part>,
    ids: u64,
    /// Blocks that were just read from shared storage and need not be written there.
    pub(super) from_shared: BTreeSet<BlockHash>,
}

impl Loads {
    pub(super) fn pages_from_peers(&self, layers: u16) -> u64 {
        let missing = |part: &Part| (part.asked.len() as u64 * u64::from(layers)).saturating_sub(part.pages);
        self.parts.values().filter(|part| part.holder.is_some()).map(missing).sum()
    }

    pub(super) fn has_gate(&self, gate: AttemptId) -> bool {
        self.parts.contains_key(&gate)
    }

    pub(super) fn expect_head(&mut self, link: LinkNo, gate: AttemptId) {
        self.parts.get_mut(&gate).filter(|part| part.is_from(link)).into_iter().for_each(|part| part.has_head = Some(true));
    }

    /// Blocks that loads still have to read from a tier.
    pub(super) fn queued_blocks(&self, medium: Medium) -> u64 {
        let parts = self.parts.values().filter(|part| part.path == Path::Storage(medium));
        parts.map(|part| part.unread_blocks() as u64).sum()
    }

    /// The blocks that a load has once its round succeeds, and how many of their layers are verified. `None` if a part falls short.
    pub(super) fn verified(&self, id: AttemptId, all_layers: u16) -> Option<(usize, u16)> {
        let load = self.loads.get(&id)?;
        let ended = load.finished.iter().map(|(_, asked, reached)| (asked.start, *reached, all_layers));
        let running = self.parts.values().filter(|part| part.load == id);
        let mut parts: Vec<_> = ended.chain(running.map(|part| (part.asked.start, part.end, part.layers.unwrap_or(0)))).collect();
        parts.sort_unstable();
        let extend = |(have, least): (usize, u16), (start, end, layers): (usize, usize, u16)| {
            (start == have).then_some((end, least.min(layers)))
        };
        parts.into_iter().try_fold((load.have, all_layers), extend)
    }

    /// A load whose first layer is verified and which has had no step yet, with what [`Self::verified`] says of it.
    pub(super) fn take_overlappable(&mut self, all_layers: u16, ahead: u16) -> Option<(AttemptId, usize, u16)> {
        let may_overlap = |load: &Load| load.purpose == Purpose::Sequence && !load.overlapped;
        let by_layer = self.parts.values().filter(|part| part.layers > Some(0) && may_overlap(&self.loads[&part.load]));
        let mut ready =
            by_layer.filter_map(|part| self.verified(part.load, all_layers).map(|(end, layers)| (part.load, end, layers)));
        let found = ready.find(|(.., layers)| *layers > ahead)?;
        self.loads.get_mut(&found.0)?.overlapped = true;
        Some(found)
    }

    pub(super) fn elapsed_us(&self, id: AttemptId, now: Time) -> u64 {
        now.since(self.loads[&id].began)
    }

    fn gates(&self, of: impl Fn(&Part) -> bool) -> Vec<AttemptId> {
        self.parts.iter().filter(|(_, part)| of(part)).map(|(gate, _)| *gate).collect()
    }
}

impl Node {
    /// An id that no other node, and no earlier process, uses.
    pub(super) fn fresh_id(&mut self) -> AttemptId {
        self.tiers.loads.ids += 1;
        AttemptId { request: RequestId(self.uplinks.instance() << 64 | u128::from(self.tiers.loads.ids)), attempt: FETCH }
    }

    /// A sequence lacks blocks.
    pub(super) fn on_miss(&mut self, attempt: AttemptId, chain: Chain) {
        self.note_stored_branch(attempt, &chain);
        let reads = self.batch.options(attempt).map(|options| options.reads.clone()).unwrap_or_default();
        let holder = reads.holder.filter(|(source, _)| source.peer.name != self.name);
        let decode = self.splitting.get(&attempt).and_then(|assignment| assignment.decode_node());
        let sources = Sources {
            holder: holder.map(|(source, blocks)| (Holder::Unlinked(source), blocks as usize)),
            decode: decode.map(|source| (Holder::Unlinked(source), reads.decode_percent.min(100).into())),
            ..Sources::default()
        };
        self.begin_load(attempt, Purpose::Sequence, chain, sources);
    }

    /// The attempts whose cached blocks are being loaded from storage or from another node.
    pub fn loading(&self) -> impl Iterator<Item = AttemptId> + '_ {
        self.tiers.loads.loads.iter().filter(|(_, load)| load.purpose == Purpose::Sequence).map(|(id, _)| *id)
    }

    pub(super) fn begin_load(&mut self, id: AttemptId, purpose: Purpose, chain: Chain, sources: Sources) {
        let have = purpose.first_block().max(chain.cached);
        let until = self.now.after(LOAD_US + 3 * self.compute_us(chain.names.len() - have));
        let (finished, hits, overlapped, paused) = Default::default();
        let load = Load { purpose, have, chain, sources, finished, hits, began: self.now, until, overlapped, paused };
        self.tiers.loads.loads.insert(id, load);
        self.next_round(id);
    }

    /// Gives a load up. Nothing writes its slots after the effects that this queues.
    pub(super) fn drop_load(&mut self, id: AttemptId) {
        if self.tiers.loads.loads.remove(&id).is_none() {
            return;
        }
        self.stop_overlap(id);
        for gate in self.tiers.loads.gates(|part| part.load == id) {
            if planted_tier(TierBug::LoadGateLeftOpen) {
                self.tiers.loads.parts.remove(&gate);
            }
            self.close_part(gate);
        }
    }

    /// The step beside a load has ended.
    pub(super) fn resume_load(&mut self, id: AttemptId) {
        if self.tiers.loads.loads.get_mut(&id).is_some_and(|load| core::mem::take(&mut load.paused)) {
            self.next_round(id);
        }
    }

    /// Ends what has run out of time, has lost its storage, or would be computed sooner.
    pub(super) fn turn_loads(&mut self) {
        let (now, tiers) = (self.now, &self.tiers);
        let over = tiers.loads.gates(|part| {
            let lost = match part.path {
                Path::Storage(medium) => tiers.readable(medium).is_none() || self.is_too_slow(medium, part),
                _ => now.since(part.heard) > SILENCE_US,
            };
            lost || now >= tiers.loads.loads[&part.load].until
        });
        let is_late = |load: &Load| now >= load.until || tiers.readable(Medium::Shared).is_none();
        let probing = tiers.loads.loads.iter().filter(|(_, load)| load.sources.shared == Shared::Probing && is_late(load));
        probing.map(|(id, _)| *id).collect::<Vec<_>>().into_iter().for_each(|id| self.on_probed(id, 0));
        over.into_iter().for_each(|gate| self.finish_part(gate));
        self.tiers.loads.from_shared.clear();
        self.read_more();
    }

    pub(super) fn check_loads(&self) {
        let loads = &self.tiers.loads;
        for (id, load) in &loads.loads {
            let busy = load.sources.shared == Shared::Probing || loads.parts.values().any(|part| part.load == *id);
            assert!(busy || load.paused && self.overlaps(*id), "the load of {id} waits for nothing");
            assert!(load.purpose != Purpose::Sequence || self.batch.knows(*id), "the load of {id} outlived its sequence");
        }
    }

    /// Time to compute so many blocks here.
    fn compute_us(&self, blocks: usize) -> u64 {
        (blocks as u64 * u64::from(self.layout.block_tokens)).saturating_mul(self.rates.prompt_ns_per_token()) / 1_000
    }

    /// Whether reading so many blocks, behind the reads that wait, is better than computing them.
    fn is_worth_reading(&self, medium: Medium, blocks: usize) -> bool {
        self.reads_in_time(medium, self.tiers.loads.queued_blocks(medium) + blocks as u64, blocks)
    }

    /// Whether reading `read_blocks` is better than computing `saved_blocks`. Storage of an unknown rate is tried.
    fn reads_in_time(&self, medium: Medium, read_blocks: u64, saved_blocks: usize) -> bool {
        let Some(store) = self.tiers.readable(medium) else { return false };
        let bytes = read_blocks * self.tiers.config.record_bytes;
        let read_us = bytes.saturating_mul(1_000_000).checked_div(store.read_rate(self.now)).unwrap_or(0);
        reads::is_worth_reading(read_us, self.compute_us(saved_blocks))
    }

    /// Whether a sequence should compute the rest of a part, now that more is known of its storage.
    fn is_too_slow(&self, medium: Medium, part: &Part) -> bool {
        let left = part.unread_blocks();
        // No block that is read in slices is whole before the last one.
        let saved = if part.slice.is_last() { left } else { part.end - part.asked.start };
        let silent_us = self.tiers.store(medium).map_or(0, |store| store.silent_us(self.now));
        self.tiers.loads.loads[&part.load].purpose.is_awaited()
            && (!self.reads_in_time(medium, left as u64, saved) || silent_us > SILENCE_US + 2 * self.compute_us(saved))
    }

    fn next_round(&mut self, id: AttemptId) {
        let load = &self.tiers.loads.loads[&id];
        let has_sent = load.overlapped && load.purpose != Purpose::Sequence;
        let (chain, in_time) = (&load.chain, self.now < load.until && !has_sent);
        let parts = if in_time { self.plan(load) } else { Vec::new() };
        let end = parts.last().map_or(load.have, |(_, range, _)| range.end);
        let probes = load.sources.shared == Shared::Unknown && end < chain.names.len() && in_time;
        // Shared storage is asked for the rest only after the other sources have delivered.
        if parts.is_empty() && probes && self.tiers.readable(Medium::Shared).is_some() {
            let keys = (0..chain.names.len()).map(|at| Key::of(chain.owner, &chain.names, at)).collect();
            let needs_windows = load.purpose == Purpose::Sequence && self.tiers.config.bare_record_bytes.is_some();
            let job = if needs_windows { Job::ProbeHit(id, keys) } else { Job::Probe(id, keys) };
            self.tiers.loads.loads.entry(id).and_modify(|load| load.sources.shared = Shared::Probing);
            self.tiers.store_mut(Medium::Shared).expect("it is readable").read(self.now, job);
            return self.drain_stores();
        }
        if parts.is_empty() || !self.batch.aim_windows(id, end) {
            return self.finish_load(id);
        }
        if self.overlaps(id) {
            // These parts would write where the step reads or writes.
            self.tiers.loads.loads.entry(id).and_modify(|load| load.paused = true);
            return self.stop_overlap(id);
        }
        let overlaps = self.tiers.overlaps && load.purpose == Purpose::Sequence && !load.overlapped;
        // Slices take more reads, which pays only if something waits for them.
        let slices = if overlaps && !self.batch.has_runnable() || self.tiers.serving.is_by_layer(id) { self.slices() } else { 1 };
        self.map_pages();
        self.batch.expect(id, end);
        for (path, range, holder) in parts {
            // Nothing is gained while a part follows that delivers whole blocks.
            let by_layer = slices > 1 || overlaps && holder.is_some() && range.end == end;
            self.begin_part(id, (path, by_layer.then_some(slices)), range, holder);
        }
        self.read_more();
    }

    /// How many slices a record is read in, if its first layers are awaited.
    fn slices(&self) -> u8 {
        let TierConfig { record_bytes, slice_bytes_min, .. } = self.tiers.config;
        record_bytes.checked_div(slice_bytes_min).unwrap_or(1).clamp(1, SLICES_MAX.min(self.layout.layers).into()) as u8
    }

    /// Divides the missing blocks among the sources. The decode node takes the front of what is on shared storage, because its pool
    /// caches only whole prefixes; those blocks then need no KV transfer later.
    fn plan(&self, load: &Load) -> Vec<(Path, Range<usize>, Option<Holder>)> {
        let gap_end = load.finished.first().map_or(load.chain.names.len(), |(_, ahead, _)| ahead.start);
        let (names, sources) = (&load.chain.names[..gap_end], &load.sources);
        let (mut parts, mut at) = (Vec::new(), load.have);
        let mut add = |path, end: usize, holder: Option<&Holder>| {
            let blocks = end.min(names.len()).saturating_sub(at);
            let worth = |medium| !load.purpose.is_awaited() || self.is_worth_reading(medium, blocks);
            let usable =
                if let Path::Storage(medium) = path { self.tiers.readable(medium).is_some() && worth(medium) } else { true };
            if blocks > 0 && usable {
                parts.push((path, at..at + blocks, holder.cloned()));
                at += blocks;
            }
            at
        };
        let on_disk = match load.purpose {
            _ if sources.no_disk => 0,
            Purpose::Sequence => self.usable_on_disk(names, load.have, load.reach_without_disk()),
            _ => self.tiers.disk().map_or(0, |disk| disk.prefix(names)),
        };
        let mut start = add(Path::Storage(Medium::Disk), on_disk, None);
        if let Some((holder, blocks)) = &sources.holder {
            start = add(Path::Peer, *blocks, Some(holder));
        }
        if let Shared::Holds(end) = sources.shared {
            if let Some((decode, percent)) = &sources.decode {
                let blocks = end.min(names.len()).saturating_sub(start);
                let forwarded = (blocks * percent + 50) / 100;
                // The router's share makes both paths end together, so this node's rate speaks for both.
                if forwarded == blocks || self.reads_in_time(Medium::Shared, (blocks - forwarded) as u64, blocks) {
                    add(Path::Forwarded, start + forwarded, Some(decode));
                }
            }
            add(Path::Storage(Medium::Shared), end, None);
        }
        parts
    }

    fn on_probed(&mut self, id: AttemptId, blocks: usize) {
        let Some(load) = self.tiers.loads.loads.get_mut(&id).filter(|load| load.sources.shared == Shared::Probing) else { return };
        let (owner, names) = (load.chain.owner, load.chain.names.clone());
        let (blocks, cached) = (blocks.min(names.len()), load.chain.cached);
        load.sources.shared = Shared::Holds(blocks);
        if let Some(store) = self.tiers.store_mut(Medium::Shared) {
            store.touch(self.now, owner, &names[..blocks]);
            names[..cached].iter().skip(blocks).for_each(|name| store.offer(*name));
        }
        self.drain_stores();
        self.next_round(id);
    }

    fn end_round(&mut self, id: AttemptId) {
        let Loads { loads, from_shared, .. } = &mut self.tiers.loads;
        let load = loads.get_mut(&id).expect("parts belong to loads");
        load.finished.sort_by_key(|(_, asked, _)| asked.start);
        for (path, asked, reached) in core::mem::take(&mut load.finished) {
            if asked.start == load.have || planted_tier(TierBug::GapSkipped) {
                load.have = reached;
                load.count(path, (reached - asked.start) as u64 * u64::from(self.layout.block_tokens));
                if matches!(path, Path::Forwarded | Path::Storage(Medium::Shared)) {
                    from_shared.extend(&load.chain.names[asked.start..reached]);
                }
            } else if reached > asked.start {
                // It counts once another source has filled the gap before it.
                load.finished.push((path, asked.start..reached, reached));
            }
            if reached < asked.end {
                load.sources.give_up(path);
            }
        }
        self.next_round(id);
    }

    fn finish_load(&mut self, id: AttemptId) {
        let load = self.tiers.loads.loads.remove(&id).expect("it is finished once");
        self.tiers.step_due = true;
        if load.purpose == Purpose::Sequence {
            self.tiers.loaded.entry(id).or_default().add(&load.hits);
            return self.end_overlap(id, load.have);
        }
        // The pool caches only whole prefixes.
        if load.purpose.first_block() <= load.chain.cached {
            self.batch.publish_held(&load.chain, load.have);
        }
        match load.purpose {
            Purpose::Offer(link) => self.on_offer_loaded(id, link),
            Purpose::Precopy => self.on_round_loaded(id, load.have),
            Purpose::Transfer => self.on_preloaded(id),
            _ => self.send_blocks(id, load.have),
        }
    }
}

impl Load {
    /// The block up to which its other sources go.
    fn reach_without_disk(&self) -> usize {
        let shared = if let Shared::Holds(end) = self.sources.shared { end } else { 0 };
        let others = self.finished.iter().map(|(.., reached)| *reached).chain(self.sources.holder.iter().map(|(_, end)| *end));
        others.fold(shared, usize::max).min(self.chain.names.len())
    }

    const fn count(&mut self, path: Path, tokens: u64) {
        match path {
            Path::Storage(Medium::Disk) => self.hits.disk += tokens,
            Path::Storage(Medium::Shared) => self.hits.shared += tokens,
            Path::Peer => self.hits.peer += tokens,
            Path::Forwarded => (self.hits.shared, self.hits.forwarded) = (self.hits.shared + tokens, self.hits.forwarded + tokens),
        }
    }
}
