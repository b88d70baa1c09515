//! Checks a tiny model against the greedy answers that transformers gave in f32.

use std::ops::ControlFlow;
use std::path::Path;

use millrace_checkpoint::Checkpoint;
use millrace_core::device::Prefetch;
use millrace_core::engine::{Engine, StepInput, StepRow};
use millrace_core::ids::TokenId;
use millrace_core::layout::KvLayout;
use serde_json::{Value, from_value};
use tch::Device;

use super::{Outcome, Report, Target};
use crate::backend::Row;
use crate::bench::greedy_row;
use crate::device::probe::relative_error;
use crate::{Dtype, ModelEngine, Settings};

pub(super) const FILE: &str = "golden.jsonl";

/// The largest difference of a log probability in f32. A token that close to the best may be sampled in its place.
const TOLERANCE: f32 = 0.003;
/// The largest relative error of logits in bf16.
const TOLERANCE_BF16: f32 = 0.15;

/// A prompt and its answer.
struct Golden {
    prompt: Vec<TokenId>,
    output: Vec<TokenId>,
    /// The likeliest tokens at each position of the output, with their log probabilities.
    top: Vec<Vec<(TokenId, f32)>>,
    logits_first: Vec<f32>,
}

/// A sequence on its way. It is fed the golden tokens, whatever was sampled.
struct Sequence<'a> {
    golden: &'a Golden,
    slots: Vec<usize>,
    /// Tokens that have KV.
    done: usize,
}

pub(super) fn check(folder: &Path, asked: Target, report: &mut Report) -> Outcome {
    let (checkpoint, file) = (&Checkpoint::open(folder)?, folder.join(FILE));
    let goldens = &read(&file).map_err(|error| format!("{}: {error}", file.display()))?;
    let (name, layout) = (&checkpoint.default_name(), checkpoint.kv_layout(Dtype::F32.into(), 16));
    let slots = goldens.iter().map(|golden| golden.blocks(layout)).sum();
    let target = asked.checked(checkpoint, Dtype::F32, report);
    let load = |device_blocks| target.load(checkpoint, Dtype::F32, [slots, device_blocks]);
    report.check(name, "golden tokens in f32", || in_turns(&mut [load(slots)?], goldens, 64));
    report.check(name, "KV transfer between CPU and device", || {
        let cpu = ModelEngine::load(checkpoint, Settings { device: Device::Cpu, ..target.settings(Dtype::F32, slots) })?;
        in_turns(&mut [load(slots)?, cpu], goldens, 7)
    });
    let longest = goldens.iter().map(|golden| golden.blocks(layout)).max().unwrap_or(1);
    report.check(name, "eviction to host memory and prefetch", || evicting(&mut load(longest)?, goldens));
    let target = asked.checked(checkpoint, Dtype::Bf16, report);
    report.check(name, "golden logits in bf16", || {
        first_logits(&mut target.load(checkpoint, Dtype::Bf16, [slots; 2])?, goldens, checkpoint.config.experts.is_some())
    });
    Ok(())
}

fn read(file: &Path) -> Outcome<Vec<Golden>> {
    let golden = |line: &str| -> Outcome<Golden> {
        let mut row: Value = serde_json::from_str(line)?;
        let mut field = |name: &str| row.get_mut(name).map(Value::take).ok_or_else(|| format!("a line has no {name}"));
        let (prompt, output) = (from_value(field("prompt_ids")?)?, from_value(field("output_ids")?)?);
        let golden = Golden { prompt, output, top: from_value(field("top5")?)?, logits_first: from_value(field("logits_first")?)? };
        let is_whole = !golden.prompt.is_empty() && !golden.output.is_empty() && golden.top.len() == golden.output.len();
        if is_whole { Ok(golden) } else { Err("a line lacks tokens or their log probabilities".into()) }
    };
    let goldens: Vec<Golden> = std::fs::read_to_string(file)?.lines().map(golden).collect::<Outcome<_>>()?;
    if goldens.is_empty() { Err("the file is empty".into()) } else { Ok(goldens) }
}

/// All sequences in each step, with prompts in chunks. The engines take turns, and each gets the KV of the one before.
fn in_turns(engines: &mut [ModelEngine], goldens: &[Golden], chunk: usize) -> Outcome {
    let (mut live, layout) = (sequences(goldens, engines[0].layout()), engines[0].layout());
    while !live.is_empty() {
        step(&mut engines[0], &mut live, chunk, Vec::new())?;
        live.retain(|sequence| !sequence.is_finished());
        if let [from, to] = &*engines {
            for &slot in live.iter().flat_map(|sequence| &sequence.slots[..layout.blocks(sequence.done)]) {
                (0..layout.layers.into())
                    .for_each(|page| to.slab().write(slot, page).copy_from_slice(&from.slab().read(slot, page)));
            }
        }
        engines.rotate_left(1);
    }
    Ok(())
}

/// Sequences take turns on a device that holds only the longest. Every other step prefetches the blocks of the next.
fn evicting(engine: &mut ModelEngine, goldens: &[Golden]) -> Outcome {
    let (layout, mut prefetches) = (engine.layout(), false);
    let mut live = sequences(goldens, layout);
    while !live.is_empty() {
        prefetches = !prefetches;
        let next = live.get(1).filter(|_| prefetches).map(|next| {
            let row = next.row(1);
            Prefetch::new(row.attempt, row.table[..layout.blocks(next.done)].to_vec())
        });
        step(engine, &mut live[..1], 40, next.into_iter().collect())?;
        live.rotate_left(1);
        live.retain(|sequence| !sequence.is_finished());
    }
    let was_evicted = engine.device_report().is_some_and(|report| report.host_hit_tokens > 0);
    if was_evicted || goldens.len() == 1 { Ok(()) } else { Err("no block came back from host memory".into()) }
}

fn first_logits(engine: &mut ModelEngine, goldens: &[Golden], has_experts: bool) -> Outcome {
    let rows: Vec<StepRow> = sequences(goldens, engine.layout()).iter().map(|sequence| sequence.row(usize::MAX)).collect();
    let logits = engine.logits_of(&rows.iter().map(|row| Row::new(row, true)).collect::<Vec<_>>(), &mut |_| ())?;
    let errors = logits.chunks(engine.vocab()).zip(goldens).map(|(logits, golden)| relative_error(logits, &golden.logits_first));
    let errors: Vec<f32> = errors.collect();
    // Rounding may send a token to another expert, which gives other logits and is no fault.
    let (far, far_max) =
        (errors.iter().filter(|error| **error > TOLERANCE_BF16).count(), if has_experts { errors.len() / 3 } else { 0 });
    match far <= far_max && errors.iter().all(|error| error.is_finite()) {
        true => Ok(()),
        false => Err(format!("the logits after each prompt have relative errors of {errors:?}").into()),
    }
}

/// Their blocks are not in the order of positions.
fn sequences(goldens: &[Golden], layout: KvLayout) -> Vec<Sequence<'_>> {
    let mut slots = (0..goldens.iter().map(|golden| golden.blocks(layout)).sum::<usize>()).rev();
    goldens.iter().map(|golden| Sequence { golden, slots: slots.by_ref().take(golden.blocks(layout)).collect(), done: 0 }).collect()
}

fn step(engine: &mut ModelEngine, sequences: &mut [Sequence], chunk: usize, prefetches: Vec<Prefetch>) -> Outcome {
    let rows: Vec<StepRow> = sequences.iter().map(|sequence| sequence.row(chunk)).collect();
    let mut input = StepInput::new(rows.clone());
    input.prefetches = prefetches;
    let output = engine.execute(input, &mut |_| ControlFlow::Continue(()))?;
    for ((Sequence { golden, done, .. }, row), output) in sequences.iter_mut().zip(rows).zip(output.rows) {
        *done = row.end() as usize;
        let Some(top) = done.checked_sub(golden.prompt.len()).map(|position| &golden.top[position]) else { continue };
        let got = output.token.map(|token| (token.id, token.logprob));
        let is_near = |a: f32, b: f32| (a - b).abs() <= TOLERANCE;
        let is_right = |&(id, logprob): &(TokenId, f32)| {
            is_near(logprob, top[0].1) && got.is_some_and(|got| got.0 == id && is_near(got.1, logprob))
        };
        if !top.iter().any(is_right) {
            return Err(format!("after {done} tokens: token and log probability {got:?}, expected {:?}", top.first()).into());
        }
    }
    Ok(())
}

impl Golden {
    fn blocks(&self, layout: KvLayout) -> usize {
        layout.blocks(self.prompt.len() + self.output.len())
    }
}

impl Sequence<'_> {
    fn is_finished(&self) -> bool {
        self.done + 1 == self.golden.prompt.len() + self.golden.output.len()
    }

    fn row(&self, chunk: usize) -> StepRow {
        let Golden { prompt, output, .. } = self.golden;
        let tokens = match self.done.checked_sub(prompt.len()) {
            None => &prompt[self.done..prompt.len().min(self.done.saturating_add(chunk))],
            Some(position) => &output[position..=position],
        };
        let mut row = greedy_row(tokens, self.done, self.slots.iter().copied());
        row.sample.take_if(|_| self.done + tokens.len() < prompt.len());
        row
    }
}
