//! Checks the sampling options that run on the device against the CPU backend.

use std::ops::ControlFlow;

use millrace_types::engine::{Engine, SampledToken, StepInput, StepRow};
use millrace_types::ids::{AttemptId, RequestId};

use super::Outcome;
use crate::ModelEngine;
use crate::bench::add_agent_options;

/// `rows` are whole prompts. They are sampled greedily, and then with a temperature and `min_p` of 1, which leaves one choice too.
pub(super) fn check(device: &mut ModelEngine, cpu: &mut ModelEngine, rows: &[StepRow], tolerance: f32) -> Outcome {
    for (attempt, temperature) in [(0, 0.0), (1, 0.8)] {
        let mut rows = rows.to_vec();
        for (request, row) in (0..).zip(&mut rows) {
            row.attempt = AttemptId { request: RequestId(request), attempt };
            row.sample.iter_mut().for_each(|sampling| sampling.temperature = temperature);
            add_agent_options(row, device.vocab(), 1.0);
        }
        let sample = |engine: &mut ModelEngine| engine.execute(StepInput::new(rows.clone()), &mut |_| ControlFlow::Continue(()));
        for (got, want) in sample(device)?.rows.iter().zip(&sample(cpu)?.rows) {
            let alike = got.token.as_ref().zip(want.token.as_ref()).is_some_and(|(got, want)| is_near(got, want, tolerance));
            if !alike {
                return Err(format!("at temperature {temperature}: {got:?}, and on the CPU {want:?}").into());
            }
        }
    }
    Ok(())
}

/// Of two alternatives that are nearly as likely, either may come first.
fn is_near(got: &SampledToken, want: &SampledToken, tolerance: f32) -> bool {
    let logprobs = |token: &SampledToken| {
        let top = token.logprobs.iter().flat_map(|logprobs| &logprobs.top).map(|(_, logprob)| *logprob);
        Vec::from_iter(top.chain([token.logprob]))
    };
    let (own, others) = (logprobs(got), logprobs(want));
    got.id == want.id && own.len() == others.len() && own.iter().zip(others).all(|(own, other)| (own - other).abs() <= tolerance)
}
