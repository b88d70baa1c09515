//! The towers: patch embedding, transformer, and the projection into the decoder.
//!
//! Attention has no mask, so the order of patches is free. All towers here keep the patches of one token next to each other, which
//! makes pixel shuffle, pooling and merging one reshape.

use std::sync::Arc;

use millrace_checkpoint::Checkpoint;
use millrace_checkpoint::vision::{self, Processor, Tile, TowerKind, Vision};
use millrace_kernels::Packer;
use tch::{Device, Kind, Tensor};

use super::cpu::{CpuBlock, CpuPass};
use super::layers::{Angles, Block, LayerNorm, Linear, Module, Weight};
use crate::{ModelError, tensors};

type Result<T> = std::result::Result<T, ModelError>;

#[derive(Clone)]
pub(super) struct Tower {
    patches: Linear,
    /// `[side * side, hidden]`, row by row.
    positions: Weight,
    /// Empty once they are packed.
    blocks: Vec<Block>,
    /// The same for the CPU's kernels, and their threads.
    packed: Option<(Arc<[CpuBlock]>, usize)>,
    /// After the last block.
    norm: LayerNorm,
    projection: Projection,
    /// Each takes the output of a block, with the patches of a token side by side.
    deepstack: Vec<(usize, LayerNorm, Projection)>,
    rope_theta: Option<f64>,
}

/// From the patches of a token, side by side, to its embedding.
#[derive(Clone)]
enum Projection {
    Linear(Linear),
    /// Their mean, an RMS norm with this scale, and a linear layer.
    Pooled(Weight, Linear),
    Mlp([Linear; 2]),
}

impl Tower {
    pub(super) fn load(checkpoint: &Checkpoint, vision: &Vision, place: (Kind, Device)) -> Result<Self> {
        let (spec, find) = (&vision.tower, |prefixes: &[&str]| Module::find(checkpoint, prefixes, place));
        match &spec.kind {
            TowerKind::Idefics3 => {
                let shape = [spec.output, spec.hidden * spec.merge.pow(2)];
                let weight = find(&["connector"]).tensor("modality_projection.proj.weight", &shape)?;
                Self::siglip(&find(&["vision_model"]), spec, Projection::Linear(Linear { weight, bias: None }))
            }
            TowerKind::Gemma3 => {
                let projector = find(&["multi_modal_projector"]);
                let weight =
                    Weight(projector.tensor("mm_input_projection_weight", &[spec.hidden, spec.output])?.f_transpose(0, 1)?);
                let scale = projector.tensor("mm_soft_emb_norm.weight", &[spec.hidden])?;
                let module = find(&["vision_tower.vision_model", "vision_tower"]);
                Self::siglip(&module, spec, Projection::Pooled(scale, Linear { weight, bias: None }))
            }
            TowerKind::Qwen3 { deepstack, frames, theta } => Self::qwen3(&find(&["visual"]), spec, (deepstack, *frames, *theta)),
            other => unreachable!("there is no such tower: {other:?}"),
        }
    }

    fn siglip(module: &Module, spec: &vision::Tower, projection: Projection) -> Result<Self> {
        let &vision::Tower { hidden, intermediate, patch, eps, .. } = spec;
        let block = |index| {
            let layer = module.at(format_args!("encoder.layers.{index}"));
            let square = |name| layer.at("self_attn").linear(name, &[hidden, hidden]);
            Ok(Block {
                norms: [layer.norm("layer_norm1", hidden, eps)?, layer.norm("layer_norm2", hidden, eps)?],
                qkv: Linear::fused(&[square("q_proj")?, square("k_proj")?, square("v_proj")?])?,
                output: square("out_proj")?,
                mlp: [layer.linear("mlp.fc1", &[intermediate, hidden])?, layer.linear("mlp.fc2", &[hidden, intermediate])?],
                heads: spec.heads as i64,
            })
        };
        Ok(Self {
            patches: module.linear("embeddings.patch_embedding", &[hidden, 3, patch, patch])?,
            positions: module.tensor("embeddings.position_embedding.weight", &[spec.positions_side.pow(2), hidden])?,
            blocks: (0..spec.layers).map(block).collect::<Result<_>>()?,
            norm: module.norm("post_layernorm", hidden, eps)?,
            packed: None,
            projection,
            deepstack: Vec::new(),
            rope_theta: None,
        })
    }

    fn qwen3(module: &Module, spec: &vision::Tower, (deepstack, frames, theta): (&[usize], usize, f64)) -> Result<Self> {
        let &vision::Tower { hidden, intermediate, patch, eps, .. } = spec;
        let mlp = |module: Module, [input, middle, output]: [usize; 3]| {
            Ok::<_, ModelError>([module.linear("linear_fc1", &[middle, input])?, module.linear("linear_fc2", &[output, middle])?])
        };
        let block = |index| {
            let layer = module.at(format_args!("blocks.{index}"));
            Ok(Block {
                norms: [layer.norm("norm1", hidden, eps)?, layer.norm("norm2", hidden, eps)?],
                qkv: layer.linear("attn.qkv", &[3 * hidden, hidden])?,
                output: layer.linear("attn.proj", &[hidden, hidden])?,
                mlp: mlp(layer.at("mlp"), [hidden, intermediate, hidden])?,
                heads: spec.heads as i64,
            })
        };
        let merged = hidden * spec.merge.pow(2);
        let merger = |module: Module| mlp(module, [merged, merged, spec.output]).map(Projection::Mlp);
        let level = |(index, layer): (usize, &usize)| {
            let module = module.at(format_args!("deepstack_merger_list.{index}"));
            Ok((*layer, module.norm("norm", merged, eps)?, merger(module)?))
        };
        // A still image is the same in every frame, so the frames' weights add up.
        let mut patches = module.linear("patch_embed.proj", &[hidden, 3, frames, patch, patch])?;
        let by_frame = patches.weight.f_reshape([hidden as i64, 3, frames as i64, -1])?;
        patches.weight = Weight(by_frame.f_sum_dim_intlist(2, false, None)?.f_flatten(1, -1)?);
        Ok(Self {
            patches,
            positions: module.tensor("pos_embed.weight", &[spec.positions_side.pow(2), hidden])?,
            blocks: (0..spec.layers).map(block).collect::<Result<_>>()?,
            norm: module.norm("merger.norm", hidden, eps)?,
            packed: None,
            projection: merger(module.at("merger"))?,
            deepstack: deepstack.iter().enumerate().map(level).collect::<Result<_>>()?,
            rope_theta: Some(theta),
        })
    }

    /// Has the CPU's bf16 kernels compute the transformer layers.
    pub(super) fn pack(mut self, threads: usize) -> Result<Self> {
        let packer = Packer::new(threads);
        let blocks = std::mem::take(&mut self.blocks).into_iter().map(|block| CpuBlock::new(&block, &packer));
        Ok(Self { packed: Some((blocks.collect::<Result<_>>()?, threads)), ..self })
    }

    /// See [`millrace_core::engine::ImageEmbeddings`].
    pub(super) fn levels(&self) -> u16 {
        1 + self.deepstack.len() as u16
    }

    /// About the memory of its weights, and of the activations of the largest tile.
    pub(super) fn bytes(&self, vision: &Vision) -> u64 {
        let vision::Tower { layers, hidden, intermediate, patch, positions_side, merge, output, .. } = vision.tower;
        let (merged, levels) = (hidden * merge.pow(2), usize::from(self.levels()));
        let weights = layers * hidden * (4 * hidden + 2 * intermediate) + levels * merged * (merged.min(intermediate) + output);
        let patches = match vision.processor {
            // A CPU would take hours over the largest tile, so no memory is set aside for it there.
            Processor::Area { max_pixels, .. } if self.positions.device().is_cuda() => max_pixels as usize / patch.pow(2),
            _ => positions_side.pow(2),
        };
        let size = self.positions.kind().elt_size_in_bytes();
        let (weight_bytes, activation_bytes) = if self.packed.is_some() { (2, 4) } else { (size, size) };
        (weights * weight_bytes + patches * (8 * hidden + intermediate) * activation_bytes) as u64
    }

    /// `[tokens, levels, output]`, or `None` once `is_wanted` says no.
    pub(super) fn encode(&self, vision: &Vision, tile: &Tile, is_wanted: &dyn Fn() -> bool) -> Result<Option<Tensor>> {
        let spec = &vision.tower;
        let grid = Grid::of(tile, spec);
        let mut hidden = self.patches.apply(&self.pixels(vision, tile, grid)?)?.f_add(&self.positions_on(grid, spec)?)?;
        let angles = self.rope_theta.map(|theta| grid.angles(theta, spec.hidden / spec.heads, hidden.device())).transpose()?;
        let by_token = |hidden: &Tensor| hidden.f_reshape([grid.rows * grid.columns, -1]);
        let mut levels = Vec::new();
        let begin = |(blocks, threads): &(Arc<[CpuBlock]>, usize)| {
            CpuPass::new(&hidden, spec.heads, angles.as_ref(), *threads).map(|pass| (pass, blocks.clone()))
        };
        let mut cpu = self.packed.as_ref().map(begin).transpose()?;
        for index in 0..spec.layers {
            if !is_wanted() {
                return Ok(None);
            }
            let level = self.deepstack.iter().find(|(layer, ..)| *layer == index);
            if let Some((pass, blocks)) = &mut cpu {
                pass.apply(&blocks[index])?;
                if level.is_some() || index + 1 == spec.layers {
                    hidden = pass.hidden(hidden.kind())?;
                }
            } else {
                self.blocks[index].apply(&mut hidden, angles.as_ref())?;
            }
            if let Some((_, norm, projection)) = level {
                levels.push(projection.apply(&norm.apply(&by_token(&hidden)?)?, spec)?);
            }
        }
        levels.insert(0, self.projection.apply(&by_token(&self.norm.apply(&hidden)?)?, spec)?);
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

impl Projection {
    fn apply(&self, tokens: &Tensor, spec: &vision::Tower) -> Result<Tensor> {
        match self {
            Self::Linear(linear) => linear.apply(tokens),
            Self::Mlp([up, down]) => down.apply(&up.apply(tokens)?.f_gelu("none")?),
            Self::Pooled(scale, linear) => {
                let mean = tokens.f_reshape([tokens.size()[0], -1, spec.hidden as i64])?.f_mean_dim(1, false, Kind::Float)?;
                let inverse = mean.f_square()?.f_mean_dim(1, true, None)?.f_add_scalar(spec.eps)?.f_rsqrt()?;
                linear.apply(&mean.f_mul(&inverse)?.f_mul(scale)?.f_to_kind(tokens.kind())?)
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
        Ok(Angles([angles.f_cos()?, angles.f_sin()?]))
    }
}
