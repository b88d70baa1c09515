//! Tests of background prompts: when they compute, and how they give way.

use alloc::string::String;
use alloc::vec;

use millrace_types::engine::{SampledToken, StepInput, StepOutput};
use millrace_types::identity::{Fingerprint, TenantKey};
use millrace_types::ids::{ReplicaId, RequestId, TokenId};
use millrace_types::message::{Load, StepTimes, Ticket};
use millrace_types::message::{StepCurve, StepShape};
use millrace_types::sampling::Sampling;

use super::*;
use crate::batch::{BatchConfig, SchedulerInput};

const BLOCK: u32 = 4;
const BACKGROUND: u128 = 100;
const TIMEOUT_US: u64 = 60_000_000;

/// A batch, and what it has said. A step takes 10 ms, and 1 ms for each prompt token.
struct Bench {
    batch: Batch,
    curve: StepCurve,
    now: Time,
    in_flight: Option<StepInput>,
    expected: Vec<BlockHash>,
    ends: Vec<String>,
    /// Of each request that has its first token.
    hits: Vec<(u128, u32)>,
}

fn assignment(request: u128, tokens: impl IntoIterator<Item = TokenId>, max_new: u32) -> Assignment {
    let tokens = Vec::from_iter(tokens);
    let mut assignment = Assignment::new(Ticket {
        attempt: AttemptId { request: RequestId(request), attempt: 0 },
        gateway: ReplicaId(1),
        decode: None,
        prompt_tokens: tokens.len() as u32,
        tokens,
        sampling: Sampling { temperature: 0.0, top_p: 1.0, top_k: 0, seed: 0, max_new, eos: vec![], ignore_eos: true },
        tenant_key: TenantKey([1; 32]),
        cache_salt: vec![],
        budget_us: TIMEOUT_US,
        trace: [0; 25],
    });
    assignment.is_background = request >= BACKGROUND;
    assignment
}

impl Bench {
    fn new(slots: u32, rows_max: u32) -> Self {
        let mut batch = Batch::new(BatchConfig {
            block_tokens: BLOCK as u16,
            slots,
            step_tokens_max: 64,
            prompt_step_us: 0,
            rows_max,
            context_max: 4096,
            headroom_blocks: 1,
            waiting_max: 8,
            fingerprint: Fingerprint([0; 32]),
        });
        let mut curve = StepCurve([0.0; StepTimes::TERMS]);
        curve.0[StepTimes::FLOOR] = 10_000.0;
        curve.0[StepTimes::TOKEN] = 1_000.0;
        batch.set_step_times(Some(curve), true, 1.0);
        Self { batch, curve, now: Time(0), in_flight: None, expected: Vec::new(), ends: Vec::new(), hits: Vec::new() }
    }

    fn feed(&mut self, input: SchedulerInput) {
        self.batch.feed(self.now, input);
        while let Some(output) = self.batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => self.in_flight = Some(step),
                SchedulerOutput::Failed(failed) => self.ends.push(failed.detail),
                SchedulerOutput::Token(scored) => {
                    let request = scored.token.attempt.request.0;
                    assert!(request < BACKGROUND, "a background prompt has no output");
                    self.hits.extend(scored.token.prefill.map(|stats| (request, stats.cached_tokens)));
                }
                _ => {}
            }
        }
        self.batch.check();
    }

    fn add(&mut self, assignment: Assignment) {
        self.feed(SchedulerInput::Add(assignment));
    }

    /// The request and the tokens of each row of the step that begins.
    fn begin(&mut self) -> Vec<(u128, usize)> {
        self.batch.admit_background(self.now, |hash| {
            self.expected.contains(hash).then_some(RecentSession { number: 1, is_expected: true })
        });
        self.feed(SchedulerInput::Schedule);
        self.in_flight.iter().flat_map(|step| &step.rows).map(|row| (row.attempt.request.0, row.tokens.len())).collect()
    }

    /// Ends the step in flight, or lets the time until a retry pass.
    fn end(&mut self) {
        let Some(step) = self.in_flight.take() else { return self.now = self.now.after(RETRY_US) };
        let mut output = StepOutput::for_step(&step);
        let mut shape = StepShape::default();
        for (row, result) in step.rows.iter().zip(&mut output.rows) {
            result.token = row.sample.as_ref().map(|_| SampledToken::new(7, 0.0));
            if row.tokens.len() > 1 {
                shape = shape.with_chunk(row.start as usize, row.tokens.len());
            }
        }
        self.now = self.now.after(self.curve.step_us(shape) as u64);
        self.feed(SchedulerInput::Stepped(Ok(output)));
    }

    fn steps(&mut self, count: usize) -> Vec<Vec<(u128, usize)>> {
        let mut steps = Vec::new();
        for _ in 0..count {
            steps.push(self.begin());
            self.end();
        }
        steps
    }
}

#[test]
fn alone_it_takes_short_steps_counts_in_no_load_and_is_hit() {
    let mut bench = Bench::new(64, 1);
    bench.add(assignment(BACKGROUND, 0..70, 1));
    assert_eq!(bench.begin(), [(BACKGROUND, 28)]);
    let Load { queued_tokens, running, waiting, free_blocks, evictable_blocks, .. } = bench.batch.load();
    assert_eq!((queued_tokens, running, waiting, free_blocks + evictable_blocks), (0, 0, 0, 64));
    assert_eq!(bench.batch.work(bench.now, &bench.curve).0, millrace_types::message::Work::default());
    bench.end();
    assert_eq!(bench.steps(3), [vec![(BACKGROUND, 28)], vec![(BACKGROUND, 12)], vec![]]);
    assert!(bench.batch.is_idle() && bench.ends == ["computed"]);
    bench.add(assignment(1, 0..80, 1));
    bench.steps(1);
    let stats = bench.batch.background_stats();
    assert_eq!((bench.hits[0], stats.computed_tokens, stats.used_tokens), ((1, 68), 68, 68));
}

#[test]
fn another_prompt_has_the_next_step_and_the_only_row() {
    let mut bench = Bench::new(64, 1);
    bench.add(assignment(BACKGROUND, 0..70, 1));
    bench.begin();
    bench.add(assignment(1, 500..510, 2));
    bench.end();
    assert_eq!(bench.steps(3), [[(1, 10)], [(1, 1)], [(BACKGROUND, 28)]]);
}

#[test]
fn it_gives_its_blocks_back_within_a_step_and_goes_on_later() {
    let mut bench = Bench::new(24, 4);
    bench.add(assignment(BACKGROUND, 0..70, 1));
    bench.begin();
    bench.add(assignment(1, 500..550, 1));
    bench.end();
    assert_eq!(bench.steps(1), [[(1, 50)]]);
    let later = bench.steps(4).concat();
    assert_eq!(later, [(BACKGROUND, 28), (BACKGROUND, 12)], "its first chunk was still cached");
    assert_eq!((bench.batch.stats().preemptions, &bench.ends[..]), (0, &["computed".into()][..]));
}

#[test]
fn a_sequence_that_grows_never_sits_out_for_it() {
    let mut bench = Bench::new(64, 4);
    bench.add(assignment(1, 500..510, 200));
    bench.steps(1);
    bench.add(assignment(BACKGROUND, 0..220, 1));
    let steps = bench.steps(199);
    assert!(steps.iter().all(|rows| rows[0] == (1, 1)) && steps.iter().any(|rows| rows.len() == 2));
    assert_eq!(bench.batch.stats().preemptions, 0);
}

#[test]
fn the_question_takes_over_in_the_middle_of_a_step() {
    let mut bench = Bench::new(128, 4);
    bench.add(assignment(BACKGROUND, 0..100, 1));
    bench.steps(2);
    bench.begin();
    bench.add(assignment(1, 0..110, 1));
    assert_eq!(bench.ends, ["taken_over"]);
    bench.end();
    assert_eq!(bench.steps(2), [vec![(1, 54)], vec![]]);
    assert_eq!((bench.hits[0], bench.batch.background_stats().used_tokens), ((1, 56), 56));
    assert!(bench.batch.is_idle());
}

#[test]
fn a_question_that_came_first_leaves_nothing_to_do() {
    let mut bench = Bench::new(128, 4);
    bench.add(assignment(1, 0..110, 1));
    bench.add(assignment(BACKGROUND, 0..100, 1));
    bench.steps(2);
    bench.add(assignment(BACKGROUND + 1, 0..100, 1));
    assert_eq!(bench.ends, ["taken_over", "skipped"]);
}

#[test]
fn decoding_takes_a_tenth_longer_at_most_and_keeps_its_slo() {
    let run = |tpot_slo_us| {
        let mut bench = Bench::new(1024, 4);
        let mut decoding = assignment(1, 5000..5010, 301);
        decoding.tpot_slo_us = tpot_slo_us;
        bench.add(decoding);
        bench.steps(1);
        let began = bench.now;
        bench.add(assignment(BACKGROUND, 0..2000, 1));
        bench.steps(300);
        (bench.now.since(began) / 300, bench.batch.background_stats().computed_tokens)
    };
    let (tpot_us, tokens) = run(0);
    assert!(tpot_us <= 11_100 && tokens >= 200, "{tpot_us} us, {tokens} tokens");
    assert_eq!(run(10_000), (10_000, 0), "there is no slack");
}

#[test]
fn it_evicts_no_history_that_is_expected_back_and_expires_quietly() {
    let mut bench = Bench::new(32, 4);
    let history = assignment(1, 500..600, 1);
    bench.expected = vec![bench.batch.names_of(&history)[20]];
    bench.add(history);
    bench.steps(2);
    bench.add(assignment(BACKGROUND, 0..70, 1));
    assert!(bench.steps(5).concat().is_empty());
    bench.now = bench.now.after(TIMEOUT_US);
    bench.steps(1);
    bench.expected.clear();
    bench.add(assignment(BACKGROUND + 1, 0..70, 1));
    bench.steps(4);
    assert_eq!(bench.ends, ["expired", "computed"]);
}

#[test]
fn without_spare_blocks_it_takes_those_of_the_turn_that_it_replaces() {
    let mut bench = Bench::new(40, 4);
    let other = assignment(1, 500..560, 1);
    let turn = assignment(2, (0..20).chain(200..270), 1);
    let [other_hashes, hashes] = [&other, &turn].map(|assignment| bench.batch.names_of(assignment));
    bench.expected = vec![other_hashes[14], hashes[21]];
    for assignment in [other, turn] {
        bench.add(assignment);
        bench.steps(2);
    }
    let mut history = assignment(BACKGROUND, 0..70, 1);
    let replaced = history.session.insert(millrace_types::message::SessionTurn::default());
    replaced.marks.push((hashes[21], 22));
    replaced.shared_blocks = 5;
    bench.add(history);
    bench.steps(2);
    assert!(bench.ends == ["computed"] && bench.batch.pool().prefix(&other_hashes) == 15);
}

#[test]
fn a_tenant_whose_results_go_unused_gets_few_until_one_is_hit() {
    let mut bench = Bench::new(1024, 4);
    let mut offer = |number: u32| {
        bench.add(assignment(BACKGROUND + u128::from(number), 10 * number..10 * number + 9, 1));
        bench.steps(1);
        if number == 100 {
            bench.add(assignment(1, 0..10, 1));
            bench.steps(1);
        }
        bench.ends.pop().is_some_and(|end| end == "computed")
    };
    let skipped: Vec<u32> = (0..110).filter(|number| !offer(*number)).collect();
    assert_eq!(skipped, Vec::from_iter((64..=100).filter(|number| ![79, 95].contains(number))));
}

#[test]
fn a_stop_ends_those_that_wait_and_the_one_that_runs() {
    let mut bench = Bench::new(64, 4);
    bench.add(assignment(BACKGROUND, 0..70, 1));
    bench.add(assignment(BACKGROUND + 1, 100..170, 1));
    bench.begin();
    bench.batch.stop_background(None);
    bench.end();
    assert!(bench.batch.is_idle() && bench.ends == ["cancelled", "cancelled"] && bench.begin().is_empty());
}
