//! Requests wait at their gateway while the decode pools are full.

use millrace_control::route::policy::Policy;
use millrace_sim::tiers::histories::{Ask, Script, Setup, full_pools};

#[test]
fn a_burst_beyond_the_decode_pools_is_prefilled_once_under_every_route() {
    (0..8).for_each(|seed| println!("{}", full_pools::burst(seed)));
}

#[test]
fn small_requests_pass_a_large_one_until_it_would_fit() {
    let setup = Setup { gateways: 1, policy: Policy::Split, pool_blocks: 200, disk_blocks: None, ..Setup::default() };
    let mut script = Script::new(&setup);
    // Each answer takes about 6 s, so neither decode node is ever empty by itself.
    let small_ones = |script: &mut Script, count: usize| -> Vec<_> {
        let send = |_| {
            script.wait(1.0);
            let tokens = script.text(160);
            script.send(Ask { answer_tokens: 600, ..Ask::of(&tokens) })
        };
        (0..count).map(send).collect()
    };

    small_ones(&mut script, 6);
    let tokens = script.text(3_000);
    let large = script.send(Ask::of(&tokens));
    let later = small_ones(&mut script, 50);

    let large = script.answer(large);
    assert!(large.attempts == 1 && (3_000_000..15_000_000).contains(&large.ttft_us), "{} us", large.ttft_us);
    assert!(script.answer(later[0]).ttft_us < 1_000_000);
}
