//! One part of a load: the blocks that one source delivers through one gate, whole or a slice of their layers at a time.

use alloc::boxed::Box;
use alloc::collections::BTreeSet;
use alloc::vec::Vec;
use core::ops::Range;

use super::{Holder, Loads, Path};
use crate::ids::{AttemptId, Generation, Time};
use crate::message::{Fetch, FetchRequest, Frame};
use crate::node::{LinkNo, Node, NodeOutput};
use crate::planted::{TierBug, planted_tier};
use crate::tier::run::Slice;
use crate::tier::{Done, Job, Key, Read};
use crate::transfer::Cells;
use crate::transfer::gate::{Gate, Standing};

/// The link of a gate that no stream may write through.
const NO_LINK: LinkNo = LinkNo(u64::MAX);

#[derive(Debug)]
pub(super) struct Part {
    pub load: AttemptId,
    pub path: Path,
    pub asked: Range<usize>,
    /// The end of what may still arrive.
    pub end: usize,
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
    /// The gate has been asked what it holds in the end.
    closing: bool,
}

impl Node {
    /// With `slices`, the part arrives by layer.
    pub(super) fn begin_part(
        &mut self,
        id: AttemptId,
        (path, slices): (Path, Option<u8>),
        asked: Range<usize>,
        holder: Option<Holder>,
    ) {
        let gate = self.fresh_id();
        self.generation = Generation(self.generation.0.wrapping_add(1));
        let (generation, next, end) = (self.generation, asked.start, asked.end);
        let chain = &self.tiers.loads.loads[&id].chain;
        let open =
            Gate::new(self.grid(end, true), next as u32, generation, chain.table[..end].to_vec(), chain.names[..end].to_vec());
        self.effects.push_back(NodeOutput::OpenGate(gate, NO_LINK, Box::new(open.skipping(self.load_skip(id)))));
        let (heard, layers, closing, reading, pages, has_head) = (self.now, slices.map(|_| 0), false, 0, 0, None);
        let part = Part {
            load: id,
            path,
            asked,
            end,
            generation,
            window_from: self.batch.load_window_from(id),
            next,
            reading,
            slice: Slice { index: 0, of: slices.unwrap_or(1) },
            whole: BTreeSet::new(),
            holder: holder.clone(),
            pages,
            heard,
            layers,
            has_head,
            closing,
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
            None => self.finish_part(gate),
        }
    }

    fn send_fetch(&mut self, gate: AttemptId, link: LinkNo) {
        let Loads { parts, loads, .. } = &mut self.tiers.loads;
        let Some(part) = parts.get_mut(&gate).filter(|part| !part.closing) else { return };
        (part.holder, part.heard) = (Some(Holder::Linked(link)), self.now);
        let chain = &loads[&part.load].chain;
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
        self.send(link, Frame::FetchRequest(request));
    }

    /// A dial has ended, with a link or without.
    pub(in crate::node) fn on_holder_dialed(&mut self, name: &str, link: Option<LinkNo>) {
        let waits = |part: &Part| matches!(&part.holder, Some(Holder::Unlinked(source)) if source.peer.name == name);
        for gate in self.tiers.loads.gates(waits) {
            match link {
                Some(link) => self.send_fetch(gate, link),
                None => self.finish_part(gate),
            }
        }
    }

    pub(in crate::node) fn on_holder_down(&mut self, link: LinkNo) {
        let lost = self.tiers.loads.gates(|part| part.is_from(link));
        lost.into_iter().for_each(|gate| self.finish_part(gate));
    }

    /// Starts as many reads as each tier takes, for the oldest part first.
    pub(super) fn read_more(&mut self) {
        let Loads { parts, loads, .. } = &mut self.tiers.loads;
        for (gate, part) in parts.iter_mut().filter(|(_, part)| !part.closing) {
            let Some(store) = self.tiers.stores.iter_mut().find(|store| part.path == Path::Storage(store.medium())) else {
                continue;
            };
            let chain = &loads[&part.load].chain;
            while part.next < part.end && store.may_read() {
                let key = Key::of(chain.owner, &chain.names, part.next);
                let job = Job::Read { key, gate: *gate, generation: part.generation, block: part.next as u32 };
                store.read_record(self.now, job, &chain.names, part.next >= part.window_from, part.slice);
                (part.next, part.reading) = (part.next + 1, part.reading + 1);
                part.skip_to_unread();
            }
        }
        self.drain_stores();
    }

    /// The result of a read or a probe.
    pub(in crate::node) fn on_read(&mut self, done: Done) {
        match done {
            Done::Probed(id, blocks) => self.on_probed(id, blocks as usize),
            Done::Read(_, gate, block, read) => {
                if let Some(part) = self.tiers.loads.parts.get_mut(&gate) {
                    part.reading -= 1;
                    part.end = if read.is_intact() { part.end } else { part.end.min(block as usize) };
                    if let Read::Part(slice) = read {
                        part.pages += slice.pages(self.layout.layers).len() as u64;
                    } else if part.slice != Slice::WHOLE && part.whole.insert(block as usize) {
                        part.pages += u64::from(self.layout.layers);
                    }
                    part.skip_to_unread();
                    self.settle(gate);
                    self.look_for_layers(gate);
                }
            }
            _ => {}
        }
        self.read_more();
    }

    /// A holder is still working on a fetch, or says up to which block it sends.
    pub(in crate::node) fn on_fetching(&mut self, link: LinkNo, gate: AttemptId, end: Option<u32>) {
        let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| part.is_from(link)) else { return };
        (part.heard, part.has_head) = (self.now, part.has_head.or(end.map(|_| false)));
        part.end = end.map_or(part.end, |end| part.end.min(end as usize).max(part.asked.start));
        self.settle(gate);
    }

    /// A stream has written through a part's gate.
    pub(in crate::node) fn on_fetched_pages(&mut self, gate: AttemptId, standing: &Standing) {
        let Some(part) = self.tiers.loads.parts.get_mut(&gate) else { return };
        (part.heard, part.pages) = (self.now, standing.cells);
        if standing.fault.is_some() {
            self.finish_part(gate)
        } else {
            self.settle(gate)
        }
        self.look_for_layers(gate);
    }

    fn look_for_layers(&mut self, gate: AttemptId) {
        let part = &self.tiers.loads.parts[&gate];
        let may_have_a_layer_more = |layers: u16| part.pages >= (u64::from(layers) + 1) * (part.end - part.asked.start) as u64;
        if !part.closing && part.layers.is_some_and(may_have_a_layer_more) {
            self.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    /// What a part's gate holds.
    pub(in crate::node) fn on_part_stands(&mut self, gate: AttemptId, stands: &Cells) {
        if let Some(part) = self.tiers.loads.parts.get_mut(&gate).filter(|part| !part.closing) {
            let whole = |layer: &u16| (part.asked.start..part.end).all(|block| stands.has(*layer, block as u32));
            part.layers = part.layers.map(|known| known + (known..self.layout.layers).take_while(whole).count() as u16);
            let id = part.load;
            if let Some((blocks, layers @ 1..)) = self.tiers.loads.verified(id, self.layout.layers)
                && self.send_layers(id, blocks, layers)
            {
                // Another round would write what streams read.
                self.tiers.loads.loads.entry(id).and_modify(|load| load.overlapped = true);
            }
            return;
        }
        let Some(part) = self.close_part(gate) else { return };
        let layers = if planted_tier(TierBug::HalfBlockLoaded) { 1 } else { self.layout.layers };
        let (skip, head) = (self.load_skip(part.load), self.layout.layers..self.grid(0, true).layers);
        let whole = |&block: &usize| (0..layers).all(|layer| stands.has(layer, block as u32) || skip.has(layer, block as u32));
        let reached = part.asked.start + part.asked.clone().take_while(whole).count();
        let Some(load) = self.tiers.loads.loads.get_mut(&part.load) else { return };
        let lacks_head = |block: &usize| !head.clone().all(|layer| stands.has(layer, *block as u32));
        let headless: Vec<_> = (part.asked.start..reached).filter(lacks_head).map(|block| load.chain.table[block]).collect();
        load.finished.push((part.path, part.asked, reached));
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

    pub(super) fn finish_part(&mut self, gate: AttemptId) {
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
        matches!(self.holder, Some(Holder::Linked(own)) if own == link)
    }
}
