//! One simulated run of some agents on one cluster. Runs are remembered, so a search may ask for one again.

use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use bytesize::{GB, GIB, MIB, TB, TIB};
use millload::sessions::Sessions;
use millload::summary::About;
use millrace_simulator::{Setup, Simulator};

use super::estimate::Estimate;
use super::load::Load;
use super::tally::{Counts, Length, Shortfall, Tally};
use crate::planner::layouts::Family;
use crate::planner::progress::{Progress, Runs};
use crate::planner::replay::Replay;
use crate::planner::size::SizeArgs;

/// A run measures at least so many sessions, and so many turns if the trace has them.
const SESSIONS_MIN: usize = 8;
const TURNS_MIN: usize = 1000;
const UNITS: [(&str, u64); 4] = [("TiB", TIB), ("TB", TB), ("GiB", GIB), ("GB", GB)];

/// A layout with the memory of each node.
#[derive(Clone, Copy, Debug)]
pub struct Cluster {
    pub layout: Family,
    pub host_bytes: u64,
    pub disk_bytes: u64,
}

/// What is run.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Run {
    pub cluster: Cluster,
    pub sessions: u32,
    /// How often the shortest length is doubled.
    pub doublings: u32,
}

/// A run and its result.
#[derive(Clone, Debug)]
pub struct Trial {
    pub run: Run,
    /// `None` if the cluster holds the agents.
    pub shortfall: Option<Shortfall>,
    pub counts: Counts,
    /// `None` if the run was stopped because it could no longer hold.
    pub figures: Option<Sessions>,
}

pub struct Runner<'a> {
    pub args: &'a SizeArgs,
    pub base: &'a Setup,
    pub load: &'a Load<'a>,
    pub runs: Runs,
    /// Begins each line of progress.
    pub label: &'static str,
    trials: Mutex<Vec<Trial>>,
}

impl PartialEq for Cluster {
    fn eq(&self, other: &Self) -> bool {
        let key =
            |Self { layout, host_bytes, disk_bytes }: Self| (layout.mode, layout.prefill, layout.decode, host_bytes, disk_bytes);
        key(*self) == key(*other)
    }
}

impl Cluster {
    pub fn setup(&self, base: &Setup) -> Setup {
        let mut setup = self.layout.setup(base);
        setup.host_bytes = Some(self.host_bytes);
        setup.disk_bytes = self.disk_bytes;
        setup
    }

    pub const fn nodes(&self) -> u32 {
        self.layout.prefill.nodes() + self.layout.decode.nodes()
    }

    /// Such as `512GiB of host memory and 2TiB of disk`.
    pub fn memory(&self) -> String {
        let disk = if self.disk_bytes == 0 { "no disk".into() } else { format!("{} of disk", size(self.disk_bytes)) };
        format!("{} of host memory and {disk}", size(self.host_bytes))
    }
}

/// A size as flags take it, in the largest unit of which it is a multiple. Other sizes are rounded up to MiB.
pub fn size(bytes: u64) -> String {
    match UNITS.iter().find(|(_, unit)| bytes >= *unit && bytes.is_multiple_of(*unit)) {
        Some((name, unit)) => format!("{}{name}", bytes / unit),
        None => format!("{}MiB", bytes.div_ceil(MIB)),
    }
}

impl Trial {
    pub const fn holds(&self) -> bool {
        self.shortfall.is_none()
    }

    /// By what share an agent's turns a second differ in another run. NaN if either has no rate.
    pub fn rate_change(&self, other: &Self) -> f64 {
        let rate = |trial: &Self| {
            let steady = trial.figures.as_ref().and_then(|figures| figures.steady);
            steady.map_or(f64::NAN, |steady| steady.turns_per_s) / f64::from(trial.run.sessions)
        };
        (rate(other) / rate(self) - 1.0).abs()
    }

    pub fn verdict(&self) -> &'static str {
        self.shortfall.map_or("holds", Shortfall::text)
    }
}

impl<'a> Runner<'a> {
    pub fn new(args: &'a SizeArgs, base: &'a Setup, load: &'a Load<'a>) -> Self {
        Self { args, base, load, runs: Runs::new(), label: "", trials: Mutex::default() }
    }

    /// All so far, in an order that does not depend on the threads.
    pub fn trials(&self) -> Vec<Trial> {
        let mut trials = self.trials.lock().unwrap_or_else(PoisonError::into_inner).clone();
        trials.sort_by_cached_key(|Trial { run: Run { cluster, sessions, doublings }, .. }| {
            (
                cluster.layout.name(self.base),
                cluster.layout.decode.step_tokens,
                cluster.host_bytes,
                cluster.disk_bytes,
                *sessions,
                *doublings,
            )
        });
        trials
    }

    /// Whether a run could send more requests than it may.
    pub fn is_too_long(&self, run: Run, estimate: &Estimate) -> bool {
        let length = self.length(run, estimate);
        let requests = self.load.turns_of(length.warm_up + length.measured + run.sessions as usize);
        requests > self.load.run_requests_max().min(self.args.requests_max as usize)
    }

    /// Each agent ends a session, on average, in the measured part.
    fn length(&self, run: Run, estimate: &Estimate) -> Length {
        let turns_min = self.load.turns().min(TURNS_MIN).max(self.args.requests_min as usize);
        let sessions_min = (turns_min * self.load.sessions.len()).div_ceil(self.load.turns()).max(SESSIONS_MIN);
        Length {
            warm_up: estimate.warm_up_sessions(run.sessions) << run.doublings,
            measured: sessions_min.max(run.sessions as usize) << run.doublings,
        }
    }

    /// Runs until the cluster holds the agents, or no longer can.
    pub fn judge(&self, run: Run, estimate: &Estimate) -> Result<Trial> {
        self.known(run).map_or_else(|| self.simulate(run, estimate, true), Ok)
    }

    /// Runs to the end, so that the result has figures.
    pub fn measure(&self, run: Run, estimate: &Estimate) -> Result<Trial> {
        self.known(run).filter(|trial| trial.figures.is_some()).map_or_else(|| self.simulate(run, estimate, false), Ok)
    }

    fn known(&self, run: Run) -> Option<Trial> {
        self.trials.lock().unwrap_or_else(PoisonError::into_inner).iter().rfind(|trial| trial.run == run).cloned()
    }

    fn simulate(&self, run: Run, estimate: &Estimate, stops_early: bool) -> Result<Trial> {
        let Run { cluster, sessions, .. } = run;
        let length = self.length(run, estimate);
        let plan = self.load.plan(sessions, length.warm_up + length.measured + sessions as usize)?;
        let about = self.args.workload.about(&plan, 1.0);
        let name = format!("{}{} with {}, {sessions} sessions", self.label, cluster.layout.name(self.base), cluster.memory());
        let mut progress = Progress::new(&self.runs, (!self.args.quiet).then_some(name), plan.requests.len());
        let mut tally = Tally::new(&plan, &about, length, self.args.attainment);
        let mut simulator = Simulator::new(cluster.setup(self.base))?;
        let options = self.args.workload.options(1.0);
        let records = Replay::new(&mut simulator, &plan, &options).ramp_up(estimate.ramp_us()).run(|record| {
            progress.request_ended();
            tally.add(record)?;
            if stops_early && tally.early_shortfall().is_some() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        });
        let measured = About { warm_up_s: tally.warm_up_s(), ..about.clone() };
        let end_ns = Some(simulator.now_us() * 1000);
        let figures = if tally.is_complete() { Sessions::until(&measured, &plan, &records, end_ns) } else { None };
        let (counts, shortfall) = tally.finish(&records);
        let trial = Trial { run, shortfall, counts, figures };
        progress.end(trial.verdict());
        self.trials.lock().unwrap_or_else(PoisonError::into_inner).push(trial.clone());
        Ok(trial)
    }
}
