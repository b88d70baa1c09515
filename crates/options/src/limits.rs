//! vLLM's flags for a node's model and limits, and what they mean in terms of [`NodeFlags`].

use crate::flags::ModelFlags;
use crate::parsers::parse_step_tokens;
use clap::parser::ValueSource;
use clap::{ArgMatches, Args, Command};
use millrace_checkpoint::gpu::LimitRange;

use crate::defaults::CPU_STEP;
use crate::{NodeFlags, StepFlags, StepSize};

/// The most blocks that `--kv-blocks` takes.
const BLOCKS_MAX: usize = 1 << 24;

/// The flags, for `#[command(flatten)]` after [`Shared`](crate::Shared) [`NodeFlags`].
#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Model")]
pub struct LimitFlags {
    #[command(flatten)]
    served: ModelFlags,
    /// Token budget of every step, such as 2048 or 8K; in place of --step-tokens and --prompt-step-ms
    #[arg(long, value_name = "TOKENS", value_parser = parse_step_tokens, conflicts_with_all = ["step_tokens", "prompt_step_ms"])]
    #[arg(help_heading = "Scheduler")]
    max_num_batched_tokens: Option<u32>,
    /// Without a size, make the KV pool hold a sequence of this length if memory allows: for `millctl serve`
    #[arg(long, hide = true, value_name = "TOKENS")]
    default_pool_tokens: Option<usize>,
    #[command(flatten)]
    unstated: Unstated,
}

/// Which limits of a step were left at their defaults. It adds no flags.
#[derive(Clone, Copy, Debug)]
struct Unstated {
    step_tokens: bool,
    rows: bool,
    prompt_step_ms: bool,
}

impl Args for Unstated {
    fn augment_args(command: Command) -> Command {
        command
    }

    fn augment_args_for_update(command: Command) -> Command {
        command
    }
}

impl clap::FromArgMatches for Unstated {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let is_default = |id| matches.value_source(id) == Some(ValueSource::DefaultValue);
        Ok(Self { step_tokens: is_default("step_tokens"), rows: is_default("rows"), prompt_step_ms: is_default("prompt_step_ms") })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        Self::from_arg_matches(matches).map(|unstated| *self = unstated)
    }
}

impl LimitFlags {
    /// `node` with these flags applied. Unless the pool `is_sized` by a flag, it grows to hold the longest sequence.
    /// Exits with a usage error if the flags contradict each other.
    #[must_use]
    pub fn apply(&self, mut node: NodeFlags, is_sized: bool) -> NodeFlags {
        let usage = |reason| clap::Error::raw(clap::error::ErrorKind::ArgumentConflict, format!("{reason}\n")).exit();
        node.model = self.served.at_revision(&node.model).unwrap_or_else(usage);
        node.model_name = self.served.served_model_name.first().cloned().or(node.model_name);
        if self.max_num_batched_tokens.is_some() {
            let (max_num_batched_tokens, max_num_seqs) = (self.max_num_batched_tokens, Some(node.rows));
            resize_step(&mut node, StepFlags { step_tokens: None, max_num_batched_tokens, max_num_seqs }, CPU_STEP);
        }
        if let Some(tokens) = self.served.tokens_max().or(self.default_pool_tokens).filter(|_| !is_sized) {
            // The scheduler keeps one block free for growth.
            let blocks = tokens.div_ceil(node.block_tokens.into()) + 1;
            node.kv_blocks = node.kv_blocks.max(blocks.min(BLOCKS_MAX) as u32);
        }
        node
    }

    /// After [`Self::apply`]: `node` with a GPU's `default` step, where no flag has set it.
    #[must_use]
    pub fn on_device(&self, mut node: NodeFlags, default: Option<StepSize>) -> NodeFlags {
        let Some(default) = default else { return node };
        let given = self.given(&node);
        resize_step(&mut node, given, default);
        node
    }

    /// After [`Self::on_device`]: the limits that a GPU may lower those of `node` to.
    #[must_use]
    pub fn range(&self, node: &NodeFlags) -> LimitRange {
        let mut range = self.given(node).range(StepSize::new(node.step_tokens, node.rows));
        if !self.unstated.prompt_step_ms {
            range.most.long_prompts = node.prompt_step_ms > 0;
            range.least.long_prompts = range.most.long_prompts;
        }
        range
    }

    /// `--max-model-len`, if it is a number.
    #[must_use]
    pub fn context_tokens(&self) -> Option<usize> {
        self.served.tokens_max()
    }

    fn given(&self, node: &NodeFlags) -> StepFlags {
        StepFlags {
            step_tokens: (!self.unstated.step_tokens).then_some(node.step_tokens),
            max_num_batched_tokens: self.max_num_batched_tokens,
            max_num_seqs: (!self.unstated.rows).then_some(node.rows),
        }
    }

    /// The context length to serve of a model with `positions`, whose KV pool holds at most `pool_tokens`.
    ///
    /// # Errors
    /// `--max-model-len` exceeds the model's context length or the pool.
    pub fn context(&self, positions: usize, pool_tokens: usize) -> Result<usize, String> {
        let context = self.served.context(positions)?;
        if self.served.tokens_max().is_some() && context > pool_tokens {
            let advice = "lower it, or raise --kv-cache-size";
            return Err(format!("--max-model-len {context} exceeds the {pool_tokens} tokens that the KV pool holds; {advice}"));
        }
        Ok(context)
    }
}

fn resize_step(node: &mut NodeFlags, given: StepFlags, default: StepSize) {
    StepSize { tokens: node.step_tokens, sequences: node.rows } = given.on_device(default);
    node.prompt_step_ms = given.prompt_step_ms(node.prompt_step_ms);
}

#[cfg(test)]
mod tests {
    use clap::Parser;

    use super::*;
    use crate::Shared;

    #[derive(Parser)]
    struct Line {
        #[command(flatten)]
        node: Shared<NodeFlags>,
        #[command(flatten)]
        limits: LimitFlags,
    }

    fn parse(more: &str) -> Line {
        let required = "node --name n --cluster c --certs pki --model org/m --coordinators 1=127.0.0.1:7001";
        Line::parse_from(required.split(' ').chain(more.split(' ')))
    }

    #[test]
    fn vllm_flags_set_the_nodes_own() {
        let Line { node: Shared(node), limits } =
            parse("--max-num-batched-tokens 32 --max-model-len 64K --revision v2 --served-model-name a b");
        assert_eq!(limits.apply(node.clone(), true).kv_blocks, 2048);
        let node = limits.apply(node, false);
        assert_eq!((node.step_tokens, node.prompt_step_ms, node.rows, node.kv_blocks), (32, 0, 32, 4097));
        assert_eq!((node.model.to_str(), node.model_name.as_deref()), (Some("org/m@v2"), Some("a")));
    }

    #[test]
    fn a_gpus_defaults_replace_only_what_no_flag_has_set() {
        let limits = |flags: &str, defaults| {
            let Line { node: Shared(node), limits } = parse(flags);
            let node = limits.on_device(limits.apply(node, true), defaults);
            (node.step_tokens, node.rows)
        };
        let h100 = Some(StepSize::new(8192, 1024));
        assert_eq!([limits("--threads 1", None), limits("--threads 1", h100)], [(256, 64), (8192, 1024)]);
        assert_eq!([limits("--step-tokens 256", h100), limits("--max-num-seqs 64", h100)], [(256, 256), (8192, 64)]);
        assert_eq!(limits("--max-num-batched-tokens 32", h100), (32, 32));
    }

    #[test]
    fn only_unstated_limits_may_be_lowered() {
        for (flags, least) in [
            ("--threads 1", (512, 64, false)),
            ("--step-tokens 4096", (4096, 64, true)),
            ("--max-num-batched-tokens 4096", (4096, 64, false)),
            ("--max-num-seqs 600", (600, 600, false)),
            ("--prompt-step-ms 400", (512, 64, true)),
        ] {
            let Line { node: Shared(node), limits } = parse(flags);
            let node = limits.on_device(limits.apply(node, true), Some(StepSize::new(8192, 1024)));
            let lowest = limits.range(&node).least;
            assert_eq!((lowest.step_tokens, lowest.sequences, lowest.long_prompts), least, "{flags}");
        }
    }

    #[test]
    fn a_stated_length_must_fit_the_model_and_the_pool() {
        let context = |length: &str, positions| parse(&format!("--max-model-len {length}")).limits.context(positions, 64);
        assert_eq!((context("64", 512).unwrap(), context("auto", 512).unwrap()), (64, 512));
        assert!(context("65", 512).unwrap_err().contains("KV pool"));
        assert!(context("64", 63).unwrap_err().contains("context length of 63"));
    }
}
