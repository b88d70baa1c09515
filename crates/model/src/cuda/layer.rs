//! One decoder layer in tensors: queries and what is cached of a token before attention, the feed-forward layer after it.
//!
//! Hidden states stay in f32, as they do on the processor; products are of the engine's type.

use millrace_checkpoint::{Activation, AttentionKind, Extras, GateUp, Grouped, LATENT_NORM_EPS, Latent as LatentShape, MlpKind};
use millrace_kernels::cuda::Ops;
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::angles::Turn;
use crate::cpu::delta::Segment;
use crate::cpu::feed::gate_up_names;
use crate::cuda::delta::DeltaNet;
use crate::cuda::experts::Experts;
use crate::cuda::plan::Plan;
use crate::cuda::pool::Pool;
use crate::cuda::weights::{Linear, Loader, Norm, bytes};

/// The weights.
pub(super) struct Layer {
    index: usize,
    input_norm: Norm,
    source: Source,
    /// Which RoPE it uses.
    pub(super) rope: usize,
    output: Linear,
    /// Of the outputs of attention and of the MLP, before the residual sums.
    output_norms: [Option<Norm>; 2],
    post_norm: Norm,
    feed: Feed,
    kind: Kind,
}

/// Cosines and sines of a step's tokens: `[tokens, 1, turned / 2]` each.
pub(super) struct Angles {
    pub(super) cos: Tensor,
    pub(super) sin: Tensor,
}

/// Where queries, keys and values come from, or what stands in for attention.
enum Source {
    Heads(Box<Heads>),
    Latent(Box<Latent>),
    Delta(Box<DeltaNet>),
}

/// What a layer makes of a step's tokens before attention, in the engine's type.
pub(super) struct Projected {
    /// `[tokens, heads, head_dim]`; of a recurrent layer its output, `[tokens, values]`.
    pub(super) queries: Tensor,
    /// `[tokens, heads, head_dim]`: their sigmoid multiplies what attention gives.
    gates: Option<Tensor>,
}

impl Projected {
    /// Of some tokens only.
    pub(super) fn select(&self, tokens: &Tensor) -> Result<Self, ModelError> {
        let gates = self.gates.as_ref().map(|gates| gates.f_index_select(0, tokens)).transpose()?;
        Ok(Self { queries: self.queries.f_index_select(0, tokens)?, gates })
    }
}

struct Heads {
    qkv: Linear,
    norms: Option<HeadNorms>,
    head_dim: i64,
    /// Query heads, where each is followed by its output gate.
    gated: Option<i64>,
}

/// RMS norms of each query and each key.
pub(super) struct HeadNorms {
    /// Of queries and of keys: `[2, head_dim]`, in f32.
    pub(super) weights: Tensor,
    pub(super) eps: f64,
}

/// See `crate::cpu::latent` for what is computed and why.
struct Latent {
    shape: LatentShape,
    heads: i64,
    down: Linear,
    query: Option<(Norm, Linear)>,
    norm: Norm,
    /// `[heads, plain_dim, rank]`.
    to_latent: Tensor,
    /// `[heads, rank, value_dim]`.
    from_latent: Tensor,
}

/// What follows attention.
enum Feed {
    Gated(GatedMlp),
    Gelu { up: Linear, down: Linear },
    Experts(Box<Experts>),
}

/// `down(activation(gate(x), up(x)))`.
pub(super) struct GatedMlp {
    gate_up: Linear,
    gate: Gate,
    down: Linear,
}

/// The activation between the two projections of a gated MLP.
pub(super) struct Gate {
    activation: Activation,
    stored: GateUp,
}

impl Layer {
    pub(super) fn load(loader: &Loader<'_>, layer: usize) -> Result<Self, ModelError> {
        let prefix = format!("model.layers.{layer}.");
        let (attention, extras) = (&loader.config.attention, loader.extras);
        let net = extras.delta_net_of(layer);
        let source = match (&attention.kind, net) {
            (_, Some(net)) => Source::Delta(Box::new(DeltaNet::load(loader, &prefix, net)?)),
            (AttentionKind::Grouped(grouped), None) => Source::Heads(Box::new(Heads::load(loader, &prefix, grouped)?)),
            (AttentionKind::Latent(latent), None) => Source::Latent(Box::new(Latent::load(loader, &prefix, latent)?)),
        };
        let (output, bias) =
            if net.is_some() { ("linear_attn.out_proj", false) } else { ("self_attn.o_proj", attention.output_bias) };
        let norm = |name: &str| loader.norm(&format!("{prefix}{name}"));
        let sandwich = |name: &str| extras.sandwich_norms.then(|| norm(name)).transpose();
        Ok(Self {
            index: layer,
            input_norm: norm("input_layernorm")?,
            source,
            rope: Turn::index(loader.config, extras, layer),
            output: loader.linear(&[format!("{prefix}{output}")], bias)?,
            output_norms: [sandwich("post_attention_layernorm")?, sandwich("post_feedforward_layernorm")?],
            post_norm: norm(extras.mlp_norm_name())?,
            feed: Feed::load(loader, &prefix, layer)?,
            kind: loader.kind(),
        })
    }

    pub(super) fn attends(&self) -> bool {
        !matches!(self.source, Source::Delta(_))
    }

    /// `hidden`: `[tokens, hidden]` in f32. What is cached, or a recurrent layer's state, goes to the device's cells.
    pub(super) fn project(
        &self,
        hidden: &Tensor,
        angles: Option<&Angles>,
        (plan, segments): (&Plan, &[Segment]),
        pool: &Pool,
    ) -> Result<Projected, ModelError> {
        let normed = self.input_norm.apply(hidden)?.f_to_kind(self.kind)?;
        match &self.source {
            Source::Heads(heads) => {
                let (product, gates) = heads.project(&normed)?;
                Ok(Projected { queries: pool.split(self.index, &product, heads.norms.as_ref(), angles, plan)?, gates })
            }
            Source::Latent(latent) => {
                let [queries, cached] = latent.project(&normed, angles)?;
                pool.store(self.index, &cached, plan)?;
                Ok(Projected { queries, gates: None })
            }
            Source::Delta(net) => Ok(Projected { queries: net.mix(&normed, segments, pool, self.index)?, gates: None }),
        }
    }

    /// `hidden += output(attended)`, then `hidden += feed(norm(hidden))`. `attended`: `[tokens, heads, value_dim]`, or sums of latents;
    /// `None` in a recurrent layer.
    pub(super) fn finish(
        &self,
        projected: &Projected,
        attended: Option<&Tensor>,
        hidden: &mut Tensor,
        ops: Option<&Ops>,
    ) -> Result<(), ModelError> {
        let values = match (attended, &self.source, &projected.gates) {
            (None, ..) => projected.queries.shallow_clone(),
            (Some(attended), Source::Latent(latent), _) => latent.values(attended)?,
            (Some(attended), _, Some(gates)) => attended.f_mul(&gates.f_sigmoid()?)?.f_flatten(1, 2)?,
            (Some(attended), _, None) => attended.f_flatten(1, 2)?,
        };
        let normed_if = |norm: &Option<Norm>, out: Tensor| if let Some(norm) = norm { norm.apply(&out) } else { Ok(out) };
        let _ = hidden.f_add_(&normed_if(&self.output_norms[0], self.output.apply(&values)?)?)?;
        let normed = self.post_norm.apply(hidden)?;
        let _ = hidden.f_add_(&normed_if(&self.output_norms[1], self.feed.apply(&normed, self.kind, ops)?)?)?;
        Ok(())
    }

    /// Bytes of weights that a step reads.
    pub(super) fn bytes(&self) -> usize {
        let source = match &self.source {
            Source::Heads(heads) => heads.qkv.bytes(),
            Source::Delta(net) => net.input.bytes(),
            Source::Latent(latent) => {
                let query = latent.query.as_ref().map_or(0, |(_, up)| up.bytes());
                latent.down.bytes() + query + bytes(&latent.to_latent) + bytes(&latent.from_latent)
            }
        };
        source + self.output.bytes() + self.feed.bytes()
    }
}

impl Angles {
    /// Elements of a head that are rotated.
    pub(super) fn dim(&self) -> i64 {
        2 * self.cos.size()[2]
    }

    /// Turns the first `turned` numbers of heads `[tokens, heads, head_dim]` in f32: number `i` with number `i + turned / 2`.
    pub(super) fn turn(&self, heads: &Tensor) -> Result<Tensor, ModelError> {
        let half = self.cos.size()[2];
        let (low, high) = (heads.f_narrow(2, 0, half)?, heads.f_narrow(2, half, half)?);
        let turned_low = low.f_mul(&self.cos)?.f_sub(&high.f_mul(&self.sin)?)?;
        let turned_high = high.f_mul(&self.cos)?.f_add(&low.f_mul(&self.sin)?)?;
        Ok(Tensor::f_cat(&[turned_low, turned_high, heads.f_slice(2, 2 * half, None, 1)?], 2)?)
    }
}

impl Heads {
    fn load(loader: &Loader<'_>, prefix: &str, grouped: &Grouped) -> Result<Self, ModelError> {
        let config = loader.config;
        let parts: &[&str] = if grouped.joined { &["qkv_proj"] } else { &["q_proj", "k_proj", "v_proj"] };
        let names: Vec<String> = parts.iter().map(|part| format!("{prefix}self_attn.{part}")).collect();
        let norm = |part: &str| loader.exact(&format!("{prefix}self_attn.{part}.weight"));
        let norms = match grouped.norms {
            true => Some(HeadNorms { weights: Tensor::f_stack(&[norm("q_norm")?, norm("k_norm")?], 0)?, eps: config.norm.eps }),
            false => None,
        };
        let gated = loader.extras.attention_gate.then_some(config.attention.heads as i64);
        Ok(Self { qkv: loader.linear(&names, config.attention.qkv_bias)?, norms, head_dim: grouped.head_dim as i64, gated })
    }

    /// `[tokens, heads + 2 * kv_heads, head_dim]`, and the output gates.
    fn project(&self, normed: &Tensor) -> Result<(Tensor, Option<Tensor>), ModelError> {
        let all = self.qkv.apply(normed)?.f_reshape([normed.size()[0], -1, self.head_dim])?;
        let Some(heads) = self.gated else { return Ok((all, None)) };
        let (queries, gates) = (all.f_slice(1, 0, 2 * heads, 2)?, all.f_slice(1, 1, 2 * heads, 2)?);
        Ok((Tensor::f_cat(&[queries, all.f_slice(1, 2 * heads, None, 1)?], 1)?, Some(gates)))
    }
}

impl Latent {
    fn load(loader: &Loader<'_>, prefix: &str, shape: &LatentShape) -> Result<Self, ModelError> {
        let heads = loader.config.attention.heads as i64;
        let name = |part: &str| format!("{prefix}self_attn.{part}");
        let first = if shape.query_rank.is_some() { "q_a_proj" } else { "q_proj" };
        let query = match shape.query_rank {
            None => None,
            Some(_) => {
                Some((loader.rms_norm(&name("q_a_layernorm"), LATENT_NORM_EPS)?, loader.linear(&[name("q_b_proj")], false)?))
            }
        };
        let (plain, value) = (shape.plain_dim as i64, shape.value_dim as i64);
        let both = loader.tensor(&name("kv_b_proj.weight"))?.f_reshape([heads, plain + value, shape.rank as i64])?;
        Ok(Self {
            heads,
            down: loader.linear(&[name(first), name("kv_a_proj_with_mqa")], false)?,
            query,
            norm: loader.rms_norm(&name("kv_a_layernorm"), LATENT_NORM_EPS)?,
            to_latent: both.f_narrow(1, 0, plain)?.f_contiguous()?,
            from_latent: both.f_narrow(1, plain, value)?.f_transpose(1, 2)?.f_contiguous()?,
            shape: shape.clone(),
        })
    }

    /// Queries, and what is cached: `[tokens, heads, head_dim]` and `[tokens, 1, head_dim]`.
    fn project(&self, normed: &Tensor, angles: Option<&Angles>) -> Result<[Tensor; 2], ModelError> {
        let LatentShape { rank, plain_dim, turned_dim, .. } = self.shape;
        let (rank, plain_dim, turned_dim, kind) = (rank as i64, plain_dim as i64, turned_dim as i64, normed.kind());
        let down = self.down.apply(normed)?;
        let first = down.size()[1] - rank - turned_dim;
        let mut queries = down.f_narrow(1, 0, first)?;
        if let Some((norm, up)) = &self.query {
            queries = up.apply(&norm.apply(&queries)?.f_to_kind(kind)?)?;
        }
        let queries = queries.f_reshape([-1, self.heads, plain_dim + turned_dim])?;
        let plain = queries.f_narrow(2, 0, plain_dim)?.f_transpose(0, 1)?;
        let taken = plain.f_bmm(&self.to_latent)?.f_transpose(0, 1)?;
        let latent = self.norm.apply(&down.f_narrow(1, first, rank)?)?.f_unsqueeze(1)?;
        let mut turned = [queries.f_narrow(2, plain_dim, turned_dim)?, down.f_narrow(1, first + rank, turned_dim)?.f_unsqueeze(1)?];
        for turned in &mut turned {
            let exact = turned.f_to_kind(Kind::Float)?;
            *turned = angles.map_or(Ok(exact.shallow_clone()), |angles| angles.turn(&exact))?;
        }
        let [query, key] = turned;
        let cached = Tensor::f_cat(&[latent, key], 2)?.f_to_kind(kind)?;
        Ok([Tensor::f_cat(&[taken, query.f_to_kind(kind)?], 2)?, cached])
    }

    /// `attended`: sums of latents, `[tokens, heads, rank]`. Gives `[tokens, heads * value_dim]`.
    fn values(&self, attended: &Tensor) -> Result<Tensor, ModelError> {
        let values = attended.f_transpose(0, 1)?.f_bmm(&self.from_latent)?;
        Ok(values.f_transpose(0, 1)?.f_reshape([attended.size()[0], -1])?)
    }
}

impl Feed {
    fn load(loader: &Loader<'_>, prefix: &str, layer: usize) -> Result<Self, ModelError> {
        if let Some(experts) = loader.extras.experts_of(loader.config, layer) {
            return Ok(Self::Experts(Box::new(Experts::load(loader, prefix, experts)?)));
        }
        let biased = |part: &str| loader.linear(&[format!("{prefix}mlp.{part}")], true);
        match loader.config.mlp.kind {
            MlpKind::SwiGlu => Ok(Self::Gated(GatedMlp::load(loader, &format!("{prefix}mlp."))?)),
            MlpKind::Gelu => Ok(Self::Gelu { up: biased("up_proj")?, down: biased("down_proj")? }),
        }
    }

    /// `normed`: in f32.
    fn apply(&self, normed: &Tensor, kind: Kind, ops: Option<&Ops>) -> Result<Tensor, ModelError> {
        match self {
            Self::Gated(mlp) => mlp.apply(&normed.f_to_kind(kind)?),
            Self::Gelu { up, down } => down.apply(&up.apply(&normed.f_to_kind(kind)?)?.f_gelu("tanh")?),
            Self::Experts(experts) => experts.apply(normed, kind, ops),
        }
    }

    fn bytes(&self) -> usize {
        match self {
            Self::Gated(mlp) => mlp.bytes(),
            Self::Gelu { up, down } => up.bytes() + down.bytes(),
            Self::Experts(experts) => experts.bytes(),
        }
    }
}

impl GatedMlp {
    /// From the projections behind `prefix`.
    pub(super) fn load(loader: &Loader<'_>, prefix: &str) -> Result<Self, ModelError> {
        let extras = loader.extras;
        Ok(Self {
            gate_up: loader.linear(&gate_up_names(extras, prefix), extras.mlp_bias)?,
            down: loader.linear(&[format!("{prefix}down_proj")], extras.mlp_bias)?,
            gate: Gate::of(extras),
        })
    }

    /// `x` and what it gives are in the engine's type.
    pub(super) fn apply(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        self.down.apply(&self.gate.apply(&self.gate_up.apply(x)?)?)
    }

    pub(super) fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }
}

impl Gate {
    pub(super) fn of(extras: &Extras) -> Self {
        Self { activation: extras.activation, stored: extras.gate_up }
    }

    /// `[tokens, 2 * width]` to `[tokens, width]`.
    pub(super) fn apply(&self, both: &Tensor) -> Result<Tensor, ModelError> {
        let width = both.size()[1] / 2;
        let (gate, up) = match self.stored {
            GateUp::Interleaved => (both.f_slice(1, 0, None, 2)?, both.f_slice(1, 1, None, 2)?),
            _ => (both.f_narrow(1, 0, width)?, both.f_narrow(1, width, width)?),
        };
        Ok(match self.activation {
            Activation::Silu => gate.f_silu()?.f_mul(&up)?,
            Activation::Gelu => gate.f_gelu("tanh")?.f_mul(&up)?,
            Activation::Clamped { alpha, limit } => {
                let gate = gate.f_clamp_max(limit)?;
                gate.f_mul(&gate.f_mul_scalar(alpha)?.f_sigmoid()?)?.f_mul(&up.f_clamp(-limit, limit)?.f_add_scalar(1.0)?)?
            }
            other => unreachable!("no formula for {other:?}"),
        })
    }
}
