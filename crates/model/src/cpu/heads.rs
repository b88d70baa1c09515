//! Queries, keys and values of a layer whose heads have their own: one product, norms of heads where there are some, the rotary turn.

use millrace_simd::product::Into;
use millrace_simd::{Norm, elementwise};

use crate::ModelError;
use crate::backend::weights::{self, Heads};
use crate::backend::{Collective, Row};
use crate::cpu::Cpu;
use crate::cpu::matmul::Multiplier;
use crate::cpu::rope::Angles;

/// Numbers of queries, keys and values that one thread normalises and rotates alone.
const ROTATED_ALONE_MAX: usize = 4096;

/// The tokens of a pass, as a layer's heads need them.
#[derive(Clone, Copy)]
pub(crate) struct Tokens<'a> {
    pub(crate) rows: &'a [Row<'a>],
    pub(crate) angles: Option<&'a Angles>,
    /// The ranks that have the other heads.
    pub(crate) group: Option<&'a dyn Collective>,
}

impl Heads<Cpu> {
    /// `qkv`: `[tokens, heads + 2 kv_heads, head_dim]`. `gates`: `[tokens, heads, head_dim]`, or empty where there are none.
    pub(crate) fn project(
        &self,
        hidden: &[f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        Tokens { rows, angles, group }: Tokens<'_>,
        [qkv, gates]: [&mut Vec<f32>; 2],
    ) -> Result<(), ModelError> {
        qkv.resize(hidden.len() / self.qkv.matrix.columns() * self.qkv.matrix.rows(), 0.0);
        multiplier.multiply(hidden, Some(norm), &self.qkv, Into::Set(qkv))?;
        if self.keys_as_values {
            self.copy_keys(qkv);
        }
        if self.gated {
            self.take_gates(qkv, gates);
        }
        if let Some(norms) = &self.wide_norms {
            self.normalise_across_heads(norms, group, qkv)?;
        }
        self.scale_queries(rows, qkv);
        // Not `self` as a whole: it has LibTorch's tensors, which are no other thread's.
        let Self { norms, value_norm, heads, kv_heads, head_dim, .. } = self;
        if norms.is_none() && value_norm.is_none() && angles.is_none() {
            return Ok(());
        }

        // With fewer tokens than threads, each token is an item for each KV head.
        let (team, isa) = (multiplier.products.team(), multiplier.products.isa());
        let vectors = heads + 2 * kv_heads;
        let is_divided = qkv.len() < team.threads() * vectors * head_dim && vectors.is_multiple_of(*kv_heads);
        let item_vectors = if is_divided { vectors / kv_heads } else { vectors };
        team.chunks(qkv, item_vectors * head_dim, ROTATED_ALONE_MAX / (item_vectors * head_dim), |item, all| {
            let (token, first) = (item * item_vectors / vectors, item * item_vectors % vectors);
            let numbers_before = |vector: usize| vector.saturating_sub(first).min(item_vectors) * head_dim;
            let (rotated, values) = all.split_at_mut(numbers_before(heads + kv_heads));
            value_norm.iter().for_each(|norm| elementwise::norm(isa, norm.get(), values));
            if let Some([query, key]) = norms {
                let (queries, keys) = rotated.split_at_mut(numbers_before(*heads));
                elementwise::norm(isa, query.get(), queries);
                elementwise::norm(isa, key.get(), keys);
            }
            match angles {
                None => {}
                Some(angles) if angles.dim() == *head_dim => angles.turn(token, rotated),
                Some(angles) => rotated.chunks_exact_mut(*head_dim).for_each(|head| angles.turn(token, &mut head[..angles.dim()])),
            }
        });
        Ok(())
    }

    /// Every rank has equally many heads, so the mean square of all is the mean of the ranks' own.
    fn normalise_across_heads(
        &self,
        norms: &[weights::Norm<Cpu>; 2],
        group: Option<&dyn Collective>,
        qkv: &mut [f32],
    ) -> Result<(), ModelError> {
        let (queries, keys) = (self.heads * self.head_dim, self.kv_heads * self.head_dim);
        let parts = qkv
            .chunks_exact_mut(queries + 2 * keys)
            .flat_map(|token| <[_; 2]>::from(token[..queries + keys].split_at_mut(queries)));
        let parts: Vec<&mut [f32]> = parts.collect();
        let mean_square = |part: &&mut [f32]| part.iter().map(|x| x * x).sum::<f32>() / part.len() as f32;
        // The last number counts the ranks.
        let mut sums: Vec<f32> = parts.iter().map(mean_square).chain([1.0]).collect();
        group.map_or(Ok(()), |group| group.all_reduce_f32(&mut sums))?;
        for ((part, sum), norm) in parts.into_iter().zip(&sums).zip(norms.iter().cycle()) {
            let scale = (sum / sums[sums.len() - 1] + norm.eps as f32).sqrt().recip();
            part.iter_mut().zip(&norm.weight).for_each(|(x, weight)| *x *= scale * weight);
        }
        Ok(())
    }

    fn scale_queries(&self, rows: &[Row], qkv: &mut [f32]) {
        let Some(scale) = self.query_scale else { return };
        let positions = rows.iter().flat_map(|row| row.start..row.end());
        for (token, position) in qkv.chunks_exact_mut((self.heads + 2 * self.kv_heads) * self.head_dim).zip(positions) {
            let factor = scale.at(position as usize);
            token[..self.heads * self.head_dim].iter_mut().for_each(|x| *x *= factor);
        }
    }

    /// Appends a copy of each token's keys as its values.
    fn copy_keys(&self, qkv: &mut Vec<f32>) {
        let (projected, keys) = (self.qkv.matrix.rows(), self.kv_heads * self.head_dim);
        let tokens = qkv.len() / projected;
        qkv.resize(tokens * (projected + keys), 0.0);
        for token in (0..tokens).rev() {
            let (end, first) = ((token + 1) * projected, token * (projected + keys));
            qkv.copy_within(end - keys..end, first + projected);
            qkv.copy_within(end - projected..end, first);
        }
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
