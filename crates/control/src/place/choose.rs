//! From the applied state, the nodes' reports and what was just sent, to an attempt's best plan. The caller holds the state's lock.

use std::sync::atomic::Ordering;
use std::time::Instant;

use millrace_cluster::cluster::{Cluster, Config as Settings};
use millrace_types::ids::BlockHash;
use millrace_types::message::{Peer, Reads, TierLoad};
use millrace_types::slo::Slo;

use super::filters::{Shortlist, Subject};
use super::{Applicant, NotNow, Route, Terms, deadline, objective, samples};
use crate::decisions::Question;
use crate::gateway::Gateway;
use crate::history::Holding;
use crate::log_targets;
use crate::observe::{Plan, Watch};
use crate::reads::{self, ReadPlan};
use crate::route::deadline::{Goal, Outlook};
use crate::route::hot::Hot;
use crate::route::policy::{Fallback, Policy};
use crate::route::reads::TierView;
use crate::route::split::{self, Split};
use crate::route::{self, Ask, Candidate, CostModel, Decision, NoPlace, NodeView, Query};
use crate::routing::HotNow;

/// A route, and what the assignment needs of the applied state.
pub(crate) struct Chosen {
    pub route: Route,
    pub(super) prefill: Peer,
    pub(super) decode: Option<Peer>,
    /// Leading blocks that the prefill node has or will load.
    pub(super) held_blocks: u32,
    /// The prefill node has the prompt for another sample.
    pub(super) shares_prompt: bool,
    pub(super) advice: Reads,
    /// See [`Shortlist::context_max`].
    pub(super) context_max: u32,
    pub(super) split: Option<Split>,
    pub(super) holdings: Vec<Holding>,
    hot: Option<Hot>,
}

/// The router's best place for an attempt.
pub(super) struct Best {
    pub route: Route,
    outlook: Outlook,
    /// The SLO that decides whether the request goes there now, waits or is refused.
    deadline: Option<Slo>,
}

/// What the router is asked.
#[derive(Clone, Copy)]
struct Placing<'a> {
    names: &'a [BlockHash],
    ask: Ask<'a>,
    goal: Goal,
    policy: Policy,
}

impl Gateway {
    /// The best plan, if it can start now. `adjust` changes each node to what this request may have of it. O(blocks + nodes).
    pub(crate) fn choose(
        &self,
        now: Instant,
        cluster: &Cluster,
        applicant: &Applicant,
        terms: Terms,
        adjust: &mut dyn FnMut(&mut Candidate),
    ) -> Result<Chosen, NotNow> {
        let names = &applicant.hashes[..];
        let hot = self.routing.hot(now, names, false);
        let subject = Subject { now, cluster, request: applicant, names, ask: self.ask(applicant, &hot) };
        let mut list = self.shortlist(&subject);
        list.nodes.iter_mut().for_each(adjust);
        let Best { mut route, outlook, deadline } = self.best_route(&subject, &mut list, terms)?;

        let silent = self.absent_holder(&subject, &list.nodes, &route);
        if let Some(holder) = silent.or_else(|| self.restarting_holder(&subject, &list.nodes, &route)) {
            return Err(NotNow::Holder(holder));
        }
        // A sequence that migrates keeps running meanwhile, and its filters have found it a node with room.
        if applicant.holder.is_none() {
            deadline::judge(&outlook, deadline, applicant.waited_us(now), terms)?;
        }
        route.fallback.take_if(|_| applicant.is_on_trial);
        if applicant.attempt.attempt == 0 && route.fallback.is_some_and(|fallback| self.expects_node(now, cluster, fallback)) {
            return Err(NoPlace::NoNodes.into());
        }

        let Shortlist { nodes, mut holdings, split, context_max, .. } = list;
        if let Some((prefix, epoch)) = self.routing.outage.lock().longest_prefix(names)
            && holdings.iter().all(|holding| holding.node != prefix.node)
        {
            holdings.insert(holdings.partition_point(|holding| holding.node < prefix.node), Holding::lost(prefix, epoch));
        }

        let Route { decision, reads, .. } = &route;
        // Not the decision's word: that counts what is still being computed, for which the request has to wait.
        let held = nodes.iter().find(|node| node.view.node == decision.prefill).map_or(0, |node| node.view.prefix_blocks);
        let held_blocks = held.max(reads.reach.map_or(0, |reach| reach.blocks()));
        let will_be_reported = terms.turn.is_some_and(|turn| turn.is_announced()) && nodes.iter().all(|node| node.cache.is_some());
        if reads.decode_percent.is_some() && !will_be_reported {
            self.routing.stored.lock().add(names);
        }

        let (prefill, decode) = peers(cluster, decision).ok_or(NoPlace::NoNodes)?;
        let mut advice = reads.advice(cluster);
        advice.may_return = self.wants_return(applicant, &nodes, &route);
        let shares_prompt = nodes.iter().any(|node| node.view.node == decision.prefill && node.has_prompt);
        Ok(Chosen { advice, route, shares_prompt, prefill, decode, held_blocks, context_max, split, holdings, hot: hot.hot })
    }

    /// Asks the router for the best place among the nodes of `list`.
    pub(super) fn best_route(&self, subject: &Subject, list: &mut Shortlist, terms: Terms) -> Result<Best, NoPlace> {
        let Subject { now, cluster, request, names, ask } = *subject;
        let Shortlist { split, policy, .. } = *list;
        let objective = objective(cluster, &request.spec);
        let mut goal = self.goal(split.filter(|_| policy == Policy::Auto), objective, request, terms);
        if list.charges_copies {
            samples::charge_copies(&mut goal, &list.nodes, &ask);
        }
        if !request.spec.is_flex {
            list.nodes.iter_mut().for_each(|node| node.leave_out_flex(goal.period_us.is_some()));
        }

        // The first token is what the objective is about, so a request that moved is not refused for it. A prediction from nothing
        // measured refuses nobody, and a baseline policy is compared by its places alone.
        let slo = objective.filter(|_| request.is_new);
        let is_measured = list.nodes.iter().any(|node| node.view.load.prefill_ns_per_token > 0);
        let deadline = slo.filter(|_| is_measured && self.routing.policy() == Policy::Auto);
        goal.left_us = deadline.filter(|slo| slo.ttft_us < u64::MAX).map(|slo| slo.ttft_us.saturating_sub(request.waited_us(now)));

        let (route, outlook) =
            self.decide(cluster.config(), &mut list.nodes, Placing { names, ask: Ask { slo, ..ask }, goal, policy })?;
        Ok(Best { route, outlook, deadline })
    }

    pub(super) fn ask<'a>(&self, applicant: &'a Applicant, hot: &'a HotNow) -> Ask<'a> {
        let (layout, attempt) = (&self.model.layout, applicant.attempt);
        // Requests with one cache key break ties the same way.
        let cache_key = Some(applicant.spec.options.cache_key).filter(|key| *key != 0 && applicant.is_new);
        Ask {
            tokens: applicant.context_tokens(),
            max_new: applicant.max_new(),
            block_tokens: u32::from(layout.block_tokens),
            block_bytes: self.served.moved_block_bytes(applicant.context_tokens() as usize),
            layers: layout.layers,
            seed: cache_key.unwrap_or((attempt.request.0 as u64).wrapping_add(attempt.attempt.into())),
            exclude: &applicant.avoid,
            slo: None,
            hot: hot.hot,
            copying: &hot.copying,
        }
    }

    fn decide(&self, config: &Settings, nodes: &mut [Candidate], placing: Placing) -> Result<(Route, Outlook), NoPlace> {
        let (Placing { names, ask, goal, policy }, costs) = (placing, CostModel::configured(config));
        route::reads::plan(nodes, &costs, &ask);
        // No index lists shared storage, so this is a guess. What a node still holds may not be written yet.
        let stored = self.routing.stored.lock().prefix(names);
        let guessed = nodes.iter().all(|node| node.view.prefix_blocks < stored).then(|| reads::with_shared(nodes, &ask, stored));
        let mut query = Query::new(guessed.as_deref().unwrap_or(nodes), costs, ask);
        query.policy = policy;
        query.turn = self.served.turns.load(Ordering::Relaxed);

        let outlook = query.outlook(&goal)?;
        let decision = outlook.decision.clone();
        let fallback = (self.routing.policy() == Policy::Split).then(|| Fallback::of(&query, &decision)).flatten();
        Ok((Route { reads: ReadPlan::of(nodes, &ask, &decision), decision, fallback }, outlook))
    }

    /// Counts an attempt on its nodes and links, so that the next placement sees it, and keeps the decision for operators.
    pub(crate) fn record_placement(&self, now: Instant, cluster: &Cluster, applicant: &Applicant, chosen: &Chosen) {
        let Chosen { route, prefill, .. } = chosen;
        let (attempt, tokens, decision) = (applicant.attempt, applicant.context_tokens(), &route.decision);
        self.served.turns.fetch_add(1, Ordering::Relaxed);
        self.routing.placed(now, &applicant.hashes, chosen.hot, decision);
        self.charge_zones(now, cluster, route, tokens as usize);
        if attempt.attempt == 0 {
            let mut splitter = self.served.splitter.lock();
            splitter.admit(tokens);
            splitter.note_prompt(decision.prefill_cached_blocks.saturating_mul(self.block_tokens() as u32)..tokens);
        }
        tracing::debug!(
            target: log_targets::PLACE, %attempt, prefill = prefill.name,
            decode = chosen.decode.as_ref().map(|peer| peer.name.as_str()),
            cached_blocks = decision.prefill_cached_blocks, cost_us = decision.cost.total_us(), "placed"
        );

        // The watch compares what the nodes will say of the attempt with what was predicted.
        let decode = chosen.decode.as_ref().unwrap_or(prefill);
        let plan = Plan {
            no: self.routing.decisions.record(&question(applicant, chosen.hot), Ok(decision.clone()), route.fallback),
            attempt,
            decision: Box::new(decision.clone()),
            prefill: (prefill.node, prefill.epoch),
            decode: (decode.node, decode.epoch),
            tokens,
            block_tokens: self.block_tokens() as u32,
        };
        let mut watch = Watch::new(now, plan);
        watch.model = self.models.with_removed().position(|served| std::sync::Arc::ptr_eq(served, &self.served)).unwrap_or(0);
        watch.holder = route.reads.holder.map(|(holder, _)| holder);
        watch.prompt = samples::prompt_hash(&applicant.spec, &applicant.hashes);
        watch.shares_prompt = chosen.shares_prompt;
        watch.part = applicant.part(cluster);
        self.routing.learn(self.registry.placed(attempt.request, watch));
    }

    pub(crate) fn record_refusal(&self, now: Instant, applicant: &Applicant, error: NoPlace) {
        let hot = self.routing.hot(now, &applicant.hashes, false).hot;
        self.routing.decisions.record(&question(applicant, hot), Err(error), None);
    }

    /// What is known of each live node, with a view to these blocks, and its role for the next request. They are sorted by node.
    /// O(nodes + unreported attempts), with one look-up for each node.
    pub(crate) fn candidates(&self, now: Instant, cluster: &Cluster, names: &[BlockHash]) -> (Vec<Candidate>, Option<Split>) {
        let members = Vec::from_iter(self.pool(cluster));
        let prefixes = cluster.holders().prefixes(names);
        let mut prefixes = prefixes.iter().peekable();
        let mut nodes = Vec::with_capacity(members.len());

        self.nodes.look_at_all(now, &members, |member, look| {
            while prefixes.next_if(|prefix| prefix.node < member.node).is_some() {}
            let mut node = Candidate::new(NodeView {
                node: member.node,
                role: member.role,
                usable: look.is_some_and(|look| look.is_usable),
                epoch: member.epoch,
                load: look.map(|look| look.seen.load).unwrap_or_default(),
                prefix_blocks: prefixes.next_if(|prefix| prefix.node == member.node).map_or(0, |prefix| prefix.blocks),
            });
            if let Some((look, report)) = look.and_then(|look| Some((look, look.report?))) {
                // A node that was silent for a moment gets no work, but its blocks are still worth asking for.
                node.tiers = Some(TierView::new(member.node, 0, !look.seen.lost(), report.tiers.clone()));
                node.report = Some(report.role);
                node.work = Some(report.work);
                node.work_age_us = look.seen.load_age.as_micros() as u64;
                node.tenants.clone_from(&report.tenants);
                node.cache = report.cache.as_ref().map(|cache| cache.load);
                node.traffic = report.cache.as_ref().and_then(|cache| cache.traffic);
                node.group = look.details.data_parallel.map(|own| own.group);
                node.kv_offload = look.details.kv_offload;
            }
            nodes.push(node);
        });

        self.locate(now, &members, &mut nodes);
        self.add_unlinked_sources(now, &mut nodes);
        self.routing.pairs.close_off(now, &mut nodes);
        self.registry.add_unreported(&mut nodes, self.model.layout.block_bytes() as u64);

        // A baseline policy keeps the roles of the certificates.
        let mut split = None;
        if self.routing.policy() == Policy::Auto {
            split = self.assign_roles(now, cluster.config(), &mut nodes);
        } else {
            split::share_times(&mut nodes);
        }
        route::groups::link(&mut nodes);
        (nodes, split)
    }

    /// A node that only other replicas hear gets no work from here, but other nodes can fetch its blocks.
    fn add_unlinked_sources(&self, now: Instant, nodes: &mut [Candidate]) {
        for node in nodes.iter_mut().filter(|node| !node.view.usable && node.view.prefix_blocks > 0) {
            if self.routing.pairs.is_heard_elsewhere(now, node.view.node) {
                node.tiers.get_or_insert_with(|| TierView::new(node.view.node, 0, true, TierLoad::default())).serves = true;
            }
        }
    }
}

fn question(applicant: &Applicant, hot: Option<Hot>) -> Question {
    let Applicant { attempt, answer, model, .. } = applicant;
    Question {
        model: model.name.clone(),
        attempt: *attempt,
        answer: answer.0,
        tokens: applicant.context_tokens(),
        max_new: applicant.max_new(),
        hot,
    }
}

/// Who was chosen, as the ticket names them; `None` when one has just left.
fn peers(cluster: &Cluster, decision: &Decision) -> Option<(Peer, Option<Peer>)> {
    let decode = match decision.decode {
        None => None,
        Some(node) => Some(cluster.peer(node)?),
    };
    Some((cluster.peer(decision.prefill)?, decode))
}
