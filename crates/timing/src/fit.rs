//! Fits a device's coefficients to measured steps.
//!
//! Levenberg-Marquardt on the coefficients' logarithms minimises the relative error. Each coefficient is also drawn towards its
//! starting value, so one that the measurements say nothing about stays where it was.

use crate::{Coefficients, Device, Shape, Work};

const ROUNDS: usize = 60;
/// Beyond this relative error a sample counts less, so that a stalled step does not bend the fit.
const OUTLIER: f64 = 0.2;
/// Step of the numerical derivative.
const NUDGE: f64 = 1e-5;
/// A coefficient's logarithm stays within this.
const LOG_MAX: f64 = 15.0;

/// What a measurement covers.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Part {
    /// A whole step.
    Step,
    /// All but attention and the LM head.
    Dense,
    /// Attention.
    Attention,
    /// The LM head and sampling.
    Head,
    /// The routed experts of one layer.
    Experts,
    /// The collectives of one layer between data-parallel ranks.
    Exchange,
    /// The MLA or sparse attention of one layer, with its projections.
    LatentAttention,
}

impl Part {
    const fn is_of_one_layer(self) -> bool {
        matches!(self, Self::Experts | Self::Exchange | Self::LatentAttention)
    }
}

/// One measurement.
#[derive(Clone, Debug)]
pub struct Sample {
    /// Of which model, on how many ranks.
    pub shape: Shape,
    /// What was computed.
    pub work: Work,
    /// What was timed.
    pub part: Part,
    /// How long it took; positive.
    pub us: f64,
}

impl Sample {
    /// A measurement of `part` that took `us`.
    #[must_use]
    pub const fn new(shape: Shape, work: Work, part: Part, us: f64) -> Self {
        Self { shape, work, part, us }
    }

    /// How long `device` takes for the part that was timed.
    #[must_use]
    pub fn predicted_us(&self, device: &Device) -> f64 {
        self.shape.part_us(device, &self.work, self.part)
    }

    /// Predicted over measured time of the whole step, whose other parts take `rest_us`.
    fn ratio(&self, device: &Device, rest_us: f64) -> f64 {
        (self.predicted_us(device) + rest_us) / (self.us + rest_us)
    }

    fn rest_us(&self, device: &Device) -> f64 {
        if self.part.is_of_one_layer() {
            return 0.0;
        }
        self.shape.step_us(device, &self.work) - self.predicted_us(device)
    }
}

/// Absolute errors, as shares of the measured time: that of the step, or of a part of one layer.
#[derive(Clone, Copy, Debug, PartialEq)]
pub struct Errors {
    /// Their mean.
    pub mean: f64,
    /// The largest.
    pub max: f64,
}

/// How far a device's predictions are from `samples`.
#[must_use]
pub fn errors(device: &Device, samples: &[Sample]) -> Errors {
    let each = || samples.iter().map(|sample| (sample.ratio(device, sample.rest_us(device)) - 1.0).abs());
    Errors { mean: each().sum::<f64>() / samples.len().max(1) as f64, max: each().fold(0.0, f64::max) }
}

/// `start` with the coefficients that explain `samples` best, to four digits. O(samples).
#[must_use]
pub fn fit(start: &Device, samples: &[Sample]) -> Device {
    let mut device = start.clone();
    // Parts of one layer must not change how dense models are timed.
    let fixed = if samples.iter().all(|sample| sample.part.is_of_one_layer()) { Coefficients::DENSE } else { 0 };
    let prior: Vec<_> =
        device.coefficients.each().into_iter().skip(fixed).map(|(_, firmness, value)| (firmness, value.ln())).collect();
    let problem = Problem { start, samples, rests_us: samples.iter().map(|sample| sample.rest_us(start)).collect(), fixed, prior };
    let mut logs: Vec<f64> = problem.prior.iter().map(|(_, log)| *log).collect();
    let (mut residuals, mut damping) = (problem.residuals(&logs), 0.1);
    for _ in 0..ROUNDS {
        let tried = problem.step(&logs, &residuals, damping);
        let its_residuals = problem.residuals(&tried);
        if dot(&its_residuals, &its_residuals) < dot(&residuals, &residuals) {
            (logs, residuals, damping) = (tried, its_residuals, damping / 3.0);
        } else {
            damping *= 5.0;
        }
    }
    for ((_, _, value), log) in device.coefficients.each().into_iter().skip(fixed).zip(logs) {
        *value = format!("{:.3e}", log.exp()).parse().unwrap_or(*value);
    }
    device
}

struct Problem<'a> {
    start: &'a Device,
    samples: &'a [Sample],
    rests_us: Vec<f64>,
    /// The leading coefficients that keep their values.
    fixed: usize,
    /// Each other coefficient's firmness and starting logarithm.
    prior: Vec<(f64, f64)>,
}

impl Problem<'_> {
    fn residuals(&self, logs: &[f64]) -> Vec<f64> {
        let mut device = self.start.clone();
        device.coefficients.each().into_iter().skip(self.fixed).zip(logs).for_each(|((_, _, value), log)| *value = log.exp());
        let measured = self.samples.iter().zip(&self.rests_us).map(|(sample, rest_us)| huber(sample.ratio(&device, *rest_us).ln()));
        measured.chain(self.prior.iter().zip(logs).map(|((firmness, start), log)| firmness * (log - start))).collect()
    }

    fn step(&self, logs: &[f64], residuals: &[f64], damping: f64) -> Vec<f64> {
        let derivative = |at: usize| {
            let mut nudged = logs.to_vec();
            nudged[at] += NUDGE;
            self.residuals(&nudged).iter().zip(residuals).map(|(after, before)| (after - before) / NUDGE).collect::<Vec<_>>()
        };
        let columns: Vec<_> = (0..logs.len()).map(derivative).collect();
        let equation = |(at, column): (usize, &Vec<f64>)| {
            let mut row: Vec<f64> = columns.iter().map(|other| dot(column, other)).chain([-dot(column, residuals)]).collect();
            row[at] += damping;
            row
        };
        let change = solve(columns.iter().enumerate().map(equation).collect());
        logs.iter().zip(change).map(|(log, change)| (log + change.clamp(-1.0, 1.0)).clamp(-LOG_MAX, LOG_MAX)).collect()
    }
}

/// A residual whose square is the Huber loss.
fn huber(error: f64) -> f64 {
    if error.abs() <= OUTLIER { error } else { (OUTLIER * (2.0 * error.abs() - OUTLIER)).sqrt().copysign(error) }
}

fn dot(a: &[f64], b: &[f64]) -> f64 {
    a.iter().zip(b).map(|(a, b)| a * b).sum()
}

/// Gauss-Jordan elimination of an augmented matrix. It is positive definite, so no pivoting is needed.
fn solve(mut rows: Vec<Vec<f64>>) -> Vec<f64> {
    for at in 0..rows.len() {
        let pivot = rows[at].clone();
        for (_, row) in rows.iter_mut().enumerate().filter(|(other, _)| *other != at) {
            let factor = row[at] / pivot[at];
            row.iter_mut().zip(&pivot).for_each(|(value, pivot)| *value -= factor * pivot);
        }
    }
    rows.iter().enumerate().map(|(at, row)| row[rows.len()] / row[at]).collect()
}

#[cfg(test)]
mod tests {
    use millrace_types::layout::KvDtype;

    use super::*;
    use crate::Model;

    #[test]
    fn a_fit_finds_a_slower_engine_despite_an_outlier_and_keeps_what_was_not_measured() {
        let (start, shape) = (Device::open("h100").unwrap(), Shape::new(&Model::open("llama-8b", KvDtype::Bf16, 16).unwrap(), 1));
        let mut truth = start.clone();
        (truth.coefficients.layer_us, truth.coefficients.matmul_flops, truth.coefficients.kv_bandwidth) = (150.0, 0.5, 0.6);
        let measure = |size: u32, context: u32, prefills: bool| {
            let mut work = Work::default();
            match prefills {
                true => work.prefill(&shape, context.into(), f64::from(16 * size), true),
                false => work.decode(&shape, context.into(), size.into()),
            }
            Sample::new(shape.clone(), work, Part::Step, shape.step_us(&truth, &work))
        };
        let grid = [1, 4, 16, 64, 256].into_iter().flat_map(|size| [128, 1024, 4096, 16_384].map(|context| (size, context)));
        let clean: Vec<_> = grid.flat_map(|(size, context)| [true, false].map(|kind| measure(size, context, kind))).collect();
        let mut samples = clean.clone();
        samples[7].us *= 20.0;
        let fitted = fit(&start, &samples);
        assert!(errors(&start, &clean).mean > 0.25 && errors(&fitted, &clean).mean < 0.03, "{:?}", errors(&fitted, &clean));
        assert_eq!(fitted.coefficients.all_reduce_us, start.coefficients.all_reduce_us);
    }
}
