//! An overloaded node under an SLO.
//!
//! I19: what is served meets the TPOT SLO, a large prompt yields to several small ones but is not refused again and again, tenants are
//! served by their weights, and an operator who chose to serve late refuses nothing.

use super::{Case, simulate};
use crate::SECOND_US;
use crate::clients::Client;
use crate::cluster::{Shape, Slo};
use crate::outcome::{Outcome, Record};

pub(super) const CASES: [(&str, Case); 6] = [
    ("token deadlines", tokens),
    ("a burst of sequences", burst),
    ("yielding", yielding),
    ("long prompts", long_prompts),
    ("serving late", serving_late),
    ("weights under an SLO", weights),
];

fn shape(ttft_ms: u64, tpot_ms: u64) -> Shape {
    Shape { rows: 256, slo: Some(Slo { ttft_ms, tpot_ms, serves_late: false }), ..super::shape(&[1]) }
}

/// The others begin when the node has timed its steps.
fn after_warm_up(clients: &[Client]) -> Vec<Client> {
    let first =
        [(300, 30), (3000, 10), (50, 60)].map(|(prompt_tokens, answer_tokens)| Client { prompt_tokens, answer_tokens, ..once() });
    let later = clients.iter().map(|client| Client { from_us: client.from_us + 2 * SECOND_US, ..*client });
    first.into_iter().chain(later).collect()
}

fn once() -> Client {
    Client { answer_tokens: 2, pause_us: 1000 * SECOND_US, ..Client::default() }
}

fn ttft_us(record: &Record) -> Option<u64> {
    Some(record.token_times_us.first()? - record.sent_us)
}

/// More sequences than a step has time for, and prompts that would take all the time that they got.
pub fn tokens(seed: u64) -> String {
    let client = |number: u64| Client { from_us: number * 30_000, prompt_tokens: 100, answer_tokens: 600, ..Client::default() };
    meet_the_tpot(seed, &Vec::from_iter((0..160).map(client)))
}

/// As many sequences at once, with prompts so short that only their time for decoding can hold them back.
pub fn burst(seed: u64) -> String {
    // A few sequences tell too little of what one more costs in a step of ninety.
    let timed = [Client { prompt_tokens: 4, answer_tokens: 40, ..once() }; 40];
    let burst = [Client { from_us: 2 * SECOND_US, prompt_tokens: 4, answer_tokens: 600, ..Client::default() }; 160];
    meet_the_tpot(seed, &[&timed[..], &burst].concat())
}

fn meet_the_tpot(seed: u64, clients: &[Client]) -> String {
    let outcome = simulate(seed, &shape(4_000, 20), &after_warm_up(clients), 45);
    let tpot_us = |times_us: &[u64]| (times_us[times_us.len() - 1] - times_us[0]) / (times_us.len() as u64 - 1);
    let tpots_us = Vec::from_iter(outcome.of(|record| record.ended_us.is_some()).map(|record| tpot_us(&record.token_times_us)));
    let (served, slow) = (tpots_us.len(), tpots_us.iter().filter(|tpot_us| **tpot_us > 20_000).count());
    let slowest_us = tpots_us.iter().max().unwrap_or(&0);
    assert!(served > 150 && slow == 0, "I19: {slow} of {served} answers miss the TPOT SLO, with up to {slowest_us} us");
    format!("{served} answers, the slowest with a TPOT of {slowest_us} us")
}

/// While the node is busy, a prompt of 2 s comes, and then eight of 0.5 s. They come too late to pass it as small requests.
pub fn yielding(seed: u64) -> String {
    let prompt = |from_ms: u64, prompt_tokens| Client { from_us: from_ms * 1000, prompt_tokens, ..once() };
    let clients = [vec![prompt(0, 28_000), prompt(500, 20_000)], vec![prompt(2200, 5_000); 8]].concat();
    let outcome = simulate(seed, &shape(6_000, 1_000), &after_warm_up(&clients), 15);
    let is_on_time = |record: &Record| record.prompt_tokens == 5_000 && ttft_us(record).is_some_and(|us| us <= 6 * SECOND_US);
    let on_time = outcome.of(is_on_time).count();
    assert_eq!(on_time, 8, "I19: small prompts are late behind a large one");
    format!("{on_time} small prompts are on time")
}

/// One client with long prompts, among more short ones than the node can compute in time.
fn crowded(seed: u64, serves_late: bool) -> Outcome {
    let short = Client { prompt_tokens: 500, pause_us: SECOND_US / 10, ..once() };
    let clients = [vec![short; 24], vec![Client { from_us: SECOND_US, prompt_tokens: 7_000, ..short }]].concat();
    let slo = Some(Slo { ttft_ms: 1_000, tpot_ms: 1_000, serves_late });
    simulate(seed, &Shape { slo, ..shape(0, 0) }, &after_warm_up(&clients), 60)
}

/// The long prompts get their turn.
pub fn long_prompts(seed: u64) -> String {
    let outcome = crowded(seed, false);
    let refusals: Vec<bool> =
        outcome.of(|record| record.prompt_tokens == 7_000).map(|record| record.refused_us.is_some()).collect();
    let in_a_row = refusals.split(|is_refused| !is_refused).map(<[bool]>::len).max().unwrap_or(0);
    let served = outcome.of(|record| record.prompt_tokens == 7_000 && record.ended_us.is_some()).count();
    assert!(
        (1..=2).contains(&in_a_row) && served >= 2,
        "I19: {in_a_row} long prompts are refused in a row, and {served} are served"
    );
    format!("{served} of {} long prompts are served, and at most {in_a_row} refused in a row", refusals.len())
}

/// Nothing is refused, and nothing starves.
pub fn serving_late(seed: u64) -> String {
    let outcome = crowded(seed, true);
    let (refused, ttft_s) = (outcome.refused(|_| true), outcome.ttft_max_s(|_| true));
    assert!(refused == 0 && (1.0..40.0).contains(&ttft_s), "I19: {refused} requests are refused, and one waits for {ttft_s:.1} s");
    format!("longest TTFT {ttft_s:.1} s")
}

/// Two tenants with prompts of unlike size, of which either could fill the node.
pub fn weights(seed: u64) -> String {
    let weights = [[1, 3], [3, 1]][seed as usize % 2];
    let client = |tenant, prompt_tokens| Client { tenant, prompt_tokens, pause_us: SECOND_US / 10, ..once() };
    let clients = [vec![client(0, 500); 40], vec![client(1, 3_000); 10]].concat();
    let shape = Shape { weights: weights.into(), ..shape(2_000, 1_000) };
    let outcome = simulate(seed, &shape, &after_warm_up(&clients), 60);
    let [first, second] = [0, 1].map(|tenant| outcome.engine_us(tenant, 10) / weights[tenant] as f64);
    assert!((0.85..=1.15).contains(&(first / second)), "I19: service per weight is {first:.0} to {second:.0}");
    format!("weights {weights:?}: service per weight {:.3} to 1", first / second)
}
