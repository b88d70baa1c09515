//! Which fast paths a loaded model takes. One that the flags allow may not fit the model, its dtype or the GPU.
//!
//! Only the paths named here are checked at startup, shown to operators and timed by `millctl gpu-check`.

use std::collections::BTreeMap;

use super::Cuda;
use crate::backend::weights::{FeedForward, Layer, Mixer, Mlp, Model, Moe};
use crate::cuda::paged::Paged;
use crate::cuda::sparse::SparseKernels;
use crate::cuda::weights::{Linear, MARLIN, MARLIN_EXPERTS, UNQUANTIZED};
use crate::fast_paths::{FastPath, Used};
use crate::sparse::Outline;

pub(super) fn of(backend: &Cuda, model: &Model<Cuda>) -> Used {
    let linears = model.layers.iter().flat_map(linears).map(|(_, linear)| linear).chain(model.ends.iter().map(|ends| ends.head()));
    let experts = model.layers.iter().filter_map(moe).map(|moe| moe.experts.matmul_name());
    let mut matmuls = BTreeMap::new();
    linears.flat_map(Linear::matmul_names).chain(experts).for_each(|name| *matmuls.entry(name).or_default() += 1);
    let any_sparse = |takes: fn(&SparseKernels, usize, &Outline<Cuda>) -> bool| {
        let mut outlines = model.layers.iter().filter_map(|layer| Some((layer.index, Outline::of(layer)?)));
        backend.sparse.as_ref().is_some_and(|kernels| outlines.any(|(layer, outline)| takes(kernels, layer, &outline)))
    };
    let paths = [
        (FastPath::Kernels, backend.ops.is_some()),
        (FastPath::Flash, backend.attention.views.iter().any(|view| view.flash && view.paged == Paged::Never)),
        (FastPath::PackedMatmul, matmuls.keys().any(|name| *name != UNQUANTIZED)),
        (FastPath::FusedMoe, model.layers.iter().filter_map(moe).any(|moe| moe.experts.fused.is_some())),
        (FastPath::MarlinMoe, matmuls.contains_key(MARLIN_EXPERTS)),
        (FastPath::Marlin, matmuls.contains_key(MARLIN)),
        (FastPath::PagedFlash, backend.attention.views.iter().any(|view| view.paged != Paged::Never)),
        (FastPath::GroupedGemm, model.layers.iter().filter_map(moe).any(|moe| moe.experts.grouped(moe.shape.count).is_some())),
        (FastPath::ChunkedScan, backend.chunking.is_some()),
        (FastPath::SparseAttention, backend.sparse.is_some()),
        (
            FastPath::SparseTopK,
            any_sparse(|kernels, _, own| own.index.and(own.seen.top_k).and_then(|k| kernels.top_k(k)).is_some()),
        ),
        (FastPath::SparseFlash, any_sparse(|kernels, layer, own| kernels.uses_flash(layer, &own.seen, own.queries[1]))),
        (FastPath::Graphs, backend.graphs.is_some()),
    ];
    Used { paths: paths.into_iter().filter_map(|(path, is_used)| is_used.then_some(path)).collect(), matmuls }
}

pub(super) fn moe(layer: &Layer<Cuda>) -> Option<&Moe<Cuda>> {
    if let FeedForward::Moe(moe) = &layer.mlp { Some(moe) } else { None }
}

/// A layer's matrices outside its routed experts, each after the part that it belongs to.
pub(super) fn linears(layer: &Layer<Cuda>) -> Vec<(&'static str, &Linear)> {
    let mixer = match &layer.mixer {
        Mixer::Attention(heads) => vec![&heads.qkv],
        Mixer::Mla(mla) => [&mla.down].into_iter().chain(mla.query.iter().map(|(_, up)| up)).collect(),
        Mixer::DeltaNet(net) => [&net.input].into_iter().chain(net.low_rank.iter().flatten()).collect(),
        Mixer::Mamba2(mamba) => vec![&mamba.input],
        Mixer::ShortConv(conv) => vec![&conv.input],
        Mixer::Sparse(attention) => attention.projections().into(),
        Mixer::SparseHeads(heads) => heads.projections().into(),
        Mixer::Absent => Vec::new(),
    };
    let mlp = match &layer.mlp {
        FeedForward::Dense(Mlp::Gated(mlp)) => vec![&mlp.gate_up, &mlp.down],
        FeedForward::Dense(Mlp::Gelu { up, down }) => vec![up, down],
        FeedForward::Moe(moe) => {
            moe.shared.iter().flat_map(|mlp| [&mlp.gate_up, &mlp.down]).chain(moe.latent.iter().flatten()).collect()
        }
        FeedForward::Absent => Vec::new(),
    };
    let inputs = layer.input.iter().flat_map(|input| [&input.gate, &input.output]).collect();
    let parts = [
        ("input projection", mixer),
        ("output projection", layer.output.iter().collect()),
        ("MLP", mlp),
        ("per-layer input", inputs),
        ("stream gate", layer.stream_gates.as_deref().into_iter().flatten().flat_map(|gate| gate.projections()).collect()),
        ("n-gram projection", layer.ngrams.iter().map(|ngrams| ngrams.projection()).collect()),
    ];
    parts.into_iter().flat_map(|(part, all)| all.into_iter().map(move |linear| (part, linear))).collect()
}
