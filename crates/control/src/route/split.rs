//! How many nodes take new sequences. Every gateway computes it from the nodes' reports, so it needs no leader.
//!
//! The first `k` nodes of a fixed order decode, and all nodes compute prompts in the time that they have left:
//!
//! ```text
//! k minimises   max(decode(k), PREFILL_WEIGHT * prefill(k))
//! decode(k)   = the largest share that the offered load takes of: a step's time above its floor, rows, KV blocks
//! prefill(k)  = offered and queued prompt work / the prefill speed that k leaves
//! such that     the k nodes hold the running sequences, and can receive the KV that the others compute
//! ```
//!
//! Nodes may differ. Their step times count by their speeds, and slow nodes join fast ones only if those cannot hold the load.
//!
//! [`Splitter`] follows a moving mean of that count. Without a TPOT SLO all nodes decode, unless the load is light: the
//! certificates then hold, and steps aim at the shortest time that leaves prompts enough speed.
//!
//! A data-parallel group takes its role as a whole, and a prompt between its steps idles the other ranks. So a cluster with groups takes
//! the `k` with the highest `throughput`, with or without an SLO.

mod throughput;

use std::ops::Range;

use millrace_types::ids::Time;
use millrace_types::message::{Role, StepTimes, Work};
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::planted::{Bug, planted};
use millrace_types::slo::TPOT_AIM;
use millrace_types::slo::order::Servers;

use self::throughput::{Forecast, Traffic};
use super::room::DEADLINE_WINDOW_US;
use super::{Candidate, LINK_HEADROOM, groups};

/// How full the decoding nodes may be before another joins them.
const FILL: f64 = 0.9;
/// What a node without sequences is worth, since its prompts need a KV transfer.
const FREE_WORTH: f64 = 0.9;
/// Time constants of the mean count, upwards and downwards, and of the offered load.
const UP_US: f64 = 3e6;
const DOWN_US: f64 = 10e6;
const OFFERED_US: f64 = 5e6;
/// A mean within this distance of halfway between two counts keeps the one that is in use.
const HYSTERESIS: f64 = 0.15;
/// The offered load counts as at most this many times the admitted one, so that one tenant's flood cannot set the roles.
const OFFERED_MAX: f64 = 1.5;
/// Prompts can wait at the gateway and sequences cannot, so the prefill phase may be the busier one by this much.
const PREFILL_WEIGHT: f64 = 0.7;
/// Without an SLO, the certificates' count is kept while its busier phase is below this share.
const LIGHT: f64 = 0.5;
/// Counts of decoding nodes that are compared, at most.
const COUNTS_MAX: usize = 32;
/// Without an SLO: the share of the prefill speed that prompts should use, and the time in which queued ones should be done.
const UTILIZATION: f64 = 0.6;
const BACKLOG_US: f64 = 2e6;
/// The first target for a step's time that is tried, in decode steps of an aggregated cluster. Each later one is longer by a factor.
const FIRST_TARGET: f64 = 1.45;
const TARGET_GROWTH: f64 = 1.15;
const TARGETS: usize = 16;
/// Differences between step times below this factor are noise.
const SLOWER_MAX: f64 = 1.03;
/// Further nodes are slow at decoding if they raise the mean of the shortest steps by this factor.
const SLOW_FLOOR: f64 = 1.1;
/// A group that changes its role moves all its histories. So the throughput of the count in use is taken times this, and likewise
/// that of the certificates' count.
const IN_USE_FAVOUR: f64 = 1.05;
const CERTIFIED_FAVOUR: f64 = 1.05;

/// The outcome for one model's nodes.
#[derive(Clone, Copy, Debug, Default)]
pub struct Split {
    /// The time between two tokens that nodes aim at; `None` for no limit.
    pub period_us: Option<u64>,
    /// The speed that is left for prompts, and the work that is ahead of a new one.
    pub servers: Servers,
    /// Those of the node that computes prompts fastest.
    pub times: StepTimes,
}

/// What one gateway remembers of a model's load. Gateways see the same reports, so their means stay together.
#[derive(Clone, Copy, Debug, Default)]
pub struct Splitter {
    at: Time,
    mean: Option<f64>,
    /// Requests and prompt tokens that have arrived lately, and those that were placed.
    offered: [f64; 2],
    placed: [f64; 2],
    /// This gateway's own requests, for nodes that report no traffic.
    traffic: Traffic,
}

/// The nodes that take a role together: the ranks of a data-parallel group, or any other node by itself.
type Unit<'a> = &'a [&'a Candidate];

/// The sums over some nodes.
#[derive(Clone, Copy, Default)]
struct Group {
    nodes: f64,
    /// Each node's curve times its rate, since sequences go to the nodes in proportion to their speed.
    curve: StepCurve,
    tokens_per_step: f64,
    rows: f64,
    blocks: f64,
    /// The blocks that their caches hold, and those of their sessions that shared storage does not keep.
    cache_blocks: f64,
    session_blocks: f64,
    /// Prompt tokens a microsecond.
    rate: f64,
    /// The sum of the squares of their rates.
    rate_squared: f64,
}

/// All nodes, and the first `k` of them for each count `k` that is compared.
#[derive(Default)]
struct Pool {
    all: Group,
    firsts: Vec<Group>,
    load: StepShape,
    used_blocks: f64,
    /// Prompt tokens a microsecond that keep up with the recent prompts and the queued ones.
    demand: f64,
    /// The share of the nodes' time that recent prompts took, in prompt tokens a microsecond.
    admitted: f64,
    /// Offered over admitted: requests, and prompt tokens.
    offered: [f64; 2],
    /// The link time of one token's KV; 0 until a link is measured.
    send_us: f64,
    /// The mean number of other ranks that a node steps with.
    other_ranks: f64,
    /// The mean step times of the nodes that do each phase now.
    decode_curve: StepCurve,
    prefill_curve: StepCurve,
}

impl Split {
    /// Gives each of `nodes`, which are sorted and have the roles of their certificates, its role for the next request.
    /// `None`, and no change, while a usable node reports no work or a phase has not been timed. O(nodes).
    #[must_use]
    pub fn assign(nodes: &mut [Candidate], tpot_slo_us: Option<u64>, block_tokens: u32, block_bytes: u64) -> Option<Self> {
        Splitter::default().assign(Time(0), nodes, tpot_slo_us, [block_tokens.into(), block_bytes])
    }
}

impl Splitter {
    /// Counts a new request, whether it will be placed, wait or be refused.
    pub fn offer(&mut self, tokens: u32) {
        self.offered = [self.offered[0] + 1.0, self.offered[1] + f64::from(tokens)];
    }

    /// Counts the first placement of such a request.
    pub fn admit(&mut self, tokens: u32) {
        self.placed = [self.placed[0] + 1.0, self.placed[1] + f64::from(tokens)];
    }

    /// Counts a placed prompt, of which the positions `computed` are not cached.
    pub fn note_prompt(&mut self, computed: Range<u32>) {
        self.traffic.add_prompt(computed);
    }

    /// Counts an answer that has ended.
    pub fn note_answer(&mut self, tokens: u32) {
        self.traffic.add_answer(tokens);
    }

    /// [`Split::assign`], by the offered load and with a steady count. `block` has the tokens and the bytes of a KV block.
    pub fn assign(&mut self, now: Time, nodes: &mut [Candidate], tpot_slo_us: Option<u64>, block: [u64; 2]) -> Option<Split> {
        let (passed_us, [block_tokens, block_bytes]) = (now.since(self.at) as f64, block.map(|size| size.max(1) as f64));
        self.at = self.at.max(now);
        self.offered.iter_mut().chain(&mut self.placed).for_each(|sum| *sum *= OFFERED_US / (OFFERED_US + passed_us));
        self.traffic.fade(passed_us);
        let groups = groups::ranks(nodes);
        for ranks in groups.values() {
            groups::pool_times(nodes, ranks);
        }
        share_times(nodes)?;
        let may_decode = |node: &Candidate| !is_pinned(node) || planted(Bug::PinIgnored);
        let place = |node: &Candidate| match node.view.role {
            Role::Decode => Some(usize::from(!is_pinned(node))),
            _ => may_decode(node).then_some(2),
        };
        let mut order: Vec<_> =
            (0..nodes.len()).filter(|at| nodes[*at].view.usable).filter_map(|at| Some((place(&nodes[at])?, at))).collect();
        let first_rank = |at: usize| nodes[at].group.map_or(at, |group| groups[&group][0]);
        order.sort_by_key(|(place, at)| (*place, first_rank(*at)));
        let [pinned, certified] = [1, 2].map(|end| order.partition_point(|(place, _)| *place < end));
        let decoders: Vec<_> = order.iter().map(|(_, at)| &nodes[*at]).collect();
        let units: Vec<Unit> = decoders.chunk_by(|a, b| a.group.is_some() && a.group == b.group).collect();
        let pool = Pool::new(nodes, &units, [pinned, certified], block_bytes / block_tokens);
        let offered = [0, 1].map(|at| (self.offered[at] / self.placed[at].max(1.0)).clamp(1.0, OFFERED_MAX));
        let pool = Pool { used_blocks: pool.used_blocks.min(pool.load.context / block_tokens), offered, ..pool };
        let slo_period_us = tpot_slo_us.map(|slo_us| TPOT_AIM * slo_us as f64);
        let period_us = slo_period_us.or_else(|| pool.light_period_us(certified));
        let ends: Vec<usize> = units
            .iter()
            .scan(0, |end, unit| {
                *end += unit.len();
                Some(*end)
            })
            .collect();
        // A unit is in use if it has its share of the sequences. All gateways see that alike.
        let is_in_use =
            |at: usize| units.get(at).is_some_and(|unit| 2.0 * mean_sequences(unit) * ends[at] as f64 > pool.load.sequences);
        let count = match slo_period_us {
            _ if pool.other_ranks > 0.0 => {
                let in_use = (0..units.len()).rfind(|at| is_in_use(*at)).map_or(0, |at| ends[at]);
                let traffic = Traffic::reported(nodes).unwrap_or(self.traffic);
                Self::fastest(&Forecast { pool: &pool, traffic, period_us: slo_period_us }, [certified, in_use])
            }
            Some(period_us) => pool.balanced(period_us),
            // Requests that come one at a time run as the operator laid the cluster out.
            None if pool.load.sequences <= 1.0 && certified > 0 => Some(certified),
            None => period_us.map(|_| certified),
        };
        let wanted_units = ends.partition_point(|end| *end <= count.unwrap_or(usize::MAX));
        let steady_units = self.steady(passed_us, wanted_units, is_in_use);
        let count = units.iter().take(steady_units).map(|unit| unit.len()).sum::<usize>().max(pinned);
        for (position, (_, at)) in order.iter().enumerate() {
            let decodes = position < count;
            (nodes[*at].view.role, nodes[*at].lends) = (if decodes { Role::Decode } else { Role::Prefill }, !decodes);
        }
        let usable = || nodes.iter().filter(|node| node.view.usable).filter_map(|node| node.work.as_ref());
        let times = usable().map(|work| &work.times).min_by_key(|times| StepCurve::from(*times).token_us().to_bits())?;
        Some(Split { period_us: period_us.map(|us| us as u64), servers: servers(usable(), times, period_us), times: *times })
    }

    /// The count with the highest throughput. Until the traffic is known, and for one request at a time, the certificates hold.
    fn fastest(forecast: &Forecast, [certified, in_use]: [usize; 2]) -> Option<usize> {
        let pool = forecast.pool;
        if pool.load.sequences <= 1.0 || !forecast.traffic.is_known() {
            return (certified > 0).then_some(certified);
        }

        let favoured = |first: &Group| {
            let count = first.nodes as usize;
            let favour = |own: usize, factor: f64| if count == own { factor } else { 1.0 };
            (count, forecast.throughput(first) * favour(in_use, IN_USE_FAVOUR) * favour(certified, CERTIFIED_FAVOUR))
        };
        pool.firsts.iter().map(favoured).max_by(|a, b| a.1.total_cmp(&b.1)).map(|(count, _)| count)
    }

    /// The moving mean of `count`. The unit in doubt keeps decoding if it is in use.
    fn steady(&mut self, passed_us: f64, count: usize, is_in_use: impl Fn(usize) -> bool) -> usize {
        let (count, before) = (count as f64, self.mean.unwrap_or(count as f64));
        let time_us = if count > before { UP_US } else { DOWN_US };
        let mean = *self.mean.insert(before + (count - before) * (passed_us / time_us).min(1.0));
        (mean + 0.5 + if is_in_use(mean as usize) { HYSTERESIS } else { -HYSTERESIS }) as usize
    }
}

fn mean_sequences(unit: Unit) -> f64 {
    unit.iter().filter_map(|node| node.work.as_ref()).map(|work| f64::from(work.sequences)).sum::<f64>() / unit.len() as f64
}

/// The mean step times of the usable nodes. One without any `weight` counts only a little, since its times may be old or borrowed.
fn weighted_curve(nodes: &[Candidate], weight: impl Fn(&Candidate) -> Option<u32>) -> StepCurve {
    let mut sums = [0.0; StepTimes::TERMS];
    let mut total = 0.0;
    for node in nodes.iter().filter(|node| node.view.usable) {
        let Some(work) = &node.work else { continue };
        let weight = f64::from(weight(node).unwrap_or(0)) + 1e-3;
        total += weight;
        for (sum, term) in sums.iter_mut().zip(StepCurve::from(&work.times).0) {
            *sum += weight * term;
        }
    }
    StepCurve(sums.map(|sum| sum / total))
}

fn is_pinned(node: &Candidate) -> bool {
    node.report.is_none_or(|report| report.pinned)
}

/// A node that has not timed a phase is taken to be like one that has. `None` if there is none, or a usable node has no report.
pub(crate) fn share_times(nodes: &mut [Candidate]) -> Option<()> {
    let all = || nodes.iter().filter_map(|node| node.work.as_ref()).map(|work| &work.times);
    let both = all().find(|times| times.is_known());
    let decode = *both.or_else(|| all().find(|times| times.knows_decode))?;
    let prefill = *both.or_else(|| all().find(|times| times.knows_prefill))?;
    if nodes.iter().any(|node| node.view.usable && node.work.is_none()) {
        return None;
    }
    for Candidate { view, work, .. } in nodes {
        let Some(Work { times, backlog_us, .. }) = work.as_mut().filter(|work| !work.times.is_known()) else { continue };
        if !times.knows_prefill {
            times.terms_ps[StepTimes::PROMPT..].copy_from_slice(&prefill.terms_ps[StepTimes::PROMPT..]);
        }
        if !times.knows_decode {
            times.terms_ps[..StepTimes::PROMPT].copy_from_slice(&decode.terms_ps[..StepTimes::PROMPT]);
        }
        // A node that has only computed prompts counts its floor with them.
        if !(times.knows_decode && prefill.knows_decode) {
            times.terms_ps[StepTimes::PROMPT] = times.terms_ps[StepTimes::PROMPT].saturating_sub(times.terms_ps[StepTimes::FLOOR]);
        }
        if !times.knows_prefill {
            *backlog_us = view.queued_us(times);
        }
        (times.knows_decode, times.knows_prefill) = (true, true);
    }
    Some(())
}

/// Speeds are relative to a node with the `fastest` times.
fn servers<'a>(nodes: impl Iterator<Item = &'a Work>, fastest: &StepTimes, period_us: Option<f64>) -> Servers {
    let (mut ahead_us, mut total, mut top, token_us) = (0.0, 0.0, 0.0f64, StepCurve::from(fastest).token_us());
    for work in nodes {
        let curve = StepCurve::from(&work.times);
        let (own, relative) = (work.speed(&curve, period_us.unwrap_or(f64::MAX)), token_us / curve.token_us());
        ahead_us += relative * (work.backlog_us as f64).min(DEADLINE_WINDOW_US as f64 * own);
        (total, top) = (total + relative * own, top.max(relative * own));
    }
    Servers::new(ahead_us as u64, total, top)
}

impl Group {
    fn add(&mut self, node: &Candidate) {
        let Some(work) = &node.work else { return };
        let curve = StepCurve::from(&work.times);
        let rate = 1.0 / curve.token_us();
        self.curve.0.iter_mut().zip(curve.0).for_each(|(sum, term)| *sum += rate * term);
        self.nodes += 1.0;
        self.rate += rate;
        self.rate_squared += rate * rate;
        self.tokens_per_step += work.tokens_per_step();
        self.rows += f64::from(node.report.map_or(u32::MAX, |report| report.sequences_max));
        self.blocks += f64::from(node.view.load.total_blocks);
        let cache = node.cache.unwrap_or_default();
        self.cache_blocks += cache.capacity_blocks as f64;
        if node.tiers.as_ref().is_none_or(|tiers| tiers.load.shared.is_none()) {
            self.session_blocks += cache.working_set_blocks as f64;
        }
    }

    fn mean_curve(&self) -> StepCurve {
        StepCurve(self.curve.0.map(|sum| sum / self.rate))
    }

    /// The step of a single short sequence.
    fn floor_us(&self) -> f64 {
        self.mean_curve().decode_us(1.0, 0.0)
    }

    /// The step of the node that a typical sequence is on, if they all decode `load`. A small node beside a large one adds little.
    fn share_of(&self, load: &StepShape) -> StepShape {
        let nodes = self.rate * self.rate / self.rate_squared;
        StepShape::decoding((load.sequences / nodes).max(1.0), load.context / nodes)
    }
}

impl Pool {
    /// The counts from `pinned` on are compared, and `certified` is among them.
    fn new(nodes: &[Candidate], units: &[Unit], [pinned, certified]: [usize; 2], token_bytes: f64) -> Self {
        let mut pool = Self::default();
        let mut first = Group::default();
        for (later_units, unit) in (0..units.len()).rev().zip(units) {
            for node in *unit {
                first.add(node);
                pool.other_ranks += (unit.len() - 1) as f64;
            }
            let count = first.nodes as usize;
            if count >= pinned && (later_units.is_multiple_of(units.len().div_ceil(COUNTS_MAX)) || count == certified) {
                pool.firsts.push(first);
            }
        }
        if pool.other_ranks > 0.0 {
            pool.other_ranks /= first.nodes;
            pool.decode_curve = weighted_curve(nodes, |node| Some(node.work?.sequences));
            pool.prefill_curve = weighted_curve(nodes, |node| Some(node.report?.prefill_permille));
        }
        let (mut links, mut bytes_per_s) = (0.0, 0.0);
        for (node, work) in nodes.iter().filter(|node| node.view.usable).filter_map(|node| Some((node, node.work.as_ref()?))) {
            let rate_before = pool.all.rate;
            pool.all.add(node);
            pool.load.sequences += f64::from(work.sequences);
            pool.load.context += work.context_tokens as f64;
            pool.used_blocks += if work.sequences > 0 { work.used_blocks.into() } else { 0.0 };
            let share = node.report.map_or(0.0, |report| f64::from(report.prefill_permille) / 1e3);
            pool.admitted += (pool.all.rate - rate_before) * share;
            pool.demand += (pool.all.rate - rate_before) * (share / UTILIZATION + work.backlog_us as f64 / BACKLOG_US);
            links += f64::from(node.view.load.send_bytes_per_s > 0);
            bytes_per_s += node.view.load.send_bytes_per_s as f64;
        }
        pool.send_us = if links > 0.0 { token_bytes * 1e6 * links / bytes_per_s } else { 0.0 };
        pool
    }

    /// The prefill speed that is left if `first` decode. `None` if they do not hold the load.
    fn spare(&self, first: &Group, period_us: f64) -> Option<f64> {
        let (curve, period_us, others) =
            (first.mean_curve(), period_us * first.tokens_per_step / first.nodes, self.all.rate - first.rate);
        let each = first.share_of(&self.load);
        let holds = self.load.sequences <= FILL * first.rows
            && self.used_blocks <= FILL * first.blocks
            && curve.decode_us(each.sequences / FILL, each.context / FILL) <= period_us
            && self.can_receive(first);
        holds.then(|| FREE_WORTH * others + first.rate * curve.speed(each, period_us))
    }

    /// Whether the links of `first` take the KV of the prompts that the other nodes compute.
    fn can_receive(&self, first: &Group) -> bool {
        let (senders, sender_rate) = (self.all.nodes - first.nodes, self.all.rate - first.rate);
        if senders == 0.0 {
            return true;
        }

        // Only senders measure their links. A faster node has more GPUs, and by default as many more data connections.
        let links = first.nodes.max(senders * first.rate / sender_rate);
        LINK_HEADROOM * self.send_us * sender_rate.min(UTILIZATION * self.demand) <= links
    }

    /// A step without prompts, if `first` decode.
    fn step_us(&self, first: &Group) -> f64 {
        let each = first.share_of(&self.load);
        first.mean_curve().decode_us(each.sequences, each.context)
    }

    /// The share of its capacity that the busier phase uses if `first` decode. `None` if they do not hold the load.
    fn busy(&self, first: &Group, period_us: f64) -> Option<f64> {
        let (spare, floor_us) = (self.spare(first, period_us)?, first.floor_us());
        let time = (self.step_us(first) - floor_us) / (period_us * first.tokens_per_step / first.nodes - floor_us).max(1.0);
        let decode = time.max(self.load.sequences / first.rows).max(self.used_blocks / first.blocks.max(1.0));
        let prefill = (UTILIZATION * self.demand + (self.offered[1] - 1.0) * self.admitted) / spare;
        Some((PREFILL_WEIGHT * prefill).max(decode * self.offered[0]))
    }

    /// The count whose busier phase is least busy. Of equals the largest, which moves the least KV.
    fn balanced(&self, period_us: f64) -> Option<usize> {
        let mut best: Option<(&Group, f64)> = None;
        for first in &self.firsts {
            // A sequence costs a slow node most of its prefill speed, so such nodes decode only if the others cannot hold the load.
            if best.is_some_and(|(fewer, _)| first.floor_us() > SLOW_FLOOR * fewer.floor_us()) {
                break;
            }
            if let Some(busy) = self.busy(first, period_us).filter(|busy| best.is_none_or(|(_, least)| *busy <= least)) {
                best = Some((first, busy));
            }
        }
        best.map(|(first, _)| first.nodes as usize)
    }

    /// The shortest period at which `count` decoding nodes leave prompts enough speed. `None` unless the load is light for them.
    fn light_period_us(&self, count: usize) -> Option<f64> {
        let (most, own) = (self.firsts.last()?, self.firsts.iter().find(|first| first.nodes as usize == count)?);
        let step_us = self.step_us(most);
        let shortest_us = step_us * most.nodes / most.tokens_per_step * FIRST_TARGET;
        let mut periods = std::iter::successors(Some(shortest_us), |period_us| Some(period_us * TARGET_GROWTH)).take(TARGETS);
        let period_us = periods.find(|period_us| self.spare(own, *period_us).is_some_and(|spare| spare >= self.demand))?;
        // Fewer nodes must not decode more slowly than all would with the prompts between their steps.
        let aggregated_us = step_us / (1.0 - (UTILIZATION * self.demand / self.all.rate).min(0.9));
        (self.step_us(own) <= SLOWER_MAX * aggregated_us && self.busy(own, period_us)? < LIGHT).then_some(period_us)
    }
}
