//! Breakpoints and marks. Every pool here is full, because one with room keeps every window and hides a wrong rule.

use millrace_types::identity::TenantKey;
use millrace_types::message::{Breakpoint, BreakpointKind};

use super::*;
use crate::batch_common::{sample, schedule};

const STATES: [Option<usize>; 4] = [STATE, STATE, STATE, None];
const SECOND_US: u64 = 1_000_000;

/// Prompts that share nothing, with a number above those of the tests' own.
fn filler(rig: &Rig, tokens: usize) -> Vec<TokenId> {
    prompt(1_000 + rig.tokens.len() as u64, tokens)
}

fn full_rig(by_layer: &[Option<usize>]) -> Rig {
    let mut rig = Rig::new(config(200), by_layer);
    for _ in 0..16 {
        rig.ask(&filler(&rig, 200), 1);
    }
    assert!(rig.batch.pool_stats().free <= 4, "{:?}", rig.batch.pool_stats());
    rig
}

/// Answers a prompt with options. Returns its cached tokens.
fn ask_with(rig: &mut Rig, tokens: &[TokenId], options: Options) -> usize {
    let ticket = steady(rig.tokens.len() as u128, tokens.to_vec(), 6);
    let attempt = ticket.attempt;
    rig.tokens.insert(attempt, ticket.tokens.clone());
    rig.give(add_with(ticket, options));
    rig.run();
    // This evicts the windows that are not valuable.
    rig.ask(&filler(rig, 60), 1);
    rig.cached_tokens[&attempt] as usize
}

fn with_breakpoints(places: &[(BreakpointKind, usize)]) -> Options {
    Options {
        breakpoints: places.iter().map(|(kind, tokens)| Breakpoint::new(*kind, *tokens as u32)).collect(),
        ..Options::default()
    }
}

fn with_mark(tokens: usize, seconds: u32) -> Options {
    Options { retain: vec![Retain::new(tokens as u32, seconds)], ..Options::default() }
}

/// The hit of a prompt that leaves `history` after so many tokens.
fn hit_at(rig: &mut Rig, history: &[TokenId], tokens: usize) -> usize {
    let probe = [&history[..tokens], &filler(rig, 2)].concat();
    rig.ask(&probe, 1) as usize
}

/// Eight turns after a system prompt of 41 tokens and a question that ends at 82. Each adds 30 tokens, and no turn repeats the last 6.
fn tool_loop(rig: &mut Rig) -> Vec<TokenId> {
    use BreakpointKind::{Opening, PreviousTurn, Question, System};
    let history = prompt(0, 82 + 7 * 30);
    for turn in 0..8 {
        let end = 82 + turn * 30;
        let options = with_breakpoints(&[(System, 41), (Question, 82), (PreviousTurn, end - 30), (Opening, end)]);
        let cached = ask_with(rig, &[&history[..end], &prompt(1, 6)].concat(), options);
        assert_eq!(cached, if turn == 0 { 0 } else { (end - 30) / BLOCK * BLOCK }, "turn {turn}");
    }
    history
}

#[test]
fn a_tool_loop_keeps_the_places_that_it_lists_and_no_earlier_turn() {
    for by_layer in [STATES, HYBRID] {
        // The last message is edited, a new question is asked, and another chat begins. The fourth turn is not listed any more.
        for (tokens, expected) in [(262, 260), (82, 80), (41, 40), (172, 80)] {
            let mut rig = full_rig(&by_layer);
            let history = tool_loop(&mut rig);
            assert_eq!(hit_at(&mut rig, &history, tokens), expected, "{by_layer:?}");
        }
    }
}

#[test]
fn a_system_prompt_stays_when_a_turn_does_not_list_it() {
    let mut rig = full_rig(&STATES);
    let history = [tool_loop(&mut rig), prompt(2, 60)].concat();
    for end in [320, 350] {
        ask_with(&mut rig, &history[..end], with_breakpoints(&[(BreakpointKind::Opening, end)]));
    }
    assert_eq!(hit_at(&mut rig, &history, 82), 40);
}

#[test]
fn only_the_first_breakpoints_are_heeded_and_none_beyond_the_prompt() {
    let mut rig = full_rig(&STATES);
    let history = prompt(0, 200);
    let mut places = Vec::from_iter((0..40).map(|block| (BreakpointKind::Question, 2 * BLOCK * block)));
    places[1] = (BreakpointKind::System, u32::MAX as usize);
    ask_with(&mut rig, &history, with_breakpoints(&places));
    ask_with(&mut rig, &prompt(1, 100), Options::default());
    assert_eq!(hit_at(&mut rig, &history, 120), 2 * BLOCK * (Breakpoint::MAX - 1));
}

#[test]
fn a_prompt_without_breakpoints_keeps_one_earlier_turn_however_often_it_is_sent() {
    for by_layer in [STATES, HYBRID] {
        let mut rig = full_rig(&by_layer);
        let history = prompt(0, 242);
        for end in [62, 122, 182, 242, 242, 242] {
            ask_with(&mut rig, &history[..end], Options::default());
        }
        assert_eq!([182, 122].map(|tokens| hit_at(&mut rig, &history, tokens)), [180, 0], "{by_layer:?}");
    }
}

#[test]
fn a_mark_in_the_last_block_holds_until_its_lifetime_ends() {
    for (pause_s, expected) in [(10, 60), (400, 0)] {
        let mut rig = full_rig(&STATES);
        let history = prompt(0, 242);
        ask_with(&mut rig, &history[..62], with_mark(61, 300));
        ask_with(&mut rig, &history[..122], Options::default());
        rig.now = rig.now.after(pause_s * SECOND_US);
        for end in [182, 242] {
            ask_with(&mut rig, &history[..end], Options::default());
        }
        assert_eq!(hit_at(&mut rig, &history, 61), expected, "after {pause_s} s");
    }
}

/// Answers a prompt of one tenant without a KV memory. Returns its cached tokens, and the retained ones if they fall short.
fn first_token(batch: &mut Batch, now: Time, tenant: u8, tokens: Vec<TokenId>, options: Options) -> (u32, Option<u32>) {
    let mut ticket = steady(0, tokens, 1);
    ticket.tenant_key = TenantKey([tenant; 32]);
    batch.feed(now, add_with(ticket, options));
    loop {
        let step = schedule(batch, now).0.expect("the prompt is computed");
        batch.feed(now, SchedulerInput::Stepped(Ok(sample(&step, |_| 1))));
        let mut first = None;
        while let Some(output) = batch.poll_output() {
            if let SchedulerOutput::Token(scored) = output {
                first = Some((scored.token.prefill.unwrap().cached_tokens, scored.retained_tokens));
            }
        }
        batch.check();
        if let Some(first) = first {
            return first;
        }
    }
}

#[test]
fn a_tenant_with_too_many_marks_is_told_and_takes_nothing_from_another() {
    // The pool could hold 80 states, so a tenant may mark 20.
    let mut batch = Rig::new(config(60), &STATES).batch;
    let mut mark = |now, tenant, number| first_token(&mut batch, now, tenant, prompt(number, 5), with_mark(5, 300));
    let refused = Vec::from_iter((0..24).filter(|number| mark(Time(0), 1, *number).1 == Some(0)));
    assert_eq!(refused, [20, 21, 22, 23]);
    assert_eq!(mark(Time(0), 2, 0), (0, None));
    assert_eq!(mark(Time(0), 1, 0), (4, None));
    assert_eq!(mark(Time(301 * SECOND_US), 1, 30), (0, None));
}

#[test]
fn one_tenants_states_do_not_push_out_the_history_of_another() {
    // The pool has 800 pages. The history takes 53, and the other prompts 200 for their blocks and 600 for their states.
    for (tenant, expected) in [(1, 0), (2, 200)] {
        let mut batch = Rig::new(config(200), &STATES).batch;
        first_token(&mut batch, Time(0), 1, prompt(0, 201), Options::default());
        for number in 1..=25 {
            let places = Vec::from_iter((1..=8).map(|block| (BreakpointKind::System, BLOCK * block)));
            first_token(&mut batch, Time(0), tenant, prompt(number, 8 * BLOCK + 1), with_breakpoints(&places));
        }
        assert_eq!(first_token(&mut batch, Time(0), 1, prompt(0, 203), Options::default()).0, expected);
    }
}
