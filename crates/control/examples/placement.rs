//! Times a gateway's whole placement of a request as the cluster grows: hashing, the queue, the KV index, the cost model and sending.
//!
//! Half of the nodes have each role. All hold the system prompt and have a disk tier, and four requests run for each node.
//! A timed prompt has 100,000 tokens, of which the gateway has hashed none before.

use std::sync::Arc;
use std::time::{Duration, Instant};

use millrace_cluster::cluster::{Answer, Command, PolicyCommand};
use millrace_control::decisions::Decisions;
use millrace_control::drive::Request;
use millrace_control::gateway::Gateway;
use millrace_control::models::Models;
use millrace_control::routing::Routing;
use millrace_control::types::{DEFAULT_TENANT, RequestSpec};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{ReplicaId, RequestId, TokenId};
use millrace_types::layout::{KvDtype, KvLayout, KvParts};
use millrace_types::message::{
    BlockOp, Delta, Join, Load, ModelIdentity, NodeReport, Role, RoleReport, StepTimes, StoreLoad, TierLoad,
};
use millrace_types::sampling::Sampling;

const SYSTEM_TOKENS: TokenId = 1024;
/// Of the requests that run, and of the timed ones.
const OWN_TOKENS: [TokenId; 2] = [1024, 100_000 - SYSTEM_TOKENS];
const RUNNING_PER_NODE: usize = 4;
const TIMED: usize = 500;

fn main() {
    println!("| Nodes | SLO | Median, us | p99, us |\n|---:|---|---:|---:|");
    for (nodes, has_slo) in [10, 100, 1000].into_iter().flat_map(|nodes| [(nodes, false), (nodes, true)]) {
        // Time stands still for the gateway, so that heartbeats stay fresh however slow the host is.
        let (now, running) = (Instant::now(), RUNNING_PER_NODE * nodes);
        let gateway = cluster(now, nodes, has_slo);
        (0..running).for_each(|number| _ = place(&gateway, now, number, OWN_TOKENS[0]));
        let timed = |number| {
            let took = place(&gateway, now, number, OWN_TOKENS[1]);
            gateway.close(now, RequestId(number as u128));
            took.as_micros()
        };
        let mut times_us: Vec<u128> = (running..running + TIMED).map(timed).collect();
        times_us.sort_unstable();
        println!("| {nodes} | {has_slo} | {} | {} |", times_us[TIMED / 2], times_us[TIMED * 99 / 100]);
    }
}

fn cluster(now: Instant, nodes: usize, has_slo: bool) -> Gateway {
    let layout =
        KvLayout { layers: 32, parts: KvParts::KeysValues, kv_heads: 8, head_dim: 128, block_tokens: 16, dtype: KvDtype::F32 };
    let model = ModelIdentity { name: "model".into(), weights: [1; 32], tokenizer: [2; 32], layout };
    let routing = Routing::new(now, Decisions::default());
    let gateway = Gateway::serving(ReplicaId(1), Models::single(model.clone()), Arc::default(), Arc::default(), routing);
    let apply = |command: Command| {
        let mut cluster = gateway.cluster.write();
        let index = cluster.applied() + 1;
        cluster.apply_entry(index, &millrace_cluster::cluster::Entry::Command(command))
    };
    apply(Command::PutTenant { name: DEFAULT_TENANT.into(), key: TenantKey([5; 32]) });
    let set =
        ["slo.ttft_ms", "slo.tpot_ms"].map(|key| (key.into(), has_slo.then_some(if key == "slo.ttft_ms" { 5_000 } else { 20 })));
    apply(Command::Policy(PolicyCommand::SetConfig { if_version: None, set: set.into() }));
    let system = gateway.names_of(DEFAULT_TENANT, &Vec::from_iter(0..SYSTEM_TOKENS)).expect("the tenant exists");
    let tiers = TierLoad { disk: Some(StoreLoad::default()), ..TierLoad::default() };
    for number in 0..nodes as u32 {
        let role = if number % 2 == 0 { Role::Prefill } else { Role::Decode };
        let (name, address, slots) = (format!("millrace-{}-{number}", role.as_str()), "127.0.0.1:9".into(), 30_000);
        let join = Join { name: name.clone(), role, address, instance: 1, pid: 1, model: model.clone(), slots };
        let Answer::Joined { node, epoch } = apply(Command::Join(join)) else { panic!("{name} is refused") };
        let ops = system.iter().copied().map(BlockOp::Stored).collect();
        apply(Command::Deltas(vec![Delta { node, epoch, base_seq: 0, seq: 1, ops }]));
        let load = Load {
            running: number % 7,
            queued_tokens: u64::from(number % 11) * 100,
            free_blocks: slots / 2,
            total_blocks: slots,
            prefill_ns_per_token: 22_000,
            decode_step_us: 8_000,
            ..Load::default()
        };
        let link = gateway.nodes.connect(now, &name, 1, Arc::new(|_| true));
        let mut report = NodeReport::new((node, epoch), role, load);
        report.tiers = tiers.clone();
        report.role = RoleReport::new(role, 256);
        report.work.times = StepTimes::linear(7_000, 100, 22);
        report.work.backlog_us = report.work.times.prompt_us(0, load.queued_tokens);
        gateway.nodes.reported(now, &name, link, report);
    }
    assert_eq!(gateway.cluster.read().holders().prefix_lengths(&system).len(), nodes, "every node holds the system prompt");
    gateway
}

fn place(gateway: &Gateway, now: Instant, number: usize, own_tokens: TokenId) -> Duration {
    let own = (0..own_tokens).map(|at| at + number as TokenId);
    let sampling = Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new: 256, eos: Vec::new(), ignore_eos: false };
    let (id, spec) =
        (RequestId(number as u128), RequestSpec::new(DEFAULT_TENANT.into(), (0..SYSTEM_TOKENS).chain(own).collect(), sampling));
    let began = Instant::now();
    let request = Request::submit(now, gateway.clone(), id, spec, &mut ()).expect("the gateway has room");
    assert!(request.state().running().is_some(), "the nodes have room");
    began.elapsed()
}
