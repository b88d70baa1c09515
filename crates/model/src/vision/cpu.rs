//! A tower's operations in the CPU backend's bf16 kernels, which are faster than LibTorch's and fuse the norms.
//!
//! The attention kernel is causal, and a tower's attention is not. So the keys and values of `n` patches are stored twice in a row,
//! and the queries stand at positions `n..2n` with a window of `n`: each then sees every patch exactly once.

use std::sync::Arc;

use millrace_kernels::KvSlab;
use millrace_simd::attention::DecodeShape;
use millrace_simd::chunk::{Chunk, ChunkAttention};
use millrace_simd::element::Element;
use millrace_simd::isa::Isa;
use millrace_simd::matrix::{Format, Matrix, Packer, Source};
use millrace_simd::product::{Into, Precision, Products};
use millrace_simd::{convert, elementwise, rope};
use tch::{Device, Kind, Tensor};

use super::layers::TowerPass;
use super::{Result, libtorch};
use crate::backend::rope::Angles;
use crate::tensors;

const BLOCK_TOKENS: usize = 16;

pub(super) struct Norm {
    weight: Vec<f32>,
    bias: Option<Vec<f32>>,
    eps: f64,
}

pub(super) struct Linear {
    matrix: Matrix,
    bias: Vec<f32>,
}

/// One tile on its way through the layers.
pub(super) struct CpuPass {
    products: Products,
    attention: ChunkAttention,
    shape: DecodeShape,
    slab: Arc<KvSlab>,
    /// Cosines and sines.
    angles: Option<[Vec<f32>; 2]>,
    patches: usize,
    /// Of the tower's tensors.
    kind: Kind,
    hidden: Vec<f32>,
    /// What [`TowerPass::project`] gave.
    projected: Vec<f32>,
    attended: Vec<f32>,
    /// Whether `mixed` is `attended`, and not `projected`.
    has_attended: bool,
}

impl Norm {
    pub(super) fn of(norm: &libtorch::Norm) -> Result<Self> {
        let bias = norm.bias.as_deref().map(tensors::to_f32).transpose()?;
        Ok(Self { weight: tensors::to_f32(&norm.weight)?, bias, eps: norm.eps })
    }
}

impl Linear {
    pub(super) fn pack(linear: &libtorch::Linear, packer: &Packer) -> Result<Self> {
        let (halves, format) = (convert::rounded(&tensors::to_f32(&linear.weight)?), Format::for_bf16(Isa::best()));
        let matrix = packer.pack(linear.weight.size()[1] as usize, &[Source { format, bytes: bytemuck::cast_slice(&halves) }])?;
        let bias = linear.bias.as_deref().map_or_else(|| Ok(vec![0.0; matrix.rows()]), tensors::to_f32)?;
        Ok(Self { matrix, bias })
    }
}

impl TowerPass for CpuPass {
    type Linear = Linear;
    type Norm = Norm;

    fn project(&mut self, Norm { weight, bias, eps }: &Norm, linear: &Linear) -> Result<()> {
        let (norm, own) = (millrace_simd::Norm { weight, bias: bias.as_deref(), eps: *eps }, linear.bias.as_slice());
        self.projected.resize(self.patches * own.len(), 0.0);
        self.products.team().chunks(&mut self.projected, own.len(), 1, |_, row| row.copy_from_slice(own));
        self.products.multiply(&self.hidden, Some(norm), &linear.matrix, Into::Add(&mut self.projected));
        self.has_attended = false;
        Ok(())
    }

    fn attend(&mut self) -> Result<()> {
        self.rotate();
        self.store();
        let (patches, slots, slab) = (self.patches, Self::slots(self.patches), &*self.slab);
        let chunk =
            Chunk { queries: &self.projected, stride: 3 * self.width(), start: patches, tokens: patches, window: Some(patches) };
        let (cell, compute) = (|block: usize| slab.read(block % slots, 0), (self.products.team(), self.products.isa()));
        self.has_attended = true;
        Ok(self.attention.attend_with_sinks(compute, &self.shape, (&chunk, None), &cell, &mut self.attended)?)
    }

    fn gelu(&mut self) -> Result<()> {
        let (width, isa) = (self.projected.len() / self.patches, self.products.isa());
        self.products.team().chunks(&mut self.projected, width, 1, |_, row| elementwise::gelu(isa, row));
        Ok(())
    }

    fn project_add(&mut self, linear: &Linear) -> Result<()> {
        let mixed = if self.has_attended { &self.attended } else { &self.projected };
        self.products.team().chunks(&mut self.hidden, linear.bias.len(), 1, |_, row| elementwise::add(row, &linear.bias));
        self.products.multiply(mixed, None, &linear.matrix, Into::Add(&mut self.hidden));
        Ok(())
    }

    fn hidden(&self) -> Result<Tensor> {
        tensors::from_f32(&self.hidden, &[self.patches as i64, self.width() as i64], self.kind, Device::Cpu)
    }
}

impl CpuPass {
    /// `hidden`: `[patches, hidden]`.
    pub(super) fn new(hidden: &Tensor, heads: usize, angles: Option<Angles>, threads: usize) -> Result<Self> {
        let (patches, head_dim) = (hidden.size()[0] as usize, hidden.size()[1] as usize / heads);
        let (element, scale) = (Element::Bf16, (head_dim as f32).powf(-0.5));
        let shape = DecodeShape { heads, kv_heads: heads, head_dim, latent: None, block_tokens: BLOCK_TOKENS, element, scale };
        let numbers = |Angles { cos, sin }| -> Result<_> { Ok([tensors::to_f32(&cos)?, tensors::to_f32(&sin)?]) };
        Ok(Self {
            products: Products::new(threads, Isa::best(), Precision { exact: false, bytes_rows_max: usize::MAX }),
            attention: ChunkAttention::default(),
            slab: KvSlab::new(shape.cell_bytes(), 1, Self::slots(patches))?,
            shape,
            angles: angles.map(numbers).transpose()?,
            patches,
            kind: hidden.kind(),
            hidden: tensors::to_f32(hidden)?,
            projected: Vec::new(),
            attended: vec![0.0; hidden.numel()],
            has_attended: false,
        })
    }

    /// Where the patches fill whole blocks, the second copy is the same blocks again.
    fn slots(patches: usize) -> usize {
        if patches.is_multiple_of(BLOCK_TOKENS) { patches / BLOCK_TOKENS } else { (2 * patches).div_ceil(BLOCK_TOKENS) }
    }

    fn width(&self) -> usize {
        self.shape.heads * self.shape.head_dim
    }

    fn rotate(&mut self) {
        let Some([cos, sin]) = &self.angles else { return };
        let (width, half, isa) = (self.width(), self.shape.head_dim / 2, self.products.isa());
        self.products.team().chunks(&mut self.projected, 3 * width, 1, |patch, qkv| {
            rope::rotate(isa, &mut qkv[..2 * width], &cos[patch * half..][..half], &sin[patch * half..][..half]);
        });
    }

    /// Writes the keys and values to the slab.
    fn store(&self) {
        let (width, patches, slots) = (self.width(), self.patches, Self::slots(self.patches));
        let (shape, slab, qkv, team) = (&self.shape, &*self.slab, self.projected.as_slice(), self.products.team());
        let bytes = shape.vector_bytes();
        team.each(slots, 1, |slot| {
            let mut cell = slab.write(slot, 0);
            for offset in 0..BLOCK_TOKENS {
                let kv = &qkv[(slot * BLOCK_TOKENS + offset) % patches * 3 * width + width..][..2 * width];
                for (run, vector) in kv.chunks_exact(shape.head_dim).enumerate() {
                    shape.element.write(vector, &mut cell[(run * BLOCK_TOKENS + offset) * bytes..][..bytes]);
                }
            }
        });
    }
}
