//! Answers another node's fetch: holds the chain in the pool, loads what only storage has, and sends it as KV streams.
//!
//! A fetch that fits the free blocks is one piece, which can be sent layer by layer. Otherwise the cached blocks are the first piece,
//! and the rest passes from the disk through a few staging blocks, piece after piece. So a full pool does not shorten a fetch.

use alloc::collections::{BTreeMap, BTreeSet, VecDeque};
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::identity::Owner;
use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, BlockHash, Generation, Time};
use millrace_types::layout::KvLayout;
use millrace_types::message::{Fetch, FetchRequest, Frame, LoadEnd, LoadSource, STREAM_CELLS_MAX};
use millrace_types::planted::{Bug, planted};

use super::loads::{self, Ended, EndedPiece, FETCH, Loader, Loads, Purpose, SILENCE_US, Shortfall, Sources, VerifiedLayers};
use super::{NodeOutput, SpanJob};
use crate::batch::{Chain, Wanted};
use crate::tier::{Hidden, Medium, Store};
use crate::transfer::{SPAN_BYTES_MAX, Span};

/// Fetches served at a time. A further one gets no block.
const SERVED_MAX: usize = 256;
/// The pieces of one fetch at a time: one is read while the one before it is sent.
const PIECES_MAX: usize = 2;
/// Streams of one fetch in flight, for each data connection on a short path. While a request's own KV transfer is sending, there is one.
const STREAMS_MAX: u32 = 4;
/// A fetch by layer sends small layers together, in streams of about this size.
const LAYERS_BYTES: usize = 256 << 10;

/// The blocks of a fetch from `from` to the end of `chain`, under one hold.
#[derive(Debug)]
struct Piece {
    /// The id of its hold and of its load.
    id: AttemptId,
    chain: Chain,
    from: usize,
    /// What is still to send of the pages that are in place.
    spans: VecDeque<Span>,
    is_loading: bool,
    /// The leading layers that were given streams during the load.
    early_layers: u16,
    /// The streams that still read its slots.
    undrained: u32,
}

impl Piece {
    const fn new(id: AttemptId, chain: Chain, from: usize) -> Self {
        Self { id, chain, from, spans: VecDeque::new(), is_loading: true, early_layers: 0, undrained: 0 }
    }
}

#[derive(Debug)]
struct Served {
    link: LinkNo,
    generation: Generation,
    owner: Owner,
    /// The chain that was asked for.
    hashes: Vec<BlockHash>,
    window_from: usize,
    by_layer: bool,
    wants_reports: bool,
    /// The blocks come from shared storage.
    forwards: bool,
    /// It asks only for the windows at one place, so its session has not moved.
    is_copy: bool,
    /// This node is still copying those windows itself, and holds nothing for the fetch until they have come.
    is_deferred: bool,
    /// The pages of a block that it sends.
    layers: u16,
    /// The blocks that no piece has yet. The fetch ends where they end.
    unheld: Range<usize>,
    /// Why that is before the end of the chain.
    shortfall: Option<Shortfall>,
    /// In chain order.
    pieces: VecDeque<Piece>,
    asked: Time,
    /// When a piece last began or ended.
    progress: Time,
    /// When the asker last heard from it.
    told: Time,
    /// The asker has been told where the fetch ends.
    is_answered: bool,
    has_failed: bool,
}

/// The fetches that a node answers, with what they need of the node for one call.
pub(super) struct FetchServer<'a> {
    pub loader: Loader<'a>,
    pub serving: &'a mut Serving,
    /// Whether a request's own KV transfer is sending, which needs the links more.
    pub is_transfer_sending: bool,
}

/// The state of the [`FetchServer`].
#[derive(Debug, Default)]
pub(super) struct Serving {
    fetches: BTreeMap<AttemptId, Served>,
    served_blocks: u64,
    /// The chains that other nodes have fetched whole, until the node takes them.
    fetched: Vec<Vec<BlockHash>>,
}

impl Serving {
    pub(super) const fn served_blocks(&self) -> u64 {
        self.served_blocks
    }

    pub(super) fn take_fetched(&mut self) -> Vec<Vec<BlockHash>> {
        core::mem::take(&mut self.fetched)
    }

    /// Whether a request with this id is a new fetch.
    pub(super) fn is_new(&self, id: AttemptId) -> bool {
        id.attempt == FETCH && !self.has(id)
    }

    pub(super) fn check(&self, loads: &Loads) {
        assert!(self.fetches.len() <= SERVED_MAX && self.fetched.is_empty());
        for (id, served) in &self.fetches {
            assert!(served.pieces.len() <= PIECES_MAX, "the fetch {id} holds too many pieces");
            assert!(!served.is_deferred || served.pieces.is_empty(), "the deferred fetch {id} holds blocks");
            assert!(served.pieces.iter().is_sorted_by_key(|piece| piece.from), "the pieces of {id} are out of order");
            for piece in &served.pieces {
                assert_eq!(piece.is_loading, loads.has(piece.id), "a piece of {id} and its load disagree");
            }
        }
    }

    pub(super) fn len(&self) -> usize {
        self.fetches.len()
    }

    pub(super) fn uses(&self, link: LinkNo) -> bool {
        self.fetches.values().any(|served| served.link == link)
    }

    pub(super) fn has(&self, id: AttemptId) -> bool {
        self.fetches.contains_key(&id)
    }

    fn served(&mut self, id: AttemptId) -> &mut Served {
        self.fetches.get_mut(&id).expect("the fetch is being served")
    }
}

impl Served {
    /// Ends the fetch before block `end`.
    fn cut(&mut self, end: usize, shortfall: Shortfall) {
        self.unheld = end..end;
        self.shortfall = Some(shortfall);
    }

    /// Whether the fetch waits for storage or for free blocks, and not for its link. The asker does not count that time against the link.
    fn waits_for_blocks(&self) -> bool {
        self.pieces.front().map_or(!self.unheld.is_empty(), |piece| piece.is_loading && piece.spans.is_empty())
    }

    fn wants_a_piece(&self) -> bool {
        !self.is_deferred && !self.unheld.is_empty() && self.pieces.len() < PIECES_MAX
    }

    fn asks_for_pending_windows(&self, pending_places: &BTreeSet<BlockHash>) -> bool {
        self.is_copy && self.hashes.last().is_some_and(|last| pending_places.contains(last))
    }
}

impl FetchServer<'_> {
    /// `pending_places` has the last block before each place whose windows this node is copying.
    pub(super) fn on_fetch(&mut self, link: LinkNo, request: FetchRequest, pending_places: &BTreeSet<BlockHash>) {
        let FetchRequest { fetch, window_from, by_layer, head, wants_reports, .. } = request;
        let Fetch { id, generation, owner, names, from, shared, .. } = fetch;
        assert!(self.serving.is_new(id), "a fetch is served once");

        let from = names.len().min(from as usize);
        let is_readable = |store: &Store| store.is_up() && store.hides(owner, &names).is_none();
        let forwards =
            shared && self.loader.stores.config().forwards && self.loader.stores.store(Medium::Shared).is_some_and(is_readable);
        let (end, shortfall) = if forwards { (names.len(), None) } else { self.held_end(owner, &names, from) };
        let has_head = self.loader.cx.geometry.shares_head(head);
        let is_copy = !wants_reports
            && self.loader.cx.batch.pool().windows().is_some()
            && from >= self.loader.cx.geometry.window_before(names.len());
        let mut served = Served {
            link,
            generation,
            owner,
            hashes: names,
            window_from: window_from as usize,
            by_layer,
            wants_reports,
            forwards,
            is_copy,
            is_deferred: false,
            layers: self.loader.cx.geometry.grid(0, has_head).layers,
            unheld: from..end,
            shortfall,
            pieces: VecDeque::new(),
            asked: self.loader.cx.now,
            progress: self.loader.cx.now,
            told: self.loader.cx.now,
            is_answered: false,
            has_failed: false,
        };
        if !self.loader.stores.is_enabled() || self.serving.len() >= SERVED_MAX {
            served.cut(from, Shortfall::new(LoadEnd::HolderBusy, served.hashes.len()));
        }
        let is_evicted = served.shortfall.is_none_or(|shortfall| shortfall.reason == LoadEnd::Evicted && !shortfall.is_gap);
        if wants_reports
            && is_evicted
            && let Some(shorter) =
                self.loader.stores.shorter_fetch(self.loader.cx.batch, &served.hashes, served.unheld.clone(), served.window_from)
        {
            // Blocks without the windows at their end save nothing, so none is sent before the asker has asked for that prefix.
            let short = Shortfall::new(LoadEnd::Evicted, served.hashes.len()).report(LoadSource::Peer, shorter);
            self.loader.cx.send(link, Frame::ShortFetch(id, short));
            return self.loader.cx.send(link, Frame::Fetching(id, Some(from as u32)));
        }
        if served.unheld.is_empty() {
            return answer(id, &served, self.loader.cx.effects);
        }
        if has_head {
            self.loader.cx.send(link, Frame::SameHead(id));
        }
        if wants_reports && shortfall.is_none() && self.loader.stores.disk().is_some_and(|disk| disk.has_strays()) {
            let unlisted = Shortfall { is_gap: true, ..Shortfall::new(LoadEnd::Damaged, end) };
            self.loader.cx.send(link, Frame::ShortFetch(id, unlisted.report(LoadSource::Peer, end)));
        }
        if served.asks_for_pending_windows(pending_places) {
            served.is_deferred = true;
            self.serving.fetches.insert(id, served);
            return;
        }
        self.begin_serving(id, served);
    }

    /// Serves the deferred fetches whose windows have come, or will not come.
    fn resume_deferred(&mut self, pending_places: &BTreeSet<BlockHash>) {
        let is_due = |_: &AttemptId, served: &mut Served| served.is_deferred && !served.asks_for_pending_windows(pending_places);
        for (id, mut served) in Vec::from_iter(self.serving.fetches.extract_if(.., is_due)) {
            served.is_deferred = false;
            served.progress = self.loader.cx.now;
            self.begin_serving(id, served);
        }
    }

    /// The end of what this node has of a chain from block `from` on, and why it has no more.
    fn held_end(&self, owner: Owner, chain: &[BlockHash], from: usize) -> (usize, Option<Shortfall>) {
        let cached = self.loader.cx.batch.pool().prefix(chain).max(from);
        let disk = self.loader.stores.store(Medium::Disk);
        let shown = disk.filter(|disk| disk.hides(owner, chain) != Some(Hidden::ForGood));
        let extent = shown.and_then(|disk| disk.index()).map(|index| index.extent(chain, cached));
        let end = extent.map_or(cached, |extent| extent.end);
        let shortfall = match extent.and_then(Shortfall::of_gap) {
            _ if end == chain.len() => return (end, None),
            Some(gap) => gap,
            None if disk.is_some_and(|disk| !disk.is_up()) => Shortfall::new(LoadEnd::StorageDown, chain.len()),
            None => Shortfall::new(self.loader.stores.why_gone(self.loader.cx.now, owner, chain), chain.len()),
        };
        (end, Some(shortfall))
    }

    /// Holds all blocks of a fetch if they fit, and else those that are cached.
    fn begin_serving(&mut self, id: AttemptId, mut served: Served) {
        let forwards = served.forwards;
        let Range { start: from, end } = served.unheld;
        let held = &served.hashes[..end];
        let stages = !forwards && !planted(Bug::HolderSendsWhatFits);
        // A decode node that forwards from shared storage needs the whole prefix itself.
        let whole = Wanted::whole(served.owner, held, served.window_from);
        let wanted = Wanted { least: from, needs_prefix: forwards, is_all_or_cached: stages, ..whole };
        let hold = self.loader.fresh_id();
        let chain = self.loader.cx.batch.hold(hold, wanted);
        self.loader.stores.retain(&mut self.loader.cx, served.owner, held, &[]);
        if let Some(disk) = self.loader.stores.store_mut(Medium::Disk) {
            if planted(Bug::FetchExcusesTooMuch) {
                disk.excuse(&held[end - 1], end);
            }
            if served.wants_reports && disk.delays(&held[end - 1]) {
                self.loader.cx.send(served.link, Frame::Unwritten(id));
            }
        }
        let held_end = chain.as_ref().map_or(from, |chain| chain.names.len());
        if held_end < end && !stages {
            let reason = if forwards { LoadEnd::HolderBusy } else { LoadEnd::Evicted };
            served.cut(held_end, Shortfall::new(reason, end));
        }
        served.by_layer &= held_end == served.unheld.end;
        self.serving.fetches.insert(id, served);
        match chain {
            Some(chain) => self.begin_piece(id, Piece::new(hold, chain, from)),
            None => self.send_more(id),
        }
    }

    /// Loads the blocks of a piece that are not cached.
    fn begin_piece(&mut self, fetch: AttemptId, piece: Piece) {
        let served = self.serving.served(fetch);
        served.unheld.start = piece.chain.names.len();
        served.progress = self.loader.cx.now;
        let purpose = Purpose::Serve(loads::Piece {
            fetch,
            asked: served.asked,
            from: if served.forwards { 0 } else { piece.from },
            later_blocks: served.unheld.len(),
            by_layer: served.by_layer,
            is_awaited: served.wants_reports,
        });
        let sources = Sources::storage(if served.forwards { served.hashes.len() } else { 0 });
        let id = piece.id;
        let chain = piece.chain.clone();
        served.pieces.push_back(piece);
        match self.loader.begin(id, purpose, chain, sources) {
            Some(Ended::Piece(ended)) => self.on_piece_loaded(ended),
            Some(other) => unreachable!("the load of a piece has ended as {other:?}"),
            None => {}
        }
    }

    pub(super) fn on_piece_loaded(&mut self, ended: EndedPiece) {
        let EndedPiece { fetch, id, blocks: end, shortfall } = ended;
        let skip = self.loader.load_skip(id);
        let Some(served) = self.serving.fetches.get_mut(&fetch) else { return };
        let Some(at) = served.pieces.iter().position(|piece| piece.id == id) else { return };
        let piece = &mut served.pieces[at];
        piece.is_loading = false;
        let end = end.max(piece.from);
        let rest = spans(&self.loader.cx.geometry.layout, piece.early_layers..served.layers, piece.from..end, served.by_layer);
        piece.spans.extend(rest.into_iter().flat_map(|span| span.without(&skip)));
        if end < piece.chain.names.len() {
            // The load knew only its piece of the chain.
            let (owner, hashes) = (served.owner, served.hashes.clone());
            let gap = self.loader.stores.disk().map(|disk| disk.extent(&hashes, end)).filter(|extent| extent.end == end);
            let rest = shortfall.unwrap_or(Shortfall::new(self.loader.stores.why_gone(self.loader.cx.now, owner, &hashes), 0));
            let rest = Shortfall { to: hashes.len(), is_gap: false, ..rest };
            self.serving.served(fetch).cut(end, gap.and_then(Shortfall::of_gap).unwrap_or(rest));
            self.drop_pieces(fetch, at + 1);
        }
        self.send_more(fetch);
    }

    /// Sends verified layers while their load goes on, if the fetch is by layer.
    pub(super) fn send_layers(&mut self, verified: VerifiedLayers) {
        let VerifiedLayers { fetch, load, blocks, layers } = verified;
        let skip = self.loader.load_skip(load);
        let Some(served) = self.serving.fetches.get_mut(&fetch).filter(|served| served.by_layer) else { return };
        let Some(piece) = served.pieces.front_mut().filter(|piece| blocks == piece.chain.names.len()) else { return };
        let verified = spans(&self.loader.cx.geometry.layout, piece.early_layers..layers, piece.from..blocks, true);
        piece.spans.extend(verified.into_iter().flat_map(|span| span.without(&skip)));
        piece.early_layers = piece.early_layers.max(layers);
        self.send_more(fetch);
        self.loader.make_round_last(load);
    }

    /// A stream of a fetch no longer reads its slots. It took `elapsed_us`, or failed.
    pub(super) fn on_sent(&mut self, id: AttemptId, span: Span, elapsed_us: Option<u64>) {
        let Some(served) = self.serving.fetches.get_mut(&id) else { return };
        let has_span = |piece: &&mut Piece| (piece.from..piece.chain.names.len()).contains(&(span.block as usize));
        if let Some(piece) = served.pieces.iter_mut().find(has_span) {
            piece.undrained -= 1;
        }
        if let Some(elapsed_us) = elapsed_us {
            let bytes = span.cells() * self.loader.cx.geometry.layout.cell_bytes() as u64;
            self.loader.cx.rates.sent(self.loader.cx.now, bytes, elapsed_us);
            self.loader.cx.paths.sent(self.loader.cx.now, served.link, bytes, elapsed_us);
            let completes = span.layer + span.layers == served.layers;
            self.serving.served_blocks += if completes { u64::from(span.blocks) } else { 0 };
        } else if !served.has_failed {
            let whole = if served.by_layer { 0 } else { span.block as usize };
            served.cut(whole, Shortfall::new(LoadEnd::TransferFailed, served.hashes.len()));
            answer(id, served, self.loader.cx.effects);
            self.give_up_fetch(id);
        }
        self.send_more(id);
    }

    /// The node on `link` wants no more of one fetch, or of any.
    pub(super) fn end(&mut self, link: LinkNo, only: Option<AttemptId>) {
        let fetches = self.serving.fetches.iter();
        let over = fetches.filter(|(id, served)| served.link == link && only.is_none_or(|only| only == **id));
        for id in Vec::from_iter(over.map(|(id, _)| *id)) {
            self.give_up_fetch(id);
            self.loader.cx.effects.push_back(NodeOutput::StopSpans(id));
            self.send_more(id);
        }
    }

    /// Gives staging blocks to the fetches in turns, and tells those who wait that this node is alive.
    pub(super) fn turn(&mut self, pending_places: &BTreeSet<BlockHash>) {
        self.resume_deferred(pending_places);
        while self.stage_piece() {}
        let is_starved = |served: &Served| {
            served.pieces.is_empty() && self.loader.cx.now.since(served.progress) > self.loader.patience_us(served.unheld.clone())
        };
        let starved = self.serving.fetches.iter().filter(|(_, served)| is_starved(served));
        for id in Vec::from_iter(starved.map(|(id, _)| *id)) {
            let served = self.serving.served(id);
            served.cut(served.unheld.start, Shortfall::new(LoadEnd::HolderBusy, served.unheld.end));
            self.send_more(id);
        }
        for (id, served) in &mut self.serving.fetches {
            if served.waits_for_blocks() && self.loader.cx.now.since(served.told) >= SILENCE_US / 4 {
                served.told = self.loader.cx.now;
                self.loader.cx.effects.push_back(NodeOutput::Send(served.link, Frame::Fetching(*id, None)));
            }
        }
    }

    /// Begins a piece for the fetch that has waited longest for one. False if none wants one, or no block is free.
    fn stage_piece(&mut self) -> bool {
        let waiting = self.serving.fetches.iter().filter(|(_, served)| served.wants_a_piece());
        let Some(fetch) = waiting.min_by_key(|(_, served)| (served.pieces.len(), served.progress)).map(|(id, _)| *id) else {
            return false;
        };
        let id = self.loader.fresh_id();
        let served = self.serving.served(fetch);
        let from = served.unheld.start;
        let wanted = Wanted::whole(served.owner, &served.hashes, served.window_from);
        let Some(chain) = self.loader.cx.batch.hold_staging(id, wanted, served.unheld.clone()) else { return false };
        self.begin_piece(fetch, Piece::new(id, chain, from));
        true
    }

    /// Sends nothing more of a fetch.
    fn give_up_fetch(&mut self, id: AttemptId) {
        let served = self.serving.served(id);
        served.unheld.start = served.unheld.end;
        served.has_failed = true;
        served.is_answered = true;
        self.drop_pieces(id, 0);
    }

    /// Sends nothing more of a fetch's pieces from position `first` on. Each is released when its streams have drained.
    fn drop_pieces(&mut self, fetch: AttemptId, first: usize) {
        let mut loads = Vec::new();
        for piece in self.serving.served(fetch).pieces.iter_mut().skip(first) {
            piece.spans.clear();
            piece.is_loading = false;
            loads.push(piece.id);
        }
        for id in loads {
            self.loader.cancel(id);
        }
    }

    /// Starts streams, releases the pieces that have been sent, and ends the fetch after the last.
    fn send_more(&mut self, id: AttemptId) {
        self.start_streams(id);
        let served = self.serving.served(id);
        if !served.is_answered && served.unheld.is_empty() && served.pieces.iter().all(|piece| !piece.is_loading) {
            served.is_answered = true;
            answer(id, served, self.loader.cx.effects);
        }
        let is_drained = |piece: &Piece| piece.undrained == 0 || planted(Bug::ServedFreedEarly);
        let is_sent = |piece: &Piece| !piece.is_loading && piece.spans.is_empty() && is_drained(piece);
        let sent = Vec::from_iter(served.pieces.iter().filter(|piece| is_sent(piece)).map(|piece| piece.id));
        served.pieces.retain(|piece| !is_sent(piece));
        if !sent.is_empty() {
            served.progress = self.loader.cx.now;
        }
        let is_over = served.is_answered && served.pieces.is_empty();
        for hold in sent {
            self.loader.cx.batch.release(hold);
            *self.loader.cx.step_due = true;
        }
        if is_over
            && let Some(mut served) = self.serving.fetches.remove(&id)
            && !served.has_failed
            && !served.is_copy
        {
            served.hashes.truncate(served.unheld.end);
            self.serving.fetched.push(served.hashes);
        }
    }

    fn start_streams(&mut self, id: AttemptId) {
        let streams_max = if self.is_transfer_sending { 1 } else { STREAMS_MAX };
        let served = self.serving.served(id);
        let mut streams: u32 = served.pieces.iter().map(|piece| piece.undrained).sum();
        for piece in &mut served.pieces {
            while streams < streams_max * self.loader.cx.paths.scale(served.link)
                && let Some(span) = piece.spans.pop_front()
            {
                let Chain { table, names, .. } = &piece.chain;
                let cells =
                    span.iter().map(|(layer, block)| (layer, block, table[block as usize], names[block as usize])).collect();
                let job =
                    SpanJob { attempt: id, link: served.link, span, generation: served.generation, priority: i32::MIN, cells };
                self.loader.cx.effects.push_back(NodeOutput::Span(job));
                piece.undrained += 1;
                streams += 1;
            }
            // The asker counts pages, so it must get none beyond a piece that may yet fall short.
            if piece.is_loading {
                return;
            }
        }
    }
}

/// Tells the asker where a fetch ends, and why there.
fn answer(id: AttemptId, served: &Served, effects: &mut VecDeque<NodeOutput>) {
    let end = served.unheld.end;
    if let Some(shortfall) = served.shortfall.filter(|_| served.wants_reports) {
        effects.push_back(NodeOutput::Send(served.link, Frame::ShortFetch(id, shortfall.report(LoadSource::Peer, end))));
    }
    effects.push_back(NodeOutput::Send(served.link, Frame::Fetching(id, Some(end as u32))));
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
    use millrace_types::layout::{KvDtype, KvParts};

    use super::*;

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
