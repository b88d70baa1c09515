//! Drains, power losses and long pauses.

use millrace_control::route::policy::Policy;
use millrace_sim::tiers::histories::drains::{self, Agent};

use super::*;

#[test]
fn paused_sessions_keep_their_histories_while_every_node_is_replaced() {
    (0..7).for_each(drains::roll_during_a_pause);
}

#[test]
fn a_restarted_node_passes_on_the_histories_of_its_disk() {
    (0..3).for_each(drains::drain_after_a_restart);
}

#[test]
fn a_drain_goes_on_past_a_silent_successor() {
    [0, 1, 3, 5, 6].into_iter().for_each(drains::drain_past_a_silent_successor);
}

#[test]
fn after_a_power_loss_turns_wait_for_the_disks() {
    (0..4).for_each(drains::lose_power);
}

#[test]
fn the_wait_for_a_node_that_never_returns_from_a_power_loss_is_bounded() {
    let mut script = Script::new(&Setup { write_delay_us: 0, ..Setup::default() });
    let tokens = history(&mut script, 20_000);
    script.ask_on(DECODE_1, &tokens);
    script.wait(5.0);
    for (host, down_s) in [(PREFILL, 8.0), (DECODE_1, 1000.0), (DECODE_2, 8.0)] {
        script.begin(Trouble::Kill(host), down_s);
    }
    script.wait(12.0);

    let new = history(&mut script, 20_000);
    assert!(script.ask(&new).ttft_us < 5_000_000, "a prompt that no node had waits");
    let answer = script.ask(&tokens);
    assert!((40_000_000..65_000_000).contains(&answer.ttft_us), "{answer:?}");
    assert_miss(&answer, Cause::NodeLost, 20_000);
}

#[test]
fn a_drain_moves_the_newest_histories_that_fit_and_reports_the_others() {
    // A pool holds three histories and a half. Turns stay on one node, because a KV transfer into a full pool would evict another.
    let mut script = Script::new(&Setup { pool_blocks: 2_250, disk_blocks: None, policy: Policy::Whole, ..Setup::default() });
    let mut drained = [1, 2, 3].map(|id| Agent::start(&mut script, id, DECODE_1, 8_000));
    script.wait(20.0);
    let mut others = [4, 5, 6, 7].map(|id| Agent::start(&mut script, id, [PREFILL, DECODE_2][id as usize % 2], 8_000));

    let progress = script.drain(DECODE_1);
    assert_eq!((progress.moved_prefixes, progress.left_prefixes), (2, 1), "{progress:?}");
    assert!((10_000..10_300).contains(&progress.left_tokens), "{progress:?}");

    script.restart(DECODE_1);
    assert!(others.iter_mut().chain(&mut drained[1..]).all(|agent| agent.hits(&mut script)));
    assert!(!drained[0].hits(&mut script));
}

#[test]
fn an_idle_link_between_nodes_closes_and_the_next_fetch_opens_another() {
    let mut script = Script::new(&Setup::default());
    for _ in 0..2 {
        let tokens = history(&mut script, 8_000);
        script.ask_on(DECODE_1, &tokens);
        script.wait(1.0);
        assert_hit(&script.ask_on(DECODE_2, &tokens));

        script.wait(25.0);
        assert_eq!(script.peer_links(DECODE_2), 1);
        script.wait(10.0);
        assert_eq!(script.peer_links(DECODE_2), 0);
    }
}

#[test]
fn a_large_cache_lists_few_blocks_and_the_router_still_finds_each_end() {
    for model in [Model::Full, Model::Recurrent] {
        let mut script = Script::new(&Setup { model, pool_blocks: 60_000, disk_blocks: None, token_us: 40, ..Setup::default() });
        let filler = script.text(270_000);
        script.ask_on(DECODE_1, &filler);

        for (id, tokens) in [(1, 100), (2, 30_500)] {
            let mut agent = Agent::start(&mut script, id, DECODE_1, tokens);
            script.wait(1.0);
            let ask = agent.next_turn(&mut script);
            assert!(script.listed_blocks(DECODE_1, &ask.tokens) < 70);
            let answer = script.request(ask.on(DECODE_2));
            assert!(answer.computed_tokens <= 700 + BLOCK_TOKENS as u64, "{model:?}: {answer:?}");
        }
    }
}
