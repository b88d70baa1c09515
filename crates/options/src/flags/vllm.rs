//! What Millrace does with the flags of `vllm serve` that a command does not define. docs/from-vllm.md is the manual.
//!
//! A flag may be ignored only if clients get the same responses without it. A flag that is not listed here is refused.

use super::{objects, parse_count};

/// What to do with a flag, and why.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// Ignore it; it has no value.
    Switch(&'static str),
    /// Ignore it and its `--no-` form; they have no value.
    Either(&'static str),
    /// Ignore it and its value, if that is one of those listed or the list is empty.
    Valued(&'static [&'static str], &'static str),
    /// Ignore it and all its values.
    List(&'static str),
    /// Its value is a JSON object, whose keys decide.
    Object(objects::Rule),
    Refused(&'static str),
}

use Verdict::{Either, List, Object, Refused, Switch, Valued};

const NO_GRAPHS: &str = "Millrace chooses its own CUDA graphs, and --enforce-eager turns them off";
const LOGGING: &str = "MILLRACE_LOG sets the log level, and prompts are never logged";
pub(super) const ONLY_IMAGES: &str = "video and audio are not served";
pub(super) const OWN_KERNELS: &str = "Millrace chooses its own kernels";
const ENCODER: &str = "rank 0 runs the vision encoder, with a cache of fixed size";
const OWN_SCHEDULER: &str = "Millrace has its own scheduler";
const DETECTED: &str = "the format is detected from the files";
const MAPPED: &str = "weights are memory-mapped";
const CONTEXT_PARALLEL: &str = "a sequence is not split between ranks; the same GPUs hold more KV with fewer tensor-parallel ranks and \
    more --pipeline-parallel-size, or with --data-parallel-size (`millctl model show MODEL --device GPU` compares them)";
const COORDINATORS: &str = "give it to the coordinators, or to `millctl serve`";
const AS_CHECKPOINT: &str = "the checkpoint says how it is quantized";
/// The methods that vLLM has only for checkpoints that are quantized already.
const PREQUANTIZED: &[&str] =
    &["awq", "awq_marlin", "gptq", "gptq_marlin", "moe_wna16", "gguf", "mxfp4", "compressed-tensors", "modelopt", "modelopt_fp4"];
const LOAD_FORMATS: &[&str] =
    &["auto", "hf", "safetensors", "gguf", "mistral", "fastsafetensors", "instanttensor", "runai_streamer"];
/// The most that `--max-num-seqs` takes.
const SEQUENCES_MAX: u64 = 4096;
/// The most that `--max-num-batched-tokens` takes.
const STEP_TOKENS_MAX: u64 = 65_536;

/// Names, separated by spaces, and their verdict.
const FLAGS: &[(&str, Verdict)] = &[
    ("trust-remote-code", Either("Millrace never runs a model's Python code")),
    ("enable-prefix-caching", Switch("prefix caching is on by default")),
    ("enable-chunked-prefill", Either("chunked prefill is always on")),
    ("enable-auto-tool-choice", Switch("automatic tool choice is always on")),
    ("enable-reasoning", Switch("the reasoning parser is detected from the chat template")),
    ("enable-prompt-tokens-details", Switch("usage always has the cached tokens")),
    ("enable-request-id-headers", Switch("responses always have x-request-id")),
    ("enable-tokenizer-info-endpoint", Switch("/tokenizer_info is always served")),
    ("enable-ssl-refresh", Switch("certificates are always reloaded")),
    ("disable-fastapi-docs", Switch("there is no /docs page")),
    ("no-enforce-eager", Switch("CUDA graphs are on by default")),
    ("compilation-config optimization-level max-cudagraph-capture-size max-seq-len-to-capture", Valued(&[], NO_GRAPHS)),
    ("cudagraph-capture-sizes cuda-graph-sizes", List(NO_GRAPHS)),
    ("async-scheduling disable-hybrid-kv-cache-manager disable-chunked-mm-input enable-dbo", Either(OWN_SCHEDULER)),
    ("num-scheduler-steps performance-mode prefix-caching-hash-algo long-prefill-token-threshold", Valued(&[], OWN_SCHEDULER)),
    ("max-num-partial-prefills max-long-partial-prefills mamba-cache-mode mamba-block-size", Valued(&[], OWN_SCHEDULER)),
    ("dbo-decode-token-threshold dbo-prefill-token-threshold", Valued(&[], OWN_SCHEDULER)),
    ("disable-custom-all-reduce disable-cascade-attn enable-flashinfer-autotune", Either(OWN_KERNELS)),
    ("attention-backend moe-backend linear-backend all2all-backend kernel-config", Valued(&[], OWN_KERNELS)),
    ("mamba-backend mamba-prefill-backend mamba-ssu-algorithm gdn-prefill-backend", Valued(&[], OWN_KERNELS)),
    ("mm-encoder-attn-backend sparse-indexer-topk-backend dcp-comm-backend", Valued(&[], OWN_KERNELS)),
    ("attention-config", Object(objects::attention)),
    ("mamba-cache-dtype mamba-ssm-cache-dtype mamba-cache-philox-rounds", Valued(&[], "recurrent states are always float32")),
    ("enable-mamba-cache-stochastic-rounding", Either("recurrent states are always float32")),
    ("enable-eplb enable-ep-weight-filter", Either("each rank loads a fixed share of the experts")),
    ("eplb-config expert-placement-strategy", Valued(&[], "each rank loads a fixed share of the experts")),
    ("decode-context-parallel-size prefill-context-parallel-size", Valued(&["1"], CONTEXT_PARALLEL)),
    ("speculative-config", Object(objects::speculative)),
    ("reasoning-config", Object(objects::reasoning)),
    ("structured-outputs-config", Object(objects::structured_outputs)),
    ("reasoning-parser-plugin tool-parser-plugin tool-call-parser-plugin", Valued(&[], "the named parser must be built in")),
    ("guided-decoding-backend", Valued(&[], "structured output always uses llguidance")),
    ("disable-log-stats disable-log-requests enable-log-requests", Either(LOGGING)),
    ("disable-uvicorn-access-log enable-log-outputs log-error-stack", Either(LOGGING)),
    ("uvicorn-log-level log-level max-log-len disable-access-log-for-endpoints", Valued(&[], LOGGING)),
    ("use-tqdm-on-load", Either("progress is always shown")),
    ("disable-frontend-multiprocessing", Switch("the API runs in the coordinators")),
    ("api-server-count", Valued(&[], "the API runs in the coordinators")),
    ("distributed-executor-backend", Valued(&["mp", "uni", "ray"], "a node starts its own ranks")),
    ("safetensors-load-strategy max-parallel-loading-workers model-loader-extra-config", Valued(&[], MAPPED)),
    ("swap-space", Valued(&[], "--kv-host-size and --kv-disk-size size the tiers below the KV pool")),
    ("skip-mm-profiling", Switch(ENCODER)),
    ("mm-processor-cache-gb mm-processor-cache-type mm-encoder-tp-mode", Valued(&[], ENCODER)),
    ("media-io-kwargs", Object(objects::media_io)),
    ("video-pruning-rate", Valued(&[], ONLY_IMAGES)),
    ("allowed-local-media-path", Refused("files on the server are never read; send data URLs")),
    ("load-format", Valued(LOAD_FORMATS, DETECTED)),
    ("config-format", Valued(&["auto", "hf", "mistral"], DETECTED)),
    ("tokenizer-mode", Valued(&["auto", "hf", "slow", "mistral", "deepseek_v32", "deepseek_v4"], DETECTED)),
    ("chat-template-content-format", Valued(&["auto", "string", "openai"], "the format is detected from the template")),
    ("model-impl", Valued(&["auto", "vllm"], "Millrace has its own implementation of each model")),
    ("scheduling-policy", Valued(&["fcfs", "priority"], "requests may always set `priority`")),
    ("max-logprobs", Valued(&["20"], "requests may ask for up to 20 alternatives")),
    ("response-role", Valued(&["assistant"], "responses have the role assistant")),
    ("stream-interval", Valued(&[], "every token is streamed")),
    ("cpu-offload-gb", Valued(&["0"], "weights are not offloaded; split the model with --tensor-parallel-size")),
    ("enable-lora", Switch("LoRA adapters are always served")),
    ("max-cpu-loras", Valued(&[], "--max-loras bounds the adapters in memory, and others are read from their files")),
    ("lora-dtype", Valued(&["auto"], "adapters have the type of --dtype")),
    ("fully-sharded-loras", Switch("each rank holds the slices of an adapter that it needs")),
    ("lora-modules max-loras max-lora-rank", Refused("give it to the nodes, or to `millctl serve`")),
    ("kv-transfer-config", Refused("KV transfer is built in; use --prefill and --decode")),
    ("kv-offloading-size kv-offloading-backend", Refused("use --kv-host-size, --kv-disk-size and --kv-shared")),
    ("tokenizer tokenizer-revision", Refused("the tokenizer comes from the model's own files")),
    ("hf-token", Refused("set HF_TOKEN")),
    ("download-dir", Refused("set HF_HUB_CACHE")),
    ("otlp-traces-endpoint", Refused("set OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")),
    ("allowed-origins", Refused("use --cors-origins")),
    (
        "headless data-parallel-address data-parallel-size-local data-parallel-rpc-port",
        Refused("add a machine with `millctl join`"),
    ),
    ("nnodes node-rank master-addr master-port", Refused("give it to the nodes, or to `millctl serve`")),
    // Flags that only some of Millrace's programs have.
    ("language-model-only", Switch("only nodes load the vision encoder")),
    ("speculative-tokens draft-model", Valued(&[], "only nodes draft tokens")),
    ("quantization", Valued(PREQUANTIZED, AS_CHECKPOINT)),
    ("task runner convert", Valued(&["auto", "generate", "pooling", "embed", "none"], COORDINATORS)),
    ("seed", Valued(&["0"], COORDINATORS)),
    ("generation-config", Valued(&["auto"], COORDINATORS)),
    ("override-generation-config default-chat-template-kwargs mm-processor-kwargs", Refused(COORDINATORS)),
    ("limit-mm-per-prompt allowed-media-domains no-enable-prefix-caching", Refused(COORDINATORS)),
    ("api-key", Refused("`millctl serve` takes it; a coordinator takes --api-key-file")),
    ("host port", Refused("`millctl serve` takes it; a coordinator takes --http, and a node --listen")),
    ("chat-template tool-call-parser reasoning-parser", Refused(COORDINATORS)),
    ("max-num-seqs max-num-batched-tokens gpu-memory-utilization", Refused("give it to the nodes, or to `millctl serve`")),
    ("tensor-parallel-size pipeline-parallel-size data-parallel-size", Refused("give it to the nodes, or to `millctl serve`")),
];

pub(super) fn verdict(name: &str) -> Option<Verdict> {
    let find =
        |name: &str| FLAGS.iter().find(|(names, _)| names.split(' ').any(|listed| listed == name)).map(|(_, verdict)| *verdict);
    find(name).or_else(|| find(name.strip_prefix("no-")?).filter(|verdict| matches!(verdict, Either(_))))
}

/// The long name of one of vLLM's short flags.
pub(super) fn long_name(flag: &str) -> Option<&'static str> {
    Some(match flag {
        "-tp" => "tensor-parallel-size",
        "-pp" => "pipeline-parallel-size",
        "-dp" => "data-parallel-size",
        "-dpa" => "data-parallel-address",
        "-dpl" => "data-parallel-size-local",
        "-dpp" => "data-parallel-rpc-port",
        "-dcp" => "decode-context-parallel-size",
        "-pcp" => "prefill-context-parallel-size",
        "-n" => "nnodes",
        "-r" => "node-rank",
        "-ac" => "attention-config",
        "-ep" => "enable-expert-parallel",
        "-q" => "quantization",
        "-sc" => "speculative-config",
        "-cc" => "compilation-config",
        _ => return None,
    })
}

/// The usual name of a flag. vLLM takes unique abbreviations too, and these are the common ones.
pub(super) fn renamed(name: &str) -> &str {
    match name {
        "tensor-parallel" => "tensor-parallel-size",
        "pipeline-parallel" => "pipeline-parallel-size",
        "device-memory-utilization" => "gpu-memory-utilization",
        name => name,
    }
}

/// The flag and the key that a flag stands for.
pub(super) fn as_key(name: &str) -> Option<(&'static str, &'static str)> {
    Some(match name {
        "rope-scaling" => ("hf-overrides", "rope_scaling"),
        "rope-theta" => ("hf-overrides", "rope_theta"),
        "spec-method" => ("speculative-config", "method"),
        "spec-model" => ("speculative-config", "model"),
        _ => return None,
    })
}

/// What becomes of the value of one of our flags.
pub(super) enum Spelling {
    Ours(String),
    /// Another value, which differs only in speed or rounding, and why.
    Nearest(String, &'static str),
    /// The flag is left out.
    Default,
    /// The same, with a note.
    Ignored(&'static str),
    Refused(&'static str),
}

/// Whether the value of our flag `name` may have to be rewritten.
pub(super) fn converts(name: &str) -> bool {
    matches!(
        name,
        "dtype" | "kv-dtype" | "kv-cache-dtype" | "quantization" | "block-size" | "max-num-seqs" | "max-num-batched-tokens"
    )
}

/// Sizes are adjusted only for a command that `serves`; others estimate what they are given.
pub(super) fn spelling(name: &str, value: &str, serves: bool) -> Spelling {
    let nearest = |count: u64, reason| Spelling::Nearest(count.to_string(), reason);
    match (name, parse_count(value).ok().filter(|_| serves)) {
        ("dtype", _) => dtype(value, false),
        ("kv-dtype" | "kv-cache-dtype", _) => dtype(value, true),
        ("quantization", _) if PREQUANTIZED.contains(&value) => Spelling::Ignored(AS_CHECKPOINT),
        ("quantization", _) if value != "fp8" => Spelling::Refused("serve a checkpoint that is quantized already"),
        ("block-size", Some(1 | 2 | 4 | 8)) => nearest(16, "blocks are no smaller"),
        ("block-size", Some(tokens @ 512..)) if tokens.is_power_of_two() => nearest(256, "blocks are no larger"),
        ("max-num-seqs", Some(count)) if count > SEQUENCES_MAX => nearest(SEQUENCES_MAX, "a node runs no more at a time"),
        ("max-num-batched-tokens", Some(count)) if count > STEP_TOKENS_MAX => nearest(STEP_TOKENS_MAX, "steps are no larger"),
        _ => Spelling::Ours(value.into()),
    }
}

fn dtype(value: &str, is_kv: bool) -> Spelling {
    match value {
        "auto" if is_kv => Spelling::Default,
        "auto" | "bfloat16" => Spelling::Ours("bf16".into()),
        "float" | "float32" => Spelling::Ours("f32".into()),
        "half" | "float16" => Spelling::Nearest("bf16".into(), "Millrace has no float16; float32 is exact for float16 weights"),
        "fp8" | "fp8_e4m3" if is_kv => Spelling::Ours("fp8".into()),
        fp8 if is_kv && fp8.starts_with("fp8") => Spelling::Refused("use fp8, which is E4M3"),
        _ => Spelling::Ours(value.into()),
    }
}
