//! Where a request goes: a pure function of what the gateway knows.
//!
//! [`split`] gives each node its role. `predict` turns a node's step model into times for this request, `plans` pairs the nodes, and
//! `choose` filters the plans by the SLO and ranks the rest by one sum. [`hot`] counts popular prefixes.
//!
//! Not decided here: what a node holds ([`millrace_cluster::holders`]), whether it is alive ([`millrace_cluster::cluster`]), and what to do when the place
//! turns out to be bad (the gateway asks again and names the node in [`Ask::exclude`]).

mod choose;
pub mod deadline;
mod evict;
pub mod groups;
pub mod hot;
mod plans;
pub mod policy;
mod predict;
pub mod reads;
pub mod room;
mod speed;
pub mod split;
pub mod zones;

use hot::Hot;
use millrace_types::ids::{Epoch, NodeId};
use millrace_types::message::StepCurve;
use millrace_types::message::{CacheLoad, Load, Role, RoleReport, StepTimes, TenantWork, Work};
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::Slo;
use policy::Policy;
pub use predict::Breakdown;
use reads::{Reach, TierView};
pub use speed::{CostModel, Speed};

/// Nodes of each phase that are tried in pairs, at most; of more, those with the best partial cost.
pub(crate) const SIDE_MAX: usize = 64;
/// Plans that [`Decision::alternatives`] names.
pub const ALTERNATIVES_MAX: usize = 4;
/// The factor on predicted link times.
const LINK_HEADROOM: f64 = 1.2;

/// What the gateway knows of a node.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct NodeView {
    /// Its number.
    pub node: NodeId,
    /// Prefill or decode; others are never chosen.
    pub role: Role,
    /// Whether new requests may go there ([`millrace_cluster::cluster::NodeState::usable`], and the gateway has a link to it).
    pub usable: bool,
    /// Its incarnation.
    pub epoch: Epoch,
    /// Its last load, with what this gateway has sent there since. Where `total_blocks` is 0 (no report yet) there is room; where a measured value is 0 the
    /// [`CostModel`]'s counts.
    pub load: Load,
    /// Leading full blocks of the prompt that it is believed to hold ([`millrace_cluster::holders::Holders::prefix_lengths`]).
    pub prefix_blocks: u32,
}

impl NodeView {
    /// The time of the prompts that wait there or are on their way, on a node with these step times.
    fn queued_us(&self, times: &StepTimes) -> u64 {
        StepCurve::from(times).prompt_us(self.load.queued_tokens as f64, self.load.queued_pairs as f64) as u64
    }

    /// Whether its role is one that requests go to.
    const fn serves(&self) -> bool {
        matches!(self.role, Role::Prefill | Role::Decode)
    }
}

/// A node that a request may go to.
#[derive(Clone, Debug)]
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
    /// The nodes that it has lately failed to reach. It neither sends them KV nor fetches from them.
    pub unreachable: Vec<NodeId>,
    /// `Some` if it takes sequences that are larger than its device.
    pub kv_offload: Option<millrace_types::device::KvOffload>,
    /// How full its cache is, with the sessions that this gateway has sent there since its report.
    pub cache: Option<CacheLoad>,
    /// Another request with the same prompt has been placed there, so the prompt counts as cached.
    pub has_prompt: bool,
    /// Such a request will send it the prompt's KV, so a further KV transfer leaves those blocks out.
    pub receives_prompt: bool,
    /// Its recent requests.
    pub traffic: Option<millrace_types::message::NodeTraffic>,
    /// Whose its work is.
    pub tenants: Vec<TenantWork>,
    /// What the request must leave free there.
    pub reserved: room::Reserved,
}

impl Candidate {
    /// A node without storage tiers.
    #[must_use]
    pub fn new(view: NodeView) -> Self {
        let zone = zones::Zone::ONLY;
        let other_ranks = groups::OtherRanks::NONE;
        Self {
            view,
            zone,
            can_send: true,
            unreachable: Vec::new(),
            kv_offload: None,
            cache: None,
            has_prompt: false,
            receives_prompt: false,
            traffic: None,
            tenants: Vec::new(),
            reserved: room::Reserved::default(),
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

    /// Whether a failure or a zone's cap keeps its KV from some other node.
    fn has_closed_path(&self) -> bool {
        !self.can_send || !self.unreachable.is_empty() || self.zone.has_closed_link()
    }

    /// Its work, once it has a step model.
    fn timed(&self) -> Option<&Work> {
        self.work.as_ref().filter(|work| work.times.is_known())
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
    /// The objective cannot be met any more, but could have been by an idle cluster: refuse with Retry-After.
    #[error("the first token would take {} ms and each further one {} ms", ttft_us.div_ceil(1000), tpot_us.div_ceil(1000))]
    Overloaded {
        /// Predicted for the plan that will meet the objective first: time to the first token, microseconds.
        ttft_us: u64,
        /// And between two tokens, microseconds.
        tpot_us: u64,
        /// After this long it is predicted to meet it, microseconds.
        retry_after_us: u64,
    },
}

impl<'a> Query<'a> {
    /// A query under [`Policy::Auto`].
    #[must_use]
    pub const fn new(nodes: &'a [Candidate], costs: CostModel, ask: Ask<'a>) -> Self {
        Self { nodes, costs, ask, policy: Policy::Auto, turn: 0 }
    }

    /// The best place for a request without a deadline, whether or not it could start there now.
    ///
    /// # Errors
    /// [`NoPlace`] when it can go nowhere.
    pub fn place(&self) -> Result<Decision, NoPlace> {
        Ok(self.outlook(&deadline::Goal::default())?.decision)
    }

    /// The cost of one plan, whether or not [`Self::place`] would consider it; `None` if one of its nodes is not in the query.
    /// Without `decode`, the plan is aggregated.
    #[must_use]
    pub fn cost(&self, prefill: NodeId, decode: Option<NodeId>) -> Option<Breakdown> {
        let goal = deadline::Goal::default();
        let context = predict::Context::new(self, &goal);
        let terms = |id| self.nodes.iter().find(|node| node.view.node == id).map(|node| predict::Terms::new(node, &context));

        let plans = plans::Plans::new(self, &context, &[]);
        let (cost, _) = plans.predict(&terms(prefill)?, &terms(decode.unwrap_or(prefill))?);
        Some(cost)
    }

    /// The nodes that may be chosen.
    fn eligible(&self, exclude: &[NodeId]) -> impl Iterator<Item = &'a Candidate> {
        let usable = |n: &NodeView| n.usable || planted(Bug::DeadRoutable);
        let excluded = move |n: &NodeView| exclude.contains(&n.node) && !planted(Bug::ExcludedChosen);
        self.nodes.iter().filter(move |n| usable(&n.view) && n.view.serves() && !excluded(&n.view))
    }

    fn views(&self) -> impl Iterator<Item = &'a NodeView> + Clone + use<'a> {
        self.nodes.iter().map(|node| &node.view)
    }
}
