//! The layouts that `millload size` tries, one simulated run of a layout, and the search for the most load on given GPUs.
//!
//! That search assumes that less load never hurts. A run stops as soon as too many requests have missed the SLO.

use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use clap::ValueEnum;
use millload::mix::open_requests;
use millload::plan::Plan;
use millload::record::Record;
use millload::served::Served;
use millload::summary::{About, Summary, good, summarise};
use millrace_control::route::policy::Policy;
use millrace_options::StepFlags;
use millrace_simulator::{Pool, Setup, Simulator};

use super::bracket::{Bracket, memory_bracket};
use super::prices::{Cost, Prices};
use super::progress::{Progress, Runs};
use super::replay::Replay;
use super::tenants::{Groups, TenantArgs};
use super::workload::WorkloadArgs;

/// A search for a rate ends when the rates that pass and fail are this close.
const RATE_RESOLUTION: f64 = 1.02;
/// The requests a second and GPU that it tries first, at least and at most. Overload ends a run early, so it starts high.
const RATE_FIRST: f64 = 4.0;
const RATE_MIN: f64 = 1.0 / 256.0;
const RATE_MAX: f64 = 1024.0;
/// It counts rates in this unit.
const RATE_UNIT: f64 = 1e-9;
/// Host memory is of no use if the hit rate is within this of what it is without it.
const HIT_RATE_LOSS_MAX: f64 = 0.002;

/// How the two phases are divided between nodes.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, ValueEnum, serde::Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Mode {
    /// Two pools whose nodes change roles with the load, as by default
    Elastic,
    /// Only decode nodes, which also prefill
    Aggregated,
    /// Two fixed pools, and every request uses both
    Disaggregated,
    /// Two fixed pools, and the router may prefill on decode nodes
    Pinned,
}

/// Layouts that differ only in their numbers of nodes.
#[derive(Clone, Copy, Debug)]
pub struct Family {
    pub mode: Mode,
    pub prefill: Pool,
    pub decode: Pool,
    /// The flags that gave the pools their token budget.
    pub step: StepFlags,
    /// The host memory of each node, if the search has lowered it.
    pub host_bytes: Option<u64>,
}

/// One simulated run.
#[derive(Clone, Debug)]
pub struct Trial {
    /// With its numbers of nodes.
    pub layout: Family,
    pub speed: f64,
    /// `None` if too many requests missed the SLO.
    pub summary: Option<Summary>,
    /// Empty without a summary.
    pub served: Served,
    /// By [`Groups::names`], the share of requests that met the SLO.
    pub attainments: Vec<f64>,
}

/// What is common to all runs.
#[derive(Clone, Copy)]
pub struct Search<'a> {
    pub base: &'a Setup,
    pub plan: &'a Plan,
    pub workload: &'a WorkloadArgs,
    pub tenants: &'a TenantArgs,
    pub groups: &'a Groups,
    /// The share of each group's requests that must meet the SLO.
    pub attainment: f64,
    pub prices: Option<&'a Prices>,
    pub shows_progress: bool,
    pub runs: &'a Runs,
    /// The runs that have failed so far.
    pub failed: &'a Mutex<Vec<Trial>>,
}

impl Trial {
    /// The speed for each GPU.
    pub fn load(&self) -> f64 {
        self.speed / f64::from(self.layout.devices())
    }

    /// The SLO attainment of the group that has the lowest.
    pub fn attained(&self) -> f64 {
        self.attainments.iter().copied().fold(1.0, f64::min)
    }
}

impl Family {
    pub fn with(mut self, prefill: u32, decode: u32) -> Self {
        (self.prefill.replicas, self.decode.replicas) = (prefill, decode);
        self
    }

    /// With another budget on the decode nodes, if `step` states one.
    pub fn with_step(mut self, step: StepFlags) -> Self {
        self.decode.step_tokens = step.max_num_batched_tokens.or(step.step_tokens).unwrap_or(self.decode.step_tokens);
        Self { step, ..self }
    }

    pub fn mode_name(&self) -> String {
        format!("{:?}", self.mode).to_lowercase()
    }

    /// Such as `pinned, 2 x TP4 + 6 x TP4`.
    pub fn name(&self, base: &Setup) -> String {
        let [prefill, decode] = [self.prefill, self.decode].map(|pool| describe_pool(base, &pool));
        match self.prefill.replicas {
            0 => format!("{}, {decode}", self.mode_name()),
            _ => format!("{}, {prefill} + {decode}", self.mode_name()),
        }
    }

    /// Whether its two pools have different kinds of GPU.
    pub const fn is_mixed(&self) -> bool {
        self.prefill.device != self.decode.device
    }

    pub const fn devices(&self) -> u32 {
        self.prefill.devices() + self.decode.devices()
    }

    pub fn setup(&self, base: &Setup) -> Setup {
        let mut setup = base.clone();
        setup.size_steps(self.step);
        setup.host_bytes = self.host_bytes.or(base.host_bytes);
        (setup.prefill, setup.decode, setup.pins_roles) = (self.prefill, self.decode, self.mode != Mode::Elastic);
        setup.policy = if self.mode == Mode::Disaggregated { Policy::Split } else { Policy::Auto };
        setup
    }
}

/// Such as `6 x TP4`.
pub fn describe_pool(base: &Setup, pool: &Pool) -> String {
    if pool.replicas == 0 { "none".into() } else { format!("{} x {}", pool.replicas, describe_ranks(base, pool)) }
}

/// Such as `TP4`, `TP8 PP2` or `DP8`, or `h100 TP4` where there are several kinds of GPU.
pub fn describe_ranks(base: &Setup, pool: &Pool) -> String {
    let mut ranks = match (pool.parallel.data, pool.parallel.tensor) {
        (1, tensor) => format!("TP{tensor}"),
        (data, 1) => format!("DP{data}"),
        (data, tensor) => format!("DP{data} TP{tensor}"),
    };
    if pool.parallel.pipeline > 1 {
        ranks += &format!(" PP{}", pool.parallel.pipeline);
    }
    if base.other_devices.is_empty() { ranks } else { format!("{} {ranks}", base.device_of(pool).name) }
}

pub fn describe_pools(setup: &Setup) -> String {
    format!("prefill {}, decode {}", describe_pool(setup, &setup.prefill), describe_pool(setup, &setup.decode))
}

/// Such as `8 x h100`, or `4 x a100 and 8 x h100`.
pub fn describe_gpus(setup: &Setup) -> String {
    let gpus = |count: u32, pool| format!("{count} x {}", setup.device_of(pool).name);
    if setup.prefill.device == setup.decode.device {
        return gpus(setup.devices(), &setup.decode);
    }
    format!("{} and {}", gpus(setup.prefill.devices(), &setup.prefill), gpus(setup.decode.devices(), &setup.decode))
}

/// Such as `h100` or `h100 and a100`.
pub fn describe_devices(base: &Setup) -> String {
    base.kinds().map(|device| device.name.as_str()).collect::<Vec<_>>().join(" and ")
}

/// Whose measurements the timing models were fitted to.
pub fn device_credits(base: &Setup) -> String {
    let mut credits: Vec<&str> = base.kinds().map(|device| device.credit.as_str()).collect();
    credits.dedup();
    credits.join(" ")
}

impl Search<'_> {
    /// Requests a second at speed 1, without those of closed loops.
    pub fn rate(&self) -> f64 {
        let open = open_requests(self.plan);
        let firsts = open.iter().filter(|request| request.turn == 0).map(|request| request.due_ns);
        let span_ns = firsts.clone().max().unwrap_or(0) - firsts.min().unwrap_or(0);
        open.len() as f64 * 1e9 / span_ns as f64
    }

    /// The requests a second of a trial that passed. Those of a closed loop depend on the layout.
    pub fn rate_of(&self, trial: &Trial) -> f64 {
        match &trial.summary {
            Some(summary) if millload::mix::has_closed_loop(self.plan) => summary.requests_per_s,
            _ => self.rate() * trial.speed,
        }
    }

    /// Such as `2.50 requests/s`.
    pub fn describe_load(&self, speed: f64) -> String {
        match millload::mix::has_closed_loop(self.plan) {
            true => "this mix of tenants".into(),
            false => format!("{:.2} requests/s", self.rate() * speed),
        }
    }

    pub fn about(&self, speed: f64) -> About {
        self.tenants.judge(self.plan, self.workload.about(self.plan, speed))
    }

    /// `None` without prices.
    pub fn cost(&self, layout: &Family) -> Option<Cost> {
        Some(self.prices?.cost(&layout.setup(self.base)))
    }

    /// What an hour costs, or without prices the number of GPUs.
    pub fn price(&self, layout: &Family) -> f64 {
        self.cost(layout).map_or(layout.devices().into(), |cost| cost.per_hour)
    }

    /// The speed for each unit of [`Self::price`].
    pub fn merit(&self, trial: &Trial) -> f64 {
        trial.speed / self.price(&trial.layout)
    }

    pub fn run(&self, layout: Family, speed: f64) -> Result<Trial> {
        let (mut simulator, about) = (Simulator::new(layout.setup(self.base))?, self.about(speed));
        let name = self.shows_progress.then(|| format!("{} for {}", layout.name(self.base), self.describe_load(speed)));
        let mut progress = Progress::new(self.runs, name, self.plan.requests.len());
        let is_enough = |missed: &[f64], counts: &[f64]| {
            missed.iter().zip(counts).all(|(missed, count)| *missed <= (1.0 - self.attainment) * count + 1e-9)
        };

        let planned = self.groups.count(self.plan.requests.iter().map(|request| request.class));
        let mut missed = vec![0.0; planned.len()];
        let count = |record: &Record| {
            progress.request_ended();
            if let Some(group) = self.groups.of(record.class) {
                missed[group] += f64::from(about.counts(record) && !good(record, &about.slo(record.class)));
            }
            if is_enough(&missed, &planned) { ControlFlow::Continue(()) } else { ControlFlow::Break(()) }
        };
        let options = self.tenants.send_as(self.plan, self.workload.options(speed));
        let records = Replay::new(&mut simulator, self.plan, &options).run(count);

        let counted = self.groups.count(records.iter().filter(|record| about.counts(record)).map(|record| record.class));
        let passes = is_enough(&missed, &counted);
        progress.end(if passes { "passes" } else { "fails" });
        let attainments = missed.iter().zip(counted).map(|(missed, count)| (count.max(1.0) - missed) / count.max(1.0)).collect();
        let served = if passes { Served::new(&about, self.plan, &records) } else { Served::default() };
        let trial = Trial { layout, speed, summary: passes.then(|| summarise(about, self.plan, &records)), served, attainments };
        if !passes {
            self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(trial.clone());
        }
        Ok(trial)
    }

    /// Of `layouts`, the one that meets the SLO at the highest speed. One that cannot beat the best so far, or reach `merit_needed`,
    /// costs one run. `hint` is a speed that is probably near.
    pub fn fastest(&self, layouts: &[Family], hint: Option<f64>, merit_needed: f64) -> Result<Option<Trial>> {
        let mut best: Option<Trial> = None;
        for layout in layouts {
            let speed_unit = RATE_UNIT * f64::from(layout.devices()) / self.rate();
            let units = |speed: f64| (speed / speed_unit).round() as u64;
            let needed = Some(merit_needed * self.price(layout)).filter(|speed| *speed > 0.0);
            let to_beat = best.as_ref().map(|best| best.speed * RATE_RESOLUTION).or(needed).map(units);
            let [min, first, max] = [RATE_MIN, RATE_FIRST, RATE_MAX].map(|rate| (rate / RATE_UNIT) as u64);

            let bracket = Bracket {
                range: to_beat.unwrap_or(min).max(min)..=max,
                first: to_beat.or(hint.map(units)).unwrap_or(first),
                stride: if hint.is_some() { 1.04 } else { 2.0 },
                resolution: RATE_RESOLUTION * 1.01,
            };
            bracket.search(|rate| {
                let trial = self.run(*layout, rate as f64 * speed_unit)?;
                let fails = trial.summary.is_none();
                if !fails {
                    best = Some(trial);
                }
                Ok(fails)
            })?;
        }
        Ok(best)
    }

    /// The same layout with the least host memory that keeps its hit rate and its SLO, unless the flags state the memory.
    pub fn with_useful_host_memory(&self, own: &Trial) -> Result<Trial> {
        let setup = own.layout.setup(self.base);
        let mut best = own.clone();
        // With offloading, the default is what holds the longest context.
        if setup.host_bytes.is_some() || setup.kv_offload {
            return Ok(best);
        }

        // One size goes to both pools, and a node never has less than a copy of its GPUs' pool.
        let (mut least, mut most) = (u64::MAX, u64::MAX);
        for pool in [setup.prefill, setup.decode].iter().filter(|pool| pool.replicas > 0) {
            let bytes = setup.pool_bytes(pool)?;
            (least, most) = (least.min(bytes.device), most.min(bytes.host - 1));
        }

        let hit_rate = |trial: &Trial| trial.summary.as_ref().map(|summary| summary.reuse.as_ref().map_or(0.0, |own| own.measured));
        let quiet = Search { shows_progress: false, ..*self };
        memory_bracket(least, most, least).search(|bytes| {
            let trial = quiet.run(Family { host_bytes: Some(bytes), ..own.layout }, own.speed)?;
            let is_enough = hit_rate(&trial).zip(hit_rate(own)).is_some_and(|(less, full)| less >= full - HIT_RATE_LOSS_MAX);
            if is_enough {
                best = trial;
            }
            Ok(is_enough)
        })?;
        Ok(best)
    }
}
