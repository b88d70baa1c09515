//! One part of a load: the blocks that one source delivers through one gate, whole or a slice of their layers at a time.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

use super::plan::PlannedPart;
use super::{Finished, Holder, Loads, Path, Purpose, Shortfall};
use crate::ids::{AttemptId, Generation, Time};
use crate::message::{Fetch, FetchRequest, Frame, LoadEnd, ShortLoad};
use crate::node::{LinkNo, Node, NodeOutput};
use crate::planted::{TierBug, planted_tier};
use crate::tier::run::Slice;
use crate::tier::{BlockRead, Done, Medium, Read};
use crate::transfer::gate::{Gate, Standing};
use crate::transfer::{Cells, Grid, Skip};

/// The link of a gate that no stream may write through.
const NO_LINK: LinkNo = LinkNo(u64::MAX);

#[derive(Debug)]
pub(super) struct Part {
    pub load: AttemptId,
    pub path: Path,
    pub asked: Range<usize>,
    /// The end of what may still arrive.
    pub end: usize,
    /// Why that is before the end of what was asked.
    pub cut: Option<Shortfall>,
    /// Why it was ended, or lacks a page, before that.
    pub ended: Option<LoadEnd>,
    pub began: Time,
    generation: Generation,
    /// The first block whose window the gate takes.
    window_from: usize,
    /// For storage: the next block to read, and the reads in flight.
    next: usize,
    reading: usize,
    /// For storage: what is being read of each block, and the blocks that the driver has read whole.
    pub slice: Slice,
    whole: BTreeSet<usize>,
    /// For a node: who it is. Then the pages that have arrived, and when the node was last heard.
    pub holder: Option<Holder>,
    pub pages: u64,
    pub heard: Time,
    /// For a part that arrives by layer: the leading layers that are verified in all its blocks.
    pub layers: Option<u16>,
    /// For a node: whether it sends the draft head's pages too. `None` until it has said so, or said what it sends.
    pub has_head: Option<bool>,
    /// For a node: why it sends fewer blocks, and whether it has yet to write some of them.
    told: Option<Shortfall>,
    is_unwritten: bool,
    /// The gate has been asked what it holds in the end.
    pub closing: bool,
}

impl Node {
    /// With `slices`, the part arrives by layer.
    pub(super) fn begin_part(&mut self, id: AttemptId, planned: PlannedPart, slices: Option<u8>) {
        let PlannedPart { path, blocks: asked, holder } = planned;
        let gate = self.fresh_id();
        self.generation = Generation(self.generation.0.wrapping_add(1));
        let (generation, next, end) = (self.generation, asked.start, asked.end);
        let chain = &self.tiers.loads.loads[&id].chain;
        let open =
            Gate::new(self.grid(end, true), next as u32, generation, chain.table[..end].to_vec(), chain.names[..end].to_vec());
        self.effects.push_back(NodeOutput::OpenGate(gate, NO_LINK, Box::new(open.skipping(self.load_skip(id)))));
        let part = Part {
            load: id,
            path,
            asked,
            end,
            cut: None,
            ended: None,
            began: self.now,
            generation,
            window_from: self.batch.load_window_from(id),
            next,
            reading: 0,
            slice: Slice { index: 0, of: slices.unwrap_or(1) },
            whole: BTreeSet::new(),
            holder: holder.clone(),
            pages: 0,
            heard: self.now,
            layers: slices.map(|_| 0),
            has_head: None,
            told: None,
            is_unwritten: false,
            closing: false,
        };
        self.tiers.loads.parts.insert(gate, part);
        let link = match holder {
            None => return,
            Some(Holder::Linked(link)) => self.peers.by_link.contains_key(&link).then_some(Some(link)),
            Some(Holder::Unlinked(source)) => self.link_to(&source),
        };
        match link {
            Some(Some(link)) => self.send_fetch(gate, link),
            Some(None) => {}
            None => self.end_part(gate, LoadEnd::HolderLost),
        }
    }

    fn send_fetch(&mut self, gate: AttemptId, link: LinkNo) {
        let Loads { parts, loads, .. } = &mut self.tiers.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| !part.closing) else { return };
        (part.holder, part.heard) = (Some(Holder::Linked(link)), self.now);
        let chain = &loads[&part.load].chain;
        let wants_reports = loads[&part.load].purpose == Purpose::Sequence && part.path == Path::Peer;
        let mut fetch = Fetch::default();
        fetch.id = gate;
        fetch.generation = part.generation;
        fetch.owner = chain.owner;
        fetch.names = chain.names[..part.end].to_vec();
        fetch.from = part.asked.start as u32;
        fetch.shared = part.path == Path::Forwarded;
        self.effects.push_back(NodeOutput::MoveGate(gate, link));
        let mut request = FetchRequest::new(fetch);
        (request.window_from, request.by_layer) = (self.batch.load_window_from(part.load) as u32, part.layers.is_some());
        request.head = self.head;
        request.wants_reports = wants_reports;
        self.send(link, Frame::FetchRequest(request));
    }

    /// A dial has ended, with a link or without.
    pub(in crate::node) fn on_holder_dialed(&mut self, name: &str, link: Option<LinkNo>) {
        let waits = |part: &Part| matches!(&part.holder, Some(Holder::Unlinked(source)) if source.peer.name == name);
        for gate in self.tiers.loads.gates(waits) {
            match link {
                Some(link) => self.send_fetch(gate, link),
                None => self.end_part(gate, LoadEnd::HolderLost),
            }
        }
    }

    pub(in crate::node) fn on_holder_down(&mut self, link: LinkNo) {
        for gate in self.tiers.loads.gates(|part| part.is_from(link)) {
            self.end_part(gate, LoadEnd::HolderLost);
        }
    }

    /// Starts as many reads as each tier takes.
    ///
    /// They go in turns to the oldest load and to the one with the least left. So a short load passes long ones, and none starves.
    pub(super) fn read_more(&mut self) {
        let Loads { parts, loads, reads, .. } = &mut self.tiers.loads;
        for store in &mut self.tiers.stores {
            while store.may_read() {
                let path = Path::Storage(store.medium());
                let unread = parts.iter_mut().filter(|(_, part)| part.path == path && !part.closing && part.next < part.end);
                let order = |part: &Part| match loads[&part.load].purpose {
                    purpose if *reads % 2 == 1 => (part.unread_blocks() + purpose.later_blocks()) as u64,
                    Purpose::Serve(piece) => piece.asked.0,
                    _ => loads[&part.load].began.0,
                };
                let Some((gate, part)) = unread.min_by_key(|(_, part)| order(part)) else { break };
                let chain = &loads[&part.load].chain;
                let read = BlockRead {
                    owner: chain.owner,
                    chain: &chain.names,
                    block: part.next,
                    gate: *gate,
                    generation: part.generation,
                    needs_window: part.next >= part.window_from,
                    slice: part.slice,
                };
                store.read(self.now, read);
                *reads += 1;
                part.next += 1;
                part.reading += 1;
                part.skip_to_unread();
            }
        }
        self.drain_stores();
    }

    /// The result of a read or a probe.
    pub(in crate::node) fn on_read(&mut self, done: Done) {
        match done {
            Done::Probed(id, blocks) => self.on_probed(id, blocks as usize),
            Done::Read(_, gate, block, read) if self.tiers.loads.has_gate(gate) => self.on_block_read(gate, block as usize, &read),
            _ => {}
        }
        self.read_more();
    }

    fn on_block_read(&mut self, gate: AttemptId, block: usize, read: &Read) {
        let group_blocks = self.tiers.store(Medium::Shared).map_or(1, |shared| shared.group_blocks());
        let part = self.tiers.loads.parts.get_mut(&gate).expect("the gate is open");
        part.reading -= 1;
        if !read.is_intact() && block < part.end {
            part.end = block;
            part.cut = Some(part.shortfall_of_read(block, read, group_blocks));
        } else if *read == Read::WindowLost {
            part.ended.get_or_insert(LoadEnd::Damaged);
        }
        if let Read::Part(slice) = read {
            part.pages += slice.pages(self.layout.layers).len() as u64;
        } else if part.slice != Slice::WHOLE && part.whole.insert(block) {
            part.pages += u64::from(self.layout.layers);
        }
        part.skip_to_unread();
        self.settle(gate);
        self.look_for_layers(gate);
    }

    /// A holder is still working on a fetch, or says up to which block it sends.
    pub(in crate::node) fn on_fetching(&mut self, link: LinkNo, gate: AttemptId, end: Option<u32>) {
        let Loads { parts, loads, .. } = &mut self.tiers.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| part.is_from(link)) else { return };
        part.heard = self.now;
        let Some(end) = end else {
            if let Some(load) = loads.get_mut(&part.load) {
                load.extend(self.now);
            }
            return;
        };
        part.has_head.get_or_insert(false);
        if (end as usize) < part.end {
            part.end = part.asked.start.max(end as usize);
            part.cut = Some(part.told.unwrap_or(Shortfall::new(LoadEnd::Unexplained, part.asked.end)));
        }
        self.settle(gate);
    }

    /// A holder says why it sends fewer blocks, or with no blocks that it may have more than the KV index lists.
    pub(in crate::node) fn on_short_fetch(&mut self, link: LinkNo, gate: AttemptId, short: &ShortLoad) {
        let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| part.is_from(link)) else { return };
        if short.blocks == 0 {
            let id = part.load;
            // A load has one window, which must stay at the end of the listed blocks.
            if self.batch.pool().windows().is_none() {
                self.tiers.loads.load(id).sources.look_behind_listed();
            }
            return;
        }
        part.told = Some(Shortfall::of(short));
        let is_shorter = self.batch.pool().windows().is_some() && short.end() == LoadEnd::Evicted && !short.is_gap;
        if let Some(load) = self.tiers.loads.loads.get_mut(&part.load).filter(|_| is_shorter) {
            load.sources.shorter_fetch = Some(short.first_block as usize);
        }
        if short.end() == LoadEnd::TransferFailed {
            self.end_part(gate, LoadEnd::TransferFailed);
        }
    }

    /// A holder has not written some blocks of a fetch.
    pub(in crate::node) fn on_unwritten(&mut self, link: LinkNo, gate: AttemptId) {
        if let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| part.is_from(link)) {
            part.is_unwritten = true;
        }
    }

    /// A stream has written through a part's gate.
    pub(in crate::node) fn on_fetched_pages(&mut self, gate: AttemptId, standing: &Standing) {
        let Some(part) = self.tiers.loads.parts.get_mut(&gate) else { return };
        (part.heard, part.pages) = (self.now, standing.cells);
        if let Some(load) = self.tiers.loads.loads.get_mut(&part.load) {
            load.heard = self.now;
        }
        if standing.fault.is_some() {
            self.end_part(gate, LoadEnd::TransferFailed)
        } else {
            self.settle(gate)
        }
        self.look_for_layers(gate);
    }

    fn look_for_layers(&mut self, gate: AttemptId) {
        let part = &self.tiers.loads.parts[&gate];
        let may_have_a_layer_more = |layers: u16| {
            // Reads count the pages that a bare record lacks too, and streams do not.
            let skip = if part.holder.is_some() { self.load_skip(part.load) } else { Skip::default() };
            let grid = Grid { layers: layers + 1, ..self.grid(part.end, false) };
            part.pages >= skip.moved(grid, part.asked.start as u32)
        };
        if !part.closing && part.layers.is_some_and(may_have_a_layer_more) {
            self.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    /// What a part's gate holds.
    pub(in crate::node) fn on_part_stands(&mut self, gate: AttemptId, stands: &Cells) {
        let skip = self.load_skip(self.tiers.loads.parts[&gate].load);
        if let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| !part.closing) {
            let blocks = |layer: u16| skip.first_block(layer).max(part.asked.start as u32)..part.end as u32;
            let whole = |layer: &u16| blocks(*layer).all(|block| stands.has(*layer, block));
            part.layers = part.layers.map(|known| known + (known..self.layout.layers).take_while(whole).count() as u16);
            let id = part.load;
            if let Some((blocks, layers @ 1..)) = self.tiers.loads.verified(id, self.layout.layers)
                && let Purpose::Serve(piece) = self.tiers.loads.loads[&id].purpose
                && self.send_layers(piece.fetch, blocks, layers, &skip)
            {
                self.tiers.loads.load(id).overlapped = true;
            }
            return;
        }
        let Some(part) = self.close_part(gate) else { return };
        let layers = if planted_tier(TierBug::HalfBlockLoaded) { 1 } else { self.layout.layers };
        let head = self.layout.layers..self.grid(0, true).layers;
        let whole = |&block: &usize| (0..layers).all(|layer| stands.has(layer, block as u32) || skip.has(layer, block as u32));
        let reached = part.asked.start + part.asked.clone().take_while(whole).count();
        let Some(load) = self.tiers.loads.loads.get(&part.load) else { return };
        let lacks_head = |block: &usize| !head.clone().all(|layer| stands.has(layer, *block as u32));
        let headless: Vec<_> = (part.asked.start..reached).filter(lacks_head).map(|block| load.chain.table[block]).collect();
        let shortfall = self.shortfall_of(&part, reached);
        let finished = Finished {
            path: part.path,
            asked: part.asked.clone(),
            reached,
            shortfall,
            may_pass: shortfall.is_some_and(|shortfall| part.may_pass(self.now, reached, shortfall.reason)),
            unwritten_at: part.link().filter(|_| part.is_unwritten),
        };
        let load = self.tiers.loads.load(part.load);
        load.finished.push(finished);
        if part.path == Path::Peer && reached > part.asked.start {
            load.sources.fetched_from = part.link();
        }
        self.clear_head(headless.into_iter());
        if self.tiers.loads.parts.values().all(|other| other.load != part.load) {
            self.end_round(part.load);
        }
    }

    /// Finishes a part of which nothing more will arrive.
    fn settle(&mut self, gate: AttemptId) {
        let part = &self.tiers.loads.parts[&gate];
        let complete = match part.path {
            Path::Storage(_) => part.next >= part.end && part.reading == 0,
            _ => {
                part.pages
                    >= self.load_skip(part.load).moved(self.grid(part.end, part.has_head != Some(false)), part.asked.start as u32)
            }
        };
        if complete {
            self.finish_part(gate);
        }
    }

    /// Gives up what has not arrived of a part.
    pub(super) fn end_part(&mut self, gate: AttemptId, reason: LoadEnd) {
        if let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| !part.closing) {
            part.ended = Some(reason);
        }
        self.finish_part(gate);
    }

    fn finish_part(&mut self, gate: AttemptId) {
        if let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| !part.closing) {
            part.closing = true;
            self.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    pub(super) fn close_part(&mut self, gate: AttemptId) -> Option<Part> {
        let part = self.tiers.loads.parts.remove(&gate)?;
        self.effects.push_back(NodeOutput::CloseGate(gate));
        if let Some(Holder::Linked(link)) = part.holder {
            self.effects.push_back(NodeOutput::Send(link, Frame::FetchEnd(gate)));
        }
        Some(part)
    }
}

impl Part {
    /// Moves `next` past blocks that are whole, and from the end of a slice to the start of the next.
    fn skip_to_unread(&mut self) {
        loop {
            while self.whole.contains(&self.next) {
                self.next += 1;
            }
            if self.next < self.end || self.slice.is_last() {
                return;
            }
            (self.slice.index, self.next) = (self.slice.index + 1, self.asked.start);
        }
    }

    /// What storage still has to deliver, in blocks.
    pub(super) fn unread_blocks(&self) -> usize {
        let later =
            usize::from(self.slice.of - 1 - self.slice.index) * (self.end - self.asked.start).saturating_sub(self.whole.len());
        (self.end.saturating_sub(self.next) + self.reading + later).div_ceil(self.slice.of.into())
    }

    pub(super) fn is_from(&self, link: LinkNo) -> bool {
        self.link() == Some(link)
    }

    /// The link on which it has been asked for.
    pub(super) const fn link(&self) -> Option<LinkNo> {
        if let Some(Holder::Linked(link)) = self.holder { Some(link) } else { None }
    }
}
