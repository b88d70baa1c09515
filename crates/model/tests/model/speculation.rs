//! Speculative decoding with real engines under the real scheduler: the tokens and log probabilities are those of plain decoding.
#![allow(clippy::unwrap_used, reason = "tests")]

use std::path::Path;

use clap::Parser;
use millrace_checkpoint::Checkpoint;
use millrace_model::args::ComputeArgs;
use millrace_model::open::{ModelOptions, Opened};
use millrace_model::pool_size::PoolError;
use millrace_model::sampler::greedy;
use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::identity::TenantKey;
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time, TokenId};
use millrace_types::layout::Dtype;
use millrace_types::message::{Assignment, Options, ScoredToken, Scores, Ticket};
use millrace_types::sampling::Sampling;
use millrace_types::speculate::SpeculationStats;

use crate::cancel::Interrupted;
use crate::support::{each, execute, goldens, published, repository, small, tiny};

const SLOTS: usize = 64;
const OFF: [&str; 2] = ["--speculative-tokens", "0"];

#[derive(Parser)]
struct Flags {
    #[command(flatten)]
    engine: millrace_options::EngineFlags,
}

fn open(model: &Path, dtype: Dtype, flags: &[&str]) -> Result<Opened, PoolError> {
    let flags = Flags::parse_from(["node", "--libtorch-above", "never"].iter().chain(flags));
    ComputeArgs::from(flags.engine)
        .open_unsized(&ModelOptions { path: model, name: None, dtype, block_tokens: 16, slots: SLOTS }, 1)
}

struct Request {
    prompt: Vec<TokenId>,
    sampling: Sampling,
    options: Options,
}

type Answer = Vec<(TokenId, f32, Scores)>;

/// Runs one request on an empty pool. Every step takes the same time, so drafts are as long as their chances allow.
fn run(opened: &mut Opened, request: &Request) -> (Answer, SpeculationStats) {
    let mut batch = Batch::new(BatchConfig {
        block_tokens: opened.identity.layout.block_tokens,
        slots: SLOTS as u32,
        step_tokens_max: 256,
        prompt_step_us: 0,
        rows_max: 64,
        context_max: opened.positions as u32,
        headroom_blocks: 1,
        waiting_max: 1,
        fingerprint: opened.identity.fingerprint(),
    });
    batch.enable_speculation(opened.engine.info().speculation);
    let ticket = Ticket {
        attempt: AttemptId { request: RequestId(1), attempt: 0 },
        gateway: ReplicaId(1),
        decode: None,
        prompt_tokens: request.prompt.len() as u32,
        tokens: request.prompt.clone(),
        sampling: request.sampling.clone(),
        tenant_key: TenantKey([1; 32]),
        cache_salt: Vec::new(),
        budget_us: u64::from(u32::MAX),
        trace: [0; 25],
    };
    let (mut now, mut answer) = (Time(0), Vec::new());
    let mut assignment = Assignment::new(ticket);
    assignment.options = request.options.clone();
    batch.feed(now, SchedulerInput::Add(assignment));
    while !batch.is_idle() {
        batch.feed(now, SchedulerInput::Schedule);
        while let Some(output) = batch.poll_output() {
            match output {
                SchedulerOutput::Step(step) => {
                    let output = execute(opened.engine.as_mut(), step).unwrap();
                    now = now.after(1_000);
                    batch.feed(now, SchedulerInput::Stepped(Ok(output)));
                }
                SchedulerOutput::Token(ScoredToken { token, scores, .. }) => answer.push((token.token, token.logprob, scores)),
                other => assert!(matches!(other, SchedulerOutput::Block(_)), "{other:?}"),
            }
        }
    }
    (answer, batch.speculation_stats())
}

/// Greedy, seeded, and seeded with logits processors that depend on the output so far.
fn requests(prompt: &[TokenId], max_new: u32) -> [Request; 3] {
    let (greedy, mut options) = (Sampling { max_new, ..greedy() }, Options::default());
    let seeded = Sampling { temperature: 0.6, top_p: 0.9, top_k: 3, seed: 7, ..greedy.clone() };
    (options.logits.frequency_penalty, options.logits.logprobs) = (0.02, Some(2));
    [(greedy, Options::default()), (seeded.clone(), Options::default()), (seeded, options)].map(|(sampling, options)| Request {
        prompt: prompt.to_vec(),
        sampling,
        options,
    })
}

/// The model drafts for itself, so that most drafts are accepted; the lookup supplies wrong ones.
#[test]
fn models_give_the_same_bits_with_drafts() {
    let speculates = |model: &std::path::PathBuf| Checkpoint::open(model).unwrap().config.attention.indexing.is_none();
    each(tiny::sample().into_iter().filter(speculates).collect(), |model| {
        let mut plain = open(model, Dtype::F32, &OFF).unwrap();
        let mut fast = open(model, Dtype::F32, &["--draft-model", model.to_str().unwrap()]).unwrap();
        let golden = goldens(model).into_iter().find(|golden| golden.prompt.len() == 33).unwrap();
        for request in requests(&golden.prompt, 60) {
            let ((want, none), (got, stats)) = (run(&mut plain, &request), run(&mut fast, &request));
            assert_eq!(got, want);
            assert!(want.len() == 60 && none.drafts == 0 && stats.accepted_tokens > 0, "{stats:?}");
        }
    });
}

#[test]
fn cancelled_steps_leave_no_trace_in_drafts_logits_processors_or_prompt_scores() {
    let (llama, recurrent) = (small(), repository().join("tests/data/tiny-qwen3-5"));
    for model in [&llama, &recurrent] {
        let draft = &["--draft-model", model.to_str().unwrap()][..];
        for backend in [&[][..], &["--libtorch-decoder"]] {
            let [mut plain, mut interrupted] = [(); 2].map(|()| open(model, Dtype::F32, &[draft, backend].concat()).unwrap());
            let layers = (0..interrupted.identity.layout.layers).cycle();
            interrupted.engine = Box::new(Interrupted { engine: interrupted.engine, layers });
            let [_, _, mut request] = requests(&goldens(model).iter().find(|golden| golden.prompt.len() == 33).unwrap().prompt, 24);
            request.options.logits.prompt_logprobs = Some(1);
            let ((want, want_stats), (got, stats)) = (run(&mut plain, &request), run(&mut interrupted, &request));
            assert_eq!((got, stats.accepted_tokens), (want, want_stats.accepted_tokens));
            assert!(stats.accepted_tokens > 0);
        }
    }
}

#[test]
fn recurrent_models_speculate_with_any_draft() {
    let data = repository().join("tests/data");
    for name in ["tiny-qwen3-5", "tiny-nemotron-h", "tiny-lfm2"] {
        let (model, other) = (data.join(name), small());
        let prompt: Vec<TokenId> = (0..40).map(|at| 5 + at % 7).collect();
        let mut plain = open(&model, Dtype::F32, &OFF).unwrap();
        let wanted = requests(&prompt, 40).map(|request| run(&mut plain, &request).0);
        for draft in [&model, &other] {
            let mut fast = open(&model, Dtype::F32, &["--draft-model", draft.to_str().unwrap()]).unwrap();
            let (mut drafted, mut accepted) = (0, 0);
            for (request, want) in requests(&prompt, 40).iter().zip(&wanted) {
                let (got, stats) = run(&mut fast, request);
                assert_eq!(&got, want, "{name}");
                (drafted, accepted) = (drafted + stats.draft_tokens, accepted + stats.accepted_tokens);
            }
            // A model that drafts for itself is right, so its own state has no trace of earlier drafts either.
            assert!(
                if *draft == model { 10 * accepted > 8 * drafted } else { drafted > accepted },
                "{name}: {accepted} of {drafted}"
            );
        }
    }
}

#[test]
fn sparse_models_do_not_speculate() {
    let [request, ..] = requests(&[5; 40], 30);
    let (answer, stats) = run(&mut open(&repository().join("tests/data/tiny-deepseek-v32"), Dtype::F32, &[]).unwrap(), &request);
    assert_eq!((answer.len(), stats.drafts), (30, 0));
}

mod slow {
    use super::*;

    #[test]
    fn a_model_that_repeats_its_prompt_takes_few_steps_also_under_a_grammar() {
        let model = published("smollm2-135m-instruct");
        let text = Checkpoint::open(&model).unwrap().text.unwrap();
        let line = |n: u32| format!("{{\"id\": {n}, \"tool\": \"read_file\", \"status\": \"ok\"}}\n");
        let prompt = text.encode(&(1..10).map(line).collect::<String>()).unwrap();
        let (mut plain, mut fast) = (open(&model, Dtype::Bf16, &OFF).unwrap(), open(&model, Dtype::Bf16, &[]).unwrap());
        let [greedy, _, mut constrained] = requests(&prompt, 48);
        let grammar = r#"start: line+
line: "{\"id\": " /[0-9]{1,2}/ ", \"tool\": \"read_file\", \"status\": \"" /failed|lost/ "\"}\n""#;
        constrained.options.logits.grammar = Some(grammar.into());
        for request in [greedy, constrained] {
            let ((want, _), (got, stats)) = (run(&mut plain, &request), run(&mut fast, &request));
            assert_eq!(got, want);
            assert!(stats.accepted_tokens >= 20 && stats.draft_tokens > stats.accepted_tokens, "{stats:?}");
        }
    }

    #[test]
    fn a_draft_model_that_does_not_fit_is_refused() {
        let gpt2 = published("gpt2");
        for (model, draft, reason) in [
            (&repository().join("tests/data/tiny-deepseek-v32"), &small(), "the served model has sparse attention"),
            (&small(), &gpt2, "its vocabulary has 50257 tokens"),
            (&published("smollm2-135m-instruct"), &gpt2, "its tokenizer is not the served model's"),
        ] {
            let error = open(model, Dtype::F32, &["--draft-model", draft.to_str().unwrap()]).err().unwrap().to_string();
            assert!(error.contains("--draft-model") && error.contains(reason), "{error}");
        }
    }
}
