//! A model's ranks: which sizes it allows, what each rank reads of the weights, and which bytes of a page it owns.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use std::collections::BTreeMap;

use millrace_checkpoint::spec::{Axis, CachePages, KvShard, Parallel, Shard, Weight};
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_ggml::GgmlType;
use millrace_types::layout::KvDtype;

use crate::common::{Seeded, fixture, open_bytes, tiny_gguf};
use crate::spec::models;

fn layouts(spec: &ModelSpec) -> Vec<Parallel> {
    let all = [(2, 1, false), (3, 1, false), (4, 2, false), (2, 3, true)];
    let all = all.into_iter().map(|(tensor, pipeline, expert)| Parallel::new(tensor, pipeline, expert));
    all.filter(|parallel| spec.check_parallel(*parallel).is_ok()).collect()
}

fn rank_specs(spec: &ModelSpec, parallel: Parallel) -> Vec<ModelSpec> {
    parallel.ranks().map(|rank| spec.for_rank(rank).unwrap()).collect()
}

/// Asserts that a rank reads the numbers that its slice has in the whole tensor.
fn check_slice(model: &Checkpoint, weight: &Weight) {
    let Some(cut) = &weight.cut else { return };
    let (whole, slice) = (model.tensor(&weight.name).unwrap(), model.weight(weight).unwrap());
    let (numbers, row) = (whole.to_f32(), whole.len() / whole.shape[0]);
    let expected: Vec<&[f32]> = match cut.axis {
        Axis::Rows => cut.ranges.iter().map(|rows| &numbers[rows.start * row..rows.end * row]).collect(),
        _ => numbers.chunks(row).flat_map(|row| cut.ranges.iter().map(|columns| &row[columns.clone()])).collect(),
    };
    assert!(slice.shape == weight.shape && slice.to_f32() == expected.concat(), "{}: {weight:?}", model.path().display());
    assert!(slice.dtype == whole.dtype || cut.splits_blocks(whole.dtype.block().0), "{weight:?} was converted");
}

#[test]
fn a_rank_reads_its_slices_in_the_type_of_the_file() {
    for model in models() {
        let spec = model.spec();
        let size = *spec.tensor_sizes(false).last().unwrap();
        for rank in [0, size - 1].map(|index| Parallel::new(size, 1, false).rank(index)) {
            spec.for_rank(rank).unwrap().weights().into_iter().for_each(|weight| check_slice(&model, weight));
        }
    }
}

#[test]
fn wide_quantised_mlps_are_cut_between_blocks_of_32() {
    let width = 768;
    for (kind, dtype) in [(8, GgmlType::Q8_0), (2, GgmlType::Q4_0), (12, GgmlType::Q4_K), (14, GgmlType::Q6_K)] {
        let mut gguf = tiny_gguf().u32("llama.feed_forward_length", width as u32);
        let mut random = Seeded(kind.into());
        for tensor in gguf.tensors.iter_mut().filter(|tensor| tensor.shape.contains(&160)) {
            let down = tensor.name.contains("down");
            (tensor.shape, tensor.kind) = if down { (vec![64, width], kind) } else { (vec![width, 64], 8) };
            let bytes = if down { dtype } else { GgmlType::Q8_0 }.bytes_for(&[64 * width as usize]).unwrap();
            // With the highest bit of its exponent clear, no scale is infinite.
            tensor.bytes = (0..bytes).map(|_| random.next() as u8 & 0xbf).collect();
        }
        let model = open_bytes(&gguf.build()).unwrap();
        for spec in rank_specs(&model.spec(), Parallel::new(4, 1, false)) {
            spec.weights().into_iter().for_each(|weight| check_slice(&model, weight));
            let down = spec.weights().into_iter().find(|weight| weight.name.contains("down_proj")).unwrap();
            assert!(!down.cut.as_ref().unwrap().splits_blocks(32));
            if dtype == GgmlType::Q4_K {
                let small = model.weight_reblocked(down, &|mut rows| {
                    (rows.bytes, rows.dtype) = (rows.as_q4_1().into(), GgmlType::Q4_1);
                    rows
                });
                assert_eq!(small.unwrap().bytes.len(), GgmlType::Q4_1.bytes_for(&[64, 192]).unwrap());
            }
        }
    }
}

#[test]
fn ranks_hold_each_weight_once_unless_it_is_replicated() {
    for model in models() {
        let spec = model.spec();
        for parallel in layouts(&spec) {
            let (ranks, mut held) = (rank_specs(&spec, parallel), BTreeMap::<&str, Vec<usize>>::new());
            ranks
                .iter()
                .flat_map(ModelSpec::weights)
                .for_each(|weight| held.entry(&weight.name).or_default().push(weight.elements()));
            for weight in spec.weights() {
                let (name, parts) = (weight.name.as_str(), &held[weight.name.as_str()]);
                let has_kv_heads = ["k_proj", "k_norm", "v_proj", "self_attn.qkv_proj"].iter().any(|word| name.contains(word));
                let mut caches = spec.layers.iter().filter_map(|layer| layer.caches.first()?.entries());
                let few_kv_heads = caches.any(|entries| entries.heads < parallel.tensor);
                if name.starts_with("model.hc_head.") || name.starts_with("model.hyper_connection_mixer.") {
                    assert_eq!(parts.len(), parallel.tensor, "the last stage has {name}");
                } else if !name.starts_with("model.layers.") {
                    assert_eq!(parts.len(), 1, "only the leader has {name}");
                } else if weight.shard != Shard::Replicated && !(has_kv_heads && few_kv_heads) {
                    assert_eq!(parts.iter().sum::<usize>(), weight.elements(), "{name} at {parallel:?}");
                    assert!(parts.iter().all(|part| *part == parts[0]), "{name} at {parallel:?}: {parts:?}");
                    assert!(!(parallel.expert && matches!(weight.shard, Shard::Expert(_))) || parts.len() == 1, "{name} is whole");
                }
            }
        }
    }
}

#[test]
fn an_abridged_spec_has_the_same_size_on_every_rank() {
    for model in models().into_iter().filter(|model| model.spec().has_experts()) {
        let half = |weight: &millrace_checkpoint::spec::Weight| Some(weight.elements() / 2);
        let weights = millrace_checkpoint::gpu::GpuWeights::new(millrace_types::layout::Dtype::Bf16, half).with_marlin(true);
        let (spec, abridged) = (model.spec(), weights.abridge(model.spec()));
        assert!(abridged.weights().len() < spec.weights().len());
        for parallel in layouts(&spec) {
            let bytes = |spec| rank_specs(spec, parallel).iter().map(|rank| weights.bytes(rank)).collect::<Vec<_>>();
            assert_eq!(bytes(&abridged), bytes(&spec), "{} at {parallel:?}", model.config.name);
        }
    }
}

#[test]
fn each_byte_of_a_page_has_one_owner() {
    for model in models() {
        let spec = model.spec();
        for (parallel, dtype) in layouts(&spec).into_iter().zip([KvDtype::Int8, KvDtype::F32, KvDtype::Bf16].into_iter().cycle()) {
            let layout = model.kv_layout(dtype, 16);
            let shards: Vec<KvShard> = rank_specs(&spec, parallel).iter().map(|spec| KvShard::new(spec, layout)).collect();
            for shard in &shards {
                let own: usize = shard.own_pages().flat_map(|page| shard.runs(page)).map(|run| run.host.len()).sum();
                assert!(own <= shard.slot_bytes().min(shard.layout().block_bytes()), "a device's block holds the rank's runs");
            }
            for page in 0..usize::from(layout.layers) {
                let mut owned: Vec<_> = shards.iter().flat_map(|shard| shard.writes(page, 0..layout.block_tokens.into())).collect();
                owned.sort_by_key(|bytes| bytes.start);
                let map = shards[0].map();
                let placed = map.caches(0..spec.layers.len()).iter().filter(|it| it.pages.contains(&(page % map.page_count())));
                let bytes = |it: &CachePages| it.cache.block_bytes(layout.block_tokens.into(), map.dtype()) / it.pages.len();
                let used = placed.flat_map(|it| it.offset..it.offset + bytes(it));
                assert!(owned.iter().all(|bytes| bytes.end <= layout.cell_bytes()));
                assert!(owned.into_iter().flatten().eq(used), "{}, page {page} at {parallel:?}", model.path().display());
            }
        }
    }
}

#[test]
fn a_size_that_does_not_divide_is_refused_with_those_that_do() {
    let refusals = [
        ("tiny-qwen3", (3, 1, false), "--tensor-parallel-size 3 does not divide the model's 4 attention heads; use 1, 2 or 4"),
        ("tiny-qwen3", (8, 1, false), "--tensor-parallel-size 8 does not divide the model's 4 attention heads; use 1, 2 or 4"),
        ("tiny-qwen3", (0, 1, false), "--tensor-parallel-size 0 does not divide the model's 4 attention heads; use 1, 2 or 4"),
        ("tiny-phi3-longrope", (2, 1, false), "--tensor-parallel-size 2 does not divide the model's 3 attention heads; use 1 or 3"),
        (
            "tiny-qwen3-5",
            (4, 1, false),
            "--tensor-parallel-size 4 does not divide the model's 2 linear-attention key heads; use 1 or 2",
        ),
        ("tiny-qwen3", (1, 4, false), "--pipeline-parallel-size 4 does not fit the model's 3 layers; use 1 to 3"),
        ("tiny-qwen3", (2, 0, false), "--pipeline-parallel-size 0 does not fit the model's 3 layers; use 1 to 3"),
        ("tiny-qwen3", (2, 1, true), "--enable-expert-parallel needs a mixture-of-experts model, and this one is dense"),
    ];
    for (model, (tensor, pipeline, expert), message) in refusals {
        let spec = Checkpoint::open(&fixture(model)).unwrap().spec();
        assert_eq!(spec.check_parallel(Parallel::new(tensor, pipeline, expert)).unwrap_err().to_string(), message);
    }
}
