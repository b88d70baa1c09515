//! A loaded tower: patch embedding, transformer, and the projections into the decoder. It follows a [`spec::TowerSpec`].
//!
//! Attention has no mask, so the order of patches is free. The patches of one token are kept next to each other, which makes pixel
//! shuffle, pooling and merging one reshape.

use std::sync::Arc;

use millrace_checkpoint::spec;
use millrace_checkpoint::vision::{self, Tile, Vision};
use millrace_simd::matrix::Packer;
use tch::{Device, Kind, Tensor};

use super::Result;
use super::cpu::{self, CpuPass};
use super::layers::{Layer, TowerPass};
use super::libtorch::{Linear, Loader, Norm, TensorPass, Weight};
use crate::backend::rope::Angles;
use crate::tensors;

#[derive(Clone)]
pub(super) struct Tower {
    patches: Linear,
    /// `[side * side, hidden]`, row by row.
    positions: Weight,
    rope_theta: Option<f64>,
    layers: Layers,
    projectors: Vec<Projector>,
}

/// The transformer layers, for the backend that computes them.
#[derive(Clone)]
enum Layers {
    LibTorch(Vec<Layer<Linear, Norm>>),
    Cpu { layers: Arc<[Layer<cpu::Linear, cpu::Norm>]>, threads: usize },
}

/// See [`spec::Projector`].
#[derive(Clone)]
struct Projector {
    layer: usize,
    norm: Norm,
    projection: Projection,
}

/// See [`spec::Projection`].
#[derive(Clone)]
enum Projection {
    Linear(Linear),
    Pooled(Norm, Linear),
    Mlp([Linear; 2]),
}

impl Tower {
    /// With `cpu_threads`, the CPU's bf16 kernels compute the transformer layers.
    pub(super) fn load(loader: &Loader<'_>, spec: &spec::TowerSpec, cpu_threads: Option<usize>) -> Result<Self> {
        Ok(Self {
            patches: patch_embedding(loader, &spec.patches)?,
            positions: loader.single(&spec.positions)?,
            rope_theta: spec.rope_theta,
            layers: Layers::load(loader, &spec.layers, cpu_threads)?,
            projectors: spec.projectors.iter().map(|projector| Projector::load(loader, projector)).collect::<Result<_>>()?,
        })
    }

    /// See [`millrace_types::engine::ImageEmbeddings`].
    pub(super) fn levels(&self) -> u16 {
        self.projectors.len() as u16
    }

    /// About the memory of its weights.
    pub(super) fn weight_bytes(&self, vision: &Vision) -> u64 {
        let number_bytes = if let Layers::Cpu { .. } = self.layers { 2 } else { self.positions.kind().elt_size_in_bytes() };
        (vision.tower.parameters() * number_bytes) as u64
    }

    /// About the memory of the activations of a tile of the trained size. A CPU would take hours over the largest.
    pub(super) fn activation_bytes(&self, vision: &Vision) -> u64 {
        vision.tower.positions_side.pow(2) as u64 * self.patch_bytes(&vision.tower)
    }

    /// About the host memory that [`Self::encode`] takes for a tile of so many tokens.
    pub(super) fn host_bytes(&self, spec: &vision::Tower, tokens: u32) -> u64 {
        /// A pixel's bytes in their two orders, and its three numbers in two types.
        const PIXEL_BYTES: u64 = 4 + 3 + 2 * 12;
        let patches = u64::from(tokens) * spec.merge.pow(2) as u64;
        let activations = if self.positions.device().is_cuda() { 0 } else { self.patch_bytes(spec) };
        patches * (activations + spec.patch.pow(2) as u64 * PIXEL_BYTES)
    }

    fn patch_bytes(&self, spec: &vision::Tower) -> u64 {
        let size = if let Layers::Cpu { .. } = self.layers { 4 } else { self.positions.kind().elt_size_in_bytes() };
        (spec.patch_numbers() * size) as u64
    }

    /// `[tokens, levels, output]`, or `None` once `is_wanted` says no.
    pub(super) fn encode(&self, vision: &Vision, tile: &Tile, is_wanted: &dyn Fn() -> bool) -> Result<Option<Tensor>> {
        let spec = &vision.tower;
        let grid = Grid::of(tile, spec);
        let hidden = self.patches.apply(&self.pixels(vision, tile, grid)?)?.f_add(&self.positions_on(grid, spec)?)?;
        let angles = self.rope_theta.map(|theta| grid.angles(theta, spec.hidden / spec.heads, hidden.device())).transpose()?;
        match &self.layers {
            Layers::LibTorch(layers) => self.run(TensorPass::new(hidden, spec.heads, angles), layers, grid, is_wanted),
            Layers::Cpu { layers, threads } => {
                self.run(CpuPass::new(&hidden, spec.heads, angles, *threads)?, layers, grid, is_wanted)
            }
        }
    }

    /// Runs the layers, and each projector after its layer.
    fn run<P: TowerPass>(
        &self,
        mut pass: P,
        layers: &[Layer<P::Linear, P::Norm>],
        grid: Grid,
        is_wanted: &dyn Fn() -> bool,
    ) -> Result<Option<Tensor>> {
        let mut levels: Vec<Tensor> = self.projectors.iter().map(|_| Tensor::new()).collect();
        for (index, layer) in layers.iter().enumerate() {
            if !is_wanted() {
                return Ok(None);
            }
            layer.apply(&mut pass)?;
            for (level, projector) in levels.iter_mut().zip(&self.projectors).filter(|(_, projector)| projector.layer == index) {
                *level = projector.apply(&pass.hidden()?, grid.rows * grid.columns)?;
            }
        }
        Ok(Some(Tensor::f_stack(&levels, 1)?))
    }

    /// `[patches, 3 * patch * patch]`, normalised. Pixels beyond the last whole patch are dropped, as a convolution drops them.
    fn pixels(&self, vision: &Vision, tile: &Tile, Grid { rows, columns, merge }: Grid) -> Result<Tensor> {
        let ([width, height], patch, device) = (tile.size.map(i64::from), vision.tower.patch as i64, self.positions.device());
        let bytes = tensors::from_bytes(&tile.pixels, &[height, width, 4], Kind::Uint8, device)?;
        let bytes = bytes.f_narrow(0, 0, rows * merge * patch)?.f_narrow(1, 0, columns * merge * patch)?.f_narrow(2, 0, 3)?;
        let bytes = bytes.f_reshape([rows, merge, patch, columns, merge, patch, 3])?.f_permute([0, 3, 1, 4, 6, 2, 5])?;
        let channels = |at: usize| tensors::from_f32(&vision.normalize.map(|channel| channel[at]), &[3, 1], Kind::Float, device);
        let mut numbers = bytes.f_reshape([-1, 3, patch * patch])?.f_to_kind(Kind::Float)?;
        Ok(numbers.f_mul_(&channels(0)?)?.f_add_(&channels(1)?)?.f_to_kind(self.positions.kind())?.f_flatten(1, 2)?)
    }

    /// The learned positions, interpolated to a tile of another size.
    fn positions_on(&self, grid: Grid, spec: &vision::Tower) -> Result<Tensor> {
        let (side, size) = (spec.positions_side as i64, [grid.rows * grid.merge, grid.columns * grid.merge]);
        let mut table = self.positions.f_reshape([side, side, -1])?;
        if size != [side; 2] {
            let planes = table.f_to_kind(Kind::Float)?.f_unsqueeze(0)?.f_permute([0, 3, 1, 2])?;
            table = planes.f_upsample_bilinear2d(size, true, None, None)?.f_squeeze_dim(0)?.f_permute([1, 2, 0])?;
        }
        Ok(grid.by_token(&table)?.f_to_kind(self.positions.kind())?)
    }
}

/// The convolution as a matmul. A still image is the same in every frame, so the frames' weights add up.
fn patch_embedding(loader: &Loader<'_>, spec: &spec::Linear) -> Result<Linear> {
    let Linear { weight, bias } = loader.linear(spec)?;
    let by_frame = weight.f_flatten(-2, -1)?;
    let summed = if by_frame.dim() == 4 { by_frame.f_sum_dim_intlist(2, false, None)? } else { by_frame };
    Ok(Linear { weight: Weight(summed.f_flatten(1, -1)?), bias })
}

impl Layers {
    fn load(loader: &Loader<'_>, specs: &[spec::TowerLayer], cpu_threads: Option<usize>) -> Result<Self> {
        let Some(threads) = cpu_threads else {
            let layer = |spec| Layer::load(spec, |linear| loader.linear(linear), |norm| loader.norm(norm));
            return Ok(Self::LibTorch(specs.iter().map(layer).collect::<Result<_>>()?));
        };
        let packer = Packer::new(threads);
        let linear = |linear: &spec::Linear| cpu::Linear::pack(&loader.linear(linear)?, &packer);
        let layer = |spec| Layer::load(spec, linear, |norm| cpu::Norm::of(&loader.norm(norm)?));
        Ok(Self::Cpu { layers: specs.iter().map(layer).collect::<Result<_>>()?, threads })
    }
}

impl Projector {
    fn load(loader: &Loader<'_>, spec: &spec::Projector) -> Result<Self> {
        let projection = match &spec.projection {
            spec::Projection::Linear(linear) => Projection::Linear(loader.linear(linear)?),
            spec::Projection::Pooled(norm, matrix) => {
                let weight = Weight(loader.single(matrix)?.f_transpose(0, 1)?);
                Projection::Pooled(loader.norm(norm)?, Linear { weight, bias: None })
            }
            spec::Projection::Mlp([up, down]) => Projection::Mlp([loader.linear(up)?, loader.linear(down)?]),
        };
        Ok(Self { layer: spec.layer, norm: loader.norm(&spec.norm)?, projection })
    }

    /// From `[patches, hidden]` to `[tokens, output]`.
    fn apply(&self, hidden: &Tensor, tokens: i64) -> Result<Tensor> {
        let merged = self.norm.apply(&hidden.f_reshape([-1, self.norm.weight.size()[0]])?)?.f_reshape([tokens, -1])?;
        match &self.projection {
            Projection::Linear(linear) => linear.apply(&merged),
            Projection::Mlp([up, down]) => down.apply(&up.apply(&merged)?.f_gelu("none")?),
            Projection::Pooled(norm, linear) => {
                let mean = merged.f_reshape([tokens, -1, hidden.size()[1]])?.f_mean_dim(1, false, Kind::Float)?;
                let inverse = mean.f_square()?.f_mean_dim(1, true, None)?.f_add_scalar(norm.eps)?.f_rsqrt()?;
                linear.apply(&mean.f_mul(&inverse)?.f_mul(&norm.weight)?.f_to_kind(merged.kind())?)
            }
        }
    }
}

/// The tokens of a tile, each of `merge` by `merge` patches.
#[derive(Clone, Copy)]
struct Grid {
    rows: i64,
    columns: i64,
    merge: i64,
}

impl Grid {
    fn of(tile: &Tile, spec: &vision::Tower) -> Self {
        let [columns, rows] = tile.size.map(|pixels| i64::from(pixels) / (spec.patch * spec.merge) as i64);
        Self { rows, columns, merge: spec.merge as i64 }
    }

    /// From `[rows of patches, columns of patches, width]` to `[patches, width]` in the tower's order.
    fn by_token(self, patches: &Tensor) -> Result<Tensor> {
        let Self { rows, columns, merge } = self;
        Ok(patches.f_reshape([rows, merge, columns, merge, -1])?.f_transpose(1, 2)?.f_flatten(0, 3)?)
    }

    /// Half of a head's rotary pairs follow the patch's row, and half its column.
    fn angles(self, theta: f64, head_dim: usize, device: Device) -> Result<Angles> {
        let (pairs, rows, columns) = (head_dim / 4, self.rows * self.merge, self.columns * self.merge);
        let frequencies: Vec<f32> = (0..pairs).map(|pair| 1.0 / (theta as f32).powf(pair as f32 / pairs as f32)).collect();
        let frequencies = Tensor::f_from_slice(&frequencies)?.f_to_device(device)?;
        let axis = |count: i64, other: i64| {
            let angles = Tensor::f_arange(count, (Kind::Float, device))?.f_outer(&frequencies)?;
            angles.f_unsqueeze(other)?.f_expand([rows, columns, -1], false)
        };
        let angles = self.by_token(&Tensor::f_cat(&[axis(rows, 1)?, axis(columns, 0)?], 2)?)?;
        Ok(Angles { cos: angles.f_cos()?, sin: angles.f_sin()? })
    }
}
