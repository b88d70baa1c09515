//! Unlike traffic at three gateways, with answers of very unlike lengths.
//!
//! I30: no request waits beside a node that could have finished it. Every case checks that.
//! I31: a request that waits for blocks neither starves nor stops those that fit, and keeps its history.
//! I32: flex work delays no other work by more than a preemption.

use super::{Case, crowd, simulate};
use crate::SECOND_US;
use crate::clients::Client;
use crate::cluster::{Gpu, Shape, Slo};
use crate::outcome::Filter;

pub(super) const CASES: [(&str, Case); 13] = [
    ("a full node beside a free one", full_beside_free),
    ("a large prompt among small ones", large_among_small),
    ("small prompts beside large ones", small_beside_large),
    ("a turn that waits", waiting_turn),
    ("flex work at another gateway", flex_elsewhere),
    ("tenants at different gateways", tenants_apart),
    ("a burst at the start", burst_at_start),
    ("shared steps", shared_steps),
    ("an SLO of one tenant", own_slo),
    ("a flood with a granted priority", granted_flood),
    ("a long context under a TPOT SLO", long_context),
    ("a light tenant's burst", light_burst),
    ("chats beside an outgrown pool", outgrown_pool),
];

fn shape(weights: &[u64]) -> Shape {
    Shape { gateways: 3, rows: 64, blocks: 1024, ..super::shape(weights) }
}

/// A client that sends one request, after so many seconds.
fn once(from_s: u64, prompt_tokens: usize, answer_tokens: u32) -> Client {
    Client { from_us: from_s * SECOND_US, prompt_tokens, answer_tokens, pause_us: 10_000 * SECOND_US, ..Client::default() }
}

/// A client whose answers have from one token to `answer_tokens`.
fn chat(prompt_tokens: usize, answer_tokens: u32) -> Client {
    Client { prompt_tokens, answer_tokens, has_unlike_answers: true, pause_us: SECOND_US / 2, ..Client::default() }
}

fn with_prompt(prompt_tokens: u32) -> impl Filter {
    move |record: &crate::outcome::Record| record.prompt_tokens == prompt_tokens
}

/// A request's prefix is on a node that a long answer fills. The other node has computed only short prompts.
pub fn full_beside_free(seed: u64) -> String {
    let shape = Shape { nodes: 2, blocks: 4096, ..shape(&[1]) };
    let first = Client { shared_tokens: 100_000, ..once(2, 10_000, 16_000) };
    let second = Client { gateway: Some(seed as usize % 3), shared_tokens: 100_000, ..once(22, 25_000, 10) };
    let warm_up = Client { pause_us: 10_000 * SECOND_US, ..chat(500, 200) };
    let outcome = simulate(seed, &shape, &[crowd(warm_up, 6, &shape), vec![first, second]].concat(), 120);

    let ttft_s = outcome.ttft_max_s(with_prompt(125_000));
    assert!(ttft_s < 20.0, "I30: a request waits for {ttft_s:.0} s beside a free node");
    format!("TTFT {ttft_s:.1} s")
}

/// Small requests keep the pool half full, and a prompt needs 80 % of it. With an odd seed, none of them are at its gateway.
pub fn large_among_small(seed: u64) -> String {
    let shape = shape(&[1]);
    let mut clients = crowd(Client { pause_us: 0, ..chat(600, 800) }, 30, &shape);
    for client in clients.iter_mut().filter(|client| client.gateway == Some(0) && seed % 2 == 1) {
        client.gateway = Some(1);
    }
    clients.push(Client { gateway: Some(0), ..once(10, 26_000, 10) });

    let ttft_s = simulate(seed, &shape, &clients, 80).ttft_max_s(with_prompt(26_000));
    assert!(ttft_s < 30.0, "I31: small requests keep a large one waiting for {ttft_s:.0} s");
    format!("TTFT {ttft_s:.1} s")
}

/// Long answers hold over half of the pool for a minute, and nine prompts wait for that much. Chats fit beside them all the time.
pub fn small_beside_large(seed: u64) -> String {
    let slo = seed.is_multiple_of(2).then_some(Slo { ttft_ms: 300_000, tpot_ms: 1_000, serves_late: false });
    let shape = Shape { slo, blocks: 2048, ..shape(&[1]) };
    let chats = crowd(Client { from_us: 12 * SECOND_US, ..chat(300, 200) }, 6, &shape);
    let clients = [crowd(once(0, 16_000, 7_000), 2, &shape), crowd(once(8, 40_000, 50), 9, &shape), chats].concat();
    let outcome = simulate(seed, &shape, &clients, 180);

    let chat_s = outcome.ttft_max_s(|record| record.prompt_tokens == 300 && record.sent_us < 55 * SECOND_US);
    let large_s = outcome.ttft_max_s(with_prompt(40_000));
    assert!(chat_s < 0.5, "I31: a chat that fits waits for {chat_s:.1} s behind prompts that do not");
    assert!((45.0..160.0).contains(&large_s), "I31: the last large prompt waits for {large_s:.0} s");
    format!("longest TTFT {chat_s:.2} s for chats, {large_s:.0} s for large prompts")
}

/// A turn waits for blocks for longer than a history is kept, while chats go through the rest of the pool.
pub fn waiting_turn(seed: u64) -> String {
    let shape = Shape { blocks: 4096, ..shape(&[1]) };
    let agent = Client { turns: 2, added_tokens: 25_000, has_id: true, pause_us: 12 * SECOND_US, ..once(0, 45_000, 4) };
    let chats = crowd(Client { from_us: 20 * SECOND_US, ..chat(1000, 20) }, 3, &shape);
    let clients = [vec![Client { gateway: Some(seed as usize % 3), ..agent }, once(8, 62_000, 16_000)], chats].concat();
    let outcome = simulate(seed, &shape, &clients, 420);

    let turn = outcome.of(|record| record.client == 0 && record.prompt_tokens > 45_000).next().expect("a second turn is sent");
    let waited_s = outcome.ttft_max_s(|record| record.client == 0 && record.sent_us == turn.sent_us);
    assert!(waited_s > 100.0 && turn.ended_us.is_some(), "the turn waits for the long answer, and not for {waited_s:.0} s");
    assert!(turn.cached_tokens >= 44_000, "I31: a turn that has waited finds {} tokens of its history", turn.cached_tokens);
    format!("{} tokens cached after {waited_s:.0} s", turn.cached_tokens)
}

/// Flex work of one gateway fills the pool, and chats come through the others. With an even seed they have an SLO.
pub fn flex_elsewhere(seed: u64) -> String {
    let slo = seed.is_multiple_of(2).then_some(Slo { ttft_ms: 2_000, tpot_ms: 30, serves_late: false });
    let shape = Shape { slo, ..shape(&[1]) };
    let flex = Client { gateway: Some(0), is_flex: true, pause_us: 0, ..chat(3000, 4000) };
    let chat = Client { gateway: Some(1 + seed as usize % 2), from_us: 10 * SECOND_US, ..chat(4000, 100) };
    let ttft_s = |flex_clients| {
        let outcome = simulate(seed, &shape, &[vec![chat], vec![flex; flex_clients]].concat(), 60);
        assert_eq!(outcome.refused(|_| true), 0, "I32: a request is refused beside flex work");
        outcome.ttft_max_s(|record| record.prompt_tokens == 4000 && record.sent_us < 55 * SECOND_US)
    };

    // A preemption waits for the steps in flight. There are two, and each may have a whole chunk of a prompt.
    let (alone_s, beside_s) = (ttft_s(0), ttft_s(30));
    assert!(beside_s <= alone_s + 0.45, "I32: a chat's TTFT is {alone_s:.2} s alone, and {beside_s:.2} s beside flex work");
    format!("longest TTFT {alone_s:.2} s alone, {beside_s:.2} s beside flex work")
}

/// The heavier tenant uses one gateway, and the other two. They run short of rows, of blocks or of prefill time.
pub fn tenants_apart(seed: u64) -> String {
    let (what, rows, client) =
        [("rows", 8, chat(100, 600)), ("blocks", 64, chat(2500, 600)), ("prefill time", 64, chat(800, 2))][seed as usize % 3];
    let shape = Shape { rows, ..shape(&[3, 1]) };
    let at = |tenant, gateway| vec![Client { tenant, gateway: Some(gateway), pause_us: 0, ..client }; 24];
    let outcome = simulate(seed, &shape, &[at(0, 0), at(1, 1), at(1, 2)].concat(), 120);

    let [first, second] = [0, 1].map(|tenant| outcome.engine_us(tenant, 30));
    let share = first / (first + second);
    assert!((0.70..=0.80).contains(&share), "I14: a tenant with 3 of 4 weights gets {share:.2} of the {what}");
    format!("short of {what}: a share of {share:.3} for 3 of 4 weights")
}

/// Long prompts reach nodes that have timed nothing yet, and one chat after the other follows. With two such prompts, none of them waits.
pub fn burst_at_start(seed: u64) -> String {
    let shape = Shape { gateways: 1, blocks: 8192, ..shape(&[1, 1]) };
    let count = [2, 12][seed as usize % 2];
    let burst = crowd(Client { tenant: 1, ..once(0, 30_000, 2) }, count, &shape);
    let chat = Client { from_us: SECOND_US, ..chat(1000, 4) };
    let outcome = simulate(seed, &shape, &[burst, vec![chat]].concat(), 20);

    let ttft_s = outcome.ttft_max_s(with_prompt(1000));
    assert!(ttft_s < 1.0, "I14: a chat waits for {ttft_s:.1} s behind {count} prompts of another tenant");
    format!("longest TTFT {ttft_s:.2} s beside {count} long prompts")
}

/// One tenant only decodes, and the other floods the node with long prompts.
pub fn shared_steps(seed: u64) -> String {
    let shape = Shape { blocks: 4096, ..shape(&[1, 1]) };
    let streams = crowd(chat(100, 4000), 4, &shape);
    let flood = crowd(Client { tenant: 1, pause_us: 0, ..chat(8000, 2) }, 12, &shape);
    let alone_ms = simulate(seed, &shape, &streams, 40).tpot_ms(0, 10);
    let outcome = simulate(seed, &shape, &[streams, flood].concat(), 40);

    let beside_ms = outcome.tpot_ms(0, 10);
    let flood_share = outcome.engine_us(1, 10) / (30 * SECOND_US) as f64;
    assert!(beside_ms <= 2.1 * alone_ms, "I14: another tenant's prompts raise a TPOT from {alone_ms:.1} to {beside_ms:.1} ms");
    assert!(flood_share >= 0.4, "I14: a tenant's prompts get only {flood_share:.2} of the node");
    format!("TPOT {alone_ms:.1} ms alone, {beside_ms:.1} ms beside a flood that gets {flood_share:.2} of the node")
}

/// Only one tenant has a TPOT SLO. The other has more sequences than a step within that SLO takes, and long prompts.
pub fn own_slo(seed: u64) -> String {
    let own_slo = Some(Slo { ttft_ms: 2_000, tpot_ms: 16, serves_late: false });
    let shape = Shape { rows: 256, blocks: 8192, own_slo, ..shape(&[1, 1]) };
    let strict = crowd(Client { pause_us: 0, ..chat(100, 400) }, 6, &shape);
    let others = crowd(Client { tenant: 1, from_us: 5 * SECOND_US, pause_us: 0, ..chat(1000, 1000) }, 150, &shape);
    let outcome = simulate(seed, &shape, &[strict, others.clone()].concat(), 60);
    let strict_ms = outcome.tpot_ms(0, 10);
    assert!(strict_ms <= 16.0, "I19: a tenant's TPOT is {strict_ms:.1} ms under its own SLO of 16 ms");
    assert_eq!(outcome.refused(|_| true), 0, "I19: a tenant is refused for the SLO of another, or for its load");

    // Without the strict tenant's sequences, steps are as long as they need to be.
    let alone_ms = simulate(seed, &shape, &others, 30).tpot_ms(1, 10);
    assert!(alone_ms > 20.0, "I19: an absent tenant's SLO keeps steps at {alone_ms:.1} ms");
    format!("TPOT {strict_ms:.1} ms under the SLO, and {alone_ms:.1} ms for the other tenant alone")
}

/// One tenant keeps every batch slot busy with requests of a granted priority. Another sends one ordinary request after the other.
pub fn granted_flood(seed: u64) -> String {
    let shape = Shape { rows: 8, has_grants: true, ..shape(&[1, 1]) };
    let flood = crowd(Client { tenant: 1, priority: -5, pause_us: 0, ..chat(500, 200) }, 24, &shape);
    let ordinary = Client { from_us: 10 * SECOND_US, ..chat(300, 20) };
    let outcome = simulate(seed, &shape, &[flood, vec![ordinary]].concat(), 120);

    let ttft_s = outcome.ttft_max_s(with_prompt(300));
    assert!(ttft_s < 45.0, "I14: granted priorities keep another tenant waiting for {ttft_s:.0} s");
    format!("longest TTFT {ttft_s:.1} s")
}

/// Short sequences take all the step time that a TPOT SLO leaves, and the next turn of a long history needs that of many.
pub fn long_context(seed: u64) -> String {
    let slo = Some(Slo { ttft_ms: 0, tpot_ms: 12, serves_late: false });
    let shape = Shape { gateways: 3, slo, ..Shape::new(Gpu::H100, 64, 900_000) };
    let short = crowd(Client { from_us: 8 * SECOND_US, pause_us: 0, ..chat(1500, 500) }, 120, &shape);
    let agent = Client { turns: 9, added_tokens: 10, pause_us: 16 * SECOND_US, ..once(0, 70_000, 10) };
    let outcome = simulate(seed, &shape, &[short, vec![agent]].concat(), 70);

    let ttft_s = outcome.ttft_max_s(|record| record.prompt_tokens > 70_000);
    assert!(ttft_s < 25.0, "I31: short sequences keep a long one waiting for {ttft_s:.0} s");
    format!("TTFT {ttft_s:.1} s")
}

/// One tenant's long answers fill the batch. Another, which is light, then sends enough of its own to fill it again.
pub fn light_burst(seed: u64) -> String {
    let shape = Shape { gateways: 1, rows: 8, ..shape(&[1, 1]) };
    let burst = Client { tenant: 1, ..once(20, 20, 4000) };
    let outcome = simulate(seed, &shape, &[[once(0, 20, 4000); 8], [burst; 8]].concat(), 30);

    let share = outcome.engine_us(1, 22) / (outcome.engine_us(0, 22) + outcome.engine_us(1, 22));
    assert!((0.3..0.7).contains(&share), "I14: a light tenant's burst gets {share:.2} of the node");
    format!("the burst's share {share:.2}")
}

/// One tenant's answers grow to several times the pool, so most wait on their node. Another tenant sends one chat after the other.
pub fn outgrown_pool(seed: u64) -> String {
    let shape = Shape { blocks: 240, ..shape(&[1, 1]) };
    let chats = Client { tenant: 1, from_us: 10 * SECOND_US, ..chat(1000, 20) };
    let outcome = simulate(seed, &shape, &[vec![once(0, 100, 2500); 40], vec![chats]].concat(), 30);

    let ttft_s = outcome.ttft_max_s(|record| record.tenant == 1);
    assert!(ttft_s < 1.0, "I14: a light tenant waits for {ttft_s:.1} s behind preempted sequences");
    format!("longest TTFT {ttft_s:.2} s")
}
