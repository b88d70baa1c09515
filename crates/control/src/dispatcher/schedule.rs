//! Starts the waiting requests that can start.
//!
//! A gateway cannot reorder what it has sent, so a request goes only when its best plan lacks nothing. One that cannot start is passed.

use std::cmp::Reverse;
use std::collections::{BTreeMap, BinaryHeap};
use std::time::{Duration, Instant};

use millrace_types::ids::{NodeId, RequestId};
use millrace_types::message::{Lack, TenantWork};
use millrace_types::planted::{Bug, planted};

use super::accounts::AccountId;
use super::price::Prices;
use super::reservations::Passer;
use super::{Context, Dispatcher, Placed, UPDATE_INTERVAL, Verdict, Waiter};
use crate::place::{Chosen, Deferral, NotNow, Terms};
use crate::route::{Candidate, NoPlace};

/// Tries in vain that end a round. A try costs O(blocks + nodes).
const DEFERRALS_MAX: usize = 16;
/// The pause after a round for each request that waits, which keeps a long queue below a few percent of a core.
const PAUSE_PER_WAITER: Duration = Duration::from_micros(20);

/// The tries of one round that have failed.
#[derive(Default)]
struct Deferrals {
    count: usize,
    /// For each node, the fewest blocks that it has failed to start while no other plan could start either.
    lacking: BTreeMap<NodeId, u32>,
}

impl Dispatcher {
    /// One round. O(waiting x log waiting), and a try for each request that starts.
    pub(super) fn schedule(&mut self, cx: Context) {
        let now = cx.now;
        self.update_if_due(cx);
        if self.waiting.is_empty() || self.next_schedule.is_some_and(|next| now < next) {
            return;
        }
        self.next_schedule = Some(now + PAUSE_PER_WAITER * self.waiting.len() as u32);

        // A turn joins the others once its history has room in the caches, or it has waited for its price.
        self.review_holds(cx);

        // Each tenant's requests stand in its own order. The tenant that has used the least for its weight tries next.
        let mut lines = self.lines(now);
        let mut tenants = BinaryHeap::from_iter(lines.iter().map(|(account, line)| self.turn_of(now, *account, line)));

        let mut deferrals = Deferrals::default();
        while let Some(Reverse((_, account))) = tenants.pop() {
            let line = lines.get_mut(&account).expect("only tenants with a line take turns");

            // The first request that has a chance tries. One that is late always does, since that is how it gets its refusal.
            let has_chance = |id: &RequestId| {
                let waiter = &self.waiting[id];
                let is_due_refusal = waiter.is_late(now) && !self.serves_late(cx, waiter);
                is_due_refusal || self.may_start(now, waiter, &deferrals)
            };
            let Some(id) = std::iter::from_fn(|| line.pop()).find(has_chance) else { continue };
            if let Some(deferral) = self.try_start(cx, id) {
                deferrals.add(&deferral);
            }

            // A start is charged at once, so another tenant may be next.
            if !line.is_empty() {
                tenants.push(self.turn_of(now, account, line));
            }
        }

        self.report_reservations(cx);
    }

    fn turn_of(&self, now: Instant, account: AccountId, line: &[RequestId]) -> Reverse<((bool, u64), AccountId)> {
        let first = &self.waiting[line.last().expect("a line is not empty")];
        let standing = self.standing(now, first);
        Reverse(((standing.is_flex, standing.usage_ns), account))
    }

    /// False if what a request lacked at its last try is known to be lacking still.
    fn may_start(&self, now: Instant, waiter: &Waiter, deferrals: &Deferrals) -> bool {
        let has_tries = deferrals.count < DEFERRALS_MAX;
        let Some((tried, Deferral { obstacle, .. })) = waiter.last_try else { return has_tries };

        // The others may have failed only because the node is reserved for this one.
        let is_lacking = deferrals.lacking.get(&obstacle.node).is_some_and(|blocks| *blocks <= obstacle.blocks);
        if (is_lacking || !has_tries) && !self.reservations.is_held_by(waiter.applicant.attempt.request, obstacle.node) {
            return false;
        }

        // A request for which no node has the blocks tries only now and then, since it may have come to outrank their holders.
        let has_blocks = self.free_blocks.values().any(|free_blocks| *free_blocks >= obstacle.blocks);
        obstacle.lack != Lack::Blocks || has_blocks || now >= tried + UPDATE_INTERVAL
    }

    /// Asks the router for a request's best plan, and gives it a verdict. Returns why not, if it goes on waiting.
    pub(super) fn try_start(&mut self, cx: Context, id: RequestId) -> Option<Deferral> {
        let (now, waiter) = (cx.now, &self.waiting[&id]);
        let (found, light_on) = self.route(cx, waiter);

        match found {
            Ok(chosen) => self.start(cx, id, chosen, &light_on),
            Err(NotNow::Deferred(deferral)) => {
                self.defer(now, id, deferral);
                self.log_wait(cx, id);
                return Some(deferral);
            }
            // While all nodes are late, the queue stays. They would else get all of it at once when they return.
            Err(NotNow::Refused(NoPlace::NoNodes)) if self.outlasts_silence(cx, waiter) => {
                return waiter.last_try.map(|(_, deferral)| Deferral { has_free_plan: false, ..deferral });
            }
            Err(NotNow::Refused(error)) => {
                if matches!(error, NoPlace::Overloaded { .. }) {
                    self.accounts[waiter.account].note_refusal(waiter.uncached_tokens);
                }
                cx.gateway.bound_for(cx.served, &waiter.applicant).record_refusal(now, &waiter.applicant, error);
                self.decide(id, Verdict::NoPlace(error));
            }
            Err(NotNow::Holder(holder)) => {
                self.requests.get_mut(&id).expect("a waiting request is open").holder = Some(holder.node);
                self.decide(id, Verdict::AwaitHolder(holder));
            }
        }
        self.log_wait(cx, id);
        None
    }

    /// The router's answer, and the nodes on which the request's tenant is light.
    fn route(&self, cx: Context, waiter: &Waiter) -> (Result<Chosen, NotNow>, Vec<NodeId>) {
        let (applicant, id) = (&waiter.applicant, waiter.applicant.attempt.request);
        let router = cx.gateway.bound_for(cx.served, applicant);
        let prompt_blocks = applicant.spec.tokens.len().div_ceil(applicant.model.layout.block_tokens.into());
        let passer = Passer { id, standing: self.standing(cx.now, waiter), prompt_blocks };
        let terms = Terms {
            turn: self.requests[&id].turn.as_ref(),
            waited: waiter.waited_beside_free,
            serves_late: self.serves_late(cx, waiter),
            is_protected: self.accounts[waiter.account].protected == Some(id),
            goes_last: waiter.ttft_slo.is_some_and(|slo| waiter.waited(cx.now) + waiter.alone > slo) && waiter.urgency > i32::MIN,
        };

        // A preemption costs its victim, so the request first looks for a plan that needs none.
        let mut light_on = Vec::new();
        let mut outranks_any = false;
        let found = router.choose(cx.now, cx.cluster, applicant, terms, &mut |node| {
            if node.tenants.iter().any(|part| self.is_light_beside(waiter, part)) {
                light_on.push(node.view.node);
            }
            outranks_any |= node.tenants.iter().any(|part| self.outranks(waiter, part));
            self.reservations.apply(&passer, node, |holder| self.standing(cx.now, &self.waiting[&holder]));
        });
        if !outranks_any || !matches!(found, Err(NotNow::Deferred(_) | NotNow::Refused(NoPlace::Overloaded { .. }))) {
            return (found, light_on);
        }

        // The work that it outranks counts as free, and its node will preempt that.
        let found = router.choose(cx.now, cx.cluster, applicant, terms, &mut |node| {
            self.leave_out_outranked(waiter, node);
            self.reservations.apply(&passer, node, |holder| self.standing(cx.now, &self.waiting[&holder]));
        });
        (found, light_on)
    }

    /// Whether a request's tenant is so far behind the owner of some work that it goes before that.
    fn is_light_beside(&self, waiter: &Waiter, part: &TenantWork) -> bool {
        let other = AccountId { is_flex: false, owner: part.owner };
        let is_rival = part.granted_priority == 0 && !waiter.account.is_flex && other != waiter.account;
        is_rival && self.accounts.is_far_behind(waiter.account, other, waiter.cost_us) && !planted(Bug::LightWaits)
    }

    /// Whether a node would put the request before some of its work. The flex tier is left out by the router.
    fn outranks(&self, waiter: &Waiter, part: &TenantWork) -> bool {
        if waiter.account.is_flex || part.granted_priority == TenantWork::FLEX_PRIORITY {
            return false;
        }
        if part.owner == waiter.account.owner {
            return (waiter.granted_priority, waiter.applicant.spec.priority) < (part.granted_priority, part.priority);
        }
        waiter.granted_priority < part.granted_priority || self.is_light_beside(waiter, part)
    }

    fn leave_out_outranked(&self, waiter: &Waiter, node: &mut Candidate) {
        // A tenant's share of a node is the larger of its shares of the pool and of the batch.
        let total_blocks = f64::from(node.view.load.total_blocks.max(1));
        let sequences_max = f64::from(node.report.map_or(u32::MAX, |report| report.sequences_max));
        let share = |part: &TenantWork| (f64::from(part.blocks) / total_blocks).max(f64::from(part.sequences) / sequences_max);
        let weight = |owner| f64::from(self.accounts.weight(AccountId { is_flex: false, owner }));
        let owner = waiter.account.owner;
        let own_share: f64 = node.tenants.iter().filter(|part| part.owner == owner).map(share).sum();

        for mut part in node.tenants.clone().into_iter().filter(|part| self.outranks(waiter, part)) {
            // A light tenant passes all prompts, but only the sequences beyond an even share. Else its burst would take the node.
            if part.owner != owner && waiter.granted_priority >= 0 {
                // Preempted sequences count too, so a share can exceed the node.
                let both_shares = (share(&part) + own_share).min(1.0);
                let even_share = both_shares * weight(part.owner) / (weight(part.owner) + weight(owner));
                let excess = (1.0 - even_share / share(&part)).max(0.0);
                part.sequences = (f64::from(part.sequences) * excess) as u32;
                part.blocks = (f64::from(part.blocks) * excess) as u32;
                part.context_tokens = (part.context_tokens as f64 * excess) as u64;
            }
            node.leave_out(&part);
        }
    }

    fn outlasts_silence(&self, cx: Context, waiter: &Waiter) -> bool {
        let has_time = !waiter.is_late(cx.now) || self.serves_late(cx, waiter);
        let are_nodes_late = || cx.gateway.bound_for(cx.served, &waiter.applicant).are_nodes_late(cx.now, cx.cluster);
        waiter.last_try.is_some() && has_time && are_nodes_late()
    }

    /// Whether a request is served late instead of being refused. A client that names its own SLO wants the refusal.
    pub(super) fn serves_late(&self, cx: Context, waiter: &Waiter) -> bool {
        let (applicant, spec) = (&waiter.applicant, &waiter.applicant.spec);
        let turn = self.requests[&applicant.attempt.request].turn.as_ref();
        let is_by_default = cx.gateway.routing.serves_late() || turn.is_some_and(|turn| turn.is_served_late());

        // Its client has been told that it is served, or the gateway itself has chosen the wait.
        let has_begun_response = spec.session_hold.as_ref().is_some_and(|hold| hold.is_promised());
        let is_promised = spec.is_admitted() || has_begun_response || applicant.has_awaited_holder;
        spec.is_flex || is_promised || is_by_default && spec.ttft_max.is_none() && !planted(Bug::LateRefused)
    }

    fn defer(&mut self, now: Instant, id: RequestId, deferral: Deferral) {
        let waiter = self.waiting.get_mut(&id).expect("only a waiting request tries");

        // In an overloaded cluster another node is free only for moments. Moving there would gain nothing, so that time does not count.
        if let Some((tried, last)) = waiter.last_try
            && last.has_free_plan
            && deferral.has_free_plan
        {
            waiter.waited_beside_free += now.saturating_duration_since(tried);
        }
        let is_first_try = waiter.last_try.replace((now, deferral)).is_none();
        waiter.alone = deferral.alone.unwrap_or(waiter.alone);
        if is_first_try && waiter.ttft_slo.is_some_and(|slo| waiter.alone <= slo) {
            self.accounts[waiter.account].protect_if_owed(id, waiter.uncached_tokens);
        }

        let standing_of = |id: RequestId| self.standing(now, &self.waiting[&id]);
        let may_reserve = self.reservations.may_reserve(id, deferral.obstacle.node, standing_of);
        self.reservations.note(id, deferral.obstacle, may_reserve);
    }

    fn start(&mut self, cx: Context, id: RequestId, chosen: Chosen, light_on: &[NodeId]) {
        let waiter = self.end_wait(id).expect("only a waiting request tries");
        let applicant = waiter.applicant;
        cx.gateway.bound_for(cx.served, &applicant).record_placement(cx.now, cx.cluster, &applicant, &chosen);

        let request = self.requests.get_mut(&id).expect("a waiting request is open");
        let decision = &chosen.route.decision;
        request.bill.begin(decision.prefill_cached_blocks.saturating_mul(applicant.model.layout.block_tokens.into()));
        let account = &mut self.accounts[waiter.account];
        account.charge(request.bill.settle(&Prices::of(&self.capacity)));
        account.note_start(id, waiter.uncached_tokens);

        let is_light = light_on.iter().any(|node| *node == decision.prefill || Some(*node) == decision.decode);
        if applicant.is_new {
            self.totals.light += u64::from(is_light);
            self.totals.waited += u64::from(cx.now > applicant.started);
            self.totals.waited_us += cx.now.saturating_duration_since(applicant.started).as_micros() as u64;
        }
        let placed = Placed { applicant, chosen, turn: request.turn.clone(), is_light };
        self.decide(id, Verdict::Placed(Box::new(placed)));
    }
}

impl Deferrals {
    fn add(&mut self, deferral: &Deferral) {
        self.count += 1;
        if !deferral.has_free_plan {
            let blocks = self.lacking.entry(deferral.obstacle.node).or_insert(u32::MAX);
            *blocks = deferral.obstacle.blocks.min(*blocks);
        }
    }
}
