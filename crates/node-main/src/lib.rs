//! The `main` of `prefill-node` and `decode-node`. It gives the event loop of `millrace-node`, which has no LibTorch, the engine of
//! `millrace-model`.

mod command_line;
mod core_dumps;
mod placement;
mod start;

use std::process::ExitCode;

use millrace_checkpoint::spec::GpuStep;
use millrace_model::args::ComputeArgs;
use millrace_model::open::{self, ModelOptions};
use millrace_model::ranks::{Hosts, child_rank};
use millrace_node::serve::follower::{Follower, Following};
use millrace_node::serve::hosts::HostLinks;
use millrace_node::serve::process::{Opened, run_node};
use millrace_options::PoolSize;
use millrace_options::flags;
use millrace_options::{LimitFlags, NodeCommandLine, NodeFlags, Shared};
use millrace_types::message::Role;

use self::command_line::{Decode, Prefill};

/// Runs this process as `prefill-node`.
pub fn prefill() -> ExitCode {
    run(Role::Prefill, flags::parse::<Prefill>().flags)
}

/// Runs this process as `decode-node`, which also does the work of `millctl gpu-check`.
pub fn decode() -> ExitCode {
    millrace_model::device::gpu_check::run_if_asked().unwrap_or_else(|| run(Role::Decode, flags::parse::<Decode>().flags))
}

fn run(role: Role, flags: NodeCommandLine) -> ExitCode {
    core_dumps::leave_out_memory();
    let NodeCommandLine { node: Shared(node), limits, pool_size, engine, binding, hosts, .. } = flags.of_process();
    let mut node = limits.apply(node, pool_size != PoolSize::Unstated);
    let overrides = engine.hf_overrides.clone().unwrap_or_default();
    let ranks = usize::from(engine.parallel.tensor_parallel_size) * usize::from(engine.parallel.pipeline_parallel_size);
    if let Err(code) = start::watch(role, &node).and_then(|()| placement::apply(role, &mut node, &binding, (&engine, &hosts))) {
        return code;
    }
    let compute = ComputeArgs::from(engine);
    let default_step = compute.default_step();
    let compute = move |links: HostLinks| compute.on_hosts(Hosts::new(links.index, links.count, move || links.connect()));
    if let Some(follower) = Follower::of(role, &node, &hosts, child_rank().is_some()) {
        let node = node.clone();
        return follower.run(move |Following { links, on_serving, on_end, .. }| {
            start::begin(&links, &node);
            match links.fetch_model(&node, &overrides) {
                Ok(node) => compute(links).follow(&model(&node), node.threads(), &on_serving, on_end),
                Err(error) => format!("{error:#}"),
            }
        });
    }
    let mut node = limits.on_device(node, default_step);
    let cores = millrace_host::topology::Topology::of_process().parallelism();
    node.data_connections.get_or_insert(millrace_options::defaults::data_connections(cores, ranks));
    run_node(role, &node, &hosts, |links| {
        start::begin(&links, &node);
        let node = links.fetch_model(&node, &overrides)?;
        let steps = GpuStep::new(node.step_tokens, node.rows);
        let compute = compute(links).paged_on_gpu().within(limits.range(&node), limits.context_tokens());
        within_limits(compute.open_sized(&model(&node), node.threads(), pool_size, steps)?, &limits)
    })
}

fn model(node: &NodeFlags) -> ModelOptions<'_> {
    let NodeFlags { dtype, block_tokens, kv_blocks, .. } = *node;
    ModelOptions { path: &node.model, name: node.model_name.as_deref(), dtype, block_tokens, slots: kv_blocks as usize }
}

fn within_limits(opened: open::Opened, limits: &LimitFlags) -> anyhow::Result<Opened> {
    let open::Opened { engine, slab, identity, positions } = opened;
    // With sliding windows there are more blocks than whole ones, and this is an upper bound.
    let pool_tokens = slab.slots().saturating_mul(identity.layout.block_tokens.into());
    let positions = limits.context(positions, pool_tokens).map_err(anyhow::Error::msg)?;
    Ok(Opened { engine, slab, identity, positions })
}
