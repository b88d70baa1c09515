//! The searches by sessions: for the most agents on a cluster, and for the fewest GPUs and then the least memory for some agents.
//!
//! They assume that more nodes, more memory and fewer agents never hurt. Only the winner is checked on longer runs.

use anyhow::Result;
use bytesize::GIB;
use millrace_types::limits::NODES_MAX;

use super::estimate::Estimate;
use super::trial::{Cluster, Run, Runner, Trial};
use super::{Goal, SESSIONS_MAX};
use crate::planner::bracket::{Bracket, memory_bracket};
use crate::planner::layouts::{Family, Mode};
use crate::planner::length::CHANGE_MAX;
use crate::planner::prices::Cost;
use crate::planner::pruning::{Absent, Rounds};
use crate::planner::report::Range;
use crate::planner::size::RUNS_PER_FAMILY;
use crate::planner::{limits, map_parallel};

/// Numbers of agents are found to within this factor.
const SESSIONS_RESOLUTION: f64 = 1.05;
/// The factor between the estimate of a number of agents or nodes, and the second try.
const STRIDE: f64 = 1.2;
/// While the GPUs are counted, nodes have this many times the cache that the estimate asks for, so that memory is no limit.
const AMPLE: f64 = 2.0;
/// A curve has points at about these multiples of its layout's agents. A run within [`CURVE_NEAR`] of one stands for it.
const CURVE_POINTS: [f64; 3] = [1.0 / 3.0, 2.0 / 3.0, 4.0 / 3.0];
const CURVE_NEAR: f64 = 0.15;

/// A family of layouts that is searched.
pub struct Candidate {
    pub family: Family,
    pub estimate: Estimate,
    /// Why its steps miss the SLO on an idle node, if they do.
    pub too_slow: Option<String>,
    /// Whether they nearly do.
    pub is_tight: bool,
    /// Its only layout, if the flags state the cluster.
    given: Option<Family>,
    replicas_max: u32,
}

pub struct Question<'a> {
    pub runner: &'a Runner<'a>,
    pub goal: Goal,
    pub candidates: Vec<Candidate>,
    pub host_bytes_per_gpu_max: u64,
}

/// A cluster that holds its agents.
#[derive(Clone)]
pub struct Finding {
    /// An index into [`Question::candidates`].
    pub candidate: usize,
    pub trial: Trial,
    /// False if less memory was not tried, because another layout has fewer GPUs.
    pub has_least_memory: bool,
    /// The same search on runs of half the length, if it gave the same answer and nearly the same rate of turns.
    pub shorter: Option<Trial>,
    /// Complete runs of the cluster, by their number of agents.
    pub curve: Vec<Trial>,
}

impl Candidate {
    pub fn new(family: Family, estimate: Estimate, devices_max: u32) -> Self {
        let replicas_max = (devices_max / family.with(0, 1).devices()).min((NODES_MAX / family.decode.parallel.data) as u32);
        Self { family, estimate, too_slow: None, is_tight: false, given: None, replicas_max }
    }

    /// Allows only this layout.
    pub const fn fix(&mut self, layout: Family) {
        self.given = Some(layout);
        self.replicas_max = replicas(&layout);
    }

    pub fn replicas_min(&self) -> u32 {
        match (self.given, self.family.mode) {
            (Some(layout), _) => replicas(&layout),
            (None, Mode::Disaggregated | Mode::Pinned) => 2,
            (None, Mode::Elastic | Mode::Aggregated) => 1,
        }
    }

    /// Fixed pools are divided as the estimate divides a node's time.
    pub fn layout(&self, replicas: u32) -> Family {
        let prefill = match self.family.mode {
            Mode::Aggregated => 0,
            Mode::Elastic => replicas / 3,
            Mode::Disaggregated | Mode::Pinned => {
                ((f64::from(replicas) * self.estimate.prefill_share).round() as u32).clamp(1, replicas - 1)
            }
        };
        let layout = self.given.unwrap_or(self.family.with(prefill, replicas - prefill));
        // Without prefill nodes their kind of GPU means nothing, and several candidates have this one layout.
        if layout.prefill.replicas == 0 {
            Family { prefill: layout.decode, ..layout }.with(0, layout.decode.replicas)
        } else {
            layout
        }
    }
}

const fn replicas(layout: &Family) -> u32 {
    layout.prefill.replicas + layout.decode.replicas
}

/// Rounds a size up to four significant bits, and to whole MiB.
fn rounded(bytes: u64) -> u64 {
    bytes.next_multiple_of(1 << bytes.max(1).ilog2().saturating_sub(3).max(20))
}

impl Finding {
    const fn new(candidate: usize, trial: Trial, has_least_memory: bool) -> Self {
        Self { candidate, trial, has_least_memory, shorter: None, curve: Vec::new() }
    }

    const fn devices(&self) -> u32 {
        self.trial.run.cluster.layout.devices()
    }
}

impl Question<'_> {
    fn searches_host(&self) -> bool {
        self.goal != Goal::Most && self.runner.args.nodes.kv_host_size.is_none()
    }

    pub fn searches_disk(&self) -> bool {
        self.goal != Goal::Most && self.runner.args.nodes.kv_disk_size.is_none()
    }

    /// Whether a cluster has more host memory than the search may give it, because a node cannot run with less.
    pub fn exceeds_host_max(&self, cluster: &Cluster) -> bool {
        self.searches_host() && cluster.host_bytes > self.host_bytes_max(&cluster.layout)
    }

    fn host_bytes_max(&self, layout: &Family) -> u64 {
        self.host_bytes_per_gpu_max.saturating_mul(layout.decode.parallel.node_ranks() as u64)
    }

    pub fn cost(&self, cluster: &Cluster) -> Option<Cost> {
        Some(self.runner.args.prices.as_ref()?.cost(&cluster.setup(self.runner.base)))
    }

    /// What an hour costs, or without prices the number of GPUs.
    fn price(&self, cluster: &Cluster) -> f64 {
        self.cost(cluster).map_or(cluster.layout.devices().into(), |cost| cost.per_hour)
    }

    fn rounds(&self) -> Rounds {
        let (families, too_slow) = self.candidates.iter().map(|candidate| (candidate.family, candidate.too_slow.clone())).unzip();
        Rounds::new(self.runner.args.pruning(), families, |at| self.candidates[at].is_tight, too_slow)
    }

    /// Prints what arithmetic expects of the candidates that are searched first.
    pub fn show_estimates(&self) -> Result<()> {
        let first = self.rounds().rounds.into_iter().take(1).flatten().map(|at| &self.candidates[at]);
        for candidate in first.filter(|candidate| candidate.too_slow.is_none()) {
            let cluster = match self.goal {
                Goal::Most => self.as_stated(candidate.layout(candidate.replicas_max))?,
                Goal::Exactly(sessions) => {
                    self.with_ample_memory(candidate, self.expected_replicas(candidate, sessions)?, sessions)?
                }
            };
            let agents = self.expected_sessions(candidate, &cluster);
            eprintln!(
                "estimate: {} with {} holds about {agents:.0} agents",
                cluster.layout.name(self.runner.base),
                cluster.memory()
            );
        }
        Ok(())
    }

    /// Warnings if faster links or storage would hold more agents for each GPU than the best finding.
    pub fn limits(&self, best: Option<&Finding>) -> Result<Vec<String>> {
        let Runner { args, base, load, .. } = *self.runner;
        let failed = self.runner.trials().iter().rev().filter(|trial| !trial.holds()).map(|trial| trial.run).collect();
        let nearest = limits::nearest(self.runner.base, failed, best.map(|best| &best.trial.run), |run| {
            (run.cluster.layout, run.sessions.into())
        });
        let Some(run) = nearest else { return Ok(Vec::new()) };
        let pool = run.cluster.layout.with(0, 0).decode;
        let Some(candidate) = self.candidates.iter().find(|candidate| candidate.family.decode == pool) else {
            return Ok(Vec::new());
        };
        let success = format!("{} holds {} agents", run.cluster.layout.name(self.runner.base), run.sessions);
        limits::warnings(&run.cluster.setup(base), &success, |faster| {
            let mut runner = Runner::new(args, faster, load);
            runner.label = "with faster links or storage: ";
            Ok(runner.judge(run, &candidate.estimate)?.holds())
        })
    }

    /// The clusters that hold their agents, best first, and for each candidate the reason that it would have none.
    pub fn answer(&self) -> Result<(Vec<Finding>, Vec<Absent>)> {
        let mut findings = Vec::new();
        let mut rounds = self.rounds();
        self.runner.runs.expect((RUNS_PER_FAMILY + CURVE_POINTS.len()) * rounds.expected());
        let merit = |Finding { trial: Trial { run, .. }, .. }: &Finding| {
            (run.cluster.layout, f64::from(run.sessions) / self.price(&run.cluster))
        };
        loop {
            // A candidate that could not match the findings is searched again if a longer run has made them worse.
            rounds.search(&mut findings, self.runner.args.jobs, merit, |at, needed, _| self.search(at, None, needed))?;
            findings.sort_by_key(|finding| finding.candidate);
            findings = self.with_least_memory(&findings)?;
            self.rank(&mut findings);
            let Some(best) = findings.first().filter(|best| best.shorter.is_none()).cloned() else { break };
            let longer = Run { doublings: best.trial.run.doublings + 1, ..best.trial.run };
            if self.runner.is_too_long(longer, &self.candidates[best.candidate].estimate) {
                break;
            }
            self.lengthen(&mut findings, best, longer)?;
        }

        let with_findings = Vec::from_iter(findings.iter().map(|finding| finding.candidate));
        let mut clusters = Vec::new();
        findings.retain(|finding| {
            let cluster = finding.trial.run.cluster;
            let is_new = !clusters.contains(&cluster);
            clusters.push(cluster);
            is_new
        });

        let with_curve = |finding: &Finding| Ok(Finding { curve: self.curve(finding)?, ..finding.clone() });
        let absent =
            (0..self.candidates.len()).map(|at| if with_findings.contains(&at) { Absent::Beaten } else { rounds.absent(at) });
        Ok((map_parallel(&findings, self.runner.args.jobs, with_curve)?, absent.collect()))
    }

    /// `None` if the flags state both the cluster and the agents.
    pub fn range(&self, best: &Finding) -> Result<Option<Range>> {
        let candidate = &self.candidates[best.candidate];
        let own = best.shorter.as_ref().unwrap_or(&best.trial).run;
        let (unit, amount): (_, fn(Run) -> f64) = match self.goal {
            Goal::Most => ("agents", |run| run.sessions.into()),
            Goal::Exactly(_) if candidate.given.is_some() => return Ok(None),
            Goal::Exactly(_) => ("GPUs", |run| run.cluster.layout.devices().into()),
        };

        let range = Range::find(self.runner.base, unit, amount(own), |base| {
            let mut runner = Runner::new(self.runner.args, base, self.runner.load);
            runner.label = if base.step_time_factor < 1.0 { "with faster steps: " } else { "with slower steps: " };
            let question = Question { runner: &runner, candidates: Vec::new(), ..*self };
            let found = match self.goal {
                Goal::Most => question.most_sessions(candidate, Some(own), 0.0)?,
                Goal::Exactly(sessions) => question.fewest_nodes(candidate, sessions, Some(own), 0.0)?,
            };
            Ok(found.map(|trial| amount(trial.run)))
        })?;
        Ok(Some(range))
    }

    /// Repeats the best finding on a longer run. If that does not hold, searches its candidate again at that length.
    fn lengthen(&self, findings: &mut Vec<Finding>, best: Finding, longer: Run) -> Result<()> {
        let trial = self.runner.judge(longer, &self.candidates[best.candidate].estimate)?;
        if trial.holds() {
            let is_settled = trial.rate_change(&best.trial) < CHANGE_MAX;
            findings[0] = Finding { trial, shorter: is_settled.then_some(best.trial), ..best };
            return Ok(());
        }
        findings.retain(|finding| finding.candidate != best.candidate);
        if let Some(mut finding) = self.search(best.candidate, Some(longer), 0.0)? {
            let one_step_fewer = (f64::from(longer.sessions) / SESSIONS_RESOLUTION).floor();
            let is_near = self.goal == Goal::Most && f64::from(finding.trial.run.sessions) >= one_step_fewer;
            if is_near && finding.trial.rate_change(&best.trial) < CHANGE_MAX {
                finding.shorter = Some(best.trial);
            }
            findings.push(finding);
        }
        Ok(())
    }

    /// By the cost of an agent, or without prices by its GPUs. Of equals, one without a disk comes first, then the least memory.
    fn rank(&self, findings: &mut [Finding]) {
        let key = |Finding { trial, .. }: &Finding| {
            let Run { cluster, sessions, .. } = trial.run;
            let [disk, host] = [cluster.disk_bytes, cluster.host_bytes].map(|bytes| bytes as f64 * f64::from(cluster.nodes()));
            [self.price(&cluster) / f64::from(sessions), disk, host, -trial.counts.attainment()]
        };
        findings.sort_by(|a, b| key(a).partial_cmp(&key(b)).unwrap_or(std::cmp::Ordering::Equal));
    }

    /// Searches a candidate from its estimate, or from a run that is `near` and at that run's length. It leaves out the
    /// clusters that would hold fewer than `merit_needed` agents for each unit of their price.
    fn search(&self, at: usize, near: Option<Run>, merit_needed: f64) -> Result<Option<Finding>> {
        let candidate = &self.candidates[at];
        let best = match self.goal {
            Goal::Most => self.most_sessions(candidate, near, merit_needed)?,
            Goal::Exactly(sessions) => self.fewest_nodes(candidate, sessions, near, merit_needed)?,
        };
        Ok(best.map(|trial| Finding::new(at, trial, !self.searches_host() && !self.searches_disk())))
    }

    /// The memory that the flags state, or a node's defaults in whole GiB.
    fn as_stated(&self, layout: Family) -> Result<Cluster> {
        let setup = layout.setup(self.runner.base);
        let mut host_bytes = setup.pool_bytes(&layout.decode)?.host;
        if setup.host_bytes.is_none() && host_bytes > GIB {
            host_bytes = host_bytes.next_multiple_of(GIB);
        }
        Ok(Cluster { layout, host_bytes, disk_bytes: setup.disk_bytes })
    }

    /// The least host memory, which is a copy of the GPUs' pool, and the most that may be tried.
    fn host_bytes_range(&self, layout: Family) -> Result<(u64, u64)> {
        let setup = layout.setup(self.runner.base);
        let bytes = setup.pool_bytes(&layout.decode)?;
        if !self.searches_host() {
            return Ok((bytes.host, bytes.host));
        }
        // With offloading, the default is what holds the longest context.
        let least = if setup.kv_offload { bytes.host } else { bytes.device };
        Ok((least, self.host_bytes_max(&layout).max(least)))
    }

    /// The agents that arithmetic expects a cluster to hold. A disk has copies of what host memory holds.
    fn expected_sessions(&self, candidate: &Candidate, cluster: &Cluster) -> f64 {
        let nodes = f64::from(cluster.nodes());
        let cache_bytes = nodes * cluster.host_bytes.max(cluster.disk_bytes) as f64 + self.runner.base.shared_bytes as f64;
        candidate.estimate.sessions_in(cache_bytes).min(nodes * candidate.estimate.sessions_per_node)
    }

    fn most_sessions(&self, candidate: &Candidate, near: Option<Run>, merit_needed: f64) -> Result<Option<Trial>> {
        let cluster = self.as_stated(candidate.layout(candidate.replicas_max))?;
        let bracket = Bracket {
            range: ((merit_needed * self.price(&cluster)).ceil() as u64).max(1)..=SESSIONS_MAX.into(),
            first: near.map_or(self.expected_sessions(candidate, &cluster) as u64, |run| run.sessions.into()),
            stride: if near.is_some() { SESSIONS_RESOLUTION } else { STRIDE },
            resolution: SESSIONS_RESOLUTION,
        };
        let doublings = near.map_or(0, |run| run.doublings);
        let mut best = None;
        bracket.search(|sessions| {
            let run = Run { cluster, sessions: sessions as u32, doublings };
            Ok(!self.keep_if_it_holds(run, candidate, &mut best)?)
        })?;
        Ok(best)
    }

    fn keep_if_it_holds(&self, run: Run, candidate: &Candidate, best: &mut Option<Trial>) -> Result<bool> {
        let trial = self.runner.judge(run, &candidate.estimate)?;
        let holds = trial.holds();
        if holds {
            *best = Some(trial);
        }
        Ok(holds)
    }

    /// The cache that the estimate asks of each node of a cluster.
    fn expected_bytes(candidate: &Candidate, cluster: &Cluster, sessions: u32) -> u64 {
        let bytes = candidate.estimate.cache_bytes(f64::from(sessions) / f64::from(cluster.nodes()));
        (bytes as u64).max(candidate.estimate.longest_bytes)
    }

    fn ample_bytes(candidate: &Candidate, cluster: &Cluster, sessions: u32) -> u64 {
        rounded((AMPLE * Self::expected_bytes(candidate, cluster, sessions) as f64) as u64)
    }

    /// The layout with ample host memory, and with an ample disk if it cannot have that.
    fn with_ample_memory(&self, candidate: &Candidate, replicas: u32, sessions: u32) -> Result<Cluster> {
        let mut cluster = self.as_stated(candidate.layout(replicas))?;
        let ample = Self::ample_bytes(candidate, &cluster, sessions);
        let (least, most) = self.host_bytes_range(cluster.layout)?;
        cluster.host_bytes = rounded(ample.max(cluster.host_bytes)).clamp(least, most);
        if self.searches_disk() && cluster.host_bytes < ample {
            cluster.disk_bytes = ample;
        }
        Ok(cluster)
    }

    /// The fewest nodes that arithmetic expects to hold so many agents.
    fn expected_replicas(&self, candidate: &Candidate, sessions: u32) -> Result<u32> {
        let mut replicas = candidate.replicas_min();
        while replicas < candidate.replicas_max {
            if self.expected_sessions(candidate, &self.with_ample_memory(candidate, replicas, sessions)?) >= sessions.into() {
                break;
            }
            replicas += 1;
        }
        Ok(replicas)
    }

    fn fewest_nodes(&self, candidate: &Candidate, sessions: u32, near: Option<Run>, merit_needed: f64) -> Result<Option<Trial>> {
        let is_cheap_enough = |replicas: &u32| {
            let without_memory = Cluster { layout: candidate.layout(*replicas), host_bytes: 0, disk_bytes: 0 };
            merit_needed * self.price(&without_memory) <= f64::from(sessions)
        };
        let max = (candidate.replicas_min()..=candidate.replicas_max).take_while(is_cheap_enough).last().unwrap_or(0);
        let min = candidate.replicas_min();
        let first = near.map_or_else(|| self.expected_replicas(candidate, sessions), |run| Ok(replicas(&run.cluster.layout)))?;
        let bracket =
            Bracket { range: min.into()..=max.into(), first: first.into(), stride: STRIDE, resolution: SESSIONS_RESOLUTION };
        let doublings = near.map_or(0, |run| run.doublings);
        let mut best = None;
        bracket.search(|replicas| {
            let cluster = self.with_ample_memory(candidate, replicas as u32, sessions)?;
            self.keep_if_it_holds(Run { cluster, sessions, doublings }, candidate, &mut best)
        })?;
        Ok(best)
    }

    /// Lowers the memory of the findings whose rank depends on it: all with prices, and otherwise those with the fewest GPUs.
    fn with_least_memory(&self, findings: &[Finding]) -> Result<Vec<Finding>> {
        let fewest = findings.iter().map(Finding::devices).min();
        let lowered = map_parallel(findings, self.runner.args.jobs, |finding| {
            let may_win = self.runner.args.prices.is_some() || Some(finding.devices()) == fewest;
            if finding.has_least_memory || !may_win {
                return Ok(vec![finding.clone()]);
            }
            let trials = self.least_memory(&self.candidates[finding.candidate], &finding.trial)?;
            Ok(trials.into_iter().map(|trial| Finding::new(finding.candidate, trial, true)).collect())
        })?;
        Ok(lowered.into_iter().flatten().collect())
    }

    /// The least host memory without a disk, and if a disk saves some of that, the least disk. One of them exists, since `ample` holds.
    fn least_memory(&self, candidate: &Candidate, ample: &Trial) -> Result<Vec<Trial>> {
        let run = ample.run;
        let stated = self.as_stated(run.cluster.layout)?;
        let (least, _) = self.host_bytes_range(stated.layout)?;
        let expected = Self::expected_bytes(candidate, &stated, run.sessions);
        let hosts = |least: u64, first: u64| memory_bracket(least, run.cluster.host_bytes, first);
        let with = |host_bytes, disk_bytes| Run { cluster: Cluster { host_bytes, disk_bytes, ..stated }, ..run };
        let plain = self.least(candidate, hosts(least, expected), |bytes| with(bytes, stated.disk_bytes))?;
        let mut trials = Vec::from_iter(plain);
        // A node loads from its disk into host memory, so it keeps at least its default pool beside one.
        let default = stated.host_bytes.min(run.cluster.host_bytes);
        let plain_bytes = trials.first().map(|plain| plain.run.cluster.host_bytes);
        if !self.searches_disk() || plain_bytes.is_some_and(|bytes| bytes <= rounded(default)) {
            return Ok(trials);
        }
        let disk_max = Self::ample_bytes(candidate, &stated, run.sessions);
        let hosts = if plain_bytes.is_some() { memory_bracket(default, default, default) } else { hosts(default, default) };
        if let Some(found) = self.least(candidate, hosts, |bytes| with(bytes, disk_max))? {
            let host_bytes = found.run.cluster.host_bytes;
            let disks = memory_bracket(expected.min(disk_max), disk_max, expected);
            trials.extend(self.least(candidate, disks, |bytes| with(host_bytes, bytes))?);
        }
        Ok(trials)
    }

    /// The run that holds with the fewest bytes.
    fn least(&self, candidate: &Candidate, bracket: Bracket, run: impl Fn(u64) -> Run) -> Result<Option<Trial>> {
        let most = *bracket.range.end();
        let mut best = None;
        bracket.search(|bytes| self.keep_if_it_holds(run(rounded(bytes).min(most)), candidate, &mut best))?;
        Ok(best)
    }

    /// The run of the fewest further agents that a finding's cluster does not hold.
    pub fn first_failure(&self, finding: &Finding) -> Option<Trial> {
        let own = finding.trial.run;
        let mut trials = self.runner.trials();
        trials.retain(|trial| trial.run.cluster == own.cluster && trial.run.sessions > own.sessions && !trial.holds());
        trials.into_iter().min_by_key(|trial| trial.run.sessions)
    }

    /// The complete runs of a finding's cluster, and further ones where the search has left gaps.
    fn curve(&self, finding: &Finding) -> Result<Vec<Trial>> {
        let own = finding.trial.run;
        let mut curve = self.runner.trials();
        curve.retain(|trial| trial.run.cluster == own.cluster && trial.figures.is_some());
        for share in CURVE_POINTS {
            let wanted = share * f64::from(own.sessions);
            let sessions = (if share < 1.0 { wanted.round() } else { wanted.ceil() } as u32).max(1);
            if !curve.iter().any(|trial| f64::from(trial.run.sessions.abs_diff(sessions)) <= CURVE_NEAR * wanted) {
                let run = Run { sessions, doublings: 0, ..own };
                curve.push(self.runner.measure(run, &self.candidates[finding.candidate].estimate)?);
            }
        }
        // A shorter run of more agents may have held, although the search has since found that they are too many.
        curve.retain(|trial| self.goal != Goal::Most || trial.run.sessions <= own.sessions || !trial.holds());
        curve.sort_by_key(|trial| (trial.run.sessions, std::cmp::Reverse(trial.run.doublings)));
        curve.dedup_by_key(|trial| trial.run.sessions);
        Ok(curve)
    }
}
