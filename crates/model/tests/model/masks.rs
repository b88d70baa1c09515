//! Token masks from outside the step give the tokens of masks in the step: on both backends, with drafts and with preemption.
//! A grammar that fails while it runs fails its request only where it is not optional.
#![allow(clippy::unwrap_used, reason = "tests")]

use millrace_checkpoint::GrammarSubject;
use millrace_model::sampler::greedy;
use millrace_model::{Compute, ModelEngine};
use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::Engine;
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time, TokenId};
use millrace_types::layout::Dtype;
use millrace_types::message::{Assignment, Ticket};
use millrace_types::sampling::Sampling;
use millrace_types::speculate::Speculation;
use tch::Device;
use tempfile::TempDir;

use crate::support::{self, in_tensors, repository, settings};

const NEW_TOKENS: usize = 60;
/// The last one ends early, and its sequence goes on without it.
const GRAMMARS: [&str; 3] = [r#"start: "abc"+"#, "start: /[a-c]+/", "start: /[0-9]{5}/"];

/// After five letters, a mask takes more fuel than llguidance has: it must prove that no string of any length goes on from an `x`.
const OUT_OF_FUEL: &str = "/[a-c]{5}/ (/(?s:.{0,100000})/ & ~/(?s:.*)x(?s:.*)/)";
/// The token of the byte 0.
const FIRST_BYTE: TokenId = 5;

#[test]
fn masks_from_outside_the_step_change_no_token() {
    let model = tiny_model();
    let cpu = || support::load(model.path(), settings(Dtype::F32, Compute::fixed(1)));
    let want = serve(cpu(), GRAMMARS, Masks::InStep).answers;
    assert!(want.iter().all(|tokens| tokens.len() == NEW_TOKENS) && want[2][5] == 2, "{want:?}");
    for engine in [cpu(), in_tensors(model.path(), Device::Cpu, Dtype::F32)] {
        let served = serve(engine, GRAMMARS, Masks::Offloaded { job_us: 0 });
        assert_eq!(served.answers, want);
        assert!(served.batch.stats().preemptions > 0);
    }
}

#[test]
fn a_mask_that_fails_ends_only_the_call_of_a_strict_tool() {
    let model = tiny_model();
    let cpu = || support::load(model.path(), settings(Dtype::F32, Compute::fixed(1)));
    let grammars = grammars_with(OUT_OF_FUEL);
    let grammars = grammars.each_ref().map(String::as_str);

    let [in_step, offloaded] = [Masks::InStep, Masks::Offloaded { job_us: 0 }].map(|masks| serve(cpu(), grammars, masks));
    // A draft that meets the failure first changes nothing.
    assert_eq!(in_step.answers, offloaded.answers);
    for served in [in_step, offloaded] {
        served.assert_only_the_strict_tool_failed("too many expressions");
        assert_eq!(served.answers[2].len(), 6);
    }
}

#[test]
fn the_cpu_budget_ends_only_the_call_of_a_strict_tool() {
    let model = tiny_model();
    let grammars = grammars_with("/[a-c]{70}/");
    // Several jobs use up the budget together, or one does alone.
    for job_us in [400_000, 60_000_000] {
        let engine = support::load(model.path(), settings(Dtype::F32, Compute::fixed(1)));
        let served = serve(engine, grammars.each_ref().map(String::as_str), Masks::Offloaded { job_us });
        served.assert_only_the_strict_tool_failed("ms of CPU time");
    }
}

/// Grammars for a call of `f` with these arguments: without a strict tool, beside one, and where `f` is strict.
fn grammars_with(arguments: &str) -> [String; 3] {
    let call = |subject: GrammarSubject, options: &str| {
        format!("{}start: name ARGUMENTS\nname{options}: \"f\"\nARGUMENTS: {arguments}\n", subject.first_line())
    };
    [
        call(GrammarSubject::Optional, ""),
        call(GrammarSubject::Calls, &GrammarSubject::name_options(false)),
        call(GrammarSubject::Calls, &GrammarSubject::name_options(true)),
    ]
}

fn tiny_model() -> TempDir {
    let model = tempfile::tempdir().unwrap();
    for source in ["tiny-llama-gqa-tied", "byte-tokenizer"] {
        for file in std::fs::read_dir(repository().join("tests/data").join(source)).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), model.path().join(file.file_name())).unwrap();
        }
    }
    model
}

#[derive(Clone, Copy)]
enum Masks {
    InStep,
    /// Also with drafts, and each sequence's mask comes late in turn. A job after the first two tokens takes `job_us` more CPU time.
    Offloaded {
        job_us: u64,
    },
}

struct Served {
    answers: [Vec<TokenId>; 3],
    /// The index of each request that failed, and its message.
    failures: Vec<(usize, String)>,
    batch: Batch,
}

impl Served {
    /// For the grammars of [`grammars_with`].
    fn assert_only_the_strict_tool_failed(&self, cause: &str) {
        let [(2, message)] = &self.failures[..] else { panic!("{:?}", self.failures) };
        assert!(message.contains("strict tool `f` cannot be enforced: ") && message.contains(cause), "{message}");

        let is_letter = |token: &TokenId| (b'a'..=b'c').any(|letter| *token == FIRST_BYTE + TokenId::from(letter));
        for answer in &self.answers[..2] {
            assert_eq!(answer.len(), NEW_TOKENS);
            assert!(is_letter(&answer[1]) && !answer[1..].iter().all(is_letter), "{answer:?}");
        }
    }
}

fn request(index: usize, grammar: &str) -> Assignment {
    let mut assignment = Assignment::new(Ticket {
        attempt: AttemptId { request: RequestId(index as u128), attempt: 0 },
        gateway: ReplicaId(1),
        decode: None,
        prompt_tokens: 10,
        tokens: vec![50 + index as TokenId; 10],
        sampling: Sampling { max_new: NEW_TOKENS as u32, temperature: 0.8, seed: 3, ..greedy() },
        tenant_key: TenantKey([1; 32]),
        cache_salt: Vec::new(),
        budget_us: u64::from(u32::MAX),
        trace: [0; 25],
    });
    assignment.options.logits.grammar = Some(grammar.into());
    assignment.options.logits.repetition_penalty = Some(1.1);
    assignment
}

/// Runs a request for each grammar through a scheduler, in virtual time.
fn serve(mut engine: ModelEngine, grammars: [&str; 3], masks: Masks) -> Served {
    let block_tokens = engine.layout().block_tokens;
    let mut batch = Batch::new(BatchConfig {
        block_tokens,
        slots: 128 / u32::from(block_tokens),
        step_tokens_max: 256,
        prompt_step_us: 0,
        rows_max: 64,
        context_max: 128,
        headroom_blocks: 0,
        waiting_max: 8,
        fingerprint: Default::default(),
    });
    if matches!(masks, Masks::Offloaded { .. }) {
        batch.offload_masks();
        batch.enable_speculation(Speculation::new(4, 64));
    }
    let (masker, mut now, mut answers, mut jobs) = (engine.info().masker.unwrap(), Time(0), [const { Vec::new() }; 3], Vec::new());
    let mut failures = Vec::new();
    for (index, grammar) in grammars.into_iter().enumerate() {
        batch.feed(now, SchedulerInput::Add(request(index, grammar)));
    }
    while !batch.is_idle() {
        now = now.after(10_000);
        batch.feed(now, SchedulerInput::Schedule);
        while let Some(output) = batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => {
                    let result = engine.execute(step, &mut |_| std::ops::ControlFlow::Continue(()));
                    batch.feed(now, SchedulerInput::Stepped(result));
                }
                SchedulerOutput::Mask(job) => jobs.push(job),
                SchedulerOutput::Token(out) => answers[out.token.attempt.request.0 as usize].push(out.token.token),
                SchedulerOutput::Failed(failed) => failures.push((failed.attempt.request.0 as usize, failed.detail)),
                other => assert!(matches!(other, SchedulerOutput::Block(_)), "{other:?}"),
            }
        }
        for mut job in jobs.drain(..jobs.len().min(2)) {
            if let Masks::Offloaded { job_us } = masks
                && answers[job.attempt.request.0 as usize].len() >= 2
            {
                job.cpu_us = job_us;
            }
            masker(&mut job);
            batch.feed(now, SchedulerInput::Masked(job));
        }
    }
    Served { answers, failures, batch }
}
