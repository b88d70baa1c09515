//! Compares the backend's operations, one at a time, with those of the plain path in f32.
//!
//! Both sides get the same random inputs for each operation, so no error is diluted by the residual stream or inherited from an
//! earlier operation, and the worst row counts. Nothing here knows a fast path: it calls what a forward pass calls.
//!
//! Kernels change with the size of a step, so `large` repeats the operations at the node's largest.
//!
//! `inputs` makes the numbers and the steps, `passes` and `sparse` run what needs the pool, `matmuls` the rest, and `limits` judges.

mod inputs;
mod large;
mod limits;
mod matmuls;
mod passes;
mod sparse;
#[cfg(test)]
mod tests;

use std::collections::BTreeMap;

use millrace_checkpoint::ModelSpec;
use millrace_kernels::cuda::GpuError;
use millrace_types::layout::KvLayout;
use tch::{Device, Kind, Tensor};

use self::inputs::{Noise, Step};
pub(crate) use self::large::LargeSteps;
use self::limits::{Expected, Operation, Rounding};
use super::Cuda;
use crate::ModelError;
use crate::backend::Backend;
use crate::backend::weights::{Layer, Model};
use crate::cuda::weights::SCALED_MM;

/// What each operation gave on one backend, in host memory.
pub(crate) struct Reference {
    scope: Scope,
    results: Vec<Expected>,
}

/// What both sides must have in common.
#[derive(Clone)]
struct Scope {
    /// So many of the first layers are checked.
    layers: usize,
    positions: usize,
    vocab: usize,
    /// What each layer's random queries are multiplied by. The first side derives it from its weights.
    query_gains: BTreeMap<usize, f64>,
    /// Set for the check of these steps, in place of the small ones.
    large: Option<LargeSteps>,
}

/// One side's way through the operations.
struct Run<'a> {
    backend: &'a mut Cuda,
    model: &'a Model<Cuda>,
    scope: Scope,
    noise: Noise,
    side: Side<'a>,
}

enum Side<'a> {
    Recording(Vec<Expected>),
    Comparing(std::slice::Iter<'a, Expected>, Rounding),
}

impl Reference {
    /// The blocks that a pool needs for the check.
    pub(crate) fn blocks(spec: &ModelSpec, layout: KvLayout) -> usize {
        inputs::blocks(spec.max_positions, layout)
    }

    /// Runs all operations of `spec` on the backend that is trusted.
    pub(crate) fn new((backend, model): (&mut Cuda, &Model<Cuda>), spec: &ModelSpec) -> Result<Self, ModelError> {
        let scope = Scope::new(spec.layers.len(), spec.max_positions, spec.vocab_size);
        Self::record(backend, model, scope, |run| run.all())
    }

    /// The same in the largest steps.
    pub(crate) fn of_large(
        (backend, model): (&mut Cuda, &Model<Cuda>),
        spec: &ModelSpec,
        large: LargeSteps,
    ) -> Result<Self, ModelError> {
        let scope = Scope { large: Some(large), ..Scope::new(spec.layers.len(), spec.max_positions, spec.vocab_size) };
        Self::record(backend, model, scope, |run| run.all())
    }

    /// Runs them on another backend, whose model begins with the same layers. The error names the first that fails or differs.
    pub(crate) fn check(&self, (backend, model): (&mut Cuda, &Model<Cuda>)) -> Result<(), ModelError> {
        self.compare(backend, model, |run| run.all())
    }

    fn record(
        backend: &mut Cuda,
        model: &Model<Cuda>,
        scope: Scope,
        operations: impl FnOnce(&mut Run) -> Result<(), ModelError>,
    ) -> Result<Self, ModelError> {
        let mut run = Run { noise: Noise::new(backend.device), backend, model, scope, side: Side::Recording(Vec::new()) };
        run.on_step_stream(operations)?;
        let Side::Recording(results) = run.side else { unreachable!("a run keeps its side") };
        Ok(Self { scope: run.scope, results })
    }

    fn compare(
        &self,
        backend: &mut Cuda,
        model: &Model<Cuda>,
        operations: impl FnOnce(&mut Run) -> Result<(), ModelError>,
    ) -> Result<(), ModelError> {
        let fp8_activations = backend.used(model).matmuls.contains_key(SCALED_MM);
        let rounding = Rounding { kind: backend.attention.kind, fp8_kv: backend.pool.is_fp8(), fp8_activations };
        let side = Side::Comparing(self.results.iter(), rounding);
        Run { noise: Noise::new(backend.device), backend, model, scope: self.scope.clone(), side }.on_step_stream(operations)
    }
}

impl Cuda {
    /// Checks that attention gives the same in the last slots of the pool as in the first. Only the real pool has offsets that may
    /// overflow. It leaves the host's pool alone.
    pub(in crate::cuda) fn check_last_slots(&mut self, model: &Model<Self>) -> Result<(), ModelError> {
        let (scope, steps) =
            (Scope::new(model.layers.len(), self.context_max, 1), Step::of_one_sequence(self.context_max, self.layout));
        let attend = |run: &mut Run, from_end: bool| {
            run.backend.pool.restart(from_end);
            steps.iter().try_for_each(|step| run.attention_pass(step))
        };
        // The last come first, so that an offset which wraps around does not find the same numbers.
        let last = Reference::record(self, model, scope, |run| attend(run, true));
        last.and_then(|last| last.compare(self, model, |run| attend(run, false))).map_err(|error| {
            let (paths, error) =
                (self.used(model).paths.iter().map(ToString::to_string).collect::<Vec<_>>().join(", "), error.summary());
            ModelError::other(format!(
                "the last slots of the device's KV pool failed their check against the first: {error}; use a smaller pool, or \
                 --disable-fast-paths with some of: {paths}"
            ))
        })
    }
}

impl Scope {
    fn new(layers: usize, positions: usize, vocab: usize) -> Self {
        Self { layers, positions, vocab, query_gains: BTreeMap::new(), large: None }
    }
}

impl<'a> Run<'a> {
    fn all(&mut self) -> Result<(), ModelError> {
        if let Some(large) = self.scope.large {
            return self.large(large);
        }
        self.matmuls()?;
        self.backend.pool.restart(true);
        Step::short(self.scope.positions).iter().try_for_each(|step| self.whole_pass(step))?;
        Step::long(self.scope.positions).iter().try_for_each(|step| self.attention_pass(step))
    }

    /// Leaves the pool empty.
    fn on_step_stream(&mut self, operations: impl FnOnce(&mut Run) -> Result<(), ModelError>) -> Result<(), ModelError> {
        let (_no_grad, _stream) = (tch::no_grad_guard(), self.backend.stream.enter()?);
        let result = operations(self);
        self.backend.pool.restart(false);
        result
    }

    fn layers(&self) -> &'a [Layer<Cuda>] {
        &self.model.layers[..self.scope.layers]
    }

    /// Random numbers in the engine's dtype.
    fn activations(&mut self, sides: &[i64]) -> Result<Tensor, ModelError> {
        Ok(self.noise.next(sides)?.f_to_kind(self.backend.attention.kind)?)
    }

    /// Records or compares what an operation gave. Each index before its last side is a row.
    fn take(&mut self, name: &str, operation: Operation, result: Result<Tensor, ModelError>) -> Result<(), ModelError> {
        // The download also waits for the device, so an error of a kernel is laid to its own operation.
        let rows = result.and_then(|result| downloaded(&self.kept(result)?)).map_err(|error| match error {
            ModelError::Gpu(GpuError::Library(_)) => error,
            _ => ModelError::other(format!("{name} failed: {}", error.summary())),
        })?;
        match &mut self.side {
            Side::Recording(results) => Expected::new(name, rows).map(|expected| results.push(expected)),
            Side::Comparing(results, rounding) => {
                results.next().expect("both sides run the same operations").compare(&rows, operation, *rounding)
            }
        }
    }

    /// As [`Self::take`] for an operation that routes the tokens `input` to experts. Rounding may rightly change the choice between
    /// two experts that nearly tie, so the reference drops each token whose result jumps when `input` moves a little either way.
    fn take_routed(
        &mut self,
        (name, operation): (&str, Operation),
        input: &Tensor,
        mut compute: impl FnMut(&mut Cuda, Tensor) -> Result<Tensor, ModelError>,
    ) -> Result<(), ModelError> {
        let shift = self.noise.next(&input.size())?.f_mul(input)?.f_mul_scalar(limits::TIE_SHIFT)?;
        let result = compute(self.backend, crate::cuda::graphs::copied(input)?);
        self.take(name, operation, result)?;
        let Side::Recording(results) = &mut self.side else { return Ok(()) };
        let expected = results.last_mut().expect("it was just recorded");
        for moved in [input.f_add(&shift)?, input.f_sub(&shift)?] {
            expected.drop_jumps(&downloaded(&compute(self.backend, moved)?)?)?;
        }
        Ok(())
    }
}

/// `[rows, width]` in f32.
fn downloaded(result: &Tensor) -> Result<Tensor, ModelError> {
    let width = result.size().pop().unwrap_or(1);
    Ok(result.f_to_device_(Device::Cpu, Kind::Float, false, true)?.f_reshape([-1, width])?)
}
