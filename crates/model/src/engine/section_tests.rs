//! How a step on the CPU is divided among threads: its parallel sections and their items, and that the division changes no bit.

use std::path::{Path, PathBuf};

use millrace_checkpoint::Checkpoint;
use millrace_simd::team::SectionCounts;
use serde_json::{Value, json};
use tch::{Device, Tensor};
use tempfile::TempDir;

use super::{BackendChoice, Source};
use crate::backend::Row;
use crate::{Compute, ModelEngine, Settings, bench};
use millrace_options::Switch;
use millrace_types::layout::Dtype;

const SLOTS: usize = 72;
const MANY_THREADS: usize = 24;
const HIDDEN: i64 = 512;
const EXPERT_WIDTH: i64 = 128;
const EXPERTS: i64 = 16;
const HEADS: i64 = 32;
const KV_HEADS: i64 = 4;
const HEAD_DIM: i64 = 64;

fn tiny(name: &str) -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join(format!("../../tests/data/tiny-{name}"))
}

/// Writes one layer of a Qwen3 MoE that is wide enough to be divided. A token takes `chosen` experts.
fn wide_model(chosen: usize) -> TempDir {
    let folder = tempfile::tempdir().unwrap();
    let mut config: Value = serde_json::from_slice(&std::fs::read(tiny("qwen3-moe").join("config.json")).unwrap()).unwrap();
    let shape = json!({
        "num_hidden_layers": 1, "mlp_only_layers": [], "max_position_embeddings": 2048, "hidden_size": HIDDEN,
        "num_attention_heads": HEADS, "num_key_value_heads": KV_HEADS, "head_dim": HEAD_DIM,
        "num_local_experts": EXPERTS, "num_experts_per_tok": chosen, "moe_intermediate_size": EXPERT_WIDTH,
    });
    config.as_object_mut().unwrap().extend(shape.as_object().unwrap().clone());
    std::fs::write(folder.path().join("config.json"), config.to_string()).unwrap();

    let (queries, keys) = (HEADS * HEAD_DIM, KV_HEADS * HEAD_DIM);
    let mut shapes = Vec::from_iter(["lm_head", "model.embed_tokens"].map(|name| (name.to_owned(), vec![300, HIDDEN])));
    shapes.push(("model.norm".into(), vec![HIDDEN]));
    let mut add = |name: &str, shape: &[i64]| shapes.push((format!("model.layers.0.{name}"), shape.to_vec()));
    add("input_layernorm", &[HIDDEN]);
    add("post_attention_layernorm", &[HIDDEN]);
    add("self_attn.q_norm", &[HEAD_DIM]);
    add("self_attn.k_norm", &[HEAD_DIM]);
    add("self_attn.q_proj", &[queries, HIDDEN]);
    add("self_attn.k_proj", &[keys, HIDDEN]);
    add("self_attn.v_proj", &[keys, HIDDEN]);
    add("self_attn.o_proj", &[HIDDEN, queries]);
    add("mlp.gate", &[EXPERTS, HIDDEN]);
    for expert in 0..EXPERTS {
        add(&format!("mlp.experts.{expert}.gate_proj"), &[EXPERT_WIDTH, HIDDEN]);
        add(&format!("mlp.experts.{expert}.up_proj"), &[EXPERT_WIDTH, HIDDEN]);
        add(&format!("mlp.experts.{expert}.down_proj"), &[HIDDEN, EXPERT_WIDTH]);
    }

    let mut state = 1_u32;
    let mut tensor = |(name, shape): (String, Vec<i64>)| {
        let center = if shape.len() == 1 { 1.0 } else { 0.0 };
        let number = |_| {
            state = state.wrapping_mul(1_664_525).wrapping_add(1_013_904_223);
            center + ((state >> 16) as f32 / 65_536.0 - 0.5) / 8.0
        };
        let numbers = Vec::from_iter((0..shape.iter().product::<i64>()).map(number));
        (format!("{name}.weight"), Tensor::from_slice(&numbers).reshape(shape))
    };
    let tensors = Vec::from_iter(shapes.into_iter().map(&mut tensor));
    Tensor::write_safetensors(&tensors, folder.path().join("model.safetensors")).unwrap();
    folder
}

/// The bits of a step's logits, and what its thread pool was given.
struct Step {
    bits: Vec<u32>,
    counts: SectionCounts,
}

/// A prefill of so many tokens, and then a decode step.
fn steps(model: &Path, dtype: Dtype, threads: usize, tokens: usize) -> [Step; 2] {
    let checkpoint = Checkpoint::open(model).unwrap();
    let compute = Compute { threads, switch: Switch::Never, ..Compute::default() };
    let settings = Settings { device: Device::Cpu, dtype, slots: SLOTS, block_tokens: 16, compute };
    let mut engine = ModelEngine::new(Source::Checkpoint(&checkpoint), &checkpoint.spec(), settings, BackendChoice::CPU).unwrap();
    engine.decoder.own().team().take_counts();

    let ids = Vec::from_iter((0..=tokens).map(|at| (at * 37 % 200) as u32));
    [0..tokens, tokens..tokens + 1].map(|range| {
        let row = bench::greedy_row(&ids[range.clone()], range.start, 0..=tokens / 16);
        let logits = engine.logits_of(&[Row::new(&row, true)], &mut |_| ()).unwrap();
        assert!(logits.iter().all(|logit| logit.is_finite()));
        Step { bits: logits.iter().map(|logit| logit.to_bits()).collect(), counts: engine.decoder.own().team().take_counts() }
    })
}

#[test]
fn more_experts_add_items_and_no_sections() {
    let [few, many] = [6, 16].map(|chosen| steps(wide_model(chosen).path(), Dtype::Bf16, MANY_THREADS, 40).map(|step| step.counts));
    // An item has 32 outputs. An expert has those of its gate, its up and its down.
    let expert_items = (2 * EXPERT_WIDTH + HIDDEN) as usize / 32;

    let ([few_prefill, few_decode], [many_prefill, many_decode]) = (few, many);
    assert!(many_decode.items >= few_decode.items + 10 * expert_items, "{few_decode:?}, {many_decode:?}");
    assert!(many_prefill.items > few_prefill.items, "{few_prefill:?}, {many_prefill:?}");
    assert_eq!((many_prefill.sections, many_decode.sections), (few_prefill.sections, few_decode.sections));
}

#[test]
fn many_threads_divide_decode_attention_by_kv_head_and_keep_its_bits() {
    let model = wide_model(2);
    let [one, many] = [1, MANY_THREADS].map(|threads| steps(model.path(), Dtype::Bf16, threads, 1030));
    assert!(one[0].bits == many[0].bits && one[1].bits == many[1].bits);

    // The context has 17 parts. Each becomes an item for each KV head, and the merge gets one for each head.
    let added = 17 * (KV_HEADS as usize - 1) + HEADS as usize;
    assert!(many[1].counts.items >= one[1].counts.items + added, "{:?}, {:?}", one[1].counts, many[1].counts);
}

/// Grouped and single KV heads, a latent, sinks, a soft cap, biased and shared experts, and weights on the experts' inputs.
#[test]
fn the_number_of_threads_changes_no_bit() {
    for name in ["qwen3-moe", "llama-mqa", "deepseek-v3", "gpt-oss", "gemma2", "llama4"] {
        for dtype in [Dtype::F32, Dtype::Bf16] {
            let bits = |threads| steps(&tiny(name), dtype, threads, 150).map(|step| step.bits);
            let alone = bits(1);
            assert!(bits(3) == alone && bits(MANY_THREADS) == alone, "{name} in {dtype:?}");
        }
    }
}
