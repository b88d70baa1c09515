//! The released form of [`LimitFlags`].
#![allow(deprecated)]

use clap::Args;
use millrace_kernels::slab::KvSlab;
use millrace_options::{LimitFlags, NodeFlags};

/// The flags, for `#[command(flatten)]` after [`super::Shared`] [`NodeFlags`].
#[derive(Args, Clone, Debug)]
pub struct Limits {
    #[command(flatten)]
    flags: LimitFlags,
}

impl Limits {
    /// See [`LimitFlags::apply`].
    #[must_use]
    pub fn apply(&self, node: NodeFlags, is_sized: bool) -> NodeFlags {
        self.flags.apply(node, is_sized)
    }

    /// [`LimitFlags::on_device`] with the default as `(step tokens, sequences)`.
    #[must_use]
    pub fn on_device(&self, node: NodeFlags, defaults: Option<(u32, u32)>) -> NodeFlags {
        self.flags.on_device(node, defaults.map(Into::into))
    }

    /// The context length to serve of a model with `positions`, whose pool is `slab`.
    ///
    /// # Errors
    /// `--max-model-len` exceeds the model's context length or the pool.
    pub fn context(&self, positions: usize, slab: &KvSlab, block_tokens: u16) -> anyhow::Result<usize> {
        self.flags.context(positions, slab.slots().saturating_mul(block_tokens.into())).map_err(anyhow::Error::msg)
    }
}
