//! The engine of a data-parallel rank: it waits for its group's turn, and computes its experts for the others meanwhile.

use std::ops::ControlFlow;

use millrace_types::engine::EngineError;

use super::ModelEngine;
use crate::backend::Row;
use crate::forward::StepState;
use crate::ranks::{Leader, Turn};

impl ModelEngine {
    /// `None` on a single rank.
    pub(crate) fn leader(&mut self) -> Option<&mut Leader> {
        self.decoder.leader()
    }

    /// Returns when a pass over `rows` may start.
    pub(super) fn await_turn(&mut self, rows: &[Row]) -> Result<(), EngineError> {
        while let Some(Turn::Head(round)) = self.vote(rows)? {
            self.serve_head(round)?;
        }
        Ok(())
    }

    /// Joins one round without rows. Returns whether any rank had some.
    pub(super) fn idle_round(&mut self) -> Result<bool, EngineError> {
        match self.vote(&[])? {
            Some(Turn::Model(_)) => {
                let mut state = StepState { prefetches: Vec::new(), backup: None };
                self.decoder.forward(&[], &mut state, &mut |_| ControlFlow::Continue(())).map(|_| true)
            }
            Some(Turn::Head(round)) => self.serve_head(round).map(|()| true),
            Some(Turn::Nobody) | None => Ok(false),
        }
    }

    /// Joins rounds until all ranks of the group have loaded and warmed up. They then go on to their engine threads at the same round,
    /// which decides when a graph is captured.
    pub(crate) fn await_group(&mut self) -> Result<(), EngineError> {
        while self.idle_round()? {}
        Ok(self.decoder.leader().map_or(Ok(()), |leader| leader.reset_imbalance())?)
    }

    pub(super) fn is_awaited(&self) -> bool {
        self.group().is_some_and(|group| group.state().is_awaited)
    }

    fn vote(&mut self, rows: &[Row]) -> Result<Option<Turn>, EngineError> {
        self.decoder.leader().map_or(Ok(None), |leader| leader.vote(rows))
    }
}
