//! What follows attention in a layer: a feed-forward layer, or a mixture of experts (`experts`).

use millrace_checkpoint::{Activation, Extras, GateUp, MlpKind};
use millrace_kernels::{Into, Isa, Norm, elementwise};

use crate::ModelError;
use crate::cpu::decoder::ALONE_MAX;
use crate::cpu::experts::Experts;
use crate::cpu::linear::{Linear, Loader, NormWeights};
use crate::cpu::matmul::{Between, Multiplier, sized};

/// The weights.
pub(crate) enum Feed {
    Gated(GatedMlp),
    /// With a norm of its output.
    Sandwich(GatedMlp, NormWeights),
    Gelu {
        /// `[width, hidden]`.
        up: Linear,
        /// `[hidden, width]`.
        down: Linear,
    },
    Experts(Box<Experts>),
}

/// `down(activation(gate(x), up(x)))`.
pub(crate) struct GatedMlp {
    /// Gate and up: `[2 width, hidden]`.
    pub(crate) gate_up: Linear,
    /// `[hidden, width]`.
    pub(crate) down: Linear,
    activation: Activation,
    stored: GateUp,
}

impl Feed {
    pub(crate) fn load(loader: &Loader<'_>, prefix: &str, layer: usize) -> Result<Self, ModelError> {
        let (config, extras) = (loader.config(), loader.checkpoint.extras());
        if let Some(experts) = extras.experts_of(config, layer) {
            return Ok(Self::Experts(Box::new(Experts::load(loader, prefix, experts)?)));
        }
        let biased = |part: &str| loader.linear(&[format!("{prefix}mlp.{part}")], true);
        let gated = || GatedMlp::load(loader, &format!("{prefix}mlp."));
        match config.mlp.kind {
            MlpKind::SwiGlu if extras.sandwich_norms => {
                Ok(Self::Sandwich(gated()?, loader.norm(&format!("{prefix}post_feedforward_layernorm"))?))
            }
            MlpKind::SwiGlu => Ok(Self::Gated(gated()?)),
            MlpKind::Gelu => Ok(Self::Gelu { up: biased("up_proj")?, down: biased("down_proj")? }),
        }
    }

    /// `hidden += feed(norm(hidden))`.
    pub(crate) fn add(
        &self,
        hidden: &mut [f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        between: &mut Between,
    ) -> Result<(), ModelError> {
        match self {
            Self::Gated(mlp) => mlp.add(hidden, norm, multiplier, &mut between[0]),
            Self::Sandwich(mlp, output_norm) => {
                let [gated, out, _] = between;
                let gated = mlp.gate(hidden, norm, multiplier, gated)?;
                add_normed(hidden, (gated, &mlp.down), output_norm.get(), multiplier, out)
            }
            Self::Experts(experts) => experts.add(hidden, norm, multiplier, between),
            Self::Gelu { up, down } => {
                let width = up.matrix.rows();
                let gated = sized(&mut between[0], hidden.len() / up.matrix.columns() * width);
                multiplier.multiply(hidden, Some(norm), up, Into::Set(gated))?;
                let isa = multiplier.products.isa();
                multiplier.products.team().chunks(gated, width, 1, |_, row| elementwise::gelu(isa, row));
                multiplier.multiply(gated, None, down, Into::Add(hidden))
            }
        }
    }

    /// The linear layers that LibTorch may multiply.
    pub(crate) fn linears(&mut self) -> Vec<&mut Linear> {
        match self {
            Self::Gated(mlp) | Self::Sandwich(mlp, _) => vec![&mut mlp.gate_up, &mut mlp.down],
            Self::Gelu { up, down } => vec![up, down],
            Self::Experts(experts) => experts.linears(),
        }
    }

    /// Bytes of weights that a step of one row reads.
    pub(crate) fn bytes(&self) -> usize {
        match self {
            Self::Gated(mlp) | Self::Sandwich(mlp, _) => mlp.bytes(),
            Self::Gelu { up, down } => up.matrix.bytes() + down.matrix.bytes(),
            Self::Experts(experts) => experts.bytes(),
        }
    }
}

/// `hidden += norm(linear(x))`; `out` is scratch.
pub(crate) fn add_normed(
    hidden: &mut [f32],
    (x, linear): (&[f32], &Linear),
    norm: Norm<'_>,
    multiplier: &mut Multiplier,
    out: &mut Vec<f32>,
) -> Result<(), ModelError> {
    let (out, width, isa) = (sized(out, hidden.len()), linear.matrix.rows(), multiplier.products.isa());
    multiplier.multiply(x, None, linear, Into::Set(out))?;
    multiplier.products.team().chunks(out, width, ALONE_MAX / width, |_, out| elementwise::norm(isa, norm, out));
    elementwise::add(hidden, out);
    Ok(())
}

/// The projections behind `prefix` that make up a gated MLP's first matmul.
pub(crate) fn gate_up_names(extras: &Extras, prefix: &str) -> Vec<String> {
    let parts: &[&str] = if extras.gate_up == GateUp::Separate { &["gate_proj", "up_proj"] } else { &["gate_up_proj"] };
    parts.iter().map(|part| format!("{prefix}{part}")).collect()
}

impl GatedMlp {
    /// From the projections behind `prefix`.
    pub(crate) fn load(loader: &Loader<'_>, prefix: &str) -> Result<Self, ModelError> {
        let extras = loader.checkpoint.extras();
        Ok(Self {
            gate_up: loader.linear(&gate_up_names(extras, prefix), extras.mlp_bias)?,
            down: loader.linear(&[format!("{prefix}down_proj")], extras.mlp_bias)?,
            activation: extras.activation,
            stored: extras.gate_up,
        })
    }

    /// Whether the matmul kernels can apply the activation themselves.
    fn fuses(&self) -> bool {
        self.activation == Activation::Silu && self.stored == GateUp::Separate && self.gate_up.bias.is_none()
    }

    /// `hidden += mlp(norm(hidden))`; `gated` is room for what is between the products.
    pub(crate) fn add(
        &self,
        hidden: &mut [f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        gated: &mut Vec<f32>,
    ) -> Result<(), ModelError> {
        let rows = hidden.len() / self.gate_up.matrix.columns();
        if self.fuses() && [&self.gate_up, &self.down].iter().all(|linear| linear.own(rows)) {
            multiplier.products.add_gated(hidden, norm, &self.gate_up.matrix, &self.down.matrix, gated);
            return Ok(());
        }
        let gated = self.gate(hidden, norm, multiplier, gated)?;
        multiplier.multiply(gated, None, &self.down, Into::Add(hidden))
    }

    /// The activation of `gate(norm(x))` and `up(norm(x))`, in `gated`.
    pub(crate) fn gate<'g>(
        &self,
        x: &[f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        gated: &'g mut Vec<f32>,
    ) -> Result<&'g [f32], ModelError> {
        let width = self.down.matrix.columns();
        let len = x.len() / self.gate_up.matrix.columns() * width;
        if self.fuses() {
            let gated = sized(gated, len);
            multiplier.multiply(x, Some(norm), &self.gate_up, Into::SwiGlu(gated))?;
            return Ok(gated);
        }
        let (gated, both) = sized(gated, 3 * len).split_at_mut(len);
        multiplier.multiply(x, Some(norm), &self.gate_up, Into::Set(both))?;
        let (isa, activation, stored) = (multiplier.products.isa(), self.activation, self.stored);
        multiplier.products.team().chunks(gated, width, ALONE_MAX / width, |token, out| {
            let both = &both[2 * token * width..][..2 * width];
            match stored {
                GateUp::Interleaved => activate(isa, activation, both.as_chunks().0.iter().map(|&[gate, up]| (gate, up)), out),
                _ => activate(isa, activation, both.iter().copied().zip(both[width..].iter().copied()), out),
            }
        });
        Ok(gated)
    }

    pub(crate) fn bytes(&self) -> usize {
        self.gate_up.matrix.bytes() + self.down.matrix.bytes()
    }
}

/// The activation of one token's pairs of gate and up.
fn activate(isa: Isa, activation: Activation, pairs: impl Iterator<Item = (f32, f32)> + Clone, out: &mut [f32]) {
    let (limit, shift) = match activation {
        Activation::Clamped { limit, .. } => (limit as f32, 1.0),
        _ => (f32::INFINITY, 0.0),
    };
    // `clamp` keeps a NaN, which `min` would hide.
    out.iter_mut().zip(pairs.clone()).for_each(|(out, (gate, _))| *out = gate.clamp(f32::NEG_INFINITY, limit));
    match activation {
        Activation::Silu => elementwise::swish(isa, 1.0, out),
        Activation::Gelu => elementwise::gelu(isa, out),
        Activation::Clamped { alpha, .. } => elementwise::swish(isa, alpha as f32, out),
        other => unreachable!("no kernel for {other:?}"),
    }
    out.iter_mut().zip(pairs).for_each(|(out, (_, up))| *out *= up.clamp(-limit, limit) + shift);
}
