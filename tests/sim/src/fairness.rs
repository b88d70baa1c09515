//! Overloaded clusters, in which the gateways' queues and sessions must keep their promises:
//!
//! I14: backlogged tenants are served by their weights, a light tenant hardly notices a flood, nothing starves, and nodes stay busy.
//! I15: sessions that outgrow memory take turns instead of evicting each other, and one tenant's cannot keep another's out.
//! I24: no turn waits for the working set while most nodes are idle. Every scenario checks that.

pub mod deadlines;
mod fleet;
pub mod mixed;

use millrace_types::ids::Time;

use crate::random::Random;
use fleet::{BLOCK_TOKENS, Client, Fleet, Record, SECOND_US, STEP_US, Shape};

/// A kind of overload. Each checks its invariant, and says what it measured.
pub type Scenario = fn(u64) -> String;

/// All of them.
pub const SCENARIOS: [(&str, Scenario); 6] = [
    ("weights", weights),
    ("light tenant", light_tenant),
    ("starvation", starvation),
    ("impatience", impatience),
    ("sessions", sessions),
    ("sessions of two tenants", sessions_of_two_tenants),
];

/// A further one.
pub const IDLE_NODES: (&str, Scenario) = ("idle nodes", idle_nodes);

fn shape(weights: &[u64]) -> Shape {
    Shape {
        gateways: 1,
        nodes: 1,
        rows: 8,
        blocks: 4096,
        weights: weights.into(),
        has_queue: true,
        has_sessions: true,
        slo: None,
        own_slo: None,
    }
}

fn simulate(seed: u64, shape: &Shape, clients: &[Client], seconds: u64) -> Vec<Record> {
    let mut fleet = Fleet::new(seed, shape, clients);
    fleet.run_until(seconds * SECOND_US);
    fleet.stop();
    fleet.records
}

/// So many of a client, spread over the gateways.
fn crowd(client: Client, count: usize, shape: &Shape) -> Vec<Client> {
    (0..count).map(|number| Client { gateway: number % shape.gateways, ..client }).collect()
}

/// The engine time that a tenant got from then on. A sequence also counts with its part of a step's fixed time.
fn engine_us(records: &[Record], shape: &Shape, tenant: usize, from_s: u64) -> f64 {
    let (fixed_us, token_us) = (STEP_US.0 as f64, STEP_US.1 as f64);
    let pool_tokens = f64::from(shape.blocks) * f64::from(BLOCK_TOKENS);
    let mut sum_us = 0.0;
    for record in records.iter().filter(|record| record.tenant == tenant) {
        for (index, _) in (0..).zip(&record.tokens).filter(|(_, time)| time.0 >= from_s * SECOND_US) {
            let node_share = (f64::from(record.prompt_tokens + index) / pool_tokens).max(1.0 / f64::from(shape.rows));
            let prompt_tokens = if index == 0 { record.prompt_tokens - record.cached_tokens } else { 0 };
            sum_us += f64::from(prompt_tokens + 1) * token_us + node_share * fixed_us;
        }
    }
    sum_us
}

/// The longest time to a first token among some requests, seconds. One that has none counts until `end_s`.
fn ttft_max_s<'a>(records: impl Iterator<Item = &'a Record>, end_s: u64) -> f64 {
    let ttft_us = |record: &Record| {
        record.tokens.first().copied().or(record.held_until).unwrap_or(Time(end_s * SECOND_US)).since(record.sent)
    };
    records.map(ttft_us).max().expect("some requests were sent") as f64 / 1e6
}

/// Two backlogged tenants with unlike requests, of which the second begins late.
pub fn weights(seed: u64) -> String {
    let mut random = Random::new(seed);
    let weights = random.pick(&[[1, 3], [4, 1], [2, 3]]);
    let shape = Shape { gateways: 1 + seed as usize % 2, nodes: random.pick(&[1, 2]), ..shape(&weights) };
    let kinds = [(100, 700), (1500, 40), (400, 100), (2000, 1)];
    let client = |tenant: usize, from_s: u64| {
        let (prompt_tokens, answer_tokens) = kinds[(seed as usize + tenant) % kinds.len()];
        Client { tenant, from_us: from_s * SECOND_US, prompt_tokens, answer_tokens, ..Client::default() }
    };
    let count = 24 * shape.nodes * shape.gateways;
    let clients = [crowd(client(0, 0), count, &shape), crowd(client(1, 20), count, &shape)].concat();
    let records = simulate(seed, &shape, &clients, 150);
    let [first, second] = [0, 1].map(|tenant| engine_us(&records, &shape, tenant, 30) / weights[tenant] as f64);
    let ratio = first / second;
    assert!((0.9..=1.1).contains(&ratio), "I14: service per weight is {first:.0} to {second:.0} in {shape:?}");
    let alone = |has_queue| engine_us(&simulate(seed, &Shape { has_queue, ..shape.clone() }, &clients[..count], 20), &shape, 0, 0);
    let throughput = alone(true) / alone(false);
    assert!(throughput >= 0.95, "I14: the queue leaves {throughput:.2} of the throughput in {shape:?}");
    format!("weights {weights:?}: service per weight {ratio:.3} to 1, throughput {throughput:.3} of that without a queue")
}

/// One client beside a tenant that fills the rows, the pool or the steps, at the same gateway or at another.
pub fn light_tenant(seed: u64) -> String {
    let (what, prompt_tokens, answer_tokens, rows, blocks) =
        [("rows", 50, 2000, 8, 4096), ("blocks", 2000, 1000, 64, 512), ("steps", 4000, 4, 64, 4096)][seed as usize % 3];
    let is_apart = seed % 6 == 3;
    let shape = Shape { gateways: 1 + usize::from(is_apart), rows, blocks, ..shape(&[1, 1]) };
    let light = Client { from_us: 3 * SECOND_US, prompt_tokens: 1024, answer_tokens: 20, pause_us: SECOND_US, ..Client::default() };
    let flood = Client { tenant: 1, gateway: shape.gateways - 1, prompt_tokens, answer_tokens, ..Client::default() };
    let ttft_s = |shape: &Shape, floods| {
        let records = simulate(seed, shape, &[vec![light], vec![flood; floods]].concat(), 40);
        ttft_max_s(records.iter().filter(|record| record.tenant == 0), 40)
    };
    let (alone, beside, unfair) = (ttft_s(&shape, 0), ttft_s(&shape, 48), ttft_s(&Shape { has_queue: false, ..shape.clone() }, 48));
    assert!(beside <= 2.0 * alone, "I14: a light tenant's TTFT is {alone:.3} s alone and {beside:.3} s beside a flood of {what}");
    format!("a flood of {what}: longest TTFT {alone:.3} s alone, {beside:.3} s beside it, {unfair:.3} s without a queue")
}

/// A long prompt among its own tenant's endless short ones.
pub fn starvation(seed: u64) -> String {
    let shape = Shape { rows: 4, ..shape(&[1]) };
    let short = Client { prompt_tokens: 40, answer_tokens: 40, ..Client::default() };
    let long = Client { from_us: 5 * SECOND_US, prompt_tokens: 3000, ..short };
    let ttft_s = ttft_max_s(simulate(seed, &shape, &[vec![short; 40], vec![long]].concat(), 60).iter(), 60);
    assert!(ttft_s < 40.0, "I14: a request waits for {ttft_s:.0} s");
    format!("longest TTFT {ttft_s:.1} s")
}

/// Clients that all leave three times, most of them before their first token. That must leave nothing in the way of later requests.
pub fn impatience(seed: u64) -> String {
    let client = Client { prompt_tokens: 4000, answer_tokens: 4, ..Client::default() };
    let mut fleet = Fleet::new(seed, &shape(&[1]), &[client; 8]);
    for seconds in [4, 5, 6] {
        fleet.run_until(seconds * SECOND_US);
        fleet.stop();
    }
    fleet.run_until(20 * SECOND_US);
    let ttft_s = ttft_max_s(fleet.records.iter().filter(|record| record.sent >= Time(6 * SECOND_US)), 20);
    assert!(ttft_s < 10.0, "I14: after clients have left, a request waits for {ttft_s:.0} s");
    format!("longest TTFT afterwards {ttft_s:.1} s")
}

/// A session grows from 4,000 tokens to about 8,000.
fn agent(seed: u64, turns: u32) -> Client {
    let (prompt_tokens, added_tokens) = (4000, 4000 / turns as usize);
    Client {
        prompt_tokens,
        answer_tokens: 8,
        pause_us: SECOND_US,
        turns,
        added_tokens,
        has_id: seed.is_multiple_of(2),
        ..Client::default()
    }
}

/// A pool for about sixteen sessions.
fn agent_shape(weights: &[u64]) -> Shape {
    Shape { rows: 64, blocks: 100_000 / u32::from(BLOCK_TOKENS), ..shape(weights) }
}

/// Over twice the sessions that fit.
pub fn sessions(seed: u64) -> String {
    let clients = [Client { pause_us: 4 * SECOND_US, ..agent(seed, 24) }; 40];
    let run = |has_queue, has_sessions| {
        let records = simulate(seed, &Shape { has_queue, has_sessions, ..agent_shape(&[1]) }, &clients, 200);
        let ended = || records.iter().filter(|record| record.ended.is_some());
        let share = |of: fn(&Record) -> u32| ended().map(|record| f64::from(of(record))).sum::<f64>();
        (
            ended().count(),
            share(|record| record.cached_tokens) / share(|record| record.prompt_tokens),
            ttft_max_s(records.iter(), 200),
        )
    };

    // The queue alone already lets cached turns go first.
    let (with, queued, plain) = (run(true, true), run(true, false), run(false, false));
    let report =
        format!("turns, hit rate and longest TTFT: {with:.2?} with sessions, {queued:.2?} without, {plain:.2?} without a queue");
    assert!(with.0 as f64 >= 1.2 * plain.0 as f64 && with.0 as f64 >= 1.05 * queued.0 as f64, "I15: {report}");
    report
}

/// One tenant's sessions fill the pool and never end; then another tenant begins a few.
pub fn sessions_of_two_tenants(seed: u64) -> String {
    let endless = Client { added_tokens: 1, answer_tokens: 1, ..agent(seed, 1000) };
    let late = Client { tenant: 1, from_us: 60 * SECOND_US, ..agent(seed, 24) };
    let mut fleet = Fleet::new(seed, &agent_shape(&[1, 1]), &[vec![endless; 60], vec![late; 6]].concat());
    fleet.limit_session_wait(120_000);
    fleet.run_until(200 * SECOND_US);
    fleet.stop();
    let records = fleet.records;
    let [first, second] = [0, 1].map(|tenant| ttft_max_s(records.iter().filter(|record| record.tenant == tenant), 200));
    assert!(second < 15.0, "I15: a tenant within its share waits for {second:.0} s");
    // The gateway holds a turn for 120 s. It then queues like any other.
    assert!(first < 140.0, "I15: a session waits for {first:.0} s");
    format!("longest TTFT {first:.1} s for the tenant that fills the pool, {second:.1} s for the other")
}

/// Three times the sessions that fit, at three gateways. Their pauses leave the nodes idle most of the time.
pub fn idle_nodes(seed: u64) -> String {
    let nodes = 1 + seed as usize % 3;
    let shape = Shape { gateways: 3, nodes, blocks: 9000 / u32::from(BLOCK_TOKENS), ..shape(&[1]) };
    let client = Client { pause_us: 16 * SECOND_US, added_tokens: 40, has_id: true, ..agent(seed, 24) };
    let mut clients = crowd(client, 6 * nodes, &shape);
    // A burst of first turns would keep the nodes busy.
    for (number, client) in (0..).zip(&mut clients) {
        client.from_us = number * SECOND_US;
    }
    let ttft_s = ttft_max_s(simulate(seed, &shape, &clients, 60).iter(), 60);
    assert!(ttft_s < 10.0, "I24: a turn waits for {ttft_s:.0} s in a cluster that is mostly idle");
    format!("longest TTFT {ttft_s:.1} s on {nodes} nodes")
}

/// Agents triple their histories in one turn, and then still fill only half of the cache.
pub fn large_tool_results(seed: u64) -> String {
    let shape = Shape { gateways: 1 + seed as usize % 3, blocks: 225_000 / u32::from(BLOCK_TOKENS), ..shape(&[1]) };
    let client = Client { answer_tokens: 900, added_tokens: 8000, has_id: true, ..agent(seed, 9) };
    let records = simulate(seed, &shape, &crowd(client, 8, &shape), 24);

    let served = records.iter().filter(|record| record.prompt_tokens > 12_000 && !record.tokens.is_empty()).count();
    assert!(served >= 8, "I24: only {served} of 8 turns are served in a cache that is half full");
    format!("{served} turns with large tool results")
}
