//! Each kind of head under the real scheduler, against its reference. A miswired head leaves the output right, so these look at drafts.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::spec::Parallel;
use millrace_scheduler::batch::{Batch, BatchConfig, SchedulerInput, SchedulerOutput};
use millrace_types::engine::Engine;
use millrace_types::identity::{Fingerprint, TenantKey};
use millrace_types::ids::{AttemptId, ReplicaId, RequestId, Time};
use millrace_types::message::{Assignment, Options, Ticket};
use millrace_types::sampling::Sampling;
use serde_json::{Value, json};

use super::*;
use crate::engine::Source;
use crate::sampler::greedy;
use crate::{Compute, tensors};
use millrace_types::layout::Dtype;

const SLOTS: usize = 48;
const DEEPSEEK: &str = "tiny-deepseek-v3-mtp";
const EAGLE3: &str = "tiny-eagle3";
const OTHERS: [&str; 4] = ["tiny-qwen3-5-mtp", "tiny-nemotron-h-mtp", "tiny-glm-moe-dsa-mtp", "tiny-deepseek-v4-mtp"];
const BACKENDS: [BackendChoice; 2] = [BackendChoice::CPU, BackendChoice::cuda(SLOTS)];

fn path(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../../tests/data/drafts").join(name)
}

fn goldens(name: &str) -> Vec<Value> {
    std::fs::read_to_string(path(name).join("golden.jsonl")).unwrap().lines().map(|line| line.parse().unwrap()).collect()
}

fn ids(golden: &Value, key: &str) -> Vec<TokenId> {
    serde_json::from_value(golden[key].clone()).unwrap()
}

/// An engine and its scheduler.
struct Node {
    engine: ModelEngine,
    batch: Batch,
    requests: u128,
}

struct Request {
    prompt: Vec<TokenId>,
    sampling: Sampling,
    options: Options,
}

impl Request {
    fn greedy(prompt: &[TokenId], max_new: usize) -> Self {
        Self { prompt: prompt.to_vec(), sampling: Sampling { max_new: max_new as u32, ..greedy() }, options: Options::default() }
    }

    fn of(golden: &Value) -> Self {
        Self::greedy(&ids(golden, "prompt_ids"), ids(golden, "output_ids").len())
    }
}

impl Node {
    fn open(name: &str, backend: BackendChoice, draft_tokens: usize) -> Self {
        Self::at(&path(name), backend, draft_tokens)
    }

    /// Prompts are computed in chunks of two blocks.
    fn at(folder: &Path, backend: BackendChoice, draft_tokens: usize) -> Self {
        let is_eagle = folder.ends_with(EAGLE3);
        let model = Checkpoint::open(&if is_eagle { path(DEEPSEEK) } else { folder.into() }).unwrap();
        let head =
            if is_eagle { DraftHead::eagle3(&model, folder).unwrap() } else { DraftHead::mtp(&model, None).unwrap().unwrap() };
        let settings =
            Settings { device: Device::Cpu, dtype: Dtype::F32, slots: SLOTS, block_tokens: 16, compute: Compute::fixed(1) };
        let mut engine = ModelEngine::new(Source::Checkpoint(&model), &model.spec(), settings, backend).unwrap();
        if draft_tokens > 0 {
            engine.tap(&head.spec.taps, Device::Cpu).unwrap();
            engine.add_head((&head, &head.spec, head.spec.layout(engine.layout).unwrap()), settings, backend).unwrap();
        }
        engine.speculate(&json!({"method": "mtp", "num_speculative_tokens": draft_tokens}).to_string().parse().unwrap(), None);
        let mut batch = Batch::new(BatchConfig {
            block_tokens: engine.layout.block_tokens,
            slots: SLOTS as u32,
            step_tokens_max: 32,
            prompt_step_us: 0,
            rows_max: 16,
            context_max: 128,
            headroom_blocks: 1,
            waiting_max: 8,
            fingerprint: Fingerprint::default(),
        });
        batch.enable_speculation(engine.info().speculation);
        Self { engine, batch, requests: 0 }
    }

    /// Runs requests side by side. Returns their outputs, and the tokens that they found cached.
    fn run(&mut self, requests: &[Request]) -> (Vec<Vec<TokenId>>, u32) {
        let (first, mut outputs, mut cached) = (self.requests, vec![Vec::new(); requests.len()], 0);
        requests.iter().for_each(|request| self.add(request));
        while !self.batch.is_idle() {
            self.batch.feed(Time(0), SchedulerInput::Schedule);
            while let Some(output) = self.batch.poll_output() {
                match output {
                    SchedulerOutput::Step(step) => {
                        let result = self.engine.execute(step, &mut |_| ControlFlow::Continue(()));
                        self.batch.feed(Time(0), SchedulerInput::Stepped(result));
                    }
                    SchedulerOutput::Token(scored) => {
                        outputs[(scored.token.attempt.request.0 - first) as usize].push(scored.token.token);
                        cached += scored.token.prefill.map_or(0, |stats| stats.cached_tokens);
                    }
                    other => assert!(matches!(other, SchedulerOutput::Block(_)), "{other:?}"),
                }
            }
        }
        (outputs, cached)
    }

    fn add(&mut self, Request { prompt, sampling, options }: &Request) {
        let mut assignment = Assignment::new(Ticket {
            attempt: AttemptId { request: RequestId(self.requests), attempt: 0 },
            gateway: ReplicaId(1),
            decode: None,
            prompt_tokens: prompt.len() as u32,
            tokens: prompt.clone(),
            sampling: sampling.clone(),
            tenant_key: TenantKey([1; 32]),
            cache_salt: Vec::new(),
            budget_us: u32::MAX.into(),
            trace: [0; 25],
        });
        (assignment.options, self.requests) = (options.clone(), self.requests + 1);
        self.batch.feed(Time(0), SchedulerInput::Add(assignment));
    }

    /// The logits of each draft token of a request that runs alone, and its cached tokens.
    fn draft_logits(&mut self, request: Request) -> (Vec<Vec<f32>>, u32) {
        let (_, cached) = self.run(&[request]);
        let logits = std::mem::take(&mut self.engine.head.as_mut().unwrap().drafter.as_mut().unwrap().logits);
        (logits.iter().map(|logits| tensors::to_f32(logits).unwrap()).collect(), cached)
    }

    /// All goldens at once: the output is the reference's, and nearly all drafts are accepted.
    fn assert_accepts(&mut self, name: &str) {
        let (goldens, before) = (goldens(name), self.batch.speculation_stats());
        let (outputs, _) = self.run(&goldens.iter().map(Request::of).collect::<Vec<_>>());
        assert_eq!(outputs, goldens.iter().map(|golden| ids(golden, "output_ids")).collect::<Vec<_>>(), "{name}");
        let after = self.batch.speculation_stats();
        let (drafts, accepted) = (after.drafts - before.drafts, after.accepted_tokens - before.accepted_tokens);
        assert!(drafts as usize > outputs.concat().len() / 3 && 100 * accepted >= 97 * drafts, "{name}: {accepted} of {drafts}");
    }
}

fn assert_close(got: &[f32], want: &[f32], what: &str) {
    let error = got.iter().zip(want).map(|(got, want)| (got - want).abs()).fold(0.0, f32::max);
    assert!(got.len() == want.len() && got.iter().all(|x| x.is_finite()) && error < 2e-3, "{what}: {error}");
}

fn assert_as_reference(name: &str, backend: BackendChoice, goldens: &[Value]) {
    let mut node = Node::open(name, backend, 2);
    for golden in goldens {
        let (prompt, output) = (ids(golden, "prompt_ids"), ids(golden, "output_ids"));
        let first = node.draft_logits(Request::greedy(&prompt, 4)).0;
        let mut got = vec![("draft_logits_first", first[0].clone()), ("draft_logits_second", first[1].clone())];
        if golden.get("draft_logits_last").is_some() {
            let longer = [&prompt, &output[..output.len() - 2]].concat();
            got.push(("draft_logits_last", node.draft_logits(Request::greedy(&longer, 3)).0.remove(0)));
        }
        for (key, got) in got.iter().filter(|(key, _)| key.ends_with("first") || golden.get(key).is_some()) {
            assert_close(got, &serde_json::from_value::<Vec<f32>>(golden[key].clone()).unwrap(), &format!("{name}, {key}"));
        }
    }
}

fn assert_drafts(name: &str) {
    for backend in BACKENDS {
        assert_as_reference(name, backend, &goldens(name));
        let mut node = Node::open(name, backend, 1);
        // The second time, prompts are cached.
        (0..2).for_each(|_| node.assert_accepts(name));
    }
}

#[test]
fn deepseeks_head_drafts_as_its_reference() {
    assert_drafts(DEEPSEEK);
}

#[test]
fn a_head_in_a_gguf_file_drafts() {
    for (file, name, backend) in [("qwen35", OTHERS[0], BACKENDS[0]), ("deepseek2", DEEPSEEK, BACKENDS[1])] {
        Node::at(&path(&format!("../mtp-gguf/{file}.gguf")), backend, 1).assert_accepts(name);
    }
}

#[test]
fn ranks_divide_a_heads_layer_and_only_the_first_has_its_ends() {
    let model = Checkpoint::open(&path(DEEPSEEK)).unwrap();
    for head in [DraftHead::mtp(&model, None).unwrap().unwrap(), DraftHead::eagle3(&model, &path(EAGLE3)).unwrap()] {
        let elements = |spec: &HeadSpec| spec.weights().iter().map(|weight| weight.elements()).sum::<usize>();
        let parts: Vec<_> = Parallel::new(2, 1, false).ranks().map(|rank| elements(&head.spec.for_rank(rank).unwrap())).collect();
        let whole = elements(&head.spec);
        assert!(parts[1] < parts[0] && 4 * parts[0] < 3 * whole && parts[0] + parts[1] >= whole, "{parts:?} of {whole}");
    }
}

#[test]
fn a_prefix_hit_gives_up_nothing_whatever_token_follows_it() {
    for (name, backend) in [DEEPSEEK, EAGLE3].into_iter().zip(BACKENDS) {
        let prompt = ids(goldens(name).last().unwrap(), "prompt_ids");
        let other = || Request::greedy(&[&prompt[..16], &[prompt[16] ^ 1]].concat(), 8);
        let (want, _) = Node::open(name, backend, 1).draft_logits(other());
        let mut node = Node::open(name, backend, 1);
        node.draft_logits(Request::greedy(&prompt, 2));
        let (got, cached) = node.draft_logits(other());
        assert_eq!(cached, 16);
        assert_close(&got.concat(), &want.concat(), name);
    }
}

#[test]
fn a_prompt_that_is_scored_has_the_heads_kv_too() {
    let golden = &goldens(DEEPSEEK)[3];
    let mut request = Request::of(golden);
    request.options.logits.prompt_logprobs = Some(1);
    let want: Vec<f32> = serde_json::from_value(golden["draft_logits_first"].clone()).unwrap();
    assert_close(&Node::open(DEEPSEEK, BackendChoice::CPU, 1).draft_logits(request).0[0], &want, "scored");
}

#[test]
fn a_head_for_another_model_is_refused_and_a_model_without_one_has_none() {
    let [llama, deepseek] = [path("../tiny-llama-gqa-tied"), path(DEEPSEEK)].map(|path| Checkpoint::open(&path).unwrap());
    assert!(DraftHead::mtp(&llama, None).unwrap().is_none());
    for (model, head, reason) in
        [(&llama, EAGLE3, "vocab_size: is 128, but the served model has 300"), (&deepseek, DEEPSEEK, "no EAGLE-3 head")]
    {
        let error = DraftHead::eagle3(model, &path(head)).err().unwrap().to_string();
        assert!(error.contains(reason), "{error}");
    }
}

mod slow {
    use super::*;

    #[test]
    fn each_other_kind_of_head_drafts_as_its_reference() {
        OTHERS.into_iter().chain([EAGLE3]).for_each(assert_drafts);
    }

    #[test]
    fn heads_with_pooled_keys_draft_as_their_references() {
        ["tiny-glm5-next-mtp", "tiny-qwen4-moe-mtp"].into_iter().for_each(assert_drafts);
    }

    #[test]
    fn passes_that_a_graph_replays_draft_the_same() {
        let (_emulator, paths) =
            (crate::cuda::mocks::ops(), FastPaths::ALL_ON_MOCK_DRIVER.with(crate::fast_paths::FastPath::PagedFlash));
        for name in [DEEPSEEK, EAGLE3] {
            let (backend, golden) = (BackendChoice::Cuda { device_blocks: 8, paths }, &goldens(name)[0]);
            let [got, want] = [backend, BackendChoice::CPU]
                .map(|backend| Node::open(name, backend, 2).draft_logits(Request::greedy(&ids(golden, "prompt_ids"), 9)).0);
            assert_close(&got.concat(), &want.concat(), name);
        }
    }

    /// The fixture with the first 128 tokens of the tokenizer of bytes.
    fn with_tokenizer(name: &str) -> tempfile::TempDir {
        let folder = tempfile::tempdir().unwrap();
        ["config.json", "model.safetensors"]
            .iter()
            .for_each(|file| _ = std::fs::copy(path(name).join(file), folder.path().join(file)).unwrap());
        let mut tokenizer: Value = std::fs::read_to_string(path("../byte-tokenizer/tokenizer.json")).unwrap().parse().unwrap();
        tokenizer["model"]["vocab"].as_object_mut().unwrap().retain(|_, id| id.as_u64() < Some(128));
        std::fs::write(folder.path().join("tokenizer.json"), tokenizer.to_string()).unwrap();
        folder
    }

    #[test]
    fn drafts_change_no_token_with_a_seed_or_under_a_grammar() {
        for (name, backend) in [DEEPSEEK, OTHERS[0]].into_iter().flat_map(|name| BACKENDS.map(|backend| (name, backend))) {
            let (folder, goldens) = (with_tokenizer(name), goldens(name));
            let mut requests = [0, 1, 2].map(|index| Request::of(&goldens[index]));
            requests[..2].iter_mut().for_each(|request| (request.sampling.temperature, request.sampling.seed) = (1.6, 7));
            requests[1..].iter_mut().for_each(|request| request.options.logits.grammar = Some(r"start: /[\x00-\x70]{60}/".into()));
            let [mut plain, mut fast] = [0, 2].map(|draft_tokens| Node::at(folder.path(), backend, draft_tokens));
            let (want, _) = plain.run(&requests);
            assert!(want.iter().zip(&goldens).all(|(want, golden)| *want != ids(golden, "output_ids")), "each leaves the language");
            assert_eq!(fast.run(&requests).0, want, "{name}");
            let stats = fast.batch.speculation_stats();
            assert!(stats.accepted_tokens > 10 && stats.accepted_tokens < stats.draft_tokens, "{stats:?}");
        }
    }
}
