//! The flags of a node's engine: its device, ranks, fast paths, adapters and drafts.

use std::path::PathBuf;

use clap::{Args, ValueEnum, value_parser};
use millrace_checkpoint::HfOverrides;
use millrace_checkpoint::lora::{LORA_RANK_MAX, LoraModule};
use millrace_types::layout::KvDtype;

use crate::declarations::with_defaults;
use crate::speculative::DRAFT_TOKENS;
use crate::{GpuMemoryFlags, SpeculativeConfig};

/// Most draft tokens of a sequence in one step.
pub const DRAFT_TOKENS_MAX: usize = millrace_types::speculate::DRAFT_POSITIONS_MAX;

/// How the engine computes.
#[derive(Args, Clone, Debug)]
pub struct EngineFlags {
    /// Tokens in a step above which LibTorch's matmul replaces the built-in kernels: a number, `never`, or `measured` at startup
    #[arg(long, env = "MILLRACE_LIBTORCH_ABOVE", default_value = "measured", value_parser = parse_switch)]
    pub libtorch_above: Switch,
    /// Make a sequence's logits bitwise independent of its batch; slower
    #[arg(long, env = "MILLRACE_BATCH_INVARIANT")]
    pub batch_invariant: bool,
    /// Format of the weights in memory: `file`, or with --dtype bf16, `bf16` or `q8_0`
    #[arg(long, env = "MILLRACE_WEIGHTS", default_value = "file", value_parser = parse_weights)]
    pub weights: Weights,
    /// Data type of the KV cache, the same on every node: `auto` (as --dtype), `bf16`, `f32`, `int8` (CPU) or `fp8` (GPU)
    #[arg(long, visible_alias = "kv-cache-dtype", env = "MILLRACE_KV_DTYPE", value_name = "TYPE")]
    pub kv_dtype: Option<KvDtype>,
    /// JSON of fields that replace those of the model's config.json; the same on every node and coordinator
    #[arg(long, value_name = "JSON")]
    pub hf_overrides: Option<HfOverrides>,
    /// The device: `cpu`, or `cuda:N`, which needs the libraries from `make setup-cuda`
    #[arg(long, env = "MILLRACE_DEVICE", default_value = "cpu")]
    pub device: Device,
    /// The memory of a GPU.
    #[command(flatten, next_help_heading = "KV cache")]
    pub gpu_memory: GpuMemoryFlags,
    /// The fast paths of a GPU.
    #[command(flatten, next_help_heading = "Engine")]
    pub fast_paths: FastPathFlags,
    /// How the model is split.
    #[command(flatten, next_help_heading = "Parallelism")]
    pub parallel: ParallelFlags,
    /// LoRA adapters.
    #[command(flatten, next_help_heading = "LoRA adapters")]
    pub lora: LoraFlags,
    /// Run the CUDA decoder, with its device and host pools, on the CPU: for tests
    #[arg(long, hide = true, env = "MILLRACE_LIBTORCH_DECODER")]
    pub libtorch_decoder: bool,
    /// Most draft tokens that speculative decoding verifies for a sequence in one step; 0 turns it off
    #[arg(long, env = "MILLRACE_SPECULATIVE_TOKENS", default_value_t = DRAFT_TOKENS, value_name = "N")]
    #[arg(value_parser = value_parser!(u8).range(..=DRAFT_TOKENS_MAX as i64), help_heading = "Speculative decoding")]
    pub speculative_tokens: u8,
    /// A small model with the same tokenizer that drafts tokens, beside the lookup in the request's context: directory, GGUF file or Hugging Face id
    #[arg(long, env = "MILLRACE_DRAFT_MODEL", value_name = "MODEL", help_heading = "Speculative decoding")]
    pub draft_model: Option<PathBuf>,
    /// How to draft, as in vLLM: {"method": "mtp", "num_speculative_tokens": 2}. The methods are mtp, eagle3, ngram and draft_model. Short: -sc
    #[arg(long, env = "MILLRACE_SPECULATIVE_CONFIG", value_name = "JSON", help_heading = "Speculative decoding")]
    pub speculative_config: Option<SpeculativeConfig>,
    /// Plan a decode step while the one before computes, also on a CPU; on a GPU this is the default. A pipeline has its own overlap
    #[arg(long, overrides_with = "no_async_scheduling", help_heading = "Scheduler")]
    pub async_scheduling: bool,
    /// Plan each step only when the one before has ended
    #[arg(long, overrides_with = "async_scheduling", help_heading = "Scheduler")]
    pub no_async_scheduling: bool,
    /// Do not load the model's vision encoder; a request whose image a node would have to encode fails
    #[arg(long, env = "MILLRACE_LANGUAGE_MODEL_ONLY", help_heading = "Model")]
    pub language_model_only: bool,
    /// Pixels of the largest image that a node encodes; gateways scale larger ones down [default: the model's, or less if a GPU's memory is short]
    #[arg(long, value_name = "PIXELS", value_parser = value_parser!(u64).range(1..), help_heading = "Model")]
    pub max_image_pixels: Option<u64>,
    /// Compute checksums of the KV instead of the model, with this delay for each token: for tests of the cluster
    #[arg(long, hide = true, value_name = "MICROSECONDS")]
    pub checksum_engine: Option<u64>,
}

/// The flags that choose fast paths.
#[derive(Args, Clone, Debug, Default)]
pub struct FastPathFlags {
    /// Do not use CUDA graphs; the same as --disable-fast-paths graphs
    #[arg(long, env = "MILLRACE_ENFORCE_EAGER")]
    pub enforce_eager: bool,
    /// Fast paths of a GPU to replace with LibTorch's plain operators
    #[arg(long, env = "MILLRACE_DISABLE_FAST_PATHS", value_delimiter = ',', value_name = "PATHS")]
    pub disable_fast_paths: Vec<FastPath>,
    /// Do not compare a GPU's fast paths with the plain operators at startup
    #[arg(long, env = "MILLRACE_SKIP_FAST_PATH_CHECK")]
    pub skip_fast_path_check: bool,
    /// On a CPU, read a shared prefix's KV once for each sequence; results are the same
    #[arg(long, env = "MILLRACE_DISABLE_CASCADE_ATTN")]
    pub disable_cascade_attn: bool,
    /// Run the CUDA decoder and its kernels on the CPU, with the mock driver on the loader's path: for tests
    #[arg(long, hide = true, env = "MILLRACE_MOCK_DRIVER")]
    pub mock_driver: bool,
}

/// How a model is split.
#[derive(Args, Clone, Copy, Debug)]
pub struct ParallelFlags {
    /// Split each layer over this many ranks, one process and one device each; with --device cuda:N they take cuda:N, cuda:N+1, ...
    #[arg(long, env = "MILLRACE_TENSOR_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = value_parser!(u8).range(1..=64))]
    pub tensor_parallel_size: u8,
    /// Split the layers into this many pipeline stages, each with --tensor-parallel-size ranks
    #[arg(long, env = "MILLRACE_PIPELINE_PARALLEL_SIZE", default_value_t = 1, value_name = "N")]
    #[arg(value_parser = value_parser!(u8).range(1..=16))]
    pub pipeline_parallel_size: u8,
    /// With --enable-expert-parallel: run this many data-parallel ranks that share the experts, each a node with its own sequences and KV
    #[arg(long, default_value_t = 1, value_name = "N", value_parser = value_parser!(u8).range(1..=64))]
    pub data_parallel_size: u8,
    /// Give each rank whole experts instead of a slice of every expert
    #[arg(long, env = "MILLRACE_ENABLE_EXPERT_PARALLEL")]
    pub enable_expert_parallel: bool,
    /// End the node when one of its ranks has been silent for this long
    #[arg(long, env = "MILLRACE_RANK_TIMEOUT", default_value_t = 5, value_name = "SECONDS")]
    #[arg(value_parser = value_parser!(u16).range(1..=3600))]
    pub rank_timeout: u16,
    /// Set by [`crate::NodeCommandLine::of_process`].
    #[arg(skip)]
    pub data_rank: Option<crate::DataRank>,
}

/// The flags of LoRA adapters.
#[derive(Args, Clone, Debug)]
pub struct LoraFlags {
    /// Serve LoRA adapters: each a PEFT directory or a Hugging Face id, under the name that requests give as `model`
    #[arg(long, value_name = "NAME=PATH", num_args = 1..)]
    pub lora_modules: Vec<LoraModule>,
    /// Serve the weights of a directory that also holds a LoRA adapter, without that adapter
    #[arg(long, env = "MILLRACE_IGNORE_BUNDLED_ADAPTER")]
    pub ignore_bundled_adapter: bool,
    /// Most adapters in a node's memory, and so in one step; others are loaded when a request needs them
    #[arg(long, env = "MILLRACE_MAX_LORAS", default_value_t = 8, value_name = "N")]
    #[arg(value_parser = value_parser!(u16).range(1..=1024))]
    pub max_loras: u16,
    /// Refuse adapters of a higher rank
    #[arg(long, env = "MILLRACE_MAX_LORA_RANK", default_value_t = 256, value_name = "N")]
    #[arg(value_parser = value_parser!(u16).range(1..=LORA_RANK_MAX as i64))]
    pub max_lora_rank: u16,
}

impl Default for EngineFlags {
    /// The environment is not read.
    fn default() -> Self {
        with_defaults(&[])
    }
}

impl Default for LoraFlags {
    /// The environment is not read.
    fn default() -> Self {
        with_defaults(&[])
    }
}

/// The value of `--device`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Device {
    /// The number of the GPU; `None` for the CPU.
    pub cuda: Option<usize>,
}

impl std::str::FromStr for Device {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        let cuda = match (text, text.strip_prefix("cuda:")) {
            ("cpu", _) => None,
            (_, Some(ordinal)) => Some(ordinal.parse().map_err(|_| "expected cuda:N with a number N")?),
            _ => return Err("expected `cpu` or `cuda:N`".into()),
        };
        Ok(Self { cuda })
    }
}

/// A way to compute that is faster than LibTorch's plain operators, and must agree with them.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FastPath {
    /// Millrace's own CUDA kernels
    Kernels,
    /// LibTorch's flash attention operator
    Flash,
    /// Matmuls on weights that stay quantised
    PackedMatmul,
    /// CUDA graphs for decode steps; they need `kernels`
    Graphs,
    /// Long prompts of recurrent layers in batched matmuls; it needs `kernels`
    ChunkedScan,
    /// vLLM's kernels that route tokens to experts and mix their outputs
    FusedMoe,
    /// vLLM's Marlin for quantised experts; it needs `kernels` and `packed-matmul`
    MarlinMoe,
    /// vLLM's Marlin for other quantised weights; it needs the same
    Marlin,
    /// vLLM's FlashAttention 3 or 2, on the pages of the KV pool
    PagedFlash,
    /// One matmul for all experts that Marlin does not take; it needs `kernels`
    GroupedGemm,
    /// Millrace's kernels for sparse attention and its indexer; it needs `kernels`
    SparseAttention,
    /// vLLM's kernel that chooses an indexer's best entries; it needs `sparse-attention`
    SparseTopK,
    /// FlashAttention 3 on the entries that sparse MLA has chosen; it needs `sparse-attention` and `paged-flash`
    SparseFlash,
}

impl std::fmt::Display for FastPath {
    fn fmt(&self, f: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        f.write_str(self.to_possible_value().expect("no variant is skipped").get_name())
    }
}

/// From how many rows on LibTorch multiplies.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Switch {
    /// As a short measurement at the start says.
    #[default]
    Measured,
    /// With more rows than this.
    Above(usize),
    /// Never: no second copy of the weights.
    Never,
}

/// What the weights of linear layers are kept as.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Weights {
    /// As the file has them.
    #[default]
    Kept,
    /// bfloat16, dequantised where they were quantised.
    Bf16,
    /// Blocks of 32 8-bit numbers, quantised where they were not. Layers whose rows are not whole blocks are kept.
    Q8_0,
}

fn parse_switch(text: &str) -> Result<Switch, String> {
    match text {
        "measured" => Ok(Switch::Measured),
        "never" => Ok(Switch::Never),
        rows => rows.parse().map(Switch::Above).map_err(|_| "expected a number, `never` or `measured`".into()),
    }
}

fn parse_weights(text: &str) -> Result<Weights, String> {
    match text {
        "file" => Ok(Weights::Kept),
        "bf16" => Ok(Weights::Bf16),
        "q8_0" => Ok(Weights::Q8_0),
        _ => Err("expected `file`, `bf16` or `q8_0`".into()),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn switches_are_read() {
        assert_eq!(parse_switch("measured"), Ok(Switch::Measured));
        assert_eq!(parse_switch("never"), Ok(Switch::Never));
        assert_eq!(parse_switch("64"), Ok(Switch::Above(64)));
        assert!(parse_switch("-1").is_err());
    }
}
