//! The prefill node: assign -> batch -> device -> sender. It introduces the engine of `millrace-model` to the shell of `millrace-node`;
//! what a step holds and what may be sent is decided in `millrace-core`.

use std::process::ExitCode;

use clap::Parser;
use millrace_core::message::Role;
use millrace_model::args::ComputeArgs;
use millrace_model::open::{self as model, ModelOptions};
use millrace_model::pool_size::{PoolSize, StepLimits};
use millrace_node::flags;
use millrace_node::limits::Limits;
use millrace_node::serve::args::NodeFlags;
use millrace_node::serve::process::{Opened, run_node};

/// A Millrace prefill node: computes prompts and streams their KV to decode nodes.
#[derive(Parser, Clone, Debug)]
#[command(name = "prefill-node", version)]
struct Args {
    #[command(flatten)]
    node: NodeFlags,
    #[command(flatten)]
    limits: Limits,
    #[command(flatten, next_help_heading = "KV cache")]
    pool_size: PoolSize,
    #[command(flatten, next_help_heading = "Engine")]
    compute: ComputeArgs,
}

fn main() -> ExitCode {
    let Args { node, limits, pool_size, compute } = flags::parse();
    let node = limits.apply(node, pool_size != PoolSize::Unstated);
    run_node(Role::Prefill, &node, || {
        let model = ModelOptions {
            path: &node.model,
            name: node.model_name.as_deref(),
            dtype: node.dtype,
            block_tokens: node.block_tokens,
            slots: node.kv_blocks as usize,
        };
        let steps = StepLimits::new(node.step_tokens, node.rows);
        let model::Opened { engine, slab, identity, positions } = compute.open_sized(&model, node.threads(), pool_size, steps)?;
        let positions = limits.context(positions, &slab, identity.layout.block_tokens)?;
        Ok(Opened { engine, slab, identity, positions })
    })
}
