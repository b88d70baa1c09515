//! Runs the same whole steps with and without fast paths. That finds what is wrong between the operations, and in sampling, the
//! copies to and from the host, and CUDA graphs.
//!
//! The steps cover prefill, prefill on a cached prefix beside decodes, decode with logits and with sampled tokens, and decode on KV
//! that went through host memory. Their tokens are fixed, so a difference in one step does not change the input of the next.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{Mlp, Weight};
use millrace_types::engine::StepRow;
use millrace_types::ids::TokenId;
use millrace_types::layout::KvLayout;
use millrace_types::sampling::{Sampling, mix};

use super::{Loaded, Probe, sampling};
use crate::ModelError;
use crate::backend::GraphMode;
use crate::bench::greedy_row;
use crate::fast_paths::{FastPath, FastPaths};
use crate::forward::{Forward, Stage};
use crate::sampler::{self, Output, RowSample};
use millrace_types::layout::Dtype;

/// The first spans several parts of the paged kernel.
const PROMPTS: [usize; 6] = [150, 33, 17, 9, 2, 1];
/// Tokens that these sequences add in the second step. The first two share a call of the flash operator, and the others have their own.
const CHUNK: usize = 18;
const CHUNKED: [usize; 4] = [0, 1, 3, 5];
/// Decode steps of each kind. A graph is replayed in the last at the latest.
const DECODES: usize = 3;
/// Tokens after a prompt.
const LATER_TOKENS: usize = CHUNK + 3 * DECODES;

/// The largest relative error of logits, by what rounds most: f32, bf16, or a quantised matmul's 8-bit activations.
const TOLERANCE_F32: f32 = 0.002;
const TOLERANCE_BF16: f32 = 0.06;
const TOLERANCE_QUANTIZED: f32 = 0.2;
/// A replay runs the same kernels as the eager step, whatever they round to.
const TOLERANCE_REPLAY: f32 = 0.02;
/// One logit's error may be so many times the typical one.
const OUTLIER: f32 = 4.0;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Phase {
    Prefill,
    Mixed,
    Decode,
    /// The device samples. The plain path gives logits instead.
    Sampled,
    /// All blocks are uploaded again from host memory.
    Reloaded,
}

/// The steps, and what the plain path gave for each.
pub(super) struct Trial<'a> {
    probe: &'a Probe<'a>,
    excerpt: &'a ModelSpec,
    steps: Vec<(Phase, Vec<StepRow>)>,
    plain: Vec<Vec<f32>>,
}

impl Phase {
    const ALL: [Self; 5] = [Self::Prefill, Self::Mixed, Self::Decode, Self::Sampled, Self::Reloaded];

    fn name(self) -> &'static str {
        match self {
            Self::Prefill => "prefill",
            Self::Mixed => "prefill on a cached prefix",
            Self::Decode => "decode",
            Self::Sampled => "decode with sampling",
            Self::Reloaded => "decode on KV from host memory",
        }
    }
}

impl<'a> Trial<'a> {
    /// The blocks that a pool needs for the steps.
    pub(super) fn blocks(layout: KvLayout) -> usize {
        PROMPTS.len() * layout.blocks(PROMPTS[0] + LATER_TOKENS)
    }

    /// `plain` is the excerpt without fast paths.
    pub(super) fn new(probe: &'a Probe<'a>, excerpt: &'a ModelSpec, plain: &mut Loaded) -> Result<Self, ModelError> {
        let steps = steps(excerpt, probe.layout(excerpt).blocks(PROMPTS[0] + LATER_TOKENS));
        let plain = eager_logits(plain, &steps)?;
        if !plain.iter().all(|logits| logits.iter().all(|logit| logit.is_finite())) {
            return Err(ModelError::other("the plain path gives logits that are not finite".into()));
        }
        Ok(Self { probe, excerpt, steps, plain })
    }

    /// Compares `loaded`, which has these paths, with the plain path. With graphs it must also agree with its own eager steps.
    pub(super) fn check(&self, loaded: &mut Loaded, paths: FastPaths) -> Result<(), ModelError> {
        // Only a GPU captures.
        let replays = paths.has(FastPath::Graphs) && self.probe.settings.device.is_cuda();
        let (eager, tolerance) = (replays.then(|| eager_logits(loaded, &self.steps)).transpose()?, self.tolerance(paths));
        for phase in Phase::ALL {
            if phase == Phase::Reloaded {
                (0..loaded.slab.slots()).for_each(|slot| drop(loaded.slab.write(slot, 0)));
            }
            let steps = self.steps.iter().enumerate().filter(|(_, (of, _))| *of == phase);
            let outputs = steps.map(|(index, (_, rows))| Ok((index, loaded.step(rows, phase != Phase::Sampled)?)));
            let outputs = outputs.collect::<Result<Vec<_>, ModelError>>()?;
            self.compare((phase, &outputs), ("the plain path", &self.plain), tolerance)?;
            eager.iter().try_for_each(|eager| self.compare((phase, &outputs), ("the eager step", eager), TOLERANCE_REPLAY))?;
        }
        if let Some(fault) = loaded.decoder.graph_fault() {
            return Err(ModelError::other(fault.to_owned()));
        }
        if !self.samples_alike(loaded)? {
            return Err(ModelError::other("sampled tokens differ from the CPU sampler's".into()));
        }
        sampling::check_options(loaded, &self.steps[0].1[1..], self.excerpt.vocab_size)
    }

    /// Each output comes after the index of its step in `logits`.
    fn compare(
        &self,
        (phase, outputs): (Phase, &[(usize, Output)]),
        (source, logits): (&str, &[Vec<f32>]),
        tolerance: f32,
    ) -> Result<(), ModelError> {
        let errors = outputs.iter().flat_map(|(index, output)| row_errors(output, &logits[*index], self.excerpt.vocab_size));
        let (phase, error) = (phase.name(), typical(self.excerpt, errors.collect()));
        tracing::debug!(phase, source, error, tolerance, "steps compared");
        match error <= tolerance {
            true => Ok(()),
            false => Err(ModelError::other(format!("{phase} differs from {source} by {error:.3}, more than {tolerance}"))),
        }
    }

    /// Whether the device samples from the first step's logits as the CPU does. A draw on the border of two tokens may differ.
    fn samples_alike(&self, loaded: &mut Loaded) -> Result<bool, ModelError> {
        let settings = [(1.0, 0, 1.0), (0.8, 0, 0.7), (1.3, 20, 1.0), (0.9, 50, 0.8)];
        let mut rows = self.steps[0].1[1..=settings.len()].to_vec();
        for (seed, (row, (temperature, top_k, top_p))) in (0..).zip(rows.iter_mut().zip(settings)) {
            row.sample = Some(Sampling { temperature, top_k, top_p, seed, ..sampler::greedy() });
        }
        let (logits, sampled) = (loaded.step(&rows, true)?.logits, loaded.step(&rows, false)?.rows);
        let is_same = |((row, logits), got): &((&StepRow, &[f32]), RowSample)| {
            let want = row.sample.as_ref().and_then(|sampling| sampler::draw(logits, sampling, row.sample_position()));
            matches!((got, want), (RowSample::Sampled(Some(got)), Some(want)) if got.token == want.token)
        };
        Ok(rows.iter().zip(logits.chunks(self.excerpt.vocab_size)).zip(sampled).filter(is_same).count() + 1 >= rows.len())
    }

    fn tolerance(&self, paths: FastPaths) -> f32 {
        let is_quantized = |weight: &&Weight| self.probe.checkpoint.quantized_weight_bytes(weight).is_some();
        match self.probe.settings.dtype {
            _ if paths.has(FastPath::PackedMatmul) && self.excerpt.weights().iter().any(is_quantized) => TOLERANCE_QUANTIZED,
            Dtype::F32 => TOLERANCE_F32,
            _ => TOLERANCE_BF16,
        }
    }
}

/// The largest error. With experts the median, because rounding sends some tokens to another expert.
pub(super) fn typical(spec: &ModelSpec, mut errors: Vec<f32>) -> f32 {
    errors.sort_by(f32::total_cmp);
    let largest = errors[errors.len() - 1];
    let has_experts = spec.layers.iter().any(|layer| matches!(layer.mlp, Mlp::Moe(_)));
    if has_experts && largest.is_finite() { errors[(errors.len() - 1) / 2] } else { largest }
}

fn eager_logits(loaded: &mut Loaded, steps: &[(Phase, Vec<StepRow>)]) -> Result<Vec<Vec<f32>>, ModelError> {
    let logits = |(_, rows): &(Phase, Vec<StepRow>)| {
        loaded.decoder.set_graph_mode(GraphMode::Eager);
        Ok(loaded.step(rows, true)?.logits)
    };
    steps.iter().map(logits).collect()
}

/// Each sequence has `blocks` blocks.
fn steps(spec: &ModelSpec, blocks: usize) -> Vec<(Phase, Vec<StepRow>)> {
    let mut done = [0; PROMPTS.len()];
    let mut step = |phase| {
        let row = |(sequence, done): (usize, &mut usize)| {
            let new = match phase {
                Phase::Prefill => PROMPTS[sequence].min(spec.max_positions.saturating_sub(LATER_TOKENS)).max(1),
                Phase::Mixed if CHUNKED.contains(&sequence) => CHUNK,
                _ => 1,
            };
            let token = |position: usize| (mix(((sequence << 16) + position) as u64) % spec.vocab_size as u64) as TokenId;
            let (start, tokens): (_, Vec<_>) = (*done, (*done..*done + new).map(token).collect());
            *done += new;
            greedy_row(&tokens, start, (sequence * blocks..(sequence + 1) * blocks).rev())
        };
        (phase, done.iter_mut().enumerate().map(row).collect())
    };
    let repeats = |phase| if matches!(phase, Phase::Prefill | Phase::Mixed) { 1 } else { DECODES };
    Phase::ALL.into_iter().flat_map(|phase| std::iter::repeat_n(phase, repeats(phase))).map(&mut step).collect()
}

/// How far each row is from the plain path's logits; infinite for what is missing or not a number.
pub(super) fn row_errors(output: &Output, plain: &[f32], vocab: usize) -> Vec<f32> {
    let mut logits = output.logits.chunks(vocab);
    let error = |(index, want): (usize, &[f32])| match output.rows.get(index) {
        Some(RowSample::Logits) => logits.next().map(|got| relative_error(got, want)),
        Some(RowSample::Sampled(Some(got))) => {
            let (best, logit) = (sampler::draw(want, &sampler::greedy(), 0)?, want.get(got.token as usize)?);
            let behind = want[best.token as usize] - logit;
            let size = (want.iter().map(|logit| logit * logit).sum::<f32>() / vocab as f32).sqrt();
            let error = behind.max((got.logprob - (best.logprob - behind)).abs());
            got.logprob.is_finite().then(|| error / (OUTLIER * size).max(1.0))
        }
        _ => None,
    };
    plain.chunks(vocab).enumerate().map(error).map(|error| error.filter(|error| !error.is_nan()).unwrap_or(f32::INFINITY)).collect()
}

/// The length of the difference, relative to that of `want`.
pub(crate) fn relative_error(got: &[f32], want: &[f32]) -> f32 {
    let (error, size) =
        got.iter().zip(want).fold((0.0f32, 0.0f32), |(error, size), (a, b)| (error + (a - b).powi(2), size + b * b));
    (error / f32::max(size, f32::MIN_POSITIVE)).sqrt()
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::sampler::Draw;

    #[test]
    fn what_is_missing_or_not_a_number_is_infinitely_wrong() {
        let plain = [1.0, 9.0, 2.0];
        let best = sampler::draw(&plain, &sampler::greedy(), 0).unwrap();
        let sampled = |draw| row_errors(&Output { rows: vec![RowSample::Sampled(draw)], ..Output::default() }, &plain, 3)[0];
        assert_eq!(sampled(Some(best)), 0.0);
        assert!(sampled(Some(Draw { token: 2, ..best })) > TOLERANCE_QUANTIZED);
        for wrong in [None, Some(Draw { token: 3, ..best }), Some(Draw { logprob: f32::NAN, ..best })] {
            assert_eq!(sampled(wrong), f32::INFINITY, "{wrong:?}");
        }
        for wrong in [Output::default(), Output::of_logits(1, vec![1.0, f32::NAN, 2.0])] {
            assert_eq!(row_errors(&wrong, &plain, 3), [f32::INFINITY]);
        }
    }
}
