//! The frames with options: a request, a KV transfer, a fetch and a token.
//!
//! These types can grow. A field reaches the wire through its row in [`super::tagged`].

use alloc::vec::Vec;

use super::{Fetch, Options, Role, Scores, Source, Suspicion, Ticket, TokenOut};
use crate::speculate::DraftOutcome;

/// One attempt at a request, as it travels from the gateway to the prefill node and on to the decode node.
#[derive(Clone, Debug, PartialEq)]
pub struct Assignment {
    /// The prompt, its sampling parameters, and the nodes that serve it.
    pub ticket: Ticket,
    /// Logits processors and cache hints.
    pub options: Options,
    /// Lower runs first among the tenant's own requests.
    pub priority: i32,
    /// The part of `priority` that counts against other tenants (`Cluster::granted_priority`).
    pub granted_priority: i32,
    /// The tenant's TPOT SLO, from which nodes size their prefill chunks; 0 for none.
    pub tpot_slo_us: u64,
    /// Without that SLO, the time for each step that the gateway finds the cluster can afford; 0 for no limit.
    pub step_target_us: u64,
    /// The TTFT SLO by which nodes order prompts; 0 for none.
    pub ttft_slo_us: u64,
    /// How long ago the request reached its gateway.
    pub waited_us: u64,
    /// Tokens that most answers have at least. A sequence may take that many to make up for its KV transfer.
    pub short_answer_tokens: u32,
    /// The ticket's decode node has a prefill node's certificate.
    pub decodes_on_prefill_node: bool,
    /// Its tenant is far behind others on this node. Until it decodes, it goes before theirs and may preempt them. A hint.
    pub light: bool,
    /// Whether a node may have died of this request.
    pub suspicion: Suspicion,
    /// The session that the request is a turn of, if every gateway is to know of it.
    pub session: Option<super::SessionTurn>,
    /// The rank of that session.
    pub session_rank: super::SessionRank,
    /// The leading blocks that the router expects to be cached or loaded.
    pub expected_blocks: Option<u32>,
    /// No client waits for it: it only fills the cache, on spare compute and spare blocks.
    pub is_background: bool,
    pub(super) unsupported: Option<u16>,
}

impl Assignment {
    /// An assignment without options, at priority 0.
    #[must_use]
    pub fn new(ticket: Ticket) -> Self {
        Self {
            ticket,
            options: Options::default(),
            priority: 0,
            granted_priority: 0,
            tpot_slo_us: 0,
            step_target_us: 0,
            ttft_slo_us: 0,
            waited_us: 0,
            short_answer_tokens: 0,
            decodes_on_prefill_node: false,
            light: false,
            suspicion: Suspicion::None,
            session: None,
            session_rank: super::SessionRank::default(),
            is_background: false,
            expected_blocks: None,
            unsupported: None,
        }
    }

    /// The ticket's decode node, as it is dialed.
    #[must_use]
    pub fn decode_node(&self) -> Option<Source> {
        let role = if self.decodes_on_prefill_node { Role::Prefill } else { Role::Decode };
        self.ticket.decode.clone().map(|peer| Source::new(peer, role))
    }
}

/// A prefill node asks a decode node to take over a sequence.
#[derive(Clone, Debug, PartialEq)]
pub struct OpenTransfer {
    /// As the prefill node got it, with the time that is left now. Its ticket's `decode` names the receiver.
    pub assignment: Assignment,
    /// The first block for which sliding-window layers are sent.
    pub window_from: u32,
    /// The sender's draft head. Its pages are sent if the receiver answers [`Frame::SameHead`](super::Frame::SameHead).
    pub head: Option<crate::layout::HeadPages>,
    pub(super) unsupported: Option<u16>,
}

impl OpenTransfer {
    /// A transfer of every page.
    #[must_use]
    pub const fn new(assignment: Assignment) -> Self {
        Self { assignment, window_from: 0, head: None, unsupported: None }
    }
}

/// A node asks another for cached blocks.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct FetchRequest {
    /// Which blocks.
    pub fetch: Fetch,
    /// The first block for which sliding-window layers are wanted.
    pub window_from: u32,
    /// Send layer after layer, not block after block.  A hint.
    pub by_layer: bool,
    /// The asker's draft head. A holder that has the same answers [`Frame::SameHead`](super::Frame::SameHead), and sends its pages too.
    pub head: Option<crate::layout::HeadPages>,
    /// A sequence waits for the blocks, so the asker wants [`Frame::ShortFetch`](super::Frame::ShortFetch) and [`Frame::Unwritten`](super::Frame::Unwritten).
    pub wants_reports: bool,
    pub(super) unsupported: Option<u16>,
}

impl FetchRequest {
    /// A fetch of every page, block after block.
    #[must_use]
    pub const fn new(fetch: Fetch) -> Self {
        Self { fetch, window_from: 0, by_layer: false, head: None, wants_reports: false, unsupported: None }
    }
}

/// A generated token on its way to the gateway, with the log probabilities that its request asked for.
#[derive(Clone, Debug, PartialEq)]
pub struct ScoredToken {
    /// The token and its place in the answer.
    pub token: TokenOut,
    /// Empty unless the request asked for log probabilities.
    pub scores: Scores,
    /// Set if a draft token was verified at its position.
    pub draft: Option<DraftOutcome>,
    /// With the first token after a prefill: the blocks that loads were expected to deliver and did not, with the reasons.
    pub short_loads: Vec<super::ShortLoad>,
    /// With the same token: the leading tokens that the node keeps as the request's `retain` asks, if that is less than it asks.
    pub retained_tokens: Option<u32>,
    /// With the same token: how long the node waited for loads before it.
    pub load_waits: super::LoadWaits,
    /// The attempt's share of the node's measured step time since its last token there.
    pub engine_us: u32,
    pub(super) unsupported: Option<u16>,
}

impl ScoredToken {
    /// A token without log probabilities.
    #[must_use]
    pub fn new(token: TokenOut) -> Self {
        Self {
            token,
            scores: Scores::default(),
            draft: None,
            short_loads: Vec::new(),
            retained_tokens: None,
            load_waits: super::LoadWaits::default(),
            engine_us: 0,
            unsupported: None,
        }
    }
}
