//! Answers another node's fetch: holds the chain in the pool, loads what only storage has, and sends it as KV streams.

use alloc::collections::BTreeMap;
use alloc::vec::Vec;

use super::loads::{FETCH, Purpose, SILENCE_US, Shared, Sources};
use super::{Action, Effect, LinkNo, Node, SpanJob};
use crate::batch::Chain;
use crate::ids::{AttemptId, Generation, Time};
use crate::message::{Fetch, Frame, STREAM_CELLS_MAX};
use crate::planted::{TierBug, planted_tier};
use crate::tier::Medium;
use crate::transfer::{SPAN_BYTES_MAX, Span};

/// Fetches served at a time. A further one gets no block.
const SERVED_MAX: usize = 256;
/// Streams of one fetch in flight. While a request's own KV transfer is sending, there is one.
const STREAMS_MAX: u32 = 4;

#[derive(Debug)]
struct Served {
    link: LinkNo,
    generation: Generation,
    chain: Chain,
    /// The blocks still to send are `next..end`; `end` is unknown while they are being loaded.
    next: usize,
    end: Option<usize>,
    /// Streams that still read the slots.
    undrained: u32,
    told: Time,
}

#[derive(Debug, Default)]
pub(super) struct Serving {
    fetches: BTreeMap<AttemptId, Served>,
    pub(super) served_blocks: u64,
}

impl Serving {
    pub(super) fn len(&self) -> usize {
        self.fetches.len()
    }

    pub(super) fn has(&self, id: AttemptId) -> bool {
        self.fetches.contains_key(&id)
    }
}

impl Node {
    pub(super) fn on_fetch(&mut self, link: LinkNo, fetch: Fetch) {
        let Fetch { id, generation, owner, names, from, shared } = fetch;
        if id.attempt != FETCH || self.tiers.serving.has(id) {
            self.counts.stale_frames += 1;
            return;
        }
        let shared = shared && self.tiers.config.forwards && self.tiers.readable(Medium::Shared).is_some();
        let on_disk = self.tiers.disk().map_or(0, |disk| disk.prefix(&names));
        let held = if shared { names.len() } else { on_disk.max(self.batch.pool().prefix(&names)) };
        let takes = self.tiers.enabled && self.tiers.serving.len() < SERVED_MAX;
        let Some(chain) = takes.then(|| self.batch.hold(id, owner, &names[..held], from as usize)).flatten() else {
            return self.effects.push_back(Action::Send(link, Frame::Fetching(id, Some(0))));
        };
        self.retain(owner, &chain.names, &[]);
        let served =
            Served { link, generation, chain: chain.clone(), next: from as usize, end: None, undrained: 0, told: self.now };
        self.tiers.serving.fetches.insert(id, served);
        let sources = Sources { shared: Shared::Holds(if shared { held } else { 0 }), ..Sources::default() };
        self.begin_load(id, Purpose::Serve, chain, sources);
    }

    /// The first `blocks` blocks of a fetched chain are in the pool.
    pub(super) fn send_blocks(&mut self, id: AttemptId, blocks: usize) {
        let Some(served) = self.tiers.serving.fetches.get_mut(&id) else { return };
        served.end = Some(blocks);
        self.effects.push_back(Action::Send(served.link, Frame::Fetching(id, Some(blocks as u32))));
        self.send_more(id);
    }

    /// A stream of a fetch no longer reads its slots. It took `elapsed_us`, or failed.
    pub(super) fn on_served(&mut self, id: AttemptId, span: Span, elapsed_us: Option<u64>) {
        let Some(served) = self.tiers.serving.fetches.get_mut(&id) else { return };
        served.undrained -= 1;
        if let Some(elapsed_us) = elapsed_us {
            self.rates.sent(span.cells() * self.layout.cell_bytes() as u64, elapsed_us);
            self.tiers.serving.served_blocks += u64::from(span.blocks);
        } else if served.end.replace(0) != Some(0) {
            self.effects.push_back(Action::Send(served.link, Frame::Fetching(id, Some(span.block))));
        }
        self.send_more(id);
    }

    /// The node on `link` wants no more of one fetch, or of any.
    pub(super) fn end_fetches(&mut self, link: LinkNo, only: Option<AttemptId>) {
        let fetches = self.tiers.serving.fetches.iter_mut();
        let over = fetches.filter(|(id, served)| served.link == link && only.is_none_or(|only| only == **id));
        for id in over.map(|(id, served)| (served.end = Some(0), *id).1).collect::<Vec<_>>() {
            self.drop_load(id);
            self.effects.push_back(Effect::StopSpans(id));
            self.send_more(id);
        }
    }

    /// Tells those who wait for a load that this node is alive.
    pub(super) fn turn_serving(&mut self) {
        for (id, served) in &mut self.tiers.serving.fetches {
            if served.end.is_none() && self.now.since(served.told) >= SILENCE_US / 4 {
                served.told = self.now;
                self.effects.push_back(Action::Send(served.link, Frame::Fetching(*id, None)));
            }
        }
    }

    /// Sends whole blocks in chain order, so that a fetch that breaks off leaves a usable prefix.
    fn send_more(&mut self, id: AttemptId) {
        let layers = self.layout.layers;
        let streams_max = if self.leaving.values().any(|leaving| leaving.undrained > 0) { 1 } else { STREAMS_MAX };
        let span_blocks = (SPAN_BYTES_MAX as usize / self.layout.block_bytes()).min(STREAM_CELLS_MAX / usize::from(layers)).max(1);
        let served = self.tiers.serving.fetches.get_mut(&id).expect("it is being served");
        let end = served.end.unwrap_or(0);
        while served.next < end && served.undrained < streams_max {
            let blocks = span_blocks.min(end - served.next);
            let span = Span { layer: 0, layers, block: served.next as u32, blocks: blocks as u32 };
            let Chain { table, names, .. } = &served.chain;
            let cells = span.iter().map(|(layer, block)| (layer, block, table[block as usize], names[block as usize])).collect();
            let (link, generation) = (served.link, served.generation);
            self.effects.push_back(Effect::Span(SpanJob { attempt: id, link, span, generation, priority: i32::MIN, cells }));
            (served.next, served.undrained) = (served.next + blocks, served.undrained + 1);
        }
        if served.undrained == 0 || served.next >= end && planted_tier(TierBug::ServedFreedEarly) {
            self.tiers.serving.fetches.remove(&id);
            self.batch.release(id);
        }
    }
}
