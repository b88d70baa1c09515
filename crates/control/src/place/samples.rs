//! Lets the samples of one prompt share its prefill. The KV index lists a prompt only once it is computed, so the router is also told
//! where it has been placed: by this gateway, or by another, as nodes report.

use std::collections::BTreeMap;
use std::time::{Duration, Instant};

use crate::route::deadline::Goal;
use crate::route::{Ask, Candidate, NodeView};
use millrace_types::ids::{BlockHash, NodeId};
use millrace_types::message::{CacheUse, SessionReport};

use super::filters::{Shortlist, Subject};
use crate::gateway::Gateway;
use crate::types::RequestSpec;

/// See [`Goal::recompute_percent`]. A second prefill delays the samples of other prompts, which the plan's own times do not show.
const RECOMPUTE_PERCENT: u32 = 200;
const RESEND_PERCENT: u32 = 50;
/// Once each node of a prompt decodes so many of its samples, a further copy is worth its cost, and is not charged for.
pub(super) const SAMPLES_PER_COPY: usize = 16;
/// How long a report counts. Nodes repeat those of running prompts.
const REPORT_LIFETIME: Duration = Duration::from_micros(2 * CacheUse::REPEAT_US);
/// Reported prompts that are remembered. Further ones are not.
const REPORTED_MAX: usize = 1 << 16;

/// The prompts that nodes report as running, by their last block.
#[derive(Debug, Default)]
pub(crate) struct ReportedPrompts {
    by_hash: BTreeMap<BlockHash, Reported>,
    next_sweep: Option<Instant>,
}

#[derive(Debug)]
struct Reported {
    /// The first node computes the prompt, since a decode node hears of it only from that one.
    nodes: Vec<NodeId>,
    expires: Instant,
}

impl ReportedPrompts {
    pub(crate) fn hear<'a>(&mut self, now: Instant, node: NodeId, reports: impl Iterator<Item = &'a SessionReport>) {
        if self.next_sweep.is_none_or(|next| now >= next) {
            self.next_sweep = Some(now + REPORT_LIFETIME);
            self.by_hash.retain(|_, reported| now < reported.expires);
        }

        for report in reports {
            let Some((hash, _)) = report.turn.marks.first() else { continue };
            if report.idle_us.is_some() {
                self.by_hash.remove(hash);
            } else if self.by_hash.len() < REPORTED_MAX {
                let reported = self.by_hash.entry(*hash).or_insert(Reported { nodes: Vec::new(), expires: now });
                reported.expires = now + REPORT_LIFETIME;
                if !reported.nodes.contains(&node) {
                    reported.nodes.push(node);
                }
            }
        }
    }

    fn nodes(&self, now: Instant, hash: BlockHash) -> &[NodeId] {
        self.by_hash.get(&hash).filter(|reported| now < reported.expires).map_or(&[], |reported| &reported.nodes)
    }
}

/// What the samples of a prompt have in common; `None` if it has no full block, or is scored and so hits no cache.
pub(super) fn prompt_hash(spec: &RequestSpec, hashes: &[BlockHash]) -> Option<BlockHash> {
    hashes.last().copied().filter(|_| spec.options.logits.prompt_logprobs.is_none())
}

/// A copy is also charged for the queue in which the first sample waits. Avoiding that queue would not end the group any sooner.
pub(super) fn charge_copies(goal: &mut Goal, nodes: &[Candidate], ask: &Ask) {
    let queued_tokens = |view: &NodeView| {
        let is_computed = view.prefix_blocks >= ask.tokens / ask.block_tokens;
        if is_computed { 0 } else { view.load.queued_tokens }
    };
    let holders = nodes.iter().filter(|node| node.has_prompt && node.view.usable);
    let queued = holders.map(|node| queued_tokens(&node.view)).min().unwrap_or(0);
    let queued_prompts = queued as f64 / f64::from(ask.tokens);

    goal.recompute_percent = (f64::from(RECOMPUTE_PERCENT) * (1.0 + queued_prompts)) as u32;
    goal.resend_percent = RESEND_PERCENT;
}

impl Gateway {
    /// Marks the nodes that have or receive the prompt of a new request for another sample. O(requests).
    pub(super) fn find_samples(&self, subject: &Subject, list: &mut Shortlist) {
        let spec = &*subject.request.spec;
        let Some(hash) = prompt_hash(spec, subject.names).filter(|_| subject.request.attempt.attempt == 0) else { return };

        let nodes = &mut list.nodes;
        let own = self.registry.nodes_of_prompt(hash);
        for pair in &own {
            mark(nodes, pair);
        }
        if own.is_empty() {
            mark(nodes, &spec.beside);
            mark(nodes, self.routing.reported_prompts.lock().nodes(subject.now, hash));
        }

        let decoders = nodes.iter().filter(|node| node.receives_prompt).count().max(1);
        let has_holder = nodes.iter().any(|node| node.has_prompt && node.view.usable);
        list.charges_copies = has_holder && own.len() < SAMPLES_PER_COPY * decoders;
    }
}

/// The first of `holders` has the prompt, and the others receive it. `nodes` are sorted.
fn mark(nodes: &mut [Candidate], holders: &[NodeId]) {
    for (position, holder) in holders.iter().enumerate() {
        if let Ok(at) = nodes.binary_search_by_key(holder, |node| node.view.node) {
            nodes[at].has_prompt |= position == 0;
            nodes[at].receives_prompt |= position > 0;
        }
    }
}
