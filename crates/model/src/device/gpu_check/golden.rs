//! Checks a tiny model against the greedy answers that transformers gave in f32.

use std::ops::ControlFlow;
use std::path::Path;

use millrace_checkpoint::Checkpoint;
use millrace_types::device::{KvOffload, Prefetch};
use millrace_types::engine::{Engine, RowOutput, StepInput, StepRow};
use millrace_types::ids::TokenId;
use millrace_types::layout::KvLayout;
use serde_json::{Value, from_value};
use tch::Device;

use super::{Outcome, Report, Target, sampling, start};
use crate::backend::Row;
use crate::bench::greedy_row;
use crate::device::probe::relative_error;
use crate::{ModelEngine, Settings};
use millrace_types::layout::Dtype;

pub(super) const FILE: &str = "golden.jsonl";

/// The largest difference of a log probability in f32. A token that close to the best may be sampled in its place.
const TOLERANCE: f32 = 0.003;
/// The largest relative error of logits in bf16.
const TOLERANCE_BF16: f32 = 0.15;
/// The same between two runs of one device in bf16, whose KV has come in different ways. It also bounds their log probabilities.
const TOLERANCE_SAME_DEVICE: f32 = 0.06;
/// Tokens of a step on a device that streams.
const STREAMED_CHUNK: usize = 16;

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
    // The blocks of a recurrent model may have fewer tokens in one type than in the other.
    let slots_in = |layout| goldens.iter().map(|golden| golden.blocks(layout)).sum::<usize>();
    let slots = slots_in(layout).max(slots_in(checkpoint.kv_layout(Dtype::Bf16.into(), 16)));
    let target = asked.checked(checkpoint, Dtype::F32, report);
    let load = |device_blocks| target.load(checkpoint, Dtype::F32, [slots, device_blocks]);
    report.check(name, "golden tokens in f32", || in_turns(&mut [load(slots)?], goldens, 64));
    let cpu = |dtype| ModelEngine::load(checkpoint, Settings { device: Device::Cpu, ..asked.settings(dtype, slots) });
    report.check(name, "KV transfer between CPU and device", || in_turns(&mut [load(slots)?, cpu(Dtype::F32)?], goldens, 7));
    let longest = goldens.iter().map(|golden| golden.blocks(layout)).max().unwrap_or(1);
    report.check(name, "eviction to host memory and prefetch", || evicting(&mut load(longest)?, goldens));
    report.check(name, "sampling options", || {
        let rows = Vec::from_iter(sequences(goldens, layout).iter().map(|sequence| sequence.row(usize::MAX)));
        sampling::check(&mut load(slots)?, &mut cpu(Dtype::F32)?, &rows, TOLERANCE)
    });
    let spec = checkpoint.spec();
    let can_offload = spec.kv_offload_obstacle().is_none();
    let reads_by_layer = can_offload || spec.kv_windows_or_states(layout).is_some() && spec.long_rope().is_none();
    if reads_by_layer {
        report.check(name, "a step beside a load", || {
            beside_a_load(&mut load(slots)?, &mut cpu(Dtype::F32)?, goldens, |_, sequence, got| sequence.golden.check(0, got))
        });
    }
    let offloading = |target: Target, dtype| {
        let holds = |blocks: &usize| KvOffload::new(*blocks as u32, layout.layers, 0).longest_blocks() >= longest;
        let blocks = [slots, (1..longest).find(holds).unwrap_or(longest)];
        Target { paths: target.paths.offloading_kv(true), ..target }.load(checkpoint, dtype, blocks)
    };
    if can_offload {
        report.check(name, "KV offload", || streaming(&mut offloading(target, Dtype::F32)?, goldens));
    }
    let target = asked.checked(checkpoint, Dtype::Bf16, report);
    report.check(name, "golden logits in bf16", || {
        let engine = &mut target.load(checkpoint, Dtype::Bf16, [slots; 2])?;
        for golden in far_in_bf16(engine, goldens, checkpoint.config.experts.is_some())? {
            let answer = |engine: &mut ModelEngine| answer_logits(engine, golden, usize::MAX);
            answer_is_near(&answer(engine)?, &answer(&mut cpu(Dtype::Bf16)?)?, &answer(&mut cpu(Dtype::F32)?)?)?;
        }
        Ok(())
    });
    // On a GPU, FlashAttention takes only bf16.
    if target.paths.driver_of(target.device).is_none() {
        return Ok(());
    }
    let load = || target.load(checkpoint, Dtype::Bf16, [slots; 2]);
    if reads_by_layer {
        report.check(name, "a step beside a load in bf16", || beside_a_load(&mut load()?, &mut load()?, goldens, is_as_on_source));
    }
    if can_offload {
        report.check(name, "KV offload in bf16", || streams_alike(&mut offloading(target, Dtype::Bf16)?, &mut load()?, goldens));
    }
    start::check(checkpoint, target, report);
    Ok(())
}

/// The blocks that [`check_engine`] needs.
pub(super) fn blocks(folder: &Path, layout: KvLayout) -> Outcome<usize> {
    Ok(read(&folder.join(FILE))?.iter().map(|golden| golden.blocks(layout)).sum())
}

/// The golden tokens of `folder`, on an engine in f32 that has been opened as a node's.
pub(super) fn check_engine(folder: &Path, engine: &mut dyn Engine, layout: KvLayout) -> Outcome {
    let goldens = read(&folder.join(FILE))?;
    let mut live = sequences(&goldens, layout);
    while !live.is_empty() {
        crate::startup::advance();
        step(engine, &mut live, 64, Vec::new())?;
        live.retain(|sequence| !sequence.is_finished());
    }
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

/// One sequence at a time, on a device that is as small as it can be for the longest.
fn streaming(engine: &mut ModelEngine, goldens: &[Golden]) -> Outcome {
    let mut longest = 0;
    for sequence in &mut sequences(goldens, engine.layout()) {
        while !sequence.is_finished() {
            step(engine, std::slice::from_mut(sequence), STREAMED_CHUNK, Vec::new())?;
        }
        longest = longest.max(engine.layout().blocks(sequence.done));
    }
    has_streamed(engine, longest)
}

/// The longest answer, against that of a `resident` engine, whose device holds all of it.
fn streams_alike(engine: &mut ModelEngine, resident: &mut ModelEngine, goldens: &[Golden]) -> Outcome {
    let golden = goldens.iter().max_by_key(|golden| golden.prompt.len()).expect("the file has a line");
    let error = median_error(&answer_logits(engine, golden, STREAMED_CHUNK)?, &answer_logits(resident, golden, STREAMED_CHUNK)?);
    if error > TOLERANCE_SAME_DEVICE {
        return Err(format!("the logits of an answer have a median relative error of {error} against resident KV").into());
    }
    let blocks = engine.layout().blocks(golden.prompt.len() + golden.output.len() - 1);
    has_streamed(engine, blocks)
}

/// Fails if a sequence of so many blocks should have been streamed, and nothing was.
fn has_streamed(engine: &mut ModelEngine, blocks: usize) -> Outcome {
    let report = engine.device_report().unwrap_or_default();
    if report.streamed_bytes > 0 || blocks <= report.blocks as usize { Ok(()) } else { Err("no block was streamed".into()) }
}

/// Compares the rest of a prompt with the same step on `source`. Of two tokens that nearly tie, either may be sampled.
fn is_as_on_source(source: &mut ModelEngine, sequence: &Sequence, got: &RowOutput) -> Outcome {
    let want = source.execute(StepInput::new(vec![sequence.row(usize::MAX)]), &mut |_| ControlFlow::Continue(()))?;
    let [got, want] = [got, &want.rows[0]].map(|output| output.token.as_ref().map(|token| token.logprob));
    match got.zip(want).is_some_and(|(got, want)| (got - want).abs() <= TOLERANCE_SAME_DEVICE * (1.0 + want.abs())) {
        true => Ok(()),
        false => {
            Err(format!("after {} cached tokens: a log probability of {got:?}, and {want:?} without a load", sequence.done).into())
        }
    }
}

/// Each layer of a prompt's history reaches the host as late as a node allows. Until then its pages hold NaNs. `source` computes the
/// history, and `judge` gets it with the output of the rest.
fn beside_a_load(
    engine: &mut ModelEngine,
    source: &mut ModelEngine,
    goldens: &[Golden],
    judge: impl Fn(&mut ModelEngine, &Sequence, &RowOutput) -> Outcome,
) -> Outcome {
    let (layout, slab, stored) = (engine.layout(), engine.slab().clone(), source.slab().clone());
    for mut sequence in sequences(goldens, layout) {
        let blocks = (sequence.golden.prompt.len() - 1) / usize::from(layout.block_tokens);
        if blocks == 0 {
            continue;
        }
        step(source, std::slice::from_mut(&mut sequence), blocks * usize::from(layout.block_tokens), Vec::new())?;
        let history = &sequence.slots[..blocks];
        let arrive = |page: u16| {
            let slots = history.iter().filter(|_| page < layout.layers);
            slots.for_each(|slot| slab.write(*slot, page.into()).copy_from_slice(&stored.read(*slot, page.into())));
        };
        history.iter().for_each(|slot| (0..layout.layers.into()).for_each(|page| slab.write(*slot, page).fill(0xff)));
        let ahead = engine.info().layer_pages_max;
        (0..ahead).for_each(arrive);
        let mut input = StepInput::new(vec![sequence.row(usize::MAX)]);
        input.repeatable = true;
        let output = engine.execute(input, &mut |layer| {
            arrive(layer + ahead);
            ControlFlow::Continue(())
        })?;
        judge(source, &sequence, &output.rows[0])?;
    }
    Ok(())
}

/// The prompts whose first logits are beyond the tolerance. Rounding may send a token to another expert, which gives other logits and
/// is no fault, so a model with experts may have a few. Even those must be nearer than logits of 0.
fn far_in_bf16<'a>(engine: &mut ModelEngine, goldens: &'a [Golden], has_experts: bool) -> Outcome<Vec<&'a Golden>> {
    let rows: Vec<StepRow> = sequences(goldens, engine.layout()).iter().map(|sequence| sequence.row(usize::MAX)).collect();
    let logits = engine.logits_of(&rows.iter().map(|row| Row::new(row, true)).collect::<Vec<_>>(), &mut |_| ())?;
    let errors = logits.chunks(engine.vocab()).zip(goldens).map(|(logits, golden)| relative_error(logits, &golden.logits_first));
    let errors: Vec<f32> = errors.collect();
    let far: Vec<&Golden> = goldens.iter().zip(&errors).filter(|(_, error)| **error > TOLERANCE_BF16).map(|(far, _)| far).collect();
    let far_max = if has_experts { errors.len() / 3 } else { 0 };
    match far.len() <= far_max && errors.iter().all(|error| *error < 1.0) {
        true => Ok(far),
        false => Err(format!("the logits after each prompt have relative errors of {errors:?}").into()),
    }
}

/// The logits at each position of the golden answer. A step has at most `chunk` tokens.
fn answer_logits(engine: &mut ModelEngine, golden: &Golden, chunk: usize) -> Outcome<Vec<Vec<f32>>> {
    let (mut sequence, mut logits) = (sequences(std::slice::from_ref(golden), engine.layout()).remove(0), Vec::new());
    while !sequence.is_finished() {
        let row = sequence.row(chunk);
        let own = engine.logits_of(&[Row::new(&row, true)], &mut |_| ())?;
        logits.extend(row.sample.is_some().then_some(own));
        sequence.done = row.end() as usize;
    }
    Ok(logits)
}

/// Another expert changes the logits of a few positions, and a fault those of most. With sparse attention, rounding also changes which
/// entries are read at every position, so the CPU backend's error in bf16 widens the tolerance.
fn answer_is_near(device: &[Vec<f32>], cpu: &[Vec<f32>], exact: &[Vec<f32>]) -> Outcome {
    let (error, cpu_error) = (median_error(device, exact), median_error(cpu, exact));
    match error.is_finite() && error <= TOLERANCE_BF16.max(2.0 * cpu_error) {
        true => Ok(()),
        false => Err(format!("the logits of an answer have a median relative error of {error}, and {cpu_error} on the CPU").into()),
    }
}

/// Over the positions of an answer. Infinite if any error is not finite.
fn median_error(answer: &[Vec<f32>], exact: &[Vec<f32>]) -> f32 {
    let mut errors: Vec<f32> = answer.iter().zip(exact).map(|(got, want)| relative_error(got, want)).collect();
    errors.sort_by(f32::total_cmp);
    if errors.iter().all(|error| error.is_finite()) { errors[errors.len() / 2] } else { f32::INFINITY }
}

/// Their blocks are not in the order of positions.
fn sequences(goldens: &[Golden], layout: KvLayout) -> Vec<Sequence<'_>> {
    let mut slots = (0..goldens.iter().map(|golden| golden.blocks(layout)).sum::<usize>()).rev();
    goldens.iter().map(|golden| Sequence { golden, slots: slots.by_ref().take(golden.blocks(layout)).collect(), done: 0 }).collect()
}

fn step(engine: &mut dyn Engine, sequences: &mut [Sequence], chunk: usize, prefetches: Vec<Prefetch>) -> Outcome {
    let rows: Vec<StepRow> = sequences.iter().map(|sequence| sequence.row(chunk)).collect();
    let mut input = StepInput::new(rows.clone());
    input.prefetches = prefetches;
    let output = engine.execute(input, &mut |_| ControlFlow::Continue(()))?;
    for ((Sequence { golden, done, .. }, row), output) in sequences.iter_mut().zip(rows).zip(output.rows) {
        *done = row.end() as usize;
        done.checked_sub(golden.prompt.len()).map_or(Ok(()), |position| golden.check(position, &output))?;
    }
    Ok(())
}

impl Golden {
    /// Whether the token at a position of the output is right.
    fn check(&self, position: usize, output: &RowOutput) -> Outcome {
        let (top, got) = (&self.top[position], output.token.as_ref().map(|token| (token.id, token.logprob)));
        let is_near = |a: f32, b: f32| (a - b).abs() <= TOLERANCE;
        let is_right = |&(id, logprob): &(TokenId, f32)| {
            is_near(logprob, top[0].1) && got.is_some_and(|got| got.0 == id && is_near(got.1, logprob))
        };
        let done = self.prompt.len() + position;
        match top.iter().any(is_right) {
            true => Ok(()),
            false => Err(format!("after {done} tokens: token and log probability {got:?}, expected {:?}", top.first()).into()),
        }
    }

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_answer_may_be_far_at_a_few_positions_or_as_far_as_on_the_cpu() {
        let is_near = |device: [f32; 5], cpu: [f32; 5]| {
            let [device, cpu, exact] = [device, cpu, [0.0; 5]].map(|errors| errors.map(|error| vec![1.0 + error]));
            answer_is_near(&device, &cpu, &exact).is_ok()
        };
        assert!(is_near([0.6, 0.02, 0.02, 0.5, 0.02], [0.02; 5]));
        assert!(is_near([0.3; 5], [0.2; 5]));
        assert!(!is_near([0.3; 5], [0.02; 5]));
        assert!(!is_near([0.6, 0.02, 0.02, f32::NAN, 0.02], [0.02; 5]));
    }
}
