//! From the applied state, the nodes' loads and what was just sent, to a ticket on its way.

use std::sync::atomic::Ordering;
use std::time::{Duration, Instant};

use millrace_core::cluster::{Cluster, Config as Settings};
use millrace_core::identity::{Chain, TenantKey, block_names};
use millrace_core::ids::{AttemptId, BlockHash, NodeId, TokenId};
use millrace_core::message::{Frame, Peer, Reads, Ticket};
use millrace_core::route::correct::Correction;
use millrace_core::route::policy::{self, Policy};
use millrace_core::route::{Ask, CostModel, Decision, NoPlace, NodeView, Slo, View, read_at};

use super::decisions::{DecisionNo, Question};
use super::gateway::Gateway;
use super::observe::{Plan, Watch};
use super::reads::ReadPlan;
use super::request::{Expected, Request};
use super::routing::HotNow;
use super::types::{CachedAt, Explanation, SubmitError};

/// The log target that operators filter by.
const LOG: &str = "coordinator::dispatch::place";

/// A placement whose ticket has not been sent yet.
#[derive(Debug)]
pub struct Assignment {
    /// The node that gets the ticket.
    pub prefill: Peer,
    /// The ticket, which names the decode node.
    pub ticket: Ticket,
    reads: Reads,
}

/// Why there is no place.
#[derive(Debug, thiserror::Error)]
pub enum NotPlaced {
    /// The tenant has no key.
    #[error("tenant {0:?} is not known here")]
    NoTenant(String),
    /// The router found none.
    #[error(transparent)]
    NoPlace(NoPlace),
    /// The link of the node that was chosen takes no more: nothing was sent.
    #[error("the node that was chosen cannot be reached")]
    Unsent,
}

impl Gateway {
    /// Finds nodes for the next attempt, if possible none that failed the request or is in `avoid`. O(tokens).
    pub fn place(&self, now: Instant, request: &mut Request, avoid: &[NodeId]) -> Result<Assignment, NotPlaced> {
        let prompt = request.prompt();
        let avoid: Vec<NodeId> = request.avoid().iter().chain(avoid).copied().collect();
        let key = self.cluster.read().tenant(&prompt.tenant).copied();
        let key = key.ok_or_else(|| NotPlaced::NoTenant(prompt.tenant.clone()))?;
        let (tokens, attempt, new) = (request.tokens(), request.next_attempt(), request.is_new());
        let names = self.names(&key, &prompt.cache_salt, &tokens);
        let hot = self.routing.hot(now, &names, new);
        if new {
            self.served.asked.count(now, &prompt.tenant, &names);
        }
        let max_new = prompt.sampling.max_new.saturating_sub(request.delivered()).max(1);
        let answer = request.answer_id().0;
        let question =
            Question { model: self.model.name.clone(), attempt, answer, tokens: tokens.len() as u32, max_new, hot: hot.hot };
        let (decision, peers, held, reads) = {
            let cluster = self.cluster.read();
            let mut views = self.views(now, &cluster, &names);
            if !request.extras().options.logits.is_plain() {
                let outdated = |node| cluster.node(node).is_some_and(|n| self.nodes.is_outdated(&n.name, n.epoch));
                views.retain(|view| !outdated(view.node));
            }
            let forced = if new { beside(&mut views, &request.extras().beside, names.len()) } else { None };
            // The first token is what the objective is about: a request that moved is not refused for it.
            let slo = objective(cluster.config(), prompt.ttft_max).filter(|_| attempt.attempt == 0);
            // Requests with one cache key break ties the same way.
            let seed = Some(request.extras().options.cache_key).filter(|key| *key != 0 && new).unwrap_or(seed(attempt));
            let ask = Ask { seed, exclude: &avoid, slo, ..self.ask(tokens.len(), max_new, &hot) };
            let (decision, reads) = self.decide(now, (&cluster, &names), &views, &ask, (request.holder(), forced));
            let placed = decision.as_ref().ok();
            // Not the decision's word: that counts what is still being computed, for which the request has to wait.
            let held = placed.and_then(|decision| views.iter().find(|view| view.node == decision.prefill));
            let held = held.map_or(0, |view| view.prefix_blocks).max(reads.reach.map_or(0, |reach| reach.blocks()));
            let peers = placed.and_then(|decision| peers(&cluster, decision));
            if reads.decode_percent.is_some() {
                self.routing.stored.lock().add(&names);
            }
            (decision, peers, held, reads.advice(&cluster))
        };
        let no = self.routing.decisions.add(&question, decision.clone());
        let decision = decision.map_err(NotPlaced::NoPlace)?;
        let (prefill, decode) = peers.ok_or(NotPlaced::NoPlace(NoPlace::NoNodes))?;
        self.routing.placed(now, &names, hot.hot, &decision);
        let ticket = self.ticket(now, request, tokens, key, decode.clone());
        tracing::debug!(
            target: LOG, attempt = %ticket.attempt, prefill = prefill.name, decode = decode.as_ref().map(|peer| peer.name.as_str()),
            cached_blocks = decision.prefill_cached_blocks, cost_us = decision.cost.total_us(), "placed"
        );
        request.expects(Expected {
            cached_tokens: held.saturating_mul(self.block_tokens() as u32),
            first_token: Duration::from_micros(decision.cost.ttft_us),
            ..Expected::default()
        });
        self.watch(now, no, &question, decision, (&prefill, decode.as_ref().unwrap_or(&prefill)));
        Ok(Assignment { prefill, ticket, reads })
    }

    /// Sends the ticket. Read the clock again for `leaves`: hashing takes time, and a link younger than its attempt counts as lost.
    pub fn send(&self, leaves: Instant, request: &mut Request, assignment: Assignment) -> Result<(), NotPlaced> {
        let Assignment { prefill, ticket, reads } = assignment;
        let (decode, mut options) = (ticket.decode.clone(), request.extras().options.clone());
        options.reads = reads;
        if !self.nodes.send_frame(&prefill.name, prefill.epoch, Frame::assign(ticket, options)) {
            return Err(NotPlaced::Unsent);
        }
        request.placed(leaves, prefill, decode);
        Ok(())
    }

    fn ticket(&self, now: Instant, request: &Request, tokens: Vec<TokenId>, key: TenantKey, decode: Option<Peer>) -> Ticket {
        let prompt = request.prompt();
        Ticket {
            attempt: request.next_attempt(),
            gateway: self.me,
            decode,
            tokens,
            prompt_tokens: prompt.tokens.len() as u32,
            sampling: prompt.sampling.clone(),
            tenant_key: key,
            cache_salt: prompt.cache_salt.clone(),
            budget_us: request.time_left(now).as_micros() as u64,
            trace: prompt.trace,
        }
    }

    /// From now on what the nodes say of the attempt is compared with what was predicted.
    fn watch(&self, now: Instant, no: DecisionNo, asked: &Question, decision: Decision, (prefill, decode): (&Peer, &Peer)) {
        let plan = Plan {
            no,
            attempt: asked.attempt,
            decision: Box::new(decision),
            prefill: (prefill.node, prefill.epoch),
            decode: (decode.node, decode.epoch),
            tokens: asked.tokens,
            block_tokens: self.block_tokens() as u32,
            layers: self.model.layout.layers,
        };
        let learned = self.registry.placed(asked.attempt.request, Watch::new(now, plan));
        self.routing.learn(now, learned);
    }

    pub(super) fn block_tokens(&self) -> usize {
        usize::from(self.model.layout.block_tokens)
    }

    /// Blocks of a sequence of so many tokens, with the next one.
    pub(super) fn blocks(&self, tokens: usize) -> usize {
        tokens / self.block_tokens() + 1
    }

    /// A new request without an objective.
    fn ask<'a>(&self, tokens: usize, max_new: u32, hot: &'a HotNow) -> Ask<'a> {
        let layout = &self.model.layout;
        Ask {
            tokens: tokens as u32,
            max_new,
            block_tokens: u32::from(layout.block_tokens),
            block_bytes: layout.block_bytes() as u64,
            layers: layout.layers,
            seed: 0,
            exclude: &[],
            slo: None,
            hot: hot.hot,
            copying: &hot.copying,
        }
    }

    /// Where it goes; from `holder`, if one is named, the KV is taken.
    fn decide(
        &self,
        now: Instant,
        (cluster, names): (&Cluster, &[BlockHash]),
        nodes: &[NodeView],
        ask: &Ask,
        (holder, forced): (Option<NodeId>, Option<Policy>),
    ) -> (Result<Decision, NoPlace>, ReadPlan) {
        let read = holder.map(|holder| read_at(nodes, holder));
        let view = View { nodes: read.as_deref().unwrap_or(nodes), costs: cluster.config().costs(CostModel::default()) };
        let (policy, turn) = (self.routing.policy(), self.served.turns.fetch_add(1, Ordering::Relaxed));
        let policy = if read.is_some() { Policy::Split } else { forced.unwrap_or(policy) };
        let mut tiers = self.tiers(now, cluster, nodes, names);
        let reaches = tiers.reaches(&view, ask);
        let mut decision = policy::place_with(policy, turn, &view, ask, &reaches);
        if matches!(decision, Err(NoPlace::Overloaded { .. })) {
            // Only a guess, so it changes no placement that is possible without it.
            let blocks = self.routing.stored.lock().prefix(names);
            if blocks > 0 {
                decision = policy::place_with(policy, turn, &view, ask, &tiers.with_shared(&reaches, ask, blocks));
            }
        }
        let reads = decision.as_ref().map(|decision| tiers.plan(&reaches, ask, decision)).unwrap_or_default();
        (decision, reads)
    }

    /// The names of the full blocks of `tokens`. O(tokens): not to be done under the state's lock.
    fn names(&self, key: &TenantKey, salt: &[u8], tokens: &[TokenId]) -> Vec<BlockHash> {
        let full = tokens.len() / self.block_tokens() * self.block_tokens();
        block_names(&Chain::new(*key, &self.fingerprint, salt), &tokens[..full], self.block_tokens())
    }

    pub fn names_of(&self, tenant: &str, tokens: &[TokenId]) -> Result<Vec<BlockHash>, SubmitError> {
        let key = self.cluster.read().tenant(tenant).copied();
        let key = key.ok_or_else(|| SubmitError::NotReady(format!("tenant {tenant:?} is not known here")))?;
        Ok(self.names(&key, &[], tokens))
    }

    /// What is known of each live node, with a view to these blocks; sorted by node. O(blocks + nodes + requests).
    fn views(&self, now: Instant, cluster: &Cluster, names: &[BlockHash]) -> Vec<NodeView> {
        let prefixes = cluster.holders().prefix_lengths(names);
        let (mut views, mut loaded) = (Vec::new(), Vec::new());
        for n in self.pool(cluster) {
            let seen = self.nodes.seen(now, &n.name, n.epoch);
            loaded.push(seen.map_or(now, |seen| now - seen.load_age));
            views.push(NodeView {
                node: n.node,
                role: n.role,
                usable: n.state.usable() && seen.is_some_and(|seen| seen.usable()),
                epoch: n.epoch,
                load: seen.map(|seen| seen.load).unwrap_or_default(),
                prefix_blocks: prefixes.binary_search_by_key(&n.node, |(node, _)| *node).map_or(0, |i| prefixes[i].1),
                inflight_tokens: 0,
                inflight_pairs: 0,
                inflight_sequences: 0,
                correction: Correction::default(),
            });
        }
        self.registry.add_in_flight(&mut views, &loaded);
        self.routing.correct(now, &mut views);
        views
    }

    pub fn explain(&self, now: Instant, tenant: &str, tokens: &[TokenId], max_new: u32) -> Result<Explanation, SubmitError> {
        Ok(self.explain_reads(now, tenant, tokens, max_new)?.0)
    }

    /// [`Self::explain`], and where that placement would read cached blocks.
    pub fn explain_reads(
        &self,
        now: Instant,
        tenant: &str,
        tokens: &[TokenId],
        max_new: u32,
    ) -> Result<(Explanation, ReadPlan), SubmitError> {
        let names = self.names_of(tenant, tokens)?;
        let hot = self.routing.hot(now, &names, false);
        let cluster = self.cluster.read();
        let views = self.views(now, &cluster, &names);
        let cached = |view: &NodeView| CachedAt {
            node: view.node,
            name: cluster.node(view.node).map(|n| n.name.clone()).unwrap_or_default(),
            cached_blocks: view.prefix_blocks,
        };
        let ask = Ask { slo: objective(cluster.config(), None), ..self.ask(tokens.len(), max_new, &hot) };
        let (decision, reads) = self.decide(now, (&cluster, &names), &views, &ask, (None, None));
        let explanation = Explanation {
            prompt_tokens: tokens.len(),
            block_tokens: self.block_tokens(),
            blocks: tokens.len() / self.block_tokens(),
            nodes: views.iter().map(cached).collect(),
            hot: hot.hot,
            decision,
        };
        Ok((explanation, reads))
    }
}

/// Narrows `views` to `nodes`, which are computing the same prompt of `blocks` blocks, and gives the policy that uses them in the
/// same way. Changes nothing unless all of them are usable.
fn beside(views: &mut Vec<NodeView>, nodes: &[NodeId], blocks: usize) -> Option<Policy> {
    let usable = |node: &NodeId| views.iter().any(|view| view.node == *node && view.usable);
    if nodes.is_empty() || !nodes.iter().all(usable) {
        return None;
    }
    views.retain(|view| nodes.contains(&view.node));
    views.iter_mut().for_each(|view| view.prefix_blocks = blocks as u32);
    Some(if nodes.len() == 1 { Policy::Whole } else { Policy::Split })
}

/// What the time to the first token and between tokens is to be: the client's own word on the first counts before the cluster's.
fn objective(config: &Settings, ttft_max: Option<Duration>) -> Option<Slo> {
    let cluster = config.slo();
    let own = ttft_max.map(|ttft| Slo {
        ttft_us: u64::try_from(ttft.as_micros()).unwrap_or(u64::MAX),
        tpot_us: cluster.map_or(u64::MAX, |slo| slo.tpot_us),
    });
    own.or(cluster)
}

const fn seed(attempt: AttemptId) -> u64 {
    (attempt.request.0 as u64).wrapping_add(attempt.attempt as u64)
}

/// Who was chosen, as the ticket names them; `None` when one has just left.
fn peers(cluster: &Cluster, decision: &Decision) -> Option<(Peer, Option<Peer>)> {
    let decode = match decision.decode {
        None => None,
        Some(node) => Some(cluster.peer(node)?),
    };
    Some((cluster.peer(decision.prefill)?, decode))
}
