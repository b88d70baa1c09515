//! The size of a node's step, from its flags and its device. Nodes and the commands that estimate one share this rule.

use clap::Args;
use millrace_checkpoint::gpu::{GpuLimits, LimitRange};

use crate::FromNode;
use crate::defaults::CPU_STEP;

/// The limits of a step.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct StepSize {
    /// The token budget.
    pub tokens: u32,
    /// Most sequences.
    pub sequences: u32,
}

impl StepSize {
    pub(crate) const fn new(tokens: u32, sequences: u32) -> Self {
        Self { tokens, sequences }
    }
}

impl From<(u32, u32)> for StepSize {
    fn from((tokens, sequences): (u32, u32)) -> Self {
        Self::new(tokens, sequences)
    }
}

/// The node flags that size a step, as far as they were given. For commands that estimate a node.
#[derive(Args, Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct StepFlags {
    /// `--step-tokens`.
    #[arg(from_node = "step-tokens", default_value = None)]
    pub step_tokens: Option<u32>,
    /// `--max-num-batched-tokens`.
    #[arg(from_node = "max-num-batched-tokens", conflicts_with = "step_tokens")]
    pub max_num_batched_tokens: Option<u32>,
    /// `--max-num-seqs`.
    #[arg(from_node = "max-num-seqs", default_value = None)]
    pub max_num_seqs: Option<u32>,
}

impl StepFlags {
    /// The step of a node with these flags, on a device with this `default`.
    #[must_use]
    pub fn on_device(self, default: StepSize) -> StepSize {
        let tokens = self.max_num_batched_tokens.or(self.step_tokens).unwrap_or(default.tokens);
        let sequences = self.max_num_seqs.unwrap_or(default.sequences.min(tokens).max(CPU_STEP.sequences));
        StepSize::new(tokens, sequences.min(self.max_num_batched_tokens.unwrap_or(u32::MAX)))
    }

    /// The limits that a GPU node with these flags may lower its `step` to.
    #[must_use]
    pub fn range(self, step: StepSize) -> LimitRange {
        let is_batched = self.max_num_batched_tokens.is_some();
        let mut range = LimitRange::below(GpuLimits { long_prompts: !is_batched, ..GpuLimits::new(step.tokens, step.sequences) });
        range.is_batched = is_batched;
        if is_batched || self.step_tokens.is_some() {
            range.state_tokens();
        }
        if self.max_num_seqs.is_some() {
            range.state_sequences();
        }
        range
    }

    /// The node's `--prompt-step-ms`, if it is `otherwise` without these flags. A budget for every step lets no prompt exceed it.
    #[must_use]
    pub fn prompt_step_ms(self, otherwise: u32) -> u32 {
        if self.max_num_batched_tokens.is_some() { 0 } else { otherwise }
    }
}
