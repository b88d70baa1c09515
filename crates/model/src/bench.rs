//! Measures engines beside the limits of the machine: tokens a second of prefill and of decode, bytes a second that memory gives to the same
//! threads, operations a second of LibTorch's products at the same shapes. Says nothing of a cluster.
//!
//! Every round measures everything, so that figures of one round saw the same neighbours; ratios are taken within a round. Machines of many
//! guests change their speed within a second, so a prompt and its limit take turns, and each figure is the best of its turns.

mod agents;
mod shared_prefix;

use std::hint::black_box;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Instant;

use millrace_checkpoint::Checkpoint;
use millrace_simd::isa::Isa;
use millrace_simd::team::Team;
use millrace_types::engine::{Engine, EngineError, StepInput, StepOutput, StepRow};
use millrace_types::engine::{RowOptions, TokenMask};
use millrace_types::ids::{AttemptId, RequestId, Slot, TokenId};
use millrace_types::message::Options;
use tch::{Device, Kind, Tensor};

pub use self::agents::Agents;
use self::shared_prefix::SharedPrefix;
use crate::cpu::libtorch_lacks_bf16;
use crate::sampler::greedy;
use crate::{Compute, ModelEngine, ModelError, Settings};
use millrace_options::Switch;
use millrace_options::Weights;
use millrace_types::layout::Dtype;

/// A short context, in tokens.
const SHORT: usize = 128;
/// Sequences that decode together, and how long each is at the start, in tokens. Of the last most of what is read is KV.
const DECODES: [(usize, usize); 4] = [(1, SHORT), (8, SHORT), (32, SHORT), (4, 1_792)];
/// Tokens of prompts.
const PROMPTS: [usize; 2] = [512, 2048];
/// A turn of a chat: tokens that are cached, and new ones.
const TURN: (usize, usize) = (6_000, 64);
/// Tokens of one block.
const BLOCK_TOKENS: u16 = 16;
/// Slots: for the largest of [`DECODES`], the longest of [`PROMPTS`], or [`TURN`].
const SLOTS: usize = 512;
/// Turns that prompts and LibTorch's products of as many tokens take in a round.
const TURNS: usize = 4;
/// Bytes that the streaming limit is measured on: more than any cache of today's machines.
const STREAM_BYTES: usize = 512 << 20;
/// Bytes that one thread takes at a time there.
const STREAM_PART: usize = 4 << 20;

const INT8_FIGURE: &str = "limit: int8 dot products, GMAC/s";

/// Takes one value of a named figure.
pub type Out<'a> = dyn FnMut(&str, f64) + 'a;

/// The engines that are compared: what they are called, their weights, whether they are batch-invariant, and who multiplies. Where LibTorch lacks bfloat16
/// it has no engine: a figure would take minutes.
const ENGINES: [(&str, Weights, bool, Switch); 5] = [
    ("bf16, LibTorch's products", Weights::Bf16, false, Switch::Above(0)),
    ("bf16", Weights::Bf16, false, Switch::Measured),
    ("Q8_0", Weights::Q8_0, false, Switch::Measured),
    ("as in the file", Weights::Kept, false, Switch::Measured),
    ("as in the file, batch-invariant", Weights::Kept, true, Switch::Measured),
];

/// What to measure.
#[derive(Clone, Debug)]
pub struct Plan {
    /// How often everything is measured.
    pub rounds: usize,
    /// Timed decode steps.
    pub steps: usize,
    /// Threads.
    pub threads: usize,
    /// Only figures whose names contain one of these; all where there is none.
    pub only: Vec<String>,
}

impl Plan {
    fn wants(&self, figure: &str) -> bool {
        self.only.is_empty() || self.only.iter().any(|part| figure.contains(part))
    }
}

fn decode_figure((batch, context): (usize, usize), engine: &str, unit: &str) -> String {
    let long = if context == SHORT { String::new() } else { format!(" of {context} tokens") };
    format!("decode, batch {batch}{long}, weights {engine}, {unit}")
}

fn prefill_figure(tokens: usize, engine: &str) -> String {
    format!("prefill, {tokens} tokens, weights {engine}, tokens/s")
}

/// Only the bf16 engine has one: the history takes long to compute, and attention is the same for all weights.
fn turn_figure(engine: &str) -> Option<String> {
    (engine == "bf16").then(|| format!("turn, {} tokens after {}, weights {engine}, ms", TURN.1, TURN.0))
}

fn products_figure(tokens: usize) -> String {
    let dtype = if libtorch_lacks_bf16(Isa::best()) { "f32" } else { "bf16" };
    format!("limit: LibTorch's {dtype} products of {tokens} tokens, tokens/s")
}

/// Measures what `plan` says.
///
/// # Errors
/// [`ModelError`] when the model cannot be opened or computed.
pub fn measure(model: &Path, plan: &Plan, out: &mut Out<'_>) -> Result<(), ModelError> {
    let checkpoint = crate::open::checkpoint(model)?;
    let mut engines = Vec::new();
    let possible = |switch| switch != Switch::Above(0) || !libtorch_lacks_bf16(Isa::best());
    for (name, weights, batch_invariant, switch) in ENGINES.into_iter().filter(|engine| possible(engine.3)) {
        let decodes = DECODES.map(|decode| decode_figure(decode, name, "tokens/s"));
        let mut figures = decodes.into_iter().chain(PROMPTS.map(|tokens| prefill_figure(tokens, name))).chain(turn_figure(name));
        if figures.any(|figure| plan.wants(&figure)) {
            let compute = Compute { threads: plan.threads, switch, batch_invariant, weights, kv_dtype: None };
            let settings = Settings { device: Device::Cpu, dtype: Dtype::Bf16, slots: SLOTS, block_tokens: BLOCK_TOKENS, compute };
            engines.push((name, ModelEngine::load(&checkpoint, settings)?));
        }
    }
    let failed = |error: EngineError| ModelError::Bench(error.to_string());
    let mut shared = SharedPrefix::new(&checkpoint, plan)?;
    tch::set_num_threads(i32::try_from(plan.threads).unwrap_or(i32::MAX));
    let limits = Limits::new(&checkpoint, plan.threads);
    for _ in 0..plan.rounds {
        round(&limits, &mut engines, plan, out).map_err(failed)?;
        shared.iter_mut().try_for_each(|shared| shared.measure(plan.steps, out)).map_err(failed)?;
    }
    Ok(())
}

/// Everything once.
fn round(limits: &Limits, engines: &mut [(&str, ModelEngine)], plan: &Plan, out: &mut Out<'_>) -> Result<(), EngineError> {
    let wanted = |decode, name: &str| plan.wants(&decode_figure(decode, name, "tokens/s"));
    let stream = if engines.iter().any(|(name, _)| DECODES.iter().any(|decode| wanted(*decode, name))) {
        let stream = limits.stream_bytes_per_s();
        out("limit: memory read, GB/s", stream / 1e9);
        stream
    } else {
        f64::NAN
    };
    for decode @ (batch, context) in DECODES {
        for (name, engine) in engines.iter_mut().filter(|(name, _)| wanted(decode, name)) {
            let rate = decode_tokens_per_s(engine, decode, plan.steps)?;
            out(&decode_figure(decode, name, "tokens/s"), rate);
            let kv = match decode {
                (1, SHORT) => 0,
                (_, SHORT) => continue,
                _ => batch * (context + plan.steps / 2) * engine.layout().block_bytes() / usize::from(engine.layout().block_tokens),
            };
            let share = rate / batch as f64 * (engine.weight_bytes() + kv) as f64 / stream;
            out(&decode_figure(decode, name, "of the streaming limit"), share);
        }
    }
    for (batch, _) in DECODES.into_iter().filter(|(batch, context)| *batch > 1 && *context == SHORT) {
        let figure = products_figure(batch);
        if plan.wants(&figure) {
            let rates = (0..TURNS).map(|_| limits.gemm_tokens_per_s(batch)).collect::<Result<Vec<_>, _>>()?;
            out(&figure, rates.into_iter().fold(0.0, f64::max));
        }
    }
    for (name, engine) in engines.iter_mut() {
        if let Some(figure) = turn_figure(name).filter(|figure| plan.wants(figure)) {
            out(&figure, turn_ms(engine)?);
        }
    }
    if plan.wants(INT8_FIGURE) {
        out(INT8_FIGURE, millrace_simd::peak::int8_macs_per_s(&limits.team) / 1e9);
    }
    PROMPTS.into_iter().try_for_each(|tokens| prefill(limits, engines, tokens, plan, out))
}

/// Prompts of `tokens` tokens by turns with LibTorch's products of as many.
fn prefill(
    limits: &Limits,
    engines: &mut [(&str, ModelEngine)],
    tokens: usize,
    plan: &Plan,
    out: &mut Out<'_>,
) -> Result<(), EngineError> {
    let mut engines: Vec<_> = engines.iter_mut().filter(|(name, _)| plan.wants(&prefill_figure(tokens, name))).collect();
    if engines.is_empty() && !plan.wants(&products_figure(tokens)) {
        return Ok(());
    }
    let (mut limit, mut best) = (0.0f64, vec![0.0f64; engines.len()]);
    for _ in 0..TURNS {
        limit = limit.max(limits.gemm_tokens_per_s(tokens)?);
        for ((_, engine), best) in engines.iter_mut().zip(&mut best) {
            *best = best.max(prefill_tokens_per_s(engine, tokens)?);
        }
    }
    out(&products_figure(tokens), limit);
    for ((name, _), best) in engines.iter().zip(best) {
        out(&prefill_figure(tokens, name), best);
        out(&format!("prefill, {tokens} tokens, weights {name}, of LibTorch's products"), best / limit);
    }
    Ok(())
}

/// What the machine gives without an engine around it.
struct Limits {
    team: Team,
    memory: Vec<u64>,
    /// Weights of every linear layer, `[out, in]`, in bf16 or, where LibTorch lacks that, in f32.
    weights: Vec<Tensor>,
}

impl Limits {
    fn new(checkpoint: &Checkpoint, threads: usize) -> Self {
        let config = &checkpoint.config;
        // Matrices that are multiplied with the same activations count as one.
        let tensors: Vec<_> = checkpoint.tensors().into_iter().filter(|(name, _)| name.starts_with("model.layers.")).collect();
        let together = |a: &(String, Vec<usize>), b: &(String, Vec<usize>)| a.1.get(1) == b.1.get(1) && !b.0.contains("o_proj");
        let joined = tensors.chunk_by(together).filter(|parts| parts[0].1.len() == 2);
        let joined = joined.map(|parts| [parts.iter().map(|(_, shape)| shape[0] as i64).sum(), parts[0].1[1] as i64]);
        let shapes = joined.chain([[config.vocab_size as i64, config.hidden_size as i64]]);
        let kind = if libtorch_lacks_bf16(Isa::best()) { Kind::Float } else { Kind::BFloat16 };
        let weights = shapes.map(|shape| Tensor::ones(shape, (kind, Device::Cpu))).collect();
        Self { team: Team::new(threads), memory: (0..STREAM_BYTES as u64 / 8).collect(), weights }
    }

    /// The best of three passes over memory that no cache holds.
    fn stream_bytes_per_s(&self) -> f64 {
        let parts: Vec<&[u64]> = self.memory.chunks(STREAM_PART / 8).collect();
        let pass = || {
            let (begin, total) = (Instant::now(), AtomicU64::new(0));
            self.team.each(parts.len(), 1, |index| {
                let sums = parts[index].as_chunks::<64>().0.iter().fold([0u64; 64], |mut sums, words| {
                    sums.iter_mut().zip(words).for_each(|(sum, word)| *sum = sum.wrapping_add(*word));
                    sums
                });
                total.fetch_add(sums.iter().fold(0, |a, b| a ^ b), Ordering::Relaxed);
            });
            black_box(total.into_inner());
            STREAM_BYTES as f64 / begin.elapsed().as_secs_f64()
        };
        (0..3).map(|_| pass()).fold(0.0, f64::max)
    }

    /// Tokens a second if a step of `tokens` tokens were LibTorch's products alone; the head is for one token of a prompt, for all of a batch.
    fn gemm_tokens_per_s(&self, tokens: usize) -> Result<f64, EngineError> {
        let failed = |error: tch::TchError| EngineError(error.to_string());
        let _no_grad = tch::no_grad_guard();
        let begin = Instant::now();
        for (index, weights) in self.weights.iter().enumerate() {
            let head = index + 1 == self.weights.len() && tokens >= PROMPTS[0];
            let rows = if head { 1 } else { tokens as i64 };
            let x = Tensor::ones([rows, weights.size()[1]], (weights.kind(), Device::Cpu));
            drop(black_box(x.f_linear(weights, None::<&Tensor>).map_err(failed)?));
        }
        Ok(tokens as f64 / begin.elapsed().as_secs_f64())
    }
}

/// Tokens a second of one prompt of `tokens` tokens, computed as one chunk.
fn prefill_tokens_per_s(engine: &mut ModelEngine, tokens: usize) -> Result<f64, EngineError> {
    let rows = vec![prompt(engine, 0, tokens, 0)];
    let begin = Instant::now();
    run(engine, rows)?;
    Ok(tokens as f64 / begin.elapsed().as_secs_f64())
}

/// Milliseconds of the step that computes the new tokens of [`TURN`].
fn turn_ms(engine: &mut ModelEngine) -> Result<f64, EngineError> {
    let (cached, new) = TURN;
    let whole = prompt(engine, 0, cached + new, 0);
    let mut timed = |start: usize, tokens: &[TokenId]| {
        let mut rows = vec![whole.clone()];
        (rows[0].start, rows[0].tokens) = (start as u32, tokens.to_vec());
        let begin = Instant::now();
        run(engine, rows).map(|_| begin.elapsed().as_secs_f64() * 1e3)
    };
    for (index, tokens) in whole.tokens[..cached].chunks(PROMPTS[0]).enumerate() {
        timed(index * PROMPTS[0], tokens)?;
    }
    (0..2 * TURNS).try_fold(f64::INFINITY, |best, _| Ok(best.min(timed(cached, &whole.tokens[cached..])?)))
}

/// Tokens a second of `batch` sequences together, each `context` tokens long at the start, over `steps` steps.
fn decode_tokens_per_s(engine: &mut ModelEngine, (batch, context): (usize, usize), steps: usize) -> Result<f64, EngineError> {
    let mut rows: Vec<StepRow> = (0..batch).map(|index| prompt(engine, index, context, steps)).collect();
    let mut begin = Instant::now();
    for count in 0..=steps {
        let output = run(engine, rows.clone())?;
        for (row, output) in rows.iter_mut().zip(output.rows) {
            let token = output.token.ok_or_else(|| EngineError("the logits are not numbers".into()))?;
            (row.start, row.tokens) = (row.end(), vec![token.id]);
        }
        if count == 0 {
            begin = Instant::now();
        }
    }
    Ok((batch * steps) as f64 / begin.elapsed().as_secs_f64())
}

fn run(engine: &mut ModelEngine, rows: Vec<StepRow>) -> Result<StepOutput, EngineError> {
    engine.execute(StepInput::new(rows), &mut |_| ControlFlow::Continue(()))
}

/// Sequence `index` with a prompt of `tokens` tokens and slots of its own, with room for `more`.
fn prompt(engine: &ModelEngine, index: usize, tokens: usize, more: usize) -> StepRow {
    let blocks = engine.layout().blocks(tokens + more + 1);
    let token = |i: usize| ((i * 7919 + index * 104_729 + 11) % engine.vocab()) as TokenId;
    greedy_row(&(0..tokens).map(token).collect::<Vec<_>>(), 0, index * blocks..(index + 1) * blocks)
}

/// `tokens` from position `start` on of a sequence that has these slots. The likeliest token is drawn after them.
#[must_use]
pub fn greedy_row(tokens: &[TokenId], start: usize, slots: impl IntoIterator<Item = usize>) -> StepRow {
    let table: Vec<Slot> = slots.into_iter().map(|slot| Slot(slot as u32)).collect();
    let request = RequestId(table.first().map_or(0, |slot| slot.0.into()));
    let attempt = AttemptId { request, attempt: 0 };
    StepRow { sample: Some(greedy()), ..StepRow::new(attempt, tokens.to_vec(), start as u32, table) }
}

/// Gives a row penalties, a bias, a grammar's mask that allows two tokens in three, and five top log probabilities.
pub fn add_agent_options(row: &mut StepRow, vocab: usize, min_p: f32) {
    let mut options = Options::default();
    let logits = &mut options.logits;
    (logits.presence_penalty, logits.frequency_penalty, logits.repetition_penalty) = (0.5, 0.25, Some(1.5));
    (logits.logit_bias, logits.min_p, logits.logprobs) = (vec![(4, 2.0), (7, -100.0)], min_p, Some(5));
    logits.grammar = Some("start: /.*/".into());
    let mut own = RowOptions::new(row.attempt, options.into(), row.tokens.len() / 2);
    own.new_tokens = row.tokens.clone();
    let word =
        |at: usize| (0..32).filter(|bit| !(32 * at + bit).is_multiple_of(3) && 32 * at + bit < vocab).map(|bit| 1u32 << bit).sum();
    own.masks = vec![TokenMask::Only((0..vocab.div_ceil(32)).map(word).collect())];
    row.options = Some(own);
}
