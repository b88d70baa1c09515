//! One part of a load: the blocks that one source delivers through one gate, whole or a slice of their layers at a time.
//!
//! This is what all parts do. A part from storage is driven by [`reading`](super::reading), and one from a peer by
//! [`fetching`](super::fetching).

use alloc::boxed::Box;
use alloc::vec::Vec;
use core::ops::Range;

use millrace_types::ids::LinkNo;
use millrace_types::ids::{AttemptId, Generation};
use millrace_types::message::{Frame, LoadEnd};
use millrace_types::planted::{Bug, planted};
use millrace_types::transfer::{Grid, Skip};

use super::ends::Outlook;
use super::fetching::Fetching;
use super::plan::{PlannedPart, PlannedSource};
use super::reading::Reading;
use super::{Ended, Finished, Loader, Path, Purpose, Shortfall};
use crate::node::NodeOutput;
use crate::transfer::Cells;
use crate::transfer::gate::Gate;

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

/// Leading layers of a load for another node's fetch, which are verified in its first `blocks` blocks and can be sent.
#[derive(Clone, Copy, Debug)]
pub(in crate::node) struct VerifiedLayers {
    pub fetch: AttemptId,
    pub load: AttemptId,
    pub blocks: usize,
    pub layers: u16,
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

impl Loader<'_> {
    /// With `slices`, the part arrives by layer.
    pub(super) fn begin_part(&mut self, id: AttemptId, planned: PlannedPart, slices: Option<u8>) {
        let asked = planned.blocks;
        let end = asked.end;
        let gate = self.fresh_id();
        *self.cx.generation = Generation(self.cx.generation.0.wrapping_add(1));
        let chain = &self.loads.loads[&id].chain;
        let table = chain.table[..end].to_vec();
        let open = Gate::new(
            self.cx.geometry.grid(end, true),
            asked.start as u32,
            *self.cx.generation,
            table,
            chain.names[..end].to_vec(),
        );
        self.cx.effects.push_back(NodeOutput::OpenGate(gate, NO_LINK, Box::new(open.skipping(self.load_skip(id)))));
        let source = match planned.source {
            PlannedSource::Storage(medium) => {
                PartSource::Storage(Reading::new(medium, &asked, self.cx.batch.load_window_from(id), slices.unwrap_or(1)))
            }
            PlannedSource::Peer { holder, is_forwarded } => {
                let compute_us = self.recompute_us(&self.loads.loads[&id], asked.clone());
                if !is_forwarded {
                    self.loads.load(id).sources.outage.weigh(compute_us);
                }
                PartSource::Peer(Fetching::new(self.cx.now, holder, is_forwarded, compute_us))
            }
        };
        let layers = slices.map(|_| 0);
        let part = Part { load: id, source, state: PartState::Open, generation: *self.cx.generation, asked, end, pages: 0, layers };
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
            self.cx.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    fn look_for_layers(&mut self, gate: AttemptId) {
        let part = &self.loads.parts[&gate];
        let may_have_a_layer_more = |layers: u16| {
            // Reads count the pages that a bare record lacks too, and streams do not.
            let skip = if part.fetching().is_some() { self.load_skip(part.load) } else { Skip::default() };
            let grid = Grid { layers: layers + 1, ..self.cx.geometry.grid(part.end, false) };
            part.pages >= skip.moved(grid, part.asked.start as u32)
        };
        if part.is_open() && part.layers.is_some_and(may_have_a_layer_more) {
            self.cx.effects.push_back(NodeOutput::ReadGate(gate));
        }
    }

    /// Takes what the gate of an open part holds. Returns the layers that are verified, if another node waits for them.
    pub(in crate::node) fn count_layers(&mut self, gate: AttemptId, stands: &Cells) -> Option<VerifiedLayers> {
        self.note_pages(gate, stands.count());
        let id = self.loads.parts[&gate].load;
        let skip = self.load_skip(id);
        let part = self.loads.part(gate);
        let blocks = |layer: u16| skip.first_block(layer).max(part.asked.start as u32)..part.end as u32;
        let is_whole = |layer: &u16| blocks(*layer).all(|block| stands.has(*layer, block));
        part.layers = part.layers.map(|known| known + (known..self.cx.geometry.layout.layers).take_while(is_whole).count() as u16);

        let Purpose::Serve(piece) = self.loads.loads.get(&id)?.purpose else { return None };
        let (blocks, layers) = self.loads.verified(id, self.cx.geometry.layout.layers)?;
        (layers > 0).then_some(VerifiedLayers { fetch: piece.fetch, load: id, blocks, layers })
    }

    /// Takes what the gate of a part holds in the end. Closes it, and gives its load the whole blocks behind it.
    pub(in crate::node) fn finish_part(&mut self, gate: AttemptId, stands: &Cells) -> Option<Ended> {
        let part = self.close_part(gate)?;
        let skip = self.load_skip(part.load);
        let layers = if planted(Bug::HalfBlockLoaded) { 1 } else { self.cx.geometry.layout.layers };
        let is_whole = |&block: &usize| (0..layers).all(|layer| stands.has(layer, block as u32) || skip.has(layer, block as u32));
        let reached = part.asked.start + part.asked.clone().take_while(is_whole).count();

        let load = self.loads.loads.get(&part.load)?;
        let head = self.cx.geometry.layout.layers..self.cx.geometry.grid(0, true).layers;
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
        let has_lost_slots = self.loads.direct.may_write_from(gate, reached);
        let load = self.loads.load(part.load);
        load.has_lost_slots |= has_lost_slots;
        load.finished.push(finished);
        if part.path() == Path::Peer && reached > part.asked.start {
            load.sources.fetched_from = part.link();
        }
        self.cx.effects.extend(self.cx.geometry.clear_head(headless.into_iter()));

        let is_round_over = self.loads.parts.values().all(|other| other.load != part.load);
        if is_round_over { self.end_round(part.load) } else { None }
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
        self.cx.effects.push_back(NodeOutput::CloseGate(gate));
        if let Some(link) = part.link() {
            self.cx.send(link, Frame::FetchEnd(gate));
        }
        Some(part)
    }
}
