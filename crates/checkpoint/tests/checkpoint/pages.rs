//! The pages of models whose caches differ in size, at the sizes of published models.
#![allow(clippy::unwrap_used, reason = "a failed unwrap is a failed test")]

use millrace_checkpoint::spec::{Cache, KvShard};
use millrace_checkpoint::{Checkpoint, ModelSpec};
use millrace_types::layout::KvDtype;

use crate::common::fixture;

const DTYPES: [KvDtype; 4] = [KvDtype::Bf16, KvDtype::F32, KvDtype::Int8, KvDtype::Fp8];

/// `layers` layers, which repeat `pattern`.
fn spec(pattern: &[Vec<Cache>], layers: usize) -> ModelSpec {
    let mut spec = Checkpoint::open(&fixture("tiny-llama-mha")).unwrap().spec();
    (spec.layers, spec.max_positions) = (vec![spec.layers[0].clone(); layers], 1 << 20);
    spec.layers.iter_mut().zip(pattern.iter().cycle()).for_each(|(layer, caches)| layer.caches.clone_from(caches));
    spec
}

fn state(numbers: usize) -> Cache {
    let mut cache = Checkpoint::open(&fixture("tiny-qwen3-5")).unwrap().spec().layers[0].caches[0].clone();
    let Cache::State(state) = &mut cache else { panic!("its first layer is recurrent") };
    state.parts.truncate(1);
    (state.parts[0].count, state.parts[0].len) = (1, numbers);
    cache
}

/// Each with its block size and pages in bf16.
fn models() -> Vec<(&'static str, ModelSpec, (u16, u16))> {
    let gemma = |[local, global]: [usize; 2], window| {
        [vec![vec![Cache::keys_values(local, 256, Some(window))]; 5], vec![vec![Cache::keys_values(global, 512, None)]]].concat()
    };
    let (latent, mamba) = (Cache::latent(576, None), vec![state(64 * 64 * 128 + 3 * 6144)]);
    let glm = [vec![vec![latent.clone(), Cache::vectors(128, 1, None)]], vec![vec![latent]; 3]].concat();
    let nemotron = [mamba.clone(), vec![], mamba.clone(), vec![], mamba, vec![Cache::keys_values(2, 128, None)], vec![]];
    let recent = |dim| Cache::vectors(dim, 1, Some(128));
    let compressed = [
        vec![recent(512), recent(2560), Cache::vectors(512, 4, None), Cache::vectors(128, 4, None)],
        vec![recent(512), recent(1024), Cache::vectors(512, 128, None)],
    ];
    vec![
        ("Gemma 4 31B", spec(&gemma([16, 4], 1024), 60), (32, 110)),
        ("Gemma 4 E2B", spec(&gemma([1, 1], 512), 18), (32, 21)),
        ("GLM-5", spec(&glm, 78), (32, 176)),
        ("Nemotron-H", spec(&nemotron, 52), (2112, 30)),
        ("DeepSeek-V4", spec(&compressed, 42), (640, 6279)),
    ]
}

#[test]
fn padding_is_at_most_a_tenth_of_full_pages_and_of_window_pages() {
    for (name, spec, _) in models() {
        for (dtype, asked) in DTYPES.into_iter().flat_map(|dtype| [1, 16, 128].map(|asked| (dtype, asked))) {
            let layout = spec.kv_layout(dtype, asked);
            let (bytes, window_pages) = (spec.kv_block_bytes(layout), spec.kv_windows(layout).map_or(0, |it| it.window_pages()));
            let window = window_pages * layout.cell_bytes();
            for (kept, own) in [(window, bytes.window), (layout.block_bytes() - window, bytes.full + bytes.state)] {
                assert!((own..=own * 11 / 10).contains(&kept), "{name}: {kept} bytes for {own} in {layout:?}");
            }
            assert!(layout.block_tokens.is_multiple_of(asked) && layout.dtype == dtype, "{name}: {layout:?}");
            assert_eq!(spec.page_map(layout).page_count(), usize::from(layout.layers), "{name}");
            let shard = KvShard::new(&spec, layout);
            let on_device = shard.slot_bytes()..=shard.slot_bytes() * 11 / 10;
            assert!(on_device.contains(&shard.layout().block_bytes()), "{name}: {:?} for {on_device:?}", shard.layout());
        }
    }
}

/// The layout is part of the fingerprint.
#[test]
fn the_choice_is_fixed() {
    let layouts = models().into_iter().map(|(name, spec, want)| (name, spec.kv_layout(DTYPES[0], 16), want));
    let (got, want): (Vec<_>, Vec<_>) =
        layouts.map(|(name, it, want)| ((name, (it.block_tokens, it.layers)), (name, want))).unzip();
    assert_eq!(got, want);
}

#[test]
fn layers_that_are_alike_have_one_page_each() {
    let own = vec![Cache::keys_values(8, 128, None)];
    let layout = spec(&[own.clone(), vec![], vec![Cache::keys_values(8, 128, Some(64))], own], 8).kv_layout(DTYPES[0], 16);
    assert_eq!((layout.layers, layout.kv_heads, layout.head_dim, layout.block_tokens), (6, 8, 128, 16));
}
