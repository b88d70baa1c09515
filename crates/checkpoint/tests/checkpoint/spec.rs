//! The spec of every tiny model: its weights are the file's tensors, and its shard axes fit one another.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeSet;
use std::ops::Range;

use millrace_checkpoint::spec::{GatedMlp, Layer, Linear, Mixer, Mlp, Part, Recurrence, Shard, Unit, Weight};
use millrace_checkpoint::{Checkpoint, ModelSpec};

use crate::common::fixture;

/// Tensors of the multimodal fixtures that are not the text model's.
const VISION: [&str; 6] = ["vision_tower.", "visual.", "multi_modal_projector.", "model.visual.", "v.", "mm."];

pub fn models() -> Vec<Checkpoint> {
    let within = |folder| std::fs::read_dir(fixture(folder)).unwrap().map(|entry| entry.unwrap().path());
    let tiny = within("").filter(|path| path.file_name().unwrap().to_str().unwrap().starts_with("tiny-"));
    let all: Vec<_> =
        tiny.chain(within("converted")).chain(within("quantized")).map(|path| Checkpoint::open(&path).unwrap()).collect();
    assert!(all.len() >= 45, "{} fixtures", all.len());
    all
}

/// Whether this tensor has the scales, zero points or groups of a quantised weight.
fn is_part_of_quantized(model: &Checkpoint, name: &str) -> bool {
    let (module, last) = name.rsplit_once('.').unwrap();
    // Stacked experts have one tensor of scales for all.
    let weight = if module.ends_with(".experts") { format!("{module}.0.down_proj.weight") } else { format!("{module}.weight") };
    ["scale", "zero", "g_idx", "weight_shape"].iter().any(|word| last.contains(word)) && model.quantized_bytes(&weight).is_some()
}

/// Whether this tensor has numbers that also follow from the configuration.
fn is_ngram_hash(name: &str) -> bool {
    [".layer_multipliers", ".ngram_heads_vocab_sizes", ".ngram_heads_offsets"].iter().any(|end| name.ends_with(end))
}

fn spec_of(name: &str) -> ModelSpec {
    Checkpoint::open(&fixture(name)).unwrap().spec()
}

fn parts(weight: &Weight) -> &[Part] {
    match &weight.shard {
        Shard::Rows(parts) | Shard::Columns(parts) => parts,
        _ => &[],
    }
}

/// The rows or columns that belong to one unit.
fn ranges(weight: &Weight, unit: usize) -> Vec<Range<usize>> {
    let mut start = 0;
    let range = |part: &Part| {
        let first = start + unit * part.len;
        start += part.count * part.len;
        first..first + part.len
    };
    parts(weight).iter().map(range).collect()
}

fn units<'a>(weights: impl IntoIterator<Item = &'a Weight>) -> Vec<(Unit, usize, usize)> {
    weights.into_iter().flat_map(parts).map(|part| (part.unit, part.count, part.len)).collect()
}

/// A projection that is split by columns takes just the units that those before it give, and its bias is whole.
fn assert_pair(inputs: &[&Weight], output: &Linear) {
    let ([weight], biases) = (&output.weights[..], &output.biases) else { panic!("{output:?} is fused") };
    assert!(matches!(weight.shard, Shard::Columns(_)) && biases.iter().all(|bias| bias.shard == Shard::Replicated), "{output:?}");
    assert!(inputs.iter().all(|input| matches!(input.shard, Shard::Rows(_))), "{inputs:?}");
    let (given, first) = (units(inputs.iter().copied()), parts(weight)[0]);
    assert!(!given.is_empty());
    for (unit, count, _) in given.into_iter().chain(units([weight])) {
        let agrees = match unit {
            Unit::KvHead => first.unit == Unit::QueryHead && first.count.is_multiple_of(count),
            _ => (unit, count) == (first.unit, first.count),
        };
        assert!(agrees, "{} has {first:?}, its input {count} of {unit:?}", weight.name);
    }
}

fn tensors(linear: &Linear) -> Vec<&Weight> {
    linear.weights.iter().chain(&linear.biases).collect()
}

fn of_heads(recurrence: &Recurrence) -> impl Iterator<Item = &Weight> {
    [&recurrence.conv, &recurrence.a_log, &recurrence.dt_bias].into_iter().chain(&recurrence.conv_bias)
}

fn check_mixer(layer: &Layer) {
    let inputs = match &layer.mixer {
        Mixer::Attention(attention) => tensors(&attention.qkv).into_iter().chain(&attention.sinks).collect(),
        Mixer::SparseHeads(sparse) => tensors(&sparse.attention.qkv),
        Mixer::Mla(mla) => {
            // Every rank needs the whole of both latents.
            let latents = &mla.down.weights[usize::from(mla.query_up.is_none())..];
            assert!(latents.iter().all(|weight| weight.shard == Shard::Replicated));
            vec![&mla.query_up.as_ref().map_or(&mla.down, |(_, up)| up).weights[0], &mla.kv_up]
        }
        Mixer::DeltaNet(net) => {
            // Every rank needs the whole of KDA's two latents.
            let inputs = tensors(&net.input).into_iter().filter(|weight| !weight.name.ends_with("_a_proj.weight"));
            let low_rank = net.low_rank.iter().flatten().flat_map(tensors);
            of_heads(&net.recurrence).chain(inputs).chain(low_rank).collect()
        }
        Mixer::Mamba2(mamba) => {
            of_heads(&mamba.recurrence).chain([&mamba.skip, &mamba.recurrence.norm.weight]).chain(tensors(&mamba.input)).collect()
        }
        Mixer::ShortConv(conv) => tensors(&conv.input).into_iter().chain([&conv.conv]).chain(&conv.conv_bias).collect(),
        Mixer::Absent => return assert!(layer.output.is_none() && layer.caches.is_empty()),
        // Its output projection takes groups of heads.
        Mixer::Sparse(sparse) if let Some(keys) = sparse.compressed() => vec![&keys.group_output],
        Mixer::Sparse(sparse) => tensors(&sparse.query_up),
    };
    assert_pair(&inputs, layer.output.as_ref().unwrap());
}

fn check_mlp(mlp: &Mlp) {
    let gated = |mlp: &GatedMlp| assert_pair(&tensors(&mlp.gate_up), &mlp.down);
    match mlp {
        Mlp::Absent => {}
        Mlp::Gated(mlp) => gated(mlp),
        Mlp::Gelu(mlp) => assert_pair(&tensors(&mlp.up), &mlp.down),
        Mlp::Moe(moe) => {
            moe.shared.iter().for_each(gated);
            assert_eq!((&moe.router.shard, moe.experts.len()), (&Shard::Replicated, moe.shape.count));
            for (index, expert) in moe.experts.iter().enumerate() {
                for weight in [tensors(&expert.gate_up), tensors(&expert.down)].concat() {
                    assert!(
                        weight.shard == Shard::Expert(index) && weight.name.contains(&format!(".experts.{index}.")),
                        "{weight:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn the_weights_of_a_spec_are_the_tensors_of_its_files() {
    for model in models() {
        let (spec, path) = (model.spec(), model.path().display());
        let pieces: Vec<Weight> = spec.weights().into_iter().flat_map(|weight| model.pieces(weight)).collect();
        let names: BTreeSet<&str> = pieces.iter().map(|weight| weight.name.as_str()).collect();
        assert_eq!(names.len(), pieces.len(), "{path}: a weight is listed twice");
        let own = |name: &&str| !VISION.iter().any(|part| name.starts_with(part)) && !is_part_of_quantized(&model, name);
        let stored: BTreeSet<&str> = model.tensor_names().filter(own).filter(|name| !is_ngram_hash(name)).collect();
        assert_eq!(names.symmetric_difference(&stored).collect::<Vec<_>>(), [&""; 0], "{path}");
        for weight in spec.weights() {
            assert_eq!(model.tensor(&weight.name).unwrap().shape, weight.shape, "{path}: {}", weight.name);
        }
    }
}

#[test]
fn shards_cover_their_axis_and_pairs_agree_in_their_units() {
    for spec in models().iter().map(Checkpoint::spec) {
        for weight in spec.weights().into_iter().filter(|weight| !parts(weight).is_empty()) {
            let side = weight.shape[usize::from(matches!(weight.shard, Shard::Columns(_)))];
            assert_eq!(parts(weight).iter().map(|part| part.count * part.len).sum::<usize>(), side, "{weight:?}");
            assert!(!weight.name.contains("norm") || weight.name.contains("_attn."), "{weight:?}");
        }
        for layer in &spec.layers {
            check_mixer(layer);
            check_mlp(&layer.mlp);
        }
    }
}

#[test]
fn the_parts_of_a_fused_weight_are_split_separately() {
    let phi3 = spec_of("tiny-phi3");
    let (Mixer::Attention(attention), Mlp::Gated(mlp)) = (&phi3.layers[0].mixer, &phi3.layers[0].mlp) else { panic!("{phi3:?}") };
    let (q, kv) = ((Unit::QueryHead, attention.heads, attention.head_dim), (Unit::KvHead, attention.kv_heads, attention.head_dim));
    assert_eq!(units([&attention.qkv.weights[0]]), [q, kv, kv]);
    let width = mlp.down.columns();
    assert_eq!(ranges(&mlp.gate_up.weights[0], 3), [3..4, width + 3..width + 4]);

    let gated = spec_of("tiny-qwen3-5").layers.into_iter().find_map(|layer| match layer.mixer {
        Mixer::Attention(attention) => Some(attention),
        _ => None,
    });
    let gated = gated.unwrap();
    assert_eq!(units([&gated.qkv.weights[0]]), [(Unit::QueryHead, gated.heads, 2 * gated.head_dim)], "a query stays with its gate");
}

/// GGUF files order the value heads differently, so the two forms of one model have the same numbers only if the units are right.
#[test]
fn a_delta_head_has_the_same_weights_in_both_orders_of_value_heads() {
    let names = ["tiny-qwen3-5-moe-multimodal", "converted/tiny-qwen3-5-moe-multimodal.gguf"];
    let [directory, gguf] = names.map(|name| {
        let model = Checkpoint::open(&fixture(name)).unwrap();
        let Mixer::DeltaNet(net) = model.spec().layers.remove(0).mixer else { panic!("{name}: layer 0 is recurrent") };
        let Recurrence { shape, conv, dt_bias, .. } = &net.recurrence;
        assert!(shape.value_heads > shape.key_heads && shape.key_heads > 1);
        let of_head = |weight: &Weight, head| {
            let (numbers, width) = (model.tensor(&weight.name).unwrap().to_f32(), weight.elements() / weight.shape[0]);
            ranges(weight, head).into_iter().flat_map(|rows| numbers[rows.start * width..rows.end * width].to_vec()).collect()
        };
        let weights = net.input.weights.iter().chain([conv, dt_bias]);
        let heads: Vec<Vec<f32>> =
            weights.flat_map(|weight| (0..shape.key_heads).map(|head| of_head(weight, head)).collect::<Vec<_>>()).collect();
        (shape.tiled, heads)
    });
    assert_eq!((directory.0, gguf.0), (false, true));
    assert!(directory.1 == gguf.1);
}

#[test]
fn each_layer_names_its_window_and_rope() {
    let gemma = spec_of("tiny-gemma3");
    let uses: BTreeSet<_> = gemma.layers.iter().map(|layer| (layer.window.is_some(), layer.rope)).collect();
    assert_eq!(uses, [(false, Some(0)), (true, Some(1))].into());
    assert_ne!(gemma.ropes[0], gemma.ropes[1]);
    let gpt2 = spec_of("tiny-gpt2");
    assert!(gpt2.ropes.is_empty() && gpt2.positions.is_some() && gpt2.layers.iter().all(|layer| layer.rope.is_none()));
    assert!(spec_of("tiny-phi3-longrope").long_rope().is_some() && gemma.long_rope().is_none());
}

#[test]
fn a_spec_needs_no_checkpoint() {
    let model = Checkpoint::open(&fixture("tiny-deepseek-v3")).unwrap();
    assert_eq!(ModelSpec::new(&model.config), model.spec());
}
