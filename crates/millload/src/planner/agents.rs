//! `millload size --sessions`: how many agents a cluster holds, and what so many agents need.
//!
//! An agent is a user of a closed loop, who has one session open at all times. `load` makes a run's plan from the trace, `trial` runs
//! and judges it, `estimate` says where a search starts, and `search` chooses the runs.

mod commands;
mod estimate;
mod load;
mod report;
mod search;
mod tally;
mod trial;

use anyhow::{Context, Result, bail, ensure};
use bytesize::ByteSize;
use clap::{Args, value_parser};
use millload::command::Verdict;
use millload::plan::Plan;
use millrace_files::text::Lines;
use millrace_simulator::Setup;

use self::estimate::Estimate;
use self::load::Load;
use self::report::Findings;
use self::search::{Candidate, Question};
use self::trial::Runner;
use super::idle::IdleCheck;
use super::layouts::{Family, Mode};
use super::size::SizeArgs;
use super::workload::WorkloadArgs;

/// The most agents that a run has.
const SESSIONS_MAX: u32 = 100_000;
/// A host with eight GPUs commonly has 2 TiB, of which the KV pools can take three quarters.
const HOST_BYTES_PER_GPU: ByteSize = ByteSize::gib(192);
/// Fixed pools seldom win with agents, and each mode costs several runs.
const MODES: [Mode; 2] = [Mode::Elastic, Mode::Aggregated];

/// The number of agents to size for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Goal {
    /// As many as the cluster holds.
    Most,
    Exactly(u32),
}

#[derive(Args, Debug)]
#[command(next_help_heading = "Sizing by sessions")]
pub struct AgentArgs {
    /// Size for agents that each keep a session open: what N of them need, or with `max` how many a cluster holds
    #[arg(long, visible_alias = "agents", value_name = "N|max", value_parser = goal)]
    #[arg(conflicts_with_all = ["rate", "speed", "spread", "warm_up", "max_concurrency"])]
    sessions: Option<Goal>,
    /// The cluster has so many decode nodes; --devices states its GPUs instead
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024), conflicts_with_all = ["devices", "devices_max"])]
    decode: Option<u32>,
    /// The cluster also has so many prefill nodes
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(..=1024), requires = "decode")]
    prefill: Option<u32>,
    /// Most host memory for KV to try, for each GPU [default: 192GiB]
    #[arg(long, value_name = "SIZE", conflicts_with = "kv_host_size")]
    kv_host_max: Option<ByteSize>,
}

fn goal(text: &str) -> Result<Goal, String> {
    match text.parse() {
        Ok(sessions @ 1..=SESSIONS_MAX) => Ok(Goal::Exactly(sessions)),
        _ if text == "max" => Ok(Goal::Most),
        _ => Err(format!("expected max, or a number from 1 to {SESSIONS_MAX}")),
    }
}

impl AgentArgs {
    /// The workload's plan. With `--sessions`, the turns of a trace are joined into their sessions.
    pub fn plan(&self, workload: &WorkloadArgs) -> Result<Plan> {
        let mut workload = workload.clone();
        workload.is_compact = true;
        if self.sessions.is_some() && !is_plan(&workload)? {
            workload.max_concurrency = Some(1);
        }
        workload.plan()
    }

    /// The nodes of the cluster, if the flags state them.
    pub fn stated_nodes(&self) -> Option<u32> {
        Some(self.decode? + self.prefill.unwrap_or(0))
    }

    /// `None` if the search is for a request rate. The users of a closed loop count as `--sessions`.
    pub fn goal(&self, plan: &Plan) -> Result<Option<Goal>> {
        let goal = self.sessions.or(plan.header.users.map(Goal::Exactly));
        if let Some(Goal::Exactly(sessions)) = goal {
            ensure!((1..=SESSIONS_MAX).contains(&sessions), "sizing takes 1 to {SESSIONS_MAX} sessions, not {sessions}");
        } else {
            ensure!(self.kv_host_max.is_none(), "--kv-host-max needs --sessions N; otherwise --kv-host-size states the memory");
        }
        ensure!(goal.is_some() || self.decode.is_none(), "--decode needs --sessions; for a request rate, give --devices");
        Ok(goal)
    }
}

fn is_plan(workload: &WorkloadArgs) -> Result<bool> {
    if workload.file.is_dir() {
        return Ok(false);
    }
    let first = Lines::open(&workload.file)?.next().transpose()?;
    Ok(first.is_some_and(|line| line.text.contains("\"millload_plan\"")))
}

pub fn main(args: &SizeArgs, goal: Goal, plan: &Plan, base: &Setup) -> Result<Verdict> {
    let workload = &args.workload;
    let load = Load::new(plan, base.model.spec.max_positions as u64).with_context(|| workload.file.display().to_string())?;
    ensure!(workload.speed == 1.0, "--speed changes arrival times, which a closed loop does not have");
    ensure!(workload.about(plan, 1.0).warm_up_s == 0.0, "--warm-up does not apply to sessions; each run has its own warm-up");
    let runner = Runner::new(args, base, &load);
    let question = Question {
        runner: &runner,
        goal,
        candidates: candidates(args, goal, base, &load)?,
        host_bytes_per_gpu_max: args.agents.kv_host_max.unwrap_or(HOST_BYTES_PER_GPU).as_u64(),
    };
    if let Some(prices) = &args.prices {
        prices.check(base, question.searches_disk())?;
    }
    if !args.quiet {
        question.show_estimates()?;
    }
    let (findings, absent) = question.answer()?;
    // `simulate` cannot change the users of a plan.
    let shared_flags = if is_plan(workload)? { None } else { commands::shared_flags(!base.other_devices.is_empty()) };
    let range = findings.first().map(|best| question.range(best)).transpose()?.flatten();
    let limits = question.limits(findings.first())?;
    Findings { question: &question, findings: &findings, absent: &absent, shared_flags }.report(range, limits).publish(&args.out)
}

/// One for each mode, parallel size and step that the flags allow. Both pools have the same parallel size.
fn candidates(args: &SizeArgs, goal: Goal, base: &Setup, load: &Load) -> Result<Vec<Candidate>> {
    let is_given = args.devices.is_some() || args.agents.decode.is_some();
    ensure!(is_given || goal != Goal::Most, "--sessions max needs a cluster; give --devices, or --decode and --prefill");

    // A run measures only some of the sessions, and those may miss the SLO less often than all do.
    let miss_share = 2.0 * (1.0 - args.attainment);
    let (groups, turns) = (args.tenants.groups(load.trace), load.sessions.concat());
    let idle = IdleCheck::new(base, &groups, &args.workload.about(load.trace, 1.0), &turns, miss_share);

    let mut candidates = Vec::new();
    for family in args.families(&MODES, &args.pools(base, load.longest_tokens())?) {
        if family.prefill.parallel != family.decode.parallel {
            continue;
        }
        let estimate = Estimate::new(load, &family.setup(base), &args.workload.slo)?;
        let mut candidate = Candidate::new(family, estimate, args.devices_max);
        candidate.too_slow = idle.too_slow(&family);
        candidate.is_tight = idle.is_tight(&family);
        if is_given {
            let Some(layout) = given_layout(args, &candidate) else { continue };
            candidate.fix(layout);
        }
        candidates.push(candidate);
    }
    match args.devices {
        _ if !candidates.is_empty() => Ok(candidates),
        Some(devices) => bail!("no layout of these modes and parallel sizes has exactly {devices} GPUs"),
        None => bail!("the modes disaggregated and pinned need --prefill"),
    }
}

/// The candidate's layout on the cluster that the flags state, if it has one.
fn given_layout(args: &SizeArgs, candidate: &Candidate) -> Option<Family> {
    let family = candidate.family;
    if let Some(devices) = args.devices {
        let replicas = devices / family.with(0, 1).devices();
        return (replicas >= candidate.replicas_min())
            .then(|| candidate.layout(replicas))
            .filter(|layout| layout.devices() == devices);
    }
    let decode = args.agents.decode?;
    let prefill = args.agents.prefill.unwrap_or(0);
    match family.mode {
        Mode::Aggregated => Some(family.with(0, prefill + decode)),
        Mode::Disaggregated | Mode::Pinned if prefill == 0 => None,
        _ => Some(family.with(prefill, decode)),
    }
}
