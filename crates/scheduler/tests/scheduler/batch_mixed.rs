//! Long and short prompts that come while answers stream: nobody waits for long because of what the others are.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeMap;

use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput};
use millrace_types::ids::Time;

use crate::batch_common::{Dice, Rig, add, answer, attempt, config, sample, schedule, split, steady};

/// Tokens of a step.
const STEP: usize = 64;
/// Answers that stream all the time.
const CHATS: u128 = 5;

#[test]
fn answers_go_on_in_every_step_and_no_prompt_starves() {
    for seed in 0..100 {
        let (mut dice, now) = (Dice(seed), Time(0));
        let mut batch = Batch::new(BatchConfig { step_tokens_max: STEP as u32, rows_max: 1000, ..config(50_000) });
        (0..CHATS).for_each(|n| batch.feed(now, add(steady(n, vec![n as u32], 900))));
        // Of each prompt: tokens that had been computed when it came, and those that were to be computed before it and of it.
        let (mut computed, mut prompts) = (0, BTreeMap::new());
        for turn in 0.. {
            let next = CHATS + turn;
            if turn < 100 {
                let tokens = if dice.one_in(8) { 200 + dice.roll(700) } else { 2 + dice.roll(100) };
                batch.feed(now, add(split(steady(next, vec![next as u32; tokens as usize], 1))));
                prompts.insert(next, (computed, batch.load().queued_tokens as usize));
            } else if prompts.is_empty() {
                break;
            }
            let step = schedule(&mut batch, now).0.unwrap();
            let (chats, rows): (Vec<_>, Vec<_>) = step.rows.iter().partition(|row| row.attempt.request.0 < CHATS);
            assert_eq!(chats.len(), CHATS as usize, "an answer pauses");
            computed += rows.iter().map(|row| row.tokens.len()).sum::<usize>();
            let done: Vec<_> = step.rows.iter().filter(|row| row.sample.is_some()).map(|row| row.attempt).collect();
            batch.feed(now, SchedulerInput::Stepped(Ok(sample(&step, |_| 1))));
            for id in done {
                let Some((then, before)) = prompts.remove(&id.request.0) else { continue };
                // Half of the steps are by rank, and rounding to whole blocks costs a little.
                assert!(computed - then <= 2 * before + before / 8 + 3 * STEP, "seed {seed}: {id} waited for others behind it");
                batch.feed(now, SchedulerInput::Cancel(id));
            }
            while batch.poll_output().is_some() {}
        }
    }
}

#[test]
fn a_short_prompt_does_not_wait_for_a_long_ones_end() {
    for chats in 0..2 {
        let mut rig = Rig::new(BatchConfig { prompt_step_us: 200, ..config(400) });
        (0..chats).for_each(|n| _ = rig.give(add(steady(n, vec![1], 90))));
        rig.give(add(steady(8, vec![8; 600], 1)));
        (0..5).for_each(|_| _ = rig.step().unwrap());
        rig.give(add(steady(9, vec![9; 10], 1)));
        let outputs: Vec<_> = (0..2).flat_map(|_| rig.step().unwrap().1).collect();
        assert_eq!(answer(&outputs, attempt(9), 0).0.len(), 1);
    }
}

#[test]
fn who_waits_for_a_shared_prefix_holds_up_nobody_else() {
    let mut rig = Rig::new(config(400));
    (1..=2).for_each(|n| _ = rig.give(add(steady(n, vec![1; 600], 1))));
    rig.give(add(steady(3, vec![3; 10], 1)));
    assert_eq!((rig.batch.stats().running, rig.batch.stats().waiting), (2, 1));
    let outputs: Vec<_> = (0..2).flat_map(|_| rig.step().unwrap().1).collect();
    assert_eq!(answer(&outputs, attempt(3), 0).0.len(), 1);
}

#[test]
fn however_fast_a_prompt_is_its_steps_are_bounded() {
    let (mut batch, now) = (Batch::new(BatchConfig { prompt_step_us: u64::MAX, context_max: 10_000, ..config(3_000) }), Time(0));
    batch.feed(now, add(steady(1, vec![1; 9_000], 1)));
    let tokens = [(); 3].map(|()| {
        let step = schedule(&mut batch, now).0.unwrap();
        batch.feed(now, SchedulerInput::Stepped(Ok(sample(&step, |_| 1))));
        step.rows[0].tokens.len()
    });
    assert_eq!(tokens, [16, 2_048, 2_048]);
}
