//! The residual stream. What a layer adds to it waits for the next norm, so that one kernel does both.

use millrace_kernels::cuda::{AddNorm, Addend, Ops};
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::Norm;
use crate::cuda::Cuda;
use crate::tensors::on_device;

/// The hidden states of a pass.
#[derive(Default)]
pub(super) struct Residual {
    /// `[tokens, hidden]` in f32.
    states: Tensor,
    /// What is still to be added, and the RMS norm that it goes through first.
    pending: Option<(Tensor, Option<Norm<Cuda>>)>,
    /// `[1]`: what the sum is then still to be multiplied by.
    scale: Option<Tensor>,
}

impl Residual {
    /// `states` is changed in place.
    pub(super) fn new(states: Tensor) -> Self {
        Self { states, pending: None, scale: None }
    }

    /// `states += norm(out)`, where `out` is in f32 or the engine's dtype.
    pub(super) fn add(&mut self, out: Tensor, norm: Option<&Norm<Cuda>>) -> Result<(), ModelError> {
        self.states()?;
        self.pending = Some(match norm {
            Some(norm) if norm.bias.is_some() => (norm.apply(&out)?, None),
            _ => (out.f_contiguous()?, norm.map(|norm| Norm { weight: norm.weight.shallow_clone(), bias: None, eps: norm.eps })),
        });
        Ok(())
    }

    /// `states *= scale`, which is `[1]` in f32.
    pub(super) fn scale(&mut self, scale: &Tensor) -> Result<(), ModelError> {
        if self.scale.is_some() {
            self.states()?;
        }
        self.scale = Some(scale.shallow_clone());
        Ok(())
    }

    /// The states, with all that was added.
    pub(super) fn states(&mut self) -> Result<&mut Tensor, ModelError> {
        if let Some((out, norm)) = self.pending.take() {
            let out = if let Some(norm) = norm { norm.apply(&out)? } else { out };
            let _ = self.states.f_add_(&out)?;
        }
        if let Some(scale) = self.scale.take() {
            let _ = self.states.f_mul_(&scale)?;
        }
        Ok(&mut self.states)
    }

    /// The norm of the states in `kind`, the engine's dtype.
    pub(super) fn normed(&mut self, norm: &Norm<Cuda>, kind: Kind, ops: Option<&Ops>) -> Result<Tensor, ModelError> {
        let Some(ops) = ops else { return Ok(norm.apply(self.states()?)?.f_to_kind(kind)?) };
        self.add_norm(norm, kind, None, ops)
    }

    /// As [`Self::normed`] in f32, for a router.
    pub(super) fn normed_f32(&mut self, norm: &Norm<Cuda>, kind: Kind, ops: Option<&Ops>) -> Result<Tensor, ModelError> {
        let Some(ops) = ops else { return norm.apply(self.states()?) };
        let exact = Tensor::f_empty(self.states.size(), (Kind::Float, self.states.device()))?;
        _ = self.add_norm(norm, kind, Some(&exact), ops)?;
        Ok(exact)
    }

    fn add_norm(&mut self, norm: &Norm<Cuda>, kind: Kind, exact: Option<&Tensor>, ops: &Ops) -> Result<Tensor, ModelError> {
        let ((tokens, width), pending) = (self.states.size2()?, self.pending.take());
        let normed = Tensor::f_empty([tokens, width], (kind, self.states.device()))?;
        let scale = |norm: &Norm<Cuda>| (on_device(&norm.weight), norm.eps as f32);
        let mut call = AddNorm::new(on_device(&self.states), [tokens as usize, width as usize], scale(norm), on_device(&normed));
        (call.bias, call.normed_f32) = (norm.bias.as_ref().map(on_device), exact.map(on_device));
        if let Some((out, norm)) = &pending {
            let added = if out.kind() == kind { Addend::Elements(on_device(out)) } else { Addend::Floats(on_device(out)) };
            (call.added, call.added_norm) = (Some(added), norm.as_ref().map(scale));
        }
        let factor = self.scale.take();
        call.scale = factor.as_ref().map(on_device);
        ops.add_norm(&call)?;
        Ok(normed)
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cuda::mocks;

    #[test]
    fn the_fused_kernel_agrees_with_libtorch() {
        let ops = mocks::ops();
        // Less than a warp, several warps, and more elements than the largest block takes at once.
        for width in [20, 600, 5000] {
            let floats = |sizes: &[i64], seed| mocks::noise(sizes, seed).to_kind(Kind::Float);
            let rms = Norm::<Cuda> { weight: floats(&[width], 1), bias: None, eps: 1e-2 };
            let layer = Norm::<Cuda> { weight: floats(&[width], 2), bias: Some(floats(&[width], 3)), eps: 1e-5 };
            let cases = [(Kind::BFloat16, None, &rms), (Kind::Float, Some(&rms), &layer), (Kind::BFloat16, Some(&layer), &rms)];
            for (kind, before, after) in cases {
                let [fused, plain] = [Some(&*ops), None].map(|ops| {
                    let mut hidden = Residual::new(floats(&[3, width], 4) + 2.0);
                    hidden.add(mocks::noise(&[3, width], 5).to_kind(kind), before).unwrap();
                    before.iter().for_each(|_| hidden.scale(&Tensor::from_slice(&[0.3f32])).unwrap());
                    let exact = hidden.normed_f32(after, Kind::BFloat16, ops).unwrap();
                    [exact, hidden.normed(after, Kind::BFloat16, ops).unwrap(), hidden.states().unwrap().copy()]
                });
                for ((got, want), bound) in fused.iter().zip(&plain).zip([1e-5, 1e-3, 1e-5]) {
                    assert!(got.kind() == want.kind() && mocks::relative_error(got, want) < bound, "width {width}, {kind:?}");
                }
            }
        }
    }
}
