//! Lowers a node's default limits until its KV pool is useful. A limit that a flag states is never changed.

use super::{Footprint, default_host_blocks};
use crate::spec::{GpuNeeds, GpuStep};

/// A pool is useful if it holds a sequence of so many tokens, or this share of what the lowest limits would leave.
pub(super) const USEFUL_TOKENS: u64 = 131_072;
const USEFUL_PERCENT: u64 = 95;
/// A budget above this is halved before a lone prompt loses its right to exceed it.
const LONG_PROMPT_STEP_TOKENS: u32 = 2048;
/// A chunk of a prompt may exceed the budget by an image whose tokens all attend to each other.
const IMAGE_SPAN_TOKENS: usize = 256;

/// The limits of a node that take GPU memory.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct GpuLimits {
    /// The token budget of a step.
    pub step_tokens: u32,
    /// Most sequences in a step.
    pub sequences: u32,
    /// Whether a lone prompt may exceed the budget, as `--prompt-step-ms` allows.
    pub long_prompts: bool,
    /// Pixels of the largest image; `None` for the model's own.
    pub image_pixels: Option<u64>,
    /// Whether the draft head is left out.
    pub drops_head: bool,
}

/// The limits that a node may choose from. Both ends agree in those that flags state.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct LimitRange {
    /// The defaults.
    pub most: GpuLimits,
    /// The lowest.
    pub least: GpuLimits,
    /// Whether the budget is from `--max-num-batched-tokens`, which excludes `--step-tokens`.
    pub is_batched: bool,
}

/// A node's GPUs and flags.
#[derive(Clone, Copy, Debug)]
pub struct Target {
    /// Of each GPU, as CUDA reports it.
    pub memory_bytes: u64,
    /// `--gpu-memory-utilization`.
    pub utilization: f64,
    /// What the limits may be.
    pub range: LimitRange,
    /// `--max-model-len`.
    pub context_tokens: Option<u64>,
    /// The size of the pool, if a flag states it. It may then take all of the GPU.
    pub blocks: Option<u64>,
}

/// The limits that a node takes, and the pool that they leave.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Fit {
    /// The highest that leave a useful pool, or else the lowest.
    pub limits: GpuLimits,
    /// Whole blocks; 0 if the model does not fit.
    pub blocks: u64,
    /// The longest sequence that they hold, with a host pool of the default size.
    pub tokens: u64,
}

impl GpuLimits {
    /// No default is lowered below these.
    pub const FLOOR: Self =
        Self { step_tokens: 512, sequences: 64, long_prompts: false, image_pixels: Some(1 << 20), drops_head: true };

    /// With the model's own images and draft head, and with long prompts.
    pub const fn new(step_tokens: u32, sequences: u32) -> Self {
        Self { step_tokens, sequences, long_prompts: true, image_pixels: None, drops_head: false }
    }

    /// The largest step that the scheduler makes within them.
    pub fn step(&self, block_tokens: u16) -> GpuStep {
        let mut step = GpuStep::new(self.step_tokens, self.sequences);
        if !self.long_prompts {
            // However many sequences decode, a prompt has room for a block.
            step.tokens =
                (self.step_tokens.max(self.sequences) as usize + IMAGE_SPAN_TOKENS).max(step.rows + usize::from(block_tokens));
        }
        step
    }

    /// The flags that state those limits which differ from `defaults`. Empty if none does.
    pub fn flags(&self, defaults: &Self) -> String {
        let mut flags = Vec::new();
        if self.long_prompts != defaults.long_prompts {
            flags.push(format!("--max-num-batched-tokens {}", self.step_tokens));
        } else if self.step_tokens != defaults.step_tokens {
            flags.push(format!("--step-tokens {}", self.step_tokens));
        }
        if self.sequences != defaults.sequences || !flags.is_empty() {
            flags.push(format!("--max-num-seqs {}", self.sequences));
        }
        if let Some(pixels) = self.image_pixels.filter(|_| self.image_pixels != defaults.image_pixels) {
            flags.push(format!("--max-image-pixels {pixels}"));
        }
        if self.drops_head != defaults.drops_head {
            flags.push("--speculative-config.method ngram".into());
        }
        flags.join(" ")
    }
}

impl LimitRange {
    /// No flag states any of the limits `most`.
    pub fn below(most: GpuLimits) -> Self {
        let step_tokens = most.step_tokens.min(GpuLimits::FLOOR.step_tokens);
        let sequences = most.sequences.min(GpuLimits::FLOOR.sequences);
        Self { most, least: GpuLimits { step_tokens, sequences, ..GpuLimits::FLOOR }, is_batched: false }
    }

    /// Flags state all of these limits.
    pub const fn stated(limits: GpuLimits) -> Self {
        Self { most: limits, least: limits, is_batched: false }
    }

    /// Keeps the token budget.
    pub const fn state_tokens(&mut self) {
        self.least.step_tokens = self.most.step_tokens;
        self.least.long_prompts = self.most.long_prompts;
    }

    /// Keeps the number of sequences, and a budget that has a token for each.
    pub fn state_sequences(&mut self) {
        self.least.sequences = self.most.sequences;
        self.least.step_tokens = self.least.step_tokens.max(self.most.sequences).min(self.most.step_tokens);
    }

    /// Keeps images of up to so many pixels.
    pub const fn state_image_pixels(&mut self, pixels: u64) {
        self.most.image_pixels = Some(pixels);
        self.least.image_pixels = Some(pixels);
    }
}

impl Target {
    /// With the default share of the GPU, and no stated context or pool.
    pub const fn new(memory_bytes: u64, range: LimitRange) -> Self {
        Self { memory_bytes, utilization: GpuNeeds::UTILIZATION, range, context_tokens: None, blocks: None }
    }

    /// What the node may take of each GPU.
    pub fn share_bytes(&self) -> u64 {
        if self.blocks.is_some() { self.memory_bytes } else { (self.memory_bytes as f64 * self.utilization) as u64 }
    }
}

impl Footprint {
    /// Halves the step or the largest image, whichever frees more memory, until the pool is useful. An automatic draft head goes only if
    /// that is not enough.
    pub fn fit(&self, target: &Target) -> Fit {
        let LimitRange { most, least, .. } = target.range;
        let lowest = self.fit_with(least, target);
        let stated_tokens = target.context_tokens.filter(|tokens| *tokens <= lowest.tokens).unwrap_or(1);
        let useful_tokens = USEFUL_TOKENS.min(lowest.tokens * USEFUL_PERCENT / 100).max(stated_tokens);
        let is_useful = |fit: &Fit| target.blocks.map_or(fit.tokens >= useful_tokens, |blocks| fit.blocks >= blocks);
        let may_drop_head = least.drops_head && self.ranks.iter().any(|rank| rank.head.is_some());
        let mut fit = lowest;
        for drops_head in [most.drops_head, most.drops_head || may_drop_head] {
            let mut next = Some(GpuLimits { drops_head, ..most });
            while let Some(limits) = next {
                fit = self.fit_with(limits, target);
                if is_useful(&fit) {
                    return fit;
                }
                next = self.lower_limits(limits, &least).into_iter().min_by_key(|lower| self.reserved_bytes(lower));
            }
        }
        fit
    }

    fn fit_with(&self, limits: GpuLimits, target: &Target) -> Fit {
        let blocks = self.blocks(&limits, target.share_bytes());
        Fit { limits, blocks, tokens: self.tokens(blocks, default_host_blocks(blocks, self.stateless_factor(), 0)) }
    }

    /// `limits` with a smaller step, and with smaller images, as far as `least` allows each.
    fn lower_limits(&self, limits: GpuLimits, least: &GpuLimits) -> Vec<GpuLimits> {
        let mut step = limits;
        let may_halve = limits.step_tokens > least.step_tokens;
        if limits.long_prompts && !least.long_prompts && (limits.step_tokens <= LONG_PROMPT_STEP_TOKENS || !may_halve) {
            step.long_prompts = false;
        } else {
            step.step_tokens = (limits.step_tokens / 2).max(least.step_tokens);
            step.sequences = (limits.sequences / 2).max(least.sequences);
        }
        let mut images = limits;
        let pixels = self.tower.and_then(|tower| tower.scalable_pixels()).map(|own| limits.image_pixels.unwrap_or(own));
        if let Some((pixels, pixels_min)) = pixels.zip(least.image_pixels).filter(|(pixels, pixels_min)| pixels > pixels_min) {
            images.image_pixels = Some((pixels / 2).max(pixels_min));
        }
        [step, images].into_iter().filter(|lower| *lower != limits).collect()
    }

    /// What the fullest GPU needs beside its pool.
    fn reserved_bytes(&self, limits: &GpuLimits) -> u64 {
        let needs = (0..self.ranks.len()).map(|index| self.needs(index, limits));
        needs.map(|own| own.weight_bytes + own.step_bytes).max().unwrap_or(0)
    }
}
