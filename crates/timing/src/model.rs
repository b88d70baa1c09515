//! The model that is timed: a well-known shape by name, or any checkpoint's config. No weights are read.

use std::path::Path;
use std::str::FromStr;

use millrace_checkpoint::gpu::{Footprint, GpuWeights, Kernels, TowerNeeds, fullest_ranks};
use millrace_checkpoint::hub::{self, Files};
use millrace_checkpoint::spec::{Parallel, Weight};
use millrace_checkpoint::{Attention, AttentionKind, Checkpoint, Grouped, Mlp, MlpKind, ModelConfig, ModelSpec};
use millrace_types::device::KvOffload;
use millrace_types::layout::{Dtype, KvDtype, KvLayout, KvParts};

use crate::presets::PRESETS;
use crate::{Datasheet, TimingError};

/// A dense model with 8 KV heads of 128 numbers.
struct Known {
    names: [&'static str; 2],
    layers: usize,
    hidden: usize,
    heads: usize,
    mlp: usize,
    vocab: usize,
}

const KNOWN: [Known; 4] = [
    Known { names: ["llama-8b", "llama-3.1-8b"], layers: 32, hidden: 4096, heads: 32, mlp: 14_336, vocab: 128_256 },
    Known { names: ["llama-70b", "llama-3.1-70b"], layers: 80, hidden: 8192, heads: 64, mlp: 28_672, vocab: 128_256 },
    Known { names: ["llama-2-70b", "llama-2-70b"], layers: 80, hidden: 8192, heads: 64, mlp: 28_672, vocab: 32_000 },
    Known { names: ["qwen3-32b", "qwen-32b"], layers: 64, hidden: 5120, heads: 64, mlp: 25_600, vocab: 151_936 },
];
const KNOWN_POSITIONS: usize = 131_072;
/// A datasheet names no architecture, so every GPU has the kernels of Hopper.
const CAPABILITY: i32 = 9;

/// The format of a model's matrices on the device.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub enum Precision {
    /// 16 bits.
    #[default]
    Bf16,
    /// 8 bits, multiplied as such. The embedding and the LM head stay in bf16.
    Fp8,
}

impl FromStr for Precision {
    type Err = TimingError;

    fn from_str(word: &str) -> Result<Self, TimingError> {
        match word.to_ascii_lowercase().as_str() {
            "" | "bf16" | "bfloat16" | "fp16" | "float16" => Ok(Self::Bf16),
            "fp8" | "fp8_block" => Ok(Self::Fp8),
            _ => Err(TimingError(format!("weights {word:?}: expected bf16 or fp8"))),
        }
    }
}

/// A model's structure, with the formats in which it runs.
#[derive(Clone, Debug)]
pub struct Model {
    /// As the user gave it.
    pub name: String,
    /// Its layers and weights.
    pub spec: ModelSpec,
    /// Its KV, of all ranks together.
    pub layout: KvLayout,
    /// Its matrices.
    pub weights: Precision,
    tower: Option<TowerNeeds>,
}

/// Whether two names are equal but for case and punctuation.
pub(crate) fn same_name(known: &str, given: &str) -> bool {
    let letters = |name: &str| name.to_ascii_lowercase().replace(['-', '_'], "");
    letters(known) == letters(given)
}

impl Model {
    /// A well-known shape, a model directory, its `config.json`, a GGUF file or a Hugging Face id, whose config is downloaded.
    ///
    /// # Errors
    /// It is none of these, or Millrace does not support the model.
    pub fn open(name: &str, kv_dtype: KvDtype, block_tokens: u16) -> Result<Self, TimingError> {
        let mut tower = None;
        let (spec, layout) = match KNOWN.iter().find(|known| known.names.iter().any(|known| same_name(known, name))) {
            Some(known) => {
                let (layers, parts) = (known.layers as u16, KvParts::KeysValues);
                (known.spec(), KvLayout { layers, parts, kv_heads: 8, head_dim: 128, block_tokens, dtype: kv_dtype })
            }
            None => {
                let checkpoint = checkpoint(name).map_err(|error| {
                    let known = [&KNOWN.map(|known| known.names[0])[..], &PRESETS.map(|(name, _)| name)].concat().join(", ");
                    TimingError(format!("model {name:?} is none of {known}, and cannot be opened: {error}"))
                })?;
                tower = TowerNeeds::of(&checkpoint, Dtype::Bf16);
                (checkpoint.spec(), checkpoint.kv_layout(kv_dtype, block_tokens))
            }
        };
        Ok(Self { name: name.to_owned(), spec, layout, weights: Precision::Bf16, tower })
    }

    /// The same model with its matrices in another format.
    #[must_use]
    pub fn with_weights(self, weights: Precision) -> Self {
        Self { weights, ..self }
    }

    /// What the model needs of the GPUs of one node, with or without an MTP head.
    ///
    /// # Errors
    /// The model cannot be divided so.
    pub fn footprint(&self, parallel: Parallel, has_head: bool) -> Result<Footprint, TimingError> {
        let ranks = fullest_ranks(&self.spec, parallel).map_err(|error| TimingError(error.to_string()))?;
        let dtype = if self.layout.dtype == KvDtype::F32 { Dtype::F32 } else { Dtype::Bf16 };
        let weights = GpuWeights::new(dtype, |weight| fp8_bytes(weight).filter(|_| self.weights == Precision::Fp8));
        let mut footprint = Footprint::new(&self.spec, &ranks, self.layout, &weights, Kernels::all(CAPABILITY));
        footprint.tower = self.tower;
        if has_head {
            footprint.add_mtp_head(&ranks, &weights);
        }
        Ok(footprint)
    }

    /// How a node with `--kv-offload` and a device pool of `blocks` streams what does not fit.
    ///
    /// # Errors
    /// The model cannot be divided so, or its KV cannot be streamed.
    pub fn kv_offload(&self, parallel: Parallel, blocks: u32, gpu: &Datasheet) -> Result<KvOffload, TimingError> {
        let refused = |reason| TimingError(format!("--kv-offload does not support {}: {reason}", self.name));
        self.spec.kv_offload(parallel, self.layout, (blocks, gpu.host_gb_per_s * 1e9)).map_err(refused)
    }
}

/// The bytes of a weight that FP8 checkpoints quantise, as `millctl model show` counts them: each row has its own copy of the scales.
fn fp8_bytes(weight: &Weight) -> Option<usize> {
    const BLOCK_COLUMNS: usize = 128;
    let [rows, columns] = weight.shape[..] else { return None };
    let row_bytes = columns + columns.div_ceil(BLOCK_COLUMNS) * size_of::<f32>();
    weight.name.contains("_proj").then_some(rows * row_bytes)
}

fn checkpoint(name: &str) -> Result<Checkpoint, Box<dyn std::error::Error>> {
    let path = Path::new(name);
    // A local folder of the same name wins.
    if let Some((_, config)) = PRESETS.iter().find(|(preset, _)| same_name(preset, name) && !path.exists()) {
        let directory = tempfile::tempdir()?;
        std::fs::write(directory.path().join("config.json"), config().to_string())?;
        return Ok(Checkpoint::open_without_weights(directory.path())?);
    }
    let directory = path.parent().filter(|_| path.ends_with("config.json") && path.is_file());
    let path = directory.map_or(path, |directory| if directory.as_os_str().is_empty() { Path::new(".") } else { directory });
    let path = hub::resolve(path, Files::NoWeights, &|_| ())?;
    Ok(if path.is_dir() { Checkpoint::open_without_weights(&path) } else { Checkpoint::open(&path) }?)
}

impl Known {
    fn spec(&self) -> ModelSpec {
        let kind = AttentionKind::Grouped(Grouped { kv_heads: 8, head_dim: 128, joined: false, norms: false });
        let mlp = Mlp::new(self.mlp, MlpKind::SwiGlu);
        let config = ModelConfig {
            name: self.names[0].into(),
            vocab_size: self.vocab,
            max_positions: KNOWN_POSITIONS,
            ..ModelConfig::dense(self.hidden, self.layers, Attention::new(self.heads, kind), mlp)
        };
        ModelSpec::new(&config)
    }
}

#[cfg(test)]
mod tests {
    use millrace_checkpoint::gpu::GpuLimits;

    use super::*;
    use crate::Device;

    fn open(name: &str) -> Model {
        Model::open(name, KvDtype::Bf16, 16).unwrap()
    }

    #[test]
    fn known_shapes_have_their_published_sizes() {
        let tenths_of_billions = |name| (open(name).spec.parameters() as f64 / 1e8).round();
        assert_eq!(["llama8b", "Llama-3.1-70B", "llama-2-70b", "qwen32b"].map(tenths_of_billions), [80.0, 706.0, 690.0, 328.0]);
        assert_eq!(["qwen3-235b", "DeepSeek-V3.2"].map(tenths_of_billions), [2351.0, 6719.0]);
        assert_eq!(open("llama-8b").layout.block_bytes(), 16 * 131_072);
        assert_eq!(Model::open("llama-8b", KvDtype::Fp8, 16).unwrap().layout.block_bytes(), 8 * 131_072);
    }

    #[test]
    fn presets_have_their_published_sizes_and_their_windows_or_states() {
        for (name, billions, are_states) in [("Qwen3.5-9B", 9.0, true), ("gemma-3-12b", 12.0, false), ("gpt-oss-20b", 21.0, false)]
        {
            let model = open(name);
            assert_eq!((model.spec.parameters() as f64 / 1e9).round(), billions, "{name}");
            assert_eq!(model.spec.kv_windows_or_states(model.layout).unwrap().are_states(), are_states, "{name}");
        }
    }

    #[test]
    fn a_model_fits_only_on_enough_gpus() {
        let share_bytes = (Device::open("h100").unwrap().datasheet.usable_bytes() as f64 * 0.9) as u64;
        let blocks = |model: &Model, tensor| {
            let footprint = model.footprint(Parallel::new(tensor, 1, false), false);
            footprint.map(|footprint| footprint.blocks(&GpuLimits::new(2048, 256), share_bytes))
        };
        let large = open("llama-70b");
        assert_eq!(blocks(&large, 1), Ok(0));
        assert!((350_000..480_000).contains(&(blocks(&large, 4).unwrap() * 16)));
        assert!(blocks(&large.clone().with_weights(Precision::Fp8), 2).unwrap() * 16 > 150_000);
        assert!(blocks(&large, 3).is_err());
    }

    #[test]
    fn a_config_is_enough() {
        let model = open(concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-llama-mha/config.json"));
        assert_eq!(usize::from(model.layout.layers), model.spec.layers.len());
        assert!(Model::open("./absent", KvDtype::Bf16, 16).unwrap_err().to_string().contains("none of llama-8b"));
    }
}
