//! Runs a layer's routed experts together: one parallel section for all their gates and ups, and one for all their downs.
//!
//! A *pair* is a token and one of its experts. The buffers here have a row for each pair, expert after expert.

use std::ops::Range;

use millrace_simd::product::{Into, Matmul};
use millrace_simd::team::Team;
use millrace_simd::{Norm, elementwise};

use super::Chosen;
use crate::backend::weights::GatedMlp;
use crate::cpu::linear::Linear;
use crate::cpu::matmul::{Multiplier, sized};
use crate::cpu::{ALONE_MAX, Cpu};

/// The outputs of a group of experts have at most so many numbers for each thread, unless it is one expert. So a long prompt on few
/// cores takes several groups, whose activations stay in the caches.
const THREAD_NUMBERS_MAX: usize = 1 << 17;
/// The numbers of a token's sum in one work item, where there are fewer tokens than threads.
const SUM_ITEM_NUMBERS: usize = 512;

/// What the experts are applied to.
#[derive(Clone, Copy)]
pub(super) enum Input<'a> {
    /// A row for each token of the pass, and its norm.
    ByToken(&'a [f32], Option<Norm<'a>>),
    ByPair(&'a [f32]),
}

/// Some experts with their tokens.
#[derive(Default)]
pub(super) struct Pairs<'a> {
    /// Each with its pairs.
    experts: Vec<(&'a GatedMlp<Cpu>, Range<usize>)>,
    tokens: Vec<usize>,
    weights: Vec<f32>,
}

impl<'a> Pairs<'a> {
    /// The experts that have tokens, in order, and in as few groups as [`THREAD_NUMBERS_MAX`] allows.
    pub(super) fn of(experts: &'a [GatedMlp<Cpu>], chosen: &Chosen, threads: usize) -> Vec<Self> {
        let pairs_max = threads * THREAD_NUMBERS_MAX / experts[0].gate_up.matrix.columns();
        let mut groups: Vec<Self> = Vec::new();
        for (expert, tokens) in experts.iter().zip(chosen).filter(|(_, tokens)| !tokens.is_empty()) {
            if groups.last().is_none_or(|group| group.len() + tokens.len() > pairs_max) {
                groups.push(Self::default());
            }
            let group = groups.last_mut().expect("one was just added");
            group.experts.push((expert, group.len()..group.len() + tokens.len()));
            group.tokens.extend(tokens.iter().map(|(token, _)| token));
            group.weights.extend(tokens.iter().map(|(_, weight)| weight));
        }
        groups
    }

    pub(super) fn len(&self) -> usize {
        self.tokens.len()
    }

    /// `out = weight * norm(hidden)` for each pair, as Llama 4 has it.
    pub(super) fn weigh_inputs(&self, (hidden, norm): (&[f32], Option<Norm<'_>>), multiplier: &Multiplier, out: &mut [f32]) {
        let Self { tokens, weights, .. } = self;
        let (width, isa) = (out.len() / self.len(), multiplier.products.isa());
        multiplier.products.team().chunks(out, width, ALONE_MAX / width, |pair, out| {
            out.copy_from_slice(&hidden[tokens[pair] * width..][..width]);
            if let Some(norm) = norm {
                elementwise::norm(isa, norm, out);
            }
            out.iter_mut().for_each(|x| *x *= weights[pair]);
        });
    }

    /// The activation of gate and up for each pair, in `gated`.
    pub(super) fn gate<'g>(&self, input: Input<'_>, multiplier: &mut Multiplier, gated: &'g mut Vec<f32>) -> &'g [f32] {
        let first = self.experts[0].0;
        let (gate, outputs, width) = (first.activation(), first.gate_up.matrix.rows(), first.down.matrix.columns());
        let is_adapted = self.experts.iter().any(|(expert, _)| multiplier.lora.adapts(&expert.gate_up));
        if gate.fuses && !is_adapted {
            let gated = sized(gated, self.len() * width);
            self.multiply(input, |expert| &expert.gate_up, |out| Into::SwiGlu(out), multiplier, gated);
            return gated;
        }

        let (gated, both) = sized(gated, self.len() * (width + outputs)).split_at_mut(self.len() * width);
        self.multiply(input, |expert| &expert.gate_up, |out| Into::Set(out), multiplier, both);
        self.add_biases_and_adapters(input, |expert| &expert.gate_up, multiplier, both);
        let isa = multiplier.products.isa();
        multiplier.products.team().chunks(gated, width, ALONE_MAX / width, |pair, out| {
            gate.apply(isa, &both[pair * outputs..][..outputs], out);
        });
        gated
    }

    /// Each pair's output, in `out`.
    pub(super) fn down(&self, gated: &[f32], multiplier: &mut Multiplier, out: &mut [f32]) {
        self.multiply(Input::ByPair(gated), |expert| &expert.down, |out| Into::Set(out), multiplier, out);
        self.add_biases_and_adapters(Input::ByPair(gated), |expert| &expert.down, multiplier, out);
    }

    /// Adds each pair's output to its token's `sum`, in the order of the experts.
    pub(super) fn add_outputs(&self, outputs: &[f32], is_weighted: bool, team: &Team, sum: &mut [f32]) {
        let Self { tokens, weights, .. } = self;
        let width = outputs.len() / self.len();
        let token_count = sum.len() / width;

        // Each token's pairs are a list, which begins with its first expert.
        let mut first_pair = vec![None; token_count];
        let mut next_pair = vec![None; self.len()];
        for (pair, token) in tokens.iter().enumerate().rev() {
            next_pair[pair] = first_pair[*token].replace(pair);
        }

        let item_numbers = if token_count < team.threads() { SUM_ITEM_NUMBERS } else { width };
        let row_items = width.div_ceil(item_numbers);
        let mut items: Vec<&mut [f32]> = sum.chunks_mut(width).flat_map(|row| row.chunks_mut(item_numbers)).collect();
        let alone = if outputs.len() > ALONE_MAX { 1 } else { items.len() };
        team.chunks(&mut items, 1, alone, |item, sum| {
            let column = item % row_items * item_numbers;
            for pair in std::iter::successors(first_pair[item / row_items], |pair| next_pair[*pair]) {
                let weight = if is_weighted { weights[pair] } else { 1.0 };
                sum[0].iter_mut().zip(&outputs[pair * width + column..]).for_each(|(sum, x)| *sum += weight * x);
            }
        });
    }

    /// One of the matmuls of every expert, without biases and adapters.
    fn multiply(
        &self,
        input: Input<'_>,
        linear: fn(&GatedMlp<Cpu>) -> &Linear,
        into: fn(&mut [f32]) -> Into<'_>,
        multiplier: &mut Multiplier,
        mut out: &mut [f32],
    ) {
        let width = out.len() / self.len();
        let mut matmuls = Vec::with_capacity(self.experts.len());
        for (expert, pairs) in &self.experts {
            let matrix = &linear(expert).matrix;
            let own = into(out.split_off_mut(..pairs.len() * width).expect("each pair has a row"));
            matmuls.push(match input {
                Input::ByToken(x, _) => Matmul::new(x, matrix, own).of_rows(&self.tokens[pairs.clone()]),
                Input::ByPair(x) => Matmul::new(&x[pairs.start * matrix.columns()..pairs.end * matrix.columns()], matrix, own),
            });
        }
        multiplier.products.multiply_all(input.norm(), matmuls);
    }

    fn add_biases_and_adapters(
        &self,
        input: Input<'_>,
        linear: fn(&GatedMlp<Cpu>) -> &Linear,
        multiplier: &Multiplier,
        out: &mut [f32],
    ) {
        let Multiplier { lora, products, .. } = multiplier;
        let linears = || self.experts.iter().map(|(expert, pairs)| (linear(expert), pairs));
        let is_adapted = linears().any(|(linear, _)| lora.adapts(linear));
        if !is_adapted && linears().all(|(linear, _)| linear.bias.is_none()) {
            return;
        }

        let of_experts: Vec<_> = linears().map(|(linear, pairs)| (pairs.end, linear.bias.as_deref(), linear.key)).collect();
        let (tokens, isa) = (&self.tokens, products.isa());
        let (columns, width) = (linear(self.experts[0].0).matrix.columns(), out.len() / self.len());
        products.team().chunks(out, width, if is_adapted { 1 } else { ALONE_MAX / width }, |pair, out| {
            let (_, bias, key) = of_experts[of_experts.partition_point(|(end, ..)| *end <= pair)];
            if let Some(bias) = bias {
                elementwise::add(out, bias);
            }
            let x = match input {
                Input::ByToken(x, _) => &x[tokens[pair] * columns..][..columns],
                Input::ByPair(x) => &x[pair * columns..][..columns],
            };
            lora.add_token(isa, (key, tokens[pair]), (x, input.norm()), out);
        });
    }
}

impl<'a> Input<'a> {
    fn norm(self) -> Option<Norm<'a>> {
        match self {
            Self::ByToken(_, norm) => norm,
            Self::ByPair(_) => None,
        }
    }
}
