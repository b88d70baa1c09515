//! vLLM's builds of FlashAttention 3 and 2, which read keys and values from the pool's pages: all rows of a step in one call.
//!
//! What they take is checked in `hopper/flash_api.cpp` and `csrc/flash_attn/flash_api.cpp` of vllm-project/flash-attention.

use std::path::Path;
use std::sync::OnceLock;

use millrace_c10d::operator::Argument::{Bool, Float, Int, Tensor as T};
use millrace_c10d::operator::{Operator, open_operators};
use millrace_kernels::cuda::CellShape;
use millrace_simd::element::Element;
use tch::{Device, Kind, Tensor};

use super::Kernels;
use crate::ModelError;
use crate::cuda::reference::FP8_MAX;
use crate::fast_paths::FastPath;

const THREE: &str = "(Tensor q, Tensor k, Tensor v, Tensor? k_new, Tensor? v_new, Tensor? q_v, Tensor? out, Tensor? cu_seqlens_q, \
    Tensor? cu_seqlens_k, Tensor? cu_seqlens_k_new, Tensor? seqused_q, Tensor? seqused_k, int? max_seqlen_q, int? max_seqlen_k, \
    Tensor? page_table, Tensor? kv_batch_idx, Tensor? leftpad_k, Tensor? rotary_cos, Tensor? rotary_sin, Tensor? seqlens_rotary, \
    Tensor? q_descale, Tensor? k_descale, Tensor? v_descale, float softmax_scale, bool is_causal, int window_size_left, \
    int window_size_right, float softcap, bool is_rotary_interleaved, Tensor? scheduler_metadata, int num_splits, bool? pack_gqa, \
    int sm_margin, Tensor? s_aux, int cp_world_size, int cp_rank, Tensor? cp_tot_seqused_k) -> (Tensor[])";
const TWO: &str = "(Tensor q, Tensor k, Tensor v, Tensor? out, Tensor cu_seqlens_q, Tensor cu_seqlens_k, Tensor? seqused_k, \
    Tensor? leftpad_k, Tensor? block_table, Tensor? alibi_slopes, int max_seqlen_q, int max_seqlen_k, float p_dropout, \
    float softmax_scale, bool zero_tensors, bool is_causal, int window_size_left, int window_size_right, float softcap, \
    bool return_softmax, int num_splits, Tensor? gen) -> (Tensor[])";

/// Heads that FlashAttention 3 has sinks for.
const SINK_HEADS_MAX: usize = 64;
/// It may split any context in a step of up to so many tokens. Each part keeps its result in f32, so larger steps have fewer.
const SPLIT_TOKENS_MAX: i64 = 512;
/// A long context is split until a step has so many query vectors: two tiles of 128 for each of an H100's 132 multiprocessors.
const BUSY_QUERIES: i64 = 2 * 128 * 132;
/// Positions in each part of such a context, at least.
const PART_POSITIONS_MIN: i64 = 2048;
const SPLITS_MAX: i64 = 32;

/// The fast path `paged-flash`.
pub(in crate::cuda) enum PagedFlash {
    /// On Hopper.
    Three(Operator),
    Two(Operator),
}

/// Rows whose tokens lie one after another. All tensors are in i32.
pub(in crate::cuda) struct PagedRows {
    /// The index of each row's first token, then the number of all.
    pub(in crate::cuda) starts: Tensor,
    /// The positions of each row's table that are in use. The last is that of its last token.
    pub(in crate::cuda) contexts: Tensor,
    /// `[rows, blocks]`.
    pub(in crate::cuda) tables: Tensor,
    /// No row has more tokens, and no context more positions.
    pub(in crate::cuda) longest: [i64; 2],
    /// Positions that a token sees, its own included.
    pub(in crate::cuda) window: Option<usize>,
}

/// Causal attention of one layer.
pub(in crate::cuda) struct PagedCall<'a> {
    /// `[tokens, heads, dim]`. With MLA, only their rotary part.
    pub(in crate::cuda) queries: &'a Tensor,
    /// With MLA, the rest in the latent space. Their products with the values are added to the scores.
    pub(in crate::cuda) latent_queries: Option<&'a Tensor>,
    /// Keys and values, `[slots, block_tokens, kv_heads, dim]` each. Bytes are FP8.
    pub(in crate::cuda) kv: [Tensor; 2],
    pub(in crate::cuda) rows: &'a PagedRows,
    pub(in crate::cuda) scale: f64,
    pub(in crate::cuda) softcap: Option<f64>,
    /// `[heads]` in f32.
    pub(in crate::cuda) sinks: Option<&'a Tensor>,
}

impl Kernels for PagedFlash {
    const PATH: FastPath = FastPath::PagedFlash;

    fn opened() -> &'static OnceLock<Result<Self, String>> {
        static OPENED: OnceLock<Result<PagedFlash, String>> = OnceLock::new();
        &OPENED
    }

    fn open(folder: &Path, major: i32) -> Result<Self, String> {
        let library = |version: u8| open_operators(&folder.join(format!("vllm_flash_attn/_vllm_fa{version}_C.abi3.so")));
        if major == 9 {
            match library(3).and_then(|()| Operator::find("_vllm_fa3_C::fwd", THREE)) {
                Ok(three) => return Ok(Self::Three(three)),
                Err(reason) => tracing::warn!(%reason, "FlashAttention 3 cannot be used; trying FlashAttention 2"),
            }
        }
        library(2).and_then(|()| Operator::find("_vllm_fa2_C::varlen_fwd", TWO)).map(Self::Two)
    }
}

impl PagedFlash {
    /// Whether it computes a layer of this shape. The tests' stand-in, which runs on the CPU, takes the small heads of tiny models too.
    pub(in crate::cuda) fn takes(&self, shape: &CellShape, has_sinks: bool, device: Device) -> bool {
        let is_three = matches!(self, Self::Three(_));
        let has_kernel = match shape.latent {
            None => shape.head_dim.is_multiple_of(if shape.is_fp8() { 16 } else { 8 }) && shape.head_dim <= 256,
            Some(rank) => [256, 512].contains(&rank) && shape.head_dim == rank + 64,
        };
        let has_features = if is_three { !has_sinks || shape.heads <= SINK_HEADS_MAX } else { shape.latent.is_none() };
        let has_dtype = !shape.is_fp8() || (is_three && shape.latent.is_none() && shape.element == Element::Bf16);
        (has_kernel || !device.is_cuda()) && has_features && shape.block_tokens.is_multiple_of(16) && has_dtype
    }

    /// Whether it also suits a step of single tokens. FlashAttention 2 has no sinks: they are applied afterwards, from sums that it
    /// gives in order only when it does not split contexts.
    pub(in crate::cuda) fn takes_decodes(&self, has_sinks: bool) -> bool {
        !has_sinks || matches!(self, Self::Three(_))
    }

    /// Whether it suits a step of a few tokens for each sequence. FlashAttention 2 would not split their contexts, and would load
    /// the KV once for each query head.
    pub(in crate::cuda) const fn suits_drafts(&self) -> bool {
        matches!(self, Self::Three(_))
    }

    /// `[tokens, heads, value_dim]`.
    pub(in crate::cuda) fn attend(&self, call: &PagedCall<'_>) -> Result<Tensor, ModelError> {
        let PagedRows { starts, contexts, tables, longest: [tokens_max, context_max], window } = call.rows;
        // The operators count the positions to the left and right of a token, in 32 bits.
        let [left, right] = window.filter(|window| *window < *context_max as usize).map_or([-1, -1], |it| [it as i64 - 1, 0]);
        let [queries, keys, values] = call.operands()?;
        let both = [
            ("q", T(&queries)),
            ("k", T(&keys)),
            ("v", T(&values)),
            ("cu_seqlens_q", T(starts)),
            ("seqused_k", T(contexts)),
            ("max_seqlen_q", Int(*tokens_max)),
            ("max_seqlen_k", Int(*context_max)),
            ("softmax_scale", Float(call.scale)),
            ("is_causal", Bool(true)),
            ("window_size_left", Int(left)),
            ("window_size_right", Int(right)),
            ("softcap", Float(call.softcap.unwrap_or(0.0))),
        ];
        match self {
            Self::Three(operator) => {
                let sinks = call.sinks.map(|sinks| sinks.f_to_kind(call.queries.kind())).transpose()?;
                let own = [
                    ("page_table", T(tables)),
                    ("q_v", call.latent_queries.into()),
                    ("s_aux", sinks.as_ref().into()),
                    ("num_splits", Int(splits(call.queries.size()[0], call.queries.size()[1], *context_max))),
                    ("is_rotary_interleaved", Bool(true)),
                    ("sm_margin", Int(0)),
                    ("cp_world_size", Int(1)),
                    ("cp_rank", Int(0)),
                ];
                let [out] = operator.call(&[&both[..], &own].concat())?;
                Ok(out)
            }
            Self::Two(operator) => {
                let own = [
                    ("block_table", T(tables)),
                    // Not read with `seqused_k`.
                    ("cu_seqlens_k", T(starts)),
                    ("p_dropout", Float(0.0)),
                    ("zero_tensors", Bool(false)),
                    ("return_softmax", Bool(false)),
                    ("num_splits", Int(0)),
                ];
                let [mut out, log_sum_exp] = operator.call(&[&both[..], &own].concat())?;
                let Some(sinks) = call.sinks else { return Ok(out) };
                // A sink adds e^sink to the softmax's denominator.
                Ok(out.f_mul_(&log_sum_exp.f_transpose(0, 1)?.f_sub(sinks)?.f_sigmoid()?.f_unsqueeze(2)?)?)
            }
        }
    }
}

impl PagedCall<'_> {
    /// Queries, keys and values of one type. FP8 pages take queries in FP8, without a scale, as vLLM's do by default.
    fn operands(&self) -> Result<[Tensor; 3], ModelError> {
        let ([keys, values], fp8) = (&self.kv, Kind::Float8e4m3fn);
        if keys.kind() != Kind::Uint8 {
            return Ok([self.queries, keys, values].map(Tensor::shallow_clone));
        }
        Ok([self.queries.f_clamp(-FP8_MAX, FP8_MAX)?.f_to_kind(fp8)?, keys.f_view_dtype(fp8)?, values.f_view_dtype(fp8)?])
    }
}

/// The most parts of a context. The kernel chooses how many each row gets, on the device, so a CUDA graph can hold it.
///
/// With 0 it would choose this bound too, but from the longest row alone. The parts of many short rows could then take gigabytes.
fn splits(tokens: i64, heads: i64, context_max: i64) -> i64 {
    let of_few_tokens = if tokens > SPLIT_TOKENS_MAX { 1 } else { (SPLIT_TOKENS_MAX / tokens).max(2) };
    let queries = tokens * heads;
    let of_long_context = ((BUSY_QUERIES + queries - 1) / queries).min(context_max / PART_POSITIONS_MIN);
    of_few_tokens.max(of_long_context).min(SPLITS_MAX)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_long_context_is_split_while_the_step_leaves_multiprocessors_idle() {
        // One of eight ranks of Llama 70B has eight heads.
        assert_eq!([12, 512, 700, 2048, 8192].map(|tokens| splits(tokens, 8, 100_000)), [32, 9, 7, 3, 1]);
        assert_eq!([splits(700, 8, 700), splits(700, 64, 100_000), splits(256, 8, 300)], [1, 1, 2]);
    }
}
