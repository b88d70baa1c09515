//! Multi-head latent attention: queries and the cached latent of a layer, and values from what attention makes of latents.
//!
//! Source: DeepSeek-V2 (arXiv 2405.04434, section 2.1). Keys and values of all heads are products of one latent for each token. Only the latent and
//! one turned key are cached. The key's product is taken to the query instead (`q (W c) = (q W) c`), the value's to the sum over latents, so a
//! context is read as it is cached, as if all heads shared one KV head of `rank + turned_dim` numbers, and is never expanded.

use millrace_checkpoint::{LATENT_NORM_EPS, Latent as Shape};
use millrace_kernels::{Into, Matrix, Norm, elementwise};

use crate::ModelError;
use crate::angles::Angles;
use crate::cpu::decoder::ALONE_MAX;
use crate::cpu::linear::{Linear, Loader, NormWeights};
use crate::cpu::matmul::{Between, Multiplier, sized};

/// The weights.
pub(crate) struct Latent {
    shape: Shape,
    /// Queries or their latent, then the latent, then the key that is turned: `[.. + rank + turned_dim, hidden]`.
    down: Linear,
    /// From the queries' own latent to queries.
    query: Option<(NormWeights, Linear)>,
    norm: NormWeights,
    /// For each head from the query's plain numbers to the latent's space, `[rank, plain_dim]`.
    to_latent: Vec<Matrix>,
    /// For each head from the latent's space to values, `[value_dim, rank]`.
    from_latent: Vec<Matrix>,
}

impl Latent {
    pub(crate) fn load(loader: &Loader<'_>, prefix: &str, shape: &Shape) -> Result<Self, ModelError> {
        let Shape { rank, plain_dim, value_dim, .. } = *shape;
        let name = |part: &str| format!("{prefix}self_attn.{part}");
        let first = if shape.query_rank.is_some() { "q_a_proj" } else { "q_proj" };
        let query = || -> Result<_, ModelError> {
            Ok((loader.rms_norm(&name("q_a_layernorm"), LATENT_NORM_EPS)?, loader.linear(&[name("q_b_proj")], false)?))
        };
        let both = loader.numbers(&name("kv_b_proj.weight"))?;
        let of_heads = || both.chunks_exact((plain_dim + value_dim) * rank).map(|head| head.split_at(plain_dim * rank));
        let to_latent = |(keys, _): (&[f32], &[f32])| {
            let turned: Vec<f32> = (0..rank).flat_map(|r| keys.iter().skip(r).step_by(rank)).copied().collect();
            loader.packed(loader.dtype, plain_dim, &turned)
        };
        Ok(Self {
            down: loader.linear(&[name(first), name("kv_a_proj_with_mqa")], false)?,
            query: shape.query_rank.map(|_| query()).transpose()?,
            norm: loader.rms_norm(&name("kv_a_layernorm"), LATENT_NORM_EPS)?,
            to_latent: of_heads().map(to_latent).collect::<Result<_, _>>()?,
            from_latent: of_heads().map(|(_, values)| loader.packed(loader.dtype, rank, values)).collect::<Result<_, _>>()?,
            shape: shape.clone(),
        })
    }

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
        let (heads, query_dim, key_dim) = (self.to_latent.len(), plain_dim + turned_dim, rank + turned_dim);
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
        multiplier.side_by_side(&self.to_latent, |head, token| query(head, token).0, taken);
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

    /// `attended`: sums of latents, `[tokens, heads, rank]`. Gives `[tokens, heads, value_dim]`.
    pub(crate) fn values<'b>(
        &self,
        attended: &[f32],
        multiplier: &Multiplier,
        [_, of_heads, values]: &'b mut Between,
    ) -> &'b [f32] {
        let Shape { rank, value_dim, .. } = self.shape;
        let heads = self.from_latent.len();
        let (tokens, width) = (attended.len() / (heads * rank), heads * value_dim);
        let of_heads = sized(of_heads, tokens * width);
        multiplier.side_by_side(&self.from_latent, |head, token| &attended[(token * heads + head) * rank..][..rank], of_heads);
        let values = sized(values, tokens * width);
        multiplier.products.team().chunks(values, width, ALONE_MAX / width, |token, values| {
            for (head, value) in values.chunks_exact_mut(value_dim).enumerate() {
                value.copy_from_slice(&of_heads[(head * tokens + token) * value_dim..][..value_dim]);
            }
        });
        values
    }

    pub(crate) fn linears(&mut self) -> Vec<&mut Linear> {
        [&mut self.down].into_iter().chain(self.query.as_mut().map(|(_, up)| up)).collect()
    }

    pub(crate) fn bytes(&self) -> usize {
        let linears = [&self.down].into_iter().chain(self.query.as_ref().map(|(_, up)| up)).map(|linear| &linear.matrix);
        linears.chain(&self.to_latent).chain(&self.from_latent).map(Matrix::bytes).sum()
    }
}
