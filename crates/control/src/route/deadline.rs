//! A placement's limits, and what the gateway needs to decide whether the request goes now, waits or is refused.

use millrace_types::ids::NodeId;

use super::Decision;
use super::room::Obstacle;

/// Prompts that wait as long as they may all end near their deadlines, so a small error would make many late.
const MARGIN_PERCENT: u64 = 20;

/// What a placement needs beside its [`Query`](super::Query).
#[derive(Clone, Copy, Debug, Default)]
pub struct Goal {
    /// [`Split::period_us`](super::split::Split::period_us).
    pub period_us: Option<u64>,
    /// The mean of 1 / (tokens after the first) of recent answers.
    pub per_token: f64,
    /// The prompt cannot be on time, so it also waits for the others that cannot.
    pub is_late: bool,
    /// The node that the request leaves. It has the KV, and no other reads the prompt.
    pub holder: Option<NodeId>,
    /// The time that the TTFT SLO leaves for the first token.
    pub left_us: Option<u64>,
    /// The mean tokens of recent answers.
    pub answer_tokens: Option<u32>,
    /// The request is a turn of a session, so its blocks will stay in use on its decode node.
    pub is_session: bool,
    /// The charges for computing and for receiving a further copy of the prompt, in percent of the time to compute it. They are 0
    /// unless another request with this prompt runs.
    pub recompute_percent: u32,
    pub resend_percent: u32,
    /// How long the request has waited for its best plan while another plan could have started.
    pub waited_us: u64,
    /// The blocks of its history that no other session uses. No sequence holds them, so they need space even where they are cached.
    pub history_blocks: u32,
    /// It is served even if no node can meet its TPOT SLO.
    pub serves_late: bool,
}

/// The best place, and what decides whether the request should go there now.
#[derive(Clone, Debug)]
pub struct Outlook {
    /// Its `cost.queue_us` is the wait for other prompts.
    pub decision: Decision,
    /// The time of the prompt on the best node, if that had nothing else to do.
    pub alone_us: u64,
    /// The blocks that it needs on its prefill node.
    pub blocks: u32,
    /// Why the best plan cannot start now.
    pub obstacle: Option<Obstacle>,
    /// Some plan can start now.
    pub has_free_plan: bool,
}

impl Outlook {
    /// The time to the first token, with a margin for errors. An idle node needs none.
    #[must_use]
    pub fn safe_ttft_us(&self) -> u64 {
        with_margin(self.decision.cost.ttft_us, self.alone_us)
    }
}

/// An idle node needs no margin.
pub(super) fn with_margin(ttft_us: u64, alone_us: u64) -> u64 {
    ttft_us.saturating_add((ttft_us / 100 * MARGIN_PERCENT).min(ttft_us.saturating_sub(alone_us)))
}
