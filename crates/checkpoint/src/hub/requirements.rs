//! What a model must allow, checked on its config and tensor index before its weights are downloaded.

use std::collections::BTreeSet;
use std::path::Path;

use bytesize::ByteSize;
use millrace_ggml::GgmlType;
use millrace_types::layout::Dtype;

use super::{HubError, HubErrorKind, Progress, Result};
use crate::lora::{LoraAdapter, LoraModule};
use crate::spec::Parallel;
use crate::weights::{Order, Slot, Weights};
use crate::{Checkpoint, CheckpointError, GenerationDefaults, HfOverrides, Parts, directory_config, names};

/// The endings of tensors that hold the codes of a quantised weight, and the ending of that weight.
const CODES: [(&str, &str); 3] = [(".qweight", ".weight"), (".weight_packed", ".weight"), ("_blocks", "")];

/// The weights take at most this share of each GPU in a layout that is advised, so that KV has room too.
const ADVISED_WEIGHTS_PERCENT: u64 = 75;

/// The flags that a model must fit. The default asks only that Millrace supports it.
#[derive(Clone, Debug, Default)]
pub struct Requirements {
    /// `--hf-overrides`.
    pub overrides: HfOverrides,
    /// How each kind of node splits it.
    pub parallel: Vec<Parallel>,
    /// `--lora-modules`.
    pub adapters: Vec<LoraModule>,
    /// `--ignore-bundled-adapter`.
    pub ignores_bundled_adapter: bool,
    /// `--max-lora-rank`.
    pub lora_rank_max: Option<usize>,
    /// `--max-model-len`.
    pub context_tokens: Option<usize>,
    /// `--quantization fp8`, with which vLLM would quantise a checkpoint that is not.
    pub quantized: bool,
    /// The least share of the weights' size that this machine's memory must hold. `None` where GPUs hold them.
    pub host_share: Option<f64>,
    /// The memory of the largest GPU, if GPUs hold the weights and it is known.
    pub gpu_bytes: Option<u64>,
}

impl Requirements {
    /// Needs no weights. Downloads the adapters that are named by their ids.
    ///
    /// # Errors
    /// [`HubErrorKind::Unsupported`] or [`HubErrorKind::Mismatch`], for the first that is not met.
    pub fn check(&self, model: &Checkpoint, progress: Progress<'_>) -> Result<()> {
        let (spec, positions) = (model.spec(), model.config.max_positions);
        if let Some(tokens) = self.context_tokens.filter(|tokens| *tokens > positions) {
            let message = format!("--max-model-len {tokens} exceeds the model's context length of {positions} tokens");
            return Err(HubError::new(HubErrorKind::Mismatch, message));
        }
        if self.quantized && !is_quantized(model) {
            let message = "--quantization fp8 is not supported for this checkpoint; serve one that is quantized already";
            return Err(HubError::new(HubErrorKind::Mismatch, message));
        }
        let mut splits = self.parallel.iter().filter(|parallel| parallel.world() > 1);
        splits.try_for_each(|parallel| spec.check_parallel(*parallel)).map_err(unsupported)?;
        if let Some(gpu_bytes) = self.gpu_bytes {
            self.parallel.iter().try_for_each(|parallel| check_gpu(model, *parallel, gpu_bytes))?;
        }
        self.adapters.iter().try_for_each(|LoraModule { name, path }| {
            let checked = self.check_adapter(model, name, path, progress);
            checked.map_err(|reason| unsupported(CheckpointError::NotAnAdapter { name: name.clone(), reason }))
        })
    }

    /// For a download into `dir` that has the bytes of the `config`, and the names of the `tensors` if there is an index.
    pub(super) fn check_download(&self, dir: &Path, config: &[u8], tensors: &[String], progress: Progress<'_>) -> Result<()> {
        let config = crate::python_json::parse(config).map_err(|error| unsupported(error).within("config.json"))?;
        let model = described(dir, &self.overrides.of_pending(config)).map_err(unsupported)?;
        if !tensors.is_empty() {
            let tensors: Vec<String> = tensors.iter().map(|name| crate::fine_tunes::unwrapped(name)).collect();
            check_index(&model, &tensors).map_err(unsupported)?;
        }
        self.check(&model, progress)
    }

    fn check_adapter(
        &self,
        model: &Checkpoint,
        name: &str,
        source: &str,
        progress: Progress<'_>,
    ) -> std::result::Result<(), String> {
        let adapter = LoraAdapter::open(source, progress).map_err(|error| error.to_string())?;
        if let Some(rank_max) = self.lora_rank_max.filter(|rank_max| adapter.rank() > *rank_max) {
            return Err(format!("its rank is {}, over --max-lora-rank {rank_max}", adapter.rank()));
        }
        if let Some(warning) = model.unapplied_text_of(&adapter.named(name)) {
            progress(&format!("warning: {warning}"));
        }
        adapter.check(&model.lora_base(&model.spec())).map_err(|error| error.to_string())
    }
}

/// Refuses only weights that exceed the whole GPU. Whether a step and KV fit beside them is measured by the node.
fn check_gpu(model: &Checkpoint, parallel: Parallel, gpu_bytes: u64) -> Result<()> {
    let spec = model.spec();
    let weight_bytes = model.gpu_weight_bytes(Dtype::Bf16);
    let fullest = |parallel: Parallel| {
        let firsts = parallel.ranks_of(0).filter(|rank| rank.tensor == 0);
        firsts.filter_map(|rank| spec.for_rank(rank).ok()).map(|part| weight_bytes(&part)).max()
    };
    let Some(needed) = fullest(parallel).filter(|bytes| *bytes > gpu_bytes) else { return Ok(()) };
    let has_room = |tensor: &usize| {
        fullest(Parallel { tensor: *tensor, ..parallel }).is_some_and(|bytes| bytes <= gpu_bytes / 100 * ADVISED_WEIGHTS_PERCENT)
    };
    let advice = match spec.tensor_sizes(parallel.expert).into_iter().find(has_room) {
        Some(tensor) => format!("--tensor-parallel-size {tensor}"),
        None => "--tensor-parallel-size and --pipeline-parallel-size".into(),
    };
    let message = format!(
        "the model's weights need {} on a GPU that has {}; split it with {advice}, or choose a smaller or quantized model \
         (`millctl model show MODEL --device GPU` lists the layouts that fit)",
        ByteSize(needed),
        ByteSize(gpu_bytes)
    );
    Err(HubError::new(HubErrorKind::Mismatch, message))
}

pub(super) fn unsupported(error: impl std::fmt::Display) -> HubError {
    HubError::new(HubErrorKind::Unsupported, error)
}

/// A model of nothing but its config.
fn described(dir: &Path, overrides: &HfOverrides) -> std::result::Result<Checkpoint, CheckpointError> {
    let (config, _) = directory_config::read(dir, crate::model_name(dir), overrides)?;
    let (text, generation) = (Err(String::new()), GenerationDefaults::default());
    let parts = Parts { config, text, generation, weights: Weights::default(), tokenizer_digest: [0; 32] };
    Ok(Checkpoint::from_parts(dir, parts, overrides))
}

fn is_quantized(model: &Checkpoint) -> bool {
    directory_config::read(model.path(), String::new(), &model.overrides).is_ok_and(|(.., method)| method.is_some())
}

/// Refuses an index that lacks a weight. It has no shapes, so a layer's experts count as one, since one tensor may hold them all.
/// The LM head may be tied, or absent from an embedding model.
fn check_index(model: &Checkpoint, tensors: &[String]) -> std::result::Result<(), CheckpointError> {
    let group = |name: &str| name.split_once(".experts.").map_or(name, |(layer, _)| layer).to_owned();
    let slot = Slot { file: 0, range: 0..0, dtype: Ok(GgmlType::F32), shape: vec![0, 0], order: Order::Canonical, quantized: None };
    let canonical = |name: &String| {
        let weight = CODES.iter().find_map(|(codes, weight)| Some(format!("{}{weight}", name.strip_suffix(codes)?)));
        names::in_directory(&model.config, weight.unwrap_or_else(|| name.clone()), slot.clone())
    };
    let mut listed = BTreeSet::new();
    for (name, _) in tensors.iter().flat_map(canonical) {
        listed.extend(names::piece_of(&name).map(|(whole, _)| whole));
        listed.insert(group(&name));
    }
    let spec = model.spec();
    match spec.weights().into_iter().find(|weight| weight.name != "lm_head.weight" && !listed.contains(&group(&weight.name))) {
        Some(weight) => {
            let file = model.path().join(super::commit::INDEX);
            Err(CheckpointError::MissingTensor { file, tensor: weight.name.clone(), expected: weight.shape.clone() })
        }
        None => Ok(()),
    }
}

#[cfg(test)]
mod tests {
    use std::path::PathBuf;

    use super::*;
    use crate::mapping::MappedFile;

    fn entries(dir: &Path) -> Vec<PathBuf> {
        std::fs::read_dir(dir).into_iter().flatten().map(|entry| entry.unwrap().path()).collect()
    }

    fn tensors(dir: &Path) -> Vec<String> {
        let files = entries(dir).into_iter().filter(|file| file.extension().is_some_and(|ending| ending == "safetensors"));
        let headers = files.flat_map(|file| crate::safetensors::read_header(&MappedFile::open(&file).unwrap(), 0).unwrap());
        headers.map(|(name, _)| name).collect()
    }

    #[test]
    fn the_index_of_every_fixture_passes_and_one_without_a_weight_does_not() {
        let root = Path::new(env!("CARGO_MANIFEST_DIR")).join("../..");
        let mut dirs = vec![root.join("tests/data"), root.join("crates/model/tests/data")];
        let mut checked = 0;
        while let Some(dir) = dirs.pop() {
            dirs.extend(entries(&dir).into_iter().filter(|path| path.is_dir()));
            let (Ok(config), mut tensors) = (std::fs::read(dir.join("config.json")), tensors(&dir)) else { continue };
            let check = |tensors: &[String]| Requirements::default().check_download(&dir, &config, tensors, &|_| ());
            if let Err(error) = check(&tensors) {
                assert!(Checkpoint::open(&dir).is_err(), "{error}");
            } else if tensors.iter().any(|name| name.contains(".0.")) {
                tensors.retain(|name| !name.contains(".0."));
                assert!(
                    check(&tensors).unwrap_err().to_string().contains("index.json: tensor model.layers.0."),
                    "{}",
                    dir.display()
                );
                checked += 1;
            }
        }
        assert!(checked > 40, "{checked}");
    }
}
