//! Fits an adapter to a model: which matmul each module changes, and the slice of it that a rank holds.
//!
//! A rank with some output rows takes those rows of `B`, and one with some input columns takes those columns of `A`. The ranks' sums
//! then add up as the base model's do, so adapters need no exchange of their own.

use std::collections::{BTreeMap, BTreeSet};

use super::{LoraAdapter, Module, Result};
use crate::spec::{Axis, GatedMlp, Layer, Linear, Mixer, Mlp, Weight};
use crate::weights::{Order, Slot, rows_in_halves};
use crate::{Checkpoint, CheckpointError, ModelConfig, ModelSpec, TensorView, names};

/// What adapters need to know of a model and one of its ranks.
pub struct LoraBase {
    config: ModelConfig,
    /// `[out, in]` of each weight that can be adapted, by its canonical name.
    shapes: BTreeMap<String, Vec<usize>>,
    own: Vec<Linear>,
}

/// Adds `x down^T up` to some outputs of a matmul.
#[derive(Clone, Debug, PartialEq)]
#[non_exhaustive]
pub struct LoraDelta {
    /// The matmul's [`Linear::key`].
    pub key: u64,
    /// The first of those outputs.
    pub first_output: usize,
    /// Rows of both matrices.
    pub rank: usize,
    /// `A`: `[rank, in]`.
    pub down: Vec<f32>,
    /// `scale * B^T`: `[rank, outputs]`.
    pub up: Vec<f32>,
}

impl Checkpoint {
    /// For the rank that holds `own`, which may be the whole [`Self::spec`]. It needs no weights.
    pub fn lora_base(&self, own: &ModelSpec) -> LoraBase {
        let whole = self.spec();
        let keys = adaptable_of(&whole).flat_map(|linear| linear.weights).map(|weight| weight.name);
        let (names, stored): (BTreeSet<String>, _) = (keys.collect(), whole.weights().into_iter());
        let weights = stored.filter(|weight| names.contains(&weight.name));
        LoraBase {
            config: self.config.clone(),
            shapes: weights.map(|weight| (weight.name.clone(), weight.shape.clone())).collect(),
            own: adaptable_of(own).collect(),
        }
    }
}

impl Linear {
    /// Tells a model's matmuls apart, for backends, which know no names.
    pub fn key(&self) -> u64 {
        let digest = blake3::hash(self.weights[0].name.as_bytes());
        u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index]))
    }
}

impl LoraAdapter {
    /// Refuses an adapter that was made for another model, changes a part that cannot be adapted, or holds no finite numbers.
    pub fn check(&self, base: &LoraBase) -> Result<()> {
        self.targets(base)?
            .values()
            .try_for_each(|(module, _)| [&module.a, &module.b].iter().try_for_each(|slot| self.numbers(module, slot).map(drop)))
    }

    /// What it adds to the rank's matmuls, in the order of computation.
    pub fn deltas<'a>(&'a self, base: &'a LoraBase) -> Result<impl Iterator<Item = Result<LoraDelta>> + 'a> {
        let (targets, mut own) = (self.targets(base)?, Vec::new());
        for linear in &base.own {
            let mut first_output = 0;
            for weight in &linear.weights {
                own.extend(targets.get(&weight.name).map(|target| (*target, weight, (linear.key(), first_output))));
                first_output += weight.shape[0];
            }
        }
        Ok(own.into_iter().map(|(target, weight, place)| self.delta(target, weight, place)))
    }

    /// The modules by their weights' canonical names, each with the order of its rows.
    fn targets(&self, base: &LoraBase) -> Result<BTreeMap<String, (&Module, Order)>> {
        let (mut targets, path) = (BTreeMap::new(), self.file.path());
        for module in &self.modules {
            let mut canonical = names::in_directory(&base.config, format!("{}.weight", module.name), module.b.clone());
            let target = canonical.pop().and_then(|(name, slot)| Some((base.shapes.get(&name)?, name, slot.order)));
            let Some((expected, name, order)) = target else {
                // Training on text leaves the adapters of a vision tower as they began, at zero.
                if self.numbers(module, &module.b)?.iter().all(|number| *number == 0.0) {
                    continue;
                }
                let reason = "is not in this model, or cannot be adapted; those that can are the projections of attention and of \
                    dense or shared MLPs, but for kv_b_proj";
                return Err(CheckpointError::malformed(path, format!("module {}", module.name), reason));
            };
            let found = vec![module.b.shape[0], module.a.shape[1]];
            if found != *expected {
                let reason =
                    format!("adapts a weight of {found:?}, but the model's is {expected:?}; was it trained for another model?");
                return Err(CheckpointError::malformed(path, format!("module {}", module.name), reason));
            }
            if targets.insert(name, (module, order)).is_some() {
                return Err(CheckpointError::malformed(path, format!("module {}", module.name), "is there twice"));
            }
        }
        Ok(targets)
    }

    fn numbers(&self, module: &Module, slot: &Slot) -> Result<Vec<f32>> {
        let dtype = *slot.dtype.as_ref().expect("types are checked when the file is opened");
        let numbers = TensorView { dtype, shape: slot.shape.clone(), bytes: self.file.lend(slot.range.clone()) }.to_f32();
        match numbers.iter().all(|number| number.is_finite()) {
            true => Ok(numbers),
            false => {
                Err(CheckpointError::malformed(self.file.path(), format!("module {}", module.name), "has NaN or infinite weights"))
            }
        }
    }

    fn delta(&self, (module, order): (&Module, Order), weight: &Weight, (key, first_output): (u64, usize)) -> Result<LoraDelta> {
        let (a, mut b) = (self.numbers(module, &module.a)?, self.numbers(module, &module.b)?);
        let (rank, sides) = (module.a.shape[0], [module.b.shape[0], module.a.shape[1]]);
        if let Order::Paired { heads, turned } = order {
            b = rows_in_halves(&b, sides[0], heads, turned);
        }
        let own = |axis: Axis, side: usize| -> Vec<usize> {
            let cut = weight.cut.as_ref().filter(|cut| cut.axis == axis);
            cut.map_or_else(|| (0..side).collect(), |cut| cut.ranges.iter().cloned().flatten().collect())
        };
        let (rows, columns, b) = (own(Axis::Rows, sides[0]), own(Axis::Columns, sides[1]), &b);
        let down = a.chunks_exact(sides[1]).flat_map(|row| columns.iter().map(|column| row[*column])).collect();
        let up = (0..rank).flat_map(|index| rows.iter().map(move |row| (f64::from(b[row * rank + index]) * module.scale) as f32));
        Ok(LoraDelta { key, first_output, rank, down, up: up.collect() })
    }
}

/// Those of the layers, after the projection of per-layer embeddings on the rank that has it.
fn adaptable_of(spec: &ModelSpec) -> impl Iterator<Item = Linear> {
    let embeddings = spec.layer_embeddings.iter().filter(|_| spec.placement.rank.is_leader());
    embeddings.map(|embeddings| embeddings.projection.clone()).chain(spec.layers.iter().flat_map(adaptable))
}

/// The matmuls of a layer that see every token once, as backends load them.
fn adaptable(layer: &Layer) -> Vec<Linear> {
    let gated = |mlp: &GatedMlp| [mlp.gate_up.clone(), mlp.down.clone()];
    let mut all = match &layer.mixer {
        Mixer::Attention(attention) => vec![attention.qkv.clone()],
        Mixer::Mla(mla) => [&mla.down].into_iter().chain(mla.query_up.iter().map(|(_, up)| up)).cloned().collect(),
        Mixer::Sparse(sparse) => vec![sparse.down.clone(), sparse.query_up.clone()],
        // GGUF files order its value heads otherwise than the model that an adapter was trained on.
        Mixer::DeltaNet(net) if net.shape.tiled => Vec::new(),
        Mixer::DeltaNet(net) => vec![net.ordered_input()],
        Mixer::Absent => Vec::new(),
    };
    all.extend(layer.output.clone().filter(|_| !all.is_empty()));
    match &layer.mlp {
        Mlp::Gated(mlp) => all.extend(gated(mlp)),
        Mlp::Gelu(mlp) => all.extend([mlp.up.clone(), mlp.down.clone()]),
        Mlp::Moe(moe) => all.extend(moe.shared.iter().flat_map(gated).chain(moe.latent.iter().flatten().cloned())),
        Mlp::Absent => {}
    }
    all.extend(layer.input.iter().flat_map(|input| [input.gate.clone(), input.output.clone()]));
    all
}
