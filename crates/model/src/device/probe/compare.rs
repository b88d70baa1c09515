//! Turns the fast paths on one by one, and leaves off each that fails a check: of single operations against f32 ([`Reference`]), or of
//! whole steps against the plain path (`steps`).
//!
//! An illegal address ends all use of the device. Trying one path at a time tells which one caused it.
//!
//! Steps of the node's largest size take longer and need the memory of its real paths. So they run once, on the paths that have passed.
//! Only if they fail is each path tried on them. A failure that no path then repeats is kept, because that is how a race looks.

use millrace_checkpoint::ModelSpec;
use millrace_checkpoint::spec::Layer;
use millrace_kernels::cuda::GpuError;

use super::steps::Trial;
use super::{Loaded, Probe, VOCAB};
use crate::cuda::{LargeSteps, Reference, check_copies};
use crate::fast_paths::{FastPath, FastPaths};
use crate::forward::Forward;
use crate::startup::{self, Phase};
use crate::{Compute, ModelError, Settings};
use millrace_checkpoint::spec::GpuStep;
use millrace_types::layout::Dtype;

/// What the check has found.
pub(super) struct Verdict {
    /// Those that were asked for and did not fail.
    pub(super) paths: FastPaths,
    /// The names of those among them that the excerpt takes.
    pub(super) used: Vec<String>,
    /// The name of each other, and its fault.
    pub(super) failed: Vec<(String, String)>,
    /// See [`super::Probed::unrepeated`].
    pub(super) unrepeated: Option<String>,
}

impl Verdict {
    pub(super) fn unchecked(paths: FastPaths) -> Self {
        Self { paths, used: Vec::new(), failed: Vec::new(), unrepeated: None }
    }
}

impl Probe<'_> {
    /// Fails if the device is lost, a library is missing, or only the plain path is left and that is wrong too.
    pub(super) fn compare(&self, asked: FastPaths, steps: GpuStep) -> Result<Verdict, ModelError> {
        startup::enter(Phase::Check);
        let (excerpt, plain) = (self.excerpt(), asked.plain());
        let reference = self.reference(&excerpt, plain)?;
        let trial = Trial::new(self, &excerpt, &mut self.load_to_check(&excerpt, plain)?)?;
        let mut verdict = self.each_path(
            asked,
            |paths| self.load_to_check(&excerpt, paths),
            |loaded, paths| {
                reference.check(loaded.decoder.parts())?;
                trial.check(loaded, paths)?;
                if paths == plain.with(FastPath::Kernels) {
                    check_copies(self.spec, self.whole_layout(), self.settings, paths)?;
                }
                Ok(())
            },
        )?;
        if verdict.used.is_empty() {
            let checked = reference.check(self.load_to_check(&excerpt, plain)?.decoder.parts());
            checked.map_err(|error| ModelError::other(format!("without any fast path, {}", error.summary())))?;
            return Ok(verdict);
        }
        match self.compare_large(&excerpt, verdict.paths, steps) {
            Ok(None) => {}
            Ok(Some(large)) => verdict = Verdict { failed: [verdict.failed, large.failed].concat(), ..large },
            // The warm-up says so if the node's own steps do not fit either.
            Err(error) if is_out_of_memory(&error) => tracing::warn!(%error, "the largest steps could not be checked"),
            Err(error) => return Err(error),
        }
        startup::kernels_are_loaded();
        Ok(verdict)
    }

    /// `None` if all of `paths` are right in the largest steps.
    fn compare_large(&self, excerpt: &ModelSpec, paths: FastPaths, steps: GpuStep) -> Result<Option<Verdict>, ModelError> {
        let large = LargeSteps::new(steps, excerpt, self.layout(excerpt));
        let (exact, spec) = self.exact(excerpt);
        let load = |probe: &Self, spec: &ModelSpec, paths| probe.load(spec, large.blocks(probe.layout(spec)), paths);
        let reference = Reference::of_large(load(&exact, &spec, paths.plain())?.decoder.parts(), &spec, large)?;
        let check = |loaded: &mut Loaded, _| reference.check(loaded.decoder.parts());
        let Err(error) = check(&mut load(self, excerpt, paths)?, paths) else { return Ok(None) };
        if is_out_of_memory(&error) {
            return Err(error);
        }
        if super::is_lost(self.settings.device, paths) {
            let used = Vec::from_iter(FastPaths::each().filter(|path| paths.has(*path)).map(|path| path.to_string())).join(", ");
            return Err(ModelError::other(format!(
                "a large step made the GPU unusable for this process ({}); start again with --disable-fast-paths and some of: {used}",
                error.summary()
            )));
        }
        tracing::warn!(error = error.summary(), "a large step failed its check; trying each fast path on it");
        let mut verdict = self.each_path(paths, |paths| load(self, excerpt, paths), check)?;
        verdict.unrepeated = verdict.failed.is_empty().then(|| error.summary());
        Ok(Some(verdict))
    }

    /// Checks each path of `asked` that the excerpt takes, beside those that have passed before it.
    fn each_path(
        &self,
        asked: FastPaths,
        load: impl Fn(FastPaths) -> Result<Loaded, ModelError>,
        check: impl Fn(&mut Loaded, FastPaths) -> Result<(), ModelError>,
    ) -> Result<Verdict, ModelError> {
        let mut verdict = Verdict::unchecked(asked.plain());
        for path in FastPaths::each().filter(|path| asked.has(*path)) {
            let paths = verdict.paths.with(path);
            if !paths.has(path) {
                continue;
            }
            let checked = load(paths).and_then(|mut loaded| {
                let used = loaded.decoder.used().paths;
                if used.contains(&path) {
                    check(&mut loaded, paths)?;
                }
                Ok(used)
            });
            match checked {
                Ok(used) => (verdict.paths, verdict.used) = (paths, used.iter().map(ToString::to_string).collect()),
                Err(error) => verdict.failed.push((path.to_string(), self.fault((path, paths), error)?)),
            }
        }
        Ok(verdict)
    }

    /// Many quantised models leave their first layer as it is, so layers also differ in which of their weights are quantised.
    pub(crate) fn excerpt(&self) -> ModelSpec {
        let quantized =
            |layer: &Layer| layer.weights().iter().filter(|weight| self.checkpoint.packed_bytes(weight).is_some()).count();
        self.spec.excerpt_by(VOCAB, quantized)
    }

    /// What the operations give in f32.
    pub(crate) fn reference(&self, excerpt: &ModelSpec, plain: FastPaths) -> Result<Reference, ModelError> {
        let (exact, spec) = self.exact(excerpt);
        Reference::new(exact.load_to_check(&spec, plain)?.decoder.parts(), &spec)
    }

    /// The same device in f32, also with f32 KV, and the excerpt without its repeated layer, which would only take memory.
    fn exact(&self, excerpt: &ModelSpec) -> (Self, ModelSpec) {
        let (mut spec, layers) = (excerpt.clone(), excerpt.layers.len() - 1);
        spec.layers.truncate(layers);
        spec.placement.model_layers = layers;
        spec.placement.recurrent_layers.retain(|layer| *layer < layers);
        let settings = Settings { dtype: Dtype::F32, compute: Compute::fixed(self.settings.compute.threads), ..self.settings };
        (Self { settings, ..*self }, spec)
    }

    pub(crate) fn load_to_check(&self, excerpt: &ModelSpec, paths: FastPaths) -> Result<Loaded, ModelError> {
        let layout = self.layout(excerpt);
        self.load(excerpt, Reference::blocks(excerpt, layout).max(Trial::blocks(layout)), paths)
    }

    /// What operators are told of `error`, if the node can go on without `path`. A missing library is theirs to install.
    fn fault(&self, (path, paths): (FastPath, FastPaths), error: ModelError) -> Result<String, ModelError> {
        match error {
            ModelError::Gpu(GpuError::Library(_)) => Err(error),
            _ if super::is_lost(self.settings.device, paths) => Err(ModelError::other(format!(
                "the fast path `{path}` made the GPU unusable for this process ({}); start again with --disable-fast-paths {path}",
                error.summary()
            ))),
            _ => Ok(error.summary()),
        }
    }
}

fn is_out_of_memory(error: &ModelError) -> bool {
    error.to_string().contains("out of memory")
}
