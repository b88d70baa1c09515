//! Generates a cluster and its traffic from a seed. Most mixes overload their cluster.
//!
//! Histories, pools and answers are small and steps are long, so that minutes of a mix take a fraction of a second.

use std::fmt;

use crate::SECOND_US;
use crate::clients::{Client, Spread};
use crate::cluster::{Gpu, Shape, Slo};
use crate::random::Random;

const GPU: Gpu = Gpu::Linear { step_us: 100_000.0, token_us: 800.0 };
const SPREAD: Spread = Spread { prompt: 0.2, added: 0.5, answer: 0.5, pause: 0.6, turns: 0.3 };
/// The users of a kind begin within this time.
const RAMP_US: u64 = 10 * SECOND_US;

/// The kind of the few small requests that every mix has inside its first tenant.
pub(crate) const PROBE: &str = "probe";

#[derive(Clone, Debug)]
pub struct Mix {
    pub(crate) seed: u64,
    pub(crate) shape: Shape,
    pub(crate) clients: Vec<Client>,
}

impl Mix {
    #[must_use]
    pub fn new(seed: u64) -> Self {
        let mut random = Random::new(seed);
        let shape = cluster(&mut random);

        let mut clients = Vec::new();
        let has_ids = random.one_in(2);
        for number in 0..random.pick(&[1, 2, 2, 3]) {
            let (client, users) = traffic(&mut random, &shape);
            // The first kind is never flex work, so that every mix has something to judge.
            let is_flex = number > 0 && random.one_in(4);
            let client = Client { tenant: number % shape.weights.len(), has_id: has_ids && client.turns > 1, is_flex, ..client };
            clients.extend(ramp(client, users, RAMP_US));
        }

        let probe = Client { kind: PROBE, from_us: RAMP_US, sessions_per_s: 0.3, prompt_tokens: 50, ..Client::default() };
        clients.push(Client { answer_tokens: 8, ..probe });
        Self { seed, shape, clients }
    }
}

/// So many users of a client, who begin evenly within `ramp_us`.
pub(crate) fn ramp(client: Client, users: usize, ramp_us: u64) -> impl Iterator<Item = Client> {
    (0..users as u64).map(move |user| Client { from_us: client.from_us + ramp_us * user / users as u64, ..client })
}

fn cluster(random: &mut Random) -> Shape {
    let nodes = random.pick(&[1, 1, 1, 1, 2, 2, 2, 2, 2, 3, 4, 8]);
    let prefill_nodes = random.pick(&[0, nodes / 2]);
    let mut shape = Shape::new(GPU, 64, random.pick(&[12_000, 18_000, 27_000]));
    shape.gateways = random.pick(&[1, 3]);
    shape.nodes = nodes - prefill_nodes;
    shape.prefill_nodes = prefill_nodes;
    shape.is_unlike = prefill_nodes > 0 && random.one_in(2);
    shape.pins_roles = prefill_nodes > 0 && random.one_in(3);
    shape.rows = random.pick(&[32, 256]);
    shape.has_host_tier = random.one_in(2);
    shape.disk_bytes_per_s = if random.one_in(4) { random.pick(&[3e8, 1.5e9]) } else { 0.0 };
    shape.weights = (0..random.pick(&[1, 1, 2, 3])).map(|_| random.pick(&[1, 1, 3])).collect();
    shape.slo = random.one_in(4).then_some(Slo { ttft_ms: 30_000, tpot_ms: 600, serves_late: random.one_in(2) });
    shape
}

/// One kind of traffic, and the number of its users.
fn traffic(random: &mut Random, shape: &Shape) -> (Client, usize) {
    let base = Client { answer_tokens: 16, spread: Some(SPREAD), ..Client::default() };
    let wide = Some(Spread { prompt: 0.7, ..SPREAD });
    let agents = Client { kind: "agents", prompt_tokens: 2500, added_tokens: 60, turns: 20, ..base };
    let kinds = [
        (Client { pause_us: random.pick(&[0, SECOND_US, 4 * SECOND_US]), ..agents }, 0.8 * f64::from(shape.pool_tokens()) / 3100.0),
        (Client { kind: "chats", prompt_tokens: 300, spread: wide, ..base }, 8.0),
        (
            Client { kind: "talks", prompt_tokens: 500, added_tokens: 40, turns: 4, pause_us: 3 * SECOND_US, spread: wide, ..base },
            10.0,
        ),
        (Client { kind: "documents", prompt_tokens: 2500, answer_tokens: 6, ..base }, 3.0),
        (Client { kind: "essays", prompt_tokens: 1000, answer_tokens: 80, ..base }, 6.0),
    ];

    // The number beside a kind is about as many users as one node serves.
    let (client, users_per_node) = kinds[random.pick(&[0, 0, 0, 1, 2, 3, 4])];
    let users = users_per_node * shape.all_nodes() as f64 * random.pick(&[0.5, 1.5, 3.0]);
    (client, users.ceil() as usize)
}

impl fmt::Display for Mix {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let shape = &self.shape;
        write!(f, "mix {}: {}+{} nodes of {} tokens", self.seed, shape.prefill_nodes, shape.nodes, shape.pool_tokens())?;
        let traits = [
            (shape.is_unlike, "unlike"),
            (shape.pins_roles, "pinned"),
            (shape.gateways > 1, "three gateways"),
            (shape.has_host_tier, "host tier"),
            (shape.disk_bytes_per_s > 0.0, "disks"),
            (shape.slo.is_some(), "SLO"),
            (self.clients.iter().any(|client| client.has_id), "ids"),
        ];
        for (_, name) in traits.iter().filter(|(has, _)| *has) {
            write!(f, ", {name}")?;
        }

        write!(f, ", weights {:?}", shape.weights)?;
        for users in self.clients.chunk_by(|_, next| next.from_us > 0).filter(|users| users[0].kind != PROBE) {
            let count = users.iter().filter(|user| user.kind != PROBE).count();
            write!(f, "; {count} {}{} of tenant {}", if users[0].is_flex { "flex " } else { "" }, users[0].kind, users[0].tenant)?;
        }
        Ok(())
    }
}
