//! The router's terms for a node that reports its role: what decoding there takes, and the price of decoding on a prefill node.
//!
//! ```text
//! step(x)   = floor(x) + running(x) * sequence(x)        from the node's step model, and so current even if no step is without prompts
//! gap(x)    = step(x) / (1 - prefill share(x))           at most the SLO, to which the node sizes its chunks
//! borrow(x) = decode(x) * (3 % + share / (1 - share))    on a prefill node: idle ones are nearly free, busy ones are needed
//! ```
//!
//! Such a node also holds the inter-token SLO by itself, so a prompt there stalls others only a little, and the SLO penalty begins
//! before the SLO: a plan that is predicted to just meet it misses it half of the time.

use super::Slo;
use super::speed::{percent, term};
use crate::message::RoleReport;

/// What decoding on an idle prefill node must save, in percent of the decode cost.
const BORROW_PERCENT: u32 = 3;
/// Larger prefill shares count as this one, in thousandths.
const SHARE_MAX: u32 = 900;

/// Sequences that a prompt counts as stalling, at most, where chunks are sized from the SLO.
const STALLED_MAX: u64 = 4;
/// The shares of the two SLOs at which the penalty begins, in percent.
const TTFT_AIM_PERCENT: u64 = 50;
const TPOT_AIM_PERCENT: u64 = 90;

/// The times beyond which a plan with this node is penalised.
pub(super) fn aim(report: Option<&RoleReport>, slo: Slo) -> Slo {
    let share = |us: u64, percent: u64| if report.is_some() { us / 100 * percent } else { us };
    Slo { ttft_us: share(slo.ttft_us, TTFT_AIM_PERCENT), tpot_us: share(slo.tpot_us, TPOT_AIM_PERCENT) }
}

/// How many of `sequences` count as stalled by a prompt.
pub(super) fn stalled(report: Option<&RoleReport>, slo: Option<Slo>, sequences: u64) -> u64 {
    let is_paced = report.is_some() && slo.is_some_and(|slo| slo.tpot_us < u64::MAX);
    if is_paced { sequences.min(STALLED_MAX) } else { sequences }
}

/// How much of a node's prefill queue a new prompt waits for. Half of the time the shortest prompt runs first, so a short one passes most
/// of the queue, which has also shrunk since the heartbeat. The cost counts the whole queue, because those that are passed wait instead.
pub(super) fn waited_us(queue_us: u64, prefill_us: u64) -> u64 {
    queue_us.min(prefill_us / 2 + queue_us / 3)
}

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
