//! Roles on the wire: which phase a node has been computing, and how much of its time each phase takes.
//!
//! The role in a node's certificate is its preference, and still decides what it may send and how peers dial it.

use rkyv::{Archive, Deserialize, Serialize};

use super::Role;
use crate::limits::term;

/// The part of a node's report that is about its role.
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
    /// The same for decoding, without the time that any step takes.
    pub decode_permille: u32,
}

impl RoleReport {
    /// The report of an idle node in its preferred role that has measured nothing.
    #[must_use]
    pub fn new(role: Role, sequences_max: u32) -> Self {
        Self {
            role,
            pinned: false,
            changes: 0,
            held_us: None,
            core_group: 0,
            sequences_max,
            prefill_permille: 0,
            decode_permille: 0,
        }
    }

    /// The mean time between tokens there if a step without prompts takes `step_us`. Prompts stretch it, at most to the SLO.
    #[must_use]
    pub fn token_gap_us(&self, step_us: u64, tpot_slo_us: Option<u64>) -> u64 {
        let shared_us = term(step_us) * 1000 / u64::from(1000 - self.prefill_permille.min(900));
        term(shared_us.min(tpot_slo_us.unwrap_or(u64::MAX).max(step_us)))
    }
}
