//! Runs the same steps with and without the fast paths, and turns off those that change the result.
//!
//! The steps cover prefill, prefill on a cached prefix beside decodes, decode with logits and with sampled tokens, and decode on KV
//! that went through host memory. Their tokens are fixed, so a difference in one step does not change the input of the next.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::{Mlp, Weight};
use millrace_core::engine::StepRow;
use millrace_core::ids::TokenId;
use millrace_core::sampling::{Sampling, mix};
use millrace_kernels::cuda::GpuError;

use super::{Loaded, Probe};
use crate::bench::greedy_row;
use crate::fast_paths::{FastPath, FastPaths};
use crate::sampler::{self, Output, RowSample};
use crate::{Dtype, ModelError};

/// Tokens of the excerpt's vocabulary.
pub(super) const VOCAB: usize = 2048;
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
struct Trial<'a> {
    probe: &'a Probe<'a>,
    excerpt: ModelSpec,
    slots: usize,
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

impl Probe<'_> {
    /// Those of `asked` that agree with the plain path, and the name and fault of each other. Fails if the plain path does.
    pub(super) fn compare(&self, asked: FastPaths) -> Result<(FastPaths, Vec<(String, String)>), ModelError> {
        let plain = FastPath::ALL.into_iter().fold(asked, FastPaths::without);
        if !FastPath::ALL.iter().any(|path| asked.has(*path)) {
            return Ok((asked, Vec::new()));
        }
        let trial = Trial::new(self, plain)?;
        if trial.fault(asked)?.is_none() {
            return Ok((asked, Vec::new()));
        }
        let (mut right, mut failed) = (plain, Vec::new());
        for path in FastPath::ALL.into_iter().filter(|path| asked.has(*path)) {
            let more = right.with(path);
            if more.has(path) {
                match trial.fault(more)? {
                    None => right = more,
                    Some(fault) => failed.push((path.to_string(), fault)),
                }
            }
        }
        // The same paths were wrong a moment ago, so nothing says which of them can be trusted.
        if failed.is_empty() {
            let unsteady = |path: &FastPath| (path.to_string(), "the fast paths together were wrong in one of two runs".to_owned());
            return Ok((plain, FastPath::ALL.iter().filter(|path| asked.has(**path)).map(unsteady).collect()));
        }
        Ok((right, failed))
    }
}

impl<'a> Trial<'a> {
    fn new(probe: &'a Probe<'a>, plain: FastPaths) -> Result<Self, ModelError> {
        let excerpt = probe.spec.excerpt(VOCAB);
        let blocks = probe.layout(&excerpt).blocks(PROMPTS[0] + LATER_TOKENS);
        let (steps, slots) = (steps(&excerpt, blocks), PROMPTS.len() * blocks);
        let mut loaded = probe.load(&excerpt, slots, plain)?;
        let plain = steps.iter().map(|(_, rows)| Ok(loaded.step(rows, true)?.logits)).collect::<Result<Vec<_>, ModelError>>()?;
        if !plain.iter().all(|logits| logits.iter().all(|logit| logit.is_finite())) {
            return Err(tch::TchError::Torch("the plain path gives logits that are not finite".into()).into());
        }
        Ok(Self { probe, excerpt, slots, steps, plain })
    }

    /// What is wrong with `paths`. A missing library is the operator's to install, so that is an error.
    fn fault(&self, paths: FastPaths) -> Result<Option<String>, ModelError> {
        match self.probe.load(&self.excerpt, self.slots, paths).and_then(|mut loaded| self.difference(&mut loaded, paths)) {
            Err(error @ ModelError::Gpu(GpuError::Library(_))) => Err(error),
            Err(error) => Ok(Some(error.to_string().lines().next().unwrap_or_default().chars().take(300).collect())),
            difference => difference,
        }
    }

    fn difference(&self, loaded: &mut Loaded, paths: FastPaths) -> Result<Option<String>, ModelError> {
        let (vocab, tolerance) = (self.excerpt.vocab_size, self.tolerance(paths));
        for phase in Phase::ALL {
            if phase == Phase::Reloaded {
                (0..self.slots).for_each(|slot| drop(loaded.slab.write(slot, 0)));
            }
            let mut errors = Vec::new();
            for ((_, rows), plain) in self.steps.iter().zip(&self.plain).filter(|((of, _), _)| *of == phase) {
                errors.extend(row_errors(&loaded.step(rows, phase != Phase::Sampled)?, plain, vocab));
            }
            let error = self.typical(errors);
            tracing::debug!(phase = phase.name(), error, tolerance, "fast paths compared");
            if error > tolerance {
                return Ok(Some(format!("{} differs from the plain path by {error:.3}, more than {tolerance}", phase.name())));
            }
        }
        if let Some(fault) = loaded.decoder.graph_fault() {
            return Ok(Some(fault.to_owned()));
        }
        Ok((!self.samples_alike(loaded)?).then(|| "sampled tokens differ from the CPU sampler's".to_owned()))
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

    /// The largest error. With experts the median, because rounding sends some tokens to another expert.
    fn typical(&self, mut errors: Vec<f32>) -> f32 {
        errors.sort_by(f32::total_cmp);
        let largest = errors[errors.len() - 1];
        let has_experts = self.excerpt.layers.iter().any(|layer| matches!(layer.mlp, Mlp::Moe(_)));
        if has_experts && largest.is_finite() { errors[(errors.len() - 1) / 2] } else { largest }
    }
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
fn row_errors(output: &Output, plain: &[f32], vocab: usize) -> Vec<f32> {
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
        let sampled = |draw| row_errors(&Output { rows: vec![RowSample::Sampled(draw)], logits: Vec::new() }, &plain, 3)[0];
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
