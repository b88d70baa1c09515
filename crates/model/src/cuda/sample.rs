//! Samples a step's rows where their logits are, after the edits of their logits processors. Only tokens and log probabilities come
//! back, and the logits of the rows that need them on the host. The kernels are `sample.cu` and `logits.cu` in `kernels/cuda`; without a
//! GPU, the CPU sampler stands in for them.

use millrace_kernels::cuda::{EditRow, EditedRows, Gpu, Ops, SampleRow, Staging};
use millrace_types::message::{Logprobs, TOP_LOGPROBS_MAX};
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::{Row, Sample};
use crate::sampler::{self, Draw, Output, RowSample};
use crate::sampling::edits::{Edited, Edits};
use crate::tensors::{self, on_device};

/// Which rows of a step are sampled on the device, and how.
pub(super) struct SamplePlan<'a> {
    /// Of the rows that sample.
    rows: Vec<Sample<'a>>,
    /// [`SampleRow::words`] of those that need only a token, if there are any.
    parameters: Option<Tensor>,
}

/// What the device is computing.
pub(super) struct Launched {
    /// `[rows that sample, vocab]` in f32.
    logits: Tensor,
    /// `None` if no kernel was launched.
    pub(super) results: Option<Results>,
}

/// What the kernels give, for one download.
pub(super) struct Results {
    /// In i32: each sampled row's token and the bits of its log probability, then `stride` words for each row with edits.
    pub(super) words: Tensor,
    sampled: usize,
    stride: usize,
    /// For each row with edits: its index among the sampled, and [`Edits::top`].
    edited: Vec<(usize, Option<u8>)>,
}

/// Page-locked buffers that take turns, so that the host does not wait for an upload. At most two steps are on the device.
#[derive(Default)]
pub(super) struct EditUploads([Option<Staging>; 3]);

impl EditUploads {
    /// Starts the upload of `words`, if there are any.
    pub(super) fn upload(&mut self, words: &[u32], gpu: &Gpu, device: Device) -> Result<Option<Tensor>, ModelError> {
        if words.is_empty() {
            return Ok(None);
        }
        self.0.rotate_left(1);
        let kept = self.0[0].take().and_then(|mut host| (host.numbers().len() >= words.len()).then_some(host));
        let host = self.0[0].insert(kept.map_or_else(|| gpu.staging((2 * words.len()).next_power_of_two()), Ok)?);
        host.numbers()[..words.len()].copy_from_slice(bytemuck::cast_slice(words));
        let to = Tensor::f_empty([words.len() as i64], (Kind::Int, device))?;
        gpu.upload_staged(host, words.len(), on_device(&to))?;
        Ok(Some(to))
    }
}

impl Results {
    /// The most words of a row.
    pub(super) const ROW_WORDS_MAX: usize = 2 + EditRow::RESULT_WORDS + 2 * TOP_LOGPROBS_MAX as usize;

    /// `[sampled rows]`, on the device.
    pub(super) fn tokens(&self) -> Result<Tensor, ModelError> {
        Ok(self.words.f_slice(0, 0, 2 * self.sampled as i64, 2)?)
    }

    /// `words` begin with a copy of [`Self::words`].
    pub(super) fn read(&self, words: &[u32]) -> (Vec<Option<Draw>>, Vec<Edited>) {
        let (pairs, rest) = words.split_at(2 * self.sampled);
        let draws: Vec<_> = pairs.as_chunks().0.iter().copied().map(draw_of).collect();
        let edited = |(&(sampled, top), own): (&(usize, Option<u8>), &[u32])| {
            let scores = |top: u8| {
                let pairs = own[EditRow::RESULT_WORDS..].as_chunks().0[..top.into()].iter().copied();
                Logprobs::new(
                    f32::from_bits(own[1]),
                    own[2],
                    pairs.filter_map(draw_of).map(|draw| (draw.token, draw.logprob)).collect(),
                )
            };
            Edited { allows_none: own[0] != 0, logprobs: draws[sampled].and(top).map(scores) }
        };
        let edited = self.edited.iter().zip(rest.chunks(self.stride)).map(edited).collect();
        (draws, edited)
    }
}

impl<'a> SamplePlan<'a> {
    /// An upload waits for the device, so this is made before the first layer is launched.
    pub(super) fn new(rows: &[Row<'a>], device: Device) -> Result<Self, ModelError> {
        let words = Self::words(rows);
        let upload = |len| tensors::from_bytes(bytemuck::cast_slice(&words), &[len], Kind::Int, device);
        Self::over(rows, upload)
    }

    /// For a device that has the [`Self::words`] of `rows` at the start of `words`.
    pub(super) fn uploaded(rows: &[Row<'a>], words: &Tensor) -> Result<Self, ModelError> {
        Self::over(rows, |len| Ok(words.f_narrow(0, 0, len)?))
    }

    /// `words` gives so many of them on the device.
    fn over(rows: &[Row<'a>], words: impl FnOnce(i64) -> Result<Tensor, ModelError>) -> Result<Self, ModelError> {
        let rows: Vec<Sample> = rows.iter().filter_map(|row| row.sample).collect();
        let len = rows.iter().filter(|row| !on_host(row)).count() * SampleRow::WORDS;
        Ok(Self { rows, parameters: (len > 0).then(|| words(len as i64)).transpose()? })
    }

    /// The [`Self::words`] on the device, if there are any.
    pub(super) const fn parameters(&self) -> Option<&Tensor> {
        self.parameters.as_ref()
    }

    /// What the kernel reads of the rows that need only a token.
    pub(super) fn words(rows: &[Row]) -> Vec<[u32; SampleRow::WORDS]> {
        let words = |(index, row): (u32, Sample)| {
            let Sample::Token { sampling, position, .. } = row else { return None };
            let mut sample = SampleRow::greedy(index, sampling.seed, position);
            (sample.temperature, sample.top_k, sample.top_p) = (sampling.temperature, sampling.top_k, sampling.top_p);
            Some(sample.words())
        };
        (0..).zip(rows.iter().filter_map(|row| row.sample)).filter_map(words).collect()
    }

    /// Each row with edits: its index in the logits, and among the sampled.
    fn edited(&self) -> impl Iterator<Item = (u32, u32, &'a Edits)> {
        let sampled = (0..).zip(&self.rows).filter(|(_, row)| !on_host(row)).zip(0..);
        sampled.filter_map(
            |((row, sample), sampled)| if let Sample::Token { edits, .. } = *sample { Some((row, sampled, edits?)) } else { None },
        )
    }

    /// What the kernels read of those rows.
    pub(super) fn edit_words(&self) -> Vec<u32> {
        EditRow::pack(&Vec::from_iter(self.edited().map(|(row, sampled, edits)| edits.for_kernels(row, sampled))))
    }

    /// Does not wait for the device. `edits` are the [`Self::edit_words`] there, and the step's input tokens if a row awaits its own.
    pub(super) fn launch(
        &self,
        logits: Tensor,
        edits: Option<(&Tensor, Option<&Tensor>)>,
        ops: Option<&Ops>,
    ) -> Result<Launched, ModelError> {
        let (Some(ops), Some(parameters)) = (ops, &self.parameters) else { return Ok(Launched { logits, results: None }) };
        let (sampled, vocab) = (parameters.numel() / SampleRow::WORDS, logits.size()[1] as usize);
        let edited = Vec::from_iter(self.edited().map(|(_, sampled, edits)| (sampled as usize, edits.top)));
        let top = edited.iter().filter_map(|(_, top)| *top).max();
        let stride = EditRow::RESULT_WORDS + 2 * usize::from(top.unwrap_or(0));
        let words = Tensor::f_empty([(2 * sampled + edited.len() * stride) as i64], (Kind::Int, logits.device()))?;
        let mut scored = None;
        if let Some((edits, ids)) = edits {
            assert!(ids.is_some() || self.edited().all(|(.., edits)| !edits.awaits_token), "only a launched step awaits tokens");
            let results = on_device(&words.f_slice(0, 2 * sampled as i64, None, 1)?);
            let rows = EditedRows::new(on_device(edits), results, [edited.len(), vocab, stride]);
            scored = top.map(|_| crate::cuda::graphs::copied(&logits)).transpose()?.map(|raw| (raw, rows));
            ops.edit_logits(on_device(&logits), &rows, ids.map(on_device).unwrap_or_default())?;
        }
        ops.sample((on_device(&logits), vocab), (on_device(parameters), sampled), on_device(&words))?;
        scored.iter().try_for_each(|(raw, rows)| ops.top_logprobs(on_device(raw), rows, on_device(&words)))?;
        Ok(Launched { logits, results: Some(Results { words, sampled, stride, edited }) })
    }

    /// Waits for the device.
    pub(super) fn finish(&self, launched: &Launched, ops: Option<&Ops>) -> Result<Output, ModelError> {
        let (draws, edited) = match ops.zip(launched.results.as_ref()) {
            Some((ops, results)) => {
                let mut words = vec![0u32; results.words.numel()];
                ops.download(on_device(&results.words), &mut words)?;
                results.read(&words)
            }
            None => self.sample_on_cpu(&launched.logits)?,
        };
        let mut draws = draws.into_iter();
        let output = |row: &Sample| if on_host(row) { RowSample::Logits } else { RowSample::Sampled(draws.next().flatten()) };
        Ok(Output { rows: self.rows.iter().map(output).collect(), logits: self.download_logits(&launched.logits, ops)?, edited })
    }

    fn sample_on_cpu(&self, logits: &Tensor) -> Result<(Vec<Option<Draw>>, Vec<Edited>), ModelError> {
        let (mut draws, mut edited) = (Vec::new(), Vec::new());
        for (index, row) in (0..).zip(&self.rows) {
            let Sample::Token { sampling, position, edits } = *row else { continue };
            let mut logits = tensors::to_f32(&logits.f_select(0, index)?)?;
            let (draw, own) = edits.map(|edits| edits.sample(&mut logits, sampling, position)).unzip();
            draws.push(draw.unwrap_or_else(|| sampler::draw(&logits, sampling, position)));
            edited.extend(own);
        }
        Ok((draws, edited))
    }

    /// Copies each run of rows that the host needs straight to its place.
    fn download_logits(&self, logits: &Tensor, ops: Option<&Ops>) -> Result<Vec<f32>, ModelError> {
        let vocab = logits.size()[1] as usize;
        let mut all = vec![0.0; self.rows.iter().filter(|row| on_host(row)).count() * vocab];
        let (mut first, mut filled) = (0, 0);
        for run in self.rows.chunk_by(|a, b| on_host(a) == on_host(b)) {
            if on_host(&run[0]) {
                let (from, count) = (logits.f_narrow(0, first, run.len() as i64)?, run.len() * vocab);
                let to = &mut all[filled..][..count];
                match ops {
                    Some(ops) => ops.download(on_device(&from), to)?,
                    None => from.f_copy_data(to, count)?,
                }
                filled += count;
            }
            first += run.len() as i64;
        }
        Ok(all)
    }
}

fn on_host(row: &Sample) -> bool {
    !matches!(row, Sample::Token { .. })
}

/// What the kernel gives for a row.
fn draw_of([token, logprob]: [u32; 2]) -> Option<Draw> {
    (token != u32::MAX).then(|| Draw { token, logprob: f32::from_bits(logprob) })
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::{StepInput, StepRow};
    use millrace_types::ids::AttemptId;
    use millrace_types::sampling::{Sampling, mix};

    use super::*;
    use crate::cuda::mocks;

    /// Temperature, top-k and top-p.
    const SETTINGS: [(f32, u32, f32); 12] = [
        (0.0, 0, 1.0),
        (1.0, 0, 1.0),
        (0.7, 0, 0.9),
        (2.0, 0, 0.1),
        (1.0, 0, 0.0),
        (1e-40, 0, 1.0),
        (1.0, 1, 1.0),
        (1.5, 40, 1.0),
        (0.8, 4, 0.5),
        (3.0, 700, 0.95),
        (1.0, 20, 0.0),
        (1.0, u32::MAX, 0.8),
    ];

    /// One row for each setting, `rounds` times, each with a seed and position of its own.
    fn step(rounds: usize) -> StepInput {
        let row = |(index, &(temperature, top_k, top_p)): (u32, &(f32, u32, f32))| {
            let sample = Some(Sampling { temperature, top_k, top_p, seed: mix(index.into()), ..sampler::greedy() });
            StepRow { sample, ..StepRow::new(AttemptId::default(), vec![1], index, Vec::new()) }
        };
        StepInput::new((0..).zip(SETTINGS.iter().cycle().take(rounds * SETTINGS.len())).map(row).collect())
    }

    fn sample(step: &StepInput, logits: &Tensor, needs_logits: &dyn Fn(&StepRow) -> bool, ops: Option<&Ops>) -> Output {
        let rows: Vec<Row> = step.rows.iter().map(|row| Row::new(row, needs_logits(row))).collect();
        let plan = SamplePlan::new(&rows, Device::Cpu).unwrap();
        plan.finish(&plan.launch(logits.to_kind(Kind::Float).contiguous(), None, ops).unwrap(), ops).unwrap()
    }

    /// The kernel's draws, after comparing them with the CPU sampler's.
    fn compared(step: &StepInput, logits: &Tensor) -> Vec<Option<Draw>> {
        let got = sample(step, logits, &|_| false, Some(&mocks::ops()));
        assert!(got.logits.is_empty() && got.rows.len() == step.rows.len());
        let compare = |(index, (row, got)): (i64, (&StepRow, RowSample))| {
            let RowSample::Sampled(got) = got else { panic!("row {index} was not sampled") };
            let how = row.sample.as_ref().unwrap();
            let want = sampler::draw(&tensors::to_f32(&logits.get(index)).unwrap(), how, row.end());
            assert_eq!(got.map(|draw| draw.token), want.map(|draw| draw.token), "{how:?} of {:?}", logits.size());
            assert!(got.zip(want).is_none_or(|(got, want)| (got.logprob - want.logprob).abs() < 1e-4), "{got:?} {want:?}");
            got
        };
        (0..).zip(step.rows.iter().zip(got.rows)).map(compare).collect()
    }

    #[test]
    fn the_kernel_picks_the_cpu_samplers_tokens() {
        // Rounded to bf16, as a model's are, so many logits tie.
        for (vocab, rounds) in [(1, 1), (5, 3), (1031, 6), (50_257, 2)] {
            let step = step(rounds);
            let logits = mocks::noise(&[step.rows.len() as i64, vocab], 3).pow_tensor_scalar(3) * 12.0;
            assert!(compared(&step, &logits).iter().all(Option::is_some));
        }
    }

    #[test]
    fn the_kernel_breaks_ties_and_skips_masked_tokens_as_the_cpu_sampler_does() {
        let step = step(2);
        let rows = |logits: Vec<f32>| Tensor::from_slice(&logits).repeat([step.rows.len() as i64, 1]);
        compared(&step, &rows(vec![-3.0; 900]));
        compared(&step, &rows((0..900).map(|i| [-1.0, -0.0, 0.0][i % 3]).collect()));
        let masked = compared(&step, &rows((0..900).map(|i| if i % 400 == 7 { 1.0 } else { f32::NEG_INFINITY }).collect()));
        assert!(masked.iter().all(|draw| draw.unwrap().token % 400 == 7));
    }

    #[test]
    fn non_finite_logits_fail_only_their_row() {
        let step = step(1);
        let logits = mocks::noise(&[12, 600], 4).to_kind(Kind::Float);
        for (row, token, logit) in [(0, 599, f32::NAN), (2, 0, -f32::NAN), (7, 30, f32::INFINITY)] {
            logits.get(row).narrow(0, token, 1).copy_(&Tensor::from_slice(&[logit]));
        }
        let _ = logits.get(9).fill_(f64::NEG_INFINITY);
        let failed: Vec<usize> =
            (0..).zip(compared(&step, &logits)).filter(|(_, draw)| draw.is_none()).map(|(row, _)| row).collect();
        assert_eq!(failed, [0, 2, 7, 9]);
    }

    #[test]
    fn only_the_rows_that_need_logits_are_downloaded() {
        let (mut step, logits) = (step(1), mocks::noise(&[11, 64], 5));
        step.rows[1].sample = None;
        let want = sample(&step, &logits, &|_| false, None).rows;
        let ops = mocks::ops();
        for ops in [Some(&*ops), None] {
            let got = sample(&step, &logits, &|row| [0, 4, 5, 11].contains(&row.start), ops);
            assert_eq!(got.logits, tensors::to_f32(&logits.index_select(0, &Tensor::from_slice(&[0i64, 3, 4, 10]))).unwrap());
            for (index, rows) in got.rows.iter().zip(&want).enumerate() {
                match rows {
                    (RowSample::Sampled(got), RowSample::Sampled(want)) => assert_eq!(got.unwrap().token, want.unwrap().token),
                    _ => assert!([0, 3, 4, 10].contains(&index)),
                }
            }
            assert_eq!(sample(&step, &logits, &|_| true, ops).logits, tensors::to_f32(&logits).unwrap());
        }
    }
}
