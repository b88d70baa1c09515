//! Prefill during the pause: after a final answer, a node computes the history as the next question will see it.
//!
//! This decides whether that pays, and which node does it. The assignment is sent once, and is in no registry, queue or session, so
//! nothing counts or retries it. The node decides when it runs. `setting` turns it off.

use std::any::Any;
use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::policy::Policy;
use millrace_cluster::cluster::{Cluster, Node, Setting};
use millrace_types::identity::{Chain, TenantKey, block_names};
use millrace_types::ids::{AttemptId, NodeId, RequestId, TokenId};
use millrace_types::message::{Assignment, Frame, Peer, PromptImages, SessionTurn, Source, Ticket};
use parking_lot::Mutex;

use crate::gateway::Gateway;
use crate::types::{NodeEvent, RequestSpec, Timings};

/// How long a node may look for spare compute and cache.
const TIMEOUT: Duration = Duration::from_secs(300);
/// The gateway gives up this much later, if it has not heard of the end.
const GRACE: Duration = Duration::from_secs(10);
/// Prefills that one gateway has under way, and those of one tenant.
const JOBS_MAX: usize = 2048;
const TENANT_JOBS_MAX: usize = 256;
/// The image files that a tenant's prefills keep on the gateway.
const TENANT_FILE_BYTES_MAX: usize = 64 << 20;
/// An answer without reasoning may only be tokenized differently as history. That pays from so many tokens on.
const RETOKENIZED_TOKENS_MIN: usize = 256;

/// A request that has ended with a final answer.
#[derive(Clone, Copy, Debug)]
pub struct Answered<'a> {
    pub prompt: &'a [TokenId],
    /// Those of the prompt.
    pub images: &'a PromptImages,
    pub answer: &'a [TokenId],
    pub has_reasoning: bool,
    /// Its client has asked for a prefix to be retained.
    pub is_marked: bool,
    /// They name its nodes.
    pub timings: &'a Timings,
}

/// The image files that a node may ask for, which live as long as `guard`.
pub struct Files {
    pub bytes: usize,
    pub guard: Box<dyn Any + Send>,
}

/// What became of a final answer.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Outcome {
    /// A node has the history.
    Sent,
    /// The next question will hit anyway.
    Unchanged,
    /// Requests wait at the gateway, or it or the tenant has too many under way.
    Busy,
    /// Its node is gone or drains.
    NoNode,
}

impl Outcome {
    pub const ALL: [Self; 4] = [Self::Sent, Self::Unchanged, Self::Busy, Self::NoNode];

    #[must_use]
    pub const fn as_str(self) -> &'static str {
        ["sent", "unchanged", "busy", "no_node"][self as usize]
    }
}

/// A gateway's prefills that are under way.
#[derive(Default)]
pub struct Pauses {
    /// Locked after the cluster's state.
    jobs: Mutex<BTreeMap<AttemptId, Job>>,
    outcomes: Mutex<[u64; Outcome::ALL.len()]>,
}

struct Job {
    tenant: String,
    key: TenantKey,
    node: Peer,
    sent: Instant,
    files: Option<Files>,
}

impl Answered<'_> {
    /// Whether the start of the next prompt has blocks to compute that the template has rewritten. O(tokens).
    #[must_use]
    pub fn is_rewritten(&self, next: &[TokenId], block_tokens: usize) -> bool {
        let same = self.same_tokens(next);
        // The answer's last token is never computed.
        let has_only_grown = same + 1 >= self.prompt.len() + self.answer.len();
        let is_retokenized = same >= self.prompt.len() && !self.has_reasoning;
        let is_minor = is_retokenized && next.len() - same < RETOKENIZED_TOKENS_MIN;
        !has_only_grown && !is_minor && same / block_tokens < next.len().saturating_sub(1) / block_tokens
    }

    /// The blocks that a node without spare ones may evict for the history: those of the prompt after `same_blocks`.
    fn replaced_turn(&self, chain: Chain, same_blocks: usize, block_tokens: usize) -> Option<SessionTurn> {
        let blocks = self.prompt.len() / block_tokens;
        if self.is_marked || blocks <= same_blocks {
            return None;
        }
        let last = block_names(&chain.with_images(self.images), &self.prompt[..blocks * block_tokens], block_tokens).pop()?;
        let mut turn = SessionTurn::default();
        turn.marks.push((last, blocks as u32));
        turn.shared_blocks = same_blocks as u32;
        Some(turn)
    }

    fn same_tokens(&self, next: &[TokenId]) -> usize {
        // Most templates keep the whole prompt, and slices compare much faster than single tokens.
        if let Some(rest) = next.strip_prefix(self.prompt) {
            return self.prompt.len() + self.answer.iter().zip(rest).take_while(|(own, other)| own == other).count();
        }
        self.prompt.iter().zip(next).take_while(|(own, other)| own == other).count()
    }
}

impl Pauses {
    /// Counts a final answer.
    pub fn count(&self, outcome: Outcome) {
        self.outcomes.lock()[outcome as usize] += 1;
    }

    /// The final answers with this outcome since the start.
    pub fn counted(&self, outcome: Outcome) -> u64 {
        self.outcomes.lock()[outcome as usize]
    }

    /// The prefills that are under way.
    pub fn running(&self) -> usize {
        self.jobs.lock().len()
    }

    /// A background prompt has no tokens, so a node reports every end as a failure.
    pub(crate) fn hear(&self, from: NodeId, event: &NodeEvent) {
        let NodeEvent::Failed(failed) = event else { return };
        let mut jobs = self.jobs.lock();
        if jobs.get(&failed.attempt).is_some_and(|job| job.node.node == from) {
            jobs.remove(&failed.attempt);
        }
    }

    /// False if there are too many.
    fn open(&self, attempt: AttemptId, job: Job) -> bool {
        let mut jobs = self.jobs.lock();
        let own = || jobs.values().filter(|other| other.key == job.key);
        let file_bytes: usize = own().chain([&job]).filter_map(|job| job.files.as_ref()).map(|files| files.bytes).sum();
        let fits = jobs.len() < JOBS_MAX && own().count() < TENANT_JOBS_MAX && file_bytes <= TENANT_FILE_BYTES_MAX;
        if fits {
            jobs.insert(attempt, job);
        }
        fits
    }
}

impl Gateway {
    /// Whether final answers are to be followed by [`Self::prefill_during_pause`].
    pub fn prefills_during_pauses(&self) -> bool {
        !self.registry.stopping() && self.cluster.read().config().is_on(Setting::PausePrefill)
    }

    /// Has a node compute `history`, the start of the prompt that will follow `answered`, if that pays. O(tokens).
    pub fn prefill_during_pause(
        &self,
        now: Instant,
        id: RequestId,
        history: RequestSpec,
        answered: Answered,
        files: Option<Files>,
    ) {
        if !self.prefills_during_pauses() {
            return;
        }
        let outcome = if answered.is_rewritten(&history.tokens, self.block_tokens()) {
            self.send_history(now, AttemptId { request: id, attempt: 0 }, history, answered, files)
        } else {
            Outcome::Unchanged
        };
        self.routing.pauses.count(outcome);
    }

    /// Cancels the prefills that are no longer wanted, and forgets those whose node is lost. O(prefills).
    pub(crate) fn look_after_pauses(&self, now: Instant) {
        let is_on = self.prefills_during_pauses();
        let cluster = self.cluster.read();
        let is_over = |job: &Job| {
            let Job { node, .. } = job;
            let age = now.saturating_duration_since(job.sent);
            !is_on
                || age > TIMEOUT + GRACE
                || cluster.tenant(&job.tenant) != Some(&job.key)
                || cluster.current(node.node, node.epoch).is_none_or(|listed| !listed.state.usable())
                || self.nodes.seen(now, &node.name, node.epoch).is_none_or(|seen| seen.lost_since(age))
        };
        let over: Vec<_> = self.routing.pauses.jobs.lock().extract_if(.., |_, job| is_over(job)).collect();
        drop(cluster);
        for (attempt, job) in over {
            self.nodes.cancel(&job.node.name, attempt);
        }
    }

    fn send_history(
        &self,
        now: Instant,
        attempt: AttemptId,
        history: RequestSpec,
        answered: Answered,
        files: Option<Files>,
    ) -> Outcome {
        // Requests wait here and not on the nodes, so a node of a full cluster may look as if it had time.
        if self.queue_stats(now).get(self.served.name()).is_some_and(|queue| queue.waiting() > 0) {
            return Outcome::Busy;
        }
        let same_blocks = answered.same_tokens(&history.tokens) / self.block_tokens();
        let cluster = self.cluster.read();
        let Some((key, (node, holder))) = history.key_in(&cluster).zip(self.history_nodes(now, &cluster, answered.timings)) else {
            return Outcome::NoNode;
        };
        drop(cluster);
        let RequestSpec { tenant, tokens, mut sampling, options, cache_salt, .. } = history;
        sampling.max_new = 1;
        let chain = Chain::new(key, &self.fingerprint, &cache_salt);
        let replaced = answered.replaced_turn(chain, same_blocks, self.block_tokens());
        let mut assignment = Assignment::new(Ticket {
            attempt,
            gateway: self.me,
            decode: None,
            prompt_tokens: tokens.len() as u32,
            tokens,
            sampling,
            tenant_key: key,
            cache_salt,
            budget_us: TIMEOUT.as_micros() as u64,
            trace: [0; 25],
        });
        assignment.is_background = true;
        assignment.options = options;
        assignment.session = replaced;
        assignment.options.reads.holder = holder.map(|holder| (holder, same_blocks as u32));
        if !self.routing.pauses.open(attempt, Job { tenant, key, node: node.clone(), sent: now, files }) {
            return Outcome::Busy;
        }
        if !self.nodes.send_frame(&node.name, node.epoch, Frame::Assignment(assignment)) {
            self.routing.pauses.jobs.lock().remove(&attempt);
            return Outcome::NoNode;
        }
        Outcome::Sent
    }

    /// The node that will get the next question, and another that may have states which it lacks.
    ///
    /// A session lives where it decodes, unless every prompt goes to a prefill node. A KV transfer carries only the last state.
    fn history_nodes(&self, now: Instant, cluster: &Cluster, timings: &Timings) -> Option<(Peer, Option<Source>)> {
        let named = |name: &str| self.pool(cluster).find(|node| node.name == name && self.nodes.is_usable(now, node));
        let prefill = timings.prefill.as_ref().and_then(|stats| named(&stats.node));
        let node = if self.routing.policy() == Policy::Split { prefill } else { timings.decode_node.as_deref().and_then(named) }?;
        let details = self.nodes.details(&node.name, node.epoch)?;
        let source = |other: &Node| Some(Source::new(cluster.peer(other.node)?, other.role));
        let holder = prefill.filter(|other| details.keeps_states && other.node != node.node).and_then(source);
        Some((cluster.peer(node.node)?, holder))
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::identity::Fingerprint;
    use millrace_types::message::PromptImage;

    use super::*;

    #[test]
    fn only_a_history_that_the_template_has_rewritten_pays() {
        let prompt = Vec::from_iter(0..100);
        let answer = Vec::from_iter(100..200);
        let timings = Timings::default();
        let pays = |has_reasoning, same: TokenId, new: TokenId| {
            let next = Vec::from_iter((0..same).chain(1000..1000 + new));
            Answered {
                prompt: &prompt,
                images: &PromptImages::default(),
                answer: &answer,
                has_reasoning,
                is_marked: false,
                timings: &timings,
            }
            .is_rewritten(&next, 16)
        };
        assert!(!pays(true, 199, 300), "the chat has only grown");
        assert!(pays(false, 40, 9), "the prompt is rewritten");
        assert!(!pays(false, 40, 8), "no block is filled before the last token");
        assert!(pays(true, 100, 20), "the answer has lost its reasoning");
        assert!(!pays(false, 150, 255) && pays(false, 150, 256), "the answer is tokenized differently");
    }

    #[test]
    fn a_replaced_turn_is_named_with_its_images() {
        let prompt = Vec::from_iter(0..100);
        let mut image = PromptImage::default();
        image.spans.push(40);
        let mut images = PromptImages::default();
        images.images.push(image);
        let timings = Timings::default();
        let answered =
            Answered { prompt: &prompt, images: &images, answer: &[], has_reasoning: true, is_marked: false, timings: &timings };
        let chain = Chain::new(TenantKey([1; 32]), &Fingerprint([0; 32]), &[]);
        let cached = block_names(&chain.clone().with_images(&images), &prompt[..96], 16);
        assert_ne!(cached, block_names(&chain, &prompt[..96], 16));
        assert_eq!(answered.replaced_turn(chain, 1, 16).unwrap().marks, [(cached[5], 6)]);
    }
}
