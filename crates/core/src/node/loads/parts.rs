//! One part of a load: the blocks that one source delivers through one gate, whole or a slice of their layers at a time.
//!
//! This is what all parts do. A part from storage is driven by [`reading`](super::reading), and one from a peer by
//! [`fetching`](super::fetching).

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;

use super::ends::Outlook;
use super::fetching::Fetching;
use super::plan::{PlannedPart, PlannedSource};
use super::reading::Reading;
use super::{Finished, Path, Phase, Purpose, Shortfall};
use crate::ids::{AttemptId, Generation};
use crate::message::{Frame, LoadEnd};
use crate::node::{LinkNo, Node, NodeOutput};
use crate::planted::{TierBug, planted_tier};
use crate::transfer::gate::Gate;
use crate::transfer::{Cells, Grid, Skip};

/// The link of a gate that no stream may write through.
const NO_LINK: LinkNo = LinkNo(u64::MAX);

#[derive(Debug)]
pub(super) struct Part {
    pub load: AttemptId,
    pub source: PartSource,
    pub state: PartState,
    pub generation: Generation,
    pub asked: Range<usize>,
    /// The end of the blocks that may still arrive.
    pub end: usize,
    /// The pages that have arrived.
    pub pages: u64,
    /// For a part that arrives by layer: the leading layers that are verified in all its blocks.
    pub layers: Option<u16>,
}

#[derive(Debug)]
pub(super) enum PartSource {
    Storage(Reading),
    Peer(Fetching),
}

/// A part that is no longer open has asked its gate what it holds in the end.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum PartState {
    Open,
    /// The source has delivered all that it will.
    Delivered,
    /// This node has stopped waiting for the source.
    GivenUp(LoadEnd),
}

impl Part {
    pub(super) const fn path(&self) -> Path {
        match &self.source {
            PartSource::Storage(reading) => Path::Storage(reading.medium),
            PartSource::Peer(fetching) => fetching.path(),
        }
    }

    pub(super) const fn is_open(&self) -> bool {
        matches!(self.state, PartState::Open)
    }

    pub(super) const fn fetching(&self) -> Option<&Fetching> {
        if let PartSource::Peer(fetching) = &self.source { Some(fetching) } else { None }
    }

    /// The link on which a peer has been asked for the part.
    pub(super) fn link(&self) -> Option<LinkNo> {
        self.fetching()?.link()
    }
}

impl Node {
    /// With `slices`, the part arrives by layer.
    pub(super) fn begin_part(&mut self, id: AttemptId, planned: PlannedPart, slices: Option<u8>) {
        let asked = planned.blocks;
        let end = asked.end;
        let gate = self.fresh_id();
        self.generation = Generation(self.generation.0.wrapping_add(1));
        let chain = &self.loads.loads[&id].chain;
        let table = chain.table[..end].to_vec();
        let open =
            Gate::new(self.geometry.grid(end, true), asked.start as u32, self.generation, table, chain.names[..end].to_vec());
        self.effects.push_back(NodeOutput::OpenGate(gate, NO_LINK, Box::new(open.skipping(self.load_skip(id)))));
        let source = match planned.source {
            PlannedSource::Storage(medium) => {
                PartSource::Storage(Reading::new(medium, &asked, self.batch.load_window_from(id), slices.unwrap_or(1)))
            }
            PlannedSource::Peer { holder, is_forwarded } => {
                let compute_us = self.recompute_us(&self.loads.loads[&id], asked.clone());
                if !is_forwarded {
                    self.loads.load(id).sources.outage.weigh(compute_us);
                }
                PartSource::Peer(Fetching::new(self.now, holder, is_forwarded, compute_us))
            }
        };
        let layers = slices.map(|_| 0);
        let part = Part { load: id, source, state: PartState::Open, generation: self.generation, asked, end, pages: 0, layers };
        self.loads.parts.insert(gate, part);
        self.reach_holder(gate);
    }

    /// More of a part has arrived.
    pub(super) fn on_progress(&mut self, gate: AttemptId) {
        self.settle(gate);
        self.look_for_layers(gate);
    }

    /// Ends a part of which nothing more will arrive.
    pub(super) fn settle(&mut self, gate: AttemptId) {
        let part = &self.loads.parts[&gate];
        let is_complete = match &part.source {
            PartSource::Storage(reading) => reading.is_complete(part.end),
            PartSource::Peer(fetching) => self.missing_pages(part, fetching) == 0,
        };
        if is_complete {
            self.end_part(gate, PartState::Delivered);
        }
    }

    /// Gives up what has not arrived of a part.
    pub(super) fn give_up_part(&mut self, gate: AttemptId, reason: LoadEnd) {
        self.end_part(gate, PartState::GivenUp(reason));
    }

    /// Only a part's first end counts.
    fn end_part(&mut self, gate: AttemptId, state: PartState) {
        if let Some(part) = self.loads.parts.get_mut(&gate).filter(|part| part.is_open()) {
            part.state = state;
            self.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    fn look_for_layers(&mut self, gate: AttemptId) {
        let part = &self.loads.parts[&gate];
        let may_have_a_layer_more = |layers: u16| {
            // Reads count the pages that a bare record lacks too, and streams do not.
            let skip = if part.fetching().is_some() { self.load_skip(part.load) } else { Skip::default() };
            let grid = Grid { layers: layers + 1, ..self.geometry.grid(part.end, false) };
            part.pages >= skip.moved(grid, part.asked.start as u32)
        };
        if part.is_open() && part.layers.is_some_and(may_have_a_layer_more) {
            self.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    /// What a part's gate holds.
    pub(in crate::node) fn on_part_stands(&mut self, gate: AttemptId, stands: &Cells) {
        if self.loads.parts[&gate].is_open() {
            self.note_pages(gate, stands.count());
            self.count_layers(gate, stands);
        } else {
            self.finish_part(gate, stands);
        }
    }

    /// Notes the layers of an open part that are verified, and passes them on if another node waits for them.
    fn count_layers(&mut self, gate: AttemptId, stands: &Cells) {
        let id = self.loads.parts[&gate].load;
        let skip = self.load_skip(id);
        let part = self.loads.part(gate);
        let blocks = |layer: u16| skip.first_block(layer).max(part.asked.start as u32)..part.end as u32;
        let is_whole = |layer: &u16| blocks(*layer).all(|block| stands.has(*layer, block));
        part.layers = part.layers.map(|known| known + (known..self.geometry.layout.layers).take_while(is_whole).count() as u16);
        if let Some((blocks, layers @ 1..)) = self.loads.verified(id, self.geometry.layout.layers)
            && let Purpose::Serve(piece) = self.loads.loads[&id].purpose
            && self.send_layers(piece.fetch, blocks, layers, &skip)
        {
            self.loads.load(id).phase = Phase::LastRound;
        }
    }

    /// Closes a part's gate, and gives its load the whole blocks behind it.
    fn finish_part(&mut self, gate: AttemptId, stands: &Cells) {
        let Some(part) = self.close_part(gate) else { return };
        let skip = self.load_skip(part.load);
        let layers = if planted_tier(TierBug::HalfBlockLoaded) { 1 } else { self.geometry.layout.layers };
        let is_whole = |&block: &usize| (0..layers).all(|layer| stands.has(layer, block as u32) || skip.has(layer, block as u32));
        let reached = part.asked.start + part.asked.clone().take_while(is_whole).count();
        let Some(load) = self.loads.loads.get(&part.load) else { return };
        let head = self.geometry.layout.layers..self.geometry.grid(0, true).layers;
        let lacks_head = |block: &usize| !head.clone().all(|layer| stands.has(layer, *block as u32));
        let headless: Vec<_> = (part.asked.start..reached).filter(lacks_head).map(|block| load.chain.table[block]).collect();
        let shortfall = self.shortfall_of(&part, reached);
        self.note_outage(&part);
        let finished = Finished {
            path: part.path(),
            asked: part.asked.clone(),
            reached,
            shortfall,
            outlook: shortfall.map_or(Outlook::Passing, |shortfall| self.outlook(&part, reached, shortfall.reason)),
            unwritten_at: part.fetching().filter(|fetching| fetching.is_unwritten).and_then(Fetching::link),
        };
        let load = self.loads.load(part.load);
        load.finished.push(finished);
        if part.path() == Path::Peer && reached > part.asked.start {
            load.sources.fetched_from = part.link();
        }
        self.effects.extend(self.geometry.clear_head(headless.into_iter()));
        if self.loads.parts.values().all(|other| other.load != part.load) {
            self.end_round(part.load);
        }
    }

    /// Why a part has ended with the blocks before `reached`; `None` if those are all.
    fn shortfall_of(&self, part: &Part, reached: usize) -> Option<Shortfall> {
        if reached == part.asked.end {
            return None;
        }
        Some(match &part.source {
            PartSource::Storage(reading) => self.shortfall_of_reads(part, reading, reached),
            PartSource::Peer(fetching) => self.shortfall_of_fetch(part, fetching, reached),
        })
    }

    pub(super) fn close_part(&mut self, gate: AttemptId) -> Option<Part> {
        let part = self.loads.parts.remove(&gate)?;
        self.effects.push_back(NodeOutput::CloseGate(gate));
        if let Some(link) = part.link() {
            self.send(link, Frame::FetchEnd(gate));
        }
        Some(part)
    }
}
