//! `millctl model show --device`: which tensor-, pipeline- and data-parallel sizes fit GPUs of one kind, and with how much KV.
//!
//! A node sizes its pool by the same estimate. No weights are read.

use std::str::FromStr;

use anyhow::{Result, bail};
use bytesize::{ByteSize, GIB, MIB};
use clap::Args;
use millrace_checkpoint::gpu::{self, DRIVER_BYTES, Fit, Footprint, GpuWeights, Kernels, Target, TowerNeeds};
use millrace_checkpoint::spec::Parallel;
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_options::defaults::{GPU_MEMORY_UTILIZATION, gpu_step};
use millrace_options::{FromNode, StepFlags};
use millrace_types::device::DeviceMemory;
use millrace_types::layout::{Dtype, KvDtype, KvLayout};
use serde_json::{Value, json};

use crate::table::{Column, Page, cell, column, list, text, yes_no};

/// Name, memory in MiB as `nvidia-smi` shows it, and major compute capability.
const GPUS: &[(&str, u64, i32)] = &[
    ("T4", 15_360, 7),
    ("L4", 23_034, 8),
    ("A10", 23_028, 8),
    ("A10G", 23_028, 8),
    ("RTX-3090", 24_576, 8),
    ("RTX-4090", 24_564, 8),
    ("RTX-5090", 32_607, 12),
    ("RTX-PRO-6000", 97_887, 12),
    ("L40S", 46_068, 8),
    ("A100-40GB", 40_960, 8),
    ("A100", 81_920, 8),
    ("A100-80GB", 81_920, 8),
    ("H100", 81_559, 9),
    ("H100-NVL", 95_830, 9),
    ("H200", 143_771, 9),
    ("B200", 183_359, 10),
];
/// A GPU that is given by its memory counts as Ampere.
const CAPABILITY: i32 = 8;
/// What a GPU uploads over PCIe 4.0, for the cost of `--kv-offload`.
const HOST_BYTES_PER_S: f64 = 25e9;
/// Layouts are listed up to so many GPUs, or twice the fewest that fit.
const LISTED_GPUS: usize = 8;

#[derive(Args, Clone, Debug, Default)]
#[command(
    mut_arg("step_tokens", |arg| arg.requires("device")),
    mut_arg("max_num_batched_tokens", |arg| arg.requires("device")),
    mut_arg("max_num_seqs", |arg| arg.requires("device"))
)]
pub(super) struct LayoutArgs {
    /// Also show the parallel sizes that fit this GPU: a name such as H100 or L4, or the memory that CUDA reports, such as 48GiB
    #[arg(long, visible_alias = "gpu", value_name = "GPU")]
    device: Option<Gpu>,
    #[arg(from_node = "gpu-memory-utilization", requires = "device")]
    #[arg(help = format!("Share of each GPU's memory that a node uses [default: {GPU_MEMORY_UTILIZATION}]"))]
    gpu_memory_utilization: Option<f64>,
    #[command(flatten)]
    step: StepFlags,
    #[arg(from_node = "language-model-only", requires = "device", help = "Leave the vision encoder out, as on the nodes")]
    language_model_only: bool,
    #[arg(from_node = "max-image-pixels", requires = "device", conflicts_with = "language_model_only")]
    max_image_pixels: Option<u64>,
}

#[derive(Clone, Debug)]
struct Gpu {
    name: String,
    bytes: u64,
    /// What CUDA reports of that.
    usable_bytes: u64,
    capability: i32,
}

impl FromStr for Gpu {
    type Err = String;

    fn from_str(word: &str) -> Result<Self, String> {
        let plain = |name: &str| name.replace([' ', '-', '_'], "").to_ascii_uppercase();
        if let Some(&(name, mib, capability)) =
            GPUS.iter().find(|(name, ..)| plain(name) == plain(word).trim_start_matches("NVIDIA"))
        {
            return Ok(Self { name: name.into(), bytes: mib * MIB, usable_bytes: mib * MIB - DRIVER_BYTES, capability });
        }
        match word.parse::<ByteSize>() {
            Ok(size) if !word.ends_with(|last: char| last.is_ascii_digit()) => {
                Ok(Self { name: word.into(), bytes: size.0, usable_bytes: size.0, capability: CAPABILITY })
            }
            _ => {
                let names: Vec<&str> = GPUS.iter().map(|(name, ..)| *name).collect();
                Err(format!("expected a memory size with its unit, such as 48GiB, or one of {}", names.join(", ")))
            }
        }
    }
}

/// A model on GPUs of one kind.
struct Estimate<'a> {
    checkpoint: &'a Checkpoint,
    spec: &'a ModelSpec,
    weights: GpuWeights<'a>,
    layout: KvLayout,
    kernels: Kernels,
    tower: Option<TowerNeeds>,
    has_head: bool,
    target: Target,
}

impl LayoutArgs {
    pub(super) const fn has_device(&self) -> bool {
        self.device.is_some()
    }

    /// `null` without `--device`. `context_tokens` stands for a node's `--max-model-len`.
    pub(super) fn describe(&self, checkpoint: &Checkpoint, layout: KvLayout, context_tokens: Option<u32>) -> Result<Value> {
        let Some(Gpu { name, bytes, usable_bytes, capability }) = &self.device else { return Ok(Value::Null) };
        if layout.dtype == KvDtype::Int8 {
            bail!("a GPU does not keep int8 KV; use --kv-dtype bf16, fp8 or f32 with --device");
        }
        let dtype = if layout.dtype == KvDtype::F32 { Dtype::F32 } else { Dtype::Bf16 };
        let tower = TowerNeeds::of(checkpoint, dtype).filter(|_| !self.language_model_only);
        let step = self.step.on_device(gpu_step(name, *usable_bytes));
        let mut target = Target::new(*usable_bytes, self.step.range(step));
        target.utilization = self.gpu_memory_utilization.unwrap_or(GPU_MEMORY_UTILIZATION);
        target.context_tokens = context_tokens.map(u64::from);
        if let Some(pixels) = self.max_image_pixels {
            if tower.and_then(|tower| tower.scalable_pixels()).is_none() {
                bail!("--max-image-pixels needs a vision encoder that takes images of any size, and this model has none");
            }
            target.range.state_image_pixels(pixels);
        }
        let weights = GpuWeights::stored(checkpoint, dtype).with_marlin(*capability >= 8);
        let estimate = Estimate {
            checkpoint,
            spec: &weights.abridge(checkpoint.spec()),
            weights,
            layout,
            kernels: Kernels::of(checkpoint, *capability),
            tower,
            has_head: checkpoint.has_mtp_head(),
            target,
        };
        Ok(json!({
            "name": name, "memory_bytes": bytes, "usable_bytes": usable_bytes, "gpu_memory_utilization": target.utilization,
            "step_tokens": step.tokens, "max_num_seqs": step.sequences, "layouts": estimate.layouts(),
            "data_parallel_layouts": estimate.data_parallel_layouts(),
            "sequence_state_tokens": estimate.sequence_state_tokens(),
            "host_weight_bytes": checkpoint.ngram_table_bytes(std::slice::from_ref(estimate.spec)),
        }))
    }
}

impl Estimate<'_> {
    /// By their number of GPUs. Of the layouts that do not fit, only those without a pipeline are listed.
    fn layouts(&self) -> Vec<Value> {
        let weight_bytes = self.weights.bytes(self.spec);
        let mut rows = Vec::new();
        let mut gpus_max = usize::MAX;
        for parallel in gpu::layouts(self.spec) {
            let may_fit = weight_bytes / (parallel.world() as u64) < self.target.share_bytes();
            if parallel.world() > gpus_max || parallel.pipeline > 1 && !may_fit {
                continue;
            }
            let Some(row) = self.row(parallel) else { continue };
            if row["fits"] == true {
                gpus_max = gpus_max.min(LISTED_GPUS.max(2 * parallel.world()));
            }
            rows.extend((row["fits"] == true || parallel.pipeline == 1).then_some(row));
        }
        rows
    }

    /// Those that fit, by their number of GPUs.
    fn data_parallel_layouts(&self) -> Vec<Value> {
        let mut rows = Vec::new();
        let mut gpus_max = usize::MAX;
        for parallel in gpu::data_parallel_layouts(self.spec) {
            if parallel.world() > gpus_max {
                break;
            }
            let Some((footprint, fit)) = self.fit(parallel).filter(|(_, fit)| fit.blocks > 0) else { continue };
            gpus_max = gpus_max.min(LISTED_GPUS.max(2 * parallel.world()));
            let mut row = self.pool(parallel, &footprint, &fit);
            row["data_parallel_size"] = parallel.data.into();
            rows.push(row);
        }
        rows
    }

    /// `None` if the model cannot be divided so.
    fn row(&self, parallel: Parallel) -> Option<Value> {
        let (footprint, fit) = self.fit(parallel)?;
        let experts = Parallel::new(parallel.tensor, parallel.pipeline, true);
        let with_experts = (parallel.tensor > 1).then(|| self.fit(experts)).flatten().map(|(_, fit)| fit);
        let mut row = self.pool(parallel, &footprint, &fit);
        row["pipeline_parallel_size"] = parallel.pipeline.into();
        row["fits"] = (fit.blocks > 0).into();
        row["expert_parallel_kv_tokens"] = with_experts.map(|fit| self.kv_tokens(&fit)).into();
        row["expert_parallel_longest_context_tokens"] = with_experts.map(|fit| fit.tokens).into();
        row["prefers_expert_parallel"] = self.checkpoint.prefers_expert_parallel(self.spec, parallel).into();
        row["kv_offload"] = self.kv_offload(parallel, footprint).into();
        Some(row)
    }

    /// The fields that both kinds of rows have.
    fn pool(&self, parallel: Parallel, footprint: &Footprint, fit: &Fit) -> Value {
        let lowered = Some(fit.limits.flags(&self.target.range.most)).filter(|flags| fit.blocks > 0 && !flags.is_empty());
        json!({
            "gpus": parallel.world(), "tensor_parallel_size": parallel.tensor, "weight_bytes": footprint.weight_bytes(),
            "kv_tokens": self.kv_tokens(fit) * parallel.data as u64, "longest_context_tokens": fit.tokens,
            "context_tokens": fit.tokens.min(self.spec.max_positions as u64), "lowered_limits": lowered,
        })
    }

    fn fit(&self, parallel: Parallel) -> Option<(Footprint, Fit)> {
        let ranks = gpu::fullest_ranks(self.spec, parallel).ok()?;
        let mut footprint = Footprint::new(self.spec, &ranks, self.layout, &self.weights, self.kernels);
        footprint.tower = self.tower;
        if self.has_head {
            footprint.add_mtp_head(&ranks, &self.weights);
        }
        let fit = footprint.fit(&self.target);
        Some((footprint, fit))
    }

    /// The tokens that a node's GPUs hold in all layers, beside the recurrent states of one sequence.
    fn kv_tokens(&self, fit: &Fit) -> u64 {
        if self.spec.kv_windows(self.layout).is_some() { fit.blocks * u64::from(self.layout.block_tokens) } else { fit.tokens }
    }

    /// The context with `--kv-offload`, and the time of a step at its end. `None` if that gains nothing, or the model does not allow it.
    fn kv_offload(&self, parallel: Parallel, mut footprint: Footprint) -> Option<Value> {
        footprint.kv_offload = true;
        for rank in &mut footprint.ranks {
            rank.head = None;
        }
        let blocks = footprint.fit(&self.target).blocks as usize;
        let offload = self.spec.kv_offload(parallel, self.layout, (blocks as u32, HOST_BYTES_PER_S)).ok()?;
        let longest = offload.longest_blocks().min(self.layout.blocks(self.spec.max_positions));
        let tokens = (longest * usize::from(self.layout.block_tokens)).min(self.spec.max_positions);
        (longest > blocks).then(|| json!({"context_tokens": tokens, "step_ms": offload.upload_us(longest, blocks) / 1000}))
    }

    /// The tokens whose KV takes as much of a device as the recurrent states of a sequence. `None` without states.
    fn sequence_state_tokens(&self) -> Option<usize> {
        let bytes = Some(self.spec.kv_block_bytes(self.layout)).filter(|bytes| bytes.state > 0)?;
        (DeviceMemory::SEQUENCE_STATES * bytes.state * usize::from(self.layout.block_tokens)).checked_div(bytes.full)
    }
}

const COLUMNS: &[Column] = &[
    column("GPUS", "gpus"),
    column("TENSOR", "tensor_parallel_size"),
    column("PIPELINE", "pipeline_parallel_size"),
    column("FITS", "fits").by(yes_no),
    column("WEIGHTS GIB", "weight_bytes").by(|bytes| cell(gib(bytes))),
    column("KV TOKENS", "kv_tokens"),
];
const DATA_COLUMNS: &[Column] = &[
    column("GPUS", "gpus"),
    column("DATA", "data_parallel_size"),
    column("TENSOR", "tensor_parallel_size"),
    column("WEIGHTS GIB", "weight_bytes").by(|bytes| cell(gib(bytes))),
    column("KV TOKENS", "kv_tokens"),
    WINDOWS_COLUMN,
];
const DATA_NOTE: &str = "With --data-parallel-size and --enable-expert-parallel; a sequence has the KV of one data-parallel rank";
const WINDOWS_COLUMN: Column = column("ONE SEQUENCE", "longest_context_tokens");
const EXPERTS_COLUMN: Column = column("WITH EXPERT PARALLEL", "expert_parallel_kv_tokens");
const GROUPS_COLUMN: Column = column("CUTS GROUPS", "prefers_expert_parallel").by(yes_no);
const GROUPS_NOTE: &str = "Where a layout CUTS GROUPS of the quantised experts, they are slow without --enable-expert-parallel";
const WINDOWS_NOTE: &str =
    "KV TOKENS counts every layer. A sequence frees what leaves its windows, so ONE SEQUENCE alone can have more tokens";

/// Adds what [`LayoutArgs::describe`] gave to a page.
pub(super) fn add_to(page: Page, device: &Value, context_tokens: u64) -> Page {
    if device.is_null() {
        return page;
    }
    let (name, memory, layouts) = (text(&device["name"]), gib(&device["memory_bytes"]), list(&device["layouts"]));
    let driver = if device["usable_bytes"] == device["memory_bytes"] { "" } else { " less the driver's part" };
    let has_experts = layouts.iter().any(|layout| !layout["expert_parallel_kv_tokens"].is_null());
    let has_windows = layouts.iter().any(|layout| layout["longest_context_tokens"] != layout["kv_tokens"]);
    let others = [has_experts.then_some(EXPERTS_COLUMN), has_windows.then_some(WINDOWS_COLUMN)];
    let mut columns: Vec<Column> =
        COLUMNS.iter().copied().chain(others.into_iter().flatten()).chain(lowered_column(layouts)).collect();
    let page = page
        .line("")
        .line(format_args!(
            "Estimate for {name}: {} of {memory} GiB{driver}; weights are those of the fullest GPU",
            device["gpu_memory_utilization"]
        ))
        .line(format_args!("Steps have up to {} tokens and {} sequences", device["step_tokens"], device["max_num_seqs"]))
        .line(advice(layouts, context_tokens));
    let page = match layouts.iter().find(|layout| layout["fits"] == true).filter(|fewest| fewest["kv_offload"].is_object()) {
    Some(fewest) => page.line(format_args!(
        "With --kv-offload, the first layout that fits holds {} tokens of one sequence; a step there uploads for {} ms at {} GB/s",
        fewest["kv_offload"]["context_tokens"], fewest["kv_offload"]["step_ms"], HOST_BYTES_PER_S / 1e9
    )),
    None => page,
};
    let page = match &device["host_weight_bytes"] {
        bytes if *bytes == 0 => page,
        bytes => page.line(format_args!("The n-gram table takes {} GiB of each host's memory, beside the KV pool", gib(bytes))),
    };
    let page = match device["sequence_state_tokens"].as_u64() {
        Some(tokens) => {
            page.line(format_args!("The recurrent states of each further sequence take up to {tokens} of the KV TOKENS"))
        }
        None => page,
    };
    let page = if layouts.iter().any(|layout| layout["prefers_expert_parallel"] == true) {
        columns.push(GROUPS_COLUMN);
        page.line(GROUPS_NOTE)
    } else {
        page
    };
    let page = if has_windows { page.line(WINDOWS_NOTE) } else { page }.table(&columns, layouts);
    match list(&device["data_parallel_layouts"]) {
        [] => page,
        layouts => {
            let columns: Vec<Column> = DATA_COLUMNS.iter().copied().chain(lowered_column(layouts)).collect();
            page.line("").line(DATA_NOTE).table(&columns, layouts)
        }
    }
}

/// `None` if all layouts keep their default limits.
fn lowered_column(layouts: &[Value]) -> Option<Column> {
    layouts.iter().any(|layout| layout["lowered_limits"].is_string()).then_some(column("DEFAULTS LOWERED TO", "lowered_limits"))
}

/// Names the fewest GPUs that hold one whole context. Fewer may start, with too little KV for it.
fn advice(layouts: &[Value], context_tokens: u64) -> String {
    let has_whole_experts = |layout: &Value| layout["prefers_expert_parallel"] == true;
    let longest = |layout: &Value| {
        layout[if has_whole_experts(layout) { "expert_parallel_longest_context_tokens" } else { "longest_context_tokens" }].as_u64()
    };
    match layouts.iter().find(|layout| longest(layout) >= Some(context_tokens)) {
        Some(fewest) => format!(
            "Fewest GPUs for a context of {context_tokens} tokens: --tensor-parallel-size {} --pipeline-parallel-size {}{}",
            fewest["tensor_parallel_size"],
            fewest["pipeline_parallel_size"],
            if has_whole_experts(fewest) { " --enable-expert-parallel" } else { "" }
        ),
        None if layouts.iter().any(|layout| layout["fits"] == true) => {
            format!("None of these holds a context of {context_tokens} tokens; --context asks for a shorter one")
        }
        None => "No layout fits this GPU".to_owned(),
    }
}

fn gib(bytes: &Value) -> String {
    format!("{:.1}", bytes.as_f64().unwrap_or(0.0) / GIB as f64)
}

#[cfg(test)]
mod tests {
    use super::*;

    fn llama_70b() -> Value {
        json!({
            "architectures": ["LlamaForCausalLM"], "model_type": "llama", "hidden_size": 8192, "intermediate_size": 28_672,
            "num_hidden_layers": 80, "num_attention_heads": 64, "num_key_value_heads": 8, "vocab_size": 128_256,
            "max_position_embeddings": 131_072, "rms_norm_eps": 1e-5, "rope_theta": 500_000.0, "tie_word_embeddings": false,
            "eos_token_id": 128_001,
        })
    }

    fn parse(words: &str) -> Result<LayoutArgs, clap::Error> {
        let command = LayoutArgs::augment_args(clap::Command::new("show")).no_binary_name(true);
        clap::FromArgMatches::from_arg_matches(&command.try_get_matches_from(words.split(' '))?)
    }

    /// `device` may be followed by flags.
    fn shown(config: &Value, device: &str, dtype: KvDtype) -> Result<Value> {
        let folder = tempfile::tempdir().unwrap();
        std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();
        let checkpoint = Checkpoint::open_without_weights(folder.path()).unwrap();
        let args = parse(&format!("--device {device}"))?;
        args.describe(&checkpoint, checkpoint.kv_layout(dtype, 16), None)
    }

    fn layout(device: &Value, tensor: usize, pipeline: usize) -> &Value {
        let is_it = |row: &&Value| row["tensor_parallel_size"] == tensor && row["pipeline_parallel_size"] == pipeline;
        list(&device["layouts"]).iter().find(is_it).unwrap_or(&Value::Null)
    }

    #[test]
    fn llama_70b_has_room_for_its_context_on_four_h100s() {
        let h100 = shown(&llama_70b(), "h100", KvDtype::Bf16).unwrap();
        let tokens = |tensor, pipeline| layout(&h100, tensor, pipeline)["kv_tokens"].as_u64().unwrap();
        assert!(tokens(1, 1) == 0 && tokens(2, 1) < 16_384, "{h100}");
        // The leader has a quarter of 68.45 billion parameters in layers, and 2.1 billion outside. 30 GiB are left, for 80 KiB a token.
        assert_eq!(gib(&layout(&h100, 4, 1)["weight_bytes"]), "35.8");
        assert!((390_000..405_000).contains(&tokens(4, 1)) && tokens(2, 2) > 360_000 && tokens(8, 1) > 1_200_000, "{h100}");
        assert!(layout(&h100, 3, 1).is_null() && layout(&h100, 16, 1).is_null());
        let page = add_to(Page::new(), &h100, 131_072).render(false, false);
        assert!(page.contains("Estimate for H100: 0.9 of 79.6 GiB") && !page.contains("EXPERT"), "{page}");
        assert!(!page.contains("ONE SEQUENCE"), "{page}");
        assert!(page.contains("131072 tokens: --tensor-parallel-size 1 --pipeline-parallel-size 3"), "{page}");
        assert!(advice(list(&h100["layouts"]), 1 << 30).starts_with("None of these"));
    }

    #[test]
    fn llama_70b_in_fp8_needs_only_two() {
        let mut config = llama_70b();
        config["quantization_config"] = json!({"quant_method": "modelopt", "quant_algo": "FP8", "ignore": ["lm_head"]});
        let h100 = shown(&config, "H100", KvDtype::Bf16).unwrap();
        // Half of 68.45 billion bytes in layers, and 2.1 billion bf16 outside.
        assert_eq!(gib(&layout(&h100, 2, 1)["weight_bytes"]), "35.8");
        assert!(layout(&h100, 2, 1)["kv_tokens"].as_u64().unwrap() > 131_072, "{h100}");
        assert_eq!(layout(&h100, 1, 1)["lowered_limits"], "--max-num-batched-tokens 512 --max-num-seqs 64", "{h100}");
        assert!(add_to(Page::new(), &h100, 1).render(false, false).contains("DEFAULTS LOWERED TO"));
        let stated = shown(&config, "H100 --step-tokens 16384 --max-num-seqs 1024", KvDtype::Bf16).unwrap();
        assert_eq!([&layout(&stated, 1, 1)["fits"], &layout(&stated, 2, 1)["lowered_limits"]], [&json!(false), &Value::Null]);
    }

    #[test]
    fn the_step_is_that_of_a_node_on_the_gpu() {
        for (device, tokens, sequences) in [
            ("H100", 8192, 1024),
            ("96GiB", 8192, 1024),
            ("A100", 2048, 256),
            ("L40S", 2048, 256),
            ("H100 --step-tokens 512", 512, 512),
            ("H100 --max-num-batched-tokens 32", 32, 32),
            ("A100 --max-num-batched-tokens 16K --max-num-seqs 8", 16_384, 8),
        ] {
            let shown = shown(&llama_70b(), device, KvDtype::Bf16).unwrap();
            assert_eq!([&shown["step_tokens"], &shown["max_num_seqs"]], [tokens, sequences], "{device}");
        }
        for flag in ["--step-tokens", "--max-num-batched-tokens", "--max-num-seqs", "--gpu-memory-utilization"] {
            assert!(parse(&format!("{flag} 1")).unwrap_err().to_string().contains("--device"), "{flag}");
        }
    }

    #[test]
    fn sliding_windows_make_room_for_a_longer_context() {
        let mut config = llama_70b();
        (config["model_type"], config["architectures"]) = (json!("mistral"), json!(["MistralForCausalLM"]));
        config["sliding_window"] = json!(4096);
        let device = shown(&config, "88GiB --step-tokens 256 --max-num-seqs 64", KvDtype::Bf16).unwrap();
        assert!(layout(&device, 2, 1)["kv_tokens"].as_u64().unwrap() < 131_072, "{device}");
        let (page, longest) =
            (add_to(Page::new(), &device, 131_072).render(false, false), &layout(&device, 2, 1)["longest_context_tokens"]);
        assert!(longest.as_u64() >= Some(131_072) && page.contains(WINDOWS_NOTE), "{page}");
        assert!(page.lines().any(|line| line.trim_end().ends_with(&format!(" {longest}"))), "{page}");
        assert!(advice(list(&device["layouts"]), 131_072).contains("size 2 --pipeline-parallel-size 1"), "{device}");
    }

    #[test]
    fn a_hybrid_model_has_states_only_for_its_sequences() {
        let types = (0..32).map(|layer| if layer % 4 == 3 { "full_attention" } else { "linear_attention" });
        let qwen_9b = json!({
            "architectures": ["Qwen3_5ForCausalLM"], "model_type": "qwen3_5_text", "hidden_size": 4096, "intermediate_size": 12_288,
            "num_hidden_layers": 32, "num_attention_heads": 16, "num_key_value_heads": 4, "head_dim": 256, "vocab_size": 248_320,
            "layer_types": types.collect::<Vec<_>>(), "linear_num_key_heads": 16, "linear_num_value_heads": 32,
            "linear_key_head_dim": 128, "linear_value_head_dim": 128, "linear_conv_kernel_dim": 4,
            "max_position_embeddings": 262_144, "tie_word_embeddings": false, "eos_token_id": 1,
        });
        let h100 = shown(&qwen_9b, "H100", KvDtype::Bf16).unwrap();
        // About 48 GiB are left, and attention needs 32 KiB a token. A whole block has 128 KiB for each.
        let tokens = layout(&h100, 1, 1)["kv_tokens"].as_u64().unwrap();
        assert!((1_450_000..1_650_000).contains(&tokens) && h100["sequence_state_tokens"] == 3216, "{h100}");
        assert!(add_to(Page::new(), &h100, 1).render(false, false).contains("take up to 3216 of the KV TOKENS"));
    }

    #[test]
    fn small_gpus_need_stages_and_tiny_ones_fit_nothing() {
        let l4 = shown(&llama_70b(), "L4", KvDtype::Bf16).unwrap();
        assert_eq!([&layout(&l4, 4, 1)["fits"], &layout(&l4, 8, 2)["fits"]], [false, true]);
        let page = add_to(Page::new(), &shown(&llama_70b(), "2GiB", KvDtype::Bf16).unwrap(), 1).render(false, false);
        assert!(page.contains("No layout fits"), "{page}");
    }

    #[test]
    fn a_latent_is_on_every_rank_and_experts_may_be_whole() {
        let path = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/data/tiny-deepseek-v3/config.json");
        let device = shown(&serde_json::from_slice(&std::fs::read(path).unwrap()).unwrap(), "24GiB", KvDtype::Bf16).unwrap();
        let tokens = |tensor, pipeline| layout(&device, tensor, pipeline)["kv_tokens"].as_f64().unwrap();
        assert!(tokens(4, 1) < 1.01 * tokens(2, 1) && tokens(2, 2) > 1.4 * tokens(2, 1), "{device}");
        assert!(layout(&device, 2, 1)["expert_parallel_kv_tokens"].as_u64().unwrap() > 0);
        assert!(add_to(Page::new(), &device, 1).render(false, false).contains("WITH EXPERT PARALLEL"));
        let four = &device["data_parallel_layouts"][1];
        assert!(four["data_parallel_size"] == 4 && four["kv_tokens"].as_f64().unwrap() > 3.5 * tokens(4, 1), "{device}");
        assert!(add_to(Page::new(), &device, 1).render(false, false).contains(DATA_NOTE));
    }

    #[test]
    fn qwen3_8_flash_next_keeps_its_table_on_the_host_and_its_fp8_experts_whole() {
        let config = json!({
            "model_type": "qwen4_moe_text", "vocab_size": 248_320, "eos_token_id": 1, "max_position_embeddings": 262_144,
            "hidden_size": 2560, "num_hidden_layers": 48, "num_attention_heads": 24, "linear_num_value_heads": 48,
            "num_experts": 512, "moe_intermediate_size": 640, "shared_expert_intermediate_size": 640, "ple_layer_ids": [2],
            "indexer_head_dim": 128, "partial_rotary_factor": 0.25,
            "quantization_config": {
                "quant_method": "fp8", "weight_block_size": [128, 128], "modules_to_convert": ["ple.ple_embedding.ngram_embedding"],
            },
        });
        let device = shown(&config, "A100-40GB --max-num-seqs 64", KvDtype::Bf16).unwrap();
        // The table has 320 million rows of 160 bytes and a scale.
        assert_eq!(gib(&device["host_weight_bytes"]), "48.9");
        assert_eq!(layout(&device, 1, 1)["weight_bytes"].as_u64().unwrap() / (10 * GIB), 12, "{device}");
        assert_eq!([1, 2, 4, 8].map(|size| &layout(&device, size, 1)["prefers_expert_parallel"]), [false, true, true, true]);
        assert!(advice(std::slice::from_ref(layout(&device, 8, 1)), 1).ends_with("size 1 --enable-expert-parallel"));
    }

    #[test]
    fn what_names_no_gpu_is_refused() {
        assert_eq!(
            ["NVIDIA H100", "rtx4090", "80GB"].map(|word| word.parse::<Gpu>().unwrap().bytes / MIB),
            [81_559, 24_564, 76_293]
        );
        for word in ["80", "H1000", "cuda:0", ""] {
            assert!(word.parse::<Gpu>().unwrap_err().contains("48GiB, or one of T4, L4"), "{word}");
        }
        assert!(shown(&llama_70b(), "H100", KvDtype::Int8).unwrap_err().to_string().contains("int8"));
    }

    mod slow {
        use super::*;

        #[test]
        fn deepseek_v3_fits_sixteen_data_parallel_ranks() {
            let deepseek = json!({
                "model_type": "deepseek_v3", "vocab_size": 129_280, "eos_token_id": 1, "max_position_embeddings": 163_840,
                "hidden_size": 7168, "intermediate_size": 18_432, "moe_intermediate_size": 2048, "num_hidden_layers": 61,
                "num_attention_heads": 128, "num_key_value_heads": 128, "n_routed_experts": 256, "n_shared_experts": 1,
                "num_experts_per_tok": 8, "n_group": 8, "topk_group": 4, "first_k_dense_replace": 3, "q_lora_rank": 1536,
                "kv_lora_rank": 512, "qk_nope_head_dim": 128, "qk_rope_head_dim": 64, "v_head_dim": 128,
                "quantization_config": {"quant_method": "fp8", "weight_block_size": [128, 128]},
            });
            let device = shown(&deepseek, "H100", KvDtype::Bf16).unwrap();
            let is_sixteen = |row: &&Value| row["data_parallel_size"] == 16 && row["gpus"] == 16;
            let group = list(&device["data_parallel_layouts"]).iter().find(is_sixteen).unwrap();
            let tokens = |row: &Value| row["kv_tokens"].as_f64().unwrap();
            assert!(tokens(group) > tokens(layout(&device, 8, 2)) && group["lowered_limits"].is_string(), "{device}");
            assert!(group["context_tokens"].as_u64() > Some(100_700), "an agent's turn fits a rank: {group}");
        }
    }
}
