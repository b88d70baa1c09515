//! The memory of a vision tower, and of the largest image that it encodes.

use millrace_types::layout::Dtype;

use crate::Checkpoint;
use crate::vision::{Processor, Tower, TowerKind};

/// An image cannot reuse what smaller ones have left in LibTorch's cache, so a GPU reserves more than one image takes.
const CACHED_PERCENT: u64 = 160;

/// What a tower takes of rank 0's GPU.
#[derive(Clone, Copy, Debug)]
pub struct TowerNeeds {
    weight_bytes: u64,
    /// Activations for each pixel of a tile.
    pixel_bytes: u64,
    /// Pixels of the model's largest tile.
    tile_pixels: u64,
    /// Whether the model takes images of any size, so that smaller ones need less.
    is_scalable: bool,
}

impl TowerNeeds {
    /// `None` if the model has no tower that a node would load.
    pub fn of(checkpoint: &Checkpoint, dtype: Dtype) -> Option<Self> {
        let vision = checkpoint.vision().ok()??;
        if checkpoint.has_weights() && checkpoint.tower_spec(vision).is_err() {
            return None;
        }
        let tower = &vision.tower;
        let number_bytes = if dtype == Dtype::F32 { 4 } else { 2 };
        let patch_bytes = tower.patch_numbers() as u64 * number_bytes * CACHED_PERCENT / 100;
        let (tile_pixels, is_scalable) = match vision.processor {
            Processor::Area { max_pixels, .. } => (max_pixels, true),
            _ => ((tower.positions_side * tower.patch).pow(2) as u64, false),
        };
        let pixel_bytes = patch_bytes.div_ceil(tower.patch.pow(2) as u64);
        Some(Self { weight_bytes: tower.parameters() as u64 * number_bytes, pixel_bytes, tile_pixels, is_scalable })
    }

    /// The pixels of the model's largest image, if a limit can lower them.
    pub fn scalable_pixels(&self) -> Option<u64> {
        self.is_scalable.then_some(self.tile_pixels)
    }

    /// The weights, and one image of up to so many pixels.
    pub(super) fn bytes(&self, pixels_max: Option<u64>) -> u64 {
        let pixels = pixels_max.filter(|_| self.is_scalable).unwrap_or(u64::MAX).min(self.tile_pixels);
        self.weight_bytes + pixels * self.pixel_bytes
    }
}

impl Tower {
    /// About the numbers in its weights.
    pub fn parameters(&self) -> usize {
        let levels = if let TowerKind::Qwen3 { deepstack, .. } = &self.kind { 1 + deepstack.len() } else { 1 };
        let merged = self.hidden * self.merge.pow(2);
        let layer = self.hidden * (4 * self.hidden + 2 * self.intermediate);
        self.layers * layer + levels * merged * (merged.min(self.intermediate) + self.output)
    }

    /// About the numbers that a layer has at once for each patch.
    pub const fn patch_numbers(&self) -> usize {
        8 * self.hidden + self.intermediate
    }
}
