//! Answers another node's fetch: holds the chain in the pool, loads what only storage has, and sends it as KV streams.

use alloc::collections::{BTreeMap, VecDeque};
use alloc::vec::Vec;
use core::ops::Range;

use super::loads::{FETCH, Purpose, SILENCE_US, Shared, Sources};
use super::{LinkNo, Node, NodeOutput, SpanJob};
use crate::batch::{Chain, Wanted};
use crate::ids::{AttemptId, Generation, Time};
use crate::layout::KvLayout;
use crate::message::{Fetch, FetchRequest, Frame, STREAM_CELLS_MAX};
use crate::planted::{TierBug, planted_tier};
use crate::tier::Medium;
use crate::transfer::{SPAN_BYTES_MAX, Span};

/// Fetches served at a time. A further one gets no block.
const SERVED_MAX: usize = 256;
/// Streams of one fetch in flight, on a short path. While a request's own KV transfer is sending, there is one.
const STREAMS_MAX: u32 = 4;
/// A fetch by layer sends small layers together, in streams of about this size.
const LAYERS_BYTES: usize = 256 << 10;

#[derive(Debug)]
struct Served {
    link: LinkNo,
    generation: Generation,
    chain: Chain,
    from: usize,
    by_layer: bool,
    /// Pages of a block that it sends.
    layers: u16,
    /// What is still to send of the pages that are in place.
    spans: VecDeque<Span>,
    is_loading: bool,
    /// The leading layers that were given streams during the load.
    early_layers: u16,
    failed: bool,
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

    pub(super) fn is_by_layer(&self, id: AttemptId) -> bool {
        self.fetches.get(&id).is_some_and(|served| served.by_layer)
    }

    pub(super) fn has(&self, id: AttemptId) -> bool {
        self.fetches.contains_key(&id)
    }
}

impl Served {
    /// Sends nothing more. True the first time.
    fn give_up(&mut self) -> bool {
        self.spans.clear();
        !core::mem::replace(&mut self.failed, true)
    }
}

impl Node {
    pub(super) fn on_fetch(&mut self, link: LinkNo, request: FetchRequest) {
        let FetchRequest { fetch, window_from, by_layer, head, .. } = request;
        let Fetch { id, generation, owner, names, from, shared, .. } = fetch;
        if id.attempt != FETCH || self.tiers.serving.has(id) {
            self.counts.stale_frames += 1;
            return;
        }
        let shared = shared && self.tiers.config.forwards && self.tiers.readable(Medium::Shared).is_some();
        let on_disk = self.tiers.disk().map_or(0, |disk| disk.prefix(&names));
        let held = if shared { names.len() } else { on_disk.max(self.batch.pool().prefix(&names)) };
        let takes = self.tiers.enabled && self.tiers.serving.len() < SERVED_MAX;
        // A decode node that forwards from shared storage needs the whole prefix itself.
        let wanted =
            Wanted { least: from as usize, needs_prefix: shared, ..Wanted::whole(owner, &names[..held], window_from as usize) };
        let Some(chain) = takes.then(|| self.batch.hold(id, wanted)).flatten() else {
            return self.effects.push_back(NodeOutput::Send(link, Frame::Fetching(id, Some(0))));
        };
        self.retain(owner, &chain.names, &[]);
        self.tiers
            .store_mut(Medium::Disk)
            .into_iter()
            .zip(chain.names.last())
            .for_each(|(disk, last)| disk.on_fetched(self.now, last));
        let has_head = self.shares_head(head);
        self.effects.extend(has_head.then_some(NodeOutput::Send(link, Frame::SameHead(id))));
        let (from, told, layers) = (from as usize, self.now, self.grid(0, has_head).layers);
        let served = Served {
            link,
            generation,
            chain: chain.clone(),
            from,
            by_layer,
            layers,
            spans: VecDeque::new(),
            is_loading: true,
            early_layers: 0,
            failed: false,
            undrained: 0,
            told,
        };
        self.tiers.serving.fetches.insert(id, served);
        let sources = Sources { shared: Shared::Holds(if shared { held } else { 0 }), ..Sources::default() };
        self.begin_load(id, Purpose::Serve { from: if shared { 0 } else { from } }, chain, sources);
    }

    /// The first `blocks` blocks of a fetched chain are in the pool.
    pub(super) fn send_blocks(&mut self, id: AttemptId, blocks: usize) {
        let skip = self.load_skip(id);
        let Some(served) = self.tiers.serving.fetches.get_mut(&id) else { return };
        served.is_loading = false;
        if !served.failed {
            let rest = spans(&self.layout, served.early_layers..served.layers, served.from..blocks, served.by_layer);
            served.spans.extend(rest.into_iter().flat_map(|span| span.without(&skip)));
        }
        let blocks = if served.failed { 0 } else { blocks };
        self.effects.push_back(NodeOutput::Send(served.link, Frame::Fetching(id, Some(blocks as u32))));
        self.send_more(id);
    }

    /// So many leading `layers` of a load's blocks are verified. Sends them if it is for a fetch by layer, and says whether it is.
    pub(super) fn send_layers(&mut self, id: AttemptId, blocks: usize, layers: u16) -> bool {
        let fetch = self.tiers.serving.fetches.get_mut(&id);
        let Some(served) = fetch.filter(|served| served.by_layer && !served.failed && blocks == served.chain.names.len()) else {
            return false;
        };
        served.spans.extend(spans(&self.layout, served.early_layers..layers, served.from..blocks, true));
        served.early_layers = served.early_layers.max(layers);
        self.send_more(id);
        true
    }

    /// A stream of a fetch no longer reads its slots. It took `elapsed_us`, or failed.
    pub(super) fn on_served(&mut self, id: AttemptId, span: Span, elapsed_us: Option<u64>) {
        let Some(served) = self.tiers.serving.fetches.get_mut(&id) else { return };
        served.undrained -= 1;
        if let Some(elapsed_us) = elapsed_us {
            let bytes = span.cells() * self.layout.cell_bytes() as u64;
            self.rates.sent(self.now, bytes, elapsed_us);
            self.paths.sent(self.now, served.link, bytes, elapsed_us);
            let completes = span.layer + span.layers == served.layers;
            self.tiers.serving.served_blocks += if completes { u64::from(span.blocks) } else { 0 };
        } else if served.give_up() {
            let whole = if served.by_layer { 0 } else { span.block };
            self.effects.push_back(NodeOutput::Send(served.link, Frame::Fetching(id, Some(whole))));
        }
        self.send_more(id);
    }

    /// The node on `link` wants no more of one fetch, or of any.
    pub(super) fn end_fetches(&mut self, link: LinkNo, only: Option<AttemptId>) {
        let fetches = self.tiers.serving.fetches.iter_mut();
        let over = fetches.filter(|(id, served)| served.link == link && only.is_none_or(|only| only == **id));
        for id in over.map(|(id, served)| (served.give_up(), *id).1).collect::<Vec<_>>() {
            self.drop_load(id);
            self.tiers.serving.fetches.entry(id).and_modify(|served| served.is_loading = false);
            self.effects.push_back(NodeOutput::StopSpans(id));
            self.send_more(id);
        }
    }

    /// Tells those who wait for a load that this node is alive.
    pub(super) fn turn_serving(&mut self) {
        for (id, served) in &mut self.tiers.serving.fetches {
            if served.is_loading && self.now.since(served.told) >= SILENCE_US / 4 {
                served.told = self.now;
                self.effects.push_back(NodeOutput::Send(served.link, Frame::Fetching(*id, None)));
            }
        }
    }

    fn send_more(&mut self, id: AttemptId) {
        let streams_max = if self.leaving.values().any(|leaving| leaving.undrained > 0) { 1 } else { STREAMS_MAX };
        let served = self.tiers.serving.fetches.get_mut(&id).expect("it is being served");
        let spans = &mut served.spans;
        while served.undrained < streams_max * self.paths.scale(served.link)
            && let Some(span) = spans.pop_front()
        {
            let Chain { table, names, .. } = &served.chain;
            let cells = span.iter().map(|(layer, block)| (layer, block, table[block as usize], names[block as usize])).collect();
            let (link, generation) = (served.link, served.generation);
            self.effects.push_back(NodeOutput::Span(SpanJob { attempt: id, link, span, generation, priority: i32::MIN, cells }));
            served.undrained += 1;
        }
        if !served.is_loading && (served.undrained == 0 || spans.is_empty() && planted_tier(TierBug::ServedFreedEarly)) {
            let served = self.tiers.serving.fetches.remove(&id).expect("it is being served");
            self.batch.release(id);
            if !served.failed {
                self.on_history_fetched(&served.chain.names);
            }
        }
    }
}

/// The streams of a fetch. Whole blocks in chain order leave a usable prefix if it breaks off; by layer, the asker can compute meanwhile.
fn spans(layout: &KvLayout, pages: Range<u16>, blocks: Range<usize>, by_layer: bool) -> VecDeque<Span> {
    let (all, page_bytes) = (usize::from(pages.end), layout.cell_bytes());
    let layers = if by_layer { (LAYERS_BYTES / (blocks.len().max(1) * page_bytes)).clamp(1, all) } else { all };
    let width = ((SPAN_BYTES_MAX as usize / page_bytes).min(STREAM_CELLS_MAX) / layers).max(1);
    let span = |layer: usize, block: usize| Span {
        layer: layer as u16,
        layers: layers.min(all - layer) as u16,
        block: block as u32,
        blocks: width.min(blocks.end - block) as u32,
    };
    (usize::from(pages.start)..all)
        .step_by(layers)
        .flat_map(|layer| blocks.clone().step_by(width).map(move |block| span(layer, block)))
        .collect()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::layout::{KvDtype, KvParts};

    #[test]
    fn streams_cover_each_page_once_in_the_order_that_was_asked() {
        let layout =
            KvLayout { layers: 30, parts: KvParts::KeysValues, kv_heads: 3, head_dim: 64, block_tokens: 16, dtype: KvDtype::F32 };
        for (blocks, by_layer) in [2..3, 5..9, 1..400].into_iter().flat_map(|blocks| [(blocks.clone(), true), (blocks, false)]) {
            let spans = spans(&layout, 0..30, blocks.clone(), by_layer);
            assert!(spans.iter().all(|span| span.cells() * layout.cell_bytes() as u64 <= SPAN_BYTES_MAX));
            assert!(spans.iter().is_sorted_by_key(|span| if by_layer { span.layer.into() } else { span.block }));
            assert!(!by_layer || spans[0].layers < 30);
            let mut pages: Vec<_> = spans.iter().flat_map(|span| span.iter()).collect();
            pages.sort_unstable();
            assert!(pages.into_iter().eq((0..30).flat_map(|layer| blocks.clone().map(move |block| (layer, block as u32)))));
        }
    }
}
