//! Loads a model: walks its spec and hands each weight to a backend's [`Loader`].

use millrace_checkpoint::{ModelSpec, spec};

use crate::ModelError;
use crate::backend::weights::{
    BranchNorms, Conv, DeltaNet, Ends, FeedForward, GatedMlp, Heads, Latent, Layer, LayerEmbeddings, LayerInput, Mamba2, Mixer,
    Mlp, Model, Moe, Recurrence, ShortConv,
};
use crate::backend::{Backend, CacheId, Loader};
use crate::gated_streams::{GatedStreams, StreamGate};
use crate::hyper_connections::{HyperConnections, StreamMix};
use crate::ngrams::NgramInput;
use crate::sparse::{SparseAttention, SparseHeads, SparseModel};

pub(crate) fn model<B: Backend>(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Model<B>, ModelError> {
    // The largest first: a tensor is in memory twice while it is converted.
    let ends = (spec.placement.rank.is_leader() && !spec.is_draft_head()).then(|| ends(loader, spec)).transpose()?;
    Ok(Model {
        layers: layers(loader, spec)?,
        ends,
        hyper_connections: HyperConnections::load(loader, spec)?,
        gated_streams: GatedStreams::load(loader, spec)?,
        sparse: SparseModel::load(loader, spec)?,
    })
}

fn ends<B: Backend>(loader: &impl Loader<B>, spec: &ModelSpec) -> Result<Ends<B>, ModelError> {
    Ok(Ends {
        layer_embeddings: spec.layer_embeddings.as_ref().map(|own| layer_embeddings(loader, own, spec.vocab_size)).transpose()?,
        embedding: loader.linear(&spec.embedding)?,
        head: spec.head.as_ref().map(|head| loader.linear(head)).transpose()?,
        norm: loader.norm(&spec.norm)?,
        positions: floats_if(loader, &spec.positions)?,
        embedding_scale: spec.embedding_scale,
        logit_softcap: spec.logit_softcap,
    })
}

fn layers<B: Backend>(loader: &impl Loader<B>, model: &ModelSpec) -> Result<Vec<Layer<B>>, ModelError> {
    let specs = &model.layers;
    let load = &|first: usize, specs: &[spec::Layer]| -> Result<Vec<_>, _> {
        (first..first + specs.len()).map(|index| layer(loader, model, index)).collect()
    };
    let each = specs.len().div_ceil(loader.layers_at_once()).max(1);
    let (own, others) = specs.split_at(each.min(specs.len()));
    std::thread::scope(|scope| {
        let threads: Vec<_> =
            (1..).zip(others.chunks(each)).map(|(at, specs)| scope.spawn(move || load(at * each, specs))).collect();
        let mut all = load(0, own)?;
        for thread in threads {
            all.extend(thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic))?);
        }
        Ok(all)
    })
}

fn layer<B: Backend>(loader: &impl Loader<B>, model: &ModelSpec, index: usize) -> Result<Layer<B>, ModelError> {
    let spec = &model.layers[index];
    let norm_if = |spec: &Option<spec::Norm>| spec.as_ref().map(|spec| loader.norm(spec)).transpose();
    let gate = |spec: &spec::StreamGate| StreamGate::load(loader, spec, model.streams());
    let ngrams = |own: &spec::NgramInput| {
        NgramInput::load(loader, own, model.streams(), CacheId { layer: index, cache: spec.caches.len() - 1 }).map(Box::new)
    };
    Ok(Layer {
        index,
        input_norm: loader.norm(&spec.input_norm)?,
        mixer: match &spec.mixer {
            spec::Mixer::Attention(spec) => Mixer::Attention(Box::new(heads(loader, spec)?)),
            spec::Mixer::Mla(spec) => Mixer::Mla(Box::new(latent(loader, spec)?)),
            spec::Mixer::DeltaNet(spec) => Mixer::DeltaNet(Box::new(delta_net(loader, spec)?)),
            spec::Mixer::Mamba2(spec) => Mixer::Mamba2(Box::new(mamba2(loader, spec)?)),
            spec::Mixer::ShortConv(spec) => Mixer::ShortConv(Box::new(short_conv(loader, spec)?)),
            spec::Mixer::Sparse(spec) => Mixer::Sparse(Box::new(SparseAttention::load(loader, spec, model.attention.scale)?)),
            spec::Mixer::SparseHeads(spec) => Mixer::SparseHeads(Box::new(SparseHeads::load(loader, spec, model.attention.scale)?)),
            spec::Mixer::Absent => Mixer::Absent,
        },
        rope: spec.rope,
        output: spec.output.as_ref().map(|output| loader.linear(output)).transpose()?,
        output_norm: norm_if(&spec.output_norm)?,
        mlp_norm: loader.norm(&spec.mlp_norm)?,
        mlp: match &spec.mlp {
            spec::Mlp::Gated(spec) => FeedForward::Dense(Mlp::Gated(gated_mlp(loader, spec)?)),
            spec::Mlp::Gelu(spec) => {
                FeedForward::Dense(Mlp::Gelu { up: loader.linear(&spec.up)?, down: loader.linear(&spec.down)? })
            }
            spec::Mlp::Moe(spec) => FeedForward::Moe(Box::new(moe(loader, spec)?)),
            spec::Mlp::Absent => FeedForward::Absent,
        },
        mlp_output_norm: norm_if(&spec.mlp_output_norm)?,
        stream_mixes: match spec.stream_mixes.as_ref().zip(model.hyper_connections.as_ref()) {
            Some(([mixer, mlp], own)) => Some([StreamMix::load(loader, mixer, own)?, StreamMix::load(loader, mlp, own)?]),
            None => None,
        },
        stream_gates: match spec.stream_gates.as_deref() {
            Some([mixer, mlp]) => Some(Box::new([gate(mixer)?, gate(mlp)?])),
            None => None,
        },
        ngrams: spec.ngrams.as_deref().map(ngrams).transpose()?,
        input: spec.input.as_ref().map(|input| layer_input(loader, input).map(Box::new)).transpose()?,
        scale: spec.scale.as_ref().map(|scale| loader.norm_scale(scale)).transpose()?,
    })
}

fn heads<B: Backend>(loader: &impl Loader<B>, spec: &spec::Attention) -> Result<Heads<B>, ModelError> {
    let both = |[query, key]: &[spec::Norm; 2]| Ok::<_, ModelError>([loader.norm(query)?, loader.norm(key)?]);
    Ok(Heads {
        qkv: loader.linear(&spec.qkv)?,
        norms: spec.qk_norms.as_ref().map(|norms| loader.qk_norms(both(norms)?)).transpose()?,
        wide_norms: spec.wide_qk_norms.as_ref().map(both).transpose()?,
        keys_as_values: spec.keys_as_values,
        value_norm: spec.value_norm.as_ref().map(|spec| loader.norm(spec)).transpose()?,
        query_scale: spec.query_scale,
        sinks: floats_if(loader, &spec.sinks)?,
        gated: spec.gated,
        heads: spec.heads,
        kv_heads: spec.kv_heads,
        head_dim: spec.head_dim,
    })
}

fn latent<B: Backend>(loader: &impl Loader<B>, spec: &spec::Mla) -> Result<Latent<B>, ModelError> {
    Ok(Latent {
        shape: spec.shape.clone(),
        heads: spec.heads,
        down: loader.linear(&spec.down)?,
        query: match &spec.query_up {
            Some((query_norm, up)) => Some((loader.norm(query_norm)?, loader.linear(up)?)),
            None => None,
        },
        norm: loader.norm(&spec.kv_norm)?,
        up: loader.absorbed(spec)?,
        up_key: spec.kv_up.key(),
        query_scale: spec.query_scale,
    })
}

fn delta_net<B: Backend>(loader: &impl Loader<B>, spec: &spec::GatedDeltaNet) -> Result<DeltaNet<B>, ModelError> {
    Ok(DeltaNet {
        recurrence: recurrence(loader, &spec.recurrence)?,
        input: loader.linear(&spec.ordered_input())?,
        low_rank: match &spec.low_rank {
            Some([gates, decays]) => Some([loader.linear(gates)?, loader.linear(decays)?]),
            None => None,
        },
        decay_lower_bound: spec.decay_lower_bound,
        sigmoid_gate: spec.sigmoid_gate,
    })
}

fn mamba2<B: Backend>(loader: &impl Loader<B>, spec: &spec::Mamba2) -> Result<Mamba2<B>, ModelError> {
    Ok(Mamba2 {
        recurrence: recurrence(loader, &spec.recurrence)?,
        input: loader.linear(&spec.input)?,
        skip: loader.floats(&spec.skip)?,
    })
}

fn recurrence<B: Backend>(loader: &impl Loader<B>, spec: &spec::Recurrence) -> Result<Recurrence<B>, ModelError> {
    Ok(Recurrence {
        shape: spec.shape,
        conv: conv(loader, &spec.conv, &spec.conv_bias)?,
        rates: loader.decay_rates(&spec.a_log)?,
        dt_bias: loader.floats(&spec.dt_bias)?,
        norm: loader.norm(&spec.norm)?,
    })
}

fn short_conv<B: Backend>(loader: &impl Loader<B>, spec: &spec::GatedConv) -> Result<ShortConv<B>, ModelError> {
    Ok(ShortConv { input: loader.linear(&spec.input)?, conv: conv(loader, &spec.conv, &spec.conv_bias)? })
}

fn conv<B: Backend>(loader: &impl Loader<B>, weight: &spec::Weight, bias: &Option<spec::Weight>) -> Result<Conv<B>, ModelError> {
    Ok(Conv { channels: weight.shape[0], taps: weight.shape[2], weights: loader.conv(weight)?, bias: floats_if(loader, bias)? })
}

fn moe<B: Backend>(loader: &impl Loader<B>, spec: &spec::Moe) -> Result<Moe<B>, ModelError> {
    Ok(Moe {
        shape: spec.shape.clone(),
        experts: loader.experts(spec.experts.len(), |index| gated_mlp(loader, &spec.experts[index]))?,
        token_experts: floats_if(loader, &spec.token_experts)?,
        first_expert: spec.first_expert,
        exchange: None,
        latent: match &spec.latent {
            Some([into, back]) => Some([loader.linear(into)?, loader.linear(back)?]),
            None => None,
        },
        expert_scales: floats_if(loader, &spec.expert_scales)?,
        branch_norms: spec.branch_norms.as_ref().map(|norms| branch_norms(loader, norms)).transpose()?,
        router: loader.router(&spec.router)?,
        router_key: spec.router.key(),
        router_bias: floats_if(loader, &spec.router_bias)?,
        score_bias: floats_if(loader, &spec.score_bias)?,
        shared_gate: spec.shared_gate.as_ref().map(|gate| loader.router(gate).map(|own| (own, gate.key()))).transpose()?,
        shared: spec.shared.as_ref().map(|shared| gated_mlp(loader, shared)).transpose()?,
    })
}

fn branch_norms<B: Backend>(loader: &impl Loader<B>, spec: &spec::BranchNorms) -> Result<BranchNorms<B>, ModelError> {
    Ok(BranchNorms {
        router: loader.norm(&spec.router)?,
        routed_input: loader.norm(&spec.routed_input)?,
        routed_output: loader.norm(&spec.routed_output)?,
        shared_output: loader.norm(&spec.shared_output)?,
    })
}

fn layer_embeddings<B: Backend>(
    loader: &impl Loader<B>,
    spec: &spec::LayerEmbeddings,
    vocab_size: usize,
) -> Result<LayerEmbeddings<B>, ModelError> {
    Ok(LayerEmbeddings {
        table: loader.linear(&spec.table.first_rows(vocab_size))?,
        table_scale: spec.table_scale,
        projection: loader.linear(&spec.projection)?,
        norm: loader.norm(&spec.norm)?,
    })
}

fn layer_input<B: Backend>(loader: &impl Loader<B>, spec: &spec::LayerInput) -> Result<LayerInput<B>, ModelError> {
    Ok(LayerInput {
        offset: spec.offset,
        input_norm: loader.norm(&spec.input_norm)?,
        gate: loader.linear(&spec.gate)?,
        activation: spec.activation,
        output: loader.linear(&spec.output)?,
        output_norm: loader.norm(&spec.output_norm)?,
    })
}

fn gated_mlp<B: Backend>(loader: &impl Loader<B>, spec: &spec::GatedMlp) -> Result<GatedMlp<B>, ModelError> {
    let (gate_up, down) = (loader.linear(&spec.gate_up)?, loader.linear(&spec.down)?);
    Ok(GatedMlp { gate_up, stored: spec.stored, activation: spec.activation, down })
}

fn floats_if<B: Backend>(loader: &impl Loader<B>, weight: &Option<spec::Weight>) -> Result<Option<B::Floats>, ModelError> {
    weight.as_ref().map(|weight| loader.floats(weight)).transpose()
}
