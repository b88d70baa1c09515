//! LoRA on the CPU: after a matmul, each run of tokens with one adapter adds its low-rank part. Threads take whole runs.

use std::collections::HashMap;
use std::sync::Arc;

use millrace_checkpoint::lora::{EMBEDDING_KEY, LoraDelta};
use millrace_simd::isa::Isa;
use millrace_simd::low_rank::LowRank;
use millrace_simd::matrix::Matrix;
use millrace_simd::product::Products;
use millrace_simd::{Norm, elementwise};
use tch::{Device, Kind, Tensor};

use crate::backend::Row;
use crate::cpu::linear::Linear;
use crate::lora::absorbed::AbsorbedDeltas;
use crate::lora::{Run, Store};
use crate::{ModelError, tensors};
use millrace_types::layout::Dtype;

/// Tokens of a prompt that a thread takes at a time.
const TASK_TOKENS_MAX: usize = 16;

/// One adapter, by key.
#[derive(Default)]
pub(crate) struct Weights {
    /// Each delta with its first output.
    matmuls: HashMap<u64, Vec<(usize, LowRank)>>,
    /// The embedding and MLA's up projections, of which a token reads slices.
    others: HashMap<u64, LoraDelta>,
}

/// The loaded adapters, and those of the pass that is being computed.
pub(crate) struct Lora {
    pub(crate) store: Arc<Store<Weights>>,
    runs: Vec<Run<Weights>>,
    /// Of the pass, with or without adapters.
    tokens: usize,
}

impl Lora {
    pub(crate) fn new(dtype: Dtype) -> Self {
        let store = Store::new(move |deltas| {
            let mut weights = Weights::default();
            for delta in deltas {
                let delta = delta?;
                if delta.is_matmul {
                    let pair = LowRank::new(delta.rank, [&delta.down, &delta.up], dtype == Dtype::F32);
                    weights.matmuls.entry(delta.key).or_default().push((delta.first_output, pair));
                } else {
                    weights.others.insert(delta.key, delta);
                }
            }
            Ok(weights)
        });
        Self { store, runs: Vec::new(), tokens: 0 }
    }

    /// From now on matmuls see the tokens of `rows`.
    pub(crate) fn select(&mut self, rows: &[Row]) -> Result<(), ModelError> {
        (self.runs, self.tokens) = (self.store.runs(rows)?, rows.iter().map(|row| row.tokens.len()).sum());
        Ok(())
    }

    /// Whether any token's adapter changes this matmul.
    pub(crate) fn adapts(&self, linear: &Linear) -> bool {
        self.runs.iter().any(|run| run.weights.matmuls.contains_key(&linear.key))
    }

    /// Adds to `out` the part of `norm(x)` times the matrix of this key that the adapter of the pass's `token` has.
    pub(crate) fn add_token(&self, isa: Isa, (key, token): (u64, usize), (x, norm): (&[f32], Option<Norm<'_>>), out: &mut [f32]) {
        if let Some(deltas) = self.weights_of(token).and_then(|weights| weights.matmuls.get(&key)) {
            add_deltas(isa, deltas, (x, norm), out);
        }
    }

    /// Adds the adapter's part of the embedding of the pass's token `index`, which has this `id`.
    pub(crate) fn add_embedding(&self, (index, id): (usize, usize), out: &mut [f32]) {
        let Some(LoraDelta { rank, down, up, .. }) = self.delta(EMBEDDING_KEY, index) else { return };
        down.chunks_exact(down.len() / rank).zip(up.chunks_exact(out.len())).for_each(|(down, up)| add_scaled(out, down[id], up));
    }

    /// Adds the adapters' part of MLA's up projection `key` to `out`, which has `width` numbers for each head and token, in that
    /// order. `x` gives the input of a head and token: for keys the query's plain numbers, and otherwise the attended latent.
    pub(crate) fn add_absorbed<'x>(
        &self,
        products: &Products,
        (key, for_keys): (u64, bool),
        x: impl Fn(usize, usize) -> &'x [f32] + Sync,
        (out, width): (&mut [f32], usize),
    ) {
        if !self.runs.iter().any(|run| run.weights.others.contains_key(&key)) {
            return;
        }
        let heads = out.len() / width / self.tokens;
        products.team().chunks(out, width, super::ALONE_MAX / width, |index, out| {
            let (head, token) = (index / self.tokens, index % self.tokens);
            let Some(LoraDelta { rank, down, up, .. }) = self.delta(key, token) else { return };
            let (x, of_heads) = (x(head, token), up.chunks_exact(up.len() / rank / heads));
            for (down, up) in down.chunks_exact(down.len() / rank).zip(of_heads.skip(head).step_by(heads)) {
                let (first, second) = if for_keys { (up, down) } else { (down, &up[up.len() - width..]) };
                add_scaled(out, x.iter().zip(first).map(|(x, weight)| x * weight).sum(), second);
            }
        });
    }

    /// The same deltas for a layer that is written in tensors.
    pub(crate) fn absorbed(&self, key: u64, heads: i64) -> Result<Option<AbsorbedDeltas>, ModelError> {
        let mut deltas: Vec<&LoraDelta> = self.runs.iter().filter_map(|run| run.weights.others.get(&key)).collect();
        deltas.sort_by_key(|delta| std::ptr::from_ref(*delta));
        deltas.dedup_by(|a, b| std::ptr::eq(*a, *b));
        let ranks = deltas.iter().map(|delta| delta.rank).sum::<usize>();
        if ranks == 0 {
            return Ok(None);
        }
        let stack = |matrix: fn(&LoraDelta) -> &[f32]| {
            let all = deltas.iter().map(|delta| matrix(delta)).collect::<Vec<_>>().concat();
            tensors::from_f32(&all, &[ranks as i64, (all.len() / ranks) as i64], Kind::Float, Device::Cpu)
        };
        let is_foreign = |token: usize, delta: &LoraDelta| !self.delta(key, token).is_some_and(|own| std::ptr::eq(own, delta));
        let pairs = (0..self.tokens).flat_map(|token| deltas.iter().map(move |delta| (token, *delta)));
        let foreign: Vec<bool> =
            pairs.flat_map(|(token, delta)| std::iter::repeat_n(is_foreign(token, delta), delta.rank)).collect();
        let foreign = Tensor::f_from_slice(&foreign)?.f_view([-1, ranks as i64])?;
        AbsorbedDeltas::new([&stack(|delta| &delta.down)?, &stack(|delta| &delta.up)?], foreign, heads).map(Some)
    }

    /// Of [`Weights::others`], for a token of the pass.
    fn delta(&self, key: u64, token: usize) -> Option<&LoraDelta> {
        self.weights_of(token)?.others.get(&key)
    }

    fn weights_of(&self, token: usize) -> Option<&Weights> {
        let run = self.runs.get(self.runs.partition_point(|run| run.tokens.end <= token))?;
        run.tokens.contains(&token).then_some(&*run.weights)
    }

    /// Adds to `out` the adapters' part of `norm(x)` times the matrix of this key.
    pub(crate) fn add(
        &self,
        products: &Products,
        (x, norm): (&[f32], Option<Norm<'_>>),
        (matrix, key): (&Matrix, u64),
        mut out: &mut [f32],
    ) {
        let (inputs, width, isa) = (matrix.columns(), matrix.rows(), products.isa());
        let (mut tasks, mut taken) = (Vec::new(), 0);
        for Run { tokens, weights } in &self.runs {
            let Some(deltas) = weights.matmuls.get(&key) else { continue };
            let (own, rest) = std::mem::take(&mut out)[(tokens.start - taken) * width..].split_at_mut(tokens.len() * width);
            let x = x[tokens.start * inputs..tokens.end * inputs].chunks(TASK_TOKENS_MAX * inputs);
            tasks.extend(x.zip(own.chunks_mut(TASK_TOKENS_MAX * width)).map(|(x, out)| (x, deltas, out)));
            (out, taken) = (rest, tokens.end);
        }
        if tasks.is_empty() {
            return;
        }
        products.team().chunks(&mut tasks, 1, 1, |_, task| {
            let (x, deltas, out) = &mut task[0];
            add_deltas(isa, deltas, (x, norm), out);
        });
    }
}

fn add_deltas(isa: Isa, deltas: &[(usize, LowRank)], (x, norm): (&[f32], Option<Norm<'_>>), out: &mut [f32]) {
    let normed = norm.map(|norm| {
        let mut normed = x.to_vec();
        elementwise::norm(isa, norm, &mut normed);
        normed
    });
    deltas.iter().for_each(|(first_output, pair)| pair.add(isa, normed.as_deref().unwrap_or(x), out, *first_output));
}

fn add_scaled(out: &mut [f32], scale: f32, row: &[f32]) {
    out.iter_mut().zip(row).for_each(|(out, weight)| *out += scale * weight);
}
