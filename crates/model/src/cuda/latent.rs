//! Multi-head latent attention (DeepSeek-V2, arXiv 2405.04434) over the device's pool, which holds only latents.
//!
//! A single token takes its queries into the latent space, so that each latent is read once for all heads. A longer row expands its
//! context to keys and values for the flash operator, which then does about a third of the arithmetic and needs no mask.
//! Paged FlashAttention 3 takes all rows of a step in the latent space.

use millrace_checkpoint::spec::{Layer, Mixer};
use millrace_kernels::cuda::Flash;
use millrace_simd::attention::DecodeShape;
use tch::Tensor;

use crate::ModelError;
use crate::cuda::attention::{Attention, Gathered};
use crate::cuda::layer::Absorbed;
use crate::cuda::plan::{Batch, Plan};
use crate::cuda::pool::Pool;
use crate::lora::absorbed::{self, AbsorbedDeltas};

/// Keys and values that are expanded at a time, but at least those of one head. DeepSeek-V3's take 96 KiB for each token of context.
const EXPANDED_BYTES: usize = 256 << 20;
/// The flash operator takes heads of a multiple of so many numbers.
const HEAD_ALIGN: usize = 8;

/// Numbers of a key and of a value as the flash operator gets them from a layer of this shape.
pub(super) fn expanded_dim(layer: &Layer, shape: &DecodeShape) -> usize {
    match &layer.mixer {
        Mixer::Mla(mla) => head_width(mla.shape.plain_dim + mla.shape.turned_dim, mla.shape.value_dim),
        _ => shape.head_dim,
    }
}

/// The operator wants keys and values of one width, so both are padded with zeros.
fn head_width(key_dim: usize, value_dim: usize) -> usize {
    key_dim.max(value_dim).next_multiple_of(HEAD_ALIGN)
}

impl Attention {
    /// `queries`: `[tokens, heads, plain_dim + turned_dim]`. Gives `[tokens, heads, value_dim]`.
    pub(super) fn attend_latent(
        &self,
        (layer, up, deltas): (usize, &Absorbed, Option<&AbsorbedDeltas>),
        queries: &Tensor,
        plan: &Plan,
        pool: &Pool,
    ) -> Result<Tensor, ModelError> {
        let Batch { chunks, singles, paged } = plan.of(self.windows[layer]);
        if paged.is_some() {
            let [latent, rotary] = absorbed::absorb_apart(queries, &up.to_latent, deltas)?;
            let attended = self.by_pages((layer, None), (&rotary, Some(&latent)), plan, pool)?;
            return up.values(&attended.expect("the plan is for it"), deltas);
        }
        let Some(flash) = self.flash_of(layer).filter(|_| !chunks.is_empty()) else {
            return up.values(&self.attend((layer, None), &up.absorb(queries, deltas)?, plan, pool)?, deltas);
        };
        let mut out = Tensor::f_empty([plan.tokens(), queries.size()[1], up.from_latent.size()[2]], (self.kind, queries.device()))?;
        for chunk in chunks {
            let own = |all: &Tensor| all.f_slice(0, chunk.tokens.start, chunk.tokens.end, 1);
            let cached = pool.gather(layer, &chunk.table, chunk.gathered)?;
            let row = Gathered {
                queries: &own(queries)?,
                kv: &cached,
                sinks: None,
                shape: pool.shape(layer),
                packed: chunk.packed.as_ref(),
            };
            let adapted = deltas.map(|deltas| up.plus(&deltas.weights(chunk.tokens.start)?)).transpose()?;
            let up = adapted.as_ref().unwrap_or(up);
            match &chunk.mask {
                None => up.attend_expanded(&row, (flash, self.windows[layer]), &own(&out)?, EXPANDED_BYTES)?,
                Some(mask) => {
                    let absorbed = Gathered { queries: &up.absorb(row.queries, None)?, ..row }.by_sdpa(Some(mask), None)?;
                    own(&out)?.f_copy_(&up.values(&absorbed, None)?)?;
                }
            }
        }
        if let Some((singles, index)) = singles.as_ref().and_then(|singles| Some((singles, singles.index.as_ref()?))) {
            let deltas = deltas.map(|deltas| deltas.select(index)).transpose()?;
            let attended =
                pool.attend(layer, &up.absorb(&queries.f_index_select(0, index)?, deltas.as_ref())?, singles, (None, None))?;
            let _ = out.f_index_copy_(0, index, &up.values(&attended, deltas.as_ref())?)?;
        }
        Ok(out)
    }
}

impl Absorbed {
    /// Queries as the latents' keys take them: `[tokens, heads, rank + turned_dim]`.
    fn absorb(&self, queries: &Tensor, deltas: Option<&AbsorbedDeltas>) -> Result<Tensor, ModelError> {
        absorbed::absorb(queries, &self.to_latent, deltas)
    }

    /// Sums of latents, `[tokens, heads, rank]`, to `[tokens, heads, value_dim]`.
    fn values(&self, attended: &Tensor, deltas: Option<&AbsorbedDeltas>) -> Result<Tensor, ModelError> {
        absorbed::values(attended, &self.from_latent, deltas)
    }

    /// With a row's [adapter](AbsorbedDeltas::weights) merged in.
    fn plus(&self, both: &Tensor) -> Result<Self, ModelError> {
        let plain_dim = self.to_latent.size()[1];
        Ok(Self {
            to_latent: self.to_latent.f_add(&both.f_narrow(1, 0, plain_dim)?)?,
            from_latent: self.from_latent.f_add(&both.f_slice(1, plain_dim, None, 1)?.f_transpose(1, 2)?)?,
        })
    }

    /// Writes a row's attention to `out`, for as many heads at a time as have `piece_bytes` of keys and values.
    fn attend_expanded(
        &self,
        row: &Gathered<'_>,
        (flash, window): (&Flash, Option<usize>),
        out: &Tensor,
        piece_bytes: usize,
    ) -> Result<(), ModelError> {
        let ((heads, plain_dim, rank), key_dim, value_dim) = (self.to_latent.size3()?, row.queries.size()[2], out.size()[2]);
        let (cached, width) = (row.kv.f_flatten(0, 2)?, head_width(key_dim as usize, value_dim as usize) as i64);
        let (latents, turned, context) = (cached.f_narrow(1, 0, rank)?, cached.f_slice(1, rank, None, 1)?, cached.size()[0]);
        let at_once = (piece_bytes / ((2 * context * width) as usize * cached.kind().elt_size_in_bytes())).max(1);
        let queries = row.queries.f_constant_pad_nd([0, width - key_dim])?;
        for first in (0..heads).step_by(at_once) {
            let count = (heads - first).min(at_once as i64);
            let kv = Tensor::f_zeros([2, count, context, width], (cached.kind(), cached.device()))?;
            let (keys, values, latents) = (kv.f_select(0, 0)?, kv.f_select(0, 1)?, latents.f_expand([count, -1, -1], false)?);
            keys.f_narrow(2, 0, plain_dim)?
                .f_copy_(&latents.f_bmm(&self.to_latent.f_narrow(0, first, count)?.f_transpose(1, 2)?)?)?;
            keys.f_slice(2, plain_dim, key_dim, 1)?.f_copy_(&turned)?;
            values.f_narrow(2, 0, value_dim)?.f_copy_(&latents.f_bmm(&self.from_latent.f_narrow(0, first, count)?)?)?;
            let shape = DecodeShape {
                heads: count as usize,
                kv_heads: count as usize,
                head_dim: width as usize,
                latent: None,
                ..*row.shape
            };
            let some = Gathered { queries: &queries.f_narrow(1, first, count)?, kv: &kv, shape: &shape, ..*row };
            out.f_narrow(1, first, count)?.f_copy_(&some.by_flash(flash, window)?.f_narrow(2, 0, value_dim)?)?;
        }
        Ok(())
    }
}

/// Called by the one test that loads the flash operator.
#[cfg(test)]
pub(super) fn compare_expanded_with_absorbed(flash: &Flash) {
    use tch::{Device, Kind};

    use crate::cuda::mocks::{noise, relative_error};

    let element = millrace_simd::element::Element::Bf16;
    let shape = DecodeShape { heads: 5, kv_heads: 1, head_dim: 20, latent: Some(16), block_tokens: 16, element, scale: 0.3 };
    // Values narrower and wider than keys; neither has a multiple of eight numbers.
    for (value_dim, tokens, context) in [(6, 9, 9), (18, 3, 70)] {
        let up = Absorbed { to_latent: noise(&[5, 8, 16], 1), from_latent: noise(&[5, 16, value_dim], 2) };
        let (queries, kv) = (noise(&[tokens, 5, 12], 3), noise(&[1, 1, context, 20], 4));
        let exact = Absorbed { to_latent: up.to_latent.to_kind(Kind::Float), from_latent: up.from_latent.to_kind(Kind::Float) };
        let mask = crate::cuda::plan::mask((context - tokens) as usize..context as usize, 0, None, Device::Cpu).unwrap();
        let absorbed = exact.absorb(&queries.to_kind(Kind::Float), None).unwrap();
        let row = Gathered { queries: &absorbed, kv: &kv.to_kind(Kind::Float), sinks: None, shape: &shape, packed: None };
        let want = exact.values(&row.by_sdpa(Some(&mask), None).unwrap(), None).unwrap();
        for piece_bytes in [1, 2 * 2 * 70 * 24 * 2, EXPANDED_BYTES] {
            let out = Tensor::zeros([tokens, 5, value_dim], (Kind::BFloat16, Device::Cpu));
            let row = Gathered { queries: &queries, kv: &kv, sinks: None, shape: &shape, packed: None };
            up.attend_expanded(&row, (flash, None), &out, piece_bytes).unwrap();
            let error = relative_error(&out, &want);
            assert!(error < 0.01, "{tokens} of {context} in pieces of {piece_bytes} bytes: {error}");
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cuda::mocks;

    #[test]
    fn a_prompt_with_its_adapter_merged_in_is_computed_as_single_tokens_are() {
        let noise = |shape: &[i64], seed| mocks::noise(shape, seed).to_kind(tch::Kind::Float);
        let up = Absorbed { to_latent: noise(&[5, 8, 16], 1), from_latent: noise(&[5, 16, 6], 2) };
        let foreign = Tensor::from_slice2(&[[true, true, true], [false, false, true], [true, true, false]]);
        let deltas = AbsorbedDeltas::new([&noise(&[3, 16], 3), &noise(&[3, 5 * 14], 4)], foreign, 5).unwrap();
        let (queries, attended) = (noise(&[1, 5, 12], 5), noise(&[1, 5, 16], 6));
        let both = |up: &Absorbed, deltas: Option<&AbsorbedDeltas>| {
            Tensor::cat(&[up.absorb(&queries, deltas).unwrap(), up.values(&attended, deltas).unwrap()], 2)
        };
        for token in 0..3 {
            let merged = both(&up.plus(&deltas.weights(token).unwrap()).unwrap(), None);
            let single = both(&up, Some(&deltas.select(&Tensor::from_slice(&[token])).unwrap()));
            assert!(mocks::relative_error(&merged, &single) < 1e-5);
            assert_eq!(merged == both(&up, None), token == 0);
        }
    }
}
