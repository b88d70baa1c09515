//! A cache that takes several pages of a block, with padding behind each, gives the logits that it gives in one page.

use millrace_types::layout::KvParts;

use super::*;

/// Pages of `page_tokens` tokens and some bytes more, in blocks of 48.
fn split_layout(spec: &ModelSpec, plain: KvLayout, page_tokens: usize) -> KvLayout {
    let page = |head_dim| KvLayout { parts: KvParts::Latent, kv_heads: 1, head_dim, block_tokens: 48, ..plain };
    let layout = (1..).map(page).find(|page| page.cell_bytes() > page_tokens * plain.token_bytes()).unwrap();
    let map = spec.page_map(layout);
    assert_eq!(map.of(0)[0].page_entries, page_tokens);
    KvLayout { layers: (map.page_count() * usize::from(plain.layers) / spec.layers.len()) as u16, ..layout }
}

#[test]
fn on_one_rank_and_on_several() {
    let plain = Compute { threads: 1, switch: Switch::Never, ..Compute::default() };
    let int8 = Compute { kv_dtype: Some(KvDtype::Int8), ..plain };
    let cases = [(CPU, Dtype::F32, plain), (CPU, Dtype::Bf16, plain), (CPU, Dtype::Bf16, int8), (CUDA, Dtype::F32, plain)];
    for (model, page_tokens) in [("tiny-gemma3", 12), ("tiny-deepseek-v3", 16), ("tiny-phi3-longrope", 6)] {
        let checkpoint = &open(model);
        for (backend, dtype, compute) in cases {
            let (case, whole) = (Case { checkpoint, backend, dtype, compute }, checkpoint.kv_layout(compute.cached_as(dtype), 16));
            let logits = |parallel: Parallel, layout| {
                let mut node = case.node_of(parallel, layout, (0..parallel.pipeline).flat_map(|_| Threads::group(parallel.tensor)));
                [node.prefill(), node.decode()].concat()
            };
            let want = logits(Parallel::SINGLE, KvLayout { block_tokens: 48, ..whole });
            for parallel in [Parallel::SINGLE, Parallel::new(layouts(checkpoint)[0].tensor, 2, false)] {
                let got = logits(parallel, split_layout(&checkpoint.spec(), whole, page_tokens));
                assert_near(
                    &got,
                    &want,
                    if dtype == Dtype::F32 { 1e-4 } else { 0.08 },
                    &format!("{model} in {dtype:?} at {parallel:?}"),
                );
            }
        }
    }
}
