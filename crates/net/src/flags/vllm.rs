//! What Millrace does with the flags of `vllm serve` that a command does not define. docs/from-vllm.md is the manual.
//!
//! A flag may be ignored only if clients get the same responses without it. A flag that is not listed here is refused.

use super::parse_count;

/// What to do with a flag, and why.
#[derive(Clone, Copy, Debug)]
pub(super) enum Verdict {
    /// Ignore it; it has no value.
    Switch(&'static str),
    /// Ignore it and its value, if that is one of those listed or the list is empty.
    Valued(&'static [&'static str], &'static str),
    /// Ignore it and all its values.
    List(&'static str),
    Refused(&'static str),
}

use Verdict::{List, Refused, Switch, Valued};

const NO_GRAPHS: &str = "Millrace chooses its own CUDA graphs, and --enforce-eager turns them off";
const LOGGING: &str = "MILLRACE_LOG sets the log level, and prompts are never logged";
const OWN_KERNELS: &str = "Millrace chooses its own kernels";
const ENCODER: &str = "rank 0 runs the vision encoder, with a cache of fixed size";
const PREQUANTIZED: &[&str] = &["awq", "awq_marlin", "gptq", "gptq_marlin", "gguf", "mxfp4", "compressed-tensors"];

/// Names, separated by spaces, and their verdict.
const FLAGS: &[(&str, Verdict)] = &[
    ("trust-remote-code no-trust-remote-code", Switch("Millrace never runs a model's Python code")),
    ("enable-prefix-caching", Switch("prefix caching is always on")),
    ("enable-chunked-prefill", Switch("chunked prefill is always on")),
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
    ("async-scheduling no-async-scheduling disable-hybrid-kv-cache-manager", Switch("Millrace has its own scheduler")),
    ("num-scheduler-steps performance-mode prefix-caching-hash-algo", Valued(&[], "Millrace has its own scheduler")),
    ("disable-custom-all-reduce disable-cascade-attn enable-flashinfer-autotune", Switch(OWN_KERNELS)),
    ("attention-backend moe-backend linear-backend all2all-backend", Valued(&[], OWN_KERNELS)),
    ("guided-decoding-backend", Valued(&[], "structured output always uses llguidance")),
    ("disable-log-stats disable-log-requests no-enable-log-requests enable-log-requests", Switch(LOGGING)),
    ("disable-uvicorn-access-log enable-log-outputs log-error-stack", Switch(LOGGING)),
    ("uvicorn-log-level log-level max-log-len disable-access-log-for-endpoints", Valued(&[], LOGGING)),
    ("use-tqdm-on-load no-use-tqdm-on-load", Switch("progress is always shown")),
    ("disable-frontend-multiprocessing", Switch("the API runs in the coordinators")),
    ("api-server-count", Valued(&[], "the API runs in the coordinators")),
    ("distributed-executor-backend", Valued(&["mp", "uni", "ray"], "a node starts its own ranks")),
    ("safetensors-load-strategy max-parallel-loading-workers", Valued(&[], "weights are memory-mapped")),
    ("swap-space", Valued(&[], "--kv-host-size and --kv-disk-size size the tiers below the KV pool")),
    ("skip-mm-profiling", Switch(ENCODER)),
    ("mm-processor-cache-gb mm-processor-cache-type mm-encoder-tp-mode", Valued(&[], ENCODER)),
    ("mm-processor-kwargs", Refused("send `mm_processor_kwargs` in each request")),
    ("allowed-local-media-path", Refused("files on the server are never read; send data URLs")),
    ("quantization", Valued(PREQUANTIZED, "the checkpoint says how it is quantized")),
    ("load-format", Valued(&["auto", "safetensors", "gguf"], "the format is detected from the files")),
    ("config-format tokenizer-mode", Valued(&["auto", "hf"], "the format is detected from the files")),
    ("chat-template-content-format", Valued(&["auto"], "the format is detected from the template")),
    ("generation-config", Valued(&["auto"], "sampling defaults come from the model's generation_config.json")),
    ("model-impl", Valued(&["auto", "vllm"], "Millrace has its own implementation of each model")),
    (
        "task runner convert",
        Valued(&["auto", "generate", "pooling", "embed", "none"], "every model serves generation and embeddings"),
    ),
    ("scheduling-policy", Valued(&["fcfs", "priority"], "requests may always set `priority`")),
    ("seed", Valued(&["0"], "set `seed` in each request")),
    ("response-role", Valued(&["assistant"], "responses have the role assistant")),
    ("stream-interval", Valued(&["1"], "every token is streamed")),
    ("cpu-offload-gb", Valued(&["0"], "weights are not offloaded; split the model with --tensor-parallel-size")),
    ("no-enable-prefix-caching", Refused("prefix caching is always on; `cache_salt` in a request isolates it")),
    ("no-enable-chunked-prefill", Refused("chunked prefill is always on; raise --max-num-batched-tokens")),
    ("enable-lora", Switch("LoRA adapters are always served")),
    ("max-cpu-loras", Valued(&[], "--max-loras bounds the adapters in memory, and others are read from their files")),
    ("lora-dtype", Valued(&["auto"], "adapters have the type of --dtype")),
    ("fully-sharded-loras", Switch("each rank holds the slices of an adapter that it needs")),
    ("lora-modules max-loras max-lora-rank", Refused("give it to the nodes, or to `millctl serve`")),
    ("speculative-config spec-method", Refused("use --speculative-tokens and --draft-model")),
    ("kv-transfer-config", Refused("KV transfer is built in; use --prefill and --decode")),
    ("kv-offloading-size kv-offloading-backend", Refused("use --kv-host-size, --kv-disk-size and --kv-shared")),
    ("hf-overrides rope-scaling rope-theta", Refused("edit config.json in a copy of the model's directory")),
    ("override-generation-config", Refused("edit generation_config.json in a copy of the model's directory")),
    ("tokenizer tokenizer-revision", Refused("the tokenizer comes from the model's own files")),
    ("hf-token", Refused("set HF_TOKEN")),
    ("download-dir", Refused("set HF_HUB_CACHE")),
    ("otlp-traces-endpoint", Refused("set OTEL_EXPORTER_OTLP_TRACES_ENDPOINT")),
    ("allowed-origins", Refused("use --cors-origins")),
    ("default-chat-template-kwargs", Refused("send `chat_template_kwargs` in each request, or use --chat-template")),
    ("headless data-parallel-address data-parallel-size-local", Refused("add a machine with `millctl join`")),
    ("nnodes node-rank master-addr master-port", Refused("start prefill-node or decode-node with it on each host")),
    // Flags that only some of Millrace's programs have.
    ("language-model-only", Switch("only nodes load the vision encoder")),
    ("limit-mm-per-prompt allowed-media-domains", Refused("give it to the coordinators, or to `millctl serve`, in one piece")),
    ("api-key", Refused("`millctl serve` takes it; a coordinator takes --api-key-file")),
    ("host port", Refused("`millctl serve` takes it; a coordinator takes --http, and a node --listen")),
    ("chat-template tool-call-parser reasoning-parser", Refused("give it to the coordinators, or to `millctl serve`")),
    ("max-num-seqs max-num-batched-tokens gpu-memory-utilization", Refused("give it to the nodes, or to `millctl serve`")),
    ("tensor-parallel-size pipeline-parallel-size", Refused("give it to the nodes, or to `millctl serve`")),
];

pub(super) fn verdict(name: &str) -> Option<Verdict> {
    // vLLM sets one key of a JSON value with `--flag.key`.
    let name = name.split('.').next()?;
    FLAGS.iter().find(|(names, _)| names.split(' ').any(|listed| listed == name)).map(|(_, verdict)| *verdict)
}

/// The long name of one of vLLM's short flags.
pub(super) fn long_name(flag: &str) -> Option<&'static str> {
    Some(match flag {
        "-tp" => "tensor-parallel-size",
        "-pp" => "pipeline-parallel-size",
        "-dp" => "data-parallel-size",
        "-ep" => "enable-expert-parallel",
        "-q" => "quantization",
        "-sc" => "speculative-config",
        "-cc" => "compilation-config",
        _ => return None,
    })
}

/// Rewrites a flag's value, or says why it is not supported.
pub(super) type Convert = fn(&str) -> Result<String, String>;

pub(super) fn unchanged(value: &str) -> Result<String, String> {
    Ok(value.into())
}

/// Our flag for one of vLLM's whose value has another syntax: there `8G` is 8 GiB.
pub(super) fn respelled(name: &str) -> Option<(&'static str, Convert)> {
    let bytes: Convert = |value| parse_count(value).map(|bytes| bytes.to_string());
    (name == "kv-cache-memory-bytes").then_some(("kv-cache-size", bytes))
}

/// Whether the value of our flag `name` may have to be rewritten.
pub(super) fn converts(name: &str) -> bool {
    matches!(name, "dtype" | "kv-dtype" | "kv-cache-dtype" | "kv-cache-size")
}

/// Our spelling of a value of our flag `name`. `None` leaves the flag out.
pub(super) fn value(name: &str, value: String) -> Result<Option<String>, String> {
    let is_kv = matches!(name, "kv-dtype" | "kv-cache-dtype");
    if !is_kv && name != "dtype" {
        return Ok(Some(value));
    }
    match value.as_str() {
        "auto" if is_kv => Ok(None),
        "auto" | "bfloat16" => Ok(Some("bf16".into())),
        "float" | "float32" => Ok(Some("f32".into())),
        "half" | "float16" => Err("use bfloat16 or float32; float16 checkpoints load in both".into()),
        "fp8" | "fp8_e4m3" if is_kv => Ok(Some("fp8".into())),
        fp8 if is_kv && fp8.starts_with("fp8") => Err("use fp8, which is E4M3".into()),
        _ => Ok(Some(value)),
    }
}
