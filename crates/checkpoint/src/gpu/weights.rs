//! The bytes of weights on a GPU.

use std::collections::BTreeSet;

use millrace_types::layout::Dtype;

use crate::spec::{GatedMlp, Layer, Linear, Mixer, Mlp, SparseKeys, Weight};
use crate::{Checkpoint, ModelSpec};

/// Marlin pads a matrix to a multiple of so many outputs.
pub const MARLIN_TILE_OUTPUTS: usize = 128;
/// Marlin pads a matrix to a multiple of so many columns.
pub const MARLIN_TILE_COLUMNS: usize = 64;

type PackedBytes<'a> = Box<dyn Fn(&Weight) -> Option<usize> + 'a>;

/// How a GPU keeps a model's weights.
pub struct GpuWeights<'a> {
    dtype: Dtype,
    packed_bytes: PackedBytes<'a>,
    has_marlin: bool,
}

impl<'a> GpuWeights<'a> {
    /// `packed_bytes` gives the size of each weight that stays quantised. The others are in `dtype`.
    pub fn new(dtype: Dtype, packed_bytes: impl Fn(&Weight) -> Option<usize> + 'a) -> Self {
        Self { dtype, packed_bytes: Box::new(packed_bytes), has_marlin: false }
    }

    /// Quantised weights stay as the checkpoint has them.
    pub fn stored(checkpoint: &'a Checkpoint, dtype: Dtype) -> Self {
        Self::new(dtype, |weight| checkpoint.packed_or_estimated_bytes(weight))
    }

    /// Counts Marlin's padding of quantised experts. Other matrices of published models have whole tiles.
    #[must_use]
    pub fn with_marlin(self, has_marlin: bool) -> Self {
        Self { has_marlin: has_marlin && self.dtype == Dtype::Bf16, ..self }
    }

    /// The bytes of a model, or of a rank's part of it. N-gram tables stay on the host.
    pub fn bytes(&self, spec: &ModelSpec) -> u64 {
        // MLA's up projection is absorbed into two plain tensors.
        let absorbed = spec.layers.iter().filter_map(|layer| match &layer.mixer {
            Mixer::Mla(mla) => Some(&mla.kv_up.name),
            Mixer::Sparse(sparse) if let SparseKeys::Latent(up) = &sparse.keys => Some(&up.name),
            _ => None,
        });
        let absorbed: BTreeSet<&String> = absorbed.collect();
        let bytes = |weight: &Weight| match absorbed.contains(&weight.name) {
            true => self.plain_bytes(weight.elements()),
            false => self.weight_bytes(weight),
        };
        let listed: u64 = spec.weights().into_iter().filter(|weight| !weight.is_ngram_table()).map(bytes).sum();
        let omitted: u64 = spec.layers.iter().map(|layer| self.omitted_bytes(layer)).sum();
        listed + omitted + self.marlin_padding_bytes(spec)
    }

    /// A spec of the same size that lists only one of a layer's equal experts, and is therefore quick to divide. It cannot be loaded.
    pub fn abridge(&self, mut spec: ModelSpec) -> ModelSpec {
        for layer in &mut spec.layers {
            let Mlp::Moe(moe) = &mut layer.mlp else { continue };
            let first_bytes = self.expert_bytes(&moe.experts[0]);
            if moe.experts.iter().all(|expert| self.expert_bytes(expert) == first_bytes) {
                moe.omitted_experts += moe.experts.drain(1..).len();
            }
        }
        spec
    }

    /// The bytes of the experts that [`Self::abridge`] has left out of a layer.
    pub(super) fn omitted_bytes(&self, layer: &Layer) -> u64 {
        let Mlp::Moe(moe) = &layer.mlp else { return 0 };
        moe.omitted_experts as u64 * self.expert_bytes(&moe.experts[0])
    }

    fn expert_bytes(&self, expert: &GatedMlp) -> u64 {
        expert.tensors().filter(|weight| weight.is_stored()).map(|weight| self.weight_bytes(weight)).sum()
    }

    /// The bytes of one weight.
    pub fn weight_bytes(&self, weight: &Weight) -> u64 {
        (self.packed_bytes)(weight).map_or_else(|| self.plain_bytes(weight.elements()), |bytes| bytes as u64)
    }

    pub(super) fn plain_bytes(&self, numbers: usize) -> u64 {
        numbers as u64 * if self.dtype == Dtype::F32 { 4 } else { 2 }
    }

    fn marlin_padding_bytes(&self, spec: &ModelSpec) -> u64 {
        let padding = |linear: &Linear| {
            let numbers = linear.rows() * linear.columns();
            let padded =
                linear.rows().next_multiple_of(MARLIN_TILE_OUTPUTS) * linear.columns().next_multiple_of(MARLIN_TILE_COLUMNS);
            if padded == numbers {
                return 0;
            }
            let bytes: usize = linear.weights.iter().filter_map(|weight| (self.packed_bytes)(weight)).sum();
            (bytes * padded / numbers - bytes) as u64
        };
        let mut bytes = 0;
        for layer in spec.layers.iter().filter(|_| self.has_marlin) {
            if let Mlp::Moe(moe) = &layer.mlp {
                let listed: u64 = moe.experts.iter().map(|expert| padding(&expert.gate_up) + padding(&expert.down)).sum();
                bytes += listed * (1 + moe.omitted_experts as u64);
            }
        }
        bytes
    }
}
