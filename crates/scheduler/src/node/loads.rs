//! Fills slots with blocks that exist elsewhere: on the disk, on shared storage, or on another node.
//!
//! A load runs in rounds. A round divides the missing blocks into [parts], one for each source, which are read at the same time. Each
//! part has a gate of its own, and only what that gate verified counts. A source that falls short is tried again if its trouble may
//! pass ([`ends`]). Whatever no source delivers is computed, and the request is told why ([`report`]).
//!
//! The loader never calls whoever waits for a load. A call in which a load can end returns its [`Ended`], and the caller acts on that
//! before anything else, so the order of outputs is that of the events.

mod direct;
mod ends;
mod fetching;
mod finish;
mod link_rate;
mod overlap;
mod parts;
mod plan;
mod reading;
mod report;
mod sources;
mod turn;
mod waits;

use alloc::collections::BTreeMap;
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, RequestId, Time};
use millrace_types::message::{Hits, LoadEnd, LoadSource, LoadWaits, Source};
use millrace_types::planted::{Bug, planted};
use millrace_types::transfer::Skip;

use self::direct::DirectReads;
use self::ends::Outlook;
pub(super) use self::finish::{Ended, EndedPiece, EndedSequence};
use self::overlap::Overlap;
use self::parts::Part;
pub(super) use self::parts::VerifiedLayers;
use self::plan::{Plan, PlannedSource};
use self::report::Report;
use self::sources::{Holder, Shared};
pub(super) use self::sources::{Shortfall, Sources};
use self::waits::WaitClock;
use super::context::Context;
use super::stores::Stores;
use crate::batch::{Batch, Chain};
use crate::tier::{ChainUse, Key, Medium, Probe, TierConfig};

/// The attempt number in the id of a gate that belongs to no request.
pub(super) const FETCH: u16 = u16::MAX;
/// A source that is silent for this long is passed over if there is another.
pub(super) const SILENCE_US: u64 = 2_000_000;
/// A fetch may take this long, plus three times what computing would.
const FETCH_US: u64 = 5_000_000;
/// The time in which the holder reads its storage does not count, until a fetch has taken this many times as long.
const FETCH_EXTENSION: u64 = 4;
/// A step beside a load from storage ends about one slice of its layers after the load.
const SLICES_MAX: u16 = 16;

/// Who waits for a load.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Purpose {
    /// The sequence with the load's id.
    Sequence,
    /// Another node, which fetches the blocks.
    Serve(Piece),
    /// The draining node on this link, which offered the chain.
    Offer(LinkNo),
    /// The node from which a sequence is migrating here.
    Precopy,
    /// A node that asks for slots for a KV transfer.
    Transfer,
    /// Nobody: it brings the windows at a breakpoint or a mark of a cached chain.
    Copy,
}

/// Some of the blocks of a fetch that this node serves.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) struct Piece {
    pub fetch: AttemptId,
    /// When the fetch arrived.
    pub asked: Time,
    /// The blocks before this one are not loaded.
    pub from: usize,
    /// The blocks of the fetch after this piece.
    pub later_blocks: usize,
    /// Whether its layers are sent as they are verified.
    pub by_layer: bool,
    /// Whether the other node could compute the blocks instead.
    pub is_awaited: bool,
}

impl Purpose {
    /// Whether a request waits that can get the blocks in another way.
    const fn is_awaited(self) -> bool {
        matches!(self, Self::Sequence | Self::Transfer | Self::Serve(Piece { is_awaited: true, .. }))
    }

    /// Whether the load only prepares this node for later, so that no source is waited for or tried twice.
    const fn is_background(self) -> bool {
        matches!(self, Self::Offer(_) | Self::Precopy | Self::Copy)
    }

    const fn first_block(self) -> usize {
        if let Self::Serve(piece) = self { piece.from } else { 0 }
    }

    const fn later_blocks(self) -> usize {
        if let Self::Serve(piece) = self { piece.later_blocks } else { 0 }
    }
}

/// How a part's blocks arrive.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Path {
    Storage(Medium),
    Peer,
    /// From shared storage, through the decode node.
    Forwarded,
}

impl Path {
    const fn source(self) -> LoadSource {
        match self {
            Self::Storage(Medium::Disk) => LoadSource::Disk,
            Self::Storage(Medium::Shared) | Self::Forwarded => LoadSource::Shared,
            Self::Peer => LoadSource::Peer,
        }
    }
}

/// What a load waits for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    /// The parts of a round.
    Round,
    /// The same, while their verified layers are sent on to another node. A further round would write what those streams read.
    LastRound,
    /// Shared storage's answer to a probe.
    Probing,
    /// This time, at which it tries a source again.
    Backoff(Time),
    /// The end of the step beside it, which has been stopped.
    StoppingStep,
}

/// A part that has ended.
#[derive(Debug)]
struct Finished {
    path: Path,
    asked: Range<usize>,
    /// The end of the blocks that arrived.
    reached: usize,
    /// Why that is not the end of what was asked.
    shortfall: Option<Shortfall>,
    outlook: Outlook,
    /// The link of a holder that has not written these blocks.
    unwritten_at: Option<LinkNo>,
}

#[derive(Debug)]
struct Load {
    purpose: Purpose,
    phase: Phase,
    chain: Chain,
    /// Leading blocks that are in place, or that nobody waits for.
    have: usize,
    sources: Sources,
    /// The parts that are not counted in `have` yet.
    finished: Vec<Finished>,
    /// The fetched blocks that their holders have not written.
    unwritten: Vec<(LinkNo, Range<usize>)>,
    hits: Hits,
    began: Time,
    /// When a source last showed that it works.
    heard: Time,
    /// When its fetches are given up, and how far that can be put off.
    until: Time,
    latest: Time,
    /// Whether a step may still begin beside it.
    may_overlap: bool,
    /// Reads that were given up may still write some of its slots ([`direct`]).
    has_lost_slots: bool,
    /// It follows a load of the same sequence that lost slots.
    is_second: bool,
}

/// A node's loads, with what they need of the node for one call.
pub(super) struct Loader<'a> {
    pub cx: Context<'a>,
    pub stores: &'a mut Stores,
    pub loads: &'a mut Loads,
}

/// The state of the [`Loader`].
#[derive(Debug, Default)]
pub(super) struct Loads {
    loads: BTreeMap<AttemptId, Load>,
    /// By gate, oldest first.
    parts: BTreeMap<AttemptId, Part>,
    ids: u64,
    /// Counts the reads that were started.
    reads: u64,
    direct: DirectReads,
    /// What each attempt has loaded, until its first token.
    loaded: BTreeMap<AttemptId, Report>,
    /// Whether the engine can compute beside a load, and the step that does.
    overlaps: bool,
    overlap: Option<Overlap>,
    /// The pages that such a step may touch beyond the one that it is allowed.
    pages_ahead: u16,
    clock: WaitClock,
}

impl Loads {
    /// Whether a fetch runs on a link.
    pub(super) fn uses(&self, link: LinkNo) -> bool {
        self.parts.values().any(|part| part.link() == Some(link))
    }

    pub(super) fn pages_from_peers(&self, layers: u16) -> u64 {
        let missing = |part: &Part| (part.asked.len() as u64 * u64::from(layers)).saturating_sub(part.pages);
        self.parts.values().filter(|part| part.fetching().is_some()).map(missing).sum()
    }

    pub(super) fn has_gate(&self, gate: AttemptId) -> bool {
        self.parts.contains_key(&gate)
    }

    /// Whether the part behind a gate may still get pages.
    pub(super) fn is_arriving(&self, gate: AttemptId) -> bool {
        self.parts[&gate].is_open()
    }

    pub(super) fn has(&self, id: AttemptId) -> bool {
        self.loads.contains_key(&id)
    }

    /// The sequences that wait for a load.
    pub(super) fn sequences(&self) -> impl Iterator<Item = AttemptId> + '_ {
        self.loads.iter().filter(|(_, load)| load.purpose == Purpose::Sequence).map(|(id, _)| *id)
    }

    /// An attempt has arrived.
    pub(super) fn begin_attempt(&mut self, now: Time, attempt: AttemptId) {
        self.clock.start(now, attempt);
    }

    /// How long the engine has waited for loads since an attempt arrived. Asked once, at its first token.
    pub(super) fn take_waits(&mut self, now: Time, attempt: AttemptId) -> LoadWaits {
        self.clock.stop(now, attempt)
    }

    /// What an attempt's loads have delivered, and what they have not. Asked once, at its first token.
    pub(super) fn take_report(&mut self, attempt: AttemptId) -> Report {
        self.loaded.remove(&attempt).unwrap_or_default()
    }

    /// The gates of all parts, in order.
    pub(super) fn open_gates(&self) -> Vec<AttemptId> {
        self.gates(|_| true)
    }

    /// Blocks that loads still have to read from a tier.
    pub(super) fn queued_blocks(&self, medium: Medium) -> u64 {
        self.parts.values().map(|part| part.unread_blocks(medium) as u64).sum()
    }

    /// The blocks that a load has once its round succeeds, and how many of their layers are verified. `None` if a part falls short.
    fn verified(&self, id: AttemptId, all_layers: u16) -> Option<(usize, u16)> {
        let load = self.loads.get(&id)?;
        let ended = load.finished.iter().map(|part| (part.asked.start, part.reached, all_layers));
        let running = self.parts.values().filter(|part| part.load == id);
        let mut parts: Vec<_> = ended.chain(running.map(|part| (part.asked.start, part.end, part.layers.unwrap_or(0)))).collect();
        parts.sort_unstable();
        let extend = |(have, least): (usize, u16), (start, end, layers): (usize, usize, u16)| {
            (start == have).then_some((end, least.min(layers)))
        };
        parts.into_iter().try_fold((load.have, all_layers), extend)
    }

    /// A load whose first layer is verified and which has had no step yet, with what [`Self::verified`] says of it.
    fn take_overlappable(&mut self, all_layers: u16, ahead: u16) -> Option<(AttemptId, usize, u16)> {
        let by_layer = self.parts.values().filter(|part| part.layers > Some(0) && self.loads[&part.load].may_overlap);
        let mut ready =
            by_layer.filter_map(|part| self.verified(part.load, all_layers).map(|(end, layers)| (part.load, end, layers)));
        let found = ready.find(|(.., layers)| *layers > ahead)?;
        self.loads.get_mut(&found.0)?.may_overlap = false;
        Some(found)
    }

    fn elapsed_us(&self, id: AttemptId, now: Time) -> u64 {
        now.since(self.loads[&id].began)
    }

    /// When the next load tries a source again.
    pub(super) fn deadline(&self) -> Option<Time> {
        let retry = |load: &Load| if let Phase::Backoff(until) = load.phase { Some(until) } else { None };
        self.loads.values().filter_map(retry).min()
    }

    pub(super) fn check(&self, batch: &Batch) {
        for (id, load) in &self.loads {
            let has_part = self.parts.values().any(|part| part.load == *id);
            let is_in_round = matches!(load.phase, Phase::Round | Phase::LastRound);
            assert_eq!(has_part, is_in_round, "the parts of the load of {id} do not fit its phase {:?}", load.phase);
            assert!(load.phase != Phase::StoppingStep || self.has_step_beside(*id), "the load of {id} waits for no step");
            assert!(load.purpose != Purpose::Sequence || batch.knows(*id), "the load of {id} outlived its sequence");
        }
    }

    fn load(&mut self, id: AttemptId) -> &mut Load {
        self.loads.get_mut(&id).expect("the load has not ended")
    }

    fn part(&mut self, gate: AttemptId) -> &mut Part {
        self.parts.get_mut(&gate).expect("the gate is open")
    }

    fn is_in(&self, id: AttemptId, phase: impl Fn(Phase) -> bool) -> bool {
        self.loads.get(&id).is_some_and(|load| phase(load.phase))
    }

    fn gates(&self, of: impl Fn(&Part) -> bool) -> Vec<AttemptId> {
        self.parts.iter().filter(|(_, part)| of(part)).map(|(gate, _)| *gate).collect()
    }
}

impl Loader<'_> {
    /// An id that no other node, and no earlier process, uses.
    pub(super) fn fresh_id(&mut self) -> AttemptId {
        next_id(&mut self.loads.ids, &self.cx)
    }

    /// What the load or the hold `id` does without.
    pub(super) fn load_skip(&self, id: AttemptId) -> Skip {
        self.cx.geometry.skip(self.cx.batch.load_window_from(id))
    }

    /// A sequence lacks blocks. `decode` is the node that will decode it, if that is another.
    pub(super) fn on_miss(&mut self, attempt: AttemptId, chain: Chain, decode: Option<Source>) -> Option<Ended> {
        self.stores.note_branch(&mut self.cx, attempt, &chain);
        if let Some(report) = self.loads.loaded.get_mut(&attempt) {
            report.forget_from(chain.cached);
        }
        let reads = self.cx.batch.options(attempt).map(|options| options.reads.clone()).unwrap_or_default();
        let holder = reads.holder.filter(|(source, _)| source.peer.name != self.cx.name);

        let mut sources = Sources::default();
        let holder_end = self.loads.loaded.get(&attempt).and_then(|report| report.holder_end).unwrap_or(usize::MAX);
        sources.holder = holder.map(|(source, blocks)| (Holder::Unlinked(source), holder_end.min(blocks as usize)));
        sources.may_return = reads.may_return && self.cx.batch.awaits_first_token(attempt);
        sources.is_disk_slower = reads.prefill_skips_disk;
        sources.holder_ns_per_token = reads.compute_ns_per_token;
        sources.decode = decode.map(|source| (Holder::Unlinked(source), reads.decode_percent.min(100).into()));
        if self.loads.loaded.get(&attempt).is_some_and(|report| report.holder_listed.is_some()) {
            sources.look_behind_listed();
        }
        self.begin(attempt, Purpose::Sequence, chain, sources)
    }

    /// Begins to fill the slots of `chain`, which the sequence or the hold `id` has. A load without a source ends at once.
    pub(super) fn begin(&mut self, id: AttemptId, purpose: Purpose, chain: Chain, sources: Sources) -> Option<Ended> {
        let have = purpose.first_block().max(chain.cached);
        let first_heard = self.loads.loaded.get_mut(&id).and_then(|report| report.heard_before_restart.take());
        let mut load = Load {
            purpose,
            phase: Phase::Round,
            chain,
            have,
            sources,
            finished: Vec::new(),
            unwritten: Vec::new(),
            hits: Hits::default(),
            began: self.cx.now,
            // Beginning anew must not make the sequence wait twice for silent storage.
            heard: first_heard.unwrap_or(self.cx.now),
            until: self.cx.now,
            latest: self.cx.now,
            may_overlap: purpose == Purpose::Sequence,
            has_lost_slots: false,
            is_second: first_heard.is_some(),
        };
        let fetch_us = FETCH_US + 3 * self.recompute_us(&load, have..load.chain.names.len());
        load.until = self.cx.now.after(fetch_us);
        load.latest = self.cx.now.after(FETCH_EXTENSION * fetch_us);
        self.loads.loads.insert(id, load);
        self.next_round(id)
    }

    /// Gives a load up. Nothing writes its slots after the effects that this queues.
    pub(super) fn cancel(&mut self, id: AttemptId) {
        if self.loads.loads.remove(&id).is_none() {
            return;
        }
        self.stop_overlap(id);
        for gate in self.loads.gates(|part| part.load == id) {
            if planted(Bug::LoadGateLeftOpen) {
                self.loads.parts.remove(&gate);
            }
            self.close_part(gate);
        }
    }

    /// Verified layers of a load are being sent on, so it must begin no further round.
    pub(super) fn make_round_last(&mut self, id: AttemptId) {
        self.loads.load(id).phase = Phase::LastRound;
    }

    /// The time to compute the blocks at these positions here.
    fn compute_us(&self, blocks: Range<usize>) -> u64 {
        let block_tokens = u64::from(self.cx.geometry.layout.block_tokens);
        self.cx.rates.compute_us(blocks.start as u64 * block_tokens..blocks.end as u64 * block_tokens)
    }

    /// The same, for weighing a fetch. Until this node has computed a long prompt, the holder's speed is the better guess.
    fn recompute_us(&self, load: &Load, blocks: Range<usize>) -> u64 {
        let ns_per_token = load.sources.holder_ns_per_token;
        if ns_per_token == 0 || self.cx.rates.has_long_step {
            return self.compute_us(blocks);
        }
        let tokens = blocks.len() as u64 * u64::from(self.cx.geometry.layout.block_tokens);
        tokens.saturating_mul(ns_per_token) / 1_000
    }

    fn next_round(&mut self, id: AttemptId) -> Option<Ended> {
        let load = &self.loads.loads[&id];
        let is_late = load.purpose.is_background() && self.cx.now >= load.until;
        if load.phase == Phase::LastRound || load.sources.shorter_fetch.is_some() || load.has_lost_slots || is_late {
            return self.finish(id, Plan::default());
        }
        let mut plan = self.plan(load);
        let Some(end) = plan.parts.last().map(|part| part.blocks.end) else { return self.go_on_without_parts(id, plan) };
        if self.loads.has_step_beside(id) {
            // These parts would write where the step reads or writes.
            self.wait_for_step(id);
            return None;
        }
        if !self.cx.batch.aim_windows(id, end) {
            let skipped = plan.parts.iter().map(|part| (part.path(), Shortfall::new(LoadEnd::NoCapacity, part.blocks.end)));
            plan.skipped.extend(skipped);
            return self.finish(id, plan);
        }
        self.begin_round(id, plan, end);
        None
    }

    /// Begins the parts of a plan, which reach up to block `end`.
    fn begin_round(&mut self, id: AttemptId, plan: Plan, end: usize) {
        self.loads.load(id).phase = Phase::Round;
        let load = &self.loads.loads[&id];
        let overlaps = self.loads.overlaps && load.may_overlap;
        let sends_layers = matches!(load.purpose, Purpose::Serve(Piece { by_layer: true, .. }));
        // Slices take more reads, which pays only if something waits for them.
        let slices = if overlaps && !self.cx.batch.has_runnable() || sends_layers { self.slices() } else { 1 };
        self.stores.map_pages(&mut self.cx);
        self.cx.batch.expect(id, end);
        for part in plan.parts {
            // Nothing is gained while a part follows that delivers whole blocks.
            let is_fetch = matches!(part.source, PlannedSource::Peer { .. });
            let by_layer = slices > 1 || overlaps && is_fetch && part.blocks.end == end;
            self.begin_part(id, part, by_layer.then_some(slices));
        }
        self.read_more();
    }

    /// Stops the step beside a load, which goes on when that has ended.
    fn wait_for_step(&mut self, id: AttemptId) {
        self.loads.load(id).phase = Phase::StoppingStep;
        self.stop_overlap(id);
    }

    /// No source that is known delivers more now. Shared storage is asked only then, and after it a source is waited for.
    fn go_on_without_parts(&mut self, id: AttemptId, plan: Plan) -> Option<Ended> {
        let load = &self.loads.loads[&id];
        let chain = &load.chain;
        let may_probe = load.sources.shared == Shared::Unknown && load.have < chain.names.len();
        if may_probe && self.stores.readable(Medium::Shared, chain).is_some() {
            let job = self.probe_job(id, load);
            let until = self.cx.now.after(FETCH_US);
            let load = self.loads.load(id);
            load.phase = Phase::Probing;
            load.until = load.until.max(until);
            self.stores.store_mut(Medium::Shared).expect("it is readable").probe(self.cx.now, job);
            self.stores.drain(&mut self.cx);
            return None;
        }
        match self.next_try(load, &plan) {
            Some(retry) => {
                self.loads.load(id).phase = Phase::Backoff(retry);
                self.stop_overlap(id);
                None
            }
            None => self.finish(id, plan),
        }
    }

    /// A turn's history may still be on its way to shared storage. Its probe waits only for writes of blocks that it lacks.
    fn probe_job(&self, id: AttemptId, load: &Load) -> Probe {
        let chain = &load.chain;
        let keys = (0..chain.names.len()).map(|at| Key::of(chain.owner, &chain.names, at)).collect();
        let needs_windows = load.purpose == Purpose::Sequence && self.stores.config().bare_record_bytes.is_some();
        let is_next_unwritten =
            self.stores.store(Medium::Shared).is_some_and(|shared| shared.is_unwritten(&chain.names[load.have]));
        let known_blocks = if is_next_unwritten { 0 } else { load.have };
        Probe { load: id, keys, known_blocks, needs_windows }
    }

    /// How many slices a record is read in, if its first layers are awaited.
    fn slices(&self) -> u8 {
        let TierConfig { record_bytes, bare_record_bytes, slice_bytes_min, .. } = *self.stores.config();
        bare_record_bytes
            .unwrap_or(record_bytes)
            .checked_div(slice_bytes_min)
            .unwrap_or(1)
            .clamp(1, SLICES_MAX.min(self.cx.geometry.layout.layers).into()) as u8
    }

    fn on_probed(&mut self, id: AttemptId, blocks: usize) -> Option<Ended> {
        let load = self.loads.loads.get_mut(&id).filter(|load| load.phase == Phase::Probing)?;
        let stored = blocks.min(load.chain.names.len());
        load.sources.shared = Shared::Holds(stored);
        let usage = ChainUse { owner: load.chain.owner, chain: &load.chain.names, cached: load.chain.cached, retain: &[] };
        for store in self.stores.iter_mut() {
            store.on_probed(self.cx.now, usage, stored);
        }
        self.stores.drain(&mut self.cx);
        self.next_round(id)
    }

    fn end_round(&mut self, id: AttemptId) -> Option<Ended> {
        let rewritten_end = self.damaged_run_end(id);
        let load = self.loads.load(id);
        load.finished.sort_by_key(|part| part.asked.start);
        for mut part in core::mem::take(&mut load.finished) {
            if let Some(shortfall) = part.shortfall.take() {
                load.set_back(self.cx.now, &part, shortfall);
            }
            let arrived = part.asked.start..part.reached;
            if arrived.start == load.have || planted(Bug::GapSkipped) {
                load.have = arrived.end;
                load.count(part.path, arrived.len() as u64 * u64::from(self.cx.geometry.layout.block_tokens));
                if matches!(part.path, Path::Forwarded | Path::Storage(Medium::Shared)) {
                    self.stores.expect_from_shared(load.chain.names[..arrived.end].iter().skip(arrived.start.max(rewritten_end)));
                }
                load.unwritten.extend(part.unwritten_at.map(|link| (link, arrived)));
            } else if !arrived.is_empty() {
                // It counts once another source has filled the gap before it.
                load.finished.push(part);
            }
        }
        self.next_round(id)
    }
}

fn next_id(ids: &mut u64, cx: &Context) -> AttemptId {
    *ids += 1;
    AttemptId { request: RequestId(cx.uplinks.instance() << 64 | u128::from(*ids)), attempt: FETCH }
}

impl Load {
    const fn count(&mut self, path: Path, tokens: u64) {
        match path {
            Path::Storage(Medium::Disk) => self.hits.disk += tokens,
            Path::Storage(Medium::Shared) => self.hits.shared += tokens,
            Path::Peer => self.hits.peer += tokens,
            Path::Forwarded => {
                self.hits.shared += tokens;
                self.hits.forwarded += tokens;
            }
        }
    }
}
