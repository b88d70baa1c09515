//! The layouts that `millload size` tries, and its two searches: for the fewest GPUs at a given load, and for the most load on given GPUs.
//!
//! Both assume that more nodes or less load never hurt. A run stops as soon as too many requests have missed the SLO.

use std::ops::ControlFlow;
use std::sync::{Mutex, PoisonError};

use anyhow::Result;
use clap::ValueEnum;
use millload::plan::Plan;
use millload::record::Record;
use millload::served::Served;
use millload::summary::{Summary, good, summarise};
use millrace_core::cluster::NODES_MAX;
use millrace_core::route::policy::Policy;
use millrace_options::StepFlags;
use millrace_simulator::{Pool, Setup, Simulator};

use super::prices::{Cost, Prices};
use super::progress::{Progress, Runs};
use super::replay::Replay;
use super::workload::WorkloadArgs;

/// A search for a rate ends when the rates that pass and fail are this close.
const RATE_RESOLUTION: f64 = 1.02;
/// The requests a second and GPU that it tries first, at least and at most. Overload ends a run early, so it starts high.
const RATE_FIRST: f64 = 4.0;
const RATE_MIN: f64 = 1.0 / 256.0;
const RATE_MAX: f64 = 1024.0;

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
}

/// What is common to all runs.
#[derive(Clone, Copy)]
pub struct Search<'a> {
    pub base: &'a Setup,
    pub plan: &'a Plan,
    pub workload: &'a WorkloadArgs,
    /// The share of requests that must meet the SLO.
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

    pub const fn attained(&self) -> f64 {
        self.served.all.attainment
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
        (setup.prefill, setup.decode, setup.pins_roles) = (self.prefill, self.decode, self.mode != Mode::Elastic);
        setup.policy = if self.mode == Mode::Disaggregated { Policy::Split } else { Policy::Auto };
        setup
    }
}

/// Such as `6 x TP4`.
pub fn describe_pool(base: &Setup, pool: &Pool) -> String {
    match (pool.replicas, pool.parallel.pipeline) {
        (0, _) => "none".into(),
        (replicas, 1) => format!("{replicas} x {}", describe_ranks(base, pool)),
        (replicas, stages) => format!("{replicas} x {} PP{stages}", describe_ranks(base, pool)),
    }
}

/// Such as `TP4` or `DP8`, or `h100 TP4` where there are several kinds of GPU.
pub fn describe_ranks(base: &Setup, pool: &Pool) -> String {
    let ranks = match (pool.parallel.data, pool.parallel.tensor) {
        (1, tensor) => format!("TP{tensor}"),
        (data, 1) => format!("DP{data}"),
        (data, tensor) => format!("DP{data} TP{tensor}"),
    };
    if base.other_devices.is_empty() { ranks } else { format!("{} {ranks}", base.device_of(pool).name) }
}

pub fn describe_pools(setup: &Setup) -> String {
    format!("prefill {}, decode {}", describe_pool(setup, &setup.prefill), describe_pool(setup, &setup.decode))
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
    /// Requests a second at speed 1.
    pub fn rate(&self) -> f64 {
        let firsts = self.plan.requests.iter().filter(|request| request.turn == 0).map(|request| request.due_ns);
        let span_ns = firsts.clone().max().unwrap_or(0) - firsts.min().unwrap_or(0);
        self.plan.requests.len() as f64 * 1e9 / span_ns as f64
    }

    /// `None` without prices.
    pub fn cost(&self, layout: &Family) -> Option<Cost> {
        Some(self.prices?.cost(&layout.setup(self.base)))
    }

    /// The speed for each unit of cost, or without prices for each GPU.
    pub fn merit(&self, trial: &Trial) -> f64 {
        self.cost(&trial.layout).map_or(trial.load(), |cost| trial.speed / cost.per_hour)
    }

    pub fn run(&self, layout: Family, speed: f64) -> Result<Trial> {
        let (mut simulator, about) = (Simulator::new(layout.setup(self.base))?, self.workload.about(self.plan, speed));
        let (mut missed, misses_max) = (0.0, (1.0 - self.attainment) * self.plan.requests.len() as f64 + 1e-9);
        let name = self.shows_progress.then(|| format!("{} at {:.2} requests/s", layout.name(self.base), self.rate() * speed));
        let mut progress = Progress::new(self.runs, name, self.plan.requests.len());
        let count = |record: &Record| {
            progress.request_ended();
            missed += f64::from(about.counts(record) && !good(record, &about.slo(record.class)));
            if missed > misses_max { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
        };
        let records = Replay::new(&mut simulator, self.plan, &self.workload.options(speed)).run(count);
        let counted = records.iter().filter(|record| about.counts(record)).count() as f64;
        let passes = missed <= misses_max && missed <= (1.0 - self.attainment) * counted + 1e-9;
        progress.end(if passes { "passes" } else { "fails" });
        let served = if passes { Served::new(&about, self.plan, &records) } else { Served::default() };
        let trial = Trial { layout, speed, summary: passes.then(|| summarise(about, self.plan, &records)), served };
        if !passes {
            self.failed.lock().unwrap_or_else(PoisonError::into_inner).push(trial.clone());
        }
        Ok(trial)
    }

    /// The family's smallest layout that meets the SLO, within `devices_max`.
    pub fn fewest_devices(&self, family: Family, devices_max: u32) -> Result<Option<Trial>> {
        let most =
            |pool: Pool, devices: u32| (devices / pool.parallel.world() as u32).min((NODES_MAX / 2 / pool.parallel.data) as u32);
        let decode_max = most(family.decode, devices_max);
        match family.mode {
            Mode::Aggregated => self.fewest(decode_max, |nodes| family.with(0, nodes)),
            Mode::Elastic if !family.is_mixed() => self.fewest(decode_max, |nodes| family.with(nodes / 3, nodes - nodes / 3)),
            Mode::Elastic | Mode::Disaggregated | Mode::Pinned => {
                self.smallest_pools(family, devices_max, (most(family.prefill, devices_max), decode_max))
            }
        }
    }

    /// Finds the fewest decode nodes beside plenty of prefill nodes, and then trades one kind for the other while that lowers the GPUs' price.
    fn smallest_pools(&self, family: Family, devices_max: u32, (prefill_max, decode_max): (u32, u32)) -> Result<Option<Trial>> {
        let Some(first) = self.fewest(decode_max, |nodes| family.with(prefill_max.max(1), nodes))? else { return Ok(None) };
        let mut best: Option<Trial> = None;
        for decode in first.layout.decode.replicas..=decode_max {
            let left = devices_max.saturating_sub(family.with(0, decode).devices());
            let is_cheaper = |nodes: &u32| {
                best.as_ref().is_none_or(|best| self.gpu_price(&family.with(*nodes, decode)) < self.gpu_price(&best.layout))
            };
            let prefill_max = (1..=prefill_max.min(left / family.with(1, 0).devices())).take_while(is_cheaper).last().unwrap_or(0);
            match self.fewest(prefill_max, |nodes| family.with(nodes, decode))? {
                Some(trial) => best = Some(trial),
                None if best.is_some() || prefill_max == 0 => break,
                None => {}
            }
        }
        Ok(best)
    }

    /// What a layout's GPUs cost. Where they are of one kind, their number says the same.
    fn gpu_price(&self, layout: &Family) -> f64 {
        match self.prices.filter(|_| layout.is_mixed()) {
            Some(prices) => prices.gpus_per_hour(self.base, &layout.prefill) + prices.gpus_per_hour(self.base, &layout.decode),
            None => layout.devices().into(),
        }
    }

    /// The smallest number up to `most` whose layout meets the SLO. It counts up, because small clusters fail fast.
    fn fewest(&self, most: u32, layout: impl Fn(u32) -> Family) -> Result<Option<Trial>> {
        let (mut failed, mut passed, mut best) = (0, most + 1, None);
        while failed + 1 < passed {
            let nodes = if best.is_some() { (failed + passed) / 2 } else { (2 * failed).clamp(1, most) };
            match self.run(layout(nodes), self.workload.speed)? {
                trial if trial.summary.is_some() => (passed, best) = (nodes, Some(trial)),
                _ => failed = nodes,
            }
        }
        Ok(best)
    }

    /// Of `layouts`, the one that meets the SLO at the highest speed. One that cannot beat the best so far costs one run.
    /// `hint` is a speed that is probably near.
    pub fn fastest(&self, layouts: &[Family], hint: Option<f64>) -> Result<Option<Trial>> {
        let mut best: Option<Trial> = None;
        for layout in layouts {
            let speed = |rate: f64| rate * f64::from(layout.devices()) / self.rate();
            let (mut passed, mut failed, mut stride) = (None::<f64>, None::<f64>, if hint.is_some() { 1.04 } else { 2.0 });
            let mut next = best.as_ref().map_or(hint.unwrap_or(speed(RATE_FIRST)), |best| best.speed * RATE_RESOLUTION);
            while (speed(RATE_MIN)..=speed(RATE_MAX)).contains(&next) {
                match self.run(*layout, next)? {
                    trial if trial.summary.is_some() => (passed, best) = (Some(next), Some(trial)),
                    _ => failed = Some(next),
                }
                next = match (passed, failed) {
                    (Some(passed), Some(failed)) if failed / passed > RATE_RESOLUTION * 1.01 => (passed * failed).sqrt(),
                    (Some(passed), None) => passed * stride,
                    (None, Some(failed)) if best.is_none() => failed / stride,
                    _ => break,
                };
                stride = f64::min(stride * stride, 2.0);
            }
        }
        Ok(best)
    }
}
