//! The pace of a mock engine that stands in for a large model on a GPU.

use std::str::FromStr;
use std::time::Duration;

use millrace_types::engine::StepInput;
use millrace_types::layout::KvDtype;

use crate::{Device, Model, Precision, Shape, TimingError, Work};

/// Parsed from `MODEL[,device=h100][,tp=1][,weights=bf16][,prompt-scale=1][,time-scale=1]`.
///
/// With `prompt-scale=K`, each token of a prompt or a context counts as K, so that a test's short prompts stand for long ones.
#[derive(Clone, Debug, PartialEq)]
pub struct MockTiming {
    shape: Shape,
    device: Device,
    prompt_scale: f64,
    time_scale: f64,
}

impl MockTiming {
    /// How long the step takes.
    #[must_use]
    pub fn duration(&self, step: &StepInput) -> Duration {
        let (mut work, scale) = (Work::default(), self.prompt_scale);
        for row in &step.rows {
            let context = scale * f64::from(row.start);
            match row.tokens.len() {
                1 => work.decode(&self.shape, context, 1.0),
                tokens => work.prefill(&self.shape, context, scale * tokens as f64, row.sample.is_some()),
            }
        }
        Duration::from_micros((self.shape.step_us(&self.device, &work) * self.time_scale) as u64)
    }
}

impl FromStr for MockTiming {
    type Err = TimingError;

    fn from_str(text: &str) -> Result<Self, TimingError> {
        let mut parts = text.split(',').map(str::trim);
        let mut model = Model::open(parts.next().unwrap_or_default(), KvDtype::Bf16, 16)?;
        let (mut device, mut tensor, mut prompt_scale, mut time_scale) = ("h100", 1.0, 1.0, 1.0);
        for part in parts {
            let positive = |value: &str| {
                let number = value.parse().ok().filter(|number| (1e-6..=1e6).contains(number));
                number.ok_or_else(|| TimingError(format!("{part:?}: expected a positive number")))
            };
            match part.split_once('=') {
                Some(("device", name)) => device = name,
                Some(("weights", word)) => model.weights = word.parse::<Precision>()?,
                Some(("tp", value)) => tensor = positive(value)?,
                Some(("prompt-scale", value)) => prompt_scale = positive(value)?,
                Some(("time-scale", value)) => time_scale = positive(value)?,
                _ => return Err(TimingError(format!("{part:?}: expected device=, tp=, weights=, prompt-scale= or time-scale="))),
            }
        }
        Ok(Self { shape: Shape::new(&model, tensor as usize), device: Device::open(device)?, prompt_scale, time_scale })
    }
}

#[cfg(test)]
mod tests {
    use millrace_types::engine::StepRow;
    use millrace_types::ids::AttemptId;

    use super::*;

    #[test]
    fn scales_apply_and_unknown_options_are_refused() {
        let us = |text: &str, tokens| {
            let step = StepInput::new(vec![StepRow::new(AttemptId::default(), vec![5; tokens], 0, Vec::new())]);
            text.parse::<MockTiming>().unwrap().duration(&step).as_micros()
        };
        assert_eq!(us("llama-8b,prompt-scale=32", 64), us("llama-8b, device=h100, tp=1", 2048));
        assert_eq!(us("llama-8b,time-scale=2", 1) / 2, us("llama-8b", 1));
        assert!(["llama-8b,gpu=h100", "llama-8b,tp=0"].iter().all(|wrong| wrong.parse::<MockTiming>().is_err()));
    }
}
