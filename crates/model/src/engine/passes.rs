//! Who runs an engine's forward passes: one decoder, or the ranks that this process leads.

use std::ops::ControlFlow;

use millrace_types::device::{DeviceReport, Prefetch};
use millrace_types::engine::{EngineError, OnLayer};
use millrace_types::message::Ranks;

use crate::backend::{Launcher, Row, Tokens};
use crate::forward::{Forward, StateBackup, StepState};
use crate::ranks::Leader;
use crate::sampler::Output;

pub(super) enum Passes {
    Alone(Box<dyn Forward>),
    Ranks(Box<Leader>),
}

impl Passes {
    /// Computes checked rows, at least one.
    pub(super) fn forward(&mut self, rows: &[Row], state: &mut StepState, on_layer: &mut OnLayer) -> Result<Output, EngineError> {
        match self {
            Self::Alone(decoder) => decoder.forward(rows, state, on_layer)?.ok_or_else(EngineError::cancelled),
            Self::Ranks(leader) => leader.start(rows, state, on_layer).and_then(|pass| leader.finish(pass, rows, on_layer)),
        }
    }

    /// See [`Forward::confirm_drafts`].
    pub(super) fn confirm_drafts(&mut self, rows: &[Row]) -> Result<(), EngineError> {
        match self {
            Self::Alone(decoder) => Ok(decoder.confirm_drafts(rows)?),
            Self::Ranks(leader) => leader.confirm_drafts(rows),
        }
    }

    pub(super) fn restore(&mut self, backup: StateBackup) {
        match self {
            Self::Alone(decoder) => decoder.restore(backup),
            Self::Ranks(leader) => leader.restore(backup),
        }
    }

    /// The decoder in this process.
    pub(super) fn own(&self) -> &dyn Forward {
        match self {
            Self::Alone(decoder) => decoder.as_ref(),
            Self::Ranks(leader) => leader.own(),
        }
    }

    pub(super) fn own_mut(&mut self) -> &mut dyn Forward {
        match self {
            Self::Alone(decoder) => decoder.as_mut(),
            Self::Ranks(leader) => leader.own_mut(),
        }
    }

    pub(super) fn device_report(&mut self, prefetches: &[Prefetch]) -> Option<DeviceReport> {
        match self {
            Self::Alone(decoder) => decoder.device_report(prefetches),
            Self::Ranks(leader) => leader.device_report(prefetches),
        }
    }

    /// See [`Forward::can_launch`].
    pub(super) fn can_launch(&self, rows: &[Row]) -> bool {
        match self {
            Self::Alone(decoder) => decoder.can_launch(rows),
            Self::Ranks(leader) => leader.launches_ahead && leader.own().can_launch(rows),
        }
    }

    /// Starts a pass that it [can launch](Self::can_launch).
    pub(super) fn launch(&mut self, rows: &[Row], state: &mut StepState, tokens: Tokens) -> Result<(), EngineError> {
        self.launcher().expect("the pass can be launched").launch_next(tokens);
        match self {
            Self::Alone(_) => self.forward(rows, state, &mut |_| ControlFlow::Continue(())).map(drop),
            Self::Ranks(leader) => leader.launch(rows, &state.prefetches),
        }
    }

    pub(super) fn launcher(&mut self) -> Option<&mut dyn Launcher> {
        match self {
            Self::Alone(decoder) => decoder.launcher(),
            Self::Ranks(leader) if leader.launches_ahead => Some(leader.as_mut()),
            Self::Ranks(_) => None,
        }
    }

    pub(super) fn leader(&mut self) -> Option<&mut Leader> {
        if let Self::Ranks(leader) = self { Some(leader) } else { None }
    }

    pub(super) fn ranks(&self) -> Option<Ranks> {
        if let Self::Ranks(leader) = self { Some(leader.ranks) } else { None }
    }

    pub(super) fn is_lost(&self) -> bool {
        match self {
            Self::Alone(decoder) => decoder.is_lost(),
            Self::Ranks(leader) => leader.is_lost(),
        }
    }

    pub(super) fn reads_by_layer(&self) -> bool {
        match self {
            Self::Alone(decoder) => decoder.reads_by_layer(),
            Self::Ranks(leader) => leader.reads_by_layer,
        }
    }
}
