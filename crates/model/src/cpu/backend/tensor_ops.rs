//! The CPU's scratch buffers as tensors. Each crossing is a copy, which is small beside the matmuls around it.

use millrace_simd::elementwise;
use millrace_simd::product::Into;
use tch::{Device, Kind, Tensor};

use super::{Cpu, Pass};
use crate::backend::weights::Norm;
use crate::backend::{CacheId, History, Row, TensorOps};
use crate::cpu::linear::Linear;
use crate::lora::absorbed::AbsorbedDeltas;
use crate::sparse::Sequences;
use crate::{ModelError, tensors};

impl TensorOps for Cpu {
    fn sequences(&self, _: &Pass<'_>, rows: &[Row]) -> Result<Sequences, ModelError> {
        // Another engine of this process may have asked for more. Each small operator would then wake them.
        if tch::get_num_threads() > 1 {
            tch::set_num_threads(1);
        }
        Ok(Sequences::of(rows, self.block_tokens, None, Device::Cpu)?.with_threads(self.multiplier.products.team().threads()))
    }

    fn states(&mut self, pass: &mut Pass<'_>) -> Result<Tensor, ModelError> {
        matrix(&self.scratch.hidden, pass.batches.tokens())
    }

    fn set_states(&mut self, _: &mut Pass<'_>, states: Tensor) -> Result<(), ModelError> {
        self.scratch.hidden = tensors::to_f32(&states)?;
        Ok(())
    }

    fn normed_states(&mut self, pass: &mut Pass<'_>, norm: &Norm<Self>) -> Result<Tensor, ModelError> {
        let (mut normed, isa) = (self.scratch.hidden.clone(), self.multiplier.products.isa());
        normed.chunks_exact_mut(self.hidden_size).for_each(|token| elementwise::norm(isa, norm.get(), token));
        matrix(&normed, pass.batches.tokens())
    }

    fn norm(norm: &Norm<Self>, x: &Tensor) -> Result<Tensor, ModelError> {
        let bias = norm.bias.as_deref().map(Tensor::f_from_slice).transpose()?;
        tensors::norm(x, &Tensor::f_from_slice(&norm.weight)?, bias.as_ref(), norm.eps)
    }

    fn matmul(&mut self, linear: &Linear, x: &Tensor) -> Result<Tensor, ModelError> {
        let tokens = x.size()[0] as usize;
        let mut out = vec![0.0; tokens * linear.matrix.rows()];
        self.multiplier.multiply(&tensors::to_f32(x)?, None, linear, Into::Set(&mut out))?;
        matrix(&out, tokens)
    }

    fn absorbed_deltas(&self, key: u64, heads: i64) -> Result<Option<AbsorbedDeltas>, ModelError> {
        self.multiplier.lora.absorbed(key, heads)
    }

    fn index_scores(&self, cache: CacheId, places: &Tensor, query: &[Tensor; 2]) -> Result<Tensor, ModelError> {
        self.vectors(cache).index_scores(places, query, &self.multiplier.products)
    }

    fn token_ids(&self, pass: &Pass<'_>) -> Result<Tensor, ModelError> {
        let ids: Vec<i64> = pass.rows.iter().flat_map(|row| row.tokens).map(|id| i64::from(*id)).collect();
        Ok(Tensor::f_from_slice(&ids)?)
    }

    fn sum_over_ranks(&self, part: Tensor) -> Result<Tensor, ModelError> {
        let Some(group) = &self.group else { return Ok(part) };
        let mut sum = tensors::to_f32(&part)?;
        group.all_reduce_f32(&mut sum)?;
        tensors::from_f32(&sum, &part.size(), Kind::Float, Device::Cpu)
    }

    fn earlier(&mut self, pass: &mut Pass<'_>, history: &History, new: &Tensor) -> Result<Vec<Tensor>, ModelError> {
        let new = tensors::to_f32(new)?;
        pass.keep_drafts(&new, history.width);
        let delayed = self.advance_history(&pass.segments, history, &new);
        delayed.iter().map(|vectors| matrix(vectors, new.len() / history.width)).collect()
    }

    fn set_mixed(&mut self, pass: &mut Pass<'_>, mixed: &Tensor) -> Result<(), ModelError> {
        (self.scratch.qkv, pass.attended_len) = (tensors::to_f32(mixed)?, None);
        Ok(())
    }
}

fn matrix(numbers: &[f32], tokens: usize) -> Result<Tensor, ModelError> {
    tensors::from_f32(numbers, &[tokens as i64, (numbers.len() / tokens) as i64], Kind::Float, Device::Cpu)
}
