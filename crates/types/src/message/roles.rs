//! Roles on the wire: which phase a node has been computing, and how much of its time each phase takes.
//!
//! The role in a node's certificate is its preference, and still decides what it may send and how peers dial it.

use rkyv::{Archive, Deserialize, Serialize};

use super::Role;
use crate::limits::term;

/// What a decoding sequence costs a step beside reading its KV, in tokens of context.
const SEQUENCE_TOKENS: u64 = 256;

/// From a node to every coordinator, twice a second and when its role changes. A node that sends none has a fixed role.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, PartialEq, Eq)]
pub struct RoleReport {
    /// Decode if it has decoded lately, prefill if it has only computed prompts, else that of its certificate.
    pub role: Role,
    /// The operator has fixed the role.
    pub pinned: bool,
    /// Role changes since the process began.
    pub changes: u64,
    /// Time since the last of them; `None` before the first.
    pub held_us: Option<u64>,
    /// Nodes with the same number compute on the same cores; 0 for a node that has its own.
    pub core_group: u64,
    /// Sequences that it runs at most.
    pub sequences_max: u32,
    /// Share of the last few seconds that it spent on prompts, in thousandths.
    pub prefill_permille: u32,
    /// The same for decoding, without [`StepModel::floor_us`].
    pub decode_permille: u32,
    /// How long its decode steps take.
    pub step: StepModel,
}

impl RoleReport {
    /// The report of an idle node in its preferred role that has measured nothing.
    #[must_use]
    pub fn new(role: Role, sequences_max: u32) -> Self {
        let step = StepModel::default();
        Self {
            role,
            pinned: false,
            changes: 0,
            held_us: None,
            core_group: 0,
            sequences_max,
            prefill_permille: 0,
            decode_permille: 0,
            step,
        }
    }

    /// The mean time between tokens there if a step without prompts takes `step_us`. Prompts stretch it, at most to the SLO.
    #[must_use]
    pub fn token_gap_us(&self, step_us: u64, tpot_slo_us: Option<u64>) -> u64 {
        let shared_us = term(step_us) * 1000 / u64::from(1000 - self.prefill_permille.min(900));
        term(shared_us.min(tpot_slo_us.unwrap_or(u64::MAX).max(step_us)))
    }
}

/// The time of a step without prompts: a floor, mostly for reading the weights, and a part for each sequence that grows with its context.
#[derive(Archive, Serialize, Deserialize, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepModel {
    /// What any step takes.
    pub floor_us: u64,
    /// Picoseconds for each of [`Self::units`]; 0 until the node has decoded a batch.
    pub ps_per_unit: u64,
    /// Mean units of its sequences lately.
    pub sequence_units: u64,
}

impl StepModel {
    /// The size of a decoding sequence with a context of so many tokens.
    #[must_use]
    pub const fn units(context_tokens: u64) -> u64 {
        context_tokens.saturating_add(SEQUENCE_TOKENS)
    }

    /// Whether both parts are measured.
    #[must_use]
    pub const fn is_known(&self) -> bool {
        self.ps_per_unit > 0
    }

    /// What so many units add to a step.
    #[must_use]
    pub(crate) const fn added_us(&self, units: u64) -> u64 {
        self.ps_per_unit.saturating_mul(units) / 1_000_000
    }

    /// A step of so many sequences of the usual size.
    #[must_use]
    pub const fn step_us(&self, sequences: u64) -> u64 {
        self.floor_us.saturating_add(self.added_us(self.sequence_units.saturating_mul(sequences)))
    }
}
