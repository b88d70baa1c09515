//! The end of a load, as a value for whoever waits for it.

use alloc::boxed::Box;

use millrace_types::ids::AttemptId;
use millrace_types::ids::LinkNo;
use millrace_types::message::{Frame, LoadEnd};

use super::plan::Plan;
use super::{Load, Loader, Purpose, Shortfall};
use crate::batch::AfterLoad;
use crate::tier::Medium;

/// A load that has ended, by its [`Purpose`]. `blocks` are the leading blocks that are in place.
#[derive(Debug)]
#[must_use = "whoever waits for the load holds blocks until it is told"]
pub(in crate::node) enum Ended {
    Sequence(Box<EndedSequence>),
    Piece(EndedPiece),
    Offer { id: AttemptId, link: LinkNo, blocks: usize },
    Precopy { id: AttemptId, blocks: usize },
    Transfer { id: AttemptId },
    Copy { id: AttemptId },
}

/// The scheduler has not heard of this end yet. [`Loader::resume_sequence`] tells it.
#[derive(Debug)]
pub(in crate::node) struct EndedSequence {
    pub attempt: AttemptId,
    pub blocks: usize,
    /// The link of the holder, if that has delivered blocks.
    pub fetched_from: Option<LinkNo>,
    /// Why the attempt goes back to its gateway, if it does.
    pub returned: Option<LoadEnd>,
    pub(super) after: AfterLoad,
    load: Load,
}

#[derive(Debug)]
pub(in crate::node) struct EndedPiece {
    pub fetch: AttemptId,
    pub id: AttemptId,
    pub blocks: usize,
    /// Why no more blocks are in place.
    pub shortfall: Option<Shortfall>,
}

impl Loader<'_> {
    /// Ends a load, unless the step beside it has to end first. `plan` is the last one, of which no part is begun.
    pub(super) fn finish(&mut self, id: AttemptId, plan: Plan) -> Option<Ended> {
        let load = &self.loads.loads[&id];
        let shortfalls = self.shortfalls(load, plan);
        let step_goes_on = self.overlap_holds(id, load.have) && shortfalls.iter().all(|(_, shortfall)| !shortfall.is_gap);
        let gives_blocks_back = load.has_lost_slots || !step_goes_on && self.cx.geometry.windows.is_some();
        if self.loads.has_step_beside(id) && gives_blocks_back {
            // The sequence will give back the blocks and the windows that the step writes.
            self.wait_for_step(id);
            return None;
        }

        let load = self.loads.loads.remove(&id).expect("it is finished once");
        let blocks = load.have;
        *self.cx.step_due = true;
        // The scheduler caches a sequence's blocks itself, and the pool caches only whole prefixes.
        if load.purpose != Purpose::Sequence && load.purpose.first_block() <= load.chain.cached {
            self.cx.batch.publish_held(&load.chain, blocks);
        }

        Some(match load.purpose {
            Purpose::Sequence => Ended::Sequence(Box::new(EndedSequence {
                attempt: id,
                blocks,
                fetched_from: load.sources.fetched_from,
                returned: self.reason_to_return(&load, &shortfalls).filter(|_| !load.has_lost_slots),
                after: self.report_load(id, &load, &shortfalls),
                load,
            })),
            Purpose::Serve(piece) => {
                let shortfall = shortfalls.first().map(|(_, first)| *first);
                Ended::Piece(EndedPiece { fetch: piece.fetch, id, blocks, shortfall })
            }
            Purpose::Offer(link) => Ended::Offer { id, link, blocks },
            Purpose::Precopy => Ended::Precopy { id, blocks },
            Purpose::Transfer => Ended::Transfer { id },
            Purpose::Copy => Ended::Copy { id },
        })
    }

    /// Tells holders which of their unwritten blocks this node has cached and will write, so that they need not.
    pub(in crate::node) fn promise_writes(&mut self, ended: &EndedSequence) {
        let chain = &ended.load.chain;
        if !self.stores.store(Medium::Disk).is_some_and(|disk| disk.will_write(chain.owner, chain.names.len())) {
            return;
        }

        // A holder gives up blocks only from the end of its chain.
        for (link, blocks) in ended.load.unwritten.iter().rev() {
            if let Some(last) = chain.names[blocks.clone()].last().filter(|last| self.cx.batch.resident(last).is_some()) {
                self.cx.send(*link, Frame::WillWrite(*last, blocks.len() as u32));
            }
        }
    }
}
