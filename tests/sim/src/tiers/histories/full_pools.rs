//! Bursts that the decode nodes cannot hold at once.
//!
//! I25: while the decode pools are full, a request waits at its gateway and is not prefilled again and again.

use millrace_control::route::policy::Policy;

use super::{Answer, Ask, Script, Setup};
use crate::random::Random;

/// The running sequences may grow into the blocks that a gateway has seen free. Each further gateway may take them too, and so adds
/// one to this limit.
const ATTEMPTS_MAX: u32 = 3;
const REQUESTS: usize = 18;
const POLICIES: [Policy; 4] = [Policy::Split, Policy::RoundRobin, Policy::LeastLoaded, Policy::Auto];

/// Sends a burst, each of whose answers outlasts a KV transfer's wait for blocks several times. Returns what it measured.
#[must_use]
pub fn burst(seed: u64) -> String {
    let mut random = Random::new(seed);
    let policy = POLICIES[seed as usize % POLICIES.len()];
    let gateways = random.pick(&[1, 3]);
    let setup = Setup { seed, gateways, policy, pool_blocks: random.pick(&[200, 300]), disk_blocks: None, ..Setup::default() };
    let mut script = Script::new(&setup);
    script.wait(1.0);

    let mut prompt_tokens = 0;
    let mut requests = Vec::new();
    for _ in 0..REQUESTS {
        let tokens = script.text(600 + random.below(900));
        prompt_tokens += tokens.len() as u64;
        requests.push(script.send(Ask { answer_tokens: 300 + random.below(200) as u32, ..Ask::of(&tokens) }));
        script.wait(0.02);
    }
    let answers: Vec<Answer> = requests.into_iter().map(|request| script.answer(request)).collect();

    let most = answers.iter().map(|answer| answer.attempts).max().unwrap_or(0);
    let all: u32 = answers.iter().map(|answer| answer.attempts).sum();
    let place = format!("under {} behind {gateways} gateways", policy.word());
    assert!(most < ATTEMPTS_MAX + gateways as u32, "I25: a request is placed {most} times {place}");
    assert!(
        all as usize <= REQUESTS + if gateways == 1 { REQUESTS / 6 } else { REQUESTS },
        "I25: {REQUESTS} requests are placed {all} times {place}"
    );
    format!("{REQUESTS} requests of {prompt_tokens} tokens {place}: {all} attempts, at most {most} of one")
}
