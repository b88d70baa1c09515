//! Launches the kernels between the projections of multi-head latent attention: its two norms, and RoPE.

#![allow(unsafe_code)]

use cudarc::driver::{CudaFunction, PushKernelArg};

use super::{Ops, WARP, config};
use crate::cuda::gpu::{GpuError, OnDevice, doing};
use crate::cuda::text::THREADS;

pub(super) struct Functions {
    pub(super) split: CudaFunction,
    pub(super) rotate: CudaFunction,
}

/// The RoPE of a step.
#[derive(Clone, Copy, Debug)]
pub struct LatentRope {
    /// Cosines and sines, `[tokens, rotary / 2]` each.
    pub angles: [OnDevice<f32>; 2],
    /// Of the step.
    pub tokens: usize,
    /// Elements of a head that are rotated.
    pub rotary: usize,
}

/// The RMS norm of one part of MLA's down projection.
#[derive(Clone, Copy, Debug)]
pub struct LatentNorm {
    /// The weight and epsilon.
    pub norm: (OnDevice<f32>, f32),
    /// Takes the result, in the element type of [`Ops`], as bytes.
    pub out: OnDevice<u8>,
}

impl LatentRope {
    /// See the fields.
    #[must_use]
    pub fn new(angles: [OnDevice<f32>; 2], [tokens, rotary]: [usize; 2]) -> Self {
        Self { angles, tokens, rotary }
    }

    fn addresses(&self) -> Result<[u64; 2], GpuError> {
        let len = self.tokens * self.rotary / 2;
        Ok([self.angles[0].at_least("cosines", len)?, self.angles[1].at_least("sines", len)?])
    }
}

impl LatentNorm {
    /// See the fields.
    #[must_use]
    pub fn new(norm: (OnDevice<f32>, f32), out: OnDevice<u8>) -> Self {
        Self { norm, out }
    }

    fn arguments(&self, width: usize, out_bytes: usize) -> Result<(u64, f32, u64), GpuError> {
        Ok((self.norm.0.at_least("weights of a norm", width)?, self.norm.1, self.out.at_least("bytes for a norm", out_bytes)?))
    }
}

impl Ops {
    /// Splits `down`, `[tokens, query_rank + rank + rotary]`. `query` gets the norm of the first part, and `cached` that of the second
    /// beside the rotated third.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn latent_split(
        &self,
        (down, [query_rank, rank]): (OnDevice<u8>, [usize; 2]),
        query: Option<LatentNorm>,
        cached: LatentNorm,
        rope: &LatentRope,
    ) -> Result<(), GpuError> {
        let bytes = |width: usize| self.element.vector_bytes(rope.tokens * width);
        let down = down.at_least("bytes of a down projection", bytes(query_rank + rank + rope.rotary))?;
        let (query_weight, query_eps, queries) = query.map_or(Ok((0, 0.0, 0)), |it| it.arguments(query_rank, bytes(query_rank)))?;
        let ((weight, eps, cached), [cosines, sines]) = (cached.arguments(rank, bytes(rank + rope.rotary))?, rope.addresses()?);
        let [query_rank, rank, rotary] = [query_rank, rank, rope.rotary].map(|width| width as u32);
        let mut launch = self.stream.launch_builder(&self.latent.split);
        launch.arg(&down).arg(&query_rank).arg(&rank).arg(&rotary).arg(&query_weight).arg(&query_eps).arg(&weight).arg(&eps);
        launch.arg(&cosines).arg(&sines).arg(&queries).arg(&cached);
        // SAFETY: the arguments are those of `latent_split` in latent.cu, and the lengths are checked.
        doing("latent_split", unsafe { launch.launch(config(rope.tokens, 2 * WARP)) }).map(drop)
    }

    /// Rotates the end of each head of `queries`, `[tokens, heads, plain_dim + rotary]`, in place.
    ///
    /// # Errors
    /// As [`Ops::sample`].
    pub fn latent_rotate(&self, queries: OnDevice<u8>, [heads, plain_dim]: [usize; 2], rope: &LatentRope) -> Result<(), GpuError> {
        let (head_dim, [cosines, sines]) = (plain_dim + rope.rotary, rope.addresses()?);
        let queries = queries.at_least("bytes of queries", self.element.vector_bytes(rope.tokens * heads * head_dim))?;
        let threads = (heads * rope.rotary / 2).next_multiple_of(WARP).clamp(WARP, THREADS);
        let [heads, head_dim, rotary] = [heads, head_dim, rope.rotary].map(|side| side as u32);
        let mut launch = self.stream.launch_builder(&self.latent.rotate);
        launch.arg(&queries).arg(&heads).arg(&head_dim).arg(&rotary).arg(&cosines).arg(&sines);
        // SAFETY: the arguments are those of `latent_rotate` in latent.cu, and the lengths are checked.
        doing("latent_rotate", unsafe { launch.launch(config(rope.tokens, threads)) }).map(drop)
    }
}
