//! Multi-head latent attention: queries and the cached latent of a layer, and values from what attention makes of latents.

use millrace_checkpoint::Latent as Shape;
use millrace_simd::matrix::Matrix;
use millrace_simd::product::Into;
use millrace_simd::{Norm, elementwise};

use crate::ModelError;
use crate::backend::Row;
use crate::backend::weights::{Bytes, Latent};
use crate::cpu::linear::Loader;
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::rope::Angles;
use crate::cpu::{ALONE_MAX, Cpu};

/// The up projection, head by head.
pub(crate) struct Absorbed {
    /// From the query's plain numbers to the latent's space, `[rank, plain_dim]`.
    to_latent: Vec<Matrix>,
    /// From the latent's space to values, `[value_dim, rank]`.
    from_latent: Vec<Matrix>,
}

impl Absorbed {
    /// `both`: `[heads, plain_dim + value_dim, rank]`.
    pub(super) fn new(loader: &Loader<'_>, shape: &Shape, both: &[f32]) -> Result<Self, ModelError> {
        let Shape { rank, plain_dim, value_dim, .. } = *shape;
        let of_heads = || both.chunks_exact((plain_dim + value_dim) * rank).map(|head| head.split_at(plain_dim * rank));
        let to_latent = |(keys, _): (&[f32], &[f32])| {
            let turned: Vec<f32> = (0..rank).flat_map(|r| keys.iter().skip(r).step_by(rank)).copied().collect();
            loader.packed(loader.dtype, plain_dim, &turned)
        };
        Ok(Self {
            to_latent: of_heads().map(to_latent).collect::<Result<_, _>>()?,
            from_latent: of_heads().map(|(_, values)| loader.packed(loader.dtype, rank, values)).collect::<Result<_, _>>()?,
        })
    }
}

impl Bytes for Absorbed {
    fn bytes(&self) -> usize {
        self.to_latent.iter().chain(&self.from_latent).map(Matrix::bytes).sum()
    }
}

impl Latent<Cpu> {
    /// `qkv`: `[tokens, heads + 1, rank + turned_dim]`: queries in the latent's space, then what is cached.
    pub(crate) fn project(
        &self,
        hidden: &[f32],
        norm: Norm<'_>,
        multiplier: &mut Multiplier,
        angles: Option<&Angles>,
        [up, down, taken]: &mut Between,
        qkv: &mut Vec<f32>,
    ) -> Result<(), ModelError> {
        let Shape { rank, plain_dim, turned_dim, .. } = self.shape;
        let (tokens, width) = (hidden.len() / self.down.matrix.columns(), self.down.matrix.rows());
        let (heads, query_dim, key_dim) = (self.heads, plain_dim + turned_dim, rank + turned_dim);
        let down = sized(down, tokens * width);
        multiplier.multiply(hidden, Some(norm), &self.down, Into::Set(down))?;
        let (mut queries, mut stride) = (&*down, width);
        if let Some((norm, linear)) = &self.query {
            let latents: Vec<&[f32]> = down.chunks_exact(width).map(|token| &token[..width - key_dim]).collect();
            stride = linear.matrix.rows();
            let up = sized(up, tokens * stride);
            multiplier.multiply(&latents.concat(), Some(norm.get()), linear, Into::Set(up))?;
            queries = up;
        }
        let query = |head: usize, token: usize| queries[token * stride + head * query_dim..][..query_dim].split_at(plain_dim);
        let taken = sized(taken, heads * tokens * rank);
        let plain = |head: usize, token: usize| query(head, token).0;
        multiplier.side_by_side(&self.up.to_latent, plain, taken);
        multiplier.lora.add_absorbed(&multiplier.products, (self.up_key, true), plain, (taken, rank));
        let (row, isa, norm) = ((heads + 1) * key_dim, multiplier.products.isa(), self.norm.get());
        qkv.resize(tokens * row, 0.0);
        multiplier.products.team().chunks(qkv, row, ALONE_MAX / row, |token, all| {
            let (own, cached) = all.split_at_mut(heads * key_dim);
            for (head, own) in own.chunks_exact_mut(key_dim).enumerate() {
                own[..rank].copy_from_slice(&taken[(head * tokens + token) * rank..][..rank]);
                own[rank..].copy_from_slice(query(head, token).1);
            }
            cached.copy_from_slice(&down[(token + 1) * width - key_dim..][..key_dim]);
            elementwise::norm(isa, norm, &mut cached[..rank]);
            if let Some(angles) = angles {
                all.chunks_exact_mut(key_dim).for_each(|head| angles.turn(token, &mut head[rank..]));
            }
        });
        Ok(())
    }

    /// Applies the query scale to what [`Self::project`] gave.
    pub(crate) fn scale_queries(&self, rows: &[Row], qkv: &mut [f32]) {
        let (Some(scale), key_dim) = (self.query_scale, self.shape.rank + self.shape.turned_dim) else { return };
        let positions = rows.iter().flat_map(|row| row.start..row.end());
        for (token, position) in qkv.chunks_exact_mut((self.heads + 1) * key_dim).zip(positions) {
            let factor = scale.at(position as usize);
            token[..self.heads * key_dim].iter_mut().for_each(|x| *x *= factor);
        }
    }

    /// Replaces sums of latents, `[tokens, heads, rank]`, with values, `[tokens, heads, value_dim]`. Returns their length.
    pub(crate) fn values(
        &self,
        mixed: &mut Vec<f32>,
        tokens: usize,
        multiplier: &Multiplier,
        [_, of_heads, _]: &mut Between,
    ) -> usize {
        let Shape { rank, value_dim, .. } = self.shape;
        let (heads, width) = (self.heads, self.heads * value_dim);
        let of_heads = sized(of_heads, tokens * width);
        let attended = |head: usize, token: usize| &mixed[(token * heads + head) * rank..][..rank];
        multiplier.side_by_side(&self.up.from_latent, attended, of_heads);
        multiplier.lora.add_absorbed(&multiplier.products, (self.up_key, false), attended, (of_heads, value_dim));
        let values = sized(mixed, tokens * width);
        multiplier.products.team().chunks(values, width, ALONE_MAX / width, |token, values| {
            for (head, value) in values.chunks_exact_mut(value_dim).enumerate() {
                value.copy_from_slice(&of_heads[(head * tokens + token) * value_dim..][..value_dim]);
            }
        });
        tokens * width
    }
}
