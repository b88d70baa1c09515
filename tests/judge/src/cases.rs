//! Small loads that each need one rule. A step takes 10 ms, and 0.1 ms for each token.
//!
//! I14: backlogged tenants are served by their weights, a light tenant hardly notices a flood, nothing starves, and nodes stay busy.
//! I15: sessions that outgrow memory take turns instead of evicting each other, and one tenant's cannot keep another's out.
//! I24: no turn waits for the working set while most nodes are idle. Every case checks that.

pub mod deadlines;
pub mod mixed;

use crate::SECOND_US;
use crate::clients::Client;
use crate::cluster::{Gpu, Shape};
use crate::outcome::Outcome;
use crate::random::Random;
use crate::run::Run;

const BLOCK_TOKENS: u16 = 32;

/// Takes a seed, asserts its invariant, and says what it measured.
pub type Case = fn(u64) -> String;

const CASES: [(&str, Case); 9] = [
    ("weights", weights),
    ("light tenant", light_tenant),
    ("starvation", starvation),
    ("impatience", impatience),
    ("sessions", sessions),
    ("rollouts", rollouts),
    ("sessions of two tenants", sessions_of_two_tenants),
    ("idle nodes", idle_nodes),
    ("large tool results", large_tool_results),
];

pub fn all() -> impl Iterator<Item = (&'static str, Case)> {
    CASES.into_iter().chain(mixed::CASES).chain(deadlines::CASES)
}

fn shape(weights: &[u64]) -> Shape {
    let gpu = Gpu::Linear { step_us: 10_000.0, token_us: 100.0 };
    Shape { rows: 8, weights: weights.into(), ..Shape::new(gpu, BLOCK_TOKENS, 131_072) }
}

fn simulate(seed: u64, shape: &Shape, clients: &[Client], seconds: u64) -> Outcome {
    let outcome = crate::run::simulate(seed, shape, clients, seconds);
    assert_eq!(outcome.idle_beside, None, "I24, I30");
    outcome
}

/// So many of a client, spread over the gateways.
fn crowd(client: Client, count: usize, shape: &Shape) -> Vec<Client> {
    (0..count).map(|number| Client { gateway: Some(number % shape.gateways), ..client }).collect()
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
    let outcome = simulate(seed, &shape, &clients, 150);
    let [first, second] = [0, 1].map(|tenant| outcome.engine_us(tenant, 30) / weights[tenant] as f64);
    let ratio = first / second;
    assert!((0.88..=1.13).contains(&ratio), "I14: service per weight is {first:.0} to {second:.0} in {shape:?}");
    let busy = outcome.busy_us as f64 / (shape.nodes as u64 * outcome.end_us) as f64;
    assert!(busy >= 0.95, "I14: the nodes are busy for {busy:.2} of the time in {shape:?}");
    format!("weights {weights:?}: service per weight {ratio:.3} to 1, nodes busy {busy:.3}")
}

/// One client beside a tenant that fills the rows, the pool or the steps, at the same gateway or at another.
pub fn light_tenant(seed: u64) -> String {
    let (what, prompt_tokens, answer_tokens, rows, blocks) =
        [("rows", 50, 2000, 8, 4096), ("blocks", 2000, 1000, 64, 512), ("steps", 4000, 4, 64, 4096)][seed as usize % 3];
    let is_apart = seed % 6 == 3;
    let shape = Shape { gateways: 1 + usize::from(is_apart), rows, blocks, ..shape(&[1, 1]) };
    let light = Client {
        gateway: Some(0),
        from_us: 3 * SECOND_US,
        prompt_tokens: 1024,
        answer_tokens: 20,
        pause_us: SECOND_US,
        ..Client::default()
    };
    let flood = Client { tenant: 1, gateway: Some(shape.gateways - 1), prompt_tokens, answer_tokens, ..Client::default() };
    let ttft_s =
        |floods| simulate(seed, &shape, &[vec![light], vec![flood; floods]].concat(), 40).ttft_max_s(|record| record.tenant == 0);
    let (alone, beside) = (ttft_s(0), ttft_s(48));
    assert!(beside <= 2.0 * alone, "I14: a light tenant's TTFT is {alone:.3} s alone and {beside:.3} s beside a flood of {what}");
    format!("a flood of {what}: longest TTFT {alone:.3} s alone, {beside:.3} s beside it")
}

/// A long prompt among its own tenant's endless short ones.
pub fn starvation(seed: u64) -> String {
    let shape = Shape { rows: 4, ..shape(&[1]) };
    let short = Client { prompt_tokens: 40, answer_tokens: 40, ..Client::default() };
    let long = Client { from_us: 5 * SECOND_US, prompt_tokens: 3000, ..short };
    let ttft_s = simulate(seed, &shape, &[vec![short; 40], vec![long]].concat(), 60).ttft_max_s(|_| true);
    assert!(ttft_s < 40.0, "I14: a request waits for {ttft_s:.0} s");
    format!("longest TTFT {ttft_s:.1} s")
}

/// Clients that all leave three times, most of them before their first token. That must leave nothing in the way of later requests.
pub fn impatience(seed: u64) -> String {
    let client = Client { prompt_tokens: 4000, answer_tokens: 4, ..Client::default() };
    let mut run = Run::new(seed, &shape(&[1]), &[client; 8]);
    for seconds in [4, 5, 6] {
        run.until(seconds * SECOND_US);
        run.cancel_all();
    }
    run.until(20 * SECOND_US);
    let ttft_s = run.finish().ttft_max_s(|record| record.sent_us >= 6 * SECOND_US);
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
    let [with, without] = [true, false].map(|has_sessions| {
        let outcome = simulate(seed, &Shape { has_sessions, ..agent_shape(&[1]) }, &clients, 200);
        (outcome.per_minute(|_| true), outcome.recomputed(|_| true), outcome.ttft_max_s(|_| true))
    });

    let report = format!("turns a minute, recomputed share and longest TTFT: {with:.2?} with sessions, {without:.2?} without");
    assert!(with.0 >= 1.1 * without.0, "I15: {report}");
    report
}

/// Three times the sessions that fit three nodes, without pauses. A history that is evicted by mistake evicts the next one.
pub fn rollouts(seed: u64) -> String {
    let shape = Shape { gateways: 3, nodes: 3, rows: 64, block_tokens: 256, blocks: 160, has_host_tier: true, ..shape(&[1]) };
    let client = Client { pause_us: 0, answer_tokens: 32, added_tokens: 300, has_id: true, ..agent(seed, 30) };
    let outcome = simulate(seed, &shape, &[client; 84], 200);

    let (turns, recomputed) = (outcome.per_minute(|_| true), outcome.recomputed(|_| true));
    assert!(recomputed < 0.08, "I15: rollouts compute {recomputed:.2} of their histories again");
    format!("{turns:.0} turns a minute, which compute {recomputed:.2} of their histories again")
}

/// One tenant's sessions fill the pool and never end; then another tenant begins a few.
pub fn sessions_of_two_tenants(seed: u64) -> String {
    let endless = Client { added_tokens: 1, answer_tokens: 1, ..agent(seed, 1000) };
    let late = Client { tenant: 1, from_us: 60 * SECOND_US, ..agent(seed, 24) };
    let shape = Shape { session_wait_ms: Some(120_000), ..agent_shape(&[1, 1]) };
    let outcome = simulate(seed, &shape, &[vec![endless; 60], vec![late; 6]].concat(), 200);
    let [first, second] = [0, 1].map(|tenant| outcome.ttft_max_s(|record| record.tenant == tenant));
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
    let ttft_s = simulate(seed, &shape, &clients, 60).ttft_max_s(|_| true);
    assert!(ttft_s < 10.0, "I24: a turn waits for {ttft_s:.0} s in a cluster that is mostly idle");
    format!("longest TTFT {ttft_s:.1} s on {nodes} nodes")
}

/// Agents triple their histories in one turn, and then still fill only half of the cache.
pub fn large_tool_results(seed: u64) -> String {
    let shape = Shape { gateways: 1 + seed as usize % 3, blocks: 225_000 / u32::from(BLOCK_TOKENS), ..shape(&[1]) };
    let client = Client { answer_tokens: 900, added_tokens: 8000, has_id: true, ..agent(seed, 9) };
    let outcome = simulate(seed, &shape, &crowd(client, 8, &shape), 24);

    let served = outcome.of(|record| record.prompt_tokens > 12_000 && !record.token_times_us.is_empty()).count();
    assert!(served >= 8, "I24: only {served} of 8 turns are served in a cache that is half full");
    format!("{served} turns with large tool results")
}
