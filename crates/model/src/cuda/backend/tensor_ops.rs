//! The CUDA backend's activations, for layers that are written in tensors.

use millrace_checkpoint::Streams;
use millrace_kernels::cuda::Ops;
use tch::{Kind, Tensor};

use super::{Cuda, Pass};
use crate::ModelError;
use crate::backend::weights::Norm;
use crate::backend::{Backend, History, Row, TensorOps, stream_weights};
use crate::cuda::SparseKernels;
use crate::cuda::residual::Residual;
use crate::cuda::weights::Linear;
use crate::lora::absorbed::AbsorbedDeltas;
use crate::sparse::Sequences;
use crate::tensors::on_device;

impl Cuda {
    /// [`TensorOps::sequences`] without the tables that only kernels read.
    fn plain_sequences(&self, pass: &Pass<'_>, rows: &[Row]) -> Result<Sequences, ModelError> {
        let (block_tokens, spare_slot) = (self.layout.block_tokens.into(), self.pool.spare_slot());
        if let Some(padded) = &pass.padded {
            return Sequences::padded(
                (&pass.plan.positions, &pass.plan.flat_tables),
                padded.size.context,
                block_tokens,
                spare_slot,
            );
        }
        let rows = self.placed(rows);
        let sequences = Sequences::of(&rows, block_tokens, Some(spare_slot), self.device)?;
        match self.pool.window_rows(&rows) {
            Some(rows) => sequences.with_window_slots(&rows),
            None => Ok(sequences),
        }
    }
}

impl TensorOps for Cuda {
    fn sequences(&self, pass: &Pass<'_>, rows: &[Row]) -> Result<Sequences, ModelError> {
        let sequences = self.plain_sequences(pass, rows)?;
        if self.sparse.is_some() { sequences.with_kernel_tables() } else { Ok(sequences) }
    }

    fn sparse_kernels(&self) -> Option<&SparseKernels> {
        self.sparse.as_ref()
    }

    fn tensor(floats: &Tensor) -> Option<&Tensor> {
        Some(floats)
    }

    fn states(&mut self, pass: &mut Pass<'_>) -> Result<Tensor, ModelError> {
        Ok(pass.hidden.states()?.shallow_clone())
    }

    fn set_states(&mut self, pass: &mut Pass<'_>, states: Tensor) -> Result<(), ModelError> {
        pass.hidden = Residual::new(states.f_contiguous()?);
        Ok(())
    }

    fn normed_states(&mut self, pass: &mut Pass<'_>, norm: &Norm<Self>) -> Result<Tensor, ModelError> {
        pass.hidden.normed_f32(norm, self.attention.kind, self.ops.as_ref())
    }

    fn norm(norm: &Norm<Self>, x: &Tensor) -> Result<Tensor, ModelError> {
        norm.apply(x)
    }

    fn matmul(&mut self, linear: &Linear, x: &Tensor) -> Result<Tensor, ModelError> {
        Ok(self.matmul_rounded(linear, x)?.f_to_kind(Kind::Float)?)
    }

    fn rounded(&self, x: &Tensor) -> Result<Tensor, ModelError> {
        if x.is_contiguous() {
            return Ok(x.f_to_kind(self.attention.kind)?);
        }
        let mut copy = Tensor::f_empty(x.size(), (self.attention.kind, self.device))?;
        copy.f_copy_(x)?;
        Ok(copy)
    }

    fn matmul_rounded(&mut self, linear: &Linear, x: &Tensor) -> Result<Tensor, ModelError> {
        self.lora.apply(linear, &self.rounded(x)?)
    }

    fn absorbed_deltas(&self, key: u64, heads: i64) -> Result<Option<AbsorbedDeltas>, ModelError> {
        self.lora.absorbed(key, heads)
    }

    fn token_ids(&self, pass: &Pass<'_>) -> Result<Tensor, ModelError> {
        Ok(pass.plan.ids.shallow_clone())
    }

    fn sum_over_ranks(&self, part: Tensor) -> Result<Tensor, ModelError> {
        self.summed(part)
    }

    fn earlier(&mut self, pass: &mut Pass<'_>, history: &History, new: &Tensor) -> Result<Vec<Tensor>, ModelError> {
        self.keep_history_inputs(pass, history, new)?;
        pass.states.earlier(history, new, pass.sequences.as_ref(), &self.pool)
    }

    fn set_mixed(&mut self, pass: &mut Pass<'_>, mixed: &Tensor) -> Result<(), ModelError> {
        pass.mixed = mixed.f_to_kind(self.attention.kind)?.f_contiguous()?;
        Ok(())
    }

    fn stream_weights(&self, logits: Tensor, shape: Streams) -> Result<[Tensor; 3], ModelError> {
        match &self.ops {
            Some(ops) => fused_stream_weights(&logits.f_contiguous()?, shape, ops),
            None => stream_weights(&logits, shape),
        }
    }
}

/// As [`stream_weights`]. It changes `logits`.
fn fused_stream_weights(logits: &Tensor, shape: Streams, ops: &Ops) -> Result<[Tensor; 3], ModelError> {
    let (tokens, _, side) = logits.size3()?;
    let mixing = Tensor::f_empty([tokens, side, side], (Kind::Float, logits.device()))?;
    let (sides, eps) = ([tokens as usize, side as usize], shape.eps as f32);
    ops.stream_weights([on_device(logits), on_device(&mixing)], sides, eps)?;
    ops.sinkhorn(on_device(&mixing), sides, shape.iterations as u32, eps)?;
    Ok([logits.f_select(1, 0)?, logits.f_select(1, 1)?, mixing])
}

#[cfg(test)]
mod tests {
    use millrace_checkpoint::Checkpoint;

    use super::*;
    use crate::cuda::mocks;

    #[test]
    fn the_kernels_of_hyper_connections_agree_with_libtorch() {
        let ops = mocks::ops();
        let mut shape = Checkpoint::open(&mocks::tiny("tiny-deepseek-v4")).unwrap().spec().hyper_connections.unwrap().shape;
        for (count, side, iterations) in [(1, 1, 1), (70, 4, 20), (3, 5, 2)] {
            (shape.iterations, shape.eps) = (iterations, 1e-3);
            let logits = mocks::noise(&[count, 2 + side, side], 1).to_kind(Kind::Float) * 4.0;
            let plain = stream_weights(&logits, shape).unwrap();
            for (fused, plain) in fused_stream_weights(&logits, shape, &ops).unwrap().iter().zip(&plain) {
                assert!(fused.allclose(plain, 1e-5, 1e-7, false), "{count} of {side}, {iterations} iterations");
            }
        }
    }
}
