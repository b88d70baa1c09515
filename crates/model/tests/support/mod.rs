//! What the golden tests and `gpu-check` share: the reference rows, a small scheduler that drives an engine through them, hand-overs between two
//! engines, and what every way to compute must pass.
#![allow(dead_code, missing_docs, clippy::unwrap_used)]

#[path = "../../../../tests/data/tiny.rs"]
pub mod tiny;

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_model::sampler::{draw, greedy};
use millrace_model::{Compute, ModelEngine, Settings};
use millrace_types::device::Prefetch;
use millrace_types::engine::{Engine, EngineError, StepInput, StepOutput, StepRow};
use millrace_types::ids::{AttemptId, RequestId, Slot, TokenId};
use millrace_types::layout::Dtype;
use millrace_types::sampling::Sampling;
use serde_json::Value;
use tch::Device;

pub const SLOTS: usize = 256;
pub const CHUNKS: [usize; 4] = [1, 7, 16, 64];

/// A position whose first two reference log-probabilities are closer than this may differ.
pub const NEAR_TIE: f32 = 0.002;

/// Largest difference of a logit to the reference's, in f32.
pub const LOGITS_TOLERANCE: f32 = 2e-3;

/// One prompt and what transformers answered, greedily, in f32.
#[derive(Clone, Debug)]
pub struct Golden {
    pub name: String,
    pub prompt: Vec<TokenId>,
    pub output: Vec<TokenId>,
    /// For each output position the likeliest tokens with their log-probabilities.
    pub top: Vec<Vec<(TokenId, f32)>>,
    /// Logits of the first output position; empty where the file has none.
    pub logits_first: Vec<f32>,
}

/// An engine for the processor.
pub fn settings(dtype: Dtype, compute: Compute) -> Settings {
    Settings { device: Device::Cpu, dtype, slots: SLOTS, block_tokens: 16, compute }
}

pub fn load(model: &Path, settings: Settings) -> ModelEngine {
    let checkpoint = Checkpoint::open(model).unwrap_or_else(|error| panic!("{}: {error}", model.display()));
    ModelEngine::load(&checkpoint, settings).unwrap_or_else(|error| panic!("{}: {error}", model.display()))
}

/// The engine for CUDA devices, wherever it computes.
pub fn in_tensors(model: &Path, device: Device, dtype: Dtype) -> ModelEngine {
    // Tensors of these models are too small to share, and checks run side by side.
    tch::set_num_threads(1);
    let settings = Settings { device, ..settings(dtype, Compute::fixed(2)) };
    ModelEngine::with_cuda_backend(&Checkpoint::open(model).unwrap(), settings, SLOTS).unwrap()
}

pub fn repository() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("../..")
}

/// The model that every checkout has.
pub fn small() -> PathBuf {
    repository().join("tests/data/tiny-llama-gqa-tied")
}

/// The directory of a model that `make test` fetches.
pub fn published(model: &str) -> PathBuf {
    let path = PathBuf::from(std::env::var("HOME").unwrap()).join(".cache/millrace/models").join(model);
    assert!(path.is_dir(), "{} is not there; `make test` fetches it", path.display());
    path
}

pub fn read_golden(file: &Path) -> Vec<Golden> {
    let text = std::fs::read_to_string(file).unwrap_or_else(|e| panic!("{}: {e}", file.display()));
    let rows: Vec<Golden> = text.lines().map(|line| golden(&serde_json::from_str(line).unwrap())).collect();
    assert!(!rows.is_empty(), "{} is empty", file.display());
    rows
}

fn golden(row: &Value) -> Golden {
    let ids = |key: &str| row[key].as_array().unwrap().iter().map(|id| id.as_u64().unwrap() as TokenId).collect();
    let pair = |pair: &Value| (pair[0].as_u64().unwrap() as TokenId, pair[1].as_f64().unwrap() as f32);
    let top = |position: &Value| position.as_array().unwrap().iter().map(pair).collect();
    let floats = |value: &Value| value.as_array().map(|xs| xs.iter().map(|x| x.as_f64().unwrap() as f32).collect());
    Golden {
        name: row["name"].as_str().unwrap_or("unnamed").into(),
        prompt: ids("prompt_ids"),
        output: ids("output_ids"),
        top: row["top5"].as_array().unwrap().iter().map(top).collect(),
        logits_first: floats(&row["logits_first"]).unwrap_or_default(),
    }
}

impl Golden {
    /// Whether the reference itself could have gone two ways at this output position.
    pub fn near_tie(&self, position: usize) -> bool {
        self.top[position][0].1 - self.top[position][1].1 < NEAR_TIE
    }

    /// Tokens up to which `got` must equal the reference: all, or up to a near tie that went the other way.
    pub fn assert_same(&self, got: &[TokenId], note: &str) {
        assert_eq!(got.len(), self.output.len());
        let differs = (0..got.len()).find(|&i| got[i] != self.output[i]);
        if let Some(i) = differs {
            assert!(self.near_tie(i), "{} {note}: token {i} is {}, the reference has {:?}", self.name, got[i], self.top[i]);
        }
    }
}

/// A sequence on its way.
pub struct Sequence {
    pub golden: Golden,
    pub table: Vec<Slot>,
    /// Tokens whose KV stands in the cells.
    pub done: usize,
    /// Drawn tokens.
    pub output: Vec<TokenId>,
    pub logits_first: Vec<f32>,
    /// Feed the reference's tokens, whatever was drawn.
    pub forced: bool,
}

/// Hands out slots, `count` being a power of two, in an order that is not the order of positions.
pub struct Slots {
    next: usize,
    count: usize,
}

impl Slots {
    pub fn new(count: usize) -> Self {
        Self { next: 0, count }
    }

    pub fn take(&mut self) -> Slot {
        assert!(self.next < self.count && self.count.is_power_of_two(), "out of slots");
        self.next += 1;
        Slot((self.next * (self.count / 2 + 1) % self.count) as u32)
    }
}

impl Sequence {
    /// A cold sequence, or one whose first blocks are those of `prefix`.
    pub fn new(golden: &Golden, engine: &ModelEngine, slots: &mut Slots, prefix: &[Slot]) -> Self {
        let blocks = engine.layout().blocks(golden.prompt.len() + golden.output.len());
        let mut table = prefix.to_vec();
        table.resize_with(blocks, || slots.take());
        let done = prefix.len() * usize::from(engine.layout().block_tokens);
        assert!(done < golden.prompt.len());
        Self { golden: golden.clone(), table, done, output: vec![], logits_first: vec![], forced: false }
    }

    fn finished(&self) -> bool {
        self.output.len() == self.golden.output.len()
    }

    fn row(&self, index: usize, chunk: usize) -> StepRow {
        let tokens = match self.output.len() {
            0 => self.golden.prompt[self.done..].iter().copied().take(chunk).collect(),
            n if self.forced => vec![self.golden.output[n - 1]],
            n => vec![self.output[n - 1]],
        };
        let last = self.done + tokens.len() >= self.golden.prompt.len();
        let attempt = AttemptId { request: RequestId(index as u128), attempt: 0 };
        StepRow { sample: last.then(greedy), ..StepRow::new(attempt, tokens, self.done as u32, self.table.clone()) }
    }
}

/// Cold sequences that have the engine's memory for themselves.
pub fn sequences<'a>(goldens: impl IntoIterator<Item = &'a Golden>, engine: &ModelEngine) -> Vec<Sequence> {
    let mut slots = Slots::new(engine.slab().slots());
    goldens.into_iter().map(|golden| Sequence::new(golden, engine, &mut slots, &[])).collect()
}

/// Runs all sequences together to their ends: each step has one row of each, a chunk or one token.
pub fn run(engine: &mut ModelEngine, sequences: &mut [Sequence], chunk: usize) {
    while sequences.iter().any(|s| !s.finished()) {
        advance(engine, sequences, chunk, Vec::new());
    }
}

/// Computes a step that nothing cancels.
pub fn execute(engine: &mut dyn Engine, step: StepInput) -> Result<StepOutput, EngineError> {
    engine.execute(step, &mut |_| ControlFlow::Continue(()))
}

/// One step of [`run`].
fn advance(engine: &mut ModelEngine, sequences: &mut [Sequence], chunk: usize, prefetches: Vec<Prefetch>) {
    let live: Vec<usize> = (0..sequences.len()).filter(|&i| !sequences[i].finished()).collect();
    let step = StepInput { rows: live.iter().map(|&i| sequences[i].row(i, chunk)).collect(), prefetches, repeatable: false };
    let mut layers = Vec::new();
    let logits = engine.logits(&step, &mut |layer| layers.push(layer)).unwrap();
    assert!(layers.iter().copied().eq(0..engine.layout().layers), "each layer is told once, in order: {layers:?}");
    let mut logits = logits.chunks_exact(engine.vocab());
    for (&i, row) in live.iter().zip(&step.rows) {
        sequences[i].done = row.end() as usize;
        if row.sample.is_some() {
            take(&mut sequences[i], logits.next().unwrap());
        }
    }
    assert_eq!(logits.next(), None);
}

/// An engine and the slots that a sequence has there.
struct Side<'a> {
    engine: &'a mut ModelEngine,
    table: Vec<Slot>,
}

impl Side<'_> {
    /// Copies what a sequence has cached here to the other's slots, as a hand-over does.
    fn hand_over(&self, done: usize, to: &Self) {
        let (layout, from, there) = (self.engine.layout(), self.engine.slab(), to.engine.slab());
        for (old, new) in self.table.iter().zip(&to.table).take(layout.blocks(done)) {
            for layer in 0..layout.layers.into() {
                there.write(new.0 as usize, layer).copy_from_slice(from.share(old.0 as usize, layer).as_ref());
            }
        }
    }
}

/// Computes the prompt on the first side and each token after it on the other than the one before: the sequence is handed over all the
/// time, to slots of which the other side has an older copy.
fn there_and_back<'a>(golden: &Golden, mut here: Side<'a>, mut there: Side<'a>, chunk: usize) -> Sequence {
    let (table, done, output, logits_first) = (here.table.clone(), 0, vec![], vec![]);
    let mut sequence = [Sequence { golden: golden.clone(), table, done, output, logits_first, forced: false }];
    while !sequence[0].finished() {
        advance(here.engine, &mut sequence, chunk, Vec::new());
        if !sequence[0].output.is_empty() {
            here.hand_over(sequence[0].done, &there);
            sequence[0].table = there.table.clone();
            std::mem::swap(&mut here, &mut there);
        }
    }
    let [sequence] = sequence;
    sequence
}

/// What a finished sequence must be in f32: the reference's tokens, and its first logits.
pub fn check(sequence: &Sequence, note: &str) {
    let golden = &sequence.golden;
    golden.assert_same(&sequence.output, note);
    assert_eq!(sequence.logits_first.len(), golden.logits_first.len());
    for (i, (got, want)) in sequence.logits_first.iter().zip(&golden.logits_first).enumerate() {
        assert!((got - want).abs() <= LOGITS_TOLERANCE, "{note}, prompt of {}: logit {i} {got} {want}", golden.prompt.len());
    }
}

/// How far logits are from others, relative to their size.
pub fn relative_error(got: &[f32], want: &[f32]) -> f32 {
    let (error, size) = got.iter().zip(want).fold((0.0f32, 0.0f32), |(e, s), (a, b)| (e + (a - b).powi(2), s + b.powi(2)));
    (error / size).sqrt()
}

/// Largest square of [`relative_error`] in bf16. A rounded score may choose another expert, which is another answer and no error: mixtures have twice the room.
pub fn bf16_room(model: &Path) -> f32 {
    if has_experts(model) { 0.02 } else { 0.01 }
}

/// Whether an indexer leaves out some of the prompt.
pub fn drops_entries(model: &Path, golden: &Golden) -> bool {
    let config = Checkpoint::open(model).unwrap().config;
    let compressing = config.layers.iter().filter_map(|layer| layer.compress);
    let entries = golden.prompt.len() / compressing.filter(|layer| layer.indexed).map(|layer| layer.ratio).min().unwrap_or(1);
    config.attention.indexing.is_some_and(|indexing| entries / indexing.pool.unwrap_or(1) > indexing.top_k)
}

/// The prompts that bf16 and int8 can be compared on. In the others rounding may choose other entries, and `sparse::slow` tests those.
pub fn goldens_for_rounding(model: &Path) -> Vec<Golden> {
    let kept: Vec<Golden> = goldens(model).into_iter().filter(|golden| !drops_entries(model, golden)).collect();
    assert!(!kept.is_empty(), "{}: every prompt drops entries", model.display());
    kept
}

pub fn has_experts(model: &Path) -> bool {
    Checkpoint::open(model).unwrap().config.experts.is_some()
}

/// One model's name and what went wrong with it, so that a failure of one does not hide the others.
pub fn each(models: Vec<PathBuf>, check: impl Fn(&Path) + std::panic::RefUnwindSafe) {
    let wrong: Vec<String> = models
        .iter()
        .filter(|model| std::panic::catch_unwind(|| check(model)).is_err())
        .map(|model| model.file_name().unwrap().to_string_lossy().into_owned())
        .collect();
    assert!(wrong.is_empty(), "wrong: {wrong:?}");
}

fn take(sequence: &mut Sequence, logits: &[f32]) {
    if sequence.output.is_empty() {
        sequence.logits_first = logits.to_vec();
    }
    sequence.output.push(draw(logits, &greedy(), sequence.done as u32).unwrap().token);
}

pub fn goldens(model: &Path) -> Vec<Golden> {
    read_golden(&tiny::golden_file(model))
}

/// The reference's tokens and logits in f32, with all prompts in one batch.
pub fn golden_batch(model: &Path, engine: &mut ModelEngine, chunk: usize) {
    let mut together = sequences(&goldens(model), engine);
    run(engine, &mut together, chunk);
    together.iter().for_each(|sequence| check(sequence, &format!("{} batched, chunks of {chunk}", model.display())));
}

/// The same in chunks of any length, and each prompt alone in chunks of one of those lengths.
pub fn golden_rows(model: &Path, engine: &mut ModelEngine) {
    for chunk in CHUNKS {
        golden_batch(model, engine, chunk);
    }
    for (golden, chunk) in goldens(model).iter().zip(CHUNKS.into_iter().cycle()) {
        let mut alone = sequences([golden], engine);
        run(engine, &mut alone, chunk);
        check(&alone[0], &format!("{} alone, chunks of {chunk}", model.display()));
    }
}

/// The same on blocks that another sequence computed: as many as can be, and fewer, by steps of `step`.
pub fn cached_prefixes(model: &Path, engine: &mut ModelEngine, step: usize) {
    let goldens = goldens(model);
    for golden in &goldens {
        for cached in (1..=(golden.prompt.len() - 1) / usize::from(engine.layout().block_tokens)).rev().step_by(step) {
            let mut slots = Slots::new(SLOTS);
            let mut first = [Sequence::new(golden, engine, &mut slots, &[])];
            run(engine, &mut first, 64);
            let prefix = &first[0].table[..cached];
            let mut second = [(golden, prefix), (&goldens[0], &prefix[..0])]
                .map(|(golden, prefix)| Sequence::new(golden, engine, &mut slots, prefix));
            run(engine, &mut second, CHUNKS[cached % CHUNKS.len()]);
            second.iter().for_each(|sequence| check(sequence, &format!("{} on {cached} cached blocks", model.display())));
        }
    }
}

/// Sequences take turns on a device that holds only the longest of them, so each turn takes its blocks back from host memory. Every
/// other turn's are prefetched, as far as there is room.
pub fn host_tier(model: &Path, device: Device) {
    tch::set_num_threads(1);
    let (checkpoint, goldens) = (Checkpoint::open(model).unwrap(), goldens(model));
    let layout = checkpoint.kv_layout(Dtype::F32.into(), 16);
    let blocks = goldens.iter().map(|golden| layout.blocks(golden.prompt.len() + golden.output.len())).max().unwrap();
    let settings = Settings { device, ..settings(Dtype::F32, Compute::fixed(2)) };
    let mut engine = ModelEngine::with_cuda_backend(&checkpoint, settings, blocks).unwrap();
    let mut all = sequences(&goldens, &engine);
    for turn in 0.. {
        let (now, next) = (turn % all.len(), &all[(turn + 1) % all.len()]);
        let prefetch = Prefetch::new(AttemptId::default(), next.table[..layout.blocks(next.done)].to_vec());
        let prefetches = (turn / all.len()).is_multiple_of(2).then_some(prefetch).into_iter().collect();
        if !all[now].finished() {
            advance(&mut engine, &mut all[now..=now], 40, prefetches);
        } else if all.iter().all(Sequence::finished) {
            break;
        }
    }
    all.iter().for_each(|sequence| check(sequence, &format!("{} on a device of {blocks} blocks", model.display())));
    assert!(engine.device_report().unwrap().host_hit_tokens > 0, "{}: nothing was evicted", model.display());
}

/// Prompts as consecutive one-token rows of a single step, each sampling, as prompt logprobs compute them. The reference's answer is
/// appended, so that its log-probabilities are known. Another sequence's chunk stands in the middle.
pub fn token_rows(model: &Path, engine: &mut ModelEngine) {
    let goldens = goldens(model);
    let (golden, vocab) = (goldens.iter().find(|golden| golden.prompt.len() == 33).unwrap(), engine.vocab());
    let [own, other] = &sequences([golden, &goldens[1]], engine)[..] else { panic!("two sequences") };
    let tokens = [&golden.prompt[..], &golden.output[..golden.output.len() - 1]].concat();
    let row = |at: usize| StepRow { tokens: vec![tokens[at]], start: at as u32, sample: Some(greedy()), ..own.row(0, 1) };
    let mut rows: Vec<StepRow> = [own.row(0, 5)].into_iter().chain((5..tokens.len()).map(row)).collect();
    rows.insert(10, StepRow { sample: None, ..other.row(1, 64) });
    let logits = engine.logits(&StepInput::new(rows), &mut |_| ()).unwrap();
    assert_eq!(logits.len(), (tokens.len() - 5) * vocab);
    for (position, (logits, top)) in logits.chunks(vocab).skip(golden.prompt.len() - 6).zip(&golden.top).enumerate() {
        let total = logits.iter().map(|logit| f64::from(*logit).exp()).sum::<f64>().ln() as f32;
        for (token, want) in top {
            let got = logits[*token as usize] - total;
            assert!((got - want).abs() <= LOGITS_TOLERANCE, "{} at {position}: token {token} {got} {want}", model.display());
        }
    }
}

/// The engine's own tokens are those that the CPU sampler picks from its logits, and a sequence with NaN in its KV fails alone.
pub fn sampling(model: &Path, engine: &mut ModelEngine) {
    let settings = [(0.0, 0, 1.0), (1.0, 0, 1.0), (0.8, 0, 0.7), (1.3, 20, 1.0), (0.9, 50, 0.8)];
    let mut sequences = sequences([&goldens(model)[1]; 5], engine);
    let rows = |sequences: &[Sequence]| {
        let row = |(index, (sequence, (temperature, top_k, top_p))): (usize, (&Sequence, _))| StepRow {
            sample: Some(Sampling { temperature, top_k, top_p, seed: index as u64, ..greedy() }),
            ..sequence.row(index, usize::MAX)
        };
        StepInput::new(sequences.iter().zip(settings).enumerate().map(row).collect())
    };
    let step = rows(&sequences);
    let (logits, vocab) = (engine.logits(&step, &mut |_| ()).unwrap(), engine.vocab());
    let output = execute(engine, step.clone()).unwrap();
    let sampled: Vec<_> = output.rows.into_iter().filter_map(|row| row.token).collect();
    assert_eq!(sampled.len(), settings.len());
    for (index, (row, got)) in step.rows.iter().zip(sampled).enumerate() {
        let want = draw(&logits[index * vocab..][..vocab], row.sample.as_ref().unwrap(), row.end()).unwrap();
        assert!(got.id == want.token && (got.logprob - want.logprob).abs() < 1e-4, "{got:?} {want:?}");
        (sequences[index].done, sequences[index].output) = (row.end() as usize, vec![got.id]);
    }
    let step = rows(&sequences);
    for slot in &step.rows[2].table {
        (0..engine.layout().layers.into()).for_each(|layer| engine.slab().write(slot.0 as usize, layer).fill(0xff));
    }
    let answered = execute(engine, step).unwrap().rows.into_iter().filter(|row| row.token.is_some());
    assert_eq!(answered.map(|row| row.attempt.request.0).collect::<Vec<_>>(), [0, 1, 3, 4]);
}

/// An engine in bf16.
pub fn bf16_near(model: &Path, engine: &mut ModelEngine) {
    let (goldens, room) = (goldens_for_rounding(model), bf16_room(model).sqrt());
    for chunk in [1, 16, 64] {
        let mut together = sequences(&goldens, engine);
        run(engine, &mut together, chunk);
        for sequence in &together {
            let error = relative_error(&sequence.logits_first, &sequence.golden.logits_first);
            assert!(error < room, "{} in chunks of {chunk}: relative error {error}", model.display());
        }
    }
}

/// Prompts computed by this engine, tokens by the one for processors and back again, and the other way round, each time through the cells that nodes
/// hand over.
pub fn handed_over(model: &Path, tensors: &mut ModelEngine) {
    let mut own = load(model, settings(Dtype::F32, Compute::fixed(2)));
    for (index, golden) in goldens(model).iter().enumerate() {
        let blocks = own.layout().blocks(golden.prompt.len() + golden.output.len());
        let table = |first: usize| (0..blocks).map(|i| Slot(((first + i) * 5 % SLOTS) as u32)).collect();
        for device_first in [true, false] {
            let (one, other) = (Side { engine: &mut *tensors, table: table(3) }, Side { engine: &mut own, table: table(11) });
            let (first, second) = if device_first { (one, other) } else { (other, one) };
            check(&there_and_back(golden, first, second, CHUNKS[index % CHUNKS.len()]), "handed over");
        }
    }
}
