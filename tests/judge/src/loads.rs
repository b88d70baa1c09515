//! Loads of real size for the benchmark: Llama 8B on two H100s behind three gateways, without a host tier or session ids.

use crate::SECOND_US;
use crate::clients::{Client, Spread};
use crate::cluster::{Gpu, Shape};
use crate::mix::ramp;
use crate::outcome::Record;
use crate::run::simulate;

const POOL_TOKENS: u32 = 450_000;

pub struct Load {
    pub name: &'static str,
    shape: Shape,
    seconds: u64,
    clients: Vec<Client>,
}

impl Load {
    fn new(name: &'static str, shape: Shape, seconds: u64, kinds: &[Vec<Client>]) -> Self {
        Self { name, shape, seconds, clients: kinds.concat() }
    }

    /// One table row for each kind of its traffic.
    #[must_use]
    pub fn rows(&self, seed: u64) -> Vec<String> {
        let outcome = simulate(seed, &self.shape, &self.clients, self.seconds);
        let row = |users: &[Client]| {
            let kind = users[0].kind;
            let is_own = |record: &Record| record.kind == kind;
            let [median_s, p99_s] = [0.5, 0.99].map(|share| outcome.ttft_quantile_s(share, is_own));
            let (rate, recomputed) = (outcome.per_minute(is_own), 100.0 * outcome.recomputed(is_own));
            let retried = outcome.of(is_own).filter(|record| record.attempts > 1).count();
            format!("| {} | {kind} | {rate:.1} | {median_s:.2}; {p99_s:.1} | {recomputed:.0}% | {retried} |", self.name)
        };
        self.clients.chunk_by(|a, b| a.kind == b.kind).map(row).collect()
    }
}

fn cluster(nodes: usize, pool_tokens: u32) -> Shape {
    Shape { gateways: 3, nodes, rows: 1024, ..Shape::new(Gpu::H100, 64, pool_tokens) }
}

fn agent() -> Client {
    let spread = Spread { prompt: 0.15, added: 0.8, answer: 0.8, pause: 1.0, turns: 0.4 };
    let lengths = Client { prompt_tokens: 85_000, added_tokens: 731, answer_tokens: 217, ..Client::default() };
    Client { kind: "agents", turns: 30, pause_us: 5 * SECOND_US, spread: Some(spread), ..lengths }
}

fn agents(client: Client, users: usize) -> Vec<Client> {
    ramp(client, users, 60 * SECOND_US).collect()
}

fn small_agent() -> Client {
    let spread = Spread { prompt: 0.1, added: 0.3, answer: 0.4, pause: 0.4, turns: 0.3 };
    Client {
        prompt_tokens: 10_000,
        added_tokens: 100,
        answer_tokens: 60,
        turns: 40,
        pause_us: 400_000,
        spread: Some(spread),
        ..agent()
    }
}

fn chat() -> Client {
    let spread = Spread { prompt: 0.8, answer: 0.8, ..Spread::default() };
    Client { kind: "chats", prompt_tokens: 850, answer_tokens: 150, spread: Some(spread), ..Client::default() }
}

fn users(client: Client, count: usize) -> Vec<Client> {
    ramp(client, count, 10 * SECOND_US).collect()
}

/// Chats of two turns.
fn talks(kind: &'static str, prompt_tokens: usize, sessions_per_s: f64) -> Vec<Client> {
    let spread = Some(Spread { added: 0.3, answer: 0.3, ..Spread::default() });
    let lengths = Client { prompt_tokens, added_tokens: 50, answer_tokens: 20, spread, ..Client::default() };
    vec![Client { kind, sessions_per_s, turns: 2, pause_us: 2 * SECOND_US, ..lengths }]
}

#[must_use]
pub fn all() -> Vec<Load> {
    let two = || cluster(2, POOL_TOKENS);
    let twenty = || agents(agent(), 20);
    let short_talks = || [talks("chats of 500", 500, 0.5), talks("chats of 3,500", 3500, 0.5)].concat();
    let own_keys = (1..).zip(agents(agent(), 24)).map(|(tenant, client)| Client { tenant, ..client }).collect();
    let slow = Client { pause_us: 10 * SECOND_US, spread: agent().spread.map(|spread| Spread { pause: 1.7, ..spread }), ..agent() };
    let restless =
        || users(Client { prompt_tokens: 20_000, added_tokens: 300, answer_tokens: 100, pause_us: 0, ..small_agent() }, 16);
    let narrow = Some(Spread { prompt: 0.3, answer: 0.3, ..Spread::default() });
    let huge = Client { kind: "prompts", prompt_tokens: 60_000, answer_tokens: 200, spread: narrow, ..chat() };
    let conversation =
        Client { prompt_tokens: 4000, added_tokens: 50, turns: 8, pause_us: 10 * SECOND_US, spread: narrow, ..chat() };
    let pinned = Shape { prefill_nodes: 2, pins_roles: true, ..cluster(1, 60_000) };

    vec![
        Load::new("20 agents and chats", two(), 1500, &[twenty(), short_talks()]),
        Load::new("20 agents and documents", two(), 1500, &[twenty(), talks("chats of 12,000", 12_000, 0.1)]),
        Load::new("20 agents, 12 chats a second", two(), 600, &[twenty(), vec![Client { sessions_per_s: 12.0, ..chat() }]]),
        Load::new("20 small agents and chats", cluster(2, 70_000), 300, &[users(small_agent(), 20), short_talks()]),
        Load::new("24 agents of one tenant", two(), 2000, &[agents(agent(), 24)]),
        Load::new("24 agents of 24 tenants", Shape { weights: vec![1; 25], ..two() }, 2000, &[own_keys]),
        Load::new("30 agents with long pauses", two(), 2500, &[agents(slow, 30)]),
        Load::new("16 restless agents", cluster(1, 150_000), 600, &[restless()]),
        Load::new("16 restless agents and a disk", Shape { disk_bytes_per_s: 5e9, ..cluster(1, 150_000) }, 600, &[restless()]),
        Load::new("600 long conversations", two(), 200, &[users(conversation, 600)]),
        Load::new("400 chat users", two(), 100, &[users(chat(), 400)]),
        Load::new("300 chat users and 24 agents", two(), 600, &[agents(agent(), 24), users(chat(), 300)]),
        Load::new("prompts of 60,000", cluster(2, 140_000), 600, &[users(huge, 12)]),
        Load::new("a full pinned decode node", pinned, 100, &[users(Client { prompt_tokens: 4000, spread: narrow, ..chat() }, 40)]),
    ]
}
