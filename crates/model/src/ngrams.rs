//! Qwen4's n-gram embeddings, for both backends. Source: transformers' `modeling_qwen4_moe.py`.
//!
//! What they need of earlier tokens is a recurrent state, so it is transferred, stored and found again as any other.

mod rows;
mod shared;
mod table;

use std::ops::Range;

use millrace_checkpoint::spec;
use tch::{Kind, Tensor};

pub(crate) use self::shared::rank_environment;
pub(crate) use self::table::NgramTable;
use crate::ModelError;
use crate::backend::weights::Bytes;
use crate::backend::{Backend, CacheId, History, Loader, TensorOps};
use crate::gated_streams::StreamNorm;

/// A gate's logit is the signed root of a score, whose size counts as at least this.
const SCORE_MIN: f64 = 1e-6;

/// See [`spec::NgramInput`].
pub(crate) struct NgramInput<B: Backend> {
    table: NgramTable,
    eos: i64,
    projection: B::Linear,
    key_norm: StreamNorm,
    query_norm: StreamNorm,
    conv_norm: StreamNorm,
    /// `[the rank's channels, taps]`.
    conv: Tensor,
    channels: Share,
    /// Each token's id plus one, so that the zeros before a sequence are no token.
    ids: History,
    conv_inputs: History,
}

/// What a rank has of the last side of a tensor.
struct Share {
    own: Range<i64>,
    all: i64,
}

impl<B: Backend> NgramInput<B> {
    /// Its state is `cache`.
    pub(crate) fn load(
        loader: &impl Loader<B>,
        spec: &spec::NgramInput,
        streams: usize,
        cache: CacheId,
    ) -> Result<Self, ModelError> {
        let (past, ngram_size, taps) = (spec.past(), spec.hash.multipliers.len(), spec.conv.shape[2]);
        let conv_delays = (1..taps).map(|tap| tap * ngram_size).collect();
        Ok(Self {
            table: loader.ngram_table(spec)?,
            eos: spec.eos.into(),
            projection: loader.linear(&spec.projection)?,
            key_norm: StreamNorm::load(loader, &spec.key_norm, streams)?,
            query_norm: StreamNorm::load(loader, &spec.query_norm, streams)?,
            conv_norm: StreamNorm::load(loader, &spec.conv_norm, streams)?,
            conv: loader.f32_tensor(&spec.conv)?.f_squeeze_dim(1)?,
            channels: Share::of(&spec.conv, spec.conv_norm.weight.elements()),
            ids: History { cache, first: 0, width: spec.id_copies, past, delays: (1..ngram_size).collect() },
            conv_inputs: History { cache, first: past * spec.id_copies, width: spec.conv.shape[0], past, delays: conv_delays },
        })
    }

    pub(crate) fn projection(&self) -> &B::Linear {
        &self.projection
    }

    pub(crate) fn histories(&self) -> [&History; 2] {
        [&self.ids, &self.conv_inputs]
    }
}

impl<B: TensorOps> NgramInput<B> {
    /// Adds to the streams in `hidden`, and advances its state.
    pub(crate) fn add(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<(), ModelError> {
        let embeddings = self.table.look_up(&self.ngrams(backend, pass)?)?;
        let streams = backend.states(pass)?;
        let gated = self.gated(&backend.matmul(&self.projection, &embeddings)?, &streams)?;
        let convolved = self.convolved(backend, pass, &gated)?;
        backend.set_states(pass, streams.f_add(&gated)?.f_add_(&convolved)?)
    }

    /// The id of each token, then those of the tokens one, two and more places before it: `[tokens]` each.
    fn ngrams(&self, backend: &mut B, pass: &mut B::Pass<'_>) -> Result<Vec<Tensor>, ModelError> {
        let ids = backend.token_ids(pass)?;
        let copies = self.ids.width as i64;
        let stored = ids.f_add_scalar(1)?.f_to_kind(Kind::Float)?.f_unsqueeze(1)?.f_expand([-1, copies], false)?;
        let mut has_ended = ids.f_zeros_like()?.f_to_kind(Kind::Bool)?;
        let mut all = vec![ids];
        for earlier in backend.earlier(pass, &self.ids, &stored)? {
            let ids = earlier.f_select(1, 0)?.f_to_kind(Kind::Int64)?.f_sub_scalar(1)?;
            has_ended = has_ended.f_logical_or(&ids.f_lt(0)?)?.f_logical_or(&ids.f_eq(self.eos)?)?;
            all.push(ids.f_masked_fill(&has_ended, self.eos)?);
        }
        Ok(all)
    }

    /// The value times the gate of each stream, `[tokens, streams * hidden]`.
    fn gated(&self, projected: &Tensor, streams: &Tensor) -> Result<Tensor, ModelError> {
        let keys = self.key_norm.apply(&projected.f_narrow(1, 0, self.channels.all)?)?;
        let value = projected.f_slice(1, self.channels.all, None, 1)?.f_unsqueeze(1)?;
        let products = self.query_norm.apply(streams)?.f_mul_(&keys)?;
        let scores = products.f_sum_dim_intlist(2, true, Kind::Float)?.f_div_scalar_((keys.size()[2] as f64).sqrt())?;
        let logits = scores.f_abs()?.f_clamp_min(SCORE_MIN)?.f_sqrt()?.f_mul(&scores.f_sign()?)?;
        Ok(logits.f_sigmoid()?.f_mul(&value)?.f_flatten(1, 2)?)
    }

    /// The dilated convolution of the norm of `gated`, and its SiLU.
    fn convolved(&self, backend: &mut B, pass: &mut B::Pass<'_>, gated: &Tensor) -> Result<Tensor, ModelError> {
        let Range { start, end } = self.channels.own;
        let inputs = self.conv_norm.apply(gated)?.f_flatten(1, 2)?.f_slice(1, start, end, 1)?;
        let mut sums = inputs.f_mul(&self.conv.f_select(1, -1)?)?;
        for (back, earlier) in (2..).zip(backend.earlier(pass, &self.conv_inputs, &inputs)?) {
            let _ = sums.f_addcmul_(&earlier, &self.conv.f_select(1, -back)?)?;
        }
        self.channels.joined(backend, &sums.f_silu_()?)
    }
}

impl<B: Backend> Bytes for NgramInput<B> {
    /// A token reads next to nothing of the table.
    fn bytes(&self) -> usize {
        self.projection.bytes()
    }
}

impl Share {
    /// Of a weight whose divided side has `all` elements.
    fn of(weight: &spec::Weight, all: usize) -> Self {
        let own = weight.cut.as_ref().map_or(0..all, |cut| cut.ranges[0].clone());
        Self { own: own.start as i64..own.end as i64, all: all as i64 }
    }

    /// The parts of all ranks, side by side.
    fn joined<B: TensorOps>(&self, backend: &B, own: &Tensor) -> Result<Tensor, ModelError> {
        backend.sum_over_ranks(own.f_constant_pad_nd([self.own.start, self.all - self.own.end])?)
    }
}
