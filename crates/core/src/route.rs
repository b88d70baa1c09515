//! Where a request goes: a pure function of what the gateway knows. One number in one unit, predicted microseconds until the
//! answer is done plus the microseconds that it costs others, over every prefill x decode pair and over every node that can do
//! it whole. The formula and its terms are in `cost`, how fast nodes are in `speed`, how far predictions were off in [`correct`],
//! what is asked for often in [`hot`]; the reasons are Mooncake's Algorithm 1, Dynamo's conditional
//! disaggregation and DistServe's placement, on one scale.
//!
//! Under an SLO, nodes that report their work are chosen by [`deadline`] instead. [`split`] gives them their roles in both cases.
//!
//! Not decided here: what a node holds ([`crate::holders`]), whether it is alive ([`crate::cluster`]), and what to do when the place
//! turns out to be bad (the gateway asks again and names the node in [`Ask::exclude`]).

#[cfg_attr(clippy, deprecated = "kept for programs written against a release")]
mod compat;
pub mod correct;
mod cost;
pub mod deadline;
pub mod groups;
pub mod hot;
pub mod order;
pub mod policy;
pub mod reads;
mod speed;
pub mod split;
pub mod zones;

#[allow(deprecated)]
pub use compat::{View, cost, place, read_at};
pub use cost::Breakdown;
use cost::{Spread, Terms, predict};
pub use millrace_types::internal::pairs;
pub use speed::{CostModel, Speed};

use alloc::vec::Vec;

use crate::ids::{Epoch, NodeId};
use crate::message::{Load, Role, RoleReport, Work};
use crate::planted::{Bug, planted};
use crate::sampling::mix;
use correct::Correction;
use hot::Hot;
use policy::Policy;
use reads::{Reach, TierView};

/// Nodes of each role that are tried in pairs; of more, those with the best partial cost. A node that can do the request whole is
/// always tried.
pub const SIDE_MAX: usize = 64;
/// Plans that [`Decision::alternatives`] names.
pub const ALTERNATIVES_MAX: usize = 4;
/// Plans whose cost is within this share of the best are equally good, unless [`CostModel::tie_percent`] says otherwise: one of them
/// falls by the seed, so that gateways which know the same do not all send to the same node.
pub const TIE_PERCENT: u64 = 3;

/// The share of the TPOT SLO that the mean time between tokens aims at.
pub(crate) const TPOT_AIM: f64 = 0.98;
/// A prompt with an SLO leaves its gateway when a node can start it within this time.
const HOLD_US: u64 = 300_000;
/// The factor on predicted link times.
const LINK_HEADROOM: f64 = 1.2;

/// What the gateway knows of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeView {
    /// Its number.
    pub node: NodeId,
    /// Prefill or decode; others are never chosen.
    pub role: Role,
    /// Whether new requests may go there ([`crate::cluster::NodeState::usable`], and the gateway has a link to it).
    pub usable: bool,
    /// Its incarnation.
    pub epoch: Epoch,
    /// Its last heartbeat. Where `total_blocks` is 0 (no heartbeat yet) there is room; where a measured value is 0 the
    /// [`CostModel`]'s counts.
    pub load: Load,
    /// Leading full blocks of the prompt that it is believed to hold ([`crate::holders::Holders::prefix_lengths`]).
    pub prefix_blocks: u32,
    /// Prompt tokens that this gateway sent there to be computed and that its load cannot show yet.
    pub inflight_tokens: u64,
    /// [`pairs`] of those tokens.
    pub inflight_pairs: u64,
    /// Sequences that this gateway sent there to be decoded and that its load cannot show yet.
    pub inflight_sequences: u32,
    /// What predictions for it were off by lately.
    pub correction: Correction,
}

impl NodeView {
    /// The tokens and attention pairs of the prompts that wait there or are on their way.
    const fn queued(&self) -> (u64, u64) {
        (self.load.queued_tokens.saturating_add(self.inflight_tokens), self.load.queued_pairs.saturating_add(self.inflight_pairs))
    }

    /// Whether its role is one that requests go to.
    const fn serves(&self) -> bool {
        matches!(self.role, Role::Prefill | Role::Decode)
    }
}

/// A node that a request may go to.
#[derive(Clone, Debug)]
#[non_exhaustive]
pub struct Candidate {
    /// Its role, its load and its part of the prompt.
    pub view: NodeView,
    /// Its storage tiers, if it reports any.
    pub tiers: Option<TierView>,
    /// What it would load of the prompt ([`reads::plan`]).
    pub reach: Option<Reach>,
    /// What it reports of its role and its limits, if anything.
    pub report: Option<RoleReport>,
    /// Whether it takes a sequence although it has the prefill role, if no decode node has room.
    pub lends: bool,
    /// Its last report, with what this gateway has sent there since.
    pub work: Option<Work>,
    /// The age of that report.
    pub work_age_us: u64,
    /// Its data-parallel group, if it is a rank of one.
    pub group: Option<u64>,
    /// What a prompt there holds up on the other ranks of that group ([`groups::link`]).
    pub other_ranks: groups::OtherRanks,
    /// Where it is.
    pub zone: zones::Zone,
    /// Whether it may send KV to another node.
    pub can_send: bool,
}

impl Candidate {
    /// A node without storage tiers.
    #[must_use]
    pub const fn new(view: NodeView) -> Self {
        let zone = zones::Zone::ONLY;
        let other_ranks = groups::OtherRanks::NONE;
        Self {
            view,
            zone,
            can_send: true,
            tiers: None,
            reach: None,
            report: None,
            lends: false,
            work: None,
            work_age_us: 0,
            group: None,
            other_ranks,
        }
    }

    /// Changes the node for a request that leaves `holder`: its KV is read there, whatever that node's state and role, and nowhere else.
    pub fn leave(&mut self, holder: NodeId) {
        if self.view.node == holder {
            (self.view.role, self.view.usable, self.lends) = (Role::Prefill, true, false);
        } else if self.view.role == Role::Prefill {
            self.view.usable = false;
        }
    }
}

/// One request, and all that its placement depends on.
#[derive(Clone, Copy, Debug)]
#[non_exhaustive]
pub struct Query<'a> {
    /// The nodes, each once, in any order: it does not change the decision.
    pub nodes: &'a [Candidate],
    /// How to turn loads into time.
    pub costs: CostModel,
    /// What is to be placed.
    pub ask: Ask<'a>,
    /// Which plans may be chosen.
    pub policy: Policy,
    /// Placements before this one, for [`Policy::RoundRobin`].
    pub turn: u64,
}

/// How long an answer may take.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Slo {
    /// To the first token, microseconds; `u64::MAX` for as fast as possible.
    pub ttft_us: u64,
    /// For each further token, microseconds; `u64::MAX` for as fast as possible.
    pub tpot_us: u64,
}

/// What is to be placed.
#[derive(Clone, Copy, Debug)]
pub struct Ask<'a> {
    /// Tokens to compute: the prompt, and what earlier attempts delivered.
    pub tokens: u32,
    /// Tokens still to be made, at most.
    pub max_new: u32,
    /// Tokens of a block.
    pub block_tokens: u32,
    /// KV bytes of a block, all layers.
    pub block_bytes: u64,
    /// Decoder layers: KV is sent layer by layer.
    pub layers: u16,
    /// Picks among equally good plans.
    pub seed: u64,
    /// Nodes that failed earlier attempts: avoided while anything else is possible.
    pub exclude: &'a [NodeId],
    /// What to hold; `None` for as good as possible.
    pub slo: Option<Slo>,
    /// The prefix of the prompt that is asked for often, if one is.
    pub hot: Option<Hot>,
    /// Nodes that are computing that prefix already.
    pub copying: &'a [NodeId],
}

impl Ask<'_> {
    /// Blocks for the prompt and so many tokens of the answer, of which the last needs none.
    fn blocks(&self, answer: u32) -> u64 {
        (u64::from(self.tokens) + u64::from(answer.max(1)) - 1).div_ceil(u64::from(self.block_tokens.max(1)))
    }
}

/// Where it goes.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Decision {
    /// Who computes the prompt.
    pub prefill: NodeId,
    /// Who decodes; `None` when `prefill` does it whole.
    pub decode: Option<NodeId>,
    /// Leading blocks believed cached at `prefill` when it comes to this prompt.
    pub prefill_cached_blocks: u32,
    /// Leading blocks believed cached at `decode`: not to be sent. 0 when there is none.
    pub decode_cached_blocks: u32,
    /// What it is predicted to cost.
    pub cost: Breakdown,
    /// What `prefill`'s times are predicted with.
    pub prefill_speed: Speed,
    /// What the times of the node that decodes are predicted with.
    pub decode_speed: Speed,
    /// Plans within [`TIE_PERCENT`] of the best, of which this is one; at least 1.
    pub ties: u32,
    /// The best other plans, best first.
    pub alternatives: Vec<Alternative>,
    /// Only nodes of [`Ask::exclude`] were left, so one was chosen.
    pub exclusion_ignored: bool,
}

/// A plan that was not chosen.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Alternative {
    /// Who would compute the prompt.
    pub prefill: NodeId,
    /// Who would decode; `None` when `prefill` would do it whole.
    pub decode: Option<NodeId>,
    /// What it is predicted to cost.
    pub cost: Breakdown,
}

/// Why it goes nowhere.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
pub enum NoPlace {
    /// No node can be used. Trying again later may help.
    #[error("no usable node")]
    NoNodes,
    /// Its prompt fits no node's pool, even an empty one. Trying again does not help.
    #[error("the prompt needs {need_blocks} blocks, the largest pool has {largest_blocks} that pins leave")]
    TooBig {
        /// Blocks for the prompt and the first two tokens of the answer, or fewer if fewer are asked for.
        need_blocks: u64,
        /// Slots of the largest pool of a usable node.
        largest_blocks: u64,
    },
    /// The objective cannot be met now, but could be by an idle cluster: refuse with Retry-After.
    #[error("the first token would take {ttft_us} us and each further one {tpot_us} us")]
    Overloaded {
        /// Predicted for the plan that will meet the objective first: time to the first token, microseconds.
        ttft_us: u64,
        /// And between two tokens, microseconds.
        tpot_us: u64,
        /// After this long it is predicted to meet it, microseconds.
        retry_after_us: u64,
    },
}

/// A possible plan; ordered by cost, then by nodes, which is a total order.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Plan {
    cost_us: u64,
    prefill: NodeId,
    decode: Option<NodeId>,
    /// Its KV goes to another zone.
    crosses: bool,
}

impl<'a> Query<'a> {
    /// A query under [`Policy::Auto`].
    #[must_use]
    pub const fn new(nodes: &'a [Candidate], costs: CostModel, ask: Ask<'a>) -> Self {
        Self { nodes, costs, ask, policy: Policy::Auto, turn: 0 }
    }

    /// The best place that the policy allows; where it allows none, the best place ([`policy::Fallback`]). Pure, and total: any input
    /// has an answer. O(nodes^2), at most [`SIDE_MAX`]^2 pairs.
    ///
    /// # Errors
    /// [`NoPlace`] when it can go nowhere. A place that another policy than [`Policy::Auto`] allows is not refused for the SLO, so that
    /// a comparison compares places.
    pub fn place(&self) -> Result<Decision, NoPlace> {
        if let Some(decision) = self.by_policy() {
            return Ok(decision);
        }
        match attempt(self, self.ask.exclude) {
            Err(NoPlace::NoNodes | NoPlace::TooBig { .. }) if !self.ask.exclude.is_empty() => {
                attempt(self, &[]).map(|decision| Decision { exclusion_ignored: true, ..decision })
            }
            outcome => outcome,
        }
    }

    /// The nodes that may be chosen.
    fn eligible(&self, exclude: &[NodeId]) -> impl Iterator<Item = &'a Candidate> {
        let usable = |n: &NodeView| n.usable || planted(Bug::DeadRoutable);
        let excluded = move |n: &NodeView| exclude.contains(&n.node) && !planted(Bug::ExcludedChosen);
        self.nodes.iter().filter(move |n| usable(&n.view) && n.view.serves() && !excluded(&n.view))
    }

    /// What each of them would contribute.
    fn terms(&self, exclude: &[NodeId]) -> Vec<Terms> {
        let costs = self.costs.informed(self.nodes);
        self.eligible(exclude).map(|n| Terms::new(n, &self.ask, &costs)).collect()
    }

    fn views(&self) -> impl Iterator<Item = &'a NodeView> + Clone + use<'a> {
        self.nodes.iter().map(|node| &node.view)
    }
}

fn attempt(query: &Query, exclude: &[NodeId]) -> Result<Decision, NoPlace> {
    let (terms, ask) = (query.terms(exclude), &query.ask);
    if terms.is_empty() {
        return Err(NoPlace::NoNodes);
    }
    let spread = Spread::of(&terms, ask, &query.costs);
    let mut options = Options::of(&terms, ask, &spread);
    if options.plans.is_empty() {
        let largest_blocks = terms.iter().map(|t| t.total_blocks).max().unwrap_or(0);
        return Err(NoPlace::TooBig { need_blocks: ask.blocks(ask.max_new.min(2)), largest_blocks });
    }
    // A prediction from nothing measured refuses nobody.
    let measured = query.views().any(|n| n.usable && n.serves() && n.load.prefill_ns_per_token > 0);
    match options.first_to_meet {
        Some(late) if measured && !options.met => {
            let (ttft_us, tpot_us, retry_after_us) = (late.ttft_us, late.tpot_us, late.retry_after_us);
            Err(NoPlace::Overloaded { ttft_us, tpot_us, retry_after_us })
        }
        _ => Ok(decide(&terms, ask, (&spread, query.costs.tie_percent), &mut options.plans)),
    }
}

/// Every plan that is possible, and how they stand to the objective.
struct Options {
    plans: Vec<Plan>,
    /// One of them meets it; true when there is none.
    met: bool,
    /// Of those that miss it only because of what runs already, the one that will meet it first.
    first_to_meet: Option<Late>,
}

/// A plan that misses the objective; ordered by when it will not.
#[derive(Clone, Copy, PartialEq, Eq, PartialOrd, Ord)]
struct Late {
    retry_after_us: u64,
    ttft_us: u64,
    tpot_us: u64,
}

impl Options {
    fn of(terms: &[Terms], ask: &Ask, spread: &Spread) -> Self {
        let side = |role, blocks| terms.iter().filter(move |t| t.role == role && t.holds(blocks));
        // Most answers are over long before `max_new`: where no pool of those that decode is known to hold all of it, it ends where the pool ends.
        let all = ask.blocks(ask.max_new);
        let decoding = if terms.iter().any(|t| t.role == Role::Decode) { Role::Decode } else { Role::Prefill };
        let whole = terms.iter().any(|t| t.role == decoding && all <= t.total_blocks);
        let needed = if whole { all } else { ask.blocks(ask.max_new.min(2)) };
        let decodes: Vec<_> = side(Role::Decode, needed).collect();
        let prefills: Vec<_> = side(Role::Prefill, ask.blocks(1)).collect();
        let one_token = ask.max_new <= 1; // nothing to decode: no reason to move any KV
        let mut options = Self { plans: Vec::with_capacity(terms.len()), met: ask.slo.is_none(), first_to_meet: None };
        decodes.iter().for_each(|node| options.add(node, None, ask, spread));
        if one_token || decodes.is_empty() {
            side(Role::Prefill, needed).for_each(|node| options.add(node, None, ask, spread));
        }
        if !one_token {
            let prefills = best_of(prefills, Terms::as_prefill_us);
            let decodes = best_of(decodes, Terms::as_decode_us);
            options.plans.reserve(prefills.len() * decodes.len());
            for prefill in prefills {
                let reached = decodes.iter().filter(|decode| prefill.reaches(decode));
                reached.for_each(|decode| options.add(prefill, Some(decode), ask, spread));
            }
        }
        options
    }

    fn add(&mut self, prefill: &Terms, decode: Option<&Terms>, ask: &Ask, spread: &Spread) {
        let cost = predict(prefill, decode, ask, spread);
        let crosses = decode.is_some_and(|decode| prefill.zone.link_to(&decode.zone).is_some());
        self.plans.push(Plan { cost_us: cost.total_us(), prefill: prefill.node, decode: decode.map(|d| d.node), crosses });
        if let Some(slo) = ask.slo {
            self.compare(&slo, &cost, prefill, decode.unwrap_or(prefill));
        }
    }

    fn compare(&mut self, slo: &Slo, cost: &Breakdown, prefill: &Terms, decode: &Terms) {
        let (late_us, slow) = (cost.ttft_us.saturating_sub(slo.ttft_us), cost.tpot_us > slo.tpot_us);
        self.met |= late_us == 0 && !slow;
        // A prompt that is too long, or a node too slow, for the objective with nothing else to do: to try again would not help.
        let hopeless = prefill.least_ttft_us(prefill.node == decode.node) > slo.ttft_us || slow && decode.idle;
        if !hopeless && (late_us > 0 || slow) {
            let retry_after_us = if slow { late_us.max(decode.one_ends_us) } else { late_us };
            let late = Late { retry_after_us, ttft_us: cost.ttft_us, tpot_us: cost.tpot_us };
            self.first_to_meet = Some(self.first_to_meet.map_or(late, |first| first.min(late)));
        }
    }
}

/// At most [`SIDE_MAX`] of one side, by the part of the cost that does not depend on the other.
fn best_of(mut side: Vec<&Terms>, partial_us: impl Fn(&Terms) -> u64) -> Vec<&Terms> {
    if side.len() > SIDE_MAX {
        side.sort_unstable_by_key(|t| (partial_us(t), t.node));
        side.truncate(SIDE_MAX);
    }
    side
}

/// Picks among the best of the non-empty `plans` and explains it. O(plans): only the best few are sorted.
fn decide(terms: &[Terms], ask: &Ask, (spread, tie_percent): (&Spread, u32), plans: &mut Vec<Plan>) -> Decision {
    let find = |node| terms.iter().find(|t| t.node == node).expect("plans are made of these terms");
    let until_decode_us = |plan: &Plan| {
        let cost = predict(find(plan.prefill), plan.decode.map(find), ask, spread);
        cost.queue_us + cost.prefill_us + cost.tail_us + cost.wait_us
    };
    zones::keep_sooner(plans, |plan| plan.crosses, until_decode_us);
    let best_us = plans.iter().map(|plan| plan.cost_us).min().unwrap_or(0);
    let band_us = best_us.saturating_add(best_us / 100 * u64::from(tie_percent));
    let ties = plans.iter().filter(|plan| plan.cost_us <= band_us).count();
    let kept = (ties + ALTERNATIVES_MAX).min(plans.len());
    plans.select_nth_unstable(kept - 1);
    let plans = &mut plans[..kept];
    plans.sort_unstable();
    let at = (mix(ask.seed) % ties as u64) as usize; // neighbouring seeds pick independently
    let (prefill, decode) = (find(plans[at].prefill), plans[at].decode.map(find));
    let others = plans.iter().enumerate().filter(|(i, _)| *i != at).take(ALTERNATIVES_MAX);
    let alternative = |plan: &Plan| Alternative {
        prefill: plan.prefill,
        decode: plan.decode,
        cost: predict(find(plan.prefill), plan.decode.map(find), ask, spread),
    };
    Decision {
        prefill: prefill.node,
        decode: decode.map(|d| d.node),
        prefill_cached_blocks: prefill.reused_blocks,
        decode_cached_blocks: decode.map_or(0, |d| d.memory_blocks),
        cost: predict(prefill, decode, ask, spread),
        prefill_speed: prefill.speed_to(decode),
        decode_speed: decode.unwrap_or(prefill).speed,
        ties: ties as u32, // at most SIDE_MAX^2 and the nodes of a view
        alternatives: others.map(|(_, plan)| alternative(plan)).collect(),
        exclusion_ignored: false,
    }
}
