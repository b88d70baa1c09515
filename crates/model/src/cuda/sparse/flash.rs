//! Sparse MLA on FlashAttention 3, as in vLLM: each token is a sequence of its own, whose pages are the single entries that it sees.
//!
//! A slot also holds other caches, so entries are not evenly spaced. Pages therefore overlap: one begins at every multiple of the
//! largest distance that divides both an entry and a slot.

use millrace_kernels::cuda::sparse::{EntryPages, SeenEntries};
use tch::{Kind, Tensor};

use super::{LayerKernels, SparseKernels, extent};
use crate::ModelError;
use crate::cuda::paged::TILE_POSITIONS;
use crate::cuda::pool::DeviceCache;
use crate::cuda::vllm::{PagedCall, PagedFlash, PagedRows};
use crate::sparse::Seen;
use crate::tensors::on_device;

/// The lengths of a latent that FlashAttention 3 has kernels for, and that of the rotary part beside it.
const RANKS: [i64; 2] = [256, 512];
const ROTARY_DIM: i64 = 64;
/// It loads so many bytes at a time.
const LOAD_BYTES: usize = 16;

/// A cache of latents as such pages.
pub(super) struct OneTokenPages<'a> {
    flash: &'static PagedFlash,
    view: &'a Tensor,
    /// Numbers from page to page.
    unit: i64,
    count: i64,
    /// Leading numbers of an entry that are its value.
    rank: i64,
}

impl SparseKernels {
    /// Whether FlashAttention computes a layer's attention, with queries of `key_dim` numbers.
    pub(in crate::cuda) fn uses_flash(&self, layer: usize, seen: &Seen<'_>, key_dim: i64) -> bool {
        self.one_token_pages(&self.caches[layer], seen, key_dim).is_some()
    }

    /// `None` unless it does. The tests' stand-in, which runs on the CPU, takes the small latents of tiny models too.
    pub(super) fn one_token_pages<'a>(
        &self,
        caches: &'a [DeviceCache],
        seen: &Seen<'_>,
        key_dim: i64,
    ) -> Option<OneTokenPages<'a>> {
        let (flash, far) = self.flash.zip(seen.far)?;
        let (view, rank) = (&caches[far.index].view, seen.values.end);
        let dim = view.size()[4];
        let is_one_cache = seen.recent.is_none_or(|(recent, _)| recent.index == far.index);
        let is_mla = is_one_cache && seen.top_k.is_some() && seen.sinks.is_none() && seen.values.start == 0 && key_dim == dim;
        let has_kernel = RANKS.contains(&rank) && [rank, rank + ROTARY_DIM].contains(&dim);
        let unit = greatest_common_divisor(dim, view.stride()[0]);
        let count = (extent(view) as i64 - dim) / unit + 1;
        let is_aligned = [view.data_ptr() as usize, unit as usize * view.kind().elt_size_in_bytes()]
            .iter()
            .all(|bytes| bytes.is_multiple_of(LOAD_BYTES));
        let has_pages = is_aligned && i32::try_from(count).is_ok() && view.kind() != Kind::Uint8;
        (is_mla && has_pages && (has_kernel || !self.device.is_cuda())).then_some(OneTokenPages { flash, view, unit, count, rank })
    }
}

impl OneTokenPages<'_> {
    /// As [`LayerKernels::attend`]. No token sees more than `entries_max` entries.
    pub(super) fn attend(
        &self,
        layer: &LayerKernels<'_>,
        queries: &Tensor,
        (seen, entries_max): (&SeenEntries, usize),
    ) -> Result<Tensor, ModelError> {
        let (tokens, heads, dim) = queries.size3()?;
        let rows = self.rows(layer, seen, entries_max)?;
        let entries = self.view.f_as_strided([self.count, 1, 1, dim], [self.unit, dim, dim, 1], None)?;
        // The kernel needs a rotary part. Without one, zeros take its place in the queries, and any numbers in the keys.
        let rotary_dim = if dim > self.rank { dim - self.rank } else { ROTARY_DIM.min(dim) };
        let rotary = match dim > self.rank {
            true => queries.f_narrow(2, self.rank, rotary_dim)?,
            false => Tensor::f_zeros([tokens, heads, rotary_dim], (queries.kind(), queries.device()))?,
        };
        self.flash.attend(&PagedCall {
            queries: &rotary,
            latent_queries: Some(&queries.f_narrow(2, 0, self.rank)?),
            kv: [entries.f_narrow(3, dim - rotary_dim, rotary_dim)?, entries.f_narrow(3, 0, self.rank)?],
            rows: &rows,
            scale: 1.0,
            softcap: None,
            sinks: None,
        })
    }

    /// Lists each token's pages.
    fn rows(&self, layer: &LayerKernels<'_>, seen: &SeenEntries, entries_max: usize) -> Result<PagedRows, ModelError> {
        let (tokens, width) = (layer.tokens(0)?, entries_max.next_multiple_of(TILE_POSITIONS));
        let count = tokens.count as i64;
        let rows = PagedRows {
            starts: layer.empty(&[count + 1], Kind::Int)?,
            contexts: layer.empty(&[count], Kind::Int)?,
            tables: layer.empty(&[count, width as i64], Kind::Int)?,
            longest: [1, width as i64],
            window: None,
        };
        let call = EntryPages {
            unit_bytes: self.unit as usize * self.view.kind().elt_size_in_bytes(),
            width,
            pages: on_device(&rows.tables),
            counts: on_device(&rows.contexts),
            starts: on_device(&rows.starts),
        };
        layer.kernels.ops.pages(tokens, seen, &call)?;
        Ok(rows)
    }
}

fn greatest_common_divisor(a: i64, b: i64) -> i64 {
    if b == 0 { a } else { greatest_common_divisor(b, a % b) }
}
