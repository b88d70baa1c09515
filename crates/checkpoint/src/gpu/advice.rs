//! The flags that give a node a larger KV pool. Each is advised only if the estimate shows that it helps this model on this GPU.

use super::fit::USEFUL_TOKENS;
use super::{Footprint, LimitRange, Target};
use crate::spec::{Layer, Mlp, Parallel};
use crate::{Checkpoint, ModelSpec};

/// The share of a GPU that is advised. The rest is for what the estimate does not know.
const UTILIZATION_MAX: f64 = 0.95;
/// A flag must lengthen the longest sequence by more than one part in so many.
const GAIN_PARTS: u64 = 8;
/// The limits of a node's flags.
const TENSOR_MAX: usize = 64;
const PIPELINE_MAX: usize = 16;
/// The data-parallel sizes that are tried, each with these tensor-parallel sizes.
const DATA_SIZES: [usize; 6] = [2, 4, 8, 16, 32, 64];
const DATA_TENSOR_SIZES: [usize; 2] = [1, 2];
const ADVISED_LAYOUTS_MAX: usize = 3;

/// Makes a change to a node, and returns its flags. `None` if it does not apply.
type Change = fn(&mut Footprint, &mut Target) -> Option<String>;
const CHANGES: [Change; 4] = [without_tower, without_drafts, larger_share, smaller_steps];

impl Footprint {
    /// Flags that each leave a clearly larger pool on the same GPUs. If none does alone, all together may.
    pub fn advice(&self, target: &Target) -> Vec<String> {
        let tokens = self.fit(target).tokens;
        let try_changes = |changes: &[Change]| {
            let (mut footprint, mut target) = (self.clone(), *target);
            let flags: Vec<String> = changes.iter().filter_map(|change| change(&mut footprint, &mut target)).collect();
            (footprint.fit(&target).tokens > tokens + tokens / GAIN_PARTS).then(|| flags.join(" "))
        };
        let alone: Vec<String> = CHANGES.chunks(1).filter_map(try_changes).collect();
        if alone.is_empty() && tokens == 0 { Vec::from_iter(try_changes(&CHANGES)) } else { alone }
    }
}

fn without_tower(footprint: &mut Footprint, _: &mut Target) -> Option<String> {
    footprint.tower.take().map(|_| "--language-model-only".into())
}

/// A node leaves an automatic head out by itself.
fn without_drafts(footprint: &mut Footprint, target: &mut Target) -> Option<String> {
    let has_stated_head = !target.range.least.drops_head && footprint.ranks.iter().any(|rank| rank.head.is_some());
    if !has_stated_head && footprint.draft_model_bytes == 0 {
        return None;
    }
    footprint.draft_model_bytes = 0;
    for rank in &mut footprint.ranks {
        rank.head = None;
    }
    Some("--speculative-tokens 0".into())
}

fn larger_share(_: &mut Footprint, target: &mut Target) -> Option<String> {
    if target.utilization >= UTILIZATION_MAX {
        return None;
    }
    target.utilization = UTILIZATION_MAX;
    Some(format!("--gpu-memory-utilization {UTILIZATION_MAX}"))
}

fn smaller_steps(footprint: &mut Footprint, target: &mut Target) -> Option<String> {
    let stated = target.range.least;
    target.range.least = LimitRange::below(target.range.most).least;
    target.range.least.drops_head = stated.drops_head;
    let limits = footprint.fit(target).limits;
    let mut flags = Vec::new();
    if limits.step_tokens < stated.step_tokens {
        let name = if target.range.is_batched { "--max-num-batched-tokens" } else { "--step-tokens" };
        flags.push(format!("{name} {}", limits.step_tokens));
    }
    if stated.long_prompts && !limits.long_prompts {
        flags.push("--prompt-step-ms 0".into());
    }
    if limits.sequences < stated.sequences {
        flags.push(format!("--max-num-seqs {}", limits.sequences));
    }
    if let Some(pixels) = limits.image_pixels.filter(|pixels| Some(*pixels) < stated.image_pixels) {
        flags.push(format!("--max-image-pixels {pixels}"));
    }
    (!flags.is_empty()).then(|| flags.join(" "))
}

/// The tensor- and pipeline-parallel sizes that are worth trying, by their number of GPUs. The model may refuse some pipelines.
pub fn layouts(spec: &ModelSpec) -> Vec<Parallel> {
    let mut all = Vec::new();
    for tensor in spec.tensor_sizes(false).into_iter().filter(|size| *size <= TENSOR_MAX) {
        all.extend((1..=PIPELINE_MAX.min(spec.layers.len())).map(|stages| Parallel::new(tensor, stages, false)));
    }
    all.sort_by_key(|parallel| (parallel.world(), parallel.pipeline));
    all
}

/// The data-parallel layouts that the model allows, by their number of GPUs.
pub fn data_parallel_layouts(spec: &ModelSpec) -> Vec<Parallel> {
    let mut all = DATA_SIZES.map(|data| DATA_TENSOR_SIZES.map(|tensor| Parallel::new(tensor, 1, true).with_data(data))).concat();
    all.retain(|parallel| spec.check_parallel(*parallel).is_ok());
    all.sort_by_key(|parallel| (parallel.world(), parallel.tensor));
    all
}

/// The flags of the best layouts that fit, for a node on `gpus` GPUs that does not. It tries as many GPUs, and then each larger power
/// of two until the pool is useful. `tokens` gives a layout's longest sequence, or 0.
pub fn layout_advice(spec: &ModelSpec, gpus: usize, tokens: impl Fn(Parallel) -> u64) -> Vec<String> {
    best_layouts(spec, layouts(spec), gpus, tokens)
}

impl Checkpoint {
    /// As [`layout_advice`], with expert parallelism where this checkpoint [prefers it](Self::prefers_expert_parallel).
    pub fn layout_advice(&self, gpus: usize, tokens: impl Fn(Parallel) -> u64) -> Vec<String> {
        let spec = self.spec();
        let advised = |parallel: Parallel| Parallel { expert: self.prefers_expert_parallel(&spec, parallel), ..parallel };
        best_layouts(&spec, layouts(&spec).into_iter().map(advised).collect(), gpus, tokens)
    }

    /// Whether slices of the experts would cut quantisation groups, and the ranks could hold whole experts instead. Marlin does not
    /// take a slice that begins within a group.
    pub fn prefers_expert_parallel(&self, spec: &ModelSpec, parallel: Parallel) -> bool {
        let cuts_groups = |layer: &Layer| {
            let Mlp::Moe(moe) = &layer.mlp else { return false };
            let down = &moe.experts[0].down;
            let Some(group) = self.group_columns(&down.weights[0]) else { return false };
            parallel.ranks().take(parallel.tensor).any(|rank| !rank.first_channel(down.columns()).is_multiple_of(group))
        };
        spec.layers.iter().any(cuts_groups) && spec.check_parallel(Parallel { expert: true, ..parallel }).is_ok()
    }
}

fn best_layouts(spec: &ModelSpec, mut all: Vec<Parallel>, gpus: usize, tokens: impl Fn(Parallel) -> u64) -> Vec<String> {
    all.extend(data_parallel_layouts(spec));
    all.retain(|parallel| parallel.world() == gpus || parallel.world() > gpus && parallel.world().is_power_of_two());
    all.sort_by_key(|parallel| parallel.world());
    let useful_tokens = USEFUL_TOKENS.min(spec.max_positions as u64);
    let describe = |(parallel, tokens): (Parallel, u64)| format!("{} ({tokens} tokens of KV)", layout_flags(parallel));
    let mut advice = Vec::new();
    for alike in all.chunk_by(|one, next| one.world() == next.world()) {
        let pools = alike.iter().map(|parallel| (*parallel, tokens(*parallel)));
        // The first have the fewest stages, and so the fastest tokens.
        let (useful, small): (Vec<_>, Vec<_>) = pools.partition(|(_, tokens)| *tokens >= useful_tokens);
        if !useful.is_empty() {
            advice.extend(useful.into_iter().take(ADVISED_LAYOUTS_MAX).map(describe));
            break;
        }
        advice.extend(small.into_iter().filter(|(_, tokens)| *tokens > 0).max_by_key(|(_, tokens)| *tokens).map(describe));
    }
    advice
}

fn layout_flags(parallel: Parallel) -> String {
    let Parallel { tensor, pipeline, data, expert } = parallel;
    match data {
        1 if expert => format!("--tensor-parallel-size {tensor} --pipeline-parallel-size {pipeline} --enable-expert-parallel"),
        1 => format!("--tensor-parallel-size {tensor} --pipeline-parallel-size {pipeline}"),
        _ => format!("--data-parallel-size {data} --tensor-parallel-size {tensor} --enable-expert-parallel"),
    }
}
