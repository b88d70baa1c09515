//! A mixture of experts in tensors. Routing follows the CPU's, in f32, on the device. The (token, expert) pairs are then sorted by
//! expert, so that each projection is one grouped matmul over stacked weights.
//!
//! With expert parallelism the pairs of other ranks' experts sort last. No matmul computes them, and their rows become zero.
//!
//! vLLM's kernels route, sort and mix where they are there. With Marlin's matmuls, the rows are then not even moved.

use millrace_c10d::cublas::Cublas;
use millrace_checkpoint::{Experts as Shape, Groups, Score};
use millrace_kernels::cuda::{Ops, SoftplusRouter, device_capability};
use tch::{Device, Kind, Tensor};

use crate::ModelError;
use crate::backend::exchange::Routed;
use crate::backend::weights::{Bytes, GatedMlp, Moe, ROUTER_SUM_EPS};
use crate::cuda::Cuda;
use crate::cuda::layer::Gate;
use crate::cuda::lora::Lora;
use crate::cuda::vllm::{FusedMoe, Kernels, MarlinMoe};
use crate::cuda::weights::{Matmul, Stacked, Tiles};
use crate::fast_paths::{FastPath, FastPaths};
use crate::tensors::on_device;

/// Groups that `_grouped_mm` takes on a GPU.
const GROUPS_MAX: usize = 1023;
/// Mean rows per expert up to which `expert_matvec` is used, which reads the weights once per row. An estimate.
const MATVEC_ROWS_PER_EXPERT_MAX: usize = 2;
/// The same for quantised weights, which are read once for up to eight rows and would else be dequantised first.
const PACKED_ROWS_PER_EXPERT_MAX: usize = 8;
/// Steps of up to so many tokens never wait for the device, so a CUDA graph can hold them.
const CAPTURED_TOKENS_MAX: i64 = super::padded::ROWS_MAX as i64;

/// The routed experts of a layer.
pub(crate) struct Experts {
    /// `0..experts`.
    indices: Tensor,
    gate_up: Stacked,
    gate: Gate,
    down: Stacked,
    /// By which adapters name the two projections.
    keys: [u64; 2],
    pub(super) fused: Option<&'static FusedMoe>,
    /// `Some` if the weights are repacked for it, with [`Self::indices`] in i32 between runs of -1. See [`Self::map`].
    marlin: Option<(&'static MarlinMoe, Tensor)>,
    grouped: Option<GroupedGemm>,
}

/// The fast path `grouped-gemm`.
#[derive(Clone, Copy)]
pub(super) enum GroupedGemm {
    /// That of `_grouped_mm`.
    Kernel,
    Tiled(Cublas),
}

impl Moe<Cuda> {
    /// `shared(x) + sum over a token's experts of weight * expert(x)`, in f32; `normed`: `[tokens, hidden]` in f32, of the tokens `ids`.
    pub(super) fn apply(
        &self,
        [normed, ids]: [&Tensor; 2],
        kind: Kind,
        ops: Option<&Ops>,
        lora: &Lora,
    ) -> Result<Tensor, ModelError> {
        let (no_bias, x): (Option<&Tensor>, _) = (None, normed.f_to_kind(kind)?);
        let sum = match &self.latent {
            // The projection back is linear, so each rank applies it to its own sum.
            Some([into, back]) => {
                let routed = self.routed([normed, ids], &lora.apply(into, &x)?, ops, lora)?;
                lora.apply(back, &routed.f_to_kind(kind)?)?.f_to_kind(Kind::Float)?
            }
            None => self.routed([normed, ids], &x, ops, lora)?,
        };
        match (&self.shared, &self.shared_gate) {
            (Some(shared), Some((gate, key))) => {
                let weights = lora.added(*key, normed, normed.f_linear(gate, no_bias)?)?.f_sigmoid()?;
                Ok(sum.f_add(&shared.fused(&x, ops, lora)?.f_mul(&weights)?)?)
            }
            (Some(shared), None) => Ok(sum.f_add(&shared.fused(&x, ops, lora)?)?),
            (None, _) => Ok(sum),
        }
    }

    /// Each token's experts and their weights, `[tokens, chosen]` each.
    fn route(&self, normed: &Tensor, ids: &Tensor, ops: Option<&Ops>, lora: &Lora) -> Result<[Tensor; 2], ModelError> {
        let logits = lora.added(self.router_key, normed, normed.f_linear(&self.router, self.router_bias.as_ref())?)?;
        if let Some(ops) = ops.filter(|_| self.shape.sqrt_softplus && self.shape.router.groups.is_none()) {
            return self.route_by_softplus(&logits, ids, ops);
        }
        let (fused, bias) =
            (self.experts.fused.filter(|_| !self.shape.sqrt_softplus && self.token_experts.is_none()), self.score_bias.as_ref());
        match fused.map(|fused| fused.route(&self.shape, &logits, bias)).transpose()?.flatten() {
            Some(routed) => Ok(routed),
            None => route(&self.shape, bias, &self.scores(&logits, ids)?),
        }
    }

    /// [`route`] of [`Self::scores`] in one kernel.
    fn route_by_softplus(&self, logits: &Tensor, ids: &Tensor, ops: &Ops) -> Result<[Tensor; 2], ModelError> {
        let (tokens, router) = (logits.size()[0], &self.shape.router);
        let sides = [tokens, self.shape.chosen as i64];
        // Zeros are valid expert indices. A router that writes nothing then fails the startup check without an illegal address.
        let taken = Tensor::f_zeros(sides, (Kind::Int64, logits.device()))?;
        let weights = Tensor::f_empty(sides, (Kind::Float, logits.device()))?;
        let ids = ids.f_to_kind(Kind::Int64)?.f_contiguous()?;
        ops.route_softplus(&SoftplusRouter {
            logits: on_device(logits),
            tokens: tokens as usize,
            experts: self.shape.count,
            chosen: self.shape.chosen,
            bias: self.score_bias.as_ref().map(on_device),
            table: self.token_experts.as_ref().map(|table| (on_device(table), on_device(&ids))),
            sum_eps: router.normalised.then_some(ROUTER_SUM_EPS),
            scale: router.scale as f32,
            taken: on_device(&taken),
            weights: on_device(&weights),
        })?;
        Ok([taken, weights])
    }

    /// `[tokens, experts]`. With a table of experts, each counts as often as a token's id lists it, so that others get no weight.
    fn scores(&self, logits: &Tensor, ids: &Tensor) -> Result<Tensor, ModelError> {
        let all = if self.shape.sqrt_softplus { logits.f_softplus()?.f_sqrt_()? } else { scores(self.shape.router.score, logits)? };
        let Some(table) = &self.token_experts else { return Ok(all) };
        let experts = Tensor::f_arange(self.shape.count as i64, (Kind::Float, all.device()))?;
        let listed = table.f_index_select(0, ids)?.f_unsqueeze(2)?.f_eq_tensor(&experts)?;
        Ok(all.f_mul(&listed.f_sum_dim_intlist(1, false, Kind::Float)?)?)
    }

    /// The weighted sum for `x` of this rank's routed experts and of those that it exchanges tokens with, in f32. The router reads
    /// `normed`, which is in f32.
    pub(super) fn routed(
        &self,
        [normed, ids]: [&Tensor; 2],
        x: &Tensor,
        ops: Option<&Ops>,
        lora: &Lora,
    ) -> Result<Tensor, ModelError> {
        let mut routed = self.route(normed, ids, ops, lora)?;
        if let Some(scales) = &self.expert_scales {
            routed[1] = routed[1].f_mul(&scales.f_index_select(0, &routed[0].f_reshape([-1])?)?.f_view_as(&routed[1])?)?;
        }
        let Some(exchange) = &self.exchange else { return self.own_experts([normed, x], routed, ops, lora) };
        let [experts, weights] = routed;
        exchange.run(&Routed { x: x.shallow_clone(), experts, weights }, |all| self.gathered(all, ops, lora))
    }

    /// See [`crate::backend::Backend::serve_experts`]. `hidden_size` and `options` are those of the model's activations.
    pub(super) fn serve(
        &self,
        hidden_size: usize,
        options: (Kind, Device),
        ops: Option<&Ops>,
        lora: &Lora,
    ) -> Result<(), ModelError> {
        let width = self.latent.as_ref().map_or(hidden_size, |[_, back]| back.inputs);
        let none = Routed::none(width, self.shape.chosen, options)?;
        self.exchange.iter().try_for_each(|exchange| exchange.run(&none, |all| self.gathered(all, ops, lora)).map(drop))
    }

    /// Most tokens that its experts compute at once without waiting for the device.
    pub(super) fn captured_tokens_max(&self) -> usize {
        let has_kernel = matches!(self.experts.grouped(self.shape.count), Some(GroupedGemm::Kernel));
        if self.experts.marlin.is_some() || has_kernel { usize::MAX } else { CAPTURED_TOKENS_MAX as usize }
    }

    fn gathered(&self, Routed { x, experts, weights }: &Routed, ops: Option<&Ops>, lora: &Lora) -> Result<Tensor, ModelError> {
        self.own_experts([x, x], [experts.shallow_clone(), weights.shallow_clone()], ops, lora)
    }

    /// The weighted sum of this rank's experts. `normed` is `x`, perhaps in a wider type.
    fn own_experts(
        &self,
        [normed, x]: [&Tensor; 2],
        routed: [Tensor; 2],
        ops: Option<&Ops>,
        lora: &Lora,
    ) -> Result<Tensor, ModelError> {
        let matmul = |sorted: &Tensor| self.experts.matmul(sorted, (x.size()[0], self.shape.count), ops);
        let first = (self.experts.count() < self.shape.count as i64).then_some(self.first_expert as i64);
        let mix = |x: &Tensor, routed: &[Tensor; 2]| {
            let in_place = self.experts.mix_in_place(x, (routed, first), self.shape.count as i64, (ops, lora))?;
            in_place.map_or_else(|| self.experts.mix(x, (routed, first), (ops, lora), matmul), Ok)
        };
        Ok(match self.shape.weighted_input {
            false => mix(x, &routed)?,
            // Each pair of a token and an expert becomes a token with that one expert.
            true => {
                let [chosen, weights] = &routed;
                let inputs = normed.f_unsqueeze(1)?.f_mul(&weights.f_unsqueeze(2)?)?.f_flatten(0, 1)?.f_to_kind(x.kind())?;
                let pairs = [chosen.f_reshape([-1, 1])?, weights.f_reshape([-1, 1])?.f_ones_like()?];
                let outputs = mix(&inputs, &pairs)?;
                outputs.f_reshape([x.size()[0], self.shape.chosen as i64, -1])?.f_sum_dim_intlist(1, false, Kind::Float)?
            }
        })
    }
}

impl Bytes for Experts {
    fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }
}

impl Experts {
    /// Copies the experts in one at a time, so that only one is in memory twice.
    pub(super) fn stack(
        (count, kind, device): (usize, Kind, Device),
        paths: FastPaths,
        expert: impl Fn(usize) -> Result<GatedMlp<Cuda>, ModelError>,
    ) -> Result<Self, ModelError> {
        let first = expert(0)?;
        let mut experts = Self {
            indices: Tensor::f_arange(count as i64, (Kind::Int64, device))?,
            gate_up: Stacked::empty(count, &first.gate_up)?,
            gate: Gate::of(&first),
            down: Stacked::empty(count, &first.down)?,
            keys: [first.gate_up.key, first.down.key],
            fused: FusedMoe::on(device, kind, paths).filter(|_| count as i64 <= FusedMoe::EXPERTS_MAX),
            marlin: None,
            grouped: GroupedGemm::on((count, kind, device), paths)?,
        };
        for (index, one) in (0..).zip([Ok(first)].into_iter().chain((1..count).map(expert))) {
            let one = one?;
            experts.gate_up.set((index, count as i64), &one.gate_up)?;
            experts.down.set((index, count as i64), &one.down)?;
        }
        let suits = experts.gate_up.suits_marlin() && experts.down.suits_marlin() && count as i64 <= FusedMoe::EXPERTS_MAX;
        if let Some(marlin) = MarlinMoe::on(device, kind, paths).filter(|_| suits) {
            experts.gate_up.repack()?;
            experts.down.repack()?;
            let from_one = Tensor::f_arange_start(1, count as i64 + 1, (Kind::Int, device))?;
            experts.marlin = Some((marlin, from_one.f_constant_pad_nd([FusedMoe::EXPERTS_MAX; 2])?.f_sub_scalar(1)?));
        }
        Ok(experts)
    }

    /// What multiplies them, for the log and reports.
    pub(super) fn matmul_name(&self) -> &'static str {
        if self.marlin.is_some() {
            return super::weights::MARLIN_EXPERTS;
        }
        if self.gate_up.is_packed() || self.down.is_packed() { "packed experts" } else { super::weights::UNQUANTIZED }
    }

    /// What multiplies their large steps at once, with a router of `total` experts. Tiles would also compute the pairs of other ranks.
    pub(super) fn grouped(&self, total: usize) -> Option<GroupedGemm> {
        let suits = |gemm: &GroupedGemm| matches!(gemm, GroupedGemm::Kernel) || total == self.indices.numel();
        self.grouped.filter(|gemm| self.marlin.is_none() && self.gate_up.is_aligned() && self.down.is_aligned() && suits(gemm))
    }

    /// For `total` experts of which these are those from `first` on: the index of each among these, or -1.
    fn map(padded: &Tensor, first: i64, total: i64) -> Result<Tensor, ModelError> {
        Ok(padded.f_narrow(0, FusedMoe::EXPERTS_MAX - first, total)?)
    }

    /// As [`Self::mix`], for a router of `total` experts, by vLLM's kernels alone. `None` without them, or with adapters.
    fn mix_in_place(
        &self,
        x: &Tensor,
        ([chosen, weights], first): (&[Tensor; 2], Option<i64>),
        total: i64,
        (ops, lora): (Option<&Ops>, &Lora),
    ) -> Result<Option<Tensor>, ModelError> {
        let fits = total <= FusedMoe::EXPERTS_MAX && !lora.adapts(self.keys);
        let Some((fused, (marlin, padded))) = self.fused.zip(self.marlin.as_ref()).filter(|_| fits) else { return Ok(None) };
        let map = first.map(|first| Self::map(padded, first, total)).transpose()?;
        let chosen = chosen.f_to_kind(Kind::Int)?.f_contiguous()?;
        let blocks = marlin.blocks(&chosen, total, map.as_ref())?;
        let gated = self.gate.fused(&self.gate_up.by_marlin((marlin, &blocks), (x, chosen.size()[1]), None)?, ops)?;
        let outputs = self.down.by_marlin((marlin, &blocks), (&gated, 1), Some(&weights.f_contiguous()?))?;
        Ok(Some(fused.sum(&outputs, &chosen, map.as_ref())?.f_to_kind(Kind::Float)?))
    }

    fn count(&self) -> i64 {
        self.indices.numel() as i64
    }

    /// The weighted sum of each token's experts. It uses no atomic additions, so it is the same on every run.
    /// If these are only some of the router's experts, `first` is its index of the first.
    fn mix<'a>(
        &self,
        x: &Tensor,
        ([chosen, weights], first): (&[Tensor; 2], Option<i64>),
        (ops, lora): (Option<&Ops>, &Lora),
        matmul: impl FnOnce(&Tensor) -> Result<Matmul<'a>, ModelError>,
    ) -> Result<Tensor, ModelError> {
        let (per_token, mut chosen) = (chosen.size()[1], chosen.f_reshape([-1])?);
        if let Some(first) = first {
            chosen = chosen.f_sub_scalar(first)?.f_masked_fill(&chosen.f_lt(first)?, self.count())?.f_clamp_max_(self.count())?;
        }
        let (experts, pairs) = match self.fused {
            Some(fused) => fused.sort(&chosen.f_view([-1, per_token])?, self.count() + 1)?,
            None => chosen.f_sort_stable(true, 0, false)?,
        };
        let rows = x.f_index_select(0, &pairs.f_divide_scalar_mode(per_token, "floor")?)?;
        let (matmul, adapters) = (matmul(&experts)?, lora.routed(self.keys, [&experts, &pairs])?);
        let foreign = first.map(|_| experts.f_ge(self.count())).transpose()?;
        let experts = foreign.as_ref().map_or_else(|| Ok(experts.shallow_clone()), |foreign| experts.f_masked_fill(foreign, -1))?;
        let project = |weights: &Stacked, key: u64, x: &Tensor| {
            let out = weights.apply(x, &experts, &matmul)?;
            adapters.iter().try_for_each(|adapters| adapters.add(key, x, &out)).map(|()| out)
        };
        let gated = self.gate.fused(&project(&self.gate_up, self.keys[0], &rows)?, ops)?;
        let mut sorted = project(&self.down, self.keys[1], &gated)?;
        if let Some(foreign) = foreign {
            sorted = sorted.f_masked_fill(&foreign.f_unsqueeze(1)?, 0)?;
        }
        if let Some(sum) = self.fused.map(|fused| fused.mix(&sorted, &pairs, weights)).transpose()?.flatten() {
            return Ok(sum.f_to_kind(Kind::Float)?);
        }
        let by_token = sorted.f_empty_like()?.f_index_copy_(0, &pairs, &sorted)?.f_reshape([x.size()[0], per_token, -1])?;
        Ok(by_token.f_mul(&weights.f_unsqueeze(2)?)?.f_sum_dim_intlist(1, false, Kind::Float)?)
    }

    /// Chooses the matmul for rows with these sorted experts, which come of so many `tokens` and the router's `total`.
    fn matmul<'a>(&self, experts: &Tensor, (tokens, total): (i64, usize), ops: Option<&'a Ops>) -> Result<Matmul<'a>, ModelError> {
        if let Some((marlin, padded)) = &self.marlin {
            let map = Self::map(padded, 0, self.count() + 1)?;
            return Ok(Matmul::Marlin(marlin, marlin.blocks(&experts.f_unsqueeze(1)?, self.count() + 1, Some(&map))?));
        }
        let (count, aligned) = (self.indices.numel(), self.gate_up.is_aligned() && self.down.is_aligned());
        let packed = self.gate_up.is_packed() || self.down.is_packed();
        let few = total * if packed { PACKED_ROWS_PER_EXPERT_MAX } else { MATVEC_ROWS_PER_EXPERT_MAX };
        match (ops, self.grouped(total)) {
            (None, _) if aligned => Ok(Matmul::Grouped(self.ends(experts)?)),
            (_, Some(GroupedGemm::Kernel)) if !packed || experts.numel() > few => Ok(Matmul::Grouped(self.ends(experts)?)),
            (Some(ops), _) if aligned && experts.numel() <= few => Ok(Matmul::Matvec(ops)),
            // A token takes an expert at most once.
            _ if tokens <= CAPTURED_TOKENS_MAX => Matmul::padded(&self.ends(experts)?, experts.numel() as i64, tokens),
            (_, Some(GroupedGemm::Tiled(cublas))) => {
                Tiles::new(cublas, [experts, &self.ends(experts)?], Tiles::size(experts.numel(), count)).map(Matmul::Tiled)
            }
            _ => Ok(Matmul::Each(Vec::try_from(self.ends(experts)?)?)),
        }
    }

    /// Where the rows of each expert end, in i32. `bincount` would wait for the device.
    fn ends(&self, experts: &Tensor) -> Result<Tensor, ModelError> {
        Ok(self.indices.f_searchsorted(experts, true, true, "right", None::<&Tensor>)?)
    }
}

impl GroupedGemm {
    fn on((count, kind, device): (usize, Kind, Device), paths: FastPaths) -> Result<Option<Self>, ModelError> {
        let Some(ordinal) = paths.driver_of(device).filter(|_| paths.has(FastPath::GroupedGemm)) else { return Ok(None) };
        let has_kernel = has_grouped_kernel(device_capability(ordinal)?, kind, count);
        Ok(if has_kernel { Some(Self::Kernel) } else { Cublas::find().map(Self::Tiled) })
    }
}

/// Whether `_grouped_mm` has a kernel on such a GPU. Otherwise it downloads the ends on every call and loops over all experts.
fn has_grouped_kernel((major, _): (i32, i32), kind: Kind, experts: usize) -> bool {
    matches!(major, 9 | 10) && kind == Kind::BFloat16 && experts <= GROUPS_MAX
}

pub(crate) fn scores(score: Score, logits: &Tensor) -> Result<Tensor, ModelError> {
    Ok(match score {
        Score::Sigmoid => logits.f_sigmoid()?,
        Score::Softmax => logits.f_softmax(1, Kind::Float)?,
    })
}

/// Each token's experts and their weights, `[tokens, chosen]` each, from the scores `[tokens, experts]`.
pub(crate) fn route(shape: &Shape, bias: Option<&Tensor>, scores: &Tensor) -> Result<[Tensor; 2], ModelError> {
    let router = &shape.router;
    let mut wanted = bias.map_or_else(|| Ok(scores.shallow_clone()), |bias| scores.f_add(bias))?;
    if let Some(groups) = router.groups {
        wanted = mask_other_groups(groups, &wanted)?;
    }
    let chosen = ranked(&wanted)?.f_narrow(1, 0, shape.chosen as i64)?;
    let mut weights = scores.f_gather(1, &chosen, false)?;
    if router.normalised {
        weights = weights.f_div(&weights.f_sum_dim_intlist(1, true, Kind::Float)?.f_add_scalar(f64::from(ROUTER_SUM_EPS))?)?;
    }
    Ok([chosen, if router.scale == 1.0 { weights } else { weights.f_mul_scalar(router.scale)? }])
}

/// Sets the scores outside each token's best groups to minus infinity.
fn mask_other_groups(groups: Groups, wanted: &Tensor) -> Result<Tensor, ModelError> {
    let grouped = wanted.f_reshape([wanted.size()[0], groups.count as i64, -1])?;
    let scores = grouped.f_topk(groups.best as i64, 2, true, true)?.0.f_sum_dim_intlist(2, false, Kind::Float)?;
    let others = ranked(&scores)?.f_slice(1, groups.chosen as i64, None, 1)?;
    let members = others.f_unsqueeze(2)?.f_expand([-1, -1, grouped.size()[2]], false)?;
    Ok(grouped.f_scatter_value(1, &members, f64::NEG_INFINITY)?.f_flatten(1, 2)?)
}

/// Indices by falling score. Ties go to the lower index, which `topk` does not promise.
fn ranked(scores: &Tensor) -> Result<Tensor, ModelError> {
    Ok(scores.f_argsort_stable(true, 1, true)?)
}

#[cfg(test)]
mod tests {
    use millrace_checkpoint::Checkpoint;
    use millrace_checkpoint::spec::Parallel;

    use super::*;
    use crate::backend::weights::FeedForward;
    use crate::cuda::{Loader, mocks};
    use crate::forward::load;
    use millrace_types::layout::Dtype;

    /// The last layer's experts on each rank.
    fn moes(checkpoint: &Checkpoint, parallel: Parallel) -> Vec<Moe<Cuda>> {
        let loader =
            Loader { checkpoint: Some(checkpoint), dtype: Dtype::Bf16, device: Device::Cpu, paths: FastPaths::ALL_ON_MOCK_DRIVER };
        let moe = |rank| match load::model(&loader, &checkpoint.spec().for_rank(rank).unwrap()).unwrap().layers.pop().unwrap().mlp {
            FeedForward::Moe(moe) => *moe,
            _ => panic!("the model is dense"),
        };
        parallel.ranks().map(moe).collect()
    }

    #[test]
    fn the_grouped_kernel_needs_hopper_or_data_centre_blackwell_and_bf16() {
        let gpus = [(8, 0), (8, 9), (9, 0), (10, 0), (12, 0)];
        assert_eq!(gpus.map(|gpu| has_grouped_kernel(gpu, Kind::BFloat16, 256)), [false, false, true, true, false]);
        assert!(!has_grouped_kernel((9, 0), Kind::Float, 8) && !has_grouped_kernel((9, 0), Kind::BFloat16, 1024));
    }

    mod slow {
        use super::*;

        #[test]
        fn the_matmuls_agree_also_over_some_of_the_experts() {
            let (ops, lora) = (mocks::ops(), Lora::new(Kind::BFloat16, Device::Cpu));
            for model in ["tiny-gpt-oss", "tiny-qwen3-moe", "quantized/mxfp4-gpt-oss", "quantized/fp8-block-stacked"] {
                let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
                let ranks = if model.starts_with("quantized") { 2 } else { 4 };
                let [whole, ranks] = [Parallel::SINGLE, Parallel::new(ranks, 1, true)].map(|parallel| moes(&checkpoint, parallel));
                // One token leaves most experts without rows, and some ranks too.
                for tokens in [1, 5] {
                    let x = mocks::noise(&[tokens, checkpoint.config.hidden_size as i64], 1);
                    let routed =
                        route(&whole[0].shape, None, &x.to_kind(Kind::Float).matmul(&whole[0].router.tr()).softmax(1, Kind::Float))
                            .unwrap();
                    let sum = |moes: &[Moe<Cuda>], way: &str| {
                        let part = |moe: &Moe<Cuda>| {
                            let matmul = |sorted: &Tensor| match way {
                                "grouped" => Ok(Matmul::Grouped(moe.experts.ends(sorted)?)),
                                "each" => Ok(Matmul::Each(Vec::try_from(moe.experts.ends(sorted)?)?)),
                                "padded" => Matmul::padded(&moe.experts.ends(sorted)?, sorted.numel() as i64, tokens),
                                "tiled" => {
                                    Tiles::new(Cublas::find().unwrap(), [sorted, &moe.experts.ends(sorted)?], 2).map(Matmul::Tiled)
                                }
                                _ => Ok(Matmul::Matvec(&ops)),
                            };
                            moe.experts
                                .mix(
                                    &x,
                                    (&routed, (moes.len() > 1).then_some(moe.first_expert as i64)),
                                    (Some(&ops), &lora),
                                    matmul,
                                )
                                .unwrap()
                        };
                        moes.iter().map(part).reduce(|sum, part| sum + part).unwrap()
                    };
                    let expected = sum(&whole, "each");
                    let ways = ["matvec", "padded", "each", "grouped", "tiled"].into_iter();
                    for (moes, way) in ways.flat_map(|way| [(&whole, way), (&ranks, way)]) {
                        assert!(mocks::relative_error(&sum(moes, way), &expected) < 0.01, "{model}, {tokens} tokens, {way}");
                    }
                }
            }
        }
    }
}
