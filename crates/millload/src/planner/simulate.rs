//! `millload simulate`: one replay on one simulated cluster, with the report of `millload run`.

use std::fmt::Write;
use std::ops::ControlFlow;
use std::path::PathBuf;
use std::time::Instant;

use anyhow::{Context, Result, bail, ensure};
use clap::{Args, value_parser};
use millload::command::Verdict;
use millload::faults::{self, Act, Done, Step};
use millload::kind;
use millload::plan::Plan;
use millload::record::Outcome;
use millload::report::{Report, Results, text};
use millload::run::GAPS_MAX;
use millload::summary::{About, Summary, summarise};
use millrace_checkpoint::spec::Parallel;
use millrace_cluster::cluster::NodeState;
use millrace_control::route::policy::Policy;
use millrace_options::{FromNode, StepFlags};
use millrace_simulator::{Fault, NodeStats, Setup, Simulator};

use super::flags::{NodeArgs, positive};
use super::layouts::{describe_gpus, describe_pools};
use super::prices::{Prices, money};
use super::replay::{Options, Replay};
use super::tenants::TenantArgs;
use super::workload::WorkloadArgs;

/// The table of nodes is left out of the terminal's report when there are more.
const NODES_SHOWN_MAX: usize = 32;

#[derive(Args, Debug)]
#[command(
    after_help = "Example:\n  millload simulate conversation.jsonl --model llama-70b --device h100 --tensor-parallel-size 4 \
    --prefill 2 --decode 6 --slo ttft=2s,tpot=30ms"
)]
pub struct SimulateArgs {
    #[command(flatten)]
    workload: WorkloadArgs,
    /// Folder of the results
    #[arg(short, long, default_value = "results", value_name = "DIR")]
    out: PathBuf,
    /// Prefill nodes
    #[arg(long, default_value_t = 0, value_name = "N", value_parser = value_parser!(u32).range(..=1024), help_heading = "Layout")]
    prefill: u32,
    /// Decode nodes
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u32).range(..=1024), help_heading = "Layout")]
    decode: u32,
    #[arg(from_node = "tensor-parallel-size", help = "GPUs that share each layer of a node", help_heading = "Layout")]
    tensor_parallel_size: u8,
    /// The same for prefill nodes, if it differs
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..), help_heading = "Layout")]
    prefill_tensor_parallel_size: Option<u8>,
    #[arg(from_node = "pipeline-parallel-size", help_heading = "Layout")]
    pipeline_parallel_size: u8,
    #[arg(from_node = "data-parallel-size", help_heading = "Layout")]
    #[arg(help = "Data-parallel ranks of a node, which share the experts of a MoE model")]
    data_parallel_size: u8,
    /// The same for prefill nodes, if it differs
    #[arg(long, value_name = "N", value_parser = value_parser!(u8).range(1..=64), help_heading = "Layout")]
    prefill_data_parallel_size: Option<u8>,
    /// Routing policy: auto, cache, round-robin, least-loaded, split or whole
    #[arg(long, default_value = "auto", value_name = "POLICY", value_parser = policy, help_heading = "Layout")]
    route: Policy,
    /// Keep every node in its role
    #[arg(long, help_heading = "Layout")]
    pin_roles: bool,
    /// Decode nodes do not read shared storage on behalf of prefill nodes
    #[arg(long, requires = "kv_shared_size", help_heading = "Layout")]
    no_dual_path: bool,
    /// Put nodes at another site than the coordinators, such as east=prefill or east=prefill-1,decode-2; may be repeated
    #[arg(long, value_name = "NAME=NODES", value_parser = zone, help_heading = "Zones")]
    zone: Vec<(String, Vec<String>)>,
    /// The bandwidth from each zone to each other, in gigabits a second
    #[arg(long, default_value_t = 10.0, value_name = "GBPS", value_parser = positive, requires = "zone", help_heading = "Zones")]
    zone_gbps: f64,
    /// The round trip between two zones, in milliseconds
    #[arg(long, default_value_t = 30, value_name = "MS", value_parser = value_parser!(u64).range(..=500))]
    #[arg(requires = "zone", help_heading = "Zones")]
    zone_rtt_ms: u64,
    /// Cap on the mean rate of KV from one zone to another, in gigabits a second; 0 keeps KV in its zone [default: no cap]
    #[arg(long, value_name = "GBPS", value_parser = gbps, requires = "zone", help_heading = "Zones")]
    max_cross_zone_gbps: Option<f64>,
    /// Do not recognise agent sessions or keep their KV
    #[arg(long)]
    no_sessions: bool,
    /// Send turns as plain token ids, without the breakpoints at which a hybrid model keeps its state
    #[arg(long)]
    no_breakpoints: bool,
    /// Send nothing after this time, and let the requests in flight end
    #[arg(long, value_name = "SECONDS", value_parser = positive)]
    duration: Option<f64>,
    /// Faults and their times, such as 'at 30s kill decode-2; at 60s start decode-2'; also term, cordon, uncordon and drain
    #[arg(long, value_name = "TIMELINE")]
    faults: Option<String>,
    /// Also print the cost, at prices such as gpu=2.5/hour,host=0; `gpu.a100` prices one kind of GPU
    #[arg(long, value_name = "LIST", value_parser = Prices::parse)]
    prices: Option<Prices>,
    #[command(flatten)]
    tenants: TenantArgs,
    #[command(flatten)]
    nodes: NodeArgs,
    #[command(flatten, next_help_heading = "Simulated nodes")]
    step: StepFlags,
}

fn policy(word: &str) -> Result<Policy, String> {
    Policy::from_word(word).ok_or_else(|| format!("expected one of {}", Policy::WORDS.map(|(word, _)| word).join(", ")))
}

fn zone(text: &str) -> Result<(String, Vec<String>), String> {
    let (name, nodes) =
        text.split_once('=').filter(|(name, _)| !name.is_empty()).ok_or("expected NAME=NODES, such as east=prefill")?;
    Ok((millrace_types::message::parse_zone(name)?, nodes.split(',').map(str::to_owned).collect()))
}

fn gbps(text: &str) -> Result<f64, String> {
    if text.parse() == Ok(0.0) { Ok(0.0) } else { positive(text) }
}

impl SimulateArgs {
    fn setup(&self, plan: &Plan) -> Result<Setup> {
        let mut setup = self.nodes.for_plan(plan).setup(&self.workload.slo, self.step)?;
        let [prefill_devices, devices] = self.nodes.devices_by_role();
        let (&[prefill_device], &[device]) = (&prefill_devices[..], &devices[..]) else {
            bail!("--device and --prefill-device each take one GPU here; `millload size` takes lists");
        };
        let has_prefill_flag = prefill_device != device || self.nodes.prefill_kv_blocks.is_some();
        ensure!(self.prefill > 0 || !has_prefill_flag, "--prefill-device and --prefill-kv-blocks need --prefill");

        let pool = |device, replicas, tensor: Option<u8>, data: Option<u8>| {
            let (tensor, data) = (tensor.unwrap_or(self.tensor_parallel_size), data.unwrap_or(self.data_parallel_size));
            let parallel = Parallel::new(tensor.into(), self.pipeline_parallel_size.into(), data > 1);
            setup.pool_on(device, replicas, parallel.with_data(data.into()))
        };
        let prefill = pool(prefill_device, self.prefill, self.prefill_tensor_parallel_size, self.prefill_data_parallel_size);
        (setup.prefill, setup.decode) = (self.nodes.as_prefill_pool(prefill), pool(device, self.decode, None, None));
        (setup.policy, setup.pins_roles) = (self.route, self.pin_roles);
        setup.has_dual_path = !self.no_dual_path;
        let zones = &mut setup.zones;
        (zones.members, zones.bytes_per_s, zones.rtt_us) = (self.zone.clone(), self.zone_gbps * 1e9 / 8.0, self.zone_rtt_ms * 1000);
        zones.cap_bytes_per_s = self.max_cross_zone_gbps.map(|gbps| gbps * 1e9 / 8.0);
        Ok(setup)
    }
}

pub fn main(args: &SimulateArgs) -> Result<Verdict> {
    millrace_files::overwrite::check_folder(&args.out, &millload::report::FILES, &[&args.workload.file])?;
    let plan = args.workload.plan()?;
    let mut setup = args.setup(&plan)?;
    if let Some(prices) = &args.prices {
        prices.check(&setup, false)?;
    }
    let speed = args.workload.speed;
    args.tenants.add_to(&plan, &mut setup)?;
    let (began, mut simulator) = (Instant::now(), Simulator::new(setup.clone())?);
    warn_of_lowered_limits(&setup)?;
    warn_of_context(&plan, simulator.context_tokens() as u64);
    simulator.gateways().for_each(|gateway| gateway.keep_sessions(!args.no_sessions));
    // A real cluster restarts its nodes by itself, so the timeline has no such verb.
    let timeline = args.faults.as_deref().unwrap_or_default().replace(" start ", " millctl start ");
    let steps = faults::parse(&timeline).map_err(anyhow::Error::msg).context("--faults")?;
    let faults = steps.iter().map(|step| fault(step, &simulator.node_stats())).collect::<Result<_>>()?;
    let is_detailed = plan.requests.iter().map(|request| u64::from(request.out)).sum::<u64>() <= GAPS_MAX;
    let mut options = args.tenants.send_as(&plan, Options { is_detailed, faults, ..args.workload.options(speed) });
    options.no_breakpoints = args.no_breakpoints;
    options.stop_us = args.duration.map(|seconds| (seconds * 1e6) as u64);
    let mut records = Replay::new(&mut simulator, &plan, &options).run(|_| ControlFlow::Continue(()));
    records.retain(|record| args.duration.is_none() || record.outcome != Outcome::Unfinished);
    let (took_s, simulated_s) = (began.elapsed().as_secs_f64(), simulator.now_us() as f64 / 1e6);

    let label = format!("Simulated: {} on {}, {}", setup.model.name, describe_gpus(&setup), describe_pools(&setup));
    let mut about = About { label, model: setup.model.name.clone(), ..args.workload.about(&plan, speed) };
    about.partial = records.len() < plan.requests.len();
    let mut summary = summarise(args.tenants.judge(&plan, about), &plan, &records);
    let done =
        |step: &Step| Done { at_s: step.at.as_secs_f64(), act: step.text.replace("millctl start", "start"), ..Done::default() };
    summary.faults =
        steps.iter().map(|step| if step.at.as_secs_f64() <= simulated_s { done(step) } else { Done::too_late(step) }).collect();
    faults::judge(&mut summary.faults, &summary.about, &records);
    let results = Results { summary, records };
    let mut report = Report::new(&results, &plan);
    if args.tenants.class_tenants {
        report = report.with_tenants(&plan);
    }
    report.save(&args.out)?;
    println!("{}", millrace_files::escape::terminal(&results.summary.about.label));
    print!("{}\n{}", report.text(), devices(&results.summary, &setup, &simulator));
    if let Some(cost) = args.prices.as_ref().map(|prices| prices.cost(&setup)) {
        let per_million = money(cost.per_million(results.summary.output_tokens_per_s));
        println!("{} A million output tokens cost {per_million} at this load.", cost.text());
    }
    println!("simulated {simulated_s:.1} s in {took_s:.1} s\n\nwritten {}", args.out.join("report.html").display());
    Ok(if results.summary.faults.iter().any(|fault| fault.error.is_some()) { Verdict::Fails } else { Verdict::Holds })
}

fn warn_of_lowered_limits(setup: &Setup) -> Result<()> {
    for (role, pool) in [("prefill", setup.prefill), ("decode", setup.decode)].into_iter().filter(|(_, pool)| pool.replicas > 0) {
        let limits = setup.limits(&pool)?;
        if limits.step_tokens < pool.step_tokens || limits.sequences < setup.sequences_of(&pool) {
            eprintln!(
                "warning: to leave GPU memory for KV, {role} nodes lower their steps to {} tokens and {} sequences",
                limits.step_tokens, limits.sequences
            );
        }
    }
    Ok(())
}

/// A generated workload does not know the model that it will be sent to.
fn warn_of_context(plan: &Plan, context_tokens: u64) {
    let count = plan.requests.iter().filter(|request| request.prompt_tokens() + u64::from(request.out) > context_tokens).count();
    if count > 0 && plan.header.millload_plan >= kind::VERSION {
        eprintln!(
            "warning: {count} requests exceed the model's context of {context_tokens} tokens and will end their sessions; \
            plan with a smaller --compact-at, --context or --scale"
        );
    }
}

fn fault(step: &Step, nodes: &[NodeStats]) -> Result<(u64, String, Fault)> {
    let words = if let Act::Millctl(words) = &step.act { words.iter().map(String::as_str).collect() } else { Vec::new() };
    let (node, fault) = match (&step.act, &words[..]) {
        (Act::Signal("KILL", node), _) => (node.as_str(), Fault::Kill),
        (Act::Signal("TERM", node), _) => (node.as_str(), Fault::Terminate),
        (_, ["start", node]) => (*node, Fault::Start),
        (_, ["nodes", "cordon", node]) => (*node, Fault::SetState(NodeState::Cordoned)),
        (_, ["nodes", "drain", node]) => (*node, Fault::SetState(NodeState::Draining)),
        (_, ["nodes", "uncordon", node]) => (*node, Fault::SetState(NodeState::Up)),
        _ => bail!("--faults: {:?} is not simulated; there are kill, term, start, cordon, uncordon and drain", step.text),
    };
    ensure!(nodes.iter().any(|known| known.name == node), "--faults: there is no node {node:?}; they are prefill-N and decode-N");
    Ok((u64::try_from(step.at.as_micros()).unwrap_or(u64::MAX), node.into(), fault))
}

/// What each node did, and the goodput of a GPU.
fn devices(summary: &Summary, setup: &Setup, simulator: &Simulator) -> String {
    let (mut out, nodes) = (String::new(), simulator.node_stats());
    if nodes.len() <= NODES_SHOWN_MAX {
        let _ = writeln!(out, "simulated node    busy       steps  prefill tokens  decode tokens  KV sent (GB)  preemptions");
        for NodeStats { name, busy_us, steps, prefill_tokens, decode_tokens, sent_bytes, preemptions, .. } in &nodes {
            let (busy, sent) = (text::percent(*busy_us as f64 / simulator.now_us() as f64), *sent_bytes as f64 / 1e9);
            let _ =
                writeln!(out, "{name:<14}{busy:>8}{steps:>12}{prefill_tokens:>16}{decode_tokens:>15}{sent:>14.1}{preemptions:>13}");
        }
    }
    out += &super::traffic::text(simulator);
    if !setup.zones.members.is_empty() {
        let bytes = nodes.iter().map(|node| node.cross_zone_bytes).sum::<u64>() as f64;
        let gbps = bytes * 8e-3 / simulator.now_us().max(1) as f64;
        let _ = writeln!(out, "simulated KV between zones: {:.1} GB, {gbps:.2} Gb/s", bytes / 1e9);
    }
    let written = |bytes: fn(&NodeStats) -> u64| nodes.iter().map(bytes).sum::<u64>() as f64;
    for (tier, bytes, size) in [
        ("disks", written(|node| node.disk_written_bytes), setup.disk_bytes * nodes.len() as u64),
        ("shared storage", written(|node| node.shared_written_bytes), setup.shared_bytes),
    ] {
        if size > 0 {
            let per_day = bytes / size as f64 * 86_400e6 / simulator.now_us().max(1) as f64;
            let _ = writeln!(out, "simulated writes to {tier}: {:.1} GB, {per_day:.2} drive writes a day", bytes / 1e9);
        }
    }
    if setup.disk_bytes > 0 && simulator.keeps_states() {
        let gb = written(|node| node.disk_window_bytes) / 1e9;
        let _ = writeln!(out, "simulated windows and states on disks at the end: {gb:.2} GB");
    }
    if setup.drafts.is_some() {
        let sum = |count: fn(&NodeStats) -> u64| nodes.iter().map(count).sum::<u64>();
        let (drafts, accepted) = (sum(|node| node.speculation.drafts), sum(|node| node.speculation.accepted_tokens));
        let (tokens, length) = (sum(|node| node.speculation.draft_tokens), 1.0 + accepted as f64 / drafts.max(1) as f64);
        let _ = writeln!(out, "simulated drafts: {accepted} of {tokens} tokens accepted; mean acceptance length {length:.2}");
    }
    let per_device = summary.goodput.iter().map(|class| class.per_s).sum::<f64>() / f64::from(setup.devices());
    let _ = writeln!(out, "simulated goodput per GPU: {per_device:.3} requests/s");
    out
}
