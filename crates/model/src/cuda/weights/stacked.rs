//! One projection of all of a layer's experts, and the ways to multiply rows that are sorted by expert.

use std::ops::Range;
use std::sync::{Mutex, PoisonError};

use millrace_c10d::memory::release_cached;
use millrace_kernels::cuda::{ExpertMatvec, Ops};
use tch::{Kind, Tensor};

use super::linear::Matrix;
use super::marlin::Marlin;
use super::packed::{PIECE_BYTES, Packed};
use super::{Linear, Tiles, side_by_side};
use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::cuda::vllm::{Blocks, MarlinMoe};
use crate::tensors::on_device;

/// `_grouped_mm` and `expert_matvec` need rows of a multiple of this many bytes.
const ROW_ALIGN_BYTES: usize = 16;

/// How rows that are sorted by expert are multiplied.
pub(in crate::cuda) enum Matmul<'a> {
    /// By `_grouped_mm`, with the end of each expert's rows on the device.
    Grouped(Tensor),
    /// By one batched GEMM over tiles of rows.
    Tiled(Tiles),
    /// By our kernels for few rows.
    Matvec(&'a Ops),
    /// By batched matmuls that give each expert as many rows as it could have. Up to a few hundred rows, reading the weights takes
    /// longer than the wasted arithmetic. `[experts, rows]` each: the row that a place reads, and the one that it writes, which for
    /// padding is one past the last.
    Padded([Tensor; 2]),
    /// By one matmul for each expert that has rows, with the ends downloaded. This alone waits for the device.
    Each(Vec<i32>),
    /// By Marlin, the only way for weights that are repacked for it.
    Marlin(&'a MarlinMoe, Blocks),
}

impl Matmul<'_> {
    /// For `rows` rows of which the experts' end at `ends`, and no expert has more than `each`.
    pub(in crate::cuda) fn padded(ends: &Tensor, rows: i64, each: i64) -> Result<Self, ModelError> {
        let ends = ends.f_to_kind(Kind::Int64)?;
        let begins = ends.f_constant_pad_nd([1, -1])?.f_unsqueeze(1)?;
        let places = begins.f_add(&Tensor::f_arange(each, (Kind::Int64, ends.device()))?)?;
        let written = places.f_masked_fill(&places.f_ge_tensor(&ends.f_unsqueeze(1)?)?, rows)?;
        Ok(Self::Padded([places.f_clamp_max(rows - 1)?, written]))
    }
}

pub(in crate::cuda) struct Stacked {
    /// Outputs after outputs.
    parts: Vec<Part>,
    /// `[experts, out]`.
    bias: Option<Tensor>,
    /// Takes the place of both, once they are repacked.
    marlin: Vec<Marlin>,
}

enum Part {
    /// `[experts, out, in]`, in the engine's type.
    Plain(Tensor),
    Packed(Packed),
}

impl Bytes for Stacked {
    fn bytes(&self) -> usize {
        let bytes = |part: &Part| match part {
            Part::Plain(weight) => weight.bytes(),
            Part::Packed(packed) => packed.bytes(),
        };
        self.parts.iter().map(bytes).chain(self.marlin.iter().map(Marlin::bytes)).sum::<usize>()
            + self.bias.as_ref().map_or(0, Tensor::bytes)
    }
}

impl Stacked {
    /// Uninitialised, for `count` projections like `linear`.
    pub(in crate::cuda) fn empty(count: usize, linear: &Linear) -> Result<Self, ModelError> {
        let stack = |one: &Tensor| Tensor::f_empty([vec![count as i64], one.size()].concat(), (one.kind(), one.device()));
        let part = |matrix: &Matrix| match matrix {
            Matrix::Plain(weight) => Ok(Part::Plain(stack(weight)?)),
            Matrix::Packed(packed) => packed.empty_stack(count).map(Part::Packed),
            _ => unreachable!("experts are not loaded for these operators"),
        };
        let parts = linear.parts.iter().map(part).collect::<Result<_, ModelError>>()?;
        Ok(Self { parts, bias: linear.bias.as_ref().map(stack).transpose()?, marlin: Vec::new() })
    }

    /// Copies in one of `count` experts. One stack has one format, so if the experts differ in theirs, all are dequantised.
    pub(in crate::cuda) fn set(&mut self, (index, count): (i64, i64), linear: &Linear) -> Result<(), ModelError> {
        if let Some((all, one)) = self.bias.as_ref().zip(linear.bias.as_ref()) {
            all.f_select(0, index)?.f_copy_(one)?;
        }
        if self.set_alike(index, &linear.parts)? {
            return Ok(());
        }
        if self.is_packed() {
            tracing::warn!("a layer's experts are quantised in different ways, so they are dequantised");
            let parts = self.parts.iter().map(|part| part.weights(0..count)).collect::<Result<Vec<_>, _>>()?;
            self.parts = vec![Part::Plain(Tensor::f_cat(&parts, 1)?)];
        }
        let plain = |matrix: &Matrix| match matrix {
            Matrix::Plain(weight) => Ok(weight.shallow_clone()),
            Matrix::Packed(packed) => packed.dequantized(0..packed.outputs()),
            _ => unreachable!("experts are not loaded for these operators"),
        };
        let whole = Tensor::f_cat(&linear.parts.iter().map(plain).collect::<Result<Vec<_>, _>>()?, 0)?;
        assert!(self.set_alike(index, &[Matrix::Plain(whole)])?, "all experts have one shape");
        Ok(())
    }

    fn set_alike(&mut self, index: i64, parts: &[Matrix]) -> Result<bool, ModelError> {
        let mut alike = self.parts.len() == parts.len();
        for pair in self.parts.iter_mut().zip(parts) {
            alike = alike
                && match pair {
                    (Part::Plain(all), Matrix::Plain(one)) if all.size()[1..] == one.size() => {
                        all.f_select(0, index)?.f_copy_(one).map(|()| true)?
                    }
                    (Part::Packed(all), Matrix::Packed(one)) => all.set(index, one)?,
                    _ => false,
                };
        }
        Ok(alike)
    }

    /// Whether Marlin has a kernel for all of it. Experts in activation order each have an order of their own.
    pub(in crate::cuda) fn suits_marlin(&self) -> bool {
        self.parts.iter().all(|part| matches!(part, Part::Packed(Packed { marlin: Some(form), .. }) if !form.is_reordered))
    }

    /// Repacks weights that [suit](Self::suits_marlin) Marlin.
    pub(in crate::cuda) fn repack(&mut self) -> Result<(), ModelError> {
        // Layers load side by side, beside the KV pool, and the weights are there twice meanwhile.
        static ONE_AT_A_TIME: Mutex<()> = Mutex::new(());
        let _turn = ONE_AT_A_TIME.lock().unwrap_or_else(PoisonError::into_inner);
        let (bias, mut first) = (self.bias.take(), 0);
        for part in self.parts.drain(..) {
            let Part::Packed(packed @ Packed { marlin: Some(form), .. }) = &part else { unreachable!("it suits Marlin") };
            let device = packed.tensors().1.device;
            let bias = bias.as_ref().map(|bias| bias.f_narrow(1, first, packed.outputs())).transpose()?;
            self.marlin.extend(Marlin::of_stack(packed, form, bias.as_ref())?);
            first += packed.outputs();
            drop(part);
            // Otherwise the next small weight would keep the whole stack's segment allocated.
            release_cached(device)?;
        }
        Ok(())
    }

    /// See [`MarlinMoe::apply`]. The result may have gaps between its rows.
    pub(in crate::cuda) fn by_marlin(
        &self,
        (kernels, blocks): (&MarlinMoe, &Blocks),
        (x, each): (&Tensor, i64),
        factors: Option<&Tensor>,
    ) -> Result<Tensor, ModelError> {
        side_by_side(self.marlin.iter().map(|part| {
            Ok(kernels.apply(&part.weights, (&part.input(x)?, each), blocks, factors)?.f_narrow(1, 0, part.outputs)?)
        }))
    }

    /// Whether any weights are quantised.
    pub(in crate::cuda) fn is_packed(&self) -> bool {
        self.parts.iter().any(|part| matches!(part, Part::Packed(_)))
    }

    pub(in crate::cuda) fn is_aligned(&self) -> bool {
        self.parts.iter().all(|part| match part {
            Part::Plain(weight) => (weight.size()[2] as usize * weight.kind().elt_size_in_bytes()).is_multiple_of(ROW_ALIGN_BYTES),
            Part::Packed(_) => true,
        })
    }

    /// `[rows, in]` to `[rows, out]`; `experts` names the expert of each row and is sorted, but for -1 in the last rows, whose output
    /// has no meaning.
    pub(in crate::cuda) fn apply(&self, x: &Tensor, experts: &Tensor, matmul: &Matmul<'_>) -> Result<Tensor, ModelError> {
        if let Matmul::Marlin(kernels, blocks) = matmul {
            return self.by_marlin((kernels, blocks), (x, 1), None);
        }
        let part = |part: &Part| match (matmul, part) {
            (Matmul::Grouped(ends), _) => part.by_outputs(PIECE_BYTES, |weights| {
                Ok(x.f_internal_grouped_mm(&weights.f_transpose(1, 2)?, Some(ends), None, None)?)
            }),
            (Matmul::Tiled(tiles), _) => part.by_outputs(PIECE_BYTES, |weights| tiles.apply(x, weights)),
            (Matmul::Marlin(..), _) => unreachable!("it has returned"),
            (Matmul::Matvec(ops), Part::Plain(weight)) => matvec(weight, x, experts, ops),
            (Matmul::Matvec(_), Part::Packed(packed)) => packed.matvec(x, Some(experts)),
            (Matmul::Padded(places), _) => part.padded(x, places, PIECE_BYTES),
            (Matmul::Each(ends), _) => part.each(x, ends),
        };
        let out = side_by_side(self.parts.iter().map(part))?;
        let Some(bias) = &self.bias else { return Ok(out) };
        Ok(out.f_add(&bias.f_index(&[Some(experts)])?)?)
    }
}

impl Part {
    /// `[out, in]`.
    fn shape(&self) -> [i64; 2] {
        match self {
            Self::Plain(weight) => [weight.size()[1], weight.size()[2]],
            Self::Packed(packed) => [packed.outputs(), packed.columns()],
        }
    }

    /// `[experts, out, in]`, in the engine's type.
    fn weights(&self, experts: Range<i64>) -> Result<Tensor, ModelError> {
        let [outputs, inputs] = self.shape();
        Ok(match self {
            Self::Plain(weight) => weight.f_slice(0, experts.start, experts.end, 1)?,
            Self::Packed(packed) => {
                packed.dequantized(experts.start * outputs..experts.end * outputs)?.f_view([-1, outputs, inputs])?
            }
        })
    }

    /// Gives `matmul` the weights of all experts. Quantised ones come in pieces of as many outputs as fit in `piece_bytes`.
    fn by_outputs(&self, piece_bytes: usize, matmul: impl Fn(&Tensor) -> Result<Tensor, ModelError>) -> Result<Tensor, ModelError> {
        match self {
            Self::Plain(weights) => matmul(weights),
            Self::Packed(packed) => side_by_side(packed.pieces_of_outputs(piece_bytes).map(|piece| matmul(&piece?))),
        }
    }

    /// Takes as many experts at a time as have `piece_bytes` of weights.
    fn padded(&self, x: &Tensor, [read, written]: &[Tensor; 2], piece_bytes: usize) -> Result<Tensor, ModelError> {
        let ([outputs, inputs], (count, each), rows) = (self.shape(), read.size2()?, x.size()[0]);
        let at_once = (piece_bytes / ((outputs * inputs) as usize * x.kind().elt_size_in_bytes())).max(1);
        let mut out = Tensor::f_empty([rows + 1, outputs], (x.kind(), x.device()))?;
        for first in (0..count).step_by(at_once) {
            let experts = first..count.min(first + at_once as i64);
            let of_these = |places: &Tensor| places.f_slice(0, experts.start, experts.end, 1)?.f_view([-1]);
            let x = x.f_index_select(0, &of_these(read)?)?.f_view([-1, each, inputs])?;
            let product = x.f_bmm(&self.weights(experts.clone())?.f_transpose(1, 2)?)?;
            let _ = out.f_index_copy_(0, &of_these(written)?, &product.f_view([-1, outputs])?)?;
        }
        Ok(out.f_narrow(0, 0, rows)?)
    }

    fn each(&self, x: &Tensor, ends: &[i32]) -> Result<Tensor, ModelError> {
        let (mut parts, mut begin) = (Vec::new(), 0);
        for (expert, end) in (0..).zip(ends.iter().copied().map(i64::from)) {
            if end > begin {
                let weight = self.weights(expert..expert + 1)?.f_select(0, 0)?;
                parts.push(x.f_narrow(0, begin, end - begin)?.f_linear(&weight, None::<&Tensor>)?);
            }
            begin = end;
        }
        if begin < x.size()[0] {
            parts.push(Tensor::f_zeros([x.size()[0] - begin, self.shape()[0]], (x.kind(), x.device()))?);
        }
        Ok(Tensor::f_cat(&parts, 0)?)
    }
}

fn matvec(weight: &Tensor, x: &Tensor, experts: &Tensor, ops: &Ops) -> Result<Tensor, ModelError> {
    let ((_, outputs, inputs), rows) = (weight.size3()?, x.size()[0]);
    let out = Tensor::f_empty([rows, outputs], (x.kind(), x.device()))?;
    let shape = [rows, inputs, outputs].map(|side| side as usize);
    ops.expert_matvec(&ExpertMatvec::new(on_device(x), on_device(experts), on_device(weight), on_device(&out), shape))?;
    Ok(out)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cuda::mocks;

    #[test]
    fn rows_that_grouped_mm_refuses_are_multiplied_in_other_ways() {
        let weight = mocks::noise(&[3, 8, 12], 1);
        let stacked = Stacked { parts: vec![Part::Plain(weight.shallow_clone())], bias: None, marlin: Vec::new() };
        let (x, experts, ends) = (mocks::noise(&[3, 12], 2), Tensor::from_slice(&[0i64, 2, 2]), [1, 1, 3]);
        assert!(!stacked.is_aligned() && stacked.apply(&x, &experts, &Matmul::Grouped(Tensor::from_slice(&ends))).is_err());
        let want = weight.index_select(0, &experts).matmul(&x.unsqueeze(2)).squeeze_dim(2);
        assert!(mocks::relative_error(&stacked.apply(&x, &experts, &Matmul::Each(ends.into())).unwrap(), &want) < 0.01);
        let Matmul::Padded(places) = Matmul::padded(&Tensor::from_slice(&ends), 3, 2).unwrap() else { unreachable!() };
        for experts_at_once in 1..=3 {
            let got = stacked.parts[0].padded(&x, &places, experts_at_once * 8 * 12 * 2).unwrap();
            assert!(mocks::relative_error(&got, &want) < 0.01, "{experts_at_once} at once");
        }
    }
}
