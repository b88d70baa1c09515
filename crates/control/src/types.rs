//! What the gateway asks of the dispatcher and what it gets back.

use std::ops::Range;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU32, Ordering};
use std::time::{Duration, Instant};

use crate::route::policy::Fallback;
use millrace_cluster::cluster::Cluster;
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, NodeId, TokenId};
use millrace_types::message::{
    AttemptFailed, FailKind, Finish, HandoverStats, Hits, Options, PrefillStats, ScoredToken, Scores, Trial,
};
use millrace_types::sampling::Sampling;

use crate::hash_cache::HashCache;

/// Requests that one replica runs at a time; one more gets [`SubmitError::NoCapacity`].
pub const REQUESTS_MAX: usize = 4096;
/// How long a request that has left the queue may be without an attempt before its first token.
pub const REQUEST_BUDGET: Duration = Duration::from_secs(600);
/// Attempts of one request that fail without progress in between, or nodes that die under it, before it fails;
/// a refusal for lack of room does not count, it costs time.
pub const ATTEMPTS_MAX: u16 = 4;
/// `Retry-After` for a new session that has waited in vain for capacity, in seconds. Capacity comes free only as sessions end.
pub const SESSION_RETRY_AFTER_S: u32 = 15;
/// Precedes the predicted wait at the end of a refusal's text, as in `; try again in 12 s`. Codex reads the wait from these words.
pub const RETRY_ADVICE: &str = "; try again in ";
/// Bytes of a request's cache salt.
pub const CACHE_SALT_BYTES_MAX: usize = 256;
/// The tenant that requests without a key belong to; it exists once a leader was elected.
pub const DEFAULT_TENANT: &str = "default";

/// A tokenized request: all that the gateway is asked for. It goes unchanged from the HTTP handler to placement.
#[derive(Clone, Debug)]
pub struct RequestSpec {
    /// From the authenticated caller; see [`DEFAULT_TENANT`].
    pub tenant: String,
    /// The tenant's secret when the caller was authenticated. The request ends if a new tenant takes the name. `None` accepts any.
    pub tenant_key: Option<TenantKey>,
    /// Set if the caller has sent an API key. The request ends if that is revoked before its first token.
    pub key_check: Option<KeyCheck>,
    /// The prompt; not empty, and with `sampling.max_new` at most [`millrace_types::message::TOKENS_MAX`].
    pub tokens: Vec<TokenId>,
    /// How to sample.
    pub sampling: Sampling,
    /// Sent to the nodes with each assignment.
    pub options: Options,
    /// Lower values are scheduled earlier and preempted later; within [`PRIORITY_MAX`].
    pub priority: i32,
    /// The request is of the flex tier: it yields to all other work, and no SLO refuses it.
    pub is_flex: bool,
    /// Narrows sharing of cached blocks; at most [`CACHE_SALT_BYTES_MAX`].
    pub cache_salt: Vec<u8>,
    /// The client's own TTFT SLO: the request is refused if it is predicted to miss it.
    pub ttft_max: Option<Duration>,
    /// The response's id, if the failover proxy or an earlier choice has set it; else it is the request's.
    pub answer: Option<u128>,
    /// W3C trace context: 16 bytes trace id, 8 bytes span id, flags; zeros for none.
    pub trace: [u8; 25],
    /// Its index among the samples of one prompt.
    pub sample: usize,
    /// The nodes of another sample of the same prompt. The first attempt runs there too, so that the prompt is computed once.
    pub beside: Vec<NodeId>,
    /// The output that the client has from another gateway; fewer tokens than are asked for.
    pub delivered: Vec<TokenId>,
    /// Prompt tokens that the other gateway's first attempt found cached. Ignored while `delivered` is empty.
    pub cached_tokens: u32,
    /// The client reads the timings, so they wait for a late KV transfer report.
    pub timings: bool,
    /// Hash of the session id that the client sent, or 0.
    pub session: u64,
    /// The same of the session that started this one, or 0.
    pub parent_session: u64,
    /// Shared by the inputs or choices of one client's request.
    pub admission: Option<Admission>,
    /// The parts of a chat, for explaining a cache miss.
    pub outline: Option<Arc<Outline>>,
    /// Where the block hashes of earlier prompts are kept. Without it, every block is hashed.
    pub hash_cache: Option<HashCache>,
    /// Shared with the caller, for a request that may wait for session admission.
    pub session_hold: Option<SessionHold>,
    /// Shared with the caller's record of the request.
    pub wait_log: Option<crate::wait_log::WaitLog>,
    /// Tells the caller how much of what `options.retain` asks is kept.
    pub retained: Option<Retained>,
}

/// Hashes of the parts of a chat. They have no key yet, so they are not kept beyond their request.
#[derive(Clone, Debug, Default)]
pub struct Outline {
    pub tools: u64,
    /// The same for any order of the tools.
    pub tool_set: u64,
    /// The system messages at the start.
    pub system: u64,
    /// What else the template gets.
    pub settings: u64,
    /// Each of the other messages.
    pub messages: Vec<u64>,
}

/// Says whether a request's API key is still valid. It is a function because keys also come from a file, which only the process can read.
#[derive(Clone)]
pub struct KeyCheck(pub Arc<dyn Fn(&Cluster) -> bool + Send + Sync>);

impl std::fmt::Debug for KeyCheck {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str("KeyCheck")
    }
}

/// Admits the parts of one client's request together. Once one of them has a place, no other is refused for an SLO.
#[derive(Clone, Debug, Default)]
pub struct Admission(Arc<AtomicBool>);

/// What the gateway and its caller tell each other about a request's wait for session admission. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct SessionHold(Arc<parking_lot::Mutex<HoldState>>);

#[derive(Debug, Default)]
struct HoldState {
    since: Option<Instant>,
    until: Option<Instant>,
    has_begun_response: bool,
}

impl SessionHold {
    /// The client has the response's status, so the wait can no longer end in a 429.
    pub fn begin_response(&self) {
        self.0.lock().has_begun_response = true;
    }

    /// When the request waited, up to `end`; `None` if it never had to.
    pub fn times(&self, end: Instant) -> Option<Range<Instant>> {
        let state = self.0.lock();
        Some(state.since?..state.until.unwrap_or(end))
    }

    /// Whether the request was still waiting when the gateway last looked.
    pub fn is_held(&self) -> bool {
        let state = self.0.lock();
        state.since.is_some() && state.until.is_none()
    }

    /// Whether the request has waited and its response has begun, so that it must be served.
    pub(crate) fn is_promised(&self) -> bool {
        let state = self.0.lock();
        state.since.is_some() && state.has_begun_response
    }

    /// Notes whether the request waits now.
    pub(crate) fn update(&self, now: Instant, is_held: bool) {
        let mut state = self.0.lock();
        if is_held {
            state.since.get_or_insert(now);
        } else {
            state.until.get_or_insert(now);
        }
    }
}

/// The leading tokens of a prompt that are kept as its client has asked. Clones share the number, which is final with the first token.
#[derive(Clone, Debug)]
pub struct Retained(Arc<AtomicU32>);

impl Default for Retained {
    fn default() -> Self {
        Self(Arc::new(AtomicU32::new(u32::MAX)))
    }
}

impl Retained {
    /// `u32::MAX` if all are kept.
    pub fn tokens_max(&self) -> u32 {
        self.0.load(Ordering::Relaxed)
    }

    pub fn limit(&self, tokens: u32) {
        self.0.fetch_min(tokens, Ordering::Relaxed);
    }
}

impl RequestSpec {
    /// Whether a part of the same client's request has had a place.
    pub(crate) fn is_admitted(&self) -> bool {
        self.admission.as_ref().is_some_and(|admission| admission.0.load(Ordering::Relaxed))
    }

    pub(crate) fn admit(&self) {
        self.admission.iter().for_each(|admission| admission.0.store(true, Ordering::Relaxed));
    }

    /// Its tenant's secret; `None` if that tenant was deleted.
    pub(crate) fn key_in(&self, cluster: &Cluster) -> Option<TenantKey> {
        cluster.tenant(&self.tenant).copied().filter(|key| self.tenant_key.is_none_or(|own| own == *key))
    }

    /// Whether the API key that it came with is no longer valid.
    pub(crate) fn is_revoked(&self, cluster: &Cluster) -> bool {
        self.key_check.as_ref().is_some_and(|KeyCheck(is_valid)| !is_valid(cluster))
    }

    /// A new request without options.
    #[must_use]
    pub fn new(tenant: String, tokens: Vec<TokenId>, sampling: Sampling) -> Self {
        Self {
            tenant,
            tenant_key: None,
            key_check: None,
            tokens,
            sampling,
            options: Options::default(),
            priority: 0,
            is_flex: false,
            cache_salt: Vec::new(),
            ttft_max: None,
            answer: None,
            trace: [0; 25],
            sample: 0,
            beside: Vec::new(),
            delivered: Vec::new(),
            cached_tokens: 0,
            timings: false,
            session: 0,
            admission: None,
            outline: None,
            hash_cache: None,
            parent_session: 0,
            session_hold: None,
            wait_log: None,
            retained: None,
        }
    }

    /// A new request without options, for up to `max_new` tokens of greedy sampling.
    #[must_use]
    pub fn greedy(tenant: String, tokens: Vec<TokenId>, max_new: u32) -> Self {
        let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: Vec::new(), ignore_eos: false };
        Self::new(tenant, tokens, sampling)
    }
}

/// Largest magnitude of a priority.
pub const PRIORITY_MAX: i32 = 1000;

/// The part of a [`RequestSpec`] that an API adapter reads from optional fields.
#[derive(Clone, Debug, Default)]
pub struct Extras {
    /// Sent to the nodes with each ticket.
    pub options: Options,
    /// Lower values are scheduled earlier and preempted later.
    pub priority: i32,
    /// See [`RequestSpec::is_flex`].
    pub is_flex: bool,
    /// See [`RequestSpec::outline`].
    pub outline: Option<Arc<Outline>>,
    /// The earlier response whose prompt the client wants this one compared with.
    pub compared: Option<u128>,
    /// See [`RequestSpec::retained`].
    pub retained: Retained,
}

/// What a node says about an attempt.
#[derive(Clone, Debug, PartialEq)]
pub enum NodeEvent {
    /// Before the first token, if any of the prompt came from storage or from another node.
    Hits(AttemptId, Hits),
    /// A token.
    Token(ScoredToken),
    /// The prefill node's report of a complete KV transfer. It may arrive after the decode node's last token.
    Transferred(HandoverStats),
    /// The node gives up.
    Failed(AttemptFailed),
    /// The trial of a suspect is next on that node, or has ended.
    Trial(AttemptId, Trial),
    /// A step of its live migration off that node.
    Migration(AttemptId, millrace_types::message::Migration),
}

impl NodeEvent {
    /// The attempt that it is about.
    #[must_use]
    pub const fn attempt(&self) -> AttemptId {
        match self {
            Self::Hits(attempt, _) | Self::Trial(attempt, _) | Self::Migration(attempt, _) => *attempt,
            Self::Token(scored) => scored.token.attempt,
            Self::Transferred(stats) => stats.attempt,
            Self::Failed(failed) => failed.attempt,
        }
    }

    /// Whether it decides if the death of its node is blamed on the request.
    pub(crate) fn is_evidence(&self) -> bool {
        match self {
            // After an attempt's first token, its decode node is the one that computes it.
            Self::Token(scored) => scored.token.prefill.is_some(),
            Self::Failed(failed) => failed.kind == FailKind::EngineDied,
            other => matches!(other, Self::Trial(..)),
        }
    }
}

/// What the client of a request gets, in order. `Finished` or `Failed` is the last.
#[derive(Clone, Debug, PartialEq)]
pub enum Output {
    /// The prompt is computed; comes once, before the first token.
    Prefilled {
        /// As in [`Usage`].
        cached_tokens: u32,
    },
    /// The next token. An end-of-text token is delivered too, as the last.
    Token {
        /// Counts from 0 without a gap.
        index: u32,
        /// The token.
        token: TokenId,
        /// The log probabilities that the request asked for.
        scores: Scores,
    },
    /// The output is complete.
    Finished {
        /// Why it ends.
        finish: Finish,
        /// What is known of the request at this point.
        stats: Box<RequestStats>,
    },
    /// The output ends unfinished.
    Failed {
        /// Why.
        kind: FailureKind,
        /// The cause within that kind, if the client is told them apart.
        reason: Option<crate::failure::FailureReason>,
        /// For the client.
        detail: String,
    },
}

impl Usage {
    /// The prompt tokens that the attempt with the first token found cached. After a retry, `cached_tokens` is the first attempt's.
    #[must_use]
    pub fn found_tokens(&self) -> u32 {
        self.timings.prefill.as_ref().map_or(self.cached_tokens, |stats| stats.cached_tokens.min(self.prompt_tokens))
    }
}

/// How a request was served.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct RequestStats {
    /// Token counts and timings.
    pub usage: Usage,
    /// The prompt's cached tokens by source, if any were loaded.
    pub hits: Hits,
    /// Why the last attempt ran aggregated under `--route split`.
    pub fallback: Option<Fallback>,
    /// The drafts behind the tokens that this gateway has delivered, from all attempts.
    pub speculation: millrace_types::speculate::SpeculationStats,
    /// Its share of the nodes' step time, in microseconds.
    pub engine_us: u64,
    /// The predicted engine time that the queue has charged its tenant, in microseconds. Weights divide this.
    pub charged_us: u64,
}

/// Why a request that was accepted has no whole answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum FailureKind {
    /// Its time is used up (504).
    Deadline,
    /// No node could take it over in time (503).
    NoNodes,
    /// Every node that could is full (429).
    NoCapacity,
    /// Too many attempts failed (502).
    Attempts,
    /// A node refused it as senseless, for example too long for its context (400).
    Rejected,
    /// No pool can hold it, with what is pinned there (400).
    TooLarge,
    /// The client reads too slowly; its connection is of no use any more.
    SlowClient,
    /// This replica is stopping (503).
    Stopping,
    /// The tenant was deleted (401).
    TenantGone,
    /// The API key was revoked while the request waited (401).
    KeyRevoked,
}

/// What a request took.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Usage {
    /// Tokens of the prompt.
    pub prompt_tokens: u32,
    /// Tokens of the answer.
    pub completion_tokens: u32,
    /// Tokens of the prompt whose KV was there before this gateway took the request, and was reused.
    pub cached_tokens: u32,
    /// Where the time went.
    pub timings: Timings,
}

/// Where the time of a request went.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct Timings {
    /// The first attempt's prompt.
    pub prefill: Option<PrefillStats>,
    /// The last KV transfer; `None` when one node did both halves, or when the prefill node has not reported it.
    pub handover: Option<HandoverStats>,
    /// The node that decoded last.
    pub decode_node: Option<String>,
    /// Tickets made; more than 1 after a migration.
    pub attempts: u16,
    /// Tokens of later tickets whose KV was nowhere to be had and was computed again.
    pub recomputed_tokens: u32,
    /// From submission until the ticket that brought the first token left, microseconds.
    pub route_us: u64,
    /// From submission to the first token, microseconds; 0 without one.
    pub ttft_us: u64,
    /// From submission to the end, microseconds.
    pub total_us: u64,
}

/// Why a request was not accepted.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum SubmitError {
    /// The cluster is full (429).
    #[error("the cluster is at capacity")]
    NoCapacity,
    /// The objective would be missed, by what is predicted (429).
    #[error(
        "the first token would take {:.2} s, and the TTFT SLO is {:.2} s; try again in {retry_after_s} s",
        *ttft_us as f64 / 1e6, *slo_us as f64 / 1e6
    )]
    TooLate {
        /// Predicted time to the first token, microseconds.
        ttft_us: u64,
        /// The time that its SLO allows.
        slo_us: u64,
        /// For `Retry-After`, seconds.
        retry_after_s: u32,
    },
    /// A limit of its tenant refuses it (429).
    #[error("{0}")]
    OverLimit(String),
    /// Nodes were lost under an equal request, so it may be sent again only after a wait (503).
    #[error("{0}")]
    Suspended(String),
    /// No node can serve it now (503).
    #[error("no node can serve the request: {detail}")]
    NoNodes {
        /// Which kind is missing.
        detail: String,
    },
    /// Prompt and answer together are over a limit (400).
    #[error("{tokens} tokens > {max} maximum. This model's maximum context length is {max} tokens, for the prompt and the output")]
    TooLong {
        /// Asked for.
        tokens: usize,
        /// Allowed.
        max: usize,
    },
    /// The request makes no sense (400).
    #[error("{0}")]
    Invalid(String),
    /// This replica cannot serve yet (503), and why.
    #[error("not ready: {0}")]
    NotReady(String),
    /// The API key was revoked after the request had arrived (401).
    #[error("the API key was revoked")]
    KeyRevoked,
}

/// What a node is believed to hold of a prompt.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct CachedAt {
    /// The node.
    pub node: NodeId,
    /// Its name.
    pub name: String,
    /// Leading full blocks.
    pub cached_blocks: u32,
}
