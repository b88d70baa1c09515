//! A mixture of experts in tensors. Routing follows the CPU's, in f32, on the device. The (token, expert) pairs are then sorted by
//! expert, so that each projection is one grouped matmul over stacked weights.
//!
//! With expert parallelism the pairs of other ranks' experts sort last. No matmul computes them, and their rows become zero.

use millrace_checkpoint::{Experts as Shape, Groups, Score};
use millrace_kernels::cuda::{ExpertMatvec, Ops};
use tch::{Kind, Tensor};

use crate::ModelError;
use crate::backend::weights::{Bytes, GatedMlp, Moe, ROUTER_SUM_EPS};
use crate::cuda::Cuda;
use crate::cuda::layer::Gate;
use crate::cuda::weights::Linear;
use crate::tensors::on_device;

/// Groups that `_grouped_mm` takes on a GPU.
const GROUPS_MAX: usize = 1023;
/// `_grouped_mm` and `expert_matvec` need rows of a multiple of this many bytes.
const ROW_ALIGN_BYTES: usize = 16;
/// Mean rows per expert up to which `expert_matvec` is used, which reads the weights once per row. An estimate.
const MATVEC_ROWS_PER_EXPERT_MAX: usize = 2;

/// The routed experts of a layer.
pub(crate) struct Experts {
    /// `0..experts`.
    indices: Tensor,
    gate_up: Stacked,
    gate: Gate,
    down: Stacked,
}

/// One projection of all experts, in the engine's type.
struct Stacked {
    /// `[experts, out, in]`.
    weight: Tensor,
    /// `[experts, out]`.
    bias: Option<Tensor>,
}

/// How rows that are sorted by expert are multiplied.
enum Matmul<'a> {
    /// By `_grouped_mm`, with the end of each expert's rows on the device.
    Grouped(Tensor),
    /// By our kernel for few rows.
    Matvec(&'a Ops),
    /// By one matmul for each expert that has rows, with the ends downloaded. This alone waits for the device.
    Each(Vec<i32>),
}

impl Moe<Cuda> {
    /// `shared(x) + sum over a token's experts of weight * expert(x)`, in f32; `normed`: `[tokens, hidden]` in f32.
    pub(super) fn apply(&self, normed: &Tensor, kind: Kind, ops: Option<&Ops>) -> Result<Tensor, ModelError> {
        let (no_bias, x): (Option<&Tensor>, _) = (None, normed.f_to_kind(kind)?);
        let routed = route(&self.shape, self.score_bias.as_ref(), &normed.f_linear(&self.router, self.router_bias.as_ref())?)?;
        let matmul = |sorted: &Tensor| self.experts.matmul(sorted, self.shape.count, ops);
        let first = (self.experts.count() < self.shape.count as i64).then_some(self.first_expert as i64);
        let sum = match self.weighted_input {
            false => self.experts.mix(&x, (&routed, first), matmul)?,
            // Each pair of a token and an expert becomes a token with that one expert.
            true => {
                let [chosen, weights] = &routed;
                let inputs = normed.f_unsqueeze(1)?.f_mul(&weights.f_unsqueeze(2)?)?.f_flatten(0, 1)?.f_to_kind(kind)?;
                let pairs = [chosen.f_reshape([-1, 1])?, weights.f_reshape([-1, 1])?.f_ones_like()?];
                let outputs = self.experts.mix(&inputs, (&pairs, first), matmul)?;
                outputs.f_reshape([x.size()[0], self.shape.chosen as i64, -1])?.f_sum_dim_intlist(1, false, Kind::Float)?
            }
        };
        match (&self.shared, &self.shared_gate) {
            (Some(shared), Some(gate)) => Ok(sum.f_add(&shared.apply(&x)?.f_mul(&normed.f_linear(gate, no_bias)?.f_sigmoid()?)?)?),
            (Some(shared), None) => Ok(sum.f_add(&shared.apply(&x)?)?),
            (None, _) => Ok(sum),
        }
    }
}

impl Bytes for Experts {
    fn bytes(&self) -> usize {
        self.gate_up.bytes() + self.down.bytes()
    }
}

impl Experts {
    /// Copies the experts in one at a time, so that only one is in memory twice.
    pub(super) fn stack(count: usize, expert: impl Fn(usize) -> Result<GatedMlp<Cuda>, ModelError>) -> Result<Self, ModelError> {
        let first = expert(0)?;
        let experts = Self {
            indices: Tensor::f_arange(count as i64, (Kind::Int64, first.down.weight.device()))?,
            gate_up: Stacked::empty(count, &first.gate_up)?,
            gate: Gate::of(&first),
            down: Stacked::empty(count, &first.down)?,
        };
        for (index, one) in (0..).zip([Ok(first)].into_iter().chain((1..count).map(expert))) {
            let one = one?;
            experts.gate_up.set(index, &one.gate_up)?;
            experts.down.set(index, &one.down)?;
        }
        Ok(experts)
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
        matmul: impl FnOnce(&Tensor) -> Result<Matmul<'a>, ModelError>,
    ) -> Result<Tensor, ModelError> {
        let (per_token, mut chosen) = (chosen.size()[1], chosen.f_reshape([-1])?);
        if let Some(first) = first {
            chosen = chosen.f_sub_scalar(first)?.f_masked_fill(&chosen.f_lt(first)?, self.count())?;
        }
        let (experts, pairs) = chosen.f_sort_stable(true, 0, false)?;
        let rows = x.f_index_select(0, &pairs.f_divide_scalar_mode(per_token, "floor")?)?;
        let matmul = matmul(&experts)?;
        let foreign = first.map(|_| experts.f_ge(self.count())).transpose()?;
        let experts = foreign.as_ref().map_or_else(|| Ok(experts.shallow_clone()), |foreign| experts.f_masked_fill(foreign, -1))?;
        let gated = self.gate.apply(&self.gate_up.apply(&rows, &experts, &matmul)?)?;
        let mut sorted = self.down.apply(&gated, &experts, &matmul)?;
        if let Some(foreign) = foreign {
            sorted = sorted.f_masked_fill(&foreign.f_unsqueeze(1)?, 0)?;
        }
        let by_token = sorted.f_empty_like()?.f_index_copy_(0, &pairs, &sorted)?.f_reshape([x.size()[0], per_token, -1])?;
        Ok(by_token.f_mul(&weights.f_unsqueeze(2)?)?.f_sum_dim_intlist(1, false, Kind::Float)?)
    }

    /// Chooses the matmul for rows with these sorted experts, of the router's `total`.
    fn matmul<'a>(&self, experts: &Tensor, total: usize, ops: Option<&'a Ops>) -> Result<Matmul<'a>, ModelError> {
        let (count, aligned) = (self.indices.numel(), self.gate_up.is_aligned() && self.down.is_aligned());
        let grouped = ops.is_none_or(|ops| has_grouped_kernel(ops.capability(), self.down.weight.kind(), count));
        match ops {
            _ if aligned && grouped => Ok(Matmul::Grouped(self.ends(experts)?)),
            Some(ops) if aligned && experts.numel() <= MATVEC_ROWS_PER_EXPERT_MAX * total => Ok(Matmul::Matvec(ops)),
            _ => Ok(Matmul::Each(Vec::try_from(self.ends(experts)?)?)),
        }
    }

    /// Where the rows of each expert end, in i32. `bincount` would wait for the device.
    fn ends(&self, experts: &Tensor) -> Result<Tensor, ModelError> {
        Ok(self.indices.f_searchsorted(experts, true, true, "right", None::<&Tensor>)?)
    }
}

impl Stacked {
    /// Uninitialised, for `count` projections like `linear`.
    fn empty(count: usize, linear: &Linear) -> Result<Self, ModelError> {
        let stack = |one: &Tensor| Tensor::f_empty([vec![count as i64], one.size()].concat(), (one.kind(), one.device()));
        Ok(Self { weight: stack(&linear.weight)?, bias: linear.bias.as_ref().map(stack).transpose()? })
    }

    fn set(&self, index: i64, linear: &Linear) -> Result<(), ModelError> {
        for (all, one) in [(&self.weight, &linear.weight)].into_iter().chain(self.bias.iter().zip(&linear.bias)) {
            all.f_select(0, index)?.f_copy_(one)?;
        }
        Ok(())
    }

    /// `[rows, in]` to `[rows, out]`; `experts` names the expert of each row and is sorted, but for -1 in the last rows, whose output
    /// has no meaning.
    fn apply(&self, x: &Tensor, experts: &Tensor, matmul: &Matmul<'_>) -> Result<Tensor, ModelError> {
        let out = match matmul {
            Matmul::Grouped(ends) => x.f_internal_grouped_mm(&self.weight.f_transpose(1, 2)?, Some(ends), None, None)?,
            Matmul::Matvec(ops) => self.matvec(x, experts, ops)?,
            Matmul::Each(ends) => self.each(x, ends)?,
        };
        let Some(bias) = &self.bias else { return Ok(out) };
        Ok(out.f_add(&bias.f_index(&[Some(experts)])?)?)
    }

    fn matvec(&self, x: &Tensor, experts: &Tensor, ops: &Ops) -> Result<Tensor, ModelError> {
        let ((_, outputs, inputs), rows) = (self.weight.size3()?, x.size()[0]);
        let out = Tensor::f_empty([rows, outputs], (x.kind(), x.device()))?;
        let shape = [rows, inputs, outputs].map(|side| side as usize);
        ops.expert_matvec(&ExpertMatvec::new(on_device(x), on_device(experts), on_device(&self.weight), on_device(&out), shape))?;
        Ok(out)
    }

    fn each(&self, x: &Tensor, ends: &[i32]) -> Result<Tensor, ModelError> {
        let (mut parts, mut begin) = (Vec::new(), 0);
        for (expert, end) in (0..).zip(ends.iter().copied().map(i64::from)) {
            if end > begin {
                parts.push(x.f_narrow(0, begin, end - begin)?.f_linear(&self.weight.f_select(0, expert)?, None::<&Tensor>)?);
            }
            begin = end;
        }
        if begin < x.size()[0] {
            parts.push(Tensor::f_zeros([x.size()[0] - begin, self.weight.size()[1]], (x.kind(), x.device()))?);
        }
        Ok(Tensor::f_cat(&parts, 0)?)
    }

    fn is_aligned(&self) -> bool {
        (self.weight.size()[2] as usize * self.weight.kind().elt_size_in_bytes()).is_multiple_of(ROW_ALIGN_BYTES)
    }

    fn bytes(&self) -> usize {
        self.weight.bytes() + self.bias.as_ref().map_or(0, Tensor::bytes)
    }
}

/// Whether `_grouped_mm` has a kernel on such a GPU. Otherwise it downloads the ends on every call and loops over all experts.
fn has_grouped_kernel((major, _): (i32, i32), kind: Kind, experts: usize) -> bool {
    matches!(major, 9 | 10) && kind == Kind::BFloat16 && experts <= GROUPS_MAX
}

/// Each token's experts and their weights, `[tokens, chosen]` each, from the router's `[tokens, experts]`.
pub(crate) fn route(shape: &Shape, bias: Option<&Tensor>, logits: &Tensor) -> Result<[Tensor; 2], ModelError> {
    let router = &shape.router;
    let scores = match router.score {
        Score::Sigmoid => logits.f_sigmoid()?,
        Score::Softmax => logits.f_softmax(1, Kind::Float)?,
    };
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
    use tch::Device;

    use super::*;
    use crate::Dtype;
    use crate::backend::weights::FeedForward;
    use crate::cuda::{Loader, mocks};
    use crate::fast_paths::FastPaths;
    use crate::forward::load;

    /// The second layer's experts on each rank.
    fn moes(checkpoint: &Checkpoint, parallel: Parallel) -> Vec<Moe<Cuda>> {
        let loader = Loader { checkpoint: Some(checkpoint), dtype: Dtype::Bf16, device: Device::Cpu, paths: FastPaths::ALL };
        let moe = |rank| match load::model(&loader, &checkpoint.spec().for_rank(rank).unwrap()).unwrap().layers.remove(1).mlp {
            FeedForward::Moe(moe) => *moe,
            FeedForward::Dense(_) => panic!("the model is dense"),
        };
        parallel.ranks().map(moe).collect()
    }

    #[test]
    fn the_three_matmuls_agree_also_over_some_of_the_experts() {
        let ops = mocks::ops();
        for model in ["tiny-gpt-oss", "tiny-qwen3-moe"] {
            let checkpoint = Checkpoint::open(&mocks::tiny(model)).unwrap();
            let [whole, ranks] = [Parallel::SINGLE, Parallel::new(4, 1, true)].map(|parallel| moes(&checkpoint, parallel));
            // One token leaves most experts without rows, and some ranks too.
            for tokens in [1, 5] {
                let x = mocks::noise(&[tokens, checkpoint.config.hidden_size as i64], 1);
                let routed = route(&whole[0].shape, None, &x.to_kind(Kind::Float).matmul(&whole[0].router.tr())).unwrap();
                let sum = |moes: &[Moe<Cuda>], way: &str| {
                    let part = |moe: &Moe<Cuda>| {
                        let matmul = |sorted: &Tensor| match way {
                            "grouped" => Ok(Matmul::Grouped(moe.experts.ends(sorted)?)),
                            "each" => Ok(Matmul::Each(Vec::try_from(moe.experts.ends(sorted)?)?)),
                            _ => Ok(Matmul::Matvec(&ops)),
                        };
                        moe.experts.mix(&x, (&routed, (moes.len() > 1).then_some(moe.first_expert as i64)), matmul).unwrap()
                    };
                    moes.iter().map(part).reduce(|sum, part| sum + part).unwrap()
                };
                let expected = sum(&whole, "grouped");
                for (moes, way) in [(&whole, "each"), (&whole, "matvec"), (&ranks, "grouped"), (&ranks, "each"), (&ranks, "matvec")]
                {
                    assert!(mocks::relative_error(&sum(moes, way), &expected) < 0.01, "{model}, {tokens} tokens, {way}");
                }
            }
        }
    }

    #[test]
    fn rows_that_grouped_mm_refuses_are_multiplied_expert_by_expert() {
        let stacked = Stacked { weight: mocks::noise(&[3, 8, 12], 1), bias: None };
        let (x, experts, ends) = (mocks::noise(&[3, 12], 2), Tensor::from_slice(&[0i64, 2, 2]), [1, 1, 3]);
        assert!(!stacked.is_aligned() && stacked.apply(&x, &experts, &Matmul::Grouped(Tensor::from_slice(&ends))).is_err());
        let want = stacked.weight.index_select(0, &experts).matmul(&x.unsqueeze(2)).squeeze_dim(2);
        assert!(mocks::relative_error(&stacked.apply(&x, &experts, &Matmul::Each(ends.into())).unwrap(), &want) < 0.01);
    }

    #[test]
    fn the_grouped_kernel_needs_hopper_or_data_centre_blackwell_and_bf16() {
        let gpus = [(8, 0), (8, 9), (9, 0), (10, 0), (12, 0)];
        assert_eq!(gpus.map(|gpu| has_grouped_kernel(gpu, Kind::BFloat16, 256)), [false, false, true, true, false]);
        assert!(!has_grouped_kernel((9, 0), Kind::Float, 8) && !has_grouped_kernel((9, 0), Kind::BFloat16, 1024));
    }
}
