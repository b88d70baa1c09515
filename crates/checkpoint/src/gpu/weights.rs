//! The bytes of weights on a GPU.

use std::collections::BTreeSet;

use millrace_types::layout::Dtype;

use crate::spec::{Linear, Mixer, Mlp, SparseKeys, Weight};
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
        Self::new(dtype, checkpoint.packed_or_estimated_bytes())
    }

    /// Counts Marlin's padding of quantised experts. Other matrices of published models have whole tiles.
    #[must_use]
    pub fn with_marlin(self, has_marlin: bool) -> Self {
        Self { has_marlin: has_marlin && self.dtype == Dtype::Bf16, ..self }
    }

    /// The bytes of a model, or of a rank's part of it.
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
        spec.weights().into_iter().map(bytes).sum::<u64>() + self.marlin_padding_bytes(spec)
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
                bytes += moe.experts.iter().map(|expert| padding(&expert.gate_up) + padding(&expert.down)).sum::<u64>();
            }
        }
        bytes
    }
}
