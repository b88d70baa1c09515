//! `millload size`: chooses the families of layouts, searches each for a request rate, and recommends the best. `agents` searches
//! them for sessions.

use std::path::PathBuf;
use std::sync::Mutex;

use anyhow::{Result, ensure};
use clap::{Args, value_parser};
use millload::command::Verdict;
use millload::mix::has_closed_loop;
use millload::plan::{REQUESTS_MAX, Slo};
use millrace_checkpoint::spec::Parallel;
use millrace_options::{FromNode, StepFlags};
use millrace_simulator::{Pool, Setup};

use super::agents::{self, AgentArgs};
use super::caveats;
use super::cheapest::Cheapest;
use super::flags::{NodeArgs, share};
use super::idle::IdleCheck;
use super::layouts::{Family, Mode, Search, Trial};
use super::length::{Found, Lengths, settle};
use super::map_parallel;
use super::prices::Prices;
use super::progress::Runs;
use super::pruning::{Pruning, Rounds};
use super::recommendation::Recommendation;
use super::report::{FILES, Range};
use super::tenants::TenantArgs;
use super::workload::WorkloadArgs;

/// By default tensor parallelism stays within a host of eight GPUs, and beyond it come pipeline stages.
const PARALLEL_SIZES: [(usize, usize); 7] = [(1, 1), (2, 1), (4, 1), (8, 1), (8, 2), (8, 4), (8, 8)];
/// For a model with experts these data-parallel sizes are tried too, each rank on one GPU.
const DATA_SIZES: [usize; 6] = [2, 4, 8, 16, 32, 64];
/// So many of the smallest of each list that fit are kept even if they exceed the limit of GPUs, so that the report names them.
const SIZES_MIN: usize = 2;
/// About so many runs find a family's best layout.
pub const RUNS_PER_FAMILY: usize = 6;
const MODES: [Mode; 3] = [Mode::Elastic, Mode::Aggregated, Mode::Disaggregated];

#[derive(Args, Debug)]
#[command(
    mut_arg("gateways", |arg| arg.default_value("3").help("Simulated coordinators, and the fewest that the result has")),
    after_help = "Examples:\n  millload size conversation.jsonl --model llama-70b --device h100 --slo ttft=5s,tpot=30ms --speed 2\n  \
    millload size conversation.jsonl --model llama-8b --slo ttft=2s,tpot=15ms --devices 8\n  \
    millload size conversation.jsonl --slo ttft=2s,tpot=15ms --device h100,a100 --prices gpu.h100=2.5,gpu.a100=1.3,host=0\n  \
    millload size mix.jsonl --slo ttft=10s,tpot=50ms --tenant-slo chat:ttft=1s,tpot=30ms --flex batch\n  \
    millload size sessions.jsonl --model llama-70b --slo ttft=10s,tpot=40ms --sessions 64\n  \
    millload size sessions.jsonl --model llama-70b --slo ttft=10s,tpot=40ms --sessions max --devices 16"
)]
pub struct SizeArgs {
    #[command(flatten)]
    pub workload: WorkloadArgs,
    /// Folder for size.json, size.html and values.yaml
    #[arg(short, long, default_value = "sizing", value_name = "DIR")]
    pub out: PathBuf,
    /// Share of the requests that must meet the SLO; with tenants, of each tenant's
    #[arg(long, default_value_t = 0.9, value_name = "SHARE", value_parser = share)]
    pub attainment: f64,
    /// Try only layouts of so many GPUs. Without --sessions, find the one that serves the highest rate
    #[arg(long, value_name = "N", value_parser = value_parser!(u32).range(1..=1024), conflicts_with_all = ["devices_max", "speed"])]
    pub devices: Option<u32>,
    /// Most GPUs to try
    #[arg(long, default_value_t = 64, value_name = "N", value_parser = value_parser!(u32).range(1..=8192))]
    pub devices_max: u32,
    /// Modes to try [default: elastic,aggregated, and without --sessions also disaggregated]
    #[arg(long, value_enum, value_delimiter = ',')]
    modes: Vec<Mode>,
    #[arg(from_node = "tensor-parallel-size", value_delimiter = ',', default_value = None)]
    #[arg(help = "Sizes to try, such as 2,4,8 [default: all that hold the longest request and could win]")]
    tensor_parallel_size: Vec<u8>,
    #[arg(from_node = "data-parallel-size", value_delimiter = ',', default_value = None)]
    #[arg(help = "Sizes of groups that share a MoE model's experts to try, such as 1,8,16 [default: all that fit and could win]")]
    data_parallel_size: Vec<u8>,
    #[arg(from_node = "step-tokens", value_delimiter = ',', default_value = None)]
    #[arg(help = "Token budgets of a step to try on aggregated nodes; the other modes take the largest [default: the GPU's]")]
    step_tokens: Vec<u32>,
    #[arg(from_node = "max-num-batched-tokens", value_delimiter = ',', conflicts_with = "step_tokens")]
    #[arg(help = "The same, as budgets of every step: no prompt exceeds them, even while nothing decodes")]
    max_num_batched_tokens: Vec<u32>,
    #[arg(from_node = "max-num-seqs", default_value = None)]
    max_num_seqs: Option<u32>,
    /// Repeat the trace, with new tokens, until runs have at least so many requests
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u32).range(1..=REQUESTS_MAX as i64))]
    pub requests_min: u32,
    /// Runs are doubled until that changes the result by under 3 %, but not beyond so many requests
    #[arg(long, default_value_t = 50_000, value_name = "N", value_parser = value_parser!(u32).range(1..=REQUESTS_MAX as i64))]
    pub requests_max: u32,
    /// Show no progress
    #[arg(long)]
    pub quiet: bool,
    /// Simulations that run at a time [default: one for each CPU]
    #[arg(short, long, value_name = "N", value_parser = value_parser!(u16).range(1..))]
    pub jobs: Option<u16>,
    /// Rank the layouts by cost, at prices such as gpu=2.5/hour,host=3/GiB/month,disk=80/TB/month; `shared` prices shared storage, and `gpu.a100` one kind of GPU
    #[arg(long, value_name = "LIST", value_parser = Prices::parse)]
    pub prices: Option<Prices>,
    #[command(flatten)]
    pub tenants: TenantArgs,
    #[command(flatten)]
    pub agents: AgentArgs,
    #[command(flatten)]
    pub nodes: NodeArgs,
}

pub fn main(args: &SizeArgs) -> Result<Verdict> {
    millrace_files::overwrite::check_folder(&args.out, &FILES, &[&args.workload.file])?;
    let plan = args.agents.plan(&args.workload)?;
    let is_for_fewest_gpus = args.devices.is_none() && args.agents.goal(&plan)?.is_none();
    ensure!(
        is_for_fewest_gpus || !has_closed_loop(&plan),
        "a tenant of this plan is a closed loop, so its load is fixed; leave out --devices and --sessions"
    );
    let mut base = args.nodes.for_plan(&plan).setup(&args.workload.slo, args.largest_step())?;
    let has_slo = args.workload.slo != Slo::default() || plan.header.classes.iter().any(|class| class.slo != Slo::default());
    ensure!(has_slo || args.tenants.has_slo(), "give an SLO, such as --slo ttft=2s,tpot=30ms");
    ensure!(
        base.other_devices.is_empty() || args.prices.is_some(),
        "several kinds of GPU need prices, such as --prices gpu.h100=2.5/hour,gpu.a100=1.3/hour,host=0"
    );
    if let Some(goal) = args.agents.goal(&plan)? {
        ensure!(
            args.tenants == TenantArgs::default(),
            "sizing by sessions has one tenant; for several, make a plan with `millload plan mix` and leave out --sessions"
        );
        return agents::main(args, goal, &plan, &base);
    }

    args.tenants.add_to(&plan, &mut base)?;
    let groups = args.tenants.groups(&plan);
    ensure!(!groups.names.is_empty(), "--flex names every class, and flex work has no SLO to size for");
    let search = Search {
        base: &base,
        plan: &plan,
        workload: &args.workload,
        tenants: &args.tenants,
        groups: &groups,
        attainment: args.attainment,
        prices: args.prices.as_ref(),
        shows_progress: !args.quiet,
        runs: &Runs::new(),
        failed: &Mutex::default(),
    };
    let has_load = search.rate().is_finite() || has_closed_loop(&plan);
    ensure!(has_load, "sizing needs requests that arrive over time; give --rate, or --sessions");
    if let Some(prices) = &args.prices {
        prices.check(&base, false)?;
    }
    let lengths = plan.requests.iter().map(|request| request.prompt_tokens() + u64::from(request.out));
    let pools = args.pools(&base, lengths.max().unwrap_or(0))?;

    let families = args.families(&MODES, &pools);
    let again = |search: &Search<'_>, winner: &Trial| match args.devices {
        None => Ok(Some(search.run(winner.layout, winner.speed)?).filter(|trial| trial.summary.is_some())),
        Some(_) => search.fastest(&[winner.layout], Some(winner.speed), 0.0),
    };
    let lengths = Lengths { min: args.requests_min as usize, max: args.requests_max as usize };
    let mut settled = settle(&search, &lengths, |search| args.search(search, &families), again)?;
    let search = Search { plan: &settled.plan, ..search };
    let warnings = caveats::warnings(&search, &settled, args.devices.is_some())?;

    let mut range = None;
    if let Some((_, Ok(best))) = settled.found.first_mut() {
        range = Some(args.range(&search, best)?);
        *best = search.with_useful_host_memory(best)?;
    }
    Recommendation::new(&search, &args.nodes, &settled).report(range, warnings).publish(&args.out)
}

impl SizeArgs {
    /// The best layout of each family that could be the best of its mode or of its kind of GPU.
    fn search(&self, search: &Search<'_>, families: &[Family]) -> Result<Found> {
        let requests = Vec::from_iter(&search.plan.requests);
        let idle = IdleCheck::new(search.base, search.groups, &search.about(1.0), &requests, 1.0 - self.attainment);
        let groups: Vec<Vec<Family>> = match self.devices {
            Some(devices) => families.iter().flat_map(|family| groups(*family, devices)).collect(),
            None => families.iter().map(|family| vec![*family]).collect(),
        };
        let devices = self.devices.unwrap_or_default();
        ensure!(!groups.is_empty(), "no layout of these modes and parallel sizes has exactly {devices} GPUs");

        let families = Vec::from_iter(groups.iter().map(|group| group[0]));
        let too_slow = families.iter().map(|family| idle.too_slow(family)).collect();
        let mut rounds = Rounds::new(self.pruning(), families.clone(), |at| idle.is_tight(&families[at]), too_slow);
        search.runs.expect(RUNS_PER_FAMILY * rounds.expected());
        if self.devices.is_some() {
            // The first rate that is found tells the other searches where to start.
            let rest = rounds.rounds[0].split_off(1);
            rounds.rounds.insert(1, rest);
        }

        let mut found: Vec<(usize, Trial)> = Vec::new();
        let merit = |(_, trial): &(usize, Trial)| (trial.layout, search.merit(trial));
        rounds.search(&mut found, self.jobs, merit, |at, needed, earlier| {
            let best = self.best_of(search, &groups[at], earlier.first().map(|(_, trial)| trial.speed), needed)?;
            Ok(best.map(|trial| (at, trial)))
        })?;

        // With prices the memory decides the ranks. Otherwise only the winner's matters.
        if self.prices.is_some() {
            found = map_parallel(&found, self.jobs, |(at, trial)| Ok((*at, search.with_useful_host_memory(trial)?)))?;
        }

        let result = |at| found.iter().find(|(own, _)| *own == at).map(|(_, trial)| trial.clone()).ok_or_else(|| rounds.absent(at));
        Ok(families.iter().enumerate().map(|(at, family)| (*family, result(at))).collect())
    }

    /// With `--devices` the fastest of `layouts`, and otherwise the cheapest of their family. `hint` is a speed that is probably near.
    fn best_of(&self, search: &Search<'_>, layouts: &[Family], hint: Option<f64>, merit_needed: f64) -> Result<Option<Trial>> {
        match self.devices {
            Some(_) => search.fastest(layouts, hint, merit_needed),
            None => Cheapest::find(search, layouts[0], self.devices_max, self.workload.speed / merit_needed),
        }
    }

    fn range(&self, search: &Search<'_>, best: &Trial) -> Result<Range> {
        let unit = if self.devices.is_some() { "requests/s" } else { "GPUs" };
        let amount = |trial: &Trial| if self.devices.is_some() { search.rate_of(trial) } else { trial.layout.devices().into() };
        Range::find(search.base, unit, amount(best), |base| {
            let search = Search { base, shows_progress: false, failed: &Mutex::default(), ..*search };
            Ok(self.best_of(&search, &[best.layout], Some(best.speed), 0.0)?.as_ref().map(amount))
        })
    }

    pub const fn pruning(&self) -> Pruning {
        Pruning { is_on: self.tensor_parallel_size.is_empty() && self.data_parallel_size.is_empty() }
    }

    /// The flags of a node with each budget to try.
    fn steps(&self) -> Vec<StepFlags> {
        let step = |step_tokens, max_num_batched_tokens| StepFlags {
            step_tokens,
            max_num_batched_tokens,
            max_num_seqs: self.max_num_seqs,
        };
        let while_decoding = self.step_tokens.iter().map(|tokens| step(Some(*tokens), None));
        let steps: Vec<_> =
            while_decoding.chain(self.max_num_batched_tokens.iter().map(|tokens| step(None, Some(*tokens)))).collect();
        if steps.is_empty() { vec![step(None, None)] } else { steps }
    }

    fn largest_step(&self) -> StepFlags {
        self.steps().into_iter().max_by_key(|step| step.step_tokens.or(step.max_num_batched_tokens)).unwrap_or_default()
    }

    /// One pool for each kind of GPU and parallel size to try, for requests of up to `longest_tokens`.
    pub fn pools(&self, base: &Setup, longest_tokens: u64) -> Result<Vec<Pool>> {
        let mut pools = Vec::new();
        for device in 0..base.kinds().count() {
            pools.extend(self.pools_on(base, device, longest_tokens)?);
        }
        Ok(pools)
    }

    fn pools_on(&self, base: &Setup, device: usize, longest_tokens: u64) -> Result<Vec<Pool>> {
        let pool = |(tensor, stages), data| {
            let mut pool = base.pool_on(device, 0, Parallel::new(tensor, stages, data > 1).with_data(data));
            pool.step_tokens = base.limits(&pool).map_or(pool.step_tokens, |limits| limits.step_tokens);
            pool
        };
        if !self.pruning().is_on {
            let sizes =
                |given: &[u8]| if given.is_empty() { vec![1] } else { given.iter().map(|size| usize::from(*size)).collect() };
            let with_data = |tensor| sizes(&self.data_parallel_size).into_iter().map(move |data| pool((tensor, 1), data));
            let given = sizes(&self.tensor_parallel_size).into_iter().flat_map(with_data);
            return given.map(|pool| Ok(base.device_tokens(&pool).map(|_| pool)?)).collect();
        }
        let longest = longest_tokens.min(base.model.spec.max_positions as u64);
        let fits = |pool: &Pool| base.device_tokens(pool).is_ok_and(|tokens| tokens >= longest);
        let gpus_max = self.devices.unwrap_or(self.devices_max / self.agents.stated_nodes().unwrap_or(1)) as usize;
        let mut pools = Vec::new();
        for sizes in [PARALLEL_SIZES.map(|sizes| pool(sizes, 1)).to_vec(), DATA_SIZES.map(|data| pool((1, 1), data)).to_vec()] {
            let fitting = sizes.into_iter().filter(fits).enumerate();
            pools.extend(fitting.filter(|(at, pool)| *at < SIZES_MIN || pool.parallel.world() <= gpus_max).map(|(_, pool)| pool));
        }
        ensure!(
            !pools.is_empty(),
            "no node of up to 64 x {} holds {} and {longest} tokens of KV",
            base.device_of(&pool((1, 1), 1)).name,
            base.model.name
        );
        Ok(pools)
    }

    pub fn families(&self, default_modes: &[Mode], pools: &[Pool]) -> Vec<Family> {
        let modes = if self.modes.is_empty() { default_modes } else { &self.modes };
        let [prefill_devices, devices] = self.nodes.devices_by_role();
        let decodes = pools.iter().filter(|pool| devices.contains(&pool.device));
        let prefills = pools.iter().filter(|pool| prefill_devices.contains(&pool.device));
        let prefills: Vec<Pool> = prefills.map(|pool| self.nodes.as_prefill_pool(*pool)).collect();

        let mut families = Vec::new();
        for (&mode, &decode) in modes.iter().flat_map(|mode| decodes.clone().map(move |pool| (mode, pool))) {
            let family = Family { mode, prefill: decode, decode, step: self.largest_step(), host_bytes: None };
            let paired = prefills.iter().map(|&prefill| Family { prefill, ..family });
            match mode {
                // On one kind of GPU, nodes that change roles are best alike.
                Mode::Elastic => families.extend(paired.filter(|pair| pair.is_mixed() || pair.prefill.parallel == decode.parallel)),
                Mode::Aggregated => families.extend(self.steps().into_iter().map(|step| family.with_step(step))),
                Mode::Disaggregated | Mode::Pinned => families.extend(paired),
            }
        }
        families
    }
}

/// A family's layouts of exactly `devices` GPUs. Each group gets one row: the best fixed split, or one starting split of elastic nodes.
fn groups(family: Family, devices: u32) -> Vec<Vec<Family>> {
    let filled = |prefill: u32| {
        let rest = devices.checked_sub(family.with(prefill, 0).devices())?;
        Some(family.with(prefill, rest / family.with(0, 1).devices())).filter(|layout| rest > 0 && layout.devices() == devices)
    };
    let mut splits: Vec<Family> = (1..devices).filter_map(filled).collect();
    let groups = match family.mode {
        Mode::Aggregated => vec![filled(0).into_iter().collect()],
        Mode::Elastic if splits.len() > 3 => [0, splits.len() / 2, splits.len() - 1].map(|at| vec![splits[at]]).into(),
        Mode::Elastic => splits.into_iter().map(|layout| vec![layout]).collect(),
        Mode::Disaggregated | Mode::Pinned => {
            splits.sort_by_key(|layout| layout.prefill.devices().abs_diff(layout.decode.devices()));
            vec![splits]
        }
    };
    groups.into_iter().filter(|group| !group.is_empty()).collect()
}
