//! Token masks from outside the step give the tokens of masks in the step: on both backends, with drafts and with preemption.
#![allow(clippy::unwrap_used, reason = "tests")]

use millrace_core::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_model::sampler::greedy;
use millrace_model::{Compute, Dtype, ModelEngine};
use millrace_types::engine::Engine;
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time, TokenId};
use millrace_types::message::{Assignment, Ticket};
use millrace_types::sampling::Sampling;
use millrace_types::speculate::Speculation;
use tch::Device;

use crate::support::{self, in_tensors, repository, settings};

const NEW_TOKENS: usize = 60;
/// The last one ends early, and its sequence goes on without it.
const GRAMMARS: [&str; 3] = [r#"start: "abc"+"#, "start: /[a-c]+/", "start: /[0-9]{5}/"];

#[test]
fn masks_from_outside_the_step_change_no_token() {
    let model = tempfile::tempdir().unwrap();
    for source in ["tiny-llama-gqa-tied", "byte-tokenizer"] {
        for file in std::fs::read_dir(repository().join("tests/data").join(source)).unwrap().map(Result::unwrap) {
            std::fs::copy(file.path(), model.path().join(file.file_name())).unwrap();
        }
    }
    let cpu = || support::load(model.path(), settings(Dtype::F32, Compute::fixed(1)));
    let (want, _) = serve(cpu(), false);
    assert!(want.iter().all(|tokens| tokens.len() == NEW_TOKENS) && want[2][5] == 2, "{want:?}");
    for engine in [cpu(), in_tensors(model.path(), Device::Cpu, Dtype::F32)] {
        let (got, batch) = serve(engine, true);
        assert_eq!(got, want);
        assert!(batch.stats().preemptions > 0);
    }
}

fn request(index: usize) -> Assignment {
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
    assignment.options.logits.grammar = Some(GRAMMARS[index].into());
    assignment.options.logits.repetition_penalty = Some(1.1);
    assignment
}

/// With `offloads`, also with drafts, and each sequence's mask comes late in turn.
fn serve(mut engine: ModelEngine, offloads: bool) -> ([Vec<TokenId>; 3], Batch) {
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
    if offloads {
        batch.offload_masks();
        batch.enable_speculation(Speculation::new(4, 64));
    }
    let (masker, mut now, mut answers, mut jobs) = (engine.masker().unwrap(), Time(0), [const { Vec::new() }; 3], Vec::new());
    (0..3).for_each(|index| batch.feed(now, SchedulerInput::Add { assignment: request(index), keep_windows: false }));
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
                other => assert!(matches!(other, SchedulerOutput::Block(_)), "{other:?}"),
            }
        }
        for mut job in jobs.drain(..jobs.len().min(2)) {
            masker(&mut job);
            batch.feed(now, SchedulerInput::Masked(job));
        }
    }
    (answers, batch)
}
