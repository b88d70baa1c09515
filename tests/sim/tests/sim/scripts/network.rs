//! A short or partial fault of the network costs no history.

use super::*;

const HISTORIES: [u64; 3] = [60_000, 80_000, 100_000];
/// Each seed gives a fault another moment in the agents' turns.
const SEEDS: [u64; 2] = [1, 2];

/// Checks that agents who work through `fault` have under so many percent of their histories computed again.
#[track_caller]
fn assert_costs_under(percent: u64, fault: impl Fn(&mut Script)) {
    for seed in SEEDS {
        let mut script = Script::new(&Setup { seed, ..Setup::default() });
        script.start_agents(&HISTORIES);
        script.wait(3.0);
        fault(&mut script);
        script.stop_agents();
        let tokens = script.recomputed_tokens();
        assert!(100 * tokens < percent * HISTORIES.iter().sum::<u64>(), "seed {seed}: {tokens} tokens were computed again");
    }
}

/// Has each node suffer a trouble for so many seconds, one after the other. Each of the three may cost 1 %.
fn on_each_node(script: &mut Script, seconds: f64, trouble: impl Fn(usize) -> Trouble) {
    for host in [PREFILL, DECODE_1, DECODE_2] {
        script.endure(trouble(host), seconds);
        script.wait(4.0);
    }
}

fn isolation(host: usize) -> Trouble {
    Trouble::Cut(Cut::between(Side::Node(host), Side::All))
}

#[test]
fn a_node_that_is_cut_off_for_two_seconds_keeps_its_histories() {
    assert_costs_under(3, |script| on_each_node(script, 2.0, isolation));
}

#[test]
fn a_node_that_receives_nothing_for_three_seconds_keeps_its_histories() {
    assert_costs_under(3, |script| on_each_node(script, 3.0, |host| Trouble::Cut(Cut::one_way(Side::All, Side::Node(host)))));
}

#[test]
fn a_node_that_is_frozen_for_three_seconds_keeps_its_histories() {
    assert_costs_under(3, |script| on_each_node(script, 3.0, Trouble::Freeze));
}

#[test]
fn an_outage_of_the_whole_network_costs_no_history() {
    assert_costs_under(1, |script| script.endure(Trouble::Cut(Cut::between(Side::All, Side::All)), 8.0));
}

#[test]
fn a_rolling_restart_of_the_coordinators_costs_no_history() {
    assert_costs_under(1, |script| {
        for gateway in 0..3 {
            script.endure(Trouble::GatewayDown(gateway), 5.0);
            script.wait(3.0);
        }
    });
}

#[test]
fn a_gateway_that_reaches_only_one_node_costs_no_history() {
    assert_costs_under(1, |script| script.endure(Trouble::Cut(Cut::between(Side::Gateway(1), Side::NodesBut(PREFILL))), 15.0));
}

#[test]
fn a_gateway_without_a_link_to_the_holder_has_the_history_fetched() {
    let mut script = Script::new(&Setup::default());
    let tokens = history(&mut script, 80_000);
    script.ask_on(DECODE_1, &tokens);
    script.begin(Trouble::Cut(Cut::between(Side::Gateway(1), Side::Node(DECODE_1))), 60.0);
    script.wait(2.0);
    let request = script.send(Ask { gateway: Some(1), ..Ask::of(&tokens) });
    let answer = script.answer(request);
    assert_hit(&answer);
    assert_eq!(answer.hits.peer, 80_000);
}

#[test]
fn nodes_that_cannot_reach_each_other_keep_their_histories() {
    // Some turns compute their new tokens twice, because a KV transfer fails.
    assert_costs_under(5, |script| script.endure(Trouble::Cut(Cut::between(Side::Nodes, Side::Nodes)), 15.0));
}

#[test]
fn a_prefill_node_that_reaches_no_other_keeps_its_history_also_once_the_gateways_know() {
    let mut script = Script::new(&Setup::default());
    let mut tokens = history(&mut script, 60_000);
    script.ask_on(PREFILL, &tokens);
    script.begin(Trouble::Cut(Cut::between(Side::Nodes, Side::Nodes)), 600.0);
    for turn in 0..12 {
        tokens.extend(script.text(704));
        let answer = script.ask(&tokens);
        assert!(answer.computed_tokens < 2_000, "turn {turn}: {answer:?}");
    }
}

#[test]
fn a_short_prompt_leaves_a_silent_holder_at_once() {
    let mut script = Script::new(&Setup::default());
    let tokens = history(&mut script, 1_600);
    script.ask_on(DECODE_1, &tokens);
    // Gateways learn from a heartbeat how fast the node computes.
    script.wait(1.0);
    script.begin(isolation(DECODE_1), 20.0);
    script.wait(1.6);
    let answer = script.ask(&tokens);
    assert_miss(&answer, Cause::NodeLost, 1_600);
    assert!(answer.ttft_us < 500_000, "{answer:?}");
}

#[test]
fn a_history_that_a_retry_computed_is_explained_as_node_lost() {
    let mut script = Script::new(&Setup::default());
    let tokens = history(&mut script, 80_000);
    script.ask_on(DECODE_1, &tokens);
    script.wait(1.0);
    script.begin(isolation(DECODE_1), 60.0);
    let answer = script.ask(&tokens);
    assert_eq!(answer.attempts, 2, "the first attempt goes to the holder");
    assert_miss(&answer, Cause::NodeLost, 80_000);
}

#[test]
fn two_cuts_under_one_long_prompt_do_not_quarantine_it() {
    let mut script = Script::new(&Setup::default());
    let tokens = history(&mut script, 100_000);
    let request = script.send(Ask::of(&tokens).on(DECODE_1));
    script.wait(0.5);
    script.endure(isolation(DECODE_1), 2.0);
    script.wait(3.0);
    script.endure(Trouble::Cut(Cut::between(Side::All, Side::All)), 3.0);
    assert_eq!(script.answer(request).attempts, 3);
}
