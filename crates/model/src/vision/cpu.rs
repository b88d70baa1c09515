//! A tower's transformer layers in the CPU backend's bf16 kernels, which are faster than LibTorch's and fuse the norms.
//!
//! The attention kernel is causal, and a tower's attention is not. So the keys and values of `n` patches are stored twice in a row,
//! and the queries stand at positions `n..2n` with a window of `n`: each then sees every patch exactly once.

use std::sync::Arc;

use millrace_kernels::{
    Chunk, ChunkAttention, DecodeShape, Element, Format, Into, Isa, KvSlab, Matrix, Norm, Packer, Precision, Products, Source,
    convert, elementwise, rope,
};
use tch::{Device, Kind, Tensor};

use super::layers::{self, Angles, Block};
use crate::{ModelError, tensors};

const BLOCK_TOKENS: usize = 16;

type Result<T> = std::result::Result<T, ModelError>;

/// A [`Block`] with packed weights.
pub(super) struct CpuBlock {
    norms: [LayerNorm; 2],
    qkv: Linear,
    output: Linear,
    mlp: [Linear; 2],
}

struct LayerNorm {
    weight: Vec<f32>,
    bias: Vec<f32>,
    eps: f64,
}

struct Linear {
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
    hidden: Vec<f32>,
    qkv: Vec<f32>,
    attended: Vec<f32>,
    activated: Vec<f32>,
}

impl CpuBlock {
    pub(super) fn new(block: &Block, packer: &Packer) -> Result<Self> {
        let linear = |linear: &layers::Linear| {
            let (halves, format) = (convert::rounded(&tensors::to_f32(&linear.weight)?), Format::for_bf16(Isa::best()));
            let matrix =
                packer.pack(linear.weight.size()[1] as usize, &[Source { format, bytes: bytemuck::cast_slice(&halves) }])?;
            let bias = linear.bias.as_deref().map_or_else(|| Ok(vec![0.0; matrix.rows()]), tensors::to_f32)?;
            Ok::<_, ModelError>(Linear { matrix, bias })
        };
        let norm = |norm: &layers::LayerNorm| {
            Ok::<_, ModelError>(LayerNorm {
                weight: tensors::to_f32(&norm.weight)?,
                bias: tensors::to_f32(&norm.bias)?,
                eps: norm.eps,
            })
        };
        Ok(Self {
            norms: [norm(&block.norms[0])?, norm(&block.norms[1])?],
            qkv: linear(&block.qkv)?,
            output: linear(&block.output)?,
            mlp: [linear(&block.mlp[0])?, linear(&block.mlp[1])?],
        })
    }
}

impl Linear {
    /// `out = linear(norm(x))`.
    fn set(&self, products: &mut Products, x: &[f32], LayerNorm { weight, bias, eps }: &LayerNorm, out: &mut Vec<f32>) {
        let own = self.bias.as_slice();
        out.resize(x.len() / self.matrix.columns() * own.len(), 0.0);
        products.team().chunks(out, own.len(), 1, |_, row| row.copy_from_slice(own));
        products.multiply(x, Some(Norm { weight, bias: Some(bias), eps: *eps }), &self.matrix, Into::Add(out));
    }

    /// `out += linear(x)`.
    fn add(&self, products: &mut Products, x: &[f32], out: &mut [f32]) {
        products.team().chunks(out, self.bias.len(), 1, |_, row| elementwise::add(row, &self.bias));
        products.multiply(x, None, &self.matrix, Into::Add(out));
    }
}

impl CpuPass {
    /// `hidden`: `[patches, hidden]`.
    pub(super) fn new(hidden: &Tensor, heads: usize, angles: Option<&Angles>, threads: usize) -> Result<Self> {
        let (patches, head_dim) = (hidden.size()[0] as usize, hidden.size()[1] as usize / heads);
        let (element, scale) = (Element::Bf16, (head_dim as f32).powf(-0.5));
        let shape = DecodeShape { heads, kv_heads: heads, head_dim, latent: None, block_tokens: BLOCK_TOKENS, element, scale };
        let numbers = |Angles([cos, sin]): &Angles| Ok::<_, ModelError>([tensors::to_f32(cos)?, tensors::to_f32(sin)?]);
        Ok(Self {
            products: Products::new(threads, Isa::best(), Precision { exact: false, bytes_rows_max: usize::MAX }),
            attention: ChunkAttention::default(),
            slab: KvSlab::new(shape.cell_bytes(), 1, Self::slots(patches))?,
            shape,
            angles: angles.map(numbers).transpose()?,
            patches,
            attended: vec![0.0; hidden.numel()],
            hidden: tensors::to_f32(hidden)?,
            qkv: Vec::new(),
            activated: Vec::new(),
        })
    }

    pub(super) fn apply(&mut self, block: &CpuBlock) -> Result<()> {
        block.qkv.set(&mut self.products, &self.hidden, &block.norms[0], &mut self.qkv);
        self.rotate();
        self.attend()?;
        block.output.add(&mut self.products, &self.attended, &mut self.hidden);
        block.mlp[0].set(&mut self.products, &self.hidden, &block.norms[1], &mut self.activated);
        let isa = self.products.isa();
        self.products.team().chunks(&mut self.activated, block.mlp[0].bias.len(), 1, |_, row| elementwise::gelu(isa, row));
        block.mlp[1].add(&mut self.products, &self.activated, &mut self.hidden);
        Ok(())
    }

    pub(super) fn hidden(&self, kind: Kind) -> Result<Tensor> {
        tensors::from_f32(&self.hidden, &[self.patches as i64, self.width() as i64], kind, Device::Cpu)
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
        self.products.team().chunks(&mut self.qkv, 3 * width, 1, |patch, qkv| {
            rope::rotate(isa, &mut qkv[..2 * width], &cos[patch * half..][..half], &sin[patch * half..][..half]);
        });
    }

    fn attend(&mut self) -> Result<()> {
        let (width, patches, slots) = (self.width(), self.patches, Self::slots(self.patches));
        let (shape, slab, qkv, team) = (&self.shape, &*self.slab, self.qkv.as_slice(), self.products.team());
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
        let chunk = Chunk { queries: qkv, stride: 3 * width, start: patches, tokens: patches, window: Some(patches) };
        let cell = |block: usize| slab.read(block % slots, 0);
        Ok(self.attention.attend_with_sinks((team, self.products.isa()), shape, (&chunk, None), &cell, &mut self.attended)?)
    }
}
