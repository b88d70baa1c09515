//! A mixture of experts: which experts compute a token, with which weights, and the sum of what they say.
//!
//! Sources: DeepSeek-V2 (arXiv 2405.04434, section 2.2), DeepSeek-V3 (arXiv 2412.19437, section 2.1.2); transformers
//! `modeling_deepseek_v2.py`, `modeling_deepseek_v3.py`. Scores are computed in f32 whatever the engine's type, and a token's experts are summed in
//! the order of their numbers, so its neighbours change nothing.

mod grouped;

use millrace_checkpoint::{Experts as Shape, Groups, Router, Score};
use millrace_simd::product::Into;
use millrace_simd::team::Team;
use millrace_simd::{Norm, elementwise};
use tch::{Device, Kind, Tensor};

use self::grouped::Pairs;
use crate::backend::Row;
use crate::backend::exchange::{Exchange, Routed};
use crate::backend::weights::{BranchNorms, Bytes, GatedMlp, Moe, ROUTER_SUM_EPS};
use crate::cpu::feed::Exit;
use crate::cpu::linear::Linear;
use crate::cpu::matmul::{Between, Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};
use crate::{ModelError, tensors};

/// For each of the router's experts its tokens, with their weights.
type Chosen = [Vec<(usize, f32)>];

impl Bytes for Vec<GatedMlp<Cpu>> {
    fn bytes(&self) -> usize {
        self.iter().map(GatedMlp::bytes).sum()
    }
}

impl Moe<Cpu> {
    /// `hidden += shared(norm(hidden)) + sum over a token's experts of weight * expert(norm(hidden))`. That whole sum goes through `exit`.
    pub(crate) fn add(
        &self,
        (hidden, rows): (&mut [f32], &[Row]),
        (norm, exit): (Norm<'_>, Exit<'_>),
        multiplier: &mut Multiplier,
        between: &mut Between,
    ) -> Result<(), ModelError> {
        let chosen = self.route((hidden, rows), self.branch_norms.as_ref().map_or(norm, |norms| norms.router.get()), multiplier);
        if let Some(norms) = &self.branch_norms {
            return self.add_branches((hidden, &chosen), (norm, norms, exit), multiplier, between);
        }
        if let Some(projections) = &self.latent {
            return self.add_latent((hidden, &chosen), (norm, projections, exit), multiplier, between);
        }
        let ([gated, own, sum], width) = (between, self.router.columns());
        let sum = sized(sum, hidden.len());
        self.mix(&chosen, (hidden, Some(norm)), multiplier, ([gated, own], sum))?;
        match &self.shared {
            Some(shared) if self.shared_gate.is_none() && exit.is_direct() => shared.add(hidden, norm, multiplier, gated)?,
            Some(shared) => self.add_weighted(shared, (hidden, norm), multiplier, ([gated, own], sum))?,
            None => {}
        }
        exit.add(hidden, (sum, width), multiplier)
    }

    /// `sum += weight * shared(norm(hidden))`, for a shared expert that has a gate, or whose output cannot go straight to `hidden`.
    fn add_weighted(
        &self,
        shared: &GatedMlp<Cpu>,
        (hidden, norm): (&[f32], Norm<'_>),
        multiplier: &mut Multiplier,
        ([gated, own], sum): ([&mut Vec<f32>; 2], &mut [f32]),
    ) -> Result<(), ModelError> {
        let logits = self.shared_gate.as_ref().map(|(gate, key)| multiplier.route(hidden, norm, (gate, *key)));
        let weights = logits.map(|logits| scores(Score::Sigmoid, &logits));
        let own = sized(own, hidden.len());
        let gated = shared.gate(hidden, Some(norm), multiplier, gated)?;
        multiplier.multiply(gated, None, &shared.down, Into::Set(own))?;

        let width = self.router.columns();
        multiplier.products.team().chunks(sum, width, ALONE_MAX / width, |token, sum| {
            let weight = weights.as_ref().map_or(1.0, |weights| weights[token]);
            sum.iter_mut().zip(&own[token * width..]).for_each(|(sum, x)| *sum += weight * x);
        });
        Ok(())
    }

    /// As [`Self::add`], where each branch is summed over the ranks and normalised before the two join.
    fn add_branches(
        &self,
        (hidden, chosen): (&mut [f32], &Chosen),
        (norm, norms, exit): (Norm<'_>, &BranchNorms<Cpu>, Exit<'_>),
        multiplier: &mut Multiplier,
        [gated, own, both]: &mut Between,
    ) -> Result<(), ModelError> {
        let (shared, width) = (self.shared.as_ref().expect("one branch is the shared expert"), self.router.columns());
        let both = sized(both, 2 * hidden.len());
        let (routed, dense) = both.split_at_mut(hidden.len());
        self.mix(chosen, (hidden, Some(norms.routed_input.get())), multiplier, ([gated, own], routed))?;
        let gated = shared.gate(hidden, Some(norm), multiplier, gated)?;
        multiplier.multiply(gated, None, &shared.down, Into::Set(dense))?;
        exit.group.map_or(Ok(()), |group| group.all_reduce_f32(both))?;
        let (routed, dense) = both.split_at_mut(hidden.len());
        elementwise::norm(multiplier.products.isa(), norms.shared_output.get(), dense);
        Exit { group: None, norm: Some(norms.routed_output.get()) }.add(dense, (routed, width), multiplier)?;
        Exit { group: None, ..exit }.add(hidden, (dense, width), multiplier)
    }

    /// As [`Self::add`], with the routed experts in a latent. The projection back is linear, so each rank applies it to its own sum.
    fn add_latent(
        &self,
        (hidden, chosen): (&mut [f32], &Chosen),
        (norm, [into, back], exit): (Norm<'_>, &[Linear; 2], Exit<'_>),
        multiplier: &mut Multiplier,
        [gated, own, all]: &mut Between,
    ) -> Result<(), ModelError> {
        let width = self.router.columns();
        let latent_len = hidden.len() / width * into.matrix.rows();
        let (sum, latents) = sized(all, hidden.len() + 2 * latent_len).split_at_mut(hidden.len());
        let (latent, routed) = latents.split_at_mut(latent_len);
        multiplier.multiply(hidden, Some(norm), into, Into::Set(latent))?;
        self.mix(chosen, (latent, None), multiplier, ([gated, own], routed))?;
        multiplier.multiply(routed, None, back, Into::Set(sum))?;
        if let Some(shared) = &self.shared {
            let gated = shared.gate(hidden, Some(norm), multiplier, gated)?;
            multiplier.multiply(gated, None, &shared.down, Into::Add(sum))?;
        }
        exit.add(hidden, (sum, width), multiplier)
    }

    fn route(&self, (hidden, rows): (&[f32], &[Row]), norm: Norm<'_>, multiplier: &mut Multiplier) -> Vec<Vec<(usize, f32)>> {
        let mut logits = multiplier.route(hidden, norm, (&self.router, self.router_key));
        if let Some(bias) = &self.router_bias {
            logits.chunks_exact_mut(bias.len()).for_each(|logits| elementwise::add(logits, bias));
        }
        let ids: Vec<usize> = rows.iter().flat_map(|row| row.tokens).map(|id| *id as usize).collect();
        let Self { shape, token_experts, .. } = self;
        let of_token = |token: usize| {
            let logits = &logits[token * shape.count..][..shape.count];
            let all = if shape.sqrt_softplus {
                logits.iter().map(root_of_softplus).collect()
            } else {
                scores(shape.router.score, logits)
            };
            match token_experts {
                Some(table) => of_listed(&all, &table[ids[token] * shape.chosen..][..shape.chosen]),
                None => all,
            }
        };
        let mut chosen = tokens_of_experts(shape, self.score_bias.as_deref(), (ids.len(), &of_token), multiplier.products.team());
        for (tokens, scale) in chosen.iter_mut().zip(self.expert_scales.iter().flatten()) {
            tokens.iter_mut().for_each(|(_, weight)| *weight *= scale);
        }
        chosen
    }

    /// See [`crate::backend::Backend::serve_experts`].
    pub(crate) fn serve(&self, multiplier: &mut Multiplier, [gated, own, _]: &mut Between) -> Result<(), ModelError> {
        let none = Routed::none(self.experts[0].gate_up.matrix.columns(), self.shape.chosen, (Kind::Float, Device::Cpu))?;
        self.exchange.iter().try_for_each(|exchange| self.exchanged((exchange, &none), multiplier, [gated, own]).map(drop))
    }

    /// [`Self::sum`] of the `chosen` experts, on whichever data-parallel rank they are.
    fn mix(
        &self,
        chosen: &Chosen,
        (hidden, norm): (&[f32], Option<Norm<'_>>),
        multiplier: &mut Multiplier,
        ([gated, own], sum): ([&mut Vec<f32>; 2], &mut [f32]),
    ) -> Result<(), ModelError> {
        let Some(exchange) = &self.exchange else {
            self.sum(chosen, (hidden, norm), multiplier, ([gated, own], sum));
            return Ok(());
        };
        let (width, mut x) = (self.experts[0].gate_up.matrix.columns(), hidden.to_vec());
        if let Some(norm) = norm {
            x.chunks_exact_mut(width).for_each(|token| elementwise::norm(multiplier.products.isa(), norm, token));
        }
        let routed = self.exchanged((exchange, &by_token(chosen, &x, width)?), multiplier, [gated, own])?;
        sum.copy_from_slice(&tensors::to_f32(&routed)?);
        Ok(())
    }

    fn exchanged(
        &self,
        (exchange, tokens): (&Exchange, &Routed),
        multiplier: &mut Multiplier,
        [gated, own]: [&mut Vec<f32>; 2],
    ) -> Result<Tensor, ModelError> {
        exchange.run(tokens, |all| {
            let (x, chosen) = (tensors::to_f32(&all.x)?, by_expert(all, &self.shape)?);
            let mut sum = vec![0.0; x.len()];
            self.sum(&chosen, (&x, None), multiplier, ([gated, own], &mut sum));
            tensors::from_f32(&sum, &all.x.size(), Kind::Float, Device::Cpu)
        })
    }

    /// `sum` = the weighted outputs of this rank's `chosen` experts for `norm(hidden)`. `gated` and `own` are scratch.
    fn sum(
        &self,
        chosen: &Chosen,
        (hidden, norm): (&[f32], Option<Norm<'_>>),
        multiplier: &mut Multiplier,
        ([gated, own], sum): ([&mut Vec<f32>; 2], &mut [f32]),
    ) {
        let width = self.experts[0].gate_up.matrix.columns();
        multiplier.products.team().chunks(sum, width, ALONE_MAX / width, |_, sum| sum.fill(0.0));
        for pairs in Pairs::of(&self.experts, &chosen[self.first_expert..], multiplier.products.team().threads()) {
            let own = sized(own, pairs.len() * width);
            let gated = if self.shape.weighted_input {
                pairs.weigh_inputs((hidden, norm), multiplier, own);
                pairs.gate(grouped::Input::ByPair(own), multiplier, gated)
            } else {
                pairs.gate(grouped::Input::ByToken(hidden, norm), multiplier, gated)
            };
            pairs.down(gated, multiplier, own);
            pairs.add_outputs(own, !self.shape.weighted_input, multiplier.products.team(), sum);
        }
    }
}

/// The rows of `x`, each with its experts.
fn by_token(chosen: &Chosen, x: &[f32], width: usize) -> Result<Routed, ModelError> {
    let of_expert = |(expert, tokens): (i32, &'_ Vec<(usize, f32)>)| tokens.iter().map(|pair| (*pair, expert)).collect::<Vec<_>>();
    let mut pairs: Vec<_> = (0..).zip(chosen).flat_map(of_expert).collect();
    pairs.sort_by_key(|((token, _), _)| *token);
    let (experts, weights): (Vec<i32>, Vec<f32>) = pairs.into_iter().map(|((_, weight), expert)| (expert, weight)).unzip();
    let rows = |numbers: Tensor| numbers.f_view([(x.len() / width) as i64, -1]);
    Ok(Routed {
        x: rows(Tensor::f_from_slice(x)?)?,
        experts: rows(Tensor::f_from_slice(&experts)?)?,
        weights: rows(Tensor::f_from_slice(&weights)?)?,
    })
}

/// The reverse.
fn by_expert(tokens: &Routed, shape: &Shape) -> Result<Vec<Vec<(usize, f32)>>, ModelError> {
    let (experts, weights) = (Vec::<i64>::try_from(tokens.experts.f_view([-1])?)?, tensors::to_f32(&tokens.weights)?);
    let mut all = vec![Vec::new(); shape.count];
    for (pair, (expert, weight)) in experts.into_iter().zip(weights).enumerate() {
        all[expert as usize].push((pair / shape.chosen, weight));
    }
    Ok(all)
}

/// For each expert its tokens, in order, with their weights, from the `scores` of so many `tokens`.
pub(crate) fn tokens_of_experts(
    shape: &Shape,
    bias: Option<&[f32]>,
    (tokens, scores): (usize, &(impl Fn(usize) -> Vec<f32> + Sync)),
    team: &Team,
) -> Vec<Vec<(usize, f32)>> {
    let mut chosen = vec![Vec::new(); tokens];
    team.chunks(&mut chosen, 1, 1, |token, chosen| {
        chosen[0] = choose(&shape.router, shape.chosen, bias, &scores(token));
    });
    let mut all = vec![Vec::new(); shape.count];
    for (token, chosen) in chosen.into_iter().enumerate() {
        chosen.into_iter().for_each(|(expert, weight)| all[expert].push((token, weight)));
    }
    all
}

/// A token's experts and their weights. Equal scores: the lower number first.
fn choose(router: &Router, chosen: usize, bias: Option<&[f32]>, scores: &[f32]) -> Vec<(usize, f32)> {
    let mut wanted = scores.to_vec();
    bias.into_iter().flatten().zip(&mut wanted).for_each(|(bias, wanted)| *wanted += bias);
    let candidates = match router.groups {
        None => (0..scores.len()).collect(),
        Some(groups) => of_best_groups(groups, &wanted),
    };
    let experts = best(candidates, chosen, |expert| wanted[expert]);
    let sum: f32 = experts.iter().map(|&expert| scores[expert]).sum();
    let divisor = if router.normalised { sum + ROUTER_SUM_EPS } else { 1.0 };
    experts.into_iter().map(|expert| (expert, scores[expert] / divisor * router.scale as f32)).collect()
}

pub(crate) fn scores(score: Score, logits: &[f32]) -> Vec<f32> {
    match score {
        Score::Sigmoid => logits.iter().map(|x| 1.0 / (1.0 + (-x).exp())).collect(),
        Score::Softmax => {
            let largest = logits.iter().copied().fold(f32::NEG_INFINITY, f32::max);
            let exponentials: Vec<f32> = logits.iter().map(|x| (x - largest).exp()).collect();
            let sum: f32 = exponentials.iter().sum();
            exponentials.into_iter().map(|x| x / sum).collect()
        }
    }
}

fn root_of_softplus(x: &f32) -> f32 {
    (x.max(0.0) + (-x.abs()).exp().ln_1p()).sqrt()
}

/// Each score counts as often as its expert is `listed`, so that the others get no weight.
fn of_listed(scores: &[f32], listed: &[f32]) -> Vec<f32> {
    let mut all = vec![0.0; scores.len()];
    listed.iter().map(|expert| *expert as usize).for_each(|expert| all[expert] += scores[expert]);
    all
}

/// The experts of the best groups.
fn of_best_groups(groups: Groups, wanted: &[f32]) -> Vec<usize> {
    let size = wanted.len() / groups.count;
    let score = |group: usize| -> f32 {
        let members = (group * size..(group + 1) * size).collect();
        best(members, groups.best, |expert| wanted[expert]).into_iter().map(|expert| wanted[expert]).sum()
    };
    let scores: Vec<f32> = (0..groups.count).map(score).collect();
    let chosen = best((0..groups.count).collect(), groups.chosen, |group| scores[group]);
    chosen.into_iter().flat_map(|group| group * size..(group + 1) * size).collect()
}

/// The `count` of them with the highest scores, in their own order.
fn best(mut all: Vec<usize>, count: usize, score: impl Fn(usize) -> f32) -> Vec<usize> {
    if count < all.len() {
        all.select_nth_unstable_by(count, |&a, &b| score(b).total_cmp(&score(a)).then(a.cmp(&b)));
        all.truncate(count);
    }
    all.sort_unstable();
    all
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAIN: Router = Router { score: Score::Softmax, bias: false, groups: None, normalised: false, scale: 1.0 };

    fn choose(router: &Router, chosen: usize, bias: Option<&[f32]>, logits: &[f32]) -> Vec<(usize, f32)> {
        super::choose(router, chosen, bias, &scores(router.score, logits))
    }

    #[test]
    fn the_best_by_softmax() {
        let chosen = choose(&PLAIN, 2, None, &[0.0, 2.0, 1.0, 2.0]);
        let total = 1.0 + 2.0 * 2f32.exp() + 1f32.exp();
        assert_eq!(chosen.iter().map(|(expert, _)| *expert).collect::<Vec<_>>(), [1, 3]);
        assert!(chosen.iter().all(|(_, weight)| (weight - 2f32.exp() / total).abs() < 1e-6));
    }

    #[test]
    fn a_bias_changes_the_choice_and_not_the_weight() {
        let router = Router { score: Score::Sigmoid, bias: true, normalised: true, scale: 2.5, ..PLAIN };
        let chosen = choose(&router, 2, Some(&[10.0, 0.0, 0.0]), &[-1.0, 0.0, 1.0]);
        assert_eq!(chosen.iter().map(|(expert, _)| *expert).collect::<Vec<_>>(), [0, 2]);
        let sigmoid = |x: f32| 1.0 / (1.0 + (-x).exp());
        assert!((chosen[0].1 - 2.5 * sigmoid(-1.0) / (sigmoid(-1.0) + sigmoid(1.0))).abs() < 1e-6);
        assert!((chosen.iter().map(|(_, weight)| weight).sum::<f32>() - 2.5).abs() < 1e-6);
    }

    #[test]
    fn only_the_best_groups_count() {
        // By its best the first group wins, by the sum of its best two the second.
        let logits = [3.0, -9.0, 1.5, 1.4, -9.0, -9.0];
        let groups = |best| Router { groups: Some(Groups { count: 3, chosen: 1, best }), ..PLAIN };
        let experts = |best| choose(&groups(best), 2, None, &logits).into_iter().map(|(expert, _)| expert).collect::<Vec<_>>();
        assert_eq!(experts(1), [0, 1]);
        let sigmoid = Router { score: Score::Sigmoid, ..groups(2) };
        assert_eq!(choose(&sigmoid, 2, None, &logits).into_iter().map(|(expert, _)| expert).collect::<Vec<_>>(), [2, 3]);
    }

    #[test]
    fn logits_that_are_not_numbers_choose_somebody() {
        assert_eq!(choose(&PLAIN, 2, None, &[f32::NAN; 4]).len(), 2);
    }
}
