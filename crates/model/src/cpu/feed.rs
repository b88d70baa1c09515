//! Dense MLPs, and the projections that end in the residual stream.

use millrace_checkpoint::{Activation, GateUp};
use millrace_simd::isa::Isa;
use millrace_simd::product::Into;
use millrace_simd::{Norm, elementwise};

use crate::ModelError;
use crate::backend::Collective;
use crate::backend::weights::{GatedMlp, Mlp};
use crate::cpu::linear::Linear;
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};

/// What happens to the output of a mixer or an MLP before it is added to the hidden states.
#[derive(Clone, Copy)]
pub(crate) struct Exit<'a> {
    /// First it is summed over these ranks.
    pub(crate) group: Option<&'a dyn Collective>,
    /// Then it goes through a sandwich norm.
    pub(crate) norm: Option<Norm<'a>>,
}

impl Exit<'_> {
    /// Whether nothing does, so that a matmul can add to the hidden states itself.
    pub(crate) fn is_direct(&self) -> bool {
        self.group.is_none() && self.norm.is_none()
    }

    /// Takes `out`, rows of `width`, this way into `hidden`.
    pub(crate) fn add(
        self,
        hidden: &mut [f32],
        (out, width): (&mut [f32], usize),
        multiplier: &Multiplier,
    ) -> Result<(), ModelError> {
        let (team, isa, alone) = (multiplier.products.team(), multiplier.products.isa(), ALONE_MAX / width);
        if let Some(group) = self.group {
            group.all_reduce_f32(out)?;
        }
        if let Some(norm) = self.norm {
            team.chunks(out, width, alone, |_, out| elementwise::norm(isa, norm, out));
        }
        team.chunks(hidden, width, alone, |token, hidden| elementwise::add(hidden, &out[token * width..][..width]));
        Ok(())
    }
}

impl Mlp<Cpu> {
    /// `hidden += exit(mlp(norm(hidden)))`.
    pub(crate) fn add(
        &self,
        hidden: &mut [f32],
        (norm, exit): (Norm<'_>, Exit<'_>),
        multiplier: &mut Multiplier,
        [activated, out, _]: &mut Between,
    ) -> Result<(), ModelError> {
        let input = match self {
            Self::Gated(mlp) if exit.is_direct() => return mlp.add(hidden, norm, multiplier, activated),
            Self::Gated(mlp) => (mlp.gate(hidden, Some(norm), multiplier, activated)?, &mlp.down),
            Self::Gelu { up, down } => {
                let width = up.matrix.rows();
                let activated = sized(activated, hidden.len() / up.matrix.columns() * width);
                multiplier.multiply(hidden, Some(norm), up, Into::Set(activated))?;
                let isa = multiplier.products.isa();
                multiplier.products.team().chunks(activated, width, 1, |_, row| elementwise::gelu(isa, row));
                (&*activated, down)
            }
        };
        project_add(hidden, input, exit, multiplier, out)
    }
}

/// `hidden += exit(linear(x))`. `out` is scratch.
pub(crate) fn project_add(
    hidden: &mut [f32],
    (x, linear): (&[f32], &Linear),
    exit: Exit<'_>,
    multiplier: &mut Multiplier,
    out: &mut Vec<f32>,
) -> Result<(), ModelError> {
    if exit.is_direct() {
        return multiplier.multiply(x, None, linear, Into::Add(hidden));
    }
    let out = sized(out, hidden.len());
    multiplier.multiply(x, None, linear, Into::Set(out))?;
    exit.add(hidden, (out, linear.matrix.rows()), multiplier)
}

/// The activation of a gated MLP, without its weights, which other threads cannot share.
#[derive(Clone, Copy)]
pub(crate) struct Gate {
    activation: Activation,
    stored: GateUp,
    /// The matmul kernels can apply it themselves.
    pub(crate) fuses: bool,
}

impl Gate {
    /// Activates one token's outputs of the first matmul.
    pub(crate) fn apply(self, isa: Isa, both: &[f32], out: &mut [f32]) {
        let Self { activation, stored, fuses } = self;
        let width = out.len();
        match stored {
            _ if fuses => elementwise::swiglu(isa, both, width, out),
            // The comparison keeps a NaN, which `max` would hide.
            _ if activation == Activation::Relu2 => {
                out.iter_mut().zip(both).for_each(|(out, x)| *out = if *x < 0.0 { 0.0 } else { x * x });
            }
            GateUp::Interleaved => activate(isa, activation, both.as_chunks().0.iter().map(|&[gate, up]| (gate, up)), out),
            _ => activate(isa, activation, both.iter().copied().zip(both[width..].iter().copied()), out),
        }
    }
}

impl GatedMlp<Cpu> {
    fn fuses(&self) -> bool {
        self.activation == Activation::Silu && self.stored == GateUp::Separate && self.gate_up.bias.is_none()
    }

    pub(crate) fn activation(&self) -> Gate {
        Gate { activation: self.activation, stored: self.stored, fuses: self.fuses() }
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
        if self.fuses() && [&self.gate_up, &self.down].iter().all(|linear| linear.own(rows) && !multiplier.lora.adapts(linear)) {
            multiplier.products.add_gated(hidden, norm, &self.gate_up.matrix, &self.down.matrix, gated);
            return Ok(());
        }
        let gated = self.gate(hidden, Some(norm), multiplier, gated)?;
        multiplier.multiply(gated, None, &self.down, Into::Add(hidden))
    }

    /// The activation of `gate(norm(x))` and `up(norm(x))`, in `gated`.
    pub(crate) fn gate<'g>(
        &self,
        x: &[f32],
        norm: Option<Norm<'_>>,
        multiplier: &mut Multiplier,
        gated: &'g mut Vec<f32>,
    ) -> Result<&'g [f32], ModelError> {
        let width = self.down.matrix.columns();
        let len = x.len() / self.gate_up.matrix.columns() * width;
        if self.fuses() {
            let gated = sized(gated, len);
            multiplier.multiply(x, norm, &self.gate_up, Into::SwiGlu(gated))?;
            return Ok(gated);
        }
        let outputs = self.gate_up.matrix.rows();
        let (gated, both) = sized(gated, len + len / width * outputs).split_at_mut(len);
        multiplier.multiply(x, norm, &self.gate_up, Into::Set(both))?;
        let (isa, gate) = (multiplier.products.isa(), self.activation());
        multiplier.products.team().chunks(gated, width, ALONE_MAX / width, |token, out| {
            gate.apply(isa, &both[token * outputs..][..outputs], out);
        });
        Ok(gated)
    }
}

/// The activation of one token's pairs of gate and up.
fn activate(isa: Isa, activation: Activation, pairs: impl Iterator<Item = (f32, f32)> + Clone, out: &mut [f32]) {
    let (limit, shift) = match activation {
        Activation::Clamped { limit, .. } => (limit as f32, 1.0),
        Activation::ClampedSilu { limit } => (limit as f32, 0.0),
        _ => (f32::INFINITY, 0.0),
    };
    // `clamp` keeps a NaN, which `min` would hide.
    out.iter_mut().zip(pairs.clone()).for_each(|(out, (gate, _))| *out = gate.clamp(f32::NEG_INFINITY, limit));
    match activation {
        Activation::Silu | Activation::ClampedSilu { .. } => elementwise::swish(isa, 1.0, out),
        Activation::Gelu => elementwise::gelu(isa, out),
        Activation::Clamped { alpha, .. } => elementwise::swish(isa, alpha as f32, out),
        Activation::Relu2 => unreachable!("ReLU squared has no gate"),
    }
    out.iter_mut().zip(pairs).for_each(|(out, (_, up))| *out *= up.clamp(-limit, limit) + shift);
}
