//! Latency SLOs, and the rules that gateways and nodes must apply alike to meet them.

pub mod order;

/// The share of the TPOT SLO that the mean time between tokens aims at.
pub const TPOT_AIM: f64 = 0.98;
/// Nodes load unless that takes this much longer than computing twice.
pub(crate) const LOAD_SLACK_US: u64 = 500_000;

/// How long an answer may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slo {
    /// To the first token, microseconds; `u64::MAX` for as fast as possible.
    pub ttft_us: u64,
    /// For each further token, microseconds; `u64::MAX` for as fast as possible.
    pub tpot_us: u64,
}

/// Whether storage is read, for the router and for nodes.
#[must_use]
pub const fn is_worth_reading(read_us: u64, recompute_us: u64) -> bool {
    read_us <= 2 * recompute_us + LOAD_SLACK_US
}
