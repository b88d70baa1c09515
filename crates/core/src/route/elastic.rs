//! The router's terms for a node that reports its role: what decoding there takes, and the price of decoding on a prefill node.
//!
//! ```text
//! step(x)   = floor(x) + running(x) * sequence(x)        from the node's step model, and so current even if no step is without prompts
//! gap(x)    = step(x) / (1 - prefill share(x))           at most the SLO, to which the node sizes its chunks
//! borrow(x) = decode(x) * (3 % + share / (1 - share))    on a prefill node: idle ones are nearly free, busy ones are needed
//! ```

use super::speed::{percent, term};
use crate::message::RoleReport;

/// What decoding on an idle prefill node must save, in percent of the decode cost.
const BORROW_PERCENT: u32 = 3;
/// Larger prefill shares count as this one, in thousandths.
const SHARE_MAX: u32 = 900;

impl RoleReport {
    /// The mean time between tokens there if a step without prompts takes `step_us`.
    #[must_use]
    pub fn token_gap_us(&self, step_us: u64, tpot_slo_us: Option<u64>) -> u64 {
        let shared_us = term(step_us) * 1000 / u64::from(1000 - self.prefill_permille.min(SHARE_MAX));
        term(shared_us.min(tpot_slo_us.unwrap_or(u64::MAX).max(step_us)))
    }

    pub(super) fn borrow_us(&self, decode_us: u64) -> u64 {
        let share = self.prefill_permille.min(SHARE_MAX);
        percent(decode_us, BORROW_PERCENT + 100 * share / (1000 - share))
    }
}
