//! Fits an adapter to one rank of a model: the slice of each module that goes with the rank's slice of a matmul.
//!
//! A rank with some output rows takes those rows of `B`, and one with some input columns takes those columns of `A`. The ranks' sums
//! then add up as the base model's do, so adapters need no exchange of their own.

use std::collections::{BTreeMap, BTreeSet};

use super::modules::Module;
use super::targets::Target;
use super::{LoraAdapter, Result};
use crate::spec::{Axis, GatedMlp, Layer, Linear, Mixer, Mlp, Moe, SparseKeys, Weight};
use crate::weights::{Order, rows_in_halves};
use crate::{Checkpoint, ModelConfig, ModelSpec};

/// The [`LoraDelta::key`] of the embedding lookup. The embedding's own key is that of a tied LM head, which is adapted separately.
pub const EMBEDDING_KEY: u64 = 0;
/// The CPU's kernel pads a matmul's rank, and its inputs and outputs, to multiples of these.
const PADDING: [usize; 2] = [4, 16];

/// What adapters need to know of a model and one of its ranks.
pub struct LoraBase {
    pub(super) config: ModelConfig,
    /// `[out, in]` of each weight that can be adapted, by its canonical name.
    pub(super) shapes: BTreeMap<String, [usize; 2]>,
    /// Its routed experts also compute the tokens of other data-parallel ranks, whose adapters it does not have.
    pub(super) shares_experts: bool,
    own: Vec<Adaptable>,
}

/// Adds `x down^T up` to some outputs of a matmul.
#[derive(Clone, Debug, PartialEq)]
pub struct LoraDelta {
    /// The matmul's [`Linear::key`] or [`Weight::key`], or [`EMBEDDING_KEY`].
    pub key: u64,
    /// The first of those outputs.
    pub first_output: usize,
    /// Rows of both matrices.
    pub rank: usize,
    /// `A`: `[rank, in]`.
    pub down: Vec<f32>,
    /// `scale * B^T`: `[rank, outputs]`.
    pub up: Vec<f32>,
    /// For a routed expert, the key of this projection in the rank's first expert. Otherwise `key`.
    pub stack_key: u64,
    /// A routed expert's index among those of the rank. Otherwise 0.
    pub expert: usize,
    /// False for the embedding, whose `x` is the one-hot token, and for MLA's absorbed up projection.
    pub is_matmul: bool,
}

/// A matmul as backends load it. The other fields are [`LoraDelta`]'s.
struct Adaptable {
    /// Rows after rows.
    weights: Vec<Weight>,
    key: u64,
    stack_key: u64,
    expert: usize,
    is_matmul: bool,
}

/// Neighbouring weights of a matmul that one module changes. They make one delta, so `A` is held once.
struct Piece<'a> {
    matmul: &'a Adaptable,
    first_output: usize,
    weights: Vec<(&'a Weight, Target<'a>)>,
}

impl Checkpoint {
    /// For the rank that holds `own`, which may be the whole [`Self::spec`]. It needs no weights.
    pub fn lora_base(&self, own: &ModelSpec) -> LoraBase {
        let whole = self.spec();
        let weights = adaptable_of(&whole).into_iter().flat_map(|matmul| matmul.weights);
        let mut shapes = BTreeMap::new();
        // A matmul may take the rows of a weight in several parts.
        for Weight { name, shape, .. } in weights {
            shapes.entry(name).or_insert([0, shape[1]])[0] += shape[0];
        }
        let shares_experts = own.placement.rank.parallel.data > 1;
        LoraBase { config: self.config.clone(), shapes, shares_experts, own: adaptable_of(own) }
    }
}

impl Linear {
    /// Tells a model's matmuls apart, for backends, which know no names.
    pub fn key(&self) -> u64 {
        self.weights[0].key()
    }
}

impl Weight {
    /// As [`Linear::key`].
    pub fn key(&self) -> u64 {
        let digest = blake3::hash(self.name.as_bytes());
        u64::from_le_bytes(std::array::from_fn(|index| digest.as_bytes()[index]))
    }
}

impl LoraAdapter {
    /// Refuses an adapter that was made for another model, changes a part that cannot be adapted, or holds no finite numbers.
    pub fn check(&self, base: &LoraBase) -> Result<()> {
        let (targets, mut read) = (self.targets(base)?, BTreeSet::new());
        let mut modules = targets.values().map(|target| target.module).filter(|module| read.insert(&module.name));
        modules.try_for_each(|module| module.read(&self.file).map(drop))
    }

    /// What it adds to the rank's matmuls, layer by layer.
    pub fn deltas<'a>(&'a self, base: &'a LoraBase) -> Result<impl Iterator<Item = Result<LoraDelta>> + 'a> {
        // The experts of a stacked module follow each other, so it is read once.
        let mut last: Option<(&Module, [Vec<f32>; 2])> = None;
        Ok(self.pieces(base)?.into_iter().map(move |piece| {
            let module = piece.target().module;
            let kept = last.take().filter(|(read, _)| std::ptr::eq(*read, module));
            let matrices = kept.map_or_else(|| module.read(&self.file), |(_, matrices)| Ok(matrices))?;
            Ok(piece.delta(&last.insert((module, matrices)).1))
        }))
    }

    /// Most memory that its deltas take on the rank, where those of matmuls have `element_bytes` a number and the others are f32.
    pub fn resident_bytes(&self, base: &LoraBase, element_bytes: usize) -> Result<usize> {
        let bytes = |piece: Piece<'_>| {
            let sides = [piece.weights.iter().map(|(weight, _)| weight.shape[0]).sum(), piece.weights[0].0.shape[1]];
            let numbers: usize = sides.iter().map(|side| side.next_multiple_of(PADDING[1])).sum();
            let element_bytes = if piece.matmul.is_matmul { element_bytes } else { size_of::<f32>() };
            piece.target().module.rank.next_multiple_of(PADDING[0]) * numbers * element_bytes
        };
        Ok(self.pieces(base)?.into_iter().map(bytes).sum())
    }

    fn pieces<'a>(&'a self, base: &'a LoraBase) -> Result<Vec<Piece<'a>>> {
        let (targets, mut pieces) = (self.targets(base)?, Vec::new());
        let module = |weight: &Weight| targets.get(&weight.name).map(|target| &target.module.name);
        for matmul in &base.own {
            let mut first_output = 0;
            for same in matmul.weights.chunk_by(|a, b| module(a) == module(b)) {
                let weights: Option<_> = same.iter().map(|weight| Some((weight, *targets.get(&weight.name)?))).collect();
                pieces.extend(weights.map(|weights| Piece { matmul, first_output, weights }));
                first_output += same.iter().map(|weight| weight.shape[0]).sum::<usize>();
            }
        }
        Ok(pieces)
    }
}

impl<'a> Piece<'a> {
    fn target(&self) -> Target<'a> {
        self.weights[0].1
    }

    /// From its module's matrices.
    fn delta(&self, [a, b]: &[Vec<f32>; 2]) -> LoraDelta {
        let Target { module, order, expert, is_transposed, .. } = self.target();
        let (rank, experts, width) = (module.rank, module.experts(), module.a.shape[1]);
        let reordered = match order {
            Order::Paired { heads, turned } => Some(rows_in_halves(b, module.b.shape[0], heads, turned)),
            _ => None,
        };
        let b = reordered.as_ref().unwrap_or(b);
        let matrix = |is_a: bool, places: &[usize], scale: f64| -> Vec<f32> {
            let at = |k: usize, at: usize| {
                if is_a { a[(expert * rank + k) * width + at] } else { b[(at * rank + k) * experts + expert] }
            };
            (0..rank).flat_map(|k| places.iter().map(move |place| (f64::from(at(k, *place)) * scale) as f32)).collect()
        };
        let rows =
            self.weights.iter().flat_map(|(weight, target)| own(weight, Axis::Rows).into_iter().map(|row| target.first_row + row));
        let down = matrix(!is_transposed, &own(self.weights[0].0, Axis::Columns), 1.0);
        let up = matrix(is_transposed, &rows.collect::<Vec<_>>(), module.scale);
        let Adaptable { key, stack_key, expert, is_matmul, .. } = *self.matmul;
        LoraDelta { key, first_output: self.first_output, rank, down, up, stack_key, expert, is_matmul }
    }
}

/// The rows or columns of the whole weight that the rank holds.
fn own(weight: &Weight, axis: Axis) -> Vec<usize> {
    match weight.cut.as_ref().filter(|cut| cut.axis == axis) {
        Some(cut) => cut.ranges.iter().cloned().flatten().collect(),
        None => (0..weight.shape[usize::from(axis == Axis::Columns)]).collect(),
    }
}

impl Adaptable {
    fn new(weights: Vec<Weight>, key: u64) -> Self {
        Self { weights, key, stack_key: key, expert: 0, is_matmul: true }
    }

    fn linear(linear: &Linear) -> Self {
        Self::new(linear.weights.clone(), linear.key())
    }

    fn weight(weight: &Weight) -> Self {
        Self::new(vec![weight.clone()], weight.key())
    }

    fn absorbed(kv_up: &Weight) -> Self {
        Self { is_matmul: false, ..Self::weight(kv_up) }
    }

    fn gated(mlp: &GatedMlp) -> [Self; 2] {
        [&mlp.gate_up, &mlp.down].map(Self::linear)
    }
}

/// Those of the layers, and on the leader those outside them.
fn adaptable_of(spec: &ModelSpec) -> Vec<Adaptable> {
    let layers = spec.layers.iter().flat_map(of_layer);
    if !spec.placement.rank.is_leader() {
        return layers.collect();
    }
    let table = &spec.embedding.weights[0];
    let lookup = Weight { shape: vec![table.shape[1], table.shape[0]], ..table.clone() };
    let lookup = Adaptable { is_matmul: false, ..Adaptable::new(vec![lookup], EMBEDDING_KEY) };
    let tied = || Adaptable::new(vec![Weight { name: "lm_head.weight".into(), ..table.clone() }], table.key());
    let projection = spec.layer_embeddings.iter().map(|embeddings| Adaptable::linear(&embeddings.projection));
    [lookup].into_iter().chain(projection).chain(layers).chain([spec.head.as_ref().map_or_else(tied, Adaptable::linear)]).collect()
}

fn of_layer(layer: &Layer) -> Vec<Adaptable> {
    let mut all = of_mixer(&layer.mixer);
    all.extend(layer.output.as_ref().filter(|_| !all.is_empty()).map(Adaptable::linear));
    match &layer.mlp {
        Mlp::Gated(mlp) => all.extend(Adaptable::gated(mlp)),
        Mlp::Gelu(mlp) => all.extend([&mlp.up, &mlp.down].map(Adaptable::linear)),
        Mlp::Moe(moe) => all.extend(of_mixture(moe)),
        Mlp::Absent => {}
    }
    all.extend(layer.input.iter().flat_map(|input| [&input.gate, &input.output]).map(Adaptable::linear));
    all
}

fn of_mixer(mixer: &Mixer) -> Vec<Adaptable> {
    match mixer {
        Mixer::Attention(attention) => vec![Adaptable::linear(&attention.qkv)],
        Mixer::SparseHeads(sparse) => vec![Adaptable::linear(&sparse.attention.qkv)],
        Mixer::Mla(mla) => {
            let linears = [&mla.down].into_iter().chain(mla.query_up.iter().map(|(_, up)| up));
            linears.map(Adaptable::linear).chain([Adaptable::absorbed(&mla.kv_up)]).collect()
        }
        Mixer::Sparse(sparse) => {
            let kv_up = if let SparseKeys::Latent(up) = &sparse.keys { Some(Adaptable::absorbed(up)) } else { None };
            [&sparse.down, &sparse.query_up].into_iter().map(Adaptable::linear).chain(kv_up).collect()
        }
        // GGUF files order its value heads otherwise than the model that an adapter was trained on.
        Mixer::DeltaNet(net) if net.recurrence.shape.tiled => Vec::new(),
        Mixer::DeltaNet(net) => {
            [&net.ordered_input()].into_iter().chain(net.low_rank.iter().flatten()).map(Adaptable::linear).collect()
        }
        Mixer::Mamba2(mamba) => vec![Adaptable::linear(&mamba.input)],
        Mixer::ShortConv(conv) => vec![Adaptable::linear(&conv.input)],
        Mixer::Absent => Vec::new(),
    }
}

fn of_mixture(moe: &Moe) -> Vec<Adaptable> {
    let mut all: Vec<_> = [&moe.router].into_iter().chain(&moe.shared_gate).map(Adaptable::weight).collect();
    all.extend(moe.shared.iter().flat_map(Adaptable::gated).chain(moe.latent.iter().flatten().map(Adaptable::linear)));
    let projections: [fn(&GatedMlp) -> &Linear; 2] = [|mlp| &mlp.gate_up, |mlp| &mlp.down];
    for projection in projections {
        let stack_key = projection(&moe.experts[0]).key();
        let routed = |(expert, mlp)| Adaptable { stack_key, expert, ..Adaptable::linear(projection(mlp)) };
        all.extend(moe.experts.iter().enumerate().map(routed));
    }
    all
}
