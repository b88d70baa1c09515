//! Groups an adapter's tensors into modules, and reads their matrices. Names and layouts are those of PEFT's `tuners/lora/layer.py`.

use std::collections::BTreeMap;
use std::path::Path;

use super::Result;
use super::config::Config;
use crate::fine_tunes::unwrapped;
use crate::mapping::MappedFile;
use crate::weights::{Order, Slot};
use crate::{CheckpointError, TensorView};

/// The endings of `A` and `B`, for a linear layer and for an embedding.
const HALVES: [(&str, usize); 4] =
    [(".lora_A.weight", 0), (".lora_B.weight", 1), (".lora_embedding_A", 0), (".lora_embedding_B", 1)];
/// With an adapted embedding or LM head, PEFT saves the frozen weights too.
const FROZEN: [&str; 2] = [".base_layer.weight", ".base_layer.bias"];

/// One adapted matmul or embedding, or one projection of all experts of a layer.
pub(super) struct Module {
    /// As in the PyTorch model, such as `model.layers.0.self_attn.q_proj` or `model.layers.0.mlp.experts.down_proj`.
    pub(super) name: String,
    /// `[experts, rank, in]`, as a matrix. An embedding's input is the one-hot token.
    pub(super) a: Slot,
    /// `[out, rank, experts]`, as a matrix.
    pub(super) b: Slot,
    pub(super) rank: usize,
    pub(super) scale: f64,
    /// Whether it adapts a parameter that holds all experts (`target_parameters`).
    pub(super) is_stacked: bool,
}

impl Module {
    pub(super) fn all(path: &Path, tensors: Vec<(String, Slot)>, config: &Config) -> Result<Vec<Self>> {
        let mut pairs = BTreeMap::<String, [Option<Slot>; 2]>::new();
        for (tensor, slot) in tensors {
            // A trainer's wrappers may be outside PEFT's, inside it, or both.
            let outer = unwrapped(&tensor);
            let name = unwrapped(outer.strip_prefix("base_model.model.").unwrap_or(&outer));
            if FROZEN.iter().any(|end| name.ends_with(end)) {
                continue;
            }
            let Some((module, half)) = HALVES.iter().find_map(|(end, half)| Some((name.strip_suffix(end)?, *half))) else {
                let what = "a tensor other than LoRA's A and B, such as a trained or resized embedding,";
                return Err(CheckpointError::unsupported(path, tensor, what));
            };
            if let Err(found) = &slot.dtype {
                return Err(CheckpointError::TensorType { file: path.into(), tensor, found: found.clone() });
            }
            if pairs.entry(module.into()).or_default()[half].replace(slot).is_some() {
                return Err(CheckpointError::malformed(path, format!("tensor {tensor}"), "is there twice"));
            }
        }
        if pairs.is_empty() {
            return Err(CheckpointError::malformed(path, "header", "has no tensors"));
        }
        pairs.into_iter().map(|(name, pair)| Self::new(path, config, name, pair)).collect()
    }

    fn new(path: &Path, config: &Config, name: String, pair: [Option<Slot>; 2]) -> Result<Self> {
        let [Some(a), Some(b)] = pair else {
            return Err(CheckpointError::malformed(path, name, "has only one of lora_A and lora_B"));
        };
        let (stacked, parameter) = (stacked_parameter(config, &name), format!("{name}.weight"));
        let (is_stacked, name) = (stacked.is_some(), stacked.unwrap_or(name));
        let (rank, scale) = config.rank_and_scale(if config.targets_parameter(&parameter) { &parameter } else { &name });
        let fits = |rows: usize| rows == rank || is_stacked && rows > 0 && rows.is_multiple_of(rank);
        if !matches!((&a.shape[..], &b.shape[..]), (&[of_a, _], &[_, of_b]) if of_a == of_b && fits(of_a)) {
            let reason =
                format!("lora_A is {:?} and lora_B {:?}, but `r` and `rank_pattern` give it rank {rank}", a.shape, b.shape);
            return Err(CheckpointError::malformed(path, name, reason));
        }
        Ok(Self { name, a, b, rank, scale, is_stacked })
    }

    /// 1 unless it is stacked.
    pub(super) fn experts(&self) -> usize {
        self.a.shape[0] / self.rank
    }

    /// `A` and `B`, by rows.
    pub(super) fn read(&self, file: &MappedFile) -> Result<[Vec<f32>; 2]> {
        let both = [&self.a, &self.b].map(|slot| by_rows(file, slot));
        match both.iter().flatten().all(|number| number.is_finite()) {
            true => Ok(both),
            false => Err(self.refusal(file, "has NaN or infinite weights")),
        }
    }

    pub(super) fn refusal(&self, file: &MappedFile, reason: &str) -> CheckpointError {
        CheckpointError::malformed(file.path(), format!("module {}", self.name), reason)
    }
}

/// The name of the experts' parameter that a module adapts, if it does. The tensors' names lack it: PEFT wraps the experts once for
/// each targeted parameter, the down projection last, and the inner wrapper is the outer one's `base_layer`.
fn stacked_parameter(config: &Config, module: &str) -> Option<String> {
    let experts = Some(module.strip_suffix(".base_layer").unwrap_or(module)).filter(|name| name.ends_with(".experts"))?;
    let [fused, up, down] = ["gate_up_proj", "up_proj", "down_proj"].map(|parameter| format!("{experts}.{parameter}"));
    let first = if config.targets_parameter(&up) && !config.targets_parameter(&fused) { up } else { fused };
    let is_down = experts == module && (config.targets_parameter(&down) || !config.targets_parameter(&first));
    Some(if is_down { down } else { first })
}

fn by_rows(file: &MappedFile, slot: &Slot) -> Vec<f32> {
    let dtype = *slot.dtype.as_ref().expect("types are checked when the file is opened");
    let stored = TensorView { dtype, shape: slot.shape.clone(), bytes: file.lend(slot.range.clone()) }.to_f32();
    match slot.order {
        Order::Transposed => (0..slot.shape[0]).flat_map(|row| stored.iter().skip(row).step_by(slot.shape[0])).copied().collect(),
        _ => stored,
    }
}
