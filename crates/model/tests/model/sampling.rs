//! The CUDA decoder samples some rows itself and leaves others to the host. On LibTorch's CPU device, it must answer as the CPU decoder.
#![allow(clippy::unwrap_used, reason = "tests")]

use millrace_model::sampler::greedy;
use millrace_model::{Compute, ModelEngine};
use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time, TokenId};
use millrace_types::layout::Dtype;
use millrace_types::message::{Assignment, Options, ScoredToken, Ticket};
use millrace_types::sampling::Sampling;
use millrace_types::speculate::Speculation;
use tch::Device;

use crate::support::{self, SLOTS, each, in_tensors, repository, settings, tiny};

const NEW_TOKENS: usize = 24;

#[test]
fn tokens_follow_the_logits_and_nan_fails_one_sequence() {
    each(tiny::sample(), |model| support::sampling(model, &mut in_tensors(model, Device::Cpu, Dtype::F32)));
}

#[test]
fn device_rows_host_rows_and_drafts_share_a_step() {
    for model in ["tiny-llama-gqa-tied", "tiny-phi3-longrope"] {
        let model = repository().join("tests/data").join(model);
        let (want, _) = serve(support::load(&model, settings(Dtype::F32, Compute::fixed(1))), 0);
        let (got, draft_tokens) = serve(in_tensors(&model, Device::Cpu, Dtype::F32), 4);
        assert_eq!(got, want);
        assert!(draft_tokens > 0 && got.iter().all(|tokens| tokens.len() == NEW_TOKENS));
        assert!(got[1].iter().all(|(token, scored)| [5, 6, 7].contains(token) && *scored), "{:?}", got[1]);
    }
}

/// Plain and processed requests in turn.
fn requests() -> [(Sampling, Options); 5] {
    let greedy = Sampling { max_new: NEW_TOKENS as u32, ..greedy() };
    let seeded = |top_k, seed| Sampling { temperature: 0.8, top_p: 0.9, top_k, seed, ..greedy.clone() };
    let [plain, mut allowed, mut penalised] = [(); 3].map(|()| Options::default());
    (allowed.logits.allowed_tokens, allowed.logits.logprobs) = (vec![5, 6, 7], Some(2));
    penalised.logits.frequency_penalty = 1.0;
    [
        (greedy.clone(), plain.clone()),
        (seeded(0, 1), allowed),
        (seeded(3, 2), plain.clone()),
        (seeded(0, 3), plain),
        (greedy.clone(), penalised),
    ]
}

/// Runs all requests together. Returns each one's tokens with whether they have scores, and the number of draft tokens.
fn serve(mut engine: ModelEngine, draft_tokens: usize) -> (Vec<Vec<(TokenId, bool)>>, u64) {
    let mut batch = Batch::new(BatchConfig {
        block_tokens: engine.layout().block_tokens,
        slots: SLOTS as u32,
        step_tokens_max: 256,
        prompt_step_us: 0,
        rows_max: 64,
        context_max: 128,
        headroom_blocks: 1,
        waiting_max: 8,
        fingerprint: Default::default(),
    });
    batch.enable_speculation(Speculation::new(draft_tokens, 64));
    let (mut now, mut answers) = (Time(0), Vec::new());
    for (index, (sampling, options)) in (0..).zip(requests()) {
        let ticket = Ticket {
            attempt: AttemptId { request: RequestId(index), attempt: 0 },
            gateway: ReplicaId(1),
            decode: None,
            prompt_tokens: 40,
            tokens: (0..40).map(|at| 5 + at % 3).collect(),
            sampling,
            tenant_key: TenantKey([1; 32]),
            cache_salt: Vec::new(),
            budget_us: u64::from(u32::MAX),
            trace: [0; 25],
        };
        let mut assignment = Assignment::new(ticket);
        assignment.options = options;
        batch.feed(now, SchedulerInput::Add(assignment));
        answers.push(Vec::new());
    }
    while !batch.is_idle() {
        batch.feed(now, SchedulerInput::Schedule);
        while let Some(output) = batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => {
                    let output = support::execute(&mut engine, step).unwrap();
                    now = now.after(1_000);
                    batch.feed(now, SchedulerInput::Stepped(Ok(output)));
                }
                SchedulerOutput::Token(ScoredToken { token, scores, .. }) => {
                    answers[token.attempt.request.0 as usize].push((token.token, !scores.is_empty()));
                }
                other => assert!(matches!(other, SchedulerOutput::Block(_)), "{other:?}"),
            }
        }
    }
    (answers, batch.speculation_stats().draft_tokens)
}
