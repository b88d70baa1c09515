//! vLLM's flags for a node's model and limits, and what they mean in terms of [`NodeFlags`].

use clap::Args;
use millrace_kernels::slab::KvSlab;
use millrace_net::args::parse_step_tokens;
use millrace_net::flags::ModelFlags;

use crate::serve::args::NodeFlags;

/// The most blocks that `--kv-blocks` takes.
const BLOCKS_MAX: usize = 1 << 22;

/// The flags, for `#[command(flatten)]` beside [`NodeFlags`].
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Model")]
pub struct Limits {
    #[command(flatten)]
    served: ModelFlags,
    /// Token budget of every step, such as 2048 or 8K; in place of --step-tokens and --prompt-step-ms
    #[arg(long, value_name = "TOKENS", value_parser = parse_step_tokens, conflicts_with_all = ["step_tokens", "prompt_step_ms"])]
    #[arg(help_heading = "Scheduler")]
    max_num_batched_tokens: Option<u32>,
    /// Without a size, make the KV pool hold a sequence of this length if memory allows: for `millctl serve`
    #[arg(long, hide = true, value_name = "TOKENS")]
    default_pool_tokens: Option<usize>,
}

impl Limits {
    /// `node` with these flags applied. Unless the pool `is_sized` by a flag, it grows to hold the longest sequence.
    /// Exits with a usage error if the flags contradict each other.
    #[must_use]
    pub fn apply(&self, mut node: NodeFlags, is_sized: bool) -> NodeFlags {
        let usage = |reason| clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, format!("{reason}\n")).exit();
        node.model = self.served.at_revision(&node.model).unwrap_or_else(usage);
        node.model_name = self.served.served_model_name.first().cloned().or(node.model_name);
        if let Some(tokens) = self.max_num_batched_tokens {
            (node.step_tokens, node.prompt_step_ms, node.rows) = (tokens, 0, node.rows.min(tokens));
        }
        if let Some(tokens) = self.served.tokens_max().or(self.default_pool_tokens).filter(|_| !is_sized) {
            // The scheduler keeps one block free for growth.
            let blocks = tokens.div_ceil(node.block_tokens.into()) + 1;
            node.kv_blocks = node.kv_blocks.max(blocks.min(BLOCKS_MAX) as u32);
        }
        node
    }

    /// The context length to serve of a model with `positions`, whose pool is `slab`.
    ///
    /// # Errors
    /// `--max-model-len` exceeds the model's context length or the pool.
    pub fn context(&self, positions: usize, slab: &KvSlab, block_tokens: u16) -> anyhow::Result<usize> {
        let context = self.served.context(positions).map_err(anyhow::Error::msg)?;
        // With sliding windows there are more blocks than whole ones, and this is an upper bound.
        let held = slab.slots().saturating_mul(block_tokens.into());
        anyhow::ensure!(
            self.served.tokens_max().is_none() || context <= held,
            "--max-model-len {context} exceeds the {held} tokens that the KV pool holds; lower it, or raise --kv-cache-size"
        );
        Ok(context)
    }
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        node: NodeFlags,
        #[command(flatten)]
        limits: Limits,
    }

    fn parse(more: &str) -> Line {
        let required = "node --name n --cluster c --certs pki --model org/m --coordinators 1=127.0.0.1:7001";
        Line::parse_from(required.split(' ').chain(more.split(' ')))
    }

    #[test]
    fn vllm_flags_set_the_nodes_own() {
        let Line { node, limits } = parse("--max-num-batched-tokens 32 --max-model-len 64K --revision v2 --served-model-name a b");
        assert_eq!(limits.apply(node.clone(), true).kv_blocks, 2048);
        let node = limits.apply(node, false);
        assert_eq!((node.step_tokens, node.prompt_step_ms, node.rows, node.kv_blocks), (32, 0, 32, 4097));
        assert_eq!((node.model.to_str(), node.model_name.as_deref()), (Some("org/m@v2"), Some("a")));
    }

    #[test]
    fn a_stated_length_must_fit_the_model_and_the_pool() {
        let slab = KvSlab::new(64, 1, 4).unwrap();
        let context = |length: &str, positions| parse(&format!("--max-model-len {length}")).limits.context(positions, &slab, 16);
        assert_eq!((context("64", 512).unwrap(), context("auto", 512).unwrap()), (64, 512));
        assert!(context("65", 512).unwrap_err().to_string().contains("KV pool"));
        assert!(context("64", 63).unwrap_err().to_string().contains("context length of 63"));
    }
}
