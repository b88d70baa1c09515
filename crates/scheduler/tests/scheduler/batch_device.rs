//! A batch whose engine holds fewer blocks on its device than the pool has.

#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeSet;

use millrace_scheduler::batch::{BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::device::{DeviceMemory, DeviceReport, KvOffload};
use millrace_types::engine::{StepInput, StepRow};
use millrace_types::ids::AttemptId;
use millrace_types::message::{Assignment, FailKind};
use millrace_types::speculate::Speculation;

use crate::batch_common::{BLOCK, Dice, Rig, add, answer, attempt, config, expected, reserve, split, steady};

fn report(blocks: u32, prefetched: Vec<AttemptId>) -> DeviceReport {
    DeviceReport { blocks, prefetched, ..DeviceReport::default() }
}

fn rig(host_blocks: u32, device_blocks: u32) -> Rig {
    let mut rig = Rig::new(config(host_blocks));
    rig.batch.device_reported(report(device_blocks, Vec::new()));
    rig
}

fn attempts(step: &StepInput) -> Vec<u128> {
    step.rows.iter().map(|row| row.attempt.request.0).collect()
}

#[test]
fn the_device_bounds_admission_and_context_but_counts_a_shared_prefix_once() {
    let mut rig = rig(64, 10);
    let refused = rig.give(add(steady(1, vec![1; 10 * BLOCK + 1], 1)));
    assert!(matches!(refused[..], [SchedulerOutput::Refused { kind: FailKind::TooLarge, .. }]), "{refused:?}");
    rig.give(add(steady(2, vec![1; 5 * BLOCK + 1], 8)));
    (0..2).for_each(|_| drop(rig.step()));
    rig.give(add(steady(3, vec![1; 5 * BLOCK + 1], 8)));
    rig.give(add(steady(4, vec![2; 5 * BLOCK + 1], 8)));
    let stats = rig.batch.stats();
    assert_eq!((stats.running, stats.waiting, rig.batch.device_stats().unwrap().1), (2, 1, 7));
    let load = rig.batch.load();
    assert_eq!(
        (load.total_blocks, load.free_blocks, load.evictable_blocks, load.pinned_blocks),
        (10, 3, 0, 0),
        "what the router sees"
    );
}

#[test]
fn sequences_that_outgrow_the_device_pause_and_are_not_recomputed() {
    let mut rig = rig(64, 8);
    let tickets = [steady(1, vec![1; 3], 24), steady(2, vec![2; 3], 24)];
    tickets.iter().for_each(|ticket| drop(rig.give(add(ticket.clone()))));
    let steps: Vec<_> = std::iter::from_fn(|| rig.step()).collect();
    let mut rows: Vec<_> = steps.iter().map(|(step, _)| attempts(step)).collect();
    rows.dedup();
    assert_eq!(rows, [vec![1, 2], vec![1], vec![2]]);
    let computed: usize = steps.iter().flat_map(|(step, _)| &step.rows).map(|row| row.tokens.len()).sum();
    assert_eq!((computed, rig.batch.stats().preemptions), (2 * (3 + 23), 0));
    let outputs: Vec<_> = steps.into_iter().flat_map(|(_, outputs)| outputs).collect();
    tickets.iter().for_each(|ticket| assert_eq!(answer(&outputs, ticket.attempt, 0).0, expected(ticket, 1000)));
}

#[test]
fn an_arrival_joins_the_decoding_rows_when_its_upload_has_ended() {
    let mut rig = rig(64, 16);
    rig.give(add(steady(1, vec![1; 3], 20)));
    rig.step();
    let ticket = split(steady(2, vec![2; 2 * BLOCK + 1], 20));
    let outputs = rig.give(reserve(ticket.clone()));
    let [SchedulerOutput::Reserved { table, .. }] = &outputs[..] else { panic!("{outputs:?}") };
    rig.engine.receive(&ticket.tokens, table, 0);
    rig.give(SchedulerInput::Arrived { attempt: attempt(2), first_token: expected(&ticket, 1000)[0], finished: false });
    for _ in 0..3 {
        assert_eq!(attempts(&rig.step().unwrap().0), [1]);
        let [prefetch] = &rig.batch.prefetches()[..] else { panic!("one sequence waits") };
        assert_eq!((prefetch.attempt, &prefetch.table), (attempt(2), &table.iter().map(|at| at.slot).collect()));
    }
    rig.batch.device_reported(report(16, vec![attempt(2)]));
    assert_eq!(attempts(&rig.step().unwrap().0), [1, 2]);
    assert_eq!(rig.batch.prefetches(), []);
}

#[test]
fn no_step_exceeds_the_device_and_every_answer_is_right() {
    let (mut prefetched, mut paused) = (0, 0);
    for seed in 0..60 {
        let mut dice = Dice(seed);
        let device_blocks = 6 + dice.roll(12) as u32;
        let mut rig = rig(device_blocks + dice.roll(40) as u32, device_blocks);
        rig.batch.enable_speculation(Speculation::new(dice.roll(6) as usize, 64));
        let (mut tickets, mut outputs) = (Vec::new(), Vec::new());
        while tickets.len() < 30 || !rig.batch.is_idle() {
            if tickets.len() < 30 && dice.one_in(4) {
                let stem = 1 + dice.roll(3) as u32;
                let tokens = (0..1 + dice.roll(20) as u32).map(|i| stem + i % 3).collect();
                tickets.push(steady(tickets.len() as u128, tokens, 1 + dice.roll(40) as u32));
                outputs.extend(rig.give(add(tickets.last().unwrap().clone())));
            }
            let Some((step, more)) = rig.step() else {
                assert!(rig.batch.is_idle(), "seed {seed}: stuck");
                continue;
            };
            outputs.extend(more);
            let prefetches = rig.batch.prefetches();
            let tables = step.rows.iter().map(|row| &row.table).chain(prefetches.iter().map(|prefetch| &prefetch.table));
            let blocks = tables.flatten().collect::<BTreeSet<_>>().len();
            assert!(blocks <= device_blocks as usize, "seed {seed}: {blocks} blocks");
            prefetched += prefetches.len();
            paused += usize::from(rig.batch.device_stats().unwrap().1 > device_blocks);
            let ended = prefetches.iter().map(|prefetch| prefetch.attempt).filter(|_| dice.one_in(2)).collect();
            rig.batch.device_reported(report(device_blocks, ended));
        }
        for ticket in &tickets {
            assert_eq!(answer(&outputs, ticket.attempt, 0).0, expected(ticket, device_blocks as usize * BLOCK), "seed {seed}");
        }
    }
    assert!(prefetched > 200 && paused > 200, "{prefetched} prefetches, {paused} pauses: the walk is too tame");
}

/// The device has the memory of six whole blocks, whose states take three times as much as their KV.
#[test]
fn a_device_counts_states_only_for_the_blocks_that_a_step_reads_or_writes() {
    let memory = DeviceMemory { total_bytes: 24, block_bytes: 1, window_bytes: 3, has_states: true };
    let mut longest = 0;
    let report = |prefetched| {
        let mut report = report(6, prefetched);
        report.memories = vec![memory];
        report
    };
    for seed in 0..20 {
        let (mut dice, mut rig, mut outputs) = (Dice(seed), Rig::new(config(64)), Vec::new());
        rig.batch.device_reported(report(Vec::new()));
        rig.batch.enable_speculation(Speculation::new(4, 64));
        let prompt = |dice: &mut Dice, id| (0..1 + dice.roll(14 * BLOCK as u64) as u32).map(|at| 1 + id as u32 + at % 3).collect();
        let tickets: Vec<_> = (0..8).map(|id| steady(id, prompt(&mut dice, id), 12)).collect();
        tickets.iter().for_each(|ticket| outputs.extend(rig.give(add(ticket.clone()))));
        while let Some((step, more)) = rig.step() {
            outputs.extend(more);
            let blocks = step.rows.iter().flat_map(|row| &row.table).collect::<BTreeSet<_>>().len();
            let states = step.rows.iter().flat_map(|row| &row.table[(row.start as usize).saturating_sub(1) / BLOCK..]);
            assert!(blocks + 3 * states.collect::<BTreeSet<_>>().len() <= 24, "seed {seed}: {step:?}");
            longest = longest.max(blocks);
            let prefetched = rig.batch.prefetches().iter().map(|prefetch| prefetch.attempt).collect();
            rig.batch.device_reported(report(prefetched));
        }
        for ticket in &tickets {
            assert_eq!(answer(&outputs, ticket.attempt, 0).0, expected(ticket, 18 * BLOCK), "seed {seed}");
        }
    }
    assert!(longest >= 15, "{longest} blocks");
}

#[test]
fn with_offloading_every_step_fits_beside_its_staging_area_and_every_answer_is_right() {
    let mut streamed_steps = 0;
    for seed in 0..40 {
        let mut dice = Dice(seed);
        let offload = KvOffload::new(6 + dice.roll(12) as u32, 3 + dice.roll(30) as u16, 1000);
        let (device, longest) = (offload.blocks as usize, offload.longest_blocks().min(60));
        let report = |prefetched| {
            let mut report = report(offload.blocks, prefetched);
            report.offload = Some(offload);
            report
        };
        let mut rig = Rig::new(config(longest as u32 + dice.roll(100) as u32));
        rig.batch.device_reported(report(Vec::new()));
        let refused = rig.give(add(steady(99, vec![1; offload.longest_blocks() * BLOCK + 1], 1)));
        assert!(matches!(refused[..], [SchedulerOutput::Refused { kind: FailKind::TooLarge, .. }]), "{refused:?}");
        let (mut tickets, mut outputs) = (Vec::new(), Vec::new());
        while tickets.len() < 12 || !rig.batch.is_idle() {
            if tickets.len() < 12 && dice.one_in(8) {
                let (stem, most) = (1 + dice.roll(3) as u32, if dice.one_in(2) { longest * BLOCK - 20 } else { 8 });
                let tokens = (0..1 + dice.roll(most as u64) as u32).map(|i| stem + i % 3).collect();
                tickets.push(steady(tickets.len() as u128, tokens, 1 + dice.roll(19) as u32));
                outputs.extend(rig.give(add(tickets.last().unwrap().clone())));
            }
            let Some((step, more)) = rig.step() else {
                assert!(rig.batch.is_idle(), "seed {seed}: stuck");
                continue;
            };
            outputs.extend(more);
            let end = |row: &StepRow| (row.start as usize + row.tokens.len()).div_ceil(BLOCK);
            let read: BTreeSet<_> = step.rows.iter().flat_map(|row| &row.table[..end(row)]).collect();
            let written: usize = step.rows.iter().map(|row| end(row) - row.start as usize / BLOCK).sum();
            let streamed = offload.streamed_blocks(read.len(), device);
            assert!(streamed == 0 || streamed + written <= read.len(), "seed {seed}: {streamed} of {} on {offload:?}", read.len());
            streamed_steps += usize::from(streamed > 0);
            rig.batch.device_reported(report(rig.batch.prefetches().iter().map(|prefetch| prefetch.attempt).collect()));
        }
        for ticket in &tickets {
            assert_eq!(answer(&outputs, ticket.attempt, 0).0, expected(ticket, 1000), "seed {seed}");
        }
    }
    assert!(streamed_steps > 1000, "only {streamed_steps} steps streamed");
}

mod slow {
    use super::*;

    /// Uploads take 10 ms a step, and the rest of a step 1 ms.
    #[test]
    fn a_streamed_sequence_waits_for_the_slack_of_others_and_the_tokens_that_it_makes_late_are_counted() {
        for (tpot_slo_us, is_late) in [(0, false), (4_000, false), (1_100, true)] {
            let (mut rig, offload) = (Rig::new(BatchConfig { context_max: 4000, ..config(2000) }), KvOffload::new(400, 64, 50_000));
            let mut report = report(400, vec![attempt(1), attempt(2)]);
            report.offload = Some(offload);
            rig.batch.device_reported(report.clone());
            let assign = |rig: &mut Rig, number, prompt, tokens| {
                let mut assignment = Assignment::new(steady(number, vec![number as u32; prompt], tokens));
                assignment.tpot_slo_us = tpot_slo_us;
                rig.batch.feed(rig.now, SchedulerInput::Add(assignment));
            };
            assign(&mut rig, 2, 594 * BLOCK, 8);
            while rig.step().unwrap().0.rows[0].tokens.len() > 1 {}
            assign(&mut rig, 1, 3, 900);
            let mut streamed = Vec::new();
            while let Some((step, _)) = rig.step() {
                let blocks = step.rows.iter().map(|row| (row.start as usize).div_ceil(BLOCK)).sum();
                rig.now = rig.now.after(900 + offload.upload_us(blocks, 400));
                rig.batch.device_reported(report.clone());
                streamed.push(attempts(&step).contains(&2));
            }
            assert!(streamed.contains(&true));
            let waits = streamed.windows(2).filter(|pair| pair == &[false, true]).count();
            assert_eq!((waits > 1, rig.batch.tokens_late_by_offload() > 0), (tpot_slo_us > 0, is_late), "at {tpot_slo_us} us");
        }
    }
}
