//! The leader of a data-parallel rank: it votes before each pass.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_types::engine::{EngineError, RankGroup};

use super::Leader;
use crate::backend::Row;
use crate::backend::exchange::Round;
use crate::ranks::group::DataGroup;
use crate::ranks::rounds::{Turn, Vote};

/// The shortest time over which the experts' imbalance is measured. Reading it waits for the device.
const IMBALANCE_INTERVAL: Duration = Duration::from_secs(1);

/// A leader's part in its group.
pub(super) struct Membership {
    pub(super) group: Arc<DataGroup>,
    /// For the next pass.
    pub(super) round: Option<Round>,
    measured: Instant,
}

impl Membership {
    pub(super) fn new(group: Arc<DataGroup>) -> Self {
        Self { group, round: None, measured: Instant::now() }
    }
}

impl Leader {
    pub(crate) fn group(&self) -> Option<Arc<dyn RankGroup>> {
        self.membership.as_ref().map(|own| own.group.clone() as Arc<dyn RankGroup>)
    }

    /// Whether `own` holds on every rank of its data-parallel group, all of which must ask between the same two rounds.
    pub(crate) fn holds_for_group(&self, own: bool) -> Result<bool, EngineError> {
        self.membership.as_ref().map_or(Ok(own), |member| member.group.holds_for_all(own).map_err(EngineError))
    }

    /// Offers the group a pass over `rows`, which may be none. After [`Turn::Model`] that pass must start. `None` without a group.
    pub(crate) fn vote(&mut self, rows: &[Row]) -> Result<Option<Turn>, EngineError> {
        let Some(group) = self.membership.as_ref().map(|own| own.group.clone()) else { return Ok(None) };
        self.guard.0.cause().map_or(Ok(()), |cause| Err(EngineError(cause)))?;
        let stage = &self.worker.stage;
        let vote =
            Vote { tokens: stage.tokens(rows), graph: stage.offer_graph(rows), load: Vote::load_of(rows), ..Vote::default() };
        let turn = group.agree(vote).map_err(EngineError)?;
        if let Turn::Model(round) = &turn {
            self.is_busy = true;
            self.measure_imbalance().map_err(|error| self.fail(&error))?;
            self.worker.stage.set_round(round);
            self.membership.iter_mut().for_each(|own| own.round = Some(round.clone()));
        }
        Ok(Some(turn))
    }

    /// Forgets the tokens of the warm-up, which all take the same experts.
    pub(crate) fn reset_imbalance(&mut self) -> Result<(), crate::ModelError> {
        let Some(own) = &mut self.membership else { return Ok(()) };
        (own.measured, own.group.details.lock().imbalance_permille) = (Instant::now(), 0);
        let _stream = self.worker.stream.enter()?;
        self.worker.stage.take_imbalance().map(drop)
    }

    fn measure_imbalance(&mut self) -> Result<(), crate::ModelError> {
        let Some(own) = self.membership.as_mut().filter(|own| own.measured.elapsed() >= IMBALANCE_INTERVAL) else { return Ok(()) };
        own.measured = Instant::now();
        let _stream = self.worker.stream.enter()?;
        if let Some(imbalance) = self.worker.stage.take_imbalance()? {
            own.group.details.lock().imbalance_permille = (imbalance * 1e3).round() as u32;
        }
        Ok(())
    }
}
