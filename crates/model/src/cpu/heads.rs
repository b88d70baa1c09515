//! Queries, keys and values of a layer whose heads have their own: one product, norms of heads where there are some, the rotary turn.

use millrace_kernels::{Into, Norm, elementwise};

use crate::ModelError;
use crate::backend::weights::Heads;
use crate::cpu::matmul::Multiplier;
use crate::cpu::rope::Angles;
use crate::cpu::{ALONE_MAX, Cpu};

impl Heads<Cpu> {
    /// `qkv`: `[tokens, heads + 2 kv_heads, head_dim]`. `gates`: `[tokens, heads, head_dim]`, or empty where there are none.
    pub(crate) fn project(
        &self,
        hidden: &[f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        angles: Option<&Angles>,
        [qkv, gates]: [&mut Vec<f32>; 2],
    ) -> Result<(), ModelError> {
        qkv.resize(hidden.len() / self.qkv.matrix.columns() * self.qkv.matrix.rows(), 0.0);
        multiplier.multiply(hidden, Some(norm), &self.qkv, Into::Set(qkv))?;
        if self.gated {
            self.take_gates(qkv, gates);
        }
        // Not `self` as a whole: it has LibTorch's tensors, which are no other thread's.
        let Self { norms, heads, kv_heads, head_dim, .. } = self;
        if norms.is_none() && angles.is_none() {
            return Ok(());
        }
        let width = (heads + 2 * kv_heads) * head_dim;
        let (isa, queries, turned) = (multiplier.products.isa(), heads * head_dim, (heads + kv_heads) * head_dim);
        multiplier.products.team().chunks(qkv, width, ALONE_MAX / width, |token, all| {
            let heads = &mut all[..turned];
            if let Some([query, key]) = norms {
                let (queries, keys) = heads.split_at_mut(queries);
                elementwise::norm(isa, query.get(), queries);
                elementwise::norm(isa, key.get(), keys);
            }
            match angles {
                None => {}
                Some(angles) if angles.dim() == *head_dim => angles.turn(token, heads),
                Some(angles) => heads.chunks_exact_mut(*head_dim).for_each(|head| angles.turn(token, &mut head[..angles.dim()])),
            }
        });
        Ok(())
    }

    /// Moves the gates out of `qkv` and closes the gaps.
    fn take_gates(&self, qkv: &mut Vec<f32>, gates: &mut Vec<f32>) {
        let (dim, vectors, mut kept) = (self.head_dim, 2 * (self.heads + self.kv_heads), 0);
        for index in 0..qkv.len() / dim {
            let vector = index * dim..(index + 1) * dim;
            if index % vectors < 2 * self.heads && index % 2 == 1 {
                gates.extend_from_slice(&qkv[vector]);
            } else {
                qkv.copy_within(vector, kept);
                kept += dim;
            }
        }
        qkv.truncate(kept);
    }
}
