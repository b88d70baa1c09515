//! The flags that describe simulated nodes. Those that a node has too are its own declarations.

use std::path::Path;

use anyhow::{Result, ensure};
use bytesize::ByteSize;
use clap::Args;
use millload::plan::{Plan, Slo};
use millload::trace::recorded_block_tokens;
use millrace_options::{FromNode, StepFlags};
use millrace_simulator::{Pool, Setup};
use millrace_timing::{Device, Model, Precision};
use millrace_types::layout::KvDtype;

use super::drafts::DraftArgs;

const BLOCK_TOKENS: u16 = 64;

#[derive(Args, Clone, Debug)]
#[command(next_help_heading = "Simulated nodes")]
pub struct NodeArgs {
    /// llama-8b, llama-70b, qwen3-32b, qwen3.5-9b, gemma-3-12b, gpt-oss-20b, qwen3-235b, deepseek-v3.2, a model directory or its config.json, a GGUF file, or a Hugging Face id; no weights are read
    #[arg(long, default_value = "llama-8b")]
    pub model: String,
    /// h100, h200, a100, rtx-pro-6000, rtx-4090, or a file from `millload timing fit`. `size` takes a list, such as h100,a100
    #[arg(long, default_value = "h100")]
    pub device: String,
    /// The same for prefill nodes, if they differ
    #[arg(long, value_name = "DEVICE")]
    prefill_device: Option<String>,
    /// Format of the model's matrices: bf16 or fp8
    #[arg(long, default_value = "bf16")]
    pub weights: Precision,
    #[arg(from_node = "kv-dtype", default_value = "bf16", help = "Data type of the KV cache: bf16 or fp8")]
    pub kv_dtype: KvDtype,
    #[arg(from_node = "block-tokens", default_value = None)]
    #[arg(help = "Tokens per KV block: 16, 32, 64, 128 or 256. Small blocks simulate more slowly \
        [default: 64, or that of the cluster that recorded the trace]")]
    block_tokens: Option<u16>,
    #[command(flatten)]
    drafts: DraftArgs,
    #[arg(from_node = "gpu-memory-utilization")]
    gpu_memory_utilization: Option<f64>,
    #[arg(from_node = "kv-blocks", default_value = None)]
    pub kv_blocks: Option<u32>,
    /// The same for prefill nodes, if it differs
    #[arg(long, value_name = "KV_BLOCKS", value_parser = clap::value_parser!(u32).range(1..))]
    pub prefill_kv_blocks: Option<u32>,
    #[arg(from_node = "kv-host-size")]
    #[arg(help = "A node's host memory for KV, including a copy of the GPUs' pool; 0 for no host tier [default: twice that pool]")]
    pub kv_host_size: Option<ByteSize>,
    #[arg(from_node = "kv-offload")]
    pub kv_offload: bool,
    #[arg(from_node = "kv-disk-size", help = "Each node's disk tier")]
    pub kv_disk_size: Option<ByteSize>,
    #[arg(from_node = "kv-shared-size", help = "Shared storage for all nodes together")]
    pub kv_shared_size: Option<ByteSize>,
    #[arg(from_node = "kv-write-delay")]
    pub kv_write_delay: Option<u16>,
    #[arg(from_node = "kv-index-share")]
    pub kv_index_share: Option<u32>,
    /// A node's bandwidth to its disk, and to shared storage, in gigabits a second
    #[arg(long, default_value_t = 40.0, value_name = "GBPS", value_parser = positive)]
    pub storage_gbps: f64,
    /// The rate of a node's KV transfers in each direction, in gigabits a second [default: 40 for each of its GPUs; extrapolated from one data connection on a virtual link, never measured on a network]
    #[arg(long, value_name = "GBPS", value_parser = positive)]
    pub link_gbps: Option<f64>,
    /// Coordinators that take requests in turn, each with its own queue
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = clap::value_parser!(u32).range(1..=64))]
    pub gateways: u32,
    /// Serve a request that cannot meet the SLO after those that can, instead of refusing it
    #[arg(long)]
    pub serve_late: bool,
    /// A cluster setting, as for `millctl config set`; may be repeated. The two SLO settings follow --slo unless set here
    #[arg(long = "set", value_name = "KEY=VALUE", value_parser = setting)]
    pub settings: Vec<(String, String)>,
}

impl NodeArgs {
    /// The nodes that replay `plan`. Larger blocks than a recording's would lose much of the hit rate of its short prompts.
    pub fn for_plan(&self, plan: &Plan) -> Self {
        Self { block_tokens: self.block_tokens.or_else(|| recorded_block_tokens(plan)), ..self.clone() }
    }

    /// The kinds of GPU that prefill nodes may have, and those of the other nodes, as values of `Pool::device`.
    pub fn devices_by_role(&self) -> [Vec<usize>; 2] {
        let kinds = self.kinds();
        let numbers = |list: &str| (0..kinds.len()).filter(|at| device_list(list).contains(&kinds[*at])).collect();
        [numbers(self.prefill_device.as_ref().unwrap_or(&self.device)), numbers(&self.device)]
    }

    /// `pool` with what the flags state for prefill nodes alone.
    pub const fn as_prefill_pool(&self, mut pool: Pool) -> Pool {
        pool.device_blocks = self.prefill_kv_blocks;
        pool
    }

    /// Each kind of GPU that a flag names, once. There is at least one.
    pub fn kinds(&self) -> Vec<&str> {
        let mut kinds = Vec::new();
        for kind in [Some(&self.device), self.prefill_device.as_ref()].into_iter().flatten().flat_map(|list| device_list(list)) {
            if !kinds.contains(&kind) {
                kinds.push(kind);
            }
        }
        kinds
    }

    /// A cluster of such nodes that is told of `slo`. The caller sets the replicas and ranks of its pools.
    pub fn setup(&self, slo: &Slo, step: StepFlags) -> Result<Setup> {
        ensure!(self.kv_dtype != KvDtype::Int8, "a GPU does not keep int8 KV; use --kv-dtype bf16 or fp8");
        let model = Model::open(&self.model, self.kv_dtype, self.block_tokens.unwrap_or(BLOCK_TOKENS))?.with_weights(self.weights);
        let kinds = self.kinds();
        let mut setup = Setup::new(model, Device::open(kinds[0])?);
        setup.other_devices = kinds[1..].iter().map(|kind| Device::open(kind)).collect::<Result<_, _>>()?;
        let between_tokens = slo.tpot_ms.into_iter().chain(slo.gap_ms).reduce(f64::min);
        for (key, ms, ms_max) in [("slo.ttft_ms", slo.ttft_ms, 600_000.0), ("slo.tpot_ms", between_tokens, 60_000.0)] {
            if let Some(ms) = ms.filter(|_| self.settings.iter().all(|(set, _)| set != key)) {
                setup.settings.push((key.into(), ms.ceil().min(ms_max).to_string()));
            }
        }
        setup.settings.extend(self.settings.iter().cloned());
        setup.drafts = self.drafts.drafts()?;
        setup.size_steps(step);
        setup.gpu_memory_utilization = self.gpu_memory_utilization.unwrap_or(setup.gpu_memory_utilization);
        (setup.device_blocks, setup.host_bytes) = (self.kv_blocks, self.kv_host_size.map(|size| size.as_u64()));
        [setup.disk_bytes, setup.shared_bytes] =
            [self.kv_disk_size, self.kv_shared_size].map(|size| size.unwrap_or_default().as_u64());
        setup.storage_bytes_per_s = self.storage_gbps * 1e9 / 8.0;
        match self.link_gbps {
            Some(gbps) => setup.link_bytes_per_s = gbps * 1e9 / 8.0,
            None => setup.has_default_connections = true,
        }
        let has_storage = setup.disk_bytes > 0 || setup.shared_bytes > 0;
        ensure!(self.kv_write_delay.is_none() || has_storage, "--kv-write-delay needs --kv-disk-size or --kv-shared-size");
        (setup.write_delay_us, setup.index_share) =
            (self.kv_write_delay.map(|seconds| u64::from(seconds) * 1_000_000), self.kv_index_share);
        (setup.gateways, setup.serves_late, setup.kv_offload) = (self.gateways, self.serve_late, self.kv_offload);
        Ok(setup)
    }
}

/// The entries of a list of GPUs. The name of a file may have commas itself.
fn device_list(text: &str) -> Vec<&str> {
    if Path::new(text).is_file() { vec![text] } else { text.split(',').map(str::trim).collect() }
}

pub fn positive(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|number| (1e-6..=1e7).contains(number)).ok_or_else(|| "expected a number from 1e-6 to 1e7".into())
}

pub fn share(text: &str) -> Result<f64, String> {
    positive(text).ok().filter(|share| *share <= 1.0).ok_or_else(|| "expected a number above 0 and at most 1".into())
}

pub fn seconds(text: &str) -> Result<f64, String> {
    text.parse().ok().filter(|seconds| (0.0..=1e7).contains(seconds)).ok_or_else(|| "expected seconds from 0 to 1e7".into())
}

fn setting(text: &str) -> Result<(String, String), String> {
    text.split_once('=').map(|(key, value)| (key.into(), value.into())).ok_or_else(|| "expected KEY=VALUE".into())
}
