//! Passes that no rank waits for, for async scheduling with tensor parallelism.
//!
//! Every rank launches a pass as a single GPU does ([`Launcher`]). Two passes write the same pages of the host, so rank 0 cannot lock them
//! when it sends the second. It locks them for each pass's mirror instead, and tells the ranks when to start that and when to wait for
//! it. These messages travel while the devices compute the next pass.

use millrace_types::device::Prefetch;
use millrace_types::engine::EngineError;

use super::Leader;
use crate::ModelError;
use crate::backend::{Launcher, Row, Tokens};
use crate::ranks::ledger::{self, DONE};
use crate::ranks::message::{Message, Pass};
use crate::ranks::pages::Span;
use crate::sampler::Output;

#[derive(Default)]
pub(super) struct Launches {
    /// The newest pass and what it writes, until its mirror starts.
    unmirrored: Option<(u64, Vec<Span>)>,
    /// The pass whose mirror runs. The ledger holds its locks.
    mirroring: Option<u64>,
    /// Passes whose output has not been taken.
    unread: usize,
}

impl Leader {
    /// Starts a pass over checked rows on all ranks, after [`Launcher::launch_next`].
    pub(crate) fn launch(&mut self, rows: &[Row], prefetches: &[Prefetch]) -> Result<(), EngineError> {
        self.guard.0.cause().map_or(Ok(()), |cause| Err(EngineError(cause)))?;
        if self.launches.unmirrored.is_some() {
            self.settle()?;
        }
        let rows: &[Row] = &self.as_sent(rows);
        let mut pass = Pass::new(self.next_number(), rows, prefetches, &self.layout);
        pass.is_launched = true;
        pass.graph = self.decide_graph(rows);
        self.add_changes(&mut pass);
        self.on_all_ranks(|this| {
            this.send_pass(&pass);
            this.worker.run(&pass, rows, &mut |_| ())
        })?;
        self.launches.unread += 1;
        self.launches.unmirrored = Some((pass.number, pass.spans(&self.layout)));
        if self.launches.mirroring.is_none() {
            self.start_mirror()?;
        }
        Ok(())
    }

    /// Waits until the host has the KV of all launched passes.
    pub(super) fn settle_all(&mut self) -> Result<(), ModelError> {
        self.settle()?;
        self.land_mirror()
    }

    /// Call before waiting for a page of this block. A mirror's locks go only when this thread lands it, and their holder may need them.
    pub(super) fn land_mirror_if_locked(&mut self, slot: usize) -> Result<(), ModelError> {
        let is_locked = || (0..self.slab.layers()).any(|page| self.slab.try_seize(slot, page).is_none());
        if self.launches.mirroring.is_some() && is_locked() { self.land_mirror() } else { Ok(()) }
    }

    /// A failure or a panic of `call` ends the node, because the other ranks go on.
    fn on_all_ranks<T>(&mut self, call: impl FnOnce(&mut Self) -> Result<T, ModelError>) -> Result<T, ModelError> {
        let was_busy = std::mem::replace(&mut self.is_busy, true);
        let result = call(self).map_err(|error| ModelError::other(self.fail(&error).0))?;
        self.is_busy = was_busy;
        Ok(result)
    }
}

impl Launcher for Leader {
    fn launch_next(&mut self, tokens: Tokens) {
        self.worker.launcher().launch_next(tokens);
    }

    fn sample(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        self.on_all_ranks(|this| this.worker.launcher().sample(rows))
    }

    fn output(&mut self) -> Result<Output, ModelError> {
        self.launches.unread -= 1;
        // Nobody may hear of its tokens before its pages are locked.
        if self.launches.unread == 0 && self.launches.unmirrored.is_some() {
            self.settle()?;
        }
        self.on_all_ranks(|this| this.worker.launcher().output())
    }

    fn land_mirror(&mut self) -> Result<(), ModelError> {
        let Some(pass) = self.launches.mirroring.take() else { return Ok(()) };
        self.on_all_ranks(|this| {
            this.crew.send(&Message::LandMirror(pass));
            this.worker.launcher().land_mirror()?;
            this.crew.ledger.advance(0, pass, DONE, &[]).map_err(ModelError::other)?;
            this.crew.ledger.wait(pass, DONE - 1).map(drop).map_err(ModelError::other)
        })
    }

    fn start_mirror(&mut self) -> Result<(), ModelError> {
        let Some((pass, spans)) = self.launches.unmirrored.take() else { return Ok(()) };
        self.on_all_ranks(|this| {
            let locks = ledger::lock(&this.slab, &spans);
            this.crew.ledger.open(pass, spans, locks);
            this.launches.mirroring = Some(pass);
            this.crew.send(&Message::StartMirror);
            this.worker.launcher().start_mirror()
        })
    }
}
