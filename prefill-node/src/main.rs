//! The prefill node: assign -> batch -> device -> sender. It introduces the engine of `millrace-model` to the shell of `millrace-node`;
//! what a step holds and what may be sent is decided in `millrace-core`.

use std::process::ExitCode;

use clap::Parser;
use millrace_core::message::Role;
use millrace_model::args::ComputeArgs;
use millrace_model::open::{self, ModelOptions};
use millrace_model::pool_size::{PoolSize, StepLimits};
use millrace_model::ranks::{Hosts, child_rank};
use millrace_node::flags;
use millrace_node::serve::args::OLDER_NAMES;
use millrace_node::serve::follower::{Follower, Following};
use millrace_node::serve::hosts::HostLinks;
use millrace_node::serve::process::{Opened, run_node};
use millrace_options::{NodeCommandLine, NodeFlags, Shared};

/// A Millrace prefill node: computes prompts and streams their KV to decode nodes.
#[derive(Parser, Clone, Debug)]
#[command(name = "prefill-node", version, after_help = OLDER_NAMES)]
struct Args {
    #[command(flatten)]
    flags: NodeCommandLine,
}

fn main() -> ExitCode {
    let NodeCommandLine { node: Shared(node), limits, pool_size, engine, hosts, .. } = flags::parse::<Args>().flags.of_process();
    let node = limits.apply(node, pool_size != PoolSize::Unstated);
    let overrides = engine.hf_overrides.clone().unwrap_or_default();
    let compute = ComputeArgs::from(engine);
    let default_step = compute.default_step();
    let compute = move |links: HostLinks| compute.on_hosts(Hosts::new(links.index, links.count, move || links.connect()));
    if let Some(follower) = Follower::of(Role::Prefill, &node, &hosts, child_rank().is_some()) {
        let node = node.clone();
        return follower.run(move |Following { links, on_serving, on_end, .. }| match links.fetch_model(&node, &overrides) {
            Ok(node) => compute(links).follow(&model(&node), node.threads(), &on_serving, on_end),
            Err(error) => format!("{error:#}"),
        });
    }
    let node = limits.on_device(node, default_step);
    run_node(Role::Prefill, &node, &hosts, |links| {
        let node = links.fetch_model(&node, &overrides)?;
        let steps = StepLimits::new(node.step_tokens, node.rows);
        let opened = compute(links).paged_on_gpu().open_sized(&model(&node), node.threads(), pool_size, steps)?;
        let open::Opened { engine, slab, identity, positions } = opened;
        // With sliding windows there are more blocks than whole ones, and this is an upper bound.
        let pool_tokens = slab.slots().saturating_mul(identity.layout.block_tokens.into());
        let positions = limits.context(positions, pool_tokens).map_err(std::io::Error::other)?;
        Ok(Opened { engine, slab, identity, positions })
    })
}

fn model(node: &NodeFlags) -> ModelOptions<'_> {
    let NodeFlags { dtype, block_tokens, kv_blocks, .. } = *node;
    ModelOptions { path: &node.model, name: node.model_name.as_deref(), dtype, block_tokens, slots: kv_blocks as usize }
}
